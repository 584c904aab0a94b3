//! Describes a container, from the engine's API or, while the engine has it locked for its start,
//! from the engine's files. Some fields are available from just one of the two.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use bollard::models::ContainerInspectResponse;

use crate::health::healthcheck_status;
use crate::labels::EngineLabels;
use crate::network_settings::{self, ContainerEndpoint, parse_dns_server_addresses};
use crate::ports::{self, DockerPortBinding};
use crate::runc_init::is_full_container_id;
use crate::volumes::has_data_volume;
use netpipe_spec::labels::is_one_off;
use netpipe_spec::{BackendHealth, ComposeIdentity, Mac};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Container {
    pub id: String,
    pub name: String,
    /// The PID of the container's first process; `None` if it is not running.
    pub pid: Option<u32>,
    pub hostname: Option<String>,
    pub labels: EngineLabels,
    /// Whether the container's labels could not be read from the engine's files.
    pub labels_unknown: bool,
    /// The values of `--volumes-from`. Available only from the API.
    pub volumes_from: Vec<String>,
    /// The value of `--mac-address`. Available only from Docker's files.
    pub requested_mac: Option<Mac>,
    /// The result of the container's health check; `None` if it has no check.
    pub health: Option<BackendHealth>,
    /// How many networks the engine itself connects the container to, as `eth0`, `eth1` and so on.
    pub networks: u32,
    /// Whether one of those is the engine's default bridge. Available only from its files.
    pub is_on_default_bridge: bool,
    pub dns: Vec<IpAddr>,
    /// The resolv.conf that the engine generated for the container; `None` if it uses a user's file
    /// or another container's.
    pub resolv_conf: Option<PathBuf>,
    /// The container's endpoints in the engine's networks. Like `addresses` and `ports`, available
    /// only from the API.
    pub endpoints: Vec<ContainerEndpoint>,
    pub addresses: Vec<IpAddr>,
    pub ports: Vec<DockerPortBinding>,
    /// Whether the container has a writable mount that probably holds data.
    pub(super) has_volume: bool,
    /// The directory in which the engine describes its containers. Available only from its files.
    pub(super) described_in: Option<PathBuf>,
}

/// Removes the leading slash that Docker adds to container names.
pub(super) fn strip_leading_slash(name: &str) -> String {
    name.trim_start_matches('/').to_owned()
}

/// Returns whether `path` is where Docker or Podman generates the resolv.conf of container `id`.
fn is_generated_resolv_conf(path: &Path, id: &str) -> bool {
    ["", "/userdata"].iter().any(|subdir| path.ends_with(format!("{id}{subdir}/resolv.conf")))
}

impl Container {
    /// Creates a container from an engine's fields. A `pid` of 0 means that it is not running.
    pub(super) fn new(id: String, name: &str, pid: i64) -> Self {
        let pid = u32::try_from(pid).ok().filter(|pid| *pid > 0);
        Self { id, name: strip_leading_slash(name), pid, ..Self::default() }
    }

    /// Returns a placeholder for a container that is missing from the engine's files. Its labels
    /// count as unknown only if `id` is a full container id. Other ids belong to `podman build`
    /// steps, which have no labels.
    pub fn placeholder_for_unreadable(id: &str) -> Self {
        Self { labels_unknown: is_full_container_id(id), ..Self::default() }
    }

    #[must_use]
    pub fn with_labels(&self, labels: EngineLabels) -> Self {
        Self { labels, ..self.clone() }
    }

    /// Returns the Compose project and service that the container's labels name, if any. Returns
    /// `None` for a one-off job whose labels might come from its image, because an image could
    /// otherwise claim a service's network access.
    pub fn compose_identity(&self) -> Option<Box<ComposeIdentity>> {
        let has_unverified_labels =
            is_one_off(&self.labels) && self.labels.image_id_if_labels_need_verifying().is_some();
        if has_unverified_labels {
            return None;
        }
        ComposeIdentity::parse(&self.labels).map(Box::new)
    }
}

impl From<ContainerInspectResponse> for Container {
    fn from(inspected: ContainerInspectResponse) -> Self {
        let ports = ports::list_port_bindings(&inspected);
        let health = healthcheck_status(&inspected);

        let id = inspected.id.unwrap_or_default();
        let state = inspected.state.unwrap_or_default();
        // A container that is waiting to be restarted is reported as running too, but has no
        // process that netpipe could use.
        let is_running = state.running == Some(true) && state.restarting != Some(true);
        let pid = if is_running { state.pid.unwrap_or_default() } else { 0 };
        let config = inspected.config.unwrap_or_default();
        let host_config = inspected.host_config.unwrap_or_default();
        let (endpoints, addresses) = network_settings::parse_endpoints_and_addresses(
            inspected.network_settings.and_then(|settings| settings.networks),
        );

        let resolv_conf = inspected
            .resolv_conf_path
            .map(PathBuf::from)
            .filter(|path| is_generated_resolv_conf(path, &id));
        let has_volume = has_data_volume(inspected.mounts.as_deref());

        Self {
            hostname: config.hostname,
            labels: EngineLabels::from_api(config.labels, host_config.annotations, inspected.image),
            volumes_from: host_config.volumes_from.unwrap_or_default(),
            health,
            networks: endpoints.len().try_into().unwrap_or(u32::MAX),
            dns: parse_dns_server_addresses(host_config.dns),
            resolv_conf,
            endpoints,
            addresses: if is_running { addresses } else { Vec::new() },
            ports,
            has_volume,
            ..Self::new(id, &inspected.name.unwrap_or_default(), pid)
        }
    }
}
