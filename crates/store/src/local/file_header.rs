//! The layout and the header of the embedded store's file.
//!
//! ```text
//!      0  magic (8), format version (4), whether there is a redb database (4)
//!   4096  journal, see [`super::journal`]
//! 135168  redb's database, see [`super::checkpoint_db`]
//! ```
//!
//! Numbers are big-endian.

use std::io;

use super::disk::StorageFile;

/// The version of the file format. A file with another version is rejected.
pub(super) const FORMAT_VERSION: u32 = 4;

/// The offset of the journal in the file.
pub(super) const JOURNAL_OFFSET: u64 = 4096;

/// The size of the journal. Opening the file replays it, at about 0.5 µs per change, and a full
/// journal takes about 3 ms to checkpoint. This size minimises the sum of both costs.
pub(super) const JOURNAL_BYTES: u64 = 128 << 10;

/// The offset of the redb database in the file.
pub(super) const CHECKPOINT_DB_OFFSET: u64 = JOURNAL_OFFSET + JOURNAL_BYTES;

const MAGIC: &[u8; 8] = b"netpipe\n";
const HEADER_BYTES: usize = 16;

/// The kind of a file, according to its header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StoreFileHeaderKind {
    /// All zeroes: the file's creation never finished, so it holds no acknowledged data.
    Blank,
    /// A file that netpipe did not write.
    Foreign,
    /// A store: its format version, and whether it has a complete redb database.
    Store(u32, bool),
}

pub(super) fn read(disk: &impl StorageFile) -> io::Result<StoreFileHeaderKind> {
    let mut bytes = [0; HEADER_BYTES];
    disk.read(0, &mut bytes)?;
    if bytes == [0; HEADER_BYTES] {
        return Ok(StoreFileHeaderKind::Blank);
    }

    let [magic @ .., v0, v1, v2, v3, flag0, flag1, flag2, flag3] = bytes;
    if magic != *MAGIC {
        return Ok(StoreFileHeaderKind::Foreign);
    }
    let version = u32::from_be_bytes([v0, v1, v2, v3]);
    let has_checkpoint_db = [flag0, flag1, flag2, flag3] != [0; 4];
    Ok(StoreFileHeaderKind::Store(version, has_checkpoint_db))
}

pub(super) fn write(disk: &impl StorageFile, has_checkpoint_db: bool) -> io::Result<()> {
    let [format, flag] = [FORMAT_VERSION, u32::from(has_checkpoint_db)].map(u32::to_be_bytes);
    disk.write(0, &[&MAGIC[..], &format, &flag].concat())
}
