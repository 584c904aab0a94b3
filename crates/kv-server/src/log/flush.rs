//! Decides when, and on which thread, the Raft log's queued records are written and synced.
//!
//! A *flush* writes the whole queue with one sync; appends that arrive meanwhile share the next.
//! Only one flush runs at a time. The commit hint is not urgent: the next flush or a timer takes
//! it.

use std::io;
use std::ops::ControlFlow;
use std::sync::{Arc, MutexGuard, Weak};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use openraft::entry::RaftEntry;
use openraft::storage::IOFlushed;
use openraft::type_config::TypeConfigExt;
use tokio::runtime::Handle;

use super::record::LogRecordKind;
use super::state::{PendingLogFlush, RaftLogState};
use super::{RaftLog, RaftLogInner, TypeConfig};
use crate::stats;

/// The maximum number of queued entries that the Raft thread syncs itself.
///
/// Handing a sync to another thread takes 160–250 µs, about as long as the sync itself (110–300
/// µs), but syncing on the Raft thread delays incoming requests.
const MAX_INLINE_SYNC_ENTRIES: u64 = 4;
/// The average sync time above which syncs move to a blocking thread, so that they do not delay
/// other requests.
const MAX_INLINE_SYNC_LATENCY: Duration = Duration::from_micros(700);
/// The delay before the commit hint is written. A process killed in that time loses the hint.
const COMMIT_HINT_DELAY: Duration = Duration::from_millis(20);
/// An upper bound on the size of any record other than an entry.
const MAX_NON_ENTRY_RECORD_BYTES: usize = 256;
/// The number of records for which `update_and_schedule_flush` makes room before a change.
const MAX_RECORDS_PER_CHANGE: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum SyncPolicy {
    Always,
    /// Syncs only if the batch has entries, starts a new segment file, or has a caller waiting for
    /// it to be durable.
    IfNeeded,
}

#[derive(PartialEq, Eq)]
enum FlushOutcome {
    /// More records were queued meanwhile. `flushing` stays set, so the caller must flush again.
    MoreQueued,
    /// The queue is empty, or the log has failed.
    Finished,
}

impl RaftLog {
    /// Applies `change`, and waits until its records are durable. `change` may queue up to
    /// `MAX_RECORDS_PER_CHANGE` records.
    pub(super) async fn change_state_and_wait_for_fsync(
        &self,
        change: impl FnOnce(&mut RaftLogState) -> io::Result<()>,
    ) -> io::Result<()> {
        let (sender, receiver) = TypeConfig::oneshot();
        self.update_and_schedule_flush(|state| {
            change(state)?;
            state.waiters.push(IOFlushed::signal(sender));
            let needs_flush = true;
            Ok(needs_flush)
        })
        .await?;

        receiver.await.unwrap_or_else(|_| Err(log_closed_error()))
    }

    /// Applies `change`, and schedules a flush if it returns true. Does not wait for the flush.
    /// `change` may queue up to `MAX_RECORDS_PER_CHANGE` records.
    pub(super) async fn update_and_schedule_flush(
        &self,
        change: impl FnOnce(&mut RaftLogState) -> io::Result<bool>,
    ) -> io::Result<()> {
        // Room is made before `change` runs, for the largest records that it may queue. `Metadata`
        // stands for any kind of record other than an entry.
        let record_lens = [MAX_NON_ENTRY_RECORD_BYTES; MAX_RECORDS_PER_CHANGE];
        let mut state =
            self.0.preallocate_room_and_lock_state(LogRecordKind::Metadata, &record_lens).await?;
        let needs_flush = change(&mut state)?;
        drop(state);

        if needs_flush {
            self.0.schedule_flush();
        }
        Ok(())
    }
}

impl RaftLogInner {
    pub(super) async fn preallocate_room_and_lock_state(
        self: &Arc<Self>,
        kind: LogRecordKind,
        record_lens: &[usize],
    ) -> io::Result<MutexGuard<'_, RaftLogState>> {
        loop {
            let needed_size = {
                let state = self.lock_state();
                state.check_not_failed()?;
                let lens = record_lens.iter().copied();
                match state.appender.needed_preallocation_size(kind, lens) {
                    Some(size) => size,
                    None => return Ok(state),
                }
            };

            self.preallocate_with_retries(needed_size).await?;
        }
    }

    pub(super) fn schedule_flush(self: &Arc<Self>) {
        {
            let mut state = self.lock_state();
            if state.flushing || state.flush_scheduled {
                return;
            }
            state.flush_scheduled = true;
        }

        match Handle::try_current() {
            Ok(handle) if !self.settings.run_inline => {
                let flush_guard = RunOnDrop { log: self.clone(), action: Self::flush_all_blocking };
                drop(handle.spawn(yield_then_flush(flush_guard)));
            }
            _ => self.flush_all_blocking(),
        }
    }

    fn is_fsync_fast_enough_to_run_inline(&self) -> bool {
        let state = self.lock_state();
        // A batch that starts a new segment file takes several syncs, so it is slow even on a fast
        // disk.
        let sync_is_fast = state.average_sync_time <= MAX_INLINE_SYNC_LATENCY
            && !state.appender.has_queued_new_segment();
        state.queued_entries <= MAX_INLINE_SYNC_ENTRIES && sync_is_fast
    }

    /// Writes and syncs records until the queue is empty. Only one flush may run at a time, so the
    /// caller must be the one that set `flush_scheduled` or `flushing`.
    fn flush_all_blocking(self: &Arc<Self>) {
        {
            let mut state = self.lock_state();
            state.flush_scheduled = false;
            state.flushing = true;
        }

        while self.flush_once(SyncPolicy::Always) == FlushOutcome::MoreQueued {}
        self.schedule_segment_maintenance();
    }

    /// Writes the records that are queued now, and notifies their waiters. The caller must have set
    /// `flushing`.
    ///
    /// The state is unlocked during the I/O, so that more records can be queued.
    fn flush_once(&self, policy: SyncPolicy) -> FlushOutcome {
        let mut flush = self.lock_state().take_pending_flush();
        let result = match self.write_batch(&mut flush, policy) {
            Ok(()) => Ok(()),
            Err(error) => Err(self.roll_back_flush_and_mark_log_failed(&mut flush, &error)),
        };
        flush.waiters.notify_all(&result);

        let mut state = self.lock_state();
        // `flushing` stays set if more records were queued during the write, so that the caller
        // flushes them too. A log that has failed flushes nothing more.
        state.flushing = state.failed.is_none() && state.dirty;
        if state.flushing { FlushOutcome::MoreQueued } else { FlushOutcome::Finished }
    }

    fn write_batch(&self, flush: &mut PendingLogFlush, policy: SyncPolicy) -> io::Result<()> {
        let sync = policy == SyncPolicy::Always || flush.needs_sync();
        let start = Instant::now();
        let result = flush.batch.write(&*self.files, flush.metadata.owner, sync);
        // A batch that starts a new segment is synced even if `sync` is false. `None` tells
        // `mark_written` that the batch is not durable yet.
        let sync_duration = (sync || flush.batch.has_new_segment()).then(|| start.elapsed());
        if let Some(duration) = sync_duration {
            stats::LOG_SYNC_LATENCY.observe(duration);
        }
        result?;

        self.lock_state().mark_written(flush, sync_duration, self.settings.cache_bytes);
        Ok(())
    }

    /// Rolls back `flush` after the write error `cause`, and marks the log as failed. Also moves
    /// the callbacks that wait for later records to `flush`, and returns the error to report to all
    /// of them.
    fn roll_back_flush_and_mark_log_failed(
        &self,
        flush: &mut PendingLogFlush,
        cause: &io::Error,
    ) -> io::Error {
        // The waiters are about to be told that the write failed, so a restart should not find the
        // batch in the log.
        flush.batch.zero_first_record_header();
        let error = self.cannot_write_error(cause);
        tracing::error!("{error}");

        let later_waiters = self.lock_state().mark_failed_and_roll_back(&error);
        flush.waiters.append(later_waiters);
        self.reload_last_log_id();
        error
    }

    /// Rereads the last entry's log id from disk if the in-memory index lacks it. That can happen
    /// after a failed write is rolled back.
    fn reload_last_log_id(&self) {
        let state = self.lock_state();
        let is_missing = state.entries.last_log_id().is_none() && state.entries.len() > 0;
        if !is_missing {
            return;
        }
        let end = state.entries.next_index();
        drop(state);

        let no_byte_limit = u64::MAX;
        if let Ok(entries) = self.read_entries(&(end - 1..end), no_byte_limit)
            && let Some(last_entry) = entries.last()
        {
            self.lock_state().entries.set_last_log_id(Some(last_entry.log_id()));
        }
    }

    /// Returns a disk error with the log's path added. Running out of file descriptors, which is
    /// temporary, becomes [`io::ErrorKind::WouldBlock`].
    pub(super) fn cannot_write_error(&self, error: &io::Error) -> io::Error {
        // The path of an empty file name is the log's directory.
        let path = self.files.path("");
        let path = path.trim_end_matches('/');
        let text = match error.kind() {
            io::ErrorKind::StorageFull => {
                format!("cannot write the Raft log `{path}`: the disk is full")
            }
            _ => format!("cannot write the Raft log `{path}`: {error}"),
        };

        let kind = match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::EMFILE | Errno::ENFILE) => io::ErrorKind::WouldBlock,
            _ => error.kind(),
        };
        io::Error::new(kind, text)
    }

    pub(super) fn schedule_commit_index_write(self: &Arc<Self>) {
        // In inline mode there are no timers, so the hint waits for the next flush or for the log
        // to close.
        if self.settings.run_inline {
            return;
        }
        let was_running = std::mem::replace(&mut self.lock_state().commit_hint_timer_running, true);
        if was_running {
            return;
        }

        match Handle::try_current() {
            Ok(handle) => drop(handle.spawn(write_commit_index_after_delay(Arc::downgrade(self)))),
            Err(_) => self.lock_state().commit_hint_timer_running = false,
        }
    }

    /// `Break` means that the timer is done. `Continue` means that another flush is running or
    /// scheduled, so the timer must try again later.
    fn try_write_commit_index(self: &Arc<Self>) -> ControlFlow<()> {
        {
            let mut state = self.lock_state();
            // Another flush has already taken the hint along, or the log accepts no more writes.
            if !state.commit_hint_pending || state.failed.is_some() {
                state.commit_hint_timer_running = false;
                return ControlFlow::Break(());
            }
            if state.flushing || state.flush_scheduled {
                return ControlFlow::Continue(());
            }
            // No flush is running or scheduled. Setting `flushing` keeps others from starting one
            // while the timer writes the hint.
            state.flushing = true;
            state.commit_hint_timer_running = false;
        }

        // Do not force a sync for the commit hint: losing it in a power cut is acceptable.
        if self.flush_once(SyncPolicy::IfNeeded) == FlushOutcome::MoreQueued {
            // Records were queued while the hint was written. `schedule_flush` saw `flushing` and
            // left them to this thread.
            self.flush_all_blocking();
        }
        ControlFlow::Break(())
    }
}

/// A guard that runs a function on the log when dropped, so that the work is done even if the
/// runtime shuts down before the task runs.
pub(super) struct RunOnDrop {
    pub(super) log: Arc<RaftLogInner>,
    pub(super) action: fn(&Arc<RaftLogInner>),
}

impl RunOnDrop {
    pub(super) fn run(self) {
        drop(self);
    }
}

impl Drop for RunOnDrop {
    fn drop(&mut self) {
        (self.action)(&self.log);
    }
}

/// Yields to all runnable tasks, so that their appends join this flush, and then flushes.
async fn yield_then_flush(flush_guard: RunOnDrop) {
    // The first yield lets incoming requests be read, and the second lets them be handled.
    for _ in 0..2 {
        tokio::task::yield_now().await;
    }

    if flush_guard.log.is_fsync_fast_enough_to_run_inline() {
        flush_guard.run();
    } else {
        tokio::task::spawn_blocking(move || flush_guard.run());
    }
}

/// The commit hint's timer: tries to write the hint every `COMMIT_HINT_DELAY`, until that is done
/// or no longer needed. The weak reference lets the log close meanwhile.
async fn write_commit_index_after_delay(log: Weak<RaftLogInner>) {
    loop {
        tokio::time::sleep(COMMIT_HINT_DELAY).await;
        // The log was closed while the timer slept. Closing writes a pending hint itself.
        let Some(log) = log.upgrade() else {
            return;
        };
        if log.try_write_commit_index().is_break() {
            return;
        }
    }
}

impl Drop for RaftLogInner {
    fn drop(&mut self) {
        let has_unwritten = {
            let state = self.lock_state();
            state.failed.is_none() && (state.dirty || state.commit_hint_pending)
        };

        if has_unwritten {
            self.flush_once(SyncPolicy::Always);
        }

        let waiters = std::mem::take(&mut self.lock_state().waiters);
        waiters.notify_all(&Err(log_closed_error()));
    }
}

fn log_closed_error() -> io::Error {
    io::Error::other("the Raft log was closed")
}
