//! The part of `netpipe apply` that makes the host's networks match the file.
//!
//! A change of a network also updates its members. It needs `--replace` if somebody else has created
//! the network, except for a few settings. `PruneMode::Settings` is the option `--exact`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::attachment_plan::{group_by_target, match_requests_to_records, may_replace};
use super::link_lookup::file_item_to_attach_request;
use super::network_guards::keep_omitted_guards;
use super::repairs::PendingRepairs;
use super::snapshot::HostRecordsSnapshot;
use super::{ChangeAction, PruneMode, ResourceChange, ResourceKind};
use netpipe_attach::network_change::{
    describe_planned_attachment_updates, sync_local_attachments_to_network,
    update_network_and_its_attachments,
};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_reconcile::{ObjectId, ObjectKind};
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AttachmentId, AttachmentRecord, NetworkRecord};
use netpipe_spec::topology::{AttachmentItem, NetworkItem};
use netpipe_spec::{AttachRequest, NetworkName, NetworkSpec, Target, join_with_commas};
use netpipe_tenants::access::container_guard;
use netpipe_tenants::ipam::network;
use netpipe_tenants::ipam::network_update::{
    change_affects_attachments, find_original_network_settings,
};
use netpipe_tenants::{ConvergeComponentId, lookup};

#[derive(Debug)]
pub(super) enum NetworkTask {
    Add(NetworkName, Box<NetworkSpec>),
    Change(NetworkName, Box<NetworkEdit>),
    /// The network's record matches the file, but its gateway or its attachments need repair.
    Repair(NetworkName, PendingRepairs),
}

#[derive(Debug)]
pub(super) struct NetworkEdit {
    before: NetworkRecord,
    after: NetworkRecord,
    /// The attachments that the file gives another link or route, and that this network change
    /// therefore does not update.
    moved_by_file: Vec<AttachmentId>,
}

/// Returns whether a network has a tenant or NAT, now or in the file. Such a network needs its
/// bridge to be as the file defines it, and so is applied after the bridges.
pub(super) fn is_applied_after_bridges(
    host_records: &HostRecordsSnapshot<'_>,
    item: &NetworkItem,
) -> bool {
    let record = host_records.find_network(&item.name);
    item.request.spec.is_managed() || record.is_some_and(|record| record.spec.is_managed())
}

/// Plans the creation, repair or change of one network. Returns `None` if it is unchanged.
/// `compared_objects` are the routers and NAT that were already compared with the kernel for
/// earlier networks of the file.
pub(super) fn plan_network(
    host_records: &HostRecordsSnapshot<'_>,
    item: &NetworkItem,
    compared_objects: &mut BTreeSet<ObjectId>,
) -> Option<(ResourceChange, Result<NetworkTask>)> {
    let name = &item.name;
    let record = host_records.find_network(name);
    let requested = &item.request.spec;
    let mut change = ResourceChange::new(
        ChangeAction::Change,
        ResourceKind::Network,
        name,
        join_with_commas(&requested.subnets),
    );

    let Some(record) = record else {
        change.action = ChangeAction::Add;
        return Some((change, Ok(NetworkTask::Add(name.clone(), Box::new(requested.clone())))));
    };
    let desired_spec = match with_kept_guards_and_excludes(host_records, item, record, requested) {
        Ok(spec) => spec,
        Err(error) => return Some((change, Err(error))),
    };

    let planned = if specs_match(host_records.ctx, &record.spec, &desired_spec) {
        plan_repairs(host_records, name, record, &desired_spec, compared_objects)
    } else {
        change.reasons = record.spec.describe_differences(&desired_spec);
        plan_existing_network_edit(host_records, name, record, &desired_spec)
    };
    match planned {
        Ok(planned) if planned.changes_nothing() => None,
        Ok(ExplainedNetworkTask { task, reasons }) => {
            change.reasons.extend(reasons);
            Some((change, Ok(task)))
        }
        Err(error) => Some((change, Err(error))),
    }
}

/// A task for a registered network, with its effects on this host as phrases for the user.
struct ExplainedNetworkTask {
    task: NetworkTask,
    reasons: Vec<String>,
}

impl ExplainedNetworkTask {
    fn changes_nothing(&self) -> bool {
        self.reasons.is_empty()
            && matches!(&self.task, NetworkTask::Repair(_, repairs) if repairs.is_empty())
    }
}

/// Plans the repairs of a network whose record matches the file, and the updates of this host's
/// attachments.
fn plan_repairs(
    host_records: &HostRecordsSnapshot<'_>,
    name: &NetworkName,
    record: &NetworkRecord,
    spec: &NetworkSpec,
    compared_objects: &mut BTreeSet<ObjectId>,
) -> Result<ExplainedNetworkTask> {
    let repairs = plan_router_and_nat_repairs(host_records, spec, compared_objects)?;
    let mut reasons = describe_planned_attachment_updates(
        host_records.ctx,
        name,
        record,
        &host_records.pruned_attachments,
    )?;
    reasons.extend_from_slice(&repairs.reasons);
    Ok(ExplainedNetworkTask { task: NetworkTask::Repair(name.clone(), repairs), reasons })
}

fn plan_existing_network_edit(
    host_records: &HostRecordsSnapshot<'_>,
    name: &NetworkName,
    record: &NetworkRecord,
    spec: &NetworkSpec,
) -> Result<ExplainedNetworkTask> {
    check_ownership_allows_change(host_records, name, record, spec)?;

    let mut after = record.clone();
    after.spec.clone_from(spec);
    // This topology becomes the network's owner if anything changes besides the access lists and the
    // exit. With `--exact`, the owner stays the same.
    let has_exact_option = host_records.options.prune == PruneMode::Settings;
    if !record.spec.eq_ignoring_access_and_exit(spec) && !has_exact_option {
        after.topology = host_records.ctx.origin.topology_name().cloned();
    }

    // Some attachment records do not say which of their settings came from the network. For them,
    // `original` keeps the network's earlier settings to compare with.
    after.original = find_original_network_settings(host_records.ctx, name, record, spec)?;
    let reasons = describe_planned_attachment_updates(
        host_records.ctx,
        name,
        &after,
        &host_records.pruned_attachments,
    )?;

    let edit = NetworkEdit {
        before: record.clone(),
        after,
        moved_by_file: list_members_given_new_link_or_route(host_records, &record.spec, spec),
    };
    Ok(ExplainedNetworkTask { task: NetworkTask::Change(name.clone(), Box::new(edit)), reasons })
}

/// Returns the attachments that a network's change need not update, because the file itself gives
/// them another link or removes their default route.
pub(super) fn list_members_given_new_link_or_route(
    host_records: &HostRecordsSnapshot<'_>,
    old_spec: &NetworkSpec,
    new_spec: &NetworkSpec,
) -> Vec<AttachmentId> {
    let mut moved = Vec::new();
    // If the network has a tenant or NAT before or after the change, the change updates all of its
    // attachments. A change that does not affect attachments needs no exceptions either.
    if old_spec.is_managed()
        || new_spec.is_managed()
        || !change_affects_attachments(old_spec, new_spec)
    {
        return moved;
    }

    // Leave an attachment out of the network's change if this apply may replace it, and the file
    // moves it to another link or VLAN. Losing its default route counts too, but only if the
    // network stays on the same bridge and VLAN.
    let keeps_segment =
        old_spec.host_link() == new_spec.host_link() && old_spec.vlan == new_spec.vlan;
    for (target, items) in group_by_target(host_records.topology) {
        for (request, record) in pair_requests_with_records(host_records, &target, &items) {
            let changes_link =
                request.link.name != record.link || request.vlan != record.access_vlan();
            let loses_route =
                keeps_segment && will_prune_default_route_option(host_records, &request, record);
            if may_replace(host_records, &request, record) && (changes_link || loses_route) {
                moved.push(record.owner.clone());
            }
        }
    }
    moved
}

fn pair_requests_with_records<'r>(
    host_records: &'r HostRecordsSnapshot<'_>,
    target: &Target,
    items: &[&AttachmentItem],
) -> Vec<(AttachRequest, &'r AttachmentRecord)> {
    // Do not wait for a container to start. A target that cannot be found has no pairs.
    let wait = None;
    let Ok(resolved_target) = host_records.ctx.resolve_target(target, wait) else {
        return Vec::new();
    };
    let Some(records) = host_records.attachments.get(&resolved_target.target) else {
        return Vec::new();
    };

    let requests: Vec<_> =
        items.iter().map(|item| file_item_to_attach_request(host_records, item)).collect();
    let record_indexes = match_requests_to_records(host_records, &requests, records);

    let mut pairs = Vec::new();
    for (request, index) in requests.into_iter().zip(record_indexes) {
        if let (Ok(request), Some(index)) = (request, index) {
            pairs.push((request, &records[index]));
        }
    }
    pairs
}

/// Returns whether pruning removes the attachment's `--default-route`, because the file omits it.
fn will_prune_default_route_option(
    host_records: &HostRecordsSnapshot<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> bool {
    let is_owned = host_records.is_owned_by_topology(record.topology.as_ref());
    record.default_route && !request.default_route && host_records.should_prune_settings(is_owned)
}

/// Returns `spec` with the guards that must stay, and with the addresses that are excluded for
/// Docker's networks.
pub(super) fn with_kept_guards_and_excludes(
    host_records: &HostRecordsSnapshot<'_>,
    item: &NetworkItem,
    record: &NetworkRecord,
    spec: &NetworkSpec,
) -> Result<NetworkSpec> {
    let mut spec = spec.clone();
    keep_omitted_guards(host_records, item, record, &mut spec)?;

    for exclusion in &record.engine_exclusions {
        exclude_ip_from_allocation(&mut spec, exclusion.ip, &record.spec);
    }
    spec.adopt_recorded_order_of_equal_lists(&record.spec);
    Ok(spec)
}

/// Keeps `spec` from allocating `ip`. The address stays a gateway if it is one in `recorded` and its
/// subnet has no other. Otherwise it is excluded.
fn exclude_ip_from_allocation(spec: &mut NetworkSpec, ip: IpAddr, recorded: &NetworkSpec) {
    let is_withheld =
        spec.gateways.contains(&ip) || spec.exclude.iter().any(|range| range.contains(ip));
    if is_withheld {
        return;
    }
    // An address outside the network's subnets cannot be allocated anyway.
    let Some(subnet) = spec.subnets.iter().find(|subnet| subnet.contains(ip)) else {
        return;
    };

    if recorded.gateways.contains(&ip) && spec.gateway_for(*subnet).is_none() {
        spec.gateways.push(ip);
    } else {
        spec.exclude.push(ip.into());
    }
}

/// Plans the repairs of a network's router and NAT. Networks share these objects, so each is
/// compared only for the first network that uses it.
fn plan_router_and_nat_repairs(
    host_records: &HostRecordsSnapshot<'_>,
    spec: &NetworkSpec,
    compared_objects: &mut BTreeSet<ObjectId>,
) -> Result<PendingRepairs> {
    let ctx = host_records.ctx;
    let mut ids = Vec::new();
    // When pruning, also look for unused routers and NAT. Once is enough, so do it only before any
    // object has been compared.
    if compared_objects.is_empty() && host_records.options.prune != PruneMode::No {
        ids = list_unused_routers_and_nat(host_records)?;
    }
    if spec.is_managed() {
        ids.extend(ObjectId::for_nat_and_router(spec.tenant.clone()));
    }

    let mut repairs = PendingRepairs::default();
    for id in ids {
        let is_first_use = compared_objects.insert(id.clone());
        if is_first_use && let Some(object) = id.load_object(ctx)? {
            repairs.queue_repair_if_drifted(ctx, id.kind, &*object)?;
        }
    }
    Ok(repairs)
}

/// Returns the routers and NAT that an interrupted change left behind after removing their last
/// network.
fn list_unused_routers_and_nat(host_records: &HostRecordsSnapshot<'_>) -> Result<Vec<ObjectId>> {
    let ctx = host_records.ctx;
    let specs = || host_records.networks.iter().map(|(_, record)| &record.spec);
    let mut ids = Vec::new();

    for tenant in lookup::list_tenants_with_router(ctx)? {
        if specs().any(|spec| spec.tenant.as_ref() == Some(&tenant)) {
            continue;
        }

        // Skip a router whose removal plan is empty. That happens if the router still has
        // containers, and so cannot be removed.
        let removal = netpipe_tenants::plan_component_convergence(
            ctx,
            &ConvergeComponentId::Router(tenant.clone()),
        )?;
        if !removal.into_shell_commands().is_empty() {
            ids.extend(ObjectId::for_nat_and_router(Some(tenant)));
        }
    }

    if netpipe_host::nat_undo::state_file_exists(ctx) && !specs().any(NetworkSpec::is_managed) {
        let no_tenant = None;
        ids.extend(ObjectId::for_nat_and_router(no_tenant));
    }
    Ok(ids)
}

/// Rejects a change to a network that this topology does not own, unless `--replace` is given. A
/// network that belongs to no topology may still have its access lists and its `exit` setting
/// changed.
pub(super) fn check_ownership_allows_change(
    host_records: &HostRecordsSnapshot<'_>,
    name: &NetworkName,
    record: &NetworkRecord,
    desired: &NetworkSpec,
) -> Result<()> {
    if host_records.is_owned_by_topology(record.topology.as_ref()) || host_records.options.replace {
        return Ok(());
    }

    // Allow changing the access lists and exit of a network without a topology, as a repeated
    // `network add` does.
    if record.topology.is_none() && record.spec.eq_ignoring_access_and_exit(desired) {
        return Ok(());
    }

    if record.spec.tenant.is_some() && record.spec.tenant != desired.tenant {
        return Err(network::owned_by_other_tenant_error(name, &record.spec));
    }
    Err(Error::conflict(format!(
        "network `{name}` already exists, and {}",
        record.spec.describe_differences(desired).join("; ")
    ))
    .with_hint("pass --replace to change it"))
}

/// Returns whether a recorded network equals the desired network. The bridge may be recorded
/// under an alternative name, so that name is resolved.
pub(super) fn specs_match(ctx: &Context, recorded: &NetworkSpec, desired: &NetworkSpec) -> bool {
    let with_primary_name = || network::resolve_bridge_altname(ctx, recorded.clone());
    recorded == desired || with_primary_name().is_ok_and(|resolved| resolved == *desired)
}

pub(super) fn apply_planned_network_change(ctx: &Context, task: &NetworkTask) -> Result<()> {
    match task {
        NetworkTask::Add(name, spec) => network::add(ctx, name, NetworkSpec::clone(spec)).map(drop),
        NetworkTask::Change(name, edit) => update_network_and_its_attachments(
            ctx,
            name,
            &edit.before,
            &edit.after,
            &edit.moved_by_file,
        )
        .map_err(|error| error.with_prefix(&format!("cannot change network `{name}`"))),
        NetworkTask::Repair(name, repairs) => {
            // A killed change of any network of the tenant may be why its router has drifted.
            let tenant = ctx.registry()?.network(name)?.and_then(|spec| spec.tenant);
            let members = match &tenant {
                Some(tenant) if !repairs.is_empty() => AttachmentFilter::Tenant(tenant),
                _ => AttachmentFilter::Network(name),
            };
            container_guard::sync_members_before_router(ctx, members, || {
                repairs.repair_objects_of_kind(ctx, ObjectKind::Nat)?;
                repairs.repair_objects_of_kind(ctx, ObjectKind::Router)
            })?;
            sync_local_attachments_to_network(ctx, name)
        }
    }
}

pub(super) fn dry_run_commands(ctx: &Context, task: &NetworkTask) -> Result<Vec<String>> {
    match task {
        NetworkTask::Add(name, spec) => Ok(vec![spec.format_add_command(name).into()]),
        NetworkTask::Change(name, edit) => {
            let spec = &edit.after.spec;
            let mut command = spec.format_add_command(name);
            for guard in edit.before.spec.list_security_guards_that_are_set() {
                command = command.append_literal_if(
                    !spec.has_guard(guard),
                    guard.cli_option_that_removes_guard(),
                );
            }
            Ok(vec![command.literal("--exact").into()])
        }
        NetworkTask::Repair(_, repairs) => repairs.dry_run_commands(ctx),
    }
}
