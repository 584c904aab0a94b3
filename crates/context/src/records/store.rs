//! An open store. Reads of ranges come from the process's cache, if it has one.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use super::Records;
use super::loss::LossDetector;
use netpipe_base::locked;
use netpipe_registry::cache::RecordCache;
use netpipe_registry::keys;
use netpipe_store::{Kv, Op, RangeRequest, RangeResponse, Result, Txn, TxnResponse};

/// The keys that a request has deleted, and the addresses that it has written. The copy of a shared
/// store cannot find these changes by their revisions.
#[derive(Debug, Clone, Default)]
pub(super) struct Touched(Arc<Mutex<BTreeSet<Vec<u8>>>>);

impl Touched {
    fn note(&self, txn: &Txn) {
        let addresses = keys::all_addresses();
        let keys = txn.success.iter().filter_map(|op| match op {
            Op::Put(put) if put.key.starts_with(&addresses) => Some(put.key.clone()),
            Op::DeleteRange(delete) => Some(delete.key.clone()),
            _ => None,
        });
        self.add(keys);
    }

    pub(super) fn add(&self, keys: impl IntoIterator<Item = Vec<u8>>) {
        locked(&self.0).extend(keys);
    }

    pub(super) fn take(&self) -> BTreeSet<Vec<u8>> {
        std::mem::take(&mut locked(&self.0))
    }
}

/// Every read is as current as the store's own answer: the work may have waited for
/// the lock of a command that has just changed the records.
struct Store {
    kv: Box<dyn Kv>,
    cache: Option<RecordCache>,
    touched: Touched,
    detector: Option<LossDetector>,
}

impl Store {
    fn change(&self, txn: &Txn, run: impl FnOnce() -> Result<TxnResponse>) -> Result<TxnResponse> {
        self.touched.note(txn);
        match &self.detector {
            Some(detector) => detector.watch(&*self.kv, txn, run),
            None => run(),
        }
    }
}

impl Kv for Store {
    fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        // One key costs no more than the question whether the cache has caught up.
        if let Some(cache) = self.cache.as_ref().filter(|cache| cache.is_current())
            && !request.range_end.is_empty()
            && cache.covers(request)
        {
            cache.sync_with(&*self.kv)?;
            if let Some(found) = cache.cached(request) {
                return Ok(found);
            }
        }
        self.kv.range(request)
    }

    fn txn(&self, txn: &Txn) -> Result<TxnResponse> {
        self.change(txn, || self.kv.txn(txn))
    }

    fn txn_later(&self, txn: &Txn) -> Result<TxnResponse> {
        self.change(txn, || self.kv.txn_later(txn))
    }

    fn inner(&self) -> Result<&dyn Kv> {
        Ok(&*self.kv)
    }
}

impl Records {
    /// Wraps a store that was just opened, after checking that it has all changes of this host.
    pub(super) fn verified(
        &self,
        kv: Box<dyn Kv>,
        writes: bool,
    ) -> netpipe_base::Result<Box<dyn Kv>> {
        Ok(Box::new(Store {
            detector: self.check_store(&*kv, writes)?,
            kv,
            cache: self.config.cache.clone(),
            touched: self.touched.clone(),
        }))
    }
}
