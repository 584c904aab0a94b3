//! Verifies the SHA-256 that a server appends to a snapshot's database.
//!
//! A plain copy of etcd's database file has none. No marker tells the two apart, but the size does.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use netpipe_base::{Error, Result, ResultExt as _};

/// A bbolt database's size is always a multiple of this many bytes. If a snapshot is 32 bytes
/// longer than such a multiple, it ends with a checksum.
const SECTOR_BYTES: u64 = 512;

/// Verifies a snapshot as it is streamed. Holds back the last 32 bytes, which may be the checksum.
pub struct SnapshotChecksumVerifier {
    /// The running SHA-256 of everything before `tail`.
    digest: Context,
    /// The last bytes received, at most 32, which are not hashed yet.
    tail: Vec<u8>,
    size: u64,
}

impl Default for SnapshotChecksumVerifier {
    fn default() -> Self {
        Self { digest: Context::new(&SHA256), tail: Vec::new(), size: 0 }
    }
}

impl SnapshotChecksumVerifier {
    pub fn update(&mut self, bytes: &[u8]) {
        self.size += bytes.len() as u64;
        self.tail.extend_from_slice(bytes);
        let hashable_len = self.tail.len().saturating_sub(SHA256_OUTPUT_LEN);
        self.digest.update(&self.tail[..hashable_len]);
        self.tail.drain(..hashable_len);
    }

    /// Returns whether the data ends with the SHA-256 of all bytes before it.
    pub fn matches_trailer(self) -> bool {
        has_checksum_trailer(self.size) && self.digest.finish().as_ref() == self.tail
    }
}

fn has_checksum_trailer(size: u64) -> bool {
    size % SECTOR_BYTES == SHA256_OUTPUT_LEN as u64
}

/// Verifies the SHA-256 at the end of a snapshot file. Returns false if the file has none, and
/// fails if it is wrong.
pub fn verify_snapshot_sha256_if_present(path: &Path) -> Result<bool> {
    let read_error = || format!("cannot read `{}`", path.display());
    let mut file = File::open(path).or_fail_with(read_error)?;
    if !has_checksum_trailer(file.metadata().or_fail_with(read_error)?.len()) {
        return Ok(false);
    }

    let mut verifier = SnapshotChecksumVerifier::default();
    let mut buffer = vec![0; 1 << 16];
    loop {
        match file.read(&mut buffer) {
            Ok(0) => break,
            Ok(length) => verifier.update(&buffer[..length]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error).or_fail_with(read_error),
        }
    }

    if verifier.matches_trailer() {
        Ok(true)
    } else {
        Err(Error::failed(format!("`{}` is damaged: its checksum is wrong", path.display()))
            .with_hint("take another snapshot, or use an earlier one"))
    }
}
