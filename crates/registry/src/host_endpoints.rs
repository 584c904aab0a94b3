//! The addresses at which the hosts of a shared store send and receive tunnels' packets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::fabric::{FabricHosts, VtepRecord};
use crate::record::{RECORD_VERSION, decode, encode};
use crate::{Registry, keys};
use netpipe_base::{Error, Result};
use netpipe_spec::{IfName, TunnelKind};
use netpipe_store::{Compare, Op, Txn};

const MAX_DEPARTED_HOSTS: usize = 1024;
const MAX_WRITE_ATTEMPTS: usize = 10;

/// The part of a tunnel's record that concerns its other ends.
#[derive(Debug, Clone, Deserialize)]
pub struct TunnelEndpoint {
    pub host: String,
    pub name: IfName,
    pub kind: TunnelKind,
    pub id: Option<u32>,
    pub port: Option<u16>,
    pub local: Option<IpAddr>,
    pub chosen_local: Option<IpAddr>,
    pub remote: Option<IpAddr>,
    #[serde(default)]
    pub peers: Vec<IpAddr>,
}

#[derive(Debug, Clone)]
pub struct FabricEndpoint {
    /// The address at which other hosts reach the host.
    pub address: IpAddr,
    /// The same address, before NAT has translated it.
    pub local: IpAddr,
    pub interface_addresses: Vec<IpAddr>,
}

impl From<VtepRecord> for FabricEndpoint {
    fn from(vtep: VtepRecord) -> Self {
        Self {
            address: vtep.address,
            local: vtep.local.unwrap_or(vtep.address),
            interface_addresses: vtep.addresses,
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct HostEndpoints {
    pub fabric: Option<FabricEndpoint>,
    pub tunnels: Vec<TunnelEndpoint>,
    /// The addresses that the host had when it was last removed. It may have returned since.
    pub at_removal: BTreeSet<IpAddr>,
}

impl HostEndpoints {
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let in_fabric = self.fabric.iter().map(|fabric| fabric.address);
        in_fabric.chain(self.tunnels.iter().filter_map(|tunnel| tunnel.local))
    }

    pub fn has_left(&self, address: IpAddr) -> bool {
        let mut first_locals = self.tunnels.iter().filter_map(|tunnel| tunnel.chosen_local);
        (self.at_removal.contains(&address) || first_locals.any(|ip| ip == address))
            && self.addresses().all(|ip| ip != address)
    }

    /// A host that merely lacks records is not removed: the store may be new, or have lost them.
    pub fn is_removed(&self) -> bool {
        !self.at_removal.is_empty() && self.addresses().next().is_none()
    }
}

/// The removed hosts with their last addresses, oldest first.
#[derive(Default, Serialize, Deserialize)]
struct DepartedHostsRecord {
    version: u32,
    hosts: Vec<DepartedHost>,
}

#[derive(Serialize, Deserialize)]
struct DepartedHost {
    name: String,
    addresses: BTreeSet<IpAddr>,
}

impl Registry<'_> {
    /// Returns the endpoints of the present and the removed hosts, by name.
    pub fn host_endpoints(&self) -> Result<BTreeMap<String, HostEndpoints>> {
        let mut hosts = BTreeMap::<_, HostEndpoints>::new();
        for (name, (_, vtep)) in FabricHosts::read(self.kv)?.0 {
            hosts.entry(name).or_default().fabric = Some(vtep.into());
        }
        for pair in self.kv.get_prefix(&keys::every_host_tunnels_prefix())? {
            // A host of a fabric may write only its own keys, so the key proves whose record this is.
            if let Ok(tunnel) = decode::<TunnelEndpoint>(&pair.key, &pair.value)
                && pair.key == keys::tunnel_key(&tunnel.host, &tunnel.name)
            {
                let host = hosts.entry(tunnel.host.clone()).or_default();
                host.tunnels.push(tunnel);
            }
        }
        for host in self.read_departed_hosts()?.0.hosts {
            hosts.entry(host.name).or_default().at_removal = host.addresses;
        }
        Ok(hosts)
    }

    /// Notes the addresses of a host that is about to be removed. This has no effect on the others'
    /// tunnels until the host's records are gone.
    pub fn record_addresses_of_departing_host(&self, host: &str) -> Result<()> {
        let endpoints = self.host_endpoints()?.remove(host).unwrap_or_default();
        let addresses = BTreeSet::from_iter(endpoints.addresses());
        if addresses.is_empty() {
            return Ok(());
        }

        for _ in 0..MAX_WRITE_ATTEMPTS {
            let (mut record, is_unchanged) = self.read_departed_hosts()?;
            record.version = RECORD_VERSION;
            record.hosts.retain(|departed| departed.name != host);
            record.hosts.push(DepartedHost { name: host.into(), addresses: addresses.clone() });
            let excess = record.hosts.len().saturating_sub(MAX_DEPARTED_HOSTS);
            record.hosts.drain(..excess);

            let put = Op::put(keys::departed_hosts_key(), encode(&record)?);
            if self.kv.txn(&Txn::when([is_unchanged]).then([put]))?.succeeded {
                return Ok(());
            }
        }
        Err(Error::failed("other hosts are being removed at the same time").with_hint("try again"))
    }

    fn read_departed_hosts(&self) -> Result<(DepartedHostsRecord, Compare)> {
        let key = keys::departed_hosts_key();
        Ok(match self.kv.get(&key)? {
            None => (DepartedHostsRecord::default(), Compare::key_missing_txn_guard(key)),
            Some(pair) => (
                decode(&key, &pair.value).unwrap_or_default(),
                Compare::mod_revision_equals(key, pair.mod_revision),
            ),
        })
    }
}
