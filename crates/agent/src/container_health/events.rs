//! Applies the engines' events to the tracked state, and queues the jobs that they and the record
//! cache's events call for. Nothing here waits for an engine or the store.

use std::path::Path;
use std::time::Duration;

use super::state::ContainerHealthState;
use super::{HealthJob, HealthTracker};
use crate::discovery::short_container_id;
use netpipe_base::lock_ignoring_poison;
use netpipe_containers::events::{ContainerHealthEvent, EngineEvent};
use netpipe_containers::runc_init::SHORT_ID_LEN;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::record_change::{RecordCacheEvent, RecordChange};

impl HealthTracker {
    pub(super) fn handle_cache_event(&self, event: &RecordCacheEvent<'_>) {
        match event {
            RecordCacheEvent::Changed(_, RecordChange::OwnAttachment(change)) => {
                let discovery = &self.shared.discovery;
                if let Some(backend) = change.now.attachment_if_service_backend() {
                    self.queue_health_query_if_record_differs(backend);
                } else if discovery.is_used()
                    && let Some(record) = change.now.get()
                    && discovery.needs_discovery_listing(record)
                {
                    self.queue_health_query_if_record_differs(record);
                }
            }
            RecordCacheEvent::Listed | RecordCacheEvent::Resumed => {
                self.enqueue(HealthJob::Review, Duration::ZERO);
            }
            _ => {}
        }
    }

    /// Handles an event from the engine at `socket`, without blocking.
    pub fn handle_engine_event(&self, socket: &Path, event: &EngineEvent) {
        self.update_discovery_clients_and_sidecars(socket, event);
        self.update_tracked_health(socket, event);
    }

    /// Forgets a removed container as a discovery client and as a sidecar. Has a started container
    /// checked for service labels, and for being a sidecar.
    fn update_discovery_clients_and_sidecars(&self, socket: &Path, event: &EngineEvent) {
        match event {
            EngineEvent::Removed { id, .. } => {
                self.shared.discovery.remove_client(id);
                self.remove_sidecar(short_container_id(id));
            }
            EngineEvent::Started { id, .. } => {
                self.shared.memory.services.include_container_in_next_scan(socket, id);
                self.queue_sidecar_search(socket, id);
            }
            _ => {}
        }
    }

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
            EngineEvent::Health { id, event: health_event } => {
                self.apply_health_event(id, *health_event);
            }
            EngineEvent::Changed { id } => {
                self.apply_health_event(id, ContainerHealthEvent::Unclear);
            }
            _ => {}
        }
    }

    pub(super) fn apply_health_event(&self, id: &str, event: ContainerHealthEvent) {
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

        let follow_up =
            change(lock_ignoring_poison(&self.containers).entry(id.into()).or_default());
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
    fn queue_health_query_if_record_differs(&self, record: &AttachmentRecord) {
        if let Some(id) = record.short_container_id()
            && self.differs_from_tracked_state(record)
        {
            self.enqueue(HealthJob::Ask(id.into()), Duration::ZERO);
        }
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
        if needs_query { Self::QueryEngine } else { Self::Nothing }
    }
}
