//! Answers the requests of other members.

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::RaftError;
use openraft::{Raft, ReadPolicy, ServerState};

use super::Node;
use crate::machine::Machine;
use crate::peer::{Answer, Handler, Question};
use crate::{EtcdError, MemberId, TypeConfig};
use netpipe_base::locked;

impl Handler for Node {
    fn raft(&self) -> &Raft<TypeConfig, Machine> {
        &self.inner.raft
    }

    fn machine(&self) -> &Machine {
        &self.inner.machine
    }

    fn own(&self) -> (MemberId, u64) {
        (self.inner.id, self.inner.cluster)
    }

    fn admits(&self, id: MemberId) -> bool {
        let known = {
            let metrics = self.inner.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            let members = &metrics.membership_config;
            // A member without a list of members gets it from the leader, perhaps in a snapshot.
            members.get_node(&id).is_some()
                || members.nodes().next().is_none()
                || metrics.current_leader == Some(id)
        };
        // A leader that this member has not heard of yet is a stranger only as long as another
        // one leads.
        let leads = self.leader() == Some(self.inner.id);
        known || !(leads || self.heard_within(self.inner.config.election))
    }

    fn has_room(&self) -> bool {
        !self.is_log_full()
    }

    fn hear(&self) {
        *locked(&self.inner.heard) = Some(tokio::time::Instant::now());
    }

    async fn answer(&self, from: MemberId, question: Question) -> Answer {
        match question {
            Question::Who => Answer::Members(self.inner.cluster, self.members()),
            Question::Removed => {
                tracing::info!("the member {from:x} says that this one was removed");
                self.suspect_removal();
                Answer::Done
            }
            Question::Hash(revision) => match self.inner.machine.hash_kv(revision).await {
                Ok(hash) => Answer::Hash(hash.hash, hash.compacted),
                Err(error) => Answer::Refused(error),
            },
            Question::Leaving => self.let_go(from).await,
            question if self.is_leader() => {
                let asked = self.answer_as_leader(question);
                let answer = tokio::time::timeout(self.patience(), asked).await;
                answer.unwrap_or(Answer::Refused(EtcdError::Timeout))
            }
            _ => Answer::NotLeader,
        }
    }
}

impl Node {
    pub(super) fn is_leader(&self) -> bool {
        self.inner.raft.server_metrics().borrow_watched().state == ServerState::Leader
    }

    /// Whether no majority is without this member: it leads, has applied what leaders before it had
    /// acknowledged, and nobody else votes. Then its state has all that was acknowledged anywhere,
    /// for nothing is before it is applied here. A new voter counts from the moment when this log
    /// has the change of members, so before it can vote.
    pub(super) fn decides_alone(&self) -> bool {
        let alone = {
            let metrics = self.inner.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            metrics.state == ServerState::Leader
                && metrics.membership_config.voter_ids().eq([self.inner.id])
        };
        alone && self.inner.machine.leads()
    }

    /// Answers what only a leader can, or says that it is none.
    pub(super) async fn answer_as_leader(&self, question: Question) -> Answer {
        let machine = &self.inner.machine;
        match question {
            Question::Propose(command) => match self.check_disk(&command.change) {
                Ok(()) => self.write(command).await,
                Err(refused) => Answer::Refused(refused),
            },
            Question::ReadIndex => self.read_index().await,
            Question::KeepAlive(id) => match machine.lease_keepalive(id).await {
                Ok(ttl) => Answer::Ttl(ttl),
                Err(EtcdError::NotLeader) => Answer::NotLeader,
                Err(error) => Answer::Refused(error),
            },
            Question::TimeToLive(..) if !machine.leads() => Answer::NotLeader,
            Question::TimeToLive(id, keys) => match machine.lease_time_to_live(id, keys) {
                Ok(lease) => Answer::Lease(lease),
                Err(error) => Answer::Refused(error.into()),
            },
            Question::Change(change) => self.change(change).await,
            Question::MoveLeader(to) => self.hand_over_to(to).await,
            Question::Who | Question::Removed | Question::Hash(_) | Question::Leaving => {
                Answer::NotLeader
            }
        }
    }

    /// Up to where the state must be applied to have all that was acknowledged: known once a
    /// majority has said that there is no later leader.
    async fn read_index(&self) -> Answer {
        let raft = &self.inner.raft;
        match raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(read) => Answer::Index(read.read_log_id().index()),
            Err(RaftError::APIError(_)) => Answer::NotLeader,
            Err(RaftError::Fatal(_)) => Answer::Refused(EtcdError::Stopped),
        }
    }
}
