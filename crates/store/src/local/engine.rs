//! The store on a disk that its caller has locked: opening, recovering, reading and writing.
//!
//! A change is an entry of the journal, synced before it is acknowledged; when the journal has no
//! room left, all of it is checkpointed into redb. Why nothing that was acknowledged is ever lost:
//!
//! *A process dies*: the page cache has what it wrote, in the order it wrote it. An entry is there
//! or its sum is wrong. A checkpoint is redb's commit; redb recovers to before it, where the
//! journal still counts, or to after it, where the new generation ends the journal.
//!
//! *The power goes*: entries that were synced are there, and so is what they follow, for a sync is
//! for all that was written before. A torn one has a wrong sum, and nothing after it counts. The
//! journal is written from its begin again only once the checkpoint that ended it is durable.

use std::io;
use std::sync::Arc;

use super::checkpoint_db::{self, REDB_HEADER_BYTES};
use super::disk::StorageFile;
use super::file_header::{self, CHECKPOINT_DB_OFFSET, FORMAT_VERSION, StoreFileHeaderKind};
use super::journal::JournalCursor;
use crate::state::{
    MvccReader, MvccTables, MvccWriter, SnapshotRow, UnixMillis, mark_old_revisions_compacted,
};
use crate::{KvError, KvResult, Revision};
use netpipe_base::Error;

/// How much of the journal is read at once: all that most hold; and of a store that was read
/// before, what one change adds.
const INITIAL_JOURNAL_READ_BYTES: usize = 32 << 10;
const CATCH_UP_READ_BYTES: usize = 256;

/// How many revisions can be read, and told of, besides the current one. netpipe itself needs none;
/// without a bound they would be nearly all of the file after a while.
const RETAINED_REVISIONS: Revision = 1000;

/// The store, open on a disk. The caller holds the lock that keeps other openers away.
#[derive(Debug)]
pub struct StorageEngine<D: StorageFile> {
    disk: Arc<D>,
    /// redb's part as it was read; `None` if nothing was checkpointed yet.
    image: Option<[u8; REDB_HEADER_BYTES]>,
    tables: MvccTables,
    generation: u64,
    journal: JournalCursor,
    made: bool,
    /// The data on the disk could not be read again after a checkpoint: that must succeed before
    /// anything is written.
    stale: bool,
}

impl<D: StorageFile> StorageEngine<D> {
    /// Opens the store for writing, makes it if the disk is empty, and recovers it if its last
    /// user died. Needs an exclusive lock.
    pub fn open_or_create(disk: D) -> KvResult<Self> {
        let disk = Arc::new(disk);
        let engine = Self::load_or_repair(&disk)?;
        if engine.made {
            return Ok(engine);
        }
        init_empty_store(&*disk)?;
        Self::load_or_repair(&disk)
    }

    pub fn is_empty_store(&self) -> bool {
        self.image.is_none() && self.journal.is_empty()
    }

    /// Opens the store for reading, and changes nothing; `None` if it must be opened for writing
    /// first, because its last user died. A shared lock is enough.
    pub fn open_read_only(disk: D) -> KvResult<Option<Self>> {
        Self::load(&Arc::new(disk))
    }

    fn load(disk: &Arc<D>) -> KvResult<Option<Self>> {
        let found = validate_file_header(&**disk)?;
        let (stamp, read) = match found {
            Some(true) => {
                let stamp = checkpoint_db::read_redb_header_bytes(&**disk)?;
                match checkpoint_db::begin_read_txn(disk)? {
                    Some(read) => (Some(stamp), Some(Arc::new(read))),
                    None => return Ok(None),
                }
            }
            _ => (None, None),
        };
        let mut tables = MvccTables::new(read.as_ref());
        let generation = tables.checkpoint_generation()?;
        let mut journal = JournalCursor::for_generation(generation);
        if found.is_some() {
            journal.replay_new_entries(&**disk, &mut tables, INITIAL_JOURNAL_READ_BYTES)?;
        }
        Ok(Some(Self {
            disk: disk.clone(),
            image: stamp,
            tables,
            generation,
            journal,
            made: found.is_some(),
            stale: false,
        }))
    }

    /// Catches up with the disk after its caller has not had the lock for a while; returns whether
    /// that could be: `false` if the engine is of no use any more.
    pub fn catch_up_with_disk(&mut self) -> KvResult<bool> {
        if self.stale {
            return Ok(false);
        }
        let same = match self.image {
            Some(stamp) => checkpoint_db::read_redb_header_bytes(&*self.disk)? == stamp,
            None => {
                self.made
                    && file_header::read(&*self.disk)?
                        == StoreFileHeaderKind::Store(FORMAT_VERSION, false)
            }
        };
        let same = same && self.journal.matches_disk(&*self.disk)?;
        if same {
            self.journal
                .replay_new_entries(&*self.disk, &mut self.tables, CATCH_UP_READ_BYTES)?;
        }
        Ok(same)
    }

    /// Runs `work` on the current state. A shared lock is enough.
    pub fn with_reader<T>(
        &self,
        now: UnixMillis,
        work: impl FnOnce(&MvccReader<'_>) -> KvResult<T>,
    ) -> KvResult<T> {
        work(&MvccReader::begin(&self.tables, now)?)
    }

    /// Returns all rows, for a store whose leases begin at `now`.
    pub fn export_rows(&self, now: UnixMillis) -> KvResult<Vec<SnapshotRow>> {
        self.tables.export_rows(now)
    }

    pub fn create_from_rows(
        disk: D,
        rows: impl Iterator<Item = KvResult<SnapshotRow>>,
    ) -> KvResult<()> {
        /// How many bytes of memory rows take before they are written.
        const IMPORT_BATCH_BYTES: usize = 16 << 20;
        let disk = Arc::new(disk);
        init_empty_store(&*disk)?;
        let mut rows = rows.peekable();
        let mut generation = 1;
        while rows.peek().is_some() || generation == 1 {
            let mut tables = MvccTables::new(None);
            let mut bytes = 0;
            while bytes < IMPORT_BATCH_BYTES
                && let Some(row) = rows.next().transpose()?
            {
                bytes += row.key.len() + row.row.len();
                tables.replay_change(row.table, &row.key, Some(&row.row));
            }
            checkpoint_db::checkpoint_tables_into_redb(&disk, &mut tables, generation)?;
            generation += 1;
        }
        file_header::write(&*disk, true)?;
        Ok(disk.sync()?)
    }

    /// Runs `work`, and makes what it changed durable; nothing is kept if it fails, and nothing is
    /// synced if it changes nothing.
    pub fn write<T>(
        &mut self,
        now: UnixMillis,
        work: impl FnOnce(&mut MvccWriter<'_>) -> KvResult<T>,
    ) -> KvResult<T> {
        self.run_write_txn(now, true, work)
    }

    /// As [`StorageEngine::write`], but a power cut may undo the change until the next one is durable. A
    /// crash of this process does not undo it.
    pub fn write_unsynced<T>(
        &mut self,
        now: UnixMillis,
        work: impl FnOnce(&mut MvccWriter<'_>) -> KvResult<T>,
    ) -> KvResult<T> {
        self.run_write_txn(now, false, work)
    }

    fn run_write_txn<T>(
        &mut self,
        now: UnixMillis,
        sync: bool,
        work: impl FnOnce(&mut MvccWriter<'_>) -> KvResult<T>,
    ) -> KvResult<T> {
        if self.stale {
            *self = Self::load_or_repair(&self.disk)?;
        }
        let done =
            MvccWriter::begin_and_expire_leases(&mut self.tables, now).and_then(|mut writer| {
                let out = work(&mut writer)?;
                Ok((out, writer.finish()))
            });
        match done {
            Ok((out, true)) => {
                self.persist_changes(sync)?;
                Ok(out)
            }
            Ok((out, false)) => {
                self.tables.roll_back();
                Ok(out)
            }
            Err(error) => {
                self.tables.roll_back();
                Err(error)
            }
        }
    }

    fn persist_changes(&mut self, sync: bool) -> KvResult<()> {
        if self.generation == 1 && self.journal.is_empty() {
            // The process that wrote the image may have died before its mark was synced. Later
            // checkpoints need no such care: redb syncs last.
            file_header::write(&*self.disk, true)?;
            self.disk.sync()?;
        }
        if self.journal.append(&*self.disk, &self.tables, sync)? {
            self.tables.commit_in_memory();
            return Ok(());
        }
        let first = self.image.is_none();
        if first {
            // The existing data was left by a process that died here, before it counted.
            self.disk.set_len(CHECKPOINT_DB_OFFSET)?;
        }
        mark_old_revisions_compacted(&mut self.tables, RETAINED_REVISIONS)?;
        checkpoint_db::checkpoint_tables_into_redb(
            &self.disk,
            &mut self.tables,
            self.generation + 1,
        )?;
        if first {
            file_header::write(&*self.disk, true)?;
            self.disk.sync()?;
        }
        match Self::load_or_repair(&self.disk) {
            Ok(engine) => *self = engine,
            // The change is durable all the same.
            Err(_) => self.stale = true,
        }
        Ok(())
    }

    /// Loads the store, after redb's recovery if it needs one.
    fn load_or_repair(disk: &Arc<D>) -> KvResult<Self> {
        if let Some(engine) = Self::load(disk)? {
            return Ok(engine);
        }
        let repaired = checkpoint_db::recover_after_crash(disk);
        let lost = || {
            repaired
                .err()
                .unwrap_or_else(|| damaged_store_error("it cannot be recovered"))
        };
        Self::load(disk)?.ok_or_else(lost)
    }
}

/// Makes an empty store. Its first bytes tell that the rest is there.
fn init_empty_store(disk: &impl StorageFile) -> KvResult<()> {
    disk.set_len(0)?;
    disk.set_len(CHECKPOINT_DB_OFFSET)?;
    disk.sync()?;
    file_header::write(disk, false)?;
    Ok(disk.sync()?)
}

/// Looks at the first bytes: `None` if nothing was ever acknowledged, else whether there is an
/// image.
fn validate_file_header(disk: &impl StorageFile) -> KvResult<Option<bool>> {
    let len = disk.len()?;
    if len == 0 {
        return Ok(None);
    }
    if len < file_header::JOURNAL_OFFSET {
        return Err(damaged_store_error("the file was cut off"));
    }
    match file_header::read(disk)? {
        StoreFileHeaderKind::Blank => Ok(None),
        StoreFileHeaderKind::Foreign => Err(not_a_store_error()),
        StoreFileHeaderKind::Store(format, _) if format != FORMAT_VERSION => {
            Err(wrong_file_version_error(format))
        }
        StoreFileHeaderKind::Store(..) if len < CHECKPOINT_DB_OFFSET => {
            Err(damaged_store_error("the file was cut off"))
        }
        StoreFileHeaderKind::Store(_, image) => Ok(Some(image)),
    }
}

impl From<io::Error> for KvError {
    fn from(error: io::Error) -> Self {
        match error.downcast::<Self>() {
            // It has its words already.
            Ok(error) => error,
            Err(error) => redb::StorageError::Io(error).into(),
        }
    }
}

pub(super) fn damaged_store_error(why: &str) -> KvError {
    KvError::from_storage_error(crate::damaged_store_error(why))
}

fn not_a_store_error() -> KvError {
    KvError::from_storage_error(
        Error::failed("the file is not a key-value store of netpipe")
            .with_hint("move it away, or name another place with --state-dir"),
    )
}

fn wrong_file_version_error(format: u32) -> KvError {
    let error = Error::failed(format!(
        "the key-value store's file has format {format}, this netpipe knows format {FORMAT_VERSION}"
    ));
    KvError::from_storage_error(if format > FORMAT_VERSION {
        error.with_hint("a newer netpipe wrote it: upgrade this one")
    } else {
        error.with_hint("a netpipe before the first release wrote it: move it away")
    })
}
