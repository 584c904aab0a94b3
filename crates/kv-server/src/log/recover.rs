//! Rebuilds the Raft log's state from its files when `netpipe kv serve` starts.
//!
//! Each record stores the checksum of the previous one, also across segments, and the log ends
//! where this *chain* breaks. A break in the newest segment is a *torn write*, which was never
//! acknowledged and is discarded, unless a later record says that it had been synced. Then, and in
//! an older segment, the disk has lost acknowledged data, and the server refuses to start.
//!
//! So that the newest entries have such a later record too, a commit hint follows them after 20 ms.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::appender::Appender;
use super::entry_index::{EntryIndex, RecordLocation};
use super::files::LogFileSystem;
use super::preallocation::{parse_preallocated_file_name, preallocated_file_name};
use super::record::{self, LogRecord, LogRecordKind, pack_segment_and_offset};
use super::segment::{
    FIRST_RECORD_OFFSET, LogSegment, PreallocatedSegment, cannot_read_error, corrupt_log_error,
    unknown_record_kind_error,
};
use super::state::RaftLogState;
use super::{LogId, LogMetadata, RaftLogSizeConfig};
use netpipe_base::Error;

const FIRST_SEGMENT_NUMBER: u32 = 1;
const BAD_CHECKSUM_MESSAGE: &str = "the checksum of a record is wrong";

/// Replays the log in `files`, and returns its state. Creates an empty log if there is none.
pub(super) fn replay_or_create_log(
    files: &dyn LogFileSystem,
    settings: &RaftLogSizeConfig,
) -> netpipe_base::Result<RaftLogState> {
    let file_names =
        files.list_file_names().map_err(|error| cannot_read_error(files, "", error))?;
    let mut segment_numbers = sorted_segment_numbers(&file_names);
    let mut last_spare_number = highest_spare_number(&file_names);

    // There are no segments if the member is new, or its directory has been wiped. Start an empty
    // log then.
    if segment_numbers.is_empty() {
        last_spare_number += 1;
        let spare_name = preallocated_file_name(last_spare_number);
        create_first_segment(files, &spare_name, settings.first_segment_bytes)
            .map_err(|error| cannot_write_error(files, error))?;
        segment_numbers.push(FIRST_SEGMENT_NUMBER);
    }

    let mut replay = ReplayState::new(files);
    for number in segment_numbers {
        replay.replay_segment(number)?;
    }
    replay.verify_and_sync_replayed_log()?;
    let mut state = replay.into_log_state(settings.segment_bytes, last_spare_number)?;

    // A spare left by the previous run saves allocating a new one.
    let kept_spare = delete_all_but_one_spare_file(files, &file_names, settings.segment_bytes);
    state.appender.spares = kept_spare.into_iter().collect();

    queue_newly_salted_metadata(files, &mut state)
        .map_err(|error| cannot_write_error(files, error))?;
    state.mark_purged_segments_for_deletion();
    Ok(state)
}

fn sorted_segment_numbers(file_names: &[String]) -> Vec<u32> {
    let mut numbers: Vec<u32> =
        file_names.iter().filter_map(|name| LogSegment::number_from_file_name(name)).collect();
    numbers.sort_unstable();
    numbers
}

/// Returns the highest number in the name of a spare, or 0 if there is no spare.
fn highest_spare_number(file_names: &[String]) -> u64 {
    file_names.iter().filter_map(|name| parse_preallocated_file_name(name)).max().unwrap_or(0)
}

/// Queues a metadata record with a new random salt. Stale records beyond the log's end may have
/// valid checksums. The salt makes the new records' checksums differ from the old ones, so that no
/// stale record passes as the successor of a new one.
fn queue_newly_salted_metadata(
    files: &dyn LogFileSystem,
    state: &mut RaftLogState,
) -> io::Result<()> {
    let kind = LogRecordKind::Metadata;
    let bytes =
        record::encode_without_checksum(kind, &state.metadata.clone_with_new_checksum_salt())?;

    // The last segment may be full. If no spare has room for the record either, allocate one now.
    if let Some(size) = state.appender.needed_preallocation_size(kind, [bytes.len()]) {
        let spare = PreallocatedSegment::create(files, state.allocate_spare_file_name(), size)?;
        state.appender.spares.push(spare);
    }

    state.appender.queue_record(kind, &bytes, &state.metadata)?;
    Ok(())
}

/// Writes the first segment as the file `spare_name`, and renames it once it is durable.
fn create_first_segment(files: &dyn LogFileSystem, spare_name: &str, size: u64) -> io::Result<()> {
    let spare = PreallocatedSegment::create(files, spare_name.to_owned(), size)?;
    let segment = LogSegment::from_preallocated(spare, FIRST_SEGMENT_NUMBER);

    let metadata = LogMetadata::default().clone_with_new_checksum_salt();
    let mut metadata_record = record::encode_without_checksum(LogRecordKind::Metadata, &metadata)?;
    // The log's very first record has no predecessor, and nothing was synced before it.
    let previous_checksum = 0;
    let durable_position = 0;
    record::fill_header_and_checksum(
        &mut metadata_record,
        previous_checksum,
        durable_position,
        segment.number,
        segment.checksum_seed(FIRST_RECORD_OFFSET),
    );

    // The header names no owner (`None`), because a new log does not belong to a member yet.
    segment.write_header(None)?;
    segment.disk.write(FIRST_RECORD_OFFSET, &metadata_record)?;
    segment.disk.sync()?;
    files.rename(spare_name, &LogSegment::file_name(segment.number))?;
    files.sync()
}

fn cannot_write_error(files: &dyn LogFileSystem, error: io::Error) -> Error {
    let disk_full = error.kind() == io::ErrorKind::StorageFull;
    let path = files.path("");
    let error =
        Error::failed(format!("cannot write the Raft log `{}`", path.trim_end_matches('/')))
            .with_cause(error);
    if disk_full {
        error.with_hint("the disk is full: free some space and try again")
    } else {
        error
    }
}

/// Keeps at most one existing spare file of `size` bytes and returns it. Deletes all other spare
/// files.
fn delete_all_but_one_spare_file(
    files: &dyn LogFileSystem,
    file_names: &[String],
    size: u64,
) -> Option<PreallocatedSegment> {
    let spare_names = file_names.iter().filter(|name| parse_preallocated_file_name(name).is_some());

    let mut kept = None;
    for name in spare_names {
        if let Ok(disk) = files.open(name)
            && kept.is_none()
            && disk.len().is_ok_and(|len| len == size)
        {
            kept = Some(PreallocatedSegment { name: name.clone(), size, disk });
        } else {
            let _ = files.remove(name);
        }
    }
    kept
}

struct ReplayState<'f> {
    files: &'f dyn LogFileSystem,
    segments: BTreeMap<u32, Arc<LogSegment>>,
    metadata: LogMetadata,
    entries: EntryIndex,
    /// The checksum of the last replayed record; `None` before the first segment.
    last_checksum: Option<u64>,
    /// The contents of the most recently replayed segment file.
    bytes: Vec<u8>,
    /// The offset in that segment just after its last valid record.
    tail: usize,
}

impl<'f> ReplayState<'f> {
    fn new(files: &'f dyn LogFileSystem) -> Self {
        Self {
            files,
            segments: BTreeMap::new(),
            metadata: LogMetadata::default(),
            entries: EntryIndex::default(),
            last_checksum: None,
            bytes: Vec::new(),
            tail: 0,
        }
    }

    fn corrupt_log_error(&self, segment: u32, offset: usize, reason: &str) -> Error {
        corrupt_log_error(self.files, &LogSegment::file_name(segment), offset as u64, reason)
    }

    fn missing_segment_error(&self, number: u32) -> Error {
        self.corrupt_log_error(number, 0, "the file is missing")
    }

    fn replay_segment(&mut self, number: u32) -> netpipe_base::Result<()> {
        // Segments are numbered consecutively, so a gap means that a file has been lost.
        if let Some(previous) = self.last_segment_number()
            && previous + 1 != number
        {
            return Err(self.missing_segment_error(previous + 1));
        }

        let segment = Arc::new(LogSegment::open(self.files, number)?);
        let bytes = self.read_segment(&segment)?;
        self.verify_segment_continues_checksums(&segment, &bytes)?;
        self.replay_records(&segment, &bytes)?;

        self.bytes = bytes;
        self.segments.insert(number, segment);
        Ok(())
    }

    fn last_segment_number(&self) -> Option<u32> {
        self.segments.keys().next_back().copied()
    }

    /// Returns the contents of `segment`, reusing the previous segment's buffer.
    fn read_segment(&mut self, segment: &LogSegment) -> netpipe_base::Result<Vec<u8>> {
        let name = LogSegment::file_name(segment.number);
        let read_error = |error| cannot_read_error(self.files, &name, error);
        let size =
            usize::try_from(segment.size).map_err(|error| read_error(io::Error::other(error)))?;

        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.resize(size, 0);
        segment.disk.read(0, &mut bytes).map_err(read_error)?;
        Ok(bytes)
    }

    /// Checks that `segment` starts with a metadata record that continues the checksum chain.
    fn verify_segment_continues_checksums(
        &mut self,
        segment: &LogSegment,
        bytes: &[u8],
    ) -> netpipe_base::Result<()> {
        let offset = FIRST_RECORD_OFFSET as usize;
        let first_record = parse_record_at(bytes, segment, offset)
            .filter(|record| record.kind == LogRecordKind::Metadata);
        let Some(first_record) = first_record else {
            return Err(self.corrupt_log_error(
                segment.number,
                offset,
                "the first record is incomplete",
            ));
        };

        // The previous segment was complete and synced before this segment started, so a break in
        // the checksum chain is corruption, not a torn write.
        if let Some(previous) = self.last_segment_number()
            && let Some(last_checksum) = self.last_checksum
            && first_record.previous_checksum != last_checksum
        {
            return Err(self.corrupt_log_error(previous, self.tail, BAD_CHECKSUM_MESSAGE));
        }

        // For the oldest segment, which has no predecessor, this starts the checksum chain. For
        // later segments the value does not change.
        self.last_checksum = Some(first_record.previous_checksum);
        Ok(())
    }

    fn replay_records(&mut self, segment: &LogSegment, bytes: &[u8]) -> netpipe_base::Result<()> {
        self.tail = FIRST_RECORD_OFFSET as usize;
        // A record counts if its own checksum is right and it holds the checksum of the record
        // before it. The second test stops at an intact leftover from a write that an earlier
        // recovery discarded.
        while let Some(record) = parse_record_at(bytes, segment, self.tail)
            && self.last_checksum == Some(record.previous_checksum)
        {
            let location = RecordLocation {
                segment: segment.number,
                offset: u32::try_from(self.tail).unwrap_or(u32::MAX),
                len: u32::try_from(record.len).unwrap_or(u32::MAX),
            };
            // From here on the record is known to be intact, so a record that cannot be understood
            // or applied is an error rather than the end of the log.
            if record.kind == LogRecordKind::Unknown {
                return Err(unknown_record_kind_error(self.files, segment.number, self.tail));
            }
            if self.apply_record(&record, location).is_none() {
                return Err(self.corrupt_log_error(
                    segment.number,
                    self.tail,
                    "a record is invalid there",
                ));
            }

            self.last_checksum = Some(record.checksum);
            self.tail += record.len;
        }
        Ok(())
    }

    /// Applies a record to the replayed state. Returns `None` if the record is malformed or out of
    /// order.
    fn apply_record(&mut self, record: &LogRecord<'_>, location: RecordLocation) -> Option<()> {
        let body = record.body;
        match record.kind {
            LogRecordKind::Metadata => {
                self.metadata = postcard::from_bytes(body).ok()?;
                // The record of an earlier purge may be in a segment that has been deleted, so the
                // purge is taken from the metadata.
                if let Some(purged) = self.metadata.purged {
                    self.entries.purge(purged);
                }
            }
            LogRecordKind::Entry => {
                // An encoded entry starts with its log id, which is all that recovery needs.
                let (id, _) = postcard::take_from_bytes::<LogId>(body).ok()?;
                // An empty index accepts any first entry here, because older segments may have been
                // deleted. `check_first_segment_present` looks for missing entries afterwards.
                let purged = None;
                if !self.entries.can_append_at_index(id.index, purged) {
                    return None;
                }
                let cached_entry = None;
                self.entries.push(id, location, cached_entry);
            }
            LogRecordKind::Vote => self.metadata.vote = Some(postcard::from_bytes(body).ok()?),
            LogRecordKind::Committed => {
                self.metadata.committed = postcard::from_bytes(body).ok()?;
            }
            LogRecordKind::Truncated => {
                // The body is the id of the last entry to keep, or `None` if every entry is
                // dropped.
                let last_kept: Option<LogId> = postcard::from_bytes(body).ok()?;
                self.entries.truncate(last_kept.map_or(0, |id| id.index + 1), last_kept);
            }
            LogRecordKind::Purged => {
                let last_purged = postcard::from_bytes(body).ok()?;
                self.metadata.purged = Some(last_purged);
                self.entries.purge(last_purged);
            }
            LogRecordKind::Unknown => return None,
        }
        Some(())
    }

    /// Checks that the replayed log is complete, and makes it durable.
    fn verify_and_sync_replayed_log(&self) -> netpipe_base::Result<()> {
        let last_segment = self.last_segment()?;
        // Invalid data after the last record must be a torn write, and not corruption.
        if has_record_proving_sync_past_offset(&self.bytes, last_segment, self.tail) {
            return Err(self.corrupt_log_error(
                last_segment.number,
                self.tail,
                BAD_CHECKSUM_MESSAGE,
            ));
        }
        self.check_first_segment_present()?;

        // A killed process may have left records that were written but not synced. Sync them,
        // because from now on they count as durable.
        let name = LogSegment::file_name(last_segment.number);
        last_segment
            .disk
            .sync()
            .and_then(|()| self.files.sync())
            .map_err(|error| cannot_read_error(self.files, &name, error))
    }

    fn into_log_state(
        mut self,
        segment_size: u64,
        last_spare_number: u64,
    ) -> netpipe_base::Result<RaftLogState> {
        // The committed log id must not point beyond the recovered entries. If no entry is left,
        // the last purged entry marks the log's end.
        let last_id = self.entries.last_log_id().or(self.metadata.purged);
        if self.metadata.committed > last_id {
            self.metadata.committed = last_id;
        }

        let last_segment = Arc::clone(self.last_segment()?);
        let tail = self.tail as u64;
        let last_checksum = self.last_checksum.unwrap_or_default();
        let appender =
            Appender::new(self.segments, last_segment, tail, last_checksum, segment_size);
        Ok(RaftLogState::new(self.metadata, self.entries, appender, last_spare_number))
    }

    fn last_segment(&self) -> netpipe_base::Result<&Arc<LogSegment>> {
        self.segments
            .values()
            .next_back()
            .ok_or_else(|| self.missing_segment_error(FIRST_SEGMENT_NUMBER))
    }

    /// Fails if a segment file is missing from the start of the log.
    ///
    /// Old segments are deleted after a purge, so the log need not start at segment 1. But if
    /// entries up to 100 were purged and the oldest entry found is 150, the file before the oldest
    /// segment has been lost.
    fn check_first_segment_present(&self) -> netpipe_base::Result<()> {
        let expected_first_index = self.metadata.purged.map_or(0, |id| id.index + 1);
        let oldest_segment = self.segments.keys().next().copied().unwrap_or(FIRST_SEGMENT_NUMBER);
        let first_index = self.entries.first_index().unwrap_or(expected_first_index);
        if first_index > expected_first_index && oldest_segment > FIRST_SEGMENT_NUMBER {
            return Err(self.missing_segment_error(oldest_segment - 1));
        }
        Ok(())
    }
}

/// Returns the record at `offset` in `bytes`, the contents of `segment`. Returns `None` unless a
/// whole record with a valid checksum starts there.
fn parse_record_at<'b>(
    bytes: &'b [u8],
    segment: &LogSegment,
    offset: usize,
) -> Option<LogRecord<'b>> {
    record::parse_and_verify_checksum(
        bytes.get(offset..)?,
        segment.number,
        segment.checksum_seed(offset as u64),
    )
}

/// Returns whether a valid record after `offset` proves that the log was once durable beyond
/// `offset`.
///
/// The lengths of damaged records cannot be trusted, so every aligned offset is tried.
fn has_record_proving_sync_past_offset(bytes: &[u8], segment: &LogSegment, offset: usize) -> bool {
    let position = pack_segment_and_offset(segment.number, offset as u64);
    possible_record_offsets(bytes, offset)
        .filter_map(|start| parse_record_at(bytes, segment, start))
        .any(|record| record.durable_position > position)
}

/// Returns the aligned offsets from `from` on at which a record might start. For speed, skips
/// blocks of zeros, which were never written.
fn possible_record_offsets(bytes: &[u8], from: usize) -> impl Iterator<Item = usize> {
    const BLOCK_BYTES: usize = 4096;
    static ZERO_BLOCK: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    let first_offset = from.next_multiple_of(record::RECORD_ALIGNMENT);

    bytes
        .chunks(BLOCK_BYTES)
        .enumerate()
        .skip(from / BLOCK_BYTES)
        .filter(|(_, block)| **block != ZERO_BLOCK[..block.len()])
        .flat_map(move |(index, block)| {
            let block_start = index * BLOCK_BYTES;
            let block_end = block_start + block.len();
            (block_start.max(first_offset)..block_end).step_by(record::RECORD_ALIGNMENT)
        })
}
