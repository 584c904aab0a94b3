//! A range of keys in the key-value store, in etcd's notation.

use crate::RangeRequest;
use crate::state::KeySpan;
use crate::types::prefix_to_range;

const UNBOUNDED_END: &[u8] = &[0];

/// The keys from `key` up to, but not including, `end`. As in etcd, an empty `end` means only `key`,
/// and a zero byte means all keys from `key` on.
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

    pub fn contains_range(&self, key: &[u8], end: &[u8]) -> bool {
        if !self.contains(key) {
            return false;
        }

        let is_single_key = end.is_empty();
        if is_single_key || self.end == UNBOUNDED_END {
            return true;
        }
        // A single key cannot contain a range, and a bounded range cannot contain an endless one.
        if self.end.is_empty() || end == UNBOUNDED_END {
            return false;
        }
        end <= self.end.as_slice()
    }

    pub(crate) fn smallest_covering(ranges: &[Self]) -> Self {
        let key = ranges.iter().map(|range| range.key.clone()).min();
        let ends: Vec<_> = ranges.iter().map(Self::explicit_end).collect();
        let end = if ends.iter().any(|end| end == UNBOUNDED_END) {
            UNBOUNDED_END.to_vec()
        } else {
            ends.into_iter().max().unwrap_or_default()
        };
        Self::new(key.unwrap_or_default(), end)
    }

    /// Returns `end`, or for a single key the next possible key.
    fn explicit_end(&self) -> Vec<u8> {
        if self.end.is_empty() { [&self.key[..], &[0]].concat() } else { self.end.clone() }
    }

    pub(crate) fn build_key_count_request(&self) -> RangeRequest {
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
        // This range ends at `a0`, because `0` is the character after `/`.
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
    fn the_smallest_covering_range_spans_all_ranges() {
        let a = KeyRange::from_prefix("a/");
        let c = KeyRange::new("c", "");
        assert_eq!(KeyRange::smallest_covering(&[c, a.clone()]), KeyRange::new("a/", "c\0"));
        let unbounded = KeyRange::new("b", "\0");
        assert_eq!(KeyRange::smallest_covering(&[unbounded, a]), KeyRange::new("a/", "\0"));
    }
}
