//! Compacts history ahead of the configured retention when the member would otherwise reach its
//! quota. etcd raises an alarm instead, which an administrator must clear.

use std::time::Duration;

use super::RaftNode;
use crate::config::AutoCompactionPolicy;
use crate::{RaftCommand, StateMachineOperation};

/// How long callers wait for an early compaction, which could block forever on a full disk.
const EARLY_COMPACTION_TIMEOUT: Duration = Duration::from_secs(4);

impl RaftNode {
    /// Compacts the key history early if writing another `bytes` would exceed the quota. This is a
    /// last resort, because clients may rely on the configured retention. Does nothing if
    /// auto-compaction is off or the disk is full.
    pub async fn compact_if_over_quota(&self, bytes: usize) {
        let machine = &self.inner.state_machine;
        // Track the lowest database usage. Data written since that low point may have become
        // history that compaction can free.
        if let Ok(mut lowest_used) = self.inner.lowest_used_bytes.try_lock() {
            *lowest_used = machine.count_used_bytes().min(*lowest_used);
        }

        let compaction_off = matches!(
            self.inner.config.compaction,
            AutoCompactionPolicy::Off | AutoCompactionPolicy::Periodic(Duration::ZERO)
        );
        if !compaction_off && !machine.fits_quota(bytes) && !machine.is_disk_full() {
            let _ =
                tokio::time::timeout(EARLY_COMPACTION_TIMEOUT, self.compact_to_free_quota(bytes))
                    .await;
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
        // fill the quota, so compacting would free nothing and only break watches.
        let is_futile = machine.count_used_bytes().abs_diff(*lowest_used) < machine.quota() / 32;
        if machine.fits_quota(bytes) || is_futile {
            return;
        }

        // Keep half of the history, then an eighth of the rest, then none. Small steps come first,
        // because lagging watches need the newest revisions.
        for divisor in [2, 8, i64::MAX] {
            let revisions =
                machine.with_reader(|reader| Ok((reader.revision(), reader.compacted_revision())));
            let Ok((revision, compacted)) = revisions else {
                return;
            };

            let oldest_kept_revision = revision - (revision - compacted) / divisor;
            // Propose the compaction, and ignore a rejection by the state machine, such as
            // `Compacted`. If another member compacted first, the space is freed anyway.
            let compact = StateMachineOperation::Compact(oldest_kept_revision);
            let result = self
                .propose(RaftCommand::with_internal_identity(compact))
                .await;
            if result.is_err() {
                return;
            }
            if machine.delete_compacted_rows().await.is_err() {
                return;
            }

            tracing::info!(
                "compacted up to revision {oldest_kept_revision} to stay within the quota"
            );
            let target_bytes = machine.quota() / 4 * 3;
            if machine.fits_quota(bytes) && machine.count_used_bytes() <= target_bytes {
                break;
            }
        }
        *lowest_used = machine.count_used_bytes();
    }
}
