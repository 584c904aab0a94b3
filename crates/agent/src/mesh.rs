//! Follows the containers of a fabric's other hosts: one route for each change of an address, before
//! anything else is looked at. The reconciler compares all of them now and then.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use crate::inbox::{Inbox, Key};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::overlay;
use netpipe_plan::router::{Overlay, names};
use netpipe_reconcile::Kind;
use netpipe_registry::cache::RecordCache;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, NetworkRecord, decode};
use netpipe_registry::service::may_be_backend;
use netpipe_spec::{IfName, StoreId, TenantName};
use netpipe_store::{Change, Contents};
use netpipe_sys::static_route::StaticRoute;
use netpipe_tenants::mesh;
use netpipe_tenants::mesh::model::place;

/// The least time between two saves of the mesh.
const SAVE: Duration = Duration::from_secs(2);

/// An address of a tenant, and the route to it if it is on another host.
type Moved = (TenantName, IpAddr, Option<StaticRoute<IfName>>);

pub fn start(ctx: &Context, cache: &RecordCache, inbox: Arc<Inbox>) -> Result<()> {
    let Some(overlay) = ctx.overlay() else {
        return Ok(());
    };
    let (tell, told) = mpsc::channel();
    let (host, hosts, agents) = (ctx.host.clone(), keys::of_fabric(), keys::agents());
    let (attachments, own) = (keys::all_attachments(), keys::attachments(&host));
    let services = keys::of_services();
    // Whether the store may lack hosts or containers, because it was restored.
    let awaits = Arc::new(AtomicBool::new(false));
    let may_lack = Arc::clone(&awaits);
    // Whether this host has ever had a list `in`. A container that a shutdown has removed needs the names at the boot.
    let has_saved = mesh::saved(&ctx.state_dir).is_some_and(|it| !it.members.is_empty());
    let saves_names = Arc::new(AtomicBool::new(has_saved));
    let needs_names = Arc::clone(&saves_names);
    cache.subscribe(move |change, all| {
        if !needs_names.load(SeqCst) && brings_list(change, all, &own) {
            needs_names.store(true, SeqCst);
            let _ = tell.send(None);
        }
        let is_new = |key: &[u8]| key == keys::restored();
        if change == Change::Listed || matches!(change, Change::Key { key, .. } if is_new(key)) {
            may_lack.store(all.get(&keys::restored()).is_some(), SeqCst);
        }
        match change {
            Change::Key { key, .. } if key.starts_with(&hosts) => drop(tell.send(None)),
            // A host that gives back writes addresses whose routes exist already, and drops those that have moved to
            // a host that has not given them back yet. The reconciler knows both.
            Change::Key { key, before, now }
                if may_lack.load(SeqCst)
                    && (key.starts_with(&agents) || is_awaited(all, key, now.or(before))) =>
            {
                for kind in [Kind::Hub, Kind::Router] {
                    inbox.add(Key::Kind(kind), Duration::ZERO);
                }
                let _ = tell.send(None);
            }
            // The saved mesh has the services, and the backends and names of other hosts.
            Change::Key { key, .. } if key.starts_with(&services) => drop(tell.send(None)),
            Change::Key { key, before, now } if key.starts_with(&attachments) => {
                let is_backend = || before.into_iter().chain(now).any(may_be_backend);
                if !key.starts_with(&own) && (needs_names.load(SeqCst) || is_backend()) {
                    let _ = tell.send(None);
                }
            }
            Change::Key { key, before, now } => {
                if let Some(moved) = moved((&overlay, &host), all, key, [before, now]) {
                    let _ = tell.send(Some(moved));
                }
            }
            Change::Listed => drop(tell.send(None)),
            Change::Lost | Change::Resumed => {}
        }
    });
    let (store, cache) = (ctx.store_id()?, cache.clone());
    let (state_dir, host) = (ctx.state_dir.clone(), ctx.host.clone());
    let (changed, changes) = mpsc::sync_channel(1);
    std::thread::spawn(move || route(&told, store, &changed));
    // The disk must not hold up a route.
    std::thread::spawn(move || {
        let mut last = None;
        for () in changes {
            let copied = cache.read(|all| {
                let copied = mesh::Copied::of(all, (&state_dir, &host), saves_names.load(SeqCst));
                awaits.store(
                    copied.awaited.as_ref().is_some_and(|it| !it.is_empty()),
                    SeqCst,
                );
                copied
            });
            let (saved, awaited) = copied.finish(&cache, (&state_dir, &host));
            if saved.mesh.hosts.0.contains_key(&host) {
                let new = awaited.as_ref().filter(|_| awaited != last);
                match mesh::save(&state_dir, &saved, new) {
                    Ok(()) => last = awaited,
                    Err(error) => {
                        tracing::warn!(%error, "a boot without the store would not find the other hosts");
                    }
                }
            }
            std::thread::sleep(SAVE);
        }
    });
    Ok(())
}

/// Whether a change gives a list `in` to a network, or to an attachment below the prefix `own`.
fn brings_list(change: Change<'_>, all: &Contents, own: &[u8]) -> bool {
    let has_list = |value: &[u8]| std::str::from_utf8(value).is_ok_and(|it| it.contains("\"in\":"));
    let networks = keys::networks();
    match change {
        Change::Key { key, now, .. } => {
            (key.starts_with(own) || key.starts_with(&networks)) && now.is_some_and(has_list)
        }
        Change::Listed => {
            let mut records = all.prefix(own).chain(all.prefix(&networks));
            records.any(|(_, value)| has_list(&value))
        }
        Change::Lost | Change::Resumed => false,
    }
}

/// Whether a key is the address of a host without an agent, as one is while it gives its records back.
fn is_awaited(all: &Contents, key: &[u8], value: Option<&[u8]>) -> bool {
    let held = keys::parse_address(key).and(value);
    let held = held.and_then(|value| decode::<AddressRecord>(key, value).ok());
    let host = held.as_ref().and_then(AddressRecord::host);
    host.is_some_and(|host| all.get(&keys::agent(host)).is_none())
}

fn route(told: &Receiver<Option<Moved>>, store: StoreId, changed: &mpsc::SyncSender<()>) {
    for moved in told {
        if let Some((tenant, ip, route)) = moved
            && let Err(error) = overlay::follow(&names::netns(&tenant, store), ip, route.as_ref())
        {
            // Whatever keeps the router from it has an event of its own.
            tracing::debug!(%error, "the reconciler is to add this route");
        }
        let _ = changed.try_send(());
    }
}

/// What a change of a key means for the routes, if anything. It looks up three keys.
fn moved(
    (overlay, own): (&Overlay, &str),
    all: &Contents,
    key: &[u8],
    values: [Option<&[u8]>; 2],
) -> Option<Moved> {
    fn get<T: serde::de::DeserializeOwned>(all: &Contents, key: &[u8]) -> Option<T> {
        decode(key, &all.get(key)?).ok()
    }
    let (network, ip) = keys::parse_address(key)?;
    let [before, now] = values.map(|value| {
        let held: AddressRecord = decode(key, value?).ok()?;
        place(&held, own).map(str::to_owned)
    });
    if before == now {
        return None;
    }
    let tenant = get::<NetworkRecord>(all, &keys::network(&network))?
        .spec
        .tenant?;
    let peer = now.and_then(|host| get(all, &keys::node(&host)).zip(get(all, &keys::vtep(&host))));
    Some((tenant, ip, peer.map(|peer| overlay.route(ip, &peer))))
}
