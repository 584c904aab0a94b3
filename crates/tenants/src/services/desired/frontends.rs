//! Converts a router's load balancing to and from the set elements of its nftables table.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::TABLE_NAME;
use super::maps::{BackendOwnerHash, Frontend, backend_address_in_element, hairpin_set_and_key};
use super::rules::{backend_count_in_chain_name, build_balancer_chain};
use netpipe_plan::router::NetnsConfigObject;
use netpipe_plan::router::stale::StaleServiceFlows;
use netpipe_sys::firewall::{
    DesiredTableContents, NftTablePatch, NftTableSnapshot, NftValue, SetElement, SetElementChanges,
};

/// Some or all frontends of a router, each with the backends that get its new connections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackendsByFrontend(pub BTreeMap<Frontend, BTreeMap<SocketAddr, BackendOwnerHash>>);

impl BackendsByFrontend {
    /// Parses the frontends and their backends from the service table's set elements. Skips a
    /// backend if the element for its address or for its owner is missing.
    pub fn from_set_elements(elements: &BTreeSet<SetElement>) -> Self {
        let mut frontends = Self::default();
        let mut targets = Vec::new();
        let mut owners = BTreeMap::new();

        for element in elements {
            let Some((frontend, position)) = Frontend::from_set_element(element) else {
                continue;
            };
            // Only the map of backend counts has keys without a position.
            let Some(position) = position else {
                frontends.add_frontend(frontend);
                continue;
            };

            // The other two maps differ in their values: an owner is two numbers.
            if let [NftValue::Number(host), NftValue::Number(attachment)] = element.value[..] {
                owners.insert((frontend, position), BackendOwnerHash { host, attachment });
            } else if let Some(target) = backend_address_in_element(element) {
                targets.push((frontend, position, target));
            }
        }

        for (frontend, position, target) in targets {
            if let Some(backends) = frontends.0.get_mut(&frontend)
                && let Some(owner) = owners.get(&(frontend, position))
            {
                backends.insert(target, *owner);
            }
        }
        frontends
    }

    /// Adds a frontend, which refuses connections until it has a backend.
    pub fn add_frontend(&mut self, frontend: Frontend) {
        self.0.entry(frontend).or_default();
    }

    /// Adds an attachment as a backend of each frontend in `targets`. If a local and a remote
    /// attachment have the same address, the local attachment keeps it.
    pub fn add_backend(
        &mut self,
        owner: BackendOwnerHash,
        targets: impl IntoIterator<Item = (Frontend, SocketAddr)>,
    ) {
        for (frontend, target) in targets {
            let backends = self.0.entry(frontend).or_default();
            let current_owner = backends.entry(target).or_insert(owner);
            // The newcomer takes the address over, unless it is on another host and the current
            // owner is on this one.
            if owner.is_local() || !current_owner.is_local() {
                *current_owner = owner;
            }
        }
    }

    pub fn remove_backends_if(&mut self, predicate: impl Fn(BackendOwnerHash) -> bool) {
        for backends in self.0.values_mut() {
            backends.retain(|_, owner| !predicate(*owner));
        }
    }

    /// Removes the frontends of the host ports that this host's backends share.
    pub fn remove_shared_port_frontends(&mut self) {
        self.0.retain(|frontend, _| !matches!(frontend, Frontend::Port(..)));
    }

    pub fn distinct_backend_counts(&self) -> BTreeSet<u32> {
        self.0.values().map(|backends| backends.len() as u32).collect()
    }

    /// Returns the routes that make the router answer ARP for the IPv4 service addresses.
    pub fn build_proxy_arp_routes_for_services(&self) -> BTreeSet<NetnsConfigObject> {
        self.0.keys().filter_map(|frontend| frontend.proxy_arp_route()).collect()
    }

    /// Builds the frontends' set elements, and the balancer chains, which choose among a given
    /// number of backends.
    ///
    /// The chains in `snapshot` for other backend counts are kept, because an update of one
    /// frontend cannot tell whether another frontend needs them.
    pub fn build_chains_and_elements(&self, snapshot: &NftTableSnapshot) -> DesiredTableContents {
        let mut ruleset = DesiredTableContents::default();
        let mut counts = self.distinct_backend_counts();
        counts.extend(snapshot.chains.keys().filter_map(|name| backend_count_in_chain_name(name)));
        for count in counts {
            let (chain, (_verdict_map, jump_element)) = build_balancer_chain(count);
            ruleset.chains.extend([chain]);
            ruleset.elements.insert(jump_element);
        }

        for (frontend, backends) in &self.0 {
            ruleset.elements.extend(build_frontend_elements(*frontend, backends));
        }
        ruleset
    }
}

fn build_frontend_elements(
    frontend: Frontend,
    backends: &BTreeMap<SocketAddr, BackendOwnerHash>,
) -> Vec<SetElement> {
    let (count_map, count_key) = frontend.backend_count_key();
    let count = NftValue::Number(backends.len() as u32);
    let mut elements = vec![SetElement::new(count_map.name, &count_key, &[count])];

    for (position, (target, owner)) in (0..).zip(backends) {
        let [(address_map, address_key), (owner_map, owner_key)] =
            frontend.backend_map_keys_at_position(position);
        let mut address = vec![NftValue::Address(target.ip())];
        if frontend.is_published_port() {
            address.push(NftValue::Port(target.port()));
        }
        elements.push(SetElement::new(address_map.name, &address_key, &address));

        let owner_hash = [owner.host, owner.attachment].map(NftValue::Number);
        elements.push(SetElement::new(owner_map.name, &owner_key, &owner_hash));

        // A backend on this host may connect to its own service and be picked itself. The hairpin
        // set lets the router recognise that.
        if owner.is_local() && !frontend.is_published_port() {
            let (hairpin_set, hairpin_key) = hairpin_set_and_key(target.ip());
            elements.push(SetElement::new(hairpin_set.name, &hairpin_key, &[]));
        }
    }
    elements
}

pub fn describe_nft_table_difference(patch: &NftTablePatch) -> String {
    let frontends: BTreeSet<_> = patch
        .element_changes
        .added
        .iter()
        .chain(&patch.element_changes.removed)
        .filter_map(Frontend::from_set_element)
        .map(|(frontend, _)| frontend)
        .collect();
    match (frontends.first(), frontends.len()) {
        (None, _) => format!("the nftables table `{TABLE_NAME}` has other rules"),
        (Some(frontend), 1) => format!("the backends of {frontend} differ"),
        (Some(frontend), count) => {
            format!("the backends of {frontend} and of {} more differ", count - 1)
        }
    }
}

fn backends_in_elements(elements: &[SetElement]) -> BTreeSet<(Frontend, SocketAddr)> {
    elements
        .iter()
        .filter_map(|element| {
            let (frontend, _) = Frontend::from_set_element(element)?;
            Some((frontend, backend_address_in_element(element)?))
        })
        .collect()
}

fn addresses_with_backends(elements: &[SetElement]) -> BTreeSet<IpAddr> {
    elements
        .iter()
        .filter(|element| element.value != [NftValue::Number(0)])
        .filter_map(|element| match Frontend::from_set_element(element)? {
            (Frontend::Address(ip), None) => Some(ip),
            _ => None,
        })
        .collect()
}

/// Returns the tracked connections that an edit of the service table makes stale.
pub fn conntrack_flows_made_stale_by_edit(edit: &SetElementChanges) -> StaleServiceFlows {
    // An address that gets its first backend has had no translation, so its flows are stale too.
    let served_before = addresses_with_backends(&edit.removed);
    let served_now = addresses_with_backends(&edit.added);
    let mut stale = StaleServiceFlows {
        first_served: served_now.difference(&served_before).copied().collect(),
        ..StaleServiceFlows::default()
    };

    // Find the backends that have left. A backend that is both removed and added has only moved to
    // another position.
    let added = backends_in_elements(&edit.added);
    let mut departed = backends_in_elements(&edit.removed);
    departed.retain(|backend| !added.contains(backend));
    for (frontend, backend) in departed {
        match frontend {
            Frontend::Address(ip) => stale.left_addresses.insert((ip, backend.ip())),
            Frontend::Port(_, protocol, port) | Frontend::FabricPort(_, protocol, port) => {
                stale.left_ports.insert((protocol, port, backend))
            }
        };
    }
    stale
}
