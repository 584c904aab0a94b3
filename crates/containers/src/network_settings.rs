//! Reads which networks an engine has connected a container to, from its API or from its files.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use bollard::models::{EndpointSettings, IpamConfig};
use serde::{Deserialize, Serialize};

fn is_network_other_than_none_or_host(network: &str) -> bool {
    !["none", "host"].contains(&network)
}

/// Returns whether the named network is user-defined, rather than one of Docker's built-in
/// networks.
pub(super) fn is_user_defined_network(network: &str) -> bool {
    is_network_other_than_none_or_host(network) && !["bridge", "default"].contains(&network)
}

/// A container's networks, for the code that reads the engine's files without bollard.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ContainerNetworkSettings {
    pub networks: Option<BTreeMap<String, ContainerEndpointSettings>>,
}

/// A container's settings for one network, as the engine's files store them.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct ContainerEndpointSettings {
    #[serde(rename = "NetworkID")]
    pub network: Option<String>,
    #[serde(rename = "Aliases")]
    pub aliases: Option<Vec<String>>,
    #[serde(rename = "DesiredMacAddress")]
    pub requested_mac: Option<String>,
}

impl ContainerNetworkSettings {
    pub(super) fn interface_count(&self) -> u32 {
        let names = self.networks.iter().flat_map(BTreeMap::keys);
        u32::try_from(names.filter(|name| is_network_other_than_none_or_host(name)).count())
            .unwrap_or(u32::MAX)
    }

    pub(super) fn is_on_default_bridge_network(&self) -> bool {
        let mut names = self.networks.iter().flat_map(BTreeMap::keys);
        names.any(|name| is_network_other_than_none_or_host(name) && !is_user_defined_network(name))
    }

    /// Returns whether the container is in a user-defined network, where it uses Docker's embedded
    /// DNS server.
    pub(super) fn has_user_defined_network(&self) -> bool {
        let mut names = self.networks.iter().flat_map(BTreeMap::keys);
        names.any(|name| is_user_defined_network(name))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerEndpoint {
    pub network: String,
    /// Docker's endpoint id; empty while the container is not connected.
    pub id: String,
    /// The container's additional names in this network, such as its Compose service's name.
    pub aliases: Vec<String>,
    /// The endpoint's `gw_priority`; `None` if it is 0.
    pub priority: Option<i64>,
}

/// Returns the gateways in a network's IPAM configuration that the user probably specified.
///
/// Docker also lists gateways that it chose itself: version 28 does so if it chose the subnet too,
/// and version 29 always. A gateway at the start of `--ip-range` is taken for such a choice, and is
/// omitted.
pub(super) fn user_specified_gateways(subnets: &[IpamConfig]) -> Vec<IpAddr> {
    let parse_ip = |text: &str| text.split('/').next()?.parse::<IpAddr>().ok();
    let explicit_gateway = |subnet: &IpamConfig| {
        let range_start = subnet.ip_range.as_deref().and_then(parse_ip);
        parse_ip(subnet.gateway.as_deref()?).filter(|gateway| Some(*gateway) != range_start)
    };
    subnets.iter().filter_map(explicit_gateway).collect()
}

/// Parses the values of `--dns`, ignoring any IPv6 zone suffix.
pub(super) fn parse_dns_server_addresses(servers: Option<Vec<String>>) -> Vec<IpAddr> {
    let parse_without_zone = |text: String| text.split('%').next()?.parse().ok();
    servers.into_iter().flatten().filter_map(parse_without_zone).collect()
}

/// Returns a container's endpoints and IP addresses, sorted by network name.
pub(super) fn parse_endpoints_and_addresses(
    networks: Option<HashMap<String, EndpointSettings>>,
) -> (Vec<ContainerEndpoint>, Vec<IpAddr>) {
    let mut endpoints = Vec::new();
    let mut addresses = Vec::new();

    for (network, endpoint) in BTreeMap::from_iter(networks.unwrap_or_default()) {
        if is_network_other_than_none_or_host(&network) {
            endpoints.push(ContainerEndpoint {
                network,
                id: endpoint.endpoint_id.unwrap_or_default(),
                aliases: endpoint.aliases.unwrap_or_default(),
                priority: endpoint.gw_priority.filter(|priority| *priority != 0),
            });
        }

        let texts = [endpoint.ip_address, endpoint.global_ipv6_address].into_iter();
        addresses.extend(texts.filter_map(|text| text?.parse::<IpAddr>().ok()));
    }
    (endpoints, addresses)
}
