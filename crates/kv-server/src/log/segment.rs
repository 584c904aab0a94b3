//! The format of a segment. The Raft log is split into files such as `0000000001.log`, so that old
//! entries can be dropped by removing whole files.
//!
//! ```text
//!   0  magic (8), format version (4), number (4), size (8), salt (8), cluster (8), member (8),
//!      checksum of the preceding bytes (8)
//! 512  records, see [`super::record`]
//! ```
//!
//! A segment's file is allocated at full size before use, so that syncing a record writes no file
//! system metadata. The file starts as a spare, either new and zeroed or a recycled segment, and is
//! renamed only after its header has been synced. An invalid header therefore means disk
//! corruption.

use std::hash::{BuildHasher, RandomState};
use std::io;

use xxhash_rust::xxh3::xxh3_64;

use super::RaftMemberIdentity;
use super::files::LogFileSystem;
use netpipe_base::Error;
use netpipe_store::local::disk::StorageFile;

const FORMAT_VERSION: u32 = 1;
pub(super) const FIRST_RECORD_OFFSET: u64 = 512;
const MAGIC: &[u8; 8] = b"netplog\n";
const HEADER_BYTES: usize = 56;

const VERSION_OFFSET: usize = 8;
const NUMBER_OFFSET: usize = 12;
const SIZE_OFFSET: usize = 16;
const SALT_OFFSET: usize = 24;
const CHECKSUM_OFFSET: usize = 48;

#[derive(Debug)]
pub(super) struct LogSegment {
    /// The segment's sequence number; consecutive segments have consecutive numbers.
    pub(super) number: u32,
    pub(super) size: u64,
    /// A random checksum seed, chosen anew each time the file becomes a segment.
    salt: u64,
    pub(super) disk: Box<dyn StorageFile>,
}

/// A spare: a file of full size that is ready to become a segment.
#[derive(Debug)]
pub(super) struct PreallocatedSegment {
    pub(super) name: String,
    pub(super) size: u64,
    pub(super) disk: Box<dyn StorageFile>,
}

impl PreallocatedSegment {
    pub(super) fn create(files: &dyn LogFileSystem, name: String, size: u64) -> io::Result<Self> {
        let result = files.create(&name).and_then(|disk| {
            disk.set_len(size)?;
            disk.sync()?;
            Ok(disk)
        });
        match result {
            Ok(disk) => Ok(Self { name, size, disk }),
            Err(error) => {
                // Delete the partial file, which takes space on a disk that may be full.
                let _ = files.remove(&name);
                Err(error)
            }
        }
    }
}

impl LogSegment {
    pub(super) fn from_preallocated(spare: PreallocatedSegment, number: u32) -> Self {
        Self { number, size: spare.size, salt: random_salt(), disk: spare.disk }
    }

    pub(super) fn file_name(number: u32) -> String {
        format!("{number:010}.log")
    }

    /// Returns the number in a segment's file name, or `None` for any other file, even one such as
    /// `7.log`.
    pub(super) fn number_from_file_name(name: &str) -> Option<u32> {
        let number = name.strip_suffix(".log")?.parse().ok()?;
        (Self::file_name(number) == name).then_some(number)
    }

    pub(super) fn checksum_seed(&self, offset: u64) -> u64 {
        self.salt.wrapping_add(offset)
    }

    pub(super) fn write_header(&self, owner: Option<RaftMemberIdentity>) -> io::Result<()> {
        let owner = owner.unwrap_or_default();
        let mut header = MAGIC.to_vec();
        header.extend_from_slice(&FORMAT_VERSION.to_be_bytes());
        header.extend_from_slice(&self.number.to_be_bytes());
        for field in [self.size, self.salt, owner.cluster, owner.member] {
            header.extend_from_slice(&field.to_be_bytes());
        }
        header.extend_from_slice(&xxh3_64(&header).to_be_bytes());
        self.disk.write(0, &header)
    }

    pub(super) fn open(files: &dyn LogFileSystem, number: u32) -> netpipe_base::Result<Self> {
        let name = Self::file_name(number);
        let read_error = |error| cannot_read_error(files, &name, error);
        let corrupt = |offset, reason| Err(corrupt_log_error(files, &name, offset, reason));

        let disk = files.open(&name).map_err(read_error)?;
        let len = disk.len().map_err(read_error)?;
        let mut header = [0; HEADER_BYTES];
        if len < FIRST_RECORD_OFFSET {
            return corrupt(len, "the file is cut off");
        }
        disk.read(0, &mut header).map_err(read_error)?;
        validate_header(files, &header, number)?;

        let size = u64::from_be_bytes(header_field(&header, SIZE_OFFSET));
        if len < size {
            return corrupt(len, "the file is cut off");
        }

        Ok(Self {
            number,
            size,
            salt: u64::from_be_bytes(header_field(&header, SALT_OFFSET)),
            disk,
        })
    }
}

fn validate_header(
    files: &dyn LogFileSystem,
    header: &[u8; HEADER_BYTES],
    number: u32,
) -> netpipe_base::Result<()> {
    let name = LogSegment::file_name(number);
    let corrupt = |reason| Err(corrupt_log_error(files, &name, 0, reason));
    if !header.starts_with(MAGIC) {
        return corrupt("the file does not start as a segment does");
    }

    let checksum = u64::from_be_bytes(header_field(header, CHECKSUM_OFFSET));
    if xxh3_64(&header[..CHECKSUM_OFFSET]) != checksum {
        return corrupt("the checksum of the head is wrong");
    }

    let version = u32::from_be_bytes(header_field(header, VERSION_OFFSET));
    if version > FORMAT_VERSION {
        return Err(newer_format_error(files, &name, version));
    }

    // An intact header that belongs to another segment is reported in the same way as a damaged
    // header.
    if u32::from_be_bytes(header_field(header, NUMBER_OFFSET)) != number {
        return corrupt("the checksum of the head is wrong");
    }
    Ok(())
}

fn header_field<const N: usize>(header: &[u8; HEADER_BYTES], offset: usize) -> [u8; N] {
    std::array::from_fn(|index| header[offset + index])
}

/// Returns an unpredictable number.
pub(super) fn random_salt() -> u64 {
    // Each `RandomState` has its own randomly seeded keys, so even the hash of `()` varies.
    RandomState::new().hash_one(())
}

pub(super) fn cannot_read_error(files: &dyn LogFileSystem, name: &str, error: io::Error) -> Error {
    Error::failed(format!("cannot read the Raft log `{}`", files.path(name))).with_cause(error)
}

fn newer_format_error(files: &dyn LogFileSystem, name: &str, format: u32) -> Error {
    Error::failed(format!(
        "the Raft log `{}` has format {format}, this netpipe knows format {FORMAT_VERSION}",
        files.path(name)
    ))
    .with_hint(NEWER_FORMAT_HINT)
}

/// Returns the error for a record kind that only a newer netpipe can have written.
pub(super) fn unknown_record_kind_error(
    files: &dyn LogFileSystem,
    number: u32,
    offset: usize,
) -> Error {
    Error::failed(format!(
        "the Raft log `{}` has a record, at byte {offset}, of a kind that this netpipe does not \
         know",
        files.path(&LogSegment::file_name(number))
    ))
    .with_hint(NEWER_FORMAT_HINT)
}

const NEWER_FORMAT_HINT: &str = "a newer netpipe wrote it: run that one, or add the member again with an empty data \
     directory";

pub(super) fn corrupt_log_error(
    files: &dyn LogFileSystem,
    name: &str,
    offset: u64,
    reason: &str,
) -> Error {
    Error::failed(format!(
        "the Raft log is damaged: `{}`, byte {offset}: {reason}",
        files.path(name)
    ))
    .with_hint(
        "the other members have its data: remove this one, and add it again with an empty data \
         directory",
    )
    .with_hint("a cluster of one: restore a snapshot with `netpipe kv snapshot restore`")
}
