//! The data to write, and its places: the segments, one after the other.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::entry_index::RecordLocation;
use super::files::LogFileSystem;
use super::record::{self, LogRecordKind, pack_segment_and_offset};
use super::segment::{FIRST_RECORD_OFFSET, LogSegment, PreallocatedSegment};
use super::{ClusterAndMemberId, LogMetadata};

/// The end of a segment is kept for records that are no entries: a full disk takes no entries any
/// more, but still a vote, and the purge that makes room.
const METADATA_RESERVE_BYTES: u64 = 1024;
/// The most that the record takes that begins a segment.
const MAX_METADATA_RECORD_BYTES: u64 = 256;

/// Bytes that belong behind each other in one segment.
#[derive(Debug)]
struct SegmentWrite {
    segment: Arc<LogSegment>,
    offset: u64,
    bytes: Vec<u8>,
    /// The name of the file if it is not a segment yet.
    spare: Option<String>,
}

/// Queues records for the end of the log, the only place that is written.
#[derive(Debug)]
pub(super) struct Appender {
    segments: BTreeMap<u32, Arc<LogSegment>>,
    current: Arc<LogSegment>,
    /// Where the next record goes in the current one.
    tail: u64,
    pub(super) spares: Vec<PreallocatedSegment>,
    queue: Vec<SegmentWrite>,
    /// The sum of the last record that is.
    chain: u64,
    /// The position up to which all is on the disk.
    pub(super) durable: u64,
    /// The position up to which all is written.
    pub(super) written: u64,
    size: u64,
}

/// The data written and synced in one go.
#[derive(Debug)]
pub(super) struct LogWriteBatch {
    pieces: Vec<SegmentWrite>,
    chain: u64,
    durable: u64,
    end: u64,
}

impl Appender {
    /// Continues the last segment at an offset, behind a record with the given checksum.
    pub(super) fn new(
        segments: BTreeMap<u32, Arc<LogSegment>>,
        current: Arc<LogSegment>,
        tail: u64,
        chain: u64,
        size: u64,
    ) -> Self {
        let end = pack_segment_and_offset(current.number, tail);
        Self {
            segments,
            current,
            tail,
            spares: Vec::new(),
            queue: Vec::new(),
            chain,
            durable: end,
            written: end,
            size,
        }
    }

    /// Returns the size of the spare that is missing to take records of these lengths; `None` if
    /// there is room for all of them.
    pub(super) fn needed_preallocation_size(
        &self,
        kind: LogRecordKind,
        lens: impl IntoIterator<Item = usize>,
    ) -> Option<u64> {
        let mut room = self.current.size.saturating_sub(self.tail);
        let mut spares: Vec<u64> = self.spares.iter().map(|spare| spare.size).collect();
        for len in lens {
            let len = len as u64 + segment_tail_reserve_bytes(kind);
            if room < len {
                let fits =
                    |size: &u64| FIRST_RECORD_OFFSET + MAX_METADATA_RECORD_BYTES + len <= *size;
                let Some(at) = spares.iter().position(fits) else {
                    return Some(
                        self.size
                            .max(FIRST_RECORD_OFFSET + MAX_METADATA_RECORD_BYTES + len),
                    );
                };
                room = spares.remove(at) - FIRST_RECORD_OFFSET - MAX_METADATA_RECORD_BYTES;
            }
            room -= len - segment_tail_reserve_bytes(kind);
        }
        None
    }

    /// Puts a record at the end, for which there must be room; returns where. A segment that is
    /// begun for it begins with what is known.
    pub(super) fn queue_record(
        &mut self,
        kind: LogRecordKind,
        bytes: &[u8],
        known: &LogMetadata,
    ) -> io::Result<RecordLocation> {
        let len = bytes.len() as u64 + segment_tail_reserve_bytes(kind);
        if self.current.size.saturating_sub(self.tail) < len {
            self.start_next_segment(len, known)?;
        }
        let offset = self.tail;
        self.ensure_write_buffer().extend_from_slice(bytes);
        self.tail += bytes.len() as u64;
        Ok(RecordLocation {
            segment: self.current.number,
            offset: u32::try_from(offset).map_err(io::Error::other)?,
            len: u32::try_from(bytes.len()).map_err(io::Error::other)?,
        })
    }

    /// The bytes to which those are added that come next.
    fn ensure_write_buffer(&mut self) -> &mut Vec<u8> {
        let number = self.current.number;
        if self
            .queue
            .last()
            .is_none_or(|piece| piece.segment.number != number)
        {
            self.queue.push(SegmentWrite {
                segment: self.current.clone(),
                offset: self.tail,
                bytes: Vec::new(),
                spare: None,
            });
        }
        let last = self.queue.len() - 1;
        &mut self.queue[last].bytes
    }

    /// Goes on in a spare that has room for a record of a length.
    fn start_next_segment(&mut self, len: u64, known: &LogMetadata) -> io::Result<()> {
        let fits = |spare: &PreallocatedSegment| {
            FIRST_RECORD_OFFSET + MAX_METADATA_RECORD_BYTES + len <= spare.size
        };
        let at = self.spares.iter().position(fits);
        let at = at.ok_or(io::ErrorKind::StorageFull)?;
        // Sync the rest of the old segment before anything follows it.
        self.ensure_write_buffer();
        let spare = self.spares.remove(at);
        let name = spare.name.clone();
        let segment = Arc::new(LogSegment::from_preallocated(
            spare,
            self.current.number + 1,
        ));
        let bytes = record::encode_without_checksum(LogRecordKind::Known, &known.with_new_salt())?;
        self.tail = FIRST_RECORD_OFFSET + bytes.len() as u64;
        self.segments.insert(segment.number, segment.clone());
        self.current = segment.clone();
        self.queue.push(SegmentWrite {
            segment,
            offset: FIRST_RECORD_OFFSET,
            bytes,
            spare: Some(name),
        });
        Ok(())
    }

    /// Whether another spare should be made, before it is missing.
    pub(super) fn needs_preallocation(&self) -> bool {
        self.spares.is_empty() && self.tail > self.current.size / 2
    }

    /// Whether a segment begins in what is to be written: that takes three syncs.
    pub(super) fn has_queued_new_segment(&self) -> bool {
        self.queue.iter().any(|piece| piece.spare.is_some())
    }

    pub(super) fn take_batch(&mut self) -> LogWriteBatch {
        LogWriteBatch {
            pieces: std::mem::take(&mut self.queue),
            chain: self.chain,
            durable: self.durable,
            end: pack_segment_and_offset(self.current.number, self.tail),
        }
    }

    /// Takes note that a batch is written, and whether it was synced.
    pub(super) fn mark_written(&mut self, batch: &LogWriteBatch, synced: bool) {
        self.chain = batch.chain;
        self.written = batch.end;
        if synced {
            self.durable = batch.end;
        }
    }

    /// Takes the segments before the oldest one that is needed.
    pub(super) fn take_segments_before(&mut self, oldest: Option<u32>) -> Vec<Arc<LogSegment>> {
        let oldest = oldest.unwrap_or(self.current.number);
        let kept = self.segments.split_off(&oldest);
        std::mem::replace(&mut self.segments, kept)
            .into_values()
            .collect()
    }

    pub(super) fn find_segment(&self, number: u32) -> Option<Arc<LogSegment>> {
        self.segments.get(&number).cloned()
    }

    /// Where the next record goes.
    pub(super) fn end_position(&self) -> u64 {
        pack_segment_and_offset(self.current.number, self.tail)
    }

    /// How many segments there are, and how many bytes they and the spares take.
    pub(super) fn segment_count_and_bytes(&self) -> (usize, u64) {
        let segments = self.segments.values().map(|segment| segment.size);
        let spares = self.spares.iter().map(|spare| spare.size);
        (self.segments.len(), segments.chain(spares).sum())
    }

    /// How many bytes fit into the segments that there are.
    pub(super) fn free_bytes(&self) -> u64 {
        let spares = self.spares.iter().map(|spare| spare.size);
        self.current.size.saturating_sub(self.tail) + spares.sum::<u64>()
    }

    pub(super) fn segment_size(&self) -> u64 {
        self.size
    }
}

fn segment_tail_reserve_bytes(kind: LogRecordKind) -> u64 {
    if kind == LogRecordKind::Entry {
        METADATA_RESERVE_BYTES
    } else {
        0
    }
}

impl LogWriteBatch {
    /// Writes it; synced if `sync`, or if a segment begins in it.
    pub(super) fn write(
        &mut self,
        files: &dyn LogFileSystem,
        owner: Option<ClusterAndMemberId>,
        sync: bool,
    ) -> io::Result<()> {
        let sync = sync || self.has_new_segment();
        for piece in &mut self.pieces {
            self.chain = piece.fill_checksums(self.chain, self.durable)?;
            let segment = &piece.segment;
            if piece.spare.is_some() {
                segment.write_header(owner)?;
            }
            segment.disk.write(piece.offset, &piece.bytes)?;
            if sync {
                segment.disk.sync()?;
                self.durable = pack_segment_and_offset(
                    segment.number,
                    piece.offset + piece.bytes.len() as u64,
                );
            }
            if let Some(spare) = &piece.spare {
                files.rename(spare, &LogSegment::file_name(segment.number))?;
                files.sync()?;
            }
        }
        Ok(())
    }

    /// Whether it can be written and not synced: no segment begins in it.
    pub(super) fn has_new_segment(&self) -> bool {
        self.pieces.iter().any(|piece| piece.spare.is_some())
    }

    /// Has nobody find what may have been written of it, as far as the disk lets it.
    pub(super) fn zero_first_record_header(&self) {
        let begun = |piece: &&SegmentWrite| piece.spare.is_none() && !piece.bytes.is_empty();
        if let Some(piece) = self.pieces.first().filter(begun) {
            let wiped = piece
                .segment
                .disk
                .write(piece.offset, &[0; record::HEADER_BYTES]);
            if wiped.is_ok() {
                let _ = piece.segment.disk.sync();
            }
        }
    }
}

impl SegmentWrite {
    /// Fills in the checksums of its records, chained to `chain`; returns the last one.
    fn fill_checksums(&mut self, mut chain: u64, durable: u64) -> io::Result<u64> {
        let segment = &self.segment;
        let mut offset = self.offset;
        let mut rest = self.bytes.as_mut_slice();
        while !rest.is_empty() {
            let seed = segment.checksum_seed(offset);
            let (sum, len) =
                record::fill_header_and_checksum(rest, chain, durable, segment.number, seed)
                    .ok_or_else(|| io::Error::other("a record of the Raft log is cut short"))?;
            (chain, offset) = (sum, offset + len as u64);
            rest = rest.get_mut(len..).unwrap_or_default();
        }
        Ok(chain)
    }
}
