//! The fronts that follow from the services and their backends.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use super::fronts::Fronts;
use super::maps::{Front, Holder};
use crate::mesh::services::{MeshBackend, MeshServices};
use crate::ports::wanted::{direct, transport};
use netpipe_spec::{Protocol, TenantName};
use netpipe_sys::firewall::Family;

impl MeshBackend {
    /// The fronts that it serves, each with the address to which that front sends.
    pub fn targets(&self) -> Vec<(Front, SocketAddr)> {
        let target = |service: &IpAddr| {
            let mut all = self.addresses.iter();
            let own = all.find(|own| own.is_ipv6() == service.is_ipv6())?;
            Some((Front::Address(*service), SocketAddr::new(*own, 0)))
        };
        let mut all = Vec::from_iter(self.services.iter().filter_map(target));
        for forward in direct(&self.ports, &self.addresses) {
            let family = Family::of(forward.to.ip());
            let front = Front::FabricPort(family, forward.transport, forward.port);
            all.push((front, forward.to));
        }
        all
    }

    /// The fronts of its services and ports, also those in a family in which it has no address.
    pub fn fronts(&self) -> impl Iterator<Item = Front> {
        let ports = self.ports.iter();
        let ports = ports.flat_map(|it| everywhere(it.protocol, it.host_ports()));
        ports.chain(self.services.iter().copied().map(Front::Address))
    }
}

impl MeshServices {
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
