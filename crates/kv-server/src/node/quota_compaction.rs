//! Discards old versions of keys early, when the database would otherwise reach its quota. etcd
//! would raise an alarm and refuse writes until an administrator clears it.

use std::time::Duration;

use super::RaftNode;
use crate::config::AutoCompactionPolicy;
use crate::{RaftCommand, StateMachineOperation};
use netpipe_store::Revision;

/// How long callers wait for an early compaction, which could block forever on a full disk.
const EARLY_COMPACTION_TIMEOUT: Duration = Duration::from_secs(4);

/// Compacting is futile unless the usage has changed by at least the quota divided by this.
const MIN_CHANGE_DIVISOR: u64 = 32;

#[derive(Clone, Copy)]
enum KeptHistory {
    Half,
    Eighth,
    Nothing,
}

impl KeptHistory {
    /// Small steps come first, because lagging watches need the newest revisions.
    const STEPS: [Self; 3] = [Self::Half, Self::Eighth, Self::Nothing];

    fn oldest_revision_to_keep(self, compacted: Revision, current: Revision) -> Revision {
        let history_len = current - compacted;
        match self {
            Self::Half => current - history_len / 2,
            Self::Eighth => current - history_len / 8,
            Self::Nothing => current,
        }
    }
}

impl RaftNode {
    /// Compacts the key history early if writing another `bytes` would exceed the quota. This is a
    /// last resort, because clients may rely on the configured retention. Does nothing if
    /// auto-compaction is off or the disk is full.
    pub async fn compact_if_over_quota(&self, bytes: usize) {
        self.update_used_bytes_low_water_mark();

        let machine = &self.inner.state_machine;
        let is_compaction_off = matches!(
            self.inner.config.compaction,
            AutoCompactionPolicy::Off | AutoCompactionPolicy::Periodic(Duration::ZERO)
        );
        if is_compaction_off || machine.fits_quota(bytes) || machine.is_disk_full() {
            return;
        }

        let _ =
            tokio::time::timeout(EARLY_COMPACTION_TIMEOUT, self.compact_to_free_quota(bytes)).await;
    }

    fn update_used_bytes_low_water_mark(&self) {
        // A running compaction holds the lock, and sets the low point itself when it completes.
        if let Ok(mut lowest_used) = self.inner.lowest_used_bytes.try_lock() {
            *lowest_used = self.inner.state_machine.count_used_bytes().min(*lowest_used);
        }
    }

    /// Compacts the oldest history in steps, until `bytes` fit and a quarter of the quota is free,
    /// or no history is left.
    async fn compact_to_free_quota(&self, bytes: usize) {
        let machine = &self.inner.state_machine;
        let mut lowest_used = self.inner.lowest_used_bytes.lock().await;

        // First delete the rows of earlier compactions, which may still take up space.
        if machine.delete_compacted_rows().await.is_err() {
            return;
        }

        // Skip the compaction if the usage has hardly changed since its low point. Live keys then
        // fill the quota, so compacting would free little and could break watches.
        let usage_change = machine.count_used_bytes().abs_diff(*lowest_used);
        let is_futile = usage_change < machine.quota() / MIN_CHANGE_DIVISOR;
        // Deleting those rows, or another caller's compaction, may have made enough room already.
        if machine.fits_quota(bytes) || is_futile {
            return;
        }

        for kept in KeptHistory::STEPS {
            let Some(oldest_kept_revision) = self.compact_history(kept).await else {
                return;
            };
            tracing::info!(
                "compacted up to revision {oldest_kept_revision} to stay within the quota"
            );

            let three_quarters_of_quota = machine.quota() / 4 * 3;
            if machine.fits_quota(bytes) && machine.count_used_bytes() <= three_quarters_of_quota {
                break;
            }
        }
        *lowest_used = machine.count_used_bytes();
    }

    /// Compacts once and frees the space. Returns the oldest kept revision, or `None` on any error.
    async fn compact_history(&self, kept: KeptHistory) -> Option<Revision> {
        let machine = &self.inner.state_machine;
        let (current, compacted) = machine
            .with_reader(|reader| Ok((reader.revision(), reader.compacted_revision())))
            .ok()?;
        let oldest_kept_revision = kept.oldest_revision_to_keep(compacted, current);

        // The outcome is ignored, even a rejection by the state machine such as `Compacted`. If
        // another member compacted first, the space is freed anyway.
        let compact = StateMachineOperation::Compact(oldest_kept_revision);
        let _ = self.propose(RaftCommand::with_internal_identity(compact)).await.ok()?;
        machine.delete_compacted_rows().await.ok()?;
        Some(oldest_kept_revision)
    }
}
