//! Produces the responses of a client's `Watch` call, only as fast as the client reads them.
//!
//! Unsynced watchers are sent the store's history in batches, taking turns. A *progress
//! notification* promises that everything up to its revision has been sent, so it has to wait until
//! the stream is *idle*, with nothing queued or behind.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::Stream;
use prost::Message as _;
use tokio::task::AbortHandle;
use tokio::time::{Sleep, sleep};
use tonic::Status;

use super::INVALID_WATCH_ID;
use super::index::WatchedKeyRange;
use super::stream_state::{SharedWatchStream, WatchQueueItem, WatchSpec, estimate_event_bytes};
use crate::EtcdError;
use crate::service::EtcdServices;
use netpipe_store::proto::etcdserverpb::WatchResponse;
use netpipe_store::proto::mvccpb;
use netpipe_store::state::{EventHistoryRequest, KvEvent, KvEventKind, MvccReader};
use netpipe_store::{KvError, Revision, prefix_range_end};

/// The maximum number of revisions in one response (etcd: `watchBatchMaxRevs`).
const MAX_REVISIONS_PER_RESPONSE: usize = 1000;

/// Once a response with historical events has reached this size in bytes, no further revisions are
/// added to it.
const MAX_HISTORY_RESPONSE_BYTES: usize = 1024 * 1024;

/// The number of events read from the history at once; small, because each value may have the
/// maximum size.
const HISTORY_EVENTS_PER_READ: usize = 64;

/// The maximum number of reads of the history before yielding to other tasks: about 2048 events.
const MAX_HISTORY_READS_PER_POLL: usize = 32;

/// An upper bound on the bytes that protobuf adds to each event: the tag (1) and the length (5).
const EVENT_FIELD_OVERHEAD_BYTES: usize = 6;

enum CatchUpStep {
    AllSynced,
    NoResponse,
    Response(WatchResponse),
}

pub struct WatchResponseStream {
    services: EtcdServices,
    stream: Arc<SharedWatchStream>,
    /// Responses that are ready to send: the remaining fragments of a response, or progress
    /// notifications.
    pending_responses: VecDeque<WatchResponse>,
    /// The task that handles the client's requests; aborted when this stream is dropped.
    request_task: Option<AbortHandle>,
    /// The timer for periodic progress notifications; `None` until a watcher wants them.
    progress_timer: Option<Pin<Box<Sleep>>>,
    ended: bool,
}

impl Stream for WatchResponseStream {
    type Item = Result<WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if this.ended {
            return Poll::Ready(None);
        }

        loop {
            if let Some(response) = this.pop_queued_response() {
                return Poll::Ready(Some(Ok(response)));
            }
            match this.replay_history_for_unsynced_watcher() {
                CatchUpStep::Response(response) => return Poll::Ready(Some(Ok(response))),
                CatchUpStep::NoResponse => {
                    // Yield to other tasks between batches, because the history may be long.
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                CatchUpStep::AllSynced => {}
            }
            if let Some(response) = this.take_reply_to_progress_request() {
                return Poll::Ready(Some(Ok(response)));
            }

            if let Err(status) = ready!(this.poll_until_something_to_send(cx)) {
                this.ended = true;
                return Poll::Ready(Some(Err(status)));
            }
        }
    }
}

impl WatchResponseStream {
    pub fn new(
        services: EtcdServices,
        shared: Arc<SharedWatchStream>,
        request_task: Option<AbortHandle>,
    ) -> Self {
        Self {
            services,
            stream: shared,
            pending_responses: VecDeque::new(),
            request_task,
            progress_timer: None,
            ended: false,
        }
    }

    /// Watches one key from the revision `start`, for internal use by locks and elections.
    pub fn watch_key(
        services: &EtcdServices,
        key: Vec<u8>,
        start: Revision,
    ) -> Result<Self, Status> {
        // An empty range end selects the single key.
        Self::watch_range(services, key, Vec::new(), start)
    }

    pub fn watch_prefix(
        services: &EtcdServices,
        prefix: Vec<u8>,
        start: Revision,
    ) -> Result<Self, Status> {
        let end = prefix_range_end(&prefix);
        Self::watch_range(services, prefix, end, start)
    }

    fn watch_range(
        services: &EtcdServices,
        key: Vec<u8>,
        range_end: Vec<u8>,
        start: Revision,
    ) -> Result<Self, Status> {
        let key_range = WatchedKeyRange::new(key.clone(), range_end.clone());
        let spec = WatchSpec {
            key_range: Arc::new(key_range.ok_or_else(|| Status::from(EtcdError::EmptyKey))?),
            range: (key, range_end),
            no_put: false,
            no_delete: false,
            prev_kv: false,
            fragment: false,
            start_revision: start,
        };

        let response_stream = Self::new(
            services.clone(),
            services.watch_dispatcher.register_new_watch_stream(),
            None,
        );
        let dispatcher = &services.watch_dispatcher;
        let state_machine = services.node.state_machine();
        let any_free_id = 0;
        let progress_notify = false;
        let created_response = |_, _| WatchResponse::default();
        let id_or_rejection = response_stream.stream.create_watcher(
            dispatcher,
            state_machine,
            any_free_id,
            spec,
            progress_notify,
            created_response,
        )?;
        match id_or_rejection {
            Ok(_) => Ok(response_stream),
            Err(reason) => Err(Status::unknown(reason)),
        }
    }

    /// Waits until there may be something to send. Returns the error that ends the stream, if any.
    fn poll_until_something_to_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        let mut state = self.stream.lock_state();
        if let Some(status) = state.error.take() {
            return Poll::Ready(Err(status));
        }
        if state.has_anything_to_send() {
            return Poll::Ready(Ok(()));
        }

        let wants_progress = state.has_progress_notify_watcher();
        state.register_waker(cx.waker());
        drop(state);

        if wants_progress { self.poll_periodic_progress(cx).map(Ok) } else { Poll::Pending }
    }

    /// Returns the next response that needs no reading of history: a pending response, or one built
    /// from the stream's queue.
    fn pop_queued_response(&mut self) -> Option<WatchResponse> {
        if let Some(response) = self.pending_responses.pop_front() {
            return Some(response);
        }

        let mut state = self.stream.lock_state();
        loop {
            match state.pop_queued_item()? {
                WatchQueueItem::Control(response) => {
                    self.stream.wake_waiter_if_queue_has_space(&state);
                    return Some(response);
                }
                WatchQueueItem::Events(id, batch, selection) => {
                    // The watcher was cancelled after these events were queued.
                    let Some(watcher) = state.watchers.get_mut(&id) else {
                        continue;
                    };
                    // A watcher that gets events needs no progress notification in this interval.
                    watcher.set_progress_due(false);
                    let spec = Arc::clone(&watcher.spec);
                    drop(state);
                    let events = batch
                        .selected_events(&selection)
                        .map(|event| event_to_proto(event, &spec))
                        .collect();
                    return Some(self.build_response_and_queue_fragments(
                        id,
                        batch.revision,
                        events,
                        &spec,
                    ));
                }
            }
        }
    }

    /// Builds a response with `events`. If it must be fragmented, returns the first fragment and
    /// keeps the rest in `pending_responses`.
    fn build_response_and_queue_fragments(
        &mut self,
        watch_id: i64,
        revision: Revision,
        events: Vec<mvccpb::Event>,
        spec: &WatchSpec,
    ) -> WatchResponse {
        let response = WatchResponse {
            header: self.services.response_header(revision),
            watch_id,
            events,
            ..WatchResponse::default()
        };

        let max_bytes = self.services.max_message_bytes();
        if !spec.fragment || response.encoded_len() < max_bytes {
            return response;
        }
        self.pending_responses = split_into_fragments(response, max_bytes);
        self.pending_responses.pop_front().unwrap_or_default()
    }

    fn replay_history_for_unsynced_watcher(&mut self) -> CatchUpStep {
        let (id, spec, start_revision) = {
            let mut state = self.stream.lock_state();
            let Some(id) = state.unsynced.pop_front() else {
                return CatchUpStep::AllSynced;
            };
            // The watcher was cancelled while it waited for its turn.
            let Some(watcher) = state.watchers.get(&id) else {
                return CatchUpStep::NoResponse;
            };
            (id, Arc::clone(&watcher.spec), watcher.next_revision)
        };

        // Advance the watcher under the state machine's lock, so that it misses no event.
        let result = self.services.node.state_machine().with_reader(|reader| {
            let history = read_past_events_batch(reader, &spec, start_revision)?;
            self.advance_watcher_past_history_batch(id, &history);
            Ok(history)
        });

        match result {
            // The batch had no event for this watcher, but the watcher has advanced past it all the
            // same.
            Ok(history) if history.events.is_empty() => CatchUpStep::NoResponse,
            Ok(history) => {
                let response = self.build_response_and_queue_fragments(
                    id,
                    history.revision,
                    history.events,
                    &spec,
                );
                CatchUpStep::Response(response)
            }
            Err(KvError::Compacted) => match self.cancel_compacted_watcher(id) {
                Some(response) => CatchUpStep::Response(response),
                None => CatchUpStep::NoResponse,
            },
            Err(error) => {
                self.stream.end_with_error(EtcdError::from(error).into());
                CatchUpStep::NoResponse
            }
        }
    }

    /// Advances the watcher `id` past the events in `history`. If it is still behind the current
    /// revision, queues it for another read of history.
    fn advance_watcher_past_history_batch(&self, id: i64, history: &HistoryBatch) {
        let mut state = self.stream.lock_state();
        let Some(watcher) = state.watchers.get_mut(&id) else {
            return;
        };

        watcher.next_revision = history.next_revision;
        watcher.synced = history.is_caught_up();
        if !history.events.is_empty() {
            watcher.set_progress_due(false);
        }
        if !watcher.synced {
            state.unsynced.push_back(id);
        }
    }

    /// Cancels a watcher whose next revision has been compacted, and returns the response that
    /// tells the client (etcd: `watcherGroup.chooseAll`).
    fn cancel_compacted_watcher(&mut self, id: i64) -> Option<WatchResponse> {
        let read_compacted_revision = |reader: &MvccReader<'_>| Ok(reader.compacted_revision());
        let compact_revision =
            self.services.node.state_machine().with_reader(read_compacted_revision).unwrap_or(0);

        let mut state = self.stream.lock_state();
        let watcher = state.watchers.get_mut(&id)?;
        // The watcher stays in the stream's map, to reserve its id. It gets no more progress
        // notifications or events.
        watcher.compacted = true;
        watcher.progress_due = None;
        let key_range = Arc::clone(&watcher.spec.key_range);
        drop(state);
        self.services.watch_dispatcher.remove_watcher(self.stream.stream_id(), id, &key_range);

        Some(WatchResponse {
            header: self.services.response_header(0),
            watch_id: id,
            canceled: true,
            compact_revision,
            ..WatchResponse::default()
        })
    }

    /// Returns the response to a pending progress request. Returns `None` if there is no request,
    /// or events are still outstanding. The request is dropped without a response if no watcher is
    /// active, or a watcher starts at a future revision. A store that cannot be read ends the
    /// stream.
    fn take_reply_to_progress_request(&mut self) -> Option<WatchResponse> {
        if !self.stream.lock_state().progress_requested {
            return None;
        }

        // The state machine's lock keeps the revision from advancing between the check for idleness
        // and the reading of the revision.
        let result = self.services.node.state_machine().with_reader(|reader| {
            let mut state = self.stream.lock_state();
            if !state.is_idle() {
                return Ok(None);
            }
            state.progress_requested = false;
            let revision = reader.revision();
            let has_active_watcher = state.watchers.values().any(|watcher| !watcher.compacted);
            let starts_in_future =
                state.watchers.values().any(|watcher| watcher.spec.start_revision > revision);
            Ok((has_active_watcher && !starts_in_future).then_some(revision))
        });
        match result {
            // The answer is for the whole stream, so it has no watcher's id.
            Ok(revision) => Some(self.progress_response(INVALID_WATCH_ID, revision?)),
            Err(error) => {
                // The request is still pending, so `poll_next` would otherwise retry it forever.
                self.stream.end_with_error(EtcdError::from(error).into());
                None
            }
        }
    }

    fn progress_response(&self, watch_id: i64, revision: Revision) -> WatchResponse {
        WatchResponse {
            header: self.services.response_header(revision),
            watch_id,
            ..WatchResponse::default()
        }
    }

    /// Waits for the progress timer. Then queues notifications for the watchers that want them and
    /// had no events in the last interval.
    fn poll_periodic_progress(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let interval = self.services.node.config().watch_progress;
        let timer = self.progress_timer.get_or_insert_with(|| Box::pin(sleep(interval)));
        ready!(timer.as_mut().poll(cx));

        let next_interval = interval_with_jitter(interval, self.stream.stream_id());
        self.progress_timer = Some(Box::pin(sleep(next_interval)));

        let result = self.services.node.state_machine().with_reader(|reader| {
            let revision = reader.revision();
            let mut state = self.stream.lock_state();
            let is_idle = state.is_idle();
            let mut due_ids = Vec::new();
            for (id, watcher) in &mut state.watchers {
                let has_started = watcher.spec.start_revision <= revision;
                if is_idle && has_started && watcher.is_progress_due() {
                    due_ids.push(*id);
                }
                // Assume that the next interval will have no events. Sending an event to the
                // watcher clears `progress_due` again.
                watcher.set_progress_due(true);
            }
            Ok((revision, due_ids))
        });

        if let Ok((revision, due_ids)) = result {
            self.pending_responses =
                due_ids.into_iter().map(|id| self.progress_response(id, revision)).collect();
        }
        Poll::Ready(())
    }
}

/// Lengthens `interval` by up to a tenth, so that the streams' timers do not all fire at once.
fn interval_with_jitter(interval: Duration, stream_id: u64) -> Duration {
    let thousandths = u32::try_from(stream_id % 100).unwrap_or(0);
    interval + interval / 1000 * thousandths
}

#[derive(Default)]
struct HistoryBatch {
    events: Vec<mvccpb::Event>,
    /// The first revision that has not been read yet.
    next_revision: Revision,
    /// The store's current revision.
    revision: Revision,
    revision_count: usize,
    last_event_revision: Revision,
    /// The approximate size of `events`.
    bytes: usize,
}

impl HistoryBatch {
    fn push_event(&mut self, event: &KvEvent, spec: &WatchSpec) {
        // One revision can have several events, as for a transaction, and is counted once.
        if event.kv.mod_revision != self.last_event_revision {
            self.last_event_revision = event.kv.mod_revision;
            self.revision_count += 1;
        }
        self.bytes += estimate_event_bytes(event);
        self.events.push(event_to_proto(event, spec));
    }

    fn is_caught_up(&self) -> bool {
        self.next_revision > self.revision
    }

    fn is_full(&self) -> bool {
        self.revision_count >= MAX_REVISIONS_PER_RESPONSE
            || self.bytes >= MAX_HISTORY_RESPONSE_BYTES
    }
}

/// Reads the events from `start_revision` on, up to the limits of one response.
fn read_past_events_batch(
    reader: &MvccReader<'_>,
    spec: &WatchSpec,
    start_revision: Revision,
) -> Result<HistoryBatch, KvError> {
    let mut history = HistoryBatch { next_revision: start_revision, ..HistoryBatch::default() };
    let (key, range_end) = &spec.range;

    // The number of reads is limited too, because a watcher that matches few events would otherwise
    // read a long history without filling a response.
    for _ in 0..MAX_HISTORY_READS_PER_POLL {
        let revisions_left = MAX_REVISIONS_PER_RESPONSE - history.revision_count;
        let page = reader.read_events(&EventHistoryRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            start_revision: history.next_revision,
            prev_kv: spec.prev_kv,
            limit: HISTORY_EVENTS_PER_READ.min(revisions_left),
        })?;
        for event in &page.events {
            if spec.matches_event_filter(event) {
                history.push_event(event, spec);
            }
        }

        history.next_revision = page.next_revision;
        history.revision = page.revision;
        if history.is_caught_up() || history.is_full() {
            break;
        }
    }
    Ok(history)
}

fn event_to_proto(event: &KvEvent, spec: &WatchSpec) -> mvccpb::Event {
    let kind = match event.kind {
        KvEventKind::Put => mvccpb::event::EventType::Put,
        KvEventKind::Delete => mvccpb::event::EventType::Delete,
    };
    let prev_kv = if spec.prev_kv { event.prev_kv.as_ref() } else { None };
    mvccpb::Event {
        r#type: kind.into(),
        kv: Some(event.kv.clone().into()),
        prev_kv: prev_kv.map(|kv| kv.clone().into()),
    }
}

/// Splits a response into fragments smaller than `max_bytes`, except that a single larger event
/// gets a fragment to itself (etcd: `sendFragments`).
pub fn split_into_fragments(
    mut response: WatchResponse,
    max_bytes: usize,
) -> VecDeque<WatchResponse> {
    // With its events taken out, `response` is the template for each fragment.
    let events = std::mem::take(&mut response.events);
    let empty_len = response.encoded_len();
    let mut fragments: VecDeque<WatchResponse> = VecDeque::new();
    let mut last_fragment_len = empty_len;

    for event in events {
        let event_len = event.encoded_len() + EVENT_FIELD_OVERHEAD_BYTES;
        if let Some(last_fragment) = fragments.back_mut()
            && last_fragment_len + event_len < max_bytes
        {
            last_fragment.events.push(event);
            last_fragment_len += event_len;
        } else {
            fragments.push_back(WatchResponse {
                events: vec![event],
                fragment: true,
                ..response.clone()
            });
            last_fragment_len = empty_len + event_len;
        }
    }

    // `fragment` means that more fragments follow, so the last one must not have it.
    if let Some(last_fragment) = fragments.back_mut() {
        last_fragment.fragment = false;
    }
    fragments
}

impl Drop for WatchResponseStream {
    fn drop(&mut self) {
        if let Some(request_task) = &self.request_task {
            request_task.abort();
        }
        self.stream.close(&self.services.watch_dispatcher);
    }
}
