//! When the image is written, and by whom: a thread of its own, so that no command waits for it.
//!
//! Changes are put aside, and read from there, until the image has them. One at a time writes
//! the image, or makes another one for its place: whoever has set `checkpointing`.

use std::io;
use std::sync::{Arc, Weak};

use super::image::{Position, View};
use super::state::State;
use super::{Machine, Shared};
use crate::memory;
use netpipe_store::state::Frozen;

/// How many bytes of memory changes take before they are checkpointed into the image. It bounds how
/// much of the log is applied again at a start, too.
const CHECKPOINT_BYTES: usize = 16 << 20;

/// How many they take before commands wait for the checkpoint under way.
const MOST_BYTES: usize = 2 * CHECKPOINT_BYTES;

struct Job {
    view: View,
    frozen: Frozen,
    position: Position,
}

impl Job {
    /// Puts aside what there is to be checkpointed.
    fn begin(state: &mut State) -> Self {
        state.checkpointing = true;
        state.sweeps = std::mem::take(&mut state.unswept);
        Self {
            view: state.view.clone(),
            frozen: state.tables.freeze(),
            position: state.position.clone(),
        }
    }

    fn run(self, shared: &Weak<Shared>) {
        let done = self.view.image.checkpoint(&self.frozen, &self.position);
        let Some(shared) = shared.upgrade() else {
            return;
        };
        let mut state = shared.state();
        (state.checkpointing, state.sweeps) = (false, false);
        let old = match done {
            Ok((view, unswept)) => {
                state.unswept |= unswept;
                let old = state.tables.rebase(&view.rows);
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
        memory::give_back();
    }
}

impl Machine {
    /// Begins a checkpoint if enough has changed; returns whether commands are to wait for one.
    pub(super) fn checkpoint_if_due(&self, state: &mut State) -> bool {
        let weight = state.tables.weight();
        if (weight >= CHECKPOINT_BYTES || state.unswept) && !state.checkpointing {
            self.start(state);
            return false;
        }
        weight >= MOST_BYTES
    }

    fn start(&self, state: &mut State) {
        let job = Job::begin(state);
        let shared = Arc::downgrade(&self.shared);
        tokio::task::spawn_blocking(move || job.run(&shared));
    }

    /// Waits until the image has all that was applied before the call.
    pub async fn checkpoint(&self) -> io::Result<()> {
        let target = self.shared.state().position.applied;
        loop {
            let mut checkpoints = self.shared.checkpoints.subscribe();
            {
                let mut state = self.shared.state();
                state.check()?;
                if state.view.position.applied >= target {
                    return Ok(());
                }
                if !state.checkpointing {
                    self.start(&mut state);
                }
            }
            // The sender lives as long as this does.
            let _ = checkpoints.changed().await;
        }
    }

    /// Waits until the image has no more rows that a compaction has ended.
    pub async fn sweep(&self) -> io::Result<()> {
        loop {
            let mut checkpoints = self.shared.checkpoints.subscribe();
            {
                let mut state = self.shared.state();
                state.check()?;
                if !state.unswept && !state.sweeps {
                    return Ok(());
                }
                if !state.checkpointing {
                    self.start(&mut state);
                }
            }
            let _ = checkpoints.changed().await;
        }
    }

    pub(super) async fn checkpointed(&self) -> io::Result<()> {
        let mut checkpoints = self.shared.checkpoints.subscribe();
        {
            let state = self.shared.state();
            state.check()?;
            if !state.checkpointing {
                return Ok(());
            }
        }
        let _ = checkpoints.changed().await;
        self.shared.state().check()
    }

    /// Has nobody write the image until the guard is dropped.
    pub(super) async fn claim(&self) -> io::Result<Claim> {
        loop {
            let mut checkpoints = self.shared.checkpoints.subscribe();
            {
                let mut state = self.shared.state();
                state.check()?;
                if !state.checkpointing {
                    state.checkpointing = true;
                    return Ok(Claim(self.clone()));
                }
            }
            let _ = checkpoints.changed().await;
        }
    }
}

/// The right to write the image.
pub(super) struct Claim(Machine);

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.shared.state().checkpointing = false;
        self.0
            .shared
            .checkpoints
            .send_modify(|checkpoints| *checkpoints += 1);
    }
}
