//! Published ports as elements of the kernel's maps.
//!
//! Tenants may have the same addresses, so the host translates a port to a router's uplink, and the router
//! translates it again.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use super::{Networks, uplinks};
use crate::registry::record::AttachmentRecord;
use crate::spec::{Protocol, TenantName};
use crate::sys::firewall::{Element, End, Family, Field, Set, Term, Transport, Type, Value};

/// A map from a protocol and a port to an address and a port.
#[derive(Clone, Copy)]
pub struct PortMap {
    pub family: Family,
    /// Whether its keys begin with the packet's destination address.
    pub by_address: bool,
}

impl PortMap {
    /// The maps that the host's table and each router's table have.
    pub fn sets() -> Vec<Set> {
        let set = |family, by_address| {
            let map = Self { family, by_address };
            let key = Vec::from_iter(map.key().into_iter().map(Field::key_type));
            Set::new(map.name(), &key, &[Type::Address(family), Type::Port])
        };
        let both = |family| [set(family, false), set(family, true)];
        Family::ALL.into_iter().flat_map(both).collect()
    }

    pub fn dnat(self) -> Term {
        Term::DnatMap(self.family, self.name(), self.key())
    }

    fn name(self) -> String {
        Set::name_for(if self.by_address { "bound" } else { "ports" }, self.family)
    }

    fn key(self) -> Vec<Field> {
        let mut key = vec![Field::Protocol, Field::Port(End::Destination)];
        if self.by_address {
            key.insert(0, Field::Address(self.family, End::Destination));
        }
        key
    }
}

/// A port whose connections go elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Forward {
    /// The one destination that is meant, of the family of `to`; none for all of that family.
    pub address: Option<IpAddr>,
    pub transport: Transport,
    pub port: u16,
    pub to: SocketAddr,
}

impl Forward {
    fn map(&self) -> PortMap {
        PortMap {
            family: Family::of(self.to.ip()),
            by_address: self.address.is_some(),
        }
    }

    /// The same port as it was while its tenant had a link-local address. None if it leads to no tenant's private one.
    pub fn link_local(self) -> Option<Self> {
        let to = SocketAddr::new(uplinks::link_local_of(self.to.ip())?, self.to.port());
        Some(Self { to, ..self })
    }

    pub fn element(&self) -> Element {
        let mut key = Vec::from_iter(self.address.map(Value::Address));
        key.push(Value::Protocol(self.transport as u8));
        key.push(Value::Port(self.port));
        let value = [Value::Address(self.to.ip()), Value::Port(self.to.port())];
        Element::new(self.map().name(), &key, &value)
    }

    /// None for an element of another set.
    pub fn from_element(element: &Element) -> Option<Self> {
        use Value::{Address, Port, Protocol};
        let (address, protocol, port) = match element.key[..] {
            [Address(address), Protocol(protocol), Port(port)] => (Some(address), protocol, port),
            [Protocol(protocol), Port(port)] => (None, protocol, port),
            _ => return None,
        };
        let [Address(to), Port(to_port)] = element.value[..] else {
            return None;
        };
        let forward = Self {
            address,
            transport: Transport::from_number(protocol)?,
            port,
            to: SocketAddr::new(to, to_port),
        };
        (forward.map().name() == element.set).then_some(forward)
    }
}

impl fmt::Display for Forward {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.transport {
            Transport::Tcp => write!(f, "port {}/tcp", self.port),
            Transport::Udp => write!(f, "port {}/udp", self.port),
        }
    }
}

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

/// Whether an attachment, or the one that it replaces, puts elements into a table.
pub fn has_elements(record: &AttachmentRecord) -> bool {
    !record.publish.is_empty() || record.replaces.as_deref().is_some_and(has_elements)
}

/// The same, or whether one of the two is in a tenant, whose access lists may name it.
pub fn is_in_tables(record: &AttachmentRecord) -> bool {
    let is_own = record.tenant.is_some() || !record.publish.is_empty();
    is_own || record.replaces.as_deref().is_some_and(is_in_tables)
}

/// The ports of an attachment, as if the host reached it directly: at its first address of each family.
fn direct(record: &AttachmentRecord) -> Vec<Forward> {
    let mut all = Vec::new();
    for ipv6 in [false, true] {
        let Some(own) = record.addresses.iter().find(|own| own.is_ipv6() == ipv6) else {
            continue;
        };
        for publish in record.publish.iter().filter(|publish| publish.serves(ipv6)) {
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

impl Networks {
    /// The maps for these attachments of one host. If a store that was wrong has given a port twice, the
    /// first keeps it.
    pub fn forwards(&self, attachments: &[AttachmentRecord]) -> Forwards {
        let mut all = BTreeMap::new();
        for record in attachments.iter().filter(|record| !record.detaching) {
            let network = record.network.as_ref();
            let spec = network.and_then(|name| self.networks.get(name));
            let Some(spec) = spec.filter(|spec| spec.has_way_out()) else {
                continue;
            };
            for forward in direct(record) {
                let ipv6 = forward.to.is_ipv6();
                let key = (ipv6, forward.transport, forward.port, forward.address);
                all.entry(key).or_insert((spec.tenant.as_ref(), forward));
            }
        }
        let at_router = |tenant, forward: &Forward, port| {
            (tenant, forward.to.is_ipv6(), forward.transport, port)
        };
        let asked: BTreeSet<_> = all
            .values()
            .map(|(tenant, forward)| at_router(*tenant, forward, forward.port))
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
            let uplink = self.uplinks.address(*number, forward.to.is_ipv6());
            let (to, address) = (SocketAddr::new(uplink, port), None);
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
