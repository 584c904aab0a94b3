//! Lists that only narrow another list. Engines do not tell a container's label from the same label of its image, and
//! the builder of an image must not open what the host's administrator has closed.

use ipnetwork::IpNetwork;

use super::{
    AccessEntryGrammar, AccessList, DomainPattern, InboundEntry, InboundSource,
    OutboundDestination, OutboundEntry, PortRange,
};

impl<E: AccessEntryGrammar> AccessList<E> {
    /// The list in force, given an `own` one and the one that it would replace.
    pub fn effective_list(own: Option<&Self>, replaced: Option<&Self>) -> Option<Self> {
        let Some((own, replaced)) = own.filter(|it| it.only_narrows).zip(replaced) else {
            return own.or(replaced).cloned();
        };
        if own.watch || own.entries == replaced.entries && !replaced.watch {
            return Some(replaced.clone());
        }
        let mut entries = Vec::new();
        for one in &own.entries {
            let common = replaced
                .entries
                .iter()
                .flat_map(|other| one.intersection(other));
            for entry in common.chain(replaced.watch.then(|| one.clone())) {
                entries.extend((!entries.contains(&entry)).then_some(entry));
            }
        }
        // A list past the limits could not be read again.
        let both =
            Self::parse_lenient(&Self::from_entries(entries).to_string()).unwrap_or(Self::NONE);
        Some(Self {
            only_narrows: replaced.only_narrows,
            ..both
        })
    }
}

fn intersect_port_ranges(one: PortRange, other: PortRange) -> Option<PortRange> {
    let first = one.first.max(other.first);
    let last = one.last.min(other.last);
    (one.protocol == other.protocol && first <= last).then_some(PortRange { first, last, ..one })
}

/// The one of the two that the other covers.
fn narrower_of<T: Clone + PartialEq>(one: &T, other: &T, covers: fn(&T, &T) -> bool) -> Option<T> {
    let mut both = [(one, other), (other, one)].into_iter();
    let found = both.find(|(outer, inner)| outer == inner || covers(outer, inner));
    found.map(|(_, inner)| inner.clone())
}

fn contains_subnet(outer: IpNetwork, inner: IpNetwork) -> bool {
    outer.prefix() <= inner.prefix() && outer.contains(inner.ip())
}

pub(super) fn intersect_inbound_entries(
    one: &InboundEntry,
    other: &InboundEntry,
) -> Vec<InboundEntry> {
    let covers = |outer: &InboundSource, inner: &InboundSource| match (outer, inner) {
        (InboundSource::Subnet(outer), InboundSource::Subnet(inner)) => {
            contains_subnet(*outer, *inner)
        }
        _ => *outer == InboundSource::Any,
    };
    let with = |who| (other.from.iter()).filter_map(move |it| narrower_of(who, it, covers));
    let from = Vec::from_iter(one.from.iter().flat_map(with));
    let ports = match (&one.ports[..], &other.ports[..]) {
        ([], all) | (all, []) => Some(all.to_vec()),
        (own, others) => {
            let with = |own: &PortRange| {
                Vec::from_iter(
                    others
                        .iter()
                        .filter_map(|it| intersect_port_ranges(*own, *it)),
                )
            };
            Some(Vec::from_iter(own.iter().flat_map(with))).filter(|all| !all.is_empty())
        }
    };
    let ports = ports.filter(|_| !from.is_empty());
    Vec::from_iter(ports.map(|ports| InboundEntry { ports, from }))
}

pub(super) fn intersect_outbound_entries(
    one: &OutboundEntry,
    other: &OutboundEntry,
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
    let ports = match (one.ports, other.ports) {
        (Some(own), Some(other)) => Some(intersect_port_ranges(own, other)?),
        (own, other) => own.or(other),
    };
    let to = narrower_of(&one.to, &other.to, covers)?;
    Some(OutboundEntry { to, ports })
}

/// An attachment's list in its record. One that only narrows starts with a comma, which earlier releases skip.
pub mod record_serde {
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    use super::{AccessEntryGrammar, AccessList};

    pub fn serialize<E: AccessEntryGrammar, S: Serializer>(
        list: &Option<AccessList<E>>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        let text =
            |list: &AccessList<E>| format!("{}{list}", if list.only_narrows { "," } else { "" });
        list.as_ref().map(text).serialize(out)
    }

    pub fn deserialize<'de, E: AccessEntryGrammar, D: Deserializer<'de>>(
        input: D,
    ) -> Result<Option<AccessList<E>>, D::Error> {
        let read = |text: String| {
            let list = AccessList::parse_lenient(text.trim_start_matches(','))
                .map_err(serde::de::Error::custom)?;
            let only_narrows = text.starts_with(',');
            Ok(AccessList {
                only_narrows,
                ..list
            })
        };
        Option::deserialize(input)?.map(read).transpose()
    }
}
