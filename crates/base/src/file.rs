//! File helpers: private files, optional files, and atomic replacement so that no reader sees a
//! partial file.
//!
//! Several processes may write the same file at once, and any of them may be killed. Each writer
//! holds a lock on its temporary file, so that the next one can tell an abandoned file and delete
//! it.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, ErrorKind, Read, Write as _};
use std::os::unix::fs::symlink;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::error::{Result, ResultExt as _};
use crate::text::{apply_byte_order_mark, decode_text};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileMode {
    /// Only the owner may read and write the file.
    Private,
    /// Everyone may read the file, unless the umask forbids it.
    Public,
    /// The file gets exactly these permission bits, whatever the umask.
    Exact(u32),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The new file and its name survive a power cut.
    Synced,
    /// A power cut may leave the old file, or an empty one.
    Unsynced,
}

/// The new content of a path, written to a hidden temporary file next to it. The temporary file is
/// removed unless it is committed.
#[derive(Debug)]
pub struct AtomicFile {
    pub file: File,
    temporary: TempFileGuard,
    path: PathBuf,
}

/// Removes a temporary file when dropped. Holds a lock on the file, which shows other writers that
/// it is in use.
#[derive(Debug)]
struct TempFileGuard {
    path: PathBuf,
    _lock: File,
}

impl Drop for TempFileGuard {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Removes a temporary file whose writer was killed.
fn remove_abandoned_temp_file(path: &Path) {
    if !path.symlink_metadata().is_ok_and(|metadata| metadata.is_file()) {
        return;
    }
    let Ok(file) = File::open(path) else {
        return;
    };
    // A writer that is alive holds a lock on its file.
    if file.try_lock().is_err() {
        return;
    }

    // Check the inode again: the writer may have just committed the file, and the next writer may
    // have reused the name.
    if is_same_inode_as_path(&file, path) {
        let _ = fs::remove_file(path);
    }
}

/// Creates and locks a hidden temporary file next to `path`, under the first free name.
fn create_temp_file(path: &Path, mode: FileMode) -> io::Result<(File, TempFileGuard)> {
    let name = path.file_name().unwrap_or_default();
    // Never open an existing file: it may belong to another writer or user, or be a symlink.
    let mut options = private_open_options();
    options.create_new(true);
    if mode == FileMode::Public {
        options.mode(0o644);
    }

    let mut attempt = 0_u64;
    loop {
        attempt += 1;
        let path = path.with_file_name(format!(".{}.{attempt}.new", name.display()));
        remove_abandoned_temp_file(&path);
        let file = match options.open(&path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => continue,
            file => file?,
        };

        // Until the file is locked, another writer may remove it as abandoned, so check afterwards
        // that it is still there.
        let Some(lock) = none_if_not_found(File::open(&path))? else {
            continue;
        };
        let is_busy = matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock));
        if !is_busy && is_same_inode_as_path(&file, &path) {
            return Ok((file, TempFileGuard { path, _lock: lock }));
        }
    }
}

fn is_same_inode_as_path(file: &File, path: &Path) -> bool {
    matches!((file.metadata(), path.symlink_metadata()), (Ok(a), Ok(b)) if a.ino() == b.ino())
}

impl AtomicFile {
    pub fn create(path: &Path, mode: FileMode) -> io::Result<Self> {
        if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
            return Err(io::Error::other("not a regular file"));
        }

        let (file, temporary) = create_temp_file(path, mode)?;
        if let FileMode::Exact(mode) = mode {
            file.set_permissions(Permissions::from_mode(mode))?;
        }
        Ok(Self { file, temporary, path: path.to_owned() })
    }

    pub fn commit(mut self, durability: Durability) -> io::Result<()> {
        if durability == Durability::Synced {
            self.file.sync_all()?;
        }

        // Close the file before the rename: a program cannot be executed while it is open for
        // writing.
        drop(self.file);
        fs::rename(&self.temporary.path, &self.path)?;
        // Keep the guard from deleting the temporary name, which another writer may be using by
        // now.
        self.temporary.path.clear();

        match durability {
            Durability::Synced => sync_dir(&self.path.with_file_name(".")),
            Durability::Unsynced => Ok(()),
        }
    }
}

/// Creates or replaces a file atomically. A symbolic link at `path` is replaced instead of
/// followed. Fails if `path` leads to something other than a regular file.
pub fn write_atomically(
    path: &Path,
    bytes: &[u8],
    mode: FileMode,
    durability: Durability,
) -> Result<()> {
    let mut atomic_file = AtomicFile::create(path, mode).or_file_error("write", path)?;
    atomic_file.file.write_all(bytes).or_file_error("write", path)?;
    atomic_file.commit(durability).or_file_error("write", path)
}

/// Creates or replaces a symbolic link atomically. A symbolic link's target can store a short text
/// that readers never see half written.
pub fn replace_symlink(path: &Path, text: impl AsRef<Path>) -> Result<()> {
    // Threads and processes that replace the same link each need a distinct temporary name.
    static TEMP_NAME_COUNTER: AtomicU64 = AtomicU64::new(0);
    let count = TEMP_NAME_COUNTER.fetch_add(1, Ordering::Relaxed);
    let name = path.file_name().unwrap_or_default().display();
    let temporary = path.with_file_name(format!(".{name}.{}-{count}.new", std::process::id()));

    let _ = fs::remove_file(&temporary);
    symlink(text, &temporary).or_file_error("write", path)?;
    let renamed = fs::rename(&temporary, path);
    if renamed.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    renamed.or_file_error("write", path)
}

/// Syncs a directory so that its entries survive a power cut. Does nothing if its permissions or
/// file system do not allow that.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    let ignored_kinds = [ErrorKind::PermissionDenied, ErrorKind::InvalidInput];
    match File::open(path).and_then(|directory| directory.sync_all()) {
        Err(error) if ignored_kinds.contains(&error.kind()) => Ok(()),
        result => result,
    }
}

/// Reads `input` to its end, but at most `limit` bytes.
pub fn read_stream_truncated(input: impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(limit).read_to_end(&mut bytes).map(|_| bytes)
}

pub fn read_first_bytes(path: impl AsRef<Path>, limit: u64) -> io::Result<Vec<u8>> {
    read_stream_truncated(File::open(path)?, limit)
}

/// Reads at most `limit` bytes of a text file that a user has saved.
pub fn read_text(path: &Path, limit: u64) -> Result<String> {
    let bytes = read_first_bytes(path, limit).or_file_error("read", path)?;
    decode_text(bytes, &path.display().to_string())
}

/// Reads a file of keys or certificates. Users name such files, so one may be endless, like a device.
/// The result need not be UTF-8: the file may be DER, and PEM allows any bytes between its blocks.
pub fn read_key_file(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    const MAX_BYTES: u64 = 16 << 20;
    let bytes = read_first_bytes(path, MAX_BYTES + 1)?;
    if bytes.len() as u64 > MAX_BYTES {
        return Err(io::Error::other("it is larger than 16 MiB"));
    }

    // A secret's bytes may begin like the mark of UTF-16, so only PEM is decoded from that.
    let text = apply_byte_order_mark(bytes.clone());
    let is_pem = String::from_utf8_lossy(&text).contains("-----BEGIN ");
    Ok(if is_pem || bytes.ends_with(&text) { text } else { bytes })
}

pub fn none_if_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

pub fn remove_if_exists(path: &Path) -> Result<()> {
    none_if_not_found(fs::remove_file(path)).or_file_error("remove", path)?;
    Ok(())
}

/// Returns the options for reading and writing a file that, if created, only its owner can open.
pub fn private_open_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(0o600);
    options
}

/// Creates a directory and any missing parents, accessible only to their owner.
pub fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_files(directory: &Path) -> usize {
        fs::read_dir(directory).unwrap().count()
    }

    #[test]
    fn the_old_file_stays_until_the_commit_and_a_failure_leaves_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let [path, folder] = ["file", "folder"].map(|name| directory.path().join(name));
        write_atomically(&path, b"old", FileMode::Exact(0o666), Durability::Synced).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode(), 0o100666);

        let mut uncommitted = AtomicFile::create(&path, FileMode::Private).unwrap();
        assert_eq!(uncommitted.file.metadata().unwrap().permissions().mode(), 0o100600);
        uncommitted.file.write_all(b"new").unwrap();
        drop(uncommitted);
        assert_eq!(fs::read(&path).unwrap(), b"old");

        fs::create_dir(&folder).unwrap();
        write_atomically(&folder, b"new", FileMode::Public, Durability::Synced).unwrap_err();
        assert_eq!(count_files(directory.path()), 2);
    }

    #[test]
    fn writers_at_once_never_show_a_mixed_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = &directory.path().join("file");
        let write = |byte| {
            for _ in 0..100 {
                write_atomically(path, &[byte; 9000], FileMode::Private, Durability::Unsynced)
                    .unwrap();
                let content = fs::read(path).unwrap();
                assert_eq!(content, [content[0]; 9000]);
            }
        };

        std::thread::scope(|scope| {
            for byte in 0..4 {
                scope.spawn(move || write(byte));
            }
        });
        assert_eq!(count_files(directory.path()), 1);
    }

    #[test]
    fn a_link_that_is_being_replaced_is_never_missing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("link");
        replace_symlink(&path, "0").unwrap();

        std::thread::scope(|threads| {
            let writer = threads.spawn(|| {
                for number in 1..=500 {
                    replace_symlink(&path, number.to_string()).unwrap();
                }
            });
            while !writer.is_finished() {
                fs::read_link(&path).unwrap();
            }
        });

        assert_eq!(fs::read_link(&path).unwrap(), Path::new("500"));
        assert_eq!(count_files(directory.path()), 1);
    }

    #[test]
    fn a_planted_link_is_not_followed_and_an_abandoned_file_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let [path, victim, link, abandoned] = ["file", "victim", ".file.1.new", ".file.2.new"]
            .map(|name| directory.path().join(name));
        std::os::unix::fs::symlink(&victim, link).unwrap();
        fs::write(&abandoned, "half").unwrap();

        write_atomically(&path, b"new", FileMode::Private, Durability::Synced).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert!(!victim.exists() && !abandoned.exists());
    }
}
