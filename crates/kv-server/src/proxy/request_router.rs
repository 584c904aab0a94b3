//! Tells the requests at a proxy apart.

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
use super::namespace::{NamespacedCall, is_namespaced_method};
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

/// The proxy as clients see it. Clones are of one.
#[derive(Clone)]
pub struct ProxyServiceDispatcher {
    parts: Arc<RouterServices>,
    serves: ServingMode,
}

#[derive(Clone)]
enum ServingMode {
    All,
    Within(KeyNamespace),
    /// Health and metrics alone.
    Monitors,
}

struct RouterServices {
    way: RequestForwarder,
    feeds: Arc<SharedUpstreamWatches>,
    watch: WatchServer<ProxyWatchService>,
    cluster: Option<ClusterServer<ProxyClusterService>>,
    gateway: JsonGateway,
    most: usize,
}

impl ProxyServiceDispatcher {
    pub fn new(members: &Arc<UpstreamMemberPool>, config: &ProxyConfig) -> Result<Self> {
        let way = RequestForwarder::new(members, config.most);
        let feeds = SharedUpstreamWatches::new(way.clone());
        let watches = ProxyWatchService::new(&feeds, config.most);
        let advertised = config.advertised_member().map(|own| ProxyClusterService {
            way: way.clone(),
            own,
            resolver: config.resolver.clone(),
        });
        let parts = Arc::new(RouterServices {
            way,
            feeds,
            watch: WatchServer::new(watches).max_decoding_message_size(config.most),
            cluster: advertised.map(ClusterServer::new),
            gateway: JsonGateway::new()?,
            most: config.most,
        });
        let serves = match config.namespace.as_str() {
            "" => ServingMode::All,
            prefix => ServingMode::Within(KeyNamespace::new(prefix.into())),
        };
        Ok(Self { parts, serves })
    }

    pub fn clone_for_metrics_port(&self) -> Self {
        self.clone_with_mode(ServingMode::Monitors)
    }

    fn clone_with_mode(&self, serves: ServingMode) -> Self {
        let parts = Arc::clone(&self.parts);
        Self { parts, serves }
    }

    async fn handle_namespaced_call(
        self,
        namespace: KeyNamespace,
        request: http::Request<Body>,
    ) -> RouterHttpResponse {
        let method = self.parts.gateway.find_method(request.uri().path());
        let path = request.uri().path_and_query().cloned();
        // A call that is not known here might name keys.
        let Some((method, path)) = method.zip(path) else {
            return Status::unimplemented("unknown method").into_http();
        };
        let mut whole = self.clone_with_mode(ServingMode::All);
        if !is_namespaced_method(path.path()) {
            let Ok(answer) = whole.call(request).await;
            return answer;
        }
        let call = NamespacedCall {
            namespace,
            whole,
            method,
            path,
        };
        call.handle_request(request, self.parts.most).await
    }

    async fn handle_plain_http(self, request: http::Request<Body>) -> RouterHttpResponse {
        let path = request.uri().path();
        // A page in a browser could reach this host's store in the name of its visitor.
        let is_page = request.headers().contains_key(header::ORIGIN);
        if is_page && request.method() != Method::GET {
            return text_response(StatusCode::FORBIDDEN, "no page may use this store\n");
        }
        match path {
            "/health" | "/proxy/health" => self.handle_health_check().await,
            "/metrics" | "/proxy/metrics" => text_response(StatusCode::OK, self.format_metrics()),
            _ if path.starts_with("/v3/") && !matches!(self.serves, ServingMode::Monitors) => {
                let gateway = &self.parts.gateway;
                gateway
                    .handle_request(&self, self.parts.most, request)
                    .await
            }
            _ => text_response(StatusCode::NOT_FOUND, "404 page not found\n"),
        }
    }

    async fn handle_health_check(&self) -> RouterHttpResponse {
        let mut members = KvClient::new(self.parts.way.clone());
        let question = pb::RangeRequest {
            key: b"health".to_vec(),
            ..pb::RangeRequest::default()
        };
        match members.range(question).await {
            // A refusal is an answer of the cluster, too.
            Err(status) if netpipe_store::etcd::is_member_unavailable(&status) => text_response(
                StatusCode::SERVICE_UNAVAILABLE,
                r#"{"health":"false","reason":"no member of the store answers"}"#,
            ),
            _ => text_response(StatusCode::OK, r#"{"health":"true","reason":""}"#),
        }
    }

    fn format_metrics(&self) -> String {
        let members = &self.parts.way.members;
        let (feeds, watches) = self.parts.feeds.count_watches_and_subscribers();
        let rows = [
            (
                "members",
                "Members of the store that are known",
                members.count(),
            ),
            (
                "members_away",
                "Members that do not answer",
                members.count_unreachable(),
            ),
            ("watches", "Watches of clients", watches),
            ("feeds", "Watches at members, for all clients", feeds),
        ];
        let mut text = MetricsTextBuilder::default();
        for (name, help, value) in rows {
            text.write_gauge(&format!("netpipe_proxy_{name}"), help, value);
        }
        text.into_string()
    }
}

impl Service<http::Request<Body>> for ProxyServiceDispatcher {
    type Response = RouterHttpResponse;
    type Error = Infallible;
    type Future = BoxFuture<RouterHttpResponse, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::result::Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if !is_grpc_request(&request) || matches!(self.serves, ServingMode::Monitors) {
            let front = self.clone();
            return Box::pin(async move { Ok(front.handle_plain_http(request).await) });
        }
        if let ServingMode::Within(namespace) = &self.serves
            && !request.uri().path().starts_with("/grpc.health.")
        {
            let answer = self
                .clone()
                .handle_namespaced_call(namespace.clone(), request);
            return Box::pin(async move { Ok(answer.await) });
        }
        let parts = &*self.parts;
        let path = request.uri().path();
        match &parts.cluster {
            _ if path.starts_with("/etcdserverpb.Watch/") => parts.watch.clone().call(request),
            Some(cluster) if path.starts_with("/etcdserverpb.Cluster/") => {
                cluster.clone().call(request)
            }
            _ => parts.way.clone().call(request),
        }
    }
}
