//! Reads a bbolt database. The file is untrusted, so every offset is checked, and a walk reads no
//! more pages than the file has.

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

// The offsets in a page's header (bbolt: `Page`).
const PAGE_ID_OFFSET: usize = 0;
const PAGE_FLAGS_OFFSET: usize = 8;
const PAGE_ELEMENT_COUNT_OFFSET: usize = 10;
const PAGE_OVERFLOW_OFFSET: usize = 12;

// The offsets in an element (bbolt: `branchPageElement`, `leafPageElement`).
const BRANCH_CHILD_OFFSET: usize = 8;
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
pub enum BucketNameOrKeyValue<'a> {
    Bucket(&'a [u8]),
    /// A key and its value in the most recently visited bucket.
    Pair(&'a [u8], &'a [u8]),
}

impl BoltReader {
    /// Opens a database, using the newer of its valid meta pages.
    pub fn open(path: &Path) -> Result<Self> {
        let path_text = path.display();
        let read_error = || format!("cannot read `{path_text}`");
        let file = File::open(path).or_fail_with(read_error)?;
        let size = file.metadata().or_fail_with(read_error)?.len();

        let newest = read_valid_meta_pages(&file)
            .into_iter()
            .max_by_key(|meta| meta.txn_id);
        let meta = newest.ok_or_else(|| {
            Error::failed(format!("`{path_text}` is not an etcd snapshot"))
                .with_hint("`netpipe kv snapshot save` writes one")
        })?;

        let page_size = meta.page_size as usize;
        match meta.page_count.checked_mul(page_size as u64) {
            Some(min_size) if min_size <= size => Ok(Self {
                file,
                page_size,
                root_page: meta.root_page,
                page_count: meta.page_count,
            }),
            _ => Err(Error::failed(format!("`{path_text}` is cut off"))),
        }
    }

    pub fn size_bytes(&self) -> u64 {
        self.page_count * self.page_size as u64
    }

    /// Visits each bucket's name, followed by that bucket's keys and values.
    pub fn for_each_row(
        &self,
        visit: &mut dyn FnMut(BucketNameOrKeyValue<'_>) -> Result<()>,
    ) -> Result<()> {
        self.for_each_bucket(&mut |_, name, value, page_budget| {
            visit(BucketNameOrKeyValue::Bucket(name))?;
            self.for_each_pair(value, page_budget, &mut |key, value| {
                visit(BucketNameOrKeyValue::Pair(key, value))
            })
        })
    }

    /// Visits every key and value in the bucket `bucket_name`. Does nothing if there is no such
    /// bucket.
    pub fn for_each_in_bucket(&self, bucket_name: &[u8], visit: KeyValueVisitor<'_>) -> Result<()> {
        self.for_each_bucket(&mut |_, name, value, page_budget| {
            if name == bucket_name {
                self.for_each_pair(value, page_budget, visit)
            } else {
                Ok(())
            }
        })
    }

    fn for_each_bucket(&self, visit: LeafElementVisitor<'_>) -> Result<()> {
        let mut page_budget = self.page_count;
        let mut visit_bucket = |flags: u32, name: &[u8], value: &[u8], page_budget: &mut u64| {
            if flags & BUCKET_LEAF_FLAG == 0 {
                return Err(damaged_snapshot_error("a key is outside all buckets"));
            }
            visit(flags, name, value, page_budget)
        };
        // The walk starts at depth 0.
        self.walk_tree(self.root_page, 0, &mut page_budget, &mut visit_bucket)
    }

    /// Visits the keys and values of a bucket. `bucket` is the value stored under the bucket's
    /// name.
    fn for_each_pair(
        &self,
        bucket: &[u8],
        page_budget: &mut u64,
        visit: KeyValueVisitor<'_>,
    ) -> Result<()> {
        let mut visit_pair = |flags: u32, key: &[u8], value: &[u8], _: &mut u64| {
            if flags & BUCKET_LEAF_FLAG != 0 {
                return Err(damaged_snapshot_error("there is a bucket in a bucket"));
            }
            visit(key, value)
        };

        // A bucket starts with its root page's id, or with 0 if its only leaf follows inline.
        match u64_at(bucket, 0)? {
            0 => {
                let page = bucket.get(BUCKET_HEADER_BYTES..).unwrap_or_default();
                visit_entries_of_leaf_page(page, page_budget, &mut visit_pair)
            }
            root => self.walk_tree(root, 0, page_budget, &mut visit_pair),
        }
    }

    /// Visits the leaf elements in the tree under the page `id`. `page_budget` limits the pages
    /// read, which stops cycles.
    fn walk_tree(
        &self,
        id: u64,
        depth: usize,
        page_budget: &mut u64,
        visit: LeafElementVisitor<'_>,
    ) -> Result<()> {
        if depth > MAX_TREE_DEPTH {
            return Err(damaged_snapshot_error("its tree is too deep"));
        }
        let page = self.read_page(id, page_budget)?;
        match u16_at(&page, PAGE_FLAGS_OFFSET)? {
            LEAF_PAGE_FLAG => visit_entries_of_leaf_page(&page, page_budget, visit),
            BRANCH_PAGE_FLAG => {
                for index in 0..usize::from(u16_at(&page, PAGE_ELEMENT_COUNT_OFFSET)?) {
                    let element = PAGE_HEADER_BYTES + index * PAGE_ELEMENT_BYTES;
                    let child = u64_at(&page, element + BRANCH_CHILD_OFFSET)?;
                    self.walk_tree(child, depth + 1, page_budget, visit)?;
                }
                Ok(())
            }
            _ => Err(damaged_snapshot_error("a page has no known type")),
        }
    }

    /// Reads the page `id` with its overflow pages, and subtracts their number from `page_budget`.
    fn read_page(&self, id: u64, page_budget: &mut u64) -> Result<Vec<u8>> {
        // Pages 0 and 1 are the meta pages, which belong to no tree.
        if !(2..self.page_count).contains(&id) {
            return Err(damaged_snapshot_error("it refers to a missing page"));
        }
        let start = id * self.page_size as u64;

        let read_error = || "cannot read the snapshot".to_owned();
        let mut header = [0; PAGE_HEADER_BYTES];
        self.file
            .read_exact_at(&mut header, start)
            .or_fail_with(read_error)?;

        let count = u64::from(u32_at(&header, PAGE_OVERFLOW_OFFSET)?) + 1;
        let stored_id = u64_at(&header, PAGE_ID_OFFSET)?;
        if stored_id != id || id + count > self.page_count || count > *page_budget {
            return Err(damaged_snapshot_error("a page has the wrong number"));
        }
        *page_budget -= count;

        let size = usize::try_from(count * self.page_size as u64)
            .map_err(|_| damaged_snapshot_error("a page is too large"))?;
        let mut page = vec![0; size];
        self.file
            .read_exact_at(&mut page, start)
            .or_fail_with(read_error)?;
        Ok(page)
    }
}

pub type KeyValueVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<()>;

/// A callback for each leaf element, which gets its flags, key and value, and the remaining page
/// budget.
type LeafElementVisitor<'a> = &'a mut dyn FnMut(u32, &[u8], &[u8], &mut u64) -> Result<()>;

fn visit_entries_of_leaf_page(
    page: &[u8],
    page_budget: &mut u64,
    visit: LeafElementVisitor<'_>,
) -> Result<()> {
    if u16_at(page, PAGE_FLAGS_OFFSET)? != LEAF_PAGE_FLAG {
        return Err(damaged_snapshot_error("a bucket is not a leaf"));
    }
    for index in 0..usize::from(u16_at(page, PAGE_ELEMENT_COUNT_OFFSET)?) {
        let element = PAGE_HEADER_BYTES + index * PAGE_ELEMENT_BYTES;
        let field = |offset| u32_at(page, element + offset).map(|number| number as usize);
        let start = element + field(LEAF_KEY_POSITION_OFFSET)?;
        let key_len = field(LEAF_KEY_LEN_OFFSET)?;
        let value_len = field(LEAF_VALUE_LEN_OFFSET)?;

        let pair = page.get(start..).and_then(|rest| {
            let (key, rest) = rest.split_at_checked(key_len)?;
            Some((key, rest.get(..value_len)?))
        });
        let (key, value) =
            pair.ok_or_else(|| damaged_snapshot_error("a key is outside its page"))?;
        visit(u32_at(page, element)?, key, value, page_budget)?;
    }
    Ok(())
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
    let sizes = match &first {
        Some(meta) => vec![meta.page_size],
        None => (MIN_PAGE_SIZE.ilog2()..=MAX_PAGE_SIZE.ilog2())
            .map(|bits| 1 << bits)
            .collect(),
    };

    let second = sizes.into_iter().find_map(|size| {
        let meta = read_meta_page(file, u64::from(size))?;
        (meta.page_size == size).then_some(meta)
    });
    first.into_iter().chain(second).collect()
}

/// Reads the meta page at the offset `start`. Returns `None` if it is unreadable or invalid.
fn read_meta_page(file: &File, start: u64) -> Option<MetaPage> {
    let mut page = [0; PAGE_HEADER_BYTES + META_CHECKSUM_OFFSET + 8];
    file.read_exact_at(&mut page, start).ok()?;
    let meta = page.get(PAGE_HEADER_BYTES..)?;
    let read_u32 = |offset| u32_at(meta, offset).ok();
    let read_u64 = |offset| u64_at(meta, offset).ok();

    let page_size = read_u32(META_PAGE_SIZE_OFFSET)?;
    let is_valid = read_u32(META_MAGIC_OFFSET)? == MAGIC
        && read_u32(META_VERSION_OFFSET)? == FORMAT_VERSION
        && read_u64(META_CHECKSUM_OFFSET)? == fnv1a(meta.get(..META_CHECKSUM_OFFSET)?)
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
