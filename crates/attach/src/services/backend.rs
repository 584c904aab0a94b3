//! Changes the services and the health of an attachment in place.

use crate::{amend, fabric_port, publish};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_spec::{Health, ServiceName};
use netpipe_tenants::services::admit::Claimed;
use netpipe_tenants::{Scope, converge, services};

/// Makes an attachment a backend of exactly these services, all or nothing. Its link stays. Returns the new record.
pub fn set(
    ctx: &Context,
    record: &AttachmentRecord,
    services: &[ServiceName],
    health: Health,
) -> Result<AttachmentRecord> {
    change(ctx, &record.owner, |record| {
        record.set_services(services);
        record.set_health(health);
        Ok(())
    })
}

/// Gives an attachment the services and the health of its earlier record back.
pub fn restore(ctx: &Context, before: &AttachmentRecord) -> Result<AttachmentRecord> {
    change(ctx, &before.owner, |now| {
        now.backend.clone_from(&before.backend);
        Ok(())
    })
}

/// Gives the store those services of a backend that it has lost, and the backend the addresses that they have now.
pub fn reclaim(ctx: &Context, owner: &Owner) -> Result<AttachmentRecord> {
    change(ctx, owner, |_| Ok(()))
}

/// Edits the record in one change: claims its services, admits its ports, and has the router follow.
pub fn change(
    ctx: &Context,
    owner: &Owner,
    edit: impl FnOnce(&mut AttachmentRecord) -> Result<()>,
) -> Result<AttachmentRecord> {
    let mut claimed = Claimed::default();
    let change = |before: &AttachmentRecord, after: &mut AttachmentRecord| {
        edit(after)?;
        claimed = services::admit::claim(ctx, after)?;
        match before.service_of_ports() == after.service_of_ports()
            && before.publish == after.publish
        {
            true => Ok(None),
            false => publish::admit(ctx, after, Some(before)),
        }
    };
    let follow = |ctx: &Context, before: &AttachmentRecord, after: &AttachmentRecord| {
        services::admit::confirm(ctx, after)?;
        fabric_port::follow(ctx, before, after)?;
        converge(ctx, Scope::Attachments(&[before, after])).map(drop)
    };
    amend::run(ctx, owner, "its services", change, follow).inspect_err(|_| claimed.undo(ctx))
}

/// Records a backend's health, and has this host's router follow. Returns the record, or none if it is no backend.
///
/// The health is a fact and no request, so a failure of the router does not take it back.
pub fn set_health(
    ctx: &Context,
    owner: &Owner,
    health: Health,
) -> Result<Option<AttachmentRecord>> {
    let after = amend::record_only(ctx, owner, |record| record.set_health(health))?;
    let after = after.filter(|record| record.backend.is_some());
    converge(ctx, Scope::Backends(&Vec::from_iter(&after)))?;
    Ok(after)
}
