//! The services that `netpipe kv serve` offers to clients, which are those of etcd 3.5.
//!
//! Each gRPC service is in a file of its own, and all are implemented on `EtcdServices`. They
//! respond with etcd's messages and codes, so that `etcdctl` and etcd's client libraries work
//! unchanged.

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

/// The bytes by which a gRPC message may exceed `--max-request-bytes` (etcd: `grpcOverheadBytes`).
const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;

/// The upper limit on concurrent streams per connection, whatever is configured, because each
/// stream takes memory.
pub(crate) const MAX_STREAMS: u32 = 16_384;

/// The etcd version that the server reports, and whose behaviour it follows.
const ETCD_VERSION: &str = "3.5.30";

/// The cluster version that the server reports: the protocol version that all members support.
pub(crate) const CLUSTER_VERSION: &str = "3.5.0";

/// The gRPC services of one member. Clones share their state.
#[derive(Clone)]
pub struct EtcdServices(Arc<EtcdServicesInner>);

pub struct EtcdServicesInner {
    node: RaftNode,
    watch_dispatcher: Arc<WatchDispatcher>,
    call_counters: GrpcCallCounters,
    health_counters: HealthCheckCounters,
}

impl Deref for EtcdServices {
    type Target = EtcdServicesInner;

    fn deref(&self) -> &EtcdServicesInner {
        &self.0
    }
}

impl EtcdServices {
    /// Creates the gRPC services of `node`. Call this only once per node: it registers the watch
    /// dispatcher as the state machine's only observer, replacing any earlier observer.
    pub fn new(node: RaftNode) -> Self {
        let watch_dispatcher = Arc::new(WatchDispatcher::default());
        node.state_machine().set_observer(Arc::clone(&watch_dispatcher) as Arc<_>);
        let call_counters = GrpcCallCounters::new();
        let health_counters = HealthCheckCounters::default();

        Self(Arc::new(EtcdServicesInner { node, watch_dispatcher, call_counters, health_counters }))
    }

    pub async fn serve_clients(
        self,
        listener: ConnectionListener,
        runtimes: Vec<Handle>,
    ) -> netpipe_base::Result<()> {
        let listener = listener.with_client_filter(self.build_known_users_only_filter());
        self.serve_on_runtimes(&MemberRequestRouter::new(&self)?, listener, &runtimes).await
    }

    /// Returns the filter for `--known-users-only`, if that is set. It disconnects a client whose
    /// certificate names no user, or whose key has been revoked.
    fn build_known_users_only_filter(&self) -> Option<ClientAllowedPredicate> {
        if !self.node.config().known_users_only {
            return None;
        }

        let node = self.node.clone();
        let is_known_user = move |client: &super::tls::ClientCertIdentity| {
            node.state_machine()
                .auth()
                .state()
                .has_unrevoked_user(&client.name, &client.revocation_role)
        };
        Some(ClientAllowedPredicate(Arc::new(is_known_user)))
    }

    pub async fn serve_metrics(self, listener: ConnectionListener) -> netpipe_base::Result<()> {
        let runtimes = [Handle::current()];
        self.serve_on_runtimes(&MetricsPortService(self.clone()), listener, &runtimes).await
    }

    /// Runs a server for `service` on each of `runtimes`, and returns when the first one ends.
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
        let keepalive = Some(config.keepalive).filter(|interval| !interval.is_zero());
        let server = Server::builder()
            .accept_http1(true)
            .max_concurrent_streams(config.max_streams.min(MAX_STREAMS))
            .http2_keepalive_interval(keepalive)
            .http2_keepalive_timeout(Some(config.keepalive_timeout));

        let mut servers = JoinSet::new();
        let connection_streams = listener.start_accepting_on_runtimes(runtimes);
        for (runtime, connections) in runtimes.iter().zip(connection_streams) {
            let server_task = server.clone().serve_with_incoming(service.clone(), connections);
            servers.spawn_on(server_task, runtime);
        }

        let Some(join_result) = servers.join_next().await else {
            return Ok(());
        };
        let serve_error = || Error::failed("cannot serve clients");
        let server_result = join_result.map_err(|cause| serve_error().with_cause(cause))?;
        server_result.map_err(|cause| serve_error().with_cause(cause))
    }

    /// Returns the `header` field of a response. It is always `Some`, and is an `Option` only
    /// because the generated protobuf field is one.
    fn response_header(&self, revision: Revision) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.node.cluster_id(),
            member_id: self.node.id(),
            revision,
            raft_term: self.node.term(),
        })
    }

    fn max_message_bytes(&self) -> usize {
        self.node.config().max_request_bytes + GRPC_OVERHEAD_BYTES
    }

    fn is_learner(&self) -> bool {
        self.node.raft_status().learner
    }
}
