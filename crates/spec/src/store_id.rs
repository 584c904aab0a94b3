//! Lets netpipe tell which store a link in the kernel belongs to.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::str::FromStr;

use md5::{Digest, Md5};

use crate::{invalid_value_error, serde_as_text};
use netpipe_base::{Error, Result};

/// The prefix of the interface alias that marks a link as netpipe's, whichever store the link
/// belongs to.
pub const OWNER_MARK_PREFIX: &str = "netpipe:";

/// The ID of a record store, written as eight hex digits. Several stores (state directories) may be
/// in use in one host namespace. The alias that marks a link as netpipe's includes this ID, so that
/// another store's link is not mistaken for a link that lost its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct StoreId(u32);

impl StoreId {
    /// Generates a random ID. Two IDs collide with a probability of about one in four billion.
    pub fn random() -> Self {
        // `RandomState` is seeded with random bytes from the kernel, so the hash is random.
        Self(RandomState::new().hash_one(()) as u32)
    }

    /// Extracts the store ID from a link's alias of the form `netpipe:<ID>/<OWNER>`. Returns `None`
    /// if the alias has any other form.
    pub fn from_owner_mark(alias: &str) -> Option<Self> {
        let (id, _) = alias.strip_prefix(OWNER_MARK_PREFIX)?.split_once('/')?;
        id.parse().ok()
    }
}

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl FromStr for StoreId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let is_lower_hex = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
        let invalid = || invalid_value_error(text, "the id of a store", "it has eight hex digits");

        if text.len() != 8 || !text.bytes().all(is_lower_hex) {
            return Err(invalid());
        }
        u32::from_str_radix(text, 16).map(Self).map_err(|_| invalid())
    }
}

serde_as_text!(StoreId);

/// Returns the interface group by which netpipe recognises a new link until the link has the alias
/// `mark`. The group's number is derived from `mark`.
///
/// The kernel accepts a group in the message that creates a link, but an alias only in a later
/// message (`rtnl_create_link` in net/core/rtnetlink.c). In between, only the group shows who
/// created the link, unless netpipe can recognise it by its MAC. When netpipe sets the alias, it
/// also resets the group to the default, 0.
pub fn link_creation_group_for_owner_mark(mark: &str) -> u32 {
    let digest = Md5::digest(mark.as_bytes());
    // Set the top bit to stay above the group numbers that people define in /etc/iproute2/group.
    0x8000_0000 | u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]])
}
