//! Changes to the VLANs of bridges and their ports.

use crate::Executor;
use crate::kernel_error::wrap_kernel_error;
use netpipe_base::{Error, Result};
use netpipe_plan::NetnsSide;
use netpipe_plan::step::vlan_step::{PortVlanDiff, VlanStep};
use netpipe_spec::{IfName, PortVlans};
use netpipe_sys::bridge_vlan::{self, PortOrBridgeIndex};
use netpipe_sys::link;
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};

impl Executor<'_> {
    pub(super) fn apply_vlan_step(&mut self, step: &VlanStep) -> Result<bool> {
        let done = match step {
            VlanStep::SetFiltering { bridge, on, .. } => self.set_vlan_filtering(bridge, *on),
            VlanStep::SetProtocol {
                bridge, protocol, ..
            } => bridge_vlan::set_protocol(self.host, bridge, *protocol).map(|()| true),
            VlanStep::SetPortVlans {
                port, own, wanted, ..
            } => self.with_netlink_and_ifindex(NetnsSide::Host, port, |host, index| {
                let is_bridge = *own;
                set_port_vlans(host, PortOrBridgeIndex { index, is_bridge }, wanted)
            })?,
        };
        done.map_err(|error| vlan_step_error(step, error))
    }

    /// One that is as wanted already was not changed by this step, and its undo must not
    /// change it either.
    fn set_vlan_filtering(&mut self, bridge: &IfName, on: bool) -> KernelResult<bool> {
        let found = link::find(self.host, bridge.as_str())?;
        if found.is_some_and(|link| link.vlan_filtering == on) {
            return Ok(false);
        }
        bridge_vlan::set_filtering(self.host, bridge, on).map(|()| true)
    }
}

/// Puts a port into just these VLANs, whatever it is in. New ones come first, so that a
/// port whose VLAN for untagged frames changes has one at any moment. A failure between the
/// two messages takes the first one back.
fn set_port_vlans(
    netlink: &mut NetlinkSocket,
    place: PortOrBridgeIndex,
    wanted: &PortVlans,
) -> KernelResult<bool> {
    let before = bridge_vlan::get_port_vlans(netlink, place.index)?;
    let changes = PortVlanDiff::between(&before, wanted);
    if changes.is_empty() {
        return Ok(false);
    }
    let done = apply_port_vlan_diff(netlink, place, &changes);
    if done.is_err()
        && let Ok(now) = bridge_vlan::get_port_vlans(netlink, place.index)
    {
        let _ = apply_port_vlan_diff(netlink, place, &PortVlanDiff::between(&now, &before));
    }
    done.map(|()| true)
}

fn apply_port_vlan_diff(
    netlink: &mut NetlinkSocket,
    place: PortOrBridgeIndex,
    changes: &PortVlanDiff,
) -> KernelResult<()> {
    let PortVlanDiff { gets, loses } = changes;
    bridge_vlan::add(netlink, place, &gets.untagged, true, gets.pvid)?;
    bridge_vlan::add(netlink, place, &gets.tagged, false, gets.pvid)?;
    bridge_vlan::delete(netlink, place, loses)
}

fn vlan_step_error(step: &VlanStep, error: KernelError) -> Error {
    let what = match step {
        VlanStep::SetFiltering { bridge, on, .. } => {
            let way = if *on { "on" } else { "off" };
            format!("cannot turn VLAN filtering of `{bridge}` {way}")
        }
        VlanStep::SetProtocol {
            bridge, protocol, ..
        } => format!("cannot set the VLAN protocol of `{bridge}` to {protocol}"),
        VlanStep::SetPortVlans { port, .. } => format!("cannot set the VLANs of `{port}`"),
    };
    if error.errno == libc::EOPNOTSUPP {
        return Error::failed(format!("{what}: kernel has no bridge VLAN filtering"))
            .with_hint("use a kernel built with CONFIG_BRIDGE_VLAN_FILTERING");
    }
    wrap_kernel_error(what, error)
}
