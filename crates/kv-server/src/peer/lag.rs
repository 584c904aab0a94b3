//! Coordinates the purging of old Raft log entries with followers that lag behind and may still
//! need them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Debug, Default)]
pub(in super::super) struct CatchUpLogRetention {
    /// Cloned for each snapshot transfer in progress, so that the reference count tracks them.
    snapshot_transfers: Arc<()>,
    /// A member whose log ends before this index gets a snapshot instead of entries.
    min_replicated_index: AtomicU64,
}

impl CatchUpLogRetention {
    /// Returns whether a snapshot is being sent to any member. That member will then need the log
    /// entries that follow the snapshot.
    pub(in super::super) fn is_sending_snapshot(&self) -> bool {
        Arc::strong_count(&self.snapshot_transfers) > 1
    }

    /// Returns a guard that marks a snapshot transfer as in progress until it is dropped.
    pub(super) fn track_snapshot_transfer(&self) -> Arc<()> {
        Arc::clone(&self.snapshot_transfers)
    }

    /// Stops sending entries to members that lag behind `index`, so that the log can be purged up
    /// to there. Those members then get a snapshot.
    pub(in super::super) fn force_snapshot_below(&self, index: u64) {
        self.min_replicated_index.store(index, Ordering::Relaxed);
    }

    pub(super) fn is_index_too_old_to_replicate(&self, index: u64) -> bool {
        index < self.min_replicated_index.load(Ordering::Relaxed)
    }
}
