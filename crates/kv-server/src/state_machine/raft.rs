//! Connects the data of `netpipe kv serve` to openraft, the Raft library.
//!
//! There is no separate snapshot file: the database as of the last checkpoint is the snapshot.

use std::io;

use futures_util::{Stream, TryStreamExt as _};
use openraft::alias::{EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};

use super::state::AppliedStoreData;
use super::{AppliedLogPosition, RaftSnapshotHandle, StateMachine};
use crate::{ApplyOutcome, TypeConfig};

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = RaftSnapshotHandle;
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<TypeConfig>>, StoredMembershipOf<TypeConfig>)> {
        let AppliedLogPosition { applied, membership } = self.applied_log_id_and_membership();
        Ok((applied, membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let (outcome, must_wait) = {
                let mut state = self.lock_state();
                let outcome = apply_entry(&mut state, entry)?;
                (outcome, self.checkpoint_if_due(&mut state))
            };

            if let Some(responder) = responder {
                responder.send(outcome);
            }
            // If commands arrive faster than checkpoints can write them to disk, hold them back
            // before they fill the memory.
            if must_wait {
                self.wait_for_running_checkpoint().await?;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: RaftSnapshotHandle,
    ) -> io::Result<()> {
        let position = AppliedLogPosition {
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
        };
        self.install_snapshot_data(position, snapshot).await
    }

    /// Returns the last checkpoint as the snapshot. This is cheap, because rows are read only as
    /// they are sent.
    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<TypeConfig, RaftSnapshotHandle>>> {
        let snapshot = self.current_snapshot();
        // Before the first checkpoint there is no snapshot.
        Ok(snapshot.meta.last_log_id.is_some().then_some(snapshot))
    }
}

fn apply_entry(
    state: &mut AppliedStoreData,
    entry: EntryOf<TypeConfig>,
) -> io::Result<ApplyOutcome> {
    let log_id = entry.log_id;
    let outcome = match entry.payload {
        EntryPayload::Normal(command) => state.apply(log_id.index, &command)?,
        // A new leader appends an empty entry at the start of its term.
        EntryPayload::Blank => ApplyOutcome::empty(),
        EntryPayload::Membership(membership) => {
            state.position.membership =
                StoredMembershipOf::<TypeConfig>::new(Some(log_id), membership);
            ApplyOutcome::empty()
        }
    };
    state.position.applied = Some(log_id);
    Ok(outcome)
}

impl StateMachine {
    fn current_snapshot(&self) -> SnapshotOf<TypeConfig, RaftSnapshotHandle> {
        let view = self.lock_state().view.clone();
        SnapshotOf::<TypeConfig, RaftSnapshotHandle> {
            meta: SnapshotMetaOf::<TypeConfig> {
                last_log_id: view.position.applied,
                last_membership: view.position.membership.clone(),
            },
            snapshot: RaftSnapshotHandle::from_view(view),
        }
    }
}

/// Builds a snapshot by writing a checkpoint, after which the log can be purged up to that
/// position.
impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = RaftSnapshotHandle;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, RaftSnapshotHandle>> {
        self.write_checkpoint().await?;
        Ok(self.current_snapshot())
    }
}
