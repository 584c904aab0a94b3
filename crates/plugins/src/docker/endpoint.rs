//! The calls about an endpoint, which is one link of a container, in the order in which Docker makes them.
//!
//! Docker takes a new link from the host, moves it into the container, and renames it. Before
//! version 28, the container's namespace does not exist yet when Docker requests the link. So
//! netpipe leaves the link on the host, recorded under a placeholder name, and learns from Docker's
//! events where it went (`sync`).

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

/// A call about a network or one of its endpoints.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct NetworkOrEndpointRequest {
    #[serde(rename = "NetworkID")]
    pub network: String,
    #[serde(rename = "EndpointID", default)]
    pub endpoint: String,
    interface: Option<EndpointInterface>,
    /// The file of the container's network namespace.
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

/// `CreateEndpoint`: creates the link, and leaves it on the host.
pub fn create(
    driver: &DockerDriver,
    ctx: &Context,
    call: &NetworkOrEndpointRequest,
    is_again: bool,
) -> Result<Value> {
    if is_again {
        delete(driver, ctx, &call.endpoint)?;
    }
    let mut network = records::load_network_record(ctx, &call.network)?;
    let none = EndpointInterface::default();
    let own = call.interface.as_ref().unwrap_or(&none);
    let all = call.options.clone().unwrap_or_default();
    match EndpointOptions::reject_unknown(&all) {
        Err(error) if !network.strict => ctx.warn(error.to_string()),
        known => known?,
    }
    let asked = EndpointOptions::parse(&all)?;
    let mut offered = own.addresses()?;
    let is_unaddressed = offered.is_empty();
    let joined =
        tenant::create_or_join_network(ctx, &mut network)?.filter(|_| !network.gives_addresses);
    if let Some((_, spec)) = joined.as_ref().filter(|_| is_unaddressed) {
        // `--ipam-driver null` leaves the choice to the driver.
        offered = tenant::addresses::wildcard_address_per_family(spec);
        offered.retain(|ip| ip.is_ipv4() || network.declaration.iter().any(|it| it.ipv6));
    }
    offered.retain(|ip| ip.is_ipv4() || !asked.lacks_ipv6);
    let mac = (!own.mac_address.is_empty()).then(|| own.mac_address.parse());
    let link = EndpointLinkRequest {
        network: &network,
        endpoint: &call.endpoint,
        mac: mac.transpose()?,
    };
    if let Some(name) = &asked.ifname {
        ifname::save_requested_name(ctx, &call.endpoint, "", name)?;
    }
    let attached = match &joined {
        Some((name, spec)) => link.attach_to_tenant(driver, ctx, name, spec, &offered),
        None => link
            .attach(ctx, &offered, None)
            .map_err(|error| match error.kind() {
                // Docker's own allocator offers the same address again and again.
                ErrorKind::Conflict if !network.gives_addresses => error.with_hint(
                    "with `--ipam-driver netpipe`, Docker gets only addresses that are free",
                ),
                _ => error,
            }),
    };
    let record =
        attached.inspect_err(|_| ifname::delete_requested_name_symlink(ctx, &call.endpoint))?;
    // Docker refuses an answer with a field that it has set itself.
    let mut answer = json!({});
    if link.mac.is_none() && !record.shares_parent_mac() {
        answer["Interface"]["MacAddress"] = json!(record.mac);
    }
    for ip in record.addresses.iter().filter(|_| is_unaddressed) {
        let family = if ip.is_ipv4() { "" } else { "IPv6" };
        answer["Interface"][format!("Address{family}")] = json!(ip);
    }
    Ok(answer)
}

impl EndpointInterface {
    fn addresses(&self) -> Result<Vec<IpNetwork>> {
        let texts = [&self.address, &self.address_v6].into_iter();
        let texts = texts.filter(|text| !text.is_empty());
        texts
            .map(|text| Ok(text.parse::<StaticAddress>()?.ip))
            .collect()
    }
}

/// The link that Docker asks for.
struct EndpointLinkRequest<'a> {
    network: &'a DockerNetworkRecord,
    endpoint: &'a str,
    mac: Option<Mac>,
}

impl EndpointLinkRequest<'_> {
    /// Attaches with addresses that are free on all hosts, in place of those that Docker has `offered`.
    fn attach_to_tenant(
        &self,
        driver: &DockerDriver,
        ctx: &Context,
        name: &NetworkName,
        spec: &NetworkSpec,
        offered: &[IpNetwork],
    ) -> Result<AttachmentRecord> {
        let local = tenant::addresses::docker_address_to_keep(ctx, spec, offered)?;
        // Such a network gives a starting Docker no earlier reason to load the driver.
        if !driver.api_responds.load(Ordering::Relaxed) {
            delete_endpoints_of_exited_containers(driver, ctx)?;
        }
        let mut lost = 0;
        loop {
            let choose = || {
                tenant::addresses::pick_offered_or_free_ips_with_gc(
                    driver, ctx, name, spec, offered, lost,
                )
            };
            let chosen = retry_after_deleting_stale(driver, ctx, choose)?;
            match self.attach(ctx, &chosen, local) {
                // Another container has just taken one of them.
                Err(error) if error.kind() == ErrorKind::Conflict && lost < MAX_CAS_ATTEMPTS => {
                    lost += 1;
                }
                attached => return attached,
            }
        }
    }

    fn attach(
        &self,
        ctx: &Context,
        addresses: &[IpNetwork],
        local_address: Option<IpNetwork>,
    ) -> Result<AttachmentRecord> {
        let Self {
            network,
            endpoint,
            mac,
        } = *self;
        let link = network.link_arg()?;
        let mut options = network.link_config()?;
        options.ifname = Some(records::endpoint_link_name(endpoint)?);
        options.mac = mac.map(LiteralOrHashedMac).or(options.mac);
        if network.gives_addresses {
            // The IPAM driver has reserved and probed them.
            (options.reserved, options.no_probe) = (true, true);
            if let Some(first) = addresses.first().map(IpNetwork::ip) {
                match records::managed_network_named_by_link_arg(ctx, &link)? {
                    Some((name, _)) if !ctx.registry()?.is_address_used(&name, first)? => {
                        let why = format!("{first} is not from network `{name}`");
                        let hint =
                            format!("create Docker's network with --ipam-opt network={name}");
                        return Err(Error::usage(why)
                            .with_hint(hint)
                            .with_hint(super::pool::COMPOSE_IPAM_OPTION_HINT));
                    }
                    None if options.network.is_none() => {
                        options.network = find_network_of_reserved_ip(ctx, first, mac)?;
                    }
                    _ => {}
                }
            }
        }
        let mut called = records::driver_call_for_unknown_container(endpoint)?;
        called.network.internal = network.internal;
        called.network.local_address = local_address;
        let addresses = addresses.iter().map(|ip| ip.to_string().parse());
        let mut addresses: Vec<_> = addresses.collect::<Result<_>>()?;
        if addresses.is_empty() {
            addresses.push(AddressSpec::None);
        }
        let args = AttachLinkArgs {
            link,
            addresses,
            options,
        };
        let request = attach::build_request(ctx, called.target.clone(), args)?;
        let ctx = &ctx.for_origin(RequestOrigin::Driver(called));
        Ok(attach::attach_target(ctx, &request, None)?.record)
    }
}

/// The address space in which netpipe reserved an address for a Docker link. Several may have the
/// same subnet, in different VLANs.
fn find_network_of_reserved_ip(
    ctx: &Context,
    ip: IpAddr,
    mac: Option<Mac>,
) -> Result<Option<NetworkName>> {
    let mut found = None;
    for (name, spec) in network::list(ctx)? {
        if !spec.subnets.iter().any(|subnet| subnet.contains(ip)) {
            continue;
        }
        match address_owner::find_owner_of_unattached_address(ctx, &name, ip)? {
            Some(holder) if holder.mac.is_some() && holder.mac == mac => return Ok(Some(name)),
            // Notes of earlier releases have no MAC.
            Some(holder) if holder.mac.is_none() => found = found.or(Some(name)),
            _ => {}
        }
    }
    Ok(found)
}

/// The path by which this process finds a sandbox. A Docker with mounts of its own, as in Ubuntu's snap, leaves only
/// an empty file outside them.
pub(super) fn find_accessible_netns_path(driver: &DockerDriver, sandbox: &str) -> String {
    let daemon = driver.daemon.load(std::sync::atomic::Ordering::Relaxed);
    // An absolute link would lead back to this process's mounts.
    let inside = format!(
        "/proc/{daemon}/root{}",
        sandbox.replacen("/var/run/", "/run/", 1)
    );
    let opens = |path: &str| netpipe_sys::netns::Netns::open(path.as_ref()).is_ok();
    if !opens(sandbox) && opens(&inside) {
        inside
    } else {
        sandbox.into()
    }
}

/// `Join`: tells Docker which link to move into the container, and the routes there.
pub fn handle_join(
    driver: &DockerDriver,
    ctx: &Context,
    call: &NetworkOrEndpointRequest,
) -> Result<Value> {
    let sandbox = find_accessible_netns_path(driver, &call.sandbox_key);
    driver.sandboxes.write_netns_path(&call.endpoint, &sandbox);
    let mut network = records::load_network_record(ctx, &call.network)?;
    let missing = || Error::not_found("netpipe has created no link for this container");
    let record = records::find_endpoint_attachment(ctx, &call.endpoint)?
        .ok_or_else(|| ctx.records.outage_error().unwrap_or_else(missing))?;
    let labelled =
        access::apply_acls_and_dns_names_at_join(driver, ctx, &record, &call.network, &sandbox)?;
    if let Some(joining) = labelled {
        service_labels::apply_at_join(driver, ctx, &record, joining, || {
            delete_endpoints_of_exited_containers(driver, ctx)
        })?;
        service_labels::remove_service_routes_during_join(
            driver,
            ctx,
            &record,
            &ifname::resolve_sandbox_target(&sandbox)?,
        )?;
    }
    let served = records::managed_network_of_attachment(ctx, &record)?;
    let routers = match &served {
        Some(spec) if spec.internal => {
            // Docker would prefer a gateway of both families to an outbound gateway of one family: see
            // `finish_link_name_routes_and_dns`.
            network.internal = true;
            Vec::new()
        }
        Some(spec) if !network.internal => records::gateways_for_attachment(spec, &record),
        _ => {
            gateway::drop_unanswering_gateways_from_record(
                ctx,
                &mut network,
                record.parent_link(),
            )?;
            list_reachable_off_host_gateways(ctx, &network, &record)?
        }
    };
    dns::block_embedded_dns_if_needed(ctx, &record, served.as_ref(), &sandbox)?;
    let prefix = ifname::choose_prefix_and_save_rename(ctx, &call.endpoint, &sandbox)?;
    let prefix = prefix.as_deref().or(network.prefix.as_deref());
    let prefix = prefix.unwrap_or("eth");
    let mut routes = build_static_routes_json(&record);
    if network.declaration.is_some() && !network.gives_addresses {
        // Docker adds the default routes while the link has Docker's addresses, which may be of other subnets.
        let to = |ip: &IpAddr| json!({ "Destination": IpNetwork::from(*ip), "RouteType": 1 });
        let mut direct: Vec<_> = routers.iter().map(to).collect();
        direct.retain(|route| !routes.contains(route));
        routes.extend(direct);
    }
    if network.on_link && !network.internal {
        routes.extend(record.addresses.iter().map(|own| {
            let everywhere = if own.is_ipv4() { "0.0.0.0/0" } else { "::/0" };
            json!({ "Destination": everywhere, "RouteType": 1 })
        }));
    }
    let mut answer = json!({
        "InterfaceName": { "SrcName": records::endpoint_link_name(&call.endpoint)?, "DstPrefix": prefix },
        "StaticRoutes": routes,
        "DisableGatewayService": network.internal || network.on_link,
    });
    for router in routers {
        let family = if router.is_ipv4() { "" } else { "IPv6" };
        answer[format!("Gateway{family}")] = json!(router);
    }
    Ok(answer)
}

/// The gateways that a network's containers reach over it. There are none if the gateway is the
/// host or unreachable; Docker then connects the container to its own gateway network, which also
/// publishes ports.
fn list_reachable_off_host_gateways(
    ctx: &Context,
    network: &DockerNetworkRecord,
    record: &AttachmentRecord,
) -> Result<Vec<IpAddr>> {
    if network.internal || network.gateways.is_empty() {
        return Ok(Vec::new());
    }
    let mut host = ctx.open_host_netlink()?;
    let held = links::list_addresses(&mut host)?;
    let is_gateway = |ip: IpNetwork| network.gateways.contains(&ip.ip());
    let is_here = held.iter().any(|held| is_gateway(held.ip));
    let leads_out = match record.kind {
        LinkKind::Bridge => {
            let bridge = links::require_link(&mut host, &record.link)?;
            neighbour_probe::has_ports_to_unrecorded_hosts(ctx, &mut host, &bridge)?
        }
        _ => true,
    };
    if !leads_out || is_here {
        return Ok(Vec::new());
    }
    let is_near = |router: &&IpAddr| record.addresses.iter().any(|own| own.contains(**router));
    Ok(network.gateways.iter().filter(is_near).copied().collect())
}

/// The routes that Docker can add before the container's first instruction.
fn build_static_routes_json(record: &AttachmentRecord) -> Vec<Value> {
    let static_route = |route: &RouteSpec| match route.via {
        Some(via) => json!({ "Destination": route.destination, "RouteType": 0, "NextHop": via }),
        None => json!({ "Destination": route.destination, "RouteType": 1 }),
    };
    let plain = record
        .routes
        .iter()
        .filter(|route| route.has_no_extra_options());
    plain.map(static_route).collect()
}

/// `EndpointOperInfo`. Ports in the answer would not reach `docker port`: Docker takes only its own
/// Go types for them (`getEndpointPortMapInfo` in moby's daemon/network.go).
pub fn finish_join_on_oper_info(
    driver: &DockerDriver,
    ctx: &Context,
    call: &NetworkOrEndpointRequest,
) -> Value {
    let network = records::load_network_record(ctx, &call.network);
    let is_declared = network.is_ok_and(|it| it.declaration.is_some() && !it.gives_addresses);
    // Docker would not show the error.
    if let Err(error) = finish_link_name_routes_and_dns(driver, ctx, &call.endpoint, is_declared) {
        ctx.warn(format!("cannot finish connecting a container: {error}"));
    }
    json!({ "Value": {} })
}

/// Does what Docker cannot, after it has moved a link and before the container's first instruction.
fn finish_link_name_routes_and_dns(
    driver: &DockerDriver,
    ctx: &Context,
    endpoint: &str,
    is_declared: bool,
) -> Result<()> {
    let renamed = ifname::apply_pending_rename(ctx, endpoint);
    // Without it, as before Docker 28, the repair after the start does the rest.
    let Some(sandbox) = driver.sandboxes.netns_path_if_unconnected(endpoint) else {
        return renamed;
    };
    ifname::delete_requested_name_symlink(ctx, endpoint);
    let Some(record) = records::find_endpoint_attachment(ctx, endpoint)? else {
        return renamed;
    };
    let served = records::managed_network_of_attachment(ctx, &record)?;
    if is_declared && served.is_some() {
        tenant::addresses::replace_docker_ips_with_recorded(ctx, &record, &sandbox)?;
    }
    if served.is_some_and(|spec| spec.internal) {
        add_internal_default_routes(
            ctx,
            &record,
            &ifname::resolve_sandbox_target(&sandbox.to_string_lossy())?,
        )?;
    }
    let answers = service_labels::restore_service_routes(driver, ctx, &record, &sandbox);
    renamed
        .and(answers)
        .and(dns::set_up_after_join(driver, ctx, &record, &sandbox))
}

/// Gives the link of an internal network its default routes, if Docker has moved it to this place. They
/// stand behind any others by their metric, which Docker cannot set.
fn add_internal_default_routes(
    ctx: &Context,
    record: &AttachmentRecord,
    resolved_target: &ResolvedTarget,
) -> Result<()> {
    let mut site = OpenTarget::open(ctx, resolved_target, |_| Vec::new())?;
    let Some(link) = site.inside.link_by_mac(record.mac) else {
        return Ok(());
    };
    let mut steps = Vec::new();
    for default in default_routes::list_in_attachment_record(record) {
        let route = default.to_route(default_routes::metrics_for_attachment(record))?;
        let key = (route.destination, route.metric);
        let mut routes = site.inside.routes.iter();
        if !routes.any(|other| (other.destination, other.metric) == key) {
            let dev = link.name.parse()?;
            steps.push(Step::AddRoute(RouteWithIfName { dev, route }));
        }
    }
    first_failed_step_error(site.executor(ctx).run_steps_best_effort(&steps))
}

/// `DeleteEndpoint`: removes the link, and succeeds if there is none.
pub fn delete(driver: &DockerDriver, ctx: &Context, endpoint: &str) -> Result<()> {
    ifname::delete_requested_name_symlink(ctx, endpoint);
    driver.sandboxes.remove(endpoint);
    let mut has_run = false;
    // The agent may rename its record meanwhile.
    while let Some(record) = records::find_endpoint_attachment(ctx, endpoint)? {
        has_run |= !record.awaits_engine_move();
        if record.host_ifname.is_none() {
            stray_links::delete_link_returned_by_docker(
                ctx,
                records::endpoint_link_name(endpoint)?,
            )?;
        }
        let is_here = matches!(
            target_state::query_for_record(ctx, &record),
            Ok(TargetState::Here(_))
        );
        let sandbox = match &record.sandbox {
            // The process id may have been reused, so name one that cannot exist.
            Some(_) if !is_here => Some("/proc/0/ns/net".parse()?),
            sandbox => sandbox.clone(),
        };
        let AttachmentId { target, ifname, .. } = record.owner;
        let ctx = &ctx.for_origin(RequestOrigin::Driver(NetworkDriverCall {
            target: target.clone(),
            sandbox,
            ..records::driver_call_for_unknown_container(endpoint)?
        }));
        detach::detach_interfaces(ctx, &target, &InterfaceSelector::Named(ifname))?;
    }
    // `late_sandbox` may have written the note meanwhile.
    driver.sandboxes.remove(endpoint);
    service_labels::drop_state_and_failed_start_services(driver, ctx, endpoint, has_run);
    stray_links::delete_link_returned_by_docker(ctx, records::endpoint_link_name(endpoint)?)
        .map(drop)
}

/// Deletes the endpoints whose containers have ended. After a crash, Docker removes its own without telling a driver
/// that it has not loaded yet (`Endpoint.deleteEndpoint` in libnetwork).
fn delete_endpoints_of_exited_containers(driver: &DockerDriver, ctx: &Context) -> Result<()> {
    let _turn = lock_ignoring_poison(&driver.deletes_ended);
    for record in records::list_endpoint_attachments(ctx)? {
        let state = || target_state::query_for_record(ctx, &record);
        if !record.awaits_engine_move()
            && state().is_ok_and(|it| !matches!(it, TargetState::Here(_)))
            && let Err(error) = delete(driver, ctx, records::endpoint_id_of_attachment(&record))
        {
            ctx.warn(format!("cannot remove {}: {error}", record.owner));
        }
    }
    Ok(())
}

/// Tries again after a conflict, which may be with a container that has ended.
pub fn retry_after_deleting_stale<T>(
    driver: &DockerDriver,
    ctx: &Context,
    work: impl Fn() -> Result<T>,
) -> Result<T> {
    match work() {
        Err(error) if error.kind() == ErrorKind::Conflict => {
            delete_endpoints_of_exited_containers(driver, ctx).and_then(|()| work())
        }
        done => done,
    }
}
