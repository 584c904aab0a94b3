//! Decides which part of `netpipe kv proxy` handles a request. Start at `Service::call`.
//!
//! A request can pass through here several times. A `POST` to `/v3/kv/put` is translated into a
//! gRPC call, which comes back to this dispatcher. With `--namespace`, that call then has a prefix
//! added to its key, and comes back once more to be forwarded.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{self, Method, StatusCode, header};
use tonic::codegen::{BoxFuture, Service};

use super::ProxyConfig;
use super::cluster::ProxyClusterService;
use super::forwarder::RequestForwarder;
use super::members::UpstreamMemberPool;
use super::namespace::{NamespacedCall, grpc_method_needs_key_prefixing};
use super::upstream_watches::SharedUpstreamWatches;
use super::watches::ProxyWatchService;
use crate::service::{JsonGateway, RouterHttpResponse, is_grpc_request, text_response};
use netpipe_base::Result;
use netpipe_store::etcd::KeyNamespace;
use netpipe_store::prometheus::MetricsTextBuilder;
use netpipe_store::proto::etcdserverpb as pb;
use pb::cluster_server::ClusterServer;
use pb::kv_client::KvClient;
use pb::watch_server::WatchServer;

#[derive(Clone)]
pub struct ProxyServiceDispatcher {
    services: Arc<SharedServices>,
    mode: ServingMode,
}

#[derive(Clone)]
enum ServingMode {
    All,
    Namespaced(KeyNamespace),
    MetricsOnly,
}

struct SharedServices {
    forwarder: RequestForwarder,
    upstream_watches: Arc<SharedUpstreamWatches>,
    watch: WatchServer<ProxyWatchService>,
    /// The service that lists proxies as members; `None` forwards cluster calls unchanged.
    cluster: Option<ClusterServer<ProxyClusterService>>,
    gateway: JsonGateway,
    max_request_bytes: usize,
}

impl Service<http::Request<Body>> for ProxyServiceDispatcher {
    type Response = RouterHttpResponse;
    type Error = Infallible;
    type Future = BoxFuture<RouterHttpResponse, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::result::Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if !is_grpc_request(&request) || matches!(self.mode, ServingMode::MetricsOnly) {
            let dispatcher = self.clone();
            return Box::pin(async move { Ok(dispatcher.handle_plain_http(request).await) });
        }

        // gRPC health checks contain no keys, so they need no rewriting.
        if let ServingMode::Namespaced(namespace) = &self.mode
            && !request.uri().path().starts_with("/grpc.health.")
        {
            let response = self.clone().handle_namespaced_call(namespace.clone(), request);
            return Box::pin(async move { Ok(response.await) });
        }

        let services = &*self.services;
        let path = request.uri().path();
        if path.starts_with("/etcdserverpb.Watch/") {
            return services.watch.clone().call(request);
        }
        if let Some(cluster) = &services.cluster
            && path.starts_with("/etcdserverpb.Cluster/")
        {
            return cluster.clone().call(request);
        }
        services.forwarder.clone().call(request)
    }
}

impl ProxyServiceDispatcher {
    pub fn new(members: &Arc<UpstreamMemberPool>, config: &ProxyConfig) -> Result<Self> {
        let forwarder = RequestForwarder::new(members, config.max_request_bytes);
        let upstream_watches = SharedUpstreamWatches::new(forwarder.clone());
        let watch_service = ProxyWatchService::new(&upstream_watches, config.max_request_bytes);
        let cluster_service =
            config.build_own_member_list_entry().map(|own_member| ProxyClusterService {
                forwarder: forwarder.clone(),
                own_member,
                resolver: config.resolver.clone(),
            });

        let services = Arc::new(SharedServices {
            forwarder,
            upstream_watches,
            watch: WatchServer::new(watch_service)
                .max_decoding_message_size(config.max_request_bytes),
            cluster: cluster_service.map(ClusterServer::new),
            gateway: JsonGateway::new()?,
            max_request_bytes: config.max_request_bytes,
        });

        let mode = match config.namespace.as_str() {
            "" => ServingMode::All,
            prefix => ServingMode::Namespaced(KeyNamespace::new(prefix.into())),
        };
        Ok(Self { services, mode })
    }

    pub fn clone_for_metrics_port(&self) -> Self {
        self.clone_with_mode(ServingMode::MetricsOnly)
    }

    fn clone_with_mode(&self, mode: ServingMode) -> Self {
        let services = Arc::clone(&self.services);
        Self { services, mode }
    }

    async fn handle_namespaced_call(
        self,
        namespace: KeyNamespace,
        request: http::Request<Body>,
    ) -> RouterHttpResponse {
        let method = self.services.gateway.find_method(request.uri().path());
        let path = request.uri().path_and_query().cloned();
        // Reject unknown methods: their keys could not be rewritten, and would escape the
        // namespace.
        let Some((method, path)) = method.zip(path) else {
            return Status::unimplemented("unknown method").into_http();
        };

        // The call comes back to this dispatcher, without the namespace, once its keys are
        // prefixed.
        let mut inner = self.clone_with_mode(ServingMode::All);
        if !grpc_method_needs_key_prefixing(path.path()) {
            let Ok(response) = inner.call(request).await;
            return response;
        }

        let call = NamespacedCall { namespace, inner, method, path };
        call.handle_request(request, self.services.max_request_bytes).await
    }

    async fn handle_plain_http(self, request: http::Request<Body>) -> RouterHttpResponse {
        let path = request.uri().path();
        // Reject everything but `GET` from browsers: any web page could otherwise use this host's
        // store on its visitor's behalf.
        let is_from_browser = request.headers().contains_key(header::ORIGIN);
        if is_from_browser && request.method() != Method::GET {
            return text_response(StatusCode::FORBIDDEN, "no page may use this store\n");
        }

        match path {
            "/health" | "/proxy/health" => self.handle_health_check().await,
            "/metrics" | "/proxy/metrics" => text_response(StatusCode::OK, self.format_metrics()),
            _ if path.starts_with("/v3/") && !matches!(self.mode, ServingMode::MetricsOnly) => {
                let gateway = &self.services.gateway;
                gateway.handle_request(&self, self.services.max_request_bytes, request).await
            }
            _ => text_response(StatusCode::NOT_FOUND, "404 page not found\n"),
        }
    }

    /// Reports whether the cluster responds, by reading an arbitrary key from it.
    async fn handle_health_check(&self) -> RouterHttpResponse {
        let mut client = KvClient::new(self.services.forwarder.clone());
        let request = pb::RangeRequest { key: b"health".to_vec(), ..pb::RangeRequest::default() };
        match client.range(request).await {
            Err(status) if netpipe_store::etcd::is_member_unavailable(&status) => text_response(
                StatusCode::SERVICE_UNAVAILABLE,
                r#"{"health":"false","reason":"no member of the store answers"}"#,
            ),
            // Any other error, such as a denied permission, still shows that the cluster responds.
            _ => text_response(StatusCode::OK, r#"{"health":"true","reason":""}"#),
        }
    }

    fn format_metrics(&self) -> String {
        let members = &self.services.forwarder.members;
        let (upstream_watches, watches) =
            self.services.upstream_watches.count_watches_and_subscribers();

        let mut text = MetricsTextBuilder::default();
        let mut gauge = |name: &str, help: &str, value: usize| {
            text.write_gauge(&format!("netpipe_proxy_{name}"), help, value);
        };
        gauge("members", "Members of the store that are known", members.count());
        gauge("members_away", "Members that do not respond", members.count_unreachable());
        gauge("watches", "Watches of clients", watches);
        gauge("feeds", "Watches at members, for all clients", upstream_watches);
        text.into_string()
    }
}
