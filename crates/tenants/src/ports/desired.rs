//! Published ports as elements of the kernel's maps.
//!
//! Tenants may have the same addresses, so the host translates a port to a router's uplink, and the router
//! translates it again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnetwork::IpNetwork;

use crate::managed_network::ManagedNetworks;
use netpipe_plan::router::PortForward;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{PortMapping, PortProtocol, ServiceName, TenantName};
use netpipe_sys::firewall::L4Protocol;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct PortForwardMaps {
    pub host: BTreeSet<PortForward>,
    pub routers: BTreeMap<TenantName, BTreeSet<PortForward>>,
    /// The ports of backends in each router. They are in the table of services, and several backends may have one.
    pub shared: BTreeMap<TenantName, Vec<(AttachmentId, PortForward)>>,
}

pub fn to_l4_protocol(protocol: PortProtocol) -> L4Protocol {
    match protocol {
        PortProtocol::Tcp => L4Protocol::Tcp,
        PortProtocol::Udp => L4Protocol::Udp,
    }
}

/// Whether an attachment, or the one that it replaces, puts elements into a table.
pub fn attachment_publishes_ports(record: &AttachmentRecord) -> bool {
    !record.publish.is_empty()
        || record
            .replaces
            .as_deref()
            .is_some_and(attachment_publishes_ports)
}

/// The same, or whether one of the two is in a tenant, whose access lists may name it.
pub fn has_tenant_or_published_ports(record: &AttachmentRecord) -> bool {
    let is_own = record.tenant.is_some() || !record.publish.is_empty();
    is_own
        || record
            .replaces
            .as_deref()
            .is_some_and(has_tenant_or_published_ports)
}

/// These ports as if the host reached them directly, at the first of the addresses in each family.
pub(crate) fn build_direct_forwards<'p>(
    ports: impl IntoIterator<Item = &'p PortMapping>,
    addresses: &[IpAddr],
) -> Vec<PortForward> {
    let first = [false, true].map(|ipv6| addresses.iter().find(|own| own.is_ipv6() == ipv6));
    let mut all = Vec::new();
    for publish in ports {
        let served = first.iter().flatten();
        for own in served.filter(|own| publish.covers_ip_family(own.is_ipv6())) {
            let ports = publish.host_ports().zip(publish.port..=u16::MAX);
            all.extend(ports.map(|(port, inside)| PortForward {
                address: publish.address.filter(|own| !own.is_unspecified()),
                transport: to_l4_protocol(publish.protocol),
                port,
                to: SocketAddr::new(**own, inside),
            }));
        }
    }
    all
}

/// The attachments that have one port of the host: a single one, or backends of one service.
struct PortPublishers<'u> {
    tenant: Option<&'u TenantName>,
    service: Option<&'u ServiceName>,
    /// Not empty.
    all: Vec<(&'u AttachmentId, PortForward)>,
}

/// A port of the host, by whether it is of IPv6, and with the one address that is meant.
type HostPortKey = (bool, L4Protocol, u16, Option<IpAddr>);

impl ManagedNetworks {
    /// If a store that was wrong has given a port twice, the first keeps it.
    fn publishers_by_host_port<'u>(
        &'u self,
        attachments: &'u [AttachmentRecord],
    ) -> BTreeMap<HostPortKey, PortPublishers<'u>> {
        let mut ports = BTreeMap::new();
        for record in attachments.iter().filter(|record| !record.detaching) {
            let network = record.network.as_ref();
            let spec = network.and_then(|name| self.networks.get(name));
            let Some(spec) = spec.filter(|spec| spec.has_outbound_nat()) else {
                continue;
            };
            let tenant = spec.tenant.as_ref();
            let service = record.published_ports_service();
            let own = record.publish.iter().filter(|it| !it.fabric);
            let addresses = Vec::from_iter(record.addresses.iter().map(IpNetwork::ip));
            for forward in build_direct_forwards(own, &addresses) {
                let ipv6 = forward.to.is_ipv6();
                let key = (ipv6, forward.transport, forward.port, forward.address);
                let users = ports.entry(key).or_insert(PortPublishers {
                    tenant,
                    service,
                    all: Vec::new(),
                });
                let shares =
                    service.is_some() && (users.tenant, users.service) == (tenant, service);
                if users.all.is_empty() || shares {
                    users.all.push((&record.owner, forward));
                }
            }
        }
        ports
    }

    /// The maps for these attachments of one host, without the ports that every host opens.
    pub fn build_port_forwards(&self, attachments: &[AttachmentRecord]) -> PortForwardMaps {
        let all = self.publishers_by_host_port(attachments);
        let mut given = BTreeSet::new();
        let mut forwards = PortForwardMaps::default();
        let asked: BTreeSet<_> = all
            .iter()
            .map(|(&(ipv6, transport, port, _), users)| (users.tenant, ipv6, transport, port))
            .collect();
        for (&(ipv6, transport, wanted, _), users) in &all {
            let forward = users.all[0].1;
            let numbered = users.tenant.and_then(|it| self.tenants.get_key_value(it));
            let Some((tenant, number)) = numbered else {
                forwards.host.insert(forward);
                continue;
            };
            // Two addresses of the host may publish one port to the same tenant. The second gets another
            // port of the uplink.
            let at_router = |port| (users.tenant, ipv6, transport, port);
            let spare = (1..=u16::MAX).rev();
            let spare = spare.filter(|port| !asked.contains(&at_router(*port)));
            let mut ports = std::iter::once(wanted).chain(spare);
            let Some(port) = ports.find(|port| given.insert(at_router(*port))) else {
                continue;
            };
            let to = SocketAddr::new(self.uplinks.tenant_address(*number, ipv6), port);
            forwards.host.insert(PortForward { to, ..forward });
            let inside = |forward| PortForward {
                address: None,
                port,
                ..forward
            };
            if users.service.is_some() {
                let each = users.all.iter();
                let shared = forwards.shared.entry(tenant.clone()).or_default();
                shared.extend(each.map(|&(owner, it)| (owner.clone(), inside(it))));
            } else {
                let own = forwards.routers.entry(tenant.clone()).or_default();
                own.insert(inside(forward));
            }
        }
        forwards
    }
}
