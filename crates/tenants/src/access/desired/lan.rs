//! Defines what the keywords `lan`, `internet` and `host` mean in an access list.
//!
//! `lan` is the private ranges. As a destination, `internet` also leaves out the host's public
//! subnets, because an IPv6 LAN has public addresses. A container that connects to a port published
//! on its own host arrives with an uplink's address, and counts as `internet` in both families.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use netpipe_plan::router::names::{self, build_ip_network};
use netpipe_spec::access::{InboundSource, PRIVATE_SUBNETS, is_private_address};
use netpipe_sys::firewall::{
    IpFamily, NftDataType, NftExpr, NftSet, NftValue, PacketSide, SetElement, SetKeyField,
};

/// The source address that a container sees when a client connects to a published port over the
/// host's loopback. No uplink has this address, because tenant numbers start at 1.
pub const HOST_LOOPBACK_SNAT_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 64, 0);

/// The host's addresses. `host` means them and `HOST_LOOPBACK_SNAT_ADDRESS`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostLanAddresses {
    addresses: BTreeSet<IpNetwork>,
}

/// The set of the private ranges and the host's subnets.
pub(super) fn lan_subnets_nft_set(family: IpFamily) -> NftSet {
    NftSet::new_interval(NftSet::name_with_family_suffix("lan", family), family)
}

pub(super) fn host_address_nft_set_definition(family: IpFamily) -> NftSet {
    NftSet::new(
        NftSet::name_with_family_suffix("host", family),
        &[NftDataType::Address(family)],
        &[],
    )
}

/// Returns the subnet of all tenants' uplinks. A connection from one of this host's containers to a
/// published port has its source address in this subnet.
pub(super) fn all_tenant_router_uplinks_subnet(family: IpFamily) -> IpNetwork {
    names::uplink_supernet(family)
}

impl HostLanAddresses {
    /// Collects the host's addresses, except loopback, link-local and uplink addresses.
    pub fn new(host_addresses: impl IntoIterator<Item = IpNetwork>) -> Self {
        let is_lan_address = |address: &IpNetwork| match address.ip() {
            IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
            IpAddr::V6(ip) => {
                let is_uplink = all_tenant_router_uplinks_subnet(IpFamily::V6).contains(ip.into());
                !ip.is_loopback() && !ip.is_unicast_link_local() && !is_uplink
            }
        };

        let addresses = host_addresses.into_iter().filter(is_lan_address).collect();
        Self { addresses }
    }

    fn subnets(&self) -> impl Iterator<Item = IpNetwork> {
        let private = PRIVATE_SUBNETS.map(|(ip, length)| build_ip_network(ip, length));
        private.into_iter().chain(self.addresses.iter().copied())
    }

    pub fn list_public_subnets(&self) -> Vec<IpNetwork> {
        let public = self.addresses.iter().filter(|address| !is_private_address(address.ip()));
        let subnets = public.map(|address| build_ip_network(address.network(), address.prefix()));
        Vec::from_iter(BTreeSet::from_iter(subnets))
    }

    fn host_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().map(IpNetwork::ip).chain([HOST_LOOPBACK_SNAT_ADDRESS.into()])
    }

    /// Returns whether an address is private or in a subnet of the host. Every other destination
    /// matches `internet`.
    pub fn is_nearby(&self, ip: IpAddr) -> bool {
        self.subnets().any(|subnet| subnet.contains(ip))
    }

    /// Returns whether an inbound list's `source` matches a client that has connected through the
    /// uplink.
    pub fn external_client_matches_acl_source(
        &self,
        source: &InboundSource,
        client: IpAddr,
    ) -> bool {
        let is_lan = is_private_address(client)
            && !all_tenant_router_uplinks_subnet(IpFamily::from_ip(client)).contains(client);
        match source {
            InboundSource::Any => true,
            InboundSource::Lan => is_lan,
            InboundSource::Internet => !is_lan && client != HOST_LOOPBACK_SNAT_ADDRESS,
            InboundSource::Host => self.host_addresses().any(|host_ip| host_ip == client),
            InboundSource::Subnet(subnet) => subnet.contains(client),
            // These sources mean the tenant's own containers, which do not arrive through the
            // uplink.
            InboundSource::Network(_) | InboundSource::Name(_) => false,
        }
    }

    /// Returns the elements of the nftables sets `lan` and `host`.
    pub(super) fn build_set_elements(&self) -> Vec<SetElement> {
        let host_element = |ip| {
            SetElement::new(
                host_address_nft_set_definition(IpFamily::from_ip(ip)).name,
                &[NftValue::Address(ip)],
                &[],
            )
        };

        let mut elements = Vec::from_iter(self.host_addresses().map(host_element));
        for family in IpFamily::ALL {
            elements.extend(self.build_interval_elements(family));
        }
        elements
    }

    /// Merges the LAN subnets into ranges, and returns the ranges' bounds as interval set elements,
    /// in the form that nft writes.
    fn build_interval_elements(&self, family: IpFamily) -> Vec<SetElement> {
        let subnets = self.subnets().filter(|subnet| IpFamily::from_ip(subnet.ip()) == family);
        let ranges = merge_into_ranges(subnets);

        let bound_element = |bits: u128, value: &[NftValue]| {
            let ip = match family {
                IpFamily::V4 => Ipv4Addr::from_bits(bits.try_into().ok()?).into(),
                IpFamily::V6 => Ipv6Addr::from_bits(bits).into(),
            };
            Some(SetElement::new(lan_subnets_nft_set(family).name, &[NftValue::Address(ip)], value))
        };
        let range_end = |bits: u128| bound_element(bits, &[NftValue::RangeEnd]);

        // nft marks the gap before the first range with a range end at address 0.
        let has_gap = ranges.first().is_some_and(|(first, _)| *first > 0);
        let mut elements = Vec::new();
        if has_gap {
            elements.extend(range_end(0));
        }
        for (first, last) in ranges {
            elements.extend(bound_element(first, &[]));
            // A range that ends with the last address has no upper bound.
            elements.extend(last.checked_add(1).and_then(range_end));
        }
        elements
    }
}

/// Returns the first and last address of each run of overlapping or adjacent subnets, in order.
fn merge_into_ranges(subnets: impl Iterator<Item = IpNetwork>) -> Vec<(u128, u128)> {
    let sorted: BTreeSet<_> = subnets
        .map(|subnet| (ip_to_u128(subnet.network()), ip_to_u128(subnet.broadcast())))
        .collect();

    let mut merged: Vec<(u128, u128)> = Vec::new();
    for (first, last) in sorted {
        match merged.last_mut() {
            Some((_, range_end)) if first <= range_end.saturating_add(1) => {
                *range_end = last.max(*range_end);
            }
            _ => merged.push((first, last)),
        }
    }
    merged
}

fn ip_to_u128(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

pub(super) fn private_subnets(family: IpFamily) -> impl Iterator<Item = IpNetwork> {
    PRIVATE_SUBNETS
        .into_iter()
        .filter(move |(ip, _)| IpFamily::from_ip(*ip) == family)
        .map(|(ip, length)| build_ip_network(ip, length))
}

/// Matches an address that is neither private nor in a subnet of the host.
pub(super) fn match_ip_outside_lan_and_private(family: IpFamily, side: PacketSide) -> NftExpr {
    NftExpr::NotIn(lan_subnets_nft_set(family).name, vec![SetKeyField::Peer(family, side)])
}
