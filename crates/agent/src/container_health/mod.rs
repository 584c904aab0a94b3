//! Keeps the health of this host's backends, and the listings for discovery, as the engines report them.
//!
//! A stopping container still gets new connections until its record changes. So the writes have a queue of their own,
//! and never wait for an engine, which may have locked the container. Questions to engines have a second queue.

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

/// The interval at which all followed containers are compared, because Docker drops the events of a slow reader.
const RESYNC_INTERVAL: Duration = Duration::from_mins(1);

/// The pause before an engine that has not answered is asked again.
const ENGINE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The interval at which Podman is asked which containers it stops.
const PODMAN_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A container is named by its short id.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum HealthJob {
    Write(String),
    /// Has the routers follow all records that have been written.
    Route,
    Ask(String),
    /// Has all followed containers asked about.
    Review,
    /// Finds the containers that the Podman at this socket stops.
    Poll(PathBuf),
    /// Finds the sidecars among an engine's containers whose ids begin with this.
    Sidecars(PathBuf, String),
}

impl RankedWorkKey for HealthJob {
    /// When hundreds of containers stop, these all wait for the same store or engine.
    const MAX_CONCURRENT_RUNS: usize = 16;

    fn rank(&self) -> Option<u8> {
        None
    }
}

pub struct HealthTracker {
    work: Arc<AgentSharedResources>,
    containers: Mutex<BTreeMap<String, ContainerHealthState>>,
    links: attachment_index::AttachmentsByContainerId,
    /// The main container of each sidecar.
    mains: Mutex<BTreeMap<String, String>>,
    /// The engines whose events arrive.
    connected: Mutex<BTreeSet<PathBuf>>,
    /// The followed containers that each Podman has.
    polled: Mutex<BTreeMap<PathBuf, BTreeSet<String>>>,
    /// The written records that the routers have yet to follow. One batch for each would make the last of many
    /// stopping replicas wait for all others.
    unrouted: Mutex<Vec<AttachmentRecord>>,
    writes: UnboundedSender<WorkQueueMessage<HealthJob>>,
    questions: UnboundedSender<WorkQueueMessage<HealthJob>>,
}

pub fn start_tracker(work: Arc<AgentSharedResources>) -> Result<Arc<HealthTracker>> {
    let (writes, to_write) = unbounded_channel();
    let (questions, to_ask) = unbounded_channel();
    let follower = Arc::new(HealthTracker {
        work,
        containers: Mutex::default(),
        links: Default::default(),
        mains: Mutex::default(),
        connected: Mutex::default(),
        polled: Mutex::default(),
        unrouted: Mutex::default(),
        writes,
        questions,
    });
    let runtime = netpipe_sys::watch::new_current_thread_runtime()?;
    let runner = Arc::clone(&follower);
    std::thread::spawn(move || {
        runtime.block_on(async {
            tokio::select! {
                _ = event_loop::run_work_queue_until_stopped(to_write, &runner) => {}
                _ = event_loop::run_work_queue_until_stopped(to_ask, &runner) => {}
            }
        });
    });
    let questions = follower.questions.clone();
    let review = move || {
        drop(questions.send(WorkQueueMessage::Add(
            HealthJob::Review,
            Duration::ZERO,
            WorkPriority::Engine,
        )));
    };
    let _ = follower.work.discovery.review.set(Box::new(review));
    let host = follower.work.open_read_context(None)?.host;
    let weak = Arc::downgrade(&follower);
    follower.work.cache.subscribe(move |event, contents| {
        let Some(follower) = weak.upgrade() else {
            return;
        };
        follower.links.apply_cache_event(event, contents, &host);
        match event {
            RecordCacheEvent::Changed(_, RecordChange::OwnAttachment(record)) => {
                let discovery = &follower.work.discovery;
                let may_be_listed = || record.now.get().filter(|it| discovery.needs_listing(it));
                let other = || discovery.is_used().then(may_be_listed).flatten();
                if let Some(followed) = record.now.get_if_backend().or_else(other) {
                    follower.queue_query_if_record_differs(followed);
                }
            }
            RecordCacheEvent::Listed | RecordCacheEvent::Resumed => {
                follower.enqueue(HealthJob::Review, Duration::ZERO);
            }
            _ => {}
        }
    });
    Ok(follower)
}

impl WorkRunner<HealthJob> for Arc<HealthTracker> {
    type Subject = ();

    async fn run(&self, job: HealthJob) -> ((), WorkOutcome) {
        let (done, result) = oneshot::channel();
        let follower = Self::clone(self);
        let thread =
            std::thread::Builder::new().spawn(move || drop(done.send(follower.dispatch(&job))));
        let why = thread.map_or_else(|error| error.to_string(), |_| "it has crashed".into());
        ((), result.await.unwrap_or(WorkOutcome::Failed(why)))
    }

    fn report_health_change(&self, job: HealthJob, (): (), notice: WorkHealthChange) {
        let found = match (&job, notice) {
            (
                HealthJob::Write(id) | HealthJob::Ask(id),
                WorkHealthChange::Failed(why) | WorkHealthChange::Still(why),
            ) => {
                let name = self.links.container_name(id).unwrap_or_else(|| id.clone());
                let detail = format!("cannot update the health of container `{name}`: {why}");
                Some(UnrepairedProblemReport::new(
                    "agent",
                    name,
                    detail,
                    REPAIR_HINT,
                ))
            }
            (HealthJob::Route, WorkHealthChange::Failed(why) | WorkHealthChange::Still(why)) => {
                let detail = format!("cannot change the backends of a service: {why}");
                Some(UnrepairedProblemReport::new(
                    "agent",
                    "services",
                    detail,
                    REPAIR_HINT,
                ))
            }
            _ => None,
        };
        agent::replace_active_warnings(&format!("{job:?}"), found)
            .inspect(|it| self.work.reporter.warn(it));
    }
}

impl HealthTracker {
    /// Takes in an event of the engine at a socket. It does not wait.
    pub fn handle_engine_event(&self, socket: &Path, event: &EngineEvent) {
        match event {
            EngineEvent::Removed { id, .. } => {
                self.work.discovery.remove_client(id);
                self.remove_sidecar(short_container_id(id));
            }
            EngineEvent::Started { id, .. } => {
                self.work
                    .memory
                    .services
                    .add_candidate_container(socket, id);
                self.queue_sidecar_search(socket, id);
            }
            _ => {}
        }
        match event {
            EngineEvent::Connected => {
                lock_ignoring_poison(&self.containers)
                    .values_mut()
                    .for_each(ContainerHealthState::reset);
                lock_ignoring_poison(&self.connected).insert(socket.into());
                self.enqueue(HealthJob::Review, Duration::ZERO);
            }
            // Its containers may run on, so their health stays.
            EngineEvent::Gone => _ = lock_ignoring_poison(&self.connected).remove(socket),
            EngineEvent::Started { id, was_paused, .. } => {
                self.update_container_state(id, |state| {
                    if !was_paused {
                        state.mark_started();
                    }
                    true
                });
            }
            EngineEvent::Stopped { id, .. } | EngineEvent::Removed { id, .. } => self
                .update_container_state(id, |state| {
                    state.mark_stopped();
                    // Podman may log the end of a run after the next start.
                    lock_ignoring_poison(&self.polled).contains_key(socket)
                }),
            EngineEvent::Health { id, sign } => {
                self.update_container_state(id, |state| state.apply_event(*sign));
            }
            EngineEvent::Changed { id } => {
                self.update_container_state(id, |state| {
                    state.apply_event(ContainerHealthEvent::Unclear)
                });
            }
            _ => {}
        }
    }

    /// `change` returns whether the engine has to be asked.
    fn update_container_state(
        &self,
        id: &str,
        change: impl FnOnce(&mut ContainerHealthState) -> bool,
    ) {
        let Some(id) = id.get(..SHORT_ID_LEN) else {
            return;
        };
        let asks = change(
            lock_ignoring_poison(&self.containers)
                .entry(id.into())
                .or_default(),
        );
        self.enqueue(HealthJob::Write(id.into()), Duration::ZERO);
        if asks {
            self.enqueue(HealthJob::Ask(id.into()), Duration::ZERO);
        }
    }

    /// Has the engine asked if another process has written a health that differs from the known one. That process may
    /// know of a start whose event is yet to come.
    fn queue_query_if_record_differs(&self, record: &AttachmentRecord) {
        if let Some(id) = record.short_container_id()
            && self
                .record_with_current_health(record, &record.boot_id)
                .as_ref()
                != Some(record)
        {
            self.enqueue(HealthJob::Ask(id.into()), Duration::ZERO);
        }
    }

    /// The record with its container's health, and with the listing that it should have; none if too little is known.
    fn record_with_current_health(
        &self,
        record: &AttachmentRecord,
        boot_id: &str,
    ) -> Option<AttachmentRecord> {
        let discovery = &self.work.discovery;
        let mut after = record.clone();
        let is_listed = discovery.needs_listing(record);
        let asks = discovery.is_client_attachment(record);
        if !is_listed && record.backend.is_none() {
            after.listing = None;
            return Some(after);
        }
        // Docker has put its link into the container by the time that it answers.
        let is_in = |cookie| {
            record.boot_id == boot_id
                && (record.awaits_engine_move() || record.netns_cookie == cookie)
        };
        let containers = lock_ignoring_poison(&self.containers);
        let state = containers.get(record.short_container_id()?)?;
        let health = state.effective_health(
            record.tracked_health().unwrap_or(BackendHealth::Starting),
            is_in,
        )?;
        let recorded = record.listing.as_ref().map(|it| &it.container);
        let described = state.description.as_ref().or(recorded);
        let described = described.filter(|_| is_listed);
        let ids = self.sidecars_of(record.short_container_id()?);
        after.listing = described
            .cloned()
            .map(|container| ContainerDiscoveryRecord {
                container,
                health,
                asks,
                sidecars: sidecars::current_descriptions_and_health(
                    &ids,
                    &containers,
                    record.listing.as_ref(),
                    is_in,
                ),
            });
        after.set_health(health);
        Some(after)
    }

    fn enqueue(&self, job: HealthJob, delay: Duration) {
        let queue = match job {
            HealthJob::Write(_) | HealthJob::Route => &self.writes,
            _ => &self.questions,
        };
        // A send fails only when the loop has ended.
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
            // The agent reports an unreachable engine or store as a problem of its own.
            ErrorKind::Unreachable => WorkOutcome::Again(ENGINE_RETRY_DELAY),
            _ => WorkOutcome::Failed(error.to_string()),
        })
    }

    fn queue_sidecar_search(&self, socket: &Path, id: &str) {
        if self.work.discovery.is_used() {
            self.enqueue(
                HealthJob::Sidecars(socket.into(), id.into()),
                Duration::ZERO,
            );
        }
    }

    fn discover_and_add_sidecars(&self, socket: &Path, id: &str) -> Result<WorkOutcome> {
        let ctx = self.work.open_read_context(Some(socket))?;
        let has_links = !id.is_empty()
            && !self
                .links
                .find_records(&ctx, short_container_id(id))?
                .is_empty();
        if has_links || !engine_status::is_engine_running(socket) {
            return Ok(WorkOutcome::Done);
        }
        for (id, main) in ctx
            .connect_engine()?
            .list_netns_sharing_containers(id, &ctx.interrupt)?
        {
            self.add_sidecar(short_container_id(&id), short_container_id(&main));
        }
        Ok(WorkOutcome::Done)
    }

    fn add_sidecar(&self, id: &str, main: &str) {
        lock_ignoring_poison(&self.mains).insert(id.into(), main.into());
        self.enqueue(HealthJob::Ask(id.into()), Duration::ZERO);
    }

    fn remove_sidecar(&self, id: &str) {
        if let Some(main) = lock_ignoring_poison(&self.mains).remove(id) {
            self.enqueue(HealthJob::Write(main), Duration::ZERO);
        }
    }

    fn sidecars_of(&self, main: &str) -> BTreeSet<String> {
        let all = lock_ignoring_poison(&self.mains);
        BTreeSet::from_iter(all.iter().filter(|it| it.1 == main).map(|it| it.0.clone()))
    }

    fn is_tracked(&self, record: &AttachmentRecord) -> bool {
        record.tracked_health().is_some() || self.work.discovery.needs_listing(record)
    }

    /// The followed attachments of a container, or of a sidecar's main one. One that has none is forgotten.
    fn find_attachments_or_untrack(
        &self,
        ctx: &Context,
        id: &str,
    ) -> Result<Vec<AttachmentRecord>> {
        let main = lock_ignoring_poison(&self.mains).get(id).cloned();
        let mut all = self
            .links
            .find_records(ctx, main.as_deref().unwrap_or(id))?;
        all.retain(|record| self.is_tracked(record));
        if all.is_empty() {
            lock_ignoring_poison(&self.containers).remove(id);
            for ids in lock_ignoring_poison(&self.polled).values_mut() {
                ids.remove(id);
            }
        }
        Ok(all)
    }

    fn write_health_to_records(&self, id: &str) -> Result<WorkOutcome> {
        let reader = self.work.open_read_context(None)?;
        let mut outcome = WorkOutcome::Done;
        for record in self.find_attachments_or_untrack(&reader, id)? {
            let after = self.record_with_current_health(&record, reader.boot_id()?);
            // The cache may still lack an earlier write. It then shows that write later, which causes a question.
            if after.is_none_or(|it| it == record) {
                continue;
            }
            let ctx = self.work.open_write_context(None)?;
            let boot_id = reader.boot_id()?;
            let written =
                record_update::update_attachment_record_only(&ctx, &record.owner, |now| {
                    if let Some(after) = self.record_with_current_health(now, boot_id) {
                        warn_if_too_large_for_discovery(&ctx, now, &after);
                        *now = after;
                    }
                });
            if let Ok(Some(now)) = &written
                && now.backend.is_some()
            {
                lock_ignoring_poison(&self.unrouted).push(now.clone());
                self.enqueue(HealthJob::Route, Duration::ZERO);
            }
            if self.work.flush_context(&ctx, written)?.is_none() {
                // The record has just been renamed or removed.
                outcome = WorkOutcome::Again(EVENT_COALESCE_DELAY);
            }
        }
        // The cache has no change during an outage.
        if reader.records.is_offline() && self.work.discovery.is_used() {
            self.work.inbox.add(WorkKey::Discovery, Duration::ZERO);
        }
        Ok(outcome)
    }

    /// A failure is not repeated here, because the agent compares each changed backend a second later.
    fn apply_backends_to_routers(&self) -> Result<WorkOutcome> {
        let ctx = self.work.open_write_context(None)?;
        let records = std::mem::take(&mut *lock_ignoring_poison(&self.unrouted));
        let followed = converge(&ctx, ConvergeScope::Backends(&Vec::from_iter(&records)));
        self.work
            .flush_context(&ctx, followed)
            .map(|_| WorkOutcome::Done)
    }

    fn refresh_from_engine(&self, id: &str) -> Result<WorkOutcome> {
        let followed = self.find_attachments_or_untrack(&self.work.open_read_context(None)?, id)?;
        let Some(record) = followed.first() else {
            return Ok(WorkOutcome::Done);
        };
        let is_main = record.short_container_id() == Some(id);
        let mut is_gone = false;
        // A restarted agent keeps the recorded sidecars until their engine has answered.
        let listings = followed.iter().flat_map(|it| &it.listing);
        let recorded = listings.flat_map(|it| &it.sidecars).filter(|_| is_main);
        recorded.for_each(|(about, _)| self.add_sidecar(short_container_id(&about.id), id));
        for sidecar in self.sidecars_of(id) {
            self.enqueue(HealthJob::Ask(sidecar), Duration::ZERO);
        }
        let mut engines = lock_ignoring_poison(&self.connected).clone();
        if let Some(own) = &record.engine {
            engines.retain(|socket| engine_socket::is_same_socket(socket, own));
        }
        for socket in engines
            .into_iter()
            .filter(|it| engine_status::is_engine_running(it))
        {
            let ctx = self.work.open_read_context(Some(&socket))?;
            let events = lock_ignoring_poison(&self.containers)
                .entry(id.into())
                .or_default()
                .events;
            let vitals = match ctx
                .connect_engine()?
                .query_health_and_signals(id, &ctx.interrupt)
            {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    is_gone = true;
                    continue;
                }
                vitals => vitals?,
            };
            if vitals.is_podmans {
                self.set_podman_polling(socket, id, vitals.health != BackendHealth::Stopped);
            }
            let asker = vitals
                .process
                .filter(|_| is_main && self.work.discovery.is_client_attachment(record));
            let cookie = vitals.cookie;
            let mut containers = lock_ignoring_poison(&self.containers);
            let state = containers.get_mut(id);
            if !state.is_some_and(|state| state.apply_engine_status(vitals, events)) {
                self.enqueue(HealthJob::Ask(id.into()), Duration::ZERO);
            }
            drop(containers);
            self.enqueue(HealthJob::Write(id.into()), Duration::ZERO);
            if let Some(pid) = asker {
                let path = format!("/proc/{pid}/ns/net");
                self.work
                    .discovery
                    .listen_in_client_netns(id, path.as_ref(), asker, cookie)?;
            }
            return Ok(WorkOutcome::Done);
        }
        if is_gone {
            self.remove_sidecar(id);
        }
        Ok(WorkOutcome::Done)
    }

    fn queue_periodic_resync(&self) -> Result<WorkOutcome> {
        let reader = self.work.open_read_context(None)?;
        let again = self
            .work
            .discovery
            .time_until_listing_expiry()
            .unwrap_or(RESYNC_INTERVAL);
        let all = if self.work.discovery.is_used() {
            reader.registry()?.attachments()?.records
        } else {
            reader.registry()?.health_tracked_attachments()?
        };
        let engines = lock_ignoring_poison(&self.connected).clone();
        for socket in &engines {
            self.queue_sidecar_search(socket, "");
        }
        let followed = all.iter().filter(|it| self.is_tracked(it));
        for (id, record) in followed.filter_map(|it| it.short_container_id().zip(Some(it))) {
            let ask = HealthJob::Ask(id.into());
            let discovery = &self.work.discovery;
            let priority = match (discovery.needs_listing(record), record.listing.is_some()) {
                // An asker waits for the missing listings, and for its port.
                (true, has_one) if !has_one || discovery.is_client_attachment(record) => {
                    WorkPriority::Event
                }
                (true, _) if record.backend.is_none() && !self.is_resync_due(id, record) => {
                    continue;
                }
                // A listing is removed also while its engine is away.
                (false, true) => {
                    self.enqueue(HealthJob::Write(id.into()), Duration::ZERO);
                    WorkPriority::Background
                }
                _ => WorkPriority::Background,
            };
            let _ = (self.questions).send(WorkQueueMessage::Add(ask, Duration::ZERO, priority));
        }
        Ok(WorkOutcome::Again(again))
    }

    /// A host may have a thousand listed containers. So each review takes a sixteenth of those whose record is as the
    /// events have told, by the first digit of their ids.
    fn is_resync_due(&self, id: &str, record: &AttachmentRecord) -> bool {
        let turn = format!("{:x}", unix_now_secs() / RESYNC_INTERVAL.as_secs() % 16);
        id.starts_with(&turn)
            || self
                .record_with_current_health(record, &record.boot_id)
                .as_ref()
                != Some(record)
    }

    /// Podman is polled only while it runs a followed container.
    fn set_podman_polling(&self, socket: PathBuf, id: &str, runs: bool) {
        let mut polled = lock_ignoring_poison(&self.polled);
        let ids = polled.entry(socket.clone()).or_default();
        if runs {
            ids.insert(id.into());
            self.enqueue(HealthJob::Poll(socket), PODMAN_POLL_INTERVAL);
        } else {
            ids.remove(id);
        }
    }

    fn poll_podman_for_stopping(&self, socket: &Path) -> WorkOutcome {
        let ids = lock_ignoring_poison(&self.polled).get(socket).cloned();
        let ids = ids.unwrap_or_default();
        if ids.is_empty() || !lock_ignoring_poison(&self.connected).contains(socket) {
            return WorkOutcome::Done;
        }
        let ctx = self.work.open_read_context(Some(socket));
        let ids = Vec::from_iter(ids.iter().map(String::as_str));
        let stopping = ctx.and_then(|ctx| {
            ctx.connect_engine()?
                .find_stopping_containers(&ids, &ctx.interrupt)
        });
        for id in stopping.unwrap_or_default() {
            self.update_container_state(&id, |state| {
                state.apply_event(ContainerHealthEvent::Unclear)
            });
        }
        self.enqueue(HealthJob::Poll(socket.into()), PODMAN_POLL_INTERVAL);
        WorkOutcome::Done
    }
}

fn warn_if_too_large_for_discovery(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) {
    let new = after
        .listing
        .as_ref()
        .filter(|_| before.listing != after.listing);
    for (large, _) in new
        .into_iter()
        .flat_map(ContainerDiscoveryRecord::container_and_sidecars)
        .filter(|it| it.0.is_too_large)
    {
        ctx.warn(format!(
            "discovery does not list container `{}`, because its labels and exposed ports are larger than {} KiB",
            escape_and_truncate(&large.name),
            ContainerDescription::MAX_JSON_BYTES >> 10
        ));
    }
}
