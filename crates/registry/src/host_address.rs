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
use crate::keyed_record::{KeyedRecord, decode_and_verify_key};
use crate::port::NicPortRecord;
use crate::record::{AddressRecord, encode};
use crate::segment::Segment;
use crate::tunnel::TunnelRecord;
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::{IfName, NetworkName, escape_and_truncate};
use netpipe_store::{Compare, KeyValue, Op, RangeRequest, Txn};

/// The kind of record that lists an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HostLinkKind {
    Bridge,
    /// An interface whose addresses its bridge has taken.
    Port,
    Tunnel,
}

impl HostLinkKind {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Bridge => "bridge",
            Self::Port => "port",
            Self::Tunnel => "tunnel",
        }
    }
}

/// A link of a host, as the owner of addresses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostLinkId {
    pub host: String,
    pub kind: HostLinkKind,
    pub name: IfName,
    /// The link that has the addresses: a port's bridge, or else itself.
    pub link: IfName,
}

impl HostLinkId {
    pub fn new(host: &str, kind: HostLinkKind, name: &IfName) -> Self {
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
            HostLinkKind::Bridge => keys::bridge_key(&self.host, &self.name),
            HostLinkKind::Port => keys::bridge_port_key(&self.host, &self.link, &self.name),
            HostLinkKind::Tunnel => keys::tunnel_key(&self.host, &self.name),
        }
    }

    pub(super) fn to_host_addresses(
        &self,
        ips: impl IntoIterator<Item = IpNetwork>,
    ) -> Vec<HostAddress> {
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
    pub(super) fn delete_command_hint(&self) -> String {
        let Self { name, link, .. } = self;
        match self.kind {
            HostLinkKind::Bridge => format!("netpipe bridge del {name}"),
            HostLinkKind::Port => format!("netpipe bridge port del {link} {name}"),
            HostLinkKind::Tunnel => format!("netpipe tunnel del {name}"),
        }
    }
}

impl fmt::Display for HostLinkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            HostLinkKind::Port => "interface",
            kind => kind.as_str(),
        };
        write!(
            f,
            "{kind} `{}` of host `{}`",
            self.name,
            escape_and_truncate(&self.host)
        )
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostAddress {
    pub holder: HostLinkId,
    pub ip: IpAddr,
}

impl HostAddress {
    pub fn key(&self) -> Vec<u8> {
        let HostLinkId { host, name, .. } = &self.holder;
        let space = NetworkName::for_host_addresses(&self.holder.link);
        keys::host_own_interface_ip_key(&space, self.ip, host, name)
    }

    pub fn to_address_record(&self) -> AddressRecord {
        AddressRecord {
            holder: Some(self.holder.clone()),
            of: Some(self.holder.segment().default_address_space()),
            ..AddressRecord::new_reservation(None)
        }
    }

    pub(super) fn put_op(&self) -> Result<Op> {
        Ok(Op::put(self.key(), encode(&self.to_address_record())?))
    }
}

/// The addresses that a record lists; none if it is of another kind, or cannot be read.
pub(super) fn ips_in_bridge_port_or_tunnel_record(pair: &KeyValue) -> Vec<HostAddress> {
    fn decode_addresses_as<T: KeyedRecord>(pair: &KeyValue) -> Vec<HostAddress> {
        decode_and_verify_key::<T>(pair)
            .map_or_else(|_| Vec::new(), |record| record.host_addresses())
    }
    match &pair.key {
        key if key.starts_with(&keys::all_bridges_prefix()) => {
            decode_addresses_as::<BridgeRecord>(pair)
        }
        key if key.starts_with(&keys::all_nic_ports_prefix()) => {
            decode_addresses_as::<NicPortRecord>(pair)
        }
        key if key.starts_with(&keys::every_host_tunnels_prefix()) => {
            decode_addresses_as::<TunnelRecord>(pair)
        }
        _ => Vec::new(),
    }
}

/// Whether the frames of one tunnel arrive at the other.
fn are_tunnel_peers(one: &TunnelRecord, other: &TunnelRecord) -> bool {
    let sends = |from: &TunnelRecord, to: &TunnelRecord| {
        let mut ends = from.encap.remote.iter().chain(&from.peers);
        ends.any(|end| {
            if end.is_multicast() {
                to.encap.remote == Some(*end)
            } else {
                to.encap.local == Some(*end)
            }
        })
    };
    (one.encap.id, one.vlan) == (other.encap.id, other.vlan)
        && one.encap.kind == other.encap.kind
        && (sends(one, other) || sends(other, one))
}

impl Registry<'_> {
    fn read_host_link_records(&self) -> Result<Vec<KeyValue>> {
        let kinds = [
            keys::one_host_bridges_prefix,
            keys::host_nic_ports_prefix,
            keys::one_host_tunnels_prefix,
        ];
        self.read_ranges(kinds.map(|prefix| RangeRequest::for_prefix(prefix(self.host))))
    }

    /// The addresses that this host's bridges, ports and tunnels list.
    pub fn host_addresses(&self) -> Result<Vec<HostAddress>> {
        Ok(self
            .read_host_link_records()?
            .iter()
            .flat_map(ips_in_bridge_port_or_tunnel_record)
            .collect())
    }

    /// Writes the entries that this host's records lack, or those of all hosts, because an earlier release
    /// wrote them. It asks for no other holder: whoever has an address keeps it, and `check` reports a
    /// conflict.
    pub fn add_missing_host_addresses(&self, of_all_hosts: bool) -> Result<()> {
        let all = [
            keys::all_bridges_prefix(),
            keys::all_nic_ports_prefix(),
            keys::every_host_tunnels_prefix(),
        ];
        let records = if of_all_hosts {
            self.read_ranges(all.map(RangeRequest::for_prefix))?
        } else {
            self.read_host_link_records()?
        };
        let listed = records.iter().flat_map(ips_in_bridge_port_or_tunnel_record);
        let there = self.read_ranges(listed.map(|one| RangeRequest::for_key(one.key())))?;
        let there: HashSet<_> = there.into_iter().map(|entry| entry.key).collect();
        for pair in records {
            let mut missing = ips_in_bridge_port_or_tunnel_record(&pair);
            missing.retain(|one| !there.contains(&one.key()));
            for one in missing {
                // Whoever changes the record meanwhile changes its entries too.
                let same = Compare::mod_revision_equals(pair.key.clone(), pair.mod_revision);
                self.kv.txn(&Txn::when([same]).then([one.put_op()?]))?;
            }
        }
        Ok(())
    }

    /// Whether no record lists an entry's address: an earlier release removes a bridge and leaves the
    /// entries. With `free`, such an entry is deleted.
    pub fn find_or_free_stale_address(&self, entry: &HostAddress, free: bool) -> Result<bool> {
        let key = entry.holder.record_key();
        let same = match self.kv.get(&key)? {
            None => Compare::key_missing(key),
            Some(pair)
                if decodes_as_bridge_port_or_tunnel(&pair)
                    && !ips_in_bridge_port_or_tunnel_record(&pair).contains(entry) =>
            {
                Compare::mod_revision_equals(key, pair.mod_revision)
            }
            Some(_) => return Ok(false),
        };
        let txn = Txn::when([same]).then([Op::delete(entry.key())]);
        Ok(!free || self.kv.txn(&txn)?.succeeded)
    }

    /// Whether recorded tunnels connect the links of two hosts.
    pub fn are_connected_by_tunnel(&self, one: &HostLinkId, other: &HostLinkId) -> Result<bool> {
        let tunnels = |of: &HostLinkId| -> Result<Vec<TunnelRecord>> {
            let all =
                self.list_records::<TunnelRecord>(&keys::one_host_tunnels_prefix(&of.host))?;
            let leads_there = |tunnel: &TunnelRecord| {
                let link = tunnel.bridge.as_ref().unwrap_or(&tunnel.name);
                self.canonical_segment(&Segment::new(link, tunnel.vlan))
                    == self.canonical_segment(&of.segment())
            };
            Ok(all.into_iter().flatten().filter(leads_there).collect())
        };
        let near = tunnels(one)?;
        if near.is_empty() {
            return Ok(false);
        }
        let far = tunnels(other)?;
        Ok(near
            .iter()
            .any(|one| far.iter().any(|far| are_tunnel_peers(one, far))))
    }
}

/// A record that a later release wrote may list any address.
fn decodes_as_bridge_port_or_tunnel(pair: &KeyValue) -> bool {
    decode_and_verify_key::<BridgeRecord>(pair).is_ok()
        || decode_and_verify_key::<NicPortRecord>(pair).is_ok()
        || decode_and_verify_key::<TunnelRecord>(pair).is_ok()
}
