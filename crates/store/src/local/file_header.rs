//! The file's layout, and its first bytes.
//!
//! ```text
//!      0  magic (8), format version (4), whether there is an image (4)
//!   4096  journal, see [`super::journal`]
//! 135168  image: redb's database, see [`super::checkpoint_db`]
//! ```
//!
//! Numbers are big-endian.

use std::io;

use super::disk::StorageFile;

/// The version of the file's layout; a file with another one is refused.
pub(super) const FORMAT_VERSION: u32 = 4;

/// Where the journal begins.
pub(super) const JOURNAL_OFFSET: u64 = 4096;

/// The length of the journal. Each opener of the file reads it, about 0.5 µs for each change, and
/// when it is full it is checkpointed into redb, which takes about 3 ms: this is where the sum of
/// both is least.
pub(super) const JOURNAL_BYTES: u64 = 128 << 10;

/// Where redb's part begins.
pub(super) const CHECKPOINT_DB_OFFSET: u64 = JOURNAL_OFFSET + JOURNAL_BYTES;

const MAGIC: &[u8; 8] = b"netpipe\n";
const HEADER_BYTES: usize = 16;

/// The contents of the first bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StoreFileHeaderKind {
    /// Zeroes: the file was being made and never held anything that was acknowledged.
    Blank,
    /// Something that netpipe did not write.
    Foreign,
    /// A store of this format, and whether all of an image is there.
    Store(u32, bool),
}

pub(super) fn read(disk: &impl StorageFile) -> io::Result<StoreFileHeaderKind> {
    let mut bytes = [0; HEADER_BYTES];
    disk.read(0, &mut bytes)?;
    let [magic @ .., f0, f1, f2, f3, i0, i1, i2, i3] = bytes;
    Ok(match &magic {
        _ if bytes == [0; HEADER_BYTES] => StoreFileHeaderKind::Blank,
        magic if magic == MAGIC => StoreFileHeaderKind::Store(
            u32::from_be_bytes([f0, f1, f2, f3]),
            u32::from_be_bytes([i0, i1, i2, i3]) != 0,
        ),
        _ => StoreFileHeaderKind::Foreign,
    })
}

pub(super) fn write(disk: &impl StorageFile, image: bool) -> io::Result<()> {
    let [format, image] = [FORMAT_VERSION, u32::from(image)].map(u32::to_be_bytes);
    disk.write(0, &[&MAGIC[..], &format, &image].concat())
}
