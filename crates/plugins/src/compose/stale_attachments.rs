//! Frees the attachments that deleted containers have left on a service's bridge and network. The agent keeps
//! them for a while, and they would block an edit, or keep the tunnel after `down`.

use netpipe_attach::change::recover;
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::target_state;
use netpipe_registry::compose::ComposeServiceRecord;
use netpipe_registry::query::AttachmentFilter;

/// Skips the containers of other projects, and only warns of a failure. This asks the engine, so the caller
/// must hold no lock.
pub fn free_attachments_of_deleted_containers(ctx: &Context, service: &ComposeServiceRecord) {
    if let Err(error) = free_deleted_containers_attachments(ctx, service) {
        ctx.warn(format!("cannot release the attachments of removed containers: {error}"));
    }
}

fn free_deleted_containers_attachments(
    ctx: &Context,
    service: &ComposeServiceRecord,
) -> Result<()> {
    let registry = ctx.registry()?;
    let mut attachments = Vec::new();
    if let Some(claim) = &service.bridge {
        attachments.extend(registry.attachments_on_link(&claim.name)?);
    }
    if let Some(claim) = &service.network {
        attachments.extend(registry.find_attachments(&[AttachmentFilter::Network(&claim.name)])?);
    }
    attachments.retain(|attachment| {
        let owner = attachment.compose_project_and_service();
        owner.is_none_or(|(project, _)| project == service.project.as_str())
    });

    for attachment in attachments {
        if let Some(locked) = target_state::query_and_lock_attachment(ctx, &attachment)?
            && target_state::may_reclaim_addresses_and_ports(
                ctx,
                &locked.record,
                &locked.target_state,
            )?
        {
            recover::remove_orphaned_attachment(ctx, &locked.record)?;
        }
    }
    Ok(())
}
