//! Writes and deletes the records of networks, and has the host follow those that it serves. If it cannot, the
//! records are put back, and the host follows again.

use super::{idle_reservations, resolve_request};
use crate::{ConvergeScope, exit};
use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_context::Context;
use netpipe_exec::fault_injection;
use netpipe_host::dns::bypass_guard;
use netpipe_host::setup;
use netpipe_plan::router::{allocation, renumber};
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::record::NetworkRecord;
use netpipe_registry::tenant_numbers::UsedOrRetiredTenantNumbers;
use netpipe_registry::{MAX_CAS_ATTEMPTS, host};
use netpipe_spec::{NetworkName, NetworkRequest, NetworkSpec, TenantName};
use netpipe_sys::capability::{self, Capability};

type NamedNetworkRecord = (NetworkName, NetworkRecord);

/// What [`store_network_and_converge_host`] found.
pub(super) enum NetworkWriteOutcome {
    Written(Box<NetworkSpec>),
    /// Another record than the expected one is there. The request came to the second network.
    Found(Box<(NetworkSpec, NetworkSpec)>),
}

/// Writes `record` with the network that a request comes to, in the place of `before`. The choices and checks
/// hold, because the transaction requires that no network has changed since. The tenant's other networks get the
/// same exit. `update_members` runs once the host has followed, and again if the change is undone.
pub(super) fn store_network_and_converge_host(
    ctx: &Context,
    name: &NetworkName,
    request: &NetworkRequest,
    before: Option<&NetworkRecord>,
    record: &NetworkRecord,
    admit: impl Fn(&NetworkSpec) -> Result<()>,
    update_members: &dyn Fn(&Context) -> Result<()>,
) -> Result<NetworkWriteOutcome> {
    let registry = ctx.registry()?;
    for _ in 0..MAX_CAS_ATTEMPTS {
        let (revision, all) = registry.networks_with_revision()?;
        let mut spec = resolve_request::complete_network_spec(ctx, name, request.clone(), &all)?;
        let known = registry.network_record(name)?;
        // The change of another network of the tenant may have brought the wanted exit along.
        let with_exit = before
            .map(|one| exit::validate::clone_network_record_with_exit(one, spec.exit.as_ref()));
        match &known {
            _ if known.as_ref() == before || known == with_exit => {}
            Some(known) if before.is_none() => {
                return Ok(NetworkWriteOutcome::Found(Box::new((
                    known.spec.clone(),
                    spec,
                ))));
            }
            _ => {
                return Err(
                    Error::failed(format!("another process has changed network `{name}`"))
                        .with_hint("try again"),
                );
            }
        }
        if spec.is_managed() || before.is_some_and(|one| one.spec.is_managed()) {
            require_net_admin()?;
        }
        admit(&spec)?;
        let siblings =
            exit::validate::inherit_exit_find_stale_networks(name, &mut spec, before, &all);
        let chosen = spec
            .tenant
            .as_ref()
            .map(|it| recycle_and_choose_tenant_number(ctx, it, &all));
        let (router, numbers) = chosen.transpose()?.unzip();
        let record = NetworkRecord {
            segment: allocation::choose_layer2_segment_number(name, &spec, &all),
            max_connections: all
                .iter()
                .filter(|(_, other)| other.spec.tenant == spec.tenant)
                .find_map(|(_, other)| other.max_connections),
            spec,
            router,
            ..record.clone()
        };
        ctx.interrupt.fail_if_interrupted()?;
        let mut written = vec![(name.clone(), record.clone())];
        for (name, sibling) in &siblings {
            let sibling =
                exit::validate::clone_network_record_with_exit(sibling, record.spec.exit.as_ref());
            written.push((name.clone(), sibling));
        }
        if !registry.put_networks(&written, numbers.flatten().as_ref(), revision)? {
            continue;
        }
        let old = Vec::from_iter(known.map(|one| (name.clone(), one)));
        converge_or_roll_back(ctx, &old, &written[..1], &siblings, update_members)?;
        exit::validate::warn_of_exit_faults(ctx, &record.spec);
        let restricts =
            !record.spec.default_access_lists().is_empty() || record.spec.exit.is_some();
        if let Some(tenant) = record.spec.tenant.as_ref().filter(|_| restricts)
            && (before.is_some() || !siblings.is_empty())
        {
            crate::lagging_hosts::wait_and_warn_of_lagging_hosts(ctx, tenant);
        }
        return Ok(NetworkWriteOutcome::Written(Box::new(record.spec)));
    }
    Err(Error::failed("other processes keep changing the networks").with_hint("try again"))
}

/// Chooses a tenant's number. In a fabric it also returns the record of spent numbers, if that has to be written.
fn recycle_and_choose_tenant_number(
    ctx: &Context,
    tenant: &TenantName,
    all: &[NamedNetworkRecord],
) -> Result<(u16, Option<UsedOrRetiredTenantNumbers>)> {
    if ctx.fabric_overlay().is_none() {
        return Ok((
            allocation::choose_tenant_number(tenant, all, &UsedOrRetiredTenantNumbers::default())?,
            None,
        ));
    }
    let registry = ctx.registry()?;
    let kv = ctx.records.kv()?;
    let used = all.iter().filter_map(|(_, one)| one.router).collect();
    let recycle = |numbers: &mut UsedOrRetiredTenantNumbers| {
        numbers.free_removed_tenant_numbers(&used, unix_now_secs(), || {
            let hosts = FabricHosts::read(kv)?;
            let agents = host::list_running_agents(kv)?;
            Ok(hosts.0.keys().all(|name| agents.contains_key(name)))
        })
    };
    let before = registry.used_tenant_numbers()?;
    let mut numbers = before.clone();
    recycle(&mut numbers)?;
    // If no number is free, the time until one is must start now.
    let number = allocation::choose_tenant_number(tenant, all, &numbers)
        .or_else(|error| registry.update_tenant_numbers(recycle).and(Err(error)))?;
    numbers.mark_used([number]);
    Ok((number, (numbers != before).then_some(numbers)))
}

/// Deletes networks in which no address is taken, all or none.
pub(super) fn delete_networks(ctx: &Context, all: &[NamedNetworkRecord]) -> Result<()> {
    if all.iter().any(|(_, one)| one.spec.is_managed()) {
        require_net_admin()?;
    }
    ctx.interrupt.fail_if_interrupted()?;
    let names: Vec<_> = all.iter().map(|(name, _)| name).collect();
    idle_reservations::with_reservation_rollback(ctx, |freed| {
        if all.iter().all(|(_, one)| one.spec.is_managed()) {
            freed.release_idle_addresses(&names, |_| true)?;
        }
        write_used_tenant_numbers_to_store(ctx, all)?;
        ctx.registry()?.delete_networks(&names)?;
        converge_or_roll_back(ctx, all, &[], &[], &|_| Ok(()))
    })
}

/// Deletes a network with its services.
///
/// # Errors
/// A conflict if its record has changed, an address is taken in it, or one of its services has a backend.
pub(super) fn delete_if_unchanged(ctx: &Context, network: NamedNetworkRecord) -> Result<()> {
    let all = [network];
    let [(name, record)] = &all;
    idle_reservations::with_reservation_rollback(ctx, |freed| {
        freed.remove_affected_services(&[name], |_| true)?;
        write_used_tenant_numbers_to_store(ctx, &all)?;
        if ctx.registry()?.delete_network_if_unchanged(name, record)? {
            Ok(())
        } else {
            Err(Error::conflict(format!("network `{name}` is in use again")))
        }
    })?;
    converge_network_change(ctx, &all, &[])
}

/// Makes a network outlast its Docker networks, because `network add` has asked for it too.
pub(super) fn mark_network_permanent(ctx: &Context, name: &NetworkName) -> Result<()> {
    let registry = ctx.registry()?;
    let record = registry.network_record(name)?;
    let Some(before) = record.filter(NetworkRecord::is_declared_by_docker) else {
        return Ok(());
    };
    let after = NetworkRecord {
        users: Vec::new(),
        ..before.clone()
    };
    registry.update_network(name, &before, &after)?;
    setup::sync_cdi_and_podman_networks_or_warn(ctx);
    Ok(())
}

/// Notes the tenants' numbers as spent in a fabric. A join or an earlier release may have brought the tenants.
fn write_used_tenant_numbers_to_store(ctx: &Context, all: &[NamedNetworkRecord]) -> Result<()> {
    if ctx.fabric_overlay().is_some() {
        ctx.registry()?.update_tenant_numbers(|numbers| {
            numbers.mark_used(all.iter().filter_map(|(_, one)| one.router));
            Ok(())
        })?;
    }
    Ok(())
}

/// Refuses a caller who could write a served network's record, but could neither apply it nor take it back.
pub(super) fn require_net_admin() -> Result<()> {
    if capability::read_effective_set()?.contains(&Capability::NetAdmin) {
        return Ok(());
    }
    Err(
        Error::failed("a network with a tenant or NAT changes the host, which is not permitted")
            .with_hint("run as root, or with CAP_SYS_ADMIN and CAP_NET_ADMIN"),
    )
}

/// Has the host follow the step from the `old` records to the `new` ones, which are of one tenant or of none.
fn converge_network_change(
    ctx: &Context,
    old: &[NamedNetworkRecord],
    new: &[NamedNetworkRecord],
) -> Result<()> {
    let spec = |(name, record): &NamedNetworkRecord| (name.clone(), record.spec.clone());
    let [before, after] = &[old, new].map(|records| Vec::from_iter(records.iter().map(spec)));
    let converge = || crate::converge(ctx, ConvergeScope::Networks(before, after)).map(drop);
    match (before.as_slice(), after.as_slice()) {
        ([(_, old)], [(name, new)]) if old.outbound != new.outbound => {
            bypass_guard::apply_network_acl_and_dns_block(ctx, name, new, converge)
        }
        _ => converge(),
    }
}

/// `siblings` are the earlier records of the tenant's other networks, if their exit has changed too.
fn converge_or_roll_back(
    ctx: &Context,
    old: &[NamedNetworkRecord],
    new: &[NamedNetworkRecord],
    siblings: &[NamedNetworkRecord],
    update_members: &dyn Fn(&Context) -> Result<()>,
) -> Result<()> {
    let is_change = !old.is_empty() && !new.is_empty();
    if !is_change && !old.iter().chain(new).any(|(_, one)| one.spec.is_managed()) {
        return Ok(());
    }
    let spec = new.first().map(|(_, one)| &one.spec);
    let has_other_exit =
        |(_, one): &NamedNetworkRecord| spec.is_some_and(|spec| spec.exit != one.spec.exit);
    let with_new_exit = spec.and_then(|spec| spec.tenant.as_ref());
    let with_new_exit = with_new_exit.filter(|_| old.iter().chain(siblings).any(has_other_exit));
    let follow = |ctx: &Context, from: &[NamedNetworkRecord], to: &[NamedNetworkRecord]| {
        converge_network_change(ctx, from, to)?;
        update_members(ctx)?;
        with_new_exit.map_or(Ok(()), |tenant| {
            bypass_guard::sync_dns_block_after_exit_change(ctx, tenant)
        })
    };
    let Err(error) =
        fault_injection::inject_if_due("the record").and_then(|()| follow(ctx, old, new))
    else {
        return Ok(());
    };
    let ctx = ctx.to_uninterruptible();
    let undone = ctx.registry().and_then(|registry| {
        if old.is_empty() {
            registry.delete_networks(&new.iter().map(|(name, _)| name).collect::<Vec<_>>())?;
        } else {
            old.iter()
                .try_for_each(|one| restore_network_record(&ctx, one))?
        }
        siblings
            .iter()
            .try_for_each(|one| restore_network_record(&ctx, one))?;
        follow(&ctx, new, old)
    });
    Err(match undone {
        Ok(()) => error.with_hint("nothing has changed"),
        Err(why) => error.with_hint(format!(
            "not all was taken back ({why}): netpipe check --repair"
        )),
    })
}

/// A new tenant may have taken the number meanwhile.
fn restore_network_record(ctx: &Context, (name, record): &NamedNetworkRecord) -> Result<()> {
    let registry = ctx.registry()?;
    for _ in 0..MAX_CAS_ATTEMPTS {
        let (revision, mut all) = registry.networks_with_revision()?;
        all.retain(|(other, _)| other != name);
        let record = renumber::with_free_tenant_and_segment_numbers(
            name,
            record.clone(),
            &all,
            &registry.used_tenant_numbers()?,
        )?;
        if registry.put_networks(&[(name.clone(), record)], None, revision)? {
            return Ok(());
        }
    }
    Err(Error::failed("other processes keep changing the networks"))
}
