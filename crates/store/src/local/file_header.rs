//! The layout and the header of `kv.redb`, the embedded store's file. A young store has no database
//! yet, which the header records:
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

pub(super) const JOURNAL_OFFSET: u64 = 4096;

/// The size of the journal. Opening the file replays it, at about 0.5 µs per change, and a full
/// journal takes about 3 ms to checkpoint. This size minimises the sum of both costs.
pub(super) const JOURNAL_BYTES: u64 = 128 << 10;

pub(super) const CHECKPOINT_DB_OFFSET: u64 = JOURNAL_OFFSET + JOURNAL_BYTES;

const MAGIC: &[u8; 8] = b"netpipe\n";
const HEADER_BYTES: usize = 16;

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

    let Some(mut fields) = bytes.strip_prefix(MAGIC.as_slice()) else {
        return Ok(StoreFileHeaderKind::Foreign);
    };
    let version = take_u32(&mut fields)?;
    let has_checkpoint_db = take_u32(&mut fields)? != 0;
    Ok(StoreFileHeaderKind::Store(version, has_checkpoint_db))
}

fn take_u32(fields: &mut &[u8]) -> io::Result<u32> {
    let mut number = [0; size_of::<u32>()];
    io::Read::read_exact(fields, &mut number)?;
    Ok(u32::from_be_bytes(number))
}

pub(super) fn write(disk: &impl StorageFile, has_checkpoint_db: bool) -> io::Result<()> {
    let format = FORMAT_VERSION.to_be_bytes();
    let flag = u32::from(has_checkpoint_db).to_be_bytes();
    disk.write(0, &[&MAGIC[..], &format, &flag].concat())
}
