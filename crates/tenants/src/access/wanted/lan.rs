//! The meaning of `lan`, `internet` and `host`, which follows from the host's addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use netpipe_plan::router::names::{self, prefixed};
use netpipe_spec::access::Who;
use netpipe_sys::firewall::{Element, End, Family, Field, Set, Term, Type, Value};

/// The address under which a container sees the host's loopback at a published port. No uplink has it, because
/// the numbers of tenants begin at 1.
pub const LOOPBACK: Ipv4Addr = Ipv4Addr::new(169, 254, 64, 0);

/// RFC 1918, RFC 6598 and RFC 4193.
pub const PRIVATE: [(IpAddr, u8); 5] = [
    (IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 8),
    (IpAddr::V4(Ipv4Addr::new(172, 16, 0, 0)), 12),
    (IpAddr::V4(Ipv4Addr::new(192, 168, 0, 0)), 16),
    (IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    (IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), 7),
];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lan {
    /// The host's addresses, each with its prefix length.
    own: BTreeSet<IpNetwork>,
}

pub(super) fn lan_set(family: Family) -> Set {
    Set::of_ranges(Set::name_for("lan", family), family)
}

pub(super) fn host_set(family: Family) -> Set {
    Set::new(Set::name_for("host", family), &[Type::Address(family)], &[])
}

/// The addresses under which this host's containers arrive at a published port.
pub(super) fn uplinks(family: Family) -> IpNetwork {
    names::uplinks(family == Family::V6)
}

impl Lan {
    pub fn new(host_addresses: impl IntoIterator<Item = IpNetwork>) -> Self {
        let counts = |own: &IpNetwork| match own.ip() {
            IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
            IpAddr::V6(ip) => {
                let is_uplink = uplinks(Family::V6).contains(ip.into());
                !ip.is_loopback() && !ip.is_unicast_link_local() && !is_uplink
            }
        };
        let own = host_addresses.into_iter().filter(counts).collect();
        Self { own }
    }

    fn subnets(&self) -> impl Iterator<Item = IpNetwork> {
        let private = PRIVATE.map(|(ip, length)| prefixed(ip, length));
        private.into_iter().chain(self.own.iter().copied())
    }

    fn hosts(&self) -> impl Iterator<Item = IpAddr> {
        self.own.iter().map(IpNetwork::ip).chain([LOOPBACK.into()])
    }

    /// Whether a destination is `lan`. All others are `internet`.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.subnets().any(|subnet| subnet.contains(ip))
    }

    /// Whether an entry names a client that has come by the uplink.
    pub fn admits(&self, who: &Who, client: IpAddr) -> bool {
        let is_lan = self.contains(client) && !uplinks(Family::of(client)).contains(client);
        match who {
            Who::Any => true,
            Who::Lan => is_lan,
            Who::Internet => !is_lan && client != LOOPBACK,
            Who::Host => self.hosts().any(|own| own == client),
            Who::Subnet(subnet) => subnet.contains(client),
            Who::Network(_) | Who::Name(_) => false,
        }
    }

    /// The elements of the sets `lan` and `host`.
    pub(super) fn elements(&self) -> Vec<Element> {
        let host = |ip| Element::new(host_set(Family::of(ip)).name, &[Value::Address(ip)], &[]);
        let mut all = Vec::from_iter(self.hosts().map(host));
        for family in Family::ALL {
            all.extend(self.bounds(family));
        }
        all
    }

    /// The bounds of the merged ranges, as nft writes them.
    fn bounds(&self, family: Family) -> Vec<Element> {
        let own = self.subnets().filter(|it| Family::of(it.ip()) == family);
        let sorted = BTreeSet::from_iter(own.map(|it| (bits(it.network()), bits(it.broadcast()))));
        let mut merged: Vec<(u128, u128)> = Vec::new();
        for (first, last) in sorted {
            match merged.last_mut() {
                Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
                _ => merged.push((first, last)),
            }
        }
        let bound = |bits: u128, value: &[Value]| {
            let ip = match family {
                Family::V4 => Ipv4Addr::from_bits(bits.try_into().ok()?).into(),
                Family::V6 => Ipv6Addr::from_bits(bits).into(),
            };
            Some(Element::new(
                lan_set(family).name,
                &[Value::Address(ip)],
                value,
            ))
        };
        let end = |bits: u128| bound(bits, &[Value::RangeEnd]);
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

fn bits(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

pub(super) fn in_lan(family: Family, end: End) -> Term {
    Term::In(lan_set(family).name, vec![Field::Peer(family, end)])
}

pub(super) fn not_in_lan(family: Family, end: End) -> Term {
    Term::NotIn(lan_set(family).name, vec![Field::Peer(family, end)])
}
