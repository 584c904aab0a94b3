//! Gives a recreated port the VLANs that an administrator gave its predecessor.

use crate::inspect::{BridgeSideState, HostSideState};
use netpipe_base::{Result, ResultExt as _};
use netpipe_plan::{OvsStep, Step, VlanStep};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::PortVlans;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{bridge_vlan, link};

/// Edits the `steps` of a repair, unless the attachment has requested VLANs of its own. `host_side`
/// is the state of `record` before the repair.
pub(super) fn add_admin_set_vlans_to_repair_steps(
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
    host_side: &HostSideState,
    steps: &mut Vec<Step>,
) -> Result<()> {
    match host_side {
        _ if record.vlan.is_some() => {}
        HostSideState::Ovs(side) => {
            let vlans = side.find_manually_set_ovs_port_vlans(record);
            for step in steps {
                if let (Step::Ovs(OvsStep::AddPort { port, .. }), Some(vlans)) = (step, &vlans) {
                    port.vlan = vlans.clone();
                }
            }
        }
        HostSideState::Bridge(side) => add_old_bridge_port_vlans_to_steps(netlink, side, steps)?,
        _ => {}
    }
    Ok(())
}

/// The kernel forgets a port's VLANs with the port, so this helps only while the old one exists.
fn add_old_bridge_port_vlans_to_steps(
    netlink: &mut NetlinkSocket,
    side: &BridgeSideState,
    steps: &mut Vec<Step>,
) -> Result<()> {
    let (Some(bridge), Some(old_port)) = (&side.bridge, &side.link) else {
        return Ok(());
    };
    let new_port = steps.iter().enumerate().find_map(|(index, step)| match step {
        Step::AddVeth(pair) => Some((index, pair.host_ifname.clone())),
        _ => None,
    });
    let Some((index, port)) = new_port else {
        return Ok(());
    };
    if !bridge.vlan_filtering || old_port.master != Some(bridge.index) {
        return Ok(());
    }

    let error_message = || format!("cannot read the VLANs of `{}`", old_port.name);
    let desired =
        bridge_vlan::get_port_vlans(netlink, old_port.index).or_fail_with(error_message)?;
    // The port goes with its container's old namespace, at any moment, and then seems to be in no VLAN.
    let is_still_port = link::get_by_index(netlink, old_port.index)
        .or_fail_with(error_message)?
        .is_some_and(|link| link.master == old_port.master);

    let before = PortVlans::from_default_pvid(bridge.default_pvid);
    if desired != before && (is_still_port || desired != PortVlans::default()) {
        let step = VlanStep::SetPortVlans { port, is_bridge_itself: false, desired, before };
        steps.insert(index + 1, Step::Vlan(step));
    }
    Ok(())
}
