//! The networks of an engine.

use std::collections::HashMap;
use std::net::IpAddr;

use bollard::models::{
    Ipam, IpamConfig, Network, NetworkConnectRequest, NetworkCreateRequest,
    NetworkDisconnectRequest,
};
use bollard::query_parameters::{ListNetworksOptions, PruneNetworksOptions};
use ipnetwork::IpNetwork;

use crate::EngineClient;
use crate::api::{
    EngineApiClient, EngineApiError, EngineApiResult, build_query_filter_map, with_timeout,
};
use crate::engine::SHORT_REQUEST_TIMEOUT;
use crate::network_settings::user_specified_gateways;
use netpipe_base::{Error, Result};
use netpipe_spec::{NetworkName, NetworkSpec};
use netpipe_sys::signal::Interrupt;

/// The name of netpipe's drivers for networks and addresses.
pub const DRIVER_NAME: &str = "netpipe";

/// The option of both drivers that names a registered network.
const NETWORK_OPTION: &str = "network";

/// The option by which a Docker network leads to the tenant's network of its own name.
pub const TENANT_OPTION: &str = "tenant";

/// A network in an engine's list.
#[derive(Debug)]
pub struct ListedNetwork {
    pub id: String,
    pub name: String,
    pub labels: HashMap<String, String>,
    /// The registered network that it leads to, if its driver is netpipe.
    pub leads_to: Option<String>,
    pub subnets: Vec<IpNetwork>,
}

/// The gateways that Docker lists for a network.
#[derive(Debug)]
pub struct DockerNetworkGateways {
    pub listed: Vec<IpAddr>,
    /// Whether those that Docker has made up are among them, as from Docker 29 on (`buildIPAMResources` in
    /// moby's daemon/network.go).
    pub may_be_made_up: bool,
}

impl ListedNetwork {
    fn from_api(found: Network) -> Option<Self> {
        let is_own = found.driver.as_deref() == Some(DRIVER_NAME);
        let mut options = found.options.filter(|_| is_own).unwrap_or_default();
        let name = found.name?;
        let own = options.contains_key(TENANT_OPTION).then(|| name.clone());
        let pools = found
            .ipam
            .and_then(|ipam| ipam.config)
            .into_iter()
            .flatten();
        Some(Self {
            id: found.id?,
            name,
            labels: found.labels.unwrap_or_default(),
            leads_to: options.remove(NETWORK_OPTION).or(own),
            subnets: pools.filter_map(|pool| pool.subnet?.parse().ok()).collect(),
        })
    }
}

async fn list_networks(
    api: &mut EngineApiClient,
    only: &[(&str, &[&str])],
) -> EngineApiResult<Vec<Network>> {
    let options = ListNetworksOptions {
        filters: build_query_filter_map(only),
    };
    api.request_object(async |client| client.list_networks(Some(options)).await)
        .await
}

/// Separates the engine's refusal, which it words for people, from a failure to talk to it.
fn separate_rejection_from_io_error<T>(answer: EngineApiResult<T>) -> EngineApiResult<Result<()>> {
    match answer {
        Err(EngineApiError::Refused { message, .. }) => {
            let plain = message.chars().filter(|c| !c.is_control());
            Ok(Err(Error::failed(plain.take(500).collect::<String>())))
        }
        answer => answer.map(|_| Ok(())),
    }
}

fn build_create_network_request(
    name: &NetworkName,
    spec: &NetworkSpec,
    labels: &[(&str, &str)],
) -> NetworkCreateRequest {
    let owned = |&(key, value): &(&str, &str)| (key.to_owned(), value.to_owned());
    let options = HashMap::from([(NETWORK_OPTION.to_owned(), name.to_string())]);
    let subnets = spec.subnets.iter().map(|subnet| IpamConfig {
        subnet: Some(subnet.to_string()),
        gateway: spec.gateway_for(*subnet).map(|ip| ip.to_string()),
        ..IpamConfig::default()
    });
    let has = |v4: bool| Some(spec.subnets.iter().any(|one| one.is_ipv4() == v4));
    NetworkCreateRequest {
        name: name.to_string(),
        driver: Some(DRIVER_NAME.into()),
        options: Some(options.clone()),
        labels: Some(labels.iter().map(owned).collect()),
        internal: Some(spec.internal),
        enable_ipv4: has(true),
        enable_ipv6: has(false),
        ipam: Some(Ipam {
            driver: Some(DRIVER_NAME.into()),
            config: Some(subnets.collect()),
            options: Some(options),
        }),
        ..NetworkCreateRequest::default()
    }
}

/// The MAC that a stopped container has asked for in a network. Only its file has that.
fn read_requested_mac(file: &std::path::Path, network: &str) -> Option<String> {
    let all: serde_json::Value = serde_json::from_slice(&std::fs::read(file).ok()?).ok()?;
    let mac = &all["NetworkSettings"]["Networks"][network]["DesiredMacAddress"];
    mac.as_str().map(Into::into)
}

impl EngineClient {
    /// The names of the networks that have their links or addresses from a plugin.
    pub fn list_networks_using_plugin(
        &mut self,
        plugin: &str,
        interrupt: &Interrupt,
    ) -> Option<Vec<String>> {
        let all = self.run_request("", interrupt, async |api| list_networks(api, &[]).await);
        let mut all = all.ok()?;
        all.retain(|one| {
            let ipam = one.ipam.as_ref().and_then(|ipam| ipam.driver.as_deref());
            [one.driver.as_deref(), ipam].contains(&Some(plugin))
        });
        Some(all.into_iter().filter_map(|one| one.name).collect())
    }

    /// The gateways of the network with this id, if the engine says them soon.
    pub fn query_network_gateways(
        &mut self,
        id: &str,
        interrupt: &Interrupt,
    ) -> Option<DockerNetworkGateways> {
        let answer = self.run_request("", interrupt, async |api| {
            let all = with_timeout(3 * SHORT_REQUEST_TIMEOUT, list_networks(api, &[])).await?;
            Ok((all, api.major_version().await?))
        });
        let (all, major) = answer.ok()?;
        let found = all.into_iter().find(|one| one.id.as_deref() == Some(id))?;
        Some(DockerNetworkGateways {
            listed: user_specified_gateways(&found.ipam?.config?),
            may_be_made_up: major.is_none_or(|major| major >= 29),
        })
    }

    /// Whether a network with IPv6 and outbound access is among those of the container with this id, or among
    /// all. None unless the engine says so soon. Docker answers both requests while it starts the container.
    pub fn has_ipv6_network(&mut self, id: Option<&str>, interrupt: &Interrupt) -> Option<bool> {
        let question = async |api: &mut EngineApiClient| {
            let mut all = list_networks(api, &[]).await?;
            all.retain(|one| one.enable_ipv6 == Some(true) && one.internal != Some(true));
            let Some(id) = id.filter(|_| !all.is_empty()) else {
                return Ok(!all.is_empty());
            };
            let found = api.list_all_containers(&[("id", &[id])]).await?.into_iter();
            let own = found.filter_map(|row| row.summary.network_settings?.networks);
            // A network that was named by its id has that id here until it is connected.
            let is_it = |one: &Network, name: &str| {
                one.name.as_deref() == Some(name)
                    || one.id.as_ref().is_some_and(|id| id.starts_with(name))
            };
            let mut names = own.flat_map(HashMap::into_keys);
            Ok(names.any(|name| all.iter().any(|one| is_it(one, &name))))
        };
        let answer = self.run_request("", interrupt, async |api| {
            with_timeout(3 * SHORT_REQUEST_TIMEOUT, question(api)).await
        });
        answer.ok()
    }

    /// The addresses that containers have asked for in a network, if the engine says them soon.
    pub fn list_static_addresses(
        &mut self,
        name: &NetworkName,
        interrupt: &Interrupt,
    ) -> Option<Vec<IpAddr>> {
        let all = self.run_request("", interrupt, async |api| {
            with_timeout(3 * SHORT_REQUEST_TIMEOUT, api.list_all_containers(&[])).await
        });
        let asked = all.ok()?.into_iter().filter_map(|row| {
            let mut networks = row.summary.network_settings?.networks?;
            networks.remove(name.as_str())?.ipam_config
        });
        let texts = asked.flat_map(|asked| [asked.ipv4_address, asked.ipv6_address]);
        Some(texts.filter_map(|text| text?.parse().ok()).collect())
    }

    /// Docker's networks of that name, or all of them; none if the engine is Podman.
    pub fn list_docker_networks(
        &mut self,
        name: Option<&NetworkName>,
        interrupt: &Interrupt,
    ) -> Result<Option<Vec<ListedNetwork>>> {
        // The filter is a regular expression, and no name has a backslash.
        let exactly = name.map_or_else(String::new, |name| format!("^\\Q{name}\\E$"));
        self.run_request("networks", interrupt, async |api| {
            if api.is_podman().await? {
                return Ok(None);
            }
            let all = list_networks(api, &[("name", &[exactly.as_str()])]).await?;
            Ok(Some(
                all.into_iter()
                    .filter_map(ListedNetwork::from_api)
                    .collect(),
            ))
        })
    }

    /// Has Docker create a network that leads to the registered one of the same name.
    pub fn create_network(
        &mut self,
        name: &NetworkName,
        spec: &NetworkSpec,
        labels: &[(&str, &str)],
        interrupt: &Interrupt,
    ) -> Result<()> {
        let request = build_create_network_request(name, spec, labels);
        self.run_request("", interrupt, async |api| {
            let made = api.request_object(async |client| client.create_network(request).await);
            separate_rejection_from_io_error(made.await)
        })?
    }

    /// The names of a network's containers, also of the stopped ones.
    pub fn list_containers_in_network(
        &mut self,
        network: &str,
        interrupt: &Interrupt,
    ) -> Result<Vec<String>> {
        let all = self.run_request("containers", interrupt, async |api| {
            api.list_all_containers(&[]).await
        })?;
        let names = all.into_iter().filter_map(|row| {
            row.summary.network_settings?.networks?.get(network)?;
            // Legacy links add names with a second slash.
            let names = row.summary.names?;
            let mut bare = names.iter().filter_map(|name| name.strip_prefix('/'));
            bare.find(|name| !name.contains('/')).map(str::to_owned)
        });
        Ok(names.collect())
    }

    pub fn disconnect_container(
        &mut self,
        network: &str,
        container: &str,
        interrupt: &Interrupt,
    ) -> Result<()> {
        let request = NetworkDisconnectRequest {
            container: container.into(),
            force: Some(true),
        };
        self.run_request("", interrupt, async |api| {
            let done = api
                .request_object(async |client| client.disconnect_network(network, request).await);
            separate_rejection_from_io_error(done.await)
        })?
    }

    /// Whether Docker is pruning. It refuses a second prune before it reads the filters (moby's daemon/prune.go), and
    /// these are invalid and match nothing.
    pub fn is_pruning(&mut self, interrupt: &Interrupt) -> Result<bool> {
        let filters =
            build_query_filter_map(&[("until", &["never"]), ("label", &["no such label"])]);
        let options = Some(PruneNetworksOptions { filters });
        self.run_request("", interrupt, async |api| {
            let answer = api
                .request_object(async |it| it.prune_networks(options).await)
                .await;
            Ok(matches!(
                answer,
                Err(EngineApiError::Refused { status: 409, .. })
            ))
        })
    }

    /// Has the stopped containers of a removed network start in the next one of its name. Docker would look for its
    /// id. `connect` replaces such a container's settings (`ConnectToNetwork` in moby).
    pub fn reconnect_stopped_containers(
        &mut self,
        name: &str,
        id: &str,
        interrupt: &Interrupt,
    ) -> Result<()> {
        let only = [("network", &[id][..])];
        let rows = self.run_request("", interrupt, async |api| {
            api.list_all_containers(&only).await
        })?;
        let mut outcome = Ok(());
        for container in rows.into_iter().filter_map(|row| row.summary.id) {
            let root = self.query_info(interrupt)?.data_root().unwrap_or_default();
            let file = root.join(format!("containers/{container}/config.v2.json"));
            let mac = read_requested_mac(&file, name);
            let lost = format!("Docker drops the MAC of {container:.12}, so recreate it");
            let moved = self.run_request("", interrupt, async |api| {
                let all = api.inspect_container(&container).await?.network_settings;
                let Some(mut own) = all.and_then(|it| it.networks?.remove(name)) else {
                    return Ok(Ok(()));
                };
                (own.network_id, own.mac_address) = (None, mac.clone());
                let request = NetworkConnectRequest {
                    container,
                    endpoint_config: Some(own),
                };
                separate_rejection_from_io_error(
                    api.request_object(async |it| it.connect_network(name, request).await)
                        .await,
                )
            });
            // Docker 25 to 29.2 ignore the MAC of a stopped container.
            let kept = (read_requested_mac(&file, name) == mac).then_some(());
            outcome = outcome
                .and(moved.flatten())
                .and(kept.ok_or(Error::failed(lost)));
        }
        outcome
    }

    /// Has Docker remove a network, and succeeds if it has none of that id.
    pub fn remove_network(&mut self, id: &str, interrupt: &Interrupt) -> Result<()> {
        self.run_request("", interrupt, async |api| {
            match api
                .request_object(async |client| client.remove_network(id).await)
                .await
            {
                Err(fault) if fault.is_not_found() => Ok(Ok(())),
                answer => separate_rejection_from_io_error(answer),
            }
        })?
    }
}
