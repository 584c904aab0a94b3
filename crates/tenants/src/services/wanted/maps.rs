//! The maps of the table, and their keys and values.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use sha2::{Digest as _, Sha256};

use netpipe_plan::router::{Item, names};
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_sys::firewall::{Element, End, Family, Field, Set, Transport, Type, Value};
use netpipe_sys::static_route::StaticRoute;

/// A destination whose connections are spread over backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Front {
    /// A service address, with all its ports. The addresses of its backends have the port 0.
    Address(IpAddr),
    /// A port of the uplink that backends of this host share.
    Port(Family, Transport, u16),
    /// A port that every host opens. The uplink has it under the same number.
    FabricPort(Family, Transport, u16),
}

/// The kinds of fronts. If a store that was wrong has given a port twice, the earlier kind has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Address,
    Port,
    FabricPort,
}

impl Kind {
    /// The beginning of the names of its maps.
    fn prefix(self) -> &'static str {
        match self {
            Self::Address => "",
            Self::Port => "port_",
            Self::FabricPort => "fabric_",
        }
    }
}

/// The maps for one kind of front in one family.
#[derive(Debug, Clone, Copy)]
pub(super) struct Maps {
    pub family: Family,
    pub kind: Kind,
}

impl Maps {
    pub fn all() -> impl Iterator<Item = Self> {
        let both = |kind| Family::ALL.map(|family| Self { family, kind });
        let kinds = [Kind::Address, Kind::Port, Kind::FabricPort];
        kinds.into_iter().flat_map(both)
    }

    pub fn has_ports(self) -> bool {
        self.kind != Kind::Address
    }

    /// The fields that tell a packet's front.
    pub fn fields(self) -> Vec<Field> {
        match self.has_ports() {
            true => vec![Field::Protocol, Field::Port(End::Destination)],
            false => vec![Field::Address(self.family, End::Destination)],
        }
    }

    fn map(self, stem: &str, position: Option<Type>, value: &[Type]) -> Set {
        let stem = [self.kind.prefix(), stem].concat();
        let front = self.fields().into_iter().map(Field::key_type);
        let key = Vec::from_iter(front.chain(position));
        Set::new(Set::name_for(&stem, self.family), &key, value)
    }

    /// The number of each front's backends.
    pub fn counts(self) -> Set {
        self.map("count", None, &[Type::Number])
    }

    /// The backends of each front, at the positions from 0 on.
    pub fn backends(self) -> Set {
        let value = [Type::Address(self.family), Type::Port];
        let value = &value[..=usize::from(self.has_ports())];
        self.map("backends", Some(Type::Random), value)
    }

    /// The [`Holder`] of each of those positions. No rule reads it.
    pub fn holders(self) -> Set {
        self.map("holders", Some(Type::Number), &[Type::Number; 2])
    }
}

impl Front {
    pub fn is_port(self) -> bool {
        self.maps().has_ports()
    }

    pub(super) fn maps(self) -> Maps {
        let (family, kind) = match self {
            Self::Address(ip) => (Family::of(ip), Kind::Address),
            Self::Port(family, ..) => (family, Kind::Port),
            Self::FabricPort(family, ..) => (family, Kind::FabricPort),
        };
        Maps { family, kind }
    }

    fn key(self) -> Vec<Value> {
        match self {
            Self::Address(ip) => vec![Value::Address(ip)],
            Self::Port(_, transport, port) | Self::FabricPort(_, transport, port) => {
                vec![Value::Protocol(transport as u8), Value::Port(port)]
            }
        }
    }

    /// The map and the key of the number of its backends.
    pub fn count_key(self) -> (Set, Vec<Value>) {
        (self.maps().counts(), self.key())
    }

    /// The same for the backend at a position, and for its holder.
    pub fn position_keys(self, position: u32) -> [(Set, Vec<Value>); 2] {
        let key = [self.key(), vec![Value::Number(position)]].concat();
        let maps = self.maps();
        [(maps.backends(), key.clone()), (maps.holders(), key)]
    }

    /// The front that an element belongs to, with the position that it is about.
    pub(super) fn of_element(element: &Element) -> Option<(Self, Option<u32>)> {
        let (front, rest) = match &element.key[..] {
            [Value::Address(ip), rest @ ..] => (Self::Address(*ip), rest),
            [Value::Protocol(number), Value::Port(port), rest @ ..] => {
                let family = match element.set.ends_with('4') {
                    true => Family::V4,
                    false => Family::V6,
                };
                let transport = Transport::from_number(*number)?;
                match element.set.starts_with(Kind::FabricPort.prefix()) {
                    true => (Self::FabricPort(family, transport, *port), rest),
                    false => (Self::Port(family, transport, *port), rest),
                }
            }
            _ => return None,
        };
        match rest {
            [] => Some((front, None)),
            [Value::Number(position)] => Some((front, Some(*position))),
            _ => None,
        }
    }

    /// The route that makes the router answer ARP for it. IPv6 needs none, because containers send all to the gateway.
    pub fn route(self) -> Option<Item> {
        let Self::Address(ip @ IpAddr::V4(_)) = self else {
            return None;
        };
        Some(Item::Route(StaticRoute {
            via: None,
            to: ip.into(),
            link: Some(names::loopback()),
            mtu: None,
        }))
    }
}

impl fmt::Display for Front {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(ip) => write!(f, "service address {ip}"),
            Self::Port(_, transport, port) | Self::FabricPort(_, transport, port) => {
                match transport {
                    Transport::Tcp => write!(f, "port {port}/tcp"),
                    Transport::Udp => write!(f, "port {port}/udp"),
                }
            }
        }
    }
}

/// The backend in the value of an element.
pub(super) fn target_in(element: &Element) -> Option<SocketAddr> {
    match element.value[..] {
        [Value::Address(ip)] => Some(SocketAddr::new(ip, 0)),
        [Value::Address(ip), Value::Port(port)] => Some(SocketAddr::new(ip, port)),
        _ => None,
    }
}

/// The set of this host's backends that may get their own connections, and the key of one.
pub fn hairpin(ip: IpAddr) -> (Set, Vec<Value>) {
    (hairpins(Family::of(ip)), vec![Value::Address(ip); 2])
}

pub(super) fn hairpins(family: Family) -> Set {
    let key = [Type::Address(family); 2];
    Set::new(Set::name_for("self", family), &key, &[])
}

/// The attachment that a backend's address is in a front for: a digest of its host, which is 0 for this host, and
/// one of the attachment. An address may pass to another attachment before the record of the first one is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder(pub(super) [u32; 2]);

/// It is never 0.
fn digest(text: &str) -> u32 {
    let hash = Sha256::digest(text);
    u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]).max(1)
}

impl Holder {
    /// An attachment of this host is known by its port, which a rename keeps.
    pub fn local(record: &AttachmentRecord) -> Self {
        let port = record.router_port.as_ref();
        Self([0, digest(port.map_or("", |it| it.as_str()))])
    }

    /// An attachment of another host.
    pub fn far(owner: &Owner) -> Self {
        Self([digest(&owner.host), digest(&owner.to_string())])
    }

    pub fn is_local(self) -> bool {
        self.0[0] == 0
    }

    /// Whether it is on that other host.
    pub fn is_on(self, host: &str) -> bool {
        self.0[0] == digest(host)
    }
}
