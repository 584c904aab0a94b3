//! Atomic file operations: no reader sees a partial file.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::error::{Context as _, Result};

pub(super) fn read(path: &Path) -> Result<Option<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).or_failed(|| format!("cannot read `{}`", path.display())),
    }
}

/// Replaces a file atomically, keeping its permissions. A symbolic link is followed, not replaced.
pub(super) fn replace(path: &Path, text: &str) -> Result<()> {
    let cannot = || format!("cannot write `{}`", path.display());
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory).or_failed(cannot)?;
    }
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let new = path.with_extension("new");
    let written = fs::write(&new, text).and_then(|()| {
        if let Ok(before) = fs::metadata(&path) {
            fs::set_permissions(&new, before.permissions())?;
        }
        fs::rename(&new, &path)
    });
    written
        .inspect_err(|_| drop(fs::remove_file(&new)))
        .or_failed(cannot)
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
