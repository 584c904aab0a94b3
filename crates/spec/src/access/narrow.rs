//! Lists that only narrow another list. Engines do not tell a container's label from the same label of its image, and
//! the builder of an image must not open what the host's administrator has closed.

use ipnetwork::IpNetwork;

use super::{Domain, Entry, InEntry, List, OutEntry, Ports, Where, Who};

impl<E: Entry> List<E> {
    /// The list in force, given an `own` one and the one that it would replace.
    pub fn over(own: Option<&Self>, replaced: Option<&Self>) -> Option<Self> {
        let Some((own, replaced)) = own.filter(|it| it.only_narrows).zip(replaced) else {
            return own.or(replaced).cloned();
        };
        if own.watch || own.entries == replaced.entries && !replaced.watch {
            return Some(replaced.clone());
        }
        let mut entries = Vec::new();
        for one in &own.entries {
            let common = replaced.entries.iter().flat_map(|other| one.common(other));
            for entry in common.chain(replaced.watch.then(|| one.clone())) {
                entries.extend((!entries.contains(&entry)).then_some(entry));
            }
        }
        // A list past the limits could not be read again.
        let both = Self::in_use(&Self::of(entries).to_string()).unwrap_or(Self::NONE);
        Some(Self {
            only_narrows: replaced.only_narrows,
            ..both
        })
    }
}

fn ports(one: Ports, other: Ports) -> Option<Ports> {
    let (first, last) = (one.first.max(other.first), one.last.min(other.last));
    (one.protocol == other.protocol && first <= last).then_some(Ports { first, last, ..one })
}

/// The one of the two that the other covers.
fn inner<T: Clone + PartialEq>(one: &T, other: &T, covers: fn(&T, &T) -> bool) -> Option<T> {
    let mut both = [(one, other), (other, one)].into_iter();
    let found = both.find(|(outer, inner)| outer == inner || covers(outer, inner));
    found.map(|(_, inner)| inner.clone())
}

fn has_subnet(outer: IpNetwork, inner: IpNetwork) -> bool {
    outer.prefix() <= inner.prefix() && outer.contains(inner.ip())
}

pub(super) fn inbound(one: &InEntry, other: &InEntry) -> Vec<InEntry> {
    let covers = |outer: &Who, inner: &Who| match (outer, inner) {
        (Who::Subnet(outer), Who::Subnet(inner)) => has_subnet(*outer, *inner),
        _ => *outer == Who::Any,
    };
    let with = |who| (other.from.iter()).filter_map(move |it| inner(who, it, covers));
    let from = Vec::from_iter(one.from.iter().flat_map(with));
    let ports = match (&one.ports[..], &other.ports[..]) {
        ([], all) | (all, []) => Some(all.to_vec()),
        (own, others) => {
            let with =
                |own: &Ports| Vec::from_iter(others.iter().filter_map(|it| ports(*own, *it)));
            Some(Vec::from_iter(own.iter().flat_map(with))).filter(|all| !all.is_empty())
        }
    };
    let ports = ports.filter(|_| !from.is_empty());
    Vec::from_iter(ports.map(|ports| InEntry { ports, from }))
}

pub(super) fn outbound(one: &OutEntry, other: &OutEntry) -> Option<OutEntry> {
    let covers = |outer: &Where, inner: &Where| match (outer, inner) {
        (Where::Subnet(outer), Where::Subnet(inner)) => has_subnet(*outer, *inner),
        (Where::Domain(outer), Where::Domain(Domain { name, .. })) => {
            outer.is_wildcard && outer.covers(name.as_str())
        }
        (Where::Internet, Where::Domain(domain)) => domain.is_wildcard,
        _ => *outer == Where::Any,
    };
    let ports = match (one.ports, other.ports) {
        (Some(own), Some(other)) => Some(ports(own, other)?),
        (own, other) => own.or(other),
    };
    let to = inner(&one.to, &other.to, covers)?;
    Some(OutEntry { to, ports })
}

/// An attachment's list in its record. One that only narrows starts with a comma, which earlier releases skip.
pub mod recorded {
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    use super::{Entry, List};

    pub fn serialize<E: Entry, S: Serializer>(
        list: &Option<List<E>>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        let text = |list: &List<E>| format!("{}{list}", if list.only_narrows { "," } else { "" });
        list.as_ref().map(text).serialize(out)
    }

    pub fn deserialize<'de, E: Entry, D: Deserializer<'de>>(
        input: D,
    ) -> Result<Option<List<E>>, D::Error> {
        let read = |text: String| {
            let list =
                List::in_use(text.trim_start_matches(',')).map_err(serde::de::Error::custom)?;
            let only_narrows = text.starts_with(',');
            Ok(List {
                only_narrows,
                ..list
            })
        };
        Option::deserialize(input)?.map(read).transpose()
    }
}
