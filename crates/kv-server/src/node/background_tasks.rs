//! The background work of a member: it follows the leader, does a leader's work while it is one,
//! publishes its name and URLs, and notices its removal.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, ServerState};

use super::{NodeStopReason, RaftNode};
use crate::peer::{MemberChange, PeerRequest, PeerResponse, fetch_member_list};
use crate::{MemberId, RaftCommand, StateMachineOperation, stats};
use netpipe_store::LeaseId;

/// How often a leader looks whether a member can begin to vote, and each whether it is known.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// For how long a member hears nothing from others before it asks them whether it was removed.
const REMOVAL_CHECK_DELAY: Duration = Duration::from_secs(10);

/// For how many election time-outs a leader counts as one that nobody hears, or that hears nobody.
const MAX_SILENT_ELECTION_TIMEOUTS: u32 = 2;

/// How long a removed member is looked for to be told.
const REMOVAL_NOTICE_ATTEMPTS: u32 = 50;

impl RaftNode {
    pub(super) fn spawn_background_tasks(&self) {
        tokio::spawn(self.clone().track_leader_changes());
        tokio::spawn(self.clone().run_membership_loop());
        tokio::spawn(self.clone().run_log_compaction());
        tokio::spawn(self.clone().run_auto_compaction());
        tokio::spawn(self.clone().run_corruption_checks());
        let node = self.clone();
        tokio::spawn(async move {
            let revoke = |id| {
                let node = node.clone();
                async move { node.revoke_expired_lease(id).await }
            };
            node.inner.machine.run_lease_expiry_loop(revoke).await;
        });
    }

    /// Revokes a lease that has run out here. Another leader is not asked: it may have renewed it.
    async fn revoke_expired_lease(&self, id: LeaseId) {
        if self.leader() == Some(self.inner.id) {
            let command =
                RaftCommand::with_internal_identity(StateMachineOperation::LeaseRevoke(id));
            let _ =
                tokio::time::timeout(self.request_timeout(), self.propose_as_leader(command)).await;
        }
    }

    async fn track_leader_changes(self) {
        let mut metrics = self.inner.raft.server_metrics();
        let mut term_led = 0;
        loop {
            let (state, leader, term) = {
                let now = metrics.borrow_watched();
                (now.state, now.current_leader, now.vote.leader_id.term)
            };
            for (id, member) in self.members() {
                self.inner.links.set_peer_urls(id, &member.peer_urls);
            }
            let leads = state == ServerState::Leader;
            let leader = leader.filter(|_| !leads || self.has_recent_quorum_ack());
            // Old news of a leader is no proof that it still leads.
            let leader = leader.filter(|id| {
                *id == self.inner.id
                    || self.has_heard_leader_within(
                        MAX_SILENT_ELECTION_TIMEOUTS * self.inner.config.election,
                    )
            });
            if leads && term_led != term {
                // The leases run from when all earlier entries are applied.
                let node = self.clone();
                tokio::spawn(async move { node.start_leases_once_confirmed(term).await });
                term_led = term;
            } else if !leads && term_led != 0 {
                term_led = 0;
                self.inner.machine.stop_lease_timers();
            }
            self.inner.leader.send_if_modified(|now| {
                let other = *now != leader;
                stats::LEADER_CHANGES.add(u64::from(other && leader.is_some()));
                *now = leader;
                other
            });
            let _ = tokio::time::timeout(POLL_INTERVAL, metrics.changed()).await;
            if let Err(fatal) = &self.inner.raft.metrics().borrow_watched().running_state {
                self.signal_stop(NodeStopReason::Failed(fatal.to_string()));
                return;
            }
        }
    }

    /// Whether a majority answered this leader lately.
    fn has_recent_quorum_ack(&self) -> bool {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let alone = metrics.membership_config.voter_ids().count() < 2;
        let acked = metrics.last_quorum_acked.as_ref();
        alone
            || acked.is_none_or(|at| {
                at.elapsed() < MAX_SILENT_ELECTION_TIMEOUTS * self.inner.config.election
            })
    }

    /// Has the leases run from when a majority has confirmed this leader.
    async fn start_leases_once_confirmed(&self, term: u64) {
        let raft = &self.inner.raft;
        while self.is_leader() && self.term() == term {
            let read = raft.ensure_linearizable(openraft::ReadPolicy::ReadIndex);
            if read.await.is_ok() && self.is_leader() && self.term() == term {
                self.inner
                    .machine
                    .start_lease_timers(self.inner.config.election);
                return;
            }
            // No majority answered yet.
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Has the others know this member's name and client URLs (etcd: `publishV3`); returns whether
    /// they do.
    pub(super) async fn publish_name_and_urls(&self) -> bool {
        let config = &self.inner.config;
        let urls = config.advertise_client.iter();
        let client_urls: Vec<String> = urls.map(ToString::to_string).collect();
        let own = self
            .members()
            .into_iter()
            .find(|(id, _)| *id == self.inner.id);
        let Some((id, member)) = own else {
            return false;
        };
        if member.name == config.name && member.client_urls == client_urls {
            return true;
        }
        if self.leader().is_some() {
            let change = MemberChange::Started {
                id,
                name: config.name.clone(),
                client_urls,
            };
            let _ = self.request_membership_change(change).await;
        }
        false
    }

    /// Keeps this member known, and, as the leader, lets those vote that can.
    async fn run_membership_loop(self) {
        let mut led = tokio::time::Instant::now();
        loop {
            self.publish_name_and_urls().await;
            if self.is_leader() {
                self.promote_caught_up_members().await;
            }
            if self.leader().is_some() {
                led = tokio::time::Instant::now();
            }
            let is_estranged = !self
                .inner
                .links
                .recently_rejecting_peers(REMOVAL_CHECK_DELAY)
                .is_empty()
                && !self.is_leader();
            // A leader that is removed becomes a learner first, and may hear nothing of the rest.
            if is_estranged || led.elapsed() > REMOVAL_CHECK_DELAY {
                self.stop_if_removed().await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Looks, beside everything else, whether this member was removed.
    pub(super) fn spawn_removal_check(&self) {
        let node = self.clone();
        tokio::spawn(async move {
            for _ in 0..REMOVAL_NOTICE_ATTEMPTS {
                node.stop_if_removed().await;
                if node.inner.ending.borrow().is_some() {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
    }

    /// Ends this member if most of the others that answer know it no more.
    async fn stop_if_removed(&self) {
        let mut gone = 0;
        let mut there = 0;
        for (id, member) in self.members() {
            if id == self.inner.id {
                continue;
            }
            for url in member.peer_urls.iter().filter_map(|url| url.parse().ok()) {
                if let Ok(PeerResponse::Members(cluster, members)) =
                    fetch_member_list(&self.inner.connector, &url).await
                    && cluster == self.inner.cluster
                    // One that only begins knows nobody yet.
                    && !members.is_empty()
                {
                    let known = members.iter().any(|(id, _)| *id == self.inner.id);
                    if known {
                        there += 1;
                    } else {
                        gone += 1;
                    }
                    break;
                }
            }
        }
        if gone > there {
            self.signal_stop(NodeStopReason::Removed);
        }
    }

    /// Tells a member that it was removed, as openraft tells it nothing any more.
    pub(super) fn notify_removed_member(&self, id: MemberId) {
        let node = self.clone();
        tokio::spawn(async move {
            for _ in 0..REMOVAL_NOTICE_ATTEMPTS {
                let told = node.inner.links.send_request(
                    id,
                    &PeerRequest::Removed,
                    Duration::from_secs(2),
                );
                if told.await.is_ok() {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
    }
}
