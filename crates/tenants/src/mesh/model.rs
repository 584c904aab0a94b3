//! The hosts of a fabric and their containers, as the routers of this host need them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::member::AttachmentIdAndAccessListNames;
use super::services::{MeshBackend, MeshServices};
use netpipe_plan::router::LocalOverlayConfig;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::record::{AddressRecord, AttachmentId};
use netpipe_spec::{IfName, NetworkName, TenantName};
use netpipe_sys::route::static_route::StaticRoute;

/// All hosts of a fabric, and on which of the others each address is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mesh {
    pub hosts: FabricHosts,
    pub places: BTreeMap<NetworkName, BTreeMap<IpAddr, String>>,
    /// The names of the other hosts' containers. They are read only for access lists.
    #[serde(default)]
    pub members: BTreeMap<TenantName, BTreeMap<IpAddr, AttachmentIdAndAccessListNames>>,
    /// The services, and their backends on the other hosts. They are read only for the table of services.
    #[serde(default)]
    pub services: MeshServices,
}

/// A change in the store that a tenant's router can apply without a whole comparison.
#[derive(Debug)]
pub enum MeshChange {
    /// The route to an address; none if no other host has the address any longer.
    Route(IpAddr, Option<StaticRoute<IfName>>),
    /// An address belongs to this container of another host.
    Named(IpAddr, AttachmentIdAndAccessListNames),
    /// This attachment of another host no longer has the address.
    Unnamed(IpAddr, AttachmentId),
    /// A new service has this address.
    ServiceOpened(IpAddr),
    /// A backend of another host is healthy.
    BackendJoined(MeshBackend),
    BackendLeft(MeshBackend),
}

/// The other host that has an address. One that this host has too stays here.
pub fn remote_host_of_address<'h>(held: &'h AddressRecord, own: &str) -> Option<&'h str> {
    held.owner_host().filter(|_| !held.has_owner_on_host(own))
}

impl Mesh {
    /// The routes to the containers of a network.
    pub fn routes_to_remote_containers<'m>(
        &'m self,
        overlay: &'m LocalOverlayConfig,
        network: &NetworkName,
    ) -> impl Iterator<Item = StaticRoute<IfName>> + use<'m> {
        let all = self.places.get(network).into_iter().flatten();
        all.filter_map(|(ip, host)| {
            Some(overlay.remote_container_route(*ip, self.hosts.0.get(host)?))
        })
    }
}
