//! A map with a maximum size, which evicts the least recently written entry.

use std::collections::BTreeMap;

#[derive(Debug, Clone)]
pub struct BoundedMap<K, V> {
    /// Each value with the sequence number of its last write.
    entries: BTreeMap<K, (u64, V)>,
    /// The keys by sequence number, so the oldest key comes first.
    by_age: BTreeMap<u64, K>,
}

impl<K, V> Default for BoundedMap<K, V> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), by_age: BTreeMap::new() }
    }
}

impl<K: Ord + Clone, V> BoundedMap<K, V> {
    /// Inserts or replaces an entry. If the map then exceeds `capacity`, evicts the oldest entry
    /// and returns its key.
    pub fn insert(&mut self, key: K, value: V, capacity: usize) -> Option<K> {
        self.remove(&key);
        let sequence = self.by_age.last_key_value().map_or(0, |(last, _)| last + 1);
        self.by_age.insert(sequence, key.clone());
        self.entries.insert(key, (sequence, value));

        if self.entries.len() <= capacity {
            return None;
        }
        let oldest = self.oldest_key()?.clone();
        self.remove(&oldest);
        Some(oldest)
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        self.entries.get(key).map(|(_, value)| value)
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn oldest_key(&self) -> Option<&K> {
        self.by_age.values().next()
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        let (sequence, value) = self.entries.remove(key)?;
        self.by_age.remove(&sequence);
        Some(value)
    }

    /// Returns the keys in sorted order, starting at `first`.
    pub fn keys_from(&self, first: K) -> impl Iterator<Item = &K> {
        self.entries.range(first..).map(|(key, _)| key)
    }

    /// Returns the entries, most recently written first.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let keys = self.by_age.values().rev();
        keys.filter_map(|key| Some((key, self.get(key)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entry_that_was_written_longest_ago_goes() {
        let mut map = BoundedMap::default();
        let evicted = ["a", "b", "a", "c", "d"].map(|key| map.insert(key, (), 2));
        assert_eq!(evicted, [None, None, None, Some("b"), Some("a")]);
    }
}
