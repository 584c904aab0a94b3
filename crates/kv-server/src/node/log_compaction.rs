//! Keeps the Raft log short, by taking snapshots and purging the entries that they cover. Also
//! checks the disk space and the quota.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::Instant;

use super::RaftNode;
use super::background_tasks::POLL_INTERVAL;
use crate::error::EtcdResult;
use crate::state_machine::{AlarmKind, AlarmRequest, MemberAlarm, needs_storage_space};
use crate::{EtcdError, RaftCommand, StateMachineOperation, TypeConfig, UserIdentity};
use netpipe_store::Revision;

/// The minimum time between snapshots triggered by the entry count. A snapshot competes with the
/// log for the disk, and a later snapshot merges more changes to each key.
const MIN_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(2);

/// The log size above which all entries covered by the snapshot are purged. Lagging members then
/// get a snapshot instead of the entries.
const LOG_SOFT_LIMIT_BYTES: u64 = 64 << 20;

/// The log size above which entries are purged even while a member receives a snapshot or lags.
/// Below this size, purging waits for that member; otherwise the entries that the member needs next
/// could be purged again and again, and it would never catch up.
const LOG_HARD_LIMIT_BYTES: u64 = 1 << 30;

/// How often the log retries allocating a segment while the disk is full.
const DISK_SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The log space kept free on a full disk for openraft's own entries. With less space left, even
/// requests that free space are rejected.
const LOG_RESERVE_BYTES: u64 = 1 << 20;

impl RaftNode {
    /// Rejects a change that a full disk has no space for (etcd: `quotaAlarmer`). Requests that
    /// free space are accepted while the preallocated log still has room.
    pub(super) fn check_disk_space(&self, change: &StateMachineOperation) -> EtcdResult {
        let disk_full = self.inner.log.bytes_left_if_disk_full().is_some()
            || self.inner.state_machine.is_disk_full();
        let lacks_space = disk_full && needs_storage_space(change);
        if lacks_space || self.is_log_full() {
            return Err(EtcdError::NoSpace);
        }
        Ok(())
    }

    /// Returns whether the disk is full and the log has less than `LOG_RESERVE_BYTES` left.
    pub(super) fn is_log_full(&self) -> bool {
        self.inner
            .log
            .bytes_left_if_disk_full()
            .is_some_and(|bytes_left| bytes_left < LOG_RESERVE_BYTES)
    }

    /// Raises a `NoSpace` alarm for this member, so that all members reject writes that need space.
    pub async fn raise_no_space_alarm(&self) -> EtcdResult {
        let raise = AlarmRequest::Raise(MemberAlarm {
            kind: AlarmKind::NoSpace,
            member: self.inner.id,
        });
        let command = RaftCommand {
            identity: UserIdentity::internal(),
            change: StateMachineOperation::Alarm(raise).into(),
        };
        self.propose(command).await.map(drop)
    }

    /// Raises the `NoSpace` alarm if the data exceeds this member's quota, which can happen if
    /// other members have a larger quota (etcd: `applierV3Capped`). Tries compacting first, if
    /// auto-compaction is on.
    ///
    /// Does nothing unless the data has grown since `checked_revision`. A disarmed alarm therefore
    /// stays off until the data grows again.
    async fn compact_or_raise_quota_alarm(&self, checked_revision: &mut Revision) {
        let machine = &self.inner.state_machine;
        let revision = machine.last_growth_revision();
        if revision == *checked_revision {
            return;
        }
        *checked_revision = revision;

        // Pass 0 additional bytes, to check only the database's current size against the quota.
        self.compact_if_over_quota(0).await;
        if machine.fits_quota(0) {
            return;
        }

        let has_alarm = machine
            .alarms()
            .iter()
            .any(|alarm| alarm.kind == AlarmKind::NoSpace);
        if !has_alarm {
            // If raising the alarm fails, the next write causes another attempt.
            let _ =
                tokio::time::timeout(DISK_SPACE_CHECK_INTERVAL, self.raise_no_space_alarm()).await;
        }
    }

    /// Triggers a snapshot when the log has grown by `--snapshot-count` entries, is too large, or
    /// is out of space. openraft then purges all but the last `--snapshot-catchup-entries` entries.
    /// Also checks the quota on every poll.
    pub(super) async fn run_log_compaction(self) {
        let mut last_snapshot = Instant::now();
        let mut purged_index = 0;
        let mut last_space_check = Instant::now();
        let mut checked_revision = self.inner.state_machine.last_growth_revision();

        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.compact_or_raise_quota_alarm(&mut checked_revision)
                .await;

            // Find out whether a full disk has space again.
            let is_disk_full = self.inner.log.bytes_left_if_disk_full().is_some();
            if is_disk_full && last_space_check.elapsed() >= DISK_SPACE_CHECK_INTERVAL {
                last_space_check = Instant::now();
                self.inner.log.retry_preallocation();
            }

            let (applied, snapshot_index) = self.applied_and_snapshot_index();
            let trigger = self.inner.raft.trigger();
            let log_status = self.inner.log.status();
            let is_urgent = log_status.bytes > LOG_HARD_LIMIT_BYTES || log_status.full.is_some();
            let is_log_large = is_urgent || log_status.bytes > LOG_SOFT_LIMIT_BYTES;

            // Do not purge while a member receives a snapshot, because it will need the entries
            // that follow. If space is running out, purge anyway.
            let catch_up = &self.inner.peers.catch_up;
            if catch_up.is_sending_snapshot() && !is_urgent {
                continue;
            }
            if is_urgent && snapshot_index == purged_index {
                catch_up.force_snapshot_below(snapshot_index);
            }

            // Shrink a large log by purging everything that the snapshot covers.
            if is_log_large && snapshot_index > purged_index {
                purged_index = snapshot_index;
                let _ = trigger.purge_log(snapshot_index).await;
            }

            // Take a new snapshot, so that further entries can be purged.
            let new_entries = applied.saturating_sub(snapshot_index);
            let is_snapshot_due = new_entries >= self.inner.config.snapshot_count
                && last_snapshot.elapsed() >= MIN_SNAPSHOT_INTERVAL;
            if new_entries > 0 && (is_log_large || is_snapshot_due) {
                last_snapshot = Instant::now();
                let _ = trigger.snapshot().await;
            }
        }
    }

    /// Returns the log indexes of the last applied entry and of the latest snapshot; 0 for none.
    fn applied_and_snapshot_index(&self) -> (u64, u64) {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let index_of =
            |id: Option<openraft::alias::LogIdOf<TypeConfig>>| id.map_or(0, |id| id.index);
        (index_of(metrics.last_applied), index_of(metrics.snapshot))
    }
}
