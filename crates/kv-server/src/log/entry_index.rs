//! The in-memory index of the Raft log's entries: each entry's location on disk, and a cache of the
//! newest entries.

use std::collections::VecDeque;
use std::ops::Range;

use openraft::entry::RaftEntry;

use super::record::pack_segment_and_offset;
use super::{Entry, LogId};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordLocation {
    pub(super) segment: u32,
    pub(super) offset: u32,
    pub(super) len: u32,
}

impl RecordLocation {
    pub(super) fn position(self) -> u64 {
        pack_segment_and_offset(self.segment, self.offset.into())
    }
}

/// The lookup table for all entries in the Raft log. The entries' log indexes are consecutive.
#[derive(Debug, Default)]
pub(super) struct EntryIndex {
    first_index: u64,
    locations: VecDeque<RecordLocation>,
    last_log_id: Option<LogId>,
    /// The newest entries. They always correspond to the last `cache.len()` items of `locations`.
    /// Entries that are not written yet are always cached.
    cache: VecDeque<Entry>,
    /// The total size of the cached entries' records.
    cached_bytes: u64,
}

impl EntryIndex {
    /// Returns the Raft index of the oldest entry, or `None` if the log has no entries.
    pub(super) fn first_index(&self) -> Option<u64> {
        (!self.locations.is_empty()).then_some(self.first_index)
    }

    pub(super) fn last_log_id(&self) -> Option<LogId> {
        self.last_log_id
    }

    pub(super) fn len(&self) -> usize {
        self.locations.len()
    }

    pub(super) fn next_index(&self) -> u64 {
        self.first_index + self.locations.len() as u64
    }

    pub(super) fn oldest_entry_disk_location(&self) -> Option<RecordLocation> {
        self.locations.front().copied()
    }

    /// Returns whether an entry with `index` may be appended next. `purged` is the last purged
    /// entry; a log that is empty and was never purged accepts any index.
    pub(super) fn can_append_at_index(&self, index: u64, purged: Option<LogId>) -> bool {
        if !self.locations.is_empty() {
            return index == self.next_index();
        }
        purged.is_none_or(|purged| index == purged.index + 1)
    }

    /// Appends an entry's location.
    ///
    /// `entry` is `None` during recovery, when the entry is already on disk and is not cached. The
    /// cache is then cleared, because it must end with the newest entry.
    pub(super) fn push(&mut self, id: LogId, location: RecordLocation, entry: Option<Entry>) {
        if self.locations.is_empty() {
            self.first_index = id.index;
        }
        self.locations.push_back(location);
        self.last_log_id = Some(id);

        match entry {
            Some(entry) => {
                self.cache.push_back(entry);
                self.cached_bytes += u64::from(location.len);
            }
            None => self.clear_cache(),
        }
    }

    fn clear_cache(&mut self) {
        self.cache.clear();
        self.cached_bytes = 0;
    }

    /// Removes the entries from index `end` on. `last` is the id of the last remaining entry.
    pub(super) fn truncate(&mut self, end: u64, last: Option<LogId>) {
        while self.next_index() > end && !self.locations.is_empty() {
            self.remove_last();
        }
        self.last_log_id = if self.locations.is_empty() { None } else { last };
    }

    /// Removes the entries whose records are at or after `position`, and returns whether there were
    /// any. The caller must then call `set_last_log_id`, because the ids of uncached entries are
    /// only on disk.
    pub(super) fn drop_entries_from_disk_position(&mut self, position: u64) -> bool {
        let len_before = self.locations.len();
        while let Some(last) = self.locations.back()
            && last.position() >= position
        {
            self.remove_last();
        }
        self.locations.len() < len_before
    }

    pub(super) fn set_last_log_id(&mut self, last: Option<LogId>) {
        self.last_log_id = last;
    }

    fn remove_last(&mut self) {
        let Some(location) = self.locations.pop_back() else {
            return;
        };
        if self.cache.pop_back().is_some() {
            self.cached_bytes -= u64::from(location.len);
        }
    }

    /// Removes the entries up to and including `until`.
    pub(super) fn purge(&mut self, until: LogId) {
        while self.first_index <= until.index && !self.locations.is_empty() {
            self.evict_first_if_cached();
            self.locations.pop_front();
            self.first_index += 1;
        }
        if self.locations.is_empty() {
            self.last_log_id = None;
            self.clear_cache();
        }
    }

    fn evict_first_if_cached(&mut self) {
        // The cache holds the newest entries, so the log's first entry is cached just when all
        // entries are.
        if self.count_uncached_entries() == 0 {
            self.evict_oldest_cached();
        }
    }

    /// Returns the number of entries, at the start of the log, that are only on disk.
    fn count_uncached_entries(&self) -> usize {
        self.locations.len() - self.cache.len()
    }

    fn oldest_cached_location(&self) -> Option<RecordLocation> {
        self.locations.get(self.count_uncached_entries()).copied()
    }

    fn evict_oldest_cached(&mut self) {
        if let Some(location) = self.oldest_cached_location() {
            self.cached_bytes -= u64::from(location.len);
            self.cache.pop_front();
        }
    }

    /// Evicts the oldest entries until the cache fits `budget` bytes. Entries at or after the
    /// position `written` stay, because they are not on disk yet.
    pub(super) fn shrink_cache(&mut self, budget: u64, written: u64) {
        while self.cached_bytes > budget {
            let oldest = self.oldest_cached_location();
            if oldest.is_none_or(|location| location.position() >= written) {
                return;
            }
            self.evict_oldest_cached();
        }
    }

    /// Looks up the existing entries in `range`. Returns the locations of the older entries, which
    /// must be read from disk, and the cached entries. The result is cut to `limit` bytes of
    /// records, but has at least one entry.
    pub(super) fn find_cached_and_on_disk_entries(
        &self,
        range: &Range<u64>,
        limit: u64,
    ) -> (Vec<RecordLocation>, Vec<Entry>) {
        let slots = self.raft_indexes_to_deque_range(range, limit);

        let uncached_count = self.count_uncached_entries();
        let first_cached = uncached_count.clamp(slots.start, slots.end);
        let on_disk = self.locations.range(slots.start..first_cached);
        let cached = self
            .cache
            .iter()
            .skip(first_cached.saturating_sub(uncached_count))
            .take(slots.end - first_cached);
        (on_disk.copied().collect(), cached.cloned().collect())
    }

    /// Converts Raft indexes to slots, which are subscripts of `self.locations`. Omits the entries
    /// that do not exist. The result is cut to `limit` bytes of records, but keeps at least one
    /// entry if any exists.
    fn raft_indexes_to_deque_range(&self, indexes: &Range<u64>, limit: u64) -> Range<usize> {
        let start_index = indexes.start.max(self.first_index);
        let end_index = indexes.end.min(self.next_index());
        if start_index >= end_index {
            return 0..0;
        }

        let slots = self.raft_index_to_deque_offset(start_index)
            ..self.raft_index_to_deque_offset(end_index);
        // `u64::MAX` stands for no limit, which saves adding up the sizes.
        if limit == u64::MAX {
            return slots;
        }
        let count = self.count_entries_within_byte_limit(slots.clone(), limit).max(1);
        slots.start..slots.start + count
    }

    fn raft_index_to_deque_offset(&self, index: u64) -> usize {
        usize::try_from(index - self.first_index).unwrap_or(usize::MAX)
    }

    fn count_entries_within_byte_limit(&self, slots: Range<usize>, limit: u64) -> usize {
        let mut bytes = 0;
        let mut count = 0;
        for location in self.locations.range(slots) {
            bytes += u64::from(location.len);
            if bytes > limit {
                break;
            }
            count += 1;
        }
        count
    }

    pub(super) fn last_cached_log_id(&self) -> Option<LogId> {
        self.cache.back().map(RaftEntry::log_id)
    }
}
