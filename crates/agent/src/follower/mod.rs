//! Follows the other hosts: each change of their addresses, names and backends goes straight to this host's routers.
//! The reconciler compares everything now and then, and whenever a single change cannot be applied.

mod changes;
mod confirm;
mod save;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, Sender, SyncSender};
use std::time::Duration;

use crate::inbox::{Inbox, Key};
use changes::{Effect, Follower};
use confirm::Confirmer;
use netpipe_base::{Error, Result};
use netpipe_context::{Context, Purpose, Settings};
use netpipe_reconcile::Kind;
use netpipe_registry::cache::RecordCache;
use netpipe_spec::TenantName;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::mesh::model::MeshChange;
use netpipe_tenants::{Scope, converge};
use save::Saver;

pub(crate) use changes::is_in_store;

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
    /// The sender is dropped when the earlier tasks are done.
    Finish(#[expect(dead_code, reason = "its end is the signal")] Sender<()>),
}

/// On a host of a fabric, returns the sender by which the probes have the services compared, and what saves the mesh.
pub(crate) fn start(
    ctx: &Context,
    settings: &Settings,
    cache: &RecordCache,
    inbox: &Arc<Inbox>,
) -> Option<(Sender<Task>, Arc<Saver>)> {
    let follower = Follower::new(ctx);
    let saver = Arc::new(Saver::new(ctx, cache, &follower.shared));
    // Routes, names and backends have a thread each, because names and backends may each wait for another lock.
    let worker = |is_confirmed: bool, failed: fn(&Error, &Inbox)| {
        let shared = Arc::clone(&follower.shared);
        let (settings, cache, inbox) = (settings.clone(), cache.clone(), Arc::clone(inbox));
        let (sender, tasks) = mpsc::channel();
        std::thread::spawn(move || {
            while let Ok(first) = tasks.recv() {
                let all = std::iter::once(first).chain(tasks.try_iter());
                let (_waiting, all): (Vec<_>, Vec<_>) =
                    all.partition(|it| matches!(it, Task::Finish(_)));
                if let Err(error) = context(&settings, &cache).and_then(|ctx| run(&ctx, all)) {
                    shared.is_in_doubt.fetch_or(is_confirmed, SeqCst);
                    failed(&error, &inbox);
                }
            }
        });
        sender
    };
    let backends = worker(true, |error, inbox| {
        tracing::debug!(target: "netpipe::agent::backends", %error, "the reconciler is to change these backends");
        inbox.add(ROUTERS, Duration::ZERO);
    });
    let in_fabric = ctx.overlay().map(|_| {
        let routes = worker(false, |error, _| {
            // Whatever keeps the route from the router causes an event of its own.
            tracing::debug!(target: "netpipe::agent::mesh", %error, "the reconciler is to add this route");
        });
        let names = worker(true, |error, inbox| {
            tracing::debug!(target: "netpipe::agent::members", %error, "the reconciler is to add these names");
            inbox.add(ROUTERS, Duration::ZERO);
        });
        let thread = Confirmer {
            settings: settings.clone(),
            cache: cache.clone(),
            shared: Arc::clone(&follower.shared),
            workers: [names.clone(), backends.clone()],
            saver: Arc::clone(&saver),
        };
        let (confirmer, wakes) = mpsc::sync_channel(1);
        std::thread::spawn(move || thread.run(&wakes));
        InFabric { routes, names, confirmer }
    });
    let probes = ctx.overlay().map(|_| {
        worker(false, |error, inbox| {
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
                (Effect::Save, Some(to)) => {
                    // The confirmer looks again by itself while the mesh is unsaved.
                    if !follower.shared.is_unsaved.swap(true, SeqCst) {
                        let _ = to.confirmer.try_send(());
                    }
                }
                (Effect::Confirm, Some(to)) => drop(to.confirmer.try_send(())),
                (Effect::Reconcile, Some(_)) => {
                    for kind in [Kind::Hub, Kind::Router] {
                        inbox.add(Key::Kind(kind), Duration::ZERO);
                    }
                }
                (Effect::ReconcileLater, _) => {
                    follower.shared.is_in_doubt.store(true, SeqCst);
                    inbox.add(ROUTERS, RECONCILE_DELAY);
                }
                (_, None) => {}
            }
        }
    });
    probes.zip(Some(saver))
}

/// The threads that only a host in a fabric has.
struct InFabric {
    routes: Sender<Task>,
    names: Sender<Task>,
    confirmer: SyncSender<()>,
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
fn run(ctx: &Context, tasks: Vec<Task>) -> Result<bool> {
    let (mut by_tenant, mut compares) = (BTreeMap::<_, Vec<_>>::new(), false);
    for task in tasks {
        match task {
            Task::Apply(tenant, change) => by_tenant.entry(tenant).or_default().push(change),
            Task::CompareServices => compares = true,
            Task::Finish(_) => {}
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
