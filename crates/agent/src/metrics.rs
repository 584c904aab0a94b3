//! The HTTP server on which the agent offers metrics to Prometheus at `/metrics`.
//!
//! Metrics are collected afresh for each scrape, except the health check's findings. The port may
//! be reachable by anyone, so both the connections and the concurrent scrapes are limited.

use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::Semaphore;

use netpipe_base::{Result, ResultExt as _, lock_ignoring_poison};
use netpipe_context::{ResolvedHostOptions, StoreAccessMode};
use netpipe_dns::quota::PerClientQuota;
use netpipe_observe::health::{HealthCheckScope, HealthReport};
use netpipe_observe::metrics;
use netpipe_sys::procfile::OpenFileCache;
use netpipe_sys::signal::Interrupt;

/// The maximum number of concurrent scrapes. Further scrapes wait.
const MAX_CONCURRENT_SCRAPES: usize = 2;

const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after a failed `accept`, and before the first health check.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The time and the rendered metrics of the latest health check. The check runs on its own thread,
/// because it can take longer than a Prometheus scrape may.
static CACHED_FINDING_METRICS: Mutex<Option<(Instant, String)>> = Mutex::new(None);
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// Findings older than this are dropped, so that a hung health check does not keep reporting an old
/// result.
const MAX_FINDINGS_AGE: Duration = HEALTH_CHECK_INTERVAL.saturating_mul(6);

/// Starts the metrics server on background threads. With `cadvisor`, it also serves
/// cAdvisor-compatible metrics.
pub fn start_server(
    settings: &ResolvedHostOptions,
    address: SocketAddr,
    cadvisor: bool,
) -> Result<()> {
    let context = || format!("cannot serve metrics at {address}");
    let listener = TcpListener::bind(address).or_fail_with(context)?;
    listener.set_nonblocking(true).or_fail_with(context)?;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(MAX_CONCURRENT_SCRAPES)
        .build()
        .or_fail_with(context)?;

    let (settings, check_settings) = (settings.clone(), settings.clone());
    std::thread::spawn(move || cache_health_metrics_periodically(&check_settings));

    std::thread::spawn(move || {
        if let Err(error) = runtime.block_on(serve_http_connections(listener, settings, cadvisor)) {
            tracing::error!(%error, "the metrics server has stopped");
        }
    });
    Ok(())
}

fn cache_health_metrics_periodically(settings: &ResolvedHostOptions) {
    // Delay the first health check, because the agent's status socket is not up yet.
    std::thread::sleep(RETRY_DELAY);
    loop {
        let findings =
            HealthReport::run_checks_for_persistent_findings(settings, HealthCheckScope::OwnView);
        *lock_ignoring_poison(&CACHED_FINDING_METRICS) =
            Some((Instant::now(), metrics::render_finding_metrics(&findings)));
        std::thread::sleep(HEALTH_CHECK_INTERVAL);
    }
}

fn cached_health_metrics_if_recent() -> String {
    match &*lock_ignoring_poison(&CACHED_FINDING_METRICS) {
        Some((checked_at, text)) if checked_at.elapsed() < MAX_FINDINGS_AGE => text.clone(),
        _ => String::new(),
    }
}

const MAX_CONNECTIONS_PER_CLIENT: usize = 16;
const MAX_CONNECTIONS: usize = 64;

async fn serve_http_connections(
    listener: TcpListener,
    settings: ResolvedHostOptions,
    cadvisor: bool,
) -> std::io::Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let connections = PerClientQuota::new(MAX_CONNECTIONS_PER_CLIENT, MAX_CONNECTIONS);
    let scrape_slots = Arc::new(Semaphore::new(MAX_CONCURRENT_SCRAPES));
    let files = Arc::new(OpenFileCache::new_with_raised_fd_limit());

    loop {
        let Ok((stream, peer)) = listener.accept().await else {
            // Probably out of file descriptors, so pause instead of spinning.
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };

        let quota_slot = connections.acquire(peer.ip()).await;
        let settings = settings.clone();
        let files = Arc::clone(&files);
        let scrape_slots = Arc::clone(&scrape_slots);
        let service = service_fn(move |request| {
            let files = Arc::clone(&files);
            let scrape_slots = Arc::clone(&scrape_slots);
            handle_http_request(request, settings.clone(), files, scrape_slots, cadvisor)
        });

        tokio::spawn(async move {
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_READ_TIMEOUT)
                .serve_connection(TokioIo::new(stream), service);
            if let Some(Err(error)) = quota_slot.run_until_evicted(connection).await {
                tracing::debug!(%error, "a metrics connection has failed");
            }
        });
    }
}

async fn handle_http_request(
    request: Request<Incoming>,
    settings: ResolvedHostOptions,
    files: Arc<OpenFileCache>,
    scrape_slots: Arc<Semaphore>,
    cadvisor: bool,
) -> hyper::Result<Response<Full<Bytes>>> {
    let (status, text) = match (request.method(), request.uri().path()) {
        (&Method::GET, "/metrics") => {
            // Wait for a slot before spawning: a waiting request is cancelled with its connection,
            // but a spawned task is not.
            let permit = scrape_slots.acquire_owned().await;
            let task = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                let ctx = settings.build_context(StoreAccessMode::Read, Interrupt::default())?;
                ctx.records.wait_for_cache_sync();
                let text = metrics::collect_as_prometheus_text(&ctx, &files, cadvisor);
                for warning in ctx.take_warnings() {
                    tracing::warn!(%warning, "cannot collect all metrics");
                }
                text
            });

            let findings = cached_health_metrics_if_recent();
            match task.await {
                Ok(Ok(text)) => (StatusCode::OK, text + &findings),
                Ok(Err(error)) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
                Err(_) => (StatusCode::INTERNAL_SERVER_ERROR, "netpipe failed\n".into()),
            }
        }
        (&Method::GET, _) => (StatusCode::NOT_FOUND, "metrics are at /metrics\n".into()),
        _ => (StatusCode::METHOD_NOT_ALLOWED, "only GET is known\n".into()),
    };

    let mut response = Response::new(Full::new(text.into()));
    *response.status_mut() = status;
    let content_type =
        hyper::header::HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    Ok(response)
}
