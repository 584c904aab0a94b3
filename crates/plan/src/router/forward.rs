//! A published port as an element of the kernel's maps.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::uplinks;
use netpipe_sys::firewall::{Element, End, Family, Field, Set, Term, Transport, Type, Value};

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
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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
