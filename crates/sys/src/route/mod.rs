//! Reads, adds and deletes routes in the main table (rtnetlink(7), ip-route(8)).
//!
//! A `Route` also describes another program's route that netpipe removes and later puts back, so it
//! can be saved as JSON, and keeps the attributes that netpipe does not interpret as raw bytes.
//!
//! Two fields have similar names. A route's *metric* is its priority, where the lowest number wins.
//! Its *metrics* (`RTA_METRICS`) are path properties, such as the MTU.

pub mod fwmark_route;
pub mod policy_routing;
pub mod route_get;
pub mod route_prefsrc;
pub mod routing_rule;
pub mod static_route;
pub mod tenant_exit_rule;

use std::fmt;
use std::net::IpAddr;
use std::rc::Rc;

use ipnetwork::IpNetwork;
use netlink_packet_core::Nla;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RoutePreference,
    RouteProtocol, RouteScope, RouteType, RouteVia,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use serde::{Deserialize, Serialize};

use crate::firewall::IpFamily;
use crate::netlink::attribute::{AttributeReader, AttributeWriter, parse_u32};
use crate::netlink::{KernelResult, NetlinkSocket};
use crate::raw_ip_config::{PreservedAttribute, default_metric, preserved_attributes_to_nlas};
use netpipe_spec::{IfName, RouteSpec};

pub(super) const MAIN_TABLE: u32 = RouteHeader::RT_TABLE_MAIN as u32;

/// The value of `Route::link` while the output link is not known.
const UNKNOWN_LINK: u32 = 0;

/// A unicast route, normally in the main table, with the attributes needed to restore it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The destination subnet. A prefix length of 0 means a default route.
    pub destination: IpNetwork,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub gateway: Option<IpAddr>,
    /// The index of the output link; 0 if it is not known, or the route has several next hops.
    pub link: u32,
    /// The route's metric. The kernel's default is 0 for IPv4 and 1024 for IPv6.
    pub metric: u32,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub source: Option<IpAddr>,
    /// The route's protocol (RTPROT_* in linux/rtnetlink.h), which identifies the program that
    /// created it.
    pub protocol: u8,
    /// How far away the destination is (`RT_SCOPE_*`): on the link itself, or anywhere.
    pub scope: u8,
    /// Whether the gateway is treated as directly reachable, even though no subnet on the link
    /// contains it.
    #[serde(default)]
    pub onlink: bool,
    /// Whether the route has several next hops or a next-hop object. netpipe does not rewrite such
    /// routes.
    #[serde(default)]
    pub multipath: bool,
    #[serde(skip_serializing_if = "is_zero", default)]
    pub tos: u8,
    /// The length of the source prefix of a source-specific IPv6 route; otherwise 0.
    #[serde(skip_serializing_if = "is_zero", default)]
    pub source_prefix: u8,
    /// The attributes that netpipe restores without interpreting them (`PRESERVED_ATTRIBUTES`),
    /// each as its type and its value in hexadecimal.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub kept: Vec<PreservedAttribute>,
}

/// A route together with its interface's name. The name is needed because the interface's index may
/// have changed by the time the route is restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceRoute {
    pub dev: IfName,
    /// The route itself. Its `link` index is looked up from `dev` when the route is added or
    /// deleted.
    #[serde(flatten)]
    pub route: Route,
}

/// The route attributes that netpipe restores without interpreting them (RTA_* in
/// linux/rtnetlink.h).
const PRESERVED_ATTRIBUTES: [u16; 7] = [
    2,  // RTA_SRC
    8,  // RTA_METRICS: mtu, initcwnd, advmss, hoplimit and so on
    11, // RTA_FLOW: realms
    20, // RTA_PREF
    21, // RTA_ENCAP_TYPE
    22, // RTA_ENCAP
    26, // RTA_TTL_PROPAGATE
];

const RTA_METRICS: u16 = 8;
const RTAX_MTU: u16 = 2;
const RTAX_ADVMSS: u16 = 8;

fn is_zero(number: &u8) -> bool {
    *number == 0
}

impl Route {
    /// Creates a static route. Without a `metric`, it gets the kernel's default.
    pub fn new(
        destination: IpNetwork,
        gateway: Option<IpAddr>,
        link: u32,
        metric: Option<u32>,
    ) -> Self {
        // An IPv4 route without a gateway has link scope (`scope` in ip-route(8)).
        let on_link = gateway.is_none() && destination.is_ipv4();
        let scope = if on_link { RouteScope::Link } else { RouteScope::Universe };

        Self {
            destination,
            gateway,
            link,
            metric: metric.unwrap_or(default_metric(destination)),
            source: None,
            protocol: RouteProtocol::Static.into(),
            scope: scope.into(),
            onlink: false,
            multipath: false,
            tos: 0,
            source_prefix: 0,
            kept: Vec::new(),
        }
    }

    /// Creates the route that the kernel adds for an address's subnet. Returns `None` for a /32 or
    /// /128 address, which has no subnet.
    fn new_connected(address: IpNetwork) -> Option<Self> {
        /// The default metric of an IPv6 subnet route (net/ip6_route.h).
        const IP6_RT_PRIO_ADDRCONF: u32 = 256;

        let subnet = IpNetwork::new(address.network(), address.prefix()).ok()?;
        let is_single_address = address == IpNetwork::from(address.ip());
        if is_single_address {
            return None;
        }

        // The kernel's IPv4 route has the address as its preferred source, and the default metric.
        // Its IPv6 route has no source, and a special metric.
        let (source, metric) = match address.ip() {
            ip @ IpAddr::V4(_) => (Some(ip), None),
            IpAddr::V6(_) => (None, Some(IP6_RT_PRIO_ADDRCONF)),
        };
        Some(Self {
            source,
            protocol: RouteProtocol::Kernel.into(),
            ..Self::new(subnet, None, UNKNOWN_LINK, metric)
        })
    }

    pub fn is_proto_kernel(&self) -> bool {
        self.protocol == u8::from(RouteProtocol::Kernel)
    }

    /// Returns whether two routes agree in the settings of a `RouteSpec`: destination, gateway,
    /// metric, MTU and advertised MSS.
    pub fn is_same_as(&self, other: &Self) -> bool {
        self.destination == other.destination
            && self.gateway == other.gateway
            && self.metric == other.metric
            && self.mtu() == other.mtu()
            && self.rtax_metric_value(RTAX_ADVMSS) == other.rtax_metric_value(RTAX_ADVMSS)
    }

    pub fn is_default(&self) -> bool {
        self.destination.prefix() == 0
    }

    /// Decodes one `RTAX_*` value from the preserved `RTA_METRICS` attribute.
    fn rtax_metric_value(&self, rtax_kind: u16) -> Option<u32> {
        let (_, hex) = self.kept.iter().find(|(kind, _)| *kind == RTA_METRICS)?;
        let metrics = hex::decode(hex).ok()?;
        parse_u32(AttributeReader(&metrics).find(rtax_kind)?)
    }

    pub(super) fn mtu(&self) -> Option<u32> {
        self.rtax_metric_value(RTAX_MTU)
    }

    /// Formats the route's `mtu` and `advmss` options as `ip route` takes them, each with a leading
    /// space.
    pub fn format_mtu_and_advmss(&self) -> String {
        [(RTAX_MTU, "mtu"), (RTAX_ADVMSS, "advmss")]
            .into_iter()
            .filter_map(|(kind, keyword)| {
                Some(format!(" {keyword} {}", self.rtax_metric_value(kind)?))
            })
            .collect()
    }
}

/// Converts a route specification, leaving the link index 0 because it is not known yet.
impl From<RouteSpec> for Route {
    fn from(spec: RouteSpec) -> Self {
        let mut route = Self::new(spec.destination, spec.via, UNKNOWN_LINK, spec.metric);

        // A `Route` has no fields for the MTU and MSS, so encode them as the kernel would report
        // them.
        let mut metrics = AttributeWriter::default();
        for (kind, size) in [(RTAX_MTU, spec.mtu), (RTAX_ADVMSS, spec.advmss)] {
            if let Some(size) = size {
                metrics.put(kind, &u32::from(size).to_ne_bytes());
            }
        }
        if !metrics.0.is_empty() {
            route.kept.push((RTA_METRICS, hex::encode(&metrics.0)));
        }
        route
    }
}

/// Returns the subnet routes that the kernel adds for these addresses on a link that is up,
/// omitting subnets that already have a route in `existing`.
pub fn missing_connected_routes(
    addresses: impl Iterator<Item = IpNetwork>,
    existing: &[Route],
) -> Vec<Route> {
    let mut missing: Vec<Route> = Vec::new();
    for route in addresses.filter_map(Route::new_connected) {
        let has_route =
            existing.iter().chain(&missing).any(|other| other.destination == route.destination);
        if !has_route {
            missing.push(route);
        }
    }
    missing
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_default() {
            f.write_str("default")?;
        } else {
            write!(f, "{}", self.destination)?;
        }
        if let Some(gateway) = self.gateway {
            write!(f, " via {gateway}")?;
        }
        if self.metric != default_metric(self.destination) {
            write!(f, " metric {}", self.metric)?;
        }
        Ok(())
    }
}

/// Lists the unicast routes of the main table, in both families.
pub fn list_main_table(netlink: &mut NetlinkSocket) -> KernelResult<Vec<Route>> {
    dump_main_table(netlink).map(Rc::unwrap_or_clone)
}

/// Lists the routes of [`list_main_table`] that leave through the link with index `link`.
pub fn list_on_link(netlink: &mut NetlinkSocket, link: u32) -> KernelResult<Vec<Route>> {
    let routes = dump_main_table(netlink)?;
    Ok(routes.iter().filter(|route| route.link == link).cloned().collect())
}

fn dump_main_table(netlink: &mut NetlinkSocket) -> KernelResult<Rc<Vec<Route>>> {
    netlink.dump_or_reuse_thread_snapshot("routes", |netlink| {
        let replies = netlink.dump(&RouteNetlinkMessage::GetRoute(RouteMessage::default()))?;
        Ok(Vec::from_iter(replies.into_iter().filter_map(parse_main_table_route)))
    })
}

/// Lists the destinations of the unicast routes in all tables.
pub fn list_destinations_in_all_tables(
    netlink: &mut NetlinkSocket,
) -> KernelResult<Vec<IpNetwork>> {
    let replies = netlink.dump(&RouteNetlinkMessage::GetRoute(RouteMessage::default()))?;
    let routes = replies.into_iter().filter_map(parse_route_message);
    Ok(routes.map(|(_, route)| route.destination).collect())
}

/// Lists the main table's routes of one family. The kernel is asked to omit the other tables, such
/// as `local`, which has a route for each of the host's addresses.
pub fn list_by_family(netlink: &mut NetlinkSocket, family: IpFamily) -> KernelResult<Vec<Route>> {
    let table = match family {
        IpFamily::V4 => "IPv4 routes",
        IpFamily::V6 => "IPv6 routes",
    };
    let routes = netlink.dump_or_reuse_thread_snapshot(table, |netlink| {
        dump_main_table_of_ip_family(netlink, family)
    });
    routes.map(Rc::unwrap_or_clone)
}

fn dump_main_table_of_ip_family(
    netlink: &mut NetlinkSocket,
    family: IpFamily,
) -> KernelResult<Vec<Route>> {
    let mut message = RouteMessage::default();
    message.header.table = RouteHeader::RT_TABLE_MAIN;
    message.header.address_family = match family {
        IpFamily::V4 => AddressFamily::Inet,
        IpFamily::V6 => AddressFamily::Inet6,
    };

    // The kernel filters the dump by table only while strict checking is on.
    netlink.set_strict_check(true);
    let replies = netlink.dump(&RouteNetlinkMessage::GetRoute(message));
    netlink.set_strict_check(false);
    let routes = match replies {
        // The kernel creates the table only when its first route is added.
        Err(error) if error.is_not_found() => return Ok(Vec::new()),
        replies => replies?.into_iter().filter_map(parse_main_table_route),
    };

    // A kernel without support for the requested family returns the routes of all other families.
    Ok(routes.filter(|route| IpFamily::from_ip(route.destination.ip()) == family).collect())
}

/// Adds a route to the main table. Fails with EEXIST if it already exists.
pub fn add(netlink: &mut NetlinkSocket, route: &Route) -> KernelResult<()> {
    netlink.create_object(&RouteNetlinkMessage::NewRoute(build_route_message(route)))
}

/// Deletes a route from the main table. Returns whether it existed.
pub fn delete(netlink: &mut NetlinkSocket, route: &Route) -> KernelResult<bool> {
    netlink.delete_object(&RouteNetlinkMessage::DelRoute(build_route_message(route)))
}

fn parse_main_table_route(reply: RouteNetlinkMessage) -> Option<Route> {
    let (table, route) = parse_route_message(reply)?;
    (table == MAIN_TABLE).then_some(route)
}

pub(super) fn route_address_to_ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(v4) => Some((*v4).into()),
        RouteAddress::Inet6(v6) => Some((*v6).into()),
        _ => None,
    }
}

/// Converts a route message's header into a default route without attributes. Returns `None` unless
/// it is an IPv4 or IPv6 unicast route.
///
/// A dump also has the path MTUs and redirects that the kernel has learned, as cloned routes
/// (`dump_exceptions` in net/ipv4/fib_frontend.c). They expire, and belong to no table.
fn header_to_route(header: &RouteHeader) -> Option<Route> {
    if header.kind != RouteType::Unicast || header.flags.contains(RouteFlags::Cloned) {
        return None;
    }

    let unspecified: IpAddr = match header.address_family {
        AddressFamily::Inet => std::net::Ipv4Addr::UNSPECIFIED.into(),
        AddressFamily::Inet6 => std::net::Ipv6Addr::UNSPECIFIED.into(),
        _ => return None,
    };
    let any_destination = IpNetwork::new(unspecified, 0).ok()?;
    Some(Route {
        // The kernel omits the metric's attribute if it is 0.
        metric: 0,
        protocol: header.protocol.into(),
        scope: header.scope.into(),
        onlink: header.flags.contains(RouteFlags::OnLink),
        tos: header.tos,
        source_prefix: header.source_prefix_length,
        ..Route::new(any_destination, None, UNKNOWN_LINK, None)
    })
}

/// Parses a unicast route, and returns it with the id of its table.
pub(super) fn parse_route_message(reply: RouteNetlinkMessage) -> Option<(u32, Route)> {
    let RouteNetlinkMessage::NewRoute(message) = reply else {
        return None;
    };

    let header = &message.header;
    let mut table = u32::from(header.table);
    let mut route = header_to_route(header)?;
    let mut destination = route.destination.ip();

    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(address) => destination = route_address_to_ip(address)?,
            RouteAttribute::Gateway(address) => route.gateway = route_address_to_ip(address),
            // `Via` is the IPv6 gateway of an IPv4 route.
            RouteAttribute::Via(RouteVia::Inet6(v6)) => route.gateway = Some((*v6).into()),
            RouteAttribute::PrefSource(address) => route.source = route_address_to_ip(address),
            RouteAttribute::Oif(index) => route.link = *index,
            RouteAttribute::Priority(metric) => route.metric = *metric,
            // The header has one byte for the table, and this attribute has the full id.
            RouteAttribute::Table(number) => table = *number,
            RouteAttribute::MultiPath(_) | RouteAttribute::NhId(_) => route.multipath = true,
            // Medium is the default preference of an IPv6 route, so it need not be preserved.
            RouteAttribute::Preference(RoutePreference::Medium) => {}
            other if PRESERVED_ATTRIBUTES.contains(&other.kind_bare()) => {
                // The netlink-packet-route crate has already parsed the attribute, so turn it back
                // into bytes.
                let mut bytes = Vec::new();
                if other.emit(&mut bytes).is_ok() {
                    let encoded = AttributeReader(&bytes);
                    route.kept.extend(encoded.map(|(kind, value)| (kind, hex::encode(value))));
                }
            }
            _ => {}
        }
    }

    // The prefix length is in the header. A default route has no destination attribute, and keeps
    // the unspecified address.
    route.destination = IpNetwork::new(destination, header.destination_prefix_length).ok()?;
    Some((table, route))
}

fn build_route_header(route: &Route) -> RouteHeader {
    let mut header = RouteHeader::default();
    header.address_family = route.destination.ip().into();
    header.destination_prefix_length = route.destination.prefix();
    header.source_prefix_length = route.source_prefix;
    header.table = RouteHeader::RT_TABLE_MAIN;
    header.kind = RouteType::Unicast;
    header.protocol = route.protocol.into();
    header.scope = route.scope.into();
    header.tos = route.tos;
    header.flags.set(RouteFlags::OnLink, route.onlink);
    header
}

pub(super) fn build_route_message(route: &Route) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header = build_route_header(route);

    let is_ipv4 = route.destination.is_ipv4();
    let attributes = &mut message.attributes;
    if !route.is_default() {
        attributes.push(RouteAttribute::Destination(route.destination.ip().into()));
    }
    match route.gateway {
        // An IPv4 route can have an IPv6 gateway, which needs the attribute `RTA_VIA` because
        // `RTA_GATEWAY` has no address family.
        Some(IpAddr::V6(v6)) if is_ipv4 => {
            attributes.push(RouteAttribute::Via(RouteVia::Inet6(v6)));
        }
        Some(ip) => attributes.push(RouteAttribute::Gateway(ip.into())),
        None => {}
    }
    if let Some(source) = route.source {
        attributes.push(RouteAttribute::PrefSource(source.into()));
    }
    if route.metric != 0 {
        attributes.push(RouteAttribute::Priority(route.metric));
    }

    attributes.push(RouteAttribute::Oif(route.link));
    attributes.extend(
        preserved_attributes_to_nlas(&route.kept, &PRESERVED_ATTRIBUTES).map(RouteAttribute::Other),
    );
    message
}

/// Sets a route message's table. Uses an attribute, because the table id may not fit into the
/// header's single byte.
pub(super) fn message_with_table_id(mut message: RouteMessage, table: u32) -> RouteMessage {
    message.header.table = RouteHeader::RT_TABLE_UNSPEC;
    message.attributes.push(RouteAttribute::Table(table));
    message
}

#[cfg(test)]
mod tests {
    use super::{RTA_METRICS, Route, build_route_message, parse_route_message};
    use netlink_packet_core::{Emitable as _, Parseable as _};
    use netlink_packet_route::RouteNetlinkMessage;
    use netlink_packet_route::route::{RouteAttribute, RouteMessage};

    #[test]
    fn an_encapsulation_with_the_nested_flag_is_preserved() {
        let mut route = Route::new("10.1.0.0/16".parse().unwrap(), None, 1, None);
        // `encap xfrm if_id 7`
        route.kept = vec![(21, "0a00".into()), (22, "0800010007000000".into())];
        let mut body = Vec::new();
        build_route_message(&route).emit(&mut body).unwrap();

        let reply = RouteNetlinkMessage::NewRoute(RouteMessage::parse(&body[..]).unwrap());
        assert_eq!(parse_route_message(reply).unwrap().1, route);
    }

    #[test]
    fn only_well_formed_preserved_attributes_are_sent() {
        let mut route = Route::new("0.0.0.0/0".parse().unwrap(), None, 1, None);
        let base_attribute_count = build_route_message(&route).attributes.len();
        // Three values that are not hexadecimal, and a type that is not preserved.
        let invalid_attributes = [
            (RTA_METRICS, "zz"),
            (RTA_METRICS, "+f"),
            (RTA_METRICS, "\u{e9}"),
            (libc::RTA_OIF, "01000000"),
        ];
        for (kind, value) in invalid_attributes {
            route.kept = vec![(kind, value.into())];
            assert_eq!(
                build_route_message(&route).attributes.len(),
                base_attribute_count,
                "{kind} {value}"
            );
        }

        let mtu_1400 = "0800020078050000";
        route.kept = vec![(RTA_METRICS, mtu_1400.into())];
        let text = serde_json::to_string(&route).unwrap();
        assert_eq!(serde_json::from_str::<Route>(&text).unwrap(), route);
        let attributes = build_route_message(&route).attributes;
        assert!(matches!(attributes.last(), Some(RouteAttribute::Other(_))));
    }
}
