//! The in-memory state of the Raft log of `netpipe kv serve`.
//!
//! A change takes effect here at once, and queues a record, so memory is ahead of the disk. If the
//! write fails, `mark_failed_and_roll_back` takes back what was not written, and the log refuses
//! further writes.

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
    /// The vote, the committed and purged ids and the owner, including changes that are not on disk
    /// yet.
    pub(super) metadata: LogMetadata,
    /// The metadata as of the last successful write; restored if a write fails.
    written_metadata: LogMetadata,
    pub(super) entries: EntryIndex,
    pub(super) appender: Appender,

    /// The callbacks to run once the records queued so far are durable.
    pub(super) waiters: FlushWaiters,
    /// The number of entries that have been queued since the last flush started.
    pub(super) queued_entries: u64,
    /// Whether a flush is running. It continues until the queue is empty.
    pub(super) flushing: bool,
    /// Whether a flush task has been scheduled but has not started.
    pub(super) flush_scheduled: bool,
    /// Whether records have been queued since the last flush started.
    pub(super) dirty: bool,

    /// Whether a committed index has been saved that no flush has picked up yet.
    pub(super) commit_hint_pending: bool,
    pub(super) commit_hint_timer_running: bool,

    /// Purged segments, each with the position up to which the log must be durable before the
    /// segment may be deleted.
    pub(super) retired: VecDeque<(u64, Arc<LogSegment>)>,
    /// Whether deleting a purged segment failed. Later segments must then be kept too, or the log
    /// would have a gap.
    pub(super) deletion_failed: bool,
    pub(super) maintenance_running: bool,
    pub(super) last_spare_number: u64,
    /// Why the last allocation of a spare failed; `None` once a spare has been added.
    pub(super) allocation_error: Option<String>,

    /// Whether the member is shutting down, so that writes no longer wait for disk space.
    pub(super) stopped: bool,
    /// The write error after which the log rejects all writes.
    pub(super) failed: Option<io::Error>,

    pub(super) syncs: FsyncStats,
    pub(super) average_sync_time: Duration,
}

/// The callbacks with which openraft learns that records are durable, or that writing failed.
#[derive(Default)]
pub(super) struct FlushWaiters(Vec<IOFlushed<TypeConfig>>);

impl std::fmt::Debug for FlushWaiters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} waiters", self.0.len())
    }
}

impl FlushWaiters {
    pub(super) fn push(&mut self, waiter: IOFlushed<TypeConfig>) {
        self.0.push(waiter);
    }

    pub(super) fn append(&mut self, later: Self) {
        self.0.extend(later.0);
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn notify_all(self, result: &io::Result<()>) {
        for waiter in self.0 {
            waiter.io_completed(match result {
                Ok(()) => Ok(()),
                Err(error) => Err(clone_io_error(error)),
            });
        }
    }
}

/// A batch of records to write, the callbacks that wait for the write, and the log's metadata as of
/// the end of the batch.
#[derive(Debug)]
pub(super) struct PendingLogFlush {
    pub(super) batch: LogWriteBatch,
    pub(super) waiters: FlushWaiters,
    pub(super) metadata: LogMetadata,
    pub(super) entry_count: u64,
}

impl PendingLogFlush {
    /// Returns whether the batch has entries, or a callback waits for it. Other batches, such as
    /// one that only saves the committed index, need no sync.
    pub(super) fn needs_sync(&self) -> bool {
        self.entry_count > 0 || !self.waiters.is_empty()
    }
}

impl RaftLogState {
    pub(super) fn new(
        metadata: LogMetadata,
        entries: EntryIndex,
        appender: Appender,
        last_spare_number: u64,
    ) -> Self {
        Self {
            written_metadata: metadata.clone(),
            metadata,
            entries,
            appender,
            waiters: FlushWaiters::default(),
            queued_entries: 0,
            flushing: false,
            flush_scheduled: false,
            dirty: false,
            commit_hint_pending: false,
            commit_hint_timer_running: false,
            retired: VecDeque::new(),
            deletion_failed: false,
            maintenance_running: false,
            last_spare_number,
            allocation_error: None,
            stopped: false,
            failed: None,
            syncs: FsyncStats::default(),
            average_sync_time: Duration::ZERO,
        }
    }

    pub(super) fn check_not_failed(&self) -> io::Result<()> {
        match &self.failed {
            Some(error) => Err(clone_io_error(error)),
            None => Ok(()),
        }
    }

    pub(super) fn add_preallocated_segment(&mut self, spare: PreallocatedSegment) {
        self.appender.spares.push(spare);
        if self.allocation_error.take().is_some() {
            tracing::warn!("the Raft log has disk space again");
        }
    }

    /// Queues a record other than an entry, with `value` as its body. The caller must have checked
    /// that there is space.
    pub(super) fn queue_record(
        &mut self,
        kind: LogRecordKind,
        value: &impl Serialize,
    ) -> io::Result<()> {
        let bytes = record::encode_without_checksum(kind, value)?;
        self.dirty = true;
        // The metadata is passed in case the record starts a new segment, which opens with a copy
        // of it.
        self.appender.queue_record(kind, &bytes, &self.metadata).map(drop)
    }

    /// Queues entries with their encoded records. The caller must have checked that there is space.
    pub(super) fn queue_entries(&mut self, entries: Vec<(Entry, Vec<u8>)>) -> io::Result<()> {
        for (entry, bytes) in entries {
            let id = entry.log_id();
            // The log has no gaps: an entry follows the last one or, in an empty log, the last
            // purged one.
            if !self.entries.can_append_at_index(id.index, self.metadata.purged) {
                let text = format!(
                    "entry {} does not follow the last one of the Raft log, {}",
                    id.index,
                    self.entries.next_index().saturating_sub(1)
                );
                return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
            }

            let location =
                self.appender.queue_record(LogRecordKind::Entry, &bytes, &self.metadata)?;
            self.entries.push(id, location, Some(entry));
            self.queued_entries += 1;
            self.dirty = true;
        }
        Ok(())
    }

    /// Deletes the entries after `last_kept`, or all entries if `last_kept` is `None`. Returns
    /// whether any were deleted.
    pub(super) fn truncate(&mut self, last_kept: Option<LogId>) -> io::Result<bool> {
        let first_deleted_index = last_kept.map_or(0, |id| id.index + 1);
        if self.entries.len() == 0 || self.entries.next_index() <= first_deleted_index {
            return Ok(false);
        }

        self.queue_record(LogRecordKind::Truncated, &last_kept)?;
        self.entries.truncate(first_deleted_index, last_kept);
        Ok(true)
    }

    /// Deletes the entries up to and including `until`. Returns false if they were already purged.
    pub(super) fn purge(&mut self, until: LogId) -> io::Result<bool> {
        if self.metadata.purged.is_some_and(|purged| purged >= until) {
            return Ok(false);
        }

        self.queue_record(LogRecordKind::Purged, &until)?;
        self.metadata.purged = Some(until);
        self.entries.purge(until);
        self.mark_purged_segments_for_deletion();
        Ok(true)
    }

    /// Marks the segments before the oldest remaining entry, except the current segment, for
    /// deletion. They are deleted once the records queued so far are durable.
    pub(super) fn mark_purged_segments_for_deletion(&mut self) {
        if self.deletion_failed {
            return;
        }

        let oldest_needed_segment =
            self.entries.oldest_entry_disk_location().map(|location| location.segment);
        // The segments are kept until the log is durable up to this position, which includes the
        // purge record. If their files were deleted earlier, recovery after a power cut would find
        // entries missing.
        let deletable_at = self.appender.end_position();
        let unused_segments = self.appender.take_segments_before(oldest_needed_segment);
        self.retired.extend(unused_segments.into_iter().map(|segment| (deletable_at, segment)));
    }

    /// Queues a record with the committed index, if it fits without allocating a segment. Skipping
    /// it is harmless, because the next segment's metadata record includes the committed index.
    fn queue_commit_index_record(&mut self) {
        let kind = LogRecordKind::Committed;
        let Ok(bytes) = record::encode_without_checksum(kind, &self.metadata.committed) else {
            return;
        };
        let needed_size = self.appender.needed_preallocation_size(kind, [bytes.len()]);
        if needed_size.is_none() {
            let _ = self.appender.queue_record(kind, &bytes, &self.metadata);
        }
    }

    /// Takes the queued records and their waiters for a flush. Adds a record with the committed
    /// index if one is pending.
    pub(super) fn take_pending_flush(&mut self) -> PendingLogFlush {
        if self.commit_hint_pending {
            self.commit_hint_pending = false;
            self.queue_commit_index_record();
        }

        self.dirty = false;
        PendingLogFlush {
            batch: self.appender.take_queued_writes_as_batch(),
            waiters: std::mem::take(&mut self.waiters),
            metadata: self.metadata.clone(),
            entry_count: std::mem::take(&mut self.queued_entries),
        }
    }

    /// Records a successful flush, and updates the sync statistics. `sync_duration` is `None` if
    /// the flush was not synced.
    ///
    /// The written entries can now be read from disk, so the entry cache shrinks towards
    /// `cache_bytes`.
    pub(super) fn mark_written(
        &mut self,
        flush: &PendingLogFlush,
        sync_duration: Option<Duration>,
        cache_bytes: u64,
    ) {
        self.appender.mark_written(&flush.batch, sync_duration.is_some());
        self.written_metadata = flush.metadata.clone();
        self.entries.shrink_cache(cache_bytes, self.appender.written_position);

        if let Some(duration) = sync_duration {
            // The latest sync has a weight of one eighth in the moving average.
            self.average_sync_time = (self.average_sync_time * 7 + duration) / 8;
            self.syncs.record_sync(duration, flush.entry_count);
        }
    }

    /// Marks the log as failed. Discards the unsynced entries and the unwritten metadata changes,
    /// but keeps the id of the last purged entry. Returns the callbacks that were waiting for the
    /// queued records.
    pub(super) fn mark_failed_and_roll_back(&mut self, error: &io::Error) -> FlushWaiters {
        self.failed = Some(clone_io_error(error));
        // Empty the queue. Its records are never written, and only its waiters are needed.
        let pending = self.take_pending_flush();
        drop(pending.batch);

        // The purged entries are already gone from `self.entries`, so the purge cannot be undone.
        let purged = self.metadata.purged;
        self.metadata = LogMetadata { purged, ..self.written_metadata.clone() };

        let durable = self.appender.durable_position;
        // The entries that were not synced are dropped. If the new last entry is not cached, the
        // caller rereads its id from disk.
        if self.entries.drop_entries_from_disk_position(durable) {
            self.entries.set_last_log_id(self.entries.last_cached_log_id());
        }
        // Do not delete the files of purged segments, because the record of the purge may not be on
        // disk.
        self.retired.clear();
        pending.waiters
    }
}

impl FsyncStats {
    fn record_sync(&mut self, duration: Duration, entry_count: u64) {
        self.count += 1;
        self.entries += entry_count;
        self.time += duration;

        // Bucket `power` counts syncs of up to 2 to the `power` milliseconds. A sync that is too
        // slow for the last bucket is in none.
        for (power, count) in self.buckets.iter_mut().enumerate() {
            if duration <= Duration::from_millis(1 << power) {
                *count += 1;
                break;
            }
        }
    }
}
