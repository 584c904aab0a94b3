//! One client's stream of watches: what it watches, and what is to be sent to it.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;

use tokio::sync::Notify;
use tonic::Status;

use super::dispatcher::{RevisionEvents, SelectedEventIndexes, WatchDispatcher};
use super::index::WatchedKeyRange;
use crate::EtcdError;
use crate::state_machine::StateMachine;
use netpipe_base::lock_ignoring_poison;
use netpipe_store::proto::etcdserverpb::WatchResponse;
use netpipe_store::state::{KvEvent, KvEventKind};
use netpipe_store::{KeyValue, Revision};

/// How many bytes of events wait for a stream at most; a watcher whose events do not fit reads
/// them from the tables, when there is room again.
const MAX_QUEUE_BYTES: usize = 1024 * 1024;

/// How many answers to what the client asked wait for it to read them, before more of what it
/// asks is read (etcd: `ctrlStreamBufLen`).
const MAX_QUEUED_CONTROL_RESPONSES: usize = 64;

/// How many bytes of keys a stream may watch.
const MAX_KEY_BYTES_PER_STREAM: usize = 16 * 1024 * 1024;

/// The memory of a watcher besides its key.
const WATCHER_OVERHEAD_BYTES: usize = 256;

#[derive(Debug, Clone)]
pub struct WatchSpec {
    pub span: Arc<WatchedKeyRange>,
    /// The (first) key and the range end, as they were asked for.
    pub range: (Vec<u8>, Vec<u8>),
    pub no_put: bool,
    pub no_delete: bool,
    pub prev_kv: bool,
    /// A long answer in pieces.
    pub fragment: bool,
    /// From where on; 0: from now.
    pub start: Revision,
}

#[derive(Debug)]
pub struct Watcher {
    pub wanted: Arc<WatchSpec>,
    /// The first revision that is not in the queue, and was not sent.
    pub next: Revision,
    /// Whether what happens is put into the queue as it happens.
    pub synced: bool,
    /// Told that its start is compacted: all that is left of it is its id.
    pub compacted: bool,
    /// Whether to tell now and then how far it is, and whether it is time to.
    pub progress: Option<bool>,
}

impl Watcher {
    /// A watcher that begins when the store is at revision `now`.
    fn new(wanted: WatchSpec, now: Revision, progress: bool) -> Self {
        let from_now = wanted.start == 0;
        Self {
            next: if from_now { now + 1 } else { wanted.start },
            synced: from_now || wanted.start > now,
            wanted: Arc::new(wanted),
            compacted: false,
            progress: progress.then_some(true),
        }
    }
}

#[derive(Debug)]
pub enum WatchQueueItem {
    Answer(WatchResponse),
    /// The events for a watcher.
    Events(i64, RevisionEvents, SelectedEventIndexes),
}

#[derive(Default)]
pub struct WatchStreamState {
    pub watchers: HashMap<i64, Watcher>,
    next_id: i64,
    key_bytes: usize,
    pub queue: VecDeque<WatchQueueItem>,
    queue_bytes: usize,
    answers: usize,
    /// The watchers that are not synced, in the order in which they get their turn.
    pub unsynced: VecDeque<i64>,
    /// The client asked how far it is, and is not told yet.
    pub progress_asked: bool,
    /// Why it ends, once all that is queued is sent.
    pub failed: Option<Status>,
    waker: Option<Waker>,
    closed: bool,
}

impl WatchStreamState {
    pub fn queue_control_response(&mut self, response: WatchResponse) {
        self.answers += 1;
        self.queue.push_back(WatchQueueItem::Answer(response));
        self.wake();
    }

    pub fn pop_queued_item(&mut self) -> Option<WatchQueueItem> {
        let item = self.queue.pop_front()?;
        match &item {
            WatchQueueItem::Answer(_) => self.answers -= 1,
            WatchQueueItem::Events(_, batch, picked) => {
                self.queue_bytes -= batch.selected_size_bytes(picked);
            }
        }
        Some(item)
    }

    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.unsynced.is_empty()
    }

    /// Whether a watcher gets progress notifications.
    pub fn has_progress_notify_watcher(&self) -> bool {
        let mut watchers = self.watchers.values();
        watchers.any(|watcher| watcher.progress.is_some())
    }

    pub fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    pub fn register_waker(&mut self, waker: &Waker) {
        self.waker = Some(waker.clone());
    }

    /// The id for a new watcher: the one that was asked for, if it is free, or any for 0.
    fn allocate_watch_id(&mut self, asked: i64) -> Option<i64> {
        if asked != 0 {
            return (!self.watchers.contains_key(&asked)).then_some(asked);
        }
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Some(self.next_id - 1)
    }

    pub fn remove_watcher(&mut self, id: i64) -> Option<Watcher> {
        let watcher = self.watchers.remove(&id)?;
        self.key_bytes -= watcher.wanted.span.size_bytes() + WATCHER_OVERHEAD_BYTES;
        self.unsynced.retain(|other| *other != id);
        let queue_bytes = &mut self.queue_bytes;
        self.queue.retain(|item| match item {
            WatchQueueItem::Events(of, batch, picked) if *of == id => {
                *queue_bytes -= batch.selected_size_bytes(picked);
                false
            }
            _ => true,
        });
        Some(watcher)
    }
}

/// A stream, as the hub and its two ends share it.
pub struct SharedWatchStream {
    number: u64,
    state: Mutex<WatchStreamState>,
    /// Told when answers were sent.
    room: Notify,
}

impl SharedWatchStream {
    pub fn new(number: u64) -> Arc<Self> {
        Arc::new(Self {
            number,
            state: Mutex::default(),
            room: Notify::new(),
        })
    }

    /// The number that the hub knows it by.
    pub fn stream_id(&self) -> u64 {
        self.number
    }

    pub fn lock_state(&self) -> MutexGuard<'_, WatchStreamState> {
        lock_ignoring_poison(&self.state)
    }

    pub async fn wait_for_queue_space(&self) {
        loop {
            let room = self.room.notified();
            if self.lock_state().answers < MAX_QUEUED_CONTROL_RESPONSES {
                return;
            }
            room.await;
        }
    }

    /// Lets what the client asks be read again, if there is room now.
    pub fn notify_queue_space(&self, state: &WatchStreamState) {
        if state.answers < MAX_QUEUED_CONTROL_RESPONSES {
            self.room.notify_one();
        }
    }

    /// Adds a watcher, and queues the answer that it is `created`; returns its id, or why there is
    /// none (etcd: `watchStream.Watch`). An id of 0 is chosen here.
    ///
    /// # Errors
    /// The outer one ends the stream.
    pub fn create_watcher(
        self: &Arc<Self>,
        hub: &WatchDispatcher,
        machine: &StateMachine,
        id: i64,
        wanted: WatchSpec,
        progress: bool,
        created: impl FnOnce(i64, Revision) -> WatchResponse,
    ) -> Result<Result<i64, &'static str>, Status> {
        let mut state = self.lock_state();
        let bytes = wanted.span.size_bytes() + WATCHER_OVERHEAD_BYTES;
        if state.key_bytes + bytes > MAX_KEY_BYTES_PER_STREAM {
            return Err(Status::resource_exhausted("etcdserver: too many watchers"));
        }
        let Some(id) = state.allocate_watch_id(id) else {
            return Ok(Err("mvcc: duplicate watch ID provided on the WatchStream"));
        };
        drop(state);
        let span = Arc::clone(&wanted.span);
        let added = machine.with_reader(|reader| {
            let revision = reader.revision();
            hub.add_watcher(self, id, &span);
            let mut state = self.lock_state();
            let watcher = Watcher::new(wanted, revision, progress);
            if !watcher.synced {
                state.unsynced.push_back(id);
            }
            state.key_bytes += bytes;
            state.watchers.insert(id, watcher);
            state.queue_control_response(created(id, revision));
            Ok(())
        });
        added.map_err(|error| Status::from(EtcdError::from(error)))?;
        Ok(Ok(id))
    }

    pub fn cancel_watcher(&self, hub: &WatchDispatcher, id: i64) -> bool {
        let removed = self.lock_state().remove_watcher(id);
        let Some(watcher) = removed else { return false };
        if !watcher.compacted {
            hub.remove_watcher(self.number, id, &watcher.wanted.span);
        }
        true
    }

    /// Queues what happened for a watcher, if it wants it; what does not fit it will read later.
    pub fn queue_events_or_mark_unsynced(
        &self,
        id: i64,
        batch: &RevisionEvents,
        picked: &SelectedEventIndexes,
    ) {
        let mut state = self.lock_state();
        let full = state.queue_bytes >= MAX_QUEUE_BYTES;
        let WatchStreamState {
            watchers, unsynced, ..
        } = &mut *state;
        let Some(watcher) = watchers.get_mut(&id) else {
            return;
        };
        if !watcher.synced || batch.revision < watcher.next {
            return;
        }
        let Some(picked) = batch.filter_selection(picked, &watcher.wanted) else {
            watcher.next = batch.revision + 1;
            return;
        };
        if full {
            watcher.synced = false;
            watcher.next = batch.revision;
            unsynced.push_back(id);
            return;
        }
        watcher.next = batch.revision + 1;
        state.queue_bytes += batch.selected_size_bytes(&picked);
        state
            .queue
            .push_back(WatchQueueItem::Events(id, batch.clone(), picked));
        state.wake();
    }

    /// Has all watchers read from the tables what they did not get yet.
    pub fn mark_all_unsynced(&self) {
        let mut state = self.lock_state();
        let WatchStreamState {
            watchers, unsynced, ..
        } = &mut *state;
        for (id, watcher) in watchers {
            if watcher.synced {
                watcher.synced = false;
                unsynced.push_back(*id);
            }
        }
        state.wake();
    }

    pub fn end_with_error(&self, status: Status) {
        let mut state = self.lock_state();
        state.failed = Some(status);
        state.wake();
    }

    pub fn close(&self, hub: &WatchDispatcher) {
        let mut state = self.lock_state();
        state.closed = true;
        let watchers = std::mem::take(&mut state.watchers);
        state.queue.clear();
        drop(state);
        // Those that were told of a compaction have left already.
        let spans: Vec<_> = watchers
            .into_iter()
            .filter(|(_, watcher)| !watcher.compacted)
            .map(|(id, watcher)| (id, Arc::clone(&watcher.wanted.span)))
            .collect();
        hub.remove_stream(self.number, spans.into_iter());
    }
}

impl RevisionEvents {
    pub fn selected_events<'a>(
        &'a self,
        picked: &'a SelectedEventIndexes,
    ) -> impl Iterator<Item = &'a KvEvent> {
        let (all, some) = match picked {
            SelectedEventIndexes::All => (&*self.events, &[][..]),
            SelectedEventIndexes::Some(places) => (&[][..], places.as_slice()),
        };
        let some = some.iter().filter_map(|place| self.events.get(*place));
        all.iter().chain(some)
    }

    /// About how many bytes its picked events have.
    fn selected_size_bytes(&self, picked: &SelectedEventIndexes) -> usize {
        self.selected_events(picked).map(estimate_event_bytes).sum()
    }

    /// The picked events that pass a watcher's filters; `None` if none does.
    fn filter_selection(
        &self,
        picked: &SelectedEventIndexes,
        wanted: &WatchSpec,
    ) -> Option<SelectedEventIndexes> {
        if !wanted.no_put && !wanted.no_delete {
            return Some(picked.clone());
        }
        let passes = |place: &usize| {
            self.events
                .get(*place)
                .is_some_and(|e| wanted.matches_event_filter(e))
        };
        let left: Vec<_> = match picked {
            SelectedEventIndexes::All => (0..self.events.len()).filter(passes).collect(),
            SelectedEventIndexes::Some(places) => places.iter().copied().filter(passes).collect(),
        };
        (!left.is_empty()).then_some(SelectedEventIndexes::Some(left))
    }
}

pub fn estimate_event_bytes(event: &KvEvent) -> usize {
    const KV_METADATA_BYTES: usize = 32;
    let kv = |kv: &KeyValue| KV_METADATA_BYTES + kv.key.len() + kv.value.len();
    kv(&event.kv) + event.prev_kv.as_ref().map_or(0, kv)
}

impl WatchSpec {
    pub fn matches_event_filter(&self, event: &KvEvent) -> bool {
        match event.kind {
            KvEventKind::Put => !self.no_put,
            KvEventKind::Delete => !self.no_delete,
        }
    }
}
