//! Keeps netpipe from undoing the work of other CNI plugins.
//!
//! After netpipe, `tuning` may set the MAC, the MTU and sysctls, and `sbr` or `vrf` may move the
//! routes to another table. A check ignores those differences, and a repair puts a route that is
//! really missing back into the plugin's table.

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

pub fn may_be_drift_from_chained_plugin(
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
        Mac(_) if record.is_port_secured() => false,
        Mac(_) | Mtu(..) | DefaultRouteOverridden(_) | Shape(..) | Sysctl(..) => true,
        NoRoute(missing, _) => is_route_in_other_table(record, netns_state, *missing),
        _ => false,
    }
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
    if !record.is_port_secured()
        && let Some(link) = netns_state.link(&record.owner.ifname)
        && let Some(mac) = link.mac
    {
        adjusted.mac = mac;
    }

    // Moved default routes become ordinary routes, so that the next step handles them too.
    convert_moved_default_routes(&mut adjusted, record, netns_state);
    assign_routes_to_plugin_table(&mut adjusted.routes, record, netns_state);
    Cow::Owned(adjusted)
}

/// Replaces each default route that a plugin has moved to another table with an ordinary route to the
/// same destination.
fn convert_moved_default_routes(
    adjusted: &mut AttachmentRecord,
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) {
    for default in default_routes::list_requested_default_next_hops(record) {
        let Ok(route) = default.to_route(default_routes::metrics_for_attachment(record)) else {
            continue;
        };
        let was_moved = find_subnet_route_table(record, netns_state, route.destination).is_some()
            || is_route_in_other_table(record, netns_state, route.destination);
        if was_moved {
            adjusted.default_route = false;
            adjusted.gateways.retain(|gateway| Some(*gateway) != route.gateway);
            adjusted.routes.push(RouteSpec::new(route.destination, route.gateway));
        }
    }
}

fn assign_routes_to_plugin_table(
    routes: &mut Vec<RouteSpec>,
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
) {
    routes.retain(|route| {
        route.table.is_some() || !is_route_in_other_table(record, netns_state, route.destination)
    });

    for route in routes {
        let is_in_main_table = netns_state.has_route(&record.owner.ifname, &Route::from(*route));
        if route.table.is_none() && !is_in_main_table {
            route.table = find_subnet_route_table(record, netns_state, route.destination);
        }
    }
}

/// Returns whether the link has a route to `destination` in a table other than the main table,
/// although the record does not request it there.
fn is_route_in_other_table(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
    destination: IpNetwork,
) -> bool {
    let Some(link) = netns_state.link(&record.owner.ifname) else {
        return false;
    };
    let is_requested_in = |table: u32| {
        record
            .routes
            .iter()
            .any(|spec| spec.table == Some(table) && spec.destination == destination)
    };

    for table_route in &netns_state.policy.routes {
        let route = &table_route.route;
        if route.link == link.index
            && route.destination == destination
            && !is_requested_in(table_route.table)
        {
            return true;
        }
    }
    false
}

/// Returns the table to which a later plugin has moved the link's subnet route in the IP family of
/// `destination`. The link's gateways are reachable only in that table.
///
/// `None` means that the route is still in the main table, or is nowhere to be found.
fn find_subnet_route_table(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
    destination: IpNetwork,
) -> Option<u32> {
    let link = netns_state.link(&record.owner.ifname)?.index;
    let is_subnet_route = |route: &Route| {
        route.link == link
            && route.destination.is_ipv4() == destination.is_ipv4()
            && is_subnet_of_record(record, route.destination)
    };

    let is_in_main_table = netns_state.routes.iter().any(is_subnet_route);
    if is_in_main_table {
        return None;
    }
    let moved =
        netns_state.policy.routes.iter().find(|table_route| is_subnet_route(&table_route.route))?;
    Some(moved.table)
}

fn is_subnet_of_record(record: &AttachmentRecord, subnet: IpNetwork) -> bool {
    record
        .addresses
        .iter()
        .any(|address| address.network() == subnet.ip() && address.prefix() == subnet.prefix())
}
