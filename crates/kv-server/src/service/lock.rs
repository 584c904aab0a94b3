//! etcd's gRPC service `Lock`, a mutex for clients on different hosts. The behaviour follows etcd's
//! `server/etcdserver/api/v3lock` on `concurrency.Mutex`.

use tonic::{Request, Response, Status};

use super::concurrency::{
    CandidateKeyGuard, build_oldest_key_request, error_to_unknown_status,
    format_lock_or_election_key,
};
use super::kv::wrong_apply_response_error;
use super::{EtcdServices, GrpcResult};
use crate::EtcdError;
use crate::auth::RequestCredentials;
use netpipe_store::proto::v3lockpb as pb;
use netpipe_store::{Compare, KeyValue, LeaseId, Op, OpResponse, RangeRequest, Revision, Txn};

#[tonic::async_trait]
impl pb::lock_server::Lock for EtcdServices {
    async fn lock(&self, request: Request<pb::LockRequest>) -> GrpcResult<pb::LockResponse> {
        let credentials = self.extract_credentials(&request);
        let pb::LockRequest { name, lease } = request.into_inner();
        let lease = self.renew_or_grant_session_lease(&credentials, lease).await?;

        let key = format_lock_or_election_key(&name, lease);
        let place = self.create_or_get_lock_waiter_key(&credentials, &name, &key, lease).await?;
        let key_guard = CandidateKeyGuard::new(self, key, place.create_revision);
        if place.is_first {
            let header = self.response_header(place.store_revision);
            let key = key_guard.disarm();
            return Ok(Response::new(pb::LockResponse { header, key }));
        }

        self.wait_for_older_keys_deleted(&credentials, &name, place.create_revision).await?;
        // Check that this request's key still exists. It is deleted if its lease expired during the
        // wait.
        let own_key_lookup = self
            .read_range_as_user(&credentials, &RangeRequest::for_key(key_guard.key.clone()))
            .await?;
        if own_key_lookup.kvs.is_empty() {
            key_guard.disarm();
            return Err(Status::unknown("mutex: session is expired"));
        }

        Ok(Response::new(pb::LockResponse {
            header: self.response_header(own_key_lookup.revision),
            key: key_guard.disarm(),
        }))
    }

    async fn unlock(&self, request: Request<pb::UnlockRequest>) -> GrpcResult<pb::UnlockResponse> {
        let credentials = self.extract_credentials(&request);
        let key = request.into_inner().key;
        if key.is_empty() {
            return Err(error_to_unknown_status(&EtcdError::EmptyKey));
        }

        let (revision, _) =
            self.propose_txn_as_user(&credentials, Txn::unconditional([Op::delete(key)])).await?;
        Ok(Response::new(pb::UnlockResponse { header: self.response_header(revision) }))
    }
}

struct QueuePlace {
    /// The create revision of the client's key, by which the queue is ordered.
    create_revision: Revision,
    /// Whether no key is older, so that the client has the lock.
    is_first: bool,
    store_revision: Revision,
}

impl EtcdServices {
    async fn create_or_get_lock_waiter_key(
        &self,
        credentials: &RequestCredentials,
        name: &[u8],
        key: &[u8],
        lease: LeaseId,
    ) -> Result<QueuePlace, Status> {
        let get_oldest = || Op::Range(build_oldest_key_request(name));
        let create_key = Txn::when([Compare::key_missing_txn_guard(key.to_vec())])
            .then([Op::put_op_with_lease(key.to_vec(), "", lease), get_oldest()])
            .otherwise([Op::get(key.to_vec()), get_oldest()]);
        let (store_revision, response) = self.propose_txn_as_user(credentials, create_key).await?;

        let mut responses = response.responses.into_iter();
        let put_or_get = responses.next().ok_or_else(wrong_apply_response_error)?;
        let oldest = responses.next().and_then(first_kv_of_range);

        let create_revision = match put_or_get {
            OpResponse::Put(_) => store_revision,
            // The same lease has asked for this lock before, and keeps its place in the queue.
            get => {
                let existing = first_kv_of_range(get).ok_or_else(wrong_apply_response_error)?;
                existing.create_revision
            }
        };
        Ok(QueuePlace {
            create_revision,
            is_first: oldest.is_none_or(|oldest| oldest.create_revision == create_revision),
            store_revision,
        })
    }
}

fn first_kv_of_range(response: OpResponse) -> Option<KeyValue> {
    match response {
        OpResponse::Range(range) => range.kvs.into_iter().next(),
        _ => None,
    }
}
