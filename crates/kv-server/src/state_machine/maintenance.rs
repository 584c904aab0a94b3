//! Sizes, hashes and defragmentation.

use std::io;
use std::sync::mpsc::{self, SyncSender};

use redb::ReadTransaction;

use super::StateMachine;
use crate::EtcdError;
use crate::error::EtcdResult;
use netpipe_store::Revision;
use netpipe_store::state::{MvccReader, SnapshotRow, StoreHash, iter_uncompacted_rows};

/// How many portions of rows are read before they are written, and the bytes of each.
const READ_AHEAD_BATCHES: usize = 32;
const READ_AHEAD_BATCH_BYTES: usize = 256 << 10;

impl StateMachine {
    pub fn db_size(&self) -> u64 {
        self.lock_state().view.image.file_size()
    }

    /// About how many bytes of that are in use.
    pub fn db_size_in_use(&self) -> u64 {
        let state = self.lock_state();
        state.view.live.min(state.view.image.file_size())
    }

    /// Whether there is room for so many bytes more; if there is not,
    /// [`super::AlarmKind::NoSpace`] is to be raised (etcd: `quotaKVServer`).
    pub fn fits_quota(&self, bytes: usize) -> bool {
        self.count_used_bytes().saturating_add(bytes as u64) < self.shared.quota
    }

    /// The bytes that count for the quota, including changes that the file does not have yet.
    pub fn count_used_bytes(&self) -> u64 {
        let state = self.lock_state();
        state
            .view
            .live
            .saturating_add(state.tables.unfrozen_bytes() as u64)
    }

    /// The revision of the last change since the start that took room.
    pub fn last_growth_revision(&self) -> Revision {
        self.lock_state().stored
    }

    pub fn quota(&self) -> u64 {
        self.shared.quota
    }

    /// Hashes the keys up to a revision, 0 for the current one; the same on every member.
    pub async fn hash_kv(&self, revision: Revision) -> EtcdResult<StoreHash> {
        self.hash_on_blocking_thread(move |reader| reader.hash_kv(revision))
            .await
    }

    /// Hashes all of the state; the same on every member that is as far.
    pub async fn hash_state(&self) -> EtcdResult<StoreHash> {
        self.hash_on_blocking_thread(|reader| reader.hash_replicated_state())
            .await
    }

    /// Hashes the state as it is now, away from the thread that serves.
    async fn hash_on_blocking_thread(
        &self,
        work: impl FnOnce(&MvccReader<'_>) -> netpipe_store::KvResult<StoreHash> + Send + 'static,
    ) -> EtcdResult<StoreHash> {
        let (tables, view) = {
            let state = self.lock_state();
            state.check_not_failed().map_err(EtcdError::internal)?;
            (state.tables.snapshot(), state.view.clone())
        };
        let hashed = tokio::task::spawn_blocking(move || {
            let hash = work(&MvccReader::begin(&tables, 0)?);
            drop(view);
            hash
        });
        Ok(hashed.await.map_err(EtcdError::internal)??)
    }

    /// Writes the state anew, without the room that deleted rows left and without what a compaction has
    /// ended, and gives that back to the file system. Changes go on all the while.
    pub async fn defragment(&self) -> io::Result<()> {
        self.write_checkpoint().await?;
        let claim = self.lock_checkpoint_db().await?;
        let machine = self.clone();
        let work = move || {
            let view = machine.lock_state().view.clone();
            let made = std::thread::scope(|scope| {
                let (sender, portions) = mpsc::sync_channel(READ_AHEAD_BATCHES);
                let rows = &view.rows;
                let reader = scope.spawn(move || send_retained_rows_to_defragmenter(rows, &sender));
                // The rows are complete only if their reader says so.
                let lost = || Err(netpipe_store::KvError::from(io::Error::other("no reader")));
                let end = std::iter::once_with(|| reader.join().unwrap_or_else(|_| lost()));
                let rows = portions.into_iter().flatten().map(Ok);
                let rows = rows.chain(end.filter_map(Result::err).map(Err));
                machine.rebuild_checkpoint_db(&view.position, rows, false)
            });
            drop(view);
            if let Ok((view, _)) = made {
                let mut state = machine.lock_state();
                let old = state.tables.rebase_on_checkpoint(&view.rows);
                let old = (old, std::mem::replace(&mut state.view, view));
                drop(state);
                drop(claim);
                // The file system takes a while to free the blocks of the old file.
                tokio::task::spawn_blocking(|| drop(old));
                return Ok(());
            }
            drop(claim);
            made.map(drop)
        };
        tokio::task::spawn_blocking(work).await?
    }
}

/// Reads the rows that a compaction has left, until nobody takes them.
fn send_retained_rows_to_defragmenter(
    from: &ReadTransaction,
    to: &SyncSender<Vec<SnapshotRow>>,
) -> netpipe_store::KvResult<()> {
    let mut portion = Vec::new();
    let mut bytes = 0;
    for row in iter_uncompacted_rows(from)? {
        let row = row?;
        bytes += row.key.len() + row.row.len();
        portion.push(row);
        if bytes >= READ_AHEAD_BATCH_BYTES {
            if to.send(std::mem::take(&mut portion)).is_err() {
                break;
            }
            bytes = 0;
        }
    }
    let _ = to.send(portion);
    Ok(())
}
