//! A range of keys.

use crate::RangeRequest;
use crate::state::KeySpan;
use crate::types::prefix_to_range;

/// A range of keys by etcd's rules: see [`RangeRequest::range_end`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRange {
    pub key: Vec<u8>,
    pub end: Vec<u8>,
}

impl KeyRange {
    pub fn new(key: impl Into<Vec<u8>>, end: impl Into<Vec<u8>>) -> Self {
        let key = key.into();
        let end = end.into();
        Self { key, end }
    }

    /// Creates the range of all keys that start with `prefix`. An empty prefix gives all keys.
    pub fn from_prefix(prefix: impl Into<Vec<u8>>) -> Self {
        let (key, end) = prefix_to_range(prefix.into());
        Self { key, end }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        KeySpan::new(&self.key, &self.end).contains(key)
    }

    /// Returns whether this range contains every key of the range from `key` to `end`.
    pub(crate) fn contains_range(&self, key: &[u8], end: &[u8]) -> bool {
        if !self.contains(key) {
            return false;
        }

        // An empty end means a single key, and the end `[0]` means all following keys.
        match (&self.end[..], end) {
            (_, []) | ([0], _) => true,
            ([], _) | (_, [0]) => false,
            (own_end, end) => end <= own_end,
        }
    }

    /// Returns the smallest range that covers all of `ranges`.
    pub(crate) fn smallest_covering(ranges: &[Self]) -> Self {
        let key = ranges.iter().map(|range| range.key.clone()).min();
        let ends = ranges.iter().map(|range| {
            if range.end.is_empty() {
                [&range.key[..], &[0]].concat()
            } else {
                range.end.clone()
            }
        });
        // The end `[0]` is unbounded, so it ranks above every other end.
        let end = ends.max_by_key(|end| (end == &[0], end.clone()));
        Self::new(key.unwrap_or_default(), end.unwrap_or_default())
    }

    /// Builds a request that counts the keys in this range.
    pub(crate) fn count_request(&self) -> RangeRequest {
        RangeRequest {
            count_only: true,
            ..RangeRequest::for_range(self.key.clone(), self.end.clone())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::KeyRange;

    #[test]
    fn a_range_covers_only_what_lies_within_it() {
        let covers = |range: &KeyRange, key: &str, end: &str| {
            range.contains_range(key.as_ref(), end.as_ref())
        };
        let prefix = KeyRange::from_prefix("a/");
        for (key, end) in [("a/", "a0"), ("a/x", ""), ("a/x/", "a/x0")] {
            assert!(covers(&prefix, key, end), "{key}..{end}");
        }
        for (key, end) in [("a", "a0"), ("a0", ""), ("a/x", "b"), ("a/x", "\0")] {
            assert!(!covers(&prefix, key, end), "{key}..{end}");
        }
        assert!(covers(&KeyRange::from_prefix(""), "a", "\0"));
        assert!(covers(&KeyRange::new("a", ""), "a", ""));
        assert!(!covers(&KeyRange::new("a", ""), "a", "b"));
    }

    #[test]
    fn one_range_is_put_around_several() {
        let a = KeyRange::from_prefix("a/");
        let c = KeyRange::new("c", "");
        assert_eq!(
            KeyRange::smallest_covering(&[c, a.clone()]),
            KeyRange::new("a/", "c\0")
        );
        let unbounded = KeyRange::new("b", "\0");
        assert_eq!(
            KeyRange::smallest_covering(&[unbounded, a]),
            KeyRange::new("a/", "\0")
        );
    }
}
