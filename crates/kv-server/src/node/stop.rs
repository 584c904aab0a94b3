//! The end of a member, and the hand-over of who leads.

use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::Instant;

use super::RaftNode;
use crate::error::EtcdResult;
use crate::peer::{PeerRequest, PeerResponse};
use crate::{EtcdError, MemberId};

/// How long a member that is asked to take over may take before the next one is.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_millis(300);

/// How long a leader that ends waits for an heir at most, and then for the others to let it go.
const SHUTDOWN_HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

impl RaftNode {
    /// Hands the lead over to a member (etcd: `MoveLeader`), which only the leader can.
    pub async fn move_leader(&self, to: MemberId) -> EtcdResult {
        if !self.is_leader() {
            return Err(EtcdError::NotLeader);
        }
        match self.transfer_leadership_to(to).await {
            PeerResponse::Refused(error) => Err(error),
            _ => Ok(()),
        }
    }

    pub(super) async fn transfer_leadership_to(&self, to: MemberId) -> PeerResponse {
        if !self.voter_ids().contains(&to) {
            return PeerResponse::Refused(EtcdError::BadLeaderTransferee);
        }
        if to == self.inner.id {
            return PeerResponse::Done;
        }
        let end = Instant::now() + self.request_timeout();
        while Instant::now() < end {
            let _ = self.inner.raft.trigger().transfer_leader(to).await;
            if self
                .wait_for_matching_leader(LEADER_TRANSFER_TIMEOUT, |id| id == to)
                .await
            {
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

    async fn wait_for_matching_leader(
        &self,
        time: Duration,
        by: impl Fn(MemberId) -> bool,
    ) -> bool {
        let mut changes = self.watch_leader();
        let leads = changes.wait_for(|leader| leader.is_some_and(&by));
        tokio::time::timeout(time, leads)
            .await
            .is_ok_and(|leads| leads.is_ok())
    }

    /// Has another voter lead, the one that has most of the log if it can; returns whether one does.
    async fn transfer_leadership_to_any(&self) -> bool {
        let heirs = self.leader_candidates();
        // An election would be no slower than trying on.
        let end = Instant::now() + self.inner.config.election.min(SHUTDOWN_HANDOVER_TIMEOUT);
        for (tried, heir) in heirs.iter().cycle().enumerate() {
            if tried >= heirs.len() && Instant::now() >= end {
                break;
            }
            let _ = self.inner.raft.trigger().transfer_leader(*heir).await;
            if self
                .wait_for_matching_leader(LEADER_TRANSFER_TIMEOUT, |id| id != self.inner.id)
                .await
            {
                return true;
            }
        }
        false
    }

    /// Answers when this member asks another leader, and has the answers to all it asked before.
    pub(super) async fn drain_requests_to_old_leader(&self, leaving: MemberId) -> PeerResponse {
        if self
            .wait_for_matching_leader(SHUTDOWN_HANDOVER_TIMEOUT, |id| id != leaving)
            .await
        {
            drop(tokio::time::timeout(SHUTDOWN_HANDOVER_TIMEOUT, self.inner.asking.write()).await);
        }
        PeerResponse::Done
    }

    /// Ends its work. A leader hands over first, and stays until the others have its answers: a
    /// change that it took is committed by its heir, and nobody may ask for that a second time.
    pub async fn stop(&self) {
        if self.is_leader() {
            let mut others: Vec<_> = self.members().into_iter().map(|(id, _)| id).collect();
            others.retain(|id| *id != self.inner.id && self.is_connected(*id));
            if self.transfer_leadership_to_any().await {
                let links = &self.inner.links;
                let leaving = PeerRequest::Leaving;
                let asked = others
                    .iter()
                    .map(|id| links.send_request(*id, &leaving, SHUTDOWN_HANDOVER_TIMEOUT));
                let _ = tokio::time::timeout(SHUTDOWN_HANDOVER_TIMEOUT, join_all(asked)).await;
            }
        }
        // Requests that wait for a full disk would keep the others from ending.
        self.inner.log.stop_waiting_for_space();
        self.inner.machine.stop_waiting_for_space();
        let _ = self.inner.raft.shutdown().await;
    }

    /// The other voters that answer, the one with most of the log first.
    fn leader_candidates(&self) -> Vec<MemberId> {
        let mut heirs: Vec<(u64, MemberId)> = {
            let metrics = self.inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            let has = |id: &MemberId| {
                let of = metrics.replication.as_ref().and_then(|all| all.get(id));
                of.and_then(Option::as_ref).map_or(0, |id| id.index)
            };
            let voters = metrics.membership_config.voter_ids();
            voters.map(|id| (has(&id), id)).collect()
        };
        heirs.retain(|(_, id)| *id != self.inner.id && self.is_connected(*id));
        heirs.sort_unstable_by(|a, b| b.cmp(a));
        heirs.into_iter().map(|(_, id)| id).collect()
    }
}
