//! Fills in what the user leaves out of a new managed network, and checks it against the existing
//! ones. In these checks, `spec` is the new network and `other` an existing one.
//!
//! A tenant's number and the *segment* number of each of its layer 2 networks become part of a VNI.
//! The number of a removed tenant is *retired* for a while, because a host that was cut off may
//! still use it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use md5::{Digest, Md5};

use super::names::{self, MAX_TENANTS, build_ip_network};
use netpipe_base::{Error, Result};
use netpipe_registry::record::NetworkRecord;
use netpipe_registry::segment::Segment;
use netpipe_registry::tenant_numbers::{REUSE_DELAY_SECS, TakenTenantNumbers};
use netpipe_spec::{CarriedBy, NetworkName, NetworkSpec, TenantName, subnets_overlap};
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
    if ipv6 { find_free_ipv6_subnet(used, seed) } else { find_free_ipv4_subnet(used) }
}

fn is_subnet_free(subnet: IpNetwork, used: &[IpNetwork]) -> bool {
    !used.iter().any(|used_subnet| subnets_overlap(*used_subnet, subnet))
}

fn find_free_ipv4_subnet(used: &[IpNetwork]) -> Option<IpNetwork> {
    // Look for an exact match in a set before the linear overlap search. Most used subnets were
    // chosen by this function, so they equal a candidate exactly.
    let used_set: BTreeSet<_> = used.iter().collect();
    AUTO_SUBNET_POOLS
        .into_iter()
        .flat_map(subnets_in_pool)
        .find(|subnet| !used_set.contains(subnet) && is_subnet_free(*subnet, used))
}

fn find_free_ipv6_subnet(used: &[IpNetwork], seed: &str) -> Option<IpNetwork> {
    // If a derived subnet is taken, the next attempt number gives another hash.
    (0..u8::MAX)
        .map(|attempt| derive_unique_local_subnet(seed, attempt))
        .find(|subnet| is_subnet_free(*subnet, used))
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
        // The network address has its host bits clear, so setting the lowest bit adds one.
        IpAddr::V4(first) => Ipv4Addr::from_bits(first.to_bits() | 1).into(),
        IpAddr::V6(first) => Ipv6Addr::from_bits(first.to_bits() | 1).into(),
    }
}

/// Returns a tenant's number: the one that its networks already have, or else the lowest that is
/// neither in use nor retired.
pub fn choose_tenant_number(
    tenant: &TenantName,
    networks: &[(NetworkName, NetworkRecord)],
    tenant_numbers: &TakenTenantNumbers,
) -> Result<u16> {
    let records = || networks.iter().map(|(_, record)| record);
    // The field `router` of a network's record holds its tenant's number.
    let mut tenant_networks =
        records().filter(|record| record.spec.tenant.as_ref() == Some(tenant));
    if let Some(number) = tenant_networks.find_map(|record| record.router) {
        return Ok(number);
    }

    let numbers_in_use: BTreeSet<u16> = records().filter_map(|record| record.router).collect();
    let mut has_retired_number = false;
    for number in (1..=MAX_TENANTS).filter(|number| !numbers_in_use.contains(number)) {
        // A number that no tenant has, but that still counts as used, belonged to a removed tenant.
        let is_retired = tenant_numbers.is_used(number);
        if !is_retired {
            return Ok(number);
        }
        has_retired_number = true;
    }

    // No number is free. If some are merely retired, waiting helps.
    if has_retired_number {
        return Err(Error::conflict(
            "no number is free for a new tenant, because hosts may still have the removed tenants",
        )
        .with_hint(format!(
            "try again in {} minutes, when `netpipe fabric status` shows an agent on each host",
            REUSE_DELAY_SECS / 60
        )));
    }
    Err(Error::conflict(format!("the limit of {MAX_TENANTS} tenants is reached"))
        .with_hint("see `netpipe tenant list`"))
}

/// Returns the segment number of a tenant's layer 2 network: its existing number, or else the
/// lowest free one. Returns `None` for other networks, for a trunk's VLAN, or if no number is free.
pub fn choose_layer2_segment_number(
    name: &NetworkName,
    spec: &NetworkSpec,
    networks: &[(NetworkName, NetworkRecord)],
) -> Option<u8> {
    let is_layer2 = spec.layer2 || spec.vlan.is_some();
    if spec.tenant.is_none() || !is_layer2 || spec.carried_by == Some(CarriedBy::Trunk) {
        return None;
    }

    let mut used_numbers = BTreeSet::new();
    for (other_name, record) in networks {
        if record.spec.tenant == spec.tenant
            && let Some(number) = record.segment
        {
            if other_name == name {
                return Some(number);
            }
            used_numbers.insert(number);
        }
    }
    (1..=names::MAX_SEGMENTS_PER_TENANT).find(|number| !used_numbers.contains(number))
}

/// Fails if a network's subnets or VLAN conflict with one of `others`, or with the ranges of the
/// links between routers and the host. Two unmanaged networks never conflict here, so that stored ones
/// keep opening. Also fails if the tenant already has the maximum number of networks.
pub fn reject_subnet_or_vlan_conflict<'n>(
    spec: &NetworkSpec,
    others: impl Iterator<Item = (&'n NetworkName, &'n NetworkSpec)>,
) -> Result<()> {
    reject_reserved_subnets(spec)?;

    let mut tenant_network_count = 0;
    for (other_name, other) in others.filter(|(_, other)| spec.is_managed() || other.is_managed()) {
        reject_shared_tenant_vlan(spec, other_name, other)?;
        reject_overlapping_subnets(spec, other_name, other)?;
        if have_same_tenant(spec, other) {
            tenant_network_count += 1;
        }
    }

    if tenant_network_count >= MAX_NETWORKS_PER_TENANT {
        let message = format!("a tenant has at most {MAX_NETWORKS_PER_TENANT} networks");
        return Err(Error::conflict(message));
    }
    Ok(())
}

/// Fails if a network that is new to its VLAN would share it with one of `others`.
pub fn reject_shared_vlan<'n>(
    spec: &NetworkSpec,
    mut others: impl Iterator<Item = (&'n NetworkName, &'n NetworkSpec)>,
) -> Result<()> {
    if let (Some(bridge), Some(_)) = (&spec.bridge, spec.vlan)
        && let Some((name, other)) =
            others.find(|(_, other)| are_on_same_bridge(spec, other) && other.vlan == spec.vlan)
    {
        reject_shared_tenant_vlan(spec, name, other)?;
        let segment = Segment::new(bridge, spec.vlan);
        return Err(shared_vlan_error(&format!("network `{name}`"), &segment)
            .with_hint(format!("or add the subnet to `{name}`")));
    }
    Ok(())
}

pub fn shared_vlan_error(owner: &str, segment: &Segment) -> Error {
    Error::conflict(format!(
        "{owner} is on {segment} already, and the containers of both would reach each other"
    ))
    .with_hint("choose another VLAN")
}

fn reject_reserved_subnets(spec: &NetworkSpec) -> Result<()> {
    // The link-local ranges of IPv4 and IPv6, and the IPv6 range of the routers' uplinks to the
    // host.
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
    Ok(())
}

/// Fails if the network `other_name` is in the same VLAN of the same bridge, and either has a
/// tenant.
fn reject_shared_tenant_vlan(
    spec: &NetworkSpec,
    other_name: &NetworkName,
    other: &NetworkSpec,
) -> Result<()> {
    if are_on_same_bridge(spec, other)
        && spec.vlan == other.vlan
        && let Some(vlan) = spec.vlan
        && let Some(tenant) = spec.tenant.as_ref().or(other.tenant.as_ref())
    {
        return Err(Error::conflict(format!(
            "network `{other_name}` is in VLAN {vlan} of that bridge, and tenant `{tenant}` needs the \
             VLAN for one network alone"
        ))
        .with_hint("pass another --vlan, or `auto`"));
    }
    Ok(())
}

fn reject_overlapping_subnets(
    spec: &NetworkSpec,
    other_name: &NetworkName,
    other: &NetworkSpec,
) -> Result<()> {
    if let Some(reason) = describe_why_overlap_conflicts(spec, other)
        && let Some((subnet, other_subnet)) =
            first_overlapping_subnets(&spec.subnets, &other.subnets)
    {
        return Err(Error::conflict(format!(
            "subnet {subnet} overlaps {other_subnet} of network `{other_name}`, {reason}"
        ))
        .with_hint("pass another --subnet, or none"));
    }
    Ok(())
}

/// Returns the words that say why two networks must not overlap, or `None` if they may.
///
/// They must not overlap in three cases:
/// - Both belong to the same tenant, whose one router has to tell them apart.
/// - Both have `--nat`, so the host routes to both.
/// - Both are on the same bridge, with `--nat` on one and a tenant on one.
fn describe_why_overlap_conflicts(spec: &NetworkSpec, other: &NetworkSpec) -> Option<&'static str> {
    let either_has_nat = spec.nat || other.nat;
    let either_has_tenant = spec.tenant.is_some() || other.tenant.is_some();
    if have_same_tenant(spec, other) {
        Some("of the same tenant")
    } else if spec.nat && other.nat {
        Some("which has NAT too")
    } else if are_on_same_bridge(spec, other) && either_has_nat && either_has_tenant {
        Some("on the same bridge")
    } else {
        None
    }
}

fn have_same_tenant(spec: &NetworkSpec, other: &NetworkSpec) -> bool {
    spec.tenant.is_some() && spec.tenant == other.tenant
}

fn are_on_same_bridge(spec: &NetworkSpec, other: &NetworkSpec) -> bool {
    spec.bridge.is_some() && spec.bridge == other.bridge
}

pub fn first_overlapping_subnets(
    subnets: &[IpNetwork],
    others: &[IpNetwork],
) -> Option<(IpNetwork, IpNetwork)> {
    let mut pairs =
        subnets.iter().flat_map(|subnet| others.iter().map(move |other| (*subnet, *other)));
    pairs.find(|(subnet, other)| subnets_overlap(*subnet, *other))
}
