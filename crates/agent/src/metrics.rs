//! The agent's HTTP server for Prometheus.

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

use netpipe_base::{Context as _, Result, locked};
use netpipe_context::{Purpose, Settings};
use netpipe_dns::quota::Quota;
use netpipe_observe::health::{Extent, Health};
use netpipe_observe::metrics;
use netpipe_sys::procfile::Files;
use netpipe_sys::signal::Interrupt;

/// The scrapes at once; others wait.
const AT_ONCE: usize = 2;

/// The time in which a request must have come.
const SOON: Duration = Duration::from_secs(10);

const PAUSE: Duration = Duration::from_secs(1);

/// The metrics of the latest judgement of health. A judgement can take longer than a scrape may, so it has its own thread.
static FINDINGS: Mutex<Option<(Instant, String)>> = Mutex::new(None);
const JUDGED_EVERY: Duration = Duration::from_secs(20);

/// Begins to serve beside the agent's other work; with `cadvisor`, also cAdvisor's metrics.
pub fn start(settings: &Settings, address: SocketAddr, cadvisor: bool) -> Result<()> {
    let cannot = || format!("cannot serve metrics at {address}");
    let listener = TcpListener::bind(address).or_failed(cannot)?;
    listener.set_nonblocking(true).or_failed(cannot)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(AT_ONCE)
        .build()
        .or_failed(cannot)?;
    let (settings, own) = (settings.clone(), settings.clone());
    std::thread::spawn(move || {
        // The agent does not answer yet.
        std::thread::sleep(PAUSE);
        loop {
            let all = Health::find_lasting(&own, Extent::OwnView);
            *locked(&FINDINGS) = Some((Instant::now(), metrics::write_findings(&all)));
            std::thread::sleep(JUDGED_EVERY);
        }
    });
    std::thread::spawn(move || {
        if let Err(error) = runtime.block_on(serve(listener, settings, cadvisor)) {
            tracing::error!(%error, "cannot serve metrics any more");
        }
    });
    Ok(())
}

/// The most connections of one address, and of all.
const CONNECTIONS: (usize, usize) = (16, 64);

async fn serve(listener: TcpListener, settings: Settings, cadvisor: bool) -> std::io::Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let connections = Quota::new(CONNECTIONS.0, CONNECTIONS.1);
    let turns = Arc::new(Semaphore::new(AT_ONCE));
    let files = Arc::new(Files::keeping());
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            // There are too many descriptors, which takes a while to change.
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let place = connections.take(from.ip()).await;
        let (settings, files, turns) = (settings.clone(), Arc::clone(&files), Arc::clone(&turns));
        let service = service_fn(move |request| {
            let (files, turns) = (Arc::clone(&files), Arc::clone(&turns));
            answer(request, settings.clone(), files, turns, cadvisor)
        });
        tokio::spawn(async move {
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(SOON)
                .serve_connection(TokioIo::new(stream), service);
            if let Some(Err(error)) = place.hold(connection).await {
                tracing::debug!(%error, "a connection of Prometheus");
            }
        });
    }
}

async fn answer(
    request: Request<Incoming>,
    settings: Settings,
    files: Arc<Files>,
    turns: Arc<Semaphore>,
    cadvisor: bool,
) -> hyper::Result<Response<Full<Bytes>>> {
    let (status, text) = match (request.method(), request.uri().path()) {
        (&Method::GET, "/metrics") => {
            // Work that is spawned outlives its connection; a request that waits here does not.
            let turn = turns.acquire_owned().await;
            let work = tokio::task::spawn_blocking(move || {
                let _turn = turn;
                let ctx = settings.context(Purpose::Read, Interrupt::default())?;
                ctx.records.await_cache();
                let text = metrics::write(&ctx, &files, cadvisor);
                for warning in ctx.warnings() {
                    tracing::warn!(%warning, "cannot collect all metrics");
                }
                text
            });
            // A judgement that hangs must not leave an old verdict.
            let latest = locked(&FINDINGS).clone();
            let latest = latest.filter(|it| it.0.elapsed() < 6 * JUDGED_EVERY);
            let findings = latest.map(|it| it.1).unwrap_or_default();
            match work.await {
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
    let kind = hyper::header::HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    Ok(response)
}
