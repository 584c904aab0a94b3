//! A map that drops the entries which were written longest ago.

use std::collections::BTreeMap;

#[derive(Debug)]
pub struct BoundedMap<K, V> {
    entries: BTreeMap<K, (u64, V)>,
    by_age: BTreeMap<u64, K>,
}

impl<K, V> Default for BoundedMap<K, V> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            by_age: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Clone, V> BoundedMap<K, V> {
    /// Writes an entry, and returns the key that had to go to keep `most` entries.
    pub fn insert(&mut self, key: K, value: V, most: usize) -> Option<K> {
        self.remove(&key);
        let turn = self.by_age.last_key_value().map_or(0, |(last, _)| last + 1);
        self.by_age.insert(turn, key.clone());
        self.entries.insert(key, (turn, value));
        let oldest = self.by_age.first_key_value();
        let oldest = oldest.filter(|_| self.entries.len() > most)?.1.clone();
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
        let (turn, value) = self.entries.remove(key)?;
        self.by_age.remove(&turn);
        Some(value)
    }

    /// The keys in their order, beginning with this one.
    pub fn keys_from(&self, first: K) -> impl Iterator<Item = &K> {
        self.entries.range(first..).map(|(key, _)| key)
    }

    /// The entries, the newest first.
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
        let mut all = BoundedMap::default();
        let gone = ["a", "b", "a", "c", "d"].map(|key| all.insert(key, (), 2));
        assert_eq!(gone, [None, None, None, Some("b"), Some("a")]);
    }
}
