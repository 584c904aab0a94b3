//! Saves the name under which this host appears in the store, as the target of the symbolic link
//! `host` in the state directory. So the name stays the same when the kernel's hostname changes. A
//! symbolic link is created atomically, and only by the first process.

use std::io::{ErrorKind, Result};
use std::os::unix::fs::symlink;
use std::path::Path;

const SYMLINK_NAME: &str = "host";

/// Returns the saved hostname, or `None` if it is missing or invalid.
pub fn read(state_dir: &Path) -> Option<String> {
    let target = std::fs::read_link(state_dir.join(SYMLINK_NAME)).ok()?;
    let name = target.to_str()?;
    is_valid_hostname(name).then(|| name.to_owned())
}

fn is_valid_hostname(name: &str) -> bool {
    name.chars().all(|c| c.is_ascii_graphic() && c != '/')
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
    fn a_link_to_a_path_is_not_a_hostname() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/etc", dir.path().join(SYMLINK_NAME)).unwrap();
        assert_eq!(read(dir.path()), None);
    }
}
