//! etcd's gRPC service `Election`, with which clients choose a leader among themselves.
//!
//! The leader here is the client with the oldest key, and has nothing to do with the Raft leader.
//! The behaviour follows etcd's `server/etcdserver/api/v3election` on `concurrency.Election`.

use std::collections::VecDeque;
use std::pin::Pin;

use futures_util::stream::unfold;
use futures_util::{Stream, StreamExt as _};
use tonic::{Request, Response, Status};

use super::concurrency::{
    CandidateKeyGuard, build_oldest_key_request, format_lock_or_election_key,
};
use super::watch::WatchResponseStream;
use super::{EtcdServices, GrpcResult};
use crate::auth::RequestCredentials;
use netpipe_store::proto::etcdserverpb::WatchResponse;
use netpipe_store::proto::mvccpb::event::EventType;
use netpipe_store::proto::v3electionpb as pb;
use netpipe_store::{Compare, KeyValue, Op, OpResponse, Revision, Txn};

#[tonic::async_trait]
impl pb::election_server::Election for EtcdServices {
    type ObserveStream = Pin<Box<dyn Stream<Item = Result<pb::LeaderResponse, Status>> + Send>>;

    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> GrpcResult<pb::CampaignResponse> {
        let credentials = self.extract_credentials(&request);
        let pb::CampaignRequest { name, lease, value } = request.into_inner();
        let lease = self.renew_or_grant_session_lease(&credentials, lease).await?;

        let key = format_lock_or_election_key(&name, lease);
        let (revision, existing) =
            self.create_or_get_candidate_key(&credentials, &key, &value, lease).await?;

        // The guard deletes the candidate's key if this request is cancelled.
        let create_revision =
            existing.as_ref().map_or(revision, |existing| existing.create_revision);
        let key_guard = CandidateKeyGuard::new(self, key.clone(), create_revision);
        if existing.is_some_and(|existing| existing.value != value) {
            self.put_leader_value(&credentials, &key, create_revision, value, lease).await?;
        }

        // The candidate is elected once all older candidates' keys are deleted. Then disarm the
        // guard, so that the candidate's key outlives this request.
        self.wait_for_older_keys_deleted(&credentials, &name, create_revision).await?;
        key_guard.disarm();

        Ok(Response::new(pb::CampaignResponse {
            header: self.response_header(revision),
            leader: Some(pb::LeaderKey { name, key, rev: create_revision, lease }),
        }))
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> GrpcResult<pb::ProclaimResponse> {
        let credentials = self.extract_credentials(&request);
        let pb::ProclaimRequest { leader, value } = request.into_inner();
        let leader = leader.ok_or_else(missing_leader_field_error)?;
        let lease = self.renew_or_grant_session_lease(&credentials, leader.lease).await?;

        let key = &leader.key;
        let create_revision = leader.rev;
        let revision =
            self.put_leader_value(&credentials, key, create_revision, value, lease).await?;
        Ok(Response::new(pb::ProclaimResponse { header: self.response_header(revision) }))
    }

    async fn leader(&self, request: Request<pb::LeaderRequest>) -> GrpcResult<pb::LeaderResponse> {
        let credentials = self.extract_credentials(&request);
        let name = request.into_inner().name;
        let oldest_key = build_oldest_key_request(&name);
        let response = self.read_range_as_user(&credentials, &oldest_key).await?;

        let Some(kv) = response.kvs.into_iter().next() else {
            return Err(Status::unknown("election: no leader"));
        };
        Ok(Response::new(pb::LeaderResponse {
            header: self.response_header(response.revision),
            kv: Some(kv.into()),
        }))
    }

    async fn observe(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> GrpcResult<Self::ObserveStream> {
        let observer = ElectionObserver {
            credentials: self.extract_credentials(&request),
            services: self.clone(),
            name: request.into_inner().name,
            leader_watch: None,
            pending_updates: VecDeque::new(),
        };

        let stream = unfold(observer, |mut observer| async {
            let next = observer.next_leader_update().await;
            next.map(|update| (Ok(update), observer))
        });
        Ok(Response::new(Box::pin(stream)))
    }

    async fn resign(&self, request: Request<pb::ResignRequest>) -> GrpcResult<pb::ResignResponse> {
        let credentials = self.extract_credentials(&request);
        let leader = request.into_inner().leader.ok_or_else(missing_leader_field_error)?;
        // As in etcd, the candidate's lease is renewed or granted first, although resigning needs
        // no lease.
        self.renew_or_grant_session_lease(&credentials, leader.lease).await?;

        // Leave the key alone if it has been deleted and created again, because it then belongs to
        // a later campaign.
        let is_same_key = Compare::create_revision_equals(leader.key.clone(), leader.rev);
        let resign = Txn::when([is_same_key]).then([Op::delete(leader.key)]);
        let (revision, _) = self.propose_txn_as_user(&credentials, resign).await?;
        Ok(Response::new(pb::ResignResponse { header: self.response_header(revision) }))
    }
}

fn missing_leader_field_error() -> Status {
    Status::unknown("\"leader\" field must be provided")
}

impl EtcdServices {
    /// Creates a candidate's key. Returns the store's revision, and the existing key if this lease
    /// is already campaigning.
    async fn create_or_get_candidate_key(
        &self,
        credentials: &RequestCredentials,
        key: &[u8],
        value: &[u8],
        lease: i64,
    ) -> Result<(Revision, Option<KeyValue>), Status> {
        let create_key = Txn::when([Compare::key_missing_txn_guard(key.to_vec())])
            .then([Op::put_op_with_lease(key.to_vec(), value.to_vec(), lease)])
            .otherwise([Op::get(key.to_vec())]);
        let (revision, response) = self.propose_txn_as_user(credentials, create_key).await?;
        let existing = match response.responses.into_iter().next() {
            Some(OpResponse::Range(range)) => range.kvs.into_iter().next(),
            _ => None,
        };
        Ok((revision, existing))
    }

    /// Changes the value of a candidate's key, and returns the revision of that change. Fails
    /// unless the key exists with this `create_revision`.
    async fn put_leader_value(
        &self,
        credentials: &RequestCredentials,
        key: &[u8],
        create_revision: Revision,
        value: Vec<u8>,
        lease: i64,
    ) -> Result<Revision, Status> {
        if key.is_empty() {
            return Err(Status::unknown("etcdserver: key is not provided"));
        }

        let is_same_key = Compare::create_revision_equals(key, create_revision);
        let put = Txn::when([is_same_key]).then([Op::put_op_with_lease(key, value, lease)]);
        let (revision, response) = self.propose_txn_as_user(credentials, put).await?;
        if !response.succeeded {
            return Err(Status::unknown("election: not leader"));
        }
        Ok(revision)
    }
}

/// The state of an `Observe` stream, which reports each new leader and each value that a leader
/// proclaims.
struct ElectionObserver {
    services: EtcdServices,
    credentials: RequestCredentials,
    name: Vec<u8>,
    /// The watch on the current leader's key; `None` while the leader is unknown.
    leader_watch: Option<WatchResponseStream>,
    pending_updates: VecDeque<pb::LeaderResponse>,
}

impl ElectionObserver {
    /// Returns the next leader or proclaimed value, or `None` once the stream ends, for example
    /// after an error.
    async fn next_leader_update(&mut self) -> Option<pb::LeaderResponse> {
        loop {
            if let Some(update) = self.pending_updates.pop_front() {
                return Some(update);
            }
            let Some(leader_watch) = &mut self.leader_watch else {
                return self.find_and_watch_leader().await;
            };

            let response = filter_out_ended_watch_response(leader_watch.next().await)?;
            for event in response.events {
                if event.r#type() == EventType::Delete {
                    self.leader_watch = None;
                    break;
                }
                let header = response.header;
                let kv = event.kv;
                self.pending_updates.push_back(pb::LeaderResponse { header, kv });
            }
        }
    }

    async fn find_and_watch_leader(&mut self) -> Option<pb::LeaderResponse> {
        let oldest_key = build_oldest_key_request(&self.name);
        let response =
            self.services.read_range_as_user(&self.credentials, &oldest_key).await.ok()?;
        let (revision, kv) = match response.kvs.into_iter().next() {
            Some(kv) => (response.revision, kv.into()),
            None => self.wait_for_first_candidate(response.revision).await?,
        };

        let watch = WatchResponseStream::watch_key(&self.services, kv.key.clone(), revision + 1);
        self.leader_watch = Some(watch.ok()?);
        Some(pb::LeaderResponse { header: self.services.response_header(revision), kv: Some(kv) })
    }

    /// Waits until somebody campaigns, and returns that key with its revision. Returns `None` if
    /// the watch ends first.
    async fn wait_for_first_candidate(
        &self,
        start_revision: Revision,
    ) -> Option<(Revision, netpipe_store::proto::mvccpb::KeyValue)> {
        let prefix = [&self.name[..], b"/"].concat();
        let mut events =
            WatchResponseStream::watch_prefix(&self.services, prefix, start_revision).ok()?;
        loop {
            let response = filter_out_ended_watch_response(events.next().await)?;
            let put = response.events.into_iter().find(|event| event.r#type() == EventType::Put);
            if let Some(kv) = put.and_then(|event| event.kv) {
                return Some((kv.mod_revision, kv));
            }
        }
    }
}

/// Returns a watch's response, or `None` if the watch has ended, failed or been cancelled.
fn filter_out_ended_watch_response(
    next: Option<Result<WatchResponse, Status>>,
) -> Option<WatchResponse> {
    next?.ok().filter(|response| !response.canceled)
}
