//! Writes terms as nf_tables' expressions.
//!
//! Source: linux/netfilter/nf_tables.h.

use std::net::Ipv4Addr;

use ipnetwork::IpNetwork;

use super::{End, Field, Group, Term, Transport, connection};
use crate::firewall::bridge::IFNAMSIZ;
use crate::firewall::rule::Family;
use crate::firewall::set::{Type, Verdict};
use crate::firewall::uapi::*;
use crate::netlink::attribute::{Writer, octets};

/// The most bytes that nft compares at once.
const COMPARED: usize = 16;

/// Bits of a connection's state and status (linux/netfilter/nf_conntrack_common.h).
const INVALID: u32 = 1;
pub(super) const ESTABLISHED: u32 = 1 << 1;
pub(super) const RELATED: u32 = 1 << 2;
pub(in crate::firewall) const IPS_DST_NAT: u32 = 1 << 5;

const UDP_HEADER: u32 = 8;

/// The kind of TCP's option for the maximum segment size (RFC 9293 section 3.2).
const TCPOPT_MAXSEG: u8 = 2;

/// The offsets of the sender's MAC and address in a packet of ARP over Ethernet (RFC 826).
const ARP_SENDER_MAC: u32 = 8;
const ARP_SENDER: u32 = 14;

impl Term {
    #[expect(clippy::too_many_lines, reason = "one arm for each term")]
    pub(in crate::firewall) fn write(&self, list: &mut Writer) {
        match *self {
            Self::Link(end, ref name) => link(list, end, NFT_CMP_EQ, name),
            Self::NotLink(end, ref name) => link(list, end, NFT_CMP_NEQ, name),
            Self::LinkKind(end, kind) => {
                load_meta(list, [NFT_META_IIFKIND, NFT_META_OIFKIND][end as usize], 0);
                compare(list, NFT_CMP_EQ, &name_bytes(kind));
            }
            Self::Within(end, subnet) => {
                Self::IsFamily(Family::of(subnet.ip())).write(list);
                within(list, end, subnet);
            }
            Self::MayBeLoopback(end) => {
                load(list, NFT_PAYLOAD_NETWORK_HEADER, end.offset(Family::V4), 1);
                compare(list, NFT_CMP_EQ, &Ipv4Addr::LOCALHOST.octets()[..1]);
            }
            Self::IsFamily(family) => meta_is(list, NFT_META_NFPROTO, family.nfproto()),
            Self::Established => tracked(list, NFT_CT_STATE, ESTABLISHED | RELATED),
            Self::Invalid => tracked(list, NFT_CT_STATE, INVALID),
            Self::Translated => tracked(list, NFT_CT_STATUS, IPS_DST_NAT),
            Self::ToLocal => {
                let local = libc::RTN_LOCAL.into();
                route_is(list, NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_DADDR, local);
            }
            Self::FromLocal => {
                let local = libc::RTN_LOCAL.into();
                route_is(list, NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_SADDR, local);
            }
            Self::WrongWay => {
                let flags = NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF | NFTA_FIB_F_PRESENT;
                route_is(list, NFT_FIB_RESULT_OIF, flags, 0);
            }
            Self::Icmp6(kind) => {
                meta_is(list, NFT_META_NFPROTO, Family::V6.nfproto());
                meta_is(list, NFT_META_L4PROTO, libc::IPPROTO_ICMPV6 as u8);
                transport_is(list, 0, &[kind]);
            }
            Self::Port(transport, end, port) => {
                meta_is(list, NFT_META_L4PROTO, transport as u8);
                transport_is(list, 2 * end as u32, &port.to_be_bytes());
            }
            Self::In(ref set, ref key) | Self::VerdictMap(ref set, ref key) => {
                if let Some(family) = key.iter().find_map(|field| field.family()) {
                    Self::IsFamily(family).write(list);
                }
                let is_map = matches!(self, Self::VerdictMap(..));
                look_up(list, set, key, is_map.then_some(NFT_REG_VERDICT));
            }
            Self::MarkMap(ref map, ref key) => {
                if let Some(family) = key.iter().find_map(|field| field.family()) {
                    Self::IsFamily(family).write(list);
                }
                look_up(list, map, key, Some(NFT_REG32_00));
                store_meta(list, NFT_META_MARK);
            }
            Self::NotIn(ref set, ref key) => {
                load_key(list, key);
                is_missing(list, set);
            }
            Self::Note(ref set, ref key, seconds) => {
                load_key(list, key);
                update(list, set, seconds, |data| {
                    data.nest(NFTA_DYNSET_EXPR, |it| it.string(NFTA_EXPR_NAME, "counter"));
                });
            }
            Self::Renew(ref set, ref key, seconds) => {
                load_key(list, key);
                update(list, set, seconds, |_| {});
            }
            Self::TooOften {
                ref set,
                ref key,
                seconds,
                per_minute,
                burst,
            } => {
                load_key(list, key);
                update(list, set, seconds, |data| {
                    data.nest(NFTA_DYNSET_EXPR, |inner| {
                        inner.string(NFTA_EXPR_NAME, "limit");
                        inner.nest(NFTA_EXPR_DATA, |limit| over_rate(limit, per_minute, burst));
                    });
                });
            }
            Self::Connection(connection) => connection.write(list),
            Self::NotProtocol(number) => {
                load_meta(list, NFT_META_L4PROTO, 0);
                compare(list, NFT_CMP_NEQ, &[number]);
            }
            Self::Protocol(number) => meta_is(list, NFT_META_L4PROTO, number),
            Self::Bits(offset, ref mask, ref value) => {
                load_transport(list, offset, mask.len() as u32, 0);
                keep_bits(list, mask);
                compare(list, NFT_CMP_EQ, value);
            }
            Self::Frame(at, ref bytes) => has_bytes(list, NFT_PAYLOAD_LL_HEADER, at, bytes),
            Self::Header(at, ref bytes) => has_bytes(list, NFT_PAYLOAD_NETWORK_HEADER, at, bytes),
            Self::FragmentOf(next) => is_fragment_of(list, next),
            Self::AnyHeaderBit(offset, mask) => {
                load(list, NFT_PAYLOAD_NETWORK_HEADER, offset, 2);
                keep_bits(list, &mask.to_be_bytes());
                compare(list, NFT_CMP_NEQ, &[0; 2]);
            }
            Self::Datagram(ref bytes) => {
                for (at, part) in (UDP_HEADER..).step_by(COMPARED).zip(bytes.chunks(COMPARED)) {
                    transport_is(list, at, part);
                }
            }
            Self::Mark(mark) => mark.write(list),
            Self::HasSocket => has_socket(list),
            Self::Hops(family, least, most) => hops_between(list, family, least, most),
            Self::ToOwnMac => meta_is(list, NFT_META_PKTTYPE, libc::PACKET_HOST),
            Self::ToMac(mac) => has_bytes(list, NFT_PAYLOAD_LL_HEADER, 0, &mac.0),
            Self::ArpSender(ip, prefix) => arp_sender(list, ip, prefix),
            Self::NotPriority(priority) => {
                load_meta(list, NFT_META_PRIORITY, 0);
                compare(list, NFT_CMP_NEQ, &priority.to_ne_bytes());
            }
            Self::TooMany(ref set, group, most) => too_many(list, set, group, most),
            Self::TooFast { per_minute, burst } => too_fast(list, per_minute, burst),
            Self::SetHops(family, hops) => set_hops(list, family, hops),
            Self::SetArpSender(mac) => set_header(list, ARP_SENDER_MAC, &mac.0, None),
            Self::SetPriority(value) => set_meta(list, NFT_META_PRIORITY, &value.to_ne_bytes()),
            Self::ClearMark => set_meta(list, NFT_META_MARK, &[0; 4]),
            Self::AddMark(bits) => {
                load_meta(list, NFT_META_MARK, 0);
                add_bits(list, bits);
                store_meta(list, NFT_META_MARK);
            }
            Self::ClampMss => clamp_mss(list),
            Self::TakeAsOwn => set_meta(list, NFT_META_PKTTYPE, &[libc::PACKET_HOST]),
            Self::Count => expression(list, "counter", |_| {}),
            Self::SetPort(transport, end, port) => set_port(list, transport, end, port),
            Self::SetPortWithoutChecksum(end, port) => {
                transport_is(list, 6, &[0, 0]);
                immediate(list, &port.to_be_bytes());
                expression(list, "payload", |data| {
                    data.be32(NFTA_PAYLOAD_SREG, NFT_REG32_00);
                    place(data, NFT_PAYLOAD_TRANSPORT_HEADER, 2 * end as u32, 2);
                });
            }
            Self::KeepDestination(family) => {
                load_address(list, family, End::Destination, 0);
                translate(list, NFT_NAT_DNAT, family, false);
            }
            Self::KeepSource(family) => {
                load_address(list, family, End::Source, 0);
                translate(list, NFT_NAT_SNAT, family, false);
            }
            Self::Dnat(ip, port) => {
                immediate(list, &ip.octets());
                immediate_in(list, 1, &port.to_be_bytes());
                translate(list, NFT_NAT_DNAT, Family::V4, true);
            }
            Self::DnatMap(family, ref map, ref key)
            | Self::DnatAddressMap(family, ref map, ref key) => {
                Self::IsFamily(family).write(list);
                look_up(list, map, key, Some(NFT_REG32_00));
                let with_port = matches!(self, Self::DnatMap(..));
                translate(list, NFT_NAT_DNAT, family, with_port);
            }
            Self::SnatToDestination(family) => {
                connection::load_destination(list, family);
                translate(list, NFT_NAT_SNAT, family, false);
            }
            Self::Snat(ip) => {
                Self::IsFamily(Family::V4).write(list);
                immediate(list, &ip.octets());
                translate(list, NFT_NAT_SNAT, Family::V4, false);
            }
            Self::Snat6(ip) => {
                Self::IsFamily(Family::V6).write(list);
                immediate(list, &ip.octets());
                translate(list, NFT_NAT_SNAT, Family::V6, false);
            }
            Self::Help(helper) => helper.assign(list),
            Self::Masquerade => expression(list, "masq", |_| {}),
            Self::NoTrack => expression(list, "notrack", |_| {}),
            Self::Accept => verdict(list, &Verdict::Accept),
            Self::Drop => {
                expression(list, "counter", |_| {});
                verdict(list, &Verdict::Drop);
            }
            Self::Reject => {
                expression(list, "counter", |_| {});
                unreachable(list, NFT_REJECT_ICMPX_NO_ROUTE);
            }
            Self::Reset => expression(list, "reject", |data| {
                data.be32(NFTA_REJECT_TYPE, NFT_REJECT_TCP_RST);
            }),
            Self::Prohibit => unreachable(list, NFT_REJECT_ICMPX_ADMIN_PROHIBITED),
            Self::Refuse => unreachable(list, NFT_REJECT_ICMPX_PORT_UNREACH),
            Self::Verdict(ref own) => verdict(list, own),
            Self::Jump(chain) => verdict(list, &Verdict::Jump(chain.into())),
        }
    }
}

pub(in crate::firewall) fn expression(
    list: &mut Writer,
    name: &str,
    data: impl FnOnce(&mut Writer),
) {
    list.nest(NFTA_LIST_ELEM, |element| {
        element.string(NFTA_EXPR_NAME, name);
        element.nest(NFTA_EXPR_DATA, data);
    });
}

fn load_address(list: &mut Writer, family: Family, end: End, register: u32) {
    let length = 4 * Type::Address(family).registers();
    expression(list, "payload", |data| {
        data.be32(NFTA_PAYLOAD_DREG, NFT_REG32_00 + register);
        place(data, NFT_PAYLOAD_NETWORK_HEADER, end.offset(family), length);
    });
}

fn unreachable(list: &mut Writer, code: u8) {
    expression(list, "reject", |data| {
        data.be32(NFTA_REJECT_TYPE, NFT_REJECT_ICMPX_UNREACH);
        data.put(NFTA_REJECT_ICMP_CODE, &[code]);
    });
}

/// nft has no syntax for a constant in a key, so this loads the packet's mark and replaces all its bits.
fn load_number(list: &mut Writer, number: u32, register: u32) {
    load_meta(list, NFT_META_MARK, register);
    bitwise(
        list,
        NFT_REG32_00 + register,
        &[0; 4],
        &number.to_ne_bytes(),
    );
}

fn load_key(list: &mut Writer, key: &[Field]) {
    if key.contains(&Field::SenderMac) {
        load_meta(list, NFT_META_IIFTYPE, 0);
        compare(list, NFT_CMP_EQ, &libc::ARPHRD_ETHER.to_ne_bytes());
    }
    let mut register = 0;
    for field in key {
        match *field {
            Field::SenderMac => expression(list, "payload", |data| {
                data.be32(NFTA_PAYLOAD_DREG, NFT_REG32_00 + register);
                place(data, NFT_PAYLOAD_LL_HEADER, super::mark::SENDER, 6);
            }),
            Field::NextHop(family) => expression(list, "rt", |data| {
                let key = if family == Family::V4 {
                    NFT_RT_NEXTHOP4
                } else {
                    NFT_RT_NEXTHOP6
                };
                data.be32(NFTA_RT_DREG, NFT_REG32_00 + register);
                data.be32(NFTA_RT_KEY, key);
            }),
            Field::Address(family, end) => load_address(list, family, end, register),
            Field::Protocol => load_meta(list, NFT_META_L4PROTO, register),
            Field::Port(end) => load_transport(list, 2 * end as u32, 2, register),
            Field::Link(end) => load_link(list, end, register),
            Field::Peer(family, end) => connection::load_peer(list, family, end, register),
            Field::ServerPort => connection::load_port(list, End::Destination, register),
            Field::Number(number) => load_number(list, number, register),
            Field::Random(below) => generate(list, NFT_NG_RANDOM, below, register),
            Field::Mark => load_meta(list, NFT_META_MARK, register),
        }
        register += field.key_type().registers();
    }
}

/// A map's value goes to the register `result`.
fn look_up(list: &mut Writer, set: &str, key: &[Field], result: Option<u32>) {
    load_key(list, key);
    expression(list, "lookup", |data| {
        data.string(NFTA_LOOKUP_SET, set);
        data.be32(NFTA_LOOKUP_SREG, NFT_REG32_00);
        if let Some(result) = result {
            data.be32(NFTA_LOOKUP_DREG, result);
        }
    });
}

pub(in crate::firewall) fn load_link(list: &mut Writer, end: End, register: u32) {
    let key = match end {
        End::Source => NFT_META_IIFNAME,
        End::Destination => NFT_META_OIFNAME,
    };
    load_meta(list, key, register);
}

fn link(list: &mut Writer, end: End, operation: u32, name: &str) {
    load_link(list, end, 0);
    compare(list, operation, &name_bytes(name));
}

pub(super) fn name_bytes(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    if bytes.pop_if(|last| *last == b'*').is_none() {
        bytes.resize(IFNAMSIZ, 0);
    }
    bytes
}

fn has_socket(list: &mut Writer) {
    // Without a socket, the load itself ends the rule.
    expression(list, "socket", |data| {
        data.be32(NFTA_SOCKET_KEY, NFT_SOCKET_TRANSPARENT);
        data.be32(NFTA_SOCKET_DREG, NFT_REG32_00);
    });
    compare(list, NFT_CMP_LTE, &[1]);
}

/// The offset of the TTL or the hop limit in the IP header.
fn hops_offset(family: Family) -> u32 {
    match family {
        Family::V4 => 8,
        Family::V6 => 7,
    }
}

fn hops_between(list: &mut Writer, family: Family, least: u8, most: u8) {
    Term::IsFamily(family).write(list);
    for (operation, bound) in [(NFT_CMP_GTE, least), (NFT_CMP_LTE, most)] {
        load(list, NFT_PAYLOAD_NETWORK_HEADER, hops_offset(family), 1);
        compare(list, operation, &[bound]);
    }
}

fn set_hops(list: &mut Writer, family: Family, hops: u8) {
    Term::IsFamily(family).write(list);
    let checksum = (family == Family::V4).then_some(10);
    set_header(list, hops_offset(family), &[hops], checksum);
}

/// Writes into the network header, which may have a checksum at that offset.
fn set_header(list: &mut Writer, offset: u32, bytes: &[u8], checksum: Option<u32>) {
    immediate(list, bytes);
    expression(list, "payload", |data| {
        data.be32(NFTA_PAYLOAD_SREG, NFT_REG32_00);
        place(data, NFT_PAYLOAD_NETWORK_HEADER, offset, bytes.len() as u32);
        if let Some(at) = checksum {
            data.be32(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET);
            data.be32(NFTA_PAYLOAD_CSUM_OFFSET, at);
        }
    });
}

fn has_bytes(list: &mut Writer, base: u32, offset: u32, bytes: &[u8]) {
    load(list, base, offset, bytes.len() as u32);
    compare(list, NFT_CMP_EQ, bytes);
}

fn arp_sender(list: &mut Writer, ip: Ipv4Addr, prefix: u8) {
    load(list, NFT_PAYLOAD_NETWORK_HEADER, ARP_SENDER, 4);
    let mask = !u32::MAX.checked_shr(prefix.into()).unwrap_or(0);
    keep_bits(list, &mask.to_be_bytes());
    compare(list, NFT_CMP_EQ, &(ip.to_bits() & mask).to_be_bytes());
}

fn generate(list: &mut Writer, kind: u32, below: u32, register: u32) {
    expression(list, "numgen", |data| {
        data.be32(NFTA_NG_DREG, NFT_REG32_00 + register);
        data.be32(NFTA_NG_MODULUS, below);
        data.be32(NFTA_NG_TYPE, kind);
    });
}

fn too_many(list: &mut Writer, set: &str, group: Group, most: u32) {
    match group {
        Group::Client(family) => {
            Term::IsFamily(family).write(list);
            load_address(list, family, End::Source, 0);
        }
        Group::InTurn(groups) => generate(list, NFT_NG_INCREMENTAL, groups, 0),
    }
    expression(list, "dynset", |data| {
        data.string(NFTA_DYNSET_SET_NAME, set);
        data.be32(NFTA_DYNSET_OP, NFT_DYNSET_OP_ADD);
        data.be32(NFTA_DYNSET_SREG_KEY, NFT_REG32_00);
        data.nest(NFTA_DYNSET_EXPR, |inner| {
            inner.string(NFTA_EXPR_NAME, "connlimit");
            inner.nest(NFTA_EXPR_DATA, |limit| {
                limit.be32(NFTA_CONNLIMIT_COUNT, most);
                limit.be32(NFTA_CONNLIMIT_FLAGS, NFT_CONNLIMIT_F_INV);
            });
        });
    });
}

/// Whether the set lacks the key that was loaded.
fn is_missing(list: &mut Writer, set: &str) {
    expression(list, "lookup", |data| {
        data.string(NFTA_LOOKUP_SET, set);
        data.be32(NFTA_LOOKUP_SREG, NFT_REG32_00);
        data.be32(NFTA_LOOKUP_FLAGS, NFT_LOOKUP_F_INV);
    });
}

/// Adds or renews the key that was loaded. `state` may write an expression that each element has for itself.
fn update(list: &mut Writer, set: &str, seconds: u32, state: impl FnOnce(&mut Writer)) {
    expression(list, "dynset", |data| {
        data.string(NFTA_DYNSET_SET_NAME, set);
        data.be32(NFTA_DYNSET_OP, NFT_DYNSET_OP_UPDATE);
        data.be32(NFTA_DYNSET_SREG_KEY, NFT_REG32_00);
        data.put(
            NFTA_DYNSET_TIMEOUT,
            &(1000 * u64::from(seconds)).to_be_bytes(),
        );
        state(data);
    });
}

fn too_fast(list: &mut Writer, per_minute: u32, burst: u32) {
    expression(list, "limit", |data| over_rate(data, per_minute, burst));
}

fn over_rate(data: &mut Writer, per_minute: u32, burst: u32) {
    data.put(NFTA_LIMIT_RATE, &u64::from(per_minute).to_be_bytes());
    data.put(NFTA_LIMIT_UNIT, &60_u64.to_be_bytes());
    data.be32(NFTA_LIMIT_BURST, burst);
    data.be32(NFTA_LIMIT_FLAGS, NFT_LIMIT_F_INV);
}

pub(super) fn set_meta(list: &mut Writer, key: u32, bytes: &[u8]) {
    immediate(list, bytes);
    store_meta(list, key);
}

/// Sets it to what the first register has.
pub(super) fn store_meta(list: &mut Writer, key: u32) {
    expression(list, "meta", |data| {
        data.be32(NFTA_META_KEY, key);
        data.be32(NFTA_META_SREG, NFT_REG32_00);
    });
}

pub(super) fn load(list: &mut Writer, base: u32, offset: u32, length: u32) {
    expression(list, "payload", |data| {
        data.be32(NFTA_PAYLOAD_DREG, NFT_REG32_00);
        place(data, base, offset, length);
    });
}

/// The packet has to be of the subnet's family.
pub(in crate::firewall) fn within(list: &mut Writer, end: End, subnet: IpNetwork) {
    load_address(list, Family::of(subnet.ip()), end, 0);
    let mask = octets(subnet.mask());
    if mask.last() != Some(&u8::MAX) {
        keep_bits(list, &mask);
    }
    compare(list, NFT_CMP_EQ, &octets(subnet.network()));
}

/// Whether the connection has one of these bits in its state or status.
pub(super) fn tracked(list: &mut Writer, key: u32, bits: u32) {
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

fn set_port(list: &mut Writer, transport: Transport, end: End, port: u16) {
    immediate(list, &port.to_be_bytes());
    let checksum = if transport == Transport::Tcp { 16 } else { 6 };
    expression(list, "payload", |data| {
        data.be32(NFTA_PAYLOAD_SREG, NFT_REG32_00);
        place(data, NFT_PAYLOAD_TRANSPORT_HEADER, 2 * end as u32, 2);
        data.be32(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET);
        data.be32(NFTA_PAYLOAD_CSUM_OFFSET, checksum);
    });
}

/// Translates to the address in the first registers, and to the port behind it.
fn translate(list: &mut Writer, kind: u32, family: Family, with_port: bool) {
    expression(list, "nat", |data| {
        data.be32(NFTA_NAT_TYPE, kind);
        data.be32(NFTA_NAT_FAMILY, family.nfproto().into());
        data.be32(NFTA_NAT_REG_ADDR_MIN, NFT_REG32_00);
        if with_port {
            let port = NFT_REG32_00 + Type::Address(family).registers();
            data.be32(NFTA_NAT_REG_PROTO_MIN, port);
        }
    });
}

fn verdict(list: &mut Writer, verdict: &Verdict) {
    expression(list, "immediate", |data| {
        data.be32(NFTA_IMMEDIATE_DREG, NFT_REG_VERDICT);
        data.nest(NFTA_IMMEDIATE_DATA, |value| verdict.write(value));
    });
}

/// Clears the other bits of what was loaded into the first register.
pub(super) fn keep_bits(list: &mut Writer, mask: &[u8]) {
    bitwise(list, NFT_REG_1, mask, &vec![0; mask.len()]);
}

/// Sets these bits in the number that was loaded into the first register.
pub(super) fn add_bits(list: &mut Writer, bits: u32) {
    bitwise(list, NFT_REG_1, &(!bits).to_ne_bytes(), &bits.to_ne_bytes());
}

/// nft's `tcp option maxseg size set rt mtu`. The kernel never raises the value (`nft_exthdr_tcp_set_eval`).
fn clamp_mss(list: &mut Writer) {
    expression(list, "rt", |data| {
        data.be32(NFTA_RT_DREG, NFT_REG_1);
        data.be32(NFTA_RT_KEY, NFT_RT_TCPMSS);
    });
    expression(list, "byteorder", |data| {
        data.be32(NFTA_BYTEORDER_SREG, NFT_REG_1);
        data.be32(NFTA_BYTEORDER_DREG, NFT_REG_1);
        data.be32(NFTA_BYTEORDER_OP, NFT_BYTEORDER_HTON);
        data.be32(NFTA_BYTEORDER_LEN, 2);
        data.be32(NFTA_BYTEORDER_SIZE, 2);
    });
    expression(list, "exthdr", |data| {
        data.put(NFTA_EXTHDR_TYPE, &[TCPOPT_MAXSEG]);
        data.be32(NFTA_EXTHDR_OFFSET, 2);
        data.be32(NFTA_EXTHDR_LEN, 2);
        data.be32(NFTA_EXTHDR_OP, NFT_EXTHDR_OP_TCPOPT);
        data.be32(NFTA_EXTHDR_SREG, NFT_REG_1);
    });
}

fn is_fragment_of(list: &mut Writer, next: u8) {
    expression(list, "exthdr", |data| {
        data.put(NFTA_EXTHDR_TYPE, &[libc::IPPROTO_FRAGMENT as u8]);
        data.be32(NFTA_EXTHDR_OFFSET, 0);
        data.be32(NFTA_EXTHDR_LEN, 1);
        data.be32(NFTA_EXTHDR_DREG, NFT_REG_1);
    });
    compare(list, NFT_CMP_EQ, &[next]);
}

fn bitwise(list: &mut Writer, register: u32, mask: &[u8], flipped: &[u8]) {
    expression(list, "bitwise", |data| {
        data.be32(NFTA_BITWISE_SREG, register);
        data.be32(NFTA_BITWISE_DREG, register);
        data.be32(NFTA_BITWISE_LEN, mask.len() as u32);
        data.nest(NFTA_BITWISE_MASK, |value| value.put(NFTA_DATA_VALUE, mask));
        data.nest(NFTA_BITWISE_XOR, |value| {
            value.put(NFTA_DATA_VALUE, flipped);
        });
    });
}

pub(super) fn load_meta(list: &mut Writer, key: u32, register: u32) {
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

pub(in crate::firewall) fn compare(list: &mut Writer, operation: u32, bytes: &[u8]) {
    expression(list, "cmp", |data| {
        data.be32(NFTA_CMP_SREG, NFT_REG32_00);
        data.be32(NFTA_CMP_OP, operation);
        data.nest(NFTA_CMP_DATA, |value| value.put(NFTA_DATA_VALUE, bytes));
    });
}

pub(super) fn immediate(list: &mut Writer, bytes: &[u8]) {
    immediate_in(list, 0, bytes);
}

fn immediate_in(list: &mut Writer, register: u32, bytes: &[u8]) {
    expression(list, "immediate", |data| {
        data.be32(NFTA_IMMEDIATE_DREG, NFT_REG32_00 + register);
        data.nest(NFTA_IMMEDIATE_DATA, |value| {
            value.put(NFTA_DATA_VALUE, bytes);
        });
    });
}
