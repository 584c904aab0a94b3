//! Docker networks that belong to a tenant, as with `-o tenant=acme`. If another host has created the
//! network already, this host's containers join it.
//!
//! Docker does not pass a network's name to the driver. So `CreateNetwork` only records the options
//! and subnets, the *declaration*, under a placeholder name. `create_or_join_network` reads the name
//! from Docker's API, on Docker's event or at the first container's start, whichever comes earlier.

pub(super) mod addresses;
mod default_pools;
mod own;
pub(super) mod pending;

use ipnetwork::IpNetwork;

use super::options::DockerNetworkTenantSource;
use super::{DockerDriver, network, records};
use crate::builtin_driver_options;
use netpipe_base::{Error, Result, command};
use netpipe_context::{Context, agent::UnrepairedProblemReport};
use netpipe_registry::docker::{
    DockerNetworkRecord, DockerTenantNetworkConfig, PLACEHOLDER_NETWORK_NAME,
};
use netpipe_spec::{
    AccessLists, AddressRange, NetworkName, NetworkSpec, TenantName, escape_and_truncate,
};
use netpipe_tenants::exit;
use netpipe_tenants::ipam::{self, docker_declared};

pub(super) fn handle_create_network(
    driver: &DockerDriver,
    request: &network::CreateNetworkRequest,
    choice: DockerNetworkTenantSource,
) -> Result<()> {
    // A tenant's network is *pending* from Docker's `GwAllocCheck` call until this one.
    let pending_count = driver.pending.expire_and_count_pending_networks();
    let result = driver.run_with_store(|ctx| {
        if choice == DockerNetworkTenantSource::Own
            && !can_network_get_dedicated_tenant(driver, request, pending_count)?
        {
            return network::create(driver, ctx, request);
        }
        validate_and_save_tenant_network(driver, ctx, request, choice, pending_count)
    });
    driver.pending.mark_creation_finished(choice);
    result
}

/// Returns false if a network without options needs a bridge instead: before Docker 28, and if
/// netpipe's IPAM driver takes its addresses from a registered network.
fn can_network_get_dedicated_tenant(
    driver: &DockerDriver,
    request: &network::CreateNetworkRequest,
    pending_count: usize,
) -> Result<bool> {
    let mut has_pending_pool = false;
    let mut has_registered_pool = false;
    for pool in request.subnets().filter(|pool| pool.is_from_netpipe_ipam()) {
        if pool.gateway_ip()?.is_some_and(|ip| driver.pending.has_gateway(ip)) {
            has_pending_pool = true;
        } else {
            has_registered_pool = true;
        }
    }

    if has_pending_pool && has_registered_pool {
        return Err(Error::usage("only one address family has a subnet")
            .with_hint("pass --subnet for both or for neither, or leave --ipam-driver out"));
    }
    Ok(pending_count > 0 && !has_registered_pool)
}

/// Validates a new tenant network's options, and writes its record. `pending_count` is the number
/// of tenant networks that Docker is creating, including this one.
fn validate_and_save_tenant_network(
    driver: &DockerDriver,
    ctx: &Context,
    request: &network::CreateNetworkRequest,
    choice: DockerNetworkTenantSource,
    pending_count: usize,
) -> Result<()> {
    let options = network::parse_create_network_options(ctx, request)?;
    let tenant = match (options.tenant.clone(), choice) {
        (Some(tenant), _) => tenant,
        (None, DockerNetworkTenantSource::Own) => own::provisional_tenant(request.id())?,
        (None, DockerNetworkTenantSource::Named) => {
            return Err(Error::usage("the option `tenant` has no value"));
        }
    };

    // Docker before 28 sends no `GwAllocCheck`, so nothing is pending. Reject those versions, because
    // they make no driver call between moving a link and starting the container.
    if pending_count == 0 {
        let hint =
            format!("instead, run: {}", command!("netpipe network add NAME --tenant", tenant));
        return Err(Error::usage("the option `tenant` needs Docker 28 or later").with_hint(hint));
    }
    let other_pending = pending_count - 1;

    // Validate the `exit` option only if it changes the tenant's exit. The current exit stays valid
    // even while its link is down or missing.
    if let Some(exit) = &options.exit
        && exit::validate::read_tenant_exit(ctx, &tenant)?.as_ref() != Some(exit)
    {
        exit::validate::reject_conflicting_exit(ctx, &tenant, Some(exit))?;
        exit::validate::require_host_has_exit_link_or_ip(ctx, exit)?;
    }

    let _lock = network::lock_networks_and_delete_unfinished(ctx)?;
    let declaration = DockerTenantNetworkConfig {
        lists: options.lists.clone(),
        exit: options.exit.clone(),
        ..build_declaration_taking_pool_tokens(driver, ctx, tenant, request, other_pending)?
    };
    reject_host_subnet_overlap(ctx, &declaration.subnets, choice)?;

    let mut attach_args = vec![format!("net:{PLACEHOLDER_NETWORK_NAME}")];
    attach_args.extend_from_slice(&options.args);
    let network = DockerNetworkRecord {
        declaration: Some(declaration),
        attach_args,
        ..request.build_base_record(ctx, options)
    };
    records::write_network_record(ctx, &network)
}

/// Builds the declaration from the subnets in `CreateNetwork`, and takes over the tokens of their
/// pools. `other_pending_count` is the number of other networks that Docker is creating concurrently.
fn build_declaration_taking_pool_tokens(
    driver: &DockerDriver,
    ctx: &Context,
    tenant: TenantName,
    request: &network::CreateNetworkRequest,
    other_pending_count: usize,
) -> Result<DockerTenantNetworkConfig> {
    let mut declaration = DockerTenantNetworkConfig {
        tenant,
        ipv4: false,
        ipv6: false,
        subnets: Vec::new(),
        gateways: Vec::new(),
        exclude: Vec::new(),
        pools: Vec::new(),
        tokens: Vec::new(),
        lists: AccessLists::default(),
        exit: None,
        has_had_lists: false,
    };

    for ipam_data in request.subnets() {
        let subnet = ipam_data.pool_subnet();
        let gateway = ipam_data.gateway_ip()?;
        if ipam_data.is_ipv6() {
            declaration.ipv6 = true;
        } else {
            declaration.ipv4 = true;
        }
        if ipam_data.is_from_netpipe_ipam() {
            declaration.tokens.push(driver.pending.take_pool_token(gateway)?);
        } else {
            declaration.pools.extend(subnet);
        }

        // Only a subnet that the user chose becomes part of the tenant's network. One that Docker
        // has picked by itself is free only on this host.
        if let Some(subnet) = subnet
            && is_subnet_chosen_by_user(ctx, ipam_data, subnet, other_pending_count)?
        {
            let auxiliary_addresses = ipam_data.parse_aux_addresses()?.into_iter();
            declaration.subnets.push(subnet);
            declaration.gateways.extend(gateway);
            declaration.exclude.extend(auxiliary_addresses.map(AddressRange::from));
        }
    }

    let internal = false;
    declaration.to_network_request(internal).validated()?;
    Ok(declaration)
}

fn is_subnet_chosen_by_user(
    ctx: &Context,
    ipam_data: &network::DockerIpamData,
    subnet: IpNetwork,
    other_pending: usize,
) -> Result<bool> {
    Ok(ipam_data.is_from_netpipe_ipam()
        || !default_pools::is_subnet_chosen_by_docker(ctx, subnet, other_pending)?)
}

fn reject_host_subnet_overlap(
    ctx: &Context,
    subnets: &[IpNetwork],
    choice: DockerNetworkTenantSource,
) -> Result<()> {
    let Some((subnet, link)) = builtin_driver_options::find_host_subnet_overlap(ctx, subnets)?
    else {
        return Ok(());
    };

    let link = escape_and_truncate(&link.name);
    let message = format!("subnet {subnet} overlaps a network of the host, on `{link}`");
    let error = Error::conflict(message).with_hint("specify another subnet, or none");
    Err(match choice {
        DockerNetworkTenantSource::Own => error
            .with_hint(format!("to join it, pass `{}`", command!("-o", format!("parent={link}")))),
        DockerNetworkTenantSource::Named => error,
    })
}

/// Creates or joins the tenant's network for a Docker network, and stores its name in `network`.
/// Returns `None` for a network that declares none.
pub(super) fn create_or_join_network(
    ctx: &Context,
    network: &mut DockerNetworkRecord,
) -> Result<Option<(NetworkName, NetworkSpec)>> {
    if network.declaration.is_none() {
        return Ok(None);
    }

    // The record still has the placeholder name, so ask Docker for the real one.
    if network.tenant_network_name().is_none() {
        *network = fetch_and_save_docker_network_name(ctx, &network.id)?;
    }
    let Some(name) = network.tenant_network_name() else {
        return Ok(None);
    };

    let spec = docker_declared::create_or_join_network(ctx, &name, network)?;
    if network.declaration.as_ref().is_some_and(has_unapplied_lists_or_exit) {
        *network = mark_lists_and_exit_applied(ctx, &network.id)?;
    }
    Ok(Some((name, spec)))
}

fn fetch_and_save_docker_network_name(ctx: &Context, id: &str) -> Result<DockerNetworkRecord> {
    let name_filter = None;
    let docker_networks = ctx
        .connect_engine()?
        .list_docker_networks(name_filter, &ctx.interrupt)?
        .unwrap_or_default();
    let Some(listed) = docker_networks.iter().find(|listed| listed.id == id) else {
        return Err(Error::not_found("Docker does not list the network"));
    };

    let name = NetworkName::parse_name_shortening_if_too_long(&listed.name)?;
    // Docker's list names the registered network only if the options name a tenant.
    let own_tenant = match listed.registered_network {
        Some(_) => None,
        None => Some(own::choose_dedicated_tenant_name(
            &name,
            &ctx.registry()?.list_decodable_networks()?,
        )?),
    };
    update_docker_network_record(ctx, id, |network| {
        // Another call may have been faster, and its tenant must stay.
        if network.tenant_network_name().is_some() {
            return;
        }
        // The first argument is the link, which has had a placeholder name until now.
        network.attach_args.splice(..1, [format!("net:{name}")]);
        if let Some((declaration, tenant)) = network.declaration.as_mut().zip(own_tenant) {
            declaration.tenant = tenant;
        }
    })
}

fn has_unapplied_lists_or_exit(declaration: &DockerTenantNetworkConfig) -> bool {
    (!declaration.lists.is_empty() || declaration.exit.is_some()) && !declaration.has_had_lists
}

fn mark_lists_and_exit_applied(ctx: &Context, id: &str) -> Result<DockerNetworkRecord> {
    update_docker_network_record(ctx, id, |network| {
        if let Some(declaration) = &mut network.declaration {
            declaration.has_had_lists = true;
        }
    })
}

fn update_docker_network_record(
    ctx: &Context,
    id: &str,
    change: impl FnOnce(&mut DockerNetworkRecord),
) -> Result<DockerNetworkRecord> {
    // Take the lock and reload the record, so that a network that is being deleted does not get its
    // record written back.
    let _lock = network::lock_networks_and_delete_unfinished(ctx)?;
    let mut network = records::load_network_record(ctx, id)?;
    change(&mut network);
    records::write_network_record(ctx, &network)?;
    Ok(network)
}

/// Compares the network records with Docker's list: new networks join their tenants, and networks
/// whose `DeleteNetwork` never arrived are deleted.
///
/// Returns a problem report for each network that cannot join.
pub fn join_new_and_delete_gone_networks(ctx: &Context) -> Result<Vec<UnrepairedProblemReport>> {
    let mut problems = Vec::new();
    // Read the records before listing Docker's networks. A record gets its network name only after
    // Docker has listed the network. So if a record has a name but Docker's list lacks the network,
    // it was deleted.
    let mut tenant_network_records = ctx.registry()?.docker_networks()?;
    tenant_network_records.retain(|network| network.declaration.is_some());
    // Skip the comparison while only a local copy of the records is available.
    if tenant_network_records.is_empty() || ctx.records.up_to_date_registry()?.is_none() {
        return Ok(problems);
    }

    // The list is `None` if the engine is Podman.
    let Some(docker_networks) = ctx.connect_engine()?.list_docker_networks(None, &ctx.interrupt)?
    else {
        return Ok(problems);
    };

    for mut network in tenant_network_records {
        let docker_network =
            docker_networks.iter().find(|docker_network| docker_network.id == network.id);
        let has_name = network.tenant_network_name().is_some();
        if let Some(docker_network) = docker_network {
            // A network that cannot join its tenant is only reported. Docker also shows the error
            // at each start of a container.
            if !has_name && let Err(error) = create_or_join_network(ctx, &mut network) {
                problems.push(build_tenant_join_failure_report(&docker_network.name, error));
            }
        } else if has_name {
            // Docker listed this network once, and no longer does.
            let _lock = network::lock_networks_and_delete_unfinished(ctx)?;
            network::delete(ctx, &network.id)?;
        }
    }
    Ok(problems)
}

fn build_tenant_join_failure_report(docker_name: &str, error: Error) -> UnrepairedProblemReport {
    let name = escape_and_truncate(docker_name);
    let summary = format!("no container can start on the Docker network `{name}`");
    let hint = format!(
        "run `{}`, and correct its name or options",
        command!("docker network rm").operand(docker_name)
    );
    let detail = crate::format_error_line(&error.with_prefix(&summary));
    UnrepairedProblemReport::new("engine", name, detail, &hint)
}

fn list_tenant_subnets(ctx: &Context, spec: &NetworkSpec) -> Result<Vec<IpNetwork>> {
    Ok(ipam::network::list(ctx)?
        .into_iter()
        .filter(|(_, other)| other.tenant == spec.tenant)
        .flat_map(|(_, other)| other.subnets)
        .collect())
}
