//! The redb database within the embedded store's file, after the journal.
//!
//! The database is opened for writing only for a *checkpoint*, which moves a full journal into it,
//! or to recover from a crash. redb's quick repair keeps the allocator's state in the file, so that
//! recovery time does not grow with the data.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redb::{
    BackendError, Builder, Database, DatabaseError, ReadTransaction, ReadableDatabase,
    StorageBackend,
};

use super::disk::StorageFile;
use super::file_header::CHECKPOINT_DB_OFFSET;
use crate::state::{MvccTables, purge_compacted_rows};
use crate::{KvError, KvResult};

/// The size of redb's cache; the default of 1 GiB is far more than netpipe's records need. A commit
/// that does not fit is written out early, but stays correct.
const CACHE_BYTES: usize = 16 << 20;

/// The size of the part of redb's header that every commit changes: 64 bytes and two commit slots
/// (redb's `docs/design.md`).
pub(super) const REDB_HEADER_BYTES: usize = 320;

const REDB_MAGIC: &[u8] = b"redb\x1a\x0a\xa9\x0d\x0a";

/// The maximum number of compacted changes that one checkpoint deletes. A full journal holds fewer
/// changes than this, so the limit matters only for a file that was never purged.
const MAX_PURGED_PER_CHECKPOINT: usize = 10_000;

/// Reads redb's header, which changes with every commit and so identifies the database's state.
pub(super) fn read_redb_header_bytes(disk: &impl StorageFile) -> KvResult<[u8; REDB_HEADER_BYTES]> {
    let mut bytes = [0; REDB_HEADER_BYTES];
    disk.read(CHECKPOINT_DB_OFFSET, &mut bytes)?;
    if !bytes.starts_with(REDB_MAGIC) {
        return Err(super::engine::damaged_store_error("the file was overwritten"));
    }
    Ok(bytes)
}

/// Begins a read transaction. Returns `None` if the last writer crashed, and
/// [`recover_after_crash`] must run first.
pub(super) fn begin_read_txn<D: StorageFile>(disk: &Arc<D>) -> KvResult<Option<ReadTransaction>> {
    let result = redb_builder().open_read_only_with_backend(RedbFileRegion::new(disk));
    match result {
        // The transaction keeps the parts of `db` that it needs alive.
        Ok(db) => Ok(Some(db.begin_read()?)),
        Err(DatabaseError::RepairAborted) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Repairs the database after a writer crashed. redb does the repair when it is opened for writing.
pub(super) fn recover_after_crash<D: StorageFile>(disk: &Arc<D>) -> KvResult<()> {
    let outcome = with_writable_db(disk, |_| Ok(()));
    if outcome.was_disk_full {
        return Err(disk_full_error());
    }
    outcome.result
}

/// Durably writes all changes in `tables` to redb as checkpoint number `generation`, and deletes a
/// batch of compacted rows. Creates the database if there is none.
pub(super) fn checkpoint_tables_into_redb<D: StorageFile>(
    disk: &Arc<D>,
    tables: &mut MvccTables,
    generation: u64,
) -> KvResult<()> {
    let outcome = with_writable_db(disk, |db| {
        let mut txn = db.begin_write()?;
        txn.set_quick_repair(true);
        let written = tables.write_checkpoint(&txn, generation);
        match written.and_then(|()| purge_compacted_rows(&txn, MAX_PURGED_PER_CHECKPOINT)) {
            Ok(_) => txn.commit().map_err(KvError::from),
            Err(error) => {
                // Ignore an abort error: the original error is more useful.
                let _ = txn.abort();
                Err(error)
            }
        }
    });

    if outcome.was_disk_full && outcome.result.is_err() {
        return Err(disk_full_error());
    }
    outcome.result
}

struct WriteOutcome {
    result: KvResult<()>,
    /// Whether any write failed on a full disk. `result` is not enough for that: redb reports a full
    /// disk only for the first failed write, and never while closing.
    was_disk_full: bool,
}

fn with_writable_db<D: StorageFile>(
    disk: &Arc<D>,
    work: impl FnOnce(&Database) -> KvResult<()>,
) -> WriteOutcome {
    let region = RedbFileRegion::new(disk);
    let disk_full = region.disk_full.clone();
    let db = redb_builder().create_with_backend(region).map_err(KvError::from);
    let result = db.and_then(|db| work(&db));
    WriteOutcome { result, was_disk_full: disk_full.load(Ordering::Relaxed) }
}

fn disk_full_error() -> KvError {
    io::Error::from(io::ErrorKind::StorageFull).into()
}

fn redb_builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE_BYTES);
    builder
}

/// The part of the store's file from `CHECKPOINT_DB_OFFSET` on, as redb's storage backend.
#[derive(Debug)]
struct RedbFileRegion<D> {
    disk: Arc<D>,
    disk_full: Arc<AtomicBool>,
}

impl<D: StorageFile> RedbFileRegion<D> {
    fn new(disk: &Arc<D>) -> Self {
        Self { disk: disk.clone(), disk_full: Arc::default() }
    }

    fn flag_if_disk_full(&self, result: io::Result<()>) -> Result<(), BackendError> {
        if let Err(error) = &result
            && error.kind() == io::ErrorKind::StorageFull
        {
            self.disk_full.store(true, Ordering::Relaxed);
        }
        Ok(result?)
    }
}

impl<D: StorageFile> StorageBackend for RedbFileRegion<D> {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.disk.len()?.saturating_sub(CHECKPOINT_DB_OFFSET))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.disk.read(CHECKPOINT_DB_OFFSET + offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.flag_if_disk_full(self.disk.set_len(CHECKPOINT_DB_OFFSET + len))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.flag_if_disk_full(self.disk.sync())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.flag_if_disk_full(self.disk.write(CHECKPOINT_DB_OFFSET + offset, data))
    }
}
