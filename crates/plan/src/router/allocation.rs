//! Chooses the subnet and numbers for a new managed network, and checks it for conflicts with other
//! networks.
//!
//! A managed network is one whose gateway netpipe provides, for a tenant or with NAT. Each tenant
//! has a number, and so has each of its layer 2 networks (the segment number); both are part of the
//! VNI.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use md5::{Digest, Md5};

use super::names::{self, MAX_TENANTS, build_ip_network};
use netpipe_base::{Error, Result};
use netpipe_registry::record::NetworkRecord;
use netpipe_registry::tenant_numbers::{REUSE_DELAY_SECS, UsedOrRetiredTenantNumbers};
use netpipe_spec::{NetworkName, NetworkSpec, TenantName, subnets_overlap};
use netpipe_sys::firewall::IpFamily;

/// The maximum number of networks per tenant. A tenant's networks are removed in one transaction,
/// and etcd allows 128 operations per transaction.
const MAX_NETWORKS_PER_TENANT: usize = 100;

/// The prefix length of an automatically chosen IPv4 subnet, which has room for 1,021 containers.
const AUTO_SUBNET_PREFIX_LEN: u8 = 22;

/// The ranges from which IPv4 subnets are chosen, all outside the default pools of Docker, Podman
/// and Kubernetes. The later ranges are for hosts that route all of 10.0.0.0/8 elsewhere.
const AUTO_SUBNET_POOLS: [(Ipv4Addr, u8); 3] = [
    (Ipv4Addr::new(10, 64, 0, 0), 12),
    (Ipv4Addr::new(172, 16, 0, 0), 16),
    (Ipv4Addr::new(198, 18, 0, 0), 15),
];

/// Returns the first subnet that overlaps none of `used`. An IPv6 subnet is a unique local prefix
/// (RFC 4193) derived from `seed`.
pub fn find_free_subnet_for_new_network(
    ipv6: bool,
    used: &[IpNetwork],
    seed: &str,
) -> Option<IpNetwork> {
    let is_free = |subnet: &IpNetwork| {
        !used
            .iter()
            .any(|used_subnet| subnets_overlap(*used_subnet, *subnet))
    };
    if ipv6 {
        return (0..u8::MAX)
            .map(|attempt| derive_unique_local_subnet(seed, attempt))
            .find(is_free);
    }

    // Look for an exact match in a set before the linear overlap search. Most used subnets were
    // chosen by this function, so they equal a candidate exactly.
    let used_set: BTreeSet<_> = used.iter().collect();
    AUTO_SUBNET_POOLS
        .into_iter()
        .flat_map(subnets_in_pool)
        .find(|subnet| !used_set.contains(subnet) && is_free(subnet))
}

/// Derives a /64 from the prefix `fd` and a 40-bit global ID (RFC 4193 section 3.1).
fn derive_unique_local_subnet(seed: &str, attempt: u8) -> IpNetwork {
    let digest: [u8; 16] = Md5::digest(format!("{seed} {attempt}")).into();
    let mut octets = [0; 16];
    octets[0] = 0xfd;
    octets[1..6].copy_from_slice(&digest[..5]);
    build_ip_network(Ipv6Addr::from(octets).into(), 64)
}

/// Splits a pool, given as its first address and prefix length, into automatic subnets.
fn subnets_in_pool((first, prefix_len): (Ipv4Addr, u8)) -> impl Iterator<Item = IpNetwork> {
    let subnet_count = 1u32 << (AUTO_SUBNET_PREFIX_LEN - prefix_len);
    let subnet_size = 1u32 << (32 - AUTO_SUBNET_PREFIX_LEN);
    (0..subnet_count).map(move |index| {
        let start = Ipv4Addr::from_bits(first.to_bits() + index * subnet_size);
        build_ip_network(start.into(), AUTO_SUBNET_PREFIX_LEN)
    })
}

/// Returns the conventional gateway of a subnet: its first address after the network address.
pub fn default_gateway_for_subnet(subnet: IpNetwork) -> IpAddr {
    match subnet.network() {
        IpAddr::V4(first) => Ipv4Addr::from_bits(first.to_bits() | 1).into(),
        IpAddr::V6(first) => Ipv6Addr::from_bits(first.to_bits() | 1).into(),
    }
}

/// Returns a tenant's number: the one that its networks already have, or else the lowest that is
/// neither in use nor retired.
pub fn choose_tenant_number(
    tenant: &TenantName,
    networks: &[(NetworkName, NetworkRecord)],
    tenant_numbers: &UsedOrRetiredTenantNumbers,
) -> Result<u16> {
    let records = || networks.iter().map(|(_, record)| record);
    let mut tenant_networks =
        records().filter(|record| record.spec.tenant.as_ref() == Some(tenant));
    if let Some(number) = tenant_networks.find_map(|record| record.router) {
        return Ok(number);
    }

    let used: BTreeSet<u16> = records().filter_map(|record| record.router).collect();
    let mut unused = (1..=MAX_TENANTS).filter(|number| !used.contains(number));
    let is_full = unused.clone().next().is_none();
    let free = unused.find(|number| !tenant_numbers.is_used(*number));

    free.ok_or_else(|| {
        if is_full {
            Error::conflict(format!("the limit of {MAX_TENANTS} tenants is reached"))
                .with_hint("see `netpipe tenant list`")
        } else {
            Error::conflict(
            "no number is free for a new tenant, because hosts may still have the removed tenants",
        )
        .with_hint(format!(
            "try again in {} minutes, when `netpipe fabric status` shows an agent on each host",
            REUSE_DELAY_SECS / 60
        ))
        }
    })
}

/// Returns the segment number of a tenant's layer 2 network: its existing number, or else the
/// lowest free one. Returns `None` for other networks, or if no number is free.
pub fn choose_layer2_segment_number(
    name: &NetworkName,
    spec: &NetworkSpec,
    networks: &[(NetworkName, NetworkRecord)],
) -> Option<u8> {
    let is_layer2 = spec.layer2 || spec.vlan.is_some();
    if spec.tenant.is_none() || !is_layer2 {
        return None;
    }

    let mut used = BTreeSet::new();
    for (other_name, record) in networks {
        if record.spec.tenant == spec.tenant
            && let Some(number) = record.segment
        {
            if other_name == name {
                return Some(number);
            }
            used.insert(number);
        }
    }
    (1..=names::MAX_SEGMENTS_PER_TENANT).find(|number| !used.contains(number))
}

/// Fails if a network's subnets or VLAN conflict with one of `others`, or with the ranges of the
/// links between routers and the host. Two unmanaged networks never conflict. Also fails if the
/// tenant already has the maximum number of networks.
pub fn reject_subnet_or_vlan_conflict<'n>(
    spec: &NetworkSpec,
    others: impl Iterator<Item = (&'n NetworkName, &'n NetworkSpec)>,
) -> Result<()> {
    let reserved_ranges = [
        build_ip_network(Ipv4Addr::new(169, 254, 0, 0).into(), 16),
        build_ip_network(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0).into(), 10),
        names::uplink_supernet(IpFamily::V6),
    ];
    if spec.is_managed()
        && let Some((subnet, reserved)) = first_overlapping_subnets(&spec.subnets, &reserved_ranges)
    {
        return Err(Error::usage(format!(
            "subnet {subnet} overlaps {reserved}, which is reserved for links between routers \
             and hosts"
        ))
        .with_hint("pass another --subnet, or none"));
    }

    let mut tenant_network_count = 0;
    for (name, other) in others.filter(|(_, other)| spec.is_managed() || other.is_managed()) {
        let is_on_same_bridge = spec.bridge.is_some() && spec.bridge == other.bridge;
        let either_tenant = spec.tenant.as_ref().or(other.tenant.as_ref());
        let is_in_same_vlan = is_on_same_bridge && spec.vlan == other.vlan;
        if is_in_same_vlan && let (Some(tenant), Some(vlan)) = (either_tenant, spec.vlan) {
            return Err(Error::conflict(format!(
                "network `{name}` is in VLAN {vlan} of that bridge, and tenant `{tenant}` needs \
                 the VLAN for one network alone"
            ))
            .with_hint("pass another --vlan, or `auto`"));
        }

        let has_same_tenant = spec.tenant.is_some() && spec.tenant == other.tenant;
        if has_same_tenant {
            tenant_network_count += 1;
        }

        // Overlapping subnets are a conflict only if the networks have the same tenant, both have
        // NAT, or share a bridge while one has NAT and one has a tenant.
        let relation = if has_same_tenant {
            "of the same tenant"
        } else if spec.nat && other.nat {
            "which has NAT too"
        } else if (spec.nat || other.nat) && is_on_same_bridge && either_tenant.is_some() {
            "on the same bridge"
        } else {
            continue;
        };
        if let Some((subnet, other_subnet)) =
            first_overlapping_subnets(&spec.subnets, &other.subnets)
        {
            return Err(Error::conflict(format!(
                "subnet {subnet} overlaps {other_subnet} of network `{name}`, {relation}"
            ))
            .with_hint("pass another --subnet, or none"));
        }
    }

    if tenant_network_count >= MAX_NETWORKS_PER_TENANT {
        let message = format!("a tenant has at most {MAX_NETWORKS_PER_TENANT} networks");
        return Err(Error::conflict(message));
    }
    Ok(())
}

/// Returns the first pair of overlapping subnets from the two lists.
pub fn first_overlapping_subnets(
    subnets: &[IpNetwork],
    others: &[IpNetwork],
) -> Option<(IpNetwork, IpNetwork)> {
    let mut pairs = subnets
        .iter()
        .flat_map(|subnet| others.iter().map(move |other| (*subnet, *other)));
    pairs.find(|(subnet, other)| subnets_overlap(*subnet, *other))
}
