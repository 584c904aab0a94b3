//! Handles the routes that the user has requested, but that cannot exist without a lease.
//!
//! The kernel refuses a route while the link has no address in the gateway's subnet, and drops it
//! when the address goes. So such a route is added with the lease, and removed with it. If the
//! lease is in another subnet, the route is left out, and `unreachable_gateway_errors` says why.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::addressing::DefaultRouteNextHop;
use crate::lease::{is_leased_address_on_link, lease_family};
use netpipe_base::{Error, Result};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::lease::AddressLease;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{RouteSpec, check_gateway_in_subnet, has_onlink_route_to};
use netpipe_sys::firewall::IpFamily;

#[derive(Default)]
pub(super) struct LeaseDependentRoutes {
    pub routes: Vec<RouteSpec>,
    pub defaults: Vec<DefaultRouteNextHop>,
}

/// Returns whether a link's only IPv4 addresses are leased. The kernel deletes all of a link's IPv4
/// routes with its last address (`fib_inetaddr_event` in net/ipv4/fib_frontend.c).
fn has_only_leased_ipv4(record: &AttachmentRecord) -> bool {
    record.leasing.requests_ipv4() && !record.addresses.iter().any(IpNetwork::is_ipv4)
}

fn gateway_needs_lease(record: &AttachmentRecord, gateway: IpAddr) -> bool {
    let requests_lease = if gateway.is_ipv4() {
        record.leasing.requests_ipv4()
    } else {
        record.leasing.requests_ipv6()
    };

    if !requests_lease {
        return false;
    }

    let is_in_static_subnet =
        record.addresses.iter().any(|ip| check_gateway_in_subnet(*ip, gateway).is_ok());
    if is_in_static_subnet {
        return false;
    }

    // One of the user's on-link routes may reach the gateway without a lease. That does not help a
    // link whose IPv4 addresses are all leased, because it loses all IPv4 routes with the lease.
    let loses_routes_with_lease = gateway.is_ipv4() && has_only_leased_ipv4(record);
    loses_routes_with_lease || !has_onlink_route_to(&record.routes, gateway)
}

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
pub(super) fn list_for_family(record: &AttachmentRecord, family: IpFamily) -> LeaseDependentRoutes {
    let mut routes: Vec<_> = record
        .routes
        .iter()
        .copied()
        .filter(|route| {
            IpFamily::from_ip(route.destination.ip()) == family && route_needs_lease(record, route)
        })
        .collect();
    routes.sort_by_key(|route| route.via.is_some());

    let defaults = record
        .gateways
        .iter()
        .copied()
        .filter(|ip| IpFamily::from_ip(*ip) == family && gateway_needs_lease(record, *ip))
        .map(DefaultRouteNextHop::Via)
        .collect();
    LeaseDependentRoutes { routes, defaults }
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

/// Returns the user's routes and default routes to add with the new leases. Skips an address family
/// in which a leased address stays on the link, because its routes exist already. Also skips routes
/// whose gateway the new leases do not reach.
pub(super) fn user_routes_enabled_by_new_leases(
    record: &AttachmentRecord,
    old_leases: &[AddressLease],
    new_leases: &[AddressLease],
    netns_state: &NetnsSnapshot,
) -> LeaseDependentRoutes {
    let lease_stays = |lease: &AddressLease| {
        let is_renewed = new_leases.iter().any(|other| other.address == lease.address);
        let is_ending = old_leases.contains(lease) && !is_renewed;
        !is_ending && is_leased_address_on_link(record, lease, netns_state)
    };

    let mut routes = Vec::new();
    let mut defaults = Vec::new();
    for family in IpFamily::ALL {
        let gets_lease = new_leases.iter().any(|lease| lease_family(lease) == family);
        let keeps_lease = record
            .leasing
            .leases
            .iter()
            .any(|lease| lease_family(lease) == family && lease_stays(lease));
        if gets_lease && !keeps_lease {
            let enabled = list_for_family(record, family);
            routes.extend(enabled.routes);
            defaults.extend(enabled.defaults);
        }
    }

    let is_reachable = |gateway| check_gateway_on_link(record, new_leases, gateway).is_ok();
    routes.retain(|route| route.via.is_none_or(is_reachable));
    defaults.retain(|default| match default {
        DefaultRouteNextHop::Via(via) => is_reachable(*via),
        DefaultRouteNextHop::OnLinkV4 | DefaultRouteNextHop::OnLinkV6 => true,
    });
    LeaseDependentRoutes { routes, defaults }
}
