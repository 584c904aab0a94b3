//! Describes what the kernel must forget when a router's nftables table changes.
//!
//! New rules apply to new connections, but a tracked connection keeps its old treatment. A UDP
//! client would go on being forwarded to a former backend. An address's new owner would inherit the
//! old one's connections, and the addresses that DNS had allowed for it.
//!
//! `RouterStep::PatchTable` carries these types, so that the executor can purge without knowing any
//! table.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use netpipe_sys::firewall::{IpFamily, L4Protocol, NftSet};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StaleRouterFirewallState {
    /// For the table of access lists: whatever belongs to the previous owners of addresses.
    AddressOwners(Box<AddressOwnerChanges>),
    /// For the table of services: the connections to backends that have changed.
    Flows(StaleServiceFlows),
}

/// The container addresses that are released or get a new owner when the access lists change, and
/// the nftables sets to purge of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressOwnerChanges {
    /// The addresses whose elements in `resolved_address_sets` are deleted, because containers on
    /// this host have stopped using them.
    pub ended: BTreeSet<IpAddr>,
    /// The sets of addresses that were resolved by DNS for each container.
    pub resolved_address_sets: Vec<NftSet>,
    /// The addresses whose conntrack entries are deleted, because containers have stopped using
    /// them.
    pub vacated: BTreeSet<IpAddr>,
    /// The addresses with a new owner. Their elements in `pair_sets` are deleted.
    pub taken: BTreeSet<IpAddr>,
    /// The nftables sets that remember pairs of addresses whose traffic an access list has denied,
    /// or has only reported (watch mode). Their elements expire after `pair_timeout`.
    pub pair_sets: Vec<NftSet>,
    pub pair_timeout: Duration,
}

/// The connections that a change of services leaves with a wrong backend, or with none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaleServiceFlows {
    /// The service addresses that have just got their first backend.
    pub first_served: BTreeSet<IpAddr>,
    /// The backends that have left a service, each as the service's address and the backend's
    /// address.
    pub left_addresses: BTreeSet<(IpAddr, IpAddr)>,
    /// The backends that have left a service's port, each as the protocol, the service's port, and
    /// the backend's address and port.
    pub left_ports: BTreeSet<(L4Protocol, u16, SocketAddr)>,
}

impl StaleServiceFlows {
    pub fn affected_ip_families(&self) -> BTreeSet<IpFamily> {
        let addresses = self.left_addresses.iter().map(|(address, _)| *address);
        let backends = self.left_ports.iter().map(|(_, _, backend)| backend.ip());
        addresses.chain(backends).chain(self.first_served.clone()).map(IpFamily::from_ip).collect()
    }

    /// Returns whether the connection to `destination`, whose replies come from `reply_source`, is
    /// stale.
    pub fn includes_conntrack_flow(
        &self,
        protocol: L4Protocol,
        destination: SocketAddr,
        reply_source: SocketAddr,
    ) -> bool {
        // If replies come from the service address itself, the connection was not forwarded to a
        // backend. It is stale once the service gets its first backend.
        if destination == reply_source {
            return self.first_served.contains(&destination.ip());
        }
        let backend = reply_source;
        let has_left_address = self.left_addresses.contains(&(destination.ip(), backend.ip()));
        let has_left_port = self.left_ports.contains(&(protocol, destination.port(), backend));
        has_left_address || has_left_port
    }
}
