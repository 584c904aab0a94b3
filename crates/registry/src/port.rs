//! Interfaces of the host that are ports of its bridges, and what the bridges took of them.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::host_address::{HostAddress, HostLinkId, HostLinkKind};
use crate::keyed_record::KeyedRecord;
use crate::lifecycle::RecordLifecycle;
use crate::{keys, stored_format};
use netpipe_spec::{IfName, Mac, Sysctl, TopologyName};
use netpipe_sys::firewall::RouteAcceptRule;
use netpipe_sys::raw_ip_config::{RawAddress, RawRoute};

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
    pub nic_up: bool,
    #[serde(default)]
    pub was_port: bool,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub moved: Option<MovedNicConfig>,
    /// The topology that added the port, and may prune it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub topology: Option<TopologyName>,
}

/// The objects that a bridge took from its port, and their previous state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedNicConfig {
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub bridge_mac: Option<Mac>,
    pub bridge_mtu: u32,
    pub bridge_up: bool,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub nic_mtu: Option<u32>,
    #[serde(default)]
    pub settings: Vec<Sysctl>,
    /// The same settings as the bridge had them.
    #[serde(default)]
    pub saved: Vec<Sysctl>,
    /// The addresses, in the kernel's order.
    #[serde(default, with = "stored_format")]
    pub addresses: Vec<RawAddress>,
    /// The addresses of fe80::/10 that both have.
    #[serde(default, with = "stored_format")]
    pub copied: Vec<RawAddress>,
    /// The routes in the order in which they are made: those without a next hop first, for
    /// they make the others' next hops reachable, and of those alike the first one last, for
    /// each comes before those that are there.
    #[serde(default, with = "stored_format")]
    pub routes: Vec<RawRoute>,
    /// The routes to subnets that the kernel makes with addresses.
    #[serde(default, with = "stored_format")]
    pub connected: Vec<RawRoute>,
}

impl KeyedRecord for NicPortRecord {
    fn key(&self) -> Vec<u8> {
        keys::bridge_port_key(&self.host, &self.bridge, &self.nic)
    }

    fn host_addresses(&self) -> Vec<HostAddress> {
        let holder = HostLinkId {
            link: self.bridge.clone(),
            ..HostLinkId::new(&self.host, HostLinkKind::Port, &self.nic)
        };
        let all = self.moved.iter().flat_map(|moved| &moved.addresses);
        holder.to_host_addresses(all.map(|address| address.ip))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectRouteRecord {
    pub version: u32,
    pub host: String,
    pub subnet: IpNetwork,
    pub via: IpAddr,
    pub dev: IfName,
    /// Whether the user named that interface.
    #[serde(default)]
    pub pinned: bool,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub metric: Option<u32>,
    #[serde(flatten)]
    pub lifecycle: RecordLifecycle,
    /// Whether the route was there before, and stays.
    #[serde(default)]
    pub adopted: bool,
    /// The sysctls that earlier releases keep set. This one derives them from the interfaces.
    #[serde(default, deserialize_with = "stored_format::deserialize_raw_sysctls")]
    pub settings: Vec<Sysctl>,
    /// The values of settings before the first route, in the order in which they are restored.
    #[serde(default, deserialize_with = "stored_format::deserialize_raw_sysctls")]
    pub saved: Vec<Sysctl>,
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
