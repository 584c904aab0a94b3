//! The HTTP server on which the agent answers Docker's calls to its plugin.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::{DockerCleanupTask, DockerDriver, error_response};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::{HostGlobalOptions, ResolvedHostOptions};
use netpipe_sys::{fd_store, fd_store_connection::ConnectionKeptAcrossRestart, watch, watchdog};

/// The start of the names of Docker's connections in systemd's descriptor store.
const FD_STORE_NAME_PREFIX: &str = "call.";

/// Docker lists each port of a range, in about 130 bytes. This is room for all ports of TCP and UDP.
const MAX_BODY_BYTES: usize = 32 << 20;

/// The most connections at once. Others wait in the socket's backlog, where they take no file.
const MAX_CONNECTIONS: usize = 128;

/// Removals mostly wait for one lock, and each that has begun holds a connection to the store.
static REMOVAL_SEMAPHORE: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(8);

/// The time in which the head of a request must have come, and then its body.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

const ERROR_WAIT_INTERVAL: Duration = Duration::from_secs(1);

/// How long running calls may take at shutdown. Without systemd, they are cut off then, and Docker repeats
/// them without their bodies, which fails the start of a container.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(14);

/// Serves Docker's calls until it is dropped.
pub struct DockerPluginServer {
    pub driver: Arc<DockerDriver>,
    /// The agent's own socket. Docker would try for 15 seconds to reach one that nobody serves.
    path: Option<PathBuf>,
    /// Stops the server, and signals that it has stopped.
    end: Option<(oneshot::Sender<()>, Receiver<()>)>,
}

impl Drop for DockerPluginServer {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            let _ = fs::remove_file(path);
        }
        if let Some((end, ended)) = self.end.take()
            && end.send(()).is_ok()
        {
            let _ = ended.recv_timeout(SHUTDOWN_TIMEOUT);
        }
    }
}

/// The socket at which Docker looks for the drivers.
const DEFAULT_SOCKET: &str = "/run/docker/plugins/netpipe.sock";

/// Whether this process is in one of Docker's containers, where Docker would wait for it at its own start. The
/// mark of a container is also on machines that were made from an image, but then the daemon sees it too.
fn is_agent_in_docker_container() -> bool {
    let is_marked = |root: &Path| root.join(".dockerenv").exists();
    let daemon = fs::read_to_string("/run/docker.pid").ok();
    let daemon = daemon.and_then(|pid| pid.trim().parse::<u32>().ok());
    let root = daemon.map(|pid| PathBuf::from(format!("/proc/{pid}/root")));
    is_marked(Path::new("/")) && root.is_some_and(|root| root.exists() && !is_marked(&root))
}

/// Listens at the default socket, if this agent is the host's own and systemd does not keep that socket.
fn listen_on_default_socket(
    settings: &ResolvedHostOptions,
) -> Option<(UnixListener, &'static Path)> {
    let path = Path::new(DEFAULT_SOCKET);
    let is_own = settings.state_dir == HostGlobalOptions::default().state_dir_or_default()
        && !is_agent_in_docker_container();
    let is_of_systemd = path.exists() && Path::new("/run/systemd/system").exists();
    let listener = (is_own && !is_of_systemd).then(|| bind_unix_socket(path))?;
    let listener = listener.inspect_err(|error| tracing::info!(%error, "Docker is not served"));
    Some((listener.ok()?, path))
}

/// Serves Docker beside the agent's other work, if there is a socket for it.
pub fn start_plugin_server_thread(
    options: &HostGlobalOptions,
    settings: &ResolvedHostOptions,
    path: Option<&Path>,
    queue: impl Fn(DockerCleanupTask) + Send + Sync + 'static,
    warn: impl Fn(&str) + Send + Sync + 'static,
) -> Result<DockerPluginServer> {
    let found = match path {
        Some(path) => Some((bind_unix_socket(path)?, Some(path))),
        None => match fd_store::socket_activated_listener() {
            Some(listener) => Some((listener, None)),
            None => {
                listen_on_default_socket(settings).map(|(listener, path)| (listener, Some(path)))
            }
        },
    };
    let driver = Arc::new(DockerDriver {
        settings: settings.clone(),
        alone: ResolvedHostOptions {
            host_name: settings.host_name.clone(),
            ..options
                .with_settings_file_defaults()?
                .to_settings_without_fabric()?
        },
        queue: Box::new(queue),
        warn: Box::new(warn),
        is_serving: found.is_some(),
        sandboxes: netpipe_dns::DockerEndpointFiles::new(&settings.state_dir),
        serve_asker: Default::default(),
        started: Instant::now(),
        api_responds: false.into(),
        daemon: Default::default(),
        data_root: Default::default(),
        lifted: Default::default(),
        new_services: Default::default(),
        deletes_ended: ().into(),
        allocated: Default::default(),
        unclaimed: Default::default(),
        spared: Default::default(),
        pending: Default::default(),
        boot: Default::default(),
    });
    let Some((listener, path)) = found else {
        let path = None;
        let end = None;
        return Ok(DockerPluginServer { driver, path, end });
    };
    let path = path.map(Into::into);
    let cannot = || "cannot serve Docker".to_owned();
    listener.set_nonblocking(true).or_fail_with(cannot)?;
    let runtime = watch::new_current_thread_runtime()?;
    let serving = Arc::clone(&driver);
    let (end, is_over) = oneshot::channel();
    let (tell, ended) = mpsc::channel();
    std::thread::spawn(move || {
        runtime.spawn(watchdog::start_systemd_pings_and_hang_killer());
        serving.recover_at_startup();
        if let Err(error) = runtime.block_on(run_accept_loop(listener, serving, is_over)) {
            tracing::error!(%error, "cannot answer Docker's calls any more");
        }
        let _ = tell.send(());
    });
    let end = Some((end, ended));
    Ok(DockerPluginServer { driver, path, end })
}

/// Tells the calls that wait in systemd's socket why the agent does not start. Unanswered, each would
/// hold Docker's own start for 15 seconds.
pub fn send_startup_error_to_queued_calls(error: &Error) {
    let listener =
        fd_store::socket_activated_listener().filter(|socket| socket.set_nonblocking(true).is_ok());
    let body = error_response(&error.to_string()).to_string();
    let head = "HTTP/1.1 500 Internal Server Error\r\nConnection: close\r\nContent-Length";
    let left = fd_store::list_unclaimed_names(FD_STORE_NAME_PREFIX).into_iter();
    let left =
        left.filter_map(|name| Some(UnixStream::from(fd_store::claim_inherited_fd(&name)?.0)));
    let new = listener.iter().flat_map(UnixListener::incoming);
    for mut call in left.chain(new.map_while(io::Result::ok)) {
        let _ = call.set_read_timeout(Some(ERROR_WAIT_INTERVAL));
        // Go's client takes an answer before its request for a broken connection.
        let _ = call.read(&mut [0; 4096]);
        let _ = write!(call, "{head}: {}\r\n\r\n{body}", body.len());
        let _ = io::copy(&mut call.take(MAX_BODY_BYTES as u64), &mut io::sink());
    }
}

fn bind_unix_socket(path: &Path) -> Result<UnixListener> {
    let cannot = || format!("cannot listen at `{}`", path.display());
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory).or_fail_with(cannot)?;
    }
    if UnixStream::connect(path).is_ok() {
        let busy = format!("another program listens at `{}`", path.display());
        return Err(Error::conflict(busy).with_hint("netpipe agent status"));
    }
    // An agent that was killed leaves its socket behind.
    let _ = fs::remove_file(path);
    let listener = UnixListener::bind(path).or_fail_with(cannot)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).or_fail_with(cannot)?;
    Ok(listener)
}

async fn run_accept_loop(
    listener: UnixListener,
    driver: Arc<DockerDriver>,
    mut is_over: oneshot::Receiver<()>,
) -> std::io::Result<()> {
    let listener = tokio::net::UnixListener::from_std(listener)?;
    let left = ConnectionKeptAcrossRestart::claim_inherited(FD_STORE_NAME_PREFIX)
        .map(|it| serve_connection(Ok(it), Arc::clone(&driver), true));
    let mut connections = JoinSet::from_iter(left);
    let new = |stream| {
        serve_connection(
            ConnectionKeptAcrossRestart::register_in_fd_store(FD_STORE_NAME_PREFIX, stream),
            Arc::clone(&driver),
            false,
        )
    };
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
            _ = &mut is_over => break,
            Some(_) = connections.join_next() => continue,
        };
        match accepted.and_then(|(stream, _)| stream.into_std()) {
            Ok(stream) => drop(connections.spawn(new(stream))),
            // Out of descriptors: trying again at once would spin.
            Err(error) => {
                tracing::warn!(%error, "cannot accept Docker's connection");
                tokio::time::sleep(ERROR_WAIT_INTERVAL).await;
            }
        }
    }
    // The backlog may have connections of which the runtime has not heard yet.
    for stream in listener.into_std()?.incoming().map_while(io::Result::ok) {
        connections.spawn(new(stream));
    }
    while connections.join_next().await.is_some() {}
    Ok(())
}

/// Serves one call. An idle connection would have to be closed at shutdown, perhaps just as Docker
/// writes to it.
async fn serve_connection(
    stream: io::Result<ConnectionKeptAcrossRestart>,
    driver: Arc<DockerDriver>,
    is_repeated: bool,
) {
    let Ok(stream) = stream else { return };
    if let Some(pid) = stream.socket.peer_cred().ok().and_then(|it| it.pid()) {
        driver.daemon.store(pid, Ordering::Relaxed);
    }
    let service =
        service_fn(move |request| handle_http_request(request, Arc::clone(&driver), is_repeated));
    let mut http = http1::Builder::new();
    let connection = http
        .keep_alive(false)
        .timer(TokioTimer::new())
        .header_read_timeout(READ_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        tracing::debug!(%error, "a connection of Docker's");
    }
}

async fn handle_http_request(
    request: Request<Incoming>,
    driver: Arc<DockerDriver>,
    is_repeated: bool,
) -> hyper::Result<Response<Full<Bytes>>> {
    let method = request.uri().path().trim_start_matches('/').to_owned();
    let body = Limited::new(request.into_body(), MAX_BODY_BYTES).collect();
    let (status, answer) = match tokio::time::timeout(READ_TIMEOUT, body).await {
        Ok(Err(error)) if error.is::<LengthLimitError>() => (
            StatusCode::PAYLOAD_TOO_LARGE,
            error_response(
                "netpipe: the request is longer than 32 MiB: the container has too many ports",
            ),
        ),
        Err(_) | Ok(Err(_)) => (
            StatusCode::PAYLOAD_TOO_LARGE,
            error_response("the request cannot be read"),
        ),
        Ok(Ok(body)) => {
            let body = body.to_bytes();
            let is_removal = ["Delete", "Release", "Revoke"].map(|it| method.contains(it));
            let work = move || {
                let begin = Instant::now();
                let answer = driver.handle_request(&method, &body, is_repeated);
                tracing::debug!(method, spent = ?begin.elapsed(), "for Docker");
                answer
            };
            // A task of its own goes on if Docker gives the call up.
            let work = tokio::spawn(async move {
                let _turn = REMOVAL_SEMAPHORE
                    .acquire_many(is_removal.contains(&true).into())
                    .await;
                // The work blocks on locks and on the network.
                tokio::task::spawn_blocking(work).await
            });
            work.await.flatten().unwrap_or_else(|_| {
                (
                    StatusCode::INTERNAL_SERVER_ERROR,
                    error_response("netpipe failed"),
                )
            })
        }
    };
    let mut response = Response::new(Full::new(answer.to_string().into()));
    *response.status_mut() = status;
    Ok(response)
}
