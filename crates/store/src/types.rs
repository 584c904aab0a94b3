//! The types for keys, reads and leases in netpipe's key-value store, which has etcd v3's data
//! model.

use serde::{Deserialize, Serialize};

/// A point in the store's history. An empty store is at revision 1, and each transaction that
/// changes keys increments it.
pub type Revision = i64;

/// The id of a lease; 0 means no lease.
pub type LeaseId = i64;

/// One key as of some revision (etcd: `mvccpb.KeyValue`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    /// The value; empty if the request set `keys_only`.
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
    /// The revision that created the key. A put after a delete counts as a new creation.
    pub create_revision: Revision,
    pub mod_revision: Revision,
    /// How many times the key was put since it was created.
    pub version: i64,
    /// The lease whose expiry deletes the key, or 0.
    pub lease: LeaseId,
}

/// The order of the keys of a response (etcd: `RangeRequest.SortOrder`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SortOrder {
    /// No explicit order was requested. Keys are then sorted in ascending order of the sort target.
    #[default]
    None,
    Ascend,
    Descend,
}

/// The sort key of a response (etcd: `RangeRequest.SortTarget`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SortTarget {
    #[default]
    Key,
    Version,
    Create,
    Mod,
    Value,
}

/// A read of a key range (etcd: `RangeRequest`). `Default` has no key and is invalid, so start with
/// [`RangeRequest::for_key`], [`RangeRequest::for_range`] or [`RangeRequest::for_prefix`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RangeRequest {
    pub key: Vec<u8>,
    /// The exclusive end of the range. Empty means only `key`, and `\0` means every key from `key`
    /// on.
    pub range_end: Vec<u8>,
    /// The maximum number of keys to return; 0 or less means no limit.
    pub limit: i64,
    /// The revision at which to read the keys; 0 or less means the current revision.
    pub revision: Revision,
    pub sort_order: SortOrder,
    pub sort_target: SortTarget,
    /// Whether a stale response is acceptable. An embedded store ignores this.
    pub serializable: bool,
    pub keys_only: bool,
    pub count_only: bool,
    /// Omits keys with a lower mod revision; 0 disables the filter.
    pub min_mod_revision: Revision,
    /// Omits keys with a higher mod revision; 0 disables the filter.
    pub max_mod_revision: Revision,
    /// Omits keys with a lower create revision; 0 disables the filter.
    pub min_create_revision: Revision,
    /// Omits keys with a higher create revision; 0 disables the filter.
    pub max_create_revision: Revision,
}

impl RangeRequest {
    pub fn for_key(key: impl Into<Vec<u8>>) -> Self {
        Self { key: key.into(), ..Self::default() }
    }

    pub fn for_range(key: impl Into<Vec<u8>>, range_end: impl Into<Vec<u8>>) -> Self {
        Self { key: key.into(), range_end: range_end.into(), ..Self::default() }
    }

    /// Returns a read of every key that starts with `prefix`. An empty prefix reads all keys.
    pub fn for_prefix(prefix: impl Into<Vec<u8>>) -> Self {
        let (key, range_end) = prefix_to_range(prefix.into());
        Self::for_range(key, range_end)
    }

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
    /// The store's current revision at the time of the read, not the revision that was read.
    pub revision: Revision,
    /// The key-value pairs, after filtering, sorting and applying the limit.
    pub kvs: Vec<KeyValue>,
    /// Whether the limit omitted further keys.
    pub more: bool,
    /// The number of keys in the range, regardless of the limit and the revision filters.
    pub count: i64,
}

/// The result of granting a lease (etcd: `LeaseGrantResponse`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseGrant {
    pub id: LeaseId,
    /// The TTL granted, in seconds.
    pub ttl: i64,
    /// The store's revision, which a grant does not increment.
    pub revision: Revision,
}

/// The remaining time of a lease (etcd: `LeaseTimeToLiveResponse`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTtl {
    pub id: LeaseId,
    /// The remaining time in whole seconds; −1 if the lease does not exist.
    pub ttl: i64,
    /// The TTL with which the lease was granted, in seconds; 0 if the lease does not exist.
    pub granted_ttl: i64,
    /// The lease's keys in order; empty unless they were requested.
    pub keys: Vec<Vec<u8>>,
    pub revision: Revision,
}

/// Returns the range end for all keys that start with `prefix`: the prefix without its trailing
/// 0xff bytes, and with its last byte incremented. Returns `\0` (unbounded) if no byte is left.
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

/// Converts a prefix to etcd's `key` and `range_end`. An empty prefix means all keys.
pub(super) fn prefix_to_range(prefix: Vec<u8>) -> (Vec<u8>, Vec<u8>) {
    let end = prefix_range_end(&prefix);
    (if prefix.is_empty() { vec![0] } else { prefix }, end)
}
