//! Computes the DNAT map elements for published ports.
//!
//! Tenants may use the same addresses, so there are two steps: the host translates to the address
//! that stands for the tenant, and the tenant's router to the container.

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

impl ManagedNetworks {
    /// Groups the attachments by the host ports that they publish.
    ///
    /// Leaves out detaching attachments, and networks without outbound access. If an inconsistent
    /// store has given a port to two attachments, the first keeps it.
    fn group_attachments_by_published_port<'u>(
        &'u self,
        attachments: &'u [AttachmentRecord],
    ) -> BTreeMap<HostPort, PortPublishers<'u>> {
        let mut ports = BTreeMap::new();
        for record in attachments.iter().filter(|record| !record.detaching) {
            let spec = record.network.as_ref().and_then(|name| self.networks.get(name));
            let Some(spec) = spec.filter(|spec| spec.has_outbound_nat()) else {
                continue;
            };

            // A container that is a service's backend publishes its ports for that service. Ports
            // that every host of the fabric opens are not handled here.
            let tenant = spec.tenant.as_ref();
            let service = record.service_owning_published_ports();
            let local_ports = record.publish.iter().filter(|port| !port.fabric);
            let addresses = Vec::from_iter(record.addresses.iter().map(IpNetwork::ip));
            for forward in build_forwards_to_container_ips(local_ports, &addresses) {
                let host_port = HostPort {
                    ipv6: forward.to.is_ipv6(),
                    transport: forward.transport,
                    number: forward.port,
                    address: forward.address,
                };
                let publishers = ports.entry(host_port).or_insert(PortPublishers {
                    tenant,
                    service,
                    forwards: Vec::new(),
                });
                // The first container to publish a port gets it. Later ones may share the port only
                // if they are backends of the same service in the same tenant.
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
        let publishers_by_port = self.group_attachments_by_published_port(attachments);
        let mut uplink_ports = UplinkPortAllocator::new(&publishers_by_port);

        let mut maps = PortForwardMaps::default();
        for (&host_port, publishers) in &publishers_by_port {
            // All publishers of a port have the same host side, so the first one stands for all.
            // Its forward leads straight to the container.
            let (_, direct_forward) = publishers.forwards[0];
            let numbered_tenant =
                publishers.tenant.and_then(|tenant| self.tenants.get_key_value(tenant));
            let Some((tenant, &tenant_number)) = numbered_tenant else {
                maps.host.insert(direct_forward);
                continue;
            };
            let Some(uplink_port) = uplink_ports.assign(tenant, host_port) else {
                continue;
            };

            let family = IpFamily::from_is_ipv6(host_port.ipv6);
            let tenant_ip = self.snat_range.tenant_address(tenant_number, family);
            maps.host.insert(PortForward {
                to: SocketAddr::new(tenant_ip, uplink_port),
                ..direct_forward
            });

            maps.add_router_forwards(tenant, uplink_port, publishers);
        }
        maps
    }
}

pub fn to_l4_protocol(protocol: PortProtocol) -> L4Protocol {
    match protocol {
        PortProtocol::Tcp => L4Protocol::Tcp,
        PortProtocol::Udp => L4Protocol::Udp,
    }
}

/// Returns whether an attachment, or the attachment that it replaces, publishes any port.
pub fn attachment_publishes_ports(record: &AttachmentRecord) -> bool {
    !record.publish.is_empty() || record.replaces.as_deref().is_some_and(attachment_publishes_ports)
}

/// Returns whether an attachment, or the attachment that it replaces, publishes a port or belongs
/// to a tenant. The access lists of a tenant may refer to any of its attachments.
pub fn has_tenant_or_published_ports(record: &AttachmentRecord) -> bool {
    let is_relevant = record.tenant.is_some() || !record.publish.is_empty();
    is_relevant || record.replaces.as_deref().is_some_and(has_tenant_or_published_ports)
}

/// Returns forwards that send `ports` directly to the first of `addresses` in each IP family, as if
/// no router were in between.
pub(crate) fn build_forwards_to_container_ips<'p>(
    ports: impl IntoIterator<Item = &'p PortMapping>,
    addresses: &[IpAddr],
) -> Vec<PortForward> {
    let first_ipv4 = addresses.iter().copied().find(IpAddr::is_ipv4);
    let first_ipv6 = addresses.iter().copied().find(IpAddr::is_ipv6);

    let mut forwards = Vec::new();
    for mapping in ports {
        for ip in first_ipv4.into_iter().chain(first_ipv6) {
            if mapping.covers_ip_family(ip.is_ipv6()) {
                forwards.extend(build_forwards_of_mapping(mapping, ip));
            }
        }
    }
    forwards
}

fn build_forwards_of_mapping(
    mapping: &PortMapping,
    container_ip: IpAddr,
) -> impl Iterator<Item = PortForward> {
    // The container's ports count up from `container_port`, in step with the host's.
    let port_pairs = mapping.host_ports().zip(mapping.container_port..=u16::MAX);
    port_pairs.map(move |(port, container_port)| PortForward {
        // `0.0.0.0` and `::` mean all of the host's addresses, which a forward expresses as `None`.
        address: mapping.address.filter(|ip| !ip.is_unspecified()),
        transport: to_l4_protocol(mapping.protocol),
        port,
        to: SocketAddr::new(container_ip, container_port),
    })
}

/// The attachments that publish one host port: a single attachment, or several backends of one
/// service.
struct PortPublishers<'u> {
    tenant: Option<&'u TenantName>,
    service: Option<&'u ServiceName>,
    /// Each publishing attachment with its forward. Never empty.
    forwards: Vec<(&'u AttachmentId, PortForward)>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct HostPort {
    ipv6: bool,
    transport: L4Protocol,
    number: u16,
    /// The host's address to which the port is bound, if any.
    address: Option<IpAddr>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct UplinkPort<'u> {
    tenant: &'u TenantName,
    ipv6: bool,
    transport: L4Protocol,
    number: u16,
}

impl<'u> UplinkPort<'u> {
    fn from_tenant_and_host_port(tenant: &'u TenantName, host_port: HostPort) -> Self {
        Self {
            tenant,
            ipv6: host_port.ipv6,
            transport: host_port.transport,
            number: host_port.number,
        }
    }
}

/// Chooses the uplink port for each host port, normally the one with the same number. The router
/// cannot see the host's address, so if a tenant publishes the same number on two of them, the
/// second gets an unused substitute.
struct UplinkPortAllocator<'u> {
    /// The ports that some host port prefers, which are never a substitute.
    preferred: BTreeSet<UplinkPort<'u>>,
    assigned: BTreeSet<UplinkPort<'u>>,
}

impl<'u> UplinkPortAllocator<'u> {
    fn new(publishers_by_port: &BTreeMap<HostPort, PortPublishers<'u>>) -> Self {
        let mut preferred = BTreeSet::new();
        for (&host_port, publishers) in publishers_by_port {
            if let Some(tenant) = publishers.tenant {
                preferred.insert(UplinkPort::from_tenant_and_host_port(tenant, host_port));
            }
        }
        Self { preferred, assigned: BTreeSet::new() }
    }

    /// Returns the number of the uplink port for `host_port`, or `None` if no port is left.
    fn assign(&mut self, tenant: &'u TenantName, host_port: HostPort) -> Option<u16> {
        let same_number = UplinkPort::from_tenant_and_host_port(tenant, host_port);
        let substitutes = (1..=u16::MAX)
            .rev()
            .map(|number| UplinkPort { number, ..same_number })
            .filter(|port| !self.preferred.contains(port));
        let chosen = std::iter::once(same_number)
            .chain(substitutes)
            .find(|port| !self.assigned.contains(port))?;
        self.assigned.insert(chosen);
        Some(chosen.number)
    }
}

impl PortForwardMaps {
    fn add_router_forwards(
        &mut self,
        tenant: &TenantName,
        uplink_port: u16,
        publishers: &PortPublishers<'_>,
    ) {
        for &(owner, direct_forward) in &publishers.forwards {
            // The packet arrives with the tenant's address, not the host's, so the router matches
            // the port on any address.
            let forward = PortForward { address: None, port: uplink_port, ..direct_forward };
            if publishers.service.is_some() {
                let backends = self.backends.entry(tenant.clone()).or_default();
                backends.push((owner.clone(), forward));
            } else {
                self.routers.entry(tenant.clone()).or_default().insert(forward);
            }
        }
    }
}
