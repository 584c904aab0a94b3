//! Stops a member gracefully, and hands over the Raft leadership.
//!
//! If the leader simply exited, the cluster would accept no writes until an election timeout had
//! passed. All waits have timeouts, so a dead peer cannot hold up the exit.

use std::cmp::Reverse;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::Instant;

use super::RaftNode;
use crate::error::EtcdResult;
use crate::peer::{PeerRequest, PeerResponse};
use crate::{EtcdError, MemberId};

const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_millis(300);

/// The timeout of each step in a stopping leader's handover: finding a successor, and waiting for
/// its peers' requests to finish.
const SHUTDOWN_HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

struct VoterProgress {
    id: MemberId,
    matched_index: u64,
}

impl RaftNode {
    /// Stops the member. A leader first tries to transfer leadership, and waits briefly until the
    /// requests that peers forwarded to it are answered. A peer that gets no answer cannot tell its
    /// client whether a write succeeded, and cannot repeat it, because the new leader may still
    /// commit it.
    pub async fn stop(&self) {
        if self.is_leader() {
            self.resign_and_drain_requests().await;
        }

        // Make writes stop waiting for disk space, because they would block the shutdown.
        self.inner.log.stop_waiting_for_space();
        self.inner.state_machine.stop_waiting_for_space();
        let _ = self.inner.raft.shutdown().await;
    }

    /// Gives up leadership, and then waits until the connected peers have no requests in flight to
    /// this member.
    async fn resign_and_drain_requests(&self) {
        // List the connected peers before resigning. Only a leader sends the heartbeats that show
        // which peers are connected.
        let connected_peers: Vec<MemberId> = self
            .members()
            .into_iter()
            .map(|(id, _)| id)
            .filter(|id| self.is_connected_peer(*id))
            .collect();
        if !self.hand_leadership_to_any_voter().await {
            return;
        }

        let peers = &self.inner.peers;
        let leaving = PeerRequest::Leaving;
        let requests = connected_peers
            .iter()
            .map(|id| peers.send_request(*id, &leaving, SHUTDOWN_HANDOVER_TIMEOUT));
        let _ = tokio::time::timeout(SHUTDOWN_HANDOVER_TIMEOUT, join_all(requests)).await;
    }

    /// Offers leadership to the other voters in turn. Returns whether another member now leads.
    async fn hand_leadership_to_any_voter(&self) -> bool {
        let candidates = self.connected_voters_most_caught_up_first();
        // After an election timeout, a normal election would be as fast.
        let election_timeout = self.inner.config.election_timeout;
        let deadline = Instant::now() + election_timeout.min(SHUTDOWN_HANDOVER_TIMEOUT);

        // Try each candidate once regardless of the deadline, and then repeat until it passes.
        for &candidate in &candidates {
            if self.try_transfer_leadership_once(candidate).await {
                return true;
            }
        }
        for &candidate in candidates.iter().cycle() {
            if Instant::now() >= deadline {
                break;
            }
            if self.try_transfer_leadership_once(candidate).await {
                return true;
            }
        }
        false
    }

    /// Asks `candidate` to take over. Returns whether any other member leads soon after.
    async fn try_transfer_leadership_once(&self, candidate: MemberId) -> bool {
        let _ = self.inner.raft.trigger().transfer_leader(candidate).await;
        self.wait_for_matching_leader(LEADER_TRANSFER_TIMEOUT, |id| id != self.inner.id).await
    }

    fn connected_voters_most_caught_up_first(&self) -> Vec<MemberId> {
        let mut voters = self.read_voter_replication_progress();
        voters.retain(|voter| self.is_connected_peer(voter.id));
        voters.sort_unstable_by_key(|voter| Reverse((voter.matched_index, voter.id)));
        voters.into_iter().map(|voter| voter.id).collect()
    }

    fn read_voter_replication_progress(&self) -> Vec<VoterProgress> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref();

        let mut voters = Vec::new();
        for id in metrics.membership_config.voter_ids() {
            let matched = replication.and_then(|by_member| by_member.get(&id)?.as_ref());
            voters.push(VoterProgress {
                id,
                matched_index: matched.map_or(0, |log_id| log_id.index),
            });
        }
        voters
    }

    fn is_connected_peer(&self, id: MemberId) -> bool {
        id != self.inner.id && self.is_connected(id)
    }

    /// Transfers leadership to `target` (etcd: `MoveLeader`). Fails unless this member is the
    /// leader.
    pub async fn move_leader(&self, target: MemberId) -> EtcdResult {
        if !self.is_leader() {
            return Err(EtcdError::NotLeader);
        }
        match self.transfer_leadership_to(target).await {
            PeerResponse::Refused(error) => Err(error),
            _ => Ok(()),
        }
    }

    /// Keeps transferring leadership to the voter `target` until it leads or the request times out.
    pub(super) async fn transfer_leadership_to(&self, target: MemberId) -> PeerResponse {
        if !self.voter_ids().contains(&target) {
            return PeerResponse::Refused(EtcdError::BadLeaderTransferee);
        }
        if target == self.inner.id {
            return PeerResponse::Done;
        }

        let deadline = Instant::now() + self.request_timeout();
        while Instant::now() < deadline {
            let _ = self.inner.raft.trigger().transfer_leader(target).await;
            let is_target = |id| id == target;
            let transferred =
                self.wait_for_matching_leader(LEADER_TRANSFER_TIMEOUT, is_target).await;
            if transferred {
                return PeerResponse::Done;
            }
        }

        PeerResponse::Refused(EtcdError::unknown(
            "etcdserver: request timed out, leader transfer took too long",
        ))
    }

    pub(super) fn voter_ids(&self) -> Vec<MemberId> {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.voter_ids().collect()
    }

    /// Waits for a leader whose id satisfies `matches`. Returns false if `timeout` passes first.
    async fn wait_for_matching_leader(
        &self,
        timeout: Duration,
        matches: impl Fn(MemberId) -> bool,
    ) -> bool {
        let mut leader_changes = self.watch_leader();
        let matching_leader = leader_changes.wait_for(|leader| leader.is_some_and(&matches));
        tokio::time::timeout(timeout, matching_leader).await.is_ok_and(|result| result.is_ok())
    }

    /// Handles the notice that the former leader `leaving` is stopping. Waits until this member
    /// follows a new leader, and then until its own requests in flight have finished. Each wait has
    /// a timeout.
    pub(super) async fn wait_for_new_leader_and_own_requests(
        &self,
        leaving: MemberId,
    ) -> PeerResponse {
        let has_new_leader =
            self.wait_for_matching_leader(SHUTDOWN_HANDOVER_TIMEOUT, |id| id != leaving).await;
        if has_new_leader {
            // The write lock becomes available once no request is in flight. Release it at once.
            let all_finished = self.inner.requests_in_flight.write();
            drop(tokio::time::timeout(SHUTDOWN_HANDOVER_TIMEOUT, all_finished).await);
        }
        PeerResponse::Done
    }
}
