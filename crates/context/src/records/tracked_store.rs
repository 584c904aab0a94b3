//! The wrapper through which a command uses an open store. It journals writes, notes the keys that
//! the next refresh of the local copy must read, and serves key ranges from the process's cache.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use super::RecordStore;
use super::loss_detection::LossDetector;
use netpipe_base::lock_ignoring_poison;
use netpipe_registry::cache::RecordCache;
use netpipe_registry::keys;
use netpipe_store::{Kv, KvResult, Op, RangeRequest, RangeResponse, Txn, TxnResponse};

/// The keys that a request has deleted, and the addresses that it has written. The local copy of a
/// shared store cannot find these changes by their revisions.
#[derive(Debug, Clone, Default)]
pub(super) struct ChangedKeysToRefresh(Arc<Mutex<BTreeSet<Vec<u8>>>>);

impl ChangedKeysToRefresh {
    fn note_deleted_and_address_keys_of_txn(&self, txn: &Txn) {
        let addresses = keys::all_addresses_prefix();
        let keys = txn.success.iter().filter_map(|op| match op {
            Op::Put(put) if put.key.starts_with(&addresses) => Some(put.key.clone()),
            Op::DeleteRange(delete) => Some(delete.key.clone()),
            _ => None,
        });
        self.add(keys);
    }

    pub(super) fn add(&self, keys: impl IntoIterator<Item = Vec<u8>>) {
        lock_ignoring_poison(&self.0).extend(keys);
    }

    pub(super) fn take(&self) -> BTreeSet<Vec<u8>> {
        std::mem::take(&mut lock_ignoring_poison(&self.0))
    }
}

/// A store wrapper whose reads are always as current as the store itself, even from the cache: the
/// caller may have waited for the lock of a command that has just changed the records.
struct TrackedStore {
    kv: Box<dyn Kv>,
    cache: Option<RecordCache>,
    touched: ChangedKeysToRefresh,
    /// Journals this host's writes, so that a store that loses them is noticed; `None` if writes
    /// are not journaled.
    detector: Option<LossDetector>,
}

impl TrackedStore {
    fn run_tracked_txn(
        &self,
        txn: &Txn,
        run: impl FnOnce() -> KvResult<TxnResponse>,
    ) -> KvResult<TxnResponse> {
        self.touched.note_deleted_and_address_keys_of_txn(txn);
        match &self.detector {
            Some(detector) => detector.run_journaled_txn(&*self.kv, txn, run),
            None => run(),
        }
    }
}

impl Kv for TrackedStore {
    fn range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        // Read a single key from the store, which costs no more than checking whether the cache has
        // caught up.
        if let Some(cache) = self.cache.as_ref().filter(|cache| cache.is_current())
            && !request.range_end.is_empty()
            && cache.covers_request(request)
        {
            cache.wait_until_synced_using_store_handle(&*self.kv)?;
            if let Some(response) = cache.range_from_memory(request) {
                return Ok(response);
            }
        }
        self.kv.range(request)
    }

    fn txn(&self, txn: &Txn) -> KvResult<TxnResponse> {
        self.run_tracked_txn(txn, || self.kv.txn(txn))
    }

    fn txn_unsynced(&self, txn: &Txn) -> KvResult<TxnResponse> {
        self.run_tracked_txn(txn, || self.kv.txn_unsynced(txn))
    }

    fn wrapped_store(&self) -> KvResult<&dyn Kv> {
        Ok(&*self.kv)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StoreOpenMode {
    ReadOnly,
    ReadWrite,
}

impl RecordStore {
    /// Wraps a store that was just opened, after checking that it has all changes of this host and
    /// republishing any that it lost.
    pub(super) fn republish_lost_writes_and_track_store(
        &self,
        kv: Box<dyn Kv>,
        open_mode: StoreOpenMode,
    ) -> netpipe_base::Result<Box<dyn Kv>> {
        let writes = open_mode == StoreOpenMode::ReadWrite;
        Ok(Box::new(TrackedStore {
            detector: self.claim_host_name_and_republish_lost_writes(&*kv, writes)?,
            kv,
            cache: self.config.cache.clone(),
            touched: self.changed_keys.clone(),
        }))
    }
}
