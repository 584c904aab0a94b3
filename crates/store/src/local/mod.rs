//! The embedded store: one file, no server, any number of netpipe processes at once.

pub mod disk;
pub mod engine;
mod head;
mod image;
mod journal;
mod lock;
mod source;
pub mod taken;
mod watch;

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use netpipe_base::file::{Durability, FileMode, NewFile};
use netpipe_base::{Error, create_private_dir, locked, since_epoch};

use super::state::{Copied, Reader, Tables, UnixMillis, Writer, check_limits};
use super::{
    Kv, KvError, LeaseGrant, LeaseId, LeaseTtl, RangeRequest, RangeResponse, Result, Revision, Txn,
    TxnResponse,
};
use engine::Engine;
use lock::{Inode, Lock, Share};
use source::Source;

pub const FILE_NAME: &str = "kv.redb";

/// The version of the file's layout: a file with a higher one is refused.
pub const FORMAT: u32 = head::FORMAT;

/// How long to wait for other processes, unless [`LocalKv::lock_wait`] says otherwise.
pub const LOCK_WAIT: Duration = Duration::from_secs(5);

/// Makes the state directory (0700) if it is missing.
pub fn make_directory(state_dir: &Path) -> netpipe_base::Result<()> {
    create_private_dir(state_dir).map_err(|cause| {
        Error::failed(format!(
            "cannot create the state directory {}",
            state_dir.display()
        ))
        .because(cause)
        .hint("run as root, or name another place with --state-dir")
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
    kept: Mutex<Option<Kept>>,
}

/// An engine kept between calls, with the file that it is for, open.
#[derive(Debug)]
struct Kept {
    engine: Engine<Source>,
    file: Arc<File>,
    inode: Inode,
}

impl LocalKv {
    /// Opens the store in `state_dir`, and makes the directory (0700) if it is missing; the first
    /// call makes the file (0600).
    pub fn open(state_dir: &Path) -> netpipe_base::Result<Self> {
        make_directory(state_dir)?;
        Ok(Self::at(state_dir, true))
    }

    /// Opens the store in `state_dir` for reading. Without a file it reads as empty, and nothing
    /// is made; changes through this handle fail while there is no file.
    pub fn open_read_only(state_dir: &Path) -> Self {
        Self::at(state_dir, false)
    }

    fn at(state_dir: &Path, create: bool) -> Self {
        Self {
            path: state_dir.join(FILE_NAME),
            create,
            lock_wait: LOCK_WAIT,
            kept: Mutex::new(None),
        }
    }

    /// Sets how long a call waits for other processes before it fails.
    #[must_use]
    pub fn lock_wait(mut self, wait: Duration) -> Self {
        self.lock_wait = wait;
        self
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns all rows, for a store of another kind whose leases begin at `now`. Expired leases
    /// and their keys are left out.
    pub fn rows(&self, to: UnixMillis) -> Result<Vec<Copied>> {
        self.change(|engine| {
            engine.write(now(), |_| Ok(()))?;
            engine.rows(to)
        })
    }

    /// Makes a store of such rows in `state_dir`, where there must be none.
    pub fn fill(state_dir: &Path, rows: impl Iterator<Item = Result<Copied>>) -> Result<()> {
        let path = state_dir.join(FILE_NAME);
        if path.exists() {
            return Err(KvError::storage(
                Error::conflict(format!("there is a store at {}", path.display()))
                    .hint("move it away first"),
            ));
        }
        let new = NewFile::create(&path, FileMode::Private)?;
        Engine::fill(Arc::new(new.file.try_clone()?), rows)?;
        Ok(new.commit(Durability::Synced)?)
    }

    fn write<T>(&self, work: impl FnOnce(&mut Writer<'_>) -> Result<T>) -> Result<T> {
        self.change(|engine| engine.write(now(), work))
    }

    fn change<T>(&self, work: impl FnOnce(&mut Engine<Source>) -> Result<T>) -> Result<T> {
        let mut kept = locked(&self.kept);
        let Some((_lock, mut current)) = self.enter(kept.take(), Share::Exclusive)? else {
            return Err(KvError::storage(Error::not_found(format!(
                "there is no key-value store at {}",
                self.path.display()
            ))));
        };
        let result = work(&mut current.engine);
        // After a failure of the disk, what is in memory may not be what is in the file.
        if !matches!(result, Err(KvError::Storage(_))) {
            *kept = Some(current);
        }
        result.map_err(|error| self.name_file(error))
    }

    /// Runs `work` under the shared lock; a store that is not there reads as empty.
    fn read<T>(&self, work: impl FnOnce(&Reader<'_>) -> Result<T>) -> Result<T> {
        let mut kept = locked(&self.kept);
        let Some((_lock, current)) = self.enter(kept.take(), Share::Shared)? else {
            return work(&Reader::begin(&Tables::new(None), now())?);
        };
        let result = current.engine.read(now(), work);
        *kept = Some(current);
        result.map_err(|error| self.name_file(error))
    }

    /// Takes the lock, and brings an engine up to date; `None` if there is no file.
    fn enter(&self, kept: Option<Kept>, share: Share) -> Result<Option<(Lock, Kept)>> {
        let mut lock = match &kept {
            Some(kept) => Lock::retake(&kept.file, &self.path, kept.inode, share)?,
            None => None,
        };
        if lock.is_none() {
            lock = Lock::take(&self.path, share, self.create, self.lock_wait)?;
        }
        let Some(lock) = lock else {
            return Ok(None);
        };
        if let Some(mut kept) = kept.filter(|kept| kept.inode == lock.inode())
            && kept.engine.resume().map_err(|e| self.name_file(e))?
        {
            return Ok(Some((lock, kept)));
        }
        let (file, inode) = (lock.file().clone(), lock.inode());
        let engine = match share {
            Share::Exclusive => Some(self.open_engine(&lock)?),
            Share::Shared => {
                let source = Source::File(lock.file().clone());
                Engine::open_shared(source).map_err(|e| self.name_file(e))?
            }
        };
        match engine {
            Some(engine) => Ok(Some((
                lock,
                Kept {
                    engine,
                    file,
                    inode,
                },
            ))),
            // It must be recovered, which readers must not see.
            None => {
                drop(lock);
                let recovered = self.enter(None, Share::Exclusive);
                recovered.or_else(|refused| self.copied().map_err(|_| refused))
            }
        }
    }

    /// Recovers a copy, for readers: the file cannot be written, as on a full disk.
    fn copied(&self) -> Result<Option<(Lock, Kept)>> {
        let Some(lock) = Lock::take(&self.path, Share::Shared, false, Duration::ZERO)? else {
            return Ok(None);
        };
        let kept = Kept {
            engine: Engine::open(Source::copy(lock.file())?)?,
            file: lock.file().clone(),
            // That of no file: the copy is not used again.
            inode: Inode::default(),
        };
        Ok(Some((lock, kept)))
    }

    fn open_engine(&self, lock: &Lock) -> Result<Engine<Source>> {
        let source = Source::File(lock.file().clone());
        let engine = Engine::open(source).map_err(|e| self.name_file(e))?;
        if engine.is_new() {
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

    fn name_file(&self, error: KvError) -> KvError {
        match error {
            KvError::Storage(error) => {
                KvError::storage(error.while_doing(&self.path.display().to_string()))
            }
            error => error,
        }
    }
}

impl Kv for LocalKv {
    fn range(&self, request: &RangeRequest) -> Result<RangeResponse> {
        self.read(|reader| reader.range(request))
    }

    fn txn(&self, txn: &Txn) -> Result<TxnResponse> {
        check_limits(txn)?;
        self.write(|writer| writer.txn(txn))
    }

    fn txn_later(&self, txn: &Txn) -> Result<TxnResponse> {
        check_limits(txn)?;
        self.change(|engine| engine.write_later(now(), |writer| writer.txn(txn)))
    }

    fn compact(&self, revision: Revision) -> Result<Revision> {
        self.write(|writer| writer.compact(revision))
    }

    fn lease_grant(&self, ttl: i64, id: LeaseId) -> Result<LeaseGrant> {
        // A chosen id that is taken by chance (one in 2^63) shows as `LeaseExists`.
        self.write(|writer| writer.lease_grant(ttl, if id == 0 { random_id() } else { id }))
    }

    fn lease_revoke(&self, id: LeaseId) -> Result<Revision> {
        self.write(|writer| writer.lease_revoke(id))
    }

    fn lease_keepalive(&self, id: LeaseId) -> Result<i64> {
        self.write(|writer| writer.lease_keepalive(id))
    }

    fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<LeaseTtl> {
        self.read(|reader| reader.lease_time_to_live(id, keys))
    }

    fn leases(&self) -> Result<Vec<LeaseId>> {
        self.read(|reader| reader.leases())
    }
}

/// The time by the wall clock; before 1970 counts as 1970.
pub fn now() -> UnixMillis {
    u64::try_from(since_epoch().as_millis()).unwrap_or(u64::MAX)
}

/// A positive lease id that others are not likely to choose.
fn random_id() -> LeaseId {
    // Seeded by the kernel for each process, and different for each call.
    let bits = RandomState::new().hash_one((std::process::id(), now()));
    i64::try_from(bits >> 1).unwrap_or(1).max(1)
}
