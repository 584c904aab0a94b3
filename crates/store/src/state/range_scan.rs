//! Ranges, read a piece at a time: all of it as of one revision, whatever changes between the
//! pieces.

use std::borrow::Cow;
use std::collections::HashSet;
use std::iter::Peekable;
use std::ops::Bound;

use crate::{KvError, KvResult, LeaseId, RangeRequest, RangeResponse, Revision};

use super::codec::{
    decode_history_key, decode_mvcc_version, escape_key_preserving_order, split_leading_i64,
};
use super::events::ChangeLogRow;
use super::key_span::KeySpan;
use super::layered_table::MergedRowIter;
use super::read::{MvccReader, RangeResponseBuilder, validate_range_request};
use super::tables::{MvccTables, StoreRevisions};

/// How many bytes can be copied in about the time that it takes to find a row.
pub(super) const ROW_LOOKUP_COST_BYTES: usize = 1024;

/// A read of a range that is under way.
pub struct RangeScan<'a> {
    span: KeySpan<'a>,
    /// The revision that is read.
    at: Revision,
    /// The store's, when the read began.
    revision: Revision,
    /// Where `current` is to be read on; `None` at its end.
    key: Option<Cow<'a, [u8]>>,
    /// Where `history` is to be read on; empty: where the span begins in it. It is never ahead of
    /// `key`, for the next change may move the rows of `current` from there on to `history`.
    version: Vec<u8>,
    picked: RangeResponseBuilder<'a>,
    done: bool,
}

impl MvccReader<'_> {
    /// Begins to read a range.
    pub fn begin_range_scan<'a>(&self, request: &'a RangeRequest) -> KvResult<RangeScan<'a>> {
        validate_range_request(request, self.revisions())?;
        Ok(RangeScan::new(request, self.revisions()))
    }
}

impl<'a> RangeScan<'a> {
    /// A read that [`validate_range_request`] has passed.
    pub(super) fn new(request: &'a RangeRequest, meta: StoreRevisions) -> Self {
        let at = if request.revision > 0 {
            request.revision
        } else {
            meta.revision
        };
        Self {
            span: KeySpan::new(&request.key, &request.range_end),
            at,
            revision: meta.revision,
            key: Some(Cow::Borrowed(&request.key)),
            version: Vec::new(),
            picked: RangeResponseBuilder::new(request),
            done: false,
        }
    }

    /// Reads on for as long as `left`, in bytes copied, lasts; returns whether that was all.
    ///
    /// # Errors
    /// [`KvError::Compacted`]: what is left to be read is gone since the last piece; or a storage
    /// failure.
    pub fn read_next_chunk(&mut self, reader: &MvccReader<'_>, left: &mut usize) -> KvResult<bool> {
        if !self.done && self.at < reader.compacted_revision() {
            return Err(KvError::Compacted);
        }
        let hidden = reader.expired_lease_ids()?;
        self.read_chunk_from_tables(reader.tables(), reader.revision(), &hidden, left)
    }

    /// As [`RangeScan::read_next_chunk`], of tables at a revision; `hidden` are the leases whose keys are as good
    /// as deleted.
    pub(super) fn read_chunk_from_tables(
        &mut self,
        tables: &MvccTables,
        now: Revision,
        hidden: &HashSet<LeaseId>,
        left: &mut usize,
    ) -> KvResult<bool> {
        if !self.done && *left > 0 {
            self.done = if self.at < now {
                self.scan_past_revision(tables, left)?
            } else {
                self.scan_current_revision(tables, hidden, left)?
            };
        }
        Ok(self.done)
    }

    /// The answer, once all is read.
    pub fn into_response(self) -> RangeResponse {
        self.picked.finish(self.revision)
    }

    fn scan_current_revision(
        &mut self,
        tables: &MvccTables,
        hidden: &HashSet<LeaseId>,
        left: &mut usize,
    ) -> KvResult<bool> {
        // Most often no lease is, and then a row needs no look.
        let is_hidden = |row: &[u8]| -> KvResult<bool> {
            Ok(!hidden.is_empty() && hidden.contains(&decode_mvcc_version(&[], row, false)?.lease))
        };
        if let KeySpan::Point(key) = self.span {
            if let Some(row) = tables.current.get(key)?
                && !is_hidden(row.value())?
            {
                self.add_row_to_response(key, row.value(), left)?;
            }
            return Ok(true);
        }
        let (Some((_, end)), Some(from)) = (self.span.bounds(), self.key.take()) else {
            return Ok(true);
        };
        for entry in tables.current.range((Bound::Included(&from), end))? {
            let (key, row) = entry?;
            if *left == 0 {
                self.version = escape_key_preserving_order(key.value());
                return Ok(self.set_resume_key(key.value()));
            }
            if !is_hidden(row.value())? {
                self.add_row_to_response(key.value(), row.value(), left)?;
            }
        }
        Ok(true)
    }

    /// Reads below the current revision: a version is in `current` if it is the last one, else in
    /// `history`.
    fn scan_past_revision(&mut self, tables: &MvccTables, left: &mut usize) -> KvResult<bool> {
        let Some((_, end)) = self.span.bounds() else {
            return Ok(true);
        };
        let (first, last) = match self.span {
            KeySpan::Point(key) => (
                escape_key_preserving_order(key),
                Some(key_after_all_versions(escape_key_preserving_order(key))),
            ),
            KeySpan::From(key) => (escape_key_preserving_order(key), None),
            KeySpan::Between(key, end) => (
                escape_key_preserving_order(key),
                Some(escape_key_preserving_order(end)),
            ),
        };
        self.version = first.max(std::mem::take(&mut self.version));
        let first = Bound::Included(self.version.as_slice());
        let last = last.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut versions = tables.history.range((first, last))?.peekable();
        if let Some(from) = self.key.take() {
            for entry in tables.current.range((Bound::Included(&from), end))? {
                let (key, row) = entry?;
                let key = key.value();
                let row = row.value();
                if *left == 0 {
                    return Ok(self.set_resume_key(key));
                }
                if decode_mvcc_version(&[], row, false)?.mod_revision > self.at {
                    *left = left.saturating_sub(ROW_LOOKUP_COST_BYTES);
                    continue;
                }
                let place = escape_key_preserving_order(key);
                if !self.scan_history_until(tables, &mut versions, Some(&place), left)? {
                    return Ok(self.set_resume_key(key));
                }
                self.add_row_to_response(key, row, left)?;
                // A change before the next piece may move this very version there.
                self.version = key_after_all_versions(place);
            }
        }
        self.scan_history_until(tables, &mut versions, None, left)
    }

    /// Picks from `history` what was current at the revision read, up to a place; returns whether
    /// it came there.
    fn scan_history_until(
        &mut self,
        tables: &MvccTables,
        versions: &mut Peekable<MergedRowIter<'_>>,
        until: Option<&[u8]>,
        left: &mut usize,
    ) -> KvResult<bool> {
        while let Some(entry) = versions.next_if(|entry| match (entry, until) {
            (Ok((place, _)), Some(until)) => place.value() < until,
            _ => true,
        }) {
            let (place, row) = entry?;
            if *left == 0 {
                // It is behind if this is an older version of the key that was picked last.
                if place.value() > self.version.as_slice() {
                    self.version = place.value().to_vec();
                }
                return Ok(false);
            }
            let (ended, _) = split_leading_i64(row.value())?;
            if self.at < ended {
                let (key, begun) = decode_history_key(place.value())?;
                if begun <= self.at {
                    let end = tables.find_superseding_change(row.value())?;
                    self.add_row_to_response(
                        &key,
                        ChangeLogRow::decode(end.value())?.record,
                        left,
                    )?;
                    continue;
                }
            }
            *left = left.saturating_sub(ROW_LOOKUP_COST_BYTES);
        }
        Ok(true)
    }

    fn add_row_to_response(&mut self, key: &[u8], row: &[u8], left: &mut usize) -> KvResult<()> {
        let copied = self.picked.add_row(key, row)?;
        *left = left.saturating_sub(ROW_LOOKUP_COST_BYTES + copied);
        Ok(())
    }

    /// Has the next piece begin with a key of `current`; returns that there is more.
    fn set_resume_key(&mut self, key: &[u8]) -> bool {
        self.key = Some(Cow::Owned(key.to_vec()));
        false
    }
}

/// The place after all versions of a key in `history`, from that before them.
fn key_after_all_versions(mut place: Vec<u8>) -> Vec<u8> {
    if let Some(last) = place.last_mut() {
        *last += 1;
    }
    place
}
