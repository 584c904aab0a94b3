//! A server from its start to its end.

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

use super::config::{Config, Url};
use super::node::Ending;
use super::service::{CLUSTER_VERSION, Services};
use super::threads::Threads;
use super::tls::{self, Connector, Listener, Side, Tls};
use super::{Node, descriptors, host, notify};
use netpipe_base::{Context as _, Error, Result, since_epoch};
use netpipe_store::own_member::{socket, socket_beside};

/// How many connections there may be to the port for health and metrics.
pub(super) const MONITORS: usize = 32;

/// How long systemd's boot waits for the member to find a majority.
const MAJORITY: Duration = Duration::from_millis(300);

/// The kernel lowers it to `net.core.somaxconn` (listen(2)).
const BACKLOG: u32 = 4096;

/// Runs a member until it is told to end.
pub async fn run(mut config: Config) -> Result<()> {
    let client_tls = tls(&config, Side::Client)?;
    let peer_tls = tls(&config, Side::Peer)?;
    let [clients, monitors, peers] = bind(&mut config, client_tls, peer_tls.clone()).await?;
    config.name_ports();
    let mut told = told_to_end()?;
    let starting = async {
        let node = Node::start(&config, Connector::new(peer_tls), peers).await?;
        let of_host = for_host(&node)?;
        let mut ready = pin!(node.wait_ready());
        let soon = tokio::time::timeout(MAJORITY, &mut ready).await;
        // etcd's units wait for the majority.
        let is_announced = soon.is_err() && !config.as_etcd;
        if is_announced {
            notify::ready();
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
        return end(&config, &ending);
    }
    let threads = Threads::start()?;
    let mut serving = serve(&node, clients, monitors, of_host, &threads);
    tell_ready(&config, &node);
    if !is_announced {
        notify::ready();
    }
    let ended = tokio::select! {
        Some(ended) = serving.join_next() => Ended::Listener(ended),
        ending = node.ended() => Ended::Within(ending),
        () = told => Ended::Told,
    };
    notify::stopping();
    node.stop().await;
    match ended {
        Ended::Told => Ok(()),
        Ended::Listener(Ok(ended)) => ended,
        Ended::Listener(Err(cause)) => Err(Error::failed("cannot serve clients").because(cause)),
        Ended::Within(ending) => end(&config, &ending),
    }
}

/// Serves clients, who monitors the member, and the netpipe of this host, each at its listeners.
fn serve(
    node: &Node,
    clients: Vec<Listener>,
    monitors: Vec<Listener>,
    of_host: Option<Listener>,
    threads: &Threads,
) -> JoinSet<Result<()>> {
    let mut serving = JoinSet::new();
    let services = Services::new(node.clone());
    for listener in clients {
        serving.spawn(services.clone().serve(listener, threads.runtimes()));
    }
    for listener in monitors {
        serving.spawn(services.clone().serve_metrics(listener));
    }
    if let Some(listener) = of_host {
        serving.spawn(services.serve(listener, vec![Handle::current()]));
    }
    serving
}

/// The socket for the netpipe of this host. A member with its data elsewhere has one only if the
/// state directory is there, and no other such member was first.
fn for_host(node: &Node) -> Result<Option<Listener>> {
    let (path, listener) = match (&node.config().local, &node.config().state_dir) {
        (Some(state_dir), _) => (socket(state_dir), local(&socket(state_dir))?),
        (None, Some(state_dir)) => match local(&socket_beside(state_dir)) {
            Ok(listener) => (socket_beside(state_dir), listener),
            Err(_) => return Ok(None),
        },
        (None, None) => return Ok(None),
    };
    tokio::spawn(host::note_others(node.clone(), path));
    Ok(Some(listener))
}

/// The result of a member that ends by itself: a removed one has succeeded, so that it is not
/// started again.
fn end(config: &Config, ending: &Ending) -> Result<()> {
    match ending {
        Ending::Removed => {
            tell(config, &ending.to_string());
            Ok(())
        }
        Ending::Failed(_) => Err(Error::failed(format!("the member stopped: {ending}"))),
    }
}

enum Ended {
    Told,
    Listener(std::result::Result<Result<()>, tokio::task::JoinError>),
    Within(Ending),
}

/// The TLS of one side, if there is any. A certificate that the member makes for itself is where
/// etcd has it.
fn tls(config: &Config, side: Side) -> Result<Option<Arc<Tls>>> {
    let (flags, name, urls) = match side {
        Side::Client => (&config.client_tls, "client", &config.listen_client),
        Side::Peer => (&config.peer_tls, "peer", &config.listen_peer),
    };
    let directory = config.data_dir.join("fixtures").join(name);
    let hosts = urls.iter().filter(|url| url.socket().is_none());
    let hosts: Vec<_> = hosts.map(|url| url.host.clone()).collect();
    tls::asked_for(side, flags, &config.tls_terms, &directory, &hosts)
}

/// A socket that root alone can reach, in the place of one at which nobody listens any more.
fn local(path: &Path) -> Result<Listener> {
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
    let bound = bind().or_failed(|| format!("cannot listen on {}", path.display()));
    bound.map(Listener::local)
}

/// Binds to all that a member listens on: for clients, for who monitors it, and for members. Each
/// of the first two has so many places, so that neither takes what the member itself needs, and a
/// check of its health gets in where no client does.
async fn bind(
    config: &mut Config,
    client_tls: Option<Arc<Tls>>,
    peer_tls: Option<Arc<Tls>>,
) -> Result<[Vec<Listener>; 3]> {
    let insecure = config.insecure;
    let urls = &mut config.listen_client;
    let clients = listen("--listen-client", urls, client_tls.clone(), insecure).await?;
    let urls = &mut config.listen_metrics;
    let monitors = listen("--listen-metrics", urls, client_tls, insecure).await?;
    let urls = &mut config.listen_peer;
    let peers = listen("--listen-peer", urls, peer_tls, insecure).await?;
    for listener in clients.iter().chain(&peers) {
        let limited = listener.limit_segments(config.max_segment);
        limited.or_failed(|| "cannot apply --max-segment-size".into())?;
    }
    Ok([
        within(clients, descriptors::for_clients()?),
        within(monitors, MONITORS),
        peers,
    ])
}

/// Has listeners share so many places for connections.
pub(super) fn within(listeners: Vec<Listener>, places: usize) -> Vec<Listener> {
    let places = Arc::new(Semaphore::new(places));
    let bounded = listeners.into_iter();
    bounded.map(|listener| listener.within(&places)).collect()
}

/// Binds to what the URLs name, and notes the ports that the kernel chose.
pub(super) async fn listen(
    flag: &str,
    urls: &mut [Url],
    tls: Option<Arc<Tls>>,
    insecure: bool,
) -> Result<Vec<Listener>> {
    let mut listeners = Vec::new();
    for url in urls {
        if let Some(path) = url.socket() {
            listeners.push(local(path)?);
            continue;
        }
        let failed = || format!("cannot listen on {url}");
        let tcp = bind_url(url).await.or_failed(failed);
        let tcp =
            tcp.map_err(|error| error.hint(format!("set {flag} to another address or port")))?;
        let address = tcp.local_addr().or_failed(failed)?;
        let tls = tls::for_listener(flag, url.tls, address, tls.as_ref(), insecure)?;
        url.port = address.port();
        // Clients resolve this name to either address, and a host may have no IPv6.
        if url.host == LOCALHOST
            && let Ok(second) = TcpListener::bind((Ipv6Addr::LOCALHOST, url.port)).await
        {
            listeners.push(Listener::new(second, tls.clone()));
        }
        listeners.push(Listener::new(tcp, tls));
    }
    Ok(listeners)
}

const LOCALHOST: &str = "localhost";

/// Binds to a URL's address. Under systemd the host may get that only later, as from DHCP; by hand,
/// an address that it lacks is more likely a mistake.
async fn bind_url(url: &Url) -> std::io::Result<TcpListener> {
    if url.host == LOCALHOST {
        return TcpListener::bind((Ipv4Addr::LOCALHOST, url.port)).await;
    }
    let bound = TcpListener::bind(url.authority()).await;
    match (bound, url.authority().parse::<SocketAddr>()) {
        (Err(error), Ok(address))
            if error.kind() == ErrorKind::AddrNotAvailable && notify::is_heard() =>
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
            socket.listen(BACKLOG)
        }
        (bound, _) => bound,
    }
}

/// Returns when a signal says to end; the next one after that ends the process at once.
pub(super) fn told_to_end() -> Result<Pin<Box<dyn Future<Output = ()>>>> {
    let signals = || "cannot handle signals".into();
    let mut terminate = signal(SignalKind::terminate()).or_failed(signals)?;
    let mut interrupt = signal(SignalKind::interrupt()).or_failed(signals)?;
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
fn tell_ready(config: &Config, node: &Node) {
    if config.as_etcd {
        // Scripts and tests wait for these lines.
        let (id, cluster) = (
            format!("{:x}", node.id()),
            format!("{:x}", node.cluster_id()),
        );
        let own = [("local-member-id", id.as_str()), ("cluster-id", &cluster)];
        log("published local member to cluster through raft", &own);
        tell(config, "ready to serve client requests");
        let version = CLUSTER_VERSION.trim_end_matches(".0");
        log(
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
            log(how, &more);
        } else {
            let (name, id, cluster) = (&config.name, node.id(), node.cluster_id());
            tell(
                config,
                &format!("member {name} ({id:x}) of cluster {cluster:x} serves clients at {url}"),
            );
        }
    }
}

/// Says something on stderr, as the one who called expects it.
#[allow(clippy::print_stderr)]
fn tell(config: &Config, text: &str) {
    if config.as_etcd {
        log(text, &[]);
    } else {
        eprintln!("{text}");
    }
}

/// A line as etcd's log has it (zap's JSON), with the time in UTC.
#[allow(clippy::print_stderr)]
fn log(message: &str, more: &[(&str, &str)]) {
    let now = rcgen::date_time_ymd(1970, 1, 1) + since_epoch();
    let (date, hour, minute) = (now.date(), now.hour(), now.minute());
    let (second, micros) = (now.second(), now.microsecond());
    let mut line = format!(
        "{{\"level\":\"info\",\"ts\":\"{date}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z\",\"msg\":{}",
        serde_json::Value::from(message)
    );
    for (name, value) in more {
        line += &format!(",\"{name}\":{}", serde_json::Value::from(*value));
    }
    eprintln!("{line}}}");
}
