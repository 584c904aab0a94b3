//! A multimap that is kept up to date by adding and removing individual values.

use std::collections::BTreeMap;

/// A map with several values per key. Duplicate values are kept, and are removed one at a time.
#[derive(Debug)]
pub(super) struct MultiMap<K, V>(pub(super) BTreeMap<K, Vec<V>>);

impl<K, V> Default for MultiMap<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

#[derive(Debug, Clone, Copy)]
pub enum MapEditKind {
    Add,
    Remove,
}

impl<K: Ord + Clone, V: PartialEq> MultiMap<K, V> {
    pub(super) fn add_or_remove(&mut self, edit: MapEditKind, key: &K, value: V) {
        let values = self.0.entry(key.clone()).or_default();
        match edit {
            MapEditKind::Add => values.push(value),
            MapEditKind::Remove => {
                if let Some(index) = values.iter().position(|other| *other == value) {
                    values.remove(index);
                }
            }
        }
        if values.is_empty() {
            self.0.remove(key);
        }
    }
}
