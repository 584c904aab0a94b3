//! A member at work.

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

/// How long a member waits before it asks again who leads, if nothing tells it.
const LEADER_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A member: what the services ask for changes and reads. Clones are of one member.
#[derive(Clone)]
pub struct RaftNode {
    inner: Arc<RaftNodeInner>,
}

struct RaftNodeInner {
    raft: Raft<TypeConfig, StateMachine>,
    machine: StateMachine,
    log: RaftLog,
    id: MemberId,
    cluster: u64,
    config: MemberConfig,
    connector: PeerConnector,
    links: Arc<PeerConnectionPool>,
    reads: ReadIndexQueue,
    /// Changes of members are made one after the other.
    changes: tokio::sync::Mutex<()>,
    /// Shared by each request, from its choice of a leader to that one's answer.
    asking: tokio::sync::RwLock<()>,
    /// The fewest bytes in use since the last early compaction. It is locked during such a compaction.
    lowest_use: tokio::sync::Mutex<u64>,
    /// When a leader was heard last.
    heard: Mutex<Option<Instant>>,
    leader: watch::Sender<Option<MemberId>>,
    ending: watch::Sender<Option<NodeStopReason>>,
    /// Nobody else opens the data while this is held.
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
            // etcd's words (`rafthttp.errMemberRemoved`).
            Self::Removed => {
                f.write_str("the member has been permanently removed from the cluster")
            }
            Self::Failed(why) => f.write_str(why),
        }
    }
}

/// How a member stands, for the service's Status and for metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    /// The leader; none if there is none.
    pub leader: Option<MemberId>,
    pub term: u64,
    /// The last entry of the log that this member knows to be committed.
    pub committed: u64,
    pub last: u64,
    /// The last entry that was applied to its state.
    pub applied: u64,
    pub learner: bool,
}

impl RaftNode {
    pub fn config(&self) -> &MemberConfig {
        &self.inner.config
    }

    /// Has a change made by the cluster; returns when a majority has it on disk and this member
    /// has applied it. A member that does not lead asks the leader.
    pub async fn propose(&self, command: RaftCommand) -> EtcdResult<ApplyOutcome> {
        let _pending = stats::PENDING_PROPOSALS.increment_until_drop();
        let done = async {
            match self.send_to_leader(PeerRequest::Propose(command)).await? {
                PeerResponse::Proposed(index, outcome) => {
                    self.wait_until_applied(index).await?;
                    Ok(outcome)
                }
                _ => Err(unexpected_peer_response_error()),
            }
        };
        let done = done.await;
        stats::FAILED_PROPOSALS.add(u64::from(done.is_err()));
        done
    }

    /// Returns the state that has all that was acknowledged before the call, anywhere.
    pub async fn wait_for_linearizable_state(&self) -> EtcdResult<&StateMachine> {
        if !self.is_sole_voter_and_leader() {
            self.inner.reads.wait_until_current().await?;
        }
        Ok(&self.inner.machine)
    }

    /// Returns the state as this member knows it, which may be behind.
    pub fn state_machine(&self) -> &StateMachine {
        &self.inner.machine
    }

    /// Renews a lease, by the leader; returns its TTL in seconds, 0 if there is none.
    pub async fn lease_keepalive(&self, id: LeaseId) -> EtcdResult<i64> {
        match self.send_to_leader(PeerRequest::KeepAlive(id)).await? {
            PeerResponse::Ttl(ttl) => Ok(ttl),
            _ => Err(unexpected_peer_response_error()),
        }
    }

    /// The remaining time of a lease, from the leader; a TTL of −1 if there is none.
    pub async fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> EtcdResult<LeaseTtl> {
        match self
            .send_to_leader(PeerRequest::TimeToLive(id, keys))
            .await?
        {
            PeerResponse::Lease(lease) => Ok(lease),
            _ => Err(unexpected_peer_response_error()),
        }
    }

    pub fn id(&self) -> MemberId {
        self.inner.id
    }

    pub fn cluster_id(&self) -> u64 {
        self.inner.cluster
    }

    pub fn term(&self) -> u64 {
        self.inner
            .raft
            .server_metrics()
            .borrow_watched()
            .vote
            .leader_id
            .term
    }

    /// The leader, as far as this member knows; none if it has not heard from one for longer than
    /// an election takes.
    pub fn leader(&self) -> Option<MemberId> {
        *self.inner.leader.borrow()
    }

    pub fn watch_leader(&self) -> watch::Receiver<Option<MemberId>> {
        self.inner.leader.subscribe()
    }

    /// Returns when there has been no leader for that time.
    pub fn wait_until_leaderless(
        &self,
        time: Duration,
    ) -> impl Future<Output = ()> + Send + 'static {
        let mut changes = self.watch_leader();
        async move {
            // A removed member has no leader either.
            while changes.wait_for(Option::is_none).await.is_ok() {
                let led = changes.wait_for(Option::is_some);
                if tokio::time::timeout(time, led).await.is_err() {
                    return;
                }
            }
        }
    }

    pub fn raft_status(&self) -> RaftStatus {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index = |id: &Option<openraft::alias::LogIdOf<TypeConfig>>| id.map_or(0, |id| id.index);
        RaftStatus {
            leader: self.leader(),
            term: metrics.current_term,
            committed: index(&metrics.local_committed),
            last: metrics.last_log_index.unwrap_or_default(),
            applied: index(&metrics.last_applied),
            learner: metrics.state == ServerState::Learner,
        }
    }

    pub fn members(&self) -> Vec<(MemberId, RaftMember)> {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let config = &metrics.membership_config;
        // Before the log has any, openraft takes a member for one on its own, which the others
        // must not take for a cluster that has begun.
        let begun = config.log_id().is_some();
        let nodes = config.membership().nodes().filter(|_| begun);
        nodes.map(|(id, member)| (*id, member.clone())).collect()
    }

    /// Calls `each` now, and whenever the members may have changed, until the member stops.
    pub async fn on_each_membership_change(&self, each: impl Fn()) {
        let mut metrics = self.inner.raft.server_metrics();
        each();
        while metrics.changed().await.is_ok() {
            each();
        }
    }

    pub async fn wait_until_stopped(&self) -> NodeStopReason {
        let mut ending = self.inner.ending.subscribe();
        loop {
            if let Some(ending) = ending.borrow_and_update().clone() {
                return ending;
            }
            if ending.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    async fn wait_until_applied(&self, index: u64) -> EtcdResult {
        // The leader's own state mostly has it: its machine gives the answer.
        if self.inner.machine.applied_index() >= index {
            return Ok(());
        }
        let mut progress = self.inner.raft.watch_apply_progress();
        let reached =
            progress.wait_until(|applied| applied.is_some_and(|applied| applied.index >= index));
        match tokio::time::timeout(self.request_timeout(), reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(EtcdError::Stopped),
            Err(_) => Err(EtcdError::TimeoutWaitAppliedIndex),
        }
    }

    /// How long a request may take (etcd: `ServerConfig.ReqTimeout`).
    fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.inner.config.election
    }

    /// Sends a request to the leader, this member or another, until it is answered or the time is
    /// up. A request that may have arrived is repeated only if that does no harm.
    async fn send_to_leader(&self, question: PeerRequest) -> EtcdResult<PeerResponse> {
        let end = Instant::now() + self.request_timeout();
        let mut changes = self.inner.leader.subscribe();
        loop {
            let asking = self.inner.asking.read().await;
            let leader = *changes.borrow_and_update();
            let left = end.saturating_duration_since(Instant::now());
            let answer = match leader {
                Some(id) if id == self.inner.id => {
                    let asked = self.handle_as_leader(question.clone());
                    let answer = tokio::time::timeout(left, asked).await;
                    answer.unwrap_or(PeerResponse::Refused(EtcdError::Timeout))
                }
                Some(id) => {
                    let asked = self.inner.links.send_request(id, &question, left);
                    let answer = tokio::select! {
                        answer = asked => answer,
                        // The one that was asked may be silent for long: another one leads.
                        Ok(()) = changes.changed(), if question.is_idempotent() => continue,
                    };
                    match answer {
                        Err(PeerCallError::NotSent(_)) => PeerResponse::NotLeader,
                        // That the other one has stopped is not true of this one.
                        Err(_) | Ok(PeerResponse::Refused(EtcdError::Stopped)) => {
                            retry_response_only_if_idempotent(&question)
                        }
                        Ok(answer) => answer,
                    }
                }
                None => PeerResponse::NotLeader,
            };
            drop(asking);
            match answer {
                PeerResponse::NotLeader => {}
                PeerResponse::Refused(error) => return Err(error),
                answer => return Ok(answer),
            }
            if Instant::now() >= end {
                return Err(match leader {
                    Some(_) => EtcdError::Timeout,
                    None => EtcdError::NoLeader,
                });
            }
            let _ = tokio::time::timeout(LEADER_RETRY_INTERVAL, changes.changed()).await;
        }
    }

    /// Has a command written to the log, if this member leads.
    async fn propose_as_leader(&self, command: RaftCommand) -> PeerResponse {
        match self.inner.raft.client_write(command).await {
            Ok(written) => PeerResponse::Proposed(written.log_id.index, written.data),
            // It never got into the log.
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                PeerResponse::NotLeader
            }
            // The entry was in the log of this leader, which has been replaced: the result is
            // unknown.
            Err(RaftError::APIError(_)) => PeerResponse::Refused(EtcdError::LeaderChanged),
            Err(RaftError::Fatal(_)) => PeerResponse::Refused(EtcdError::Stopped),
        }
    }

    fn has_heard_leader_within(&self, time: Duration) -> bool {
        lock_ignoring_poison(&self.inner.heard).is_some_and(|at| at.elapsed() < time)
    }

    fn signal_stop(&self, ending: NodeStopReason) {
        self.inner.ending.send_if_modified(|now| {
            let first = now.is_none();
            if first {
                *now = Some(ending);
            }
            first
        });
    }
}

impl fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RaftNode({:x})", self.inner.id)
    }
}

fn unexpected_peer_response_error() -> EtcdError {
    EtcdError::internal("a member sent an answer of the wrong kind")
}

/// The result of a question that another member may have heard, and did not answer: it is asked
/// again only if it may be heard twice.
fn retry_response_only_if_idempotent(question: &PeerRequest) -> PeerResponse {
    if question.is_idempotent() {
        PeerResponse::NotLeader
    } else {
        PeerResponse::Refused(EtcdError::TimeoutConnectionLost)
    }
}
