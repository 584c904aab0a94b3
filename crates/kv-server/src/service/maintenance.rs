//! etcd's gRPC service `Maintenance`: alarms, status, hashes, snapshots and leader transfer.
//!
//! Most calls concern just the member that receives them. Alarms and the downgrade flag apply to
//! the whole cluster, and go through the Raft log.

use std::pin::Pin;

use futures_util::Stream;
use futures_util::stream::try_unfold;
use tonic::{Request, Response, Status};

use super::http::alarm_name;
use super::kv::wrong_apply_response_error;
use super::{CLUSTER_VERSION, ETCD_VERSION, EtcdServices, GrpcResult};
use crate::error::EtcdResult;
use crate::state_machine::{AlarmKind, AlarmRequest, MemberAlarm};
use crate::{ApplyResponse, EtcdError, StateMachineOperation, UserIdentity};
use netpipe_store::proto::etcdserverpb as pb;
use netpipe_store::proto::etcdserverpb::alarm_request::AlarmAction;
use netpipe_store::proto::etcdserverpb::downgrade_request::DowngradeAction;

/// The only version to which a cluster at [`CLUSTER_VERSION`] could be downgraded.
const DOWNGRADE_TARGET_VERSION: (u64, u64) = (3, 4);

#[tonic::async_trait]
impl pb::maintenance_server::Maintenance for EtcdServices {
    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

    async fn alarm(&self, request: Request<pb::AlarmRequest>) -> GrpcResult<pb::AlarmResponse> {
        let identity = self.authorize_alarm_request(&request).await?;
        let alarm_request = parse_alarm_request(request.get_ref());

        let (revision, alarms) = self.propose_alarm_request(identity, alarm_request).await?;
        Ok(Response::new(pb::AlarmResponse {
            header: self.response_header(revision),
            alarms: alarms.into_iter().map(Into::into).collect(),
        }))
    }

    async fn status(&self, request: Request<pb::StatusRequest>) -> GrpcResult<pb::StatusResponse> {
        self.require_admin(&request).await?;
        let state_machine = self.node.state_machine();
        let leader = self.node.leader();

        let mut errors = Vec::new();
        if leader.is_none() {
            errors.push(EtcdError::NoLeader.text().to_owned());
        }
        for alarm in state_machine.alarms() {
            let member = alarm.member;
            let name = alarm_name(alarm.kind);
            // etcd prints the alarm in Go's protobuf text format.
            errors.push(format!("memberID:{member} alarm:{name} "));
        }

        let raft_status = self.node.raft_status();
        let to_i64 = |size| i64::try_from(size).unwrap_or(i64::MAX);
        Ok(Response::new(pb::StatusResponse {
            header: self.response_header(state_machine.revision()),
            version: ETCD_VERSION.to_owned(),
            // etcd's API uses the id 0 for "no leader".
            leader: leader.unwrap_or(0),
            raft_index: raft_status.committed,
            raft_applied_index: raft_status.applied,
            raft_term: self.node.term(),
            db_size: to_i64(state_machine.db_size()),
            db_size_in_use: to_i64(state_machine.db_size_in_use()),
            is_learner: raft_status.learner,
            errors,
            ..pb::StatusResponse::default()
        }))
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> GrpcResult<pb::DefragmentResponse> {
        self.require_maintenance_admin(&request).await?;
        self.node.state_machine().defragment().await.map_err(EtcdError::internal)?;
        Ok(Response::new(pb::DefragmentResponse { header: None }))
    }

    /// Hashes all of this member's replicated state, including leases, users and alarms. `hash_kv`
    /// hashes only the keys and their history.
    async fn hash(&self, request: Request<pb::HashRequest>) -> GrpcResult<pb::HashResponse> {
        self.require_maintenance_admin(&request).await?;
        let hash = self.node.state_machine().hash_state().await?;
        Ok(Response::new(pb::HashResponse {
            header: self.response_header(hash.revision),
            hash: hash.hash,
        }))
    }

    /// Hashes the history of the keys up to the requested revision (0 for the current one), so that
    /// members can be compared.
    async fn hash_kv(&self, request: Request<pb::HashKvRequest>) -> GrpcResult<pb::HashKvResponse> {
        self.require_maintenance_admin(&request).await?;
        let state_machine = self.node.state_machine();
        let hash = state_machine.hash_kv(request.into_inner().revision).await?;
        Ok(Response::new(pb::HashKvResponse {
            header: self.response_header(state_machine.revision()),
            hash: hash.hash,
            compact_revision: hash.compacted,
            // etcd added `hash_revision` after the version that this server reports.
            hash_revision: 0,
        }))
    }

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> GrpcResult<Self::SnapshotStream> {
        self.require_maintenance_admin(&request).await?;
        let snapshot =
            self.node.state_machine().save_etcd_snapshot().await.map_err(EtcdError::internal)?;

        // The stream's state is the snapshot and the number of its unsent bytes. That number does
        // not count the SHA-256 that follows the data.
        let data_bytes = snapshot.length;
        let responses =
            try_unfold((snapshot, data_bytes), |(mut snapshot, remaining)| async move {
                let chunk = snapshot.read_chunk().await.map_err(EtcdError::internal)?;
                let Some(blob) = chunk else { return Ok(None) };
                let remaining = remaining.saturating_sub(blob.len() as u64);
                let response = pb::SnapshotResponse {
                    remaining_bytes: remaining,
                    blob,
                    ..pb::SnapshotResponse::default()
                };
                Ok(Some((response, (snapshot, remaining))))
            });
        Ok(Response::new(Box::pin(responses)))
    }

    /// Hands the leadership to another member. The call is not forwarded, so it has to be sent to
    /// the leader.
    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> GrpcResult<pb::MoveLeaderResponse> {
        self.require_admin(&request).await?;
        if self.node.leader() != Some(self.node.id()) {
            return Err(EtcdError::NotLeader.into());
        }
        self.node.move_leader(request.into_inner().target_id).await?;
        Ok(Response::new(pb::MoveLeaderResponse { header: None }))
    }

    /// Handles a downgrade request. Nothing is actually downgraded, because all members report the
    /// same version: as in etcd, the request is only recorded until it is cancelled.
    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> GrpcResult<pb::DowngradeResponse> {
        let identity = self.require_admin(&request).await?;
        let message = request.into_inner();
        let action = DowngradeAction::try_from(message.action)
            .map_err(|_| Status::unknown("etcdserver: unknown method"))?;

        match action {
            DowngradeAction::Validate | DowngradeAction::Enable => {
                self.check_can_downgrade(&message.version).await?;
            }
            DowngradeAction::Cancel => self.check_downgrade_in_progress().await?,
        }

        // `Validate` is a dry run, and ends with the check above. `Enable` and `Cancel` set and
        // clear the cluster's flag.
        if action != DowngradeAction::Validate {
            let is_downgrading = action == DowngradeAction::Enable;
            let change = StateMachineOperation::Downgrade(is_downgrading);
            self.propose(identity, change).await?.result?;
        }

        Ok(Response::new(pb::DowngradeResponse {
            header: self.response_header(self.node.state_machine().revision()),
            version: CLUSTER_VERSION.to_owned(),
        }))
    }
}

impl EtcdServices {
    /// Like [`EtcdServices::require_admin`], but fails with `Unknown` and an `auth:` message, as
    /// etcd's maintenance calls do (`authMaintenanceServer`).
    async fn require_maintenance_admin<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let Err(error) = self.require_admin(request).await else {
            return Ok(());
        };
        let text = error.text();
        let text = text.strip_prefix("etcdserver: ").unwrap_or(text);
        Err(Status::unknown(format!("auth: {text}")))
    }

    async fn authorize_alarm_request(
        &self,
        request: &Request<pb::AlarmRequest>,
    ) -> EtcdResult<UserIdentity> {
        if request.get_ref().action() != AlarmAction::Get {
            return self.require_admin(request).await;
        }

        let identity = self.identify_user(request).await?;
        self.auth().state().check_authenticated(&identity)?;
        Ok(identity)
    }

    async fn check_can_downgrade(&self, version: &str) -> EtcdResult {
        let target = parse_major_minor_version(version)?;
        let is_in_progress = self.read_is_downgrading().await?;
        if target != DOWNGRADE_TARGET_VERSION {
            return Err(EtcdError::InvalidDowngradeTargetVersion);
        }
        if is_in_progress {
            return Err(EtcdError::DowngradeInProcess);
        }
        Ok(())
    }

    async fn check_downgrade_in_progress(&self) -> EtcdResult {
        if self.read_is_downgrading().await? { Ok(()) } else { Err(EtcdError::NoInflightDowngrade) }
    }

    /// Returns the cluster's downgrade flag, once this member has caught up with the leader.
    async fn read_is_downgrading(&self) -> EtcdResult<bool> {
        let machine = self.node.wait_for_linearizable_state().await?;
        machine.is_downgrading().map_err(EtcdError::from)
    }

    /// Returns the store's revision, and the alarms that the request selected or changed.
    async fn propose_alarm_request(
        &self,
        identity: UserIdentity,
        alarm_request: AlarmRequest,
    ) -> Result<(i64, Vec<MemberAlarm>), Status> {
        let outcome = self.propose(identity, StateMachineOperation::Alarm(alarm_request)).await?;
        match outcome.result? {
            ApplyResponse::Alarms(alarms) => Ok((outcome.revision, alarms)),
            _ => Err(wrong_apply_response_error()),
        }
    }
}

fn parse_alarm_request(message: &pb::AlarmRequest) -> AlarmRequest {
    let kind = match message.alarm() {
        pb::AlarmType::None => None,
        pb::AlarmType::Nospace => Some(AlarmKind::NoSpace),
        pb::AlarmType::Corrupt => Some(AlarmKind::Corrupt),
    };
    let member = message.member_id;

    match (message.action(), kind) {
        (AlarmAction::Get, kind) => AlarmRequest::Get(kind),
        (AlarmAction::Activate, Some(kind)) => AlarmRequest::Raise(MemberAlarm { kind, member }),
        (AlarmAction::Deactivate, Some(kind)) => AlarmRequest::End(MemberAlarm { kind, member }),
        // For an alarm without a kind, etcd records an alarm that has no effect. A query has no
        // effect either, so such a request just lists the `NoSpace` alarms.
        (AlarmAction::Activate | AlarmAction::Deactivate, None) => {
            AlarmRequest::Get(Some(AlarmKind::NoSpace))
        }
    }
}

/// Parses the major and minor version from `X.Y` or `X.Y.Z` (etcd: `convertToClusterVersion`).
fn parse_major_minor_version(text: &str) -> EtcdResult<(u64, u64)> {
    let numbers: Result<Vec<u64>, _> = text.split('.').map(str::parse).collect();
    match numbers.as_deref() {
        Ok(&[major, minor] | &[major, minor, _]) => Ok((major, minor)),
        _ => Err(EtcdError::WrongDowngradeVersionFormat),
    }
}
