//! Handles Docker's calls for an *endpoint*, which is one network interface of a container. The
//! handlers appear in the order in which Docker calls them.
//!
//! When the user runs `docker run --network lan`, Docker first calls `CreateEndpoint`, and netpipe
//! creates a link on the host. In reply to `Join`, netpipe names that link and its gateways. Docker
//! then moves the link into the container, and renames it. It calls `EndpointOperInfo` before the
//! container's process starts, which gives netpipe the chance to do what `Join` cannot express.
//! `DeleteEndpoint` follows when the container stops.
//!
//! None of these calls says which container the endpoint is for, and before Docker 28 the
//! container's namespace does not even exist yet. So netpipe's record of the link, the
//! `AttachmentRecord`, starts with a placeholder for the container's name. The module `sync` later
//! learns from Docker's events where the link went.
//!
//! The handlers differ for a *managed* network, whose gateway netpipe provides. That includes the
//! networks of a *tenant*, an isolated group of networks with its own router. A Docker network can
//! define a tenant's network with `-o tenant=acme`, and its record then has a `declaration`.
//!
//! An endpoint's addresses come about in one of three ways:
//! - The Docker network uses netpipe's IPAM driver too (`gives_addresses`): they are reserved
//!   already, and are used as they are.
//! - It defines a tenant's network, but uses another IPAM driver: Docker offers addresses without
//!   knowing which ones other hosts use, so netpipe may have to replace them.
//! - Otherwise Docker's addresses are used as they are, and a conflict is an error.
//!
//! In the code, `network` is usually netpipe's record of the Docker network, and `spec` or
//! `managed_network` is the netpipe network behind it. `sandbox` is Docker's word for the path of
//! the container's network namespace, and the *agent* is netpipe's daemon.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering;

use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde_json::{Value, json};

use super::options::EndpointOptions;
use super::{
    DockerDriver, access, address_owner, dns, gateway, ifname, records, service_labels, tenant,
};
use netpipe_attach::detach::{self, InterfaceSelector};
use netpipe_attach::{attach, stray_links};
use netpipe_base::{Error, ErrorKind, Result, lock_ignoring_poison};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::undo::first_failed_step_error;
use netpipe_context::{Context, NetworkDriverCall, RequestOrigin, links};
use netpipe_host::address::neighbour_probe;
use netpipe_lookup::ResolvedTarget;
use netpipe_plan::{RouteWithIfName, Step, default_routes};
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{
    AddressSpec, AttachLinkArgs, LinkKind, LiteralOrHashedMac, Mac, NetworkName, NetworkSpec,
    RouteSpec, StaticAddress,
};
use netpipe_tenants::ipam::network;

/// Docker's `RouteType` for a route via a gateway.
const ROUTE_TYPE_NEXT_HOP: u8 = 0;
/// Docker's `RouteType` for a route to a destination on the link.
const ROUTE_TYPE_CONNECTED: u8 = 1;

/// The body of a Docker call that concerns a network or one of its endpoints.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NetworkOrEndpointRequest {
    #[serde(rename = "NetworkID")]
    pub network: String,
    #[serde(rename = "EndpointID", default)]
    pub endpoint: String,
    /// For `CreateEndpoint`: the addresses and MAC that Docker has already chosen.
    interface: Option<EndpointInterface>,
    /// The path of the container's network namespace file.
    #[serde(default)]
    pub sandbox_key: String,
    pub options: Option<BTreeMap<String, Value>>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct EndpointInterface {
    address: String,
    #[serde(rename = "AddressIPv6")]
    address_v6: String,
    mac_address: String,
}

/// Handles `CreateEndpoint`: creates the link, and leaves it on the host for Docker to move. With
/// `is_retry`, first deletes whatever an earlier attempt created.
pub fn create(
    driver: &DockerDriver,
    ctx: &Context,
    request: &NetworkOrEndpointRequest,
    is_retry: bool,
) -> Result<Value> {
    if is_retry {
        delete(driver, ctx, &request.endpoint)?;
    }

    let mut network = records::load_network_record(ctx, &request.network)?;
    let endpoint_options = parse_endpoint_options(ctx, request, &network)?;
    let empty_interface = EndpointInterface::default();
    let interface = request.interface.as_ref().unwrap_or(&empty_interface);
    let docker_addresses = interface.addresses()?;

    // In a tenant's network, netpipe checks and may replace the addresses, unless they come from its
    // own IPAM driver.
    let tenant_network =
        tenant::create_or_join_network(ctx, &mut network)?.filter(|_| !network.gives_addresses);
    let mut offered_addresses = match &tenant_network {
        // With `--ipam-driver null`, Docker offers nothing, and the network driver chooses.
        Some((_, spec)) if docker_addresses.is_empty() => wildcard_addresses(&network, spec),
        _ => docker_addresses,
    };
    if endpoint_options.lacks_ipv6 {
        offered_addresses.retain(IpNetwork::is_ipv4);
    }

    let link_request = EndpointLinkRequest {
        network: &network,
        endpoint: &request.endpoint,
        mac: interface.mac()?,
    };
    // The user has asked for an interface name. Save it until Docker has moved the link.
    if let Some(name) = &endpoint_options.ifname {
        // The container's namespace path is not known before `Join`.
        let unknown_sandbox = "";
        ifname::save_requested_name(ctx, &request.endpoint, unknown_sandbox, name)?;
    }

    let attached = match &tenant_network {
        Some((name, spec)) => {
            link_request.attach_to_tenant(driver, ctx, name, spec, &offered_addresses)
        }
        None => link_request.attach_with_offered_addresses(ctx, &offered_addresses),
    };
    let record =
        attached.inspect_err(|_| ifname::delete_requested_name_symlink(ctx, &request.endpoint))?;
    Ok(build_create_response(&record, interface))
}

/// Parses the endpoint's options.
///
/// An unknown option is an error, except in a network that an earlier release created. Such a
/// network is not `strict`, and the option only causes a warning.
fn parse_endpoint_options(
    ctx: &Context,
    request: &NetworkOrEndpointRequest,
    network: &DockerNetworkRecord,
) -> Result<EndpointOptions> {
    let option_map = request.options.clone().unwrap_or_default();
    if let Err(error) = EndpointOptions::reject_unknown(&option_map) {
        if network.strict {
            return Err(error);
        }
        ctx.warn(error.to_string());
    }
    EndpointOptions::parse(&option_map)
}

/// Returns a wildcard, which stands for any free address, for each family that the endpoint needs.
fn wildcard_addresses(network: &DockerNetworkRecord, spec: &NetworkSpec) -> Vec<IpNetwork> {
    let has_ipv6 = network
        .declaration
        .as_ref()
        .is_some_and(|declaration| declaration.ipv6);
    let mut wildcards = tenant::addresses::wildcard_address_per_family(spec);
    wildcards.retain(|ip| ip.is_ipv4() || has_ipv6);
    wildcards
}

/// Builds the response to `CreateEndpoint`. It has only the fields that Docker has not set in
/// `requested`, because Docker rejects any others.
fn build_create_response(record: &AttachmentRecord, requested: &EndpointInterface) -> Value {
    let mut response = json!({});
    // Report no MAC for a link that shares its parent's, such as an ipvlan.
    if requested.mac_address.is_empty() && !record.shares_parent_mac() {
        response["Interface"]["MacAddress"] = json!(record.mac);
    }
    // Docker has offered no address, so report those that netpipe has chosen.
    if requested.address.is_empty() && requested.address_v6.is_empty() {
        for ip in &record.addresses {
            let family = if ip.is_ipv4() { "" } else { "IPv6" };
            response["Interface"][format!("Address{family}")] = json!(ip);
        }
    }
    response
}

impl EndpointInterface {
    fn mac(&self) -> Result<Option<Mac>> {
        if self.mac_address.is_empty() {
            return Ok(None);
        }
        Ok(Some(self.mac_address.parse()?))
    }

    fn addresses(&self) -> Result<Vec<IpNetwork>> {
        [&self.address, &self.address_v6]
            .into_iter()
            .filter(|text| !text.is_empty())
            .map(|text| Ok(text.parse::<StaticAddress>()?.ip))
            .collect()
    }
}

/// The link that Docker requests for an endpoint.
struct EndpointLinkRequest<'a> {
    network: &'a DockerNetworkRecord,
    endpoint: &'a str,
    mac: Option<Mac>,
}

impl EndpointLinkRequest<'_> {
    /// Attaches the endpoint with exactly the addresses that Docker `offered`.
    fn attach_with_offered_addresses(
        &self,
        ctx: &Context,
        offered: &[IpNetwork],
    ) -> Result<AttachmentRecord> {
        let local_address = None;
        self.attach(ctx, offered, local_address).map_err(|error| {
            if error.kind() != ErrorKind::Conflict || self.network.gives_addresses {
                return error;
            }
            // Docker's default IPAM driver would keep offering the conflicting address.
            error
                .with_hint("with `--ipam-driver netpipe`, Docker gets only addresses that are free")
        })
    }

    /// Attaches the endpoint to a tenant's network. An address that Docker `offered` is replaced if
    /// it is in use anywhere in that network, including on other hosts.
    fn attach_to_tenant(
        &self,
        driver: &DockerDriver,
        ctx: &Context,
        network_name: &NetworkName,
        spec: &NetworkSpec,
        offered: &[IpNetwork],
    ) -> Result<AttachmentRecord> {
        let local_address = tenant::addresses::docker_address_to_keep(ctx, spec, offered)?;
        // While Docker is starting, first delete the endpoints that remain from before its restart.
        // Docker could not have them deleted, because it loads the driver of a tenant's network
        // only at `CreateEndpoint`.
        if !driver.api_responds.load(Ordering::Relaxed) {
            delete_endpoints_of_exited_containers(driver, ctx)?;
        }

        let mut conflict_count = 0;
        loop {
            let choose = || {
                tenant::addresses::pick_offered_or_free_ips_with_gc(
                    driver,
                    ctx,
                    network_name,
                    spec,
                    offered,
                    conflict_count,
                )
            };
            let chosen = retry_after_deleting_stale(driver, ctx, choose)?;
            match self.attach(ctx, &chosen, local_address) {
                // Another container just took one of the chosen addresses, so choose again.
                Err(error)
                    if error.kind() == ErrorKind::Conflict && conflict_count < MAX_CAS_ATTEMPTS =>
                {
                    conflict_count += 1;
                }
                attached => return attached,
            }
        }
    }

    /// Creates the link with `addresses`, and records it under a placeholder container name.
    ///
    /// `local_address` is an address from Docker's own IPAM driver that the link keeps in addition.
    fn attach(
        &self,
        ctx: &Context,
        addresses: &[IpNetwork],
        local_address: Option<IpNetwork>,
    ) -> Result<AttachmentRecord> {
        let args = self.build_attach_args(ctx, addresses)?;
        let mut driver_call = records::driver_call_for_unknown_container(self.endpoint)?;
        driver_call.network.internal = self.network.internal;
        driver_call.network.local_address = local_address;

        let args_with_addresses = AttachLinkArgs {
            addresses: to_address_args(addresses)?,
            ..args
        };
        let request = attach::build_request(ctx, driver_call.target.clone(), args_with_addresses)?;
        let ctx = &ctx.for_origin(RequestOrigin::Driver(driver_call));
        let wait_for_container = None;
        Ok(attach::attach_target(ctx, &request, wait_for_container)?.record)
    }

    /// Builds the link and options of the attach, and leaves the address arguments empty.
    fn build_attach_args(&self, ctx: &Context, addresses: &[IpNetwork]) -> Result<AttachLinkArgs> {
        let mut args = AttachLinkArgs {
            link: self.network.link_arg()?,
            options: self.network.link_config()?,
            addresses: Vec::new(),
        };
        args.options.ifname = Some(records::endpoint_link_name(self.endpoint)?);
        args.options.mac = self.mac.map(LiteralOrHashedMac).or(args.options.mac);
        if !self.network.gives_addresses {
            return Ok(args);
        }

        // netpipe's IPAM driver has already reserved and probed the addresses.
        args.options.reserved = true;
        args.options.no_probe = true;
        let Some(first_ip) = addresses.first().map(IpNetwork::ip) else {
            return Ok(args);
        };
        // Docker does not tell the network driver which netpipe network the address was reserved
        // in. If the link names a managed network, the address must come from there. Otherwise the
        // reservation is looked up.
        if let Some((name, _)) = records::managed_network_named_by_link_arg(ctx, &args.link)? {
            require_ip_from_network(ctx, &name, first_ip)?;
        } else if args.options.network.is_none() {
            args.options.network = find_network_of_reserved_ip(ctx, first_ip, self.mac)?;
        }
        Ok(args)
    }
}

/// Converts addresses to the arguments of `netpipe attach`. An empty list becomes `none`.
fn to_address_args(addresses: &[IpNetwork]) -> Result<Vec<AddressSpec>> {
    if addresses.is_empty() {
        return Ok(vec![AddressSpec::None]);
    }
    // Parse each address from its text, so that it is validated as on the command line.
    addresses.iter().map(|ip| ip.to_string().parse()).collect()
}

/// Fails unless `first_ip`, a link's first address, is allocated in network `name`, as it is if
/// netpipe's IPAM driver took the address from that network.
fn require_ip_from_network(ctx: &Context, name: &NetworkName, first_ip: IpAddr) -> Result<()> {
    if ctx.registry()?.is_address_used(name, first_ip)? {
        return Ok(());
    }
    let message = format!("{first_ip} is not from network `{name}`");
    let hint = format!("create Docker's network with --ipam-opt network={name}");
    Err(Error::usage(message)
        .with_hint(hint)
        .with_hint(super::pool::COMPOSE_IPAM_OPTION_HINT))
}

/// Returns the network in which netpipe reserved `ip` for a Docker link, or `None` if there is no
/// such reservation.
///
/// Networks in different VLANs may have the same subnet, so the reservation's MAC decides.
fn find_network_of_reserved_ip(
    ctx: &Context,
    ip: IpAddr,
    mac: Option<Mac>,
) -> Result<Option<NetworkName>> {
    let mut fallback = None;
    for (name, spec) in network::list(ctx)? {
        if !spec.subnets.iter().any(|subnet| subnet.contains(ip)) {
            continue;
        }
        match address_owner::find_owner_of_unattached_address(ctx, &name, ip)? {
            Some(holder) if holder.mac.is_some() && holder.mac == mac => return Ok(Some(name)),
            // Reservations written by earlier releases have no MAC.
            Some(holder) if holder.mac.is_none() => fallback = fallback.or(Some(name)),
            _ => {}
        }
    }
    Ok(fallback)
}

/// Returns the path at which this process can open the container's network namespace, which Docker
/// calls `sandbox`.
///
/// If Docker has its own mount namespace, as in Ubuntu's snap, `sandbox` is only an empty file
/// outside it.
pub(super) fn find_accessible_netns_path(driver: &DockerDriver, sandbox: &str) -> String {
    let daemon_pid = driver.daemon_pid.load(Ordering::Relaxed);
    // Avoid `/var/run`: it is an absolute symlink, which would resolve in this process's mount
    // namespace.
    let via_daemon_root = format!(
        "/proc/{daemon_pid}/root{}",
        sandbox.replacen("/var/run/", "/run/", 1)
    );

    let can_open = |path: &str| netpipe_sys::netns::Netns::open(path.as_ref()).is_ok();
    if !can_open(sandbox) && can_open(&via_daemon_root) {
        via_daemon_root
    } else {
        sandbox.into()
    }
}

/// Handles `Join`: tells Docker which link to move into the container, and which gateways and
/// routes to add.
pub fn handle_join(
    driver: &DockerDriver,
    ctx: &Context,
    request: &NetworkOrEndpointRequest,
) -> Result<Value> {
    let sandbox = find_accessible_netns_path(driver, &request.sandbox_key);
    driver
        .sandboxes
        .write_netns_path(&request.endpoint, &sandbox);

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
    let gateways = choose_gateways(ctx, &mut network, managed_network.as_ref(), &record)?;
    dns::block_embedded_dns_if_needed(ctx, &record, managed_network.as_ref(), &sandbox)?;

    // Docker names the interface with a prefix and a number. The endpoint's own prefix wins over
    // the network's.
    let requested_prefix = ifname::choose_prefix_and_save_rename(ctx, &request.endpoint, &sandbox)?;
    let prefix = requested_prefix
        .as_deref()
        .or(network.prefix.as_deref())
        .unwrap_or("eth");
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

    service_labels::apply_at_join(driver, ctx, record, joining, || {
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
        "DisableGatewayService": network.internal || network.on_link,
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

/// Returns the `StaticRoutes` of the response to `Join`.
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
            let destination = if address.is_ipv4() {
                "0.0.0.0/0"
            } else {
                "::/0"
            };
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
            neighbour_probe::has_ports_to_unrecorded_hosts(ctx, &mut netlink, &bridge)?
        }
        _ => true,
    };
    if !reaches_other_hosts || host_is_gateway {
        return Ok(Vec::new());
    }

    // Keep the gateways that lie in a subnet of the link.
    let is_on_link = |gateway: &&IpAddr| {
        record
            .addresses
            .iter()
            .any(|address| address.contains(**gateway))
    };
    Ok(network
        .gateways
        .iter()
        .filter(is_on_link)
        .copied()
        .collect())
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
    record
        .routes
        .iter()
        .filter(|route| route.has_no_extra_options())
        .map(static_route)
        .collect()
}

/// Handles `EndpointOperInfo`, by finishing the endpoint's setup.
///
/// The response lists no ports, because they would not reach `docker port`: Docker accepts only its
/// own Go types there (`getEndpointPortMapInfo` in moby's daemon/network.go).
pub fn finish_join_on_oper_info(
    driver: &DockerDriver,
    ctx: &Context,
    request: &NetworkOrEndpointRequest,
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
    let Some(sandbox) = driver.sandboxes.netns_path_if_unconnected(endpoint) else {
        return rename_result;
    };

    ifname::delete_requested_name_symlink(ctx, endpoint);
    let Some(record) = records::find_endpoint_attachment(ctx, endpoint)? else {
        return rename_result;
    };

    let managed_network = records::managed_network_of_attachment(ctx, &record)?;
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
    let dns_result = dns::set_up_after_join(driver, ctx, &record, &sandbox);
    rename_result.and(routes_result).and(dns_result)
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
    for next_hop in default_routes::list_in_attachment_record(record) {
        let route = next_hop.to_route(default_routes::metrics_for_attachment(record))?;
        let destination_and_metric = (route.destination, route.metric);
        let mut routes = open_target.netns_state.routes.iter();
        if !routes.any(|other| (other.destination, other.metric) == destination_and_metric) {
            let dev = link.name.parse()?;
            steps.push(Step::AddRoute(RouteWithIfName { dev, route }));
        }
    }
    first_failed_step_error(open_target.executor(ctx).run_steps_best_effort(&steps))
}

/// Handles `DeleteEndpoint`: deletes the link. Succeeds if the link does not exist.
pub fn delete(driver: &DockerDriver, ctx: &Context, endpoint: &str) -> Result<()> {
    ifname::delete_requested_name_symlink(ctx, endpoint);
    driver.sandboxes.remove(endpoint);

    let mut has_container_started = false;
    // Look the record up again after each detach, because the agent may rename it meanwhile.
    while let Some(record) = records::find_endpoint_attachment(ctx, endpoint)? {
        // A record that is no longer waiting for Docker's move shows that the container has really
        // started.
        if !record.awaits_engine_move() {
            has_container_started = true;
        }
        detach_recorded_link(ctx, endpoint, record)?;
    }

    // Remove the endpoint's state file again: the thread in `late_sandbox` may have rewritten it
    // meanwhile.
    driver.sandboxes.remove(endpoint);
    service_labels::drop_state_and_failed_start_services(
        driver,
        ctx,
        endpoint,
        has_container_started,
    );
    stray_links::delete_link_returned_by_docker(ctx, records::endpoint_link_name(endpoint)?)
        .map(drop)
}

/// The namespace path of PID 0, which cannot exist.
const NONEXISTENT_NETNS: &str = "/proc/0/ns/net";

/// Deletes the link that `record` describes, and the record.
fn detach_recorded_link(ctx: &Context, endpoint: &str, record: AttachmentRecord) -> Result<()> {
    // A link such as a macvlan has no peer on the host through which to delete it. Docker may have
    // moved the link itself back to the host by now, so delete it there.
    if record.host_ifname.is_none() {
        stray_links::delete_link_returned_by_docker(ctx, records::endpoint_link_name(endpoint)?)?;
    }

    // `TargetState::Here` means that the container is running on this host.
    let is_running = matches!(
        target_state::query_for_record(ctx, &record),
        Ok(TargetState::Here(_))
    );
    let sandbox = match &record.sandbox {
        // The container is not known to be running, so its recorded PID may now belong to another
        // process. A path that cannot exist keeps the detach away from that process.
        Some(_) if !is_running => Some(NONEXISTENT_NETNS.parse()?),
        sandbox => sandbox.clone(),
    };

    let AttachmentId { target, ifname, .. } = record.owner;
    let driver_call = NetworkDriverCall {
        target: target.clone(),
        sandbox,
        ..records::driver_call_for_unknown_container(endpoint)?
    };
    let ctx = &ctx.for_origin(RequestOrigin::Driver(driver_call));
    detach::detach_interfaces(ctx, &target, &InterfaceSelector::Named(ifname))?;
    Ok(())
}

/// Deletes the endpoints of containers that have exited. A failed deletion only causes a warning.
///
/// After a crash, Docker removes its endpoints without notifying a driver that it has not loaded
/// yet (`Endpoint.deleteEndpoint` in libnetwork).
fn delete_endpoints_of_exited_containers(driver: &DockerDriver, ctx: &Context) -> Result<()> {
    let _guard = lock_ignoring_poison(&driver.ended_endpoints_lock);
    for record in records::list_endpoint_attachments(ctx)? {
        // A link that Docker has not moved yet may belong to a container that is just starting.
        if record.awaits_engine_move() {
            continue;
        }
        let has_exited = target_state::query_for_record(ctx, &record)
            .is_ok_and(|state| !matches!(state, TargetState::Here(_)));
        if !has_exited {
            continue;
        }

        if let Err(error) = delete(driver, ctx, records::endpoint_id_of_attachment(&record)) {
            ctx.warn(format!("cannot remove {}: {error}", record.owner));
        }
    }
    Ok(())
}

/// Runs `work`. After a conflict, which may be with an exited container, deletes stale endpoints
/// and runs `work` once more.
pub fn retry_after_deleting_stale<T>(
    driver: &DockerDriver,
    ctx: &Context,
    work: impl Fn() -> Result<T>,
) -> Result<T> {
    match work() {
        Err(error) if error.kind() == ErrorKind::Conflict => {
            delete_endpoints_of_exited_containers(driver, ctx)?;
            work()
        }
        result => result,
    }
}
