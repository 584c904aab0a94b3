//! A running member. Clients may talk to any member, but only the leader appends to the log.
//!
//! `RaftNode` hides that from the gRPC services. A follower forwards a command, and then waits
//! until it has applied the entry itself, so that the client can read its own write there.

mod auto_compaction;
mod background_tasks;
mod corruption_check;
pub mod embedded_migration;
pub(crate) mod identity;
mod log_compaction;
mod log_dir;
mod membership;
mod peer_requests;
mod quota_compaction;
mod read_index;
pub mod recover;
mod start;
mod stop;

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{Raft, ServerState};
use tokio::sync::watch;
use tokio::time::Instant;

use super::config::MemberConfig;
use super::log::RaftLog;
use super::peer::{PeerCallError, PeerConnectionPool, PeerRequest, PeerResponse};
use super::state_machine::StateMachine;
use super::tls::PeerConnector;
use super::{ApplyOutcome, EtcdError, MemberId, RaftCommand, RaftMember, TypeConfig};
use crate::error::EtcdResult;
use crate::stats;
use identity::DataDirLock;
use netpipe_base::lock_ignoring_poison;
use netpipe_store::{LeaseId, LeaseTtl};
use read_index::ReadIndexQueue;

/// How long a request waits for a leader change before it is retried.
const LEADER_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A handle to the running member, through which the services propose changes and read. Clones
/// share the member.
#[derive(Clone)]
pub struct RaftNode {
    inner: Arc<RaftNodeInner>,
}

struct RaftNodeInner {
    raft: Raft<TypeConfig, StateMachine>,
    state_machine: StateMachine,
    log: RaftLog,
    id: MemberId,
    cluster_id: u64,
    config: MemberConfig,
    connector: PeerConnector,
    peers: Arc<PeerConnectionPool>,
    read_index_queue: ReadIndexQueue,
    membership_change_lock: tokio::sync::Mutex<()>,
    /// `send_to_leader` holds a read lock from choosing a leader until the response arrives. Taking
    /// the write lock therefore waits for all such requests in flight.
    requests_in_flight: tokio::sync::RwLock<()>,
    /// The database's lowest usage in bytes since the quota last forced a compaction. If usage is
    /// still near it, another compaction would free little.
    ///
    /// The mutex also ensures that only one such compaction runs at a time.
    lowest_used_bytes: tokio::sync::Mutex<u64>,
    last_leader_contact: Mutex<Option<Instant>>,
    /// The current leader; `None` if there is none, or it has been silent for too long.
    leader: watch::Sender<Option<MemberId>>,
    /// Why the member must stop; `None` while it may run.
    stop_reason: watch::Sender<Option<NodeStopReason>>,
    /// Keeps other processes from opening the data directory.
    _lock: DataDirLock,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeStopReason {
    Removed,
    Failed(String),
}

impl fmt::Display for NodeStopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // The message is etcd's (`rafthttp.errMemberRemoved`).
            Self::Removed => {
                f.write_str("the member has been permanently removed from the cluster")
            }
            Self::Failed(reason) => f.write_str(reason),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    /// The current leader, or `None` if this member knows of no leader.
    pub leader: Option<MemberId>,
    pub term: u64,
    pub committed: u64,
    pub last_index: u64,
    pub applied: u64,
    /// Whether Raft treats this member as a learner, even if it was added as a voter.
    pub learner: bool,
}

impl RaftNode {
    /// Replicates `command`, and returns once a majority has it on disk and this member has applied
    /// it. A follower forwards the command to the leader.
    pub async fn propose(&self, command: RaftCommand) -> EtcdResult<ApplyOutcome> {
        let _pending = stats::PENDING_PROPOSALS.increment_until_drop();

        let result = match self.send_to_leader(PeerRequest::Propose(command)).await {
            // The leader has applied the command as the log entry `index`, but this member may not
            // have got that far yet.
            Ok(PeerResponse::Proposed(index, outcome)) => {
                self.wait_until_applied(index).await.map(|()| outcome)
            }
            Ok(_) => Err(unexpected_peer_response_error()),
            Err(error) => Err(error),
        };

        if result.is_err() {
            stats::FAILED_PROPOSALS.add(1);
        }
        result
    }

    /// Waits until the local state machine has every change that any member acknowledged before
    /// this call, and returns the state machine.
    pub async fn wait_for_linearizable_state(&self) -> EtcdResult<&StateMachine> {
        // A leader that is the only voter has every change already, and has nobody to ask.
        if !self.is_sole_voter_and_leader() {
            self.inner.read_index_queue.wait_until_current().await?;
        }
        Ok(&self.inner.state_machine)
    }

    /// Renews a lease on the leader. Returns its TTL in seconds, or 0 if the lease does not exist.
    pub async fn lease_keepalive(&self, id: LeaseId) -> EtcdResult<i64> {
        match self.send_to_leader(PeerRequest::KeepAlive(id)).await? {
            PeerResponse::Ttl(ttl) => Ok(ttl),
            _ => Err(unexpected_peer_response_error()),
        }
    }

    /// Returns a lease's remaining time, according to the leader. The TTL is −1 if the lease does
    /// not exist.
    pub async fn lease_time_to_live(&self, id: LeaseId, with_keys: bool) -> EtcdResult<LeaseTtl> {
        match self.send_to_leader(PeerRequest::TimeToLive(id, with_keys)).await? {
            PeerResponse::Lease(lease) => Ok(lease),
            _ => Err(unexpected_peer_response_error()),
        }
    }
}

impl RaftNode {
    pub fn config(&self) -> &MemberConfig {
        &self.inner.config
    }

    /// Returns the local state machine, which may lag behind the leader's.
    pub fn state_machine(&self) -> &StateMachine {
        &self.inner.state_machine
    }

    pub fn id(&self) -> MemberId {
        self.inner.id
    }

    pub fn cluster_id(&self) -> u64 {
        self.inner.cluster_id
    }

    pub fn term(&self) -> u64 {
        self.inner.raft.server_metrics().borrow_watched().vote.leader_id.term
    }

    /// Returns the current leader, or `None` if no leader is known. A leader that has been silent
    /// for two election timeouts counts as unknown. So does this member, if it leads but has had no
    /// quorum for that long.
    pub fn leader(&self) -> Option<MemberId> {
        *self.inner.leader.borrow()
    }

    pub fn watch_leader(&self) -> watch::Receiver<Option<MemberId>> {
        self.inner.leader.subscribe()
    }

    /// Returns a future that completes once this member has had no leader for `duration`, or the
    /// member has been dropped.
    pub fn wait_until_leaderless_for_duration(
        &self,
        duration: Duration,
    ) -> impl Future<Output = ()> + Send + 'static {
        let mut leader_changes = self.watch_leader();
        async move {
            loop {
                // Wait until there is no leader. The wait fails if the channel's sender, which the
                // member owns, is gone.
                let is_member_dropped = leader_changes.wait_for(Option::is_none).await.is_err();
                if is_member_dropped {
                    return;
                }

                let new_leader = leader_changes.wait_for(Option::is_some);
                let is_still_leaderless = tokio::time::timeout(duration, new_leader).await.is_err();
                if is_still_leaderless {
                    return;
                }
            }
        }
    }

    pub fn raft_status(&self) -> RaftStatus {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index_of =
            |id: &Option<openraft::alias::LogIdOf<TypeConfig>>| id.map_or(0, |id| id.index);
        RaftStatus {
            leader: self.leader(),
            term: metrics.current_term,
            committed: index_of(&metrics.local_committed),
            last_index: metrics.last_log_index.unwrap_or_default(),
            applied: index_of(&metrics.last_applied),
            learner: metrics.state == ServerState::Learner,
        }
    }

    /// Returns the voters and learners as this member knows them, without asking the leader.
    pub fn members(&self) -> Vec<(MemberId, RaftMember)> {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let config = &metrics.membership_config;

        // Return no members until the log has a membership entry. Before that, openraft may list
        // only this member, and peers would mistake that list for a bootstrapped cluster.
        if config.log_id().is_none() {
            return Vec::new();
        }

        config.membership().nodes().map(|(id, member)| (*id, member.clone())).collect()
    }

    /// Calls `callback` now, and whenever the membership may have changed, until the member stops.
    pub async fn on_each_membership_change(&self, callback: impl Fn()) {
        let mut metrics = self.inner.raft.server_metrics();
        callback();
        while metrics.changed().await.is_ok() {
            callback();
        }
    }

    pub async fn wait_until_stopped(&self) -> NodeStopReason {
        let mut stop_reason = self.inner.stop_reason.subscribe();
        loop {
            if let Some(reason) = stop_reason.borrow_and_update().clone() {
                return reason;
            }
            if stop_reason.changed().await.is_err() {
                // Without a sender, no reason can ever arrive.
                std::future::pending::<()>().await;
            }
        }
    }
}

enum LeaderAttempt {
    /// The request is finished, successfully or not, and must not be sent again.
    Done(EtcdResult<PeerResponse>),
    /// No leader has handled the request, or it is safe to repeat.
    RetryAfterPause,
    /// The leader changed while an idempotent request was under way.
    RetryNow,
}

impl LeaderAttempt {
    fn from_response(response: PeerResponse) -> Self {
        match response {
            PeerResponse::NotLeader => Self::RetryAfterPause,
            PeerResponse::Refused(error) => Self::Done(Err(error)),
            response => Self::Done(Ok(response)),
        }
    }
}

impl RaftNode {
    async fn wait_until_applied(&self, index: u64) -> EtcdResult {
        // Fast path: on the leader, the entry has normally been applied already.
        if self.inner.state_machine.applied_index() >= index {
            return Ok(());
        }

        let mut progress = self.inner.raft.watch_apply_progress();
        let reached =
            progress.wait_until(|applied| applied.is_some_and(|applied| applied.index >= index));
        // The outer error is the timeout, and the inner one means that Raft has shut down.
        match tokio::time::timeout(self.request_timeout(), reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(EtcdError::Stopped),
            Err(_) => Err(EtcdError::TimeoutWaitAppliedIndex),
        }
    }

    /// Returns the timeout for a request (etcd: `ServerConfig.ReqTimeout`).
    fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.inner.config.election_timeout
    }

    /// Sends a request to the leader, which may be this member, and retries until there is a
    /// response or a timeout. A request that may have been carried out is retried only if it is
    /// idempotent.
    async fn send_to_leader(&self, request: PeerRequest) -> EtcdResult<PeerResponse> {
        let deadline = Instant::now() + self.request_timeout();
        let mut leader_changes = self.inner.leader.subscribe();

        loop {
            let in_flight_guard = self.inner.requests_in_flight.read().await;
            // Marking the value as seen makes `leader_changes.changed()` wait for the next change
            // of leader.
            let leader = *leader_changes.borrow_and_update();
            let time_left = deadline.saturating_duration_since(Instant::now());

            let attempt = match leader {
                Some(id) if id == self.inner.id => {
                    self.try_request_as_local_leader(&request, time_left).await
                }
                Some(id) => {
                    self.forward_to_leader(id, &request, time_left, &mut leader_changes).await
                }
                None => LeaderAttempt::RetryAfterPause,
            };
            drop(in_flight_guard);

            match attempt {
                LeaderAttempt::Done(result) => return result,
                LeaderAttempt::RetryNow => continue,
                LeaderAttempt::RetryAfterPause => {}
            }

            // Another attempt is due. If the time is up, the error says whether there was a leader
            // to ask.
            if Instant::now() >= deadline {
                return Err(match leader {
                    Some(_) => EtcdError::Timeout,
                    None => EtcdError::NoLeader,
                });
            }
            let _ = tokio::time::timeout(LEADER_RETRY_INTERVAL, leader_changes.changed()).await;
        }
    }

    async fn try_request_as_local_leader(
        &self,
        request: &PeerRequest,
        timeout: Duration,
    ) -> LeaderAttempt {
        match tokio::time::timeout(timeout, self.handle_as_leader(request.clone())).await {
            Ok(response) => LeaderAttempt::from_response(response),
            Err(_) => LeaderAttempt::Done(Err(EtcdError::Timeout)),
        }
    }

    async fn forward_to_leader(
        &self,
        leader: MemberId,
        request: &PeerRequest,
        timeout: Duration,
        leader_changes: &mut watch::Receiver<Option<MemberId>>,
    ) -> LeaderAttempt {
        let call = self.inner.peers.send_request(leader, request, timeout);
        let result = tokio::select! {
            result = call => result,
            // The old leader may never respond, so retry with the new leader at once.
            Ok(()) = leader_changes.changed(), if request.is_idempotent() => {
                return LeaderAttempt::RetryNow;
            }
        };

        match result {
            // The request never left this member, so even a put can be sent again.
            Err(PeerCallError::NotSent(_)) => LeaderAttempt::RetryAfterPause,
            // The request may have reached the leader. Do not pass on the leader's `Stopped` error:
            // the client would think that this member has stopped.
            Err(_) | Ok(PeerResponse::Refused(EtcdError::Stopped)) => {
                if request.is_idempotent() {
                    LeaderAttempt::RetryAfterPause
                } else {
                    LeaderAttempt::Done(Err(EtcdError::TimeoutConnectionLost))
                }
            }
            Ok(response) => LeaderAttempt::from_response(response),
        }
    }

    /// Appends `command` to the Raft log and waits for its result. Responds `NotLeader` if this
    /// member is not the leader.
    async fn propose_as_leader(&self, command: RaftCommand) -> PeerResponse {
        match self.inner.raft.client_write(command).await {
            Ok(response) => PeerResponse::Proposed(response.log_id.index, response.data),
            // The command never entered the log, so it is safe to retry.
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                PeerResponse::NotLeader
            }
            // The entry was appended, but this member lost its leadership, so the outcome is
            // unknown.
            Err(RaftError::APIError(_)) => PeerResponse::Refused(EtcdError::LeaderChanged),
            Err(RaftError::Fatal(_)) => PeerResponse::Refused(EtcdError::Stopped),
        }
    }

    fn has_heard_leader_within(&self, duration: Duration) -> bool {
        lock_ignoring_poison(&self.inner.last_leader_contact)
            .is_some_and(|contact| contact.elapsed() < duration)
    }

    /// Asks the member to stop. Only the first reason is kept.
    fn signal_stop(&self, reason: NodeStopReason) {
        self.inner.stop_reason.send_if_modified(|current| {
            let is_first = current.is_none();
            if is_first {
                *current = Some(reason);
            }
            is_first
        });
    }
}

impl fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RaftNode({:x})", self.inner.id)
    }
}

fn unexpected_peer_response_error() -> EtcdError {
    EtcdError::internal("a member sent a response of the wrong type")
}
