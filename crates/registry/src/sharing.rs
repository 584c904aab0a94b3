//! Records who else uses a network, bridge or tunnel besides its creator.

use serde::{Deserialize, Serialize};

use netpipe_spec::TopologyName;

/// The additional users of a shared network, bridge or tunnel. Compose services and Docker networks
/// are not listed here, because their own records name the objects that they use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SharedObjectOwnership {
    /// Whether a command such as `bridge add` has also requested the object, so that only a command
    /// removes it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub permanent: bool,
    /// Whether the object's creator no longer needs the object, but other users still do. The last
    /// of those users removes the object.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub inherited: bool,
    /// The topologies that need the object, apart from the one that its record names as the owner.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub topologies: Vec<TopologyName>,
}

impl SharedObjectOwnership {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
