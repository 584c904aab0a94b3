//! Checks that a container still has what its DHCP or SLAAC leases gave it, and its default routes.
//!
//! A missing default route is no drift if another attachment has displaced it. That is why these
//! functions take `others`, the target's other attachments.

use super::drift::Drift;
use netpipe_base::unix_now_secs;
use netpipe_lookup::NetnsSnapshot;
use netpipe_plan::addressing::DefaultRouteNextHop;
use netpipe_plan::default_routes::{is_not_displaced_by_other_attachment, metrics_for_attachment};
use netpipe_plan::iproute_edits::is_missing_route_explained_by_edit;
use netpipe_registry::lease::{AddressLease, LeaseKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::RouteSpec;
use netpipe_sys::link::Link;

/// Returns the drift of the attachment's leases. Expiry is decided by the clock, not by the
/// kernel's state.
pub fn find_drift(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    link: &Link,
    netns_state: &NetnsSnapshot,
) -> Vec<Drift> {
    collect_lease_drift(record, |lease| {
        describe_lease_drift(record, others, link, netns_state, lease)
    })
}

pub fn find_missing_or_expired(record: &AttachmentRecord) -> Vec<Drift> {
    collect_lease_drift(record, describe_if_expired)
}

fn collect_lease_drift(
    record: &AttachmentRecord,
    describe_loss: impl Fn(&AddressLease) -> Option<String>,
) -> Vec<Drift> {
    let mut drifts = Vec::new();
    for kind in &record.leasing.requested_kinds {
        let mut leases = record.leasing.leases_of_kind(*kind).peekable();
        if leases.peek().is_none() {
            drifts.push(Drift::Lease(*kind, "it has no lease".into()));
        }
        for description in leases.filter_map(&describe_loss) {
            drifts.push(Drift::Lease(*kind, description));
        }
    }
    drifts
}

fn describe_if_expired(lease: &AddressLease) -> Option<String> {
    let now = unix_now_secs();
    // SLAAC addresses never count as expired: router advertisements renew them without netpipe.
    (lease.is_expired(now) && lease.kind != LeaseKind::Slaac).then(|| {
        let overdue_secs = now - lease.obtained - u64::from(lease.seconds);
        format!("the lease of {} expired {overdue_secs} s ago", lease.address)
    })
}

/// Describes how a lease has expired, or the first of its address and routes that the link has
/// lost. Returns `None` if the lease is intact.
fn describe_lease_drift(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    link: &Link,
    netns_state: &NetnsSnapshot,
    lease: &AddressLease,
) -> Option<String> {
    if let Some(expiry) = describe_if_expired(lease) {
        return Some(expiry);
    }

    let address = lease.address;
    let mut addresses = netns_state.addresses_on_link(link.index);
    if !addresses.any(|present| present.ip == address) {
        return Some(format!("address {address} is missing"));
    }

    if let Some(router) = lease.default_via
        && router.is_ipv4()
    {
        let next_hop = DefaultRouteNextHop::Via(router);
        if !is_default_route_satisfied(record, others, link, netns_state, next_hop) {
            return Some("its default route is missing".into());
        }
    }

    let mut routes = lease.routes.iter();
    let route =
        routes.find(|route| !has_expected_or_edited_route(record, link, netns_state, route))?;
    Some(format!("route `{}` is missing", route.destination))
}

/// Returns whether the link has the expected route, with any metric, or what `netpipe route` has
/// made of it.
pub fn has_expected_or_edited_route(
    record: &AttachmentRecord,
    link: &Link,
    netns_state: &NetnsSnapshot,
    expected: &RouteSpec,
) -> bool {
    let mut link_routes = netns_state.routes.iter().filter(|route| route.link == link.index);
    link_routes
        .any(|route| route.destination == expected.destination && route.gateway == expected.via)
        || is_missing_route_explained_by_edit(record, None, expected.destination, netns_state)
}

/// Returns whether the link has the default route, with any metric, or another attachment of the
/// target has replaced that route with its own.
pub fn is_default_route_satisfied(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    link: &Link,
    netns_state: &NetnsSnapshot,
    default: DefaultRouteNextHop,
) -> bool {
    let Ok(expected) = default.to_route(metrics_for_attachment(record)) else {
        // The expected route cannot be built, so it does not count as missing.
        return true;
    };

    let is_present = netns_state.routes.iter().any(|route| {
        route.link == link.index
            && route.is_default()
            && route.gateway == expected.gateway
            && route.destination.is_ipv4() == expected.destination.is_ipv4()
    });
    if is_present
        || is_missing_route_explained_by_edit(record, None, expected.destination, netns_state)
    {
        return true;
    }
    let is_still_expected = is_not_displaced_by_other_attachment(record, others, default);
    !is_still_expected
}
