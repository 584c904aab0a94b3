//! The record fields for a veth pair between two targets, and for a NIC that has moved into a
//! target.
//!
//! A veth pair has one record, which belongs to one end; `attachment_seen_from_veth_peer` turns it around. A moved NIC
//! loses its addresses and routes, which `OriginalNicState` saves. Its old name also goes into its
//! alias, after the owner mark, as in `netpipe:… was eth1`.

use std::path::PathBuf;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::lease::AttachmentDhcpRecord;
use crate::record::{
    AttachmentId, AttachmentRecord, MAX_OWNER_MARK_BYTES, SavedNetnsSettings, truncate_with_digest,
};
use crate::stored_format;
use netpipe_spec::{IfName, LinkKind, Mac, OWNER_MARK_PREFIX, Sysctl, Target, TrafficShape};
use netpipe_sys::link::Link;
use netpipe_sys::raw_ip_config::{RawAddress, RawRoute, StaticNeighbour};

/// The other end of a veth pair between two targets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VethPeerRecord {
    pub target: Target,
    pub ifname: IfName,
    pub mac: Mac,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub container: Option<String>,
    /// The network namespace of the peer's container, if netpipe does not query that container's
    /// engine.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub sandbox: Option<Target>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub engine: Option<String>,
    /// The path at which the peer's engine stores its containers' metadata.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub described_in: Option<PathBuf>,
    pub netns_cookie: u64,
    #[serde(default)]
    pub addresses: Vec<IpNetwork>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub shape: Option<TrafficShape>,
    /// The sysctls that the attachment changed in the peer's namespace, with their previous values.
    #[serde(
        skip_serializing_if = "Vec::is_empty",
        default,
        deserialize_with = "stored_format::deserialize_raw_sysctls"
    )]
    pub saved: Vec<Sysctl>,
}

impl VethPeerRecord {
    pub fn attachment_id(&self, host: &str) -> AttachmentId {
        AttachmentId {
            host: host.to_owned(),
            target: self.target.clone(),
            ifname: self.ifname.clone(),
        }
    }
}

/// The state of a host NIC before it moved into a target. This state is restored when the NIC
/// returns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginalNicState {
    #[serde(skip_serializing_if = "String::is_empty", default)]
    pub alias: String,
    /// The link kind, if the NIC is virtual. When a namespace is deleted, the kernel destroys its
    /// virtual links, and moves physical links back to the host (`default_device_exit_net` in
    /// net/core/dev.c).
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub kind: Option<String>,
    pub mac: Mac,
    pub mtu: u32,
    pub up: bool,
    #[serde(default, with = "stored_format")]
    pub addresses: Vec<RawAddress>,
    #[serde(default, with = "stored_format")]
    pub routes: Vec<RawRoute>,
    /// The NIC's routes that shared their destination and metric with other routes, in their
    /// original order.
    #[serde(
        rename = "beside",
        skip_serializing_if = "Vec::is_empty",
        default,
        with = "stored_format"
    )]
    pub tied_routes: Vec<RawRoute>,
    #[serde(skip_serializing_if = "Vec::is_empty", default, with = "stored_format")]
    pub neighbours: Vec<StaticNeighbour>,
    /// The NIC's per-interface sysctls.
    #[serde(
        skip_serializing_if = "Vec::is_empty",
        default,
        deserialize_with = "stored_format::deserialize_raw_sysctls"
    )]
    pub settings: Vec<Sysctl>,
    /// The index of the NIC's radio, if the NIC is wireless. A wireless NIC moves together with its
    /// whole radio.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub radio: Option<u32>,
}

impl OriginalNicState {
    /// Builds a `Link` that describes the NIC as it will be once it is back on the host under
    /// `name`.
    pub fn to_link(&self, name: &IfName) -> Link {
        Link {
            name: name.to_string(),
            kind: self.kind.clone(),
            mac: Some(self.mac),
            mtu: self.mtu,
            up: self.up,
            ..Link::default()
        }
    }
}

impl AttachmentRecord {
    /// For a veth pair between two targets, returns the attachment as seen from the peer's end.
    pub fn attachment_seen_from_veth_peer(&self) -> Option<Self> {
        let peer = self.peer.as_ref()?;
        let this_end = VethPeerRecord {
            target: self.owner.target.clone(),
            ifname: self.owner.ifname.clone(),
            mac: self.mac,
            container: self.container.clone(),
            sandbox: self.sandbox.clone(),
            engine: self.engine.clone(),
            described_in: self.described_in.clone(),
            netns_cookie: self.netns_cookie,
            addresses: self.addresses.clone(),
            shape: self.shape,
            saved: Vec::new(),
        };

        Some(Self {
            owner: peer.attachment_id(&self.owner.host),
            container: peer.container.clone(),
            sandbox: peer.sandbox.clone(),
            engine: peer.engine.clone(),
            described_in: peer.described_in.clone(),
            netns_cookie: peer.netns_cookie,
            mac: peer.mac,
            addresses: peer.addresses.clone(),
            shape: peer.shape,
            saved: SavedNetnsSettings { routes: Vec::new(), sysctls: peer.saved.clone() },
            peer: Some(this_end),

            // The settings that apply only to this end are cleared.
            engine_network: None,
            adding: Vec::new(),
            leasing: AttachmentDhcpRecord::default(),
            auto: false,
            gateways: Vec::new(),
            default_route: false,
            metric: None,
            routes: Vec::new(),
            iproute_edits: Default::default(),
            sysctls: Vec::new(),
            replaces: None,
            ..self.clone()
        })
    }

    /// Returns whether the attachment leaves a link on the host to clean up, even after its target
    /// has disappeared: a host veth end, or a moved NIC that returns to the host.
    pub fn has_host_side_link(&self) -> bool {
        self.kind == LinkKind::Phys || self.host_end().is_ok()
    }

    /// Returns the addresses of both ends, including leased addresses.
    pub fn addresses_of_both_link_ends(&self) -> impl Iterator<Item = &IpNetwork> {
        let peer_addresses = self.peer.iter().flat_map(|peer| &peer.addresses);
        let leased = self.leasing.addresses();
        self.addresses.iter().chain(leased).chain(peer_addresses)
    }

    /// Returns the attachment's link as shown to users. For a veth pair between two targets, that
    /// is the peer's end.
    pub fn link_name_for_display(&self) -> String {
        match (&self.peer, self.kind, &self.network) {
            (Some(peer), ..) => format!("{}:{}/{}", LinkKind::Veth, peer.target, peer.ifname),
            (_, LinkKind::Routed, Some(network)) => format!("net:{network}"),
            _ => self.link.to_string(),
        }
    }
}

/// The text between the owner mark and the original name in a moved NIC's alias.
pub const OLD_NAME_SEPARATOR: &str = " was ";

/// Builds a moved NIC's alias. `mark` is shortened if it does not fit together with the original
/// name.
pub fn format_alias_with_owner_and_old_name(mark: &str, name: &IfName) -> String {
    let suffix = format!("{OLD_NAME_SEPARATOR}{name}");
    let owner = truncate_with_digest(mark.to_owned(), MAX_OWNER_MARK_BYTES - suffix.len());
    format!("{owner}{suffix}")
}

pub fn parse_original_nic_name(alias: &str) -> Option<IfName> {
    let (_, name) = alias.strip_prefix(OWNER_MARK_PREFIX)?.rsplit_once(OLD_NAME_SEPARATOR)?;
    name.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::{format_alias_with_owner_and_old_name, parse_original_nic_name};

    #[test]
    fn the_alias_of_a_moved_nic_keeps_its_original_name() {
        let name = "eth1".parse().unwrap();
        let alias = format_alias_with_owner_and_old_name("netpipe:abc/h1/netns:blue/eth0", &name);
        assert_eq!(alias, "netpipe:abc/h1/netns:blue/eth0 was eth1");
        assert_eq!(parse_original_nic_name(&alias), Some(name.clone()));

        // A long mark is shortened to fit the kernel's limit of 254 bytes for an alias.
        let long =
            format_alias_with_owner_and_old_name(&format!("netpipe:{}", "é".repeat(200)), &name);
        assert!(long.len() <= 254);
        assert_eq!(parse_original_nic_name(&long), Some(name));

        for other in ["", "eth0 was eth1", "netpipe:abc", "netpipe:a was b/c"] {
            assert_eq!(parse_original_nic_name(other), None, "{other}");
        }
    }
}
