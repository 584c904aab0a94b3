//! A served network as one of a container's several.
//!
//! Published ports have to answer by their own link: a router drops what comes by another. Engines connect
//! networks one by one, so their attachments get a routing table for that. For other attachments, later
//! default routes stand behind that of the ports. A backend always gets such a table, because its clients may be in the
//! subnet of a link that comes later.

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

/// The routing table for answers from published ports: `np` as a number.
const REPLY_ROUTING_TABLE: u32 = 0x6e70;

/// The metric of the default routes of an internal network. They lead to the tenant's other networks, and
/// stand behind those of a network with a way out.
pub const INTERNAL_DEFAULT_ROUTE_METRIC: u32 = 2048;

/// The metric that leaves a container's default routes first; none if it has none that lead outside.
pub fn metric_after_default_routes(netns_state: &NetnsSnapshot) -> Option<u32> {
    let defaults = netns_state.routes.iter().filter(|route| route.is_default());
    let defaults = defaults.filter(|route| route.metric < INTERNAL_DEFAULT_ROUTE_METRIC);
    defaults.map(|route| route.metric + 1).max()
}

/// Has the answers from a request's published ports leave by its own link. By another they would miss
/// the translation of their source.
pub fn add_reply_routes_to_request(request: &mut AttachRequest, network: &NetworkSpec) {
    if request.publish.is_empty() {
        return;
    }
    let defaults = request.static_addresses().map(|address| address.ip);
    let free = network
        .subnets
        .iter()
        .filter(|_| request.wants_auto_address());
    let routes =
        build_default_routes_for_table(defaults.chain(free.copied()), network, REPLY_ROUTING_TABLE);
    request.routes.extend(routes);
}

/// The routes by which a backend answers. A container may be a backend in several tenants, so the number of the
/// table depends on the link.
pub fn build_backend_reply_routes(
    record: &AttachmentRecord,
    network: &NetworkSpec,
) -> Vec<RouteSpec> {
    let (Some(name), Some(first)) = (&record.network, record.addresses.first()) else {
        return Vec::new();
    };
    // Only the lack of a default route keeps the containers of such an engine's network inside.
    if record.engine_network.as_ref().is_some_and(|it| it.internal) && !network.internal {
        return Vec::new();
    }
    let table = (REPLY_ROUTING_TABLE << 16)
        | (link_creation_group_for_owner_mark(&format!("{name} {first}")) & 0xffff);
    build_default_routes_for_table(record.addresses.iter().copied(), network, table)
}

/// Adds [`build_backend_reply_routes`] to a record that has no table yet.
pub fn add_reply_routes_to_record(record: &mut AttachmentRecord, network: &NetworkSpec) {
    if record.routes.iter().all(|route| route.table.is_none()) {
        record
            .routes
            .extend(build_backend_reply_routes(record, network));
    }
}

/// The highest metric of a backend's routes to its own services. Each later link of the container gets the next lower one.
const MAX_SERVICE_ROUTE_METRIC: u32 = 0x6e70;

/// Whether [`add_service_routes_to_record`] has made this route.
pub fn is_host_route_to_service_ip(route: &RouteSpec) -> bool {
    let is_host = route.destination == IpNetwork::from(route.destination.ip());
    is_host
        && route.metric.is_some_and(|it| {
            (MAX_SERVICE_ROUTE_METRIC - 256..=MAX_SERVICE_ROUTE_METRIC).contains(&it)
        })
}

/// Has a backend reach these addresses of its services by its own link. By another link, a connection that the router
/// gives to the backend itself would arrive from one of its own addresses, and the kernel would drop that.
pub fn add_service_routes_to_record(
    record: &mut AttachmentRecord,
    network: &NetworkSpec,
    addresses: &[IpAddr],
    others: &[AttachmentRecord],
) {
    let earlier = others.iter().flat_map(|other| &other.routes);
    let earlier = earlier.filter(|route| is_host_route_to_service_ip(route));
    let lowest = earlier.filter_map(|route| route.metric).min();
    let metric = Some(lowest.map_or(MAX_SERVICE_ROUTE_METRIC, |it| it - 1));
    record
        .routes
        .retain(|route| !is_host_route_to_service_ip(route));
    for address in addresses {
        let mut own = record.addresses.iter();
        let via = own.find(|own| own.is_ipv4() == address.is_ipv4());
        // The route to its own subnet is enough, unless it has to win over the route of an earlier link.
        let is_near = lowest.is_none() && via.is_some_and(|own| own.contains(*address));
        if let Some(via) = via
            .and_then(|own| network.gateway_for(*own))
            .filter(|_| !is_near)
        {
            let route = RouteSpec::new((*address).into(), Some(via));
            record.routes.push(RouteSpec { metric, ..route });
        }
    }
}

/// Replaces the routes that netpipe has derived from a served network's subnets and gateways.
pub(crate) fn update_derived_routes_in_record(
    updated: &mut AttachmentRecord,
    before: &AttachmentRecord,
    old: &NetworkSpec,
    new: &NetworkSpec,
) {
    let list_tables = |record: &AttachmentRecord, spec| {
        [
            build_default_routes_for_table(
                record.addresses.iter().copied(),
                spec,
                REPLY_ROUTING_TABLE,
            ),
            build_backend_reply_routes(record, spec),
        ]
    };
    for (old_table, new_table) in list_tables(before, old)
        .into_iter()
        .zip(list_tables(updated, new))
    {
        if let Some(start) = updated.routes.iter().position(|it| old_table.contains(it)) {
            updated.routes.retain(|it| !old_table.contains(it));
            updated.routes.splice(start..start, new_table);
        }
    }

    let addresses = &updated.addresses;
    let old_inside = managed_network::ipv6_subnet_routes_via_gateway(old);
    let mut inside = managed_network::ipv6_subnet_routes_via_gateway(new);
    inside.retain(|route| {
        addresses
            .iter()
            .any(|it| it.contains(route.destination.ip()))
    });
    updated.routes.retain(|it| !old_inside.contains(it));
    updated.routes.splice(..0, inside);

    updated.routes.retain_mut(|route| {
        if !is_host_route_to_service_ip(route) {
            return true;
        }
        let own = addresses
            .iter()
            .find(|it| it.is_ipv4() == route.destination.is_ipv4());
        route.via = own.and_then(|it| new.gateway_for(*it));
        route.via.is_some()
    });
}

/// A table that leads all packets from these addresses to the network's gateways.
fn build_default_routes_for_table(
    addresses: impl Iterator<Item = IpNetwork>,
    network: &NetworkSpec,
    table: u32,
) -> Vec<RouteSpec> {
    let defaults = addresses.filter_map(|ip| {
        let via = network.gateway_for(ip)?;
        Some(RouteSpec::new(default_route_prefix(ip.ip()), Some(via)))
    });
    let mut routes: Vec<RouteSpec> = Vec::new();
    for route in defaults {
        if routes.iter().all(|it| it.destination != route.destination) {
            routes.push(route);
        }
    }
    if routes.iter().any(|route| route.destination.is_ipv6()) {
        routes.extend(managed_network::ipv6_subnet_routes_via_gateway(network));
    }
    let table = Some(table);
    Vec::from_iter(routes.into_iter().map(|one| RouteSpec { table, ..one }))
}

/// The metric of default routes that leave the first place to those of published ports. It is above the kernel's
/// for IPv6, and below that of internal networks.
pub const BACKUP_DEFAULT_ROUTE_METRIC: u32 = 1536;

/// The interfaces of a target whose ports depend on the main table's default route.
pub fn port_publishers_without_reply_table(
    records: &[AttachmentRecord],
) -> impl Iterator<Item = &AttachmentRecord> {
    let has_table = |one: &AttachmentRecord| one.routes.iter().any(|route| route.table.is_some());
    let all = records.iter();
    all.filter(move |one| !one.publish.is_empty() && !has_table(one))
}

/// Whether the default routes that a network gives to a request have to stand behind those of `records`.
pub fn needs_backup_route_metric(request: &AttachRequest, records: &[AttachmentRecord]) -> bool {
    let is_asked = request.default_route
        || !request.gateways.is_empty()
        || request.static_addresses().any(|one| one.gateway.is_some());
    !is_asked
        && request.publish.is_empty()
        && port_publishers_without_reply_table(records)
            .next()
            .is_some()
}

/// A warning if these steps take the default route from another interface's ports.
pub fn ports_lose_default_route_warning(
    steps: &[Step],
    records: &[AttachmentRecord],
) -> Option<String> {
    let loses = |ifname: &IfName| {
        steps.iter().any(
            |step| matches!(step, Step::DelRoute(it) if it.route.is_default() && it.dev == *ifname),
        )
    };
    let mut all = port_publishers_without_reply_table(records).map(|one| &one.owner.ifname);
    all.find(|ifname| loses(ifname)).map(|ifname| {
        format!(
            "the published ports of `{ifname}` lose their default route, and cannot answer: attach \
             `{ifname}` with `--route default,via=GATEWAY,table=N`, or publish all on one network"
        )
    })
}
