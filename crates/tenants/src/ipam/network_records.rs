//! Writes and deletes the records of networks, and converges the host, or else undoes the change.
//!
//! Another host may be choosing the same subnet or tenant number, so a record is written only if no
//! network has changed since the choice. A new exit is written to the network's *siblings*, the
//! tenant's other networks, in the same transaction.

use super::late_members::EarlyMembers;
use super::nat_gateways::{self, InboundRouting};
use super::network_rollback::{self, NamedNetworkRecord, RecordChange};
use super::{guard_setters, idle_reservations, resolve_request};
use crate::access::container_guard;
use crate::loop_guard::JoinVlanLastLockGuard;
use crate::{ConvergeScope, exit};
use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_context::Context;
use netpipe_exec::fault_injection;
use netpipe_host::dns::bypass_guard;
use netpipe_host::setup;
use netpipe_plan::router::allocation;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::NetworkRecord;
use netpipe_registry::tenant_numbers::TakenTenantNumbers;
use netpipe_registry::{MAX_CAS_ATTEMPTS, host};
use netpipe_spec::{NetworkName, NetworkRequest, NetworkSpec, TenantName};
use netpipe_store::Kv;
use netpipe_sys::capability::{self, Capability};

pub(super) enum NetworkWriteOutcome {
    Written(Box<NetworkSpec>),
    /// Nothing was written, because the network already exists.
    AlreadyExists {
        existing: Box<NetworkSpec>,
        /// The spec that the request resolved to.
        requested: Box<NetworkSpec>,
    },
}

impl<'a> RecordChange<'a> {
    fn for_deletion(networks: &'a [NamedNetworkRecord]) -> Self {
        Self { old: networks, new: &[], siblings: &[], early_members: EarlyMembers::default() }
    }

    /// Returns whether the host's kernel state must be updated for this change. Creating or
    /// deleting an unmanaged network changes nothing on the host.
    fn needs_host_kernel_update(&self) -> bool {
        let is_update = !self.old.is_empty() && !self.new.is_empty();
        let mut records = self.old.iter().chain(self.new);
        is_update || records.any(|(_, record)| record.spec.is_managed())
    }

    /// Returns the tenant if this change gives it another exit, or may repeat a killed one that did.
    fn tenant_with_new_exit(&self) -> Option<&'a TenantName> {
        let (_, new) = self.new.first()?;
        let mut earlier_records = self.old.iter().chain(self.siblings);
        let changes_exit = earlier_records.any(|(_, old)| old.spec.exit != new.spec.exit);
        let is_repeat = self.old.iter().any(|(_, old)| old.spec == new.spec);
        if changes_exit || is_repeat { new.spec.tenant.as_ref() } else { None }
    }
}

/// Resolves `request` to a spec, stores a copy of `template` with that spec in place of `before`,
/// and converges the host. The tenant's other networks get the same exit.
///
/// The network appears in several forms:
/// - `request` is what the user asked for, perhaps without a subnet.
/// - `before` is the record that the caller has read, or `None` to create the network.
/// - `template` supplies the fields of the new record that are not derived here.
///
/// The transaction requires that no network has changed since `validate` ran. `update_members`
/// updates the network's containers. It runs after the host has converged, and again if the change
/// is rolled back.
pub(super) fn store_network_and_converge_host(
    ctx: &Context,
    name: &NetworkName,
    request: &NetworkRequest,
    before: Option<&NetworkRecord>,
    template: &NetworkRecord,
    validate: impl Fn(&NetworkSpec) -> Result<()>,
    update_members: &dyn Fn(&Context) -> Result<()>,
) -> Result<NetworkWriteOutcome> {
    // Once the record is written, a foreign bridge that is long gone would count as in use.
    if let Some(bridge) = &request.spec.bridge {
        netpipe_host::ownership::save_bridge_owner_or_return_awaited(ctx, bridge)?;
    }

    let registry = ctx.registry()?;
    for _ in 0..MAX_CAS_ATTEMPTS {
        // `revision` lets the write below detect a concurrent change.
        let (revision, networks) = registry.list_networks_with_store_revision()?;
        let mut spec =
            resolve_request::complete_network_spec(ctx, name, request.clone(), &networks)?;

        // Someone else may have created or changed this network since the caller read it.
        let stored = registry.network_record(name)?;
        if !is_record_unchanged(stored.as_ref(), before, &spec) {
            return match stored {
                // The caller wanted to create the network. The caller decides whether the existing
                // network satisfies the request.
                Some(stored) if before.is_none() => Ok(NetworkWriteOutcome::AlreadyExists {
                    existing: Box::new(stored.spec),
                    requested: Box::new(spec),
                }),
                _ => Err(Error::failed(format!("another process has changed network `{name}`"))
                    .with_hint("try again")),
            };
        }

        if spec.is_managed() || before.is_some_and(|previous| previous.spec.is_managed()) {
            require_net_admin()?;
        }
        let early_members = match before {
            Some(before) => EarlyMembers::read(ctx, name, before, &spec)?,
            None => EarlyMembers::default(),
        };
        validate(&spec)?;
        let inbound = if template.is_network_used_by_cni() {
            InboundRouting::Open
        } else {
            InboundRouting::Closed
        };
        nat_gateways::reject_conflicting_new_nat_gateways(
            ctx,
            before.map(|record| &record.spec),
            &spec,
            inbound,
        )?;

        let siblings = exit::validate::inherit_exit_and_list_outdated_networks(
            name, &mut spec, before, &networks,
        );
        let numbering = choose_tenant_number(ctx, spec.tenant.as_ref(), &networks)?;
        let mut record =
            build_network_record_from_template(template, name, spec, numbering.number, &networks);
        guard_setters::record_who_changed_network_guards(ctx, &mut record, before, &networks);

        ctx.interrupt.fail_if_interrupted()?;
        let last_to_join =
            JoinVlanLastLockGuard::begin(ctx, before.map(|old| &old.spec), &record.spec)?;
        let to_write = list_records_to_write(name, &record, &siblings);
        if !registry.put_networks_if_unchanged_since(
            &to_write,
            numbering.used_numbers_to_store.as_ref(),
            revision,
        )? {
            continue;
        }

        if let Some(last_to_join) = last_to_join
            && let Err(error) = last_to_join.wait(ctx, name)
        {
            ctx.warn(format!("cannot wait for the other hosts: {error}"));
        }

        let change = RecordChange {
            old: &Vec::from_iter(stored.map(|previous| (name.clone(), previous))),
            new: &[(name.clone(), record.clone())],
            siblings: &siblings,
            early_members,
        };
        converge_or_roll_back(ctx, &change, update_members)?;

        exit::validate::warn_of_exit_faults(ctx, &record.spec);
        let changes_existing_networks = before.is_some() || !siblings.is_empty();
        if changes_existing_networks {
            warn_if_hosts_lag_behind_restrictions(ctx, &record.spec);
        }
        return Ok(NetworkWriteOutcome::Written(Box::new(record.spec)));
    }
    Err(Error::failed("other processes keep changing the networks").with_hint("try again"))
}

/// Returns whether the `stored` record is still the one that the caller has read, `before`.
///
/// The stored record may already have the exit of `requested`, because a change to another network
/// of the tenant sets that exit too.
fn is_record_unchanged(
    stored: Option<&NetworkRecord>,
    before: Option<&NetworkRecord>,
    requested: &NetworkSpec,
) -> bool {
    let before_with_exit = before.map(|record| {
        exit::validate::clone_network_record_with_exit(record, requested.exit.as_ref())
    });
    stored == before || stored == before_with_exit.as_ref()
}

fn build_network_record_from_template(
    template: &NetworkRecord,
    name: &NetworkName,
    spec: NetworkSpec,
    tenant_number: Option<u16>,
    networks: &[NamedNetworkRecord],
) -> NetworkRecord {
    let siblings = || {
        let records = networks.iter().map(|(_, other)| other);
        records.filter(|other| other.spec.tenant == spec.tenant)
    };
    // Until a command changes the carrier, a host's report may still do so, and need the segment.
    let keeps_reports = networks.iter().any(|(other_name, other)| {
        other_name == name
            && !other.bridge_reports.is_empty()
            && (&other.spec.tenant, &other.spec.bridge, other.spec.carried_by)
                == (&spec.tenant, &spec.bridge, spec.carried_by)
    });
    let (segment, bridge_reports) = if keeps_reports && template.segment.is_some() {
        (template.segment, template.bridge_reports.clone())
    } else {
        let segment = allocation::choose_layer2_segment_number(name, &spec, networks);
        (segment, Default::default())
    };

    NetworkRecord {
        segment,
        bridge_reports,
        max_connections: siblings().find_map(|other| other.max_connections),
        rate: siblings().find_map(|other| other.rate),
        spec,
        router: tenant_number,
        ..template.clone()
    }
}

fn list_records_to_write(
    name: &NetworkName,
    record: &NetworkRecord,
    siblings: &[NamedNetworkRecord],
) -> Vec<NamedNetworkRecord> {
    let new_exit = record.spec.exit.as_ref();
    let mut records = vec![(name.clone(), record.clone())];
    for (sibling_name, sibling) in siblings {
        let updated = exit::validate::clone_network_record_with_exit(sibling, new_exit);
        records.push((sibling_name.clone(), updated));
    }
    records
}

fn warn_if_hosts_lag_behind_restrictions(ctx: &Context, spec: &NetworkSpec) {
    let restricts_traffic = !spec.default_access_lists().is_empty() || spec.exit.is_some();
    if restricts_traffic && let Some(tenant) = &spec.tenant {
        crate::lagging_hosts::wait_and_warn_of_lagging_hosts(ctx, tenant);
    }
}

#[derive(Default)]
struct TenantNumbering {
    /// `None` if the network has no tenant.
    number: Option<u16>,
    /// The fabric's record of used numbers, if it has changed.
    used_numbers_to_store: Option<TakenTenantNumbers>,
}

/// Chooses a tenant's number.
///
/// In a fabric, the number identifies the tenant's packets between hosts, and a host that is cut
/// off from the store may still have a removed tenant. So the store lists the used numbers, and
/// those of removed tenants are recycled only after a waiting period.
fn choose_tenant_number(
    ctx: &Context,
    tenant: Option<&TenantName>,
    networks: &[NamedNetworkRecord],
) -> Result<TenantNumbering> {
    let Some(tenant) = tenant else {
        return Ok(TenantNumbering::default());
    };
    // Outside a fabric, no other host can still have a removed tenant, so no number is retired.
    if ctx.local_fabric_overlay_config().is_none() {
        let no_retired_numbers = TakenTenantNumbers::default();
        let number = allocation::choose_tenant_number(tenant, networks, &no_retired_numbers)?;
        return Ok(TenantNumbering { number: Some(number), used_numbers_to_store: None });
    }

    let registry = ctx.registry()?;
    let kv = ctx.records.kv()?;
    let numbers_in_use = networks.iter().filter_map(|(_, record)| record.router).collect();
    let recycle = |numbers: &mut TakenTenantNumbers| {
        numbers.recycle_numbers_of_removed_tenants(&numbers_in_use, unix_now_secs(), || {
            do_all_hosts_run_agents(kv)
        })
    };

    let stored_numbers = registry.used_tenant_numbers()?;
    let mut numbers = stored_numbers.clone();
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
    Ok(TenantNumbering {
        number: Some(number),
        used_numbers_to_store: (numbers != stored_numbers).then_some(numbers),
    })
}

/// Returns whether every host of the fabric runs an agent, and so receives the store's changes.
/// Only then may the number of a removed tenant be reused.
fn do_all_hosts_run_agents(kv: &dyn Kv) -> Result<bool> {
    let FabricHosts(hosts) = FabricHosts::read(kv)?;
    let agents = host::list_running_agents(kv)?;
    Ok(hosts.keys().all(|name| agents.contains_key(name)))
}

/// Deletes all of `networks` or none. Fails if an address is in use in any of them.
///
/// If all of `networks` are managed or have a bridge or parent, first releases the addresses of
/// stopped Docker containers and of services without backends.
pub(super) fn delete_networks(ctx: &Context, networks: &[NamedNetworkRecord]) -> Result<()> {
    if networks.iter().any(|(_, record)| record.spec.is_managed()) {
        require_net_admin()?;
    }
    ctx.interrupt.fail_if_interrupted()?;

    let names: Vec<_> = networks.iter().map(|(name, _)| name).collect();
    idle_reservations::with_reservation_rollback(ctx, |undo_log| {
        if networks.iter().all(|(_, record)| record.spec.has_link()) {
            undo_log.free_stopped_container_and_service_ips(&names, |_| true)?;
        }
        write_used_tenant_numbers_to_store(ctx, networks)?;
        ctx.registry()?.delete_networks(&names)?;
        let no_members_to_update = |_: &Context| Ok(());
        converge_or_roll_back(ctx, &RecordChange::for_deletion(networks), &no_members_to_update)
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
        undo_log.delete_services_losing_their_ip(&[name], |_| true)?;
        write_used_tenant_numbers_to_store(ctx, &networks)?;
        if ctx.registry()?.delete_network_if_unchanged(name, record)? {
            Ok(())
        } else {
            Err(Error::conflict(format!("network `{name}` is in use again")))
        }
    })?;
    let no_new_exit = None;
    converge_network_change(ctx, &networks, &[], no_new_exit)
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
        // Without `users`, the network no longer counts as declared by Docker.
        users: Vec::new(),
        ..before.clone()
    };
    registry.update_network(name, &before, &after)?;
    setup::sync_cdi_and_podman_networks_or_warn(ctx);
    Ok(())
}

/// Records the tenant numbers of `networks` as used in the fabric. The numbers may not be recorded
/// yet if the tenants were created on a host before it joined the fabric.
fn write_used_tenant_numbers_to_store(
    ctx: &Context,
    networks: &[NamedNetworkRecord],
) -> Result<()> {
    if ctx.local_fabric_overlay_config().is_some() {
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
    Err(Error::failed("a network with a tenant or NAT changes the host, which is not permitted")
        .with_hint("run as root, or with CAP_SYS_ADMIN and CAP_NET_ADMIN"))
}

/// Updates the host after the `old` network records were replaced by the `new` ones. The records
/// belong to one tenant or to none.
fn converge_network_change(
    ctx: &Context,
    old: &[NamedNetworkRecord],
    new: &[NamedNetworkRecord],
    tenant_with_new_exit: Option<&TenantName>,
) -> Result<()> {
    let before = to_named_specs(old);
    let after = to_named_specs(new);
    let converge = || crate::converge(ctx, ConvergeScope::Networks(&before, &after)).map(drop);

    let mut members = tenant_with_new_exit.map(AttachmentFilter::Tenant);
    if let [(_, old_spec)] = before.as_slice()
        && let [(name, new_spec)] = after.as_slice()
    {
        let may_have_other_guards = old_spec == new_spec
            || old_spec.default_access_lists() != new_spec.default_access_lists()
            || old_spec.uses_exit() != new_spec.uses_exit();
        if may_have_other_guards {
            members.get_or_insert(AttachmentFilter::Network(name));
        }
        if old_spec.outbound != new_spec.outbound {
            // Any address in the network's subnets may be a client of the default list.
            bypass_guard::preallow_resolved_ips_of_acl_domains(
                ctx,
                new_spec.tenant.as_ref(),
                new_spec.subnets.clone(),
                new_spec.outbound.as_ref(),
            );
        }
    }

    match members {
        Some(members) => container_guard::sync_members_before_router(ctx, members, converge),
        None => converge(),
    }
}

fn to_named_specs(records: &[NamedNetworkRecord]) -> Vec<(NetworkName, NetworkSpec)> {
    records.iter().map(|(name, record)| (name.clone(), record.spec.clone())).collect()
}

/// Updates the host and the networks' attachments after `change`, and undoes the change on failure.
fn converge_or_roll_back(
    ctx: &Context,
    change: &RecordChange<'_>,
    update_members: &dyn Fn(&Context) -> Result<()>,
) -> Result<()> {
    if !change.needs_host_kernel_update() {
        return Ok(());
    }

    // The same steps apply the change, and with the records swapped, undo it.
    let apply = |ctx: &Context, from: &[NamedNetworkRecord], to: &[NamedNetworkRecord]| {
        converge_network_change(ctx, from, to, change.tenant_with_new_exit())?;
        update_members(ctx)
    };
    let check_and_apply = || {
        fault_injection::inject_if_due("the record")?;
        if let [(name, new)] = change.new {
            let old = change.old.first().map(|(_, old)| &old.spec);
            netpipe_host::recorded_loops::reject_network_change_closing_loop(
                ctx, name, old, &new.spec,
            )?;
        }
        if let ([(name, old)], [(_, new)]) = (change.old, change.new) {
            let early_members = &change.early_members;
            early_members.require_late_attachments_can_migrate(ctx, name, old, &new.spec)?;
        }
        apply(ctx, change.old, change.new)
    };
    let Err(error) = check_and_apply() else {
        return Ok(());
    };

    let ctx = ctx.to_uninterruptible();
    let rollback = network_rollback::roll_back_network_records_in_store(&ctx, change)
        .and_then(|restored| apply(&ctx, change.new, &restored));
    Err(match rollback {
        Ok(()) => error.with_hint("nothing has changed"),
        Err(rollback_error) => error.with_hint(format!(
            "the rollback was incomplete ({rollback_error}): netpipe check --repair"
        )),
    })
}
