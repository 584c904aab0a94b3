//! What the plugins after netpipe in a CNI chain may change. `tuning` sets the MAC, the MTU and
//! sysctls, and `sbr` and `vrf` move routes to another table. None of that is a drift, and no repair
//! undoes it.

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

/// Whether the link has a route to a destination in another table than the main one, and the
/// record does not ask for it there.
fn is_route_in_other_table(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
    to: IpNetwork,
) -> bool {
    let link = netns_state
        .link(&record.owner.ifname)
        .map(|link| link.index);
    let is_asked = |table: u32, route: &Route| {
        let mut asked = record.routes.iter();
        asked.any(|one| one.table == Some(table) && one.destination == route.destination)
    };
    netns_state.policy.routes.iter().any(|one| {
        Some(one.route.link) == link
            && one.route.destination == to
            && !is_asked(one.table, &one.route)
    })
}

/// Whether a later plugin may have made this change on purpose.
pub fn may_be_plugin_change(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
    drift: &Drift,
) -> bool {
    use Drift::{Mac, Mtu, NoRoute, Overtaken, Shape, Sysctl};
    allows_chained_plugins(record)
        && match drift {
            // Port security lets no other MAC pass.
            Mac(_) if record.has_port_security() => false,
            Mac(_) | Mtu(..) | Overtaken(_) | Shape(..) | Sysctl(..) => true,
            NoRoute(missing, _) => is_route_in_other_table(record, netns_state, *missing),
            _ => false,
        }
}

/// The table to which a later plugin has moved the route to the link's subnet of that family. Only
/// there can the link's gateways be reached.
fn find_subnet_route_table(
    record: &AttachmentRecord,
    netns_state: &NetnsSnapshot,
    v4: bool,
) -> Option<u32> {
    let link = netns_state.link(&record.owner.ifname)?.index;
    let is_subnet = |route: &Route| {
        let mut own = record.addresses.iter().filter(|ip| ip.is_ipv4() == v4);
        let to = (route.destination.ip(), route.destination.prefix());
        route.link == link && own.any(|ip| (ip.network(), ip.prefix()) == to)
    };
    let moved = netns_state
        .policy
        .routes
        .iter()
        .find(|one| is_subnet(&one.route))?;
    (!netns_state.routes.iter().any(is_subnet)).then_some(moved.table)
}

/// The record as later plugins have left the link: with its present MAC, without the routes that they
/// moved, and with the missing ones in the table that they chose.
pub fn copy_record_with_plugin_changes<'r>(
    record: &'r AttachmentRecord,
    netns_state: &NetnsSnapshot,
) -> Cow<'r, AttachmentRecord> {
    if !allows_chained_plugins(record) {
        return Cow::Borrowed(record);
    }
    let mut left = record.clone();
    let link = netns_state.link(&record.owner.ifname);
    let link = link.filter(|_| !record.has_port_security());
    left.mac = link.and_then(|link| link.mac).unwrap_or(record.mac);
    let table = |to: IpNetwork| find_subnet_route_table(record, netns_state, to.is_ipv4());
    for default in default_routes::list_in_attachment_record(record) {
        if let Ok(route) = default.to_route(default_routes::metrics_for_attachment(record))
            && (table(route.destination).is_some()
                || is_route_in_other_table(record, netns_state, route.destination))
        {
            left.default_route = false;
            left.gateways
                .retain(|gateway| Some(*gateway) != route.gateway);
            left.routes
                .push(RouteSpec::new(route.destination, route.gateway));
        }
    }
    left.routes.retain(|route| {
        route.table.is_some() || !is_route_in_other_table(record, netns_state, route.destination)
    });
    let is_in_main =
        |spec: &RouteSpec| netns_state.has_route(&record.owner.ifname, &Route::from(*spec));
    for route in left.routes.iter_mut().filter(|route| !is_in_main(route)) {
        route.table = route.table.or(table(route.destination));
    }
    Cow::Owned(left)
}
