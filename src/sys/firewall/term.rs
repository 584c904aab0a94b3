//! The matches and actions of the rules in netpipe's own tables, as nf_tables' expressions.
//!
//! Source: linux/netfilter/nf_tables.h.

use ipnetwork::IpNetwork;

use super::bridge::IFNAMSIZ;
use super::expr::{
    NF_ACCEPT, NF_DROP, NFT_META_IIFNAME, NFT_META_OIFNAME, NFT_REG_VERDICT, NFTA_DATA_VALUE,
    NFTA_DATA_VERDICT, NFTA_VERDICT_CODE, expression, keep_bits, write_verdict,
};
use super::nfchain::nfproto;
use super::port_map::PortMap;
use super::rule::Family;
use super::table::Layout;
use crate::sys::netlink::attribute::{Writer, octets};

/// The first register of four bytes. A longer value goes on in the next ones.
const NFT_REG32_00: u32 = 8;
/// The most bytes that nft compares at once.
const COMPARED: usize = 16;

const NFT_META_NFPROTO: u32 = 15;
const NFT_META_L4PROTO: u32 = 16;
const NFT_CMP_EQ: u32 = 0;
const NFT_CMP_NEQ: u32 = 1;
const NFT_CMP_LTE: u32 = 3;
const NFT_PAYLOAD_NETWORK_HEADER: u32 = 1;
const NFT_PAYLOAD_TRANSPORT_HEADER: u32 = 2;
const NFT_PAYLOAD_CSUM_INET: u32 = 1;
const NFT_SOCKET_TRANSPARENT: u32 = 0;
const NFT_NAT_DNAT: u32 = 1;
const NFT_JUMP: i32 = -3;
const NFT_CT_STATE: u32 = 0;
const NFT_CT_STATUS: u32 = 2;
const NFT_FIB_RESULT_OIF: u32 = 1;
const NFT_FIB_RESULT_ADDRTYPE: u32 = 3;
const NFTA_FIB_F_SADDR: u32 = 1;
const NFTA_FIB_F_DADDR: u32 = 1 << 1;
const NFTA_FIB_F_IIF: u32 = 1 << 3;
const NFTA_FIB_F_PRESENT: u32 = 1 << 5;

/// Bits of a connection's state and status (linux/netfilter/nf_conntrack_common.h).
const INVALID: u32 = 1;
const ESTABLISHED: u32 = 1 << 1;
const RELATED: u32 = 1 << 2;
pub(super) const IPS_DST_NAT: u32 = 1 << 5;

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
const NFTA_LOOKUP_DREG: u16 = 3;
const NFTA_SOCKET_KEY: u16 = 1;
const NFTA_SOCKET_DREG: u16 = 2;
const NFTA_NAT_TYPE: u16 = 1;
const NFTA_NAT_FAMILY: u16 = 2;
const NFTA_NAT_REG_ADDR_MIN: u16 = 3;
const NFTA_NAT_REG_PROTO_MIN: u16 = 5;
const NFTA_CT_DREG: u16 = 1;
const NFTA_CT_KEY: u16 = 2;
const NFTA_FIB_DREG: u16 = 1;
const NFTA_FIB_RESULT: u16 = 2;
const NFTA_FIB_FLAGS: u16 = 3;
const NFTA_VERDICT_CHAIN: u16 = 2;

const UDP_HEADER: u32 = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Source = 0,
    Destination = 1,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Transport {
    Tcp = 6,
    Udp = 17,
}

impl Transport {
    pub(in crate::sys) fn from_number(protocol: u8) -> Option<Self> {
        [Self::Tcp, Self::Udp]
            .into_iter()
            .find(|one| *one as u8 == protocol)
    }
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

    pub(super) fn key(self) -> Layout {
        Layout::of(self.ends.iter().map(|_| Layout::address(self.family)))
    }
}

/// A part of a rule. The rule goes on while its matches hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Term {
    /// The link by which the packet came in, or goes out. A `*` at the end stands for any end.
    Link(End, String),
    NotLink(End, String),
    Within(End, IpNetwork),
    IsFamily(Family),
    /// Its connection has had an answer, or is related to one that has.
    Established,
    /// Connection tracking can make nothing of it.
    Invalid,
    /// The destination of its connection has been translated.
    Translated,
    /// It is for an address of this host.
    ToLocal,
    /// No route to its source leads through the link by which it came.
    WrongWay,
    /// An ICMPv6 message of that type.
    Icmp6(u8),
    Port(Transport, End, u16),
    In(Set),
    /// It is of this IP protocol.
    Protocol(u8),
    /// From this offset behind the IP header on, its bits in the first bytes are those of the second.
    Bits(u32, Vec<u8>, Vec<u8>),
    /// The data of a UDP datagram begin with these bytes.
    Datagram(Vec<u8>),
    /// A socket of this host would take the packet.
    HasSocket,
    /// Rewrites a port of this packet alone, unknown to connection tracking.
    SetPort(Transport, End, u16),
    /// Translates the destination of the connection to itself, so that no later chain translates it.
    KeepDestination(Family),
    /// Translates the destination of the connection to what the map has for it, if it has anything.
    Publish(PortMap),
    Masquerade,
    NoTrack,
    Accept,
    /// Counts the packet, and drops it.
    Drop,
    Jump(&'static str),
}

impl Term {
    pub(super) fn write(&self, list: &mut Writer) {
        match *self {
            Self::Link(end, ref name) => link(list, end, NFT_CMP_EQ, name),
            Self::NotLink(end, ref name) => link(list, end, NFT_CMP_NEQ, name),
            Self::Within(end, subnet) => within(list, end, subnet),
            Self::IsFamily(family) => meta_is(list, NFT_META_NFPROTO, nfproto(family)),
            Self::Established => tracked(list, NFT_CT_STATE, ESTABLISHED | RELATED),
            Self::Invalid => tracked(list, NFT_CT_STATE, INVALID),
            Self::Translated => tracked(list, NFT_CT_STATUS, IPS_DST_NAT),
            Self::ToLocal => {
                let local = libc::RTN_LOCAL.into();
                route_is(list, NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_DADDR, local);
            }
            Self::WrongWay => {
                let flags = NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF | NFTA_FIB_F_PRESENT;
                route_is(list, NFT_FIB_RESULT_OIF, flags, 0);
            }
            Self::Icmp6(kind) => {
                meta_is(list, NFT_META_NFPROTO, nfproto(Family::V6));
                meta_is(list, NFT_META_L4PROTO, libc::IPPROTO_ICMPV6 as u8);
                transport_is(list, 0, &[kind]);
            }
            Self::Port(transport, end, port) => {
                meta_is(list, NFT_META_L4PROTO, transport as u8);
                transport_is(list, 2 * end as u32, &port.to_be_bytes());
            }
            Self::In(set) => look_up(list, set),
            Self::Protocol(number) => meta_is(list, NFT_META_L4PROTO, number),
            Self::Bits(offset, ref mask, ref value) => {
                load_transport(list, offset, mask.len() as u32, 0);
                keep_bits(list, mask);
                compare(list, NFT_CMP_EQ, value);
            }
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
            Self::Publish(map) => publish(list, map),
            Self::Masquerade => expression(list, "masq", |_| {}),
            Self::NoTrack => expression(list, "notrack", |_| {}),
            Self::Accept => write_verdict(list, NF_ACCEPT),
            Self::Drop => {
                expression(list, "counter", |_| {});
                write_verdict(list, NF_DROP);
            }
            Self::Jump(chain) => jump(list, chain),
        }
    }
}

/// The offset of the source address in the header, and an address's length.
fn address(family: Family) -> (u32, u32) {
    match family {
        Family::V4 => (12, 4),
        Family::V6 => (8, 16),
    }
}

/// Loads an address of the packet behind `nth` others.
fn load_address(list: &mut Writer, family: Family, end: End, nth: u32) {
    let (source, length) = address(family);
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

fn link(list: &mut Writer, end: End, operation: u32, name: &str) {
    let key = match end {
        End::Source => NFT_META_IIFNAME,
        End::Destination => NFT_META_OIFNAME,
    };
    load_meta(list, key, 0);
    let mut bytes = name.as_bytes().to_vec();
    if bytes.pop_if(|last| *last == b'*').is_none() {
        bytes.resize(IFNAMSIZ, 0);
    }
    compare(list, operation, &bytes);
}

fn within(list: &mut Writer, end: End, subnet: IpNetwork) {
    let family = Family::of(subnet.ip());
    meta_is(list, NFT_META_NFPROTO, nfproto(family));
    load_address(list, family, end, 0);
    let mask = octets(subnet.mask());
    if mask.last() != Some(&u8::MAX) {
        keep_bits(list, &mask);
    }
    compare(list, NFT_CMP_EQ, &octets(subnet.network()));
}

/// Whether the connection has one of these bits in its state or status.
fn tracked(list: &mut Writer, key: u32, bits: u32) {
    expression(list, "ct", |data| {
        data.be32(NFTA_CT_DREG, NFT_REG32_00);
        data.be32(NFTA_CT_KEY, key);
    });
    keep_bits(list, &bits.to_ne_bytes());
    compare(list, NFT_CMP_NEQ, &[0; 4]);
}

fn route_is(list: &mut Writer, result: u32, flags: u32, value: u32) {
    expression(list, "fib", |data| {
        data.be32(NFTA_FIB_DREG, NFT_REG32_00);
        data.be32(NFTA_FIB_RESULT, result);
        data.be32(NFTA_FIB_FLAGS, flags);
    });
    compare(list, NFT_CMP_EQ, &value.to_ne_bytes());
}

fn publish(list: &mut Writer, map: PortMap) {
    let words = address(map.family).1 / 4;
    meta_is(list, NFT_META_NFPROTO, nfproto(map.family));
    if map.by_address {
        load_address(list, map.family, End::Destination, 0);
    }
    let behind = if map.by_address { words } else { 0 };
    load_meta(list, NFT_META_L4PROTO, behind);
    load_transport(list, 2, 2, behind + 1);
    expression(list, "lookup", |data| {
        data.string(NFTA_LOOKUP_SET, map.name());
        data.be32(NFTA_LOOKUP_SREG, NFT_REG32_00);
        data.be32(NFTA_LOOKUP_DREG, NFT_REG32_00);
    });
    expression(list, "nat", |data| {
        data.be32(NFTA_NAT_TYPE, NFT_NAT_DNAT);
        data.be32(NFTA_NAT_FAMILY, nfproto(map.family).into());
        data.be32(NFTA_NAT_REG_ADDR_MIN, NFT_REG32_00);
        data.be32(NFTA_NAT_REG_PROTO_MIN, NFT_REG32_00 + words);
    });
}

fn jump(list: &mut Writer, chain: &str) {
    expression(list, "immediate", |data| {
        data.be32(NFTA_IMMEDIATE_DREG, NFT_REG_VERDICT);
        data.nest(NFTA_IMMEDIATE_DATA, |value| {
            value.nest(NFTA_DATA_VERDICT, |verdict| {
                verdict.be32(NFTA_VERDICT_CODE, NFT_JUMP.cast_unsigned());
                verdict.string(NFTA_VERDICT_CHAIN, chain);
            });
        });
    });
}

fn load_meta(list: &mut Writer, key: u32, register: u32) {
    expression(list, "meta", |data| {
        data.be32(NFTA_META_DREG, NFT_REG32_00 + register);
        data.be32(NFTA_META_KEY, key);
    });
}

fn meta_is(list: &mut Writer, key: u32, value: u8) {
    load_meta(list, key, 0);
    compare(list, NFT_CMP_EQ, &[value]);
}

fn load_transport(list: &mut Writer, offset: u32, length: u32, register: u32) {
    expression(list, "payload", |data| {
        data.be32(NFTA_PAYLOAD_DREG, NFT_REG32_00 + register);
        place(data, NFT_PAYLOAD_TRANSPORT_HEADER, offset, length);
    });
}

fn transport_is(list: &mut Writer, offset: u32, bytes: &[u8]) {
    load_transport(list, offset, bytes.len() as u32, 0);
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
