//! All rows, to be sent elsewhere, and back.

use std::ops::Bound;

use redb::{CursorError, ReadTransaction, Table, TableError, WriteTransaction};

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

/// The most bytes that a key or a row can have: twice the largest request that a cluster can be
/// told to take.
const MAX_KEY_OR_ROW_BYTES: usize = 32 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotRow {
    pub table: u8,
    pub key: Vec<u8>,
    pub row: Vec<u8>,
}

/// Where a copy of all rows has come to.
#[derive(Debug, Clone, Default)]
pub struct SnapshotCursor {
    table: usize,
    after: Option<Vec<u8>>,
    pub rows: u64,
}

/// Appends the next rows to `out`, until it holds `enough` bytes; returns whether there are more.
/// Two members with the same state send the same rows.
pub fn encode_next_rows(
    txn: &ReadTransaction,
    place: &mut SnapshotCursor,
    enough: usize,
    out: &mut Vec<u8>,
) -> KvResult<bool> {
    while let Some(name) = TABLE_NAMES.get(place.table) {
        let table = match txn.open_table(redb_table_definition(name)) {
            Ok(table) => table,
            Err(TableError::TableDoesNotExist(_)) => {
                (place.table, place.after) = (place.table + 1, None);
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let after = place.after.take();
        let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        for entry in table.range::<&[u8]>((from, Bound::Unbounded))? {
            let (key, row) = entry?;
            let key = key.value();
            let row = row.value();
            if *name == META_TABLE && key != REVISIONS_ROW_KEY {
                // The other rows of this table belong to the copy itself.
                continue;
            }
            encode_row(out, place.table, key, row)?;
            place.rows += 1;
            if out.len() >= enough {
                place.after = Some(key.to_vec());
                return Ok(true);
            }
        }
        place.table += 1;
    }
    Ok(false)
}

fn encode_row(out: &mut Vec<u8>, table: usize, key: &[u8], row: &[u8]) -> KvResult<()> {
    let len = |bytes: &[u8]| {
        u32::try_from(bytes.len()).map_err(|_| damaged_store_error("a row is too long"))
    };
    out.push(u8::try_from(table).unwrap_or(u8::MAX));
    out.extend_from_slice(&len(key)?.to_be_bytes());
    out.extend_from_slice(&len(row)?.to_be_bytes());
    out.extend_from_slice(key);
    out.extend_from_slice(row);
    Ok(())
}

impl SnapshotRow {
    /// Takes a row off the front of what [`encode_next_rows`] wrote.
    pub fn decode_next(bytes: &mut &[u8]) -> KvResult<Self> {
        let torn = || damaged_store_error("a row of a snapshot is damaged");
        let (&table, rest) = bytes.split_first().ok_or_else(torn)?;
        let (key_len, rest) = rest.split_first_chunk().ok_or_else(torn)?;
        let (row_len, rest) = rest.split_first_chunk().ok_or_else(torn)?;
        let [key_len, row_len] = [key_len, row_len].map(|len| u32::from_be_bytes(*len) as usize);
        if usize::from(table) >= TABLE_NAMES.len()
            || key_len > MAX_KEY_OR_ROW_BYTES
            || row_len > MAX_KEY_OR_ROW_BYTES
        {
            return Err(torn());
        }
        let (key, rest) = rest.split_at_checked(key_len).ok_or_else(torn)?;
        let (row, rest) = rest.split_at_checked(row_len).ok_or_else(torn)?;
        *bytes = rest;
        Ok(Self {
            table,
            key: key.to_vec(),
            row: row.to_vec(),
        })
    }
}

/// Writes rows into a database that has none; returns about how many bytes they take.
pub fn import_rows_into_empty_db(
    txn: &WriteTransaction,
    rows: impl Iterator<Item = KvResult<SnapshotRow>>,
) -> KvResult<u64> {
    let mut live = 0_u64;
    let mut rows = rows.peekable();
    while let Some(first) = rows.peek() {
        let Ok(SnapshotRow { table, .. }) = first else {
            rows.next().transpose()?;
            continue;
        };
        let table = *table;
        let name = TABLE_NAMES.get(usize::from(table)).copied();
        let name = name.ok_or_else(|| {
            KvError::from_storage_error(crate::damaged_store_error("a table is unknown"))
        })?;
        let mut open = txn.open_table(redb_table_definition(name))?;
        let same = |next: &KvResult<SnapshotRow>| next.as_ref().is_ok_and(|row| row.table == table);
        let of_table = std::iter::from_fn(|| rows.next_if(same));
        live = live.saturating_add_signed(insert_table_rows(&mut open, of_table)?);
    }
    Ok(live)
}

/// Nearly all rows come in order, and redb appends those three times as fast as it inserts others.
fn insert_table_rows(
    table: &mut Table<'_, &[u8], &[u8]>,
    rows: impl Iterator<Item = KvResult<SnapshotRow>>,
) -> KvResult<i64> {
    let mut bytes = 0;
    let mut others = Vec::new();
    let mut end = table.upper_bound_mut(Bound::<&[u8]>::Unbounded)?;
    for row in rows {
        let row = row?;
        bytes += stored_row_size(&row.key, &row.row);
        match end.insert_before(row.key.as_slice(), row.row.as_slice()) {
            Err(CursorError::UnorderedKey) => others.push(row),
            appended => appended?,
        }
    }
    end.close()?;
    for row in others {
        table.insert(row.key.as_slice(), row.row.as_slice())?;
    }
    Ok(bytes)
}

pub fn iter_rows_of_all_tables(
    txn: &ReadTransaction,
) -> impl Iterator<Item = KvResult<SnapshotRow>> {
    const READ_CHUNK_BYTES: usize = 256 << 10;
    let mut place = SnapshotCursor::default();
    let mut bytes = Vec::new();
    let mut done = 0;
    let mut more = true;
    std::iter::from_fn(move || {
        while done >= bytes.len() {
            if !more {
                return None;
            }
            bytes.clear();
            done = 0;
            match encode_next_rows(txn, &mut place, READ_CHUNK_BYTES, &mut bytes) {
                Ok(another) => more = another,
                Err(error) => {
                    more = false;
                    return Some(Err(error));
                }
            }
        }
        let mut rest = bytes.get(done..).unwrap_or_default();
        let row = SnapshotRow::decode_next(&mut rest);
        done = bytes.len() - rest.len();
        Some(row)
    })
}

/// The same without those that the last compaction has ended, and [`super::purge_compacted_rows`] not removed yet.
pub fn iter_uncompacted_rows(
    txn: &ReadTransaction,
) -> KvResult<impl Iterator<Item = KvResult<SnapshotRow>>> {
    let (_, compacted) = super::read_store_revisions(txn)?;
    let end = encode_change_log_key(compacted, 0);
    let is_ended = move |one: &SnapshotRow| match TABLE_NAMES.get(usize::from(one.table)) {
        Some(&CHANGES_TABLE) => one.key.as_slice() < end.as_slice(),
        Some(&HISTORY_TABLE) => one.row.as_slice() < end.as_slice(),
        _ => false,
    };
    Ok(iter_rows_of_all_tables(txn).filter(move |row| !row.as_ref().is_ok_and(&is_ended)))
}

impl MvccTables {
    /// All rows, with what is not in the database yet, for a store that counts time from another
    /// moment: every lease begins anew there at `now`.
    pub fn export_rows(&self, now: UnixMillis) -> KvResult<Vec<SnapshotRow>> {
        let mut found = Vec::new();
        for (table, rows) in (0..).zip(self.all_tables()) {
            for entry in rows.range((Bound::Unbounded, Bound::Unbounded))? {
                let (key, row) = entry?;
                let copied = |key: &[u8], row: &[u8]| SnapshotRow {
                    table,
                    key: key.to_vec(),
                    row: row.to_vec(),
                };
                let key = key.value();
                let row = row.value();
                let name = TABLE_NAMES
                    .get(usize::from(table))
                    .copied()
                    .unwrap_or_default();
                match (name, key.split_first()) {
                    (META_TABLE, _) if key != REVISIONS_ROW_KEY => {}
                    (LEASES_TABLE, Some((b'd', _))) => {}
                    (LEASES_TABLE, Some((b'l', id))) => {
                        let lease = LeaseRow::starting_at(split_leading_i64(row)?.0, now);
                        let (id, _) = split_leading_i64(id)?;
                        found.push(copied(key, &lease.encode()));
                        found.push(copied(&encode_lease_deadline_key(lease.deadline, id), &[]));
                    }
                    _ => found.push(copied(key, row)),
                }
            }
        }
        Ok(found)
    }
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
    fn what_is_not_swept_yet_is_left_out() {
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
        writer.mark_compacted(15).unwrap();
        writer.finish();
        let txn = db.begin_write().unwrap();
        tables.write_checkpoint(&txn, 1).unwrap();
        txn.commit().unwrap();
        let unswept = begin_read_txn(&db);
        let left = collect_rows(iter_uncompacted_rows(&unswept).unwrap());
        assert!(left.len() < collect_rows(iter_rows_of_all_tables(&unswept)).len());

        let txn = db.begin_write().unwrap();
        assert!(!purge_compacted_rows(&txn, usize::MAX).unwrap().1);
        txn.commit().unwrap();
        assert_eq!(
            left,
            collect_rows(iter_rows_of_all_tables(&begin_read_txn(&db)))
        );
    }
}
