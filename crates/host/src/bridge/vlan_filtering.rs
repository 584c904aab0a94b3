//! Turns a Linux bridge's VLAN filtering on when VLANs need it, and off again afterwards.
//!
//! Filtering affects every port: a NIC that is not an untagged member of the default VLAN would be
//! cut off, which is refused. On its own bridge, netpipe enables filtering without asking. On a
//! foreign bridge the user must pass `--vlan-filtering`, and the attachment's record then notes
//! that filtering is netpipe's doing, so that the last detach turns it off.

use super::host_paths::added_vlans::{self, VlansAutoAddedForHost};
use super::{bridge_record, host_paths, linux_bridge};
use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_context::{Context, links};
use netpipe_lookup::attach_point::{AttachPoint, RequestedBridge};
use netpipe_plan::{Step, VlanStep};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, IfName, PortVlans, VlanId, VlanProtocol, VlanSet};
use netpipe_sys::bridge_vlan::{self, PortVlanMembership};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;

/// Plans turning VLAN filtering on. `link` is `None` for a bridge that has yet to be created, and a
/// `protocol` of `None` keeps the bridge's VLAN protocol.
///
/// Fails if filtering would cut off one of `ports`. A port is safe if it is netpipe's, or if it is
/// untagged in the default VLAN, as the kernel sets ports up.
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
    let current_protocol = link.map_or_default(|link| link.vlan_protocol);
    if let Some(protocol) = protocol.filter(|protocol| *protocol != current_protocol) {
        steps.push(Step::Vlan(VlanStep::SetProtocol {
            bridge: name.clone(),
            protocol,
            before: current_protocol,
        }));
    }

    // Skip the check on a kernel without VLAN filtering: the step itself reports that error.
    if let Some(link) = link.filter(|link| link.supports_vlan_filtering) {
        let memberships = list_vlan_memberships(netlink)?;
        check_no_port_cut_off(link, ports, &memberships)?;
    }
    steps.push(Step::Vlan(VlanStep::build_enable_vlan_filtering_step(name)));
    Ok(steps)
}

/// Fails if one of `ports` is not netpipe's, and would lose its untagged traffic once filtering is
/// on.
fn check_no_port_cut_off(
    bridge: &Link,
    ports: &[Link],
    memberships: &[PortVlanMembership],
) -> Result<()> {
    // A port's PVID is the VLAN in which its untagged frames arrive. Untagged traffic keeps working
    // if it both arrives in the bridge's default VLAN and leaves that VLAN without a tag.
    let is_untagged_in_default_vlan = |vlans: &PortVlans| {
        bridge
            .default_pvid
            .is_some_and(|pvid| vlans.pvid == Some(pvid) && vlans.untagged.contains(pvid))
    };

    for port in ports {
        let membership = memberships.iter().find(|membership| membership.index == port.index);
        let keeps_working =
            membership.is_some_and(|membership| is_untagged_in_default_vlan(&membership.vlans));
        if links::has_owner_mark(port) || keeps_working {
            continue;
        }
        let default_vlan = bridge.default_pvid.map_or(1, VlanId::get);
        return Err(Error::conflict(format!(
            "with VLAN filtering its port `{}` would be cut off: it is not in VLAN \
             {default_vlan}, untagged",
            port.name
        ))
        .with_hint(format!(
            "add it to a VLAN: {}",
            command!("netpipe vlan add", bridge.name, port.name, default_vlan, "--pvid --untagged")
        )));
    }
    Ok(())
}

/// Fails for a bridge that is not netpipe's and has VLAN filtering off, because VLANs have no
/// effect there.
pub(crate) fn require_enabled_if_foreign(netlink: &mut NetlinkSocket, bridge: &Link) -> Result<()> {
    if bridge.vlan_filtering || linux_bridge::is_created_by_netpipe(bridge) {
        return Ok(());
    }

    // The hint must not advise what would cut the host off.
    let name = &bridge.name;
    host_paths::check_vlan_filtering(netlink, &name.parse()?, &[])?;
    Err(Error::conflict(format!(
        "`{name}` has VLAN filtering off, and it is not managed by netpipe"
    ))
    .with_hint(format!(
        "turn it on yourself: {}",
        command!("ip link set", name, "type bridge vlan_filtering 1")
    )))
}

/// Lists the VLANs that the host may need on its ports before filtering can start: those of its
/// VLAN interfaces, and the default VLAN.
pub(crate) fn list_vlans_needed_by_host(netlink: &mut NetlinkSocket) -> Result<VlanSet> {
    let host_links = links::list(netlink)?;
    let ids = host_links.iter().filter_map(|link| Some(link.vlan?.0));
    Ok(ids.chain([VlanId::DEFAULT]).collect())
}

pub fn list_vlan_memberships(netlink: &mut NetlinkSocket) -> Result<Vec<PortVlanMembership>> {
    bridge_vlan::list(netlink).or_fail_with(|| "cannot read the VLANs of bridges".into())
}

/// Checks that VLAN filtering can be enabled for an attachment with VLANs. Unlike `plan_enable`,
/// this plans no step.
///
/// `attach_point` is what the container is being attached to. `has_filtering_option` says whether
/// the user passed `--vlan-filtering`. That option is required for a bridge that netpipe did not
/// create and that has filtering off. It is rejected for anything other than a bridge.
pub fn check_can_enable(
    netlink: &mut NetlinkSocket,
    attach_point: &AttachPoint,
    has_filtering_option: bool,
) -> Result<()> {
    check_can_enable_using_given_host_check(
        netlink,
        attach_point,
        has_filtering_option,
        host_paths::check_vlan_filtering_keeps_host_online,
    )
}

/// Works like [`check_can_enable`], for the repair of an attachment. If filtering would cut the
/// host off, sets the ports in the bridge's VLANs down.
pub fn check_filtering_repair_or_set_ports_down(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    attach_point: &AttachPoint,
    record: &AttachmentRecord,
) -> Result<()> {
    check_can_enable_using_given_host_check(
        netlink,
        attach_point,
        record.enabled_vlan_filtering,
        |netlink, bridge| {
            host_paths::set_ports_down_if_filtering_cuts_host_off(ctx, netlink, bridge)
        },
    )
}

fn check_can_enable_using_given_host_check(
    netlink: &mut NetlinkSocket,
    attach_point: &AttachPoint,
    has_filtering_option: bool,
    guard_host: impl FnOnce(&mut NetlinkSocket, &IfName) -> Result<()>,
) -> Result<()> {
    let bridge = match attach_point {
        AttachPoint::Bridge(RequestedBridge::Existing(bridge)) => bridge,
        // netpipe is about to create the bridge, so it has no ports that could be cut off.
        AttachPoint::Bridge(RequestedBridge::Missing(_)) => return Ok(()),
        other if has_filtering_option => {
            let kind = other.kind();
            return Err(Error::usage(format!(
                "--vlan-filtering applies only to a bridge, and this is a {kind}"
            ))
            .with_hint("omit it"));
        }
        _ => return Ok(()),
    };

    if bridge.vlan_filtering {
        return Ok(());
    }
    guard_host(netlink, &bridge.name.parse()?)?;
    if !has_filtering_option && !linux_bridge::is_created_by_netpipe(bridge) {
        let name = &bridge.name;
        return Err(Error::conflict(format!(
            "`{name}` has VLAN filtering off, and it is not managed by netpipe"
        ))
        .with_hint("pass --vlan-filtering to turn it on: ports that need tags then need VLANs"));
    }

    if bridge.supports_vlan_filtering {
        let ports = link::list_bridge_ports(netlink, bridge.index)
            .or_fail_with(|| format!("cannot look up the ports of `{}`", bridge.name))?;
        check_no_port_cut_off(bridge, &ports, &list_vlan_memberships(netlink)?)?;
    }
    Ok(())
}

/// Returns whether the request has VLANs on a foreign bridge (one that netpipe did not create)
/// whose VLAN filtering netpipe turns on or has turned on.
pub fn is_enabled_only_for_attachments(
    ctx: &Context,
    request: &AttachRequest,
    attach_point: &AttachPoint,
) -> Result<bool> {
    let AttachPoint::Bridge(RequestedBridge::Existing(link)) = attach_point else {
        return Ok(false);
    };
    if request.port_vlan().is_none() || linux_bridge::is_created_by_netpipe(link) {
        return Ok(false);
    }
    if !link.vlan_filtering {
        return Ok(true);
    }

    added_vlans::is_filtering_for_attachments(ctx, &request.link.name)
}

/// Returns whether any port of the bridge, except those of the `detached` attachments, has VLANs
/// other than the default and `ignored_tags`.
fn has_non_default_vlans(
    memberships: Vec<PortVlanMembership>,
    bridge: &Link,
    detached: &[AttachmentRecord],
    ignored_tags: &VlanSet,
) -> bool {
    let default_vlans = PortVlans::from_default_pvid(bridge.default_pvid);
    // A port belongs to an attachment if it is the host's end of that attachment's veth pair.
    let is_detached = |port: &str| {
        detached
            .iter()
            .filter_map(|record| record.host_ifname.as_ref())
            .any(|host_end| host_end.as_str() == port)
    };

    memberships.into_iter().any(|mut port| {
        port.vlans.tagged.remove_all(ignored_tags);
        // NetworkManager leaves a bridge that does not filter in no VLAN.
        let is_plain =
            port.vlans == default_vlans || (port.is_bridge_itself() && port.vlans.is_empty());
        port.bridge == bridge.index && !is_plain && !is_detached(&port.name)
    })
}

/// Plans turning VLAN filtering off again on a bridge that netpipe did not create, when the last
/// attachment that needed it is detached. Filtering stays on if someone has since put a port into
/// other VLANs.
///
/// The bridge is that of `record`. The attachments in `detached` are going away, so their VLANs do
/// not count.
pub fn plan_disable_after_detach(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &AttachmentRecord,
    detached: &[AttachmentRecord],
) -> Result<Vec<Step>> {
    // Filtering stays on if netpipe did not turn it on, or if another container may still need it.
    if !record.enabled_vlan_filtering || other_attachment_may_need_filtering(ctx, record, detached)?
    {
        return Ok(Vec::new());
    }

    let name = &record.link;
    let bridge = link::find(netlink, name.as_str())
        .or_fail_with(|| format!("cannot look up bridge `{name}`"))?
        // Nothing is left to do if the bridge is gone or filtering is already off. netpipe's own
        // bridges are not handled here.
        .filter(|link| link.vlan_filtering && !linux_bridge::is_created_by_netpipe(link));
    let Some(bridge) = bridge else {
        return Ok(Vec::new());
    };
    let mut memberships = list_vlan_memberships(netlink)?;
    let removals = VlansAutoAddedForHost::read_auto_added_vlans_not_in_record(ctx, &bridge)?
        .plan_removal(&mut memberships)?;
    // Whoever added the host's own VLANs, they pass without filtering too.
    let host_vlans = host_paths::list_uplinked_host_vlans(netlink, &bridge.name)?;
    if has_non_default_vlans(memberships, &bridge, detached, &host_vlans) {
        return Ok(Vec::new());
    }

    let mut steps = vec![build_vlan_filtering_off_step(name)];
    steps.extend(removals);
    Ok(steps)
}

/// Returns whether an attachment that is not in `detached` has VLANs on the bridge of `record`.
/// Also returns true if any attachment's record is unreadable, because that one may have VLANs.
fn other_attachment_may_need_filtering(
    ctx: &Context,
    record: &AttachmentRecord,
    detached: &[AttachmentRecord],
) -> Result<bool> {
    let attachments = ctx.registry()?.attachments()?;
    if !attachments.unreadable.is_empty() {
        return Ok(true);
    }

    let needs_filtering =
        |other: &AttachmentRecord| other.vlan.is_some() && other.link == record.link;
    for other in &attachments.records {
        let is_detached =
            detached.iter().any(|detached_record| detached_record.owner == other.owner);
        if !is_detached && needs_filtering(other) {
            return Ok(true);
        }
    }
    // The container may be in the middle of getting a new link in place of its old one. Detaching
    // one of the two leaves the other, which may have VLANs too.
    Ok(find_replacing_or_replaced_record(record, &attachments.records).is_some_and(needs_filtering))
}

fn build_vlan_filtering_off_step(bridge: &IfName) -> Step {
    Step::Vlan(VlanStep::SetFiltering { bridge: bridge.clone(), on: false, before: true })
}

/// While an attachment is being replaced, it has an old and a new record. Given one of them,
/// returns the other, which stays when `record` is detached.
fn find_replacing_or_replaced_record<'a>(
    record: &'a AttachmentRecord,
    records: &'a [AttachmentRecord],
) -> Option<&'a AttachmentRecord> {
    // The new record holds a copy of the old one in `replaces`. So look for a record that holds
    // `record`, and otherwise take the one that `record` holds.
    let is_replacement = |other: &&AttachmentRecord| other.replaces.as_deref() == Some(record);
    records.iter().find(is_replacement).or(record.replaces.as_deref())
}

/// Plans turning off VLAN filtering on a netpipe bridge, if no port or record needs it. The caller
/// has checked that the bridge's own options do not request filtering.
pub(crate) fn plan_disable_if_unused(ctx: &Context, name: &IfName) -> Result<Option<Step>> {
    let netlink = &mut ctx.open_host_netlink()?;
    let bridge = links::find(netlink, name)?;
    let Some(bridge) =
        bridge.filter(|link| link.vlan_filtering && linux_bridge::is_created_by_netpipe(link))
    else {
        return Ok(None);
    };

    let is_needed = is_filtering_used(ctx, netlink, name, &bridge)?;
    Ok((!is_needed).then(|| build_vlan_filtering_off_step(name)))
}

fn is_filtering_used(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    name: &IfName,
    bridge: &Link,
) -> Result<bool> {
    let registry = ctx.registry()?;
    let tunnels = registry.tunnels()?;
    let has_tunnel_with_vlans = tunnels
        .iter()
        .any(|tunnel| tunnel.bridge.as_ref() == Some(name) && tunnel.port_vlans().is_some());
    // No attachment is being detached here, so every port counts.
    let detached = &[];
    let memberships = list_vlan_memberships(netlink)?;
    if has_non_default_vlans(memberships, bridge, detached, &VlanSet::default())
        || has_tunnel_with_vlans
    {
        return Ok(true);
    }

    // Recorded VLANs count even if the kernel lacks them now, as for a port that is absent.
    let has_recorded_port_vlans =
        bridge_record::find(ctx, name)?.is_some_and(|record| !record.port_vlans.is_empty());
    if has_recorded_port_vlans {
        return Ok(true);
    }

    let attachments_with_vlans =
        registry.find_attachments_on_link(name, |attachment| attachment.vlan.is_some())?;
    Ok(!attachments_with_vlans.is_empty())
}
