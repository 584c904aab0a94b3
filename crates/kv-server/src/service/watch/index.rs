//! Which watchers a changed key concerns.

use std::collections::{BTreeMap, HashMap};

use netpipe_store::prefix_range_end;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum WatchedKeyRange {
    Key(Vec<u8>),
    Prefix(Vec<u8>),
    /// From the first to before the second; without a second, to the end.
    Range(Vec<u8>, Option<Vec<u8>>),
}

impl WatchedKeyRange {
    /// The span of a request for a watch; `None` if it holds no key (etcd: an empty key is the
    /// first there can be, a range end of `\0` is the end of all keys).
    pub fn new(mut key: Vec<u8>, range_end: Vec<u8>) -> Option<Self> {
        if key.is_empty() {
            key = vec![0];
        }
        match range_end.as_slice() {
            [] => Some(Self::Key(key)),
            [0] => Some(Self::Range(key, None)),
            end if key.as_slice() >= end => None,
            end if prefix_range_end(&key) == end => Some(Self::Prefix(key)),
            _ => Some(Self::Range(key, Some(range_end))),
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(only) => only == key,
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Range(first, end) => {
                first.as_slice() <= key && end.as_ref().is_none_or(|end| key < end.as_slice())
            }
        }
    }

    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Key(key) | Self::Prefix(key) => key.len(),
            Self::Range(first, end) => first.len() + end.as_ref().map_or(0, Vec::len),
        }
    }
}

/// The first key of a range, and its end; none for all that follow.
type KeyRangeBounds = (Vec<u8>, Option<Vec<u8>>);

/// Watchers by span. The cost of finding those of a key does not depend on the number of others,
/// unless they watch ranges that are not prefixes.
pub struct WatcherIndex<Id, Watcher> {
    keys: HashMap<Vec<u8>, HashMap<Id, Watcher>>,
    /// By length, for a key has as many prefixes as there are lengths.
    prefixes: BTreeMap<usize, HashMap<Vec<u8>, HashMap<Id, Watcher>>>,
    ranges: BTreeMap<KeyRangeBounds, HashMap<Id, Watcher>>,
}

impl<Id: std::hash::Hash + Eq, Watcher> WatcherIndex<Id, Watcher> {
    pub fn new() -> Self {
        Self {
            keys: HashMap::new(),
            prefixes: BTreeMap::new(),
            ranges: BTreeMap::new(),
        }
    }

    pub fn insert(&mut self, span: &WatchedKeyRange, id: Id, watcher: Watcher) {
        match span.clone() {
            WatchedKeyRange::Key(key) => self.keys.entry(key).or_default(),
            WatchedKeyRange::Prefix(prefix) => {
                let same = self.prefixes.entry(prefix.len()).or_default();
                same.entry(prefix).or_default()
            }
            WatchedKeyRange::Range(first, end) => self.ranges.entry((first, end)).or_default(),
        }
        .insert(id, watcher);
    }

    pub fn remove(&mut self, span: &WatchedKeyRange, id: &Id) {
        match span {
            WatchedKeyRange::Key(key) => remove_watcher_from_map(&mut self.keys, key, id),
            WatchedKeyRange::Prefix(prefix) => {
                if let Some(same) = self.prefixes.get_mut(&prefix.len()) {
                    remove_watcher_from_map(same, prefix, id);
                    if same.is_empty() {
                        self.prefixes.remove(&prefix.len());
                    }
                }
            }
            WatchedKeyRange::Range(first, end) => {
                let place = (first.clone(), end.clone());
                if let Some(watchers) = self.ranges.get_mut(&place) {
                    watchers.remove(id);
                    if watchers.is_empty() {
                        self.ranges.remove(&place);
                    }
                }
            }
        }
    }

    pub fn for_each_watcher_of_key<'a>(
        &'a self,
        key: &[u8],
        mut found: impl FnMut(&Id, &'a Watcher),
    ) {
        let mut each = |watchers: &'a HashMap<Id, Watcher>| {
            watchers.iter().for_each(|(id, watcher)| found(id, watcher));
        };
        if let Some(watchers) = self.keys.get(key) {
            each(watchers);
        }
        for (length, same) in self.prefixes.range(..=key.len()) {
            if let Some(watchers) = key.get(..*length).and_then(|prefix| same.get(prefix)) {
                each(watchers);
            }
        }
        for ((first, end), watchers) in &self.ranges {
            if first.as_slice() > key {
                break;
            }
            if end.as_ref().is_none_or(|end| key < end.as_slice()) {
                each(watchers);
            }
        }
    }
}

fn remove_watcher_from_map<Id: std::hash::Hash + Eq, Watcher>(
    from: &mut HashMap<Vec<u8>, HashMap<Id, Watcher>>,
    place: &[u8],
    id: &Id,
) {
    if let Some(watchers) = from.get_mut(place) {
        watchers.remove(id);
        if watchers.is_empty() {
            from.remove(place);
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
    fn spans_are_those_of_etcd() {
        assert_eq!(
            build_key_range("a", ""),
            Some(WatchedKeyRange::Key("a".into()))
        );
        assert_eq!(build_key_range("", ""), Some(WatchedKeyRange::Key(vec![0])));
        assert_eq!(
            build_key_range("a", "b"),
            Some(WatchedKeyRange::Prefix("a".into()))
        );
        assert_eq!(
            build_key_range("a", "c"),
            Some(WatchedKeyRange::Range("a".into(), Some("c".into())))
        );
        assert_eq!(
            build_key_range("a", "\0"),
            Some(WatchedKeyRange::Range("a".into(), None))
        );
        assert_eq!(
            build_key_range("", "\0"),
            Some(WatchedKeyRange::Range(vec![0], None))
        );
        assert_eq!(build_key_range("b", "b"), None);
        assert_eq!(build_key_range("b", "a"), None);
    }

    #[test]
    fn a_key_concerns_those_whose_span_has_it_and_no_other() {
        let spans = [
            ("a", ""),
            ("a", "b"),
            ("ab", "ac"),
            ("", "\0"),
            ("aa", "b"),
            ("b", "d"),
            ("b", ""),
        ];
        let mut index = WatcherIndex::new();
        for (id, (key, end)) in spans.iter().enumerate() {
            index.insert(&build_key_range(key, end).unwrap(), id, ());
        }
        for key in ["a", "aa", "ab", "abc", "b", "c", "d", "\0"] {
            let mut found = Vec::new();
            index.for_each_watcher_of_key(key.as_bytes(), |id, ()| found.push(*id));
            found.sort_unstable();
            let expected: Vec<_> = (0..spans.len())
                .filter(|id| {
                    build_key_range(spans[*id].0, spans[*id].1)
                        .unwrap()
                        .contains(key.as_bytes())
                })
                .collect();
            assert_eq!(found, expected, "{key}");
        }
        for (id, (key, end)) in spans.iter().enumerate() {
            index.remove(&build_key_range(key, end).unwrap(), &id);
        }
        assert!(index.keys.is_empty() && index.prefixes.is_empty() && index.ranges.is_empty());
    }
}
