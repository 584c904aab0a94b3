//! A map that is kept current by adding and removing its values one by one.

use std::collections::BTreeMap;

/// A map with several values for a key; equal ones count each.
#[derive(Debug)]
pub(super) struct Index<K, V>(pub(super) BTreeMap<K, Vec<V>>);

impl<K, V> Default for Index<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Edit {
    Add,
    Remove,
}

impl<K: Ord + Clone, V: PartialEq> Index<K, V> {
    pub(super) fn edit(&mut self, edit: Edit, key: &K, value: V) {
        let values = self.0.entry(key.clone()).or_default();
        match edit {
            Edit::Add => values.push(value),
            Edit::Remove => {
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
