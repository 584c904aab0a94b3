//! Keeps a new address of the host from taking the packets for its LAN, a gateway or a route.
//!
//! The kernel adds a route to the address's subnet, which wins against every wider route.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use netpipe_base::{Error, Result, command, escape_and_truncate};
use netpipe_context::Context;
use netpipe_context::links::{self, has_owner_mark};
use netpipe_plan::router::names::build_ip_network;
use netpipe_spec::IfName;
use netpipe_sys::link::Link;
use netpipe_sys::route::Route;

/// A route with a shorter prefix is a default route, or part of a VPN's split default route.
pub const MIN_NON_DEFAULT_PREFIX_LEN: u8 = 8;

/// The private and link-local ranges. A route to a whole one does not say which subnets are in use.
const SUMMARY_RANGES: [(IpAddr, u8); 6] = [
    (IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 8),
    (IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    (IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16),
    (IpAddr::V4(Ipv4Addr::new(172, 16, 0, 0)), 12),
    (IpAddr::V4(Ipv4Addr::new(192, 168, 0, 0)), 16),
    (IpAddr::V6(Ipv6Addr::from_bits(0xfd00 << 112)), 8),
];

/// A host with a single /64 gives its containers a part of at most this size.
const MIN_IPV6_PART_PREFIX_LEN: u8 = 80;

/// The metric of an IPv6 address's route (`IP6_RT_PRIO_ADDRCONF` in include/net/ip6_route.h).
const IPV6_PREFIX_ROUTE_METRIC: u32 = 256;

/// Returns whether the route to `destination` is a catch-all, out of which `subnet` may be taken.
/// `is_connected` says whether it is the route of one of the host's addresses.
pub fn is_catch_all_for(destination: IpNetwork, is_connected: bool, subnet: IpNetwork) -> bool {
    let is_summary = SUMMARY_RANGES.contains(&(destination.network(), destination.prefix()));
    subnet.prefix() > destination.prefix()
        && subnet.prefix() >= MIN_NON_DEFAULT_PREFIX_LEN
        && (destination.prefix() < MIN_NON_DEFAULT_PREFIX_LEN || (is_summary && !is_connected))
}

/// Fails if one of `addresses` on `link` would shadow a gateway or route of the host. The link need
/// not exist yet, and `new_ports` are about to join it.
pub fn check_new_addresses(
    ctx: &Context,
    link: &IfName,
    addresses: &[IpNetwork],
    new_ports: &[IfName],
) -> Result<()> {
    for ipv6 in [false, true] {
        let mut of_family = addresses.to_vec();
        of_family.retain(|address| address.is_ipv6() == ipv6 && !is_ipv6_link_local(address.ip()));
        if of_family.is_empty() {
            continue;
        }

        let netlink = &mut ctx.open_host_netlink()?;
        let (host_addresses, routes) = links::list_addresses_and_routes(netlink, ipv6)?;
        let routing = HostRouting {
            addresses: Vec::from_iter(host_addresses.iter().map(|host| (host.link, host.ip))),
            routes,
            link: links::find(netlink, link)?.map(|link| link.index),
        };
        for address in of_family {
            let route_of_gateway = routing.find_shadowed_gateway(address);
            let Some(route) = route_of_gateway.or_else(|| routing.find_shadowed_route(address))
            else {
                continue;
            };

            // A host may have thousands of links, so they are listed only now.
            let host_links = links::list(netlink)?;
            let has_nic = !new_ports.is_empty() || has_lan_port(&host_links, routing.link);
            let is_harmless = is_route_on_own_link_without_lan(route, address, &host_links)
                || (has_nic && existing_subnet_route_keeps_precedence(route, address));
            if route_of_gateway.is_some() || !is_harmless {
                let gateway = route_of_gateway.and_then(|route| route.gateway);
                return Err(shadowing_error(address, route, gateway, &host_links));
            }
        }
    }
    Ok(())
}

/// The host's addresses and main routing table in one family.
struct HostRouting {
    /// Each address with the index of its link.
    addresses: Vec<(u32, IpNetwork)>,
    routes: Vec<Route>,
    /// The index of the link that gets the new address, if it exists.
    link: Option<u32>,
}

impl HostRouting {
    /// Returns the route that all of `subnet` takes at present.
    fn find_route_to(&self, subnet: IpNetwork) -> Option<&Route> {
        let covering = self.routes.iter().filter(|route| {
            route.destination.prefix() <= subnet.prefix() && route.destination.contains(subnet.ip())
        });
        covering.min_by_key(|route| (std::cmp::Reverse(route.destination.prefix()), route.metric))
    }

    /// Returns a route whose gateway is `address`, or would be sought on the new address's link.
    fn find_shadowed_gateway(&self, address: IpNetwork) -> Option<&Route> {
        let is_new_ip = self.addresses.iter().all(|(_, ip)| ip.ip() != address.ip());
        let is_rerouted = |gateway: IpAddr| {
            address.contains(gateway)
                && self
                    .find_route_to(gateway.into())
                    .is_none_or(|route| route.destination.prefix() < address.prefix())
        };
        self.routes.iter().find(|route| {
            route.gateway.is_some_and(|gateway| {
                (is_new_ip && gateway == address.ip())
                    || (Some(route.link) != self.link && is_rerouted(gateway))
            })
        })
    }

    /// Returns the route whose destinations the subnet of `address` would take or compete for.
    fn find_shadowed_route(&self, address: IpNetwork) -> Option<&Route> {
        let is_in_subnet = |ip: IpNetwork| address.contains(ip.ip());
        let is_single_address = address.prefix() == IpNetwork::from(address.ip()).prefix();
        let has_subnet_already = self.addresses.iter().any(|&(link, ip)| {
            Some(link) == self.link && ip.prefix() == address.prefix() && is_in_subnet(ip)
        });
        if is_single_address || has_subnet_already {
            return None;
        }

        let route = self.find_route_to(address)?;
        if is_catch_all_for(route.destination, route.is_proto_kernel(), address) {
            return None;
        }
        if route.gateway.is_some() {
            return Some(route);
        }

        let is_unused_ipv6_part = address.prefix() >= MIN_IPV6_PART_PREFIX_LEN
            && route.destination.prefix() < MIN_IPV6_PART_PREFIX_LEN
            && !self.addresses.iter().any(|&(_, ip)| is_in_subnet(ip));
        // flannel routes the cluster's range to a link that has the first address of this node's part.
        let is_part_of_this_node = address.prefix() > route.destination.prefix()
            && (self.addresses.iter())
                .any(|&(link, ip)| link == route.link && ip.ip() == address.network());
        let is_kept = Some(route.link) == self.link || is_unused_ipv6_part || is_part_of_this_node;
        (!is_kept).then_some(route)
    }
}

fn is_ipv6_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// netpipe's VLAN and macvlan links lead to the LAN of their NIC.
fn may_lead_to_lan(link: &Link) -> bool {
    !has_owner_mark(link) || link.vlan.is_some() || link.nic_mode.is_some()
}

fn has_lan_port(host_links: &[Link], bridge: Option<u32>) -> bool {
    let is_lan_port = |link: &Link| link.master == bridge && may_lead_to_lan(link);
    bridge.is_some() && host_links.iter().any(is_lan_port)
}

/// A subnet may move between netpipe's links, as when `apply` replaces a bridge. A tunnel's route may
/// sum up all sites, including this one.
fn is_route_on_own_link_without_lan(
    route: &Route,
    address: IpNetwork,
    host_links: &[Link],
) -> bool {
    let is_own_link = |link: &Link| link.index == route.link && !may_lead_to_lan(link);
    route.gateway.is_none()
        && (route.is_proto_kernel() || address.prefix() > route.destination.prefix())
        && host_links.iter().any(is_own_link)
        && !has_lan_port(host_links, Some(route.link))
}

/// A second NIC may be on the same LAN. Of two equal routes, the kernel uses the older.
fn existing_subnet_route_keeps_precedence(route: &Route, address: IpNetwork) -> bool {
    let new_metric = match address {
        IpNetwork::V4(_) => 0,
        IpNetwork::V6(_) => IPV6_PREFIX_ROUTE_METRIC,
    };
    route.gateway.is_none()
        && route.destination.prefix() == address.prefix()
        && route.metric <= new_metric
}

/// `gateway` is set if the route's gateway is shadowed, and not its destination.
fn shadowing_error(
    address: IpNetwork,
    route: &Route,
    gateway: Option<IpAddr>,
    host_links: &[Link],
) -> Error {
    let link = host_links.iter().find(|link| link.index == route.link);
    let on_link = link.map(|link| format!(" on `{}`", escape_and_truncate(&link.name)));
    let on_link = on_link.unwrap_or_default();
    let destination = build_ip_network(route.destination.network(), route.destination.prefix());
    let shadowed = match gateway {
        Some(gateway) => format!("gateway {gateway}"),
        None if route.is_proto_kernel() => format!("network {destination}"),
        None => format!("route to {destination}"),
    };

    let error = Error::conflict(format!(
        "the host's {shadowed}{on_link} would be cut off: the address {address} takes its packets"
    ))
    .with_hint("choose a subnet that the host does not use");
    if gateway.is_some() || route.is_proto_kernel() {
        return error;
    }
    error.with_hint(format!(
        "if the host needs nothing there, delete the route first: {}",
        command!("ip route del", destination)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a route on the link 1 from `DESTINATION`, `DESTINATION kernel` or `DESTINATION GATEWAY`.
    fn parse_route(text: &str) -> Route {
        let (destination, detail) = text.split_once(' ').unwrap_or((text, ""));
        let mut route = Route::new(destination.parse().unwrap(), detail.parse().ok(), 1, None);
        if detail == "kernel" {
            route.protocol = libc::RTPROT_KERNEL;
        }
        route
    }

    #[test]
    fn only_specific_routes_and_gateways_are_shadowed() {
        let routes = [
            "0.0.0.0/0 192.168.1.1",
            "128.0.0.0/1",
            "192.168.1.0/24 kernel",
            "192.168.0.0/16 kernel",
            "10.0.0.0/8 192.168.1.1",
            "10.244.0.0/16",
            "172.20.0.0/16 192.168.1.1",
            "198.51.100.0/24 10.9.9.9",
            "2001:db8::/64 kernel",
        ];
        let addresses = ["192.168.1.10/24", "10.244.3.0/32", "2001:db8::2/64"];
        // The last column says whether the address is also refused on the link of the routes.
        for (address, is_refused, is_refused_on_same_link) in [
            ("192.168.1.2/25", true, false),
            ("192.168.1.225/28", true, false),
            ("192.168.1.2/24", true, false),
            ("192.168.1.1/32", true, true),
            ("192.168.1.77/32", false, false),
            ("192.168.9.1/24", true, false),
            ("172.20.0.254/24", true, true),
            ("172.20.9.254/16", true, true),
            ("172.16.0.1/12", false, false),
            ("10.5.0.1/24", false, false),
            ("10.5.0.1/8", true, true),
            ("10.9.9.1/24", true, false),
            ("10.244.3.1/24", false, false),
            ("10.244.4.1/24", true, false),
            ("203.0.113.1/24", false, false),
            ("11.0.0.1/1", true, true),
            ("2001:db8::5/112", true, false),
            ("2001:db8:0:0:8000::1/65", true, false),
            ("2001:db8:0:0:1::1/80", false, false),
        ] {
            for (link, expected) in [(None, is_refused), (Some(1), is_refused_on_same_link)] {
                let routing = HostRouting {
                    addresses: addresses.map(|ip| (1, ip.parse().unwrap())).into(),
                    routes: routes.map(parse_route).into(),
                    link,
                };
                let ip = address.parse().unwrap();
                let shadowed =
                    (routing.find_shadowed_gateway(ip)).or(routing.find_shadowed_route(ip));
                assert_eq!(shadowed.is_some(), expected, "{address} on {link:?}");
            }
        }
    }
}
