//! The meaning of `lan`, `internet` and `host`, which follows from the host's addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use netpipe_plan::router::names::{self, build_ip_network};
use netpipe_spec::access::InboundSource;
use netpipe_sys::firewall::{
    IpFamily, NftDataType, NftExpr, NftSet, NftValue, PacketSide, SetElement, SetKeyField,
};

/// The address under which a container sees the host's loopback at a published port. No uplink has it, because
/// the numbers of tenants begin at 1.
pub const HOST_LOOPBACK_SNAT_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 64, 0);

/// RFC 1918, RFC 6598 and RFC 4193.
pub const PRIVATE_SUBNETS: [(IpAddr, u8); 5] = [
    (IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 8),
    (IpAddr::V4(Ipv4Addr::new(172, 16, 0, 0)), 12),
    (IpAddr::V4(Ipv4Addr::new(192, 168, 0, 0)), 16),
    (IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    (IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), 7),
];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostLanAddresses {
    /// The host's addresses, each with its prefix length.
    own: BTreeSet<IpNetwork>,
}

pub(super) fn lan_subnets_nft_set(family: IpFamily) -> NftSet {
    NftSet::new_interval(NftSet::name_with_family_suffix("lan", family), family)
}

pub(super) fn host_address_set(family: IpFamily) -> NftSet {
    NftSet::new(
        NftSet::name_with_family_suffix("host", family),
        &[NftDataType::Address(family)],
        &[],
    )
}

/// The addresses under which this host's containers arrive at a published port.
pub(super) fn all_tenant_router_uplinks_subnet(family: IpFamily) -> IpNetwork {
    names::uplink_supernet(family == IpFamily::V6)
}

impl HostLanAddresses {
    pub fn new(host_addresses: impl IntoIterator<Item = IpNetwork>) -> Self {
        let counts = |own: &IpNetwork| match own.ip() {
            IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
            IpAddr::V6(ip) => {
                let is_uplink = all_tenant_router_uplinks_subnet(IpFamily::V6).contains(ip.into());
                !ip.is_loopback() && !ip.is_unicast_link_local() && !is_uplink
            }
        };
        let own = host_addresses.into_iter().filter(counts).collect();
        Self { own }
    }

    fn subnets(&self) -> impl Iterator<Item = IpNetwork> {
        let private = PRIVATE_SUBNETS.map(|(ip, length)| build_ip_network(ip, length));
        private.into_iter().chain(self.own.iter().copied())
    }

    fn host_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.own
            .iter()
            .map(IpNetwork::ip)
            .chain([HOST_LOOPBACK_SNAT_ADDRESS.into()])
    }

    /// Whether a destination is `lan`. All others are `internet`.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.subnets().any(|subnet| subnet.contains(ip))
    }

    /// Whether an entry names a client that has come by the uplink.
    pub fn client_matches_source(&self, who: &InboundSource, client: IpAddr) -> bool {
        let is_lan = self.contains(client)
            && !all_tenant_router_uplinks_subnet(IpFamily::from_ip(client)).contains(client);
        match who {
            InboundSource::Any => true,
            InboundSource::Lan => is_lan,
            InboundSource::Internet => !is_lan && client != HOST_LOOPBACK_SNAT_ADDRESS,
            InboundSource::Host => self.host_addresses().any(|own| own == client),
            InboundSource::Subnet(subnet) => subnet.contains(client),
            InboundSource::Network(_) | InboundSource::Name(_) => false,
        }
    }

    /// The elements of the sets `lan` and `host`.
    pub(super) fn build_set_elements(&self) -> Vec<SetElement> {
        let host = |ip| {
            SetElement::new(
                host_address_set(IpFamily::from_ip(ip)).name,
                &[NftValue::Address(ip)],
                &[],
            )
        };
        let mut all = Vec::from_iter(self.host_addresses().map(host));
        for family in IpFamily::ALL {
            all.extend(self.build_interval_elements(family));
        }
        all
    }

    /// The bounds of the merged ranges, as nft writes them.
    fn build_interval_elements(&self, family: IpFamily) -> Vec<SetElement> {
        let own = self
            .subnets()
            .filter(|it| IpFamily::from_ip(it.ip()) == family);
        let sorted = BTreeSet::from_iter(
            own.map(|it| (ip_to_u128(it.network()), ip_to_u128(it.broadcast()))),
        );
        let mut merged: Vec<(u128, u128)> = Vec::new();
        for (first, last) in sorted {
            match merged.last_mut() {
                Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
                _ => merged.push((first, last)),
            }
        }
        let bound = |bits: u128, value: &[NftValue]| {
            let ip = match family {
                IpFamily::V4 => Ipv4Addr::from_bits(bits.try_into().ok()?).into(),
                IpFamily::V6 => Ipv6Addr::from_bits(bits).into(),
            };
            Some(SetElement::new(
                lan_subnets_nft_set(family).name,
                &[NftValue::Address(ip)],
                value,
            ))
        };
        let end = |bits: u128| bound(bits, &[NftValue::RangeEnd]);
        let has_gap = merged.first().is_some_and(|(first, _)| *first > 0);
        let mut all = Vec::from_iter(end(0).filter(|_| has_gap));
        for (first, last) in merged {
            all.extend(bound(first, &[]));
            // A range that ends with the last address has no upper bound.
            all.extend(last.checked_add(1).and_then(end));
        }
        all
    }
}

fn ip_to_u128(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

pub(super) fn match_in_lan(family: IpFamily, end: PacketSide) -> NftExpr {
    NftExpr::In(
        lan_subnets_nft_set(family).name,
        vec![SetKeyField::Peer(family, end)],
    )
}

pub(super) fn match_not_in_lan(family: IpFamily, end: PacketSide) -> NftExpr {
    NftExpr::NotIn(
        lan_subnets_nft_set(family).name,
        vec![SetKeyField::Peer(family, end)],
    )
}
