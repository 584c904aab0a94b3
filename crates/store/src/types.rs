//! The nouns of etcd v3's data model that reads and leases use.

use serde::{Deserialize, Serialize};

/// A point in the store's history; an empty store is at 1, every change adds one.
pub type Revision = i64;

/// The id of a lease; 0 stands for "no lease".
pub type LeaseId = i64;

/// One key as of some revision (etcd: `mvccpb.KeyValue`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// The value; empty if the request said `keys_only`.
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
    /// The revision that created the key (a delete and a put create it anew).
    pub create_revision: Revision,
    pub mod_revision: Revision,
    /// How many times the key was put since it was created.
    pub version: i64,
    /// The lease the key lives and dies with, or 0.
    pub lease: LeaseId,
}

/// The order of the keys of a response (etcd: `RangeRequest.SortOrder`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortOrder {
    /// By key; ascending by the target if that is not the key.
    #[default]
    None,
    Ascend,
    Descend,
}

/// The sort key of a response (etcd: `RangeRequest.SortTarget`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortTarget {
    #[default]
    Key,
    Version,
    Create,
    Mod,
    Value,
}

/// A read (etcd: `RangeRequest`). `Default` is the empty request, which is an error: begin with
/// [`RangeRequest::for_key`], [`RangeRequest::for_range`] or [`RangeRequest::for_prefix`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeRequest {
    /// The first key of the range.
    pub key: Vec<u8>,
    /// Empty: only `key`. `\0`: every key at or after `key`. Else: the keys in
    /// `[key, range_end)`.
    pub range_end: Vec<u8>,
    /// The most keys to return; 0 or less: all.
    pub limit: i64,
    pub revision: Revision,
    pub sort_order: SortOrder,
    pub sort_target: SortTarget,
    /// Accept a stale answer; has no meaning for an embedded store.
    pub serializable: bool,
    pub keys_only: bool,
    pub count_only: bool,
    /// Leave out keys with a lower mod revision; 0: none.
    pub min_mod_revision: Revision,
    /// Leave out keys with a higher mod revision; 0: none.
    pub max_mod_revision: Revision,
    /// Leave out keys with a lower create revision; 0: none.
    pub min_create_revision: Revision,
    /// Leave out keys with a higher create revision; 0: none.
    pub max_create_revision: Revision,
}

impl RangeRequest {
    pub fn for_key(key: impl Into<Vec<u8>>) -> Self {
        Self {
            key: key.into(),
            ..Self::default()
        }
    }

    /// Returns a read of `[key, range_end)`; see [`RangeRequest::range_end`].
    pub fn for_range(key: impl Into<Vec<u8>>, range_end: impl Into<Vec<u8>>) -> Self {
        Self {
            key: key.into(),
            range_end: range_end.into(),
            ..Self::default()
        }
    }

    /// Returns a read of every key that starts with `prefix`; of all keys for an empty one.
    pub fn for_prefix(prefix: impl Into<Vec<u8>>) -> Self {
        let (key, range_end) = prefix_to_range(prefix.into());
        Self::for_range(key, range_end)
    }

    /// Reads at an earlier revision.
    #[must_use]
    pub fn at_revision(mut self, revision: Revision) -> Self {
        self.revision = revision;
        self
    }

    #[must_use]
    pub fn with_limit(mut self, limit: i64) -> Self {
        self.limit = limit;
        self
    }

    #[must_use]
    pub fn sorted_by(mut self, target: SortTarget, order: SortOrder) -> Self {
        (self.sort_target, self.sort_order) = (target, order);
        self
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeResponse {
    /// The store's revision when it answered (not the revision read at).
    pub revision: Revision,
    /// The keys, after filters, order and limit.
    pub kvs: Vec<KeyValue>,
    /// Whether the limit cut keys off.
    pub more: bool,
    /// How many keys the range holds, whatever the limit and the filters left.
    pub count: i64,
}

/// A lease just granted (etcd: `LeaseGrantResponse`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseGrant {
    pub id: LeaseId,
    /// The TTL granted, in seconds.
    pub ttl: i64,
    /// The store's revision (a grant does not raise it).
    pub revision: Revision,
}

/// The remaining time of a lease (etcd: `LeaseTimeToLiveResponse`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTtl {
    pub id: LeaseId,
    /// Whole seconds left; −1 if there is no such lease.
    pub ttl: i64,
    /// The TTL it was granted with, in seconds; 0 if there is no such lease.
    pub granted_ttl: i64,
    /// The keys attached, sorted, if they were asked for.
    pub keys: Vec<Vec<u8>>,
    pub revision: Revision,
}

/// Returns the end of the range of keys that start with `prefix`: the prefix with its last byte
/// raised, or `\0` ("to the end") if no byte can be raised.
pub fn prefix_range_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    vec![0]
}

/// Returns the key and the range end that stand for a prefix; an empty one means all keys.
pub(super) fn prefix_to_range(prefix: Vec<u8>) -> (Vec<u8>, Vec<u8>) {
    let end = prefix_range_end(&prefix);
    (if prefix.is_empty() { vec![0] } else { prefix }, end)
}
