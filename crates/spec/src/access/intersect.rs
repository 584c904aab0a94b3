//! Intersection of access lists, for lists that may only narrow another list. Container engines do
//! not distinguish a container's label from the same label in its image, and an image's author must
//! not be able to open what the host's administrator has closed.

use ipnetwork::IpNetwork;

use super::{
    AccessEntryGrammar, AccessList, DomainPattern, InboundEntry, InboundSource,
    OutboundDestination, OutboundEntry, PortRange,
};

impl<E: AccessEntryGrammar> AccessList<E> {
    /// Returns the list that takes effect when `overriding` is set on top of `replaced`. The result
    /// is normally `overriding`, but is the intersection of both lists if `overriding` may only
    /// narrow.
    pub fn effective_list(overriding: Option<&Self>, replaced: Option<&Self>) -> Option<Self> {
        let Some((overriding, replaced)) =
            overriding.filter(|list| list.only_narrows).zip(replaced)
        else {
            return overriding.or(replaced).cloned();
        };
        if overriding.watch || overriding.entries == replaced.entries && !replaced.watch {
            return Some(replaced.clone());
        }

        let mut entries = Vec::new();
        for overriding_entry in &overriding.entries {
            let common = replaced
                .entries
                .iter()
                .flat_map(|replaced_entry| overriding_entry.intersection(replaced_entry));
            for entry in common.chain(replaced.watch.then(|| overriding_entry.clone())) {
                if !entries.contains(&entry) {
                    entries.push(entry);
                }
            }
        }

        // An intersection over the size limits could not be parsed back from a record, so fall back
        // to `none`.
        let intersection =
            Self::parse_lenient(&Self::from_entries(entries).to_string()).unwrap_or(Self::NONE);
        Some(Self {
            only_narrows: replaced.only_narrows,
            ..intersection
        })
    }
}

fn intersect_port_ranges(a: PortRange, b: PortRange) -> Option<PortRange> {
    let first = a.first.max(b.first);
    let last = a.last.min(b.last);
    (a.protocol == b.protocol && first <= last).then_some(PortRange { first, last, ..a })
}

/// Returns whichever of `a` and `b` is covered by the other, or `None` if neither covers the other.
fn narrower_of<T: Clone + PartialEq>(a: &T, b: &T, covers: fn(&T, &T) -> bool) -> Option<T> {
    [(a, b), (b, a)]
        .into_iter()
        .find(|(outer, inner)| outer == inner || covers(outer, inner))
        .map(|(_, inner)| inner.clone())
}

fn contains_subnet(outer: IpNetwork, inner: IpNetwork) -> bool {
    outer.prefix() <= inner.prefix() && outer.contains(inner.ip())
}

pub(super) fn intersect_inbound_entries(a: &InboundEntry, b: &InboundEntry) -> Vec<InboundEntry> {
    let covers = |outer: &InboundSource, inner: &InboundSource| match (outer, inner) {
        (InboundSource::Subnet(outer), InboundSource::Subnet(inner)) => {
            contains_subnet(*outer, *inner)
        }
        _ => *outer == InboundSource::Any,
    };

    let from: Vec<_> = a
        .from
        .iter()
        .flat_map(|a_source| {
            b.from
                .iter()
                .filter_map(move |b_source| narrower_of(a_source, b_source, covers))
        })
        .collect();
    if from.is_empty() {
        return Vec::new();
    }

    // An entry without ports allows all ports, so an empty intersection must yield no entry.
    let ports = match (&a.ports[..], &b.ports[..]) {
        ([], ports) | (ports, []) => ports.to_vec(),
        (a_ports, b_ports) => {
            let common_ports: Vec<_> = a_ports
                .iter()
                .flat_map(|a_range| {
                    b_ports
                        .iter()
                        .filter_map(move |b_range| intersect_port_ranges(*a_range, *b_range))
                })
                .collect();
            if common_ports.is_empty() {
                return Vec::new();
            }
            common_ports
        }
    };

    vec![InboundEntry { ports, from }]
}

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
