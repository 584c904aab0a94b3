//! The embedded store: one file, no server, any number of netpipe processes at once.

mod checkpoint_db;
pub mod disk;
pub mod engine;
mod file_header;
mod file_or_memory;
mod journal;
mod lock;
pub mod takeover;
mod watch;

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use netpipe_base::file::{AtomicFile, Durability, FileMode};
use netpipe_base::{Error, create_private_dir, lock_ignoring_poison, since_epoch};

use super::state::{
    MvccReader, MvccTables, MvccWriter, SnapshotRow, UnixMillis, check_txn_size_limits,
};
use super::{
    Kv, KvError, KvResult, LeaseGrant, LeaseId, LeaseTtl, RangeRequest, RangeResponse, Revision,
    Txn, TxnResponse,
};
use engine::StorageEngine;
use file_or_memory::FileOrMemory;
use lock::{DeviceAndInode, FlockMode, StoreFileLock};

pub const STORE_FILE_NAME: &str = "kv.redb";

/// The version of the file's layout: a file with a higher one is refused.
pub const FILE_FORMAT_VERSION: u32 = file_header::FORMAT_VERSION;

/// How long to wait for other processes, unless [`LocalKv::with_lock_timeout`] says otherwise.
pub const DEFAULT_LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes the state directory (0700) if it is missing.
pub fn ensure_state_dir(state_dir: &Path) -> netpipe_base::Result<()> {
    create_private_dir(state_dir).map_err(|cause| {
        Error::failed(format!(
            "cannot create the state directory {}",
            state_dir.display()
        ))
        .with_cause(cause)
        .with_hint("run as root, or name another place with --state-dir")
    })
}

/// The embedded store.
///
/// The lock is held for one call at a time, never between calls, so that a process that keeps its
/// store open (the agent) keeps nobody out for longer than a commit, which is about half a
/// millisecond. Data read from the file is kept between calls, and only the additions of other
/// processes are read again.
#[derive(Debug)]
pub struct LocalKv {
    path: PathBuf,
    create: bool,
    lock_wait: Duration,
    kept: Mutex<Option<CachedEngine>>,
}

/// An engine kept between calls, with the file that it is for, open.
#[derive(Debug)]
struct CachedEngine {
    engine: StorageEngine<FileOrMemory>,
    file: Arc<File>,
    inode: DeviceAndInode,
}

impl LocalKv {
    /// Opens the store in `state_dir`, and makes the directory (0700) if it is missing; the first
    /// call makes the file (0600).
    pub fn open(state_dir: &Path) -> netpipe_base::Result<Self> {
        ensure_state_dir(state_dir)?;
        Ok(Self::new(state_dir, true))
    }

    /// Opens the store in `state_dir` for reading. Without a file it reads as empty, and nothing
    /// is made; changes through this handle fail while there is no file.
    pub fn open_read_only(state_dir: &Path) -> Self {
        Self::new(state_dir, false)
    }

    fn new(state_dir: &Path, create: bool) -> Self {
        Self {
            path: state_dir.join(STORE_FILE_NAME),
            create,
            lock_wait: DEFAULT_LOCK_TIMEOUT,
            kept: Mutex::new(None),
        }
    }

    /// Sets how long a call waits for other processes before it fails.
    #[must_use]
    pub fn with_lock_timeout(mut self, wait: Duration) -> Self {
        self.lock_wait = wait;
        self
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns all rows, for a store of another kind whose leases begin at `now`. Expired leases
    /// and their keys are left out.
    pub fn export_rows(&self, to: UnixMillis) -> KvResult<Vec<SnapshotRow>> {
        self.with_exclusive_engine(|engine| {
            engine.write(unix_millis_now(), |_| Ok(()))?;
            engine.export_rows(to)
        })
    }

    /// Makes a store of such rows in `state_dir`, where there must be none.
    pub fn create_from_rows(
        state_dir: &Path,
        rows: impl Iterator<Item = KvResult<SnapshotRow>>,
    ) -> KvResult<()> {
        let path = state_dir.join(STORE_FILE_NAME);
        if path.exists() {
            return Err(KvError::from_storage_error(
                Error::conflict(format!("there is a store at {}", path.display()))
                    .with_hint("move it away first"),
            ));
        }
        let new = AtomicFile::create(&path, FileMode::Private)?;
        StorageEngine::create_from_rows(Arc::new(new.file.try_clone()?), rows)?;
        Ok(new.commit(Durability::Synced)?)
    }

    fn with_writer<T>(&self, work: impl FnOnce(&mut MvccWriter<'_>) -> KvResult<T>) -> KvResult<T> {
        self.with_exclusive_engine(|engine| engine.write(unix_millis_now(), work))
    }

    fn with_exclusive_engine<T>(
        &self,
        work: impl FnOnce(&mut StorageEngine<FileOrMemory>) -> KvResult<T>,
    ) -> KvResult<T> {
        let mut kept = lock_ignoring_poison(&self.kept);
        let Some((_lock, mut current)) =
            self.lock_and_load_engine(kept.take(), FlockMode::Exclusive)?
        else {
            return Err(KvError::from_storage_error(Error::not_found(format!(
                "there is no key-value store at {}",
                self.path.display()
            ))));
        };
        let result = work(&mut current.engine);
        // After a failure of the disk, what is in memory may not be what is in the file.
        if !matches!(result, Err(KvError::Storage(_))) {
            *kept = Some(current);
        }
        result.map_err(|error| self.add_path_to_error(error))
    }

    /// Runs `work` under the shared lock; a store that is not there reads as empty.
    fn with_reader<T>(&self, work: impl FnOnce(&MvccReader<'_>) -> KvResult<T>) -> KvResult<T> {
        let mut kept = lock_ignoring_poison(&self.kept);
        let Some((_lock, current)) = self.lock_and_load_engine(kept.take(), FlockMode::Shared)?
        else {
            return work(&MvccReader::begin(
                &MvccTables::new(None),
                unix_millis_now(),
            )?);
        };
        let result = current.engine.with_reader(unix_millis_now(), work);
        *kept = Some(current);
        result.map_err(|error| self.add_path_to_error(error))
    }

    /// Takes the lock, and brings an engine up to date; `None` if there is no file.
    fn lock_and_load_engine(
        &self,
        kept: Option<CachedEngine>,
        share: FlockMode,
    ) -> KvResult<Option<(StoreFileLock, CachedEngine)>> {
        let mut lock = match &kept {
            Some(kept) => StoreFileLock::try_reacquire(&kept.file, &self.path, kept.inode, share)?,
            None => None,
        };
        if lock.is_none() {
            lock = StoreFileLock::acquire(&self.path, share, self.create, self.lock_wait)?;
        }
        let Some(lock) = lock else {
            return Ok(None);
        };
        if let Some(mut kept) = kept.filter(|kept| kept.inode == lock.inode())
            && kept
                .engine
                .catch_up_with_disk()
                .map_err(|e| self.add_path_to_error(e))?
        {
            return Ok(Some((lock, kept)));
        }
        let file = lock.file().clone();
        let inode = lock.inode();
        let engine = match share {
            FlockMode::Exclusive => Some(self.open_engine(&lock)?),
            FlockMode::Shared => {
                let source = FileOrMemory::File(lock.file().clone());
                StorageEngine::open_read_only(source).map_err(|e| self.add_path_to_error(e))?
            }
        };
        match engine {
            Some(engine) => Ok(Some((
                lock,
                CachedEngine {
                    engine,
                    file,
                    inode,
                },
            ))),
            // It must be recovered, which readers must not see.
            None => {
                drop(lock);
                let recovered = self.lock_and_load_engine(None, FlockMode::Exclusive);
                recovered.or_else(|refused| self.recover_copy_in_memory().map_err(|_| refused))
            }
        }
    }

    /// Recovers a copy, for readers: the file cannot be written, as on a full disk.
    fn recover_copy_in_memory(&self) -> KvResult<Option<(StoreFileLock, CachedEngine)>> {
        let Some(lock) =
            StoreFileLock::acquire(&self.path, FlockMode::Shared, false, Duration::ZERO)?
        else {
            return Ok(None);
        };
        let kept = CachedEngine {
            engine: StorageEngine::open_or_create(FileOrMemory::copy_into_memory(lock.file())?)?,
            file: lock.file().clone(),
            // That of no file: the copy is not used again.
            inode: DeviceAndInode::default(),
        };
        Ok(Some((lock, kept)))
    }

    fn open_engine(&self, lock: &StoreFileLock) -> KvResult<StorageEngine<FileOrMemory>> {
        let source = FileOrMemory::File(lock.file().clone());
        let engine =
            StorageEngine::open_or_create(source).map_err(|e| self.add_path_to_error(e))?;
        if engine.is_empty_store() {
            // The name must survive a power cut as the contents do.
            let dir = self.path.parent().unwrap_or(Path::new("/"));
            for dir in [Some(dir), dir.parent()].into_iter().flatten() {
                let dir = if dir.as_os_str().is_empty() {
                    Path::new(".")
                } else {
                    dir
                };
                File::open(dir)?.sync_all()?;
            }
        }
        Ok(engine)
    }

    fn add_path_to_error(&self, error: KvError) -> KvError {
        match error {
            KvError::Storage(error) => {
                KvError::from_storage_error(error.with_prefix(&self.path.display().to_string()))
            }
            error => error,
        }
    }
}

impl Kv for LocalKv {
    fn range(&self, request: &RangeRequest) -> KvResult<RangeResponse> {
        self.with_reader(|reader| reader.range(request))
    }

    fn txn(&self, txn: &Txn) -> KvResult<TxnResponse> {
        check_txn_size_limits(txn)?;
        self.with_writer(|writer| writer.txn(txn))
    }

    fn txn_unsynced(&self, txn: &Txn) -> KvResult<TxnResponse> {
        check_txn_size_limits(txn)?;
        self.with_exclusive_engine(|engine| {
            engine.write_unsynced(unix_millis_now(), |writer| writer.txn(txn))
        })
    }

    fn compact(&self, revision: Revision) -> KvResult<Revision> {
        self.with_writer(|writer| writer.compact(revision))
    }

    fn lease_grant(&self, ttl: i64, id: LeaseId) -> KvResult<LeaseGrant> {
        // A chosen id that is taken by chance (one in 2^63) shows as `LeaseExists`.
        self.with_writer(|writer| {
            writer.lease_grant(ttl, if id == 0 { random_lease_id() } else { id })
        })
    }

    fn lease_revoke(&self, id: LeaseId) -> KvResult<Revision> {
        self.with_writer(|writer| writer.lease_revoke(id))
    }

    fn lease_keepalive(&self, id: LeaseId) -> KvResult<i64> {
        self.with_writer(|writer| writer.lease_keepalive(id))
    }

    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> KvResult<LeaseTtl> {
        self.with_reader(|reader| reader.lease_time_to_live(id, keys))
    }

    fn list_leases(&self) -> KvResult<Vec<LeaseId>> {
        self.with_reader(|reader| reader.list_leases())
    }
}

/// The time by the wall clock; before 1970 counts as 1970.
pub fn unix_millis_now() -> UnixMillis {
    u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX)
}

/// A positive lease id that others are not likely to choose.
fn random_lease_id() -> LeaseId {
    // Seeded by the kernel for each process, and different for each call.
    let bits = RandomState::new().hash_one((std::process::id(), unix_millis_now()));
    i64::try_from(bits >> 1).unwrap_or(1).max(1)
}
