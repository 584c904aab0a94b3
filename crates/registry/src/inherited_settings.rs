//! What an attachment has taken from its network, so that it can follow when the network changes.

use std::net::IpAddr;
use std::ops::Not;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use netpipe_spec::{AttachRequest, IfName, NetworkSpec, VlanId};

/// The settings of a network that end up in its members' records.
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
    #[serde(skip_serializing_if = "Not::not")]
    pub port_security: bool,
}

impl From<&NetworkSpec> for InheritedNetworkSettings {
    fn from(spec: &NetworkSpec) -> Self {
        Self {
            bridge: spec.bridge.clone(),
            vlan: spec.vlan,
            subnets: spec.subnets.clone(),
            gateways: spec.gateways.clone(),
            default_route: spec.gives_default_route(),
            port_security: spec.port_security,
        }
    }
}

impl InheritedNetworkSettings {
    /// A copy of `spec` with these subnets and gateways.
    pub fn spec_with_addressing(&self, spec: &NetworkSpec) -> NetworkSpec {
        NetworkSpec {
            subnets: self.subnets.clone(),
            gateways: self.gateways.clone(),
            ..spec.clone()
        }
    }
}

/// A network's settings as a member last took them, and what that member has specified itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InheritedAndOwnSettings {
    pub settings: InheritedNetworkSettings,
    /// The static addresses beside those that `auto` chose.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub own_addresses: Vec<IpAddr>,
    /// Whether `--subnet` has told `auto` where to choose.
    #[serde(skip_serializing_if = "Not::not")]
    pub own_subnets: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub own_gateways: Vec<IpAddr>,
    /// Whether it declines the network's default route.
    #[serde(skip_serializing_if = "Not::not")]
    pub own_routes: bool,
    #[serde(skip_serializing_if = "Not::not")]
    pub own_port_security: bool,
}

impl InheritedAndOwnSettings {
    pub fn new(request: &AttachRequest, network: &NetworkSpec) -> Self {
        let beside_auto = request
            .static_addresses()
            .filter(|_| request.wants_auto_address());
        Self {
            settings: network.into(),
            own_addresses: beside_auto.map(|address| address.ip.ip()).collect(),
            own_subnets: !request.subnets.is_empty(),
            own_gateways: request.all_gateways(),
            own_routes: request.own_routes,
            own_port_security: request.port_security,
        }
    }
}
