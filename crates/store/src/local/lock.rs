//! The lock that lets several netpipe processes share the embedded store's file.
//!
//! It is an `flock` on the file itself, so the kernel releases it if a process dies. `flock` has no
//! timeout, but a command should not hang forever behind a stopped process.

use std::fs::{File, Metadata, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crate::{KvError, KvResult};
use netpipe_base::lock_holder::find_lock_holder_pid;
use netpipe_base::{Error, command, path_word, private_open_options};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FlockMode {
    Exclusive,
    Shared,
}

/// The store's open file, locked until this value is dropped.
#[derive(Debug)]
pub(super) struct StoreFileLock {
    file: Arc<File>,
    inode: UniqueFileId,
}

pub(super) type UniqueFileId = (u64, u64);

impl StoreFileLock {
    /// Opens and locks the file, waiting up to `timeout` for other processes. Returns `None` if the
    /// file is missing and `create` is false.
    pub(super) fn acquire(
        path: &Path,
        mode: FlockMode,
        create: bool,
        timeout: Duration,
    ) -> KvResult<Option<Self>> {
        let deadline = Instant::now() + timeout;
        loop {
            let file = match open_store_file(path, create) {
                Ok(file) => file,
                Err(error) if !create && error.kind() == ErrorKind::NotFound => return Ok(None),
                Err(error) => return Err(cannot_open_store_error(path, error)),
            };

            let remaining = deadline.saturating_duration_since(Instant::now());
            let mut lock = match lock_with_timeout(file, mode, remaining) {
                Ok(Some(lock)) => lock,
                Ok(None) => return Err(lock_timeout_error(path, timeout)),
                Err(error) => return Err(cannot_open_store_error(path, error)),
            };

            // Retry if the file was replaced during the wait: a lock on the old file excludes no
            // other process.
            lock.inode = to_unique_file_id(&lock.file.metadata()?);
            if path_has_inode(path, lock.inode) {
                return Ok(Some(lock));
            }
        }
    }

    /// Locks an already open file without waiting. Returns `None` if another process holds a
    /// conflicting lock, or the file is no longer at `path`.
    pub(super) fn try_relock_open_store_file(
        file: &Arc<File>,
        path: &Path,
        inode: UniqueFileId,
        mode: FlockMode,
    ) -> KvResult<Option<Self>> {
        if !try_flock(file, mode).map_err(|error| cannot_open_store_error(path, error))? {
            return Ok(None);
        }
        let lock = Self { file: file.clone(), inode };
        Ok(path_has_inode(path, inode).then_some(lock))
    }

    pub(super) fn inode(&self) -> UniqueFileId {
        self.inode
    }

    pub(super) fn file(&self) -> &Arc<File> {
        &self.file
    }
}

fn to_unique_file_id(metadata: &Metadata) -> UniqueFileId {
    (metadata.dev(), metadata.ino())
}

fn path_has_inode(path: &Path, inode: UniqueFileId) -> bool {
    std::fs::metadata(path).is_ok_and(|metadata| to_unique_file_id(&metadata) == inode)
}

impl Drop for StoreFileLock {
    fn drop(&mut self) {
        // Unlock explicitly, because the store keeps the file open between calls.
        let _ = self.file.unlock();
    }
}

/// Opens the file for reading and writing. If writing is not permitted and `create` is not set,
/// opens it for reading only.
fn open_store_file(path: &Path, create: bool) -> io::Result<File> {
    let mut options = private_open_options();
    options.create(create).truncate(false);
    let read_only_errors = [ErrorKind::PermissionDenied, ErrorKind::ReadOnlyFilesystem];
    match options.open(path) {
        // Fall back to read-only, so that a user without write access can still read.
        Err(error) if !create && read_only_errors.contains(&error.kind()) => File::open(path),
        result => result,
    }
}

/// Locks the file, or returns `None` after `timeout`.
///
/// The wait happens on a helper thread that blocks in `flock`, which is prompt and fair, unlike
/// polling. If that thread gets the lock only after the timeout, it releases the lock again.
fn lock_with_timeout(
    file: File,
    mode: FlockMode,
    timeout: Duration,
) -> io::Result<Option<StoreFileLock>> {
    if try_flock(&file, mode)? {
        return Ok(Some(locked_file_to_guard(file)));
    }

    let (sender, receiver) = mpsc::channel();
    thread::Builder::new().name("kv-lock".into()).spawn(move || {
        let result = flock_blocking(&file, mode).map(|()| locked_file_to_guard(file));
        // After the timeout nobody receives, so the guard is dropped, which releases the lock.
        let _ = sender.send(result);
    })?;

    match receiver.recv_timeout(timeout) {
        Ok(result) => result.map(Some),
        Err(_) => Ok(None),
    }
}

/// Waits until the file is locked, even if a signal interrupts the wait.
fn flock_blocking(file: &File, mode: FlockMode) -> io::Result<()> {
    loop {
        let result = match mode {
            FlockMode::Exclusive => file.lock(),
            FlockMode::Shared => file.lock_shared(),
        };
        match result {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

fn try_flock(file: &File, mode: FlockMode) -> io::Result<bool> {
    let result = match mode {
        FlockMode::Exclusive => file.try_lock(),
        FlockMode::Shared => file.try_lock_shared(),
    };
    match result {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Wraps a locked file, with a placeholder for its inode, which `acquire` fills in.
fn locked_file_to_guard(file: File) -> StoreFileLock {
    StoreFileLock { file: Arc::new(file), inode: UniqueFileId::default() }
}

fn cannot_open_store_error(path: &Path, error: io::Error) -> KvError {
    let open_error = Error::failed(format!("cannot open the key-value store {}", path.display()));
    let open_error = match error.kind() {
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => {
            open_error.with_hint("run as root, or specify another directory with --state-dir")
        }
        ErrorKind::StorageFull => {
            open_error.with_hint("the disk is full: free some space and try again")
        }
        _ => open_error,
    };
    KvError::from_storage_error(open_error.with_cause(error))
}

fn lock_timeout_error(path: &Path, timeout: Duration) -> KvError {
    let holder_pid =
        std::fs::metadata(path).ok().and_then(|metadata| find_lock_holder_pid(metadata.ino()));
    let holder =
        holder_pid.map_or_else(|| "another process".into(), |pid| format!("process {pid}"));

    let error = Error::failed(format!(
        "cannot lock the key-value store {}: {holder} has held it for {timeout:?}",
        path.display()
    ));
    KvError::from_storage_error(match holder_pid {
        Some(pid) => error.with_hint(format!("to see that process: {}", command!("ps -fp", pid))),
        None => error
            .with_hint(format!("to find the process: {}", command!("fuser -v", path_word(path)))),
    })
}
