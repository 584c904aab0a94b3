//! Removes netpipe's files at the end of `netpipe setup --undo --all`: the state directory, the
//! settings, and the journals in `/run`.
//!
//! Whatever may matter to someone else is kept, with a warning: a custom state directory, mount
//! points, and a store member's data, which may be the last copy of several hosts' records.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use netpipe_base::{Result, ResultExt as _};
use netpipe_context::HostGlobalOptions;
use netpipe_context::records::membership;

/// Returns whether this is the default state directory, which belongs to netpipe alone. Any other
/// state directory may also contain the user's files.
fn is_default_state_dir(state_dir: &Path) -> bool {
    state_dir == HostGlobalOptions::default().state_dir_or_default()
}

/// Describes the removal of the state directory for the user. Returns `None` if the directory is
/// missing, or is a custom one, which is kept.
pub(super) fn describe_state_dir_removal(state_dir: &Path) -> Option<String> {
    let text = format!("{}, with its records, keys and backups", state_dir.display());
    (is_default_state_dir(state_dir) && state_dir.exists()).then_some(text)
}

/// Removes the `journals`, the files that record this host's writes to the store, and the contents
/// of the state directory if it is the default one. Warns about everything that is kept.
pub(super) fn remove_state_and_journals(
    state_dir: &Path,
    journals: &[PathBuf],
    warn: &dyn Fn(&str),
) -> Result<()> {
    for journal in journals {
        remove_journal(journal);
    }
    remove_state_dir(state_dir, warn)
}

fn remove_journal(journal: &Path) {
    let _ = fs::remove_file(journal);
    // Remove the journal's two parent directories if they are empty. They may still hold the
    // journal of another state directory, so ignore errors.
    for directory in journal.ancestors().skip(1).take(2) {
        let _ = fs::remove_dir(directory);
    }
}

fn remove_state_dir(state_dir: &Path, warn: &dyn Fn(&str)) -> Result<()> {
    let warn_kept = |path: &Path, reason: &str| {
        warn(&format!("`{}` is kept, because {reason}", path.display()));
    };
    let Ok(state_dir_metadata) = fs::metadata(state_dir) else {
        return Ok(());
    };
    if !is_default_state_dir(state_dir) {
        warn_kept(state_dir, "it may contain files that are not netpipe's");
        return Ok(());
    }

    let entries = fs::read_dir(state_dir).or_file_error("remove", state_dir)?;
    for entry in entries.flatten() {
        let path = entry.path();
        let metadata = entry.metadata().or_file_error("remove", &path)?;
        if !metadata.is_dir() {
            fs::remove_file(&path).or_file_error("remove", &path)?;
        } else if metadata.dev() != state_dir_metadata.dev() {
            warn_kept(&path, "it is a mount point");
        } else if has_store_member_data(&path) {
            warn_kept(&path, "it contains the data of a store member");
        } else {
            fs::remove_dir_all(&path).or_file_error("remove", &path)?;
        }
    }

    // Ignore errors: the state directory may be a mount point or a symlink to one, or may not be
    // empty.
    let _ = fs::remove_dir(state_dir);
    Ok(())
}

/// Removes the backups, including the copies of the store that former store members left there.
/// Does nothing for a custom state directory, or if the backups are on another file system.
pub(super) fn remove_backups(state_dir: &Path) -> Result<()> {
    let path = membership::backup_dir_path(state_dir);
    let device = |path: &Path| fs::symlink_metadata(path).ok().map(|metadata| metadata.dev());
    if is_default_state_dir(state_dir) && path.is_dir() && device(&path) == device(state_dir) {
        fs::remove_dir_all(&path).or_file_error("remove", &path)?;
    }
    Ok(())
}

/// Returns whether a directory has a store member's data, including data that
/// `fabric leave --force` set aside. That may be the last copy of other hosts' records.
fn has_store_member_data(path: &Path) -> bool {
    let mut entries = fs::read_dir(path).into_iter().flatten().flatten();
    path.ends_with("cluster")
        || path.join("member.json").exists()
        || entries.any(|entry| entry.file_name().to_string_lossy().starts_with("member-"))
}

pub(super) fn remove_settings_file(path: &Path) -> Result<()> {
    if path.exists() {
        fs::remove_file(path).or_file_error("remove", path)?;
    }
    // Remove the directory only if it is empty: it may contain the user's keys.
    if let Some(directory) = path.parent() {
        let _ = fs::remove_dir(directory);
    }
    Ok(())
}
