//! The end of a stream that is sent to the client: pulled as fast as the client reads.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use prost::Message as _;
use tokio::task::AbortHandle;
use tokio::time::{Sleep, sleep};
use tonic::Status;

use super::INVALID_WATCH_ID;
use super::index::WatchedKeyRange;
use super::stream_state::{
    SharedWatchStream, WatchQueueItem, WatchSpec, Watcher, estimate_event_bytes,
};
use crate::EtcdError;
use crate::service::EtcdServices;
use netpipe_store::proto::etcdserverpb::WatchResponse;
use netpipe_store::proto::mvccpb;
use netpipe_store::state::{EventHistoryRequest, KvEvent, KvEventKind, MvccReader};
use netpipe_store::{KvError, Revision, prefix_range_end};

/// How many revisions an answer has at most (etcd: `watchBatchMaxRevs`).
const MAX_REVISIONS_PER_RESPONSE: usize = 1000;

/// How many bytes of the past are put into one answer, if there is more than one revision.
const MAX_HISTORY_RESPONSE_BYTES: usize = 1024 * 1024;

/// How many changes are read at once: each may have a value of the largest size.
const HISTORY_EVENTS_PER_READ: usize = 64;

/// About how many changes are looked at before others get their turn.
const MAX_EVENTS_SCANNED_PER_POLL: usize = 2048;

pub struct WatchResponseStream {
    services: EtcdServices,
    shared: Arc<SharedWatchStream>,
    /// Pieces of an answer that are still to be sent.
    pieces: VecDeque<WatchResponse>,
    /// The reader of the client's requests.
    reader: Option<AbortHandle>,
    tick: Option<Pin<Box<Sleep>>>,
    ended: bool,
}

impl WatchResponseStream {
    pub fn new(
        services: EtcdServices,
        shared: Arc<SharedWatchStream>,
        reader: Option<AbortHandle>,
    ) -> Self {
        Self {
            services,
            shared,
            pieces: VecDeque::new(),
            reader,
            tick: None,
            ended: false,
        }
    }

    /// The events of a key from a revision on, for a part of this member.
    pub fn watch_key(
        services: &EtcdServices,
        key: Vec<u8>,
        start: Revision,
    ) -> Result<Self, Status> {
        Self::watch_range(services, key, Vec::new(), start)
    }

    /// As [`WatchResponseStream::watch_key`], of all keys that start with `prefix`.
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
        let span = WatchedKeyRange::new(key.clone(), range_end.clone());
        let wanted = WatchSpec {
            span: Arc::new(span.ok_or_else(|| Status::from(EtcdError::EmptyKey))?),
            range: (key, range_end),
            no_put: false,
            no_delete: false,
            prev_kv: false,
            fragment: false,
            start,
        };
        let output = Self::new(services.clone(), services.hub.create_stream(), None);
        let hub = &services.hub;
        let machine = services.node.state_machine();
        let created = |_, _| WatchResponse::default();
        let made = output
            .shared
            .create_watcher(hub, machine, 0, wanted, false, created)?;
        made.map_err(Status::unknown)?;
        Ok(output)
    }

    fn pop_queued_response(&mut self) -> Option<WatchResponse> {
        if let Some(piece) = self.pieces.pop_front() {
            return Some(piece);
        }
        let mut state = self.shared.lock_state();
        loop {
            match state.pop_queued_item()? {
                WatchQueueItem::Answer(response) => {
                    self.shared.notify_queue_space(&state);
                    return Some(response);
                }
                WatchQueueItem::Events(id, batch, picked) => {
                    let Some(watcher) = state.watchers.get_mut(&id) else {
                        continue;
                    };
                    watcher.progress = watcher.progress.map(|_| false);
                    let wanted = Arc::clone(&watcher.wanted);
                    drop(state);
                    let events = batch
                        .selected_events(&picked)
                        .map(|event| event_to_proto(event, &wanted))
                        .collect();
                    return Some(self.build_response_queue_fragments(
                        id,
                        batch.revision,
                        events,
                        &wanted,
                    ));
                }
            }
        }
    }

    fn build_response_queue_fragments(
        &mut self,
        watch_id: i64,
        revision: Revision,
        events: Vec<mvccpb::Event>,
        wanted: &WatchSpec,
    ) -> WatchResponse {
        let response = WatchResponse {
            header: self.services.response_header(revision),
            watch_id,
            events,
            ..WatchResponse::default()
        };
        let most = self.services.max_message_bytes();
        if !wanted.fragment || response.encoded_len() < most {
            return response;
        }
        self.pieces = split_into_fragments(response, most);
        self.pieces.pop_front().unwrap_or_default()
    }

    /// Reads some of the past for the watcher whose turn it is. Returns what it found, if it is
    /// to be sent; `None` if all watchers are synced.
    fn catch_up_next_watcher(&mut self) -> Option<Option<WatchResponse>> {
        let (id, wanted, from) = {
            let mut state = self.shared.lock_state();
            let id = state.unsynced.pop_front()?;
            let Some(watcher) = state.watchers.get(&id) else {
                return Some(None);
            };
            (id, Arc::clone(&watcher.wanted), watcher.next)
        };
        let read = self.services.node.state_machine().with_reader(|reader| {
            let past = read_past_events_batch(reader, &wanted, from)?;
            let mut state = self.shared.lock_state();
            if let Some(watcher) = state.watchers.get_mut(&id) {
                watcher.next = past.next;
                watcher.synced = past.next > past.revision;
                if !past.events.is_empty() {
                    watcher.progress = watcher.progress.map(|_| false);
                }
                if !watcher.synced {
                    state.unsynced.push_back(id);
                }
            }
            Ok(past)
        });
        match read {
            Ok(past) if past.events.is_empty() => Some(None),
            Ok(past) => Some(Some(self.build_response_queue_fragments(
                id,
                past.revision,
                past.events,
                &wanted,
            ))),
            Err(KvError::Compacted) => Some(self.cancel_compacted_watcher(id)),
            Err(error) => {
                self.shared.end_with_error(EtcdError::from(error).into());
                Some(None)
            }
        }
    }

    /// A watcher's start is gone: it is told, and is no more (etcd: `watcherGroup.chooseAll`).
    fn cancel_compacted_watcher(&mut self, id: i64) -> Option<WatchResponse> {
        let compacted = |reader: &MvccReader<'_>| Ok(reader.compacted_revision());
        let compact_revision = self
            .services
            .node
            .state_machine()
            .with_reader(compacted)
            .unwrap_or(0);
        let mut state = self.shared.lock_state();
        let watcher = state.watchers.get_mut(&id)?;
        (watcher.compacted, watcher.progress) = (true, None);
        let span = Arc::clone(&watcher.wanted.span);
        drop(state);
        self.services
            .hub
            .remove_watcher(self.shared.stream_id(), id, &span);
        Some(WatchResponse {
            header: self.services.response_header(0),
            watch_id: id,
            canceled: true,
            compact_revision,
            ..WatchResponse::default()
        })
    }

    /// Tells the client how far all its watchers are, if it asked; `None` if it did not, or if
    /// one of them is to begin in the future.
    fn take_requested_progress(&mut self) -> Option<WatchResponse> {
        if !self.shared.lock_state().progress_asked {
            return None;
        }
        let told = self.services.node.state_machine().with_reader(|reader| {
            let mut state = self.shared.lock_state();
            if !state.is_idle() {
                return Ok(None);
            }
            state.progress_asked = false;
            let mut live = state.watchers.values().filter(|watcher| !watcher.compacted);
            let revision = reader.revision();
            let future = |watcher: &Watcher| watcher.wanted.start > revision;
            let any = live.next().is_some();
            let future = state.watchers.values().any(future);
            Ok((any && !future).then_some(revision))
        });
        told.ok()
            .flatten()
            .map(|revision| self.progress_response(INVALID_WATCH_ID, revision))
    }

    fn progress_response(&self, watch_id: i64, revision: Revision) -> WatchResponse {
        WatchResponse {
            header: self.services.response_header(revision),
            watch_id,
            ..WatchResponse::default()
        }
    }

    /// Tells the watchers that want to know it now and then how far they are, if it is time to.
    fn queue_periodic_progress(&mut self, cx: &mut Context<'_>) -> bool {
        let every = self.services.node.config().watch_progress;
        let tick = self.tick.get_or_insert_with(|| Box::pin(sleep(every)));
        if tick.as_mut().poll(cx).is_pending() {
            return false;
        }
        self.tick = Some(Box::pin(sleep(interval_with_jitter(
            every,
            self.shared.stream_id(),
        ))));
        let told = self.services.node.state_machine().with_reader(|reader| {
            let revision = reader.revision();
            let mut state = self.shared.lock_state();
            let idle = state.is_idle();
            let mut due = Vec::new();
            for (id, watcher) in &mut state.watchers {
                if idle && watcher.progress == Some(true) && watcher.wanted.start <= revision {
                    due.push(*id);
                }
                watcher.progress = watcher.progress.map(|_| true);
            }
            Ok((revision, due))
        });
        if let Ok((revision, due)) = told {
            let told = due
                .into_iter()
                .map(|id| self.progress_response(id, revision));
            self.pieces = told.collect();
        }
        true
    }
}

/// Up to a tenth longer, so that not all streams have the same moment.
fn interval_with_jitter(every: Duration, stream: u64) -> Duration {
    every + every / 1000 * u32::try_from(stream % 100).unwrap_or(0)
}

#[derive(Default)]
struct HistoryBatch {
    events: Vec<mvccpb::Event>,
    next: Revision,
    revision: Revision,
}

/// Reads the past from a revision on, as much as goes into one answer.
fn read_past_events_batch(
    reader: &MvccReader<'_>,
    wanted: &WatchSpec,
    from: Revision,
) -> Result<HistoryBatch, KvError> {
    let mut past = HistoryBatch {
        next: from,
        ..HistoryBatch::default()
    };
    let mut revisions = 0;
    let mut bytes = 0;
    let mut looked = 0;
    let mut last = 0;
    loop {
        let found = reader.read_events(&EventHistoryRequest {
            key: wanted.range.0.clone(),
            range_end: wanted.range.1.clone(),
            from: past.next,
            prev_kv: wanted.prev_kv,
            limit: HISTORY_EVENTS_PER_READ.min(MAX_REVISIONS_PER_RESPONSE - revisions),
        })?;
        for event in found
            .events
            .iter()
            .filter(|event| wanted.matches_event_filter(event))
        {
            let revision = event.kv.mod_revision;
            revisions += usize::from(revision != last);
            last = revision;
            bytes += estimate_event_bytes(event);
            past.events.push(event_to_proto(event, wanted));
        }
        (past.next, past.revision) = (found.next, found.revision);
        looked += HISTORY_EVENTS_PER_READ;
        let enough = revisions >= MAX_REVISIONS_PER_RESPONSE || bytes >= MAX_HISTORY_RESPONSE_BYTES;
        if past.next > past.revision || enough || looked >= MAX_EVENTS_SCANNED_PER_POLL {
            return Ok(past);
        }
    }
}

fn event_to_proto(event: &KvEvent, wanted: &WatchSpec) -> mvccpb::Event {
    let kind = match event.kind {
        KvEventKind::Put => mvccpb::event::EventType::Put,
        KvEventKind::Delete => mvccpb::event::EventType::Delete,
    };
    let prev_kv = event.prev_kv.as_ref().filter(|_| wanted.prev_kv);
    mvccpb::Event {
        r#type: kind.into(),
        kv: Some(event.kv.clone().into()),
        prev_kv: prev_kv.map(|kv| kv.clone().into()),
    }
}

/// Cuts an answer into pieces that a client takes, each of one event at least (etcd:
/// `sendFragments`).
pub fn split_into_fragments(mut response: WatchResponse, most: usize) -> VecDeque<WatchResponse> {
    let events = std::mem::take(&mut response.events);
    let empty = response.encoded_len();
    let mut pieces: VecDeque<WatchResponse> = VecDeque::new();
    let mut bytes = usize::MAX;
    for event in events {
        // A tag and a length of up to 5 bytes come before it.
        let length = event.encoded_len() + 6;
        match pieces.back_mut() {
            Some(piece) if bytes + length < most => piece.events.push(event),
            _ => {
                let events = vec![event];
                let fragment = true;
                pieces.push_back(WatchResponse {
                    events,
                    fragment,
                    ..response.clone()
                });
                bytes = empty;
            }
        }
        bytes += length;
    }
    if let Some(last) = pieces.back_mut() {
        last.fragment = false;
    }
    pieces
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
            match this.catch_up_next_watcher() {
                Some(Some(response)) => return Poll::Ready(Some(Ok(response))),
                Some(None) => {
                    // Others first: the past may be long.
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                None => {}
            }
            if let Some(response) = this.take_requested_progress() {
                return Poll::Ready(Some(Ok(response)));
            }
            let mut state = this.shared.lock_state();
            if let Some(status) = state.failed.take() {
                this.ended = true;
                return Poll::Ready(Some(Err(status)));
            }
            let idle = state.is_idle();
            let watched = state.has_progress_notify_watcher();
            if idle {
                state.register_waker(cx.waker());
            }
            drop(state);
            if idle && !(watched && this.queue_periodic_progress(cx)) {
                return Poll::Pending;
            }
        }
    }
}

impl Drop for WatchResponseStream {
    fn drop(&mut self) {
        if let Some(reader) = &self.reader {
            reader.abort();
        }
        self.shared.close(&self.services.hub);
    }
}
