//! The addresses that a tunnel's hosts have had. Files and hooks go on naming them, also after the
//! tunnel was deleted, so this outlasts the tunnel's record.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use netpipe_spec::TunnelHost;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerHistory {
    hosts: BTreeMap<String, PastHost>,
    /// The tunnel's local addresses that were this host's address in the fabric.
    pub fabric_locals: BTreeSet<IpAddr>,
    /// The addresses that a command has named after a host had left them.
    pub(super) named_anew: BTreeSet<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PastHost {
    latest: TunnelHost,
    addresses: BTreeSet<IpAddr>,
}

impl PeerHistory {
    pub fn remember(&mut self, hosts: &[TunnelHost]) {
        for host in hosts {
            let past = self.hosts.remove(&host.name);
            let mut addresses = past.map_or_default(|past| past.addresses);
            if !host.absent || !self.named_anew.contains(&host.address) {
                addresses.insert(host.address);
            }
            let latest = host.clone();
            self.hosts.insert(host.name.clone(), PastHost { latest, addresses });
        }
    }

    /// Makes `address` stand for whichever machine has it now.
    pub fn detach_address_from_past_hosts(&mut self, address: IpAddr) {
        for past in self.hosts.values_mut() {
            past.addresses.remove(&address);
        }
        self.named_anew.insert(address);
    }

    pub fn hosts_that_have_had_address(
        &self,
        address: IpAddr,
    ) -> impl Iterator<Item = &TunnelHost> {
        self.hosts
            .values()
            .filter(move |past| past.addresses.contains(&address))
            .map(|past| &past.latest)
    }
}
