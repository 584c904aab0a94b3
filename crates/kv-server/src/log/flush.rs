//! When queued records are written and synced.
//!
//! One sync is for all that wait. While one is under way others come to wait, and the next is for
//! all of these. Where it is done matters more than how: handing a sync to another thread costs as
//! much as the sync (160–250 µs against 110–300), but a sync on the only thread keeps the next
//! requests from coming in. So an append only has a flush scheduled, as a task that lets everything
//! run first that could run. If little has come together by then, and the disk is quick, the task
//! syncs where it is; else a thread does, which goes on for as long as something waits.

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

/// As many entries are synced by the thread that also serves.
const MAX_INLINE_SYNC_ENTRIES: u64 = 4;
/// A disk whose syncs take longer keeps too many others waiting.
const MAX_INLINE_SYNC_LATENCY: Duration = Duration::from_micros(700);
/// How long the hint of what is committed may stay in memory; a process that is killed loses it.
const COMMIT_HINT_DELAY: Duration = Duration::from_millis(20);
/// Records that are no entries are shorter.
const MAX_NON_ENTRY_RECORD_BYTES: usize = 256;

impl RaftLog {
    /// Makes a change that is a record or two, and returns when it is on the disk.
    pub(super) async fn update_and_sync(
        &self,
        change: impl FnOnce(&mut RaftLogState) -> io::Result<()>,
    ) -> io::Result<()> {
        let (told, flushed) = TypeConfig::oneshot();
        self.update_and_schedule_flush(|state| {
            change(state)?;
            state.waiters.0.push(IOFlushed::signal(told));
            Ok(true)
        })
        .await?;
        flushed
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the Raft log was closed")))
    }

    /// Makes a change that is a record or two; it is on the disk with whatever comes after.
    pub(super) async fn update_and_schedule_flush(
        &self,
        change: impl FnOnce(&mut RaftLogState) -> io::Result<bool>,
    ) -> io::Result<()> {
        loop {
            let lacks = {
                let mut state = self.0.lock_state();
                state.check_not_failed()?;
                let lacks = state.appender.needed_preallocation_size(
                    LogRecordKind::Known,
                    [MAX_NON_ENTRY_RECORD_BYTES, MAX_NON_ENTRY_RECORD_BYTES],
                );
                if lacks.is_none() {
                    if change(&mut state)? {
                        drop(state);
                        self.0.schedule_flush();
                    }
                    return Ok(());
                }
                lacks
            };
            self.0
                .preallocate_with_retries(lacks.unwrap_or_default())
                .await?;
        }
    }
}

impl RaftLogInner {
    /// Starts a flush of the queued records, unless one is running.
    pub(super) fn schedule_flush(self: &Arc<Self>) {
        {
            let mut state = self.lock_state();
            if state.flushing || state.scheduled {
                return;
            }
            state.scheduled = true;
        }
        match Handle::try_current() {
            Ok(handle) if !self.settings.alone => {
                drop(handle.spawn(yield_then_flush(self.flush_on_drop_guard())));
            }
            _ => self.flush_all_blocking(),
        }
    }

    fn flush_on_drop_guard(self: &Arc<Self>) -> RunOnDrop {
        RunOnDrop(self.clone(), Self::flush_all_blocking)
    }

    /// Whether there is so little to write that handing it over would take longer.
    fn can_flush_inline(&self) -> bool {
        let state = self.lock_state();
        let quick =
            state.pace <= MAX_INLINE_SYNC_LATENCY && !state.appender.has_queued_new_segment();
        state.queued <= MAX_INLINE_SYNC_ENTRIES && quick
    }

    /// Flushes until nothing is left. Only its scheduler calls it.
    fn flush_all_blocking(self: &Arc<Self>) {
        {
            let mut state = self.lock_state();
            state.scheduled = false;
            state.flushing = true;
        }
        while self.flush_once(true) {}
        self.schedule_segment_maintenance();
    }

    /// Writes the queued records; returns whether there are more by then.
    fn flush_once(&self, sync: bool) -> bool {
        let mut flush = self.lock_state().take_pending_flush();
        let sync = sync || flush.needs_sync();
        let begun = Instant::now();
        let result = flush.batch.write(&*self.files, flush.known.owner, sync);
        let took = (sync || flush.batch.has_new_segment()).then(|| begun.elapsed());
        took.into_iter()
            .for_each(|took| stats::LOG_SYNC_LATENCY.observe(took));
        let mut waiters = std::mem::take(&mut flush.waiters);
        let result = match result {
            Ok(()) => {
                self.lock_state()
                    .mark_written(&flush, took, self.settings.cache);
                Ok(())
            }
            Err(error) => {
                flush.batch.zero_first_record_header();
                let error = self.cannot_write_error(&error);
                tracing::error!("{error}");
                waiters
                    .0
                    .extend(self.lock_state().mark_failed_and_roll_back(&error).0);
                self.reload_last_log_id();
                Err(error)
            }
        };
        waiters.notify_all(&result);
        let mut state = self.lock_state();
        state.flushing = state.failed.is_none() && state.dirty;
        state.flushing
    }

    /// Finds out which entry is the last one if that was forgotten.
    fn reload_last_log_id(&self) {
        let end = {
            let state = self.lock_state();
            let unknown = state.entries.last_log_id().is_none() && state.entries.len() > 0;
            unknown.then(|| state.entries.next_index())
        };
        let last = end.and_then(|end| self.read_entries(&(end - 1..end), u64::MAX).ok()?.pop());
        if let Some(last) = last {
            self.lock_state()
                .entries
                .set_last_log_id(Some(last.log_id()));
        }
    }

    /// Names the log in an error of its disk. An error of kind [`io::ErrorKind::WouldBlock`] passes
    /// by itself: this process, or all, have too many open files.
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

    /// Has the hint of what is committed written soon, if nothing else is.
    pub(super) fn schedule_commit_hint(self: &Arc<Self>) {
        if self.settings.alone || std::mem::replace(&mut self.lock_state().timer, true) {
            return;
        }
        match Handle::try_current() {
            Ok(handle) => drop(handle.spawn(write_commit_hint_after_delay(Arc::downgrade(self)))),
            Err(_) => self.lock_state().timer = false,
        }
    }

    /// Writes the hint if nobody else is about to; returns whether it is done with.
    fn try_write_commit_hint(self: &Arc<Self>) -> bool {
        {
            let mut state = self.lock_state();
            if !state.hint || state.failed.is_some() {
                state.timer = false;
                return true;
            }
            if state.flushing || state.scheduled {
                return false;
            }
            state.flushing = true;
            state.timer = false;
        }
        // It is not synced: a power cut may take it.
        if self.flush_once(false) {
            self.flush_all_blocking();
        }
        true
    }
}

/// Something that has to be done, and is done when this is dropped: at the latest when the runtime
/// ends that was to do it.
pub(super) struct RunOnDrop(
    pub(super) Arc<RaftLogInner>,
    pub(super) fn(&Arc<RaftLogInner>),
);

impl Drop for RunOnDrop {
    fn drop(&mut self) {
        (self.1)(&self.0);
    }
}

/// Flushes when all that could run has run.
async fn yield_then_flush(due: RunOnDrop) {
    // The first time what has come in is read, the second time it is acted upon.
    for _ in 0..2 {
        tokio::task::yield_now().await;
    }
    if due.0.can_flush_inline() {
        drop(due);
    } else {
        tokio::task::spawn_blocking(move || drop(due));
    }
}

async fn write_commit_hint_after_delay(shared: Weak<RaftLogInner>) {
    loop {
        tokio::time::sleep(COMMIT_HINT_DELAY).await;
        if shared
            .upgrade()
            .is_none_or(|shared| shared.try_write_commit_hint())
        {
            return;
        }
    }
}

impl Drop for RaftLogInner {
    /// Writes what nobody waits for.
    fn drop(&mut self) {
        let wanted = {
            let state = self.lock_state();
            state.failed.is_none() && (state.dirty || state.hint)
        };
        if wanted {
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
