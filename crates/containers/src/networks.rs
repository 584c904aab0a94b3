//! Lists, creates and removes an engine's networks. Docker knows nothing of a network that is only
//! registered with netpipe, so it needs one of its own, whose options name that network or a
//! tenant.

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use bollard::models::{
    ContainerSummary, Ipam, IpamConfig, Network, NetworkConnectRequest, NetworkCreateRequest,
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

pub const DRIVER_NAME: &str = "netpipe";

/// The option, of both the network and the IPAM driver, that names a registered netpipe network.
const NETWORK_OPTION: &str = "network";

/// The driver option that names a tenant. The Docker network is then backed by the tenant's network
/// of the same name.
pub const TENANT_OPTION: &str = "tenant";

/// The option, of both drivers, that marks netpipe's own Docker network for a network without a
/// tenant or NAT. A label would not do, because Docker passes none to a driver.
pub const UNMANAGED_MIRROR_OPTION: &str = "netpipe.mirror";

/// The timeout for listing networks or containers, if the caller can do without the result.
const OPTIONAL_LIST_TIMEOUT: Duration = SHORT_REQUEST_TIMEOUT.saturating_mul(3);

const NO_SUBJECT: &str = "";

/// The first major release of Docker that always lists the gateways that it has chosen itself.
const FIRST_DOCKER_LISTING_AUTO_GATEWAYS: u32 = 29;

/// The first major release of Docker that requests no IPv4 pool for a network without IPv4.
const FIRST_DOCKER_WITH_OPTIONAL_IPV4: u32 = 28;

const HTTP_CONFLICT: u16 = 409;

#[derive(Debug)]
pub struct ListedNetwork {
    pub id: String,
    pub name: String,
    pub labels: HashMap<String, String>,
    /// The name of the registered netpipe network behind this Docker network; `None` if it has
    /// another driver, or neither the `network` nor the `tenant` option.
    pub registered_network: Option<String>,
    pub has_unmanaged_mirror_option: bool,
    pub subnets: Vec<IpNetwork>,
}

#[derive(Debug)]
pub struct DockerNetworkGateways {
    pub listed: Vec<IpAddr>,
    /// Whether `listed` may include gateways that Docker chose itself, as it does since Docker 29
    /// (`buildIPAMResources` in moby's daemon/network.go).
    pub may_be_auto_assigned: bool,
}

impl ListedNetwork {
    fn from_api(network: Network) -> Option<Self> {
        let is_netpipe_driver = network.driver.as_deref() == Some(DRIVER_NAME);
        // Another driver may have an option called `network` or `tenant` too, so ignore its
        // options.
        let mut options = match network.options {
            Some(options) if is_netpipe_driver => options,
            _ => HashMap::new(),
        };
        let name = network.name?;
        let tenant_network = options.contains_key(TENANT_OPTION).then(|| name.clone());
        let pools = network.ipam.and_then(|ipam| ipam.config).into_iter().flatten();

        Some(Self {
            id: network.id?,
            name,
            labels: network.labels.unwrap_or_default(),
            registered_network: options.remove(NETWORK_OPTION).or(tenant_network),
            has_unmanaged_mirror_option: options.contains_key(UNMANAGED_MIRROR_OPTION),
            subnets: pools.filter_map(|pool| pool.subnet?.parse().ok()).collect(),
        })
    }
}

#[derive(Default)]
pub struct Endpoints {
    pub ids: Vec<String>,
    pub ips: Vec<IpAddr>,
}

fn uses_netpipe(network: &Network) -> bool {
    let ipam_driver = network.ipam.as_ref().and_then(|ipam| ipam.driver.as_deref());
    [network.driver.as_deref(), ipam_driver].contains(&Some(DRIVER_NAME))
}

impl EngineClient {
    /// Lists the names of the networks that use netpipe as their network driver or IPAM driver.
    /// Returns `None` if the request fails.
    pub fn list_networks_using_plugin(&mut self, interrupt: &Interrupt) -> Option<Vec<String>> {
        let result =
            self.run_request(NO_SUBJECT, interrupt, async |api| list_networks(api, &[]).await);
        let mut networks = result.ok()?;
        networks.retain(uses_netpipe);
        Some(networks.into_iter().filter_map(|network| network.name).collect())
    }

    /// Returns the gateways of the network with this id, or `None` if there is no such network, it
    /// has no IPAM configuration, or the engine does not respond promptly.
    pub fn query_network_gateways(
        &mut self,
        id: &str,
        interrupt: &Interrupt,
    ) -> Option<DockerNetworkGateways> {
        let result = self.run_request(NO_SUBJECT, interrupt, async |api| {
            let networks = with_timeout(OPTIONAL_LIST_TIMEOUT, list_networks(api, &[])).await?;
            Ok((networks, api.major_version().await?))
        });

        let (networks, major) = result.ok()?;
        let network = networks.into_iter().find(|network| network.id.as_deref() == Some(id))?;
        Some(DockerNetworkGateways {
            listed: user_specified_gateways(&network.ipam?.config?),
            // If Docker's release is unknown, assume version 29 or later.
            may_be_auto_assigned: major
                .is_none_or(|major| major >= FIRST_DOCKER_LISTING_AUTO_GATEWAYS),
        })
    }

    /// Returns whether the container with this `id` is in a non-internal IPv6 network or, without
    /// an `id`, whether any such network exists. Returns `None` if the engine does not respond
    /// promptly. Only lists networks and containers, which Docker can do even while it is starting
    /// the container.
    pub fn has_ipv6_network(&mut self, id: Option<&str>, interrupt: &Interrupt) -> Option<bool> {
        let result = self.run_request(NO_SUBJECT, interrupt, async |api| {
            with_timeout(OPTIONAL_LIST_TIMEOUT, query_has_ipv6_network(api, id)).await
        });
        result.ok()
    }

    /// Lists the static addresses that containers have requested in a network. Returns `None` if
    /// the engine does not respond promptly.
    pub fn list_static_addresses(
        &mut self,
        name: &NetworkName,
        interrupt: &Interrupt,
    ) -> Option<Vec<IpAddr>> {
        let result = self.run_request(NO_SUBJECT, interrupt, async |api| {
            with_timeout(OPTIONAL_LIST_TIMEOUT, api.list_all_containers(&[])).await
        });

        // In each container that is in the network, the endpoint's `ipam_config` has the addresses
        // given with `--ip` and `--ip6`.
        let ipam_configs = result.ok()?.into_iter().filter_map(|entry| {
            let mut networks = entry.summary.network_settings?.networks?;
            networks.remove(name.as_str())?.ipam_config
        });
        let address_texts =
            ipam_configs.flat_map(|config| [config.ipv4_address, config.ipv6_address]);
        Some(address_texts.filter_map(|text| text?.parse().ok()).collect())
    }

    /// Lists Docker's networks, optionally only those with this `name`. Returns `None` if the
    /// engine is Podman.
    pub fn list_docker_networks(
        &mut self,
        name: Option<&NetworkName>,
        interrupt: &Interrupt,
    ) -> Result<Option<Vec<ListedNetwork>>> {
        // The name filter is a regular expression. Quoting with `\Q…\E` is safe, because names
        // contain no backslash.
        let name_pattern = name.map_or_default(|name| format!("^\\Q{name}\\E$"));
        self.run_request("networks", interrupt, async |api| {
            if api.is_podman().await? {
                return Ok(None);
            }
            let networks = list_networks(api, &[("name", &[name_pattern.as_str()])]).await?;
            Ok(Some(networks.into_iter().filter_map(ListedNetwork::from_api).collect()))
        })
    }

    /// Lists the endpoints in networks that use netpipe. Unlike the list of containers, it has
    /// those of a container that is still starting. Returns `None` if the engine is Podman.
    pub fn list_endpoints(&mut self, interrupt: &Interrupt) -> Result<Option<Endpoints>> {
        self.run_request("networks", interrupt, async |api| {
            if api.is_podman().await? {
                return Ok(None);
            }
            let mut known = Endpoints::default();
            let networks = list_networks(api, &[]).await?;
            for network in networks.into_iter().filter(uses_netpipe) {
                let id = network.id.unwrap_or_default();
                let response = api.request_json_object_with_timeout(async |client| {
                    client.inspect_network(&id, None).await
                });
                let endpoints = match response.await {
                    Err(error) if error.is_not_found() => continue,
                    network => network?.containers.unwrap_or_default(),
                };
                for endpoint in endpoints.into_values() {
                    known.ids.extend(endpoint.endpoint_id);
                    for text in [endpoint.ipv4_address, endpoint.ipv6_address].iter().flatten() {
                        known.ips.extend(text.parse().map(|ip: IpNetwork| ip.ip()));
                    }
                }
            }
            Ok(Some(known))
        })
    }

    /// Returns whether this Docker is too old for a network without IPv4.
    pub fn is_too_old_for_ipv6_only_networks(&mut self, interrupt: &Interrupt) -> Result<bool> {
        let major =
            self.run_request(NO_SUBJECT, interrupt, async |api| api.major_version().await)?;
        Ok(major.is_some_and(|major| major < FIRST_DOCKER_WITH_OPTIONAL_IPV4))
    }

    /// Creates a Docker network that is backed by the registered netpipe network of the same name.
    pub fn create_network(
        &mut self,
        name: &NetworkName,
        spec: &NetworkSpec,
        labels: &[(&str, &str)],
        interrupt: &Interrupt,
    ) -> Result<()> {
        let request = build_create_network_request(name, spec, labels);
        self.run_mutating_request(interrupt, async |api| {
            let response = api.request_json_object_with_timeout(async |client| {
                client.create_network(request).await
            });
            ChangeOutcome::from_response(response.await)
        })
    }

    /// Runs a request that changes something. A rejection becomes an error with the engine's own
    /// message.
    fn run_mutating_request(
        &mut self,
        interrupt: &Interrupt,
        request: impl AsyncFnOnce(&mut EngineApiClient) -> EngineApiResult<ChangeOutcome>,
    ) -> Result<()> {
        self.run_request(NO_SUBJECT, interrupt, request)?.into_result()
    }

    /// Lists the names of the containers in a network, including stopped containers.
    pub fn list_containers_in_network(
        &mut self,
        network: &str,
        interrupt: &Interrupt,
    ) -> Result<Vec<String>> {
        let entries = self
            .run_request("containers", interrupt, async |api| api.list_all_containers(&[]).await)?;

        Ok(entries
            .into_iter()
            .filter_map(|entry| container_name_if_in_network(entry.summary, network))
            .collect())
    }

    pub fn disconnect_container(
        &mut self,
        network: &str,
        container: &str,
        interrupt: &Interrupt,
    ) -> Result<()> {
        let request = NetworkDisconnectRequest { container: container.into(), force: Some(true) };
        self.run_mutating_request(interrupt, async |api| {
            let response = api.request_json_object_with_timeout(async |client| {
                client.disconnect_network(network, request).await
            });
            ChangeOutcome::from_response(response.await)
        })
    }

    /// Returns whether Docker is currently pruning, by requesting a prune with invalid filters that
    /// match nothing. Docker rejects a concurrent prune before it reads the filters (moby's
    /// daemon/prune.go).
    pub fn is_docker_prune_running(&mut self, interrupt: &Interrupt) -> Result<bool> {
        let filters =
            build_query_filter_map(&[("until", &["never"]), ("label", &["no such label"])]);
        let options = Some(PruneNetworksOptions { filters });
        self.run_request(NO_SUBJECT, interrupt, async |api| {
            let result = api
                .request_json_object_with_timeout(async |client| {
                    client.prune_networks(options).await
                })
                .await;
            Ok(matches!(result, Err(EngineApiError::Refused { status: HTTP_CONFLICT, .. })))
        })
    }

    /// Reconnects the stopped containers of the removed network `old_network_id` to the new network
    /// called `network_name`.
    ///
    /// Without this, Docker would look for the old id when it starts the containers. For a stopped
    /// container, Docker's `connect` replaces the old endpoint settings (`ConnectToNetwork` in
    /// moby).
    pub fn reconnect_stopped_containers(
        &mut self,
        network_name: &str,
        old_network_id: &str,
        interrupt: &Interrupt,
    ) -> Result<()> {
        let filters = [("network", &[old_network_id][..])];
        let entries = self.run_request(NO_SUBJECT, interrupt, async |api| {
            api.list_all_containers(&filters).await
        })?;

        // Try every container even if reconnecting one fails, and return the first error.
        let mut first_failure = Ok(());
        for container in entries.into_iter().filter_map(|entry| entry.summary.id) {
            let data_root = self.query_info(interrupt)?.data_root().unwrap_or_default();
            let result =
                self.reconnect_keeping_mac(network_name, &container, &data_root, interrupt);
            first_failure = first_failure.and(result);
        }
        first_failure
    }

    /// Reconnects one stopped container to `network`, and fails if it loses its requested MAC.
    fn reconnect_keeping_mac(
        &mut self,
        network: &str,
        container: &str,
        data_root: &Path,
        interrupt: &Interrupt,
    ) -> Result<()> {
        let config_file = data_root.join(format!("containers/{container}/config.v2.json"));
        let mac = read_requested_mac(&config_file, network);
        self.run_mutating_request(interrupt, async |api| {
            reconnect_container(api, network, container.to_owned(), mac.clone()).await
        })?;

        // Read the MAC back, because Docker 25 to 29.2 ignore it when connecting a stopped
        // container.
        if read_requested_mac(&config_file, network) != mac {
            return Err(Error::failed(format!(
                "Docker drops the MAC of {container:.12}, so recreate it"
            )));
        }
        Ok(())
    }

    /// Removes a Docker network. Succeeds if no network has this id.
    pub fn remove_network(&mut self, id: &str, interrupt: &Interrupt) -> Result<()> {
        self.run_mutating_request(interrupt, async |api| {
            let response = api
                .request_json_object_with_timeout(async |client| client.remove_network(id).await);
            match response.await {
                Err(error) if error.is_not_found() => Ok(ChangeOutcome::Done),
                result => ChangeOutcome::from_response(result),
            }
        })
    }
}

enum ChangeOutcome {
    Done,
    /// The engine refused, with this message for the user.
    Rejected(String),
}

impl ChangeOutcome {
    /// Treats the engine's rejection as an outcome. Communication failures stay errors.
    fn from_response<T>(response: EngineApiResult<T>) -> EngineApiResult<Self> {
        match response {
            Ok(_) => Ok(Self::Done),
            Err(EngineApiError::Refused { message, .. }) => Ok(Self::Rejected(message)),
            Err(error) => Err(error),
        }
    }

    /// Turns a rejection into an error with the engine's message, shortened and without control
    /// characters.
    fn into_result(self) -> Result<()> {
        const MAX_MESSAGE_CHARS: usize = 500;

        let Self::Rejected(message) = self else {
            return Ok(());
        };
        let printable = message.chars().filter(|c| !c.is_control());
        Err(Error::failed(printable.take(MAX_MESSAGE_CHARS).collect::<String>()))
    }
}

async fn list_networks(
    api: &mut EngineApiClient,
    filters: &[(&str, &[&str])],
) -> EngineApiResult<Vec<Network>> {
    let options = ListNetworksOptions { filters: build_query_filter_map(filters) };
    api.request_json_object_with_timeout(async |client| client.list_networks(Some(options)).await)
        .await
}

fn container_name_if_in_network(container: ContainerSummary, network: &str) -> Option<String> {
    if !container.network_settings?.networks?.contains_key(network) {
        return None;
    }

    // Skip the extra names that legacy links add, which contain a second slash.
    let names = container.names?;
    let mut bare_names = names.iter().filter_map(|name| name.strip_prefix('/'));
    bare_names.find(|name| !name.contains('/')).map(str::to_owned)
}

fn build_create_network_request(
    name: &NetworkName,
    spec: &NetworkSpec,
    labels: &[(&str, &str)],
) -> NetworkCreateRequest {
    let to_owned_pair = |&(key, value): &(&str, &str)| (key.to_owned(), value.to_owned());
    // Docker passes separate options to the network driver and to the IPAM driver, which assigns
    // the addresses. netpipe is both, so both get the network's name.
    let mut options = HashMap::from([(NETWORK_OPTION.to_owned(), name.to_string())]);
    if !spec.is_managed() {
        options.insert(UNMANAGED_MIRROR_OPTION.into(), true.to_string());
    }
    // Docker cannot change a gateway, so it does not learn of one that is not netpipe's.
    let fixed_gateway = |subnet| spec.gateway_for(subnet).filter(|_| spec.is_managed());
    let subnets = spec.subnets.iter().map(|subnet| IpamConfig {
        subnet: Some(subnet.to_string()),
        gateway: fixed_gateway(*subnet).map(|ip| ip.to_string()),
        ..IpamConfig::default()
    });

    NetworkCreateRequest {
        name: name.to_string(),
        driver: Some(DRIVER_NAME.into()),
        options: Some(options.clone()),
        labels: Some(labels.iter().map(to_owned_pair).collect()),
        internal: Some(spec.internal),
        enable_ipv4: Some(spec.subnets.iter().any(|subnet| subnet.is_ipv4())),
        enable_ipv6: Some(spec.subnets.iter().any(|subnet| subnet.is_ipv6())),
        ipam: Some(Ipam {
            driver: Some(DRIVER_NAME.into()),
            config: Some(subnets.collect()),
            options: Some(options),
        }),
        ..NetworkCreateRequest::default()
    }
}

/// Reads the MAC that a stopped container requested in a network from its config file, the only
/// place that has it.
fn read_requested_mac(file: &Path, network: &str) -> Option<String> {
    let config: serde_json::Value = serde_json::from_slice(&std::fs::read(file).ok()?).ok()?;
    let mac = &config["NetworkSettings"]["Networks"][network]["DesiredMacAddress"];
    mac.as_str().map(Into::into)
}

async fn query_has_ipv6_network(
    api: &mut EngineApiClient,
    container_id: Option<&str>,
) -> EngineApiResult<bool> {
    let mut networks = list_networks(api, &[]).await?;
    networks.retain(|network| network.enable_ipv6 == Some(true) && network.internal != Some(true));
    if networks.is_empty() {
        return Ok(false);
    }
    match container_id {
        Some(id) => is_container_in_any_network(api, id, &networks).await,
        None => Ok(true),
    }
}

async fn is_container_in_any_network(
    api: &mut EngineApiClient,
    container_id: &str,
    networks: &[Network],
) -> EngineApiResult<bool> {
    // If the user referred to a network by its id or an id prefix, the container's entry has that
    // text in place of the network's name until the container is connected.
    let is_named = |network: &Network, name: &str| {
        network.name.as_deref() == Some(name)
            || network.id.as_ref().is_some_and(|network_id| network_id.starts_with(name))
    };
    let entries = api.list_all_containers(&[("id", &[container_id])]).await?;
    let mut joined_networks = entries
        .into_iter()
        .filter_map(|entry| entry.summary.network_settings?.networks)
        .flat_map(HashMap::into_keys);
    Ok(joined_networks.any(|name| networks.iter().any(|network| is_named(network, &name))))
}

/// Connects a stopped container to the network `name` again, with its old endpoint settings and
/// `mac`. Does nothing if it is not in that network.
async fn reconnect_container(
    api: &mut EngineApiClient,
    name: &str,
    container: String,
    mac: Option<String>,
) -> EngineApiResult<ChangeOutcome> {
    let settings = api.inspect_container(&container).await?.network_settings;
    let Some(mut endpoint) = settings.and_then(|settings| settings.networks?.remove(name)) else {
        return Ok(ChangeOutcome::Done);
    };
    endpoint.network_id = None;
    endpoint.mac_address = mac;

    let request = NetworkConnectRequest { container, endpoint_config: Some(endpoint) };
    let response = api.request_json_object_with_timeout(async |client| {
        client.connect_network(name, request).await
    });
    ChangeOutcome::from_response(response.await)
}
