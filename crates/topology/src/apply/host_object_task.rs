//! The task for one of the host's objects. A section's new tunnels, and the VLANs of one bridge's ports,
//! run in groups, because each by itself would read all the others.

use std::collections::BTreeMap;

use super::{ResourceChange, bridges, networks, tunnels};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::undo::has_failed_undo_step;
use netpipe_host::vlan;
use netpipe_spec::topology::PortVlanItem;
use netpipe_spec::{IfName, TunnelSpec};
use netpipe_tenants::guarded_host_tunnel;

/// The planned change to one object of the host.
#[derive(Debug)]
pub(super) enum HostObjectTask {
    Network(Box<networks::NetworkTask>),
    Bridge(Box<bridges::BridgeTask>),
    Tunnel(Box<tunnels::TunnelTask>),
    Vlan(Box<PortVlanItem>),
}

type PlannedTask = Result<HostObjectTask>;

/// What the group of an earlier task has left for a tunnel or port.
enum GroupOutcome {
    Finished(Result<()>),
    RunsAlone,
}

#[derive(Default)]
pub(super) struct BatchedTaskOutcomes(BTreeMap<IfName, GroupOutcome>);

impl BatchedTaskOutcomes {
    pub fn has_task_finished_in_batch(&self, task: &PlannedTask) -> bool {
        let outcome = link_name(task).and_then(|name| self.0.get(name));
        matches!(outcome, Some(GroupOutcome::Finished(_)))
    }

    /// Returns the result of `task`, unless the caller has to run it.
    pub fn run(
        &mut self,
        ctx: &Context,
        task: &PlannedTask,
        later_changes: &[(ResourceChange, PlannedTask)],
    ) -> Option<Result<()>> {
        let name = link_name(task)?;
        if !self.0.contains_key(name) {
            let later_tasks = later_changes.iter().map(|(_, task)| task);
            let tasks = [task].into_iter().chain(later_tasks);
            match as_port_vlans(task) {
                Some(item) => self.set_bridge_port_vlans_in_batch(ctx, &item.bridge, tasks),
                None => self.create_new_tunnels_in_batch(ctx, tasks),
            }
        }
        match self.0.remove(name)? {
            GroupOutcome::Finished(result) => Some(result),
            GroupOutcome::RunsAlone => None,
        }
    }

    fn create_new_tunnels_in_batch<'a>(
        &mut self,
        ctx: &Context,
        tasks: impl Iterator<Item = &'a PlannedTask>,
    ) {
        let specs = tasks.map_while(as_new_tunnel);
        let specs = specs.filter(|spec| !self.0.contains_key(&spec.name));
        for (name, result) in guarded_host_tunnel::add_group(ctx, specs) {
            self.0.insert(name, GroupOutcome::Finished(result));
        }
    }

    fn set_bridge_port_vlans_in_batch<'a>(
        &mut self,
        ctx: &Context,
        bridge: &IfName,
        tasks: impl Iterator<Item = &'a PlannedTask>,
    ) {
        let items = tasks.filter_map(as_port_vlans);
        let items = items.filter(|item| item.bridge == *bridge);
        let edits = Vec::from_iter(items.map(|item| (&item.port, &item.edits)));
        if edits.len() < 2 {
            return;
        }

        let result =
            ctx.run_unless_interrupted(|| vlan::replace_vlans_of_ports(ctx, bridge, &edits));
        // After a failure, each port gets its own verdict.
        for (port, _) in edits {
            let outcome = match &result {
                Ok(()) => GroupOutcome::Finished(Ok(())),
                // Alone, a port would find its VLANs set, and so pass without a probe.
                Err(error) if has_failed_undo_step(error) => {
                    GroupOutcome::Finished(Err(error.duplicate()))
                }
                Err(_) => GroupOutcome::RunsAlone,
            };
            self.0.insert(port.clone(), outcome);
        }
    }
}

fn link_name(task: &PlannedTask) -> Option<&IfName> {
    let port = as_port_vlans(task).map(|item| &item.port);
    port.or_else(|| Some(&as_new_tunnel(task)?.name))
}

fn as_new_tunnel(task: &PlannedTask) -> Option<&TunnelSpec> {
    match task {
        Ok(HostObjectTask::Tunnel(task)) => task.as_new_tunnel(),
        _ => None,
    }
}

fn as_port_vlans(task: &PlannedTask) -> Option<&PortVlanItem> {
    match task {
        Ok(HostObjectTask::Vlan(item)) => Some(item),
        _ => None,
    }
}
