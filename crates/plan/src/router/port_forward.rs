//! Represents a published port as an element of an nftables DNAT map. Each IP family has two maps:
//! `ports` for the ports that are published on all addresses, and `bound` for those on a single
//! one.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::tenant_snat_range;
use netpipe_sys::firewall::{
    IpFamily, L4Protocol, NftDataType, NftExpr, NftSet, NftValue, PacketSide, SetElement,
    SetKeyField,
};

/// Identifies one of the nftables DNAT maps, which map a protocol and port to an address and port.
#[derive(Clone, Copy)]
pub struct DnatPortMapKind {
    pub family: IpFamily,
    /// Whether the map's keys begin with the packet's destination address.
    pub by_address: bool,
}

impl DnatPortMapKind {
    /// Builds the DNAT maps that the host's table and each router's table have.
    pub fn build_all_nft_maps() -> Vec<NftSet> {
        let mut maps = Vec::new();
        for family in IpFamily::ALL {
            for by_address in [false, true] {
                let kind = Self { family, by_address };
                let key_types: Vec<_> =
                    kind.key_fields().into_iter().map(SetKeyField::key_type).collect();
                let value_types = [NftDataType::Address(family), NftDataType::Port];
                maps.push(NftSet::new(kind.nft_map_name(), &key_types, &value_types));
            }
        }
        maps
    }

    pub fn dnat_expr(self) -> NftExpr {
        NftExpr::DnatMap(self.family, self.nft_map_name(), self.key_fields())
    }

    fn nft_map_name(self) -> String {
        NftSet::name_with_family_suffix(
            if self.by_address { "bound" } else { "ports" },
            self.family,
        )
    }

    fn key_fields(self) -> Vec<SetKeyField> {
        let mut key = vec![SetKeyField::Protocol, SetKeyField::Port(PacketSide::Destination)];
        if self.by_address {
            key.insert(0, SetKeyField::Address(self.family, PacketSide::Destination));
        }
        key
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortForward {
    /// The destination address to match, of the same family as `to`. `None` matches all addresses
    /// of that family.
    pub address: Option<IpAddr>,
    pub transport: L4Protocol,
    pub port: u16,
    pub to: SocketAddr,
}

impl PortForward {
    fn dnat_map(&self) -> DnatPortMapKind {
        DnatPortMapKind {
            family: IpFamily::from_ip(self.to.ip()),
            by_address: self.address.is_some(),
        }
    }

    /// Returns this port forward as it is without a private range, with the link-local address of
    /// the tenant's router as the target. Returns `None` if the target is not a tenant's private
    /// address.
    pub fn with_link_local_target(self) -> Option<Self> {
        let to = SocketAddr::new(
            tenant_snat_range::private_to_link_local(self.to.ip())?,
            self.to.port(),
        );
        Some(Self { to, ..self })
    }

    pub fn nft_map_element(&self) -> SetElement {
        let mut key = Vec::from_iter(self.address.map(NftValue::Address));
        key.push(NftValue::Protocol(self.transport as u8));
        key.push(NftValue::Port(self.port));
        let value = [NftValue::Address(self.to.ip()), NftValue::Port(self.to.port())];
        SetElement::new(self.dnat_map().nft_map_name(), &key, &value)
    }

    /// Parses an element of a DNAT map. Returns `None` for an element of another set.
    pub fn from_element(element: &SetElement) -> Option<Self> {
        use NftValue::{Address, Port, Protocol};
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
            transport: L4Protocol::from_number(protocol)?,
            port,
            to: SocketAddr::new(to, to_port),
        };
        (forward.dnat_map().nft_map_name() == element.set).then_some(forward)
    }
}

impl fmt::Display for PortForward {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.transport {
            L4Protocol::Tcp => write!(f, "port {}/tcp", self.port),
            L4Protocol::Udp => write!(f, "port {}/udp", self.port),
        }
    }
}
