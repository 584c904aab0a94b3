//! The records of services. docs/design/records.md has the reasons.

mod catalog;
mod port_claims;
mod store;

pub use crate::query::may_be_service_backend;
pub use catalog::{BackendState, ServiceCatalog, ServiceWithBackends};
pub use port_claims::FabricPortClaims;
pub use store::{BackendsByService, ServiceId};

use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::record::AttachmentRecord;
use netpipe_spec::{BackendHealth, NetworkName, PortProtocol, ServiceName, TenantName};

/// A service of a tenant. Its addresses are reserved in that network, and stay while it has no backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRecord {
    pub version: u32,
    pub network: NetworkName,
    /// At most one of each family.
    pub addresses: Vec<IpAddr>,
}

/// A service as its backends record it. They have a copy of the [`ServiceRecord`], so a change of one backend needs
/// no other record, and a host can give the service back to a restored store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceNameAndVips {
    pub name: ServiceName,
    /// Empty in a draft, until the service is claimed.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
}

/// The part of an attachment's record that makes it a backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendRecord {
    /// Not empty. The attachment's published ports belong to the first.
    pub services: Vec<ServiceNameAndVips>,
    pub health: BackendHealth,
}

impl BackendRecord {
    /// A healthy backend of services that have yet to be claimed; none without services.
    pub fn from_service_names(names: &[ServiceName]) -> Option<Self> {
        let draft = |name: &ServiceName| ServiceNameAndVips {
            name: name.clone(),
            addresses: Vec::new(),
        };
        (!names.is_empty()).then(|| Self {
            services: names.iter().map(draft).collect(),
            health: BackendHealth::Healthy,
        })
    }
}

impl AttachmentRecord {
    /// The services that it is a backend of.
    pub fn services(&self) -> impl Iterator<Item = &ServiceNameAndVips> {
        self.backend.iter().flat_map(|backend| &backend.services)
    }

    pub fn service_names(&self) -> Vec<ServiceName> {
        Vec::from_iter(self.services().map(|service| service.name.clone()))
    }

    /// Its services with their tenant, in the same order.
    pub fn service_ids(&self) -> impl Iterator<Item = ServiceId> {
        let names = self.services().map(|service| service.name.clone());
        self.tenant.iter().cloned().cycle().zip(names)
    }

    /// Makes it a backend of exactly these services. It keeps its health, and the addresses of those that it has.
    pub fn set_services(&mut self, names: &[ServiceName]) {
        let mut wanted = BackendRecord::from_service_names(names);
        if let Some(wanted) = &mut wanted {
            wanted.health = self.backend_health().unwrap_or_default();
            for service in &mut wanted.services {
                if let Some(known) = self.services().find(|it| it.name == service.name) {
                    service.addresses.clone_from(&known.addresses);
                }
            }
        }
        self.backend = wanted.map(Box::new);
    }

    /// None if it is no backend.
    pub fn backend_health(&self) -> Option<BackendHealth> {
        self.backend.as_ref().map(|backend| backend.health)
    }

    /// Has no effect unless it is a backend or has a listing.
    pub fn set_health(&mut self, health: BackendHealth) {
        if let Some(listing) = &mut self.listing {
            listing.health = health;
        }
        if let Some(backend) = &mut self.backend {
            backend.health = health;
        }
    }

    /// The service whose backends share its published ports.
    pub fn published_ports_service(&self) -> Option<&ServiceName> {
        self.services().next().map(|service| &service.name)
    }
}

/// Ports that every host opens for a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FabricServicePortRange {
    pub tenant: TenantName,
    pub service: ServiceName,
    pub protocol: PortProtocol,
    pub ports: RangeInclusive<u16>,
}

/// All ports on every host. They are one record, so two services that want one port meet in one compare-and-swap.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FabricPortsRecord {
    pub version: u32,
    pub ports: Vec<FabricServicePortRange>,
}

/// A host whose backends get no new connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostDrainRecord {
    pub version: u32,
    /// Seconds since 1970.
    pub since: u64,
    /// The boot whose shutdown began the drain. The host ends such a drain when it has booted again.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub boot: Option<String>,
}
