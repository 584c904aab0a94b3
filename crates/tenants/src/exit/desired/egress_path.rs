//! Resolves a tenant's exit, for each IP family, to a source address and, where needed, a link.
//!
//! An exit that names a link requires that link. One that names addresses leaves the routing to the
//! host, unless the address is on a secondary internet link. A required link gets a routing table
//! whose routes are derived from the link's own.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use netpipe_plan::router::names;
use netpipe_spec::{IfName, TenantExitSelector, escape_and_truncate};
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::link::Link;
use netpipe_sys::route::Route;

/// The maximum number of a link's routes that are copied to an exit's routing table. Packets for
/// the remaining routes go to the link's gateway.
const MAX_COPIED_ROUTES: usize = 64;

#[derive(Debug, Default)]
pub struct HostRoutingState {
    /// The host's links: at least those that an exit names, or that have an address that an exit
    /// names.
    pub links: Vec<Link>,
    pub addresses: Vec<InterfaceAddress>,
    /// The routes of the main table, followed by those of the other tables except the exits' own.
    pub routes: Vec<Route>,
    /// The index of the link through which the host itself reaches the internet: `[IPv4, IPv6]`.
    /// `None` if there is no route.
    pub default_links: [Option<u32>; 2],
}

#[derive(Debug, PartialEq, Eq)]
pub struct EgressPath {
    pub source: IpAddr,
    /// The link through which the packets must leave. `None` if the host's own routes choose the
    /// link.
    pub required_link: Option<EgressLink>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct EgressLink {
    pub link: IfName,
    /// The routes for the exit's routing table, in the order in which they can be added.
    pub routes: Vec<Route>,
    /// Whether the link is an Ethernet link that has neither a default route nor a route through a
    /// gateway.
    pub lacks_gateway: bool,
    pub has_carrier: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub enum ExitUnavailable {
    NoLink(IfName),
    Down(String),
    /// The exit's link has no usable address of this IP family.
    NoAddressOn(IfName),
    /// The exit lists no address of this IP family.
    NoAddressOfFamily,
    /// The host has none of the addresses that the exit lists for this IP family.
    AddressNotOnHost,
}

impl fmt::Display for ExitUnavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoLink(name) => write!(f, "this host has no link `{name}`"),
            Self::Down(name) => write!(f, "`{}` is down", escape_and_truncate(name)),
            Self::NoAddressOn(name) => write!(f, "`{name}` has no address of that family"),
            Self::NoAddressOfFamily => f.write_str("the exit has no address of that family"),
            Self::AddressNotOnHost => {
                f.write_str("this host has none of the exit's addresses of that family")
            }
        }
    }
}

impl HostRoutingState {
    pub(super) fn resolve_egress_path(
        &self,
        exit: &TenantExitSelector,
        ipv6: bool,
    ) -> Result<EgressPath, ExitUnavailable> {
        match exit {
            TenantExitSelector::Link(name) => self.resolve_egress_path_by_interface(name, ipv6),
            TenantExitSelector::Addresses(addresses) => {
                self.resolve_egress_path_by_source_ip(addresses, ipv6)
            }
        }
    }

    /// Returns the host's addresses that can be an exit's source. An address that is still in
    /// duplicate address detection counts, because NAT does not need to bind it.
    fn usable_addresses(&self, ipv6: bool) -> impl DoubleEndedIterator<Item = &InterfaceAddress> {
        self.addresses.iter().filter(move |address| {
            // `duplicate` means that detection has found the address on another host.
            address.ip.is_ipv6() == ipv6 && !address.link_scope && !address.duplicate
        })
    }

    fn resolve_egress_path_by_interface(
        &self,
        name: &IfName,
        ipv6: bool,
    ) -> Result<EgressPath, ExitUnavailable> {
        let is_named = |link: &&Link| {
            let mut names = link.altnames.iter().chain([&link.name]);
            names.any(|link_name| link_name == name.as_str())
        };
        let link = self
            .links
            .iter()
            .find(is_named)
            .ok_or_else(|| ExitUnavailable::NoLink(name.clone()))?;
        if !link.up {
            return Err(ExitUnavailable::Down(link.name.clone()));
        }

        let mut link_addresses =
            self.usable_addresses(ipv6).filter(|address| address.link == link.index);
        let is_deprecated = |address: &InterfaceAddress| {
            let (_, preferred_lifetime) = address.lifetimes;
            preferred_lifetime == 0
        };
        let is_private = |ip| matches!(ip, IpAddr::V6(ip) if ip.is_unique_local());
        let source = if ipv6 {
            // Avoid deprecated and private addresses. Then prefer the oldest address, which changes
            // least often. The kernel lists the newest address first.
            link_addresses
                .rev()
                .min_by_key(|address| (is_deprecated(address), is_private(address.ip.ip())))
        } else {
            link_addresses.next()
        };
        let source = source.ok_or_else(|| ExitUnavailable::NoAddressOn(name.clone()))?;

        let required_link = self
            .build_egress_routes_via_link(link, ipv6)
            .ok_or_else(|| ExitUnavailable::NoLink(name.clone()))?;
        Ok(EgressPath { source: source.ip.ip(), required_link: Some(required_link) })
    }

    /// Resolves an exit that lists source addresses, to the first of them that is on a link that is
    /// up.
    fn resolve_egress_path_by_source_ip(
        &self,
        addresses: &[IpAddr],
        ipv6: bool,
    ) -> Result<EgressPath, ExitUnavailable> {
        let sources = Vec::from_iter(addresses.iter().copied().filter(|ip| ip.is_ipv6() == ipv6));
        if sources.is_empty() {
            return Err(ExitUnavailable::NoAddressOfFamily);
        }

        // A link that is down explains the failure better than a missing address.
        let mut reason = ExitUnavailable::AddressNotOnHost;
        for source in sources {
            let Some(link) = self.find_link_with_address(source) else {
                continue;
            };
            if link.up {
                let required_link = self.egress_link_if_secondary_uplink(link, ipv6);
                return Ok(EgressPath { source, required_link });
            }
            reason = ExitUnavailable::Down(link.name.clone());
        }
        Err(reason)
    }

    /// Returns a link on which `ip` is a usable address, preferably one that is up.
    fn find_link_with_address(&self, ip: IpAddr) -> Option<&Link> {
        let has_ip = |link: &&Link| {
            let mut usable = self.usable_addresses(ip.is_ipv6());
            usable.any(|address| address.link == link.index && address.ip.ip() == ip)
        };
        let candidates = Vec::from_iter(self.links.iter().filter(has_ip));
        let up_link = candidates.iter().find(|link| link.up);
        up_link.or(candidates.first()).copied()
    }

    /// Returns `link` as the required link if it is a secondary internet link, and `None` if the
    /// host's own routes will do.
    ///
    /// A secondary link has a default route, but is not the one that the host uses. Packets with
    /// its address must leave through it, because the primary link's provider would drop them.
    fn egress_link_if_secondary_uplink(&self, link: &Link, ipv6: bool) -> Option<EgressLink> {
        let [ipv4_primary, ipv6_primary] = self.default_links;
        let primary_link = if ipv6 { ipv6_primary } else { ipv4_primary };
        let has_default_route = self.routes_on_link(link, ipv6).any(Route::is_default);
        if !has_default_route || primary_link == Some(link.index) {
            return None;
        }
        self.build_egress_routes_via_link(link, ipv6)
    }

    fn routes_on_link(&self, link: &Link, ipv6: bool) -> impl Iterator<Item = &Route> {
        let index = link.index;
        self.routes
            .iter()
            .filter(move |route| route.link == index && route.destination.is_ipv6() == ipv6)
    }

    /// Builds the routes that send a tenant's outbound traffic through `link`: copies of the link's
    /// own routes, and a default route. Returns `None` if the link's name is not a valid `IfName`.
    fn build_egress_routes_via_link(&self, link: &Link, ipv6: bool) -> Option<EgressLink> {
        let name = link.name.parse().ok()?;
        let widest_route = self.find_default_or_widest_gateway_route(link, ipv6);
        let has_gateway = widest_route.is_some_and(|route| route.gateway.is_some());
        let is_ethernet = link.hardware == libc::ARPHRD_ETHER;

        // Copy no routes for a tunnel without gateways: its default route covers all other routes.
        let mut routes = if is_ethernet || has_gateway {
            self.clone_non_default_routes_of_link(link, ipv6)
        } else {
            Vec::new()
        };

        // The table's default route uses the next hop of the link's widest route. Without such a
        // route, it sends packets straight onto the link.
        let everything = zero_length_prefix_of_family(ipv6);
        routes.push(match widest_route {
            Some(route) => build_route_with_same_next_hop(route, everything),
            None => Route::new(everything, None, link.index, None),
        });
        Some(EgressLink {
            link: name,
            routes,
            lacks_gateway: is_ethernet && widest_route.is_none(),
            has_carrier: link.carrier,
        })
    }

    /// Returns the link's default route or, failing that, its widest route through a gateway.
    fn find_default_or_widest_gateway_route(&self, link: &Link, ipv6: bool) -> Option<&Route> {
        self.routes_on_link(link, ipv6)
            .filter(|route| route.is_default() || route.gateway.is_some())
            .min_by_key(|route| route.destination.prefix())
    }

    /// Returns copies of the link's routes other than default routes, one for each destination.
    fn clone_non_default_routes_of_link(&self, link: &Link, ipv6: bool) -> Vec<Route> {
        let link_routes = self.routes_on_link(link, ipv6);
        let mut originals = Vec::from_iter(link_routes.filter(|route| !route.is_default()));
        // Put direct routes first, because a route's gateway must be reachable when it is added.
        originals.sort_by_key(|route| route.gateway.is_some());

        let mut copies: Vec<Route> = Vec::new();
        for route in originals.into_iter().take(MAX_COPIED_ROUTES) {
            // The same destination may appear with several metrics, or in several tables. Keep the
            // first.
            if copies.iter().all(|copy| copy.destination != route.destination) {
                copies.push(build_route_with_same_next_hop(route, route.destination));
            }
        }
        copies
    }
}

fn build_route_with_same_next_hop(original: &Route, destination: IpNetwork) -> Route {
    Route {
        onlink: original.onlink,
        ..Route::new(destination, original.gateway, original.link, None)
    }
}

fn zero_length_prefix_of_family(ipv6: bool) -> IpNetwork {
    let unspecified: IpAddr =
        if ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    names::build_ip_network(unspecified, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a host on which `eth0` has the default route, `eth1` has a separate gateway, `eth2`
    /// has no gateway, `eth3` is down, and `wg0` is a tunnel.
    fn sample_host_state() -> HostRoutingState {
        let link = |(index, name): (u32, &str)| Link {
            index,
            name: name.into(),
            up: name != "eth3",
            hardware: if name == "wg0" { 0 } else { libc::ARPHRD_ETHER },
            ..Link::default()
        };
        let address = |link| InterfaceAddress {
            link,
            ip: format!("10.0.{link}.2/24").parse().unwrap(),
            tentative: false,
            duplicate: false,
            prefix_route: true,
            link_scope: false,
            temporary: false,
            lifetimes: (u32::MAX, u32::MAX),
        };
        let route = |(to, via, link): (&str, &str, u32)| {
            Route::new(to.parse().unwrap(), via.parse().ok(), link, None)
        };

        let routes = [
            ("0.0.0.0/0", "10.0.1.1", 1),
            ("10.9.0.0/16", "10.0.2.9", 2),
            ("0.0.0.0/0", "10.0.2.1", 2),
            ("10.0.2.0/24", "", 2),
            ("10.0.5.0/24", "", 5),
        ];
        HostRoutingState {
            links: Vec::from_iter((1..).zip(["eth0", "eth1", "eth2", "eth3", "wg0"]).map(link)),
            addresses: Vec::from_iter((1..=5).map(address)),
            routes: routes.map(route).into(),
            default_links: [Some(1), None],
        }
    }

    /// Formats the source, and any required link with its routes. `?` marks a missing gateway.
    fn describe_egress_path(exit: &str, ipv6: bool) -> String {
        match sample_host_state().resolve_egress_path(&exit.parse().unwrap(), ipv6) {
            Err(reason) => reason.to_string(),
            Ok(EgressPath { source, required_link }) => {
                required_link.map_or(source.to_string(), |required_link| {
                    let routes = netpipe_spec::join_with_commas(&required_link.routes);
                    let gateway_marker = if required_link.lacks_gateway { "?" } else { "" };
                    format!("{source} by {}: {routes}{gateway_marker}", required_link.link)
                })
            }
        }
    }

    #[test]
    fn an_exit_resolves_to_its_source_address_and_required_link() {
        let via_eth1 =
            "10.0.2.2 by eth1: 10.0.2.0/24, 10.9.0.0/16 via 10.0.2.9, default via 10.0.2.1";
        for (exit, expected) in [
            ("192.0.2.1,10.0.4.2,10.0.1.2", "10.0.1.2"),
            ("10.0.3.2", "10.0.3.2"),
            ("10.0.2.2", via_eth1),
            ("eth1", via_eth1),
            ("eth2", "10.0.3.2 by eth2: default?"),
            ("wg0", "10.0.5.2 by wg0: default"),
            ("wg1", "this host has no link `wg1`"),
            ("eth3", "`eth3` is down"),
            ("10.0.4.2", "`eth3` is down"),
        ] {
            assert_eq!(describe_egress_path(exit, false), expected);
        }

        assert_eq!(
            describe_egress_path("10.0.1.2", true),
            ExitUnavailable::NoAddressOfFamily.to_string()
        );
        assert_eq!(
            describe_egress_path("2001:db8::1", true),
            ExitUnavailable::AddressNotOnHost.to_string()
        );
        assert!(describe_egress_path("wg0", true).starts_with("`wg0` has no address"));
    }
}
