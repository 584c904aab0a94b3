//! All that the last compaction has left, in the order in which it happened: as etcd keeps it.

use std::collections::BTreeSet;
use std::ops::Bound;

use crate::{KvResult, Revision};

use super::codec::{
    damaged_store_error, decode_history_key, decode_mvcc_version, encode_change_log_key,
    split_leading_i64,
};
use super::events::{ChangeLogRow, KvEvent};
use super::layered_table;
use super::read::MvccReader;

/// How many bytes of memory the sorting of old versions takes at most.
const MAX_SORT_MEMORY_BYTES: usize = 64 << 20;

/// The memory of a place beyond its key.
const SORT_ENTRY_OVERHEAD_BYTES: usize = 64;

/// A version of a key: the revision that made it, and the key.
type RevisionAndKey = (Revision, Vec<u8>);

impl MvccReader<'_> {
    /// Hands on each change that a store needs to have this one's history, and its place among the
    /// changes of its revision.
    pub fn for_each_change(
        &self,
        visit: &mut dyn FnMut(u32, KvEvent) -> KvResult<()>,
    ) -> KvResult<()> {
        self.visit_pre_compaction_versions(MAX_SORT_MEMORY_BYTES, visit)?;
        let start = encode_change_log_key(self.compacted_revision(), 0);
        for entry in self
            .tables()
            .changes
            .range(layered_table::open_ended_bounds_from(&start))?
        {
            let (place, row) = entry?;
            let (revision, sub) = split_leading_i64(place.value())?;
            let sub = sub
                .first_chunk()
                .ok_or_else(|| damaged_store_error("a row is too short"))?;
            let event =
                self.change_to_event(&ChangeLogRow::decode(row.value())?, revision, false)?;
            visit(u32::from_be_bytes(*sub), event)?;
        }
        Ok(())
    }

    /// Hands on the versions from before the last compaction that it did not end. `for_each_change` has
    /// forgotten them, so they are sorted here, as many at a time as memory is meant for; which of
    /// one revision was first nobody knows any more.
    fn visit_pre_compaction_versions(
        &self,
        most: usize,
        visit: &mut dyn FnMut(u32, KvEvent) -> KvResult<()>,
    ) -> KvResult<()> {
        let mut last = (0, Vec::new());
        let mut sub = 0;
        let mut more = self.compacted_revision() > 0;
        while more {
            let places;
            (places, more) = self.next_pre_compaction_batch(&last, most)?;
            for place in places {
                sub = if place.0 == last.0 { sub + 1 } else { 0 };
                let kv = self.find_key_version(&place.1, place.0)?;
                let kv = kv.ok_or_else(|| damaged_store_error("a version of a key is missing"))?;
                visit(sub, KvEvent::new_put(kv, None))?;
                last = place;
            }
        }
        Ok(())
    }

    /// The first of these versions after a place, which take about `most` bytes, and whether there
    /// are more.
    fn next_pre_compaction_batch(
        &self,
        after: &RevisionAndKey,
        most: usize,
    ) -> KvResult<(BTreeSet<RevisionAndKey>, bool)> {
        let all = (Bound::Unbounded, Bound::Unbounded);
        let mut found = BTreeSet::new();
        let mut size = 0;
        // The first that was left for later, and with it all behind it.
        let mut end: Option<RevisionAndKey> = None;
        let mut note = |place: RevisionAndKey| {
            let later = end.as_ref().is_some_and(|end| place >= *end);
            if place.0 >= self.compacted_revision() || place <= *after || later {
                return;
            }
            size += place.1.len() + SORT_ENTRY_OVERHEAD_BYTES;
            found.insert(place);
            while size > most && found.len() > 1 {
                end = found.pop_last();
                size -= end
                    .as_ref()
                    .map_or(0, |(_, key)| key.len() + SORT_ENTRY_OVERHEAD_BYTES);
            }
        };
        for entry in self.tables().current.range(all)? {
            let (key, row) = entry?;
            let begun = decode_mvcc_version(&[], row.value(), false)?.mod_revision;
            note((begun, key.value().to_vec()));
        }
        for entry in self.tables().history.range(all)? {
            let (key, row) = entry?;
            let (key, begun) = decode_history_key(key.value())?;
            if split_leading_i64(row.value())?.0 > self.compacted_revision() {
                note((begun, key));
            }
        }
        Ok((found, end.is_some()))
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
            // The order of the keys is not that of the revisions.
            let puts = [7, 11].map(|step| Op::put(format!("{step}/{}", number * step % 13), "v"));
            writer.txn(&Txn::unconditional(puts)).unwrap();
        }
        writer.compact(38).unwrap();
        writer.finish();
        let reader = MvccReader::begin(&tables, 0).unwrap();
        let sorted = |most| {
            let mut found = Vec::new();
            let mut note = |sub, event: crate::state::KvEvent| {
                found.push((event.kv.mod_revision, sub, event.kv.key));
                Ok(())
            };
            reader
                .visit_pre_compaction_versions(most, &mut note)
                .unwrap();
            found
        };
        let all = sorted(usize::MAX);
        assert!(all.len() > 10 && all.is_sorted(), "{all:?}");
        for most in [1, 200, 500] {
            assert_eq!(sorted(most), all);
        }
    }
}
