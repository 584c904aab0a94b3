//! redb's storage backend, with a checksum for each block, so that a read returns either the
//! written data or an error. redb has its own checksums, but verifies them only after a crash.
//!
//! ```text
//! 0      magic (8), format version (4), zeroes
//! 4096   512 checksums (8 each), then their 512 blocks of 4 KiB; repeated
//! ```
//!
//! redb's first block is not verified here, because redb overwrites it in place and verifies it
//! itself. redb writes any other block only while no committed page refers to it, and the block's
//! checksum is written by the sync before that commit. So after a power cut, the checksums of all
//! referenced blocks are intact, even if a checksum sector is out of step with its unreferenced
//! blocks.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use redb::StorageBackend;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use netpipe_base::lock_ignoring_poison;
use netpipe_store::local::disk::StorageFile;

/// The version of the file format. A file with another version is rejected.
pub(super) const FORMAT_VERSION: u32 = 2;

const MAGIC: &[u8; 8] = b"npstate\n";
const BLOCK_SIZE: usize = 4096;
const BLOCK_BYTES: u64 = BLOCK_SIZE as u64;
/// The number of data blocks that follow each block of checksums.
const BLOCKS_PER_GROUP: u64 = 512;
/// The number of blocks that a group takes in the file: its checksum block and its data blocks.
const FILE_BLOCKS_PER_GROUP: u64 = 1 + BLOCKS_PER_GROUP;
/// The number of blocks before the first group, which hold the magic header.
const HEADER_BLOCKS: u64 = 1;
const CHECKSUM_SIZE: usize = size_of::<u64>();
/// The number of checksums in a 512-byte sector, which the disk writes atomically.
const CHECKSUMS_PER_SECTOR: usize = 64;

/// The delay before retrying a write that failed on a full disk.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A file with a checksum for each 4 KiB block.
#[derive(Debug)]
pub(super) struct ChecksummedFile {
    disk: Arc<dyn StorageFile>,
    checksums: Mutex<BlockChecksums>,
    disk_full_flags: Arc<DiskFullRetryFlags>,
    /// The number of bytes written between syncs; limited, because the log's next sync has to wait
    /// for them.
    max_unsynced_bytes: usize,
}

/// The flags that coordinate waiting for space on a full disk.
#[derive(Debug, Default)]
pub(super) struct DiskFullRetryFlags {
    /// Whether a write is currently waiting for disk space.
    pub(super) waiting_for_space: AtomicBool,
    /// Whether the member is shutting down, so that writes fail instead of waiting.
    pub(super) shutting_down: AtomicBool,
}

#[derive(Debug, Default)]
struct BlockChecksums {
    /// The checksum of each block; 0 for a block that was never written and is all zeroes.
    by_block: Vec<u64>,
    /// The checksum sectors that have changed since the last sync.
    dirty_sectors: BTreeSet<usize>,
    /// The number of bytes written since `write_block` last synced.
    unsynced_bytes: usize,
}

impl BlockChecksums {
    /// Returns each changed sector of checksums, with the number of the first block that it covers.
    fn take_dirty_sectors(&mut self) -> Vec<(u64, Vec<u8>)> {
        let mut sectors = Vec::with_capacity(self.dirty_sectors.len());
        for sector in std::mem::take(&mut self.dirty_sectors) {
            let first_block = sector * CHECKSUMS_PER_SECTOR;
            let checksums = self
                .by_block
                .iter()
                .skip(first_block)
                .take(CHECKSUMS_PER_SECTOR);
            let mut bytes: Vec<u8> = checksums
                .flat_map(|checksum| checksum.to_be_bytes())
                .collect();
            bytes.resize(CHECKSUMS_PER_SECTOR * CHECKSUM_SIZE, 0);
            sectors.push((first_block as u64, bytes));
        }
        sectors
    }
}

/// The kind of a file according to its header: blank, another program's file, or a state file with
/// the given format version.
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

/// Writes and syncs the magic header, which marks the database as completely created.
pub(super) fn write_and_sync_magic_header(disk: &dyn StorageFile) -> io::Result<()> {
    disk.write(0, &[&MAGIC[..], &FORMAT_VERSION.to_be_bytes()].concat())?;
    disk.sync()
}

impl ChecksummedFile {
    /// Opens a file that [`detect_blank_foreign_or_state_file`] recognised, or that
    /// [`reset_to_blank_header`] prepared, and loads its checksums.
    pub(super) fn open(
        disk: Arc<dyn StorageFile>,
        disk_full_flags: Arc<DiskFullRetryFlags>,
        max_unsynced_bytes: usize,
    ) -> io::Result<Self> {
        let blocks = count_data_blocks(disk.len()?);
        let mut by_block = Vec::new();
        let mut bytes = vec![0; BLOCK_SIZE];
        for group in 0..blocks.div_ceil(BLOCKS_PER_GROUP) {
            disk.read(checksum_block_offset(group), &mut bytes)?;
            let (checksums, _) = bytes.as_chunks();
            by_block.extend(
                checksums
                    .iter()
                    .map(|checksum| u64::from_be_bytes(*checksum)),
            );
        }
        by_block.truncate(usize::try_from(blocks).unwrap_or(usize::MAX));

        Ok(Self {
            disk,
            checksums: Mutex::new(BlockChecksums {
                by_block,
                ..BlockChecksums::default()
            }),
            disk_full_flags,
            max_unsynced_bytes,
        })
    }

    fn read_block(&self, block: u64, out: &mut [u8]) -> io::Result<()> {
        let index = usize::try_from(block).unwrap_or(usize::MAX);
        let checksum = lock_ignoring_poison(&self.checksums)
            .by_block
            .get(index)
            .copied();
        let checksum = checksum.ok_or(io::ErrorKind::UnexpectedEof)?;

        self.disk.read(data_block_offset(block), out)?;
        let is_valid = match checksum {
            _ if block == 0 => true,
            0 => out.iter().all(|byte| *byte == 0),
            checksum => xxh3_64_with_seed(out, block) == checksum,
        };
        if is_valid {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the block at byte {} is damaged", data_block_offset(block)),
        ))
    }

    fn write_block(&self, block: u64, data: &[u8]) -> io::Result<()> {
        let checksum = xxh3_64_with_seed(data, block);
        let index = usize::try_from(block).unwrap_or(usize::MAX);
        self.retry_while_disk_full(|| self.disk.write(data_block_offset(block), data))?;

        let mut checksums = lock_ignoring_poison(&self.checksums);
        *checksums
            .by_block
            .get_mut(index)
            .ok_or(io::ErrorKind::UnexpectedEof)? = checksum;
        checksums.dirty_sectors.insert(index / CHECKSUMS_PER_SECTOR);
        checksums.unsynced_bytes += BLOCK_SIZE;
        if checksums.unsynced_bytes < self.max_unsynced_bytes {
            return Ok(());
        }
        checksums.unsynced_bytes = 0;
        drop(checksums);
        self.disk.sync()
    }

    /// Retries `write` while the disk is full, unless the member is shutting down. A single I/O
    /// error would make redb fail permanently, even for readers. Waiting is safe, because the data
    /// is in the Raft log.
    fn retry_while_disk_full(&self, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let flags = &self.disk_full_flags;
        let mut is_waiting = false;
        loop {
            let result = write();
            let is_disk_full = result
                .as_ref()
                .is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
            if !is_disk_full || flags.shutting_down.load(Ordering::Relaxed) {
                if is_waiting {
                    flags.waiting_for_space.store(false, Ordering::Relaxed);
                }
                return result;
            }

            if !is_waiting {
                tracing::warn!("the disk is full: writes to the store's database wait");
                is_waiting = true;
                flags.waiting_for_space.store(true, Ordering::Relaxed);
            }
            std::thread::sleep(DISK_FULL_RETRY_INTERVAL);
        }
    }

    /// Splits a byte range at block boundaries. Yields each part's block number, its offset in the
    /// block, and its range within the caller's buffer.
    fn split_range_by_block(
        offset: u64,
        len: usize,
    ) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
        let mut consumed = 0;
        std::iter::from_fn(move || {
            let position = offset + consumed as u64;
            let block_offset = usize::try_from(position % BLOCK_BYTES).unwrap_or(0);
            let part_len = (BLOCK_SIZE - block_offset).min(len - consumed);
            let span = consumed..consumed + part_len;
            consumed += part_len;
            (part_len > 0).then_some((position / BLOCK_BYTES, block_offset, span))
        })
    }
}

/// Returns the file offset of redb's block number `block`.
fn data_block_offset(block: u64) -> u64 {
    let first_data_block = checksum_block_offset(block / BLOCKS_PER_GROUP) + BLOCK_BYTES;
    first_data_block + block % BLOCKS_PER_GROUP * BLOCK_BYTES
}

fn checksum_block_offset(group: u64) -> u64 {
    (HEADER_BLOCKS + group * FILE_BLOCKS_PER_GROUP) * BLOCK_BYTES
}

/// Returns how many data blocks a file of `len` bytes holds.
fn count_data_blocks(len: u64) -> u64 {
    let file_blocks = (len / BLOCK_BYTES).saturating_sub(HEADER_BLOCKS);
    let full_groups = file_blocks / FILE_BLOCKS_PER_GROUP;
    // A partial last group also starts with a checksum block.
    let blocks_in_last_group = (file_blocks % FILE_BLOCKS_PER_GROUP).saturating_sub(1);
    full_groups * BLOCKS_PER_GROUP + blocks_in_last_group
}

fn unexpected_eof_error() -> io::Error {
    io::ErrorKind::UnexpectedEof.into()
}

impl StorageBackend for ChecksummedFile {
    fn len(&self) -> io::Result<u64> {
        Ok(lock_ignoring_poison(&self.checksums).by_block.len() as u64 * BLOCK_BYTES)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut block_buffer = [0; BLOCK_SIZE];
        for (block, block_offset, span) in Self::split_range_by_block(offset, out.len()) {
            let out = out.get_mut(span).ok_or_else(unexpected_eof_error)?;
            if out.len() == BLOCK_SIZE {
                self.read_block(block, out)?;
            } else {
                self.read_block(block, &mut block_buffer)?;
                let part = block_buffer.get(block_offset..block_offset + out.len());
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

        let mut checksums = lock_ignoring_poison(&self.checksums);
        let old_blocks = checksums.by_block.len();
        let new_blocks = usize::try_from(blocks).unwrap_or(usize::MAX);
        checksums.by_block.resize(new_blocks, 0);

        // Checksum sectors beyond the new end are never read, so they need not be written.
        let first_changed_sector = old_blocks.min(new_blocks) / CHECKSUMS_PER_SECTOR;
        let sector_count = new_blocks.div_ceil(CHECKSUMS_PER_SECTOR);
        checksums
            .dirty_sectors
            .retain(|sector| *sector < sector_count);
        checksums
            .dirty_sectors
            .extend(first_changed_sector..sector_count);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let sectors = lock_ignoring_poison(&self.checksums).take_dirty_sectors();
        for (first_block, bytes) in sectors {
            let group = first_block / BLOCKS_PER_GROUP;
            let index_in_group = first_block % BLOCKS_PER_GROUP;
            let offset = checksum_block_offset(group) + index_in_group * CHECKSUM_SIZE as u64;
            self.retry_while_disk_full(|| self.disk.write(offset, &bytes))?;
        }
        self.disk.sync()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        for (block, block_offset, span) in Self::split_range_by_block(offset, data.len()) {
            let data = data.get(span).ok_or_else(unexpected_eof_error)?;
            if data.len() == BLOCK_SIZE {
                self.write_block(block, data)?;
            } else if block == 0 {
                // The checksum of redb's first block is not verified, so write these bytes directly
                // instead of rewriting the whole block.
                self.retry_while_disk_full(|| {
                    self.disk
                        .write(data_block_offset(0) + block_offset as u64, data)
                })?;
            } else {
                let mut block_buffer = vec![0; BLOCK_SIZE];
                self.read_block(block, &mut block_buffer)?;
                let part = block_buffer.get_mut(block_offset..block_offset + data.len());
                part.ok_or_else(unexpected_eof_error)?.copy_from_slice(data);
                self.write_block(block, &block_buffer)?;
            }
        }
        Ok(())
    }
}
