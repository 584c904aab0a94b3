//! The service `Election` (etcd: `server/etcdserver/api/v3election` on `concurrency.Election`).

use std::collections::VecDeque;
use std::pin::Pin;

use futures_util::stream::unfold;
use futures_util::{Stream, StreamExt as _};
use tonic::{Request, Response, Status};

use super::concurrency::{CandidateKeyGuard, oldest_or_newest_key_request};
use super::watch::WatchResponseStream;
use super::{EtcdServices, GrpcResult};
use crate::auth::RequestCredentials;
use netpipe_store::proto::etcdserverpb::WatchResponse;
use netpipe_store::proto::mvccpb::event::EventType;
use netpipe_store::proto::v3electionpb as pb;
use netpipe_store::{Compare, Op, OpResponse, Revision, SortOrder, Txn};

#[tonic::async_trait]
impl pb::election_server::Election for EtcdServices {
    type ObserveStream = Pin<Box<dyn Stream<Item = Result<pb::LeaderResponse, Status>> + Send>>;

    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> GrpcResult<pb::CampaignResponse> {
        let claim = self.extract_credentials(&request);
        let pb::CampaignRequest { name, lease, value } = request.into_inner();
        let lease = self.renew_or_grant_session_lease(&claim, lease).await?;
        let key = [&name[..], format!("/{lease:x}").as_bytes()].concat();
        let enter = Txn::when([Compare::key_missing(key.clone())])
            .then([Op::put_leased(key.clone(), value.clone(), lease)])
            .otherwise([Op::get(key.clone())]);
        let (revision, done) = self.propose_txn_as_user(&claim, enter).await?;
        let own = match done.responses.into_iter().next() {
            Some(OpResponse::Range(found)) => found.kvs.into_iter().next(),
            _ => None,
        };
        let created = own.as_ref().map_or(revision, |own| own.create_revision);
        let entry = CandidateKeyGuard::new(self, key.clone(), created);
        if own.is_some_and(|own| own.value != value) {
            self.put_leader_value(&claim, &key, created, value, lease)
                .await?;
        }
        self.wait_for_older_keys_deleted(&claim, &name, created)
            .await?;
        entry.disarm();
        Ok(Response::new(pb::CampaignResponse {
            header: self.response_header(revision),
            leader: Some(pb::LeaderKey {
                name,
                key,
                rev: created,
                lease,
            }),
        }))
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> GrpcResult<pb::ProclaimResponse> {
        let claim = self.extract_credentials(&request);
        let pb::ProclaimRequest { leader, value } = request.into_inner();
        let leader = leader.ok_or_else(missing_leader_field_error)?;
        let lease = self
            .renew_or_grant_session_lease(&claim, leader.lease)
            .await?;
        let key = &leader.key;
        let created = leader.rev;
        let revision = self
            .put_leader_value(&claim, key, created, value, lease)
            .await?;
        Ok(Response::new(pb::ProclaimResponse {
            header: self.response_header(revision),
        }))
    }

    async fn leader(&self, request: Request<pb::LeaderRequest>) -> GrpcResult<pb::LeaderResponse> {
        let claim = self.extract_credentials(&request);
        let name = request.into_inner().name;
        let first = oldest_or_newest_key_request(&name, SortOrder::Ascend);
        let found = self.read_range_as_user(&claim, &first).await?;
        let Some(kv) = found.kvs.into_iter().next() else {
            return Err(Status::unknown("election: no leader"));
        };
        Ok(Response::new(pb::LeaderResponse {
            header: self.response_header(found.revision),
            kv: Some(kv.into()),
        }))
    }

    async fn observe(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> GrpcResult<Self::ObserveStream> {
        let watch = ElectionObserver {
            claim: self.extract_credentials(&request),
            services: self.clone(),
            name: request.into_inner().name,
            leader: None,
            told: VecDeque::new(),
        };
        let stream = unfold(watch, |mut watch| async {
            let next = watch.next_leader_update().await;
            next.map(|told| (Ok(told), watch))
        });
        Ok(Response::new(Box::pin(stream)))
    }

    async fn resign(&self, request: Request<pb::ResignRequest>) -> GrpcResult<pb::ResignResponse> {
        let claim = self.extract_credentials(&request);
        let leader = request
            .into_inner()
            .leader
            .ok_or_else(missing_leader_field_error)?;
        self.renew_or_grant_session_lease(&claim, leader.lease)
            .await?;
        let own = Compare::create_revision_equals(leader.key.clone(), leader.rev);
        let resign = Txn::when([own]).then([Op::delete(leader.key)]);
        let (revision, _) = self.propose_txn_as_user(&claim, resign).await?;
        Ok(Response::new(pb::ResignResponse {
            header: self.response_header(revision),
        }))
    }
}

fn missing_leader_field_error() -> Status {
    Status::unknown("\"leader\" field must be provided")
}

impl EtcdServices {
    /// Gives the leader's key another value; returns the revision that did.
    async fn put_leader_value(
        &self,
        credentials: &RequestCredentials,
        key: &[u8],
        created: Revision,
        value: Vec<u8>,
        lease: i64,
    ) -> Result<Revision, Status> {
        if key.is_empty() {
            return Err(Status::unknown("etcdserver: key is not provided"));
        }
        let own = Compare::create_revision_equals(key, created);
        let put = Txn::when([own]).then([Op::put_leased(key, value, lease)]);
        let (revision, done) = self.propose_txn_as_user(credentials, put).await?;
        if !done.succeeded {
            return Err(Status::unknown("election: not leader"));
        }
        Ok(revision)
    }
}

/// The messages to an election's observer: each leader, and each value that a leader proclaims.
struct ElectionObserver {
    services: EtcdServices,
    claim: RequestCredentials,
    name: Vec<u8>,
    leader: Option<WatchResponseStream>,
    told: VecDeque<pb::LeaderResponse>,
}

impl ElectionObserver {
    /// `None` when there is no more to be learned, as after an error.
    async fn next_leader_update(&mut self) -> Option<pb::LeaderResponse> {
        loop {
            if let Some(told) = self.told.pop_front() {
                return Some(told);
            }
            let Some(leader) = &mut self.leader else {
                return self.find_and_watch_leader().await;
            };
            let response = watch_response_if_active(leader.next().await)?;
            for event in response.events {
                if event.r#type() == EventType::Delete {
                    self.leader = None;
                    break;
                }
                let header = response.header;
                let kv = event.kv;
                self.told.push_back(pb::LeaderResponse { header, kv });
            }
        }
    }

    /// The leader that there is, or the first to come.
    async fn find_and_watch_leader(&mut self) -> Option<pb::LeaderResponse> {
        let first = oldest_or_newest_key_request(&self.name, SortOrder::Ascend);
        let found = self
            .services
            .read_range_as_user(&self.claim, &first)
            .await
            .ok()?;
        let (revision, kv) = match found.kvs.into_iter().next() {
            Some(kv) => (found.revision, kv.into()),
            None => self.wait_for_first_candidate(found.revision).await?,
        };
        let watched = WatchResponseStream::watch_key(&self.services, kv.key.clone(), revision + 1);
        self.leader = Some(watched.ok()?);
        Some(pb::LeaderResponse {
            header: self.services.response_header(revision),
            kv: Some(kv),
        })
    }

    async fn wait_for_first_candidate(
        &self,
        from: Revision,
    ) -> Option<(Revision, netpipe_store::proto::mvccpb::KeyValue)> {
        let prefix = [&self.name[..], b"/"].concat();
        let mut events = WatchResponseStream::watch_prefix(&self.services, prefix, from).ok()?;
        loop {
            let response = watch_response_if_active(events.next().await)?;
            let put = response
                .events
                .into_iter()
                .find(|event| event.r#type() == EventType::Put);
            if let Some(kv) = put.and_then(|event| event.kv) {
                return Some((kv.mod_revision, kv));
            }
        }
    }
}

/// The result of a watch that has not ended.
fn watch_response_if_active(next: Option<Result<WatchResponse, Status>>) -> Option<WatchResponse> {
    next?.ok().filter(|response| !response.canceled)
}
