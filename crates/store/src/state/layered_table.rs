//! One table: redb's rows, and over them the changes that redb does not have yet, in one layer or,
//! while another thread is writing some of them into redb, in two.

use std::cell::OnceCell;
use std::cmp::Ordering;
use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;

use redb::{
    AccessGuard, Range, ReadOnlyTable, ReadTransaction, Table, TableDefinition, TableError,
    WriteTransaction,
};

use crate::KvResult;

use super::key_span::KeyBounds;

pub(super) type RedbByteSlice = &'static [u8];
type ReadOnlyBaseTable = ReadOnlyTable<RedbByteSlice, RedbByteSlice>;

/// The new state of a row: its value; `None` if it was removed.
pub(super) type ValueOrTombstone = Option<Vec<u8>>;

/// The rows that changed since a moment.
pub(super) type ChangeLayer = BTreeMap<Vec<u8>, ValueOrTombstone>;

/// About what a row takes in memory beyond its bytes: its place in the map, and the two blocks of
/// memory that its bytes are in.
const ROW_OVERHEAD_BYTES: usize = 112;

/// A table. A change can be taken back until it is kept, if the table was made so.
pub(super) struct LayeredTable {
    name: &'static str,
    image: Option<Arc<ReadTransaction>>,
    /// Opened when it is first asked: most work asks two or three of the tables.
    base: OnceCell<Option<ReadOnlyBaseTable>>,
    /// Changes that are just being written into redb.
    frozen: Option<Arc<ChangeLayer>>,
    over: ChangeLayer,
    /// About what `over` takes in memory.
    weight: usize,
    /// The previous state in `over` of the rows changed since the last [`LayeredTable::commit_in_memory`]; `None` if no
    /// change is ever undone.
    before: Option<BTreeMap<Vec<u8>, Option<ValueOrTombstone>>>,
}

/// About what a change takes in memory.
fn estimate_change_memory_bytes(key: usize, change: &ValueOrTombstone) -> usize {
    ROW_OVERHEAD_BYTES + key + change.as_ref().map_or(0, Vec::len)
}

impl LayeredTable {
    pub(super) fn new(
        name: &'static str,
        image: Option<Arc<ReadTransaction>>,
        revertible: bool,
    ) -> Self {
        Self {
            name,
            image,
            base: OnceCell::new(),
            frozen: None,
            over: ChangeLayer::new(),
            weight: 0,
            before: revertible.then(BTreeMap::new),
        }
    }

    /// The same rows for another thread, whatever is changed here meanwhile.
    pub(super) fn snapshot(&self) -> Self {
        Self {
            frozen: self.frozen.clone(),
            over: self.over.clone(),
            weight: self.weight,
            ..Self::new(self.name, self.image.clone(), false)
        }
    }

    fn base_table(&self) -> KvResult<Option<&ReadOnlyBaseTable>> {
        if self.base.get().is_none() {
            let opened = self
                .image
                .as_ref()
                .map(|txn| txn.open_table(redb_table_definition(self.name)));
            let table = match opened {
                Some(Ok(table)) => Some(table),
                None | Some(Err(TableError::TableDoesNotExist(_))) => None,
                Some(Err(error)) => return Err(error.into()),
            };
            let _ = self.base.set(table);
        }
        Ok(self.base.get().and_then(Option::as_ref))
    }

    pub(super) fn get(&self, key: &[u8]) -> KvResult<Option<RowBytes<'_>>> {
        let frozen = || self.frozen.as_ref().and_then(|layer| layer.get(key));
        if let Some(change) = self.over.get(key).or_else(frozen) {
            return Ok(change.as_deref().map(RowBytes::Over));
        }
        match self.base_table()? {
            Some(base) => Ok(base.get(key)?.map(RowBytes::Base)),
            None => Ok(None),
        }
    }

    /// The rows between two bounds, sorted by key. The start must not be after the end.
    pub(super) fn range(&self, bounds: KeyBounds<'_>) -> KvResult<MergedRowIter<'_>> {
        let base = match self.base_table()? {
            Some(base) => Some(base.range::<&[u8]>(bounds)?.peekable()),
            None => None,
        };
        let frozen = self.frozen.as_ref();
        let over = MergedLayerIter {
            frozen: frozen.map(|layer| layer.range::<[u8], _>(bounds).peekable()),
            over: self.over.range::<[u8], _>(bounds).peekable(),
        };
        Ok(MergedRowIter {
            base,
            over: over.peekable(),
        })
    }

    pub(super) fn insert(&mut self, key: &[u8], row: Vec<u8>) {
        self.set_with_undo(key, Some(row));
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        self.set_with_undo(key, None);
    }

    fn set_with_undo(&mut self, key: &[u8], change: ValueOrTombstone) {
        let old = self.set_in_top_layer(key.to_vec(), change);
        if let Some(before) = &mut self.before
            && !before.contains_key(key)
        {
            before.insert(key.to_vec(), old);
        }
    }

    /// Says what became of a row; returns what was said of it before.
    fn set_in_top_layer(
        &mut self,
        key: Vec<u8>,
        change: ValueOrTombstone,
    ) -> Option<ValueOrTombstone> {
        let length = key.len();
        self.weight += estimate_change_memory_bytes(length, &change);
        let old = self.over.insert(key, change)?;
        self.weight -= estimate_change_memory_bytes(length, &old);
        Some(old)
    }

    /// Takes over a change that was kept before.
    pub(super) fn replay_change(&mut self, key: &[u8], row: Option<&[u8]>) {
        self.set_in_top_layer(key.to_vec(), row.map(<[u8]>::to_vec));
    }

    /// The changes since the last [`LayeredTable::commit_in_memory`].
    pub(super) fn uncommitted_changes(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.before.iter().flatten().map(|(key, _)| {
            let now = self.over.get(key).and_then(Option::as_deref);
            (key.as_slice(), now)
        })
    }

    pub(super) fn commit_in_memory(&mut self) {
        if let Some(before) = &mut self.before {
            before.clear();
        }
    }

    /// Takes back the changes since the last [`LayeredTable::commit_in_memory`].
    pub(super) fn roll_back(&mut self) {
        let Some(before) = &mut self.before else {
            return;
        };
        for (key, old) in std::mem::take(before) {
            match old {
                Some(change) => drop(self.set_in_top_layer(key, change)),
                None => {
                    if let Some(change) = self.over.remove(&key) {
                        self.weight -= estimate_change_memory_bytes(key.len(), &change);
                    }
                }
            }
        }
    }

    /// Writes every change into redb.
    pub(super) fn write_checkpoint(&self, txn: &WriteTransaction) -> KvResult<()> {
        write_layer_to_redb(self.name, &self.over, txn).map(drop)
    }

    /// About how many bytes of memory the changes take that are not frozen.
    pub(super) fn unfrozen_bytes(&self) -> usize {
        self.weight
    }

    /// Puts what changed so far aside, for another thread to write into redb. There must be no
    /// frozen layer.
    pub(super) fn freeze_changes(&mut self) -> (&'static str, Arc<ChangeLayer>) {
        assert!(self.frozen.is_none());
        let layer = Arc::new(std::mem::take(&mut self.over));
        self.weight = 0;
        self.frozen = Some(layer.clone());
        (self.name, layer)
    }

    /// Goes on upon what redb holds now, which has the frozen layer in it; returns what is to be
    /// dropped, which takes a while.
    pub(super) fn rebase_on_checkpoint(
        &mut self,
        image: &Arc<ReadTransaction>,
    ) -> Option<Arc<ChangeLayer>> {
        self.image = Some(image.clone());
        self.base = OnceCell::new();
        self.frozen.take()
    }
}

/// Writes a layer into redb; returns by how many bytes the rows are more, or less, than before.
pub(super) fn write_layer_to_redb(
    name: &str,
    layer: &ChangeLayer,
    txn: &WriteTransaction,
) -> KvResult<i64> {
    if layer.is_empty() {
        return Ok(0);
    }
    let mut table = txn.open_table(redb_table_definition(name))?;
    let mut grown = 0;
    for (key, change) in layer {
        grown += put_or_delete_row(&mut table, key, change.as_deref())?;
    }
    Ok(grown)
}

/// Writes a row into redb, or removes it; returns by how many bytes the rows are more, or less,
/// than before.
pub(super) fn put_or_delete_row(
    table: &mut Table<'_, RedbByteSlice, RedbByteSlice>,
    key: &[u8],
    row: Option<&[u8]>,
) -> KvResult<i64> {
    let (now, before) = match row {
        Some(row) => (stored_row_size(key, row), table.insert(key, row)?),
        None => (0, table.remove(key)?),
    };
    Ok(now - before.map_or(0, |row| stored_row_size(key, row.value())))
}

/// The size of a row in redb, without its share of pages that are not full.
pub(super) fn stored_row_size(key: &[u8], row: &[u8]) -> i64 {
    const LENGTH_FIELDS_BYTES: usize = 8;
    i64::try_from(key.len() + row.len() + LENGTH_FIELDS_BYTES).unwrap_or(i64::MAX)
}

pub(super) fn redb_table_definition(
    name: &str,
) -> TableDefinition<'_, RedbByteSlice, RedbByteSlice> {
    TableDefinition::new(name)
}

/// A row's bytes, wherever they are.
pub(super) enum RowBytes<'a> {
    Base(AccessGuard<'a, RedbByteSlice>),
    Over(&'a [u8]),
}

impl RowBytes<'_> {
    pub(super) fn value(&self) -> &[u8] {
        match self {
            Self::Base(guard) => guard.value(),
            Self::Over(bytes) => bytes,
        }
    }
}

/// The changes of both layers, sorted by key; the upper layer counts.
struct MergedLayerIter<'a> {
    frozen: Option<Peekable<btree_map::Range<'a, Vec<u8>, ValueOrTombstone>>>,
    over: Peekable<btree_map::Range<'a, Vec<u8>, ValueOrTombstone>>,
}

impl<'a> Iterator for MergedLayerIter<'a> {
    type Item = (&'a Vec<u8>, &'a ValueOrTombstone);

    fn next(&mut self) -> Option<Self::Item> {
        let Some(frozen) = &mut self.frozen else {
            return self.over.next();
        };
        let order = match (frozen.peek(), self.over.peek()) {
            (Some((frozen, _)), Some((over, _))) => frozen.cmp(over),
            (Some(_), None) => Ordering::Less,
            (None, _) => Ordering::Greater,
        };
        if order == Ordering::Less {
            return frozen.next();
        }
        if order == Ordering::Equal {
            frozen.next();
        }
        self.over.next()
    }
}

/// The rows of a range: see [`LayeredTable::range`].
pub(super) struct MergedRowIter<'a> {
    base: Option<Peekable<Range<'a, RedbByteSlice, RedbByteSlice>>>,
    over: Peekable<MergedLayerIter<'a>>,
}

impl MergedRowIter<'_> {
    /// Which of the two has the next key; `None` at the end of both.
    fn compare_next_keys(&mut self) -> Option<Ordering> {
        let base = self.base.as_mut().and_then(Peekable::peek);
        Some(match (base, self.over.peek()) {
            (None, None) => return None,
            (Some(Err(_)), _) | (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(Ok((base, _))), Some((over, _))) => base.value().cmp(over.as_slice()),
        })
    }
}

impl<'a> Iterator for MergedRowIter<'a> {
    type Item = KvResult<(RowBytes<'a>, RowBytes<'a>)>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let order = self.compare_next_keys()?;
            if order != Ordering::Greater {
                let entry = self.base.as_mut()?.next()?;
                if order == Ordering::Less {
                    let row = entry.map(|(key, row)| (RowBytes::Base(key), RowBytes::Base(row)));
                    return Some(row.map_err(Into::into));
                }
            }
            if let (key, Some(row)) = self.over.next()? {
                return Some(Ok((RowBytes::Over(key), RowBytes::Over(row))));
            }
        }
    }
}

/// Everything from a key on.
pub(super) fn open_ended_bounds_from(key: &[u8]) -> KeyBounds<'_> {
    (Bound::Included(key), Bound::Unbounded)
}
