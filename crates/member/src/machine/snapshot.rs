//! The state on its way to another member and into a file.

use std::fs::File;
use std::io::{self, BufReader, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ring::digest::{Context, SHA256};

use super::image::{Image, Position, View};
use super::state::Loaded;
use super::stream::{Decoder, Encoder};
use super::{FILE_NAME, Machine, database};
use netpipe_base::private_file;
use netpipe_store::state::Copied;

/// The prefix of the names of files that are useless after a restart.
pub(super) const PARTIAL: &str = "partial-";

/// A copy of the state: this member's, or one that has arrived from another.
#[derive(Debug)]
pub struct SnapshotData(Source);

#[derive(Debug)]
enum Source {
    View(View),
    Received(Partial),
}

/// A file that goes when nobody needs it.
#[derive(Debug)]
struct Partial {
    path: PathBuf,
    file: File,
}

impl Partial {
    fn new(dir: &Path) -> io::Result<Self> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = dir.join(format!("{PARTIAL}{number}"));
        let file = private_file().create(true).truncate(true).open(&path)?;
        Ok(Self { path, file })
    }

    /// Reads on; `None` at the end.
    fn next(&self) -> io::Result<Option<Vec<u8>>> {
        let mut piece = Vec::new();
        (&self.file).take(256 << 10).read_to_end(&mut piece)?;
        Ok((!piece.is_empty()).then_some(piece))
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        // Remaining files are removed at the next start.
        let _ = std::fs::remove_file(&self.path);
    }
}

impl SnapshotData {
    pub(super) fn of(view: View) -> Self {
        Self(Source::View(view))
    }

    /// The bytes to be sent to another member, for [`Incoming`].
    pub fn pieces(self) -> io::Result<Pieces> {
        Ok(Pieces(Some(match self.0 {
            Source::View(view) => Reading::Image(Encoder::new(&view).map_err(io::Error::other)?),
            Source::Received(mut partial) => {
                partial.file.rewind()?;
                Reading::File(partial)
            }
        })))
    }
}

/// The bytes of a snapshot, in pieces of a quarter of a megabyte or so.
#[derive(Debug)]
pub struct Pieces(Option<Reading>);

enum Reading {
    Image(Encoder),
    File(Partial),
    /// A file, and the sum of what was read of it, which comes last.
    Summed(Partial, Option<Context>),
}

impl std::fmt::Debug for Reading {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reading").finish_non_exhaustive()
    }
}

impl Reading {
    fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        match self {
            Self::Image(encoder) => encoder.next().map_err(io::Error::other),
            Self::File(partial) => partial.next(),
            Self::Summed(partial, sum) => {
                let piece = partial.next()?;
                if let (Some(piece), Some(sum)) = (&piece, sum.as_mut()) {
                    sum.update(piece);
                }
                let end = || Some(sum.take()?.finish().as_ref().to_vec());
                Ok(piece.or_else(end))
            }
        }
    }
}

impl Pieces {
    /// Reads the next piece, on a thread that may wait for the disk; `None` at the end.
    pub async fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut reading = self.0.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let (reading, piece) = tokio::task::spawn_blocking(move || {
            let piece = reading.next();
            (reading, piece)
        })
        .await?;
        self.0 = Some(reading);
        piece
    }
}

#[derive(Debug)]
pub struct Incoming {
    partial: Partial,
    /// How many bytes more are believed.
    left: u64,
}

impl Incoming {
    pub fn write(&mut self, piece: &[u8]) -> io::Result<()> {
        let left = self.left.checked_sub(piece.len() as u64);
        self.left = left.ok_or(io::ErrorKind::FileTooLarge)?;
        self.partial.file.write_all(piece)
    }

    /// All has arrived. That it is whole is checked when it is installed.
    pub fn finish(self) -> SnapshotData {
        SnapshotData(Source::Received(self.partial))
    }
}

/// A snapshot for `snapshot save`: etcd's database, then the SHA-256 of all that.
#[derive(Debug)]
pub struct SavedSnapshot {
    pieces: Pieces,
    /// The length of the database in bytes.
    pub length: u64,
}

impl SavedSnapshot {
    pub async fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.pieces.next().await
    }
}

impl Machine {
    pub fn receive(&self) -> io::Result<Incoming> {
        // The snapshot of another member may take a little more than the same data here.
        const LEAST: u64 = 8 << 30;
        Ok(Incoming {
            partial: Partial::new(self.dir()?)?,
            left: self.shared.quota.max(LEAST).saturating_mul(2),
        })
    }

    /// Makes a snapshot of all that was applied before the call, as a file that is gone when it
    /// was read.
    pub async fn save(&self) -> io::Result<SavedSnapshot> {
        self.checkpoint().await?;
        let view = self.state().view.clone();
        let dir = self.dir()?.to_owned();
        let (partial, length) = tokio::task::spawn_blocking(move || {
            // Pages are written by their place, so it is still to be read from its begin.
            let partial = Partial::new(&dir)?;
            let length = database::write(&view, &partial.file)?;
            io::Result::Ok((partial, length))
        })
        .await??;
        Ok(SavedSnapshot {
            pieces: Pieces(Some(Reading::Summed(partial, Some(Context::new(&SHA256))))),
            length,
        })
    }

    /// Has the state be at another position, with all that was applied before the call.
    pub async fn move_to(&self, position: Position) -> io::Result<()> {
        self.checkpoint().await?;
        let view = self.state().view.clone();
        self.install(position, SnapshotData::of(view)).await
    }

    pub(super) fn dir(&self) -> io::Result<&Path> {
        let dir = self.shared.dir.as_deref();
        dir.ok_or_else(|| io::ErrorKind::Unsupported.into())
    }

    /// Puts the state of a snapshot in place of this member's.
    pub(super) async fn install(&self, position: Position, data: SnapshotData) -> io::Result<()> {
        let claim = self.claim().await?;
        let machine = self.clone();
        let work = move || {
            let done = machine.replace(&position, data);
            drop(claim);
            done
        };
        tokio::task::spawn_blocking(work).await?
    }

    fn replace(&self, position: &Position, data: SnapshotData) -> io::Result<()> {
        let made = match data.0 {
            Source::View(view) => {
                let rows = netpipe_store::state::copied(&view.rows);
                self.make_image(position, rows, true)?
            }
            Source::Received(mut partial) => {
                partial.file.rewind()?;
                let from = BufReader::with_capacity(256 << 10, &partial.file);
                let mut decoder = Decoder::new(from).map_err(io::Error::other)?;
                if decoder.head().position != *position {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "the snapshot has another position in the log than announced",
                    ));
                }
                self.make_image(position, &mut decoder, true)?
            }
        };
        let (view, loaded) = made;
        let old = self.state().replace(view, loaded);
        drop(old);
        Ok(())
    }

    /// Makes an image of rows, in place of the one that there is; whoever calls it has the claim. On a full
    /// disk it waits for room if it is to, and fails if not.
    pub(super) fn make_image(
        &self,
        position: &Position,
        rows: impl Iterator<Item = netpipe_store::Result<Copied>>,
        waits: bool,
    ) -> io::Result<(View, Loaded)> {
        let dir = self.dir()?;
        let failed = |error: netpipe_store::KvError| io::Error::other(error);
        let partial = Partial::new(dir)?;
        let waiting = &self.shared.waiting;
        let patience = waits.then_some(waiting);
        let mut rows = rows.peekable();
        let fill = |txn: &_| {
            let mut bytes = 0;
            let portion = std::iter::from_fn(|| {
                let next = rows.next_if(|_| bytes < super::image::PORTION)?;
                Some(next.inspect(|one| bytes += one.key.len() + one.row.len()))
            });
            Ok((
                netpipe_store::state::paste(txn, portion)?,
                rows.peek().is_some(),
            ))
        };
        Image::fill(&partial.path, patience, position, fill).map_err(io::Error::other)?;
        let image = Image::open(&partial.path, waiting).map_err(io::Error::other)?;
        let view = Arc::new(image).view().map_err(failed)?;
        let loaded = Loaded::new(&view).map_err(failed)?;
        let names = File::open(dir)?;
        std::fs::rename(&partial.path, dir.join(FILE_NAME))?;
        if let Err(error) = names.sync_all() {
            // The old image has no name any more: nothing may be written to it.
            self.state().broken = Some(error.to_string());
            return Err(error);
        }
        Ok((view, loaded))
    }
}
