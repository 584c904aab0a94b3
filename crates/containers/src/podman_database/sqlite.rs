//! Reads the rows of a SQLite database directly from the file's pages, without an SQL library.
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

/// The maximum size of a row. Larger rows are skipped.
const MAX_ROW_BYTES: usize = 4 << 20;

pub(super) struct SqliteReader<'d> {
    pages: Vec<&'d [u8]>,
}

impl<'d> SqliteReader<'d> {
    pub fn new(bytes: &'d [u8]) -> Option<Self> {
        let page_size = match read_big_endian(bytes.get(PAGE_SIZE_FIELD)?) {
            // The value 1 means 65,536, which does not fit into the field.
            1 => 1 << 16,
            page_size @ 1024.. => page_size,
            _ => return None,
        };

        let usable_size = page_size - usize::from(*bytes.get(RESERVED_BYTES_OFFSET)?);
        let pages = bytes
            .chunks_exact(page_size)
            .map(|page| &page[..usable_size]);
        Some(Self {
            pages: pages.collect(),
        })
    }

    /// Iterates over the rows in the table leaf pages, except the file's first page.
    pub fn rows(&self) -> impl Iterator<Item = Vec<u8>> {
        self.pages
            .iter()
            .rev()
            .filter(|page| page.first() == Some(&TABLE_LEAF_PAGE_TYPE))
            .flat_map(|page| {
                let cell_count = read_big_endian(&page[CELL_COUNT_FIELD]);
                let cell_offsets = page[LEAF_HEADER_BYTES..].chunks_exact(2).take(cell_count);
                cell_offsets.filter_map(|offset| page.get(read_big_endian(offset)..))
            })
            .filter_map(|cell| self.read_row(cell))
    }

    /// Returns the concatenated column values of the row in `cell`.
    fn read_row(&self, cell: &[u8]) -> Option<Vec<u8>> {
        let (length, rest) = read_varint(cell).filter(|(length, _)| *length <= MAX_ROW_BYTES)?;
        let (_row_id, rest) = read_varint(rest)?;
        let (local_payload, rest) = rest.split_at_checked(self.payload_bytes_in_leaf(length)?)?;
        let (header_bytes, _) = read_varint(local_payload)?;
        let mut values = local_payload.get(header_bytes..)?.to_vec();

        // The rest of the row is in a chain of overflow pages, each of which starts with the number
        // of the next.
        let mut overflow_page = rest;
        while header_bytes + values.len() < length {
            let page_number = read_big_endian(overflow_page.get(..4)?);
            overflow_page = self.pages.get(page_number.checked_sub(1)?)?;
            values.extend(&overflow_page[4..]);
        }

        values.truncate(length - header_bytes);
        Some(values)
    }

    /// Returns how many bytes of a row of this `length` are stored in its leaf page. The formulas
    /// are from section 1.6.
    fn payload_bytes_in_leaf(&self, length: usize) -> Option<usize> {
        let usable = self.pages.first()?.len();
        let min_local = (usable - 12) * 32 / 255 - 23;
        let max_local = usable - 35;
        if length <= max_local {
            return Some(length);
        }

        let fitting = min_local + (length - min_local) % (usable - 4);
        Some(if fitting <= max_local {
            fitting
        } else {
            min_local
        })
    }
}

/// Parses a big-endian number of at most four bytes.
fn read_big_endian(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .fold(0, |value, byte| value << 8 | usize::from(*byte))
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
        let row = format!("\x02\x00abc{{{json:>1194}");
        let mut bytes = vec![0; 3 * 1024];
        bytes[16] = 4;
        bytes[1024..1034].copy_from_slice(&[TABLE_LEAF_PAGE_TYPE, 0, 0, 0, 1, 0, 0, 0, 0, 10]);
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
    fn a_file_that_is_being_written_gives_no_longer_row() {
        let valid = sample_database();
        for offset in (0..24)
            .chain(1024..1044)
            .chain(1215..1222)
            .chain(2048..2052)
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
