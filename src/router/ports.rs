//! Published ports as elements of the kernel's maps.
//!
//! Tenants may have the same addresses, so the host translates a port to a router's uplink, and the router
//! translates it again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::{Networks, names};
use crate::registry::record::AttachmentRecord;
use crate::spec::{Protocol, TenantName};
use crate::sys::firewall::{Forward, Transport};

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Forwards {
    pub host: BTreeSet<Forward>,
    pub routers: BTreeMap<TenantName, BTreeSet<Forward>>,
}

pub fn transport(protocol: Protocol) -> Transport {
    match protocol {
        Protocol::Tcp => Transport::Tcp,
        Protocol::Udp => Transport::Udp,
    }
}

/// The ports of an attachment, as if the host reached it directly: at its first address of each family.
fn direct(record: &AttachmentRecord) -> Vec<Forward> {
    let mut all = Vec::new();
    for ipv6 in [false, true] {
        let Some(own) = record.addresses.iter().find(|own| own.is_ipv6() == ipv6) else {
            continue;
        };
        for publish in record.publish.iter().filter(|one| one.serves(ipv6)) {
            let ports = publish.host_ports().zip(publish.port..=u16::MAX);
            all.extend(ports.map(|(port, inside)| Forward {
                address: publish.address.filter(|own| !own.is_unspecified()),
                transport: transport(publish.protocol),
                port,
                to: SocketAddr::new(own.ip(), inside),
            }));
        }
    }
    all
}

/// The key of an element in its map.
fn key(forward: &Forward) -> (bool, Transport, u16, Option<IpAddr>) {
    (
        forward.to.is_ipv6(),
        forward.transport,
        forward.port,
        forward.address,
    )
}

impl Networks {
    /// The maps for these attachments of one host. If a store that was wrong has given a port twice, the
    /// first keeps it.
    pub fn forwards(&self, attachments: &[AttachmentRecord]) -> Forwards {
        let mut all = BTreeMap::new();
        for record in attachments.iter().filter(|one| !one.detaching) {
            let spec = record
                .network
                .as_ref()
                .and_then(|name| self.networks.get(name));
            let Some(spec) = spec.filter(|spec| spec.has_way_out()) else {
                continue;
            };
            for forward in direct(record) {
                all.entry(key(&forward))
                    .or_insert((spec.tenant.as_ref(), forward));
            }
        }
        let at_router =
            |tenant, one: &Forward, port| (tenant, one.to.is_ipv6(), one.transport, port);
        let asked: BTreeSet<_> = all
            .values()
            .map(|(tenant, one)| at_router(*tenant, one, one.port))
            .collect();
        let (mut given, mut forwards) = (BTreeSet::new(), Forwards::default());
        for &(owner, forward) in all.values() {
            let Some((tenant, number)) = owner.and_then(|name| self.tenants.get_key_value(name))
            else {
                forwards.host.insert(forward);
                continue;
            };
            // Two addresses of the host may publish one port to the same tenant. The second gets another
            // port of the uplink.
            let spare = (1..=u16::MAX)
                .rev()
                .filter(|port| !asked.contains(&at_router(owner, &forward, *port)));
            let mut ports = std::iter::once(forward.port).chain(spare);
            let Some(port) = ports.find(|port| given.insert(at_router(owner, &forward, *port)))
            else {
                continue;
            };
            let [_, uplink] = names::uplink_ends(*number, forward.to.is_ipv6());
            let (to, address) = (SocketAddr::new(uplink.ip(), port), None);
            forwards.host.insert(Forward { to, ..forward });
            let inside = forwards.routers.entry(tenant.clone()).or_default();
            inside.insert(Forward {
                address,
                port,
                ..forward
            });
        }
        forwards
    }
}
