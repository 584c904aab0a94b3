//! Connections of other members, from the side that accepted them.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use openraft::Raft;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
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
    PeerResponse, SnapshotStartMessage,
};

/// How long who connects may take to say who it is.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause after a connection that could not be accepted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// How many connections of members there may be.
const MAX_CONNECTIONS: usize = 256;

/// How many frames of a connection are worked on at once.
const MAX_CONCURRENT_CALLS: usize = 1024;

/// How many answers may wait to be sent.
const MAX_QUEUED_FRAMES: usize = 64;

/// How many batches of entries wait for the log.
const MAX_QUEUED_APPENDS: usize = 32;

/// The handler of the members' frames.
pub(in super::super) trait PeerRequestHandler:
    Clone + Send + Sync + 'static
{
    fn raft(&self) -> &Raft<TypeConfig, StateMachine>;

    fn state_machine(&self) -> &StateMachine;

    /// This member's id, and its cluster's.
    fn member_and_cluster_id(&self) -> (MemberId, u64);

    /// Whether it may talk with that one: a member, or whoever may be one of whom this member has
    /// not heard yet.
    fn is_peer_allowed(&self, id: MemberId) -> bool;

    /// Whether the log can take more entries.
    fn has_log_space(&self) -> bool;

    /// Notes that a leader was heard.
    fn record_leader_contact(&self);

    fn handle_request(
        &self,
        from: MemberId,
        question: PeerRequest,
    ) -> impl Future<Output = PeerResponse> + Send;
}

/// Serves members until the listener fails.
pub(in super::super) async fn serve_peers(
    handler: impl PeerRequestHandler,
    listener: ConnectionListener,
) {
    let room = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut incoming = listener.start_accepting();
    while let Some(connection) = incoming.next().await {
        let Ok(connection) = connection else { continue };
        let place = Arc::clone(&room).try_acquire_owned().ok();
        let handler = handler.clone();
        tokio::spawn(async move {
            let full = place.is_none();
            if let Err(error) = serve_connection(handler, connection, full).await {
                tracing::info!("a connection of a member ended: {error}");
            }
            drop(place);
        });
    }
}

/// Tells those who ask that this member begins too, while it asks others itself: two that start at once
/// would wait for each other. Does not end.
pub(in super::super) async fn tell_joining_peers_no_members_yet(
    own: MemberId,
    cluster: u64,
    listener: &ConnectionListener,
) {
    loop {
        match listener.accept_one().await {
            Some(new) => drop(tokio::spawn(timeout(
                HANDSHAKE_TIMEOUT,
                tell_joining_peer_no_members_yet(own, cluster, new),
            ))),
            None => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

/// Others than those who ask come again when it serves.
async fn tell_joining_peer_no_members_yet(
    own: MemberId,
    cluster: u64,
    connection: impl Future<Output = Option<IncomingConnection>>,
) -> io::Result<()> {
    let Some(connection) = connection.await else {
        return Ok(());
    };
    let (mut reader, writer) = tokio::io::split(connection);
    let hello = receive_hello(&mut reader).await?;
    if hello.is_none_or(|hello| hello.cluster != 0) {
        return Ok(());
    }
    let (out, frames) = mpsc::channel(MAX_QUEUED_FRAMES);
    let writing = tokio::spawn(frame::send_queued_frames(writer, frames));
    queue_frame(
        &out,
        frame::encode(PeerFrameKind::Hello, 0, &PeerHelloResponse::Yes(own))?,
    )
    .await?;
    while let Some(frame) = frame::receive(&mut reader, frame::MAX_HANDSHAKE_BODY_BYTES).await? {
        if frame.kind != PeerFrameKind::Ask || !matches!(frame.decode_body()?, PeerRequest::Who) {
            break;
        }
        let nobody = PeerResponse::Members(cluster, Vec::new());
        queue_response_or_error_frame(&out, frame.id, Ok::<_, io::Error>(nobody)).await;
    }
    drop(out);
    let _ = writing.await;
    Ok(())
}

/// Serves one connection until it ends.
async fn serve_connection(
    handler: impl PeerRequestHandler,
    connection: IncomingConnection,
    full: bool,
) -> io::Result<()> {
    let (mut reader, writer) = tokio::io::split(connection);
    let Some(hello) = receive_hello(&mut reader).await? else {
        return Ok(());
    };
    let (out, frames) = mpsc::channel(MAX_QUEUED_FRAMES);
    let mut writing = tokio::spawn(frame::send_queued_frames(writer, frames));
    let refusal = if full {
        Some(HandshakeRejectionReason::Busy)
    } else {
        find_handshake_rejection(&handler, &hello)
    };
    let welcome = match &refusal {
        Some(refusal) => PeerHelloResponse::No(refusal.clone()),
        None => PeerHelloResponse::Yes(handler.member_and_cluster_id().0),
    };
    queue_frame(&out, frame::encode(PeerFrameKind::Hello, 0, &welcome)?).await?;
    let served = match refusal {
        Some(refusal) => {
            tracing::info!("refused the member {:x}: {refusal}", hello.from);
            Ok(())
        }
        None => {
            let session = PeerSession {
                handler,
                from: hello.from,
                joins: hello.cluster == 0,
                out,
                calls: Arc::new(Semaphore::new(MAX_CONCURRENT_CALLS)),
                entries: None,
                snapshot: None,
            };
            tokio::select! {
                served = session.handle_frames(&mut reader) => served,
                // A write can fail on a sound socket, as after a change of the CA. Only the end of the
                // connection tells the sender of a snapshot that no answer will come.
                written = &mut writing => return written?,
            }
        }
    };
    let _ = timeout(HANDSHAKE_TIMEOUT, writing).await;
    served
}

/// The first message of a member; none if another program connects.
async fn receive_hello(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<PeerHello>> {
    let frame = timeout(
        HANDSHAKE_TIMEOUT,
        frame::receive(reader, frame::MAX_HANDSHAKE_BODY_BYTES),
    )
    .await??;
    let Some(frame) = frame.filter(|frame| frame.kind == PeerFrameKind::Hello) else {
        return Ok(None);
    };
    let hello: PeerHello = frame.decode_body()?;
    Ok(Some(hello).filter(|hello| hello.magic == MAGIC))
}

fn find_handshake_rejection(
    handler: &impl PeerRequestHandler,
    hello: &PeerHello,
) -> Option<HandshakeRejectionReason> {
    let (own, cluster) = handler.member_and_cluster_id();
    if hello.version != PROTOCOL_VERSION {
        return Some(HandshakeRejectionReason::Version(PROTOCOL_VERSION));
    }
    if hello.cluster == 0 {
        return None;
    }
    if hello.cluster != cluster {
        return Some(HandshakeRejectionReason::Cluster(cluster));
    }
    if hello.to != own || hello.from == own {
        return Some(HandshakeRejectionReason::Member(own));
    }
    (!handler.is_peer_allowed(hello.from)).then_some(HandshakeRejectionReason::Stranger)
}

async fn queue_frame(out: &mpsc::Sender<Vec<u8>>, frame: Vec<u8>) -> io::Result<()> {
    let sent = out.send(frame).await;
    sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
}

struct PeerSession<D> {
    handler: D,
    from: MemberId,
    /// It may only ask who is there.
    joins: bool,
    out: mpsc::Sender<Vec<u8>>,
    calls: Arc<Semaphore>,
    /// The stream of entries that is open, and where they go.
    entries: Option<(u32, mpsc::Sender<AppendEntriesRequest<TypeConfig>>)>,
    /// The snapshot that is coming.
    snapshot: Option<(u32, SnapshotStartMessage, IncomingSnapshot)>,
}

impl<D: PeerRequestHandler> PeerSession<D> {
    async fn handle_frames(mut self, reader: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
        while let Some(frame) = frame::receive(reader, self.max_body_bytes()).await? {
            if self.joins && frame.kind != PeerFrameKind::Ask {
                return Ok(());
            }
            match frame.kind {
                PeerFrameKind::Append => self.handle_append_entries(&frame).await?,
                PeerFrameKind::Snapshot => {
                    let incoming = self.handler.state_machine().start_receiving_snapshot()?;
                    self.snapshot = Some((frame.id, frame.decode_body()?, incoming));
                }
                PeerFrameKind::Chunk => self.handle_snapshot_chunk(&frame)?,
                PeerFrameKind::Vote => self.handle_vote(&frame, false).await?,
                PeerFrameKind::PreVote => self.handle_vote(&frame, true).await?,
                PeerFrameKind::Transfer => self.handle_leader_transfer(&frame).await?,
                PeerFrameKind::Ask => self.handle_request(&frame).await?,
                PeerFrameKind::Hello | PeerFrameKind::Answer | PeerFrameKind::Failed => {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn max_body_bytes(&self) -> usize {
        if self.joins {
            frame::MAX_HANDSHAKE_BODY_BYTES
        } else {
            frame::MAX_BODY_BYTES
        }
    }

    /// Works on a frame beside the others, and sends what comes of it.
    async fn spawn_and_respond<T, E>(
        &self,
        id: u32,
        work: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> io::Result<()>
    where
        T: Serialize + Send,
        E: std::fmt::Display + Send,
    {
        let turn = Arc::clone(&self.calls).acquire_owned().await;
        let turn = turn.map_err(io::Error::other)?;
        let out = self.out.clone();
        tokio::spawn(async move {
            queue_response_or_error_frame(&out, id, work.await).await;
            drop(turn);
        });
        Ok(())
    }

    async fn handle_vote(&self, frame: &PeerFrame, only_asks: bool) -> io::Result<()> {
        let request: VoteRequest<TypeConfig> = frame.decode_body()?;
        let raft = self.handler.raft().clone();
        self.spawn_and_respond(frame.id, async move {
            if only_asks {
                raft.pre_vote(request).await
            } else {
                raft.vote(request).await
            }
        })
        .await
    }

    async fn handle_leader_transfer(&self, frame: &PeerFrame) -> io::Result<()> {
        let request: TransferLeaderRequest<TypeConfig> = frame.decode_body()?;
        let raft = self.handler.raft().clone();
        self.spawn_and_respond(frame.id, async move {
            raft.handle_transfer_leader(request).await
        })
        .await
    }

    async fn handle_request(&self, frame: &PeerFrame) -> io::Result<()> {
        let question: PeerRequest = frame.decode_body()?;
        if self.joins && !matches!(question, PeerRequest::Who) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let handler = self.handler.clone();
        let from = self.from;
        self.spawn_and_respond(frame.id, async move {
            Ok::<_, io::Error>(handler.handle_request(from, question).await)
        })
        .await
    }

    /// Entries go to the log in the order in which they come; so do the answers. A frame of
    /// another stream ends the one before.
    async fn handle_append_entries(&mut self, frame: &PeerFrame) -> io::Result<()> {
        let request: AppendEntriesRequest<TypeConfig> = frame.decode_body()?;
        self.handler.record_leader_contact();
        if !request.entries.is_empty() && !self.handler.has_log_space() {
            // In the log they would wait, and heartbeats and votes behind them.
            return Err(io::ErrorKind::StorageFull.into());
        }
        let open = match &self.entries {
            Some((id, open)) if *id == frame.id => open,
            _ => {
                let (entries, input) = mpsc::channel(MAX_QUEUED_APPENDS);
                let answers = self
                    .handler
                    .raft()
                    .stream_append(ReceiverStream::new(input));
                tokio::spawn(send_append_responses(
                    Box::pin(answers),
                    frame.id,
                    self.out.clone(),
                ));
                &self.entries.insert((frame.id, entries)).1
            }
        };
        // The stream ends by itself after a conflict; what follows on it means nothing then.
        let _ = open.send(request).await;
        Ok(())
    }

    fn handle_snapshot_chunk(&mut self, frame: &PeerFrame) -> io::Result<()> {
        let wrong = || io::Error::new(io::ErrorKind::InvalidData, "a fragment without a snapshot");
        let coming = self.snapshot.take().filter(|(id, ..)| *id == frame.id);
        let (id, begin, mut incoming) = coming.ok_or_else(wrong)?;
        if !frame.body.is_empty() {
            incoming.write(&frame.body)?;
            self.snapshot = Some((id, begin, incoming));
            return Ok(());
        }
        let raft = self.handler.raft().clone();
        let out = self.out.clone();
        tokio::spawn(async move {
            let snapshot = Snapshot {
                meta: begin.meta,
                snapshot: incoming.into_snapshot_data(),
            };
            let installed = raft.install_full_snapshot(begin.vote, snapshot).await;
            queue_response_or_error_frame(&out, id, installed).await;
        });
        Ok(())
    }
}

/// Sends the answers to a stream of entries.
async fn send_append_responses<T: Serialize, E: std::fmt::Display>(
    mut answers: impl futures_util::Stream<Item = Result<T, E>> + Unpin,
    id: u32,
    out: mpsc::Sender<Vec<u8>>,
) {
    while let Some(answer) = answers.next().await {
        if !queue_response_or_error_frame(&out, id, answer).await {
            return;
        }
    }
}

/// Sends what came of a frame; returns whether that could be.
async fn queue_response_or_error_frame<T: Serialize, E: std::fmt::Display>(
    out: &mpsc::Sender<Vec<u8>>,
    id: u32,
    outcome: Result<T, E>,
) -> bool {
    let frame = match outcome {
        Ok(answer) => frame::encode(PeerFrameKind::Answer, id, &answer),
        Err(error) => frame::encode_raw(PeerFrameKind::Failed, id, error.to_string().as_bytes()),
    };
    match frame {
        Ok(frame) => out.send(frame).await.is_ok(),
        Err(_) => false,
    }
}
