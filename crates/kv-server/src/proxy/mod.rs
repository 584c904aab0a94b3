//! `netpipe kv proxy`, which serves a whole etcd-compatible cluster at one local address.
//!
//! The proxy stores nothing. It finds the members by itself, and passes each request to one that
//! responds.
//!
//! - `members`: tracks the cluster's members, and which are reachable.
//! - `forwarder`: forwards a request to a member, and retries at another member if that is safe.
//! - `upstream_watches`: shares one watch at a member among clients that watch the same keys, and
//!   resumes it at another member after a failure. `watches` is the clients' side.
//! - `namespace`: restricts clients to the keys under a prefix.
//! - `cluster`, `registration`: present proxies to clients as the cluster's members.
//! - `request_router`: dispatches each request to one of the above.

mod cluster;
mod forwarder;
mod members;
mod namespace;
mod registration;
mod request_router;
mod upstream_watches;
mod watches;

use std::path::PathBuf;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::transport::Server;

use self::members::UpstreamMemberPool;
pub use self::registration::ProxyRegistrar;
use self::request_router::ProxyServiceDispatcher;
use super::config::{MemberTlsConfig, MemberUrl, parse_tcp_and_unix_urls};
use super::serve::{
    MAX_METRICS_CONNECTIONS, bind_listeners, install_shutdown_signal_handlers,
    with_shared_connection_limit,
};
use super::service::MAX_STREAMS;
use super::tls::{self, ConnectionGate, ConnectionListener, TlsHandshakePolicy, TlsListenerKind};
use super::{fd_limit, sd_notify};
use netpipe_base::{Error, Result, escape_and_truncate};
use netpipe_store::etcd::{KvClientConfig, WriteCoalescingStream};
use netpipe_store::proto::etcdserverpb as pb;

#[derive(Debug)]
pub struct ProxyConfig {
    /// The client settings and initial endpoints; further members are discovered.
    pub client_config: KvClientConfig,
    pub sync_interval: Duration,
    pub listen: Vec<MemberUrl>,
    /// The addresses that serve only health checks and metrics.
    pub listen_metrics: Vec<MemberUrl>,
    /// The key prefix that clients are restricted to. The proxy adds it to their keys, and strips
    /// it from responses.
    pub namespace: String,
    pub name: String,
    /// Registers this proxy in the store and lists the other proxies; `None` if proxies do not
    /// register.
    pub resolver: Option<ProxyRegistrar>,
    /// The client URL under which the proxy lists itself as a member. With `None`, clients get the
    /// real member list.
    pub advertise: Option<String>,
    pub tls: MemberTlsConfig,
    pub tls_policy: TlsHandshakePolicy,
    /// The directory for the proxy's self-signed certificate.
    pub directory: PathBuf,
    /// Whether the proxy may listen on non-loopback addresses without TLS.
    pub insecure: bool,
    /// The check for clients without a certificate; `None` admits all.
    pub gate: Option<ConnectionGate>,
    /// The maximum size of a request, in bytes.
    pub max_request_bytes: usize,
    pub max_streams: u32,
    /// The interval between pings to an idle client, and the timeout of a ping. If either is zero,
    /// pings are disabled.
    pub keepalive: (Duration, Duration),
}

struct ProxyListeners {
    clients: Vec<ConnectionListener>,
    metrics: Vec<ConnectionListener>,
}

pub async fn run_proxy(mut config: ProxyConfig) -> Result<()> {
    let listeners = config.bind_all_listeners().await?;
    let shutdown = install_shutdown_signal_handlers()?;
    let members = UpstreamMemberPool::new(&config.client_config)?;
    let dispatcher = ProxyServiceDispatcher::new(&members, &config)?;

    let mut servers = JoinSet::new();
    let metrics_dispatcher = dispatcher.clone_for_metrics_port();
    spawn_servers(&mut servers, &config, &metrics_dispatcher, listeners.metrics);
    spawn_servers(&mut servers, &config, &dispatcher, listeners.clients);

    print_ready_message(&config);
    sd_notify::send_ready();
    let ended_server = tokio::select! {
        Some(ended) = servers.join_next() => Some(ended),
        () = config.keep_members_fresh_and_proxy_registered(&members) => None,
        () = shutdown => None,
    };
    sd_notify::send_stopping();

    // No server has ended, so the proxy was told to stop.
    let Some(join_result) = ended_server else {
        return Ok(());
    };
    let serve_error = || Error::failed("cannot serve clients");
    let server_result = join_result.map_err(|cause| serve_error().with_cause(cause))?;
    server_result.map_err(|cause| serve_error().with_cause(cause))
}

fn spawn_servers(
    servers: &mut JoinSet<std::result::Result<(), tonic::transport::Error>>,
    config: &ProxyConfig,
    dispatcher: &ProxyServiceDispatcher,
    listeners: Vec<ConnectionListener>,
) {
    for listener in listeners {
        let server = config.build_grpc_server();
        let incoming =
            listener.start_accepting().map(|connection| connection.map(WriteCoalescingStream::new));
        servers.spawn(server.serve_with_incoming(dispatcher.clone(), incoming));
    }
}

pub fn parse_listen_addresses(
    flag: &str,
    text: &str,
    tls: &MemberTlsConfig,
) -> Result<Vec<MemberUrl>> {
    let urls = parse_tcp_and_unix_urls(text, tls.is_enabled()).ok();
    urls.filter(|urls| !urls.is_empty()).ok_or_else(|| {
        Error::usage(format!("{flag}: `{}` is not an address", escape_and_truncate(text)))
            .with_hint("write HOST:PORT or unix:///PATH, such as 127.0.0.1:23790")
    })
}

impl ProxyConfig {
    /// Returns the member entry that represents this proxy, or `None` without an advertised URL.
    fn build_own_member_list_entry(&self) -> Option<pb::Member> {
        let url = self.advertise.clone()?;
        Some(pb::Member {
            name: self.name.clone(),
            client_ur_ls: vec![url],
            ..pb::Member::default()
        })
    }

    async fn bind_all_listeners(&mut self) -> Result<ProxyListeners> {
        let hosts: Vec<_> = self
            .listen
            .iter()
            .filter(|url| url.socket_path().is_none())
            .map(|url| url.host.clone())
            .collect();
        let tls = tls::load_or_create_from_flags(
            TlsListenerKind::Client,
            &self.tls,
            &self.tls_policy,
            &self.directory,
            &hosts,
        )?;

        let insecure = self.insecure;
        let mut client_listeners =
            bind_listeners("--listen-addr", &mut self.listen, tls.clone(), insecure).await?;
        for listener in &mut client_listeners {
            listener.set_gate_unless_client_cert_required(self.gate.as_ref());
        }
        let metrics_listeners =
            bind_listeners("--metrics-addr", &mut self.listen_metrics, tls, insecure).await?;
        let max_clients = fd_limit::raise_fd_limit_for_clients()?;
        Ok(ProxyListeners {
            clients: with_shared_connection_limit(client_listeners, max_clients),
            metrics: with_shared_connection_limit(metrics_listeners, MAX_METRICS_CONNECTIONS),
        })
    }

    fn build_grpc_server(&self) -> Server {
        let (interval, timeout) = self.keepalive;
        let pings_enabled = !interval.is_zero() && !timeout.is_zero();
        Server::builder()
            .accept_http1(true)
            .max_concurrent_streams(self.max_streams.min(MAX_STREAMS))
            .http2_keepalive_interval(pings_enabled.then_some(interval))
            .http2_keepalive_timeout(pings_enabled.then_some(timeout))
    }

    /// Keeps the member list up to date, and the proxy registered. Never returns.
    async fn keep_members_fresh_and_proxy_registered(&self, members: &UpstreamMemberPool) {
        let registration = async {
            if let (Some(resolver), Some(own_member)) =
                (&self.resolver, self.build_own_member_list_entry())
            {
                resolver.keep_registered(members, &own_member).await;
            }
        };
        tokio::join!(members.run_member_probe_and_refresh_loop(self.sync_interval), registration);
    }
}

#[allow(clippy::print_stderr)]
fn print_ready_message(config: &ProxyConfig) {
    let members: Vec<_> = config.client_config.endpoints.iter().map(ToString::to_string).collect();
    for url in &config.listen {
        eprintln!("the proxy of {} serves clients at {url}", members.join(", "));
    }
}
