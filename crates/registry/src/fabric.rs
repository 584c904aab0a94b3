//! The records of a fabric. Managers write all but the VTEPs, which each host writes for itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::record::decode;
use crate::{Registry, keys};
use netpipe_base::{Error, Result};
use netpipe_spec::{
    FabricTransport, HexBytes32, NetworkName, ServiceName, escape_and_truncate, join_with_commas,
};
use netpipe_store::Kv;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FabricRecord {
    pub version: u32,
    /// The digest of its first CA's certificate, which tells it from all other fabrics.
    pub id: HexBytes32,
    pub transport: FabricTransport,
    /// The transport's UDP port; none for GRE.
    pub port: Option<u16>,
    /// The TCP port of the controllers. Members take the next two, for clients and for each other.
    pub control_port: u16,
    /// The addresses of the managers; where the fabric has members, of those that vote.
    pub managers: Vec<IpAddr>,
    /// It rises with each change of `managers`, which hosts may also hear of outside the store. Its upper half is
    /// the [epoch](Self::epoch).
    pub generation: u64,
}

impl FabricRecord {
    /// The time at which the store was last recovered or restored, in seconds since 1970; 0 for the first store. It is
    /// a part of the generation, so that earlier releases follow and keep it.
    pub fn epoch(&self) -> u64 {
        self.generation >> 32
    }

    /// Makes the member at this address the only voter of a store that supersedes all earlier ones.
    pub fn begin_epoch(&mut self, voter: IpAddr, now: u64) {
        self.generation = now.max(self.epoch() + 1) << 32;
        self.managers = vec![voter];
    }

    pub fn client_port(&self) -> u16 {
        self.control_port.saturating_add(1)
    }

    pub fn peer_port(&self) -> u16 {
        self.control_port.saturating_add(2)
    }
}

/// A host's place in the fabric.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub version: u32,
    /// Its MAC and its next hops in all routers follow from this.
    pub number: u16,
    /// The digest of its public key, by which it is known.
    pub key: HexBytes32,
    /// Whether it has the CA's key, and takes joins.
    pub manager: bool,
    /// The id of its member of the store.
    pub member: Option<u64>,
}

/// Where a host's tunnels end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VtepRecord {
    pub version: u32,
    /// The address at which the others reach it.
    pub address: IpAddr,
    /// The MTU of its paths. Between two hosts the lower one counts.
    pub mtu: u32,
    /// Its public key, if the transport is WireGuard.
    pub wireguard: Option<HexBytes32>,
    /// Whether it shares its address, so that only it can begin a connection.
    pub behind_nat: bool,
    /// Whether it asks to be no manager, because it is about to leave.
    pub leaving: bool,
    /// Whether its member of the store ends again and again, or cannot keep up.
    pub member_fails: bool,
    /// The subnets of its interfaces, which no network is given unasked.
    pub subnets: Vec<IpNetwork>,
    /// The addresses of its interfaces, at which tenants reach only published ports.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub addresses: Vec<IpAddr>,
    /// The digest of the CA that it trusts; none if its release cannot follow a replacement of the CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<HexBytes32>,
    /// Its UDP port, if the transport is WireGuard. A release that leaves it out has the fabric's, and relays nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Its address in its LAN, if NAT translates that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local: Option<IpAddr>,
    /// If it is behind NAT, the numbers of the relays and of the hosts in its LAN that answer its pings.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub hears: BTreeSet<u16>,
}

impl VtepRecord {
    /// Whether the host's release knows access lists. They came in the same release as [`Self::ca`].
    pub fn supports_access_lists(&self) -> bool {
        self.ca.is_some()
    }
}

/// A token. Its key has the digest of the secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenRecord {
    pub version: u32,
    /// Seconds since 1970.
    pub expires: u64,
    /// How many more hosts it admits; none for any number.
    pub uses: Option<u32>,
}

/// The last `fabric backup`. The managers' daily backups do not count, because they stay on the managers' disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBackupRecord {
    pub version: u32,
    /// Seconds since 1970.
    pub at: u64,
    /// The digest of the backup's CA. No host accepts the backup once that CA is replaced.
    pub ca: HexBytes32,
}

pub fn read_fabric_record(kv: &dyn Kv) -> Result<Option<FabricRecord>> {
    get_and_decode_by_key(kv, &keys::fabric_settings_key())
}

pub fn get_and_decode_by_key<T: DeserializeOwned>(kv: &dyn Kv, key: &[u8]) -> Result<Option<T>> {
    kv.get(key)?
        .map(|pair| decode(key, &pair.value))
        .transpose()
}

/// The readable tokens, by the digests of their secrets.
pub fn list_join_tokens(kv: &dyn Kv) -> Result<Vec<(HexBytes32, JoinTokenRecord)>> {
    Registry::new(kv, "")
        .list_readable_records(&keys::join_tokens_prefix(), keys::parse_join_token_digest)
}

/// The hosts of a fabric by their names. A record that cannot be read is left out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FabricHosts(pub BTreeMap<String, (NodeRecord, VtepRecord)>);

impl FabricHosts {
    pub fn read(kv: &dyn Kv) -> Result<Self> {
        let all = kv.get_prefix(&keys::fabric_prefix())?;
        Ok(Self::from_key_values(
            all.iter().map(|it| (&it.key[..], &it.value)),
        ))
    }

    /// From the keys behind [`keys::fabric_prefix`], in their order.
    pub fn from_key_values<'k>(pairs: impl Iterator<Item = (&'k [u8], impl AsRef<[u8]>)>) -> Self {
        let mut nodes = BTreeMap::new();
        let mut all = BTreeMap::new();
        for (key, value) in pairs {
            match keys::parse_node_or_vtep(key) {
                Some((kind, host)) if kind == keys::NODES_KEY_PART => {
                    nodes.extend(decode(key, value.as_ref()).map(|node| (host, node)));
                }
                Some((kind, host)) if kind == keys::VTEPS_KEY_PART => {
                    let both = nodes.remove(&host).zip(decode(key, value.as_ref()).ok());
                    all.extend(both.map(|both| (host, both)));
                }
                _ => {}
            }
        }
        Self(all)
    }

    /// The host that has this key.
    pub fn find_by_key_digest(&self, key: HexBytes32) -> Option<(&str, &NodeRecord)> {
        let mut all = self.0.iter().map(|(name, (node, _))| (name.as_str(), node));
        all.find(|(_, node)| node.key == key)
    }

    /// The hosts of release 0.2.0, which knows neither access lists nor services, and cannot follow a new CA.
    pub fn hosts_on_old_release(&self) -> Vec<String> {
        let all = self
            .0
            .iter()
            .filter(|(_, (_, vtep))| !vtep.supports_access_lists());
        all.map(|(name, _)| name.clone()).collect()
    }

    /// Refuses a fabric that has both a network with default lists or an exit, and these `older` hosts. Release 0.2.0 cannot
    /// read such a network. It would give the tenant's number, and so its VNI, to a new tenant, and after a boot
    /// its Docker driver would start no container of any network.
    pub fn require_access_list_support(older: &[String], network: &NetworkName) -> Result<()> {
        if older.is_empty() {
            return Ok(());
        }
        let hosts = join_with_commas(
            older
                .iter()
                .map(|host| format!("`{}`", escape_and_truncate(host))),
        );
        Err(Error::conflict(format!(
            "network `{network}` can have neither default access lists nor an exit: an earlier release \
             of netpipe runs on {hosts}"
        ))
        .with_hint(format!(
            "upgrade netpipe on {hosts}, or leave them out; containers may still have their own lists"
        )))
    }

    /// Refuses a fabric that has both a service and these `older` hosts, whose routers would not know its address.
    pub fn require_service_support(older: &[String], service: &ServiceName) -> Result<()> {
        if older.is_empty() {
            return Ok(());
        }
        let hosts = join_with_commas(
            older
                .iter()
                .map(|host| format!("`{}`", escape_and_truncate(host))),
        );
        Err(Error::conflict(format!(
            "service `{service}` cannot work on all hosts: an earlier release of netpipe runs on {hosts}"
        ))
        .with_hint(format!("upgrade netpipe on {hosts}")))
    }

    pub fn managers(&self) -> impl Iterator<Item = &str> {
        let all = self.0.iter().filter(|(_, (node, _))| node.manager);
        all.map(|(name, _)| name.as_str())
    }
}
