//! Cache files in the state directory. A missing or unreadable file is ignored.

use std::fs;
use std::io::Write as _;
use std::path::Path;

use netpipe_base::file::{AtomicFile, Durability, FileMode};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(super) fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_str(&fs::read_to_string(path).ok()?).ok()
}

pub(super) fn write_json(path: &Path, value: &impl Serialize) {
    // Commands and labels of containers may hold secrets.
    let _ = AtomicFile::create(path, FileMode::Private).and_then(|mut new| {
        new.file.write_all(&serde_json::to_vec(value)?)?;
        // ext4 writes a file to disk at once if it replaces another (`auto_da_alloc`).
        let _ = fs::remove_file(path);
        new.commit(Durability::Unsynced)
    });
}
