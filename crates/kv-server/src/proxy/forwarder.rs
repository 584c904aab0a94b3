//! Passes a client's request to a member, as bytes.
//!
//! A failed read can simply go to the next member. Any other request counts as a write, which must
//! not be applied twice, and is retried only if the error shows that it was not executed. A member
//! that fails or is slow is marked as unreachable, so that later requests avoid it.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use http_body::Frame;
use http_body_util::{BodyExt as _, Full, Limited};
use prost::Message as _;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Bytes, Service, http};
use tonic::{Code, Status};

use super::members::{
    MemberSelectionPolicy, SLOW_MEMBER_TIMEOUT, UpstreamMember, UpstreamMemberPool,
};
use crate::service::{RouterHttpResponse, status_to_trailers};
use netpipe_store::etcd::{
    is_member_unavailable, is_streaming_or_blocking_rpc, was_call_certainly_not_executed,
    was_not_sent,
};
use netpipe_store::proto::etcdserverpb::RangeRequest;

/// The length of the prefix of a gRPC message: the compression flag (1) and the length (4).
const GRPC_PREFIX_BYTES: usize = 5;
const UNCOMPRESSED_FLAG: u8 = 0;

const RANGE_METHOD: &str = "/etcdserverpb.KV/Range";

/// The only client-streaming call that is forwarded. Its whole stream goes to one member.
const KEEP_ALIVE_METHOD: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// The gRPC methods that are safe to retry, because they change no stored data.
const RETRYABLE_READ_METHODS: [&str; 12] = [
    RANGE_METHOD,
    "/etcdserverpb.Lease/LeaseTimeToLive",
    "/etcdserverpb.Lease/LeaseLeases",
    "/etcdserverpb.Cluster/MemberList",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Hash",
    "/etcdserverpb.Auth/AuthStatus",
    "/etcdserverpb.Auth/Authenticate",
    "/etcdserverpb.Auth/UserGet",
    "/etcdserverpb.Auth/UserList",
    "/etcdserverpb.Auth/RoleGet",
    "/etcdserverpb.Auth/RoleList",
];

/// Errors that a member returns before executing a request, so that it is safe to try another
/// member.
const FAILOVER_ERROR_MESSAGES: [&str; 3] = [
    "etcdserver: not leader",
    "etcdserver: no leader",
    // Another member may have issued the token, and this member may not have received it yet.
    "etcdserver: invalid auth token",
];

/// A service that forwards each request to a reachable member. Clones share the member pool.
#[derive(Clone)]
pub struct RequestForwarder {
    pub members: Arc<UpstreamMemberPool>,
    max_request_bytes: usize,
}

impl RequestForwarder {
    pub fn new(members: &Arc<UpstreamMemberPool>, max_request_bytes: usize) -> Self {
        let members = Arc::clone(members);
        Self { members, max_request_bytes }
    }

    /// Forwards one gRPC call, and returns the member's response. A failure is returned as a
    /// response with a gRPC error status.
    async fn forward(self, request: http::Request<Body>) -> RouterHttpResponse {
        let (mut head, body) = request.into_parts();
        // The extensions are what the proxy's own server attached to the request, and are not meant
        // for the connection to the member.
        head.extensions.clear();
        // The proxy's own server enforces the client's deadline.
        head.headers.remove("grpc-timeout");
        add_header_disabling_cert_auth(&mut head.headers);

        let response = if head.uri.path() == KEEP_ALIVE_METHOD {
            self.forward_stream(http::Request::from_parts(head, body)).await
        } else {
            self.buffer_body_and_forward_with_failover(&head, body).await
        };

        // The member's connection may still break while the body streams, so the body is wrapped to
        // report that in gRPC's terms.
        match response {
            Ok(response) => response
                .map(|body| Body::new(ForwardedResponseBody { body, connection_lost: false })),
            Err(status) => status.into_http(),
        }
    }

    async fn buffer_body_and_forward_with_failover(
        &self,
        head: &http::request::Parts,
        body: Body,
    ) -> Result<RouterHttpResponse, Status> {
        let Ok(body) = Limited::new(body, self.max_request_bytes).collect().await else {
            return Err(Status::resource_exhausted(format!(
                "a request through this proxy has at most {} bytes",
                self.max_request_bytes
            )));
        };
        self.send_with_failover(head, &body.to_bytes()).await
    }

    async fn send_with_failover(
        &self,
        head: &http::request::Parts,
        body_copy: &Bytes,
    ) -> Result<RouterHttpResponse, Status> {
        let path = head.uri.path();
        let is_read = RETRYABLE_READ_METHODS.contains(&path);
        let policy = choose_member_selection_policy(path, body_copy, is_read);

        let mut tried_members = Vec::new();
        let mut last_result = Err(Status::unavailable("no member of the store responds"));
        while let Some(member) = self.members.pick_next_member(&tried_members, policy) {
            let body_copy = Body::new(Full::new(body_copy.clone()));
            let request = http::Request::from_parts(head.clone(), body_copy);
            last_result = self.send_to_member(&member, request, is_read).await;

            let Some(failure) = extract_grpc_error_status(&last_result) else {
                break;
            };
            // Whether later requests should avoid this member is decided separately from whether
            // this request may go to another.
            if is_error_fault_of_upstream_member(&failure) {
                self.members.mark_unreachable(&member);
            }
            if !is_safe_to_retry(&failure, is_read) {
                break;
            }
            tried_members.push(member);
        }

        last_result.map_err(reword_error_if_request_not_sent)
    }

    /// Sends a request to `member`. If the response takes longer than `SLOW_MEMBER_TIMEOUT`, marks
    /// the member as unreachable, unless the call is streaming or blocking. `is_read` means that
    /// the request is safe to repeat.
    async fn send_to_member(
        &self,
        member: &UpstreamMember,
        request: http::Request<Body>,
        is_read: bool,
    ) -> Result<RouterHttpResponse, Status> {
        let is_long_running = is_streaming_or_blocking_rpc(request.uri().path());
        let mut transport = member.transport();
        let mut exchange = transport.call(request);
        // A slow answer to a long-running call, such as a snapshot download, says nothing about the
        // member's health.
        if is_long_running {
            return exchange.await;
        }

        // While this guard lives, the member does not count as idle for
        // `MemberSelectionPolicy::IdleLeader`.
        let _in_flight = member.track_in_flight_request();
        // The timeout borrows `exchange`, so the call stays under way if the time runs out.
        if let Ok(response) = timeout(SLOW_MEMBER_TIMEOUT, &mut exchange).await {
            return response;
        }

        // The member is slow to respond, so send other requests elsewhere. If it is still working,
        // the next probe marks it reachable again.
        self.members.mark_unreachable(member);
        // A read can be abandoned and repeated elsewhere. A write may be taking effect, so keep
        // waiting for it.
        if is_read {
            await_response_while_probing_member(member, exchange).await
        } else {
            exchange.await
        }
    }

    /// Forwards a streaming call to the first member that accepts a connection. The stream cannot
    /// be replayed, so the call is not retried.
    async fn forward_stream(
        &self,
        request: http::Request<Body>,
    ) -> Result<RouterHttpResponse, Status> {
        let mut tried = Vec::new();
        while let Some(member) =
            self.members.pick_next_member(&tried, MemberSelectionPolicy::RoundRobin)
        {
            if member.transport().ensure_connected().await.is_ok() {
                return member.transport().call(request).await;
            }
            self.members.mark_unreachable(&member);
            tried.push(member);
        }

        Err(Status::unavailable("no member of the store responds"))
    }
}

fn choose_member_selection_policy(path: &str, body: &[u8], is_read: bool) -> MemberSelectionPolicy {
    if !is_read {
        // A follower would pass a write on to the leader anyway.
        return MemberSelectionPolicy::Leader;
    }
    // A serializable read is answered from a member's local data. Such reads stay with one member,
    // because another member could return older data.
    if path == RANGE_METHOD && may_be_serializable_range(body) {
        return MemberSelectionPolicy::Sticky;
    }
    // Other reads go to the leader while it is idle, and are spread over the members otherwise.
    MemberSelectionPolicy::IdleLeader
}

fn is_safe_to_retry(failure: &Status, is_read: bool) -> bool {
    let had_no_effect = was_call_certainly_not_executed(failure)
        || FAILOVER_ERROR_MESSAGES.contains(&failure.message());
    had_no_effect || (is_read && is_member_unavailable(failure))
}

/// Waits for the response to a slow read, for as long as `member` answers probes. Once a probe
/// fails, returns `Unavailable`, so that the read can be repeated at another member.
async fn await_response_while_probing_member(
    member: &UpstreamMember,
    mut exchange: impl Future<Output = Result<RouterHttpResponse, Status>> + Unpin,
) -> Result<RouterHttpResponse, Status> {
    loop {
        if let Ok(response) = timeout(SLOW_MEMBER_TIMEOUT, &mut exchange).await {
            return response;
        }
        member.probe_and_update_health().await;
        if member.is_unreachable() {
            return Err(Status::unavailable("the member does not respond"));
        }
    }
}

/// Returns the error of a call, whether it came from the transport or in the response's headers.
/// `None` means that the call has not failed so far.
fn extract_grpc_error_status(result: &Result<RouterHttpResponse, Status>) -> Option<Status> {
    let status = match result {
        // A gRPC call that fails at once has its status in the headers. Headers without a status
        // mean that a body follows.
        Ok(response) => Status::from_header_map(response.headers())?,
        Err(status) => status.clone(),
    };
    (status.code() != Code::Ok).then_some(status)
}

/// Rewords the error of a request that could not be sent to a member. Otherwise the client would
/// think that the proxy itself is down. Other errors are returned unchanged.
fn reword_error_if_request_not_sent(status: Status) -> Status {
    if !was_not_sent(&status) {
        return status;
    }
    let reason = status.message();
    Status::unavailable(format!("no member of the store behind this proxy responds: {reason}"))
}

/// Marks the request as proxied, so that members do not take the proxy's TLS certificate as the
/// client's identity (etcd: `AuthInfoFromTLS`).
pub fn add_header_disabling_cert_auth(headers: &mut http::HeaderMap) {
    let any_media_type = http::HeaderValue::from_static("*/*");
    headers.insert("grpcgateway-accept", any_media_type);
}

/// Returns whether an error is the member's fault, so that further requests to that member would
/// probably fail too.
fn is_error_fault_of_upstream_member(status: &Status) -> bool {
    // A status that a member sent has no source; one made from a connection error has.
    let is_transport_error = std::error::Error::source(status).is_some();
    is_transport_error || matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
}

/// Returns whether `body` is a serializable range request, or is compressed and so might be one.
fn may_be_serializable_range(body: &[u8]) -> bool {
    let is_compressed = body.first() != Some(&UNCOMPRESSED_FLAG);
    let message = body.get(GRPC_PREFIX_BYTES..).unwrap_or_default();
    is_compressed || RangeRequest::decode(message).is_ok_and(|read| read.serializable)
}

impl Service<http::Request<Body>> for RequestForwarder {
    type Response = RouterHttpResponse;
    type Error = Infallible;
    type Future = BoxFuture<RouterHttpResponse, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let forwarder = self.clone();
        Box::pin(async move { Ok(forwarder.forward(request).await) })
    }
}

/// A response body from a member. If the connection breaks, the body ends with the gRPC status
/// `Unavailable`, so that clients know that they may retry.
struct ForwardedResponseBody {
    body: Body,
    connection_lost: bool,
}

impl http_body::Body for ForwardedResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // The trailers with the error have been returned, and nothing may follow them.
        if self.connection_lost {
            return Poll::Ready(None);
        }

        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Err(_)) = frame {
            self.connection_lost = true;
            let status = Status::unavailable("the connection to the member was lost");
            return Poll::Ready(Some(status_to_trailers(&status)));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.connection_lost || self.body.is_end_stream()
    }
}
