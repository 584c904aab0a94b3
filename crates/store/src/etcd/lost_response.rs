//! Finds out whether a write to a shared store took effect, after its response was lost.
//!
//! Sending the transaction again might apply it twice. Reading the changed keys does not help,
//! because another writer may have written equal values or overwritten them.
//!
//! So each writing branch of a transaction also puts a *marker*: a key that all of this writer's
//! transactions share, such as `marks/h1`, with a value unique to the transaction. That key's
//! history shows whether the transaction wrote, at which revision, and with which branch. The
//! response is then rebuilt from the store's history.
//!
//! A transaction that has not run may still be in flight, and could run after the search. The
//! *fence* prevents that. Where possible, the transaction requires that a key unique to it, the
//! fence key, is missing. Before searching, the writer creates that key, so a late transaction
//! fails. Start at `CommitMarkedTxn::new` and `block_late_txn_and_recover_response`.

use std::hash::{BuildHasher, RandomState};

use super::store::EtcdKv;
use crate::proto::etcdserverpb as pb;
use crate::state::MAX_TXN_OPS;
use crate::{
    Compare, DeleteRequest, DeleteResponse, KvError, KvResult, Op, OpResponse, PutRequest,
    PutResponse, RangeRequest, Revision, Txn, TxnResponse,
};
use netpipe_base::Error;

/// The maximum number of past versions of the marker key to search when finding out whether a
/// transaction ran. Each write transaction also puts that key.
const MAX_MARKER_VERSIONS_SEARCHED: usize = 256;

/// The suffixes of the marker's value, by which the key's history shows which branch ran.
const SUCCESS_SUFFIX: &str = " then";
const FAILURE_SUFFIX: &str = " else";

/// The TTL in seconds of a fence key, which stops an unanswered transaction from running late. It
/// is longer than any request can stay in flight.
const FENCE_KEY_TTL_SECS: i64 = 3600;

/// A transaction, extended so that its outcome can be found if the response is lost. Its writing
/// branches also put a marker key. An extra compare on a fence key lets the sender stop it from
/// running late.
pub(super) struct CommitMarkedTxn<'a> {
    /// The extended transaction, which is sent to the store.
    pub(super) txn: Txn,
    /// The caller's original transaction, from which a lost response is rebuilt.
    original: &'a Txn,
    marker: Option<Marker<'a>>,
    /// The fence key: once it exists, the transaction can no longer run its writes. `None` if the
    /// transaction has no marker or no room for another compare, or if its failure branch writes.
    fence_key: Option<Vec<u8>>,
    /// A revision that the store had reached before the transaction was sent.
    revision_before: Revision,
}

/// What a transaction writes to show that it ran.
struct Marker<'a> {
    key: &'a [u8],
    /// The start of the value, unique to one transaction.
    nonce: String,
}

impl<'a> Marker<'a> {
    fn with_random_nonce(key: &'a [u8]) -> Self {
        // Each `RandomState` has different random keys, so hashing `()` with a new one gives a
        // random number.
        let random = || RandomState::new().hash_one(());
        Self { key, nonce: format!("{:016x}{:016x}", random(), random()) }
    }

    /// Adds the marker's put to `branch` if it writes and has room.
    fn add_marker_put_to_txn_branch(&self, branch: &mut Vec<Op>, suffix: &str) {
        let nonce = &self.nonce;
        if has_write(branch) && has_room(branch) {
            branch.push(Op::put(self.key, format!("{nonce}{suffix}")));
        }
    }

    /// Returns the fence key of this transaction, which is `<MARKER_KEY>/<NONCE>`.
    fn fence_key(&self) -> Vec<u8> {
        [self.key, b"/".as_slice(), self.nonce.as_bytes()].concat()
    }

    /// Returns whether `value` was written by the success branch, or `None` if another transaction
    /// wrote it.
    fn parse_txn_outcome_from_marker(&self, value: &[u8]) -> Option<bool> {
        let suffix = value.strip_prefix(self.nonce.as_bytes())?;
        if suffix == SUCCESS_SUFFIX.as_bytes() {
            Some(true)
        } else if suffix == FAILURE_SUFFIX.as_bytes() {
            Some(false)
        } else {
            None
        }
    }
}

fn has_write(branch: &[Op]) -> bool {
    branch.iter().any(is_write_op)
}

/// Returns whether a transaction may have one more of these compares or operations.
fn has_room<T>(items: &[T]) -> bool {
    items.len() < MAX_TXN_OPS
}

pub(super) fn is_write_op(op: &Op) -> bool {
    match op {
        Op::Put(_) | Op::DeleteRange(_) => true,
        Op::Range(_) => false,
        Op::Txn(nested) => has_write(&nested.success) || has_write(&nested.failure),
    }
}

impl<'a> CommitMarkedTxn<'a> {
    /// Extends `original` so that its outcome can be found if the response is lost; adds nothing if
    /// `marker_key` is `None`.
    ///
    /// Each branch that writes also puts the marker, if `MAX_TXN_OPS` allows. A compare that the
    /// fence key is missing is added too, if that limit allows and the failure branch does not
    /// write.
    pub(super) fn new(
        original: &'a Txn,
        marker_key: Option<&'a [u8]>,
        revision_before: Revision,
    ) -> Self {
        let mut txn = original.clone();
        let marker = marker_key.map(Marker::with_random_nonce);
        let mut fence_key = None;

        if let Some(marker) = &marker {
            marker.add_marker_put_to_txn_branch(&mut txn.success, SUCCESS_SUFFIX);
            marker.add_marker_put_to_txn_branch(&mut txn.failure, FAILURE_SUFFIX);

            // Once the fence key exists, the added compare fails and the failure branch runs, so
            // that branch must not write.
            let can_fence = has_room(&txn.compares) && !has_write(&original.failure);
            if can_fence {
                txn.compares.push(Compare::key_missing_txn_guard(marker.fence_key()));
                fence_key = Some(marker.fence_key());
            }
        }

        Self { txn, original, marker, fence_key, revision_before }
    }

    /// Returns whether every branch that writes had room for the marker.
    fn has_room_for_marker_in_writing_branches(&self) -> bool {
        let can_mark = |branch: &[Op]| has_room(branch) || !has_write(branch);
        can_mark(&self.original.success) && can_mark(&self.original.failure)
    }

    /// Removes the response to the marker's put, which the caller did not ask for.
    pub(super) fn strip_marker_response(&self, mut response: TxnResponse) -> TxnResponse {
        let original = self.original_branch_ops(response.succeeded);
        response.responses.truncate(original.len());
        response
    }

    fn original_branch_ops(&self, succeeded: bool) -> &[Op] {
        if succeeded { &self.original.success } else { &self.original.failure }
    }
}

fn unknown_outcome_error(reason: &str) -> KvError {
    KvError::from_storage_error(Error::failed(reason))
}

impl EtcdKv {
    /// Creates the transaction's fence key so that the transaction can no longer write, and then
    /// looks up its outcome.
    ///
    /// The fence has to come first, or the transaction could still write after the search. The
    /// results are:
    ///
    /// - The marker is found: the transaction wrote, and its rebuilt response is returned.
    /// - The marker is not found, and there is a fence: it did not write and never will, which
    ///   gives `None`.
    /// - The marker is not found, but there is no fence: it may yet write, which is an error.
    /// - The transaction has no marker, or its history cannot be searched or replayed: that is an
    ///   error too.
    pub(super) async fn block_late_txn_and_recover_response(
        &self,
        sent: &CommitMarkedTxn<'_>,
    ) -> KvResult<Option<TxnResponse>> {
        if let Some(key) = &sent.fence_key {
            self.create_fence_key(key).await?;
        }

        match self.find_response_by_marker(sent).await? {
            None if sent.fence_key.is_none() => {
                Err(unknown_outcome_error("the change may still be made"))
            }
            response => Ok(response),
        }
    }

    /// Creates a fence key, with a lease that deletes it later.
    async fn create_fence_key(&self, key: &[u8]) -> KvResult<()> {
        let grant = pb::LeaseGrantRequest {
            ttl: FENCE_KEY_TTL_SECS,
            // The ID 0 lets the store choose the lease's ID.
            id: 0,
        };
        let lease = self
            .call_with_retries(
                |connection| async move { connection.lease().lease_grant(grant).await },
            )
            .await?;

        let put =
            pb::PutRequest { key: key.to_vec(), lease: lease.id, ..pb::PutRequest::default() };
        self.call_with_retries(|connection| {
            let put = put.clone();
            async move { connection.kv().put(put).await }
        })
        .await?;
        Ok(())
    }

    /// Searches the history of the marker key for the transaction. Returns the transaction's
    /// response if it has written, and otherwise `None`.
    async fn find_response_by_marker(
        &self,
        sent: &CommitMarkedTxn<'_>,
    ) -> KvResult<Option<TxnResponse>> {
        let marker = match &sent.marker {
            Some(marker) if sent.has_room_for_marker_in_writing_branches() => marker,
            // Without a marker in every writing branch, not finding the marker would prove nothing.
            _ => return Err(unknown_outcome_error("the change has no mark")),
        };

        // Walk back through the marker's versions, to the time before the transaction was sent.
        let mut request = RangeRequest::for_key(marker.key);
        for _ in 0..MAX_MARKER_VERSIONS_SEARCHED {
            let marker_version = self.read_range(&request).await?.kvs.into_iter().next();
            let Some(pair) = marker_version.filter(|pair| pair.mod_revision > sent.revision_before)
            else {
                return Ok(None);
            };

            if let Some(succeeded) = marker.parse_txn_outcome_from_marker(&pair.value) {
                let response =
                    self.rebuild_txn_response(sent, pair.mod_revision, succeeded).await?;
                return Ok(Some(response));
            }

            // Another transaction wrote this version. Look at the one before, if there is one.
            let is_first_version = pair.version <= 1;
            if is_first_version {
                return Ok(None);
            }
            request = request.at_revision(pair.mod_revision - 1);
        }
        Err(unknown_outcome_error("too much was changed since"))
    }

    /// Rebuilds, from the store's history, the response of a transaction that ran at `revision`.
    async fn rebuild_txn_response(
        &self,
        sent: &CommitMarkedTxn<'_>,
        revision: Revision,
        succeeded: bool,
    ) -> KvResult<TxnResponse> {
        let ops = sent.original_branch_ops(succeeded);
        let first_write = ops.iter().position(is_write_op).unwrap_or(ops.len());
        let last_write = ops.iter().rposition(is_write_op).unwrap_or(0);
        let mut responses = Vec::with_capacity(ops.len());

        for (index, op) in ops.iter().enumerate() {
            responses.push(match op {
                Op::Put(put) => OpResponse::Put(self.rebuild_put_response(put, revision).await?),
                Op::DeleteRange(delete) => {
                    OpResponse::Delete(self.rebuild_delete_response(delete, revision).await?)
                }
                Op::Range(range) => {
                    // Repeat the read at the revision before or after the transaction's writes. A
                    // read between two writes cannot be rebuilt, because history does not keep that
                    // state.
                    // A read that names its own revision is repeated at that revision.
                    let read_revision = if range.revision > 0 {
                        range.revision
                    } else if index < first_write {
                        revision - 1
                    } else if index > last_write {
                        revision
                    } else {
                        return Err(unknown_outcome_error("it read between changes"));
                    };
                    let request = range.clone().at_revision(read_revision);
                    OpResponse::Range(self.read_range(&request).await?)
                }
                Op::Txn(_) => return Err(unknown_outcome_error("it has transactions within")),
            });
        }

        Ok(TxnResponse { revision, succeeded, responses })
    }

    /// Rebuilds the response of a put that ran at `revision`. If the put asked for the key's
    /// previous value (`prev_kv`), that is read from the revision before.
    async fn rebuild_put_response(
        &self,
        put: &PutRequest,
        revision: Revision,
    ) -> KvResult<PutResponse> {
        let previous = RangeRequest::for_key(put.key.clone()).at_revision(revision - 1);
        let prev_kv = if put.prev_kv {
            self.read_range(&previous).await?.kvs.into_iter().next()
        } else {
            None
        };
        Ok(PutResponse { revision, prev_kv })
    }

    /// Rebuilds the response of a delete that ran at `revision`. The deleted keys are those that
    /// the range had one revision earlier.
    async fn rebuild_delete_response(
        &self,
        delete: &DeleteRequest,
        revision: Revision,
    ) -> KvResult<DeleteResponse> {
        let key = delete.key.clone();
        let end = delete.range_end.clone();
        let mut request = RangeRequest::for_range(key, end).at_revision(revision - 1);
        request.count_only = !delete.prev_kv;
        let previous = self.read_range(&request).await?;
        Ok(DeleteResponse { revision, deleted: previous.count, prev_kvs: previous.kvs })
    }
}
