//! Follows the other hosts: each change of their addresses, names and backends goes straight to this host's routers.
//! The reconciler compares everything now and then, and whenever a single change cannot be applied.

mod changes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, Sender, SyncSender};
use std::time::Duration;

use crate::inbox::{Inbox, Key};
use changes::{Effect, Follower};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, Purpose, Settings};
use netpipe_reconcile::Kind;
use netpipe_registry::cache::RecordCache;
use netpipe_spec::TenantName;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::mesh::model::MeshChange;
use netpipe_tenants::mesh::{self, CopiedMesh};
use netpipe_tenants::{Scope, converge};

pub(crate) use changes::is_in_store;

/// The least time between two saves of the mesh.
const SAVE: Duration = Duration::from_secs(2);

/// The delay of a whole comparison while the store may be incomplete, so that one run covers many changes.
const RECONCILE_DELAY: Duration = Duration::from_secs(1);

const ROUTERS: Key = Key::Kind(Kind::Router);

/// Work for the routers.
#[derive(Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "nearly every task is the large one"
)]
pub(crate) enum Task {
    Apply(TenantName, MeshChange),
    /// For a change that may concern any service.
    CompareServices,
}

/// On a host of a fabric, returns the sender by which the probes have the services compared.
pub(crate) fn start(
    ctx: &Context,
    settings: &Settings,
    cache: &RecordCache,
    inbox: &Arc<Inbox>,
) -> Option<Sender<Task>> {
    // Routes, names and backends have a thread each, because names and backends may each wait for another lock.
    let worker = |failed: fn(&Error, &Inbox)| {
        let (settings, cache, inbox) = (settings.clone(), cache.clone(), Arc::clone(inbox));
        let (sender, tasks) = mpsc::channel();
        std::thread::spawn(move || {
            while let Ok(first) = tasks.recv() {
                let all = std::iter::once(first).chain(tasks.try_iter());
                if let Err(error) = context(&settings, &cache).and_then(|ctx| run(&ctx, all)) {
                    failed(&error, &inbox);
                }
            }
        });
        sender
    };
    let backends = worker(|error, inbox| {
        tracing::debug!(target: "netpipe::agent::backends", %error, "the reconciler is to change these backends");
        inbox.add(ROUTERS, Duration::ZERO);
    });
    let follower = Follower::new(ctx);
    let in_fabric = ctx.overlay().map(|_| InFabric {
        routes: worker(|error, _| {
            // Whatever keeps the route from the router causes an event of its own.
            tracing::debug!(target: "netpipe::agent::mesh", %error, "the reconciler is to add this route");
        }),
        names: worker(|error, inbox| {
            tracing::debug!(target: "netpipe::agent::members", %error, "the reconciler is to add these names");
            inbox.add(ROUTERS, Duration::ZERO);
        }),
        saves: saver(ctx, cache, &follower),
    });
    let probes = ctx.overlay().map(|_| {
        worker(|error, inbox| {
            tracing::debug!(target: "netpipe::agent::probes", %error, "the reconciler is to follow the unreachable hosts");
            inbox.add(ROUTERS, Duration::ZERO);
        })
    });
    let inbox = Arc::clone(inbox);
    cache.subscribe(move |event, contents| {
        for effect in follower.effects(event, contents) {
            match (effect, &in_fabric) {
                (Effect::Route(task), Some(to)) => drop(to.routes.send(task)),
                (Effect::Name(task), Some(to)) => drop(to.names.send(task)),
                (Effect::Backend(task), _) => drop(backends.send(task)),
                (Effect::Save, Some(to)) => drop(to.saves.try_send(())),
                (Effect::Reconcile, Some(_)) => {
                    for kind in [Kind::Hub, Kind::Router] {
                        inbox.add(Key::Kind(kind), Duration::ZERO);
                    }
                }
                (Effect::ReconcileLater, _) => inbox.add(ROUTERS, RECONCILE_DELAY),
                (_, None) => {}
            }
        }
    });
    probes
}

/// The threads that only a host in a fabric has.
struct InFabric {
    routes: Sender<Task>,
    names: Sender<Task>,
    saves: SyncSender<()>,
}

/// A context that never waits for the store. During an outage, only the local copy has this host's newest records.
fn context(settings: &Settings, cache: &RecordCache) -> Result<Context> {
    let purpose = match cache.is_current() && !cache.is_away() {
        true => Purpose::Report,
        false => Purpose::restore_within(Duration::ZERO),
    };
    settings.context(purpose, Interrupt::default())
}

/// Applies each tenant's changes in their order. The fault of one router does not hold up the others.
fn run(ctx: &Context, tasks: impl Iterator<Item = Task>) -> Result<bool> {
    let (mut by_tenant, mut compares) = (BTreeMap::<_, Vec<_>>::new(), false);
    for task in tasks {
        match task {
            Task::Apply(tenant, change) => by_tenant.entry(tenant).or_default().push(change),
            Task::CompareServices => compares = true,
        }
    }
    let scopes = by_tenant
        .iter()
        .map(|(tenant, all)| Scope::Mesh(tenant, all));
    let mut outcome = Ok(false);
    for scope in scopes.chain(compares.then_some(Scope::Services)) {
        outcome = outcome.and(converge(ctx, scope));
    }
    outcome
}

/// Starts the thread that saves the mesh for a boot without the store. The disk must not hold up a route.
fn saver(ctx: &Context, cache: &RecordCache, follower: &Follower) -> SyncSender<()> {
    let (state_dir, host, cache) = (ctx.state_dir.clone(), ctx.host.clone(), cache.clone());
    let (shared, (sender, saves)) = (Arc::clone(&follower.shared), mpsc::sync_channel(1));
    std::thread::spawn(move || {
        let mut last = None;
        for () in saves {
            let copied = cache.read(|all| {
                let copied =
                    CopiedMesh::of(all, &state_dir, &host, shared.saves_names.load(SeqCst));
                let awaits = copied.awaited.as_ref().is_some_and(|it| !it.is_empty());
                shared.awaits_hosts.store(awaits, SeqCst);
                copied
            });
            let (saved, awaited) = copied.finish(&cache, &state_dir, &host);
            if saved.mesh.hosts.0.contains_key(&host) {
                let new = awaited.as_ref().filter(|_| awaited != last);
                match mesh::save(&state_dir, &saved, new) {
                    Ok(()) => last = awaited,
                    Err(error) => {
                        tracing::warn!(target: "netpipe::agent::mesh", %error, "a boot without the store would not find the other hosts");
                    }
                }
            }
            std::thread::sleep(SAVE);
        }
    });
    sender
}
