//! The jobs `Ask`, `Review`, `Poll` and `Sidecars`, which query the engines for what their events
//! leave out.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{HealthJob, HealthTracker};
use crate::discovery::short_container_id;
use crate::event_loop::WorkQueueMessage;
use crate::queue::{WorkOutcome, WorkPriority};
use netpipe_base::{ErrorKind, Result, lock_ignoring_poison, unix_now_secs};
use netpipe_containers::events::ContainerHealthEvent;
use netpipe_containers::{engine_socket, engine_status};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::BackendHealth;

/// The usual interval between resyncs of the tracked containers, needed because Docker drops events
/// for a slow reader.
const RESYNC_INTERVAL: Duration = Duration::from_mins(1);

/// The interval for polling Podman for containers that are stopping.
const PODMAN_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The ID prefix that matches every container.
const ANY_CONTAINER_ID: &str = "";

impl HealthTracker {
    /// Queries the engines for a container's health, and queues the same query for its sidecars.
    pub(super) fn refresh_container_health_from_engines(&self, id: &str) -> Result<WorkOutcome> {
        let attachments =
            self.find_attachments_or_untrack(&self.shared.open_read_context(None)?, id)?;
        let Some(record) = attachments.first() else {
            return Ok(WorkOutcome::Done);
        };

        // For a sidecar, `record` belongs to its main container, so the IDs differ.
        let is_main = record.short_container_id() == Some(id);
        if is_main {
            self.track_sidecars_listed_in_records(id, &attachments);
        }
        for sidecar in self.sidecars_of(id) {
            self.enqueue(HealthJob::Ask(sidecar), Duration::ZERO);
        }

        let mut is_unknown_to_engine = false;
        for socket in self.list_engine_sockets_to_query(record) {
            if !engine_status::is_engine_running(&socket) {
                continue;
            }
            let is_known = self.refresh_health_from_one_engine(socket, id, record)?;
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
    fn track_sidecars_listed_in_records(&self, main: &str, attachments: &[AttachmentRecord]) {
        for listing in attachments.iter().flat_map(|attachment| &attachment.listing) {
            for (description, _) in &listing.sidecars {
                self.add_sidecar(short_container_id(&description.id), main);
            }
        }
    }

    /// Returns the record's engine if it is connected, or each connected engine if it names none.
    fn list_engine_sockets_to_query(&self, record: &AttachmentRecord) -> BTreeSet<PathBuf> {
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
    fn refresh_health_from_one_engine(
        &self,
        socket: PathBuf,
        id: &str,
        record: &AttachmentRecord,
    ) -> Result<bool> {
        let ctx = self.shared.open_read_context(Some(&socket))?;
        // Note how many events have arrived so far, to detect one that arrives during the query.
        let event_count_at_query =
            lock_ignoring_poison(&self.containers).entry(id.into()).or_default().event_count;
        let status = match ctx.connect_engine()?.query_health_and_signals(id, &ctx.interrupt) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            status => status?,
        };

        if status.is_podman {
            self.set_podman_polling(socket, id, status.health != BackendHealth::Stopped);
        }
        let is_client = record.short_container_id() == Some(id)
            && self.shared.discovery.is_attachment_of_discovery_client(record);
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
    pub(super) fn queue_periodic_resync(&self) -> Result<WorkOutcome> {
        let reader = self.shared.open_read_context(None)?;
        let next_resync =
            self.shared.discovery.time_until_listing_expiry().unwrap_or(RESYNC_INTERVAL);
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
            if self.needs_health_or_discovery_tracking(record)
                && let Some(id) = record.short_container_id()
            {
                self.queue_resync_of_container(id, record);
            }
        }
        Ok(WorkOutcome::Again(next_resync))
    }

    fn queue_resync_of_container(&self, id: &str, record: &AttachmentRecord) {
        // Remove an unneeded discovery entry right away, even while the container's engine is
        // unreachable.
        let needs_listing = self.shared.discovery.needs_discovery_listing(record);
        if !needs_listing && record.listing.is_some() {
            self.enqueue(HealthJob::Write(id.into()), Duration::ZERO);
        }

        // A discovery client may be waiting for this query: for a container's missing entry, or for
        // its own API port.
        let is_awaited = needs_listing
            && (record.listing.is_none()
                || self.shared.discovery.is_attachment_of_discovery_client(record));
        let is_only_listed = needs_listing && record.backend.is_none();
        if !is_awaited && is_only_listed && !self.is_container_due_for_resync(id, record) {
            return;
        }

        let priority = if is_awaited { WorkPriority::Event } else { WorkPriority::Background };

        let query = HealthJob::Ask(id.into());
        let _ = self.queries.send(WorkQueueMessage::Add(query, Duration::ZERO, priority));
    }

    /// Returns whether the current periodic resync should query the engine about a container.
    ///
    /// Discovery may list a thousand containers on a host, so each resync takes a sixteenth of
    /// them, by the first digit of the ID. A container whose record differs from the tracked state
    /// is always queried.
    fn is_container_due_for_resync(&self, id: &str, record: &AttachmentRecord) -> bool {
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
    pub(super) fn poll_podman_for_stopping(&self, socket: &Path) -> WorkOutcome {
        let ids = lock_ignoring_poison(&self.polled).get(socket).cloned();
        let ids = ids.unwrap_or_default();
        if ids.is_empty() || !lock_ignoring_poison(&self.connected).contains(socket) {
            return WorkOutcome::Done;
        }

        let ctx = self.shared.open_read_context(Some(socket));
        let ids = Vec::from_iter(ids.iter().map(String::as_str));
        let stopping = ctx
            .and_then(|ctx| ctx.connect_engine()?.find_stopping_containers(&ids, &ctx.interrupt));

        // A failed poll counts as finding nothing, and the next poll tries again.
        for id in stopping.unwrap_or_default() {
            self.apply_health_event(&id, ContainerHealthEvent::Unclear);
        }
        self.enqueue(HealthJob::Poll(socket.into()), PODMAN_POLL_INTERVAL);
        WorkOutcome::Done
    }

    /// Queues a search for sidecars among the containers whose IDs start with `id`, if discovery is
    /// in use. An empty `id` matches all containers.
    pub(super) fn queue_sidecar_search(&self, socket: &Path, id: &str) {
        if self.shared.discovery.is_used() {
            self.enqueue(HealthJob::Sidecars(socket.into(), id.into()), Duration::ZERO);
        }
    }

    /// Starts tracking the sidecars among the containers whose IDs start with `id`. A container
    /// with attachments of its own is not a sidecar.
    pub(super) fn discover_and_add_sidecars(&self, socket: &Path, id: &str) -> Result<WorkOutcome> {
        let ctx = self.shared.open_read_context(Some(socket))?;
        let has_own_attachments = !id.is_empty()
            && !self
                .attachments
                .find_attachments_of_container(&ctx, short_container_id(id))?
                .is_empty();
        if has_own_attachments || !engine_status::is_engine_running(socket) {
            return Ok(WorkOutcome::Done);
        }

        for (sidecar_id, main_id) in
            ctx.connect_engine()?.list_netns_sharing_containers(id, &ctx.interrupt)?
        {
            self.add_sidecar(short_container_id(&sidecar_id), short_container_id(&main_id));
        }
        Ok(WorkOutcome::Done)
    }
}
