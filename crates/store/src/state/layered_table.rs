//! One table of the store: the rows in redb, the *base*, overlaid with recent changes in memory.
//!
//! Committing to redb is slow, so changes collect in a *top layer* until a checkpoint writes them
//! all. A server keeps taking writes meanwhile. The layer being written is then *frozen*, and a new
//! top layer goes over it.

use std::cell::OnceCell;
use std::cmp::Ordering;
use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;

use redb::{
    AccessGuard, Range, ReadOnlyTable, ReadTransaction, ReadableTable as _, Table, TableDefinition,
    TableError, WriteTransaction,
};

use crate::KvResult;

use super::key_span::KeyBounds;

pub(super) type RedbByteSlice = &'static [u8];
type ReadOnlyBaseTable = ReadOnlyTable<RedbByteSlice, RedbByteSlice>;

/// A changed row's new value, or `None` if the row was deleted.
pub(super) type PendingRowValue = Option<Vec<u8>>;

pub(super) type ChangeLayer = BTreeMap<Vec<u8>, PendingRowValue>;

/// The approximate memory of a changed row besides its bytes: its map entry, and the overhead of
/// two allocations.
const ROW_OVERHEAD_BYTES: usize = 112;

/// A table with in-memory changes over redb's rows. A table created as `revertible` can roll back
/// the changes made since the last `commit_in_memory`.
pub(super) struct LayeredTable {
    name: &'static str,
    read_txn: Option<Arc<ReadTransaction>>,
    /// redb's table, opened on first use, because most requests touch only two or three tables.
    base: OnceCell<Option<ReadOnlyBaseTable>>,
    /// The changes that a checkpoint is currently writing to redb.
    frozen: Option<Arc<ChangeLayer>>,
    top_layer: ChangeLayer,
    /// The approximate memory of `top_layer`, in bytes.
    top_layer_bytes: usize,
    /// For each row changed since [`LayeredTable::commit_in_memory`], its previous entry in
    /// `top_layer`, or `None` if it had no entry there. There is no log if the table is not
    /// revertible.
    undo_log: Option<BTreeMap<Vec<u8>, Option<PendingRowValue>>>,
}

fn estimate_change_memory_bytes(key_len: usize, change: &PendingRowValue) -> usize {
    ROW_OVERHEAD_BYTES + key_len + change.as_ref().map_or(0, Vec::len)
}

impl LayeredTable {
    pub(super) fn new(
        name: &'static str,
        read_txn: Option<Arc<ReadTransaction>>,
        revertible: bool,
    ) -> Self {
        Self {
            name,
            read_txn,
            base: OnceCell::new(),
            frozen: None,
            top_layer: ChangeLayer::new(),
            top_layer_bytes: 0,
            undo_log: revertible.then(BTreeMap::new),
        }
    }

    /// Returns a copy of the table for another thread, which later changes do not affect.
    pub(super) fn snapshot(&self) -> Self {
        let revertible = false;
        Self {
            frozen: self.frozen.clone(),
            top_layer: self.top_layer.clone(),
            top_layer_bytes: self.top_layer_bytes,
            ..Self::new(self.name, self.read_txn.clone(), revertible)
        }
    }

    /// Returns redb's table, or `None` if there is no database or the table has not been created.
    fn base_table(&self) -> KvResult<Option<&ReadOnlyBaseTable>> {
        if self.base.get().is_none() {
            let _ = self.base.set(self.open_base_table()?);
        }
        Ok(self.base.get().and_then(Option::as_ref))
    }

    fn open_base_table(&self) -> KvResult<Option<ReadOnlyBaseTable>> {
        let Some(txn) = &self.read_txn else {
            return Ok(None);
        };
        match txn.open_table(redb_table_definition(self.name)) {
            Ok(table) => Ok(Some(table)),
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> KvResult<Option<RowBytes<'_>>> {
        let frozen = || self.frozen.as_ref().and_then(|layer| layer.get(key));
        if let Some(change) = self.top_layer.get(key).or_else(frozen) {
            return Ok(change.as_deref().map(RowBytes::Layer));
        }
        match self.base_table()? {
            Some(base) => Ok(base.get(key)?.map(RowBytes::Base)),
            None => Ok(None),
        }
    }

    /// Iterates over the rows within `bounds`, in key order. The start must not be after the end.
    pub(super) fn range(&self, bounds: KeyBounds<'_>) -> KvResult<MergedRowIter<'_>> {
        let base = match self.base_table()? {
            Some(base) => Some(base.range(bounds)?.peekable()),
            None => None,
        };

        let frozen = self.frozen.as_ref();
        let layers = MergedLayerIter {
            frozen: frozen.map(|layer| layer.range::<[u8], _>(bounds).peekable()),
            top: self.top_layer.range::<[u8], _>(bounds).peekable(),
        };
        Ok(MergedRowIter { base, layers: layers.peekable() })
    }

    pub(super) fn insert(&mut self, key: &[u8], row: Vec<u8>) {
        self.set_with_undo(key, Some(row));
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        self.set_with_undo(key, None);
    }

    fn set_with_undo(&mut self, key: &[u8], change: PendingRowValue) {
        let previous = self.set_in_top_layer(key.to_vec(), change);
        // Keep just the first previous value of a row, which is the one that a rollback has to
        // restore.
        if let Some(undo_log) = &mut self.undo_log
            && !undo_log.contains_key(key)
        {
            undo_log.insert(key.to_vec(), previous);
        }
    }

    fn set_in_top_layer(
        &mut self,
        key: Vec<u8>,
        change: PendingRowValue,
    ) -> Option<PendingRowValue> {
        let key_len = key.len();
        self.top_layer_bytes += estimate_change_memory_bytes(key_len, &change);
        let previous = self.top_layer.insert(key, change);
        if let Some(replaced) = &previous {
            self.top_layer_bytes -= estimate_change_memory_bytes(key_len, replaced);
        }
        previous
    }

    fn remove_from_top_layer(&mut self, key: &[u8]) {
        if let Some(change) = self.top_layer.remove(key) {
            self.top_layer_bytes -= estimate_change_memory_bytes(key.len(), &change);
        }
    }

    /// Applies an already committed change, such as one from the journal, without an undo entry.
    pub(super) fn replay_change(&mut self, key: &[u8], row: Option<&[u8]>) {
        self.set_in_top_layer(key.to_vec(), row.map(<[u8]>::to_vec));
    }

    /// Iterates over the changes since the last [`LayeredTable::commit_in_memory`]; there are none
    /// if the table is not revertible.
    pub(super) fn uncommitted_changes(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.undo_log.iter().flatten().map(|(key, _)| {
            let row = self.top_layer.get(key).and_then(Option::as_deref);
            (key.as_slice(), row)
        })
    }

    pub(super) fn commit_in_memory(&mut self) {
        if let Some(undo_log) = &mut self.undo_log {
            undo_log.clear();
        }
    }

    /// Undoes the changes since the last [`LayeredTable::commit_in_memory`].
    pub(super) fn roll_back(&mut self) {
        let Some(undo_log) = &mut self.undo_log else {
            return;
        };
        for (key, previous) in std::mem::take(undo_log) {
            match previous {
                Some(change) => drop(self.set_in_top_layer(key, change)),
                None => self.remove_from_top_layer(&key),
            }
        }
    }

    pub(super) fn write_checkpoint(&self, txn: &WriteTransaction) -> KvResult<()> {
        write_layer_to_redb(self.name, &self.top_layer, txn).map(drop)
    }

    /// Returns the approximate memory of the changes that no checkpoint has begun to write, in
    /// bytes.
    pub(super) fn unfrozen_bytes(&self) -> usize {
        self.top_layer_bytes
    }

    /// Sets the current changes aside as a read-only (*frozen*) layer, so that another thread can
    /// write them to redb. Panics if a frozen layer already exists.
    pub(super) fn freeze_changes(&mut self) -> (&'static str, Arc<ChangeLayer>) {
        assert!(self.frozen.is_none());
        let layer = Arc::new(std::mem::take(&mut self.top_layer));
        self.top_layer_bytes = 0;
        self.frozen = Some(layer.clone());
        (self.name, layer)
    }

    /// Switches to a redb snapshot that includes the frozen layer. Returns that layer, which is
    /// slow to drop, so that the caller can drop it elsewhere.
    pub(super) fn rebase_on_checkpoint(
        &mut self,
        read_txn: &Arc<ReadTransaction>,
    ) -> Option<Arc<ChangeLayer>> {
        self.read_txn = Some(read_txn.clone());
        self.base = OnceCell::new();
        self.frozen.take()
    }
}

/// Writes a layer to redb. Returns the change in the rows' total size, in bytes.
pub(super) fn write_layer_to_redb(
    name: &str,
    layer: &ChangeLayer,
    txn: &WriteTransaction,
) -> KvResult<i64> {
    if layer.is_empty() {
        return Ok(0);
    }

    let mut table = txn.open_table(redb_table_definition(name))?;
    let mut added_bytes = 0;
    for (key, change) in layer {
        added_bytes += put_or_delete_row(&mut table, key, change.as_deref())?;
    }
    Ok(added_bytes)
}

/// Writes a row to redb, or deletes it if `row` is `None`. Returns the change in the rows' total
/// size, in bytes.
pub(super) fn put_or_delete_row(
    table: &mut Table<'_, RedbByteSlice, RedbByteSlice>,
    key: &[u8],
    row: Option<&[u8]>,
) -> KvResult<i64> {
    let (new_size, old_row) = match row {
        Some(row) => (stored_row_size(key, row), table.insert(key, row)?),
        None => (0, table.remove(key)?),
    };
    Ok(new_size - old_row.map_or(0, |row| stored_row_size(key, row.value())))
}

/// Returns a row's size in redb in bytes, not counting unused space in pages.
pub(super) fn stored_row_size(key: &[u8], row: &[u8]) -> i64 {
    const LENGTH_FIELDS_BYTES: usize = 8;
    i64::try_from(key.len() + row.len() + LENGTH_FIELDS_BYTES).unwrap_or(i64::MAX)
}

pub(super) fn redb_table_definition(
    name: &str,
) -> TableDefinition<'_, RedbByteSlice, RedbByteSlice> {
    TableDefinition::new(name)
}

pub(super) enum RowBytes<'a> {
    Base(AccessGuard<'a, RedbByteSlice>),
    Layer(&'a [u8]),
}

impl RowBytes<'_> {
    pub(super) fn value(&self) -> &[u8] {
        match self {
            Self::Base(guard) => guard.value(),
            Self::Layer(bytes) => bytes,
        }
    }
}

/// Merges the frozen and the top layer in key order; for equal keys, the top layer wins.
struct MergedLayerIter<'a> {
    frozen: Option<Peekable<btree_map::Range<'a, Vec<u8>, PendingRowValue>>>,
    top: Peekable<btree_map::Range<'a, Vec<u8>, PendingRowValue>>,
}

impl<'a> Iterator for MergedLayerIter<'a> {
    type Item = (&'a Vec<u8>, &'a PendingRowValue);

    fn next(&mut self) -> Option<Self::Item> {
        let Some(frozen) = &mut self.frozen else {
            return self.top.next();
        };

        let order = match (frozen.peek(), self.top.peek()) {
            (Some((frozen_key, _)), Some((top_key, _))) => frozen_key.cmp(top_key),
            (Some(_), None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        if order == Ordering::Less {
            return frozen.next();
        }
        if order == Ordering::Equal {
            frozen.next();
        }
        self.top.next()
    }
}

/// Merges redb's rows with the layers of changes: see [`LayeredTable::range`].
pub(super) struct MergedRowIter<'a> {
    base: Option<Peekable<Range<'a, RedbByteSlice, RedbByteSlice>>>,
    layers: Peekable<MergedLayerIter<'a>>,
}

enum NextKeyIn {
    Base,
    Layers,
    Both,
}

impl MergedRowIter<'_> {
    /// Returns where the next key is, or `None` at the end. An error from redb comes before any key.
    fn which_layer_has_next_key(&mut self) -> Option<NextKeyIn> {
        let base = self.base.as_mut().and_then(Peekable::peek);
        Some(match (base, self.layers.peek()) {
            (None, None) => return None,
            (Some(Err(_)), _) | (Some(_), None) => NextKeyIn::Base,
            (None, Some(_)) => NextKeyIn::Layers,
            (Some(Ok((base_key, _))), Some((layer_key, _))) => {
                match base_key.value().cmp(layer_key.as_slice()) {
                    Ordering::Less => NextKeyIn::Base,
                    Ordering::Equal => NextKeyIn::Both,
                    Ordering::Greater => NextKeyIn::Layers,
                }
            }
        })
    }
}

impl<'a> Iterator for MergedRowIter<'a> {
    type Item = KvResult<(RowBytes<'a>, RowBytes<'a>)>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.which_layer_has_next_key()? {
                NextKeyIn::Base => {
                    let entry = self.base.as_mut()?.next()?;
                    let row = entry.map(|(key, row)| (RowBytes::Base(key), RowBytes::Base(row)));
                    return Some(row.map_err(Into::into));
                }
                // The change overrides redb's row, so skip that row.
                NextKeyIn::Both => drop(self.base.as_mut()?.next()?),
                NextKeyIn::Layers => {}
            }

            if let (key, Some(row)) = self.layers.next()? {
                return Some(Ok((RowBytes::Layer(key), RowBytes::Layer(row))));
            }
        }
    }
}

pub(super) fn open_ended_bounds_from(key: &[u8]) -> KeyBounds<'_> {
    (Bound::Included(key), Bound::Unbounded)
}
