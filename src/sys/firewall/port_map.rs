//! The maps of published ports, and their elements as the kernel holds them.

use std::net::{IpAddr, SocketAddr};

use super::rule::Family;
use super::table::Layout;
use super::term::Transport;
use crate::sys::netlink::attribute::{ip, octets};

/// A map from a protocol and a port to an address and a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortMap {
    pub family: Family,
    /// Whether its keys begin with the packet's destination.
    pub by_address: bool,
}

impl PortMap {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let both = |family| [false, true].map(|by_address| Self { family, by_address });
        Family::ALL.into_iter().flat_map(both)
    }

    pub(super) fn name(self) -> &'static str {
        match (self.by_address, self.family) {
            (false, Family::V4) => "ports4",
            (false, Family::V6) => "ports6",
            (true, Family::V4) => "bound4",
            (true, Family::V6) => "bound6",
        }
    }

    pub(super) fn key(self) -> Layout {
        let address = self.by_address.then(|| Layout::address(self.family));
        Layout::of(address.into_iter().chain([Layout::PROTOCOL, Layout::PORT]))
    }

    pub(super) fn value(self) -> Layout {
        Layout::of([Layout::address(self.family), Layout::PORT])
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
    pub fn map(&self) -> PortMap {
        PortMap {
            family: Family::of(self.to.ip()),
            by_address: self.address.is_some(),
        }
    }

    pub(super) fn key(&self) -> Vec<u8> {
        let mut key = self.address.map(octets).unwrap_or_default();
        let [high, low] = self.port.to_be_bytes();
        key.extend([self.transport as u8, 0, 0, 0, high, low, 0, 0]);
        key
    }

    pub(super) fn value(&self) -> Vec<u8> {
        let mut value = octets(self.to.ip());
        let [high, low] = self.to.port().to_be_bytes();
        value.extend([high, low, 0, 0]);
        value
    }

    pub(super) fn read(key: &[u8], value: &[u8]) -> Option<Self> {
        let (address, &[protocol, _, _, _, high, low, _, _]) = key.split_last_chunk::<8>()?;
        let (to, &[to_high, to_low, _, _]) = value.split_last_chunk::<4>()?;
        Some(Self {
            address: ip(address),
            transport: Transport::from_number(protocol)?,
            port: u16::from_be_bytes([high, low]),
            to: SocketAddr::new(ip(to)?, u16::from_be_bytes([to_high, to_low])),
        })
    }
}
