//! Changes to the VLANs of bridges and their ports.

use crate::Executor;
use crate::refusal::refused;
use netpipe_base::{Error, Result};
use netpipe_plan::Side;
use netpipe_plan::vlan_step::{Changes, VlanStep};
use netpipe_spec::{IfName, PortVlans};
use netpipe_sys::bridge_vlan::{self, VlanHolder};
use netpipe_sys::link;
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};

impl Executor<'_> {
    pub(super) fn vlan(&mut self, step: &VlanStep) -> Result<bool> {
        let done = match step {
            VlanStep::SetFiltering { bridge, on, .. } => self.set_filtering(bridge, *on),
            VlanStep::SetProtocol {
                bridge, protocol, ..
            } => bridge_vlan::set_protocol(self.host, bridge, *protocol).map(|()| true),
            VlanStep::SetPortVlans {
                port, own, wanted, ..
            } => self.with_link(Side::Host, port, |host, index| {
                let is_bridge = *own;
                set_port_vlans(host, VlanHolder { index, is_bridge }, wanted)
            })?,
        };
        done.map_err(|error| explain(step, error))
    }

    /// One that is as wanted already was not changed by this step, and its undo must not
    /// change it either.
    fn set_filtering(&mut self, bridge: &IfName, on: bool) -> KernelResult<bool> {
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
    place: VlanHolder,
    wanted: &PortVlans,
) -> KernelResult<bool> {
    let before = bridge_vlan::get(netlink, place.index)?;
    let changes = Changes::between(&before, wanted);
    if changes.is_empty() {
        return Ok(false);
    }
    let done = change(netlink, place, &changes);
    if done.is_err()
        && let Ok(now) = bridge_vlan::get(netlink, place.index)
    {
        let _ = change(netlink, place, &Changes::between(&now, &before));
    }
    done.map(|()| true)
}

fn change(netlink: &mut NetlinkSocket, place: VlanHolder, changes: &Changes) -> KernelResult<()> {
    let Changes { gets, loses } = changes;
    bridge_vlan::add(netlink, place, &gets.untagged, true, gets.pvid)?;
    bridge_vlan::add(netlink, place, &gets.tagged, false, gets.pvid)?;
    bridge_vlan::delete(netlink, place, loses)
}

fn explain(step: &VlanStep, error: KernelError) -> Error {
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
            .hint("use a kernel built with CONFIG_BRIDGE_VLAN_FILTERING");
    }
    refused(what, error)
}
