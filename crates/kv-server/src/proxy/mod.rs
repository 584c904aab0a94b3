//! A proxy for hosts without a member: one address that stands for the whole cluster.
//!
//! - `members`: which members there are, and which of them answer.
//! - `forwarder`: a request goes to one of them, and to another one if nothing was done.
//! - `upstream_watches`: watches of the same keys are one at a member, which goes on at another member where the
//!   last one ended; `watches`: the clients' side of them.
//! - `namespace`: clients see only the keys behind a prefix.
//! - `cluster`, `registration`: clients take proxies for the members.
//! - `request_router`: tells the requests apart.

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
    MAX_METRICS_CONNECTIONS, bind_listeners, install_shutdown_signals, with_shared_connection_limit,
};
use super::service::MAX_STREAMS;
use super::tls::{self, ConnectionListener, TlsListenerKind, TlsVersionsAndCiphers};
use super::{fd_limit, sd_notify};
use netpipe_base::{Error, Result, escape_and_truncate};
use netpipe_store::etcd::{KvClientConfig, WriteCoalescingStream};
use netpipe_store::proto::etcdserverpb as pb;

#[derive(Debug)]
pub struct ProxyConfig {
    /// The members, at first: others are found.
    pub access: KvClientConfig,
    /// How often they are asked for the others.
    pub sync: Duration,
    pub listen: Vec<MemberUrl>,
    /// For health and metrics alone.
    pub monitors: Vec<MemberUrl>,
    /// The prefix of all keys that clients see.
    pub namespace: String,
    /// The name of this proxy in lists of members.
    pub name: String,
    pub resolver: Option<ProxyRegistrar>,
    /// What clients are told that ask for the members; none: the members.
    pub advertise: Option<String>,
    pub tls: MemberTlsConfig,
    pub terms: TlsVersionsAndCiphers,
    /// Where a certificate is kept that the proxy makes for itself.
    pub directory: PathBuf,
    /// Listen beyond this host without TLS.
    pub insecure: bool,
    /// The most bytes of a request.
    pub most: usize,
    pub max_streams: u32,
    /// How often a silent client is pinged, and how long its answer may take; zero is never.
    pub keepalive: (Duration, Duration),
}

/// The addresses of a flag, separated by commas.
pub fn parse_listen_addresses(
    flag: &str,
    text: &str,
    tls: &MemberTlsConfig,
) -> Result<Vec<MemberUrl>> {
    let is_encrypted = tls.cert.is_some() || tls.auto.is_some();
    let urls = parse_tcp_and_unix_urls(text, is_encrypted).ok();
    urls.filter(|urls| !urls.is_empty()).ok_or_else(|| {
        Error::usage(format!(
            "{flag}: `{}` is no address",
            escape_and_truncate(text)
        ))
        .with_hint("write HOST:PORT or unix:///PATH, such as 127.0.0.1:23790")
    })
}

impl ProxyConfig {
    /// This proxy as a member, if clients are to take it for one.
    fn advertised_member(&self) -> Option<pb::Member> {
        let url = self.advertise.clone()?;
        Some(pb::Member {
            name: self.name.clone(),
            client_ur_ls: vec![url],
            ..pb::Member::default()
        })
    }

    /// The listeners for clients, and those for health and metrics.
    async fn bind_listeners(&mut self) -> Result<[Vec<ConnectionListener>; 2]> {
        let hosts = self.listen.iter().filter(|url| url.socket_path().is_none());
        let hosts: Vec<_> = hosts.map(|url| url.host.clone()).collect();
        let tls = tls::load_or_create_from_flags(
            TlsListenerKind::Client,
            &self.tls,
            &self.terms,
            &self.directory,
            &hosts,
        )?;
        let insecure = self.insecure;
        let clients =
            bind_listeners("--listen-addr", &mut self.listen, tls.clone(), insecure).await?;
        let monitors = bind_listeners("--metrics-addr", &mut self.monitors, tls, insecure).await?;
        Ok([
            with_shared_connection_limit(clients, fd_limit::raise_fd_limit_for_clients()?),
            with_shared_connection_limit(monitors, MAX_METRICS_CONNECTIONS),
        ])
    }

    fn build_grpc_server(&self) -> Server {
        let (every, patience) = self.keepalive;
        let pings = !every.is_zero() && !patience.is_zero();
        Server::builder()
            .accept_http1(true)
            .max_concurrent_streams(self.max_streams.min(MAX_STREAMS))
            .http2_keepalive_interval(pings.then_some(every))
            .http2_keepalive_timeout(pings.then_some(patience))
    }

    /// The proxy's own work at the members, which has no end.
    async fn run_member_sync_and_register(&self, members: &UpstreamMemberPool) {
        let registered = async {
            if let (Some(resolver), Some(own)) = (&self.resolver, self.advertised_member()) {
                resolver.keep_registered(members, &own).await;
            }
        };
        tokio::join!(members.run_member_sync(self.sync), registered);
    }
}

/// Runs a proxy until it is told to end.
pub async fn run_proxy(mut config: ProxyConfig) -> Result<()> {
    let [clients, monitors] = config.bind_listeners().await?;
    let told = install_shutdown_signals()?;
    let members = UpstreamMemberPool::new(&config.access)?;
    let front = ProxyServiceDispatcher::new(&members, &config)?;
    let mut serving = JoinSet::new();
    for (front, listeners) in [(front.clone_for_metrics_port(), monitors), (front, clients)] {
        for listener in listeners {
            let server = config.build_grpc_server();
            let front = front.clone();
            let incoming = listener
                .start_accepting()
                .map(|one| one.map(WriteCoalescingStream::new));
            serving.spawn(server.serve_with_incoming(front, incoming));
        }
    }
    print_ready_message(&config);
    sd_notify::send_ready();
    let ended = tokio::select! {
        Some(ended) = serving.join_next() => ended,
        () = config.run_member_sync_and_register(&members) => Ok(Ok(())),
        () = told => Ok(Ok(())),
    };
    sd_notify::send_stopping();
    let failed = || Error::failed("cannot serve clients");
    match ended {
        Ok(ended) => ended.map_err(|cause| failed().with_cause(cause)),
        Err(cause) => Err(failed().with_cause(cause)),
    }
}

#[allow(clippy::print_stderr)]
fn print_ready_message(config: &ProxyConfig) {
    let members: Vec<_> = config
        .access
        .endpoints
        .iter()
        .map(ToString::to_string)
        .collect();
    for url in &config.listen {
        eprintln!(
            "the proxy of {} serves clients at {url}",
            members.join(", ")
        );
    }
}
