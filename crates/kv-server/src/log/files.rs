//! The directory below the log, as little of it as the log needs: so that tests can put one in
//! its place that fails, forgets or tears writes.

use std::fmt::Debug;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use netpipe_base::{Error, create_private_dir};
use netpipe_store::local::disk::StorageFile;

/// A directory of files. Created, renamed and removed files survive a power cut once
/// [`LogFileSystem::sync`] has returned; until then any of it may be undone.
pub trait LogFileSystem: Debug + Send + Sync + 'static {
    /// Returns the names of all files, in any order.
    fn list_file_names(&self) -> io::Result<Vec<String>>;

    /// Opens a file that is there, to read and write.
    fn open(&self, name: &str) -> io::Result<Box<dyn StorageFile>>;

    /// Makes an empty file, in the place of one that may be there.
    fn create(&self, name: &str) -> io::Result<Box<dyn StorageFile>>;

    /// Gives a file another name, that of another file if there is one.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    fn remove(&self, name: &str) -> io::Result<()>;

    /// Returns when the names as they are would survive a power cut.
    fn sync(&self) -> io::Result<()>;

    /// Returns how to name a file to people: its path.
    fn path(&self, name: &str) -> String;
}

/// A directory that nobody else has open as such.
#[derive(Debug)]
pub struct LogDirectory {
    path: PathBuf,
    /// Locked for as long as it is open.
    handle: File,
}

impl LogDirectory {
    /// Opens a directory, which it makes if need be (mode 0700), and locks it.
    pub fn create_and_lock(path: &Path) -> netpipe_base::Result<Self> {
        let failed = |error: io::Error| {
            Error::failed(format!("cannot open the Raft log `{}`", path.display()))
                .with_cause(error)
        };
        create_private_dir(path).map_err(failed)?;
        let handle = File::open(path).map_err(failed)?;
        match handle.try_lock() {
            Ok(()) => Ok(Self {
                path: path.to_owned(),
                handle,
            }),
            Err(TryLockError::WouldBlock) => Err(Error::conflict(format!(
                "the Raft log `{}` is in use by another process",
                path.display()
            ))
            .with_hint(
                "a member is running with this data directory: stop it, or specify another \
                directory",
            )),
            Err(TryLockError::Error(error)) => Err(failed(error)),
        }
    }

    fn open_file(&self, name: &str, options: &mut OpenOptions) -> io::Result<Box<dyn StorageFile>> {
        let file = options
            .read(true)
            .write(true)
            .mode(0o600)
            .open(self.path.join(name))?;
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
