//! Changes on their way into redb, on a thread of their own.

use std::ops::Bound;
use std::sync::Arc;

use redb::{ReadTransaction, ReadableTable as _, TableError, WriteTransaction};

use crate::{Result, Revision};

use super::codec::{change_key, history_key};
use super::events::Change;
use super::rows::{self, Layer, definition};
use super::tables::{CHANGES, HISTORY, META, META_KEY, Meta, NAMES};

/// The changes up to a moment: see [`super::Tables::freeze`].
pub struct Frozen(pub(super) [(&'static str, Arc<Layer>); NAMES.len()]);

impl Frozen {
    /// Writes the changes into the database; returns by how many bytes its rows are more than
    /// before, or less.
    pub fn checkpoint(&self, txn: &WriteTransaction) -> Result<i64> {
        let grown = self
            .0
            .iter()
            .map(|(name, layer)| rows::checkpoint(name, layer, txn));
        grown.sum()
    }

    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|(_, layer)| layer.is_empty())
    }
}

/// Removes what the last compaction ended, at most `limit` changes of it, from the database;
/// returns by how many bytes its rows are less now, and whether there is more to be removed.
pub fn sweep(txn: &WriteTransaction, limit: usize) -> Result<(i64, bool)> {
    let compacted = match txn.open_table(definition(META))?.get(META_KEY)? {
        Some(row) => Meta::decode(row.value())?.compacted,
        None => return Ok((0, false)),
    };
    let end = change_key(compacted, 0);
    let bounds = (Bound::Unbounded, Bound::Excluded(end.as_slice()));
    let mut changes = txn.open_table(definition(CHANGES))?;
    let mut history = txn.open_table(definition(HISTORY))?;
    let mut less = 0;
    let ended = changes.extract_from_if::<&[u8], _>(bounds, |_, _| true)?;
    for entry in ended.take(limit) {
        let (place, row) = entry?;
        less += rows::size(place.value(), row.value());
        let change = Change::decode(row.value())?;
        let version = history_key(change.key, change.ended()?);
        if let Some(row) = history.remove(version.as_slice())? {
            less += rows::size(&version, row.value());
        }
    }
    let more = changes.range::<&[u8]>(bounds)?.next().is_some();
    Ok((-less, more))
}

/// Reads one row of the table of numbers about the store.
pub fn meta_row(txn: &ReadTransaction, key: &[u8]) -> Result<Option<Vec<u8>>> {
    match txn.open_table(definition(META)) {
        Ok(table) => Ok(table.get(key)?.map(|row| row.value().to_vec())),
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Writes one row of the table of numbers about the store: for the owner of the tables, which must
/// leave `store` and `generation` alone.
pub fn put_meta_row(txn: &WriteTransaction, key: &[u8], row: &[u8]) -> Result<()> {
    txn.open_table(definition(META))?.insert(key, row)?;
    Ok(())
}

/// Reads a revision of the database itself: the last, and the last compacted.
pub fn revisions(txn: &ReadTransaction) -> Result<(Revision, Revision)> {
    let meta = match meta_row(txn, META_KEY)? {
        Some(row) => Meta::decode(&row)?,
        None => Meta::EMPTY,
    };
    Ok((meta.revision, meta.compacted))
}
