//! Temporary addresses and routes that keep a container's connections alive while its real
//! addresses are rebuilt.
//!
//! The kernel can neither change the prefix length of an IPv6 address nor reorder addresses, so
//! they are deleted and added again. And when the primary IPv4 address of a subnet is deleted, the
//! routes of all others are missing for a moment (`__inet_del_ifa` in net/ipv4/devinet.c).
//!
//! A placeholder address (`Step::AddStandIn`) is a /32 or /128 copy with a short lifetime. A
//! placeholder route is a copy with a very high metric. These traits also let a later change
//! recognise the placeholders of a killed command, and clean them up.

use std::cmp::Reverse;
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::router::names::build_ip_network;
use crate::{InterfaceRoute, Step};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::LO_DISABLE_IPV6_SYSCTL;
use netpipe_spec::IfName;
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::route::Route;

/// The lifetime of a placeholder address. If the command is killed before it deletes the address,
/// the kernel does so after this time.
pub const PLACEHOLDER_LIFETIME_SECS: u32 = 60;

/// The metric that identifies a placeholder route. It is very high, so that the real route takes
/// precedence.
pub(crate) const PLACEHOLDER_ROUTE_METRIC: u32 = 0x7fff_6e70;

/// The index of the loopback link in every namespace (include/net/flow.h).
const LOOPBACK_IFINDEX: u32 = 1;

/// The placeholders that one change of a link needs, collected before any step is planned.
#[derive(Debug, Default)]
pub(crate) struct RequiredIpPlaceholders {
    addresses: Vec<IpAddr>,
    routes: Vec<InterfaceRoute>,
}

impl RequiredIpPlaceholders {
    /// Adds placeholders that keep an address and its subnet reachable.
    pub fn require_placeholder_for_address(&mut self, dev: &IfName, address: IpNetwork) {
        if !self.addresses.contains(&address.ip()) {
            self.addresses.push(address.ip());
        }
        let subnet = build_ip_network(address.network(), address.prefix());
        let gateway = None;
        // The step names the link, and `require_placeholder_for_route` sets the metric.
        let unknown_link_index = 0;
        let metric = None;
        let mut route = Route::new(subnet, gateway, unknown_link_index, metric);
        route.source = Some(address.ip()).filter(IpAddr::is_ipv4);
        self.require_placeholder_for_route(dev, route);
    }

    pub fn require_placeholder_for_route(&mut self, dev: &IfName, mut route: Route) {
        if self.routes.iter().all(|existing| existing.route.destination != route.destination) {
            route.metric = PLACEHOLDER_ROUTE_METRIC;
            self.routes.push(InterfaceRoute { dev: dev.clone(), route });
        }
    }

    /// Returns the steps that add the placeholders of `dev`, and the steps that delete them
    /// together with any that a killed command has left.
    pub fn into_add_and_delete_steps(
        self,
        dev: &IfName,
        netns_state: &NetnsSnapshot,
    ) -> (Vec<Step>, Vec<Step>) {
        let Some(link) = netns_state.link(dev) else {
            return (Vec::new(), Vec::new());
        };
        let leftover_routes: Vec<&Route> = netns_state
            .routes
            .iter()
            .filter(|route| route.metric == PLACEHOLDER_ROUTE_METRIC)
            .collect();

        let mut add_steps = self.plan_adding_placeholder_addresses(dev, link.index, netns_state);
        // The kernel accepts no route through a link that is down.
        if link.up {
            add_steps.extend(self.into_add_route_steps(&leftover_routes));
        }

        let mut delete_steps = Vec::new();
        for route in leftover_routes.into_iter().cloned() {
            if let Some(route_dev) = find_link_name(route.link, netns_state) {
                delete_steps.push(Step::DelRoute(InterfaceRoute { dev: route_dev, route }));
            }
        }
        delete_steps.extend(add_steps.iter().rev().filter_map(Step::inverse));
        delete_steps.extend(plan_deleting_leftover_placeholders(link.index, netns_state));
        (add_steps, delete_steps)
    }

    /// Plans adding the placeholder addresses. Skips one that already exists as a real address, and
    /// IPv6 ones if `can_hold_ipv6_on_loopback` is false.
    fn plan_adding_placeholder_addresses(
        &self,
        dev: &IfName,
        link_index: u32,
        netns_state: &NetnsSnapshot,
    ) -> Vec<Step> {
        let mut steps = Vec::new();
        for &ip in &self.addresses {
            let holder_index = choose_placeholder_link(ip, link_index);
            let has_lasting_copy = netns_state
                .addresses_on_link(holder_index)
                .any(|address| real_address_collides_with_placeholder(address, ip));
            let is_possible = ip.is_ipv4() || can_hold_ipv6_on_loopback(dev, netns_state);
            if !has_lasting_copy
                && is_possible
                && let Some(holder) = find_link_name(holder_index, netns_state)
            {
                steps.push(Step::AddStandIn { dev: holder, ip });
            }
        }
        steps
    }

    /// Plans adding the placeholder routes, except where a killed command has left one.
    fn into_add_route_steps(self, leftover_routes: &[&Route]) -> Vec<Step> {
        let mut routes = self.routes;
        routes.retain(|placeholder| {
            leftover_routes.iter().all(|route| route.destination != placeholder.route.destination)
        });

        // Add the most specific routes first, so that a wide route never takes the traffic of a
        // narrow one.
        routes.sort_by_key(|placeholder| Reverse(placeholder.route.destination.prefix()));
        routes.into_iter().map(Step::AddRoute).collect()
    }
}

/// Plans deleting the placeholder addresses that a killed command has left: IPv4 ones on the given
/// link, and IPv6 ones on the loopback.
fn plan_deleting_leftover_placeholders(link_index: u32, netns_state: &NetnsSnapshot) -> Vec<Step> {
    let mut steps = Vec::new();
    for address in &netns_state.addresses {
        let ip = address.ip.ip();
        let is_placeholder = looks_like_placeholder(address)
            && address.link == choose_placeholder_link(ip, link_index);
        if is_placeholder && let Some(dev) = find_link_name(address.link, netns_state) {
            steps.push(Step::DelStandIn { dev, ip });
        }
    }
    steps
}

/// Returns the index of the link that holds the placeholder of `ip`. IPv6 placeholders go on the
/// loopback, because a link cannot have the same IPv6 address twice.
fn choose_placeholder_link(ip: IpAddr, link_index: u32) -> u32 {
    if ip.is_ipv4() { link_index } else { LOOPBACK_IFINDEX }
}

fn find_link_name(index: u32, netns_state: &NetnsSnapshot) -> Option<IfName> {
    netns_state.link_name(index)?.parse().ok()
}

/// Returns whether the loopback can hold an IPv6 placeholder for `dev`: `dev` has a carrier, and
/// IPv6 is not disabled on the loopback.
pub(crate) fn can_hold_ipv6_on_loopback(dev: &IfName, netns_state: &NetnsSnapshot) -> bool {
    let disabled = netns_state.sysctls.get(LO_DISABLE_IPV6_SYSCTL);
    netns_state.link(dev).is_some_and(|link| link.carrier)
        && disabled.is_none_or(|value| value == "0")
}

/// Returns whether `address` is a real address that a placeholder for `ip` would collide with. A
/// link can have an IPv6 address only once, but an IPv4 address once per prefix length, so for IPv4
/// only a /32 collides.
fn real_address_collides_with_placeholder(address: &InterfaceAddress, ip: IpAddr) -> bool {
    let takes_placeholders_spot =
        address.ip.ip() == ip && (ip.is_ipv6() || has_full_length_prefix(address));
    takes_placeholders_spot && !looks_like_placeholder(address)
}

fn looks_like_placeholder(address: &InterfaceAddress) -> bool {
    let (valid_secs, _preferred_secs) = address.lifetimes;
    has_full_length_prefix(address)
        && !address.prefix_route
        && valid_secs <= PLACEHOLDER_LIFETIME_SECS
}

fn has_full_length_prefix(address: &InterfaceAddress) -> bool {
    address.ip == IpNetwork::from(address.ip.ip())
}
