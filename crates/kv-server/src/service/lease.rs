//! etcd's gRPC service `Lease`, as `netpipe kv serve` provides it.
//!
//! Granting and revoking go through the Raft log. Renewing does not: the deadlines exist only in
//! the leader's memory, so renewals and questions about the remaining time are sent to the leader.

use std::pin::Pin;

use futures_util::Stream;
use futures_util::stream::try_unfold;
use ring::rand::{SecureRandom as _, SystemRandom};
use tonic::{Request, Response, Status, Streaming};

use super::kv::wrong_apply_response_error;
use super::request_router::reword_too_large_error_like_grpc_go;
use super::{EtcdServices, GrpcResult};
use crate::auth::RequestCredentials;
use crate::error::EtcdResult;
use crate::{ApplyResponse, EtcdError, StateMachineOperation, UserIdentity};
use netpipe_store::LeaseId;
use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::state::MAX_LEASE_TTL_SECS;

/// The approximate size of a lease in bytes, counted against the quota (etcd: `leaseOverhead`).
const LEASE_OVERHEAD_BYTES: usize = 64;

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl pb::lease_server::Lease for EtcdServices {
    type LeaseKeepAliveStream = ResponseStream<pb::LeaseKeepAliveResponse>;

    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> GrpcResult<pb::LeaseGrantResponse> {
        let identity = self.identify_user(&request).await?;
        let pb::LeaseGrantRequest { ttl, id } = request.into_inner();
        let (revision, grant) = self.grant_lease(identity, ttl, id).await?;
        Ok(Response::new(pb::LeaseGrantResponse {
            header: self.response_header(revision),
            id: grant.id,
            ttl: grant.ttl,
            error: String::new(),
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> GrpcResult<pb::LeaseRevokeResponse> {
        let identity = self.identify_user(&request).await?;
        let change = StateMachineOperation::LeaseRevoke(request.into_inner().id);
        let outcome = self.propose(identity, change).await?;
        outcome.result?;
        Ok(Response::new(pb::LeaseRevokeResponse {
            header: self.response_header(outcome.revision),
        }))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> GrpcResult<Self::LeaseKeepAliveStream> {
        let credentials = self.extract_credentials(&request);
        let stream =
            KeepAliveStream { services: self.clone(), credentials, requests: request.into_inner() };
        let responses = try_unfold(stream, KeepAliveStream::serve_next_keep_alive_request);
        Ok(Response::new(Box::pin(responses)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> GrpcResult<pb::LeaseTimeToLiveResponse> {
        let identity = self.identify_user(&request).await?;
        let pb::LeaseTimeToLiveRequest { id, keys: with_keys } = request.into_inner();
        let lease = self.node.lease_time_to_live(id, with_keys).await?;

        let auth = self.auth();
        if auth.enabled() {
            let auth_state = auth.state();
            auth_state.check_authenticated(&identity)?;
            if with_keys {
                auth_state.check_lease_read(&identity, &lease.keys)?;
                auth_state.check_auth_revision(&identity)?;
            }
        }

        let header = self.response_header(self.node.state_machine().revision());
        Ok(Response::new(pb::LeaseTimeToLiveResponse { header, ..lease.into() }))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> GrpcResult<pb::LeaseLeasesResponse> {
        let identity = self.identify_user(&request).await?;
        let machine = self.node.state_machine();
        let leases = machine.lease_ids();

        // With authentication on, listing leases requires read access to every key attached to any
        // lease.
        if self.auth().enabled() {
            let mut keys = Vec::new();
            for id in &leases {
                keys.extend(self.keys_of_lease(*id)?);
            }
            let auth_state = self.auth().state();
            auth_state.check_authenticated(&identity)?;
            auth_state.check_lease_read(&identity, &keys)?;
        }

        Ok(Response::new(pb::LeaseLeasesResponse {
            header: self.response_header(machine.revision()),
            leases: leases.into_iter().map(|id| pb::LeaseStatus { id }).collect(),
        }))
    }
}

struct KeepAliveStream {
    services: EtcdServices,
    credentials: RequestCredentials,
    requests: Streaming<pb::LeaseKeepAliveRequest>,
}

impl KeepAliveStream {
    /// Answers the client's next request. Returns `None` once the client has closed the stream.
    async fn serve_next_keep_alive_request(
        mut self,
    ) -> Result<Option<(pb::LeaseKeepAliveResponse, Self)>, Status> {
        let request = self
            .requests
            .message()
            .await
            .map_err(|status| reword_too_large_error_like_grpc_go(&status).unwrap_or(status))?;
        let Some(request) = request else {
            return Ok(None);
        };

        let response = self.services.renew_lease(&self.credentials, request.id).await?;
        Ok(Some((response, self)))
    }
}

impl EtcdServices {
    /// Grants a lease, with a random id if `id` is 0. Returns the revision and the grant.
    pub(super) async fn grant_lease(
        &self,
        identity: UserIdentity,
        ttl: i64,
        id: LeaseId,
    ) -> Result<(i64, netpipe_store::LeaseGrant), Status> {
        if ttl > MAX_LEASE_TTL_SECS {
            return Err(EtcdError::LeaseTtlTooLarge.into());
        }

        let ttl = ttl.max(self.min_ttl_secs());
        self.ensure_quota_or_raise_alarm(LEASE_OVERHEAD_BYTES).await?;

        let requested_id = (id != 0).then_some(id);
        loop {
            let id = match requested_id {
                Some(id) => id,
                None => generate_lease_id()?,
            };
            let change = StateMachineOperation::LeaseGrant { id, ttl };
            let outcome = self.propose(identity.clone(), change).await?;
            match outcome.result {
                Ok(ApplyResponse::Lease(grant)) => return Ok((outcome.revision, grant)),
                Ok(_) => return Err(wrong_apply_response_error()),
                // The random id is taken, so try another one.
                Err(EtcdError::LeaseExists) if requested_id.is_none() => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns the minimum lease TTL in seconds: 1.5 election timeouts, rounded up, so that a lease
    /// outlasts an election (etcd: `NewServer`, `minTTL`).
    fn min_ttl_secs(&self) -> i64 {
        let config = self.node.config();
        // As in etcd, round down to whole heartbeats first.
        let heartbeat_millis = config.heartbeat_interval.as_millis().max(1);
        let election_heartbeats = config.election_timeout.as_millis() / heartbeat_millis;
        let min_ttl_millis = (3 * election_heartbeats / 2) * heartbeat_millis;
        i64::try_from(min_ttl_millis.div_ceil(1000)).unwrap_or(MAX_LEASE_TTL_SECS)
    }

    fn keys_of_lease(&self, id: LeaseId) -> EtcdResult<Vec<Vec<u8>>> {
        let with_keys = true;
        let lease =
            self.node.state_machine().lease_time_to_live(id, with_keys).map_err(EtcdError::from)?;
        Ok(lease.keys)
    }

    /// Renews a lease. The header's revision is read before the renewal. A later revision could
    /// already include the lease's revocation, and so contradict the response.
    pub(super) async fn renew_lease(
        &self,
        credentials: &RequestCredentials,
        id: LeaseId,
    ) -> Result<pb::LeaseKeepAliveResponse, Status> {
        let machine = self.node.state_machine();
        let header = self.response_header(machine.revision());

        let auth = self.auth();
        if auth.enabled() {
            let identity = auth.identify_user(credentials).await?;
            let keys = self.keys_of_lease(id)?;
            let auth_state = auth.state();
            auth_state.check_authenticated(&identity)?;
            auth_state.check_lease_write(&identity, &keys)?;
        }

        let ttl = self.node.lease_keepalive(id).await?;
        Ok(pb::LeaseKeepAliveResponse { header, id, ttl })
    }
}

/// Generates a random lease id: 63 bits, and never 0.
fn generate_lease_id() -> EtcdResult<LeaseId> {
    let mut bytes = [0; 8];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| EtcdError::internal("cannot get random bytes from the kernel"))?;
    Ok((i64::from_be_bytes(bytes) & i64::MAX).max(1))
}
