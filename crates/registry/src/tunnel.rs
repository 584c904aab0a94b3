//! What netpipe remembers about a tunnel from `netpipe tunnel add`, so that it can recreate or
//! remove it.
//!
//! One record can stand for several links: a GRE link reaches just one host, so a mesh has one bridge port
//! for each. A tunnel's owner mark is `netpipe:STORE/HOST/tunnel:NAME`, whereas an attachment's is
//! `netpipe:STORE/HOST/TARGET/IFNAME`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::rc::Rc;

use ipnetwork::IpNetwork;
use md5::{Digest, Md5};
use serde::{Deserialize, Serialize};

use crate::guarded_write::{DiskSyncMode, RecordUnchangedCondition};
use crate::host_address::{HostAddress, HostLinkId, HostLinkKind};
use crate::keyed_record::{KeyedRecord, decode_and_verify_key, host_address_diff_ops};
use crate::lifecycle::{RecordLifecycle, RecordState};
use crate::record::{RECORD_VERSION, VERSION_OF_WAITING_TUNNEL, encode, format_owner_mark};
use crate::sharing::SharedObjectOwnership;
use crate::{Registry, keys};
use netpipe_base::{Error, Result};
use netpipe_spec::{
    IfName, Mac, OvsdbRemote, PortVlans, StoreId, TopologyName, TunnelEncapParams, TunnelHost,
    TunnelKind, VlanEdits, VlanId,
};
use netpipe_store::{KeyValue, Op, Txn};

/// The text before the tunnel's name in its owner mark.
const OWNER_MARK_INFIX: &str = "tunnel:";

/// The upper half of every `interface_group_marking_new_link`. It stays clear of the groups that
/// `link::find_unused_interface_group_id` picks, whose links are deleted all at once.
const CREATION_GROUP_BASE: u32 = 0x6e74_0000;

/// The most bytes of a tunnel's name that are kept in the name of its link to a peer. With `-` and
/// six hex digits, that makes the 15 bytes that Linux allows.
const PEER_LINK_PREFIX_BYTES: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelRecord {
    pub version: u32,
    pub host: String,
    pub name: IfName,
    pub state: RecordState,
    pub boot_id: String,
    /// The cookie of the host's network namespace. Zero if unknown.
    #[serde(default)]
    pub host_cookie: u64,
    /// The store ID in the tunnel's owner mark.
    pub store: StoreId,
    #[serde(flatten)]
    #[serde(rename = "wire")]
    pub encap: TunnelEncapParams,
    /// The local address that netpipe chose initially, if the user gave no `--local`. Such a tunnel
    /// follows changes of the host's address. Any other keeps its address.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub chosen_local: Option<IpAddr>,
    /// The interface through which the outer packets leave. `None` if the routing table decides.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub dev: Option<IfName>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub mac: Option<Mac>,
    /// The largest packet that the tunnel is meant to carry.
    pub mtu: u32,
    /// Whether the user chose the MTU. `None` in an old record, whose tunnel keeps its MTU.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub own_mtu: Option<bool>,
    /// The MTU of the tunnel's link, if `mtu` would lower a bridge that must keep its own.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub least_port_mtu: Option<u32>,
    /// The tunnel's original MTU, if a VLAN tag or an additional peer has since lowered `mtu`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub asked_mtu: Option<u32>,
    /// Whether GRE packets that exceed the path MTU are fragmented instead of dropped.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub fragments: bool,
    /// Whether the tunnel consists of Open vSwitch ports instead of kernel links.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub ovs: bool,
    /// The address of the Open vSwitch database, if the command specified it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub ovs_db: Option<OvsdbRemote>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub bridge: Option<IfName>,
    /// The access VLAN of the tunnel's bridge port.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub vlan: Option<VlanId>,
    /// The changes to the VLANs of the tunnel's bridge port, such as those for a trunk.
    #[serde(skip_serializing_if = "VlanEdits::is_empty", default)]
    pub vlans: VlanEdits,
    /// The bridge's MTU before it was lowered to the tunnel's MTU. `None` if this tunnel did not
    /// lower it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub bridge_mtu: Option<u32>,
    #[serde(default)]
    pub addresses: Vec<IpNetwork>,
    #[serde(default)]
    pub routes: Vec<IpNetwork>,
    /// The remote hosts in addition to `encap.remote`.
    #[serde(default)]
    pub peers: Vec<IpAddr>,
    /// The hosts of the shared store that are remote hosts, or that will be when they return.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub hosts: Vec<TunnelHost>,
    /// How the tunnel reaches its remote hosts. Empty in an old record.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub paths: Vec<PeerPath>,
    /// Whether the tunnel is being removed. After a crash, the removal is finished.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub removing: bool,
    /// The tunnel's previous settings during a change. After a crash, these settings show what
    /// remains to be removed.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub replaces: Option<Box<Self>>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub topology: Option<TopologyName>,
    #[serde(skip_serializing_if = "SharedObjectOwnership::is_empty", default)]
    pub sharing: SharedObjectOwnership,
}

/// The only interfaces through which a tunnel's packets may leave for one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerPath {
    pub peer: IpAddr,
    /// One for each next hop of the route. An empty set allows every interface.
    #[serde(skip_serializing_if = "BTreeSet::is_empty", default)]
    pub links: BTreeSet<String>,
    /// The address of one of `links` from which the tunnel sends, by which a renamed interface is recognised.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub address: Option<IpAddr>,
}

impl PeerPath {
    pub fn is_unbound(&self) -> bool {
        self.links.is_empty()
    }

    pub fn allows(&self, link: &str) -> bool {
        self.is_unbound() || self.links.contains(link)
    }
}

impl TunnelRecord {
    pub fn port_mtu(&self) -> u32 {
        self.mtu.max(self.least_port_mtu.unwrap_or(0))
    }

    /// Returns the interface to which the tunnel's link is bound. A bound VXLAN link cannot be as wide
    /// as that interface, so only `paths` keep a wider one on it.
    pub fn bound_underlay_device(&self) -> Option<&IfName> {
        let is_widened = self.encap.kind == TunnelKind::Vxlan && self.least_port_mtu.is_some();
        self.dev.as_ref().filter(|_| !is_widened)
    }

    /// Returns false for a multicast group, whose members are unknown.
    pub fn is_not_multicast_tunnel(&self) -> bool {
        !self.encap.remote.is_some_and(|ip| ip.is_multicast())
    }

    pub fn allowed_egress_path_to_peer(&self, peer: IpAddr) -> Option<&PeerPath> {
        self.paths.iter().find(|path| path.peer == peer)
    }

    /// Returns the source address of the outer packets, unless their route selects it.
    pub fn fixed_source_ip(&self) -> Option<IpAddr> {
        let is_selected_by_route = self.ovs && self.chosen_local.is_some();
        self.encap.to_kernel_form().local.filter(|_| !is_selected_by_route)
    }

    /// Returns the tunnel's remote endpoints: hosts, or a multicast group.
    pub fn remotes(&self) -> impl Iterator<Item = IpAddr> {
        self.encap.remote.iter().chain(&self.peers).copied()
    }

    pub fn has_remote(&self, host: IpAddr) -> bool {
        self.remotes().any(|remote| remote == host)
    }

    /// Returns false for a kernel VXLAN tunnel with `--local`, whose link works without a remote end.
    pub fn link_requires_remote_address(&self) -> bool {
        self.ovs || self.encap.kind != TunnelKind::Vxlan || self.chosen_local.is_some()
    }

    /// Returns whether the tunnel has no link, because all its hosts are absent.
    pub fn is_waiting_for_absent_hosts(&self) -> bool {
        self.encap.remote.is_none() && self.link_requires_remote_address() && !self.hosts.is_empty()
    }

    pub fn find_host_by_peer_address(&self, peer: IpAddr) -> Option<&TunnelHost> {
        self.hosts.iter().find(|host| host.peer() == Some(peer))
    }

    pub fn peer_hosts_marked_absent(&self) -> impl Iterator<Item = &TunnelHost> {
        self.hosts.iter().filter(|host| host.absent)
    }

    /// Adds a remote host, which replaces an absent host that had its address.
    pub fn add_remote(&mut self, address: IpAddr) {
        if self.has_remote(address) {
            return;
        }
        self.hosts.retain(|host| host.address != address);
        if self.encap.remote.is_none() && self.link_requires_remote_address() {
            self.encap.remote = Some(address);
        } else {
            self.peers.push(address);
        }
    }

    /// Notes which hosts the peers are. An absent host is added only if the record lacks it.
    pub fn add_hosts<'h>(&mut self, hosts: impl IntoIterator<Item = &'h TunnelHost>) {
        for host in hosts {
            self.hosts.retain(|old| old.name != host.name || !old.absent || host.absent);
            let is_known = |old: &TunnelHost| {
                old.name == host.name && (host.absent || old.address == host.address)
            };
            if !self.hosts.iter().any(is_known) {
                self.hosts.push(host.clone());
            }
        }
    }

    /// Forgets the hosts whose peer is gone, and sets the version. Call this after changing the peers.
    pub fn prune_hosts_and_set_record_version(&mut self) {
        let remotes = BTreeSet::from_iter(self.remotes());
        self.hosts.retain(|host| host.absent || remotes.contains(&host.address));
        self.version = if self.is_waiting_for_absent_hosts() {
            VERSION_OF_WAITING_TUNNEL
        } else {
            RECORD_VERSION
        };
    }

    /// Returns whether the tunnel is a mesh, which has a separate bridge port for each of several
    /// remote hosts.
    ///
    /// These ports are isolated from each other, so that frames cannot loop. A kernel VXLAN tunnel
    /// is never a mesh, because one port reaches all hosts.
    pub fn has_bridge_port_per_remote_host(&self) -> bool {
        !self.peers.is_empty() && (self.ovs || self.encap.kind != TunnelKind::Vxlan)
    }

    /// Splits the tunnel into one record per link or port. The first record has the tunnel's name.
    pub fn split_into_record_per_link(&self) -> Vec<Self> {
        if self.is_waiting_for_absent_hosts() {
            return Vec::new();
        }
        let mut first_link = self.clone();
        if !self.has_bridge_port_per_remote_host() {
            return vec![first_link];
        }

        // The first link goes to `encap.remote`. Each further host in `peers` gets a copy of that
        // link's record.
        first_link.peers.clear();
        first_link.hosts.clear();
        first_link.paths.clear();
        let peer_links =
            self.peers.iter().filter_map(|peer| first_link.build_link_record_for_peer(*peer));
        std::iter::once(first_link.clone()).chain(peer_links).collect()
    }

    /// Returns the `encap` of each of [`Self::split_into_record_per_link`], without copying the record.
    pub fn per_link_encaps(&self) -> impl Iterator<Item = TunnelEncapParams> {
        let peers = self.peers.iter().filter(|_| self.has_bridge_port_per_remote_host());
        let remotes = std::iter::once(self.encap.remote).chain(peers.copied().map(Some));
        remotes
            .filter(|_| !self.is_waiting_for_absent_hosts())
            .map(|remote| TunnelEncapParams { remote, ..self.encap.clone() })
    }

    /// Builds the record of the link to `peer`, for a tunnel that has one link per remote host. The
    /// record is a copy of `self` with its own name, remote address and MAC.
    fn build_link_record_for_peer(&self, peer: IpAddr) -> Option<Self> {
        let mut link = self.clone();
        link.name = peer_link_name(self.name.as_str(), peer).parse().ok()?;
        link.encap.remote = Some(peer);
        // Derive a MAC for this link from the tunnel's MAC and the peer's address. Keep the high
        // prefix `fe:ff` if the tunnel's MAC has it: a bridge without a MAC of its own takes the
        // lowest of its ports' MACs.
        link.mac = self.mac.map(|mac| {
            let seed = format!("{mac} {peer}");
            if mac.is_in_bridge_port_mac_range() {
                Mac::from_seed_for_bridge_port(seed.as_bytes())
            } else {
                Mac::from_seed(seed.as_bytes())
            }
        });
        Some(link)
    }

    pub fn this_and_replaced_tunnel_record(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.replaces.as_deref())
    }

    /// Returns whether `name` is one of the tunnel's links. A mesh has several, with different
    /// names.
    pub fn has_link(&self, name: &str) -> bool {
        let is_link_to = |peer: &IpAddr| peer_link_name(self.name.as_str(), *peer) == name;
        !self.is_waiting_for_absent_hosts()
            && (self.name.as_str() == name
                || (self.has_bridge_port_per_remote_host() && self.peers.iter().any(is_link_to)))
    }

    /// Returns the recorded VLANs of the tunnel's ports, assuming that the bridge's default VLAN is
    /// 1. Returns `None` if no VLANs are recorded.
    pub fn port_vlans(&self) -> Option<PortVlans> {
        // An access port has just its one VLAN. For any other port, the recorded changes are
        // applied to a port in the default VLAN.
        if let Some(vlan) = self.vlan {
            return Some(PortVlans::for_access_port(vlan));
        }
        if self.vlans.is_empty() {
            return None;
        }

        let default_pvid = Some(VlanId::DEFAULT);
        Some(self.vlans.port_vlans_with_edits_applied(
            PortVlans::from_default_pvid(default_pvid),
            default_pvid,
        ))
    }

    /// Returns the part of the owner mark that follows the store's ID, such as `h1/tunnel:wan`.
    pub fn host_and_tunnel_part_of_owner_mark(&self) -> String {
        format!("{}/{OWNER_MARK_INFIX}{}", self.host, self.name)
    }

    pub fn owner_mark(&self) -> String {
        format_owner_mark(Some(self.store), &self.host_and_tunnel_part_of_owner_mark())
    }

    /// Returns the interface group in which the tunnel's link is created.
    ///
    /// The group identifies the link as netpipe's until the link gets its alias and leaves the
    /// group. This is needed because the kernel accepts no alias in the message that creates a link
    /// (`rtnl_create_link` in `net/core/rtnetlink.c`), and layer 3 tunnels have no MAC to identify
    /// them.
    pub fn interface_group_marking_new_link(&self) -> u32 {
        let digest = Md5::digest(self.owner_mark().as_bytes());
        // The lower 16 bits come from the owner mark, so the group can be computed again from the
        // record.
        CREATION_GROUP_BASE | u32::from(u16::from_ne_bytes([digest[0], digest[1]]))
    }

    /// Returns the tunnel's state in the lifecycle form that ports and direct routes use.
    pub fn as_lifecycle(&self) -> RecordLifecycle {
        RecordLifecycle {
            state: self.state,
            leaving: self.removing,
            restoring: false,
            boot_id: self.boot_id.clone(),
            host_cookie: self.host_cookie,
        }
    }

    /// Returns the tunnel's state as shown to users: `active`, `waiting`, `pending` or `removing`.
    pub fn state_label(&self) -> &'static str {
        if self.is_waiting_for_absent_hosts() && !self.is_unfinished() {
            return "waiting";
        }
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
        let link_id = HostLinkId::new(&self.host, HostLinkKind::Tunnel, &self.name);
        link_id.pair_ips_with_owning_link(self.addresses.iter().copied())
    }
}

/// Returns the name of the link to `peer`, for a tunnel that has one link per remote host.
pub fn peer_link_name(tunnel: &str, peer: IpAddr) -> String {
    let digest = Md5::digest(format!("{tunnel} {peer}"));
    let prefix = &tunnel[..tunnel.floor_char_boundary(PEER_LINK_PREFIX_BYTES)];
    format!("{prefix}-{}", hex::encode(&digest[..3]))
}

/// Extracts the tunnel's name from the part of an owner mark that follows the host.
pub fn parse_tunnel_name_from_owner_mark(mark_after_host: &str) -> Option<&str> {
    mark_after_host
        .strip_prefix(OWNER_MARK_INFIX)
        // A slash would mean an attachment's `<TARGET>/<IFNAME>`, whose target merely starts with
        // `tunnel:`.
        .filter(|name| !name.contains('/'))
}

/// Returns whether an owner mark is a tunnel's, from any host and store. No interface name contains
/// the colon of `tunnel:`, so attachment marks never match.
pub fn is_tunnel_owner_mark(mark: &str) -> bool {
    mark.rsplit('/').next().and_then(parse_tunnel_name_from_owner_mark).is_some()
}

impl Registry<'_> {
    /// Returns this host's tunnels. Each unreadable record yields a separate error, with the
    /// tunnel's name.
    pub fn list_tunnels_with_decode_errors(
        &self,
    ) -> Result<Vec<Result<TunnelRecord, (String, Error)>>> {
        let prefix = keys::one_host_tunnels_prefix(self.host);
        let name_in_key = |pair: &KeyValue| {
            let name = pair.key.get(prefix.len()..).unwrap_or_default();
            String::from_utf8_lossy(name).into_owned()
        };

        let pairs = self.kv.get_prefix(&prefix)?;
        Ok(pairs
            .iter()
            .map(|pair| decode_and_verify_key(pair).map_err(|error| (name_in_key(pair), error)))
            .collect())
    }

    /// Returns this host's tunnels, skipping unreadable records.
    pub fn tunnels(&self) -> Result<Vec<TunnelRecord>> {
        self.cached_tunnel_records().map(Rc::unwrap_or_clone)
    }

    /// Works like [`Registry::tunnels`], but does not copy a snapshot's records.
    pub fn cached_tunnel_records(&self) -> Result<Rc<Vec<TunnelRecord>>> {
        self.decode_once("tunnel records", || {
            Ok(self.list_tunnels_with_decode_errors()?.into_iter().flatten().collect())
        })
    }

    /// Returns the readable tunnel records of all hosts in the store.
    pub fn tunnels_of_all_hosts(&self) -> Result<Vec<TunnelRecord>> {
        let pairs = self.kv.get_prefix(&keys::every_host_tunnels_prefix())?;
        Ok(pairs.iter().filter_map(|pair| decode_and_verify_key(pair).ok()).collect())
    }

    pub fn tunnel(&self, name: &IfName) -> Result<Option<TunnelRecord>> {
        self.get_record(&keys::tunnel_key(self.host, name))
    }

    /// Deletes a tunnel's record. The caller must hold the locks of the tunnel and its bridge.
    ///
    /// If this tunnel lowered the bridge's MTU, the saved original MTU passes to another tunnel on
    /// the bridge, if `find_tunnel_to_keep_saved_bridge_mtu` finds one.
    pub fn delete_tunnel(&self, record: &TunnelRecord) -> Result<()> {
        let mut txn = Txn::unconditional([Op::delete(record.key())]);
        let mut guards = Vec::new();
        // The *heir* is the tunnel that takes over the saved MTU. Its record changes in the same
        // transaction.
        if let Some(heir) = self.find_tunnel_to_keep_saved_bridge_mtu(record)? {
            guards.push(RecordUnchangedCondition::new(heir.key(), &heir)?);
            let updated_heir = TunnelRecord { bridge_mtu: record.bridge_mtu, ..heir };
            txn.success.push(Op::put(updated_heir.key(), encode(&updated_heir)?));
        }

        self.commit_record_with_address_entries(
            &guards,
            txn,
            // Going from `record` to no record (`None`) deletes the entries of the tunnel's
            // addresses.
            host_address_diff_ops(Some(record), None)?,
            DiskSyncMode::Now,
        )
    }

    /// Returns another tunnel on the same bridge that can take over the bridge's original MTU
    /// (`bridge_mtu`) from `record`, if `record` has saved one.
    fn find_tunnel_to_keep_saved_bridge_mtu(
        &self,
        record: &TunnelRecord,
    ) -> Result<Option<TunnelRecord>> {
        if record.bridge_mtu.is_none() {
            return Ok(None);
        }

        // Another tunnel qualifies if it lowered the bridge's MTU further from `record`'s MTU, or
        // did not lower it at all. The first kind is preferred, as `Some` is greater than `None`.
        Ok(self
            .tunnels()?
            .into_iter()
            .filter(|other| other.name != record.name && other.bridge == record.bridge)
            .filter(|other| other.bridge_mtu.is_none_or(|mtu| mtu == record.mtu))
            .max_by_key(|other| other.bridge_mtu))
    }
}

#[cfg(test)]
mod tests {
    use super::parse_tunnel_name_from_owner_mark;

    #[test]
    fn an_attachments_mark_is_not_parsed_as_a_tunnels() {
        assert_eq!(parse_tunnel_name_from_owner_mark("tunnel:gre1"), Some("gre1"));
        assert_eq!(parse_tunnel_name_from_owner_mark("tunnel:web/eth1"), None);
        assert_eq!(parse_tunnel_name_from_owner_mark("web/eth1"), None);
    }
}
