//! Docker's calls to netpipe as a plugin, by HTTP on a socket of the agent: JSON in, JSON out.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use hyper_util::server::graceful::GracefulShutdown;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use crate::cli::Global;
use crate::engines::docker::{ipam, network};
use crate::error::{Context as _, Error, Result};
use crate::ops::Context;
use crate::ops::docker::network as networks;
use crate::sys::inherited;
use crate::sys::signal::Interrupt;

/// The most bytes of a request.
const LONGEST: usize = 1 << 20;

const PAUSE: Duration = Duration::from_secs(1);

/// The time that calls have to end when the agent does. Docker repeats one that was cut off without its
/// text, which fails the start of a container.
const LAST: Duration = Duration::from_secs(20);

/// The time in which a connection reads what is there.
const READ: Duration = Duration::from_millis(50);

/// The pause before something is tried again that failed, and how often that is: for a day.
const AGAIN: Duration = Duration::from_secs(10);
const TRIES: u32 = 8640;

/// Docker only logs that a network, a link or an address could not be taken back, and forgets it: nobody asks
/// again.
pub(crate) fn again_later(
    global: &Global,
    work: impl Fn(&mut Context) -> Result<()> + Send + 'static,
) {
    let global = global.clone();
    std::thread::spawn(move || {
        for _ in 0..TRIES {
            std::thread::sleep(AGAIN);
            let ctx = global.context(Interrupt::default());
            if ctx.and_then(|mut ctx| work(&mut ctx)).is_ok() {
                return;
            }
        }
    });
}

/// The service for Docker, until it is dropped.
pub(crate) struct Served {
    /// The agent's own socket. Docker would try for 15 seconds to reach one that nobody serves.
    path: Option<PathBuf>,
    /// Ends the service, and hears that it has ended.
    end: Option<(oneshot::Sender<()>, Receiver<()>)>,
}

impl Drop for Served {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            let _ = fs::remove_file(path);
        }
        if let Some((end, ended)) = self.end.take()
            && end.send(()).is_ok()
        {
            let _ = ended.recv_timeout(LAST);
        }
    }
}

/// Serves Docker beside the agent's other work, if there is a socket for it.
pub(crate) fn start(global: &Global, path: Option<&Path>) -> Result<Served> {
    let listener = match path {
        Some(path) => listen(path)?,
        None => match inherited::listener() {
            Some(listener) => listener,
            None => {
                return Ok(Served {
                    path: None,
                    end: None,
                });
            }
        },
    };
    let cannot = || "cannot serve Docker".to_owned();
    listener.set_nonblocking(true).or_failed(cannot)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .or_failed(cannot)?;
    let global = global.clone();
    let (end, is_over) = oneshot::channel();
    let (tell, ended) = mpsc::channel();
    std::thread::spawn(move || {
        // An agent before this one may have been killed while it made or removed a network.
        let tidy = |ctx: &mut Context| networks::lock(ctx).map(drop);
        let ctx = global.context(Interrupt::default());
        if ctx.and_then(|mut ctx| tidy(&mut ctx)).is_err() {
            again_later(&global, tidy);
        }
        if let Err(error) = runtime.block_on(serve(listener, global, is_over)) {
            tracing::error!(%error, "Docker is not served any more");
        }
        let _ = tell.send(());
    });
    Ok(Served {
        path: path.map(Into::into),
        end: Some((end, ended)),
    })
}

fn listen(path: &Path) -> Result<UnixListener> {
    let cannot = || format!("cannot listen at `{}`", path.display());
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory).or_failed(cannot)?;
    }
    if UnixStream::connect(path).is_ok() {
        let busy = format!("another program listens at `{}`", path.display());
        return Err(Error::conflict(busy).hint("netpipe agent status"));
    }
    // That of an agent that has ended.
    let _ = fs::remove_file(path);
    let listener = UnixListener::bind(path).or_failed(cannot)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).or_failed(cannot)?;
    Ok(listener)
}

async fn serve(
    listener: UnixListener,
    global: Global,
    mut is_over: oneshot::Receiver<()>,
) -> std::io::Result<()> {
    let listener = tokio::net::UnixListener::from_std(listener)?;
    let connections = GracefulShutdown::new();
    loop {
        let accepted = tokio::select! {
            biased;
            accepted = listener.accept() => accepted,
            _ = &mut is_over => break,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            // There are too many descriptors, which takes a while to change.
            Err(error) => {
                tracing::warn!(%error, "Docker has to wait");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let global = global.clone();
        let service = service_fn(move |request| answer(request, global.clone()));
        let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
        let connection = connections.watch(connection);
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a connection of Docker's");
            }
        });
    }
    drop(listener);
    // A call that has come is read, and so it is answered.
    tokio::time::sleep(READ).await;
    connections.shutdown().await;
    Ok(())
}

async fn answer(
    request: Request<Incoming>,
    global: Global,
) -> hyper::Result<Response<Full<Bytes>>> {
    let method = request.uri().path().trim_start_matches('/').to_owned();
    let body = Limited::new(request.into_body(), LONGEST).collect().await;
    let (status, answer) = match body {
        Err(_) => (
            StatusCode::PAYLOAD_TOO_LARGE,
            refused("the request cannot be read"),
        ),
        Ok(body) => {
            let body = body.to_bytes();
            // It waits for locks, and for answers of the network.
            let work = tokio::task::spawn_blocking(move || {
                let begin = Instant::now();
                let answer = handle(&global, &method, &body);
                tracing::debug!(method, spent = ?begin.elapsed(), "for Docker");
                answer
            });
            work.await
                .unwrap_or_else(|_| (StatusCode::INTERNAL_SERVER_ERROR, refused("netpipe failed")))
        }
    };
    let mut response = Response::new(Full::new(answer.to_string().into()));
    *response.status_mut() = status;
    Ok(response)
}

fn refused(why: &str) -> Value {
    json!({ "Err": why, "Error": why })
}

fn handle(global: &Global, method: &str, body: &[u8]) -> (StatusCode, Value) {
    if method == "Plugin.Activate" {
        let all = ["NetworkDriver", "IpamDriver"];
        return (StatusCode::OK, json!({ "Implements": all }));
    }
    let request = match body {
        [] if ["GetCapabilities", "GetDefaultAddressSpaces"]
            .iter()
            .any(|name| method.ends_with(name)) =>
        {
            json!({})
        }
        [] => {
            let why = "Docker repeated a call without its text: try again";
            return (StatusCode::OK, refused(&format!("netpipe: {why}")));
        }
        _ => match serde_json::from_slice(body) {
            Ok(request) => request,
            Err(_) => return (StatusCode::BAD_REQUEST, refused("this is no JSON")),
        },
    };
    let answer = match method.split_once('.') {
        Some(("IpamDriver", name)) => ipam::answer(global, name, request),
        Some(("NetworkDriver", name)) => network::answer(global, name, request),
        _ => Ok(None),
    };
    match answer {
        Ok(Some(answer)) => (StatusCode::OK, answer),
        Ok(None) => (StatusCode::NOT_FOUND, refused("netpipe has no such method")),
        Err(error) => (StatusCode::OK, refused(&text(&error))),
    }
}

fn text(error: &Error) -> String {
    let hints = error.hints().iter().map(|hint| format!("; {hint}"));
    format!("netpipe: {error}{}", hints.collect::<String>())
}
