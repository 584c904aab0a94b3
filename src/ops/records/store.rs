//! The store as a context uses it: long reads come from the process's cache, if it has one.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError, mpsc};

use super::loss::Witness;
use super::silence::SOON;
use super::{Context, Remote};
use crate::registry::cache::{Addresses, RecordCache};
use crate::registry::keys;
use netpipe_store::{
    Kv, LeaseGrant, LeaseId, LeaseTtl, Op, RangeRequest, RangeResponse, Result, Revision, Txn,
    TxnResponse,
};

/// The keys that a context has deleted, and the addresses that it has written. The copy of a shared
/// store cannot find these changes by their revisions.
#[derive(Debug, Clone, Default)]
pub(in crate::ops) struct Touched(Arc<Mutex<BTreeSet<Vec<u8>>>>);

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

    pub(in crate::ops) fn add(&self, keys: impl IntoIterator<Item = Vec<u8>>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.extend(keys);
    }

    pub(in crate::ops) fn take(&self) -> BTreeSet<Vec<u8>> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// An open store. Every read is as current as the store's own answer: the work may have waited for
/// the lock of a command that has just changed the records.
pub(in crate::ops) struct Store {
    pub kv: Box<dyn Kv>,
    pub cache: Option<RecordCache>,
    pub touched: Touched,
    witness: Option<Witness>,
}

impl Store {
    fn change(&self, txn: &Txn, run: impl FnOnce() -> Result<TxnResponse>) -> Result<TxnResponse> {
        self.touched.note(txn);
        match &self.witness {
            Some(witness) => witness.watch(&*self.kv, txn, run),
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

    fn compact(&self, revision: Revision) -> Result<Revision> {
        self.kv.compact(revision)
    }

    fn lease_grant(&self, ttl: i64, id: LeaseId) -> Result<LeaseGrant> {
        self.kv.lease_grant(ttl, id)
    }

    fn lease_revoke(&self, id: LeaseId) -> Result<Revision> {
        self.kv.lease_revoke(id)
    }

    fn lease_keepalive(&self, id: LeaseId) -> Result<i64> {
        self.kv.lease_keepalive(id)
    }

    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<LeaseTtl> {
        self.kv.lease_time_to_live(id, keys)
    }

    fn leases(&self) -> Result<Vec<LeaseId>> {
        self.kv.leases()
    }
}

impl Context {
    /// A store that was just opened, once it has all changes of this host.
    pub(in crate::ops) fn entered(
        &self,
        kv: Box<dyn Kv>,
        writes: bool,
    ) -> crate::error::Result<Box<dyn Kv>> {
        Ok(Box::new(Store {
            witness: self.enter(&*kv, writes)?,
            kv,
            cache: self.cache.clone(),
            touched: self.touched.clone(),
        }))
    }

    /// Lets the cache catch up, for a context that only reads. If the store does not answer soon, the
    /// context reads the last contents, and [`Context::silence`] says so.
    pub fn await_cache(&self) {
        let Some(cache) = self.cache.clone() else {
            return;
        };
        let (tell, told) = mpsc::channel();
        let sync = move || tell.send(!cache.is_away() && cache.sync().is_ok());
        let _ = std::thread::Builder::new().spawn(sync);
        if told.recv_timeout(SOON) != Ok(true) {
            let members = self.remote.as_ref().map(Remote::members);
            let _ = self.silent.set(members.unwrap_or_default());
        }
    }

    /// Reads the taken addresses of all address spaces: from the cache's index, or else from the store.
    pub fn addresses<T>(&self, read: impl Fn(&Addresses) -> T) -> crate::error::Result<T> {
        let kv = self.kv()?;
        let is_usable = |cache: &&RecordCache| {
            self.reads_only || cache.is_current() && self.silent.get().is_none()
        };
        if let Some(cache) = self.cache.as_ref().filter(is_usable) {
            if !self.reads_only {
                cache.sync_with(kv)?;
            }
            if let Some(found) = cache.addresses(&self.host, &read) {
                return Ok(found);
            }
        }
        Ok(read(&self.registry()?.addresses()?))
    }
}
