//! A server from its start to its end.

mod fallback_endpoints;

use std::fs::Permissions;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpSocket, UnixListener};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::config::{MemberConfig, MemberUrl};
use super::connection_threads::ConnectionThreads;
use super::node::NodeStopReason;
use super::service::{CLUSTER_VERSION, EtcdServices};
use super::tls::{self, ConnectionListener, PeerConnector, ReloadingTls, TlsListenerKind};
use super::{RaftNode, fd_limit, sd_notify};
use netpipe_base::{Error, Result, ResultExt as _, since_epoch};
use netpipe_store::local_member::{custom_data_dir_member_socket_path, host_store_socket_path};

/// How many connections there may be to the port for health and metrics.
pub(super) const MAX_METRICS_CONNECTIONS: usize = 32;

/// How long systemd's boot waits for the member to find a majority.
const STARTUP_QUORUM_TIMEOUT: Duration = Duration::from_millis(300);

/// The kernel lowers it to `net.core.somaxconn` (listen(2)).
const LISTEN_BACKLOG: u32 = 4096;

/// Runs a member until it is told to end.
pub async fn run_member(mut config: MemberConfig) -> Result<()> {
    let client_tls = load_or_create_tls(&config, TlsListenerKind::Client)?;
    let peer_tls = load_or_create_tls(&config, TlsListenerKind::Peer)?;
    let [clients, monitors, peers] =
        bind_all_listeners(&mut config, client_tls, peer_tls.clone()).await?;
    config.fill_in_bound_ports();
    let mut told = install_shutdown_signals()?;
    let starting = async {
        let node = RaftNode::start(&config, PeerConnector::new(peer_tls), peers).await?;
        let of_host = bind_unix_socket_and_sync_members_file(&node)?;
        let mut ready = pin!(node.publish_and_wait_ready());
        let soon = tokio::time::timeout(STARTUP_QUORUM_TIMEOUT, &mut ready).await;
        // etcd's units wait for the majority.
        let is_announced = soon.is_err() && !config.as_etcd;
        if is_announced {
            sd_notify::send_ready();
        }
        let ready = match soon {
            Ok(ready) => ready,
            Err(_) => ready.await,
        };
        Ok::<_, Error>((node.clone(), of_host, ready, is_announced))
    };
    let (node, of_host, ready, is_announced) = tokio::select! {
        started = starting => started?,
        () = &mut told => return Ok(()),
    };
    if let Err(ending) = ready {
        return print_removal_or_fail(&config, &ending);
    }
    let threads = ConnectionThreads::start()?;
    let mut serving = spawn_client_servers(&node, clients, monitors, of_host, &threads);
    print_ready_message(&config, &node);
    if !is_announced {
        sd_notify::send_ready();
    }
    let ended = tokio::select! {
        Some(ended) = serving.join_next() => ShutdownCause::Listener(ended),
        ending = node.wait_until_stopped() => ShutdownCause::Within(ending),
        () = told => ShutdownCause::Told,
    };
    sd_notify::send_stopping();
    node.stop().await;
    match ended {
        ShutdownCause::Told => Ok(()),
        ShutdownCause::Listener(Ok(ended)) => ended,
        ShutdownCause::Listener(Err(cause)) => {
            Err(Error::failed("cannot serve clients").with_cause(cause))
        }
        ShutdownCause::Within(ending) => print_removal_or_fail(&config, &ending),
    }
}

/// Serves clients, who monitors the member, and the netpipe of this host, each at its listeners.
fn spawn_client_servers(
    node: &RaftNode,
    clients: Vec<ConnectionListener>,
    monitors: Vec<ConnectionListener>,
    of_host: Option<ConnectionListener>,
    threads: &ConnectionThreads,
) -> JoinSet<Result<()>> {
    let mut serving = JoinSet::new();
    let services = EtcdServices::new(node.clone());
    for listener in clients {
        serving.spawn(services.clone().serve_clients(listener, threads.runtimes()));
    }
    for listener in monitors {
        serving.spawn(services.clone().serve_metrics(listener));
    }
    if let Some(listener) = of_host {
        serving.spawn(services.serve_clients(listener, vec![Handle::current()]));
    }
    serving
}

/// The socket for the netpipe of this host. A member with its data elsewhere has one only if the
/// state directory is there, and no other such member was first.
fn bind_unix_socket_and_sync_members_file(node: &RaftNode) -> Result<Option<ConnectionListener>> {
    let (path, listener) = match (&node.config().local, &node.config().state_dir) {
        (Some(state_dir), _) => (
            host_store_socket_path(state_dir),
            bind_unix_socket(&host_store_socket_path(state_dir))?,
        ),
        (None, Some(state_dir)) => {
            match bind_unix_socket(&custom_data_dir_member_socket_path(state_dir)) {
                Ok(listener) => (custom_data_dir_member_socket_path(state_dir), listener),
                Err(_) => return Ok(None),
            }
        }
        (None, None) => return Ok(None),
    };
    tokio::spawn(fallback_endpoints::keep_endpoints_file_updated(
        node.clone(),
        path,
    ));
    Ok(Some(listener))
}

/// The result of a member that ends by itself: a removed one has succeeded, so that it is not
/// started again.
fn print_removal_or_fail(config: &MemberConfig, ending: &NodeStopReason) -> Result<()> {
    match ending {
        NodeStopReason::Removed => {
            print_plain_or_etcd_log_line(config, &ending.to_string());
            Ok(())
        }
        NodeStopReason::Failed(_) => Err(Error::failed(format!("the member stopped: {ending}"))),
    }
}

enum ShutdownCause {
    Told,
    Listener(std::result::Result<Result<()>, tokio::task::JoinError>),
    Within(NodeStopReason),
}

/// The TLS of one side, if there is any. A certificate that the member makes for itself is where
/// etcd has it.
fn load_or_create_tls(
    config: &MemberConfig,
    side: TlsListenerKind,
) -> Result<Option<Arc<ReloadingTls>>> {
    let (flags, name, urls) = match side {
        TlsListenerKind::Client => (&config.client_tls, "client", &config.listen_client),
        TlsListenerKind::Peer => (&config.peer_tls, "peer", &config.listen_peer),
    };
    let directory = config.data_dir.join("fixtures").join(name);
    let hosts = urls.iter().filter(|url| url.socket_path().is_none());
    let hosts: Vec<_> = hosts.map(|url| url.host.clone()).collect();
    tls::load_or_create_from_flags(side, flags, &config.tls_terms, &directory, &hosts)
}

/// A socket that root alone can reach, in the place of one at which nobody listens any more.
fn bind_unix_socket(path: &Path) -> Result<ConnectionListener> {
    let bind = || {
        let is_socket = |found: std::fs::Metadata| found.file_type().is_socket();
        let refused =
            UnixStream::connect(path).is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused);
        if std::fs::symlink_metadata(path).is_ok_and(is_socket) && refused {
            std::fs::remove_file(path)?;
        }
        let listener = UnixListener::bind(path)?;
        std::fs::set_permissions(path, Permissions::from_mode(0o600))?;
        std::io::Result::Ok(listener)
    };
    let bound = bind().or_fail_with(|| format!("cannot listen on {}", path.display()));
    bound.map(ConnectionListener::from_unix_socket)
}

/// Binds to all that a member listens on: for clients, for who monitors it, and for members. Each
/// of the first two has so many places, so that neither takes what the member itself needs, and a
/// check of its health gets in where no client does.
async fn bind_all_listeners(
    config: &mut MemberConfig,
    client_tls: Option<Arc<ReloadingTls>>,
    peer_tls: Option<Arc<ReloadingTls>>,
) -> Result<[Vec<ConnectionListener>; 3]> {
    let insecure = config.insecure;
    let urls = &mut config.listen_client;
    let clients = bind_listeners("--listen-client", urls, client_tls.clone(), insecure).await?;
    let urls = &mut config.listen_metrics;
    let monitors = bind_listeners("--listen-metrics", urls, client_tls, insecure).await?;
    let urls = &mut config.listen_peer;
    let peers = bind_listeners("--listen-peer", urls, peer_tls, insecure).await?;
    for listener in clients.iter().chain(&peers) {
        let limited = listener.set_tcp_mss(config.max_segment);
        limited.or_fail_with(|| "cannot apply --max-segment-size".into())?;
    }
    Ok([
        with_shared_connection_limit(clients, fd_limit::raise_fd_limit_for_clients()?),
        with_shared_connection_limit(monitors, MAX_METRICS_CONNECTIONS),
        peers,
    ])
}

/// Has listeners share so many places for connections.
pub(super) fn with_shared_connection_limit(
    listeners: Vec<ConnectionListener>,
    places: usize,
) -> Vec<ConnectionListener> {
    let places = Arc::new(Semaphore::new(places));
    let bounded = listeners.into_iter();
    bounded
        .map(|listener| listener.with_connection_limit(&places))
        .collect()
}

/// Binds to what the URLs name, and notes the ports that the kernel chose.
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
        let failed = || format!("cannot listen on {url}");
        let tcp = bind_tcp_listener(url).await.or_fail_with(failed);
        let tcp =
            tcp.map_err(|error| error.with_hint(format!("set {flag} to another address or port")))?;
        let address = tcp.local_addr().or_fail_with(failed)?;
        let tls =
            tls::require_https_cert_or_loopback(flag, url.tls, address, tls.as_ref(), insecure)?;
        url.port = address.port();
        // Clients resolve this name to either address, and a host may have no IPv6.
        if url.host == LOCALHOST
            && let Ok(second) = TcpListener::bind((Ipv6Addr::LOCALHOST, url.port)).await
        {
            listeners.push(ConnectionListener::new(second, tls.clone()));
        }
        listeners.push(ConnectionListener::new(tcp, tls));
    }
    Ok(listeners)
}

const LOCALHOST: &str = "localhost";

/// Binds to a URL's address. Under systemd the host may get that only later, as from DHCP; by hand,
/// an address that it lacks is more likely a mistake.
async fn bind_tcp_listener(url: &MemberUrl) -> std::io::Result<TcpListener> {
    if url.host == LOCALHOST {
        return TcpListener::bind((Ipv4Addr::LOCALHOST, url.port)).await;
    }
    let bound = TcpListener::bind(url.authority()).await;
    match (bound, url.authority().parse::<SocketAddr>()) {
        (Err(error), Ok(address))
            if error.kind() == ErrorKind::AddrNotAvailable && sd_notify::has_notify_socket() =>
        {
            tracing::warn!("cannot serve {url} until this host has that address");
            let socket = match address {
                SocketAddr::V4(_) => TcpSocket::new_v4()?,
                SocketAddr::V6(_) => TcpSocket::new_v6()?,
            };
            socket.set_reuseaddr(true)?;
            // It counts for IPv6 too (Linux: `ipv6_can_nonlocal_bind`).
            setsockopt(&socket, sockopt::IpFreebind, &true)?;
            socket.bind(address)?;
            socket.listen(LISTEN_BACKLOG)
        }
        (bound, _) => bound,
    }
}

/// Returns when a signal says to end; the next one after that ends the process at once.
pub(super) fn install_shutdown_signals() -> Result<Pin<Box<dyn Future<Output = ()>>>> {
    let signals = || "cannot handle signals".into();
    let mut terminate = signal(SignalKind::terminate()).or_fail_with(signals)?;
    let mut interrupt = signal(SignalKind::interrupt()).or_fail_with(signals)?;
    Ok(Box::pin(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tokio::spawn(async move {
            let status = tokio::select! {
                _ = terminate.recv() => 143,
                _ = interrupt.recv() => 130,
            };
            std::process::exit(status);
        });
    }))
}

/// Says on stderr that clients are served, and where.
fn print_ready_message(config: &MemberConfig, node: &RaftNode) {
    if config.as_etcd {
        // Scripts and tests wait for these lines.
        let id = format!("{:x}", node.id());
        let cluster = format!("{:x}", node.cluster_id());
        let own = [("local-member-id", id.as_str()), ("cluster-id", &cluster)];
        print_etcd_log_line("published local member to cluster through raft", &own);
        print_plain_or_etcd_log_line(config, "ready to serve client requests");
        let version = CLUSTER_VERSION.trim_end_matches(".0");
        print_etcd_log_line(
            "enabled capabilities for version",
            &[("cluster-version", version)],
        );
    }
    for url in &config.listen_client {
        if config.as_etcd {
            let how = if url.tls {
                "serving client traffic securely"
            } else {
                "serving client traffic insecurely; this is strongly discouraged!"
            };
            let more = [("traffic", "grpc+http"), ("address", &url.authority())];
            print_etcd_log_line(how, &more);
        } else {
            let name = &config.name;
            let id = node.id();
            let cluster = node.cluster_id();
            print_plain_or_etcd_log_line(
                config,
                &format!("member {name} ({id:x}) of cluster {cluster:x} serves clients at {url}"),
            );
        }
    }
}

/// Says something on stderr, as the one who called expects it.
#[allow(clippy::print_stderr)]
fn print_plain_or_etcd_log_line(config: &MemberConfig, text: &str) {
    if config.as_etcd {
        print_etcd_log_line(text, &[]);
    } else {
        eprintln!("{text}");
    }
}

/// A line as etcd's log has it (zap's JSON), with the time in UTC.
#[allow(clippy::print_stderr)]
fn print_etcd_log_line(message: &str, more: &[(&str, &str)]) {
    let now = rcgen::date_time_ymd(1970, 1, 1) + since_epoch();
    let date = now.date();
    let hour = now.hour();
    let minute = now.minute();
    let second = now.second();
    let micros = now.microsecond();
    let mut line = format!(
        "{{\"level\":\"info\",\"ts\":\"{date}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z\",\"msg\":{}",
        serde_json::Value::from(message)
    );
    for (name, value) in more {
        line += &format!(",\"{name}\":{}", serde_json::Value::from(*value));
    }
    eprintln!("{line}}}");
}
