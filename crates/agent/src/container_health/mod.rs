//! Follows the health of this host's containers, and writes it to their attachment records, by
//! which the routers choose backends. What the tracker has in memory about a container is its
//! *tracked state*. `events` queues these jobs:
//!
//! - `Ask` fills the tracked state from the engine, as after a container's start, and queues a
//!   `Write`.
//! - `Write` copies the tracked state to the container's records, and queues a `Route` for a
//!   backend.
//! - `Route` updates the routers from the written records.
//! - `Review`, `Poll` and `Sidecars` look for what the events leave out: dropped events, stopping
//!   Podman containers, and sidecars. All three lead to more `Ask`s.
//!
//! A stopping container gets new connections until its record changes. Record writes therefore have
//! their own queue, and never wait for an engine, which may have the container locked.
//!
//! The tracker also writes the *listings* of the discovery API; see `crate::discovery`.

mod attachment_index;
mod engine_queries;
mod events;
mod record_writes;
mod sidecars;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::event_loop::{self, WorkQueueMessage, WorkRunner};
use crate::queue::{RankedWorkKey, WorkHealthChange, WorkOutcome, WorkPriority};
use crate::status::REPAIR_HINT;
use crate::work::AgentSharedResources;
use netpipe_base::{ErrorKind, Result, lock_ignoring_poison};
use netpipe_context::Context;
use netpipe_context::agent::{self, UnrepairedProblemReport};
use netpipe_registry::record::AttachmentRecord;
use state::ContainerHealthState;

const ENGINE_RETRY_DELAY: Duration = Duration::from_secs(2);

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

    let queries = tracker.queries.clone();
    let review = move || {
        let message =
            WorkQueueMessage::Add(HealthJob::Review, Duration::ZERO, WorkPriority::Engine);
        let _ = queries.send(message);
    };
    let _ = tracker.shared.discovery.request_review.set(Box::new(review));

    let host = tracker.shared.open_read_context(None)?.host;
    let weak = Arc::downgrade(&tracker);
    tracker.shared.cache.subscribe(move |event, contents| {
        let Some(tracker) = weak.upgrade() else {
            return;
        };
        tracker.attachments.apply_cache_event(event, contents, &host);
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
                self.build_report_for_failed_job(&job, &reason)
            }
            _ => None,
        };
        if let Some(warning) = agent::replace_active_warnings(&format!("{job:?}"), problem) {
            self.shared.reporter.warn(&warning);
        }
    }
}

impl HealthTracker {
    /// Builds the problem report for a failed job, or returns `None` if such a failure is not
    /// reported.
    fn build_report_for_failed_job(
        &self,
        job: &HealthJob,
        reason: &str,
    ) -> Option<UnrepairedProblemReport> {
        let (name, detail) = match job {
            HealthJob::Write(id) | HealthJob::Ask(id) => {
                let name = self.attachments.container_name(id).unwrap_or_else(|| id.clone());
                let detail = format!("cannot update the health of container `{name}`: {reason}");
                (name, detail)
            }
            HealthJob::Route => (
                "services".to_owned(),
                format!("cannot change the backends of a service: {reason}"),
            ),
            _ => return None,
        };
        Some(UnrepairedProblemReport::new("agent", name, detail, REPAIR_HINT))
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
            HealthJob::Ask(id) => self.refresh_container_health_from_engines(id),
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
    fn needs_health_or_discovery_tracking(&self, record: &AttachmentRecord) -> bool {
        record.tracked_health().is_some() || self.shared.discovery.needs_discovery_listing(record)
    }

    /// Returns the tracked attachments of a container, or of its main container if it is a sidecar.
    /// Stops tracking a container that has none.
    fn find_attachments_or_untrack(
        &self,
        ctx: &Context,
        id: &str,
    ) -> Result<Vec<AttachmentRecord>> {
        let main = lock_ignoring_poison(&self.main_by_sidecar).get(id).cloned();
        let mut attachments =
            self.attachments.find_attachments_of_container(ctx, main.as_deref().unwrap_or(id))?;
        attachments.retain(|record| self.needs_health_or_discovery_tracking(record));

        if attachments.is_empty() {
            lock_ignoring_poison(&self.containers).remove(id);
            for ids in lock_ignoring_poison(&self.polled).values_mut() {
                ids.remove(id);
            }
        }
        Ok(attachments)
    }
}
