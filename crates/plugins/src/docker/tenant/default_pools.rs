//! Distinguishes a subnet that the user specified from one that Docker's default IPAM driver chose.
//! Docker's calls do not say which it is.
//!
//! That driver takes the first free subnet of its default pools (moby,
//! libnetwork/ipams/defaultipam), so any other subnet must be the user's.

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

/// The base-2 logarithm of the number of subnets that are examined per pool. A host is assumed to
/// have fewer than 4,096 networks.
const MAX_SUBNET_BITS: u8 = 12;

/// Guesses whether Docker, not the user, chose `subnet`: true if Docker would have picked that
/// subnet itself. `other_pending` is the number of other networks that Docker is creating
/// concurrently, whose subnets are unknown.
pub(super) fn is_subnet_chosen_by_docker(
    ctx: &Context,
    subnet: IpNetwork,
    other_pending: usize,
) -> Result<bool> {
    let mut engine = ctx.connect_engine()?;
    let info = engine.query_info(&ctx.interrupt)?;
    let pools = pools_for_family(info.address_pools(), info.id(), subnet.is_ipv6());

    // Docker skips subnets that overlap the host's addresses, routes or nameservers.
    let (addresses, routes) =
        links::list_addresses_and_routes(&mut ctx.open_host_netlink()?, subnet.is_ipv6())?;
    let mut used_subnets = Vec::from_iter(addresses.iter().map(|address| address.ip));
    let routes = routes.iter().filter(|route| !route.is_default());
    used_subnets.extend(routes.map(|route| route.destination));
    let resolv_text = procfile::read("/etc/resolv.conf").unwrap_or_default();
    used_subnets.extend(
        resolv_conf::parse_nameservers(&resolv_text)
            .into_iter()
            .map(IpNetwork::from),
    );

    // Docker also skips the subnets of its other networks.
    let recorded = ctx.registry()?.docker_networks()?.into_iter();
    used_subnets.extend(
        recorded
            .flat_map(|network| network.declaration)
            .flat_map(|declaration| declaration.pools),
    );
    let listed = engine
        .list_docker_networks(None, &ctx.interrupt)?
        .into_iter();
    used_subnets.extend(listed.flatten().flat_map(|network| network.subnets));

    Ok(is_among_first_free_subnets(
        subnet,
        &pools,
        &used_subnets,
        other_pending + 1,
    ))
}

/// Returns Docker's default pools for one address family, each with the prefix length of its
/// subnets. `pools` are the configured pools, and `id` is the engine's ID.
fn pools_for_family(mut pools: Vec<(IpNetwork, u8)>, id: &str, ipv6: bool) -> Vec<(IpNetwork, u8)> {
    let is_configured = !pools.is_empty();
    pools.retain(|(pool, _)| pool.is_ipv6() == ipv6);

    if ipv6 && pools.is_empty() {
        let pool = IpNetwork::new(derive_ula_prefix(id).into(), ULA_POOL_PREFIX_LEN);
        if let Ok(pool) = pool {
            pools.push((pool, ULA_SUBNET_PREFIX_LEN));
        }
    } else if !is_configured {
        for (pool, size) in BUILTIN_IPV4_POOLS {
            if let Ok(pool) = pool.parse() {
                pools.push((pool, size));
            }
        }
    }
    pools
}

const ULA_POOL_PREFIX_LEN: u8 = 48;
const ULA_SUBNET_PREFIX_LEN: u8 = 64;

/// Derives Docker's default IPv6 pool from the engine's ID, as `deriveULABaseNetwork` in moby's
/// daemon does. The pool is a unique local prefix (RFC 4193): `fd`, then a 40-bit global ID.
fn derive_ula_prefix(engine_id: &str) -> std::net::Ipv6Addr {
    let digest = Sha256::digest(engine_id);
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
    pools: &[(IpNetwork, u8)],
    used: &[IpNetwork],
    count: usize,
) -> bool {
    let is_free =
        |candidate: &IpNetwork| !used.iter().any(|used| subnets_overlap(*used, *candidate));
    pools
        .iter()
        .flat_map(|(pool, size)| split_into_subnets(*pool, *size))
        .filter(|candidate| *candidate == subnet || is_free(candidate))
        .take(count)
        .any(|candidate| candidate == subnet)
}

/// Splits `pool` into subnets with `prefix_len`, up to the limit of `MAX_SUBNET_BITS`.
fn split_into_subnets(pool: IpNetwork, prefix_len: u8) -> impl Iterator<Item = IpNetwork> {
    let count = 1_u32
        << prefix_len
            .saturating_sub(pool.prefix())
            .min(MAX_SUBNET_BITS);
    (0..count).filter_map(move |index| {
        let first = match pool {
            IpNetwork::V4(pool) => {
                let offset =
                    index.checked_shl(std::net::Ipv4Addr::BITS.checked_sub(prefix_len.into())?)?;
                std::net::Ipv4Addr::from_bits(pool.network().to_bits() | offset).into()
            }
            IpNetwork::V6(pool) => {
                let offset = u128::from(index)
                    .checked_shl(std::net::Ipv6Addr::BITS.checked_sub(prefix_len.into())?)?;
                std::net::Ipv6Addr::from_bits(pool.network().to_bits() | offset).into()
            }
        };
        IpNetwork::new(first, prefix_len).ok()
    })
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
