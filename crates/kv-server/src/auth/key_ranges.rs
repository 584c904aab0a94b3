//! The ranges of keys that a user may read or write. The permissions of all roles are merged,
//! because a request may span several of them.

use std::cmp::Ordering;

/// A set of keys, stored as sorted intervals that neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct KeyRangeSet(Vec<Interval>);

/// The keys from the first bound (inclusive) up to the second (exclusive).
type Interval = (KeyBound, KeyBound);

impl KeyRangeSet {
    /// Returns the union of `ranges`, each an etcd `key` and `range_end`.
    pub(super) fn union<'a>(ranges: impl IntoIterator<Item = (&'a [u8], &'a [u8])>) -> Self {
        let mut sorted: Vec<Interval> = ranges
            .into_iter()
            .map(|(key, range_end)| key_range_to_interval(key, range_end))
            .collect();
        sorted.sort_by(|(left_start, _), (right_start, _)| left_start.cmp(right_start));

        let mut merged: Vec<Interval> = Vec::new();
        for (start, end) in sorted {
            match merged.last_mut() {
                Some((_, previous_end)) if start <= *previous_end => {
                    if end > *previous_end {
                        *previous_end = end;
                    }
                }
                _ => merged.push((start, end)),
            }
        }

        Self(merged)
    }

    /// Returns whether every key of the range is in the set. For an empty range, whose end is not
    /// after `key`, returns whether `key` is in the set (etcd: `IntervalTree.Contains`).
    pub(super) fn contains_range(&self, key: &[u8], range_end: &[u8]) -> bool {
        let Self(intervals) = self;
        let (start, end) = key_range_to_interval(key, range_end);

        // Only the last interval that starts at or before `start` can contain the requested range.
        let candidate_count =
            intervals.partition_point(|(candidate_start, _)| *candidate_start <= start);
        let Some((_, candidate_end)) = intervals[..candidate_count].last() else {
            return false;
        };
        start < *candidate_end && end <= *candidate_end
    }
}

/// Returns whether a permission's range is valid: the key is not empty, and `range_end` is empty,
/// `"\0"`, or greater than the key (etcd: `isValidPermissionRange`).
pub(super) fn is_valid_permission_range(key: &[u8], range_end: &[u8]) -> bool {
    !key.is_empty() && (range_end.is_empty() || range_end == [0] || key < range_end)
}

fn key_range_to_interval(key: &[u8], range_end: &[u8]) -> Interval {
    let end = match range_end {
        // A single key ends at the next possible key, which is the same key with a zero byte
        // appended.
        [] => KeyBound([key, &[0]].concat()),
        [0] => KeyBound::INFINITY,
        end => KeyBound(end.to_vec()),
    };
    (KeyBound(key.to_vec()), end)
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct KeyBound(Vec<u8>);

impl KeyBound {
    /// The bound that sorts after every key. It is empty, as in etcd's `BytesAffineComparable`.
    const INFINITY: Self = Self(Vec::new());

    fn is_infinity(&self) -> bool {
        *self == Self::INFINITY
    }
}

impl Ord for KeyBound {
    fn cmp(&self, other: &Self) -> Ordering {
        match (self.is_infinity(), other.is_infinity()) {
            (true, true) => Ordering::Equal,
            (true, false) => Ordering::Greater,
            (false, true) => Ordering::Less,
            (false, false) => self.0.cmp(&other.0),
        }
    }
}

impl PartialOrd for KeyBound {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_range_set(ranges: &[(&str, &str)]) -> KeyRangeSet {
        KeyRangeSet::union(ranges.iter().map(|(key, end)| (key.as_bytes(), end.as_bytes())))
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
        assert!(build_range_set(&[("a", ""), ("a\0", "")]).contains_range(b"a", b"a\0\0"));
    }

    #[test]
    fn an_open_end_sorts_after_every_key() {
        let set = build_range_set(&[("b", "\0"), ("a", "c")]);
        assert!(set.contains_range(b"a", b"\0"));
        assert!(set.contains_range(b"b", b"z"));
        assert!(set.contains_range(&[255; 9], b"\0"));
        assert!(!set.contains_range(b"\0", b"\0"));
        assert!(build_range_set(&[("\0", "\0")]).contains_range(b"\0", b"\0"));
    }

    #[test]
    fn an_empty_range_is_contained_if_its_start_is() {
        let set = build_range_set(&[("b", "d"), ("k", "")]);
        assert!(
            set.contains_range(b"b", b"a")
                && set.contains_range(b"c", b"c")
                && set.contains_range(b"k", b"a")
        );
        assert!(!set.contains_range(b"d", b"a") && !set.contains_range(b"a", b"a"));
    }

    #[test]
    fn an_empty_set_contains_no_range() {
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
