//! Handles `netpipe vlan add` and `netpipe vlan del` on an ordinary Open vSwitch port, such as a
//! NIC.
//!
//! On Open vSwitch, netpipe sets VLANs only for containers and for tunnels that are trunks. For any
//! other port, it succeeds if the request is already fulfilled, and otherwise shows the `ovs-vsctl`
//! command that would make the change.

use crate::bridge::ovs_bridge;
use netpipe_base::{Error, Result, ShellCommand, command};
use netpipe_context::Context;
use netpipe_spec::{IfName, VlanId, VlanSet};
use netpipe_sys::ovsdb::OvsPortRow;

#[derive(Clone, Copy)]
pub(super) enum DesiredVlanTagging {
    Tagged,
    Untagged,
    Absent,
}

/// Succeeds if the port already carries `vlans` as requested. Otherwise fails with the `ovs-vsctl`
/// command that makes the change.
pub(super) fn require_vlans_as_requested(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
    vlans: &VlanSet,
    tagging: DesiredVlanTagging,
) -> Result<()> {
    let ports = ovs_bridge::find(ctx, bridge)?.map(|ovs_state| ovs_state.bridge.ports);
    let mut ports = ports.into_iter().flatten();
    let port_row = ports.find(|row| row.name == port.as_str()).ok_or_else(|| {
        Error::not_found(format!("`{port}` is not a port of `{bridge}`"))
            .with_hint(format!("see `{}`", command!("netpipe bridge show", bridge)))
    })?;

    let current = PortVlanSettings::from_row(&port_row);
    let needed_settings = match tagging {
        DesiredVlanTagging::Untagged => current.build_vsctl_args_for_untagged_vlan(vlans),
        DesiredVlanTagging::Tagged => current.build_vsctl_args_for_tagged_vlans(vlans),
        DesiredVlanTagging::Absent => current.build_vsctl_args_to_remove_vlans(vlans),
    };
    let Some(settings) = needed_settings else {
        return Ok(());
    };
    Err(Error::conflict("netpipe does not change the trunks of Open vSwitch")
        .with_hint(format!("do it yourself: {}", command!("ovs-vsctl set port", port, ..settings))))
}

/// The VLAN settings of an Open vSwitch port (`vlan_mode` in ovs-vswitchd.conf.db(5)).
struct PortVlanSettings<'a> {
    mode: &'a str,
    /// The port's access or native VLAN.
    tag: Option<u16>,
    is_trunk: bool,
    /// The VLANs that a trunk lists. Empty for other ports.
    trunks: VlanSet,
    /// Whether the port is a trunk without a list, which carries every VLAN.
    carries_all: bool,
}

impl<'a> PortVlanSettings<'a> {
    fn from_row(port: &'a OvsPortRow) -> Self {
        // Without an explicit mode, Open vSwitch treats a port with a tag as an access port, and
        // any other as a trunk.
        let default_mode = if port.tag.is_some() { "access" } else { "trunk" };
        let mode = port.vlan_mode.as_deref().unwrap_or(default_mode);
        let is_trunk = mode == "trunk" || mode.starts_with("native-");
        let trunks = if is_trunk {
            port.trunks.iter().copied().filter_map(VlanId::new).collect()
        } else {
            VlanSet::default()
        };
        Self {
            mode,
            tag: port.tag,
            is_trunk,
            trunks,
            carries_all: is_trunk && port.trunks.is_empty(),
        }
    }

    /// Returns the `ovs-vsctl` settings that make the first of `vlans` untagged, if any are needed.
    fn build_vsctl_args_for_untagged_vlan(&self, vlans: &VlanSet) -> Option<ShellCommand> {
        let vlan = vlans.ids().next()?.get();
        if self.tag == Some(vlan) && matches!(self.mode, "access" | "native-untagged") {
            return None;
        }
        Some(command!("vlan_mode=native-untagged").joined("tag=", &vlan))
    }

    /// Returns the `ovs-vsctl` settings that add `vlans` as tagged VLANs, if any are needed.
    fn build_vsctl_args_for_tagged_vlans(&self, vlans: &VlanSet) -> Option<ShellCommand> {
        if self.carries_all || vlans.is_subset(&self.trunks) {
            return None;
        }

        let ids = Vec::from_iter(self.trunks.union(vlans).ids().map(|id| id.to_string()));
        let mode =
            ShellCommand::default().append_literal_if(!self.is_trunk, "vlan_mode=native-untagged");
        Some(mode.joined("trunks=", &ids.join(",")))
    }

    /// Returns a template of the `ovs-vsctl` settings that remove `vlans`, if the port has any of them.
    fn build_vsctl_args_to_remove_vlans(&self, vlans: &VlanSet) -> Option<ShellCommand> {
        let carries = |id: VlanId| self.trunks.contains(id) || self.tag == Some(id.get());
        let has_any = self.carries_all || vlans.ids().any(carries);
        has_any.then(|| command!("trunks=VLAN,… tag=VLAN, listing the VLANs to keep"))
    }
}
