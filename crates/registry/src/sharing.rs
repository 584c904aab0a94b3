//! What a network, bridge or tunnel records about those who asked for it after its creator.

use serde::{Deserialize, Serialize};

use netpipe_spec::TopologyName;

/// Compose services and Docker networks are not listed here, because their own records name what they use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SharedObjectOwnership {
    /// Whether a command has asked for it too, so that only a command removes it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub permanent: bool,
    /// Whether its creator has left it to other users, the last of which removes it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub inherited: bool,
    /// The topologies that need it, but do not own it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub topologies: Vec<TopologyName>,
}

impl SharedObjectOwnership {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
