//! etcd's services, a file each: what is asked is checked, made a command or a read, and answered
//! with etcd's words and codes.
//!
//! - `request_router`: one port for gRPC and plain HTTP, which tells them apart; `require_leader`: streams
//!   that end without a leader.
//! - `kv`, `watch`, `lease`, `cluster`, `maintenance`, `auth`, `lock`, `election`: the services.
//! - `gateway`: the same calls in JSON; `http`: health, metrics and the version; `cors`: what of
//!   both a page in a browser gets.

mod auth;
mod cluster;
mod concurrency;
mod cors;
mod election;
mod gateway;
mod http;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod metrics;
mod request_router;
mod require_leader;
mod watch;

use std::convert::Infallible;
use std::ops::Deref;
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Request;
use tonic::transport::Server;
use tonic::{Response, Status};

pub(crate) use self::gateway::{DynamicCodec, InProcessGrpcService, JsonGateway, text_response};
use self::http::MetricsPortService;
use self::metrics::{GrpcCallCounters, HealthCheckCounters};
use self::request_router::MemberRequestRouter;
pub(crate) use self::request_router::{RouterHttpResponse, is_grpc_request};
pub(crate) use self::require_leader::status_to_trailers;
use self::watch::WatchDispatcher;
pub(crate) use self::watch::split_into_fragments;
use super::RaftNode;
use super::tls::{ClientAllowedPredicate, ConnectionListener};
use netpipe_base::Error;
use netpipe_store::Revision;
use netpipe_store::proto::etcdserverpb::ResponseHeader;

type GrpcResult<T> = Result<Response<T>, Status>;

/// The overhead of a message besides the largest request (etcd: `grpcOverheadBytes`).
const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;

/// The most streams of a connection, if the configuration has no bound: each takes memory.
pub(crate) const MAX_STREAMS: u32 = 16_384;

/// Which etcd's answers these are.
const ETCD_VERSION: &str = "3.5.30";

/// The version that all members of the cluster can speak.
pub(crate) const CLUSTER_VERSION: &str = "3.5.0";

/// The services of one member. Clones are of one.
#[derive(Clone)]
pub struct EtcdServices(Arc<EtcdServicesInner>);

pub struct EtcdServicesInner {
    node: RaftNode,
    hub: Arc<WatchDispatcher>,
    calls: GrpcCallCounters,
    counts: HealthCheckCounters,
}

impl Deref for EtcdServices {
    type Target = EtcdServicesInner;

    fn deref(&self) -> &EtcdServicesInner {
        &self.0
    }
}

impl EtcdServices {
    /// The services of `node`. There is one set of them a node, for it is the one observer of
    /// what happens.
    pub fn new(node: RaftNode) -> Self {
        let hub = Arc::new(WatchDispatcher::default());
        node.state_machine()
            .set_observer(Arc::clone(&hub) as Arc<_>);
        let calls = GrpcCallCounters::new();
        let counts = HealthCheckCounters::default();
        Self(Arc::new(EtcdServicesInner {
            node,
            hub,
            calls,
            counts,
        }))
    }

    /// Serves clients until the listener fails, in these runtimes.
    pub async fn serve_clients(
        self,
        listener: ConnectionListener,
        runtimes: Vec<Handle>,
    ) -> netpipe_base::Result<()> {
        let node = self.node.clone();
        let is_user = move |client: &super::tls::CertNameAndRevokingAuthRole| {
            node.state_machine()
                .auth()
                .state()
                .has_unrevoked_user(&client.name, &client.revocation)
        };
        let only_users = self.node.config().known_users_only;
        let listener = listener
            .with_client_filter(only_users.then(|| ClientAllowedPredicate(Arc::new(is_user))));
        self.serve_on_runtimes(&MemberRequestRouter::new(&self)?, listener, &runtimes)
            .await
    }

    /// Serves health and metrics, and nothing else, until the listener fails.
    pub async fn serve_metrics(self, listener: ConnectionListener) -> netpipe_base::Result<()> {
        let here = [Handle::current()];
        self.serve_on_runtimes(&MetricsPortService(self.clone()), listener, &here)
            .await
    }

    async fn serve_on_runtimes<S>(
        &self,
        service: &S,
        listener: ConnectionListener,
        runtimes: &[Handle],
    ) -> netpipe_base::Result<()>
    where
        S: Service<Request<Body>, Response = RouterHttpResponse, Error = Infallible>
            + Clone
            + Send
            + 'static,
        S::Future: Send,
    {
        let config = self.node.config();
        let keepalive = Some(config.keepalive).filter(|time| !time.is_zero());
        let server = Server::builder()
            .accept_http1(true)
            .max_concurrent_streams(config.max_streams.min(MAX_STREAMS))
            .http2_keepalive_interval(keepalive)
            .http2_keepalive_timeout(Some(config.keepalive_timeout));
        let mut serving = JoinSet::new();
        for (runtime, connections) in runtimes
            .iter()
            .zip(listener.start_accepting_on_runtimes(runtimes))
        {
            let served = server
                .clone()
                .serve_with_incoming(service.clone(), connections);
            serving.spawn_on(served, runtime);
        }
        let failed = || Error::failed("cannot serve clients");
        match serving.join_next().await {
            Some(Ok(ended)) => ended.map_err(|cause| failed().with_cause(cause)),
            Some(Err(cause)) => Err(failed().with_cause(cause)),
            None => Ok(()),
        }
    }

    fn response_header(&self, revision: Revision) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.node.cluster_id(),
            member_id: self.node.id(),
            revision,
            raft_term: self.node.term(),
        })
    }

    fn max_message_bytes(&self) -> usize {
        self.node.config().max_request + GRPC_OVERHEAD_BYTES
    }

    fn is_learner(&self) -> bool {
        self.node.raft_status().learner
    }
}
