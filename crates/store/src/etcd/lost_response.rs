//! Finds out the result of a change whose answer was lost.
//!
//! A transaction that changes something also writes a mark of its own: one key for all changes of
//! the same writer, and a value that no other transaction has. The key's history tells whether and
//! at which revision the transaction was done, and with which branch. A read of the changed keys
//! alone could not: another may have written the same, or written over it since.
//!
//! One that was not done may still be on its way, and be done when its conditions hold again. So
//! each transaction has one condition more: a key that only its writer knows is missing. Before
//! the writer asks for the outcome, it writes that key.

use std::hash::{BuildHasher, RandomState};

use super::store::EtcdKv;
use crate::proto::etcdserverpb as pb;
use crate::state::MAX_TXN_OPS;
use crate::{
    Compare, DeleteRequest, DeleteResponse, KvError, KvResult, Op, OpResponse, PutRequest,
    PutResponse, RangeRequest, Revision, Txn, TxnResponse,
};
use netpipe_base::Error;

/// How many later changes of the same writer are looked through.
const MAX_MARKER_VERSIONS_SEARCHED: usize = 256;

/// The end of a mark's value if the conditions held, and if not.
const MARKER_BRANCH_SUFFIXES: [(&str, bool); 2] = [(" then", true), (" else", false)];

/// How long the key stays that bars a transaction, in seconds: no request is on its way longer.
const FENCE_KEY_TTL_SECS: i64 = 3600;

/// A transaction with its marks.
pub(super) struct TxnWithCommitMarker<'a> {
    pub(super) txn: Txn,
    /// The request, to rebuild its answer.
    asked: &'a Txn,
    /// The key of the mark, and what its value starts with; none without a mark.
    mark: Option<(&'a [u8], String)>,
    /// The key that bars the transaction; none if it has no room for the condition, or changes
    /// something where its conditions do not hold.
    bar: Option<Vec<u8>>,
    /// Every change of this transaction comes after this revision.
    floor: Revision,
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
    /// Adds marks to the branches that change something and have room for one.
    pub(super) fn new(asked: &'a Txn, key: Option<&'a [u8]>, floor: Revision) -> Self {
        let mut txn = asked.clone();
        let nonce = || RandomState::new().hash_one(());
        let mark = key.map(|key| (key, format!("{:016x}{:016x}", nonce(), nonce())));
        let mut bar = None;
        if let Some((key, nonce)) = &mark {
            let branches = [&mut txn.success, &mut txn.failure];
            for (ops, (tag, _)) in branches.into_iter().zip(MARKER_BRANCH_SUFFIXES) {
                if ops.len() < MAX_TXN_OPS && ops.iter().any(is_write_op) {
                    ops.push(Op::put(*key, format!("{nonce}{tag}")));
                }
            }
            if txn.compares.len() < MAX_TXN_OPS && !asked.failure.iter().any(is_write_op) {
                let key = [key, b"/".as_slice(), nonce.as_bytes()].concat();
                txn.compares.push(Compare::key_missing(key.clone()));
                bar = Some(key);
            }
        }
        Self {
            txn,
            asked,
            mark,
            bar,
            floor,
        }
    }

    /// Whether each branch that changes something has its mark.
    fn all_writes_have_marker(&self) -> bool {
        let marked =
            |sent: &[Op], asked: &[Op]| sent.len() > asked.len() || !asked.iter().any(is_write_op);
        self.mark.is_some()
            && marked(&self.txn.success, &self.asked.success)
            && marked(&self.txn.failure, &self.asked.failure)
    }

    pub(super) fn strip_marker_response(&self, mut answer: TxnResponse) -> TxnResponse {
        let asked = self.original_branch_ops(answer.succeeded);
        answer.responses.truncate(asked.len());
        answer
    }

    fn original_branch_ops(&self, succeeded: bool) -> &[Op] {
        if succeeded {
            &self.asked.success
        } else {
            &self.asked.failure
        }
    }
}

fn unknown_outcome_error(why: &str) -> KvError {
    KvError::from_storage_error(Error::failed(why))
}

impl EtcdKv {
    /// The answer that a transaction has got, if it was done; none if it was not and never will be.
    pub(super) async fn fence_and_recover_response(
        &self,
        sent: &TxnWithCommitMarker<'_>,
    ) -> KvResult<Option<TxnResponse>> {
        if let Some(key) = &sent.bar {
            let request = pb::LeaseGrantRequest {
                ttl: FENCE_KEY_TTL_SECS,
                id: 0,
            };
            let lease =
                self.call_with_retries(|to| async move { to.lease().lease_grant(request).await });
            let request = pb::PutRequest {
                key: key.clone(),
                lease: lease.await?.id,
                ..pb::PutRequest::default()
            };
            let put = self.call_with_retries(|to| {
                let request = request.clone();
                async move { to.kv().put(request).await }
            });
            put.await?;
        }
        match self.find_response_by_marker(sent).await? {
            None if sent.bar.is_none() => {
                Err(unknown_outcome_error("the change may still be made"))
            }
            found => Ok(found),
        }
    }

    /// The answer that a transaction has got, if it was done by now.
    async fn find_response_by_marker(
        &self,
        sent: &TxnWithCommitMarker<'_>,
    ) -> KvResult<Option<TxnResponse>> {
        let (Some((key, nonce)), true) = (&sent.mark, sent.all_writes_have_marker()) else {
            return Err(unknown_outcome_error("the change has no mark"));
        };
        let mut request = RangeRequest::for_key(*key);
        for _ in 0..MAX_MARKER_VERSIONS_SEARCHED {
            let found = self.read_range(&request).await?.kvs.into_iter().next();
            let Some(pair) = found.filter(|pair| pair.mod_revision > sent.floor) else {
                return Ok(None);
            };
            let tag = pair.value.strip_prefix(nonce.as_bytes());
            let branch = MARKER_BRANCH_SUFFIXES
                .iter()
                .find(|(text, _)| tag == Some(text.as_bytes()));
            if let Some((_, succeeded)) = branch {
                let done = self
                    .rebuild_txn_response(sent, pair.mod_revision, *succeeded)
                    .await?;
                return Ok(Some(done));
            }
            if pair.version <= 1 {
                return Ok(None);
            }
            request = request.at_revision(pair.mod_revision - 1);
        }
        Err(unknown_outcome_error("too much was changed since"))
    }

    /// The answers to the operations of a transaction that was done at `revision`, from history.
    async fn rebuild_txn_response(
        &self,
        sent: &TxnWithCommitMarker<'_>,
        revision: Revision,
        succeeded: bool,
    ) -> KvResult<TxnResponse> {
        let ops = sent.original_branch_ops(succeeded);
        let first = ops.iter().position(is_write_op).unwrap_or(ops.len());
        let last = ops.iter().rposition(is_write_op).unwrap_or(0);
        let mut responses = Vec::with_capacity(ops.len());
        for (place, op) in ops.iter().enumerate() {
            responses.push(match op {
                Op::Put(put) => OpResponse::Put(self.rebuild_put_response(put, revision).await?),
                Op::DeleteRange(delete) => {
                    OpResponse::Delete(self.rebuild_delete_response(delete, revision).await?)
                }
                Op::Range(range) => {
                    let at = match (place < first, place > last) {
                        _ if range.revision > 0 => range.revision,
                        (true, _) => revision - 1,
                        (_, true) => revision,
                        _ => return Err(unknown_outcome_error("it read between changes")),
                    };
                    OpResponse::Range(self.read_range(&range.clone().at_revision(at)).await?)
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
        let before = RangeRequest::for_key(put.key.clone()).at_revision(revision - 1);
        let prev_kv = if put.prev_kv {
            self.read_range(&before).await?.kvs.into_iter().next()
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
        let mut before = RangeRequest::for_range(key, end).at_revision(revision - 1);
        before.count_only = !delete.prev_kv;
        let before = self.read_range(&before).await?;
        Ok(DeleteResponse {
            revision,
            deleted: before.count,
            prev_kvs: before.kvs,
        })
    }
}
