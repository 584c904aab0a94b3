//! Atomic file operations: no reader sees a partial file.

use std::fs::{self, Permissions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use netpipe_base::{Context as _, Error, Result};

const OTHERS_WRITE: u32 = 0o022;

pub(super) fn read(path: &Path) -> Result<Option<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).or_failed(|| format!("cannot read `{}`", path.display())),
    }
}

/// Replaces a file atomically and durably. It keeps its permissions, but only its owner may write it,
/// whatever the umask: these files name programs that root runs. A symbolic link is followed.
pub(super) fn replace(path: &Path, text: impl AsRef<[u8]>) -> Result<()> {
    let cannot = || format!("cannot write `{}`", path.display());
    make_above(path).or_failed(cannot)?;
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let before = fs::metadata(&path).ok();
    if before.as_ref().is_some_and(|about| !about.is_file()) {
        return Err(Error::failed(format!(
            "{}: it is no regular file",
            cannot()
        )));
    }
    let mode = before.map_or(0o644, |about| about.permissions().mode() & !OTHERS_WRITE);
    let new = path.with_extension("new");
    let _ = fs::remove_file(&new);
    let mut options = fs::File::options();
    let file = options.write(true).create_new(true).mode(0o600).open(&new);
    let written = file.and_then(|mut file| {
        file.write_all(text.as_ref())?;
        file.set_permissions(Permissions::from_mode(mode))?;
        // After a power cut, an empty file of devices would keep containers from starting.
        file.sync_data()?;
        fs::rename(&new, &path)
    });
    written
        .inspect_err(|_| drop(fs::remove_file(&new)))
        .or_failed(cannot)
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

pub(super) fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).or_failed(|| format!("cannot remove `{}`", path.display()))
        }
        _ => Ok(()),
    }
}

/// A file's missing ancestor directories, the deepest first.
pub(super) fn missing_above(path: &Path) -> Vec<PathBuf> {
    let above = path.ancestors().skip(1);
    let missing = above.take_while(|path| !path.as_os_str().is_empty() && !path.exists());
    missing.map(Path::to_owned).collect()
}
