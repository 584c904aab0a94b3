//! Waiting until a cache has reached a revision of its store.

use std::sync::PoisonError;
use std::thread;
use std::time::{Duration, Instant};

use super::{Progress, Shared, State};
use crate::{
    Compare, CompareOp, CompareTarget, Kv, KvError, Op, OpResponse, RangeRequest, Result, Revision,
    Txn,
};
use netpipe_base::{Error, locked};

/// How long the watch has to report the revision, before the store is asked to compare. The time
/// doubles with each try.
const FIRST_WAIT: Duration = Duration::from_millis(25);

/// How long a cache may take to catch up with a store that answers; enough for a long list.
const PATIENCE: Duration = Duration::from_secs(10);

impl Shared {
    pub(super) fn sync(&self, store: &dyn Kv) -> Result<()> {
        let known = locked(&self.progress).revision;
        // One key of the ranges, because a user may read no others.
        let key = self.ranges.first().map(|range| range.key.clone());
        let request = RangeRequest {
            count_only: true,
            ..RangeRequest::key(key.unwrap_or_default())
        };
        let revision = store.range(&request)?.revision;
        let mut progress = locked(&self.progress);
        // The store was restored from a backup.
        progress.must_list |= revision < known && progress.revision >= known;
        drop(progress);
        self.reach(revision)
    }

    /// Returns when contents and subscribers have all changes up to `revision`.
    pub(super) fn reach(&self, revision: Revision) -> Result<()> {
        let has_reached = |progress: &Progress| progress.follows() && progress.revision >= revision;
        // A subscriber would wait for its own thread.
        if has_reached(&locked(&self.progress))
            || self.thread.get() == Some(&thread::current().id())
        {
            return Ok(());
        }
        let (end, mut wait) = (Instant::now() + PATIENCE, FIRST_WAIT);
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            self.waker.wake();
            let waited =
                self.advanced
                    .wait_timeout_while(locked(&self.progress), wait.min(left), |now| {
                        !has_reached(now)
                    });
            let progress = *waited.unwrap_or_else(PoisonError::into_inner).0;
            if has_reached(&progress) || progress.follows() && self.equals_store()? {
                return Ok(());
            }
            wait *= 2;
        }
        Err(KvError::storage(Error::unreachable(format!(
            "the store answers, but has not sent its changes within {PATIENCE:?}"
        ))))
    }

    /// Asks the store whether the ranges are unchanged, for a watch that cannot report progress
    /// past other keys' revisions. If no key was written since, equal counts mean that none was
    /// deleted. The messages are short, but the store visits each key.
    fn equals_store(&self) -> Result<bool> {
        let (known, counts): (_, Vec<_>) = {
            // Subscribers have heard of all that the contents hold while this lock is free.
            let _subscribers = locked(&self.subscribers);
            let contents = self.contents();
            let counts = self.ranges.iter().map(|range| contents.count(range));
            (contents.revision, counts.collect())
        };
        let unwritten = self.ranges.iter().map(|range| {
            let older = CompareTarget::Mod(known + 1);
            Compare::new(range.key.clone(), CompareOp::Less, older).over(range.end.clone())
        });
        let count = self.ranges.iter().map(|range| Op::Range(range.count()));
        let answer = self.store.get()?.txn(&Txn::when(unwritten).then(count))?;
        let found = answer.responses.iter().map(|response| match response {
            OpResponse::Range(range) => range.count,
            _ => -1,
        });
        let is_equal = answer.succeeded && found.eq(counts);
        if is_equal {
            self.advance(|progress| {
                if progress.revision == known {
                    progress.revision = answer.revision.max(known);
                }
            });
        }
        Ok(is_equal)
    }
}

impl Progress {
    pub(super) fn follows(&self) -> bool {
        self.state == State::Current && !self.must_list
    }
}
