//! The watches that `netpipe kv proxy` opens at members, called *upstream watches*.
//!
//! Clients with the same options and credentials (the same *spec*) share one as its *subscribers*.
//! If its member fails, it resumes at another from the first revision that it has not passed on. A
//! watch with no history left to replay is *live*. Two that reach the same revision are merged.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, mpsc};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::{Request, Status, Streaming};

use super::forwarder::{RequestForwarder, add_header_disabling_cert_auth};
use super::members::{MemberSelectionPolicy, SLOW_MEMBER_TIMEOUT, UpstreamMember};
use netpipe_base::lock_ignoring_poison;
use netpipe_store::Revision;
use netpipe_store::etcd::new_channel_with_first_request;
use netpipe_store::proto::etcdserverpb as pb;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;

/// The number of updates queued for a subscriber. A subscriber that falls further behind is
/// dropped, and subscribes again from its own revision.
const MAX_QUEUED_UPDATES: usize = 16;

/// If no member responds for this long, clients that require a leader get an error. A client that
/// is connected directly to a member waits about as long for a new leader.
pub const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The initial delay before a lost watch resumes at another member; doubled after each failure.
const MIN_RECONNECT_DELAY: Duration = Duration::from_millis(20);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The start revision with which etcd watches from now on.
const START_NOW: Revision = 0;

pub struct SharedUpstreamWatches {
    forwarder: RequestForwarder,
    /// The upstream watches by their parameters. Watches with equal parameters can be at different
    /// revisions.
    watches: Mutex<HashMap<Arc<UpstreamWatchSpec>, Vec<UpstreamWatch>>>,
    next_id: AtomicU64,
}

impl SharedUpstreamWatches {
    pub fn new(forwarder: RequestForwarder) -> Arc<Self> {
        Arc::new(Self { forwarder, watches: Mutex::default(), next_id: AtomicU64::new(0) })
    }

    pub fn forwarder(&self) -> RequestForwarder {
        self.forwarder.clone()
    }

    pub fn count_watches_and_subscribers(&self) -> (usize, usize) {
        let watches_by_spec = lock_ignoring_poison(&self.watches);
        let upstream_watches = watches_by_spec.values().flatten();
        let subscriber_counts = upstream_watches.clone().map(|watch| watch.subscribers.len());
        (upstream_watches.clone().count(), subscriber_counts.sum())
    }

    /// Subscribes to the events from revision `start` on. Shares an existing upstream watch if its
    /// next revision is `start`, or if it is live and has not yet passed `start`. Otherwise starts
    /// a new watch. `is_live` says that `start` is in the future, so that a new watch is live at
    /// once.
    pub fn subscribe(
        self: &Arc<Self>,
        spec: &Arc<UpstreamWatchSpec>,
        start: Revision,
        is_live: bool,
    ) -> WatchSubscription {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, updates) = mpsc::channel(MAX_QUEUED_UPDATES);
        let subscriber = Subscriber { id, updates: sender };

        let mut watches_by_spec = lock_ignoring_poison(&self.watches);
        let watches = watches_by_spec.entry(Arc::clone(spec)).or_default();
        // A watch that has passed `start` would leave out events. One that is still replaying older
        // history would keep the subscriber waiting.
        let can_join = |watch: &&mut UpstreamWatch| {
            watch.next_revision == start || (watch.is_live && watch.next_revision <= start)
        };
        let furthest_watch =
            watches.iter_mut().filter(can_join).max_by_key(|watch| watch.next_revision);
        if let Some(watch) = furthest_watch {
            watch.subscribers.push(subscriber);
        } else {
            // The new watch takes the id of its first subscriber. Its task finds the entry below by
            // that id, once the lock is released.
            let task = tokio::spawn(Arc::clone(self).watch_with_failover(Arc::clone(spec), id));
            watches.push(UpstreamWatch {
                id,
                next_revision: start,
                is_live,
                subscribers: vec![subscriber],
                progress_requested: Arc::default(),
                task: task.abort_handle(),
            });
        }

        WatchSubscription {
            upstream_watches: Arc::clone(self),
            spec: Arc::clone(spec),
            id,
            updates,
        }
    }

    async fn watch_with_failover(self: Arc<Self>, spec: Arc<UpstreamWatchSpec>, watch_id: u64) {
        let mut failures = ConsecutiveFailures::NONE;
        loop {
            // Each attempt reads the position anew, because the previous attempt may have advanced
            // it.
            let Some((position, progress_requested)) =
                self.find_position_and_progress_signal(&spec, watch_id)
            else {
                return;
            };

            let end_reason = self
                .relay_watch_from_one_member(
                    &spec,
                    watch_id,
                    position,
                    &progress_requested,
                    &mut failures,
                )
                .await;
            let status = match end_reason {
                WatchEndReason::Unwanted => return,
                WatchEndReason::Refused(response) => {
                    let update = UpstreamWatchUpdate::Refused(Arc::new(response));
                    let _ = self.broadcast(&spec, watch_id, &update);
                    return;
                }
                WatchEndReason::Lost(status) => status,
            };

            tracing::debug!("a watch is lost: {status}");
            let is_lost_too_long = failures.record() > NO_LEADER_TIMEOUT;
            // After a long outage, tell the subscribers, because some want an error if there is no
            // leader. Stop if none of them is left.
            if is_lost_too_long
                && self.broadcast(&spec, watch_id, &UpstreamWatchUpdate::Lost).is_break()
            {
                return;
            }
            failures.sleep_and_double_retry_delay().await;
        }
    }

    /// Returns the position of the upstream watch `id` and its signal for progress requests, or
    /// `None` if the watch has been removed.
    fn find_position_and_progress_signal(
        &self,
        spec: &UpstreamWatchSpec,
        id: u64,
    ) -> Option<(WatchPosition, Arc<Notify>)> {
        let watches_by_spec = lock_ignoring_poison(&self.watches);
        let watch = watches_by_spec.get(spec)?.iter().find(|watch| watch.id == id)?;
        let position = WatchPosition { next_revision: watch.next_revision, is_live: watch.is_live };
        Some((position, Arc::clone(&watch.progress_requested)))
    }

    async fn relay_watch_from_one_member(
        &self,
        spec: &UpstreamWatchSpec,
        watch_id: u64,
        position: WatchPosition,
        progress_requested: &Notify,
        failures: &mut ConsecutiveFailures,
    ) -> WatchEndReason {
        let members = &self.forwarder.members;
        let already_tried = [];
        let Some(member) =
            members.pick_next_member(&already_tried, MemberSelectionPolicy::RoundRobin)
        else {
            return WatchEndReason::Lost(Status::unavailable("no member of the store is known"));
        };
        let blame_member = |status| {
            members.mark_unreachable(&member);
            WatchEndReason::Lost(status)
        };
        let stream = match open_watch_from_next_revision(&member, spec, position).await {
            Ok(stream) => stream,
            Err(status) => return blame_member(status),
        };

        // A member that rejects the auth token may just not have received it yet from the member
        // that issued it. Try the other members.
        let is_token_rejected =
            stream.first_response.canceled && is_canceled_for_auth_token(&stream.first_response);
        if is_token_rejected && failures.count < members.count() {
            return WatchEndReason::Lost(Status::unavailable(stream.first_response.cancel_reason));
        }

        if failures.count > 0 {
            // Repeat any progress request, which may have been lost with the previous member.
            progress_requested.notify_one();
        }
        *failures = ConsecutiveFailures::NONE;

        let relay = self.relay_responses(spec, watch_id, stream, progress_requested);
        relay.await.unwrap_or_else(blame_member)
    }

    /// Passes a member's responses on to the subscribers. An error means that the member failed.
    async fn relay_responses(
        &self,
        spec: &UpstreamWatchSpec,
        watch_id: u64,
        mut stream: OpenWatchStream,
        progress_requested: &Notify,
    ) -> Result<WatchEndReason, Status> {
        let mut response = stream.first_response;
        loop {
            if response.canceled {
                return Ok(WatchEndReason::Refused(response));
            }
            // The response that confirms the watch's creation is of no interest to the subscribers.
            if !response.created && self.broadcast_response(spec, watch_id, response).is_break() {
                return Ok(WatchEndReason::Unwanted);
            }
            response = relay_progress_requests_until_response(
                &mut stream.responses,
                &stream.requests,
                progress_requested,
            )
            .await?;
        }
    }

    /// Sends a member's response to the subscribers. `Break` means that the watch has ended.
    fn broadcast_response(
        &self,
        spec: &UpstreamWatchSpec,
        watch_id: u64,
        response: pb::WatchResponse,
    ) -> ControlFlow<()> {
        let header = response.header.unwrap_or_default();
        // The response has events. Its header has the store's current revision, so the watch has
        // caught up if its last event is at that revision.
        if let Some(revision) = last_event_revision(&response) {
            let position =
                WatchPosition { next_revision: revision + 1, is_live: revision == header.revision };
            let update = UpstreamWatchUpdate::Events(Arc::new(response));
            return self.broadcast_update_and_advance_revision(
                spec,
                watch_id,
                &update,
                Some(position),
            );
        }

        // etcd marks the answer to a progress request with a negative watch id.
        if response.watch_id < 0 {
            let update = UpstreamWatchUpdate::RequestedProgress(header);
            // Do not advance: some etcd releases answer a progress request before they have sent
            // all events.
            return self.broadcast(spec, watch_id, &update);
        }

        // A response without events is the member's periodic notice that everything up to the
        // header's revision has been sent.
        let position = WatchPosition { next_revision: header.revision + 1, is_live: true };
        let update = UpstreamWatchUpdate::PeriodicProgress(header);
        self.broadcast_update_and_advance_revision(spec, watch_id, &update, Some(position))
    }

    /// Sends an `update` that does not move the watch. `Break` means that the watch has ended.
    fn broadcast(
        &self,
        spec: &UpstreamWatchSpec,
        watch_id: u64,
        update: &UpstreamWatchUpdate,
    ) -> ControlFlow<()> {
        let new_position = None;
        self.broadcast_update_and_advance_revision(spec, watch_id, update, new_position)
    }

    /// Sends `update` to the subscribers of the upstream watch `id`, and moves the watch to any
    /// `new_position`. `Break` means that the watch has ended: it was refused, has no subscribers,
    /// or was merged into another watch that has reached the same revision.
    fn broadcast_update_and_advance_revision(
        &self,
        spec: &UpstreamWatchSpec,
        id: u64,
        update: &UpstreamWatchUpdate,
        new_position: Option<WatchPosition>,
    ) -> ControlFlow<()> {
        let mut watches_by_spec = lock_ignoring_poison(&self.watches);
        let Some(watches) = watches_by_spec.get_mut(spec) else {
            return ControlFlow::Break(());
        };
        let Some(index) = watches.iter().position(|watch| watch.id == id) else {
            return ControlFlow::Break(());
        };

        // The watch returns to the list only if it continues.
        let mut watch = watches.swap_remove(index);
        watch.send_to_subscribers(update);

        if let Some(position) = new_position {
            watch.advance_watch_revision_to(position);
            // Two watches that have reached the same revision would deliver the same events from
            // now on.
            let twin = watches.iter_mut().find(|other| other.next_revision == watch.next_revision);
            if let Some(twin) = twin {
                twin.absorb(watch);
                return ControlFlow::Break(());
            }
        }

        let is_refused = matches!(update, UpstreamWatchUpdate::Refused(_));
        if is_refused || watch.subscribers.is_empty() {
            if watches.is_empty() {
                watches_by_spec.remove(spec);
            }
            return ControlFlow::Break(());
        }
        watches.push(watch);
        ControlFlow::Continue(())
    }
}

/// Returns the revision of the newest event in `response`, or `None` if it has no events.
fn last_event_revision(response: &pb::WatchResponse) -> Option<Revision> {
    response.events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.mod_revision).max()
}

/// The authentication headers of a client's call, which are passed on to the members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct AuthHeaders(Vec<(&'static str, AsciiMetadataValue)>);

impl AuthHeaders {
    pub fn from_metadata(metadata: &MetadataMap) -> Self {
        Self(
            ["token", "authorization"]
                .into_iter()
                .filter_map(|name| Some((name, metadata.get(name)?.clone())))
                .collect(),
        )
    }

    pub fn is_anonymous(&self) -> bool {
        self.0.is_empty()
    }

    /// Wraps `message` in a gRPC request that acts as the client, rather than as the proxy.
    pub fn build_request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        add_header_disabling_cert_auth(request.metadata_mut().as_mut());
        for (name, value) in &self.0 {
            request.metadata_mut().insert(*name, value.clone());
        }
        request
    }
}

/// The parameters of a watch. Clients with equal parameters can share an upstream watch.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct UpstreamWatchSpec {
    pub key: Vec<u8>,
    pub range_end: Vec<u8>,
    /// The kinds of events to leave out, as the numbers of etcd's `FilterType`.
    pub filters: Vec<i32>,
    /// Whether each event includes the key's previous value.
    pub prev_kv: bool,
    pub auth: AuthHeaders,
}

#[derive(Debug, Clone)]
pub enum UpstreamWatchUpdate {
    Events(Arc<pb::WatchResponse>),
    /// The member's answer to a progress request. The header has the revision that the member
    /// reports as reached.
    RequestedProgress(pb::ResponseHeader),
    /// A notice that the watch has reached the header's revision, which the member sends by itself
    /// from time to time.
    PeriodicProgress(pb::ResponseHeader),
    /// The member cancelled the watch: it was rejected, or its start revision has been compacted.
    Refused(Arc<pb::WatchResponse>),
    /// No member has responded for `NO_LEADER_TIMEOUT`.
    Lost,
}

#[derive(Clone, Copy)]
struct WatchPosition {
    /// The first revision that has not been sent to the subscribers.
    next_revision: Revision,
    /// Whether the watch has caught up with the current revision.
    is_live: bool,
}

struct UpstreamWatch {
    /// The id of the subscription that started this watch.
    id: u64,
    /// The first revision that has not been sent to the subscribers.
    next_revision: Revision,
    /// Whether the watch has caught up with the current revision, and is no longer replaying
    /// history.
    is_live: bool,
    subscribers: Vec<Subscriber>,
    progress_requested: Arc<Notify>,
    task: AbortHandle,
}

struct Subscriber {
    id: u64,
    updates: mpsc::Sender<UpstreamWatchUpdate>,
}

impl UpstreamWatch {
    fn has_subscriber(&self, id: u64) -> bool {
        self.subscribers.iter().any(|subscriber| subscriber.id == id)
    }

    /// Queues `update` for all subscribers. A subscriber whose queue is full is dropped; it sees
    /// its channel close, and subscribes again.
    fn send_to_subscribers(&mut self, update: &UpstreamWatchUpdate) {
        self.subscribers.retain(|subscriber| subscriber.updates.try_send(update.clone()).is_ok());
    }

    /// Moves the watch forward to `position`. The revision does not go back, and a live watch stays
    /// live.
    fn advance_watch_revision_to(&mut self, position: WatchPosition) {
        self.next_revision = self.next_revision.max(position.next_revision);
        if position.is_live {
            self.is_live = true;
        }
    }

    fn absorb(&mut self, mut other: Self) {
        if other.is_live {
            self.is_live = true;
        }
        self.subscribers.append(&mut other.subscribers);
        // A progress request may have been waiting at `other`, so this watch asks in its place.
        self.progress_requested.notify_one();
    }
}

/// A client's subscription to an upstream watch. Dropping the last subscription ends that watch.
pub struct WatchSubscription {
    upstream_watches: Arc<SharedUpstreamWatches>,
    spec: Arc<UpstreamWatchSpec>,
    id: u64,
    updates: mpsc::Receiver<UpstreamWatchUpdate>,
}

impl WatchSubscription {
    /// Returns the next update, or `None` if the upstream watch has dropped this subscriber, as
    /// when the client fell behind. The client must then subscribe again.
    pub async fn next_update(&mut self) -> Option<UpstreamWatchUpdate> {
        self.updates.recv().await
    }

    pub fn request_progress(&self) {
        let watches_by_spec = lock_ignoring_poison(&self.upstream_watches.watches);
        let watches = watches_by_spec.get(&self.spec).into_iter().flatten();
        for watch in watches.filter(|watch| watch.has_subscriber(self.id)) {
            watch.progress_requested.notify_one();
        }
    }
}

impl Drop for WatchSubscription {
    fn drop(&mut self) {
        let mut watches_by_spec = lock_ignoring_poison(&self.upstream_watches.watches);
        let Some(watches) = watches_by_spec.get_mut(&self.spec) else {
            return;
        };

        // A merge may have moved this subscriber to another watch, so all watches of the spec are
        // searched.
        watches.retain_mut(|watch| {
            watch.subscribers.retain(|subscriber| subscriber.id != self.id);
            let has_subscribers = !watch.subscribers.is_empty();
            if !has_subscribers {
                watch.task.abort();
            }
            has_subscribers
        });
        if watches.is_empty() {
            watches_by_spec.remove(&self.spec);
        }
    }
}

struct ConsecutiveFailures {
    count: usize,
    since: Option<Instant>,
    delay: Duration,
}

impl ConsecutiveFailures {
    const NONE: Self = Self { count: 0, since: None, delay: MIN_RECONNECT_DELAY };

    /// Counts a failure, and returns the time since the first.
    fn record(&mut self) -> Duration {
        self.count += 1;
        self.since.get_or_insert_with(Instant::now).elapsed()
    }

    async fn sleep_and_double_retry_delay(&mut self) {
        sleep(self.delay).await;
        self.delay = (self.delay * 2).min(MAX_RECONNECT_DELAY);
    }
}

enum WatchEndReason {
    /// The upstream watch has no subscribers left, or was merged into another watch.
    Unwanted,
    /// The member cancelled the watch with this response.
    Refused(pb::WatchResponse),
    /// The member failed; the watch can resume at another member.
    Lost(Status),
}

fn response_revision(response: &pb::WatchResponse) -> Revision {
    response.header.as_ref().map_or(0, |header| header.revision)
}

/// Returns whether a watch was cancelled because of its token, in which case the client should
/// authenticate again.
pub fn is_canceled_for_auth_token(response: &pb::WatchResponse) -> bool {
    let reasons = ["invalid auth token", "revision of auth store is old"];
    reasons.iter().any(|reason| response.cancel_reason.contains(reason))
}

fn wrap_oneof_in_watch_request(union: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(union) }
}

struct OpenWatchStream {
    first_response: pb::WatchResponse,
    responses: Streaming<pb::WatchResponse>,
    /// Dropping this sender ends the stream.
    requests: mpsc::Sender<pb::WatchRequest>,
}

async fn open_watch_from_next_revision(
    member: &UpstreamMember,
    spec: &UpstreamWatchSpec,
    position: WatchPosition,
) -> Result<OpenWatchStream, Status> {
    // A watch that starts at a future revision gets no progress notifications, so a live watch is
    // first tried from now on. If the member is already at `next_revision` or beyond, that would
    // skip events, and the watch is opened again from `next_revision`.
    if position.is_live {
        let stream = open_watch_with_timeout(member, spec, START_NOW).await?;
        if response_revision(&stream.first_response) < position.next_revision {
            return Ok(stream);
        }
    }
    open_watch_with_timeout(member, spec, position.next_revision).await
}

async fn open_watch_with_timeout(
    member: &UpstreamMember,
    spec: &UpstreamWatchSpec,
    start: Revision,
) -> Result<OpenWatchStream, Status> {
    timeout(SLOW_MEMBER_TIMEOUT, open_watch_stream(member, spec, start))
        .await
        .map_err(|_| Status::unavailable("the member does not respond"))?
}

/// Waits for the member's next response, and meanwhile passes progress requests on to the member.
async fn relay_progress_requests_until_response(
    responses: &mut Streaming<pb::WatchResponse>,
    requests: &mpsc::Sender<pb::WatchRequest>,
    progress_requested: &Notify,
) -> Result<pb::WatchResponse, Status> {
    loop {
        tokio::select! {
            response = responses.message() => {
                return response?.ok_or_else(|| Status::unavailable("the member ended the watch"));
            }
            () = progress_requested.notified() => {
                let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                let _ = requests.send(wrap_oneof_in_watch_request(request)).await;
            }
        }
    }
}

/// Opens a watch at a member, with `hasleader` set, so that the watch ends if the member loses its
/// leader.
async fn open_watch_stream(
    member: &UpstreamMember,
    spec: &UpstreamWatchSpec,
    start: Revision,
) -> Result<OpenWatchStream, Status> {
    let create = RequestUnion::CreateRequest(pb::WatchCreateRequest {
        key: spec.key.clone(),
        range_end: spec.range_end.clone(),
        start_revision: start,
        progress_notify: true,
        filters: spec.filters.clone(),
        prev_kv: spec.prev_kv,
        ..pb::WatchCreateRequest::default()
    });

    // One gRPC call carries a stream of watch requests. The first creates the watch, and progress
    // requests follow through the sender.
    let (request_sender, request_stream) =
        new_channel_with_first_request(wrap_oneof_in_watch_request(create));
    let mut grpc_call = spec.auth.build_request(request_stream);
    let true_value = AsciiMetadataValue::from_static("true");
    grpc_call.metadata_mut().insert("hasleader", true_value);

    let mut client =
        WatchClient::new(member.watch_transport()).max_decoding_message_size(usize::MAX);
    let mut responses = client.watch(grpc_call).await?.into_inner();
    let first_response = responses
        .message()
        .await?
        .ok_or_else(|| Status::unavailable("the member refused the watch"))?;
    Ok(OpenWatchStream { first_response, responses, requests: request_sender })
}
