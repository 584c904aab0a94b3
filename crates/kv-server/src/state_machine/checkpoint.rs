//! Checkpoints: writes the applied changes to the database on a blocking thread, so that commands
//! do not wait for the disk.
//!
//! Changes stay in memory, and are read from there, until a checkpoint has written them. A
//! checkpoint also sweeps: it deletes a batch of compacted rows. Only the task that set
//! `checkpointing` may write or replace the database.

use std::io;
use std::sync::{Arc, Weak};

use super::checkpoint_db::{AppliedLogIdAndMembership, CheckpointView};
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
    position: AppliedLogIdAndMembership,
}

impl CheckpointJob {
    /// Starts a checkpoint by freezing the in-memory changes that it will write. Later changes are
    /// collected separately.
    fn freeze_pending_changes(state: &mut AppliedStoreData) -> Self {
        state.checkpointing = true;
        state.sweep_running = std::mem::take(&mut state.needs_sweep);
        Self {
            view: state.view.clone(),
            frozen: state.tables.freeze_changes(),
            position: state.position.clone(),
        }
    }

    /// Writes the checkpoint, and then switches the state to the new database view. A write error
    /// marks the state as failed.
    fn run(self, inner: &Weak<StateMachineInner>) {
        let result = self
            .view
            .checkpoint_db
            .write_checkpoint(&self.frozen, &self.position);
        let Some(inner) = inner.upgrade() else {
            return;
        };

        let mut state = inner.lock_state();
        state.checkpointing = false;
        state.sweep_running = false;
        let replaced = match result {
            Ok((view, more_to_sweep)) => {
                if more_to_sweep {
                    state.needs_sweep = true;
                }
                let replaced = state.tables.rebase_on_checkpoint(&view.rows);
                Some((replaced, std::mem::replace(&mut state.view, view)))
            }
            Err(error) => {
                tracing::error!("cannot write the store's database: {error}");
                state.failure = Some(error.to_string());
                None
            }
        };

        drop(state);
        inner
            .checkpoints
            .send_modify(|checkpoints| *checkpoints += 1);
        // Drop the old data only after releasing the lock, because freeing a large map is slow.
        drop((self.frozen, self.view, replaced));
        allocator::release_freed_memory();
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
        loop {
            let mut checkpoints = self.inner.checkpoints.subscribe();
            {
                let mut state = self.inner.lock_state();
                state.check_not_failed()?;
                if state.view.position.applied >= target {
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

    /// Runs checkpoints until all compacted rows have been deleted from the database.
    pub async fn delete_compacted_rows(&self) -> io::Result<()> {
        loop {
            let mut checkpoints = self.inner.checkpoints.subscribe();
            {
                let mut state = self.inner.lock_state();
                state.check_not_failed()?;
                if !state.needs_sweep && !state.sweep_running {
                    return Ok(());
                }
                if !state.checkpointing {
                    self.start_checkpoint(&mut state);
                }
            }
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

/// Exclusive access to the database; blocks checkpoints until dropped.
pub(super) struct CheckpointWriteGuard(StateMachine);

impl Drop for CheckpointWriteGuard {
    fn drop(&mut self) {
        let Self(machine) = self;
        machine.inner.lock_state().checkpointing = false;
        machine
            .inner
            .checkpoints
            .send_modify(|checkpoints| *checkpoints += 1);
    }
}
