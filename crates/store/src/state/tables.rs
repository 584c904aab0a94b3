//! The tables, and the one row of numbers that says where the store stands.
//!
//! | table     | key                       | row                                              |
//! |-----------|---------------------------|--------------------------------------------------|
//! | `current` | key                       | create, mod, version, lease, value               |
//! | `history` | escaped key, mod revision | the place in `changes` of what ended this version |
//! | `changes` | revision, order within    | put or delete, key, the record that it ended     |
//! | `leases`  | `l` id                    | TTL, deadline                                    |
//! |           | `d` deadline, id          | (finds what has expired)                         |
//! |           | `k` id, key               | (finds the keys of a lease)                      |
//! | `meta`    | `store`                   | format, revision, compacted revision             |
//! |           | `generation`              | how often changes were checkpointed into redb
//! |
//! | `system`  | its owner's               | of a member of a cluster: users, roles, alarms   |
//!
//! A version moves from `current` to `changes` when it ends, where `history` finds it. So what is
//! long is written at the end of a table: were it among the versions of its key, each checkpoint
//! would write nearly all pages of a long history anew. A compaction visits the changes that it
//! forgets and nothing else, and a put of a new key writes `current`, `changes` and `meta` only.

use std::sync::Arc;

use redb::{ReadTransaction, WriteTransaction};

use crate::{KvError, KvResult, Revision};
use netpipe_base::Error;

use super::checkpoint::ChangesToCheckpoint;
use super::codec::{damaged_store_error, split_leading_i64};
use super::layered_table::{self, LayeredTable, RowBytes};

/// The version of the tables' layout; a store with a higher one is refused. The files' own formats
/// tell of lower ones.
const FORMAT_VERSION: i64 = 2;

/// The tables' names, in the order in which [`MvccTables::uncommitted_changes`] counts them.
pub(super) const TABLE_NAMES: [&str; 6] = [
    CURRENT_TABLE,
    HISTORY_TABLE,
    CHANGES_TABLE,
    LEASES_TABLE,
    META_TABLE,
    SYSTEM_TABLE,
];

pub(super) const CURRENT_TABLE: &str = "current";
pub(super) const HISTORY_TABLE: &str = "history";
pub(super) const CHANGES_TABLE: &str = "changes";
pub(super) const LEASES_TABLE: &str = "leases";
pub(super) const META_TABLE: &str = "meta";
pub(super) const SYSTEM_TABLE: &str = "system";

pub(super) const REVISIONS_ROW_KEY: &[u8] = b"store";
const GENERATION_KEY: &[u8] = b"generation";

/// The tables, as they are after every change that was kept, and those under way.
pub struct MvccTables {
    pub(super) current: LayeredTable,
    pub(super) history: LayeredTable,
    pub(super) changes: LayeredTable,
    pub(super) leases: LayeredTable,
    pub(super) meta: LayeredTable,
    system: LayeredTable,
}

impl MvccTables {
    /// The tables of a database; without one they are empty.
    pub fn new(image: Option<&Arc<ReadTransaction>>) -> Self {
        Self::from_checkpoint(image, true)
    }

    /// As [`MvccTables::new`], of a member of a cluster: what is changed is kept at once, so what might
    /// be refused must be found out before anything is changed.
    pub fn new_without_rollback(image: &Arc<ReadTransaction>) -> Self {
        Self::from_checkpoint(Some(image), false)
    }

    fn from_checkpoint(image: Option<&Arc<ReadTransaction>>, revertible: bool) -> Self {
        let rows = |name| LayeredTable::new(name, image.cloned(), revertible);
        Self {
            current: rows(CURRENT_TABLE),
            history: rows(HISTORY_TABLE),
            changes: rows(CHANGES_TABLE),
            leases: rows(LEASES_TABLE),
            meta: rows(META_TABLE),
            system: rows(SYSTEM_TABLE),
        }
    }

    /// The same for another thread to read, whatever is changed here meanwhile. What the database does not
    /// have yet is copied.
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

    pub(super) fn all_tables(&self) -> [&LayeredTable; 6] {
        [
            &self.current,
            &self.history,
            &self.changes,
            &self.leases,
            &self.meta,
            &self.system,
        ]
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

    /// The changes since the last [`MvccTables::commit_in_memory`]: the table's number, the key, and the row;
    /// `None` if it was removed.
    pub fn uncommitted_changes(&self) -> impl Iterator<Item = (u8, &[u8], Option<&[u8]>)> {
        (0..).zip(self.all_tables()).flat_map(|(table, rows)| {
            rows.uncommitted_changes()
                .map(move |(key, row)| (table, key, row))
        })
    }

    /// Makes a change that [`MvccTables::uncommitted_changes`] told of; returns whether there is such a table.
    pub fn replay_change(&mut self, table: u8, key: &[u8], row: Option<&[u8]>) -> bool {
        let mut all = self.all_tables_mut();
        let rows = all.get_mut(usize::from(table));
        rows.map(|rows| rows.replay_change(key, row)).is_some()
    }

    /// Writes a row of `system`, or removes it.
    pub fn set_system_row(&mut self, key: &[u8], row: Option<&[u8]>) {
        match row {
            Some(row) => self.system.insert(key, row.to_vec()),
            None => self.system.remove(key),
        }
    }

    /// Returns the rows of `system` whose keys begin like this, without that begin.
    pub fn list_system_rows(&self, prefix: &[u8]) -> KvResult<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut found = Vec::new();
        for entry in self
            .system
            .range(layered_table::open_ended_bounds_from(prefix))?
        {
            let (key, row) = entry?;
            match key.value().strip_prefix(prefix) {
                Some(key) => found.push((key.to_vec(), row.value().to_vec())),
                None => break,
            }
        }
        Ok(found)
    }

    /// The end of a version, from its row in `history`.
    pub(super) fn find_superseding_change(&self, version: &[u8]) -> KvResult<RowBytes<'_>> {
        let row = self.changes.get(version)?;
        row.ok_or_else(|| damaged_store_error("a version of a key is missing"))
    }

    /// Keeps what was changed.
    pub fn commit_in_memory(&mut self) {
        self.all_tables_mut()
            .into_iter()
            .for_each(LayeredTable::commit_in_memory);
    }

    /// Takes back what was changed since the last [`MvccTables::commit_in_memory`].
    pub fn roll_back(&mut self) {
        self.all_tables_mut()
            .into_iter()
            .for_each(LayeredTable::roll_back);
    }

    /// Writes every change into the database, with the number of its generation.
    pub fn write_checkpoint(&mut self, txn: &WriteTransaction, generation: u64) -> KvResult<()> {
        let row = generation.to_be_bytes().to_vec();
        self.meta.insert(GENERATION_KEY, row);
        self.all_tables()
            .into_iter()
            .try_for_each(|rows| rows.write_checkpoint(txn))
    }

    /// About how many bytes of memory the changes take that no checkpoint has begun to write.
    pub fn unfrozen_bytes(&self) -> usize {
        self.all_tables()
            .iter()
            .map(|rows| rows.unfrozen_bytes())
            .sum()
    }

    /// Puts aside what changed so far, for [`ChangesToCheckpoint::write_checkpoint`] to write into the database, and
    /// goes on with it below. [`MvccTables::rebase_on_checkpoint`] must follow before the next.
    pub fn freeze_changes(&mut self) -> ChangesToCheckpoint {
        ChangesToCheckpoint(self.all_tables_mut().map(LayeredTable::freeze_changes))
    }

    /// Goes on upon the database as it is after [`ChangesToCheckpoint::write_checkpoint`]. The returned value takes a
    /// while to drop, which can happen where nobody waits.
    pub fn rebase_on_checkpoint(
        &mut self,
        image: &Arc<ReadTransaction>,
    ) -> impl Sized + Send + use<> {
        self.all_tables_mut()
            .map(|rows| rows.rebase_on_checkpoint(image))
    }

    /// Which generation the database is of: how often changes were checkpointed into it.
    pub fn checkpoint_generation(&self) -> KvResult<u64> {
        let Some(row) = self.meta.get(GENERATION_KEY)? else {
            return Ok(0);
        };
        let bytes = row.value().first_chunk();
        bytes
            .map(|bytes| u64::from_be_bytes(*bytes))
            .ok_or_else(|| damaged_store_error("a row is too short"))
    }
}

impl std::fmt::Debug for MvccTables {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MvccTables").finish_non_exhaustive()
    }
}

/// Where the store stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StoreRevisions {
    /// The revision of the last change; 1 in an empty store.
    pub(super) revision: Revision,
    /// The revision of the last compaction; 0 if there was none.
    pub(super) compacted: Revision,
}

impl StoreRevisions {
    /// An empty store.
    pub(super) const EMPTY: Self = Self {
        revision: 1,
        compacted: 0,
    };

    /// Reads the row; refuses one of a newer format.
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
        Ok(Self {
            revision,
            compacted,
        })
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let numbers = [FORMAT_VERSION, self.revision, self.compacted];
        numbers.map(i64::to_be_bytes).concat()
    }
}

/// Refuses a store that a newer netpipe wrote.
fn newer_format_error(found: i64) -> KvError {
    KvError::from_storage_error(
        Error::failed(format!(
            "the key-value store has format {found}, this netpipe knows up to {FORMAT_VERSION}"
        ))
        .with_hint("a newer netpipe wrote it: upgrade this one"),
    )
}
