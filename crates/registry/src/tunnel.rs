//! The tunnels of a host: their records, and the store's part of making and removing them.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use md5::{Digest, Md5};
use serde::{Deserialize, Serialize};

use crate::guarded_write::{DiskSyncMode, RecordGuard};
use crate::host_address::{HostAddress, HostLinkId, HostLinkKind};
use crate::keyed_record::{KeyedRecord, decode_and_verify_key, host_address_diff_ops};
use crate::lifecycle::{RecordLifecycle, RecordState};
use crate::record::{encode, format_owner_mark};
use crate::sharing::SharedObjectOwnership;
use crate::{Registry, keys};
use netpipe_base::{Error, Result};
use netpipe_spec::{
    IfName, Mac, OvsdbRemote, PortVlans, StoreId, TopologyName, TunnelEncapParams, TunnelKind,
    VlanEdits, VlanId,
};
use netpipe_store::{KeyValue, Op, Txn};

/// The text between host and name in a tunnel's mark. No attachment's mark has it: those end with a
/// slash and the name of an interface.
const OWNER_MARK_INFIX: &str = "tunnel:";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelRecord {
    pub version: u32,
    pub host: String,
    pub name: IfName,
    pub state: RecordState,
    pub boot_id: String,
    /// The cookie of the host's own namespace; zero if not known.
    #[serde(default)]
    pub host_cookie: u64,
    pub store: StoreId,
    #[serde(flatten)]
    #[serde(rename = "wire")]
    pub encap: TunnelEncapParams,
    /// The local address that netpipe chose at first, if none was given: the tunnel then follows the
    /// host's address. Earlier releases did not record this, and their tunnels keep theirs.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub chosen_local: Option<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub dev: Option<IfName>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub mac: Option<Mac>,
    pub mtu: u32,
    /// Its first MTU, if a VLAN tag or a further peer has lowered that.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub asked_mtu: Option<u32>,
    /// Whether GRE packets that are too large for the path are fragmented, and not dropped.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub fragments: bool,
    /// Whether it consists of ports of Open vSwitch, and not of links.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub ovs: bool,
    /// That switch's database, if the command has named one.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub ovs_db: Option<OvsdbRemote>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub bridge: Option<IfName>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub vlan: Option<VlanId>,
    #[serde(skip_serializing_if = "VlanEdits::is_empty", default)]
    pub vlans: VlanEdits,
    /// That bridge's MTU before it was lowered to the tunnel's.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub bridge_mtu: Option<u32>,
    #[serde(default)]
    pub addresses: Vec<IpNetwork>,
    #[serde(default)]
    pub routes: Vec<IpNetwork>,
    #[serde(default)]
    pub peers: Vec<IpAddr>,
    /// Whether it is being removed: a crash then leaves it to be finished.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub removing: bool,
    /// The tunnel's earlier settings while it is being changed. After a crash, they tell what is left to remove.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub replaces: Option<Box<Self>>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub topology: Option<TopologyName>,
    #[serde(skip_serializing_if = "SharedObjectOwnership::is_empty", default)]
    pub sharing: SharedObjectOwnership,
}

impl TunnelRecord {
    /// The other ends: hosts, or a multicast group.
    pub fn remotes(&self) -> impl Iterator<Item = IpAddr> {
        self.encap.remote.iter().chain(&self.peers).copied()
    }

    pub fn has_remote(&self, host: IpAddr) -> bool {
        self.remotes().any(|known| known == host)
    }

    /// Whether it has a bridge port for each of several hosts. Those ports are isolated from each other,
    /// so no frame circles. The kernel's VXLAN reaches all hosts by one port.
    pub fn is_mesh(&self) -> bool {
        !self.peers.is_empty() && (self.ovs || self.encap.kind != TunnelKind::Vxlan)
    }

    /// Each of its links or ports, as a tunnel of its own. The first has the tunnel's name.
    pub fn per_link_records(&self) -> Vec<Self> {
        let mut first = self.clone();
        if !self.is_mesh() {
            return vec![first];
        }
        first.peers.clear();
        let further = self.peers.iter().filter_map(|peer| {
            let mut link = first.clone();
            link.name = peer_link_name(self.name.as_str(), *peer).parse().ok()?;
            link.encap.remote = Some(*peer);
            link.mac = self.mac.map(|mac| {
                let seed = format!("{mac} {peer}");
                if mac.has_bridge_port_prefix() {
                    Mac::from_seed_for_bridge_port(seed.as_bytes())
                } else {
                    Mac::from_seed(seed.as_bytes())
                }
            });
            Some(link)
        });
        [first.clone()].into_iter().chain(further).collect()
    }

    /// This record, and the one that it replaces during a change.
    pub fn current_and_replaced(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.replaces.as_deref())
    }

    pub fn has_link(&self, name: &str) -> bool {
        self.per_link_records()
            .iter()
            .any(|link| link.name.as_str() == name)
    }

    /// The recorded VLANs of its ports, on a bridge with the usual default VLAN.
    pub fn port_vlans(&self) -> Option<PortVlans> {
        let default = Some(VlanId::DEFAULT);
        let edited = || {
            self.vlans
                .applied_to(PortVlans::from_default_pvid(default), default)
        };
        self.vlan
            .map(PortVlans::for_access_port)
            .or_else(|| (!self.vlans.is_empty()).then(edited))
    }

    pub fn owner_id(&self) -> String {
        format!("{}/{OWNER_MARK_INFIX}{}", self.host, self.name)
    }

    pub fn owner_mark(&self) -> String {
        format_owner_mark(Some(self.store), &self.owner_id())
    }

    /// The group that its link is made in, and leaves when it is marked: what proves before
    /// whose it is. The kernel takes no alias in the message that makes a link
    /// (`rtnl_create_link` in net/core/rtnetlink.c), and layer 3 tunnels have no MAC to choose.
    pub fn creation_group(&self) -> u32 {
        let digest = Md5::digest(self.owner_mark().as_bytes());
        // Away from the groups of `link::find_unused_group`, which are deleted as a whole.
        0x6e74_0000 | u32::from(u16::from_ne_bytes([digest[0], digest[1]]))
    }

    /// The life cycle in its fields, as for ports and routes.
    pub fn as_lifecycle(&self) -> RecordLifecycle {
        RecordLifecycle {
            state: self.state,
            leaving: self.removing,
            restoring: false,
            boot_id: self.boot_id.clone(),
            host_cookie: self.host_cookie,
        }
    }

    pub fn state_label(&self) -> &'static str {
        self.as_lifecycle().phase().label("removing")
    }

    pub fn is_unfinished(&self) -> bool {
        !self.as_lifecycle().is_active()
    }
}

impl KeyedRecord for TunnelRecord {
    fn key(&self) -> Vec<u8> {
        keys::tunnel_key(&self.host, &self.name)
    }

    fn host_addresses(&self) -> Vec<HostAddress> {
        let holder = HostLinkId::new(&self.host, HostLinkKind::Tunnel, &self.name);
        holder.to_host_addresses(self.addresses.iter().copied())
    }
}

/// The name of a mesh's link to one of its peers.
pub fn peer_link_name(tunnel: &str, peer: IpAddr) -> String {
    let digest = format!("{:x}", Md5::digest(format!("{tunnel} {peer}")));
    format!("{}-{digest:.6}", &tunnel[..tunnel.floor_char_boundary(8)])
}

/// The tunnel that the rest of a mark, behind the host, names.
pub fn parse_name_from_mark(owner: &str) -> Option<&str> {
    owner
        .strip_prefix(OWNER_MARK_INFIX)
        .filter(|name| !name.contains('/'))
}

/// Whether a mark is a tunnel's, of any host and store: no interface has such a name.
pub fn is_tunnel_mark(mark: &str) -> bool {
    mark.rsplit('/')
        .next()
        .and_then(parse_name_from_mark)
        .is_some()
}

impl Registry<'_> {
    /// The tunnels of this host, each that cannot be read with its name for itself.
    pub fn tunnel_record_results(&self) -> Result<Vec<Result<TunnelRecord, (String, Error)>>> {
        let prefix = keys::one_host_tunnels_prefix(self.host);
        let named = |pair: &KeyValue| {
            let name = pair.key.get(prefix.len()..).unwrap_or_default();
            String::from_utf8_lossy(name).into_owned()
        };
        let pairs = self.kv.get_prefix(&prefix)?;
        let each = pairs.iter();
        let each =
            each.map(|pair| decode_and_verify_key(pair).map_err(|error| (named(pair), error)));
        Ok(each.collect())
    }

    pub fn tunnels(&self) -> Result<Vec<TunnelRecord>> {
        Ok(self
            .tunnel_record_results()?
            .into_iter()
            .flatten()
            .collect())
    }

    /// The readable tunnels of every host of the store.
    pub fn tunnels_of_all_hosts(&self) -> Result<Vec<TunnelRecord>> {
        let pairs = self.kv.get_prefix(&keys::all_hosts_tunnels_prefix())?;
        Ok(pairs
            .iter()
            .filter_map(|pair| decode_and_verify_key(pair).ok())
            .collect())
    }

    pub fn tunnel(&self, name: &IfName) -> Result<Option<TunnelRecord>> {
        self.get_record(&keys::tunnel_key(self.host, name))
    }

    /// Forgets a tunnel; the caller holds its lock and the bridge's. Another one that found the
    /// bridge's MTU as this one had lowered it inherits what the MTU was before.
    pub fn delete_tunnel(&self, record: &TunnelRecord) -> Result<()> {
        let heir = |other: &TunnelRecord| {
            other.name != record.name
                && other.bridge == record.bridge
                // One that had nothing to lower found it lowered already.
                && other.bridge_mtu.is_none_or(|mtu| mtu == record.mtu)
        };
        let others = match record.bridge_mtu {
            Some(_) => self.tunnels()?,
            None => Vec::new(),
        };
        let heirs = others.into_iter().filter(heir);
        let mut txn = Txn::unconditional([Op::delete(record.key())]);
        let mut read = Vec::new();
        if let Some(other) = heirs.max_by_key(|other| other.bridge_mtu) {
            read.push(RecordGuard::new(other.key(), &other)?);
            let after = TunnelRecord {
                bridge_mtu: record.bridge_mtu,
                ..other
            };
            txn.success.push(Op::put(after.key(), encode(&after)?));
        }
        self.commit_with_address_ops(
            &read,
            txn,
            host_address_diff_ops(Some(record), None)?,
            DiskSyncMode::Now,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::parse_name_from_mark;

    #[test]
    fn a_mark_of_a_tunnel_is_no_attachments() {
        assert_eq!(parse_name_from_mark("tunnel:gre1"), Some("gre1"));
        assert_eq!(parse_name_from_mark("tunnel:web/eth1"), None);
        assert_eq!(parse_name_from_mark("web/eth1"), None);
    }
}
