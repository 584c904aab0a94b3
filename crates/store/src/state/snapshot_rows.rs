//! Copies the whole key-value store, by exporting all its rows and importing them into a new
//! database.
//!
//! The rows are copied as they are, table by table, so keys keep their revisions and history. A
//! `SnapshotCursor` lets an export proceed in chunks, because a store may not fit into memory.

use std::ops::Bound;

use redb::{CursorError, ReadTransaction, ReadableTable as _, Table, TableError, WriteTransaction};

use crate::{KvError, KvResult};

use super::UnixMillis;
use super::codec::{
    damaged_store_error, encode_change_log_key, encode_lease_deadline_key, split_leading_i64,
};
use super::layered_table::{redb_table_definition, stored_row_size};
use super::lease::LeaseRow;
use super::tables::{
    CHANGES_TABLE, HISTORY_TABLE, LEASES_TABLE, META_TABLE, MvccTables, REVISIONS_ROW_KEY,
    TABLE_NAMES,
};

/// The maximum size of a key or a row: twice the largest request size that a cluster can be
/// configured to accept.
const MAX_KEY_OR_ROW_BYTES: usize = 32 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotRow {
    /// The table's index in `TABLE_NAMES`.
    pub table: u8,
    pub key: Vec<u8>,
    /// The value stored under `key`.
    pub row: Vec<u8>,
}

#[derive(Debug, Clone, Default)]
pub struct SnapshotCursor {
    /// The index in `TABLE_NAMES` of the table being exported.
    table: usize,
    /// The last key exported from the current table; `None` to start at its first key.
    after: Option<Vec<u8>>,
    pub rows: u64,
}

/// Appends the next rows to `out` until it holds `min_bytes`, and returns whether more rows may
/// follow. Two members produce the same rows if they have the same state and have purged the same
/// compacted rows.
pub fn encode_next_rows(
    txn: &ReadTransaction,
    cursor: &mut SnapshotCursor,
    min_bytes: usize,
    out: &mut Vec<u8>,
) -> KvResult<bool> {
    while let Some(name) = TABLE_NAMES.get(cursor.table) {
        let table = match txn.open_table(redb_table_definition(name)) {
            Ok(table) => table,
            // redb creates a table at its first write, so a table that was never used is missing.
            Err(TableError::TableDoesNotExist(_)) => {
                cursor.table += 1;
                cursor.after = None;
                continue;
            }
            Err(error) => return Err(error.into()),
        };

        // Resume after the last key that was exported from this table. `take` clears the position,
        // so the next table starts at its first key.
        let after = cursor.after.take();
        let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        for entry in table.range((from, Bound::Unbounded))? {
            let (key, value) = entry?;
            let key = key.value();
            let value = value.value();
            if is_meta_row_excluded_from_snapshot(name, key) {
                continue;
            }

            encode_row(out, cursor.table, key, value)?;
            cursor.rows += 1;
            if out.len() >= min_bytes {
                cursor.after = Some(key.to_vec());
                return Ok(true);
            }
        }
        cursor.table += 1;
    }
    Ok(false)
}

/// Appends a row as: table index (1 byte), key length and value length (4 bytes each, big-endian),
/// key, value.
fn encode_row(out: &mut Vec<u8>, table_index: usize, key: &[u8], value: &[u8]) -> KvResult<()> {
    let len = |bytes: &[u8]| {
        u32::try_from(bytes.len()).map_err(|_| damaged_store_error("a row is too long"))
    };
    out.push(u8::try_from(table_index).unwrap_or(u8::MAX));
    out.extend_from_slice(&len(key)?.to_be_bytes());
    out.extend_from_slice(&len(value)?.to_be_bytes());
    out.extend_from_slice(key);
    out.extend_from_slice(value);
    Ok(())
}

impl SnapshotRow {
    /// Decodes one row from the front of `bytes`, as written by [`encode_next_rows`], and advances
    /// `bytes` past it.
    pub fn decode_next(bytes: &mut &[u8]) -> KvResult<Self> {
        let damaged_error = || damaged_store_error("a row of a snapshot is damaged");
        let (&table, rest) = bytes.split_first().ok_or_else(damaged_error)?;
        let (key_len, rest) = rest.split_first_chunk().ok_or_else(damaged_error)?;
        let (row_len, rest) = rest.split_first_chunk().ok_or_else(damaged_error)?;
        let [key_len, row_len] = [key_len, row_len].map(|len| u32::from_be_bytes(*len) as usize);
        if usize::from(table) >= TABLE_NAMES.len()
            || key_len > MAX_KEY_OR_ROW_BYTES
            || row_len > MAX_KEY_OR_ROW_BYTES
        {
            return Err(damaged_error());
        }

        let (key, rest) = rest.split_at_checked(key_len).ok_or_else(damaged_error)?;
        let (row, rest) = rest.split_at_checked(row_len).ok_or_else(damaged_error)?;
        *bytes = rest;
        Ok(Self { table, key: key.to_vec(), row: row.to_vec() })
    }
}

/// Writes rows into a new database, in one call or several. Returns roughly how many bytes they
/// take.
pub fn import_rows_into_empty_db(
    txn: &WriteTransaction,
    rows: impl Iterator<Item = KvResult<SnapshotRow>>,
) -> KvResult<u64> {
    let mut total_bytes = 0_u64;
    let mut rows = rows.peekable();
    // Insert each run of consecutive rows that belong to one table, so that the table is opened
    // once for the run.
    while let Some(first_row) = rows.next().transpose()? {
        let table_index = first_row.table;
        let name = TABLE_NAMES.get(usize::from(table_index)).copied();
        let name = name.ok_or_else(|| {
            KvError::from_storage_error(crate::damaged_store_error("a table is unknown"))
        })?;

        let mut open_table = txn.open_table(redb_table_definition(name))?;
        let is_same_table =
            |next: &KvResult<SnapshotRow>| next.as_ref().is_ok_and(|row| row.table == table_index);
        // `next_if` leaves the first row of another table, or an error, in `rows` for the next
        // round.
        let following_rows = std::iter::from_fn(|| rows.next_if(is_same_table));
        let table_rows = std::iter::once(Ok(first_row)).chain(following_rows);
        total_bytes =
            total_bytes.saturating_add_signed(insert_table_rows(&mut open_table, table_rows)?);
    }
    Ok(total_bytes)
}

/// Inserts rows into a table, and returns their size in bytes. Rows that arrive in key order, as
/// nearly all do, are appended, which redb does three times as fast as an ordinary insert.
fn insert_table_rows(
    table: &mut Table<'_, &[u8], &[u8]>,
    rows: impl Iterator<Item = KvResult<SnapshotRow>>,
) -> KvResult<i64> {
    let mut bytes = 0;
    let mut out_of_order = Vec::new();
    // Put a cursor after the table's last key. A row that does not sort after that key is set
    // aside, and inserted normally below.
    let mut end_cursor = table.upper_bound_mut(Bound::<&[u8]>::Unbounded)?;
    for row in rows {
        let row = row?;
        bytes += stored_row_size(&row.key, &row.row);
        match end_cursor.insert_before(row.key.as_slice(), row.row.as_slice()) {
            Err(CursorError::UnorderedKey) => out_of_order.push(row),
            appended => appended?,
        }
    }
    end_cursor.close()?;

    for row in out_of_order {
        table.insert(row.key.as_slice(), row.row.as_slice())?;
    }
    Ok(bytes)
}

/// Iterates over the rows of all tables, in the order of [`encode_next_rows`].
pub fn iter_rows_of_all_tables(
    txn: &ReadTransaction,
) -> impl Iterator<Item = KvResult<SnapshotRow>> {
    RowIter {
        txn,
        cursor: SnapshotCursor::default(),
        encoded: Vec::new(),
        offset: 0,
        has_more: true,
    }
}

/// Reads the rows in chunks through `encode_next_rows`, so that they are exactly those of a snapshot.
struct RowIter<'t> {
    txn: &'t ReadTransaction,
    cursor: SnapshotCursor,
    encoded: Vec<u8>,
    offset: usize,
    has_more: bool,
}

impl RowIter<'_> {
    fn read_next_chunk(&mut self) -> KvResult<()> {
        const READ_CHUNK_BYTES: usize = 256 << 10;

        self.encoded.clear();
        self.offset = 0;
        // Cleared first, so that the iteration ends if `encode_next_rows` fails.
        self.has_more = false;
        self.has_more =
            encode_next_rows(self.txn, &mut self.cursor, READ_CHUNK_BYTES, &mut self.encoded)?;
        Ok(())
    }
}

impl Iterator for RowIter<'_> {
    type Item = KvResult<SnapshotRow>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.offset >= self.encoded.len() {
            if !self.has_more {
                return None;
            }
            if let Err(error) = self.read_next_chunk() {
                return Some(Err(error));
            }
        }

        let mut rest = self.encoded.get(self.offset..).unwrap_or_default();
        let row = SnapshotRow::decode_next(&mut rest);
        self.offset = self.encoded.len() - rest.len();
        Some(row)
    }
}

/// Like `iter_rows_of_all_tables`, but skips the compacted rows that
/// [`super::purge_compacted_rows`] has not removed yet.
pub fn iter_uncompacted_rows(
    txn: &ReadTransaction,
) -> KvResult<impl Iterator<Item = KvResult<SnapshotRow>>> {
    let (_, compacted) = super::read_store_revisions(txn)?;
    // Changes that sort before this key are from revisions before the compacted one.
    let first_kept_change = encode_change_log_key(compacted, 0);
    // A `history` row's value is the key of the change that superseded the version.
    let is_compacted = move |row: &SnapshotRow| match TABLE_NAMES.get(usize::from(row.table)) {
        Some(&CHANGES_TABLE) => row.key.as_slice() < first_kept_change.as_slice(),
        Some(&HISTORY_TABLE) => row.row.as_slice() < first_kept_change.as_slice(),
        _ => false,
    };
    let should_yield = move |result: &KvResult<SnapshotRow>| match result {
        Ok(row) => !is_compacted(row),
        Err(_) => true,
    };
    Ok(iter_rows_of_all_tables(txn).filter(should_yield))
}

impl MvccTables {
    /// Returns all rows, including those not yet checkpointed, for import into a store with a
    /// different clock. Every lease restarts its TTL at `now`.
    pub fn export_rows(&self, now: UnixMillis) -> KvResult<Vec<SnapshotRow>> {
        let mut exported = Vec::new();
        for (table_index, layered_table) in (0_u8..).zip(self.all_tables()) {
            let name = TABLE_NAMES[usize::from(table_index)];
            let mut export = |key: &[u8], row: &[u8]| {
                exported.push(SnapshotRow {
                    table: table_index,
                    key: key.to_vec(),
                    row: row.to_vec(),
                });
            };

            for entry in layered_table.range((Bound::Unbounded, Bound::Unbounded))? {
                let (key, row) = entry?;
                let key = key.value();
                if name == LEASES_TABLE {
                    export_lease_row(key, row.value(), now, &mut export)?;
                } else if !is_meta_row_excluded_from_snapshot(name, key) {
                    export(key, row.value());
                }
            }
        }
        Ok(exported)
    }
}

fn export_lease_row(
    key: &[u8],
    row: &[u8],
    now: UnixMillis,
    export: &mut impl FnMut(&[u8], &[u8]),
) -> KvResult<()> {
    match key {
        [b'l', id @ ..] => {
            let (ttl, _) = split_leading_i64(row)?;
            let (id, _) = split_leading_i64(id)?;
            let lease = LeaseRow::starting_at(ttl, now);
            export(key, &lease.encode());
            // The new deadline needs a new entry in the index by deadline.
            export(&encode_lease_deadline_key(lease.deadline, id), &[]);
        }
        // An old entry in the index by deadline, which the arm above replaces.
        [b'd', ..] => {}
        _ => export(key, row),
    }
    Ok(())
}

/// Returns whether a row describes the database file rather than the store's contents, and so
/// belongs in no snapshot.
fn is_meta_row_excluded_from_snapshot(table_name: &str, key: &[u8]) -> bool {
    // Of the table `meta`, just the row with the store's revisions is copied.
    table_name == META_TABLE && key != REVISIONS_ROW_KEY
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use redb::{Database, ReadTransaction, ReadableDatabase as _, backends::InMemoryBackend};

    use super::{SnapshotRow, iter_rows_of_all_tables, iter_uncompacted_rows};
    use crate::state::{MvccTables, MvccWriter, purge_compacted_rows};
    use crate::{Op, Txn};

    fn collect_rows(rows: impl Iterator<Item = crate::KvResult<SnapshotRow>>) -> Vec<SnapshotRow> {
        rows.collect::<crate::KvResult<_>>().unwrap()
    }

    fn begin_read_txn(db: &Database) -> Arc<ReadTransaction> {
        Arc::new(db.begin_read().unwrap())
    }

    #[test]
    fn compacted_rows_are_skipped_before_they_are_purged() {
        let builder = Database::builder();
        let db = builder.create_with_backend(InMemoryBackend::new()).unwrap();
        let mut tables = MvccTables::new(None);
        let mut writer = MvccWriter::begin_and_expire_leases(&mut tables, 0).unwrap();
        for number in 0..20 {
            let op = match number {
                7 => Op::delete("b"),
                _ => Op::put(["a", "b", "c"][number % 3], number.to_string()),
            };
            writer.txn(&Txn::when([]).then([op])).unwrap();
        }
        writer.set_compacted_revision_without_purging(15).unwrap();
        writer.finish();

        let txn = db.begin_write().unwrap();
        tables.write_checkpoint(&txn, 1).unwrap();
        txn.commit().unwrap();

        let unpurged = begin_read_txn(&db);
        let uncompacted = collect_rows(iter_uncompacted_rows(&unpurged).unwrap());
        assert!(uncompacted.len() < collect_rows(iter_rows_of_all_tables(&unpurged)).len());

        let txn = db.begin_write().unwrap();
        let (_, has_more) = purge_compacted_rows(&txn, usize::MAX).unwrap();
        assert!(!has_more);
        txn.commit().unwrap();
        assert_eq!(uncompacted, collect_rows(iter_rows_of_all_tables(&begin_read_txn(&db))));
    }
}
