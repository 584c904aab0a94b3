//! Reads and writes the files that `netpipe setup` manages outside the state directory, such as
//! systemd units and Docker's `daemon.json`.
//!
//! These files tell other programs what to run as root. So they are replaced atomically, and get
//! permissions that do not depend on the caller's umask.

use std::fs::{self, Permissions};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _};

pub(super) use file::remove_if_exists;

const GROUP_OTHER_WRITE_BITS: u32 = 0o022;

pub(super) fn read_if_exists(path: &Path) -> Result<Option<String>> {
    file::none_if_not_found(fs::read_to_string(path)).or_file_error("read", path)
}

/// Replaces a file atomically and durably, following a symbolic link. An existing file keeps its
/// permissions, but only its owner may write it, because these files name programs that root runs.
/// A new file is executable if it starts with `#!`.
pub(super) fn write_atomically(path: &Path, text: impl AsRef<[u8]>) -> Result<()> {
    create_parent_dirs(path).or_file_error("write", path)?;
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());

    let old_metadata = fs::metadata(&path);
    let new_mode = if text.as_ref().starts_with(b"#!") { 0o755 } else { 0o644 };
    let mode = FileMode::Exact(
        old_metadata.map_or(new_mode, |metadata| metadata.mode() & !GROUP_OTHER_WRITE_BITS),
    );

    // Sync the file: an empty CDI file after a power failure would keep containers from starting.
    file::write_atomically(&path, text.as_ref(), mode, Durability::Synced)
}

/// Creates the missing directories above `path`, each with the mode 755 whatever the umask is.
pub(super) fn create_parent_dirs(path: &Path) -> std::io::Result<()> {
    for directory in list_missing_parent_dirs(path).iter().rev() {
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o755).create(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// Creates a symbolic link at `path`, replacing any existing or dangling one.
pub(super) fn replace_symlink(path: &Path, target: &Path) -> std::io::Result<()> {
    create_parent_dirs(path)?;
    let _ = fs::remove_file(path);
    std::os::unix::fs::symlink(target, path)
}

/// Returns whether a file exists and only its owner can write it.
pub fn is_writable_only_by_owner(path: &Path) -> bool {
    fs::metadata(path)
        .is_ok_and(|metadata| metadata.permissions().mode() & GROUP_OTHER_WRITE_BITS == 0)
}

/// Lists a file's missing ancestor directories, the deepest first.
pub(super) fn list_missing_parent_dirs(path: &Path) -> Vec<PathBuf> {
    path.ancestors()
        .skip(1)
        .take_while(|path| !path.is_empty() && !path.exists())
        .map(Path::to_owned)
        .collect()
}
