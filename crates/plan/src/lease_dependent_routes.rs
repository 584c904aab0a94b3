//! Handles the user's routes and gateways that only work with a lease. They are added when the
//! lease arrives, and removed with it.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::addressing::DefaultRouteNextHop;
use crate::lease::is_leased_address_on_link;
use netpipe_base::{Error, Result};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::lease::AddressLease;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{RouteSpec, check_gateway_in_subnet, has_onlink_route_to};

/// Returns whether a link's only IPv4 addresses are leased. The kernel deletes all of a link's IPv4
/// routes with its last address (`fib_inetaddr_event` in net/ipv4/fib_frontend.c).
fn has_only_leased_ipv4(record: &AttachmentRecord) -> bool {
    record.leasing.requests_ipv4() && !record.addresses.iter().any(IpNetwork::is_ipv4)
}

/// Returns whether a gateway is reachable only through an address from DHCP or SLAAC.
fn gateway_needs_lease(record: &AttachmentRecord, gateway: IpAddr) -> bool {
    let requests_lease = if gateway.is_ipv4() {
        record.leasing.requests_ipv4()
    } else {
        record.leasing.requests_ipv6()
    };

    let mut static_addresses = record.addresses.iter();
    let is_in_static_subnet =
        static_addresses.any(|ip| check_gateway_in_subnet(*ip, gateway).is_ok());
    let routes_outlive_lease = gateway.is_ipv6() || !has_only_leased_ipv4(record);
    let has_onlink_route = routes_outlive_lease && has_onlink_route_to(&record.routes, gateway);
    requests_lease && !is_in_static_subnet && !has_onlink_route
}

/// Returns whether one of the user's routes can exist only while the link has a lease.
fn route_needs_lease(record: &AttachmentRecord, route: &RouteSpec) -> bool {
    match route.via {
        Some(via) => gateway_needs_lease(record, via),
        None => route.destination.is_ipv4() && has_only_leased_ipv4(record),
    }
}

/// Returns the user's routes and default routes that the link can have now. The others must wait
/// for a lease.
pub fn routes_usable_now(
    record: &AttachmentRecord,
    defaults: &[DefaultRouteNextHop],
    netns_state: &NetnsSnapshot,
) -> (Vec<RouteSpec>, Vec<DefaultRouteNextHop>) {
    let has_lease = |v4: bool| {
        let mut leases = record.leasing.leases.iter();
        leases.any(|lease| {
            lease.kind.is_v4() == v4 && is_leased_address_on_link(record, lease, netns_state)
        })
    };

    let routes = record.routes.iter().filter(|route| {
        has_lease(route.destination.is_ipv4()) || !route_needs_lease(record, route)
    });
    let defaults = defaults.iter().filter(|default| match default {
        DefaultRouteNextHop::Via(via) => {
            has_lease(via.is_ipv4()) || !gateway_needs_lease(record, *via)
        }
        DefaultRouteNextHop::OnLinkV4 | DefaultRouteNextHop::OnLinkV6 => true,
    });
    (routes.copied().collect(), defaults.copied().collect())
}

/// Returns the user's routes and default routes that depend on a lease of one address family, with
/// on-link routes first.
pub(super) fn list_for_family(
    record: &AttachmentRecord,
    v4: bool,
) -> (Vec<RouteSpec>, Vec<DefaultRouteNextHop>) {
    let mut routes: Vec<_> = record
        .routes
        .iter()
        .copied()
        .filter(|route| route.destination.is_ipv4() == v4 && route_needs_lease(record, route))
        .collect();
    routes.sort_by_key(|route| route.via.is_some());

    let defaults = record
        .gateways
        .iter()
        .copied()
        .filter(|ip| ip.is_ipv4() == v4 && gateway_needs_lease(record, *ip))
        .map(DefaultRouteNextHop::Via)
        .collect();
    (routes, defaults)
}

/// Fails if an IPv4 gateway is not reachable through the new lease. IPv6 gateways are not checked,
/// because only the kernel knows their subnets.
fn check_gateway_on_link(
    record: &AttachmentRecord,
    new_leases: &[AddressLease],
    gateway: IpAddr,
) -> Result<()> {
    if gateway.is_ipv6() {
        return Ok(());
    }
    let Some(lease) = new_leases.iter().find(|lease| lease.kind.is_v4()) else {
        return Ok(());
    };
    if has_onlink_route_to(&lease.routes, gateway) || has_onlink_route_to(&record.routes, gateway) {
        Ok(())
    } else {
        check_gateway_in_subnet(lease.address, gateway)
    }
}

/// Returns an error for each of the user's IPv4 gateways that needs a lease, but that the new lease
/// does not reach.
pub fn unreachable_gateway_errors(
    record: &AttachmentRecord,
    new_leases: &[AddressLease],
) -> Vec<Error> {
    let route_gateways = record.routes.iter().filter_map(|route| route.via);
    record
        .gateways
        .iter()
        .copied()
        .chain(route_gateways)
        .filter(|gateway| gateway_needs_lease(record, *gateway))
        .filter_map(|gateway| check_gateway_on_link(record, new_leases, gateway).err())
        .collect()
}

/// Returns the user's routes and default routes to add with the new leases. An address family that
/// keeps a lease already has its routes. Leaves out the routes whose gateway the new leases do not
/// reach.
pub(super) fn user_routes_enabled_by_new_leases(
    record: &AttachmentRecord,
    old_leases: &[AddressLease],
    new_leases: &[AddressLease],
    netns_state: &NetnsSnapshot,
) -> (Vec<RouteSpec>, Vec<DefaultRouteNextHop>) {
    let lease_stays = |lease: &AddressLease| {
        let is_kept = new_leases
            .iter()
            .any(|other| other.address == lease.address);
        (!old_leases.contains(lease) || is_kept)
            && is_leased_address_on_link(record, lease, netns_state)
    };

    let mut routes = Vec::new();
    let mut defaults = Vec::new();
    for v4 in [true, false] {
        let is_of_family = |lease: &AddressLease| lease.kind.is_v4() == v4;
        let gets_lease = new_leases.iter().any(is_of_family);
        let keeps_lease = record
            .leasing
            .leases
            .iter()
            .any(|lease| is_of_family(lease) && lease_stays(lease));
        if gets_lease && !keeps_lease {
            let (family_routes, family_defaults) = list_for_family(record, v4);
            routes.extend(family_routes);
            defaults.extend(family_defaults);
        }
    }

    let is_reachable = |gateway| check_gateway_on_link(record, new_leases, gateway).is_ok();
    routes.retain(|route| route.via.is_none_or(is_reachable));
    defaults.retain(|default| match default {
        DefaultRouteNextHop::Via(via) => is_reachable(*via),
        DefaultRouteNextHop::OnLinkV4 | DefaultRouteNextHop::OnLinkV6 => true,
    });
    (routes, defaults)
}
