//! The key-value store: etcd v3's data model behind one trait. This crate stores only bytes; it
//! must not depend on what netpipe keeps in them, such as networks.
//!
//! Start reading at [`Kv`], the trait that the rest of netpipe calls. [`LocalKv`] is the embedded
//! store (one file, no server), and [`KvClientConfig`] opens a store that many hosts share. `state`
//! implements the data model on redb transactions, without files or locks, so that the server can
//! use it too. [`KvCache`] keeps key ranges of either store in memory, updated by a [`watch`].

mod batches;
#[cfg(feature = "etcd")]
pub mod bolt;
mod cache;
pub mod certificate;
pub mod client_config;
mod error;
#[cfg(feature = "etcd")]
pub mod etcd;
mod key_range;
pub mod local;
pub mod local_member;
mod location;
pub mod prometheus;
#[cfg(feature = "etcd")]
pub mod proto;
#[cfg(feature = "etcd")]
pub mod proto_convert;
pub mod server_flags;
pub mod state;
mod txn;
pub mod types;
mod url;
pub mod watch;

pub use batches::split_into_txn_batches;
pub use cache::{CacheContents, KvCache, KvCacheEvent};
pub use client_config::KvClientConfig;
pub use error::{
    KvError, STORE_FULL_HINT, damaged_store_error, format_free_space_commands, is_login_refused,
};
pub use key_range::KeyRange;
pub use local::LocalKv;
pub use location::StoreLocation;
pub use txn::{
    Compare, CompareOp, CompareTarget, DeleteRequest, DeleteResponse, Op, OpResponse, PutRequest,
    PutResponse, Txn, TxnResponse,
};
pub use types::{
    KeyValue, LeaseGrant, LeaseId, LeaseTtl, RangeRequest, RangeResponse, Revision, SortOrder,
    SortTarget, prefix_range_end,
};
pub use url::{DEFAULT_CLIENT_PORT, MemberEndpointUrl};

pub type KvResult<T, E = KvError> = std::result::Result<T, E>;

/// A store with etcd v3's data model: a sorted map of byte strings in which every change has a
/// revision, with atomic compare-and-swap transactions and leases.
///
/// The semantics follow the [etcd v3 API](https://etcd.io/docs/v3.5/learning/api/), and the
/// conformance suite in `tests/store` checks them. A change is durable once its call returns `Ok`.
///
/// There are two ways to implement this trait. A real store implements `range`, `txn`, `compact`
/// and all lease methods. A wrapper around another store implements `range`, `txn` and
/// `wrapped_store`; the default methods then pass compaction and leases on to that store.
pub trait Kv: Send + Sync {
    /// Returns the keys and values of a range, as of one revision (etcd: `KV.Range`).
    fn range(&self, request: &RangeRequest) -> KvResult<RangeResponse>;

    /// Evaluates the compares and runs one of the two lists of operations, atomically and in one
    /// revision (etcd: `KV.Txn`).
    ///
    /// A transaction that the store rejects changes nothing. But if a remote store's response is
    /// lost, the call fails although the transaction may have been applied.
    fn txn(&self, txn: &Txn) -> KvResult<TxnResponse>;

    /// Like [`Kv::txn`], but may return before the change is on disk, where that is faster. The
    /// change is visible at once, but a power cut may undo it until the next synced change.
    fn txn_unsynced(&self, txn: &Txn) -> KvResult<TxnResponse> {
        self.txn(txn)
    }

    fn wrapped_store(&self) -> KvResult<&dyn Kv> {
        let error = netpipe_base::Error::failed("this store has neither leases nor compaction");
        Err(KvError::from_storage_error(error))
    }

    /// Returns whether a shared store is known to reject writes for lack of space. Changes nothing.
    fn is_full(&self) -> bool {
        self.wrapped_store().is_ok_and(Kv::is_full)
    }

    /// Returns the client and peer URLs of a shared store's members (etcd: `Cluster.MemberList`), or
    /// `None` if they are unknown at the moment.
    fn list_member_urls(&self) -> Option<Vec<String>> {
        self.wrapped_store().ok()?.list_member_urls()
    }

    /// Discards the history before `revision`, and returns the current revision (etcd:
    /// `KV.Compact`). Reads at `revision` itself still work.
    ///
    /// # Errors
    ///
    /// [`KvError::Compacted`] if `revision` is at or below the last compaction, or
    /// [`KvError::FutureRevision`].
    fn compact(&self, revision: Revision) -> KvResult<Revision> {
        self.wrapped_store()?.compact(revision)
    }

    /// Grants a lease of `ttl` seconds; a shorter TTL is raised to the store's minimum, usually 2.
    /// If `id` is 0, the store chooses the id (etcd: `Lease.LeaseGrant`).
    ///
    /// # Errors
    /// [`KvError::LeaseExists`], [`KvError::LeaseTtlTooLarge`].
    fn lease_grant(&self, ttl: i64, id: LeaseId) -> KvResult<LeaseGrant> {
        self.wrapped_store()?.lease_grant(ttl, id)
    }

    /// Revokes a lease, and deletes its keys in key order within one revision. Returns the current
    /// revision (etcd: `Lease.LeaseRevoke`).
    ///
    /// # Errors
    /// [`KvError::LeaseNotFound`].
    fn lease_revoke(&self, id: LeaseId) -> KvResult<Revision> {
        self.wrapped_store()?.lease_revoke(id)
    }

    /// Renews a lease; returns its TTL in seconds, or 0 if there is no such lease (etcd:
    /// `Lease.LeaseKeepAlive`).
    fn lease_keepalive(&self, id: LeaseId) -> KvResult<i64> {
        self.wrapped_store()?.lease_keepalive(id)
    }

    /// Returns a lease's remaining time, and its attached keys if `with_keys` is set. An unknown lease
    /// has a TTL of −1 (etcd: `Lease.LeaseTimeToLive`).
    fn lease_time_to_live(&self, id: LeaseId, with_keys: bool) -> KvResult<LeaseTtl> {
        self.wrapped_store()?.lease_time_to_live(id, with_keys)
    }

    fn list_leases(&self) -> KvResult<Vec<LeaseId>> {
        self.wrapped_store()?.list_leases()
    }

    fn get(&self, key: &[u8]) -> KvResult<Option<KeyValue>> {
        let response = self.range(&RangeRequest::for_key(key))?;
        Ok(response.kvs.into_iter().next())
    }

    /// Returns every key that starts with `prefix`, sorted; all keys for an empty prefix.
    fn get_prefix(&self, prefix: &[u8]) -> KvResult<Vec<KeyValue>> {
        Ok(self.range(&RangeRequest::for_prefix(prefix))?.kvs)
    }

    /// Stores one key without a lease; returns the revision of the change.
    fn put(&self, key: &[u8], value: &[u8]) -> KvResult<Revision> {
        let response = self.txn(&Txn::unconditional([Op::put(key, value)]))?;
        Ok(response.revision)
    }

    /// Deletes one key; returns whether it existed.
    fn delete(&self, key: &[u8]) -> KvResult<bool> {
        let response = self.txn(&Txn::unconditional([Op::delete(key)]))?;
        let Some(OpResponse::Delete(delete)) = response.responses.first() else {
            return Ok(false);
        };
        Ok(delete.deleted > 0)
    }
}
