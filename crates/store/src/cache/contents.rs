//! The keys that a cache holds.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use crate::state::{Event, EventKind};
use crate::{
    KeyRange, KeyValue, LeaseId, RangeRequest, RangeResponse, Revision, SortOrder, SortTarget,
};

/// The keys of a cache, as of one revision.
#[derive(Debug, Default)]
pub struct Contents {
    entries: BTreeMap<Box<[u8]>, Entry>,
    /// 0 before the first list.
    pub(super) revision: Revision,
}

#[derive(Debug)]
pub(super) struct Entry {
    /// Shared with the next list, so that listing again does not double the memory.
    pub(super) value: Arc<[u8]>,
    create_revision: Revision,
    mod_revision: Revision,
    version: i64,
    lease: LeaseId,
}

impl Entry {
    fn new(pair: &KeyValue, value: Arc<[u8]>) -> Self {
        Self {
            value,
            create_revision: pair.create_revision,
            mod_revision: pair.mod_revision,
            version: pair.version,
            lease: pair.lease,
        }
    }

    fn pair(&self, key: &[u8], with_value: bool) -> KeyValue {
        KeyValue {
            key: key.to_vec(),
            value: match with_value {
                true => self.value.to_vec(),
                false => Vec::new(),
            },
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease,
        }
    }
}

impl Contents {
    pub fn revision(&self) -> Revision {
        self.revision
    }

    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        self.entries.get(key).map(|entry| &*entry.value)
    }

    /// The keys that start with `prefix` and their values, sorted, without a copy.
    pub fn prefix<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let entries = self.from(prefix);
        let entries = entries.take_while(move |(key, _)| key.starts_with(prefix));
        entries.map(|(key, entry)| (key, &*entry.value))
    }

    fn from<'a>(&'a self, key: &[u8]) -> impl Iterator<Item = (&'a [u8], &'a Entry)> + use<'a> {
        let bounds = (Bound::Included(key), Bound::Unbounded);
        let entries = self.entries.range::<[u8], _>(bounds);
        entries.map(|(key, entry)| (&**key, entry))
    }

    fn within<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = (&'a [u8], &'a Entry)> {
        let entries = self.from(&range.key);
        entries.take_while(|(key, _)| range.contains(key))
    }

    pub(super) fn count(&self, range: &KeyRange) -> i64 {
        i64::try_from(self.within(range).count()).unwrap_or(i64::MAX)
    }

    /// Whether [`Contents::range`] answers this kind of request: the current keys, in their order.
    pub(super) fn answers(request: &RangeRequest) -> bool {
        let filters = [
            request.min_mod_revision,
            request.max_mod_revision,
            request.min_create_revision,
            request.max_create_revision,
        ];
        !request.key.is_empty()
            && request.revision <= 0
            && filters == [0; 4]
            && request.sort_target == SortTarget::Key
            && request.sort_order != SortOrder::Descend
    }

    pub(super) fn range(&self, request: &RangeRequest) -> RangeResponse {
        let range = KeyRange::new(request.key.clone(), request.range_end.clone());
        let count = self.count(&range);
        let wanted = match (request.count_only, request.limit) {
            (true, _) => 0,
            (false, ..=0) => count,
            (false, limit) => limit,
        };
        let entries = self.within(&range);
        let entries = entries.take(usize::try_from(wanted).unwrap_or(usize::MAX));
        let pairs = entries.map(|(key, entry)| entry.pair(key, !request.keys_only));
        RangeResponse {
            revision: self.revision,
            kvs: pairs.collect(),
            more: !request.count_only && count > wanted,
            count,
        }
    }

    /// Adds a listed key; `old` are the contents that this list replaces.
    pub(super) fn insert(&mut self, pair: &KeyValue, old: &Self) {
        let value = match old.entries.get(&*pair.key) {
            Some(old) if *old.value == *pair.value => Arc::clone(&old.value),
            _ => pair.value.as_slice().into(),
        };
        let key = pair.key.as_slice().into();
        self.entries.insert(key, Entry::new(pair, value));
    }

    /// Applies an event; returns the entry that it ended.
    pub(super) fn apply(&mut self, event: &Event) -> Option<Entry> {
        let pair = &event.kv;
        match event.kind {
            EventKind::Put => {
                let entry = Entry::new(pair, pair.value.as_slice().into());
                self.entries.insert(pair.key.as_slice().into(), entry)
            }
            EventKind::Delete => self.entries.remove(&*pair.key),
        }
    }

    /// The key that was written last.
    pub(super) fn newest(&self) -> Option<KeyValue> {
        let newest = self.from(&[]).max_by_key(|(_, entry)| entry.mod_revision);
        newest.map(|(key, entry)| entry.pair(key, true))
    }
}
