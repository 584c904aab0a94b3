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

use crate::netlink::attribute::{attribute, number, octets};
use crate::netlink::{KernelResult, NetlinkSocket};
use crate::tunnel::ip;
use netpipe_spec::{Mac, VlanId};

/// The length of `struct ndmsg` (linux/neighbour.h), which the attributes follow.
const NDMSG: usize = 12;
const NDA_MASTER: u16 = 9;
const EVERYBODY: [u8; 6] = [0; 6];
/// Where `struct nda_cacheinfo` has the age, in ticks of `USER_HZ` a second.
const UPDATED: usize = 8;
const TICKS: u32 = 100;
/// `NUD_PERMANENT` and `NUD_NOARP`: nothing was learnt.
const SET: u16 = 0x80 | 0x40;

fn message(link: u32, entry: Option<(Mac, IpAddr)>) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = link;
    message.header.state = NeighbourState::Permanent;
    message.header.flags = NeighbourFlags::Own;
    if let Some((mac, host)) = entry {
        message.attributes = vec![
            NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()),
            NeighbourAttribute::Other(DefaultNla::new(NDA_DST, octets(host))),
        ];
    }
    message
}

pub fn add(netlink: &mut NetlinkSocket, link: u32, host: IpAddr) -> KernelResult<()> {
    set(netlink, link, Mac(EVERYBODY), host)
}

pub fn delete(netlink: &mut NetlinkSocket, link: u32, host: IpAddr) -> KernelResult<bool> {
    unset(netlink, link, Mac(EVERYBODY), host)
}

/// A second flood entry for a host. The kernel tells entries apart by their UDP port, and takes port 0 for the link's
/// own (`vxlan_xmit_one` in drivers/net/vxlan/vxlan_core.c).
fn build_spare_entry(link: u32, host: IpAddr) -> NeighbourMessage {
    let mut entry = message(link, Some((Mac(EVERYBODY), host)));
    let port = DefaultNla::new(NDA_PORT, vec![0; 2]);
    entry.attributes.push(NeighbourAttribute::Other(port));
    entry
}

/// Keeps flooded frames going to a host while its usual entry is missing. With both entries, it gets them twice.
pub fn add_spare(netlink: &mut NetlinkSocket, link: u32, host: IpAddr) -> KernelResult<()> {
    let message = RouteNetlinkMessage::NewNeighbour(build_spare_entry(link, host));
    netlink.change(&message, NLM_F_CREATE | NLM_F_APPEND)
}

pub fn delete_spare(netlink: &mut NetlinkSocket, link: u32, host: IpAddr) -> KernelResult<bool> {
    netlink.delete(&RouteNetlinkMessage::DelNeighbour(build_spare_entry(
        link, host,
    )))
}

/// Has a VXLAN link send the frames for a MAC to that host, and those for everybody to it too.
pub fn set(netlink: &mut NetlinkSocket, link: u32, mac: Mac, host: IpAddr) -> KernelResult<()> {
    let how = if mac.0 == EVERYBODY {
        NLM_F_APPEND
    } else {
        NLM_F_REPLACE
    };
    let message = RouteNetlinkMessage::NewNeighbour(message(link, Some((mac, host))));
    netlink.change(&message, NLM_F_CREATE | how)
}

pub fn unset(netlink: &mut NetlinkSocket, link: u32, mac: Mac, host: IpAddr) -> KernelResult<bool> {
    let message = message(link, Some((mac, host)));
    netlink.delete(&RouteNetlinkMessage::DelNeighbour(message))
}

/// Deletes the MACs that a VXLAN link has learnt from a host, which would get their frames for five more minutes.
pub fn delete_learnt(netlink: &mut NetlinkSocket, link: u32, host: IpAddr) -> KernelResult<()> {
    let request = RouteNetlinkMessage::GetNeighbour(message(0, None));
    let learnt = netlink.dump_with(&request, |body| {
        let state = u16::from_ne_bytes(body.get(8..10)?.try_into().ok()?);
        let all = body.get(NDMSG..).filter(|_| state & SET == 0)?;
        let mac = Mac(attribute(all, NDA_LLADDR)?.try_into().ok()?);
        (number(body.get(4..8)?)? == link && ip(attribute(all, NDA_DST)?)? == host).then_some(mac)
    })?;
    learnt
        .into_iter()
        .try_for_each(|mac| unset(netlink, link, mac, host).map(drop))
}

/// Makes a bridge forget the MACs that it has learnt on a port.
pub fn flush_port(netlink: &mut NetlinkSocket, port: u32) -> KernelResult<()> {
    let mut message = LinkMessage::default();
    message.header.index = port;
    message.attributes.push(LinkAttribute::LinkInfo(vec![
        LinkInfo::PortKind(InfoPortKind::Bridge),
        LinkInfo::PortData(InfoPortData::BridgePort(vec![InfoBridgePort::Flush])),
    ]));
    netlink.change(&RouteNetlinkMessage::NewLink(message), 0)
}

/// The entries of all VXLAN links that were not learnt: link, MAC and host.
pub fn get_permanent(netlink: &mut NetlinkSocket) -> KernelResult<Vec<(u32, Mac, IpAddr)>> {
    let request = RouteNetlinkMessage::GetNeighbour(message(0, None));
    netlink.dump_with(&request, permanent)
}

/// The link, the MAC and the address of a permanent entry or neighbour.
pub(super) fn permanent(body: &[u8]) -> Option<(u32, Mac, IpAddr)> {
    let state = u16::from_ne_bytes(body.get(8..10)?.try_into().ok()?);
    let all = body
        .get(NDMSG..)
        .filter(|_| state & libc::NUD_PERMANENT != 0)?;
    let mac = Mac(attribute(all, NDA_LLADDR)?.try_into().ok()?);
    Some((number(body.get(4..8)?)?, mac, ip(attribute(all, NDA_DST)?)?))
}

/// Where a bridge has seen a MAC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    pub mac: Mac,
    /// The index of the port, or the bridge's own.
    pub port: u32,
    /// The VLAN, if the bridge tells them apart.
    pub vlan: Option<VlanId>,
    /// How many seconds ago a frame of it came in; none if it was set by hand.
    pub ago: Option<u32>,
}

/// The entries in the forwarding table of a bridge: learnt, or set by hand.
pub fn get(netlink: &mut NetlinkSocket, bridge: u32) -> KernelResult<Vec<Seen>> {
    let request = RouteNetlinkMessage::GetNeighbour(message(0, None));
    netlink.dump_with(&request, |body| {
        let port = number(body.get(4..8)?)?;
        let all = body.get(NDMSG..)?;
        let master = attribute(all, NDA_MASTER).and_then(number);
        let vlan = attribute(all, NDA_VLAN).and_then(|id| id.try_into().ok());
        let state = u16::from_ne_bytes(body.get(8..10)?.try_into().ok()?);
        let times = attribute(all, NDA_CACHEINFO);
        let updated = times.and_then(|times| number(times.get(UPDATED..UPDATED + 4)?));
        let seen = Seen {
            mac: Mac(attribute(all, NDA_LLADDR)?.try_into().ok()?),
            port,
            vlan: vlan.map(u16::from_ne_bytes).and_then(VlanId::new),
            ago: updated
                .map(|ticks| ticks / TICKS)
                .filter(|_| state & SET == 0),
        };
        (master == Some(bridge) || port == bridge).then_some(seen)
    })
}

pub fn list(netlink: &mut NetlinkSocket, link: u32) -> KernelResult<Vec<IpAddr>> {
    let request = RouteNetlinkMessage::GetNeighbour(message(0, None));
    netlink.dump_with(&request, |body| {
        let index = number(body.get(4..8)?)?;
        let all = body.get(NDMSG..)?;
        let everybody = attribute(all, NDA_LLADDR)? == EVERYBODY.as_slice();
        attribute(all, NDA_DST)
            .and_then(ip)
            .filter(|_| everybody && index == link)
    })
}
