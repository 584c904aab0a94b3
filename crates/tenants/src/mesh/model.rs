//! The mesh, and the changes to it that a router can apply one by one.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::member::AccessListIdentity;
use super::services::{MeshBackend, MeshServices};
use netpipe_plan::router::LocalOverlayConfig;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::record::{AddressRecord, AttachmentId};
use netpipe_spec::{IfName, NetworkName, TenantName};
use netpipe_sys::route::static_route::StaticRoute;

/// All hosts of a fabric, and the containers and services on the hosts other than this one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mesh {
    pub hosts: FabricHosts,
    /// For each network, the name of the host that has each address.
    #[serde(rename = "places")]
    pub locations: BTreeMap<NetworkName, BTreeMap<IpAddr, String>>,
    /// The names of the other hosts' containers, by tenant and address. When reading from the
    /// store, this is filled only on request, for building access lists.
    #[serde(default)]
    pub members: BTreeMap<TenantName, BTreeMap<IpAddr, AccessListIdentity>>,
    /// The services, and their backends on the other hosts. When reading from the store, this is
    /// filled only on request. The agent's cached and saved copies always include it.
    #[serde(default)]
    pub services: MeshServices,
}

/// A change in the store that can be applied to a tenant's router directly, without comparing the
/// router's whole state with the records.
#[derive(Debug)]
pub enum IncrementalRouterUpdate {
    /// The new route to an address. `None` if no other host has the address any longer.
    Route(IpAddr, Option<StaticRoute<IfName>>),
    /// An address now belongs to a container on another host, which has the given identity and
    /// names.
    Named(IpAddr, AccessListIdentity),
    /// This attachment on another host no longer has the address.
    Unnamed(IpAddr, AttachmentId),
    /// A new service has this virtual address.
    ServiceOpened(IpAddr),
    /// A backend on another host has become healthy.
    BackendJoined(MeshBackend),
    BackendLeft(MeshBackend),
}

/// Returns the other host that has an address. Returns `None` if `own_host` has the address too,
/// because the local owner wins.
pub fn remote_host_of_address<'h>(record: &'h AddressRecord, own_host: &str) -> Option<&'h str> {
    if record.has_owner_on_host(own_host) { None } else { record.owner_host() }
}

impl Mesh {
    pub fn routes_to_remote_containers<'m>(
        &'m self,
        overlay: &'m LocalOverlayConfig,
        network: &NetworkName,
    ) -> impl Iterator<Item = StaticRoute<IfName>> + use<'m> {
        let locations = self.locations.get(network).into_iter().flatten();
        locations.filter_map(|(ip, host)| {
            Some(overlay.remote_container_route(*ip, self.hosts.0.get(host)?))
        })
    }
}
