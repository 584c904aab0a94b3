//! The fronts that follow from the services and their backends.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use super::frontends::BackendsByFrontend;
use super::maps::{BackendOwnerHash, Frontend};
use crate::mesh::services::{MeshBackend, MeshServices};
use crate::ports::desired::{build_direct_forwards, to_l4_protocol};
use netpipe_spec::{PortProtocol, TenantName};
use netpipe_sys::firewall::IpFamily;

impl MeshBackend {
    /// The fronts that it serves, each with the address to which that front sends.
    pub fn dnat_targets(&self) -> Vec<(Frontend, SocketAddr)> {
        let target = |service: &IpAddr| {
            let mut all = self.addresses.iter();
            let own = all.find(|own| own.is_ipv6() == service.is_ipv6())?;
            Some((Frontend::Address(*service), SocketAddr::new(*own, 0)))
        };
        let mut all = Vec::from_iter(self.services.iter().filter_map(target));
        for forward in build_direct_forwards(&self.ports, &self.addresses) {
            let family = IpFamily::from_ip(forward.to.ip());
            let front = Frontend::FabricPort(family, forward.transport, forward.port);
            all.push((front, forward.to));
        }
        all
    }

    /// The fronts of its services and ports, also those in a family in which it has no address.
    pub fn frontends(&self) -> impl Iterator<Item = Frontend> {
        let ports = self.ports.iter();
        let ports = ports.flat_map(|it| fabric_port_frontends(it.protocol, it.host_ports()));
        ports.chain(self.services.iter().copied().map(Frontend::Address))
    }
}

impl MeshServices {
    /// A tenant's fronts with the backends of the other hosts. `kept` is what the router has while the store cannot
    /// tell which of those are gone.
    pub fn frontends_with_remote_backends(
        &self,
        tenant: &TenantName,
        unreachable: &BTreeSet<String>,
        kept: BackendsByFrontend,
    ) -> BackendsByFrontend {
        let mut all = kept;
        let out = &self.drained | unreachable;
        all.remove_backends_if(|holder| {
            holder.is_local() || out.iter().any(|host| holder.is_on_host(host))
        });
        all.remove_shared_port_frontends();
        let addresses = self.addresses.get(tenant).into_iter().flatten();
        let addresses = addresses.copied().map(Frontend::Address);
        let ports = self.ports.iter().filter(|claim| claim.tenant == *tenant);
        let ports =
            ports.flat_map(|claim| fabric_port_frontends(claim.protocol, claim.ports.clone()));
        for front in addresses.chain(ports) {
            all.add_frontend(front);
        }
        for offer in &self.backends {
            if offer.tenant == *tenant && !out.contains(&offer.owner.host) {
                offer.frontends().for_each(|front| all.add_frontend(front));
                all.add_backend(
                    BackendOwnerHash::for_remote_attachment(&offer.owner),
                    offer.dnat_targets(),
                );
            }
        }
        all
    }
}

/// The fronts of ports that every host opens.
fn fabric_port_frontends(
    protocol: PortProtocol,
    ports: RangeInclusive<u16>,
) -> impl Iterator<Item = Frontend> {
    let transport = to_l4_protocol(protocol);
    ports.flat_map(move |port| {
        IpFamily::ALL.map(|family| Frontend::FabricPort(family, transport, port))
    })
}
