//! Compares and applies the VLANs of a file's bridge ports.

use super::snapshot::HostRecordsSnapshot;
use super::{ChangeAction, ResourceChange, ResourceKind};
use netpipe_base::{ErrorKind, Result};
use netpipe_host::vlan;
use netpipe_plan::VlanStep;
use netpipe_spec::topology::PortVlanItem;
use netpipe_spec::{IfName, PortVlans, VlanEdits, VlanId};

/// The change that a port needs, if any, with all edits that it has afterwards.
pub(super) fn plan_change(
    host_records: &HostRecordsSnapshot<'_>,
    item: &PortVlanItem,
) -> Option<(ResourceChange, Result<PortVlanItem>)> {
    let what = format!("in {}: {}", item.bridge, item.edits.added);
    let mut change = ResourceChange::new(ChangeAction::Add, ResourceKind::Vlan, &item.port, what);
    let recorded =
        match vlan::read_recorded_edits_of_port(host_records.ctx, &item.bridge, &item.port) {
            Ok(recorded) => recorded,
            Err(error) => return Some((change, Err(error))),
        };
    if !recorded.is_empty() {
        change.action = ChangeAction::Change;
    }
    let record = host_records
        .bridges
        .iter()
        .find(|one| one.name == item.bridge);
    let topology = record.and_then(|one| one.vlans_of_port(&item.port)?.topology.as_ref());
    let mut wanted = item.clone();
    if !host_records.should_prune_settings(host_records.is_owned_by_topology(topology)) {
        // A new PVID replaces the old one, whose tenant's frames would still leave the port.
        let mut kept = recorded.clone();
        let replaced = item.edits.added.pvid.and(recorded.added.pvid);
        kept.added.remove(&replaced.into_iter().collect());
        wanted.edits = kept.merged_with(&item.edits);
    }
    let commands = dry_run_commands(host_records, &wanted);
    let is_done = wanted.edits == recorded && commands.as_ref().is_ok_and(Vec::is_empty);
    (!is_done).then(|| (change, commands.map(|_| wanted)))
}

pub(super) fn dry_run_commands(
    host_records: &HostRecordsSnapshot<'_>,
    item: &PortVlanItem,
) -> Result<Vec<String>> {
    let PortVlanItem {
        bridge,
        port,
        edits,
    } = item;
    let is_in_file = host_records.topology.bridges.iter().any(|one| {
        one.name == *bridge && (port == bridge || one.ports.iter().any(|it| it.name == *port))
    });
    match vlan::require_editable_port(host_records.ctx, bridge, port) {
        Err(error) if error.kind() == ErrorKind::NotFound && is_in_file => {
            Ok(dry_run_for_new_port(port, port == bridge, edits))
        }
        found => found
            .and_then(|_| vlan::replace_port_vlans(host_records.ctx, bridge, port, edits, true)),
    }
}

/// The commands for a port that is still to be created.
pub(super) fn dry_run_for_new_port(port: &IfName, own: bool, edits: &VlanEdits) -> Vec<String> {
    let port = port.clone();
    let before = PortVlans::for_access_port(VlanId::DEFAULT);
    let wanted = edits.applied_to(before.clone(), before.pvid);
    let step = VlanStep::SetPortVlans {
        port,
        own,
        wanted,
        before,
    };
    step.to_shell_command().lines().map(Into::into).collect()
}
