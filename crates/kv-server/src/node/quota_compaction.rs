//! A member with a retention drops history early if it would otherwise reach its quota. etcd raises its alarm instead,
//! and so needs an administrator after each burst of writes.

use std::time::Duration;

use super::RaftNode;
use crate::config::AutoCompactionPolicy;
use crate::{RaftCommand, StateMachineOperation};

/// A compaction may wait for a full disk for ever, and its callers must not.
const EARLY_COMPACTION_TIMEOUT: Duration = Duration::from_secs(4);

impl RaftNode {
    /// Compacts only if `bytes` more would not fit, because clients may rely on the retention until then.
    pub async fn compact_if_over_quota(&self, bytes: usize) {
        let machine = &self.inner.machine;
        // Whatever has been written since the use was lowest may be history by now.
        if let Ok(mut lowest) = self.inner.lowest_use.try_lock() {
            *lowest = machine.count_used_bytes().min(*lowest);
        }

        let keeps_all = matches!(
            self.inner.config.compaction,
            AutoCompactionPolicy::Off | AutoCompactionPolicy::Periodic(Duration::ZERO)
        );
        if !keeps_all && !machine.fits_quota(bytes) && !machine.is_disk_full() {
            let _ =
                tokio::time::timeout(EARLY_COMPACTION_TIMEOUT, self.compact_to_free_quota(bytes))
                    .await;
        }
    }

    /// Drops the oldest history, until a quarter of the quota is free.
    async fn compact_to_free_quota(&self, bytes: usize) {
        let machine = &self.inner.machine;
        let mut lowest = self.inner.lowest_use.lock().await;
        // An earlier compaction may not have freed its space yet.
        if machine.delete_compacted_rows().await.is_err() {
            return;
        }
        // If the current keys themselves take the room, a compaction at each write would only break the watches.
        let is_futile = machine.count_used_bytes().abs_diff(*lowest) < machine.quota() / 32;
        if machine.fits_quota(bytes) || is_futile {
            return;
        }

        // Watches that lag need the newest revisions, so those go last.
        for divisor in [2, 8, i64::MAX] {
            let known =
                machine.with_reader(|reader| Ok((reader.revision(), reader.compacted_revision())));
            let Ok((revision, compacted)) = known else {
                return;
            };
            let oldest = revision - (revision - compacted) / divisor;
            // Another member may have been faster, which frees the same space.
            let proposed = self
                .propose(RaftCommand::with_internal_identity(
                    StateMachineOperation::Compact(oldest),
                ))
                .await;
            if proposed.is_err() || machine.delete_compacted_rows().await.is_err() {
                return;
            }
            tracing::info!("compacted up to revision {oldest} to stay within the quota");
            if machine.fits_quota(bytes) && machine.count_used_bytes() <= machine.quota() / 4 * 3 {
                break;
            }
        }
        *lowest = machine.count_used_bytes();
    }
}
