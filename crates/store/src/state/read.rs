//! Reads keys and leases from the store's tables, as for `netpipe kv get`.
//!
//! `RangeResponseBuilder` filters, sorts and limits the rows exactly as etcd does, including its
//! quirks.
//!
//! A reader changes nothing, so it cannot revoke a lease that has run out. In a host's own store,
//! that is left to the next write, which may be hours away. Until then, the reader hides such a
//! lease and its keys.

use std::cmp::Ordering;
use std::collections::HashSet;

use crate::{
    KeyValue, KvError, KvResult, LeaseId, LeaseTtl, RangeRequest, RangeResponse, Revision,
    SortOrder, SortTarget,
};

use super::codec::decode_mvcc_version;
use super::range_scan::RangeScan;
use super::tables::{MvccTables, StoreRevisions};
use super::{UnixMillis, lease};

/// Serves reads from one state of the tables, at one point in time.
pub struct MvccReader<'t> {
    tables: &'t MvccTables,
    meta: StoreRevisions,
    /// The time against which lease deadlines are checked; 0 means that no lease has expired.
    now: UnixMillis,
}

impl<'t> MvccReader<'t> {
    pub fn begin(tables: &'t MvccTables, now: UnixMillis) -> KvResult<Self> {
        let meta = StoreRevisions::load(&tables.meta)?;
        Ok(Self { tables, meta, now })
    }

    pub fn revision(&self) -> Revision {
        self.meta.revision
    }

    /// Returns the revision of the last compaction; 0 if there was none.
    pub fn compacted_revision(&self) -> Revision {
        self.meta.compacted
    }

    pub(super) fn revisions(&self) -> StoreRevisions {
        self.meta
    }

    pub(super) fn tables(&self) -> &MvccTables {
        self.tables
    }

    /// Serves a range request. Keys of expired leases are left out, unless the request is for an
    /// earlier revision, at which they still existed.
    pub fn range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        validate_range_request(request, self.meta)?;
        read_range(self.tables, self.meta, request, &self.expired_lease_ids()?)
    }

    pub fn lease_time_to_live(&self, id: LeaseId, with_keys: bool) -> KvResult<LeaseTtl> {
        let unknown = LeaseTtl {
            id,
            ttl: -1,
            granted_ttl: 0,
            keys: Vec::new(),
            revision: self.meta.revision,
        };

        let Some(lease) = lease::find(&self.tables.leases, id)? else {
            return Ok(unknown);
        };
        let Some(ttl) = lease::seconds_left(lease, self.now) else {
            return Ok(unknown);
        };

        let keys = if with_keys {
            lease::list_attached_keys(&self.tables.leases, id)?
        } else {
            Vec::new()
        };
        Ok(LeaseTtl { ttl, granted_ttl: lease.ttl, keys, ..unknown })
    }

    /// Returns the ids of the leases that have not expired, ascending.
    pub fn list_leases(&self) -> KvResult<Vec<LeaseId>> {
        lease::list_unexpired(&self.tables.leases, self.now)
    }

    pub(super) fn expired_lease_ids(&self) -> KvResult<HashSet<LeaseId>> {
        Ok(lease::list_expired(&self.tables.leases, self.now)?
            .into_iter()
            .map(|(_, id)| id)
            .collect())
    }
}

pub(super) fn validate_range_request(request: &RangeRequest, meta: StoreRevisions) -> KvResult<()> {
    if request.key.is_empty() {
        Err(KvError::EmptyKey)
    } else if request.revision > meta.revision {
        Err(KvError::FutureRevision)
    } else if request.revision > 0 && request.revision < meta.compacted {
        Err(KvError::Compacted)
    } else {
        Ok(())
    }
}

/// Serves a request that has passed [`validate_range_request`]. Keys attached to `expired_leases`
/// are treated as deleted.
pub(super) fn read_range(
    tables: &MvccTables,
    meta: StoreRevisions,
    request: &RangeRequest,
    expired_leases: &HashSet<LeaseId>,
) -> KvResult<RangeResponse> {
    let mut scan = RangeScan::new(request, meta);
    loop {
        // The caller waits for the whole range, so the size of a chunk is not limited.
        let mut budget = usize::MAX;
        if scan.read_chunk_from_tables(tables, meta.revision, expired_leases, &mut budget)? {
            return Ok(scan.into_response());
        }
    }
}

/// Collects the rows of a range response, which arrive in key order.
pub(super) struct RangeResponseBuilder<'a> {
    request: &'a RangeRequest,
    kvs: Vec<KeyValue>,
    count: i64,
    /// The maximum number of rows to keep. It is one above the request's limit, to detect that
    /// further keys exist, or unlimited if the request has no limit or all rows must be sorted
    /// first.
    max_rows: usize,
}

impl<'a> RangeResponseBuilder<'a> {
    pub(super) fn new(request: &'a RangeRequest) -> Self {
        let max_rows = match row_limit(request) {
            Some(limit) if !must_sort_before_limiting(request) => limit.saturating_add(1),
            _ => usize::MAX,
        };
        Self { request, kvs: Vec::new(), count: 0, max_rows }
    }

    /// Counts a row, and keeps it if the request needs it. Returns how many bytes were copied.
    pub(super) fn add_row(&mut self, key: &[u8], row: &[u8]) -> KvResult<usize> {
        self.count += 1;
        if self.request.count_only || self.kvs.len() >= self.max_rows {
            return Ok(0);
        }

        // A client that wants just the keys may still want them sorted by value. The values are
        // then dropped after sorting.
        let with_value = !self.request.keys_only || self.request.sort_target == SortTarget::Value;
        let kv = decode_mvcc_version(key, row, with_value)?;
        let copied = kv.key.len() + kv.value.len();
        if self.passes_revision_filters(&kv) {
            self.kvs.push(kv);
        }
        Ok(copied)
    }

    fn passes_revision_filters(&self, kv: &KeyValue) -> bool {
        let request = self.request;
        let within = |value, min, max| (min == 0 || value >= min) && (max == 0 || value <= max);
        let mod_passes =
            within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision);
        let create_passes =
            within(kv.create_revision, request.min_create_revision, request.max_create_revision);
        mod_passes && create_passes
    }

    /// Sorts the rows, applies the limit, and builds the response. `revision` is the store's
    /// revision.
    pub(super) fn finish(mut self, revision: Revision) -> RangeResponse {
        let target = self.request.sort_target;
        let order = self.request.sort_order;
        // The rows arrive in key order, so the default order needs no sorting.
        if (target, order) != (SortTarget::Key, SortOrder::None) {
            // Use a stable sort, so that ties stay in key order in both directions.
            self.kvs.sort_by(|a, b| match order {
                SortOrder::Descend => compare_by_sort_target(target, b, a),
                SortOrder::None | SortOrder::Ascend => compare_by_sort_target(target, a, b),
            });
        }

        let limit = row_limit(self.request);
        let more = limit.is_some_and(|limit| self.kvs.len() > limit);
        self.kvs.truncate(limit.unwrap_or(usize::MAX));
        if self.request.keys_only {
            for kv in &mut self.kvs {
                kv.value = Vec::new();
            }
        }

        RangeResponse { revision, kvs: self.kvs, more, count: self.count }
    }
}

fn row_limit(request: &RangeRequest) -> Option<usize> {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0)
}

/// Returns whether all rows must be collected and sorted before the limit applies.
///
/// As in etcd, if a sort target is given without a sort order, the limit applies before sorting,
/// unless revision filters are set (`rangeLimit` in server/etcdserver/txn/range.go).
fn must_sort_before_limiting(request: &RangeRequest) -> bool {
    let has_revision_filters = request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0;
    match request.sort_order {
        SortOrder::Descend => true,
        SortOrder::Ascend => request.sort_target != SortTarget::Key,
        SortOrder::None => request.sort_target != SortTarget::Key && has_revision_filters,
    }
}

fn compare_by_sort_target(target: SortTarget, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}
