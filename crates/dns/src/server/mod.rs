//! The DNS server. It listens on the addresses of the bridges that containers are attached to, in
//! tenants' routers, and inside Docker's containers.

mod answer;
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
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UnixListener;
use tokio::sync::{Mutex, mpsc, watch};

use crate::name_owners::NameOwnerHistory;
use crate::netns_upstreams::ServersQueriedInsideNetns;
use crate::quota::PerClientQuota;
use crate::reserved_names::NeverForwardedNames;
use crate::{DockerEndpointFiles, JoinedDockerEndpoints};
use container_listeners::ContainerListeners;
use forward::DnsForwarder;
use host_listeners::HostListeners;
use name_cache::{CachedNamesAndAttachments, NameCache};
use netpipe_base::{Error, Result, ResultExt as _, lock_ignoring_poison};
use netpipe_context::agent::{self, DnsControlRequest};
use netpipe_context::{ResolvedHostOptions, StoreAccessMode};
use netpipe_exec::dns::docker;
use netpipe_host::dns::fallback::FallbackDnsBlockSymlinkDir;
use netpipe_spec::TenantName;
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

struct DnsServer {
    settings: ResolvedHostOptions,
    names: NameCache,
    query_quota: PerClientQuota<crate::ClientQuotaKey>,
    connection_quota: PerClientQuota<crate::ClientQuotaKey>,
    /// The host's /etc/hosts.
    hosts: std::sync::Mutex<crate::HostsFileCache>,
    forwarder: DnsForwarder,
    /// The namespace of each tenant's router in which the server listens.
    routers: std::sync::Mutex<BTreeMap<TenantName, ServersQueriedInsideNetns>>,
    fallbacks: FallbackDnsBlockSymlinkDir,
    /// The names that must not be forwarded to public servers.
    reserved: std::sync::Mutex<NeverForwardedNames>,
    resolv_conf_updater: std::sync::Mutex<ResolvConfUpdater>,
    /// The response to the `Identity` control request.
    identity: Vec<u8>,
    /// The channel for the control requests that end the process: stop, restart and retire.
    shutdown_requests: mpsc::Sender<DnsControlRequest>,
    /// Set to true at shutdown. Each unanswered query or connection holds a receiver, so the server
    /// can wait for them.
    is_shutting_down: watch::Sender<bool>,
    resolved_ips_writer: ResolvedIpsNftWriter,
    histories: DnsQueryHistories,
}

/// Runs the DNS server until a control request or a signal stops it. `identity` is the response to
/// [`DnsControlRequest::Identity`].
pub fn run_dns_server(
    mut settings: ResolvedHostOptions,
    identity: Vec<u8>,
    interrupt: &Interrupt,
) -> Result<()> {
    let error_context = || "cannot serve DNS".to_owned();
    let state_dir = settings.state_dir.clone();
    let pid_lock =
        lock::try_acquire_pid_lock(&state_dir, agent::DNS_LOCK, "")?.ok_or_else(|| {
            Error::conflict("another netpipe DNS server is already running on this host")
        })?;
    let fallbacks = FallbackDnsBlockSymlinkDir::new(&state_dir);
    fallbacks.create_state_dir()?;

    // Open the sockets. Tokio's sockets must be created inside the runtime.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(4)
        .build()
        .or_fail_with(error_context)?;
    let events = LinkMonitor::subscribe_with_addresses().or_fail_with(error_context)?;
    let entered = runtime.enter();
    let bind = || control_socket::bind(&agent::dns_socket_path(&state_dir));
    let (requests, _kept) =
        fd_store::claim_or_create_fd("socket", bind).or_fail_with(error_context)?;
    let requests = UnixListener::from_std(requests.into()).or_fail_with(error_context)?;

    let joined = JoinedDockerEndpoints::default();
    let endpoint_files = DockerEndpointFiles::new(&state_dir);
    for id in endpoint_files.list_endpoint_ids() {
        joined.update_endpoint(&id, endpoint_files.read(&id));
    }

    // Load the names, and keep them up to date with the store and the host's links.
    let (shutdown_sender, mut shutdown_receiver) = mpsc::channel(1);
    let (change_sender, changes) = mpsc::channel(1);
    let ctx = settings.build_context(StoreAccessMode::Claim, Interrupt::default())?;
    let notices = joined.subscribe();
    let boot = ctx.boot_id()?.to_owned();
    let excluded_hosts = crate::ExcludedBackendHosts::new(&ctx);
    let mut state = CachedNamesAndAttachments::new(ctx.host, boot, joined, excluded_hosts);
    state.owners = NameOwnerHistory::load(state_dir.join("dns-owners"));
    let cache = settings.start_cache()?;
    let names =
        NameCache::subscribe_to_records(cache, settings.clone(), state, change_sender.clone());

    spawn_link_change_forwarder(events, change_sender);

    // Build the server, and run it until it is asked to stop or is no longer needed.
    let server = Arc::new(DnsServer {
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
        reserved: NeverForwardedNames::load(state_dir.join("dns-names")).into(),
        resolv_conf_updater: std::sync::Mutex::default(),
        identity,
        shutdown_requests: shutdown_sender,
        is_shutting_down: watch::Sender::new(false),
    });

    let signal = interrupt
        .wakeup_socket()
        .and_then(|socket| socket.try_clone().ok());
    let shutdown_request = async {
        tokio::select! {
            request = shutdown_receiver.recv() => request,
            () = lifecycle::wait_until_server_unneeded(&server) => Some(DnsControlRequest::Retire),
            () = lifecycle::wait_until_readable(signal.map(Into::into)) => None,
        }
    };

    drop(entered);
    let result = lifecycle::run_on_thread_with_heartbeats(
        runtime,
        server.serve_until_shutdown(shutdown_request, changes, notices, requests),
    );
    drop(pid_lock);

    // If a signal was received, die from SIGTERM: systemd restarts a server that died from a
    // signal, unless systemd sent it.
    if interrupt.restore_default_handlers().is_err() {
        let _ = nix::sys::signal::raise(nix::sys::signal::SIGTERM);
    }
    result.unwrap_or_else(|| Err(Error::failed(error_context())))
}

/// Starts a thread that sends a notification whenever the host's links or addresses change.
fn spawn_link_change_forwarder(events: LinkMonitor, change_sender: mpsc::Sender<()>) {
    std::thread::spawn(move || {
        let no_interrupt = Interrupt::default();
        while events.wait_for_change(&no_interrupt, None).is_ok() {
            if change_sender.is_closed() {
                break;
            }
            // If the channel is full, the pending notification covers this change too.
            let _ = change_sender.try_send(());
        }
    });
}

impl DnsServer {
    async fn serve_until_shutdown(
        self: &Arc<Self>,
        shutdown_request: impl Future<Output = Option<DnsControlRequest>>,
        changes: mpsc::Receiver<()>,
        notices: mpsc::UnboundedReceiver<crate::ContainerChangeNotice>,
        requests: UnixListener,
    ) -> Result<()> {
        let listeners = Mutex::new(HostListeners::default());
        let mut container_listeners = ContainerListeners::default();

        // Start listening only once the names are loaded. Until then, queries wait.
        self.names.wait_for_initial_load().await;
        let needs_retry = self.listen_on_bridges(&listeners).await;

        let local_attachments_changed =
            Arc::clone(&self.names.read_lock().local_attachments_changed);
        // Update the redirects without debouncing, because a new container sends queries at once.
        let update_redirects = async {
            loop {
                local_attachments_changed.notified().await;
                listeners.lock().await.update_redirect_table(self);
            }
        };

        tokio::select! {
            ended = async { self.shut_down(shutdown_request.await, &listeners).await } => return ended,
            () = self.relisten_on_bridge_changes(&listeners, changes, needs_retry) => {}
            () = update_redirects => {}
            () = container_listeners::maintain_listeners(self, &mut container_listeners, notices) => {}
            () = router_listeners::maintain_listeners(self) => {}
            () = control_socket::serve(self, requests) => {}
        }
        Err(Error::failed("the DNS server no longer receives changes"))
    }

    /// Shuts the server down as `request` says. `None` means that a signal was received.
    async fn shut_down(
        &self,
        request: Option<DnsControlRequest>,
        listeners: &Mutex<HostListeners>,
    ) -> Result<()> {
        match request {
            Some(DnsControlRequest::Retire) => {
                // Release the host's nftables table and ports first: an older agent tries only once
                // to take them over.
                let mut listeners = listeners.lock().await;
                *listeners = HostListeners::default();
                tokio::task::yield_now().await;
                self.fallbacks.unblock_all();
                let _ = std::fs::remove_dir_all(agent::per_boot_state_dir_path(
                    &self.settings.state_dir,
                    "endpoints",
                ));
                return Ok(());
            }
            Some(_) => {}
            // After a signal, restore Docker's NAT rules in the containers. The next DNS server may
            // be from an older release that needs them.
            None => {
                for cookie in self.fallbacks.tracked_netns_cookies() {
                    self.fallbacks.run_in_netns(cookie, || {
                        docker::make_embedded_dns_fail_fast()
                            .and_then(|()| docker::restore_docker_nat_rules())
                    });
                    tokio::task::yield_now().await;
                }
            }
        }

        self.is_shutting_down.send_replace(true);
        let _ = tokio::time::timeout(SHUTDOWN_GRACE_PERIOD, self.is_shutting_down.closed()).await;
        fd_store::disable_fd_removal_on_drop();
        match request {
            Some(DnsControlRequest::Restart) => Err(fd_store::reexec_with_stored_fds()),
            _ => Ok(()),
        }
    }

    /// Updates the listeners on the bridges' addresses. Returns whether something has failed that
    /// should be retried.
    async fn listen_on_bridges(self: &Arc<Self>, listeners: &Mutex<HostListeners>) -> bool {
        let access_mode = if self.names.cache.has_initial_list() {
            StoreAccessMode::Read
        } else {
            StoreAccessMode::restore_with_timeout(Duration::ZERO)
        };
        let settings = self.settings.clone();
        let list_addresses = move || {
            crate::list_listen_addresses(
                &settings.build_context(access_mode, Interrupt::default())?,
            )
        };

        let result = tokio::task::spawn_blocking(list_addresses).await;
        let servers = match result.unwrap_or_else(|error| Err(Error::failed(error.to_string()))) {
            Ok(servers) => servers,
            // Do not log this: the agent already reports an unreachable store.
            Err(error) if error.kind() == netpipe_base::ErrorKind::Unreachable => return true,
            Err(error) => {
                tracing::warn!(%error, "cannot list the bridges for DNS");
                return true;
            }
        };

        let addresses: Vec<_> = servers.iter().map(|(_, address)| *address).collect();
        self.names.set_listen_addresses(servers.clone());
        self.names.reload_local_copy_if_offline().await;
        let mut listeners = listeners.lock().await;
        listeners.set_listen_addresses(self, &addresses).await;
        if lock_ignoring_poison(&self.resolv_conf_updater).have_listen_addresses_changed(&servers) {
            let server = Arc::clone(self);
            tokio::task::spawn_blocking(move || server.update_resolv_confs());
        }
        listeners.needs_retry()
    }

    /// Updates the resolv.conf of this host's containers to the current listen addresses.
    fn update_resolv_confs(&self) {
        let mut updater = lock_ignoring_poison(&self.resolv_conf_updater);
        let (servers, containers, joined) = {
            let state = self.names.read_lock();
            let cookies = state.containers.netns_cookies();
            let containers = Vec::from_iter(
                cookies.map(|cookie| (cookie, state.containers.get_container(cookie))),
            );
            (
                state.without_tenant.servers.clone(),
                containers,
                state.joined.clone(),
            )
        };

        for cookie in updater.update_container_files(&servers, &containers) {
            // The container's resolv.conf was rewritten. Notify the listener task, so that it hides
            // the file's name servers other than netpipe's again.
            joined.notify_container_changed(cookie);
        }
    }

    /// Updates the listeners whenever the bridges' addresses change, and retries after failures.
    async fn relisten_on_bridge_changes(
        self: &Arc<Self>,
        listeners: &Mutex<HostListeners>,
        mut changes: mpsc::Receiver<()>,
        mut needs_retry: bool,
    ) {
        loop {
            tokio::select! {
                change = changes.recv() => if change.is_none() { return },
                () = tokio::time::sleep(LISTEN_RETRY_INTERVAL), if needs_retry => {}
            }
            tokio::time::sleep(LINK_CHANGE_DEBOUNCE).await;
            while changes.try_recv().is_ok() {}
            needs_retry = self.listen_on_bridges(listeners).await;
        }
    }
}
