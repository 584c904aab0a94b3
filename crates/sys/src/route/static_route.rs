//! Static routes, including `unreachable` routes, in a namespace that netpipe owns.
//!
//! The type is small, so that a router's desired routes can be sorted and compared with the
//! kernel's; it does not preserve the attributes of other programs' routes. The desired routes name
//! their link, which may not exist yet, while the kernel's have its index; hence the type
//! parameter.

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

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct StaticRoute<L> {
    /// The gateway. This field comes first so that the route to a gateway sorts before the routes
    /// through it.
    pub via: Option<IpAddr>,
    pub to: IpNetwork,
    /// The output link; `None` for an `unreachable` route.
    pub link: Option<L>,
    /// The route's own MTU; `None` uses the link's.
    pub mtu: Option<u32>,
}

impl<L> StaticRoute<L> {
    /// Returns a copy of this route with its link identified differently, such as by index instead
    /// of by name.
    pub fn with_output_link_identifier<M>(&self, link: Option<M>) -> StaticRoute<M> {
        StaticRoute { via: self.via, to: self.to, link, mtu: self.mtu }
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

/// Lists the main table's routes with protocol `static`. Routes added by the kernel, or by a plain
/// `ip route add`, have other protocols.
pub fn list_proto_static(netlink: &mut NetlinkSocket) -> KernelResult<Vec<StaticRoute<u32>>> {
    let any_link = None;
    list_on_link(netlink, any_link)
}

/// Lists the main table's routes with protocol `static`, optionally only for one `link`.
pub fn list_on_link(
    netlink: &mut NetlinkSocket,
    link: Option<u32>,
) -> KernelResult<Vec<StaticRoute<u32>>> {
    let mut routes = list_in_all_tables(netlink, link)?;
    routes.retain(|(table, route)| *table == MAIN_TABLE && (link.is_none() || route.link == link));
    Ok(routes.into_iter().map(|(_, route)| route).collect())
}

/// Lists the routes with protocol `static` in all tables, each with its table id. `link` asks the
/// kernel to filter by link, which older kernels ignore.
pub(super) fn list_in_all_tables(
    netlink: &mut NetlinkSocket,
    link: Option<u32>,
) -> KernelResult<Vec<(u32, StaticRoute<u32>)>> {
    let mut message = RouteMessage::default();
    if let Some(link) = link {
        message.attributes.push(RouteAttribute::Oif(link));
    }
    netlink.set_strict_check(link.is_some());
    let replies = netlink.dump(&RouteNetlinkMessage::GetRoute(message));
    netlink.set_strict_check(false);

    Ok(replies?.into_iter().filter_map(parse_static_route).collect())
}

fn parse_static_route(reply: RouteNetlinkMessage) -> Option<(u32, StaticRoute<u32>)> {
    let RouteNetlinkMessage::NewRoute(mut message) = reply else {
        return None;
    };
    if message.header.protocol != RouteProtocol::Static {
        return None;
    }

    // Relabel an `unreachable` route as unicast, because `parse_route_message` accepts only unicast
    // routes.
    let is_unreachable = message.header.kind == RouteType::Unreachable;
    if is_unreachable {
        message.header.kind = RouteType::Unicast;
    }

    let (table, parsed) = route::parse_route_message(RouteNetlinkMessage::NewRoute(message))?;
    let route = StaticRoute {
        to: parsed.destination,
        link: (!is_unreachable).then_some(parsed.link),
        via: parsed.gateway,
        mtu: parsed.mtu(),
    };
    Some((table, route))
}

pub(super) fn build_route_message(route: &StaticRoute<u32>) -> RouteMessage {
    let link = route.link.unwrap_or_default();
    let mut message = route::build_route_message(&Route::new(route.to, route.via, link, None));
    // The builder makes only unicast routes, so convert its message for an `unreachable` route.
    if route.link.is_none() {
        message.header.kind = RouteType::Unreachable;
        message.header.scope = RouteScope::Universe;
        message.attributes.retain(|attribute| !matches!(attribute, RouteAttribute::Oif(_)));
    }

    if let Some(mtu) = route.mtu {
        message.attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)]));
    }
    message
}

/// Adds a route, replacing any existing route with the same destination and metric.
pub fn replace(netlink: &mut NetlinkSocket, route: &StaticRoute<u32>) -> KernelResult<()> {
    netlink.send_change(
        &RouteNetlinkMessage::NewRoute(build_route_message(route)),
        NLM_F_CREATE | NLM_F_REPLACE,
    )
}

/// Adds a route, unless a route with the same destination and metric already exists.
pub fn add_if_absent(netlink: &mut NetlinkSocket, route: &StaticRoute<u32>) -> KernelResult<()> {
    match netlink.create_object(&RouteNetlinkMessage::NewRoute(build_route_message(route))) {
        Err(error) if error.is_already_exists() => Ok(()),
        result => result,
    }
}

pub fn delete(netlink: &mut NetlinkSocket, route: &StaticRoute<u32>) -> KernelResult<bool> {
    netlink.delete_object(&RouteNetlinkMessage::DelRoute(build_route_message(route)))
}

/// Deletes the route to `to` that uses `link`, regardless of its gateway. Without a `link`, deletes
/// the `unreachable` route.
pub fn delete_by_dest_and_link(
    netlink: &mut NetlinkSocket,
    to: IpNetwork,
    link: Option<u32>,
) -> KernelResult<bool> {
    let mut message = build_route_message(&StaticRoute { via: None, to, link, mtu: None });
    // Scope `nowhere` matches a route of any scope (`fib_table_delete` in net/ipv4/fib_trie.c).
    message.header.scope = RouteScope::Nowhere;
    netlink.delete_object(&RouteNetlinkMessage::DelRoute(message))
}
