//! The HTTP server on which the agent answers Docker's calls to its plugin.
//!
//! A call that is cut off fails a container's start, so none may be lost, even in an upgrade. At
//! shutdown the agent waits for the running calls. It also keeps each open connection in systemd's
//! file descriptor store, so that a restarted agent can answer the calls that were left unfinished.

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

/// Creates the Docker driver, and starts its server thread if a plugin socket is available.
///
/// The server listens at `socket_path` if given, else on a socket from systemd, else on the default
/// socket. `queue_cleanup` adds a cleanup to the agent's queue.
pub fn start_plugin_server_thread(
    options: &HostGlobalOptions,
    settings: &ResolvedHostOptions,
    socket_path: Option<&Path>,
    queue_cleanup: impl Fn(DockerCleanupTask) + Send + Sync + 'static,
    warn: impl Fn(&str) + Send + Sync + 'static,
) -> Result<DockerPluginServer> {
    let socket = choose_socket(settings, socket_path)?;
    let is_serving = socket.is_some();
    let driver = Arc::new(build_driver(
        options,
        settings,
        is_serving,
        Box::new(queue_cleanup),
        Box::new(warn),
    )?);

    // Without a socket, the agent still needs the driver, to follow Docker's events.
    let Some(socket) = socket else {
        return Ok(DockerPluginServer { driver, socket_path: None, shutdown: None });
    };
    let shutdown = spawn_server_thread(socket.listener, Arc::clone(&driver))?;
    Ok(DockerPluginServer { driver, socket_path: socket.file_to_delete, shutdown: Some(shutdown) })
}

/// The name prefix of Docker's connections in systemd's file descriptor store.
const FD_STORE_NAME_PREFIX: &str = "call.";

/// The request size limit. Docker lists each port of a range in about 130 bytes, so this leaves
/// room for all TCP and UDP ports.
const MAX_BODY_BYTES: usize = 32 << 20;

/// The maximum number of concurrent connections. Further connections wait in the socket's backlog,
/// where they use no file descriptor.
const MAX_CONNECTIONS: usize = 128;

/// Limits how many of Docker's removal calls run at once. These calls mostly wait for the same
/// lock, and each holds a connection to the store while it runs.
static REMOVAL_SEMAPHORE: tokio::sync::Semaphore =
    tokio::sync::Semaphore::const_new(MAX_CONCURRENT_REMOVALS);
const MAX_CONCURRENT_REMOVALS: usize = 8;

/// The timeout for reading a request's headers, and again for reading its body.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

const STARTUP_ERROR_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// How long running calls may take at shutdown. Without systemd, calls that take longer are cut
/// off. Docker then repeats them without their bodies, which fails a container's start.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(14);

/// Serves Docker's calls until it is dropped.
pub struct DockerPluginServer {
    pub driver: Arc<DockerDriver>,
    /// The socket file to delete on drop, if the agent created it. Docker would try for 15 seconds
    /// to reach a socket without a listener.
    socket_path: Option<PathBuf>,
    /// `None` if no server thread runs.
    shutdown: Option<ShutdownChannels>,
}

struct ShutdownChannels {
    stop_tx: oneshot::Sender<()>,
    stopped_rx: Receiver<()>,
}

impl Drop for DockerPluginServer {
    fn drop(&mut self) {
        if let Some(path) = &self.socket_path {
            let _ = fs::remove_file(path);
        }
        // Tell the server thread to stop, and wait for its running calls. Sending fails if it has
        // stopped already.
        if let Some(ShutdownChannels { stop_tx, stopped_rx }) = self.shutdown.take()
            && stop_tx.send(()).is_ok()
        {
            let _ = stopped_rx.recv_timeout(SHUTDOWN_TIMEOUT);
        }
    }
}

const DEFAULT_SOCKET: &str = "/run/docker/plugins/netpipe.sock";

/// Returns whether this process runs in a Docker container. Such an agent must not be Docker's
/// plugin: a starting Docker would wait for a plugin that only it can start.
///
/// The test is that this process sees `/.dockerenv` and the Docker daemon does not. The file alone
/// proves nothing, because a host built from a Docker image has it too.
fn is_agent_in_docker_container() -> bool {
    let has_dockerenv = |root: &Path| root.join(".dockerenv").exists();
    let daemon_pid = fs::read_to_string("/run/docker.pid").ok();
    let daemon_pid = daemon_pid.and_then(|pid| pid.trim().parse::<u32>().ok());
    let daemon_root = daemon_pid.map(|pid| PathBuf::from(format!("/proc/{pid}/root")));

    has_dockerenv(Path::new("/"))
        && daemon_root.is_some_and(|root| root.exists() && !has_dockerenv(&root))
}

/// Listens on the default plugin socket, if this is the host's main agent and systemd does not own
/// that socket. Returns `None` otherwise, or if listening fails.
///
/// The main agent uses the default state directory, and does not run in a Docker container.
fn listen_on_default_socket(settings: &ResolvedHostOptions) -> Option<PluginSocket> {
    let path = Path::new(DEFAULT_SOCKET);
    let is_main_agent = settings.state_dir == HostGlobalOptions::default().state_dir_or_default()
        && !is_agent_in_docker_container();
    // `/run/systemd/system` exists if systemd runs this machine. An existing socket is then taken
    // to be systemd's.
    let is_owned_by_systemd = path.exists() && Path::new("/run/systemd/system").exists();
    if !is_main_agent || is_owned_by_systemd {
        return None;
    }

    let listener = bind_unix_socket(path)
        .inspect_err(|error| tracing::info!(%error, "the Docker plugin is not running"))
        .ok()?;
    Some(PluginSocket { listener, file_to_delete: Some(path.into()) })
}

struct PluginSocket {
    listener: UnixListener,
    /// The socket's file, unless it belongs to systemd.
    file_to_delete: Option<PathBuf>,
}

/// Returns the socket at `socket_path`, else systemd's, else the default one. `None` means that
/// this agent is not Docker's plugin.
fn choose_socket(
    settings: &ResolvedHostOptions,
    socket_path: Option<&Path>,
) -> Result<Option<PluginSocket>> {
    if let Some(path) = socket_path {
        return Ok(Some(PluginSocket {
            listener: bind_unix_socket(path)?,
            file_to_delete: Some(path.into()),
        }));
    }
    if let Some(listener) = fd_store::socket_activated_listener() {
        return Ok(Some(PluginSocket { listener, file_to_delete: None }));
    }
    Ok(listen_on_default_socket(settings))
}

fn build_driver(
    options: &HostGlobalOptions,
    settings: &ResolvedHostOptions,
    is_serving: bool,
    queue_cleanup: Box<dyn Fn(DockerCleanupTask) + Send + Sync>,
    warn: Box<dyn Fn(&str) + Send + Sync>,
) -> Result<DockerDriver> {
    let standalone_settings = ResolvedHostOptions {
        host_name: settings.host_name.clone(),
        ..options.with_settings_file_defaults()?.to_settings_without_fabric()?
    };

    Ok(DockerDriver {
        settings: settings.clone(),
        standalone_settings,
        queue_cleanup,
        warn,
        is_serving,
        sandboxes: netpipe_dns::DockerEndpointFiles::new(&settings.state_dir),
        serve_discovery_client: Default::default(),
        started_at: Instant::now(),
        api_responds: false.into(),
        daemon_pid: Default::default(),
        data_root: Default::default(),
        displaced_routes: Default::default(),
        container_pids: Default::default(),
        new_services: Default::default(),
        ended_endpoints_lock: ().into(),
        recent_allocations: Default::default(),
        unclaimed: Default::default(),
        placeholder_gateways: Default::default(),
        pending: Default::default(),
        boot: Default::default(),
    })
}

fn spawn_server_thread(
    listener: UnixListener,
    driver: Arc<DockerDriver>,
) -> Result<ShutdownChannels> {
    let error_message = || "cannot start the Docker plugin".to_owned();
    listener.set_nonblocking(true).or_fail_with(error_message)?;
    let runtime = watch::new_current_thread_runtime()?;

    let (stop_tx, stop_rx) = oneshot::channel();
    let (stopped_tx, stopped_rx) = mpsc::channel();
    std::thread::spawn(move || {
        runtime.spawn(watchdog::start_systemd_pings_and_hang_killer());
        driver.recover_at_startup();
        if let Err(error) = runtime.block_on(run_accept_loop(listener, driver, stop_rx)) {
            tracing::error!(%error, "the Docker plugin has stopped");
        }
        let _ = stopped_tx.send(());
    });
    Ok(ShutdownChannels { stop_tx, stopped_rx })
}

/// Responds to the calls queued on systemd's socket with the reason why the agent cannot start.
/// Each unanswered call would delay Docker's own start by 15 seconds.
pub fn send_startup_error_to_queued_calls(error: &Error) {
    let listener =
        fd_store::socket_activated_listener().filter(|socket| socket.set_nonblocking(true).is_ok());
    let body = error_response(&error.to_string()).to_string();
    // Answer the connections that the previous agent left open, then those in the backlog.
    for name in fd_store::list_unclaimed_inherited_fd_names(FD_STORE_NAME_PREFIX) {
        if let Some((fd, _)) = fd_store::claim_inherited_fd(&name) {
            respond_with_server_error(UnixStream::from(fd), &body);
        }
    }
    if let Some(listener) = listener {
        for stream in listener.incoming().map_while(io::Result::ok) {
            respond_with_server_error(stream, &body);
        }
    }
}

fn respond_with_server_error(mut stream: UnixStream, body: &str) {
    let _ = stream.set_read_timeout(Some(STARTUP_ERROR_READ_TIMEOUT));
    // Read the request first: Go's HTTP client treats an early response as a broken connection.
    let _ = stream.read(&mut [0; 4096]);

    let head = "HTTP/1.1 500 Internal Server Error\r\nConnection: close\r\nContent-Length";
    let _ = write!(stream, "{head}: {}\r\n\r\n{body}", body.len());
    // Read the rest of the request: closing a socket with unread data resets the connection.
    let _ = io::copy(&mut stream.take(MAX_BODY_BYTES as u64), &mut io::sink());
}

/// Listens at `path`, replacing a stale socket file. Fails if another program listens there.
fn bind_unix_socket(path: &Path) -> Result<UnixListener> {
    let error_message = || format!("cannot listen at `{}`", path.display());
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory).or_fail_with(error_message)?;
    }
    if UnixStream::connect(path).is_ok() {
        let message = format!("another program listens at `{}`", path.display());
        return Err(Error::conflict(message).with_hint("netpipe agent status"));
    }

    // An agent that was killed leaves its socket behind.
    let _ = fs::remove_file(path);
    let listener = UnixListener::bind(path).or_fail_with(error_message)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).or_fail_with(error_message)?;
    Ok(listener)
}

/// Serves the connections inherited from the previous agent, and new connections until `stop_rx`
/// fires. Then finishes the remaining calls.
async fn run_accept_loop(
    listener: UnixListener,
    driver: Arc<DockerDriver>,
    mut stop_rx: oneshot::Receiver<()>,
) -> std::io::Result<()> {
    let listener = tokio::net::UnixListener::from_std(listener)?;
    let serve_inherited = |connection| {
        let is_repeated = true;
        serve_connection(Ok(connection), Arc::clone(&driver), is_repeated)
    };
    let serve_new = |stream| {
        let connection =
            ConnectionKeptAcrossRestart::register_in_fd_store(FD_STORE_NAME_PREFIX, stream);
        let is_repeated = false;
        serve_connection(connection, Arc::clone(&driver), is_repeated)
    };
    let inherited = ConnectionKeptAcrossRestart::claim_inherited_connections(FD_STORE_NAME_PREFIX);
    let mut connections = JoinSet::from_iter(inherited.map(serve_inherited));

    loop {
        let accepted = tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
            _ = &mut stop_rx => break,
            Some(_) = connections.join_next() => continue,
        };
        match accepted.and_then(|(stream, _)| stream.into_std()) {
            Ok(stream) => drop(connections.spawn(serve_new(stream))),
            // Probably out of file descriptors, so pause: retrying at once would spin.
            Err(error) => {
                tracing::warn!(%error, "cannot accept Docker's connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }

    // Drain the backlog, which may hold connections that the runtime has not seen yet.
    for stream in listener.into_std()?.incoming().map_while(io::Result::ok) {
        connections.spawn(serve_new(stream));
    }
    while connections.join_next().await.is_some() {}
    Ok(())
}

/// Serves one call, without keep-alive. An idle connection would have to be closed at shutdown,
/// possibly just as Docker writes to it.
///
/// `is_repeated` is true for a connection inherited from the previous agent, which may have handled
/// part of the call.
async fn serve_connection(
    stream: io::Result<ConnectionKeptAcrossRestart>,
    driver: Arc<DockerDriver>,
    is_repeated: bool,
) {
    let Ok(stream) = stream else { return };
    // The driver needs the Docker daemon's PID, for example to see the namespaces that the daemon
    // has mounted.
    if let Some(pid) = stream.socket.peer_cred().ok().and_then(|credentials| credentials.pid()) {
        driver.daemon_pid.store(pid, Ordering::Relaxed);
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
        tracing::debug!(%error, "a connection from Docker has failed");
    }
}

async fn handle_http_request(
    request: Request<Incoming>,
    driver: Arc<DockerDriver>,
    is_repeated: bool,
) -> hyper::Result<Response<Full<Bytes>>> {
    let method = request.uri().path().trim_start_matches('/').to_owned();
    let read_body = Limited::new(request.into_body(), MAX_BODY_BYTES).collect();

    let (status, json) = match tokio::time::timeout(READ_TIMEOUT, read_body).await {
        Ok(Err(error)) if error.is::<LengthLimitError>() => (
            StatusCode::PAYLOAD_TOO_LARGE,
            error_response(
                "netpipe: the request is longer than 32 MiB: the container has too many ports",
            ),
        ),
        Err(_) | Ok(Err(_)) => {
            (StatusCode::PAYLOAD_TOO_LARGE, error_response("the request cannot be read"))
        }
        Ok(Ok(body)) => run_handler(driver, method, body.to_bytes(), is_repeated).await,
    };

    let mut response = Response::new(Full::new(json.to_string().into()));
    *response.status_mut() = status;
    Ok(response)
}

async fn run_handler(
    driver: Arc<DockerDriver>,
    method: String,
    body: Bytes,
    is_repeated: bool,
) -> (StatusCode, serde_json::Value) {
    let is_removal =
        ["Delete", "Leave", "Release", "Revoke"].into_iter().any(|verb| method.contains(verb));
    // Acquiring zero permits never waits, so only removals are limited.
    let permits = if is_removal { 1 } else { 0 };
    let work = move || {
        let started = Instant::now();
        let status_and_response = driver.handle_request(&method, &body, is_repeated);
        tracing::debug!(method, spent = ?started.elapsed(), "for Docker");
        status_and_response
    };

    // Spawn a task, so that the work continues if Docker abandons the call.
    let task = tokio::spawn(async move {
        let _permit = REMOVAL_SEMAPHORE.acquire_many(permits).await;
        // Use a blocking thread, because the handlers wait for locks and for the network.
        tokio::task::spawn_blocking(work).await
    });
    match task.await.flatten() {
        Ok(reply) => reply,
        // The handler has panicked, or its task was cancelled.
        Err(_) => (StatusCode::INTERNAL_SERVER_ERROR, error_response("netpipe failed")),
    }
}
