//! Adds, promotes, updates and removes members, one at a time, on the leader. The quorum checks
//! count intended voters, and follow etcd (`server/etcdserver/server.go`).
//!
//! A voter that is not running yet could cost the majority, so every member begins as a learner. It
//! thus has an *intended* role (`RaftMember::learner`) and an *actual* role in Raft (`voter_ids`).

use std::collections::{BTreeMap, BTreeSet};

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, Instant as _};

use super::{RaftNode, unexpected_peer_response_error};
use crate::config::MemberUrl;
use crate::error::EtcdResult;
use crate::peer::{MemberChange, PeerRequest, PeerResponse};
use crate::{EtcdError, MemberId, RaftMember, ids};

/// The fraction of the leader's log that a learner needs in order to be promoted (etcd:
/// `readyPercentThreshold`).
const LEARNER_READY_RATIO: f64 = 0.9;

/// The maximum number of entries by which a newly added voter may lag when it starts to vote.
const MAX_NEW_VOTER_LAG_ENTRIES: u64 = 1000;

const MAX_PEER_URLS: usize = 16;

type MemberList = Vec<(MemberId, RaftMember)>;

struct ReplicationProgress {
    /// The last index that is replicated to the member.
    matched_index: u64,
    /// The last index of the leader's log.
    last_index: u64,
}

impl RaftNode {
    /// Asks the leader to change the membership. Returns the affected member's id, and all members
    /// after the change. As in etcd, fails if the URLs are invalid or in use, a learner to promote
    /// lags, or (with `--strict-reconfig-check`) the quorum would be at risk.
    pub(crate) async fn request_membership_change(
        &self,
        change: MemberChange,
    ) -> EtcdResult<(MemberId, MemberList)> {
        match self.send_to_leader(PeerRequest::Change(change)).await? {
            PeerResponse::Changed(id, members) => Ok((id, members)),
            _ => Err(unexpected_peer_response_error()),
        }
    }

    pub(super) async fn apply_membership_change(&self, change: MemberChange) -> PeerResponse {
        let _guard = self.inner.membership_change_lock.lock().await;
        let result = match change {
            MemberChange::Add { peer_urls, learner } => self.add_member(peer_urls, learner).await,
            MemberChange::Promote(id) => self.promote_learner(id).await,
            MemberChange::Update { id, peer_urls } => self.update_peer_urls(id, peer_urls).await,
            MemberChange::Remove(id) => self.remove_member(id).await,
            // Unlike the other changes, `Started` comes from the member itself, which publishes its
            // name and client URLs.
            MemberChange::Started { id, name, client_urls } => {
                let publish = |member: &mut RaftMember| {
                    member.name = name;
                    member.client_urls = client_urls;
                };
                self.update_member_info(id, publish).await
            }
        };

        match result {
            Ok(id) => PeerResponse::Changed(id, self.members()),
            Err(EtcdError::NotLeader) => PeerResponse::NotLeader,
            Err(error) => PeerResponse::Refused(error),
        }
    }

    /// Adds a member at `peer_urls`, and returns its new id. In Raft it begins without a vote, as a
    /// learner, whatever `as_learner` says.
    async fn add_member(&self, peer_urls: Vec<String>, as_learner: bool) -> EtcdResult<MemberId> {
        let peer_urls = normalize_peer_urls(&peer_urls)?;
        let members = self.members();

        if self.inner.config.strict_reconfig {
            self.check_addition_keeps_quorum(&members, as_learner)?;
        }

        if members.iter().any(|(_, member)| has_any_peer_url(member, &peer_urls)) {
            return Err(EtcdError::PeerUrlExists);
        }

        let learner_count = members.iter().filter(|(_, member)| member.learner).count();
        if as_learner && learner_count >= self.inner.config.max_learners {
            return Err(EtcdError::TooManyLearners);
        }

        let token = &self.inner.config.token;
        let id = ids::generate_added_member_id(peer_urls.iter().map(String::as_str), token);
        if members.iter().any(|(member_id, _)| *member_id == id) {
            return Err(EtcdError::MemberExists);
        }

        let member = RaftMember { peer_urls, learner: as_learner, ..RaftMember::default() };
        let wait_for_catch_up = false;
        self.inner
            .raft
            .add_learner(id, member, wait_for_catch_up)
            .await
            .map(|_| id)
            .map_err(|error| raft_error_to_etcd_error(&error))
    }

    /// Checks that adding a member does not endanger the quorum. All voters must be connected.
    /// Enough voters must also have started to form a quorum of the enlarged cluster, unless the
    /// new member is a learner or only the second voter.
    fn check_addition_keeps_quorum(&self, members: &MemberList, as_learner: bool) -> EtcdResult {
        let voters = members_meant_to_be_voters(members);
        let started_count = count_started_members(&voters);
        let voters_after = voters.len() + 1;
        // A cluster of one has to be able to grow, although one started member is no majority of
        // two.
        let is_single_member = started_count == 1 && voters.len() == 1;
        let is_exempt = as_learner || is_single_member;
        if !is_exempt && started_count < quorum_size(voters_after) {
            return Err(EtcdError::MemberNotEnoughStarted);
        }

        if self.count_connected_members(&voters) < voters.len() {
            return Err(EtcdError::Unhealthy);
        }
        Ok(())
    }

    /// Makes a voter of a member that the user added as a learner, provided that it has nearly all
    /// of the log.
    async fn promote_learner(&self, id: MemberId) -> EtcdResult<MemberId> {
        let members = self.members();
        let member = find_member_or_fail(&members, id)?;
        if !member.learner {
            return Err(EtcdError::MemberNotLearner);
        }

        let ReplicationProgress { matched_index, last_index } = self.replication_progress(id);
        #[allow(clippy::cast_precision_loss)]
        if (matched_index as f64) < LEARNER_READY_RATIO * (last_index as f64) {
            return Err(EtcdError::LearnerNotReady);
        }

        // The promoted member counts as a started voter. With it, the started voters have to be a
        // majority.
        if self.inner.config.strict_reconfig {
            let voters = members_meant_to_be_voters(&members);
            let started_after = count_started_members(&voters) + 1;
            let voters_after = voters.len() + 1;
            if started_after < quorum_size(voters_after) {
                return Err(EtcdError::MemberNotEnoughStarted);
            }
        }
        self.add_to_voters(id, member).await
    }

    /// Makes a member a voter, both in its entry (`RaftMember::learner`) and in Raft. The caller
    /// has checked that the member has caught up.
    async fn add_to_voters(&self, id: MemberId, mut member: RaftMember) -> EtcdResult<MemberId> {
        member.learner = false;
        let changes = ChangeMembers::Batch(vec![
            ChangeMembers::SetNodes(BTreeMap::from([(id, member)])),
            ChangeMembers::AddVoterIds(BTreeSet::from([id])),
        ]);
        self.commit_membership_change(changes).await?;
        Ok(id)
    }

    async fn update_peer_urls(&self, id: MemberId, peer_urls: Vec<String>) -> EtcdResult<MemberId> {
        let peer_urls = normalize_peer_urls(&peer_urls)?;
        let members = self.members();
        // An unknown member is reported before a URL conflict is.
        find_member_or_fail(&members, id)?;
        let is_url_in_use = members
            .iter()
            .any(|(other_id, other)| *other_id != id && has_any_peer_url(other, &peer_urls));
        if is_url_in_use {
            return Err(EtcdError::PeerUrlExists);
        }
        self.update_member_info(id, |member| member.peer_urls = peer_urls).await
    }

    async fn remove_member(&self, id: MemberId) -> EtcdResult<MemberId> {
        let members = self.members();
        let member = find_member_or_fail(&members, id)?;
        if self.inner.config.strict_reconfig && !member.learner {
            self.check_removal_keeps_quorum(id, &members)?;
        }

        let ids = BTreeSet::from([id]);
        // openraft removes voters and learners in different ways. So go by whether the member votes
        // in Raft now, not by how it was added.
        let change = if self.voter_ids().contains(&id) {
            ChangeMembers::RemoveVoters(ids)
        } else {
            ChangeMembers::RemoveNodes(ids)
        };
        self.commit_membership_change(change).await?;

        // A leader that has removed itself checks with its peers, and then stops. Any other removed
        // member has to be told, because it gets no more log entries.
        if id == self.inner.id {
            self.spawn_stop_if_removed_from_cluster();
        } else {
            self.notify_removed_member(id);
        }
        Ok(id)
    }

    /// Fails if removing the voter `id` would leave too few members for a quorum (etcd:
    /// `mayRemoveMember`).
    fn check_removal_keeps_quorum(&self, id: MemberId, members: &MemberList) -> EtcdResult {
        let voters = members_meant_to_be_voters(members);
        let remaining_voters: MemberList =
            voters.iter().filter(|(voter, _)| *voter != id).cloned().collect();
        if count_started_members(&remaining_voters) < quorum_size(remaining_voters.len()) {
            return Err(EtcdError::MemberNotEnoughStarted);
        }

        // Removing a member that is down loses no working voter.
        if id != self.inner.id && !self.is_connected(id) {
            return Ok(());
        }

        // The member `id` is among the connected ones, hence the subtraction.
        let connected_after = self.count_connected_members(&voters).saturating_sub(1);
        let voters_after = voters.len() - 1;
        if connected_after < quorum_size(voters_after) {
            return Err(EtcdError::Unhealthy);
        }
        Ok(())
    }

    async fn update_member_info(
        &self,
        id: MemberId,
        change: impl FnOnce(&mut RaftMember),
    ) -> EtcdResult<MemberId> {
        let mut member = find_member_or_fail(&self.members(), id)?;
        change(&mut member);
        let nodes = BTreeMap::from([(id, member)]);
        self.commit_membership_change(ChangeMembers::SetNodes(nodes)).await?;
        Ok(id)
    }

    async fn commit_membership_change(
        &self,
        change: ChangeMembers<MemberId, RaftMember>,
    ) -> EtcdResult {
        // With `retain`, openraft would keep a removed voter as a learner.
        let is_removal =
            matches!(change, ChangeMembers::RemoveVoters(_) | ChangeMembers::RemoveNodes(_));
        let retain = !is_removal;
        self.inner
            .raft
            .change_membership(change, retain)
            .await
            .map(drop)
            .map_err(|error| raft_error_to_etcd_error(&error))
    }

    /// Promotes the members that were added as voters and have now caught up. Runs on the leader.
    pub(super) async fn promote_caught_up_members(&self) {
        let actual_voters = self.voter_ids();
        for (id, member) in self.members() {
            let is_intended_voter = !member.learner;
            let awaits_promotion =
                is_intended_voter && has_started(&member) && !actual_voters.contains(&id);
            let progress = self.replication_progress(id);
            let has_caught_up =
                progress.matched_index + MAX_NEW_VOTER_LAG_ENTRIES >= progress.last_index;
            if !awaits_promotion || !has_caught_up || !self.is_connected(id) {
                continue;
            }

            let _guard = self.inner.membership_change_lock.lock().await;
            // The member may have been changed or removed while this task waited for the lock.
            let Ok(member) = find_member_or_fail(&self.members(), id) else {
                continue;
            };
            if let Err(error) = self.add_to_voters(id, member).await {
                tracing::warn!("cannot make member {id:x} a voter yet: {error}");
            }
        }
    }

    /// Returns whether this member has the Raft role that it was added with: it is a voter, or it
    /// was added as a learner.
    pub(super) fn is_voter_or_was_added_as_learner(&self) -> bool {
        let own_id = self.inner.id;
        let metrics = self.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let is_intended_learner = membership.get_node(&own_id).is_some_and(|member| member.learner);
        is_intended_learner || membership.voter_ids().any(|voter| voter == own_id)
    }

    /// Returns how far the member `id` has caught up with this leader. A member with no known
    /// progress is at index 0.
    fn replication_progress(&self, id: MemberId) -> ReplicationProgress {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last_index = metrics.last_log_index.unwrap_or_default();
        let progress = metrics.replication.as_ref().and_then(|by_member| by_member.get(&id));
        let matched_index = progress.and_then(Option::as_ref).map_or(0, |id| id.index);
        ReplicationProgress { matched_index, last_index }
    }

    /// Returns whether `id` is this member, or has answered this leader's heartbeat within two
    /// election timeouts.
    pub(super) fn is_connected(&self, id: MemberId) -> bool {
        if id == self.inner.id {
            return true;
        }

        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let heartbeat = metrics.heartbeat.as_ref().and_then(|by_member| by_member.get(&id));
        heartbeat
            .and_then(Option::as_ref)
            .is_some_and(|time| time.elapsed() < 2 * self.inner.config.election_timeout)
    }

    fn count_connected_members(&self, members: &MemberList) -> usize {
        members.iter().filter(|(id, _)| self.is_connected(*id)).count()
    }
}

fn quorum_size(voter_count: usize) -> usize {
    voter_count / 2 + 1
}

/// Returns the members that the user added as voters or has promoted, including those that do not
/// vote in Raft yet.
fn members_meant_to_be_voters(members: &MemberList) -> MemberList {
    members.iter().filter(|(_, member)| !member.learner).cloned().collect()
}

/// Returns whether `member` has a name. `add_member` leaves the name empty, and the member
/// publishes it on its first start.
fn has_started(member: &RaftMember) -> bool {
    !member.name.is_empty()
}

fn count_started_members(members: &MemberList) -> usize {
    members.iter().filter(|(_, member)| has_started(member)).count()
}

fn find_member_or_fail(members: &MemberList, id: MemberId) -> EtcdResult<RaftMember> {
    members
        .iter()
        .find(|(member_id, _)| *member_id == id)
        .map(|(_, member)| member.clone())
        .ok_or(EtcdError::MemberNotFound)
}

fn has_any_peer_url(member: &RaftMember, urls: &[String]) -> bool {
    member.peer_urls.iter().any(|url| urls.contains(url))
}

/// The result is in canonical form, sorted as in etcd.
fn normalize_peer_urls(urls: &[String]) -> EtcdResult<Vec<String>> {
    let parsed: Result<Vec<MemberUrl>, _> = urls.iter().map(|url| url.parse()).collect();
    let parsed = parsed.map_err(|_| EtcdError::MemberBadUrls)?;
    if parsed.is_empty() || parsed.len() > MAX_PEER_URLS {
        return Err(EtcdError::MemberBadUrls);
    }

    let mut urls: Vec<String> = parsed.iter().map(ToString::to_string).collect();
    urls.sort();
    Ok(urls)
}

fn raft_error_to_etcd_error(
    error: &RaftError<crate::TypeConfig, ClientWriteError<crate::TypeConfig>>,
) -> EtcdError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => EtcdError::NotLeader,
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => EtcdError::LeaderChanged,
        // A new leader has yet to commit its first entry. Nothing has changed, so the request can
        // be repeated.
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::UncommittedLeaderLog(_),
        )) => EtcdError::NotLeader,
        // An earlier membership change, perhaps by the previous leader, is not committed yet.
        RaftError::APIError(_) => EtcdError::Unhealthy,
        RaftError::Fatal(_) => EtcdError::Stopped,
    }
}
