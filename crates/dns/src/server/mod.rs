//! The process that answers containers' DNS queries. Start at `run_dns_server`.
//!
//! The server is separate from netpipe's daemon, and has its own cache of the records, so that
//! names keep resolving while that daemon or the store is down. For the same reason, a server that
//! restarts hands its sockets to its successor, and queries wait in the kernel meanwhile.
//!
//! It listens wherever containers expect a DNS server: on a bridge's address (`host_listeners`), in
//! a tenant's router (`router_listeners`), and inside Docker's containers (`container_listeners`).

mod answer;
mod cached_names;
mod container_listeners;
mod control_socket;
mod forward;
mod host_listeners;
mod lifecycle;
mod limits;
mod name_cache;
mod query_histories;
mod resolv_conf_sync;
mod resolved_ips_writer;
mod restricted_query;
mod router_listeners;
mod serve;
mod sockets;
mod upstream_query;

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ipnetwork::IpNetwork;
use tokio::net::UnixListener;
use tokio::sync::{Mutex, mpsc, watch};

use crate::name_owners::NameOwnerHistory;
use crate::netns_upstreams::ServersQueriedInsideNetns;
use crate::quota::PerClientQuota;
use crate::reserved_names::NeverForwardedNames;
use crate::{DockerEndpointFiles, JoinedDockerEndpoints};
use cached_names::NameCacheContents;
use container_listeners::ContainerListeners;
use forward::DnsForwarder;
use host_listeners::HostListeners;
use name_cache::NameCache;
use netpipe_base::{Error, Result, ResultExt as _, lock_ignoring_poison};
use netpipe_context::agent::{self, DnsControlRequest};
use netpipe_context::{Context, ResolvedHostOptions, StoreAccessMode};
use netpipe_host::dns::fallback::FallbackDnsBlockSymlinkDir;
use netpipe_spec::{IfName, TenantName};
use netpipe_sys::link_monitor::LinkMonitor;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{fd_store, lock};
use query_histories::DnsQueryHistories;
use resolv_conf_sync::ResolvConfUpdater;
use resolved_ips_writer::ResolvedIpsNftWriter;

/// The delay after a link change before the listeners are updated, because link changes come in
/// bursts.
const LINK_CHANGE_DEBOUNCE: Duration = Duration::from_millis(200);

/// The delay before the listen addresses are read from the store again after a failure.
const LISTEN_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// How long a server that is shutting down keeps answering the queries that it has read. New
/// queries wait in the kernel's socket buffers.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_millis(500);

const MAX_BLOCKING_THREADS: usize = 4;

struct DnsServer {
    settings: ResolvedHostOptions,
    names: NameCache,
    query_quota: PerClientQuota<crate::ClientQuotaKey>,
    connection_quota: PerClientQuota<crate::ClientQuotaKey>,
    hosts: std::sync::Mutex<crate::HostsFileCache>,
    forwarder: DnsForwarder,
    /// The namespace of each tenant's router in which the server listens.
    routers: std::sync::Mutex<BTreeMap<TenantName, ServersQueriedInsideNetns>>,
    /// Blocks and unblocks the DNS servers that a container would fall back to: Docker's embedded
    /// server, and the other servers in its resolv.conf.
    fallbacks: FallbackDnsBlockSymlinkDir,
    /// The names that must not be forwarded to public servers.
    reserved: std::sync::Mutex<NeverForwardedNames>,
    resolv_conf_updater: std::sync::Mutex<ResolvConfUpdater>,
    identity: Vec<u8>,
    /// The channel for the control requests that end the process: stop, restart and retire.
    shutdown_requests: mpsc::Sender<DnsControlRequest>,
    /// Set to true at shutdown. The channel also serves as a wait group: each unanswered query or
    /// connection holds a receiver, and the shutdown waits until all receivers are dropped.
    is_shutting_down: watch::Sender<bool>,
    /// Writes the addresses that allowed names have resolved to into nftables, so that the firewall
    /// lets them through.
    resolved_ips_writer: ResolvedIpsNftWriter,
    /// The names that containers with an outbound access list have looked up.
    histories: DnsQueryHistories,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ShutdownReason {
    /// The server exits, and leaves the containers to another netpipe DNS server.
    Stop,
    /// The server executes the current program again, and keeps its sockets.
    Restart,
    /// The server exits, and returns the containers to their engines' DNS servers.
    Retire,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ListenOutcome {
    Complete,
    NeedsRetry,
}

/// Runs the DNS server until a control request or a signal stops it, or it is no longer needed.
/// `identity` is the response to [`DnsControlRequest::Identity`].
pub fn run_dns_server(
    mut settings: ResolvedHostOptions,
    identity: Vec<u8>,
    interrupt: &Interrupt,
) -> Result<()> {
    let state_dir = settings.state_dir.clone();
    let pid_lock = acquire_server_lock(&state_dir)?;
    let fallbacks = FallbackDnsBlockSymlinkDir::new(&state_dir);
    fallbacks.create_state_dir()?;

    // Tokio's sockets must be created inside the runtime.
    let runtime = build_runtime()?;
    let link_monitor =
        LinkMonitor::subscribe_with_addresses().or_fail_with(cannot_serve_dns_message)?;
    let runtime_guard = runtime.enter();
    let (control_listener, _stored_fd_guard) = open_control_socket(&state_dir)?;

    let endpoints = load_docker_endpoints(&state_dir);
    let (shutdown_sender, mut shutdown_requests) = mpsc::channel(1);
    let (bridge_change_sender, bridge_changes) = mpsc::channel(1);
    let ctx = settings.build_context(StoreAccessMode::Claim, Interrupt::default())?;
    let container_changes = endpoints.subscribe();
    let names = start_name_cache(&mut settings, &ctx, endpoints, bridge_change_sender.clone())?;
    spawn_link_change_forwarder(link_monitor, bridge_change_sender);

    let server = Arc::new(DnsServer::new(settings, names, fallbacks, identity, shutdown_sender));
    let shutdown = server.wait_for_shutdown(&mut shutdown_requests, clone_signal_fd(interrupt));
    drop(runtime_guard);
    let serving =
        server.serve_until_shutdown(shutdown, bridge_changes, container_changes, control_listener);
    // The result is `None` if the thread did not finish normally.
    let result = lifecycle::run_on_thread_with_heartbeats(runtime, serving);
    drop(pid_lock);

    die_if_signal_received(interrupt);
    result.unwrap_or_else(|| Err(Error::failed(cannot_serve_dns_message())))
}

fn cannot_serve_dns_message() -> String {
    "cannot serve DNS".to_owned()
}

fn acquire_server_lock(state_dir: &Path) -> Result<lock::PidFileLock> {
    let pid_lock = lock::try_acquire_pid_lock(state_dir, agent::DNS_LOCK, "")?;
    pid_lock.ok_or_else(|| {
        Error::conflict("another netpipe DNS server is already running on this host")
    })
}

fn build_runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .build()
        .or_fail_with(cannot_serve_dns_message)
}

/// Inherits the control socket from the previous server, or binds it. The returned guard keeps the
/// socket in systemd's file descriptor store.
fn open_control_socket(state_dir: &Path) -> Result<(UnixListener, fd_store::StoredFdGuard)> {
    let bind = || control_socket::bind(&agent::dns_socket_path(state_dir));
    let (socket, stored_fd_guard) =
        fd_store::claim_or_create_fd("socket", bind).or_fail_with(cannot_serve_dns_message)?;
    let listener = UnixListener::from_std(socket.into()).or_fail_with(cannot_serve_dns_message)?;
    Ok((listener, stored_fd_guard))
}

fn load_docker_endpoints(state_dir: &Path) -> JoinedDockerEndpoints {
    let endpoints = JoinedDockerEndpoints::default();
    let files = DockerEndpointFiles::new(state_dir);
    for id in files.list_endpoint_ids() {
        endpoints.update_endpoint(&id, files.read(&id));
    }
    endpoints
}

/// Starts following the store's records. `bridges_changed` is notified when the bridges in use may
/// have changed.
fn start_name_cache(
    settings: &mut ResolvedHostOptions,
    ctx: &Context,
    endpoints: JoinedDockerEndpoints,
    bridges_changed: mpsc::Sender<()>,
) -> Result<NameCache> {
    let boot_id = ctx.boot_id()?.to_owned();
    let excluded_hosts = crate::ExcludedBackendHosts::new(ctx);
    let mut state = NameCacheContents::new(ctx.host.clone(), boot_id, endpoints, excluded_hosts);
    state.owners = NameOwnerHistory::load(settings.state_dir.join("dns-owners"));

    let cache = settings.start_cache()?;
    Ok(NameCache::subscribe_to_records(cache, settings.clone(), state, bridges_changed))
}

fn clone_signal_fd(interrupt: &Interrupt) -> Option<OwnedFd> {
    let socket = interrupt.wakeup_socket()?.try_clone().ok()?;
    Some(socket.into())
}

/// Dies from SIGTERM if a signal was received: systemd restarts a server that died from a signal,
/// unless systemd sent it.
fn die_if_signal_received(interrupt: &Interrupt) {
    // Restoring the handlers reports an error if a signal has arrived.
    let has_received_signal = interrupt.restore_default_handlers().is_err();
    if has_received_signal {
        let _ = nix::sys::signal::raise(nix::sys::signal::SIGTERM);
    }
}

fn spawn_link_change_forwarder(link_monitor: LinkMonitor, bridges_changed: mpsc::Sender<()>) {
    std::thread::spawn(move || {
        let no_interrupt = Interrupt::default();
        while link_monitor.wait_for_change(&no_interrupt, None).is_ok() {
            if bridges_changed.is_closed() {
                break;
            }
            // If the channel is full, the pending notification covers this change too.
            let _ = bridges_changed.try_send(());
        }
    });
}

impl DnsServer {
    fn new(
        settings: ResolvedHostOptions,
        names: NameCache,
        fallbacks: FallbackDnsBlockSymlinkDir,
        identity: Vec<u8>,
        shutdown_requests: mpsc::Sender<DnsControlRequest>,
    ) -> Self {
        let reserved_names_path = settings.state_dir.join("dns-names");
        Self {
            resolved_ips_writer: ResolvedIpsNftWriter::new(settings.clone()),
            histories: DnsQueryHistories::default(),
            settings,
            names,
            query_quota: limits::new_query_quota(),
            connection_quota: limits::new_tcp_connection_quota(),
            hosts: std::sync::Mutex::default(),
            forwarder: DnsForwarder::new(),
            routers: std::sync::Mutex::default(),
            fallbacks,
            reserved: NeverForwardedNames::load(reserved_names_path).into(),
            resolv_conf_updater: std::sync::Mutex::default(),
            identity,
            shutdown_requests,
            is_shutting_down: watch::Sender::new(false),
        }
    }

    async fn serve_until_shutdown(
        self: &Arc<Self>,
        shutdown: impl Future<Output = ShutdownReason>,
        bridge_changes: mpsc::Receiver<()>,
        container_changes: mpsc::UnboundedReceiver<crate::ContainerChangeNotice>,
        control_listener: UnixListener,
    ) -> Result<()> {
        let host_listeners = Mutex::new(HostListeners::default());
        let mut listeners_in_containers = ContainerListeners::default();

        // Start listening only once the names are loaded. Until then, queries wait.
        self.names.wait_for_initial_load().await;
        let first_listen_outcome = self.listen_on_bridges(&host_listeners).await;

        let local_attachments_changed =
            Arc::clone(&self.names.read_lock().local_attachments_changed);
        // Update the redirects without debouncing, because a new container sends queries at once.
        let update_redirects = async {
            loop {
                local_attachments_changed.notified().await;
                host_listeners.lock().await.update_redirect_table(self);
            }
        };

        // Run all tasks side by side. While the first branch shuts the server down, the other
        // branches keep running, so that queries already read are still answered. If one of those
        // other branches ends, the server cannot go on.
        tokio::select! {
            result = async { self.shut_down(shutdown.await, &host_listeners).await } => return result,
            () = self.relisten_on_bridge_changes(&host_listeners, bridge_changes, first_listen_outcome) => {}
            () = update_redirects => {}
            () = container_listeners::maintain_listeners(
                self,
                &mut listeners_in_containers,
                container_changes,
            ) => {}
            () = router_listeners::maintain_listeners(self) => {}
            () = control_socket::serve(self, control_listener) => {}
        }
        Err(Error::failed("the DNS server no longer receives changes"))
    }

    async fn wait_for_shutdown(
        &self,
        requests: &mut mpsc::Receiver<DnsControlRequest>,
        signal_fd: Option<OwnedFd>,
    ) -> ShutdownReason {
        tokio::select! {
            request = requests.recv() => match request {
                Some(DnsControlRequest::Restart) => ShutdownReason::Restart,
                Some(DnsControlRequest::Retire) => ShutdownReason::Retire,
                // The channel cannot be closed, because `self` holds its sender.
                _ => ShutdownReason::Stop,
            },
            () = lifecycle::wait_until_server_unneeded(self) => ShutdownReason::Retire,
            () = lifecycle::wait_until_readable(signal_fd) => ShutdownReason::Stop,
        }
    }

    async fn shut_down(
        &self,
        reason: ShutdownReason,
        listeners: &Mutex<HostListeners>,
    ) -> Result<()> {
        match reason {
            ShutdownReason::Stop => self.drain_queries_and_keep_sockets().await,
            ShutdownReason::Restart => {
                self.drain_queries_and_keep_sockets().await;
                return Err(fd_store::reexec_with_stored_fds());
            }
            ShutdownReason::Retire => self.retire(listeners).await,
        }
        Ok(())
    }

    /// Finishes the queries that have been read, and keeps the sockets open for the next server.
    async fn drain_queries_and_keep_sockets(&self) {
        self.is_shutting_down.send_replace(true);
        let all_queries_answered = self.is_shutting_down.closed();
        let _ = tokio::time::timeout(SHUTDOWN_GRACE_PERIOD, all_queries_answered).await;
        fd_store::disable_fd_removal_on_drop();
    }

    async fn retire(&self, listeners: &Mutex<HostListeners>) {
        // Yielding lets the runtime drop the aborted tasks that own the sockets.
        let mut listeners = listeners.lock().await;
        *listeners = HostListeners::default();
        tokio::task::yield_now().await;

        self.fallbacks.unblock_all();
        let endpoints_dir = agent::per_boot_state_dir_path(&self.settings.state_dir, "endpoints");
        let _ = std::fs::remove_dir_all(endpoints_dir);
    }

    async fn relisten_on_bridge_changes(
        self: &Arc<Self>,
        listeners: &Mutex<HostListeners>,
        mut bridge_changes: mpsc::Receiver<()>,
        mut last_outcome: ListenOutcome,
    ) {
        loop {
            let needs_retry = last_outcome == ListenOutcome::NeedsRetry;
            tokio::select! {
                change = bridge_changes.recv() => if change.is_none() { return },
                () = tokio::time::sleep(LISTEN_RETRY_INTERVAL), if needs_retry => {}
            }

            // One update covers all the changes that arrive during the delay.
            tokio::time::sleep(LINK_CHANGE_DEBOUNCE).await;
            while bridge_changes.try_recv().is_ok() {}
            last_outcome = self.listen_on_bridges(listeners).await;
        }
    }

    async fn listen_on_bridges(
        self: &Arc<Self>,
        listeners: &Mutex<HostListeners>,
    ) -> ListenOutcome {
        let bridge_addresses = match self.read_bridge_addresses().await {
            Ok(bridge_addresses) => bridge_addresses,
            Err(error) => {
                // The agent already reports an unreachable store.
                if error.kind() != netpipe_base::ErrorKind::Unreachable {
                    tracing::warn!(%error, "cannot list the bridges for DNS");
                }
                return ListenOutcome::NeedsRetry;
            }
        };

        let addresses: Vec<_> =
            bridge_addresses.iter().map(|(_bridge, address)| *address).collect();
        self.names.set_listen_addresses(bridge_addresses.clone());
        self.names.reload_local_copy_if_offline().await;
        let mut listeners = listeners.lock().await;
        listeners.set_listen_addresses(self, &addresses).await;

        // Containers' `resolv.conf` files name the listen addresses, so rewrite them in the
        // background if those have changed.
        let has_changed = lock_ignoring_poison(&self.resolv_conf_updater)
            .have_listen_addresses_changed(&bridge_addresses);
        if has_changed {
            let server = Arc::clone(self);
            tokio::task::spawn_blocking(move || server.update_resolv_confs());
        }

        if listeners.needs_retry() { ListenOutcome::NeedsRetry } else { ListenOutcome::Complete }
    }

    async fn read_bridge_addresses(&self) -> Result<Vec<(IfName, IpNetwork)>> {
        // While the cache has no records yet, the store may be unreachable, so the addresses are
        // read without waiting for it. A timeout of zero selects the host's local copy of the
        // records.
        let access_mode = if self.names.cache.has_finished_initial_load() {
            StoreAccessMode::Read
        } else {
            StoreAccessMode::restore_access_mode_with_timeout(Duration::ZERO)
        };
        let settings = self.settings.clone();
        let list_addresses = move || {
            let ctx = settings.build_context(access_mode, Interrupt::default())?;
            crate::list_listen_addresses(&ctx)
        };

        match tokio::task::spawn_blocking(list_addresses).await {
            Ok(result) => result,
            Err(join_error) => Err(Error::failed(join_error.to_string())),
        }
    }

    fn update_resolv_confs(&self) {
        let mut updater = lock_ignoring_poison(&self.resolv_conf_updater);

        // Copy what is needed, so that the lock of the names is not held while files are written.
        let state = self.names.read_lock();
        let mut containers = Vec::new();
        for cookie in state.containers.netns_cookies() {
            containers.push((cookie, state.containers.get_container(cookie)));
        }
        let bridge_addresses = state.without_tenant.servers.clone();
        let endpoints = state.joined.clone();
        drop(state);

        for cookie in updater.update_container_files(&bridge_addresses, &containers) {
            // The container's resolv.conf was rewritten. Notify the listener task, so that it hides
            // the file's name servers other than netpipe's again.
            endpoints.notify_container_changed(cookie);
        }
    }
}
