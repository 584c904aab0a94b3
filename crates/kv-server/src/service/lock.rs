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
        let claim = self.extract_credentials(&request);
        let pb::LockRequest { name, lease } = request.into_inner();
        let lease = self.renew_or_grant_session_lease(&claim, lease).await?;
        let key = [&name[..], format!("/{lease:x}").as_bytes()].concat();
        let owner = || Op::Range(oldest_or_newest_key_request(&name, SortOrder::Ascend));
        let enter = Txn::when([Compare::key_missing(key.clone())])
            .then([Op::put_leased(key.clone(), "", lease), owner()])
            .otherwise([Op::get(key.clone()), owner()]);
        let (revision, done) = self.propose_txn_as_user(&claim, enter).await?;
        let mut responses = done.responses.into_iter();
        let created = match responses.next() {
            Some(OpResponse::Put(_)) => revision,
            Some(own) => {
                first_kv_of_range(own)
                    .ok_or_else(wrong_apply_response_error)?
                    .create_revision
            }
            None => return Err(wrong_apply_response_error()),
        };
        let entry = CandidateKeyGuard::new(self, key, created);
        let owner = responses.next().and_then(first_kv_of_range);
        if owner.is_none_or(|owner| owner.create_revision == created) {
            let header = self.response_header(revision);
            let key = entry.disarm();
            return Ok(Response::new(pb::LockResponse { header, key }));
        }
        self.wait_for_older_keys_deleted(&claim, &name, created)
            .await?;
        // The lease may have ended while it waited.
        let own = self
            .read_range_as_user(&claim, &RangeRequest::for_key(entry.key.clone()))
            .await?;
        if own.kvs.is_empty() {
            entry.disarm();
            return Err(Status::unknown("mutex: session is expired"));
        }
        Ok(Response::new(pb::LockResponse {
            header: self.response_header(own.revision),
            key: entry.disarm(),
        }))
    }

    async fn unlock(&self, request: Request<pb::UnlockRequest>) -> GrpcResult<pb::UnlockResponse> {
        let claim = self.extract_credentials(&request);
        let key = request.into_inner().key;
        if key.is_empty() {
            return Err(error_to_unknown_status(&EtcdError::EmptyKey));
        }
        let (revision, _) = self
            .propose_txn_as_user(&claim, Txn::unconditional([Op::delete(key)]))
            .await?;
        Ok(Response::new(pb::UnlockResponse {
            header: self.response_header(revision),
        }))
    }
}

fn first_kv_of_range(response: OpResponse) -> Option<KeyValue> {
    match response {
        OpResponse::Range(found) => found.kvs.into_iter().next(),
        _ => None,
    }
}
