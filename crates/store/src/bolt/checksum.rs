//! The SHA-256 that a server sends behind the database.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use netpipe_base::{Error, Result, ResultExt as _};

/// The block size of a database; the bytes after a multiple of it are its checksum.
const SECTOR_BYTES: u64 = 512;

/// The sum of what has come so far, which may end with the sum itself.
pub struct SnapshotChecksumVerifier {
    /// The checksum of everything before `tail`.
    whole: Context,
    tail: Vec<u8>,
    size: u64,
}

impl Default for SnapshotChecksumVerifier {
    fn default() -> Self {
        Self {
            whole: Context::new(&SHA256),
            tail: Vec::new(),
            size: 0,
        }
    }
}

impl SnapshotChecksumVerifier {
    pub fn update(&mut self, bytes: &[u8]) {
        self.size += bytes.len() as u64;
        self.tail.extend_from_slice(bytes);
        let ready = self.tail.len().saturating_sub(SHA256_OUTPUT_LEN);
        self.whole.update(&self.tail[..ready]);
        self.tail.drain(..ready);
    }

    /// Whether what came ends with the checksum of what was before it.
    pub fn matches_trailer(self) -> bool {
        has_checksum_trailer(self.size) && self.whole.finish().as_ref() == self.tail
    }
}

/// Whether a file of this size ends with a checksum.
fn has_checksum_trailer(size: u64) -> bool {
    size % SECTOR_BYTES == SHA256_OUTPUT_LEN as u64
}

/// Compares a file with the checksum at its end; returns whether it has one.
pub fn verify_snapshot_sha256_if_present(path: &Path) -> Result<bool> {
    let cannot = || format!("cannot read `{}`", path.display());
    let mut file = File::open(path).or_fail_with(cannot)?;
    if !has_checksum_trailer(file.metadata().or_fail_with(cannot)?.len()) {
        return Ok(false);
    }
    let mut sum = SnapshotChecksumVerifier::default();
    let mut buffer = vec![0; 1 << 16];
    loop {
        match file.read(&mut buffer) {
            Ok(0) => break,
            Ok(length) => sum.update(&buffer[..length]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error).or_fail_with(cannot),
        }
    }
    if sum.matches_trailer() {
        Ok(true)
    } else {
        Err(Error::failed(format!(
            "`{}` is damaged: its checksum is wrong",
            path.display()
        ))
        .with_hint("take another snapshot, or use an earlier one"))
    }
}
