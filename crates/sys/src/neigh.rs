//! Manages entries in the kernel's ARP and NDP neighbour tables (rtnetlink(7), ip-neighbour(8)).
//!
//! Each `link` is an interface index in the namespace of the netlink socket.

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

/// Sets a permanent neighbour entry, like `ip neigh replace … nud permanent`.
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

/// Returns the MAC that the neighbour table has for `ip` on this link. Returns `None` if it has
/// none, or if the request fails.
pub fn find_mac(netlink: &mut NetlinkSocket, link: u32, ip: IpAddr) -> Option<Mac> {
    let request = RouteNetlinkMessage::GetNeighbour(build_neighbour_message(link, ip));
    let replies = netlink.get_object(&request).unwrap_or_default();

    replies.into_iter().find_map(parse_mac)
}

fn parse_mac(reply: RouteNetlinkMessage) -> Option<Mac> {
    let RouteNetlinkMessage::NewNeighbour(message) = reply else {
        return None;
    };
    message.attributes.into_iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(bytes) => bytes.try_into().ok().map(Mac),
        _ => None,
    })
}

/// Lists the permanent neighbour entries of all links, as link index, IP address and MAC.
pub fn list_permanent(netlink: &mut NetlinkSocket) -> KernelResult<Vec<(u32, IpAddr, Mac)>> {
    let request = RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default());
    let parse_entry = |body: &[u8]| {
        crate::fdb::parse_permanent_entry(body).map(|(link, mac, ip)| (link, ip, mac))
    };
    netlink.dump_with_parser(&request, parse_entry)
}

/// Lists the neighbours that the kernel has asked for, with or without success, as link index and IP address.
pub fn list_dynamic(netlink: &mut NetlinkSocket) -> KernelResult<Vec<(u32, IpAddr)>> {
    let request = RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default());
    netlink.dump_with_parser(&request, crate::fdb::parse_non_static_neighbour)
}

/// Deletes a neighbour entry. Returns whether the entry existed.
pub fn delete(netlink: &mut NetlinkSocket, link: u32, ip: IpAddr) -> KernelResult<bool> {
    netlink.delete_object(&RouteNetlinkMessage::DelNeighbour(build_neighbour_message(link, ip)))
}

/// Adds a proxy entry, like `ip neigh add proxy`. If `proxy_ndp` and forwarding are enabled, the
/// kernel then answers neighbour solicitations for `ip` on `link` (`pndisc_is_router` in
/// net/ipv6/ndisc.c). The entry is deleted with the link.
pub fn add_ndp_proxy(netlink: &mut NetlinkSocket, link: u32, ip: Ipv6Addr) -> KernelResult<()> {
    let mut message = build_neighbour_message(link, ip.into());
    message.header.flags = NeighbourFlags::Proxy;
    add_or_replace(netlink, message)
}

fn add_or_replace(netlink: &mut NetlinkSocket, message: NeighbourMessage) -> KernelResult<()> {
    netlink.send_change(&RouteNetlinkMessage::NewNeighbour(message), NLM_F_CREATE | NLM_F_REPLACE)
}
