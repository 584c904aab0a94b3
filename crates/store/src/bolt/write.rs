//! Writes a bbolt database from sorted pairs. Each page is written once, when it is full, so only
//! one page per tree level is in memory.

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
            pages: PageWriter {
                file,
                next_id: FIRST_DATA_PAGE_ID,
            },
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
        let (_, pairs) = self
            .current_bucket
            .as_mut()
            .ok_or(io::ErrorKind::InvalidInput)?;
        let pair = PageElement {
            key: key.to_vec(),
            body: ElementPayload::Value(0, value.to_vec()),
        };
        pairs.append_element(pair, &mut self.pages)
    }

    /// Finishes the current bucket, if any, and adds it to the root tree.
    fn end_bucket(&mut self) -> io::Result<()> {
        let Some((name, pairs)) = self.current_bucket.take() else {
            return Ok(());
        };

        let mut value = vec![0; BUCKET_HEADER_BYTES];
        let fits_inline =
            pairs.parent.is_none() && PAGE_HEADER_BYTES + pairs.size <= MAX_INLINE_BUCKET_BYTES;
        if fits_inline {
            // An inline leaf has the page id 0, and no overflow pages.
            value.extend(encode_branch_or_leaf_page(0, 0, &pairs.elements)?);
        } else {
            let root = pairs.write_remaining_pages(&mut self.pages)?;
            value[..8].copy_from_slice(&root.to_le_bytes());
        }

        let bucket = PageElement {
            key: name,
            body: ElementPayload::Value(BUCKET_LEAF_FLAG, value),
        };
        self.buckets.append_element(bucket, &mut self.pages)
    }

    /// Writes the remaining pages and the meta pages, and returns the database's size in bytes.
    pub fn finish(mut self) -> io::Result<u64> {
        self.end_bucket()?;
        let root = self.buckets.write_remaining_pages(&mut self.pages)?;

        // Write an empty freelist, because no page is free.
        let freelist_page = self.pages.next_id;
        self.pages
            .write(encode_page_header(freelist_page, FREELIST_PAGE_FLAG, 0, 0))?;

        let page_count = self.pages.next_id;
        for id in 0..FIRST_DATA_PAGE_ID {
            let page = encode_meta_page(id, root, freelist_page, page_count);
            self.pages
                .file
                .write_all_at(&page, id * PAGE_BYTES as u64)?;
        }
        Ok(page_count * PAGE_BYTES as u64)
    }
}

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
        let page =
            encode_branch_or_leaf_page(self.next_id, size.div_ceil(PAGE_BYTES) - 1, elements)?;
        let first = elements.first().ok_or(io::ErrorKind::InvalidInput)?;
        Ok(PageElement {
            key: first.key.clone(),
            body: ElementPayload::Child(self.write(page)?),
        })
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
        // When a branch page is full, move its last element to the next page, so that the next page
        // has at least two children. bbolt rejects a non-root branch page with a single child.
        let carried_over = usize::from(matches!(element.body, ElementPayload::Child(_)));
        let is_full = PAGE_HEADER_BYTES + self.size + element.encoded_len() > PAGE_BYTES;
        if is_full && self.elements.len() > 2 * carried_over {
            let carried_elements = self.elements.split_off(self.elements.len() - carried_over);
            let full_page_elements = std::mem::replace(&mut self.elements, carried_elements);
            self.size = self.elements.iter().map(PageElement::encoded_len).sum();
            let page = pages.write_elements(&full_page_elements)?;
            self.parent
                .get_or_insert_default()
                .append_element(page, pages)?;
        }

        self.size += element.encoded_len();
        self.elements.push(element);
        Ok(())
    }

    /// Writes the unfinished pages of this level and all above it, and returns the root page's id.
    fn write_remaining_pages(self, pages: &mut PageWriter<'_>) -> io::Result<u64> {
        let id = pages.next_id;
        let branch_element = pages.write_elements(&self.elements)?;
        let Some(mut parent) = self.parent else {
            return Ok(id);
        };
        parent.append_element(branch_element, pages)?;
        parent.write_remaining_pages(pages)
    }
}

/// Encodes the meta page `id`, with `id` also as its transaction id.
fn encode_meta_page(id: u64, root: u64, freelist_page: u64, page_count: u64) -> Vec<u8> {
    let flags = 0;
    let mut meta = [MAGIC, FORMAT_VERSION, PAGE_BYTES as u32, flags]
        .map(u32::to_le_bytes)
        .concat();
    let root_sequence = 0;
    let fields = [root, root_sequence, freelist_page, page_count, id].map(u64::to_le_bytes);
    meta.extend(fields.concat());
    meta.extend(fnv1a(&meta).to_le_bytes());

    let mut page = encode_page_header(id, META_PAGE_FLAG, 0, 0);
    page.extend(meta);
    page.resize(PAGE_BYTES, 0);
    page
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
    let number = |value| u32::try_from(value).map_err(too_large);
    let kind = match elements.first().map(|element| &element.body) {
        Some(ElementPayload::Child(_)) => BRANCH_PAGE_FLAG,
        _ => LEAF_PAGE_FLAG,
    };
    let count = u16::try_from(elements.len()).map_err(too_large)?;
    let mut out = encode_page_header(id, kind, count, number(overflow)?);

    // Each element stores the distance from itself to its key.
    let mut key_offset = elements.len() * PAGE_ELEMENT_BYTES;
    for element in elements {
        let position = number(key_offset)?;
        let key_len = number(element.key.len())?;
        match &element.body {
            ElementPayload::Child(id) => {
                out.extend([position, key_len].map(u32::to_le_bytes).concat());
                out.extend(id.to_le_bytes());
            }
            ElementPayload::Value(flags, value) => {
                let fields = [*flags, position, key_len, number(value.len())?];
                out.extend(fields.map(u32::to_le_bytes).concat());
            }
        }

        // Key offsets are relative to their element. The next key starts after this key and value,
        // but the next element is also one element further on.
        key_offset += element.key.len() + element.value().len();
        key_offset -= PAGE_ELEMENT_BYTES;
    }

    for element in elements {
        out.extend(&element.key);
        out.extend(element.value());
    }
    Ok(out)
}
