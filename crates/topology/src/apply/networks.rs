//! Compares and applies a file's networks, with the routers and the NAT of the served ones.

use std::collections::BTreeSet;

use super::attachment_plan::{group_by_target, match_requests_to_records};
use super::link_lookup::file_item_to_attach_request;
use super::repairs::PendingRepairs;
use super::snapshot::HostRecordsSnapshot;
use super::{ChangeAction, PruneMode, ResourceChange, ResourceKind, SectionPlan};
use netpipe_attach::network_change::{
    describe_member_updates, sync_local_attachments_to_network, update_network_and_members,
};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_reconcile::{ObjectId, ObjectKind};
use netpipe_registry::record::{AttachmentId, NetworkRecord};
use netpipe_spec::topology::NetworkItem;
use netpipe_spec::{NetworkName, NetworkSpec, join_with_commas};
use netpipe_tenants::ipam::network;
use netpipe_tenants::ipam::network_update::{
    change_affects_attachments, network_baseline_for_legacy_members,
};
use netpipe_tenants::{ConvergeComponentId, lookup};

/// The work for one network.
#[derive(Debug)]
pub(super) enum NetworkTask {
    Add(NetworkName, Box<NetworkSpec>),
    Change(NetworkName, Box<NetworkEdit>),
    /// The record is as wanted, but its gateway or its members are not.
    Repair(NetworkName, PendingRepairs),
}

#[derive(Debug)]
pub(super) struct NetworkEdit {
    before: NetworkRecord,
    after: NetworkRecord,
    moving: Vec<AttachmentId>,
}

/// Whether a network is served or has been. It then needs its bridge as the file has it, and comes after that.
pub(super) fn is_applied_after_bridges(
    host_records: &HostRecordsSnapshot<'_>,
    item: &NetworkItem,
) -> bool {
    let known = host_records.find_network(&item.name);
    item.request.spec.is_managed() || known.is_some_and(|known| known.spec.is_managed())
}

/// Assesses the networks that are late, or the others.
pub(super) fn plan_changes(
    host_records: &HostRecordsSnapshot<'_>,
    late: bool,
) -> SectionPlan<NetworkTask> {
    let mut tasks = Vec::new();
    let mut same = 0;
    let mut compared = BTreeSet::new();
    let items = host_records.topology.networks.iter();
    for item in items.filter(|item| is_applied_after_bridges(host_records, item) == late) {
        let name = &item.name;
        let spec = &with_kept_access_lists_and_excludes(
            host_records,
            host_records.find_network(name),
            &item.request.spec,
        );
        let mut change = ResourceChange::new(
            ChangeAction::Change,
            ResourceKind::Network,
            name,
            join_with_commas(&spec.subnets),
        );
        let wanted = match host_records.find_network(name) {
            None => {
                change.action = ChangeAction::Add;
                Ok(NetworkTask::Add(name.clone(), Box::new(spec.clone())))
            }
            Some(known) if specs_match(host_records.ctx, &known.spec, spec) => {
                let found = plan_router_and_nat_repairs(host_records, spec, &mut compared)
                    .and_then(|repairs| {
                        change.reasons = describe_member_updates(host_records.ctx, name, known)?;
                        change.reasons.extend_from_slice(&repairs.reasons);
                        Ok(repairs)
                    });
                if change.reasons.is_empty() && found.as_ref().is_ok_and(PendingRepairs::is_empty) {
                    same += 1;
                    continue;
                }
                found.map(|repairs| NetworkTask::Repair(name.clone(), repairs))
            }
            Some(known) => {
                change.reasons = known.spec.describe_differences(spec);
                plan_existing_network_edit(host_records, name, known, spec, &mut change.reasons)
            }
        };
        tasks.push((change, wanted));
    }
    (tasks, same)
}

/// Plans the change of a registered network, and adds its effects on this host's members to `reasons`.
fn plan_existing_network_edit(
    host_records: &HostRecordsSnapshot<'_>,
    name: &NetworkName,
    known: &NetworkRecord,
    spec: &NetworkSpec,
    reasons: &mut Vec<String>,
) -> Result<NetworkTask> {
    check_ownership_allows_change(host_records, name, known, spec)?;

    let mut after = known.clone();
    after.spec.clone_from(spec);
    if !known.spec.eq_ignoring_access_and_exit(spec)
        && host_records.options.prune != PruneMode::Settings
    {
        after.topology = host_records.ctx.origin.topology_name().cloned();
    }

    after.original = network_baseline_for_legacy_members(host_records.ctx, name, known, spec)?;
    reasons.extend(describe_member_updates(host_records.ctx, name, &after)?);

    let edit = NetworkEdit {
        before: known.clone(),
        after,
        moving: list_members_given_new_link_or_route(host_records, &known.spec, spec),
    };
    Ok(NetworkTask::Change(name.clone(), Box::new(edit)))
}

/// The attachments that need not follow a network, because the file itself gives them another link or default route.
pub(super) fn list_members_given_new_link_or_route(
    host_records: &HostRecordsSnapshot<'_>,
    old: &NetworkSpec,
    new: &NetworkSpec,
) -> Vec<AttachmentId> {
    let mut moving = Vec::new();
    if old.is_managed() || new.is_managed() || !change_affects_attachments(old, new) {
        return moving;
    }

    let keeps_segment = old.bridge == new.bridge && old.vlan == new.vlan;
    for (target, items) in group_by_target(host_records.topology) {
        let place = host_records.ctx.resolve_target(&target, None).ok();
        let Some(records) = place.and_then(|it| host_records.attachments.get(&it.target)) else {
            continue;
        };
        let requests = Vec::from_iter(
            items
                .iter()
                .map(|item| file_item_to_attach_request(host_records, item)),
        );
        for (request, index) in
            requests
                .iter()
                .zip(match_requests_to_records(host_records, &requests, records))
        {
            let (Ok(request), Some(record)) = (request, index.and_then(|it| records.get(it)))
            else {
                continue;
            };
            let is_own = host_records.is_owned_by_topology(record.topology.as_ref());
            let may_replace = is_own || host_records.options.replace || request.replace;
            let changes_link =
                request.link.name != record.link || request.vlan != record.access_vlan();
            let drops_route = record.default_route
                && !request.default_route
                && host_records.should_prune_settings(is_own);
            if may_replace && (changes_link || keeps_segment && drops_route) {
                moving.push(record.owner.clone());
            }
        }
    }
    moving
}

/// The network as the file wants it. Access lists that the file lacks stay until they are pruned, and so do the
/// addresses that Docker's networks have excluded, for as long as those exist.
pub(super) fn with_kept_access_lists_and_excludes(
    host_records: &HostRecordsSnapshot<'_>,
    known: Option<&NetworkRecord>,
    spec: &NetworkSpec,
) -> NetworkSpec {
    let mut spec = spec.clone();
    let Some(known) = known else {
        return spec;
    };

    for ip in known.kept_off.iter().map(|it| it.ip) {
        let is_excluded =
            spec.gateways.contains(&ip) || spec.exclude.iter().any(|it| it.contains(ip));
        let subnet = spec.subnets.iter().find(|it| it.contains(ip));
        let Some(subnet) = subnet.filter(|_| !is_excluded) else {
            continue;
        };
        if known.spec.gateways.contains(&ip) && spec.gateway_for(*subnet).is_none() {
            spec.gateways.push(ip);
        } else {
            spec.exclude.push(ip.into());
        }
    }

    if host_records
        .should_prune_settings(host_records.is_owned_by_topology(known.topology.as_ref()))
    {
        return spec;
    }
    spec.with_access_lists(
        spec.default_access_lists()
            .with_defaults(known.spec.default_access_lists()),
    )
}

/// Networks share NAT and routers, so each is compared for the first that has it.
fn plan_router_and_nat_repairs(
    host_records: &HostRecordsSnapshot<'_>,
    spec: &NetworkSpec,
    compared: &mut BTreeSet<ObjectId>,
) -> Result<PendingRepairs> {
    let ctx = host_records.ctx;
    let mut ids = Vec::new();
    if compared.is_empty() && host_records.options.prune != PruneMode::No {
        ids = list_unused_routers_and_nat(host_records)?;
    }
    if spec.is_managed() {
        ids.extend(ObjectId::for_nat_and_router(spec.tenant.clone()));
    }

    let mut repairs = PendingRepairs::default();
    for id in ids {
        if compared.insert(id.clone())
            && let Some(object) = id.load_object(ctx)?
        {
            repairs.add_if_drifted(ctx, id.kind, &*object)?;
        }
    }
    Ok(repairs)
}

/// The routers and the NAT that a killed change has left, after it took their last network away.
fn list_unused_routers_and_nat(host_records: &HostRecordsSnapshot<'_>) -> Result<Vec<ObjectId>> {
    let ctx = host_records.ctx;
    let specs = || host_records.networks.iter().map(|(_, record)| &record.spec);
    let mut ids = Vec::new();
    for tenant in lookup::list_tenants_with_router(ctx)? {
        if specs().any(|spec| spec.tenant.as_ref() == Some(&tenant)) {
            continue;
        }
        // A router that still has containers cannot be removed.
        let removal = netpipe_tenants::plan_component_convergence(
            ctx,
            &ConvergeComponentId::Router(tenant.clone()),
        )?;
        if !removal.into_shell_commands().is_empty() {
            ids.extend(ObjectId::for_nat_and_router(Some(tenant)));
        }
    }

    if netpipe_host::nat_undo::state_file_exists(ctx) && !specs().any(NetworkSpec::is_managed) {
        ids.extend(ObjectId::for_nat_and_router(None));
    }
    Ok(ids)
}

/// Refuses to change a network that does not belong to this topology.
pub(super) fn check_ownership_allows_change(
    host_records: &HostRecordsSnapshot<'_>,
    name: &NetworkName,
    known: &NetworkRecord,
    wanted: &NetworkSpec,
) -> Result<()> {
    if host_records.is_owned_by_topology(known.topology.as_ref()) || host_records.options.replace {
        return Ok(());
    }
    // A repeated `network add` changes access lists and the exit too.
    if known.topology.is_none() && known.spec.eq_ignoring_access_and_exit(wanted) {
        return Ok(());
    }
    if known.spec.tenant.is_some() && known.spec.tenant != wanted.tenant {
        return Err(network::owned_by_other_tenant_error(name, &known.spec));
    }
    Err(Error::conflict(format!(
        "network `{name}` is registered already, and {}",
        known.spec.describe_differences(wanted).join("; ")
    ))
    .with_hint("pass --replace to change it"))
}

/// An earlier release may have recorded the bridge under an alternative name.
pub(super) fn specs_match(ctx: &Context, known: &NetworkSpec, wanted: &NetworkSpec) -> bool {
    let named = || network::resolve_bridge_altname(ctx, known.clone());
    known == wanted || named().is_ok_and(|known| known == *wanted)
}

pub(super) fn apply_planned_network_change(ctx: &Context, wanted: &NetworkTask) -> Result<()> {
    match wanted {
        NetworkTask::Add(name, spec) => network::add(ctx, name, NetworkSpec::clone(spec)).map(drop),
        NetworkTask::Change(name, edit) => {
            update_network_and_members(ctx, name, &edit.before, &edit.after, &edit.moving)
                .map_err(|error| error.with_prefix(&format!("cannot change network `{name}`")))
        }
        NetworkTask::Repair(name, repairs) => {
            repairs.repair_objects_of_kind(ctx, ObjectKind::Nat)?;
            repairs.repair_objects_of_kind(ctx, ObjectKind::Router)?;
            sync_local_attachments_to_network(ctx, name)
        }
    }
}

pub(super) fn dry_run_commands(ctx: &Context, wanted: &NetworkTask) -> Result<Vec<String>> {
    match wanted {
        NetworkTask::Add(name, spec) => Ok(vec![spec.format_add_command(name)]),
        NetworkTask::Change(name, edit) => {
            Ok(vec![edit.after.spec.format_add_command(name) + " --exact"])
        }
        NetworkTask::Repair(_, repairs) => repairs.dry_run_commands(ctx),
    }
}
