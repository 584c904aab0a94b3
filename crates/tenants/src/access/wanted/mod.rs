//! The table that enforces a tenant's access lists in its router, as a pure function of the records.
//!
//! docs/design/access.md has the reasons.

mod crossing;
mod frame;
mod lan;
mod learnt;
mod lists;
mod members;
mod notes;
mod whole;

pub use frame::{bare_size, frame, frame_sets, layout};
pub use lan::{LOOPBACK, Lan, PRIVATE};
pub use learnt::{LEARNT_FOR, Learnt, Told, learnt_set};
pub use lists::{add_lists, chains_of, keep_copies, list_keys};
pub use members::{Holder, Holding, index_key, stale};
pub use notes::{Denied, MOST_NOTED, NOTED_AT_ONCE, NOTED_FOR, Noted, noted_sets};
pub use whole::{Facts, describe, has_lists};

use sha2::{Digest as _, Sha256};

use netpipe_sys::firewall::{End, Family, Field, Set, Term, Type, Value, Verdict};

pub const TABLE: &str = "netpipe-access";

/// One of the two lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    In,
    Out,
}

impl Direction {
    const BOTH: [Self; 2] = [Self::In, Self::Out];

    pub fn word(self) -> &'static str {
        match self {
            Self::In => "in",
            Self::Out => "out",
        }
    }

    /// The end of a connection that has this list.
    fn guarded(self) -> End {
        match self {
            Self::In => End::Destination,
            Self::Out => End::Source,
        }
    }
}

/// A name as part of a key. Every host and command computes the same, so no name has to be given a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Digest([u32; 2]);

impl Digest {
    fn of(name: &str) -> Self {
        let hash = Sha256::digest(name);
        let word =
            |at: usize| u32::from_be_bytes([hash[at], hash[at + 1], hash[at + 2], hash[at + 3]]);
        Self([word(0), word(4)])
    }

    fn values(self) -> [Value; 2] {
        self.0.map(Value::Number)
    }

    /// A key that begins with the digest.
    fn key(self, rest: &[Field]) -> Vec<Field> {
        [&self.0.map(Field::Number)[..], rest].concat()
    }
}

/// The map from a guarded address to its chain.
fn list_map(direction: Direction, family: Family) -> Set {
    let name = Set::name_for(&format!("lists-{}", direction.word()), family);
    Set::new(name, &[Type::Address(family)], &[Type::Verdict])
}

/// The chain for an address or a subnet. nft reads no colon in a name.
fn chain_name(direction: Direction, guarded: impl std::fmt::Display) -> String {
    format!("{}-{guarded}", direction.word()).replace(':', "_")
}

fn goto(chain: String) -> Term {
    Term::Verdict(Verdict::Goto(chain))
}

/// Matches a segment of TCP with SYN and without ACK.
fn first_syn() -> [Term; 2] {
    [
        Term::Protocol(libc::IPPROTO_TCP as u8),
        Term::Bits(13, vec![0x12], vec![0x02]),
    ]
}

/// The protocol of pings and errors.
fn icmp(family: Family) -> u8 {
    match family {
        Family::V4 => libc::IPPROTO_ICMP as u8,
        Family::V6 => libc::IPPROTO_ICMPV6 as u8,
    }
}

#[cfg(test)]
mod tests;
