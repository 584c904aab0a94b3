//! A container as its engine describes it, whether by its API or in its files.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use bollard::models::ContainerInspectResponse;

use crate::health::healthcheck_status;
use crate::labels::EngineLabels;
use crate::network_settings::{self, ContainerEndpoint, parse_dns_server_addresses};
use crate::ports::{self, DockerPortBinding};
use crate::runc_init::is_full_container_id;
use netpipe_spec::labels::is_one_off;
use netpipe_spec::{BackendHealth, ComposeIdentity, Mac};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Container {
    pub id: String,
    pub name: String,
    /// Its first process, if it runs.
    pub pid: Option<u32>,
    pub hostname: Option<String>,
    pub labels: EngineLabels,
    /// Whether its engine's files have failed to tell its labels.
    pub labels_unknown: bool,
    /// The values of `--volumes-from`. Only the API tells these.
    pub volumes_from: Vec<String>,
    /// The value of `--mac-address`. Only Docker's files tell it.
    pub requested_mac: Option<Mac>,
    /// The result of its health check; none if it has no check.
    pub check: Option<BackendHealth>,
    /// How many networks the engine itself connects it to, as `eth0`, `eth1` and so on.
    pub networks: u32,
    /// The DNS servers that it was given (`--dns`).
    pub dns: Vec<IpAddr>,
    /// The resolv.conf that the engine has made for it; none if it has a user's file or another container's.
    pub resolv_conf: Option<PathBuf>,
    /// Its links in the engine's networks. Only the API tells these, their addresses and the ports.
    pub endpoints: Vec<ContainerEndpoint>,
    pub addresses: Vec<IpAddr>,
    pub ports: Vec<DockerPortBinding>,
    pub(super) has_volume: bool,
}

/// A container's name without the slash that Docker puts before it.
pub(super) fn strip_leading_slash(name: &str) -> String {
    name.trim_start_matches('/').to_owned()
}

/// Whether a writable mount at this path is likely to hold data, and not settings or a socket.
pub(super) fn mount_path_likely_holds_data(path: &Path) -> bool {
    let others = [
        "/etc", "/run", "/var/run", "/var/log", "/tmp", "/dev", "/proc", "/sys",
    ];
    path.extension().is_none() && !others.iter().any(|it| path.starts_with(it))
}

impl Container {
    /// From an engine's fields, where a process id of 0 means none.
    pub(super) fn new(id: String, name: &str, pid: i64) -> Self {
        let pid = u32::try_from(pid).ok().filter(|pid| *pid > 0);
        Self {
            id,
            name: strip_leading_slash(name),
            pid,
            ..Self::default()
        }
    }

    /// A container that is in none of its engine's files. A step of `podman build` has an id of another form, and no
    /// labels.
    pub fn placeholder_for_unreadable(id: &str) -> Self {
        Self {
            labels_unknown: is_full_container_id(id),
            ..Self::default()
        }
    }

    #[must_use]
    pub fn with_labels(&self, labels: EngineLabels) -> Self {
        Self {
            labels,
            ..self.clone()
        }
    }

    /// A one-off job gets rights by its role, so it has none while the labels may be its image's.
    pub fn compose_identity(&self) -> Option<Box<ComposeIdentity>> {
        let is_doubtful =
            is_one_off(&self.labels) && self.labels.image_needing_label_check().is_some();
        ComposeIdentity::parse(&self.labels, self.has_volume)
            .filter(|_| !is_doubtful)
            .map(Box::new)
    }
}

impl From<ContainerInspectResponse> for Container {
    fn from(found: ContainerInspectResponse) -> Self {
        let ports = ports::list_port_bindings(&found);
        let check = healthcheck_status(&found);
        let id = found.id.unwrap_or_default();
        let state = found.state.unwrap_or_default();
        let runs = state.running == Some(true) && state.restarting != Some(true);
        let pid = state.pid.filter(|_| runs).unwrap_or_default();
        let config = found.config.unwrap_or_default();
        let options = found.host_config.unwrap_or_default();
        let (endpoints, addresses) = network_settings::parse_endpoints_and_addresses(
            found.network_settings.and_then(|all| all.networks),
        );
        // Docker's, and Podman's.
        let own = ["", "/userdata"].map(|below| format!("{id}{below}/resolv.conf"));
        let file = found.resolv_conf_path.map(PathBuf::from);
        // A tmpfs has no source.
        let mounts = found.mounts.into_iter().flatten();
        let mut mounts = mounts.filter(|it| {
            it.rw == Some(true) && it.source.as_ref().is_some_and(|it| !it.is_empty())
        });
        Self {
            hostname: config.hostname,
            labels: EngineLabels::from_api(config.labels, options.annotations, found.image),
            volumes_from: options.volumes_from.unwrap_or_default(),
            check,
            networks: endpoints.len().try_into().unwrap_or(u32::MAX),
            dns: parse_dns_server_addresses(options.dns),
            resolv_conf: file.filter(|path| own.iter().any(|own| path.ends_with(own))),
            endpoints,
            addresses: if runs { addresses } else { Vec::new() },
            ports,
            has_volume: mounts.any(|it| {
                it.destination
                    .is_some_and(|path| mount_path_likely_holds_data(path.as_ref()))
            }),
            ..Self::new(id, &found.name.unwrap_or_default(), pid)
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn settings_and_sockets_are_no_data() {
        for path in ["/var/lib/postgresql/data", "/data", "/runtime"] {
            assert!(super::mount_path_likely_holds_data(path.as_ref()), "{path}");
        }
        for path in [
            "/etc/caddy/Caddyfile",
            "/var/run/docker.sock",
            "/app/config.yaml",
        ] {
            assert!(
                !super::mount_path_likely_holds_data(path.as_ref()),
                "{path}"
            );
        }
    }
}
