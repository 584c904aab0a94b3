//! Forwarding entries (bridge(8), fdb): where a bridge has seen which MAC, and to which hosts a
//! VXLAN link sends what is for everybody, by its entries of the address 00:00:00:00:00:00.

use std::net::IpAddr;

use libc::{NDA_CACHEINFO, NDA_DST, NDA_LLADDR, NDA_PORT, NDA_VLAN};
use netlink_packet_core::{DefaultNla, NLM_F_APPEND, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::link::{
    InfoBridgePort, InfoPortData, InfoPortKind, LinkAttribute, LinkInfo, LinkMessage,
};
use netlink_packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::netlink::attribute::{find_attribute, ip_to_bytes, parse_u32};
use crate::netlink::{KernelResult, NetlinkSocket};
use crate::tunnel::parse_nonzero_ip;
use netpipe_spec::{Mac, VlanId};

/// The length of `struct ndmsg` (linux/neighbour.h), which the attributes follow.
const NDMSG_BYTES: usize = 12;
const NDA_MASTER: u16 = 9;
const FLOOD_MAC: [u8; 6] = [0; 6];
/// Where `struct nda_cacheinfo` has the age, in ticks of `USER_HZ` a second.
const CACHEINFO_UPDATED_OFFSET: usize = 8;
const TICKS_PER_SECOND: u32 = 100;
/// `NUD_PERMANENT` and `NUD_NOARP`: nothing was learnt.
const STATIC_NUD_STATES: u16 = 0x80 | 0x40;

fn build_fdb_message(link: u32, entry: Option<(Mac, IpAddr)>) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = link;
    message.header.state = NeighbourState::Permanent;
    message.header.flags = NeighbourFlags::Own;
    if let Some((mac, host)) = entry {
        message.attributes = vec![
            NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()),
            NeighbourAttribute::Other(DefaultNla::new(NDA_DST, ip_to_bytes(host))),
        ];
    }
    message
}

pub fn add_flood_entry(netlink: &mut NetlinkSocket, link: u32, host: IpAddr) -> KernelResult<()> {
    set_vxlan_remote_for_mac(netlink, link, Mac(FLOOD_MAC), host)
}

pub fn delete_flood_entry(
    netlink: &mut NetlinkSocket,
    link: u32,
    host: IpAddr,
) -> KernelResult<bool> {
    delete_vxlan_remote_for_mac(netlink, link, Mac(FLOOD_MAC), host)
}

/// A second flood entry for a host. The kernel tells entries apart by their UDP port, and takes port 0 for the link's
/// own (`vxlan_xmit_one` in drivers/net/vxlan/vxlan_core.c).
fn build_duplicate_flood_entry(link: u32, host: IpAddr) -> NeighbourMessage {
    let mut entry = build_fdb_message(link, Some((Mac(FLOOD_MAC), host)));
    let port = DefaultNla::new(NDA_PORT, vec![0; 2]);
    entry.attributes.push(NeighbourAttribute::Other(port));
    entry
}

/// Keeps flooded frames going to a host while its usual entry is missing. With both entries, it gets them twice.
pub fn add_duplicate_flood_entry(
    netlink: &mut NetlinkSocket,
    link: u32,
    host: IpAddr,
) -> KernelResult<()> {
    let message = RouteNetlinkMessage::NewNeighbour(build_duplicate_flood_entry(link, host));
    netlink.send_change(&message, NLM_F_CREATE | NLM_F_APPEND)
}

pub fn delete_duplicate_flood_entry(
    netlink: &mut NetlinkSocket,
    link: u32,
    host: IpAddr,
) -> KernelResult<bool> {
    netlink.delete_object(&RouteNetlinkMessage::DelNeighbour(
        build_duplicate_flood_entry(link, host),
    ))
}

/// Has a VXLAN link send the frames for a MAC to that host, and those for everybody to it too.
pub fn set_vxlan_remote_for_mac(
    netlink: &mut NetlinkSocket,
    link: u32,
    mac: Mac,
    host: IpAddr,
) -> KernelResult<()> {
    let how = if mac.0 == FLOOD_MAC {
        NLM_F_APPEND
    } else {
        NLM_F_REPLACE
    };
    let message = RouteNetlinkMessage::NewNeighbour(build_fdb_message(link, Some((mac, host))));
    netlink.send_change(&message, NLM_F_CREATE | how)
}

pub fn delete_vxlan_remote_for_mac(
    netlink: &mut NetlinkSocket,
    link: u32,
    mac: Mac,
    host: IpAddr,
) -> KernelResult<bool> {
    let message = build_fdb_message(link, Some((mac, host)));
    netlink.delete_object(&RouteNetlinkMessage::DelNeighbour(message))
}

/// Deletes the MACs that a VXLAN link has learnt from a host, which would get their frames for five more minutes.
pub fn delete_learned_from_remote(
    netlink: &mut NetlinkSocket,
    link: u32,
    host: IpAddr,
) -> KernelResult<()> {
    let request = RouteNetlinkMessage::GetNeighbour(build_fdb_message(0, None));
    let learnt = netlink.dump_with_parser(&request, |body| {
        let state = u16::from_ne_bytes(body.get(8..10)?.try_into().ok()?);
        let all = body
            .get(NDMSG_BYTES..)
            .filter(|_| state & STATIC_NUD_STATES == 0)?;
        let mac = Mac(find_attribute(all, NDA_LLADDR)?.try_into().ok()?);
        (parse_u32(body.get(4..8)?)? == link
            && parse_nonzero_ip(find_attribute(all, NDA_DST)?)? == host)
            .then_some(mac)
    })?;
    learnt
        .into_iter()
        .try_for_each(|mac| delete_vxlan_remote_for_mac(netlink, link, mac, host).map(drop))
}

/// Makes a bridge forget the MACs that it has learnt on a port.
pub fn flush_macs_learned_on_port(netlink: &mut NetlinkSocket, port: u32) -> KernelResult<()> {
    let mut message = LinkMessage::default();
    message.header.index = port;
    message.attributes.push(LinkAttribute::LinkInfo(vec![
        LinkInfo::PortKind(InfoPortKind::Bridge),
        LinkInfo::PortData(InfoPortData::BridgePort(vec![InfoBridgePort::Flush])),
    ]));
    netlink.send_change(&RouteNetlinkMessage::NewLink(message), 0)
}

/// The entries of all VXLAN links that were not learnt: link, MAC and host.
pub fn list_permanent_vxlan_entries(
    netlink: &mut NetlinkSocket,
) -> KernelResult<Vec<(u32, Mac, IpAddr)>> {
    let request = RouteNetlinkMessage::GetNeighbour(build_fdb_message(0, None));
    netlink.dump_with_parser(&request, parse_permanent_entry)
}

/// The link, the MAC and the address of a permanent entry or neighbour.
pub(super) fn parse_permanent_entry(body: &[u8]) -> Option<(u32, Mac, IpAddr)> {
    let state = u16::from_ne_bytes(body.get(8..10)?.try_into().ok()?);
    let all = body
        .get(NDMSG_BYTES..)
        .filter(|_| state & libc::NUD_PERMANENT != 0)?;
    let mac = Mac(find_attribute(all, NDA_LLADDR)?.try_into().ok()?);
    Some((
        parse_u32(body.get(4..8)?)?,
        mac,
        parse_nonzero_ip(find_attribute(all, NDA_DST)?)?,
    ))
}

/// Where a bridge has seen a MAC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BridgeFdbEntry {
    pub mac: Mac,
    /// The index of the port, or the bridge's own.
    pub port: u32,
    /// The VLAN, if the bridge tells them apart.
    pub vlan: Option<VlanId>,
    /// How many seconds ago a frame of it came in; none if it was set by hand.
    pub ago: Option<u32>,
}

/// The entries in the forwarding table of a bridge: learnt, or set by hand.
pub fn list_bridge_entries(
    netlink: &mut NetlinkSocket,
    bridge: u32,
) -> KernelResult<Vec<BridgeFdbEntry>> {
    let request = RouteNetlinkMessage::GetNeighbour(build_fdb_message(0, None));
    netlink.dump_with_parser(&request, |body| {
        let port = parse_u32(body.get(4..8)?)?;
        let all = body.get(NDMSG_BYTES..)?;
        let master = find_attribute(all, NDA_MASTER).and_then(parse_u32);
        let vlan = find_attribute(all, NDA_VLAN).and_then(|id| id.try_into().ok());
        let state = u16::from_ne_bytes(body.get(8..10)?.try_into().ok()?);
        let times = find_attribute(all, NDA_CACHEINFO);
        let updated = times.and_then(|times| {
            parse_u32(times.get(CACHEINFO_UPDATED_OFFSET..CACHEINFO_UPDATED_OFFSET + 4)?)
        });
        let seen = BridgeFdbEntry {
            mac: Mac(find_attribute(all, NDA_LLADDR)?.try_into().ok()?),
            port,
            vlan: vlan.map(u16::from_ne_bytes).and_then(VlanId::new),
            ago: updated
                .map(|ticks| ticks / TICKS_PER_SECOND)
                .filter(|_| state & STATIC_NUD_STATES == 0),
        };
        (master == Some(bridge) || port == bridge).then_some(seen)
    })
}

pub fn list_flood_remotes(netlink: &mut NetlinkSocket, link: u32) -> KernelResult<Vec<IpAddr>> {
    let request = RouteNetlinkMessage::GetNeighbour(build_fdb_message(0, None));
    netlink.dump_with_parser(&request, |body| {
        let index = parse_u32(body.get(4..8)?)?;
        let all = body.get(NDMSG_BYTES..)?;
        let everybody = find_attribute(all, NDA_LLADDR)? == FLOOD_MAC.as_slice();
        find_attribute(all, NDA_DST)
            .and_then(parse_nonzero_ip)
            .filter(|_| everybody && index == link)
    })
}
