//! The thread of a cache: it lists the keys, applies their changes, and reconnects.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{CacheContents, CacheInner, ConnectionState, KvCacheEvent};
use crate::state::KvEventKind;
use crate::watch::WatchBatch;
use crate::{KeyRange, Kv, KvError, KvResult, RangeRequest};
use netpipe_base::lock_ignoring_poison;

/// How many keys are asked for at once: an answer stays small, and the embedded store is locked
/// briefly.
const LIST_PAGE_KEYS: i64 = 500;

/// The pause before a reconnection doubles from the first value to the last.
const RECONNECT_BACKOFF_RANGE: [Duration; 2] = [Duration::from_millis(10), Duration::from_secs(1)];

/// Runs until the last [`super::KvCache`] is dropped.
pub(super) fn keep_cache_synced_until_stopped(cache: &CacheInner) {
    let mut pause = RECONNECT_BACKOFF_RANGE[0];
    loop {
        let began = Instant::now();
        let mut was_connected = false;
        let Err(error) = cache.list_and_watch(&mut was_connected);
        if lock_ignoring_poison(&cache.progress).stopped {
            return;
        }
        tracing::debug!(%error, "the watch of the store has ended");
        match error {
            KvError::Compacted => lock_ignoring_poison(&cache.progress).must_list = true,
            // Another member may go on at once.
            _ if was_connected => {}
            error => cache.mark_disconnected(&error),
        }
        pause = if was_connected && began.elapsed() > RECONNECT_BACKOFF_RANGE[1] {
            RECONNECT_BACKOFF_RANGE[0]
        } else {
            (pause * 2).min(RECONNECT_BACKOFF_RANGE[1])
        };
        cache.waker.sleep_unless_woken(pause);
    }
}

impl CacheInner {
    /// Follows one watch until it ends.
    fn list_and_watch(&self, was_connected: &mut bool) -> KvResult<Infallible> {
        let store = self.store.get_or_open()?;
        let must_list = lock_ignoring_poison(&self.progress).must_list;
        // One watch over all ranges, so that the changes of a transaction arrive together. It
        // begins before the list, so that no compaction comes between them.
        let from = if must_list {
            0
        } else {
            self.contents().revision + 1
        };
        let span = KeyRange::smallest_covering(&self.ranges);
        let mut watch = Arc::clone(&store).watch(&span, from, &self.waker)?;
        if must_list {
            self.reload_all_keys(&*store)?
        } else {
            self.resume_if_history_matches(&*store)?
        }
        *was_connected = true;
        loop {
            let progress = *lock_ignoring_poison(&self.progress);
            if progress.stopped || progress.must_list {
                return Err(KvError::Compacted);
            }
            self.apply_batch(watch.next_batch()?);
        }
    }

    fn reload_all_keys(&self, store: &dyn Kv) -> KvResult<()> {
        let wanted = lock_ignoring_poison(&self.progress).wanted;
        let mut listed = CacheContents::default();
        for range in &self.ranges {
            let mut request = RangeRequest::for_range(range.key.clone(), range.end.clone())
                .with_limit(LIST_PAGE_KEYS);
            loop {
                request.revision = listed.revision;
                let page = store.range(&request)?;
                if listed.revision == 0 {
                    listed.revision = page.revision;
                }
                page.kvs.iter().for_each(|pair| drop(listed.insert(pair)));
                match page.kvs.last() {
                    Some(last) if page.more => request.key = [&last.key[..], &[0]].concat(),
                    _ => break,
                }
            }
        }
        let revision = listed.revision;
        let mut subscribers = lock_ignoring_poison(&self.subscribers);
        *self.contents_mut() = listed;
        self.notify_subscribers(&mut subscribers, KvCacheEvent::Listed);
        self.update_progress(|progress| {
            // The list has all earlier writes, or they were made to a store that is gone.
            if progress.wanted == wanted {
                progress.wanted = 0;
            }
            (progress.revision, progress.state) = (revision, ConnectionState::Current);
            progress.must_list = false;
        });
        Ok(())
    }

    /// Goes on after a reconnection if the store still has the history that the contents come
    /// from. A store from a backup may have passed their revision again, with other changes.
    fn resume_if_history_matches(&self, store: &dyn Kv) -> KvResult<()> {
        let (revision, newest) = {
            let contents = self.contents();
            (contents.revision, contents.last_modified_key())
        };
        let then = |request: RangeRequest| match store.range(&request.at_revision(revision)) {
            Err(KvError::FutureRevision) => Err(KvError::Compacted),
            found => found,
        };
        let mut is_same = match newest {
            Some(newest) => then(RangeRequest::for_key(newest.key.clone()))?.kvs == [newest],
            None => true,
        };
        for range in &self.ranges {
            let count = then(range.count_request())?.count;
            is_same &= count == self.contents().count_keys(range);
        }
        if !is_same {
            return Err(KvError::Compacted);
        }
        let mut subscribers = lock_ignoring_poison(&self.subscribers);
        if lock_ignoring_poison(&self.progress).state == ConnectionState::Lost {
            self.update_progress(|progress| progress.state = ConnectionState::Current);
            self.notify_subscribers(&mut subscribers, KvCacheEvent::Resumed);
        }
        Ok(())
    }

    fn apply_batch(&self, mut batch: WatchBatch) {
        let mut subscribers = lock_ignoring_poison(&self.subscribers);
        let mut contents = self.contents_mut();
        if batch.revision <= contents.revision {
            return;
        }
        batch.events.retain(|event| {
            let mut ranges = self.ranges.iter();
            event.kv.mod_revision > contents.revision
                && ranges.any(|range| range.contains(&event.kv.key))
        });
        let ended = batch.events.iter().map(|event| contents.apply_event(event));
        let ended: Vec<_> = ended.collect();
        contents.revision = batch.revision;
        drop(contents);
        for (event, ended) in batch.events.iter().zip(&ended) {
            let before = ended.as_ref().map(|entry| entry.value.decompress());
            let change = KvCacheEvent::Key {
                key: &event.kv.key,
                before: before.as_deref(),
                now: (event.kind == KvEventKind::Put).then_some(&event.kv.value),
            };
            self.notify_subscribers(&mut subscribers, change);
        }
        self.update_progress(|progress| progress.revision = progress.revision.max(batch.revision));
    }

    fn mark_disconnected(&self, error: &KvError) {
        *lock_ignoring_poison(&self.failure) = error.to_string();
        let mut subscribers = lock_ignoring_poison(&self.subscribers);
        if lock_ignoring_poison(&self.progress).state != ConnectionState::Lost {
            tracing::info!(%error, "the cache keeps its last contents");
            self.update_progress(|progress| progress.state = ConnectionState::Lost);
            self.notify_subscribers(&mut subscribers, KvCacheEvent::Lost);
        }
    }
}
