//! The state of one client's `Watch` call: its watchers, and the queue of responses to send.
//!
//! The queue is bounded, because a client may stop reading. If it is full when a revision arrives,
//! the watcher becomes unsynced, and just remembers that `next_revision`. It later reads the
//! store's history from there, so the client misses nothing.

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

/// The bytes of queued events at which a stream's queue is full. A watcher that gets further events
/// then becomes unsynced, and reads them from the history later.
const MAX_QUEUE_BYTES: usize = 1024 * 1024;

/// The number of queued control responses (created, cancelled) at which the stream stops reading
/// requests (etcd: `ctrlStreamBufLen`).
const MAX_QUEUED_CONTROL_RESPONSES: usize = 64;

/// The maximum total bytes of the keys that one stream watches, including each watcher's overhead.
const MAX_KEY_BYTES_PER_STREAM: usize = 16 * 1024 * 1024;

/// The approximate memory of a watcher in bytes, besides its key.
const WATCHER_OVERHEAD_BYTES: usize = 256;

#[derive(Debug, Clone)]
pub struct WatchSpec {
    /// The watched keys, in the form by which the dispatcher finds watchers.
    pub key_range: Arc<WatchedKeyRange>,
    /// The request's `key` and `range_end`, for reading history.
    pub range: (Vec<u8>, Vec<u8>),
    pub no_put: bool,
    pub no_delete: bool,
    pub prev_kv: bool,
    /// Whether a large response may be split into fragments.
    pub fragment: bool,
    /// The first revision to report; 0 means the next change.
    pub start_revision: Revision,
}

impl WatchSpec {
    fn memory_bytes(&self) -> usize {
        self.key_range.size_bytes() + WATCHER_OVERHEAD_BYTES
    }

    pub fn matches_event_filter(&self, event: &KvEvent) -> bool {
        match event.kind {
            KvEventKind::Put => !self.no_put,
            KvEventKind::Delete => !self.no_delete,
        }
    }
}

#[derive(Debug)]
pub struct Watcher {
    pub spec: Arc<WatchSpec>,
    /// The first revision that has been neither queued nor sent.
    pub next_revision: Revision,
    /// Whether new events are queued directly; otherwise the watcher is still reading history.
    pub synced: bool,
    /// Whether the watcher was cancelled because of compaction. It stays in the map only to reserve
    /// its id.
    pub compacted: bool,
    /// Whether the watcher gets a progress notification, which is a response without events, when
    /// the periodic timer next fires:
    ///
    /// - `Some(true)`: it does, because it has been quiet.
    /// - `Some(false)`: it does not, because it has had events in this interval.
    /// - `None`: the client did not ask for notifications, or the watcher was cancelled.
    pub progress_due: Option<bool>,
}

impl Watcher {
    /// Returns whether the watcher wants progress notifications, and has had no events since it was
    /// created or the timer last fired.
    pub fn is_progress_due(&self) -> bool {
        self.progress_due == Some(true)
    }

    /// Sets whether a progress notification is due, if the client asked for notifications.
    pub fn set_progress_due(&mut self, is_due: bool) {
        if let Some(progress_due) = &mut self.progress_due {
            *progress_due = is_due;
        }
    }

    fn new(spec: WatchSpec, current_revision: Revision, progress_notify: bool) -> Self {
        let from_now = spec.start_revision == 0;
        Self {
            next_revision: if from_now { current_revision + 1 } else { spec.start_revision },
            // A watcher that starts now or in the future has no history to read first.
            synced: from_now || spec.start_revision > current_revision,
            spec: Arc::new(spec),
            compacted: false,
            progress_due: progress_notify.then_some(true),
        }
    }
}

#[derive(Debug)]
pub enum WatchQueueItem {
    /// A finished response, such as the confirmation that a watcher was created.
    Control(WatchResponse),
    /// The watcher's id, the events of one revision, and which of them to send.
    Events(i64, RevisionEvents, SelectedEventIndexes),
}

#[derive(Default)]
pub struct WatchStreamState {
    pub watchers: HashMap<i64, Watcher>,
    /// Where the search for a free watcher id starts.
    next_id: i64,
    /// The bytes counted against `MAX_KEY_BYTES_PER_STREAM`.
    key_bytes: usize,
    pub queue: VecDeque<WatchQueueItem>,
    queue_bytes: usize,
    queued_control_responses: usize,
    /// The ids of the watchers that are behind, in the order in which they read history.
    pub unsynced: VecDeque<i64>,
    /// Whether the client has sent a progress request that is not answered yet.
    pub progress_requested: bool,
    /// The error that ends the stream once the queue has been sent.
    pub error: Option<Status>,
    waker: Option<Waker>,
}

impl WatchStreamState {
    pub fn queue_control_response(&mut self, response: WatchResponse) {
        self.queued_control_responses += 1;
        self.queue.push_back(WatchQueueItem::Control(response));
        self.wake();
    }

    pub fn pop_queued_item(&mut self) -> Option<WatchQueueItem> {
        let item = self.queue.pop_front()?;
        match &item {
            WatchQueueItem::Control(_) => self.queued_control_responses -= 1,
            WatchQueueItem::Events(_, batch, selection) => {
                self.queue_bytes -= batch.estimate_selected_events_bytes(selection);
            }
        }
        Some(item)
    }

    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.unsynced.is_empty()
    }

    /// Returns whether there is a queued item, history to read, or a progress request to answer.
    /// The task that sends the responses must not wait then, because `wake` does nothing before
    /// that task has registered its waker.
    pub fn has_anything_to_send(&self) -> bool {
        !self.is_idle() || self.progress_requested
    }

    pub fn has_progress_notify_watcher(&self) -> bool {
        self.watchers.values().any(|watcher| watcher.progress_due.is_some())
    }

    pub fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    pub fn register_waker(&mut self, waker: &Waker) {
        self.waker = Some(waker.clone());
    }

    /// Returns the id for a new watcher: `requested_id`, or the next free id if `requested_id` is
    /// 0. Returns `None` if the requested id is already in use.
    fn allocate_watch_id(&mut self, requested_id: i64) -> Option<i64> {
        if requested_id != 0 {
            return (!self.watchers.contains_key(&requested_id)).then_some(requested_id);
        }

        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        let id = self.next_id;
        self.next_id += 1;
        Some(id)
    }

    pub fn remove_watcher(&mut self, id: i64) -> Option<Watcher> {
        let watcher = self.watchers.remove(&id)?;
        self.key_bytes -= watcher.spec.memory_bytes();
        self.unsynced.retain(|other| *other != id);

        let queue_bytes = &mut self.queue_bytes;
        self.queue.retain(|item| match item {
            WatchQueueItem::Events(watcher_id, batch, selection) if *watcher_id == id => {
                *queue_bytes -= batch.estimate_selected_events_bytes(selection);
                false
            }
            _ => true,
        });
        Some(watcher)
    }
}

/// A watch stream's state, shared by the dispatcher, the request handler and the response stream.
pub struct SharedWatchStream {
    stream_id: u64,
    state: Mutex<WatchStreamState>,
    /// Notified when control responses have been sent, so that the queue has space again.
    queue_space: Notify,
}

impl SharedWatchStream {
    pub fn new(stream_id: u64) -> Arc<Self> {
        Arc::new(Self { stream_id, state: Mutex::default(), queue_space: Notify::new() })
    }

    pub fn stream_id(&self) -> u64 {
        self.stream_id
    }

    pub fn lock_state(&self) -> MutexGuard<'_, WatchStreamState> {
        lock_ignoring_poison(&self.state)
    }

    /// Waits until fewer than `MAX_QUEUED_CONTROL_RESPONSES` are queued, so that a client that
    /// sends requests without reading cannot grow the queue without end.
    pub async fn wait_for_queue_space(&self) {
        loop {
            let notified = self.queue_space.notified();
            if self.lock_state().queued_control_responses < MAX_QUEUED_CONTROL_RESPONSES {
                return;
            }
            notified.await;
        }
    }

    pub fn wake_waiter_if_queue_has_space(&self, state: &WatchStreamState) {
        if state.queued_control_responses < MAX_QUEUED_CONTROL_RESPONSES {
            self.queue_space.notify_one();
        }
    }

    /// Adds a watcher, and queues the response that `created_response` builds from its id and the
    /// current revision (etcd: `watchStream.Watch`).
    ///
    /// If `requested_id` is 0, a free id is chosen. The inner result is the watcher's id, or the
    /// reason for rejecting this one watcher, after which the stream goes on.
    ///
    /// An error, such as exceeding `MAX_KEY_BYTES_PER_STREAM`, must end the stream.
    pub fn create_watcher(
        self: &Arc<Self>,
        dispatcher: &WatchDispatcher,
        state_machine: &StateMachine,
        requested_id: i64,
        spec: WatchSpec,
        progress_notify: bool,
        created_response: impl FnOnce(i64, Revision) -> WatchResponse,
    ) -> Result<Result<i64, &'static str>, Status> {
        let mut state = self.lock_state();
        let watcher_bytes = spec.memory_bytes();
        if state.key_bytes + watcher_bytes > MAX_KEY_BYTES_PER_STREAM {
            return Err(Status::resource_exhausted("etcdserver: too many watchers"));
        }
        let Some(id) = state.allocate_watch_id(requested_id) else {
            return Ok(Err("mvcc: duplicate watch ID provided on the WatchStream"));
        };
        // The stream's lock is released here and taken again below, because it has to be taken
        // after the state machine's.
        drop(state);

        // Register the watcher under the state machine's lock, so that it misses no event.
        let key_range = Arc::clone(&spec.key_range);
        let result = state_machine.with_reader(|reader| {
            let revision = reader.revision();
            dispatcher.add_watcher(self, id, &key_range);
            let mut state = self.lock_state();
            let watcher = Watcher::new(spec, revision, progress_notify);
            if !watcher.synced {
                state.unsynced.push_back(id);
            }
            state.key_bytes += watcher_bytes;
            state.watchers.insert(id, watcher);
            state.queue_control_response(created_response(id, revision));
            Ok(())
        });
        result.map_err(|error| Status::from(EtcdError::from(error)))?;
        Ok(Ok(id))
    }

    /// Returns whether the watcher existed.
    pub fn cancel_watcher(&self, dispatcher: &WatchDispatcher, id: i64) -> bool {
        let removed = self.lock_state().remove_watcher(id);
        let Some(watcher) = removed else { return false };
        // A watcher that was cancelled because its history had been compacted has left the
        // dispatcher already.
        if !watcher.compacted {
            dispatcher.remove_watcher(self.stream_id, id, &watcher.spec.key_range);
        }
        true
    }

    /// Queues the events that pass a watcher's filters. If the queue is full, marks the watcher as
    /// unsynced, so that it reads them from history later.
    pub fn queue_events_or_mark_unsynced(
        &self,
        id: i64,
        batch: &RevisionEvents,
        selection: &SelectedEventIndexes,
    ) {
        let mut state = self.lock_state();
        let queue_full = state.queue_bytes >= MAX_QUEUE_BYTES;
        let WatchStreamState { watchers, unsynced, .. } = &mut *state;
        // The watcher may have been cancelled since the dispatcher looked it up.
        let Some(watcher) = watchers.get_mut(&id) else {
            return;
        };
        // A watcher that is behind (not `synced`) finds the events in the history. A synced one may
        // have asked to start at a later revision.
        if !watcher.synced || batch.revision < watcher.next_revision {
            return;
        }

        let Some(filtered_selection) =
            batch.apply_watch_filters_to_selection(selection, &watcher.spec)
        else {
            // The filters leave nothing to send, so this revision is done.
            watcher.next_revision = batch.revision + 1;
            return;
        };
        if queue_full {
            watcher.synced = false;
            watcher.next_revision = batch.revision;
            unsynced.push_back(id);
            return;
        }

        watcher.next_revision = batch.revision + 1;
        state.queue_bytes += batch.estimate_selected_events_bytes(&filtered_selection);
        state.queue.push_back(WatchQueueItem::Events(id, batch.clone(), filtered_selection));
        state.wake();
    }

    pub fn mark_all_unsynced(&self) {
        let mut state = self.lock_state();
        let WatchStreamState { watchers, unsynced, .. } = &mut *state;
        for (id, watcher) in watchers {
            if watcher.synced {
                watcher.synced = false;
                unsynced.push_back(*id);
            }
        }
        state.wake();
    }

    /// Ends the client's call with `status`, once the queued responses have been sent.
    pub fn end_with_error(&self, status: Status) {
        let mut state = self.lock_state();
        state.error = Some(status);
        state.wake();
    }

    pub fn close(&self, dispatcher: &WatchDispatcher) {
        let mut state = self.lock_state();
        let watchers = std::mem::take(&mut state.watchers);
        state.queue.clear();
        drop(state);

        // Watchers cancelled by compaction have already been removed from the dispatcher.
        let key_ranges: Vec<_> = watchers
            .into_iter()
            .filter(|(_, watcher)| !watcher.compacted)
            .map(|(id, watcher)| (id, Arc::clone(&watcher.spec.key_range)))
            .collect();
        dispatcher.remove_stream(self.stream_id, key_ranges.into_iter());
    }
}

impl RevisionEvents {
    pub fn selected_events<'a>(
        &'a self,
        selection: &'a SelectedEventIndexes,
    ) -> impl Iterator<Item = &'a KvEvent> {
        // One of the two slices is empty. Chaining them gives both cases the same iterator type.
        let mut whole_batch: &[KvEvent] = &[];
        let mut indexes: &[usize] = &[];
        match selection {
            SelectedEventIndexes::All => whole_batch = &self.events,
            SelectedEventIndexes::Some(selected) => indexes = selected,
        }

        let indexed_events = indexes.iter().filter_map(|index| self.events.get(*index));
        whole_batch.iter().chain(indexed_events)
    }

    fn estimate_selected_events_bytes(&self, selection: &SelectedEventIndexes) -> usize {
        self.selected_events(selection).map(estimate_event_bytes).sum()
    }

    /// Narrows `selection` to the events that pass a watcher's filters. Returns `None` if no event
    /// passes.
    fn apply_watch_filters_to_selection(
        &self,
        selection: &SelectedEventIndexes,
        spec: &WatchSpec,
    ) -> Option<SelectedEventIndexes> {
        if !spec.no_put && !spec.no_delete {
            return Some(selection.clone());
        }
        let passes_filter = |index: &usize| {
            self.events.get(*index).is_some_and(|event| spec.matches_event_filter(event))
        };

        let indexes: Vec<_> = match selection {
            SelectedEventIndexes::All => (0..self.events.len()).filter(passes_filter).collect(),
            SelectedEventIndexes::Some(selected_indexes) => {
                selected_indexes.iter().copied().filter(passes_filter).collect()
            }
        };
        (!indexes.is_empty()).then_some(SelectedEventIndexes::Some(indexes))
    }
}

/// Returns roughly how much memory `event` takes, including the key's previous value if it has one.
pub fn estimate_event_bytes(event: &KvEvent) -> usize {
    const KV_METADATA_BYTES: usize = 32;
    let kv_bytes = |kv: &KeyValue| KV_METADATA_BYTES + kv.key.len() + kv.value.len();
    kv_bytes(&event.kv) + event.prev_kv.as_ref().map_or(0, kv_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_progress_request_is_work_for_an_idle_stream() {
        let mut state = WatchStreamState::default();
        assert!(!state.has_anything_to_send());

        state.progress_requested = true;
        assert!(state.is_idle());
        assert!(state.has_anything_to_send());
    }
}
