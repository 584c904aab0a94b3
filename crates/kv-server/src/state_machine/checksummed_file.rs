//! The file below redb, with a sum for each block: what the disk returns is what was written
//! there, or an error. redb has sums too, but looks at them only after a crash.
//!
//! ```text
//! 0      magic (8), format version (4), zeroes
//! 4096   512 sums (8 each) of the 512 blocks that follow, 4 KiB each; and so on
//! ```
//!
//! redb's first block has no sum here: it is written in place, and redb checks it by itself. All
//! others are written while nobody refers to them. Their sums are written before the sync that
//! comes before anybody does. A sector of sums that the power tears from its blocks holds the same
//! as before for every block that counts, for these were not written.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use redb::StorageBackend;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use netpipe_base::lock_ignoring_poison;
use netpipe_store::local::disk::StorageFile;

/// The version of the layout; a file with another one is refused.
pub(super) const FORMAT_VERSION: u32 = 2;

const MAGIC: &[u8; 8] = b"npstate\n";
const BLOCK_SIZE: usize = 4096;
const BLOCK_BYTES: u64 = BLOCK_SIZE as u64;
/// How many blocks follow a block of sums.
const BLOCKS_PER_GROUP: u64 = 512;
/// How many sums a sector holds, which is written whole or not at all.
const CHECKSUMS_PER_SECTOR: usize = 64;

/// How often a write that found the disk full is tried again.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A file in which every block has a sum.
#[derive(Debug)]
pub(super) struct ChecksummedFile {
    disk: Arc<dyn StorageFile>,
    sums: Mutex<BlockChecksums>,
    waiting: Arc<DiskFullRetryFlags>,
    /// How many bytes may be on their way to the disk: the log's next sync waits for them.
    unsynced: usize,
}

/// How it is with a full disk.
#[derive(Debug, Default)]
pub(super) struct DiskFullRetryFlags {
    /// Something waits for it to have room.
    pub(super) full: AtomicBool,
    /// Nobody does any more: the member ends.
    pub(super) ended: AtomicBool,
}

#[derive(Debug, Default)]
struct BlockChecksums {
    /// The checksum of each block; 0 if it was never written and is all zeroes.
    of: Vec<u64>,
    /// The sectors of sums that were changed since the last sync.
    dirty: BTreeSet<usize>,
    /// How many bytes were written since the last sync.
    unsynced: usize,
}

/// The contents of the first bytes of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StateFileFormatCheck {
    Blank,
    Foreign,
    State(u32),
}

pub(super) fn detect_blank_foreign_or_state_file(
    disk: &dyn StorageFile,
) -> io::Result<StateFileFormatCheck> {
    if disk.len()? < BLOCK_BYTES {
        return Ok(StateFileFormatCheck::Blank);
    }
    let mut bytes = [0; 12];
    disk.read(0, &mut bytes)?;
    let [magic @ .., f0, f1, f2, f3] = bytes;
    Ok(if bytes == [0; 12] {
        StateFileFormatCheck::Blank
    } else if magic == *MAGIC {
        StateFileFormatCheck::State(u32::from_be_bytes([f0, f1, f2, f3]))
    } else {
        StateFileFormatCheck::Foreign
    })
}

pub(super) fn reset_to_blank_header(disk: &dyn StorageFile) -> io::Result<()> {
    disk.set_len(BLOCK_BYTES)?;
    disk.write(0, &[0; BLOCK_SIZE])
}

/// Says in the first bytes that the rest is there.
pub(super) fn write_and_sync_magic_header(disk: &dyn StorageFile) -> io::Result<()> {
    disk.write(0, &[&MAGIC[..], &FORMAT_VERSION.to_be_bytes()].concat())?;
    disk.sync()
}

impl ChecksummedFile {
    /// Opens what [`detect_blank_foreign_or_state_file`] found to be of this format, or [`reset_to_blank_header`] has made.
    pub(super) fn open(
        disk: Arc<dyn StorageFile>,
        waiting: Arc<DiskFullRetryFlags>,
        unsynced: usize,
    ) -> io::Result<Self> {
        let blocks = count_data_blocks(disk.len()?);
        let mut of = Vec::new();
        let mut bytes = vec![0; BLOCK_SIZE];
        for group in 0..blocks.div_ceil(BLOCKS_PER_GROUP) {
            disk.read(checksum_block_offset(group), &mut bytes)?;
            let (sums, _) = bytes.as_chunks();
            of.extend(sums.iter().map(|sum| u64::from_be_bytes(*sum)));
        }
        of.truncate(usize::try_from(blocks).unwrap_or(usize::MAX));
        Ok(Self {
            disk,
            sums: Mutex::new(BlockChecksums {
                of,
                ..BlockChecksums::default()
            }),
            waiting,
            unsynced,
        })
    }

    fn read_block(&self, block: u64, out: &mut [u8]) -> io::Result<()> {
        let index = usize::try_from(block).unwrap_or(usize::MAX);
        let sum = lock_ignoring_poison(&self.sums).of.get(index).copied();
        let sum = sum.ok_or(io::ErrorKind::UnexpectedEof)?;
        self.disk.read(data_block_offset(block), out)?;
        let right = match sum {
            _ if block == 0 => true,
            0 => out.iter().all(|byte| *byte == 0),
            sum => xxh3_64_with_seed(out, block) == sum,
        };
        if right {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the block at byte {} is damaged", data_block_offset(block)),
        ))
    }

    fn write_block(&self, block: u64, data: &[u8]) -> io::Result<()> {
        let sum = xxh3_64_with_seed(data, block);
        let index = usize::try_from(block).unwrap_or(usize::MAX);
        self.retry_while_disk_full(|| self.disk.write(data_block_offset(block), data))?;
        let mut sums = lock_ignoring_poison(&self.sums);
        *sums.of.get_mut(index).ok_or(io::ErrorKind::UnexpectedEof)? = sum;
        sums.dirty.insert(index / CHECKSUMS_PER_SECTOR);
        sums.unsynced += BLOCK_SIZE;
        if sums.unsynced < self.unsynced {
            return Ok(());
        }
        sums.unsynced = 0;
        drop(sums);
        self.disk.sync()
    }

    /// Tries again while the disk is full: redb would take the first refusal as the last word, for
    /// readers too, and what is to be written is safe in the log.
    fn retry_while_disk_full(&self, work: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let mut told = false;
        loop {
            match work() {
                Err(error)
                    if error.kind() == io::ErrorKind::StorageFull
                        && !self.waiting.ended.load(Ordering::Relaxed) =>
                {
                    if !told {
                        tracing::warn!("the disk is full: writes to the store's database wait");
                        told = true;
                        self.waiting.full.store(true, Ordering::Relaxed);
                    }
                    std::thread::sleep(DISK_FULL_RETRY_INTERVAL);
                }
                done => {
                    if told {
                        self.waiting.full.store(false, Ordering::Relaxed);
                    }
                    return done;
                }
            }
        }
    }

    /// Splits a span into the pieces that lie in one block each: the block, where in it, and
    /// where in the span.
    fn split_range_by_block(
        offset: u64,
        len: usize,
    ) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
        let mut done = 0;
        std::iter::from_fn(move || {
            let at = offset + done as u64;
            let within = usize::try_from(at % BLOCK_BYTES).unwrap_or(0);
            let take = (BLOCK_SIZE - within).min(len - done);
            let span = done..done + take;
            done += take;
            (take > 0).then_some((at / BLOCK_BYTES, within, span))
        })
    }
}

fn data_block_offset(block: u64) -> u64 {
    (1 + block / BLOCKS_PER_GROUP * (BLOCKS_PER_GROUP + 1) + 1 + block % BLOCKS_PER_GROUP)
        * BLOCK_BYTES
}

fn checksum_block_offset(group: u64) -> u64 {
    (1 + group * (BLOCKS_PER_GROUP + 1)) * BLOCK_BYTES
}

fn count_data_blocks(len: u64) -> u64 {
    let blocks = (len / BLOCK_BYTES).saturating_sub(1);
    blocks / (BLOCKS_PER_GROUP + 1) * BLOCKS_PER_GROUP
        + (blocks % (BLOCKS_PER_GROUP + 1)).saturating_sub(1)
}

fn unexpected_eof_error() -> io::Error {
    io::ErrorKind::UnexpectedEof.into()
}

impl StorageBackend for ChecksummedFile {
    fn len(&self) -> io::Result<u64> {
        Ok(lock_ignoring_poison(&self.sums).of.len() as u64 * BLOCK_BYTES)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut whole = [0; BLOCK_SIZE];
        for (block, within, span) in Self::split_range_by_block(offset, out.len()) {
            let out = out.get_mut(span).ok_or_else(unexpected_eof_error)?;
            if out.len() == BLOCK_SIZE {
                self.read_block(block, out)?;
            } else {
                self.read_block(block, &mut whole)?;
                let part = whole.get(within..within + out.len());
                out.copy_from_slice(part.ok_or_else(unexpected_eof_error)?);
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        if !len.is_multiple_of(BLOCK_BYTES) {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let blocks = len / BLOCK_BYTES;
        let end = blocks
            .checked_sub(1)
            .map_or(BLOCK_BYTES, |last| data_block_offset(last) + BLOCK_BYTES);
        self.retry_while_disk_full(|| self.disk.set_len(end))?;
        let mut sums = lock_ignoring_poison(&self.sums);
        let old = sums.of.len();
        let new = usize::try_from(blocks).unwrap_or(usize::MAX);
        sums.of.resize(new, 0);
        let changed =
            old.min(new) / CHECKSUMS_PER_SECTOR..old.max(new).div_ceil(CHECKSUMS_PER_SECTOR);
        // Sums behind the end are never read.
        let last = new.div_ceil(CHECKSUMS_PER_SECTOR);
        sums.dirty.extend(changed.filter(|sector| *sector < last));
        sums.dirty = std::mem::take(&mut sums.dirty)
            .into_iter()
            .filter(|sector| *sector < last)
            .collect();
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let dirty: Vec<_> = {
            let mut sums = lock_ignoring_poison(&self.sums);
            let dirty = std::mem::take(&mut sums.dirty);
            let sector = |index: usize| {
                let from = index * CHECKSUMS_PER_SECTOR;
                let sums = sums.of.iter().skip(from).take(CHECKSUMS_PER_SECTOR);
                let mut bytes: Vec<u8> = sums.flat_map(|sum| sum.to_be_bytes()).collect();
                bytes.resize(CHECKSUMS_PER_SECTOR * 8, 0);
                (from as u64, bytes)
            };
            dirty.into_iter().map(sector).collect()
        };
        for (from, bytes) in dirty {
            let at = checksum_block_offset(from / BLOCKS_PER_GROUP) + from % BLOCKS_PER_GROUP * 8;
            self.retry_while_disk_full(|| self.disk.write(at, &bytes))?;
        }
        self.disk.sync()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        for (block, within, span) in Self::split_range_by_block(offset, data.len()) {
            let data = data.get(span).ok_or_else(unexpected_eof_error)?;
            if data.len() == BLOCK_SIZE {
                self.write_block(block, data)?;
            } else if block == 0 {
                self.retry_while_disk_full(|| {
                    self.disk.write(data_block_offset(0) + within as u64, data)
                })?;
            } else {
                let mut whole = vec![0; BLOCK_SIZE];
                self.read_block(block, &mut whole)?;
                let part = whole.get_mut(within..within + data.len());
                part.ok_or_else(unexpected_eof_error)?.copy_from_slice(data);
                self.write_block(block, &whole)?;
            }
        }
        Ok(())
    }
}
