//! Decides where to probe for the addresses of a segment: on the host's own link there, or with a
//! VLAN's frames on the ports that lead to machines of which the store has no record.

use crate::loop_detection::BridgeForwardingSnapshot;
use crate::ovs_port_owner::{OvsPortOwner, TUNNEL_OWNER_MARK};
use netpipe_base::{Error, Result, ResultExt as _, command};
use netpipe_context::address_probes::ProbeSegment;
use netpipe_context::{Context, links};
use netpipe_lookup::ovs::is_openvswitch_or_tun_link;
use netpipe_registry::segment::Segment;
use netpipe_registry::tunnel;
use netpipe_spec::{NetworkSpec, StoreId, VlanId};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::ovsdb::{self, OvsPortRow};
use netpipe_sys::segment_probe::ProbeEgress;

/// Returns the segment of a bridge or NIC in `vlan`, if it may have machines without a record.
pub fn find_segment_to_probe(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    link: &Link,
    mut vlan: Option<VlanId>,
) -> Result<Option<ProbeSegment>> {
    // The bridge's own interface is in the default VLAN.
    vlan.take_if(|id| link.vlan_filtering && link.default_pvid == Some(*id));
    let segment =
        ProbeSegment { link: link.clone(), vlan: vlan.map(|id| (id, link.vlan_protocol)) };

    let needs_probe = if link.is_bridge() {
        has_ports_to_unrecorded_hosts(ctx, netlink, link)?
            && (vlan.is_none() || !list_egress_links_for_vlan_probe(ctx, &segment)?.is_empty())
    } else if is_openvswitch_or_tun_link(link) {
        has_ovs_ports_to_unrecorded_hosts(ctx, link, vlan)?
    } else {
        true
    };
    Ok(needs_probe.then_some(segment))
}

/// Returns whether a bridge may lead to machines that this store has no record of. That is the case
/// if it has a port that was not created through this store, or has a tunnel while the store lacks
/// other hosts' records. The result is cached per command.
pub fn has_ports_to_unrecorded_hosts(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    bridge: &Link,
) -> Result<bool> {
    if let Some(cached) = ctx.probes.has_unrecorded_hosts.borrow().get(&bridge.index) {
        return Ok(*cached);
    }

    let error_message = || format!("cannot look up the ports of `{}`", bridge.name);
    let ports = link::list_bridge_ports(netlink, bridge.index).or_fail_with(error_message)?;
    cache_whether_ports_reach_unknown_hosts(ctx, bridge, &ports)
}

/// Answers [`has_ports_to_unrecorded_hosts`] from ports that have been listed anyway, and caches the
/// answer.
pub(crate) fn cache_whether_ports_reach_unknown_hosts(
    ctx: &Context,
    bridge: &Link,
    ports: &[Link],
) -> Result<bool> {
    let local_store_id = ctx.store_id()?;
    let has_unrecorded_hosts =
        ports.iter().any(|port| may_lead_to_unrecorded_hosts(ctx, port, local_store_id));

    let mut cache = ctx.probes.has_unrecorded_hosts.borrow_mut();
    cache.insert(bridge.index, has_unrecorded_hosts);
    Ok(has_unrecorded_hosts)
}

/// Returns whether the machines behind one bridge port may lack records in this store.
fn may_lead_to_unrecorded_hosts(ctx: &Context, port: &Link, local_store_id: StoreId) -> bool {
    if !links::has_owner_mark(port) {
        return true;
    }
    let Some(owner_mark) = port.alias.as_deref() else {
        return true;
    };

    // An owner mark without a store ID counts as this store's.
    if StoreId::from_owner_mark(owner_mark).is_some_and(|store| store != local_store_id) {
        return true;
    }
    tunnel::is_tunnel_owner_mark(owner_mark) && !ctx.records.is_store_assumed_to_have_all_hosts()
}

/// A link that carries a VLAN's frames, and the tag that they have there.
pub(super) struct VlanEgressLink {
    link: Link,
    tag: Option<VlanId>,
}

impl VlanEgressLink {
    pub(super) fn as_probe_egress(&self, segment: &ProbeSegment) -> ProbeEgress<'_> {
        ProbeEgress {
            link: &self.link,
            tag: self.tag,
            protocol: segment.vlan.map_or_default(|(_, protocol)| protocol),
        }
    }
}

/// Lists the links on which to probe in the segment's VLAN. A Linux bridge passes only the VLANs that
/// the host is in, so its ports are used instead. Open vSwitch floods what its own interface sends.
pub(super) fn list_egress_links_for_vlan_probe(
    ctx: &Context,
    segment: &ProbeSegment,
) -> Result<Vec<VlanEgressLink>> {
    let vlan = segment.vlan.map(|(id, _)| id);
    if !segment.link.is_bridge() {
        let link = segment.link.clone();
        return Ok(vec![VlanEgressLink { link, tag: vlan }]);
    }
    // The first VLAN turns filtering on, and then no other port carries that VLAN.
    if !segment.link.vlan_filtering {
        return Ok(Vec::new());
    }

    let store = ctx.store_id()?;
    let bridge = BridgeForwardingSnapshot::read(ctx, &segment.link.name).unwrap_or_default();
    let mut outlets = Vec::new();
    for port in &bridge.ports {
        let ProbeEgress { link, tag, .. } = bridge.choose_link_and_tag_for_probe(port, vlan);
        if port.may_forward()
            && port.carries_vlan(vlan)
            && may_lead_to_unrecorded_hosts(ctx, link, store)
        {
            let link = link.clone();
            outlets.push(VlanEgressLink { link, tag });
        }
    }
    Ok(outlets)
}

/// Lists the ports of the Open vSwitch bridge `link` that carry `vlan`. Returns `None` if the link is
/// no such bridge.
pub(super) fn list_ovs_ports_in_vlan(
    ctx: &Context,
    link: &Link,
    vlan: Option<VlanId>,
) -> Result<Option<Vec<OvsPortRow>>> {
    if !ctx.has_ovs() {
        return Ok(None);
    }

    let bridges = ovsdb::list_bridges(&mut ctx.connect_ovsdb()?)?;
    let carries_vlan = |port: &&OvsPortRow| {
        let port_vlans = port.to_linux_bridge_vlans();
        port_vlans.is_none_or(|vlans| vlan.is_some_and(|id| vlans.contains(id)))
    };
    let bridge = bridges.iter().find(|bridge| bridge.name == link.name);
    Ok(bridge
        .map(|bridge| Vec::from_iter(bridge.ports_except_local().filter(carries_vlan).cloned())))
}

fn has_ovs_ports_to_unrecorded_hosts(
    ctx: &Context,
    link: &Link,
    vlan: Option<VlanId>,
) -> Result<bool> {
    let Some(ports) = list_ovs_ports_in_vlan(ctx, link, vlan)? else {
        return Ok(true);
    };

    let store = ctx.store_id()?;
    Ok(ports.iter().any(|port| match OvsPortOwner::from_port(port) {
        OvsPortOwner::Attachment(port_store, _) => port_store.is_some_and(|id| id != store),
        _ if port.owner_mark() == Some(TUNNEL_OWNER_MARK) => {
            !ctx.records.is_store_assumed_to_have_all_hosts()
        }
        _ => true,
    }))
}

/// Fails if `auto` could choose an address of a host behind a tunnel, because Open vSwitch passes no
/// probe while the bridge's own interface is down. A network's ranges show that the hosts have divided
/// its subnet.
pub fn require_probe_for_auto_address(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    segment: &Segment,
    network: &NetworkSpec,
) -> Result<()> {
    if ctx.records.is_shared() || !network.ranges.is_empty() {
        return Ok(());
    }
    let bridge = links::find(netlink, &segment.link)?;
    let Some(bridge) = bridge.filter(|link| is_openvswitch_or_tun_link(link) && !link.up) else {
        return Ok(());
    };

    let ports = list_ovs_ports_in_vlan(ctx, &bridge, segment.vlan)?.unwrap_or_default();
    let is_tunnel =
        |port: &OvsPortRow| port.interfaces.iter().any(|interface| interface.is_tunnel());
    if !ports.iter().any(is_tunnel) {
        return Ok(());
    }
    let name = &segment.link;
    Err(Error::failed(format!(
        "cannot ask the hosts behind the tunnels of `{name}` which addresses they use, because it is down"
    ))
    .with_hint(format!("bring it up: {}", command!("ip link set", name, "up")))
    .with_hint("or give each host its own `network add --range`"))
}
