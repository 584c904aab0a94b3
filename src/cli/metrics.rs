//! `netpipe metrics`, and the same served by the agent.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::Semaphore;

use super::output::Output;
use super::{Global, Run};
use crate::error::{Context as _, Error, Result};
use crate::observe::metrics;
use crate::ops::Context;
use crate::sys::procfile::Files;
use crate::sys::signal::Interrupt;

/// Print metrics for Prometheus
///
/// They tell about attachments, addresses left in each network, leases, tunnels, traffic, the agent and
/// the store. A timer can write them to a file that node_exporter reads; `netpipe agent --metrics` serves
/// them.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe metrics
  netpipe metrics --output /var/lib/prometheus/node-exporter/netpipe.prom")]
pub struct Metrics {
    /// Write them to this file, which is replaced as a whole
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Add the metrics of cAdvisor under its own names
    #[arg(long)]
    cadvisor: bool,
}

impl Run for Metrics {
    const ONLY_READS: bool = true;

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let text = metrics::write(ctx, &Arc::default(), self.cadvisor)?;
        let Some(path) = self.output else {
            out.raw(text.as_bytes());
            return Ok(());
        };
        // A reader of the directory takes files that end in `.prom`, and so never half of one.
        let mut new = path.clone().into_os_string();
        new.push(".new");
        let written = fs::write(&new, text).and_then(|()| fs::rename(&new, &path));
        written.or_failed(|| format!("cannot write `{}`", path.display()))
    }
}

/// An address with its port; a port alone is one of this host for itself.
fn address(text: &str) -> std::result::Result<SocketAddr, String> {
    let port = text.strip_prefix(':').unwrap_or(text).parse::<u16>();
    let alone = port.map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let known = text.parse().or(alone);
    known.map_err(|_| "give an address and a port, such as 127.0.0.1:9273".into())
}

/// The options by which the agent serves metrics.
#[derive(Debug, Clone, Args)]
pub struct Served {
    /// Serve metrics for Prometheus here, such as 127.0.0.1:9273
    #[arg(long, value_name = "ADDRESS:PORT")]
    #[arg(value_parser = address)]
    metrics: Option<SocketAddr>,
    /// Add the metrics of cAdvisor under its own names
    #[arg(long, requires = "metrics")]
    cadvisor: bool,
    /// Serve them on an address that other hosts reach, to everybody there
    #[arg(long, requires = "metrics")]
    insecure: bool,
}

/// The scrapes at once; others wait.
const AT_ONCE: usize = 2;

/// The time in which a request must have come.
const SOON: Duration = Duration::from_secs(10);

const PAUSE: Duration = Duration::from_secs(1);

impl Served {
    /// Begins to serve, if that was asked for.
    pub fn start(&self, global: &Global) -> Result<()> {
        let Some(address) = self.metrics else {
            return Ok(());
        };
        if !address.ip().is_loopback() && !self.insecure {
            let open = format!("everybody who reaches {address} could read the metrics");
            return Err(Error::usage(open)
                .hint("listen on 127.0.0.1, or add --insecure if a firewall guards the port"));
        }
        let cannot = || format!("cannot serve metrics at {address}");
        let listener = TcpListener::bind(address).or_failed(cannot)?;
        listener.set_nonblocking(true).or_failed(cannot)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(AT_ONCE)
            .build()
            .or_failed(cannot)?;
        let (global, cadvisor) = (global.clone(), self.cadvisor);
        std::thread::spawn(move || {
            if let Err(error) = runtime.block_on(serve(listener, global, cadvisor)) {
                tracing::error!(%error, "metrics are not served any more");
            }
        });
        Ok(())
    }
}

/// The most connections at once.
const CONNECTIONS: usize = 64;

async fn serve(listener: TcpListener, global: Global, cadvisor: bool) -> std::io::Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let free = Arc::new(Semaphore::new(CONNECTIONS));
    let files = Arc::new(Files::keeping());
    loop {
        let Ok(place) = free.clone().acquire_owned().await else {
            return Ok(());
        };
        let Ok((stream, _)) = listener.accept().await else {
            // There are too many descriptors, which takes a while to change.
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let (global, files) = (global.clone(), Arc::clone(&files));
        let service = service_fn(move |request| {
            let files = Arc::clone(&files);
            answer(request, global.clone(), files, cadvisor)
        });
        tokio::spawn(async move {
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(SOON)
                .serve_connection(TokioIo::new(stream), service);
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection of Prometheus");
            }
            drop(place);
        });
    }
}

async fn answer(
    request: Request<Incoming>,
    global: Global,
    files: Arc<Files>,
    cadvisor: bool,
) -> hyper::Result<Response<Full<Bytes>>> {
    let (status, text) = match (request.method(), request.uri().path()) {
        (&Method::GET, "/metrics") => {
            let work = tokio::task::spawn_blocking(move || {
                let ctx = global.context(Interrupt::default())?.reading();
                ctx.await_cache();
                let text = metrics::write(&ctx, &files, cadvisor);
                for warning in ctx.warnings() {
                    tracing::warn!(%warning, "for Prometheus");
                }
                text
            });
            match work.await {
                Ok(Ok(text)) => (StatusCode::OK, text),
                Ok(Err(error)) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
                Err(_) => (StatusCode::INTERNAL_SERVER_ERROR, "netpipe failed\n".into()),
            }
        }
        (&Method::GET, _) => (StatusCode::NOT_FOUND, "metrics are at /metrics\n".into()),
        _ => (StatusCode::METHOD_NOT_ALLOWED, "only GET is known\n".into()),
    };
    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    let kind = hyper::header::HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    Ok(response)
}
