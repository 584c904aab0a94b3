//! The events that a watch reports, and how past events are read from the store's tables.
//!
//! The module `tables` describes the tables that are involved.

use std::ops::Bound;

use crate::{KeyValue, KvError, KvResult, Revision};

use super::codec::{
    damaged_store_error, decode_mvcc_version, encode_change_log_key, encode_history_key,
    split_leading_i64,
};
use super::key_span::KeySpan;
use super::range_scan::ROW_LOOKUP_COST_BYTES;
use super::read::MvccReader;
use super::write::{CHANGE_KIND_DELETE, CHANGE_KIND_PUT};

/// The type of an event (etcd: `mvccpb.Event.EventType`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KvEventKind {
    Put,
    Delete,
}

/// A put or deletion of one key (etcd: `mvccpb.Event`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KvEvent {
    pub kind: KvEventKind,
    /// The key's new version. For a deletion, only the key and the mod revision are set.
    pub kv: KeyValue,
    /// The key's previous version; `None` if it had none, it was compacted, or it was not
    /// requested.
    pub prev_kv: Option<KeyValue>,
}

impl KvEvent {
    pub fn new_put(kv: KeyValue, prev_kv: Option<KeyValue>) -> Self {
        Self { kind: KvEventKind::Put, kv, prev_kv }
    }

    pub fn new_delete(key: Vec<u8>, revision: Revision, prev_kv: Option<KeyValue>) -> Self {
        let kv = KeyValue { key, mod_revision: revision, ..KeyValue::default() };
        Self { kind: KvEventKind::Delete, kv, prev_kv }
    }

    pub fn is_in_range(&self, key: &[u8], range_end: &[u8]) -> bool {
        KeySpan::new(key, range_end).contains(&self.kv.key)
    }
}

/// A row of the `changes` table: one put or deletion.
pub(super) struct ChangeLogRow<'a> {
    /// `CHANGE_KIND_PUT` or `CHANGE_KIND_DELETE`.
    pub(super) kind: u8,
    pub(super) key: &'a [u8],
    /// The version that this change replaced, encoded as in the `current` table; empty if there was
    /// none.
    pub(super) previous_version: &'a [u8],
}

impl<'a> ChangeLogRow<'a> {
    pub(super) fn encode(&self) -> Vec<u8> {
        const KIND_AND_KEY_LEN_BYTES: usize = 5;
        let mut row = Vec::with_capacity(
            KIND_AND_KEY_LEN_BYTES + self.key.len() + self.previous_version.len(),
        );
        row.push(self.kind);
        // The request size limit keeps keys far below `u32::MAX`.
        let key_len = u32::try_from(self.key.len()).unwrap_or(u32::MAX);
        row.extend_from_slice(&key_len.to_be_bytes());
        row.extend_from_slice(self.key);
        row.extend_from_slice(self.previous_version);
        row
    }

    /// Returns the mod revision of the version that this change replaced, or 0 if there was none.
    pub(super) fn previous_mod_revision(&self) -> KvResult<Revision> {
        if self.previous_version.is_empty() {
            return Ok(0);
        }
        Ok(decode_version_metadata(self.previous_version)?.mod_revision)
    }

    pub(super) fn decode(row: &'a [u8]) -> KvResult<Self> {
        let too_short = || damaged_store_error("a row is too short");
        let (&kind, rest) = row.split_first().ok_or_else(too_short)?;
        let (key_len, rest) = rest.split_first_chunk().ok_or_else(too_short)?;
        let key_len = u32::from_be_bytes(*key_len) as usize;
        let (key, record) = rest.split_at_checked(key_len).ok_or_else(too_short)?;
        Ok(Self { kind, key, previous_version: record })
    }
}

#[derive(Debug, Clone)]
pub struct EventHistoryRequest {
    pub key: Vec<u8>,
    pub range_end: Vec<u8>,
    pub start_revision: Revision,
    pub prev_kv: bool,
    /// The approximate maximum number of changes to scan, matching or not, which bounds the call's
    /// duration. A change counts once more for each KiB of its row, which includes the value that
    /// it replaced. The events of one revision are never split.
    pub limit: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EventHistoryResponse {
    /// The events, in the order in which they happened.
    pub events: Vec<KvEvent>,
    /// The first revision that was not scanned, from which the next request should continue.
    pub next_revision: Revision,
    /// The store's current revision. `next_revision` is greater once all events have been read.
    pub revision: Revision,
}

pub(super) fn decode_full_version(key: &[u8], row: &[u8]) -> KvResult<KeyValue> {
    let with_value = true;
    decode_mvcc_version(key, row, with_value)
}

/// Decodes only `create_revision`, `mod_revision`, `version` and `lease`. The result's key and
/// value are empty.
pub(super) fn decode_version_metadata(row: &[u8]) -> KvResult<KeyValue> {
    let no_key = [];
    let with_value = false;
    decode_mvcc_version(&no_key, row, with_value)
}

fn scan_budget_cost_of_row(row: &[u8]) -> usize {
    1 + row.len() / ROW_LOOKUP_COST_BYTES
}

impl MvccReader<'_> {
    /// Returns a batch of the events from the request's start revision on.
    ///
    /// # Errors
    /// Fails with [`KvError::Compacted`] if the start revision is below
    /// [`MvccReader::compacted_revision`], and on a storage failure.
    pub fn read_events(&self, request: &EventHistoryRequest) -> KvResult<EventHistoryResponse> {
        if request.start_revision < self.compacted_revision() {
            return Err(KvError::Compacted);
        }

        let span = KeySpan::new(&request.key, &request.range_end);
        let start = encode_change_log_key(request.start_revision.max(0), 0);
        let bounds = (Bound::Included(start.as_slice()), Bound::Unbounded);
        let mut events = Vec::new();
        let mut first_unscanned_revision = None;
        let mut last_revision = 0;
        let mut cost = 0;

        for entry in self.tables().changes.range(bounds)? {
            let (change_key, row) = entry?;
            let (revision, _) = split_leading_i64(change_key.value())?;
            let starts_revision = revision != last_revision;
            // Stop once enough work has been done, but never within a revision, whose events belong
            // together.
            if starts_revision && cost >= request.limit {
                first_unscanned_revision = Some(revision);
                break;
            }
            last_revision = revision;
            cost += scan_budget_cost_of_row(row.value());

            let change = ChangeLogRow::decode(row.value())?;
            if span.contains(change.key) {
                events.push(self.change_to_event(&change, revision, request.prev_kv)?);
            }
        }

        let first_future_revision = request.start_revision.max(self.revision() + 1);
        Ok(EventHistoryResponse {
            events,
            next_revision: first_unscanned_revision.unwrap_or(first_future_revision),
            revision: self.revision(),
        })
    }

    pub(super) fn change_to_event(
        &self,
        change: &ChangeLogRow<'_>,
        revision: Revision,
        with_prev_kv: bool,
    ) -> KvResult<KvEvent> {
        // An event at exactly the compacted revision gets no `prev_kv`, because the version that it
        // replaced counts as compacted.
        let has_previous =
            !change.previous_version.is_empty() && revision > self.compacted_revision();
        let prev_kv = if with_prev_kv && has_previous {
            Some(decode_full_version(change.key, change.previous_version)?)
        } else {
            None
        };

        match change.kind {
            CHANGE_KIND_PUT => {
                // A change stores the value that it replaced, not the new one. The new value is in
                // `current`, or in the later change that replaced it.
                let kv = self.find_key_version(change.key, revision)?;
                let kv = kv.ok_or_else(|| damaged_store_error("a version of a key is missing"))?;
                Ok(KvEvent::new_put(kv, prev_kv))
            }
            CHANGE_KIND_DELETE => Ok(KvEvent::new_delete(change.key.to_vec(), revision, prev_kv)),
            _ => Err(damaged_store_error("a change is neither a put nor a delete")),
        }
    }

    /// Returns the version of `key` that was written at exactly `revision`, if it still exists.
    pub(super) fn find_key_version(
        &self,
        key: &[u8],
        revision: Revision,
    ) -> KvResult<Option<KeyValue>> {
        // Check the revision first, to avoid copying a value that is not needed.
        if let Some(row) = self.tables().current.get(key)?
            && decode_version_metadata(row.value())?.mod_revision == revision
        {
            return decode_full_version(key, row.value()).map(Some);
        }

        // The version is not the key's current one. Its `history` row points to the change that
        // replaced it, and that change's row stores the version.
        let history_key = encode_history_key(key, revision);
        let Some(superseded_by) = self.tables().history.get(&history_key)? else {
            return Ok(None);
        };
        let row = self.tables().find_change_that_replaced_key_version(superseded_by.value())?;
        let change = ChangeLogRow::decode(row.value())?;
        decode_full_version(key, change.previous_version).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::EventHistoryRequest;
    use crate::state::{MvccReader, MvccTables, MvccWriter};
    use crate::{Op, Txn};

    #[test]
    fn changes_that_replaced_long_values_use_up_the_limit_faster() {
        let mut tables = MvccTables::new(None);
        let mut writer = MvccWriter::begin_and_expire_leases(&mut tables, 0).unwrap();
        for _ in 0..20 {
            let long_put = Op::put("long", vec![b'x'; 100 << 10]);
            writer.txn(&Txn::unconditional([long_put])).unwrap();
        }
        writer.finish();

        let reader = MvccReader::begin(&tables, 0).unwrap();
        let mut request = EventHistoryRequest {
            key: b"other".to_vec(),
            range_end: Vec::new(),
            start_revision: 1,
            prev_kv: false,
            limit: 64,
        };

        let mut requests = 0;
        while request.start_revision <= reader.revision() {
            request.start_revision = reader.read_events(&request).unwrap().next_revision;
            requests += 1;
        }
        // The first put replaced no value, so it shares a request with the second.
        assert_eq!(requests, 19);
    }
}
