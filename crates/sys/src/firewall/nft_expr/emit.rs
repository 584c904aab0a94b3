//! Writes the netlink attributes for individual nf_tables loads, comparisons and statements.
//!
//! In the kernel, a rule is a short program for a register machine. Each `emit_` function appends
//! one or a few of its expressions, and `encode` combines them into rules.
//!
//! Registers have 32 bits, and a longer value continues in the following ones. They are named in
//! three ways:
//!
//! - A `RegisterIndex` counts them from `FIRST_REGISTER`, which functions without such a parameter
//!   use.
//! - A `KernelRegister` is the kernel's own number. For the first register the kernel has two,
//!   `NFT_REG32_00` and the older `NFT_REG_1`.
//! - In an attribute's name, `SREG` is the register that an expression reads, and `DREG` the one
//!   that it writes.
//!
//! Source: linux/netfilter/nf_tables.h.

use std::net::Ipv4Addr;

use ipnetwork::IpNetwork;

use super::{ConnlimitGrouping, L4Protocol, NftExpr, PacketSide, SetKeyField, conntrack};
use crate::firewall::accept_rule::IpFamily;
use crate::firewall::bridge_name::IFNAMSIZ;
use crate::firewall::set::{NftDataType, NftVerdict};
use crate::firewall::uapi::*;
use crate::netlink::attribute::{AttributeWriter, ip_to_bytes};

/// A 32-bit register, counted from `FIRST_REGISTER`.
type RegisterIndex = u32;

/// The kernel's own number of a register, such as `NFT_REG32_00` or `NFT_REG_VERDICT`.
type KernelRegister = u32;

pub(super) const FIRST_REGISTER: RegisterIndex = 0;

/// The TCP option kind for the maximum segment size (RFC 9293 section 3.2).
const TCPOPT_MAXSEG: u8 = 2;
/// The offset of the size in the TCP MSS option, after its kind and length.
const MSS_OFFSET: u32 = 2;
const MSS_BYTES: u32 = 2;

/// The offset of the sender's MAC in an Ethernet ARP packet (RFC 826).
pub(super) const ARP_SENDER_MAC_OFFSET: u32 = 8;
const ARP_SENDER_IP_OFFSET: u32 = 14;

// The offsets of the checksum in each header (RFC 791, RFC 9293, RFC 768).
const IPV4_CHECKSUM_OFFSET: u32 = 10;
const TCP_CHECKSUM_OFFSET: u32 = 16;
const UDP_CHECKSUM_OFFSET: u32 = 6;

const PORT_BYTES: u32 = 2;
pub(super) const MAC_BYTES: u32 = 6;
const IPV4_BYTES: u32 = 4;
const TTL_BYTES: u32 = 1;
const REGISTER_BYTES: u32 = 4;

pub(in crate::firewall) fn emit_named_expr_element(
    attrs: &mut AttributeWriter,
    name: &str,
    data: impl FnOnce(&mut AttributeWriter),
) {
    attrs.put_nested(NFTA_LIST_ELEM, |element| {
        element.put_str(NFTA_EXPR_NAME, name);
        element.put_nested(NFTA_EXPR_DATA, data);
    });
}

/// Ends the rule unless the loaded value compares to `bytes` as `operation` (`NFT_CMP_*`) says.
pub(in crate::firewall) fn emit_cmp(attrs: &mut AttributeWriter, operation: u32, bytes: &[u8]) {
    emit_named_expr_element(attrs, "cmp", |data| {
        data.put_be32(NFTA_CMP_SREG, NFT_REG32_00);
        data.put_be32(NFTA_CMP_OP, operation);
        data.put_nested(NFTA_CMP_DATA, |value| value.put(NFTA_DATA_VALUE, bytes));
    });
}

pub(super) fn emit_immediate(attrs: &mut AttributeWriter, bytes: &[u8]) {
    emit_immediate_to_register(attrs, FIRST_REGISTER, bytes);
}

pub(super) fn emit_immediate_to_register(
    attrs: &mut AttributeWriter,
    register: RegisterIndex,
    bytes: &[u8],
) {
    emit_named_expr_element(attrs, "immediate", |data| {
        data.put_be32(NFTA_IMMEDIATE_DREG, NFT_REG32_00 + register);
        data.put_nested(NFTA_IMMEDIATE_DATA, |value| {
            value.put(NFTA_DATA_VALUE, bytes);
        });
    });
}

/// Replaces the value in `register` with `(value & mask) ^ xor`.
fn emit_bitwise(attrs: &mut AttributeWriter, register: KernelRegister, mask: &[u8], xor: &[u8]) {
    emit_named_expr_element(attrs, "bitwise", |data| {
        data.put_be32(NFTA_BITWISE_SREG, register);
        data.put_be32(NFTA_BITWISE_DREG, register);
        data.put_be32(NFTA_BITWISE_LEN, mask.len() as u32);
        data.put_nested(NFTA_BITWISE_MASK, |value| value.put(NFTA_DATA_VALUE, mask));
        data.put_nested(NFTA_BITWISE_XOR, |value| {
            value.put(NFTA_DATA_VALUE, xor);
        });
    });
}

pub(super) fn emit_bitwise_and(attrs: &mut AttributeWriter, mask: &[u8]) {
    emit_bitwise(attrs, NFT_REG_1, mask, &vec![0; mask.len()]);
}

/// Sets `bits` in the value in the first register.
pub(super) fn emit_bitwise_or(attrs: &mut AttributeWriter, bits: u32) {
    // The kernel's `bitwise` computes `(value & mask) ^ xor`, so the bits are first cleared and
    // then flipped.
    emit_bitwise(attrs, NFT_REG_1, &(!bits).to_ne_bytes(), &bits.to_ne_bytes());
}

fn put_payload_base_offset_len(attrs: &mut AttributeWriter, base: u32, offset: u32, length: u32) {
    attrs.put_be32(NFTA_PAYLOAD_BASE, base);
    attrs.put_be32(NFTA_PAYLOAD_OFFSET, offset);
    attrs.put_be32(NFTA_PAYLOAD_LEN, length);
}

/// Loads the packet's meta field `key`, an `NFT_META_*` constant.
pub(super) fn emit_meta_load(attrs: &mut AttributeWriter, key: u32, register: RegisterIndex) {
    emit_named_expr_element(attrs, "meta", |data| {
        data.put_be32(NFTA_META_DREG, NFT_REG32_00 + register);
        data.put_be32(NFTA_META_KEY, key);
    });
}

/// Loads `length` bytes at `offset` of the header `base` into the first register. `base` is an
/// `NFT_PAYLOAD_*_HEADER` constant.
pub(super) fn emit_payload_load(attrs: &mut AttributeWriter, base: u32, offset: u32, length: u32) {
    emit_named_expr_element(attrs, "payload", |data| {
        data.put_be32(NFTA_PAYLOAD_DREG, NFT_REG32_00);
        put_payload_base_offset_len(data, base, offset, length);
    });
}

pub(super) fn emit_transport_header_load(
    attrs: &mut AttributeWriter,
    offset: u32,
    length: u32,
    register: RegisterIndex,
) {
    emit_named_expr_element(attrs, "payload", |data| {
        data.put_be32(NFTA_PAYLOAD_DREG, NFT_REG32_00 + register);
        put_payload_base_offset_len(data, NFT_PAYLOAD_TRANSPORT_HEADER, offset, length);
    });
}

/// Loads the source or destination address. The rule must already be restricted to `family`.
pub(super) fn emit_address_load(
    attrs: &mut AttributeWriter,
    family: IpFamily,
    side: PacketSide,
    register: RegisterIndex,
) {
    let length = REGISTER_BYTES * NftDataType::Address(family).register_count();
    emit_named_expr_element(attrs, "payload", |data| {
        data.put_be32(NFTA_PAYLOAD_DREG, NFT_REG32_00 + register);
        put_payload_base_offset_len(
            data,
            NFT_PAYLOAD_NETWORK_HEADER,
            side.address_offset_in_ip_header(family),
            length,
        );
    });
}

fn emit_source_mac_load(attrs: &mut AttributeWriter, register: RegisterIndex) {
    let offset = super::fwmark::SOURCE_MAC_OFFSET;
    emit_named_expr_element(attrs, "payload", |data| {
        data.put_be32(NFTA_PAYLOAD_DREG, NFT_REG32_00 + register);
        put_payload_base_offset_len(data, NFT_PAYLOAD_LL_HEADER, offset, MAC_BYTES);
    });
}

fn emit_next_hop_load(attrs: &mut AttributeWriter, family: IpFamily, register: RegisterIndex) {
    let key = match family {
        IpFamily::V4 => NFT_RT_NEXTHOP4,
        IpFamily::V6 => NFT_RT_NEXTHOP6,
    };
    emit_named_expr_element(attrs, "rt", |data| {
        data.put_be32(NFTA_RT_DREG, NFT_REG32_00 + register);
        data.put_be32(NFTA_RT_KEY, key);
    });
}

/// Loads the name of the input (`Source`) or output link.
pub(in crate::firewall) fn emit_ifname_load(
    attrs: &mut AttributeWriter,
    side: PacketSide,
    register: RegisterIndex,
) {
    let key = match side {
        PacketSide::Source => NFT_META_IIFNAME,
        PacketSide::Destination => NFT_META_OIFNAME,
    };
    emit_meta_load(attrs, key, register);
}

/// Loads a random or incrementing number below `modulus`. `kind` is an `NFT_NG_*` constant.
fn emit_numgen(attrs: &mut AttributeWriter, kind: u32, modulus: u32, register: RegisterIndex) {
    emit_named_expr_element(attrs, "numgen", |data| {
        data.put_be32(NFTA_NG_DREG, NFT_REG32_00 + register);
        data.put_be32(NFTA_NG_MODULUS, modulus);
        data.put_be32(NFTA_NG_TYPE, kind);
    });
}

/// Loads a constant into a register. nft has no syntax for a constant in a set key, so this loads
/// the packet's mark and overwrites all its bits.
fn emit_constant_load_via_bitwise(
    attrs: &mut AttributeWriter,
    number: u32,
    register: RegisterIndex,
) {
    emit_meta_load(attrs, NFT_META_MARK, register);
    // The mask of zeros clears the register, and the `xor` operand then supplies the number.
    emit_bitwise(attrs, NFT_REG32_00 + register, &[0; 4], &number.to_ne_bytes());
}

/// Loads the fields of `key` into consecutive registers. A key with a MAC also restricts the rule
/// to packets that arrived over Ethernet.
pub(super) fn emit_set_key_load(attrs: &mut AttributeWriter, key: &[SetKeyField]) {
    if key.contains(&SetKeyField::SenderMac) {
        emit_meta_load(attrs, NFT_META_IIFTYPE, FIRST_REGISTER);
        emit_cmp(attrs, NFT_CMP_EQ, &libc::ARPHRD_ETHER.to_ne_bytes());
    }

    let mut register = FIRST_REGISTER;
    for field in key {
        match *field {
            SetKeyField::SenderMac => emit_source_mac_load(attrs, register),
            SetKeyField::NextHop(family) => emit_next_hop_load(attrs, family, register),
            SetKeyField::Address(family, side) => emit_address_load(attrs, family, side, register),
            SetKeyField::Protocol => emit_meta_load(attrs, NFT_META_L4PROTO, register),
            SetKeyField::Port(side) => {
                emit_transport_header_load(attrs, side.port_offset(), PORT_BYTES, register);
            }
            SetKeyField::Link(side) => emit_ifname_load(attrs, side, register),
            SetKeyField::Peer(family, side) => {
                conntrack::emit_ct_address_load(attrs, family, side, register);
            }
            SetKeyField::ServerPort => {
                conntrack::emit_ct_port_load(attrs, PacketSide::Destination, register);
            }
            SetKeyField::Number(number) => emit_constant_load_via_bitwise(attrs, number, register),
            SetKeyField::Random(modulus) => emit_numgen(attrs, NFT_NG_RANDOM, modulus, register),
            SetKeyField::Mark => emit_meta_load(attrs, NFT_META_MARK, register),
        }
        register += field.key_type().register_count();
    }
}

pub(super) fn emit_meta_byte_match(attrs: &mut AttributeWriter, key: u32, value: u8) {
    emit_meta_load(attrs, key, FIRST_REGISTER);
    emit_cmp(attrs, NFT_CMP_EQ, &[value]);
}

/// Matches `bytes` at `offset` of the header `base`, an `NFT_PAYLOAD_*_HEADER` constant.
pub(super) fn emit_payload_match(
    attrs: &mut AttributeWriter,
    base: u32,
    offset: u32,
    bytes: &[u8],
) {
    emit_payload_load(attrs, base, offset, bytes.len() as u32);
    emit_cmp(attrs, NFT_CMP_EQ, bytes);
}

pub(super) fn emit_transport_header_match(attrs: &mut AttributeWriter, offset: u32, bytes: &[u8]) {
    emit_transport_header_load(attrs, offset, bytes.len() as u32, FIRST_REGISTER);
    emit_cmp(attrs, NFT_CMP_EQ, bytes);
}

/// Matches the source or destination address against `subnet`. The rule must already be restricted
/// to the subnet's family.
pub(in crate::firewall) fn emit_subnet_match(
    attrs: &mut AttributeWriter,
    side: PacketSide,
    subnet: IpNetwork,
) {
    emit_address_load(attrs, IpFamily::from_ip(subnet.ip()), side, FIRST_REGISTER);
    let mask = ip_to_bytes(subnet.mask());
    // A mask whose last byte is all ones has all bits set, so masking would change nothing.
    let is_single_address = mask.last() == Some(&u8::MAX);
    if !is_single_address {
        emit_bitwise_and(attrs, &mask);
    }
    emit_cmp(attrs, NFT_CMP_EQ, &ip_to_bytes(subnet.network()));
}

/// Compares a link's name with `name`, which may end in `*`. `operation` is an `NFT_CMP_*`
/// constant.
pub(super) fn emit_ifname_match(
    attrs: &mut AttributeWriter,
    side: PacketSide,
    operation: u32,
    name: &str,
) {
    emit_ifname_load(attrs, side, FIRST_REGISTER);
    emit_cmp(attrs, operation, &ifname_pattern_to_bytes(name));
}

/// Returns the bytes to compare a link name with: only the prefix for a pattern that ends in `*`,
/// and otherwise the whole name, padded with zeros.
pub(super) fn ifname_pattern_to_bytes(name: &str) -> Vec<u8> {
    if let Some(prefix) = name.strip_suffix('*') {
        return prefix.as_bytes().to_vec();
    }

    let mut bytes = name.as_bytes().to_vec();
    bytes.resize(IFNAMSIZ, 0);
    bytes
}

pub(super) fn emit_packet_has_local_socket_match(attrs: &mut AttributeWriter) {
    // Load the `transparent` flag of the packet's socket. The load ends the rule if the packet has
    // no socket, which is the actual test; the comparison after it is always true.
    emit_named_expr_element(attrs, "socket", |data| {
        data.put_be32(NFTA_SOCKET_KEY, NFT_SOCKET_TRANSPARENT);
        data.put_be32(NFTA_SOCKET_DREG, NFT_REG32_00);
    });
    emit_cmp(attrs, NFT_CMP_LTE, &[1]);
}

/// Returns the offset of the TTL or hop limit in the IP header.
fn ttl_header_offset(family: IpFamily) -> u32 {
    match family {
        IpFamily::V4 => 8,
        IpFamily::V6 => 7,
    }
}

/// Matches packets of `family` whose TTL or hop limit is between `min` and `max`, inclusive.
pub(super) fn emit_ttl_range_match(
    attrs: &mut AttributeWriter,
    family: IpFamily,
    min: u8,
    max: u8,
) {
    NftExpr::IsFamily(family).encode(attrs);
    for (operation, bound) in [(NFT_CMP_GTE, min), (NFT_CMP_LTE, max)] {
        emit_payload_load(attrs, NFT_PAYLOAD_NETWORK_HEADER, ttl_header_offset(family), TTL_BYTES);
        emit_cmp(attrs, operation, &[bound]);
    }
}

/// Matches ARP packets whose sender's address is in the subnet `ip`/`prefix`.
pub(super) fn emit_arp_sender_match(attrs: &mut AttributeWriter, ip: Ipv4Addr, prefix: u8) {
    emit_payload_load(attrs, NFT_PAYLOAD_NETWORK_HEADER, ARP_SENDER_IP_OFFSET, IPV4_BYTES);
    // A /32 has no host bits, and a shift by 32 would overflow.
    let host_bits = u32::MAX.checked_shr(prefix.into()).unwrap_or(0);
    let mask = !host_bits;
    emit_bitwise_and(attrs, &mask.to_be_bytes());
    emit_cmp(attrs, NFT_CMP_EQ, &(ip.to_bits() & mask).to_be_bytes());
}

/// Matches if any of `bits` is set in the conntrack field `key`, such as the state or status.
pub(super) fn emit_ct_bits_match(attrs: &mut AttributeWriter, key: u32, bits: u32) {
    emit_named_expr_element(attrs, "ct", |data| {
        data.put_be32(NFTA_CT_DREG, NFT_REG32_00);
        data.put_be32(NFTA_CT_KEY, key);
    });
    emit_bitwise_and(attrs, &bits.to_ne_bytes());
    emit_cmp(attrs, NFT_CMP_NEQ, &[0; 4]);
}

/// Looks the packet up in the routing table, and matches if the property `result` equals `value`.
/// `flags` select the packet's fields for the lookup.
pub(super) fn emit_fib_match(attrs: &mut AttributeWriter, result: u32, flags: u32, value: u32) {
    emit_named_expr_element(attrs, "fib", |data| {
        data.put_be32(NFTA_FIB_DREG, NFT_REG32_00);
        data.put_be32(NFTA_FIB_RESULT, result);
        data.put_be32(NFTA_FIB_FLAGS, flags);
    });
    emit_cmp(attrs, NFT_CMP_EQ, &value.to_ne_bytes());
}

/// Matches the next header field, which is the first byte of an IPv6 fragment header.
pub(super) fn emit_fragment_nexthdr_match(attrs: &mut AttributeWriter, next_header: u8) {
    emit_named_expr_element(attrs, "exthdr", |data| {
        data.put(NFTA_EXTHDR_TYPE, &[libc::IPPROTO_FRAGMENT as u8]);
        data.put_be32(NFTA_EXTHDR_OFFSET, 0);
        data.put_be32(NFTA_EXTHDR_LEN, 1);
        data.put_be32(NFTA_EXTHDR_DREG, NFT_REG_1);
    });
    emit_cmp(attrs, NFT_CMP_EQ, &[next_header]);
}

/// Looks up `key` in a set or map. For a map, the value is stored in the register `result`.
pub(super) fn emit_set_lookup(
    attrs: &mut AttributeWriter,
    set: &str,
    key: &[SetKeyField],
    result: Option<KernelRegister>,
) {
    emit_set_key_load(attrs, key);
    emit_named_expr_element(attrs, "lookup", |data| {
        data.put_str(NFTA_LOOKUP_SET, set);
        data.put_be32(NFTA_LOOKUP_SREG, NFT_REG32_00);
        if let Some(result) = result {
            data.put_be32(NFTA_LOOKUP_DREG, result);
        }
    });
}

/// Matches if the set does not contain the key that has just been loaded.
pub(super) fn emit_inverted_set_lookup(attrs: &mut AttributeWriter, set: &str) {
    emit_named_expr_element(attrs, "lookup", |data| {
        data.put_str(NFTA_LOOKUP_SET, set);
        data.put_be32(NFTA_LOOKUP_SREG, NFT_REG32_00);
        data.put_be32(NFTA_LOOKUP_FLAGS, NFT_LOOKUP_F_INV);
    });
}

/// Adds the loaded key to the set, or refreshes its timeout. `write_element_expression` may add a
/// per-element expression, such as a counter.
pub(super) fn emit_dynset_update(
    attrs: &mut AttributeWriter,
    set: &str,
    seconds: u32,
    write_element_expression: impl FnOnce(&mut AttributeWriter),
) {
    emit_named_expr_element(attrs, "dynset", |data| {
        data.put_str(NFTA_DYNSET_SET_NAME, set);
        data.put_be32(NFTA_DYNSET_OP, NFT_DYNSET_OP_UPDATE);
        data.put_be32(NFTA_DYNSET_SREG_KEY, NFT_REG32_00);
        let milliseconds = 1000 * u64::from(seconds);
        data.put(NFTA_DYNSET_TIMEOUT, &milliseconds.to_be_bytes());
        write_element_expression(data);
    });
}

/// Adds the connection to its group in `set`, and matches if the group then has more than
/// `max_connections`.
pub(super) fn emit_connlimit(
    attrs: &mut AttributeWriter,
    set: &str,
    group: ConnlimitGrouping,
    max_connections: u32,
) {
    // Load the key of the connection's group: its client's address, or the next number in turn.
    match group {
        ConnlimitGrouping::Client(family) => {
            NftExpr::IsFamily(family).encode(attrs);
            emit_address_load(attrs, family, PacketSide::Source, FIRST_REGISTER);
        }
        ConnlimitGrouping::RoundRobin(groups) => {
            emit_numgen(attrs, NFT_NG_INCREMENTAL, groups, FIRST_REGISTER);
        }
    }

    // Each group is an element of the set, with a `connlimit` expression of its own.
    // `NFT_CONNLIMIT_F_INV` makes that expression match when the limit is exceeded.
    emit_named_expr_element(attrs, "dynset", |data| {
        data.put_str(NFTA_DYNSET_SET_NAME, set);
        data.put_be32(NFTA_DYNSET_OP, NFT_DYNSET_OP_ADD);
        data.put_be32(NFTA_DYNSET_SREG_KEY, NFT_REG32_00);
        data.put_nested(NFTA_DYNSET_EXPR, |inner| {
            inner.put_str(NFTA_EXPR_NAME, "connlimit");
            inner.put_nested(NFTA_EXPR_DATA, |limit| {
                limit.put_be32(NFTA_CONNLIMIT_COUNT, max_connections);
                limit.put_be32(NFTA_CONNLIMIT_FLAGS, NFT_CONNLIMIT_F_INV);
            });
        });
    });
}

pub(super) fn emit_over_rate_limit_match(attrs: &mut AttributeWriter, per_minute: u32, burst: u32) {
    emit_named_expr_element(attrs, "limit", |data| {
        put_rate_limit_attributes(data, per_minute, burst);
    });
}

/// Writes the attributes of a `limit` expression, inverted so that it matches the packets that
/// exceed the rate.
pub(super) fn put_rate_limit_attributes(attrs: &mut AttributeWriter, per_minute: u32, burst: u32) {
    const SECONDS_PER_MINUTE: u64 = 60;

    attrs.put(NFTA_LIMIT_RATE, &u64::from(per_minute).to_be_bytes());
    attrs.put(NFTA_LIMIT_UNIT, &SECONDS_PER_MINUTE.to_be_bytes());
    attrs.put_be32(NFTA_LIMIT_BURST, burst);
    attrs.put_be32(NFTA_LIMIT_FLAGS, NFT_LIMIT_F_INV);
}

pub(super) fn emit_meta_set_to_constant(attrs: &mut AttributeWriter, key: u32, bytes: &[u8]) {
    emit_immediate(attrs, bytes);
    emit_meta_set_from_register(attrs, key);
}

/// Sets the packet's meta field `key` to the value in the first register.
pub(super) fn emit_meta_set_from_register(attrs: &mut AttributeWriter, key: u32) {
    emit_named_expr_element(attrs, "meta", |data| {
        data.put_be32(NFTA_META_KEY, key);
        data.put_be32(NFTA_META_SREG, NFT_REG32_00);
    });
}

pub(super) fn emit_ttl_rewrite(attrs: &mut AttributeWriter, family: IpFamily, hops: u8) {
    NftExpr::IsFamily(family).encode(attrs);
    // The IPv4 header has a checksum that covers the TTL. The IPv6 header has none.
    let checksum = (family == IpFamily::V4).then_some(IPV4_CHECKSUM_OFFSET);
    emit_network_header_rewrite(attrs, ttl_header_offset(family), &[hops], checksum);
}

/// Overwrites bytes of the network header at `offset`. `checksum` is the offset of the header
/// checksum to update, if there is one.
pub(super) fn emit_network_header_rewrite(
    attrs: &mut AttributeWriter,
    offset: u32,
    bytes: &[u8],
    checksum: Option<u32>,
) {
    emit_immediate(attrs, bytes);
    emit_named_expr_element(attrs, "payload", |data| {
        data.put_be32(NFTA_PAYLOAD_SREG, NFT_REG32_00);
        put_payload_base_offset_len(data, NFT_PAYLOAD_NETWORK_HEADER, offset, bytes.len() as u32);
        if let Some(checksum_offset) = checksum {
            data.put_be32(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET);
            data.put_be32(NFTA_PAYLOAD_CSUM_OFFSET, checksum_offset);
        }
    });
}

/// Overwrites the source or destination port, and updates the TCP or UDP checksum.
pub(super) fn emit_port_rewrite(
    attrs: &mut AttributeWriter,
    transport: L4Protocol,
    side: PacketSide,
    port: u16,
) {
    emit_immediate(attrs, &port.to_be_bytes());
    let checksum = match transport {
        L4Protocol::Tcp => TCP_CHECKSUM_OFFSET,
        L4Protocol::Udp => UDP_CHECKSUM_OFFSET,
    };
    emit_named_expr_element(attrs, "payload", |data| {
        data.put_be32(NFTA_PAYLOAD_SREG, NFT_REG32_00);
        put_payload_base_offset_len(
            data,
            NFT_PAYLOAD_TRANSPORT_HEADER,
            side.port_offset(),
            PORT_BYTES,
        );
        data.put_be32(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET);
        data.put_be32(NFTA_PAYLOAD_CSUM_OFFSET, checksum);
    });
}

/// Overwrites a UDP header's length with `length`, or else with IPv6's payload length, and updates
/// the checksum.
pub(super) fn emit_udp_length_rewrite(attrs: &mut AttributeWriter, length: Option<u16>) {
    // Both headers have their length at the same place (RFC 768, RFC 8200 section 3).
    const OFFSET: u32 = 4;
    const BYTES: u32 = 2;
    match length {
        Some(length) => emit_immediate(attrs, &length.to_be_bytes()),
        None => emit_payload_load(attrs, NFT_PAYLOAD_NETWORK_HEADER, OFFSET, BYTES),
    }
    emit_named_expr_element(attrs, "payload", |data| {
        data.put_be32(NFTA_PAYLOAD_SREG, NFT_REG32_00);
        put_payload_base_offset_len(data, NFT_PAYLOAD_TRANSPORT_HEADER, OFFSET, BYTES);
        data.put_be32(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET);
        data.put_be32(NFTA_PAYLOAD_CSUM_OFFSET, UDP_CHECKSUM_OFFSET);
    });
}

/// Matches a UDP datagram whose checksum is 0, which means that it has none, and rewrites its port.
pub(super) fn emit_port_rewrite_if_udp_checksum_zero(
    attrs: &mut AttributeWriter,
    side: PacketSide,
    port: u16,
) {
    emit_transport_header_match(attrs, UDP_CHECKSUM_OFFSET, &[0, 0]);
    emit_immediate(attrs, &port.to_be_bytes());
    emit_named_expr_element(attrs, "payload", |data| {
        data.put_be32(NFTA_PAYLOAD_SREG, NFT_REG32_00);
        put_payload_base_offset_len(
            data,
            NFT_PAYLOAD_TRANSPORT_HEADER,
            side.port_offset(),
            PORT_BYTES,
        );
    });
}

/// Clamps the TCP MSS, like nft's `tcp option maxseg size set rt mtu`. The kernel never raises the
/// value (`nft_exthdr_tcp_set_eval`).
pub(super) fn emit_mss_clamp(attrs: &mut AttributeWriter) {
    emit_named_expr_element(attrs, "rt", |data| {
        data.put_be32(NFTA_RT_DREG, NFT_REG_1);
        data.put_be32(NFTA_RT_KEY, NFT_RT_TCPMSS);
    });

    emit_named_expr_element(attrs, "byteorder", |data| {
        data.put_be32(NFTA_BYTEORDER_SREG, NFT_REG_1);
        data.put_be32(NFTA_BYTEORDER_DREG, NFT_REG_1);
        data.put_be32(NFTA_BYTEORDER_OP, NFT_BYTEORDER_HTON);
        data.put_be32(NFTA_BYTEORDER_LEN, MSS_BYTES);
        data.put_be32(NFTA_BYTEORDER_SIZE, MSS_BYTES);
    });

    emit_named_expr_element(attrs, "exthdr", |data| {
        data.put(NFTA_EXTHDR_TYPE, &[TCPOPT_MAXSEG]);
        data.put_be32(NFTA_EXTHDR_OFFSET, MSS_OFFSET);
        data.put_be32(NFTA_EXTHDR_LEN, MSS_BYTES);
        data.put_be32(NFTA_EXTHDR_OP, NFT_EXTHDR_OP_TCPOPT);
        data.put_be32(NFTA_EXTHDR_SREG, NFT_REG_1);
    });
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NatScope {
    Address,
    AddressAndPort,
}

/// Applies SNAT or DNAT to the address in the first registers, and optionally to the port in the
/// following register.
pub(super) fn emit_nat(attrs: &mut AttributeWriter, kind: u32, family: IpFamily, scope: NatScope) {
    emit_named_expr_element(attrs, "nat", |data| {
        data.put_be32(NFTA_NAT_TYPE, kind);
        data.put_be32(NFTA_NAT_FAMILY, family.nfproto().into());
        data.put_be32(NFTA_NAT_REG_ADDR_MIN, NFT_REG32_00);
        if scope == NatScope::AddressAndPort {
            let port_register = NFT_REG32_00 + NftDataType::Address(family).register_count();
            data.put_be32(NFTA_NAT_REG_PROTO_MIN, port_register);
        }
    });
}

pub(super) fn emit_verdict(attrs: &mut AttributeWriter, verdict: &NftVerdict) {
    emit_named_expr_element(attrs, "immediate", |data| {
        data.put_be32(NFTA_IMMEDIATE_DREG, NFT_REG_VERDICT);
        data.put_nested(NFTA_IMMEDIATE_DATA, |value| verdict.encode(value));
    });
}

/// Rejects the packet with an ICMP or ICMPv6 error. `code` is an `NFT_REJECT_ICMPX_*` constant.
pub(super) fn emit_icmp_reject(attrs: &mut AttributeWriter, code: u8) {
    emit_named_expr_element(attrs, "reject", |data| {
        data.put_be32(NFTA_REJECT_TYPE, NFT_REJECT_ICMPX_UNREACH);
        data.put(NFTA_REJECT_ICMP_CODE, &[code]);
    });
}
