//! Follows the health of this host's containers, and writes it to netpipe's records.
//! `handle_engine_event` queues `HealthJob`s, and `dispatch` names the method that runs each.
//!
//! The *engine* is Docker or Podman. What the tracker knows about a container is its *tracked
//! state*, which is kept in memory. The jobs move that knowledge along:
//!
//! - `Ask` fills the tracked state from the engine, as after a container's start, and queues a
//!   `Write`.
//! - `Write` copies the tracked state to the container's records, and queues a `Route` for a
//!   backend.
//! - `Route` updates the routers from the written records.
//! - `Review`, `Poll` and `Sidecars` look for what the events leave out: dropped events, stopping
//!   Podman containers, and sidecars. All three lead to more `Ask`s.
//!
//! Suppose three containers are the *backends* of a service, and share its connections. When one of
//! them fails its health check or is told to stop, it should get no new connections. The routers go
//! by the record of the container's interface, its *attachment*, so this tracker listens to the
//! engine's events and updates that record.
//!
//! Speed matters, because a stopping container gets new connections until its record changes.
//! Record writes therefore have their own queue, and never wait for an engine, which may have the
//! container locked. Engine queries use a second queue.
//!
//! The same tracker feeds the *discovery API*, a read-only Docker API through which a container,
//! the *discovery client*, sees the others in its networks. For that, each record holds a
//! *listing*, a description of its container. A *sidecar*, which shares the network namespace of a
//! *main* container, has no record of its own, and appears in the main container's listing.

mod attachment_index;
mod sidecars;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::discovery::short_container_id;
use crate::event_loop::{self, WorkQueueMessage, WorkRunner};
use crate::inbox::WorkKey;
use crate::queue::{
    EVENT_COALESCE_DELAY, RankedWorkKey, WorkHealthChange, WorkOutcome, WorkPriority,
};
use crate::status::REPAIR_HINT;
use crate::work::AgentSharedResources;
use netpipe_attach::record_update;
use netpipe_base::{ErrorKind, Result, lock_ignoring_poison, unix_now_secs};
use netpipe_containers::events::{ContainerHealthEvent, EngineEvent};
use netpipe_containers::runc_init::SHORT_ID_LEN;
use netpipe_containers::{engine_socket, engine_status};
use netpipe_context::Context;
use netpipe_context::agent::{self, UnrepairedProblemReport};
use netpipe_registry::discovery_listing::{ContainerDescription, ContainerDiscoveryRecord};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::record_change::{RecordCacheEvent, RecordChange};
use netpipe_spec::{BackendHealth, escape_and_truncate};
use netpipe_tenants::{ConvergeScope, converge};
use state::ContainerHealthState;

/// The usual interval between resyncs of the tracked containers, needed because Docker drops events
/// for a slow reader.
const RESYNC_INTERVAL: Duration = Duration::from_mins(1);

/// The delay before retrying a job whose engine or store did not respond.
const ENGINE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The interval for polling Podman for containers that are stopping.
const PODMAN_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The ID prefix that matches every container.
const ANY_CONTAINER_ID: &str = "";

/// A job in one of the health tracker's queues. Containers are identified by their short IDs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum HealthJob {
    /// Writes a container's health to its attachment records.
    Write(String),
    /// Applies the backend records written since the last such job to the routers.
    Route,
    /// Queries the engine for a container's health.
    Ask(String),
    /// Runs the periodic resync: queues an engine query for each tracked container that is due.
    Review,
    /// Polls the Podman at this socket for containers that are stopping.
    Poll(PathBuf),
    /// Finds sidecars among the containers of the engine at this socket whose IDs start with this
    /// prefix.
    Sidecars(PathBuf, String),
}

impl RankedWorkKey for HealthJob {
    /// Lower than the default, because when hundreds of containers stop, all runs wait for the same
    /// store or engine.
    const MAX_CONCURRENT_RUNS: usize = 16;

    fn rank(&self) -> Option<u8> {
        // These jobs need no order among them, and a job without a rank waits for no other.
        None
    }
}

/// Follows the health of this host's service backends and of the containers that the discovery API
/// lists, and writes it to their attachment records.
pub struct HealthTracker {
    shared: Arc<AgentSharedResources>,
    /// The tracked state of each container, by its short ID.
    containers: Mutex<BTreeMap<String, ContainerHealthState>>,
    attachments: attachment_index::AttachmentsByContainerId,
    /// Maps each sidecar's short ID to the short ID of the main container, whose network namespace
    /// the sidecar shares.
    main_by_sidecar: Mutex<BTreeMap<String, String>>,
    /// The sockets of the engines whose event streams are connected.
    connected: Mutex<BTreeSet<PathBuf>>,
    /// For each Podman socket, the short IDs of the tracked containers that are polled there.
    polled: Mutex<BTreeMap<PathBuf, BTreeSet<String>>>,
    /// Written records that are not yet applied to the routers. They are applied in one batch: with
    /// one update per record, the last of many stopping replicas would wait for all the others.
    unrouted: Mutex<Vec<AttachmentRecord>>,
    /// The queue of jobs that write records and update routers.
    writes: UnboundedSender<WorkQueueMessage<HealthJob>>,
    /// The queue of jobs that query an engine.
    queries: UnboundedSender<WorkQueueMessage<HealthJob>>,
}

/// Starts the tracker's two queues in a thread, and subscribes the tracker to the record cache.
pub fn start_tracker(shared: Arc<AgentSharedResources>) -> Result<Arc<HealthTracker>> {
    let (writes, write_rx) = unbounded_channel();
    let (queries, query_rx) = unbounded_channel();
    let tracker = Arc::new(HealthTracker {
        shared,
        containers: Mutex::default(),
        attachments: Default::default(),
        main_by_sidecar: Mutex::default(),
        connected: Mutex::default(),
        polled: Mutex::default(),
        unrouted: Mutex::default(),
        writes,
        queries,
    });

    let runtime = netpipe_sys::watch::new_current_thread_runtime()?;
    let runner = Arc::clone(&tracker);
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = event_loop::run_work_queue_until_stopped(write_rx, &runner) => {}
                _ = event_loop::run_work_queue_until_stopped(query_rx, &runner) => {}
            }
        });
    });

    // Let the discovery server request a review of all containers.
    let queries = tracker.queries.clone();
    let review = move || {
        let message =
            WorkQueueMessage::Add(HealthJob::Review, Duration::ZERO, WorkPriority::Engine);
        let _ = queries.send(message);
    };
    let _ = tracker
        .shared
        .discovery
        .request_review
        .set(Box::new(review));

    // Learn which host this is. The argument of `open_read_context` selects an engine, and `None`
    // keeps the one in the agent's settings.
    let host = tracker.shared.open_read_context(None)?.host;
    let weak = Arc::downgrade(&tracker);
    tracker.shared.cache.subscribe(move |event, contents| {
        let Some(tracker) = weak.upgrade() else {
            return;
        };
        tracker
            .attachments
            .apply_cache_event(event, contents, &host);
        tracker.handle_cache_event(event);
    });
    Ok(tracker)
}

impl WorkRunner<HealthJob> for Arc<HealthTracker> {
    type Subject = ();

    /// Runs `job` in a thread of its own, because jobs block on the store or on an engine.
    async fn run(&self, job: HealthJob) -> ((), WorkOutcome) {
        let (outcome_tx, outcome_rx) = oneshot::channel();
        let tracker = Self::clone(self);
        let thread = std::thread::Builder::new()
            .spawn(move || drop(outcome_tx.send(tracker.dispatch(&job))));
        if let Err(error) = thread {
            return ((), WorkOutcome::Failed(error.to_string()));
        }

        let crashed = |_| WorkOutcome::Failed("the worker has crashed".into());
        ((), outcome_rx.await.unwrap_or_else(crashed))
    }

    /// Warns about a job that fails, and withdraws the warning on any other change. The "health" in
    /// this name is the job's, not a container's.
    fn report_health_change(&self, job: HealthJob, (): (), change: WorkHealthChange) {
        let problem = match change {
            WorkHealthChange::Failed(reason) | WorkHealthChange::StillFailing(reason) => {
                self.describe_failure(&job, &reason)
            }
            _ => None,
        };
        if let Some(warning) = agent::replace_active_warnings(&format!("{job:?}"), problem) {
            self.shared.reporter.warn(&warning);
        }
    }
}

impl HealthTracker {
    /// Queues the queries that a change in the cached records calls for.
    fn handle_cache_event(&self, event: &RecordCacheEvent<'_>) {
        match event {
            // The record of an interface on this host has changed. It concerns the tracker if the
            // container is a backend, or is listed by the discovery API.
            RecordCacheEvent::Changed(_, RecordChange::OwnAttachment(change)) => {
                let discovery = &self.shared.discovery;
                if let Some(backend) = change.now.get_if_backend() {
                    self.queue_query_if_record_differs(backend);
                } else if discovery.is_used()
                    && let Some(record) = change.now.get()
                    && discovery.needs_listing(record)
                {
                    self.queue_query_if_record_differs(record);
                }
            }
            // The cache has loaded the records afresh or resumed watching them, so review all
            // containers.
            RecordCacheEvent::Listed | RecordCacheEvent::Resumed => {
                self.enqueue(HealthJob::Review, Duration::ZERO);
            }
            _ => {}
        }
    }

    /// Builds the problem report for a failed job, or returns `None` if such a failure is not
    /// reported.
    fn describe_failure(&self, job: &HealthJob, reason: &str) -> Option<UnrepairedProblemReport> {
        let (name, detail) = match job {
            HealthJob::Write(id) | HealthJob::Ask(id) => {
                let name = self
                    .attachments
                    .container_name(id)
                    .unwrap_or_else(|| id.clone());
                let detail = format!("cannot update the health of container `{name}`: {reason}");
                (name, detail)
            }
            HealthJob::Route => (
                "services".to_owned(),
                format!("cannot change the backends of a service: {reason}"),
            ),
            _ => return None,
        };
        Some(UnrepairedProblemReport::new(
            "agent",
            name,
            detail,
            REPAIR_HINT,
        ))
    }

    /// Handles an event from the engine at `socket`, without blocking.
    pub fn handle_engine_event(&self, socket: &Path, event: &EngineEvent) {
        self.update_clients_and_sidecars(socket, event);
        self.update_tracked_health(socket, event);
    }

    /// Forgets a removed container as a discovery client and as a sidecar. Has a started container
    /// checked for service labels, and for being a sidecar.
    fn update_clients_and_sidecars(&self, socket: &Path, event: &EngineEvent) {
        match event {
            EngineEvent::Removed { id, .. } => {
                self.shared.discovery.remove_client(id);
                self.remove_sidecar(short_container_id(id));
            }
            EngineEvent::Started { id, .. } => {
                self.shared
                    .memory
                    .services
                    .add_candidate_container(socket, id);
                self.queue_sidecar_search(socket, id);
            }
            _ => {}
        }
    }

    /// Applies an engine event to the tracked state, and queues the jobs that follow from it.
    fn update_tracked_health(&self, socket: &Path, event: &EngineEvent) {
        match event {
            EngineEvent::Connected => {
                // Events may have been missed while the engine was disconnected, so what is known
                // about each container no longer counts.
                for state in lock_ignoring_poison(&self.containers).values_mut() {
                    state.reset();
                }
                lock_ignoring_poison(&self.connected).insert(socket.into());
                self.enqueue(HealthJob::Review, Duration::ZERO);
            }
            // Keep the recorded health: the engine's containers may still be running.
            EngineEvent::Disconnected => _ = lock_ignoring_poison(&self.connected).remove(socket),
            EngineEvent::Started { id, was_paused, .. } => {
                self.update_container_state(id, |state| {
                    // A container that resumes from a pause is still in the same run, so what is
                    // known about that run stays valid.
                    if !was_paused {
                        state.mark_started();
                    }
                    FollowUp::QueryEngine
                });
            }
            EngineEvent::Stopped { id, .. } | EngineEvent::Removed { id, .. } => self
                .update_container_state(id, |state| {
                    state.mark_stopped();
                    // Confirm a stop with Podman, which may report the end of one run after the start of
                    // the next.
                    let is_podman = lock_ignoring_poison(&self.polled).contains_key(socket);
                    FollowUp::query_if(is_podman)
                }),
            EngineEvent::Health {
                id,
                event: health_event,
            } => {
                self.apply_health_event(id, *health_event);
            }
            // The event does not say how the health has changed. `Unclear` causes an engine query.
            EngineEvent::Changed { id } => {
                self.apply_health_event(id, ContainerHealthEvent::Unclear);
            }
            _ => {}
        }
    }

    fn apply_health_event(&self, id: &str, event: ContainerHealthEvent) {
        self.update_container_state(id, |state| FollowUp::query_if(state.apply_event(event)));
    }

    /// Applies `change` to a container's state, and queues a record write and the follow-up that
    /// `change` returns.
    fn update_container_state(
        &self,
        id: &str,
        change: impl FnOnce(&mut ContainerHealthState) -> FollowUp,
    ) {
        let Some(id) = id.get(..SHORT_ID_LEN) else {
            return;
        };

        let follow_up = change(
            lock_ignoring_poison(&self.containers)
                .entry(id.into())
                .or_default(),
        );
        self.enqueue(HealthJob::Write(id.into()), Duration::ZERO);
        if follow_up == FollowUp::QueryEngine {
            self.enqueue(HealthJob::Ask(id.into()), Duration::ZERO);
        }
    }

    /// Queues an engine query if the health or discovery data in `record` differs from the tracked
    /// state, or that state is unknown.
    ///
    /// Another process may have written the record, and may know of a container start whose event
    /// has not arrived yet.
    fn queue_query_if_record_differs(&self, record: &AttachmentRecord) {
        if let Some(id) = record.short_container_id()
            && self.differs_from_tracked_state(record)
        {
            self.enqueue(HealthJob::Ask(id.into()), Duration::ZERO);
        }
    }

    /// Returns whether `record` differs from its container's tracked state, or that state is
    /// unknown.
    fn differs_from_tracked_state(&self, record: &AttachmentRecord) -> bool {
        let current = self.record_with_current_health(record, &record.boot_id);
        current.as_ref() != Some(record)
    }

    /// Returns `record` updated with its container's current health and discovery listing, or
    /// `None` if too little is known.
    fn record_with_current_health(
        &self,
        record: &AttachmentRecord,
        boot_id: &str,
    ) -> Option<AttachmentRecord> {
        let discovery = &self.shared.discovery;
        let mut updated = record.clone();
        let needs_listing = discovery.needs_listing(record);
        let is_client = discovery.is_client_attachment(record);
        // The container is neither listed nor a backend, so just drop any leftover listing.
        if !needs_listing && record.backend.is_none() {
            updated.listing = None;
            return Some(updated);
        }

        // The record may say that Docker has yet to move the link into the container. Treat such a
        // link as moved: Docker has done so by the time it answers a query.
        let is_in_netns = |cookie| {
            record.boot_id == boot_id
                && (record.awaits_engine_move() || record.netns_cookie == cookie)
        };
        let containers = lock_ignoring_poison(&self.containers);
        let state = containers.get(record.short_container_id()?)?;
        let health = state.effective_health(
            record.tracked_health().unwrap_or(BackendHealth::Starting),
            is_in_netns,
        )?;

        // Rebuild the container's entry for the discovery API. Keep the recorded description until
        // the engine has supplied a new one.
        let recorded_description = record.listing.as_ref().map(|listing| &listing.container);
        let description = if needs_listing {
            state.description.as_ref().or(recorded_description)
        } else {
            None
        };
        let sidecar_ids = self.sidecars_of(record.short_container_id()?);
        updated.listing = description
            .cloned()
            .map(|container| ContainerDiscoveryRecord {
                container,
                health,
                uses_discovery: is_client,
                sidecars: sidecars::current_descriptions_and_health(
                    &sidecar_ids,
                    &containers,
                    record.listing.as_ref(),
                    is_in_netns,
                ),
            });

        updated.set_health(health);
        Some(updated)
    }

    fn enqueue(&self, job: HealthJob, delay: Duration) {
        let queue = match job {
            HealthJob::Write(_) | HealthJob::Route => &self.writes,
            _ => &self.queries,
        };
        // A send fails only after the event loop has ended.
        let _ = queue.send(WorkQueueMessage::Add(job, delay, WorkPriority::Engine));
    }

    fn dispatch(&self, job: &HealthJob) -> WorkOutcome {
        let outcome = match job {
            HealthJob::Write(id) => self.write_health_to_records(id),
            HealthJob::Route => self.apply_backends_to_routers(),
            HealthJob::Ask(id) => self.refresh_from_engine(id),
            HealthJob::Review => self.queue_periodic_resync(),
            HealthJob::Sidecars(socket, id) => self.discover_and_add_sidecars(socket, id),
            HealthJob::Poll(socket) => Ok(self.poll_podman_for_stopping(socket)),
        };

        outcome.unwrap_or_else(|error| match error.kind() {
            ErrorKind::Interrupted(_) => WorkOutcome::Done,
            // Just retry: the agent reports an unreachable engine or store as a separate problem.
            ErrorKind::Unreachable => WorkOutcome::Again(ENGINE_RETRY_DELAY),
            _ => WorkOutcome::Failed(error.to_string()),
        })
    }

    /// Queues a search for sidecars among the containers whose IDs start with `id`, if discovery is
    /// in use. An empty `id` matches all containers.
    fn queue_sidecar_search(&self, socket: &Path, id: &str) {
        if self.shared.discovery.is_used() {
            self.enqueue(
                HealthJob::Sidecars(socket.into(), id.into()),
                Duration::ZERO,
            );
        }
    }

    /// Starts tracking the sidecars among the containers whose IDs start with `id`. A container
    /// with attachments of its own is not a sidecar.
    fn discover_and_add_sidecars(&self, socket: &Path, id: &str) -> Result<WorkOutcome> {
        let ctx = self.shared.open_read_context(Some(socket))?;
        let has_own_attachments = !id.is_empty()
            && !self
                .attachments
                .find_records(&ctx, short_container_id(id))?
                .is_empty();
        if has_own_attachments || !engine_status::is_engine_running(socket) {
            return Ok(WorkOutcome::Done);
        }

        for (sidecar_id, main_id) in ctx
            .connect_engine()?
            .list_netns_sharing_containers(id, &ctx.interrupt)?
        {
            self.add_sidecar(
                short_container_id(&sidecar_id),
                short_container_id(&main_id),
            );
        }
        Ok(WorkOutcome::Done)
    }

    fn add_sidecar(&self, id: &str, main: &str) {
        lock_ignoring_poison(&self.main_by_sidecar).insert(id.into(), main.into());
        self.enqueue(HealthJob::Ask(id.into()), Duration::ZERO);
    }

    fn remove_sidecar(&self, id: &str) {
        if let Some(main) = lock_ignoring_poison(&self.main_by_sidecar).remove(id) {
            self.enqueue(HealthJob::Write(main), Duration::ZERO);
        }
    }

    fn sidecars_of(&self, main: &str) -> BTreeSet<String> {
        let main_by_sidecar = lock_ignoring_poison(&self.main_by_sidecar);
        main_by_sidecar
            .iter()
            .filter(|(_, main_id)| *main_id == main)
            .map(|(sidecar, _)| sidecar.clone())
            .collect()
    }

    /// Returns whether the tracker maintains this record: it has a health state, or needs an entry
    /// for the discovery API.
    fn is_tracked(&self, record: &AttachmentRecord) -> bool {
        record.tracked_health().is_some() || self.shared.discovery.needs_listing(record)
    }

    /// Returns the tracked attachments of a container, or of its main container if it is a sidecar.
    /// Stops tracking a container that has none.
    fn find_attachments_or_untrack(
        &self,
        ctx: &Context,
        id: &str,
    ) -> Result<Vec<AttachmentRecord>> {
        let main = lock_ignoring_poison(&self.main_by_sidecar).get(id).cloned();
        let mut attachments = self
            .attachments
            .find_records(ctx, main.as_deref().unwrap_or(id))?;
        attachments.retain(|record| self.is_tracked(record));

        if attachments.is_empty() {
            lock_ignoring_poison(&self.containers).remove(id);
            for ids in lock_ignoring_poison(&self.polled).values_mut() {
                ids.remove(id);
            }
        }
        Ok(attachments)
    }

    /// Writes the tracked health and listing of container `id` to its attachment records, or to
    /// those of its main container.
    fn write_health_to_records(&self, id: &str) -> Result<WorkOutcome> {
        let reader = self.shared.open_read_context(None)?;
        let mut outcome = WorkOutcome::Done;
        for record in self.find_attachments_or_untrack(&reader, id)? {
            let updated = self.record_with_current_health(&record, reader.boot_id()?);
            // Skip an unchanged record. If the record looks unchanged only because the cache lacks
            // an earlier write, that write triggers an engine query when it reaches the cache.
            // `updated` is also `None` while too little is known about the container.
            if updated.is_none_or(|updated| updated == record) {
                continue;
            }

            let ctx = self.shared.open_write_context(None)?;
            let boot_id = reader.boot_id()?;
            // Compute the update again from the stored record, which may be newer than the one read
            // above.
            let written =
                record_update::update_attachment_record_only(&ctx, &record.owner, |stored| {
                    if let Some(updated) = self.record_with_current_health(stored, boot_id) {
                        warn_if_too_large_for_discovery(&ctx, stored, &updated);
                        *stored = updated;
                    }
                });

            // A backend's new health takes effect when the routers are updated, so add its record
            // to the next batch.
            if let Ok(Some(stored)) = &written
                && stored.backend.is_some()
            {
                lock_ignoring_poison(&self.unrouted).push(stored.clone());
                self.enqueue(HealthJob::Route, Duration::ZERO);
            }
            if self.shared.flush_context(&ctx, written)?.is_none() {
                // Try again shortly, because the record has just been renamed or removed.
                outcome = WorkOutcome::Again(EVENT_COALESCE_DELAY);
            }
        }

        // Notify discovery directly, because the cache reports no changes during a store outage.
        if reader.records.is_offline() && self.shared.discovery.is_used() {
            self.shared.inbox.add(WorkKey::Discovery, Duration::ZERO);
        }
        Ok(outcome)
    }

    /// Applies the written backend records to the routers. A failure is not retried here, because
    /// the agent rechecks each changed backend a second later.
    fn apply_backends_to_routers(&self) -> Result<WorkOutcome> {
        let ctx = self.shared.open_write_context(None)?;
        let records = std::mem::take(&mut *lock_ignoring_poison(&self.unrouted));
        let result = converge(&ctx, ConvergeScope::Backends(&Vec::from_iter(&records)));
        self.shared
            .flush_context(&ctx, result)
            .map(|_| WorkOutcome::Done)
    }

    /// Queries the engines for a container's health, and queues the same query for its sidecars.
    fn refresh_from_engine(&self, id: &str) -> Result<WorkOutcome> {
        let attachments =
            self.find_attachments_or_untrack(&self.shared.open_read_context(None)?, id)?;
        let Some(record) = attachments.first() else {
            return Ok(WorkOutcome::Done);
        };

        // For a sidecar, `record` belongs to its main container, so the IDs differ.
        let is_main = record.short_container_id() == Some(id);
        if is_main {
            self.restore_recorded_sidecars(id, &attachments);
        }
        for sidecar in self.sidecars_of(id) {
            self.enqueue(HealthJob::Ask(sidecar), Duration::ZERO);
        }

        // Ask the running engines in turn, until one knows the container.
        let mut is_unknown_to_engine = false;
        for socket in self.engines_to_ask(record) {
            if !engine_status::is_engine_running(&socket) {
                continue;
            }
            let is_known = self.refresh_from_socket(socket, id, record)?;
            if is_known {
                return Ok(WorkOutcome::Done);
            }
            is_unknown_to_engine = true;
        }
        // No engine that answered knows the container, so it has been removed.
        if is_unknown_to_engine {
            self.remove_sidecar(id);
        }
        Ok(WorkOutcome::Done)
    }

    /// Tracks the sidecars that the attachments of container `main` list, so that a restarted agent
    /// keeps them until their engine has responded.
    fn restore_recorded_sidecars(&self, main: &str, attachments: &[AttachmentRecord]) {
        for listing in attachments
            .iter()
            .flat_map(|attachment| &attachment.listing)
        {
            for (description, _) in &listing.sidecars {
                self.add_sidecar(short_container_id(&description.id), main);
            }
        }
    }

    /// Returns the record's engine if it is connected, or each connected engine if it names none.
    fn engines_to_ask(&self, record: &AttachmentRecord) -> BTreeSet<PathBuf> {
        let mut engines = lock_ignoring_poison(&self.connected).clone();
        if let Some(record_engine) = &record.engine {
            engines.retain(|socket| engine_socket::is_same_socket(socket, record_engine));
        }
        engines
    }

    /// Queries the engine at `socket` for the health of container `id`, and stores the answer.
    /// Returns whether the engine knows `id`.
    ///
    /// `record` is an attachment of that container or of its main container.
    fn refresh_from_socket(
        &self,
        socket: PathBuf,
        id: &str,
        record: &AttachmentRecord,
    ) -> Result<bool> {
        let ctx = self.shared.open_read_context(Some(&socket))?;
        // Note how many events have arrived so far, to detect one that arrives during the query.
        let event_count_at_query = lock_ignoring_poison(&self.containers)
            .entry(id.into())
            .or_default()
            .event_count;
        let status = match ctx
            .connect_engine()?
            .query_health_and_signals(id, &ctx.interrupt)
        {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            status => status?,
        };

        if status.is_podman {
            self.set_podman_polling(socket, id, status.health != BackendHealth::Stopped);
        }
        let is_client = record.short_container_id() == Some(id)
            && self.shared.discovery.is_client_attachment(record);
        let pid = status.pid;
        let netns_cookie = status.cookie;

        // Query again if the answer cannot be applied, as when an event has overtaken it.
        let mut containers = lock_ignoring_poison(&self.containers);
        let is_applied = match containers.get_mut(id) {
            Some(state) => state.apply_engine_status(status, event_count_at_query),
            None => false,
        };
        if !is_applied {
            self.enqueue(HealthJob::Ask(id.into()), Duration::ZERO);
        }
        drop(containers);

        self.enqueue(HealthJob::Write(id.into()), Duration::ZERO);
        // A running discovery client needs the API's port open inside its network namespace.
        if is_client && let Some(pid) = pid {
            let path = format!("/proc/{pid}/ns/net");
            self.shared.discovery.listen_in_client_netns(
                id,
                path.as_ref(),
                Some(pid),
                netns_cookie,
            )?;
        }
        Ok(true)
    }

    /// Queues a sidecar search on each engine, and a query for each tracked container that is due.
    /// Schedules the next resync.
    fn queue_periodic_resync(&self) -> Result<WorkOutcome> {
        let reader = self.shared.open_read_context(None)?;
        // Run again when some containers' discovery entries may have to be removed, or else after
        // the usual interval.
        let next_resync = self
            .shared
            .discovery
            .time_until_listing_expiry()
            .unwrap_or(RESYNC_INTERVAL);
        // With discovery in use, any attachment may need a listing, so read them all.
        let records = if self.shared.discovery.is_used() {
            reader.registry()?.attachments()?.records
        } else {
            reader.registry()?.health_tracked_attachments()?
        };

        let engines = lock_ignoring_poison(&self.connected).clone();
        for socket in &engines {
            self.queue_sidecar_search(socket, ANY_CONTAINER_ID);
        }

        for record in &records {
            if self.is_tracked(record)
                && let Some(id) = record.short_container_id()
            {
                self.queue_resync_of_container(id, record);
            }
        }
        Ok(WorkOutcome::Again(next_resync))
    }

    /// Queues the engine query for one tracked container, unless it can wait for a later resync.
    fn queue_resync_of_container(&self, id: &str, record: &AttachmentRecord) {
        // Remove an unneeded discovery entry right away, even while the container's engine is
        // unreachable.
        let needs_listing = self.shared.discovery.needs_listing(record);
        if !needs_listing && record.listing.is_some() {
            self.enqueue(HealthJob::Write(id.into()), Duration::ZERO);
        }

        // A discovery client may be waiting for this query: for a container's missing entry, or for
        // its own API port.
        let is_awaited = needs_listing
            && (record.listing.is_none() || self.shared.discovery.is_client_attachment(record));
        let is_only_listed = needs_listing && record.backend.is_none();
        // A container that is listed but is no backend, and for which no client waits, is queried
        // when its turn comes. A backend is queried in each resync.
        if !is_awaited && is_only_listed && !self.is_resync_due(id, record) {
            return;
        }

        let priority = if is_awaited {
            WorkPriority::Event
        } else {
            WorkPriority::Background
        };

        let query = HealthJob::Ask(id.into());
        let _ = self
            .queries
            .send(WorkQueueMessage::Add(query, Duration::ZERO, priority));
    }

    /// Returns whether the current periodic resync should query the engine about a container.
    ///
    /// Discovery may list a thousand containers on a host, so each resync takes a sixteenth of
    /// them, by the first digit of the ID. A container whose record differs from the tracked state
    /// is always queried.
    fn is_resync_due(&self, id: &str, record: &AttachmentRecord) -> bool {
        let id_prefix = format!("{:x}", unix_now_secs() / RESYNC_INTERVAL.as_secs() % 16);
        id.starts_with(&id_prefix) || self.differs_from_tracked_state(record)
    }

    /// Starts or stops polling a container at a Podman socket, according to `is_running`. Podman is
    /// polled only while it runs a tracked container.
    fn set_podman_polling(&self, socket: PathBuf, id: &str, is_running: bool) {
        let mut polled = lock_ignoring_poison(&self.polled);
        let ids = polled.entry(socket.clone()).or_default();
        if is_running {
            ids.insert(id.into());
            self.enqueue(HealthJob::Poll(socket), PODMAN_POLL_INTERVAL);
        } else {
            ids.remove(id);
        }
    }

    /// Queues an engine query for each polled container that Podman is stopping, and schedules the
    /// next poll.
    fn poll_podman_for_stopping(&self, socket: &Path) -> WorkOutcome {
        let ids = lock_ignoring_poison(&self.polled).get(socket).cloned();
        let ids = ids.unwrap_or_default();
        if ids.is_empty() || !lock_ignoring_poison(&self.connected).contains(socket) {
            return WorkOutcome::Done;
        }

        let ctx = self.shared.open_read_context(Some(socket));
        let ids = Vec::from_iter(ids.iter().map(String::as_str));
        let stopping = ctx.and_then(|ctx| {
            ctx.connect_engine()?
                .find_stopping_containers(&ids, &ctx.interrupt)
        });

        // A failed poll counts as finding nothing, and the next poll tries again.
        for id in stopping.unwrap_or_default() {
            self.apply_health_event(&id, ContainerHealthEvent::Unclear);
        }
        self.enqueue(HealthJob::Poll(socket.into()), PODMAN_POLL_INTERVAL);
        WorkOutcome::Done
    }
}

/// What a change of a container's tracked state calls for, besides a record write.
#[derive(PartialEq, Eq)]
enum FollowUp {
    Nothing,
    QueryEngine,
}

impl FollowUp {
    fn query_if(needs_query: bool) -> Self {
        if needs_query {
            Self::QueryEngine
        } else {
            Self::Nothing
        }
    }
}

/// Warns about each container or sidecar whose description is too large for the discovery API, if
/// the attachment's discovery entry has changed.
fn warn_if_too_large_for_discovery(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) {
    let Some(listing) = &after.listing else {
        return;
    };
    if before.listing == after.listing {
        return;
    }

    for (description, _) in listing.container_and_sidecars() {
        if description.is_too_large {
            ctx.warn(format!(
                "discovery does not list container `{}`, because its labels and exposed ports are \
         larger than {} KiB",
                escape_and_truncate(&description.name),
                ContainerDescription::MAX_JSON_BYTES >> 10
            ));
        }
    }
}
