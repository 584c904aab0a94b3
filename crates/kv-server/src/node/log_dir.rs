//! The place of a member's log: its data directory, or the directory to which a link there points
//! (etcd: `--wal-dir`). So every program that opens the data finds all of it, and no member begins
//! an empty log because a flag was left out or a disk is not mounted: it would break what it has
//! promised.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use netpipe_base::file::sync_dir;
use netpipe_base::{Error, Result, ResultExt as _, create_private_dir};

const LOG_DIR_NAME: &str = "log";

/// Beside a log that is elsewhere: of which data directory it is.
const LOG_OWNER_FILE: &str = "log.of";

/// Returns the directory of the log of a data directory; it is made with the log.
///
/// # Errors
/// It was put elsewhere and is not there, or is that of another data directory: of the one that
/// this is a copy of.
pub(super) fn resolve_log_dir(data_dir: &Path) -> Result<PathBuf> {
    let log = data_dir.join(LOG_DIR_NAME);
    let Ok(elsewhere) = fs::read_link(&log) else {
        return Ok(log);
    };
    let shown = elsewhere.display();
    let link = log.display();
    if !elsewhere.is_dir() {
        return Err(
            Error::failed(format!("the log of this member is missing: {shown}"))
                .with_hint("check that its disk is mounted")
                .with_hint(format!("or, if it was moved: ln -sfn NEW {link}")),
        );
    }
    let of = elsewhere.with_file_name(LOG_OWNER_FILE);
    if fs::read(&of).ok().as_deref() != Some(canonicalize_dir(data_dir)?.as_os_str().as_bytes()) {
        return Err(Error::conflict(format!(
            "the log in {shown} does not belong to {}, but to the data from which that was copied",
            data_dir.display()
        ))
        .with_hint(format!(
            "copy the log too: rm {link} && cp -a {shown} {link}"
        ))
        .with_hint(format!(
            "or, if the data was moved: realpath -z {} | tr -d '\\0' > {}",
            data_dir.display(),
            of.display()
        )));
    }
    Ok(log)
}

/// Has a log that is not begun yet kept in `elsewhere`.
pub(super) fn ensure_external_log_dir(data_dir: &Path, elsewhere: &Path) -> Result<()> {
    let failed = || format!("cannot keep the log in {}", elsewhere.display());
    let begun = resolve_log_dir(data_dir)?;
    let begun = begun.canonicalize().ok();
    let made = || {
        create_private_dir(elsewhere)?;
        elsewhere.canonicalize()
    };
    let elsewhere = made().or_fail_with(failed)?;
    let log = elsewhere.join(LOG_DIR_NAME);
    if let Some(begun) = begun {
        if begun == log {
            return Ok(());
        }
        return Err(Error::conflict(format!(
            "the log of this member is {}, not in {}",
            begun.display(),
            elsewhere.display()
        ))
        .with_hint("leave out --wal-dir: the member finds its log"));
    }
    if fs::read_dir(&log).is_ok_and(|mut left| left.next().is_some()) {
        return Err(
            Error::conflict(format!("there is a log already: {}", log.display()))
                .with_hint("set --wal-dir to a directory that only this member uses"),
        );
    }
    create_and_symlink_log_dir(data_dir, &elsewhere).or_fail_with(failed)
}

/// Makes the log's directory in `elsewhere`; it and the data directory name each other.
fn create_and_symlink_log_dir(data_dir: &Path, elsewhere: &Path) -> std::io::Result<()> {
    let log = elsewhere.join(LOG_DIR_NAME);
    create_private_dir(&log)?;
    let of = data_dir.canonicalize()?;
    fs::write(elsewhere.join(LOG_OWNER_FILE), of.as_os_str().as_bytes())?;
    sync_dir(elsewhere)?;
    symlink(&log, data_dir.join(LOG_DIR_NAME))?;
    sync_dir(data_dir)
}

/// Removes a log that is elsewhere and not needed any more.
pub(super) fn delete_external_log(data_dir: &Path) {
    if let Ok(elsewhere) = fs::read_link(data_dir.join(LOG_DIR_NAME)) {
        let _ = fs::remove_dir_all(&elsewhere);
        let _ = fs::remove_file(elsewhere.with_file_name(LOG_OWNER_FILE));
    }
}

/// The one name of a directory.
fn canonicalize_dir(directory: &Path) -> Result<PathBuf> {
    let name = directory.canonicalize();
    name.or_fail_with(|| format!("cannot find {}", directory.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_stays_where_it_was_put() {
        let dir = tempfile::tempdir().unwrap();
        let [data, one, two, copy] =
            ["data", "one", "two", "copy"].map(|name| dir.path().join(name));
        fs::create_dir(&data).unwrap();
        ensure_external_log_dir(&data, &one).unwrap();
        fs::write(resolve_log_dir(&data).unwrap().join("1"), "").unwrap();
        assert!(one.join("log/1").exists());
        ensure_external_log_dir(&data, &one).unwrap();
        let refused = |result: Result<()>, why: &str| {
            let error = result.unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        };
        refused(ensure_external_log_dir(&data, &two), "not in");
        // Another member's.
        fs::create_dir(&copy).unwrap();
        refused(
            ensure_external_log_dir(&copy, &one),
            "there is a log already",
        );
        assert!(!resolve_log_dir(&copy).unwrap().exists());
        // A copy of the data, with the link.
        symlink(one.join("log"), copy.join("log")).unwrap();
        refused(resolve_log_dir(&copy).map(drop), "copied");
        // A disk that is not mounted.
        fs::rename(&one, dir.path().join("away")).unwrap();
        fs::create_dir(&one).unwrap();
        refused(resolve_log_dir(&data).map(drop), "is missing");
        refused(ensure_external_log_dir(&data, &one), "is missing");
        fs::remove_dir(&one).unwrap();
        fs::rename(dir.path().join("away"), &one).unwrap();
        delete_external_log(&data);
        assert!(fs::read_dir(&one).unwrap().next().is_none());
    }
}
