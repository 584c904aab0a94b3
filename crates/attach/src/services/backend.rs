//! Changes the services and the health of an attachment in place.

use crate::{fabric_port, publish, record_update};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{BackendHealth, ServiceName};
use netpipe_tenants::services::allocate::CreatedServiceIds;
use netpipe_tenants::{ConvergeScope, converge, services};

/// Makes an attachment a backend of exactly these services, all or nothing. Its link stays. Returns the new record.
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

/// Gives an attachment the services and the health of its earlier record back.
pub fn roll_back_services_and_health(
    ctx: &Context,
    before: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    edit_record_and_sync_router(ctx, &before.owner, |now| {
        now.backend.clone_from(&before.backend);
        Ok(())
    })
}

/// Gives the store those services of a backend that it has lost, and the backend the addresses that they have now.
pub fn restore_lost_service_records(
    ctx: &Context,
    owner: &AttachmentId,
) -> Result<AttachmentRecord> {
    edit_record_and_sync_router(ctx, owner, |_| Ok(()))
}

/// Edits the record in one change: claims its services, admits its ports, and has the router follow.
pub fn edit_record_and_sync_router(
    ctx: &Context,
    owner: &AttachmentId,
    edit: impl FnOnce(&mut AttachmentRecord) -> Result<()>,
) -> Result<AttachmentRecord> {
    let mut claimed = CreatedServiceIds::default();
    let change = |before: &AttachmentRecord, after: &mut AttachmentRecord| {
        edit(after)?;
        claimed = services::allocate::ensure_backend_services(ctx, after)?;
        if before.published_ports_service() == after.published_ports_service()
            && before.publish == after.publish
        {
            Ok(None)
        } else {
            publish::lock_and_check_ports(ctx, after, Some(before))
        }
    };
    let follow = |ctx: &Context, before: &AttachmentRecord, after: &AttachmentRecord| {
        services::allocate::recreate_services_if_removed(ctx, after)?;
        fabric_port::update_port_claims(ctx, before, after)?;
        converge(ctx, ConvergeScope::Attachments(&[before, after])).map(drop)
    };
    record_update::update_attachment_and_host(ctx, owner, "its services", change, follow)
        .inspect_err(|_| claimed.remove_if_unused(ctx))
}

/// Records a backend's health, and has this host's router follow. Returns the record, or none if it is no backend.
///
/// The health is a fact and no request, so a failure of the router does not take it back.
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
