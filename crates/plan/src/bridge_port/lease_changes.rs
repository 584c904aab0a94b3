//! Works out what DHCP has changed since a port's record was written: which addresses and routes
//! are new, renewed, expired or replaced.

use super::{NicPortSnapshot, is_repair, nic_routes_to_move, subnet_contains_route_gateway};
use netpipe_registry::port::{MovedNicConfig, NicPortRecord};
use netpipe_sys::link::Link;
use netpipe_sys::raw_ip_config::{RawAddress, RawRoute};

/// Returns the record extended by the addresses and routes that the NIC has acquired since it was
/// written, or `None` if there are none. Also drops expired leases, so that the record does not
/// keep growing.
pub fn port_record_with_new_nic_config(
    record: &NicPortRecord,
    snapshot: &NicPortSnapshot,
) -> Option<NicPortRecord> {
    let moved = record.moved.as_ref()?;
    let mut new_addresses = snapshot.nic_addresses_to_move();
    new_addresses.retain(|on_nic| !moved.addresses.iter().any(|recorded| recorded.is_same(on_nic)));
    let (mut new_connected, mut new_routes) = nic_routes_to_move(snapshot);
    // A `shared` route, such as one with several next hops, cannot be moved with the NIC.
    new_routes.retain(|on_nic| {
        !on_nic.shared && !moved.routes.iter().any(|recorded| recorded.is_same(on_nic))
    });
    new_connected.retain(|on_nic| !moved.connected.iter().any(|recorded| recorded.is_same(on_nic)));
    let mut new_neighbours = snapshot.neighbours_on_link(snapshot.nic.as_ref());
    new_neighbours
        .retain(|on_nic| !moved.neighbours.iter().any(|recorded| recorded.is_same(on_nic)));
    if new_addresses.is_empty() && new_routes.is_empty() && new_neighbours.is_empty() {
        return None;
    }

    let mut updated = moved.clone();
    let route_exists = |route: &_| {
        let mut links = [&snapshot.nic, &snapshot.bridge].into_iter();
        links.any(|link| snapshot.has_route(link.as_ref(), route))
    };
    updated.routes.retain(|route| {
        route_exists(route) || !is_route_expired_or_replaced(record, moved, snapshot, route)
    });
    updated
        .addresses
        .retain(|address| !is_lease_gone_from_nic_and_bridge(record, moved, snapshot, address));

    // Routes without a gateway stay first.
    updated.addresses.extend(new_addresses.into_iter().cloned());
    updated.routes.extend(new_routes);
    updated.routes.sort_by_key(|route| route.gateway.is_some());
    updated.connected.extend(new_connected);
    updated.neighbours.extend(new_neighbours);
    Some(NicPortRecord {
        moved: Some(updated),
        // The NIC may have been down at boot, but must stay up when it gets these addresses back.
        nic_up: true,
        ..record.clone()
    })
}

/// Returns whether the IPv4 lease that the bridge took over has expired, and neither link has a new
/// one.
pub fn has_lost_ipv4_lease(record: &NicPortRecord, snapshot: &NicPortSnapshot) -> bool {
    let is_lease = |address: &RawAddress| address.ip.is_ipv4() && address.lifetime.is_some();
    record.moved.as_ref().is_some_and(|moved| {
        moved.addresses.iter().any(is_lease)
            && !snapshot.addresses.iter().any(|(_, address)| is_lease(address))
    })
}

/// Returns whether, in a repair, a recorded address was leased and is now on neither the NIC nor
/// the bridge.
///
/// Only its DHCP client or router knows whether it still belongs to this host. Some clients set no
/// lifetime, so a DHCP route with the address as its source also marks a lease.
pub(super) fn is_lease_gone_from_nic_and_bridge(
    record: &NicPortRecord,
    moved: &MovedNicConfig,
    snapshot: &NicPortSnapshot,
    address: &RawAddress,
) -> bool {
    let is_dhcp_route_from_address =
        |route: &RawRoute| route.is_proto_dhcp() && route.source == Some(address.ip.ip());
    let is_leased =
        address.lifetime.is_some() || moved.routes.iter().any(is_dhcp_route_from_address);
    let is_on = |link: &Option<Link>| snapshot.find_address(link.as_ref(), address).is_some();
    is_leased && is_repair(record) && !is_on(&snapshot.bridge) && !is_on(&snapshot.nic)
}

/// Returns whether a recorded route must not be restored, because it expired with a lease or
/// another route has replaced it.
pub(super) fn is_route_expired_or_replaced(
    record: &NicPortRecord,
    moved: &MovedNicConfig,
    snapshot: &NicPortSnapshot,
    route: &RawRoute,
) -> bool {
    has_route_expired_with_lease(record, moved, snapshot, route)
        || (is_repair(record) && is_route_replaced(moved, snapshot, route))
}

/// Returns whether a route came with an expired lease, or needs an expired address to reach its
/// gateway.
fn has_route_expired_with_lease(
    record: &NicPortRecord,
    moved: &MovedNicConfig,
    snapshot: &NicPortSnapshot,
    route: &RawRoute,
) -> bool {
    let (expired, valid): (Vec<_>, Vec<_>) = moved
        .addresses
        .iter()
        .partition(|address| is_lease_gone_from_nic_and_bridge(record, moved, snapshot, address));
    if expired.iter().any(|address| route_came_with_leased_address(route, address)) {
        return true;
    }

    // A route that did not come with the lease expires too, if only expired addresses have its
    // gateway in their subnet.
    let any_reaches_gateway = |addresses: &[&RawAddress]| {
        addresses.iter().any(|address| subnet_contains_route_gateway(address, route))
    };
    any_reaches_gateway(&expired) && !any_reaches_gateway(&valid)
}

fn route_came_with_leased_address(route: &RawRoute, address: &RawAddress) -> bool {
    let same_family = address.ip.is_ipv4() == route.destination.is_ipv4();
    route.source == Some(address.ip.ip()) || (route.is_proto_dhcp() && same_family)
}

/// Returns whether an unrecorded route on a link other than the NIC has taken the place of
/// `recorded_route`.
fn is_route_replaced(
    moved: &MovedNicConfig,
    snapshot: &NicPortSnapshot,
    recorded_route: &RawRoute,
) -> bool {
    let bridge_index = snapshot.bridge.as_ref().map(|link| link.index);
    let nic_index = snapshot.nic.as_ref().map(|link| link.index);
    for (link_index, candidate) in &snapshot.routes {
        let has_same_destination = candidate.destination == recorded_route.destination
            && candidate.table == recorded_route.table;
        let is_recorded = moved.routes.iter().any(|recorded| recorded.is_same(candidate));
        if !has_same_destination || is_recorded || Some(*link_index) == nic_index {
            continue;
        }

        // A backup route has another metric, and a route from a router advertisement coexists with
        // any other, so neither replaces the recorded route.
        let has_same_rank = candidate.metric == recorded_route.metric && !candidate.is_proto_ra();
        // A route on the bridge replaces the recorded route at any metric, if either of the two
        // came from DHCP.
        let is_next_lease = Some(*link_index) == bridge_index
            && (recorded_route.is_proto_dhcp() || candidate.is_proto_dhcp());
        if has_same_rank || is_next_lease {
            return true;
        }
    }
    false
}

/// Returns the NIC's copy of an address, if a DHCP client has renewed it there beyond the lifetime
/// on the bridge.
pub(super) fn find_address_renewed_on_nic<'a>(
    snapshot: &'a NicPortSnapshot,
    address: &RawAddress,
) -> Option<&'a RawAddress> {
    /// The tolerance when comparing the two lifetimes, which the kernel rounds separately.
    const LIFETIME_TOLERANCE_SECS: u32 = 2;
    let on_nic = snapshot.find_address(snapshot.nic.as_ref(), address)?;
    let on_bridge = snapshot.find_address(snapshot.bridge.as_ref(), address)?;
    let (_preferred, valid_on_bridge) = on_bridge.lifetime?;
    let (_preferred, valid_on_nic) = on_nic.lifetime?;
    (valid_on_nic > valid_on_bridge.saturating_add(LIFETIME_TOLERANCE_SECS)).then_some(on_nic)
}

/// Returns whether a DHCP client has put a leased address back on the NIC while the NIC is a port.
/// dhcpcd does so whenever the address is deleted. The address has no subnet route there, so it
/// does no harm.
pub(super) fn was_readded_to_nic_by_dhcp(
    record: &NicPortRecord,
    snapshot: &NicPortSnapshot,
    nic_address: &RawAddress,
) -> bool {
    let is_on_bridge = snapshot.is_nic_in_bridge()
        && snapshot.find_address(snapshot.bridge.as_ref(), nic_address).is_some();
    is_repair(record)
        && is_on_bridge
        && nic_address.lifetime.is_some()
        && !nic_address.implies_prefix_route(nic_address.ip)
}
