//! Works out which of other hosts' backends a tenant's router balances connections to.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use super::frontends::BackendsByFrontend;
use super::maps::{BackendOwnerHash, Frontend};
use crate::mesh::services::{MeshBackend, MeshServices};
use crate::ports::desired::{build_forwards_to_container_ips, to_l4_protocol};
use netpipe_spec::{PortProtocol, TenantName};
use netpipe_sys::firewall::IpFamily;

impl MeshBackend {
    /// Returns the frontends that this backend serves, each with the backend address to which it is
    /// translated.
    pub fn dnat_targets(&self) -> Vec<(Frontend, SocketAddr)> {
        let target = |service: &IpAddr| {
            let ip = self.addresses.iter().find(|ip| ip.is_ipv6() == service.is_ipv6())?;
            Some((Frontend::Address(*service), SocketAddr::new(*ip, 0)))
        };

        let mut targets = Vec::from_iter(self.services.iter().filter_map(target));
        for forward in build_forwards_to_container_ips(&self.ports, &self.addresses) {
            let family = IpFamily::from_ip(forward.to.ip());
            let frontend = Frontend::FabricPort(family, forward.transport, forward.port);
            targets.push((frontend, forward.to));
        }
        targets
    }

    /// Returns the frontends of this backend's services and fabric-wide ports, even in an IP family
    /// in which it has no address.
    pub fn frontends(&self) -> impl Iterator<Item = Frontend> {
        self.ports
            .iter()
            .flat_map(|port| fabric_port_frontends(port.protocol, port.host_ports()))
            .chain(self.services.iter().copied().map(Frontend::Address))
    }
}

impl MeshServices {
    /// Returns a tenant's frontends with their backends on other hosts, except hosts that are
    /// drained or `unreachable`.
    ///
    /// The result also includes the frontends in `kept`. Pass the router's current frontends there
    /// if the store cannot say which backends were removed.
    pub fn frontends_with_remote_backends(
        &self,
        tenant: &TenantName,
        unreachable: &BTreeSet<String>,
        kept: BackendsByFrontend,
    ) -> BackendsByFrontend {
        let mut frontends = kept;
        let excluded_hosts = &self.drained | unreachable;
        // Some backends in `kept` can be judged without the store. Drop those of the excluded
        // hosts. Also drop this host's own backends and ports, which the caller adds afresh.
        frontends.remove_backends_if(|owner| {
            owner.is_local() || excluded_hosts.iter().any(|host| owner.is_on_host(host))
        });
        frontends.remove_shared_port_frontends();

        let addresses =
            self.addresses.get(tenant).into_iter().flatten().copied().map(Frontend::Address);
        let ports = self
            .ports
            .iter()
            .filter(|claim| claim.tenant == *tenant)
            .flat_map(|claim| fabric_port_frontends(claim.protocol, claim.ports.clone()));
        for frontend in addresses.chain(ports) {
            frontends.add_frontend(frontend);
        }

        for backend in &self.backends {
            if backend.tenant == *tenant && !excluded_hosts.contains(&backend.owner.host) {
                for frontend in backend.frontends() {
                    frontends.add_frontend(frontend);
                }
                frontends.add_backend(
                    BackendOwnerHash::for_remote_attachment(&backend.owner),
                    backend.dnat_targets(),
                );
            }
        }
        frontends
    }
}

fn fabric_port_frontends(
    protocol: PortProtocol,
    ports: RangeInclusive<u16>,
) -> impl Iterator<Item = Frontend> {
    let transport = to_l4_protocol(protocol);
    ports.flat_map(move |port| {
        IpFamily::ALL.map(|family| Frontend::FabricPort(family, transport, port))
    })
}
