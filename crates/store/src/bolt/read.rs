//! Reads a database. The file is another's: every offset is checked, and no page is read twice.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::{
    BRANCH_PAGE_FLAG, BUCKET_HEADER_BYTES, BUCKET_LEAF_FLAG, FORMAT_VERSION, LEAF_PAGE_FLAG, MAGIC,
    META_CHECKSUM_OFFSET, PAGE_ELEMENT_BYTES, PAGE_HEADER_BYTES, fnv1a,
};
use netpipe_base::{Error, Result, ResultExt as _};

/// Deeper than any tree of pages can be that one disk holds.
const MAX_TREE_DEPTH: usize = 48;

#[derive(Debug)]
pub struct BoltReader {
    file: File,
    page_size: usize,
    root: u64,
    pages: u64,
}

/// The rows that [`BoltReader::for_each_row`] finds, in the order of the keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BucketNameOrKeyValue<'a> {
    Bucket(&'a [u8]),
    /// A key of the bucket that began last, and its value.
    Pair(&'a [u8], &'a [u8]),
}

impl BoltReader {
    /// Opens a file, and reads which of its states is the newest.
    pub fn open(path: &Path) -> Result<Self> {
        let shown = path.display();
        let cannot = || format!("cannot read `{shown}`");
        let file = File::open(path).or_fail_with(cannot)?;
        let size = file.metadata().or_fail_with(cannot)?.len();
        let newest = read_valid_meta_pages(&file)
            .into_iter()
            .max_by_key(|meta| meta.transaction);
        let meta = newest.ok_or_else(|| {
            Error::failed(format!("`{shown}` is not an etcd snapshot"))
                .with_hint("`netpipe kv snapshot save` writes one")
        })?;
        let page_size = meta.page_size as usize;
        match meta.pages.checked_mul(page_size as u64) {
            Some(least) if least <= size => Ok(Self {
                file,
                page_size,
                root: meta.root,
                pages: meta.pages,
            }),
            _ => Err(Error::failed(format!("`{shown}` is cut off"))),
        }
    }

    pub fn size_bytes(&self) -> u64 {
        self.pages * self.page_size as u64
    }

    pub fn for_each_row(
        &self,
        visit: &mut dyn FnMut(BucketNameOrKeyValue<'_>) -> Result<()>,
    ) -> Result<()> {
        self.for_each_bucket(&mut |_, name, value, left| {
            visit(BucketNameOrKeyValue::Bucket(name))?;
            self.for_each_pair(value, left, &mut |key, value| {
                visit(BucketNameOrKeyValue::Pair(key, value))
            })
        })
    }

    /// Hands on every key of one bucket, and its value; none if there is no such bucket.
    pub fn for_each_in_bucket(&self, wanted: &[u8], visit: KeyValueVisitor<'_>) -> Result<()> {
        self.for_each_bucket(&mut |_, name, value, left| {
            if name == wanted {
                self.for_each_pair(value, left, visit)
            } else {
                Ok(())
            }
        })
    }

    fn for_each_bucket(&self, visit: LeafElementVisitor<'_>) -> Result<()> {
        let mut left = self.pages;
        let mut check =
            |flags, name: &[u8], value: &[u8], left: &mut u64| match flags & BUCKET_LEAF_FLAG {
                0 => Err(damaged_snapshot_error("a key is outside all buckets")),
                _ => visit(flags, name, value, left),
            };
        self.walk_tree(self.root, 0, &mut left, &mut check)
    }

    /// Goes through a bucket, which is the value of its name.
    fn for_each_pair(
        &self,
        bucket: &[u8],
        left: &mut u64,
        visit: KeyValueVisitor<'_>,
    ) -> Result<()> {
        let mut inner =
            |flags, key: &[u8], value: &[u8], _: &mut u64| match flags & BUCKET_LEAF_FLAG {
                0 => visit(key, value),
                _ => Err(damaged_snapshot_error("there is a bucket in a bucket")),
            };
        match u64_at(bucket, 0)? {
            0 => {
                let page = bucket.get(BUCKET_HEADER_BYTES..).unwrap_or_default();
                visit_entries_of_leaf_page(page, left, &mut inner)
            }
            root => self.walk_tree(root, 0, left, &mut inner),
        }
    }

    /// Walks through the tree below a page; `left` is how many pages may still be read.
    fn walk_tree(
        &self,
        id: u64,
        depth: usize,
        left: &mut u64,
        visit: LeafElementVisitor<'_>,
    ) -> Result<()> {
        if depth > MAX_TREE_DEPTH {
            return Err(damaged_snapshot_error("its tree is too deep"));
        }
        let page = self.read_page(id, left)?;
        match u16_at(&page, 8)? {
            LEAF_PAGE_FLAG => visit_entries_of_leaf_page(&page, left, visit),
            BRANCH_PAGE_FLAG => (0..u16_at(&page, 10)?.into()).try_for_each(|index| {
                let element = PAGE_HEADER_BYTES + index * PAGE_ELEMENT_BYTES;
                self.walk_tree(u64_at(&page, element + 8)?, depth + 1, left, visit)
            }),
            _ => Err(damaged_snapshot_error("a page has no known type")),
        }
    }

    fn read_page(&self, id: u64, left: &mut u64) -> Result<Vec<u8>> {
        let mut head = [0; PAGE_HEADER_BYTES];
        let begin = match id {
            2.. if id < self.pages => id * self.page_size as u64,
            _ => return Err(damaged_snapshot_error("it refers to a missing page")),
        };
        let cannot = || "cannot read the snapshot".to_owned();
        self.file
            .read_exact_at(&mut head, begin)
            .or_fail_with(cannot)?;
        let count = u64::from(u32_at(&head, 12)?) + 1;
        if u64_at(&head, 0)? != id || id + count > self.pages || count > *left {
            return Err(damaged_snapshot_error("a page has the wrong number"));
        }
        *left -= count;
        let size = usize::try_from(count * self.page_size as u64)
            .map_err(|_| damaged_snapshot_error("a page is too large"))?;
        let mut page = vec![0; size];
        self.file
            .read_exact_at(&mut page, begin)
            .or_fail_with(cannot)?;
        Ok(page)
    }
}

pub type KeyValueVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<()>;

/// Told of each element of a leaf: its flags, its key, its value, and the pages left to read.
type LeafElementVisitor<'a> = &'a mut dyn FnMut(u32, &[u8], &[u8], &mut u64) -> Result<()>;

fn visit_entries_of_leaf_page(
    page: &[u8],
    left: &mut u64,
    visit: LeafElementVisitor<'_>,
) -> Result<()> {
    if u16_at(page, 8)? != LEAF_PAGE_FLAG {
        return Err(damaged_snapshot_error("a bucket is not a leaf"));
    }
    for index in 0..usize::from(u16_at(page, 10)?) {
        let element = PAGE_HEADER_BYTES + index * PAGE_ELEMENT_BYTES;
        let at = |offset| u32_at(page, element + offset).map(|number| number as usize);
        let begin = element + at(4)?;
        let key = at(8)?;
        let value = at(12)?;
        let pair = begin
            .checked_add(key)
            .and_then(|middle| Some((middle, middle.checked_add(value)?)))
            .and_then(|(middle, end)| Some((page.get(begin..middle)?, page.get(middle..end)?)));
        let (key, value) =
            pair.ok_or_else(|| damaged_snapshot_error("a key is outside its page"))?;
        visit(u32_at(page, element)?, key, value, left)?;
    }
    Ok(())
}

struct MetaPage {
    page_size: u32,
    root: u64,
    pages: u64,
    transaction: u64,
}

/// The valid meta pages. The second is one page behind the first, and the page's size is known
/// from the first alone; if that is torn, the sizes that there are get tried.
fn read_valid_meta_pages(file: &File) -> Vec<MetaPage> {
    let first = read_meta_page(file, 0);
    let sizes = match &first {
        Some(meta) => vec![meta.page_size],
        None => (9..=16).map(|bits| 1 << bits).collect(),
    };
    let second = sizes.into_iter().find_map(|size| {
        let found = read_meta_page(file, u64::from(size))?;
        (found.page_size == size).then_some(found)
    });
    first.into_iter().chain(second).collect()
}

fn read_meta_page(file: &File, begin: u64) -> Option<MetaPage> {
    let mut page = [0; PAGE_HEADER_BYTES + META_CHECKSUM_OFFSET + 8];
    file.read_exact_at(&mut page, begin).ok()?;
    let meta = page.get(PAGE_HEADER_BYTES..)?;
    let number = |at| u32_at(meta, at).ok();
    let long = |at| u64_at(meta, at).ok();
    let page_size = number(8)?;
    let good = number(0)? == MAGIC
        && number(4)? == FORMAT_VERSION
        && long(META_CHECKSUM_OFFSET)? == fnv1a(meta.get(..META_CHECKSUM_OFFSET)?)
        && page_size.is_power_of_two()
        && (512..=65_536).contains(&page_size);
    let meta = MetaPage {
        page_size,
        root: long(16)?,
        pages: long(40)?,
        transaction: long(48)?,
    };
    good.then_some(meta)
}

fn damaged_snapshot_error(why: &str) -> Error {
    Error::failed(format!("the snapshot is damaged: {why}"))
}

fn byte_array_at<const N: usize>(bytes: &[u8], at: usize) -> Result<[u8; N]> {
    let found = bytes.get(at..).and_then(|rest| rest.first_chunk());
    found
        .copied()
        .ok_or_else(|| damaged_snapshot_error("a page is cut off"))
}

fn u16_at(bytes: &[u8], at: usize) -> Result<u16> {
    byte_array_at(bytes, at).map(u16::from_le_bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> Result<u32> {
    byte_array_at(bytes, at).map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], at: usize) -> Result<u64> {
    byte_array_at(bytes, at).map(u64::from_le_bytes)
}
