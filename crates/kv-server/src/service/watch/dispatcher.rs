//! Passes each change to the keys on to the clients that watch them, in `netpipe kv serve`.
//!
//! A *synced* watcher gets each event straight into its stream's queue. A slow client must neither
//! hold up writes nor use up memory, so when that queue is full, the watcher becomes *unsynced*,
//! and later reads from the history (etcd: `server/storage/mvcc/watchable_store.go`).
//!
//! The state machine calls the dispatcher while holding its lock, so code in `with_reader` runs
//! entirely before or after a change. The lock order is state machine, dispatcher, stream.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use super::index::{WatchedKeyRange, WatcherIndex};
use super::stream_state::SharedWatchStream;
use crate::state_machine::ApplyObserver;
use netpipe_base::lock_ignoring_poison;
use netpipe_store::Revision;
use netpipe_store::state::KvEvent;

#[derive(Debug, Clone)]
pub struct RevisionEvents {
    pub revision: Revision,
    pub events: Arc<[KvEvent]>,
}

/// Which events of a revision match a watcher.
#[derive(Debug, Clone)]
pub enum SelectedEventIndexes {
    All,
    Some(Vec<usize>),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct WatcherId {
    stream: u64,
    watch: i64,
}

#[derive(Default)]
pub struct WatchDispatcher {
    inner: Mutex<WatchDispatcherState>,
    /// The number of watchers in `inner`. It is kept outside the mutex, so that each write to the
    /// store can check it without locking.
    watcher_count: AtomicUsize,
}

struct WatchDispatcherState {
    watchers: WatcherIndex<WatcherId, Arc<SharedWatchStream>>,
    streams: HashMap<u64, Arc<SharedWatchStream>>,
    next_stream: u64,
}

impl Default for WatchDispatcherState {
    fn default() -> Self {
        Self { watchers: WatcherIndex::new(), streams: HashMap::new(), next_stream: 0 }
    }
}

impl WatchDispatcherState {
    /// Queues a `batch` whose only event is `event`. This is the usual case, and needs no grouping.
    fn dispatch_single_event(&self, batch: &RevisionEvents, event: &KvEvent) {
        self.watchers.for_each_watcher_of_key(&event.kv.key, |id, stream| {
            stream.queue_events_or_mark_unsynced(id.watch, batch, &SelectedEventIndexes::All);
        });
    }

    /// Queues each watcher's events together, so that it gets one response per revision.
    fn dispatch_grouped_events(&self, batch: &RevisionEvents) {
        let mut matches: HashMap<WatcherId, (&Arc<SharedWatchStream>, Vec<usize>)> = HashMap::new();
        for (index, event) in batch.events.iter().enumerate() {
            self.watchers.for_each_watcher_of_key(&event.kv.key, |id, stream| {
                let (_, indexes) = matches.entry(*id).or_insert((stream, Vec::new()));
                indexes.push(index);
            });
        }

        for (id, (stream, indexes)) in matches {
            let selection = if indexes.len() == batch.events.len() {
                SelectedEventIndexes::All
            } else {
                SelectedEventIndexes::Some(indexes)
            };
            stream.queue_events_or_mark_unsynced(id.watch, batch, &selection);
        }
    }
}

impl WatchDispatcher {
    pub fn count_streams_and_watchers(&self) -> (usize, usize) {
        let streams = lock_ignoring_poison(&self.inner).streams.len();
        (streams, self.watcher_count.load(Ordering::Relaxed))
    }

    pub fn count_unsynced_watchers(&self) -> usize {
        let inner = lock_ignoring_poison(&self.inner);
        inner.streams.values().map(|stream| stream.lock_state().unsynced.len()).sum()
    }

    pub fn register_new_watch_stream(&self) -> Arc<SharedWatchStream> {
        let mut inner = lock_ignoring_poison(&self.inner);
        let stream_id = inner.next_stream;
        inner.next_stream += 1;
        let stream = SharedWatchStream::new(stream_id);
        inner.streams.insert(stream_id, Arc::clone(&stream));
        stream
    }

    pub fn remove_stream(
        &self,
        stream_id: u64,
        watchers: impl ExactSizeIterator<Item = (i64, Arc<WatchedKeyRange>)>,
    ) {
        let mut inner = lock_ignoring_poison(&self.inner);
        inner.streams.remove(&stream_id);
        self.watcher_count.fetch_sub(watchers.len(), Ordering::Release);
        for (id, key_range) in watchers {
            inner.watchers.remove(&key_range, &WatcherId { stream: stream_id, watch: id });
        }
    }

    /// Adds a watcher. Call this inside the state machine's `with_reader`, so that no event is
    /// missed.
    pub fn add_watcher(
        &self,
        stream: &Arc<SharedWatchStream>,
        id: i64,
        key_range: &WatchedKeyRange,
    ) {
        self.watcher_count.fetch_add(1, Ordering::Release);
        let watcher_id = WatcherId { stream: stream.stream_id(), watch: id };
        let mut inner = lock_ignoring_poison(&self.inner);
        inner.watchers.insert(key_range, watcher_id, Arc::clone(stream));
    }

    pub fn remove_watcher(&self, stream_id: u64, id: i64, key_range: &WatchedKeyRange) {
        self.watcher_count.fetch_sub(1, Ordering::Release);
        lock_ignoring_poison(&self.inner)
            .watchers
            .remove(key_range, &WatcherId { stream: stream_id, watch: id });
    }
}

impl fmt::Debug for WatchDispatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchDispatcher").finish_non_exhaustive()
    }
}

impl ApplyObserver for WatchDispatcher {
    fn needs_events(&self) -> bool {
        self.watcher_count.load(Ordering::Acquire) > 0
    }

    fn on_events_applied(&self, revision: Revision, events: &Arc<[KvEvent]>) {
        let inner = lock_ignoring_poison(&self.inner);
        let events = Arc::clone(events);
        let batch = RevisionEvents { revision, events };

        match &*batch.events {
            [event] => inner.dispatch_single_event(&batch, event),
            _ => inner.dispatch_grouped_events(&batch),
        }
    }

    fn on_snapshot_installed(&self, _revision: Revision) {
        // A snapshot replaces the data without producing events, so the watchers have to find the
        // changes in the history.
        for stream in lock_ignoring_poison(&self.inner).streams.values() {
            stream.mark_all_unsynced();
        }
    }
}
