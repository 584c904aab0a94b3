//! Works out which of Docker's calls belong together while Docker creates a network with
//! `-o tenant`.
//!
//! The calls have no ID in common. `GwAllocCheck` comes first, and has the options. The requests for
//! each pool and its gateway follow, and say nothing about the tenant, so the pool gets a placeholder
//! name and a random *token*. `CreateNetwork` repeats only the gateway's address, by which the driver
//! finds the token and stores it in the Docker network's record. A later address request follows the
//! token to the real network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;

use super::super::options::{DockerNetworkOptions, DockerNetworkTenantSource};
use super::super::pool::DockerPool;
use crate::builtin_driver_options::first_usable_ip_of_subnet;
use netpipe_base::{Error, Result, lock_ignoring_poison};
use netpipe_context::Context;
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_tenants::ipam::network;

/// The maximum time that a busy Docker takes from its first call for a network to `CreateNetwork`.
pub const NETWORK_CREATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Networks whose creation begins within this window count as created concurrently, as happens with
/// Compose.
const CONCURRENT_CREATION_WINDOW: Duration = Duration::from_secs(1);

/// The tenant networks between their `GwAllocCheck` and their `CreateNetwork`.
#[derive(Default)]
pub struct PendingTenantNetworks {
    /// For each tenant network that Docker is creating, the time when the creation began.
    start_times: Mutex<Vec<(DockerNetworkTenantSource, Instant)>>,
    pools: Mutex<Vec<PendingPool>>,
}

/// A pool that has its gateway, but whose `CreateNetwork` has not arrived yet.
struct PendingPool {
    gateway: IpAddr,
    token: String,
}

/// Returns whether the pool has the subnet `0.0.0.0/0` or `::/0`, which leaves the choice to netpipe.
fn has_wildcard_subnet(pool: &DockerPool) -> bool {
    pool.subnet.prefix() == 0
}

impl PendingTenantNetworks {
    /// Records that Docker has begun to create a network.
    ///
    /// The pools of a network without the `tenant` option must not be mistaken for a tenant's. So
    /// such a network drops the `Named` entries older than `CONCURRENT_CREATION_WINDOW`, whose
    /// creation has presumably failed.
    pub(in super::super) fn mark_creation_started(&self, options: &DockerNetworkOptions) {
        let mut start_times = lock_ignoring_poison(&self.start_times);
        // netpipe's daemon creates Docker networks for netpipe's own networks at any time, with a
        // `net:` link. Those must not expire the pending entries, and need not: their pools name
        // their network explicitly.
        let names_netpipe_network =
            options.link.as_ref().is_some_and(|link| link.starts_with("net:"));

        if options.tenant.is_none() && !names_netpipe_network {
            start_times.retain(|(choice, since)| {
                *choice == DockerNetworkTenantSource::Own
                    || since.elapsed() < CONCURRENT_CREATION_WINDOW
            });
        }
        if let Some(choice) = options.tenant_choice {
            start_times.push((choice, Instant::now()));
        }
    }

    /// Records that Docker has finished creating one tenant network. Which one is unknown, so the
    /// latest start time with that `choice` is dropped.
    pub(in super::super) fn mark_creation_finished(&self, choice: DockerNetworkTenantSource) {
        let mut start_times = lock_ignoring_poison(&self.start_times);
        if let Some(index) = start_times.iter().rposition(|(other, _)| *other == choice) {
            start_times.remove(index);
        }
    }

    /// Drops expired entries, and returns the number of tenant networks that Docker is creating.
    pub fn expire_and_count_pending_networks(&self) -> usize {
        let mut start_times = lock_ignoring_poison(&self.start_times);
        start_times.retain(|(_, since)| since.elapsed() < NETWORK_CREATION_TIMEOUT);
        start_times.len()
    }

    /// Returns whether a requested pool is taken for that of a pending tenant network.
    ///
    /// A network without options claims only a pool without a subnet, which no other network can
    /// have. Otherwise it would take the pools of the networks that Compose creates beside it.
    pub fn is_pool_for_pending_tenant_network(&self, has_subnet: bool) -> bool {
        self.expire_and_count_pending_networks();
        lock_ignoring_poison(&self.start_times)
            .iter()
            .any(|(choice, _)| *choice == DockerNetworkTenantSource::Named || !has_subnet)
    }

    /// Chooses the gateway for a pending pool: the `requested` address, or else the subnet's first
    /// usable address. A pool without a subnet gets a dummy address that no other pending pool has.
    pub fn allocate_gateway(
        &self,
        pool: &DockerPool,
        requested: Option<IpAddr>,
    ) -> Result<IpNetwork> {
        let mut pools = lock_ignoring_poison(&self.pools);
        // The dummies are in 0.0.0.0/8 and in the discard prefix 100::/64, which no real network
        // uses.
        let dummy_address = |number: u16| match pool.subnet {
            IpNetwork::V4(_) => IpAddr::from(Ipv4Addr::from_bits(number.into())),
            IpNetwork::V6(_) => IpAddr::from(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, number)),
        };
        let is_free = |ip: &IpAddr| pools.iter().all(|pending| pending.gateway != *ip);
        let default_gateway = if has_wildcard_subnet(pool) {
            (1..=u16::MAX).map(dummy_address).find(is_free)
        } else {
            first_usable_ip_of_subnet(pool.subnet)
        };
        let gateway = requested
            .or(default_gateway)
            .and_then(|ip| IpNetwork::new(ip, pool.subnet.prefix()).ok())
            .ok_or_else(|| Error::usage(format!("{} has no room for a gateway", pool.subnet)))?;

        // Reject a duplicate gateway: `CreateNetwork` identifies a pool by its gateway.
        if !is_free(&gateway.ip()) {
            let message = format!("Docker is creating another network with the gateway {gateway}");
            return Err(Error::conflict(message).with_hint("try again"));
        }
        pools.push(PendingPool { gateway: gateway.ip(), token: pool.token.clone() });
        Ok(gateway)
    }

    pub fn has_gateway(&self, gateway: IpAddr) -> bool {
        lock_ignoring_poison(&self.pools).iter().any(|pending| pending.gateway == gateway)
    }

    pub(super) fn take_pool_token(&self, gateway: Option<IpAddr>) -> Result<String> {
        let mut pools = lock_ignoring_poison(&self.pools);
        let Some(index) = pools.iter().position(|pending| Some(pending.gateway) == gateway) else {
            // No pool waits under this gateway if `--ipam-opt network=NAME` tied the pool to a
            // network at once.
            return Err(Error::usage("a network with the option `tenant` accepts no IPAM options")
                .with_hint("leave --ipam-opt out"));
        };
        Ok(pools.remove(index).token)
    }

    /// Forgets a pending pool when Docker releases it, which happens if the network's creation
    /// fails.
    pub fn remove_pool(&self, pool: &DockerPool) {
        lock_ignoring_poison(&self.pools).retain(|pending| pending.token != pool.token);
    }
}

fn find_docker_network_by_pool_token(
    ctx: &Context,
    pool: &DockerPool,
) -> Result<Option<DockerNetworkRecord>> {
    let has_pool = |network: &DockerNetworkRecord| {
        network
            .declaration
            .as_ref()
            .is_some_and(|declaration| declaration.tokens.contains(&pool.token))
    };
    Ok(ctx.registry()?.docker_networks()?.into_iter().find(has_pool))
}

/// Resolves a placeholder pool, which has only a token, to the matching pool of the tenant's
/// network. Returns any other pool unchanged.
///
/// With `may_create`, a missing network is created.
pub fn resolve_or_create_pool_network(
    ctx: &Context,
    pool: &DockerPool,
    may_create: bool,
) -> Result<DockerPool> {
    if !pool.has_placeholder_network() {
        return Ok(pool.clone());
    }

    let no_record_error = || {
        Error::not_found("netpipe has no record of this network's addresses")
            .with_hint("remove it and create it again: docker network rm, docker network create")
    };
    let mut docker_network =
        find_docker_network_by_pool_token(ctx, pool)?.ok_or_else(no_record_error)?;
    if may_create {
        super::create_or_join_network(ctx, &mut docker_network)?;
    }

    let name = docker_network.tenant_network_name().ok_or_else(no_record_error)?;
    let subnets = network::find(ctx, &name)?.unwrap_or_default().subnets;
    let matches_pool = |subnet: &IpNetwork| {
        if has_wildcard_subnet(pool) {
            subnet.is_ipv4() == pool.subnet.is_ipv4()
        } else {
            *subnet == pool.subnet
        }
    };
    Ok(DockerPool {
        network: name,
        subnet: subnets.into_iter().find(matches_pool).ok_or_else(no_record_error)?,
        ..pool.clone()
    })
}
