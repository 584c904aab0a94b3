//! Intersection of access lists, for lists that may only narrow another list. Container engines do
//! not distinguish a container's label from the same label in its image, and an image's author must
//! not be able to open what the host's administrator has closed.

use ipnetwork::IpNetwork;

use super::{
    AccessEntryGrammar, AccessList, DomainPattern, InboundEntry, InboundSource,
    OutboundDestination, OutboundEntry, PortRange,
};

impl<E: AccessEntryGrammar> AccessList<E> {
    /// Returns the access list that takes effect when `overriding` is set on top of `replaced`. If
    /// only one list is set, that list applies. If both are set, `overriding` wins, unless its
    /// `only_narrows` flag is set: then the two lists are intersected.
    pub fn effective_list(overriding: Option<&Self>, replaced: Option<&Self>) -> Option<Self> {
        let (Some(overriding), Some(replaced)) = (overriding, replaced) else {
            return overriding.or(replaced).cloned();
        };
        if !overriding.only_narrows {
            return Some(overriding.clone());
        }

        // Keep `replaced` if `overriding` merely repeats it, or is in `watch` mode and so blocks
        // nothing.
        let repeats_replaced = overriding.entries == replaced.entries && !replaced.watch;
        if overriding.watch || repeats_replaced {
            return Some(replaced.clone());
        }

        let entries = overriding.entries_also_allowed_by(replaced);

        // An intersection over the size limits could not be parsed back from a record, so fall back
        // to `none`.
        let intersection =
            Self::parse_lenient(&Self::from_entries(entries).to_string()).unwrap_or(Self::NONE);
        Some(Self {
            only_narrows: replaced.only_narrows,
            ..intersection
        })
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

/// Returns whichever of `a` and `b` is covered by the other, or `None` if neither covers the other.
fn narrower_of<T: Clone + PartialEq>(a: &T, b: &T, covers: fn(&T, &T) -> bool) -> Option<T> {
    if a == b || covers(a, b) {
        Some(b.clone())
    } else if covers(b, a) {
        Some(a.clone())
    } else {
        None
    }
}

/// Intersects each item of `a` with each item of `b`, and returns the non-empty results.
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
    let covers = |outer: &InboundSource, inner: &InboundSource| match (outer, inner) {
        (InboundSource::Subnet(outer), InboundSource::Subnet(inner)) => {
            contains_subnet(*outer, *inner)
        }
        _ => *outer == InboundSource::Any,
    };

    let from = intersect_pairwise(&a.from, &b.from, |a, b| narrower_of(a, b, covers));
    if from.is_empty() {
        return Vec::new();
    }

    // An entry without ports allows all ports, so an empty intersection must yield no entry.
    let ports = match (&a.ports[..], &b.ports[..]) {
        ([], ports) | (ports, []) => ports.to_vec(),
        (a_ports, b_ports) => {
            let common_ports =
                intersect_pairwise(a_ports, b_ports, |a, b| intersect_port_ranges(*a, *b));
            if common_ports.is_empty() {
                return Vec::new();
            }
            common_ports
        }
    };

    vec![InboundEntry { ports, from }]
}

/// Returns the narrower destination with the common ports. Returns `None` if no port is common, or
/// neither destination is known to cover the other.
pub(super) fn intersect_outbound_entries(
    a: &OutboundEntry,
    b: &OutboundEntry,
) -> Option<OutboundEntry> {
    let covers = |outer: &OutboundDestination, inner: &OutboundDestination| match (outer, inner) {
        (OutboundDestination::Subnet(outer), OutboundDestination::Subnet(inner)) => {
            contains_subnet(*outer, *inner)
        }
        (
            OutboundDestination::Domain(outer),
            OutboundDestination::Domain(DomainPattern { name, .. }),
        ) => outer.is_wildcard && outer.matches_name(name.as_str()),
        (OutboundDestination::Internet, OutboundDestination::Domain(domain)) => domain.is_wildcard,
        _ => *outer == OutboundDestination::Any,
    };

    let ports = match (a.ports, b.ports) {
        (Some(a_ports), Some(b_ports)) => Some(intersect_port_ranges(a_ports, b_ports)?),
        (a_ports, b_ports) => a_ports.or(b_ports),
    };
    let to = narrower_of(&a.to, &b.to, covers)?;
    Some(OutboundEntry { to, ports })
}

/// The serde format of an attachment's access list in its record. A list that may only narrow is
/// stored with a leading comma, which earlier releases ignore.
pub mod record_serde {
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    use super::{AccessEntryGrammar, AccessList};

    pub fn serialize<E: AccessEntryGrammar, S: Serializer>(
        list: &Option<AccessList<E>>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        let to_text =
            |list: &AccessList<E>| format!("{}{list}", if list.only_narrows { "," } else { "" });
        list.as_ref().map(to_text).serialize(out)
    }

    pub fn deserialize<'de, E: AccessEntryGrammar, D: Deserializer<'de>>(
        input: D,
    ) -> Result<Option<AccessList<E>>, D::Error> {
        let parse_stored = |text: String| {
            let list = AccessList::parse_lenient(text.trim_start_matches(','))
                .map_err(serde::de::Error::custom)?;
            let only_narrows = text.starts_with(',');
            Ok(AccessList {
                only_narrows,
                ..list
            })
        };
        Option::deserialize(input)?.map(parse_stored).transpose()
    }
}
