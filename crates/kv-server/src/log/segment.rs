//! Segments: the files that the log is in.
//!
//! ```text
//!   0  magic (8), format version (4), number (4), size (8), salt (8), cluster (8), member (8),
//!      sum of all before (8)
//! 512  records, see [`super::record`]
//! ```
//!
//! A segment has its whole size, and was filled with zeroes, before anything is written to it: so
//! a sync of what is written has to write no metadata. It is made as a spare, gets its head, is
//! synced, and only then its name. So a segment has a whole head, or the disk has damaged it.

use std::hash::{BuildHasher, RandomState};
use std::io;

use xxhash_rust::xxh3::xxh3_64;

use super::ClusterAndMemberId;
use super::files::LogFileSystem;
use netpipe_base::Error;
use netpipe_store::local::disk::StorageFile;

/// The version of the layout that this netpipe writes and reads.
const FORMAT_VERSION: u32 = 1;
pub(super) const FIRST_RECORD_OFFSET: u64 = 512;
const MAGIC: &[u8; 8] = b"netplog\n";
const HEADER_BYTES: usize = 56;

#[derive(Debug)]
pub(super) struct LogSegment {
    /// Its number; each has one more than that before it.
    pub(super) number: u32,
    pub(super) size: u64,
    /// A random number, another one each time that a file becomes a segment.
    salt: u64,
    pub(super) disk: Box<dyn StorageFile>,
}

#[derive(Debug)]
pub(super) struct PreallocatedSegment {
    pub(super) name: String,
    pub(super) size: u64,
    pub(super) disk: Box<dyn StorageFile>,
}

impl PreallocatedSegment {
    pub(super) fn create(files: &dyn LogFileSystem, name: String, size: u64) -> io::Result<Self> {
        let made = files.create(&name).and_then(|disk| {
            disk.set_len(size)?;
            disk.sync()?;
            Ok(disk)
        });
        match made {
            Ok(disk) => Ok(Self { name, size, disk }),
            Err(error) => {
                // The rest of it takes room on a disk that may be full.
                let _ = files.remove(&name);
                Err(error)
            }
        }
    }
}

impl LogSegment {
    pub(super) fn from_preallocated(spare: PreallocatedSegment, number: u32) -> Self {
        Self {
            number,
            size: spare.size,
            salt: random_salt(),
            disk: spare.disk,
        }
    }

    pub(super) fn file_name(number: u32) -> String {
        format!("{number:010}.log")
    }

    pub(super) fn number_from_file_name(name: &str) -> Option<u32> {
        let number = name.strip_suffix(".log")?.parse().ok()?;
        (Self::file_name(number) == name).then_some(number)
    }

    /// The seed of a record's checksum.
    pub(super) fn checksum_seed(&self, offset: u64) -> u64 {
        self.salt.wrapping_add(offset)
    }

    pub(super) fn write_header(&self, owner: Option<ClusterAndMemberId>) -> io::Result<()> {
        let owner = owner.unwrap_or_default();
        let mut head = [
            &MAGIC[..],
            &FORMAT_VERSION.to_be_bytes(),
            &self.number.to_be_bytes(),
        ]
        .concat();
        for number in [self.size, self.salt, owner.cluster, owner.member] {
            head.extend_from_slice(&number.to_be_bytes());
        }
        head.extend_from_slice(&xxh3_64(&head).to_be_bytes());
        self.disk.write(0, &head)
    }

    pub(super) fn open(files: &dyn LogFileSystem, number: u32) -> netpipe_base::Result<Self> {
        let name = Self::file_name(number);
        let cannot = |error| cannot_read_error(files, &name, error);
        let bad = |offset, why| Err(corrupt_log_error(files, &name, offset, why));
        let disk = files.open(&name).map_err(cannot)?;
        let len = disk.len().map_err(cannot)?;
        let mut head = [0; HEADER_BYTES];
        if len < FIRST_RECORD_OFFSET {
            return bad(len, "the file is cut off");
        }
        disk.read(0, &mut head).map_err(cannot)?;
        let word = |at: usize| head.get(at..).and_then(|rest| rest.first_chunk());
        let short = |at| word(at).map_or(0, |bytes| u32::from_be_bytes(*bytes));
        let long = |at: usize| {
            let bytes = head.get(at..).and_then(|rest| rest.first_chunk());
            bytes.map_or(0, |bytes| u64::from_be_bytes(*bytes))
        };
        if !head.starts_with(MAGIC) {
            return bad(0, "the file does not start as a segment does");
        }
        if short(8) > FORMAT_VERSION && xxh3_64(&head[..HEADER_BYTES - 8]) == long(HEADER_BYTES - 8)
        {
            return Err(newer_format_error(files, &name, short(8)));
        }
        if xxh3_64(&head[..HEADER_BYTES - 8]) != long(HEADER_BYTES - 8) || short(12) != number {
            return bad(0, "the checksum of the head is wrong");
        }
        let size = long(16);
        if len < size {
            return bad(len, "the file is cut off");
        }
        Ok(Self {
            number,
            size,
            salt: long(24),
            disk,
        })
    }
}

/// A number that nobody can tell beforehand.
pub(super) fn random_salt() -> u64 {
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

/// Says that there is a record which only a newer netpipe can have written.
pub(super) fn unknown_record_kind_error(
    files: &dyn LogFileSystem,
    number: u32,
    offset: usize,
) -> Error {
    Error::failed(format!(
        "the Raft log `{}` has a record, at byte {offset}, of a kind that this netpipe does not know",
        files.path(&LogSegment::file_name(number))
    ))
    .with_hint(NEWER_FORMAT_HINT)
}

const NEWER_FORMAT_HINT: &str = "a newer netpipe wrote it: run that one, or add the member again with an empty \
                     data directory";

/// Says that the disk does not have what was written to it.
pub(super) fn corrupt_log_error(
    files: &dyn LogFileSystem,
    name: &str,
    offset: u64,
    why: &str,
) -> Error {
    Error::failed(format!(
        "the Raft log is damaged: `{}`, byte {offset}: {why}",
        files.path(name)
    ))
    .with_hint(
        "the other members have its data: remove this one, and add it again with an empty data \
         directory",
    )
    .with_hint("a cluster of one: restore a snapshot with `netpipe kv snapshot restore`")
}
