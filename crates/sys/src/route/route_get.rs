//! Asks the kernel which route a packet would take, like `ip route get` (ip-route(8)).
//!
//! Working that out from a list of routes would miss routing rules and learned path MTUs.

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteType,
};
use nix::errno::Errno;

use crate::netlink::{KernelResult, NetlinkSocket};
use crate::route::route_address_to_ip;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RouteLookupResult {
    pub link: u32,
    /// The source address that the kernel would choose by default.
    pub source: Option<IpAddr>,
    pub gateway: Option<IpAddr>,
    /// The route's own MTU, if it has one: either configured, or learned by path MTU discovery.
    pub mtu: Option<u32>,
    /// Whether the destination is a local or anycast address of this namespace.
    pub is_local: bool,
}

impl RouteLookupResult {
    /// Returns the largest packet that the route carries over a link with the MTU `link_mtu`.
    pub const fn path_mtu(&self, link_mtu: u32) -> u32 {
        match self.mtu {
            Some(mtu) if mtu < link_mtu => mtu,
            _ => link_mtu,
        }
    }
}

/// Looks up the route to `destination`, restricted to the interface `link` if given.
///
/// # Errors
/// ENETUNREACH or EHOSTUNREACH if there is no route, or any other kernel error.
pub fn lookup_route_to_ip(
    netlink: &mut NetlinkSocket,
    destination: IpAddr,
    link: Option<u32>,
) -> KernelResult<RouteLookupResult> {
    send_lookup(netlink, build_lookup(destination), link)
}

/// Looks up the route of packets to `destination` that have the address `source`, if one is given.
pub fn lookup_route_from_ip(
    netlink: &mut NetlinkSocket,
    source: Option<IpAddr>,
    destination: IpAddr,
) -> KernelResult<RouteLookupResult> {
    send_lookup(netlink, build_route_get_request_with_source(source, destination), None)
}

/// Lists the interfaces of all next hops of a multipath route, of which a lookup returns only one.
/// The list is empty for any other route.
pub fn list_multipath_next_hop_ifindexes(
    netlink: &mut NetlinkSocket,
    source: Option<IpAddr>,
    destination: IpAddr,
) -> KernelResult<Vec<u32>> {
    let mut message = build_route_get_request_with_source(source, destination);
    message.header.flags = RouteFlags::FibMatch;

    let mut links = Vec::new();
    for reply in netlink.get_object(&RouteNetlinkMessage::GetRoute(message))? {
        let RouteNetlinkMessage::NewRoute(route) = reply else {
            continue;
        };
        for attribute in route.attributes {
            if let RouteAttribute::MultiPath(hops) = attribute {
                links.extend(hops.iter().map(|hop| hop.interface_index));
            }
        }
    }
    Ok(links)
}

fn build_route_get_request_with_source(
    source: Option<IpAddr>,
    destination: IpAddr,
) -> RouteMessage {
    let mut message = build_lookup(destination);
    if let Some(source) = source {
        message.header.source_prefix_length = message.header.destination_prefix_length;
        message.attributes.push(RouteAttribute::Source(source.into()));
    }
    message
}

fn build_lookup(destination: IpAddr) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = destination.into();
    message.header.destination_prefix_length = if destination.is_ipv4() { 32 } else { 128 };
    message.attributes = vec![RouteAttribute::Destination(destination.into())];
    message
}

fn send_lookup(
    netlink: &mut NetlinkSocket,
    mut message: RouteMessage,
    link: Option<u32>,
) -> KernelResult<RouteLookupResult> {
    if let Some(link) = link {
        message.attributes.push(RouteAttribute::Oif(link));
    }

    let replies = netlink.get_object(&RouteNetlinkMessage::GetRoute(message))?;
    let result = replies.into_iter().find_map(|reply| match reply {
        RouteNetlinkMessage::NewRoute(message) => Some(parse_route_reply(&message)),
        _ => None,
    });
    result.flatten().ok_or_else(|| Errno::ENETUNREACH.into())
}

/// Parses the reply to a route lookup. Returns `None` for a broadcast route, and for a route that
/// drops packets, such as the `unreachable` route with which IPv6 replies.
fn parse_route_reply(message: &RouteMessage) -> Option<RouteLookupResult> {
    let is_local = [RouteType::Local, RouteType::Anycast].contains(&message.header.kind);
    let is_reachable =
        is_local || [RouteType::Unicast, RouteType::Multicast].contains(&message.header.kind);
    let mut result = RouteLookupResult { is_local, ..RouteLookupResult::default() };

    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Oif(index) => result.link = *index,
            RouteAttribute::PrefSource(address) => result.source = route_address_to_ip(address),
            RouteAttribute::Gateway(address) => result.gateway = route_address_to_ip(address),
            RouteAttribute::Metrics(metrics) => {
                result.mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(mtu) if *mtu > 0 => Some(*mtu),
                    _ => None,
                });
            }
            _ => {}
        }
    }

    (is_reachable && result.link != 0).then_some(result)
}
