//! The network of a container engine that an attachment belongs to.

use std::fmt;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::record::AttachmentRecord;

/// A network that a container engine manages, with the engine's id of a container in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineNetworkMembership {
    pub name: EngineNetworkName,
    pub container: String,
    /// Whether the engine keeps the network from the outside (`--internal`), and so from its names.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub internal: bool,
    /// A second address from the engine's own allocator, which only this host's router leads to.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub local_address: Option<IpNetwork>,
}

/// Stored and shown as text, such as `CNI network lan`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum EngineNetworkName {
    Cni(String),
    Podman(String),
    /// Docker names the network only after the container has started.
    Docker(Option<String>),
    /// Written by a later release.
    Other(String),
}

impl AttachmentRecord {
    pub fn engine_local_address(&self) -> Option<IpNetwork> {
        self.engine_network.as_ref()?.local_address
    }

    /// The addresses that a tenant's router on this host leads to.
    pub fn routed_addresses(&self) -> Vec<IpNetwork> {
        let own = self.addresses.iter().copied();
        own.chain(self.engine_local_address()).collect()
    }

    /// Whether its default routes are Docker's, which moves them between its networks as it sees fit.
    /// Docker sets no metric, so those of an internal network are netpipe's.
    pub fn is_routed_by_docker(&self) -> bool {
        let is_internal = self.tenant.is_some() && self.metric.is_some();
        self.is_docker_endpoint() && !is_internal
    }
}

impl EngineNetworkMembership {
    /// The prefix of the stored names of Docker's networks.
    pub(super) const DOCKER_NAME_PREFIX: &str = "Docker network";

    /// Whether Docker moves the link into the container, and sets the addresses and routes there.
    pub fn is_docker(&self) -> bool {
        matches!(self.name, EngineNetworkName::Docker(_))
    }

    /// Whether further plugins may follow netpipe.
    pub fn allows_cni_chaining(&self) -> bool {
        matches!(self.name, EngineNetworkName::Cni(_))
    }

    /// The engine's command, and its name for the network.
    pub fn engine_and_name(&self) -> Option<(&str, &str)> {
        match &self.name {
            EngineNetworkName::Docker(Some(name)) => Some(("docker", name)),
            EngineNetworkName::Podman(name) => Some(("podman", name)),
            _ => None,
        }
    }
}

impl fmt::Display for EngineNetworkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cni(name) => write!(f, "CNI network {name}"),
            Self::Podman(name) => write!(f, "Podman network {name}"),
            Self::Docker(Some(name)) => {
                write!(f, "{} {name}", EngineNetworkMembership::DOCKER_NAME_PREFIX)
            }
            Self::Docker(None) => f.write_str(EngineNetworkMembership::DOCKER_NAME_PREFIX),
            Self::Other(text) => f.write_str(text),
        }
    }
}

impl From<String> for EngineNetworkName {
    fn from(text: String) -> Self {
        match text.split_once(" network ") {
            Some(("CNI", name)) => Self::Cni(name.into()),
            Some(("Podman", name)) => Self::Podman(name.into()),
            Some(("Docker", name)) => Self::Docker(Some(name.into())),
            _ if text == EngineNetworkMembership::DOCKER_NAME_PREFIX => Self::Docker(None),
            _ => Self::Other(text),
        }
    }
}

impl From<EngineNetworkName> for String {
    fn from(name: EngineNetworkName) -> Self {
        name.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::EngineNetworkName::{self, Cni, Docker, Other, Podman};

    #[test]
    fn stored_names_are_read_and_written_unchanged() {
        for (text, name) in [
            ("CNI network a network b", Cni("a network b".into())),
            ("CNI network ", Cni(String::new())),
            ("Podman network lan", Podman("lan".into())),
            ("Docker network lan", Docker(Some("lan".into()))),
            ("Docker network", Docker(None)),
            ("LXC network lan", Other("LXC network lan".into())),
        ] {
            assert_eq!(EngineNetworkName::from(text.to_owned()), name);
            assert_eq!(serde_json::to_value(name).unwrap(), text);
        }
    }
}
