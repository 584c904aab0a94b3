//! Counts the addresses that a network can still allocate, so that monitoring can warn before it
//! runs out.
//!
//! An IPv6 subnet is far too large to enumerate, so everything is computed on ranges of numbers.
//! These may overlap, and are merged first so that no address counts twice.

use std::net::IpAddr;

use netpipe_spec::{AddressRange, NetworkSpec};
use netpipe_sys::firewall::IpFamily;

/// Counts the addresses of one family that a network can still allocate: those in its allocatable
/// ranges that are not excluded, not a gateway and not in `used_ips`. The result is a float,
/// because the count for IPv6 can overflow an integer.
pub(super) fn count_free_addresses(
    spec: &NetworkSpec,
    used_ips: &[IpAddr],
    family: IpFamily,
) -> f64 {
    let allocatable = allocatable_ranges(spec, family);
    let excluded = merge_overlapping_ranges(
        spec.exclude
            .iter()
            .filter(|range| IpFamily::from_ip(range.first) == family)
            .map(address_range_to_numeric),
    );

    // Start at 0.0: the sum of no floats is -0.0, which would be printed as "-0".
    let total = allocatable.iter().fold(0.0, |sum, range| sum + range.size());
    let mut excluded_count = 0.0;
    for range in &allocatable {
        for exclusion in &excluded {
            excluded_count += range.intersect(exclusion).size();
        }
    }

    // Count each used address once, and only if it could be allocated.
    let contains = |ranges: &[NumericIpRange], ip: u128| {
        ranges.iter().any(|range| (range.first..=range.last).contains(&ip))
    };
    let mut used: Vec<u128> = used_ips
        .iter()
        .chain(&spec.gateways)
        .chain(&spec.default_route_via)
        .filter(|ip| IpFamily::from_ip(**ip) == family)
        .map(|ip| ip_to_u128(*ip))
        .collect();
    used.sort_unstable();
    used.dedup();
    used.retain(|ip| contains(&allocatable, *ip) && !contains(&excluded, *ip));

    (total - excluded_count - used.len() as f64).max(0.0)
}

/// The first and last address of a range, as numbers. The range is empty if `first > last`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct NumericIpRange {
    first: u128,
    last: u128,
}

impl NumericIpRange {
    fn size(&self) -> f64 {
        if self.first <= self.last { (self.last - self.first) as f64 + 1.0 } else { 0.0 }
    }

    fn intersect(&self, other: &Self) -> Self {
        Self { first: self.first.max(other.first), last: self.last.min(other.last) }
    }
}

/// Returns the disjoint ranges from which a network allocates addresses: each subnet's configured
/// ranges, or the whole subnet if it has none.
fn allocatable_ranges(spec: &NetworkSpec, family: IpFamily) -> Vec<NumericIpRange> {
    let subnets = spec.subnets.iter().filter(|subnet| IpFamily::from_ip(subnet.ip()) == family);
    merge_overlapping_ranges(subnets.flat_map(|subnet| {
        let first = ip_to_u128(subnet.network());
        let last = ip_to_u128(subnet.broadcast());
        // Exclude IPv4's network and broadcast addresses, which a /31 or /32 does not have.
        let usable = if subnet.is_ipv4() && subnet.prefix() < 31 {
            NumericIpRange { first: first + 1, last: last - 1 }
        } else {
            NumericIpRange { first, last }
        };

        let ranges: Vec<NumericIpRange> = spec
            .ranges
            .iter()
            .filter(|range| subnet.contains(range.first))
            .map(address_range_to_numeric)
            .map(|range| range.intersect(&usable))
            .collect();
        if ranges.is_empty() { vec![usable] } else { ranges }
    }))
}

fn merge_overlapping_ranges(spans: impl Iterator<Item = NumericIpRange>) -> Vec<NumericIpRange> {
    let mut ranges: Vec<NumericIpRange> = spans.collect();
    ranges.sort_unstable();

    let mut merged: Vec<NumericIpRange> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(previous) if range.first <= previous.last => {
                previous.last = previous.last.max(range.last);
            }
            _ => merged.push(range),
        }
    }
    merged
}

fn ip_to_u128(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u32::from(ip).into(),
        IpAddr::V6(ip) => ip.into(),
    }
}

fn address_range_to_numeric(range: &AddressRange) -> NumericIpRange {
    NumericIpRange { first: ip_to_u128(range.first), last: ip_to_u128(range.last) }
}

#[cfg(test)]
mod tests {
    use super::count_free_addresses;
    use netpipe_spec::NetworkSpec;
    use netpipe_sys::firewall::IpFamily::{V4, V6};

    #[test]
    fn free_addresses_omit_gateways_exclusions_and_used_addresses() {
        let range = |text: &str| text.parse().unwrap();
        let mut spec = NetworkSpec {
            subnets: vec!["10.0.0.0/24".parse().unwrap()],
            gateways: vec!["10.0.0.1".parse().unwrap()],
            ..NetworkSpec::default()
        };
        let taken = ["10.0.0.5".parse().unwrap(), "10.0.0.1".parse().unwrap()];

        assert_eq!(count_free_addresses(&spec, &[], V4).to_string(), "253");
        assert_eq!(count_free_addresses(&spec, &taken[..1], V4).to_string(), "252");

        spec.ranges = vec![range("10.0.0.10-10.0.0.19")];
        spec.exclude = vec![range("10.0.0.12")];
        assert_eq!(count_free_addresses(&spec, &taken, V4).to_string(), "9");

        // Overlapping ranges count an address once; a subnet without a range counts in full. That
        // gives 15 addresses, less one excluded, plus 254.
        spec.ranges.push(range("10.0.0.15-10.0.0.24"));
        spec.subnets.push("10.0.1.0/24".parse().unwrap());
        assert_eq!(count_free_addresses(&spec, &taken, V4).to_string(), "268");

        spec =
            NetworkSpec { subnets: vec!["fd00::/64".parse().unwrap()], ..NetworkSpec::default() };
        assert!(count_free_addresses(&spec, &[], V6) > 1e19);
        assert_eq!(count_free_addresses(&spec, &[], V4).to_string(), "0");
    }
}
