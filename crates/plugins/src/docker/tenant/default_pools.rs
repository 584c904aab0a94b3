//! Tells a subnet that the user gave from one that Docker's allocator chose. Docker's calls do not say which it is.
//!
//! The allocator takes the first free subnet of its default pools (moby, libnetwork/ipams/defaultipam), so any
//! other subnet is the user's.

use ipnetwork::IpNetwork;
use sha2::{Digest as _, Sha256};

use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_exec::dns::resolv_conf;
use netpipe_spec::subnets_overlap;
use netpipe_sys::procfile;

/// Docker's pools for IPv4 unless daemon.json has some, each with the prefix length of its subnets.
const BUILTIN_IPV4_POOLS: [(&str, u8); 5] = [
    ("172.17.0.0/16", 16),
    ("172.18.0.0/15", 16),
    ("172.20.0.0/14", 16),
    ("172.24.0.0/13", 16),
    ("192.168.0.0/16", 20),
];

/// Whether Docker chose a subnet. It is creating so many `others` at the same time, whose subnets are unknown.
pub(super) fn is_subnet_chosen_by_docker(
    ctx: &Context,
    subnet: IpNetwork,
    others: usize,
) -> Result<bool> {
    let mut engine = ctx.connect_engine()?;
    let abilities = engine.query_info(&ctx.interrupt)?;
    let pools = pools_for_family(abilities.address_pools(), abilities.id(), subnet.is_ipv6());
    let (addresses, routes) =
        links::list_addresses_and_routes(&mut ctx.open_host_netlink()?, subnet.is_ipv6())?;
    let mut used = Vec::from_iter(addresses.iter().map(|address| address.ip));
    let routes = routes.iter().filter(|route| !route.is_default());
    used.extend(routes.map(|route| route.destination));
    let conf = procfile::read("/etc/resolv.conf").unwrap_or_default();
    used.extend(
        resolv_conf::parse_nameservers(&conf)
            .into_iter()
            .map(IpNetwork::from),
    );
    let recorded = ctx.registry()?.docker_networks()?.into_iter();
    used.extend(
        recorded
            .flat_map(|it| it.declaration)
            .flat_map(|it| it.pools),
    );
    let listed = engine
        .list_docker_networks(None, &ctx.interrupt)?
        .into_iter();
    used.extend(listed.flatten().flat_map(|network| network.subnets));
    Ok(is_among_first_free_subnets(
        subnet,
        &pools,
        &used,
        others + 1,
    ))
}

/// The pools of one family. That of IPv6 comes from the engine's id (`deriveULABaseNetwork` in moby's daemon).
fn pools_for_family(mut set: Vec<(IpNetwork, u8)>, id: &str, ipv6: bool) -> Vec<(IpNetwork, u8)> {
    let is_set = !set.is_empty();
    set.retain(|(pool, _)| pool.is_ipv6() == ipv6);
    if ipv6 && set.is_empty() {
        let mut octets = [0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        octets[1..6].copy_from_slice(&Sha256::digest(id)[3..8]);
        set.extend(IpNetwork::new(octets.into(), 48).map(|pool| (pool, 64)));
    } else if !is_set {
        set.extend(
            BUILTIN_IPV4_POOLS
                .map(|(pool, size)| Some((pool.parse().ok()?, size)))
                .into_iter()
                .flatten(),
        );
    }
    set
}

fn is_among_first_free_subnets(
    subnet: IpNetwork,
    pools: &[(IpNetwork, u8)],
    used: &[IpNetwork],
    count: usize,
) -> bool {
    let is_free = |part: &IpNetwork| !used.iter().any(|used| subnets_overlap(*used, *part));
    let all = pools
        .iter()
        .flat_map(|(pool, size)| split_into_subnets(*pool, *size));
    let free = all.filter(|part| *part == subnet || is_free(part));
    free.take(count).any(|part| part == subnet)
}

/// The first subnets of a size in a pool, which are more than a host has networks.
fn split_into_subnets(pool: IpNetwork, size: u8) -> impl Iterator<Item = IpNetwork> {
    let count = 1_u32 << size.saturating_sub(pool.prefix()).min(12);
    (0..count).filter_map(move |nth| {
        let first = match pool {
            IpNetwork::V4(pool) => {
                let offset = nth.checked_shl(32_u32.checked_sub(size.into())?)?;
                std::net::Ipv4Addr::from_bits(pool.network().to_bits() | offset).into()
            }
            IpNetwork::V6(pool) => {
                let offset = u128::from(nth).checked_shl(128_u32.checked_sub(size.into())?)?;
                std::net::Ipv6Addr::from_bits(pool.network().to_bits() | offset).into()
            }
        };
        IpNetwork::new(first, size).ok()
    })
}

#[cfg(test)]
mod tests {
    use super::{is_among_first_free_subnets, pools_for_family};

    #[test]
    fn only_the_first_free_subnet_of_the_pools_is_dockers_choice() {
        let used = ["172.17.0.1/16", "172.19.3.0/24"].map(|text| text.parse().unwrap());
        let usual = pools_for_family(Vec::new(), "id", false);
        let set = pools_for_family(vec![("10.9.0.0/16".parse().unwrap(), 24)], "id", false);
        for (subnet, pools, at_once, is_chosen) in [
            ("172.18.0.0/16", &usual, 1, true),
            ("172.18.0.0/24", &usual, 1, false),
            ("172.20.0.0/16", &usual, 1, false),
            ("172.20.0.0/16", &usual, 2, true),
            ("172.28.0.0/16", &usual, 2, false),
            ("10.9.0.0/24", &usual, 1, false),
            ("10.9.0.0/24", &set, 1, true),
            ("172.18.0.0/16", &set, 1, false),
        ] {
            let found = is_among_first_free_subnets(subnet.parse().unwrap(), pools, &used, at_once);
            assert_eq!(found, is_chosen, "{subnet}");
        }
    }
}
