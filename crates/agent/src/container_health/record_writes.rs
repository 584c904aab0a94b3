//! The jobs `Write` and `Route`, which carry a container's tracked state to its records, and from
//! there to the routers.

use std::time::Duration;

use super::{HealthJob, HealthTracker, sidecars};
use crate::inbox::WorkKey;
use crate::queue::{EVENT_COALESCE_DELAY, WorkOutcome};
use netpipe_attach::record_update;
use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_context::Context;
use netpipe_registry::discovery_listing::{ContainerDescription, ContainerDiscoveryRecord};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{BackendHealth, escape_and_truncate};
use netpipe_tenants::{ConvergeScope, converge};

impl HealthTracker {
    /// Writes the tracked health and listing of container `id` to its attachment records, or to
    /// those of its main container.
    pub(super) fn write_health_to_records(&self, id: &str) -> Result<WorkOutcome> {
        let reader = self.shared.open_read_context(None)?;
        let mut outcome = WorkOutcome::Done;
        for record in self.find_attachments_or_untrack(&reader, id)? {
            let updated = self.copy_record_with_current_health(&record, reader.boot_id()?);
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
                    if let Some(updated) = self.copy_record_with_current_health(stored, boot_id) {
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
            if self.shared.refresh_local_copy_and_log_warnings(&ctx, written)?.is_none() {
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
    pub(super) fn apply_backends_to_routers(&self) -> Result<WorkOutcome> {
        let ctx = self.shared.open_write_context(None)?;
        let records = std::mem::take(&mut *lock_ignoring_poison(&self.unrouted));
        let result = converge(&ctx, ConvergeScope::Backends(&Vec::from_iter(&records)));
        self.shared.refresh_local_copy_and_log_warnings(&ctx, result).map(|_| WorkOutcome::Done)
    }

    pub(super) fn differs_from_tracked_state(&self, record: &AttachmentRecord) -> bool {
        let current = self.copy_record_with_current_health(record, &record.boot_id);
        current.as_ref() != Some(record)
    }

    /// Returns `record` updated with its container's current health and discovery listing, or
    /// `None` if too little is known.
    fn copy_record_with_current_health(
        &self,
        record: &AttachmentRecord,
        boot_id: &str,
    ) -> Option<AttachmentRecord> {
        let discovery = &self.shared.discovery;
        let mut updated = record.clone();
        let needs_listing = discovery.needs_discovery_listing(record);
        let is_client = discovery.is_attachment_of_discovery_client(record);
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
        let description =
            if needs_listing { state.description.as_ref().or(recorded_description) } else { None };
        let sidecar_ids = self.sidecars_of(record.short_container_id()?);
        updated.listing = description.cloned().map(|container| ContainerDiscoveryRecord {
            container,
            health,
            uses_discovery: is_client,
            sidecars: sidecars::list_sidecar_descriptions_and_health(
                &sidecar_ids,
                &containers,
                record.listing.as_ref(),
                is_in_netns,
            ),
        });

        updated.set_health(health);
        Some(updated)
    }
}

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
