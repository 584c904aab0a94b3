//! Detects that the members no longer have the same data, by comparing their hashes up to one
//! revision (etcd: `server/etcdserver/corrupt.go`).
//!
//! The leader cannot know which side is right, so it raises an alarm that stops all writes.

use std::sync::Arc;
use std::time::Duration;

use super::RaftNode;
use crate::error::EtcdResult;
use crate::peer::{PeerConnectionPool, PeerRequest, PeerResponse};
use crate::state_machine::{AlarmKind, AlarmRequest, MemberAlarm, StateMachine};
use crate::{MemberId, RaftCommand, StateMachineOperation};
use netpipe_base::{Error, Result};
use netpipe_store::Revision;

const INITIAL_HASH_TIMEOUT: Duration = Duration::from_secs(5);

impl RaftNode {
    /// Compares the members' data every `--corrupt-check-time` while this member is the leader, and
    /// raises an alarm for each member that differs. The alarm blocks writes until it is disarmed.
    pub(super) async fn run_corruption_checks(self) {
        let interval = self.inner.config.corrupt_check;
        if interval.is_zero() {
            return;
        }

        loop {
            tokio::time::sleep(interval).await;
            if !self.is_leader() {
                continue;
            }
            if let Err(error) = self.raise_alarm_on_hash_mismatch().await {
                tracing::warn!("cannot compare the members: {error}");
            }
        }
    }

    async fn raise_alarm_on_hash_mismatch(&self) -> EtcdResult {
        let machine = self.wait_for_linearizable_state().await?;
        let peers = &self.inner.peers;
        let own_id = self.inner.id;
        let revision = machine.revision();

        let mismatches =
            find_hash_mismatches(machine, peers, own_id, revision, self.request_timeout()).await?;
        for member in mismatches {
            let alarm = MemberAlarm { kind: AlarmKind::Corrupt, member };
            if machine.alarms().contains(&alarm) {
                continue;
            }

            tracing::error!("the data of member {member:x} differ from this leader's");
            let change = StateMachineOperation::Alarm(AlarmRequest::Raise(alarm));
            let outcome = self.propose(RaftCommand::with_internal_identity(change)).await?;
            outcome.result?;
        }
        Ok(())
    }
}

/// Fails if this member's data at startup differs from a peer's.
pub(super) async fn check_kv_hash_matches_peers(
    machine: &StateMachine,
    peers: &Arc<PeerConnectionPool>,
    own_id: MemberId,
) -> Result<()> {
    let revision = machine.revision();
    let mismatches = find_hash_mismatches(machine, peers, own_id, revision, INITIAL_HASH_TIMEOUT)
        .await
        .map_err(|error| Error::failed(error.to_string()))?;
    let Some(other) = mismatches.first() else {
        return Ok(());
    };

    Err(Error::conflict(format!(
        "{own_id:x} found data inconsistency with peers: member {other:x} has other data at \
         revision {revision}"
    ))
    .with_hint(
        "if most members agree with that one, remove this member, and add it again with an empty \
         data directory",
    ))
}

/// Returns the peers whose hash up to `revision` differs from this member's. Skips peers that do
/// not respond, lag behind, or have compacted to a different revision.
async fn find_hash_mismatches(
    machine: &StateMachine,
    peers: &Arc<PeerConnectionPool>,
    own_id: MemberId,
    revision: Revision,
    timeout: Duration,
) -> EtcdResult<Vec<MemberId>> {
    let local_hash = machine.hash_kv(revision).await?;

    let mut mismatches = Vec::new();
    for (&id, member) in machine.applied_log_id_and_membership().membership.nodes() {
        // At startup, Raft is not running yet, so nothing else has told the pool these URLs.
        peers.set_peer_urls(id, &member.peer_urls);
        if id == own_id {
            continue;
        }

        let request = PeerRequest::Hash(revision);
        let response = peers.send_request(id, &request, timeout).await;
        let Ok(PeerResponse::Hash(peer_hash, compacted_revision)) = response else {
            continue;
        };
        // A hash covers the history since the last compaction, so two hashes are comparable only if
        // both members have compacted equally far.
        if compacted_revision == local_hash.compacted && peer_hash != local_hash.hash {
            mismatches.push(id);
        }
    }
    Ok(mismatches)
}
