//! Saves the name under which this host appears in the store. The name is the target of the
//! symbolic link `host` in the state directory, so it stays the same when the kernel's hostname
//! changes.

use std::io::{ErrorKind, Result};
use std::os::unix::fs::symlink;
use std::path::Path;

const SYMLINK_NAME: &str = "host";

/// Returns the saved hostname, or `None` if it is missing or invalid.
pub fn read(state_dir: &Path) -> Option<String> {
    let text = std::fs::read_link(state_dir.join(SYMLINK_NAME)).ok()?;
    let is_allowed = |c: char| c.is_ascii_graphic() && c != '/';
    let text = text.to_str().filter(|text| text.chars().all(is_allowed));
    text.map(str::to_owned)
}

/// Saves the hostname, unless a name is already saved.
pub fn write_if_absent(state_dir: &Path, host: &str) -> Result<()> {
    match symlink(host, state_dir.join(SYMLINK_NAME)) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::{SYMLINK_NAME, read, write_if_absent};

    #[test]
    fn the_first_name_stays() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()), None);
        write_if_absent(dir.path(), "first").unwrap();
        write_if_absent(dir.path(), "second").unwrap();
        assert_eq!(read(dir.path()).unwrap(), "first");
    }

    #[test]
    fn what_is_no_name_is_not_taken_for_one() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/etc", dir.path().join(SYMLINK_NAME)).unwrap();
        assert_eq!(read(dir.path()), None);
    }
}
