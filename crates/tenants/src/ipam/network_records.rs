//! Writes and deletes network records, and converges the host (makes its kernel match the records)
//! for managed networks. If converging fails after a user's change, the earlier records are
//! restored and the host is converged again.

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

/// The result of [`store_network_and_converge_host`].
pub(super) enum NetworkWriteOutcome {
    Written(Box<NetworkSpec>),
    /// Nothing was written, because the network already exists. Holds the existing spec and the
    /// spec that the request resolved to.
    AlreadyExists(Box<(NetworkSpec, NetworkSpec)>),
}

/// Resolves `request` to a spec, stores `record` with that spec in place of `before`, and converges
/// the host. The tenant's other networks get the same exit.
///
/// The transaction requires that no network has changed since `validate` ran. `update_members` runs
/// after the host has converged, and again if the change is rolled back.
pub(super) fn store_network_and_converge_host(
    ctx: &Context,
    name: &NetworkName,
    request: &NetworkRequest,
    before: Option<&NetworkRecord>,
    record: &NetworkRecord,
    validate: impl Fn(&NetworkSpec) -> Result<()>,
    update_members: &dyn Fn(&Context) -> Result<()>,
) -> Result<NetworkWriteOutcome> {
    let registry = ctx.registry()?;
    for _ in 0..MAX_CAS_ATTEMPTS {
        let (revision, networks) = registry.networks_with_revision()?;
        let mut spec =
            resolve_request::complete_network_spec(ctx, name, request.clone(), &networks)?;

        let existing = registry.network_record(name)?;
        // Treat the stored record as unchanged if it differs from `before` only in already having
        // the requested exit (outbound link or address). A tenant's networks share their exit, so a
        // change to another network may have set it.
        let before_with_exit = before.map(|previous| {
            exit::validate::clone_network_record_with_exit(previous, spec.exit.as_ref())
        });
        let is_unchanged = existing.as_ref() == before || existing == before_with_exit;
        if !is_unchanged {
            return match (existing, before) {
                (Some(existing), None) => Ok(NetworkWriteOutcome::AlreadyExists(Box::new((
                    existing.spec,
                    spec,
                )))),
                _ => Err(
                    Error::failed(format!("another process has changed network `{name}`"))
                        .with_hint("try again"),
                ),
            };
        }

        if spec.is_managed() || before.is_some_and(|previous| previous.spec.is_managed()) {
            require_net_admin()?;
        }
        validate(&spec)?;

        // Take the settings that a tenant's networks share from the tenant's other networks.
        let siblings =
            exit::validate::inherit_exit_find_stale_networks(name, &mut spec, before, &networks);
        let (router, updated_numbers) = match &spec.tenant {
            Some(tenant) => {
                let (number, updated_numbers) =
                    recycle_and_choose_tenant_number(ctx, tenant, &networks)?;
                (Some(number), updated_numbers)
            }
            None => (None, None),
        };
        let record = NetworkRecord {
            segment: allocation::choose_layer2_segment_number(name, &spec, &networks),
            max_connections: networks
                .iter()
                .filter(|(_, other)| other.spec.tenant == spec.tenant)
                .find_map(|(_, other)| other.max_connections),
            spec,
            router,
            ..record.clone()
        };

        // Write the records, or start over if any network has changed in the meantime.
        ctx.interrupt.fail_if_interrupted()?;
        let mut written = vec![(name.clone(), record.clone())];
        for (name, sibling) in &siblings {
            let sibling =
                exit::validate::clone_network_record_with_exit(sibling, record.spec.exit.as_ref());
            written.push((name.clone(), sibling));
        }
        if !registry.put_networks(&written, updated_numbers.as_ref(), revision)? {
            continue;
        }

        // Apply the change to this host, and warn about other hosts that do not enforce it yet.
        let old = Vec::from_iter(existing.map(|previous| (name.clone(), previous)));
        converge_or_roll_back(ctx, &old, &written[..1], &siblings, update_members)?;
        exit::validate::warn_of_exit_faults(ctx, &record.spec);

        let restricts_traffic =
            !record.spec.default_access_lists().is_empty() || record.spec.exit.is_some();
        if restricts_traffic
            && let Some(tenant) = &record.spec.tenant
            && (before.is_some() || !siblings.is_empty())
        {
            crate::lagging_hosts::wait_and_warn_of_lagging_hosts(ctx, tenant);
        }
        return Ok(NetworkWriteOutcome::Written(Box::new(record.spec)));
    }
    Err(Error::failed("other processes keep changing the networks").with_hint("try again"))
}

/// Chooses a tenant's number. In a fabric, also returns the updated record of used numbers if it
/// has to be written.
fn recycle_and_choose_tenant_number(
    ctx: &Context,
    tenant: &TenantName,
    networks: &[NamedNetworkRecord],
) -> Result<(u16, Option<UsedOrRetiredTenantNumbers>)> {
    if ctx.fabric_overlay().is_none() {
        let no_retired_numbers = UsedOrRetiredTenantNumbers::default();
        let number = allocation::choose_tenant_number(tenant, networks, &no_retired_numbers)?;
        return Ok((number, None));
    }

    let registry = ctx.registry()?;
    let kv = ctx.records.kv()?;
    let used = networks
        .iter()
        .filter_map(|(_, record)| record.router)
        .collect();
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
    // If no number is free, still store the recycling state, so that the waiting period for a
    // retired number starts now.
    let number = match allocation::choose_tenant_number(tenant, networks, &numbers) {
        Ok(number) => number,
        Err(error) => {
            registry.update_tenant_numbers(recycle)?;
            return Err(error);
        }
    };
    numbers.mark_used([number]);
    Ok((number, (numbers != before).then_some(numbers)))
}

/// Deletes all of `networks` or none. Fails if an address is in use in any of them. In managed
/// networks, first releases the addresses of stopped Docker containers and of services without
/// backends.
pub(super) fn delete_networks(ctx: &Context, networks: &[NamedNetworkRecord]) -> Result<()> {
    if networks.iter().any(|(_, record)| record.spec.is_managed()) {
        require_net_admin()?;
    }
    ctx.interrupt.fail_if_interrupted()?;

    let names: Vec<_> = networks.iter().map(|(name, _)| name).collect();
    idle_reservations::with_reservation_rollback(ctx, |undo_log| {
        if networks.iter().all(|(_, record)| record.spec.is_managed()) {
            undo_log.release_idle_addresses(&names, |_| true)?;
        }
        write_used_tenant_numbers_to_store(ctx, networks)?;
        ctx.registry()?.delete_networks(&names)?;
        converge_or_roll_back(ctx, networks, &[], &[], &|_| Ok(()))
    })
}

/// Deletes a network and its services, unless its record has changed.
///
/// # Errors
/// Returns a conflict if the record has changed, an address is in use in the network, or one of its
/// services has a backend.
pub(super) fn delete_if_unchanged(ctx: &Context, network: NamedNetworkRecord) -> Result<()> {
    let networks = [network];
    let [(name, record)] = &networks;
    idle_reservations::with_reservation_rollback(ctx, |undo_log| {
        undo_log.remove_affected_services(&[name], |_| true)?;
        write_used_tenant_numbers_to_store(ctx, &networks)?;
        if ctx.registry()?.delete_network_if_unchanged(name, record)? {
            Ok(())
        } else {
            Err(Error::conflict(format!("network `{name}` is in use again")))
        }
    })?;
    converge_network_change(ctx, &networks, &[])
}

/// Marks a network that Docker declared as permanent, so that it is kept after its last Docker
/// network. Does nothing for other networks.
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

/// Records the tenant numbers of `networks` as used in the fabric. The numbers may not be recorded
/// yet if the tenants were created by an earlier release, or on a host before it joined the fabric.
fn write_used_tenant_numbers_to_store(
    ctx: &Context,
    networks: &[NamedNetworkRecord],
) -> Result<()> {
    if ctx.fabric_overlay().is_some() {
        ctx.registry()?.update_tenant_numbers(|numbers| {
            numbers.mark_used(networks.iter().filter_map(|(_, record)| record.router));
            Ok(())
        })?;
    }
    Ok(())
}

/// Fails without `CAP_NET_ADMIN`. The caller could otherwise write a managed network's record, but
/// could neither apply it to the host nor roll it back.
pub(super) fn require_net_admin() -> Result<()> {
    if capability::read_effective_set()?.contains(&Capability::NetAdmin) {
        return Ok(());
    }
    Err(
        Error::failed("a network with a tenant or NAT changes the host, which is not permitted")
            .with_hint("run as root, or with CAP_SYS_ADMIN and CAP_NET_ADMIN"),
    )
}

/// Converges the host from the `old` network records to the `new` records, which belong to one
/// tenant or to none.
fn converge_network_change(
    ctx: &Context,
    old: &[NamedNetworkRecord],
    new: &[NamedNetworkRecord],
) -> Result<()> {
    let to_named_spec = |(name, record): &NamedNetworkRecord| (name.clone(), record.spec.clone());
    let [before, after] =
        &[old, new].map(|records| Vec::from_iter(records.iter().map(to_named_spec)));
    let converge = || crate::converge(ctx, ConvergeScope::Networks(before, after)).map(drop);
    match (before.as_slice(), after.as_slice()) {
        ([(_, old)], [(name, new)]) if old.outbound != new.outbound => {
            bypass_guard::apply_network_acl_and_dns_block(ctx, name, new, converge)
        }
        _ => converge(),
    }
}

/// Updates the host and the networks' attachments after network records have changed from `old` to
/// `new`, and restores `old` on failure. `siblings` are the earlier records of the tenant's other
/// networks whose exit (outbound link or address) has changed too.
fn converge_or_roll_back(
    ctx: &Context,
    old: &[NamedNetworkRecord],
    new: &[NamedNetworkRecord],
    siblings: &[NamedNetworkRecord],
    update_members: &dyn Fn(&Context) -> Result<()>,
) -> Result<()> {
    // Creating or deleting an unmanaged network changes nothing on the host.
    let is_change = !old.is_empty() && !new.is_empty();
    let is_managed = old
        .iter()
        .chain(new)
        .any(|(_, record)| record.spec.is_managed());
    if !is_change && !is_managed {
        return Ok(());
    }

    let spec = new.first().map(|(_, record)| &record.spec);
    let has_other_exit =
        |(_, record): &NamedNetworkRecord| spec.is_some_and(|spec| spec.exit != record.spec.exit);
    let changes_exit = old.iter().chain(siblings).any(has_other_exit);
    let tenant_with_new_exit = match spec {
        Some(spec) if changes_exit => spec.tenant.as_ref(),
        _ => None,
    };
    let apply = |ctx: &Context, from: &[NamedNetworkRecord], to: &[NamedNetworkRecord]| {
        converge_network_change(ctx, from, to)?;
        update_members(ctx)?;
        match tenant_with_new_exit {
            Some(tenant) => bypass_guard::sync_dns_block_after_exit_change(ctx, tenant),
            None => Ok(()),
        }
    };

    let Err(error) =
        fault_injection::inject_if_due("the record").and_then(|()| apply(ctx, old, new))
    else {
        return Ok(());
    };

    // Undo the change, and do not let a signal interrupt that.
    let ctx = ctx.to_uninterruptible();
    let rollback = restore_records(&ctx, old, new, siblings).and_then(|()| apply(&ctx, new, old));
    Err(match rollback {
        Ok(()) => error.with_hint("nothing has changed"),
        Err(rollback_error) => error.with_hint(format!(
            "the rollback was incomplete ({rollback_error}): netpipe check --repair"
        )),
    })
}

/// Writes the `old` records and `siblings` back. Deletes the `new` records if they replaced nothing.
fn restore_records(
    ctx: &Context,
    old: &[NamedNetworkRecord],
    new: &[NamedNetworkRecord],
    siblings: &[NamedNetworkRecord],
) -> Result<()> {
    let registry = ctx.registry()?;
    if old.is_empty() {
        let names: Vec<_> = new.iter().map(|(name, _)| name).collect();
        registry.delete_networks(&names)?;
    }
    for record in old.iter().chain(siblings) {
        restore_network_record(ctx, record)?;
    }
    Ok(())
}

/// Writes a network's earlier record back. Renumbers the record if a new tenant has taken its
/// number in the meantime.
fn restore_network_record(ctx: &Context, (name, record): &NamedNetworkRecord) -> Result<()> {
    let registry = ctx.registry()?;
    for _ in 0..MAX_CAS_ATTEMPTS {
        let (revision, mut networks) = registry.networks_with_revision()?;
        networks.retain(|(other, _)| other != name);
        let record = renumber::with_free_tenant_and_segment_numbers(
            name,
            record.clone(),
            &networks,
            &registry.used_tenant_numbers()?,
        )?;
        if registry.put_networks(&[(name.clone(), record)], None, revision)? {
            return Ok(());
        }
    }
    Err(Error::failed("other processes keep changing the networks"))
}
