//! Adds a running container to a load-balanced service or takes it out, and records its health.
//!
//! A backend's services and health are stored in its record, and the tenant's router does the
//! balancing, so a change needs no new link. A service that does not exist yet is created along
//! with its first backend, and removed again if the change fails.

use std::collections::BTreeSet;

use crate::{fabric_port, publish, record_update};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{BackendHealth, ServiceName};
use netpipe_tenants::services::allocate::CreatedServiceIds;
use netpipe_tenants::{ConvergeScope, converge, services};

/// Removes the services that have lost their last backend through `changes`, each a record before
/// and after. A backend that is only detached may come back, so its service stays until `gc`.
pub fn remove_services_left_by_backends<'r>(
    ctx: &Context,
    changes: impl IntoIterator<Item = (&'r AttachmentRecord, &'r AttachmentRecord)>,
) {
    let mut left = BTreeSet::new();
    for (before, after) in changes {
        let kept = BTreeSet::from_iter(after.service_ids());
        left.extend(before.service_ids().filter(|id| !kept.contains(id)));
    }

    // A freshly restored store may still lack the backends of other hosts.
    let remove = || -> Result<()> {
        if !left.is_empty() && !ctx.records.is_awaiting_hosts_after_restore()? {
            services::allocate::remove_unused_services(ctx, |id| left.contains(id), &[])?;
        }
        Ok(())
    };
    if let Err(error) = remove() {
        ctx.warn(format!("a service without backends may remain until `netpipe gc`: {error}"));
    }
}

/// Makes an attachment a backend of exactly `services`, without recreating its link. Rolls back on
/// failure. Returns the new record.
pub fn set_services(
    ctx: &Context,
    record: &AttachmentRecord,
    services: &[ServiceName],
    health: BackendHealth,
) -> Result<AttachmentRecord> {
    edit_record_and_sync_router(ctx, &record.owner, |record| {
        record.set_services(services);
        record.set_health(health);
        Ok(())
    })
}

pub fn roll_back_services_and_health(
    ctx: &Context,
    before: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    edit_record_and_sync_router(ctx, &before.owner, |record| {
        record.backend.clone_from(&before.backend);
        Ok(())
    })
}

/// Recreates a backend's services that are missing from the store, and updates the backend's record
/// with the services' current addresses.
pub fn restore_lost_service_records(
    ctx: &Context,
    owner: &AttachmentId,
) -> Result<AttachmentRecord> {
    // The edit is empty, because `edit_record_and_sync_router` creates the missing services in any
    // case.
    edit_record_and_sync_router(ctx, owner, |_| Ok(()))
}

/// Edits an attachment's record, creates any of its services that do not exist, checks its
/// published ports, and updates the tenant's router. Rolls back on failure.
pub fn edit_record_and_sync_router(
    ctx: &Context,
    owner: &AttachmentId,
    edit: impl FnOnce(&mut AttachmentRecord) -> Result<()>,
) -> Result<AttachmentRecord> {
    // `change` notes the services that it creates, so that they can be removed after a failure.
    let mut created_services = CreatedServiceIds::default();
    let change = |before: &AttachmentRecord, after: &mut AttachmentRecord| {
        edit(after)?;
        created_services = services::allocate::ensure_backend_services(ctx, after)?;

        // A backend's published ports belong to its first service. If that service changes, even
        // unchanged ports must be checked again.
        let ports_changed = before.publish != after.publish
            || before.service_owning_published_ports() != after.service_owning_published_ports();
        if ports_changed {
            return publish::lock_and_check_ports(ctx, after, Some(before));
        }
        let no_ports_lock = None;
        Ok(no_ports_lock)
    };

    let apply_to_host = |ctx: &Context, before: &AttachmentRecord, after: &AttachmentRecord| {
        services::allocate::recreate_services_if_removed(ctx, after)?;
        fabric_port::update_port_claims(ctx, before, after)?;
        converge(ctx, ConvergeScope::Attachments(&[before, after])).map(drop)
    };

    record_update::update_attachment_and_host(ctx, owner, "its services", change, apply_to_host)
        .inspect_err(|_| created_services.remove_if_unused(ctx))
}

/// Records a backend's health, and updates this host's router. Returns the record, or `None` if the
/// attachment no longer exists or is not a backend.
///
/// The health is an observation and not a request, so it is not rolled back if updating the router
/// fails.
pub fn record_health_and_sync_router(
    ctx: &Context,
    owner: &AttachmentId,
    health: BackendHealth,
) -> Result<Option<AttachmentRecord>> {
    let after = record_update::update_attachment_record_only(ctx, owner, |record| {
        record.set_health(health);
    })?;
    let after = after.filter(|record| record.backend.is_some());
    converge(ctx, ConvergeScope::Backends(&Vec::from_iter(&after)))?;
    Ok(after)
}
