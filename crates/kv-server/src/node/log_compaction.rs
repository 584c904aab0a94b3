//! How the log is kept short: the state is written, and what it has leaves the log.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::Instant;

use super::RaftNode;
use super::background_tasks::POLL_INTERVAL;
use crate::error::EtcdResult;
use crate::state_machine::{AlarmKind, AlarmRequest, MemberAlarm, needs_storage_space};
use crate::{EtcdError, RaftCommand, StateMachineOperation, TypeConfig, UserIdentity};
use netpipe_store::Revision;

/// How long the state is left alone at least, however many entries there are: writing it takes the
/// disk from the log, and the later, the more changes are of the same keys.
const MIN_SNAPSHOT_INTERVAL: Duration = Duration::from_secs(2);

/// How many bytes the log may take before it is cut off wherever the state is. Members that lag get
/// a snapshot instead of the removed entries.
const LOG_SOFT_LIMIT_BYTES: u64 = 64 << 20;

/// How many it may take while a member is sent the state, or is slow to take entries: what it needs
/// next would be gone each time, and it would never come to vote. Beyond that nobody is waited for.
const LOG_HARD_LIMIT_BYTES: u64 = 1 << 30;

/// How often a full disk is looked at: the log tries whether it can grow.
const DISK_SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reserve of a full disk for log entries that free space, and for openraft's own, after
/// everything else is refused.
const LOG_RESERVE_BYTES: u64 = 1 << 20;

impl RaftNode {
    /// Refuses what a full disk has no room for (etcd: `quotaAlarmer`). Requests that free space
    /// are accepted as long as the log, which grows in advance, has room.
    pub(super) fn check_disk_space(&self, change: &StateMachineOperation) -> EtcdResult {
        let full =
            self.inner.log.bytes_left_if_disk_full().is_some() || self.inner.machine.is_disk_full();
        if full && needs_storage_space(change) || self.is_log_full() {
            return Err(EtcdError::NoSpace);
        }
        Ok(())
    }

    pub(super) fn is_log_full(&self) -> bool {
        let room = self.inner.log.bytes_left_if_disk_full();
        room.is_some_and(|room| room < LOG_RESERVE_BYTES)
    }

    /// Has all members refuse what needs room, for want of it here.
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

    /// The same when others, with a larger quota, have let keys grow beyond this member's (etcd:
    /// `applierV3Capped`). Until something is put again, an alarm that was disarmed stays so.
    async fn compact_or_raise_quota_alarm(&self, seen: &mut Revision) {
        let machine = &self.inner.machine;
        let revision = machine.last_growth_revision();
        if revision != *seen {
            *seen = revision;
            self.compact_if_over_quota(0).await;
            let is_told = |alarm: &MemberAlarm| alarm.kind == AlarmKind::NoSpace;
            if !machine.fits_quota(0) && !machine.alarms().iter().any(is_told) {
                // It is tried again with the next change.
                let _ =
                    tokio::time::timeout(DISK_SPACE_CHECK_INTERVAL, self.raise_no_space_alarm())
                        .await;
            }
        }
    }

    /// Has the state written when the log has grown by the configured number of entries, or by too
    /// many bytes, or has no room left; openraft then cuts off all but the configured rest.
    pub(super) async fn run_log_compaction(self) {
        let mut written = Instant::now();
        let mut cut = 0;
        let mut looked = Instant::now();
        let mut seen = self.inner.machine.last_growth_revision();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.compact_or_raise_quota_alarm(&mut seen).await;
            if self.inner.log.bytes_left_if_disk_full().is_some()
                && looked.elapsed() >= DISK_SPACE_CHECK_INTERVAL
            {
                looked = Instant::now();
                self.inner.log.retry_preallocation();
            }
            let (applied, kept) = {
                let metrics = self.inner.raft.metrics();
                let metrics = metrics.borrow_watched();
                let index =
                    |id: Option<openraft::alias::LogIdOf<TypeConfig>>| id.map_or(0, |id| id.index);
                (index(metrics.last_applied), index(metrics.snapshot))
            };
            let raft = self.inner.raft.trigger();
            let log = self.inner.log.status();
            let lag = &self.inner.links.lag;
            let urgent = log.bytes > LOG_HARD_LIMIT_BYTES || log.full.is_some();
            if lag.is_sending_snapshot() && !urgent {
                continue;
            }
            if urgent && kept == cut {
                lag.force_snapshot_below(kept);
            }
            let large = log.bytes > LOG_SOFT_LIMIT_BYTES || urgent;
            if large && kept > cut {
                cut = kept;
                let _ = raft.purge_log(kept).await;
            }
            let many = applied.saturating_sub(kept) >= self.inner.config.snapshot_count;
            if applied > kept && (large || many && written.elapsed() >= MIN_SNAPSHOT_INTERVAL) {
                written = Instant::now();
                let _ = raft.snapshot().await;
            }
        }
    }
}
