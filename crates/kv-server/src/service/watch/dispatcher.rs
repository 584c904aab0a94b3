//! Where what happens meets those who watch.
//!
//! As in etcd (`server/storage/mvcc/watchable_store.go`), a watcher is *synced* if all that
//! happens is put into its stream's queue at once, and *unsynced* while it reads the past from
//! the tables: because it asked for it, or because its stream's queue was full. No watcher holds
//! the others up, and what a stream keeps in memory is bounded.
//!
//! The machine calls while it holds its lock; so what is done within its `read` is either before
//! a change or after it. Locks are taken in the order machine, hub, stream.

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

/// All that happened in one revision.
#[derive(Debug, Clone)]
pub struct RevisionEvents {
    pub revision: Revision,
    pub events: Arc<[KvEvent]>,
}

/// Which of a batch's events are meant.
#[derive(Debug, Clone)]
pub enum SelectedEventIndexes {
    All,
    Some(Vec<usize>),
}

/// A stream's number, and the watcher's id there.
type WatcherId = (u64, i64);

#[derive(Default)]
pub struct WatchDispatcher {
    inner: Mutex<WatchDispatcherState>,
    watchers: AtomicUsize,
}

struct WatchDispatcherState {
    watchers: WatcherIndex<WatcherId, Arc<SharedWatchStream>>,
    streams: HashMap<u64, Arc<SharedWatchStream>>,
    next_stream: u64,
}

impl Default for WatchDispatcherState {
    fn default() -> Self {
        Self {
            watchers: WatcherIndex::new(),
            streams: HashMap::new(),
            next_stream: 0,
        }
    }
}

impl WatchDispatcher {
    pub fn count_streams_and_watchers(&self) -> (usize, usize) {
        let streams = lock_ignoring_poison(&self.inner).streams.len();
        (streams, self.watchers.load(Ordering::Relaxed))
    }

    pub fn count_unsynced_watchers(&self) -> usize {
        let inner = lock_ignoring_poison(&self.inner);
        inner
            .streams
            .values()
            .map(|s| s.lock_state().unsynced.len())
            .sum()
    }

    pub fn create_stream(&self) -> Arc<SharedWatchStream> {
        let mut inner = lock_ignoring_poison(&self.inner);
        let number = inner.next_stream;
        inner.next_stream += 1;
        let stream = SharedWatchStream::new(number);
        inner.streams.insert(number, Arc::clone(&stream));
        stream
    }

    pub fn remove_stream(
        &self,
        number: u64,
        watchers: impl ExactSizeIterator<Item = (i64, Arc<WatchedKeyRange>)>,
    ) {
        let mut inner = lock_ignoring_poison(&self.inner);
        inner.streams.remove(&number);
        self.watchers.fetch_sub(watchers.len(), Ordering::Release);
        for (id, span) in watchers {
            inner.watchers.remove(&span, &(number, id));
        }
    }

    /// Adds a watcher; to be called while the machine is read.
    pub fn add_watcher(&self, stream: &Arc<SharedWatchStream>, id: i64, span: &WatchedKeyRange) {
        self.watchers.fetch_add(1, Ordering::Release);
        let place = (stream.stream_id(), id);
        let mut inner = lock_ignoring_poison(&self.inner);
        inner.watchers.insert(span, place, Arc::clone(stream));
    }

    pub fn remove_watcher(&self, number: u64, id: i64, span: &WatchedKeyRange) {
        self.watchers.fetch_sub(1, Ordering::Release);
        lock_ignoring_poison(&self.inner)
            .watchers
            .remove(span, &(number, id));
    }
}

impl fmt::Debug for WatchDispatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchDispatcher").finish_non_exhaustive()
    }
}

impl ApplyObserver for WatchDispatcher {
    fn needs_events(&self) -> bool {
        self.watchers.load(Ordering::Acquire) > 0
    }

    fn on_events_applied(&self, revision: Revision, events: &Arc<[KvEvent]>) {
        let inner = lock_ignoring_poison(&self.inner);
        let events = Arc::clone(events);
        let batch = RevisionEvents { revision, events };
        if let [event] = &*batch.events {
            return inner
                .watchers
                .for_each_watcher_of_key(&event.kv.key, |(_, id), stream| {
                    stream.queue_events_or_mark_unsynced(*id, &batch, &SelectedEventIndexes::All);
                });
        }
        let mut picked: HashMap<WatcherId, (&Arc<SharedWatchStream>, Vec<usize>)> = HashMap::new();
        for (place, event) in batch.events.iter().enumerate() {
            inner
                .watchers
                .for_each_watcher_of_key(&event.kv.key, |watcher, stream| {
                    let (_, places) = picked.entry(*watcher).or_insert((stream, Vec::new()));
                    places.push(place);
                });
        }
        for ((_, id), (stream, places)) in picked {
            let picked = if places.len() == batch.events.len() {
                SelectedEventIndexes::All
            } else {
                SelectedEventIndexes::Some(places)
            };
            stream.queue_events_or_mark_unsynced(id, &batch, &picked);
        }
    }

    fn on_snapshot_installed(&self, _revision: Revision) {
        for stream in lock_ignoring_poison(&self.inner).streams.values() {
            stream.mark_all_unsynced();
        }
    }
}
