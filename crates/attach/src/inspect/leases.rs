//! Compares an attachment's leases and default routes with the kernel.

use std::net::IpAddr;

use super::drift::Drift;
use netpipe_base::unix_now_secs;
use netpipe_lookup::NetnsSnapshot;
use netpipe_plan::addressing::DefaultRouteNextHop;
use netpipe_plan::default_routes::{is_not_displaced_by_other_attachment, metrics_for_attachment};
use netpipe_registry::lease::{AddressLease, LeaseKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::RouteSpec;
use netpipe_sys::link::Link;

fn describe_if_expired(lease: &AddressLease) -> Option<String> {
    let at = unix_now_secs();
    // Router advertisements renew SLAAC addresses without netpipe.
    (lease.is_expired(at) && lease.kind != LeaseKind::Slaac).then(|| {
        let past = at - lease.obtained - u64::from(lease.seconds);
        format!("the lease of {} ended {past} s ago", lease.address)
    })
}

/// Describes how a lease has expired, or which part of it the link has lost.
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
    let mut held = netns_state.addresses_on_link(link.index);
    if !held.any(|held| held.ip == address) {
        return Some(format!("address {address} is missing"));
    }
    let default = lease.default_via.filter(IpAddr::is_ipv4);
    let has_default = |via| {
        is_default_route_satisfied(
            record,
            others,
            link,
            netns_state,
            DefaultRouteNextHop::Via(via),
        )
    };
    if default.is_some_and(|via| !has_default(via)) {
        return Some("its default route is missing".into());
    }
    let mut routes = lease.routes.iter();
    let route = routes.find(|route| !link_has_route_with_any_metric(link, netns_state, route))?;
    Some(format!("route `{}` is missing", route.destination))
}

/// Whether the link has the route, with any metric.
pub fn link_has_route_with_any_metric(
    link: &Link,
    netns_state: &NetnsSnapshot,
    wanted: &RouteSpec,
) -> bool {
    let mut own = netns_state.routes.iter().filter(|it| it.link == link.index);
    own.any(|it| it.destination == wanted.destination && it.gateway == wanted.via)
}

/// The drift of the leases. The clock decides whether a lease has expired, not the kernel's state.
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

/// The leases that the attachment lacks or that have expired, whatever the link has.
pub fn find_missing_or_expired(record: &AttachmentRecord) -> Vec<Drift> {
    collect_lease_drift(record, describe_if_expired)
}

fn collect_lease_drift(
    record: &AttachmentRecord,
    describe_loss: impl Fn(&AddressLease) -> Option<String>,
) -> Vec<Drift> {
    let mut found = Vec::new();
    for kind in &record.leasing.asks {
        let mut leases = record.leasing.leases_of_kind(*kind).peekable();
        if leases.peek().is_none() {
            found.push(Drift::Lease(*kind, "it has no lease".into()));
        }
        for lease in leases {
            found.extend(describe_loss(lease).map(|what| Drift::Lease(*kind, what)));
        }
    }
    found
}

/// Whether a default route exists, or another attachment of the target has displaced it.
pub fn is_default_route_satisfied(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    link: &Link,
    netns_state: &NetnsSnapshot,
    default: DefaultRouteNextHop,
) -> bool {
    let Ok(wanted) = default.to_route(metrics_for_attachment(record)) else {
        return true;
    };
    let present = netns_state.routes.iter().any(|route| {
        route.link == link.index
            && route.is_default()
            && route.gateway == wanted.gateway
            && route.destination.is_ipv4() == wanted.destination.is_ipv4()
    });
    present || !is_not_displaced_by_other_attachment(record, others, default)
}
