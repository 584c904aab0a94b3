//! Reads and writes etcd's database file, a bbolt B+tree, as saved by `snapshot save`.
//!
//! The layout follows bbolt's `internal/common/{page,bucket,meta,inode}.go`. The file consists of
//! equal-sized pages, and starts with two meta pages, of which the newer valid page counts. The
//! elements of branch and leaf pages point to keys and values later in the page. A bucket is a leaf
//! value that holds its root page's id, or an inline leaf if the bucket is small. A SHA-256 of the
//! database may follow the last page.

mod checksum;
mod read;
mod write;

pub use checksum::{SnapshotChecksumVerifier, verify_snapshot_sha256_if_present};
pub use read::{BoltReader, BoltScanItem};
pub use write::BoltWriter;

const MAGIC: u32 = 0xED0C_DAED;
const FORMAT_VERSION: u32 = 2;
const PAGE_HEADER_BYTES: usize = 16;
const PAGE_ELEMENT_BYTES: usize = 16;
/// The size of a bucket's header, which precedes an inline leaf.
const BUCKET_HEADER_BYTES: usize = 16;
/// The offset of the checksum in a meta page, after the page header.
const META_CHECKSUM_OFFSET: usize = 56;
const BRANCH_PAGE_FLAG: u16 = 1;
const LEAF_PAGE_FLAG: u16 = 2;
const META_PAGE_FLAG: u16 = 4;
const FREELIST_PAGE_FLAG: u16 = 16;
const BUCKET_LEAF_FLAG: u32 = 1;

/// Computes the 64-bit FNV-1a hash (draft-eastlake-fnv), which is the checksum of a meta page.
fn fnv1a(bytes: &[u8]) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;
    bytes.iter().fold(OFFSET_BASIS, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(PRIME))
}
