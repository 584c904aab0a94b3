//! Neighbours that the kernel need not ask for (rtnetlink(7), ip-neighbour(8)).

use std::net::{IpAddr, Ipv6Addr};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};

use crate::netlink::{KernelResult, NetlinkSocket};
use netpipe_spec::Mac;

fn build_neighbour_message(link: u32, ip: IpAddr) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.ifindex = link;
    message.header.family = ip.into();
    message.attributes = vec![NeighbourAttribute::Destination(ip.into())];
    message
}

/// Tells the kernel the MAC of a neighbour, for good: `ip neigh replace … nud permanent`.
pub fn set_permanent(
    netlink: &mut NetlinkSocket,
    link: u32,
    ip: IpAddr,
    mac: Mac,
) -> KernelResult<()> {
    let mut message = build_neighbour_message(link, ip);
    message.header.state = NeighbourState::Permanent;
    let lladdr = NeighbourAttribute::LinkLayerAddress(mac.0.to_vec());
    message.attributes.push(lladdr);
    add_or_replace(netlink, message)
}

/// The MAC that frames for an address go to by a link, if the kernel remembers one.
pub fn find_mac(netlink: &mut NetlinkSocket, link: u32, ip: IpAddr) -> Option<Mac> {
    let asked = netlink.get_object(&RouteNetlinkMessage::GetNeighbour(build_neighbour_message(
        link, ip,
    )));
    let answers = asked.unwrap_or_default().into_iter();
    let found = answers.filter_map(|answer| match answer {
        RouteNetlinkMessage::NewNeighbour(message) => Some(message.attributes),
        _ => None,
    });
    let mac = found.flatten().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(mac) => mac.try_into().ok(),
        _ => None,
    });
    mac.map(Mac)
}

/// The permanent neighbours of all links: link, address and MAC.
pub fn list_permanent(netlink: &mut NetlinkSocket) -> KernelResult<Vec<(u32, IpAddr, Mac)>> {
    let request = RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default());
    let read = |body: &[u8]| {
        crate::fdb::parse_permanent_entry(body).map(|(link, mac, ip)| (link, ip, mac))
    };
    netlink.dump_with_parser(&request, read)
}

/// Takes away what the kernel was told of a neighbour; whether it knew.
pub fn delete(netlink: &mut NetlinkSocket, link: u32, ip: IpAddr) -> KernelResult<bool> {
    netlink.delete_object(&RouteNetlinkMessage::DelNeighbour(build_neighbour_message(
        link, ip,
    )))
}

/// Has the kernel answer on that link for an address that is on another: `ip neigh add
/// proxy` (`pndisc_is_router` in net/ipv6/ndisc.c). It goes with the link.
pub fn add_ndp_proxy(netlink: &mut NetlinkSocket, link: u32, ip: Ipv6Addr) -> KernelResult<()> {
    let mut message = build_neighbour_message(link, ip.into());
    message.header.flags = NeighbourFlags::Proxy;
    add_or_replace(netlink, message)
}

fn add_or_replace(netlink: &mut NetlinkSocket, message: NeighbourMessage) -> KernelResult<()> {
    netlink.send_change(
        &RouteNetlinkMessage::NewNeighbour(message),
        NLM_F_CREATE | NLM_F_REPLACE,
    )
}
