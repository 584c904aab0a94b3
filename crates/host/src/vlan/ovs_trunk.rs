//! Handles `vlan add` and `vlan del` on an Open vSwitch port. netpipe changes VLANs there only for
//! containers and trunk tunnels, so other ports are only checked.

use crate::bridge::ovs_bridge;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_spec::{IfName, VlanId, VlanSet};
use netpipe_sys::ovsdb::OvsPortRow;

/// How a port should carry a set of VLANs.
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
            .with_hint(format!("see `netpipe bridge show {bridge}`"))
    })?;

    let Some(settings) = format_needed_vsctl_vlan_settings(&port_row, vlans, tagging) else {
        return Ok(());
    };
    Err(
        Error::conflict("netpipe does not change the trunks of Open vSwitch").with_hint(format!(
            "do it yourself: ovs-vsctl set port {port} {settings}"
        )),
    )
}

/// Returns the `ovs-vsctl` settings that a port needs to carry `vlans` as requested, or `None` if
/// it needs none (`vlan_mode` in ovs-vswitchd.conf.db(5)).
fn format_needed_vsctl_vlan_settings(
    port: &OvsPortRow,
    vlans: &VlanSet,
    tagging: DesiredVlanTagging,
) -> Option<String> {
    let default_mode = if port.tag.is_some() {
        "access"
    } else {
        "trunk"
    };
    let mode = port.vlan_mode.as_deref().unwrap_or(default_mode);
    let is_trunk = mode == "trunk" || mode.starts_with("native-");
    let listed_vlans = port.trunks.iter().copied().filter_map(VlanId::new);
    let mut trunks: VlanSet = if is_trunk {
        listed_vlans.collect()
    } else {
        VlanSet::default()
    };
    let carries_all = is_trunk && port.trunks.is_empty();
    let first_vlan = vlans.ids().next().map(VlanId::get);

    match tagging {
        DesiredVlanTagging::Untagged => {
            let is_satisfied =
                port.tag == first_vlan && matches!(mode, "access" | "native-untagged");
            (!is_satisfied).then_some(format!("vlan_mode=native-untagged tag={}", first_vlan?))
        }
        DesiredVlanTagging::Tagged if carries_all || vlans.is_subset(&trunks) => None,
        DesiredVlanTagging::Tagged => {
            trunks.insert_all(vlans);
            let ids = Vec::from_iter(trunks.ids().map(|id| id.to_string()));
            let mode = if is_trunk {
                ""
            } else {
                "vlan_mode=native-untagged "
            };
            Some(format!("{mode}trunks={}", ids.join(",")))
        }
        DesiredVlanTagging::Absent => {
            trunks.insert_all(&port.tag.and_then(VlanId::new).into_iter().collect());
            let has_any = carries_all || vlans.ids().any(|id| trunks.contains(id));
            has_any.then(|| "trunks=VLAN,… tag=VLAN, listing the VLANs to keep".into())
        }
    }
}
