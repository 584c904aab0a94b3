//! The service `KV`.

use prost::Message as _;
use tonic::{Request, Response, Status};

use super::{EtcdServices, GrpcResult};
use crate::auth::PermissionType;
use crate::error::EtcdResult;
use crate::state_machine::StateMachine;
use crate::{
    ApplyOutcome, ApplyResponse, EtcdError, RaftCommand, StateMachineOperation, UserIdentity, stats,
};
use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::proto::etcdserverpb::request_op::Request as OpRequest;
use netpipe_store::state::check_txn_is_well_formed;
use netpipe_store::{
    DeleteRequest, Op, OpResponse, PutRequest, RangeRequest, RangeResponse, Txn, TxnResponse,
};

/// The overhead of a request in the log: at most that of etcd's `InternalRaftRequest`.
const RAFT_REQUEST_OVERHEAD_BYTES: usize = 24;

/// The overhead of a key besides itself and its value (etcd: `kvOverhead`).
const KV_OVERHEAD_BYTES: usize = 256;

#[tonic::async_trait]
impl pb::kv_server::Kv for EtcdServices {
    async fn range(&self, request: Request<pb::RangeRequest>) -> GrpcResult<pb::RangeResponse> {
        if request.get_ref().key.is_empty() {
            return Err(EtcdError::EmptyKey.into());
        }
        let who = self.identify_user(&request).await?;
        let range = RangeRequest::try_from(request.into_inner()).map_err(EtcdError::from)?;
        if !range.serializable && self.is_learner() {
            return Err(EtcdError::NotSupportedForLearner.into());
        }
        let found = self.read_range(&who, &range).await?;
        let header = self.response_header(found.revision);
        Ok(Response::new(pb::RangeResponse {
            header,
            ..found.into()
        }))
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> GrpcResult<pb::PutResponse> {
        validate_put_request(request.get_ref())?;
        let bytes = request.get_ref().key.len() + request.get_ref().value.len();
        self.check_request_size(bytes)?;
        self.ensure_quota_or_raise_alarm(KV_OVERHEAD_BYTES + bytes)
            .await?;
        let who = self.identify_user(&request).await?;
        let put = PutRequest::from(request.into_inner());
        let (revision, done) = self.propose_single_op(who, Op::Put(put)).await?;
        let OpResponse::Put(done) = done else {
            return Err(wrong_apply_response_error());
        };
        Ok(Response::new(pb::PutResponse {
            header: self.response_header(revision),
            prev_kv: done.prev_kv.map(Into::into),
        }))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> GrpcResult<pb::DeleteRangeResponse> {
        if request.get_ref().key.is_empty() {
            return Err(EtcdError::EmptyKey.into());
        }
        self.check_request_size(request.get_ref().encoded_len())?;
        let who = self.identify_user(&request).await?;
        let delete = DeleteRequest::from(request.into_inner());
        let (revision, done) = self.propose_single_op(who, Op::DeleteRange(delete)).await?;
        let OpResponse::Delete(done) = done else {
            return Err(wrong_apply_response_error());
        };
        let header = self.response_header(revision);
        Ok(Response::new(pb::DeleteRangeResponse {
            header,
            ..done.into()
        }))
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> GrpcResult<pb::TxnResponse> {
        validate_txn_request(request.get_ref(), self.node.config().max_txn_ops)?;
        let who = self.identify_user(&request).await?;
        let size = request.get_ref().encoded_len();
        let reads = TxnReadMode::from_txn(request.get_ref());
        let puts = txn_request_has_put(request.get_ref());
        let txn = Txn::try_from(request.into_inner()).map_err(EtcdError::from)?;
        let (revision, done) = match reads {
            TxnReadMode::Not => {
                self.check_request_size(size)?;
                if puts {
                    self.ensure_quota_or_raise_alarm(KV_OVERHEAD_BYTES + size)
                        .await?;
                }
                check_txn_is_well_formed(&txn).map_err(EtcdError::from)?;
                self.propose_txn(who, txn).await?
            }
            reads => {
                self.run_read_only_txn(who, txn, reads == TxnReadMode::Serializable)
                    .await?
            }
        };
        let header = self.response_header(revision);
        Ok(Response::new(pb::TxnResponse {
            header,
            ..done.into()
        }))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> GrpcResult<pb::CompactionResponse> {
        let who = self.require_admin(&request).await?;
        let compact = request.into_inner();
        let outcome = self
            .propose(who, StateMachineOperation::Compact(compact.revision))
            .await?;
        outcome.result?;
        if compact.physical {
            let swept = self.node.state_machine().delete_compacted_rows().await;
            swept.map_err(EtcdError::internal)?;
        }
        Ok(Response::new(pb::CompactionResponse {
            header: self.response_header(outcome.revision),
        }))
    }
}

impl EtcdServices {
    /// The state to read: this member's own, or one that has all that was acknowledged.
    pub(super) async fn state_machine_for_read(
        &self,
        serializable: bool,
    ) -> EtcdResult<&StateMachine> {
        if serializable {
            Ok(self.node.state_machine())
        } else {
            self.node.wait_for_linearizable_state().await
        }
    }

    pub(super) async fn read_range(
        &self,
        identity: &UserIdentity,
        range: &RangeRequest,
    ) -> EtcdResult<RangeResponse> {
        stats::RANGE_COUNT.add(1);
        let machine = self.state_machine_for_read(range.serializable).await?;
        let auth = machine.auth();
        if !auth.enabled() {
            return Ok(machine.read_range(range).await?);
        }
        let key = &range.key;
        let end = &range.range_end;
        auth.state()
            .check_range(identity, key, end, PermissionType::Read)?;
        let found = machine.read_range(range).await?;
        auth.state().check_auth_revision(identity)?;
        Ok(found)
    }

    /// Finds out who asks for what only administrators may do, and refuses others.
    pub(super) async fn require_admin<T>(&self, request: &Request<T>) -> EtcdResult<UserIdentity> {
        let who = self.identify_user(request).await?;
        self.auth().state().check_admin(&who)?;
        Ok(who)
    }

    pub(super) async fn propose(
        &self,
        identity: UserIdentity,
        change: StateMachineOperation,
    ) -> EtcdResult<ApplyOutcome> {
        let change = change.into();
        self.node.propose(RaftCommand { identity, change }).await
    }

    pub(super) fn check_request_size(&self, bytes: usize) -> EtcdResult {
        if bytes + RAFT_REQUEST_OVERHEAD_BYTES > self.node.config().max_request {
            return Err(EtcdError::RequestTooLarge);
        }
        Ok(())
    }

    /// Refuses what is to be stored if there is no room for it, and tells all members (etcd:
    /// `quotaAlarmer`).
    pub(super) async fn ensure_quota_or_raise_alarm(&self, bytes: usize) -> EtcdResult {
        self.node.compact_if_over_quota(bytes).await;
        if self.node.state_machine().fits_quota(bytes) {
            return Ok(());
        }
        // The request is refused, whether the alarm reaches the other members or not.
        let _ = self.node.raise_no_space_alarm().await;
        Err(EtcdError::NoSpace)
    }

    async fn propose_single_op(
        &self,
        identity: UserIdentity,
        op: Op,
    ) -> Result<(i64, OpResponse), Status> {
        let (revision, done) = self.propose_txn(identity, Txn::unconditional([op])).await?;
        let first = done.responses.into_iter().next();
        Ok((revision, first.ok_or_else(wrong_apply_response_error)?))
    }

    pub(super) async fn propose_txn(
        &self,
        identity: UserIdentity,
        txn: Txn,
    ) -> Result<(i64, TxnResponse), Status> {
        let outcome = self
            .propose(identity, StateMachineOperation::Txn(txn))
            .await?;
        match outcome.result? {
            ApplyResponse::Txn(done) => Ok((outcome.revision, done)),
            _ => Err(wrong_apply_response_error()),
        }
    }

    /// Answers a transaction that changes nothing; it enters no log.
    async fn run_read_only_txn(
        &self,
        identity: UserIdentity,
        txn: Txn,
        serializable: bool,
    ) -> Result<(i64, TxnResponse), Status> {
        let machine = self.state_machine_for_read(serializable).await?;
        let auth = machine.auth();
        if auth.enabled() {
            auth.state()
                .check_txn(&identity, &txn, &|_| Ok(Vec::new()))?;
        }
        let done = machine
            .run_read_only_txn(&txn)
            .await
            .map_err(EtcdError::from)?;
        if auth.enabled() {
            auth.state().check_auth_revision(&identity)?;
        }
        Ok((done.revision, done))
    }
}

/// The state machine's answer is not to what was asked.
pub(super) fn wrong_apply_response_error() -> Status {
    Status::internal("etcdserver: the answer does not fit the request")
}

fn validate_put_request(put: &pb::PutRequest) -> EtcdResult {
    if put.key.is_empty() {
        return Err(EtcdError::EmptyKey);
    }
    if put.ignore_value && !put.value.is_empty() {
        return Err(EtcdError::ValueProvided);
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(EtcdError::LeaseProvided);
    }
    Ok(())
}

/// Whether a transaction stores anything, in either branch.
fn txn_request_has_put(txn: &pb::TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure);
    ops.any(|op| match &op.request {
        Some(OpRequest::RequestPut(_)) => true,
        Some(OpRequest::RequestTxn(nested)) => txn_request_has_put(nested),
        _ => false,
    })
}

/// Whether a transaction reads alone, and how.
#[derive(PartialEq, Eq, Clone, Copy)]
enum TxnReadMode {
    /// It may change something.
    Not,
    /// It is to see all that was acknowledged.
    Linearizable,
    /// It may be behind.
    Serializable,
}

impl TxnReadMode {
    /// As etcd's `isTxnReadonly` and `isTxnSerializable`: a nested transaction counts as a change.
    fn from_txn(txn: &pb::TxnRequest) -> Self {
        let mut reads = Self::Serializable;
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(OpRequest::RequestRange(range)) if range.serializable => {}
                Some(OpRequest::RequestRange(_)) => reads = Self::Linearizable,
                _ => return Self::Not,
            }
        }
        reads
    }
}

/// Checks in etcd's order (`checkTxnRequest`), for the first fault is the one that is told.
fn validate_txn_request(txn: &pb::TxnRequest, max_ops: usize) -> EtcdResult {
    let longest = txn
        .compare
        .len()
        .max(txn.success.len())
        .max(txn.failure.len());
    let left = max_ops.checked_sub(longest).ok_or(EtcdError::TooManyOps)?;
    if txn.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(EtcdError::EmptyKey);
    }
    let empty = |key: &[u8]| {
        if key.is_empty() {
            Err(EtcdError::EmptyKey)
        } else {
            Ok(())
        }
    };
    let mut ops = txn.success.iter().chain(&txn.failure);
    ops.try_for_each(|op| match &op.request {
        Some(OpRequest::RequestRange(range)) => empty(&range.key),
        Some(OpRequest::RequestPut(put)) => validate_put_request(put),
        Some(OpRequest::RequestDeleteRange(delete)) => empty(&delete.key),
        Some(OpRequest::RequestTxn(nested)) => validate_txn_request(nested, left),
        None => Err(EtcdError::KeyNotFound),
    })
}
