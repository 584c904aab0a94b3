//! The matches and actions on a packet's connection. They hold for its packets in both directions.
//!
//! Source: net/netfilter/nft_ct.c; linux/netfilter/nf_conntrack_common.h.

use ipnetwork::IpNetwork;

use super::End;
use super::write::{
    ESTABLISHED, RELATED, add_bits, compare, expression, immediate, keep_bits, tracked,
};
use crate::firewall::rule::Family;
use crate::firewall::uapi::*;
use crate::netlink::attribute::{Writer, octets};

const UNTRACKED: u32 = 1 << 6;

/// `IP_CT_DIR_ORIGINAL` and `IP_CT_DIR_REPLY`.
const ORIGINAL: u8 = 0;
const REPLY: u8 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Connection {
    /// The packet is an error about another connection, or the first one that a helper has expected.
    Related,
    /// The packet belongs to the connection itself, which has had an answer.
    Answered,
    /// Connection tracking ignores the packet, as it does some types of ICMPv6.
    Untracked,
    /// The packet is sent by the client (`Source`) or by the server.
    SentBy(End),
    /// That [peer](super::Field::Peer) is in the subnet.
    Within(End, IpNetwork),
    /// That peer is of the subnet's family, and not in it.
    Outside(End, IpNetwork),
    /// That peer's port is between these, both included.
    Ports(End, u16, u16),
    HasMark(u32),
    SetMark(u32),
    /// Its mark has one of these bits.
    HasBits(u32),
    /// Sets these bits of its mark, and keeps the others.
    AddBits(u32),
}

impl Connection {
    pub(super) fn write(self, list: &mut Writer) {
        match self {
            Self::Related => tracked(list, NFT_CT_STATE, RELATED),
            Self::Answered => tracked(list, NFT_CT_STATE, ESTABLISHED),
            Self::Untracked => tracked(list, NFT_CT_STATE, UNTRACKED),
            Self::SentBy(end) => {
                load(list, NFT_CT_DIRECTION, None, 0);
                compare(list, NFT_CMP_EQ, &[direction(end)]);
            }
            Self::Within(end, subnet) => compare_peer(list, end, NFT_CMP_EQ, subnet),
            Self::Outside(end, subnet) => compare_peer(list, end, NFT_CMP_NEQ, subnet),
            Self::Ports(end, first, last) if first == last => {
                load_port(list, end, 0);
                compare(list, NFT_CMP_EQ, &first.to_be_bytes());
            }
            Self::Ports(end, first, last) => {
                for (operation, bound) in [(NFT_CMP_GTE, first), (NFT_CMP_LTE, last)] {
                    load_port(list, end, 0);
                    compare(list, operation, &bound.to_be_bytes());
                }
            }
            Self::HasMark(mark) => {
                load(list, NFT_CT_MARK, None, 0);
                compare(list, NFT_CMP_EQ, &mark.to_ne_bytes());
            }
            Self::HasBits(bits) => tracked(list, NFT_CT_MARK, bits),
            Self::AddBits(bits) => {
                load(list, NFT_CT_MARK, None, 0);
                add_bits(list, bits);
                expression(list, "ct", |data| {
                    data.be32(NFTA_CT_KEY, NFT_CT_MARK);
                    data.be32(NFTA_CT_SREG, NFT_REG32_00);
                });
            }
            Self::SetMark(mark) => {
                immediate(list, &mark.to_ne_bytes());
                expression(list, "ct", |data| {
                    data.be32(NFTA_CT_KEY, NFT_CT_MARK);
                    data.be32(NFTA_CT_SREG, NFT_REG32_00);
                });
            }
        }
    }
}

/// The direction in which that end sends.
fn direction(end: End) -> u8 {
    match end {
        End::Source => ORIGINAL,
        End::Destination => REPLY,
    }
}

fn load(list: &mut Writer, key: u32, direction: Option<u8>, register: u32) {
    expression(list, "ct", |data| {
        data.be32(NFTA_CT_DREG, NFT_REG32_00 + register);
        data.be32(NFTA_CT_KEY, key);
        if let Some(direction) = direction {
            data.put(NFTA_CT_DIRECTION, &[direction]);
        }
    });
}

/// Each end's real address is the source of the direction in which it sends.
pub(super) fn load_peer(list: &mut Writer, family: Family, end: End, register: u32) {
    let key = match family {
        Family::V4 => NFT_CT_SRC_IP,
        Family::V6 => NFT_CT_SRC_IP6,
    };
    load(list, key, Some(direction(end)), register);
}

/// The address that the client has connected to, before any translation.
pub(super) fn load_destination(list: &mut Writer, family: Family) {
    let key = match family {
        Family::V4 => NFT_CT_DST_IP,
        Family::V6 => NFT_CT_DST_IP6,
    };
    load(list, key, Some(ORIGINAL), 0);
}

pub(super) fn load_port(list: &mut Writer, end: End, register: u32) {
    load(list, NFT_CT_PROTO_SRC, Some(direction(end)), register);
}

fn compare_peer(list: &mut Writer, end: End, operation: u32, subnet: IpNetwork) {
    load_peer(list, Family::of(subnet.ip()), end, 0);
    let mask = octets(subnet.mask());
    if mask.last() != Some(&u8::MAX) {
        keep_bits(list, &mask);
    }
    compare(list, operation, &octets(subnet.network()));
}
