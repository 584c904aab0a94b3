//! The records of a host NIC that netpipe has put into a bridge, and of a direct route to another
//! host's containers.
//!
//! A bridge port cannot use IP addresses itself, so with `--take-address` the NIC's addresses and
//! routes move to the bridge. `NicPortRecord` keeps what is needed to undo that.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::host_address::{HostAddress, HostLinkId, HostLinkKind};
use crate::keyed_record::KeyedRecord;
use crate::lifecycle::RecordLifecycle;
use crate::{keys, stored_format};
use netpipe_spec::{IfName, Mac, Sysctl, TopologyName};
use netpipe_sys::firewall::RouteAcceptRule;
use netpipe_sys::raw_ip_config::{RawAddress, RawRoute, StaticNeighbour};

/// A host NIC that is a port of a bridge, with the state to restore when the NIC leaves the bridge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NicPortRecord {
    pub version: u32,
    pub host: String,
    pub bridge: IfName,
    pub nic: IfName,
    #[serde(flatten)]
    pub lifecycle: RecordLifecycle,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub nic_mac: Option<Mac>,
    /// Whether to leave the NIC up when it leaves the bridge, normally because it was up before.
    pub nic_up: bool,
    /// Whether the NIC was already a port of the bridge when netpipe recorded it.
    #[serde(default)]
    pub was_port: bool,
    /// The configuration that moved to the bridge. `None` if the NIC's addresses were not moved.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub moved: Option<MovedNicConfig>,
    /// The topology that added the port, and that may prune the port later.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub topology: Option<TopologyName>,
}

/// The addresses, routes and sysctls that moved from a NIC to its bridge, and the previous state of
/// both links.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedNicConfig {
    /// The bridge's MAC before the move.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub bridge_mac: Option<Mac>,
    /// The bridge's MTU before the move.
    pub bridge_mtu: u32,
    /// Whether the bridge was up before the move.
    pub bridge_up: bool,
    /// The NIC's MTU before the move.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub nic_mtu: Option<u32>,
    /// The sysctls that the move sets on the bridge.
    #[serde(default)]
    pub settings: Vec<Sysctl>,
    /// The bridge's previous values of the sysctls in `settings`.
    #[serde(default)]
    pub saved: Vec<Sysctl>,
    /// The moved addresses, in the kernel's order.
    #[serde(default, with = "stored_format")]
    pub addresses: Vec<RawAddress>,
    /// The link-local addresses (fe80::/10), which are copied so that both the NIC and the bridge
    /// have them. Any that the bridge had already are left out.
    #[serde(default, with = "stored_format")]
    pub copied: Vec<RawAddress>,
    /// The moved routes, in creation order. Routes without a next hop come first, because they make
    /// the other next hops reachable. Routes with the same destination and metric are in reverse
    /// order, because each new route is inserted before the existing routes.
    #[serde(default, with = "stored_format")]
    pub routes: Vec<RawRoute>,
    /// The subnet routes that the kernel creates together with the addresses.
    #[serde(default, with = "stored_format")]
    pub connected: Vec<RawRoute>,
    #[serde(skip_serializing_if = "Vec::is_empty", default, with = "stored_format")]
    pub neighbours: Vec<StaticNeighbour>,
}

impl KeyedRecord for NicPortRecord {
    fn key(&self) -> Vec<u8> {
        keys::bridge_port_key(&self.host, &self.bridge, &self.nic)
    }

    fn host_addresses(&self) -> Vec<HostAddress> {
        let link_id = HostLinkId {
            link: self.bridge.clone(),
            ..HostLinkId::new(&self.host, HostLinkKind::Port, &self.nic)
        };
        let addresses = self.moved.iter().flat_map(|moved| &moved.addresses);
        link_id.pair_ips_with_owning_link(addresses.map(|address| address.ip))
    }
}

/// A route on `host` to the containers in `subnet`, through the other host's address `via` on the
/// link `dev`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectRouteRecord {
    pub version: u32,
    pub host: String,
    pub subnet: IpNetwork,
    pub via: IpAddr,
    pub dev: IfName,
    #[serde(default)]
    pub pinned: bool,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub metric: Option<u32>,
    #[serde(flatten)]
    pub lifecycle: RecordLifecycle,
    /// Whether the route existed before netpipe recorded it, in which case removing the record
    /// leaves the route.
    #[serde(default)]
    pub adopted: bool,
    /// The sysctls' values before the first direct route was added, in the order in which they are
    /// restored.
    #[serde(default, deserialize_with = "stored_format::deserialize_raw_sysctls")]
    pub saved: Vec<Sysctl>,
    /// Whether netpipe may add firewall rules that accept the route's traffic.
    #[serde(default)]
    pub firewall: bool,
    #[serde(default, with = "stored_format")]
    pub rules: Vec<RouteAcceptRule>,
}

impl DirectRouteRecord {
    pub fn to_raw_route(&self) -> RawRoute {
        RawRoute::new(self.subnet, self.via, self.metric)
    }
}

impl KeyedRecord for DirectRouteRecord {
    fn key(&self) -> Vec<u8> {
        keys::direct_route_key(&self.host, self.subnet)
    }
}
