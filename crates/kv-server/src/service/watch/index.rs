//! An index that finds the watchers of a changed key.
//!
//! Every write consults the index, and there may be thousands of watchers. Most want either a
//! single key or a prefix, and both can be found by hashing.

use std::collections::{BTreeMap, HashMap};

use netpipe_store::prefix_range_end;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum WatchedKeyRange {
    Key(Vec<u8>),
    Prefix(Vec<u8>),
    /// The keys from a start (inclusive) to an end (exclusive); unbounded if the end is `None`.
    Range(Vec<u8>, Option<Vec<u8>>),
}

impl WatchedKeyRange {
    /// Converts a watch request's `key` and `range_end`. Returns `None` if the range is empty. As
    /// in etcd, an empty key means the lowest key, and a range end of `\0` means unbounded.
    pub fn new(mut key: Vec<u8>, range_end: Vec<u8>) -> Option<Self> {
        if key.is_empty() {
            key = vec![0];
        }
        match range_end.as_slice() {
            [] => Some(Self::Key(key)),
            [0] => Some(Self::Range(key, None)),
            end if key.as_slice() >= end => None,
            // etcd's API has no notion of a prefix. A client asks for `app/` as the range from
            // `app/` up to `app0`.
            end if prefix_range_end(&key) == end => Some(Self::Prefix(key)),
            _ => Some(Self::Range(key, Some(range_end))),
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(watched_key) => watched_key == key,
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Range(start, end) => {
                start.as_slice() <= key && end.as_ref().is_none_or(|end| key < end.as_slice())
            }
        }
    }

    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Key(key) | Self::Prefix(key) => key.len(),
            Self::Range(start, end) => start.len() + end.as_ref().map_or(0, Vec::len),
        }
    }
}

/// The start of a range, and its exclusive end, or `None` if unbounded.
type KeyRangeBounds = (Vec<u8>, Option<Vec<u8>>);

type WatchersByKey<Id, Watcher> = HashMap<Vec<u8>, HashMap<Id, Watcher>>;

/// Watchers, indexed by key range. A lookup costs one hash lookup for the key and one for each
/// prefix length in use. Only ranges that are neither a key nor a prefix are scanned.
pub struct WatcherIndex<Id, Watcher> {
    keys: WatchersByKey<Id, Watcher>,
    /// Prefix watchers by prefix length, so that a lookup checks one prefix of the key for each
    /// length in use.
    prefixes: BTreeMap<usize, WatchersByKey<Id, Watcher>>,
    ranges: BTreeMap<KeyRangeBounds, HashMap<Id, Watcher>>,
}

impl<Id: std::hash::Hash + Eq, Watcher> WatcherIndex<Id, Watcher> {
    pub fn new() -> Self {
        Self { keys: HashMap::new(), prefixes: BTreeMap::new(), ranges: BTreeMap::new() }
    }

    pub fn insert(&mut self, key_range: &WatchedKeyRange, id: Id, watcher: Watcher) {
        let watchers = match key_range.clone() {
            WatchedKeyRange::Key(key) => self.keys.entry(key).or_default(),
            WatchedKeyRange::Prefix(prefix) => {
                let same_length = self.prefixes.entry(prefix.len()).or_default();
                same_length.entry(prefix).or_default()
            }
            WatchedKeyRange::Range(start, end) => self.ranges.entry((start, end)).or_default(),
        };
        watchers.insert(id, watcher);
    }

    pub fn remove(&mut self, key_range: &WatchedKeyRange, id: &Id) {
        match key_range {
            WatchedKeyRange::Key(key) => remove_watcher_from_map(&mut self.keys, key, id),
            WatchedKeyRange::Prefix(prefix) => self.remove_prefix_watcher(prefix, id),
            WatchedKeyRange::Range(start, end) => {
                self.remove_range_watcher(&(start.clone(), end.clone()), id);
            }
        }
    }

    fn remove_prefix_watcher(&mut self, prefix: &[u8], id: &Id) {
        let Some(same_length) = self.prefixes.get_mut(&prefix.len()) else {
            return;
        };
        remove_watcher_from_map(same_length, prefix, id);
        if same_length.is_empty() {
            self.prefixes.remove(&prefix.len());
        }
    }

    fn remove_range_watcher(&mut self, bounds: &KeyRangeBounds, id: &Id) {
        let Some(watchers) = self.ranges.get_mut(bounds) else {
            return;
        };
        watchers.remove(id);
        if watchers.is_empty() {
            self.ranges.remove(bounds);
        }
    }

    pub fn for_each_watcher_of_key<'a>(
        &'a self,
        key: &[u8],
        mut visit: impl FnMut(&Id, &'a Watcher),
    ) {
        let mut visit_all = |watchers: &'a HashMap<Id, Watcher>| {
            for (id, watcher) in watchers {
                visit(id, watcher);
            }
        };

        if let Some(watchers) = self.keys.get(key) {
            visit_all(watchers);
        }

        for (length, same_length) in self.prefixes.range(..=key.len()) {
            if let Some(watchers) = same_length.get(&key[..*length]) {
                visit_all(watchers);
            }
        }

        for ((start, end), watchers) in &self.ranges {
            // The ranges are sorted by their start, so none of the remaining ones can contain the
            // key.
            if start.as_slice() > key {
                break;
            }
            if end.as_ref().is_none_or(|end| key < end.as_slice()) {
                visit_all(watchers);
            }
        }
    }
}

fn remove_watcher_from_map<Id: std::hash::Hash + Eq, Watcher>(
    watchers_by_key: &mut WatchersByKey<Id, Watcher>,
    key: &[u8],
    id: &Id,
) {
    if let Some(watchers) = watchers_by_key.get_mut(key) {
        watchers.remove(id);
        if watchers.is_empty() {
            watchers_by_key.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_key_range(key: &str, end: &str) -> Option<WatchedKeyRange> {
        WatchedKeyRange::new(key.into(), end.into())
    }

    #[test]
    fn key_and_range_end_are_read_as_in_etcd() {
        assert_eq!(build_key_range("a", ""), Some(WatchedKeyRange::Key("a".into())));
        assert_eq!(build_key_range("", ""), Some(WatchedKeyRange::Key(vec![0])));
        assert_eq!(build_key_range("a", "b"), Some(WatchedKeyRange::Prefix("a".into())));
        assert_eq!(
            build_key_range("a", "c"),
            Some(WatchedKeyRange::Range("a".into(), Some("c".into())))
        );
        assert_eq!(build_key_range("a", "\0"), Some(WatchedKeyRange::Range("a".into(), None)));
        assert_eq!(build_key_range("", "\0"), Some(WatchedKeyRange::Range(vec![0], None)));
        assert_eq!(build_key_range("b", "b"), None);
        assert_eq!(build_key_range("b", "a"), None);
    }

    #[test]
    fn a_lookup_finds_exactly_the_ranges_that_contain_the_key() {
        let ranges =
            [("a", ""), ("a", "b"), ("ab", "ac"), ("", "\0"), ("aa", "b"), ("b", "d"), ("b", "")];
        let mut index = WatcherIndex::new();
        for (id, (key, end)) in ranges.iter().enumerate() {
            index.insert(&build_key_range(key, end).unwrap(), id, ());
        }

        for key in ["a", "aa", "ab", "abc", "b", "c", "d", "\0"] {
            let mut matched = Vec::new();
            index.for_each_watcher_of_key(key.as_bytes(), |id, ()| matched.push(*id));
            matched.sort_unstable();
            let expected: Vec<_> = (0..ranges.len())
                .filter(|id| {
                    let (start, end) = ranges[*id];
                    build_key_range(start, end).unwrap().contains(key.as_bytes())
                })
                .collect();
            assert_eq!(matched, expected, "{key}");
        }

        for (id, (key, end)) in ranges.iter().enumerate() {
            index.remove(&build_key_range(key, end).unwrap(), &id);
        }
        assert!(index.keys.is_empty() && index.prefixes.is_empty() && index.ranges.is_empty());
    }
}
