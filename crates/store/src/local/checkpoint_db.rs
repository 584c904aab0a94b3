//! redb's part of the file: as redb writes it, only that it does not begin at the file's begin.
//!
//! It is opened for reading, which changes nothing, and for writing just while the journal is
//! checkpointed into it. Then everything is redb's own: two syncs for the commit, "quick repair"
//! (the allocator's state is kept in the file, so that recovery costs the same however much is
//! stored), and a few syncs more to open and close it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redb::{Builder, Database, DatabaseError, ReadTransaction, ReadableDatabase, StorageBackend};

use super::disk::StorageFile;
use super::file_header::CHECKPOINT_DB_OFFSET;
use crate::state::{MvccTables, purge_compacted_rows};
use crate::{KvError, KvResult};

/// redb's cache. Its default, 1 GiB, would be room for what a registry never holds; a commit may
/// be written early, but stays correct, if it does not fit.
const CACHE_BYTES: usize = 16 << 20;

/// redb's header, as much of it as every commit changes: 64 bytes and two commit slots (redb's
/// `docs/design.md`).
pub(super) const REDB_HEADER_BYTES: usize = 320;

const REDB_MAGIC: &[u8] = b"redb\x1a\x0a\xa9\x0d\x0a";

/// How many changes a checkpoint removes at most of a history that is to be forgotten. That of one
/// journal is less; more is only in files that were never rid of any.
const MAX_PURGED_PER_CHECKPOINT: usize = 10_000;

/// The identity of a state of redb's part.
pub(super) fn read_redb_header_bytes(disk: &impl StorageFile) -> KvResult<[u8; REDB_HEADER_BYTES]> {
    let mut bytes = [0; REDB_HEADER_BYTES];
    disk.read(CHECKPOINT_DB_OFFSET, &mut bytes)?;
    if !bytes.starts_with(REDB_MAGIC) {
        return Err(super::engine::damaged_store_error(
            "the file was overwritten",
        ));
    }
    Ok(bytes)
}

/// Opens it for reading; `None` if its last writer died and it must be [`recover_after_crash`]ed first.
pub(super) fn begin_read_txn<D: StorageFile>(disk: &Arc<D>) -> KvResult<Option<ReadTransaction>> {
    let opened = redb_builder().open_read_only_with_backend(RedbFileRegion::new(disk));
    match opened {
        // The transaction keeps alive what it needs of the database.
        Ok(db) => Ok(Some(db.begin_read()?)),
        Err(DatabaseError::RepairAborted) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

pub(super) fn recover_after_crash<D: StorageFile>(disk: &Arc<D>) -> KvResult<()> {
    match with_writable_db(disk, |_| Ok(())) {
        (_, true) => Err(disk_full_error()),
        (repaired, false) => repaired,
    }
}

/// Writes every change of the tables into it, durably, as a generation, and removes what a
/// compaction has ended. It is made if there is nothing.
pub(super) fn checkpoint_tables_into_redb<D: StorageFile>(
    disk: &Arc<D>,
    tables: &mut MvccTables,
    generation: u64,
) -> KvResult<()> {
    let checkpointed = with_writable_db(disk, |db| {
        let mut txn = db.begin_write()?;
        txn.set_quick_repair(true);
        let done = tables.write_checkpoint(&txn, generation);
        match done.and_then(|()| purge_compacted_rows(&txn, MAX_PURGED_PER_CHECKPOINT)) {
            Ok(_) => txn.commit().map_err(KvError::from),
            Err(error) => {
                // The first error is the one that tells.
                let _ = txn.abort();
                Err(error)
            }
        }
    });
    match checkpointed {
        (Err(_), true) => Err(disk_full_error()),
        (checkpointed, _) => checkpointed,
    }
}

/// Opens it for writing, and closes it; returns what came of the work, and whether the disk was
/// full at any time. redb says so of the first write alone, and never of those that close it.
fn with_writable_db<D: StorageFile, T>(
    disk: &Arc<D>,
    work: impl FnOnce(&Database) -> KvResult<T>,
) -> (KvResult<T>, bool) {
    let part = RedbFileRegion::new(disk);
    let full = part.full.clone();
    let opened = redb_builder()
        .create_with_backend(part)
        .map_err(KvError::from);
    let done = opened.and_then(|db| work(&db));
    (done, full.load(Ordering::Relaxed))
}

fn disk_full_error() -> KvError {
    io::Error::from(io::ErrorKind::StorageFull).into()
}

fn redb_builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE_BYTES);
    builder
}

/// The file from the image on.
#[derive(Debug)]
struct RedbFileRegion<D> {
    disk: Arc<D>,
    /// Whether the disk ever had no room.
    full: Arc<AtomicBool>,
}

impl<D: StorageFile> RedbFileRegion<D> {
    fn new(disk: &Arc<D>) -> Self {
        Self {
            disk: disk.clone(),
            full: Arc::default(),
        }
    }

    fn flag_if_disk_full(&self, done: io::Result<()>) -> io::Result<()> {
        if let Err(error) = &done
            && error.kind() == io::ErrorKind::StorageFull
        {
            self.full.store(true, Ordering::Relaxed);
        }
        done
    }
}

impl<D: StorageFile> StorageBackend for RedbFileRegion<D> {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.len()?.saturating_sub(CHECKPOINT_DB_OFFSET))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.disk.read(CHECKPOINT_DB_OFFSET + offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.flag_if_disk_full(self.disk.set_len(CHECKPOINT_DB_OFFSET + len))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.flag_if_disk_full(self.disk.sync())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.flag_if_disk_full(self.disk.write(CHECKPOINT_DB_OFFSET + offset, data))
    }
}
