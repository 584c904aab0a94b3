//! Brings the VLANs of bridge ports in line with a topology file, for `netpipe apply`.
//!
//! The port's recorded *edits* are merged with the file's, unless the apply prunes them. But if the
//! file sets a PVID, that replaces the recorded PVID and that PVID's VLAN.

use std::collections::{BTreeMap, BTreeSet};

use super::snapshot::HostRecordsSnapshot;
use super::{ChangeAction, ResourceChange, ResourceKind};
use netpipe_base::{ErrorKind, Result};
use netpipe_host::vlan;
use netpipe_plan::VlanStep;
use netpipe_spec::topology::PortVlanItem;
use netpipe_spec::{IfName, PortVlans, VlanEdits, VlanId};

/// Returns ports that need no change, with one plan for each bridge. The others have to be compared one
/// by one.
pub(super) fn find_unchanged_ports(host_records: &HostRecordsSnapshot<'_>) -> BTreeSet<IfName> {
    let mut items_by_bridge = BTreeMap::<_, Vec<_>>::new();
    for item in &host_records.topology.vlans {
        let record = host_records.bridges.iter().find(|record| record.name == item.bridge);
        if let Some(recorded) = record.and_then(|record| record.vlans_of_port(&item.port))
            && merge_recorded_vlan_edits_into_item(host_records, item, &recorded.edits).edits
                == recorded.edits
        {
            let items = items_by_bridge.entry(&item.bridge).or_default();
            items.push((&item.port, &recorded.edits));
        }
    }

    items_by_bridge.retain(|bridge, edits| {
        vlan::have_ports_their_vlans(host_records.ctx, bridge, edits).unwrap_or(false)
    });
    let unchanged = items_by_bridge.into_values().flatten();
    unchanged.map(|(port, _)| port.clone()).collect()
}

/// Plans the change that a port's VLANs need, with the complete edits that the port will have.
/// Returns `None` if the port is unchanged.
pub(super) fn plan_change(
    host_records: &HostRecordsSnapshot<'_>,
    item: &PortVlanItem,
) -> Option<(ResourceChange, Result<PortVlanItem>)> {
    let description = format!("in {}: {}", item.bridge, item.edits.added);
    let mut change =
        ResourceChange::new(ChangeAction::Add, ResourceKind::Vlan, &item.port, description);
    let recorded =
        match vlan::read_recorded_edits_of_port(host_records.ctx, &item.bridge, &item.port) {
            Ok(recorded) => recorded,
            Err(error) => return Some((change, Err(error))),
        };
    if !recorded.is_empty() {
        change.action = ChangeAction::Change;
    }

    let desired = merge_recorded_vlan_edits_into_item(host_records, item, &recorded);

    let commands = dry_run_commands(host_records, &desired);
    let is_unchanged = desired.edits == recorded && commands.as_ref().is_ok_and(Vec::is_empty);
    if is_unchanged {
        return None;
    }
    Some((change, commands.map(|_| desired)))
}

/// Returns `item` with the port's `recorded` edits merged in, unless the apply prunes those.
fn merge_recorded_vlan_edits_into_item(
    host_records: &HostRecordsSnapshot<'_>,
    item: &PortVlanItem,
    recorded: &VlanEdits,
) -> PortVlanItem {
    let record = host_records.bridges.iter().find(|record| record.name == item.bridge);
    let topology = record.and_then(|record| record.vlans_of_port(&item.port)?.topology.as_ref());
    let mut desired = item.clone();
    if host_records.should_prune_settings_of(topology) {
        return desired;
    }

    // If the file sets a PVID, drop the old PVID's VLAN. Otherwise that VLAN's frames, which may
    // belong to another tenant, would still leave through the port.
    let mut kept = recorded.clone();
    if item.edits.added.pvid.is_some() {
        let old_pvid_vlans = recorded.added.pvid.into_iter().collect();
        kept.added.remove(&old_pvid_vlans);
    }
    desired.edits = kept.merged_with(&item.edits);
    desired
}

/// Returns the commands that would give the port the edits of `item`. The port need not exist yet
/// if the file defines it.
pub(super) fn dry_run_commands(
    host_records: &HostRecordsSnapshot<'_>,
    item: &PortVlanItem,
) -> Result<Vec<String>> {
    let PortVlanItem { bridge, port, edits } = item;
    let is_bridge_itself = port == bridge;
    let is_in_file = host_records.topology.bridges.iter().any(|bridge_item| {
        let has_port = bridge_item.ports.iter().any(|port_item| port_item.name == *port);
        bridge_item.name == *bridge && (is_bridge_itself || has_port)
    });

    match vlan::require_editable_port(host_records.ctx, bridge, port) {
        // The bridge or the port does not exist yet, but the same apply creates it.
        Err(error) if error.kind() == ErrorKind::NotFound && is_in_file => {
            Ok(dry_run_for_new_port(port, is_bridge_itself, edits))
        }
        Err(error) => Err(error),
        Ok(_) => {
            let is_dry_run = true;
            vlan::replace_port_vlans(host_records.ctx, bridge, port, edits, is_dry_run)
        }
    }
}

/// Returns the dry-run commands for a port that has yet to be created. `is_bridge_itself` means
/// that the port is the bridge's own interface.
pub(super) fn dry_run_for_new_port(
    port: &IfName,
    is_bridge_itself: bool,
    edits: &VlanEdits,
) -> Vec<String> {
    let port = port.clone();
    let before = PortVlans::for_access_port(VlanId::DEFAULT);
    let desired = edits.port_vlans_with_edits_applied(before.clone(), before.pvid);
    let step = VlanStep::SetPortVlans { port, is_bridge_itself, desired, before };
    step.to_shell_command().lines().map(Into::into).collect()
}
