//! Reads entries from the Raft log: the newest from the cache, and the others from the segments.
//!
//! A restart or a lagging member may need thousands of small records, so neighbours are loaded with
//! one read. The log's lock is released first, so that entries can be appended meanwhile.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use openraft::entry::RaftEntry;

use super::entry_index::RecordLocation;
use super::files::LogFileSystem;
use super::record::{self, LogRecordKind};
use super::segment::{LogSegment, corrupt_log_error};
use super::{Entry, RaftLogInner};

/// The maximum size of one read that covers several records.
const MAX_READ_BYTES: u32 = 256 << 10;

/// Nearby records of one segment, which are loaded with one read.
struct SegmentReadSpan {
    segment: Arc<LogSegment>,
    locations: Vec<RecordLocation>,
}

impl RaftLogInner {
    /// Returns the existing entries in `range`, cut to `limit` bytes but at least one entry.
    pub(super) fn read_entries(&self, range: &Range<u64>, limit: u64) -> io::Result<Vec<Entry>> {
        let state = self.lock_state();
        let (locations, mut cached) = state.entries.find_cached_and_on_disk_entries(range, limit);
        if locations.is_empty() {
            return Ok(cached);
        }
        let first_index = range.start.max(state.entries.first_index().unwrap_or_default());
        let spans = group_records_into_disk_reads(&locations, |number| {
            state.appender.find_segment(number)
        })?;
        drop(state);

        let mut entries = Vec::with_capacity(spans.iter().map(|span| span.locations.len()).sum());
        for span in &spans {
            span.read_span_entries_from_disk(&*self.files, &mut entries)?;
        }

        // A valid checksum does not show that a record is the entry that was asked for, so check
        // the indexes too.
        let is_consecutive =
            (first_index..).zip(&entries).all(|(index, entry)| entry.index() == index);
        if !is_consecutive {
            return Err(io::Error::other("the entries of the Raft log are not consecutive"));
        }

        entries.append(&mut cached);
        Ok(entries)
    }
}

fn group_records_into_disk_reads(
    locations: &[RecordLocation],
    find_segment: impl Fn(u32) -> Option<Arc<LogSegment>>,
) -> io::Result<Vec<SegmentReadSpan>> {
    let mut spans: Vec<SegmentReadSpan> = Vec::new();
    for location in locations {
        if let Some(span) = spans.last_mut()
            && span.can_read_span_include_record(*location)
        {
            span.locations.push(*location);
            continue;
        }

        let segment = find_segment(location.segment)
            .ok_or_else(|| io::Error::other("a segment of the Raft log is missing"))?;
        spans.push(SegmentReadSpan { segment, locations: vec![*location] });
    }
    Ok(spans)
}

fn byte_len_from_first_to_last_record(first: RecordLocation, last: RecordLocation) -> u32 {
    last.offset - first.offset + last.len
}

impl SegmentReadSpan {
    fn can_read_span_include_record(&self, location: RecordLocation) -> bool {
        self.locations.first().is_some_and(|first| {
            location.segment == first.segment
                && byte_len_from_first_to_last_record(*first, location) <= MAX_READ_BYTES
        })
    }

    fn read_span_entries_from_disk(
        &self,
        files: &dyn LogFileSystem,
        entries: &mut Vec<Entry>,
    ) -> io::Result<()> {
        let (Some(first), Some(last)) = (self.locations.first(), self.locations.last()) else {
            return Ok(());
        };

        let len = byte_len_from_first_to_last_record(*first, *last);
        let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        self.segment.disk.read(first.offset.into(), &mut bytes)?;

        for location in &self.locations {
            let offset_in_span =
                usize::try_from(location.offset - first.offset).map_err(io::Error::other)?;
            let record_bytes = bytes.get(offset_in_span..).unwrap_or_default();
            let entry = self.decode_entry(record_bytes, *location);
            entries.push(entry.ok_or_else(|| self.corrupt_entry_error(files, *location))?);
        }
        Ok(())
    }

    /// Decodes the entry at the start of `bytes`, which were read from `location`. Returns `None`
    /// if it is damaged.
    fn decode_entry(&self, bytes: &[u8], location: RecordLocation) -> Option<Entry> {
        let seed = self.segment.checksum_seed(location.offset.into());
        let record = record::parse_and_verify_checksum(bytes, location.segment, seed)?;
        if record.kind != LogRecordKind::Entry {
            return None;
        }
        postcard::from_bytes(record.body).ok()
    }

    fn corrupt_entry_error(
        &self,
        files: &dyn LogFileSystem,
        location: RecordLocation,
    ) -> io::Error {
        let name = LogSegment::file_name(self.segment.number);
        let reason = "an entry is damaged";
        io::Error::new(
            io::ErrorKind::InvalidData,
            corrupt_log_error(files, &name, location.offset.into(), reason),
        )
    }
}
