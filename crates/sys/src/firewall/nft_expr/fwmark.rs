//! The matches and actions with which a router sends replies back through the host from which a
//! connection arrived.
//!
//! Suppose host `h1` translates a connection to a published port, and passes it to a container on
//! `h2`. Only `h1` can undo that translation. The router on `h2` recognises where the first packet
//! came from, by its route and source MAC, and notes that in the connection's mark. For a reply, it
//! copies that mark to the fwmark, which selects a routing table that leads to `h1`. Each sending
//! host also gets a conntrack zone, so that connections with the same addresses and ports stay
//! apart.
//!
//! Source: net/netfilter/nft_meta.c, nft_ct.c and nft_fib.c.

use super::emit::{
    FIRST_REGISTER, MAC_BYTES, emit_bitwise_and, emit_cmp, emit_immediate, emit_meta_load,
    emit_meta_set_from_register, emit_meta_set_to_constant, emit_named_expr_element,
    emit_payload_load, ifname_pattern_to_bytes,
};
use crate::firewall::uapi::*;
use crate::netlink::attribute::AttributeWriter;
use netpipe_spec::Mac;

const NFT_FIB_RESULT_OIFNAME: u32 = 2;
const NFT_CT_ZONE: u32 = 17;
const IP_CT_DIR_ORIGINAL: u8 = 0;

pub(super) const SOURCE_MAC_OFFSET: u32 = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FwmarkExpr {
    /// Matches if the route to the packet's source uses this link. Meant for the `prerouting` hook.
    SourceBehind(&'static str),
    Is(u32),
    Set(u32),
    /// Matches if the upper 16 bits of the connection's mark equal the upper 16 bits of this value.
    ConnectionLike(u32),
    SentFrom(Mac),
    /// Copies the connection's mark to the packet's fwmark.
    FromConnection,
    /// Puts the connection into this conntrack zone, but only in the direction from client to
    /// server. Replies are then found in the default zone, so no rule has to assign one to them.
    ClientZone(u16),
}

impl FwmarkExpr {
    pub(super) fn encode(self, attrs: &mut AttributeWriter) {
        match self {
            Self::SourceBehind(link) => {
                emit_named_expr_element(attrs, "fib", |data| {
                    data.put_be32(NFTA_FIB_DREG, NFT_REG32_00);
                    data.put_be32(NFTA_FIB_RESULT, NFT_FIB_RESULT_OIFNAME);
                    data.put_be32(NFTA_FIB_FLAGS, NFTA_FIB_F_SADDR);
                });
                emit_cmp(attrs, NFT_CMP_EQ, &ifname_pattern_to_bytes(link));
            }
            Self::Is(mark) => {
                emit_meta_load(attrs, NFT_META_MARK, FIRST_REGISTER);
                emit_cmp(attrs, NFT_CMP_EQ, &mark.to_ne_bytes());
            }
            Self::Set(mark) => emit_meta_set_to_constant(attrs, NFT_META_MARK, &mark.to_ne_bytes()),
            Self::ConnectionLike(mark) => {
                let upper_half_mask = 0xffff_0000_u32;
                emit_ct_mark_load(attrs);
                emit_bitwise_and(attrs, &upper_half_mask.to_ne_bytes());
                emit_cmp(attrs, NFT_CMP_EQ, &(mark & upper_half_mask).to_ne_bytes());
            }
            Self::SentFrom(mac) => {
                emit_payload_load(attrs, NFT_PAYLOAD_LL_HEADER, SOURCE_MAC_OFFSET, MAC_BYTES);
                emit_cmp(attrs, NFT_CMP_EQ, &mac.0);
            }
            Self::ClientZone(zone) => {
                emit_immediate(attrs, &zone.to_ne_bytes());
                emit_named_expr_element(attrs, "ct", |data| {
                    data.put_be32(NFTA_CT_KEY, NFT_CT_ZONE);
                    data.put(NFTA_CT_DIRECTION, &[IP_CT_DIR_ORIGINAL]);
                    data.put_be32(NFTA_CT_SREG, NFT_REG32_00);
                });
            }
            Self::FromConnection => {
                emit_ct_mark_load(attrs);
                emit_meta_set_from_register(attrs, NFT_META_MARK);
            }
        }
    }
}

fn emit_ct_mark_load(attrs: &mut AttributeWriter) {
    emit_named_expr_element(attrs, "ct", |data| {
        data.put_be32(NFTA_CT_KEY, NFT_CT_MARK);
        data.put_be32(NFTA_CT_DREG, NFT_REG32_00);
    });
}
