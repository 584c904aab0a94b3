//! Notes that a container got its interface by joining a network of Docker, Podman or CNI.
//!
//! Such an engine decides when the interface goes away, and Docker also sets the addresses and
//! routes itself.

use std::fmt;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::record::AttachmentRecord;

/// A container's membership in a network that a container engine manages, with the engine's ID for
/// the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineNetworkMembership {
    pub name: EngineNetworkName,
    pub container: String,
    /// Whether the engine's network is `--internal`, so that the container may neither reach
    /// external networks nor resolve external names.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub internal: bool,
    /// An address from the engine's own allocator, which the container has besides the addresses
    /// from netpipe. Only the tenant's router on this host has a route to this address.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub local_address: Option<IpNetwork>,
}

/// The engine and name of an engine's network. Stored and displayed as text, such as
/// `CNI network lan`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum EngineNetworkName {
    Cni(String),
    Podman(String),
    /// A Docker network. The name is `None` until the container has started, because Docker reports
    /// it only then.
    Docker(Option<String>),
    /// An unrecognised kind of network, written by a later release.
    Other(String),
}

impl EngineNetworkMembership {
    /// The prefix of the stored names of Docker's networks.
    pub(super) const DOCKER_NAME_PREFIX: &str = "Docker network";

    /// Returns whether this is a Docker network. Docker itself moves the link into the container,
    /// and sets the addresses and routes there.
    pub fn is_docker(&self) -> bool {
        matches!(self.name, EngineNetworkName::Docker(_))
    }

    /// Returns whether this is a CNI network, in which further plugins may be chained after
    /// netpipe.
    pub fn allows_cni_chaining(&self) -> bool {
        matches!(self.name, EngineNetworkName::Cni(_))
    }

    /// Returns the engine's command name (`docker` or `podman`) and the engine's name for the
    /// network, if both are known.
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

impl AttachmentRecord {
    pub fn engine_local_address(&self) -> Option<IpNetwork> {
        self.engine_network.as_ref()?.local_address
    }

    /// Returns the addresses that the tenant's router on this host routes to the attachment.
    pub fn addresses_routed_by_tenant_router(&self) -> Vec<IpNetwork> {
        self.addresses.iter().copied().chain(self.engine_local_address()).collect()
    }

    /// Returns whether Docker manages the attachment's default routes, and so may move them to
    /// another of the container's networks. This holds for every Docker endpoint except in an
    /// internal tenant network, where netpipe manages them.
    pub fn are_default_routes_managed_by_docker(&self) -> bool {
        // netpipe gives its own default routes a metric, which Docker's routes lack.
        let is_routed_by_netpipe = self.tenant.is_some() && self.metric.is_some();
        self.is_docker_endpoint() && !is_routed_by_netpipe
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
