//! The default routes that attachments of one target have, or take from each other.

use crate::addressing::{DefaultRouteMetrics, DefaultRouteNextHop};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::record::AttachmentRecord;
use netpipe_sys::route::Route;

/// The metric of default routes in a container, unless one was asked for. Its engine adds its own
/// without any metric, and without replacing: `docker network connect` would fail half-way if
/// there were one like that (moby, libnetwork/osl/route_linux.go).
const CONTAINER_METRIC_V4: u32 = 1;
/// The same for IPv6, where the kernel's usual one is 1024 (`IP6_RT_PRIO_USER`).
const CONTAINER_METRIC_V6: u32 = 1023;

/// The metrics of the default routes that an attachment carries.
pub fn metrics_for_attachment(record: &AttachmentRecord) -> DefaultRouteMetrics {
    let asked = record.metric;
    if record.container.is_none() {
        return DefaultRouteMetrics {
            v4: asked,
            v6: asked,
        };
    }
    DefaultRouteMetrics {
        v4: match asked {
            None => Some(CONTAINER_METRIC_V4),
            // It is to stand behind those without one.
            Some(CONTAINER_METRIC_V4) => Some(CONTAINER_METRIC_V4 + 1),
            asked => asked,
        },
        v6: asked.or(Some(CONTAINER_METRIC_V6)),
    }
}

/// Whether a route is in the place of one that this attachment saved: somebody has put it there,
/// or another attachment has displaced the same.
pub fn conflicts_with_saved_route(route: &Route, saved: &Route, record: &AttachmentRecord) -> bool {
    let displaces = record.container.is_some()
        && saved.is_default()
        && route.metric == CONTAINER_METRIC_V4
        && saved.metric < CONTAINER_METRIC_V4;
    route.destination == saved.destination && (route.metric == saved.metric || displaces)
}

/// The default route that the engine has put before this one since. One of another attachment of
/// the target is where the user wants it.
pub fn find_overriding_engine_route<'a>(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    default: DefaultRouteNextHop,
    netns_state: &'a NetnsSnapshot,
) -> Option<&'a Route> {
    let wanted = default.to_route(metrics_for_attachment(record)).ok()?;
    let own = netns_state.link(&record.owner.ifname)?.index;
    let same_family = |route: &&Route| route.destination == wanted.destination;
    let mut all = netns_state.routes.iter().filter(same_family);
    let carried = all.find(|route| route.link == own && route.gateway == wanted.gateway)?;
    let mut rivals = netns_state.routes.iter().filter(same_family);
    let is_attached = |link| {
        let name = netns_state.link_name(link);
        let mut names = others.iter().map(|other| other.owner.ifname.as_str());
        names.any(|other| Some(other) == name)
    };
    let is_ahead = |route: &&Route| {
        route.link != own && route.metric < carried.metric && !is_attached(route.link)
    };
    let yields = record.container.is_some() && record.metric.is_none();
    rivals.find(is_ahead).filter(|_| yields)
}

pub fn list_in_attachment_record(record: &AttachmentRecord) -> Vec<DefaultRouteNextHop> {
    let gateways = record.gateways.iter().copied();
    let mut defaults: Vec<_> = gateways.map(DefaultRouteNextHop::Via).collect();
    // A router that is known serves its own family only; without any, the link itself does.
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

/// Those of its default routes that no other attachment of the same namespace has taken
/// the place of: such a one saved the route, and brings it back when it is detached.
pub fn list_not_displaced_by_other_attachment(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
) -> Vec<DefaultRouteNextHop> {
    let all = list_in_attachment_record(record).into_iter();
    all.filter(|default| is_not_displaced_by_other_attachment(record, others, *default))
        .collect()
}

/// Whether no other attachment of the namespace has displaced a default route of it.
pub fn is_not_displaced_by_other_attachment(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    default: DefaultRouteNextHop,
) -> bool {
    let beside = |other: &&AttachmentRecord| {
        other.owner != record.owner && other.netns_cookie == record.netns_cookie
    };
    let beside = others.iter().filter(beside);
    let routes = beside.flat_map(|other| &other.saved.routes);
    let mut displaced = routes.filter(|saved| saved.dev == record.owner.ifname);
    default
        .to_route(metrics_for_attachment(record))
        .is_ok_and(|route| {
            let same = (route.destination, route.gateway);
            !displaced.any(|saved| (saved.route.destination, saved.route.gateway) == same)
        })
}
