//! Defines the nftables maps with which a tenant's router balances connections.
//!
//! Each kind of frontend has three maps in each IP family. One has its number of backends, so that
//! a rule can draw a random *position*. The others lead from a position to the backend's address,
//! and to its owner.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use sha2::{Digest as _, Sha256};

use netpipe_plan::router::{NetnsConfigObject, names};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_sys::firewall::{
    IpFamily, L4Protocol, NftDataType, NftSet, NftValue, PacketSide, SetElement, SetKeyField,
};
use netpipe_sys::route::static_route::StaticRoute;

/// A destination whose connections are balanced over backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Frontend {
    /// A service's virtual address, with all its ports. The socket addresses of its backends have
    /// port 0.
    Address(IpAddr),
    /// A port on the router's uplink that this host's backends share.
    Port(IpFamily, L4Protocol, u16),
    /// A fabric-wide port, which every host opens. It has the same number on the router's uplink.
    FabricPort(IpFamily, L4Protocol, u16),
}

/// The kinds of frontend. If an inconsistent store has assigned a port twice, the kind that is
/// listed first wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrontendKind {
    Address,
    Port,
    FabricPort,
}

impl FrontendKind {
    fn map_name_prefix(self) -> &'static str {
        match self {
            Self::Address => "",
            Self::Port => "port_",
            Self::FabricPort => "fabric_",
        }
    }
}

/// The nftables maps for one kind of frontend in one IP family.
#[derive(Debug, Clone, Copy)]
pub(super) struct FrontendNftMaps {
    pub family: IpFamily,
    pub kind: FrontendKind,
}

impl FrontendNftMaps {
    pub fn all_kinds_and_families() -> impl Iterator<Item = Self> {
        let for_both_families = |kind| IpFamily::ALL.map(|family| Self { family, kind });
        let kinds = [FrontendKind::Address, FrontendKind::Port, FrontendKind::FabricPort];
        kinds.into_iter().flat_map(for_both_families)
    }

    pub fn is_keyed_by_port(self) -> bool {
        self.kind != FrontendKind::Address
    }

    pub fn key_fields(self) -> Vec<SetKeyField> {
        if self.is_keyed_by_port() {
            vec![SetKeyField::Protocol, SetKeyField::Port(PacketSide::Destination)]
        } else {
            vec![SetKeyField::Address(self.family, PacketSide::Destination)]
        }
    }

    /// Defines the map called `stem`. Its key is the frontend, followed by a backend's position if
    /// `position` gives a type for that.
    fn build_map_definition(
        self,
        stem: &str,
        position: Option<NftDataType>,
        value: &[NftDataType],
    ) -> NftSet {
        let stem = [self.kind.map_name_prefix(), stem].concat();
        let frontend = self.key_fields().into_iter().map(SetKeyField::key_type);
        let key = Vec::from_iter(frontend.chain(position));
        NftSet::new(NftSet::name_with_family_suffix(&stem, self.family), &key, value)
    }

    pub fn backend_count_map(self) -> NftSet {
        self.build_map_definition("count", None, &[NftDataType::Number])
    }

    /// Returns the map from a frontend and a position, counted from 0, to the backend's address.
    pub fn backend_address_map(self) -> NftSet {
        let address = NftDataType::Address(self.family);
        let value: &[NftDataType] =
            if self.is_keyed_by_port() { &[address, NftDataType::Port] } else { &[address] };
        self.build_map_definition("backends", Some(NftDataType::Random), value)
    }

    /// Returns the map from a frontend and a position to the backend's [`BackendOwnerHash`]. No
    /// rule reads this map.
    pub fn backend_owner_map(self) -> NftSet {
        self.build_map_definition("holders", Some(NftDataType::Number), &[NftDataType::Number; 2])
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

    pub fn backend_count_key(self) -> (NftSet, Vec<NftValue>) {
        (self.nft_maps().backend_count_map(), self.map_key())
    }

    pub fn backend_map_keys_at_position(self, position: u32) -> [(NftSet, Vec<NftValue>); 2] {
        let key = [self.map_key(), vec![NftValue::Number(position)]].concat();
        let maps = self.nft_maps();
        [(maps.backend_address_map(), key.clone()), (maps.backend_owner_map(), key)]
    }

    /// Parses the frontend to which a set element belongs, and the backend position if the key has
    /// one.
    pub(super) fn from_set_element(element: &SetElement) -> Option<(Self, Option<u32>)> {
        let (frontend, rest) = match &element.key[..] {
            [NftValue::Address(ip), rest @ ..] => (Self::Address(*ip), rest),
            [NftValue::Protocol(number), NftValue::Port(port), rest @ ..] => {
                // A port's key does not show its IP family, but the map's name ends in 4 or 6.
                let family = if element.set.ends_with('4') { IpFamily::V4 } else { IpFamily::V6 };
                let transport = L4Protocol::from_number(*number)?;
                if element.set.starts_with(FrontendKind::FabricPort.map_name_prefix()) {
                    (Self::FabricPort(family, transport, *port), rest)
                } else {
                    (Self::Port(family, transport, *port), rest)
                }
            }
            _ => return None,
        };

        match rest {
            [] => Some((frontend, None)),
            [NftValue::Number(position)] => Some((frontend, Some(*position))),
            _ => None,
        }
    }

    /// Returns the route that makes the router answer ARP for an IPv4 service address. IPv6 needs
    /// no route, because containers send all IPv6 to the gateway.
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

pub(super) fn backend_address_in_element(element: &SetElement) -> Option<SocketAddr> {
    match element.value[..] {
        [NftValue::Address(ip)] => Some(SocketAddr::new(ip, 0)),
        [NftValue::Address(ip), NftValue::Port(port)] => Some(SocketAddr::new(ip, port)),
        _ => None,
    }
}

/// Returns the hairpin set, which detects a local backend's connection being balanced back to that
/// same backend, and the key of `ip` in that set.
pub fn hairpin_set_and_key(ip: IpAddr) -> (NftSet, Vec<NftValue>) {
    (hairpin_set(IpFamily::from_ip(ip)), vec![NftValue::Address(ip); 2])
}

pub(super) fn hairpin_set(family: IpFamily) -> NftSet {
    let key = [NftDataType::Address(family); 2];
    NftSet::new(NftSet::name_with_family_suffix("self", family), &key, &[])
}

/// Identifies the attachment behind a backend address. The address alone is not enough, because it
/// may pass to another attachment before the first attachment's record is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackendOwnerHash {
    /// A hash of the attachment's host, or `THIS_HOST`.
    pub(super) host: u32,
    /// A hash of a local attachment's router port, or of a remote attachment's ID.
    pub(super) attachment: u32,
}

/// The host hash of a local backend. No other host has this hash.
const THIS_HOST: u32 = 0;

fn nonzero_hash(text: &str) -> u32 {
    let hash = Sha256::digest(text);
    u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]).max(1)
}

impl BackendOwnerHash {
    /// Identifies a local attachment by its router port, which stays the same when the container is
    /// renamed.
    pub fn for_local_attachment(record: &AttachmentRecord) -> Self {
        let port = record.router_port.as_ref();
        Self { host: THIS_HOST, attachment: nonzero_hash(port.map_or("", |port| port.as_str())) }
    }

    pub fn for_remote_attachment(owner: &AttachmentId) -> Self {
        Self { host: nonzero_hash(&owner.host), attachment: nonzero_hash(&owner.to_string()) }
    }

    pub fn is_local(self) -> bool {
        self.host == THIS_HOST
    }

    /// Returns whether the backend is on `host`, which must not be this host.
    pub fn is_on_host(self, host: &str) -> bool {
        self.host == nonzero_hash(host)
    }
}
