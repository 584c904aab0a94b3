//! Connections to other members, from the side that opened them.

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

/// How long opening a connection may take, the welcome included.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The time without a new attempt after a connection failed, so that many callers do not wait one
/// after the other.
const RECONNECT_DELAY: Duration = Duration::from_millis(50);

/// How long a question goes unanswered, and all else too, before the connection is given up for
/// another: after the network was cut, TCP would take long to try again.
const STALE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);

const MAX_QUEUED_FRAMES: usize = 64;

#[derive(Debug)]
pub(super) struct PeerConnection {
    out: mpsc::Sender<Vec<u8>>,
    waiting: Arc<PendingResponses>,
    next: AtomicU32,
    tasks: [AbortHandle; 2],
}

impl Drop for PeerConnection {
    fn drop(&mut self) {
        self.waiting.close();
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

/// The receivers of the other side's frames, by their ids.
#[derive(Debug, Default)]
struct PendingResponses {
    sinks: Mutex<HashMap<u32, ResponseSender>>,
    closed: AtomicBool,
    /// Since when something was asked, and nothing was heard.
    asked: Mutex<Option<Instant>>,
}

#[derive(Debug)]
enum ResponseSender {
    Once(oneshot::Sender<PeerFrame>),
    Many(mpsc::UnboundedSender<PeerFrame>),
}

impl PendingResponses {
    fn start_stale_timer(&self) {
        lock_ignoring_poison(&self.asked).get_or_insert_with(Instant::now);
    }

    fn deliver_response(&self, frame: PeerFrame) {
        *lock_ignoring_poison(&self.asked) = None;
        let mut sinks = lock_ignoring_poison(&self.sinks);
        match sinks.remove(&frame.id) {
            Some(ResponseSender::Once(sink)) => drop(sink.send(frame)),
            Some(ResponseSender::Many(sink)) => {
                let id = frame.id;
                if sink.send(frame).is_ok() {
                    sinks.insert(id, ResponseSender::Many(sink));
                }
            }
            // A frame of an abandoned stream, or of a question that has timed out.
            None => {}
        }
    }

    fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
        lock_ignoring_poison(&self.sinks).clear();
    }
}

#[derive(Debug)]
pub(super) struct MultiplexedRequestStream {
    id: u32,
    out: mpsc::Sender<Vec<u8>>,
    answers: mpsc::UnboundedReceiver<PeerFrame>,
    waiting: Arc<PendingResponses>,
}

impl MultiplexedRequestStream {
    pub(super) async fn send(&self, kind: PeerFrameKind, body: &impl Serialize) -> io::Result<()> {
        self.queue_frame(frame::encode(kind, self.id, body)?).await
    }

    pub(super) async fn send_raw(&self, kind: PeerFrameKind, body: &[u8]) -> io::Result<()> {
        self.queue_frame(frame::encode_raw(kind, self.id, body)?)
            .await
    }

    async fn queue_frame(&self, bytes: Vec<u8>) -> io::Result<()> {
        self.waiting.start_stale_timer();
        let sent = self.out.send(bytes).await;
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let frame = self.answers.recv().await;
        decode_response(&frame.ok_or(io::ErrorKind::ConnectionReset)?)
    }
}

impl Drop for MultiplexedRequestStream {
    fn drop(&mut self) {
        lock_ignoring_poison(&self.waiting.sinks).remove(&self.id);
    }
}

fn decode_response<T: DeserializeOwned>(frame: &PeerFrame) -> io::Result<T> {
    match frame.kind {
        PeerFrameKind::Answer => frame.decode_body(),
        PeerFrameKind::Failed => Err(io::Error::other(
            String::from_utf8_lossy(&frame.body).into_owned(),
        )),
        _ => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "an answer of another kind",
        )),
    }
}

impl PeerConnection {
    /// Opens a connection to the member at a URL, and says hello.
    async fn open(
        connector: &PeerConnector,
        url: &MemberUrl,
        hello: &PeerHello,
    ) -> Result<Self, ConnectError> {
        let failed = |error: String| ConnectError::Failed(error);
        let stream = connector
            .connect(&url.host, url.port)
            .await
            .map_err(|error| failed(error.to_string()))?;
        let (mut reader, writer) = tokio::io::split(stream);
        let (out, frames) = mpsc::channel(MAX_QUEUED_FRAMES);
        let waiting = Arc::new(PendingResponses::default());
        let closing = Arc::clone(&waiting);
        let sends = tokio::spawn(async move {
            let _ = frame::send_queued_frames(writer, frames).await;
            closing.close();
        });
        let bytes =
            frame::encode(PeerFrameKind::Hello, 0, hello).map_err(|e| failed(e.to_string()))?;
        let _ = out.send(bytes).await;
        let welcome = frame::receive(&mut reader, frame::MAX_HANDSHAKE_BODY_BYTES)
            .await
            .map_err(|error| failed(format!("{url}: {error}")))?
            .ok_or_else(|| failed(format!("{url} closed the connection")))?;
        match welcome.decode_body() {
            Ok(PeerHelloResponse::Yes(_)) => {}
            Ok(PeerHelloResponse::No(refusal)) => return Err(ConnectError::Refused(refusal)),
            Err(error) => return Err(failed(format!("{url}: {error}"))),
        }
        let receives = tokio::spawn(dispatch_incoming_frames(reader, Arc::clone(&waiting)));
        Ok(Self {
            out,
            waiting,
            next: AtomicU32::new(1),
            tasks: [sends.abort_handle(), receives.abort_handle()],
        })
    }

    fn is_closed_or_stale(&self) -> bool {
        let stale = lock_ignoring_poison(&self.waiting.asked)
            .is_some_and(|since| since.elapsed() > STALE_CONNECTION_TIMEOUT);
        stale || self.waiting.closed.load(Ordering::Relaxed)
    }

    pub(super) fn open_stream(&self) -> MultiplexedRequestStream {
        let (sink, answers) = mpsc::unbounded_channel();
        MultiplexedRequestStream {
            id: self.register_response_sender(ResponseSender::Many(sink)),
            out: self.out.clone(),
            answers,
            waiting: Arc::clone(&self.waiting),
        }
    }

    fn register_response_sender(&self, sink: ResponseSender) -> u32 {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        lock_ignoring_poison(&self.waiting.sinks).insert(id, sink);
        if self.is_closed_or_stale() {
            lock_ignoring_poison(&self.waiting.sinks).clear();
        }
        id
    }

    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        kind: PeerFrameKind,
        question: &impl Serialize,
        within: Duration,
    ) -> Result<T, PeerCallError> {
        let (sink, answered) = oneshot::channel();
        let id = self.register_response_sender(ResponseSender::Once(sink));
        let bytes = frame::encode(kind, id, question);
        let bytes = bytes.map_err(|error| PeerCallError::NotSent(error.to_string()))?;
        self.waiting.start_stale_timer();
        let exchange = async {
            let lost = || PeerCallError::Unknown("the connection was lost".into());
            if let Err(unsent) = self.out.send(bytes).await {
                drop(unsent);
                return Err(PeerCallError::NotSent("the connection was lost".into()));
            }
            let frame = answered.await.map_err(|_| lost())?;
            decode_response(&frame).map_err(|error| PeerCallError::Failed(error.to_string()))
        };
        let answer = timeout(within, exchange).await;
        answer.unwrap_or_else(|_| {
            lock_ignoring_poison(&self.waiting.sinks).remove(&id);
            Err(PeerCallError::Unknown(format!(
                "no answer within {within:?}"
            )))
        })
    }
}

/// Hands out what comes in, until the connection ends.
async fn dispatch_incoming_frames(
    mut reader: impl AsyncRead + Unpin,
    waiting: Arc<PendingResponses>,
) {
    while let Ok(Some(frame)) = frame::receive(&mut reader, frame::MAX_BODY_BYTES).await {
        waiting.deliver_response(frame);
    }
    waiting.close();
}

#[derive(Debug, Clone)]
enum ConnectError {
    Failed(String),
    Refused(HandshakeRejectionReason),
}

impl std::fmt::Display for ConnectError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Failed(why) => f.write_str(why),
            Self::Refused(refusal) => refusal.fmt(f),
        }
    }
}

/// The purpose of a connection to a member: long transfers are kept away from urgent messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum PeerConnectionPurpose {
    Log,
    /// Heartbeats, votes, and all that is asked.
    Control,
    Snapshot,
}

/// The way to one member, for one purpose: opened when it is needed, and again if it breaks.
type ConnectionSlotMutex = tokio::sync::Mutex<ConnectionSlot>;

#[derive(Debug, Default)]
struct ConnectionSlot {
    connection: Option<Arc<PeerConnection>>,
    failed: Option<(Instant, ConnectError)>,
}

impl ConnectionSlot {
    fn live_connection(&self) -> Option<Arc<PeerConnection>> {
        let open = self.connection.as_ref();
        open.filter(|open| !open.is_closed_or_stale()).cloned()
    }

    fn store_connect_result(
        &mut self,
        opened: Result<PeerConnection, ConnectError>,
    ) -> Result<Arc<PeerConnection>, PeerCallError> {
        match opened {
            Ok(connection) => {
                let connection = Arc::new(connection);
                self.connection = Some(Arc::clone(&connection));
                self.failed = None;
                Ok(connection)
            }
            Err(error) => {
                let told = error.to_string();
                self.connection = None;
                self.failed = Some((Instant::now(), error));
                Err(PeerCallError::NotSent(told))
            }
        }
    }
}

#[derive(Debug)]
pub(in super::super) struct PeerConnectionPool {
    connector: PeerConnector,
    cluster: u64,
    own: MemberId,
    links: Mutex<HashMap<(MemberId, PeerConnectionPurpose), Arc<ConnectionSlotMutex>>>,
    /// Where each is reached, as far as this member knows.
    book: Mutex<HashMap<MemberId, Vec<String>>>,
    /// The members that said that this one is a stranger.
    estranged: Mutex<HashMap<MemberId, Instant>>,
    pub(in super::super) lag: CatchUpLogRetention,
}

impl PeerConnectionPool {
    pub(in super::super) fn new(connector: PeerConnector, cluster: u64, own: MemberId) -> Self {
        Self {
            connector,
            cluster,
            own,
            links: Mutex::default(),
            book: Mutex::default(),
            estranged: Mutex::default(),
            lag: CatchUpLogRetention::default(),
        }
    }

    /// Notes where a member is reached. Connections that are open stay.
    pub(in super::super) fn set_peer_urls(&self, id: MemberId, urls: &[String]) {
        let mut book = lock_ignoring_poison(&self.book);
        if book.get(&id).is_none_or(|known| known != urls) {
            book.insert(id, urls.to_vec());
        }
    }

    /// How many others said within that time that their working cluster has no such member.
    pub(in super::super) fn recently_rejecting_peers(&self, within: Duration) -> Vec<MemberId> {
        let told = lock_ignoring_poison(&self.estranged);
        let told = told.iter().filter(|(_, at)| at.elapsed() < within);
        told.map(|(id, _)| *id).collect()
    }

    /// The connection to a member, opened if there is none. If a caller gives up waiting, as a
    /// heartbeat soon does, the opening continues.
    pub(super) async fn get_or_connect(
        self: &Arc<Self>,
        to: MemberId,
        purpose: PeerConnectionPurpose,
    ) -> Result<Arc<PeerConnection>, PeerCallError> {
        let link = {
            let mut links = lock_ignoring_poison(&self.links);
            Arc::clone(links.entry((to, purpose)).or_default())
        };
        if let Ok(slot) = link.try_lock()
            && let Some(open) = slot.live_connection()
        {
            return Ok(open);
        }
        let links = Arc::clone(self);
        let opening = tokio::spawn(async move {
            let mut slot = link.lock().await;
            if let Some(open) = slot.live_connection() {
                return Ok(open);
            }
            let failed = slot
                .failed
                .as_ref()
                .filter(|(at, _)| at.elapsed() < RECONNECT_DELAY);
            if let Some((_, error)) = failed {
                return Err(PeerCallError::NotSent(error.to_string()));
            }
            let opened = links.connect_to_member(to).await;
            slot.store_connect_result(opened)
        });
        let opened = opening.await;
        opened.unwrap_or_else(|error| Err(PeerCallError::NotSent(error.to_string())))
    }

    async fn connect_to_member(&self, to: MemberId) -> Result<PeerConnection, ConnectError> {
        let urls = {
            let book = lock_ignoring_poison(&self.book);
            book.get(&to).cloned().unwrap_or_default()
        };
        let hello = PeerHello::new(self.cluster, self.own, to);
        let mut last = ConnectError::Failed(format!("the address of member {to:x} is unknown"));
        for url in urls.iter().filter_map(|url| url.parse().ok()) {
            match connect_with_timeout(&self.connector, &url, &hello).await {
                Ok(connection) => {
                    self.set_rejected_by_peer(to, false);
                    return Ok(connection);
                }
                Err(error) => last = error,
            }
        }
        if let ConnectError::Refused(refusal) = &last {
            tracing::warn!("member {to:x} refuses the connection: {refusal}");
            self.set_rejected_by_peer(to, *refusal == HandshakeRejectionReason::Stranger);
        }
        Err(last)
    }

    fn set_rejected_by_peer(&self, from: MemberId, stranger: bool) {
        let mut told = lock_ignoring_poison(&self.estranged);
        if stranger {
            told.insert(from, Instant::now());
        } else {
            told.remove(&from);
        }
    }

    pub(in super::super) async fn send_request(
        self: &Arc<Self>,
        to: MemberId,
        question: &super::PeerRequest,
        within: Duration,
    ) -> Result<super::PeerResponse, PeerCallError> {
        let connection = self
            .get_or_connect(to, PeerConnectionPurpose::Control)
            .await?;
        connection.call(PeerFrameKind::Ask, question, within).await
    }
}

async fn connect_with_timeout(
    connector: &PeerConnector,
    url: &MemberUrl,
    hello: &PeerHello,
) -> Result<PeerConnection, ConnectError> {
    timeout(CONNECT_TIMEOUT, PeerConnection::open(connector, url, hello))
        .await
        .unwrap_or_else(|_| {
            Err(ConnectError::Failed(format!(
                "{url} does not answer within {CONNECT_TIMEOUT:?}"
            )))
        })
}

/// Asks the member at a URL for the list of members, before this one is a member itself.
pub(in super::super) async fn fetch_member_list(
    connector: &PeerConnector,
    url: &MemberUrl,
) -> Result<super::PeerResponse, PeerCallError> {
    let opened = connect_with_timeout(connector, url, &PeerHello::new(0, 0, 0)).await;
    let connection = opened.map_err(|error| PeerCallError::NotSent(error.to_string()))?;
    connection
        .call(
            PeerFrameKind::Ask,
            &super::PeerRequest::Who,
            CONNECT_TIMEOUT,
        )
        .await
}
