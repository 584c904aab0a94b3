//! A proxy for hosts without a member: one address that stands for the whole cluster.
//!
//! - `members`: which members there are, and which of them answer.
//! - `way`: a request goes to one of them, and to another one if nothing was done.
//! - `feeds`: watches of the same keys are one at a member, which goes on at another member where the
//!   last one ended; `watches`: the clients' side of them.
//! - `namespace`: clients see only the keys behind a prefix.
//! - `cluster`, `resolver`: clients take proxies for the members.
//! - `front`: tells the requests apart.

mod cluster;
mod feeds;
mod front;
mod members;
mod namespace;
mod resolver;
mod watches;
mod way;

use std::path::PathBuf;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::transport::Server;

use self::front::Front;
use self::members::Members;
pub use self::resolver::Resolver;
use super::config::{TlsFiles, Url, of_clients};
use super::serve::{MONITORS, listen, told_to_end, within};
use super::service::MAX_STREAMS;
use super::tls::{self, Listener, Side, Terms};
use super::{descriptors, notify};
use netpipe_base::{Error, Result, shown};
use netpipe_store::etcd::{Access, Gathered};
use netpipe_store::proto::etcdserverpb as pb;

#[derive(Debug)]
pub struct Config {
    /// The members, at first: others are found.
    pub access: Access,
    /// How often they are asked for the others.
    pub sync: Duration,
    pub listen: Vec<Url>,
    /// For health and metrics alone.
    pub monitors: Vec<Url>,
    /// The prefix of all keys that clients see.
    pub namespace: String,
    /// The name of this proxy in lists of members.
    pub name: String,
    pub resolver: Option<Resolver>,
    /// What clients are told that ask for the members; none: the members.
    pub advertise: Option<String>,
    pub tls: TlsFiles,
    pub terms: Terms,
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
pub fn addresses(flag: &str, text: &str, tls: &TlsFiles) -> Result<Vec<Url>> {
    let is_encrypted = tls.cert.is_some() || tls.auto.is_some();
    let urls = of_clients(text, is_encrypted).ok();
    urls.filter(|urls| !urls.is_empty()).ok_or_else(|| {
        Error::usage(format!("{flag}: `{}` is no address", shown(text)))
            .hint("write HOST:PORT or unix:///PATH, such as 127.0.0.1:23790")
    })
}

impl Config {
    /// This proxy as a member, if clients are to take it for one.
    fn advertised(&self) -> Option<pb::Member> {
        let url = self.advertise.clone()?;
        Some(pb::Member {
            name: self.name.clone(),
            client_ur_ls: vec![url],
            ..pb::Member::default()
        })
    }

    /// The listeners for clients, and those for health and metrics.
    async fn bind(&mut self) -> Result<[Vec<Listener>; 2]> {
        let hosts = self.listen.iter().filter(|url| url.socket().is_none());
        let hosts: Vec<_> = hosts.map(|url| url.host.clone()).collect();
        let tls = tls::asked_for(
            Side::Client,
            &self.tls,
            &self.terms,
            &self.directory,
            &hosts,
        )?;
        let insecure = self.insecure;
        let clients = listen("--listen-addr", &mut self.listen, tls.clone(), insecure).await?;
        let monitors = listen("--metrics-addr", &mut self.monitors, tls, insecure).await?;
        Ok([
            within(clients, descriptors::for_clients()?),
            within(monitors, MONITORS),
        ])
    }

    fn server(&self) -> Server {
        let (every, patience) = self.keepalive;
        let pings = !every.is_zero() && !patience.is_zero();
        Server::builder()
            .accept_http1(true)
            .max_concurrent_streams(self.max_streams.min(MAX_STREAMS))
            .http2_keepalive_interval(pings.then_some(every))
            .http2_keepalive_timeout(pings.then_some(patience))
    }

    /// The proxy's own work at the members, which has no end.
    async fn tend(&self, members: &Members) {
        let registered = async {
            if let (Some(resolver), Some(own)) = (&self.resolver, self.advertised()) {
                resolver.keep(members, &own).await;
            }
        };
        tokio::join!(members.follow(self.sync), registered);
    }
}

/// Runs a proxy until it is told to end.
pub async fn run(mut config: Config) -> Result<()> {
    let [clients, monitors] = config.bind().await?;
    let told = told_to_end()?;
    let members = Members::new(&config.access)?;
    let front = Front::new(&members, &config)?;
    let mut serving = JoinSet::new();
    for (front, listeners) in [(front.for_monitors(), monitors), (front, clients)] {
        for listener in listeners {
            let (server, front) = (config.server(), front.clone());
            let incoming = listener.incoming().map(|one| one.map(Gathered::new));
            serving.spawn(server.serve_with_incoming(front, incoming));
        }
    }
    tell_ready(&config);
    notify::ready();
    let ended = tokio::select! {
        Some(ended) = serving.join_next() => ended,
        () = config.tend(&members) => Ok(Ok(())),
        () = told => Ok(Ok(())),
    };
    notify::stopping();
    let failed = || Error::failed("cannot serve clients");
    match ended {
        Ok(ended) => ended.map_err(|cause| failed().because(cause)),
        Err(cause) => Err(failed().because(cause)),
    }
}

#[allow(clippy::print_stderr)]
fn tell_ready(config: &Config) {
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
