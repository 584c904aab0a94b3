//! The database file of `netpipe kv serve`: redb inside a `ChecksummedFile`.
//!
//! A checkpoint is a single commit, which includes its position in the log, so a crash during one
//! only lengthens the next start. A *bulk load* fills a new file from scratch, as for a snapshot,
//! with a larger cache and fewer syncs.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use openraft::alias::{LogIdOf, StoredMembershipOf};
use redb::{
    Builder, CompactionMode, Database, ReadTransaction, ReadableDatabase as _, StorageBackend as _,
    WriteTransaction,
};
use serde::{Deserialize, Serialize};

use super::background_sync;
use super::checksummed_file::{
    self, ChecksummedFile, DiskFullRetryFlags, FORMAT_VERSION, StateFileFormatCheck,
    detect_blank_foreign_or_state_file,
};
use crate::{TypeConfig, stats};
use netpipe_base::{Error, private_open_options};
use netpipe_store::local::disk::StorageFile;
use netpipe_store::state::ChangesToCheckpoint;
use netpipe_store::{KvError, KvResult};

#[derive(Clone, Copy)]
struct CheckpointDbLimits {
    cache_bytes: usize,
    /// The maximum number of bytes written between syncs. The Raft log's next sync may have to wait
    /// until these bytes are on the disk too.
    max_unsynced_bytes: usize,
}

/// The limits for the live database. The cache is small, because the kernel's page cache holds the
/// other pages.
const RUNTIME_LIMITS: CheckpointDbLimits =
    CheckpointDbLimits { cache_bytes: 12 << 20, max_unsynced_bytes: 256 << 10 };

/// The limits for bulk loading, which would take three times as long with the runtime limits.
const BULK_LOAD_LIMITS: CheckpointDbLimits =
    CheckpointDbLimits { cache_bytes: 32 << 20, max_unsynced_bytes: 16 << 20 };

/// The number of bytes per commit during bulk loading. It is well below the cache size, because a
/// page that is evicted before its commit must be written, read back for its checksum, and written
/// again.
pub(super) const BULK_LOAD_COMMIT_BYTES: usize = BULK_LOAD_LIMITS.cache_bytes / 8;

/// The maximum number of compacted changes that one checkpoint deletes (its "sweep"), each with the
/// old value that it made obsolete. This many take about a second.
const MAX_COMPACTED_ROWS_PER_SWEEP: usize = 100_000;

/// The keys of the two bookkeeping rows that each commit updates: the position in the log, and the
/// approximate bytes of the stored rows.
const APPLIED_POSITION_KEY: &[u8] = b"raft";
const LIVE_BYTES_KEY: &[u8] = b"live";

/// The id of the last applied log entry, and the membership at that point.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedLogPosition {
    pub applied: Option<LogIdOf<TypeConfig>>,
    /// The last membership in the log up to `applied`.
    pub membership: StoredMembershipOf<TypeConfig>,
}

#[derive(Debug)]
pub(super) struct CheckpointDb {
    db: Database,
    /// The file underneath `db`, without the layer of checksums.
    disk: Arc<dyn StorageFile>,
}

/// A read-only view of the database as of one checkpoint.
#[derive(Debug, Clone)]
pub(super) struct CheckpointView {
    /// The database, kept open because `rows` reads from it.
    pub(super) checkpoint_db: Arc<CheckpointDb>,
    pub(super) rows: Arc<ReadTransaction>,
    pub(super) position: AppliedLogPosition,
    /// The approximate bytes of the stored rows, without free pages.
    pub(super) live_bytes: u64,
}

pub(super) struct WrittenCheckpoint {
    pub(super) view: CheckpointView,
    /// Whether compacted rows are left for the next checkpoint to delete.
    pub(super) more_to_sweep: bool,
}

#[derive(Default)]
struct CommitOutcome {
    /// The approximate bytes of all stored rows.
    live_bytes: u64,
    /// Whether work is left for another commit.
    has_more: bool,
}

impl CheckpointDb {
    pub(super) fn open_or_create(
        path: &Path,
        disk_full_flags: &Arc<DiskFullRetryFlags>,
    ) -> netpipe_base::Result<Self> {
        let file = Arc::new(Self::open_and_lock_file(path)?);
        let disk: Arc<dyn StorageFile> = Arc::new(file);
        let add_path = |error| Error::from(error).with_prefix(&path.display().to_string());
        Self::open_or_create_db_in_open_file(disk, disk_full_flags).map_err(add_path)
    }

    /// Opens or creates the file at `path` without looking at its contents. Fails if another
    /// process holds its lock.
    fn open_and_lock_file(path: &Path) -> netpipe_base::Result<File> {
        let add_path = |error: Error| error.with_prefix(&path.display().to_string());
        let open_error =
            |cause: io::Error| add_path(Error::failed("cannot open the state").with_cause(cause));

        let file =
            private_open_options().create(true).truncate(false).open(path).map_err(open_error)?;
        if !lock_file_with_retries(&file) {
            return Err(add_path(
                Error::conflict("another process has the state open")
                    .with_hint("stop it, or give this member a data directory of its own"),
            ));
        }
        Ok(file)
    }

    /// Like `open_or_create`, but for a file that is already open. Creates a database if the file
    /// is blank, and refuses a foreign file or another format.
    pub(super) fn open_or_create_db_in_open_file(
        disk: Arc<dyn StorageFile>,
        disk_full_flags: &Arc<DiskFullRetryFlags>,
    ) -> KvResult<Self> {
        match detect_blank_foreign_or_state_file(&*disk)? {
            StateFileFormatCheck::Blank => {
                return Self::create_empty(disk, disk_full_flags, RUNTIME_LIMITS);
            }
            StateFileFormatCheck::Foreign => {
                return Err(KvError::from_storage_error(not_a_state_file_error()));
            }
            StateFileFormatCheck::State(format) if format != FORMAT_VERSION => {
                return Err(KvError::from_storage_error(format_mismatch_error(format)));
            }
            StateFileFormatCheck::State(_) => {}
        }
        Self::open_redb(disk, disk_full_flags, RUNTIME_LIMITS)
    }

    /// Creates an empty database. The magic header is written last, so a file left by an
    /// interrupted attempt still counts as blank.
    fn create_empty(
        disk: Arc<dyn StorageFile>,
        disk_full_flags: &Arc<DiskFullRetryFlags>,
        limits: CheckpointDbLimits,
    ) -> KvResult<Self> {
        disk.set_len(0)?;
        checksummed_file::reset_to_blank_header(&*disk)?;
        let database = Self::open_redb(disk, disk_full_flags, limits)?;
        // An empty first commit stores the initial position and a size of 0.
        database.commit_txn_with_raft_log_position(&AppliedLogPosition::default(), |_| {
            Ok(CommitOutcome::default())
        })?;
        checksummed_file::write_and_sync_magic_header(&*database.disk)?;
        Ok(database)
    }

    /// Opens redb on `disk` through the layer of checksums, without checking the file's format.
    fn open_redb(
        disk: Arc<dyn StorageFile>,
        disk_full_flags: &Arc<DiskFullRetryFlags>,
        limits: CheckpointDbLimits,
    ) -> KvResult<Self> {
        let checksummed = ChecksummedFile::open(
            disk.clone(),
            disk_full_flags.clone(),
            limits.max_unsynced_bytes,
        )?;
        let mut builder = Builder::new();
        builder.set_cache_size(limits.cache_bytes);
        let db = builder.create_with_backend(checksummed)?;
        Ok(Self { db, disk })
    }

    /// Returns a view of the latest checkpoint, which later checkpoints do not affect.
    pub(super) fn open_read_view(self: &Arc<Self>) -> KvResult<CheckpointView> {
        let rows = Arc::new(self.db.begin_read()?);

        let position = match netpipe_store::state::read_meta_row(&rows, APPLIED_POSITION_KEY)? {
            Some(row) => postcard::from_bytes(&row).map_err(|cause| {
                let error =
                    netpipe_store::damaged_store_error("its position in the log cannot be read");
                KvError::from_storage_error(error.with_cause(cause))
            })?,
            None => AppliedLogPosition::default(),
        };

        let live_bytes = netpipe_store::state::read_meta_row(&rows, LIVE_BYTES_KEY)?;
        // The size is a big-endian `u64`. A missing or short row counts as 0.
        let live_bytes = live_bytes.and_then(|row| Some(u64::from_be_bytes(*row.first_chunk()?)));
        Ok(CheckpointView {
            checkpoint_db: self.clone(),
            rows,
            position,
            live_bytes: live_bytes.unwrap_or(0),
        })
    }

    /// Commits `frozen`, the changes that have been set aside for this checkpoint, with their log
    /// position. Also deletes a batch of compacted rows.
    pub(super) fn write_checkpoint(
        self: &Arc<Self>,
        frozen: &ChangesToCheckpoint,
        position: &AppliedLogPosition,
    ) -> KvResult<WrittenCheckpoint> {
        let live_bytes_before = self.open_read_view()?.live_bytes;
        let outcome = self.commit_txn_with_raft_log_position(position, |txn| {
            // Both byte counts are signed differences; the sweep's is zero or negative.
            let write_delta = frozen.write_checkpoint(txn)?;
            let (sweep_delta, has_more) =
                netpipe_store::state::purge_compacted_rows(txn, MAX_COMPACTED_ROWS_PER_SWEEP)?;
            let live_bytes = live_bytes_before.saturating_add_signed(write_delta + sweep_delta);
            Ok(CommitOutcome { live_bytes, has_more })
        })?;

        Ok(WrittenCheckpoint { view: self.open_read_view()?, more_to_sweep: outcome.has_more })
    }

    /// Bulk-loads a new, compact database at `path`. `load_batch` fills one commit, and returns the
    /// approximate bytes added and whether more remains. A full disk is an error, unless
    /// `retry_flags` is set, in which case writes wait for space.
    pub(super) fn bulk_load_new_db_at_path(
        path: &Path,
        retry_flags: Option<&Arc<DiskFullRetryFlags>>,
        position: &AppliedLogPosition,
        load_batch: impl FnMut(&WriteTransaction) -> KvResult<(u64, bool)>,
    ) -> netpipe_base::Result<()> {
        let no_retries = flags_to_fail_when_disk_full();
        let disk_full_flags = retry_flags.unwrap_or(&no_retries);
        let fill =
            |disk| Self::bulk_load_db_into_open_file(&disk, disk_full_flags, position, load_batch);

        let file = Self::open_and_lock_file(path)?;
        // The outer error is from the background syncing, and the inner one from the load itself.
        let load_result =
            background_sync::write_while_syncing(file, fill).map_err(KvError::from)?;
        Ok(load_result?)
    }

    /// Creates, fills and compacts a database on `disk`.
    ///
    /// Each step opens and closes the database, for two reasons. redb trims trailing free pages on
    /// close. And it can skip a full scan for free pages after a crash only if it was once closed
    /// cleanly.
    fn bulk_load_db_into_open_file(
        disk: &Arc<dyn StorageFile>,
        disk_full_flags: &Arc<DiskFullRetryFlags>,
        position: &AppliedLogPosition,
        load_batch: impl FnMut(&WriteTransaction) -> KvResult<(u64, bool)>,
    ) -> KvResult<()> {
        let open = || Self::open_redb(disk.clone(), disk_full_flags, BULK_LOAD_LIMITS);

        Self::create_for_bulk_load(disk, disk_full_flags)?;
        let live_bytes = open()?.load_all_batches(position, load_batch)?;

        let max_file_size = live_bytes + live_bytes / 2;
        if disk.len().is_ok_and(|size| size > max_file_size) {
            open()?.db.compact(CompactionMode::Balanced)?;
        }
        Ok(())
    }

    fn create_for_bulk_load(
        disk: &Arc<dyn StorageFile>,
        disk_full_flags: &Arc<DiskFullRetryFlags>,
    ) -> KvResult<()> {
        let database = Self::create_empty(disk.clone(), disk_full_flags, BULK_LOAD_LIMITS)?;
        drop(database);

        // The file is opened without redb, just to change its length.
        let max_unsynced_bytes = 0;
        let file =
            ChecksummedFile::open(disk.clone(), disk_full_flags.clone(), max_unsynced_bytes)?;
        Ok(grow_file_to_power_of_two(&file)?)
    }

    fn load_all_batches(
        &self,
        position: &AppliedLogPosition,
        mut load_batch: impl FnMut(&WriteTransaction) -> KvResult<(u64, bool)>,
    ) -> KvResult<u64> {
        let mut live_bytes = 0;
        loop {
            let outcome = self.commit_txn_with_raft_log_position(position, |txn| {
                let (added_bytes, has_more) = load_batch(txn)?;
                Ok(CommitOutcome { live_bytes: live_bytes + added_bytes, has_more })
            })?;
            live_bytes = outcome.live_bytes;
            if !outcome.has_more {
                return Ok(live_bytes);
            }
        }
    }

    /// Runs `write` in a transaction, and commits it durably together with the log position
    /// `position`. Returns what `write` returned.
    ///
    /// The commit uses redb's quick repair mode, which syncs in two phases and avoids a full scan
    /// after a crash.
    fn commit_txn_with_raft_log_position(
        &self,
        position: &AppliedLogPosition,
        write: impl FnOnce(&WriteTransaction) -> KvResult<CommitOutcome>,
    ) -> KvResult<CommitOutcome> {
        let mut txn = self.db.begin_write()?;
        txn.set_quick_repair(true);
        let outcome = write(&txn).and_then(|outcome| {
            write_log_position_and_live_size(&txn, position, outcome.live_bytes)?;
            Ok(outcome)
        });

        match outcome {
            Ok(outcome) => {
                let start = Instant::now();
                txn.commit()?;
                stats::DB_COMMIT_LATENCY.observe(start.elapsed());
                Ok(outcome)
            }
            Err(error) => {
                // Ignore an abort error: the original error is more useful.
                let _ = txn.abort();
                Err(error)
            }
        }
    }

    pub(super) fn file_size(&self) -> u64 {
        self.disk.len().unwrap_or(0)
    }
}

/// Returns flags with which a write fails on a full disk. Writes wait for space unless the member
/// is shutting down, so these flags say that it is.
fn flags_to_fail_when_disk_full() -> Arc<DiskFullRetryFlags> {
    Arc::new(DiskFullRetryFlags {
        shutting_down: AtomicBool::new(true),
        ..DiskFullRetryFlags::default()
    })
}

fn write_log_position_and_live_size(
    txn: &WriteTransaction,
    position: &AppliedLogPosition,
    live_bytes: u64,
) -> KvResult<()> {
    let row = postcard::to_vec(position).map_err(|cause| {
        let error = Error::failed("cannot write the position in the log");
        KvError::from_storage_error(error.with_cause(cause))
    })?;
    netpipe_store::state::put_meta_row(txn, APPLIED_POSITION_KEY, &row)?;
    netpipe_store::state::put_meta_row(txn, LIVE_BYTES_KEY, &live_bytes.to_be_bytes())?;
    Ok(())
}

/// Grows a closed database to redb's header page plus a power-of-two number of pages.
///
/// redb doubles a full file, and allocates from the smallest free block. With any other file size,
/// that block is at the end of the file, and compacting the file later takes longer than the bulk
/// load.
fn grow_file_to_power_of_two(file: &ChecksummedFile) -> io::Result<()> {
    const PAGE_BYTES: u64 = 4096;
    const MIN_DATA_BYTES: u64 = 64 * PAGE_BYTES;
    let data_bytes = file.len()?.max(MIN_DATA_BYTES).next_power_of_two();
    Ok(file.set_len(PAGE_BYTES + data_bytes)?)
}

/// Locks the file, and retries for about two seconds in case a process is just exiting. Returns
/// whether the lock was acquired.
fn lock_file_with_retries(file: &File) -> bool {
    const MAX_LOCK_ATTEMPTS: usize = 40;
    const RETRY_INTERVAL: Duration = Duration::from_millis(50);

    for attempt in 0..MAX_LOCK_ATTEMPTS {
        if attempt > 0 {
            std::thread::sleep(RETRY_INTERVAL);
        }
        if file.try_lock().is_ok() {
            return true;
        }
    }
    false
}

fn not_a_state_file_error() -> Error {
    Error::failed("the file is not a member's state")
        .with_hint("give the member an empty data directory, or the one it had before")
}

fn format_mismatch_error(format: u32) -> Error {
    let error = Error::failed(format!(
        "the state has format {format}, this netpipe knows format {FORMAT_VERSION}"
    ));
    error.with_hint(
        "another version of netpipe wrote it: use that one, or remove the member and add it again",
    )
}
