//! Files with secrets, data or locks.

use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt as _;

/// The options to read and write a file. If they create it, only its owner can open it.
pub fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(0o600);
    options
}
