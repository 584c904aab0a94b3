//! Tells a subnet that the user specified from one that Docker's default IPAM driver chose.
//!
//! netpipe must use the user's `--subnet`, whereas one that Docker picks is free only on this host,
//! and Docker's calls look the same in both cases. Docker takes the first free subnet of its default
//! pools (moby, libnetwork/ipams/defaultipam), so any other must be the user's. A user who happens
//! to specify that very subnet is mistaken for Docker.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use sha2::{Digest as _, Sha256};

use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_exec::dns::resolv_conf;
use netpipe_spec::subnets_overlap;
use netpipe_sys::procfile;

/// Docker's default IPv4 pools, used unless daemon.json sets others, each with the prefix length of
/// its subnets.
const BUILTIN_IPV4_POOLS: [(&str, u8); 5] = [
    ("172.17.0.0/16", 16),
    ("172.18.0.0/15", 16),
    ("172.20.0.0/14", 16),
    ("172.24.0.0/13", 16),
    ("192.168.0.0/16", 20),
];

/// The base-2 logarithm of the maximum number of subnets that are examined per pool. A host is
/// assumed to have fewer than 4,096 networks.
const MAX_SUBNET_BITS: u8 = 12;

/// Guesses whether Docker, not the user, chose `subnet`: true if Docker would have picked that
/// subnet itself.
///
/// `other_pending` is the number of other networks that Docker is creating concurrently. Their
/// subnets are unknown, so each of them lets one more free subnet count as Docker's choice.
pub(super) fn is_subnet_chosen_by_docker(
    ctx: &Context,
    subnet: IpNetwork,
    other_pending: usize,
) -> Result<bool> {
    let mut engine = ctx.connect_engine()?;
    let info = engine.query_info(&ctx.interrupt)?;
    let pools = pools_for_family(info.address_pools(), info.id(), subnet.is_ipv6());

    let mut used_subnets = list_host_subnets(ctx, subnet)?;
    // Docker also skips the subnets of its other networks.
    for network in ctx.registry()?.docker_networks()? {
        if let Some(declaration) = network.declaration {
            used_subnets.extend(declaration.pools);
        }
    }
    let name_filter = None;
    for network in engine.list_docker_networks(name_filter, &ctx.interrupt)?.unwrap_or_default() {
        used_subnets.extend(network.subnets);
    }

    Ok(is_among_first_free_subnets(subnet, &pools, &used_subnets, other_pending + 1))
}

/// Returns the host's addresses, routes and nameservers, which Docker avoids when it picks a subnet
/// of the same family as `subnet`.
fn list_host_subnets(ctx: &Context, subnet: IpNetwork) -> Result<Vec<IpNetwork>> {
    let (addresses, routes) =
        links::list_addresses_and_routes(&mut ctx.open_host_netlink()?, subnet.is_ipv6())?;
    let mut subnets = Vec::from_iter(addresses.iter().map(|address| address.ip));
    let specific_routes = routes.iter().filter(|route| !route.is_default());
    subnets.extend(specific_routes.map(|route| route.destination));

    let resolv_text = procfile::read("/etc/resolv.conf").unwrap_or_default();
    let nameservers = resolv_conf::parse_nameservers(&resolv_text);
    subnets.extend(nameservers.into_iter().map(IpNetwork::from));
    Ok(subnets)
}

struct DefaultPool {
    base: IpNetwork,
    subnet_prefix_len: u8,
}

/// Returns Docker's default pools for one address family. `configured` are the pools of daemon.json,
/// each with the prefix length of its subnets.
fn pools_for_family(
    configured: Vec<(IpNetwork, u8)>,
    engine_id: &str,
    ipv6: bool,
) -> Vec<DefaultPool> {
    // Configuring any pool replaces all built-in IPv4 pools.
    if !ipv6 && configured.is_empty() {
        return builtin_ipv4_pools();
    }

    let mut pools = Vec::new();
    for (base, subnet_prefix_len) in configured {
        if base.is_ipv6() == ipv6 {
            pools.push(DefaultPool { base, subnet_prefix_len });
        }
    }
    // Only an IPv6 pool replaces the built-in IPv6 pool.
    if ipv6
        && pools.is_empty()
        && let Ok(base) = IpNetwork::new(derive_ula_prefix(engine_id).into(), ULA_POOL_PREFIX_LEN)
    {
        pools.push(DefaultPool { base, subnet_prefix_len: ULA_SUBNET_PREFIX_LEN });
    }
    pools
}

fn builtin_ipv4_pools() -> Vec<DefaultPool> {
    let mut pools = Vec::new();
    for (text, subnet_prefix_len) in BUILTIN_IPV4_POOLS {
        if let Ok(base) = text.parse() {
            pools.push(DefaultPool { base, subnet_prefix_len });
        }
    }
    pools
}

const ULA_POOL_PREFIX_LEN: u8 = 48;
const ULA_SUBNET_PREFIX_LEN: u8 = 64;

/// Derives Docker's default IPv6 pool from the engine's ID, as `deriveULABaseNetwork` in moby's
/// daemon does. The pool is a unique local prefix (RFC 4193): `fd`, then a 40-bit global ID.
fn derive_ula_prefix(engine_id: &str) -> Ipv6Addr {
    let digest = Sha256::digest(engine_id);
    // The global ID is the low 40 bits of the digest's first 64 bits.
    let global_id = &digest[3..8];
    let mut octets = [0_u8; 16];
    octets[0] = 0xfd;
    octets[1..=global_id.len()].copy_from_slice(global_id);
    octets.into()
}

/// Returns whether `subnet` is one of the first `count` subnets of `pools` that overlap nothing in
/// `used`. `subnet` itself always counts as free.
fn is_among_first_free_subnets(
    subnet: IpNetwork,
    pools: &[DefaultPool],
    used: &[IpNetwork],
    count: usize,
) -> bool {
    let is_free =
        |candidate: &IpNetwork| !used.iter().any(|used| subnets_overlap(*used, *candidate));
    pools
        .iter()
        .flat_map(|pool| split_into_subnets(pool.base, pool.subnet_prefix_len))
        .filter(|candidate| *candidate == subnet || is_free(candidate))
        .take(count)
        .any(|candidate| candidate == subnet)
}

fn split_into_subnets(pool: IpNetwork, prefix_len: u8) -> impl Iterator<Item = IpNetwork> {
    let subnet_bits = prefix_len.saturating_sub(pool.prefix());
    let count = 1_u32 << subnet_bits.min(MAX_SUBNET_BITS);
    (0..count).filter_map(move |index| nth_subnet(pool, prefix_len, index))
}

/// Returns the subnet of `pool` at `index`, or `None` if `prefix_len` is impossible.
fn nth_subnet(pool: IpNetwork, prefix_len: u8, index: u32) -> Option<IpNetwork> {
    let first_ip: IpAddr = match pool {
        IpNetwork::V4(pool) => {
            let host_bits = Ipv4Addr::BITS.checked_sub(prefix_len.into())?;
            let offset = index.checked_shl(host_bits)?;
            Ipv4Addr::from_bits(pool.network().to_bits() | offset).into()
        }
        IpNetwork::V6(pool) => {
            let host_bits = Ipv6Addr::BITS.checked_sub(prefix_len.into())?;
            let offset = u128::from(index).checked_shl(host_bits)?;
            Ipv6Addr::from_bits(pool.network().to_bits() | offset).into()
        }
    };
    IpNetwork::new(first_ip, prefix_len).ok()
}

#[cfg(test)]
mod tests {
    use super::{is_among_first_free_subnets, pools_for_family};

    #[test]
    fn only_the_first_free_subnet_of_the_pools_is_dockers_choice() {
        let used = ["172.17.0.1/16", "172.19.3.0/24"].map(|text| text.parse().unwrap());
        let builtin = pools_for_family(Vec::new(), "id", false);
        let configured = pools_for_family(vec![("10.9.0.0/16".parse().unwrap(), 24)], "id", false);

        for (subnet, pools, concurrent, is_chosen) in [
            ("172.18.0.0/16", &builtin, 1, true),
            ("172.18.0.0/24", &builtin, 1, false),
            ("172.20.0.0/16", &builtin, 1, false),
            ("172.20.0.0/16", &builtin, 2, true),
            ("172.28.0.0/16", &builtin, 2, false),
            ("10.9.0.0/24", &builtin, 1, false),
            ("10.9.0.0/24", &configured, 1, true),
            ("172.18.0.0/16", &configured, 1, false),
        ] {
            let actual =
                is_among_first_free_subnets(subnet.parse().unwrap(), pools, &used, concurrent);
            assert_eq!(actual, is_chosen, "{subnet}");
        }
    }
}
