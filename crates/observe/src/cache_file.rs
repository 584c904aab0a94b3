//! Cache files in the state directory. Errors are ignored: a file that cannot be read counts as
//! absent, and a file that cannot be written is skipped.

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
    // Keep the file private: the cached commands and labels of containers may contain secrets.
    let _ = AtomicFile::create(path, FileMode::Private).and_then(|mut pending| {
        pending.file.write_all(&serde_json::to_vec(value)?)?;
        // Delete the old file first: ext4 flushes a file to disk immediately if it is renamed over
        // an existing file (`auto_da_alloc`).
        let _ = fs::remove_file(path);
        pending.commit(Durability::Unsynced)
    });
}
