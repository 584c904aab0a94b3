//! The matches and actions on a packet's connection. They hold for its packets in both directions.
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

const CT_STATE_UNTRACKED: u32 = 1 << 6;

/// `IP_CT_DIR_ORIGINAL` and `IP_CT_DIR_REPLY`.
const IP_CT_DIR_ORIGINAL: u8 = 0;
const IP_CT_DIR_REPLY: u8 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConntrackExpr {
    /// The packet is an error about another connection, or the first one that a helper has expected.
    Related,
    /// The packet belongs to the connection itself, which has had an answer.
    Answered,
    /// Connection tracking ignores the packet, as it does some types of ICMPv6.
    Untracked,
    /// The packet is sent by the client (`Source`) or by the server.
    SentBy(PacketSide),
    /// That [peer](super::SetKeyField::Peer) is in the subnet.
    Within(PacketSide, IpNetwork),
    /// That peer is of the subnet's family, and not in it.
    Outside(PacketSide, IpNetwork),
    /// That peer's port is between these, both included.
    Ports(PacketSide, u16, u16),
    HasMark(u32),
    SetMark(u32),
    /// Its mark has one of these bits.
    HasBits(u32),
    /// Sets these bits of its mark, and keeps the others.
    AddBits(u32),
}

impl ConntrackExpr {
    pub(super) fn encode(self, attrs: &mut AttributeWriter) {
        match self {
            Self::Related => emit_ct_bits_match(attrs, NFT_CT_STATE, CT_STATE_RELATED),
            Self::Answered => emit_ct_bits_match(attrs, NFT_CT_STATE, CT_STATE_ESTABLISHED),
            Self::Untracked => emit_ct_bits_match(attrs, NFT_CT_STATE, CT_STATE_UNTRACKED),
            Self::SentBy(end) => {
                emit_ct_load(attrs, NFT_CT_DIRECTION, None, 0);
                emit_cmp(attrs, NFT_CMP_EQ, &[side_to_ct_direction(end)]);
            }
            Self::Within(end, subnet) => emit_ct_subnet_match(attrs, end, NFT_CMP_EQ, subnet),
            Self::Outside(end, subnet) => emit_ct_subnet_match(attrs, end, NFT_CMP_NEQ, subnet),
            Self::Ports(end, first, last) if first == last => {
                emit_ct_port_load(attrs, end, 0);
                emit_cmp(attrs, NFT_CMP_EQ, &first.to_be_bytes());
            }
            Self::Ports(end, first, last) => {
                for (operation, bound) in [(NFT_CMP_GTE, first), (NFT_CMP_LTE, last)] {
                    emit_ct_port_load(attrs, end, 0);
                    emit_cmp(attrs, operation, &bound.to_be_bytes());
                }
            }
            Self::HasMark(mark) => {
                emit_ct_load(attrs, NFT_CT_MARK, None, 0);
                emit_cmp(attrs, NFT_CMP_EQ, &mark.to_ne_bytes());
            }
            Self::HasBits(bits) => emit_ct_bits_match(attrs, NFT_CT_MARK, bits),
            Self::AddBits(bits) => {
                emit_ct_load(attrs, NFT_CT_MARK, None, 0);
                emit_bitwise_or(attrs, bits);
                emit_named_expr_element(attrs, "ct", |data| {
                    data.put_be32(NFTA_CT_KEY, NFT_CT_MARK);
                    data.put_be32(NFTA_CT_SREG, NFT_REG32_00);
                });
            }
            Self::SetMark(mark) => {
                emit_immediate(attrs, &mark.to_ne_bytes());
                emit_named_expr_element(attrs, "ct", |data| {
                    data.put_be32(NFTA_CT_KEY, NFT_CT_MARK);
                    data.put_be32(NFTA_CT_SREG, NFT_REG32_00);
                });
            }
        }
    }
}

/// The direction in which that end sends.
fn side_to_ct_direction(end: PacketSide) -> u8 {
    match end {
        PacketSide::Source => IP_CT_DIR_ORIGINAL,
        PacketSide::Destination => IP_CT_DIR_REPLY,
    }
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

/// Each end's real address is the source of the direction in which it sends.
pub(super) fn emit_ct_address_load(
    attrs: &mut AttributeWriter,
    family: IpFamily,
    end: PacketSide,
    register: u32,
) {
    let key = match family {
        IpFamily::V4 => NFT_CT_SRC_IP,
        IpFamily::V6 => NFT_CT_SRC_IP6,
    };
    emit_ct_load(attrs, key, Some(side_to_ct_direction(end)), register);
}

/// The address that the client has connected to, before any translation.
pub(super) fn emit_original_daddr_load(attrs: &mut AttributeWriter, family: IpFamily) {
    let key = match family {
        IpFamily::V4 => NFT_CT_DST_IP,
        IpFamily::V6 => NFT_CT_DST_IP6,
    };
    emit_ct_load(attrs, key, Some(IP_CT_DIR_ORIGINAL), 0);
}

pub(super) fn emit_ct_port_load(attrs: &mut AttributeWriter, end: PacketSide, register: u32) {
    emit_ct_load(
        attrs,
        NFT_CT_PROTO_SRC,
        Some(side_to_ct_direction(end)),
        register,
    );
}

fn emit_ct_subnet_match(
    attrs: &mut AttributeWriter,
    end: PacketSide,
    operation: u32,
    subnet: IpNetwork,
) {
    emit_ct_address_load(attrs, IpFamily::from_ip(subnet.ip()), end, 0);
    let mask = ip_to_bytes(subnet.mask());
    if mask.last() != Some(&u8::MAX) {
        emit_bitwise_and(attrs, &mask);
    }
    emit_cmp(attrs, operation, &ip_to_bytes(subnet.network()));
}
