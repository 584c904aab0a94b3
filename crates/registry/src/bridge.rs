//! The record from which a repair recreates a bridge, as after a reboot.
//!
//! An *automatic* bridge, which `netpipe attach` created on demand, and a *foreign* one, which
//! netpipe did not create, have no recorded settings. They can still have a record, for the VLANs
//! of `netpipe vlan add`.

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::host_address::{HostAddress, HostLinkId, HostLinkKind};
use crate::keyed_record::KeyedRecord;
use crate::keys;
use crate::record::RECORD_VERSION;
use crate::sharing::SharedObjectOwnership;
use netpipe_spec::{IfName, Mac, OvsDatapath, TopologyName, VlanEdits, VlanId, VlanProtocol};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeRecord {
    pub version: u32,
    pub host: String,
    pub name: IfName,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub topology: Option<TopologyName>,
    #[serde(skip_serializing_if = "SharedObjectOwnership::is_empty", default)]
    pub sharing: SharedObjectOwnership,
    /// The settings with which a repair recreates the bridge. `None` for automatic and foreign
    /// bridges, and in a record that only names a topology.
    #[serde(rename = "made", skip_serializing_if = "Option::is_none", default)]
    pub config: Option<RecordedBridgeConfig>,
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub port_vlans: Vec<RecordedPortVlans>,
}

/// The VLAN changes of a bridge port that is neither a tunnel nor an attachment, or of the bridge's
/// own interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedPortVlans {
    pub port: IfName,
    #[serde(flatten)]
    pub edits: VlanEdits,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub topology: Option<TopologyName>,
}

/// The requested settings of a bridge that netpipe created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedBridgeConfig {
    /// The kernel's ID of the boot in which the bridge was last created.
    pub boot_id: String,
    /// The cookie of the host's network namespace, within the boot `boot_id`.
    #[serde(default)]
    pub host_cookie: u64,
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub ovs: bool,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub datapath: Option<OvsDatapath>,
    /// The host's addresses on the bridge.
    #[serde(default)]
    pub addresses: Vec<IpNetwork>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub mtu: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub mac: Option<Mac>,
    #[serde(default)]
    pub stp: bool,
    /// The VLAN protocol if VLAN filtering is enabled, and `None` if it is disabled.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub vlans: Option<VlanProtocol>,
    #[serde(default)]
    pub ports: Vec<IfName>,
    /// The ports that were down before they joined, and go down again when they leave.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub ports_found_down: Vec<IfName>,
    /// Whether the bridge was created for a Compose service, and is deleted with that service.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub compose: bool,
    /// The old settings that an unfinished change has yet to remove, so that a repair can finish
    /// the change.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub replaces: Option<BridgeSettingsPendingRemoval>,
}

/// The settings that an unfinished change removes from a bridge.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BridgeSettingsPendingRemoval {
    pub addresses: Vec<IpNetwork>,
    pub ports: Vec<IfName>,
    /// The bridge's MTU before the change, which attachments may have inherited. `None` if the
    /// change cannot alter the MTU.
    pub mtu: Option<u32>,
    /// Whether the change removes a MAC that the user chose.
    pub mac: bool,
    /// Whether the change removes the VLAN filtering option.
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
            config: None,
            port_vlans: Vec::new(),
        }
    }

    /// Returns whether the record describes the bridge itself, and not only the VLANs of its ports.
    pub fn has_bridge_config_or_topology(&self) -> bool {
        self.topology.is_some() || self.config.is_some()
    }

    pub fn vlans_of_port(&self, port: &IfName) -> Option<&RecordedPortVlans> {
        self.port_vlans.iter().find(|entry| entry.port == *port)
    }

    /// Returns a recorded port through which `vlan` leaves the host, other than a tunnel.
    pub fn find_port_in_vlan(&self, vlan: VlanId) -> Option<&IfName> {
        let listed = self
            .port_vlans
            .iter()
            .filter(|entry| entry.port != self.name && entry.edits.added.contains(vlan));
        // A port of Open vSwitch without a list carries all VLANs.
        let ovs_config = self.config.iter().filter(|config| config.ovs);
        let ovs_ports = ovs_config.flat_map(|config| &config.ports);
        let unlisted = ovs_ports.filter(|port| self.vlans_of_port(port).is_none());
        listed.map(|entry| &entry.port).chain(unlisted).next()
    }
}

impl RecordedBridgeConfig {
    pub fn drop_down_flags_of_removed_ports(&mut self) {
        self.ports_found_down.retain(|port| self.ports.contains(port));
    }

    /// Returns these settings with the `additional` settings merged in, for a request to an
    /// existing bridge. `ovs`, `compose` and `replaces` keep their values.
    #[must_use]
    pub fn merged_with(mut self, additional: Self) -> Self {
        for ip in additional.addresses {
            if !self.addresses.contains(&ip) {
                self.addresses.push(ip);
            }
        }
        for port in additional.ports {
            if !self.ports.contains(&port) {
                if additional.ports_found_down.contains(&port) {
                    self.ports_found_down.push(port.clone());
                }
                self.ports.push(port);
            }
        }

        Self {
            boot_id: additional.boot_id,
            host_cookie: additional.host_cookie,
            datapath: additional.datapath.or(self.datapath),
            mtu: additional.mtu.or(self.mtu),
            mac: additional.mac.or(self.mac),
            stp: additional.stp || self.stp,
            vlans: additional.vlans.or(self.vlans),
            ..self
        }
    }
}

impl KeyedRecord for BridgeRecord {
    fn key(&self) -> Vec<u8> {
        keys::bridge_key(&self.host, &self.name)
    }

    fn host_addresses(&self) -> Vec<HostAddress> {
        let addresses = self.config.iter().flat_map(|config| &config.addresses);
        HostLinkId::new(&self.host, HostLinkKind::Bridge, &self.name)
            .pair_ips_with_owning_link(addresses.copied())
    }
}
