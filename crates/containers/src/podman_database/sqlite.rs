//! The rows of a SQLite database, read from the file's pages without an SQL library.
//!
//! Source: "Database File Format" at sqlite.org, sections 1.3, 1.6, 1.7 and 2.1.

/// The first byte of a page with rows.
const TABLE_LEAF_PAGE_TYPE: u8 = 13;

/// The most bytes of a row.
const MAX_ROW_BYTES: usize = 4 << 20;

pub(super) struct SqliteReader<'d> {
    pages: Vec<&'d [u8]>,
}

impl<'d> SqliteReader<'d> {
    pub fn new(bytes: &'d [u8]) -> Option<Self> {
        let size = match read_big_endian(bytes.get(16..18)?) {
            1 => 1 << 16,
            size @ 1024.. => size,
            _ => return None,
        };
        let usable = size - usize::from(*bytes.get(20)?);
        let pages = bytes.chunks_exact(size).map(|page| &page[..usable]);
        Some(Self {
            pages: pages.collect(),
        })
    }

    /// The rows of all tables.
    pub fn rows(&self) -> impl Iterator<Item = Vec<u8>> {
        let pages = self.pages.iter().rev();
        let leaves = pages.filter(|page| page.first() == Some(&TABLE_LEAF_PAGE_TYPE));
        let cells = leaves.flat_map(|page| {
            let starts = page[8..].chunks_exact(2).take(read_big_endian(&page[3..5]));
            starts.filter_map(|start| page.get(read_big_endian(start)..))
        });
        cells.filter_map(|cell| self.read_row(cell))
    }

    /// The values of a cell's columns one after the other.
    fn read_row(&self, cell: &[u8]) -> Option<Vec<u8>> {
        let (length, rest) = read_varint(cell).filter(|(length, _)| *length <= MAX_ROW_BYTES)?;
        let (_row_id, rest) = read_varint(rest)?;
        let (first, rest) = rest.split_at_checked(self.payload_bytes_in_leaf(length)?)?;
        let (header, _) = read_varint(first)?;
        let mut values = first.get(header..)?.to_vec();
        // The rest is in a chain of pages, each of which begins with the number of the next.
        let mut link = rest;
        while header + values.len() < length {
            link = self
                .pages
                .get(read_big_endian(link.get(..4)?).checked_sub(1)?)?;
            values.extend(&link[4..]);
        }
        values.truncate(length - header);
        Some(values)
    }

    /// How many bytes of a row are in its leaf page.
    fn payload_bytes_in_leaf(&self, length: usize) -> Option<usize> {
        let usable = self.pages.first()?.len();
        let least = (usable - 12) * 32 / 255 - 23;
        let most = usable - 35;
        if length <= most {
            return Some(length);
        }
        let fitting = least + (length - least) % (usable - 4);
        Some(if fitting <= most { fitting } else { least })
    }
}

/// A big-endian number of at most four bytes.
fn read_big_endian(bytes: &[u8]) -> usize {
    let digits = bytes.iter();
    digits.fold(0, |value, byte| value << 8 | usize::from(*byte))
}

/// A number of seven bits a byte, and the bytes behind it. No length or row id here needs more than four bytes.
fn read_varint(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let last = bytes.iter().take(4).position(|byte| *byte < 0x80)?;
    let (digits, rest) = bytes.split_at(last + 1);
    let digits = digits.iter().map(|byte| usize::from(byte & 0x7f));
    Some((digits.fold(0, |value, digit| value << 7 | digit), rest))
}

#[cfg(test)]
mod tests {
    use super::{SqliteReader, TABLE_LEAF_PAGE_TYPE};

    /// Three pages of 1,024 bytes: the header, a leaf with 180 bytes of a row, and the other 1,020.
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
        let good = sample_database();
        for at in (0..24)
            .chain(1024..1044)
            .chain(1215..1222)
            .chain(2048..2052)
        {
            assert!(SqliteReader::new(&good[..at]).is_none_or(|it| it.rows().count() == 0));
            for value in [0, 1, 2, 0x7f, 0x80, 0xff] {
                let mut bad = good.clone();
                bad[at] = value;
                let is_bounded = |row: Vec<u8>| row.len() <= super::MAX_ROW_BYTES;
                assert!(SqliteReader::new(&bad).is_none_or(|it| it.rows().all(is_bounded)));
            }
        }
    }
}
