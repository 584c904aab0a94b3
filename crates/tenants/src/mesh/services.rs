//! The services and their backends, as the routers of all hosts see them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::service::{FabricServicePortRange, ServiceCatalog};
use netpipe_spec::{PortMapping, TenantName};

/// A backend as the routers of all hosts see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshBackend {
    pub tenant: TenantName,
    pub owner: AttachmentId,
    pub addresses: Vec<IpAddr>,
    /// The addresses of its services.
    pub services: Vec<IpAddr>,
    /// Its ports that every host opens.
    pub ports: Vec<PortMapping>,
}

impl MeshBackend {
    /// None for an attachment that is no backend. Its health does not count.
    pub fn from_record(record: &AttachmentRecord) -> Option<Self> {
        let services = record.backend.as_ref()?.services.iter();
        let ports = record.publish.iter().filter(|it| it.fabric);
        Some(Self {
            tenant: record.tenant.clone()?,
            owner: record.owner.clone(),
            addresses: record.addresses.iter().map(IpNetwork::ip).collect(),
            services: services.flat_map(|it| &it.addresses).copied().collect(),
            ports: ports.copied().collect(),
        })
    }

    /// The same, but none unless the backend is healthy.
    pub fn from_record_if_healthy(record: &AttachmentRecord) -> Option<Self> {
        Self::from_record(record).filter(|_| record.is_healthy_backend())
    }
}

/// The services of all tenants. The agent saves them with the mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshServices {
    pub addresses: BTreeMap<TenantName, BTreeSet<IpAddr>>,
    pub ports: Vec<FabricServicePortRange>,
    pub drained: BTreeSet<String>,
    /// The healthy backends of the other hosts, also of those that are drained or unreachable.
    pub backends: Vec<MeshBackend>,
}

impl MeshServices {
    /// The caller leaves out the backends of its own host.
    pub fn from_catalog(catalog: ServiceCatalog) -> Self {
        let mut all = Self {
            ports: catalog.ports,
            drained: catalog.drained.into_keys().collect(),
            ..Self::default()
        };
        for ((tenant, name), entry) in catalog.services {
            if let Some(record) = entry.record {
                let addresses = all.addresses.entry(tenant).or_default();
                addresses.extend(record.addresses);
            }
            // A backend of several services is in the entry of each.
            let backends = entry.backends.iter();
            let backends = backends.filter(|it| it.published_ports_service() == Some(&name));
            all.backends
                .extend(backends.filter_map(MeshBackend::from_record_if_healthy));
        }
        all
    }
}
