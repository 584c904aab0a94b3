//! Whether the members still have the same state, which only a fault can change (etcd:
//! `server/etcdserver/corrupt.go`).

use std::sync::Arc;
use std::time::Duration;

use super::RaftNode;
use crate::error::EtcdResult;
use crate::peer::{PeerConnectionPool, PeerRequest, PeerResponse};
use crate::state_machine::{AlarmKind, AlarmRequest, MemberAlarm, StateMachine};
use crate::{MemberId, RaftCommand, StateMachineOperation};
use netpipe_base::{Error, Result};
use netpipe_store::Revision;

/// How long a member is waited for before this one serves.
const INITIAL_HASH_TIMEOUT: Duration = Duration::from_secs(5);

impl RaftNode {
    /// Has the leader look for members that differ from it, every `--corrupt-check-time`, and raise
    /// an alarm about each: nothing is written until somebody has ended that.
    pub(super) async fn run_corruption_checks(self) {
        let pause = self.inner.config.corrupt_check;
        while !pause.is_zero() {
            tokio::time::sleep(pause).await;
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
        let links = &self.inner.links;
        let own = self.inner.id;
        let revision = machine.revision();
        for member in
            find_hash_mismatches(machine, links, own, revision, self.request_timeout()).await?
        {
            let alarm = MemberAlarm {
                kind: AlarmKind::Corrupt,
                member,
            };
            if machine.alarms().contains(&alarm) {
                continue;
            }
            tracing::error!("the data of member {member:x} differ from this leader's");
            let change = StateMachineOperation::Alarm(AlarmRequest::Raise(alarm));
            self.propose(RaftCommand::with_internal_identity(change))
                .await?
                .result?;
        }
        Ok(())
    }
}

/// Fails if the state that a member starts with is not what others have.
pub(super) async fn check_kv_hash_matches_peers(
    machine: &StateMachine,
    links: &Arc<PeerConnectionPool>,
    own: MemberId,
) -> Result<()> {
    let revision = machine.revision();
    let different = find_hash_mismatches(machine, links, own, revision, INITIAL_HASH_TIMEOUT).await;
    let different = different.map_err(|error| Error::failed(error.to_string()))?;
    let Some(other) = different.first() else {
        return Ok(());
    };
    Err(Error::conflict(format!(
        "{own:x} found data inconsistency with peers: member {other:x} has other data at revision \
         {revision}"
    ))
    .with_hint(
        "if most members agree with that one, remove this member, and add it again with an empty \
         data directory",
    ))
}

/// The other members whose changes up to a revision are not this one's. A member that does not
/// answer, is behind, or has compacted other revisions cannot be compared.
async fn find_hash_mismatches(
    machine: &StateMachine,
    links: &Arc<PeerConnectionPool>,
    own: MemberId,
    revision: Revision,
    within: Duration,
) -> EtcdResult<Vec<MemberId>> {
    let here = machine.hash_kv(revision).await?;
    let mut different = Vec::new();
    for (&id, member) in machine.applied_position().membership.nodes() {
        links.set_peer_urls(id, &member.peer_urls);
        if id != own
            && let Ok(PeerResponse::Hash(hash, compacted)) = links
                .send_request(id, &PeerRequest::Hash(revision), within)
                .await
            && compacted == here.compacted
            && hash != here.hash
        {
            different.push(id);
        }
    }
    Ok(different)
}
