//! Converts the published ports of `docker inspect`, which are strings such as `80/tcp`, into the
//! numeric bindings that Docker passes to a network driver.

use bollard::models::{ContainerInspectResponse, HostConfig, PortBinding};
use serde::Deserialize;

/// One published port of a container, as Docker passes it to a driver (`PortBinding` in moby's
/// libnetwork/types).
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerPortBinding {
    /// The IP protocol number.
    pub proto: u8,
    pub port: u16,
    #[serde(rename = "HostIP")]
    pub host_ip: String,
    /// The first host port of the range; 0 means any free port.
    pub host_port: u16,
    pub host_port_end: u16,
}

const IPPROTO_TCP: u8 = 6;
const IPPROTO_UDP: u8 = 17;

impl DockerPortBinding {
    /// Converts a binding from the API, where the container's port is a string such as `80/tcp`.
    /// Returns `None` for a protocol other than TCP and UDP, or an invalid port.
    fn parse(container_port: &str, binding: &PortBinding) -> Option<Self> {
        let (port, protocol) = container_port.split_once('/').unwrap_or((container_port, "tcp"));
        let host = binding.host_port.as_deref().filter(|text| !text.is_empty()).unwrap_or("0");
        let (first, last) = host.split_once('-').unwrap_or((host, host));

        Some(Self {
            proto: match protocol {
                "tcp" => IPPROTO_TCP,
                "udp" => IPPROTO_UDP,
                _ => return None,
            },
            port: port.parse().ok()?,
            host_ip: binding.host_ip.clone().unwrap_or_default(),
            host_port: first.parse().ok()?,
            host_port_end: last.parse().ok()?,
        })
    }
}

/// Lists the TCP and UDP port bindings that Docker would pass to a driver for this container.
pub(super) fn list_port_bindings(container: &ContainerInspectResponse) -> Vec<DockerPortBinding> {
    let Some(host_config) = &container.host_config else {
        return Vec::new();
    };

    // `-p` publishes ports explicitly.
    let mut bindings = Vec::new();
    for (container_port, host_bindings) in host_config.port_bindings.iter().flatten() {
        for binding in host_bindings.iter().flatten() {
            bindings.extend(DockerPortBinding::parse(container_port, binding));
        }
    }

    // `-P` publishes the other exposed ports, each on any free port.
    if host_config.publish_all_ports == Some(true)
        && let Some(config) = &container.config
    {
        let any_host_port = PortBinding::default();
        for port in config.exposed_ports.iter().flatten() {
            if find_host_bindings_of_container_port(host_config, port)
                .is_none_or(<[PortBinding]>::is_empty)
            {
                bindings.extend(DockerPortBinding::parse(port, &any_host_port));
            }
        }
    }
    bindings
}

fn find_host_bindings_of_container_port<'a>(
    host_config: &'a HostConfig,
    container_port: &str,
) -> Option<&'a [PortBinding]> {
    host_config.port_bindings.as_ref()?.get(container_port)?.as_deref()
}
