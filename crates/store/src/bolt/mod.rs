//! etcd's database file, a bbolt B+tree, as `snapshot save` leaves it on a disk.
//!
//! The layout is that of bbolt's `internal/common/{page,bucket,meta,inode}.go`: pages of one size;
//! two meta pages first, of which the newer valid one counts; branch and leaf pages whose elements
//! point at keys and values behind them; a bucket is a leaf's value that holds the page of its
//! root, or a whole leaf if it is small. The SHA-256 of all that may follow it.

mod checksum;
mod read;
mod write;

pub use checksum::{SnapshotChecksumVerifier, verify_snapshot_sha256_if_present};
pub use read::{BoltReader, BucketNameOrKeyValue};
pub use write::BoltWriter;

const MAGIC: u32 = 0xED0C_DAED;
const FORMAT_VERSION: u32 = 2;
/// The header before a page's elements.
const PAGE_HEADER_BYTES: usize = 16;
/// An element of a branch, and of a leaf.
const PAGE_ELEMENT_BYTES: usize = 16;
/// The header before the leaf of a small bucket.
const BUCKET_HEADER_BYTES: usize = 16;
/// A meta page up to its checksum.
const META_CHECKSUM_OFFSET: usize = 56;
const BRANCH_PAGE_FLAG: u16 = 1;
const LEAF_PAGE_FLAG: u16 = 2;
const META_PAGE_FLAG: u16 = 4;
const FREELIST_PAGE_FLAG: u16 = 16;
/// The flag of a leaf's element that is a bucket.
const BUCKET_LEAF_FLAG: u32 = 1;

/// The 64-bit FNV-1a hash (draft-eastlake-fnv), which guards the meta pages.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}
