//! Docker networks with `-o tenant=NAME`. Each creates the tenant's network of its own name, or joins it.
//!
//! Docker tells a driver no name, so `CreateNetwork` only records the request. netpipe reads the name from
//! Docker's API once the network exists: at Docker's event, or for the first container if that comes earlier.

pub(super) mod addresses;
pub(super) mod pending;
mod pools;

use ipnetwork::IpNetwork;

use super::{Driver, network, records};
use crate::builtin;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, agent::Problem};
use netpipe_registry::docker::{Declaration, DockerNetwork, UNNAMED};
use netpipe_spec::{AddressRange, Lists, NetworkName, NetworkSpec, TenantName, shown};
use netpipe_tenants::exit;
use netpipe_tenants::ipam::{self, declared};

/// `CreateNetwork`: records what the network asks for.
pub(super) fn create(driver: &Driver, request: &network::NewNetwork) -> Result<()> {
    let begun = driver.pending.count();
    let created = driver.on_store(|ctx| {
        let wanted = network::parse_options(ctx, request)?;
        let tenant = wanted.tenant.clone();
        let tenant = tenant.ok_or_else(|| Error::usage("the option `tenant` has no value"))?;
        // Earlier versions make no `GwAllocCheck`, and no call between the move of a link and the container's start.
        let others = begun.checked_sub(1).ok_or_else(|| {
            Error::usage("the option `tenant` needs Docker 28 or later").hint(format!(
                "instead, run: netpipe network add NAME --tenant {tenant}"
            ))
        })?;
        // The tenant keeps an exit whose link is down or missing at the moment.
        if let Some(exit) = &wanted.exit
            && exit::admit::of(ctx, &tenant)?.as_ref() != Some(exit)
        {
            exit::admit::refuse_other(ctx, &tenant, Some(exit))?;
            exit::admit::refuse_unknown(ctx, exit)?;
        }
        let _lock = network::lock(ctx)?;
        let declaration = Declaration {
            lists: wanted.lists.clone(),
            exit: wanted.exit.clone(),
            ..declare(driver, ctx, tenant, request, others)?
        };
        let network = DockerNetwork {
            declaration: Some(declaration),
            words: [vec![format!("net:{UNNAMED}")], wanted.words.clone()].concat(),
            ..request.bare_record(ctx, wanted)
        };
        records::write_network(ctx, &network)
    });
    driver.pending.end();
    created
}

/// Builds the declaration from the subnets in `CreateNetwork`. `others` counts the other networks that Docker is creating
/// at the same time.
fn declare(
    driver: &Driver,
    ctx: &Context,
    tenant: TenantName,
    request: &network::NewNetwork,
    others: usize,
) -> Result<Declaration> {
    let mut declaration = Declaration {
        tenant,
        ipv4: false,
        ipv6: false,
        subnets: Vec::new(),
        gateways: Vec::new(),
        exclude: Vec::new(),
        pools: Vec::new(),
        tokens: Vec::new(),
        lists: Lists::default(),
        exit: None,
        has_had_lists: false,
    };
    for subnet in request.subnets() {
        let (pool, gateway) = (subnet.pool(), subnet.gateway_ip()?);
        declaration.ipv4 |= !subnet.is_ipv6();
        declaration.ipv6 |= subnet.is_ipv6();
        if subnet.is_netpipes() {
            declaration.tokens.push(driver.pending.token(gateway)?);
        } else if let Some(pool) = pool {
            declaration.pools.push(pool);
            if pools::is_automatic(ctx, pool, others)? {
                continue;
            }
        }
        let Some(pool) = pool else { continue };
        declaration.subnets.push(pool);
        declaration.gateways.extend(gateway);
        let auxiliary = subnet.auxiliary()?.into_iter();
        declaration
            .exclude
            .extend(auxiliary.map(AddressRange::from));
    }
    declaration.request(false).validated()?;
    refuse_hosts_subnet(ctx, &declaration.subnets)?;
    Ok(declaration)
}

fn refuse_hosts_subnet(ctx: &Context, subnets: &[IpNetwork]) -> Result<()> {
    builtin::of_host(ctx, subnets)?.map_or(Ok(()), |(subnet, link)| {
        let link = shown(&link.name);
        let why = format!("subnet {subnet} overlaps a network of the host, on `{link}`");
        Err(Error::conflict(why).hint("specify another subnet, or none"))
    })
}

/// Creates or joins the tenant's network for a Docker network, and updates `network` with the name. Returns none
/// for a network without the option.
pub(super) fn join(
    ctx: &Context,
    network: &mut DockerNetwork,
) -> Result<Option<(NetworkName, NetworkSpec)>> {
    if network.declaration.is_none() {
        return Ok(None);
    }
    if network.declared_name().is_none() {
        let all = ctx.engine()?.docker_networks(None, &ctx.interrupt)?;
        let found = all.into_iter().flatten().find(|it| it.id == network.id);
        let found = found.ok_or_else(|| Error::not_found("Docker does not list the network"))?;
        let link = format!("net:{}", NetworkName::shortened(&found.name)?);
        *network = update(ctx, &network.id, |network| {
            network.words.splice(..1, [link]);
        })?;
    }
    let Some(name) = network.declared_name() else {
        return Ok(None);
    };
    let spec = declared::join(ctx, &name, network)?;
    let is_first =
        |it: &Declaration| (!it.lists.is_empty() || it.exit.is_some()) && !it.has_had_lists;
    if network.declaration.as_ref().is_some_and(is_first) {
        *network = update(ctx, &network.id, |network| {
            if let Some(declaration) = &mut network.declaration {
                declaration.has_had_lists = true;
            }
        })?;
    }
    Ok(Some((name, spec)))
}

fn update(
    ctx: &Context,
    id: &str,
    change: impl FnOnce(&mut DockerNetwork),
) -> Result<DockerNetwork> {
    // The network may be in removal, and its record must then not return.
    let _lock = network::lock(ctx)?;
    let mut network = records::network(ctx, id)?;
    change(&mut network);
    records::write_network(ctx, &network).map(|()| network)
}

/// Compares the records with Docker's list: new networks join their tenants, and those whose `DeleteNetwork` never
/// arrived are removed. Returns the networks that cannot join.
pub fn follow(ctx: &Context) -> Result<Vec<Problem>> {
    let mut refused = Vec::new();
    // Read the records first, since Docker lists a network before its record has a name.
    let mut recorded = ctx.registry()?.docker_networks()?;
    recorded.retain(|network| network.declaration.is_some());
    if recorded.is_empty() || ctx.records.current()?.is_none() {
        return Ok(refused);
    }
    let Some(listed) = ctx.engine()?.docker_networks(None, &ctx.interrupt)? else {
        return Ok(refused);
    };
    for mut network in recorded {
        let found = listed.iter().find(|found| found.id == network.id);
        match (found, network.declared_name()) {
            (Some(found), None) => {
                // Docker shows the same error at each start of a container.
                if let Err(error) = join(ctx, &mut network) {
                    let name = shown(&found.name);
                    let why = format!("no container can start on the Docker network `{name}`");
                    let hint = format!("run `docker network rm {name}`, and correct its options");
                    let detail = crate::one_line(&error.while_doing(&why));
                    refused.push(Problem::new("engine", name, detail, &hint));
                }
            }
            (None, Some(_)) => {
                let _lock = network::lock(ctx)?;
                network::delete(ctx, &network.id)?;
            }
            _ => {}
        }
    }
    Ok(refused)
}

/// The tenant's networks, whose subnets no address of Docker's may shadow.
fn subnets_of(ctx: &Context, spec: &NetworkSpec) -> Result<Vec<IpNetwork>> {
    let all = ipam::network::list(ctx)?.into_iter();
    let own = all.filter(|(_, other)| other.tenant == spec.tenant);
    Ok(own.flat_map(|(_, other)| other.subnets).collect())
}
