//! Compares an attachment's leases and default routes with the kernel.

use std::net::IpAddr;

use super::drift::Drift;
use netpipe_base::now;
use netpipe_plan::addressing::DefaultRoute;
use netpipe_plan::default_routes::{metric, stands};
use netpipe_registry::lease::{Lease, LeaseKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_resolve::Inside;
use netpipe_spec::RouteSpec;
use netpipe_sys::link::Link;

fn describe_expiry(lease: &Lease) -> Option<String> {
    let at = now();
    // Router advertisements renew SLAAC addresses without netpipe.
    (lease.is_over(at) && lease.kind != LeaseKind::Slaac).then(|| {
        let past = at - lease.obtained - u64::from(lease.seconds);
        format!("the lease of {} ended {past} s ago", lease.address)
    })
}

/// Describes how a lease has expired, or which part of it the link has lost.
fn lost(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    link: &Link,
    inside: &Inside,
    lease: &Lease,
) -> Option<String> {
    if let Some(expiry) = describe_expiry(lease) {
        return Some(expiry);
    }
    let address = lease.address;
    let mut held = inside.addresses_of(link.index);
    if !held.any(|held| held.ip == address) {
        return Some(format!("address {address} is missing"));
    }
    let default = lease.default_via.filter(IpAddr::is_ipv4);
    let has_default = |via| has_default(record, others, link, inside, DefaultRoute::Via(via));
    if default.is_some_and(|via| !has_default(via)) {
        return Some("its default route is missing".into());
    }
    let mut routes = lease.routes.iter();
    let route = routes.find(|route| !has_route(link, inside, route))?;
    Some(format!("route `{}` is missing", route.destination))
}

/// Whether the link has the route, with any metric.
pub fn has_route(link: &Link, inside: &Inside, wanted: &RouteSpec) -> bool {
    let mut own = inside.routes.iter().filter(|it| it.link == link.index);
    own.any(|it| it.destination == wanted.destination && it.gateway == wanted.via)
}

/// The drift of the leases. The clock decides whether a lease has expired, not the kernel's state.
pub fn drift(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    link: &Link,
    inside: &Inside,
) -> Vec<Drift> {
    compare_leases(record, |lease| lost(record, others, link, inside, lease))
}

/// The leases that the attachment lacks or that have expired, whatever the link has.
pub fn find_expired(record: &AttachmentRecord) -> Vec<Drift> {
    compare_leases(record, describe_expiry)
}

fn compare_leases(
    record: &AttachmentRecord,
    describe_loss: impl Fn(&Lease) -> Option<String>,
) -> Vec<Drift> {
    let mut found = Vec::new();
    for kind in &record.leasing.asks {
        let mut leases = record.leasing.of(*kind).peekable();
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
pub fn has_default(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    link: &Link,
    inside: &Inside,
    default: DefaultRoute,
) -> bool {
    let Ok(wanted) = default.route(metric(record)) else {
        return true;
    };
    let present = inside.routes.iter().any(|route| {
        route.link == link.index
            && route.is_default()
            && route.gateway == wanted.gateway
            && route.destination.is_ipv4() == wanted.destination.is_ipv4()
    });
    present || !stands(record, others, default)
}
