//! The state machine's maintenance operations: database sizes, the quota, hashes and
//! defragmentation.

use std::io;
use std::sync::mpsc::{self, SyncSender};

use redb::ReadTransaction;

use super::StateMachine;
use super::checkpoint_db::CheckpointView;
use crate::EtcdError;
use crate::error::EtcdResult;
use netpipe_store::Revision;
use netpipe_store::state::{MvccReader, SnapshotRow, StoreHash, iter_uncompacted_rows};

/// The number of row batches that defragmentation reads ahead of its writer.
const READ_AHEAD_BATCHES: usize = 32;
const READ_AHEAD_BATCH_BYTES: usize = 256 << 10;

impl StateMachine {
    pub fn db_size(&self) -> u64 {
        self.lock_state().view.checkpoint_db.file_size()
    }

    /// Returns the approximate bytes of the database file that hold live data.
    pub fn db_size_in_use(&self) -> u64 {
        let state = self.lock_state();
        state
            .view
            .live_bytes
            .min(state.view.checkpoint_db.file_size())
    }

    /// Returns whether another `bytes` fit into the quota. If not, the caller should raise
    /// [`super::AlarmKind::NoSpace`] (etcd: `quotaKVServer`).
    pub fn fits_quota(&self, bytes: usize) -> bool {
        self.count_used_bytes().saturating_add(bytes as u64) < self.inner.quota
    }

    /// Returns the bytes that count against the quota: the live data in the database, plus the
    /// in-memory changes that no checkpoint has started to write.
    pub fn count_used_bytes(&self) -> u64 {
        let state = self.lock_state();
        state
            .view
            .live_bytes
            .saturating_add(state.tables.unfrozen_bytes() as u64)
    }

    /// Returns the store's revision after the last lease grant or transaction with a put, or 0 if
    /// there has been none since startup.
    pub fn last_growth_revision(&self) -> Revision {
        self.lock_state().last_growth_revision
    }

    pub fn quota(&self) -> u64 {
        self.inner.quota
    }

    /// Hashes the key-value history up to `revision`, or the current revision for 0. Members that
    /// have compacted to the same revision return an equal hash.
    pub async fn hash_kv(&self, revision: Revision) -> EtcdResult<StoreHash> {
        self.hash_on_blocking_thread(move |reader| reader.hash_kv(revision))
            .await
    }

    /// Hashes the whole replicated state. Members at an equal applied index return an equal hash.
    pub async fn hash_state(&self) -> EtcdResult<StoreHash> {
        self.hash_on_blocking_thread(|reader| reader.hash_replicated_state())
            .await
    }

    /// Runs `compute_hash` on a snapshot of the current state, on a blocking thread.
    async fn hash_on_blocking_thread(
        &self,
        compute_hash: impl FnOnce(&MvccReader<'_>) -> netpipe_store::KvResult<StoreHash>
        + Send
        + 'static,
    ) -> EtcdResult<StoreHash> {
        let (tables, view) = {
            let state = self.lock_state();
            state.check_not_failed().map_err(EtcdError::internal)?;
            (state.tables.snapshot(), state.view.clone())
        };

        let task = tokio::task::spawn_blocking(move || {
            let hash = compute_hash(&MvccReader::begin(&tables, 0)?);
            drop(view);
            hash
        });
        Ok(task.await.map_err(EtcdError::internal)??)
    }

    /// Rewrites the database without free pages and compacted rows, which returns their space to
    /// the file system. Commands continue to be applied meanwhile.
    pub async fn defragment(&self) -> io::Result<()> {
        self.write_checkpoint().await?;
        let db_guard = self.lock_checkpoint_db().await?;
        let machine = self.clone();

        let rebuild = move || {
            let old_view = machine.lock_state().view.clone();
            let result = machine.rebuild_from_view(&old_view);
            drop(old_view);
            let new_view = result?;

            let mut state = machine.lock_state();
            let old_rows = state.tables.rebase_on_checkpoint(&new_view.rows);
            let replaced = (old_rows, std::mem::replace(&mut state.view, new_view));
            drop(state);
            drop(db_guard);

            // Close the old file on another thread, because freeing its blocks is slow.
            tokio::task::spawn_blocking(|| drop(replaced));
            Ok(())
        };
        tokio::task::spawn_blocking(rebuild).await?
    }

    /// Writes a new database with the rows of `view` that survive compaction, and returns a view of
    /// it. A second thread reads the rows ahead of the writer.
    fn rebuild_from_view(&self, view: &CheckpointView) -> io::Result<CheckpointView> {
        std::thread::scope(|scope| {
            let (sender, batches) = mpsc::sync_channel(READ_AHEAD_BATCHES);
            let old_rows = &view.rows;
            let reader = scope.spawn(move || send_retained_rows_to_defragmenter(old_rows, &sender));

            // If the reader thread fails, yield its error after the last row. Otherwise a failed
            // read would look like a complete copy.
            let reader_panicked =
                || Err(netpipe_store::KvError::from(io::Error::other("no reader")));
            let reader_error =
                std::iter::once_with(|| reader.join().unwrap_or_else(|_| reader_panicked()))
                    .filter_map(Result::err);
            let rows = batches
                .into_iter()
                .flatten()
                .map(Ok)
                .chain(reader_error.map(Err));

            let wait_for_space = false;
            let (new_view, _) = self.rebuild_checkpoint_db(&view.position, rows, wait_for_space)?;
            Ok(new_view)
        })
    }
}

/// Sends the rows that survive compaction to `sender` in batches. Stops early if the receiver is
/// dropped.
fn send_retained_rows_to_defragmenter(
    txn: &ReadTransaction,
    sender: &SyncSender<Vec<SnapshotRow>>,
) -> netpipe_store::KvResult<()> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    for row in iter_uncompacted_rows(txn)? {
        let row = row?;
        bytes += row.key.len() + row.row.len();
        batch.push(row);
        if bytes >= READ_AHEAD_BATCH_BYTES {
            if sender.send(std::mem::take(&mut batch)).is_err() {
                break;
            }
            bytes = 0;
        }
    }

    let _ = sender.send(batch);
    Ok(())
}
