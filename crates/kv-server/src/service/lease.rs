//! The service `Lease`.

use std::pin::Pin;

use futures_util::Stream;
use futures_util::stream::try_unfold;
use ring::rand::{SecureRandom as _, SystemRandom};
use tonic::{Request, Response, Status, Streaming};

use super::kv::wrong_apply_response_error;
use super::request_router::too_large_error_to_grpc_go;
use super::{EtcdServices, GrpcResult};
use crate::auth::RequestCredentials;
use crate::error::EtcdResult;
use crate::{ApplyResponse, EtcdError, StateMachineOperation, UserIdentity};
use netpipe_store::LeaseId;
use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::state::MAX_LEASE_TTL_SECS;

/// About how much room a lease takes (etcd: `leaseOverhead`).
const LEASE_OVERHEAD_BYTES: usize = 64;

type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl pb::lease_server::Lease for EtcdServices {
    type LeaseKeepAliveStream = ResponseStream<pb::LeaseKeepAliveResponse>;

    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> GrpcResult<pb::LeaseGrantResponse> {
        let who = self.identify_user(&request).await?;
        let pb::LeaseGrantRequest { ttl, id } = request.into_inner();
        let (revision, granted) = self.grant_lease(who, ttl, id).await?;
        Ok(Response::new(pb::LeaseGrantResponse {
            header: self.response_header(revision),
            id: granted.id,
            ttl: granted.ttl,
            error: String::new(),
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> GrpcResult<pb::LeaseRevokeResponse> {
        let who = self.identify_user(&request).await?;
        let change = StateMachineOperation::LeaseRevoke(request.into_inner().id);
        let outcome = self.propose(who, change).await?;
        outcome.result?;
        Ok(Response::new(pb::LeaseRevokeResponse {
            header: self.response_header(outcome.revision),
        }))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> GrpcResult<Self::LeaseKeepAliveStream> {
        let claim = self.extract_credentials(&request);
        let state = (self.clone(), claim, request.into_inner());
        Ok(Response::new(Box::pin(try_unfold(
            state,
            |(services, claim, mut requests)| async move {
                let asked = requests.message().await;
                let asked = asked
                    .map_err(|status| too_large_error_to_grpc_go(&status).unwrap_or(status))?;
                let Some(asked) = asked else { return Ok(None) };
                let answer = services.renew_lease(&claim, asked.id).await?;
                Ok(Some((answer, (services, claim, requests))))
            },
        ))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> GrpcResult<pb::LeaseTimeToLiveResponse> {
        let who = self.identify_user(&request).await?;
        let pb::LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let left = self.node.lease_time_to_live(id, keys).await?;
        let auth = self.auth();
        if auth.enabled() {
            let auth = auth.state();
            auth.check_authenticated(&who)?;
            if keys {
                auth.check_lease_read(&who, &left.keys)?;
                auth.check_auth_revision(&who)?;
            }
        }
        let header = self.response_header(self.node.state_machine().revision());
        Ok(Response::new(pb::LeaseTimeToLiveResponse {
            header,
            ..left.into()
        }))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> GrpcResult<pb::LeaseLeasesResponse> {
        let who = self.identify_user(&request).await?;
        let machine = self.node.state_machine();
        let leases = machine.lease_ids();
        if self.auth().enabled() {
            let mut keys = Vec::new();
            for id in &leases {
                let lease = machine
                    .lease_time_to_live(*id, true)
                    .map_err(EtcdError::from)?;
                keys.extend(lease.keys);
            }
            let auth = self.auth().state();
            auth.check_authenticated(&who)?;
            auth.check_lease_read(&who, &keys)?;
        }
        Ok(Response::new(pb::LeaseLeasesResponse {
            header: self.response_header(machine.revision()),
            leases: leases
                .into_iter()
                .map(|id| pb::LeaseStatus { id })
                .collect(),
        }))
    }
}

impl EtcdServices {
    /// Grants a lease; an id of 0 is chosen here.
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
        self.ensure_quota_or_raise_alarm(LEASE_OVERHEAD_BYTES)
            .await?;
        let chosen = id != 0;
        loop {
            let id = if chosen { id } else { generate_lease_id()? };
            let change = StateMachineOperation::LeaseGrant { id, ttl };
            let outcome = self.propose(identity.clone(), change).await?;
            match outcome.result {
                Ok(ApplyResponse::Lease(granted)) => return Ok((outcome.revision, granted)),
                Ok(_) => return Err(wrong_apply_response_error()),
                Err(EtcdError::LeaseExists) if !chosen => {}
                Err(refused) => return Err(refused.into()),
            }
        }
    }

    /// How many seconds a lease lives at the least: an election must not end it (etcd:
    /// `NewServer`, `minTTL`).
    fn min_ttl_secs(&self) -> i64 {
        let config = self.node.config();
        let beat = config.heartbeat.as_millis().max(1);
        let ticks = config.election.as_millis() / beat;
        let least = (3 * ticks / 2 * beat).div_ceil(1000);
        i64::try_from(least).unwrap_or(MAX_LEASE_TTL_SECS)
    }

    /// Renews a lease. The header is older than the renewal: so nobody sees a lease renewed at a
    /// revision at which it was gone.
    pub(super) async fn renew_lease(
        &self,
        credentials: &RequestCredentials,
        id: LeaseId,
    ) -> Result<pb::LeaseKeepAliveResponse, Status> {
        let machine = self.node.state_machine();
        let header = self.response_header(machine.revision());
        let auth = self.auth();
        if auth.enabled() {
            let who = auth.identify_user(credentials).await?;
            let lease = machine
                .lease_time_to_live(id, true)
                .map_err(EtcdError::from)?;
            let auth = auth.state();
            auth.check_authenticated(&who)?;
            auth.check_lease_write(&who, &lease.keys)?;
        }
        let ttl = self.node.lease_keepalive(id).await?;
        Ok(pb::LeaseKeepAliveResponse { header, id, ttl })
    }
}

/// An id that nobody has chosen: 63 bits of the kernel's random numbers, not 0.
fn generate_lease_id() -> EtcdResult<LeaseId> {
    let mut bytes = [0; 8];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| EtcdError::internal("the kernel gives no random numbers"))?;
    Ok((i64::from_be_bytes(bytes) & i64::MAX).max(1))
}
