//! The records of load-balanced services.
//!
//! A `ServiceRecord` has the virtual addresses (VIPs), but no list of backends. Each attachment has
//! a `BackendRecord` instead, so that a backend can come and go without writing to a shared key.
//! `docs/design/records.md` explains the design.

mod catalog;
mod port_claims;
mod republish;
mod store;

pub use crate::query::raw_json_may_be_service_backend;
pub use catalog::{BackendState, ServiceCatalog, ServiceCatalogEntry};
pub use port_claims::FabricPortClaims;
pub use store::{BackendsByService, ServiceId};

use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::record::AttachmentRecord;
use netpipe_spec::{BackendHealth, NetworkName, PortProtocol, ServiceName, TenantName};

/// A tenant's service. Its addresses are reserved in `network`, and stay reserved even while the
/// service has no backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceRecord {
    pub version: u32,
    pub network: NetworkName,
    /// The service's virtual addresses, at most one per address family.
    pub addresses: Vec<IpAddr>,
}

/// A service as stored in the record of each backend.
///
/// The addresses are copied from the `ServiceRecord`. That way, changing one backend needs no other
/// record, and a host can write the service back to a database that was restored from an older
/// backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceMembership {
    pub name: ServiceName,
    /// The service's virtual addresses. Empty in a new attachment's record, until the service has
    /// been looked up or created.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendRecord {
    /// The backend's services, never empty. The attachment's published ports belong to the first
    /// service.
    pub services: Vec<ServiceMembership>,
    pub health: BackendHealth,
}

impl BackendRecord {
    /// Creates a healthy backend of the named services, whose addresses are not known yet. Returns
    /// `None` if `names` is empty.
    pub fn new_backend_of_services(names: &[ServiceName]) -> Option<Self> {
        let unclaimed_service =
            |name: &ServiceName| ServiceMembership { name: name.clone(), addresses: Vec::new() };
        (!names.is_empty()).then(|| Self {
            services: names.iter().map(unclaimed_service).collect(),
            health: BackendHealth::Healthy,
        })
    }
}

impl AttachmentRecord {
    pub fn services(&self) -> impl Iterator<Item = &ServiceMembership> {
        self.backend.iter().flat_map(|backend| &backend.services)
    }

    pub fn service_names(&self) -> Vec<ServiceName> {
        Vec::from_iter(self.services().map(|service| service.name.clone()))
    }

    /// Returns the attachment's services with their tenant, in the same order as `services`.
    pub fn service_ids(&self) -> impl Iterator<Item = ServiceId> {
        self.services().filter_map(|service| {
            let tenant = self.tenant.clone()?;
            Some((tenant, service.name.clone()))
        })
    }

    /// Makes the attachment a backend of exactly these services. Keeps its health, and the
    /// addresses of services that it already has.
    pub fn set_services(&mut self, names: &[ServiceName]) {
        let Some(mut backend) = BackendRecord::new_backend_of_services(names) else {
            self.backend = None;
            return;
        };

        backend.health = self.backend_health().unwrap_or_default();
        for service in &mut backend.services {
            let existing = self.services().find(|existing| existing.name == service.name);
            if let Some(existing) = existing {
                service.addresses.clone_from(&existing.addresses);
            }
        }
        self.backend = Some(Box::new(backend));
    }

    pub fn backend_health(&self) -> Option<BackendHealth> {
        self.backend.as_ref().map(|backend| backend.health)
    }

    /// Sets the health of the attachment's backend and discovery listing, where these exist.
    pub fn set_health(&mut self, health: BackendHealth) {
        if let Some(listing) = &mut self.listing {
            listing.health = health;
        }
        if let Some(backend) = &mut self.backend {
            backend.health = health;
        }
    }

    /// Returns the service whose backends share the attachment's published ports, which is its
    /// first service.
    pub fn service_owning_published_ports(&self) -> Option<&ServiceName> {
        self.services().next().map(|service| &service.name)
    }
}

/// A range of ports that every host of the fabric publishes for a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FabricServicePortRange {
    pub tenant: TenantName,
    pub service: ServiceName,
    pub protocol: PortProtocol,
    pub ports: RangeInclusive<u16>,
}

/// All ports that are published on every host. They are stored in a single record, so that two
/// services claiming the same port conflict in one compare-and-swap.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FabricPortsRecord {
    pub version: u32,
    pub ports: Vec<FabricServicePortRange>,
}

/// Marks a host as drained: its backends get no new connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostDrainRecord {
    pub version: u32,
    /// When the drain began, in seconds since 1970.
    pub since: u64,
    /// The ID of the boot whose shutdown began the drain, if any. The host ends such a drain after
    /// its next boot.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub boot: Option<String>,
}
