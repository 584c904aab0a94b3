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

use super::serve::{At, Place, Serving};
use super::sockets::{Sockets, close_unclaimed};
use super::{Server, listen::cannot_serve};
use crate::sandbox::Sandbox;
use netpipe_base::{Context as _, Kind, Result, locked};
use netpipe_context::{Purpose, agent::set_warnings};
use netpipe_exec::dns::port::DNS;
use netpipe_plan::router::names;
use netpipe_spec::{NETNS_DIR, StoreId, TenantName};
use netpipe_sys::netns::Netns;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::watch;

/// The first and the longest pause before another attempt. A namespace is mounted on its name a moment
/// after that is made, and inotify(7) tells of no mounts.
const SOON: Duration = Duration::from_millis(2);
const LATE: Duration = Duration::from_secs(2);

struct Router {
    /// That of its namespace, which no other gets while a socket is there.
    inode: u64,
    gateways: BTreeMap<IpAddr, Serving>,
}

/// The names in /run/netns, as they come and go.
struct Watch {
    store: StoreId,
    inotify: Inotify,
    readable: AsyncFd<OwnedFd>,
}

impl Watch {
    fn start(server: &Server) -> Result<Self> {
        let store = server
            .settings
            .context(Purpose::Claim, Interrupt::default())?
            .store_id()?;
        let start = || {
            let inotify = watch::directory(Path::new(NETNS_DIR))?;
            let readable = watch::readable(inotify.as_fd().try_clone_to_owned()?)?;
            io::Result::Ok(Self {
                store,
                inotify,
                readable,
            })
        };
        start().or_failed(|| format!("cannot watch `{NETNS_DIR}`"))
    }

    /// Waits for a change, and gives its tenants; none if events are lost, or the directory is gone.
    async fn next(&self) -> Option<Vec<TenantName>> {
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
            let tenants = files.filter_map(|file| names::tenant_of(file, self.store));
            return Some(tenants.collect());
        }
    }
}

#[derive(Default)]
struct Routers {
    served: BTreeMap<TenantName, Router>,
    /// None until there is a tenant.
    watch: Option<Watch>,
}

/// Listens in the routers as they come, go and are made anew.
pub(super) async fn follow(server: &Arc<Server>) {
    let networks_changed = Arc::clone(&server.names.read().tenants_changed);
    let (mut routers, mut due, mut pause) = (Routers::default(), BTreeSet::new(), SOON);
    loop {
        due.append(&mut server.names.changed_tenants());
        due.retain(|tenant| {
            let failure = routers.set(server, tenant).err();
            if failure.is_none() || pause == LATE {
                let name = format!("router of {tenant}");
                let found = failure.as_ref().map(|error| cannot_serve(&name, error));
                set_warnings(&name, found).inspect(|text| tracing::warn!("{text}"));
            }
            failure.is_some()
        });
        if server.names.read().has_networks {
            close_unclaimed("r");
        }
        let files_changed = async {
            match &routers.watch {
                Some(watch) => watch.next().await,
                None => std::future::pending().await,
            }
        };
        let (tenants, next_pause) = tokio::select! {
            () = networks_changed.notified() => (Some(Vec::new()), SOON),
            tenants = files_changed => (tenants, SOON),
            () = tokio::time::sleep(pause), if !due.is_empty() => (Some(Vec::new()), LATE.min(pause * 2)),
        };
        pause = next_pause;
        due.extend(tenants.unwrap_or_else(|| {
            routers.watch = None;
            let known = server.names.read();
            let all = known.all().filter_map(|names| names.tenant().cloned());
            all.collect()
        }));
    }
}

impl Routers {
    /// Listens at the gateways of a tenant, if it has a router here, and nowhere else for it.
    fn set(&mut self, server: &Arc<Server>, tenant: &TenantName) -> Result<()> {
        let wanted = server.names.read().gateways(tenant);
        let before = self.served.remove(tenant);
        if wanted.is_empty() {
            locked(&server.routers).remove(tenant);
            return Ok(());
        }
        let watch = match &mut self.watch {
            Some(watch) => watch,
            none => none.insert(Watch::start(server)?),
        };
        let path = Path::new(NETNS_DIR).join(names::netns(tenant, watch.store));
        let netns = match Netns::open(&path) {
            Err(error) if error.kind() == Kind::NotFound => return Ok(()),
            netns => netns?,
        };
        let sandbox = Sandbox::router(path, netns.cookie()?);
        locked(&server.routers).insert(tenant.clone(), sandbox);
        let inode = fstat(&netns)
            .or_failed(|| "cannot look at the router".into())?
            .st_ino;
        let same = before.filter(|router| router.inode == inode);
        let mut gateways = same.map(|router| router.gateways).unwrap_or_default();
        gateways.retain(|gateway, _| wanted.contains(gateway));
        let mut outcome = Ok(());
        for gateway in wanted {
            if !gateways.contains_key(&gateway) {
                match listen(server, tenant, &netns, gateway) {
                    Ok(task) => gateways.extend([(gateway, task)]),
                    Err(error) => outcome = Err(error),
                }
            }
        }
        self.served
            .insert(tenant.clone(), Router { inode, gateways });
        outcome
    }
}

fn listen(
    server: &Arc<Server>,
    tenant: &TenantName,
    netns: &Netns,
    gateway: IpAddr,
) -> Result<Serving> {
    let own = SocketAddr::new(gateway, DNS);
    let name = format!("r{:x}/{gateway}", netns.cookie()?);
    let sockets = netns.run(|| Sockets::bind(&name, own))?;
    let at = At {
        place: Place::Router(tenant.clone()),
        address: gateway.into(),
    };
    let serving = sockets.and_then(|sockets| server.serve(sockets, at));
    let serving = serving.or_failed(|| format!("cannot listen at {own}"))?;
    tracing::info!(at = %own, %tenant, "DNS is answered");
    Ok(serving)
}
