//! etcd's gRPC service `KV`, and the helpers with which all services read, check limits and propose
//! changes.
//!
//! Puts and deletes go through the Raft log as transactions with a single operation. Clients
//! compare the errors with etcd's, so the order of the checks matters.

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
    DeleteRequest, Op, OpResponse, PutRequest, RangeRequest, RangeResponse, Revision, Txn,
    TxnResponse,
};

/// The bytes added to a request's size to estimate the size of its Raft log entry. This is no more
/// than etcd's `InternalRaftRequest` adds.
const RAFT_REQUEST_OVERHEAD_BYTES: usize = 24;

/// The bytes counted against the quota for each write, besides its key and value (etcd:
/// `kvOverhead`).
const KV_OVERHEAD_BYTES: usize = 256;

#[tonic::async_trait]
impl pb::kv_server::Kv for EtcdServices {
    async fn range(&self, request: Request<pb::RangeRequest>) -> GrpcResult<pb::RangeResponse> {
        if request.get_ref().key.is_empty() {
            return Err(EtcdError::EmptyKey.into());
        }

        let identity = self.identify_user(&request).await?;
        let range = RangeRequest::try_from(request.into_inner()).map_err(EtcdError::from)?;
        // As in etcd, a learner serves just those reads that may be stale.
        if !range.serializable && self.is_learner() {
            return Err(EtcdError::NotSupportedForLearner.into());
        }

        let response = self.read_range(&identity, &range).await?;
        let header = self.response_header(response.revision);
        Ok(Response::new(pb::RangeResponse { header, ..response.into() }))
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> GrpcResult<pb::PutResponse> {
        validate_put_request(request.get_ref())?;
        let bytes = request.get_ref().key.len() + request.get_ref().value.len();
        self.check_request_size(bytes)?;
        self.ensure_quota_or_raise_alarm(KV_OVERHEAD_BYTES + bytes).await?;

        let identity = self.identify_user(&request).await?;
        let put = PutRequest::from(request.into_inner());
        let (revision, response) = self.propose_single_op(identity, Op::Put(put)).await?;
        let OpResponse::Put(response) = response else {
            return Err(wrong_apply_response_error());
        };

        Ok(Response::new(pb::PutResponse {
            header: self.response_header(revision),
            prev_kv: response.prev_kv.map(Into::into),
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

        let identity = self.identify_user(&request).await?;
        let delete = DeleteRequest::from(request.into_inner());
        let (revision, response) =
            self.propose_single_op(identity, Op::DeleteRange(delete)).await?;
        let OpResponse::Delete(response) = response else {
            return Err(wrong_apply_response_error());
        };

        let header = self.response_header(revision);
        Ok(Response::new(pb::DeleteRangeResponse { header, ..response.into() }))
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> GrpcResult<pb::TxnResponse> {
        validate_txn_request(request.get_ref(), self.node.config().max_txn_ops)?;
        let identity = self.identify_user(&request).await?;
        let size = request.get_ref().encoded_len();
        let access = TxnAccess::from_txn(request.get_ref());
        let has_put = txn_request_has_put(request.get_ref());
        let txn = Txn::try_from(request.into_inner()).map_err(EtcdError::from)?;

        let (revision, response) = if access == TxnAccess::Write {
            self.enforce_txn_size_and_quota(&txn, size, has_put).await?;
            self.propose_txn(identity, txn).await?
        } else {
            let serializable = access == TxnAccess::SerializableRead;
            self.run_read_only_txn(identity, txn, serializable).await?
        };

        let header = self.response_header(revision);
        Ok(Response::new(pb::TxnResponse { header, ..response.into() }))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> GrpcResult<pb::CompactionResponse> {
        let identity = self.require_admin(&request).await?;
        let compact = request.into_inner();
        let outcome =
            self.propose(identity, StateMachineOperation::Compact(compact.revision)).await?;
        outcome.result?;

        // A compaction normally just hides the old revisions, and their rows are deleted later.
        // With `physical`, the client waits until the rows are deleted.
        if compact.physical {
            self.node.state_machine().delete_compacted_rows().await.map_err(EtcdError::internal)?;
        }
        Ok(Response::new(pb::CompactionResponse { header: self.response_header(outcome.revision) }))
    }
}

impl EtcdServices {
    /// Returns the state machine for a read: at once if `serializable`, and otherwise once it has
    /// all acknowledged changes.
    pub(super) async fn linearize_read_unless_serializable(
        &self,
        serializable: bool,
    ) -> EtcdResult<&StateMachine> {
        if serializable {
            Ok(self.node.state_machine())
        } else {
            self.node.wait_for_linearizable_state().await
        }
    }

    /// Reads a range as `identity`. Fails if the user may not read it, or if users or roles changed
    /// during the read.
    pub(super) async fn read_range(
        &self,
        identity: &UserIdentity,
        range: &RangeRequest,
    ) -> EtcdResult<RangeResponse> {
        stats::RANGE_COUNT.add(1);
        let machine = self.linearize_read_unless_serializable(range.serializable).await?;
        let auth = machine.auth();
        if !auth.enabled() {
            return Ok(machine.read_range(range).await?);
        }

        let key = &range.key;
        let end = &range.range_end;
        auth.state().check_key_range_permission(identity, key, end, PermissionType::Read)?;
        let response = machine.read_range(range).await?;
        auth.state().check_auth_revision(identity)?;
        Ok(response)
    }

    pub(super) async fn require_admin<T>(&self, request: &Request<T>) -> EtcdResult<UserIdentity> {
        let identity = self.identify_user(request).await?;
        self.auth().state().check_admin(&identity)?;
        Ok(identity)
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
        if bytes + RAFT_REQUEST_OVERHEAD_BYTES > self.node.config().max_request_bytes {
            return Err(EtcdError::RequestTooLarge);
        }
        Ok(())
    }

    /// Checks that another `bytes` fit into the quota, first compacting if that is needed and
    /// allowed. Otherwise raises the `NoSpace` alarm and fails (etcd: `quotaAlarmer`).
    pub(super) async fn ensure_quota_or_raise_alarm(&self, bytes: usize) -> EtcdResult {
        self.node.compact_if_over_quota(bytes).await;
        if self.node.state_machine().fits_quota(bytes) {
            return Ok(());
        }

        // Reject the request even if raising the alarm fails.
        let _ = self.node.raise_no_space_alarm().await;
        Err(EtcdError::NoSpace)
    }

    async fn enforce_txn_size_and_quota(
        &self,
        txn: &Txn,
        size: usize,
        has_put: bool,
    ) -> EtcdResult {
        self.check_request_size(size)?;
        // A transaction without puts skips the quota, so that keys can still be deleted from a full
        // database.
        if has_put {
            self.ensure_quota_or_raise_alarm(KV_OVERHEAD_BYTES + size).await?;
        }
        check_txn_is_well_formed(txn).map_err(EtcdError::from)?;
        Ok(())
    }

    async fn propose_single_op(
        &self,
        identity: UserIdentity,
        op: Op,
    ) -> Result<(Revision, OpResponse), Status> {
        let (revision, response) = self.propose_txn(identity, Txn::unconditional([op])).await?;
        let op_response = response.responses.into_iter().next();
        Ok((revision, op_response.ok_or_else(wrong_apply_response_error)?))
    }

    /// Replicates a transaction. Returns the store's revision after it, and its response.
    pub(super) async fn propose_txn(
        &self,
        identity: UserIdentity,
        txn: Txn,
    ) -> Result<(Revision, TxnResponse), Status> {
        let outcome = self.propose(identity, StateMachineOperation::Txn(txn)).await?;
        match outcome.result? {
            ApplyResponse::Txn(response) => Ok((outcome.revision, response)),
            _ => Err(wrong_apply_response_error()),
        }
    }

    /// Runs a read-only transaction locally, without a log entry.
    async fn run_read_only_txn(
        &self,
        identity: UserIdentity,
        txn: Txn,
        serializable: bool,
    ) -> Result<(Revision, TxnResponse), Status> {
        let machine = self.linearize_read_unless_serializable(serializable).await?;
        let auth = machine.auth();
        if auth.enabled() {
            // A read-only transaction has no puts, so no lease's keys need to be looked up.
            auth.state().check_txn(&identity, &txn, &|_| Ok(Vec::new()))?;
        }

        let response = machine.run_read_only_txn(&txn).await.map_err(EtcdError::from)?;
        if auth.enabled() {
            auth.state().check_auth_revision(&identity)?;
        }
        Ok((response.revision, response))
    }
}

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

fn txn_request_has_put(txn: &pb::TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(OpRequest::RequestPut(_)) => true,
        Some(OpRequest::RequestTxn(nested)) => txn_request_has_put(nested),
        _ => false,
    })
}

/// Whether a transaction is read-only, and if so, how fresh its reads must be.
#[derive(PartialEq, Eq, Clone, Copy)]
enum TxnAccess {
    Write,
    LinearizableRead,
    SerializableRead,
}

impl TxnAccess {
    /// Classifies a transaction like etcd's `isTxnReadonly` and `isTxnSerializable`: a nested
    /// transaction counts as a write.
    fn from_txn(txn: &pb::TxnRequest) -> Self {
        let mut mode = Self::SerializableRead;
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(OpRequest::RequestRange(range)) if range.serializable => {}
                Some(OpRequest::RequestRange(_)) => mode = Self::LinearizableRead,
                _ => return Self::Write,
            }
        }
        mode
    }
}

/// Validates a transaction in etcd's order (`checkTxnRequest`), because the client sees only the
/// first error.
fn validate_txn_request(txn: &pb::TxnRequest, max_ops: usize) -> EtcdResult {
    let longest_list_len = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    // Subtract this transaction's operations from the `max_ops` limit. Nested transactions may use
    // only the remainder.
    let remaining_ops = max_ops.checked_sub(longest_list_len).ok_or(EtcdError::TooManyOps)?;

    if txn.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(EtcdError::EmptyKey);
    }

    let require_key = |key: &[u8]| {
        if key.is_empty() { Err(EtcdError::EmptyKey) } else { Ok(()) }
    };
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(OpRequest::RequestRange(range)) => require_key(&range.key)?,
            Some(OpRequest::RequestPut(put)) => validate_put_request(put)?,
            Some(OpRequest::RequestDeleteRange(delete)) => require_key(&delete.key)?,
            Some(OpRequest::RequestTxn(nested)) => validate_txn_request(nested, remaining_ops)?,
            // etcd reports an operation without a request with this error.
            None => return Err(EtcdError::KeyNotFound),
        }
    }
    Ok(())
}
