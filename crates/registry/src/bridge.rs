//! Bridges that stay until they are removed, and the VLANs of any bridge's ports.

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::host_address::{HostAddress, HostLinkId, HostLinkKind};
use crate::keyed_record::KeyedRecord;
use crate::keys;
use crate::record::RECORD_VERSION;
use crate::sharing::SharedObjectOwnership;
use netpipe_spec::{IfName, Mac, OvsDatapath, TopologyName, VlanEdits, VlanProtocol};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeRecord {
    pub version: u32,
    pub host: String,
    pub name: IfName,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub topology: Option<TopologyName>,
    #[serde(skip_serializing_if = "SharedObjectOwnership::is_empty", default)]
    pub sharing: SharedObjectOwnership,
    /// The properties with which a repair recreates it. Automatic and foreign bridges have none, and
    /// neither have the records in which earlier releases noted only a topology.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub made: Option<RecordedBridgeConfig>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub port_vlans: Vec<RecordedPortVlans>,
}

/// The VLANs of a port that is neither a tunnel nor an attachment, or of the bridge itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedPortVlans {
    pub port: IfName,
    #[serde(flatten)]
    pub edits: VlanEdits,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub topology: Option<TopologyName>,
}

/// A bridge as it was asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedBridgeConfig {
    /// Where it was made last: in which boot, and by its cookie in which namespace.
    pub boot_id: String,
    #[serde(default)]
    pub host_cookie: u64,
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub ovs: bool,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub datapath: Option<OvsDatapath>,
    #[serde(default)]
    pub addresses: Vec<IpNetwork>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub mtu: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub mac: Option<Mac>,
    #[serde(default)]
    pub stp: bool,
    /// How it expects VLANs to be marked, if it tells them apart.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub vlans: Option<VlanProtocol>,
    #[serde(default)]
    pub ports: Vec<IfName>,
    /// Whether a service of Compose had it made, with which it goes.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub compose: bool,
    /// Set while the bridge is being changed, so that a repair can finish that.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub replaces: Option<BridgeSettingsPendingRemoval>,
}

/// What a change takes from a bridge.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BridgeSettingsPendingRemoval {
    pub addresses: Vec<IpNetwork>,
    pub ports: Vec<IfName>,
    /// The MTU that attachments got from the bridge, if that may change.
    pub mtu: Option<u32>,
    /// Whether it loses a MAC that the user chose.
    pub mac: bool,
    /// Whether it loses the option for VLAN filtering.
    pub vlan_filtering: bool,
}

impl BridgeRecord {
    pub fn new(host: &str, name: &IfName) -> Self {
        Self {
            version: RECORD_VERSION,
            host: host.to_owned(),
            name: name.clone(),
            topology: None,
            sharing: SharedObjectOwnership::default(),
            made: None,
            port_vlans: Vec::new(),
        }
    }

    /// Whether it records the bridge itself, and not only the VLANs of its ports.
    pub fn records_bridge_itself(&self) -> bool {
        self.topology.is_some() || self.made.is_some()
    }

    pub fn vlans_of_port(&self, port: &IfName) -> Option<&RecordedPortVlans> {
        self.port_vlans.iter().find(|one| one.port == *port)
    }
}

impl RecordedBridgeConfig {
    /// The record after more properties are requested for an existing bridge.
    #[must_use]
    pub fn merged_with(mut self, more: Self) -> Self {
        for ip in more.addresses {
            if !self.addresses.contains(&ip) {
                self.addresses.push(ip);
            }
        }
        for port in more.ports {
            if !self.ports.contains(&port) {
                self.ports.push(port);
            }
        }
        Self {
            boot_id: more.boot_id,
            host_cookie: more.host_cookie,
            datapath: more.datapath.or(self.datapath),
            mtu: more.mtu.or(self.mtu),
            mac: more.mac.or(self.mac),
            stp: more.stp || self.stp,
            vlans: more.vlans.or(self.vlans),
            ..self
        }
    }
}

impl KeyedRecord for BridgeRecord {
    fn key(&self) -> Vec<u8> {
        keys::bridge_key(&self.host, &self.name)
    }

    fn host_addresses(&self) -> Vec<HostAddress> {
        let all = self.made.iter().flat_map(|made| &made.addresses);
        HostLinkId::new(&self.host, HostLinkKind::Bridge, &self.name)
            .to_host_addresses(all.copied())
    }
}
