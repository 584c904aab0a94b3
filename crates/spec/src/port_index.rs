//! Finds the published ports that conflict with another one, without comparing all pairs.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::{PortMapping, PortProtocol};

/// A group of mappings, by their host address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AddressGroup {
    Exactly(Option<IpAddr>),
    /// All mappings that name an address of one family, including its wildcard.
    Family {
        ipv6: bool,
    },
}

/// A group's ports of one protocol are neighbours in a map, ordered by their last port.
type SegmentKey = (PortProtocol, AddressGroup, u16);

/// The part of a mapping's host ports that no later mapping of the group has covered.
#[derive(Debug, Clone, Copy)]
struct Segment<T> {
    first_port: u16,
    mapping: PortMapping,
    owner: T,
}

#[derive(Debug, Clone, Copy)]
pub struct PortConflict<T> {
    /// A host port that both mappings claim.
    pub port: u16,
    pub mapping: PortMapping,
    pub owner: T,
}

/// Published ports with their owners. An insertion or a search takes logarithmic time on average.
#[derive(Debug, Clone)]
pub struct PortIndex<T = ()> {
    segments: BTreeMap<SegmentKey, Segment<T>>,
}

impl<T> Default for PortIndex<T> {
    fn default() -> Self {
        Self { segments: BTreeMap::new() }
    }
}

impl<T: Copy> PortIndex<T> {
    pub fn insert(&mut self, mapping: PortMapping, owner: T) {
        self.cover(AddressGroup::Exactly(mapping.address), mapping, owner);
        if let Some(ip) = mapping.address {
            self.cover(AddressGroup::Family { ipv6: ip.is_ipv6() }, mapping, owner);
        }
    }

    /// Makes `mapping` the only one of `group` with its ports, so that segments never overlap.
    fn cover(&mut self, group: AddressGroup, mapping: PortMapping, owner: T) {
        let (first_port, last_port) = mapping.host_ports().into_inner();
        let key = |port| (mapping.protocol, group, port);

        let covered = Vec::from_iter(self.find_overlapping_port_ranges(group, mapping));
        for (old_last_port, old) in covered {
            self.segments.remove(&key(old_last_port));
            if old.first_port < first_port {
                self.segments.insert(key(first_port - 1), old);
            }
            if old_last_port > last_port {
                let rest = Segment { first_port: last_port + 1, ..old };
                self.segments.insert(key(old_last_port), rest);
            }
        }

        let segment = Segment { first_port, mapping, owner };
        self.segments.insert(key(last_port), segment);
    }

    /// Returns the segments of `group` that overlap the mapping's ports, each with its last port.
    fn find_overlapping_port_ranges(
        &self,
        group: AddressGroup,
        mapping: PortMapping,
    ) -> impl Iterator<Item = (u16, Segment<T>)> {
        let (first_port, last_port) = mapping.host_ports().into_inner();
        let key = |port| (mapping.protocol, group, port);
        self.segments
            .range(key(first_port)..=key(u16::MAX))
            .take_while(move |(_, segment)| segment.first_port <= last_port)
            .map(|(&(_, _, port), segment)| (port, *segment))
    }

    /// Returns conflicts with `mapping`, as [`PortMapping::conflicting_host_port`] defines them.
    ///
    /// Of the indexed mappings that have the same port, it may return only the latest one without an
    /// address, the latest one with the address of `mapping`, and the latest one of each family.
    pub fn find_conflicts(&self, mapping: PortMapping) -> impl Iterator<Item = PortConflict<T>> {
        list_overlapping_bind_address_groups(mapping.address)
            .into_iter()
            .flat_map(move |group| self.find_overlapping_port_ranges(group, mapping))
            .map(move |(_, segment)| PortConflict {
                port: segment.first_port.max(mapping.host_port),
                mapping: segment.mapping,
                owner: segment.owner,
            })
    }

    pub fn conflicts_with(&self, mapping: &PortMapping) -> bool {
        self.find_conflicts(*mapping).next().is_some()
    }
}

/// Returns the groups whose addresses overlap `address`.
fn list_overlapping_bind_address_groups(address: Option<IpAddr>) -> Vec<AddressGroup> {
    let mut groups = vec![AddressGroup::Exactly(None)];
    match address {
        None => groups.extend([false, true].map(|ipv6| AddressGroup::Family { ipv6 })),
        Some(ip) if ip.is_unspecified() => groups.push(AddressGroup::Family { ipv6: ip.is_ipv6() }),
        Some(ip) => {
            let wildcard = match ip {
                IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
            };
            groups.extend([wildcard, ip].map(|ip| AddressGroup::Exactly(Some(ip))));
        }
    }
    groups
}

impl<'m> FromIterator<&'m PortMapping> for PortIndex {
    fn from_iter<I: IntoIterator<Item = &'m PortMapping>>(mappings: I) -> Self {
        let mut index = Self::default();
        for mapping in mappings {
            index.insert(*mapping, ());
        }
        index
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{PortIndex, PortMapping};

    #[test]
    fn the_index_finds_what_comparing_all_pairs_finds() {
        let addresses = ["", "0.0.0.0:", "[::]:", "10.0.0.1:", "10.0.0.2:", "[fd00::1]:"];
        let ranges = ["1-4:1-4", "2:2", "3-5:3-5", "4:4", "65535:1", "2:2/udp"];
        let mappings: Vec<PortMapping> = addresses
            .iter()
            .flat_map(|address| ranges.map(|range| format!("{address}{range}").parse().unwrap()))
            .collect();

        for a in &mappings {
            for b in &mappings {
                let index: PortIndex = [a, b].into_iter().collect();
                for c in &mappings {
                    let found = Vec::from_iter(index.find_conflicts(*c));
                    for conflict in &found {
                        assert!(conflict.mapping.conflicting_host_port(c).is_some());
                        assert!(conflict.mapping.host_ports().contains(&conflict.port));
                        assert!(c.host_ports().contains(&conflict.port), "{a} {b} {c}");
                    }

                    let list_rival_ports = |rivals: Vec<PortMapping>| -> BTreeSet<u16> {
                        let rivals = rivals
                            .into_iter()
                            .filter(|rival| rival.conflicting_host_port(c).is_some());
                        rivals
                            .flat_map(|rival| rival.host_ports())
                            .filter(|port| c.host_ports().contains(port))
                            .collect()
                    };
                    assert_eq!(
                        list_rival_ports(found.iter().map(|conflict| conflict.mapping).collect()),
                        list_rival_ports(vec![*a, *b]),
                        "{a} {b} {c}"
                    );
                }
            }
        }
    }
}
