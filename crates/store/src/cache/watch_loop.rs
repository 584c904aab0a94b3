//! The background thread that keeps a cache in step with the store.
//!
//! After a broken connection, a new watch continues from the cache's revision. The keys are listed
//! anew if the store has compacted that part of its history, or has been restored from a backup and
//! reached that revision again by other changes, which `store_history_matches_cache` detects.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{CacheContents, CacheInner, ConnectionState, KvCacheEvent};
use crate::state::KvEventKind;
use crate::watch::{KvWatch, WatchBatch, WatchableKv};
use crate::{KeyRange, Kv, KvError, KvResult, RangeRequest, RangeResponse, Revision};
use netpipe_base::lock_ignoring_poison;

/// The number of keys listed per request, so that responses stay small and the embedded store is
/// locked only briefly.
const LIST_PAGE_KEYS: i64 = 500;

/// The minimum and maximum delay before reconnecting; the delay doubles after each failure.
const MIN_RECONNECT_DELAY: Duration = Duration::from_millis(10);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The start revision of a watch that reports only future changes.
const FROM_NOW: Revision = 0;

/// The error that makes the cache load all keys again. A store returns `Compacted` if it has
/// discarded the changes that the watch needs next. This module also returns it for other reasons,
/// such as a store that was restored from a backup.
const MUST_LIST_AGAIN: KvError = KvError::Compacted;

struct Connection {
    watch: Box<dyn KvWatch>,
    /// Keeps the store open while the watch runs.
    _store: Arc<dyn WatchableKv>,
}

/// Keeps the cache synced with its store until the last [`super::KvCache`] is dropped.
pub(super) fn keep_cache_synced_until_stopped(cache: &CacheInner) {
    let mut delay = MIN_RECONNECT_DELAY;
    loop {
        let start = Instant::now();
        let connection = cache.connect_and_sync();
        let was_connected = connection.is_ok();
        let error = match connection {
            Ok(connection) => cache.follow_changes(connection),
            Err(error) => error,
        };
        if lock_ignoring_poison(&cache.progress).stopped {
            return;
        }

        tracing::debug!(%error, "the watch of the store has ended");
        match error {
            KvError::Compacted => lock_ignoring_poison(&cache.progress).must_list = true,
            // Do not report a disconnection yet: another member may take over immediately.
            _ if was_connected => {}
            error => cache.mark_disconnected(&error),
        }

        let was_stable = was_connected && start.elapsed() > MAX_RECONNECT_DELAY;
        delay = if was_stable { MIN_RECONNECT_DELAY } else { (delay * 2).min(MAX_RECONNECT_DELAY) };
        cache.waker.sleep_unless_woken(delay);
    }
}

/// Reads from `store` at the cache's `revision`. A store that has not reached that revision has
/// another history than the cache, so the result is then `MUST_LIST_AGAIN`.
fn read_at_revision(
    store: &dyn Kv,
    request: RangeRequest,
    revision: Revision,
) -> KvResult<RangeResponse> {
    match store.range(&request.at_revision(revision)) {
        Err(KvError::FutureRevision) => Err(MUST_LIST_AGAIN),
        result => result,
    }
}

/// Adds the keys of `range` to `contents`, page by page. All pages are read at the revision of
/// `contents`; if that is 0, the first page sets it.
fn load_key_range_into_cache_contents(
    store: &dyn Kv,
    range: &KeyRange,
    contents: &mut CacheContents,
) -> KvResult<()> {
    let mut request =
        RangeRequest::for_range(range.key.clone(), range.end.clone()).with_limit(LIST_PAGE_KEYS);
    loop {
        request.revision = contents.revision;
        let page = store.range(&request)?;
        if contents.revision == 0 {
            contents.revision = page.revision;
        }
        for pair in &page.kvs {
            contents.insert(pair);
        }

        // Continue at the smallest key after the last one.
        match page.kvs.last() {
            Some(last) if page.more => request.key = [&last.key[..], &[0]].concat(),
            _ => return Ok(()),
        }
    }
}

impl CacheInner {
    /// Opens a watch that delivers every change after the cached contents. Loads all keys from the
    /// store if `must_list` is set.
    fn connect_and_sync(&self) -> KvResult<Connection> {
        let store = self.store.get_or_open()?;
        let must_list = lock_ignoring_poison(&self.progress).must_list;

        // Use one watch for all ranges, so that a transaction's changes arrive together. Open it
        // before listing, so that no compaction can come in between.
        let start_revision = if must_list { FROM_NOW } else { self.contents().revision + 1 };
        let covering_range = KeyRange::smallest_covering(&self.ranges);
        let watch = Arc::clone(&store).watch(&covering_range, start_revision, &self.waker)?;

        if must_list {
            self.reload_cache_from_store(&*store)?;
        } else if self.store_history_matches_cache(&*store)? {
            self.mark_reconnected_and_notify_subscribers();
        } else {
            return Err(MUST_LIST_AGAIN);
        }
        Ok(Connection { watch, _store: store })
    }

    /// Applies changes until the watch fails, the keys must be listed again, or the cache is
    /// dropped. Returns the watch's error, or else `MUST_LIST_AGAIN`.
    fn follow_changes(&self, mut connection: Connection) -> KvError {
        loop {
            let progress = *lock_ignoring_poison(&self.progress);
            if progress.stopped || progress.must_list {
                return MUST_LIST_AGAIN;
            }
            match connection.watch.next_batch() {
                Ok(batch) => self.apply_batch(batch),
                Err(error) => return error,
            }
        }
    }

    fn reload_cache_from_store(&self, store: &dyn Kv) -> KvResult<()> {
        let min_read_revision_before = lock_ignoring_poison(&self.progress).min_read_revision;
        let mut new_contents = CacheContents::default();

        for range in &self.ranges {
            load_key_range_into_cache_contents(store, range, &mut new_contents)?;
        }

        let revision = new_contents.revision;
        let mut subscribers = lock_ignoring_poison(&self.subscribers);
        *self.contents_mut() = new_contents;
        self.notify_subscribers(&mut subscribers, KvCacheEvent::Listed);
        self.update_progress(|progress| {
            // Reads need not wait for writes from before the listing: those are either in the new
            // contents, or were lost because the store was replaced. A write during the listing has
            // changed `min_read_revision`, and must still be waited for.
            if progress.min_read_revision == min_read_revision_before {
                progress.min_read_revision = 0;
            }
            progress.revision = revision;
            progress.state = ConnectionState::Current;
            progress.must_list = false;
        });
        Ok(())
    }

    /// Returns whether the store still has the history that the cached contents came from. A store
    /// restored from a backup may have reached the cached revision again with different changes.
    fn store_history_matches_cache(&self, store: &dyn Kv) -> KvResult<bool> {
        let contents = self.contents();
        let revision = contents.revision;
        let newest = contents.last_modified_key();
        drop(contents);

        let mut is_equal = true;
        if let Some(newest) = newest {
            let request = RangeRequest::for_key(newest.key.clone());
            is_equal = read_at_revision(store, request, revision)?.kvs == [newest];
        }
        for range in &self.ranges {
            let count = read_at_revision(store, range.build_key_count_request(), revision)?.count;
            is_equal &= count == self.contents().count_keys(range);
        }
        Ok(is_equal)
    }

    fn mark_reconnected_and_notify_subscribers(&self) {
        let mut subscribers = lock_ignoring_poison(&self.subscribers);
        if lock_ignoring_poison(&self.progress).state == ConnectionState::Lost {
            self.update_progress(|progress| progress.state = ConnectionState::Current);
            self.notify_subscribers(&mut subscribers, KvCacheEvent::Resumed);
        }
    }

    fn apply_batch(&self, mut batch: WatchBatch) {
        let mut subscribers = lock_ignoring_poison(&self.subscribers);
        let mut contents = self.contents_mut();
        // Skip a batch that has nothing new. The watch may only have been woken, or the keys were
        // loaded at a revision that includes the batch.
        if batch.revision <= contents.revision {
            return;
        }

        let is_cached = |key: &[u8]| self.ranges.iter().any(|range| range.contains(key));
        // The watch was opened before the listing, so its first events may be old. It also covers
        // the gaps between the cached ranges.
        batch
            .events
            .retain(|event| event.kv.mod_revision > contents.revision && is_cached(&event.kv.key));

        let old_entries: Vec<_> =
            batch.events.iter().map(|event| contents.apply_event(event)).collect();
        contents.revision = batch.revision;
        drop(contents);

        for (event, old_entry) in batch.events.iter().zip(&old_entries) {
            let before = old_entry.as_ref().map(|entry| entry.value.decompress());
            let cache_event = KvCacheEvent::Key {
                key: &event.kv.key,
                before: before.as_deref(),
                after: (event.kind == KvEventKind::Put).then_some(&event.kv.value),
            };
            self.notify_subscribers(&mut subscribers, cache_event);
        }
        self.update_progress(|progress| progress.revision = progress.revision.max(batch.revision));
    }

    fn mark_disconnected(&self, error: &KvError) {
        *lock_ignoring_poison(&self.last_error) = error.to_string();
        let mut subscribers = lock_ignoring_poison(&self.subscribers);
        if lock_ignoring_poison(&self.progress).state != ConnectionState::Lost {
            tracing::info!(%error, "the cache keeps its last contents");
            self.update_progress(|progress| progress.state = ConnectionState::Lost);
            self.notify_subscribers(&mut subscribers, KvCacheEvent::Lost);
        }
    }
}
