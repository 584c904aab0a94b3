//! The connections to the other members, one for each member and purpose. A connection is opened on
//! first use, and replaced when it breaks or becomes *stale*, that is, silent after a request.
//!
//! A failed call says how far it got, because a follower that forwards a client's put may repeat it
//! only if the leader cannot have received it.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::AsyncRead;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use super::super::MemberId;
use super::super::config::MemberUrl;
use super::super::tls::PeerConnector;
use super::frame::{self, PeerFrame, PeerFrameKind};
use super::lag::CatchUpLogRetention;
use super::messages::{HandshakeRejectionReason, PeerCallError, PeerHello, PeerHelloResponse};
use netpipe_base::lock_ignoring_poison;

/// The timeout for opening a connection, including the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// For this long after a failed connection attempt, callers fail immediately instead of each
/// waiting for another attempt.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// How long a connection may stay silent after a request before the connection is replaced. After a
/// network partition, reconnecting is faster than waiting for TCP to retransmit.
const STALE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);

const MAX_QUEUED_FRAMES: usize = 64;

/// In a handshake, replaces the id of a cluster or member that the sender does not know.
const UNKNOWN_ID: u64 = 0;

#[derive(Debug)]
pub(in super::super) struct PeerConnectionPool {
    connector: PeerConnector,
    cluster_id: u64,
    own_id: MemberId,
    /// The connection for each member and purpose. Each has its own lock, so that connecting to one
    /// member does not hold up calls to the others.
    slots: Mutex<HashMap<(MemberId, PeerConnectionPurpose), Arc<ConnectionSlotMutex>>>,
    peer_urls: Mutex<HashMap<MemberId, Vec<String>>>,
    /// The peers that rejected this member as unknown, with the time of the rejection.
    rejected_by: Mutex<HashMap<MemberId, Instant>>,
    /// Tells log compaction about members that are catching up.
    pub(in super::super) catch_up: CatchUpLogRetention,
}

impl PeerConnectionPool {
    pub(in super::super) fn new(connector: PeerConnector, cluster: u64, own_id: MemberId) -> Self {
        Self {
            connector,
            cluster_id: cluster,
            own_id,
            slots: Mutex::default(),
            peer_urls: Mutex::default(),
            rejected_by: Mutex::default(),
            catch_up: CatchUpLogRetention::default(),
        }
    }

    /// Records a member's peer URLs. Open connections are not affected.
    pub(in super::super) fn set_peer_urls(&self, id: MemberId, urls: &[String]) {
        let mut peer_urls = lock_ignoring_poison(&self.peer_urls);
        if peer_urls.get(&id).is_none_or(|current| current != urls) {
            peer_urls.insert(id, urls.to_vec());
        }
    }

    /// Returns the peers that rejected this member as unknown to their cluster within the last
    /// `period`.
    pub(in super::super) fn recently_rejecting_peers(&self, period: Duration) -> Vec<MemberId> {
        lock_ignoring_poison(&self.rejected_by)
            .iter()
            .filter(|(_, time)| time.elapsed() < period)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the connection to the member `peer`, and opens it if needed. The connection attempt
    /// continues even if the caller times out, which happens quickly for a heartbeat.
    pub(super) async fn get_or_connect(
        self: &Arc<Self>,
        peer: MemberId,
        purpose: PeerConnectionPurpose,
    ) -> Result<Arc<PeerConnection>, PeerCallError> {
        let slot_mutex = {
            let mut slots = lock_ignoring_poison(&self.slots);
            Arc::clone(slots.entry((peer, purpose)).or_default())
        };

        // Usually the connection is open already, and no task has to be spawned.
        if let Ok(slot) = slot_mutex.try_lock()
            && let Some(connection) = slot.live_connection()
        {
            return Ok(connection);
        }

        let pool = Arc::clone(self);
        let connect_task =
            tokio::spawn(async move { pool.connect_if_needed(peer, &slot_mutex).await });
        connect_task.await.unwrap_or_else(|error| Err(PeerCallError::NotSent(error.to_string())))
    }

    /// Returns the live connection to the member `peer` from `slot_mutex`, or else opens one. Fails
    /// at once if the last attempt failed less than `RECONNECT_DELAY` ago.
    async fn connect_if_needed(
        &self,
        peer: MemberId,
        slot_mutex: &ConnectionSlotMutex,
    ) -> Result<Arc<PeerConnection>, PeerCallError> {
        let mut slot = slot_mutex.lock().await;
        // Another task may have connected, or failed to, while this one waited for the lock.
        if let Some(connection) = slot.live_connection() {
            return Ok(connection);
        }
        if let Some((failed_at, error)) = &slot.last_failure
            && failed_at.elapsed() < RECONNECT_DELAY
        {
            return Err(PeerCallError::NotSent(error.to_string()));
        }

        let result = self.connect_to_member(peer).await;
        slot.store_connect_result(result)
    }

    /// Tries the URLs of the member `peer` in order, and records whether it rejects this member as
    /// unknown.
    async fn connect_to_member(&self, peer: MemberId) -> Result<PeerConnection, ConnectError> {
        let urls = {
            let peer_urls = lock_ignoring_poison(&self.peer_urls);
            peer_urls.get(&peer).cloned().unwrap_or_default()
        };
        let hello = PeerHello::new(self.cluster_id, self.own_id, peer);
        let mut last_error =
            ConnectError::Failed(format!("the address of member {peer:x} is unknown"));

        for url in urls.iter().filter_map(|url| url.parse().ok()) {
            match connect_with_timeout(&self.connector, &url, &hello).await {
                Ok(connection) => {
                    self.clear_peer_does_not_know_us(peer);
                    return Ok(connection);
                }
                Err(error) => last_error = error,
            }
        }

        // No URL worked. `Stranger` means that the peer does not have this member in its member
        // list, which is noted in `rejected_by`. Any other refusal removes that note, and a network
        // error leaves it as it is.
        if let ConnectError::Refused(reason) = &last_error {
            tracing::warn!("member {peer:x} refuses the connection: {reason}");
            if *reason == HandshakeRejectionReason::Stranger {
                self.record_peer_does_not_know_us(peer);
            } else {
                self.clear_peer_does_not_know_us(peer);
            }
        }
        Err(last_error)
    }

    /// Records that `peer` does not know this member, which suggests that this member was removed
    /// from the cluster.
    fn record_peer_does_not_know_us(&self, peer: MemberId) {
        lock_ignoring_poison(&self.rejected_by).insert(peer, Instant::now());
    }

    fn clear_peer_does_not_know_us(&self, peer: MemberId) {
        lock_ignoring_poison(&self.rejected_by).remove(&peer);
    }

    pub(in super::super) async fn send_request(
        self: &Arc<Self>,
        peer: MemberId,
        request: &super::PeerRequest,
        limit: Duration,
    ) -> Result<super::PeerResponse, PeerCallError> {
        let connection = self.get_or_connect(peer, PeerConnectionPurpose::Control).await?;
        connection.call(PeerFrameKind::Request, request, limit).await
    }
}

/// Requests the member list from the member at `url`. Works even if the caller is not a member.
pub(in super::super) async fn fetch_member_list(
    connector: &PeerConnector,
    url: &MemberUrl,
) -> Result<super::PeerResponse, PeerCallError> {
    // The handshake names no cluster and no member, so that it also works for a caller that does
    // not know its ids yet.
    let anonymous_hello = PeerHello::new(UNKNOWN_ID, UNKNOWN_ID, UNKNOWN_ID);
    let connection = connect_with_timeout(connector, url, &anonymous_hello)
        .await
        .map_err(|error| PeerCallError::NotSent(error.to_string()))?;
    connection.call(PeerFrameKind::Request, &super::PeerRequest::ListMembers, CONNECT_TIMEOUT).await
}

async fn connect_with_timeout(
    connector: &PeerConnector,
    url: &MemberUrl,
    hello: &PeerHello,
) -> Result<PeerConnection, ConnectError> {
    timeout(CONNECT_TIMEOUT, PeerConnection::open(connector, url, hello)).await.unwrap_or_else(
        |_| Err(ConnectError::Failed(format!("{url} does not respond within {CONNECT_TIMEOUT:?}"))),
    )
}

/// The purpose of a connection. Each purpose has a separate connection, so that bulk transfers do
/// not delay urgent messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum PeerConnectionPurpose {
    Log,
    /// Heartbeats, votes, and every `PeerRequest`.
    Control,
    Snapshot,
}

type ConnectionSlotMutex = tokio::sync::Mutex<ConnectionSlot>;

#[derive(Debug, Default)]
struct ConnectionSlot {
    connection: Option<Arc<PeerConnection>>,
    /// When and why the latest connection attempt failed; `None` after a success.
    last_failure: Option<(Instant, ConnectError)>,
}

impl ConnectionSlot {
    fn live_connection(&self) -> Option<Arc<PeerConnection>> {
        self.connection.as_ref().filter(|connection| !connection.is_closed_or_stale()).cloned()
    }

    fn store_connect_result(
        &mut self,
        result: Result<PeerConnection, ConnectError>,
    ) -> Result<Arc<PeerConnection>, PeerCallError> {
        match result {
            Ok(connection) => {
                let connection = Arc::new(connection);
                self.connection = Some(Arc::clone(&connection));
                self.last_failure = None;
                Ok(connection)
            }
            Err(error) => {
                let message = error.to_string();
                self.connection = None;
                self.last_failure = Some((Instant::now(), error));
                Err(PeerCallError::NotSent(message))
            }
        }
    }
}

#[derive(Debug, Clone)]
enum ConnectError {
    /// The network or the handshake's encoding failed.
    Failed(String),
    /// The peer answered the handshake with a refusal.
    Refused(HandshakeRejectionReason),
}

impl std::fmt::Display for ConnectError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Failed(reason) => f.write_str(reason),
            Self::Refused(refusal) => refusal.fmt(f),
        }
    }
}

/// A connection to one member, on which many requests and streams can be in flight at once.
#[derive(Debug)]
pub(super) struct PeerConnection {
    outgoing: mpsc::Sender<Vec<u8>>,
    pending: Arc<PendingResponses>,
    next_id: AtomicU32,
    tasks: [AbortHandle; 2],
}

impl PeerConnection {
    async fn open(
        connector: &PeerConnector,
        url: &MemberUrl,
        hello: &PeerHello,
    ) -> Result<Self, ConnectError> {
        let stream = connector
            .connect_to_url(url)
            .await
            .map_err(|error| ConnectError::Failed(error.to_string()))?;

        let (mut reader, writer) = tokio::io::split(stream);
        let (outgoing, outgoing_frames) = mpsc::channel(MAX_QUEUED_FRAMES);

        // The sending task starts first, because the handshake goes through its queue too. When the
        // task ends, the waiting callers are failed.
        let pending = Arc::new(PendingResponses::default());
        let pending_for_sender = Arc::clone(&pending);
        let send_task = tokio::spawn(async move {
            let _ = frame::send_queued_frames(writer, outgoing_frames).await;
            pending_for_sender.close();
        });

        // The handshake has the frame id 0; requests start at 1.
        let hello_frame = frame::encode(PeerFrameKind::Hello, 0, hello)
            .map_err(|error| ConnectError::Failed(error.to_string()))?;
        let _ = outgoing.send(hello_frame).await;
        receive_hello_response(&mut reader, url).await?;

        let receive_task = tokio::spawn(dispatch_incoming_frames(reader, Arc::clone(&pending)));
        Ok(Self {
            outgoing,
            pending,
            next_id: AtomicU32::new(1),
            tasks: [send_task.abort_handle(), receive_task.abort_handle()],
        })
    }

    /// Returns whether the connection has ended, or the peer has left a request unanswered and been
    /// silent for too long.
    fn is_closed_or_stale(&self) -> bool {
        let stale = lock_ignoring_poison(&self.pending.unanswered_since)
            .is_some_and(|since| since.elapsed() > STALE_CONNECTION_TIMEOUT);
        stale || self.pending.closed.load(Ordering::Relaxed)
    }

    /// Starts an exchange with several requests and responses under one frame id.
    pub(super) fn open_stream(&self) -> MultiplexedRequestStream {
        let (sender, responses) = mpsc::unbounded_channel();
        MultiplexedRequestStream {
            id: self.register_response_sender(ResponseSender::Many(sender)),
            outgoing: self.outgoing.clone(),
            responses,
            pending: Arc::clone(&self.pending),
        }
    }

    /// Allocates a request id whose responses go to `sender`. If the connection is dead, drops all
    /// senders instead, so that their callers fail at once.
    fn register_response_sender(&self, sender: ResponseSender) -> u32 {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        // Register before the check, so that a concurrent `close` cannot miss this sender.
        self.pending.register(id, sender);
        if self.is_closed_or_stale() {
            self.pending.fail_all_pending_requests();
        }
        id
    }

    /// Sends one request, and waits up to `limit` for its response.
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        kind: PeerFrameKind,
        request: &impl Serialize,
        limit: Duration,
    ) -> Result<T, PeerCallError> {
        let (sender, receiver) = oneshot::channel();
        let id = self.register_response_sender(ResponseSender::Once(sender));
        let bytes = frame::encode(kind, id, request)
            .map_err(|error| PeerCallError::NotSent(error.to_string()))?;
        self.pending.note_first_unanswered_request_time();

        // Failing to queue the frame means that it was never sent. Once it is queued, the peer may
        // have received it.
        let exchange = async {
            if self.outgoing.send(bytes).await.is_err() {
                return Err(PeerCallError::NotSent("the connection was lost".into()));
            }
            let Ok(frame) = receiver.await else {
                return Err(PeerCallError::Unknown("the connection was lost".into()));
            };
            decode_response(&frame).map_err(|error| PeerCallError::Failed(error.to_string()))
        };

        let Ok(result) = timeout(limit, exchange).await else {
            self.pending.unregister(id);
            return Err(PeerCallError::Unknown(format!("no response within {limit:?}")));
        };
        result
    }
}

async fn receive_hello_response(
    reader: &mut (impl AsyncRead + Unpin),
    url: &MemberUrl,
) -> Result<(), ConnectError> {
    let read_error = |error: io::Error| ConnectError::Failed(format!("{url}: {error}"));
    let response = frame::receive(reader, frame::MAX_HANDSHAKE_BODY_BYTES)
        .await
        .map_err(read_error)?
        .ok_or_else(|| ConnectError::Failed(format!("{url} closed the connection")))?;

    match response.decode_body().map_err(read_error)? {
        PeerHelloResponse::Yes(_) => Ok(()),
        PeerHelloResponse::No(reason) => Err(ConnectError::Refused(reason)),
    }
}

async fn dispatch_incoming_frames(
    mut reader: impl AsyncRead + Unpin,
    pending: Arc<PendingResponses>,
) {
    while let Ok(Some(frame)) = frame::receive(&mut reader, frame::MAX_BODY_BYTES).await {
        pending.deliver_response(frame);
    }
    pending.close();
}

impl Drop for PeerConnection {
    fn drop(&mut self) {
        self.pending.close();
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// The channels on which callers wait for response frames, keyed by request or stream id.
#[derive(Debug, Default)]
struct PendingResponses {
    senders: Mutex<HashMap<u32, ResponseSender>>,
    closed: AtomicBool,
    /// The time since which the peer has been silent despite a request. Set when a request is sent,
    /// unless already set, and reset to `None` by any received frame.
    unanswered_since: Mutex<Option<Instant>>,
}

#[derive(Debug)]
enum ResponseSender {
    Once(oneshot::Sender<PeerFrame>),
    Many(mpsc::UnboundedSender<PeerFrame>),
}

impl PendingResponses {
    fn register(&self, id: u32, sender: ResponseSender) {
        lock_ignoring_poison(&self.senders).insert(id, sender);
    }

    fn unregister(&self, id: u32) {
        lock_ignoring_poison(&self.senders).remove(&id);
    }

    /// Drops all senders, so that their callers stop waiting.
    fn fail_all_pending_requests(&self) {
        lock_ignoring_poison(&self.senders).clear();
    }

    fn note_first_unanswered_request_time(&self) {
        lock_ignoring_poison(&self.unanswered_since).get_or_insert_with(Instant::now);
    }

    fn deliver_response(&self, frame: PeerFrame) {
        // Any frame shows that the connection is alive, even a response that nobody waits for.
        *lock_ignoring_poison(&self.unanswered_since) = None;

        let mut senders = lock_ignoring_poison(&self.senders);
        match senders.remove(&frame.id) {
            Some(ResponseSender::Once(sender)) => drop(sender.send(frame)),
            Some(ResponseSender::Many(sender)) => {
                // A stream stays registered for as long as its receiver exists.
                let id = frame.id;
                if sender.send(frame).is_ok() {
                    senders.insert(id, ResponseSender::Many(sender));
                }
            }
            // Ignore a frame for an abandoned stream, or for a request that has timed out.
            None => {}
        }
    }

    /// Marks the connection as ended, so that the pool replaces it, and fails the waiting callers.
    fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
        self.fail_all_pending_requests();
    }
}

/// A sequence of requests and responses that share one frame id on a `PeerConnection`.
#[derive(Debug)]
pub(super) struct MultiplexedRequestStream {
    id: u32,
    outgoing: mpsc::Sender<Vec<u8>>,
    responses: mpsc::UnboundedReceiver<PeerFrame>,
    pending: Arc<PendingResponses>,
}

impl MultiplexedRequestStream {
    pub(super) async fn send(&self, kind: PeerFrameKind, body: &impl Serialize) -> io::Result<()> {
        self.queue_frame(frame::encode(kind, self.id, body)?).await
    }

    pub(super) async fn send_raw(&self, kind: PeerFrameKind, body: &[u8]) -> io::Result<()> {
        self.queue_frame(frame::encode_frame_from_body_bytes(kind, self.id, body)?).await
    }

    async fn queue_frame(&self, bytes: Vec<u8>) -> io::Result<()> {
        self.pending.note_first_unanswered_request_time();
        self.outgoing.send(bytes).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let frame = self.responses.recv().await;
        decode_response(&frame.ok_or(io::ErrorKind::ConnectionReset)?)
    }
}

impl Drop for MultiplexedRequestStream {
    fn drop(&mut self) {
        self.pending.unregister(self.id);
    }
}

/// Decodes the body of a response frame. A `Failed` frame becomes an error with the peer's message.
fn decode_response<T: DeserializeOwned>(frame: &PeerFrame) -> io::Result<T> {
    match frame.kind {
        PeerFrameKind::Response => frame.decode_body(),
        PeerFrameKind::Failed => {
            Err(io::Error::other(String::from_utf8_lossy(&frame.body).into_owned()))
        }
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "a response of the wrong type")),
    }
}
