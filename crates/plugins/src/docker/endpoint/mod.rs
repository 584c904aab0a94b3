//! Handles Docker's calls for an *endpoint*, which is one network interface of a container. The
//! handlers are in `create`, `join` and `delete`, and this file has the request that they share.
//!
//! Docker calls `CreateEndpoint`, and netpipe creates a link on the host. After `Join`, Docker
//! moves and renames it. `EndpointOperInfo` comes before the container's process starts, which lets
//! netpipe do what `Join` cannot express. `Leave` and `DeleteEndpoint` follow when the container
//! stops.
//!
//! No call says which container the endpoint is for, and before Docker 28 the namespace does not
//! even exist yet. So the record starts with a placeholder for the container's name, and `sync`
//! later learns from Docker's events where the link went.
//!
//! Docker's addresses are used as they are, with one exception. If the Docker network defines a
//! tenant's network (its record has a `declaration`) but uses another IPAM driver, Docker does not
//! know which addresses other hosts use, so netpipe may have to replace them.
//!
//! `network` is usually the record of the Docker network, and `spec` or `managed_network` the
//! netpipe network behind it.

mod create;
mod delete;
mod join;
mod options;
mod requested_ports;

use std::collections::BTreeMap;

use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde_json::Value;

use super::pool;
use netpipe_base::Result;
use netpipe_spec::{Mac, StaticAddress};

pub use create::create;
pub use delete::{
    delete, delete_endpoint_if_veth, has_container_exited, retry_conflict_after_endpoint_cleanup,
};
pub(super) use join::find_accessible_netns_path;
pub use join::{finish_join_on_oper_info, handle_join};
pub(super) use requested_ports::{not_the_gateway_error, parse_port_bindings};

/// The body of a Docker call that concerns a network or one of its endpoints.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DockerDriverRequest {
    #[serde(rename = "NetworkID")]
    pub network: String,
    #[serde(rename = "EndpointID", default)]
    pub endpoint: String,
    /// For `CreateEndpoint`: the addresses and MAC that Docker has already chosen.
    interface: Option<EndpointInterface>,
    /// The path of the container's network namespace file.
    #[serde(default)]
    pub sandbox_key: String,
    pub options: Option<BTreeMap<String, Value>>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct EndpointInterface {
    address: String,
    #[serde(rename = "AddressIPv6")]
    address_v6: String,
    mac_address: String,
}

impl EndpointInterface {
    fn mac(&self) -> Result<Option<Mac>> {
        if self.mac_address.is_empty() {
            return Ok(None);
        }
        Ok(Some(self.mac_address.parse()?))
    }

    fn addresses(&self) -> Result<Vec<IpNetwork>> {
        [&self.address, &self.address_v6]
            .into_iter()
            .filter(|text| !text.is_empty())
            .map(|text| Ok(text.parse::<StaticAddress>()?.ip))
            .collect()
    }
}
