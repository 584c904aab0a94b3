//! Encodes a set's user data. The kernel only stores this data, but the `nft` tool needs it to list
//! the set and to load that listing again.
//!
//! Source: libnftnl/udata.h, and nft's include/expression.h and include/proto.h for the constants.

use super::{NftDataType, NftSet};
use crate::firewall::accept_rule::IpFamily;

// The user data types for the byte order and the `typeof` expression of a set's key and value
// (`NFTNL_UDATA_SET_*`).
const UDATA_KEY_BYTEORDER: u8 = 0;
const UDATA_VALUE_BYTEORDER: u8 = 1;
const UDATA_KEY_TYPEOF: u8 = 3;
const UDATA_VALUE_TYPEOF: u8 = 4;

const BYTEORDER_HOST_ENDIAN: u32 = 1;

/// nft's id for a payload expression. The constants below are the ids of other expression kinds.
const EXPR_PAYLOAD: u32 = 7;
const EXPR_META: u32 = 9;
const EXPR_CONCAT: u32 = 13;
const EXPR_NUMGEN: u32 = 23;

pub(super) fn encode_byteorder_and_typeof(set: &NftSet) -> Vec<u8> {
    let mut entries = Vec::new();
    for (parts, byteorder_kind, typeof_kind) in [
        (&set.key, UDATA_KEY_BYTEORDER, UDATA_KEY_TYPEOF),
        (&set.value, UDATA_VALUE_BYTEORDER, UDATA_VALUE_TYPEOF),
    ] {
        let is_host_endian = matches!(parts[..], [NftDataType::Link | NftDataType::Number]);
        if is_host_endian && !set.is_dynamic {
            entries.extend(encode_tlv(
                byteorder_kind,
                &BYTEORDER_HOST_ENDIAN.to_ne_bytes(),
            ));
        }

        // nft has no type name for a random number, so describe such a map with `typeof`
        // expressions.
        if set.key.contains(&NftDataType::Random) {
            entries.extend(encode_tlv(typeof_kind, &encode_typeof_expression(parts)));
        }
    }
    entries
}

fn encode_tlv(kind: u8, bytes: &[u8]) -> Vec<u8> {
    [&[kind, bytes.len() as u8], bytes].concat()
}

/// Encodes a list of TLV entries, using each entry's position as its type.
fn encode_tlv_list(values: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    (0..)
        .zip(values)
        .flat_map(|(index, value)| encode_tlv(index, value.as_ref()))
        .collect()
}

fn encode_expr_kind_and_data(kind: u32, details: &[u8]) -> Vec<u8> {
    encode_tlv_list([&kind.to_ne_bytes()[..], details])
}

/// Encodes an nft expression whose result has the types `parts`.
fn encode_typeof_expression(parts: &[NftDataType]) -> Vec<u8> {
    let (kind, details): (u32, &[u32]) = match parts {
        // These are the expressions `ip daddr`, `ip6 daddr`, `th dport` and `meta l4proto`.
        [NftDataType::Address(IpFamily::V4)] => (EXPR_PAYLOAD, &[12, 12]),
        [NftDataType::Address(IpFamily::V6)] => (EXPR_PAYLOAD, &[13, 9]),
        [NftDataType::Port] => (EXPR_PAYLOAD, &[11, 2]),
        [NftDataType::Protocol] => (EXPR_META, &[16]),
        // This is the expression `numgen random mod 1`.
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
        &encode_tlv_list(details.iter().map(|detail| detail.to_ne_bytes())),
    )
}
