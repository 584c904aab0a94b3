//! etcd's rules for interpreting `range_end`.

use std::ops::Bound;

/// The bounds of a range of rows, in the form that redb accepts.
pub(super) type KeyBounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// The set of keys described by etcd's `key` and `range_end`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeySpan<'a> {
    Point(&'a [u8]),
    /// All keys that are greater than or equal to the given key.
    From(&'a [u8]),
    /// The keys from the first (inclusive) to the second (exclusive).
    Between(&'a [u8], &'a [u8]),
}

impl<'a> KeySpan<'a> {
    /// Interprets `range_end`: empty means one key, and `\0` means unbounded.
    pub(crate) fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        match range_end {
            [] => Self::Point(key),
            [0] => Self::From(key),
            end => Self::Between(key, end),
        }
    }

    pub(crate) fn contains(&self, candidate: &[u8]) -> bool {
        match self {
            Self::Point(key) => candidate == *key,
            Self::From(key) => candidate >= *key,
            Self::Between(key, end) => candidate >= *key && candidate < *end,
        }
    }

    /// Returns the bounds for a table sorted by key, or `None` if the range is empty.
    pub(super) fn bounds(self) -> Option<KeyBounds<'a>> {
        match self {
            Self::Point(key) => Some((Bound::Included(key), Bound::Included(key))),
            Self::From(key) => Some((Bound::Included(key), Bound::Unbounded)),
            // redb, like `BTreeMap`, does not accept a start after the end.
            Self::Between(key, end) if key >= end => None,
            Self::Between(key, end) => Some((Bound::Included(key), Bound::Excluded(end))),
        }
    }
}
