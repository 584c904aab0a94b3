//! The networks that an engine has connected a container to.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::path::PathBuf;

use bollard::models::{ContainerInspectResponse, ContainerSummary, EndpointSettings, IpamConfig};
use serde::Deserialize;

use crate::docker::{Container, bare, own_name};
use crate::health::check_of;
use crate::labels::LinkLabels;
use crate::ports::{self, Binding};
use netpipe_spec::Health;

/// Whether the engine gives a container a link for the network of this name.
pub(super) fn has_link(network: &str) -> bool {
    !["none", "host"].contains(&network)
}

/// Whether the network of this name is not one that Docker has by itself.
pub(super) fn is_users(network: &str) -> bool {
    has_link(network) && !["bridge", "default"].contains(&network)
}

fn count<'a>(networks: impl Iterator<Item = &'a String>) -> u32 {
    let count = networks.filter(|name| has_link(name)).count();
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// The names of a container's networks, where they are read without bollard.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct NetworkSettings {
    pub networks: Option<BTreeMap<String, Connection>>,
}

/// A container's settings for one network.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Connection {
    #[serde(rename = "NetworkID")]
    pub network: Option<String>,
    #[serde(rename = "Aliases")]
    pub aliases: Option<Vec<String>>,
}

impl NetworkSettings {
    /// How many of them the engine makes a link for.
    pub(super) fn count(&self) -> u32 {
        count(self.networks.iter().flat_map(BTreeMap::keys))
    }

    /// Whether one of them is a user's, on which containers have Docker's DNS server.
    pub(super) fn has_users(&self) -> bool {
        let mut names = self.networks.iter().flat_map(BTreeMap::keys);
        names.any(|name| is_users(name))
    }
}

/// A link of a container by Docker's id, and the name of its network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub network: String,
    pub id: String,
    /// The container's further names there, such as that of its Compose service.
    pub aliases: Vec<String>,
    /// Its `gw_priority`, if that is not 0.
    pub priority: Option<i64>,
}

/// A running container, with the links that its engine has given it.
#[derive(Debug, Default)]
pub struct Endpoints {
    pub id: String,
    pub name: String,
    pub pid: u32,
    pub hostname: Option<String>,
    /// The DNS servers that it was given (`--dns`).
    pub dns: Vec<IpAddr>,
    pub labels: BTreeMap<String, String>,
    pub link_labels: LinkLabels,
    /// The result of its health check; none if it has no check.
    pub check: Option<Health>,
    pub endpoints: Vec<Endpoint>,
    pub addresses: Vec<IpAddr>,
    pub ports: Vec<Binding>,
}

/// A container in an engine's list.
#[derive(Debug)]
pub struct Listed {
    pub id: String,
    pub name: String,
    /// Its addresses in the engine's networks.
    pub addresses: Vec<IpAddr>,
    /// Its links there, by the engine's ids.
    pub endpoints: Vec<String>,
}

/// How a container finds its DNS servers.
#[derive(Debug)]
pub struct Resolver {
    pub name: String,
    /// The resolv.conf that the engine has made for it; none if a file of the user's is mounted there.
    pub file: Option<PathBuf>,
    pub pid: Option<u32>,
    /// The servers that it was given (`--dns`).
    pub servers: Vec<IpAddr>,
    pub labels: BTreeMap<String, String>,
}

/// The gateways in a network's configuration. Docker 28 lists one that it has made up only for a subnet
/// that it has chosen too, and Docker 29 always. One at the start of `--ip-range` counts as made up in any version.
pub(super) fn given_gateways(subnets: &[IpamConfig]) -> Vec<IpAddr> {
    let ip = |text: &str| text.split('/').next()?.parse::<IpAddr>().ok();
    let given = |one: &IpamConfig| {
        let start = one.ip_range.as_deref().and_then(ip);
        ip(one.gateway.as_deref()?).filter(|gateway| Some(*gateway) != start)
    };
    subnets.iter().filter_map(given).collect()
}

/// The addresses in the values of `--dns`.
pub(super) fn dns_servers(all: Option<Vec<String>>) -> Vec<IpAddr> {
    let without_zone = |text: String| text.split('%').next()?.parse().ok();
    all.into_iter().flatten().filter_map(without_zone).collect()
}

/// Links and addresses, in the order of the networks' names.
fn links(networks: Option<HashMap<String, EndpointSettings>>) -> (Vec<Endpoint>, Vec<IpAddr>) {
    let (mut endpoints, mut addresses) = (Vec::new(), Vec::new());
    for (network, link) in BTreeMap::from_iter(networks.unwrap_or_default()) {
        let aliases = link.aliases.unwrap_or_default();
        endpoints.extend(link.endpoint_id.map(|id| Endpoint {
            network,
            id,
            aliases,
            priority: link.gw_priority.filter(|it| *it != 0),
        }));
        let texts = [link.ip_address, link.global_ipv6_address].into_iter();
        addresses.extend(texts.filter_map(|text| text?.parse::<IpAddr>().ok()));
    }
    (endpoints, addresses)
}

impl From<ContainerInspectResponse> for Container {
    fn from(found: ContainerInspectResponse) -> Self {
        let (link_labels, check) = (LinkLabels::of_inspected(&found), check_of(&found));
        let state = found.state.unwrap_or_default();
        let runs = state.running == Some(true) && state.restarting != Some(true);
        let pid = state.pid.filter(|_| runs).unwrap_or_default();
        let networks = found.network_settings.and_then(|all| all.networks);
        let name = found.name.unwrap_or_default();
        let labels = found.config.and_then(|config| config.labels);
        Self {
            networks: count(networks.iter().flat_map(HashMap::keys)),
            service: Self::service_of(|name| labels.as_ref()?.get(name)),
            link_labels,
            check,
            ..Self::new(found.id.unwrap_or_default(), &name, pid)
        }
    }
}

/// Empty for a container without a process.
impl From<ContainerInspectResponse> for Endpoints {
    fn from(found: ContainerInspectResponse) -> Self {
        let (ports, link_labels) = (ports::of(&found), LinkLabels::of_inspected(&found));
        let check = check_of(&found);
        let pid = found.state.and_then(|state| state.pid?.try_into().ok());
        let Some(pid @ 1..) = pid else {
            return Self::default();
        };
        let (endpoints, addresses) = links(found.network_settings.and_then(|all| all.networks));
        let config = found.config.unwrap_or_default();
        Self {
            hostname: config.hostname,
            dns: dns_servers(found.host_config.and_then(|options| options.dns)),
            labels: config.labels.into_iter().flatten().collect(),
            id: found.id.unwrap_or_default(),
            name: bare(&found.name.unwrap_or_default()),
            pid,
            link_labels,
            check,
            endpoints,
            addresses,
            ports,
        }
    }
}

impl From<ContainerInspectResponse> for Resolver {
    fn from(found: ContainerInspectResponse) -> Self {
        let id = found.id.unwrap_or_default();
        // Docker's, and Podman's.
        let own = ["", "/userdata"].map(|below| format!("{id}{below}/resolv.conf"));
        let file = found.resolv_conf_path.map(PathBuf::from);
        let labels = found.config.and_then(|config| config.labels);
        Self {
            name: bare(&found.name.unwrap_or_default()),
            file: file.filter(|path| own.iter().any(|own| path.ends_with(own))),
            pid: found.state.and_then(|state| state.pid?.try_into().ok()),
            servers: dns_servers(found.host_config.and_then(|options| options.dns)),
            labels: labels.into_iter().flatten().collect(),
        }
    }
}

impl Listed {
    pub(super) fn of(found: ContainerSummary) -> Option<Self> {
        let (endpoints, addresses) = links(found.network_settings.and_then(|all| all.networks));
        Some(Self {
            id: found.id?,
            name: own_name(&found.names?)?,
            addresses,
            endpoints: endpoints.into_iter().map(|one| one.id).collect(),
        })
    }
}
