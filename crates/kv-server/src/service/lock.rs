//! The service `Lock` (etcd: `server/etcdserver/api/v3lock` on `concurrency.Mutex`).

use tonic::{Request, Response, Status};

use super::concurrency::{
    CandidateKeyGuard, error_to_unknown_status, oldest_or_newest_key_request,
};
use super::kv::wrong_apply_response_error;
use super::{EtcdServices, GrpcResult};
use crate::EtcdError;
use netpipe_store::proto::v3lockpb as pb;
use netpipe_store::{Compare, KeyValue, Op, OpResponse, RangeRequest, SortOrder, Txn};

#[tonic::async_trait]
impl pb::lock_server::Lock for EtcdServices {
    async fn lock(&self, request: Request<pb::LockRequest>) -> GrpcResult<pb::LockResponse> {
        let credentials = self.extract_credentials(&request);
        let pb::LockRequest { name, lease } = request.into_inner();
        let lease = self
            .renew_or_grant_session_lease(&credentials, lease)
            .await?;

        // Create this lease's key unless it exists, and read the lock's owner, which is the oldest
        // key.
        let key = [&name[..], format!("/{lease:x}").as_bytes()].concat();
        let get_owner = || Op::Range(oldest_or_newest_key_request(&name, SortOrder::Ascend));
        let create_key = Txn::when([Compare::key_missing(key.clone())])
            .then([Op::put_leased(key.clone(), "", lease), get_owner()])
            .otherwise([Op::get(key.clone()), get_owner()]);
        let (revision, response) = self.propose_txn_as_user(&credentials, create_key).await?;

        // Find the create revision of this lease's key, which is its place in the queue.
        let mut responses = response.responses.into_iter();
        let create_revision = match responses.next() {
            Some(OpResponse::Put(_)) => revision,
            Some(own_range) => {
                first_kv_of_range(own_range)
                    .ok_or_else(wrong_apply_response_error)?
                    .create_revision
            }
            None => return Err(wrong_apply_response_error()),
        };
        let key_guard = CandidateKeyGuard::new(self, key, create_revision);

        // The lock is acquired at once if this key is the oldest.
        let owner = responses.next().and_then(first_kv_of_range);
        if owner.is_none_or(|owner| owner.create_revision == create_revision) {
            let header = self.response_header(revision);
            let key = key_guard.disarm();
            return Ok(Response::new(pb::LockResponse { header, key }));
        }

        self.wait_for_older_keys_deleted(&credentials, &name, create_revision)
            .await?;
        // Check that this request's key still exists. It is deleted if its lease expired during the
        // wait.
        let own_key = self
            .read_range_as_user(&credentials, &RangeRequest::for_key(key_guard.key.clone()))
            .await?;
        if own_key.kvs.is_empty() {
            key_guard.disarm();
            return Err(Status::unknown("mutex: session is expired"));
        }

        Ok(Response::new(pb::LockResponse {
            header: self.response_header(own_key.revision),
            key: key_guard.disarm(),
        }))
    }

    async fn unlock(&self, request: Request<pb::UnlockRequest>) -> GrpcResult<pb::UnlockResponse> {
        let credentials = self.extract_credentials(&request);
        let key = request.into_inner().key;
        if key.is_empty() {
            return Err(error_to_unknown_status(&EtcdError::EmptyKey));
        }

        let (revision, _) = self
            .propose_txn_as_user(&credentials, Txn::unconditional([Op::delete(key)]))
            .await?;
        Ok(Response::new(pb::UnlockResponse {
            header: self.response_header(revision),
        }))
    }
}

fn first_kv_of_range(response: OpResponse) -> Option<KeyValue> {
    match response {
        OpResponse::Range(range) => range.kvs.into_iter().next(),
        _ => None,
    }
}
