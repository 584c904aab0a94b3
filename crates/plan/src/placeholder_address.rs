//! Temporary addresses and routes that carry a link's traffic while the kernel rebuilds the real
//! ones.
//!
//! The kernel can neither reorder IPv4 addresses nor change the prefix length of an IPv6 address.
//! Also, when the primary IPv4 address of a subnet is deleted, the routes of all others are missing
//! for a moment (`__inet_del_ifa` in net/ipv4/devinet.c).

use std::cmp::Reverse;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::router::names::build_ip_network;
use crate::{RouteWithIfName, Step};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::LO_DISABLE_IPV6_SYSCTL;
use netpipe_spec::IfName;
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::route::Route;

/// The lifetime of a placeholder address, after which the kernel deletes one that a killed change
/// has left behind.
pub const PLACEHOLDER_LIFETIME_SECS: u32 = 60;

/// The metric that identifies a placeholder route. It is very high, so that the real route takes
/// precedence.
pub(crate) const PLACEHOLDER_ROUTE_METRIC: u32 = 0x7fff_6e70;

/// The index of the loopback link in every namespace (include/net/flow.h).
const LOOPBACK_IFINDEX: u32 = 1;

#[derive(Debug, Default)]
pub(crate) struct PlaceholderAddressesAndRoutes {
    addresses: Vec<IpAddr>,
    routes: Vec<RouteWithIfName>,
}

impl PlaceholderAddressesAndRoutes {
    /// Adds placeholders that keep an address and its subnet reachable.
    pub fn include_address(&mut self, dev: &IfName, address: IpNetwork) {
        if !self.addresses.contains(&address.ip()) {
            self.addresses.push(address.ip());
        }
        let mut route = Route::new(
            build_ip_network(address.network(), address.prefix()),
            None,
            0,
            None,
        );
        route.source = Some(address.ip()).filter(IpAddr::is_ipv4);
        self.include_route(dev, route);
    }

    /// Adds a placeholder for a route, unless there already is one for that destination.
    pub fn include_route(&mut self, dev: &IfName, mut route: Route) {
        if self
            .routes
            .iter()
            .all(|existing| existing.route.destination != route.destination)
        {
            route.metric = PLACEHOLDER_ROUTE_METRIC;
            self.routes.push(RouteWithIfName {
                dev: dev.clone(),
                route,
            });
        }
    }

    /// Returns the steps that add the placeholders of `dev`, and the steps that delete them
    /// together with any that a killed change has left.
    pub fn into_add_and_delete_steps(
        mut self,
        dev: &IfName,
        netns_state: &NetnsSnapshot,
    ) -> (Vec<Step>, Vec<Step>) {
        let Some(link) = netns_state.link(dev) else {
            return Default::default();
        };

        // Put IPv6 placeholders on the loopback, because a link cannot have the same IPv6 address
        // twice.
        let choose_link = |ip: IpAddr| {
            if ip.is_ipv4() {
                link.index
            } else {
                LOOPBACK_IFINDEX
            }
        };
        let find_name = |index| netns_state.link_name(index)?.parse::<IfName>().ok();

        let mut add_steps = Vec::new();
        for ip in self.addresses {
            let mut link_addresses = netns_state.addresses_on_link(choose_link(ip));
            let has_copy = link_addresses.any(|address| {
                address.ip.ip() == ip
                    && (ip.is_ipv6() || address.ip == ip.into())
                    && !is_short_lived_copy_of_address(address)
            });
            if !has_copy && (ip.is_ipv4() || can_hold_ipv6_on_loopback(dev, netns_state)) {
                add_steps
                    .extend(find_name(choose_link(ip)).map(|dev| Step::AddStandIn { dev, ip }));
            }
        }

        // Add the most specific routes first, so that a wide route never takes the traffic of a
        // narrow one.
        self.routes
            .sort_by_key(|placeholder| Reverse(placeholder.route.destination.prefix()));
        let leftover_routes = Vec::from_iter(
            netns_state
                .routes
                .iter()
                .filter(|route| route.metric == PLACEHOLDER_ROUTE_METRIC),
        );
        self.routes.retain(|placeholder| {
            leftover_routes
                .iter()
                .all(|route| route.destination != placeholder.route.destination)
        });
        if link.up {
            add_steps.extend(self.routes.into_iter().map(Step::AddRoute));
        }

        let mut delete_steps = Vec::new();
        for route in leftover_routes.into_iter().cloned() {
            delete_steps.extend(
                find_name(route.link).map(|dev| Step::DelRoute(RouteWithIfName { dev, route })),
            );
        }
        delete_steps.extend(add_steps.iter().rev().filter_map(Step::inverse));

        for address in netns_state
            .addresses
            .iter()
            .filter(|address| is_short_lived_copy_of_address(address))
        {
            let ip = address.ip.ip();
            if address.link == choose_link(ip) {
                delete_steps
                    .extend(find_name(address.link).map(|dev| Step::DelStandIn { dev, ip }));
            }
        }
        (add_steps, delete_steps)
    }
}

pub(crate) fn can_hold_ipv6_on_loopback(dev: &IfName, netns_state: &NetnsSnapshot) -> bool {
    let disabled = netns_state.sysctls.get(LO_DISABLE_IPV6_SYSCTL);
    netns_state.link(dev).is_some_and(|link| link.carrier)
        && disabled.is_none_or(|value| value == "0")
}

fn is_short_lived_copy_of_address(address: &InterfaceAddress) -> bool {
    let (valid, _) = address.lifetimes;
    address.ip == address.ip.ip().into()
        && !address.prefix_route
        && valid <= PLACEHOLDER_LIFETIME_SECS
}
