//! Saves the store's id as the target of the symbolic link `id` in the state directory.
//!
//! Two commands may try to create the id at the same moment. A symbolic link is created atomically
//! and only by the first process (symlink(2)), is read with one system call, and survives moving or
//! copying the directory (`cp -a`).

use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::symlink;
use std::path::Path;

use netpipe_spec::StoreId;

pub const SYMLINK_NAME: &str = "id";

/// Returns the saved id, or `None` if there is none. Fails if the link's target is not an id.
pub fn read(state_dir: &Path) -> Result<Option<StoreId>> {
    let target = match std::fs::read_link(state_dir.join(SYMLINK_NAME)) {
        Ok(target) => target,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    match target.to_str().and_then(|text| text.parse().ok()) {
        Some(id) => Ok(Some(id)),
        None => Err(Error::new(ErrorKind::InvalidData, "its target is not an id")),
    }
}

/// Saves `id`, unless the directory already has an id. Returns the id that the directory has
/// afterwards.
pub fn write_if_absent(state_dir: &Path, id: StoreId) -> Result<StoreId> {
    match symlink(id.to_string(), state_dir.join(SYMLINK_NAME)) {
        Ok(()) => Ok(id),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            read(state_dir)?.ok_or_else(|| Error::from(ErrorKind::NotFound))
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::{SYMLINK_NAME, StoreId, read, write_if_absent};

    #[test]
    fn the_first_id_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()).unwrap(), None);
        let id = write_if_absent(dir.path(), StoreId::random()).unwrap();
        assert_eq!(write_if_absent(dir.path(), StoreId::random()).unwrap(), id);
        assert_eq!(read(dir.path()).unwrap(), Some(id));
    }

    #[test]
    fn a_link_that_is_not_an_id_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("../etc", dir.path().join(SYMLINK_NAME)).unwrap();
        assert!(read(dir.path()).is_err());
        assert!(write_if_absent(dir.path(), StoreId::random()).is_err());
    }
}
