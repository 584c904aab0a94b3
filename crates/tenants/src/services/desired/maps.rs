//! The maps of the table, and their keys and values.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use sha2::{Digest as _, Sha256};

use netpipe_plan::router::{NetnsConfigObject, names};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_sys::firewall::{
    IpFamily, L4Protocol, NftDataType, NftSet, NftValue, PacketSide, SetElement, SetKeyField,
};
use netpipe_sys::route::static_route::StaticRoute;

/// A destination whose connections are spread over backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Frontend {
    /// A service address, with all its ports. The addresses of its backends have the port 0.
    Address(IpAddr),
    /// A port of the uplink that backends of this host share.
    Port(IpFamily, L4Protocol, u16),
    /// A port that every host opens. The uplink has it under the same number.
    FabricPort(IpFamily, L4Protocol, u16),
}

/// The kinds of fronts. If a store that was wrong has given a port twice, the earlier kind has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrontendKind {
    Address,
    Port,
    FabricPort,
}

impl FrontendKind {
    /// The beginning of the names of its maps.
    fn map_name_prefix(self) -> &'static str {
        match self {
            Self::Address => "",
            Self::Port => "port_",
            Self::FabricPort => "fabric_",
        }
    }
}

/// The maps for one kind of front in one family.
#[derive(Debug, Clone, Copy)]
pub(super) struct FrontendNftMaps {
    pub family: IpFamily,
    pub kind: FrontendKind,
}

impl FrontendNftMaps {
    pub fn all_kinds_and_families() -> impl Iterator<Item = Self> {
        let both = |kind| IpFamily::ALL.map(|family| Self { family, kind });
        let kinds = [
            FrontendKind::Address,
            FrontendKind::Port,
            FrontendKind::FabricPort,
        ];
        kinds.into_iter().flat_map(both)
    }

    pub fn is_keyed_by_port(self) -> bool {
        self.kind != FrontendKind::Address
    }

    /// The fields that tell a packet's front.
    pub fn key_fields(self) -> Vec<SetKeyField> {
        if self.is_keyed_by_port() {
            vec![
                SetKeyField::Protocol,
                SetKeyField::Port(PacketSide::Destination),
            ]
        } else {
            vec![SetKeyField::Address(self.family, PacketSide::Destination)]
        }
    }

    fn build_map_definition(
        self,
        stem: &str,
        position: Option<NftDataType>,
        value: &[NftDataType],
    ) -> NftSet {
        let stem = [self.kind.map_name_prefix(), stem].concat();
        let front = self.key_fields().into_iter().map(SetKeyField::key_type);
        let key = Vec::from_iter(front.chain(position));
        NftSet::new(
            NftSet::name_with_family_suffix(&stem, self.family),
            &key,
            value,
        )
    }

    /// The number of each front's backends.
    pub fn backend_count_map(self) -> NftSet {
        self.build_map_definition("count", None, &[NftDataType::Number])
    }

    /// The backends of each front, at the positions from 0 on.
    pub fn backend_address_map(self) -> NftSet {
        let value = [NftDataType::Address(self.family), NftDataType::Port];
        let value = &value[..=usize::from(self.is_keyed_by_port())];
        self.build_map_definition("backends", Some(NftDataType::Random), value)
    }

    /// The [`BackendOwnerHash`] of each of those positions. No rule reads it.
    pub fn backend_owner_map(self) -> NftSet {
        self.build_map_definition(
            "holders",
            Some(NftDataType::Number),
            &[NftDataType::Number; 2],
        )
    }
}

impl Frontend {
    pub fn is_published_port(self) -> bool {
        self.nft_maps().is_keyed_by_port()
    }

    pub(super) fn nft_maps(self) -> FrontendNftMaps {
        let (family, kind) = match self {
            Self::Address(ip) => (IpFamily::from_ip(ip), FrontendKind::Address),
            Self::Port(family, ..) => (family, FrontendKind::Port),
            Self::FabricPort(family, ..) => (family, FrontendKind::FabricPort),
        };
        FrontendNftMaps { family, kind }
    }

    fn map_key(self) -> Vec<NftValue> {
        match self {
            Self::Address(ip) => vec![NftValue::Address(ip)],
            Self::Port(_, transport, port) | Self::FabricPort(_, transport, port) => {
                vec![NftValue::Protocol(transport as u8), NftValue::Port(port)]
            }
        }
    }

    /// The map and the key of the number of its backends.
    pub fn backend_count_key(self) -> (NftSet, Vec<NftValue>) {
        (self.nft_maps().backend_count_map(), self.map_key())
    }

    /// The same for the backend at a position, and for its holder.
    pub fn backend_slot_keys(self, position: u32) -> [(NftSet, Vec<NftValue>); 2] {
        let key = [self.map_key(), vec![NftValue::Number(position)]].concat();
        let maps = self.nft_maps();
        [
            (maps.backend_address_map(), key.clone()),
            (maps.backend_owner_map(), key),
        ]
    }

    /// The front that an element belongs to, with the position that it is about.
    pub(super) fn from_set_element(element: &SetElement) -> Option<(Self, Option<u32>)> {
        let (front, rest) = match &element.key[..] {
            [NftValue::Address(ip), rest @ ..] => (Self::Address(*ip), rest),
            [NftValue::Protocol(number), NftValue::Port(port), rest @ ..] => {
                let family = if element.set.ends_with('4') {
                    IpFamily::V4
                } else {
                    IpFamily::V6
                };
                let transport = L4Protocol::from_number(*number)?;
                if element
                    .set
                    .starts_with(FrontendKind::FabricPort.map_name_prefix())
                {
                    (Self::FabricPort(family, transport, *port), rest)
                } else {
                    (Self::Port(family, transport, *port), rest)
                }
            }
            _ => return None,
        };
        match rest {
            [] => Some((front, None)),
            [NftValue::Number(position)] => Some((front, Some(*position))),
            _ => None,
        }
    }

    /// The route that makes the router answer ARP for it. IPv6 needs none, because containers send all to the gateway.
    pub fn proxy_arp_route(self) -> Option<NetnsConfigObject> {
        let Self::Address(ip @ IpAddr::V4(_)) = self else {
            return None;
        };
        Some(NetnsConfigObject::Route(StaticRoute {
            via: None,
            to: ip.into(),
            link: Some(names::lo_ifname()),
            mtu: None,
        }))
    }
}

impl fmt::Display for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(ip) => write!(f, "service address {ip}"),
            Self::Port(_, transport, port) | Self::FabricPort(_, transport, port) => {
                match transport {
                    L4Protocol::Tcp => write!(f, "port {port}/tcp"),
                    L4Protocol::Udp => write!(f, "port {port}/udp"),
                }
            }
        }
    }
}

/// The backend in the value of an element.
pub(super) fn backend_address_in_element(element: &SetElement) -> Option<SocketAddr> {
    match element.value[..] {
        [NftValue::Address(ip)] => Some(SocketAddr::new(ip, 0)),
        [NftValue::Address(ip), NftValue::Port(port)] => Some(SocketAddr::new(ip, port)),
        _ => None,
    }
}

/// The set of this host's backends that may get their own connections, and the key of one.
pub fn hairpin_set_and_key(ip: IpAddr) -> (NftSet, Vec<NftValue>) {
    (
        hairpin_set(IpFamily::from_ip(ip)),
        vec![NftValue::Address(ip); 2],
    )
}

pub(super) fn hairpin_set(family: IpFamily) -> NftSet {
    let key = [NftDataType::Address(family); 2];
    NftSet::new(NftSet::name_with_family_suffix("self", family), &key, &[])
}

/// The attachment that a backend's address is in a front for: a digest of its host, which is 0 for this host, and
/// one of the attachment. An address may pass to another attachment before the record of the first one is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackendOwnerHash(pub(super) [u32; 2]);

/// It is never 0.
fn nonzero_hash(text: &str) -> u32 {
    let hash = Sha256::digest(text);
    u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]).max(1)
}

impl BackendOwnerHash {
    /// An attachment of this host is known by its port, which a rename keeps.
    pub fn for_local_attachment(record: &AttachmentRecord) -> Self {
        let port = record.router_port.as_ref();
        Self([0, nonzero_hash(port.map_or("", |it| it.as_str()))])
    }

    /// An attachment of another host.
    pub fn for_remote_attachment(owner: &AttachmentId) -> Self {
        Self([nonzero_hash(&owner.host), nonzero_hash(&owner.to_string())])
    }

    pub fn is_local(self) -> bool {
        self.0[0] == 0
    }

    /// Whether it is on that other host.
    pub fn is_on_host(self, host: &str) -> bool {
        self.0[0] == nonzero_hash(host)
    }
}
