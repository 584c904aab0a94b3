//! By which way a packet would leave this host (ip-route(8), `ip route get`).

use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteMetric, RouteType};
use nix::errno::Errno;

use crate::netlink::{KernelResult, NetlinkSocket};
use crate::route::route_address_to_ip;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RouteLookupResult {
    pub link: u32,
    /// The address it leaves with, if nothing else is asked for.
    pub source: Option<IpAddr>,
    pub gateway: Option<IpAddr>,
    /// The MTU of the route itself, where it has one: set by hand, or learnt on the way.
    pub mtu: Option<u32>,
    pub is_own: bool,
}

/// The way to an address, by a given interface if one is named.
///
/// # Errors
/// ENETUNREACH or EHOSTUNREACH if there is none, or another refusal.
pub fn lookup_route_to_ip(
    netlink: &mut NetlinkSocket,
    to: IpAddr,
    link: Option<u32>,
) -> KernelResult<RouteLookupResult> {
    let mut message = RouteMessage::default();
    message.header.address_family = to.into();
    message.header.destination_prefix_length = if to.is_ipv4() { 32 } else { 128 };
    message.attributes = vec![RouteAttribute::Destination(to.into())];
    message.attributes.extend(link.map(RouteAttribute::Oif));
    let answers = netlink.get_object(&RouteNetlinkMessage::GetRoute(message))?;
    let found = answers.into_iter().find_map(|answer| match answer {
        RouteNetlinkMessage::NewRoute(message) => Some(parse_route_reply(&message)),
        _ => None,
    });
    found.flatten().ok_or_else(|| Errno::ENETUNREACH.into())
}

/// None of a route that lets nothing pass: IPv6 answers with one of type unreachable.
fn parse_route_reply(message: &RouteMessage) -> Option<RouteLookupResult> {
    let own = [RouteType::Local, RouteType::Anycast].contains(&message.header.kind);
    let passes = own || [RouteType::Unicast, RouteType::Multicast].contains(&message.header.kind);
    let mut way = RouteLookupResult {
        is_own: own,
        ..RouteLookupResult::default()
    };
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Oif(index) => way.link = *index,
            RouteAttribute::PrefSource(address) => way.source = route_address_to_ip(address),
            RouteAttribute::Gateway(address) => way.gateway = route_address_to_ip(address),
            RouteAttribute::Metrics(metrics) => {
                way.mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(mtu) if *mtu > 0 => Some(*mtu),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    Some(way).filter(|way| passes && way.link != 0)
}
