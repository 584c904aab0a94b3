//! Docker networks with `-o tenant=NAME`. Each creates the tenant's network of its own name, or joins it.
//!
//! Docker tells a driver no name, so `CreateNetwork` only records the request. netpipe reads the name from
//! Docker's API once the network exists: at Docker's event, or for the first container if that comes earlier.

pub(super) mod addresses;
mod default_pools;
pub(super) mod pending;

use ipnetwork::IpNetwork;

use super::{DockerDriver, network, records};
use crate::builtin_driver_options;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, agent::UnrepairedProblemReport};
use netpipe_registry::docker::{
    DockerNetworkRecord, PLACEHOLDER_NETWORK_NAME, TenantNetworkDeclaration,
};
use netpipe_spec::{
    AccessLists, AddressRange, NetworkName, NetworkSpec, TenantName, escape_and_truncate,
};
use netpipe_tenants::exit;
use netpipe_tenants::ipam::{self, docker_declared};

/// `CreateNetwork`: records what the network asks for.
pub(super) fn handle_create_network(
    driver: &DockerDriver,
    request: &network::CreateNetworkRequest,
) -> Result<()> {
    let begun = driver.pending.expire_and_count();
    let created = driver.run_with_store(|ctx| {
        let wanted = network::parse_create_network_options(ctx, request)?;
        let tenant = wanted.tenant.clone();
        let tenant = tenant.ok_or_else(|| Error::usage("the option `tenant` has no value"))?;
        // Earlier versions make no `GwAllocCheck`, and no call between the move of a link and the container's start.
        let others = begun.checked_sub(1).ok_or_else(|| {
            Error::usage("the option `tenant` needs Docker 28 or later").with_hint(format!(
                "instead, run: netpipe network add NAME --tenant {tenant}"
            ))
        })?;
        // The tenant keeps an exit whose link is down or missing at the moment.
        if let Some(exit) = &wanted.exit
            && exit::validate::read_tenant_exit(ctx, &tenant)?.as_ref() != Some(exit)
        {
            exit::validate::reject_conflicting_exit(ctx, &tenant, Some(exit))?;
            exit::validate::require_host_has_exit_link_or_ip(ctx, exit)?;
        }
        let _lock = network::lock_networks_and_delete_unfinished(ctx)?;
        let declaration = TenantNetworkDeclaration {
            lists: wanted.lists.clone(),
            exit: wanted.exit.clone(),
            ..build_declaration_taking_pool_tokens(driver, ctx, tenant, request, others)?
        };
        let network = DockerNetworkRecord {
            declaration: Some(declaration),
            words: [
                vec![format!("net:{PLACEHOLDER_NETWORK_NAME}")],
                wanted.words.clone(),
            ]
            .concat(),
            ..request.build_base_record(ctx, wanted)
        };
        records::write_network_record(ctx, &network)
    });
    driver.pending.mark_creation_finished();
    created
}

/// Builds the declaration from the subnets in `CreateNetwork`. `others` counts the other networks that Docker is creating
/// at the same time.
fn build_declaration_taking_pool_tokens(
    driver: &DockerDriver,
    ctx: &Context,
    tenant: TenantName,
    request: &network::CreateNetworkRequest,
    others: usize,
) -> Result<TenantNetworkDeclaration> {
    let mut declaration = TenantNetworkDeclaration {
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
    for subnet in request.subnets() {
        let pool = subnet.pool_subnet();
        let gateway = subnet.gateway_ip()?;
        declaration.ipv4 |= !subnet.is_ipv6();
        declaration.ipv6 |= subnet.is_ipv6();
        if subnet.is_from_netpipe_ipam() {
            declaration
                .tokens
                .push(driver.pending.take_pool_token(gateway)?);
        } else if let Some(pool) = pool {
            declaration.pools.push(pool);
            if default_pools::is_subnet_chosen_by_docker(ctx, pool, others)? {
                continue;
            }
        }
        let Some(pool) = pool else { continue };
        declaration.subnets.push(pool);
        declaration.gateways.extend(gateway);
        let auxiliary = subnet.parse_aux_addresses()?.into_iter();
        declaration
            .exclude
            .extend(auxiliary.map(AddressRange::from));
    }
    declaration.to_network_request(false).validated()?;
    reject_host_subnet_overlap(ctx, &declaration.subnets)?;
    Ok(declaration)
}

fn reject_host_subnet_overlap(ctx: &Context, subnets: &[IpNetwork]) -> Result<()> {
    builtin_driver_options::find_host_subnet_overlap(ctx, subnets)?.map_or(
        Ok(()),
        |(subnet, link)| {
            let link = escape_and_truncate(&link.name);
            let why = format!("subnet {subnet} overlaps a network of the host, on `{link}`");
            Err(Error::conflict(why).with_hint("specify another subnet, or none"))
        },
    )
}

/// Creates or joins the tenant's network for a Docker network, and updates `network` with the name. Returns none
/// for a network without the option.
pub(super) fn create_or_join_network(
    ctx: &Context,
    network: &mut DockerNetworkRecord,
) -> Result<Option<(NetworkName, NetworkSpec)>> {
    if network.declaration.is_none() {
        return Ok(None);
    }
    if network.tenant_network_name().is_none() {
        let all = ctx
            .connect_engine()?
            .list_docker_networks(None, &ctx.interrupt)?;
        let found = all.into_iter().flatten().find(|it| it.id == network.id);
        let found = found.ok_or_else(|| Error::not_found("Docker does not list the network"))?;
        let link = format!("net:{}", NetworkName::parse_or_shorten(&found.name)?);
        *network = update_docker_network_record(ctx, &network.id, |network| {
            network.words.splice(..1, [link]);
        })?;
    }
    let Some(name) = network.tenant_network_name() else {
        return Ok(None);
    };
    let spec = docker_declared::create_or_join_network(ctx, &name, network)?;
    let is_first = |it: &TenantNetworkDeclaration| {
        (!it.lists.is_empty() || it.exit.is_some()) && !it.has_had_lists
    };
    if network.declaration.as_ref().is_some_and(is_first) {
        *network = update_docker_network_record(ctx, &network.id, |network| {
            if let Some(declaration) = &mut network.declaration {
                declaration.has_had_lists = true;
            }
        })?;
    }
    Ok(Some((name, spec)))
}

fn update_docker_network_record(
    ctx: &Context,
    id: &str,
    change: impl FnOnce(&mut DockerNetworkRecord),
) -> Result<DockerNetworkRecord> {
    // The network may be in removal, and its record must then not return.
    let _lock = network::lock_networks_and_delete_unfinished(ctx)?;
    let mut network = records::load_network_record(ctx, id)?;
    change(&mut network);
    records::write_network_record(ctx, &network).map(|()| network)
}

/// Compares the records with Docker's list: new networks join their tenants, and those whose `DeleteNetwork` never
/// arrived are removed. Returns the networks that cannot join.
pub fn join_new_and_delete_gone_networks(ctx: &Context) -> Result<Vec<UnrepairedProblemReport>> {
    let mut refused = Vec::new();
    // Read the records first, since Docker lists a network before its record has a name.
    let mut recorded = ctx.registry()?.docker_networks()?;
    recorded.retain(|network| network.declaration.is_some());
    if recorded.is_empty() || ctx.records.up_to_date_registry()?.is_none() {
        return Ok(refused);
    }
    let Some(listed) = ctx
        .connect_engine()?
        .list_docker_networks(None, &ctx.interrupt)?
    else {
        return Ok(refused);
    };
    for mut network in recorded {
        let found = listed.iter().find(|found| found.id == network.id);
        match (found, network.tenant_network_name()) {
            (Some(found), None) => {
                // Docker shows the same error at each start of a container.
                if let Err(error) = create_or_join_network(ctx, &mut network) {
                    let name = escape_and_truncate(&found.name);
                    let why = format!("no container can start on the Docker network `{name}`");
                    let hint = format!("run `docker network rm {name}`, and correct its options");
                    let detail = crate::format_error_line(&error.with_prefix(&why));
                    refused.push(UnrepairedProblemReport::new("engine", name, detail, &hint));
                }
            }
            (None, Some(_)) => {
                let _lock = network::lock_networks_and_delete_unfinished(ctx)?;
                network::delete(ctx, &network.id)?;
            }
            _ => {}
        }
    }
    Ok(refused)
}

/// The tenant's networks, whose subnets no address of Docker's may shadow.
fn list_tenant_subnets(ctx: &Context, spec: &NetworkSpec) -> Result<Vec<IpNetwork>> {
    let all = ipam::network::list(ctx)?.into_iter();
    let own = all.filter(|(_, other)| other.tenant == spec.tenant);
    Ok(own.flat_map(|(_, other)| other.subnets).collect())
}
