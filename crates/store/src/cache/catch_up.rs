//! Waiting until a cache has reached a revision of its store.

use std::sync::PoisonError;
use std::thread;
use std::time::{Duration, Instant};

use super::{CacheInner, ConnectionState, SyncProgress};
use crate::{
    Compare, CompareOp, CompareTarget, Kv, KvError, KvResult, Op, OpResponse, RangeRequest,
    Revision, Txn,
};
use netpipe_base::{Error, lock_ignoring_poison};

/// How long the watch has to report the revision, before the store is asked to compare. The time
/// doubles with each try.
const INITIAL_PROGRESS_WAIT: Duration = Duration::from_millis(25);

/// How long a cache may take to catch up with a store that answers; enough for a long list.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

impl CacheInner {
    pub(super) fn wait_until_current(&self, store: &dyn Kv) -> KvResult<()> {
        let known = lock_ignoring_poison(&self.progress).revision;
        // One key of the ranges, because a user may read no others.
        let key = self.ranges.first().map(|range| range.key.clone());
        let request = RangeRequest {
            count_only: true,
            ..RangeRequest::for_key(key.unwrap_or_default())
        };
        let revision = store.range(&request)?.revision;
        let mut progress = lock_ignoring_poison(&self.progress);
        // The store was restored from a backup.
        progress.must_list |= revision < known && progress.revision >= known;
        drop(progress);
        self.wait_for_revision(revision)
    }

    /// Returns when contents and subscribers have all changes up to `revision`.
    pub(super) fn wait_for_revision(&self, revision: Revision) -> KvResult<()> {
        let has_reached =
            |progress: &SyncProgress| progress.is_watching() && progress.revision >= revision;
        // A subscriber would wait for its own thread.
        if has_reached(&lock_ignoring_poison(&self.progress))
            || self.thread.get() == Some(&thread::current().id())
        {
            return Ok(());
        }
        let end = Instant::now() + CATCH_UP_TIMEOUT;
        let mut wait = INITIAL_PROGRESS_WAIT;
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            self.waker.wake();
            let waited = self.advanced.wait_timeout_while(
                lock_ignoring_poison(&self.progress),
                wait.min(left),
                |now| !has_reached(now),
            );
            let progress = *waited.unwrap_or_else(PoisonError::into_inner).0;
            if has_reached(&progress) || progress.is_watching() && self.advance_if_unchanged()? {
                return Ok(());
            }
            wait *= 2;
        }
        Err(KvError::from_storage_error(Error::unreachable(format!(
            "the store answers, but has not sent its changes within {CATCH_UP_TIMEOUT:?}"
        ))))
    }

    /// Asks the store whether the ranges are unchanged, for a watch that cannot report progress
    /// past other keys' revisions. If no key was written since, equal counts mean that none was
    /// deleted. The messages are short, but the store visits each key.
    fn advance_if_unchanged(&self) -> KvResult<bool> {
        let (known, counts): (_, Vec<_>) = {
            // Subscribers have heard of all that the contents hold while this lock is free.
            let _subscribers = lock_ignoring_poison(&self.subscribers);
            let contents = self.contents();
            let counts = self.ranges.iter().map(|range| contents.count_keys(range));
            (contents.revision, counts.collect())
        };
        let unwritten = self.ranges.iter().map(|range| {
            let older = CompareTarget::Mod(known + 1);
            Compare::new(range.key.clone(), CompareOp::Less, older)
                .with_range_end(range.end.clone())
        });
        let count = self
            .ranges
            .iter()
            .map(|range| Op::Range(range.count_request()));
        let answer = self
            .store
            .get_or_open()?
            .txn(&Txn::when(unwritten).then(count))?;
        let found = answer.responses.iter().map(|response| match response {
            OpResponse::Range(range) => range.count,
            _ => -1,
        });
        let is_equal = answer.succeeded && found.eq(counts);
        if is_equal {
            self.update_progress(|progress| {
                if progress.revision == known {
                    progress.revision = answer.revision.max(known);
                }
            });
        }
        Ok(is_equal)
    }
}

impl SyncProgress {
    pub(super) fn is_watching(&self) -> bool {
        self.state == ConnectionState::Current && !self.must_list
    }
}
