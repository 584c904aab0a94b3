//! Connects Docker's calls about a new network with `-o tenant`, which share no id.
//!
//! `GwAllocCheck` has the options, and comes first. With `--ipam-driver netpipe`, the requests for pools and their
//! gateways follow. They cannot name the tenant's network, so such a pool has only a token, which `CreateNetwork`
//! finds by the gateway and records.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;

use super::super::options::DockerNetworkOptions;
use super::super::pool::DockerPool;
use crate::builtin_driver_options::first_usable_ip_of_subnet;
use netpipe_base::{Error, Result, lock_ignoring_poison};
use netpipe_context::Context;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_tenants::ipam::network;

/// The time in which a busy Docker goes on from its first call to `CreateNetwork`.
pub const NETWORK_CREATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Networks that begin within this time are created together, as by Compose.
const CONCURRENT_CREATION_WINDOW: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct PendingTenantNetworks {
    /// When Docker began each of the networks that it is creating.
    begun: Mutex<Vec<Instant>>,
    /// The gateways of their pools, with the tokens.
    gateways: Mutex<Vec<(IpAddr, String)>>,
}

impl PendingTenantNetworks {
    /// Notes that Docker begins a network. One without the option ends the wait for those that have failed
    /// before `CreateNetwork`, since its pools must not be taken for theirs.
    pub(in super::super) fn mark_creation_started(&self, options: &DockerNetworkOptions) {
        let mut begun = lock_ignoring_poison(&self.begun);
        // The agent creates kept networks at any time, and their pools have names.
        let is_kept = options
            .link
            .as_ref()
            .is_some_and(|it| it.starts_with("net:"));
        if options.tenant.is_some() {
            begun.push(Instant::now());
        } else if !is_kept {
            begun.retain(|since| since.elapsed() < CONCURRENT_CREATION_WINDOW);
        }
    }

    pub fn mark_creation_finished(&self) {
        lock_ignoring_poison(&self.begun).pop();
    }

    /// The number of networks that Docker is creating.
    pub fn expire_and_count(&self) -> usize {
        let mut begun = lock_ignoring_poison(&self.begun);
        begun.retain(|since| since.elapsed() < NETWORK_CREATION_TIMEOUT);
        begun.len()
    }

    /// Answers the request for a pool's gateway. A pool without a subnet gets an address that no other has.
    pub fn allocate_gateway(&self, pool: &DockerPool, wanted: Option<IpAddr>) -> Result<IpNetwork> {
        let mut gateways = lock_ignoring_poison(&self.gateways);
        let nth = |nth: u16| match pool.subnet {
            IpNetwork::V4(_) => IpAddr::from(Ipv4Addr::from_bits(nth.into())),
            IpNetwork::V6(_) => IpAddr::from(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, nth)),
        };
        let is_free = |ip: &IpAddr| gateways.iter().all(|(other, _)| other != ip);
        let usual = match pool.subnet.prefix() {
            0 => (1..=u16::MAX).map(nth).find(is_free),
            _ => first_usable_ip_of_subnet(pool.subnet),
        };
        let gateway = wanted.or(usual);
        let gateway = gateway.and_then(|ip| IpNetwork::new(ip, pool.subnet.prefix()).ok());
        let no_room = || Error::usage(format!("{} has no room for a gateway", pool.subnet));
        let gateway = gateway.ok_or_else(no_room)?;
        // `CreateNetwork` could not tell two pools with one gateway apart.
        if gateways.iter().any(|(other, _)| *other == gateway.ip()) {
            let why = format!("Docker is creating another network with the gateway {gateway}");
            return Err(Error::conflict(why).with_hint("try again"));
        }
        gateways.push((gateway.ip(), pool.token.clone()));
        Ok(gateway)
    }

    /// Whether a pool without a name has this gateway.
    pub fn has_gateway(&self, gateway: IpAddr) -> bool {
        lock_ignoring_poison(&self.gateways)
            .iter()
            .any(|(ip, _)| *ip == gateway)
    }

    /// Takes the token of the pool with this gateway.
    pub(super) fn take_pool_token(&self, gateway: Option<IpAddr>) -> Result<String> {
        let mut gateways = lock_ignoring_poison(&self.gateways);
        let at = gateways.iter().position(|(ip, _)| Some(*ip) == gateway);
        at.map(|at| gateways.remove(at).1).ok_or_else(|| {
            Error::usage("a network with the option `tenant` accepts no IPAM options")
                .with_hint("leave --ipam-opt out")
        })
    }

    /// Forgets a pool, whose network Docker may have failed to create.
    pub fn remove_pool(&self, pool: &DockerPool) {
        lock_ignoring_poison(&self.gateways).retain(|(_, token)| *token != pool.token);
    }
}

/// The Docker network that has a pool without a name.
fn find_docker_network_by_pool_token(
    ctx: &Context,
    pool: &DockerPool,
) -> Result<Option<DockerNetworkRecord>> {
    let has_pool = |network: &DockerNetworkRecord| {
        let declaration = network.declaration.as_ref();
        declaration.is_some_and(|it| it.tokens.contains(&pool.token))
    };
    let all = ctx.registry()?.docker_networks()?;
    Ok(all.into_iter().find(has_pool))
}

/// The same pool in the tenant's network. With `joins`, a missing network is created.
pub fn resolve_or_create_pool_network(
    ctx: &Context,
    pool: &DockerPool,
    joins: bool,
) -> Result<DockerPool> {
    if !pool.has_placeholder_network() {
        return Ok(pool.clone());
    }
    let lost = || {
        Error::not_found("netpipe has no record of this network's addresses")
            .with_hint("remove it and create it again: docker network rm, docker network create")
    };
    let mut owner = find_docker_network_by_pool_token(ctx, pool)?.ok_or_else(lost)?;
    if joins {
        super::create_or_join_network(ctx, &mut owner)?;
    }
    let name = owner.tenant_network_name().ok_or_else(lost)?;
    let subnets = network::find(ctx, &name)?.unwrap_or_default().subnets;
    let is_meant = |subnet: &IpNetwork| match pool.subnet.prefix() {
        0 => subnet.is_ipv4() == pool.subnet.is_ipv4(),
        _ => *subnet == pool.subnet,
    };
    Ok(DockerPool {
        network: name,
        subnet: subnets.into_iter().find(is_meant).ok_or_else(lost)?,
        ..pool.clone()
    })
}
