//! The files that `setup` writes outside the state directory.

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

/// Replaces a file atomically and durably. It keeps its permissions, but only its owner may write it,
/// whatever the umask: these files name programs that root runs. A symbolic link is followed.
pub(super) fn write_atomically(path: &Path, text: impl AsRef<[u8]>) -> Result<()> {
    create_parent_dirs(path).or_file_error("write", path)?;
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let before = fs::metadata(&path);
    let new_mode = if text.as_ref().starts_with(b"#!") {
        0o755
    } else {
        0o644
    };
    let mode = FileMode::Exact(before.map_or(new_mode, |it| it.mode() & !GROUP_OTHER_WRITE_BITS));
    // After a power cut, an empty file of devices would keep containers from starting.
    file::write_atomically(&path, text.as_ref(), mode, Durability::Synced)
}

pub(super) fn create_parent_dirs(path: &Path) -> std::io::Result<()> {
    for directory in list_missing_parent_dirs(path).iter().rev() {
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o755).create(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// Makes a symbolic link, also in the place of one that leads nowhere.
pub(super) fn replace_symlink(path: &Path, to: &Path) -> std::io::Result<()> {
    create_parent_dirs(path)?;
    let _ = fs::remove_file(path);
    std::os::unix::fs::symlink(to, path)
}

/// Whether only a file's owner can write it.
pub fn is_writable_only_by_owner(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|about| about.permissions().mode() & GROUP_OTHER_WRITE_BITS == 0)
}

/// A file's missing ancestor directories, the deepest first.
pub(super) fn list_missing_parent_dirs(path: &Path) -> Vec<PathBuf> {
    let above = path.ancestors().skip(1);
    let missing = above.take_while(|path| !path.as_os_str().is_empty() && !path.exists());
    missing.map(Path::to_owned).collect()
}
