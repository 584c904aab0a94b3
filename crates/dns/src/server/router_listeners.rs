//! The DNS server's sockets in tenants' routers, on port 53 of each gateway.
//!
//! The socket on which a query arrives identifies the tenant. A socket also keeps the router's
//! namespace alive, so it is closed as soon as the router's name is removed from /run/netns. An
//! event only causes work for the tenant that it concerns.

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

use super::serve::{ListenerHandle, ListenerNetns, ListenerNetnsAndAddress};
use super::sockets::{UdpAndTcpSockets, close_unused_inherited_sockets};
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

/// The delay before the first retry; later delays grow up to `MAX_RETRY_DELAY`. Retries are needed
/// because a namespace is mounted a moment after its file is created, and inotify(7) does not
/// report mounts.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

struct RouterListener {
    /// The inode of the router's namespace. No other namespace can get this inode while a socket is
    /// open in the router's namespace.
    inode: u64,
    gateways: BTreeMap<IpAddr, ListenerHandle>,
}

/// Watches /run/netns for namespaces that are created or removed.
struct NetnsDirWatcher {
    store: StoreId,
    inotify: Inotify,
    readable: AsyncFd<OwnedFd>,
}

impl NetnsDirWatcher {
    fn start(server: &DnsServer) -> Result<Self> {
        let store = server
            .settings
            .build_context(StoreAccessMode::Claim, Interrupt::default())?
            .store_id()?;

        let start = || {
            let inotify = watch::open_directory_watch(Path::new(NETNS_DIR))?;
            let readable = watch::register_async_fd(inotify.as_fd().try_clone_to_owned()?)?;
            io::Result::Ok(Self {
                store,
                inotify,
                readable,
            })
        };
        start().or_fail_with(|| format!("cannot watch `{NETNS_DIR}`"))
    }

    /// Waits for a change in /run/netns, and returns the tenants whose routers are affected.
    /// Returns `None` if events were lost, or the directory was removed.
    async fn wait_for_changed_tenants(&self) -> Option<Vec<TenantName>> {
        loop {
            let mut ready = self.readable.readable().await.ok()?;
            let Ok(events) = self.inotify.read_events() else {
                ready.clear_ready();
                continue;
            };

            let lost = AddWatchFlags::IN_Q_OVERFLOW | AddWatchFlags::IN_IGNORED;
            if events.iter().any(|event| event.mask.intersects(lost)) {
                return None;
            }

            return Some(
                events
                    .iter()
                    .filter_map(|event| event.name.as_ref()?.to_str())
                    .filter_map(|file| names::parse_tenant_from_netns(file, self.store))
                    .collect(),
            );
        }
    }
}

#[derive(Default)]
struct RouterListeners {
    active: BTreeMap<TenantName, RouterListener>,
    /// The watch on /run/netns. `None` until there is a tenant.
    watch: Option<NetnsDirWatcher>,
}

/// Keeps the listeners up to date as routers are created, removed and recreated.
pub(super) async fn maintain_listeners(server: &Arc<DnsServer>) {
    let networks_changed = Arc::clone(&server.names.read_lock().tenants_changed);
    let mut routers = RouterListeners::default();
    let mut pending = BTreeSet::new();
    let mut retry_delay = INITIAL_RETRY_DELAY;

    loop {
        // Sync each pending tenant, and keep it pending if that fails. Warn about a failure only
        // once the retries have slowed down.
        pending.append(&mut server.names.take_changed_tenants());
        pending.retain(|tenant| {
            let failure = routers.sync_tenant_listeners(server, tenant).err();
            if failure.is_none() || retry_delay == MAX_RETRY_DELAY {
                let name = format!("router of {tenant}");
                let warning = failure
                    .as_ref()
                    .map(|error| listen_failure_warning(&name, error));
                replace_active_warnings(&name, warning).inspect(|text| tracing::warn!("{text}"));
            }
            failure.is_some()
        });
        if server.names.read_lock().has_networks {
            // Close the previous server's router sockets that were not taken over. Their names in
            // systemd's file descriptor store start with `r`.
            close_unused_inherited_sockets("r");
        }

        // Wait for a change to the networks or the namespaces, or for the next retry.
        let files_changed = async {
            match &routers.watch {
                Some(watch) => watch.wait_for_changed_tenants().await,
                None => std::future::pending().await,
            }
        };
        let (tenants, next_delay) = tokio::select! {
            () = networks_changed.notified() => (Some(Vec::new()), INITIAL_RETRY_DELAY),
            tenants = files_changed => (tenants, INITIAL_RETRY_DELAY),
            () = tokio::time::sleep(retry_delay), if !pending.is_empty() => (Some(Vec::new()), MAX_RETRY_DELAY.min(retry_delay * 2)),
        };

        retry_delay = next_delay;
        match tenants {
            Some(tenants) => pending.extend(tenants),
            // Events were lost, so restart the watch and check every tenant.
            None => {
                routers.watch = None;
                let state = server.names.read_lock();
                pending.extend(
                    state
                        .all_name_tables()
                        .filter_map(|names| names.tenant().cloned()),
                );
            }
        }
    }
}

impl RouterListeners {
    /// Listens on exactly the tenant's gateway addresses, if the tenant has a router on this host.
    fn sync_tenant_listeners(
        &mut self,
        server: &Arc<DnsServer>,
        tenant: &TenantName,
    ) -> Result<()> {
        let desired_gateways = server.names.read_lock().tenant_gateways(tenant);
        let previous = self.active.remove(tenant);
        if desired_gateways.is_empty() {
            lock_ignoring_poison(&server.routers).remove(tenant);
            return Ok(());
        }

        // Open the router's namespace. A missing router is not an error.
        let watch = match &mut self.watch {
            Some(watch) => watch,
            slot => slot.insert(NetnsDirWatcher::start(server)?),
        };
        let path = Path::new(NETNS_DIR).join(names::router_netns_name(tenant, watch.store));
        let netns = match Netns::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            netns => netns?,
        };

        let upstream = ServersQueriedInsideNetns::for_tenant_router(path, netns.cookie()?);
        lock_ignoring_poison(&server.routers).insert(tenant.clone(), upstream);
        let inode = fstat(&netns)
            .or_fail_with(|| "cannot inspect the router".into())?
            .st_ino;

        // Keep the listeners only if the router is still the same namespace, and add the missing
        // ones.
        let same_router = previous.filter(|router| router.inode == inode);
        let mut gateways = same_router
            .map(|router| router.gateways)
            .unwrap_or_default();
        gateways.retain(|gateway, _| desired_gateways.contains(gateway));

        let mut outcome = Ok(());
        for gateway in desired_gateways {
            if gateways.contains_key(&gateway) {
                continue;
            }
            match listen_on_router_gateway(server, tenant, &netns, gateway) {
                Ok(handle) => {
                    gateways.insert(gateway, handle);
                }
                Err(error) => outcome = Err(error),
            }
        }

        self.active
            .insert(tenant.clone(), RouterListener { inode, gateways });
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
    let name = format!("r{:x}/{gateway}", netns.cookie()?);
    let sockets = netns.run_inside(|| UdpAndTcpSockets::inherit_or_bind(&name, address))?;

    let location = ListenerNetnsAndAddress {
        netns: ListenerNetns::Router(tenant.clone()),
        address: gateway.into(),
    };
    let handle = sockets.and_then(|sockets| server.spawn_listener(sockets, location));
    let handle = handle.or_fail_with(|| format!("cannot listen at {address}"))?;
    tracing::info!(at = %address, %tenant, "DNS is answered");
    Ok(handle)
}
