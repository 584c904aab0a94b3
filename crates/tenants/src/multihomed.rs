//! Builds the extra routes by which a container in several networks replies through the right link,
//! because only the router through which a connection came can translate its replies back.
//!
//! A *reply table* sends the packets from a link's addresses to that link's gateway. An engine's
//! link with published ports gets one if the default route may lead elsewhere. So does a backend,
//! whose clients may be in the subnet of a link that is added later.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::managed_network;
use netpipe_lookup::NetnsSnapshot;
use netpipe_plan::Step;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{
    AttachRequest, IfName, NetworkSpec, RouteSpec, default_route_prefix,
    link_creation_group_for_owner_mark,
};

/// The ID of the routing table for replies from published ports: the ASCII bytes of `np`.
const REPLY_ROUTING_TABLE: u32 = 0x6e70;

/// The metric of an internal network's default routes. These routes only reach the tenant's other
/// networks, so the default routes of a network with outbound access take precedence.
pub const INTERNAL_DEFAULT_ROUTE_METRIC: u32 = 2048;

/// The highest metric of a backend's routes to its own service addresses: again the ASCII bytes of
/// `np`. Each later link of the container gets the next lower metric.
const MAX_SERVICE_ROUTE_METRIC: u32 = 0x6e70;
/// The lowest metric by which a service route is recognised, which leaves room for 256 later links.
const MIN_SERVICE_ROUTE_METRIC: u32 = MAX_SERVICE_ROUTE_METRIC - 256;

/// The metric of default routes that must rank behind the default route of a link with published
/// ports. It is higher than the kernel's default metric for IPv6, and lower than the metric of
/// internal networks.
pub const BACKUP_DEFAULT_ROUTE_METRIC: u32 = 1536;

/// Returns a metric for a new default route that ranks behind the container's existing ones, or
/// `None` if the container has none.
///
/// Default routes whose metric is `INTERNAL_DEFAULT_ROUTE_METRIC` or more do not count.
pub fn metric_after_default_routes(netns_state: &NetnsSnapshot) -> Option<u32> {
    netns_state
        .routes
        .iter()
        .filter(|route| route.is_default() && route.metric < INTERNAL_DEFAULT_ROUTE_METRIC)
        .map(|route| route.metric + 1)
        .max()
}

/// If `request` publishes ports, adds the routes of a separate table that sends their replies to
/// the link's gateway.
pub fn add_reply_routes_to_request(request: &mut AttachRequest, network: &NetworkSpec) {
    if request.publish.is_empty() {
        return;
    }

    // An automatic address has not been chosen yet. Its subnet stands in for it, which is enough to
    // find the gateway.
    let static_addresses = request.static_addresses().map(|address| address.ip);
    let auto_subnets: &[IpNetwork] =
        if request.wants_auto_address() { &network.subnets } else { &[] };
    let addresses = static_addresses.chain(auto_subnets.iter().copied());
    let routes = build_default_routes_for_table(addresses, network, REPLY_ROUTING_TABLE);
    request.routes.extend(routes);
}

/// Returns the routes of a service backend's reply table, which sends the packets from the link's
/// addresses to the link's gateway.
///
/// Unlike the table for published ports, this table has no fixed ID. A container may be a backend
/// in several tenants, so the ID is derived from the link's network and address.
pub fn build_backend_reply_routes(
    record: &AttachmentRecord,
    network: &NetworkSpec,
) -> Vec<RouteSpec> {
    let (Some(network_name), Some(first_address)) = (&record.network, record.addresses.first())
    else {
        return Vec::new();
    };

    // Add no routes for an engine's internal network: only the lack of a default route keeps its
    // containers from reaching the outside.
    let is_internal_in_engine =
        record.engine_network.as_ref().is_some_and(|engine_network| engine_network.internal);
    if is_internal_in_engine && !network.internal {
        return Vec::new();
    }

    // The upper half of the table's ID marks it as netpipe's. The lower half is a hash, for which
    // the function for link groups is reused: the low bits of its result come from an MD5 digest.
    let link_hash = link_creation_group_for_owner_mark(&format!("{network_name} {first_address}"));
    let table = (REPLY_ROUTING_TABLE << 16) | (link_hash & 0xffff);
    build_default_routes_for_table(record.addresses.iter().copied(), network, table)
}

/// Adds a backend's reply table to `record`, unless the record already has routes in a separate
/// table.
pub fn add_reply_routes_to_record(record: &mut AttachmentRecord, network: &NetworkSpec) {
    if record.routes.iter().all(|route| route.table.is_none()) {
        record.routes.extend(build_backend_reply_routes(record, network));
    }
}

/// Returns whether `route` looks like one from [`add_service_routes_to_record`]: a route to a
/// single address, with a metric in the range reserved for services.
pub fn is_host_route_to_service_ip(route: &RouteSpec) -> bool {
    let is_host_route = route.destination == IpNetwork::from(route.destination.ip());
    is_host_route
        && route.metric.is_some_and(|metric| {
            (MIN_SERVICE_ROUTE_METRIC..=MAX_SERVICE_ROUTE_METRIC).contains(&metric)
        })
}

/// Adds routes so that a service backend reaches the addresses of its own services through the link
/// in `record`, replacing earlier such routes. `other_attachments` are those of the same container.
///
/// The router may balance such a connection back to the same backend. If the connection had left
/// through another link, it would then arrive from one of the backend's own addresses, and the
/// kernel would drop it.
pub fn add_service_routes_to_record(
    record: &mut AttachmentRecord,
    network: &NetworkSpec,
    service_ips: &[IpAddr],
    other_attachments: &[AttachmentRecord],
) {
    // The container's earlier links may have routes to the same service addresses. The new routes
    // get a lower metric than any of them, so that they take precedence.
    let lowest_metric = other_attachments
        .iter()
        .flat_map(|other| &other.routes)
        .filter(|route| is_host_route_to_service_ip(route))
        .filter_map(|route| route.metric)
        .min();
    let metric = Some(lowest_metric.map_or(MAX_SERVICE_ROUTE_METRIC, |lowest| lowest - 1));

    record.routes.retain(|route| !is_host_route_to_service_ip(route));
    for &service_ip in service_ips {
        let Some(link_address) = find_address_of_same_family(&record.addresses, service_ip) else {
            continue;
        };
        // The subnet's route covers a service address inside the link's subnet, unless an earlier
        // link has a service route that must be overridden.
        if lowest_metric.is_none() && link_address.contains(service_ip) {
            continue;
        }
        if let Some(gateway) = network.gateway_for(link_address) {
            let route = RouteSpec::new(service_ip.into(), Some(gateway));
            record.routes.push(RouteSpec { metric, ..route });
        }
    }
}

fn find_address_of_same_family(addresses: &[IpNetwork], ip: IpAddr) -> Option<IpNetwork> {
    addresses.iter().copied().find(|address| address.is_ipv4() == ip.is_ipv4())
}

/// Updates the routes in `new_record` after its network's subnets or gateways have changed from
/// `old_network` to `new_network`.
///
/// The routes that netpipe derived are recognised by deriving them again from `old_record`, the
/// attachment's record before the change.
pub(crate) fn update_derived_routes_in_record(
    new_record: &mut AttachmentRecord,
    old_record: &AttachmentRecord,
    old_network: &NetworkSpec,
    new_network: &NetworkSpec,
) {
    // Each reply table is replaced if the record has any of its old routes. A record without such a
    // table does not gain one.
    let old_tables = build_reply_tables(old_record, old_network);
    let new_tables = build_reply_tables(new_record, new_network);
    let routes = &mut new_record.routes;
    replace_routes_in_place(routes, &old_tables.published_ports, new_tables.published_ports);
    replace_routes_in_place(routes, &old_tables.backend, new_tables.backend);

    replace_ipv6_subnet_routes(new_record, old_network, new_network);
    update_gateways_of_service_routes(new_record, new_network);
}

/// The routes that an attachment would have in each kind of reply table, whether or not it has it.
struct ReplyTables {
    published_ports: Vec<RouteSpec>,
    backend: Vec<RouteSpec>,
}

fn build_reply_tables(record: &AttachmentRecord, network: &NetworkSpec) -> ReplyTables {
    let addresses = record.addresses.iter().copied();
    ReplyTables {
        published_ports: build_default_routes_for_table(addresses, network, REPLY_ROUTING_TABLE),
        backend: build_backend_reply_routes(record, network),
    }
}

/// Puts `new_routes` in the place of `old_routes`. Does nothing if `routes` contains none of
/// `old_routes`.
fn replace_routes_in_place(
    routes: &mut Vec<RouteSpec>,
    old_routes: &[RouteSpec],
    new_routes: Vec<RouteSpec>,
) {
    if let Some(start) = routes.iter().position(|route| old_routes.contains(route)) {
        routes.retain(|route| !old_routes.contains(route));
        routes.splice(start..start, new_routes);
    }
}

fn replace_ipv6_subnet_routes(
    record: &mut AttachmentRecord,
    old_network: &NetworkSpec,
    new_network: &NetworkSpec,
) {
    let old_routes = managed_network::ipv6_subnet_routes_via_gateway(old_network);
    let mut new_routes = managed_network::ipv6_subnet_routes_via_gateway(new_network);
    new_routes.retain(|route| {
        record.addresses.iter().any(|address| address.contains(route.destination.ip()))
    });

    record.routes.retain(|route| !old_routes.contains(route));
    new_routes.append(&mut record.routes);
    record.routes = new_routes;
}

fn update_gateways_of_service_routes(record: &mut AttachmentRecord, network: &NetworkSpec) {
    let addresses = &record.addresses;
    record.routes.retain_mut(|route| {
        if !is_host_route_to_service_ip(route) {
            return true;
        }
        let link_address = find_address_of_same_family(addresses, route.destination.ip());
        route.via = link_address.and_then(|address| network.gateway_for(address));
        route.via.is_some()
    });
}

/// Returns the routes of a routing table that sends all packets from `addresses` to the network's
/// gateways.
fn build_default_routes_for_table(
    addresses: impl Iterator<Item = IpNetwork>,
    network: &NetworkSpec,
    table: u32,
) -> Vec<RouteSpec> {
    let defaults = addresses.filter_map(|ip| {
        let via = network.default_gateway_for(ip)?;
        Some(RouteSpec::new(default_route_prefix(ip.ip()), Some(via)))
    });

    let mut routes: Vec<RouteSpec> = Vec::new();
    for route in defaults {
        if routes.iter().all(|existing| existing.destination != route.destination) {
            routes.push(route);
        }
    }

    // In a routed network, IPv6 for the link's own subnet goes through the gateway too. The table
    // needs those routes, and the route to the gateway itself.
    if routes.iter().any(|route| route.destination.is_ipv6()) {
        routes.extend(managed_network::ipv6_subnet_routes_via_gateway(network));
    }

    let table = Some(table);
    Vec::from_iter(routes.into_iter().map(|route| RouteSpec { table, ..route }))
}

/// Returns the attachments that publish ports but have no reply table, and so depend on the main
/// table's default route.
pub fn port_publishers_without_reply_table(
    records: &[AttachmentRecord],
) -> impl Iterator<Item = &AttachmentRecord> {
    let has_table =
        |record: &AttachmentRecord| record.routes.iter().any(|route| route.table.is_some());
    records.iter().filter(move |record| !record.publish.is_empty() && !has_table(record))
}

/// Returns whether the default routes that `request` inherits from its network need a higher
/// metric, because published ports in `records` depend on the current default route.
pub fn needs_backup_route_metric(request: &AttachRequest, records: &[AttachmentRecord]) -> bool {
    // A user who asks for a default route or names a gateway gets exactly that.
    let requests_default_route = request.default_route
        || !request.gateways.is_empty()
        || request.static_addresses().any(|address| address.gateway.is_some());

    !requests_default_route
        && request.publish.is_empty()
        && port_publishers_without_reply_table(records).next().is_some()
}

/// Returns a warning if `steps` delete the default route on which another interface's published
/// ports depend.
pub fn format_lost_default_route_warning(
    steps: &[Step],
    records: &[AttachmentRecord],
) -> Option<String> {
    let deletes_default_route_of = |step: &Step, ifname: &IfName| match step {
        Step::DelRoute(deletion) => deletion.route.is_default() && deletion.dev == *ifname,
        _ => false,
    };
    let ifname = port_publishers_without_reply_table(records)
        .map(|record| &record.owner.ifname)
        .find(|ifname| steps.iter().any(|step| deletes_default_route_of(step, ifname)))?;

    Some(format!(
        "the published ports of `{ifname}` lose their default route, and cannot answer: attach \
             `{ifname}` with `--route default,via=GATEWAY,table=N`, or publish all on one network"
    ))
}
