//! Changes on their way into redb, on a thread of their own.

use std::ops::Bound;
use std::sync::Arc;

use redb::{ReadTransaction, ReadableTable as _, TableError, WriteTransaction};

use crate::{KvResult, Revision};

use super::codec::{encode_change_log_key, encode_history_key};
use super::events::ChangeLogRow;
use super::layered_table::{self, ChangeLayer, redb_table_definition};
use super::tables::{
    CHANGES_TABLE, HISTORY_TABLE, META_TABLE, REVISIONS_ROW_KEY, StoreRevisions, TABLE_NAMES,
};

/// The changes up to a moment: see [`super::MvccTables::freeze_changes`].
pub struct ChangesToCheckpoint(pub(super) [(&'static str, Arc<ChangeLayer>); TABLE_NAMES.len()]);

impl ChangesToCheckpoint {
    /// Writes the changes into the database; returns by how many bytes its rows are more than
    /// before, or less.
    pub fn write_checkpoint(&self, txn: &WriteTransaction) -> KvResult<i64> {
        let grown = self
            .0
            .iter()
            .map(|(name, layer)| layered_table::write_layer_to_redb(name, layer, txn));
        grown.sum()
    }

    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|(_, layer)| layer.is_empty())
    }
}

/// Removes what the last compaction ended, at most `limit` changes of it, from the database;
/// returns by how many bytes its rows are less now, and whether there is more to be removed.
pub fn purge_compacted_rows(txn: &WriteTransaction, limit: usize) -> KvResult<(i64, bool)> {
    let compacted = match txn
        .open_table(redb_table_definition(META_TABLE))?
        .get(REVISIONS_ROW_KEY)?
    {
        Some(row) => StoreRevisions::decode(row.value())?.compacted,
        None => return Ok((0, false)),
    };
    let end = encode_change_log_key(compacted, 0);
    let bounds = (Bound::Unbounded, Bound::Excluded(end.as_slice()));
    let mut changes = txn.open_table(redb_table_definition(CHANGES_TABLE))?;
    let mut history = txn.open_table(redb_table_definition(HISTORY_TABLE))?;
    let mut less = 0;
    let ended = changes.extract_from_if::<&[u8], _>(bounds, |_, _| true)?;
    for entry in ended.take(limit) {
        let (place, row) = entry?;
        less += layered_table::stored_row_size(place.value(), row.value());
        let change = ChangeLogRow::decode(row.value())?;
        let version = encode_history_key(change.key, change.previous_mod_revision()?);
        if let Some(row) = history.remove(version.as_slice())? {
            less += layered_table::stored_row_size(&version, row.value());
        }
    }
    let more = changes.range::<&[u8]>(bounds)?.next().is_some();
    Ok((-less, more))
}

/// Reads one row of the table of numbers about the store.
pub fn read_meta_row(txn: &ReadTransaction, key: &[u8]) -> KvResult<Option<Vec<u8>>> {
    match txn.open_table(redb_table_definition(META_TABLE)) {
        Ok(table) => Ok(table.get(key)?.map(|row| row.value().to_vec())),
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Writes one row of the table of numbers about the store: for the owner of the tables, which must
/// leave `store` and `generation` alone.
pub fn put_meta_row(txn: &WriteTransaction, key: &[u8], row: &[u8]) -> KvResult<()> {
    txn.open_table(redb_table_definition(META_TABLE))?
        .insert(key, row)?;
    Ok(())
}

/// Reads a revision of the database itself: the last, and the last compacted.
pub fn read_store_revisions(txn: &ReadTransaction) -> KvResult<(Revision, Revision)> {
    let meta = match read_meta_row(txn, REVISIONS_ROW_KEY)? {
        Some(row) => StoreRevisions::decode(&row)?,
        None => StoreRevisions::EMPTY,
    };
    Ok((meta.revision, meta.compacted))
}
