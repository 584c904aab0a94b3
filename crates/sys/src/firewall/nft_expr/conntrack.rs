//! Matches and actions on a packet's tracked connection, which `nft` writes with `ct`.
//!
//! These matches know the client from the server, so one rule covers both directions, even under
//! NAT. In this file, `PacketSide::Source` means the client, and `Destination` the server.
//!
//! Source: net/netfilter/nft_ct.c; linux/netfilter/nf_conntrack_common.h.

use ipnetwork::IpNetwork;

use super::PacketSide;
use super::emit::{
    emit_bitwise_and, emit_bitwise_or, emit_cmp, emit_ct_bits_match, emit_immediate,
    emit_named_expr_element,
};
use super::encode::{CT_STATE_ESTABLISHED, CT_STATE_RELATED};
use crate::firewall::accept_rule::IpFamily;
use crate::firewall::uapi::*;
use crate::netlink::attribute::{AttributeWriter, ip_to_bytes};

const FIRST_REGISTER: u32 = 0;

const CT_STATE_UNTRACKED: u32 = 1 << 6;

/// The direction of a tracked connection's packets from client to server.
const IP_CT_DIR_ORIGINAL: u8 = 0;
/// The direction of a tracked connection's packets from server to client.
const IP_CT_DIR_REPLY: u8 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConntrackExpr {
    /// Matches an ICMP error about another connection, or the first packet of a connection that a
    /// helper expects.
    Related,
    /// Matches a packet of a connection that has had a reply. Related packets do not match.
    Answered,
    /// Matches packets that connection tracking ignores, such as some ICMPv6 types.
    Untracked,
    /// Matches packets sent by the connection's client (`Source`) or server (`Destination`).
    SentBy(PacketSide),
    /// Matches if the [address](super::SetKeyField::Peer) of the connection's client (`Source`) or
    /// server is in the subnet.
    Within(PacketSide, IpNetwork),
    /// Matches if the address of the connection's client (`Source`) or server has the subnet's
    /// family, but is outside the subnet.
    Outside(PacketSide, IpNetwork),
    /// Matches if the port of the connection's client (`Source`) or server is within this inclusive
    /// range.
    Ports(PacketSide, u16, u16),
    HasMark(u32),
    SetMark(u32),
    /// Matches if the connection's mark has any of these bits set.
    HasBits(u32),
    /// Sets these bits in the connection's mark, and keeps its other bits.
    AddBits(u32),
}

impl ConntrackExpr {
    pub(super) fn encode(self, attrs: &mut AttributeWriter) {
        match self {
            Self::Related => emit_ct_bits_match(attrs, NFT_CT_STATE, CT_STATE_RELATED),
            Self::Answered => emit_ct_bits_match(attrs, NFT_CT_STATE, CT_STATE_ESTABLISHED),
            Self::Untracked => emit_ct_bits_match(attrs, NFT_CT_STATE, CT_STATE_UNTRACKED),
            Self::SentBy(side) => {
                emit_ct_load_without_direction(attrs, NFT_CT_DIRECTION);
                emit_cmp(attrs, NFT_CMP_EQ, &[side_to_ct_direction(side)]);
            }
            Self::Within(side, subnet) => emit_ct_subnet_match(attrs, side, NFT_CMP_EQ, subnet),
            Self::Outside(side, subnet) => emit_ct_subnet_match(attrs, side, NFT_CMP_NEQ, subnet),
            Self::Ports(side, first, last) if first == last => {
                emit_ct_port_load(attrs, side, FIRST_REGISTER);
                emit_cmp(attrs, NFT_CMP_EQ, &first.to_be_bytes());
            }
            Self::Ports(side, first, last) => {
                for (operation, bound) in [(NFT_CMP_GTE, first), (NFT_CMP_LTE, last)] {
                    emit_ct_port_load(attrs, side, FIRST_REGISTER);
                    emit_cmp(attrs, operation, &bound.to_be_bytes());
                }
            }
            Self::HasMark(mark) => {
                emit_ct_load_without_direction(attrs, NFT_CT_MARK);
                emit_cmp(attrs, NFT_CMP_EQ, &mark.to_ne_bytes());
            }
            Self::HasBits(bits) => emit_ct_bits_match(attrs, NFT_CT_MARK, bits),
            Self::AddBits(bits) => {
                emit_ct_load_without_direction(attrs, NFT_CT_MARK);
                emit_bitwise_or(attrs, bits);
                emit_ct_mark_store(attrs);
            }
            Self::SetMark(mark) => {
                emit_immediate(attrs, &mark.to_ne_bytes());
                emit_ct_mark_store(attrs);
            }
        }
    }
}

/// Returns the conntrack direction in which the client (`Source`) or the server sends.
fn side_to_ct_direction(side: PacketSide) -> u8 {
    match side {
        PacketSide::Source => IP_CT_DIR_ORIGINAL,
        PacketSide::Destination => IP_CT_DIR_REPLY,
    }
}

fn emit_ct_mark_store(attrs: &mut AttributeWriter) {
    emit_named_expr_element(attrs, "ct", |data| {
        data.put_be32(NFTA_CT_KEY, NFT_CT_MARK);
        data.put_be32(NFTA_CT_SREG, NFT_REG32_00);
    });
}

/// Loads the conntrack value `key` into the first register, for a key that takes no direction.
fn emit_ct_load_without_direction(attrs: &mut AttributeWriter, key: u32) {
    let direction = None;
    emit_ct_load(attrs, key, direction, FIRST_REGISTER);
}

fn emit_ct_load(attrs: &mut AttributeWriter, key: u32, direction: Option<u8>, register: u32) {
    emit_named_expr_element(attrs, "ct", |data| {
        data.put_be32(NFTA_CT_DREG, NFT_REG32_00 + register);
        data.put_be32(NFTA_CT_KEY, key);
        if let Some(direction) = direction {
            data.put(NFTA_CT_DIRECTION, &[direction]);
        }
    });
}

/// Loads the address that the connection's client or server really has, whatever NAT makes of it,
/// into `register`. Conntrack has it as the source address of the original direction for the
/// client, and of the reply direction for the server.
pub(super) fn emit_ct_address_load(
    attrs: &mut AttributeWriter,
    family: IpFamily,
    side: PacketSide,
    register: u32,
) {
    let key = match family {
        IpFamily::V4 => NFT_CT_SRC_IP,
        IpFamily::V6 => NFT_CT_SRC_IP6,
    };
    emit_ct_load(attrs, key, Some(side_to_ct_direction(side)), register);
}

/// Loads the address that the client connected to, before any DNAT.
pub(super) fn emit_original_daddr_load(attrs: &mut AttributeWriter, family: IpFamily) {
    let key = match family {
        IpFamily::V4 => NFT_CT_DST_IP,
        IpFamily::V6 => NFT_CT_DST_IP6,
    };
    emit_ct_load(attrs, key, Some(IP_CT_DIR_ORIGINAL), FIRST_REGISTER);
}

/// Loads the port that the connection's client or server really uses, whatever NAT makes of it.
/// That is the source port of the direction in which that end sends.
pub(super) fn emit_ct_port_load(attrs: &mut AttributeWriter, side: PacketSide, register: u32) {
    emit_ct_load(attrs, NFT_CT_PROTO_SRC, Some(side_to_ct_direction(side)), register);
}

/// Compares the address of the connection's client or server with `subnet`. `operation` is
/// `NFT_CMP_EQ` for inside, or `NFT_CMP_NEQ` for outside.
fn emit_ct_subnet_match(
    attrs: &mut AttributeWriter,
    side: PacketSide,
    operation: u32,
    subnet: IpNetwork,
) {
    emit_ct_address_load(attrs, IpFamily::from_ip(subnet.ip()), side, FIRST_REGISTER);
    let mask = ip_to_bytes(subnet.mask());
    let is_single_address = mask.last() == Some(&u8::MAX);
    if !is_single_address {
        emit_bitwise_and(attrs, &mask);
    }
    emit_cmp(attrs, operation, &ip_to_bytes(subnet.network()));
}
