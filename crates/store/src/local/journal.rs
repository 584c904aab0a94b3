//! The journal of the embedded store. It lives in preallocated space, so a transaction is one write
//! and one sync. After a checkpoint, it is overwritten from the start. An entry lists the changed
//! rows:
//!
//! ```text
//! checksum (8), body length (4), salt (4), then for each changed row:
//! table (1), key length (4), row length (4; all ones if deleted), key, row
//! ```
//!
//! Nothing marks the journal's end, and old entries may follow the new ones. An entry is valid if
//! its checksum matches. The checksum covers the rest of the entry, and is seeded with the previous
//! entry's checksum. The first is seeded with redb's *generation*, a number that every checkpoint
//! changes. So entries from an older generation, or after an entry lost in a power cut, are never
//! accepted.
//!
//! The salt is random. If entry A is lost and its successor B survives, writing the same changes as
//! A again thus gives another checksum, and B stays invalid.

use std::hash::{BuildHasher, RandomState};
use std::io;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::disk::StorageFile;
use super::engine::damaged_store_error;
use super::file_header::{JOURNAL_BYTES, JOURNAL_OFFSET};
use crate::KvResult;
use crate::state::MvccTables;

const ENTRY_HEADER_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 8;
const REMOVED_ROW_MARKER: u32 = u32::MAX;

/// The position up to which the journal has been read or written.
#[derive(Debug, Clone, Copy)]
pub(super) struct JournalCursor {
    /// The checksum of the last entry; the seed of the chain while the journal is empty.
    last_checksum: u64,
    /// The offset of the last entry, from the journal's start.
    last_entry_offset: u64,
    /// The offset of the next entry, from the journal's start.
    tail: u64,
}

impl JournalCursor {
    /// Returns a cursor at the start of the journal that belongs to redb's `generation`.
    pub(super) fn cursor_at_start_of_journal_generation(generation: u64) -> Self {
        Self {
            last_checksum: xxh3_64_with_seed(b"journal", generation),
            last_entry_offset: 0,
            tail: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tail == 0
    }

    /// Returns whether the last entry that was read is still on disk. It may not be, if an older
    /// file has been copied over the store.
    pub(super) fn is_last_read_entry_still_on_disk(
        &self,
        disk: &impl StorageFile,
    ) -> io::Result<bool> {
        if self.is_empty() {
            return Ok(true);
        }
        let mut checksum = [0; CHECKSUM_BYTES];
        disk.read(JOURNAL_OFFSET + self.last_entry_offset, &mut checksum)?;
        Ok(u64::from_be_bytes(checksum) == self.last_checksum)
    }

    /// Reads the entries after the cursor, and applies them to `tables`. `read_size` is the
    /// expected number of new bytes.
    pub(super) fn replay_new_entries(
        &mut self,
        disk: &impl StorageFile,
        tables: &mut MvccTables,
        read_size: usize,
    ) -> KvResult<()> {
        let mut next_read_size = read_size.max(ENTRY_HEADER_BYTES);
        loop {
            let journal_left = usize::try_from(JOURNAL_BYTES - self.tail).unwrap_or(usize::MAX);
            let mut bytes = vec![0; next_read_size.min(journal_left)];
            disk.read(JOURNAL_OFFSET + self.tail, &mut bytes)?;
            let leftover = self.replay_valid_entries(&bytes, tables)?;

            // The leftover bytes may be the start of an entry that was only partly read. If so,
            // read again with enough room for it.
            let next_entry_len = ENTRY_HEADER_BYTES + parse_entry_body_len(leftover).unwrap_or(0);
            let has_read_whole_journal = bytes.len() == journal_left;
            let is_next_entry_invalid = next_entry_len <= leftover.len();
            if has_read_whole_journal || is_next_entry_invalid {
                return Ok(());
            }
            next_read_size = next_entry_len.max(read_size);
        }
    }

    fn replay_valid_entries<'b>(
        &mut self,
        mut bytes: &'b [u8],
        tables: &mut MvccTables,
    ) -> KvResult<&'b [u8]> {
        while let Some(entry) = self.peek_valid_entry(bytes) {
            self.replay_entry(entry, tables)
                .ok_or_else(|| damaged_store_error("an entry of its journal is empty"))?;
            bytes = bytes.get(entry.len()..).unwrap_or_default();
        }
        Ok(bytes)
    }

    /// Returns the entry at the start of `bytes`, if it is complete and continues the checksum
    /// chain.
    fn peek_valid_entry<'b>(&self, bytes: &'b [u8]) -> Option<&'b [u8]> {
        let entry_len = ENTRY_HEADER_BYTES.checked_add(parse_entry_body_len(bytes)?)?;
        let entry = bytes.get(..entry_len)?;
        let (checksum, checked_bytes) = entry.split_first_chunk::<CHECKSUM_BYTES>()?;
        let expected = xxh3_64_with_seed(checked_bytes, self.last_checksum);
        (u64::from_be_bytes(*checksum) == expected).then_some(entry)
    }

    /// Applies an entry's changes and advances the cursor. Returns `None` if the entry is
    /// malformed.
    fn replay_entry(&mut self, entry: &[u8], tables: &mut MvccTables) -> Option<()> {
        let mut body = entry.get(ENTRY_HEADER_BYTES..)?;
        while !body.is_empty() {
            replay_row_change(&mut body, tables)?;
        }

        self.advance_past(entry);
        Some(())
    }

    fn advance_past(&mut self, entry: &[u8]) {
        let checksum = entry.first_chunk().copied().unwrap_or_default();
        self.last_checksum = u64::from_be_bytes(checksum);
        self.last_entry_offset = self.tail;
        self.tail += entry.len() as u64;
    }

    /// Appends the uncommitted changes of `tables` as an entry, and syncs it if `sync` is set.
    /// Returns false if the journal has no room. An unsynced entry is visible at once, and becomes
    /// durable with the next sync.
    pub(super) fn append(
        &mut self,
        disk: &impl StorageFile,
        tables: &MvccTables,
        sync: bool,
    ) -> io::Result<bool> {
        let Some(entry) = self.encode_entry(tables) else {
            return Ok(false);
        };

        let offset = JOURNAL_OFFSET + self.tail;
        let result =
            disk.write(offset, &entry).and_then(|()| if sync { disk.sync() } else { Ok(()) });
        if let Err(error) = result {
            // The write or sync failed, and the caller will report that nothing was written. Zero
            // the entry's header, so that later readers do not replay it.
            if disk.write(offset, &[0; ENTRY_HEADER_BYTES]).is_ok() {
                let _ = disk.sync();
            }
            return Err(error);
        }

        self.advance_past(&entry);
        Ok(true)
    }

    /// Encodes the uncommitted changes as the next entry. Returns `None` if it does not fit into
    /// the journal.
    fn encode_entry(&self, tables: &MvccTables) -> Option<Vec<u8>> {
        let body = encode_entry_body(tables)?;
        if (ENTRY_HEADER_BYTES + body.len()) as u64 > JOURNAL_BYTES - self.tail {
            return None;
        }

        let body_len = u32::try_from(body.len()).ok()?;
        let salt = RandomState::new().hash_one(self.tail) as u32;
        let checked_bytes = [&body_len.to_be_bytes()[..], &salt.to_be_bytes(), &body].concat();
        let checksum = xxh3_64_with_seed(&checked_bytes, self.last_checksum);
        Some([&checksum.to_be_bytes()[..], &checked_bytes].concat())
    }
}

/// Encodes the uncommitted changes. Returns `None` if a key or row is too long for its length field.
fn encode_entry_body(tables: &MvccTables) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    for (table, key, row) in tables.uncommitted_changes() {
        let key_len = u32::try_from(key.len()).ok()?;
        let row_len = match row {
            Some(row) => u32::try_from(row.len()).ok()?,
            None => REMOVED_ROW_MARKER,
        };

        body.push(table);
        body.extend_from_slice(&key_len.to_be_bytes());
        body.extend_from_slice(&row_len.to_be_bytes());
        body.extend_from_slice(key);
        body.extend_from_slice(row.unwrap_or_default());
    }
    Some(body)
}

/// Returns the body length from an entry's header, or `None` if it is missing or implausible.
fn parse_entry_body_len(bytes: &[u8]) -> Option<usize> {
    let body_len = u32::from_be_bytes(*bytes.get(CHECKSUM_BYTES..)?.first_chunk()?);
    usize::try_from(body_len).ok().filter(|body_len| *body_len as u64 <= JOURNAL_BYTES)
}

/// Applies the row change at the start of `body`, and advances `body` past it.
fn replay_row_change(body: &mut &[u8], tables: &mut MvccTables) -> Option<()> {
    let (&table, rest) = body.split_first()?;
    let (key_len, rest) = split_leading_u32(rest)?;
    let (row_len, rest) = split_leading_u32(rest)?;
    let (key, rest) = rest.split_at_checked(usize::try_from(key_len).ok()?)?;
    let (row, rest) = match row_len {
        REMOVED_ROW_MARKER => (None, rest),
        len => {
            let (row, rest) = rest.split_at_checked(usize::try_from(len).ok()?)?;
            (Some(row), rest)
        }
    };
    *body = rest;
    tables.replay_change(table, key, row).then_some(())
}

fn split_leading_u32(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let (prefix, rest) = bytes.split_first_chunk()?;
    Some((u32::from_be_bytes(*prefix), rest))
}
