//! A network manager that still configures a port gives it addresses again: at a restart, with a new
//! lease, or late in a boot. These functions decide what the port's record makes of that.

use super::{Facts, is_lapsed, is_outdated};
use crate::registry::port::{Moved, PortRecord};
use crate::sys::verbatim::{VerbatimAddress, VerbatimRoute};

/// The NIC's connected routes, and its other routes in the order in which to add them to the bridge.
pub fn routes_to_take(facts: &Facts) -> (Vec<VerbatimRoute>, Vec<VerbatimRoute>) {
    let addresses = facts.addresses_to_take();
    let makes = |subnet| addresses.iter().any(|address| address.makes_route(subnet));
    let all = facts.routes_of(facts.nic.as_ref()).into_iter().cloned();
    let (connected, mut routes): (Vec<_>, Vec<_>) =
        all.partition(|route| route.is_kernels() && makes(route.destination));
    routes.retain(|route| !facts.follows(route));
    routes.reverse();
    routes.sort_by_key(|route| route.gateway.is_some());
    (connected, routes)
}

/// The record with the addresses and routes that the NIC has got since; none if there are none.
/// Ended leases leave the record then, so that it does not grow.
pub fn extended(record: &PortRecord, facts: &Facts) -> Option<PortRecord> {
    let moved = record.moved.as_ref()?;
    let mut addresses = facts.addresses_to_take();
    addresses.retain(|new| !moved.addresses.iter().any(|own| own.is_same(new)));
    let (mut connected, mut routes) = routes_to_take(facts);
    routes.retain(|new| !new.shared && !moved.routes.iter().any(|own| own.is_same(new)));
    connected.retain(|new| !moved.connected.iter().any(|own| own.is_same(new)));
    if addresses.is_empty() && routes.is_empty() {
        return None;
    }
    let mut next = moved.clone();
    let is_there = |route: &_| {
        let mut links = [&facts.nic, &facts.bridge].into_iter();
        links.any(|link| facts.has_route(link.as_ref(), route))
    };
    next.routes
        .retain(|it| is_there(it) || !is_outdated(record, moved, facts, it));
    next.addresses
        .retain(|it| !is_lapsed(record, moved, facts, it));
    next.addresses.extend(addresses.into_iter().cloned());
    next.routes.extend(routes);
    next.routes.sort_by_key(|route| route.gateway.is_some());
    next.connected.extend(connected);
    Some(PortRecord {
        moved: Some(next),
        // It may have been down at the boot, but must stay up when it gets these back.
        nic_up: true,
        ..record.clone()
    })
}

/// Whether the IPv4 lease that the bridge took has ended, and neither link has another.
pub fn has_lost_its_lease(record: &PortRecord, facts: &Facts) -> bool {
    let is_lease = |it: &VerbatimAddress| it.ip.is_ipv4() && it.lifetime.is_some();
    record.moved.as_ref().is_some_and(|moved| {
        moved.addresses.iter().any(is_lease) && !facts.addresses.iter().any(|(_, it)| is_lease(it))
    })
}

/// The part of `moved` that is netpipe's to keep on a bridge that a manager configures: only what
/// is still on the NIC. Restoring the rest would undo the manager's changes.
pub(super) fn left_to_move(moved: &Moved, facts: &Facts) -> Moved {
    let (mut left, nic) = (moved.clone(), facts.nic.as_ref());
    left.addresses.retain(|it| facts.address(nic, it).is_some());
    left.routes.retain(|it| facts.has_route(nic, it));
    left.copied.clear();
    left.settings.clear();
    left
}

/// The address as the NIC has it, if its DHCP client has renewed it there.
pub(super) fn renewed<'a>(
    facts: &'a Facts,
    address: &VerbatimAddress,
) -> Option<&'a VerbatimAddress> {
    /// The kernel rounds the two lifetimes separately.
    const SLACK: u32 = 2;
    let on_nic = facts.address(facts.nic.as_ref(), address)?;
    let (_, valid) = facts.address(facts.bridge.as_ref(), address)?.lifetime?;
    (on_nic.lifetime?.1 > valid.saturating_add(SLACK)).then_some(on_nic)
}

/// Whether a DHCP client has put a lease back on the port. dhcpcd does so whenever it is deleted,
/// and without a route it does no harm there.
pub(super) fn is_held_by_client(record: &PortRecord, facts: &Facts, own: &VerbatimAddress) -> bool {
    let is_taken = facts.is_port() && facts.address(facts.bridge.as_ref(), own).is_some();
    record.lifecycle.is_active() && is_taken && own.lifetime.is_some() && !own.makes_route(own.ip)
}
