//! A member at work.

mod asked;
mod compact;
mod compare;
pub(crate) mod identity;
mod lead;
pub mod local;
mod members;
mod place;
mod reads;
pub mod recover;
mod room;
mod start;
mod stop;
mod trim;

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::{Raft, ServerState};
use tokio::sync::watch;
use tokio::time::Instant;

use super::config::Config;
use super::log::Log;
use super::machine::Machine;
use super::peer::{Answer, CallError, Links, Question};
use super::tls::Connector;
use super::{Command, EtcdError, Member, MemberId, Outcome, TypeConfig};
use crate::error::Checked;
use crate::figures;
use identity::Lock;
use netpipe_base::locked;
use netpipe_store::{LeaseId, LeaseTtl};
use reads::Reads;

/// How long a member waits before it asks again who leads, if nothing tells it.
const LOOK: Duration = Duration::from_millis(20);

/// A member: what the services ask for changes and reads. Clones are of one member.
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    raft: Raft<TypeConfig, Machine>,
    machine: Machine,
    log: Log,
    id: MemberId,
    cluster: u64,
    config: Config,
    connector: Connector,
    links: Arc<Links>,
    reads: Reads,
    /// Changes of members are made one after the other.
    changes: tokio::sync::Mutex<()>,
    /// Shared by each request, from its choice of a leader to that one's answer.
    asking: tokio::sync::RwLock<()>,
    /// The fewest bytes in use since the last early compaction. It is locked during such a compaction.
    lowest_use: tokio::sync::Mutex<u64>,
    /// When a leader was heard last.
    heard: Mutex<Option<Instant>>,
    leader: watch::Sender<Option<MemberId>>,
    ending: watch::Sender<Option<Ending>>,
    /// Nobody else opens the data while this is held.
    _lock: Lock,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ending {
    Removed,
    Failed(String),
}

impl fmt::Display for Ending {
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

impl Node {
    pub fn config(&self) -> &Config {
        &self.inner.config
    }

    /// Has a change made by the cluster; returns when a majority has it on disk and this member
    /// has applied it. A member that does not lead asks the leader.
    pub async fn propose(&self, command: Command) -> Checked<Outcome> {
        let _pending = figures::PENDING.hold();
        let done = async {
            match self.ask_leader(Question::Propose(command)).await? {
                Answer::Proposed(index, outcome) => {
                    self.applied(index).await?;
                    Ok(outcome)
                }
                _ => Err(unexpected()),
            }
        };
        let done = done.await;
        figures::FAILED.add(u64::from(done.is_err()));
        done
    }

    /// Returns the state that has all that was acknowledged before the call, anywhere.
    pub async fn linearized(&self) -> Checked<&Machine> {
        if !self.decides_alone() {
            self.inner.reads.wait().await?;
        }
        Ok(&self.inner.machine)
    }

    /// Returns the state as this member knows it, which may be behind.
    pub fn machine(&self) -> &Machine {
        &self.inner.machine
    }

    /// Renews a lease, by the leader; returns its TTL in seconds, 0 if there is none.
    pub async fn lease_keepalive(&self, id: LeaseId) -> Checked<i64> {
        match self.ask_leader(Question::KeepAlive(id)).await? {
            Answer::Ttl(ttl) => Ok(ttl),
            _ => Err(unexpected()),
        }
    }

    /// The remaining time of a lease, from the leader; a TTL of −1 if there is none.
    pub async fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Checked<LeaseTtl> {
        match self.ask_leader(Question::TimeToLive(id, keys)).await? {
            Answer::Lease(lease) => Ok(lease),
            _ => Err(unexpected()),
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

    pub fn leader_changes(&self) -> watch::Receiver<Option<MemberId>> {
        self.inner.leader.subscribe()
    }

    /// Returns when there has been no leader for that time.
    pub fn leaderless(&self, time: Duration) -> impl Future<Output = ()> + Send + 'static {
        let mut changes = self.leader_changes();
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

    pub fn members(&self) -> Vec<(MemberId, Member)> {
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
    pub async fn at_changes_of_members(&self, each: impl Fn()) {
        let mut metrics = self.inner.raft.server_metrics();
        each();
        while metrics.changed().await.is_ok() {
            each();
        }
    }

    pub async fn ended(&self) -> Ending {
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

    async fn applied(&self, index: u64) -> Checked {
        // The leader's own state mostly has it: its machine gives the answer.
        if self.inner.machine.applied() >= index {
            return Ok(());
        }
        let mut progress = self.inner.raft.watch_apply_progress();
        let reached =
            progress.wait_until(|applied| applied.is_some_and(|applied| applied.index >= index));
        match tokio::time::timeout(self.patience(), reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(EtcdError::Stopped),
            Err(_) => Err(EtcdError::TimeoutWaitAppliedIndex),
        }
    }

    /// How long a request may take (etcd: `ServerConfig.ReqTimeout`).
    fn patience(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.inner.config.election
    }

    /// Sends a request to the leader, this member or another, until it is answered or the time is
    /// up. A request that may have arrived is repeated only if that does no harm.
    async fn ask_leader(&self, question: Question) -> Checked<Answer> {
        let end = Instant::now() + self.patience();
        let mut changes = self.inner.leader.subscribe();
        loop {
            let asking = self.inner.asking.read().await;
            let leader = *changes.borrow_and_update();
            let left = end.saturating_duration_since(Instant::now());
            let answer = match leader {
                Some(id) if id == self.inner.id => {
                    let asked = self.answer_as_leader(question.clone());
                    let answer = tokio::time::timeout(left, asked).await;
                    answer.unwrap_or(Answer::Refused(EtcdError::Timeout))
                }
                Some(id) => {
                    let asked = self.inner.links.ask(id, &question, left);
                    let answer = tokio::select! {
                        answer = asked => answer,
                        // The one that was asked may be silent for long: another one leads.
                        Ok(()) = changes.changed(), if question.is_harmless() => continue,
                    };
                    match answer {
                        Err(CallError::NotSent(_)) => Answer::NotLeader,
                        // That the other one has stopped is not true of this one.
                        Err(_) | Ok(Answer::Refused(EtcdError::Stopped)) => unanswered(&question),
                        Ok(answer) => answer,
                    }
                }
                None => Answer::NotLeader,
            };
            drop(asking);
            match answer {
                Answer::NotLeader => {}
                Answer::Refused(error) => return Err(error),
                answer => return Ok(answer),
            }
            if Instant::now() >= end {
                return Err(match leader {
                    Some(_) => EtcdError::Timeout,
                    None => EtcdError::NoLeader,
                });
            }
            let _ = tokio::time::timeout(LOOK, changes.changed()).await;
        }
    }

    /// Has a command written to the log, if this member leads.
    async fn write(&self, command: Command) -> Answer {
        match self.inner.raft.client_write(command).await {
            Ok(written) => Answer::Proposed(written.log_id.index, written.data),
            // It never got into the log.
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => Answer::NotLeader,
            // The entry was in the log of this leader, which has been replaced: the result is
            // unknown.
            Err(RaftError::APIError(_)) => Answer::Refused(EtcdError::LeaderChanged),
            Err(RaftError::Fatal(_)) => Answer::Refused(EtcdError::Stopped),
        }
    }

    fn heard_within(&self, time: Duration) -> bool {
        locked(&self.inner.heard).is_some_and(|at| at.elapsed() < time)
    }

    fn end(&self, ending: Ending) {
        self.inner.ending.send_if_modified(|now| {
            let first = now.is_none();
            if first {
                *now = Some(ending);
            }
            first
        });
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Node({:x})", self.inner.id)
    }
}

fn unexpected() -> EtcdError {
    EtcdError::internal("a member sent an answer of the wrong kind")
}

/// The result of a question that another member may have heard, and did not answer: it is asked
/// again only if it may be heard twice.
fn unanswered(question: &Question) -> Answer {
    if question.is_harmless() {
        Answer::NotLeader
    } else {
        Answer::Refused(EtcdError::TimeoutConnectionLost)
    }
}
