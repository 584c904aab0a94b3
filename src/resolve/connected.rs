//! What engines tell of the networks that they connect containers to.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use serde::Deserialize;

/// The networks of a container by their names.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct NetworkSettings {
    networks: Option<BTreeMap<String, Network>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Network {
    #[serde(rename = "EndpointID")]
    endpoint: Option<String>,
    #[serde(rename = "IPAddress")]
    address: Option<String>,
    #[serde(rename = "GlobalIPv6Address")]
    address_v6: Option<String>,
}

/// A link of a container by Docker's id, and the name of its network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub network: String,
    pub id: String,
}

/// A container that runs, with the links that its engine has given it.
#[derive(Debug, Default)]
pub struct Endpoints {
    pub id: String,
    pub name: String,
    pub pid: u32,
    pub endpoints: Vec<Endpoint>,
    pub addresses: Vec<IpAddr>,
}

impl NetworkSettings {
    pub(super) fn endpoints(self) -> Vec<Endpoint> {
        let all = self.networks.into_iter().flatten();
        let all = all.filter_map(|(network, found)| {
            let id = found.endpoint?;
            Some(Endpoint { network, id })
        });
        all.collect()
    }

    /// How many of them are the engine's own to connect.
    pub(super) fn count(&self) -> u32 {
        u32::try_from(self.names().len()).unwrap_or(u32::MAX)
    }

    /// Those to which the engine connects containers.
    pub(super) fn names(&self) -> Vec<String> {
        let names = self.networks.iter().flat_map(BTreeMap::keys).cloned();
        let own = names.filter(|name| !["none", "host"].contains(&name.as_str()));
        own.collect()
    }

    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        let networks = self.networks.iter().flat_map(BTreeMap::values);
        let all = networks.flat_map(|network| [&network.address, &network.address_v6]);
        all.flatten().filter_map(|text| text.parse().ok()).collect()
    }
}

/// A container in an engine's list.
#[derive(Debug)]
pub struct Listed {
    pub id: String,
    pub name: String,
    /// The addresses that it has in the engine's networks.
    pub addresses: Vec<IpAddr>,
    /// The links there, by the engine's ids.
    pub endpoints: Vec<String>,
}

/// The same as the engine writes it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Line {
    id: String,
    names: Option<Vec<String>>,
    #[serde(default)]
    network_settings: Option<NetworkSettings>,
}

impl Line {
    pub(super) fn listed(self) -> Option<Listed> {
        let names = self.names.unwrap_or_default();
        let networks = self.network_settings.unwrap_or_default();
        Some(Listed {
            id: self.id,
            name: names.first()?.trim_start_matches('/').to_owned(),
            addresses: networks.addresses(),
            endpoints: networks.endpoints().into_iter().map(|one| one.id).collect(),
        })
    }
}

/// How a container finds its DNS servers.
#[derive(Debug)]
pub struct Resolver {
    pub name: String,
    /// The resolv.conf that Docker has made for it; none if a file of the user's is mounted there.
    pub file: Option<PathBuf>,
    /// Whether it was given servers (`--dns`).
    pub has_own_servers: bool,
    pub labels: BTreeMap<String, String>,
}

/// The same as the engine writes it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Inspected {
    id: String,
    name: String,
    #[serde(default)]
    resolv_conf_path: PathBuf,
    config: Settings,
    host_config: Settings,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Settings {
    labels: Option<BTreeMap<String, String>>,
    dns: Option<Vec<String>>,
}

impl Inspected {
    pub(super) fn resolver(self) -> Resolver {
        let own = format!("{}/resolv.conf", self.id);
        Resolver {
            name: self.name.trim_start_matches('/').to_owned(),
            file: Some(self.resolv_conf_path).filter(|path| path.ends_with(own)),
            has_own_servers: self.host_config.dns.is_some_and(|all| !all.is_empty()),
            labels: self.config.labels.unwrap_or_default(),
        }
    }
}
