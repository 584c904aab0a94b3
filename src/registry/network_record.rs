//! The record of a network.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::spec::{NetworkSpec, TopologyName};

/// An address that no container gets while an engine's network is there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptOff {
    pub ip: IpAddr,
    /// That network.
    pub user: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRecord {
    pub version: u32,
    #[serde(flatten)]
    pub spec: NetworkSpec,
    /// The number of its tenant, which names the router's uplink and gives it its addresses. All networks
    /// of a tenant have the same, so the tenant needs no record.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub router: Option<u16>,
    /// Its number among the tenant's networks of layer 2, which gives it its VNI in a fabric.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub segment: Option<u8>,
    /// The networks of engines for which it was added; none if somebody registered it.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub users: Vec<String>,
    /// Those of its gateways and excluded addresses that are there for networks of engines.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub kept_off: Vec<KeptOff>,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub topology: Option<TopologyName>,
}

impl NetworkRecord {
    /// The user of a network that CNI's `ipMasq` has asked for.
    pub const CNI: &str = "cni";

    /// A network of Docker's that takes addresses from it is a user too.
    pub fn is_for_cni(&self) -> bool {
        self.users.iter().any(|user| user == Self::CNI)
    }

    /// Whether Docker and Podman get a network of its name. One that was added for an engine goes with
    /// that engine's last container, which another engine's network would prevent.
    pub fn is_for_all_engines(&self) -> bool {
        self.spec.is_served() && self.users.is_empty()
    }
}
