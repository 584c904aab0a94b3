//! The addresses that hosts have on their bridges and tunnels.
//!
//! The record of a bridge, port or tunnel lists its addresses. Each also has an entry among the
//! addresses of its segment, which changes in the same transaction as the record. Bridges of one
//! name on several hosts need not be connected, so an entry's key ends with its holder.

use std::collections::HashSet;
use std::fmt;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::bridge::BridgeRecord;
use crate::port::PortRecord;
use crate::record::{AddressRecord, encode};
use crate::segment::Segment;
use crate::single::{Single, read};
use crate::tunnel::TunnelRecord;
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::{IfName, NetworkName, shown};
use netpipe_store::{Compare, KeyValue, Op, RangeRequest, Txn};

/// The kind of record that lists an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Bridge,
    /// An interface whose addresses its bridge has taken.
    Port,
    Tunnel,
}

impl Role {
    pub fn word(self) -> &'static str {
        match self {
            Self::Bridge => "bridge",
            Self::Port => "port",
            Self::Tunnel => "tunnel",
        }
    }
}

/// A link of a host, as the owner of addresses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostLink {
    pub host: String,
    pub kind: Role,
    pub name: IfName,
    /// The link that has the addresses: a port's bridge, or else itself.
    pub link: IfName,
}

impl HostLink {
    pub fn new(host: &str, kind: Role, name: &IfName) -> Self {
        Self {
            host: host.to_owned(),
            kind,
            name: name.clone(),
            link: name.clone(),
        }
    }

    /// The host itself is in the bridge's default VLAN.
    pub fn segment(&self) -> Segment {
        Segment::new(&self.link, None)
    }

    /// The key of the record that lists its addresses.
    pub(super) fn record_key(&self) -> Vec<u8> {
        match self.kind {
            Role::Bridge => keys::bridge(&self.host, &self.name),
            Role::Port => keys::port(&self.host, &self.link, &self.name),
            Role::Tunnel => keys::tunnel(&self.host, &self.name),
        }
    }

    pub(super) fn with(&self, ips: impl IntoIterator<Item = IpNetwork>) -> Vec<HostAddress> {
        let with = |ip: IpNetwork| HostAddress {
            holder: self.clone(),
            ip: ip.ip(),
        };
        let mut all: Vec<_> = ips.into_iter().map(with).collect();
        // An address may be there with two prefix lengths, and a transaction takes a key once.
        all.sort();
        all.dedup();
        all
    }

    /// The command that frees its addresses.
    pub(super) fn removal(&self) -> String {
        let Self { name, link, .. } = self;
        match self.kind {
            Role::Bridge => format!("netpipe bridge del {name}"),
            Role::Port => format!("netpipe bridge port del {link} {name}"),
            Role::Tunnel => format!("netpipe tunnel del {name}"),
        }
    }
}

impl fmt::Display for HostLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            Role::Port => "interface",
            kind => kind.word(),
        };
        write!(f, "{kind} `{}` of host `{}`", self.name, shown(&self.host))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostAddress {
    pub holder: HostLink,
    pub ip: IpAddr,
}

impl HostAddress {
    pub fn key(&self) -> Vec<u8> {
        let HostLink { host, name, .. } = &self.holder;
        let space = NetworkName::of_hosts(&self.holder.link);
        keys::host_address(&space, self.ip, host, name)
    }

    pub fn entry(&self) -> AddressRecord {
        AddressRecord {
            holder: Some(self.holder.clone()),
            of: Some(self.holder.segment().space()),
            ..AddressRecord::reservation(None)
        }
    }

    pub(super) fn put(&self) -> Result<Op> {
        Ok(Op::put(self.key(), encode(&self.entry())?))
    }
}

/// The addresses that a record lists; none if it is of another kind, or cannot be read.
pub(super) fn listed_in(pair: &KeyValue) -> Vec<HostAddress> {
    fn of<T: Single>(pair: &KeyValue) -> Vec<HostAddress> {
        read::<T>(pair).map_or_else(|_| Vec::new(), |record| record.host_addresses())
    }
    match &pair.key {
        key if key.starts_with(&keys::all_bridges()) => of::<BridgeRecord>(pair),
        key if key.starts_with(&keys::all_ports()) => of::<PortRecord>(pair),
        key if key.starts_with(&keys::all_tunnels()) => of::<TunnelRecord>(pair),
        _ => Vec::new(),
    }
}

/// Whether the frames of one tunnel arrive at the other.
fn meet(one: &TunnelRecord, other: &TunnelRecord) -> bool {
    let sends = |from: &TunnelRecord, to: &TunnelRecord| {
        let mut ends = from.encap.remote.iter().chain(&from.peers);
        ends.any(|end| match end.is_multicast() {
            true => to.encap.remote == Some(*end),
            false => to.encap.local == Some(*end),
        })
    };
    (one.encap.id, one.vlan) == (other.encap.id, other.vlan)
        && one.encap.kind == other.encap.kind
        && (sends(one, other) || sends(other, one))
}

impl Registry<'_> {
    fn link_records(&self) -> Result<Vec<KeyValue>> {
        let kinds = [keys::bridges, keys::ports, keys::tunnels];
        self.ranges(kinds.map(|prefix| RangeRequest::prefix(prefix(self.host))))
    }

    /// The addresses that this host's bridges, ports and tunnels list.
    pub fn host_addresses(&self) -> Result<Vec<HostAddress>> {
        Ok(self.link_records()?.iter().flat_map(listed_in).collect())
    }

    /// Writes the entries that this host's records lack, or those of all hosts, because an earlier release
    /// wrote them. It asks for no other holder: whoever has an address keeps it, and `check` reports a
    /// conflict.
    pub fn add_missing_entries(&self, of_all_hosts: bool) -> Result<()> {
        let all = [keys::all_bridges(), keys::all_ports(), keys::all_tunnels()];
        let records = match of_all_hosts {
            true => self.ranges(all.map(RangeRequest::prefix))?,
            false => self.link_records()?,
        };
        let listed = records.iter().flat_map(listed_in);
        let there = self.ranges(listed.map(|one| RangeRequest::key(one.key())))?;
        let there: HashSet<_> = there.into_iter().map(|entry| entry.key).collect();
        for pair in records {
            let mut missing = listed_in(&pair);
            missing.retain(|one| !there.contains(&one.key()));
            for one in missing {
                // Whoever changes the record meanwhile changes its entries too.
                let same = Compare::mod_revision(pair.key.clone(), pair.mod_revision);
                self.kv.txn(&Txn::when([same]).then([one.put()?]))?;
            }
        }
        Ok(())
    }

    /// Whether no record lists an entry's address: an earlier release removes a bridge and leaves the
    /// entries. With `free`, such an entry is deleted.
    pub fn is_left_over(&self, entry: &HostAddress, free: bool) -> Result<bool> {
        let key = entry.holder.record_key();
        let same = match self.kv.get(&key)? {
            None => Compare::missing(key),
            Some(pair) if is_readable(&pair) && !listed_in(&pair).contains(entry) => {
                Compare::mod_revision(key, pair.mod_revision)
            }
            Some(_) => return Ok(false),
        };
        let txn = Txn::when([same]).then([Op::delete(entry.key())]);
        Ok(!free || self.kv.txn(&txn)?.succeeded)
    }

    /// Whether recorded tunnels connect the links of two hosts.
    pub fn are_joined(&self, one: &HostLink, other: &HostLink) -> Result<bool> {
        let tunnels = |of: &HostLink| -> Result<Vec<TunnelRecord>> {
            let all = self.singles::<TunnelRecord>(&keys::tunnels(&of.host))?;
            let leads_there = |tunnel: &TunnelRecord| {
                let link = tunnel.bridge.as_ref().unwrap_or(&tunnel.name);
                self.canonical(&Segment::new(link, tunnel.vlan)) == self.canonical(&of.segment())
            };
            Ok(all.into_iter().flatten().filter(leads_there).collect())
        };
        let near = tunnels(one)?;
        if near.is_empty() {
            return Ok(false);
        }
        let far = tunnels(other)?;
        Ok(near.iter().any(|one| far.iter().any(|far| meet(one, far))))
    }
}

/// A record that a later release wrote may list any address.
fn is_readable(pair: &KeyValue) -> bool {
    read::<BridgeRecord>(pair).is_ok()
        || read::<PortRecord>(pair).is_ok()
        || read::<TunnelRecord>(pair).is_ok()
}
