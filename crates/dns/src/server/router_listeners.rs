//! The DNS server's sockets in tenants' routers, on port 53 of each gateway.
//!
//! Tenants' addresses may overlap, so the socket on which a query arrives identifies the tenant.
//! Other processes create and remove the routers, so `/run/netns` is watched as well as the
//! records. A socket keeps its namespace alive, so it is closed as soon as the router's name is
//! removed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::inotify::{AddWatchFlags, Inotify};
use nix::sys::stat::fstat;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

use super::serve::{DnsListenerLocation, ListenerHandle, ListenerNetns};
use super::sockets::{DnsListenerSockets, close_unused_inherited_sockets};
use super::{DnsServer, host_listeners::listen_failure_warning};
use crate::netns_upstreams::ServersQueriedInsideNetns;
use netpipe_base::{ErrorKind, Result, ResultExt as _, lock_ignoring_poison};
use netpipe_context::{StoreAccessMode, agent::replace_active_warnings};
use netpipe_exec::dns::port_redirect::DNS_PORT;
use netpipe_plan::router::names;
use netpipe_spec::{NETNS_DIR, StoreId, TenantName};
use netpipe_sys::netns::Netns;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::watch;

/// The delay before the first retry. Later delays grow up to `MAX_RETRY_DELAY`.
///
/// Retries are needed because a namespace is mounted a moment after its file is created, and
/// inotify(7) does not report mounts.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The start of the names that `stored_socket_name` builds.
const STORED_SOCKET_NAME_PREFIX: &str = "r";

#[derive(Default)]
struct RouterListeners {
    active: BTreeMap<TenantName, RouterListener>,
    /// The watch on /run/netns. `None` until there is a tenant.
    watch: Option<NetnsDirWatcher>,
}

/// The listeners in one router. Dropping this value closes their sockets.
struct RouterListener {
    /// The inode of the router's namespace. No other namespace can get this inode while a socket is
    /// open in the router's namespace.
    inode: u64,
    gateways: BTreeMap<IpAddr, ListenerHandle>,
}

struct PendingTenants {
    tenants: BTreeSet<TenantName>,
    /// How long to wait before the next attempt, if nothing changes in the meantime.
    retry_delay: Duration,
}

enum WakeReason {
    TenantsChanged,
    RoutersChanged(Vec<TenantName>),
    /// Events from /run/netns were lost, or the directory was removed.
    WatchBroken,
    RetryDue,
}

pub(super) async fn maintain_listeners(server: &Arc<DnsServer>) {
    let tenants_changed = Arc::clone(&server.names.read_lock().tenants_changed);
    let mut routers = RouterListeners::default();
    let mut pending = PendingTenants { tenants: BTreeSet::new(), retry_delay: INITIAL_RETRY_DELAY };

    loop {
        pending.tenants.append(&mut server.names.take_changed_tenants());
        routers.sync_pending_tenants(server, &mut pending);
        if server.names.read_lock().has_networks {
            // Close the previous server's router sockets that were not taken over. That must wait
            // until the networks are loaded, because only then is it known which ones are needed.
            close_unused_inherited_sockets(STORED_SOCKET_NAME_PREFIX);
        }

        let reason =
            wait_for_tenant_or_netns_change(&tenants_changed, routers.watch.as_ref(), &pending)
                .await;
        pending.retry_delay = match reason {
            WakeReason::RetryDue => MAX_RETRY_DELAY.min(pending.retry_delay * 2),
            _ => INITIAL_RETRY_DELAY,
        };
        match reason {
            WakeReason::TenantsChanged | WakeReason::RetryDue => {}
            WakeReason::RoutersChanged(tenants) => pending.tenants.extend(tenants),
            WakeReason::WatchBroken => {
                // Check every tenant, which also starts a new watch.
                routers.watch = None;
                pending.mark_every_tenant_pending(server);
            }
        }
    }
}

async fn wait_for_tenant_or_netns_change(
    tenants_changed: &Notify,
    watch: Option<&NetnsDirWatcher>,
    pending: &PendingTenants,
) -> WakeReason {
    let netns_dir_changed = async {
        match watch {
            Some(watch) => watch.wait_for_change().await,
            None => std::future::pending().await,
        }
    };
    let needs_retry = !pending.tenants.is_empty();

    tokio::select! {
        () = tenants_changed.notified() => WakeReason::TenantsChanged,
        reason = netns_dir_changed => reason,
        () = tokio::time::sleep(pending.retry_delay), if needs_retry => WakeReason::RetryDue,
    }
}

impl PendingTenants {
    fn mark_every_tenant_pending(&mut self, server: &DnsServer) {
        let state = server.names.read_lock();
        let tenants = state.all_name_tables().filter_map(|names| names.tenant().cloned());
        self.tenants.extend(tenants);
    }
}

impl RouterListeners {
    /// Syncs each pending tenant, and keeps it pending if that fails. Warns about a failure only
    /// once the retries have slowed down.
    fn sync_pending_tenants(&mut self, server: &Arc<DnsServer>, pending: &mut PendingTenants) {
        for tenant in std::mem::take(&mut pending.tenants) {
            let outcome = self.sync_tenant_listeners(server, &tenant);
            // Clear a warning at once after a success. Raise one only at the longest delay, because
            // the first attempts may fail while a new router is still being mounted.
            if outcome.is_ok() || pending.retry_delay == MAX_RETRY_DELAY {
                raise_or_clear_warning(&tenant, &outcome);
            }
            if outcome.is_err() {
                pending.tenants.insert(tenant);
            }
        }
    }

    /// Listens on exactly the tenant's gateway addresses, if the tenant has a router on this host.
    /// Also updates the tenant's entry in `server.routers`, which is used to forward queries.
    fn sync_tenant_listeners(
        &mut self,
        server: &Arc<DnsServer>,
        tenant: &TenantName,
    ) -> Result<()> {
        let desired_gateways = server.names.read_lock().tenant_gateways(tenant);
        // Each early return below drops `previous`, and so closes the tenant's sockets.
        let previous = self.active.remove(tenant);
        if desired_gateways.is_empty() {
            lock_ignoring_poison(&server.routers).remove(tenant);
            return Ok(());
        }

        let store_id = self.ensure_netns_dir_watch(server)?;
        let Some(netns) = open_and_register_router(server, tenant, store_id)? else {
            return Ok(());
        };
        let inode = fstat(&netns).or_fail_with(|| "cannot inspect the router".into())?.st_ino;

        // Keep the previous listeners only if the router is still the same namespace.
        let same_router = previous.filter(|router| router.inode == inode);
        let mut router =
            same_router.unwrap_or_else(|| RouterListener { inode, gateways: BTreeMap::new() });
        let outcome =
            router.sync_listeners_on_gateway_ips(server, tenant, &netns, &desired_gateways);
        self.active.insert(tenant.clone(), router);
        outcome
    }

    /// Starts the watch on /run/netns if there is none. Returns the ID of the record store, which
    /// the routers' names depend on.
    fn ensure_netns_dir_watch(&mut self, server: &DnsServer) -> Result<StoreId> {
        if let Some(watch) = &self.watch {
            return Ok(watch.store);
        }
        let watch = self.watch.insert(NetnsDirWatcher::start(server)?);
        Ok(watch.store)
    }
}

fn raise_or_clear_warning(tenant: &TenantName, outcome: &Result<()>) {
    let name = format!("router of {tenant}");
    let failure = outcome.as_ref().err();
    let warning = failure.map(|error| listen_failure_warning(&name, error));
    if let Some(text) = replace_active_warnings(&name, warning) {
        tracing::warn!("{text}");
    }
}

/// Opens the namespace of the tenant's router, and records it in `server.routers`. Returns `None`
/// if the tenant has no router on this host.
fn open_and_register_router(
    server: &DnsServer,
    tenant: &TenantName,
    store_id: StoreId,
) -> Result<Option<Netns>> {
    let path = Path::new(NETNS_DIR).join(names::router_netns_name(tenant, store_id));
    let netns = match Netns::open(&path) {
        Ok(netns) => netns,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };

    let upstream = ServersQueriedInsideNetns::for_tenant_router(path, netns.cookie()?);
    lock_ignoring_poison(&server.routers).insert(tenant.clone(), upstream);
    Ok(Some(netns))
}

impl RouterListener {
    /// Listens on exactly `desired_gateways`. Tries each of them, and returns the last failure.
    fn sync_listeners_on_gateway_ips(
        &mut self,
        server: &Arc<DnsServer>,
        tenant: &TenantName,
        netns: &Netns,
        desired_gateways: &[IpAddr],
    ) -> Result<()> {
        self.gateways.retain(|gateway, _| desired_gateways.contains(gateway));

        let mut outcome = Ok(());
        for &gateway in desired_gateways {
            if self.gateways.contains_key(&gateway) {
                continue;
            }
            match listen_on_router_gateway(server, tenant, netns, gateway) {
                Ok(handle) => {
                    self.gateways.insert(gateway, handle);
                }
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }
}

fn listen_on_router_gateway(
    server: &Arc<DnsServer>,
    tenant: &TenantName,
    netns: &Netns,
    gateway: IpAddr,
) -> Result<ListenerHandle> {
    let address = SocketAddr::new(gateway, DNS_PORT);
    let socket_name = stored_socket_name(netns, gateway)?;
    let sockets =
        netns.run_inside(|| DnsListenerSockets::inherit_or_bind(&socket_name, address))?;

    let location = DnsListenerLocation {
        netns: ListenerNetns::Router(tenant.clone()),
        address: gateway.into(),
    };
    let handle = sockets.and_then(|sockets| server.spawn_listener(sockets, location));
    let handle = handle.or_fail_with(|| format!("cannot listen at {address}"))?;
    tracing::info!(at = %address, %tenant, "DNS is answered");
    Ok(handle)
}

/// Returns the name of a gateway's sockets in systemd's file descriptor store, from which the next
/// server inherits them. It must start with `STORED_SOCKET_NAME_PREFIX`.
fn stored_socket_name(netns: &Netns, gateway: IpAddr) -> Result<String> {
    Ok(format!("r{:x}/{gateway}", netns.cookie()?))
}

struct NetnsDirWatcher {
    /// The ID of netpipe's record store, which is part of each router's namespace name.
    store: StoreId,
    inotify: Inotify,
    readable: AsyncFd<OwnedFd>,
}

impl NetnsDirWatcher {
    fn start(server: &DnsServer) -> Result<Self> {
        let store_id = server
            .settings
            .build_context(StoreAccessMode::Claim, Interrupt::default())?
            .store_id()?;
        Self::open(store_id).or_fail_with(|| format!("cannot watch `{NETNS_DIR}`"))
    }

    fn open(store_id: StoreId) -> io::Result<Self> {
        let inotify = watch::open_directory_watch(Path::new(NETNS_DIR))?;
        let readable = watch::register_async_fd(inotify.as_fd().try_clone_to_owned()?)?;
        Ok(Self { store: store_id, inotify, readable })
    }

    /// Waits for a change in /run/netns. Returns `RoutersChanged` or `WatchBroken`.
    async fn wait_for_change(&self) -> WakeReason {
        loop {
            let Ok(mut ready) = self.readable.readable().await else {
                return WakeReason::WatchBroken;
            };
            let Ok(events) = self.inotify.read_events() else {
                ready.clear_ready();
                continue;
            };

            // `IN_Q_OVERFLOW` means that the kernel has dropped events, and `IN_IGNORED` that the
            // watch has ended.
            let watch_broken_flags = AddWatchFlags::IN_Q_OVERFLOW | AddWatchFlags::IN_IGNORED;
            if events.iter().any(|event| event.mask.intersects(watch_broken_flags)) {
                return WakeReason::WatchBroken;
            }

            let tenants = events
                .iter()
                .filter_map(|event| event.name.as_ref()?.to_str())
                .filter_map(|file| names::parse_tenant_from_netns(file, self.store));
            return WakeReason::RoutersChanged(tenants.collect());
        }
    }
}
