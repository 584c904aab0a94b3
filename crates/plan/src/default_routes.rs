//! Decides which default routes a container has, when its engine and attachments each want one.
//!
//! An attachment *displaces* the default route of the engine or of an earlier attachment: it
//! deletes the route, saves it in its own record, and restores it when detached. So a record may
//! ask for a route that is missing on purpose, which a repair must not bring back.

use crate::addressing::{DefaultRouteMetrics, DefaultRouteNextHop};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::AttachmentRecord;
use netpipe_sys::route::Route;

/// The metric of IPv4 default routes in a container, unless the user requests one. It is not 0,
/// because Docker adds its own default route with metric 0, and `docker network connect` would fail
/// halfway if such a route existed (moby, libnetwork/osl/route_linux.go).
const CONTAINER_METRIC_V4: u32 = 1;
/// The metric of IPv6 default routes in a container: one below the kernel's default of 1024
/// (`IP6_RT_PRIO_USER`), which the engine uses.
const CONTAINER_METRIC_V6: u32 = 1023;

pub fn metrics_for_attachment(record: &AttachmentRecord) -> DefaultRouteMetrics {
    let requested = record.metric;
    // `CONTAINER_METRIC_V4` and `CONTAINER_METRIC_V6` avoid clashes with a container engine. A
    // plain namespace has no engine.
    if record.container.is_none() {
        return DefaultRouteMetrics { v4: requested, v6: requested };
    }

    DefaultRouteMetrics {
        v4: match requested {
            None => Some(CONTAINER_METRIC_V4),
            // Metric 1 is taken by the attachments that request no metric. They must take
            // precedence, so a requested 1 becomes 2.
            Some(CONTAINER_METRIC_V4) => Some(CONTAINER_METRIC_V4 + 1),
            requested => requested,
        },
        v6: requested.or(Some(CONTAINER_METRIC_V6)),
    }
}

/// Returns whether `route` prevents restoring `saved`, a route that this attachment removed and
/// saved earlier. It does if it has the same destination and metric, or if `saved` is the engine's
/// default route and `route` looks like another attachment's.
pub fn conflicts_with_saved_route(route: &Route, saved: &Route, record: &AttachmentRecord) -> bool {
    let has_same_metric = route.metric == saved.metric;
    route.destination == saved.destination
        && (has_same_metric || is_netpipe_default_in_place_of(route, saved, record))
}

/// Returns whether `route` looks like a container attachment's default route (metric 1), and `saved`
/// like the engine's default route (metric 0), which such an attachment displaces.
fn is_netpipe_default_in_place_of(route: &Route, saved: &Route, record: &AttachmentRecord) -> bool {
    let was_engine_default = saved.is_default() && saved.metric < CONTAINER_METRIC_V4;
    record.container.is_some() && was_engine_default && route.metric == CONTAINER_METRIC_V4
}

/// Finds a default route that takes precedence over this attachment's default route. Such a route
/// is assumed to be the container engine's. Ignores the routes of the target's other attachments.
/// Finds nothing if the user requested a metric, and so has ordered the routes on purpose.
pub fn find_overriding_engine_route<'a>(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    next_hop: DefaultRouteNextHop,
    netns_state: &'a NetnsSnapshot,
) -> Option<&'a Route> {
    let uses_default_metric = record.container.is_some() && record.metric.is_none();
    if !uses_default_metric {
        return None;
    }

    // Nothing can override a route that the attachment does not have, so find that route first.
    let desired = next_hop.to_route(metrics_for_attachment(record)).ok()?;
    let own_link = netns_state.link(&record.owner.ifname)?.index;
    let default_routes =
        || netns_state.routes.iter().filter(|route| route.destination == desired.destination);
    let own_route = default_routes()
        .find(|route| route.link == own_link && route.gateway == desired.gateway)?;

    let is_attachment_link = |link| {
        let name = netns_state.link_name(link);
        others.iter().any(|other| Some(other.owner.ifname.as_str()) == name)
    };
    default_routes().find(|route| {
        route.link != own_link && route.metric < own_route.metric && !is_attachment_link(route.link)
    })
}

/// Lists the next hops of the default routes that the record requests, apart from those that come
/// from DHCP or SLAAC.
pub fn list_requested_default_next_hops(record: &AttachmentRecord) -> Vec<DefaultRouteNextHop> {
    let gateways = record.gateways.iter().copied();
    let mut defaults: Vec<_> = gateways.map(DefaultRouteNextHop::Via).collect();
    // With a gateway, only that gateway's family gets a default route. Without any, each family
    // with a static address and no requested lease gets an on-link default route.
    if record.default_route && record.gateways.is_empty() {
        if record.addresses.iter().any(ipnetwork::IpNetwork::is_ipv4)
            && !record.leasing.requests_ipv4()
        {
            defaults.push(DefaultRouteNextHop::OnLinkV4);
        }
        if record.addresses.iter().any(ipnetwork::IpNetwork::is_ipv6)
            && !record.leasing.requests_ipv6()
        {
            defaults.push(DefaultRouteNextHop::OnLinkV6);
        }
    }
    defaults
}

/// Lists an attachment's default routes, except those that another attachment in the same namespace
/// has replaced with its own. That attachment saves the replaced route, and restores it when
/// detached.
pub fn list_not_displaced_by_other_attachment(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
) -> Vec<DefaultRouteNextHop> {
    list_requested_default_next_hops(record)
        .into_iter()
        .filter(|next_hop| is_not_displaced_by_other_attachment(record, others, *next_hop))
        .collect()
}

pub fn is_not_displaced_by_other_attachment(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    next_hop: DefaultRouteNextHop,
) -> bool {
    let Ok(route) = next_hop.to_route(metrics_for_attachment(record)) else {
        return false;
    };
    !others.iter().any(|other| has_other_attachment_displaced_route(other, record, &route))
}

/// Returns whether `other` has deleted `route` of the attachment `record`, and saved it to restore
/// when detached.
fn has_other_attachment_displaced_route(
    other: &AttachmentRecord,
    record: &AttachmentRecord,
    route: &Route,
) -> bool {
    let shares_netns = other.owner != record.owner && other.netns_cookie == record.netns_cookie;
    shares_netns
        && other.saved.routes.iter().any(|saved| {
            saved.dev == record.owner.ifname
                && saved.route.destination == route.destination
                && saved.route.gateway == route.gateway
        })
}
