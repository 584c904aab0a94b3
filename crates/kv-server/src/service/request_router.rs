//! Routes the requests on a client port of `netpipe kv serve`, which serves gRPC and plain HTTP
//! together.
//!
//! The JSON gateway passes its gRPC calls back to this router, so the rules for all calls are
//! enforced here: the demand for a leader, the few methods of a learner, and the counting for the
//! metrics.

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
type GrpcResponseFuture = BoxFuture<RouterHttpResponse, Infallible>;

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
    /// The standard gRPC health service. It needs no state: any response shows that the member is
    /// serving.
    health: HealthServer<HealthService>,
}

macro_rules! build_grpc_service {
    ($server:path, $services:expr) => {
        <$server>::new($services.clone()).max_decoding_message_size($services.max_message_bytes())
    };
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

        RouterResponseFuture::Plain(Box::pin(self.clone().handle_plain_http(request)))
    }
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

    async fn handle_plain_http(self, request: http::Request<Body>) -> RouterHttpResponse {
        let routes = &*self.0;
        let origin = match routes.services.check_host_and_origin(&request) {
            ControlFlow::Continue(origin) => origin,
            ControlFlow::Break(response) => return response,
        };

        let path = request.uri().path();
        let response = if path.starts_with("/v3/") || path.starts_with("/v3beta/") {
            routes.gateway.handle_request(&self, self.max_message_bytes(), request).await
        } else {
            let (head, _) = request.into_parts();
            plain_http::handle_monitoring_request(&routes.services, &head).await
        };
        origin.add_cors_headers(response)
    }

    fn max_message_bytes(&self) -> usize {
        self.0.services.max_message_bytes()
    }

    pub fn dispatch_grpc(&self, request: http::Request<Body>) -> StatusCountingGrpcCall {
        let services = &self.0.services;
        let path = request.uri().path();
        let method_counters = services.call_counters.find_method(path);
        let is_streaming =
            method_counters.as_ref().is_some_and(|counters| counters.is_server_streaming);

        let response_future: GrpcResponseFuture = if let Err(error) =
            services.reject_call_if_leaderless_or_learner(path, request.headers())
        {
            respond_with_error(error.into())
        // A stream such as a watch can outlive the leader, so checking once at its start is not
        // enough.
        } else if is_streaming && has_require_leader_header(request.headers()) {
            let call = self.call_grpc_service(request);
            let services = services.clone();
            Box::pin(async move { services.end_stream_on_leader_loss(call).await })
        } else {
            self.call_grpc_service(request)
        };
        StatusCountingGrpcCall::new(response_future, method_counters)
    }

    fn call_grpc_service(&self, request: http::Request<Body>) -> GrpcResponseFuture {
        let routes = &*self.0;
        let path = request.uri().path();
        let without_slash = path.get(1..).unwrap_or_default();
        match without_slash.split('/').next() {
            Some("etcdserverpb.KV") => routes.kv.clone().call(request),
            Some("etcdserverpb.Watch") => routes.watch.clone().call(request),
            Some("etcdserverpb.Auth") => routes.auth.clone().call(request),
            Some("etcdserverpb.Lease") => routes.lease.clone().call(request),
            Some("etcdserverpb.Cluster") => routes.cluster.clone().call(request),
            Some("etcdserverpb.Maintenance") => routes.maintenance.clone().call(request),
            Some("v3lockpb.Lock") => routes.lock.clone().call(request),
            Some("v3electionpb.Election") => routes.election.clone().call(request),
            Some("grpc.health.v1.Health") => routes.health.clone().call(request),
            _ => respond_with_error(unknown_service_error(path)),
        }
    }
}

fn respond_with_error(status: Status) -> GrpcResponseFuture {
    Box::pin(ready(Ok(status.into_http())))
}

impl EtcdServices {
    /// Rejects a call that requires a leader while there is none, and a call that a learner does
    /// not serve (etcd: `newUnaryInterceptor`, `newStreamInterceptor`).
    fn reject_call_if_leaderless_or_learner(
        &self,
        path: &str,
        headers: &http::HeaderMap,
    ) -> EtcdResult {
        if has_require_leader_header(headers) && self.node.leader().is_none() {
            return Err(EtcdError::NoLeader);
        }
        if self.is_learner() && !LEARNER_ALLOWED_METHODS.contains(&path) {
            return Err(EtcdError::NotSupportedForLearner);
        }
        Ok(())
    }
}

/// The calls that a learner serves. `Range` is further limited to serializable reads.
const LEARNER_ALLOWED_METHODS: [&str; 3] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
];

/// Returns grpc-go's error for an unknown service.
fn unknown_service_error(path: &str) -> Status {
    let service = path.trim_start_matches('/').split('/').next();
    Status::unimplemented(format!("unknown service {}", service.unwrap_or_default()))
}

/// Returns whether a request is gRPC. HTTP/2 is required, so that a browser cannot bypass the CORS
/// checks with a gRPC content type over HTTP/1.1.
pub fn is_grpc_request(request: &http::Request<Body>) -> bool {
    let content_type = request.headers().get(http::header::CONTENT_TYPE);
    request.version() == http::Version::HTTP_2
        && content_type
            .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
}

pub enum RouterResponseFuture {
    Grpc(StatusCountingGrpcCall),
    Plain(Pin<Box<dyn Future<Output = RouterHttpResponse> + Send>>),
}

impl Future for RouterResponseFuture {
    type Output = Result<RouterHttpResponse, Infallible>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match self.get_mut() {
            Self::Grpc(call) => Pin::new(call).poll(cx),
            Self::Plain(response) => response.as_mut().poll(cx).map(Ok),
        }
    }
}

/// The future of a gRPC call. It counts the call's final status code in the metrics, and replaces
/// tonic's "too large" error with grpc-go's. A call that is dropped before its response starts
/// counts as `Canceled`.
pub struct StatusCountingGrpcCall {
    inner: BoxFuture<RouterHttpResponse, Infallible>,
    /// The counters of the call's method; `None` for an unknown method, or once the call is
    /// counted.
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
        let Ok(mut response) = std::task::ready!(this.inner.as_mut().poll(cx));

        // A call that fails at once has its status in the headers.
        let mut code = Code::Ok;
        if response.headers().contains_key(Status::GRPC_STATUS) {
            let status = Status::from_header_map(response.headers());
            code = status.as_ref().map_or(Code::Unknown, Status::code);
            if let Some(rewritten) = status.as_ref().and_then(reword_too_large_error_like_grpc_go) {
                response = rewritten.into_http();
                code = Code::ResourceExhausted;
            }
        }

        // A running stream is counted when its body ends; any other call is counted now.
        match this.method.take() {
            Some(method) if code == Code::Ok && method.is_server_streaming => {
                response = response.map(|body| {
                    Body::new(GrpcCallCounters::wrap_body_to_count_final_status(body, method))
                });
            }
            Some(method) => method.record_handled(code),
            None => {}
        }
        Poll::Ready(Ok(response))
    }
}

impl Drop for StatusCountingGrpcCall {
    fn drop(&mut self) {
        if let Some(method) = self.method.take() {
            method.record_handled(Code::Cancelled);
        }
    }
}

/// Converts tonic's error for an oversized message to the code and text that grpc-go, and so etcd,
/// would return. Returns `None` for other errors.
pub fn reword_too_large_error_like_grpc_go(status: &Status) -> Option<Status> {
    let text = status.message().strip_prefix("Error, decoded message length too large: found ")?;
    let (size, limit) = text.split_once(" bytes, the limit is: ")?;
    let limit = limit.split(' ').next()?;
    Some(Status::resource_exhausted(format!(
        "grpc: received message larger than max ({size} vs. {limit})"
    )))
}

#[cfg(test)]
mod tests {
    use netpipe_store::prometheus::MetricsTextBuilder;

    use super::*;

    #[tokio::test]
    async fn only_a_call_dropped_before_its_response_counts_as_canceled() {
        let counters = GrpcCallCounters::new();
        let start_put = |response: GrpcResponseFuture| {
            StatusCountingGrpcCall::new(response, counters.find_method("/etcdserverpb.KV/Put"))
        };

        drop(start_put(Box::pin(std::future::pending())));
        let failing_call = start_put(respond_with_error(Status::unavailable("no leader")));
        failing_call.await.unwrap();

        let mut builder = MetricsTextBuilder::default();
        counters.write_metrics(&mut builder);
        let text = builder.into_string();
        for code in ["Canceled", "Unavailable"] {
            let labels = format!(r#"grpc_code="{code}",grpc_method="Put""#);
            let sample = text.lines().find(|line| line.contains(&labels)).unwrap();
            assert!(sample.ends_with(" 1"), "{sample}");
        }
    }
}
