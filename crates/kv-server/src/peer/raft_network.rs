//! Carries openraft's messages to the other members.
//!
//! Entries, heartbeats and snapshots use separate connections, so that a large snapshot cannot
//! delay a heartbeat and cause an election. Append requests are pipelined, because waiting for each
//! batch to reach the follower's disk would be slow.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use openraft::OptionalSend;
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::super::state_machine::RaftSnapshotHandle;
use super::super::{MemberId, RaftMember, TypeConfig};
use super::client::{MultiplexedRequestStream, PeerConnectionPool, PeerConnectionPurpose};
use super::frame::PeerFrameKind;
use super::messages::{PeerCallError, SnapshotStartMessage, VoteMessage};
use crate::stats;

const MAX_IN_FLIGHT_APPENDS: usize = 32;

const APPEND_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(in super::super) struct RaftClientFactory(pub(in super::super) Arc<PeerConnectionPool>);

#[derive(Debug)]
pub(in super::super) struct RaftPeerClient {
    peers: Arc<PeerConnectionPool>,
    target: MemberId,
    /// Selects the connection for append requests: `Log` for entries, `Control` for heartbeats.
    purpose: PeerConnectionPurpose,
}

impl RaftClientFactory {
    fn create_client(
        &self,
        target: MemberId,
        node: &RaftMember,
        purpose: PeerConnectionPurpose,
    ) -> RaftPeerClient {
        let Self(peers) = self;
        peers.set_peer_urls(target, &node.peer_urls);
        RaftPeerClient { peers: Arc::clone(peers), target, purpose }
    }
}

impl RaftNetworkFactory<TypeConfig> for RaftClientFactory {
    type Network = RaftPeerClient;

    async fn new_client(&mut self, target: MemberId, node: &RaftMember) -> RaftPeerClient {
        self.create_client(target, node, PeerConnectionPurpose::Log)
    }

    async fn new_heartbeat_client(
        &mut self,
        target: MemberId,
        node: &RaftMember,
    ) -> RaftPeerClient {
        self.create_client(target, node, PeerConnectionPurpose::Control)
    }

    async fn new_snapshot_client(&mut self, target: MemberId, node: &RaftMember) -> RaftPeerClient {
        self.create_client(target, node, PeerConnectionPurpose::Snapshot)
    }
}

impl From<PeerCallError> for RPCError<TypeConfig> {
    fn from(error: PeerCallError) -> Self {
        match error {
            PeerCallError::NotSent(_) => Unreachable::new(&error).into(),
            PeerCallError::Unknown(_) | PeerCallError::Failed(_) => {
                NetworkError::new(&error).into()
            }
        }
    }
}

fn io_error_to_rpc_error(error: &io::Error) -> RPCError<TypeConfig> {
    NetworkError::new(error).into()
}

/// The answer to one append request. The outer error is a network failure, and the inner result
/// says whether the follower has accepted the entries.
type AppendResponse = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

impl RaftPeerClient {
    fn carries_heartbeats(&self) -> bool {
        self.purpose == PeerConnectionPurpose::Control
    }

    /// Sends one request and waits for its response. Always uses the control connection, where no
    /// log entries or snapshot chunks can delay it.
    async fn call<T: DeserializeOwned>(
        &self,
        kind: PeerFrameKind,
        request: &impl Serialize,
        timeout: Duration,
    ) -> Result<T, RPCError<TypeConfig>> {
        let connection =
            self.peers.get_or_connect(self.target, PeerConnectionPurpose::Control).await?;
        Ok(connection.call(kind, request, timeout).await?)
    }
}

impl RaftNetworkV2<TypeConfig> for RaftPeerClient {
    type SnapshotData = RaftSnapshotHandle;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> AppendResponse {
        let single_request = Box::pin(futures_util::stream::once(std::future::ready(rpc)));
        let mut responses = self.stream_append(single_request, option).await?;
        match responses.next().await {
            Some(response) => response,
            None => Err(io_error_to_rpc_error(&io::ErrorKind::UnexpectedEof.into())),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendResponse>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let connection = self.peers.get_or_connect(self.target, self.purpose).await?;
            // openraft feeds requests into `input`, and reads the responses from the returned
            // stream. Polling that stream is what makes the pipeline send.
            let pipeline = AppendPipeline {
                peers: Arc::clone(&self.peers),
                requests: Some(input),
                stream: connection.open_stream(),
                in_flight: 0,
                last_progress: Instant::now(),
                heartbeat_peer: self.carries_heartbeats().then_some(self.target),
            };

            let responses = futures_util::stream::unfold(Some(pipeline), |pipeline| async move {
                pipeline?.step().await
            });
            if !self.carries_heartbeats() {
                return Ok(responses.boxed());
            }
            // openraft sends no further heartbeat until this stream ends. A follower whose answer
            // waits for its disk would take that silence for a dead leader.
            let deadline = tokio::time::sleep(option.hard_ttl());
            Ok(responses.take_until(deadline).boxed())
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(PeerFrameKind::Vote, &VoteMessage::from(rpc), option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(PeerFrameKind::PreVote, &VoteMessage::from(rpc), option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, RaftSnapshotHandle>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        // While this guard lives, log compaction knows that a snapshot is being sent, and spares
        // the entries that the member will need after it, unless space is running out.
        let _sending = self.peers.catch_up.track_snapshot_transfer();
        let connection = self
            .peers
            .get_or_connect(self.target, PeerConnectionPurpose::Snapshot)
            .await
            .map_err(RPCError::from)?;
        let transfer = send_snapshot(connection.open_stream(), vote, snapshot);
        tokio::select! {
            response = transfer => response.map_err(|error| NetworkError::new(&error).into()),
            closed = cancel => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(PeerFrameKind::Transfer, &request, option.hard_ttl()).await
    }
}

/// Sends a snapshot in chunks. The connection's send queue limits how many chunks are in flight.
async fn send_snapshot(
    mut stream: MultiplexedRequestStream,
    vote: VoteOf<TypeConfig>,
    snapshot: SnapshotOf<TypeConfig, RaftSnapshotHandle>,
) -> io::Result<SnapshotResponse<TypeConfig>> {
    let start_message = SnapshotStartMessage { vote, meta: snapshot.meta };
    stream.send(PeerFrameKind::Snapshot, &start_message).await?;

    let mut chunks = snapshot.snapshot.into_chunks()?;
    while let Some(chunk) = chunks.read_chunk().await? {
        stream.send_raw(PeerFrameKind::Chunk, &chunk).await?;
    }
    // An empty chunk marks the end.
    stream.send_raw(PeerFrameKind::Chunk, &[]).await?;
    stream.receive().await
}

struct AppendPipeline<S> {
    peers: Arc<PeerConnectionPool>,
    /// The requests that are still to be sent; `None` once there are no more.
    requests: Option<S>,
    stream: MultiplexedRequestStream,
    in_flight: usize,
    /// When the last response arrived, or a request was sent while none was in flight.
    last_progress: Instant,
    /// The peer's id if this stream carries heartbeats. Only heartbeats measure the round-trip
    /// time, because entries also wait for the peer's disk.
    heartbeat_peer: Option<MemberId>,
}

enum PipelineEvent {
    Response(io::Result<StreamAppendResult<TypeConfig>>),
    Request(AppendEntriesRequest<TypeConfig>),
    /// openraft has ended its stream of requests. Responses may still be outstanding.
    NoMoreRequests,
    TimedOut,
}

impl<S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin> AppendPipeline<S> {
    /// Returns the next response, together with the pipeline if it can go on. Returns `None` once
    /// all requests are answered.
    ///
    /// A network error ends the pipeline, and so does a follower that rejects the entries, because
    /// later responses would be meaningless.
    async fn step(mut self) -> Option<(AppendResponse, Option<Self>)> {
        let response = self.send_appends_until_next_response().await?;
        let is_accepted = response.as_ref().is_ok_and(Result::is_ok);
        let next_state = if is_accepted { Some(self) } else { None };
        Some((response, next_state))
    }

    /// Returns the next response, and sends further requests while waiting. Returns `None` once all
    /// requests are sent and answered.
    async fn send_appends_until_next_response(&mut self) -> Option<AppendResponse> {
        while self.requests.is_some() || self.in_flight > 0 {
            match self.next_event().await {
                PipelineEvent::Response(response) => {
                    return Some(self.mark_append_answered_and_record_rtt(response));
                }
                PipelineEvent::Request(request) => {
                    if let Err(error) = self.send_request(request).await {
                        return Some(Err(io_error_to_rpc_error(&error)));
                    }
                }
                PipelineEvent::NoMoreRequests => self.requests = None,
                PipelineEvent::TimedOut => {
                    return Some(Err(io_error_to_rpc_error(&io::ErrorKind::TimedOut.into())));
                }
            }
        }
        None
    }

    /// Waits for a response, a request that may be sent, or a timeout, in that order of priority.
    async fn next_event(&mut self) -> PipelineEvent {
        let can_send = self.requests.is_some() && self.in_flight < MAX_IN_FLIGHT_APPENDS;
        let awaits_response = self.in_flight > 0;
        let deadline = self.last_progress + APPEND_RESPONSE_TIMEOUT;

        tokio::select! {
            biased;
            response = self.stream.receive(), if awaits_response => {
                PipelineEvent::Response(response)
            }
            request = next_from_optional_stream(&mut self.requests), if can_send => {
                request.map_or(PipelineEvent::NoMoreRequests, PipelineEvent::Request)
            }
            () = tokio::time::sleep_until(deadline), if awaits_response => PipelineEvent::TimedOut,
        }
    }

    fn mark_append_answered_and_record_rtt(
        &mut self,
        response: io::Result<StreamAppendResult<TypeConfig>>,
    ) -> AppendResponse {
        if let Some(peer) = self.heartbeat_peer
            && response.is_ok()
        {
            stats::record_peer_round_trip(peer, self.last_progress.elapsed());
        }
        self.in_flight -= 1;
        self.last_progress = Instant::now();
        let result = response.map_err(|error| io_error_to_rpc_error(&error))?;
        Ok(result.map_err(Into::into))
    }

    /// Sends a request, unless it has entries and log compaction has decided that the member must
    /// get a snapshot instead.
    ///
    /// In that case, fails with a made-up timeout. The failure ends the stream, so that the entries
    /// can be purged; openraft then has only the snapshot to send.
    async fn send_request(&mut self, request: AppendEntriesRequest<TypeConfig>) -> io::Result<()> {
        // The pipeline was idle, so the timeout for a response starts now.
        if self.in_flight == 0 {
            self.last_progress = Instant::now();
        }
        self.in_flight += 1;

        // The entry just before the request's entries shows how far behind the member is.
        // Heartbeats, which have no entries, are still sent to a member that needs a snapshot.
        let prev_index = request.prev_log_id.as_ref().map_or(0, |id| id.index);
        if !request.entries.is_empty()
            && self.peers.catch_up.is_index_too_old_to_replicate(prev_index)
        {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.stream.send(PeerFrameKind::Append, &request).await
    }
}

async fn next_from_optional_stream<S: Stream + Unpin>(input: &mut Option<S>) -> Option<S::Item> {
    input.as_mut()?.next().await
}
