//! The `Watch` service of `netpipe kv proxy`, which tells clients about changes to keys.
//!
//! Each client watch subscribes to a shared upstream watch, and gets just its own revisions, under
//! its own id. Because the member never sees the client's watch, the proxy checks the permission by
//! reading the range with the client's credentials.

use std::collections::{BTreeSet, HashMap};
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt as _, stream};
use tokio::sync::{Notify, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::upstream_watches::{
    AuthHeaders, NO_LEADER_TIMEOUT, SharedUpstreamWatches, UpstreamWatchSpec, UpstreamWatchUpdate,
    WatchSubscription, is_canceled_for_auth_token,
};
use crate::EtcdError;
use crate::service::split_into_fragments;
use netpipe_base::lock_ignoring_poison;
use netpipe_store::Revision;
use netpipe_store::etcd::is_member_unavailable;
use netpipe_store::proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::watch_request::RequestUnion;
use pb::watch_server::Watch;

const MAX_QUEUED_RESPONSES: usize = 16;

const REVISION_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The watch id in responses that belong to no single watch (etcd: `clientv3.InvalidWatchID`).
const INVALID_WATCH_ID: i64 = -1;

type WatchResult = Result<pb::WatchResponse, Status>;

/// The channel for responses to a client. All fragments of a response are one item, because clients
/// accept nothing between fragments.
type ResponseSender = mpsc::Sender<Vec<WatchResult>>;

const MAX_WATCHES_PER_STREAM: usize = 1 << 16;

pub struct ProxyWatchService {
    upstream_watches: Arc<SharedUpstreamWatches>,
    /// The maximum size in bytes of a response fragment, for clients that accept fragments.
    max_fragment_bytes: usize,
}

impl ProxyWatchService {
    pub fn new(upstream_watches: &Arc<SharedUpstreamWatches>, max_fragment_bytes: usize) -> Self {
        let upstream_watches = Arc::clone(upstream_watches);
        Self { upstream_watches, max_fragment_bytes }
    }
}

#[tonic::async_trait]
impl Watch for ProxyWatchService {
    type WatchStream = Pin<Box<dyn Stream<Item = WatchResult> + Send>>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (response_sender, response_receiver) = mpsc::channel(MAX_QUEUED_RESPONSES);
        let metadata = request.metadata();
        let watch_stream = ClientWatchStream {
            upstream_watches: Arc::clone(&self.upstream_watches),
            max_fragment_bytes: self.max_fragment_bytes,
            auth: AuthHeaders::from_metadata(metadata),
            needs_leader: metadata.get("hasleader").is_some_and(|value| value == "true"),
            responses: response_sender,
            watches: HashMap::new(),
            next_id: 0,
            tasks: JoinSet::new(),
            progress_round: Arc::default(),
        };
        tokio::spawn(watch_stream.serve_requests(request.into_inner()));
        let response_receiver = ReceiverStream::new(response_receiver).flat_map(stream::iter);
        Ok(Response::new(Box::pin(response_receiver)))
    }
}

struct WatcherHandle {
    abort_handle: AbortHandle,
    progress_requested: Arc<Notify>,
}

struct ClientWatchStream {
    upstream_watches: Arc<SharedUpstreamWatches>,
    max_fragment_bytes: usize,
    auth: AuthHeaders,
    /// Whether the client set `hasleader`, and so wants an error if the cluster has no leader.
    needs_leader: bool,
    responses: ResponseSender,
    watches: HashMap<i64, WatcherHandle>,
    next_id: i64,
    /// The task of each watch; a task returns its watch's id.
    tasks: JoinSet<i64>,
    progress_round: Arc<Mutex<ProgressRound>>,
}

/// Collects the answers to a client's request for the progress of all watches on its stream, which
/// may use different members.
#[derive(Default)]
struct ProgressRound {
    /// The ids of the watches that have not reported their progress yet.
    waiting_for: BTreeSet<i64>,
    /// The header with the lowest revision that has been reported so far.
    lowest_header: Option<pb::ResponseHeader>,
}

impl ProgressRound {
    /// Records that watch `id` reported its progress, or ended if `header` is `None`. Once every
    /// watch has done so, returns a progress response with the lowest reported revision, if any
    /// watch reported one.
    fn collect_progress_into_shared_reply(
        &mut self,
        id: i64,
        header: Option<pb::ResponseHeader>,
    ) -> Option<pb::WatchResponse> {
        if !self.waiting_for.remove(&id) {
            return None;
        }
        // Keep the lowest revision, because that is as far as all watches are complete.
        if let Some(header) = header
            && self.lowest_header.is_none_or(|lowest| header.revision < lowest.revision)
        {
            self.lowest_header = Some(header);
        }
        if !self.waiting_for.is_empty() {
            return None;
        }

        let header = self.lowest_header.take()?;
        Some(pb::WatchResponse {
            header: Some(header),
            watch_id: INVALID_WATCH_ID,
            ..pb::WatchResponse::default()
        })
    }
}

enum StreamEvent {
    Disconnected,
    Request(pb::WatchRequest),
    /// The client has closed its stream of requests, but still receives events.
    NoMoreRequests,
    RequestFailed(Status),
    /// A watch's task has ended. If it returned normally, the result has the task's id and the
    /// watch's id.
    WatcherEnded(Result<(tokio::task::Id, i64), tokio::task::JoinError>),
}

enum PermissionCheck {
    /// The header has the current revision.
    Allowed(pb::ResponseHeader),
    /// A member refused the read, for example for lack of permission.
    Rejected(Status),
}

impl ClientWatchStream {
    /// Handles the client's requests until it disconnects. Its watches keep running after it closes
    /// the request stream.
    async fn serve_requests(mut self, mut requests: Streaming<pb::WatchRequest>) {
        if let Err(status) = self.run_client_watch_stream_loop(&mut requests).await {
            let _ = self.responses.send(vec![Err(status)]).await;
        }
    }

    async fn run_client_watch_stream_loop(
        &mut self,
        requests: &mut Streaming<pb::WatchRequest>,
    ) -> Result<(), Status> {
        let sender = self.responses.clone();
        let mut requests_open = true;
        loop {
            let event = tokio::select! {
                () = sender.closed() => StreamEvent::Disconnected,
                request = requests.message(), if requests_open => match request {
                    Ok(Some(request)) => StreamEvent::Request(request),
                    Ok(None) => StreamEvent::NoMoreRequests,
                    Err(status) => StreamEvent::RequestFailed(status),
                },
                Some(ended) = self.tasks.join_next_with_id() => StreamEvent::WatcherEnded(ended),
            };

            match event {
                StreamEvent::Disconnected => return Ok(()),
                // A request may wait long for a member, so keep watching for a disconnection.
                StreamEvent::Request(request) => tokio::select! {
                    () = sender.closed() => return Ok(()),
                    result = self.handle_request(request) => result?,
                },
                StreamEvent::NoMoreRequests => requests_open = false,
                StreamEvent::RequestFailed(status) => return Err(status),
                StreamEvent::WatcherEnded(Ok((task_id, watch_id))) => {
                    self.remove_ended_watch(task_id, watch_id).await;
                }
                // The task was aborted because the client cancelled its watch, or it panicked.
                StreamEvent::WatcherEnded(Err(_)) => {}
            }
        }
    }

    /// Forgets a watch whose task has ended by itself, as when a member refused the watch.
    async fn remove_ended_watch(&mut self, task_id: tokio::task::Id, watch_id: i64) {
        // Compare task ids: a cancelled watch's id may have been reused by a new watch.
        let is_same_watch =
            self.watches.get(&watch_id).is_some_and(|task| task.abort_handle.id() == task_id);
        if is_same_watch {
            self.remove_watch(watch_id).await;
        }
    }

    async fn handle_request(&mut self, request: pb::WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create_watch(create).await?,
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel_watch(cancel.watch_id).await,
            Some(RequestUnion::ProgressRequest(_)) => self.request_progress(),
            None => {}
        }
        Ok(())
    }

    /// Stops a watch at the client's request, and confirms that to the client. An unknown id is
    /// ignored.
    async fn cancel_watch(&mut self, watch_id: i64) {
        let Some(task) = self.watches.get(&watch_id) else {
            return;
        };
        task.abort_handle.abort();
        self.remove_watch(watch_id).await;

        let response =
            pb::WatchResponse { watch_id, canceled: true, ..pb::WatchResponse::default() };
        self.send_response(response).await;
    }

    /// Asks every watch for its progress. The last watch to report sends the response.
    fn request_progress(&self) {
        *lock_ignoring_poison(&self.progress_round) = ProgressRound {
            waiting_for: self.watches.keys().copied().collect(),
            lowest_header: None,
        };
        for task in self.watches.values() {
            task.progress_requested.notify_one();
        }
    }

    /// Forgets the watch `id`. If a progress request was waiting for just this watch, sends the
    /// answer now.
    async fn remove_watch(&mut self, id: i64) {
        self.watches.remove(&id);
        let response =
            lock_ignoring_poison(&self.progress_round).collect_progress_into_shared_reply(id, None);
        if let Some(response) = response {
            self.send_response(response).await;
        }
    }

    /// Sends a response, and adds an empty header if it has none, because etcd's Go client assumes
    /// a header.
    async fn send_response(&self, mut response: pb::WatchResponse) {
        response.header.get_or_insert_default();
        let _ = self.responses.send(vec![Ok(response)]).await;
    }

    /// Tells the client that its watch was not created. In etcd's protocol, that is a response with
    /// both `created` and `canceled` set.
    async fn send_create_rejection(&self, cancel_reason: String) {
        self.send_response(pb::WatchResponse {
            watch_id: INVALID_WATCH_ID,
            created: true,
            canceled: true,
            cancel_reason,
            ..pb::WatchResponse::default()
        })
        .await;
    }

    /// Creates a watch, or sends the client a rejection. A rejection returns `Ok`. An `Err` ends
    /// the whole call, with all its watches.
    async fn create_watch(&mut self, create_request: pb::WatchCreateRequest) -> Result<(), Status> {
        // A negative revision is reported like one whose history has been discarded (compacted).
        if create_request.start_revision < 0 {
            self.send_create_rejection(EtcdError::Compacted.text().to_owned()).await;
            return Ok(());
        }

        // Sort the filters, so that equivalent watches have equal parameters.
        let mut filters = create_request.filters.clone();
        filters.sort_unstable();
        let spec = UpstreamWatchSpec {
            key: create_request.key.clone(),
            range_end: create_request.range_end.clone(),
            filters,
            prev_kv: create_request.prev_kv,
            auth: self.auth.clone(),
        };

        let header = match self.probe_read_permission_at_member(&spec).await? {
            PermissionCheck::Allowed(header) => header,
            PermissionCheck::Rejected(status) => {
                // etcd sends the status in Go's text format here.
                let code = status.code();
                let text = status.message();
                self.send_create_rejection(format!("rpc error: code = {code:?} desc = {text}"))
                    .await;
                return Ok(());
            }
        };

        if self.watches.len() >= MAX_WATCHES_PER_STREAM {
            return Err(Status::resource_exhausted("etcdserver: too many watchers"));
        }
        let Some(id) = self.allocate_watch_id(create_request.watch_id) else {
            let reason = "mvcc: duplicate watch ID provided on the WatchStream";
            self.send_create_rejection(reason.to_owned()).await;
            return Ok(());
        };

        self.send_response(pb::WatchResponse {
            header: Some(header),
            watch_id: id,
            created: true,
            ..pb::WatchResponse::default()
        })
        .await;
        self.spawn_watcher(id, &create_request, spec, header.revision);
        Ok(())
    }

    /// Starts the task that serves the watch `id`. `current_revision` is the store's revision as of
    /// the permission check.
    fn spawn_watcher(
        &mut self,
        id: i64,
        create_request: &pb::WatchCreateRequest,
        spec: UpstreamWatchSpec,
        current_revision: Revision,
    ) {
        let progress_requested = Arc::new(Notify::new());
        // The start revision 0 means "from now on".
        let next_revision = match create_request.start_revision {
            0 => current_revision + 1,
            start => start,
        };
        let watcher = ClientWatcher {
            upstream_watches: Arc::clone(&self.upstream_watches),
            spec: Arc::new(spec),
            id,
            next_revision,
            progress_notify: create_request.progress_notify,
            max_fragment_bytes: create_request.fragment.then_some(self.max_fragment_bytes),
            needs_leader: self.needs_leader,
            is_live: next_revision > current_revision,
            responses: self.responses.clone(),
            progress_requested: Arc::clone(&progress_requested),
            progress_round: Arc::clone(&self.progress_round),
            awaits_upstream_progress: false,
        };

        let abort_handle = self.tasks.spawn(watcher.forward_updates());

        // If a progress request is pending, it must wait for the new watch too.
        let mut round = lock_ignoring_poison(&self.progress_round);
        if !round.waiting_for.is_empty() {
            round.waiting_for.insert(id);
            progress_requested.notify_one();
        }
        drop(round);

        self.watches.insert(id, WatcherHandle { abort_handle, progress_requested });
    }

    /// Returns `requested_id`, or the next free id if it is 0. Returns `None` if the id is in use.
    fn allocate_watch_id(&mut self, requested_id: i64) -> Option<i64> {
        if requested_id != 0 {
            return (!self.watches.contains_key(&requested_id)).then_some(requested_id);
        }

        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        let id = self.next_id;
        self.next_id += 1;
        Some(id)
    }

    /// Checks that the client may watch the range, by reading it with the client's credentials.
    /// Fails if the cluster has no leader and the client requires one.
    async fn probe_read_permission_at_member(
        &self,
        spec: &UpstreamWatchSpec,
    ) -> Result<PermissionCheck, Status> {
        // A watch with an empty key starts at the lowest key.
        let key = if spec.key.is_empty() { vec![0] } else { spec.key.clone() };
        // An anonymous client may read either all keys or none, so reading one key is enough.
        let range_end = if self.auth.is_anonymous() { Vec::new() } else { spec.range_end.clone() };
        // The keys themselves do not matter: the read serves to get a refusal, or the current
        // revision from the header.
        let request = pb::RangeRequest {
            key,
            range_end,
            limit: 1,
            keys_only: true,
            ..pb::RangeRequest::default()
        };

        let mut client = KvClient::new(self.upstream_watches.forwarder());
        let start = Instant::now();
        loop {
            match client.range(self.auth.build_request(request.clone())).await {
                Ok(response) => {
                    let header = response.into_inner().header.unwrap_or_default();
                    return Ok(PermissionCheck::Allowed(header));
                }
                Err(status) if !is_member_unavailable(&status) => {
                    return Ok(PermissionCheck::Rejected(status));
                }
                // No member can answer at the moment. A client that requires a leader gets an error
                // in the end, and any other keeps waiting.
                Err(status) if self.needs_leader && start.elapsed() > NO_LEADER_TIMEOUT => {
                    tracing::debug!("no leader: {status}");
                    return Err(EtcdError::NoLeader.into());
                }
                Err(_) => sleep(REVISION_RETRY_INTERVAL).await,
            }
        }
    }
}

struct ClientWatcher {
    upstream_watches: Arc<SharedUpstreamWatches>,
    spec: Arc<UpstreamWatchSpec>,
    id: i64,
    /// The first revision whose events have not been sent to the client.
    next_revision: Revision,
    /// Whether the client asked for periodic notices of how far the watch has got.
    progress_notify: bool,
    /// The maximum size of a response fragment; `None` if the client accepts no fragments.
    max_fragment_bytes: Option<usize>,
    /// Whether the client wants an error, rather than silence, while no member responds.
    needs_leader: bool,
    /// Whether the client has received all events up to the current revision.
    is_live: bool,
    responses: ResponseSender,
    progress_requested: Arc<Notify>,
    /// Whether the client's progress request was passed to the upstream watch, and is still
    /// unanswered.
    awaits_upstream_progress: bool,
    progress_round: Arc<Mutex<ProgressRound>>,
}

impl ClientWatcher {
    /// Forwards updates to the client until the watch ends, and returns the watch's id.
    async fn forward_updates(mut self) -> i64 {
        let mut subscription = self.subscribe_upstream();
        loop {
            match self.next_update(&mut subscription).await {
                Some(update) if !self.is_canceled_for_other_clients_revision(&update) => {
                    if self.send_update(update).await.is_break() {
                        return self.id;
                    }
                }
                // Subscribe again. Either the upstream watch has dropped this subscriber because it
                // fell behind, or it was cancelled for a compaction that does not affect this
                // client.
                _ => subscription = self.subscribe_upstream(),
            }
        }
    }

    fn subscribe_upstream(&self) -> WatchSubscription {
        let subscription =
            self.upstream_watches.subscribe(&self.spec, self.next_revision, self.is_live);
        if self.awaits_upstream_progress {
            subscription.request_progress();
        }
        subscription
    }

    /// Waits for the next update, and meanwhile passes progress requests upstream. Returns `None`
    /// if the subscription has ended.
    async fn next_update(
        &mut self,
        subscription: &mut WatchSubscription,
    ) -> Option<UpstreamWatchUpdate> {
        loop {
            tokio::select! {
                update = subscription.next_update() => return update,
                () = self.progress_requested.notified() => {
                    self.awaits_upstream_progress = true;
                    subscription.request_progress();
                }
            }
        }
    }

    /// Returns whether `update` cancels the shared watch only because another client's start
    /// revision has been compacted, while this client's revision still exists.
    fn is_canceled_for_other_clients_revision(&self, update: &UpstreamWatchUpdate) -> bool {
        let UpstreamWatchUpdate::Refused(response) = update else {
            return false;
        };
        // `compact_revision` is the oldest revision that the store still has, or 0 if the
        // cancellation has another reason.
        let is_compaction = response.compact_revision > 0;
        is_compaction && response.compact_revision <= self.next_revision
    }

    /// Sends the client whatever `update` means for it. `Break` means that the watch has ended.
    async fn send_update(&mut self, update: UpstreamWatchUpdate) -> ControlFlow<()> {
        let is_refused = matches!(update, UpstreamWatchUpdate::Refused(_));
        let responses = self.consume_update_into_client_responses(update);
        let is_disconnected =
            !responses.is_empty() && self.responses.send(responses).await.is_err();

        if is_refused || is_disconnected {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }

    fn consume_update_into_client_responses(
        &mut self,
        update: UpstreamWatchUpdate,
    ) -> Vec<WatchResult> {
        match update {
            UpstreamWatchUpdate::Events(upstream_response) => {
                let fragments = self.consume_unsent_events_into_responses(&upstream_response);
                fragments.into_iter().map(Ok).collect()
            }
            UpstreamWatchUpdate::RequestedProgress(header) => {
                let response = self.record_requested_progress(header);
                response.into_iter().map(Ok).collect()
            }
            UpstreamWatchUpdate::PeriodicProgress(header) => {
                let response = self.advance_revision_on_progress_notice(header);
                response.into_iter().map(Ok).collect()
            }
            UpstreamWatchUpdate::Refused(upstream_response) => {
                vec![self.build_watch_canceled_response(&upstream_response)]
            }
            // `Lost` means that no member has responded for a long time. A client that requires a
            // leader gets an error, and any other client keeps waiting.
            UpstreamWatchUpdate::Lost if self.needs_leader => vec![Err(EtcdError::NoLeader.into())],
            UpstreamWatchUpdate::Lost => Vec::new(),
        }
    }

    /// Returns the answer to the client's progress request, if this watch was the last to report.
    fn record_requested_progress(
        &mut self,
        header: pb::ResponseHeader,
    ) -> Option<pb::WatchResponse> {
        self.awaits_upstream_progress = false;
        lock_ignoring_poison(&self.progress_round)
            .collect_progress_into_shared_reply(self.id, Some(header))
    }

    /// Advances past the header's revision. Returns a notification if the client wants one.
    fn advance_revision_on_progress_notice(
        &mut self,
        header: pb::ResponseHeader,
    ) -> Option<pb::WatchResponse> {
        // A watch that starts at a future revision gets no progress notifications yet.
        let is_due = self.progress_notify && header.revision + 1 >= self.next_revision;
        self.next_revision = self.next_revision.max(header.revision + 1);
        is_due.then(|| pb::WatchResponse {
            header: Some(header),
            watch_id: self.id,
            ..pb::WatchResponse::default()
        })
    }

    fn build_watch_canceled_response(&self, upstream: &pb::WatchResponse) -> WatchResult {
        // `Unavailable` makes the client open the watch again, with a new token.
        if is_canceled_for_auth_token(upstream) {
            return Err(Status::unavailable(upstream.cancel_reason.clone()));
        }
        Ok(pb::WatchResponse { watch_id: self.id, created: false, ..upstream.clone() })
    }

    /// Builds responses from those events in `upstream` that this client has not been sent yet.
    /// Advances `next_revision` past these events.
    fn consume_unsent_events_into_responses(
        &mut self,
        upstream: &pb::WatchResponse,
    ) -> Vec<pb::WatchResponse> {
        let revision_of = |event: &netpipe_store::proto::mvccpb::Event| {
            event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
        };
        let events: Vec<_> = upstream
            .events
            .iter()
            .filter(|event| revision_of(event) >= self.next_revision)
            .cloned()
            .collect();
        let Some(last_revision) = events.iter().map(revision_of).max() else {
            return Vec::new();
        };

        self.next_revision = last_revision + 1;
        // The header has the store's current revision, so the client has caught up if its last
        // event is at that revision.
        self.is_live =
            upstream.header.as_ref().is_some_and(|header| header.revision == last_revision);

        let response = pb::WatchResponse {
            header: upstream.header,
            watch_id: self.id,
            events,
            ..pb::WatchResponse::default()
        };
        match self.max_fragment_bytes {
            Some(max_fragment_bytes) => split_into_fragments(response, max_fragment_bytes).into(),
            None => vec![response],
        }
    }
}
