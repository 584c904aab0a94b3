//! Chooses free addresses for `auto`, which must be free in all address spaces of the segment. The
//! caller reserves them, and asks again if another host was faster.
//!
//! Finding the lowest free address of a /16 could mean reading tens of thousands of keys. So netpipe
//! counts the used addresses, guesses that the next one is free, and looks that one up. A gap
//! further down may therefore stay unused.
//!
//! `AddressPool::choose_one_free_ip_per_subnet` reads as little of the store as it can:
//!
//! 1. It reads each small address space in full.
//! 2. It reads a large space only within the subnet, if few of its addresses are there.
//! 3. Otherwise it looks up a few candidates (sampling).
//! 4. If those are all taken, it reads all of the subnet's addresses.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use ipnetwork::IpNetwork;

use crate::record::{AddressRecord, AttachmentId, decode};
use crate::{Registry, keys};
use netpipe_base::{Error, Result, command};
use netpipe_spec::{AddressRange, NetworkName, NetworkSpec, check_assignable_address};
use netpipe_store::{KeyValue, RangeRequest};

/// How far past the start of an IPv6 range an address may be allocated. This equals the size of an
/// IPv4 /16.
const MAX_IPV6_CANDIDATES: u128 = 1 << 16;

/// Limits the random choice of a free address to 2^10 = 1,024 candidates. The number of candidates
/// doubles each time another host reserves the chosen address first.
const MAX_RANDOM_SPREAD_BITS: u32 = 10;

/// The maximum number of keys returned by the first read of an address space. The limit is small,
/// because that read mainly serves to learn how many addresses are in use.
const FIRST_READ_LIMIT: i64 = 4;

/// An address space with at most this many used addresses is read in full, so that the lowest free
/// address is known. Any /24 qualifies.
const MAX_FULL_READ_ADDRESSES: i64 = 256;

/// The number of random candidate addresses looked up per round, if the address space is too large
/// to read in full.
const LOOKUPS_PER_ROUND: usize = 6;
/// The number of rounds of random lookups before falling back to reading all addresses.
const MAX_LOOKUP_ROUNDS: usize = 4;

/// The addresses from which `auto` chooses, and the addresses that it must avoid.
pub struct AddressPool<'a> {
    pub name: &'a NetworkName,
    /// The other address spaces on the same segment, whose addresses are unavailable too.
    pub sibling_spaces: &'a [NetworkName],
    pub network: &'a NetworkSpec,
    /// Addresses known to be in use outside the registry, such as the bridge's addresses.
    pub used: &'a [IpAddr],
    /// The attachment whose current addresses may be chosen again, if any.
    pub reusing_owner: Option<&'a AttachmentId>,
    /// Whether to choose the highest free address instead of the lowest. Services always do. A
    /// container does if somebody else may hold the low addresses: Docker's own allocator, or
    /// containers whose records the store has lost. In IPv6, the top is limited by
    /// `MAX_IPV6_CANDIDATES`.
    pub from_top: bool,
}

#[derive(Default)]
struct KnownUsedAddresses<'a> {
    /// The addresses that are known to be taken. An address that is missing here may still be taken
    /// in one of `unread_spaces`.
    ips: HashSet<IpAddr>,
    /// The address spaces whose addresses have been counted but not read.
    unread_spaces: Vec<UnreadSpace<'a>>,
}

#[derive(Clone, Copy)]
struct UnreadSpace<'a> {
    name: &'a NetworkName,
    address_count: i64,
}

impl KnownUsedAddresses<'_> {
    fn count_used_addresses_not_yet_read(&self) -> usize {
        let count: i64 = self.unread_spaces.iter().map(|space| space.address_count).sum();
        usize::try_from(count).unwrap_or(0)
    }
}

impl<'a> AddressPool<'a> {
    /// Creates a pool that checks only the addresses recorded under `name`, and lets no attachment
    /// reuse its own.
    pub fn new(name: &'a NetworkName, network: &'a NetworkSpec, used: &'a [IpAddr]) -> Self {
        Self { name, sibling_spaces: &[], network, used, reusing_owner: None, from_top: false }
    }

    /// Chooses one free address from each of the network's subnets, without reserving it.
    ///
    /// The caller reserves the addresses by compare-and-swap, and calls again if another host was
    /// faster. `lost_races` counts those retries. The higher it is, the more addresses the random
    /// choice is spread over, so that concurrent hosts pick different addresses.
    ///
    /// # Errors
    /// A usage error if the network has no subnet, and a conflict if a subnet is full.
    pub fn choose_one_free_ip_per_subnet(
        &self,
        registry: &Registry<'_>,
        lost_races: u32,
    ) -> Result<Vec<IpNetwork>> {
        self.run_free_ip_search_in_each_subnet(registry, |subnet, used_in_network| {
            self.find_free_in_subnet(registry, subnet, used_in_network, lost_races)
        })
    }

    /// Lists the first free addresses of each subnet, at least one and at most `limit`. It reads
    /// all used addresses, so it leaves no gap.
    ///
    /// # Errors
    /// Those of [`Self::choose_one_free_ip_per_subnet`].
    pub fn list_free_addresses(
        &self,
        registry: &Registry<'_>,
        limit: usize,
    ) -> Result<Vec<Vec<IpNetwork>>> {
        self.run_free_ip_search_in_each_subnet(registry, |subnet, used_in_network| {
            let free = self.list_first_free(registry, subnet, used_in_network, limit)?;
            Ok((!free.is_empty()).then_some(free))
        })
    }

    /// Returns what `search` finds in each subnet. It returns `None` for a full one.
    fn run_free_ip_search_in_each_subnet<T>(
        &self,
        registry: &Registry<'_>,
        search: impl Fn(IpNetwork, &KnownUsedAddresses<'a>) -> Result<Option<T>>,
    ) -> Result<Vec<T>> {
        let Self { name, network, .. } = self;
        if network.subnets.is_empty() {
            return Err(Error::usage(format!("network `{name}` has no subnet to choose from"))
                .with_hint(format!(
                    "pass --subnet, or register one: {}",
                    command!("netpipe network add", name, "--subnet SUBNET")
                )));
        }

        let mut known_used = KnownUsedAddresses::default();
        known_used.ips.extend(self.used.iter().chain(&network.gateways));
        known_used.ips.extend(&network.default_route_via);
        for space in self.sibling_spaces.iter().chain([self.name]) {
            self.read_used_ips_unless_too_many(
                registry,
                space,
                &keys::network_addresses_key_prefix(space),
                &mut known_used,
            )?;
        }

        let mut chosen = Vec::new();
        for subnet in &network.subnets {
            let Some(free) = search(*subnet, &known_used)? else {
                let has_range = network.ranges.iter().any(|range| subnet.contains(range.first));
                let (place, remedy) = if has_range {
                    (" in its range", "widen the --range")
                } else {
                    ("", "add a subnet")
                };
                let error = Error::conflict(format!(
                    "subnet {subnet} of network `{name}` has no free address{place}"
                ))
                .with_hint(format!("see `{}`, or {remedy}", command!("netpipe ip list", name)));
                return Err(registry.add_offline_host_del_hints_to_error(name, error));
            };
            chosen.push(free);
        }
        Ok(chosen)
    }

    fn find_free_in_subnet(
        &self,
        registry: &Registry<'_>,
        subnet: IpNetwork,
        used_in_network: &KnownUsedAddresses<'a>,
        lost_races: u32,
    ) -> Result<Option<IpNetwork>> {
        let used_in_subnet =
            self.read_skipped_used_ips_within_subnet(registry, subnet, used_in_network)?;

        // `find_free_by_sampling` searches from the bottom of the subnet, so it is of no use if the
        // highest free address is wanted.
        let should_sample = !used_in_subnet.unread_spaces.is_empty() && !self.from_top;
        if should_sample
            && let Some(free) =
                self.find_free_by_sampling(registry, subnet, &used_in_subnet, lost_races)?
        {
            return Ok(Some(free));
        }

        // Choose among 1, 2, 4, … addresses after 0, 1, 2, … lost races, so that hosts that compete
        // for the same address drift apart.
        let choice_count = 1 << lost_races.min(MAX_RANDOM_SPREAD_BITS);
        let free = self.list_first_free(registry, subnet, &used_in_subnet, choice_count)?;
        Ok(pick_at_random(&free))
    }

    /// Tries again to read each address space that was too large, this time only within `subnet`,
    /// where it may have few addresses. Returns `used_in_network` with the addresses that could now
    /// be read.
    fn read_skipped_used_ips_within_subnet(
        &self,
        registry: &Registry<'_>,
        subnet: IpNetwork,
        used_in_network: &KnownUsedAddresses<'a>,
    ) -> Result<KnownUsedAddresses<'a>> {
        let mut used_in_subnet =
            KnownUsedAddresses { ips: used_in_network.ips.clone(), unread_spaces: Vec::new() };
        for space in &used_in_network.unread_spaces {
            let prefix = keys::subnet_addresses_key_prefix(space.name, subnet);
            self.read_used_ips_unless_too_many(registry, space.name, &prefix, &mut used_in_subnet)?;
        }
        Ok(used_in_subnet)
    }

    /// Lists the subnet's first free addresses, after reading the spaces that are still unread,
    /// however large they are.
    fn list_first_free(
        &self,
        registry: &Registry<'_>,
        subnet: IpNetwork,
        known_used: &KnownUsedAddresses<'_>,
        limit: usize,
    ) -> Result<Vec<IpNetwork>> {
        let mut unread_ips = HashSet::new();
        for space in &known_used.unread_spaces {
            let request =
                self.build_range_request(&keys::subnet_addresses_key_prefix(space.name, subnet));
            unread_ips.extend(self.addresses_used_by_others(&registry.kv.range(&request)?.kvs));
        }

        let candidates = self
            .assignable_ips_not_known_as_used(subnet, known_used)
            .filter(|address| !unread_ips.contains(&address.ip()));
        Ok(if self.from_top {
            candidates.rev().take(limit).collect()
        } else {
            candidates.take(limit).collect()
        })
    }

    /// Adds the used addresses under `prefix` to `known_used`. If there are too many, only records
    /// the address space as unread.
    fn read_used_ips_unless_too_many(
        &self,
        registry: &Registry<'_>,
        space: &'a NetworkName,
        prefix: &[u8],
        known_used: &mut KnownUsedAddresses<'a>,
    ) -> Result<()> {
        let request = self.build_range_request(prefix);
        let mut response = registry.kv.range(&request.clone().with_limit(FIRST_READ_LIMIT))?;

        // `count` is the number of all keys under the prefix, regardless of the limit.
        if response.count > MAX_FULL_READ_ADDRESSES {
            known_used
                .unread_spaces
                .push(UnreadSpace { name: space, address_count: response.count });
            return Ok(());
        }
        if response.more {
            response = registry.kv.range(&request)?;
        }

        known_used.ips.extend(self.addresses_used_by_others(&response.kvs));
        Ok(())
    }

    /// Builds the read of the address records under `prefix`. Values are needed only to recognise
    /// the addresses of `reusing_owner`.
    fn build_range_request(&self, prefix: &[u8]) -> RangeRequest {
        RangeRequest { keys_only: self.reusing_owner.is_none(), ..RangeRequest::for_prefix(prefix) }
    }

    /// Returns the addresses of these records, except the addresses that `reusing_owner` may choose
    /// again.
    fn addresses_used_by_others(&self, pairs: &[KeyValue]) -> Vec<IpAddr> {
        pairs
            .iter()
            .filter(|pair| !self.is_ip_reusable_by_same_attachment(pair))
            .filter_map(|pair| keys::parse_network_and_ip(&pair.key))
            .map(|(_, ip)| ip)
            .collect()
    }

    fn is_ip_reusable_by_same_attachment(&self, pair: &KeyValue) -> bool {
        let Some(owner) = self.reusing_owner else {
            return false;
        };
        decode::<AddressRecord>(&pair.key, &pair.value)
            .is_ok_and(|record| record.owner.as_ref() == Some(owner) && !record.is_reservation())
    }

    /// Finds a free address by looking up single candidates instead of reading all used addresses.
    /// Returns `None` if every candidate tried is in use.
    ///
    /// The current addresses of `reusing_owner` are tried first. Next, if N addresses are in use
    /// and no race was lost, comes candidate N + 1, which is the lowest free address unless there
    /// are gaps. Random candidates among the first 2N follow.
    fn find_free_by_sampling(
        &self,
        registry: &Registry<'_>,
        subnet: IpNetwork,
        known_used: &KnownUsedAddresses<'_>,
        lost_races: u32,
    ) -> Result<Option<IpNetwork>> {
        // The unread spaces hold N addresses, so at most N of the first 2N candidates are taken.
        // Unless the subnet has fewer candidates than that, a random one is free at least half of
        // the time.
        let unread_count = known_used.count_used_addresses_not_yet_read();
        let candidates: Vec<_> = self
            .assignable_ips_not_known_as_used(subnet, known_used)
            .take(2 * unread_count)
            .collect();

        // First try the good guesses. After a lost race, candidate N + 1 is left out, because
        // competing hosts would make the same guess.
        let mut likely_free = self.current_ips_of_requesting_attachment(registry)?;
        likely_free.retain(|address| candidates.contains(address));
        if lost_races == 0
            && let Some(likely_lowest) = candidates.get(unread_count)
        {
            likely_free.push(*likely_lowest);
        }
        if let Some(free) =
            self.find_first_candidate_free_in_store(registry, &likely_free, known_used)?
        {
            return Ok(Some(free));
        }

        for _ in 0..MAX_LOOKUP_ROUNDS {
            let sample: Vec<_> =
                (0..LOOKUPS_PER_ROUND).filter_map(|_| pick_at_random(&candidates)).collect();
            if let Some(free) =
                self.find_first_candidate_free_in_store(registry, &sample, known_used)?
            {
                return Ok(Some(free));
            }
        }
        Ok(None)
    }

    fn current_ips_of_requesting_attachment(
        &self,
        registry: &Registry<'_>,
    ) -> Result<Vec<IpNetwork>> {
        let Some(owner) = self.reusing_owner else {
            return Ok(Vec::new());
        };
        Ok(registry.attachment(owner)?.map_or_default(|record| record.addresses))
    }

    fn find_first_candidate_free_in_store(
        &self,
        registry: &Registry<'_>,
        addresses: &[IpNetwork],
        known_used: &KnownUsedAddresses<'_>,
    ) -> Result<Option<IpNetwork>> {
        let lookups = addresses.iter().flat_map(|address| {
            let spaces = known_used.unread_spaces.iter();
            spaces.map(|space| (space.name, address.ip()))
        });
        let taken_ips = self.addresses_used_by_others(&registry.read_address_entries(lookups)?);
        Ok(addresses.iter().copied().find(|address| !taken_ips.contains(&address.ip())))
    }

    /// Returns the assignable addresses of a subnet that are neither excluded nor known to be in
    /// use, in the order of `allocatable_addresses`.
    fn assignable_ips_not_known_as_used(
        &self,
        subnet: IpNetwork,
        known_used: &KnownUsedAddresses<'_>,
    ) -> impl DoubleEndedIterator<Item = IpNetwork> {
        allocatable_addresses(subnet, &self.network.ranges, &self.network.exclude)
            .filter(|ip| !known_used.ips.contains(ip))
            // Give each address the subnet's prefix length, and drop those that an interface cannot
            // have, such as the subnet's broadcast address.
            .filter_map(move |ip| IpNetwork::new(ip, subnet.prefix()).ok())
            .filter(|address| check_assignable_address(*address).is_ok())
    }
}

fn pick_at_random(addresses: &[IpNetwork]) -> Option<IpNetwork> {
    // Each `RandomState` has different random keys, so hashing `()` with a new one gives a random
    // number.
    let random = RandomState::new().hash_one(()) as usize;
    let index = random.checked_rem(addresses.len())?;
    Some(addresses[index])
}

/// Returns the addresses of a subnet that `auto` may allocate: each of the subnet's ranges in turn,
/// in ascending order, or the whole subnet if it has no range. Excluded ranges are skipped whole.
fn allocatable_addresses(
    subnet: IpNetwork,
    ranges: &[AddressRange],
    exclude: &[AddressRange],
) -> impl DoubleEndedIterator<Item = IpAddr> {
    let subnet_ranges: Vec<_> =
        ranges.iter().filter(|range| subnet.contains(range.first)).copied().collect();
    let whole_subnet = AddressRange { first: subnet.network(), last: subnet.broadcast() };
    let ranges = if subnet_ranges.is_empty() { vec![whole_subnet] } else { subnet_ranges };
    let is_ipv4 = subnet.is_ipv4();
    let same_family = exclude.iter().filter(|range| range.first.is_ipv4() == is_ipv4);
    let mut excluded: Vec<_> =
        same_family.map(|range| (ip_to_number(range.first), ip_to_number(range.last))).collect();
    excluded.sort_unstable();

    let parts = ranges.into_iter().flat_map(move |range| split_at_exclusions(range, &excluded));
    parts.flatten().map(move |number| {
        if is_ipv4 {
            IpAddr::from(Ipv4Addr::from_bits(number as u32))
        } else {
            IpAddr::from(Ipv6Addr::from_bits(number))
        }
    })
}

/// Returns the parts of `range` outside the sorted `excluded` ranges, in ascending order. An IPv6
/// range is cut off by `MAX_IPV6_CANDIDATES`, and a range that mixes IPv4 and IPv6 is empty.
fn split_at_exclusions(
    range: AddressRange,
    excluded: &[(u128, u128)],
) -> Vec<RangeInclusive<u128>> {
    let mut next = ip_to_number(range.first);
    let last = match (range.first, range.last) {
        (IpAddr::V4(_), IpAddr::V4(_)) => ip_to_number(range.last),
        (IpAddr::V6(_), IpAddr::V6(last)) => {
            last.to_bits().min(next.saturating_add(MAX_IPV6_CANDIDATES))
        }
        _ => return Vec::new(),
    };

    let mut parts = Vec::new();
    for &(gap_first, gap_last) in excluded.iter().take_while(|(first, _)| *first <= last) {
        if gap_first > next {
            parts.push(next..=gap_first - 1);
        }
        if gap_last >= last {
            return parts;
        }
        next = next.max(gap_last + 1);
    }
    parts.push(next..=last);
    parts
}

fn ip_to_number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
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

    fn nth_address(offset: u32) -> IpAddr {
        Ipv4Addr::from_bits(0x0a00_0000 + offset).into()
    }

    /// Chooses an address in 10.0.0.0/22, where the offsets in `used` are in use in the network,
    /// and the offsets in `used_in_sibling` in a sibling address space.
    fn find_free_address(used: &[u32], used_in_sibling: &[u32]) -> netpipe_base::Result<IpAddr> {
        let dir = tempfile::tempdir().unwrap();
        let kv = LocalKv::open(dir.path()).unwrap();
        let [lab, br0]: [NetworkName; 2] = ["lab", "br0"].map(|name| name.parse().unwrap());

        for (space, used) in [(&lab, used), (&br0, used_in_sibling)] {
            for batch in used.chunks(100) {
                let keys =
                    batch.iter().map(|offset| keys::address_key(space, nth_address(*offset)));
                kv.txn(&Txn::unconditional(keys.map(|key| Op::put(key, "{}")))).unwrap();
            }
        }

        let network =
            NetworkSpec { subnets: vec!["10.0.0.0/22".parse().unwrap()], ..NetworkSpec::default() };
        let pool = AddressPool {
            name: &lab,
            sibling_spaces: &[br0],
            network: &network,
            used: &[],
            reusing_owner: None,
            from_top: false,
        };
        Ok(pool.choose_one_free_ip_per_subnet(&Registry::new(&kv, "h"), 0)?[0].ip())
    }

    #[test]
    fn a_free_address_is_found_however_many_are_taken() {
        // The offsets start at 1, so a `gap` of 0 leaves none out.
        let all_but = |last, gap| (1..=last).filter(|offset| *offset != gap).collect::<Vec<_>>();
        // A small address space yields its lowest free address, and a large one the next after the
        // used addresses.
        assert_eq!(find_free_address(&all_but(200, 77), &[]).unwrap(), nth_address(77));
        assert_eq!(find_free_address(&all_but(600, 0), &[]).unwrap(), nth_address(601));
        assert_eq!(find_free_address(&[601], &all_but(600, 0)).unwrap(), nth_address(602));

        // Sampling may miss a gap.
        let with_gap = find_free_address(&all_but(600, 77), &[]).unwrap();
        assert!(with_gap == nth_address(77) || with_gap > nth_address(600), "{with_gap}");

        // In a nearly full subnet, the last free address is still found.
        assert_eq!(find_free_address(&all_but(1022, 900), &[]).unwrap(), nth_address(900));
        let full = find_free_address(&all_but(1022, 900), &[900]).unwrap_err();
        assert_eq!(full.kind(), ErrorKind::Conflict);
    }

    #[test]
    fn the_prefix_of_a_subnet_has_all_its_addresses() {
        let lab = "lab".parse().unwrap();
        for (subnet, suffix) in [
            ("10.0.0.0/15", "10."),
            ("10.1.2.3/32", "10.1.2."),
            ("fd00::/64", "fd00:"),
            ("2001:db8:1:20::/60", "2001:db8:1:"),
        ] {
            let prefix = keys::subnet_addresses_key_prefix(&lab, subnet.parse().unwrap());
            assert_eq!(prefix, [keys::network_addresses_key_prefix(&lab), suffix.into()].concat());
        }
    }

    #[test]
    fn ranges_limit_their_own_subnet_only() {
        let ranges = ["10.0.0.9-10.0.0.10".parse().unwrap()];
        let texts = |subnet: &str| -> Vec<String> {
            allocatable_addresses(subnet.parse().unwrap(), &ranges, &[])
                .take(3)
                .map(|ip| ip.to_string())
                .collect()
        };
        assert_eq!(texts("10.0.0.0/24"), ["10.0.0.9", "10.0.0.10"]);
        assert_eq!(texts("10.0.1.0/24"), ["10.0.1.0", "10.0.1.1", "10.0.1.2"]);
        assert_eq!(texts("fd00::/64"), ["fd00::", "fd00::1", "fd00::2"]);
    }

    #[test]
    fn exclusions_are_skipped_whole_from_both_ends() {
        let exclude = [
            "64.0.0.4-127.255.255.253",
            "64.0.0.0-64.0.0.1",
            "64.0.0.1",
            "65.0.0.0",
            "127.255.255.255",
            "::-::ffff:ffff",
        ]
        .map(|text| text.parse().unwrap());
        let addresses = || {
            allocatable_addresses("64.0.0.0/2".parse().unwrap(), &[], &exclude)
                .map(|ip| ip.to_string())
        };
        assert_eq!(Vec::from_iter(addresses()), ["64.0.0.2", "64.0.0.3", "127.255.255.254"]);
        assert_eq!(addresses().next_back().unwrap(), "127.255.255.254");
    }
}
