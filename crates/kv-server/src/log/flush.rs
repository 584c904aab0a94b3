//! Decides when, and on which thread, queued records are written and synced.
//!
//! One sync covers all waiting appends, and appends that arrive during a sync share the next sync.
//! Handing a sync to another thread costs as much as the sync itself (160–250 µs against 110–300),
//! but syncing on the Raft thread delays incoming requests. So an append only schedules a flush
//! task, which first yields to all runnable tasks. If few entries are then queued and the disk is
//! fast, the task syncs inline. Otherwise a blocking thread flushes until the queue is empty.

use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use openraft::entry::RaftEntry;
use openraft::storage::IOFlushed;
use openraft::type_config::TypeConfigExt;
use tokio::runtime::Handle;

use super::record::LogRecordKind;
use super::state::RaftLogState;
use super::{RaftLog, RaftLogInner, TypeConfig, clone_io_error};
use crate::stats;

/// The maximum number of queued entries that the Raft thread syncs itself.
const MAX_INLINE_SYNC_ENTRIES: u64 = 4;
/// The average sync time above which syncs move to a blocking thread, so that they do not delay
/// other requests.
const MAX_INLINE_SYNC_LATENCY: Duration = Duration::from_micros(700);
/// The delay before the commit hint (a record with the committed index) is written. A process
/// killed in that time loses the hint.
const COMMIT_HINT_DELAY: Duration = Duration::from_millis(20);
/// An upper bound on the size of any record other than an entry.
const MAX_NON_ENTRY_RECORD_BYTES: usize = 256;

impl RaftLog {
    /// Applies `change`, which may queue up to two records, and waits until they are durable.
    pub(super) async fn update_and_sync(
        &self,
        change: impl FnOnce(&mut RaftLogState) -> io::Result<()>,
    ) -> io::Result<()> {
        let (sender, receiver) = TypeConfig::oneshot();
        self.update_and_schedule_flush(|state| {
            change(state)?;
            state.waiters.0.push(IOFlushed::signal(sender));
            Ok(true)
        })
        .await?;

        receiver
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the Raft log was closed")))
    }

    /// Applies `change`, which may queue up to two records, and schedules a flush if `change`
    /// returns true. Does not wait for the flush.
    pub(super) async fn update_and_schedule_flush(
        &self,
        change: impl FnOnce(&mut RaftLogState) -> io::Result<bool>,
    ) -> io::Result<()> {
        loop {
            let needed_size = {
                let mut state = self.0.lock_state();
                state.check_not_failed()?;
                let record_lens = [MAX_NON_ENTRY_RECORD_BYTES; 2];
                match state
                    .appender
                    .needed_preallocation_size(LogRecordKind::Metadata, record_lens)
                {
                    Some(size) => size,
                    None => {
                        let needs_flush = change(&mut state)?;
                        drop(state);
                        if needs_flush {
                            self.0.schedule_flush();
                        }
                        return Ok(());
                    }
                }
            };

            // The records do not fit. Allocate a segment without holding the lock, and try again.
            self.0.preallocate_with_retries(needed_size).await?;
        }
    }
}

impl RaftLogInner {
    /// Schedules a flush of the queued records, unless a flush is already scheduled or running.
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
                drop(handle.spawn(yield_then_flush(self.flush_on_drop_guard())));
            }
            _ => self.flush_all_blocking(),
        }
    }

    fn flush_on_drop_guard(self: &Arc<Self>) -> RunOnDrop {
        RunOnDrop {
            log: self.clone(),
            action: Self::flush_all_blocking,
        }
    }

    /// Returns whether flushing inline is cheaper than handing the flush to another thread.
    fn can_flush_inline(&self) -> bool {
        let state = self.lock_state();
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

        while self.flush_once(true) {}
        self.schedule_segment_maintenance();
    }

    /// Writes the queued records, syncs them if `sync` is set or they require it, and notifies
    /// their waiters. Returns whether more records have been queued meanwhile and the log has not
    /// failed.
    fn flush_once(&self, sync: bool) -> bool {
        let mut flush = self.lock_state().take_pending_flush();
        let sync = sync || flush.needs_sync();
        let start = Instant::now();
        let result = flush.batch.write(&*self.files, flush.metadata.owner, sync);
        let sync_duration = (sync || flush.batch.has_new_segment()).then(|| start.elapsed());
        if let Some(duration) = sync_duration {
            stats::LOG_SYNC_LATENCY.observe(duration);
        }

        let mut waiters = std::mem::take(&mut flush.waiters);
        let result = match result {
            Ok(()) => {
                self.lock_state()
                    .mark_written(&flush, sync_duration, self.settings.cache_bytes);
                Ok(())
            }
            Err(error) => {
                flush.batch.zero_first_record_header();
                let error = self.cannot_write_error(&error);
                tracing::error!("{error}");
                let later_waiters = self.lock_state().mark_failed_and_roll_back(&error);
                waiters.0.extend(later_waiters.0);
                self.reload_last_log_id();
                Err(error)
            }
        };

        waiters.notify_all(&result);
        let mut state = self.lock_state();
        state.flushing = state.failed.is_none() && state.dirty;
        state.flushing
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

        if let Ok(entries) = self.read_entries(&(end - 1..end), u64::MAX)
            && let Some(last_entry) = entries.last()
        {
            self.lock_state()
                .entries
                .set_last_log_id(Some(last_entry.log_id()));
        }
    }

    /// Returns a disk error with the log's path added. Running out of file descriptors, which is
    /// temporary, becomes [`io::ErrorKind::WouldBlock`].
    pub(super) fn cannot_write_error(&self, error: &io::Error) -> io::Error {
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

    /// Starts a timer that writes the commit hint (a record with the committed index), unless
    /// another flush writes the hint first.
    pub(super) fn schedule_commit_hint(self: &Arc<Self>) {
        if self.settings.run_inline {
            return;
        }
        let was_running = std::mem::replace(&mut self.lock_state().commit_hint_timer_running, true);
        if was_running {
            return;
        }

        match Handle::try_current() {
            Ok(handle) => drop(handle.spawn(write_commit_hint_after_delay(Arc::downgrade(self)))),
            Err(_) => self.lock_state().commit_hint_timer_running = false,
        }
    }

    /// Writes the commit hint if it is pending. Returns false if a flush is running or scheduled,
    /// so that the caller retries later.
    fn try_write_commit_hint(self: &Arc<Self>) -> bool {
        {
            let mut state = self.lock_state();
            if !state.commit_hint_pending || state.failed.is_some() {
                state.commit_hint_timer_running = false;
                return true;
            }
            if state.flushing || state.flush_scheduled {
                return false;
            }
            state.flushing = true;
            state.commit_hint_timer_running = false;
        }

        // Do not force a sync for the commit hint: losing it in a power cut is acceptable.
        let has_more = self.flush_once(false);
        if has_more {
            self.flush_all_blocking();
        }
        true
    }
}

/// A guard that runs a function on the log when dropped, so that the work is done even if the
/// runtime shuts down before the task runs.
pub(super) struct RunOnDrop {
    pub(super) log: Arc<RaftLogInner>,
    pub(super) action: fn(&Arc<RaftLogInner>),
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

    if flush_guard.log.can_flush_inline() {
        drop(flush_guard);
    } else {
        tokio::task::spawn_blocking(move || drop(flush_guard));
    }
}

async fn write_commit_hint_after_delay(log: Weak<RaftLogInner>) {
    loop {
        tokio::time::sleep(COMMIT_HINT_DELAY).await;
        let Some(log) = log.upgrade() else {
            return;
        };
        if log.try_write_commit_hint() {
            return;
        }
    }
}

impl Drop for RaftLogInner {
    /// Writes any queued records and the commit hint, and fails the remaining waiters.
    fn drop(&mut self) {
        let has_unwritten = {
            let state = self.lock_state();
            state.failed.is_none() && (state.dirty || state.commit_hint_pending)
        };

        if has_unwritten {
            self.flush_once(true);
        }

        let waiters = std::mem::take(&mut self.lock_state().waiters);
        if !waiters.0.is_empty() {
            waiters.notify_all(&Err(clone_io_error(&io::Error::other(
                "the Raft log was closed",
            ))));
        }
    }
}
