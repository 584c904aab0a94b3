//! Assigns new records to positions in the Raft log's files, and writes them in batches.
//!
//! A record is *queued* in memory, then *written*, then *durable*. A batch is written without the
//! `Appender`, so that more records can be queued meanwhile. One batch can span two segments: the
//! old one is synced first, then the spare is written and synced, and finally renamed.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::entry_index::RecordLocation;
use super::files::LogFileSystem;
use super::record::{self, LogRecordKind, pack_segment_and_offset};
use super::segment::{FIRST_RECORD_OFFSET, LogSegment, PreallocatedSegment};
use super::{LogMetadata, RaftMemberIdentity};

/// The number of bytes at the end of a segment that Raft entries may not use. On a full disk, this
/// reserve leaves room for a vote, or for the purge record that frees space.
const METADATA_RESERVE_BYTES: u64 = 1024;
/// The maximum size of the metadata record that starts each segment.
const MAX_METADATA_RECORD_BYTES: u64 = 256;
/// The bytes of a new segment that its header and its metadata record may take.
const SEGMENT_OVERHEAD_BYTES: u64 = FIRST_RECORD_OFFSET + MAX_METADATA_RECORD_BYTES;

/// A segment number and an offset in that segment, packed so that later records compare greater.
type LogPosition = u64;

/// Bytes to write contiguously to one segment.
#[derive(Debug)]
struct SegmentWrite {
    segment: Arc<LogSegment>,
    offset: u64,
    bytes: Vec<u8>,
    /// The name of the preallocated spare file that becomes the segment, if this write starts a new
    /// segment; `None` for an existing segment.
    spare_name: Option<String>,
}

#[derive(Debug)]
pub(super) struct Appender {
    /// The log's segments by number, including `current`.
    segments: BTreeMap<u32, Arc<LogSegment>>,
    current: Arc<LogSegment>,
    /// The offset of the next record in the current segment.
    tail: u64,
    pub(super) spares: Vec<PreallocatedSegment>,
    /// The records that wait for the next batch, as one write per segment, oldest first.
    queue: Vec<SegmentWrite>,
    last_checksum: u64,
    /// The log position up to which all records are synced.
    pub(super) durable_position: LogPosition,
    /// The log position up to which all records are written, though perhaps not synced.
    pub(super) written_position: LogPosition,
    /// The size of a new segment, unless a single record needs more.
    segment_size: u64,
}

#[derive(Debug)]
pub(super) struct LogWriteBatch {
    writes: Vec<SegmentWrite>,
    /// The checksum to which the next record is chained. `write` advances it record by record.
    last_checksum: u64,
    /// How far the log is synced. `write` stores this position in each record's header, so that
    /// recovery can tell lost data from an interrupted write.
    durable_position: LogPosition,
    /// The log position just after the batch's last record.
    end_position: LogPosition,
}

impl Appender {
    /// Creates an appender that continues `current` at the offset `tail`, after a record whose
    /// checksum is `last_checksum`.
    pub(super) fn new(
        segments: BTreeMap<u32, Arc<LogSegment>>,
        current: Arc<LogSegment>,
        tail: u64,
        last_checksum: u64,
        segment_size: u64,
    ) -> Self {
        let end = pack_segment_and_offset(current.number, tail);
        Self {
            segments,
            current,
            tail,
            spares: Vec::new(),
            queue: Vec::new(),
            last_checksum,
            durable_position: end,
            written_position: end,
            segment_size,
        }
    }

    /// Checks whether records with the lengths `record_lens` fit in the current segment and the
    /// preallocated spare segments. Returns `None` if they fit, and otherwise the size of the next
    /// segment to allocate.
    pub(super) fn needed_preallocation_size(
        &self,
        kind: LogRecordKind,
        record_lens: impl IntoIterator<Item = usize>,
    ) -> Option<u64> {
        let mut free_bytes = self.free_bytes_in_current_segment();
        let mut spare_sizes: Vec<u64> = self.spares.iter().map(|spare| spare.size).collect();

        for len in record_lens {
            let record_bytes = len as u64;
            let needed_bytes = record_bytes + segment_tail_reserve_bytes(kind);

            if free_bytes < needed_bytes {
                let min_size = SEGMENT_OVERHEAD_BYTES + needed_bytes;
                let Some(index) = spare_sizes.iter().position(|size| *size >= min_size) else {
                    return Some(self.segment_size.max(min_size));
                };
                free_bytes = spare_sizes.remove(index) - SEGMENT_OVERHEAD_BYTES;
            }
            free_bytes -= record_bytes;
        }

        None
    }

    /// Queues a record and returns its location. The caller must have checked that there is space.
    /// If the record needs a new segment, that segment starts with `metadata`.
    pub(super) fn queue_record(
        &mut self,
        kind: LogRecordKind,
        bytes: &[u8],
        metadata: &LogMetadata,
    ) -> io::Result<RecordLocation> {
        let needed_bytes = bytes.len() as u64 + segment_tail_reserve_bytes(kind);
        if self.free_bytes_in_current_segment() < needed_bytes {
            self.start_next_segment(needed_bytes, metadata)?;
        }

        let offset = self.tail;
        self.ensure_current_segment_write_buffer().extend_from_slice(bytes);
        self.tail += bytes.len() as u64;
        Ok(RecordLocation {
            segment: self.current.number,
            offset: u32::try_from(offset).map_err(io::Error::other)?,
            len: u32::try_from(bytes.len()).map_err(io::Error::other)?,
        })
    }

    fn free_bytes_in_current_segment(&self) -> u64 {
        self.current.size.saturating_sub(self.tail)
    }

    fn ensure_current_segment_write_buffer(&mut self) -> &mut Vec<u8> {
        self.ensure_write_queued_for_segment();
        let last = self.queue.len() - 1;
        &mut self.queue[last].bytes
    }

    fn ensure_write_queued_for_segment(&mut self) {
        let is_queued =
            self.queue.last().is_some_and(|write| write.segment.number == self.current.number);
        if !is_queued {
            self.queue.push(SegmentWrite {
                segment: self.current.clone(),
                offset: self.tail,
                bytes: Vec::new(),
                spare_name: None,
            });
        }
    }

    /// Switches to a spare segment that has `needed_bytes` free after its header and metadata
    /// record. Fails with `StorageFull` if no spare is large enough.
    fn start_next_segment(&mut self, needed_bytes: u64, metadata: &LogMetadata) -> io::Result<()> {
        let min_size = SEGMENT_OVERHEAD_BYTES + needed_bytes;
        let index = self
            .spares
            .iter()
            .position(|spare| spare.size >= min_size)
            .ok_or(io::ErrorKind::StorageFull)?;

        // Queue a write for the old segment, even if empty, so that it is synced before the new
        // segment starts.
        self.ensure_write_queued_for_segment();

        // The spare becomes the current segment at once, although its file keeps the spare's name
        // until the batch is written.
        let spare = self.spares.remove(index);
        let spare_name = spare.name.clone();
        let segment = Arc::new(LogSegment::from_preallocated(spare, self.current.number + 1));

        // Each segment opens with a metadata record. Like every queued record, it gets its checksum
        // when the batch is written.
        let metadata_record = record::encode_without_checksum(
            LogRecordKind::Metadata,
            &metadata.clone_with_new_checksum_salt(),
        )?;
        self.tail = FIRST_RECORD_OFFSET + metadata_record.len() as u64;
        self.segments.insert(segment.number, segment.clone());
        self.current = segment.clone();

        self.queue.push(SegmentWrite {
            segment,
            offset: FIRST_RECORD_OFFSET,
            bytes: metadata_record,
            spare_name: Some(spare_name),
        });
        Ok(())
    }

    /// Returns whether to allocate a spare segment now: no spare exists, and the current segment is
    /// over half full.
    pub(super) fn needs_preallocation(&self) -> bool {
        self.spares.is_empty() && self.tail > self.current.size / 2
    }

    /// Returns whether any queued write starts a new segment file. Flushing such a write is slow,
    /// because it takes three syncs.
    pub(super) fn has_queued_new_segment(&self) -> bool {
        self.queue.iter().any(SegmentWrite::starts_new_segment)
    }

    pub(super) fn take_queued_writes_as_batch(&mut self) -> LogWriteBatch {
        LogWriteBatch {
            writes: std::mem::take(&mut self.queue),
            last_checksum: self.last_checksum,
            durable_position: self.durable_position,
            end_position: self.end_position(),
        }
    }

    pub(super) fn mark_written(&mut self, batch: &LogWriteBatch, synced: bool) {
        self.last_checksum = batch.last_checksum;
        self.written_position = batch.end_position;
        if synced {
            self.durable_position = batch.end_position;
        }
    }

    /// Removes and returns the segments before `oldest`, or before the current segment if `oldest`
    /// is `None`.
    pub(super) fn take_segments_before(&mut self, oldest: Option<u32>) -> Vec<Arc<LogSegment>> {
        let oldest = oldest.unwrap_or(self.current.number);
        let kept = self.segments.split_off(&oldest);
        std::mem::replace(&mut self.segments, kept).into_values().collect()
    }

    pub(super) fn find_segment(&self, number: u32) -> Option<Arc<LogSegment>> {
        self.segments.get(&number).cloned()
    }

    pub(super) fn end_position(&self) -> LogPosition {
        pack_segment_and_offset(self.current.number, self.tail)
    }

    pub(super) fn segment_count_and_bytes(&self) -> (usize, u64) {
        let segments = self.segments.values().map(|segment| segment.size);
        let spares = self.spares.iter().map(|spare| spare.size);
        (self.segments.len(), segments.chain(spares).sum())
    }

    pub(super) fn free_bytes(&self) -> u64 {
        let spares = self.spares.iter().map(|spare| spare.size);
        self.free_bytes_in_current_segment() + spares.sum::<u64>()
    }

    pub(super) fn segment_size(&self) -> u64 {
        self.segment_size
    }
}

/// Returns how many bytes must stay free in a segment after a record of `kind`.
///
/// An entry must leave `METADATA_RESERVE_BYTES`, so that other records, such as a vote, still fit
/// on a full disk.
fn segment_tail_reserve_bytes(kind: LogRecordKind) -> u64 {
    if kind == LogRecordKind::Entry { METADATA_RESERVE_BYTES } else { 0 }
}

impl LogWriteBatch {
    /// Writes the batch. Syncs it if `sync` is set or the batch starts a new segment.
    ///
    /// `owner`, the cluster and member to which the log belongs, goes into the header of a new
    /// segment.
    pub(super) fn write(
        &mut self,
        files: &dyn LogFileSystem,
        owner: Option<RaftMemberIdentity>,
        sync: bool,
    ) -> io::Result<()> {
        // A new segment must be durable before it gets its final name, even if the caller wants no
        // sync.
        let sync = sync || self.has_new_segment();

        // Each segment is finished before the next is started, so that a new segment does not
        // appear while the end of the previous one could still be lost.
        for write in &mut self.writes {
            self.last_checksum = write.fill_checksums(self.last_checksum, self.durable_position)?;
            write.write_to_segment(owner)?;
            if sync {
                write.segment.disk.sync()?;
                self.durable_position = write.end_position();
            }
            write.rename_spare_to_segment(files)?;
        }
        Ok(())
    }

    pub(super) fn has_new_segment(&self) -> bool {
        self.writes.iter().any(SegmentWrite::starts_new_segment)
    }

    /// Zeroes the batch's first record header after a failed write, so that recovery does not
    /// replay the batch. Does nothing if the batch has no record in the existing segment. Errors
    /// are ignored.
    pub(super) fn zero_first_record_header(&self) {
        let Some(write) = self.writes.first() else {
            return;
        };
        // The first write is empty if the batch's first record did not fit in the existing segment.
        // That write is there just to sync the segment.
        let extends_existing_segment = !write.starts_new_segment() && !write.bytes.is_empty();
        if !extends_existing_segment {
            return;
        }

        let disk = &write.segment.disk;
        if disk.write(write.offset, &[0; record::HEADER_BYTES]).is_ok() {
            let _ = disk.sync();
        }
    }
}

impl SegmentWrite {
    fn starts_new_segment(&self) -> bool {
        self.spare_name.is_some()
    }

    fn end_position(&self) -> LogPosition {
        pack_segment_and_offset(self.segment.number, self.offset + self.bytes.len() as u64)
    }

    /// Writes the records, after the segment's header if the segment is new. Does not sync.
    fn write_to_segment(&self, owner: Option<RaftMemberIdentity>) -> io::Result<()> {
        if self.starts_new_segment() {
            self.segment.write_header(owner)?;
        }
        self.segment.disk.write(self.offset, &self.bytes)?;
        Ok(())
    }

    /// Gives a new segment its final name; does nothing for an existing segment. The segment must
    /// be synced first, so that recovery never sees a half-written segment.
    fn rename_spare_to_segment(&self, files: &dyn LogFileSystem) -> io::Result<()> {
        if let Some(spare_name) = &self.spare_name {
            files.rename(spare_name, &LogSegment::file_name(self.segment.number))?;
            // Syncing the directory makes the new name survive a power cut.
            files.sync()?;
        }
        Ok(())
    }

    /// Fills in the checksums of this write's records, chaining the first to `previous_checksum`.
    /// Returns the last checksum.
    fn fill_checksums(
        &mut self,
        mut previous_checksum: u64,
        durable: LogPosition,
    ) -> io::Result<u64> {
        let segment = &self.segment;
        let mut offset = self.offset;
        let mut rest = self.bytes.as_mut_slice();

        while !rest.is_empty() {
            // The seed ties the checksum to this segment and offset, so that leftovers from an
            // earlier use of the file do not pass as records.
            let seed = segment.checksum_seed(offset);
            let (checksum, len) = record::fill_header_and_checksum(
                rest,
                previous_checksum,
                durable,
                segment.number,
                seed,
            )
            .ok_or_else(|| io::Error::other("a record of the Raft log is cut short"))?;
            previous_checksum = checksum;
            offset += len as u64;
            rest = rest.get_mut(len..).unwrap_or_default();
        }
        Ok(previous_checksum)
    }
}
