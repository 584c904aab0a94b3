//! Encodes a set's user data. The kernel only stores this data, but the `nft` tool needs it to list
//! the set and to load that listing again.
//!
//! For most sets, the numeric ids of the key's and the value's type are enough. Two cases need
//! more:
//!
//! - The key or value is a single link name or number. A *byte order* entry tells `nft` that it is
//!   in the host's byte order.
//! - The key of a map includes a random number, for which `nft` has no type name. A *typeof* entry
//!   describes the types by sample expressions, as in `typeof ip daddr . numgen random mod 1`.
//!
//! The data is built from three nested structures:
//!
//! - A *TLV* entry is a type byte, a length byte and the value.
//! - A *list* is a sequence of TLV entries whose types are their positions: 0, 1 and so on.
//! - An *expression* is a list of two items: its kind, such as `EXPR_PAYLOAD`, and its details. The
//!   details are a list again, such as the header and the field that the expression reads.
//!
//! Source: libnftnl/udata.h, and nft's include/expression.h and include/proto.h for the constants.

use super::{NftDataType, NftSet};
use crate::firewall::accept_rule::IpFamily;
use crate::firewall::uapi::{NFT_META_L4PROTO, NFT_NG_RANDOM};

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

// nft's ids of protocol headers (`PROTO_DESC_*`), and of a field in each.
const PROTO_DESC_TH: u32 = 11;
const PROTO_DESC_IP: u32 = 12;
const PROTO_DESC_IP6: u32 = 13;
const THDR_DPORT: u32 = 2;
const IPHDR_DADDR: u32 = 12;
const IP6HDR_DADDR: u32 = 9;

pub(super) fn encode_byteorder_and_typeof(set: &NftSet) -> Vec<u8> {
    [
        encode_byteorder(set, UDATA_KEY_BYTEORDER, &set.key),
        encode_typeof(set, UDATA_KEY_TYPEOF, &set.key),
        encode_byteorder(set, UDATA_VALUE_BYTEORDER, &set.value),
        encode_typeof(set, UDATA_VALUE_TYPEOF, &set.value),
    ]
    .concat()
}

/// Encodes the entry that marks `parts` as host-endian, or nothing if they need none. A dynamic set
/// needs none, because listings omit its elements.
fn encode_byteorder(set: &NftSet, entry_type: u8, parts: &[NftDataType]) -> Vec<u8> {
    // The pattern matches a key or value of exactly one part, so a concatenation gets no entry.
    let is_host_endian = matches!(parts, [NftDataType::Link | NftDataType::Number]);
    if !is_host_endian || set.is_dynamic {
        return Vec::new();
    }
    encode_tlv(entry_type, &BYTEORDER_HOST_ENDIAN.to_ne_bytes())
}

/// Encodes the `typeof` entry that describes `parts`, or nothing unless the set's key has a random
/// number.
///
/// nft has no type name for a random number, so both the key and the value of such a map are
/// described with expressions.
fn encode_typeof(set: &NftSet, entry_type: u8, parts: &[NftDataType]) -> Vec<u8> {
    if !set.key.contains(&NftDataType::Random) {
        return Vec::new();
    }
    encode_tlv(entry_type, &encode_typeof_expression(parts))
}

/// Encodes an nft expression whose result has the types `parts`. Several parts are joined in a
/// concatenation, as in `ip daddr . th dport`.
fn encode_typeof_expression(parts: &[NftDataType]) -> Vec<u8> {
    if let [part] = parts {
        return encode_typeof_expr_for_one_field(*part);
    }
    let part_expressions = parts.iter().copied().map(encode_typeof_expr_for_one_field);
    encode_expr_kind_and_data(EXPR_CONCAT, &encode_tlv_list(part_expressions))
}

fn encode_typeof_expr_for_one_field(part: NftDataType) -> Vec<u8> {
    // Each sample is a kind of expression with a few numbers, such as a header and one of its
    // fields.
    let expression = |kind: u32, details: &[u32]| {
        let detail_bytes = details.iter().map(|detail| detail.to_ne_bytes());
        encode_expr_kind_and_data(kind, &encode_tlv_list(detail_bytes))
    };
    match part {
        // `ip daddr`
        NftDataType::Address(IpFamily::V4) => {
            expression(EXPR_PAYLOAD, &[PROTO_DESC_IP, IPHDR_DADDR])
        }
        // `ip6 daddr`
        NftDataType::Address(IpFamily::V6) => {
            expression(EXPR_PAYLOAD, &[PROTO_DESC_IP6, IP6HDR_DADDR])
        }
        // `th dport`
        NftDataType::Port => expression(EXPR_PAYLOAD, &[PROTO_DESC_TH, THDR_DPORT]),
        // `meta l4proto`
        NftDataType::Protocol => expression(EXPR_META, &[NFT_META_L4PROTO]),
        // `numgen random mod 1`, for `Random`, the only other type that such a map may have.
        _ => {
            let modulus = 1;
            let offset = 0;
            expression(EXPR_NUMGEN, &[NFT_NG_RANDOM, modulus, offset])
        }
    }
}

fn encode_tlv(entry_type: u8, bytes: &[u8]) -> Vec<u8> {
    [&[entry_type, bytes.len() as u8], bytes].concat()
}

/// Encodes a list of TLV entries, using each entry's position as its type.
fn encode_tlv_list(values: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    (0..).zip(values).flat_map(|(index, value)| encode_tlv(index, value.as_ref())).collect()
}

fn encode_expr_kind_and_data(kind: u32, details: &[u8]) -> Vec<u8> {
    encode_tlv_list([&kind.to_ne_bytes()[..], details])
}
