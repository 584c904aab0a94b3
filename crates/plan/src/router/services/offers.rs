//! The facts of the records that the table follows from.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::fronts::Fronts;
use super::maps::{Front, Holder};
use crate::router::ports::{direct, transport};
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_registry::service::{Catalog, FabricPort};
use netpipe_spec::{Protocol, Publish, TenantName};
use netpipe_sys::firewall::Family;

/// A backend as the routers of all hosts see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    pub tenant: TenantName,
    pub owner: Owner,
    pub addresses: Vec<IpAddr>,
    /// The addresses of its services.
    pub services: Vec<IpAddr>,
    /// Its ports that every host opens.
    ports: Vec<Publish>,
}

impl Offer {
    /// None for an attachment that is no backend. Its health does not count.
    pub fn of(record: &AttachmentRecord) -> Option<Self> {
        let services = &record.backend.as_ref()?.services;
        Some(Self {
            tenant: record.tenant.clone()?,
            owner: record.owner.clone(),
            addresses: record.addresses.iter().map(IpNetwork::ip).collect(),
            services: services
                .iter()
                .flat_map(|it| &it.addresses)
                .copied()
                .collect(),
            ports: record
                .publish
                .iter()
                .filter(|it| it.fabric)
                .copied()
                .collect(),
        })
    }

    /// The offer of another host's attachment, if its record lets it have new connections.
    pub fn if_healthy(record: &AttachmentRecord) -> Option<Self> {
        Self::of(record).filter(|_| record.is_healthy_backend())
    }

    /// The fronts that it serves, each with the address to which that front sends.
    pub fn targets(&self) -> Vec<(Front, SocketAddr)> {
        let target = |service: &IpAddr| {
            let mut all = self.addresses.iter();
            let own = all.find(|own| own.is_ipv6() == service.is_ipv6())?;
            Some((Front::Address(*service), SocketAddr::new(*own, 0)))
        };
        let ports = direct(&self.ports, &self.addresses).into_iter();
        let ports = ports.map(|forward| {
            let family = Family::of(forward.to.ip());
            (
                Front::FabricPort(family, forward.transport, forward.port),
                forward.to,
            )
        });
        self.services
            .iter()
            .filter_map(target)
            .chain(ports)
            .collect()
    }

    /// The fronts of its services and ports, also those in a family in which it has no address.
    pub fn fronts(&self) -> impl Iterator<Item = Front> {
        let ports = self.ports.iter();
        let ports = ports.flat_map(|it| everywhere(it.protocol, it.host_ports()));
        ports.chain(self.services.iter().copied().map(Front::Address))
    }
}

/// The services of all tenants. The agent saves them with the mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offers {
    pub addresses: BTreeMap<TenantName, BTreeSet<IpAddr>>,
    pub ports: Vec<FabricPort>,
    pub drained: BTreeSet<String>,
    /// The healthy backends of the other hosts, also of those that are drained or unreachable.
    pub backends: Vec<Offer>,
}

impl Offers {
    /// The caller leaves out the backends of its own host.
    pub fn of(catalog: Catalog) -> Self {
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
            let backends = backends.filter(|it| it.service_of_ports() == Some(&name));
            all.backends.extend(backends.filter_map(Offer::if_healthy));
        }
        all
    }

    /// A tenant's fronts with the backends of the other hosts. `kept` is what the router has while the store cannot
    /// tell which of those are gone.
    pub fn fronts(
        &self,
        tenant: &TenantName,
        unreachable: &BTreeSet<String>,
        kept: Fronts,
    ) -> Fronts {
        let (mut all, out) = (kept, &self.drained | unreachable);
        all.remove(|holder| holder.is_local() || out.iter().any(|host| holder.is_on(host)));
        all.close_shared();
        let addresses = self.addresses.get(tenant).into_iter().flatten();
        let addresses = addresses.copied().map(Front::Address);
        let ports = self.ports.iter().filter(|claim| claim.tenant == *tenant);
        let ports = ports.flat_map(|claim| everywhere(claim.protocol, claim.ports.clone()));
        for front in addresses.chain(ports) {
            all.open(front);
        }
        for offer in &self.backends {
            if offer.tenant == *tenant && !out.contains(&offer.owner.host) {
                offer.fronts().for_each(|front| all.open(front));
                all.add(Holder::far(&offer.owner), offer.targets());
            }
        }
        all
    }
}

/// The fronts of ports that every host opens.
fn everywhere(protocol: Protocol, ports: RangeInclusive<u16>) -> impl Iterator<Item = Front> {
    let transport = transport(protocol);
    ports.flat_map(move |port| Family::ALL.map(|family| Front::FabricPort(family, transport, port)))
}
