//! The proxy's watches at members, called upstream watches. Clients that watch the same keys with
//! the same options and credentials can share one upstream watch, as its subscribers.

use std::collections::HashMap;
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
    pub filters: Vec<i32>,
    pub prev_kv: bool,
    pub auth: AuthHeaders,
}

/// An update that an upstream watch sends to its subscribers.
#[derive(Debug, Clone)]
pub enum UpstreamWatchUpdate {
    Events(Arc<pb::WatchResponse>),
    /// A progress notification up to the header's revision. The `bool` is true if this update
    /// answers a progress request, and false if it is periodic.
    Progress(pb::ResponseHeader, bool),
    /// The member cancelled the watch: it was rejected, or its start revision has been compacted.
    Refused(Arc<pb::WatchResponse>),
    /// No member has responded for `NO_LEADER_TIMEOUT`.
    Lost,
}

/// How far an upstream watch has got.
#[derive(Clone, Copy)]
struct WatchPosition {
    /// The first revision that has not been sent to the subscribers.
    next_revision: Revision,
    /// Whether the watch has caught up with the current revision.
    is_live: bool,
}

/// One watch at a member, with the subscribers that share it.
struct UpstreamWatch {
    id: u64,
    /// The first revision that has not been sent to the subscribers.
    next_revision: Revision,
    /// Whether the watch has caught up with the current revision, and is no longer replaying
    /// history.
    is_live: bool,
    /// Each subscription's id and update queue.
    subscribers: Vec<(u64, mpsc::Sender<UpstreamWatchUpdate>)>,
    /// Signalled to ask the member for a progress notification.
    progress_requested: Arc<Notify>,
    task: AbortHandle,
}

impl UpstreamWatch {
    fn advance_to(&mut self, position: WatchPosition) {
        self.next_revision = self.next_revision.max(position.next_revision);
        if position.is_live {
            self.is_live = true;
        }
    }

    /// Takes over the subscribers of `other`, which has reached the same revision.
    fn absorb(&mut self, mut other: Self) {
        if other.is_live {
            self.is_live = true;
        }
        self.subscribers.append(&mut other.subscribers);
        self.progress_requested.notify_one();
    }
}

pub struct SharedUpstreamWatches {
    forwarder: RequestForwarder,
    /// The upstream watches by their parameters. Watches with equal parameters can be at different
    /// revisions.
    watches: Mutex<HashMap<Arc<UpstreamWatchSpec>, Vec<UpstreamWatch>>>,
    next_id: AtomicU64,
}

/// A client's subscription to an upstream watch. Dropping the last subscription ends that watch.
pub struct WatchSubscription {
    upstream_watches: Arc<SharedUpstreamWatches>,
    spec: Arc<UpstreamWatchSpec>,
    id: u64,
    updates: mpsc::Receiver<UpstreamWatchUpdate>,
}

impl WatchSubscription {
    /// Returns the next update, or `None` if the client fell behind and must subscribe again.
    pub async fn next_update(&mut self) -> Option<UpstreamWatchUpdate> {
        self.updates.recv().await
    }

    /// Asks the member for a progress notification on this subscription's upstream watch.
    pub fn request_progress(&self) {
        let watches_by_spec = lock_ignoring_poison(&self.upstream_watches.watches);
        let watches = watches_by_spec.get(&self.spec).into_iter().flatten();
        let is_own =
            |watch: &&UpstreamWatch| watch.subscribers.iter().any(|(id, _)| *id == self.id);
        for watch in watches.filter(is_own) {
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

        watches.retain_mut(|watch| {
            watch.subscribers.retain(|(id, _)| *id != self.id);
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

/// The consecutive failures of an upstream watch.
#[derive(Default)]
struct ConsecutiveFailures {
    count: usize,
    since: Option<Instant>,
}

enum WatchEndReason {
    /// The upstream watch has no subscribers left, or was merged into another watch.
    Unwanted,
    /// The member cancelled the watch with this response.
    Refused(pb::WatchResponse),
    /// The member failed; the watch can resume at another member.
    Lost(Status),
}

impl SharedUpstreamWatches {
    pub fn new(forwarder: RequestForwarder) -> Arc<Self> {
        Arc::new(Self {
            forwarder,
            watches: Mutex::default(),
            next_id: AtomicU64::new(0),
        })
    }

    pub fn forwarder(&self) -> RequestForwarder {
        self.forwarder.clone()
    }

    /// Returns the number of upstream watches, and their total number of subscribers.
    pub fn count_watches_and_subscribers(&self) -> (usize, usize) {
        let watches_by_spec = lock_ignoring_poison(&self.watches);
        let upstream_watches = watches_by_spec.values().flatten();
        let subscriber_counts = upstream_watches
            .clone()
            .map(|watch| watch.subscribers.len());
        (upstream_watches.clone().count(), subscriber_counts.sum())
    }

    /// Subscribes to the events from revision `start` on. Shares an existing upstream watch if its
    /// next revision is `start`, or if it has caught up and not yet passed `start`. Otherwise
    /// starts a new watch. `is_live` says that `start` is still in the future.
    pub fn subscribe(
        self: &Arc<Self>,
        spec: &Arc<UpstreamWatchSpec>,
        start: Revision,
        is_live: bool,
    ) -> WatchSubscription {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, updates) = mpsc::channel(MAX_QUEUED_UPDATES);

        let mut watches_by_spec = lock_ignoring_poison(&self.watches);
        let watches = watches_by_spec.entry(Arc::clone(spec)).or_default();
        let can_join = |watch: &&mut UpstreamWatch| {
            watch.next_revision == start || (watch.is_live && watch.next_revision <= start)
        };
        let latest = watches
            .iter_mut()
            .filter(can_join)
            .max_by_key(|watch| watch.next_revision);
        if let Some(watch) = latest {
            watch.subscribers.push((id, sender));
        } else {
            let task = tokio::spawn(Arc::clone(self).watch_with_failover(Arc::clone(spec), id));
            watches.push(UpstreamWatch {
                id,
                next_revision: start,
                is_live,
                subscribers: vec![(id, sender)],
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

    /// Runs an upstream watch. After a failure, resumes it at another member from the next unsent
    /// revision.
    async fn watch_with_failover(self: Arc<Self>, spec: Arc<UpstreamWatchSpec>, id: u64) {
        let mut delay = MIN_RECONNECT_DELAY;
        let mut failures = ConsecutiveFailures::default();
        loop {
            let Some((position, progress_requested)) = self.find_watch_state(&spec, id) else {
                return;
            };

            let end_reason = self
                .watch_one_member(&spec, id, position, &progress_requested, &mut failures)
                .await;
            let status = match end_reason {
                WatchEndReason::Unwanted => return,
                WatchEndReason::Refused(response) => {
                    let update = UpstreamWatchUpdate::Refused(Arc::new(response));
                    self.broadcast_and_coalesce(&spec, id, &update, None);
                    return;
                }
                WatchEndReason::Lost(status) => status,
            };

            tracing::debug!("a watch is lost: {status}");
            if failures.count == 0 {
                delay = MIN_RECONNECT_DELAY;
            }
            failures.count += 1;
            let since = failures.since.get_or_insert_with(Instant::now);

            // If the watch has been failing for longer than `NO_LEADER_TIMEOUT`, send `Lost` to its
            // subscribers.
            if since.elapsed() > NO_LEADER_TIMEOUT {
                let is_wanted =
                    self.broadcast_and_coalesce(&spec, id, &UpstreamWatchUpdate::Lost, None);
                if !is_wanted {
                    return;
                }
            }

            sleep(delay).await;
            delay = (delay * 2).min(MAX_RECONNECT_DELAY);
        }
    }

    /// Returns the position of the upstream watch `id` and its signal for progress requests, or
    /// `None` if the watch has been removed.
    fn find_watch_state(
        &self,
        spec: &UpstreamWatchSpec,
        id: u64,
    ) -> Option<(WatchPosition, Arc<Notify>)> {
        let watches_by_spec = lock_ignoring_poison(&self.watches);
        let watch = watches_by_spec
            .get(spec)?
            .iter()
            .find(|watch| watch.id == id)?;
        let position = WatchPosition {
            next_revision: watch.next_revision,
            is_live: watch.is_live,
        };
        Some((position, Arc::clone(&watch.progress_requested)))
    }

    /// Runs an upstream watch at one member, until it fails, is cancelled, or is no longer needed.
    async fn watch_one_member(
        &self,
        spec: &UpstreamWatchSpec,
        id: u64,
        position: WatchPosition,
        progress_requested: &Notify,
        failures: &mut ConsecutiveFailures,
    ) -> WatchEndReason {
        // Open the watch at the next member.
        let Some(member) = self
            .forwarder
            .members
            .pick_next_member(&[], MemberSelectionPolicy::RoundRobin)
        else {
            return WatchEndReason::Lost(Status::unavailable("no member of the store is known"));
        };
        let member_failed = |status| {
            self.forwarder.members.mark_unreachable(&member);
            WatchEndReason::Lost(status)
        };

        let (requests, mut responses, mut response) =
            match open_watch_at_position(&member, spec, position).await {
                Ok(stream) => stream,
                Err(status) => return member_failed(status),
            };

        if response.canceled
            && is_canceled_for_auth_token(&response)
            && failures.count < self.forwarder.members.count()
        {
            // This member rejected the auth token, but may just not have received it yet from the
            // member that issued it. Try the other members.
            return WatchEndReason::Lost(Status::unavailable(response.cancel_reason));
        }

        if failures.count > 0 {
            // Repeat any progress request, which may have been lost with the previous member.
            progress_requested.notify_one();
        }
        *failures = ConsecutiveFailures::default();

        // Pass the member's responses on to the subscribers.
        loop {
            if response.canceled {
                return WatchEndReason::Refused(response);
            }
            if !response.created {
                let is_wanted = self.broadcast_response(spec, id, response);
                if !is_wanted {
                    return WatchEndReason::Unwanted;
                }
            }

            response = match receive_response(&mut responses, &requests, progress_requested).await {
                Ok(response) => response,
                Err(status) => return member_failed(status),
            };
        }
    }

    /// Sends a member's response to the subscribers, and returns whether the watch should continue.
    fn broadcast_response(
        &self,
        spec: &UpstreamWatchSpec,
        id: u64,
        response: pb::WatchResponse,
    ) -> bool {
        let header = response.header.unwrap_or_default();
        let last_revision = response
            .events
            .iter()
            .filter_map(|event| event.kv.as_ref())
            .map(|kv| kv.mod_revision)
            .max();
        let (position, update) = match last_revision {
            Some(revision) => (
                Some(WatchPosition {
                    next_revision: revision + 1,
                    is_live: revision == header.revision,
                }),
                UpstreamWatchUpdate::Events(Arc::new(response)),
            ),
            // A negative watch id marks the answer to a progress request. Do not advance the
            // watch's revision then: some etcd releases send that answer before they have sent all
            // events.
            None if response.watch_id < 0 => (None, UpstreamWatchUpdate::Progress(header, true)),
            None => (
                Some(WatchPosition {
                    next_revision: header.revision + 1,
                    is_live: true,
                }),
                UpstreamWatchUpdate::Progress(header, false),
            ),
        };
        self.broadcast_and_coalesce(spec, id, &update, position)
    }

    /// Sends `update` to the subscribers of the upstream watch `id`, and returns whether that watch
    /// should continue.
    ///
    /// If `position` is set, the watch advances to it. The watch is then merged into any other
    /// watch that has reached the same revision.
    fn broadcast_and_coalesce(
        &self,
        spec: &UpstreamWatchSpec,
        id: u64,
        update: &UpstreamWatchUpdate,
        position: Option<WatchPosition>,
    ) -> bool {
        let mut watches_by_spec = lock_ignoring_poison(&self.watches);
        let Some(watches) = watches_by_spec.get_mut(spec) else {
            return false;
        };
        let Some(index) = watches.iter().position(|watch| watch.id == id) else {
            return false;
        };

        let mut watch = watches.swap_remove(index);
        // Drop a subscriber whose queue is full. It sees its channel close, and subscribes again.
        watch
            .subscribers
            .retain(|(_, sender)| sender.try_send(update.clone()).is_ok());

        // The watch now either merges with another watch at the same revision, ends, or returns to
        // the `watches` list.
        let is_over =
            matches!(update, UpstreamWatchUpdate::Refused(_)) || watch.subscribers.is_empty();

        if let Some(position) = position {
            watch.advance_to(position);
            let same_revision_watch = watches
                .iter_mut()
                .find(|other| other.next_revision == watch.next_revision);
            if let Some(other) = same_revision_watch {
                other.absorb(watch);
                return false;
            }
        }

        if is_over {
            if watches.is_empty() {
                watches_by_spec.remove(spec);
            }
            return false;
        }
        watches.push(watch);
        true
    }
}

fn response_revision(response: &pb::WatchResponse) -> Revision {
    response.header.as_ref().map_or(0, |header| header.revision)
}

/// Returns whether a watch was cancelled because of its token, in which case the client should
/// authenticate again.
pub fn is_canceled_for_auth_token(response: &pb::WatchResponse) -> bool {
    let reasons = ["invalid auth token", "revision of auth store is old"];
    reasons
        .iter()
        .any(|reason| response.cancel_reason.contains(reason))
}

fn wrap_oneof_in_watch_request(union: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest {
        request_union: Some(union),
    }
}

/// An open watch stream: the request sender (dropping it ends the stream), the responses, and the
/// first response.
type OpenWatchStream = (
    mpsc::Sender<pb::WatchRequest>,
    Streaming<pb::WatchResponse>,
    pb::WatchResponse,
);

/// Opens a watch at `member` that continues from `position`.
async fn open_watch_at_position(
    member: &UpstreamMember,
    spec: &UpstreamWatchSpec,
    position: WatchPosition,
) -> Result<OpenWatchStream, Status> {
    // A watch that starts at a future revision gets no progress notifications. So start a live
    // watch at 0 ("now"), and reopen it at `next_revision` if that would skip events.
    let mut start = if position.is_live {
        0
    } else {
        position.next_revision
    };
    loop {
        let stream = timeout(SLOW_MEMBER_TIMEOUT, open_watch_stream(member, spec, start))
            .await
            .map_err(|_| Status::unavailable("the member does not respond"))??;
        let (_, _, first_response) = &stream;
        let skips_events =
            start == 0 && response_revision(first_response) >= position.next_revision;
        if !skips_events {
            return Ok(stream);
        }
        start = position.next_revision;
    }
}

/// Waits for the member's next response, and meanwhile passes progress requests on to the member.
async fn receive_response(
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

    let (sender, requests) = new_channel_with_first_request(wrap_oneof_in_watch_request(create));
    let mut request = spec.auth.build_request(requests);
    let true_value = AsciiMetadataValue::from_static("true");
    request.metadata_mut().insert("hasleader", true_value);

    let mut client =
        WatchClient::new(member.watch_transport()).max_decoding_message_size(usize::MAX);
    let mut responses = client.watch(request).await?.into_inner();
    let first_response = responses
        .message()
        .await?
        .ok_or_else(|| Status::unavailable("the member refused the watch"))?;
    Ok((sender, responses, first_response))
}
