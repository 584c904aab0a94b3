//! The state on its way to another member and into a file.

use std::fs::File;
use std::io::{self, BufReader, Read as _, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ring::digest::{Context, SHA256};

use super::checkpoint_db::{AppliedLogIdAndMembership, CheckpointDb, CheckpointView};
use super::snapshot_codec::{SnapshotDecoder, SnapshotEncoder};
use super::state::LoadedCheckpoint;
use super::{STATE_FILE, StateMachine, etcd_database};
use netpipe_base::private_open_options;
use netpipe_store::state::SnapshotRow;

/// The prefix of the names of files that are useless after a restart.
pub(super) const PARTIAL_FILE_PREFIX: &str = "partial-";

/// A copy of the state: this member's, or one that has arrived from another.
#[derive(Debug)]
pub struct LocalOrReceivedSnapshot(SnapshotSource);

#[derive(Debug)]
enum SnapshotSource {
    View(CheckpointView),
    Received(TempSnapshotFile),
}

/// A file that goes when nobody needs it.
#[derive(Debug)]
struct TempSnapshotFile {
    path: PathBuf,
    file: File,
}

impl TempSnapshotFile {
    fn create(dir: &Path) -> io::Result<Self> {
        static NEXT_FILE_NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NEXT_FILE_NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = dir.join(format!("{PARTIAL_FILE_PREFIX}{number}"));
        let file = private_open_options()
            .create(true)
            .truncate(true)
            .open(&path)?;
        Ok(Self { path, file })
    }

    /// Reads on; `None` at the end.
    fn read_chunk(&self) -> io::Result<Option<Vec<u8>>> {
        let mut piece = Vec::new();
        (&self.file).take(256 << 10).read_to_end(&mut piece)?;
        Ok((!piece.is_empty()).then_some(piece))
    }
}

impl Drop for TempSnapshotFile {
    fn drop(&mut self) {
        // Remaining files are removed at the next start.
        let _ = std::fs::remove_file(&self.path);
    }
}

impl LocalOrReceivedSnapshot {
    pub(super) fn from_view(view: CheckpointView) -> Self {
        Self(SnapshotSource::View(view))
    }

    /// The bytes to be sent to another member, for [`IncomingSnapshot`].
    pub fn into_chunks(self) -> io::Result<SnapshotChunks> {
        Ok(SnapshotChunks(Some(match self.0 {
            SnapshotSource::View(view) => {
                ChunkReader::Image(SnapshotEncoder::new(&view).map_err(io::Error::other)?)
            }
            SnapshotSource::Received(mut partial) => {
                partial.file.rewind()?;
                ChunkReader::File(partial)
            }
        })))
    }
}

/// The bytes of a snapshot, in pieces of a quarter of a megabyte or so.
#[derive(Debug)]
pub struct SnapshotChunks(Option<ChunkReader>);

enum ChunkReader {
    Image(SnapshotEncoder),
    File(TempSnapshotFile),
    /// A file, and the sum of what was read of it, which comes last.
    Summed(TempSnapshotFile, Option<Context>),
}

impl std::fmt::Debug for ChunkReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChunkReader").finish_non_exhaustive()
    }
}

impl ChunkReader {
    fn read_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        match self {
            Self::Image(encoder) => encoder.encode_next_chunk().map_err(io::Error::other),
            Self::File(partial) => partial.read_chunk(),
            Self::Summed(partial, sum) => {
                let piece = partial.read_chunk()?;
                if let (Some(piece), Some(sum)) = (&piece, sum.as_mut()) {
                    sum.update(piece);
                }
                let end = || Some(sum.take()?.finish().as_ref().to_vec());
                Ok(piece.or_else(end))
            }
        }
    }
}

impl SnapshotChunks {
    /// Reads the next piece, on a thread that may wait for the disk; `None` at the end.
    pub async fn read_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut reading = self.0.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let (reading, piece) = tokio::task::spawn_blocking(move || {
            let piece = reading.read_chunk();
            (reading, piece)
        })
        .await?;
        self.0 = Some(reading);
        piece
    }
}

#[derive(Debug)]
pub struct IncomingSnapshot {
    partial: TempSnapshotFile,
    /// How many bytes more are believed.
    left: u64,
}

impl IncomingSnapshot {
    pub fn write(&mut self, piece: &[u8]) -> io::Result<()> {
        let left = self.left.checked_sub(piece.len() as u64);
        self.left = left.ok_or(io::ErrorKind::FileTooLarge)?;
        self.partial.file.write_all(piece)
    }

    /// All has arrived. That it is whole is checked when it is installed.
    pub fn into_snapshot_data(self) -> LocalOrReceivedSnapshot {
        LocalOrReceivedSnapshot(SnapshotSource::Received(self.partial))
    }
}

/// A snapshot for `snapshot save`: etcd's database, then the SHA-256 of all that.
#[derive(Debug)]
pub struct EtcdSnapshotReader {
    pieces: SnapshotChunks,
    /// The length of the database in bytes.
    pub length: u64,
}

impl EtcdSnapshotReader {
    pub async fn read_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.pieces.read_chunk().await
    }
}

impl StateMachine {
    pub fn start_receiving_snapshot(&self) -> io::Result<IncomingSnapshot> {
        // The snapshot of another member may take a little more than the same data here.
        const MIN_SNAPSHOT_QUOTA_BYTES: u64 = 8 << 30;
        Ok(IncomingSnapshot {
            partial: TempSnapshotFile::create(self.dir()?)?,
            left: self
                .shared
                .quota
                .max(MIN_SNAPSHOT_QUOTA_BYTES)
                .saturating_mul(2),
        })
    }

    /// Makes a snapshot of all that was applied before the call, as a file that is gone when it
    /// was read.
    pub async fn save_etcd_snapshot(&self) -> io::Result<EtcdSnapshotReader> {
        self.write_checkpoint().await?;
        let view = self.lock_state().view.clone();
        let dir = self.dir()?.to_owned();
        let (partial, length) = tokio::task::spawn_blocking(move || {
            // Pages are written by their place, so it is still to be read from its begin.
            let partial = TempSnapshotFile::create(&dir)?;
            let length = etcd_database::export_checkpoint_to_bolt_file(&view, &partial.file)?;
            io::Result::Ok((partial, length))
        })
        .await??;
        Ok(EtcdSnapshotReader {
            pieces: SnapshotChunks(Some(ChunkReader::Summed(
                partial,
                Some(Context::new(&SHA256)),
            ))),
            length,
        })
    }

    /// Has the state be at another position, with all that was applied before the call.
    pub async fn rewrite_applied_position(
        &self,
        position: AppliedLogIdAndMembership,
    ) -> io::Result<()> {
        self.write_checkpoint().await?;
        let view = self.lock_state().view.clone();
        self.install_snapshot_data(position, LocalOrReceivedSnapshot::from_view(view))
            .await
    }

    pub(super) fn dir(&self) -> io::Result<&Path> {
        let dir = self.shared.dir.as_deref();
        dir.ok_or_else(|| io::ErrorKind::Unsupported.into())
    }

    /// Puts the state of a snapshot in place of this member's.
    pub(super) async fn install_snapshot_data(
        &self,
        position: AppliedLogIdAndMembership,
        data: LocalOrReceivedSnapshot,
    ) -> io::Result<()> {
        let claim = self.lock_checkpoint_db().await?;
        let machine = self.clone();
        let work = move || {
            let done = machine.replace_state_blocking(&position, data);
            drop(claim);
            done
        };
        tokio::task::spawn_blocking(work).await?
    }

    fn replace_state_blocking(
        &self,
        position: &AppliedLogIdAndMembership,
        data: LocalOrReceivedSnapshot,
    ) -> io::Result<()> {
        let made = match data.0 {
            SnapshotSource::View(view) => {
                let rows = netpipe_store::state::iter_rows_of_all_tables(&view.rows);
                self.rebuild_checkpoint_db(position, rows, true)?
            }
            SnapshotSource::Received(mut partial) => {
                partial.file.rewind()?;
                let from = BufReader::with_capacity(256 << 10, &partial.file);
                let mut decoder = SnapshotDecoder::new(from).map_err(io::Error::other)?;
                if decoder.header().position != *position {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "the snapshot has another position in the log than announced",
                    ));
                }
                self.rebuild_checkpoint_db(position, &mut decoder, true)?
            }
        };
        let (view, loaded) = made;
        let old = self.lock_state().replace_from_checkpoint(view, loaded);
        drop(old);
        Ok(())
    }

    /// Makes an image of rows, in place of the one that there is; whoever calls it has the claim. On a full
    /// disk it waits for room if it is to, and fails if not.
    pub(super) fn rebuild_checkpoint_db(
        &self,
        position: &AppliedLogIdAndMembership,
        rows: impl Iterator<Item = netpipe_store::KvResult<SnapshotRow>>,
        waits: bool,
    ) -> io::Result<(CheckpointView, LoadedCheckpoint)> {
        let dir = self.dir()?;
        let failed = |error: netpipe_store::KvError| io::Error::other(error);
        let partial = TempSnapshotFile::create(dir)?;
        let waiting = &self.shared.waiting;
        let patience = waits.then_some(waiting);
        let mut rows = rows.peekable();
        let fill = |txn: &_| {
            let mut bytes = 0;
            let portion = std::iter::from_fn(|| {
                let next =
                    rows.next_if(|_| bytes < super::checkpoint_db::BULK_LOAD_COMMIT_BYTES)?;
                Some(next.inspect(|one| bytes += one.key.len() + one.row.len()))
            });
            Ok((
                netpipe_store::state::import_rows_into_empty_db(txn, portion)?,
                rows.peek().is_some(),
            ))
        };
        CheckpointDb::bulk_load_file(&partial.path, patience, position, fill)
            .map_err(io::Error::other)?;
        let image =
            CheckpointDb::open_or_create(&partial.path, waiting).map_err(io::Error::other)?;
        let view = Arc::new(image).open_read_view().map_err(failed)?;
        let loaded = LoadedCheckpoint::new(&view).map_err(failed)?;
        let names = File::open(dir)?;
        std::fs::rename(&partial.path, dir.join(STATE_FILE))?;
        if let Err(error) = names.sync_all() {
            // The old image has no name any more: nothing may be written to it.
            self.lock_state().broken = Some(error.to_string());
            return Err(error);
        }
        Ok((view, loaded))
    }
}
