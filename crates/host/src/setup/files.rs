//! The files that `setup` writes outside the state directory.

use std::fs::{self, Permissions};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Context as _, Result};

pub(super) use file::remove;

const OTHERS_WRITE: u32 = 0o022;

pub(super) fn read(path: &Path) -> Result<Option<String>> {
    file::optional(fs::read_to_string(path)).or_cannot("read", path)
}

/// Replaces a file atomically and durably. It keeps its permissions, but only its owner may write it,
/// whatever the umask: these files name programs that root runs. A symbolic link is followed.
pub(super) fn replace(path: &Path, text: impl AsRef<[u8]>) -> Result<()> {
    make_above(path).or_cannot("write", path)?;
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let before = fs::metadata(&path);
    let new_mode = if text.as_ref().starts_with(b"#!") {
        0o755
    } else {
        0o644
    };
    let mode = FileMode::Exact(before.map_or(new_mode, |it| it.mode() & !OTHERS_WRITE));
    // After a power cut, an empty file of devices would keep containers from starting.
    file::replace(&path, text.as_ref(), mode, Durability::Synced)
}

pub(super) fn make_above(path: &Path) -> std::io::Result<()> {
    for directory in missing_above(path).iter().rev() {
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o755).create(directory)?;
        fs::set_permissions(directory, Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// Makes a symbolic link, also in the place of one that leads nowhere.
pub(super) fn link(path: &Path, to: &Path) -> std::io::Result<()> {
    make_above(path)?;
    let _ = fs::remove_file(path);
    std::os::unix::fs::symlink(to, path)
}

/// Whether only a file's owner can write it.
pub fn is_closed(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|about| about.permissions().mode() & OTHERS_WRITE == 0)
}

/// A file's missing ancestor directories, the deepest first.
pub(super) fn missing_above(path: &Path) -> Vec<PathBuf> {
    let above = path.ancestors().skip(1);
    let missing = above.take_while(|path| !path.as_os_str().is_empty() && !path.exists());
    missing.map(Path::to_owned).collect()
}
