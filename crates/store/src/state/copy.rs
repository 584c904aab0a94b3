//! All rows, to be sent elsewhere, and back.

use std::ops::Bound;

use redb::{CursorError, ReadTransaction, Table, TableError, WriteTransaction};

use crate::{KvError, Result};

use super::UnixMillis;
use super::codec::{change_key, damaged, deadline_key, take_i64};
use super::lease::Lease;
use super::rows::{definition, size};
use super::tables::{CHANGES, HISTORY, LEASES, META, META_KEY, NAMES, Tables};

/// The most bytes that a key or a row can have: twice the largest request that a cluster can be
/// told to take.
const MAX_BYTES: usize = 32 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Copied {
    pub table: u8,
    pub key: Vec<u8>,
    pub row: Vec<u8>,
}

/// Where a copy of all rows has come to.
#[derive(Debug, Clone, Default)]
pub struct CopyPlace {
    table: usize,
    after: Option<Vec<u8>>,
    pub rows: u64,
}

/// Appends the next rows to `out`, until it holds `enough` bytes; returns whether there are more.
/// Two members with the same state send the same rows.
pub fn copy(
    txn: &ReadTransaction,
    place: &mut CopyPlace,
    enough: usize,
    out: &mut Vec<u8>,
) -> Result<bool> {
    while let Some(name) = NAMES.get(place.table) {
        let table = match txn.open_table(definition(name)) {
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
            let (key, row) = (key.value(), row.value());
            if *name == META && key != META_KEY {
                // The other rows of this table belong to the copy itself.
                continue;
            }
            append(out, place.table, key, row)?;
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

fn append(out: &mut Vec<u8>, table: usize, key: &[u8], row: &[u8]) -> Result<()> {
    let len = |bytes: &[u8]| u32::try_from(bytes.len()).map_err(|_| damaged("a row is too long"));
    out.push(u8::try_from(table).unwrap_or(u8::MAX));
    out.extend_from_slice(&len(key)?.to_be_bytes());
    out.extend_from_slice(&len(row)?.to_be_bytes());
    out.extend_from_slice(key);
    out.extend_from_slice(row);
    Ok(())
}

impl Copied {
    /// Takes a row off the front of what [`copy`] wrote.
    pub fn take(bytes: &mut &[u8]) -> Result<Self> {
        let torn = || damaged("a row of a snapshot is damaged");
        let (&table, rest) = bytes.split_first().ok_or_else(torn)?;
        let (key_len, rest) = rest.split_first_chunk().ok_or_else(torn)?;
        let (row_len, rest) = rest.split_first_chunk().ok_or_else(torn)?;
        let [key_len, row_len] = [key_len, row_len].map(|len| u32::from_be_bytes(*len) as usize);
        if usize::from(table) >= NAMES.len() || key_len > MAX_BYTES || row_len > MAX_BYTES {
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
pub fn paste(txn: &WriteTransaction, rows: impl Iterator<Item = Result<Copied>>) -> Result<u64> {
    let mut live = 0_u64;
    let mut rows = rows.peekable();
    while let Some(first) = rows.peek() {
        let Ok(Copied { table, .. }) = first else {
            rows.next().transpose()?;
            continue;
        };
        let table = *table;
        let name = NAMES.get(usize::from(table)).copied();
        let name = name.ok_or_else(|| KvError::storage(crate::damaged("a table is unknown")))?;
        let mut open = txn.open_table(definition(name))?;
        let same = |next: &Result<Copied>| next.as_ref().is_ok_and(|row| row.table == table);
        let of_table = std::iter::from_fn(|| rows.next_if(same));
        live = live.saturating_add_signed(fill(&mut open, of_table)?);
    }
    Ok(live)
}

/// Nearly all rows come in order, and redb appends those three times as fast as it inserts others.
fn fill(
    table: &mut Table<'_, &[u8], &[u8]>,
    rows: impl Iterator<Item = Result<Copied>>,
) -> Result<i64> {
    let (mut bytes, mut others) = (0, Vec::new());
    let mut end = table.upper_bound_mut(Bound::<&[u8]>::Unbounded)?;
    for row in rows {
        let row = row?;
        bytes += size(&row.key, &row.row);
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

pub fn copied(txn: &ReadTransaction) -> impl Iterator<Item = Result<Copied>> {
    const ENOUGH: usize = 256 << 10;
    let mut place = CopyPlace::default();
    let (mut bytes, mut done, mut more) = (Vec::new(), 0, true);
    std::iter::from_fn(move || {
        while done >= bytes.len() {
            if !more {
                return None;
            }
            bytes.clear();
            done = 0;
            match copy(txn, &mut place, ENOUGH, &mut bytes) {
                Ok(another) => more = another,
                Err(error) => {
                    more = false;
                    return Some(Err(error));
                }
            }
        }
        let mut rest = bytes.get(done..).unwrap_or_default();
        let row = Copied::take(&mut rest);
        done = bytes.len() - rest.len();
        Some(row)
    })
}

/// The same without those that the last compaction has ended, and [`super::sweep`] not removed yet.
pub fn copied_swept(txn: &ReadTransaction) -> Result<impl Iterator<Item = Result<Copied>>> {
    let (_, compacted) = super::revisions(txn)?;
    let end = change_key(compacted, 0);
    let is_ended = move |one: &Copied| match NAMES.get(usize::from(one.table)) {
        Some(&CHANGES) => one.key.as_slice() < end.as_slice(),
        Some(&HISTORY) => one.row.as_slice() < end.as_slice(),
        _ => false,
    };
    Ok(copied(txn).filter(move |row| !row.as_ref().is_ok_and(&is_ended)))
}

impl Tables {
    /// All rows, with what is not in the database yet, for a store that counts time from another
    /// moment: every lease begins anew there at `now`.
    pub fn rows(&self, now: UnixMillis) -> Result<Vec<Copied>> {
        let mut found = Vec::new();
        for (table, rows) in (0..).zip(self.all()) {
            for entry in rows.range((Bound::Unbounded, Bound::Unbounded))? {
                let (key, row) = entry?;
                let copied = |key: &[u8], row: &[u8]| Copied {
                    table,
                    key: key.to_vec(),
                    row: row.to_vec(),
                };
                let (key, row) = (key.value(), row.value());
                let name = NAMES.get(usize::from(table)).copied().unwrap_or_default();
                match (name, key.split_first()) {
                    (META, _) if key != META_KEY => {}
                    (LEASES, Some((b'd', _))) => {}
                    (LEASES, Some((b'l', id))) => {
                        let lease = Lease::starting(take_i64(row)?.0, now);
                        let (id, _) = take_i64(id)?;
                        found.push(copied(key, &lease.row()));
                        found.push(copied(&deadline_key(lease.deadline, id), &[]));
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

    use super::{Copied, copied, copied_swept};
    use crate::state::{Tables, Writer, sweep};
    use crate::{Op, Txn};

    fn rows(rows: impl Iterator<Item = crate::Result<Copied>>) -> Vec<Copied> {
        rows.collect::<crate::Result<_>>().unwrap()
    }

    fn read(db: &Database) -> Arc<ReadTransaction> {
        Arc::new(db.begin_read().unwrap())
    }

    #[test]
    fn what_is_not_swept_yet_is_left_out() {
        let builder = Database::builder();
        let db = builder.create_with_backend(InMemoryBackend::new()).unwrap();
        let mut tables = Tables::new(None);
        let mut writer = Writer::begin(&mut tables, 0).unwrap();
        for number in 0..20 {
            let op = match number {
                7 => Op::delete("b"),
                _ => Op::put(["a", "b", "c"][number % 3], number.to_string()),
            };
            writer.txn(&Txn::when([]).then([op])).unwrap();
        }
        writer.compact_later(15).unwrap();
        writer.finish();
        let txn = db.begin_write().unwrap();
        tables.checkpoint(&txn, 1).unwrap();
        txn.commit().unwrap();
        let unswept = read(&db);
        let left = rows(copied_swept(&unswept).unwrap());
        assert!(left.len() < rows(copied(&unswept)).len());

        let txn = db.begin_write().unwrap();
        assert!(!sweep(&txn, usize::MAX).unwrap().1);
        txn.commit().unwrap();
        assert_eq!(left, rows(copied(&read(&db))));
    }
}
