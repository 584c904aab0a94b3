//! The tables in which the key-value store keeps its keys, their history and the leases.
//!
//! If `greeting` is put at revision 5 and again at 9, `current` has the value from 9. The row of
//! `changes` for revision 9 has the value from 5. And `history` has a row for `greeting` and 5 that
//! points there, by which a read at revision 7 finds the old value.
//!
//! | table     | key                       | row                                              |
//! |-----------|---------------------------|--------------------------------------------------|
//! | `current` | key                       | create, mod, version, lease, value               |
//! | `history` | escaped key, mod revision | the key of the `changes` row that superseded it  |
//! | `changes` | revision, index in it     | put or delete, key, the superseded record        |
//! | `leases`  | `l` id                    | TTL, deadline                                    |
//! |           | `d` deadline, id          | (finds what has expired)                         |
//! |           | `k` id, key               | (finds the keys of a lease)                      |
//! | `meta`    | `store`                   | format, revision, compacted revision             |
//! |           | `generation`              | the number of checkpoints written to redb        |
//! | `system`  | caller's key              | a cluster member's users, roles and alarms       |
//!
//! A version is a key's value as written at one revision. When a version is superseded, it moves
//! from `current` to `changes`, and `history` points to it. Large values are thus appended at the
//! end of a table; if they were stored among their key's versions, each checkpoint would rewrite
//! nearly all pages of a long history. A compaction visits only the changes that it discards, and a
//! put of a new key without a lease writes only `current`, `changes` and `meta`.

use std::sync::Arc;

use redb::{ReadTransaction, WriteTransaction};

use crate::{KvError, KvResult, Revision};
use netpipe_base::Error;

use super::checkpoint::ChangesToCheckpoint;
use super::codec::{damaged_store_error, split_leading_i64};
use super::layered_table::{self, LayeredTable, RowBytes};

/// The version of the tables' layout. A store with a higher version is rejected. A lower version
/// need not be checked here, because the store's file then has an older format version too.
const FORMAT_VERSION: i64 = 2;

/// The tables' names, indexed by the table numbers that [`MvccTables::uncommitted_changes`]
/// returns.
pub(super) const TABLE_NAMES: [&str; 6] =
    [CURRENT_TABLE, HISTORY_TABLE, CHANGES_TABLE, LEASES_TABLE, META_TABLE, SYSTEM_TABLE];

pub(super) const CURRENT_TABLE: &str = "current";
pub(super) const HISTORY_TABLE: &str = "history";
pub(super) const CHANGES_TABLE: &str = "changes";
pub(super) const LEASES_TABLE: &str = "leases";
pub(super) const META_TABLE: &str = "meta";
pub(super) const SYSTEM_TABLE: &str = "system";

pub(super) const REVISIONS_ROW_KEY: &[u8] = b"store";
const GENERATION_KEY: &[u8] = b"generation";

/// The store's tables, including all committed changes and any uncommitted ones.
pub struct MvccTables {
    pub(super) current: LayeredTable,
    pub(super) history: LayeredTable,
    pub(super) changes: LayeredTable,
    pub(super) leases: LayeredTable,
    pub(super) meta: LayeredTable,
    system: LayeredTable,
}

impl MvccTables {
    /// Opens the tables on top of a database snapshot, or empty tables if `image` is `None`.
    pub fn new(image: Option<&Arc<ReadTransaction>>) -> Self {
        let revertible = true;
        Self::from_checkpoint(image, revertible)
    }

    /// Like [`MvccTables::new`], for a cluster member. Changes cannot be rolled back, so a request
    /// must be validated fully before anything is changed.
    pub fn new_without_rollback(image: &Arc<ReadTransaction>) -> Self {
        let revertible = false;
        Self::from_checkpoint(Some(image), revertible)
    }

    fn from_checkpoint(image: Option<&Arc<ReadTransaction>>, revertible: bool) -> Self {
        let open_table = |name| LayeredTable::new(name, image.cloned(), revertible);
        Self {
            current: open_table(CURRENT_TABLE),
            history: open_table(HISTORY_TABLE),
            changes: open_table(CHANGES_TABLE),
            leases: open_table(LEASES_TABLE),
            meta: open_table(META_TABLE),
            system: open_table(SYSTEM_TABLE),
        }
    }

    /// Returns a copy that another thread can read, unaffected by later changes. Changes that are
    /// not yet in the database are cloned.
    pub fn snapshot(&self) -> Self {
        Self {
            current: self.current.snapshot(),
            history: self.history.snapshot(),
            changes: self.changes.snapshot(),
            leases: self.leases.snapshot(),
            meta: self.meta.snapshot(),
            system: self.system.snapshot(),
        }
    }

    /// Returns the tables in the order of `TABLE_NAMES`.
    pub(super) fn all_tables(&self) -> [&LayeredTable; 6] {
        [&self.current, &self.history, &self.changes, &self.leases, &self.meta, &self.system]
    }

    fn all_tables_mut(&mut self) -> [&mut LayeredTable; 6] {
        [
            &mut self.current,
            &mut self.history,
            &mut self.changes,
            &mut self.leases,
            &mut self.meta,
            &mut self.system,
        ]
    }

    /// Returns the changes since the last [`MvccTables::commit_in_memory`], each as the table
    /// number, the key, and the new row or `None` for a deletion.
    pub fn uncommitted_changes(&self) -> impl Iterator<Item = (u8, &[u8], Option<&[u8]>)> {
        let numbered_tables = (0..).zip(self.all_tables());
        numbered_tables.flat_map(|(number, table)| {
            table.uncommitted_changes().map(move |(key, row)| (number, key, row))
        })
    }

    /// Reapplies a change that [`MvccTables::uncommitted_changes`] returned. Returns whether the
    /// table number is valid.
    pub fn replay_change(&mut self, table: u8, key: &[u8], row: Option<&[u8]>) -> bool {
        let mut tables = self.all_tables_mut();
        let Some(rows) = tables.get_mut(usize::from(table)) else {
            return false;
        };
        rows.replay_change(key, row);
        true
    }

    pub fn set_system_row(&mut self, key: &[u8], row: Option<&[u8]>) {
        match row {
            Some(row) => self.system.insert(key, row.to_vec()),
            None => self.system.remove(key),
        }
    }

    /// Returns the rows of the `system` table whose keys start with `prefix`, with the prefix
    /// stripped.
    pub fn list_system_rows(&self, prefix: &[u8]) -> KvResult<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut rows = Vec::new();
        for entry in self.system.range(layered_table::open_ended_bounds_from(prefix))? {
            let (key, row) = entry?;
            match key.value().strip_prefix(prefix) {
                Some(key) => rows.push((key.to_vec(), row.value().to_vec())),
                None => break,
            }
        }
        Ok(rows)
    }

    /// Returns the `changes` row that superseded a version, given the version's row in `history`.
    pub(super) fn find_change_that_replaced_key_version(
        &self,
        history_row: &[u8],
    ) -> KvResult<RowBytes<'_>> {
        let row = self.changes.get(history_row)?;
        row.ok_or_else(|| damaged_store_error("a version of a key is missing"))
    }

    /// Commits the pending changes in memory, so that they can no longer be rolled back.
    pub fn commit_in_memory(&mut self) {
        for table in self.all_tables_mut() {
            table.commit_in_memory();
        }
    }

    pub fn roll_back(&mut self) {
        for table in self.all_tables_mut() {
            table.roll_back();
        }
    }

    /// Writes the in-memory changes to the database, except any that `freeze_changes` has set
    /// aside. Also stores `generation`, the number of this checkpoint.
    pub fn write_checkpoint(&mut self, txn: &WriteTransaction, generation: u64) -> KvResult<()> {
        let row = generation.to_be_bytes().to_vec();
        self.meta.insert(GENERATION_KEY, row);
        for table in self.all_tables() {
            table.write_checkpoint(txn)?;
        }
        Ok(())
    }

    /// Returns the approximate memory, in bytes, of the changes that no checkpoint has started to
    /// write.
    pub fn unfrozen_bytes(&self) -> usize {
        self.all_tables().iter().map(|rows| rows.unfrozen_bytes()).sum()
    }

    /// Sets the changes so far aside as read-only (*frozen*), for
    /// [`ChangesToCheckpoint::write_checkpoint`] to write to the database; reads still see them.
    /// [`MvccTables::rebase_on_checkpoint`] must be called before the next freeze.
    pub fn freeze_changes(&mut self) -> ChangesToCheckpoint {
        ChangesToCheckpoint(self.all_tables_mut().map(LayeredTable::freeze_changes))
    }

    /// Switches to the database snapshot that [`ChangesToCheckpoint::write_checkpoint`] produced.
    /// The returned value is slow to drop, so drop it off the critical path.
    pub fn rebase_on_checkpoint(
        &mut self,
        image: &Arc<ReadTransaction>,
    ) -> impl Sized + Send + use<> {
        self.all_tables_mut().map(|rows| rows.rebase_on_checkpoint(image))
    }

    /// Returns the database's generation: how many checkpoints [`MvccTables::write_checkpoint`] has
    /// written to it.
    pub fn checkpoint_generation(&self) -> KvResult<u64> {
        let Some(row) = self.meta.get(GENERATION_KEY)? else {
            return Ok(0);
        };

        let Some(bytes) = row.value().first_chunk() else {
            return Err(damaged_store_error("a row is too short"));
        };
        Ok(u64::from_be_bytes(*bytes))
    }
}

impl std::fmt::Debug for MvccTables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MvccTables").finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StoreRevisions {
    /// The revision of the last change; 1 in an empty store.
    pub(super) revision: Revision,
    /// The revision of the last compaction; 0 if there was none.
    pub(super) compacted: Revision,
}

impl StoreRevisions {
    pub(super) const EMPTY: Self = Self { revision: 1, compacted: 0 };

    /// Loads the revisions from the `meta` table. Fails if the row has a newer format.
    pub(super) fn load(table: &LayeredTable) -> KvResult<Self> {
        match table.get(REVISIONS_ROW_KEY)? {
            Some(row) => Self::decode(row.value()),
            None => Ok(Self::EMPTY),
        }
    }

    pub(super) fn decode(row: &[u8]) -> KvResult<Self> {
        let (format, rest) = split_leading_i64(row)?;
        if format > FORMAT_VERSION {
            return Err(newer_format_error(format));
        }

        let (revision, rest) = split_leading_i64(rest)?;
        let (compacted, _) = split_leading_i64(rest)?;
        if revision < 1 || compacted > revision {
            return Err(damaged_store_error("its revisions contradict each other"));
        }

        Ok(Self { revision, compacted })
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let numbers = [FORMAT_VERSION, self.revision, self.compacted];
        numbers.map(i64::to_be_bytes).concat()
    }
}

fn newer_format_error(format: i64) -> KvError {
    KvError::from_storage_error(
        Error::failed(format!(
            "the key-value store has format {format}, this netpipe knows up to {FORMAT_VERSION}"
        ))
        .with_hint("a newer netpipe wrote it: upgrade this one"),
    )
}
