//! Reads: ranges of keys as of a revision.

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

/// The answers to reads, from one state of the tables at one time.
pub struct MvccReader<'t> {
    tables: &'t MvccTables,
    meta: StoreRevisions,
    now: UnixMillis,
}

impl<'t> MvccReader<'t> {
    /// Reads where the store stands.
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

    /// Answers a range request, without the keys of expired leases unless it asks for an earlier
    /// revision, at which they were there.
    pub fn range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        validate_range_request(request, self.meta)?;
        read_range(self.tables, self.meta, request, &self.expired_lease_ids()?)
    }

    /// Returns what is left of a lease; see [`crate::Kv::lease_time_to_live`].
    pub fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> KvResult<LeaseTtl> {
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
        let keys = if keys {
            lease::list_attached_keys(&self.tables.leases, id)?
        } else {
            Vec::new()
        };
        Ok(LeaseTtl {
            ttl,
            granted_ttl: lease.ttl,
            keys,
            ..unknown
        })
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

/// Refuses a range request that has no answer.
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

/// Answers a request that [`validate_range_request`] has passed; `hidden` are the leases whose keys are as good as
/// deleted.
pub(super) fn read_range(
    tables: &MvccTables,
    meta: StoreRevisions,
    request: &RangeRequest,
    hidden: &HashSet<LeaseId>,
) -> KvResult<RangeResponse> {
    let mut walk = RangeScan::new(request, meta);
    loop {
        let mut left = usize::MAX;
        if walk.read_chunk_from_tables(tables, meta.revision, hidden, &mut left)? {
            return Ok(walk.into_response());
        }
    }
}

/// The rows of an answer, as they are found in the order of their keys.
pub(super) struct RangeResponseBuilder<'a> {
    request: &'a RangeRequest,
    kvs: Vec<KeyValue>,
    count: i64,
    /// How many rows are worth keeping: one more than the limit shows that there is more.
    keep: usize,
}

impl<'a> RangeResponseBuilder<'a> {
    pub(super) fn new(request: &'a RangeRequest) -> Self {
        // etcd takes the limit before it sorts by a target without an order, but for filters
        // (`rangeLimit` in server/etcdserver/txn/range.go).
        let filtered = [
            request.min_mod_revision,
            request.max_mod_revision,
            request.min_create_revision,
            request.max_create_revision,
        ] != [0; 4];
        let sorted = match request.sort_order {
            SortOrder::Descend => true,
            SortOrder::Ascend => request.sort_target != SortTarget::Key,
            SortOrder::None => request.sort_target != SortTarget::Key && filtered,
        };
        let keep = match usize::try_from(request.limit) {
            Ok(limit) if limit > 0 && !sorted => limit.saturating_add(1),
            _ => usize::MAX,
        };
        Self {
            request,
            kvs: Vec::new(),
            count: 0,
            keep,
        }
    }

    /// Counts a row, and keeps it if it is wanted; returns how many bytes were copied.
    pub(super) fn add_row(&mut self, key: &[u8], row: &[u8]) -> KvResult<usize> {
        self.count += 1;
        if self.request.count_only || self.kvs.len() >= self.keep {
            return Ok(0);
        }
        let with_value = !self.request.keys_only || self.request.sort_target == SortTarget::Value;
        let kv = decode_mvcc_version(key, row, with_value)?;
        let copied = kv.key.len() + kv.value.len();
        if self.passes_revision_filters(&kv) {
            self.kvs.push(kv);
        }
        Ok(copied)
    }

    fn passes_revision_filters(&self, kv: &KeyValue) -> bool {
        let r = self.request;
        let within = |value, min, max| (min == 0 || value >= min) && (max == 0 || value <= max);
        within(kv.mod_revision, r.min_mod_revision, r.max_mod_revision)
            && within(
                kv.create_revision,
                r.min_create_revision,
                r.max_create_revision,
            )
    }

    pub(super) fn finish(mut self, revision: Revision) -> RangeResponse {
        let target = self.request.sort_target;
        let order = self.request.sort_order;
        if (target, order) != (SortTarget::Key, SortOrder::None) {
            // Stable, so that equal keys stay sorted by key in both directions.
            self.kvs.sort_by(|a, b| match order {
                SortOrder::Descend => compare_by_sort_target(target, b, a),
                SortOrder::None | SortOrder::Ascend => compare_by_sort_target(target, a, b),
            });
        }
        let limit = usize::try_from(self.request.limit)
            .ok()
            .filter(|limit| *limit > 0);
        let more = limit.is_some_and(|limit| self.kvs.len() > limit);
        self.kvs.truncate(limit.unwrap_or(usize::MAX));
        if self.request.keys_only {
            self.kvs.iter_mut().for_each(|kv| kv.value = Vec::new());
        }
        RangeResponse {
            revision,
            kvs: self.kvs,
            more,
            count: self.count,
        }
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
