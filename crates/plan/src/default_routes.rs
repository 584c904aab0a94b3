//! Decides which default routes the attachments of one target have, and which of them displace each
//! other.
//!
//! An attachment displaces a default route by deleting it in favour of its own. It saves the
//! displaced route in its record, and restores it when detached.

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

/// Returns the metrics of an attachment's default routes.
pub fn metrics_for_attachment(record: &AttachmentRecord) -> DefaultRouteMetrics {
    let requested = record.metric;
    if record.container.is_none() {
        return DefaultRouteMetrics {
            v4: requested,
            v6: requested,
        };
    }

    DefaultRouteMetrics {
        v4: match requested {
            None => Some(CONTAINER_METRIC_V4),
            // Turn a requested metric of 1 into 2. The route must rank behind the routes without a
            // requested metric, which get 1.
            Some(CONTAINER_METRIC_V4) => Some(CONTAINER_METRIC_V4 + 1),
            requested => requested,
        },
        v6: requested.or(Some(CONTAINER_METRIC_V6)),
    }
}

/// Returns whether `route` prevents restoring `saved`, a route that this attachment removed and
/// saved earlier. That happens if someone has added `route` since, or if another attachment's route
/// has replaced `saved` too.
pub fn conflicts_with_saved_route(route: &Route, saved: &Route, record: &AttachmentRecord) -> bool {
    let displaces = record.container.is_some()
        && saved.is_default()
        && route.metric == CONTAINER_METRIC_V4
        && saved.metric < CONTAINER_METRIC_V4;
    route.destination == saved.destination && (route.metric == saved.metric || displaces)
}

/// Finds a default route that takes precedence over this attachment's default route. Such a route
/// is assumed to be the container engine's. Ignores the routes of the target's other attachments.
/// Finds nothing if the user requested a metric, and so has ordered the routes on purpose.
pub fn find_overriding_engine_route<'a>(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    default: DefaultRouteNextHop,
    netns_state: &'a NetnsSnapshot,
) -> Option<&'a Route> {
    let uses_default_metric = record.container.is_some() && record.metric.is_none();
    if !uses_default_metric {
        return None;
    }

    let desired = default.to_route(metrics_for_attachment(record)).ok()?;
    let own_link = netns_state.link(&record.owner.ifname)?.index;
    let default_routes = || {
        netns_state
            .routes
            .iter()
            .filter(|route| route.destination == desired.destination)
    };
    let own_route = default_routes()
        .find(|route| route.link == own_link && route.gateway == desired.gateway)?;

    let is_attachment_link = |link| {
        let name = netns_state.link_name(link);
        others
            .iter()
            .any(|other| Some(other.owner.ifname.as_str()) == name)
    };
    default_routes().find(|route| {
        route.link != own_link && route.metric < own_route.metric && !is_attachment_link(route.link)
    })
}

/// Lists the next hops of the default routes that the record requests, apart from those of leases.
pub fn list_in_attachment_record(record: &AttachmentRecord) -> Vec<DefaultRouteNextHop> {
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
    list_in_attachment_record(record)
        .into_iter()
        .filter(|default| is_not_displaced_by_other_attachment(record, others, *default))
        .collect()
}

/// Returns false if another attachment in the same namespace has replaced this default route of
/// `record` with its own.
pub fn is_not_displaced_by_other_attachment(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    default: DefaultRouteNextHop,
) -> bool {
    let Ok(route) = default.to_route(metrics_for_attachment(record)) else {
        return false;
    };

    let mut displaced = others
        .iter()
        .filter(|other| other.owner != record.owner && other.netns_cookie == record.netns_cookie)
        .flat_map(|other| &other.saved.routes)
        .filter(|saved| saved.dev == record.owner.ifname);
    !displaced.any(|saved| {
        saved.route.destination == route.destination && saved.route.gateway == route.gateway
    })
}
