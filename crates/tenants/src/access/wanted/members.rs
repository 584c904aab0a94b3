//! The names of a tenant's members, as elements of one set.
//!
//! The kernel cannot find the elements of an address in that set. So an index has, for each address, its holder at
//! position 0 and its names from position 1 on.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::notes::{NOTED_FOR, noted_sets};
use super::{Digest, learnt_set};
use crate::mesh::member::MeshMember;
use netpipe_plan::router::stale::StaleHolders;
use netpipe_registry::record::Owner;
use netpipe_sys::firewall::{Element, End, Family, Field, Patch, Set, Term, Type, Value};

/// The attachment for which an address has its elements: a word for its port, and one for its owner. The lowest bit
/// is set if it is on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holder(Digest);

impl Holder {
    fn new(member: &MeshMember, is_local: bool) -> Self {
        let Digest([port, _]) = Digest::of(member.port.as_ref().map_or("", |it| it.as_str()));
        Self(Digest([port, Self::word(&member.owner, is_local)]))
    }

    fn word(owner: &Owner, is_local: bool) -> u32 {
        Digest::of(&owner.to_string()).0[1] & !1 | u32::from(is_local)
    }

    pub fn is(self, owner: &Owner, is_local: bool) -> bool {
        self.0.0[1] == Self::word(owner, is_local)
    }

    pub fn is_local(self) -> bool {
        self.0.0[1] & 1 == 1
    }

    fn port(self) -> u32 {
        self.0.0[0]
    }
}

/// The holder and the names of one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holding {
    pub holder: Holder,
    names: Vec<Digest>,
}

pub(super) fn names_set(family: Family) -> Set {
    let key = [Type::Number, Type::Number, Type::Address(family)];
    Set::new(Set::name_for("names", family), &key, &[])
}

pub(super) fn index_set(family: Family) -> Set {
    let key = [Type::Address(family), Type::Number];
    Set::new(Set::name_for("holders", family), &key, &[Type::Number; 2])
}

/// The index, and the key of an address's position in it.
pub fn index_key(ip: IpAddr, position: u32) -> (Set, Vec<Value>) {
    let key = vec![Value::Address(ip), Value::Number(position)];
    (index_set(Family::of(ip)), key)
}

/// Matches a connection whose `end` has this name.
pub(super) fn is_named(family: Family, end: End, name: &str) -> Term {
    let key = Digest::of(name).key(&[Field::Peer(family, end)]);
    Term::In(names_set(family).name, key)
}

/// The address that an element of the names or of the index is about.
pub(super) fn address_in(element: &Element) -> Option<IpAddr> {
    match element.key[..] {
        [Value::Address(ip), Value::Number(_)] | [_, _, Value::Address(ip)] => Some(ip),
        _ => None,
    }
}

impl Holding {
    pub fn new(member: &MeshMember, is_local: bool) -> Self {
        Self {
            holder: Holder::new(member, is_local),
            names: member.names.iter().map(|name| Digest::of(name)).collect(),
        }
    }

    /// The holdings in the sorted elements of the index.
    pub fn read<'e>(elements: impl IntoIterator<Item = &'e Element>) -> BTreeMap<IpAddr, Self> {
        let mut all: BTreeMap<IpAddr, Self> = BTreeMap::new();
        for element in elements {
            use Value::{Address, Number};
            let (&[Address(ip), Number(position)], &[Number(high), Number(low)]) =
                (&element.key[..], &element.value[..])
            else {
                continue;
            };
            let digest = Digest([high, low]);
            if position == 0 {
                let (holder, names) = (Holder(digest), Vec::new());
                all.insert(ip, Self { holder, names });
            } else if let Some(holding) = all.get_mut(&ip) {
                holding.names.push(digest);
            }
        }
        all
    }

    /// The keys of its names, each with its set.
    pub fn name_keys(&self, ip: IpAddr) -> impl Iterator<Item = (Set, Vec<Value>)> {
        self.names.iter().map(move |name| {
            let key = [&name.values()[..], &[Value::Address(ip)]].concat();
            (names_set(Family::of(ip)), key)
        })
    }

    pub fn elements(&self, ip: IpAddr) -> Vec<Element> {
        let digests = std::iter::once(&self.holder.0).chain(&self.names);
        let index = (0..).zip(digests).map(|(position, digest)| {
            let (set, key) = index_key(ip, position);
            Element::new(set.name, &key, &digest.values())
        });
        let names = self.name_keys(ip);
        let names = names.map(|(set, key)| Element::new(set.name, &key, &[]));
        index.chain(names).collect()
    }
}

/// The addresses that a patch takes from their holders, or gives to new ones. A renamed holder keeps its address.
pub fn stale(patch: &Patch) -> StaleHolders {
    let holders = |elements: &[Element]| {
        let all = Holding::read(elements).into_iter();
        BTreeSet::from_iter(all.map(|(ip, it)| (ip, it.holder.port())))
    };
    let (gone, new) = (holders(&patch.edit.gone), holders(&patch.edit.new));
    let vacated = BTreeSet::from_iter(gone.difference(&new).map(|it| it.0));
    let local = Holding::read(&patch.edit.gone)
        .into_iter()
        .filter(|(_, it)| it.holder.is_local());
    StaleHolders {
        ended: local
            .map(|(ip, _)| ip)
            .filter(|ip| vacated.contains(ip))
            .collect(),
        learnt: Family::ALL.map(learnt_set).into(),
        vacated,
        taken: new.difference(&gone).map(|it| it.0).collect(),
        notes: Vec::from_iter(noted_sets()),
        noted_for: NOTED_FOR,
    }
}
