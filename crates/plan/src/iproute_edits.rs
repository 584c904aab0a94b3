//! Works out what `netpipe route` or `netpipe rule` has changed of an attachment's routing, and
//! keeps later plans from reverting that.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::addressing::DefaultRouteNextHop;
use crate::step::policy_routing_step;
use crate::{InterfaceRoute, PolicyRoutingStep, Step, default_routes};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::iproute_edits::{DeletedRule, EditedNextHop, IprouteEdits, RouteEdit};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::RouteSpec;
use netpipe_sys::route::policy_routing::NonMainTableRoute;
use netpipe_sys::route::{self, Route};

/// Returns the record's edits after a command has changed the namespace from `before` to `after`.
/// Damage that the command has not touched remains damage.
pub fn compute_edits(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    before: &NetnsSnapshot,
    after: &NetnsSnapshot,
) -> IprouteEdits {
    let mut edits = record.iproute_edits.clone();
    let Some(link) = after.link(&record.owner.ifname).map(|link| link.index) else {
        return edits;
    };

    for expected in list_managed_routes(record) {
        let RouteSpec { table, destination, .. } = expected;
        let [old, new] = [before, after].map(|state| list_routes_to(state, table, destination));
        let [was_overridden, is_overridden] = [before, after]
            .map(|state| is_default_route_overridden(record, others, expected, state));
        let is_edited = edits.find_route(table, destination).is_some();
        let on_link = |route: &&&Route| route.link == link;
        let has_changed_on_link = old.iter().filter(on_link).ne(new.iter().filter(on_link));
        if old == new || !(is_edited || has_changed_on_link || was_overridden != is_overridden) {
            continue;
        }

        edits.routes.retain(|edit| (edit.table, edit.destination) != (table, destination));
        let own_route = new.iter().filter(on_link).min_by_key(|route| route.metric);
        let now = match own_route {
            _ if is_overridden => EditedNextHop::OtherLink,
            Some(route) if route.gateway == expected.via => continue,
            Some(route) => EditedNextHop::Via(route.gateway),
            None if new.is_empty() => EditedNextHop::Deleted,
            None => EditedNextHop::OtherLink,
        };
        edits.routes.push(RouteEdit { destination, table, now });
    }

    let sources = record.addresses.iter().map(IpNetwork::ip);
    for rule in policy_routing_step::desired_source_ip_rules(record, sources) {
        let deleted = DeletedRule { source: rule.source, table: rule.table };
        if after.policy.rules.contains(&rule) {
            edits.deleted_rules.retain(|other| *other != deleted);
        } else if before.policy.rules.contains(&rule) && !edits.deleted_rules.contains(&deleted) {
            edits.deleted_rules.push(deleted);
        }
    }
    edits
}

/// Lists the routes that netpipe gives the link, and restores.
fn list_managed_routes(record: &AttachmentRecord) -> Vec<RouteSpec> {
    let leases = &record.leasing.leases;
    let mut defaults = default_routes::list_requested_default_next_hops(record);
    let offered_routers = leases.iter().filter_map(|lease| lease.default_via);
    defaults.extend(offered_routers.filter(IpAddr::is_ipv4).map(DefaultRouteNextHop::Via));

    let metrics = default_routes::metrics_for_attachment(record);
    let defaults = defaults.into_iter().filter_map(|next_hop| next_hop.to_route(metrics).ok());
    let connected = route::missing_connected_routes(record.addresses.iter().copied(), &[]);
    let to_spec = |route: Route| RouteSpec::new(route.destination, route.gateway);

    let mut routes: Vec<_> = connected.into_iter().chain(defaults).map(to_spec).collect();
    routes.extend(leases.iter().flat_map(|lease| &lease.routes));
    routes.extend(record.routes.iter().filter(|route| route.table.is_none()));
    for entry in policy_routing_step::desired_non_main_table_routes(record) {
        routes.push(RouteSpec { table: Some(entry.table), ..to_spec(entry.route) });
    }
    routes
}

fn list_routes_to(
    state: &NetnsSnapshot,
    table: Option<u32>,
    destination: IpNetwork,
) -> Vec<&Route> {
    let mut routes: Vec<&Route> = match table {
        None => state.routes.iter().collect(),
        Some(table) => {
            let entries = state.policy.routes.iter().filter(|entry| entry.table == table);
            entries.map(|entry| &entry.route).collect()
        }
    };
    routes.retain(|route| route.destination == destination);
    routes
}

/// Returns whether `expected` is a default route over which another link's takes precedence.
fn is_default_route_overridden(
    record: &AttachmentRecord,
    others: &[AttachmentRecord],
    expected: RouteSpec,
    state: &NetnsSnapshot,
) -> bool {
    let next_hops = default_routes::list_requested_default_next_hops(record).into_iter();
    let mut overriding = next_hops.filter_map(|next_hop| {
        default_routes::find_overriding_engine_route(record, others, next_hop, state)
    });
    expected.table.is_none() && overriding.any(|route| route.destination == expected.destination)
}

/// Returns whether an edit explains why the link lacks its recorded route to `destination`. A route
/// that was given another gateway must still exist.
pub fn is_missing_route_explained_by_edit(
    record: &AttachmentRecord,
    table: Option<u32>,
    destination: IpNetwork,
    state: &NetnsSnapshot,
) -> bool {
    match record.iproute_edits.find_route(table, destination) {
        None => false,
        Some(EditedNextHop::Deleted | EditedNextHop::OtherLink) => true,
        Some(EditedNextHop::Via(_)) => state.link(&record.owner.ifname).is_some_and(|link| {
            let routes = list_routes_to(state, table, destination);
            routes.iter().any(|route| route.link == link.index)
        }),
    }
}

/// Makes steps that were planned from the record's routes respect its edits.
pub fn adjust_planned_routes_for_user_edits(
    record: &AttachmentRecord,
    state: &NetnsSnapshot,
    steps: &mut Vec<Step>,
) {
    let edits = &record.iproute_edits;
    if edits.routes.is_empty() {
        return;
    }

    let dev = &record.owner.ifname;
    let is_new_link = state
        .link(dev)
        .is_none_or(|link| state.addresses_on_link(link.index).all(|address| address.link_scope));
    steps.retain_mut(|step| match step {
        Step::AddRoute(new) => {
            apply_user_edit_to_planned_route(record, None, &mut new.route, state)
        }
        // The engine's default route would open the way out that the edit has closed or moved.
        Step::DelRoute(displaced) => match edits.find_route(None, displaced.route.destination) {
            None => true,
            Some(EditedNextHop::OtherLink) => false,
            Some(EditedNextHop::Deleted | EditedNextHop::Via(_)) => is_new_link,
        },
        _ => true,
    });

    // The kernel adds a subnet's route with its address.
    let new_addresses = steps.iter().filter_map(|step| match step {
        Step::AddAddress { ip, .. } => Some(*ip),
        _ => None,
    });
    for route in route::missing_connected_routes(new_addresses, &[]) {
        if edits.find_route(None, route.destination) == Some(EditedNextHop::Deleted) {
            let dev = dev.clone();
            steps.push(Step::DelRoute(InterfaceRoute { dev, route }));
        }
    }
}

/// Does the same as [`adjust_planned_routes_for_user_edits`] for the other tables and their rules.
pub(crate) fn adjust_policy_routing_plan_for_edits(
    record: &AttachmentRecord,
    state: &NetnsSnapshot,
    steps: &mut Vec<PolicyRoutingStep>,
) {
    steps.retain_mut(|step| match step {
        PolicyRoutingStep::AddRoute { route: new, .. } => {
            apply_user_edit_to_planned_route(record, Some(new.table), &mut new.route, state)
        }
        PolicyRoutingStep::AddRule(rule) => {
            let deleted = DeletedRule { source: rule.source, table: rule.table };
            !record.iproute_edits.deleted_rules.contains(&deleted)
        }
        _ => true,
    });
}

/// Gives `route` its edited gateway, and returns whether it should still be added.
fn apply_user_edit_to_planned_route(
    record: &AttachmentRecord,
    table: Option<u32>,
    route: &mut Route,
    state: &NetnsSnapshot,
) -> bool {
    if is_missing_route_explained_by_edit(record, table, route.destination, state) {
        return false;
    }
    if let Some(EditedNextHop::Via(via)) = record.iproute_edits.find_route(table, route.destination)
    {
        // The user may have reached this gateway by a route that is not recorded.
        let needs_onlink = |gateway: IpAddr| match gateway {
            IpAddr::V6(ip) if ip.is_unicast_link_local() => false,
            _ => !record.static_and_leased_addresses().iter().any(|ip| ip.contains(gateway)),
        };
        *route = Route {
            onlink: via.is_some_and(needs_onlink),
            ..Route::new(route.destination, via, route.link, Some(route.metric))
        };
    }
    true
}

/// Plans deleting the routes with an edited gateway whose edit `after` no longer has, because they
/// would be in the way of the recorded ones.
pub fn plan_deleting_routes_of_dropped_edits(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    state: &NetnsSnapshot,
) -> Vec<Step> {
    let dev = &after.owner.ifname;
    let link = state.link(dev).map(|link| link.index);
    let kept_routes = list_managed_routes(after);

    let mut steps = Vec::new();
    for edit in &before.iproute_edits.routes {
        let EditedNextHop::Via(via) = edit.now else {
            continue;
        };
        let is_now_recorded = kept_routes.iter().any(|kept| {
            (kept.table, kept.destination, kept.via) == (edit.table, edit.destination, via)
        });
        if is_now_recorded || after.iproute_edits.routes.contains(edit) {
            continue;
        }

        let mut routes = list_routes_to(state, edit.table, edit.destination);
        routes.retain(|route| Some(route.link) == link && route.gateway == via && !route.multipath);
        steps.extend(routes.into_iter().cloned().map(|route| {
            let dev = dev.clone();
            match edit.table {
                None => Step::DelRoute(InterfaceRoute { dev, route }),
                Some(table) => {
                    let route = NonMainTableRoute { table, route };
                    Step::Policy(PolicyRoutingStep::DelRoute { dev, route })
                }
            }
        }));
    }
    steps
}
