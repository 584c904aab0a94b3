//! Whether the members still have the same state, which only a fault can change (etcd:
//! `server/etcdserver/corrupt.go`).

use std::sync::Arc;
use std::time::Duration;

use super::Node;
use crate::error::Checked;
use crate::machine::{Alarm, AlarmKind, AlarmRequest, Machine};
use crate::peer::{Answer, Links, Question};
use crate::{Change, Command, MemberId};
use netpipe_base::{Error, Result};
use netpipe_store::Revision;

/// How long a member is waited for before this one serves.
const ASK: Duration = Duration::from_secs(5);

impl Node {
    /// Has the leader look for members that differ from it, every `--corrupt-check-time`, and raise
    /// an alarm about each: nothing is written until somebody has ended that.
    pub(super) async fn compare(self) {
        let pause = self.inner.config.corrupt_check;
        while !pause.is_zero() {
            tokio::time::sleep(pause).await;
            if !self.is_leader() {
                continue;
            }
            if let Err(error) = self.look_for_difference().await {
                tracing::warn!("cannot compare the members: {error}");
            }
        }
    }

    async fn look_for_difference(&self) -> Checked {
        let machine = self.linearized().await?;
        let (links, own) = (&self.inner.links, self.inner.id);
        let revision = machine.revision();
        for member in different(machine, links, own, revision, self.patience()).await? {
            let alarm = Alarm {
                kind: AlarmKind::Corrupt,
                member,
            };
            if machine.alarms().contains(&alarm) {
                continue;
            }
            tracing::error!("the data of member {member:x} differ from this leader's");
            let change = Change::Alarm(AlarmRequest::Raise(alarm));
            self.propose(Command::own(change)).await?.result?;
        }
        Ok(())
    }
}

/// Fails if the state that a member starts with is not what others have.
pub(super) async fn refuse_difference(
    machine: &Machine,
    links: &Arc<Links>,
    own: MemberId,
) -> Result<()> {
    let revision = machine.revision();
    let different = different(machine, links, own, revision, ASK).await;
    let different = different.map_err(|error| Error::failed(error.to_string()))?;
    let Some(other) = different.first() else {
        return Ok(());
    };
    Err(Error::conflict(format!(
        "{own:x} found data inconsistency with peers: member {other:x} has other data at revision \
         {revision}"
    ))
    .hint(
        "if most members agree with that one, remove this member, and add it again with an empty \
         data directory",
    ))
}

/// The other members whose changes up to a revision are not this one's. A member that does not
/// answer, is behind, or has compacted other revisions cannot be compared.
async fn different(
    machine: &Machine,
    links: &Arc<Links>,
    own: MemberId,
    revision: Revision,
    within: Duration,
) -> Checked<Vec<MemberId>> {
    let here = machine.hash_kv(revision).await?;
    let mut different = Vec::new();
    for (&id, member) in machine.position().membership.nodes() {
        links.note(id, &member.peer_urls);
        if id != own
            && let Ok(Answer::Hash(hash, compacted)) =
                links.ask(id, &Question::Hash(revision), within).await
            && compacted == here.compacted
            && hash != here.hash
        {
            different.push(id);
        }
    }
    Ok(different)
}
