//! Reads a range of keys in chunks, all of which show the same revision, whatever is written
//! between them.
//!
//! `netpipe kv serve` must not block writes while a client lists a million keys. So a `RangeScan`
//! reads until a budget is used up, and remembers where to resume.
//!
//! While the store stays at the revision being read, `current` is all that is needed. After a
//! write, the scan merges `current` and `history`, and keeps a position in each. A write between
//! two chunks moves a version from `current` to `history`, so the two positions must agree:
//!
//! - If `b` is not read yet, the `history` position must not be past `b`, or `b` would be missed.
//! - If `a` has been read, the `history` position must be past `a`, or `a` would be read twice.

use std::borrow::Cow;
use std::collections::HashSet;
use std::iter::Peekable;
use std::ops::Bound;

use crate::{KvError, KvResult, LeaseId, RangeRequest, RangeResponse, Revision};

use super::codec::{decode_history_key, escape_key_preserving_order, split_leading_i64};
use super::events::{ChangeLogRow, decode_version_metadata};
use super::key_span::KeySpan;
use super::layered_table::MergedRowIter;
use super::read::{MvccReader, RangeResponseBuilder, validate_range_request};
use super::tables::{MvccTables, StoreRevisions};

/// The cost of finding one row, as the number of bytes that could be copied in about that time.
pub(super) const ROW_LOOKUP_COST_BYTES: usize = 1024;

pub struct RangeScan<'a> {
    span: KeySpan<'a>,
    read_revision: Revision,
    /// The store's revision when the read began, which the response reports.
    header_revision: Revision,
    /// The key at which to resume in the `current` table, or `None` once that table is finished.
    resume_key: Option<Cow<'a, [u8]>>,
    /// The key at which to resume in the `history` table; empty means the start of the span.
    history_resume_key: Vec<u8>,
    builder: RangeResponseBuilder<'a>,
    done: bool,
}

impl MvccReader<'_> {
    pub fn begin_range_scan<'a>(&self, request: &'a RangeRequest) -> KvResult<RangeScan<'a>> {
        validate_range_request(request, self.revisions())?;
        Ok(RangeScan::new(request, self.revisions()))
    }
}

impl<'a> RangeScan<'a> {
    /// Starts a scan for a request that has passed [`validate_range_request`].
    pub(super) fn new(request: &'a RangeRequest, revisions: StoreRevisions) -> Self {
        // A request with revision 0 asks for the latest revision.
        let read_revision =
            if request.revision > 0 { request.revision } else { revisions.revision };
        Self {
            span: KeySpan::new(&request.key, &request.range_end),
            read_revision,
            header_revision: revisions.revision,
            resume_key: Some(Cow::Borrowed(&request.key)),
            history_resume_key: Vec::new(),
            builder: RangeResponseBuilder::new(request),
            done: false,
        }
    }

    /// Reads rows until `budget` is used up. Each row costs its copied bytes plus
    /// `ROW_LOOKUP_COST_BYTES`. Returns whether the range is complete.
    ///
    /// # Errors
    /// [`KvError::Compacted`] if the revision being read was compacted since the last chunk, or a
    /// storage failure.
    pub fn read_next_chunk(
        &mut self,
        reader: &MvccReader<'_>,
        budget: &mut usize,
    ) -> KvResult<bool> {
        // A compaction between two chunks may have discarded the old versions that the rest of the
        // scan needs.
        if !self.done && self.read_revision < reader.compacted_revision() {
            return Err(KvError::Compacted);
        }

        let expired_leases = reader.expired_lease_ids()?;
        self.read_chunk_from_tables(reader.tables(), reader.revision(), &expired_leases, budget)
    }

    /// Like [`RangeScan::read_next_chunk`], for `tables` at `current_revision`. Keys attached to
    /// `expired_leases` are treated as deleted.
    pub(super) fn read_chunk_from_tables(
        &mut self,
        tables: &MvccTables,
        current_revision: Revision,
        expired_leases: &HashSet<LeaseId>,
        budget: &mut usize,
    ) -> KvResult<bool> {
        if !self.done && *budget > 0 {
            // Compare the revisions anew for each chunk, because a write between two chunks turns
            // the revision being read into a past one.
            self.done = if self.read_revision < current_revision {
                self.scan_past_revision(tables, budget)?
            } else {
                self.scan_current_revision(tables, expired_leases, budget)?
            };
        }
        Ok(self.done)
    }

    /// Returns the response. Call this once the whole range is read.
    pub fn into_response(self) -> RangeResponse {
        self.builder.finish(self.header_revision)
    }

    /// Reads at the current revision. Returns whether the range is complete.
    fn scan_current_revision(
        &mut self,
        tables: &MvccTables,
        expired_leases: &HashSet<LeaseId>,
        budget: &mut usize,
    ) -> KvResult<bool> {
        // Usually no lease has expired, and then the row need not be decoded.
        let is_hidden = |row: &[u8]| -> KvResult<bool> {
            Ok(!expired_leases.is_empty()
                && expired_leases.contains(&decode_version_metadata(row)?.lease))
        };

        if let KeySpan::Point(key) = self.span {
            if let Some(row) = tables.current.get(key)?
                && !is_hidden(row.value())?
            {
                self.add_row_to_response(key, row.value(), budget)?;
            }
            return Ok(true);
        }

        let Some((_, end)) = self.span.bounds() else {
            return Ok(true);
        };
        let Some(from) = self.resume_key.take() else {
            return Ok(true);
        };
        for entry in tables.current.range((Bound::Included(&from), end))? {
            let (key, row) = entry?;
            if *budget == 0 {
                // If a write comes before the next chunk, that chunk reads `history` too, and must
                // skip the keys that have been read.
                self.history_resume_key = escape_key_preserving_order(key.value());
                self.set_resume_key(key.value());
                return Ok(false);
            }
            if !is_hidden(row.value())? {
                self.add_row_to_response(key.value(), row.value(), budget)?;
            }
        }
        Ok(true)
    }

    /// Reads at a revision before the current one. Returns whether the range is complete.
    fn scan_past_revision(&mut self, tables: &MvccTables, budget: &mut usize) -> KvResult<bool> {
        let Some((_, end)) = self.span.bounds() else {
            return Ok(true);
        };
        let mut history_rows = self.iter_history_rows_from_resume_key(tables)?.peekable();

        // Walk through `current`, and before each of its rows take the `history` rows that sort
        // earlier. That keeps the response in key order.
        if let Some(from) = self.resume_key.take() {
            for entry in tables.current.range((Bound::Included(&from), end))? {
                let (key, row) = entry?;
                let is_merged = self.add_older_versions_then_current_row(
                    tables,
                    &mut history_rows,
                    key.value(),
                    row.value(),
                    budget,
                )?;
                if !is_merged {
                    self.set_resume_key(key.value());
                    return Ok(false);
                }
            }
        }

        let until = None;
        self.scan_history_until(tables, &mut history_rows, until, budget)
    }

    fn iter_history_rows_from_resume_key<'t>(
        &mut self,
        tables: &'t MvccTables,
    ) -> KvResult<MergedRowIter<'t>> {
        let (span_start, span_end) = history_key_range(self.span);
        // `history_resume_key` starts out empty, which sorts before the requested range.
        if self.history_resume_key < span_start {
            self.history_resume_key = span_start;
        }

        let start = Bound::Included(self.history_resume_key.as_slice());
        let end = span_end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        tables.history.range((start, end))
    }

    /// Adds a row of `current` to the response, after the old versions of smaller keys. Skips a row
    /// that is newer than the revision being read. Returns false if the budget ran out first.
    fn add_older_versions_then_current_row(
        &mut self,
        tables: &MvccTables,
        history_rows: &mut Peekable<MergedRowIter<'_>>,
        key: &[u8],
        row: &[u8],
        budget: &mut usize,
    ) -> KvResult<bool> {
        if *budget == 0 {
            return Ok(false);
        }
        // The key was written after the revision being read. If it existed then, `history` supplies
        // that version.
        if decode_version_metadata(row)?.mod_revision > self.read_revision {
            *budget = budget.saturating_sub(ROW_LOOKUP_COST_BYTES);
            return Ok(true);
        }

        // This row was already current at the revision being read. Smaller keys that exist just in
        // `history` have to be added before it.
        let escaped_key = escape_key_preserving_order(key);
        let has_caught_up =
            self.scan_history_until(tables, history_rows, Some(&escaped_key), budget)?;
        if !has_caught_up {
            return Ok(false);
        }

        self.add_row_to_response(key, row, budget)?;
        // This key has been read, so skip its `history` rows from now on.
        self.history_resume_key = key_after_all_versions(escaped_key);
        Ok(true)
    }

    /// Adds the versions from `history` that were current at the revision being read, up to the
    /// history key `until`. Returns whether it got that far within the budget.
    fn scan_history_until(
        &mut self,
        tables: &MvccTables,
        history_rows: &mut Peekable<MergedRowIter<'_>>,
        until: Option<&[u8]>,
        budget: &mut usize,
    ) -> KvResult<bool> {
        let is_before_end = |history_key: &[u8]| until.is_none_or(|until| history_key < until);
        // Take the entries before `until`. Take an error entry too, so that the loop body returns
        // the error.
        while let Some(entry) = history_rows.next_if(|entry| match entry {
            Ok((history_key, _)) => is_before_end(history_key.value()),
            Err(_) => true,
        }) {
            let (history_key, row) = entry?;
            if *budget == 0 {
                // Save where to resume, but never move back: this row may be an older version of a
                // key that has been read.
                if history_key.value() > self.history_resume_key.as_slice() {
                    self.history_resume_key = history_key.value().to_vec();
                }
                return Ok(false);
            }

            match self.key_if_version_is_visible(history_key.value(), row.value())? {
                Some(key) => {
                    // A `history` row does not hold the value. It points to the change that ended
                    // the version, and that change keeps the previous version.
                    let ending_change =
                        tables.find_change_that_replaced_key_version(row.value())?;
                    let version = ChangeLogRow::decode(ending_change.value())?.previous_version;
                    self.add_row_to_response(&key, version, budget)?;
                }
                // A version that is skipped has still cost a lookup.
                None => *budget = budget.saturating_sub(ROW_LOOKUP_COST_BYTES),
            }
        }
        Ok(true)
    }

    /// Returns the key of a `history` row if that version was current at the revision being read.
    fn key_if_version_is_visible(
        &self,
        history_key: &[u8],
        row: &[u8],
    ) -> KvResult<Option<Vec<u8>>> {
        // A version is visible if it was written at or before the revision being read, and was
        // overwritten or deleted after it.
        let (ended_at, _) = split_leading_i64(row)?;
        if ended_at <= self.read_revision {
            return Ok(None);
        }
        let (key, written_at) = decode_history_key(history_key)?;
        Ok((written_at <= self.read_revision).then_some(key))
    }

    fn add_row_to_response(&mut self, key: &[u8], row: &[u8], budget: &mut usize) -> KvResult<()> {
        let copied = self.builder.add_row(key, row)?;
        *budget = budget.saturating_sub(ROW_LOOKUP_COST_BYTES + copied);
        Ok(())
    }

    fn set_resume_key(&mut self, key: &[u8]) {
        self.resume_key = Some(Cow::Owned(key.to_vec()));
    }
}

/// Returns the start and the exclusive end of the `history` keys of `span`. The end is `None` if the
/// span is unbounded.
fn history_key_range(span: KeySpan<'_>) -> (Vec<u8>, Option<Vec<u8>>) {
    let escape = escape_key_preserving_order;
    match span {
        KeySpan::Point(key) => (escape(key), Some(key_after_all_versions(escape(key)))),
        KeySpan::From(key) => (escape(key), None),
        KeySpan::Between(key, end) => (escape(key), Some(escape(end))),
    }
}

/// Returns the `history` table key that sorts just after all versions of a key. `escaped_key` is
/// that key in escaped form, which sorts just before its versions.
fn key_after_all_versions(mut escaped_key: Vec<u8>) -> Vec<u8> {
    // An escaped key ends with a terminator, so incrementing its last byte cannot overflow.
    if let Some(last) = escaped_key.last_mut() {
        *last += 1;
    }
    escaped_key
}
