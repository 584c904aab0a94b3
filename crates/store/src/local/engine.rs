//! Opens, recovers, reads and writes the embedded store. The caller has locked the file.
//!
//! Committing to the database, redb, takes several syncs, which would be most of the time of a
//! `netpipe attach`. So a change is just an entry in a *journal* within the same file, synced
//! before it is acknowledged (except by `write_unsynced`). Opening the store replays the journal in
//! memory, on top of the database.
//!
//! When the journal is full, a *checkpoint* writes all of it into redb, and increments a
//! *generation* number there. The journal's checksums depend on that number, so the same commit
//! also empties the journal. No synced change is ever lost:
//!
//! *If a process dies*, the page cache has its writes in order, so an entry is either complete or
//! has a wrong checksum. A checkpoint is a redb commit: redb recovers either to before it, where
//! the journal is still valid, or to after it, where the new generation invalidates the journal.
//!
//! *If the power fails*, synced entries survive, and so do all entries before them. A torn entry
//! has a wrong checksum, and ends the journal. The journal is overwritten from its start only after
//! the checkpoint that replaced it is durable.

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

/// The size of the first journal read when a store is opened; most journals fit into it.
const INITIAL_JOURNAL_READ_BYTES: usize = 32 << 10;
/// The size of a journal read when catching up; about what one change adds.
const CATCH_UP_READ_BYTES: usize = 256;

/// The number of past revisions that each checkpoint keeps for reads and watches. netpipe itself
/// needs no history, and without a limit old revisions would soon fill most of the file.
const RETAINED_REVISIONS: Revision = 1000;

/// The generation that the first checkpoint writes.
const FIRST_GENERATION: u64 = 1;

#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteMode {
    Synced,
    Unsynced,
}

/// An open embedded store. The caller must hold the file's lock during each call.
#[derive(Debug)]
pub struct StorageEngine<D: StorageFile> {
    disk: Arc<D>,
    /// redb's header as last read, to detect other processes' checkpoints; `None` before the first
    /// checkpoint.
    redb_header: Option<[u8; REDB_HEADER_BYTES]>,
    /// The store's current contents: the last checkpoint, with the journal's changes on top in
    /// memory.
    tables: MvccTables,
    /// The number of the last checkpoint; 0 before the first.
    generation: u64,
    /// How far this engine has read or written the journal.
    journal: JournalCursor,
    /// Whether the file has a header, that is, its creation was completed.
    is_initialized: bool,
    /// Whether reloading failed after a checkpoint. The engine must then be reloaded before the
    /// next write.
    stale: bool,
}

impl<D: StorageFile> StorageEngine<D> {
    /// Opens the store for writing. Creates it if the file is empty, and recovers it after a crash.
    /// Needs the exclusive lock.
    pub fn open_or_create(disk: D) -> KvResult<Self> {
        let disk = Arc::new(disk);
        let engine = Self::load_or_repair(&disk)?;
        if engine.is_initialized {
            return Ok(engine);
        }

        init_empty_store(&*disk)?;
        Self::load_or_repair(&disk)
    }

    pub fn is_empty_store(&self) -> bool {
        self.redb_header.is_none() && self.journal.is_empty()
    }

    /// Opens the store without changing it. Returns `None` if it needs crash recovery, which
    /// requires opening it for writing. A shared lock is enough.
    pub fn open_read_only(disk: D) -> KvResult<Option<Self>> {
        Self::load(&Arc::new(disk))
    }

    fn load_or_repair(disk: &Arc<D>) -> KvResult<Self> {
        if let Some(engine) = Self::load(disk)? {
            return Ok(engine);
        }

        // A recovery error counts only if the store still cannot be loaded.
        let recovery_result = checkpoint_db::recover_after_crash(disk);
        if let Some(engine) = Self::load(disk)? {
            return Ok(engine);
        }
        recovery_result?;
        Err(damaged_store_error("it cannot be recovered"))
    }

    /// Loads the checkpoint and replays the journal. Returns `None` if redb needs crash recovery.
    fn load(disk: &Arc<D>) -> KvResult<Option<Self>> {
        let contents = validate_file_header(&**disk)?;
        let is_initialized = contents != FileContents::Nothing;

        // Open the database, if a checkpoint has created one. Its header is kept, so that a later
        // checkpoint by another process can be noticed.
        let mut redb_header = None;
        let mut read_txn = None;
        if contents == FileContents::JournalAndDatabase {
            redb_header = Some(checkpoint_db::read_redb_header_bytes(&**disk)?);
            let Some(txn) = checkpoint_db::begin_read_txn(disk)? else {
                return Ok(None);
            };
            read_txn = Some(Arc::new(txn));
        }

        // The checkpoint's generation tells which journal entries are valid.
        let mut tables = MvccTables::new(read_txn.as_ref());
        let generation = tables.checkpoint_generation()?;
        let mut journal = JournalCursor::cursor_at_start_of_journal_generation(generation);
        if is_initialized {
            journal.replay_new_entries(&**disk, &mut tables, INITIAL_JOURNAL_READ_BYTES)?;
        }

        Ok(Some(Self {
            disk: disk.clone(),
            redb_header,
            tables,
            generation,
            journal,
            is_initialized,
            stale: false,
        }))
    }

    /// Reads what other processes have written since the caller last held the lock. Returns false
    /// if the engine cannot catch up and must be reopened.
    pub fn catch_up_with_disk(&mut self) -> KvResult<bool> {
        if self.stale {
            return Ok(false);
        }

        if !self.has_latest_checkpoint()?
            || !self.journal.is_last_read_entry_still_on_disk(&*self.disk)?
        {
            return Ok(false);
        }

        self.journal.replay_new_entries(&*self.disk, &mut self.tables, CATCH_UP_READ_BYTES)?;
        Ok(true)
    }

    /// Returns whether no other process has written a checkpoint since this engine was loaded.
    fn has_latest_checkpoint(&self) -> KvResult<bool> {
        if let Some(redb_header) = self.redb_header {
            return Ok(checkpoint_db::read_redb_header_bytes(&*self.disk)? == redb_header);
        }

        let has_database = false;
        let expected_header = StoreFileHeaderKind::Store(FORMAT_VERSION, has_database);
        Ok(self.is_initialized && file_header::read(&*self.disk)? == expected_header)
    }

    /// Runs `work` on the current state. A shared lock is enough.
    pub fn with_reader<T>(
        &self,
        now: UnixMillis,
        work: impl FnOnce(&MvccReader<'_>) -> KvResult<T>,
    ) -> KvResult<T> {
        work(&MvccReader::begin(&self.tables, now)?)
    }

    /// Exports all rows, with every lease restarted at `now`.
    pub fn export_rows(&self, now: UnixMillis) -> KvResult<Vec<SnapshotRow>> {
        self.tables.export_rows(now)
    }

    /// Initialises `disk` as a store that holds `rows`, all in redb and none in the journal.
    pub fn create_from_rows(
        disk: D,
        rows: impl Iterator<Item = KvResult<SnapshotRow>>,
    ) -> KvResult<()> {
        let disk = Arc::new(disk);
        init_empty_store(&*disk)?;

        // Write at least one checkpoint, so that the database exists even without rows.
        let mut rows = rows.peekable();
        let mut generation = FIRST_GENERATION;
        loop {
            let mut tables = load_next_import_rows_into_memory(&mut rows)?;
            checkpoint_db::checkpoint_tables_into_redb(&disk, &mut tables, generation)?;
            if rows.peek().is_none() {
                return write_has_database_flag_to_file_header(&*disk);
            }
            generation += 1;
        }
    }

    /// Runs `work`, and makes its changes durable, together with the revocation of expired leases.
    /// If `work` fails, all of that is rolled back. If nothing changes, nothing is synced.
    pub fn write<T>(
        &mut self,
        now: UnixMillis,
        work: impl FnOnce(&mut MvccWriter<'_>) -> KvResult<T>,
    ) -> KvResult<T> {
        self.run_write_txn(now, WriteMode::Synced, work)
    }

    /// Like [`StorageEngine::write`], but without the sync: a power cut may undo the change until
    /// the next synced write. A process crash does not undo it.
    pub fn write_unsynced<T>(
        &mut self,
        now: UnixMillis,
        work: impl FnOnce(&mut MvccWriter<'_>) -> KvResult<T>,
    ) -> KvResult<T> {
        self.run_write_txn(now, WriteMode::Unsynced, work)
    }

    /// Runs `work` as one transaction, for `write` and `write_unsynced`. The changes are made in
    /// memory first, and then persisted or rolled back. If persisting fails, they may stay in
    /// memory, so the caller must drop the engine.
    fn run_write_txn<T>(
        &mut self,
        now: UnixMillis,
        mode: WriteMode,
        work: impl FnOnce(&mut MvccWriter<'_>) -> KvResult<T>,
    ) -> KvResult<T> {
        if self.stale {
            *self = Self::load_or_repair(&self.disk)?;
        }

        let result =
            MvccWriter::begin_and_expire_leases(&mut self.tables, now).and_then(|mut writer| {
                let output = work(&mut writer)?;
                let has_changes = writer.finish();
                Ok((output, has_changes))
            });
        let (output, has_changes) = match result {
            Ok(outcome) => outcome,
            Err(error) => {
                self.tables.roll_back();
                return Err(error);
            }
        };

        if has_changes {
            self.persist_changes(mode)?;
        } else {
            self.tables.roll_back();
        }
        Ok(output)
    }

    /// Writes the uncommitted changes to the journal, or checkpoints everything if they do not fit.
    fn persist_changes(&mut self, mode: WriteMode) -> KvResult<()> {
        // The process that wrote the first checkpoint may have died before it synced the file's
        // header, which announces the database. So write and sync the header again. Later
        // checkpoints do not change the header, and end with redb's sync.
        let follows_first_checkpoint =
            self.generation == FIRST_GENERATION && self.journal.is_empty();
        if follows_first_checkpoint {
            write_has_database_flag_to_file_header(&*self.disk)?;
        }

        let sync = mode == WriteMode::Synced;
        let was_appended = self.journal.append(&*self.disk, &self.tables, sync)?;
        if !was_appended {
            return self.checkpoint_and_reload();
        }
        self.tables.commit_in_memory();
        Ok(())
    }

    /// Writes all changes into redb, which empties the journal.
    fn checkpoint_and_reload(&mut self) -> KvResult<()> {
        let is_first_checkpoint = self.redb_header.is_none();
        if is_first_checkpoint {
            // Discard anything left by a process that died during the first checkpoint.
            self.disk.set_len(CHECKPOINT_DB_OFFSET)?;
        }
        // Keep just the latest revisions, and write everything under the next generation, which
        // invalidates the journal.
        mark_old_revisions_compacted(&mut self.tables, RETAINED_REVISIONS)?;
        checkpoint_db::checkpoint_tables_into_redb(
            &self.disk,
            &mut self.tables,
            self.generation + 1,
        )?;

        // The file's header announces the database only now that the database is complete.
        if is_first_checkpoint {
            write_has_database_flag_to_file_header(&*self.disk)?;
        }

        match Self::load_or_repair(&self.disk) {
            Ok(engine) => *self = engine,
            // Reloading failed, but the checkpoint is already durable. Report success, and mark the
            // engine as needing a reload.
            Err(_) => self.stale = true,
        }
        Ok(())
    }
}

/// Collects the next rows in memory, as many as one checkpoint of an import writes.
fn load_next_import_rows_into_memory(
    rows: &mut impl Iterator<Item = KvResult<SnapshotRow>>,
) -> KvResult<MvccTables> {
    const IMPORT_BATCH_BYTES: usize = 16 << 20;

    // `None` gives tables with no database below them, so they hold just this batch.
    let mut tables = MvccTables::new(None);
    let mut bytes = 0;
    while bytes < IMPORT_BATCH_BYTES
        && let Some(row) = rows.next().transpose()?
    {
        bytes += row.key.len() + row.row.len();
        tables.replay_change(row.table, &row.key, Some(&row.row));
    }
    Ok(tables)
}

/// Durably records in the file's header that the file has a redb database.
fn write_has_database_flag_to_file_header(disk: &impl StorageFile) -> KvResult<()> {
    let has_database = true;
    file_header::write(disk, has_database)?;
    Ok(disk.sync()?)
}

/// Initialises an empty store. The header is written last, so that it marks the file as complete.
fn init_empty_store(disk: &impl StorageFile) -> KvResult<()> {
    disk.set_len(0)?;
    disk.set_len(CHECKPOINT_DB_OFFSET)?;
    disk.sync()?;

    let has_database = false;
    file_header::write(disk, has_database)?;
    Ok(disk.sync()?)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FileContents {
    /// The file was never initialised.
    Nothing,
    /// There has been no checkpoint yet.
    JournalOnly,
    JournalAndDatabase,
}

fn validate_file_header(disk: &impl StorageFile) -> KvResult<FileContents> {
    let file_len = disk.len()?;
    if file_len == 0 {
        return Ok(FileContents::Nothing);
    }
    if file_len < file_header::JOURNAL_OFFSET {
        return Err(damaged_store_error("the file was cut off"));
    }

    match file_header::read(disk)? {
        StoreFileHeaderKind::Blank => Ok(FileContents::Nothing),
        StoreFileHeaderKind::Foreign => Err(not_a_store_error()),
        StoreFileHeaderKind::Store(format, _) if format != FORMAT_VERSION => {
            Err(wrong_file_version_error(format))
        }
        StoreFileHeaderKind::Store(..) if file_len < CHECKPOINT_DB_OFFSET => {
            Err(damaged_store_error("the file was cut off"))
        }
        StoreFileHeaderKind::Store(_, true) => Ok(FileContents::JournalAndDatabase),
        StoreFileHeaderKind::Store(_, false) => Ok(FileContents::JournalOnly),
    }
}

impl From<io::Error> for KvError {
    fn from(error: io::Error) -> Self {
        match error.downcast::<Self>() {
            // The I/O error wraps a `KvError`, which already has its message.
            Ok(error) => error,
            Err(error) => redb::StorageError::Io(error).into(),
        }
    }
}

pub(super) fn damaged_store_error(reason: &str) -> KvError {
    KvError::from_storage_error(crate::damaged_store_error(reason))
}

fn not_a_store_error() -> KvError {
    KvError::from_storage_error(
        Error::failed("the file is not a key-value store of netpipe")
            .with_hint("move it away, or specify another directory with --state-dir"),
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
