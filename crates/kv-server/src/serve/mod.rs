//! `netpipe kv serve`: runs a member from start to exit.
//!
//! The listeners are bound first, so that a port that is in use is reported before Raft starts.
//! Besides those of the `--listen-*` flags there is the *host socket*, a Unix socket through which
//! netpipe commands on the same host reach the member.

mod fallback_endpoints;

use std::fs::Permissions;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpSocket, UnixListener};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinSet};

use super::config::{MemberConfig, MemberUrl};
use super::connection_threads::ConnectionThreads;
use super::node::NodeStopReason;
use super::service::{CLUSTER_VERSION, EtcdServices};
use super::tls::{
    self, ConnectionGate, ConnectionListener, PeerConnector, ReloadingTls, TlsListenerKind,
};
use super::{RaftNode, fd_limit, sd_notify};
use netpipe_base::{Error, Result, ResultExt as _, since_epoch};
use netpipe_store::local_member::{custom_data_dir_member_socket_path, host_store_socket_path};

pub(super) const MAX_METRICS_CONNECTIONS: usize = 32;

/// How long to wait for a quorum before reporting readiness to systemd anyway, so that booting is
/// not delayed.
const STARTUP_QUORUM_TIMEOUT: Duration = Duration::from_millis(300);

/// The TCP listen backlog of a socket bound to a not yet assigned address. The kernel caps it at
/// `net.core.somaxconn` (listen(2)).
const LISTEN_BACKLOG: u32 = 4096;

/// The exit statuses after a second signal: 128 plus the signal's number, as in a shell.
const SIGTERM_EXIT_STATUS: i32 = 143;
const SIGINT_EXIT_STATUS: i32 = 130;

const LOCALHOST: &str = "localhost";

struct MemberListeners {
    clients: Vec<ConnectionListener>,
    metrics: Vec<ConnectionListener>,
    peers: Vec<ConnectionListener>,
}

/// A member that has finished starting, but does not serve clients yet.
struct StartedMember {
    node: RaftNode,
    host_socket: Option<ConnectionListener>,
    readiness: Readiness,
}

enum ShutdownCause {
    Signal,
    ServerExited(Result<()>),
    ServerCrashed(JoinError),
    NodeStopped(NodeStopReason),
}

/// Runs a member until it receives a shutdown signal, is removed from the cluster, or fails.
///
/// Peers and clients without a certificate must pass `gate`. The metrics show no data, and stay open.
pub async fn run_member(mut config: MemberConfig, gate: Option<ConnectionGate>) -> Result<()> {
    let client_tls = load_or_create_tls(&config, TlsListenerKind::Client)?;
    let peer_tls = load_or_create_tls(&config, TlsListenerKind::Peer)?;
    let mut listeners = bind_all_listeners(&mut config, client_tls, peer_tls.clone()).await?;
    for listener in &mut listeners.peers {
        listener.set_gate_unless_client_cert_required(gate.as_ref());
    }
    // A URL with port 0 now has its real port, which the advertised URLs need too.
    config.fill_in_bound_ports();
    let mut shutdown_signal = install_shutdown_signal_handlers()?;

    // Starting lasts until the cluster has a quorum, which may be long, so a signal can interrupt
    // it.
    let startup = start_member(&config, PeerConnector::new(peer_tls), listeners.peers);
    let StartedMember { node, host_socket, readiness } = tokio::select! {
        started = startup => started?,
        () = &mut shutdown_signal => return Ok(()),
    };
    if let Err(reason) = readiness.result {
        return report_stop_as_exit_result(&config, &reason);
    }

    // While authentication is enabled, the store's users and roles decide instead.
    let gate_node = node.clone();
    let gate = gate.map(|gate| {
        gate.extend_gate_to_admit_all_while(move || gate_node.state_machine().auth().enabled())
    });
    for listener in &mut listeners.clients {
        listener.set_gate_unless_client_cert_required(gate.as_ref());
    }

    let threads = ConnectionThreads::start()?;
    let mut servers =
        spawn_client_servers(&node, listeners.clients, listeners.metrics, host_socket, &threads);
    print_ready_message(&config, &node);
    if !readiness.notified_systemd {
        sd_notify::send_ready();
    }

    let cause = tokio::select! {
                Some(joined) = servers.join_next() => match joined {
                    Ok(result) => ShutdownCause::ServerExited(result),
                    Err(error) => ShutdownCause::ServerCrashed(error),
                },
        reason = node.wait_until_stopped() => ShutdownCause::NodeStopped(reason),
        () = shutdown_signal => ShutdownCause::Signal,
    };

    sd_notify::send_stopping();
    node.stop().await;
    match cause {
        ShutdownCause::Signal => Ok(()),
        ShutdownCause::ServerExited(result) => result,
        ShutdownCause::ServerCrashed(error) => {
            Err(Error::failed("cannot serve clients").with_cause(error))
        }
        ShutdownCause::NodeStopped(reason) => report_stop_as_exit_result(&config, &reason),
    }
}

async fn start_member(
    config: &MemberConfig,
    connector: PeerConnector,
    peer_listeners: Vec<ConnectionListener>,
) -> Result<StartedMember> {
    let node = RaftNode::start(config, connector, peer_listeners).await?;
    let host_socket = listen_on_local_unix_socket(&node)?;
    let readiness = wait_until_ready(&node).await;
    Ok(StartedMember { node, host_socket, readiness })
}

struct Readiness {
    /// `Err` if the member stopped before it became ready.
    result: std::result::Result<(), NodeStopReason>,
    /// Whether readiness was already reported to systemd during the wait.
    notified_systemd: bool,
}

/// Waits until the member is ready. After `STARTUP_QUORUM_TIMEOUT`, reports readiness to systemd
/// early, unless the member stands in for the etcd program.
async fn wait_until_ready(node: &RaftNode) -> Readiness {
    let mut ready = pin!(node.publish_member_urls_and_wait_ready());
    if let Ok(result) = tokio::time::timeout(STARTUP_QUORUM_TIMEOUT, &mut ready).await {
        return Readiness { result, notified_systemd: false };
    }

    // When running as etcd, keep systemd waiting for the quorum, as etcd's units expect.
    let notified_systemd = !node.config().as_etcd;
    if notified_systemd {
        sd_notify::send_ready();
    }
    Readiness { result: ready.await, notified_systemd }
}

fn spawn_client_servers(
    node: &RaftNode,
    client_listeners: Vec<ConnectionListener>,
    metrics_listeners: Vec<ConnectionListener>,
    host_socket: Option<ConnectionListener>,
    threads: &ConnectionThreads,
) -> JoinSet<Result<()>> {
    let mut servers = JoinSet::new();
    let services = EtcdServices::new(node.clone());
    for listener in client_listeners {
        servers.spawn(services.clone().serve_clients(listener, threads.runtimes()));
    }
    for listener in metrics_listeners {
        servers.spawn(services.clone().serve_metrics(listener));
    }
    if let Some(listener) = host_socket {
        // Connections of local netpipe commands run on the current runtime rather than on
        // `threads`.
        servers.spawn(services.serve_clients(listener, vec![Handle::current()]));
    }
    servers
}

/// Opens the Unix socket through which netpipe commands on this host reach the member. Returns
/// `None` if this member has none.
fn listen_on_local_unix_socket(node: &RaftNode) -> Result<Option<ConnectionListener>> {
    let config = node.config();

    // Without `--data-dir`, the member is this host's store, so the socket is required.
    if let Some(state_dir) = &config.local_state_dir {
        return bind_socket_and_spawn_endpoints_writer(node, host_store_socket_path(state_dir))
            .map(Some);
    }

    // When the member stands in for the etcd program, it has no netpipe state directory.
    let Some(state_dir) = &config.state_dir else {
        return Ok(None);
    };

    // With `--data-dir`, the socket is optional: the state directory may be missing, or another
    // member may have the socket.
    Ok(bind_socket_and_spawn_endpoints_writer(node, custom_data_dir_member_socket_path(state_dir))
        .ok())
}

fn bind_socket_and_spawn_endpoints_writer(
    node: &RaftNode,
    path: PathBuf,
) -> Result<ConnectionListener> {
    let listener = bind_unix_socket(&path)?;
    tokio::spawn(fallback_endpoints::keep_endpoints_file_updated(node.clone(), path));
    Ok(listener)
}

/// Returns the exit result of a member that stopped by itself. Removal counts as success, so that
/// systemd does not restart the member.
fn report_stop_as_exit_result(config: &MemberConfig, reason: &NodeStopReason) -> Result<()> {
    match reason {
        NodeStopReason::Removed => {
            print_plain_or_etcd_log_line(config, &reason.to_string());
            Ok(())
        }
        NodeStopReason::Failed(_) => Err(Error::failed(format!("the member stopped: {reason}"))),
    }
}

/// Loads the TLS configuration for client or peer listeners; `None` without TLS. A self-signed
/// certificate is stored under `fixtures/`, as in etcd.
fn load_or_create_tls(
    config: &MemberConfig,
    kind: TlsListenerKind,
) -> Result<Option<Arc<ReloadingTls>>> {
    let (tls_config, subdirectory, urls) = match kind {
        TlsListenerKind::Client => (&config.client_tls, "client", &config.listen_client),
        TlsListenerKind::Peer => (&config.peer_tls, "peer", &config.listen_peer),
    };
    let directory = config.data_dir.join("fixtures").join(subdirectory);
    // A self-signed certificate names the hosts that the member listens on. A Unix socket has no
    // host.
    let hosts: Vec<_> =
        urls.iter().filter(|url| url.socket_path().is_none()).map(|url| url.host.clone()).collect();
    tls::load_or_create_from_flags(kind, tls_config, &config.tls_policy, &directory, &hosts)
}

/// Binds a Unix socket with mode 0600, replacing a stale socket file that no process listens on.
fn bind_unix_socket(path: &Path) -> Result<ConnectionListener> {
    let error_message = || format!("cannot listen on {}", path.display());
    let is_stale =
        UnixStream::connect(path).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
    let is_socket =
        std::fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket());
    // A killed server leaves its socket file behind. A regular file, or a socket that is in use,
    // stays, and binding then fails.
    if is_socket && is_stale {
        std::fs::remove_file(path).or_fail_with(error_message)?;
    }

    let listener = UnixListener::bind(path).or_fail_with(error_message)?;
    std::fs::set_permissions(path, Permissions::from_mode(0o600)).or_fail_with(error_message)?;
    Ok(ConnectionListener::from_unix_socket(listener))
}

/// Binds and returns the client, metrics and peer listeners. Clients and metrics have separate
/// connection limits, so that neither uses up the member's file descriptors, and health checks
/// still work when clients are at their limit.
async fn bind_all_listeners(
    config: &mut MemberConfig,
    client_tls: Option<Arc<ReloadingTls>>,
    peer_tls: Option<Arc<ReloadingTls>>,
) -> Result<MemberListeners> {
    let insecure = config.insecure;
    let client_listeners =
        bind_listeners("--listen-client", &mut config.listen_client, client_tls.clone(), insecure)
            .await?;
    let metrics_listeners =
        bind_listeners("--listen-metrics", &mut config.listen_metrics, client_tls, insecure)
            .await?;
    let peer_listeners =
        bind_listeners("--listen-peer", &mut config.listen_peer, peer_tls, insecure).await?;

    for listener in client_listeners.iter().chain(&peer_listeners) {
        listener
            .set_tcp_mss(config.max_segment)
            .or_fail_with(|| "cannot apply --max-segment-size".into())?;
    }

    let max_clients = fd_limit::raise_fd_limit_for_clients()?;
    Ok(MemberListeners {
        clients: with_shared_connection_limit(client_listeners, max_clients),
        metrics: with_shared_connection_limit(metrics_listeners, MAX_METRICS_CONNECTIONS),
        peers: peer_listeners,
    })
}

pub(super) fn with_shared_connection_limit(
    listeners: Vec<ConnectionListener>,
    max_connections: usize,
) -> Vec<ConnectionListener> {
    let permits = Arc::new(Semaphore::new(max_connections));
    listeners.into_iter().map(|listener| listener.with_connection_limit(&permits)).collect()
}

/// Binds a listener for each URL, and replaces port 0 in the URL with the port that the kernel
/// chose. `flag` names the option in errors, and `insecure` allows non-loopback addresses without
/// TLS.
pub(super) async fn bind_listeners(
    flag: &str,
    urls: &mut [MemberUrl],
    tls: Option<Arc<ReloadingTls>>,
    insecure: bool,
) -> Result<Vec<ConnectionListener>> {
    let mut listeners = Vec::new();
    for url in urls {
        if let Some(path) = url.socket_path() {
            listeners.push(bind_unix_socket(path)?);
            continue;
        }

        let error_message = || format!("cannot listen on {url}");
        let tcp_listener = bind_tcp_listener(url)
            .await
            .or_fail_with(error_message)
            .map_err(|error| error.with_hint(format!("set {flag} to another address or port")))?;
        let address = tcp_listener.local_addr().or_fail_with(error_message)?;
        // `listener_tls` is `None` for a URL without TLS. Such a URL has to be on a loopback
        // address, unless `insecure` is set.
        let listener_tls =
            tls::validate_and_select_listener_tls(flag, url.tls, address, tls.as_ref(), insecure)?;
        url.port = address.port();

        // Clients may resolve `localhost` to `::1`, so bind that too. Failure is fine: the host may
        // have no IPv6.
        if url.host == LOCALHOST
            && let Ok(ipv6_listener) = TcpListener::bind((Ipv6Addr::LOCALHOST, url.port)).await
        {
            listeners.push(ConnectionListener::new(ipv6_listener, listener_tls.clone()));
        }
        listeners.push(ConnectionListener::new(tcp_listener, listener_tls));
    }
    Ok(listeners)
}

/// Binds a TCP listener to a URL's address. Under systemd, binds even if the host does not have the
/// address yet, because DHCP may assign it later. Outside systemd, a missing address is more likely
/// a mistake, so binding fails.
async fn bind_tcp_listener(url: &MemberUrl) -> std::io::Result<TcpListener> {
    // `localhost` stands for `127.0.0.1` here. `bind_listeners` adds a listener on `::1`.
    if url.host == LOCALHOST {
        return TcpListener::bind((Ipv4Addr::LOCALHOST, url.port)).await;
    }

    let result = TcpListener::bind(url.authority()).await;
    let lacks_address =
        result.as_ref().is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable);
    // A notify socket shows that systemd has started the member. The parse succeeds for an IP
    // address with a port, but not for a host name.
    if lacks_address
        && sd_notify::has_notify_socket()
        && let Ok(address) = url.authority().parse()
    {
        tracing::warn!("cannot serve {url} until this host has that address");
        return bind_nonlocal_address(address);
    }
    result
}

fn bind_nonlocal_address(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    // `IP_FREEBIND` also applies to IPv6 sockets (Linux: `ipv6_can_nonlocal_bind`).
    setsockopt(&socket, sockopt::IpFreebind, &true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

/// Returns a future that completes on SIGTERM or SIGINT. A second signal then exits the process
/// immediately.
pub(super) fn install_shutdown_signal_handlers() -> Result<Pin<Box<dyn Future<Output = ()>>>> {
    let error_message = || "cannot handle signals".into();
    let mut terminate = signal(SignalKind::terminate()).or_fail_with(error_message)?;
    let mut interrupt = signal(SignalKind::interrupt()).or_fail_with(error_message)?;
    Ok(Box::pin(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        // The first signal has arrived, and the orderly shutdown begins. This task waits for an
        // impatient second one.
        tokio::spawn(async move {
            let status = tokio::select! {
                _ = terminate.recv() => SIGTERM_EXIT_STATUS,
                _ = interrupt.recv() => SIGINT_EXIT_STATUS,
            };
            std::process::exit(status);
        });
    }))
}

#[allow(clippy::print_stderr)]
fn print_ready_message(config: &MemberConfig, node: &RaftNode) {
    if config.as_etcd {
        print_etcd_ready_lines(config, node);
        return;
    }

    let name = &config.name;
    let id = node.id();
    let cluster = node.cluster_id();
    for url in &config.listen_client {
        eprintln!("member {name} ({id:x}) of cluster {cluster:x} serves clients at {url}");
    }
}

/// Prints the exact log lines that scripts and tests written for etcd wait for.
fn print_etcd_ready_lines(config: &MemberConfig, node: &RaftNode) {
    let id = format!("{:x}", node.id());
    let cluster = format!("{:x}", node.cluster_id());
    let id_fields = [("local-member-id", id.as_str()), ("cluster-id", &cluster)];
    print_etcd_log_line("published local member to cluster through raft", &id_fields);
    print_etcd_log_line("ready to serve client requests", &[]);
    // etcd logs the version without its trailing `.0`.
    let version = CLUSTER_VERSION.trim_end_matches(".0");
    print_etcd_log_line("enabled capabilities for version", &[("cluster-version", version)]);

    for url in &config.listen_client {
        let message = if url.tls {
            "serving client traffic securely"
        } else {
            "serving client traffic insecurely; this is strongly discouraged!"
        };
        let fields = [("traffic", "grpc+http"), ("address", &url.authority())];
        print_etcd_log_line(message, &fields);
    }
}

#[allow(clippy::print_stderr)]
fn print_plain_or_etcd_log_line(config: &MemberConfig, text: &str) {
    if config.as_etcd {
        print_etcd_log_line(text, &[]);
    } else {
        eprintln!("{text}");
    }
}

/// Prints a log line in etcd's format (zap's JSON), with the time in UTC.
#[allow(clippy::print_stderr)]
fn print_etcd_log_line(message: &str, fields: &[(&str, &str)]) {
    // rcgen only provides the calendar type here.
    let unix_epoch = rcgen::date_time_ymd(1970, 1, 1);
    let now = unix_epoch + since_epoch();
    let date = now.date();
    let hour = now.hour();
    let minute = now.minute();
    let second = now.second();
    let micros = now.microsecond();

    // The line is built by hand to keep etcd's order of fields.
    let mut line = format!(
        "{{\"level\":\"info\",\"ts\":\"{date}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z\",\"msg\":{}",
        serde_json::Value::from(message)
    );
    for (name, value) in fields {
        line += &format!(",\"{name}\":{}", serde_json::Value::from(*value));
    }
    eprintln!("{line}}}");
}
