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

/// The sections in order. Each is assessed after the previous ones were applied.
pub(super) const SECTION_PLANNERS: [fn(&HostRecordsSnapshot<'_>) -> SectionPlan<HostObjectTask>;
    5] = [
    |survey| plan_networks(survey, false),
    plan_bridges,
    plan_vlans,
    plan_tunnels,
    |survey| plan_networks(survey, true),
];

/// What bridges get after the attachments, each with the place of its change in the report.
pub(super) struct DeferredBridgeAddresses(Vec<(usize, DesiredBridgeConfig)>);

impl DeferredBridgeAddresses {
    pub fn add_to_bridges(self, ctx: &Context, report: &mut ApplyReport) {
        for (at, more) in self.0 {
            if let Err(error) = ctx.run_unless_interrupted(|| bridge::add(ctx, &more))
                && let Some((_, fate)) = report.changes.get_mut(at)
            {
                *fate = ChangeResult::Failed(error.with_hint("the bridge has its other changes"));
            }
        }
    }
}

/// Applies the sections in order, and reports each change.
pub(super) fn apply_network_and_link_sections(
    host_records: &HostRecordsSnapshot<'_>,
    report: &mut ApplyReport,
) -> DeferredBridgeAddresses {
    let ctx = host_records.ctx;
    let mut later = Vec::new();
    // VLANs are recorded before their ports join, which could otherwise close a loop in the default VLAN.
    let [networks, bridges, vlans, tunnels, served] = SECTION_PLANNERS;
    for section in [networks, vlans, bridges, tunnels, served] {
        let (tasks, same) = section(host_records);
        report.unchanged += same;
        for (change, task) in tasks {
            if report.signal.is_some() {
                report.changes.push((change, ChangeResult::NotBegun));
                continue;
            }
            let more = match &task {
                Ok(HostObjectTask::Bridge(wanted)) => wanted.later.clone(),
                _ => None,
            };
            let done = ctx.run_unless_interrupted(|| apply_network_or_link_change(ctx, &task?));
            later.extend(
                more.filter(|_| done.is_ok())
                    .map(|more| (report.changes.len(), more)),
            );
            report.add_result(change, done);
        }
    }
    DeferredBridgeAddresses(later)
}

fn plan_networks(
    host_records: &HostRecordsSnapshot<'_>,
    late: bool,
) -> SectionPlan<HostObjectTask> {
    let (all, same) = networks::plan_changes(host_records, late);
    let task = |(change, wanted): (_, Result<_>)| {
        (change, wanted.map(Box::new).map(HostObjectTask::Network))
    };
    (all.into_iter().map(task).collect(), same)
}

fn plan_bridges(host_records: &HostRecordsSnapshot<'_>) -> SectionPlan<HostObjectTask> {
    let items = host_records.topology.bridges.iter();
    let assessed = items.map(|item| bridges::plan_creation_or_change(host_records, item));
    collect_section_plan(assessed, HostObjectTask::Bridge)
}

fn plan_tunnels(host_records: &HostRecordsSnapshot<'_>) -> SectionPlan<HostObjectTask> {
    let items = host_records.topology.tunnels.iter();
    let assessed = items.map(|item| tunnels::plan_change(host_records, item));
    collect_section_plan(assessed, HostObjectTask::Tunnel)
}

fn plan_vlans(host_records: &HostRecordsSnapshot<'_>) -> SectionPlan<HostObjectTask> {
    let items = host_records.topology.vlans.iter();
    collect_section_plan(
        items.map(|item| vlans::plan_change(host_records, item)),
        HostObjectTask::Vlan,
    )
}

fn collect_section_plan<T>(
    assessed: impl ExactSizeIterator<Item = Option<(ResourceChange, Result<T>)>>,
    task: fn(Box<T>) -> HostObjectTask,
) -> SectionPlan<HostObjectTask> {
    let total = assessed.len();
    let with_task = |(change, wanted): (_, Result<T>)| (change, wanted.map(Box::new).map(task));
    let tasks: Vec<_> = assessed.flatten().map(with_task).collect();
    let same = total - tasks.len();
    (tasks, same)
}

fn apply_network_or_link_change(ctx: &Context, task: &HostObjectTask) -> Result<()> {
    match task {
        HostObjectTask::Network(wanted) => networks::apply_planned_network_change(ctx, wanted),
        HostObjectTask::Bridge(wanted) => bridges::apply_planned_bridge_change(ctx, wanted),
        HostObjectTask::Tunnel(wanted) => tunnels::apply_planned_tunnel_change(ctx, wanted),
        HostObjectTask::Vlan(it) => {
            vlan::replace_port_vlans(ctx, &it.bridge, &it.port, &it.edits, false).map(drop)
        }
    }
}

pub(super) fn dry_run_commands(
    host_records: &HostRecordsSnapshot<'_>,
    task: &HostObjectTask,
) -> Result<Vec<String>> {
    match task {
        HostObjectTask::Network(wanted) => networks::dry_run_commands(host_records.ctx, wanted),
        HostObjectTask::Bridge(wanted) => Ok(wanted.commands.clone()),
        HostObjectTask::Tunnel(wanted) => tunnels::dry_run_commands(host_records, wanted),
        HostObjectTask::Vlan(item) => vlans::dry_run_commands(host_records, item),
    }
}
