//! The key-value store: etcd v3's data model behind one trait. It must not know networks or netpipe's records.
//!
//! [`Kv`] is what the rest of netpipe calls. [`LocalKv`] is the embedded form (one file, no
//! server); [`Access`] opens a store that many hosts share. `state` is the state machine behind
//! them: it knows redb transactions, but neither files nor locks, so that other backends can
//! share it. [`Cache`] keeps ranges of either store in memory, by a [`watch`].

pub mod access;
mod batches;
#[cfg(feature = "etcd")]
pub mod bolt;
mod cache;
pub mod certificate;
#[cfg(feature = "etcd")]
pub mod convert;
#[cfg(feature = "etcd")]
pub mod etcd;
mod key_range;
pub mod local;
mod location;
pub mod own_member;
pub mod prometheus;
#[cfg(feature = "etcd")]
pub mod proto;
mod refusal;
pub mod server_flags;
pub mod state;
mod txn;
pub mod types;
mod url;
pub mod watch;

pub use access::Access;
pub use batches::batches;
pub use cache::{Cache, Change, Contents};
pub use key_range::KeyRange;
pub use local::LocalKv;
pub use location::Location;
pub use refusal::{FULL_HINT, KvError, damaged, format_space_remedy};
pub use txn::{
    Compare, CompareOp, CompareTarget, DeleteRequest, DeleteResponse, Op, OpResponse, PutRequest,
    PutResponse, Txn, TxnResponse,
};
pub use types::{
    KeyValue, LeaseGrant, LeaseId, LeaseTtl, RangeRequest, RangeResponse, Revision, SortOrder,
    SortTarget, prefix_end,
};
pub use url::KvUrl;

pub type Result<T, E = KvError> = std::result::Result<T, E>;

/// A store with etcd v3's data model: a sorted map of byte strings in which every change has a
/// revision, with atomic compare-and-swap transactions and leases.
///
/// The semantics are those of the [etcd v3 API](https://etcd.io/docs/v3.5/learning/api/); the
/// conformance suite in `tests/store` is the executable form of them. A call that returns `Ok` is
/// durable.
pub trait Kv: Send + Sync {
    /// Returns the keys of a range, as of one revision (etcd: `KV.Range`).
    ///
    /// # Errors
    /// [`KvError::EmptyKey`], [`KvError::Compacted`], [`KvError::FutureRevision`], or a storage
    /// failure.
    fn range(&self, request: &RangeRequest) -> Result<RangeResponse>;

    /// Evaluates the compares and runs one of the two lists of operations, atomically and in one
    /// revision (etcd: `KV.Txn`).
    ///
    /// # Errors
    /// [`KvError::EmptyKey`], [`KvError::DuplicateKey`], [`KvError::TooManyOps`],
    /// [`KvError::RequestTooLarge`], [`KvError::LeaseNotFound`], what [`Kv::range`] returns, or a
    /// storage failure. Nothing is changed by a transaction that fails.
    fn txn(&self, txn: &Txn) -> Result<TxnResponse>;

    /// As [`Kv::txn`], for a change that a power cut may undo until the next one is made: where
    /// that is cheaper it is not waited for until it is on disk. All see it at once all the same.
    fn txn_later(&self, txn: &Txn) -> Result<TxnResponse> {
        self.txn(txn)
    }

    /// The store that this one wraps. It gets the calls about compaction and leases that the
    /// wrapper does not implement, so a store that wraps none must implement all of them.
    fn inner(&self) -> Result<&dyn Kv> {
        let lacking = netpipe_base::Error::failed("this store has neither leases nor compaction");
        Err(KvError::storage(lacking))
    }

    /// Whether a shared store is known to refuse changes for lack of space. Asking changes nothing.
    fn is_full(&self) -> bool {
        self.inner().is_ok_and(Kv::is_full)
    }

    /// Forgets what was superseded at or before `revision`; returns the current revision (etcd:
    /// `KV.Compact`). Reads at `revision` itself still work.
    ///
    /// # Errors
    /// [`KvError::Compacted`] at or below the last compaction, [`KvError::FutureRevision`].
    fn compact(&self, revision: Revision) -> Result<Revision> {
        self.inner()?.compact(revision)
    }

    /// Grants a lease of `ttl` seconds (at least 2), with an id of the store's choice if `id` is
    /// 0 (etcd: `Lease.LeaseGrant`).
    ///
    /// # Errors
    /// [`KvError::LeaseExists`], [`KvError::LeaseTtlTooLarge`].
    fn lease_grant(&self, ttl: i64, id: LeaseId) -> Result<LeaseGrant> {
        self.inner()?.lease_grant(ttl, id)
    }

    /// Ends a lease and deletes its keys, sorted, in one revision; returns the current revision
    /// (etcd: `Lease.LeaseRevoke`).
    ///
    /// # Errors
    /// [`KvError::LeaseNotFound`].
    fn lease_revoke(&self, id: LeaseId) -> Result<Revision> {
        self.inner()?.lease_revoke(id)
    }

    /// Renews a lease; returns its TTL in seconds, or 0 if there is no such lease (etcd:
    /// `Lease.LeaseKeepAlive`).
    fn lease_keepalive(&self, id: LeaseId) -> Result<i64> {
        self.inner()?.lease_keepalive(id)
    }

    /// Returns what is left of a lease, with the keys attached to it if `keys` is set; an unknown
    /// lease has a TTL of −1 (etcd: `Lease.LeaseTimeToLive`).
    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<LeaseTtl> {
        self.inner()?.lease_time_to_live(id, keys)
    }

    fn leases(&self) -> Result<Vec<LeaseId>> {
        self.inner()?.leases()
    }

    fn get(&self, key: &[u8]) -> Result<Option<KeyValue>> {
        Ok(self.range(&RangeRequest::key(key))?.kvs.into_iter().next())
    }

    /// Returns every key that starts with `prefix`, sorted; all keys for an empty prefix.
    fn prefix(&self, prefix: &[u8]) -> Result<Vec<KeyValue>> {
        Ok(self.range(&RangeRequest::prefix(prefix))?.kvs)
    }

    /// Stores one key without a lease; returns the revision of the change.
    fn put(&self, key: &[u8], value: &[u8]) -> Result<Revision> {
        Ok(self.txn(&Txn::all([Op::put(key, value)]))?.revision)
    }

    /// Deletes one key; returns whether it existed.
    fn delete(&self, key: &[u8]) -> Result<bool> {
        let response = self.txn(&Txn::all([Op::delete(key)]))?;
        Ok(matches!(response.responses.first(), Some(OpResponse::Delete(d)) if d.deleted > 0))
    }
}
