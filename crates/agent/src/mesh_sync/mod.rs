//! Keeps this host's routers up to date as containers come and go on other hosts.
//!
//! Comparing whole routers with the records for each change would be slow. So `changes` turns each
//! change in the store into a few small tasks, which the worker threads in this file apply directly.
//! The full comparison, by the agent's *reconciler*, still runs periodically, and whenever a single
//! change cannot be applied.
//!
//! There are four workers, which run the same loop on separate queues:
//!
//! - `Routes` adds and removes the routes to other hosts' containers.
//! - `Names` updates the container names that access lists (firewall rules) refer to.
//! - `Backends` updates services and their backends. This worker also runs outside a fabric.
//! - `Probes` updates the services when the pings show that a host has gone down or come back.
//!
//! `progress` confirms to the other hosts how far this host has got, and `save` writes the mesh to
//! disk for starts without the store.

mod changes;
mod progress;
mod save;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{self, Sender, SyncSender};
use std::time::Duration;

use crate::inbox::{WorkInbox, WorkKey};
use changes::{MeshChangePlanner, MeshSyncAction, MeshSyncProgressFlags};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, ResolvedHostOptions, StoreAccessMode};
use netpipe_reconcile::ObjectKind;
use netpipe_registry::cache::RecordCache;
use netpipe_spec::TenantName;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::mesh::model::IncrementalRouterUpdate;
use netpipe_tenants::{ConvergeScope, converge};
use progress::AppliedRevisionPublisher;
use save::MeshSaver;

pub(crate) use changes::is_store_complete_for_host;

/// The delay of a full comparison while the store may be incomplete, so that one run covers many
/// changes.
const RECONCILE_DELAY: Duration = Duration::from_secs(1);

const ROUTERS_WORK_KEY: WorkKey = WorkKey::Kind(ObjectKind::Router);

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "nearly every task is the large one")]
pub(crate) enum RouterWorkerMessage {
    /// Applies one change to this tenant's router.
    Apply(TenantName, IncrementalRouterUpdate),
    /// Compares all services, after a change that may concern any of them.
    CompareServices,
    /// A marker with which a thread waits for the worker. The sender is dropped once all earlier
    /// tasks are done, which wakes up its receiver.
    Finish(#[expect(dead_code, reason = "its end is the signal")] Sender<()>),
}

/// Starts the threads that update the routers.
///
/// On a fabric host, returns the sender through which the prober (the thread that pings the other
/// hosts) requests a comparison of the services, and the mesh saver. Outside a fabric the result is
/// `None`, but the worker for backends runs all the same.
pub(crate) fn start_router_sync_threads(
    ctx: &Context,
    settings: &ResolvedHostOptions,
    cache: &RecordCache,
    inbox: &Arc<WorkInbox>,
) -> Option<(Sender<RouterWorkerMessage>, Arc<MeshSaver>)> {
    let planner = MeshChangePlanner::new(ctx);
    let saver = Arc::new(MeshSaver::new(ctx, cache, &planner.shared));

    // Routes, names and backends each get their own thread, because updates of names and backends
    // may each wait for a different lock.
    let spawner = WorkerSpawner { settings, cache, inbox, shared: &planner.shared };
    let backend_tx = spawner.spawn(Worker::Backends);
    let is_in_fabric = ctx.local_fabric_overlay_config().is_some();
    let fabric_channels =
        is_in_fabric.then(|| spawner.spawn_route_name_and_revision_threads(&backend_tx, &saver));
    let probe_tx = is_in_fabric.then(|| spawner.spawn(Worker::Probes));

    // Plan the actions for each change in the store, and hand them to the workers. A failed send
    // means that the worker has ended, and is ignored.
    let inbox = Arc::clone(inbox);
    cache.subscribe(move |event, contents| {
        for action in planner.handle_cache_event(event, contents) {
            match action {
                MeshSyncAction::Backend(task) => drop(backend_tx.send(task)),
                // The store may lack some records, so the reconciler decides. Until the routers
                // have been verified, this host does not report the change as applied.
                MeshSyncAction::ReconcileLater => {
                    planner.shared.needs_verification.store(true, SeqCst);
                    inbox.add(ROUTERS_WORK_KEY, RECONCILE_DELAY);
                }
                // The remaining actions concern a fabric, and are dropped outside one.
                fabric_action => {
                    if let Some(channels) = &fabric_channels {
                        channels.dispatch(fabric_action, &planner, &inbox);
                    }
                }
            }
        }
    });
    Some((probe_tx?, saver))
}

/// A thread that updates the routers, named after what it updates.
#[derive(Debug, Clone, Copy)]
enum Worker {
    Backends,
    Routes,
    Names,
    /// Disables the backends of the hosts that the prober finds unreachable.
    Probes,
}

impl Worker {
    /// Leaves the changes of a failed batch to the reconciler.
    fn leave_failed_batch_to_reconciler(
        self,
        error: &Error,
        shared: &MeshSyncProgressFlags,
        inbox: &WorkInbox,
    ) {
        // Other hosts wait for names and backends, so the routers must be verified before this host
        // reports these changes as applied.
        if matches!(self, Self::Backends | Self::Names) {
            shared.needs_verification.store(true, SeqCst);
        }
        tracing::debug!(worker = ?self, %error, "leaving these changes to the reconciler");

        // A route needs no retry: whatever prevents adding it also causes an event for the reconciler.
        if !matches!(self, Self::Routes) {
            inbox.add(ROUTERS_WORK_KEY, Duration::ZERO);
        }
    }
}

/// What each thread gets a copy of.
struct WorkerSpawner<'a> {
    settings: &'a ResolvedHostOptions,
    cache: &'a RecordCache,
    inbox: &'a Arc<WorkInbox>,
    shared: &'a Arc<MeshSyncProgressFlags>,
}

impl WorkerSpawner<'_> {
    fn spawn(&self, worker: Worker) -> Sender<RouterWorkerMessage> {
        let shared = Arc::clone(self.shared);
        let settings = self.settings.clone();
        let cache = self.cache.clone();
        let inbox = Arc::clone(self.inbox);

        let (sender, tasks) = mpsc::channel();
        std::thread::spawn(move || {
            run_router_worker(&tasks, &settings, &cache, |error| {
                worker.leave_failed_batch_to_reconciler(error, &shared, &inbox);
            });
        });
        sender
    }

    fn spawn_route_name_and_revision_threads(
        &self,
        backends: &Sender<RouterWorkerMessage>,
        saver: &Arc<MeshSaver>,
    ) -> FabricWorkerChannels {
        let routes = self.spawn(Worker::Routes);
        let names = self.spawn(Worker::Names);

        let publisher = AppliedRevisionPublisher {
            settings: self.settings.clone(),
            cache: self.cache.clone(),
            shared: Arc::clone(self.shared),
            workers: [names.clone(), backends.clone()],
            saver: Arc::clone(saver),
        };
        // The channel holds one wake-up, so that many changes in a row wake the publisher once.
        let (publisher_wake, wake_rx) = mpsc::sync_channel(1);
        std::thread::spawn(move || publisher.run(&wake_rx));
        FabricWorkerChannels { routes, names, publisher_wake }
    }
}

/// Applies `tasks` in batches, until all their senders are dropped.
fn run_router_worker(
    tasks: &mpsc::Receiver<RouterWorkerMessage>,
    settings: &ResolvedHostOptions,
    cache: &RecordCache,
    on_failure: impl Fn(&Error),
) {
    while let Ok(first) = tasks.recv() {
        // Take all the tasks that are waiting as one batch. Hold its `Finish` markers until the
        // batch is done: dropping a marker signals its completion.
        let batch = std::iter::once(first).chain(tasks.try_iter());
        let (_finish_markers, batch): (Vec<_>, Vec<_>) =
            batch.partition(|task| matches!(task, RouterWorkerMessage::Finish(_)));

        let result = open_context_without_store_wait(settings, cache)
            .and_then(|ctx| apply_queued_router_changes(&ctx, batch));
        if let Err(error) = result {
            on_failure(&error);
        }
    }
}

struct FabricWorkerChannels {
    routes: Sender<RouterWorkerMessage>,
    names: Sender<RouterWorkerMessage>,
    publisher_wake: SyncSender<()>,
}

impl FabricWorkerChannels {
    fn dispatch(&self, action: MeshSyncAction, planner: &MeshChangePlanner, inbox: &WorkInbox) {
        match action {
            MeshSyncAction::Route(task) => drop(self.routes.send(task)),
            MeshSyncAction::Name(task) => drop(self.names.send(task)),
            MeshSyncAction::Save => {
                // Wake the publisher thread only for the first unsaved change. While any change is
                // unsaved, that thread rechecks by itself.
                let was_unsaved = planner.shared.is_unsaved.swap(true, SeqCst);
                if !was_unsaved {
                    let _ = self.publisher_wake.try_send(());
                }
            }
            MeshSyncAction::Confirm => {
                let _ = self.publisher_wake.try_send(());
            }
            MeshSyncAction::Reconcile => {
                for kind in [ObjectKind::Hub, ObjectKind::Router] {
                    inbox.add(WorkKey::Kind(kind), Duration::ZERO);
                }
            }
            // Do nothing: the caller handles these actions, because hosts outside a fabric need
            // them too.
            MeshSyncAction::Backend(_) | MeshSyncAction::ReconcileLater => {}
        }
    }
}

/// Opens a context that does not wait for the store, unless neither the cache nor the copy on disk
/// is usable.
///
/// During an outage, the context uses this host's copy of the records on disk, which is then the
/// only place that has this host's newest records.
fn open_context_without_store_wait(
    settings: &ResolvedHostOptions,
    cache: &RecordCache,
) -> Result<Context> {
    // Read from the in-memory cache if that is current. Otherwise give the store no time to answer.
    let access_mode = if cache.is_current() && !cache.is_store_unavailable() {
        StoreAccessMode::Report
    } else {
        StoreAccessMode::restore_access_mode_with_timeout(Duration::ZERO)
    };
    settings.build_context(access_mode, Interrupt::default())
}

/// Applies each tenant's changes in order. A failure in one router does not hold up the other
/// routers.
fn apply_queued_router_changes(ctx: &Context, tasks: Vec<RouterWorkerMessage>) -> Result<()> {
    // Group the changes by tenant. Any number of requests to compare the services need just one
    // comparison.
    let mut by_tenant = BTreeMap::<_, Vec<_>>::new();
    let mut compare_services = false;
    for task in tasks {
        match task {
            RouterWorkerMessage::Apply(tenant, change) => {
                by_tenant.entry(tenant).or_default().push(change);
            }
            RouterWorkerMessage::CompareServices => compare_services = true,
            RouterWorkerMessage::Finish(_) => {}
        }
    }

    // Go on after a failure, and return the first error.
    let mut outcome = Ok(());
    for (tenant, changes) in &by_tenant {
        let result = converge(ctx, ConvergeScope::Mesh(tenant, changes));
        outcome = outcome.and(result.map(drop));
    }
    if compare_services {
        let result = converge(ctx, ConvergeScope::Services);
        outcome = outcome.and(result.map(drop));
    }
    outcome
}
