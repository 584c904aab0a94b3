//! The DNS server, on the addresses of the bridges that containers are attached to, in the
//! routers of tenants, and inside Docker's containers.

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

/// The pause after a change of interfaces, of which many come at once.
const LINK_CHANGE_DEBOUNCE: Duration = Duration::from_millis(200);

/// The pause before the store is asked again where to listen.
const LISTEN_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// How long an ending server works on the queries that it has read. New ones wait in the kernel.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_millis(500);

struct DnsServer {
    settings: ResolvedHostOptions,
    names: NameCache,
    questions: PerClientQuota<crate::ClientQuotaKey>,
    connections: PerClientQuota<crate::ClientQuotaKey>,
    hosts: std::sync::Mutex<crate::HostsFileCache>,
    others: DnsForwarder,
    /// The namespaces of the routers in which it listens.
    routers: std::sync::Mutex<BTreeMap<TenantName, ServersQueriedInsideNetns>>,
    fallbacks: FallbackDnsBlockSymlinkDir,
    reserved: std::sync::Mutex<NeverForwardedNames>,
    addresses: std::sync::Mutex<ResolvConfUpdater>,
    identity: Vec<u8>,
    /// Gets the requests that end the process.
    orders: mpsc::Sender<DnsControlRequest>,
    /// Each unanswered query or connection holds a receiver.
    is_ending: watch::Sender<bool>,
    learner: ResolvedIpsNftWriter,
    histories: DnsQueryHistories,
}

/// Serves until a request or a signal ends that. `identity` is the answer to [`DnsControlRequest::Identity`].
pub fn run_dns_server(
    mut settings: ResolvedHostOptions,
    identity: Vec<u8>,
    interrupt: &Interrupt,
) -> Result<()> {
    let cannot = || "cannot answer by DNS".to_owned();
    let state_dir = settings.state_dir.clone();
    let only = lock::try_acquire_pid_lock(&state_dir, agent::DNS_LOCK, "")?
        .ok_or_else(|| Error::conflict("another DNS server of netpipe's runs on this host"))?;
    let fallbacks = FallbackDnsBlockSymlinkDir::new(&state_dir);
    fallbacks.create_state_dir()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(4)
        .build()
        .or_fail_with(cannot)?;
    let events = LinkMonitor::subscribe_with_addresses().or_fail_with(cannot)?;
    let entered = runtime.enter();
    let bind = || control_socket::bind(&agent::dns_socket_path(&state_dir));
    let (requests, _kept) = fd_store::claim_or_create_fd("socket", bind).or_fail_with(cannot)?;
    let requests = UnixListener::from_std(requests.into()).or_fail_with(cannot)?;
    let joined = JoinedDockerEndpoints::default();
    let sandboxes = DockerEndpointFiles::new(&state_dir);
    for id in sandboxes.list_endpoint_ids() {
        joined.update_endpoint(&id, sandboxes.read(&id));
    }
    let (orders, mut ordered) = mpsc::channel(1);
    let (changed, changes) = mpsc::channel(1);
    let ctx = settings.build_context(StoreAccessMode::Claim, Interrupt::default())?;
    let notices = joined.subscribe();
    let boot = ctx.boot_id()?.to_owned();
    let withheld = crate::ExcludedBackendHosts::new(&ctx);
    let mut known = CachedNamesAndAttachments::new(ctx.host, boot, joined, withheld);
    known.owners = NameOwnerHistory::load(state_dir.join("dns-owners"));
    let cache = settings.start_cache()?;
    let names = NameCache::subscribe_to_records(cache, settings.clone(), known, changed.clone());
    std::thread::spawn(move || {
        let nobody = Interrupt::default();
        while events.wait_for_change(&nobody, None).is_ok() {
            if changed.is_closed() {
                break;
            }
            // One that waits already stands for this one too.
            let _ = changed.try_send(());
        }
    });
    let server = Arc::new(DnsServer {
        learner: ResolvedIpsNftWriter::new(settings.clone()),
        histories: DnsQueryHistories::default(),
        settings,
        names,
        questions: limits::new_query_quota(),
        connections: limits::new_tcp_connection_quota(),
        hosts: std::sync::Mutex::default(),
        others: DnsForwarder::new(),
        routers: std::sync::Mutex::default(),
        fallbacks,
        reserved: NeverForwardedNames::load(state_dir.join("dns-names")).into(),
        addresses: std::sync::Mutex::default(),
        identity,
        orders,
        is_ending: watch::Sender::new(false),
    });
    let signal = interrupt.wakeup_socket().and_then(|it| it.try_clone().ok());
    let end = async {
        tokio::select! {
            order = ordered.recv() => order,
            () = lifecycle::wait_until_server_unneeded(&server) => Some(DnsControlRequest::Retire),
            () = lifecycle::wait_until_readable(signal.map(Into::into)) => None,
        }
    };
    drop(entered);
    let ended = lifecycle::run_on_thread_with_heartbeats(
        runtime,
        server.serve_until_shutdown(end, changes, notices, requests),
    );
    drop(only);
    // systemd restarts a server that a signal has ended, unless systemd has sent it.
    let _ = interrupt
        .restore_default_handlers()
        .map_err(|_| nix::sys::signal::raise(nix::sys::signal::SIGTERM));
    ended.unwrap_or_else(|| Err(Error::failed(cannot())))
}

impl DnsServer {
    async fn serve_until_shutdown(
        self: &Arc<Self>,
        end: impl Future<Output = Option<DnsControlRequest>>,
        changes: mpsc::Receiver<()>,
        notices: mpsc::UnboundedReceiver<crate::ContainerChangeNotice>,
        requests: UnixListener,
    ) -> Result<()> {
        let listeners = Mutex::new(HostListeners::default());
        let mut inside = ContainerListeners::default();
        // Queries wait until the names are known.
        self.names.wait_for_initial_load().await;
        let tries_again = self.listen_on_bridges(&listeners).await;
        let own_changed = Arc::clone(&self.names.read_lock().own_changed);
        // A new container asks at once, so this does not wait for things to settle.
        let askers = async {
            loop {
                own_changed.notified().await;
                listeners.lock().await.update_redirect_table(self);
            }
        };
        tokio::select! {
            ended = async { self.shut_down(end.await, &listeners).await } => return ended,
            () = self.relisten_on_bridge_changes(&listeners, changes, tries_again) => {}
            () = askers => {}
            () = container_listeners::maintain_listeners(self, &mut inside, notices) => {}
            () = router_listeners::maintain_listeners(self) => {}
            () = control_socket::serve(self, requests) => {}
        }
        Err(Error::failed("the DNS server hears of no more changes"))
    }

    /// Carries out the request that ends the process; none stands for a signal.
    async fn shut_down(
        &self,
        order: Option<DnsControlRequest>,
        listeners: &Mutex<HostListeners>,
    ) -> Result<()> {
        match order {
            Some(DnsControlRequest::Retire) => {
                // An older agent tries only once to get the host's table and ports.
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
            // The next program may be an older one, which needs these rules.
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
        self.is_ending.send_replace(true);
        let _ = tokio::time::timeout(SHUTDOWN_GRACE_PERIOD, self.is_ending.closed()).await;
        fd_store::disable_fd_removal_on_drop();
        match order {
            Some(DnsControlRequest::Restart) => Err(fd_store::reexec_with_stored_fds()),
            _ => Ok(()),
        }
    }

    /// Listens at the bridges' addresses. Returns whether something has failed that may work later.
    async fn listen_on_bridges(self: &Arc<Self>, listeners: &Mutex<HostListeners>) -> bool {
        let purpose = if self.names.cache.has_initial_list() {
            StoreAccessMode::Read
        } else {
            StoreAccessMode::restore_with_timeout(Duration::ZERO)
        };
        let settings = self.settings.clone();
        let work = move || {
            crate::list_listen_addresses(&settings.build_context(purpose, Interrupt::default())?)
        };
        let found = tokio::task::spawn_blocking(work).await;
        let servers = match found.unwrap_or_else(|error| Err(Error::failed(error.to_string()))) {
            Ok(servers) => servers,
            // The agent reports an unreachable store.
            Err(error) if error.kind() == netpipe_base::ErrorKind::Unreachable => return true,
            Err(error) => {
                tracing::warn!(%error, "cannot list the bridges for DNS");
                return true;
            }
        };
        let wanted: Vec<_> = servers.iter().map(|(_, address)| *address).collect();
        self.names.set_listen_addresses(servers.clone());
        self.names.reload_local_copy_if_offline().await;
        let mut listeners = listeners.lock().await;
        listeners.set_listen_addresses(self, &wanted).await;
        if lock_ignoring_poison(&self.addresses).have_listen_addresses_changed(&servers) {
            let server = Arc::clone(self);
            tokio::task::spawn_blocking(move || server.update_resolv_confs());
        }
        listeners.needs_retry()
    }

    fn update_resolv_confs(&self) {
        let mut follower = lock_ignoring_poison(&self.addresses);
        let (servers, containers, joined) = {
            let known = self.names.read_lock();
            let cookies = known.containers.netns_cookies();
            let containers =
                Vec::from_iter(cookies.map(|it| (it, known.containers.get_container(it))));
            (
                known.plain.servers.clone(),
                containers,
                known.joined.clone(),
            )
        };
        for cookie in follower.update_container_files(&servers, &containers) {
            // Its other servers are to be hidden again.
            joined.notify_container_changed(cookie);
        }
    }

    /// Follows those addresses as they come and go.
    async fn relisten_on_bridge_changes(
        self: &Arc<Self>,
        listeners: &Mutex<HostListeners>,
        mut changes: mpsc::Receiver<()>,
        mut tries_again: bool,
    ) {
        loop {
            tokio::select! {
                change = changes.recv() => if change.is_none() { return },
                () = tokio::time::sleep(LISTEN_RETRY_INTERVAL), if tries_again => {}
            }
            tokio::time::sleep(LINK_CHANGE_DEBOUNCE).await;
            while changes.try_recv().is_ok() {}
            tries_again = self.listen_on_bridges(listeners).await;
        }
    }
}
