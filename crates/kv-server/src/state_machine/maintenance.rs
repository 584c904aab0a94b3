//! Sizes, hashes and defragmentation of the database of `netpipe kv serve`.
//!
//! Clients can keep writing meanwhile, because the slow work is done on a view, on another thread.

use std::io;
use std::sync::mpsc::{self, SyncSender};
use std::thread::ScopedJoinHandle;

use redb::ReadTransaction;

use super::StateMachine;
use super::checkpoint::CheckpointWriteGuard;
use super::checkpoint_db::CheckpointView;
use crate::EtcdError;
use crate::error::EtcdResult;
use netpipe_store::state::{MvccReader, SnapshotRow, StoreHash, iter_uncompacted_rows};
use netpipe_store::{KvError, KvResult, Revision};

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
        state.view.live_bytes.min(state.view.checkpoint_db.file_size())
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
        state.view.live_bytes.saturating_add(state.tables.unfrozen_bytes() as u64)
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
        self.hash_on_blocking_thread(move |reader| reader.hash_kv(revision)).await
    }

    /// Hashes the whole replicated state. Members at an equal applied index return an equal hash.
    pub async fn hash_state(&self) -> EtcdResult<StoreHash> {
        self.hash_on_blocking_thread(|reader| reader.hash_replicated_state()).await
    }

    async fn hash_on_blocking_thread(
        &self,
        compute_hash: impl FnOnce(&MvccReader<'_>) -> KvResult<StoreHash> + Send + 'static,
    ) -> EtcdResult<StoreHash> {
        let (tables, view) = {
            let state = self.lock_state();
            state.check_not_failed().map_err(EtcdError::internal)?;
            (state.tables.snapshot(), state.view.clone())
        };

        let task = tokio::task::spawn_blocking(move || {
            let before_any_expiry = 0;
            let hash = compute_hash(&MvccReader::begin(&tables, before_any_expiry)?);
            // `tables` reads from the database, which the view has kept open until here.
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
        tokio::task::spawn_blocking(move || machine.defragment_blocking(db_guard)).await?
    }

    fn defragment_blocking(&self, db_guard: CheckpointWriteGuard) -> io::Result<()> {
        let new_view = {
            let old_view = self.lock_state().view.clone();
            self.write_defragmented_db_from_view(&old_view)?
        };

        let mut state = self.lock_state();
        let old_rows = state.tables.rebase_on_checkpoint(&new_view.rows);
        let old_view = std::mem::replace(&mut state.view, new_view);
        // Unlock the state first, because dropping the guard locks it again.
        drop(state);
        drop(db_guard);

        // Close the old file on another thread, because freeing its blocks is slow.
        tokio::task::spawn_blocking(|| drop((old_rows, old_view)));
        Ok(())
    }

    /// Writes a new database with the uncompacted rows of `view`, and returns a view of it. A
    /// second thread reads the rows ahead of the writer.
    fn write_defragmented_db_from_view(&self, view: &CheckpointView) -> io::Result<CheckpointView> {
        std::thread::scope(|scope| {
            let (sender, batches) = mpsc::sync_channel(READ_AHEAD_BATCHES);
            let old_rows = &view.rows;
            let reader = scope.spawn(move || send_rows_surviving_compaction(old_rows, &sender));

            // If the reader fails, yield its error after the last row. Otherwise a failed read
            // would look like a complete copy.
            let received_rows = batches.into_iter().flatten().map(Ok);
            let reader_error = std::iter::once(reader).filter_map(join_reader_thread_and_get_error);
            let rows = received_rows.chain(reader_error.map(Err));

            let wait_for_space = false;
            let (new_view, _) = self.rebuild_checkpoint_db(&view.position, rows, wait_for_space)?;
            Ok(new_view)
        })
    }
}

fn join_reader_thread_and_get_error(reader: ScopedJoinHandle<'_, KvResult<()>>) -> Option<KvError> {
    match reader.join() {
        Ok(result) => result.err(),
        Err(_panic) => Some(KvError::from(io::Error::other("no reader"))),
    }
}

/// Sends the uncompacted rows to `sender` in batches. Stops early if the receiver is dropped.
fn send_rows_surviving_compaction(
    txn: &ReadTransaction,
    sender: &SyncSender<Vec<SnapshotRow>>,
) -> KvResult<()> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    for snapshot_row in iter_uncompacted_rows(txn)? {
        let snapshot_row = snapshot_row?;
        bytes += snapshot_row.key.len() + snapshot_row.row.len();
        batch.push(snapshot_row);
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
