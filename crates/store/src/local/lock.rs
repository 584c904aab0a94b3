//! The lock that keeps processes apart: `flock` on the store's own file, one writer or many
//! readers, with a bounded wait.

use std::fs::{File, Metadata, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crate::{KvError, KvResult};
use netpipe_base::lock_holder::find_lock_holder_pid;
use netpipe_base::{Error, private_open_options};

/// The other openers that a lock keeps out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FlockMode {
    Exclusive,
    Shared,
}

/// The file, open and locked until this is dropped.
#[derive(Debug)]
pub(super) struct StoreFileLock {
    file: Arc<File>,
    inode: DeviceAndInode,
}

/// The identity of a file: its device, and its inode.
pub(super) type DeviceAndInode = (u64, u64);

impl StoreFileLock {
    /// Opens and locks the file, waiting up to `wait` for others; `None` if there is no file and
    /// it is not to be made.
    pub(super) fn acquire(
        path: &Path,
        share: FlockMode,
        create: bool,
        wait: Duration,
    ) -> KvResult<Option<Self>> {
        let end = Instant::now() + wait;
        loop {
            let file = match open_store_file(path, create) {
                Ok(file) => file,
                Err(error) if !create && error.kind() == ErrorKind::NotFound => return Ok(None),
                Err(error) => return Err(cannot_open_store_error(path, error)),
            };
            let left = end.saturating_duration_since(Instant::now());
            let mut lock = match lock_with_timeout(file, share, left) {
                Ok(Some(lock)) => lock,
                Ok(None) => return Err(lock_timeout_error(path, wait)),
                Err(error) => return Err(cannot_open_store_error(path, error)),
            };
            // The file may have been moved away while this waited; a lock on it locks nobody.
            lock.inode = device_and_inode(&lock.file.metadata()?);
            if path_has_inode(path, lock.inode) {
                return Ok(Some(lock));
            }
        }
    }

    /// Locks a file that is open, if nobody has a lock in the way and it is still at its place.
    pub(super) fn try_reacquire(
        file: &Arc<File>,
        path: &Path,
        inode: DeviceAndInode,
        share: FlockMode,
    ) -> KvResult<Option<Self>> {
        if !try_flock(file, share).map_err(|error| cannot_open_store_error(path, error))? {
            return Ok(None);
        }
        let lock = Self {
            file: file.clone(),
            inode,
        };
        Ok(path_has_inode(path, inode).then_some(lock))
    }

    pub(super) fn inode(&self) -> DeviceAndInode {
        self.inode
    }

    pub(super) fn file(&self) -> &Arc<File> {
        &self.file
    }
}

fn device_and_inode(metadata: &Metadata) -> DeviceAndInode {
    (metadata.dev(), metadata.ino())
}

fn path_has_inode(path: &Path, wanted: DeviceAndInode) -> bool {
    std::fs::metadata(path).is_ok_and(|there| device_and_inode(&there) == wanted)
}

impl Drop for StoreFileLock {
    fn drop(&mut self) {
        // Explicitly, for the store keeps the file open.
        let _ = self.file.unlock();
    }
}

fn open_store_file(path: &Path, create: bool) -> io::Result<File> {
    let mut options = private_open_options();
    options.create(create).truncate(false);
    let only_read = [ErrorKind::PermissionDenied, ErrorKind::ReadOnlyFilesystem];
    match options.open(path) {
        // Reading is possible for whoever may only read.
        Err(error) if !create && only_read.contains(&error.kind()) => File::open(path),
        result => result,
    }
}

/// Locks the file, or gives up. The wait is a thread that blocks in `flock`, so that the lock is
/// handed over at once and in turn; polling would be later, and unfair. A thread left behind by a
/// timeout lets go of what it gets, because nobody receives it.
fn lock_with_timeout(
    file: File,
    share: FlockMode,
    wait: Duration,
) -> io::Result<Option<StoreFileLock>> {
    if try_flock(&file, share)? {
        return Ok(Some(locked_file_to_guard(file)));
    }
    let (sender, receiver) = mpsc::channel();
    thread::Builder::new()
        .name("kv-lock".into())
        .spawn(move || {
            let result = loop {
                let result = match share {
                    FlockMode::Exclusive => file.lock(),
                    FlockMode::Shared => file.lock_shared(),
                };
                match result {
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    result => break result.map(|()| locked_file_to_guard(file)),
                }
            };
            let _ = sender.send(result);
        })?;
    receiver
        .recv_timeout(wait)
        .map_or(Ok(None), |result| result.map(Some))
}

/// Locks the file if nobody has a lock in the way; returns whether.
fn try_flock(file: &File, share: FlockMode) -> io::Result<bool> {
    let tried = match share {
        FlockMode::Exclusive => file.try_lock(),
        FlockMode::Shared => file.try_lock_shared(),
    };
    match tried {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// A lock on a file that is not looked at yet.
fn locked_file_to_guard(file: File) -> StoreFileLock {
    StoreFileLock {
        file: Arc::new(file),
        inode: DeviceAndInode::default(),
    }
}

fn cannot_open_store_error(path: &Path, error: io::Error) -> KvError {
    let out = Error::failed(format!(
        "cannot open the key-value store {}",
        path.display()
    ));
    KvError::from_storage_error(
        match error.kind() {
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
                out.with_hint("run as root, or name another place with --state-dir")
            }
            ErrorKind::StorageFull => {
                out.with_hint("the disk is full: free some space and try again")
            }
            _ => out,
        }
        .with_cause(error),
    )
}

fn lock_timeout_error(path: &Path, wait: Duration) -> KvError {
    let holder = std::fs::metadata(path)
        .ok()
        .and_then(|file| find_lock_holder_pid(file.ino()));
    let who = holder.map_or_else(|| "another process".into(), |pid| format!("process {pid}"));
    let error = Error::failed(format!(
        "cannot lock the key-value store {}: {who} has held it for {wait:?}",
        path.display()
    ));
    KvError::from_storage_error(match holder {
        Some(pid) => error.with_hint(format!("to see that process: ps -fp {pid}")),
        None => error.with_hint(format!("to find the process: fuser -v {}", path.display())),
    })
}
