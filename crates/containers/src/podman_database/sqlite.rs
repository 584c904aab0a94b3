//! Reads the rows of a SQLite database directly from the file's pages, without an SQL library.
//!
//! netpipe uses this to find a container's JSON document in Podman's database. The caller searches
//! the rows as text, so tables and columns need not be told apart. The file is an array of equally
//! sized pages. Each *leaf* page of a table holds rows, one in each *cell*, and a long row
//! continues in a chain of *overflow* pages. The reader visits the leaf pages and joins each row's
//! pieces. A row that cannot be parsed is skipped.
//!
//! Source: "Database File Format" at sqlite.org, sections 1.3, 1.6, 1.7 and 2.1.

use std::ops::Range;

/// The type byte of a table leaf page, which is the kind of page that holds rows.
const TABLE_LEAF_PAGE_TYPE: u8 = 13;

// Fields of the database header.
const PAGE_SIZE_FIELD: Range<usize> = 16..18;
const RESERVED_BYTES_OFFSET: usize = 20;

// The layout of a leaf page: a header, and then a two-byte offset for each cell.
const CELL_COUNT_FIELD: Range<usize> = 3..5;
const LEAF_HEADER_BYTES: usize = 8;

/// The size of a page number, with which an overflow page starts.
const PAGE_NUMBER_BYTES: usize = 4;

/// The maximum size of a row. Larger rows are skipped.
const MAX_ROW_BYTES: usize = 4 << 20;

pub(super) struct SqliteReader<'d> {
    pages: Vec<&'d [u8]>,
}

impl<'d> SqliteReader<'d> {
    /// Splits a database file into pages. Returns `None` if the header is cut short, or gives a
    /// page size below 1,024 bytes.
    pub fn new(bytes: &'d [u8]) -> Option<Self> {
        let page_size = match read_big_endian(bytes.get(PAGE_SIZE_FIELD)?) {
            // The value 1 means 65,536, which does not fit into the field.
            1 => 1 << 16,
            page_size @ 1024.. => page_size,
            _ => return None,
        };

        let usable_size = page_size - usize::from(*bytes.get(RESERVED_BYTES_OFFSET)?);
        let pages = bytes.chunks_exact(page_size).map(|page| &page[..usable_size]);
        Some(Self { pages: pages.collect() })
    }

    /// Iterates over the rows in the table leaf pages, starting at the last page. The first page,
    /// which has the schema, starts with the file's header instead of a type byte, and so is
    /// skipped.
    pub fn rows(&self) -> impl Iterator<Item = Vec<u8>> {
        self.pages
            .iter()
            .rev()
            .copied()
            .filter(|page| page.first() == Some(&TABLE_LEAF_PAGE_TYPE))
            .flat_map(cells_of_leaf_page)
            .filter_map(|cell| self.read_row(cell))
    }

    /// Returns the concatenated column values of the row in `cell`.
    ///
    /// A cell has the payload's length, the row id, the first part of the payload, and the number of
    /// an overflow page if there is more. The payload is a header, which starts with its own length,
    /// and then the values.
    fn read_row(&self, cell: &[u8]) -> Option<Vec<u8>> {
        let (length, after_length) = read_varint(cell)?;
        if length > MAX_ROW_BYTES {
            return None;
        }
        let (_row_id, payload) = read_varint(after_length)?;
        let (local_payload, overflow_link) =
            payload.split_at_checked(self.payload_bytes_in_leaf(length)?)?;

        let (header_bytes, _) = read_varint(local_payload)?;
        let mut values = local_payload.get(header_bytes..)?.to_vec();
        self.append_overflow_page_bytes(&mut values, length - header_bytes, overflow_link)?;
        Some(values)
    }

    /// Follows a chain of overflow pages until `values` has `total_bytes`. `link` starts with the
    /// number of the first page, and each page with the number of the next.
    fn append_overflow_page_bytes(
        &self,
        values: &mut Vec<u8>,
        total_bytes: usize,
        link: &[u8],
    ) -> Option<()> {
        let mut link = link;
        while values.len() < total_bytes {
            let page_number = read_big_endian(link.get(..PAGE_NUMBER_BYTES)?);
            let page = *self.pages.get(page_number.checked_sub(1)?)?;
            values.extend(&page[PAGE_NUMBER_BYTES..]);
            link = page;
        }
        values.truncate(total_bytes);
        Some(())
    }

    /// Returns how many bytes of a row of this `length` are stored in its leaf page. The formulas
    /// are M, X and K of section 1.6. SQLite fills whole overflow pages, and keeps the remainder in
    /// the leaf if it fits.
    fn payload_bytes_in_leaf(&self, length: usize) -> Option<usize> {
        let usable = self.pages.first()?.len();
        let min_local = (usable - 12) * 32 / 255 - 23;
        let max_local = usable - 35;
        if length <= max_local {
            return Some(length);
        }

        let fitting = min_local + (length - min_local) % (usable - PAGE_NUMBER_BYTES);
        Some(if fitting <= max_local { fitting } else { min_local })
    }
}

/// Returns the bytes of `page` from the start of each cell on.
fn cells_of_leaf_page(page: &[u8]) -> impl Iterator<Item = &[u8]> {
    let cell_count = read_big_endian(&page[CELL_COUNT_FIELD]);
    let (pairs, _) = page[LEAF_HEADER_BYTES..].as_chunks::<2>();
    let cell_offsets = pairs.iter().take(cell_count);
    cell_offsets.filter_map(|offset| page.get(read_big_endian(offset)..))
}

fn read_big_endian(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |value, byte| value << 8 | usize::from(*byte))
}

/// Parses a SQLite varint, and returns it with the remaining bytes. Only varints of up to four
/// bytes are supported, which suffices for the lengths and row ids here.
fn read_varint(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let last = bytes.iter().take(4).position(|byte| *byte < 0x80)?;
    let (digits, rest) = bytes.split_at(last + 1);
    let digits = digits.iter().map(|byte| usize::from(byte & 0x7f));
    Some((digits.fold(0, |value, digit| value << 7 | digit), rest))
}

#[cfg(test)]
mod tests {
    use super::{SqliteReader, TABLE_LEAF_PAGE_TYPE};

    /// Builds a database of three 1,024-byte pages: the header, a leaf with the first 180 bytes of
    /// a row, and an overflow page with the other 1,020.
    fn sample_database() -> Vec<u8> {
        let json = r#""id":"abc","dnsServer":["10.1.0.53"]}"#;
        // A header of two bytes, `abc`, and JSON that is padded to give a payload of 1,200 bytes.
        let row = format!("\x02\x00abc{{{json:>1194}");
        let mut bytes = vec![0; 3 * 1024];
        // The high byte of the page size.
        bytes[16] = 4;
        // The leaf has one cell, at its offset 10.
        bytes[1024..1034].copy_from_slice(&[TABLE_LEAF_PAGE_TYPE, 0, 0, 0, 1, 0, 0, 0, 0, 10]);
        // The length 1,200 as a varint, the row id 1, the payload's start, and overflow page 3.
        let cell = [&[0x89, 0x30, 1], &row.as_bytes()[..180], &[0, 0, 0, 3]].concat();
        bytes[1034..][..cell.len()].copy_from_slice(&cell);
        bytes[2052..].copy_from_slice(&row.as_bytes()[180..]);
        bytes
    }

    #[test]
    fn a_row_is_read_across_pages() {
        let bytes = sample_database();
        let database = SqliteReader::new(&bytes).unwrap();
        let rows = Vec::from_iter(database.rows());

        assert_eq!(rows.len(), 1);
        assert!(rows[0].starts_with(b"abc{") && rows[0].ends_with(br#"["10.1.0.53"]}"#));
    }

    #[test]
    fn a_damaged_file_yields_only_rows_of_bounded_size() {
        let valid = sample_database();
        let file_header = 0..24;
        let leaf_header_and_cell_start = 1024..1044;
        let link_to_overflow_page = 1215..1222;
        let overflow_page_header = 2048..2052;
        for offset in file_header
            .chain(leaf_header_and_cell_start)
            .chain(link_to_overflow_page)
            .chain(overflow_page_header)
        {
            assert!(
                SqliteReader::new(&valid[..offset]).is_none_or(|reader| reader.rows().count() == 0)
            );
            for value in [0, 1, 2, 0x7f, 0x80, 0xff] {
                let mut damaged = valid.clone();
                damaged[offset] = value;
                let is_bounded = |row: Vec<u8>| row.len() <= super::MAX_ROW_BYTES;
                assert!(
                    SqliteReader::new(&damaged).is_none_or(|reader| reader.rows().all(is_bounded))
                );
            }
        }
    }
}
