//! The service `Watch` of a proxy.

use std::collections::{BTreeSet, HashMap};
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

/// How many answers of all its watches wait for a client to read them.
const MAX_QUEUED_RESPONSES: usize = 16;

/// The pause before the members are asked again for the newest revision.
const REVISION_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The id of no watch (etcd: `clientv3.InvalidWatchID`).
const INVALID_WATCH_ID: i64 = -1;

type WatchResult = Result<pb::WatchResponse, Status>;

/// Pieces of one answer go together: a client takes nothing else between them.
type ResponseSender = mpsc::Sender<Vec<WatchResult>>;

/// The most watches of a client's stream.
const MAX_WATCHES_PER_STREAM: usize = 1 << 16;

pub struct ProxyWatchService {
    feeds: Arc<SharedUpstreamWatches>,
    /// The most bytes of an answer to a client that takes it in pieces.
    most: usize,
}

impl ProxyWatchService {
    pub fn new(feeds: &Arc<SharedUpstreamWatches>, most: usize) -> Self {
        let feeds = Arc::clone(feeds);
        Self { feeds, most }
    }
}

#[tonic::async_trait]
impl Watch for ProxyWatchService {
    type WatchStream = Pin<Box<dyn Stream<Item = WatchResult> + Send>>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (out, answers) = mpsc::channel(MAX_QUEUED_RESPONSES);
        let head = request.metadata();
        let client = ClientWatchStream {
            feeds: Arc::clone(&self.feeds),
            most: self.most,
            who: AuthHeaders::from_metadata(head),
            needs_leader: head.get("hasleader").is_some_and(|value| value == "true"),
            out,
            watches: HashMap::new(),
            next_id: 0,
            tasks: JoinSet::new(),
            round: Arc::default(),
        };
        tokio::spawn(client.serve_requests(request.into_inner()));
        let answers = ReceiverStream::new(answers).flat_map(stream::iter);
        Ok(Response::new(Box::pin(answers)))
    }
}

/// A client's stream of watches.
struct ClientWatchStream {
    feeds: Arc<SharedUpstreamWatches>,
    most: usize,
    who: AuthHeaders,
    needs_leader: bool,
    out: ResponseSender,
    /// How to end each, and how to ask it for its progress.
    watches: HashMap<i64, (AbortHandle, Arc<Notify>)>,
    next_id: i64,
    tasks: JoinSet<i64>,
    round: Arc<Mutex<PendingProgressRequest>>,
}

/// A question of the client how far all its watches are.
#[derive(Default)]
struct PendingProgressRequest {
    /// Those that have not answered yet.
    left: BTreeSet<i64>,
    least: Option<pb::ResponseHeader>,
}

impl PendingProgressRequest {
    /// Notes the answer of one, or its end; gives what is to be told once it was the last.
    fn record_watch_progress(
        &mut self,
        id: i64,
        header: Option<pb::ResponseHeader>,
    ) -> Option<pb::WatchResponse> {
        if !self.left.remove(&id) {
            return None;
        }
        let both = self.least.take().into_iter().chain(header);
        self.least = both.min_by_key(|header| header.revision);
        let header = self.least.take_if(|_| self.left.is_empty())?;
        Some(pb::WatchResponse {
            header: Some(header),
            watch_id: INVALID_WATCH_ID,
            ..pb::WatchResponse::default()
        })
    }
}

impl ClientWatchStream {
    /// Works until the client is gone. After the last request, its watches go on.
    async fn serve_requests(mut self, mut requests: Streaming<pb::WatchRequest>) {
        let mut asks = true;
        loop {
            let out = self.out.clone();
            let going_on = tokio::select! {
                () = out.closed() => return,
                request = requests.message(), if asks => match request {
                    Ok(Some(request)) => tokio::select! {
                        () = out.closed() => return,
                        done = self.handle_request(request) => done,
                    },
                    Ok(None) => {
                        asks = false;
                        Ok(())
                    }
                    Err(status) => Err(status),
                },
                Some(ended) = self.tasks.join_next_with_id() => {
                    // A cancelled one may have a successor of the same id.
                    if let Ok((task, id)) = ended
                        && self.watches.get(&id).is_some_and(|(own, _)| own.id() == task)
                    {
                        self.remove_watch(id).await;
                    }
                    Ok(())
                }
            };
            if let Err(status) = going_on {
                let _ = out.send(vec![Err(status)]).await;
                return;
            }
        }
    }

    async fn handle_request(&mut self, request: pb::WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => return self.create_watch(create).await,
            Some(RequestUnion::CancelRequest(cancel)) => {
                let Some((task, _)) = self.watches.get(&cancel.watch_id) else {
                    return Ok(());
                };
                task.abort();
                self.remove_watch(cancel.watch_id).await;
                self.send_response(pb::WatchResponse {
                    watch_id: cancel.watch_id,
                    canceled: true,
                    ..pb::WatchResponse::default()
                })
                .await;
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                *lock_ignoring_poison(&self.round) = PendingProgressRequest {
                    left: self.watches.keys().copied().collect(),
                    least: None,
                };
                let all = self.watches.values();
                all.for_each(|(_, asked)| asked.notify_one());
            }
            None => {}
        }
        Ok(())
    }

    async fn remove_watch(&mut self, id: i64) {
        self.watches.remove(&id);
        let told = lock_ignoring_poison(&self.round).record_watch_progress(id, None);
        if let Some(told) = told {
            self.send_response(told).await;
        }
    }

    /// Go's client takes it for granted that there is a header.
    async fn send_response(&self, mut response: pb::WatchResponse) {
        response.header.get_or_insert_default();
        let _ = self.out.send(vec![Ok(response)]).await;
    }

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

    async fn create_watch(&mut self, create: pb::WatchCreateRequest) -> Result<(), Status> {
        if create.start_revision < 0 {
            self.send_create_rejection(EtcdError::Compacted.text().to_owned())
                .await;
            return Ok(());
        }
        let mut filters = create.filters.clone();
        filters.sort_unstable();
        let wish = UpstreamWatchSpec {
            key: create.key.clone(),
            range_end: create.range_end.clone(),
            filters,
            prev_kv: create.prev_kv,
            who: self.who.clone(),
        };
        let now = match self.fetch_current_revision(&wish).await? {
            Ok(now) => now,
            Err(refused) => {
                // Go's text of a status, as etcd sends it here.
                let code = refused.code();
                let text = refused.message();
                self.send_create_rejection(format!("rpc error: code = {code:?} desc = {text}"))
                    .await;
                return Ok(());
            }
        };
        if self.watches.len() >= MAX_WATCHES_PER_STREAM {
            return Err(Status::resource_exhausted("etcdserver: too many watchers"));
        }
        let Some(id) = self.allocate_watch_id(create.watch_id) else {
            let reason = "mvcc: duplicate watch ID provided on the WatchStream";
            self.send_create_rejection(reason.to_owned()).await;
            return Ok(());
        };
        self.send_response(pb::WatchResponse {
            header: Some(now),
            watch_id: id,
            created: true,
            ..pb::WatchResponse::default()
        })
        .await;
        self.spawn_watcher(id, &create, wish, now.revision);
        Ok(())
    }

    fn spawn_watcher(
        &mut self,
        id: i64,
        create: &pb::WatchCreateRequest,
        wish: UpstreamWatchSpec,
        now: Revision,
    ) {
        let asked = Arc::new(Notify::new());
        let next = match create.start_revision {
            0 => now + 1,
            start => start,
        };
        let watcher = ClientWatcher {
            feeds: Arc::clone(&self.feeds),
            wish: Arc::new(wish),
            id,
            next,
            tells_progress: create.progress_notify,
            pieces: create.fragment.then_some(self.most),
            needs_leader: self.needs_leader,
            is_live: next > now,
            out: self.out.clone(),
            asked: Arc::clone(&asked),
            round: Arc::clone(&self.round),
        };
        let task = self.tasks.spawn(watcher.forward_updates());
        let mut round = lock_ignoring_poison(&self.round);
        if !round.left.is_empty() {
            round.left.insert(id);
            asked.notify_one();
        }
        drop(round);
        self.watches.insert(id, (task, asked));
    }

    fn allocate_watch_id(&mut self, wanted: i64) -> Option<i64> {
        if wanted != 0 {
            return (!self.watches.contains_key(&wanted)).then_some(wanted);
        }
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Some(self.next_id - 1)
    }

    /// The newest revision, for somebody who may read what is to be watched; or the members' refusal.
    ///
    /// # Errors
    /// There is no leader, and the client wants to know.
    async fn fetch_current_revision(
        &self,
        wish: &UpstreamWatchSpec,
    ) -> Result<Result<pb::ResponseHeader, Status>, Status> {
        let first = |key: &[u8]| {
            if key.is_empty() {
                vec![0]
            } else {
                key.to_vec()
            }
        };
        let question = pb::RangeRequest {
            key: first(&wish.key),
            // Where all may read, one key tells as much as all of them.
            range_end: if self.who.is_anonymous() {
                Vec::new()
            } else {
                wish.range_end.clone()
            },
            limit: 1,
            keys_only: true,
            ..pb::RangeRequest::default()
        };
        let mut members = KvClient::new(self.feeds.forwarder());
        let begin = Instant::now();
        loop {
            match members
                .range(self.who.build_request(question.clone()))
                .await
            {
                Ok(answer) => return Ok(Ok(answer.into_inner().header.unwrap_or_default())),
                Err(status) if !is_member_unavailable(&status) => return Ok(Err(status)),
                Err(status) if self.needs_leader && begin.elapsed() > NO_LEADER_TIMEOUT => {
                    tracing::debug!("no leader: {status}");
                    return Err(EtcdError::NoLeader.into());
                }
                Err(_) => sleep(REVISION_RETRY_INTERVAL).await,
            }
        }
    }
}

/// One watch of a client.
struct ClientWatcher {
    feeds: Arc<SharedUpstreamWatches>,
    wish: Arc<UpstreamWatchSpec>,
    id: i64,
    /// The first revision whose events the client has not got.
    next: Revision,
    tells_progress: bool,
    pieces: Option<usize>,
    needs_leader: bool,
    /// Whether the client was told of all that had happened.
    is_live: bool,
    out: ResponseSender,
    asked: Arc<Notify>,
    round: Arc<Mutex<PendingProgressRequest>>,
}

impl ClientWatcher {
    /// Tells the client what happens until the watch is over; returns its id.
    async fn forward_updates(mut self) -> i64 {
        let mut place = self.subscribe_upstream(false);
        let mut is_asked = false;
        loop {
            let item = tokio::select! {
                item = place.next_update() => item,
                () = self.asked.notified() => {
                    is_asked = true;
                    place.request_progress();
                    continue;
                }
            };
            let Some(item) = item else {
                place = self.subscribe_upstream(is_asked);
                continue;
            };
            is_asked &= !matches!(item, UpstreamWatchUpdate::Progress(_, true));
            let is_over = match &item {
                // Another client of the same feed was behind; this one's past is there.
                UpstreamWatchUpdate::Refused(refused)
                    if (1..self.next).contains(&refused.compact_revision) =>
                {
                    place = self.subscribe_upstream(is_asked);
                    continue;
                }
                UpstreamWatchUpdate::Refused(_) => true,
                _ => false,
            };
            let answers = self.advance_and_build_responses(item);
            if !answers.is_empty() && self.out.send(answers).await.is_err() {
                return self.id;
            }
            if is_over {
                return self.id;
            }
        }
    }

    fn subscribe_upstream(&self, is_asked: bool) -> WatchSubscription {
        let place = self.feeds.subscribe(&self.wish, self.next, self.is_live);
        if is_asked {
            place.request_progress();
        }
        place
    }

    /// What the client is told of an item, if anything.
    fn advance_and_build_responses(&mut self, item: UpstreamWatchUpdate) -> Vec<WatchResult> {
        let plain = pb::WatchResponse {
            watch_id: self.id,
            ..pb::WatchResponse::default()
        };
        let answer = match item {
            UpstreamWatchUpdate::Events(all) => {
                return self.take_unsent_events(&all).into_iter().map(Ok).collect();
            }
            UpstreamWatchUpdate::Progress(header, true) => {
                lock_ignoring_poison(&self.round).record_watch_progress(self.id, Some(header))
            }
            UpstreamWatchUpdate::Progress(header, false) => {
                // One that is to begin in the future has no progress.
                let is_due = self.tells_progress && header.revision + 1 >= self.next;
                self.next = self.next.max(header.revision + 1);
                is_due.then_some(pb::WatchResponse {
                    header: Some(header),
                    ..plain
                })
            }
            // It begins anew then, with the next token.
            UpstreamWatchUpdate::Refused(refused) if is_canceled_for_auth_token(&refused) => {
                return vec![Err(Status::unavailable(refused.cancel_reason.clone()))];
            }
            UpstreamWatchUpdate::Refused(refused) => Some(pb::WatchResponse {
                watch_id: self.id,
                created: false,
                ..pb::WatchResponse::clone(&refused)
            }),
            UpstreamWatchUpdate::Lost if self.needs_leader => {
                return vec![Err(EtcdError::NoLeader.into())];
            }
            UpstreamWatchUpdate::Lost => None,
        };
        answer.into_iter().map(Ok).collect()
    }

    fn take_unsent_events(&mut self, all: &pb::WatchResponse) -> Vec<pb::WatchResponse> {
        let revision = |event: &netpipe_store::proto::mvccpb::Event| {
            event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
        };
        let events = all.events.iter();
        let events: Vec<_> = events
            .filter(|one| revision(one) >= self.next)
            .cloned()
            .collect();
        let Some(last) = events.iter().map(revision).max() else {
            return Vec::new();
        };
        self.next = last + 1;
        self.is_live = all
            .header
            .as_ref()
            .is_some_and(|header| header.revision == last);
        let answer = pb::WatchResponse {
            header: all.header,
            watch_id: self.id,
            events,
            ..pb::WatchResponse::default()
        };
        match self.pieces {
            Some(most) => split_into_fragments(answer, most).into(),
            None => vec![answer],
        }
    }
}
