//! Sends, receives and saves snapshots, which are complete copies of a member's data.
//!
//! A snapshot can be gigabytes, so it is handled in chunks. It is read from a view, so writes can
//! continue meanwhile. A received snapshot becomes a new database file, which is renamed over the
//! old one once it is complete.

use std::fs::File;
use std::io::{self, BufReader, Read as _, Seek as _, Write as _};
use std::iter::Peekable;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use redb::WriteTransaction;
use ring::digest::{Context as Hasher, SHA256};

use super::checkpoint_db::{AppliedLogPosition, CheckpointDb, CheckpointView};
use super::snapshot_codec::{SnapshotDecoder, SnapshotEncoder};
use super::state::LoadedCheckpoint;
use super::{STATE_FILE, StateMachine, etcd_database};
use netpipe_base::private_open_options;
use netpipe_store::state::SnapshotRow;

/// The name prefix of temporary files, which are deleted at startup.
pub(super) const PARTIAL_FILE_PREFIX: &str = "partial-";

const FILE_CHUNK_BYTES: usize = 256 << 10;

impl StateMachine {
    pub fn start_receiving_snapshot(&self) -> io::Result<IncomingSnapshot> {
        // Limit the incoming snapshot to twice the quota, counting the quota as at least 8 GiB. The
        // limit is generous, because another member's snapshot may be larger than this member's
        // data.
        const MIN_SNAPSHOT_QUOTA_BYTES: u64 = 8 << 30;
        let quota = self.inner.quota.max(MIN_SNAPSHOT_QUOTA_BYTES);
        Ok(IncomingSnapshot {
            temp_file: TempSnapshotFile::create(self.dir()?)?,
            remaining_bytes: quota.saturating_mul(2),
        })
    }

    /// Saves everything applied so far as an etcd snapshot, in a temporary file that is deleted
    /// when the reader is dropped.
    pub async fn save_etcd_snapshot(&self) -> io::Result<EtcdSnapshotReader> {
        // A view shows the last checkpoint, so one is written first to include the latest changes.
        self.write_checkpoint().await?;
        let view = self.lock_state().view.clone();
        let dir = self.dir()?.to_owned();

        let (temp_file, length) = tokio::task::spawn_blocking(move || {
            // The export uses positioned writes, so the file's read offset stays at the start.
            let temp_file = TempSnapshotFile::create(&dir)?;
            let length = etcd_database::export_checkpoint_to_bolt_file(&view, &temp_file.file)?;
            io::Result::Ok((temp_file, length))
        })
        .await??;

        let reader =
            ChunkReader::FileWithDigest { file: temp_file, hasher: Some(Hasher::new(&SHA256)) };
        Ok(EtcdSnapshotReader { chunks: SnapshotChunks(Some(reader)), length })
    }

    /// Rebuilds the database with all applied data, but with `position` as its log id and
    /// membership.
    ///
    /// The member in effect installs a snapshot of itself.
    pub async fn rebuild_db_with_log_id_and_membership(
        &self,
        position: AppliedLogPosition,
    ) -> io::Result<()> {
        self.write_checkpoint().await?;
        let view = self.lock_state().view.clone();
        self.install_snapshot_data(position, RaftSnapshotHandle::from_view(view)).await
    }

    /// Returns the directory of the state file. Fails for a state machine that was not opened from
    /// a directory.
    pub(super) fn dir(&self) -> io::Result<&Path> {
        self.inner.dir.as_deref().ok_or_else(|| io::ErrorKind::Unsupported.into())
    }

    /// Replaces this member's state with a snapshot, whose data reaches up to `position` in the
    /// log.
    pub(super) async fn install_snapshot_data(
        &self,
        position: AppliedLogPosition,
        data: RaftSnapshotHandle,
    ) -> io::Result<()> {
        // The guard keeps checkpoints from writing to the old database. It moves into the blocking
        // task, so that it is held to the end even if this future is dropped.
        let db_guard = self.lock_checkpoint_db().await?;
        let state_machine = self.clone();
        let install = move || {
            let result = state_machine.replace_state_from_snapshot_blocking(&position, data);
            drop(db_guard);
            result
        };
        tokio::task::spawn_blocking(install).await?
    }

    fn replace_state_from_snapshot_blocking(
        &self,
        position: &AppliedLogPosition,
        data: RaftSnapshotHandle,
    ) -> io::Result<()> {
        let wait_for_space = true;
        let rebuilt = match data.0 {
            SnapshotSource::View(view) => {
                let rows = netpipe_store::state::iter_rows_of_all_tables(&view.rows);
                self.rebuild_checkpoint_db(position, rows, wait_for_space)?
            }
            SnapshotSource::Received(mut temp_file) => {
                temp_file.file.rewind()?;
                let reader = BufReader::with_capacity(FILE_CHUNK_BYTES, &temp_file.file);
                let mut decoder = SnapshotDecoder::new(reader).map_err(io::Error::other)?;
                // The leader has announced the position before sending the chunks, and the file's
                // header repeats it.
                if decoder.header().position != *position {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "the snapshot's log position differs from the announced one",
                    ));
                }
                self.rebuild_checkpoint_db(position, &mut decoder, wait_for_space)?
            }
        };

        let (view, loaded) = rebuilt;
        let old_data = self.lock_state().replace_from_checkpoint(view, loaded);
        // Free the old data only now that the state is unlocked, because that is slow.
        drop(old_data);
        Ok(())
    }

    /// Builds a new database from `rows`, and renames it over the current file. Returns a view of
    /// the new database, and the in-memory state loaded from it.
    ///
    /// The caller must hold the `CheckpointWriteGuard`. On a full disk, waits if `wait_for_space`
    /// is set, and otherwise fails.
    pub(super) fn rebuild_checkpoint_db(
        &self,
        position: &AppliedLogPosition,
        rows: impl Iterator<Item = netpipe_store::KvResult<SnapshotRow>>,
        wait_for_space: bool,
    ) -> io::Result<(CheckpointView, LoadedCheckpoint)> {
        let dir = self.dir()?;
        let temp_file = TempSnapshotFile::create(dir)?;
        let disk_full_flags = &self.inner.disk_full_flags;
        let retry_flags = wait_for_space.then_some(disk_full_flags);

        let mut rows = rows.peekable();
        let fill = |txn: &_| import_next_batch(txn, &mut rows);
        CheckpointDb::bulk_load_new_db_at_path(&temp_file.path, retry_flags, position, fill)
            .map_err(io::Error::other)?;

        // Check that the new database opens, before it replaces the current one.
        let database = CheckpointDb::open_or_create(&temp_file.path, disk_full_flags)
            .map_err(io::Error::other)?;
        let view = Arc::new(database).open_read_view().map_err(io::Error::other)?;
        let loaded = LoadedCheckpoint::new(&view).map_err(io::Error::other)?;

        self.replace_state_file(dir, &temp_file.path)?;
        Ok((view, loaded))
    }

    fn replace_state_file(&self, dir: &Path, new_file: &Path) -> io::Result<()> {
        // The directory is opened before the rename, so that a failure to open it changes nothing.
        let dir_handle = File::open(dir)?;
        std::fs::rename(new_file, dir.join(STATE_FILE))?;
        if let Err(error) = dir_handle.sync_all() {
            // The old database has been unlinked, so later checkpoints to it would be lost. Stop
            // the state machine.
            self.lock_state().failure = Some(error.to_string());
            return Err(error);
        }
        Ok(())
    }
}

/// Imports as many of `rows` as make up one commit. Returns the approximate bytes added, and whether
/// more rows remain.
fn import_next_batch(
    txn: &WriteTransaction,
    rows: &mut Peekable<impl Iterator<Item = netpipe_store::KvResult<SnapshotRow>>>,
) -> netpipe_store::KvResult<(u64, bool)> {
    let mut batch_bytes = 0;
    // Take rows until the batch is large enough. An error is passed on as an item, and ends the
    // import.
    let batch = std::iter::from_fn(|| {
        if batch_bytes >= super::checkpoint_db::BULK_LOAD_COMMIT_BYTES {
            return None;
        }
        let next_row = rows.next()?;
        if let Ok(row) = &next_row {
            batch_bytes += row.key.len() + row.row.len();
        }
        Some(next_row)
    });

    let added_bytes = netpipe_store::state::import_rows_into_empty_db(txn, batch)?;
    Ok((added_bytes, rows.peek().is_some()))
}

#[derive(Debug)]
pub struct RaftSnapshotHandle(SnapshotSource);

#[derive(Debug)]
enum SnapshotSource {
    View(CheckpointView),
    Received(TempSnapshotFile),
}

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
        let file = private_open_options().create(true).truncate(true).open(&path)?;
        Ok(Self { path, file })
    }

    /// Reads the next chunk, or returns `None` at the end of the file.
    fn read_chunk(&self) -> io::Result<Option<Vec<u8>>> {
        let mut chunk = Vec::new();
        (&self.file).take(FILE_CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
        Ok((!chunk.is_empty()).then_some(chunk))
    }
}

impl Drop for TempSnapshotFile {
    fn drop(&mut self) {
        // If this fails, the file is deleted at the next start.
        let _ = std::fs::remove_file(&self.path);
    }
}

impl RaftSnapshotHandle {
    pub(super) fn from_view(view: CheckpointView) -> Self {
        Self(SnapshotSource::View(view))
    }

    /// Converts the snapshot into the chunks to send to another member's [`IncomingSnapshot`].
    pub fn into_chunks(self) -> io::Result<SnapshotChunks> {
        let reader = match self.0 {
            SnapshotSource::View(view) => {
                ChunkReader::Database(SnapshotEncoder::new(&view).map_err(io::Error::other)?)
            }
            SnapshotSource::Received(mut temp_file) => {
                temp_file.file.rewind()?;
                ChunkReader::File(temp_file)
            }
        };
        Ok(SnapshotChunks(Some(reader)))
    }
}

/// The bytes of a snapshot, read in chunks of about 256 KiB.
#[derive(Debug)]
pub struct SnapshotChunks(
    /// `None` while a blocking thread uses the reader.
    Option<ChunkReader>,
);

enum ChunkReader {
    /// Encodes a view of this member's database, for another member.
    Database(SnapshotEncoder),
    /// Passes on a snapshot file that was received from another member.
    File(TempSnapshotFile),
    /// A backup in etcd's format: a file followed by its SHA-256, which is computed while reading.
    FileWithDigest {
        file: TempSnapshotFile,
        /// `None` once the digest has been returned.
        hasher: Option<Hasher>,
    },
}

impl std::fmt::Debug for ChunkReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChunkReader").finish_non_exhaustive()
    }
}

impl ChunkReader {
    fn read_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        match self {
            Self::Database(encoder) => encoder.encode_next_chunk().map_err(io::Error::other),
            Self::File(temp_file) => temp_file.read_chunk(),
            Self::FileWithDigest { file, hasher } => {
                let Some(chunk) = file.read_chunk()? else {
                    // The file has ended. Its digest is the last chunk.
                    let digest = hasher.take().map(Hasher::finish);
                    return Ok(digest.map(|digest| digest.as_ref().to_vec()));
                };
                if let Some(hasher) = hasher {
                    hasher.update(&chunk);
                }
                Ok(Some(chunk))
            }
        }
    }
}

impl SnapshotChunks {
    /// Reads the next chunk on a blocking thread. Returns `None` at the end.
    pub async fn read_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        // The reader moves to the blocking thread and back. It is missing if an earlier call was
        // dropped halfway.
        let mut reader = self.0.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let (reader, chunk) = tokio::task::spawn_blocking(move || {
            let chunk = reader.read_chunk();
            (reader, chunk)
        })
        .await?;
        self.0 = Some(reader);
        chunk
    }
}

#[derive(Debug)]
pub struct IncomingSnapshot {
    temp_file: TempSnapshotFile,
    /// How many more bytes are accepted; limits the disk space that a sender can use.
    remaining_bytes: u64,
}

impl IncomingSnapshot {
    pub fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        let remaining = self.remaining_bytes.checked_sub(chunk.len() as u64);
        self.remaining_bytes = remaining.ok_or(io::ErrorKind::FileTooLarge)?;
        self.temp_file.file.write_all(chunk)
    }

    /// Finishes receiving. The snapshot's integrity is checked when it is installed.
    pub fn into_snapshot_data(self) -> RaftSnapshotHandle {
        RaftSnapshotHandle(SnapshotSource::Received(self.temp_file))
    }
}

/// A snapshot for `snapshot save`: etcd's bbolt database, followed by its SHA-256.
#[derive(Debug)]
pub struct EtcdSnapshotReader {
    chunks: SnapshotChunks,
    /// The length of the database in bytes.
    pub length: u64,
}

impl EtcdSnapshotReader {
    pub async fn read_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.chunks.read_chunk().await
    }
}
