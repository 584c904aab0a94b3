//! Serves the connections that other members open to this one.
//!
//! Append requests with the same frame id form a stream, and go to Raft in order. Votes, handovers
//! and `PeerRequest`s each run in a task of their own, so that a slow one holds up nothing else. A
//! *joining* peer has no identity yet, and may ask for the member list but nothing else.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _};
use openraft::Raft;
use openraft::raft::{AppendEntriesRequest, StreamAppendError, TransferLeaderRequest};
use openraft::storage::Snapshot;
use serde::Serialize;
use tokio::io::AsyncRead;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::super::state_machine::{IncomingSnapshot, StateMachine};
use super::super::tls::{ConnectionListener, IncomingConnection};
use super::super::{MemberId, TypeConfig};
use super::frame::{self, PeerFrame, PeerFrameKind};
use super::messages::{
    HandshakeRejectionReason, MAGIC, PROTOCOL_VERSION, PeerHello, PeerHelloResponse, PeerRequest,
    PeerResponse, SnapshotStartMessage, VoteMessage,
};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

const MAX_CONNECTIONS: usize = 256;

/// The maximum number of requests handled concurrently on one connection.
const MAX_CONCURRENT_CALLS: usize = 1024;

/// The maximum number of response frames waiting to be sent on one connection.
const MAX_QUEUED_FRAMES: usize = 64;

/// The maximum number of received append requests waiting for Raft.
const MAX_QUEUED_APPENDS: usize = 32;

pub(in super::super) trait PeerRequestHandler:
    Clone + Send + Sync + 'static
{
    fn raft(&self) -> &Raft<TypeConfig, StateMachine>;

    fn state_machine(&self) -> &StateMachine;

    fn member_and_cluster_id(&self) -> (MemberId, u64);

    /// Returns whether the peer `id` may connect: it is a member, or may be a new member that this
    /// member does not know yet.
    fn is_peer_allowed(&self, id: MemberId) -> bool;

    fn has_log_space(&self) -> bool;

    fn record_leader_contact(&self);

    /// Answers a request from the member `from` that is not part of the Raft protocol, such as a
    /// forwarded write.
    fn handle_request(
        &self,
        from: MemberId,
        request: PeerRequest,
    ) -> impl Future<Output = PeerResponse> + Send;
}

pub(in super::super) async fn serve_peers(
    handler: impl PeerRequestHandler,
    listener: ConnectionListener,
) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut incoming = listener.start_accepting();
    while let Some(connection) = incoming.next().await {
        let Ok(connection) = connection else { continue };
        // A connection over the limit gets no permit, but is still answered, so that its caller
        // learns that this member is busy.
        let permit = Arc::clone(&permits).try_acquire_owned().ok();
        let handler = handler.clone();
        tokio::spawn(async move {
            let at_limit = permit.is_none();
            if let Err(error) = serve_connection(handler, connection, at_limit).await {
                tracing::info!("a connection of a member ended: {error}");
            }
            drop(permit);
        });
    }
}

/// Serves one connection until it ends. If `at_limit`, there are too many connections, and the
/// handshake is rejected.
async fn serve_connection(
    handler: impl PeerRequestHandler,
    connection: IncomingConnection,
    at_limit: bool,
) -> io::Result<()> {
    let (mut reader, writer) = tokio::io::split(connection);
    let Some(hello) = receive_hello(&mut reader).await? else {
        return Ok(());
    };

    // One task writes to the socket, so that concurrent handlers can queue their responses on
    // `outgoing`.
    let (outgoing, outgoing_frames) = mpsc::channel(MAX_QUEUED_FRAMES);
    let mut writer_task = tokio::spawn(frame::send_queued_frames(writer, outgoing_frames));

    let rejection = if at_limit {
        Some(HandshakeRejectionReason::Busy)
    } else {
        find_handshake_rejection(&handler, &hello)
    };
    let result = if let Some(reason) = rejection {
        queue_hello_response(&outgoing, &PeerHelloResponse::No(reason.clone())).await?;
        tracing::info!("refused the member {:x}: {reason}", hello.from);
        // The writer closes the connection only once its queue has no sender left.
        drop(outgoing);
        Ok(())
    } else {
        let session = PeerSession::accept(handler, &hello, outgoing).await?;
        tokio::select! {
            result = session.handle_frames(&mut reader) => result,
            // A write can fail while the socket stays open, for example after the CA changes.
            // Close the connection then, or a snapshot's sender would wait forever for its
            // response.
            writer_result = &mut writer_task => return writer_result?,
        }
    };

    // Give the writer time to send the frames that are still queued.
    let _ = timeout(HANDSHAKE_TIMEOUT, writer_task).await;
    result
}

/// Returns whether the sender is not a member yet, in which case it sends the cluster id 0.
fn is_hello_from_non_member(hello: &PeerHello) -> bool {
    hello.cluster == 0
}

/// Receives the handshake. Returns `None` if the connection closes first, or the first frame has
/// the wrong kind or magic. Fails on a timeout or a malformed frame.
async fn receive_hello(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<PeerHello>> {
    let frame = timeout(HANDSHAKE_TIMEOUT, frame::receive(reader, frame::MAX_HANDSHAKE_BODY_BYTES))
        .await??;
    let Some(frame) = frame.filter(|frame| frame.kind == PeerFrameKind::Hello) else {
        return Ok(None);
    };
    let hello: PeerHello = frame.decode_body()?;
    Ok((hello.magic == MAGIC).then_some(hello))
}

/// Returns why the sender of `hello` has to be turned away, or `None` if it may connect.
fn find_handshake_rejection(
    handler: &impl PeerRequestHandler,
    hello: &PeerHello,
) -> Option<HandshakeRejectionReason> {
    let (own_id, cluster) = handler.member_and_cluster_id();
    if hello.version != PROTOCOL_VERSION {
        return Some(HandshakeRejectionReason::Version(PROTOCOL_VERSION));
    }
    if is_hello_from_non_member(hello) {
        // A peer that is not a member yet has no ids to check. Its session is limited to listing
        // the members.
        return None;
    }
    if hello.cluster != cluster {
        return Some(HandshakeRejectionReason::Cluster(cluster));
    }
    // The caller has an outdated address for some other member, or has reached itself or a copy of
    // itself.
    if hello.to != own_id || hello.from == own_id {
        return Some(HandshakeRejectionReason::Member(own_id));
    }
    if !handler.is_peer_allowed(hello.from) {
        return Some(HandshakeRejectionReason::Stranger);
    }
    None
}

async fn queue_hello_response(
    outgoing: &mpsc::Sender<Vec<u8>>,
    response: &PeerHelloResponse,
) -> io::Result<()> {
    let frame = frame::encode(PeerFrameKind::Hello, 0, response)?;
    outgoing.send(frame).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
}

struct PeerSession<Handler> {
    handler: Handler,
    peer_id: MemberId,
    /// Whether the peer is not a member yet, and so may only list the members.
    is_joining: bool,
    outgoing: mpsc::Sender<Vec<u8>>,
    call_permits: Arc<Semaphore>,
    append_stream: Option<AppendStream>,
    snapshot_transfer: Option<SnapshotTransfer>,
}

struct AppendStream {
    id: u32,
    requests: mpsc::Sender<AppendEntriesRequest<TypeConfig>>,
}

struct SnapshotTransfer {
    stream_id: u32,
    start_message: SnapshotStartMessage,
    incoming: IncomingSnapshot,
}

impl<Handler: PeerRequestHandler> PeerSession<Handler> {
    async fn accept(
        handler: Handler,
        hello: &PeerHello,
        outgoing: mpsc::Sender<Vec<u8>>,
    ) -> io::Result<Self> {
        let (own_id, _) = handler.member_and_cluster_id();
        queue_hello_response(&outgoing, &PeerHelloResponse::Yes(own_id)).await?;

        Ok(Self {
            handler,
            peer_id: hello.from,
            is_joining: is_hello_from_non_member(hello),
            outgoing,
            call_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_CALLS)),
            append_stream: None,
            snapshot_transfer: None,
        })
    }

    /// Handles frames until the connection closes, or the peer sends a frame that it must not.
    async fn handle_frames(mut self, reader: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
        while let Some(frame) = frame::receive(reader, self.max_body_bytes()).await? {
            // A peer that is not a member yet has no part in Raft. Hang up on anything but a
            // `PeerRequest`, which `handle_request` narrows down to the member list.
            if self.is_joining && frame.kind != PeerFrameKind::Request {
                return Ok(());
            }
            match frame.kind {
                PeerFrameKind::Append => self.handle_append_entries(&frame).await?,
                PeerFrameKind::Snapshot => self.handle_snapshot_start(&frame)?,
                PeerFrameKind::Chunk => self.handle_snapshot_chunk(&frame)?,
                PeerFrameKind::Vote | PeerFrameKind::PreVote => self.handle_vote(&frame).await?,
                PeerFrameKind::Transfer => self.handle_leader_transfer(&frame).await?,
                PeerFrameKind::Request => self.handle_request(&frame).await?,
                // The side that opened the connection never sends these frames after the handshake,
                // so hang up.
                PeerFrameKind::Hello | PeerFrameKind::Response | PeerFrameKind::Failed => {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Returns the size limit for this peer's frames. A peer that is not a member yet has had no
    /// ids checked, and keeps the handshake's limit.
    fn max_body_bytes(&self) -> usize {
        if self.is_joining { frame::MAX_HANDSHAKE_BODY_BYTES } else { frame::MAX_BODY_BYTES }
    }

    /// Runs `work` in a separate task, and sends its result as the response to the frame
    /// `frame_id`.
    ///
    /// If `MAX_CONCURRENT_CALLS` tasks are running, waits for one of them to end, and no further
    /// frames are read meanwhile.
    async fn spawn_task_that_sends_response<T, E>(
        &self,
        frame_id: u32,
        work: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> io::Result<()>
    where
        T: Serialize + Send,
        E: std::fmt::Display + Send,
    {
        let permit =
            Arc::clone(&self.call_permits).acquire_owned().await.map_err(io::Error::other)?;
        let outgoing = self.outgoing.clone();
        tokio::spawn(async move {
            queue_response_or_error_frame(&outgoing, frame_id, work.await).await;
            drop(permit);
        });
        Ok(())
    }

    async fn handle_vote(&self, frame: &PeerFrame) -> io::Result<()> {
        let is_pre_vote = frame.kind == PeerFrameKind::PreVote;
        let message: VoteMessage = frame.decode_body()?;
        let raft = self.handler.raft().clone();
        self.spawn_task_that_sends_response(frame.id, async move {
            let own_vote = raft.with_raft_state(|state| *state.vote_ref()).await?;
            let request = message.into_request(own_vote);
            if is_pre_vote { raft.pre_vote(request).await } else { raft.vote(request).await }
        })
        .await
    }

    /// Handles a leader's announcement that it hands the leadership to another member.
    async fn handle_leader_transfer(&self, frame: &PeerFrame) -> io::Result<()> {
        let request: TransferLeaderRequest<TypeConfig> = frame.decode_body()?;
        let raft = self.handler.raft().clone();
        self.spawn_task_that_sends_response(frame.id, async move {
            raft.handle_transfer_leader(request).await
        })
        .await
    }

    async fn handle_request(&self, frame: &PeerFrame) -> io::Result<()> {
        let request: PeerRequest = frame.decode_body()?;
        if self.is_joining && !matches!(request, PeerRequest::ListMembers) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let handler = self.handler.clone();
        let from = self.peer_id;
        self.spawn_task_that_sends_response(frame.id, async move {
            Ok::<_, io::Error>(handler.handle_request(from, request).await)
        })
        .await
    }

    /// Passes an append request to Raft. Requests and responses keep their order. A frame with a
    /// new stream id ends the previous stream.
    async fn handle_append_entries(&mut self, frame: &PeerFrame) -> io::Result<()> {
        let request: AppendEntriesRequest<TypeConfig> = frame.decode_body()?;
        self.handler.record_leader_contact();
        if !request.entries.is_empty() && !self.handler.has_log_space() {
            // Fail at once: entries would wait for disk space in Raft, and block heartbeats and
            // votes behind them.
            return Err(io::ErrorKind::StorageFull.into());
        }

        // A new id means that the leader has started over. Replacing the old stream drops its
        // sender, which ends that stream in Raft.
        let stream = match &self.append_stream {
            Some(stream) if stream.id == frame.id => stream,
            _ => {
                let new_stream = self.start_append_stream(frame.id);
                self.append_stream.insert(new_stream)
            }
        };

        // Ignore a send error: Raft ends the stream after a conflict, and later requests on it are
        // meaningless.
        let _ = stream.requests.send(request).await;
        Ok(())
    }

    fn start_append_stream(&self, id: u32) -> AppendStream {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_APPENDS);
        let responses = self
            .handler
            .raft()
            .stream_append(ReceiverStream::new(receiver))
            .map_ok(|result| result.map_err(StreamAppendError::from));
        tokio::spawn(send_append_responses(Box::pin(responses), id, self.outgoing.clone()));
        AppendStream { id, requests: sender }
    }

    /// Prepares to receive a snapshot's chunks. Abandons any transfer that is still incomplete.
    fn handle_snapshot_start(&mut self, frame: &PeerFrame) -> io::Result<()> {
        let incoming = self.handler.state_machine().start_receiving_snapshot()?;
        self.snapshot_transfer = Some(SnapshotTransfer {
            stream_id: frame.id,
            start_message: frame.decode_body()?,
            incoming,
        });
        Ok(())
    }

    /// Stores a chunk of the incoming snapshot. The empty last chunk starts the installation.
    fn handle_snapshot_chunk(&mut self, frame: &PeerFrame) -> io::Result<()> {
        // Any error abandons the transfer, so it is put back only after a successful write.
        let mut transfer = match self.snapshot_transfer.take() {
            Some(transfer) if transfer.stream_id == frame.id => transfer,
            _ => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "a fragment without a snapshot",
                ));
            }
        };

        if frame.body.is_empty() {
            self.spawn_snapshot_installation(transfer);
        } else {
            transfer.incoming.write(&frame.body)?;
            self.snapshot_transfer = Some(transfer);
        }
        Ok(())
    }

    fn spawn_snapshot_installation(&self, transfer: SnapshotTransfer) {
        let SnapshotTransfer { stream_id, start_message, incoming } = transfer;
        let raft = self.handler.raft().clone();
        let outgoing = self.outgoing.clone();

        tokio::spawn(async move {
            let snapshot =
                Snapshot { meta: start_message.meta, snapshot: incoming.into_snapshot_data() };
            let result = raft.install_full_snapshot(start_message.vote, snapshot).await;
            queue_response_or_error_frame(&outgoing, stream_id, result).await;
        });
    }
}

async fn send_append_responses<T: Serialize, E: std::fmt::Display>(
    mut responses: impl futures_util::Stream<Item = Result<T, E>> + Unpin,
    id: u32,
    outgoing: mpsc::Sender<Vec<u8>>,
) {
    while let Some(response) = responses.next().await {
        if !queue_response_or_error_frame(&outgoing, id, response).await {
            return;
        }
    }
}

/// Answers member list requests with an empty list while this member is bootstrapping; otherwise
/// two members that start together would wait for each other. Never returns.
pub(in super::super) async fn tell_joining_peers_no_members_yet(
    own_id: MemberId,
    cluster: u64,
    listener: &ConnectionListener,
) {
    loop {
        let Some(connection) = listener.accept_one().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        // Each connection gets its own task with a time limit, so that a silent caller holds up no
        // other.
        let responder = answer_with_empty_member_list(own_id, cluster, connection);
        tokio::spawn(timeout(HANDSHAKE_TIMEOUT, responder));
    }
}

/// Answers one connection's member list requests with an empty list. Closes the connection if the
/// peer wants anything else; the peer reconnects once this member has started.
async fn answer_with_empty_member_list(
    own_id: MemberId,
    cluster: u64,
    connection: impl Future<Output = Option<IncomingConnection>>,
) -> io::Result<()> {
    let Some(connection) = connection.await else {
        return Ok(());
    };
    let (mut reader, writer) = tokio::io::split(connection);
    let hello = receive_hello(&mut reader).await?;
    if !hello.as_ref().is_some_and(is_hello_from_non_member) {
        return Ok(());
    }

    let (outgoing, outgoing_frames) = mpsc::channel(MAX_QUEUED_FRAMES);
    let writer_task = tokio::spawn(frame::send_queued_frames(writer, outgoing_frames));
    queue_hello_response(&outgoing, &PeerHelloResponse::Yes(own_id)).await?;

    while let Some(frame) = frame::receive(&mut reader, frame::MAX_HANDSHAKE_BODY_BYTES).await? {
        let is_list_request = frame.kind == PeerFrameKind::Request
            && matches!(frame.decode_body()?, PeerRequest::ListMembers);
        if !is_list_request {
            break;
        }
        let empty_list = PeerResponse::Members(cluster, Vec::new());
        queue_response_or_error_frame(&outgoing, frame.id, Ok::<_, io::Error>(empty_list)).await;
    }

    drop(outgoing);
    let _ = writer_task.await;
    Ok(())
}

/// Queues the response or error frame for request `id`. Returns false if it cannot be encoded, or
/// the connection has closed.
async fn queue_response_or_error_frame<T: Serialize, E: std::fmt::Display>(
    outgoing: &mpsc::Sender<Vec<u8>>,
    id: u32,
    outcome: Result<T, E>,
) -> bool {
    let frame = match outcome {
        Ok(response) => frame::encode(PeerFrameKind::Response, id, &response),
        Err(error) => frame::encode_frame_from_body_bytes(
            PeerFrameKind::Failed,
            id,
            error.to_string().as_bytes(),
        ),
    };
    match frame {
        Ok(frame) => outgoing.send(frame).await.is_ok(),
        Err(_) => false,
    }
}
