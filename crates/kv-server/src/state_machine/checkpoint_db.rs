//! The state on disk: redb in a [`ChecksummedFile`] file, with the place in the log that it is at in
//! the same transaction as the rows.
//!
//! It is always behind: the log is what makes a command durable. A checkpoint writes what was
//! applied since the last one, in one commit; what was applied after that is applied again from the
//! log when the member starts. So a crash or a power cut anywhere in a checkpoint costs nothing but
//! a longer start.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use openraft::alias::{LogIdOf, StoredMembershipOf};
use redb::{
    Builder, Database, ReadTransaction, ReadableDatabase as _, StorageBackend as _,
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

/// How much memory an image takes, and how it treats the disk.
#[derive(Clone, Copy)]
struct CacheAndSyncLimits {
    /// redb's cache in bytes.
    cache: usize,
    /// How many bytes are written before a sync, for which the log's next one waits.
    unsynced: usize,
}

/// Of the image in use: what is read often stays in the cache, and the rest in the kernel's, which has it
/// at no one's cost.
const RUNTIME_LIMITS: CacheAndSyncLimits = CacheAndSyncLimits {
    cache: 12 << 20,
    unsynced: 256 << 10,
};

/// Of one that is filled at once, which would take three times as long with so little.
const BULK_LOAD_LIMITS: CacheAndSyncLimits = CacheAndSyncLimits {
    cache: 32 << 20,
    unsynced: 16 << 20,
};

/// The bytes of one commit while an image is filled. A page that leaves the cache before its commit is
/// written, read back for its sum, and written again.
pub(super) const BULK_LOAD_COMMIT_BYTES: usize = BULK_LOAD_LIMITS.cache / 8;

/// How many changes a checkpoint removes at most for a compaction: so many take about a second.
const MAX_COMPACTED_ROWS_PER_SWEEP: usize = 100_000;

const APPLIED_POSITION_KEY: &[u8] = b"raft";
const LIVE_BYTES_KEY: &[u8] = b"live";

/// How far the log was applied, and the members as of then.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedLogIdAndMembership {
    pub applied: Option<LogIdOf<TypeConfig>>,
    /// The last members that the log told of up to there.
    pub membership: StoredMembershipOf<TypeConfig>,
}

#[derive(Debug)]
pub(super) struct CheckpointDb {
    db: Database,
    disk: Arc<dyn StorageFile>,
}

/// The readable content of an image.
#[derive(Debug, Clone)]
pub(super) struct CheckpointView {
    /// Without which the rows cannot be read any more.
    pub(super) image: Arc<CheckpointDb>,
    pub(super) rows: Arc<ReadTransaction>,
    pub(super) position: AppliedLogIdAndMembership,
    pub(super) live: u64,
}

impl CheckpointDb {
    /// Opens the image in a file, which is made if it is missing. No two processes have it open.
    pub(super) fn open_or_create(
        path: &Path,
        waiting: &Arc<DiskFullRetryFlags>,
    ) -> netpipe_base::Result<Self> {
        let disk = Arc::new(Arc::new(Self::open_and_lock_file(path)?));
        let within = |error| Error::from(error).with_prefix(&path.display().to_string());
        Self::open_or_create_on_disk(disk, waiting).map_err(within)
    }

    fn open_and_lock_file(path: &Path) -> netpipe_base::Result<File> {
        let within = |error: Error| error.with_prefix(&path.display().to_string());
        let failed =
            |cause: io::Error| within(Error::failed("cannot open the state").with_cause(cause));
        let file = private_open_options()
            .create(true)
            .truncate(false)
            .open(path)
            .map_err(failed)?;
        if !lock_file_with_retries(&file) {
            return Err(within(
                Error::conflict("another process has the state open")
                    .with_hint("stop it, or give this member a data directory of its own"),
            ));
        }
        Ok(file)
    }

    pub(super) fn open_or_create_on_disk(
        disk: Arc<dyn StorageFile>,
        waiting: &Arc<DiskFullRetryFlags>,
    ) -> KvResult<Self> {
        match detect_blank_foreign_or_state_file(&*disk)? {
            StateFileFormatCheck::Blank => {
                return Self::create_empty(disk, waiting, RUNTIME_LIMITS);
            }
            StateFileFormatCheck::Foreign => {
                return Err(KvError::from_storage_error(not_a_state_file_error()));
            }
            StateFileFormatCheck::State(format) if format != FORMAT_VERSION => {
                return Err(KvError::from_storage_error(format_mismatch_error(format)));
            }
            StateFileFormatCheck::State(_) => {}
        }
        Self::open_redb(disk, waiting, RUNTIME_LIMITS)
    }

    /// Makes an empty image. Its first bytes tell that the rest is there, so what a crash left of
    /// an earlier try counts for nothing.
    fn create_empty(
        disk: Arc<dyn StorageFile>,
        waiting: &Arc<DiskFullRetryFlags>,
        pace: CacheAndSyncLimits,
    ) -> KvResult<Self> {
        disk.set_len(0)?;
        checksummed_file::reset_to_blank_header(&*disk)?;
        let image = Self::open_redb(disk, waiting, pace)?;
        image.commit_with_position(&AppliedLogIdAndMembership::default(), |_| Ok((0, false)))?;
        checksummed_file::write_and_sync_magic_header(&*image.disk)?;
        Ok(image)
    }

    fn open_redb(
        disk: Arc<dyn StorageFile>,
        waiting: &Arc<DiskFullRetryFlags>,
        pace: CacheAndSyncLimits,
    ) -> KvResult<Self> {
        let checksummed = ChecksummedFile::open(disk.clone(), waiting.clone(), pace.unsynced)?;
        let mut builder = Builder::new();
        builder.set_cache_size(pace.cache);
        let db = builder.create_with_backend(checksummed)?;
        Ok(Self { db, disk })
    }

    pub(super) fn open_read_view(self: &Arc<Self>) -> KvResult<CheckpointView> {
        let rows = Arc::new(self.db.begin_read()?);
        let position = match netpipe_store::state::read_meta_row(&rows, APPLIED_POSITION_KEY)? {
            Some(row) => postcard::from_bytes(&row).map_err(|cause| {
                let error =
                    netpipe_store::damaged_store_error("its position in the log cannot be read");
                KvError::from_storage_error(error.with_cause(cause))
            })?,
            None => AppliedLogIdAndMembership::default(),
        };
        let live = netpipe_store::state::read_meta_row(&rows, LIVE_BYTES_KEY)?;
        let live = live.and_then(|row| Some(u64::from_be_bytes(*row.first_chunk()?)));
        Ok(CheckpointView {
            image: self.clone(),
            rows,
            position,
            live: live.unwrap_or(0),
        })
    }

    /// Writes what changed into the image, with where that is in the log; returns whether a
    /// compaction has left rows for the next checkpoint to remove, too.
    pub(super) fn write_checkpoint(
        self: &Arc<Self>,
        frozen: &ChangesToCheckpoint,
        position: &AppliedLogIdAndMembership,
    ) -> KvResult<(CheckpointView, bool)> {
        let before = self.open_read_view()?.live;
        let (_, unswept) = self.commit_with_position(position, |txn| {
            let grown = frozen.write_checkpoint(txn)?;
            let (swept, unswept) =
                netpipe_store::state::purge_compacted_rows(txn, MAX_COMPACTED_ROWS_PER_SWEEP)?;
            Ok((before.saturating_add_signed(grown + swept), unswept))
        })?;
        Ok((self.open_read_view()?, unswept))
    }

    /// Fills a file that has no image yet, with no more room than the rows take; `work` returns about how
    /// many bytes it added, and whether it has more for another commit. Without `patience` a full disk is an
    /// error.
    pub(super) fn bulk_load_file(
        path: &Path,
        patience: Option<&Arc<DiskFullRetryFlags>>,
        position: &AppliedLogIdAndMembership,
        work: impl FnMut(&WriteTransaction) -> KvResult<(u64, bool)>,
    ) -> netpipe_base::Result<()> {
        let impatient = Arc::new(DiskFullRetryFlags {
            ended: AtomicBool::new(true),
            ..DiskFullRetryFlags::default()
        });
        let waiting = patience.unwrap_or(&impatient);
        let fill = |disk| Self::bulk_load_disk(&disk, waiting, position, work);
        let filled = background_sync::write_while_syncing(Self::open_and_lock_file(path)?, fill);
        Ok(filled.map_err(KvError::from).flatten()?)
    }

    fn bulk_load_disk(
        disk: &Arc<dyn StorageFile>,
        waiting: &Arc<DiskFullRetryFlags>,
        position: &AppliedLogIdAndMembership,
        mut work: impl FnMut(&WriteTransaction) -> KvResult<(u64, bool)>,
    ) -> KvResult<()> {
        drop(Self::create_empty(disk.clone(), waiting, BULK_LOAD_LIMITS)?);
        grow_file_to_power_of_two(&ChecksummedFile::open(disk.clone(), waiting.clone(), 0)?)?;
        // redb cuts off the free pages at the end when an image is closed. Only one that was
        // closed tells after a crash, without being read whole, which pages are free.
        let open = || Self::open_redb(disk.clone(), waiting, BULK_LOAD_LIMITS);
        let image = open()?;
        let mut live = 0;
        let mut more = true;
        while more {
            let sum = |(added, more)| (live + added, more);
            (live, more) = image.commit_with_position(position, |txn| work(txn).map(sum))?;
        }
        drop(image);
        if disk.len().is_ok_and(|size| size > live + live / 2) {
            open()?.db.compact()?;
        }
        Ok(())
    }

    /// One durable commit. "Quick repair" has it synced before it counts, and lets redb recover
    /// from a crash without reading all of it.
    fn commit_with_position(
        &self,
        position: &AppliedLogIdAndMembership,
        work: impl FnOnce(&WriteTransaction) -> KvResult<(u64, bool)>,
    ) -> KvResult<(u64, bool)> {
        let mut txn = self.db.begin_write()?;
        txn.set_quick_repair(true);
        let done = work(&txn).and_then(|done| {
            let row = postcard::to_stdvec(position).map_err(|cause| {
                KvError::from_storage_error(
                    Error::failed("cannot write the position in the log").with_cause(cause),
                )
            })?;
            netpipe_store::state::put_meta_row(&txn, APPLIED_POSITION_KEY, &row)?;
            netpipe_store::state::put_meta_row(&txn, LIVE_BYTES_KEY, &done.0.to_be_bytes())?;
            Ok(done)
        });
        match done {
            Ok(done) => {
                let begun = Instant::now();
                txn.commit()?;
                stats::DB_COMMIT_LATENCY.observe(begun.elapsed());
                Ok(done)
            }
            Err(error) => {
                // The first error is the one that tells.
                let _ = txn.abort();
                Err(error)
            }
        }
    }

    pub(super) fn file_size(&self) -> u64 {
        self.disk.len().unwrap_or(0)
    }
}

/// Lengthens a closed image to redb's head and a power of two of pages. redb doubles a full file, and takes
/// pages from the smallest free block. With any other number that block is at the end, and to move its
/// pages to the front takes longer than to write all.
fn grow_file_to_power_of_two(file: &ChecksummedFile) -> io::Result<()> {
    const PAGE_BYTES: u64 = 4096;
    file.set_len(PAGE_BYTES + file.len()?.max(64 * PAGE_BYTES).next_power_of_two())
}

/// Locks the file against other openers; returns whether that was possible. Waits for a process
/// that is just ending.
fn lock_file_with_retries(file: &File) -> bool {
    const MAX_LOCK_ATTEMPTS: usize = 40;
    (0..MAX_LOCK_ATTEMPTS).any(|number| {
        if number > 0 {
            std::thread::sleep(Duration::from_millis(50));
        }
        file.try_lock().is_ok()
    })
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
