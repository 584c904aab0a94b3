//! Keeps the Raft log of `netpipe kv serve` short, and watches the disk space.
//!
//! Entries that a snapshot includes can be purged, but a lagging member then needs a whole
//! snapshot. So purging gets stricter as the log grows, by `LogPressure`. The same loop watches the
//! database's quota.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::Instant;

use super::RaftNode;
use super::background_tasks::POLL_INTERVAL;
use crate::error::EtcdResult;
use crate::state_machine::{AlarmKind, AlarmRequest, MemberAlarm, needs_storage_space};
use crate::{EtcdError, RaftCommand, StateMachineOperation, UserIdentity};
use netpipe_store::Revision;

/// The minimum time between snapshots triggered by the entry count. A snapshot competes with the
/// log for the disk, and a later snapshot merges more changes to each key.
const MIN_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(2);

/// The log size above which all entries covered by the snapshot are purged. Lagging members then
/// get a snapshot instead of the entries.
const LOG_SOFT_LIMIT_BYTES: u64 = 64 << 20;

/// The log size above which purging no longer waits for a member that lags or receives a snapshot.
/// Waiting is the norm, because a member whose next entries are purged again and again would never
/// catch up.
const LOG_HARD_LIMIT_BYTES: u64 = 1 << 30;

const DISK_SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const RAISE_ALARM_TIMEOUT: Duration = Duration::from_secs(1);

/// The log space kept free on a full disk for openraft's own entries. With less space left, even
/// requests that free space are rejected.
const LOG_RESERVE_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
enum LogPressure {
    Normal,
    /// The log exceeds `LOG_SOFT_LIMIT_BYTES`.
    Large,
    /// The log exceeds `LOG_HARD_LIMIT_BYTES`, or the disk is full.
    Urgent,
}

struct LogCompactor {
    node: RaftNode,
    last_snapshot: Instant,
    /// The log index up to which this loop last requested a purge.
    purged_index: u64,
    last_space_check: Instant,
    checked_revision: Revision,
}

/// The log indexes of the last applied entry and of the latest snapshot; 0 for none.
struct LogProgress {
    applied_index: u64,
    snapshot_index: u64,
}

impl RaftNode {
    /// Triggers a snapshot when the log has grown by `--snapshot-count` entries, is too large, or
    /// is out of space. openraft then purges all but the last `--snapshot-catchup-entries` entries.
    /// A log that is too large or out of space is purged right up to the snapshot. Also checks the
    /// quota on every poll.
    pub(super) async fn run_log_compaction(self) {
        let mut compactor = LogCompactor {
            last_snapshot: Instant::now(),
            purged_index: 0,
            last_space_check: Instant::now(),
            checked_revision: self.inner.state_machine.last_growth_revision(),
            node: self,
        };

        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            compactor.compact_or_raise_alarm_over_quota().await;
            compactor.retry_preallocation_if_disk_full();
            compactor.snapshot_and_purge_log_if_due().await;
        }
    }

    /// Rejects a change that a full disk has no space for (etcd: `quotaAlarmer`). Requests that
    /// free space are accepted while the preallocated log still has room.
    pub(super) fn reject_write_if_disk_full(&self, change: &StateMachineOperation) -> EtcdResult {
        // The log and the state machine write separate files, and either may have run out of space.
        let disk_full = self.inner.log.bytes_left_if_disk_full().is_some()
            || self.inner.state_machine.is_disk_full();
        // On a full disk, a put is rejected, while a delete passes until the log is down to its
        // reserve.
        let lacks_space = disk_full && needs_storage_space(change);
        if lacks_space || self.is_log_out_of_disk_space() {
            return Err(EtcdError::NoSpace);
        }
        Ok(())
    }

    pub(super) fn is_log_out_of_disk_space(&self) -> bool {
        self.inner
            .log
            .bytes_left_if_disk_full()
            .is_some_and(|bytes_left| bytes_left < LOG_RESERVE_BYTES)
    }

    /// Raises a `NoSpace` alarm for this member, so that all members reject writes that need space.
    pub async fn raise_no_space_alarm(&self) -> EtcdResult {
        let alarm_request =
            AlarmRequest::Raise(MemberAlarm { kind: AlarmKind::NoSpace, member: self.inner.id });
        let command = RaftCommand {
            identity: UserIdentity::internal(),
            change: StateMachineOperation::Alarm(alarm_request).into(),
        };
        self.propose(command).await.map(drop)
    }
}

impl LogCompactor {
    /// Raises the `NoSpace` alarm if the data exceeds this member's quota, which can happen if
    /// other members have a larger quota (etcd: `applierV3Capped`). Tries compacting first, if
    /// auto-compaction is on.
    ///
    /// Does nothing unless the data has grown since `checked_revision`. A disarmed alarm therefore
    /// stays off until the data grows again.
    async fn compact_or_raise_alarm_over_quota(&mut self) {
        let state_machine = &self.node.inner.state_machine;
        // `growth_revision` is the store's change counter as of the last put or lease grant.
        let growth_revision = state_machine.last_growth_revision();
        if growth_revision == self.checked_revision {
            return;
        }
        self.checked_revision = growth_revision;

        // No write is waiting here: the question is whether the data fits as it is.
        let additional_bytes = 0;
        self.node.compact_if_over_quota(additional_bytes).await;
        if state_machine.fits_quota(additional_bytes) {
            return;
        }

        let has_alarm = state_machine.alarms().iter().any(|alarm| alarm.kind == AlarmKind::NoSpace);
        if !has_alarm {
            // If raising the alarm fails, the next write causes another attempt.
            let _ =
                tokio::time::timeout(RAISE_ALARM_TIMEOUT, self.node.raise_no_space_alarm()).await;
        }
    }

    fn retry_preallocation_if_disk_full(&mut self) {
        let log = &self.node.inner.log;
        let is_disk_full = log.bytes_left_if_disk_full().is_some();
        if is_disk_full && self.last_space_check.elapsed() >= DISK_SPACE_CHECK_INTERVAL {
            self.last_space_check = Instant::now();
            log.retry_preallocation();
        }
    }

    async fn snapshot_and_purge_log_if_due(&mut self) {
        let progress = self.read_applied_and_snapshot_indexes();
        let pressure = self.classify_log_size_pressure();

        let catch_up = &self.node.inner.peers.catch_up;

        // Do not purge while a member receives a snapshot, because it will need the entries that
        // follow. If space is running out, purge anyway.
        if catch_up.is_sending_snapshot() && pressure != LogPressure::Urgent {
            return;
        }

        // The purge up to the snapshot was already requested, yet space is still short, so lagging
        // members may be holding it up. Stop sending them entries; they get a snapshot instead.
        if pressure == LogPressure::Urgent && progress.snapshot_index == self.purged_index {
            catch_up.force_snapshot_below(progress.snapshot_index);
        }

        // Under normal pressure, openraft purges by itself after each snapshot, and keeps the
        // newest entries.
        if pressure != LogPressure::Normal {
            self.purge_up_to(progress.snapshot_index).await;
        }

        if self.is_snapshot_due(&progress, pressure) {
            self.last_snapshot = Instant::now();
            let _ = self.node.inner.raft.trigger().snapshot().await;
        }
    }

    async fn purge_up_to(&mut self, index: u64) {
        if index > self.purged_index {
            self.purged_index = index;
            let _ = self.node.inner.raft.trigger().purge_log(index).await;
        }
    }

    fn is_snapshot_due(&self, progress: &LogProgress, pressure: LogPressure) -> bool {
        let new_entries = progress.applied_index.saturating_sub(progress.snapshot_index);
        let is_due_by_count = new_entries >= self.node.inner.config.snapshot_count
            && self.last_snapshot.elapsed() >= MIN_SNAPSHOT_INTERVAL;
        new_entries > 0 && (pressure != LogPressure::Normal || is_due_by_count)
    }

    fn classify_log_size_pressure(&self) -> LogPressure {
        let status = self.node.inner.log.status();
        if status.bytes > LOG_HARD_LIMIT_BYTES || status.full.is_some() {
            LogPressure::Urgent
        } else if status.bytes > LOG_SOFT_LIMIT_BYTES {
            LogPressure::Large
        } else {
            LogPressure::Normal
        }
    }

    fn read_applied_and_snapshot_indexes(&self) -> LogProgress {
        let metrics = self.node.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        LogProgress {
            applied_index: metrics.last_applied.map_or(0, |id| id.index),
            snapshot_index: metrics.snapshot.map_or(0, |id| id.index),
        }
    }
}
