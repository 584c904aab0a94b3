//! Watches at members, each for all clients that watch the same keys.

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

/// How many answers wait for a client. One that is further behind gets a feed of its own from there on.
const MAX_QUEUED_UPDATES: usize = 16;

/// For how long no member answers before clients are told that want to know it: about as long as a direct
/// one waits for another leader.
pub const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The pauses before a feed goes on at another member.
const MIN_RECONNECT_DELAY: Duration = Duration::from_millis(20);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Who asks, as the head of the call says it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct AuthHeaders(Vec<(&'static str, AsciiMetadataValue)>);

impl AuthHeaders {
    pub fn from_metadata(head: &MetadataMap) -> Self {
        let names = ["token", "authorization"].into_iter();
        Self(
            names
                .filter_map(|name| Some((name, head.get(name)?.clone())))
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

/// What is watched. Equal ones share a feed.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct UpstreamWatchSpec {
    pub key: Vec<u8>,
    pub range_end: Vec<u8>,
    pub filters: Vec<i32>,
    pub prev_kv: bool,
    pub who: AuthHeaders,
}

/// What a feed tells.
#[derive(Debug, Clone)]
pub enum UpstreamWatchUpdate {
    Events(Arc<pb::WatchResponse>),
    /// All events up to this revision were told; whether somebody asked.
    Progress(pb::ResponseHeader, bool),
    /// The members refuse the watch, or do not have its past any more.
    Refused(Arc<pb::WatchResponse>),
    /// No member has answered for a while.
    Lost,
}

struct UpstreamWatch {
    number: u64,
    /// The first revision that was not told.
    next: Revision,
    /// Whether it tells what happens, and not the past.
    is_live: bool,
    followers: Vec<(u64, mpsc::Sender<UpstreamWatchUpdate>)>,
    asked: Arc<Notify>,
    task: AbortHandle,
}

pub struct SharedUpstreamWatches {
    way: RequestForwarder,
    all: Mutex<HashMap<Arc<UpstreamWatchSpec>, Vec<UpstreamWatch>>>,
    last: AtomicU64,
}

/// A client's place at a feed.
pub struct WatchSubscription {
    feeds: Arc<SharedUpstreamWatches>,
    wish: Arc<UpstreamWatchSpec>,
    number: u64,
    items: mpsc::Receiver<UpstreamWatchUpdate>,
}

impl WatchSubscription {
    /// What is told next; none if the client fell behind, and has to join again.
    pub async fn next_update(&mut self) -> Option<UpstreamWatchUpdate> {
        self.items.recv().await
    }

    /// Asks the member how far the feed is.
    pub fn request_progress(&self) {
        let all = lock_ignoring_poison(&self.feeds.all);
        let same = all.get(&self.wish).into_iter().flatten();
        let is_own = |feed: &&UpstreamWatch| {
            feed.followers
                .iter()
                .any(|(number, _)| *number == self.number)
        };
        same.filter(is_own).for_each(|feed| feed.asked.notify_one());
    }
}

impl Drop for WatchSubscription {
    fn drop(&mut self) {
        let mut all = lock_ignoring_poison(&self.feeds.all);
        let Some(same) = all.get_mut(&self.wish) else {
            return;
        };
        same.retain_mut(|feed| {
            feed.followers.retain(|(number, _)| *number != self.number);
            let is_wanted = !feed.followers.is_empty();
            if !is_wanted {
                feed.task.abort();
            }
            is_wanted
        });
        if same.is_empty() {
            all.remove(&self.wish);
        }
    }
}

/// The failures in a row.
#[derive(Default)]
struct ConsecutiveFailures {
    times: usize,
    since: Option<Instant>,
}

enum WatchEndReason {
    /// Nobody follows it any more.
    Unwanted,
    Refused(pb::WatchResponse),
    Lost(Status),
}

impl SharedUpstreamWatches {
    pub fn new(way: RequestForwarder) -> Arc<Self> {
        Arc::new(Self {
            way,
            all: Mutex::default(),
            last: AtomicU64::new(0),
        })
    }

    pub fn forwarder(&self) -> RequestForwarder {
        self.way.clone()
    }

    /// How many feeds there are, and how many clients follow them.
    pub fn count_watches_and_subscribers(&self) -> (usize, usize) {
        let all = lock_ignoring_poison(&self.all);
        let feeds = all.values().flatten();
        let followers = feeds.clone().map(|feed| feed.followers.len());
        (feeds.clone().count(), followers.sum())
    }

    /// Joins a feed that has not told the revision `start` yet, or begins one; `is_live` is whether that is
    /// still to come.
    pub fn subscribe(
        self: &Arc<Self>,
        wish: &Arc<UpstreamWatchSpec>,
        start: Revision,
        is_live: bool,
    ) -> WatchSubscription {
        let number = self.last.fetch_add(1, Ordering::Relaxed);
        let (sender, items) = mpsc::channel(MAX_QUEUED_UPDATES);
        let mut all = lock_ignoring_poison(&self.all);
        let same = all.entry(Arc::clone(wish)).or_default();
        let fits =
            |feed: &&mut UpstreamWatch| feed.next == start || feed.is_live && feed.next <= start;
        let latest = same.iter_mut().filter(fits).max_by_key(|feed| feed.next);
        if let Some(feed) = latest {
            feed.followers.push((number, sender));
        } else {
            let task = tokio::spawn(Arc::clone(self).watch_with_failover(Arc::clone(wish), number));
            same.push(UpstreamWatch {
                number,
                next: start,
                is_live,
                followers: vec![(number, sender)],
                asked: Arc::default(),
                task: task.abort_handle(),
            });
        }
        WatchSubscription {
            feeds: Arc::clone(self),
            wish: Arc::clone(wish),
            number,
            items,
        }
    }

    /// Reads from one member after the other, each from where the last one ended.
    async fn watch_with_failover(self: Arc<Self>, wish: Arc<UpstreamWatchSpec>, number: u64) {
        let mut pause = MIN_RECONNECT_DELAY;
        let mut lost = ConsecutiveFailures::default();
        loop {
            let position = lock_ignoring_poison(&self.all).get(&wish).and_then(|same| {
                let own = same.iter().find(|feed| feed.number == number)?;
                Some((own.next, own.is_live, Arc::clone(&own.asked)))
            });
            let Some(position) = position else {
                return;
            };
            let status = match self
                .watch_one_member(&wish, number, position, &mut lost)
                .await
            {
                WatchEndReason::Unwanted => return,
                WatchEndReason::Refused(answer) => {
                    self.broadcast_and_coalesce(
                        &wish,
                        number,
                        &UpstreamWatchUpdate::Refused(Arc::new(answer)),
                        None,
                    );
                    return;
                }
                WatchEndReason::Lost(status) => status,
            };
            tracing::debug!("a watch is lost: {status}");
            if lost.times == 0 {
                pause = MIN_RECONNECT_DELAY;
            }
            lost.times += 1;
            let since = lost.since.get_or_insert_with(Instant::now);
            let is_long = since.elapsed() > NO_LEADER_TIMEOUT;
            if is_long
                && !self.broadcast_and_coalesce(&wish, number, &UpstreamWatchUpdate::Lost, None)
            {
                return;
            }
            sleep(pause).await;
            pause = (pause * 2).min(MAX_RECONNECT_DELAY);
        }
    }

    /// Watches at one member until that ends.
    async fn watch_one_member(
        &self,
        wish: &UpstreamWatchSpec,
        number: u64,
        (next, is_live, asked): (Revision, bool, Arc<Notify>),
        lost: &mut ConsecutiveFailures,
    ) -> WatchEndReason {
        let Some(member) = self
            .way
            .members
            .pick_next_member(&[], MemberSelectionPolicy::Any)
        else {
            return WatchEndReason::Lost(Status::unavailable("no member of the store is known"));
        };
        let failed = |status| {
            self.way.members.mark_unreachable(&member);
            WatchEndReason::Lost(status)
        };
        // What begins with the next revision gets no progress until there is one.
        let mut start = if is_live { 0 } else { next };
        let (requests, mut answers, mut answer) = loop {
            match timeout(SLOW_MEMBER_TIMEOUT, open_watch_stream(&member, wish, start)).await {
                Ok(Ok((.., first))) if start == 0 && response_revision(&first) >= next => {
                    start = next;
                }
                Ok(Ok(opened)) => break opened,
                Ok(Err(status)) => return failed(status),
                Err(_) => return failed(Status::unavailable("the member does not answer")),
            }
        };
        if answer.canceled
            && is_canceled_for_auth_token(&answer)
            && lost.times < self.way.members.count()
        {
            // It may not have heard yet of a token that another one gave.
            return WatchEndReason::Lost(Status::unavailable(answer.cancel_reason));
        }
        if lost.times > 0 {
            // A question may have been lost with the member.
            asked.notify_one();
        }
        *lost = ConsecutiveFailures::default();
        loop {
            if answer.canceled {
                return WatchEndReason::Refused(answer);
            }
            if !answer.created && !self.broadcast_response(wish, number, answer) {
                return WatchEndReason::Unwanted;
            }
            answer = loop {
                tokio::select! {
                    answer = answers.message() => match answer {
                        Ok(Some(answer)) => break answer,
                        Ok(None) => return failed(Status::unavailable("the member ended the watch")),
                        Err(status) => return failed(status),
                    },
                    () = asked.notified() => {
                        let question = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                        let _ = requests.send(wrap_oneof_in_watch_request(question)).await;
                    }
                }
            };
        }
    }

    fn broadcast_response(
        &self,
        wish: &UpstreamWatchSpec,
        number: u64,
        answer: pb::WatchResponse,
    ) -> bool {
        let header = answer.header.unwrap_or_default();
        let told = answer.events.iter().filter_map(|event| event.kv.as_ref());
        let told = told.map(|kv| kv.mod_revision).max();
        let (next, item) = match told {
            Some(told) => (
                Some((told + 1, told == header.revision)),
                UpstreamWatchUpdate::Events(Arc::new(answer)),
            ),
            // Some releases of etcd answer this question before they have told all events.
            None if answer.watch_id < 0 => (None, UpstreamWatchUpdate::Progress(header, true)),
            None => (
                Some((header.revision + 1, true)),
                UpstreamWatchUpdate::Progress(header, false),
            ),
        };
        self.broadcast_and_coalesce(wish, number, &item, next)
    }

    /// Tells all who follow a feed, and notes how far it is: the next revision, and whether the past is
    /// over. One that is as far as another one becomes part of it. Returns whether it goes on.
    fn broadcast_and_coalesce(
        &self,
        wish: &UpstreamWatchSpec,
        number: u64,
        item: &UpstreamWatchUpdate,
        next: Option<(Revision, bool)>,
    ) -> bool {
        let mut all = lock_ignoring_poison(&self.all);
        let Some(same) = all.get_mut(wish) else {
            return false;
        };
        let Some(own) = same.iter().position(|feed| feed.number == number) else {
            return false;
        };
        let mut feed = same.swap_remove(own);
        // Who is behind, finds the end of its items, and joins again.
        feed.followers
            .retain(|(_, items)| items.try_send(item.clone()).is_ok());
        let is_over = matches!(item, UpstreamWatchUpdate::Refused(_)) || feed.followers.is_empty();
        if let Some((next, is_live)) = next {
            feed.next = feed.next.max(next);
            feed.is_live |= is_live;
            if let Some(twin) = same.iter_mut().find(|other| other.next == feed.next) {
                twin.is_live |= feed.is_live;
                twin.followers.append(&mut feed.followers);
                twin.asked.notify_one();
                return false;
            }
        }
        if !is_over {
            same.push(feed);
        } else if same.is_empty() {
            all.remove(wish);
        }
        !is_over
    }
}

fn response_revision(answer: &pb::WatchResponse) -> Revision {
    answer.header.as_ref().map_or(0, |header| header.revision)
}

/// Whether a watch was refused for its token: its client gets another one.
pub fn is_canceled_for_auth_token(refused: &pb::WatchResponse) -> bool {
    let words = ["invalid auth token", "revision of auth store is old"];
    words
        .iter()
        .any(|word| refused.cancel_reason.contains(word))
}

fn wrap_oneof_in_watch_request(union: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest {
        request_union: Some(union),
    }
}

/// A watch at a member: the way for more requests, which it ends with, the answers, and the first one.
type OpenWatchStream = (
    mpsc::Sender<pb::WatchRequest>,
    Streaming<pb::WatchResponse>,
    pb::WatchResponse,
);

/// Begins a watch at a member, which ends if that has no leader.
async fn open_watch_stream(
    member: &UpstreamMember,
    wish: &UpstreamWatchSpec,
    start: Revision,
) -> Result<OpenWatchStream, Status> {
    let create = RequestUnion::CreateRequest(pb::WatchCreateRequest {
        key: wish.key.clone(),
        range_end: wish.range_end.clone(),
        start_revision: start,
        progress_notify: true,
        filters: wish.filters.clone(),
        prev_kv: wish.prev_kv,
        ..pb::WatchCreateRequest::default()
    });
    let (sender, requests) = new_channel_with_first_request(wrap_oneof_in_watch_request(create));
    let mut request = wish.who.build_request(requests);
    let yes = AsciiMetadataValue::from_static("true");
    request.metadata_mut().insert("hasleader", yes);
    let mut client =
        WatchClient::new(member.watch_transport()).max_decoding_message_size(usize::MAX);
    let mut answers = client.watch(request).await?.into_inner();
    let first = answers.message().await?;
    let first = first.ok_or_else(|| Status::unavailable("the member refused the watch"))?;
    Ok((sender, answers, first))
}
