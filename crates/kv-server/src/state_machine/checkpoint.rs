//! Writes the applied changes to the database, in batches called *checkpoints*.
//!
//! The changes are *frozen* and written by a blocking thread, while new commands collect in a fresh
//! set. A checkpoint also *sweeps*: it deletes a batch of the rows that a compaction has made
//! obsolete. Only the task that set `checkpointing` may write or replace the database.

use std::io;
use std::sync::{Arc, Weak};

use super::checkpoint_db::{AppliedLogPosition, CheckpointView, WrittenCheckpoint};
use super::state::AppliedStoreData;
use super::{StateMachine, StateMachineInner};
use crate::allocator;
use netpipe_store::state::ChangesToCheckpoint;

/// The bytes of in-memory changes that trigger a checkpoint. This also limits how much of the log
/// is replayed at startup.
const CHECKPOINT_THRESHOLD_BYTES: usize = 16 << 20;

/// The bytes of in-memory changes at which commands wait for the running checkpoint.
const BACKPRESSURE_THRESHOLD_BYTES: usize = 2 * CHECKPOINT_THRESHOLD_BYTES;

struct CheckpointJob {
    view: CheckpointView,
    /// The changes to write, which no later command modifies.
    frozen: ChangesToCheckpoint,
    position: AppliedLogPosition,
}

impl CheckpointJob {
    /// Starts a checkpoint by freezing the in-memory changes that it will write. Later changes are
    /// collected separately.
    fn freeze_pending_changes(state: &mut AppliedStoreData) -> Self {
        state.checkpointing = true;
        state.sweep_running = state.needs_sweep;
        state.needs_sweep = false;
        Self {
            view: state.view.clone(),
            frozen: state.tables.freeze_changes(),
            position: state.position.clone(),
        }
    }

    /// Writes the checkpoint, and then switches the state to the new database view. A write error
    /// marks the state as failed.
    fn run(self, inner: &Weak<StateMachineInner>) {
        let result = self.view.checkpoint_db.write_checkpoint(&self.frozen, &self.position);
        // The state machine was dropped during the write, so there is nothing left to update.
        let Some(inner) = inner.upgrade() else {
            return;
        };

        let mut state = inner.lock_state();
        state.checkpointing = false;
        state.sweep_running = false;
        let old_data = match result {
            Ok(WrittenCheckpoint { view, more_to_sweep }) => {
                state.needs_sweep |= more_to_sweep;
                let old_tables = state.tables.rebase_on_checkpoint(&view.rows);
                let old_view = std::mem::replace(&mut state.view, view);
                Some((old_tables, old_view))
            }
            Err(error) => {
                tracing::error!("cannot write the store's database: {error}");
                state.failure = Some(error.to_string());
                None
            }
        };

        drop(state);
        inner.wake_checkpoint_waiters();

        // Drop the old data only after releasing the lock, because freeing a large map is slow.
        drop((self.frozen, self.view, old_data));
        allocator::release_freed_memory();
    }
}

impl StateMachineInner {
    fn wake_checkpoint_waiters(&self) {
        self.checkpoints.send_modify(|count| *count += 1);
    }
}

impl StateMachine {
    /// Starts a checkpoint if enough has changed, or compacted rows await deletion. Returns whether
    /// commands must wait for the running checkpoint.
    pub(super) fn checkpoint_if_due(&self, state: &mut AppliedStoreData) -> bool {
        let pending_bytes = state.tables.unfrozen_bytes();
        let is_due = pending_bytes >= CHECKPOINT_THRESHOLD_BYTES || state.needs_sweep;
        if is_due && !state.checkpointing {
            self.start_checkpoint(state);
            return false;
        }
        pending_bytes >= BACKPRESSURE_THRESHOLD_BYTES
    }

    fn start_checkpoint(&self, state: &mut AppliedStoreData) {
        let job = CheckpointJob::freeze_pending_changes(state);
        let inner = Arc::downgrade(&self.inner);
        tokio::task::spawn_blocking(move || job.run(&inner));
    }

    /// Waits until the database on disk has everything that was applied before this call.
    pub async fn write_checkpoint(&self) -> io::Result<()> {
        let target = self.inner.lock_state().position.applied;
        self.write_checkpoints_until_condition(|state| state.view.position.applied >= target).await
    }

    /// Runs checkpoints until all compacted rows have been deleted from the database.
    pub async fn delete_compacted_rows(&self) -> io::Result<()> {
        self.write_checkpoints_until_condition(|state| !state.needs_sweep && !state.sweep_running)
            .await
    }

    async fn write_checkpoints_until_condition(
        &self,
        is_done: impl Fn(&AppliedStoreData) -> bool,
    ) -> io::Result<()> {
        loop {
            // Subscribe before looking at the state, so that a checkpoint that ends in between is
            // not missed.
            let mut checkpoints = self.inner.checkpoints.subscribe();
            {
                let mut state = self.inner.lock_state();
                state.check_not_failed()?;
                if is_done(&state) {
                    return Ok(());
                }
                if !state.checkpointing {
                    self.start_checkpoint(&mut state);
                }
            }
            // `changed` cannot fail, because `self` keeps the sender alive.
            let _ = checkpoints.changed().await;
        }
    }

    pub(super) async fn wait_for_running_checkpoint(&self) -> io::Result<()> {
        let mut checkpoints = self.inner.checkpoints.subscribe();
        {
            let state = self.inner.lock_state();
            state.check_not_failed()?;
            if !state.checkpointing {
                return Ok(());
            }
        }
        let _ = checkpoints.changed().await;
        self.inner.lock_state().check_not_failed()
    }

    /// Waits for exclusive access to the database. No checkpoint runs until the guard is dropped.
    pub(super) async fn lock_checkpoint_db(&self) -> io::Result<CheckpointWriteGuard> {
        loop {
            let mut checkpoints = self.inner.checkpoints.subscribe();
            {
                let mut state = self.inner.lock_state();
                state.check_not_failed()?;
                if !state.checkpointing {
                    state.checkpointing = true;
                    return Ok(CheckpointWriteGuard(self.clone()));
                }
            }
            let _ = checkpoints.changed().await;
        }
    }
}

pub(super) struct CheckpointWriteGuard(StateMachine);

impl Drop for CheckpointWriteGuard {
    fn drop(&mut self) {
        let Self(machine) = self;
        machine.inner.lock_state().checkpointing = false;
        machine.inner.wake_checkpoint_waiters();
    }
}
