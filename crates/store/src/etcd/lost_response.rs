//! Determines the outcome of a write whose response was lost.
//!
//! Each writing branch of a transaction also puts a marker: a key that all its writer's
//! transactions share, with a value unique to the transaction. The key's history shows whether the
//! transaction wrote, at which revision, and with which branch. Reading the changed keys could not
//! show that, because another writer may have written equal values or overwritten them.
//!
//! A transaction that has not run may still be in flight, and could run later. So where possible, a
//! transaction gets one extra compare: that its fence key, which only its writer knows, is missing.
//! The writer creates that key before it looks up the outcome.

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

/// The suffix that each branch of a transaction appends to the marker value that it writes, so that
/// the key's history shows which branch ran. Each suffix is paired with that branch's `succeeded`
/// flag.
const MARKER_BRANCH_SUFFIXES: [(&str, bool); 2] = [(" then", true), (" else", false)];

/// The TTL in seconds of a fence key, which stops an unanswered transaction from running late. It
/// is longer than any request can stay in flight.
const FENCE_KEY_TTL_SECS: i64 = 3600;

/// A transaction, extended so that its outcome can be found if the response is lost. Its writing
/// branches also put a marker key. An extra compare on a fence key lets the sender stop it from
/// running late.
pub(super) struct TxnWithCommitMarker<'a> {
    pub(super) txn: Txn,
    /// The caller's original transaction, from which a lost response is rebuilt.
    original: &'a Txn,
    /// The marker key, and the nonce that starts its value; `None` if the transaction has no
    /// marker.
    marker: Option<(&'a [u8], String)>,
    /// The fence key: once it exists, the transaction can no longer run its writes. `None` if the
    /// transaction has no marker or no room for another compare, or if its failure branch writes.
    fence_key: Option<Vec<u8>>,
    /// A revision that the store had reached before the transaction was sent.
    revision_before: Revision,
}

pub(super) fn is_write_op(op: &Op) -> bool {
    match op {
        Op::Put(_) | Op::DeleteRange(_) => true,
        Op::Range(_) => false,
        Op::Txn(nested) => nested
            .success
            .iter()
            .chain(&nested.failure)
            .any(is_write_op),
    }
}

impl<'a> TxnWithCommitMarker<'a> {
    /// Extends `original` so that its outcome can be found if the response is lost; adds nothing if
    /// `key` is `None`. Each branch that writes also puts the marker `key`, if `MAX_TXN_OPS`
    /// allows. A compare that the fence key is missing is added too, if that limit allows and the
    /// failure branch does not write.
    pub(super) fn new(original: &'a Txn, key: Option<&'a [u8]>, revision_before: Revision) -> Self {
        let mut txn = original.clone();
        let nonce = || RandomState::new().hash_one(());
        let marker = key.map(|key| (key, format!("{:016x}{:016x}", nonce(), nonce())));
        let mut fence_key = None;

        if let Some((key, nonce)) = &marker {
            let branches = [&mut txn.success, &mut txn.failure];
            for (ops, (suffix, _)) in branches.into_iter().zip(MARKER_BRANCH_SUFFIXES) {
                if ops.len() < MAX_TXN_OPS && ops.iter().any(is_write_op) {
                    ops.push(Op::put(*key, format!("{nonce}{suffix}")));
                }
            }

            if txn.compares.len() < MAX_TXN_OPS && !original.failure.iter().any(is_write_op) {
                let key = [key, b"/".as_slice(), nonce.as_bytes()].concat();
                txn.compares.push(Compare::key_missing(key.clone()));
                fence_key = Some(key);
            }
        }

        Self {
            txn,
            original,
            marker,
            fence_key,
            revision_before,
        }
    }

    /// Returns whether every branch that writes has a marker.
    fn all_writes_have_marker(&self) -> bool {
        let is_marked = |sent: &[Op], original: &[Op]| {
            sent.len() > original.len() || !original.iter().any(is_write_op)
        };
        self.marker.is_some()
            && is_marked(&self.txn.success, &self.original.success)
            && is_marked(&self.txn.failure, &self.original.failure)
    }

    /// Removes the response to the marker's put, which the caller did not ask for.
    pub(super) fn strip_marker_response(&self, mut response: TxnResponse) -> TxnResponse {
        let original = self.original_branch_ops(response.succeeded);
        response.responses.truncate(original.len());
        response
    }

    fn original_branch_ops(&self, succeeded: bool) -> &[Op] {
        if succeeded {
            &self.original.success
        } else {
            &self.original.failure
        }
    }
}

fn unknown_outcome_error(reason: &str) -> KvError {
    KvError::from_storage_error(Error::failed(reason))
}

impl EtcdKv {
    /// Creates the transaction's fence key so that the transaction can no longer write, and then
    /// looks up its outcome. Returns its response if it wrote, or `None` if it did not and now
    /// never will. Fails if the outcome cannot be determined.
    pub(super) async fn fence_and_recover_response(
        &self,
        sent: &TxnWithCommitMarker<'_>,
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
            id: 0,
        };
        let lease = self
            .call_with_retries(
                |connection| async move { connection.lease().lease_grant(grant).await },
            )
            .await?;

        let put = pb::PutRequest {
            key: key.to_vec(),
            lease: lease.id,
            ..pb::PutRequest::default()
        };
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
        sent: &TxnWithCommitMarker<'_>,
    ) -> KvResult<Option<TxnResponse>> {
        let (key, nonce) = match &sent.marker {
            Some(marker) if sent.all_writes_have_marker() => marker,
            _ => return Err(unknown_outcome_error("the change has no mark")),
        };

        // Walk back through the marker's versions, to the time before the transaction was sent.
        let mut request = RangeRequest::for_key(*key);
        for _ in 0..MAX_MARKER_VERSIONS_SEARCHED {
            let marker_version = self.read_range(&request).await?.kvs.into_iter().next();
            let Some(pair) = marker_version.filter(|pair| pair.mod_revision > sent.revision_before)
            else {
                return Ok(None);
            };

            let suffix = pair.value.strip_prefix(nonce.as_bytes());
            let branch = MARKER_BRANCH_SUFFIXES
                .iter()
                .find(|(text, _)| suffix == Some(text.as_bytes()));
            if let Some((_, succeeded)) = branch {
                let response = self
                    .rebuild_txn_response(sent, pair.mod_revision, *succeeded)
                    .await?;
                return Ok(Some(response));
            }

            if pair.version <= 1 {
                return Ok(None);
            }
            request = request.at_revision(pair.mod_revision - 1);
        }
        Err(unknown_outcome_error("too much was changed since"))
    }

    /// Rebuilds, from the store's history, the response of a transaction that ran at `revision`.
    async fn rebuild_txn_response(
        &self,
        sent: &TxnWithCommitMarker<'_>,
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

        Ok(TxnResponse {
            revision,
            succeeded,
            responses,
        })
    }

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
        Ok(DeleteResponse {
            revision,
            deleted: previous.count,
            prev_kvs: previous.kvs,
        })
    }
}
