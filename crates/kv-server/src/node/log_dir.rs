//! Locates a member's Raft log, which may be on a different disk from its data.
//!
//! With a forgotten `--wal-dir` or an unmounted disk, the member must not start with an empty log.
//! So the data directory gets a symlink to the log. A copy of the data directory would write to the
//! original's log, so an *owner file* names the directory that the log belongs to:
//!
//! ```text
//! DATA_DIR/log          the log, or a symlink to EXTERNAL_DIR/log
//! EXTERNAL_DIR/log      the external log
//! EXTERNAL_DIR/log.of   the owner file, which holds the path of DATA_DIR
//! ```

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use netpipe_base::file::sync_dir;
use netpipe_base::{Error, Result, ResultExt as _, command, create_private_dir, path_word};

const LOG_DIR_NAME: &str = "log";

const LOG_OWNER_FILE: &str = "log.of";

/// Returns the path through which to open the log of `data_dir`. It may be a symlink, or not exist
/// yet.
///
/// Fails if the external log is missing, or belongs to another data directory, as for a copy.
pub(super) fn resolve_log_dir(data_dir: &Path) -> Result<PathBuf> {
    let log = data_dir.join(LOG_DIR_NAME);
    if let Ok(external_log) = fs::read_link(&log) {
        require_wal_dir_present_and_owned(data_dir, &log, &external_log)?;
    }
    Ok(log)
}

fn require_wal_dir_present_and_owned(
    data_dir: &Path,
    symlink_path: &Path,
    external_log: &Path,
) -> Result<()> {
    let external_path = path_word(external_log);
    let link = path_word(symlink_path);
    if !external_log.is_dir() {
        return Err(Error::failed(format!("the log of this member is missing: {external_path}"))
            .with_hint("check that its disk is mounted")
            .with_hint(format!("or, if it was moved: {}", command!("ln -sfn NEW", link))));
    }

    let owner_file = external_log.with_file_name(LOG_OWNER_FILE);
    let recorded_owner = fs::read(&owner_file).ok();
    let expected_owner = canonicalize_dir(data_dir)?;
    if recorded_owner.as_deref() != Some(expected_owner.as_os_str().as_bytes()) {
        return Err(Error::conflict(format!(
            "the log in {external_path} does not belong to {}, but to the data from which that \
             was copied",
            data_dir.display()
        ))
        .with_hint(format!(
            "copy the log too: {}",
            command!("rm", link, "&& cp -a", external_path, link)
        ))
        .with_hint(format!(
            "or, if the data was moved: {}",
            command!("realpath -z", path_word(data_dir), r"| tr -d '\0' >", path_word(&owner_file))
        )));
    }
    Ok(())
}

/// Places the log in `external_dir`. Fails if the member already has a log somewhere else, or
/// `external_dir` holds another log.
pub(super) fn ensure_external_log_dir(data_dir: &Path, external_dir: &Path) -> Result<()> {
    let error_message = || format!("cannot keep the log in {}", external_dir.display());
    let current_log = resolve_log_dir(data_dir)?.canonicalize().ok();

    create_private_dir(external_dir).or_fail_with(error_message)?;
    let external_dir = external_dir.canonicalize().or_fail_with(error_message)?;
    let log = external_dir.join(LOG_DIR_NAME);

    // The member has a log already, and `--wal-dir` does not move it.
    if let Some(current_log) = current_log {
        if current_log == log {
            return Ok(());
        }
        return Err(Error::conflict(format!(
            "the log of this member is {}, not in {}",
            current_log.display(),
            external_dir.display()
        ))
        .with_hint("omit --wal-dir: the member finds its log"));
    }

    // This member has no log yet, so the files there belong to another member.
    if fs::read_dir(&log).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(Error::conflict(format!("there is a log already: {}", log.display()))
            .with_hint("set --wal-dir to a directory that only this member uses"));
    }

    create_and_symlink_log_dir(data_dir, &external_dir).or_fail_with(error_message)
}

fn create_and_symlink_log_dir(data_dir: &Path, external_dir: &Path) -> std::io::Result<()> {
    let log = external_dir.join(LOG_DIR_NAME);
    create_private_dir(&log)?;
    let owner = data_dir.canonicalize()?;
    fs::write(external_dir.join(LOG_OWNER_FILE), owner.as_os_str().as_bytes())?;
    sync_dir(external_dir)?;
    symlink(&log, data_dir.join(LOG_DIR_NAME))?;
    sync_dir(data_dir)
}

pub(super) fn delete_external_log(data_dir: &Path) {
    if let Ok(external_log) = fs::read_link(data_dir.join(LOG_DIR_NAME)) {
        let _ = fs::remove_dir_all(&external_log);
        let _ = fs::remove_file(external_log.with_file_name(LOG_OWNER_FILE));
    }
}

fn canonicalize_dir(directory: &Path) -> Result<PathBuf> {
    directory.canonicalize().or_fail_with(|| format!("cannot find {}", directory.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_stays_where_it_was_put() {
        let dir = tempfile::tempdir().unwrap();
        let [data, wal_dir, other_wal_dir, copy] =
            ["data", "one", "two", "copy"].map(|name| dir.path().join(name));
        fs::create_dir(&data).unwrap();
        ensure_external_log_dir(&data, &wal_dir).unwrap();
        fs::write(resolve_log_dir(&data).unwrap().join("1"), "").unwrap();
        assert!(wal_dir.join("log/1").exists());
        ensure_external_log_dir(&data, &wal_dir).unwrap();

        let assert_rejected = |result: Result<()>, reason: &str| {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        };
        assert_rejected(ensure_external_log_dir(&data, &other_wal_dir), "not in");

        // A second member cannot use a directory that already has a log.
        fs::create_dir(&copy).unwrap();
        assert_rejected(ensure_external_log_dir(&copy, &wal_dir), "there is a log already");
        assert!(!resolve_log_dir(&copy).unwrap().exists());

        // A copy of the data directory, whose symlink points to the original's log.
        symlink(wal_dir.join("log"), copy.join("log")).unwrap();
        assert_rejected(resolve_log_dir(&copy).map(drop), "copied");

        // The log's disk is not mounted, so its mount point is empty.
        fs::rename(&wal_dir, dir.path().join("away")).unwrap();
        fs::create_dir(&wal_dir).unwrap();
        assert_rejected(resolve_log_dir(&data).map(drop), "is missing");
        assert_rejected(ensure_external_log_dir(&data, &wal_dir), "is missing");

        fs::remove_dir(&wal_dir).unwrap();
        fs::rename(dir.path().join("away"), &wal_dir).unwrap();
        delete_external_log(&data);
        assert!(fs::read_dir(&wal_dir).unwrap().next().is_none());
    }
}
