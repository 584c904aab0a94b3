//! Reads and restores the routes of all tables, with all their attributes.
//!
//! `bridge port add --take-address` moves routes that someone else has configured, and none of
//! their attributes may get lost. Those that netpipe need not understand are kept as raw bytes.
//!
//! Some routes cannot be moved with one link. They are listed too, but marked as `shared`. That
//! depends on how a route names its next hop:
//!
//! - One link, as in `default via 10.0.0.1 dev eth0`: not shared.
//! - Several next hops (*multipath*), which may use other links: shared. The exception is an IPv6
//!   hop with the default weight and just a gateway, which is really a separate route.
//! - A *next-hop object* (`ip nexthop`), which is defined once and may serve many routes: shared.
//!   The exception is a route with one link that comes from a router advertisement.
//!
//! Source: `linux/rtnetlink.h`; `fib_table_insert` in `net/ipv4/fib_trie.c`, `fib6_add_rt2node` in
//! `net/ipv6/ip6_fib.c`.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use libc::{
    RT_TABLE_COMPAT, RTA_CACHEINFO, RTA_DST, RTA_GATEWAY, RTA_METRICS, RTA_MULTIPATH, RTA_OIF,
    RTA_PREFSRC, RTA_PRIORITY, RTA_TABLE, RTN_UNICAST, RTPROT_KERNEL, RTPROT_STATIC,
};
use netlink_packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_EXCL, Nla as _};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage};
use serde::{Deserialize, Serialize};

use super::{PreservedAttribute, preserved_attributes_to_nlas};
use crate::netlink::attribute::{AttributeReader, ip_to_bytes, parse_ip, parse_u32};
use crate::netlink::{KernelResult, NetlinkSocket};

// The layout of `struct rtmsg`.
const RTMSG_BYTES: usize = 12;
const RTM_DST_LEN_OFFSET: usize = 1;
const RTM_FLAGS_OFFSET: usize = 8;

const RTA_SRC: u16 = 2;
const RTA_FLOW: u16 = 11;
const RTA_VIA: u16 = 18;
const RTA_PREF: u16 = 20;
const RTA_ENCAP_TYPE: u16 = 21;
const RTA_ENCAP: u16 = 22;
const RTA_EXPIRES: u16 = 23;
const RTA_TTL_PROPAGATE: u16 = 26;
const RTA_NH_ID: u16 = 30;

/// The attributes that are restored without being interpreted.
const PRESERVED_ATTRIBUTES: [u16; 8] = [
    RTA_SRC,
    RTA_METRICS,
    RTA_FLOW,
    RTA_VIA,
    RTA_PREF,
    RTA_ENCAP_TYPE,
    RTA_ENCAP,
    RTA_TTL_PROPAGATE,
];

/// The index of a route's output interface, or `NO_LINK`, and the route.
type RawLinkRoute = (u32, RawRoute);

const NO_LINK: u32 = 0;

const RTPROT_BOOT: u8 = 3;
const RTPROT_RA: u8 = 9;
const RTPROT_DHCP: u8 = 16;

const RTNH_F_ONLINK: u32 = 4;
pub const MAIN_TABLE: u32 = 254;
const LOCAL_TABLE: u32 = 255;
/// The number of clock ticks per second in times that the kernel reports (`USER_HZ`).
const TICKS_PER_SECOND: u32 = 100;

/// A route with everything that is needed to add it again. It is saved as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RawRoute {
    /// The destination subnet. A prefix length of 0 means a default route.
    pub destination: IpNetwork,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub gateway: Option<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub source: Option<IpAddr>,
    pub metric: u32,
    pub table: u32,
    /// The route's protocol (RTPROT_*), which identifies the program that created it.
    pub protocol: u8,
    pub scope: u8,
    /// The route's type (RTN_*), such as unicast or blackhole.
    pub kind: u8,
    #[serde(default)]
    pub tos: u8,
    /// The length of the source prefix of a source-specific IPv6 route; otherwise 0.
    #[serde(default)]
    pub source_prefix: u8,
    /// Whether the gateway is treated as directly reachable, even though no subnet on the link
    /// contains it.
    #[serde(default)]
    pub onlink: bool,
    /// The seconds until the route expires; `None` if it never does.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub expires: Option<u32>,
    /// The route's *preserved* attributes: those of `PRESERVED_ATTRIBUTES`, such as its metrics,
    /// each as its type and its value in hexadecimal.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub kept: Vec<PreservedAttribute>,
    /// Whether the route's next hops may be shared with other interfaces, so that it cannot be
    /// moved along with one. That is so for most routes with several next hops or a next-hop
    /// object; see `MultipathNextHop::to_route` and `flag_route_if_nexthop_object_shared` for the exceptions.
    #[serde(skip, default)]
    pub shared: bool,
    /// The id of the route's next-hop object, if the route is not `shared`. It is needed to delete
    /// the route.
    #[serde(skip, default)]
    pub next_hop_id: Option<u32>,
}

impl RawRoute {
    /// Creates a static route through `gateway` in the main table. A `metric` of `None` means the
    /// kernel's default.
    pub fn new(destination: IpNetwork, gateway: IpAddr, metric: Option<u32>) -> Self {
        Self {
            destination,
            gateway: Some(gateway),
            source: None,
            metric: metric.unwrap_or(default_metric(destination)),
            table: MAIN_TABLE,
            protocol: RTPROT_STATIC,
            scope: 0,
            kind: RTN_UNICAST,
            tos: 0,
            source_prefix: 0,
            onlink: false,
            expires: None,
            kept: Vec::new(),
            shared: false,
            next_hop_id: None,
        }
    }

    pub fn from_connected_route(route: &crate::route::Route) -> Self {
        Self {
            source: route.source,
            scope: route.scope,
            ..Self::new_connected(route.destination, route.metric)
        }
    }

    /// Creates the route that the kernel adds for an address's subnet.
    pub(super) fn new_connected(subnet: IpNetwork, metric: u32) -> Self {
        Self {
            gateway: None,
            protocol: RTPROT_KERNEL,
            // `new` requires a gateway, so pass the subnet's address as a placeholder.
            // `gateway: None` above overrides it.
            ..Self::new(subnet, subnet.ip(), Some(metric))
        }
    }

    pub fn is_same(&self, other: &Self) -> bool {
        let key = |route: &Self| {
            let path = (route.destination, route.gateway, route.table);
            (path, route.metric, route.kind, route.tos)
        };
        key(self) == key(other)
    }

    /// Returns whether the route has the protocol `dhcp`, which DHCP clients such as
    /// systemd-networkd set.
    pub fn is_proto_dhcp(&self) -> bool {
        self.protocol == RTPROT_DHCP
    }

    pub fn is_proto_ra(&self) -> bool {
        self.protocol == RTPROT_RA
    }

    /// Returns whether the kernel has added this route by itself, as it does for an address's
    /// subnet.
    pub fn is_proto_kernel(&self) -> bool {
        self.protocol == RTPROT_KERNEL
    }

    /// Returns whether the kernel maintains this route automatically for an interface: a route to
    /// its local addresses, to multicast groups, or to fe80::/10.
    pub fn is_kernel_local_or_multicast(&self) -> bool {
        let is_link_scoped = match self.destination.ip() {
            IpAddr::V4(v4) => v4.is_multicast(),
            IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.is_multicast(),
        };
        self.is_proto_kernel() && (is_link_scoped || self.table == LOCAL_TABLE)
    }

    /// Returns whether this route sends packets on, as opposed to delivering them locally or
    /// dropping them.
    pub fn is_unicast(&self) -> bool {
        self.kind == RTN_UNICAST
    }

    pub fn is_default(&self) -> bool {
        self.destination.prefix() == 0
    }
}

/// Returns the metric that the kernel gives a route of this address family if none is specified.
pub(crate) fn default_metric(destination: IpNetwork) -> u32 {
    if destination.is_ipv4() { 0 } else { 1024 }
}

/// Formats the metrics in an RTA_METRICS attribute with iproute2's names (`mx_names` in
/// ip/iproute.c). Only the common metrics are shown.
fn fmt_rtax_metrics(f: &mut fmt::Formatter<'_>, metrics: &[u8]) -> fmt::Result {
    // The numbers are the kernel's `RTAX_*` constants.
    let names = [(2, "mtu"), (3, "window"), (8, "advmss"), (10, "hoplimit"), (11, "initcwnd")];
    for (kind, value) in AttributeReader(metrics) {
        let name = names.iter().find(|(named_kind, _)| *named_kind == kind);
        if let (Some((_, name)), Some(value)) = (name, parse_u32(value)) {
            write!(f, " {name} {value}")?;
        }
    }
    Ok(())
}

impl fmt::Display for RawRoute {
    /// Formats the route as arguments for `ip route add`, without the interface.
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
        if let Some(source) = self.source {
            write!(f, " src {source}")?;
        }
        if self.table != MAIN_TABLE {
            write!(f, " table {}", self.table)?;
        }
        if self.tos != 0 {
            write!(f, " tos {:#x}", self.tos)?;
        }

        match self.protocol {
            // `boot` is iproute2's default, so it is not shown.
            RTPROT_BOOT => {}
            RTPROT_KERNEL => f.write_str(" proto kernel")?,
            RTPROT_STATIC => f.write_str(" proto static")?,
            RTPROT_RA => f.write_str(" proto ra")?,
            RTPROT_DHCP => f.write_str(" proto dhcp")?,
            other => write!(f, " proto {other}")?,
        }

        let metrics = self.kept.iter().find(|(kind, _)| *kind == RTA_METRICS);
        if let Some(value) = metrics.and_then(|(_, value)| hex::decode(value).ok()) {
            fmt_rtax_metrics(f, &value)?;
        }
        if self.onlink {
            f.write_str(" onlink")?;
        }
        self.expires.map_or(Ok(()), |remaining| write!(f, " expires {remaining}"))
    }
}

/// Lists all routes in the namespace, each with the index of its output interface, or 0 if it has
/// none. A multipath route is listed once per next hop. In IPv6 those are separate routes, which
/// the kernel merely reports as one (`rt6_fill_node` in net/ipv6/route.c).
pub fn list_routes_of_all_links(netlink: &mut NetlinkSocket) -> KernelResult<Vec<RawLinkRoute>> {
    let request = RouteMessage::default();
    let routes = netlink.dump_with_parser(
        &RouteNetlinkMessage::GetRoute(request),
        parse_kernel_route_per_next_hop,
    )?;
    Ok(routes.into_iter().flatten().collect())
}

/// Parses the fixed header of a route message. The destination is a default route until the
/// attributes are parsed. Returns `None` for a cloned route, which is a learned path MTU or redirect.
fn parse_route_header(body: &[u8]) -> Option<RawRoute> {
    // The one-byte fields of `struct rtmsg`, which its flags follow.
    let [family, _, source_prefix, tos, table, protocol, scope, kind] = *body.first_chunk::<8>()?;
    let unspecified: IpAddr = match i32::from(family) {
        libc::AF_INET => Ipv4Addr::UNSPECIFIED.into(),
        libc::AF_INET6 => Ipv6Addr::UNSPECIFIED.into(),
        _ => return None,
    };
    let flags = parse_u32(body.get(RTM_FLAGS_OFFSET..RTMSG_BYTES)?)?;

    (flags & libc::RTM_F_CLONED == 0).then_some(RawRoute {
        table: table.into(),
        protocol,
        scope,
        kind,
        tos,
        source_prefix,
        onlink: flags & RTNH_F_ONLINK != 0,
        // The remaining fields start as those of a default route without a gateway, with the metric
        // 0.
        ..RawRoute::new_connected(IpNetwork::new(unspecified, 0).ok()?, 0)
    })
}

/// Parses a route message into one route for each next hop, with the index of that hop's link.
pub(super) fn parse_kernel_route_per_next_hop(body: &[u8]) -> Option<Vec<RawLinkRoute>> {
    let mut route = parse_route_header(body)?;
    let mut destination = route.destination.ip();
    // An ordinary route names its link in `RTA_OIF`. A multipath route has its links in its hops
    // instead.
    let mut output_links = Vec::new();
    let mut multipath_hops = Vec::new();

    for (kind, value) in AttributeReader(body.get(RTMSG_BYTES..)?) {
        match kind {
            RTA_DST => destination = parse_ip(value)?,
            RTA_OIF => output_links.push(parse_u32(value)?),
            RTA_GATEWAY => route.gateway = parse_ip(value),
            RTA_PREFSRC => route.source = parse_ip(value),
            RTA_PRIORITY => route.metric = parse_u32(value)?,
            // The header has one byte for the table, and this attribute has the full id.
            RTA_TABLE => route.table = parse_u32(value)?,
            RTA_NH_ID => route.next_hop_id = parse_u32(value),
            RTA_MULTIPATH => multipath_hops = parse_multipath_hops(value),
            // Only IPv6 routes expire.
            RTA_CACHEINFO => {
                route.expires = parse_secs_to_expiry(value).filter(|_| destination.is_ipv6());
            }
            kind if PRESERVED_ATTRIBUTES.contains(&kind) => {
                route.kept.push((kind, hex::encode(value)));
            }
            _ => {}
        }
    }

    route.destination = IpNetwork::new(destination, *body.get(RTM_DST_LEN_OFFSET)?).ok()?;
    flag_route_if_nexthop_object_shared(&mut route, output_links.len());
    if output_links.is_empty() && multipath_hops.is_empty() {
        // The route names no link, because it drops packets or uses a next-hop object.
        output_links.push(NO_LINK);
    }

    let single_hop_routes = output_links.into_iter().map(|link| (link, route.clone()));
    let multipath_routes = multipath_hops.iter().map(|hop| (hop.link, hop.to_route(&route)));
    Some(single_hop_routes.chain(multipath_routes).collect())
}

/// Reads `rta_expires` from a `struct rta_cacheinfo`. Returns `None` if the route never expires.
fn parse_secs_to_expiry(cache_info: &[u8]) -> Option<u32> {
    const RTA_EXPIRES_FIELD: std::ops::Range<usize> = 8..12;

    let ticks = parse_u32(cache_info.get(RTA_EXPIRES_FIELD)?)?;
    (ticks != 0).then_some(ticks / TICKS_PER_SECOND)
}

/// Sets `shared` on a route with a next-hop object, because routes of other links may use the
/// object too. A route that comes from a router advertisement and has one link is exempt.
///
/// systemd-networkd creates one object per router and uses it only for that link's routes, so such
/// a route can be recreated with a plain gateway.
fn flag_route_if_nexthop_object_shared(route: &mut RawRoute, link_count: usize) {
    let is_per_link_object = route.is_proto_ra() && link_count == 1;
    if route.next_hop_id.is_some() && !is_per_link_object {
        route.next_hop_id = None;
        route.shared = true;
    }
}

/// One of the next hops of a multipath route.
struct MultipathNextHop {
    link: u32,
    gateway: Option<IpAddr>,
    onlink: bool,
    /// Whether the hop has the default weight, and no attribute other than its gateway.
    is_plain: bool,
}

impl MultipathNextHop {
    /// Parses the first `struct rtnexthop` and its attributes, and removes them from `bytes`.
    fn take_next_rtnexthop(bytes: &mut &[u8]) -> Option<Self> {
        const RTNEXTHOP_BYTES: usize = 8;

        // The struct starts with its length in two bytes, which includes the attributes after it.
        let [length @ .., flags, weight_minus_one] = *bytes.first_chunk::<4>()?;
        let length = usize::from(u16::from_ne_bytes(length));
        let mut hop = Self {
            link: parse_u32(bytes.get(4..RTNEXTHOP_BYTES)?)?,
            gateway: None,
            onlink: u32::from(flags) & RTNH_F_ONLINK != 0,
            is_plain: weight_minus_one == 0,
        };
        for (kind, value) in AttributeReader(bytes.get(RTNEXTHOP_BYTES..length)?) {
            match kind {
                RTA_GATEWAY => hop.gateway = parse_ip(value),
                _ => hop.is_plain = false,
            }
        }

        *bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(hop)
    }

    /// Returns the part of `multipath_route` that uses this hop. The result is `shared`, so it
    /// cannot be moved with its link. The exception is an IPv6 hop with the default weight and just
    /// a gateway, which is really a separate route.
    fn to_route(&self, multipath_route: &RawRoute) -> RawRoute {
        let is_separate_route = multipath_route.destination.is_ipv6() && self.is_plain;
        RawRoute {
            gateway: self.gateway,
            onlink: self.onlink,
            shared: multipath_route.shared || !is_separate_route,
            ..multipath_route.clone()
        }
    }
}

/// Parses the next hops of `RTA_MULTIPATH`, up to the first malformed one.
fn parse_multipath_hops(mut rest: &[u8]) -> Vec<MultipathNextHop> {
    std::iter::from_fn(|| MultipathNextHop::take_next_rtnexthop(&mut rest)).collect()
}

pub(super) fn build_route_message(link: u32, route: &RawRoute) -> RouteMessage {
    let mut message = RouteMessage::default();
    let header = &mut message.header;
    header.address_family = route.destination.ip().into();
    header.destination_prefix_length = route.destination.prefix();
    header.source_prefix_length = route.source_prefix;
    header.tos = route.tos;
    // The header has one byte for the table. A larger id is carried by `RTA_TABLE` alone, which is
    // added below.
    header.table = u8::try_from(route.table).unwrap_or(RT_TABLE_COMPAT);
    header.protocol = route.protocol.into();
    header.scope = route.scope.into();
    header.kind = route.kind.into();
    if route.onlink {
        header.flags |= RouteFlags::OnLink;
    }

    let mut put = |kind, value: Vec<u8>| {
        let attribute = RouteAttribute::Other(DefaultNla::new(kind, value));
        message.attributes.push(attribute);
    };
    if !route.is_default() {
        put(RTA_DST, ip_to_bytes(route.destination.ip()));
    }
    if let Some(gateway) = route.gateway {
        put(RTA_GATEWAY, ip_to_bytes(gateway));
    }
    if let Some(source) = route.source {
        put(RTA_PREFSRC, ip_to_bytes(source));
    }
    if route.metric != 0 {
        put(RTA_PRIORITY, route.metric.to_ne_bytes().to_vec());
    }
    put(RTA_TABLE, route.table.to_ne_bytes().to_vec());
    put(RTA_OIF, link.to_ne_bytes().to_vec());

    let preserved =
        preserved_attributes_to_nlas(&route.kept, &PRESERVED_ATTRIBUTES).map(RouteAttribute::Other);
    message.attributes.extend(preserved);
    message
}

/// Adds a route. Fails with EEXIST if its table has one with the same destination and metric.
pub fn add_route(netlink: &mut NetlinkSocket, link: u32, route: &RawRoute) -> KernelResult<()> {
    add_route_with_flags(netlink, link, route, NLM_F_CREATE | NLM_F_EXCL)
}

/// Adds a route even if other interfaces have routes with the same destination and metric. In IPv4
/// the new route comes first, so it takes over their traffic without a gap. In IPv6 it comes last,
/// or becomes an additional next hop.
pub fn prepend_route(netlink: &mut NetlinkSocket, link: u32, route: &RawRoute) -> KernelResult<()> {
    add_route_with_flags(netlink, link, route, NLM_F_CREATE)
}

fn add_route_with_flags(
    netlink: &mut NetlinkSocket,
    link: u32,
    route: &RawRoute,
    flags: u16,
) -> KernelResult<()> {
    let mut message = build_route_message(link, route);
    if let Some(remaining) = route.expires {
        let value = DefaultNla::new(RTA_EXPIRES, remaining.to_ne_bytes().to_vec());
        message.attributes.push(RouteAttribute::Other(value));
    }
    netlink.send_change(&RouteNetlinkMessage::NewRoute(message), flags)
}

/// Deletes a route. Returns whether it existed.
pub fn delete_route(
    netlink: &mut NetlinkSocket,
    link: u32,
    route: &RawRoute,
) -> KernelResult<bool> {
    let mut message = build_route_message(link, route);
    if let Some(id) = route.next_hop_id {
        // Identify the route by its next-hop object alone. The kernel rejects a request that also
        // names an interface or a gateway.
        let attributes = &mut message.attributes;
        attributes.retain(|attribute| ![RTA_OIF, RTA_GATEWAY].contains(&attribute.kind()));
        let id = DefaultNla::new(RTA_NH_ID, id.to_ne_bytes().to_vec());
        attributes.push(RouteAttribute::Other(id));
    }

    netlink.delete_object(&RouteNetlinkMessage::DelRoute(message))
}

#[cfg(test)]
mod tests {
    use super::{RawRoute, build_route_message, parse_kernel_route_per_next_hop};
    use netlink_packet_core::Emitable;

    fn route_to_message_bytes(route: &RawRoute) -> Vec<u8> {
        let message = build_route_message(7, route);
        let mut bytes = Vec::new();
        message.emit(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn what_was_read_is_sent() {
        let text = r#"{"destination":"0.0.0.0/0","gateway":"10.0.0.1","source":"10.0.0.2",
            "metric":5,"table":1000,"protocol":16,"scope":0,"kind":1,"tos":16,"onlink":true,
            "kept":[[8,"0800020078050000"]]}"#;
        let route: RawRoute = serde_json::from_str(text).unwrap();

        let mut routes = parse_kernel_route_per_next_hop(&route_to_message_bytes(&route)).unwrap();
        assert_eq!(routes.pop(), Some((7, route.clone())));
        assert_eq!(
            route.to_string(),
            "default via 10.0.0.1 metric 5 src 10.0.0.2 table 1000 tos 0x10 proto dhcp mtu 1400 \
             onlink"
        );
    }

    #[test]
    fn what_is_cut_off_never_panics() {
        let route = RawRoute::new("fd02::/64".parse().unwrap(), "fd00::1".parse().unwrap(), None);
        let encoded = route_to_message_bytes(&route);
        for end in 0..encoded.len() {
            let _ = parse_kernel_route_per_next_hop(&encoded[..end]);
        }

        for malformed in [&[][..], &[0; 3], &[0; 8], &[4, 0, 0, 0, 1, 0, 0, 0, 9]] {
            let _ = super::parse_multipath_hops(malformed);
        }
    }
}
