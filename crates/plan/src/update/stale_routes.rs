//! Finds the routes that an in-place change must delete before it changes the addresses.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::{find_freed_addresses, main_table_routes_from_record};
use crate::InterfaceRoute;
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::AttachmentRecord;
use netpipe_sys::route::Route;

/// Returns the link's routes that must be deleted before its old addresses, with gateway routes
/// first.
///
/// This includes the routes that the kernel would delete silently, so that an undo restores them.
/// It also includes routes whose gateway's subnet is removed, so that the kernel validates them
/// when they are added again.
pub fn find_routes_to_delete_first(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Vec<InterfaceRoute> {
    let dev = &after.owner.ifname;
    let link_index = netns_state.link(dev).map(|link| link.index);
    let losses = LinkLosses::new(before, after);

    let mut stale = Vec::new();
    for route in &netns_state.routes {
        // Routes that the kernel derives from addresses come and go by themselves, and a route with
        // several next hops could not be added again.
        let can_delete_and_readd =
            Some(route.link) == link_index && !route.is_proto_kernel() && !route.multipath;
        if can_delete_and_readd && losses.affects(route) {
            stale.push(InterfaceRoute { dev: dev.clone(), route: route.clone() });
        }
    }
    // `false` sorts first, so routes with a gateway go before the on-link routes that they may
    // depend on.
    stale.sort_by_key(|entry| entry.route.gateway.is_none());
    stale
}

struct LinkLosses {
    old_routes: Vec<Route>,
    new_routes: Vec<Route>,
    old_addresses: Vec<IpNetwork>,
    new_addresses: Vec<IpNetwork>,
    freed_addresses: Vec<IpNetwork>,
}

impl LinkLosses {
    fn new(before: &AttachmentRecord, after: &AttachmentRecord) -> Self {
        Self {
            old_routes: main_table_routes_from_record(before),
            new_routes: main_table_routes_from_record(after),
            old_addresses: before.static_and_leased_addresses(),
            new_addresses: after.static_and_leased_addresses(),
            freed_addresses: find_freed_addresses(before, after),
        }
    }

    /// Returns whether the change drops `route`, or an address that it depends on. There are four
    /// cases:
    ///
    /// - The old record has the route, and the new one does not.
    /// - The route's gateway is left without a subnet, as `10.0.0.1` is when `10.0.0.5/24` becomes
    ///   `10.1.0.5/24`.
    /// - The route's preferred source is an address that goes away.
    /// - The link loses its last IPv4 address, and with it all its IPv4 routes.
    fn affects(&self, route: &Route) -> bool {
        let is_in = |routes: &[Route]| routes.iter().any(|entry| entry.is_same_as(route));
        let is_dropped = is_in(&self.old_routes) && !is_in(&self.new_routes);
        let loses_gateway = route.gateway.is_some_and(|gateway| self.loses_subnet_of(gateway));
        let loses_source =
            self.freed_addresses.iter().any(|address| Some(address.ip()) == route.source);
        let loses_family =
            route.destination.is_ipv4() && self.loses_all_matching_addresses(IpNetwork::is_ipv4);
        is_dropped || loses_gateway || loses_source || loses_family
    }

    fn loses_subnet_of(&self, ip: IpAddr) -> bool {
        self.loses_all_matching_addresses(|address| address.contains(ip))
    }

    /// Returns whether the link has a matching address before the change, but none afterwards.
    fn loses_all_matching_addresses(&self, matches: impl Fn(&IpNetwork) -> bool) -> bool {
        self.old_addresses.iter().any(&matches) && !self.new_addresses.iter().any(&matches)
    }
}
