//! Remembers the VLANs of a Linux bridge's ports, and gives them back to a port that has lost them.
//!
//! The kernel forgets a port's VLANs when it leaves the bridge. So the bridge's record has the
//! port's *edits*: what `vlan add` and `vlan del` have changed, compared with the default VLAN.
//! They stay recorded while the port is absent. Callers that change anything hold the bridge's
//! lock.

use std::collections::HashMap;

use super::{bridge_record, host_paths, linux_bridge, vlan_filtering};
use crate::loop_detection::{self, LoopCheck};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::Executor;
use netpipe_plan::{Step, VlanStep};
use netpipe_registry::bridge::{BridgeRecord, RecordedPortVlans};
use netpipe_spec::{IfName, PortVlans, VlanEdits, VlanId};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

/// Gives the bridge's ports their recorded VLANs, which a newly added port lacks. With
/// `LoopCheck::Probe`, then fails if the bridge has a forwarding loop.
pub(crate) fn apply_port_vlans_and_probe_for_loop(
    ctx: &Context,
    executor: &mut Executor<'_>,
    bridge: &IfName,
    loop_check: LoopCheck,
) -> Result<()> {
    if let Some(record) = bridge_record::find(ctx, bridge)? {
        executor.run_steps(&plan_port_vlans(ctx, &record)?)?;
    }
    match loop_check {
        LoopCheck::Probe => loop_detection::send_probe_and_reject_loop(ctx, bridge),
        LoopCheck::Skip => Ok(()),
    }
}

/// Plans giving the bridge and its ports their recorded VLANs. On a netpipe bridge, also turns VLAN
/// filtering on if those VLANs need it.
pub(crate) fn plan_port_vlans(ctx: &Context, record: &BridgeRecord) -> Result<Vec<Step>> {
    if record.port_vlans.is_empty() {
        return Ok(Vec::new());
    }
    plan_port_vlan_changes(ctx, record, |_| None)
}

/// Works like [`plan_port_vlans`], after reverting the earlier edits that `outdated` returns for a port.
pub(crate) fn plan_port_vlan_changes<'a>(
    ctx: &Context,
    record: &BridgeRecord,
    outdated: impl Fn(&IfName) -> Option<&'a VlanEdits>,
) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    let Some(bridge) = linux_bridge::find(ctx, &record.name)? else {
        return Ok(steps);
    };

    let netlink = &mut ctx.open_host_netlink()?;
    let default_pvid = bridge.link.default_pvid;
    let memberships = vlan_filtering::list_vlan_memberships(netlink)?.into_iter();
    let mut vlans_by_index: HashMap<_, _> =
        memberships.map(|entry| (entry.index, entry.vlans)).collect();

    // The bridge's own interface has VLANs too, like a port.
    let mut needs_filtering = false;
    let mut ports_without_record = Vec::new();
    for link in bridge.ports.iter().chain([&bridge.link]) {
        let Ok(port) = link.name.parse::<IfName>() else {
            continue;
        };
        let is_bridge_itself = link.index == bridge.link.index;
        let recorded_edits = find_applicable_edits(ctx, record, &port)?;
        // A port with added VLANs needs filtering. A port without recorded edits is noted, so that
        // filtering is not turned on if that would cut the port off.
        match recorded_edits {
            Some(edits) => needs_filtering |= !edits.added.is_empty(),
            None if is_bridge_itself => {}
            None => ports_without_record.push(link.clone()),
        }

        let before = vlans_by_index.remove(&link.index).unwrap_or_default();
        let edits_to_revert = outdated(&port);
        let desired = compute_vlans_with_edits_replaced(
            before.clone(),
            edits_to_revert,
            recorded_edits,
            default_pvid,
        );
        if desired != before {
            steps.push(Step::Vlan(VlanStep::SetPortVlans {
                port,
                is_bridge_itself,
                desired,
                before,
            }));
        }
    }

    if needs_filtering && bridge.is_owned_by_netpipe() {
        let filtering_steps = plan_enabling_vlan_filtering_or_warn(
            ctx,
            netlink,
            &record.name,
            &bridge.link,
            &ports_without_record,
            &steps,
        );
        steps.extend(filtering_steps);
    }
    Ok(steps)
}

fn compute_vlans_with_edits_replaced(
    mut vlans: PortVlans,
    old_edits: Option<&VlanEdits>,
    new_edits: Option<&VlanEdits>,
    default_pvid: Option<VlanId>,
) -> PortVlans {
    if let Some(edits) = old_edits {
        vlans = edits.port_vlans_with_edits_reverted(vlans, default_pvid);
    }
    if let Some(edits) = new_edits {
        vlans = edits.port_vlans_with_edits_applied(vlans, default_pvid);
    }
    vlans
}

/// Plans turning VLAN filtering on after `vlan_steps`. If that would cut off the host or one of
/// `ports_without_record`, only warns: failing would keep users from fixing the ports one by one with `vlan add`.
fn plan_enabling_vlan_filtering_or_warn(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    name: &IfName,
    bridge: &Link,
    ports_without_record: &[Link],
    vlan_steps: &[Step],
) -> Vec<Step> {
    if bridge.vlan_filtering {
        return Vec::new();
    }

    let protocol = None;
    let planned = host_paths::check_vlan_filtering(netlink, name, vlan_steps).and_then(|()| {
        vlan_filtering::plan_enable(netlink, name, Some(bridge), ports_without_record, protocol)
    });
    match planned {
        Ok(steps) => steps,
        Err(error) => {
            ctx.warn_once(format!("VLAN filtering stays off: {error}"));
            Vec::new()
        }
    }
}

/// Returns the VLAN edits recorded for `port`. Ignores them if a bridged tunnel has taken over the
/// name of a removed port.
fn find_applicable_edits<'r>(
    ctx: &Context,
    record: &'r BridgeRecord,
    port: &IfName,
) -> Result<Option<&'r VlanEdits>> {
    let Some(recorded) = record.vlans_of_port(port) else {
        return Ok(None);
    };
    let tunnel = ctx.registry()?.tunnel(port)?;
    if tunnel.is_some_and(|tunnel| tunnel.bridge.is_some()) {
        return Ok(None);
    }
    Ok(Some(&recorded.edits))
}

/// Returns the bridge's current record, and a copy in which the ports have the given VLAN edits.
pub(crate) fn bridge_record_with_port_vlan_edits<'a>(
    ctx: &Context,
    bridge: &IfName,
    edits_by_port: impl IntoIterator<Item = (&'a IfName, &'a VlanEdits)>,
) -> Result<(Option<BridgeRecord>, BridgeRecord)> {
    let before = bridge_record::find(ctx, bridge)?;
    let mut after = before.clone().unwrap_or_else(|| BridgeRecord::new(&ctx.host, bridge));

    for (port, edits) in edits_by_port {
        let edits = edits.clone();
        match after.port_vlans.iter_mut().find(|entry| entry.port == *port) {
            Some(entry) => entry.edits = edits,
            None => after.port_vlans.push(RecordedPortVlans {
                port: port.clone(),
                edits,
                topology: ctx.origin.topology_name().cloned(),
            }),
        }
    }
    after.port_vlans.retain(|entry| !entry.edits.is_empty());
    Ok((before, after))
}

pub(crate) fn delete_recorded_vlans_of_port(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
) -> Result<()> {
    // A port without edits is left out of the record.
    let no_edits = VlanEdits::default();
    let (before, after) = bridge_record_with_port_vlan_edits(ctx, bridge, [(port, &no_edits)])?;
    let leave_kernel_unchanged = || Ok(());
    bridge_record::write_record_then_apply(ctx, before.as_ref(), &after, leave_kernel_unchanged)
}
