//! Routes and gateways of the user's own that the link can have only with a lease: they are added
//! once that is there, and go with it.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::addressing::DefaultRouteNextHop;
use crate::lease::is_leased_address_on_link;
use netpipe_base::{Error, Result};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::lease::AddressLease;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{RouteSpec, check_gateway_in_subnet, has_onlink_route_to};

/// Whether a link has addresses of IPv4 only while it has a lease: with its last one, the kernel
/// drops all of its routes (`fib_inetaddr_event` in net/ipv4/fib_frontend.c).
fn has_only_leased_ipv4(record: &AttachmentRecord) -> bool {
    record.leasing.requests_ipv4() && !record.addresses.iter().any(IpNetwork::is_ipv4)
}

/// Whether a gateway is reached by what servers or routers give, and by nothing else.
fn gateway_needs_lease(record: &AttachmentRecord, gateway: IpAddr) -> bool {
    let asks = if gateway.is_ipv4() {
        record.leasing.requests_ipv4()
    } else {
        record.leasing.requests_ipv6()
    };
    let mut fixed = record.addresses.iter();
    let by_address = fixed.any(|ip| check_gateway_in_subnet(*ip, gateway).is_ok());
    let is_lasting = gateway.is_ipv6() || !has_only_leased_ipv4(record);
    let by_route = is_lasting && has_onlink_route_to(&record.routes, gateway);
    asks && !by_address && !by_route
}

/// Whether a route of the user's own comes and goes with leases.
fn route_needs_lease(record: &AttachmentRecord, route: &RouteSpec) -> bool {
    match route.via {
        Some(via) => gateway_needs_lease(record, via),
        None => route.destination.is_ipv4() && has_only_leased_ipv4(record),
    }
}

/// The user's own routes and default routes that the link can have now: the others wait for a
/// lease.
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

/// The user's own routes and default routes that come with a lease of that family, those on the
/// link first.
pub(super) fn list_for_family(
    record: &AttachmentRecord,
    v4: bool,
) -> (Vec<RouteSpec>, Vec<DefaultRouteNextHop>) {
    let routes = record.routes.iter().copied();
    let mut routes: Vec<_> = routes
        .filter(|route| route.destination.is_ipv4() == v4 && route_needs_lease(record, route))
        .collect();
    routes.sort_by_key(|route| route.via.is_some());
    let gateways = record.gateways.iter().copied();
    let gateways = gateways.filter(|ip| ip.is_ipv4() == v4 && gateway_needs_lease(record, *ip));
    (routes, gateways.map(DefaultRouteNextHop::Via).collect())
}

/// Refuses a gateway that no new lease leads to. Only the kernel knows the subnets of IPv6
/// addresses.
fn check_gateway_on_link(
    record: &AttachmentRecord,
    new: &[AddressLease],
    gateway: IpAddr,
) -> Result<()> {
    let mut new = new.iter().filter(|lease| lease.kind.is_v4());
    let Some(lease) = new.next().filter(|_| gateway.is_ipv4()) else {
        return Ok(());
    };
    if has_onlink_route_to(&lease.routes, gateway) || has_onlink_route_to(&record.routes, gateway) {
        Ok(())
    } else {
        check_gateway_in_subnet(lease.address, gateway)
    }
}

/// The errors in the user's own gateways, now that there are leases.
pub fn unreachable_gateway_errors(record: &AttachmentRecord, new: &[AddressLease]) -> Vec<Error> {
    let vias = record.routes.iter().filter_map(|route| route.via);
    let all = record.gateways.iter().copied().chain(vias);
    let leased = all.filter(|gateway| gateway_needs_lease(record, *gateway));
    leased
        .filter_map(|gateway| check_gateway_on_link(record, new, gateway).err())
        .collect()
}

/// The user's own routes to add with the new leases. A family that keeps a lease has its routes already.
pub(super) fn user_routes_enabled_by_new_leases(
    record: &AttachmentRecord,
    old: &[AddressLease],
    new: &[AddressLease],
    netns_state: &NetnsSnapshot,
) -> (Vec<RouteSpec>, Vec<DefaultRouteNextHop>) {
    let stays = |lease: &AddressLease| {
        let is_kept = new.iter().any(|other| other.address == lease.address);
        (!old.contains(lease) || is_kept) && is_leased_address_on_link(record, lease, netns_state)
    };
    let mut all = (Vec::new(), Vec::new());
    for v4 in [true, false] {
        let of_family = |lease: &&AddressLease| lease.kind.is_v4() == v4;
        let mut leases = record.leasing.leases.iter().filter(of_family);
        if new.iter().any(|lease| of_family(&lease)) && !leases.any(stays) {
            let (routes, defaults) = list_for_family(record, v4);
            all.0.extend(routes);
            all.1.extend(defaults);
        }
    }
    let is_reached = |gateway| check_gateway_on_link(record, new, gateway).is_ok();
    all.0.retain(|route| route.via.is_none_or(is_reached));
    all.1
        .retain(|default| !matches!(default, DefaultRouteNextHop::Via(via) if !is_reached(*via)));
    all
}
