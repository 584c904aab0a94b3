//! Handles `CreateEndpoint`: settles the endpoint's addresses, and creates its link on the host.

use std::net::IpAddr;
use std::sync::atomic::Ordering;

use ipnetwork::IpNetwork;
use serde_json::{Value, json};

use super::delete::{
    delete, delete_endpoints_of_exited_containers, retry_conflict_after_endpoint_cleanup,
};
use super::options::EndpointOptions;
use super::{DockerDriverRequest, EndpointInterface};
use crate::docker::network::unmanaged_mirror;
use crate::docker::{DockerDriver, address_owner, ifname, records, tenant};
use netpipe_attach::attach;
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::{Context, RequestOrigin};
use netpipe_registry::MAX_CAS_ATTEMPTS;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AddressSpec, AttachLinkArgs, Mac, MacArg, NetworkName, NetworkSpec};
use netpipe_tenants::ipam::network;

/// Handles `CreateEndpoint`: creates the link, and leaves it on the host for Docker to move. With
/// `is_retry`, first deletes whatever an earlier attempt created.
pub fn create(
    driver: &DockerDriver,
    ctx: &Context,
    request: &DockerDriverRequest,
    is_retry: bool,
) -> Result<Value> {
    if is_retry {
        delete(driver, ctx, &request.endpoint)?;
    }

    let mut network = records::load_network_record(ctx, &request.network)?;
    unmanaged_mirror::follow_network(ctx, &mut network)?;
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
        None => link_request.attach_with_docker_assigned_ips(ctx, &offered_addresses),
    };
    let record =
        attached.inspect_err(|_| ifname::delete_requested_name_symlink(ctx, &request.endpoint))?;
    Ok(build_create_response(&record, interface))
}

fn parse_endpoint_options(
    ctx: &Context,
    request: &DockerDriverRequest,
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
    let has_ipv6 = network.declaration.as_ref().is_some_and(|declaration| declaration.ipv6);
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

struct EndpointLinkRequest<'a> {
    network: &'a DockerNetworkRecord,
    endpoint: &'a str,
    mac: Option<Mac>,
}

impl EndpointLinkRequest<'_> {
    fn attach_with_docker_assigned_ips(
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
            let chosen = retry_conflict_after_endpoint_cleanup(driver, ctx, choose)?;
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
        // In a mirror, `internal` only says that there is no default route. DNS is as for `attach`.
        driver_call.network.internal = self.network.internal && !self.network.is_unmanaged_mirror();
        driver_call.network.local_address = local_address;

        let args_with_addresses = AttachLinkArgs { addresses: to_address_args(addresses)?, ..args };
        let request = attach::build_request(ctx, driver_call.target.clone(), args_with_addresses)?;
        let ctx = &ctx.clone_with_request_origin(RequestOrigin::Driver(driver_call));
        let wait_for_container = None;
        Ok(attach::attach_target(ctx, &request, wait_for_container)?.record)
    }

    fn build_attach_args(&self, ctx: &Context, addresses: &[IpNetwork]) -> Result<AttachLinkArgs> {
        let mut args = AttachLinkArgs {
            link: self.network.link_arg()?,
            options: self.network.link_config()?,
            addresses: Vec::new(),
        };
        args.options.ifname = Some(records::endpoint_link_name(self.endpoint)?);
        args.options.mac = self.mac.map(MacArg).or(args.options.mac);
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
    let hint = format!(
        "create Docker's network with {}",
        command!("--ipam-opt").joined("network=", &name)
    );
    Err(Error::usage(message).with_hint(hint).with_hint(super::pool::COMPOSE_IPAM_OPTION_HINT))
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
            // A reservation without a MAC may be for any link.
            Some(holder) if holder.mac.is_none() => fallback = fallback.or(Some(name)),
            _ => {}
        }
    }
    Ok(fallback)
}
