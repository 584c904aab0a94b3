//! Keeps containers from being given an address that a host has on one of its own links.
//!
//! The allocator looks at address records, not at bridges, ports or tunnels. So such an address
//! also gets an *entry* among the addresses of its segment, which changes in the same transaction
//! as the link's record. The entry's key ends with the host and the link, as in
//! `br0@/10.0.0.1/h1/br0`, because two hosts may have the same address on bridges that nothing
//! connects.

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
use netpipe_base::{Result, command};
use netpipe_spec::{IfName, NetworkName, escape_and_truncate};
use netpipe_store::{Compare, KeyValue, Op, RangeRequest, Txn};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HostLinkKind {
    Bridge,
    /// A NIC whose addresses have moved to its bridge.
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

/// Identifies a bridge, port or tunnel on a host as the owner of addresses.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostLinkId {
    pub host: String,
    pub kind: HostLinkKind,
    pub name: IfName,
    /// The link on which the addresses are configured: the bridge for a port, and otherwise the
    /// same as `name`.
    pub link: IfName,
}

impl HostLinkId {
    pub fn new(host: &str, kind: HostLinkKind, name: &IfName) -> Self {
        Self { host: host.to_owned(), kind, name: name.clone(), link: name.clone() }
    }

    /// Returns the layer 2 segment that the link's addresses are on. The segment has no VLAN,
    /// because the host itself is in the bridge's default VLAN.
    pub fn segment(&self) -> Segment {
        Segment::new(&self.link, None)
    }

    /// Returns the key of the bridge, port or tunnel record that lists the link's addresses.
    pub(super) fn record_key(&self) -> Vec<u8> {
        match self.kind {
            HostLinkKind::Bridge => keys::bridge_key(&self.host, &self.name),
            HostLinkKind::Port => keys::bridge_port_key(&self.host, &self.link, &self.name),
            HostLinkKind::Tunnel => keys::tunnel_key(&self.host, &self.name),
        }
    }

    pub(super) fn pair_ips_with_owning_link(
        &self,
        ips: impl IntoIterator<Item = IpNetwork>,
    ) -> Vec<HostAddress> {
        let to_host_address = |ip: IpNetwork| HostAddress { owner: self.clone(), ip: ip.ip() };
        let mut addresses: Vec<_> = ips.into_iter().map(to_host_address).collect();

        // Deduplicate: an address may be listed with two prefix lengths, but a transaction may
        // write a key only once.
        addresses.sort();
        addresses.dedup();
        addresses
    }

    /// Returns the netpipe command that deletes the link and so frees its addresses.
    pub(super) fn delete_command_hint(&self) -> String {
        let Self { name, link, .. } = self;
        match self.kind {
            HostLinkKind::Bridge => command!("netpipe bridge del", name).to_string(),
            HostLinkKind::Port => command!("netpipe bridge port del", link, name).to_string(),
            HostLinkKind::Tunnel => command!("netpipe tunnel del", name).to_string(),
        }
    }
}

impl fmt::Display for HostLinkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            HostLinkKind::Port => "interface",
            kind => kind.as_str(),
        };
        write!(f, "{kind} `{}` of host `{}`", self.name, escape_and_truncate(&self.host))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostAddress {
    pub owner: HostLinkId,
    pub ip: IpAddr,
}

impl HostAddress {
    /// Returns the store key of the address record that keeps containers from getting this address.
    pub fn key(&self) -> Vec<u8> {
        let HostLinkId { host, name, .. } = &self.owner;
        let address_space = NetworkName::address_space_name_for_host_ips(&self.owner.link);
        keys::host_own_interface_ip_key(&address_space, self.ip, host, name)
    }

    /// Builds the address record that keeps containers from getting this address. Its
    /// `actual_network` is the network in which the address counts as allocated: the default one of
    /// the link's segment.
    pub fn to_address_record(&self) -> AddressRecord {
        AddressRecord {
            host_link: Some(self.owner.clone()),
            actual_network: Some(self.owner.segment().default_address_space()),
            ..AddressRecord::new_reservation(None)
        }
    }

    pub(super) fn put_op(&self) -> Result<Op> {
        Ok(Op::put(self.key(), encode(&self.to_address_record())?))
    }
}

/// Returns the host addresses that a stored record lists. Empty if the record is of another kind or
/// cannot be read.
pub(super) fn ips_in_bridge_port_or_tunnel_record(pair: &KeyValue) -> Vec<HostAddress> {
    fn decode_host_addresses_of_record_type<T: KeyedRecord>(pair: &KeyValue) -> Vec<HostAddress> {
        decode_and_verify_key::<T>(pair)
            .map_or_else(|_| Vec::new(), |record| record.host_addresses())
    }

    if pair.key.starts_with(&keys::all_bridges_prefix()) {
        decode_host_addresses_of_record_type::<BridgeRecord>(pair)
    } else if pair.key.starts_with(&keys::all_nic_ports_prefix()) {
        decode_host_addresses_of_record_type::<NicPortRecord>(pair)
    } else if pair.key.starts_with(&keys::every_host_tunnels_prefix()) {
        decode_host_addresses_of_record_type::<TunnelRecord>(pair)
    } else {
        Vec::new()
    }
}

impl Registry<'_> {
    pub fn host_addresses(&self) -> Result<Vec<HostAddress>> {
        let prefix_builders = [
            keys::one_host_bridges_prefix,
            keys::host_nic_ports_prefix,
            keys::one_host_tunnels_prefix,
        ];
        let requests = prefix_builders.map(|prefix| RangeRequest::for_prefix(prefix(self.host)));
        Ok(self
            .read_ranges(requests)?
            .iter()
            .flat_map(ips_in_bridge_port_or_tunnel_record)
            .collect())
    }

    /// Returns whether an address entry is stale, because its link's record is missing or no longer
    /// lists the address.
    ///
    /// A crash can cause that, if a link has more addresses than fit into one transaction.
    /// With `free`, a stale entry is also deleted, and the result is `false` if the link's
    /// record changed meanwhile.
    pub fn find_or_free_stale_address(&self, entry: &HostAddress, free: bool) -> Result<bool> {
        let Some(still_stale) = self.build_txn_guard_if_address_is_stale(entry)? else {
            return Ok(false);
        };
        if !free {
            return Ok(true);
        }

        let txn = Txn::when([still_stale]).then([Op::delete(entry.key())]);
        Ok(self.kv.txn(&txn)?.succeeded)
    }

    /// Returns `None` if the link's record still lists the address of `entry`, or cannot be
    /// decoded. Otherwise returns the condition that the link's record stays as it is now.
    fn build_txn_guard_if_address_is_stale(&self, entry: &HostAddress) -> Result<Option<Compare>> {
        let key = entry.owner.record_key();
        let Some(link_record) = self.kv.get(&key)? else {
            return Ok(Some(Compare::key_missing_txn_guard(key)));
        };

        // A record that cannot be decoded, such as a later release's, might still list the address,
        // so its entry is kept.
        let may_list_address = !decodes_as_bridge_port_or_tunnel(&link_record)
            || ips_in_bridge_port_or_tunnel_record(&link_record).contains(entry);
        if may_list_address {
            return Ok(None);
        }
        Ok(Some(Compare::mod_revision_equals(key, link_record.mod_revision)))
    }

    fn tunnels_on_segment(&self, link_id: &HostLinkId) -> Result<Vec<TunnelRecord>> {
        let records =
            self.list_records::<TunnelRecord>(&keys::one_host_tunnels_prefix(&link_id.host))?;
        let is_on_segment = |tunnel: &TunnelRecord| {
            // A tunnel without a bridge is its own segment.
            let link = tunnel.bridge.as_ref().unwrap_or(&tunnel.name);
            self.canonical_segment(&Segment::new(link, tunnel.vlan))
                == self.canonical_segment(&link_id.segment())
        };
        Ok(records.into_iter().flatten().filter(is_on_segment).collect())
    }

    pub fn are_connected_by_tunnel(&self, a: &HostLinkId, b: &HostLinkId) -> Result<bool> {
        let a_tunnels = self.tunnels_on_segment(a)?;
        if a_tunnels.is_empty() {
            return Ok(false);
        }

        let b_tunnels = self.tunnels_on_segment(b)?;
        Ok(a_tunnels
            .iter()
            .any(|a_tunnel| b_tunnels.iter().any(|b_tunnel| are_tunnel_peers(a_tunnel, b_tunnel))))
    }
}

/// Returns whether two tunnels have the same kind, key or VNI, and VLAN, and one of them sends its
/// frames to the other.
fn are_tunnel_peers(a: &TunnelRecord, b: &TunnelRecord) -> bool {
    let sends_to = |sender: &TunnelRecord, receiver: &TunnelRecord| {
        let mut destinations = sender.encap.remote.iter().chain(&sender.peers);
        destinations.any(|destination| {
            // A VXLAN tunnel with a multicast group reaches each tunnel that has joined the same
            // group.
            if destination.is_multicast() {
                receiver.encap.remote == Some(*destination)
            } else {
                receiver.encap.local == Some(*destination)
            }
        })
    };

    (a.encap.id, a.vlan) == (b.encap.id, b.vlan)
        && a.encap.kind == b.encap.kind
        && (sends_to(a, b) || sends_to(b, a))
}

/// Returns whether the record decodes as a bridge, port or tunnel. An undecodable record, such as a
/// later release's, may list any address.
fn decodes_as_bridge_port_or_tunnel(pair: &KeyValue) -> bool {
    decode_and_verify_key::<BridgeRecord>(pair).is_ok()
        || decode_and_verify_key::<NicPortRecord>(pair).is_ok()
        || decode_and_verify_key::<TunnelRecord>(pair).is_ok()
}
