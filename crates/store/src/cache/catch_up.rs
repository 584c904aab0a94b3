//! Waits until a cache has caught up with a revision of its store.

use std::sync::PoisonError;
use std::thread;
use std::time::{Duration, Instant};

use super::{CacheInner, ConnectionState, SyncProgress};
use crate::{
    Compare, CompareOp, CompareTarget, Kv, KvError, KvResult, Op, OpResponse, RangeRequest,
    Revision, Txn,
};
use netpipe_base::{Error, lock_ignoring_poison};

/// How long to wait for the watch to report a revision before comparing the ranges with the store
/// instead. Doubled after each attempt.
const INITIAL_PROGRESS_WAIT: Duration = Duration::from_millis(25);

/// How long a cache may take to catch up with a reachable store; enough to list many keys.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

impl CacheInner {
    pub(super) fn wait_until_current(&self, store: &dyn Kv) -> KvResult<()> {
        let cached_revision = lock_ignoring_poison(&self.progress).revision;

        // Get the store's current revision by reading one key. Choose a key in the cached ranges,
        // because the authenticated user may not be allowed to read other keys.
        let key = self.ranges.first().map(|range| range.key.clone());
        let request = RangeRequest {
            count_only: true,
            ..RangeRequest::for_key(key.unwrap_or_default())
        };
        let revision = store.range(&request)?.revision;

        let mut progress = lock_ignoring_poison(&self.progress);
        // If the store's revision is lower than the cache's, the store was restored from a backup.
        let was_restored = revision < cached_revision && progress.revision >= cached_revision;
        if was_restored {
            progress.must_list = true;
        }
        drop(progress);
        self.wait_for_revision(revision)
    }

    /// Waits until the contents and the subscribers have all changes up to `revision`. Returns at
    /// once on the cache's own thread, and fails after `CATCH_UP_TIMEOUT`.
    pub(super) fn wait_for_revision(&self, revision: Revision) -> KvResult<()> {
        let has_reached =
            |progress: &SyncProgress| progress.is_watching() && progress.revision >= revision;
        // Never wait on the cache's own thread: a subscriber would deadlock.
        let is_cache_thread = || self.thread.get() == Some(&thread::current().id());
        if has_reached(&lock_ignoring_poison(&self.progress)) || is_cache_thread() {
            return Ok(());
        }

        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let mut wait = INITIAL_PROGRESS_WAIT;
        while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
            self.waker.wake();
            let wait_result = self.progress_changed.wait_timeout_while(
                lock_ignoring_poison(&self.progress),
                wait.min(remaining),
                |progress| !has_reached(progress),
            );
            let (guard, _) = wait_result.unwrap_or_else(PoisonError::into_inner);
            let progress = *guard;
            drop(guard);
            if has_reached(&progress) {
                return Ok(());
            }

            // The watch has not reported the revision in time, so ask the store directly.
            if progress.is_watching() {
                let has_advanced = self.advance_if_unchanged()?;
                if has_advanced {
                    return Ok(());
                }
            }
            wait *= 2;
        }
        Err(KvError::from_storage_error(Error::unreachable(format!(
            "the store responds, but has not sent its changes within {CATCH_UP_TIMEOUT:?}"
        ))))
    }

    /// Asks the store whether the cached ranges are unchanged. If so, advances the cache to the
    /// store's revision and returns true. This is needed where a watch cannot report progress.
    ///
    /// The ranges are unchanged if no key was written since the cached revision and the key counts
    /// are equal, which proves that none was deleted. The messages are small, but the store visits
    /// every key.
    fn advance_if_unchanged(&self) -> KvResult<bool> {
        let (cached_revision, counts): (_, Vec<_>) = {
            // Take the subscribers' lock, so that the revision and counts read below cover only
            // changes that the subscribers have been sent.
            let _subscribers = lock_ignoring_poison(&self.subscribers);
            let contents = self.contents();
            let counts = self.ranges.iter().map(|range| contents.count_keys(range));
            (contents.revision, counts.collect())
        };

        // In one transaction, check that no key is newer than the cache, and count the keys.
        let not_modified = self.ranges.iter().map(|range| {
            let older = CompareTarget::Mod(cached_revision + 1);
            Compare::new(range.key.clone(), CompareOp::Less, older)
                .with_range_end(range.end.clone())
        });
        let count_ops = self
            .ranges
            .iter()
            .map(|range| Op::Range(range.count_request()));
        let response = self
            .store
            .get_or_open()?
            .txn(&Txn::when(not_modified).then(count_ops))?;

        let store_counts = response
            .responses
            .iter()
            .map(|op_response| match op_response {
                OpResponse::Range(range) => range.count,
                _ => -1,
            });
        let is_unchanged = response.succeeded && store_counts.eq(counts);
        if is_unchanged {
            self.update_progress(|progress| {
                if progress.revision == cached_revision {
                    progress.revision = response.revision.max(cached_revision);
                }
            });
        }
        Ok(is_unchanged)
    }
}

impl SyncProgress {
    /// Returns whether the cache is connected, and need not load all keys again.
    pub(super) fn is_watching(&self) -> bool {
        self.state == ConnectionState::Current && !self.must_list
    }
}
