//! The notes with a set that the kernel only keeps, and that nft needs to list the set and to load that listing.
//!
//! Source: libnftnl/udata.h; nft's include/expression.h and include/proto.h for the numbers.

use super::{NftDataType, NftSet};
use crate::firewall::accept_rule::IpFamily;

/// `NFTNL_UDATA_SET_*BYTEORDER` and `NFTNL_UDATA_SET_*_TYPEOF`, for the key and for the value.
const UDATA_SET_BYTEORDER: [u8; 2] = [0, 1];
const UDATA_SET_TYPEOF: [u8; 2] = [3, 4];

const BYTEORDER_HOST_ENDIAN: u32 = 1;

/// The kinds of nft's expressions.
const EXPR_PAYLOAD: u32 = 7;
const EXPR_META: u32 = 9;
const EXPR_CONCAT: u32 = 13;
const EXPR_NUMGEN: u32 = 23;

pub(super) fn encode_byteorder_and_typeof(set: &NftSet) -> Vec<u8> {
    let mut notes = Vec::new();
    for (nth, parts) in [&set.key, &set.value].into_iter().enumerate() {
        if matches!(parts[..], [NftDataType::Link | NftDataType::Number]) && !set.is_dynamic {
            notes.extend(encode_tlv(
                UDATA_SET_BYTEORDER[nth],
                &BYTEORDER_HOST_ENDIAN.to_ne_bytes(),
            ));
        }
        // A random number has no type that nft could name, so such a map is described by expressions.
        if set.key.contains(&NftDataType::Random) {
            notes.extend(encode_tlv(
                UDATA_SET_TYPEOF[nth],
                &encode_typeof_expression(parts),
            ));
        }
    }
    notes
}

fn encode_tlv(kind: u8, bytes: &[u8]) -> Vec<u8> {
    [&[kind, bytes.len() as u8], bytes].concat()
}

/// A list of notes, whose kinds are their positions.
fn encode_tlv_list(all: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let notes = (0..)
        .zip(all)
        .map(|(nth, one)| encode_tlv(nth, one.as_ref()));
    notes.flatten().collect()
}

fn encode_expr_kind_and_data(kind: u32, details: &[u8]) -> Vec<u8> {
    encode_tlv_list([&kind.to_ne_bytes()[..], details])
}

/// An expression with these types.
fn encode_typeof_expression(parts: &[NftDataType]) -> Vec<u8> {
    let (kind, details): (u32, &[u32]) = match parts {
        // `ip daddr`, `ip6 daddr`, `th dport`, `meta l4proto`.
        [NftDataType::Address(IpFamily::V4)] => (EXPR_PAYLOAD, &[12, 12]),
        [NftDataType::Address(IpFamily::V6)] => (EXPR_PAYLOAD, &[13, 9]),
        [NftDataType::Port] => (EXPR_PAYLOAD, &[11, 2]),
        [NftDataType::Protocol] => (EXPR_META, &[16]),
        // `numgen random mod 1`.
        [_] => (EXPR_NUMGEN, &[1, 1, 0]),
        _ => {
            return encode_expr_kind_and_data(
                EXPR_CONCAT,
                &encode_tlv_list(parts.chunks(1).map(encode_typeof_expression)),
            );
        }
    };
    encode_expr_kind_and_data(
        kind,
        &encode_tlv_list(details.iter().map(|it| it.to_ne_bytes())),
    )
}
