//! The state that a change of a router's table makes stale. A step carries it, so the executor knows no table.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use netpipe_sys::firewall::{IpFamily, L4Protocol, NftSet};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StaleFlowsAndSetElements {
    Holders(Box<VacatedAndTakenAddresses>),
    Flows(StaleServiceFlows),
}

/// The addresses that change their holders in the access lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VacatedAndTakenAddresses {
    /// The vacated addresses of this host, and the sets in which they have learnt addresses.
    pub ended: BTreeSet<IpAddr>,
    pub learnt: Vec<NftSet>,
    /// Their tracked connections are deleted.
    pub vacated: BTreeSet<IpAddr>,
    /// Their elements in `notes` are deleted.
    pub taken: BTreeSet<IpAddr>,
    /// The sets of denied and watched pairs, whose elements last for `noted_for`.
    pub notes: Vec<NftSet>,
    pub noted_for: Duration,
}

/// The flows that a change of the services leaves with a wrong backend, or with none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaleServiceFlows {
    /// The service addresses that have got their first backend.
    pub first_served: BTreeSet<IpAddr>,
    /// Pairs of a service address and a backend that has left it.
    pub left_addresses: BTreeSet<(IpAddr, IpAddr)>,
    /// Ports, each with a backend that has left it.
    pub left_ports: BTreeSet<(L4Protocol, u16, SocketAddr)>,
}

impl StaleServiceFlows {
    pub fn affected_ip_families(&self) -> BTreeSet<IpFamily> {
        let addresses = self.left_addresses.iter().map(|it| it.0);
        let backends = self.left_ports.iter().map(|it| it.2.ip());
        let all = addresses.chain(backends).chain(self.first_served.clone());
        all.map(IpFamily::from_ip).collect()
    }

    /// Whether it has the flow to a destination whose answers come from `answerer`.
    pub fn contains_flow(&self, by: L4Protocol, to: SocketAddr, answerer: SocketAddr) -> bool {
        if to == answerer {
            return self.first_served.contains(&to.ip());
        }
        self.left_addresses.contains(&(to.ip(), answerer.ip()))
            || self.left_ports.contains(&(by, to.port(), answerer))
    }
}
