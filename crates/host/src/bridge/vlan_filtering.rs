//! Turns a bridge's VLAN filtering on and off.

use super::{bridge_record, linux_bridge};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_lookup::attach_point::{AttachPoint, ExistingOrMissingBridge};
use netpipe_plan::{Step, VlanStep};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, IfName, PortVlans, VlanId, VlanProtocol};
use netpipe_sys::bridge_vlan::{self, BridgePortWithVlans};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;

/// The steps that turn VLAN filtering on. Ports that are untagged in the default VLAN, as the
/// kernel sets them up, keep working. Any other foreign port would be cut off, so the bridge is
/// refused.
pub fn plan_enable(
    netlink: &mut NetlinkSocket,
    name: &IfName,
    link: Option<&Link>,
    ports: &[Link],
    protocol: Option<VlanProtocol>,
) -> Result<Vec<Step>> {
    if link.is_some_and(|link| link.vlan_filtering) {
        return Ok(Vec::new());
    }
    let mut steps = Vec::new();
    let before = link.map(|link| link.vlan_protocol).unwrap_or_default();
    if let Some(protocol) = protocol.filter(|protocol| *protocol != before) {
        steps.push(Step::Vlan(VlanStep::SetProtocol {
            bridge: name.clone(),
            protocol,
            before,
        }));
    }
    // On a kernel without VLAN filtering, the step itself reports the error.
    if let Some(link) = link.filter(|link| link.knows_vlans) {
        let members = list_vlan_memberships(netlink)?;
        check_no_port_cut_off(link, ports, &members)?;
    }
    steps.push(Step::Vlan(VlanStep::new_enable_filtering(name)));
    Ok(steps)
}

fn check_no_port_cut_off(
    bridge: &Link,
    ports: &[Link],
    members: &[BridgePortWithVlans],
) -> Result<()> {
    let common = |vlans: &PortVlans| {
        let untagged = |pvid: &VlanId| vlans.untagged.contains(*pvid);
        vlans.pvid.filter(untagged).is_some() && vlans.pvid == bridge.default_pvid
    };
    for port in ports {
        let member = members.iter().find(|member| member.index == port.index);
        let stays = member.is_some_and(|member| common(&member.vlans));
        if links::has_owner_mark(port) || stays {
            continue;
        }
        let default = bridge.default_pvid.map_or(1, VlanId::get);
        return Err(Error::conflict(format!(
            "with VLAN filtering its port `{}` would be cut off: it is not in VLAN {default}, untagged",
            port.name
        ))
        .with_hint(format!(
            "add it to a VLAN: netpipe vlan add {} {} {default} --pvid --untagged",
            bridge.name, port.name
        )));
    }
    Ok(())
}

/// Refuses a foreign bridge without VLAN filtering, where VLANs have no effect.
pub(crate) fn require_enabled_if_foreign(bridge: &Link) -> Result<()> {
    if bridge.vlan_filtering || linux_bridge::is_created_by_netpipe(bridge) {
        return Ok(());
    }
    let name = &bridge.name;
    Err(Error::conflict(format!(
        "`{name}` has VLAN filtering off, and it is not netpipe's"
    ))
    .with_hint(format!(
        "turn it on yourself: ip link set {name} type bridge vlan_filtering 1"
    )))
}

pub fn list_vlan_memberships(netlink: &mut NetlinkSocket) -> Result<Vec<BridgePortWithVlans>> {
    bridge_vlan::list(netlink).or_fail_with(|| "cannot read the VLANs of bridges".into())
}

/// Checks that an attachment with VLANs can be made here. Filtering is turned on for a foreign
/// bridge only if `may` is set.
pub fn check_can_enable(
    netlink: &mut NetlinkSocket,
    attach_point: &AttachPoint,
    may: bool,
) -> Result<()> {
    let link = match attach_point {
        AttachPoint::Bridge(ExistingOrMissingBridge::Existing(link)) => link,
        AttachPoint::Bridge(ExistingOrMissingBridge::Missing(_)) => return Ok(()),
        other if may => {
            let kind = other.kind();
            return Err(Error::usage(format!(
                "--vlan-filtering is for a bridge, and this is a {kind}"
            ))
            .with_hint("leave it out"));
        }
        _ => return Ok(()),
    };
    if link.vlan_filtering {
        return Ok(());
    }
    if !may && !linux_bridge::is_created_by_netpipe(link) {
        let name = &link.name;
        return Err(Error::conflict(format!(
            "`{name}` has VLAN filtering off, and it is not netpipe's"
        ))
        .with_hint("pass --vlan-filtering to turn it on: ports that need tags then need VLANs"));
    }
    if link.knows_vlans {
        let ports = link::list_bridge_ports(netlink, link.index)
            .or_fail_with(|| format!("cannot look up the ports of `{}`", link.name))?;
        check_no_port_cut_off(link, &ports, &list_vlan_memberships(netlink)?)?;
    }
    Ok(())
}

/// Whether a foreign bridge has VLAN filtering only for netpipe's attachments, this new one or an
/// existing one.
pub fn is_enabled_only_for_attachments(
    ctx: &Context,
    request: &AttachRequest,
    attach_point: &AttachPoint,
) -> Result<bool> {
    let AttachPoint::Bridge(ExistingOrMissingBridge::Existing(link)) = attach_point else {
        return Ok(false);
    };
    if request.port_vlan().is_none() || linux_bridge::is_created_by_netpipe(link) {
        return Ok(false);
    }
    if !link.vlan_filtering {
        return Ok(true);
    }
    let filtering = ctx
        .registry()?
        .find_attachments_on_link(&request.link.name, |other| other.filters)?;
    Ok(!filtering.is_empty())
}

/// Whether any port, except those of `gone`, has other VLANs than the default.
fn has_non_default_vlans(
    netlink: &mut NetlinkSocket,
    bridge: &Link,
    gone: &[AttachmentRecord],
) -> Result<bool> {
    let usual = PortVlans::from_default_pvid(bridge.default_pvid);
    let is_port_of = |record: &AttachmentRecord, port: &str| {
        let own = record.host_ifname.as_ref();
        own.is_some_and(|own| own.as_str() == port)
    };
    Ok(list_vlan_memberships(netlink)?.into_iter().any(|member| {
        let leaves = gone.iter().any(|one| is_port_of(one, &member.name));
        member.bridge == bridge.index && member.vlans != usual && !leaves
    }))
}

/// The steps that turn a foreign bridge's VLAN filtering off after the last attachment that needed
/// it. It stays on if someone has put a port into VLANs since.
pub fn plan_disable_after_detach(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
    gone: &[AttachmentRecord],
) -> Result<Vec<Step>> {
    if !record.filters {
        return Ok(Vec::new());
    }
    let found = ctx.registry()?.attachments()?;
    let is_gone = |other: &AttachmentRecord| gone.iter().any(|one| one.owner == other.owner);
    let others = found.records.iter().filter(|other| !is_gone(other));
    let mut users = others.chain(find_replacing_or_replaced_record(record, &found.records));
    let needs = |other: &AttachmentRecord| other.vlan.is_some() && other.link == record.link;
    if !found.broken.is_empty() || users.any(needs) {
        return Ok(Vec::new());
    }
    let name = &record.link;
    let bridge = link::find(netlink, name.as_str())
        .or_fail_with(|| format!("cannot look up bridge `{name}`"))?
        .filter(|link| link.vlan_filtering && !linux_bridge::is_created_by_netpipe(link));
    let Some(bridge) = bridge else {
        return Ok(Vec::new());
    };
    if has_non_default_vlans(netlink, &bridge, gone)? {
        return Ok(Vec::new());
    }
    Ok(vec![Step::Vlan(VlanStep::SetFiltering {
        bridge: name.clone(),
        on: false,
        before: true,
    })])
}

/// The step that turns off the VLAN filtering of a bridge of netpipe's, if no port and no record needs it. The caller
/// has checked the bridge's own option.
pub(crate) fn plan_disable_if_unused(ctx: &Context, name: &IfName) -> Result<Option<Step>> {
    let netlink = &mut ctx.open_host_netlink()?;
    let bridge = links::find(netlink, name)?;
    let Some(bridge) =
        bridge.filter(|link| link.vlan_filtering && linux_bridge::is_created_by_netpipe(link))
    else {
        return Ok(None);
    };

    let registry = ctx.registry()?;
    let mut tunnels = registry.tunnels()?.into_iter();
    let is_needed = has_non_default_vlans(netlink, &bridge, &[])?
        || tunnels
            .any(|tunnel| tunnel.bridge.as_ref() == Some(name) && tunnel.port_vlans().is_some())
        || bridge_record::find(ctx, name)?.is_some_and(|record| !record.port_vlans.is_empty())
        || !registry
            .find_attachments_on_link(name, |user| user.vlan.is_some())?
            .is_empty();
    Ok((!is_needed).then(|| {
        Step::Vlan(VlanStep::SetFiltering {
            bridge: name.clone(),
            on: false,
            before: true,
        })
    }))
}

/// The record that succeeds a detached attachment: its replacement, or the one that it was to
/// replace.
fn find_replacing_or_replaced_record<'a>(
    record: &'a AttachmentRecord,
    all: &'a [AttachmentRecord],
) -> Option<&'a AttachmentRecord> {
    let heir = |other: &&AttachmentRecord| other.replaces.as_deref() == Some(record);
    all.iter().find(heir).or(record.replaces.as_deref())
}
