//! The keys that a cache holds.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;

use super::packed::Packed;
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
    pub(super) value: Packed,
    create_revision: Revision,
    mod_revision: Revision,
    version: i64,
    lease: LeaseId,
}

impl Entry {
    fn new(pair: &KeyValue, value: Packed) -> Self {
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
                true => self.value.get().into_owned(),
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

    pub fn get(&self, key: &[u8]) -> Option<Cow<'_, [u8]>> {
        self.entries.get(key).map(|entry| entry.value.get())
    }

    /// The keys that start with `prefix` and their values, sorted, unpacked one by one.
    pub fn prefix<'a>(
        &'a self,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = (&'a [u8], Cow<'a, [u8]>)> {
        let entries = self.from(prefix);
        let entries = entries.take_while(move |(key, _)| key.starts_with(prefix));
        entries.map(|(key, entry)| (key, entry.value.get()))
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

    /// Stores a key; returns the entry that it replaces.
    pub(super) fn insert(&mut self, pair: &KeyValue) -> Option<Entry> {
        let up_to = (Bound::Unbounded, Bound::Included(&pair.key[..]));
        let neighbour = self.entries.range::<[u8], _>(up_to).next_back();
        let value = Packed::new(&pair.value, neighbour.map(|(_, entry)| &entry.value));
        let key = pair.key.as_slice().into();
        self.entries.insert(key, Entry::new(pair, value))
    }

    /// Applies an event; returns the entry that it ended.
    pub(super) fn apply(&mut self, event: &Event) -> Option<Entry> {
        let pair = &event.kv;
        match event.kind {
            EventKind::Put => self.insert(pair),
            EventKind::Delete => self.entries.remove(&*pair.key),
        }
    }

    /// The key that was written last.
    pub(super) fn newest(&self) -> Option<KeyValue> {
        let newest = self.from(&[]).max_by_key(|(_, entry)| entry.mod_revision);
        newest.map(|(key, entry)| entry.pair(key, true))
    }
}
