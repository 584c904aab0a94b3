//! The networks that an engine has connected a container to.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use bollard::models::{EndpointSettings, IpamConfig};
use serde::{Deserialize, Serialize};

/// Whether the engine gives a container a link for the network of this name.
fn is_network_other_than_host_or_none(network: &str) -> bool {
    !["none", "host"].contains(&network)
}

/// Whether the network of this name is not one that Docker has by itself.
pub(super) fn is_user_defined_network(network: &str) -> bool {
    is_network_other_than_host_or_none(network) && !["bridge", "default"].contains(&network)
}

/// The names of a container's networks, where they are read without bollard.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ContainerNetworkSettings {
    pub networks: Option<BTreeMap<String, ContainerEndpointSettings>>,
}

/// A container's settings for one network.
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
    /// How many of them the engine makes a link for.
    pub(super) fn interface_count(&self) -> u32 {
        let names = self.networks.iter().flat_map(BTreeMap::keys);
        u32::try_from(
            names
                .filter(|name| is_network_other_than_host_or_none(name))
                .count(),
        )
        .unwrap_or(u32::MAX)
    }

    /// Whether one of them is a user's, on which containers have Docker's DNS server.
    pub(super) fn has_user_defined_network(&self) -> bool {
        let mut names = self.networks.iter().flat_map(BTreeMap::keys);
        names.any(|name| is_user_defined_network(name))
    }
}

/// A link of a container by Docker's id, and the name of its network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerEndpoint {
    pub network: String,
    /// Empty while the container is not connected.
    pub id: String,
    /// The container's further names there, such as that of its Compose service.
    pub aliases: Vec<String>,
    /// Its `gw_priority`, if that is not 0.
    pub priority: Option<i64>,
}

/// The gateways in a network's configuration. Docker 28 lists one that it has made up only for a subnet
/// that it has chosen too, and Docker 29 always. One at the start of `--ip-range` counts as made up in any version.
pub(super) fn user_specified_gateways(subnets: &[IpamConfig]) -> Vec<IpAddr> {
    let ip = |text: &str| text.split('/').next()?.parse::<IpAddr>().ok();
    let given = |one: &IpamConfig| {
        let start = one.ip_range.as_deref().and_then(ip);
        ip(one.gateway.as_deref()?).filter(|gateway| Some(*gateway) != start)
    };
    subnets.iter().filter_map(given).collect()
}

/// The addresses in the values of `--dns`.
pub(super) fn parse_dns_server_addresses(all: Option<Vec<String>>) -> Vec<IpAddr> {
    let without_zone = |text: String| text.split('%').next()?.parse().ok();
    all.into_iter().flatten().filter_map(without_zone).collect()
}

/// Links and addresses, in the order of the networks' names.
pub(super) fn parse_endpoints_and_addresses(
    networks: Option<HashMap<String, EndpointSettings>>,
) -> (Vec<ContainerEndpoint>, Vec<IpAddr>) {
    let mut endpoints = Vec::new();
    let mut addresses = Vec::new();
    for (network, link) in BTreeMap::from_iter(networks.unwrap_or_default()) {
        let aliases = link.aliases.unwrap_or_default();
        endpoints.extend(
            is_network_other_than_host_or_none(&network).then(|| ContainerEndpoint {
                network,
                id: link.endpoint_id.unwrap_or_default(),
                aliases,
                priority: link.gw_priority.filter(|it| *it != 0),
            }),
        );
        let texts = [link.ip_address, link.global_ipv6_address].into_iter();
        addresses.extend(texts.filter_map(|text| text?.parse::<IpAddr>().ok()));
    }
    (endpoints, addresses)
}
