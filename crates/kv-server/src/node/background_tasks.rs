//! A member's background tasks, which do what etcd's clients rely on and openraft leaves undone.
//!
//! openraft keeps reporting the last leader that it knew, and clients would wait in vain. So
//! `is_leader()` is openraft's own view, while `leader()` is what `track_leader_changes` publishes,
//! which omits a leader that is silent or has lost its quorum.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, ServerState};

use super::{NodeStopReason, RaftNode};
use crate::peer::{MemberChange, PeerRequest, PeerResponse, fetch_member_list};
use crate::{MemberId, RaftCommand, StateMachineOperation, stats};
use netpipe_store::LeaseId;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long a member may be without a leader before it asks its peers whether it has been removed.
const REMOVAL_CHECK_DELAY: Duration = Duration::from_secs(10);

/// How long a peer's rejection of this member counts as a sign of removal.
const REJECTION_WINDOW: Duration = Duration::from_secs(10);

/// The number of election timeouts without contact after which a leader is no longer reported as
/// leader.
const MAX_SILENT_ELECTION_TIMEOUTS: u32 = 2;

const REMOVAL_CHECK_ATTEMPTS: u32 = 50;

const REMOVAL_NOTICE_ATTEMPTS: u32 = 50;
const REMOVAL_NOTICE_TIMEOUT: Duration = Duration::from_secs(2);

/// Stands for "no term". No leader is ever elected in term 0.
const NO_TERM: u64 = 0;

/// Who leads, according to openraft.
struct Leadership {
    is_this_member: bool,
    leader: Option<MemberId>,
    term: u64,
}

impl RaftNode {
    pub(super) fn spawn_background_tasks(&self) {
        tokio::spawn(self.clone().track_leader_changes());
        tokio::spawn(self.clone().run_publish_promote_removal_loop());
        tokio::spawn(self.clone().run_log_compaction());
        tokio::spawn(self.clone().run_auto_compaction());
        tokio::spawn(self.clone().run_corruption_checks());

        let node = self.clone();
        tokio::spawn(async move {
            let revoke = |id| {
                let node = node.clone();
                async move { node.revoke_expired_lease(id).await }
            };
            node.inner.state_machine.run_lease_expiry_loop(revoke).await;
        });
    }

    /// Revokes a lease that has expired on this leader. The request is never forwarded, because a
    /// newer leader may have renewed the lease.
    async fn revoke_expired_lease(&self, id: LeaseId) {
        if self.leader() == Some(self.inner.id) {
            let command =
                RaftCommand::with_internal_identity(StateMachineOperation::LeaseRevoke(id));
            let _ =
                tokio::time::timeout(self.request_timeout(), self.propose_as_leader(command)).await;
        }
    }

    /// Follows Raft's state until Raft fails: publishes the current leader, and runs the lease
    /// timers while this member leads.
    async fn track_leader_changes(self) {
        let mut metrics = self.inner.raft.server_metrics();
        // The term for which this member has started the lease timers, so that it starts them once
        // per term.
        let mut lease_timer_term = NO_TERM;
        loop {
            let leadership = {
                let raft_state = metrics.borrow_watched();
                Leadership {
                    is_this_member: raft_state.state == ServerState::Leader,
                    leader: raft_state.current_leader,
                    term: raft_state.vote.leader_id.term,
                }
            };

            self.copy_member_urls_to_peer_pool();
            let live_leader = self.leader_if_in_contact(&leadership);
            lease_timer_term = self.start_or_stop_lease_timers(&leadership, lease_timer_term);
            self.notify_local_watchers_of_leader(live_leader);

            // Wake up when Raft's state changes, but also periodically, because a leader that falls
            // silent changes nothing in that state.
            let _ = tokio::time::timeout(POLL_INTERVAL, metrics.changed()).await;
            if let Err(fatal) = &self.inner.raft.metrics().borrow_watched().running_state {
                self.signal_stop(NodeStopReason::Failed(fatal.to_string()));
                return;
            }
        }
    }

    fn copy_member_urls_to_peer_pool(&self) {
        for (id, member) in self.members() {
            self.inner.peers.set_peer_urls(id, &member.peer_urls);
        }
    }

    /// Returns the leader, unless it is silent, or is this member and has lost its quorum.
    fn leader_if_in_contact(&self, leadership: &Leadership) -> Option<MemberId> {
        if leadership.is_this_member && self.has_lost_quorum() {
            return None;
        }
        leadership.leader.filter(|id| self.is_leader_in_contact(*id))
    }

    /// Starts the lease timers when this member leads a new term, and stops them when it no longer
    /// leads. Takes and returns the term for which they were started, or `NO_TERM`.
    fn start_or_stop_lease_timers(&self, leadership: &Leadership, started_term: u64) -> u64 {
        if !leadership.is_this_member {
            if started_term != NO_TERM {
                self.inner.state_machine.stop_lease_timers();
            }
            return NO_TERM;
        }

        let term = leadership.term;
        if term != started_term {
            // Start the timers in a separate task, because they must wait until all entries of
            // earlier terms are applied.
            let node = self.clone();
            tokio::spawn(async move { node.start_lease_timers_if_leader_confirmed(term).await });
        }
        term
    }

    fn max_leader_silence(&self) -> Duration {
        MAX_SILENT_ELECTION_TIMEOUTS * self.inner.config.election_timeout
    }

    /// Returns whether the leader `id` is this member or has recently been in contact. openraft
    /// itself keeps reporting the last known leader, however long it has been silent.
    fn is_leader_in_contact(&self, id: MemberId) -> bool {
        id == self.inner.id || self.has_heard_leader_within(self.max_leader_silence())
    }

    fn notify_local_watchers_of_leader(&self, leader: Option<MemberId>) {
        self.inner.leader.send_if_modified(|published| {
            if *published == leader {
                return false;
            }
            if leader.is_some() {
                stats::LEADER_CHANGES.add(1);
            }
            *published = leader;
            true
        });
    }

    /// Returns whether a majority last acknowledged this leader too long ago. False for a sole
    /// voter, and before the first acknowledgement.
    fn has_lost_quorum(&self) -> bool {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let has_other_voters = metrics.membership_config.voter_ids().count() > 1;
        let last_ack = metrics.last_quorum_acked.as_ref();
        has_other_voters && last_ack.is_some_and(|time| time.elapsed() >= self.max_leader_silence())
    }

    /// Starts the lease timers once a majority has confirmed this member as the leader of `term`.
    async fn start_lease_timers_if_leader_confirmed(&self, term: u64) {
        let raft = &self.inner.raft;
        while self.is_leader() && self.term() == term {
            // A linearizable read succeeds once a majority has confirmed this leader and the
            // committed entries are applied. Nothing is actually read.
            let confirmation = raft.ensure_linearizable(openraft::ReadPolicy::ReadIndex);
            // Check the leadership again, because it may have been lost while the majority was
            // being asked.
            if confirmation.await.is_ok() && self.is_leader() && self.term() == term {
                // Each lease gets one election timeout on top of its time to live.
                self.inner.state_machine.start_lease_timers(self.inner.config.election_timeout);
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether the member list has this member's current name and client URLs. If not, asks
    /// the leader to publish them, so that a later call returns true (etcd: `publishV3`).
    pub(super) async fn publish_name_and_urls(&self) -> bool {
        let config = &self.inner.config;
        let client_urls: Vec<String> =
            config.advertise_client.iter().map(ToString::to_string).collect();

        let own_entry = self.members().into_iter().find(|(id, _)| *id == self.inner.id);
        // This member has just joined and has not received the member list yet, or it has been
        // removed.
        let Some((id, member)) = own_entry else {
            return false;
        };
        if member.name == config.name && member.client_urls == client_urls {
            return true;
        }

        // The entry is out of date, as on a member that was just added and has no name yet. A
        // failed request is ignored, because the membership loop calls again.
        if self.leader().is_some() {
            let change = MemberChange::Started { id, name: config.name.clone(), client_urls };
            let _ = self.request_membership_change(change).await;
        }
        false
    }

    async fn run_publish_promote_removal_loop(self) {
        let mut last_seen_leader = tokio::time::Instant::now();
        loop {
            self.publish_name_and_urls().await;
            if self.is_leader() {
                self.promote_caught_up_members().await;
            }
            if self.leader().is_some() {
                last_seen_leader = tokio::time::Instant::now();
            }

            let rejecting_peers = self.inner.peers.recently_rejecting_peers(REJECTION_WINDOW);
            let rejected_by_peers = !rejecting_peers.is_empty() && !self.is_leader();
            // Check whether this member was removed if peers reject it, or if it has long had no
            // leader. The second case covers a removed leader: it first becomes a learner, and may
            // never receive the entry that completes its removal.
            if rejected_by_peers || last_seen_leader.elapsed() > REMOVAL_CHECK_DELAY {
                self.stop_if_removed().await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn spawn_stop_if_removed_from_cluster(&self) {
        let node = self.clone();
        tokio::spawn(async move {
            for _ in 0..REMOVAL_CHECK_ATTEMPTS {
                node.stop_if_removed().await;
                if node.inner.stop_reason.borrow().is_some() {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
    }

    /// Stops this member if most of the responding peers no longer list it as a member.
    async fn stop_if_removed(&self) {
        let mut not_listed_count = 0;
        let mut listed_count = 0;

        for (id, member) in self.members() {
            if id == self.inner.id {
                continue;
            }
            match self.peer_lists_this_member(&member).await {
                Some(true) => listed_count += 1,
                Some(false) => not_listed_count += 1,
                None => {}
            }
        }

        if not_listed_count > listed_count {
            self.signal_stop(NodeStopReason::Removed);
        }
    }

    /// Returns whether this member is in the member list of `peer`, or `None` if none of the peer's
    /// URLs responds with a non-empty list for this cluster.
    async fn peer_lists_this_member(&self, peer: &crate::RaftMember) -> Option<bool> {
        for url in peer.peer_urls.iter().filter_map(|url| url.parse().ok()) {
            let response = fetch_member_list(&self.inner.connector, &url).await;
            let Ok(PeerResponse::Members(cluster, members)) = response else {
                continue;
            };

            // A peer that is still bootstrapping has an empty member list.
            if cluster == self.inner.cluster_id && !members.is_empty() {
                return Some(members.iter().any(|(id, _)| *id == self.inner.id));
            }
        }
        None
    }

    /// Notifies a removed member of its removal. The member would not find out otherwise, because
    /// openraft stops replicating to it.
    pub(super) fn notify_removed_member(&self, id: MemberId) {
        let node = self.clone();
        tokio::spawn(async move {
            for _ in 0..REMOVAL_NOTICE_ATTEMPTS {
                let request = node.inner.peers.send_request(
                    id,
                    &PeerRequest::Removed,
                    REMOVAL_NOTICE_TIMEOUT,
                );
                if request.await.is_ok() {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
    }
}
