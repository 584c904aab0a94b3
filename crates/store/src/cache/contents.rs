//! The keys and values in the in-memory cache of netpipe's store, and reads from them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Bound;

use super::compressed_value::DeltaCompressedValue;
use crate::state::{KvEvent, KvEventKind};
use crate::{
    KeyRange, KeyValue, LeaseId, RangeRequest, RangeResponse, Revision, SortOrder, SortTarget,
};

/// The keys of a cache, as of one revision.
#[derive(Debug, Default)]
pub struct CacheContents {
    entries: BTreeMap<Box<[u8]>, KvCacheEntry>,
    /// The store's revision that the entries reflect; 0 before the keys are first loaded.
    pub(super) revision: Revision,
}

#[derive(Debug)]
pub(super) struct KvCacheEntry {
    pub(super) value: DeltaCompressedValue,
    create_revision: Revision,
    mod_revision: Revision,
    version: i64,
    lease: LeaseId,
}

impl KvCacheEntry {
    fn new(pair: &KeyValue, value: DeltaCompressedValue) -> Self {
        Self {
            value,
            create_revision: pair.create_revision,
            mod_revision: pair.mod_revision,
            version: pair.version,
            lease: pair.lease,
        }
    }

    fn to_key_value(&self, key: &[u8], with_value: bool) -> KeyValue {
        KeyValue {
            key: key.to_vec(),
            value: if with_value { self.value.decompress().into_owned() } else { Vec::new() },
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease,
        }
    }
}

impl CacheContents {
    /// Collects the keys of `responses`, as of the oldest one's revision.
    pub fn from_responses(responses: &[RangeResponse]) -> Self {
        let revision = responses.iter().map(|response| response.revision).min();
        let mut contents =
            Self { entries: BTreeMap::new(), revision: revision.unwrap_or_default() };
        for pair in responses.iter().flat_map(|response| &response.kvs) {
            contents.insert(pair);
        }
        contents
    }

    pub fn revision(&self) -> Revision {
        self.revision
    }

    pub fn get(&self, key: &[u8]) -> Option<Cow<'_, [u8]>> {
        self.entries.get(key).map(|entry| entry.value.decompress())
    }

    /// Iterates over the keys that start with `prefix`, in order. Each value is decompressed as it
    /// is reached.
    pub fn iter_prefix<'a>(
        &'a self,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = (&'a [u8], Cow<'a, [u8]>)> {
        self.iter_from(prefix)
            .take_while(move |(key, _)| key.starts_with(prefix))
            .map(|(key, entry)| (key, entry.value.decompress()))
    }

    fn iter_from<'a>(
        &'a self,
        key: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], &'a KvCacheEntry)> + use<'a> {
        let bounds = (Bound::Included(key), Bound::Unbounded);
        self.entries.range::<[u8], _>(bounds).map(|(key, entry)| (&**key, entry))
    }

    fn iter_range<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = (&'a [u8], &'a KvCacheEntry)> {
        self.iter_from(&range.key).take_while(|(key, _)| range.contains(key))
    }

    pub(super) fn count_keys(&self, range: &KeyRange) -> i64 {
        i64::try_from(self.iter_range(range).count()).unwrap_or(i64::MAX)
    }

    /// Returns whether [`CacheContents::range`] can serve a request: the current revision, in key
    /// order, without revision filters.
    pub fn supports_request(request: &RangeRequest) -> bool {
        let has_revision_filter = request.min_mod_revision != 0
            || request.max_mod_revision != 0
            || request.min_create_revision != 0
            || request.max_create_revision != 0;
        !request.key.is_empty()
            && request.revision <= 0
            && !has_revision_filter
            && request.sort_target == SortTarget::Key
            && request.sort_order != SortOrder::Descend
    }

    pub fn range(&self, request: &RangeRequest) -> RangeResponse {
        let range = KeyRange::new(request.key.clone(), request.range_end.clone());
        let count = self.count_keys(&range);
        let max_keys = if request.count_only {
            0
        } else if request.limit > 0 {
            request.limit
        } else {
            count
        };
        let pairs = self
            .iter_range(&range)
            .take(usize::try_from(max_keys).unwrap_or(usize::MAX))
            .map(|(key, entry)| entry.to_key_value(key, !request.keys_only));
        RangeResponse {
            revision: self.revision,
            kvs: pairs.collect(),
            more: !request.count_only && count > max_keys,
            count,
        }
    }

    /// Stores a key; returns the entry that it replaces.
    pub(super) fn insert(&mut self, pair: &KeyValue) -> Option<KvCacheEntry> {
        // Compress against the key's old value or else the previous key's, which is probably
        // similar.
        let up_to = (Bound::Unbounded, Bound::Included(&pair.key[..]));
        let neighbour = self.entries.range::<[u8], _>(up_to).next_back();
        let value =
            DeltaCompressedValue::new(&pair.value, neighbour.map(|(_, entry)| &entry.value));
        let key = pair.key.as_slice().into();
        self.entries.insert(key, KvCacheEntry::new(pair, value))
    }

    /// Applies an event, and returns the entry that it replaced or deleted.
    pub(super) fn apply_event(&mut self, event: &KvEvent) -> Option<KvCacheEntry> {
        let pair = &event.kv;
        match event.kind {
            KvEventKind::Put => self.insert(pair),
            KvEventKind::Delete => self.entries.remove(&*pair.key),
        }
    }

    pub(super) fn last_modified_key(&self) -> Option<KeyValue> {
        let (key, entry) = self.entries.iter().max_by_key(|(_, entry)| entry.mod_revision)?;
        let with_value = true;
        Some(entry.to_key_value(key, with_value))
    }
}
