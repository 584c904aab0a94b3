//! Answers other members' requests, except for openraft's own messages, and decides who may
//! connect, so that a removed member that still runs is turned away.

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
        &self.inner.state_machine
    }

    fn member_and_cluster_id(&self) -> (MemberId, u64) {
        (self.inner.id, self.inner.cluster_id)
    }

    fn is_peer_allowed(&self, id: MemberId) -> bool {
        if self.may_be_member(id) {
            return true;
        }

        // An unknown peer may be a newly added leader, so reject it only while another leader is
        // active.
        let is_leader = self.leader() == Some(self.inner.id);
        let has_active_leader =
            is_leader || self.has_heard_leader_within(self.inner.config.election_timeout);
        !has_active_leader
    }

    fn has_log_space(&self) -> bool {
        !self.is_log_out_of_disk_space()
    }

    fn record_leader_contact(&self) {
        *lock_ignoring_poison(&self.inner.last_leader_contact) = Some(tokio::time::Instant::now());
    }

    async fn handle_request(&self, from: MemberId, request: PeerRequest) -> PeerResponse {
        match request {
            PeerRequest::ListMembers => {
                PeerResponse::Members(self.inner.cluster_id, self.members())
            }
            PeerRequest::Removed => {
                tracing::info!("member {from:x} reports that this member was removed");
                self.spawn_stop_if_removed_from_cluster();
                PeerResponse::Done
            }
            PeerRequest::Hash(revision) => match self.inner.state_machine.hash_kv(revision).await {
                Ok(hash) => PeerResponse::Hash(hash.hash, hash.compacted),
                Err(error) => PeerResponse::Refused(error),
            },
            PeerRequest::Leaving => self.wait_for_new_leader_and_own_requests(from).await,
            request if self.is_leader() => {
                let handling = self.handle_as_leader(request);
                let response = tokio::time::timeout(self.request_timeout(), handling).await;
                response.unwrap_or(PeerResponse::Refused(EtcdError::Timeout))
            }
            _ => PeerResponse::NotLeader,
        }
    }
}

impl RaftNode {
    /// Returns whether `id` is a listed member or the leader, or whether this member cannot tell
    /// because the member list has yet to arrive, perhaps in a snapshot.
    fn may_be_member(&self, id: MemberId) -> bool {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let members = &metrics.membership_config;
        let is_list_missing = members.nodes().next().is_none();
        is_list_missing || members.get_node(&id).is_some() || metrics.current_leader == Some(id)
    }

    pub(super) fn is_leader(&self) -> bool {
        self.inner.raft.server_metrics().borrow_watched().state == ServerState::Leader
    }

    /// Returns whether this member is the leader and the only voter, and has applied all entries of
    /// earlier leaders. Its state then has every acknowledged change, so reads need no read index.
    ///
    /// A new voter is counted as soon as its membership entry is in this member's log, which is
    /// before the new voter can vote.
    pub(super) fn is_sole_voter_and_leader(&self) -> bool {
        let is_sole_voter = {
            let metrics = self.inner.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            metrics.state == ServerState::Leader
                && metrics.membership_config.voter_ids().eq([self.inner.id])
        };
        // `is_running_lease_timers` says that this member runs the lease timers. They start only once the
        // entries of earlier leaders are applied, so running timers prove that those entries are
        // applied.
        is_sole_voter && self.inner.state_machine.is_running_lease_timers()
    }

    /// Handles a request that only the leader can answer. The caller has checked that this member
    /// leads. If it has lost its leadership since, most requests get `NotLeader`. Requests that
    /// need no leader, such as `ListMembers`, are not handled here and also get `NotLeader`.
    pub(super) async fn handle_as_leader(&self, request: PeerRequest) -> PeerResponse {
        let machine = &self.inner.state_machine;
        match request {
            PeerRequest::Propose(command) => {
                match self.reject_write_if_disk_full(&command.change) {
                    Ok(()) => self.propose_as_leader(command).await,
                    Err(error) => PeerResponse::Refused(error),
                }
            }
            PeerRequest::ReadIndex => self.confirm_leadership_for_read_index().await,
            PeerRequest::KeepAlive(id) => match machine.lease_keepalive(id).await {
                Ok(ttl) => PeerResponse::Ttl(ttl),
                Err(EtcdError::NotLeader) => PeerResponse::NotLeader,
                Err(error) => PeerResponse::Refused(error),
            },
            // Lease deadlines exist only in the memory of the *primary lessor*, a leader that a
            // majority has confirmed.
            PeerRequest::TimeToLive(..) if !machine.is_running_lease_timers() => {
                PeerResponse::NotLeader
            }
            PeerRequest::TimeToLive(id, with_keys) => {
                match machine.lease_time_to_live(id, with_keys) {
                    Ok(lease) => PeerResponse::Lease(lease),
                    Err(error) => PeerResponse::Refused(error.into()),
                }
            }
            PeerRequest::Change(change) => self.apply_membership_change(change).await,
            PeerRequest::MoveLeader(target) => self.transfer_leadership_to(target).await,
            PeerRequest::ListMembers
            | PeerRequest::Removed
            | PeerRequest::Hash(_)
            | PeerRequest::Leaving => PeerResponse::NotLeader,
        }
    }

    /// Confirms this member's leadership with a majority, and returns the index up to which a
    /// linearizable read must wait.
    async fn confirm_leadership_for_read_index(&self) -> PeerResponse {
        let raft = &self.inner.raft;
        match raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
            Ok(read) => PeerResponse::Index(read.read_log_id().index()),
            Err(RaftError::APIError(_)) => PeerResponse::NotLeader,
            Err(RaftError::Fatal(_)) => PeerResponse::Refused(EtcdError::Stopped),
        }
    }
}
