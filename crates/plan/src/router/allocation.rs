//! The choices for a new served network, and its conflicts with the other records.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use md5::{Digest, Md5};

use super::names::{self, MAX_TENANTS, build_ip_network};
use netpipe_base::{Error, Result};
use netpipe_registry::record::NetworkRecord;
use netpipe_registry::tenant_numbers::{REUSE_DELAY_SECS, UsedOrRetiredTenantNumbers};
use netpipe_spec::{NetworkName, NetworkSpec, TenantName, subnets_overlap};

/// A tenant's networks are removed in one transaction, of the 128 operations that etcd allows.
const MAX_NETWORKS_PER_TENANT: usize = 100;

/// The prefix length of a chosen subnet of IPv4: room for 1,021 containers.
const AUTO_SUBNET_PREFIX_LEN: u8 = 22;

/// Private ranges outside the default pools of Docker, Podman and Kubernetes. The later ones are for hosts
/// that route all of 10.0.0.0/8 elsewhere.
const AUTO_SUBNET_POOLS: [(Ipv4Addr, u8); 3] = [
    (Ipv4Addr::new(10, 64, 0, 0), 12),
    (Ipv4Addr::new(172, 16, 0, 0), 16),
    (Ipv4Addr::new(198, 18, 0, 0), 15),
];

/// The first subnet that overlaps none of `used`. One of IPv6 is a unique local prefix (RFC 4193), drawn from
/// `seed`.
pub fn find_free_subnet_for_new_network(
    ipv6: bool,
    used: &[IpNetwork],
    seed: &str,
) -> Option<IpNetwork> {
    let is_free = |subnet: &IpNetwork| !used.iter().any(|used| subnets_overlap(*used, *subnet));
    if ipv6 {
        let drawn = |nth: u8| {
            let random = u128::from_be_bytes(Md5::digest(format!("{seed} {nth}")).into());
            let first = Ipv6Addr::from_bits(0xfd << 120 | random >> 88 << 80);
            build_ip_network(first.into(), 64)
        };
        return (0..u8::MAX).map(drawn).find(is_free);
    }
    // Most of those that are in the way were chosen here, and a set finds them without a search.
    let same: BTreeSet<_> = used.iter().collect();
    let of_pool = |(first, length): (Ipv4Addr, u8)| {
        let nth = move |nth: u32| {
            Ipv4Addr::from_bits(first.to_bits() + (nth << (32 - AUTO_SUBNET_PREFIX_LEN)))
        };
        (0..1 << (AUTO_SUBNET_PREFIX_LEN - length))
            .map(move |at| build_ip_network(nth(at).into(), AUTO_SUBNET_PREFIX_LEN))
    };
    let mut all = AUTO_SUBNET_POOLS.into_iter().flat_map(of_pool);
    all.find(|subnet| !same.contains(subnet) && is_free(subnet))
}

/// The usual gateway of a subnet.
pub fn default_gateway_for_subnet(subnet: IpNetwork) -> IpAddr {
    match subnet.network() {
        IpAddr::V4(first) => Ipv4Addr::from_bits(first.to_bits() | 1).into(),
        IpAddr::V6(first) => Ipv6Addr::from_bits(first.to_bits() | 1).into(),
    }
}

/// The number of a tenant: the one that its networks have, or else the lowest one that is neither used nor spent.
pub fn choose_tenant_number(
    tenant: &TenantName,
    all: &[(NetworkName, NetworkRecord)],
    numbers: &UsedOrRetiredTenantNumbers,
) -> Result<u16> {
    let records = || all.iter().map(|(_, record)| record);
    let mut own = records().filter(|record| record.spec.tenant.as_ref() == Some(tenant));
    if let Some(number) = own.find_map(|record| record.router) {
        return Ok(number);
    }
    let used: BTreeSet<u16> = records().filter_map(|record| record.router).collect();
    let mut unused = (1..=MAX_TENANTS).filter(|number| !used.contains(number));
    let is_full = unused.clone().next().is_none();
    let free = unused.find(|number| !numbers.is_used(*number));
    free.ok_or_else(|| {
        if is_full {
            Error::conflict(format!(
                "there are {MAX_TENANTS} tenants, which is the most"
            ))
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

/// The number of a tenant's network of layer 2: the one that it has, or else the lowest free one.
pub fn choose_layer2_segment_number(
    name: &NetworkName,
    spec: &NetworkSpec,
    all: &[(NetworkName, NetworkRecord)],
) -> Option<u8> {
    if spec.tenant.is_none() || !spec.layer2 && spec.vlan.is_none() {
        return None;
    }
    let mut used = BTreeSet::new();
    for (other, record) in all {
        match record.segment.filter(|_| record.spec.tenant == spec.tenant) {
            Some(own) if other == name => return Some(own),
            number => used.extend(number),
        }
    }
    (1..=names::MAX_SEGMENTS_PER_TENANT).find(|number| !used.contains(number))
}

/// Refuses a network that would disturb one of the `others`, or the links between routers and host.
pub fn reject_subnet_or_vlan_conflict<'n>(
    spec: &NetworkSpec,
    others: impl Iterator<Item = (&'n NetworkName, &'n NetworkSpec)>,
) -> Result<()> {
    let link_local = [
        build_ip_network(Ipv4Addr::new(169, 254, 0, 0).into(), 16),
        build_ip_network(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0).into(), 10),
        names::uplink_supernet(true),
    ];
    if let Some((own, kept)) =
        first_overlapping_subnets(&spec.subnets, &link_local).filter(|_| spec.is_managed())
    {
        return Err(Error::usage(format!(
            "subnet {own} overlaps {kept}, which is kept for links between routers and hosts"
        ))
        .with_hint("pass another --subnet, or none"));
    }
    let mut siblings = 0;
    for (name, other) in others.filter(|(_, other)| spec.is_managed() || other.is_managed()) {
        let is_beside = spec.bridge.is_some() && spec.bridge == other.bridge;
        let of_tenant = spec.tenant.as_ref().or(other.tenant.as_ref());
        if let (Some(tenant), Some(vlan)) = (
            of_tenant,
            spec.vlan.filter(|_| is_beside && spec.vlan == other.vlan),
        ) {
            return Err(Error::conflict(format!(
                "network `{name}` is in VLAN {vlan} of that bridge, and tenant `{tenant}` needs the VLAN for one network alone"
            ))
            .with_hint("pass another --vlan, or `auto`"));
        }
        let is_sibling = spec.tenant.is_some() && spec.tenant == other.tenant;
        siblings += usize::from(is_sibling);
        let why = match (spec.nat, other.nat) {
            _ if is_sibling => "of the same tenant",
            (true, true) => "which has NAT too",
            (true, _) | (_, true) if is_beside && of_tenant.is_some() => "on the same bridge",
            _ => continue,
        };
        if let Some((own, theirs)) = first_overlapping_subnets(&spec.subnets, &other.subnets) {
            return Err(Error::conflict(format!(
                "subnet {own} overlaps {theirs} of network `{name}`, {why}"
            ))
            .with_hint("pass another --subnet, or none"));
        }
    }
    if siblings >= MAX_NETWORKS_PER_TENANT {
        let why = format!("a tenant has at most {MAX_NETWORKS_PER_TENANT} networks");
        return Err(Error::conflict(why));
    }
    Ok(())
}

/// The first two subnets that overlap.
pub fn first_overlapping_subnets(
    some: &[IpNetwork],
    others: &[IpNetwork],
) -> Option<(IpNetwork, IpNetwork)> {
    let mut pairs = some
        .iter()
        .flat_map(|own| others.iter().map(move |other| (*own, *other)));
    pairs.find(|(own, other)| subnets_overlap(*own, *other))
}
