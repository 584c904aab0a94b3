//! Remembers which of an interface's settings came from its network, so that they can follow when
//! the network changes. An inherited gateway and one from `--gateway` look alike afterwards, so the
//! record keeps the network's settings as they were, and notes what the request specified itself.

use std::net::IpAddr;
use std::ops::Not;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, IfName, LinkKind, Mtu, NetworkSpec, VlanId};

/// The network settings that are copied into the records of the network's attachments.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InheritedNetworkSettings {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bridge: Option<IfName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vlan: Option<VlanId>,
    pub subnets: Vec<IpNetwork>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<IpAddr>,
    #[serde(skip_serializing_if = "Not::not")]
    pub default_route: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub default_route_via: Vec<IpAddr>,
    #[serde(skip_serializing_if = "Not::not")]
    pub port_security: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub internal: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub layer2: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parent: Option<IfName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<Mtu>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dns: Vec<IpAddr>,
}

impl From<&NetworkSpec> for InheritedNetworkSettings {
    fn from(spec: &NetworkSpec) -> Self {
        Self {
            bridge: spec.bridge.clone(),
            vlan: spec.vlan,
            subnets: spec.subnets.clone(),
            gateways: spec.gateways.clone(),
            default_route: spec.gives_default_route(),
            default_route_via: spec.default_route_via.clone(),
            port_security: spec.port_security,
            internal: spec.internal,
            parent: spec.parent.clone(),
            mtu: spec.mtu,
            dns: spec.dns.clone(),
            layer2: spec.layer2,
        }
    }
}

impl AttachmentRecord {
    /// Returns whether the link takes its network's MTU: it has no `--mtu`, and leads to a bridge,
    /// a parent card or a router.
    pub fn follows_network_mtu(&self) -> bool {
        use LinkKind::{Bridge, Ipvlan, Macvlan, Ovs, Routed};
        self.own_mtu != Some(true) && matches!(self.kind, Bridge | Ovs | Macvlan | Ipvlan | Routed)
    }

    /// Returns the MTU that the network had when the attachment last inherited its settings.
    pub fn last_inherited_network_mtu(&self) -> Option<u32> {
        Some(self.inherited.as_ref()?.settings.mtu?.0)
    }

    pub fn network_dns_servers(&self) -> &[IpAddr] {
        self.inherited.as_ref().map_or(&[], |inherited| &inherited.settings.dns)
    }
}

impl InheritedNetworkSettings {
    pub fn host_link(&self) -> Option<&IfName> {
        self.bridge.as_ref().or(self.parent.as_ref())
    }

    pub fn spec_with_inherited_subnets_and_gateways(&self, spec: &NetworkSpec) -> NetworkSpec {
        NetworkSpec {
            subnets: self.subnets.clone(),
            gateways: self.gateways.clone(),
            default_route_via: self.default_route_via.clone(),
            ..spec.clone()
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsInheritanceRecord {
    /// The network's settings when the attachment last inherited them.
    pub settings: InheritedNetworkSettings,
    /// The static addresses that were requested in addition to `auto`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub own_addresses: Vec<IpAddr>,
    /// Whether `--subnet` selected the subnets from which `auto` allocates.
    #[serde(skip_serializing_if = "Not::not")]
    pub own_subnets: bool,
    /// The gateways that the request itself specified.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub own_gateways: Vec<IpAddr>,
    /// Whether the container's engine sets all routes, so that the network's default route does not
    /// apply.
    #[serde(skip_serializing_if = "Not::not")]
    pub own_routes: bool,
    /// Whether the request itself asked for port security.
    #[serde(skip_serializing_if = "Not::not")]
    pub own_port_security: bool,
    /// The addresses that went with an IP family of the network. They are in the record because
    /// any process may bring the family back, also the agent of a host that did not change it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub former_ips: Vec<IpAddr>,
}

impl SettingsInheritanceRecord {
    pub fn new(request: &AttachRequest, network: &NetworkSpec) -> Self {
        // `own_addresses` tells static addresses from those that `auto` chose. Without `auto`,
        // there is nothing to tell apart, so the list stays empty.
        let own_addresses = if request.wants_auto_address() {
            request.static_addresses().map(|address| address.ip.ip()).collect()
        } else {
            Vec::new()
        };

        Self {
            settings: network.into(),
            own_addresses,
            own_subnets: !request.subnets.is_empty(),
            own_gateways: request.all_gateways(),
            own_routes: request.engine_sets_routes,
            own_port_security: request.port_security,
            former_ips: Vec::new(),
        }
    }
}
