//! The state of a log in memory, and its changes. A change queues records; `flush` has
//! them written.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::entry::RaftEntry;
use openraft::storage::IOFlushed;
use serde::Serialize;

use super::appender::{Appender, LogWriteBatch};
use super::entry_index::EntryIndex;
use super::record::{self, LogRecordKind};
use super::segment::{LogSegment, PreallocatedSegment};
use super::{Entry, FsyncStats, LogId, LogMetadata, TypeConfig, clone_io_error};

#[derive(Debug)]
pub(super) struct RaftLogState {
    pub(super) known: LogMetadata,
    /// The known state of the log on the disk.
    written: LogMetadata,
    pub(super) entries: EntryIndex,
    pub(super) appender: Appender,
    /// Callbacks for the time when the records queued so far are on the disk.
    pub(super) waiters: FlushWaiters,
    /// How many entries are queued and not on the disk.
    pub(super) queued: u64,
    /// Somebody writes, and goes on until nothing is left.
    pub(super) flushing: bool,
    /// Somebody will soon.
    pub(super) scheduled: bool,
    /// There is something to write, though nobody may wait for it.
    pub(super) dirty: bool,
    /// Whether the committed index has changed since it was written.
    pub(super) hint: bool,
    /// Somebody will write that.
    pub(super) timer: bool,
    /// Segments that nothing needs, once the log is durable up to a position.
    pub(super) retired: VecDeque<(u64, Arc<LogSegment>)>,
    /// One of them could not be removed, so none after it may be.
    pub(super) kept: bool,
    /// Somebody makes a spare, or lets go of segments.
    pub(super) upkeep: bool,
    pub(super) spare: u64,
    pub(super) full: Option<String>,
    /// Nobody waits for room any more.
    pub(super) stopped: bool,
    pub(super) failed: Option<io::Error>,
    pub(super) syncs: FsyncStats,
    /// How long a sync takes, as of the last ones.
    pub(super) pace: Duration,
}

#[derive(Default)]
pub(super) struct FlushWaiters(pub(super) Vec<IOFlushed<TypeConfig>>);

impl std::fmt::Debug for FlushWaiters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} waiters", self.0.len())
    }
}

impl FlushWaiters {
    pub(super) fn notify_all(self, result: &io::Result<()>) {
        for waiter in self.0 {
            waiter.io_completed(result.as_ref().map_err(clone_io_error).copied());
        }
    }
}

/// The next write to the disk, and the state after it.
#[derive(Debug)]
pub(super) struct FlushBatchWithWaiters {
    pub(super) batch: LogWriteBatch,
    pub(super) waiters: FlushWaiters,
    pub(super) known: LogMetadata,
    pub(super) entries: u64,
}

impl FlushBatchWithWaiters {
    pub(super) fn needs_sync(&self) -> bool {
        self.entries > 0 || !self.waiters.0.is_empty()
    }
}

impl RaftLogState {
    pub(super) fn new(
        known: LogMetadata,
        entries: EntryIndex,
        appender: Appender,
        spare: u64,
    ) -> Self {
        Self {
            written: known.clone(),
            known,
            entries,
            appender,
            waiters: FlushWaiters::default(),
            queued: 0,
            flushing: false,
            scheduled: false,
            dirty: false,
            hint: false,
            timer: false,
            retired: VecDeque::new(),
            kept: false,
            upkeep: false,
            spare,
            full: None,
            stopped: false,
            failed: None,
            syncs: FsyncStats::default(),
            pace: Duration::ZERO,
        }
    }

    pub(super) fn check_not_failed(&self) -> io::Result<()> {
        self.failed
            .as_ref()
            .map_or(Ok(()), |e| Err(clone_io_error(e)))
    }

    /// Takes a segment that is to be used next: then a full disk is one no more.
    pub(super) fn add_preallocated_segment(&mut self, spare: PreallocatedSegment) {
        self.appender.spares.push(spare);
        if self.full.take().is_some() {
            tracing::warn!("the Raft log has disk space again");
        }
    }

    /// Queues a record, for which there must be room.
    pub(super) fn queue_record(
        &mut self,
        kind: LogRecordKind,
        value: &impl Serialize,
    ) -> io::Result<()> {
        let bytes = record::encode_without_checksum(kind, value)?;
        self.dirty = true;
        self.appender
            .queue_record(kind, &bytes, &self.known)
            .map(drop)
    }

    /// Queues entries, for which there must be room; each comes with its record.
    pub(super) fn queue_entries(&mut self, entries: Vec<(Entry, Vec<u8>)>) -> io::Result<()> {
        for (entry, bytes) in entries {
            let id = entry.log_id();
            if !self.entries.is_next_index(id.index, self.known.purged) {
                let text = format!(
                    "entry {} does not follow the last one of the Raft log, {}",
                    id.index,
                    self.entries.next_index().saturating_sub(1)
                );
                return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
            }
            let place = self
                .appender
                .queue_record(LogRecordKind::Entry, &bytes, &self.known)?;
            self.entries.push(id, place, Some(entry));
            self.queued += 1;
            self.dirty = true;
        }
        Ok(())
    }

    /// Takes off the entries after one, or all; returns whether there were any.
    pub(super) fn truncate(&mut self, last: Option<LogId>) -> io::Result<bool> {
        let end = last.map_or(0, |id| id.index + 1);
        if self.entries.len() == 0 || self.entries.next_index() <= end {
            return Ok(false);
        }
        self.queue_record(LogRecordKind::Truncated, &last)?;
        self.entries.truncate(end, last);
        Ok(true)
    }

    /// Takes off the entries up to one; returns whether that changes anything.
    pub(super) fn purge(&mut self, until: LogId) -> io::Result<bool> {
        if self.known.purged.is_some_and(|purged| purged >= until) {
            return Ok(false);
        }
        self.queue_record(LogRecordKind::Purged, &until)?;
        self.known.purged = Some(until);
        self.entries.purge(until);
        self.retire_unused_segments();
        Ok(true)
    }

    /// Retires the segments that nothing needs once the log is durable up to here.
    pub(super) fn retire_unused_segments(&mut self) {
        if self.kept {
            return;
        }
        let oldest = self.entries.oldest_location().map(|place| place.segment);
        let end = self.appender.end_position();
        let retired = self.appender.take_segments_before(oldest);
        self.retired
            .extend(retired.into_iter().map(|segment| (end, segment)));
    }

    /// Takes what is to be written, the hint of what is committed included.
    pub(super) fn take_pending_flush(&mut self) -> FlushBatchWithWaiters {
        if std::mem::take(&mut self.hint) {
            let committed = self.known.committed;
            if let Ok(bytes) = record::encode_without_checksum(LogRecordKind::Committed, &committed)
                && self
                    .appender
                    .needed_preallocation_size(LogRecordKind::Committed, [bytes.len()])
                    .is_none()
            {
                // Without room it waits for the next segment, which begins with it.
                let _ = self
                    .appender
                    .queue_record(LogRecordKind::Committed, &bytes, &self.known);
            }
        }
        self.dirty = false;
        FlushBatchWithWaiters {
            batch: self.appender.take_batch(),
            waiters: std::mem::take(&mut self.waiters),
            known: self.known.clone(),
            entries: std::mem::take(&mut self.queued),
        }
    }

    /// Takes note of what was written.
    pub(super) fn mark_written(
        &mut self,
        flush: &FlushBatchWithWaiters,
        took: Option<Duration>,
        cache: u64,
    ) {
        self.appender.mark_written(&flush.batch, took.is_some());
        self.written = flush.known.clone();
        self.entries.shrink_cache(cache, self.appender.written);
        let Some(took) = took else { return };
        self.pace = (self.pace * 7 + took) / 8;
        self.syncs.count += 1;
        self.syncs.entries += flush.entries;
        self.syncs.time += took;
        let bucket = (0..14).find(|power| took <= Duration::from_millis(1 << power));
        if let Some(bucket) = bucket.and_then(|at| self.syncs.buckets.get_mut(at)) {
            *bucket += 1;
        }
    }

    /// Takes note that nothing can be written any more: what was not durable is not there, and who
    /// waits for it is returned.
    pub(super) fn mark_failed_and_roll_back(&mut self, error: &io::Error) -> FlushWaiters {
        self.failed = Some(clone_io_error(error));
        let rest = self.take_pending_flush();
        drop(rest.batch);
        let purged = self.known.purged;
        self.known = LogMetadata {
            purged,
            ..self.written.clone()
        };
        let durable = self.appender.durable;
        if self.entries.truncate_from_position(durable) {
            self.entries
                .set_last_log_id(self.entries.last_cached_log_id());
        }
        self.retired.clear();
        rest.waiters
    }
}
