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

use super::index::{Index, Span};
use super::stream::Shared;
use crate::machine::Observer;
use netpipe_base::locked;
use netpipe_store::Revision;
use netpipe_store::state::Event;

/// All that happened in one revision.
#[derive(Debug, Clone)]
pub struct Batch {
    pub revision: Revision,
    pub events: Arc<[Event]>,
}

/// Which of a batch's events are meant.
#[derive(Debug, Clone)]
pub enum Picked {
    All,
    Some(Vec<usize>),
}

/// A stream's number, and the watcher's id there.
type WatcherId = (u64, i64);

#[derive(Default)]
pub struct Hub {
    inner: Mutex<Inner>,
    watchers: AtomicUsize,
}

struct Inner {
    watchers: Index<WatcherId, Arc<Shared>>,
    streams: HashMap<u64, Arc<Shared>>,
    next_stream: u64,
}

impl Default for Inner {
    fn default() -> Self {
        Self {
            watchers: Index::new(),
            streams: HashMap::new(),
            next_stream: 0,
        }
    }
}

impl Hub {
    pub fn counts(&self) -> (usize, usize) {
        let streams = locked(&self.inner).streams.len();
        (streams, self.watchers.load(Ordering::Relaxed))
    }

    pub fn slow(&self) -> usize {
        let inner = locked(&self.inner);
        inner
            .streams
            .values()
            .map(|s| s.state().unsynced.len())
            .sum()
    }

    pub fn join(&self) -> Arc<Shared> {
        let mut inner = locked(&self.inner);
        let number = inner.next_stream;
        inner.next_stream += 1;
        let stream = Shared::new(number);
        inner.streams.insert(number, Arc::clone(&stream));
        stream
    }

    pub fn leave(&self, number: u64, watchers: impl ExactSizeIterator<Item = (i64, Arc<Span>)>) {
        let mut inner = locked(&self.inner);
        inner.streams.remove(&number);
        self.watchers.fetch_sub(watchers.len(), Ordering::Release);
        for (id, span) in watchers {
            inner.watchers.remove(&span, &(number, id));
        }
    }

    /// Adds a watcher; to be called while the machine is read.
    pub fn add(&self, stream: &Arc<Shared>, id: i64, span: &Span) {
        self.watchers.fetch_add(1, Ordering::Release);
        let place = (stream.number(), id);
        let mut inner = locked(&self.inner);
        inner.watchers.insert(span, place, Arc::clone(stream));
    }

    pub fn remove(&self, number: u64, id: i64, span: &Span) {
        self.watchers.fetch_sub(1, Ordering::Release);
        locked(&self.inner).watchers.remove(span, &(number, id));
    }
}

impl fmt::Debug for Hub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hub").finish_non_exhaustive()
    }
}

impl Observer for Hub {
    fn wants(&self) -> bool {
        self.watchers.load(Ordering::Acquire) > 0
    }

    fn happened(&self, revision: Revision, events: &Arc<[Event]>) {
        let inner = locked(&self.inner);
        let events = Arc::clone(events);
        let batch = Batch { revision, events };
        if let [event] = &*batch.events {
            return inner.watchers.concerned(&event.kv.key, |(_, id), stream| {
                stream.offer(*id, &batch, &Picked::All);
            });
        }
        let mut picked: HashMap<WatcherId, (&Arc<Shared>, Vec<usize>)> = HashMap::new();
        for (place, event) in batch.events.iter().enumerate() {
            inner.watchers.concerned(&event.kv.key, |watcher, stream| {
                let (_, places) = picked.entry(*watcher).or_insert((stream, Vec::new()));
                places.push(place);
            });
        }
        for ((_, id), (stream, places)) in picked {
            let picked = if places.len() == batch.events.len() {
                Picked::All
            } else {
                Picked::Some(places)
            };
            stream.offer(id, &batch, &picked);
        }
    }

    fn replaced(&self, _revision: Revision) {
        for stream in locked(&self.inner).streams.values() {
            stream.unsync();
        }
    }
}
