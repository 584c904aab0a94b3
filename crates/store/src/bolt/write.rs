//! Writes a database of pairs that come sorted: each page is written once, when it is full, so
//! that one page of each level is in memory.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use super::{
    BRANCH_PAGE_FLAG, BUCKET_HEADER_BYTES, BUCKET_LEAF_FLAG, FORMAT_VERSION, FREELIST_PAGE_FLAG,
    LEAF_PAGE_FLAG, MAGIC, META_PAGE_FLAG, PAGE_ELEMENT_BYTES, PAGE_HEADER_BYTES, fnv1a,
};

/// The size of a page: Linux's on most machines, which bbolt takes for a new file.
const PAGE_BYTES: usize = 4096;

/// The first page behind the two meta pages.
const FIRST_DATA_PAGE_ID: u64 = 2;

/// A larger bucket has pages of its own (bbolt: `Bucket.inlineable`).
const MAX_INLINE_BUCKET_BYTES: usize = PAGE_BYTES / 4;

#[derive(Debug)]
pub struct BoltWriter<'f> {
    pages: PageWriter<'f>,
    buckets: TreeLevel,
    /// The one that began last, and its name.
    open: Option<(Vec<u8>, TreeLevel)>,
}

impl<'f> BoltWriter<'f> {
    pub fn new(file: &'f File) -> Self {
        Self {
            pages: PageWriter {
                file,
                next: FIRST_DATA_PAGE_ID,
            },
            buckets: TreeLevel::default(),
            open: None,
        }
    }

    /// Begins a bucket, whose name must come after that of the last one.
    pub fn begin_bucket(&mut self, name: &[u8]) -> io::Result<()> {
        self.end_bucket()?;
        self.open = Some((name.to_vec(), TreeLevel::default()));
        Ok(())
    }

    /// Adds a pair to the bucket that began last. Its key must come after that of the last pair,
    /// and not be empty.
    pub fn append_pair(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let (_, pairs) = self.open.as_mut().ok_or(io::ErrorKind::InvalidInput)?;
        let pair = PageElement {
            key: key.to_vec(),
            body: ElementPayload::Value(0, value.to_vec()),
        };
        pairs.append_element(pair, &mut self.pages)
    }

    fn end_bucket(&mut self) -> io::Result<()> {
        let Some((name, pairs)) = self.open.take() else {
            return Ok(());
        };
        let mut value = vec![0; BUCKET_HEADER_BYTES];
        if pairs.above.is_none() && PAGE_HEADER_BYTES + pairs.size <= MAX_INLINE_BUCKET_BYTES {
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

    /// Writes what is left; returns the size of the database in bytes.
    pub fn finish(mut self) -> io::Result<u64> {
        self.end_bucket()?;
        let root = self.buckets.write_remaining_pages(&mut self.pages)?;
        // No page is free: the list of them is empty.
        let free = self.pages.next;
        self.pages
            .write(encode_page_header(free, FREELIST_PAGE_FLAG, 0, 0))?;
        let pages = self.pages.next;
        for id in 0..FIRST_DATA_PAGE_ID {
            let mut meta = [MAGIC, FORMAT_VERSION, PAGE_BYTES as u32, 0]
                .map(u32::to_le_bytes)
                .concat();
            // The root is a bucket, with its count of sequences; the transaction's number tells
            // which meta page is the newer one.
            let numbers = [root, 0, free, pages, id].map(u64::to_le_bytes);
            meta.extend(numbers.concat());
            meta.extend(fnv1a(&meta).to_le_bytes());
            let mut page = encode_page_header(id, META_PAGE_FLAG, 0, 0);
            page.extend(meta);
            page.resize(PAGE_BYTES, 0);
            self.pages
                .file
                .write_all_at(&page, id * PAGE_BYTES as u64)?;
        }
        Ok(pages * PAGE_BYTES as u64)
    }
}

#[derive(Debug)]
struct PageWriter<'f> {
    file: &'f File,
    next: u64,
}

impl PageWriter<'_> {
    /// Writes a page, with what overflows it; returns its number.
    fn write(&mut self, mut page: Vec<u8>) -> io::Result<u64> {
        let id = self.next;
        page.resize(page.len().next_multiple_of(PAGE_BYTES), 0);
        self.file.write_all_at(&page, id * PAGE_BYTES as u64)?;
        self.next += (page.len() / PAGE_BYTES) as u64;
        Ok(id)
    }

    /// Writes a page of a tree; returns the element that leads to it.
    fn write_elements(&mut self, elements: &[PageElement]) -> io::Result<PageElement> {
        let size = PAGE_HEADER_BYTES + elements.iter().map(PageElement::encoded_len).sum::<usize>();
        let page = encode_branch_or_leaf_page(self.next, size.div_ceil(PAGE_BYTES) - 1, elements)?;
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
    /// In a branch: the page whose first key this is.
    Child(u64),
    /// In a leaf: flags and value.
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

/// The last page of a level of a tree, which is not full yet, and the levels above it.
#[derive(Debug, Default)]
struct TreeLevel {
    elements: Vec<PageElement>,
    size: usize,
    above: Option<Box<TreeLevel>>,
}

impl TreeLevel {
    fn append_element(
        &mut self,
        element: PageElement,
        pages: &mut PageWriter<'_>,
    ) -> io::Result<()> {
        // bbolt takes no branch of one page but for the root: so the last one stays for the next
        // page, which may be the end.
        let kept = usize::from(matches!(element.body, ElementPayload::Child(_)));
        let full = PAGE_HEADER_BYTES + self.size + element.encoded_len() > PAGE_BYTES;
        if full && self.elements.len() > 2 * kept {
            let rest = self.elements.split_off(self.elements.len() - kept);
            let full = std::mem::replace(&mut self.elements, rest);
            self.size = self.elements.iter().map(PageElement::encoded_len).sum();
            let page = pages.write_elements(&full)?;
            self.above
                .get_or_insert_default()
                .append_element(page, pages)?;
        }
        self.size += element.encoded_len();
        self.elements.push(element);
        Ok(())
    }

    /// Writes what is left; returns the page of the root.
    fn write_remaining_pages(self, pages: &mut PageWriter<'_>) -> io::Result<u64> {
        let id = pages.next;
        let last = pages.write_elements(&self.elements)?;
        let Some(mut above) = self.above else {
            return Ok(id);
        };
        above.append_element(last, pages)?;
        above.write_remaining_pages(pages)
    }
}

/// The start of a page.
fn encode_page_header(id: u64, kind: u16, count: u16, overflow: u32) -> Vec<u8> {
    let mut out = id.to_le_bytes().to_vec();
    out.extend(kind.to_le_bytes());
    out.extend(count.to_le_bytes());
    out.extend(overflow.to_le_bytes());
    out
}

/// A page of a tree: its elements, then their keys and values.
fn encode_branch_or_leaf_page(
    id: u64,
    overflow: usize,
    elements: &[PageElement],
) -> io::Result<Vec<u8>> {
    let too_large = |_| io::Error::from(io::ErrorKind::FileTooLarge);
    let number = |number| u32::try_from(number).map_err(too_large);
    let kind = match elements.first().map(|element| &element.body) {
        Some(ElementPayload::Child(_)) => BRANCH_PAGE_FLAG,
        _ => LEAF_PAGE_FLAG,
    };
    let count = u16::try_from(elements.len()).map_err(too_large)?;
    let mut out = encode_page_header(id, kind, count, number(overflow)?);
    // From the element itself to its key.
    let mut place = elements.len() * PAGE_ELEMENT_BYTES;
    for element in elements {
        let at = number(place)?;
        let key = number(element.key.len())?;
        match &element.body {
            ElementPayload::Child(id) => {
                out.extend([at, key].map(u32::to_le_bytes).concat());
                out.extend(id.to_le_bytes());
            }
            ElementPayload::Value(flags, value) => {
                let numbers = [*flags, at, key, number(value.len())?];
                out.extend(numbers.map(u32::to_le_bytes).concat());
            }
        }
        place = place + element.encoded_len() - 2 * PAGE_ELEMENT_BYTES;
    }
    for element in elements {
        out.extend(&element.key);
        out.extend(element.value());
    }
    Ok(out)
}
