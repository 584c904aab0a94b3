//! Recognises the changes that plugins after netpipe in a CNI chain may make. `tuning` sets the
//! MAC, the MTU and sysctls, and `sbr` and `vrf` move routes to another table. Such changes are not
//! drift, and a repair does not undo them.

use std::borrow::Cow;

use ipnetwork::IpNetwork;

use super::drift::Drift;
use netpipe_lookup::NetnsSnapshot;
use netpipe_plan::default_routes;
use netpipe_registry::record::{AttachmentRecord, EngineNetworkMembership};
use netpipe_spec::RouteSpec;
use netpipe_sys::route::Route;

pub fn allows_chained_plugins(record: &AttachmentRecord) -> bool {
    let network = record.engine_network.as_ref();
    network.is_some_and(EngineNetworkMembership::allows_cni_chaining)
}

/// Returns whether the link has a route to `destination` in a table other than the main table,
/// although the record does not request it there.
fn is_route_in_other_table(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
    destination: IpNetwork,
) -> bool {
    let link = netns_state
        .link(&record.owner.ifname)
        .map(|link| link.index);
    let is_requested = |table: u32, route: &Route| {
        let mut requested = record.routes.iter();
        requested.any(|entry| entry.table == Some(table) && entry.destination == route.destination)
    };
    netns_state.policy.routes.iter().any(|entry| {
        Some(entry.route.link) == link
            && entry.route.destination == destination
            && !is_requested(entry.table, &entry.route)
    })
}

/// Returns whether a later CNI plugin may have caused this drift on purpose.
pub fn may_be_plugin_change(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
    drift: &Drift,
) -> bool {
    use Drift::{DefaultRouteOverridden, Mac, Mtu, NoRoute, Shape, Sysctl};
    if !allows_chained_plugins(record) {
        return false;
    }

    match drift {
        // With port security, a changed MAC is always drift, because only the recorded MAC can
        // pass.
        Mac(_) if record.has_port_security() => false,
        Mac(_) | Mtu(..) | DefaultRouteOverridden(_) | Shape(..) | Sysctl(..) => true,
        NoRoute(missing, _) => is_route_in_other_table(record, netns_state, *missing),
        _ => false,
    }
}

/// Returns the table to which a later plugin has moved the link's subnet route of the given family.
/// The link's gateways are reachable only in that table.
fn find_subnet_route_table(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
    is_ipv4: bool,
) -> Option<u32> {
    let link = netns_state.link(&record.owner.ifname)?.index;
    let is_subnet = |route: &Route| {
        let mut addresses = record.addresses.iter().filter(|ip| ip.is_ipv4() == is_ipv4);
        let destination = (route.destination.ip(), route.destination.prefix());
        route.link == link && addresses.any(|ip| (ip.network(), ip.prefix()) == destination)
    };

    let moved = netns_state
        .policy
        .routes
        .iter()
        .find(|entry| is_subnet(&entry.route))?;
    (!netns_state.routes.iter().any(is_subnet)).then_some(moved.table)
}

/// Returns the record adjusted for the changes that later plugins in a CNI chain made to the link.
///
/// The copy has the link's current MAC, unless port security is on. Routes that a plugin moved to
/// another table are dropped, and missing routes are assigned to that table.
pub fn copy_record_with_plugin_changes<'r>(
    record: &'r AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Cow<'r, AttachmentRecord> {
    if !allows_chained_plugins(record) {
        return Cow::Borrowed(record);
    }

    let mut adjusted = record.clone();
    if !record.has_port_security()
        && let Some(link) = netns_state.link(&record.owner.ifname)
        && let Some(mac) = link.mac
    {
        adjusted.mac = mac;
    }

    let moved_table = |destination: IpNetwork| {
        find_subnet_route_table(record, netns_state, destination.is_ipv4())
    };

    // If a plugin has moved a default route to another table, record it as an ordinary route to the
    // same destination.
    for default in default_routes::list_in_attachment_record(record) {
        let Ok(route) = default.to_route(default_routes::metrics_for_attachment(record)) else {
            continue;
        };
        let was_moved = moved_table(route.destination).is_some()
            || is_route_in_other_table(record, netns_state, route.destination);
        if was_moved {
            adjusted.default_route = false;
            adjusted
                .gateways
                .retain(|gateway| Some(*gateway) != route.gateway);
            adjusted
                .routes
                .push(RouteSpec::new(route.destination, route.gateway));
        }
    }

    // Drop the routes that already exist in a plugin's table, and put the missing ones there.
    adjusted.routes.retain(|route| {
        route.table.is_some() || !is_route_in_other_table(record, netns_state, route.destination)
    });
    let is_in_main =
        |spec: &RouteSpec| netns_state.has_route(&record.owner.ifname, &Route::from(*spec));
    for route in adjusted
        .routes
        .iter_mut()
        .filter(|route| !is_in_main(route))
    {
        route.table = route.table.or(moved_table(route.destination));
    }
    Cow::Owned(adjusted)
}
