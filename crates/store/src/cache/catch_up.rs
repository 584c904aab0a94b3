//! Waits until a cache has caught up with its store's revision.
//!
//! A cache with a lower revision may yet be complete, because the later changes concern keys that
//! it does not watch. No event will then come, so the watch is woken to ask the store how far it
//! has got. Older etcd releases cannot answer that reliably, so `advance_revision_if_ranges_unchanged` is the
//! fallback.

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

/// What a cache holds, in enough detail to ask the store whether anything has changed.
struct CacheSummary {
    revision: Revision,
    /// The number of keys in each cached range.
    key_counts: Vec<i64>,
}

impl CacheInner {
    pub(super) fn wait_until_current(&self, store: &dyn Kv) -> KvResult<()> {
        let cache_revision_before = lock_ignoring_poison(&self.progress).revision;
        let store_revision = self.read_store_revision(store)?;

        // A store whose revision is lower than the cache's was restored from a backup, so the cache
        // must load all keys again. If the cache's revision has dropped meanwhile too, the cache
        // has already done so.
        let was_restored = store_revision < cache_revision_before;
        let mut progress = lock_ignoring_poison(&self.progress);
        let has_reloaded = progress.revision < cache_revision_before;
        if was_restored && !has_reloaded {
            progress.must_list = true;
        }
        drop(progress);

        self.wait_for_revision(store_revision)
    }

    fn read_store_revision(&self, store: &dyn Kv) -> KvResult<Revision> {
        // Read a key in the cached ranges, because the user may not be allowed to read other keys.
        let key = self.ranges.first().map(|range| range.key.clone());
        let request =
            RangeRequest { count_only: true, ..RangeRequest::for_key(key.unwrap_or_default()) };
        Ok(store.range(&request)?.revision)
    }

    /// Waits until the contents and the subscribers have all changes up to `revision`. Returns at
    /// once on the cache's own thread, and fails after `CATCH_UP_TIMEOUT`.
    pub(super) fn wait_for_revision(&self, revision: Revision) -> KvResult<()> {
        // Never wait on the cache's own thread: a subscriber would deadlock.
        let is_cache_thread = || self.thread.get() == Some(&thread::current().id());
        if lock_ignoring_poison(&self.progress).is_synced_up_to_revision(revision)
            || is_cache_thread()
        {
            return Ok(());
        }

        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let mut wait = INITIAL_PROGRESS_WAIT;
        while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
            self.waker.wake();
            let progress = self.wait_for_progress(revision, wait.min(remaining));
            if progress.is_synced_up_to_revision(revision) {
                return Ok(());
            }

            // The watch has not reported the revision in time, so ask the store directly.
            if progress.is_watching() && self.advance_revision_if_ranges_unchanged()? {
                return Ok(());
            }
            wait *= 2;
        }
        Err(KvError::from_storage_error(Error::unreachable(format!(
            "the store responds, but has not sent its changes within {CATCH_UP_TIMEOUT:?}"
        ))))
    }

    fn wait_for_progress(&self, revision: Revision, timeout: Duration) -> SyncProgress {
        let result = self.progress_changed.wait_timeout_while(
            lock_ignoring_poison(&self.progress),
            timeout,
            |progress| !progress.is_synced_up_to_revision(revision),
        );
        let (progress, _) = result.unwrap_or_else(PoisonError::into_inner);
        *progress
    }

    /// Asks the store whether the cached ranges are unchanged. If so, advances the cache to the
    /// store's revision and returns true. This is needed where a watch cannot report progress.
    ///
    /// The ranges are unchanged if no key was written since the cached revision and the key counts
    /// are equal, which proves that none was deleted. The messages are small, but the store visits
    /// every key.
    fn advance_revision_if_ranges_unchanged(&self) -> KvResult<bool> {
        let cached = self.summarize();
        let txn = self.build_ranges_unchanged_check_txn(cached.revision);
        let response = self.store.get_or_open()?.txn(&txn)?;
        if !response.succeeded
            || !responses_match_expected_key_counts(&response.responses, &cached.key_counts)
        {
            return Ok(false);
        }

        self.update_progress(|progress| {
            // Advance only if the cache has not changed since it was compared with the store.
            if progress.revision == cached.revision {
                progress.revision = response.revision.max(cached.revision);
            }
        });
        Ok(true)
    }

    fn summarize(&self) -> CacheSummary {
        // Take the subscribers' lock, so that the summary covers only changes that the subscribers
        // have been sent.
        let _subscribers = lock_ignoring_poison(&self.subscribers);
        let contents = self.contents();
        let key_counts = self.ranges.iter().map(|range| contents.count_keys(range));
        CacheSummary { revision: contents.revision, key_counts: key_counts.collect() }
    }

    /// Builds a transaction that succeeds if no cached range has a key newer than `revision`, and
    /// then counts the keys of each range.
    fn build_ranges_unchanged_check_txn(&self, revision: Revision) -> Txn {
        let not_modified = self.ranges.iter().map(|range| {
            let next_revision = CompareTarget::Mod(revision + 1);
            Compare::new(range.key.clone(), CompareOp::Less, next_revision)
                .with_range_end(range.end.clone())
        });
        let count_ops = self.ranges.iter().map(|range| Op::Range(range.build_key_count_request()));
        Txn::when(not_modified).then(count_ops)
    }
}

fn responses_match_expected_key_counts(responses: &[OpResponse], expected: &[i64]) -> bool {
    let counts = responses.iter().map(|response| match response {
        OpResponse::Range(range) => Some(range.count),
        _ => None,
    });
    counts.eq(expected.iter().copied().map(Some))
}

impl SyncProgress {
    fn is_synced_up_to_revision(&self, revision: Revision) -> bool {
        self.is_watching() && self.revision >= revision
    }

    pub(super) fn is_watching(&self) -> bool {
        self.state == ConnectionState::Current && !self.must_list
    }
}
