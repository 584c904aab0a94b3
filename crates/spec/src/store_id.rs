//! Which store something belongs to.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::str::FromStr;

use md5::{Digest, Md5};

use crate::{invalid_value_error, serde_as_text};
use netpipe_base::{Error, Result};

/// The start of the alias of every link of netpipe, in any store.
pub const OWNER_MARK_PREFIX: &str = "netpipe:";

/// The name of a store among all that netpipe uses in one host's namespace, eight hex
/// digits: part of the marks in the kernel, so that the links of another state directory
/// are not taken for links that lost their record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct StoreId(u32);

impl StoreId {
    /// One that no other store has, but for one chance in four thousand million.
    pub fn random() -> Self {
        // Its keys are the kernel's random bytes (std::hash::RandomState).
        Self(RandomState::new().hash_one(()) as u32)
    }

    /// The store that the mark of an attachment's link names: `netpipe:ID/OWNER`.
    pub fn from_owner_mark(alias: &str) -> Option<Self> {
        let (id, _) = alias.strip_prefix(OWNER_MARK_PREFIX)?.split_once('/')?;
        id.parse().ok()
    }
}

/// The group that a link is born into which will be marked so, where its MAC cannot tell
/// whose it is: the kernel takes a group with the message that makes a link, and an alias
/// only with another (`rtnl_create_link` in net/core/rtnetlink.c). Its own when it is marked
/// is the default, 0.
pub fn link_creation_group_for_owner_mark(mark: &str) -> u32 {
    let digest = Md5::digest(mark.as_bytes());
    // Above those that people write into /etc/iproute2/group.
    0x8000_0000 | u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]])
}

impl fmt::Display for StoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl FromStr for StoreId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let good = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
        let is_id = text.len() == 8 && text.bytes().all(good);
        let number = is_id.then(|| u32::from_str_radix(text, 16).ok()).flatten();
        let hint = "it has eight hex digits";
        number
            .map(Self)
            .ok_or_else(|| invalid_value_error(text, "the id of a store", hint))
    }
}

serde_as_text!(StoreId);
