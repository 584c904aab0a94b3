//! Handles `Join` and `EndpointOperInfo`: hands the endpoint's link over to Docker with its
//! gateways and routes, and finishes its setup inside the container.

use std::net::IpAddr;
use std::sync::atomic::Ordering;

use ipnetwork::IpNetwork;
use serde_json::{Value, json};

use super::DockerDriverRequest;
use super::delete::delete_endpoints_of_exited_containers;
use crate::docker::network::unmanaged_mirror;
use crate::docker::{DockerDriver, access, dns, gateway, ifname, records, service_labels, tenant};
use netpipe_base::{Error, Result};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::undo::fail_with_first_step_error;
use netpipe_context::{Context, links};
use netpipe_host::address::probe_segment;
use netpipe_lookup::ResolvedTarget;
use netpipe_plan::{InterfaceRoute, Step, default_routes};
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{LinkKind, NetworkSpec, RouteSpec};

/// Docker's `RouteType` for a route via a gateway.
const ROUTE_TYPE_NEXT_HOP: u8 = 0;
/// Docker's `RouteType` for a route to a destination on the link.
const ROUTE_TYPE_CONNECTED: u8 = 1;

/// Returns the path at which this process can open the container's network namespace, which Docker
/// calls `sandbox`.
///
/// If Docker has its own mount namespace, as in Ubuntu's snap, `sandbox` is only an empty file
/// outside it.
pub(in crate::docker) fn find_accessible_netns_path(
    driver: &DockerDriver,
    sandbox: &str,
) -> String {
    let daemon_pid = driver.daemon_pid.load(Ordering::Relaxed);
    // Avoid `/var/run`: it is an absolute symlink, which would resolve in this process's mount
    // namespace.
    let via_daemon_root =
        format!("/proc/{daemon_pid}/root{}", sandbox.replacen("/var/run/", "/run/", 1));

    let can_open = |path: &str| netpipe_sys::netns::Netns::open(path.as_ref()).is_ok();
    if !can_open(sandbox) && can_open(&via_daemon_root) { via_daemon_root } else { sandbox.into() }
}

pub fn handle_join(
    driver: &DockerDriver,
    ctx: &Context,
    request: &DockerDriverRequest,
) -> Result<Value> {
    let sandbox = find_accessible_netns_path(driver, &request.sandbox_key);
    driver.sandboxes.write_netns_path(&request.endpoint, &sandbox);

    let mut network = records::load_network_record(ctx, &request.network)?;
    let no_link_error = || Error::not_found("netpipe has created no link for this container");
    // If the store is unreachable, a missing record proves nothing, so the outage is reported
    // instead.
    let record = records::find_endpoint_attachment(ctx, &request.endpoint)?
        .ok_or_else(|| ctx.records.outage_error().unwrap_or_else(no_link_error))?;

    apply_container_labels(driver, ctx, &record, &request.network, &sandbox)?;

    let managed_network = records::managed_network_of_attachment(ctx, &record)?;
    if managed_network.as_ref().is_some_and(|spec| spec.internal) {
        // Treat the Docker network as internal too, in this call only.
        network.internal = true;
    }
    let gateways = match unmanaged_mirror::follow_network(ctx, &mut network)? {
        Some(_) if network.internal => Vec::new(),
        Some(spec) => records::gateways_for_attachment(&spec, &record),
        None => choose_gateways(ctx, &mut network, managed_network.as_ref(), &record)?,
    };
    if managed_network.is_none()
        && gateways.is_empty()
        && let Some(name) = network.mirrored_unmanaged_network_name()
    {
        super::requested_ports::reject_ports_without_gateway(ctx, request, &name, &sandbox)?;
    }
    if record.tenant.is_some() {
        // Read the record again, now with the lists from the container's labels.
        let labelled = ctx.registry()?.attachment(&record.owner)?;
        let labelled = labelled.as_ref().unwrap_or(&record);
        dns::block_embedded_dns_if_needed(labelled, managed_network.as_ref(), &sandbox)?;
        access::apply_access_lists_to_sandbox_interfaces(
            ctx,
            labelled,
            managed_network.as_ref(),
            sandbox.as_ref(),
        )?;
    }

    let requested_prefix =
        ifname::choose_ifname_prefix_and_save_rename(ctx, &request.endpoint, &sandbox)?;
    let prefix = requested_prefix.as_deref().or(network.prefix.as_deref()).unwrap_or("eth");
    build_join_response(&request.endpoint, prefix, &network, &record, &gateways)
}

/// Applies the joining container's labels: its access lists, DNS names, services and ports.
fn apply_container_labels(
    driver: &DockerDriver,
    ctx: &Context,
    record: &AttachmentRecord,
    network_id: &str,
    sandbox: &str,
) -> Result<()> {
    let Some(joining) =
        access::apply_acls_and_dns_names_at_join(driver, ctx, record, network_id, sandbox)?
    else {
        return Ok(());
    };

    service_labels::apply_service_and_port_labels_at_join(driver, ctx, record, joining, || {
        delete_endpoints_of_exited_containers(driver, ctx)
    })?;
    let container = ifname::resolve_sandbox_target(sandbox)?;
    service_labels::remove_service_routes_during_join(driver, ctx, record, &container)?;
    Ok(())
}

/// Returns the gateways that Docker routes through. May drop unconfirmed gateways from `network`.
///
/// There are three cases:
/// - There are none if netpipe's network or Docker's is internal.
/// - Any other managed network has netpipe's own.
/// - Otherwise the Docker network's gateways are used, if they are reachable on the link and lead
///   off this host.
fn choose_gateways(
    ctx: &Context,
    network: &mut DockerNetworkRecord,
    managed_network: Option<&NetworkSpec>,
    record: &AttachmentRecord,
) -> Result<Vec<IpAddr>> {
    if let Some(spec) = managed_network {
        if spec.internal {
            // Report no gateway for an internal network. If it had IPv4 and IPv6 gateways, Docker
            // would prefer it to a network that has outside access in only one family.
            // `finish_link_name_routes_and_dns` adds the default routes instead.
            return Ok(Vec::new());
        }
        // The user may have passed `--internal` to Docker, although the netpipe network has outside
        // access. The container then gets no gateway.
        if !network.internal {
            return Ok(records::gateways_for_attachment(spec, record));
        }
    }

    gateway::drop_unanswering_gateways_from_record(ctx, network, record.parent_link())?;
    list_reachable_off_host_gateways(ctx, network, record)
}

/// Builds the response to `Join`. Docker names the link `prefix` plus a number.
fn build_join_response(
    endpoint: &str,
    prefix: &str,
    network: &DockerNetworkRecord,
    record: &AttachmentRecord,
    gateways: &[IpAddr],
) -> Result<Value> {
    let routes = build_join_routes(network, record, gateways);
    // `DisableGatewayService` keeps Docker from connecting a container without a gateway to
    // `docker_gwbridge`.
    let mut response = json!({
        "InterfaceName": { "SrcName": records::endpoint_link_name(endpoint)?, "DstPrefix": prefix },
        "StaticRoutes": routes,
        "DisableGatewayService": network.internal || network.on_link || network.is_unmanaged_mirror(),
    });
    for gateway in gateways {
        let family = if gateway.is_ipv4() { "" } else { "IPv6" };
        response[format!("Gateway{family}")] = json!(gateway);
    }
    Ok(response)
}

/// Returns whether the network has the `tenant` option but not netpipe's IPAM driver, so that
/// Docker's addresses may need replacing.
fn may_replace_docker_addresses(network: &DockerNetworkRecord) -> bool {
    network.declaration.is_some() && !network.gives_addresses
}

fn build_join_routes(
    network: &DockerNetworkRecord,
    record: &AttachmentRecord,
    gateways: &[IpAddr],
) -> Vec<Value> {
    let mut routes = build_static_routes_json(record);
    if may_replace_docker_addresses(network) {
        // Add on-link routes to the gateways: Docker adds the default routes while the link still
        // has Docker's addresses, which may be in other subnets.
        let host_route = |ip: &IpAddr| connected_route_json(IpNetwork::from(*ip));
        let mut gateway_routes: Vec<_> = gateways.iter().map(host_route).collect();
        gateway_routes.retain(|route| !routes.contains(route));
        routes.extend(gateway_routes);
    }

    // An `on_link` network has default routes without a gateway.
    if network.on_link && !network.internal {
        for address in &record.addresses {
            let destination = if address.is_ipv4() { "0.0.0.0/0" } else { "::/0" };
            routes.push(connected_route_json(destination));
        }
    }
    routes
}

/// Returns the network's gateways that the container can reach on its link.
///
/// The list is empty if the network is internal, the host is a gateway, or the bridge has no port
/// that leads off this host. Without a gateway, Docker connects the container of a non-internal
/// network to `docker_gwbridge`, which also publishes ports.
fn list_reachable_off_host_gateways(
    ctx: &Context,
    network: &DockerNetworkRecord,
    record: &AttachmentRecord,
) -> Result<Vec<IpAddr>> {
    if network.internal || network.gateways.is_empty() {
        return Ok(Vec::new());
    }

    let mut netlink = ctx.open_host_netlink()?;
    let host_addresses = links::list_addresses(&mut netlink)?;
    let is_gateway = |ip: IpNetwork| network.gateways.contains(&ip.ip());
    let host_is_gateway = host_addresses.iter().any(|address| is_gateway(address.ip));
    // A bridge reaches other hosts only if it has a port that leads to them. Any other kind of link
    // is assumed to reach them.
    let reaches_other_hosts = match record.kind {
        LinkKind::Bridge => {
            let bridge = links::require_link(&mut netlink, &record.link)?;
            probe_segment::has_ports_to_unrecorded_hosts(ctx, &mut netlink, &bridge)?
        }
        _ => true,
    };
    if !reaches_other_hosts || host_is_gateway {
        return Ok(Vec::new());
    }

    let is_on_link =
        |gateway: &&IpAddr| record.addresses.iter().any(|address| address.contains(**gateway));
    Ok(network.gateways.iter().filter(is_on_link).copied().collect())
}

fn connected_route_json(destination: impl serde::Serialize) -> Value {
    json!({ "Destination": destination, "RouteType": ROUTE_TYPE_CONNECTED })
}

/// Returns the routes that Docker itself can add before the container's process starts.
fn build_static_routes_json(record: &AttachmentRecord) -> Vec<Value> {
    let static_route = |route: &RouteSpec| match route.via {
        Some(via) => {
            json!({
                "Destination": route.destination,
                "RouteType": ROUTE_TYPE_NEXT_HOP,
                "NextHop": via,
            })
        }
        None => connected_route_json(route.destination),
    };
    record.routes.iter().filter(|route| route.has_no_extra_options()).map(static_route).collect()
}

/// Handles `EndpointOperInfo`, by finishing the endpoint's setup.
///
/// The response lists no ports, because they would not reach `docker port`: Docker accepts only its
/// own Go types there (`getEndpointPortMapInfo` in moby's daemon/network.go).
pub fn finish_join_on_oper_info(
    driver: &DockerDriver,
    ctx: &Context,
    request: &DockerDriverRequest,
) -> Value {
    let network = records::load_network_record(ctx, &request.network);
    let may_replace_addresses = network.is_ok_and(|network| may_replace_docker_addresses(&network));

    // Log the error instead of returning it, because Docker would not show it.
    if let Err(error) =
        finish_link_name_routes_and_dns(driver, ctx, &request.endpoint, may_replace_addresses)
    {
        ctx.warn(format!("cannot finish connecting a container: {error}"));
    }
    json!({ "Value": {} })
}

/// Renames the link, and sets up its addresses, routes and DNS. Runs after Docker has moved the
/// link, and before the container's process starts.
fn finish_link_name_routes_and_dns(
    driver: &DockerDriver,
    ctx: &Context,
    endpoint: &str,
    may_replace_addresses: bool,
) -> Result<()> {
    // A failed rename does not stop the other steps. Its error is returned after them.
    let rename_result = ifname::apply_pending_rename(ctx, endpoint);
    // The namespace is unknown before Docker 28. The agent then finishes the setup when it repairs
    // the container after its start.
    let Some(sandbox) = driver.sandboxes.read_netns_path_if_no_attachment_yet(endpoint) else {
        return rename_result;
    };

    ifname::delete_requested_name_symlink(ctx, endpoint);
    let Some(record) = records::find_endpoint_attachment(ctx, endpoint)? else {
        return rename_result;
    };

    let managed_network = records::managed_network_of_attachment(ctx, &record)?;
    // The link has got another index than at `Join` if that was taken in the container.
    let guard_result = access::apply_access_lists_to_sandbox_interfaces(
        ctx,
        &record,
        managed_network.as_ref(),
        &sandbox,
    );
    // Docker has put its own addresses on the link. Swap them for those that netpipe chose at
    // `CreateEndpoint`.
    if may_replace_addresses && managed_network.is_some() {
        tenant::addresses::replace_docker_ips_with_recorded(ctx, &record, &sandbox)?;
    }
    // `Join` reported no gateway for an internal network, so its default routes are added here.
    if managed_network.is_some_and(|spec| spec.internal) {
        add_internal_default_routes(
            ctx,
            &record,
            &ifname::resolve_sandbox_target(&sandbox.to_string_lossy())?,
        )?;
    }

    let routes_result = service_labels::restore_service_routes(driver, ctx, &record, &sandbox);
    let dns_result = dns::set_up_container_dns_after_join(driver, ctx, &record, &sandbox);
    guard_result.and(rename_result).and(routes_result).and(dns_result)
}

/// Adds the default routes for the link of an internal network, if Docker has moved the link into
/// `resolved_target`.
///
/// Their metric, which Docker cannot set, ranks them below other default routes.
fn add_internal_default_routes(
    ctx: &Context,
    record: &AttachmentRecord,
    resolved_target: &ResolvedTarget,
) -> Result<()> {
    let mut open_target = OpenTarget::open(ctx, resolved_target, |_| Vec::new())?;
    // Docker has renamed the link, so find it by its MAC.
    let Some(link) = open_target.netns_state.link_by_mac(record.mac) else {
        return Ok(());
    };

    let mut steps = Vec::new();
    for next_hop in default_routes::list_requested_default_next_hops(record) {
        let route = next_hop.to_route(default_routes::metrics_for_attachment(record))?;
        let destination_and_metric = (route.destination, route.metric);
        let mut routes = open_target.netns_state.routes.iter();
        if !routes.any(|other| (other.destination, other.metric) == destination_and_metric) {
            let dev = link.name.parse()?;
            steps.push(Step::AddRoute(InterfaceRoute { dev, route }));
        }
    }
    fail_with_first_step_error(open_target.executor(ctx).run_steps_best_effort(&steps))
}
