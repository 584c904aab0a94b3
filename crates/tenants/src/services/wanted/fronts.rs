//! Fronts with their backends, to and from the elements of the table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::TABLE;
use super::maps::{Front, Holder, hairpin, target_in};
use super::rules::{count_of, spreading};
use netpipe_plan::router::Item;
use netpipe_plan::router::stale::StaleFlows;
use netpipe_sys::firewall::{Edit, Element, Patch, Pieces, SeenTable, Value};

/// Some or all fronts of a router, each with the backends that get its new connections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fronts(pub BTreeMap<Front, BTreeMap<SocketAddr, Holder>>);

impl Fronts {
    /// The fronts in these elements. A position without its backend or its holder is left out.
    pub fn read(elements: &BTreeSet<Element>) -> Self {
        let (mut all, mut targets, mut holders) = (Self::default(), Vec::new(), BTreeMap::new());
        for element in elements {
            match (Front::of_element(element), &element.value[..]) {
                (None, _) => {}
                (Some((front, None)), _) => all.open(front),
                (Some(place), &[Value::Number(host), Value::Number(own)]) => {
                    holders.insert(place, Holder([host, own]));
                }
                (Some(place), _) => targets.extend(target_in(element).map(|it| (place, it))),
            }
        }
        for (place, target) in targets {
            if let Some((backends, holder)) = all.0.get_mut(&place.0).zip(holders.get(&place)) {
                backends.insert(target, *holder);
            }
        }
        all
    }

    /// Adds a front, which refuses connections until it has a backend.
    pub fn open(&mut self, front: Front) {
        self.0.entry(front).or_default();
    }

    /// Adds an attachment to these fronts. An address that this host has stays with this host's attachment.
    pub fn add(&mut self, holder: Holder, all: impl IntoIterator<Item = (Front, SocketAddr)>) {
        for (front, target) in all {
            let backends = self.0.entry(front).or_default();
            let known = backends.entry(target).or_insert(holder);
            if holder.is_local() || !known.is_local() {
                *known = holder;
            }
        }
    }

    /// Takes backends out of all fronts.
    pub fn remove(&mut self, is_gone: impl Fn(Holder) -> bool) {
        for backends in self.0.values_mut() {
            backends.retain(|_, holder| !is_gone(*holder));
        }
    }

    /// Removes the ports that backends of this host share.
    pub fn close_shared(&mut self) {
        self.0.retain(|front, _| !matches!(front, Front::Port(..)));
    }

    /// The numbers of backends that occur.
    pub fn counts(&self) -> BTreeSet<u32> {
        self.0.values().map(|all| all.len() as u32).collect()
    }

    pub fn routes(&self) -> BTreeSet<Item> {
        self.0.keys().filter_map(|front| front.route()).collect()
    }

    /// Their elements and chains. The chains in `seen` for other numbers of backends stay, because a change of one
    /// front cannot tell whether another front needs them.
    pub fn pieces(&self, seen: &SeenTable) -> Pieces {
        let (mut pieces, mut counts) = (Pieces::default(), self.counts());
        counts.extend(seen.chains.keys().filter_map(|name| count_of(name)));
        for (chain, (_, element)) in counts.into_iter().map(spreading) {
            pieces.chains.extend([chain]);
            pieces.elements.insert(element);
        }
        for (front, backends) in &self.0 {
            let count = Value::Number(backends.len() as u32);
            let mut all = vec![(front.count_key(), vec![count])];
            for (position, (target, holder)) in (0..).zip(backends) {
                let mut value = vec![Value::Address(target.ip())];
                value.extend(front.is_port().then_some(Value::Port(target.port())));
                let values = [value, holder.0.map(Value::Number).into()];
                all.extend(front.position_keys(position).into_iter().zip(values));
                if holder.is_local() && !front.is_port() {
                    all.push((hairpin(target.ip()), Vec::new()));
                }
            }
            let all = all.into_iter();
            let elements = all.map(|((set, key), value)| Element::new(set.name, &key, &value));
            pieces.elements.extend(elements);
        }
        pieces
    }
}

/// The difference that a patch removes, in words.
pub fn describe(patch: &Patch) -> String {
    let elements = patch.edit.new.iter().chain(&patch.edit.gone);
    let fronts = elements.filter_map(Front::of_element);
    let fronts = BTreeSet::from_iter(fronts.map(|(front, _)| front));
    match (fronts.first(), fronts.len()) {
        (None, _) => format!("the nftables table `{TABLE}` has other rules"),
        (Some(front), 1) => format!("the backends of {front} differ"),
        (Some(front), all) => format!("the backends of {front} and of {} more differ", all - 1),
    }
}

/// The flows that an edit of the table makes stale.
pub fn stale(edit: &Edit) -> StaleFlows {
    let backends = |all: &[Element]| {
        let backend = |it: &Element| Some((Front::of_element(it)?.0, target_in(it)?));
        BTreeSet::from_iter(all.iter().filter_map(backend))
    };
    // The addresses whose number of backends is in these elements, and is not 0.
    let served = |all: &[Element]| {
        let all = all.iter().filter(|it| it.value != [Value::Number(0)]);
        BTreeSet::from_iter(all.filter_map(|it| match Front::of_element(it)? {
            (Front::Address(ip), None) => Some(ip),
            _ => None,
        }))
    };
    let mut stale = StaleFlows {
        first_served: &served(&edit.new) - &served(&edit.gone),
        ..StaleFlows::default()
    };
    for (front, backend) in &backends(&edit.gone) - &backends(&edit.new) {
        match front {
            Front::Address(ip) => stale.left_addresses.insert((ip, backend.ip())),
            Front::Port(_, by, port) | Front::FabricPort(_, by, port) => {
                stale.left_ports.insert((by, port, backend))
            }
        };
    }
    stale
}
