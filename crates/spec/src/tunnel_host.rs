//! The host of a shared store that a tunnel's peer stands for.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::IfName;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelHost {
    pub name: String,
    /// The peer's address, or the last one of an absent host.
    pub address: IpAddr,
    /// The host's own tunnel that sends from `address`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub tunnel: Option<IfName>,
    /// Whether `address` has been the host's address in the fabric.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub in_fabric: bool,
    /// Whether the host is no peer for now, because it was removed or its new address is unusable.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub absent: bool,
}

impl TunnelHost {
    pub fn peer(&self) -> Option<IpAddr> {
        (!self.absent).then_some(self.address)
    }

    #[must_use]
    pub fn into_absent(self) -> Self {
        Self { absent: true, ..self }
    }
}
