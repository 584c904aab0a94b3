//! Lists the store's history in revision order, which is how etcd's database stores it.
//!
//! Each put or deletion is identified by its revision and by `sub`, its index within that revision.
//! Start at `MvccReader::for_each_change`.
//!
//! From the compacted revision on, the table `changes` has everything in the right order. Older
//! versions that still exist are stored by key, so they are collected and sorted here.

use std::collections::BTreeSet;
use std::ops::Bound;

use crate::{KvResult, Revision};

use super::codec::{
    damaged_store_error, decode_history_key, encode_change_log_key, split_leading_i64,
};
use super::events::{ChangeLogRow, KvEvent, decode_version_metadata};
use super::layered_table;
use super::read::MvccReader;

/// The maximum memory in bytes for sorting the versions from before the last compaction.
const MAX_SORT_MEMORY_BYTES: usize = 64 << 20;

/// The approximate memory of one sort entry in bytes, besides its key.
const SORT_ENTRY_OVERHEAD_BYTES: usize = 64;

type KeyVersionId = (Revision, Vec<u8>);

impl MvccReader<'_> {
    /// Visits, in order, every change needed to rebuild this store's history. `visit` also gets the
    /// change's index within its revision.
    pub fn for_each_change(
        &self,
        visit: &mut dyn FnMut(u32, KvEvent) -> KvResult<()>,
    ) -> KvResult<()> {
        self.visit_pre_compaction_versions(MAX_SORT_MEMORY_BYTES, visit)?;

        let start = encode_change_log_key(self.compacted_revision(), 0);
        for entry in self.tables().changes.range(layered_table::open_ended_bounds_from(&start))? {
            let (change_key, row) = entry?;
            let (revision, sub_bytes) = split_leading_i64(change_key.value())?;
            let sub_bytes =
                sub_bytes.first_chunk().ok_or_else(|| damaged_store_error("a row is too short"))?;

            let change = ChangeLogRow::decode(row.value())?;
            let with_prev_kv = false;
            let event = self.change_to_event(&change, revision, with_prev_kv)?;
            visit(u32::from_be_bytes(*sub_bytes), event)?;
        }
        Ok(())
    }

    /// Visits the key versions that were written before the compacted revision and survived the
    /// compaction. Their original order within a revision is lost.
    ///
    /// The `changes` table may no longer list them, so they must be sorted here. To limit memory,
    /// each pass scans all versions, and keeps only the earliest unvisited ones that fit into
    /// `max_bytes`.
    fn visit_pre_compaction_versions(
        &self,
        max_bytes: usize,
        visit: &mut dyn FnMut(u32, KvEvent) -> KvResult<()>,
    ) -> KvResult<()> {
        if self.compacted_revision() <= 0 {
            return Ok(());
        }

        // This initial value sorts before every version.
        let mut last_visited: KeyVersionId = (0, Vec::new());
        let mut sub_counter = SubCounter::default();
        loop {
            let batch = self.next_pre_compaction_batch(&last_visited, max_bytes)?;
            for (revision, key) in batch.versions {
                let kv = self.find_key_version(&key, revision)?;
                let kv = kv.ok_or_else(|| damaged_store_error("a version of a key is missing"))?;
                let prev_kv = None;
                visit(sub_counter.assign(revision), KvEvent::new_put(kv, prev_kv))?;
                last_visited = (revision, key);
            }
            if batch.first_excluded.is_none() {
                return Ok(());
            }
        }
    }

    /// Returns the next versions from before the last compaction that sort after `after`, up to
    /// about `max_bytes`.
    fn next_pre_compaction_batch(
        &self,
        after: &KeyVersionId,
        max_bytes: usize,
    ) -> KvResult<SortedBatch> {
        let all_rows = (Bound::Unbounded, Bound::Unbounded);
        let compacted = self.compacted_revision();
        let mut batch = SortedBatch::new(max_bytes);
        let mut consider = |revision: Revision, key: Vec<u8>| {
            let version = (revision, key);
            if revision < compacted && version > *after {
                batch.add(version);
            }
        };

        for entry in self.tables().current.range(all_rows)? {
            let (key, row) = entry?;
            let mod_revision = decode_version_metadata(row.value())?.mod_revision;
            consider(mod_revision, key.value().to_vec());
        }

        // An older version has survived if it was superseded only after the compacted revision.
        for entry in self.tables().history.range(all_rows)? {
            let (key, row) = entry?;
            let (key, mod_revision) = decode_history_key(key.value())?;
            let (superseded_at, _) = split_leading_i64(row.value())?;
            if superseded_at > compacted {
                consider(mod_revision, key);
            }
        }
        Ok(batch)
    }
}

/// Numbers the changes within each revision from 0.
#[derive(Default)]
struct SubCounter {
    revision: Revision,
    sub: u32,
}

impl SubCounter {
    fn assign(&mut self, revision: Revision) -> u32 {
        if revision == self.revision {
            self.sub += 1;
        } else {
            *self = Self { revision, sub: 0 };
        }
        self.sub
    }
}

/// Collects key versions, sorted by revision and then key. Keeps only the earliest versions that
/// fit into a memory limit.
struct SortedBatch {
    versions: BTreeSet<KeyVersionId>,
    bytes: usize,
    max_bytes: usize,
    /// The first key version that did not fit; it and all later versions are left for the next
    /// batch. `None` if all have fitted.
    first_excluded: Option<KeyVersionId>,
}

impl SortedBatch {
    fn new(max_bytes: usize) -> Self {
        Self { versions: BTreeSet::new(), bytes: 0, max_bytes, first_excluded: None }
    }

    /// Adds a key version. While the batch exceeds `max_bytes`, drops the versions that sort last.
    fn add(&mut self, version: KeyVersionId) {
        if let Some(first_excluded) = &self.first_excluded
            && version >= *first_excluded
        {
            return;
        }

        let entry_bytes = |(_, key): &KeyVersionId| key.len() + SORT_ENTRY_OVERHEAD_BYTES;
        self.bytes += entry_bytes(&version);
        self.versions.insert(version);
        while self.bytes > self.max_bytes
            && self.versions.len() > 1
            && let Some(last) = self.versions.pop_last()
        {
            self.bytes -= entry_bytes(&last);
            self.first_excluded = Some(last);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::state::{MvccReader, MvccTables, MvccWriter};
    use crate::{Op, Txn};

    #[test]
    fn old_versions_are_the_same_however_many_are_sorted_at_a_time() {
        let mut tables = MvccTables::new(None);
        let mut writer = MvccWriter::begin_and_expire_leases(&mut tables, 0).unwrap();
        for number in 0..40 {
            // Two sets of 13 keys, visited in different strides, so that the key order differs from
            // the revision order.
            let puts = [7, 11].map(|step| Op::put(format!("{step}/{}", number * step % 13), "v"));
            writer.txn(&Txn::unconditional(puts)).unwrap();
        }
        // Compact all but the last few revisions.
        writer.compact(38).unwrap();
        writer.finish();

        let reader = MvccReader::begin(&tables, 0).unwrap();
        let sorted = |max_bytes| {
            let mut versions = Vec::new();
            let mut collect = |sub, event: crate::state::KvEvent| {
                versions.push((event.kv.mod_revision, sub, event.kv.key));
                Ok(())
            };
            reader.visit_pre_compaction_versions(max_bytes, &mut collect).unwrap();
            versions
        };

        let expected = sorted(usize::MAX);
        assert!(expected.len() > 10 && expected.is_sorted(), "{expected:?}");
        for max_bytes in [1, 200, 500] {
            assert_eq!(sorted(max_bytes), expected);
        }
    }
}
