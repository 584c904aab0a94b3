//! When the image is written, and by whom: a thread of its own, so that no command waits for it.
//!
//! Changes are put aside, and read from there, until the image has them. One at a time writes
//! the image, or makes another one for its place: whoever has set `checkpointing`.

use std::io;
use std::sync::{Arc, Weak};

use super::checkpoint_db::{AppliedLogIdAndMembership, CheckpointView};
use super::state::AppliedStoreData;
use super::{StateMachine, StateMachineInner};
use crate::allocator;
use netpipe_store::state::ChangesToCheckpoint;

/// How many bytes of memory changes take before they are checkpointed into the image. It bounds how
/// much of the log is applied again at a start, too.
const CHECKPOINT_THRESHOLD_BYTES: usize = 16 << 20;

/// How many they take before commands wait for the checkpoint under way.
const BACKPRESSURE_THRESHOLD_BYTES: usize = 2 * CHECKPOINT_THRESHOLD_BYTES;

struct CheckpointJob {
    view: CheckpointView,
    frozen: ChangesToCheckpoint,
    position: AppliedLogIdAndMembership,
}

impl CheckpointJob {
    /// Puts aside what there is to be checkpointed.
    fn freeze_pending_changes(state: &mut AppliedStoreData) -> Self {
        state.checkpointing = true;
        state.sweeps = std::mem::take(&mut state.unswept);
        Self {
            view: state.view.clone(),
            frozen: state.tables.freeze_changes(),
            position: state.position.clone(),
        }
    }

    fn run(self, shared: &Weak<StateMachineInner>) {
        let done = self
            .view
            .image
            .write_checkpoint(&self.frozen, &self.position);
        let Some(shared) = shared.upgrade() else {
            return;
        };
        let mut state = shared.lock_state();
        (state.checkpointing, state.sweeps) = (false, false);
        let old = match done {
            Ok((view, unswept)) => {
                state.unswept |= unswept;
                let old = state.tables.rebase_on_checkpoint(&view.rows);
                Some((old, std::mem::replace(&mut state.view, view)))
            }
            Err(error) => {
                tracing::error!("cannot write the store's database: {error}");
                state.broken = Some(error.to_string());
                None
            }
        };
        drop(state);
        shared
            .checkpoints
            .send_modify(|checkpoints| *checkpoints += 1);
        // A large map takes a while to drop.
        drop((self.frozen, self.view, old));
        allocator::release_freed_memory();
    }
}

impl StateMachine {
    /// Begins a checkpoint if enough has changed; returns whether commands are to wait for one.
    pub(super) fn checkpoint_if_due(&self, state: &mut AppliedStoreData) -> bool {
        let weight = state.tables.unfrozen_bytes();
        if (weight >= CHECKPOINT_THRESHOLD_BYTES || state.unswept) && !state.checkpointing {
            self.start_checkpoint(state);
            return false;
        }
        weight >= BACKPRESSURE_THRESHOLD_BYTES
    }

    fn start_checkpoint(&self, state: &mut AppliedStoreData) {
        let job = CheckpointJob::freeze_pending_changes(state);
        let shared = Arc::downgrade(&self.shared);
        tokio::task::spawn_blocking(move || job.run(&shared));
    }

    /// Waits until the image has all that was applied before the call.
    pub async fn write_checkpoint(&self) -> io::Result<()> {
        let target = self.shared.lock_state().position.applied;
        loop {
            let mut checkpoints = self.shared.checkpoints.subscribe();
            {
                let mut state = self.shared.lock_state();
                state.check_not_failed()?;
                if state.view.position.applied >= target {
                    return Ok(());
                }
                if !state.checkpointing {
                    self.start_checkpoint(&mut state);
                }
            }
            // The sender lives as long as this does.
            let _ = checkpoints.changed().await;
        }
    }

    /// Waits until the image has no more rows that a compaction has ended.
    pub async fn delete_compacted_rows(&self) -> io::Result<()> {
        loop {
            let mut checkpoints = self.shared.checkpoints.subscribe();
            {
                let mut state = self.shared.lock_state();
                state.check_not_failed()?;
                if !state.unswept && !state.sweeps {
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
        let mut checkpoints = self.shared.checkpoints.subscribe();
        {
            let state = self.shared.lock_state();
            state.check_not_failed()?;
            if !state.checkpointing {
                return Ok(());
            }
        }
        let _ = checkpoints.changed().await;
        self.shared.lock_state().check_not_failed()
    }

    /// Has nobody write the image until the guard is dropped.
    pub(super) async fn lock_checkpoint_db(&self) -> io::Result<CheckpointWriteGuard> {
        loop {
            let mut checkpoints = self.shared.checkpoints.subscribe();
            {
                let mut state = self.shared.lock_state();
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

/// The right to write the image.
pub(super) struct CheckpointWriteGuard(StateMachine);

impl Drop for CheckpointWriteGuard {
    fn drop(&mut self) {
        self.0.shared.lock_state().checkpointing = false;
        self.0
            .shared
            .checkpoints
            .send_modify(|checkpoints| *checkpoints += 1);
    }
}
