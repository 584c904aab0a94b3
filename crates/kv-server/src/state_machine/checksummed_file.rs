//! The file under the database of `netpipe kv serve`, with a checksum for each block.
//!
//! redb verifies its own checksums only after a crash, so a flipped bit could be served to clients,
//! or copied to other members. Here a read returns either the written data or an error. The
//! checksums are kept in memory, and written out at each of redb's syncs. The real file looks like
//! this:
//!
//! ```text
//! 0      magic (8), format version (4), zeroes
//! 4096   512 checksums (8 each), then their 512 blocks of 4 KiB; repeated
//! ```
//!
//! Block numbers count just redb's blocks. A *group* is 512 blocks with their checksums.
//!
//! A power cut cannot make valid data look damaged:
//!
//! - redb writes a block only while no committed page refers to it.
//! - The sync before a commit writes the checksums of all blocks that the commit refers to.
//! - A checksum can therefore be out of date only for a block that redb will not read.
//!
//! The exception is redb's first block, which it overwrites in place. That block is not verified
//! here, because redb verifies it itself.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use redb::{BackendError, StorageBackend};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use netpipe_base::lock_ignoring_poison;
use netpipe_store::local::disk::StorageFile;

pub(super) const FORMAT_VERSION: u32 = 2;

const MAGIC: &[u8; 8] = b"npstate\n";
const HEADER_SIZE: usize = MAGIC.len() + size_of::<u32>();
const BLOCK_SIZE: usize = 4096;
const BLOCK_BYTES: u64 = BLOCK_SIZE as u64;
/// redb's first block, whose checksum is never verified.
const REDB_HEADER_BLOCK: u64 = 0;
/// The checksum of a block that was never written, and so is all zeroes.
const UNWRITTEN_CHECKSUM: u64 = 0;
/// The number of data blocks that follow each block of checksums.
const BLOCKS_PER_GROUP: u64 = 512;
/// The number of blocks that a group takes in the file: its checksum block and its data blocks.
const FILE_BLOCKS_PER_GROUP: u64 = 1 + BLOCKS_PER_GROUP;
/// The number of blocks before the first group, which hold the magic header.
const HEADER_BLOCKS: u64 = 1;
const CHECKSUM_SIZE: usize = size_of::<u64>();
/// The number of checksums in a 512-byte sector, which the disk writes atomically.
const CHECKSUMS_PER_SECTOR: usize = 64;

const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct ChecksummedFile {
    disk: Arc<dyn StorageFile>,
    checksums: Mutex<BlockChecksums>,
    disk_full_flags: Arc<DiskFullRetryFlags>,
    /// The maximum number of bytes written between syncs. The Raft log's next sync may have to wait
    /// until these bytes are on the disk too.
    max_unsynced_bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct DiskFullRetryFlags {
    pub(super) waiting_for_space: AtomicBool,
    /// Whether the member is shutting down, so that writes fail instead of waiting.
    pub(super) shutting_down: AtomicBool,
}

#[derive(Debug, Default)]
struct BlockChecksums {
    /// The checksum of each block, or `UNWRITTEN_CHECKSUM`.
    by_block: Vec<u64>,
    /// The checksum sectors that have changed since the last sync.
    dirty_sectors: BTreeSet<usize>,
    /// The number of bytes written since `write_block` last synced.
    unsynced_bytes: usize,
}

impl BlockChecksums {
    fn resize(&mut self, new_block_count: usize) {
        let old_block_count = self.by_block.len();
        self.by_block.resize(new_block_count, UNWRITTEN_CHECKSUM);

        // Every sector from the old or the new end, whichever is lower, has changed. Sectors beyond
        // the new end are never read, so they need not be written.
        let first_changed_sector = old_block_count.min(new_block_count) / CHECKSUMS_PER_SECTOR;
        let sector_count = new_block_count.div_ceil(CHECKSUMS_PER_SECTOR);
        self.dirty_sectors.retain(|sector| *sector < sector_count);
        self.dirty_sectors.extend(first_changed_sector..sector_count);
    }

    /// Returns each changed sector of checksums, with the number of the first block that it covers.
    fn take_changed_checksum_sectors(&mut self) -> Vec<(u64, Vec<u8>)> {
        let mut sectors = Vec::with_capacity(self.dirty_sectors.len());
        for sector in std::mem::take(&mut self.dirty_sectors) {
            let first_block = sector * CHECKSUMS_PER_SECTOR;
            let checksums = self.by_block.iter().skip(first_block).take(CHECKSUMS_PER_SECTOR);
            let mut bytes: Vec<u8> =
                checksums.flat_map(|checksum| checksum.to_be_bytes()).collect();
            // The last sector may cover fewer blocks, and is padded with zeroes.
            bytes.resize(CHECKSUMS_PER_SECTOR * CHECKSUM_SIZE, 0);
            sectors.push((first_block as u64, bytes));
        }
        sectors
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StateFileFormatCheck {
    Blank,
    Foreign,
    State(u32),
}

/// Classifies `disk` by its header. A file that is too short or has a header of zeroes is blank, as
/// after an interrupted creation.
pub(super) fn detect_blank_foreign_or_state_file(
    disk: &dyn StorageFile,
) -> io::Result<StateFileFormatCheck> {
    if disk.len()? < BLOCK_BYTES {
        return Ok(StateFileFormatCheck::Blank);
    }

    let mut header = [0; HEADER_SIZE];
    disk.read(0, &mut header)?;
    if header == [0; HEADER_SIZE] {
        return Ok(StateFileFormatCheck::Blank);
    }

    match header.split_last_chunk() {
        Some((magic, version)) if magic == MAGIC => {
            Ok(StateFileFormatCheck::State(u32::from_be_bytes(*version)))
        }
        _ => Ok(StateFileFormatCheck::Foreign),
    }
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
        let block_count = count_data_blocks(disk.len()?);
        let mut by_block = Vec::new();
        let mut checksum_block = vec![0; BLOCK_SIZE];
        for group in 0..block_count.div_ceil(BLOCKS_PER_GROUP) {
            disk.read(checksum_block_offset(group), &mut checksum_block)?;
            let (checksums, _) = checksum_block.as_chunks();
            by_block.extend(checksums.iter().map(|checksum| u64::from_be_bytes(*checksum)));
        }
        // The last group's block of checksums has room for more blocks than the file may have.
        by_block.truncate(to_usize(block_count));

        Ok(Self {
            disk,
            checksums: Mutex::new(BlockChecksums { by_block, ..BlockChecksums::default() }),
            disk_full_flags,
            max_unsynced_bytes,
        })
    }

    fn read_block(&self, block: u64, out: &mut [u8]) -> io::Result<()> {
        let index = to_usize(block);
        let checksum = lock_ignoring_poison(&self.checksums).by_block.get(index).copied();
        let checksum = checksum.ok_or(io::ErrorKind::UnexpectedEof)?;

        self.disk.read(data_block_offset(block), out)?;
        if is_block_intact(block, out, checksum) {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the block at byte {} is damaged", data_block_offset(block)),
        ))
    }

    /// Writes one whole block, and notes its checksum in memory. The checksum reaches the file with
    /// the next `sync_data`.
    fn write_block(&self, block: u64, data: &[u8]) -> io::Result<()> {
        // Seeding with the block's number makes data at the wrong place fail the check.
        let checksum = xxh3_64_with_seed(data, block);
        let index = to_usize(block);
        self.retry_while_disk_full(|| self.disk.write(data_block_offset(block), data))?;

        let mut checksums = lock_ignoring_poison(&self.checksums);
        *checksums.by_block.get_mut(index).ok_or(io::ErrorKind::UnexpectedEof)? = checksum;
        checksums.dirty_sectors.insert(index / CHECKSUMS_PER_SECTOR);
        checksums.unsynced_bytes += BLOCK_SIZE;

        // Sync from time to time, so that unsynced data does not pile up in front of the Raft log's
        // next sync.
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
        let mut result = write();
        if !self.should_wait_for_space(&result) {
            return result;
        }

        tracing::warn!("the disk is full: writes to the store's database wait");
        let waiting_for_space = &self.disk_full_flags.waiting_for_space;
        waiting_for_space.store(true, Ordering::Relaxed);
        while self.should_wait_for_space(&result) {
            std::thread::sleep(DISK_FULL_RETRY_INTERVAL);
            result = write();
        }
        waiting_for_space.store(false, Ordering::Relaxed);
        result
    }

    fn should_wait_for_space(&self, result: &io::Result<()>) -> bool {
        let is_disk_full =
            result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull);
        is_disk_full && !self.disk_full_flags.shutting_down.load(Ordering::Relaxed)
    }
}

fn is_block_intact(block: u64, data: &[u8], checksum: u64) -> bool {
    if block == REDB_HEADER_BLOCK {
        return true;
    }
    if checksum == UNWRITTEN_CHECKSUM {
        return data.iter().all(|byte| *byte == 0);
    }
    xxh3_64_with_seed(data, block) == checksum
}

struct BlockPart {
    block: u64,
    offset_in_block: usize,
    /// Where the part is in the caller's buffer.
    buffer_range: Range<usize>,
}

fn split_byte_range_at_block_bounds(offset: u64, len: usize) -> impl Iterator<Item = BlockPart> {
    let mut consumed = 0;
    std::iter::from_fn(move || {
        if consumed == len {
            return None;
        }

        let position = offset + consumed as u64;
        let offset_in_block = to_usize(position % BLOCK_BYTES);
        let part_len = (BLOCK_SIZE - offset_in_block).min(len - consumed);
        let buffer_range = consumed..consumed + part_len;
        consumed += part_len;
        Some(BlockPart { block: position / BLOCK_BYTES, offset_in_block, buffer_range })
    })
}

fn to_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

fn file_len_for_data_blocks(blocks: u64) -> u64 {
    if blocks == 0 {
        HEADER_BLOCKS * BLOCK_BYTES
    } else {
        data_block_offset(blocks - 1) + BLOCK_BYTES
    }
}

fn data_block_offset(block: u64) -> u64 {
    let first_data_block = checksum_block_offset(block / BLOCKS_PER_GROUP) + BLOCK_BYTES;
    first_data_block + block % BLOCKS_PER_GROUP * BLOCK_BYTES
}

fn checksum_block_offset(group: u64) -> u64 {
    (HEADER_BLOCKS + group * FILE_BLOCKS_PER_GROUP) * BLOCK_BYTES
}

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
    fn len(&self) -> Result<u64, BackendError> {
        Ok(lock_ignoring_poison(&self.checksums).by_block.len() as u64 * BLOCK_BYTES)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let mut block_buffer = [0; BLOCK_SIZE];
        for BlockPart { block, offset_in_block, buffer_range } in
            split_byte_range_at_block_bounds(offset, out.len())
        {
            let out_part = out.get_mut(buffer_range).ok_or_else(unexpected_eof_error)?;
            if out_part.len() == BLOCK_SIZE {
                self.read_block(block, out_part)?;
            } else {
                // A checksum covers a whole block, so the block is read in full and the wanted part
                // is copied out.
                self.read_block(block, &mut block_buffer)?;
                let part = block_buffer.get(offset_in_block..offset_in_block + out_part.len());
                out_part.copy_from_slice(part.ok_or_else(unexpected_eof_error)?);
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        if !len.is_multiple_of(BLOCK_BYTES) {
            return Err(io::Error::from(io::ErrorKind::InvalidInput).into());
        }
        let blocks = len / BLOCK_BYTES;
        self.retry_while_disk_full(|| self.disk.set_len(file_len_for_data_blocks(blocks)))?;
        lock_ignoring_poison(&self.checksums).resize(to_usize(blocks));
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let sectors = lock_ignoring_poison(&self.checksums).take_changed_checksum_sectors();
        for (first_block, bytes) in sectors {
            let group = first_block / BLOCKS_PER_GROUP;
            let index_in_group = first_block % BLOCKS_PER_GROUP;
            let offset = checksum_block_offset(group) + index_in_group * CHECKSUM_SIZE as u64;
            self.retry_while_disk_full(|| self.disk.write(offset, &bytes))?;
        }
        Ok(self.disk.sync()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        for BlockPart { block, offset_in_block, buffer_range } in
            split_byte_range_at_block_bounds(offset, data.len())
        {
            let data_part = data.get(buffer_range).ok_or_else(unexpected_eof_error)?;
            if data_part.len() == BLOCK_SIZE {
                self.write_block(block, data_part)?;
            } else if block == REDB_HEADER_BLOCK {
                // The checksum of redb's first block is not verified, so write these bytes directly
                // instead of rewriting the whole block.
                self.retry_while_disk_full(|| {
                    self.disk.write(data_block_offset(block) + offset_in_block as u64, data_part)
                })?;
            } else {
                // The checksum covers the whole block, so a partial write has to read the rest
                // first.
                let mut block_buffer = vec![0; BLOCK_SIZE];
                self.read_block(block, &mut block_buffer)?;
                let part = block_buffer.get_mut(offset_in_block..offset_in_block + data_part.len());
                part.ok_or_else(unexpected_eof_error)?.copy_from_slice(data_part);
                self.write_block(block, &block_buffer)?;
            }
        }
        Ok(())
    }
}
