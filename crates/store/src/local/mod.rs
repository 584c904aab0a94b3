//! The embedded store: one file and no server, shared by any number of netpipe processes.
//!
//! Each call locks the file with `flock`, shared for a read and exclusive for a write, and releases
//! it before returning. `engine` has the logic, and this file adds the locking.

mod backing;
mod checkpoint_db;
pub mod disk;
pub mod engine;
mod file_header;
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
use backing::LocalStoreBacking;
use engine::StorageEngine;
use lock::{FlockMode, StoreFileLock, UniqueFileId};

pub const STORE_FILE_NAME: &str = "kv.redb";

pub const FILE_FORMAT_VERSION: u32 = file_header::FORMAT_VERSION;

/// How long a call waits for other processes' locks by default; see [`LocalKv::with_lock_timeout`].
pub const DEFAULT_LOCK_TIMEOUT: Duration = Duration::from_secs(5);

pub fn ensure_state_dir(state_dir: &Path) -> netpipe_base::Result<()> {
    create_private_dir(state_dir).map_err(|cause| {
        Error::failed(format!("cannot create the state directory {}", state_dir.display()))
            .with_cause(cause)
            .with_hint("run as root, or specify another directory with --state-dir")
    })
}

/// The embedded store.
///
/// The file lock is held only during a call, so a long-running process such as the agent usually
/// blocks other processes for one commit, about half a millisecond. A checkpoint or a crash
/// recovery takes longer. Data read from the file is cached between calls. A call reads only what
/// other processes have added since, unless one of them has written a checkpoint.
#[derive(Debug)]
pub struct LocalKv {
    path: PathBuf,
    /// Whether a missing file may be created.
    create: bool,
    lock_timeout: Duration,
    /// Each call takes the engine out, and puts it back unless the call has made it unreliable.
    cached_engine: Mutex<Option<CachedEngine>>,
}

/// An engine that is kept between calls, with its open file.
#[derive(Debug)]
struct CachedEngine {
    engine: StorageEngine<LocalStoreBacking>,
    file: Arc<File>,
    inode: UniqueFileId,
}

/// An up-to-date engine, and the file lock that keeps it so.
type LockedEngine = (StoreFileLock, CachedEngine);

impl LocalKv {
    /// Opens the store in `state_dir`, and creates the directory (0700) if it is missing. The first
    /// call creates the file (0600).
    pub fn open(state_dir: &Path) -> netpipe_base::Result<Self> {
        ensure_state_dir(state_dir)?;
        let create_if_missing = true;
        Ok(Self::new(state_dir, create_if_missing))
    }

    /// Opens the store in `state_dir` without creating anything. While the file is missing, the
    /// store reads as empty and writes fail; once the file exists, writes work.
    pub fn open_read_only(state_dir: &Path) -> Self {
        let create_if_missing = false;
        Self::new(state_dir, create_if_missing)
    }

    fn new(state_dir: &Path, create: bool) -> Self {
        Self {
            path: state_dir.join(STORE_FILE_NAME),
            create,
            lock_timeout: DEFAULT_LOCK_TIMEOUT,
            cached_engine: Mutex::new(None),
        }
    }

    #[must_use]
    pub fn with_lock_timeout(mut self, timeout: Duration) -> Self {
        self.lock_timeout = timeout;
        self
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Exports all rows for another kind of store, with every lease restarted at `lease_start`.
    /// Expired leases and their keys are omitted.
    pub fn export_rows(&self, lease_start: UnixMillis) -> KvResult<Vec<SnapshotRow>> {
        self.with_exclusive_engine(|engine| {
            // An empty write revokes the expired leases.
            engine.write(unix_millis_now(), |_| Ok(()))?;
            engine.export_rows(lease_start)
        })
    }

    /// Creates a store in `state_dir` from exported rows. Fails if there is already a store.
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

        // Build the store in a temporary file, which gets its final name when it is complete.
        let store_file = AtomicFile::create(&path, FileMode::Private)?;
        StorageEngine::create_from_rows(Arc::new(store_file.file.try_clone()?), rows)?;
        Ok(store_file.commit(Durability::Synced)?)
    }

    fn with_writer<T>(&self, work: impl FnOnce(&mut MvccWriter<'_>) -> KvResult<T>) -> KvResult<T> {
        self.with_exclusive_engine(|engine| engine.write(unix_millis_now(), work))
    }

    /// Runs `work` under the exclusive lock. Fails if there is no file and none may be created.
    fn with_exclusive_engine<T>(
        &self,
        work: impl FnOnce(&mut StorageEngine<LocalStoreBacking>) -> KvResult<T>,
    ) -> KvResult<T> {
        let mut cache_slot = lock_ignoring_poison(&self.cached_engine);
        let Some((_lock, mut loaded)) =
            self.lock_and_load_engine(cache_slot.take(), FlockMode::Exclusive)?
        else {
            return Err(KvError::from_storage_error(Error::not_found(format!(
                "there is no key-value store at {}",
                self.path.display()
            ))));
        };

        let result = work(&mut loaded.engine);
        // After a disk error, drop the cached engine: its memory may differ from the file.
        if !matches!(result, Err(KvError::Storage(_))) {
            *cache_slot = Some(loaded);
        }
        result.map_err(|error| self.add_path_to_error(error))
    }

    /// Runs `work` under the shared lock. A missing store reads as empty.
    fn with_reader<T>(&self, work: impl FnOnce(&MvccReader<'_>) -> KvResult<T>) -> KvResult<T> {
        let mut cache_slot = lock_ignoring_poison(&self.cached_engine);
        let Some((_lock, loaded)) =
            self.lock_and_load_engine(cache_slot.take(), FlockMode::Shared)?
        else {
            return work(&MvccReader::begin(&MvccTables::new(None), unix_millis_now())?);
        };

        let result = loaded.engine.with_reader(unix_millis_now(), work);
        *cache_slot = Some(loaded);
        result.map_err(|error| self.add_path_to_error(error))
    }

    /// Takes the file lock, and returns it with an up-to-date engine. Returns `None` if there is no
    /// file.
    ///
    /// The engine comes from the first of these that works:
    ///
    /// - `cached`, if others have at most added journal entries since the last call.
    /// - The file, loaded afresh, as on the first call or after another process's checkpoint.
    /// - The file after crash recovery. A writer recovers it directly, while a reader first has to
    ///   trade its shared lock for the exclusive one.
    /// - For a reader that cannot recover the file, a recovered copy in memory.
    fn lock_and_load_engine(
        &self,
        cached: Option<CachedEngine>,
        mode: FlockMode,
    ) -> KvResult<Option<LockedEngine>> {
        let Some(lock) = self.lock_file(cached.as_ref(), mode)? else {
            return Ok(None);
        };
        let add_path = |error| self.add_path_to_error(error);

        if let Some(mut cached) = cached.filter(|cached| cached.inode == lock.inode()) {
            let is_current = cached.engine.catch_up_with_disk().map_err(add_path)?;
            if is_current {
                return Ok(Some((lock, cached)));
            }
        }

        let engine = match mode {
            FlockMode::Exclusive => self.open_engine(&lock)?,
            FlockMode::Shared => {
                let source = LocalStoreBacking::File(lock.file().clone());
                let Some(engine) = StorageEngine::open_read_only(source).map_err(add_path)? else {
                    // The file needs crash recovery, for which the shared lock is in the way.
                    drop(lock);
                    return self.recover_from_crash_on_disk_or_in_memory();
                };
                engine
            }
        };

        let loaded = CachedEngine { engine, file: lock.file().clone(), inode: lock.inode() };
        Ok(Some((lock, loaded)))
    }

    /// Runs crash recovery under the exclusive lock, or failing that, on a copy in memory. If both
    /// fail, returns the first error.
    fn recover_from_crash_on_disk_or_in_memory(&self) -> KvResult<Option<LockedEngine>> {
        let cached = None;
        match self.lock_and_load_engine(cached, FlockMode::Exclusive) {
            Ok(recovered) => Ok(recovered),
            Err(error) => self.recover_copy_in_memory().map_err(|_| error),
        }
    }

    /// Locks the store's file. First tries the already open file in `cached` without waiting, and
    /// otherwise opens the file again and waits for the lock. Returns `None` if there is no file.
    fn lock_file(
        &self,
        cached: Option<&CachedEngine>,
        mode: FlockMode,
    ) -> KvResult<Option<StoreFileLock>> {
        if let Some(cached) = cached {
            let lock = StoreFileLock::try_relock_open_store_file(
                &cached.file,
                &self.path,
                cached.inode,
                mode,
            )?;
            if lock.is_some() {
                return Ok(lock);
            }
        }
        StoreFileLock::acquire(&self.path, mode, self.create, self.lock_timeout)
    }

    /// Runs crash recovery on an in-memory copy of the file, so that reads work when the file
    /// cannot be written, as on a full disk.
    fn recover_copy_in_memory(&self) -> KvResult<Option<LockedEngine>> {
        let create_if_missing = false;
        let timeout = Duration::ZERO;
        let Some(lock) =
            StoreFileLock::acquire(&self.path, FlockMode::Shared, create_if_missing, timeout)?
        else {
            return Ok(None);
        };
        let cached = CachedEngine {
            engine: StorageEngine::open_or_create(LocalStoreBacking::copy_into_memory(
                lock.file(),
            )?)?,
            file: lock.file().clone(),
            // This inode matches no file, so the copy is never reused.
            inode: UniqueFileId::default(),
        };
        Ok(Some((lock, cached)))
    }

    /// Opens the engine for writing, which initialises an empty file and recovers a crashed one.
    /// `lock` must be exclusive.
    fn open_engine(&self, lock: &StoreFileLock) -> KvResult<StorageEngine<LocalStoreBacking>> {
        let source = LocalStoreBacking::File(lock.file().clone());
        let engine =
            StorageEngine::open_or_create(source).map_err(|error| self.add_path_to_error(error))?;
        if engine.is_empty_store() {
            // The file may be new, so make its name durable before anything is written to it.
            sync_parent_dirs(&self.path)?;
        }
        Ok(engine)
    }

    /// Prefixes a storage error with the file's path. Other errors, such as an unknown lease, are
    /// returned unchanged.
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
        // If the random id is already in use (a chance of 1 in 2^63), the grant fails with
        // `LeaseExists`.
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

/// Syncs the directory of a new file, and that directory's parent, so that both names survive a
/// power cut.
fn sync_parent_dirs(path: &Path) -> KvResult<()> {
    let parent = path.parent().unwrap_or(Path::new("/"));
    for dir in parent.ancestors().take(2) {
        // The ancestors of a relative path end in the empty path, which stands for the current
        // directory.
        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        File::open(dir)?.sync_all()?;
    }
    Ok(())
}

/// Returns the wall-clock time in milliseconds since the Unix epoch; 0 before 1970.
pub fn unix_millis_now() -> UnixMillis {
    u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX)
}

/// Returns a random positive lease id.
fn random_lease_id() -> LeaseId {
    // `RandomState` is seeded by the kernel, and differs for each call.
    let bits = RandomState::new().hash_one((std::process::id(), unix_millis_now()));
    // Dropping one bit makes the number fit into an `i64`. `max` rules out 0, which is no lease ID.
    i64::try_from(bits >> 1).unwrap_or(1).max(1)
}
