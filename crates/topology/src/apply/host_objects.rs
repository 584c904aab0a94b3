//! Compares and applies a file's networks, bridges and tunnels.

use super::snapshot::HostRecordsSnapshot;
use super::{
    ApplyReport, ChangeResult, ResourceChange, SectionPlan, bridges, networks, tunnels, vlans,
};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_host::bridge::{self, DesiredBridgeConfig};
use netpipe_host::vlan;
use netpipe_spec::topology::PortVlanItem;

#[derive(Debug)]
pub(super) enum HostObjectTask {
    Network(Box<networks::NetworkTask>),
    Bridge(Box<bridges::BridgeTask>),
    Tunnel(Box<tunnels::TunnelTask>),
    Vlan(Box<PortVlanItem>),
}

/// The functions that plan the file's sections: unmanaged networks, bridges, VLANs, tunnels and
/// managed networks. An apply calls each function only after applying the previous section. It
/// follows this order, except that VLANs come before bridges.
pub(super) const SECTION_PLANNERS: [fn(&HostRecordsSnapshot<'_>) -> SectionPlan<HostObjectTask>;
    5] = [
    |host_records| plan_networks(host_records, false),
    plan_bridges,
    plan_vlans,
    plan_tunnels,
    |host_records| plan_networks(host_records, true),
];

/// The addresses that bridges get after the attachments have been applied, each with the index of
/// the bridge's change in the report.
pub(super) struct DeferredBridgeAddresses(Vec<(usize, DesiredBridgeConfig)>);

impl DeferredBridgeAddresses {
    /// Adds the deferred addresses. A failure turns the bridge's entry in `report` into a failure.
    pub fn add_to_bridges(self, ctx: &Context, report: &mut ApplyReport) {
        for (index, config) in self.0 {
            if let Err(error) = ctx.run_unless_interrupted(|| bridge::add(ctx, &config))
                && let Some((_, result)) = report.changes.get_mut(index)
            {
                *result = ChangeResult::Failed(error.with_hint("the bridge has its other changes"));
            }
        }
    }
}

/// Applies the file's unmanaged networks, VLANs, bridges, tunnels and managed networks, in that
/// order, and reports each change.
pub(super) fn apply_network_and_link_sections(
    host_records: &HostRecordsSnapshot<'_>,
    report: &mut ApplyReport,
) -> DeferredBridgeAddresses {
    let ctx = host_records.ctx;
    let mut deferred = Vec::new();

    // Record VLANs before their ports join a bridge, because a port in the default VLAN could form
    // a loop.
    let [networks, bridges, vlans, tunnels, managed_networks] = SECTION_PLANNERS;
    for plan_section in [networks, vlans, bridges, tunnels, managed_networks] {
        let (tasks, unchanged_count) = plan_section(host_records);
        report.unchanged += unchanged_count;
        for (change, task) in tasks {
            if report.signal.is_some() {
                report.changes.push((change, ChangeResult::NotStarted));
                continue;
            }

            let deferred_addresses = match &task {
                Ok(HostObjectTask::Bridge(bridge_task)) => bridge_task.deferred_addresses.clone(),
                _ => None,
            };
            let result = ctx.run_unless_interrupted(|| apply_network_or_link_change(ctx, &task?));
            if result.is_ok()
                && let Some(addresses) = deferred_addresses
            {
                deferred.push((report.changes.len(), addresses));
            }
            report.add_result(change, result);
        }
    }

    DeferredBridgeAddresses(deferred)
}

/// Plans the managed networks, which have a tenant or NAT, if `after_bridges`, and otherwise the
/// other networks.
fn plan_networks(
    host_records: &HostRecordsSnapshot<'_>,
    after_bridges: bool,
) -> SectionPlan<HostObjectTask> {
    let (changes, unchanged_count) = networks::plan_changes(host_records, after_bridges);
    let to_task =
        |(change, task): (_, Result<_>)| (change, task.map(Box::new).map(HostObjectTask::Network));
    (changes.into_iter().map(to_task).collect(), unchanged_count)
}

fn plan_bridges(host_records: &HostRecordsSnapshot<'_>) -> SectionPlan<HostObjectTask> {
    let items = host_records.topology.bridges.iter();
    let planned = items.map(|item| bridges::plan_creation_or_change(host_records, item));
    collect_section_plan(planned, HostObjectTask::Bridge)
}

fn plan_tunnels(host_records: &HostRecordsSnapshot<'_>) -> SectionPlan<HostObjectTask> {
    let items = host_records.topology.tunnels.iter();
    let planned = items.map(|item| tunnels::plan_change(host_records, item));
    collect_section_plan(planned, HostObjectTask::Tunnel)
}

fn plan_vlans(host_records: &HostRecordsSnapshot<'_>) -> SectionPlan<HostObjectTask> {
    let items = host_records.topology.vlans.iter();
    collect_section_plan(
        items.map(|item| vlans::plan_change(host_records, item)),
        HostObjectTask::Vlan,
    )
}

/// Builds a section's plan from the result for each item, in which `None` means unchanged.
fn collect_section_plan<T>(
    planned: impl ExactSizeIterator<Item = Option<(ResourceChange, Result<T>)>>,
    to_task: fn(Box<T>) -> HostObjectTask,
) -> SectionPlan<HostObjectTask> {
    let total = planned.len();
    let with_task = |(change, task): (_, Result<T>)| (change, task.map(Box::new).map(to_task));
    let tasks: Vec<_> = planned.flatten().map(with_task).collect();
    let unchanged_count = total - tasks.len();
    (tasks, unchanged_count)
}

fn apply_network_or_link_change(ctx: &Context, task: &HostObjectTask) -> Result<()> {
    match task {
        HostObjectTask::Network(task) => networks::apply_planned_network_change(ctx, task),
        HostObjectTask::Bridge(task) => bridges::apply_planned_bridge_change(ctx, task),
        HostObjectTask::Tunnel(task) => tunnels::apply_planned_tunnel_change(ctx, task),
        HostObjectTask::Vlan(item) => {
            vlan::replace_port_vlans(ctx, &item.bridge, &item.port, &item.edits, false).map(drop)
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
