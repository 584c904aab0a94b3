//! Runs the steps that change the VLANs of Linux bridges and their ports.
//!
//! The kernel puts each new port into the bridge's default VLAN, so a port's VLANs are read and the
//! difference is applied. Only a port that the executor has just created is overwritten unread. A
//! step returns `false` if there was nothing to change, so that a rollback leaves it alone.

use crate::Executor;
use crate::kernel_error::wrap_kernel_error;
use netpipe_base::{Error, Result};
use netpipe_plan::NetnsSide;
use netpipe_plan::step::vlan_step::{PortVlanDiff, VlanStep};
use netpipe_spec::{IfName, PortVlans, VlanId, VlanSet};
use netpipe_sys::bridge_vlan::{self, Tagging, VlanMemberIndex};
use netpipe_sys::netlink::{KernelError, KernelResult, NetlinkSocket};
use netpipe_sys::{fdb, link};

impl Executor<'_> {
    /// The kernel lists only all ports' VLANs at once, so consecutive steps share one list.
    fn take_port_vlans_from_cached_dump(&mut self, index: u32) -> KernelResult<PortVlans> {
        if !self.unchanged_port_vlans.contains_key(&index) {
            let ports = bridge_vlan::list(self.host)?.into_iter();
            self.unchanged_port_vlans = ports.map(|port| (port.index, port.vlans)).collect();
        }
        Ok(self.unchanged_port_vlans.remove(&index).unwrap_or_default())
    }

    pub(super) fn apply_vlan_step(&mut self, step: &VlanStep) -> Result<bool> {
        let result = match step {
            VlanStep::SetFiltering { bridge, on, .. } => self.set_vlan_filtering(bridge, *on),
            VlanStep::SetProtocol { bridge, protocol, .. } => {
                bridge_vlan::set_protocol(self.host, bridge, *protocol).map(|()| true)
            }
            VlanStep::SetPortVlans { port, is_bridge_itself, desired, .. } => {
                self.cached_ifindex(NetnsSide::Host, port)?.and_then(|index| {
                    let is_bridge = *is_bridge_itself;
                    let port_index = VlanMemberIndex { index, is_bridge };
                    if self.would_rollback_delete_host_link(port) {
                        return set_new_port_vlans_without_reading(self.host, port_index, desired)
                            .map(|()| true);
                    }
                    let before = self.take_port_vlans_from_cached_dump(index)?;
                    set_port_vlans(self.host, port_index, &before, desired)
                })
            }
            // The entry needs no undo, so the step reports no change.
            VlanStep::PinMac { port, vlan, mac } => {
                self.with_netlink_and_ifindex(NetnsSide::Host, port, |host, index| {
                    fdb::pin_mac(host, index, *vlan, *mac).map(|()| false)
                })?
            }
        };
        result.map_err(|error| vlan_step_error(step, error))
    }

    fn set_vlan_filtering(&mut self, bridge: &IfName, on: bool) -> KernelResult<bool> {
        let bridge_link = link::find(self.host, bridge.as_str())?;
        if bridge_link.is_some_and(|link| link.vlan_filtering == on) {
            return Ok(false);
        }
        bridge_vlan::set_filtering(self.host, bridge, on).map(|()| true)
    }
}

/// Gives a new port exactly `desired`, without reading what it has. A rollback deletes the port.
fn set_new_port_vlans_without_reading(
    netlink: &mut NetlinkSocket,
    port_index: VlanMemberIndex,
    desired: &PortVlans,
) -> KernelResult<()> {
    let changes = PortVlanDiff {
        to_add: desired.clone(),
        to_remove: VlanSet::from_iter((1..=VlanId::MAX).filter_map(VlanId::new))
            .without(&desired.all_vlans()),
    };
    apply_port_vlan_diff(netlink, port_index, &changes)
}

/// Sets a port's VLANs to exactly `desired`.
///
/// New VLANs are added first, so that a port whose PVID changes has one at all times. If a later
/// netlink message fails, the earlier changes are rolled back.
fn set_port_vlans(
    netlink: &mut NetlinkSocket,
    port_index: VlanMemberIndex,
    before: &PortVlans,
    desired: &PortVlans,
) -> KernelResult<bool> {
    let changes = PortVlanDiff::between(before, desired);
    if changes.is_empty() {
        return Ok(false);
    }

    let result = apply_port_vlan_diff(netlink, port_index, &changes);
    if result.is_err()
        && let Ok(current) = bridge_vlan::get_port_vlans(netlink, port_index.index)
    {
        let _ = apply_port_vlan_diff(netlink, port_index, &PortVlanDiff::between(&current, before));
    }
    result.map(|()| true)
}

fn apply_port_vlan_diff(
    netlink: &mut NetlinkSocket,
    port_index: VlanMemberIndex,
    changes: &PortVlanDiff,
) -> KernelResult<()> {
    let PortVlanDiff { to_add: added, to_remove: removed } = changes;
    bridge_vlan::add(netlink, port_index, &added.untagged, Tagging::Untagged, added.pvid)?;
    bridge_vlan::add(netlink, port_index, &added.tagged, Tagging::Tagged, added.pvid)?;
    bridge_vlan::delete(netlink, port_index, removed)
}

fn vlan_step_error(step: &VlanStep, error: KernelError) -> Error {
    let message = match step {
        VlanStep::SetFiltering { bridge, on, .. } => {
            let state = if *on { "on" } else { "off" };
            format!("cannot turn VLAN filtering of `{bridge}` {state}")
        }
        VlanStep::SetProtocol { bridge, protocol, .. } => {
            format!("cannot set the VLAN protocol of `{bridge}` to {protocol}")
        }
        VlanStep::SetPortVlans { port, .. } => format!("cannot set the VLANs of `{port}`"),
        VlanStep::PinMac { port, mac, .. } => format!("cannot pin {mac} to `{port}`"),
    };

    if error.errno == libc::EOPNOTSUPP {
        return Error::failed(format!("{message}: kernel has no bridge VLAN filtering"))
            .with_hint("use a kernel built with CONFIG_BRIDGE_VLAN_FILTERING");
    }
    wrap_kernel_error(message, error)
}
