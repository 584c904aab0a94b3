//! Writes the store's changes to its redb database, and deletes the rows that a compaction has made
//! obsolete.
//!
//! A compaction may discard millions of rows. To be quick, it can just record its revision, which
//! readers respect. Later checkpoints then call `purge_compacted_rows`, which deletes a limited
//! batch each time. The `tables` module describes the rows.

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

/// The in-memory changes that a checkpoint is about to write to redb, each table's with its name:
/// see [`super::MvccTables::freeze_changes`].
pub struct ChangesToCheckpoint(pub(super) [(&'static str, Arc<ChangeLayer>); TABLE_NAMES.len()]);

impl ChangesToCheckpoint {
    /// Writes the changes to the database. Returns the change in the total size of its rows, in
    /// bytes.
    pub fn write_checkpoint(&self, txn: &WriteTransaction) -> KvResult<i64> {
        let Self(layers) = self;
        let mut added_bytes = 0;
        for (name, layer) in layers {
            added_bytes += layered_table::write_layer_to_redb(name, layer, txn)?;
        }
        Ok(added_bytes)
    }

    pub fn is_empty(&self) -> bool {
        let Self(layers) = self;
        layers.iter().all(|(_, layer)| layer.is_empty())
    }
}

/// Deletes up to `limit` rows of the `changes` table that are older than the compacted revision,
/// and their related `history` rows. Returns the difference in stored bytes (zero or negative), and
/// whether more such rows remain.
pub fn purge_compacted_rows(txn: &WriteTransaction, limit: usize) -> KvResult<(i64, bool)> {
    let Some(compacted) = read_compacted_revision(txn)? else {
        let has_more = false;
        return Ok((0, has_more));
    };

    let end = encode_change_log_key(compacted, 0);
    let bounds = (Bound::Unbounded, Bound::Excluded(end.as_slice()));
    let mut changes = txn.open_table(redb_table_definition(CHANGES_TABLE))?;
    let mut history = txn.open_table(redb_table_definition(HISTORY_TABLE))?;

    let mut freed_bytes = 0;
    // This iterator removes each row that it yields, and leaves the others in the table.
    let compacted_changes = changes.extract_if(bounds, |_, _| true)?;
    for entry in compacted_changes.take(limit) {
        let (change_key, row) = entry?;
        freed_bytes += layered_table::stored_row_size(change_key.value(), row.value());
        let change = ChangeLogRow::decode(row.value())?;
        // The `history` row of the version that this change replaced points to the change, so it
        // goes too.
        let history_key = encode_history_key(change.key, change.previous_mod_revision()?);
        if let Some(row) = history.remove(history_key.as_slice())? {
            freed_bytes += layered_table::stored_row_size(&history_key, row.value());
        }
    }

    let has_more = changes.range(bounds)?.next().is_some();
    Ok((-freed_bytes, has_more))
}

/// Returns the compacted revision as stored in redb, or `None` if no revisions are stored yet.
fn read_compacted_revision(txn: &WriteTransaction) -> KvResult<Option<Revision>> {
    let meta = txn.open_table(redb_table_definition(META_TABLE))?;
    let Some(row) = meta.get(REVISIONS_ROW_KEY)? else {
        return Ok(None);
    };
    let revisions = StoreRevisions::decode(row.value())?;
    Ok(Some(revisions.compacted))
}

pub fn read_meta_row(txn: &ReadTransaction, key: &[u8]) -> KvResult<Option<Vec<u8>>> {
    match txn.open_table(redb_table_definition(META_TABLE)) {
        Ok(table) => Ok(table.get(key)?.map(|row| row.value().to_vec())),
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Writes a row of the metadata table. The keys `store` and `generation` are reserved for this
/// crate.
pub fn put_meta_row(txn: &WriteTransaction, key: &[u8], row: &[u8]) -> KvResult<()> {
    txn.open_table(redb_table_definition(META_TABLE))?.insert(key, row)?;
    Ok(())
}

/// Returns the current and the compacted revision as stored in redb, without the changes that are
/// still only in memory.
pub fn read_store_revisions(txn: &ReadTransaction) -> KvResult<(Revision, Revision)> {
    let meta = match read_meta_row(txn, REVISIONS_ROW_KEY)? {
        Some(row) => StoreRevisions::decode(&row)?,
        None => StoreRevisions::EMPTY,
    };
    Ok((meta.revision, meta.compacted))
}
