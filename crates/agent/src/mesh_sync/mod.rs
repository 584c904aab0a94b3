//! Follows the other hosts: each change of their addresses, names and backends goes straight to this host's routers.
//! The reconciler compares everything now and then, and whenever a single change cannot be applied.

mod changes;
mod progress;
mod save;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, Sender, SyncSender};
use std::time::Duration;

use crate::inbox::{WorkInbox, WorkKey};
use changes::{MeshChangePlanner, MeshSyncAction};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, ResolvedHostOptions, StoreAccessMode};
use netpipe_reconcile::ObjectKind;
use netpipe_registry::cache::RecordCache;
use netpipe_spec::TenantName;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::mesh::model::MeshChange;
use netpipe_tenants::{ConvergeScope, converge};
use progress::AppliedRevisionPublisher;
use save::MeshSaver;

pub(crate) use changes::is_store_complete_for_host;

/// The delay of a whole comparison while the store may be incomplete, so that one run covers many changes.
const RECONCILE_DELAY: Duration = Duration::from_secs(1);

const ROUTERS_WORK_KEY: WorkKey = WorkKey::Kind(ObjectKind::Router);

/// Work for the routers.
#[derive(Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "nearly every task is the large one"
)]
pub(crate) enum RouterWorkerMessage {
    Apply(TenantName, MeshChange),
    /// For a change that may concern any service.
    CompareServices,
    /// The sender is dropped when the earlier tasks are done.
    Finish(#[expect(dead_code, reason = "its end is the signal")] Sender<()>),
}

/// On a host of a fabric, returns the sender by which the probes have the services compared, and what saves the mesh.
pub(crate) fn start_router_sync_threads(
    ctx: &Context,
    settings: &ResolvedHostOptions,
    cache: &RecordCache,
    inbox: &Arc<WorkInbox>,
) -> Option<(Sender<RouterWorkerMessage>, Arc<MeshSaver>)> {
    let follower = MeshChangePlanner::new(ctx);
    let saver = Arc::new(MeshSaver::new(ctx, cache, &follower.shared));
    // Routes, names and backends have a thread each, because names and backends may each wait for another lock.
    let worker = |is_confirmed: bool, failed: fn(&Error, &WorkInbox)| {
        let shared = Arc::clone(&follower.shared);
        let settings = settings.clone();
        let cache = cache.clone();
        let inbox = Arc::clone(inbox);
        let (sender, tasks) = mpsc::channel();
        std::thread::spawn(move || {
            while let Ok(first) = tasks.recv() {
                let all = std::iter::once(first).chain(tasks.try_iter());
                let (_waiting, all): (Vec<_>, Vec<_>) =
                    all.partition(|it| matches!(it, RouterWorkerMessage::Finish(_)));
                if let Err(error) = open_context_without_store_wait(&settings, &cache)
                    .and_then(|ctx| apply_queued_router_changes(&ctx, all))
                {
                    shared.is_in_doubt.fetch_or(is_confirmed, SeqCst);
                    failed(&error, &inbox);
                }
            }
        });
        sender
    };
    let backends = worker(true, |error, inbox| {
        tracing::debug!(target: "netpipe::agent::backends", %error, "the reconciler is to change these backends");
        inbox.add(ROUTERS_WORK_KEY, Duration::ZERO);
    });
    let in_fabric = ctx.fabric_overlay().map(|_| {
        let routes = worker(false, |error, _| {
            // Whatever keeps the route from the router causes an event of its own.
            tracing::debug!(target: "netpipe::agent::mesh", %error, "the reconciler is to add this route");
        });
        let names = worker(true, |error, inbox| {
            tracing::debug!(target: "netpipe::agent::members", %error, "the reconciler is to add these names");
            inbox.add(ROUTERS_WORK_KEY, Duration::ZERO);
        });
        let thread = AppliedRevisionPublisher {
            settings: settings.clone(),
            cache: cache.clone(),
            shared: Arc::clone(&follower.shared),
            workers: [names.clone(), backends.clone()],
            saver: Arc::clone(&saver),
        };
        let (confirmer, wakes) = mpsc::sync_channel(1);
        std::thread::spawn(move || thread.run(&wakes));
        FabricWorkerChannels { routes, names, confirmer }
    });
    let probes = ctx.fabric_overlay().map(|_| {
        worker(false, |error, inbox| {
            tracing::debug!(target: "netpipe::agent::probes", %error, "the reconciler is to follow the unreachable hosts");
            inbox.add(ROUTERS_WORK_KEY, Duration::ZERO);
        })
    });
    let inbox = Arc::clone(inbox);
    cache.subscribe(move |event, contents| {
        for effect in follower.handle_cache_event(event, contents) {
            match (effect, &in_fabric) {
                (MeshSyncAction::Route(task), Some(to)) => drop(to.routes.send(task)),
                (MeshSyncAction::Name(task), Some(to)) => drop(to.names.send(task)),
                (MeshSyncAction::Backend(task), _) => drop(backends.send(task)),
                (MeshSyncAction::Save, Some(to)) => {
                    // The confirmer looks again by itself while the mesh is unsaved.
                    if !follower.shared.is_unsaved.swap(true, SeqCst) {
                        let _ = to.confirmer.try_send(());
                    }
                }
                (MeshSyncAction::Confirm, Some(to)) => drop(to.confirmer.try_send(())),
                (MeshSyncAction::Reconcile, Some(_)) => {
                    for kind in [ObjectKind::Hub, ObjectKind::Router] {
                        inbox.add(WorkKey::Kind(kind), Duration::ZERO);
                    }
                }
                (MeshSyncAction::ReconcileLater, _) => {
                    follower.shared.is_in_doubt.store(true, SeqCst);
                    inbox.add(ROUTERS_WORK_KEY, RECONCILE_DELAY);
                }
                (_, None) => {}
            }
        }
    });
    probes.zip(Some(saver))
}

/// The threads that only a host in a fabric has.
struct FabricWorkerChannels {
    routes: Sender<RouterWorkerMessage>,
    names: Sender<RouterWorkerMessage>,
    confirmer: SyncSender<()>,
}

/// A context that never waits for the store. During an outage, only the local copy has this host's newest records.
fn open_context_without_store_wait(
    settings: &ResolvedHostOptions,
    cache: &RecordCache,
) -> Result<Context> {
    let purpose = if cache.is_current() && !cache.is_store_unavailable() {
        StoreAccessMode::Report
    } else {
        StoreAccessMode::restore_with_timeout(Duration::ZERO)
    };
    settings.build_context(purpose, Interrupt::default())
}

/// Applies each tenant's changes in their order. The fault of one router does not hold up the others.
fn apply_queued_router_changes(ctx: &Context, tasks: Vec<RouterWorkerMessage>) -> Result<bool> {
    let mut by_tenant = BTreeMap::<_, Vec<_>>::new();
    let mut compares = false;
    for task in tasks {
        match task {
            RouterWorkerMessage::Apply(tenant, change) => {
                by_tenant.entry(tenant).or_default().push(change);
            }
            RouterWorkerMessage::CompareServices => compares = true,
            RouterWorkerMessage::Finish(_) => {}
        }
    }
    let scopes = by_tenant
        .iter()
        .map(|(tenant, all)| ConvergeScope::Mesh(tenant, all));
    let mut outcome = Ok(false);
    for scope in scopes.chain(compares.then_some(ConvergeScope::Services)) {
        outcome = outcome.and(converge(ctx, scope));
    }
    outcome
}
