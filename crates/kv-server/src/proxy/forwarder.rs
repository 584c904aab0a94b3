//! The way of a request to a member, and to another one if nothing was done.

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
    is_member_unavailable, is_streaming_or_blocking_rpc, was_not_executed, was_not_sent,
};
use netpipe_store::proto::etcdserverpb::RangeRequest;

const RANGE_METHOD: &str = "/etcdserverpb.KV/Range";

/// The only calls of several messages, besides those that watch: it belongs to one member.
const KEEP_ALIVE_METHOD: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// What changes nothing, and may be asked again.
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

/// Refusals of one member before it has done anything, where another one may do it.
const FAILOVER_ERROR_MESSAGES: [&str; 3] = [
    "etcdserver: not leader",
    "etcdserver: no leader",
    // It may not have heard yet of a token that another one gave.
    "etcdserver: invalid auth token",
];

/// The way to whichever member answers. Clones are of one.
#[derive(Clone)]
pub struct RequestForwarder {
    pub members: Arc<UpstreamMemberPool>,
    most: usize,
}

impl RequestForwarder {
    /// One for requests of so many bytes at most.
    pub fn new(members: &Arc<UpstreamMemberPool>, most: usize) -> Self {
        let members = Arc::clone(members);
        Self { members, most }
    }

    async fn forward(self, request: http::Request<Body>) -> RouterHttpResponse {
        let (mut head, body) = request.into_parts();
        head.extensions.clear();
        // The server of this call ends it in time.
        head.headers.remove("grpc-timeout");
        add_header_disabling_cert_auth(&mut head.headers);
        let answer = match head.uri.path() {
            KEEP_ALIVE_METHOD => {
                self.forward_stream(http::Request::from_parts(head, body))
                    .await
            }
            _ => match Limited::new(body, self.most).collect().await {
                Ok(body) => self.send_with_failover(&head, &body.to_bytes()).await,
                Err(_) => Err(Status::resource_exhausted(format!(
                    "a request through this proxy has at most {} bytes",
                    self.most
                ))),
            },
        };
        match answer {
            Ok(answer) => answer.map(|body| Body::new(ForwardedResponseBody { body, lost: false })),
            Err(status) => status.into_http(),
        }
    }

    async fn send_with_failover(
        &self,
        head: &http::request::Parts,
        body: &Bytes,
    ) -> Result<RouterHttpResponse, Status> {
        let path = head.uri.path();
        let is_read = RETRYABLE_READ_METHODS.contains(&path);
        let choice = match is_read {
            true if path == RANGE_METHOD && is_serializable_range(body) => {
                MemberSelectionPolicy::Same
            }
            true => MemberSelectionPolicy::Soonest,
            false => MemberSelectionPolicy::Leader,
        };
        let mut tried = Vec::new();
        let mut last = Err(Status::unavailable("no member of the store answers"));
        while let Some(member) = self.members.pick_next_member(&tried, choice) {
            let body = Body::new(Full::new(body.clone()));
            let request = http::Request::from_parts(head.clone(), body);
            last = self.send_to_member(&member, request, is_read).await;
            let refused = match &last {
                Ok(answer) => Status::from_header_map(answer.headers()),
                Err(status) => Some(status.clone()),
            };
            let Some(refused) = refused.filter(|status| status.code() != Code::Ok) else {
                break;
            };
            if is_member_failure(&refused) {
                self.members.mark_unreachable(&member);
            }
            let not_done =
                was_not_executed(&refused) || FAILOVER_ERROR_MESSAGES.contains(&refused.message());
            let may_repeat = is_read && is_member_unavailable(&refused);
            if !(not_done || may_repeat) {
                break;
            }
            tried.push(member);
        }
        last.map_err(|status| {
            if was_not_sent(&status) {
                let why = status.message();
                Status::unavailable(format!(
                    "no member of the store behind this proxy answers: {why}"
                ))
            } else {
                status
            }
        })
    }

    async fn send_to_member(
        &self,
        member: &UpstreamMember,
        request: http::Request<Body>,
        is_read: bool,
    ) -> Result<RouterHttpResponse, Status> {
        let waits = is_streaming_or_blocking_rpc(request.uri().path());
        let mut transport = member.transport();
        let mut exchange = transport.call(request);
        if waits {
            return exchange.await;
        }
        let _asked = member.track_in_flight_request();
        if let Ok(answer) = timeout(SLOW_MEMBER_TIMEOUT, &mut exchange).await {
            return answer;
        }
        // Others are not to wait as long. If the member is only slow, it says so soon.
        self.members.mark_unreachable(member);
        if !is_read {
            return exchange.await;
        }
        loop {
            match timeout(SLOW_MEMBER_TIMEOUT, &mut exchange).await {
                Ok(answer) => return answer,
                Err(_) => {
                    member.probe_and_update_health().await;
                    if member.is_unreachable() {
                        return Err(Status::unavailable("the member does not answer"));
                    }
                }
            }
        }
    }

    /// Passes on a call whose messages are still to come, which cannot be sent twice.
    async fn forward_stream(
        &self,
        request: http::Request<Body>,
    ) -> Result<RouterHttpResponse, Status> {
        let mut tried = Vec::new();
        while let Some(member) = self
            .members
            .pick_next_member(&tried, MemberSelectionPolicy::Any)
        {
            if member.transport().ensure_connected().await.is_ok() {
                return member.transport().call(request).await;
            }
            self.members.mark_unreachable(&member);
            tried.push(member);
        }
        Err(Status::unavailable("no member of the store answers"))
    }
}

/// Has members not take the proxy's certificate for that of who asks (etcd: `AuthInfoFromTLS`).
pub fn add_header_disabling_cert_auth(head: &mut http::HeaderMap) {
    let any = http::HeaderValue::from_static("*/*");
    head.insert("grpcgateway-accept", any);
}

/// Whether a failure is the member's, which may have the next request fail too.
fn is_member_failure(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
        || std::error::Error::source(status).is_some()
}

/// Whether a read may be answered from what one member knows. From another one, the next answer could
/// be older.
fn is_serializable_range(body: &[u8]) -> bool {
    // A byte that says whether it is compressed, and the length, come first.
    let message = body.get(5..).unwrap_or_default();
    body.first() != Some(&0) || RangeRequest::decode(message).is_ok_and(|read| read.serializable)
}

impl Service<http::Request<Body>> for RequestForwarder {
    type Response = RouterHttpResponse;
    type Error = Infallible;
    type Future = BoxFuture<RouterHttpResponse, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let way = self.clone();
        Box::pin(async move { Ok(way.forward(request).await) })
    }
}

/// The body of an answer. If its member dies, it ends as a call of gRPC, so that clients know that they
/// may ask again.
struct ForwardedResponseBody {
    body: Body,
    lost: bool,
}

impl http_body::Body for ForwardedResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.lost {
            return Poll::Ready(None);
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let Some(Err(_)) = frame else {
            return Poll::Ready(frame);
        };
        self.lost = true;
        let status = Status::unavailable("the connection to the member was lost");
        Poll::Ready(Some(status_to_trailers(&status)))
    }

    fn is_end_stream(&self) -> bool {
        self.lost || self.body.is_end_stream()
    }
}
