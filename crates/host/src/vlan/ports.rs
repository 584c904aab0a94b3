//! Changes the VLANs of the ports whose edits are kept in their bridge's record. Several ports share
//! one write of that record, one plan and one probe for a loop.

use std::collections::BTreeMap;

use super::{
    EditReplacement, find_editable_port, find_tunnel_for_port,
    ignore_error_if_port_missing_or_no_edits, require_editable_bridge,
};
use crate::bridge::{self, bridge_record, recorded_vlans};
use crate::loop_detection::LoopCheck;
use crate::tunnel::amend;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_plan::{Step, VlanStep};
use netpipe_registry::bridge::BridgeRecord;
use netpipe_spec::{IfName, VlanEdits};

type ReplacementsByPort<'a> = BTreeMap<&'a IfName, EditReplacement>;

pub(super) struct PlannedPortVlanChanges {
    record_before: Option<BridgeRecord>,
    record_after: BridgeRecord,
    /// Whether a port gains a VLAN, which could close a loop.
    adds_vlans: bool,
    pub steps: Vec<Step>,
}

/// Does what [`replace_port_vlans`](super::replace_port_vlans) does for each port, for all or for none.
/// Refuses a tunnel that has the bridge in its record.
pub fn replace_vlans_of_ports(
    ctx: &Context,
    bridge: &IfName,
    edits_by_port: &[(&IfName, &VlanEdits)],
) -> Result<()> {
    let compute = || {
        let _snapshot = ctx.records.take_snapshot()?;
        let linux_bridge = match require_editable_bridge(ctx, bridge) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            result => Some(result?),
        };
        compute_replacements(ctx, bridge, edits_by_port, |port, edits| {
            linux_bridge.as_ref().map_or(Ok(()), |linux_bridge| {
                ignore_error_if_port_missing_or_no_edits(
                    find_editable_port(ctx, linux_bridge, port),
                    edits,
                )
            })
        })
    };
    change(ctx, bridge, compute).map(drop)
}

/// Returns whether [`replace_vlans_of_ports`] would change nothing. Fails if a port is missing.
pub fn have_ports_their_vlans(
    ctx: &Context,
    bridge: &IfName,
    edits_by_port: &[(&IfName, &VlanEdits)],
) -> Result<bool> {
    let linux_bridge = require_editable_bridge(ctx, bridge)?;
    let replacements = compute_replacements(ctx, bridge, edits_by_port, |port, _| {
        find_editable_port(ctx, &linux_bridge, port).map(drop)
    })?;
    let change = plan(ctx, bridge, &replacements)?;
    Ok(change.steps.is_empty() && change.record_before == Some(change.record_after))
}

fn compute_replacements<'a>(
    ctx: &Context,
    bridge: &IfName,
    edits_by_port: &[(&'a IfName, &VlanEdits)],
    check_port: impl Fn(&IfName, &VlanEdits) -> Result<()>,
) -> Result<ReplacementsByPort<'a>> {
    let record = bridge_record::find(ctx, bridge)?;
    let mut replacements = ReplacementsByPort::new();
    for &(port, edits) in edits_by_port {
        if find_tunnel_for_port(ctx, bridge, port)?.is_some() {
            return Err(Error::conflict(format!("`{port}` is a tunnel")));
        }
        check_port(port, edits)?;
        let recorded = recorded_edits(record.as_ref(), port);
        replacements.insert(port, EditReplacement::replacing_all_recorded_edits(recorded, edits));
    }
    Ok(replacements)
}

pub(super) fn recorded_edits(record: Option<&BridgeRecord>, port: &IfName) -> VlanEdits {
    let recorded = record.and_then(|record| record.vlans_of_port(port));
    recorded.map_or_default(|recorded| recorded.edits.clone())
}

pub(super) fn plan(
    ctx: &Context,
    bridge: &IfName,
    replacements: &ReplacementsByPort<'_>,
) -> Result<PlannedPortVlanChanges> {
    let new_edits = replacements.iter().map(|(port, edits)| (*port, &edits.new));
    let (record_before, record_after) =
        recorded_vlans::bridge_record_with_port_vlan_edits(ctx, bridge, new_edits.clone())?;
    let records_new_vlans = new_edits.into_iter().any(|(port, new)| {
        let recorded = recorded_edits(record_before.as_ref(), port);
        !new.added.all_vlans().is_subset(&recorded.added.all_vlans())
    });

    let to_undo = |port: &IfName| replacements.get(port).map(|edits| &edits.to_undo);
    let steps = recorded_vlans::plan_port_vlan_changes(ctx, &record_after, to_undo)?;
    bridge::host_paths::reject_steps_that_cut_host_off(ctx, &steps)?;
    // A killed command may have recorded VLANs that it has neither set nor probed.
    let adds_vlans =
        records_new_vlans || steps.iter().any(|step| adds_recorded_vlan(step, &record_after));
    Ok(PlannedPortVlanChanges { record_before, record_after, adds_vlans, steps })
}

fn adds_recorded_vlan(step: &Step, record: &BridgeRecord) -> bool {
    let Step::Vlan(VlanStep::SetPortVlans { port, before, .. }) = step else {
        return false;
    };
    let recorded = recorded_edits(Some(record), port).added;
    !recorded.all_vlans().is_subset(&before.all_vlans())
}

/// Applies and records the replacements, which are computed under the bridge's lock. Returns the steps.
pub(super) fn change<'a>(
    ctx: &Context,
    bridge: &IfName,
    compute_replacements: impl FnOnce() -> Result<ReplacementsByPort<'a>>,
) -> Result<Vec<Step>> {
    let lock = ctx.lock_bridge(bridge)?;
    let replacements = compute_replacements()?;
    let change = plan(ctx, bridge, &replacements)?;
    let loop_check = LoopCheck::select_probe_mode_if_loop_possible(change.adds_vlans);
    bridge_record::write_record_then_apply(
        ctx,
        change.record_before.as_ref(),
        &change.record_after,
        || bridge::run_steps_and_restore_port_vlans(ctx, bridge, &change.steps, loop_check),
    )?;
    drop(lock);

    // A port may be a tunnel that was put into the bridge like any other link. A VLAN tag then needs
    // 4 bytes of its MTU.
    for (port, edits) in replacements {
        if let Err(error) = amend::apply_lower_link_mtu_for_vlan_tag(ctx, bridge, port, edits.new) {
            ctx.warn(format!("`{port}` has no room for a VLAN tag: {error}"));
        }
    }
    Ok(change.steps)
}
