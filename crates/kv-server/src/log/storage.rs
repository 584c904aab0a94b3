//! Connects netpipe's on-disk `RaftLog` to openraft, the Raft library of `netpipe kv serve`.
//!
//! The methods differ mainly in how long they wait for the disk. `save_vote` returns once the vote
//! is durable. `append` returns as soon as the entries are queued, and openraft learns through a
//! callback that they are durable. Truncations and purges schedule a write without waiting for it,
//! and the committed index is written whenever it is convenient.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};

use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::{LogState, OptionalSend};

use super::record::{self, LogRecordKind};
use super::{Entry, LogId, RaftLog, TypeConfig, Vote};

/// The maximum bytes of entries in one replication message. A single larger entry is sent alone.
const MAX_APPEND_MESSAGE_BYTES: u64 = 1 << 20;

impl RaftLogReader<TypeConfig> for RaftLog {
    async fn try_get_log_entries<B: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: B,
    ) -> io::Result<Vec<Entry>> {
        let no_byte_limit = u64::MAX;
        self.0.read_entries(&bounds_to_range(&range), no_byte_limit)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.0.read_entries(&(start..end), MAX_APPEND_MESSAGE_BYTES)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.0.lock_state().metadata.vote)
    }
}

fn bounds_to_range(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogStorage<TypeConfig> for RaftLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let state = self.0.lock_state();
        let purged = state.metadata.purged;
        Ok(LogState {
            last_purged_log_id: purged,
            // When all entries have been purged, openraft expects the last purged id as the log's
            // last id.
            last_log_id: state.entries.last_log_id().or(purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.change_state_and_wait_for_fsync(|state| {
            state.queue_record(LogRecordKind::Vote, vote)?;
            state.metadata.vote = Some(*vote);
            Ok(())
        })
        .await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut state = self.0.lock_state();
        state.metadata.committed = committed;
        state.commit_hint_pending = true;
        drop(state);
        self.0.schedule_commit_index_write();
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.0.lock_state().metadata.committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries
            .into_iter()
            .map(|entry| {
                let bytes = record::encode_without_checksum(LogRecordKind::Entry, &entry)?;
                Ok((entry, bytes))
            })
            .collect::<io::Result<Vec<_>>>()?;

        let record_lens: Vec<usize> = entries.iter().map(|(_, bytes)| bytes.len()).collect();
        let mut state =
            self.0.preallocate_room_and_lock_state(LogRecordKind::Entry, &record_lens).await?;
        state.queue_entries(entries)?;
        state.waiters.push(callback);
        drop(state);

        self.0.schedule_flush();
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.update_and_schedule_flush(|state| state.truncate(last)).await
    }

    async fn purge(&mut self, until: LogId) -> io::Result<()> {
        self.update_and_schedule_flush(|state| state.purge(until)).await
    }
}
