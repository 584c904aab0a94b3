//! Reads a bbolt database, the format of etcd's snapshots, as for `netpipe kv snapshot restore`.
//!
//! A *bucket* is a named table such as `key` or `lease`. The root tree lists the buckets, each of
//! which is a tree again.
//!
//! The file is untrusted, so every offset is checked, and a walk reads no more pages than the file
//! has. A page that points back to its parent thus causes an error rather than an endless loop.
//!
//! ```text
//! page            id (8), flags (2), element count (2), overflow pages (4), elements, data
//! branch element  key position (4), key length (4), child page (8)
//! leaf element    flags (4), key position (4), key length (4), value length (4)
//! bucket          root page (8), sequence (8), and its only leaf page if the root page is 0
//! ```

use std::cell::Cell;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::{
    BRANCH_PAGE_FLAG, BUCKET_HEADER_BYTES, BUCKET_LEAF_FLAG, FORMAT_VERSION, LEAF_PAGE_FLAG, MAGIC,
    META_CHECKSUM_OFFSET, PAGE_ELEMENT_BYTES, PAGE_HEADER_BYTES, fnv1a,
};
use netpipe_base::{Error, Result, ResultExt as _};

/// A depth limit for page trees, far above that of any real database.
const MAX_TREE_DEPTH: usize = 48;

const MIN_PAGE_SIZE: u32 = 512;
const MAX_PAGE_SIZE: u32 = 65_536;

/// Pages 0 and 1 are the meta pages, which belong to no tree.
const FIRST_DATA_PAGE_ID: u64 = 2;

const BUCKET_ROOT_OFFSET: usize = 0;
/// The root page id of a bucket whose only leaf follows inline.
const INLINE_BUCKET_ROOT: u64 = 0;

// The offsets in a page's header (bbolt: `Page`).
const PAGE_ID_OFFSET: usize = 0;
const PAGE_FLAGS_OFFSET: usize = 8;
const PAGE_ELEMENT_COUNT_OFFSET: usize = 10;
const PAGE_OVERFLOW_OFFSET: usize = 12;

// The offsets in an element (bbolt: `branchPageElement`, `leafPageElement`).
const BRANCH_CHILD_OFFSET: usize = 8;
const LEAF_FLAGS_OFFSET: usize = 0;
const LEAF_KEY_POSITION_OFFSET: usize = 4;
const LEAF_KEY_LEN_OFFSET: usize = 8;
const LEAF_VALUE_LEN_OFFSET: usize = 12;

// The offsets in a meta page, after the page's header (bbolt: `Meta`).
const META_MAGIC_OFFSET: usize = 0;
const META_VERSION_OFFSET: usize = 4;
const META_PAGE_SIZE_OFFSET: usize = 8;
const META_ROOT_PAGE_OFFSET: usize = 16;
const META_PAGE_COUNT_OFFSET: usize = 40;
const META_TXN_ID_OFFSET: usize = 48;

#[derive(Debug)]
pub struct BoltReader {
    file: File,
    page_size: usize,
    root_page: u64,
    page_count: u64,
}

/// An item that [`BoltReader::for_each_row`] visits, in key order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BoltScanItem<'a> {
    Bucket(&'a [u8]),
    /// A key and its value in the most recently visited bucket.
    Pair(&'a [u8], &'a [u8]),
}

pub type KeyValueVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<()>;

impl BoltReader {
    pub fn open(path: &Path) -> Result<Self> {
        let path_text = path.display();
        let read_error = || format!("cannot read `{path_text}`");
        let file = File::open(path).or_fail_with(read_error)?;
        let file_size = file.metadata().or_fail_with(read_error)?.len();

        let newest = read_valid_meta_pages(&file).into_iter().max_by_key(|meta| meta.txn_id);
        let meta = newest.ok_or_else(|| {
            Error::failed(format!("`{path_text}` is not an etcd snapshot"))
                .with_hint("`netpipe kv snapshot save` writes one")
        })?;

        let page_size = meta.page_size as usize;
        match meta.page_count.checked_mul(page_size as u64) {
            Some(min_size) if min_size <= file_size => {
                Ok(Self { file, page_size, root_page: meta.root_page, page_count: meta.page_count })
            }
            _ => Err(Error::failed(format!("`{path_text}` is cut off"))),
        }
    }

    pub fn size_bytes(&self) -> u64 {
        self.page_count * self.page_size as u64
    }

    /// Visits each bucket's name, followed by that bucket's keys and values.
    pub fn for_each_row(
        &self,
        visit: &mut dyn FnMut(BoltScanItem<'_>) -> Result<()>,
    ) -> Result<()> {
        let walk = TreeWalk::new(self);
        walk.for_each_bucket(&mut |name, bucket| {
            visit(BoltScanItem::Bucket(name))?;
            walk.for_each_pair(bucket, &mut |key, value| visit(BoltScanItem::Pair(key, value)))
        })
    }

    /// Visits every key and value in the bucket `bucket_name`. Does nothing if there is no such
    /// bucket.
    pub fn for_each_in_bucket(&self, bucket_name: &[u8], visit: KeyValueVisitor<'_>) -> Result<()> {
        let walk = TreeWalk::new(self);
        walk.for_each_bucket(&mut |name, bucket| {
            if name == bucket_name { walk.for_each_pair(bucket, visit) } else { Ok(()) }
        })
    }

    fn read_at_page(&self, id: u64, buffer: &mut [u8]) -> Result<()> {
        self.file
            .read_exact_at(buffer, id * self.page_size as u64)
            .or_fail_with(|| "cannot read the snapshot".to_owned())
    }
}

struct TreeWalk<'r> {
    reader: &'r BoltReader,
    /// How many more pages may be read. The limit ends a walk through pages that form a cycle.
    page_budget: Cell<u64>,
}

struct LeafElement<'p> {
    /// Whether the value is a bucket, and the key its name.
    is_bucket: bool,
    key: &'p [u8],
    value: &'p [u8],
}

type LeafElementVisitor<'a> = &'a mut dyn FnMut(LeafElement<'_>) -> Result<()>;

impl<'r> TreeWalk<'r> {
    fn new(reader: &'r BoltReader) -> Self {
        Self { reader, page_budget: Cell::new(reader.page_count) }
    }

    fn for_each_bucket(&self, visit: KeyValueVisitor<'_>) -> Result<()> {
        self.walk_tree(self.reader.root_page, &mut |element| {
            if !element.is_bucket {
                return Err(damaged_snapshot_error("a key is outside all buckets"));
            }
            visit(element.key, element.value)
        })
    }

    /// Visits the keys and values of a bucket. `bucket` is the value stored under the bucket's
    /// name.
    fn for_each_pair(&self, bucket: &[u8], visit: KeyValueVisitor<'_>) -> Result<()> {
        let mut visit_pair = |element: LeafElement<'_>| {
            if element.is_bucket {
                return Err(damaged_snapshot_error("there is a bucket in a bucket"));
            }
            visit(element.key, element.value)
        };

        // A small bucket has no pages of its own, and carries its single leaf right after its
        // header. Any other bucket names the root page of its tree.
        match u64_at(bucket, BUCKET_ROOT_OFFSET)? {
            INLINE_BUCKET_ROOT => {
                let page = bucket.get(BUCKET_HEADER_BYTES..).unwrap_or_default();
                visit_leaf_page(page, &mut visit_pair)
            }
            root => self.walk_tree(root, &mut visit_pair),
        }
    }

    fn walk_tree(&self, root: u64, visit: LeafElementVisitor<'_>) -> Result<()> {
        let depth = 0;
        self.walk_subtree(root, depth, visit)
    }

    fn walk_subtree(&self, id: u64, depth: usize, visit: LeafElementVisitor<'_>) -> Result<()> {
        if depth > MAX_TREE_DEPTH {
            return Err(damaged_snapshot_error("its tree is too deep"));
        }

        let page = self.read_page(id)?;
        match u16_at(&page, PAGE_FLAGS_OFFSET)? {
            LEAF_PAGE_FLAG => visit_leaf_page(&page, visit),
            BRANCH_PAGE_FLAG => {
                for offset in element_offsets(&page)? {
                    let child = u64_at(&page, offset + BRANCH_CHILD_OFFSET)?;
                    self.walk_subtree(child, depth + 1, visit)?;
                }
                Ok(())
            }
            _ => Err(damaged_snapshot_error("a page has no known type")),
        }
    }

    /// Reads the page `id` with its overflow pages, and subtracts their number from the budget.
    fn read_page(&self, id: u64) -> Result<Vec<u8>> {
        let reader = self.reader;
        if !(FIRST_DATA_PAGE_ID..reader.page_count).contains(&id) {
            return Err(damaged_snapshot_error("it refers to a missing page"));
        }
        // Read just the header first, because it tells how long the page is.
        let mut header = [0; PAGE_HEADER_BYTES];
        reader.read_at_page(id, &mut header)?;

        // Data that does not fit into one page continues in the following pages, its overflow
        // pages.
        let pages_to_read = u64::from(u32_at(&header, PAGE_OVERFLOW_OFFSET)?) + 1;
        let has_wrong_id = u64_at(&header, PAGE_ID_OFFSET)? != id;
        let ends_beyond_file = id + pages_to_read > reader.page_count;
        let exceeds_budget = pages_to_read > self.page_budget.get();
        if has_wrong_id || ends_beyond_file || exceeds_budget {
            return Err(damaged_snapshot_error("a page has the wrong number"));
        }
        self.page_budget.set(self.page_budget.get() - pages_to_read);

        let size = usize::try_from(pages_to_read * reader.page_size as u64)
            .map_err(|_| damaged_snapshot_error("a page is too large"))?;
        let mut page = vec![0; size];
        reader.read_at_page(id, &mut page)?;
        Ok(page)
    }
}

fn visit_leaf_page(page: &[u8], visit: LeafElementVisitor<'_>) -> Result<()> {
    if u16_at(page, PAGE_FLAGS_OFFSET)? != LEAF_PAGE_FLAG {
        return Err(damaged_snapshot_error("a bucket is not a leaf"));
    }
    for offset in element_offsets(page)? {
        visit(parse_leaf_element(page, offset)?)?;
    }
    Ok(())
}

fn element_offsets(page: &[u8]) -> Result<impl Iterator<Item = usize>> {
    let count = usize::from(u16_at(page, PAGE_ELEMENT_COUNT_OFFSET)?);
    Ok((0..count).map(|index| PAGE_HEADER_BYTES + index * PAGE_ELEMENT_BYTES))
}

fn parse_leaf_element(page: &[u8], offset: usize) -> Result<LeafElement<'_>> {
    let flags = u32_at(page, offset + LEAF_FLAGS_OFFSET)?;
    let key_position = u32_at(page, offset + LEAF_KEY_POSITION_OFFSET)? as usize;
    let key_len = u32_at(page, offset + LEAF_KEY_LEN_OFFSET)? as usize;
    let value_len = u32_at(page, offset + LEAF_VALUE_LEN_OFFSET)? as usize;

    // The key's position is relative to its element, and the value follows the key.
    let outside_error = || damaged_snapshot_error("a key is outside its page");
    let data = page.get(offset + key_position..).ok_or_else(outside_error)?;
    let (key, rest) = data.split_at_checked(key_len).ok_or_else(outside_error)?;
    let value = rest.get(..value_len).ok_or_else(outside_error)?;
    Ok(LeafElement { is_bucket: flags & BUCKET_LEAF_FLAG != 0, key, value })
}

struct MetaPage {
    page_size: u32,
    root_page: u64,
    page_count: u64,
    txn_id: u64,
}

/// Returns the database's valid meta pages. The second meta page starts at an offset of one page
/// size, which is recorded in the first. If the first is damaged, all possible page sizes are
/// tried.
fn read_valid_meta_pages(file: &File) -> Vec<MetaPage> {
    let first = read_meta_page(file, 0);
    let candidate_page_sizes = match &first {
        Some(meta) => vec![meta.page_size],
        None => (MIN_PAGE_SIZE.ilog2()..=MAX_PAGE_SIZE.ilog2()).map(|bits| 1 << bits).collect(),
    };

    // A guess of the page size is right if a valid meta page starts at that offset and states the
    // same size.
    let second = candidate_page_sizes.into_iter().find_map(|size| {
        let meta = read_meta_page(file, u64::from(size))?;
        (meta.page_size == size).then_some(meta)
    });
    first.into_iter().chain(second).collect()
}

/// Reads the meta page at the offset `start`. Returns `None` if it is unreadable or invalid.
fn read_meta_page(file: &File, start: u64) -> Option<MetaPage> {
    let mut page = [0; PAGE_HEADER_BYTES + META_CHECKSUM_OFFSET + size_of::<u64>()];
    file.read_exact_at(&mut page, start).ok()?;
    let meta_bytes = page.get(PAGE_HEADER_BYTES..)?;
    let read_u32 = |offset| u32_at(meta_bytes, offset).ok();
    let read_u64 = |offset| u64_at(meta_bytes, offset).ok();

    let page_size = read_u32(META_PAGE_SIZE_OFFSET)?;
    // The checksum is the FNV-1a hash of the meta fields before it.
    let is_valid = read_u32(META_MAGIC_OFFSET)? == MAGIC
        && read_u32(META_VERSION_OFFSET)? == FORMAT_VERSION
        && read_u64(META_CHECKSUM_OFFSET)? == fnv1a(meta_bytes.get(..META_CHECKSUM_OFFSET)?)
        && page_size.is_power_of_two()
        && (MIN_PAGE_SIZE..=MAX_PAGE_SIZE).contains(&page_size);

    let meta = MetaPage {
        page_size,
        root_page: read_u64(META_ROOT_PAGE_OFFSET)?,
        page_count: read_u64(META_PAGE_COUNT_OFFSET)?,
        txn_id: read_u64(META_TXN_ID_OFFSET)?,
    };
    is_valid.then_some(meta)
}

fn damaged_snapshot_error(reason: &str) -> Error {
    Error::failed(format!("the snapshot is damaged: {reason}"))
}

fn byte_array_at<const N: usize>(bytes: &[u8], offset: usize) -> Result<[u8; N]> {
    bytes
        .get(offset..)
        .and_then(|rest| rest.first_chunk())
        .copied()
        .ok_or_else(|| damaged_snapshot_error("a page is cut off"))
}

fn u16_at(bytes: &[u8], offset: usize) -> Result<u16> {
    byte_array_at(bytes, offset).map(u16::from_le_bytes)
}

fn u32_at(bytes: &[u8], offset: usize) -> Result<u32> {
    byte_array_at(bytes, offset).map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], offset: usize) -> Result<u64> {
    byte_array_at(bytes, offset).map(u64::from_le_bytes)
}
