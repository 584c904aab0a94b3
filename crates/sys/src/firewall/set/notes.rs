//! The notes with a set that the kernel only keeps, and that nft needs to list the set and to load that listing.
//!
//! Source: libnftnl/udata.h; nft's include/expression.h and include/proto.h for the numbers.

use super::{Set, Type};
use crate::firewall::rule::Family;

/// `NFTNL_UDATA_SET_*BYTEORDER` and `NFTNL_UDATA_SET_*_TYPEOF`, for the key and for the value.
const BYTE_ORDER: [u8; 2] = [0, 1];
const TYPEOF: [u8; 2] = [3, 4];

const HOST_ORDER: u32 = 1;

/// The kinds of nft's expressions.
const PAYLOAD: u32 = 7;
const META: u32 = 9;
const CONCATENATION: u32 = 13;
const NUMGEN: u32 = 23;

pub(super) fn of(set: &Set) -> Vec<u8> {
    let mut notes = Vec::new();
    for (nth, parts) in [&set.key, &set.value].into_iter().enumerate() {
        if matches!(parts[..], [Type::Link | Type::Number]) && !set.is_dynamic {
            notes.extend(note(BYTE_ORDER[nth], &HOST_ORDER.to_ne_bytes()));
        }
        // A random number has no type that nft could name, so such a map is described by expressions.
        if set.key.contains(&Type::Random) {
            notes.extend(note(TYPEOF[nth], &example(parts)));
        }
    }
    notes
}

fn note(kind: u8, bytes: &[u8]) -> Vec<u8> {
    [&[kind, bytes.len() as u8], bytes].concat()
}

/// A list of notes, whose kinds are their positions.
fn list(all: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let notes = (0..).zip(all).map(|(nth, one)| note(nth, one.as_ref()));
    notes.flatten().collect()
}

fn expression(kind: u32, details: &[u8]) -> Vec<u8> {
    list([&kind.to_ne_bytes()[..], details])
}

/// An expression with these types.
fn example(parts: &[Type]) -> Vec<u8> {
    let (kind, details): (u32, &[u32]) = match parts {
        // `ip daddr`, `ip6 daddr`, `th dport`, `meta l4proto`.
        [Type::Address(Family::V4)] => (PAYLOAD, &[12, 12]),
        [Type::Address(Family::V6)] => (PAYLOAD, &[13, 9]),
        [Type::Port] => (PAYLOAD, &[11, 2]),
        [Type::Protocol] => (META, &[16]),
        // `numgen random mod 1`.
        [_] => (NUMGEN, &[1, 1, 0]),
        _ => return expression(CONCATENATION, &list(parts.chunks(1).map(example))),
    };
    expression(kind, &list(details.iter().map(|it| it.to_ne_bytes())))
}
