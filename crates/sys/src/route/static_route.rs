//! The static routes of a namespace that is netpipe's own, unreachable ones included.

use std::fmt;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{
    RouteAttribute, RouteMessage, RouteMetric, RouteProtocol, RouteScope, RouteType,
};

use crate::netlink::{KernelResult, NetlinkSocket};
use crate::route::{self, MAIN_TABLE, Route};

/// A route of the main table. `L` names its link: an index, or a name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StaticRoute<L> {
    /// First, so that the route to a gateway is ordered before those through it.
    pub via: Option<IpAddr>,
    pub to: IpNetwork,
    /// None if the destination is unreachable.
    pub link: Option<L>,
    /// If it is lower than that of the link.
    pub mtu: Option<u32>,
}

impl<L> StaticRoute<L> {
    /// The same with its link named in another way.
    pub fn with_link<M>(&self, link: Option<M>) -> StaticRoute<M> {
        let to = self.to;
        let via = self.via;
        let mtu = self.mtu;
        StaticRoute { via, to, link, mtu }
    }
}

impl<L: fmt::Display> fmt::Display for StaticRoute<L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.link, self.via) {
            (None, _) => write!(f, "unreachable {}", self.to),
            (Some(link), None) => write!(f, "{} dev {link}", self.to),
            (Some(link), Some(via)) => write!(f, "{} via {via} dev {link}", self.to),
        }?;
        self.mtu.map_or(Ok(()), |mtu| write!(f, " mtu {mtu}"))
    }
}

/// Those of the protocol `static`. The kernel's own have another, and so have those of `ip route add`.
pub fn list_proto_static(netlink: &mut NetlinkSocket) -> KernelResult<Vec<StaticRoute<u32>>> {
    list_on_link(netlink, None)
}

/// The same, or only those of one link.
pub fn list_on_link(
    netlink: &mut NetlinkSocket,
    link: Option<u32>,
) -> KernelResult<Vec<StaticRoute<u32>>> {
    let mut all = list_in_all_tables(netlink, link)?;
    all.retain(|(table, route)| *table == MAIN_TABLE && (link.is_none() || route.link == link));
    Ok(all.into_iter().map(|(_, route)| route).collect())
}

/// The same of all tables, each with its table.
pub(super) fn list_in_all_tables(
    netlink: &mut NetlinkSocket,
    link: Option<u32>,
) -> KernelResult<Vec<(u32, StaticRoute<u32>)>> {
    let mut message = RouteMessage::default();
    message.attributes.extend(link.map(RouteAttribute::Oif));
    netlink.set_strict_check(link.is_some());
    let answers = netlink.dump(&RouteNetlinkMessage::GetRoute(message));
    netlink.set_strict_check(false);
    let read = |answer| {
        let RouteNetlinkMessage::NewRoute(mut message) = answer else {
            return None;
        };
        let is_static = message.header.protocol == RouteProtocol::Static;
        let is_unreachable = message.header.kind == RouteType::Unreachable;
        if is_unreachable {
            message.header.kind = RouteType::Unicast;
        }
        let (table, found) = route::parse_route_message(RouteNetlinkMessage::NewRoute(message))?;
        let route = StaticRoute {
            to: found.destination,
            link: Some(found.link).filter(|_| !is_unreachable),
            via: found.gateway,
            mtu: found.mtu(),
        };
        is_static.then_some((table, route))
    };
    Ok(answers?.into_iter().filter_map(read).collect())
}

pub(super) fn build_route_message(wanted: &StaticRoute<u32>) -> RouteMessage {
    let link = wanted.link.unwrap_or_default();
    let mut message = route::build_route_message(&Route::new(wanted.to, wanted.via, link, None));
    if wanted.link.is_none() {
        (message.header.kind, message.header.scope) =
            (RouteType::Unreachable, RouteScope::Universe);
        message
            .attributes
            .retain(|one| !matches!(one, RouteAttribute::Oif(_)));
    }
    let metrics = wanted.mtu.map(|mtu| vec![RouteMetric::Mtu(mtu)]);
    message
        .attributes
        .extend(metrics.map(RouteAttribute::Metrics));
    message
}

/// Adds a route in the place of any other to its destination.
pub fn replace(netlink: &mut NetlinkSocket, route: &StaticRoute<u32>) -> KernelResult<()> {
    netlink.send_change(
        &RouteNetlinkMessage::NewRoute(build_route_message(route)),
        NLM_F_CREATE | NLM_F_REPLACE,
    )
}

/// Adds a route, unless its destination has one.
pub fn add_if_absent(netlink: &mut NetlinkSocket, route: &StaticRoute<u32>) -> KernelResult<()> {
    match netlink.create_object(&RouteNetlinkMessage::NewRoute(build_route_message(route))) {
        Err(error) if error.is_already_exists() => Ok(()),
        done => done,
    }
}

pub fn delete(netlink: &mut NetlinkSocket, route: &StaticRoute<u32>) -> KernelResult<bool> {
    netlink.delete_object(&RouteNetlinkMessage::DelRoute(build_route_message(route)))
}

/// Deletes the route to a destination if it leaves by that link, whatever its next hop.
pub fn delete_by_dest_and_link(
    netlink: &mut NetlinkSocket,
    to: IpNetwork,
    link: Option<u32>,
) -> KernelResult<bool> {
    let via = None;
    let mtu = None;
    let mut message = build_route_message(&StaticRoute { via, to, link, mtu });
    // It stands for any scope (`fib_table_delete` in net/ipv4/fib_trie.c).
    message.header.scope = RouteScope::NoWhere;
    netlink.delete_object(&RouteNetlinkMessage::DelRoute(message))
}
