//! The matches and actions of the rules in netpipe's own tables, as nf_tables' expressions.
//!
//! Source: linux/netfilter/nf_tables.h.

use super::expr::{NF_ACCEPT, NFTA_DATA_VALUE, expression, write_verdict};
use super::nfchain::nfproto;
use super::rule::Family;
use crate::sys::netlink::attribute::Writer;

/// The first register of four bytes. A longer value goes on in the next ones.
const NFT_REG32_00: u32 = 8;
/// The most bytes that nft compares at once.
const COMPARED: usize = 16;

const NFT_META_NFPROTO: u32 = 15;
const NFT_META_L4PROTO: u32 = 16;
const NFT_CMP_EQ: u32 = 0;
const NFT_CMP_LTE: u32 = 3;
const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;
const NFT_PAYLOAD_CSUM_INET: u32 = 1;
const NFT_SOCKET_TRANSPARENT: u32 = 0;
const NFT_NAT_DNAT: u32 = 1;

const NFTA_META_DREG: u16 = 1;
const NFTA_META_KEY: u16 = 2;
const NFTA_CMP_SREG: u16 = 1;
const NFTA_CMP_OP: u16 = 2;
const NFTA_CMP_DATA: u16 = 3;
const NFTA_PAYLOAD_DREG: u16 = 1;
const NFTA_PAYLOAD_BASE: u16 = 2;
const NFTA_PAYLOAD_OFFSET: u16 = 3;
const NFTA_PAYLOAD_LEN: u16 = 4;
const NFTA_PAYLOAD_SREG: u16 = 5;
const NFTA_PAYLOAD_CSUM_TYPE: u16 = 6;
const NFTA_PAYLOAD_CSUM_OFFSET: u16 = 7;
const NFTA_IMMEDIATE_DREG: u16 = 1;
const NFTA_IMMEDIATE_DATA: u16 = 2;
const NFTA_LOOKUP_SET: u16 = 1;
const NFTA_LOOKUP_SREG: u16 = 2;
const NFTA_SOCKET_KEY: u16 = 1;
const NFTA_SOCKET_DREG: u16 = 2;
const NFTA_NAT_TYPE: u16 = 1;
const NFTA_NAT_FAMILY: u16 = 2;
const NFTA_NAT_REG_ADDR_MIN: u16 = 3;

const UDP_HEADER: u32 = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Source = 0,
    Destination = 1,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Tcp = 6,
    Udp = 17,
}

/// A set of addresses of one family, or of tuples of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Set {
    pub stem: &'static str,
    pub family: Family,
    /// The addresses of a packet that are looked up in it.
    pub ends: &'static [End],
}

impl Set {
    pub(super) fn name(self) -> String {
        let version = if self.family == Family::V4 { 4 } else { 6 };
        format!("{}{version}", self.stem)
    }

    pub(super) fn key_length(self) -> u32 {
        self.ends.iter().map(|_| address(self.family).1).sum()
    }

    /// By this nft shows the elements; each part has six bits.
    pub(super) fn key_type(self) -> u32 {
        let (.., one) = address(self.family);
        self.ends.iter().fold(0, |all, _| all << 6 | one)
    }
}

/// A part of a rule. The rule goes on while its matches hold.
#[derive(Debug, Clone)]
pub enum Term {
    Port(Transport, End, u16),
    In(Set),
    /// The data of a UDP datagram begin with these bytes.
    Datagram(Vec<u8>),
    /// A socket of this host would take the packet.
    HasSocket,
    /// Rewrites a port of this packet alone, unknown to connection tracking.
    SetPort(Transport, End, u16),
    /// Translates the destination of the connection to itself, so that no later chain translates it.
    KeepDestination(Family),
    Accept,
}

impl Term {
    pub(super) fn write(&self, list: &mut Writer) {
        match *self {
            Self::Port(transport, end, port) => {
                meta_is(list, NFT_META_L4PROTO, transport as u8);
                transport_is(list, 2 * end as u32, &port.to_be_bytes());
            }
            Self::In(set) => look_up(list, set),
            Self::Datagram(ref bytes) => {
                for (at, part) in (UDP_HEADER..).step_by(COMPARED).zip(bytes.chunks(COMPARED)) {
                    transport_is(list, at, part);
                }
            }
            Self::HasSocket => {
                // Without a socket, the load itself ends the rule.
                expression(list, "socket", |data| {
                    data.be32(NFTA_SOCKET_KEY, NFT_SOCKET_TRANSPARENT);
                    data.be32(NFTA_SOCKET_DREG, NFT_REG32_00);
                });
                compare(list, NFT_CMP_LTE, &[1]);
            }
            Self::SetPort(transport, end, port) => {
                immediate(list, &port.to_be_bytes());
                let checksum = if transport == Transport::Tcp { 16 } else { 6 };
                expression(list, "payload", |data| {
                    data.be32(NFTA_PAYLOAD_SREG, NFT_REG32_00);
                    place(data, NFT_PAYLOAD_TRANSPORT_HEADER, 2 * end as u32, 2);
                    data.be32(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET);
                    data.be32(NFTA_PAYLOAD_CSUM_OFFSET, checksum);
                });
            }
            Self::KeepDestination(family) => {
                load_address(list, family, End::Destination, 0);
                expression(list, "nat", |data| {
                    data.be32(NFTA_NAT_TYPE, NFT_NAT_DNAT);
                    data.be32(NFTA_NAT_FAMILY, nfproto(family).into());
                    data.be32(NFTA_NAT_REG_ADDR_MIN, NFT_REG32_00);
                });
            }
            Self::Accept => write_verdict(list, NF_ACCEPT),
        }
    }
}

/// The offset of the source address in the header, an address's length, and nft's number for its type.
fn address(family: Family) -> (u32, u32, u32) {
    match family {
        Family::V4 => (12, 4, 7),
        Family::V6 => (8, 16, 8),
    }
}

/// Loads an address of the packet behind `nth` others.
fn load_address(list: &mut Writer, family: Family, end: End, nth: u32) {
    let (source, length, _) = address(family);
    expression(list, "payload", |data| {
        data.be32(NFTA_PAYLOAD_DREG, NFT_REG32_00 + nth * length / 4);
        place(
            data,
            NFT_PAYLOAD_NETWORK_HEADER,
            source + length * end as u32,
            length,
        );
    });
}

fn look_up(list: &mut Writer, set: Set) {
    meta_is(list, NFT_META_NFPROTO, nfproto(set.family));
    for (nth, end) in (0..).zip(set.ends) {
        load_address(list, set.family, *end, nth);
    }
    expression(list, "lookup", |data| {
        data.string(NFTA_LOOKUP_SET, &set.name());
        data.be32(NFTA_LOOKUP_SREG, NFT_REG32_00);
    });
}

fn meta_is(list: &mut Writer, key: u32, value: u8) {
    expression(list, "meta", |data| {
        data.be32(NFTA_META_DREG, NFT_REG32_00);
        data.be32(NFTA_META_KEY, key);
    });
    compare(list, NFT_CMP_EQ, &[value]);
}

fn transport_is(list: &mut Writer, offset: u32, bytes: &[u8]) {
    expression(list, "payload", |data| {
        data.be32(NFTA_PAYLOAD_DREG, NFT_REG32_00);
        place(
            data,
            NFT_PAYLOAD_TRANSPORT_HEADER,
            offset,
            bytes.len() as u32,
        );
    });
    compare(list, NFT_CMP_EQ, bytes);
}

fn place(data: &mut Writer, base: u32, offset: u32, length: u32) {
    data.be32(NFTA_PAYLOAD_BASE, base);
    data.be32(NFTA_PAYLOAD_OFFSET, offset);
    data.be32(NFTA_PAYLOAD_LEN, length);
}

fn compare(list: &mut Writer, operation: u32, bytes: &[u8]) {
    expression(list, "cmp", |data| {
        data.be32(NFTA_CMP_SREG, NFT_REG32_00);
        data.be32(NFTA_CMP_OP, operation);
        data.nest(NFTA_CMP_DATA, |value| value.put(NFTA_DATA_VALUE, bytes));
    });
}

fn immediate(list: &mut Writer, bytes: &[u8]) {
    expression(list, "immediate", |data| {
        data.be32(NFTA_IMMEDIATE_DREG, NFT_REG32_00);
        data.nest(NFTA_IMMEDIATE_DATA, |value| {
            value.put(NFTA_DATA_VALUE, bytes);
        });
    });
}
