//! The directory in which `netpipe kv serve` keeps its Raft log.
//!
//! Full disks and power cuts are hard to arrange on a real disk, so the log reaches its files
//! through `LogFileSystem`, and tests substitute one that fails, loses or tears writes.

use std::fmt::Debug;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use netpipe_base::{Error, create_private_dir};
use netpipe_store::local::disk::StorageFile;

/// A directory of files. Creating, renaming or removing a file survives a power cut only once
/// [`LogFileSystem::sync`] has returned.
pub trait LogFileSystem: Debug + Send + Sync + 'static {
    fn list_file_names(&self) -> io::Result<Vec<String>>;

    fn open(&self, name: &str) -> io::Result<Box<dyn StorageFile>>;

    /// Creates an empty file, replacing any existing file of that name.
    fn create(&self, name: &str) -> io::Result<Box<dyn StorageFile>>;

    /// Renames a file, replacing any existing file named `to`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    fn remove(&self, name: &str) -> io::Result<()>;

    fn sync(&self) -> io::Result<()>;

    /// Returns a file's path, for messages.
    fn path(&self, name: &str) -> String;
}

/// A log directory on disk, locked against other processes.
#[derive(Debug)]
pub struct LogDirectory {
    path: PathBuf,
    /// The open directory, which holds the lock until it is closed.
    handle: File,
}

impl LogDirectory {
    /// Opens and locks a directory, and creates it with mode 0700 if it is missing.
    pub fn create_and_lock(path: &Path) -> netpipe_base::Result<Self> {
        let open_error = |error: io::Error| {
            Error::failed(format!("cannot open the Raft log `{}`", path.display()))
                .with_cause(error)
        };

        create_private_dir(path).map_err(open_error)?;
        let handle = File::open(path).map_err(open_error)?;
        match handle.try_lock() {
            Ok(()) => Ok(Self { path: path.to_owned(), handle }),
            Err(TryLockError::WouldBlock) => Err(Error::conflict(format!(
                "the Raft log `{}` is in use by another process",
                path.display()
            ))
            .with_hint(
                "a member is running with this data directory: stop it, or specify another \
                directory",
            )),
            Err(TryLockError::Error(error)) => Err(open_error(error)),
        }
    }

    fn open_file(&self, name: &str, options: &mut OpenOptions) -> io::Result<Box<dyn StorageFile>> {
        let file = options.read(true).write(true).mode(0o600).open(self.path.join(name))?;
        Ok(Box::new(Arc::new(file)))
    }
}

impl LogFileSystem for LogDirectory {
    fn list_file_names(&self) -> io::Result<Vec<String>> {
        fs::read_dir(&self.path)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn StorageFile>> {
        self.open_file(name, &mut OpenOptions::new())
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn StorageFile>> {
        self.open_file(name, OpenOptions::new().create(true).truncate(true))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        self.handle.sync_all()
    }

    fn path(&self, name: &str) -> String {
        self.path.join(name).display().to_string()
    }
}
