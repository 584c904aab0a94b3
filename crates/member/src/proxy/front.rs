//! Tells the requests at a proxy apart.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{self, Method, StatusCode, header};
use tonic::codegen::{BoxFuture, Service};

use super::Config;
use super::cluster::Advertised;
use super::feeds::Feeds;
use super::members::Members;
use super::namespace::{Within, has_keys};
use super::watches::Watches;
use super::way::Way;
use crate::service::{Answer, Gateway, is_grpc, text};
use netpipe_base::Result;
use netpipe_store::etcd::Namespace;
use netpipe_store::prometheus::Text;
use netpipe_store::proto::etcdserverpb as pb;
use pb::cluster_server::ClusterServer;
use pb::kv_client::KvClient;
use pb::watch_server::WatchServer;

/// The proxy as clients see it. Clones are of one.
#[derive(Clone)]
pub struct Front {
    parts: Arc<Parts>,
    serves: Serves,
}

#[derive(Clone)]
enum Serves {
    All,
    Within(Namespace),
    /// Health and metrics alone.
    Monitors,
}

struct Parts {
    way: Way,
    feeds: Arc<Feeds>,
    watch: WatchServer<Watches>,
    cluster: Option<ClusterServer<Advertised>>,
    gateway: Gateway,
    most: usize,
}

impl Front {
    pub fn new(members: &Arc<Members>, config: &Config) -> Result<Self> {
        let way = Way::new(members, config.most);
        let feeds = Feeds::new(way.clone());
        let watches = Watches::new(&feeds, config.most);
        let advertised = config.advertised().map(|own| Advertised {
            way: way.clone(),
            own,
            resolver: config.resolver.clone(),
        });
        let parts = Arc::new(Parts {
            way,
            feeds,
            watch: WatchServer::new(watches).max_decoding_message_size(config.most),
            cluster: advertised.map(ClusterServer::new),
            gateway: Gateway::new()?,
            most: config.most,
        });
        let serves = match config.namespace.as_str() {
            "" => Serves::All,
            prefix => Serves::Within(Namespace::new(prefix.into())),
        };
        Ok(Self { parts, serves })
    }

    pub fn for_monitors(&self) -> Self {
        self.serving(Serves::Monitors)
    }

    fn serving(&self, serves: Serves) -> Self {
        let parts = Arc::clone(&self.parts);
        Self { parts, serves }
    }

    async fn within(self, namespace: Namespace, request: http::Request<Body>) -> Answer {
        let method = self.parts.gateway.method(request.uri().path());
        let path = request.uri().path_and_query().cloned();
        // A call that is not known here might name keys.
        let Some((method, path)) = method.zip(path) else {
            return Status::unimplemented("unknown method").into_http();
        };
        let mut whole = self.serving(Serves::All);
        if !has_keys(path.path()) {
            let Ok(answer) = whole.call(request).await;
            return answer;
        }
        let call = Within {
            namespace,
            whole,
            method,
            path,
        };
        call.answer(request, self.parts.most).await
    }

    async fn plain(self, request: http::Request<Body>) -> Answer {
        let path = request.uri().path();
        // A page in a browser could reach this host's store in the name of its visitor.
        let is_page = request.headers().contains_key(header::ORIGIN);
        if is_page && request.method() != Method::GET {
            return text(StatusCode::FORBIDDEN, "no page may use this store\n");
        }
        match path {
            "/health" | "/proxy/health" => self.health().await,
            "/metrics" | "/proxy/metrics" => text(StatusCode::OK, self.metrics()),
            _ if path.starts_with("/v3/") && !matches!(self.serves, Serves::Monitors) => {
                let gateway = &self.parts.gateway;
                gateway.answer(&self, self.parts.most, request).await
            }
            _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
        }
    }

    async fn health(&self) -> Answer {
        let mut members = KvClient::new(self.parts.way.clone());
        let question = pb::RangeRequest {
            key: b"health".to_vec(),
            ..pb::RangeRequest::default()
        };
        match members.range(question).await {
            // A refusal is an answer of the cluster, too.
            Err(status) if netpipe_store::etcd::is_of_member(&status) => text(
                StatusCode::SERVICE_UNAVAILABLE,
                r#"{"health":"false","reason":"no member of the store answers"}"#,
            ),
            _ => text(StatusCode::OK, r#"{"health":"true","reason":""}"#),
        }
    }

    fn metrics(&self) -> String {
        let (members, (feeds, watches)) = (&self.parts.way.members, self.parts.feeds.count());
        let rows = [
            (
                "members",
                "Members of the store that are known",
                members.count(),
            ),
            ("members_away", "Members that do not answer", members.away()),
            ("watches", "Watches of clients", watches),
            ("feeds", "Watches at members, for all clients", feeds),
        ];
        let mut text = Text::default();
        for (name, help, value) in rows {
            text.gauge(&format!("netpipe_proxy_{name}"), help, value);
        }
        text.finish()
    }
}

impl Service<http::Request<Body>> for Front {
    type Response = Answer;
    type Error = Infallible;
    type Future = BoxFuture<Answer, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<std::result::Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if !is_grpc(&request) || matches!(self.serves, Serves::Monitors) {
            let front = self.clone();
            return Box::pin(async move { Ok(front.plain(request).await) });
        }
        if let Serves::Within(namespace) = &self.serves
            && !request.uri().path().starts_with("/grpc.health.")
        {
            let answer = self.clone().within(namespace.clone(), request);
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
