//! The part of `netpipe apply` that handles networks, bridges, the VLANs of ports, and tunnels.
//!
//! The objects build on each other, so a section is planned only after the previous one has been
//! carried out. Managed networks come after the bridges, and the others first. A failed change is
//! noted in the report, and the others still run.
//!
//! An address that moves from a container to a bridge is still taken when the bridge's turn comes.
//! It is *deferred*, and the caller adds it at the end with
//! `DeferredBridgeAddresses::add_to_bridges`.

use std::collections::BTreeSet;

use super::host_object_task::{BatchedTaskOutcomes, HostObjectTask};
use super::snapshot::HostRecordsSnapshot;
use super::{
    ApplyReport, ChangeResult, ResourceChange, ResourceKind, SectionPlan, bridges, networks, prune,
    tunnels, vlans,
};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::vlan_notrack;
use netpipe_host::bridge::{self, DesiredBridgeConfig};
use netpipe_host::{setup, vlan};

/// The functions that plan the file's sections, in the order for a dry run.
pub(super) const SECTION_PLANNERS: [SectionPlanner; 5] =
    [plan_unmanaged_networks, plan_bridges, plan_vlans, plan_tunnels, plan_managed_networks];

/// The order in which an apply plans and applies the sections. A port's VLANs are recorded before
/// the port joins its bridge, because it would otherwise start in the default VLAN and could form a
/// loop.
const APPLY_ORDER: [SectionPlanner; 5] =
    [plan_unmanaged_networks, plan_vlans, plan_bridges, plan_tunnels, plan_managed_networks];

type SectionPlanner = fn(&HostRecordsSnapshot<'_>) -> SectionPlan<HostObjectTask>;

/// The addresses that bridges get after the attachments have been applied.
pub(super) struct DeferredBridgeAddresses(Vec<DeferredChange>);

struct DeferredChange {
    /// The position of the bridge's entry in the report's `changes`.
    report_index: usize,
    config: DesiredBridgeConfig,
}

impl DeferredBridgeAddresses {
    /// Adds the deferred addresses. A failure turns the bridge's entry in `report` into a failure.
    pub fn add_to_bridges(self, ctx: &Context, report: &mut ApplyReport) {
        for DeferredChange { report_index, config } in self.0 {
            if let Err(error) = ctx.run_unless_interrupted(|| bridge::add(ctx, &config))
                && let Some((_, result)) = report.changes.get_mut(report_index)
            {
                *result = ChangeResult::Failed(error.with_hint("the bridge has its other changes"));
            }
        }
    }
}

pub(super) fn apply_networks_bridges_vlans_and_tunnels(
    host_records: &HostRecordsSnapshot<'_>,
    report: &mut ApplyReport,
) -> DeferredBridgeAddresses {
    let ctx = host_records.ctx;
    let mut deferred = Vec::new();
    // The managed networks that needed a change before the first link changed.
    let mut outdated_networks: Option<BTreeSet<String>> = None;

    for plan_section in APPLY_ORDER {
        let (tasks, unchanged_count) = plan_section(host_records);
        if !tasks.is_empty() {
            netpipe_sys::snapshot::end();
        }
        report.unchanged += unchanged_count;
        let is_network = |(change, _): &(ResourceChange, _)| change.kind == ResourceKind::Network;
        let defers_engine_files = tasks.len() > 1 && tasks.iter().all(is_network);
        let bulk_ctx = defers_engine_files.then(|| prune::context_for_bulk_change(ctx, &[]));
        let task_ctx = bulk_ctx.as_ref().unwrap_or(ctx);

        let _deferral_lock = (tasks.len() > 1).then(|| ctx.try_share_deferred_updates_lock());
        let _notrack_update =
            (tasks.len() > 1).then(vlan_notrack::defer_notrack_updates_until_drop);
        let mut groups = BatchedTaskOutcomes::default();
        let mut tasks = tasks.into_iter();
        while let Some((change, task)) = tasks.next() {
            // If the user has interrupted the command, the remaining changes are only listed, so
            // that the report shows what was left undone.
            if report.signal.is_some() && !groups.has_task_finished_in_batch(&task) {
                report.changes.push((change, ChangeResult::NotStarted));
                continue;
            }

            let deferred_addresses = match &task {
                Ok(HostObjectTask::Bridge(bridge_task)) => bridge_task.deferred_addresses.clone(),
                _ => None,
            };
            if matches!(change.kind, ResourceKind::Bridge | ResourceKind::Tunnel) {
                outdated_networks.get_or_insert_with(|| {
                    let (tasks, _) =
                        run_discarding_new_warnings(ctx, || plan_managed_networks(host_records));
                    tasks.into_iter().map(|(change, _)| change.name).collect()
                });
            }
            // Routers and NAT follow the links' addresses, which is part of the links' change.
            let only_follows_links = change.kind == ResourceKind::Network
                && outdated_networks.as_ref().is_some_and(|names| !names.contains(&change.name));

            let result = match groups.run(ctx, &task, tasks.as_slice()) {
                Some(result) => result,
                None => {
                    ctx.run_unless_interrupted(|| apply_network_or_link_change(task_ctx, &task?))
                }
            };
            if only_follows_links && result.is_ok() {
                report.unchanged += 1;
                continue;
            }
            if result.is_ok()
                && let Some(config) = deferred_addresses
            {
                deferred.push(DeferredChange { report_index: report.changes.len(), config });
            }
            report.add_result(change, result);
        }
        if defers_engine_files {
            setup::sync_cdi_and_podman_networks_or_warn(ctx);
        }
    }
    if !host_records.topology.networks.is_empty() {
        setup::cdi_devices::sync_if_outdated_or_warn(ctx);
    }

    DeferredBridgeAddresses(deferred)
}

fn plan_unmanaged_networks(host_records: &HostRecordsSnapshot<'_>) -> SectionPlan<HostObjectTask> {
    let after_bridges = false;
    plan_networks(host_records, after_bridges)
}

fn plan_managed_networks(host_records: &HostRecordsSnapshot<'_>) -> SectionPlan<HostObjectTask> {
    let after_bridges = true;
    plan_networks(host_records, after_bridges)
}

fn plan_networks(
    host_records: &HostRecordsSnapshot<'_>,
    after_bridges: bool,
) -> SectionPlan<HostObjectTask> {
    let mut items = Vec::from_iter(&host_records.topology.networks);
    items.retain(|item| networks::is_applied_after_bridges(host_records, item) == after_bridges);

    let mut compared_objects = BTreeSet::new();
    let planned =
        items.iter().map(|item| networks::plan_network(host_records, item, &mut compared_objects));
    collect_section_plan(host_records.ctx, planned, HostObjectTask::Network)
}

fn plan_bridges(host_records: &HostRecordsSnapshot<'_>) -> SectionPlan<HostObjectTask> {
    let items = host_records.topology.bridges.iter();
    let planned = items.map(|item| bridges::plan_creation_or_change(host_records, item));
    collect_section_plan(host_records.ctx, planned, HostObjectTask::Bridge)
}

fn plan_tunnels(host_records: &HostRecordsSnapshot<'_>) -> SectionPlan<HostObjectTask> {
    let items = host_records.topology.tunnels.iter();
    let planned = items.map(|item| tunnels::plan_change(host_records, item));
    collect_section_plan(host_records.ctx, planned, HostObjectTask::Tunnel)
}

fn plan_vlans(host_records: &HostRecordsSnapshot<'_>) -> SectionPlan<HostObjectTask> {
    let unchanged_ports = std::cell::LazyCell::new(|| vlans::find_unchanged_ports(host_records));
    let planned = host_records.topology.vlans.iter().map(|item| {
        if unchanged_ports.contains(&item.port) {
            return None;
        }
        vlans::plan_change(host_records, item)
    });
    collect_section_plan(host_records.ctx, planned, HostObjectTask::Vlan)
}

/// Builds a section's plan from the result for each item, in which `None` means unchanged.
fn collect_section_plan<T>(
    ctx: &Context,
    planned: impl ExactSizeIterator<Item = Option<(ResourceChange, Result<T>)>>,
    to_task: fn(Box<T>) -> HostObjectTask,
) -> SectionPlan<HostObjectTask> {
    let total = planned.len();
    // An earlier change may have ended the snapshot. If the store fails, so does each item.
    let _snapshot = (total > 1).then(|| ctx.records.take_snapshot());
    let tasks: Vec<_> =
        planned.flatten().map(|(change, task)| (change, task.map(Box::new).map(to_task))).collect();
    let unchanged_count = total - tasks.len();
    (tasks, unchanged_count)
}

fn apply_network_or_link_change(ctx: &Context, task: &HostObjectTask) -> Result<()> {
    match task {
        HostObjectTask::Network(task) => networks::apply_planned_network_change(ctx, task),
        HostObjectTask::Bridge(task) => bridges::apply_planned_bridge_change(ctx, task),
        HostObjectTask::Tunnel(task) => tunnels::apply_planned_tunnel_change(ctx, task),
        HostObjectTask::Vlan(item) => {
            let dry_run = false;
            vlan::replace_port_vlans(ctx, &item.bridge, &item.port, &item.edits, dry_run).map(drop)
        }
    }
}

pub(super) fn dry_run_commands(
    host_records: &HostRecordsSnapshot<'_>,
    task: &HostObjectTask,
) -> Result<Vec<String>> {
    match task {
        HostObjectTask::Network(task) => networks::dry_run_commands(host_records.ctx, task),
        HostObjectTask::Bridge(task) => Ok(task.commands.clone()),
        HostObjectTask::Tunnel(task) => tunnels::dry_run_commands(host_records, task),
        HostObjectTask::Vlan(item) => vlans::dry_run_commands(host_records, item),
    }
}

/// Runs `action`, and discards the warnings that it adds.
pub(super) fn run_discarding_new_warnings<T>(ctx: &Context, action: impl FnOnce() -> T) -> T {
    let earlier_warnings = ctx.take_warnings();
    let result = action();
    let _ = ctx.take_warnings();
    for warning in earlier_warnings {
        ctx.warn(warning);
    }
    result
}
