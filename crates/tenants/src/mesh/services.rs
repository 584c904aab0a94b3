//! The services and their backends, reduced to what every host's routers need. These types are
//! saved to disk, so that services also work after a boot without the store.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::service::{FabricServicePortRange, ServiceCatalog};
use netpipe_spec::{PortMapping, TenantName};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshBackend {
    pub tenant: TenantName,
    pub owner: AttachmentId,
    pub addresses: Vec<IpAddr>,
    /// The virtual addresses of the backend's services.
    pub services: Vec<IpAddr>,
    /// The backend's fabric-wide ports, which every host opens.
    pub ports: Vec<PortMapping>,
}

impl MeshBackend {
    /// Converts an attachment's record, whatever its health. Returns `None` if the attachment is
    /// not a backend.
    pub fn from_record(record: &AttachmentRecord) -> Option<Self> {
        let services = record.backend.as_ref()?.services.iter();
        let ports = record.publish.iter().filter(|port| port.fabric);
        Some(Self {
            tenant: record.tenant.clone()?,
            owner: record.owner.clone(),
            addresses: record.addresses.iter().map(IpNetwork::ip).collect(),
            services: services.flat_map(|service| &service.addresses).copied().collect(),
            ports: ports.copied().collect(),
        })
    }

    pub fn from_record_if_healthy(record: &AttachmentRecord) -> Option<Self> {
        if !record.is_healthy_backend() {
            return None;
        }
        Self::from_record(record)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshServices {
    /// The virtual addresses of each tenant's services.
    pub addresses: BTreeMap<TenantName, BTreeSet<IpAddr>>,
    /// The fabric-wide ports, which every host opens.
    pub ports: Vec<FabricServicePortRange>,
    pub drained: BTreeSet<String>,
    /// The healthy backends on the other hosts, including hosts that are drained or unreachable.
    pub backends: Vec<MeshBackend>,
}

impl MeshServices {
    /// Converts the service catalog. The result still includes the local backends, which the caller
    /// must remove.
    pub fn from_catalog(catalog: ServiceCatalog) -> Self {
        let mut services = Self {
            ports: catalog.ports,
            drained: catalog.drained.into_keys().collect(),
            ..Self::default()
        };

        for ((tenant, name), entry) in catalog.services {
            if let Some(record) = entry.record {
                let addresses = services.addresses.entry(tenant).or_default();
                addresses.extend(record.addresses);
            }

            // A backend of several services is listed under each of them, so take it only from its
            // first service, which is the one that `service_owning_published_ports` returns.
            let backends = entry
                .backends
                .iter()
                .filter(|backend| backend.service_owning_published_ports() == Some(&name));
            services.backends.extend(backends.filter_map(MeshBackend::from_record_if_healthy));
        }
        services
    }
}
