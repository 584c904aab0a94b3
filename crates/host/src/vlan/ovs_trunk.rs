//! `vlan add` and `vlan del` on a port of Open vSwitch, where netpipe changes the VLANs of only containers and trunk tunnels.

use crate::bridge::ovs_bridge;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_spec::{IfName, VlanId, VlanSet};
use netpipe_sys::ovsdb::OvsPortRow;

/// What a port is to do with some VLANs.
#[derive(Clone, Copy)]
pub(super) enum DesiredVlanTagging {
    Tagged,
    Untagged,
    Absent,
}

/// Succeeds if the port is as the request wants it, and otherwise names the command that makes it so.
pub(super) fn require_vlans_as_requested(
    ctx: &Context,
    bridge: &IfName,
    port: &IfName,
    vlans: &VlanSet,
    wanted: DesiredVlanTagging,
) -> Result<()> {
    let all = ovs_bridge::find(ctx, bridge)?.map(|found| found.bridge.ports);
    let mut all = all.into_iter().flatten();
    let found = all.find(|it| it.name == port.as_str()).ok_or_else(|| {
        Error::not_found(format!("`{port}` is no port of `{bridge}`"))
            .with_hint(format!("see `netpipe bridge show {bridge}`"))
    })?;
    format_needed_vsctl_vlan_settings(&found, vlans, wanted).map_or(Ok(()), |settings| {
        Err(
            Error::conflict("netpipe does not change the trunks of Open vSwitch").with_hint(
                format!("do it yourself: ovs-vsctl set port {port} {settings}"),
            ),
        )
    })
}

/// The settings that a port lacks (`vlan_mode` in ovs-vswitchd.conf.db(5)).
fn format_needed_vsctl_vlan_settings(
    port: &OvsPortRow,
    vlans: &VlanSet,
    wanted: DesiredVlanTagging,
) -> Option<String> {
    let usual = port.tag.map_or("trunk", |_| "access");
    let mode = port.vlan_mode.as_deref().unwrap_or(usual);
    let is_trunk = mode == "trunk" || mode.starts_with("native-");
    let listed = port.trunks.iter().copied().filter_map(VlanId::new);
    let mut trunks: VlanSet = listed.filter(|_| is_trunk).collect();
    let carries_all = is_trunk && port.trunks.is_empty();
    let first = vlans.ids().next().map(VlanId::get);
    match wanted {
        DesiredVlanTagging::Untagged => {
            let is_so = port.tag == first && matches!(mode, "access" | "native-untagged");
            (!is_so).then_some(format!("vlan_mode=native-untagged tag={}", first?))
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
            has_any.then(|| "trunks=VLAN,… tag=VLAN, with those that are to stay".into())
        }
    }
}
