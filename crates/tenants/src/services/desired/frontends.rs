//! Fronts with their backends, to and from the elements of the table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::TABLE_NAME;
use super::maps::{BackendOwnerHash, Frontend, backend_address_in_element, hairpin_set_and_key};
use super::rules::{backend_count_in_chain_name, build_balancer_chain};
use netpipe_plan::router::NetnsConfigObject;
use netpipe_plan::router::stale::StaleServiceFlows;
use netpipe_sys::firewall::{
    DesiredChainsAndElements, NftTablePatch, NftTableSnapshot, NftValue, SetElement,
    SetElementChanges,
};

/// Some or all fronts of a router, each with the backends that get its new connections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackendsByFrontend(pub BTreeMap<Frontend, BTreeMap<SocketAddr, BackendOwnerHash>>);

impl BackendsByFrontend {
    /// The fronts in these elements. A position without its backend or its holder is left out.
    pub fn from_set_elements(elements: &BTreeSet<SetElement>) -> Self {
        let mut all = Self::default();
        let mut targets = Vec::new();
        let mut holders = BTreeMap::new();
        for element in elements {
            match (Frontend::from_set_element(element), &element.value[..]) {
                (None, _) => {}
                (Some((front, None)), _) => all.add_frontend(front),
                (Some(place), &[NftValue::Number(host), NftValue::Number(own)]) => {
                    holders.insert(place, BackendOwnerHash([host, own]));
                }
                (Some(place), _) => {
                    targets.extend(backend_address_in_element(element).map(|it| (place, it)));
                }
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
    pub fn add_frontend(&mut self, front: Frontend) {
        self.0.entry(front).or_default();
    }

    /// Adds an attachment to these fronts. An address that this host has stays with this host's attachment.
    pub fn add_backend(
        &mut self,
        holder: BackendOwnerHash,
        all: impl IntoIterator<Item = (Frontend, SocketAddr)>,
    ) {
        for (front, target) in all {
            let backends = self.0.entry(front).or_default();
            let known = backends.entry(target).or_insert(holder);
            if holder.is_local() || !known.is_local() {
                *known = holder;
            }
        }
    }

    /// Takes backends out of all fronts.
    pub fn remove_backends_if(&mut self, is_gone: impl Fn(BackendOwnerHash) -> bool) {
        for backends in self.0.values_mut() {
            backends.retain(|_, holder| !is_gone(*holder));
        }
    }

    /// Removes the ports that backends of this host share.
    pub fn remove_shared_port_frontends(&mut self) {
        self.0
            .retain(|front, _| !matches!(front, Frontend::Port(..)));
    }

    /// The numbers of backends that occur.
    pub fn distinct_backend_counts(&self) -> BTreeSet<u32> {
        self.0.values().map(|all| all.len() as u32).collect()
    }

    pub fn service_address_routes(&self) -> BTreeSet<NetnsConfigObject> {
        self.0
            .keys()
            .filter_map(|front| front.proxy_arp_route())
            .collect()
    }

    /// Their elements and chains. The chains in `seen` for other numbers of backends stay, because a change of one
    /// front cannot tell whether another front needs them.
    pub fn build_chains_and_elements(
        &self,
        snapshot: &NftTableSnapshot,
    ) -> DesiredChainsAndElements {
        let mut pieces = DesiredChainsAndElements::default();
        let mut counts = self.distinct_backend_counts();
        counts.extend(
            snapshot
                .chains
                .keys()
                .filter_map(|name| backend_count_in_chain_name(name)),
        );
        for (chain, (_, element)) in counts.into_iter().map(build_balancer_chain) {
            pieces.chains.extend([chain]);
            pieces.elements.insert(element);
        }
        for (front, backends) in &self.0 {
            let count = NftValue::Number(backends.len() as u32);
            let mut all = vec![(front.backend_count_key(), vec![count])];
            for (position, (target, holder)) in (0..).zip(backends) {
                let mut value = vec![NftValue::Address(target.ip())];
                value.extend(
                    front
                        .is_published_port()
                        .then_some(NftValue::Port(target.port())),
                );
                let values = [value, holder.0.map(NftValue::Number).into()];
                all.extend(front.backend_slot_keys(position).into_iter().zip(values));
                if holder.is_local() && !front.is_published_port() {
                    all.push((hairpin_set_and_key(target.ip()), Vec::new()));
                }
            }
            let all = all.into_iter();
            let elements = all.map(|((set, key), value)| SetElement::new(set.name, &key, &value));
            pieces.elements.extend(elements);
        }
        pieces
    }
}

/// The difference that a patch removes, in words.
pub fn describe_nft_table_difference(patch: &NftTablePatch) -> String {
    let elements = patch.edit.new.iter().chain(&patch.edit.gone);
    let fronts = elements.filter_map(Frontend::from_set_element);
    let fronts = BTreeSet::from_iter(fronts.map(|(front, _)| front));
    match (fronts.first(), fronts.len()) {
        (None, _) => format!("the nftables table `{TABLE_NAME}` has other rules"),
        (Some(front), 1) => format!("the backends of {front} differ"),
        (Some(front), all) => format!("the backends of {front} and of {} more differ", all - 1),
    }
}

/// The flows that an edit of the table makes stale.
pub fn conntrack_flows_made_stale_by_edit(edit: &SetElementChanges) -> StaleServiceFlows {
    let backends = |all: &[SetElement]| {
        let backend = |it: &SetElement| {
            Some((
                Frontend::from_set_element(it)?.0,
                backend_address_in_element(it)?,
            ))
        };
        BTreeSet::from_iter(all.iter().filter_map(backend))
    };
    // The addresses whose number of backends is in these elements, and is not 0.
    let served = |all: &[SetElement]| {
        let all = all.iter().filter(|it| it.value != [NftValue::Number(0)]);
        BTreeSet::from_iter(all.filter_map(|it| match Frontend::from_set_element(it)? {
            (Frontend::Address(ip), None) => Some(ip),
            _ => None,
        }))
    };
    let mut stale = StaleServiceFlows {
        first_served: &served(&edit.new) - &served(&edit.gone),
        ..StaleServiceFlows::default()
    };
    for (front, backend) in &backends(&edit.gone) - &backends(&edit.new) {
        match front {
            Frontend::Address(ip) => stale.left_addresses.insert((ip, backend.ip())),
            Frontend::Port(_, by, port) | Frontend::FabricPort(_, by, port) => {
                stale.left_ports.insert((by, port, backend))
            }
        };
    }
    stale
}
