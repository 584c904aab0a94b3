//! The format in which the leader sends its whole database to another member. The stream contains
//! the rows rather than the file, so free pages are not sent:
//!
//! ```text
//! magic (8), format (4), header length (4), checksum (8), header
//! block length (4), checksum (8), block of whole rows; repeated
//! 0 (4), checksum (8), number of rows (8)
//! ```
//!
//! Each checksum is seeded with the previous checksum, so that a missing or changed block is
//! detected. Blocks are encoded and decoded on demand, so only one is in memory at a time.

use std::io::{self, Read};
use std::sync::Arc;

use redb::ReadTransaction;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::checkpoint_db::{AppliedLogPosition, CheckpointView};
use netpipe_base::Error;
use netpipe_store::state::{SnapshotCursor, SnapshotRow};
use netpipe_store::{KvError, KvResult, Revision};

const MAGIC: &[u8; 8] = b"npsnap\r\n";
const FORMAT_VERSION: u32 = 2;

/// The target size of a block; a block may exceed it by one row.
const TARGET_BLOCK_BYTES: usize = 256 << 10;

/// The maximum block or header size that the decoder accepts.
const MAX_BLOCK_BYTES: usize = 64 << 20;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotHeader {
    pub position: AppliedLogPosition,
    pub revision: Revision,
    /// The revision of the last compaction, or 0.
    pub compacted: Revision,
}

#[derive(Debug)]
pub(super) struct SnapshotEncoder {
    rows: Arc<ReadTransaction>,
    /// The header; `None` once it has been encoded.
    header: Option<SnapshotHeader>,
    cursor: SnapshotCursor,
    last_checksum: u64,
    ended: bool,
}

impl SnapshotEncoder {
    pub(super) fn new(view: &CheckpointView) -> KvResult<Self> {
        let (revision, compacted) = netpipe_store::state::read_store_revisions(&view.rows)?;
        Ok(Self {
            rows: view.rows.clone(),
            header: Some(SnapshotHeader { position: view.position.clone(), revision, compacted }),
            cursor: SnapshotCursor::default(),
            last_checksum: 0,
            ended: false,
        })
    }

    /// Returns the next piece of the stream: first the header, then one block at a time. Returns
    /// `None` after the end marker.
    pub(super) fn encode_next_chunk(&mut self) -> KvResult<Option<Vec<u8>>> {
        if let Some(header) = self.header.take() {
            return self.encode_header(&header).map(Some);
        }
        if self.ended {
            return Ok(None);
        }

        let mut block = Vec::with_capacity(TARGET_BLOCK_BYTES + TARGET_BLOCK_BYTES / 8);
        let has_more = netpipe_store::state::encode_next_rows(
            &self.rows,
            &mut self.cursor,
            TARGET_BLOCK_BYTES,
            &mut block,
        )?;
        if has_more {
            return Ok(Some(self.frame_with_checksum(&block)));
        }

        self.ended = true;
        Ok(Some(self.encode_last_chunk(&block)))
    }

    fn encode_header(&mut self, header: &SnapshotHeader) -> KvResult<Vec<u8>> {
        let block = postcard::to_vec(header).map_err(|cause| {
            KvError::from_storage_error(Error::failed("cannot write a snapshot").with_cause(cause))
        })?;
        let mut out = [&MAGIC[..], &FORMAT_VERSION.to_be_bytes()].concat();
        out.extend(self.frame_with_checksum(&block));
        Ok(out)
    }

    /// Encodes the last `block` and the end marker. An empty block is omitted, because the length 0
    /// marks the end.
    fn encode_last_chunk(&mut self, block: &[u8]) -> Vec<u8> {
        let mut out = if block.is_empty() { Vec::new() } else { self.frame_with_checksum(block) };
        self.append_end_marker(&mut out);
        out
    }

    fn append_end_marker(&self, out: &mut Vec<u8>) {
        let count = self.cursor.rows.to_be_bytes();
        out.extend_from_slice(&0_u32.to_be_bytes());
        out.extend_from_slice(&xxh3_64_with_seed(&count, self.last_checksum).to_be_bytes());
        out.extend_from_slice(&count);
    }

    fn frame_with_checksum(&mut self, block: &[u8]) -> Vec<u8> {
        self.last_checksum = xxh3_64_with_seed(block, self.last_checksum);
        let len = u32::try_from(block.len()).unwrap_or(u32::MAX);
        [&len.to_be_bytes()[..], &self.last_checksum.to_be_bytes(), block].concat()
    }
}

#[derive(Debug)]
pub(super) struct SnapshotDecoder<R> {
    reader: R,
    header: SnapshotHeader,
    block: Vec<u8>,
    /// The number of bytes of `block` that have been decoded.
    block_offset: usize,
    last_checksum: u64,
    row_count: u64,
    ended: bool,
}

impl<R: Read> SnapshotDecoder<R> {
    pub(super) fn new(mut reader: R) -> KvResult<Self> {
        let magic: [u8; 8] = read_array(&mut reader)?;
        let format = u32::from_be_bytes(read_array(&mut reader)?);
        if magic != *MAGIC {
            return Err(KvError::from_storage_error(
                Error::failed("this is not a netpipe snapshot")
                    .with_hint("the member that sent it may run another release"),
            ));
        }

        if format != FORMAT_VERSION {
            return Err(KvError::from_storage_error(
                Error::failed(format!(
                    "the snapshot has format {format}, this netpipe knows format {FORMAT_VERSION}"
                ))
                .with_hint("use the version of netpipe that wrote it"),
            ));
        }

        // Start with a placeholder header, and replace it with the first block's contents.
        let mut decoder = Self {
            reader,
            header: SnapshotHeader {
                position: AppliedLogPosition::default(),
                revision: 1,
                compacted: 0,
            },
            block: Vec::new(),
            block_offset: 0,
            last_checksum: 0,
            row_count: 0,
            ended: false,
        };

        decoder.read_block()?;
        decoder.header =
            postcard::from_bytes(&decoder.block).map_err(|_| corrupt_snapshot_error("its head"))?;
        decoder.block_offset = decoder.block.len();
        Ok(decoder)
    }

    pub(super) fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// Reads the next block into `block`, and verifies its checksum. The end marker counts as a
    /// block that holds the number of rows.
    fn read_block(&mut self) -> KvResult<()> {
        let len = u32::from_be_bytes(read_array(&mut self.reader)?) as usize;
        let checksum = u64::from_be_bytes(read_array(&mut self.reader)?);
        if len > MAX_BLOCK_BYTES {
            return Err(corrupt_snapshot_error("a block is too long"));
        }

        self.ended = len == 0;
        self.block.clear();
        self.block_offset = 0;
        // Grow the buffer as data arrives, so that a bogus length does not allocate memory up
        // front.
        let expected_len = if self.ended { size_of::<u64>() } else { len };
        let bytes_read =
            self.reader.by_ref().take(expected_len as u64).read_to_end(&mut self.block);
        if bytes_read? < expected_len {
            return Err(eof_to_truncated_error(io::ErrorKind::UnexpectedEof.into()));
        }

        self.last_checksum = xxh3_64_with_seed(&self.block, self.last_checksum);
        if self.last_checksum != checksum {
            return Err(corrupt_snapshot_error("a checksum is wrong"));
        }
        Ok(())
    }

    fn next_row(&mut self) -> KvResult<Option<SnapshotRow>> {
        while !self.ended && self.block_offset >= self.block.len() {
            self.read_block()?;
            // The end marker's block is the number of rows that the encoder wrote.
            if self.ended && self.block != self.row_count.to_be_bytes() {
                return Err(corrupt_snapshot_error("rows are missing"));
            }
        }
        if self.ended {
            return Ok(None);
        }

        let mut rest = self.block.get(self.block_offset..).unwrap_or_default();
        let row = SnapshotRow::decode_next(&mut rest)?;
        self.block_offset = self.block.len() - rest.len();
        self.row_count += 1;
        Ok(Some(row))
    }
}

impl<R: Read> Iterator for &mut SnapshotDecoder<R> {
    type Item = KvResult<SnapshotRow>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_row().transpose()
    }
}

fn read_array<const N: usize>(reader: &mut impl Read) -> KvResult<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes).map_err(eof_to_truncated_error)?;
    Ok(bytes)
}

fn corrupt_snapshot_error(reason: &str) -> KvError {
    KvError::from_storage_error(
        Error::failed(format!("the snapshot is damaged: {reason}"))
            .with_hint("take another one, or use an earlier one"),
    )
}

fn eof_to_truncated_error(error: io::Error) -> KvError {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        corrupt_snapshot_error("it was cut off")
    } else {
        error.into()
    }
}
