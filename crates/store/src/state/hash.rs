//! The hash by which the members of a cluster check that they have the same data (etcd:
//! `mvcc/hash.go`). Start at `MvccReader::hash_kv`.
//!
//! The members are rarely at the same revision, and a version that is in `current` on one may have
//! moved to `changes` on another. So each version is hashed alike in whichever table it is.

use std::ops::Bound;

use xxhash_rust::xxh3::Xxh3;

use crate::{KvResult, RangeRequest, Revision};

use super::codec::split_leading_i64;
use super::events::{ChangeLogRow, decode_version_metadata};
use super::key_span::KeyBounds;
use super::read::{self, MvccReader};
use super::tables::{CHANGES_TABLE, CURRENT_TABLE, LEASES_TABLE, SYSTEM_TABLE, TABLE_NAMES};
use super::write::CHANGE_KIND_DELETE;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreHash {
    pub hash: u32,
    pub revision: Revision,
    /// The revision of the last compaction. Two hashes can be compared only if they have the same
    /// compacted revision.
    pub compacted: Revision,
}

const UNBOUNDED_RANGE: KeyBounds<'_> = (Bound::Unbounded, Bound::Unbounded);

// The tags that keep different kinds of rows from hashing alike.
const VERSION_TAG: u8 = b'v';
const DELETION_TAG: u8 = b'd';
const LEASE_TAG: u8 = b'l';
const SYSTEM_TAG: u8 = b's';

/// Accumulates a hash as the sum of the rows' hashes. A sum is independent of order, which matters
/// because a version moves between tables as the revision advances.
struct HashAccumulator {
    sum: u64,
    revision: Revision,
    compacted: Revision,
}

impl HashAccumulator {
    fn new(revision: Revision, compacted: Revision) -> Self {
        Self { sum: 0, revision, compacted }
    }

    /// Adds a row of `table` to the hash. Skips key versions newer than the hashed revision, and
    /// the `history` and `meta` tables, which can differ between members.
    fn add_table_row_to_hash(&mut self, table: &str, key: &[u8], row: &[u8]) -> KvResult<()> {
        match table {
            CURRENT_TABLE => {
                let mod_revision = decode_version_metadata(row)?.mod_revision;
                if mod_revision <= self.revision {
                    self.add_tagged_hash(VERSION_TAG, key, row);
                }
            }
            CHANGES_TABLE => self.add_change(key, row)?,
            LEASES_TABLE => self.add_tagged_hash(LEASE_TAG, key, row),
            SYSTEM_TABLE => self.add_tagged_hash(SYSTEM_TAG, key, row),
            _ => {}
        }
        Ok(())
    }

    /// Hashes a row of the `changes` table: the key version that the change replaced, and the
    /// change itself if it is a deletion. Skips changes up to the compacted revision, because some
    /// members may have deleted those rows.
    fn add_change(&mut self, change_key: &[u8], row: &[u8]) -> KvResult<()> {
        let (revision, _) = split_leading_i64(change_key)?;
        let change = ChangeLogRow::decode(row)?;
        if revision <= self.compacted {
            return Ok(());
        }

        // The revision is 0 if the change created the key, and so replaced nothing.
        let replaced_revision = change.previous_mod_revision()?;
        if replaced_revision > 0 && replaced_revision <= self.revision {
            self.add_tagged_hash(VERSION_TAG, change.key, change.previous_version);
        }
        if change.kind == CHANGE_KIND_DELETE && revision <= self.revision {
            self.add_tagged_hash(DELETION_TAG, change.key, change_key);
        }
        Ok(())
    }

    fn add_tagged_hash(&mut self, tag: u8, key: &[u8], row: &[u8]) {
        let mut hash = Xxh3::new();
        hash.update(&[tag]);
        hash.update(&(key.len() as u64).to_be_bytes());
        hash.update(key);
        hash.update(row);
        self.sum = self.sum.wrapping_add(hash.digest());
    }

    fn finish(&self) -> StoreHash {
        StoreHash {
            hash: ((self.sum >> 32) ^ (self.sum & u64::from(u32::MAX))) as u32,
            revision: self.revision,
            compacted: self.compacted,
        }
    }
}

impl MvccReader<'_> {
    /// Hashes all uncompacted versions and deletions up to `revision` (0 for the current revision).
    /// Members with the same compacted revision get an equal hash, even if some have not deleted
    /// their compacted rows yet. Reads the whole store.
    ///
    /// # Errors
    /// [`crate::KvError::Compacted`], [`crate::KvError::FutureRevision`], or a storage
    /// failure.
    pub fn hash_kv(&self, revision: Revision) -> KvResult<StoreHash> {
        // The revisions that can be hashed are those that can be read, so validate `revision` as
        // for a read of all keys.
        let request = RangeRequest::for_prefix("").at_revision(revision);
        read::validate_range_request(&request, self.revisions())?;

        let up_to_revision = if revision > 0 { revision } else { self.revision() };
        self.hash_tables(up_to_revision, &[CURRENT_TABLE, CHANGES_TABLE])
    }

    /// Hashes the keys, leases, users, roles and alarms, which are equal on all members that have
    /// applied the same Raft log entries.
    pub fn hash_replicated_state(&self) -> KvResult<StoreHash> {
        self.hash_tables(
            self.revision(),
            &[CURRENT_TABLE, CHANGES_TABLE, LEASES_TABLE, SYSTEM_TABLE],
        )
    }

    fn hash_tables(&self, revision: Revision, tables: &[&str]) -> KvResult<StoreHash> {
        let mut accumulator = HashAccumulator::new(revision, self.compacted_revision());
        for (name, rows) in TABLE_NAMES.into_iter().zip(self.tables().all_tables()) {
            if tables.contains(&name) {
                for entry in rows.range(UNBOUNDED_RANGE)? {
                    let (key, row) = entry?;
                    accumulator.add_table_row_to_hash(name, key.value(), row.value())?;
                }
            }
        }
        Ok(accumulator.finish())
    }
}
