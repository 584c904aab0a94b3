//! A map that is kept current by adding and removing its values one by one.

use std::collections::BTreeMap;

/// A map with several values for a key; equal ones count each.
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
                if let Some(at) = values.iter().position(|one| *one == value) {
                    values.remove(at);
                }
            }
        }
        if values.is_empty() {
            self.0.remove(key);
        }
    }
}
