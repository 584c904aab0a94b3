//! The records of a fabric. A host has two: a manager writes its `NodeRecord`, which says who the
//! host is, and the host itself keeps its `VtepRecord` up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::record::decode;
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::{FabricTransport, HexBytes32};
use netpipe_store::Kv;

/// The settings that all hosts of a fabric share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FabricRecord {
    pub version: u32,
    /// The fabric's unique ID: the digest of the certificate of its first CA.
    pub id: HexBytes32,
    pub transport: FabricTransport,
    /// The transport's UDP port. `None` for GRE.
    pub port: Option<u16>,
    /// The generation at which a command chose the transport. `None` in an old record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transport_chosen: Option<u64>,
    /// The TCP port of the controllers. The store's Raft members use the next two ports, for
    /// clients and for peers.
    pub control_port: u16,
    /// The addresses of the managers. If the fabric runs its own store, these are the addresses of
    /// the voting Raft members.
    pub managers: Vec<IpAddr>,
    /// A counter that increases with each change of the record, so that hosts can order updates
    /// that reach them outside the store. Its upper 32 bits are the [epoch](Self::epoch).
    pub generation: u64,
}

const EPOCH_SHIFT: u32 = 32;

impl FabricRecord {
    /// Returns the time of the store's last recovery or restore, in seconds since 1970, or 0 for
    /// the original store.
    ///
    /// The epoch is encoded in `generation`, so that earlier releases also honour and preserve it.
    pub fn epoch(&self) -> u64 {
        self.generation >> EPOCH_SHIFT
    }

    /// Starts a new epoch, in which the Raft member at `voter` is the only voter of a store that
    /// supersedes all earlier stores. `now` is in seconds since 1970.
    pub fn begin_single_voter_store_epoch(&mut self, voter: IpAddr, now: u64) {
        // The epoch must increase even if the clock is behind.
        let new_epoch = now.max(self.epoch() + 1);
        self.generation = new_epoch << EPOCH_SHIFT;
        self.managers = vec![voter];
    }

    pub fn set_transport_in_new_generation(
        &mut self,
        transport: FabricTransport,
        port: Option<u16>,
    ) {
        self.generation += 1;
        self.transport = transport;
        self.port = port;
        self.transport_chosen = Some(self.generation);
    }

    pub fn copy_transport_from(&mut self, other: &Self) {
        self.transport = other.transport;
        self.port = other.port;
        self.transport_chosen = other.transport_chosen;
    }

    /// Returns `false` for VXLAN that no command is known to have named: it once was the default.
    pub fn is_transport_confirmed(&self) -> bool {
        self.transport != FabricTransport::Vxlan || self.transport_chosen.is_some()
    }

    /// Returns whether this record has an unencrypted transport from before `other` got WireGuard,
    /// as the record of a restored backup can.
    pub fn predates_switch_to_wireguard(&self, other: &Self) -> bool {
        self.transport != FabricTransport::Wireguard
            && other.transport == FabricTransport::Wireguard
            && self.transport_chosen < other.transport_chosen
    }

    pub fn store_client_port(&self) -> u16 {
        self.control_port.saturating_add(1)
    }

    pub fn store_raft_peer_port(&self) -> u16 {
        self.control_port.saturating_add(2)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub version: u32,
    /// The host's number, from which its MAC and its next hops in all routers are derived.
    pub number: u16,
    /// The digest of the host's public key, which identifies the host.
    pub key: HexBytes32,
    /// Whether the host is a manager, which holds the CA's key and accepts join requests.
    pub manager: bool,
    /// The ID of the store's Raft member on this host, if the host runs a member.
    pub member: Option<u64>,
}

/// A host's tunnel endpoint (VTEP), and other facts that the host publishes about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VtepRecord {
    pub version: u32,
    /// The address at which other hosts reach this host.
    pub address: IpAddr,
    /// The MTU of the host's paths to other hosts. Between two hosts, the lower MTU applies.
    pub mtu: u32,
    /// The host's WireGuard public key, if the transport is WireGuard.
    pub wireguard: Option<HexBytes32>,
    /// Whether the host is behind NAT, so that only the host itself can initiate connections.
    pub behind_nat: bool,
    /// Whether the host requests not to be a manager, because it is about to leave the fabric.
    pub leaving: bool,
    /// Whether the store's Raft member on this host keeps exiting, or cannot keep up.
    pub member_fails: bool,
    /// The subnets of the host's interfaces, which are never chosen automatically for a network.
    pub subnets: Vec<IpNetwork>,
    /// The addresses of the host's interfaces, at which tenants can reach only published ports.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub addresses: Vec<IpAddr>,
    /// The digest of the CA that the host trusts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<HexBytes32>,
    /// The host's WireGuard UDP port, if the transport is WireGuard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The host's address in its LAN, if NAT translates that address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local: Option<IpAddr>,
    /// For a host behind NAT, the numbers of the hosts that answer its pings, among the relays and
    /// the hosts in its LAN. A relay is a host that is not behind NAT, and that forwards traffic
    /// between hosts that are.
    #[serde(rename = "hears", default, skip_serializing_if = "BTreeSet::is_empty")]
    pub reachable_hosts: BTreeSet<u16>,
}

/// A token with which hosts can join the fabric. The record's key contains the digest of the
/// token's secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenRecord {
    pub version: u32,
    /// When the token expires, in seconds since 1970.
    pub expires: u64,
    /// How many more hosts may join with this token. `None` means no limit.
    pub uses: Option<u32>,
}

/// The most recent `fabric backup`. The managers' daily backups do not count, because they stay on
/// the managers' disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBackupRecord {
    pub version: u32,
    /// When the backup was taken, in seconds since 1970.
    pub at: u64,
    /// The digest of the backup's CA. No host accepts the backup once that CA is replaced.
    pub ca: HexBytes32,
}

pub fn read_fabric_record(kv: &dyn Kv) -> Result<Option<FabricRecord>> {
    get_and_decode_by_key(kv, &keys::fabric_settings_key())
}

pub fn get_and_decode_by_key<T: DeserializeOwned>(kv: &dyn Kv, key: &[u8]) -> Result<Option<T>> {
    kv.get(key)?.map(|pair| decode(key, &pair.value)).transpose()
}

/// Returns the readable join tokens, each with the digest of its secret.
pub fn list_join_tokens(kv: &dyn Kv) -> Result<Vec<(HexBytes32, JoinTokenRecord)>> {
    // The host name is `""` because tokens belong to no host.
    Registry::new(kv, "")
        .list_readable_records(&keys::join_tokens_prefix(), keys::parse_join_token_digest)
}

/// The hosts of a fabric by name. A host whose records cannot be read is omitted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FabricHosts(pub BTreeMap<String, (NodeRecord, VtepRecord)>);

impl FabricHosts {
    pub fn read(kv: &dyn Kv) -> Result<Self> {
        let pairs = kv.get_prefix(&keys::fabric_prefix())?;
        Ok(Self::from_key_values(pairs.iter().map(|pair| (&pair.key[..], &pair.value))))
    }

    /// Builds the host list from the pairs under [`keys::fabric_prefix`]. The pairs must be in key
    /// order, so that each node record precedes its VTEP record.
    pub fn from_key_values<'k>(pairs: impl Iterator<Item = (&'k [u8], impl AsRef<[u8]>)>) -> Self {
        let mut nodes = BTreeMap::new();
        let mut hosts = BTreeMap::new();

        for (key, value) in pairs {
            let Some((kind, host)) = keys::parse_kind_and_host_from_fabric_key(key) else {
                continue;
            };

            if kind == keys::NODES_KEY_PART {
                if let Ok(node) = decode(key, value.as_ref()) {
                    nodes.insert(host, node);
                }
            } else if kind == keys::VTEPS_KEY_PART {
                let node = nodes.remove(&host);
                if let (Some(node), Ok(vtep)) = (node, decode(key, value.as_ref())) {
                    hosts.insert(host, (node, vtep));
                }
            }
        }

        Self(hosts)
    }

    pub fn find_host_by_public_key_digest(&self, key: HexBytes32) -> Option<(&str, &NodeRecord)> {
        self.0
            .iter()
            .map(|(name, (node, _))| (name.as_str(), node))
            .find(|(_, node)| node.key == key)
    }

    pub fn managers(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|(_, (node, _))| node.manager).map(|(name, _)| name.as_str())
    }
}
