//! The ports that a container of Docker's is to publish (`docker run -p`, `-P`).

use bollard::models::{ContainerInspectResponse, PortBinding};
use serde::Deserialize;

/// One port of a container, as Docker passes it to a driver (`PortBinding` of moby's libnetwork/types).
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DockerPortBinding {
    /// The number of the protocol in IP.
    pub proto: u8,
    pub port: u16,
    #[serde(rename = "HostIP")]
    pub host_ip: String,
    /// 0 for any port.
    pub host_port: u16,
    pub host_port_end: u16,
}

impl DockerPortBinding {
    /// From the API's form, in which the container's port is a text such as `80/tcp`.
    fn parse(inside: &str, outside: &PortBinding) -> Option<Self> {
        let (port, protocol) = inside.split_once('/').unwrap_or((inside, "tcp"));
        let host = outside.host_port.as_deref().filter(|text| !text.is_empty());
        let host = host.unwrap_or("0");
        let (first, last) = host.split_once('-').unwrap_or((host, host));
        Some(Self {
            proto: match protocol {
                "tcp" => 6,
                "udp" => 17,
                _ => return None,
            },
            port: port.parse().ok()?,
            host_ip: outside.host_ip.clone().unwrap_or_default(),
            host_port: first.parse().ok()?,
            host_port_end: last.parse().ok()?,
        })
    }
}

/// The TCP and UDP ports that Docker would pass to a driver for this container.
pub(super) fn list_port_bindings(container: &ContainerInspectResponse) -> Vec<DockerPortBinding> {
    let Some(options) = &container.host_config else {
        return Vec::new();
    };
    let named = |inside: &str| options.port_bindings.as_ref()?.get(inside)?.as_ref();
    let mut all = Vec::new();
    for (inside, outside) in options.port_bindings.iter().flatten() {
        let outside = outside.iter().flatten();
        all.extend(outside.filter_map(|one| DockerPortBinding::parse(inside, one)));
    }
    if options.publish_all_ports == Some(true) {
        let exposed = container.config.iter();
        let exposed = exposed.flat_map(|config| config.exposed_ports.iter().flatten());
        let unnamed = exposed.filter(|inside| named(inside).is_none_or(Vec::is_empty));
        all.extend(
            unnamed.filter_map(|inside| DockerPortBinding::parse(inside, &PortBinding::default())),
        );
    }
    all
}
