//! The state on disk: redb in a [`Checksummed`] file, with the place in the log that it is at in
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

use super::behind;
use super::checksummed::{self, Checksummed, FORMAT, Head, Waiting, head};
use crate::{TypeConfig, figures};
use netpipe_base::{Error, private_file};
use netpipe_store::local::disk::Disk;
use netpipe_store::state::Frozen;
use netpipe_store::{KvError, Result};

/// How much memory an image takes, and how it treats the disk.
#[derive(Clone, Copy)]
struct Pace {
    /// redb's cache in bytes.
    cache: usize,
    /// How many bytes are written before a sync, for which the log's next one waits.
    unsynced: usize,
}

/// Of the image in use: what is read often stays in the cache, and the rest in the kernel's, which has it
/// at no one's cost.
const IN_USE: Pace = Pace {
    cache: 12 << 20,
    unsynced: 256 << 10,
};

/// Of one that is filled at once, which would take three times as long with so little.
const FILLED: Pace = Pace {
    cache: 32 << 20,
    unsynced: 16 << 20,
};

/// The bytes of one commit while an image is filled. A page that leaves the cache before its commit is
/// written, read back for its sum, and written again.
pub(super) const PORTION: usize = FILLED.cache / 8;

/// How many changes a checkpoint removes at most for a compaction: so many take about a second.
const SWEEP: usize = 100_000;

const POSITION: &[u8] = b"raft";
const LIVE: &[u8] = b"live";

/// How far the log was applied, and the members as of then.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub applied: Option<LogIdOf<TypeConfig>>,
    /// The last members that the log told of up to there.
    pub membership: StoredMembershipOf<TypeConfig>,
}

#[derive(Debug)]
pub(super) struct Image {
    db: Database,
    disk: Arc<dyn Disk>,
}

/// The readable content of an image.
#[derive(Debug, Clone)]
pub(super) struct View {
    /// Without which the rows cannot be read any more.
    pub(super) image: Arc<Image>,
    pub(super) rows: Arc<ReadTransaction>,
    pub(super) position: Position,
    pub(super) live: u64,
}

impl Image {
    /// Opens the image in a file, which is made if it is missing. No two processes have it open.
    pub(super) fn open(path: &Path, waiting: &Arc<Waiting>) -> netpipe_base::Result<Self> {
        let disk = Arc::new(Arc::new(Self::file(path)?));
        let within = |error| Error::from(error).while_doing(&path.display().to_string());
        Self::on(disk, waiting).map_err(within)
    }

    fn file(path: &Path) -> netpipe_base::Result<File> {
        let within = |error: Error| error.while_doing(&path.display().to_string());
        let failed =
            |cause: io::Error| within(Error::failed("cannot open the state").because(cause));
        let file = private_file()
            .create(true)
            .truncate(false)
            .open(path)
            .map_err(failed)?;
        if !lock(&file) {
            return Err(within(
                Error::conflict("another process has the state open")
                    .hint("stop it, or give this member a data directory of its own"),
            ));
        }
        Ok(file)
    }

    pub(super) fn on(disk: Arc<dyn Disk>, waiting: &Arc<Waiting>) -> Result<Self> {
        match head(&*disk)? {
            Head::Blank => return Self::make(disk, waiting, IN_USE),
            Head::Foreign => return Err(KvError::storage(foreign())),
            Head::State(format) if format != FORMAT => {
                return Err(KvError::storage(other_format(format)));
            }
            Head::State(_) => {}
        }
        Self::checksummed(disk, waiting, IN_USE)
    }

    /// Makes an empty image. Its first bytes tell that the rest is there, so what a crash left of
    /// an earlier try counts for nothing.
    fn make(disk: Arc<dyn Disk>, waiting: &Arc<Waiting>, pace: Pace) -> Result<Self> {
        disk.set_len(0)?;
        checksummed::clear(&*disk)?;
        let image = Self::checksummed(disk, waiting, pace)?;
        image.change(&Position::default(), |_| Ok((0, false)))?;
        checksummed::mark(&*image.disk)?;
        Ok(image)
    }

    fn checksummed(disk: Arc<dyn Disk>, waiting: &Arc<Waiting>, pace: Pace) -> Result<Self> {
        let checksummed = Checksummed::open(disk.clone(), waiting.clone(), pace.unsynced)?;
        let mut builder = Builder::new();
        builder.set_cache_size(pace.cache);
        let db = builder.create_with_backend(checksummed)?;
        Ok(Self { db, disk })
    }

    pub(super) fn view(self: &Arc<Self>) -> Result<View> {
        let rows = Arc::new(self.db.begin_read()?);
        let position = match netpipe_store::state::meta_row(&rows, POSITION)? {
            Some(row) => postcard::from_bytes(&row).map_err(|cause| {
                let error = netpipe_store::damaged("its position in the log cannot be read");
                KvError::storage(error.because(cause))
            })?,
            None => Position::default(),
        };
        let live = netpipe_store::state::meta_row(&rows, LIVE)?;
        let live = live.and_then(|row| Some(u64::from_be_bytes(*row.first_chunk()?)));
        Ok(View {
            image: self.clone(),
            rows,
            position,
            live: live.unwrap_or(0),
        })
    }

    /// Writes what changed into the image, with where that is in the log; returns whether a
    /// compaction has left rows for the next checkpoint to remove, too.
    pub(super) fn checkpoint(
        self: &Arc<Self>,
        frozen: &Frozen,
        position: &Position,
    ) -> Result<(View, bool)> {
        let before = self.view()?.live;
        let (_, unswept) = self.change(position, |txn| {
            let grown = frozen.checkpoint(txn)?;
            let (swept, unswept) = netpipe_store::state::sweep(txn, SWEEP)?;
            Ok((before.saturating_add_signed(grown + swept), unswept))
        })?;
        Ok((self.view()?, unswept))
    }

    /// Fills a file that has no image yet, with no more room than the rows take; `work` returns about how
    /// many bytes it added, and whether it has more for another commit. Without `patience` a full disk is an
    /// error.
    pub(super) fn fill(
        path: &Path,
        patience: Option<&Arc<Waiting>>,
        position: &Position,
        work: impl FnMut(&WriteTransaction) -> Result<(u64, bool)>,
    ) -> netpipe_base::Result<()> {
        let impatient = Arc::new(Waiting {
            ended: AtomicBool::new(true),
            ..Waiting::default()
        });
        let waiting = patience.unwrap_or(&impatient);
        let fill = |disk| Self::fill_disk(&disk, waiting, position, work);
        let filled = behind::write(Self::file(path)?, fill);
        Ok(filled.map_err(KvError::from).flatten()?)
    }

    fn fill_disk(
        disk: &Arc<dyn Disk>,
        waiting: &Arc<Waiting>,
        position: &Position,
        mut work: impl FnMut(&WriteTransaction) -> Result<(u64, bool)>,
    ) -> Result<()> {
        drop(Self::make(disk.clone(), waiting, FILLED)?);
        round_up(&Checksummed::open(disk.clone(), waiting.clone(), 0)?)?;
        // redb cuts off the free pages at the end when an image is closed. Only one that was
        // closed tells after a crash, without being read whole, which pages are free.
        let open = || Self::checksummed(disk.clone(), waiting, FILLED);
        let (image, mut live, mut more) = (open()?, 0, true);
        while more {
            let sum = |(added, more)| (live + added, more);
            (live, more) = image.change(position, |txn| work(txn).map(sum))?;
        }
        drop(image);
        if disk.len().is_ok_and(|size| size > live + live / 2) {
            open()?.db.compact()?;
        }
        Ok(())
    }

    /// One durable commit. "Quick repair" has it synced before it counts, and lets redb recover
    /// from a crash without reading all of it.
    fn change(
        &self,
        position: &Position,
        work: impl FnOnce(&WriteTransaction) -> Result<(u64, bool)>,
    ) -> Result<(u64, bool)> {
        let mut txn = self.db.begin_write()?;
        txn.set_quick_repair(true);
        let done = work(&txn).and_then(|done| {
            let row = postcard::to_stdvec(position).map_err(|cause| {
                KvError::storage(
                    Error::failed("cannot write the position in the log").because(cause),
                )
            })?;
            netpipe_store::state::put_meta_row(&txn, POSITION, &row)?;
            netpipe_store::state::put_meta_row(&txn, LIVE, &done.0.to_be_bytes())?;
            Ok(done)
        });
        match done {
            Ok(done) => {
                let begun = Instant::now();
                txn.commit()?;
                figures::COMMITS.took(begun.elapsed());
                Ok(done)
            }
            Err(error) => {
                // The first error is the one that tells.
                let _ = txn.abort();
                Err(error)
            }
        }
    }

    pub(super) fn size(&self) -> u64 {
        self.disk.len().unwrap_or(0)
    }
}

/// Lengthens a closed image to redb's head and a power of two of pages. redb doubles a full file, and takes
/// pages from the smallest free block. With any other number that block is at the end, and to move its
/// pages to the front takes longer than to write all.
fn round_up(file: &Checksummed) -> io::Result<()> {
    const PAGE: u64 = 4096;
    file.set_len(PAGE + file.len()?.max(64 * PAGE).next_power_of_two())
}

/// Locks the file against other openers; returns whether that was possible. Waits for a process
/// that is just ending.
fn lock(file: &File) -> bool {
    const TRIES: usize = 40;
    (0..TRIES).any(|number| {
        if number > 0 {
            std::thread::sleep(Duration::from_millis(50));
        }
        file.try_lock().is_ok()
    })
}

fn foreign() -> Error {
    Error::failed("the file is not a member's state")
        .hint("give the member an empty data directory, or the one it had before")
}

fn other_format(format: u32) -> Error {
    let error = Error::failed(format!(
        "the state has format {format}, this netpipe knows format {FORMAT}"
    ));
    error.hint(
        "another version of netpipe wrote it: use that one, or remove the member and add it again",
    )
}
