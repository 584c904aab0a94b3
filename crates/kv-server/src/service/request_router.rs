//! One port for everything: gRPC and plain HTTP, over HTTP/2 and HTTP/1.1, told apart by the
//! request's content type and path.

use std::convert::Infallible;
use std::future::{Future, ready};
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::{Code, Status};
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use super::gateway::JsonGateway;
use super::metrics::{GrpcCallCounters, GrpcMethodCounters};
use super::require_leader::has_require_leader_header;
use super::{EtcdServices, http as plain_http};
use crate::EtcdError;
use crate::error::EtcdResult;
use netpipe_store::proto::{etcdserverpb as pb, v3electionpb, v3lockpb};

pub type RouterHttpResponse = http::Response<Body>;

/// All services of a member behind one address. Clones are of one.
#[derive(Clone)]
pub struct MemberRequestRouter(Arc<RouterServices>);

struct RouterServices {
    services: EtcdServices,
    gateway: JsonGateway,
    kv: pb::kv_server::KvServer<EtcdServices>,
    watch: pb::watch_server::WatchServer<EtcdServices>,
    auth: pb::auth_server::AuthServer<EtcdServices>,
    lease: pb::lease_server::LeaseServer<EtcdServices>,
    cluster: pb::cluster_server::ClusterServer<EtcdServices>,
    maintenance: pb::maintenance_server::MaintenanceServer<EtcdServices>,
    lock: v3lockpb::lock_server::LockServer<EtcdServices>,
    election: v3electionpb::election_server::ElectionServer<EtcdServices>,
    /// Any answer proves that the member serves.
    health: HealthServer<HealthService>,
}

macro_rules! build_grpc_service {
    ($server:path, $services:expr) => {
        <$server>::new($services.clone()).max_decoding_message_size($services.max_message_bytes())
    };
}

impl MemberRequestRouter {
    pub fn new(services: &EtcdServices) -> netpipe_base::Result<Self> {
        Ok(Self(Arc::new(RouterServices {
            gateway: JsonGateway::new()?,
            kv: build_grpc_service!(pb::kv_server::KvServer<EtcdServices>, services),
            watch: build_grpc_service!(pb::watch_server::WatchServer<EtcdServices>, services),
            auth: build_grpc_service!(pb::auth_server::AuthServer<EtcdServices>, services),
            lease: build_grpc_service!(pb::lease_server::LeaseServer<EtcdServices>, services),
            cluster: build_grpc_service!(pb::cluster_server::ClusterServer<EtcdServices>, services),
            maintenance: build_grpc_service!(
                pb::maintenance_server::MaintenanceServer<EtcdServices>,
                services
            ),
            lock: build_grpc_service!(v3lockpb::lock_server::LockServer<EtcdServices>, services),
            election: build_grpc_service!(
                v3electionpb::election_server::ElectionServer<EtcdServices>,
                services
            ),
            health: HealthServer::new(HealthService::from_health_reporter(HealthReporter::new())),
            services: services.clone(),
        })))
    }

    fn max_message_bytes(&self) -> usize {
        self.0.services.max_message_bytes()
    }

    pub fn dispatch_grpc(&self, request: http::Request<Body>) -> StatusCountingGrpcCall {
        let parts = &*self.0;
        let calls = &parts.services.calls;
        let path = request.uri().path();
        let method = calls.find_method(path);
        let service = path.get(1..).unwrap_or_default().split('/').next();
        let streams = method.as_ref().is_some_and(|method| method.streams);
        let led = streams && has_require_leader_header(request.headers());
        if let Err(refused) = parts
            .services
            .check_leader_and_learner(path, request.headers())
        {
            let answer = Status::from(refused).into_http();
            return StatusCountingGrpcCall::new(Box::pin(ready(Ok(answer))), method);
        }
        let inner: BoxFuture<RouterHttpResponse, Infallible> = match service {
            Some("etcdserverpb.KV") => parts.kv.clone().call(request),
            Some("etcdserverpb.Watch") => parts.watch.clone().call(request),
            Some("etcdserverpb.Auth") => parts.auth.clone().call(request),
            Some("etcdserverpb.Lease") => parts.lease.clone().call(request),
            Some("etcdserverpb.Cluster") => parts.cluster.clone().call(request),
            Some("etcdserverpb.Maintenance") => parts.maintenance.clone().call(request),
            Some("v3lockpb.Lock") => parts.lock.clone().call(request),
            Some("v3electionpb.Election") => parts.election.clone().call(request),
            Some("grpc.health.v1.Health") => parts.health.clone().call(request),
            _ => Box::pin(ready(Ok(unknown_service_error(path).into_http()))),
        };
        if led {
            let services = parts.services.clone();
            return StatusCountingGrpcCall::new(
                Box::pin(async move { services.end_stream_on_leader_loss(inner).await }),
                method,
            );
        }
        StatusCountingGrpcCall::new(inner, method)
    }
}

impl EtcdServices {
    /// Refuses a call that demands a leader while there is none, and what a learner does not
    /// answer (etcd: `newUnaryInterceptor`, `newStreamInterceptor`).
    fn check_leader_and_learner(&self, path: &str, head: &http::HeaderMap) -> EtcdResult {
        if has_require_leader_header(head) && self.node.leader().is_none() {
            return Err(EtcdError::NoLeader);
        }
        if self.is_learner() && !LEARNER_ALLOWED_METHODS.contains(&path) {
            return Err(EtcdError::NotSupportedForLearner);
        }
        Ok(())
    }
}

/// The calls that a learner answers; of range requests, only those that need not be up to date.
const LEARNER_ALLOWED_METHODS: [&str; 3] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
];

/// grpc-go's answer for an unknown service.
fn unknown_service_error(path: &str) -> Status {
    let service = path.trim_start_matches('/').split('/').next();
    Status::unimplemented(format!("unknown service {}", service.unwrap_or_default()))
}

impl Service<http::Request<Body>> for MemberRequestRouter {
    type Response = RouterHttpResponse;
    type Error = Infallible;
    type Future = RouterResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> RouterResponseFuture {
        if is_grpc_request(&request) {
            return RouterResponseFuture::Grpc(self.dispatch_grpc(request));
        }
        let front = self.clone();
        RouterResponseFuture::Plain(Box::pin(async move {
            let parts = &*front.0;
            let origin = match parts.services.check_host_and_origin(&request) {
                ControlFlow::Continue(origin) => origin,
                ControlFlow::Break(answer) => return answer,
            };
            let path = request.uri().path();
            origin.add_cors_headers(
                if path.starts_with("/v3/") || path.starts_with("/v3beta/") {
                    parts
                        .gateway
                        .handle_request(&front, front.max_message_bytes(), request)
                        .await
                } else {
                    let (head, _) = request.into_parts();
                    plain_http::handle_monitoring_request(&parts.services, &head).await
                },
            )
        }))
    }
}

/// gRPC is HTTP/2 alone: a page in a browser that says so in HTTP/1.1 is none.
pub fn is_grpc_request(request: &http::Request<Body>) -> bool {
    let kind = request.headers().get(http::header::CONTENT_TYPE);
    request.version() == http::Version::HTTP_2
        && kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

pub enum RouterResponseFuture {
    Grpc(StatusCountingGrpcCall),
    Plain(Pin<Box<dyn Future<Output = RouterHttpResponse> + Send>>),
}

impl Future for RouterResponseFuture {
    type Output = Result<RouterHttpResponse, Infallible>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.get_mut() {
            Self::Grpc(counted) => Pin::new(counted).poll(cx),
            Self::Plain(answer) => answer.as_mut().poll(cx).map(Ok),
        }
    }
}

/// A call whose end is counted, and whose errors are in the words of etcd's gRPC library.
pub struct StatusCountingGrpcCall {
    inner: BoxFuture<RouterHttpResponse, Infallible>,
    method: Option<Arc<GrpcMethodCounters>>,
}

impl StatusCountingGrpcCall {
    fn new(
        inner: BoxFuture<RouterHttpResponse, Infallible>,
        method: Option<Arc<GrpcMethodCounters>>,
    ) -> Self {
        if let Some(method) = &method {
            method.record_started();
        }
        Self { inner, method }
    }
}

impl Future for StatusCountingGrpcCall {
    type Output = Result<RouterHttpResponse, Infallible>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let Poll::Ready(Ok(mut answer)) = this.inner.as_mut().poll(cx) else {
            return Poll::Pending;
        };
        let code = if answer.headers().contains_key(Status::GRPC_STATUS) {
            let status = Status::from_header_map(answer.headers());
            status.map_or(Code::Unknown, |status| {
                let code = status.code();
                let worded = too_large_error_to_grpc_go(&status);
                if let Some(worded) = worded {
                    answer = worded.into_http();
                    return Code::ResourceExhausted;
                }
                code
            })
        } else {
            Code::Ok
        };
        match this.method.take() {
            Some(method) if code == Code::Ok && method.streams => {
                answer = answer
                    .map(|body| Body::new(GrpcCallCounters::wrap_in_metered_body(body, method)));
            }
            Some(method) => method.record_handled(code),
            None => {}
        }
        Poll::Ready(Ok(answer))
    }
}

/// A message that is too long: grpc-go has another code and text for it than tonic.
pub fn too_large_error_to_grpc_go(status: &Status) -> Option<Status> {
    let text = status
        .message()
        .strip_prefix("Error, decoded message length too large: found ")?;
    let (found, most) = text.split_once(" bytes, the limit is: ")?;
    let most = most.split(' ').next()?;
    Some(Status::resource_exhausted(format!(
        "grpc: received message larger than max ({found} vs. {most})"
    )))
}
