//! The other end in a record: the far end of a veth pair, or the NIC's state on the host.

use std::path::PathBuf;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::lease::DhcpConfigAndLeases;
use crate::record::{
    AttachmentId, AttachmentRecord, MAX_OWNER_MARK_BYTES, SavedRoutesAndSysctls,
    truncate_with_digest,
};
use crate::stored_format;
use netpipe_spec::{IfName, LinkKind, Mac, OWNER_MARK_PREFIX, Sysctl, Target, TrafficShape};
use netpipe_sys::link::Link;
use netpipe_sys::raw_ip_config::{RawAddress, RawRoute};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VethPeerRecord {
    pub target: Target,
    pub ifname: IfName,
    pub mac: Mac,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub container: Option<String>,
    /// The network namespace of a container whose engine is not asked.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub sandbox: Option<Target>,
    /// The socket of the engine that knows the container.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub engine: Option<String>,
    /// Where that engine describes its containers.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub described_in: Option<PathBuf>,
    pub netns_cookie: u64,
    #[serde(default)]
    pub addresses: Vec<IpNetwork>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub shape: Option<TrafficShape>,
    #[serde(
        skip_serializing_if = "Vec::is_empty",
        default,
        deserialize_with = "stored_format::deserialize_raw_sysctls"
    )]
    pub saved: Vec<Sysctl>,
}

impl VethPeerRecord {
    /// Its owner in the records of that host.
    pub fn attachment_id(&self, host: &str) -> AttachmentId {
        AttachmentId {
            host: host.to_owned(),
            target: self.target.clone(),
            ifname: self.ifname.clone(),
        }
    }
}

/// The state of a NIC of the host before it moved into a target, which its return restores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginalNicState {
    #[serde(skip_serializing_if = "String::is_empty", default)]
    pub alias: String,
    /// The kind, if it is virtual: the kernel destroys such a one with its namespace, and
    /// moves any other back (`default_device_exit_net` in net/core/dev.c).
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub kind: Option<String>,
    pub mac: Mac,
    pub mtu: u32,
    pub up: bool,
    #[serde(default, with = "stored_format")]
    pub addresses: Vec<RawAddress>,
    #[serde(default, with = "stored_format")]
    pub routes: Vec<RawRoute>,
    /// Those of them that stood beside others of the same destination and metric, the first
    /// one first.
    #[serde(skip_serializing_if = "Vec::is_empty", default, with = "stored_format")]
    pub beside: Vec<RawRoute>,
    #[serde(
        skip_serializing_if = "Vec::is_empty",
        default,
        deserialize_with = "stored_format::deserialize_raw_sysctls"
    )]
    pub settings: Vec<Sysctl>,
    /// The radio it belongs to, if it is wireless: that moves as a whole.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub radio: Option<u32>,
}

impl OriginalNicState {
    /// The NIC as the host has it once it is home, under that name.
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
    /// For a veth pair between two targets, the attachment as its far end sees it.
    pub fn peer_view(&self) -> Option<Self> {
        let peer = self.peer.as_ref()?;
        let near = VethPeerRecord {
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
            engine_network: None,
            engine: peer.engine.clone(),
            described_in: peer.described_in.clone(),
            netns_cookie: peer.netns_cookie,
            mac: peer.mac,
            addresses: peer.addresses.clone(),
            shape: peer.shape,
            adding: Vec::new(),
            leasing: DhcpConfigAndLeases::default(),
            auto: false,
            gateways: Vec::new(),
            default_route: false,
            metric: None,
            routes: Vec::new(),
            sysctls: Vec::new(),
            saved: SavedRoutesAndSysctls {
                routes: Vec::new(),
                sysctls: peer.saved.clone(),
            },
            replaces: None,
            peer: Some(near),
            ..self.clone()
        })
    }

    /// Whether the host has something of it although its target is gone.
    pub fn has_host_side_link(&self) -> bool {
        self.kind == LinkKind::Phys || self.host_end().is_ok()
    }

    /// The addresses of both ends, those given for a time among them.
    pub fn all_addresses(&self) -> impl Iterator<Item = &IpNetwork> {
        let far = self.peer.iter().flat_map(|peer| &peer.addresses);
        let leased = self.leasing.addresses();
        self.addresses.iter().chain(leased).chain(far)
    }

    /// Its link as users see it; for a veth pair between two targets, the far end.
    pub fn link_label(&self) -> String {
        match (&self.peer, self.kind, &self.network) {
            (Some(peer), ..) => format!("{}:{}/{}", LinkKind::Veth, peer.target, peer.ifname),
            (_, LinkKind::Routed, Some(network)) => format!("net:{network}"),
            _ => self.link.to_string(),
        }
    }
}

/// The text between the owner and the old name in the alias of a NIC that moved.
pub const OLD_NAME_SEPARATOR: &str = " was ";

/// The alias of a NIC of the host that is in a target: whose it is, and what it was. Where
/// both do not fit, the owner is shortened.
pub fn format_alias_with_owner_and_old_name(mark: &str, name: &IfName) -> String {
    let rest = format!("{OLD_NAME_SEPARATOR}{name}");
    let owner = truncate_with_digest(mark.to_owned(), MAX_OWNER_MARK_BYTES - rest.len());
    format!("{owner}{rest}")
}

/// The name that a NIC had before it moved, by its alias.
pub fn parse_original_nic_name(alias: &str) -> Option<IfName> {
    let (_, name) = alias
        .strip_prefix(OWNER_MARK_PREFIX)?
        .rsplit_once(OLD_NAME_SEPARATOR)?;
    name.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::{format_alias_with_owner_and_old_name, parse_original_nic_name};

    #[test]
    fn a_moved_nic_tells_its_name() {
        let name = "eth1".parse().unwrap();
        let alias = format_alias_with_owner_and_old_name("netpipe:abc/h1/netns:blue/eth0", &name);
        assert_eq!(alias, "netpipe:abc/h1/netns:blue/eth0 was eth1");
        assert_eq!(parse_original_nic_name(&alias), Some(name.clone()));
        let long =
            format_alias_with_owner_and_old_name(&format!("netpipe:{}", "é".repeat(200)), &name);
        assert!(long.len() <= 254);
        assert_eq!(parse_original_nic_name(&long), Some(name));
        for other in ["", "eth0 was eth1", "netpipe:abc", "netpipe:a was b/c"] {
            assert_eq!(parse_original_nic_name(other), None, "{other}");
        }
    }
}
