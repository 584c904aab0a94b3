//! The sockets of the DNS server in the routers of tenants, at port 53 of each gateway.
//!
//! The socket tells the tenant. It also keeps the router's namespace alive, so it is closed as soon as
//! the router's name goes. An event leads to work for its own tenant alone.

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

/// The first and the longest pause before another attempt. A namespace is mounted on its name a moment
/// after that is made, and inotify(7) tells of no mounts.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

struct RouterListener {
    /// That of its namespace, which no other gets while a socket is there.
    inode: u64,
    gateways: BTreeMap<IpAddr, ListenerHandle>,
}

/// The names in /run/netns, as they come and go.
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

    /// Waits for a change, and gives its tenants; none if events are lost, or the directory is gone.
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
            let files = events.iter().filter_map(|it| it.name.as_ref()?.to_str());
            let tenants = files.filter_map(|file| names::parse_tenant_from_netns(file, self.store));
            return Some(tenants.collect());
        }
    }
}

#[derive(Default)]
struct RouterListeners {
    served: BTreeMap<TenantName, RouterListener>,
    /// None until there is a tenant.
    watch: Option<NetnsDirWatcher>,
}

/// Listens in the routers as they come, go and are made anew.
pub(super) async fn maintain_listeners(server: &Arc<DnsServer>) {
    let networks_changed = Arc::clone(&server.names.read_lock().tenants_changed);
    let mut routers = RouterListeners::default();
    let mut due = BTreeSet::new();
    let mut pause = INITIAL_RETRY_DELAY;
    loop {
        due.append(&mut server.names.take_changed_tenants());
        due.retain(|tenant| {
            let failure = routers.sync_tenant_listeners(server, tenant).err();
            if failure.is_none() || pause == MAX_RETRY_DELAY {
                let name = format!("router of {tenant}");
                let found = failure
                    .as_ref()
                    .map(|error| listen_failure_warning(&name, error));
                replace_active_warnings(&name, found).inspect(|text| tracing::warn!("{text}"));
            }
            failure.is_some()
        });
        if server.names.read_lock().has_networks {
            close_unused_inherited_sockets("r");
        }
        let files_changed = async {
            match &routers.watch {
                Some(watch) => watch.wait_for_changed_tenants().await,
                None => std::future::pending().await,
            }
        };
        let (tenants, next_pause) = tokio::select! {
            () = networks_changed.notified() => (Some(Vec::new()), INITIAL_RETRY_DELAY),
            tenants = files_changed => (tenants, INITIAL_RETRY_DELAY),
            () = tokio::time::sleep(pause), if !due.is_empty() => (Some(Vec::new()), MAX_RETRY_DELAY.min(pause * 2)),
        };
        pause = next_pause;
        due.extend(tenants.unwrap_or_else(|| {
            routers.watch = None;
            let known = server.names.read_lock();
            let all = known
                .all_name_tables()
                .filter_map(|names| names.tenant().cloned());
            all.collect()
        }));
    }
}

impl RouterListeners {
    /// Listens at the gateways of a tenant, if it has a router here, and nowhere else for it.
    fn sync_tenant_listeners(
        &mut self,
        server: &Arc<DnsServer>,
        tenant: &TenantName,
    ) -> Result<()> {
        let wanted = server.names.read_lock().tenant_gateways(tenant);
        let before = self.served.remove(tenant);
        if wanted.is_empty() {
            lock_ignoring_poison(&server.routers).remove(tenant);
            return Ok(());
        }
        let watch = match &mut self.watch {
            Some(watch) => watch,
            none => none.insert(NetnsDirWatcher::start(server)?),
        };
        let path = Path::new(NETNS_DIR).join(names::router_netns_name(tenant, watch.store));
        let netns = match Netns::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            netns => netns?,
        };
        let sandbox = ServersQueriedInsideNetns::for_tenant_router(path, netns.cookie()?);
        lock_ignoring_poison(&server.routers).insert(tenant.clone(), sandbox);
        let inode = fstat(&netns)
            .or_fail_with(|| "cannot look at the router".into())?
            .st_ino;
        let same = before.filter(|router| router.inode == inode);
        let mut gateways = same.map(|router| router.gateways).unwrap_or_default();
        gateways.retain(|gateway, _| wanted.contains(gateway));
        let mut outcome = Ok(());
        for gateway in wanted {
            if !gateways.contains_key(&gateway) {
                match listen_on_router_gateway(server, tenant, &netns, gateway) {
                    Ok(task) => gateways.extend([(gateway, task)]),
                    Err(error) => outcome = Err(error),
                }
            }
        }
        self.served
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
    let own = SocketAddr::new(gateway, DNS_PORT);
    let name = format!("r{:x}/{gateway}", netns.cookie()?);
    let sockets = netns.run_inside(|| UdpAndTcpSockets::inherit_or_bind(&name, own))?;
    let at = ListenerNetnsAndAddress {
        place: ListenerNetns::Router(tenant.clone()),
        address: gateway.into(),
    };
    let serving = sockets.and_then(|sockets| server.spawn_listener(sockets, at));
    let serving = serving.or_fail_with(|| format!("cannot listen at {own}"))?;
    tracing::info!(at = %own, %tenant, "DNS is answered");
    Ok(serving)
}
