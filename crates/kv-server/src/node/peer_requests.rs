//! Answers the requests of other members.

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::RaftError;
use openraft::{Raft, ReadPolicy, ServerState};

use super::RaftNode;
use crate::peer::{PeerRequest, PeerRequestHandler, PeerResponse};
use crate::state_machine::StateMachine;
use crate::{EtcdError, MemberId, TypeConfig};
use netpipe_base::lock_ignoring_poison;

impl PeerRequestHandler for RaftNode {
    fn raft(&self) -> &Raft<TypeConfig, StateMachine> {
        &self.inner.raft
    }

    fn state_machine(&self) -> &StateMachine {
        &self.inner.machine
    }

    fn member_and_cluster_id(&self) -> (MemberId, u64) {
        (self.inner.id, self.inner.cluster)
    }

    fn is_peer_allowed(&self, id: MemberId) -> bool {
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
        known || !(leads || self.has_heard_leader_within(self.inner.config.election))
    }

    fn has_log_space(&self) -> bool {
        !self.is_log_full()
    }

    fn record_leader_contact(&self) {
        *lock_ignoring_poison(&self.inner.heard) = Some(tokio::time::Instant::now());
    }

    async fn handle_request(&self, from: MemberId, question: PeerRequest) -> PeerResponse {
        match question {
            PeerRequest::Who => PeerResponse::Members(self.inner.cluster, self.members()),
            PeerRequest::Removed => {
                tracing::info!("the member {from:x} says that this one was removed");
                self.spawn_removal_check();
                PeerResponse::Done
            }
            PeerRequest::Hash(revision) => match self.inner.machine.hash_kv(revision).await {
                Ok(hash) => PeerResponse::Hash(hash.hash, hash.compacted),
                Err(error) => PeerResponse::Refused(error),
            },
            PeerRequest::Leaving => self.drain_requests_to_old_leader(from).await,
            question if self.is_leader() => {
                let asked = self.handle_as_leader(question);
                let answer = tokio::time::timeout(self.request_timeout(), asked).await;
                answer.unwrap_or(PeerResponse::Refused(EtcdError::Timeout))
            }
            _ => PeerResponse::NotLeader,
        }
    }
}

impl RaftNode {
    pub(super) fn is_leader(&self) -> bool {
        self.inner.raft.server_metrics().borrow_watched().state == ServerState::Leader
    }

    /// Whether no majority is without this member: it leads, has applied what leaders before it had
    /// acknowledged, and nobody else votes. Then its state has all that was acknowledged anywhere,
    /// for nothing is before it is applied here. A new voter counts from the moment when this log
    /// has the change of members, so before it can vote.
    pub(super) fn is_sole_voter_and_leader(&self) -> bool {
        let alone = {
            let metrics = self.inner.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            metrics.state == ServerState::Leader
                && metrics.membership_config.voter_ids().eq([self.inner.id])
        };
        alone && self.inner.machine.is_primary_lessor()
    }

    /// Answers what only a leader can, or says that it is none.
    pub(super) async fn handle_as_leader(&self, question: PeerRequest) -> PeerResponse {
        let machine = &self.inner.machine;
        match question {
            PeerRequest::Propose(command) => match self.check_disk_space(&command.change) {
                Ok(()) => self.propose_as_leader(command).await,
                Err(refused) => PeerResponse::Refused(refused),
            },
            PeerRequest::ReadIndex => self.confirm_read_index().await,
            PeerRequest::KeepAlive(id) => match machine.lease_keepalive(id).await {
                Ok(ttl) => PeerResponse::Ttl(ttl),
                Err(EtcdError::NotLeader) => PeerResponse::NotLeader,
                Err(error) => PeerResponse::Refused(error),
            },
            PeerRequest::TimeToLive(..) if !machine.is_primary_lessor() => PeerResponse::NotLeader,
            PeerRequest::TimeToLive(id, keys) => match machine.lease_time_to_live(id, keys) {
                Ok(lease) => PeerResponse::Lease(lease),
                Err(error) => PeerResponse::Refused(error.into()),
            },
            PeerRequest::Change(change) => self.apply_membership_change(change).await,
            PeerRequest::MoveLeader(to) => self.transfer_leadership_to(to).await,
            PeerRequest::Who
            | PeerRequest::Removed
            | PeerRequest::Hash(_)
            | PeerRequest::Leaving => PeerResponse::NotLeader,
        }
    }

    /// Up to where the state must be applied to have all that was acknowledged: known once a
    /// majority has said that there is no later leader.
    async fn confirm_read_index(&self) -> PeerResponse {
        let raft = &self.inner.raft;
        match raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(read) => PeerResponse::Index(read.read_log_id().index()),
            Err(RaftError::APIError(_)) => PeerResponse::NotLeader,
            Err(RaftError::Fatal(_)) => PeerResponse::Refused(EtcdError::Stopped),
        }
    }
}
