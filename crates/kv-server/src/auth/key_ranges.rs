//! The ranges of keys that a user may read or write: all permissions of all roles, merged.

use std::cmp::Ordering;

/// The start or end of a key range. An empty bound means unbounded and sorts after every key, as in
/// etcd's `BytesAffineComparable`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct KeyBound(Vec<u8>);

impl KeyBound {
    fn compare(&self, other: &[u8]) -> Ordering {
        compare_bounds_empty_as_infinity(&self.0, other)
    }
}

fn compare_bounds_empty_as_infinity(left: &[u8], right: &[u8]) -> Ordering {
    match (left.is_empty(), right.is_empty()) {
        (true, true) => Ordering::Equal,
        (true, false) => Ordering::Greater,
        (false, true) => Ordering::Less,
        (false, false) => left.cmp(right),
    }
}

/// Converts etcd's `key` and `range_end` to a half-open interval. An empty end in the result means
/// unbounded.
fn key_range_to_interval(key: &[u8], range_end: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let end = match range_end {
        // A single key ends at the next possible key.
        [] => [key, &[0]].concat(),
        // A zero byte means all keys from `key` on.
        [0] => Vec::new(),
        end => end.to_vec(),
    };
    (key.to_vec(), end)
}

/// Returns whether a permission's range is valid: the key is not empty, and the end is absent,
/// open, or greater than the key (etcd: `isValidPermissionRange`).
pub(super) fn is_valid_permission_range(key: &[u8], range_end: &[u8]) -> bool {
    !key.is_empty() && (range_end.is_empty() || range_end == [0] || key < range_end)
}

/// A set of keys, stored as sorted ranges that neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct KeyRangeSet(Vec<(KeyBound, KeyBound)>);

impl KeyRangeSet {
    /// Returns the union of `ranges`, each an etcd `key` and `range_end`.
    pub(super) fn union<'a>(ranges: impl IntoIterator<Item = (&'a [u8], &'a [u8])>) -> Self {
        let mut sorted: Vec<_> = ranges
            .into_iter()
            .map(|(key, end)| key_range_to_interval(key, end))
            .collect();
        sorted.sort_by(|(left, _), (right, _)| compare_bounds_empty_as_infinity(left, right));

        let mut merged: Vec<(KeyBound, KeyBound)> = Vec::new();
        for (begin, end) in sorted {
            match merged.last_mut() {
                // The range overlaps or touches the previous range, so extend the previous range.
                Some((_, last_end)) if last_end.compare(&begin).is_ge() => {
                    if last_end.compare(&end).is_lt() {
                        *last_end = KeyBound(end);
                    }
                }
                _ => merged.push((KeyBound(begin), KeyBound(end))),
            }
        }

        Self(merged)
    }

    /// Returns whether every key of the range is in the set. For an empty range, whose end is not
    /// after `key`, returns whether `key` is in the set (etcd: `IntervalTree.Contains`).
    pub(super) fn contains_range(&self, key: &[u8], range_end: &[u8]) -> bool {
        let Self(ranges) = self;
        let (begin, end) = key_range_to_interval(key, range_end);

        // Only the last range that starts at or before `begin` can contain the requested range.
        let candidate_count = ranges.partition_point(|(start, _)| start.compare(&begin).is_le());
        let Some((_, set_end)) = ranges[..candidate_count].last() else {
            return false;
        };
        set_end.compare(&begin).is_gt() && set_end.compare(&end).is_ge()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_range_set(ranges: &[(&str, &str)]) -> KeyRangeSet {
        KeyRangeSet::union(
            ranges
                .iter()
                .map(|(key, end)| (key.as_bytes(), end.as_bytes())),
        )
    }

    #[test]
    fn ranges_that_touch_or_overlap_are_one() {
        let set = build_range_set(&[("m", "n"), ("a", "c"), ("c", "e"), ("d", "g")]);
        assert_eq!(set, build_range_set(&[("a", "g"), ("m", "n")]));
        assert!(set.contains_range(b"a", b"g"));
        assert!(!set.contains_range(b"a", b"n"));
        assert!(!set.contains_range(b"a", b"\0"));
        assert!(set.contains_range(b"m", b""));
        assert!(!set.contains_range(b"n", b""));
        assert!(!set.contains_range(b"f", b"m"));
    }

    #[test]
    fn a_key_is_the_range_up_to_the_next_key() {
        let set = build_range_set(&[("a", ""), ("b", "")]);
        assert!(set.contains_range(b"a", b"") && set.contains_range(b"b", b""));
        assert!(set.contains_range(b"a", b"a\0"));
        assert!(!set.contains_range(b"a", b"b"));
        assert!(!set.contains_range(b"a\0", b""));
        assert!(!set.contains_range(b"aa", b""));
        // Two adjacent keys merge into one range.
        assert!(build_range_set(&[("a", ""), ("a\0", "")]).contains_range(b"a", b"a\0\0"));
    }

    #[test]
    fn an_open_end_is_behind_every_key() {
        let set = build_range_set(&[("b", "\0"), ("a", "c")]);
        assert!(set.contains_range(b"a", b"\0"));
        assert!(set.contains_range(b"b", b"z"));
        assert!(set.contains_range(&[255; 9], b"\0"));
        assert!(!set.contains_range(b"\0", b"\0"));
        assert!(build_range_set(&[("\0", "\0")]).contains_range(b"\0", b"\0"));
    }

    #[test]
    fn a_range_of_no_keys_is_where_it_begins() {
        let set = build_range_set(&[("b", "d"), ("k", "")]);
        assert!(
            set.contains_range(b"b", b"a")
                && set.contains_range(b"c", b"c")
                && set.contains_range(b"k", b"a")
        );
        assert!(!set.contains_range(b"d", b"a") && !set.contains_range(b"a", b"a"));
    }

    #[test]
    fn nothing_is_in_nothing() {
        assert!(!build_range_set(&[]).contains_range(b"a", b""));
        assert!(!build_range_set(&[]).contains_range(b"a", b"a"));
    }

    #[test]
    fn only_ranges_that_can_hold_a_key_are_valid() {
        assert!(
            is_valid_permission_range(b"a", b"")
                && is_valid_permission_range(b"a", b"b")
                && is_valid_permission_range(b"a", b"\0")
        );
        assert!(
            !is_valid_permission_range(b"", b"")
                && !is_valid_permission_range(b"", b"b")
                && !is_valid_permission_range(b"", b"\0")
        );
        assert!(!is_valid_permission_range(b"b", b"a") && !is_valid_permission_range(b"a", b"a"));
    }
}
