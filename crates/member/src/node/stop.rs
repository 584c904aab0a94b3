//! The end of a member, and the hand-over of who leads.

use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::Instant;

use super::Node;
use crate::error::Checked;
use crate::peer::{Answer, Question};
use crate::{EtcdError, MemberId};

/// How long a member that is asked to take over may take before the next one is.
const TAKES: Duration = Duration::from_millis(300);

/// How long a leader that ends waits for an heir at most, and then for the others to let it go.
const LINGERS: Duration = Duration::from_secs(2);

impl Node {
    /// Hands the lead over to a member (etcd: `MoveLeader`), which only the leader can.
    pub async fn move_leader(&self, to: MemberId) -> Checked {
        if !self.is_leader() {
            return Err(EtcdError::NotLeader);
        }
        match self.hand_over_to(to).await {
            Answer::Refused(error) => Err(error),
            _ => Ok(()),
        }
    }

    pub(super) async fn hand_over_to(&self, to: MemberId) -> Answer {
        if !self.voters().contains(&to) {
            return Answer::Refused(EtcdError::BadLeaderTransferee);
        }
        if to == self.inner.id {
            return Answer::Done;
        }
        let end = Instant::now() + self.patience();
        while Instant::now() < end {
            let _ = self.inner.raft.trigger().transfer_leader(to).await;
            if self.is_led_within(TAKES, |id| id == to).await {
                return Answer::Done;
            }
        }
        Answer::Refused(EtcdError::unknown(
            "etcdserver: request timed out, leader transfer took too long",
        ))
    }

    pub(super) fn voters(&self) -> Vec<MemberId> {
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.voter_ids().collect()
    }

    async fn is_led_within(&self, time: Duration, by: impl Fn(MemberId) -> bool) -> bool {
        let mut changes = self.leader_changes();
        let leads = changes.wait_for(|leader| leader.is_some_and(&by));
        tokio::time::timeout(time, leads)
            .await
            .is_ok_and(|leads| leads.is_ok())
    }

    /// Has another voter lead, the one that has most of the log if it can; returns whether one does.
    async fn abdicate(&self) -> bool {
        let heirs = self.heirs();
        // An election would be no slower than trying on.
        let end = Instant::now() + self.inner.config.election.min(LINGERS);
        for (tried, heir) in heirs.iter().cycle().enumerate() {
            if tried >= heirs.len() && Instant::now() >= end {
                break;
            }
            let _ = self.inner.raft.trigger().transfer_leader(*heir).await;
            if self.is_led_within(TAKES, |id| id != self.inner.id).await {
                return true;
            }
        }
        false
    }

    /// Answers when this member asks another leader, and has the answers to all it asked before.
    pub(super) async fn let_go(&self, leaving: MemberId) -> Answer {
        if self.is_led_within(LINGERS, |id| id != leaving).await {
            drop(tokio::time::timeout(LINGERS, self.inner.asking.write()).await);
        }
        Answer::Done
    }

    /// Ends its work. A leader hands over first, and stays until the others have its answers: a
    /// change that it took is committed by its heir, and nobody may ask for that a second time.
    pub async fn stop(&self) {
        if self.is_leader() {
            let mut others: Vec<_> = self.members().into_iter().map(|(id, _)| id).collect();
            others.retain(|id| *id != self.inner.id && self.is_connected(*id));
            if self.abdicate().await {
                let (links, leaving) = (&self.inner.links, Question::Leaving);
                let asked = others.iter().map(|id| links.ask(*id, &leaving, LINGERS));
                let _ = tokio::time::timeout(LINGERS, join_all(asked)).await;
            }
        }
        // Requests that wait for a full disk would keep the others from ending.
        self.inner.log.stop();
        self.inner.machine.stop();
        let _ = self.inner.raft.shutdown().await;
    }

    /// The other voters that answer, the one with most of the log first.
    fn heirs(&self) -> Vec<MemberId> {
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
