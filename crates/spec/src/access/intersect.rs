//! Intersects a container's access list with the default list of its network.
//!
//! The lists are compared by their text, without looking up any container or address. What the text
//! does not show both lists to allow is left out, so the result errs on the side of blocking. A
//! list in `watch` mode counts as allowing everything.

use ipnetwork::IpNetwork;

use super::{
    AccessEntryGrammar, AccessList, InboundEntry, InboundSource, OutboundDestination,
    OutboundEntry, PortRange,
};

impl<E: AccessEntryGrammar> AccessList<E> {
    /// Returns the list that takes effect when `overriding` is set on top of `replaced`. If both
    /// are set, `overriding` wins, unless it has `only_narrows`: then the two are intersected.
    pub fn override_or_intersect_access_lists(
        overriding: Option<&Self>,
        replaced: Option<&Self>,
    ) -> Option<Self> {
        let (Some(overriding), Some(replaced)) = (overriding, replaced) else {
            return overriding.or(replaced).cloned();
        };
        if overriding.only_narrows {
            Some(replaced.intersection_with_access_list(overriding))
        } else {
            Some(overriding.clone())
        }
    }

    /// Returns the list that allows only what both this list and `narrowing` allow. The result takes
    /// the place of this list, and so keeps this list's `only_narrows`.
    fn intersection_with_access_list(&self, narrowing: &Self) -> Self {
        // Nothing changes if `narrowing` blocks nothing (`watch`), or if it repeats the entries of
        // an enforced list. If this list is in `watch` mode, even the same entries narrow it,
        // because they would then be enforced.
        let is_repetition = narrowing.entries == self.entries && !self.watch;
        if narrowing.watch || is_repetition {
            return self.clone();
        }

        // A list beyond the size limits could not be read back from a record.
        let entries = narrowing.entries_also_allowed_by(self);
        let intersection = Self::list_from_entries_if_within_limits(entries).unwrap_or(Self::NONE);
        Self { only_narrows: self.only_narrows, ..intersection }
    }

    /// Returns entries, without duplicates, for the traffic that both lists are known to allow. If
    /// `other` is in `watch` mode, it allows everything.
    fn entries_also_allowed_by(&self, other: &Self) -> Vec<E> {
        let mut entries = Vec::new();
        for entry in &self.entries {
            let mut common = Vec::new();
            for other_entry in &other.entries {
                common.extend(entry.intersection(other_entry));
            }
            if other.watch {
                common.push(entry.clone());
            }

            for common_entry in common {
                if !entries.contains(&common_entry) {
                    entries.push(common_entry);
                }
            }
        }
        entries
    }
}

fn intersect_port_ranges(a: PortRange, b: PortRange) -> Option<PortRange> {
    let first = a.first.max(b.first);
    let last = a.last.min(b.last);
    (a.protocol == b.protocol && first <= last).then_some(PortRange { first, last, ..a })
}

fn narrower_of<T: Clone + PartialEq>(a: &T, b: &T, covers: fn(&T, &T) -> bool) -> Option<T> {
    if a == b || covers(a, b) {
        Some(b.clone())
    } else if covers(b, a) {
        Some(a.clone())
    } else {
        None
    }
}

fn intersect_pairwise<T>(a: &[T], b: &[T], intersect: impl Fn(&T, &T) -> Option<T>) -> Vec<T> {
    let mut common = Vec::new();
    for a_item in a {
        common.extend(b.iter().filter_map(|b_item| intersect(a_item, b_item)));
    }
    common
}

fn contains_subnet(outer: IpNetwork, inner: IpNetwork) -> bool {
    outer.prefix() <= inner.prefix() && outer.contains(inner.ip())
}

/// Returns one entry with the clients and ports that `a` and `b` have in common, or no entry.
/// Clients are compared only by what is written, so a container name and its network do not
/// intersect.
pub(super) fn intersect_inbound_entries(a: &InboundEntry, b: &InboundEntry) -> Vec<InboundEntry> {
    let from = intersect_pairwise(&a.from, &b.from, |a_source, b_source| {
        narrower_of(a_source, b_source, source_covers)
    });
    if from.is_empty() {
        return Vec::new();
    }

    match intersect_port_lists(&a.ports, &b.ports) {
        Some(ports) => vec![InboundEntry { ports, from }],
        None => Vec::new(),
    }
}

/// Returns the ports that both lists allow, or `None` if there is no such port. An empty list
/// allows all ports.
fn intersect_port_lists(a: &[PortRange], b: &[PortRange]) -> Option<Vec<PortRange>> {
    if a.is_empty() {
        return Some(b.to_vec());
    }
    if b.is_empty() {
        return Some(a.to_vec());
    }

    let common_ports =
        intersect_pairwise(a, b, |a_range, b_range| intersect_port_ranges(*a_range, *b_range));
    (!common_ports.is_empty()).then_some(common_ports)
}

/// Returns whether `outer` is known to match every client that `inner` matches.
fn source_covers(outer: &InboundSource, inner: &InboundSource) -> bool {
    match (outer, inner) {
        (InboundSource::Subnet(outer), InboundSource::Subnet(inner)) => {
            contains_subnet(*outer, *inner)
        }
        _ => *outer == InboundSource::Any,
    }
}

/// Returns the narrower destination with the common ports. Returns `None` if no port is common, or
/// neither destination is known to cover the other.
pub(super) fn intersect_outbound_entries(
    a: &OutboundEntry,
    b: &OutboundEntry,
) -> Option<OutboundEntry> {
    let ports = match (a.ports, b.ports) {
        (Some(a_ports), Some(b_ports)) => Some(intersect_port_ranges(a_ports, b_ports)?),
        (a_ports, b_ports) => a_ports.or(b_ports),
    };
    let mut to = narrower_of(&a.to, &b.to, destination_covers)?;
    if let OutboundDestination::Domain(domain) = &mut to {
        domain.excludes_lan = excludes_lan(&a.to) || excludes_lan(&b.to);
    }
    Some(OutboundEntry { to, ports })
}

fn excludes_lan(destination: &OutboundDestination) -> bool {
    match destination {
        OutboundDestination::Domain(domain) => domain.excludes_lan,
        other => *other == OutboundDestination::Internet,
    }
}

/// Returns whether `outer` is known to match every destination that `inner` matches, apart from a
/// name's addresses in the LAN.
fn destination_covers(outer: &OutboundDestination, inner: &OutboundDestination) -> bool {
    use OutboundDestination::{Any, Domain, Internet, Subnet};

    match (outer, inner) {
        (Subnet(outer), Subnet(inner)) => contains_subnet(*outer, *inner),
        (Domain(outer), Domain(inner)) if inner.is_wildcard => {
            outer.is_wildcard && outer.matches_name(inner.name.as_str())
        }
        (Domain(outer), Domain(inner)) => outer.matches_name(inner.name.as_str()),
        (Internet, Domain(_)) => true,
        _ => *outer == Any,
    }
}

/// The serde format of an attachment's access list in its record. A list that may only narrow is
/// stored with a leading comma.
pub mod record_serde {
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    use super::{AccessEntryGrammar, AccessList};

    pub fn serialize<E: AccessEntryGrammar, S: Serializer>(
        list: &Option<AccessList<E>>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        let Some(list) = list else {
            return out.serialize_none();
        };
        let marker = if list.only_narrows { "," } else { "" };
        Some(format!("{marker}{}", list.to_stored_text())).serialize(out)
    }

    pub fn deserialize<'de, E: AccessEntryGrammar, D: Deserializer<'de>>(
        input: D,
    ) -> Result<Option<AccessList<E>>, D::Error> {
        let Some(text) = Option::<String>::deserialize(input)? else {
            return Ok(None);
        };

        let list = AccessList::parse_stored_text(text.trim_start_matches(','))
            .map_err(serde::de::Error::custom)?;
        Ok(Some(AccessList { only_narrows: text.starts_with(','), ..list }))
    }
}
