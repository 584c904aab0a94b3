//! Writes a bbolt database, the format of etcd's snapshots, for `netpipe kv snapshot save`.
//!
//! The caller supplies the pairs in sorted order, so each tree is built from the bottom up, without
//! ever changing a page. Only one page per tree level is in memory, however large the database is.
//! The two meta pages are written last. The module `read` describes the layout.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use super::{
    BRANCH_PAGE_FLAG, BUCKET_HEADER_BYTES, BUCKET_LEAF_FLAG, FORMAT_VERSION, FREELIST_PAGE_FLAG,
    LEAF_PAGE_FLAG, MAGIC, META_PAGE_FLAG, PAGE_ELEMENT_BYTES, PAGE_HEADER_BYTES, fnv1a,
};

/// The page size: Linux's usual page size, which bbolt also uses for new files.
const PAGE_BYTES: usize = 4096;

/// The id of the first page after the two meta pages.
const FIRST_DATA_PAGE_ID: u64 = 2;

/// The maximum size of a bucket that is stored inline; a larger bucket gets separate pages (bbolt:
/// `Bucket.inlineable`).
const MAX_INLINE_BUCKET_BYTES: usize = PAGE_BYTES / 4;

/// The minimum number of children of a branch page. bbolt relies on it when it rebalances a tree.
const MIN_BRANCH_CHILDREN: usize = 2;

/// The flags of a leaf element that is not a bucket.
const PAIR_LEAF_FLAGS: u32 = 0;

#[derive(Debug)]
pub struct BoltWriter<'f> {
    pages: PageWriter<'f>,
    /// The root tree, with one element for each finished bucket.
    buckets: TreeLevel,
    /// The name and contents of the bucket being written.
    current_bucket: Option<(Vec<u8>, TreeLevel)>,
}

impl<'f> BoltWriter<'f> {
    pub fn new(file: &'f File) -> Self {
        Self {
            pages: PageWriter { file, next_id: FIRST_DATA_PAGE_ID },
            buckets: TreeLevel::default(),
            current_bucket: None,
        }
    }

    /// Starts a bucket. Bucket names must be in ascending order.
    pub fn begin_bucket(&mut self, name: &[u8]) -> io::Result<()> {
        self.end_bucket()?;
        self.current_bucket = Some((name.to_vec(), TreeLevel::default()));
        Ok(())
    }

    /// Adds a pair to the current bucket. Keys must be non-empty and in ascending order.
    pub fn append_pair(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let (_, bucket_tree) = self.current_bucket.as_mut().ok_or(io::ErrorKind::InvalidInput)?;
        let pair = PageElement {
            key: key.to_vec(),
            body: ElementPayload::Value(PAIR_LEAF_FLAGS, value.to_vec()),
        };
        bucket_tree.append_element(pair, &mut self.pages)
    }

    fn end_bucket(&mut self) -> io::Result<()> {
        let Some((name, bucket_tree)) = self.current_bucket.take() else {
            return Ok(());
        };

        let fits_inline = bucket_tree.parent.is_none()
            && PAGE_HEADER_BYTES + bucket_tree.size <= MAX_INLINE_BUCKET_BYTES;
        let value = if fits_inline {
            encode_inline_bucket(&bucket_tree.elements)?
        } else {
            encode_bucket_header(bucket_tree.write_remaining_pages(&mut self.pages)?)
        };

        let bucket =
            PageElement { key: name, body: ElementPayload::Value(BUCKET_LEAF_FLAG, value) };
        self.buckets.append_element(bucket, &mut self.pages)
    }

    /// Writes the remaining pages and the meta pages, and returns the database's size in bytes.
    pub fn finish(mut self) -> io::Result<u64> {
        self.end_bucket()?;
        let root = self.buckets.write_remaining_pages(&mut self.pages)?;

        // Write an empty freelist, because no page is free.
        let freelist_page = self.pages.next_id;
        self.pages.write(encode_header_without_elements(freelist_page, FREELIST_PAGE_FLAG))?;

        let page_count = self.pages.next_id;
        for id in 0..FIRST_DATA_PAGE_ID {
            let page = encode_meta_page(id, root, freelist_page, page_count);
            self.pages.file.write_all_at(&page, id * PAGE_BYTES as u64)?;
        }
        Ok(page_count * PAGE_BYTES as u64)
    }
}

/// Appends pages to the file. A page's ID is its position in the file, counted in pages.
#[derive(Debug)]
struct PageWriter<'f> {
    file: &'f File,
    next_id: u64,
}

impl PageWriter<'_> {
    /// Writes a page with its overflow pages, and returns its id.
    fn write(&mut self, mut page: Vec<u8>) -> io::Result<u64> {
        let id = self.next_id;
        page.resize(page.len().next_multiple_of(PAGE_BYTES), 0);
        self.file.write_all_at(&page, id * PAGE_BYTES as u64)?;
        self.next_id += (page.len() / PAGE_BYTES) as u64;
        Ok(id)
    }

    /// Writes a branch or leaf page, and returns the branch element that points to it.
    fn write_elements(&mut self, elements: &[PageElement]) -> io::Result<PageElement> {
        let size = PAGE_HEADER_BYTES + elements.iter().map(PageElement::encoded_len).sum::<usize>();
        let overflow_pages = size.div_ceil(PAGE_BYTES) - 1;
        let page = encode_branch_or_leaf_page(self.next_id, overflow_pages, elements)?;
        let first = elements.first().ok_or(io::ErrorKind::InvalidInput)?;
        Ok(PageElement { key: first.key.clone(), body: ElementPayload::Child(self.write(page)?) })
    }
}

#[derive(Debug)]
struct PageElement {
    key: Vec<u8>,
    body: ElementPayload,
}

#[derive(Debug)]
enum ElementPayload {
    /// In a branch: the id of the child page, whose first key is the element's key.
    Child(u64),
    /// In a leaf: the element's flags and its value.
    Value(u32, Vec<u8>),
}

impl PageElement {
    fn value(&self) -> &[u8] {
        match &self.body {
            ElementPayload::Child(_) => &[],
            ElementPayload::Value(_, value) => value,
        }
    }

    fn encoded_len(&self) -> usize {
        PAGE_ELEMENT_BYTES + self.key.len() + self.value().len()
    }
}

/// The unfinished last page of one tree level, and the levels above it.
#[derive(Debug, Default)]
struct TreeLevel {
    elements: Vec<PageElement>,
    /// The encoded size of `elements`, in bytes.
    size: usize,
    /// The level above, which comes into being when this level writes its first page.
    parent: Option<Box<TreeLevel>>,
}

impl TreeLevel {
    /// Adds an element. If it does not fit, first writes the current page and links it into the
    /// parent level.
    fn append_element(
        &mut self,
        element: PageElement,
        pages: &mut PageWriter<'_>,
    ) -> io::Result<()> {
        let is_full = PAGE_HEADER_BYTES + self.size + element.encoded_len() > PAGE_BYTES;
        if is_full && let Some(element_count) = self.count_elements_to_write(&element) {
            self.write_page(element_count, pages)?;
        }

        self.size += element.encoded_len();
        self.elements.push(element);
        Ok(())
    }

    /// Returns how many elements go on the current page, which has no room for `next`. Returns
    /// `None` if they are too few for a page; the page then grows with overflow pages.
    fn count_elements_to_write(&self, next: &PageElement) -> Option<usize> {
        let count = self.elements.len();
        match next.body {
            ElementPayload::Value(..) => (count > 0).then_some(count),
            // Keep the last child back, so that the next page also has two children.
            ElementPayload::Child(_) => (count > MIN_BRANCH_CHILDREN).then(|| count - 1),
        }
    }

    fn write_page(&mut self, element_count: usize, pages: &mut PageWriter<'_>) -> io::Result<()> {
        let page_elements: Vec<_> = self.elements.drain(..element_count).collect();
        self.size = self.elements.iter().map(PageElement::encoded_len).sum();

        let branch_element = pages.write_elements(&page_elements)?;
        self.parent.get_or_insert_default().append_element(branch_element, pages)
    }

    /// Writes the unfinished pages of this level and all above it, and returns the root page's id.
    fn write_remaining_pages(self, pages: &mut PageWriter<'_>) -> io::Result<u64> {
        let id = pages.next_id;
        let branch_element = pages.write_elements(&self.elements)?;
        // The top level has a single page, which is the root.
        let Some(mut parent) = self.parent else {
            return Ok(id);
        };
        parent.append_element(branch_element, pages)?;
        parent.write_remaining_pages(pages)
    }
}

/// Encodes the value of a bucket whose tree starts at `root_page`. Its sequence number is 0.
fn encode_bucket_header(root_page: u64) -> Vec<u8> {
    let mut header = root_page.to_le_bytes().to_vec();
    header.resize(BUCKET_HEADER_BYTES, 0);
    header
}

/// Encodes the value of an inline bucket: a bucket header, followed by the bucket's only leaf page.
fn encode_inline_bucket(elements: &[PageElement]) -> io::Result<Vec<u8>> {
    // The root page 0 marks a bucket as inline. The inline leaf is no page of the file, so its ID
    // is 0 too.
    let no_page = 0;
    let overflow_pages = 0;
    let mut value = encode_bucket_header(no_page);
    value.extend(encode_branch_or_leaf_page(no_page, overflow_pages, elements)?);
    Ok(value)
}

/// Encodes the meta page `id`, with `id` also as its transaction id.
fn encode_meta_page(id: u64, root: u64, freelist_page: u64, page_count: u64) -> Vec<u8> {
    // The fields follow bbolt's `Meta`: four 32-bit values, five 64-bit values, and a checksum of
    // them all.
    let flags = 0;
    let mut meta = [MAGIC, FORMAT_VERSION, PAGE_BYTES as u32, flags].map(u32::to_le_bytes).concat();
    let root_sequence = 0;
    let fields = [root, root_sequence, freelist_page, page_count, id].map(u64::to_le_bytes);
    meta.extend(fields.concat());
    meta.extend(fnv1a(&meta).to_le_bytes());

    let mut page = encode_header_without_elements(id, META_PAGE_FLAG);
    page.extend(meta);
    page.resize(PAGE_BYTES, 0);
    page
}

fn encode_header_without_elements(id: u64, kind: u16) -> Vec<u8> {
    let element_count = 0;
    let overflow_pages = 0;
    encode_page_header(id, kind, element_count, overflow_pages)
}

fn encode_page_header(id: u64, kind: u16, count: u16, overflow: u32) -> Vec<u8> {
    let mut out = id.to_le_bytes().to_vec();
    out.extend(kind.to_le_bytes());
    out.extend(count.to_le_bytes());
    out.extend(overflow.to_le_bytes());
    out
}

/// Encodes a branch or leaf page: the header, the elements, and then their keys and values.
fn encode_branch_or_leaf_page(
    id: u64,
    overflow: usize,
    elements: &[PageElement],
) -> io::Result<Vec<u8>> {
    let too_large = |_| io::Error::from(io::ErrorKind::FileTooLarge);
    let to_u32 = |value| u32::try_from(value).map_err(too_large);
    // All elements of a page are of one kind, so the first tells whether the page is a branch or a
    // leaf.
    let kind = match elements.first().map(|element| &element.body) {
        Some(ElementPayload::Child(_)) => BRANCH_PAGE_FLAG,
        _ => LEAF_PAGE_FLAG,
    };
    let count = u16::try_from(elements.len()).map_err(too_large)?;
    let mut out = encode_page_header(id, kind, count, to_u32(overflow)?);

    let mut key_start = PAGE_HEADER_BYTES + elements.len() * PAGE_ELEMENT_BYTES;
    for element in elements {
        // Each element stores the distance from itself to its key.
        let element_start = out.len();
        let position = to_u32(key_start - element_start)?;
        let key_len = to_u32(element.key.len())?;
        match &element.body {
            ElementPayload::Child(child_id) => {
                out.extend([position, key_len].map(u32::to_le_bytes).concat());
                out.extend(child_id.to_le_bytes());
            }
            ElementPayload::Value(flags, value) => {
                let fields = [*flags, position, key_len, to_u32(value.len())?];
                out.extend(fields.map(u32::to_le_bytes).concat());
            }
        }
        key_start += element.key.len() + element.value().len();
    }

    for element in elements {
        out.extend(&element.key);
        out.extend(element.value());
    }
    Ok(out)
}
