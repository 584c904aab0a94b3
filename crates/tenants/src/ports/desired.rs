//! Computes the DNAT map elements for published ports.
//!
//! Tenants' addresses may overlap, so the host translates a port to the uplink address of a
//! tenant's router, and the router translates it again to the container.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnetwork::IpNetwork;

use crate::managed_network::ManagedNetworks;
use netpipe_plan::router::PortForward;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{PortMapping, PortProtocol, ServiceName, TenantName};
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::firewall::L4Protocol;

/// The port forwards of one host, by the nftables table to which they belong.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PortForwardMaps {
    /// The forwards in the host's NAT table.
    pub host: BTreeSet<PortForward>,
    /// The forwards in each tenant's router to containers that are not service backends.
    pub routers: BTreeMap<TenantName, BTreeSet<PortForward>>,
    /// The forwards to service backends in each tenant's router. They belong in the service table,
    /// and several backends may share one port.
    pub backends: BTreeMap<TenantName, Vec<(AttachmentId, PortForward)>>,
}

pub fn to_l4_protocol(protocol: PortProtocol) -> L4Protocol {
    match protocol {
        PortProtocol::Tcp => L4Protocol::Tcp,
        PortProtocol::Udp => L4Protocol::Udp,
    }
}

/// Returns whether an attachment, or the attachment that it replaces, publishes any port.
pub fn attachment_publishes_ports(record: &AttachmentRecord) -> bool {
    !record.publish.is_empty()
        || record
            .replaces
            .as_deref()
            .is_some_and(attachment_publishes_ports)
}

/// Returns whether an attachment, or the attachment that it replaces, publishes a port or belongs
/// to a tenant. The access lists of a tenant may refer to any of its attachments.
pub fn has_tenant_or_published_ports(record: &AttachmentRecord) -> bool {
    let is_relevant = record.tenant.is_some() || !record.publish.is_empty();
    is_relevant
        || record
            .replaces
            .as_deref()
            .is_some_and(has_tenant_or_published_ports)
}

/// Returns forwards that send `ports` directly to the first of `addresses` in each IP family, as if
/// no router were in between.
pub(crate) fn build_direct_forwards<'p>(
    ports: impl IntoIterator<Item = &'p PortMapping>,
    addresses: &[IpAddr],
) -> Vec<PortForward> {
    let first_per_family =
        [false, true].map(|ipv6| addresses.iter().find(|ip| ip.is_ipv6() == ipv6));
    let mut forwards = Vec::new();
    for publish in ports {
        let targets = first_per_family.iter().flatten();
        for ip in targets.filter(|ip| publish.covers_ip_family(ip.is_ipv6())) {
            let ports = publish.host_ports().zip(publish.container_port..=u16::MAX);
            forwards.extend(ports.map(|(port, container_port)| PortForward {
                address: publish.address.filter(|ip| !ip.is_unspecified()),
                transport: to_l4_protocol(publish.protocol),
                port,
                to: SocketAddr::new(**ip, container_port),
            }));
        }
    }
    forwards
}

/// The attachments that publish one host port: a single attachment, or several backends of one
/// service.
struct PortPublishers<'u> {
    tenant: Option<&'u TenantName>,
    service: Option<&'u ServiceName>,
    /// Each publishing attachment with its forward. Never empty.
    forwards: Vec<(&'u AttachmentId, PortForward)>,
}

/// Identifies a host port: whether it is IPv6, its protocol, its number, and the host address to
/// which it is bound, if any.
type HostPortKey = (bool, L4Protocol, u16, Option<IpAddr>);

impl ManagedNetworks {
    /// Groups the attachments by the host ports that they publish. Leaves out detaching
    /// attachments, and networks without outbound access. If an inconsistent store has given a port
    /// to two attachments, the first keeps it.
    fn publishers_by_host_port<'u>(
        &'u self,
        attachments: &'u [AttachmentRecord],
    ) -> BTreeMap<HostPortKey, PortPublishers<'u>> {
        let mut ports = BTreeMap::new();
        for record in attachments.iter().filter(|record| !record.detaching) {
            let spec = record
                .network
                .as_ref()
                .and_then(|name| self.networks.get(name));
            let Some(spec) = spec.filter(|spec| spec.has_outbound_nat()) else {
                continue;
            };

            let tenant = spec.tenant.as_ref();
            let service = record.published_ports_service();
            let local_ports = record.publish.iter().filter(|port| !port.fabric);
            let addresses = Vec::from_iter(record.addresses.iter().map(IpNetwork::ip));
            for forward in build_direct_forwards(local_ports, &addresses) {
                let ipv6 = forward.to.is_ipv6();
                let key = (ipv6, forward.transport, forward.port, forward.address);
                let publishers = ports.entry(key).or_insert(PortPublishers {
                    tenant,
                    service,
                    forwards: Vec::new(),
                });
                let is_same_service = service.is_some()
                    && (publishers.tenant, publishers.service) == (tenant, service);
                if publishers.forwards.is_empty() || is_same_service {
                    publishers.forwards.push((&record.owner, forward));
                }
            }
        }
        ports
    }

    /// Builds the host's and the routers' port forwards for the `attachments` of one host.
    /// Fabric-wide ports are left out.
    pub fn build_port_forwards(&self, attachments: &[AttachmentRecord]) -> PortForwardMaps {
        let by_port = self.publishers_by_host_port(attachments);
        let mut assigned = BTreeSet::new();
        let mut forwards = PortForwardMaps::default();
        // Collect the host port numbers that each tenant publishes, so that none of them is chosen
        // below as a substitute port on the tenant's uplink.
        let requested: BTreeSet<_> = by_port
            .iter()
            .map(|(&(ipv6, transport, port, _), publishers)| {
                (publishers.tenant, ipv6, transport, port)
            })
            .collect();

        for (&(ipv6, transport, host_port, _), publishers) in &by_port {
            // Without a tenant, the host forwards directly to the container.
            let (_, forward) = publishers.forwards[0];
            let tenant_and_number = publishers
                .tenant
                .and_then(|tenant| self.tenants.get_key_value(tenant));
            let Some((tenant, number)) = tenant_and_number else {
                forwards.host.insert(forward);
                continue;
            };

            // Choose the port on the router's uplink, normally the same as the host port. If the
            // tenant publishes the same port on two host addresses, the second gets an unused
            // substitute port.
            let at_router = |port| (publishers.tenant, ipv6, transport, port);
            let spare_ports = (1..=u16::MAX)
                .rev()
                .filter(|port| !requested.contains(&at_router(*port)));
            let mut ports = std::iter::once(host_port).chain(spare_ports);
            let Some(port) = ports.find(|port| !assigned.contains(&at_router(*port))) else {
                continue;
            };
            assigned.insert(at_router(port));

            // Forward from the host to the router, and from the router to the container.
            let uplink_address = SocketAddr::new(
                self.snat_range
                    .tenant_address(*number, IpFamily::from_is_ipv6(ipv6)),
                port,
            );
            forwards.host.insert(PortForward {
                to: uplink_address,
                ..forward
            });

            let in_router = |forward| PortForward {
                address: None,
                port,
                ..forward
            };
            if publishers.service.is_some() {
                let shared = forwards.backends.entry(tenant.clone()).or_default();
                shared.extend(
                    publishers
                        .forwards
                        .iter()
                        .map(|&(owner, forward)| (owner.clone(), in_router(forward))),
                );
            } else {
                let router_forwards = forwards.routers.entry(tenant.clone()).or_default();
                router_forwards.insert(in_router(forward));
            }
        }
        forwards
    }
}
