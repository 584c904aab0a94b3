//! Builds the store's database from another store's history, for `netpipe kv snapshot restore`.
//!
//! Running a snapshot's puts and deletions as ordinary transactions would number them anew, but
//! clients rely on the revisions. So `HistoryImporter` writes the tables directly.

use redb::{ReadableTable as _, Table, WriteTransaction};

use crate::{KeyValue, KvResult, LeaseId, Revision};

use super::codec::{
    damaged_store_error, encode_change_log_key, encode_history_key, encode_lease_deadline_key,
    encode_lease_index_key, encode_lease_key, encode_mvcc_version,
};
use super::events::{ChangeLogRow, KvEvent, KvEventKind, decode_version_metadata};
use super::layered_table::{self, RedbByteSlice, redb_table_definition};
use super::lease::LeaseRow;
use super::tables::{
    CHANGES_TABLE, CURRENT_TABLE, HISTORY_TABLE, LEASES_TABLE, META_TABLE, REVISIONS_ROW_KEY,
    SYSTEM_TABLE, StoreRevisions,
};
use super::write::{CHANGE_KIND_DELETE, CHANGE_KIND_PUT};

/// Fills an empty database with a sequence of changes, such as those from
/// [`super::MvccReader::for_each_change`].
pub struct HistoryImporter<'t> {
    current: Table<'t, RedbByteSlice, RedbByteSlice>,
    history: Table<'t, RedbByteSlice, RedbByteSlice>,
    changes: Table<'t, RedbByteSlice, RedbByteSlice>,
    leases: Table<'t, RedbByteSlice, RedbByteSlice>,
    meta: Table<'t, RedbByteSlice, RedbByteSlice>,
    system: Table<'t, RedbByteSlice, RedbByteSlice>,
    compacted: Revision,
    /// The revision and index of the last change added.
    last_change: (Revision, u32),
    /// The approximate size of all rows in bytes.
    live_bytes: i64,
}

impl<'t> HistoryImporter<'t> {
    /// Starts an import. `compacted` is the revision of the source's last compaction, or 0.
    pub fn begin(txn: &'t WriteTransaction, compacted: Revision) -> KvResult<Self> {
        Ok(Self {
            current: txn.open_table(redb_table_definition(CURRENT_TABLE))?,
            history: txn.open_table(redb_table_definition(HISTORY_TABLE))?,
            changes: txn.open_table(redb_table_definition(CHANGES_TABLE))?,
            leases: txn.open_table(redb_table_definition(LEASES_TABLE))?,
            meta: txn.open_table(redb_table_definition(META_TABLE))?,
            system: txn.open_table(redb_table_definition(SYSTEM_TABLE))?,
            compacted,
            last_change: (0, 0),
            live_bytes: 0,
        })
    }

    /// Adds the next change; `sub` is its index within its revision. Changes must be added in
    /// order.
    pub fn add_change(&mut self, sub: u32, event: &KvEvent) -> KvResult<()> {
        let kv = &event.kv;
        let key = kv.key.as_slice();
        let revision = kv.mod_revision;
        if (revision, sub) <= self.last_change {
            return Err(damaged_store_error("its revisions are not in order"));
        }
        self.last_change = (revision, sub);

        let old_row = self.current.get(key)?.map(|row| row.value().to_vec());
        let (kind, new_row) = match event.kind {
            KvEventKind::Put => (CHANGE_KIND_PUT, Some(encode_mvcc_version(kv, &kv.value))),
            KvEventKind::Delete => (CHANGE_KIND_DELETE, None),
        };
        self.live_bytes +=
            layered_table::put_or_delete_row(&mut self.current, key, new_row.as_deref())?;

        let old_version = match &old_row {
            Some(row) => decode_version_metadata(row)?,
            None => KeyValue::default(),
        };
        self.move_key_to_lease(key, old_version.lease, kv.lease)?;

        // Changes from before the compacted revision leave no history.
        if revision < self.compacted {
            return Ok(());
        }
        let change =
            ChangeLogRow { kind, key, previous_version: old_row.as_deref().unwrap_or_default() };
        self.write_change_log_and_history_rows(
            &encode_change_log_key(revision, sub),
            &change,
            old_version.mod_revision,
        )
    }

    fn move_key_to_lease(&mut self, key: &[u8], from: LeaseId, to: LeaseId) -> KvResult<()> {
        if from != 0 {
            let index_key = encode_lease_index_key(from, key);
            self.live_bytes += delete_row(&mut self.leases, &index_key)?;
        }
        if to != 0 {
            let index_key = encode_lease_index_key(to, key);
            self.live_bytes += put_row(&mut self.leases, &index_key, EMPTY_ROW)?;
        }
        Ok(())
    }

    /// Writes a change to the `changes` table. If the change replaced a key version, also writes a
    /// `history` row that points from that version to the change. `replaced_revision` is that
    /// version's mod revision, or 0.
    fn write_change_log_and_history_rows(
        &mut self,
        change_key: &[u8],
        change: &ChangeLogRow<'_>,
        replaced_revision: Revision,
    ) -> KvResult<()> {
        let row = change.encode();
        self.live_bytes += put_row(&mut self.changes, change_key, &row)?;

        if replaced_revision > 0 {
            let history_key = encode_history_key(change.key, replaced_revision);
            self.live_bytes += put_row(&mut self.history, &history_key, change_key)?;
        }
        Ok(())
    }

    /// Adds a lease with the TTL `ttl`. Its stored deadline is computed from the time 0, as in a
    /// replicated store, where the Raft leader tracks the real deadline.
    pub fn add_lease(&mut self, id: LeaseId, ttl: i64) -> KvResult<()> {
        let lease = LeaseRow::starting_at(ttl, 0);
        let deadline_key = encode_lease_deadline_key(lease.deadline, id);
        self.live_bytes += put_row(&mut self.leases, &encode_lease_key(id), &lease.encode())?;
        self.live_bytes += put_row(&mut self.leases, &deadline_key, EMPTY_ROW)?;
        Ok(())
    }

    pub fn add_system_row(&mut self, key: &[u8], row: &[u8]) -> KvResult<()> {
        self.live_bytes += put_row(&mut self.system, key, row)?;
        Ok(())
    }

    /// Finishes the import at `revision`, or at the last change's revision or the compacted
    /// revision if that is later. Returns that revision, and the approximate size of the rows in
    /// bytes.
    pub fn finish(mut self, revision: Revision) -> KvResult<(Revision, u64)> {
        let (last_revision, _) = self.last_change;
        let meta = StoreRevisions {
            revision: revision.max(last_revision).max(self.compacted).max(1),
            compacted: self.compacted,
        };
        self.live_bytes += put_row(&mut self.meta, REVISIONS_ROW_KEY, &meta.encode())?;
        Ok((meta.revision, u64::try_from(self.live_bytes).unwrap_or(0)))
    }
}

/// The row of an index entry, whose key holds all its information.
const EMPTY_ROW: &[u8] = &[];

/// Writes a row, and returns by how many bytes the table grew.
fn put_row(
    table: &mut Table<'_, RedbByteSlice, RedbByteSlice>,
    key: &[u8],
    row: &[u8],
) -> KvResult<i64> {
    layered_table::put_or_delete_row(table, key, Some(row))
}

/// Deletes a row, and returns by how many bytes the table grew: zero or a negative number.
fn delete_row(table: &mut Table<'_, RedbByteSlice, RedbByteSlice>, key: &[u8]) -> KvResult<i64> {
    layered_table::put_or_delete_row(table, key, None)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use redb::{Database, ReadableDatabase as _, backends::InMemoryBackend};

    use super::HistoryImporter;
    use crate::state::{EventHistoryRequest, MvccReader, MvccTables, MvccWriter};
    use crate::{Op, Txn};

    /// Tests importing a revision that puts a key and deletes it again, and that is also the
    /// compacted revision.
    #[test]
    fn an_import_keeps_the_events_of_the_compacted_revision() {
        let mut tables = MvccTables::new(None);
        let mut writer = MvccWriter::begin_and_expire_leases(&mut tables, 0).unwrap();
        writer.txn(&Txn::unconditional([Op::put("k", "old")])).unwrap();
        let nested =
            [Op::put("k", "new"), Op::delete("k")].map(|op| Op::Txn(Txn::unconditional([op])));
        let revision = writer.txn(&Txn::unconditional(nested)).unwrap().revision;
        writer.txn(&Txn::unconditional([Op::put("other", "")])).unwrap();
        writer.compact(revision).unwrap();
        writer.finish();

        let builder = Database::builder();
        let db = builder.create_with_backend(InMemoryBackend::new()).unwrap();
        let txn = db.begin_write().unwrap();
        let mut import = HistoryImporter::begin(&txn, revision).unwrap();
        let reader = MvccReader::begin(&tables, 0).unwrap();
        reader.for_each_change(&mut |sub, event| import.add_change(sub, &event)).unwrap();
        import.finish(0).unwrap();
        txn.commit().unwrap();

        let copy = MvccTables::new(Some(&Arc::new(db.begin_read().unwrap())));
        let request = EventHistoryRequest {
            key: b"k".to_vec(),
            range_end: Vec::new(),
            start_revision: revision,
            prev_kv: true,
            limit: 64,
        };
        let responses = [&tables, &copy].map(|tables| {
            let reader = MvccReader::begin(tables, 0).unwrap();
            reader.read_events(&request).unwrap()
        });
        assert_eq!(responses[0].events.len(), 2);
        assert_eq!(responses[0], responses[1]);
    }
}
