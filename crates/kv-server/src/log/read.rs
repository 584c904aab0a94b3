//! Entries that are not in memory any more.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use openraft::entry::RaftEntry;

use super::entry_index::RecordLocation;
use super::files::LogFileSystem;
use super::record::{self, LogRecordKind};
use super::segment::{LogSegment, corrupt_log_error};
use super::{Entry, RaftLogInner};

/// As much is read at once.
const MAX_READ_BYTES: u32 = 256 << 10;

struct SegmentReadSpan {
    segment: Arc<LogSegment>,
    places: Vec<RecordLocation>,
}

impl RaftLogInner {
    /// Returns the entries of a range as far as there are any; with a limit of bytes only the
    /// first, but one at least.
    pub(super) fn read_entries(&self, range: &Range<u64>, limit: u64) -> io::Result<Vec<Entry>> {
        let (spans, mut cached, first) = {
            let state = self.lock_state();
            let (places, cached) = state.entries.lookup_range(range, limit);
            if places.is_empty() {
                return Ok(cached);
            }
            let first = state
                .entries
                .first_index()
                .unwrap_or_default()
                .max(range.start);
            (
                group_into_read_spans(&places, |number| state.appender.find_segment(number))?,
                cached,
                first,
            )
        };
        let mut entries = Vec::with_capacity(spans.iter().map(|span| span.places.len()).sum());
        for span in &spans {
            span.read_entries(&*self.files, &mut entries)?;
        }
        let whole = (first..)
            .zip(&entries)
            .all(|(index, entry)| entry.index() == index);
        if !whole {
            return Err(io::Error::other(
                "the entries of the Raft log are not consecutive",
            ));
        }
        entries.append(&mut cached);
        Ok(entries)
    }
}

/// Groups places that are near each other.
fn group_into_read_spans(
    places: &[RecordLocation],
    segment: impl Fn(u32) -> Option<Arc<LogSegment>>,
) -> io::Result<Vec<SegmentReadSpan>> {
    let near = |first: &RecordLocation, place: &RecordLocation| {
        place.segment == first.segment && place.offset - first.offset + place.len <= MAX_READ_BYTES
    };
    let mut spans: Vec<SegmentReadSpan> = Vec::new();
    for place in places {
        match spans.last_mut() {
            Some(span) if span.places.first().is_some_and(|first| near(first, place)) => {
                span.places.push(*place);
            }
            _ => spans.push(SegmentReadSpan {
                segment: segment(place.segment)
                    .ok_or_else(|| io::Error::other("a segment of the Raft log is missing"))?,
                places: vec![*place],
            }),
        }
    }
    Ok(spans)
}

impl SegmentReadSpan {
    fn read_entries(&self, files: &dyn LogFileSystem, entries: &mut Vec<Entry>) -> io::Result<()> {
        let (Some(first), Some(last)) = (self.places.first(), self.places.last()) else {
            return Ok(());
        };
        let len = last.offset - first.offset + last.len;
        let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        self.segment.disk.read(first.offset.into(), &mut bytes)?;
        for place in &self.places {
            let at = usize::try_from(place.offset - first.offset).map_err(io::Error::other)?;
            let seed = self.segment.checksum_seed(place.offset.into());
            let entry = bytes
                .get(at..)
                .and_then(|bytes| record::parse_and_verify_checksum(bytes, place.segment, seed))
                .filter(|record| record.kind == LogRecordKind::Entry)
                .and_then(|record| postcard::from_bytes(record.body).ok());
            entries.push(entry.ok_or_else(|| self.corrupt_entry_error(files, *place))?);
        }
        Ok(())
    }

    fn corrupt_entry_error(&self, files: &dyn LogFileSystem, place: RecordLocation) -> io::Error {
        let name = LogSegment::file_name(self.segment.number);
        let why = "an entry is damaged";
        io::Error::new(
            io::ErrorKind::InvalidData,
            corrupt_log_error(files, &name, place.offset.into(), why),
        )
    }
}
