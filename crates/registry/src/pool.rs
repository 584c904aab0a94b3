//! Choosing the next free address of a network.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

use crate::record::{AddressRecord, AttachmentId, decode};
use crate::{Registry, keys};
use netpipe_base::{Error, Result};
use netpipe_spec::{AddressRange, NetworkName, NetworkSpec, check_assignable_address};
use netpipe_store::{KeyValue, RangeRequest};

/// The most candidates looked at in one subnet: a /16 of IPv4.
const MAX_IPV6_CANDIDATES: u128 = 1 << 16;

/// After so many lost addresses the choice grows no more: 1,024.
const MAX_RANDOM_SPREAD_BITS: u32 = 10;

/// The first read of an address space asks for this many addresses, and learns how many there are.
const FIRST_READ_LIMIT: i64 = 4;

/// Up to this many taken addresses are all read, so the lowest free one is known. Any /24 has fewer.
const MAX_FULL_READ_ADDRESSES: i64 = 256;

/// Among more, this many candidates are looked up at once, in at most so many rounds.
const LOOKUPS_PER_ROUND: usize = 6;
const MAX_LOOKUP_ROUNDS: usize = 4;

/// The addresses that `auto` chooses from.
pub struct AddressPool<'a> {
    pub name: &'a NetworkName,
    /// Other address spaces, whose addresses are taken too.
    pub beside: &'a [NetworkName],
    pub network: &'a NetworkSpec,
    /// Addresses known to be taken outside the registry, such as the bridge's.
    pub used: &'a [IpAddr],
    /// The owner whose current addresses may be reused.
    pub own: Option<&'a AttachmentId>,
    /// Whether the highest free address is chosen: for a service, or because the store may lack some of the lowest.
    pub from_top: bool,
}

/// Taken addresses, as far as they were read.
#[derive(Clone, Default)]
struct KnownUsedAddresses<'a> {
    taken: HashSet<IpAddr>,
    /// The address spaces that were not read, each with its number of addresses.
    large: Vec<(&'a NetworkName, i64)>,
}

impl<'a> AddressPool<'a> {
    /// The pool of one address space, for a new owner.
    pub fn new(name: &'a NetworkName, network: &'a NetworkSpec, used: &'a [IpAddr]) -> Self {
        Self {
            name,
            beside: &[],
            network,
            used,
            own: None,
            from_top: false,
        }
    }

    /// One free address of each of the network's subnets. Nothing is reserved yet: the caller does that
    /// by compare-and-swap and comes back if it was too late. After each chosen address that was `lost`
    /// to another host, the choice is among more of them, so that many hosts at once do not all try
    /// the same one.
    ///
    /// # Errors
    /// A usage error if the network has no subnet, a conflict if one is full.
    pub fn find_free_addresses(
        &self,
        registry: &Registry<'_>,
        lost: u32,
    ) -> Result<Vec<IpNetwork>> {
        let Self { name, network, .. } = self;
        if network.subnets.is_empty() {
            return Err(
                Error::usage(format!("network `{name}` has no subnet to choose from")).with_hint(
                    format!(
                        "pass --subnet, or register one: netpipe network add {name} --subnet SUBNET"
                    ),
                ),
            );
        }
        let mut known = KnownUsedAddresses::default();
        known
            .taken
            .extend(self.used.iter().chain(&network.gateways));
        for space in self.beside.iter().chain([self.name]) {
            self.read_used_addresses(
                registry,
                space,
                &keys::network_addresses_prefix(space),
                &mut known,
            )?;
        }
        let free = |subnet: &IpNetwork| {
            let free = self.find_free_in_subnet(registry, *subnet, known.clone(), lost)?;
            free.ok_or_else(|| {
                let full = Error::conflict(format!(
                    "subnet {subnet} of network `{name}` has no free address"
                ));
                let full = full.with_hint(format!("see `netpipe ip list {name}`, or add a subnet"));
                registry.add_offline_host_hints(name, full)
            })
        };
        network.subnets.iter().map(free).collect()
    }

    fn find_free_in_subnet(
        &self,
        registry: &Registry<'_>,
        subnet: IpNetwork,
        mut known: KnownUsedAddresses<'a>,
        lost: u32,
    ) -> Result<Option<IpNetwork>> {
        for (space, _) in std::mem::take(&mut known.large) {
            let prefix = keys::subnet_addresses_prefix(space, subnet);
            self.read_used_addresses(registry, space, &prefix, &mut known)?;
        }
        if !known.large.is_empty()
            && !self.from_top
            && let Some(free) = self.find_free_by_sampling(registry, subnet, &known, lost)?
        {
            return Ok(Some(free));
        }
        // The subnet is nearly full.
        for (space, _) in &known.large {
            let all = registry
                .kv
                .range(&self.build_range_request(&keys::subnet_addresses_prefix(space, subnet)))?;
            known.taken.extend(self.addresses_used_by_others(&all.kvs));
        }
        let among = 1 << lost.min(MAX_RANDOM_SPREAD_BITS);
        let all = self.free_candidates(subnet, &known);
        let free: Vec<_> = if self.from_top {
            all.rev().take(among).collect()
        } else {
            all.take(among).collect()
        };
        Ok(random_usize().checked_rem(free.len()).map(|one| free[one]))
    }

    /// Reads the taken addresses below a prefix, unless they are too many.
    fn read_used_addresses(
        &self,
        registry: &Registry<'_>,
        space: &'a NetworkName,
        prefix: &[u8],
        known: &mut KnownUsedAddresses<'a>,
    ) -> Result<()> {
        let request = self.build_range_request(prefix);
        let mut found = registry
            .kv
            .range(&request.clone().with_limit(FIRST_READ_LIMIT))?;
        if found.count > MAX_FULL_READ_ADDRESSES {
            known.large.push((space, found.count));
            return Ok(());
        }
        if found.more {
            found = registry.kv.range(&request)?;
        }
        known
            .taken
            .extend(self.addresses_used_by_others(&found.kvs));
        Ok(())
    }

    fn build_range_request(&self, prefix: &[u8]) -> RangeRequest {
        RangeRequest {
            keys_only: self.own.is_none(),
            ..RangeRequest::for_prefix(prefix)
        }
    }

    /// The addresses of these records, but for those that may be chosen again.
    fn addresses_used_by_others(&self, pairs: &[KeyValue]) -> Vec<IpAddr> {
        let is_own = |pair: &KeyValue| {
            let held = decode::<AddressRecord>(&pair.key, &pair.value);
            held.is_ok_and(|held| held.owner.as_ref() == self.own && !held.is_reservation())
        };
        let others = pairs
            .iter()
            .filter(|pair| self.own.is_none() || !is_own(pair));
        let ips = others.filter_map(|pair| keys::parse_network_and_ip(&pair.key));
        ips.map(|(_, ip)| ip).collect()
    }

    /// Finds a free address by looking up single ones: the owner's, the one after N taken addresses,
    /// which is the lowest free one unless there are gaps, and then random ones of the first 2N, of
    /// which at least half are free.
    fn find_free_by_sampling(
        &self,
        registry: &Registry<'_>,
        subnet: IpNetwork,
        known: &KnownUsedAddresses<'_>,
        lost: u32,
    ) -> Result<Option<IpNetwork>> {
        let count: i64 = known.large.iter().map(|(_, count)| count).sum();
        let count = usize::try_from(count).unwrap_or(0);
        let near: Vec<_> = self
            .free_candidates(subnet, known)
            .take(2 * count)
            .collect();
        let record = self.own.map(|own| registry.attachment(own)).transpose()?;
        let mut first = record.flatten().map_or_else(Vec::new, |own| own.addresses);
        first.retain(|address| near.contains(address));
        first.extend(near.get(count).filter(|_| lost == 0));
        let random = |_| {
            let places =
                (0..LOOKUPS_PER_ROUND).filter_map(|_| random_usize().checked_rem(near.len()));
            places.map(|place| near[place]).collect()
        };
        for tried in std::iter::once(first).chain((0..MAX_LOOKUP_ROUNDS).map(random)) {
            let places = tried.iter().flat_map(|address| {
                let spaces = known.large.iter();
                spaces.map(|(space, _)| (*space, address.ip()))
            });
            let taken = self.addresses_used_by_others(&registry.read_address_entries(places)?);
            if let Some(free) = tried.iter().find(|one| !taken.contains(&one.ip())) {
                return Ok(Some(*free));
            }
        }
        Ok(None)
    }

    /// The addresses of a subnet that are not known to be taken, lowest first.
    fn free_candidates(
        &self,
        subnet: IpNetwork,
        known: &KnownUsedAddresses<'_>,
    ) -> impl DoubleEndedIterator<Item = IpNetwork> {
        let exclude = &self.network.exclude;
        allocatable_addresses(subnet, &self.network.ranges)
            .filter(|ip| !known.taken.contains(ip) && !exclude.iter().any(|no| no.contains(*ip)))
            .filter_map(move |ip| IpNetwork::new(ip, subnet.prefix()).ok())
            .filter(|address| check_assignable_address(*address).is_ok())
    }
}

fn random_usize() -> usize {
    RandomState::new().hash_one(()) as usize
}

/// The addresses of a subnet that may be handed out, lowest first.
fn allocatable_addresses(
    subnet: IpNetwork,
    ranges: &[AddressRange],
) -> impl DoubleEndedIterator<Item = IpAddr> {
    let mine = ranges.iter().filter(|range| subnet.contains(range.first));
    let mine: Vec<_> = mine.copied().collect();
    let whole = AddressRange {
        first: subnet.network(),
        last: subnet.broadcast(),
    };
    let ranges = if mine.is_empty() { vec![whole] } else { mine };
    ranges.into_iter().flat_map(iter_ips_in_range)
}

fn iter_ips_in_range(range: AddressRange) -> Box<dyn DoubleEndedIterator<Item = IpAddr>> {
    match (range.first, range.last) {
        (IpAddr::V4(first), IpAddr::V4(last)) => Box::new(
            (first.to_bits()..=last.to_bits()).map(|bits| Ipv4Addr::from_bits(bits).into()),
        ),
        (IpAddr::V6(first), IpAddr::V6(last)) => {
            let last = last
                .to_bits()
                .min(first.to_bits().saturating_add(MAX_IPV6_CANDIDATES));
            Box::new((first.to_bits()..=last).map(|bits| Ipv6Addr::from_bits(bits).into()))
        }
        _ => Box::new(std::iter::empty()),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::{AddressPool, allocatable_addresses};
    use crate::{Registry, keys};
    use netpipe_base::ErrorKind;
    use netpipe_spec::{NetworkName, NetworkSpec};
    use netpipe_store::{Kv, LocalKv, Op, Txn};

    fn nth_address(nth: u32) -> IpAddr {
        Ipv4Addr::from_bits(0x0a00_0000 + nth).into()
    }

    /// Chooses in 10.0.0.0/22, of which these addresses are taken in the network and beside it.
    fn find_free_address(taken: &[u32], beside: &[u32]) -> netpipe_base::Result<IpAddr> {
        let dir = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(dir.path()).unwrap();
        let [lab, br0]: [NetworkName; 2] = ["lab", "br0"].map(|name| name.parse().unwrap());
        for (space, taken) in [(&lab, taken), (&br0, beside)] {
            for part in taken.chunks(100) {
                let keys = part
                    .iter()
                    .map(|one| keys::address_key(space, nth_address(*one)));
                kv.txn(&Txn::unconditional(keys.map(|key| Op::put(key, "{}"))))
                    .unwrap();
            }
        }
        let network = NetworkSpec {
            subnets: vec!["10.0.0.0/22".parse().unwrap()],
            ..NetworkSpec::default()
        };
        let pool = AddressPool {
            name: &lab,
            beside: &[br0],
            network: &network,
            used: &[],
            own: None,
            from_top: false,
        };
        Ok(pool.find_free_addresses(&Registry::new(&kv, "h"), 0)?[0].ip())
    }

    #[test]
    fn a_free_address_is_found_however_many_are_taken() {
        let all_but = |last, gap| (1..=last).filter(|one| *one != gap).collect::<Vec<_>>();
        assert_eq!(
            find_free_address(&all_but(200, 77), &[]).unwrap(),
            nth_address(77)
        );
        assert_eq!(
            find_free_address(&all_but(600, 0), &[]).unwrap(),
            nth_address(601)
        );
        assert_eq!(
            find_free_address(&[601], &all_but(600, 0)).unwrap(),
            nth_address(602)
        );
        let with_gap = find_free_address(&all_but(600, 77), &[]).unwrap();
        assert!(
            with_gap == nth_address(77) || with_gap > nth_address(600),
            "{with_gap}"
        );
        assert_eq!(
            find_free_address(&all_but(1022, 900), &[]).unwrap(),
            nth_address(900)
        );
        let full = find_free_address(&all_but(1022, 900), &[900]).unwrap_err();
        assert_eq!(full.kind(), ErrorKind::Conflict);
    }

    #[test]
    fn the_prefix_of_a_subnet_has_all_its_addresses() {
        let lab = "lab".parse().unwrap();
        for (subnet, start) in [
            ("10.0.0.0/15", "10."),
            ("10.1.2.3/32", "10.1.2."),
            ("fd00::/64", "fd00:"),
            ("2001:db8:1:20::/60", "2001:db8:1:"),
        ] {
            let prefix = keys::subnet_addresses_prefix(&lab, subnet.parse().unwrap());
            assert_eq!(
                prefix,
                [keys::network_addresses_prefix(&lab), start.into()].concat()
            );
        }
    }

    #[test]
    fn ranges_limit_their_own_subnet_only() {
        let ranges = ["10.0.0.9-10.0.0.10".parse().unwrap()];
        let texts = |subnet: &str| -> Vec<String> {
            allocatable_addresses(subnet.parse().unwrap(), &ranges)
                .take(3)
                .map(|ip| ip.to_string())
                .collect()
        };
        assert_eq!(texts("10.0.0.0/24"), ["10.0.0.9", "10.0.0.10"]);
        assert_eq!(texts("10.0.1.0/24"), ["10.0.1.0", "10.0.1.1", "10.0.1.2"]);
        assert_eq!(texts("fd00::/64"), ["fd00::", "fd00::1", "fd00::2"]);
    }
}
