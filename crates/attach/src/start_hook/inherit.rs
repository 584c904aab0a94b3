//! Lets a starting container take over existing attachment records: its own records from an earlier
//! start, or the records of an earlier container with the same name.

use crate::check;
use crate::link::names;
use netpipe_base::{Error, Result};
use netpipe_containers::{engine_socket, starting};
use netpipe_context::Context;
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::Target;
use netpipe_tenants::{ConvergeScope, converge};

/// An attachment record that belonged to another container until the current container started.
pub(super) struct InheritedRecord {
    before: AttachmentRecord,
    after: AttachmentRecord,
}

/// Returns the records under the container's name, except those of a plugin or of another engine.
/// The records of an earlier container with that name are transferred to the new container and
/// added to `inherited`. The earlier container has been deleted, or was renamed and may be removed
/// once the new container runs. Its links are deleted when the new links are created.
pub(super) fn take_over_same_name_attachments(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    has_requests: bool,
    inherited: &mut Vec<InheritedRecord>,
) -> Result<Vec<AttachmentRecord>> {
    move_records_after_rename(ctx, resolved_target)?;

    let registry = ctx.registry()?;
    let mut records = Vec::new();
    for record in registry.attachments_of_target(&resolved_target.target)? {
        if record.sandbox.is_some() {
            // Skip a link that the engine manages through a plugin.
            continue;
        }
        if record.container == resolved_target.container {
            records.push(record);
            continue;
        }
        if belongs_to_other_engine(&record, resolved_target) {
            reject_container_name_in_two_engines(&record, has_requests)?;
            continue;
        }

        let transferred = AttachmentRecord {
            container: resolved_target.container.clone(),
            engine: resolved_target.engine.clone(),
            described_in: resolved_target.described_in.clone(),
            ..record.clone()
        };
        registry.update_attachment(&record, &transferred)?;
        records.push(transferred.clone());
        inherited.push(InheritedRecord {
            before: record,
            after: transferred,
        });
    }
    Ok(records)
}

/// Returns whether the recorded container belongs to another engine. Two engines may be recorded
/// with the same socket, but each has its own state directory, which lists a container for as long
/// as it exists.
fn belongs_to_other_engine(record: &AttachmentRecord, resolved_target: &ResolvedTarget) -> bool {
    match (&record.described_in, &resolved_target.described_in) {
        (Some(recorded_dir), Some(current_dir)) => {
            let id = record.container.as_deref().unwrap_or_default();
            recorded_dir != current_dir
                && !matches!(starting::find_container_on_disk(recorded_dir, id), Ok(None))
        }
        _ => record.engine.as_ref().is_some_and(|recorded_socket| {
            let current_socket = resolved_target.engine.as_ref();
            current_socket.is_none_or(|current_socket| {
                !engine_socket::is_same_socket(current_socket, recorded_socket)
            })
        }),
    }
}

/// Rejects a container name that two engines both use, because records identify containers by name.
/// Only applies if the container requests links.
fn reject_container_name_in_two_engines(
    record: &AttachmentRecord,
    has_requests: bool,
) -> Result<()> {
    if !has_requests {
        return Ok(());
    }

    let target = &record.owner.target;
    let engine = match (&record.described_in, &record.engine) {
        (Some(directory), _) => format!("with its containers in {}", directory.display()),
        (None, engine) => format!("at {}", engine.as_deref().unwrap_or_default()),
    };
    Err(Error::conflict(format!(
        "the engine {engine} also has a container `{target}` with netpipe attachments"
    ))
    .with_hint("give this container another name; if the other one was deleted: netpipe gc"))
}

/// Moves a renamed container's records to its new name, unless that name already has records. Skips
/// a record whose old name is locked.
fn move_records_after_rename(ctx: &Context, resolved_target: &ResolvedTarget) -> Result<()> {
    // Postpone the rename while the shared store is unreachable.
    let Some(registry) = ctx.records.up_to_date_registry()? else {
        return Ok(());
    };
    let is_new = ctx
        .origin
        .starting_container()
        .is_some_and(|starting| starting.is_new);
    if is_new || registry.target_has_attachments(&resolved_target.target)? {
        return Ok(());
    }

    let belongs_to_container = |record: &AttachmentRecord| {
        // Skip veth pairs: their other end refers to this container by its old name.
        record.container == resolved_target.container && record.peer.is_none()
    };
    let id = resolved_target
        .container
        .as_deref()
        .map(AttachmentFilter::ContainerId);
    for record in registry
        .find_attachments(id.as_slice())?
        .into_iter()
        .filter(belongs_to_container)
    {
        let Some(_lock) = ctx.try_lock_target(&record.owner.target)? else {
            continue;
        };
        let renamed = copy_record_with_target(&record, &resolved_target.target)?;
        registry.rename_attachment(&record, &renamed)?;
        converge(ctx, ConvergeScope::Renamed(&record, &renamed))?;
    }
    Ok(())
}

fn copy_record_with_target(record: &AttachmentRecord, target: &Target) -> Result<AttachmentRecord> {
    let mut renamed = record.clone();
    renamed.owner.target.clone_from(target);
    // Derive the MAC and the host end's name from the new container name: another container may
    // take the old name, and with it the old MAC and host end name.
    if record.mac == names::derive_target_mac(&record.owner) {
        renamed.mac = names::derive_target_mac(&renamed.owner);
    }
    let cookie = record.netns_cookie;
    if record.host_ifname == Some(names::derive_host_ifname(&record.owner, cookie)?) {
        renamed.host_ifname = Some(names::derive_host_ifname(&renamed.owner, cookie)?);
    }
    Ok(renamed)
}

/// Gives the inherited records back to the previous container, after the new container failed to
/// start. The previous container may still be running under another name.
pub(super) fn return_records_to_old_container(
    ctx: &Context,
    inherited: &[InheritedRecord],
) -> Result<()> {
    let registry = ctx.registry()?;
    for InheritedRecord {
        before,
        after: transferred,
    } in inherited
    {
        let current = registry.attachment(&before.owner)?;
        let restored = AttachmentRecord {
            container: before.container.clone(),
            engine: before.engine.clone(),
            described_in: before.described_in.clone(),
            inbound: before.inbound.clone(),
            outbound: before.outbound.clone(),
            backend: before.backend.clone(),
            ..current.as_ref().unwrap_or(before).clone()
        };

        match &current {
            Some(current) => registry.update_attachment(current, &restored)?,
            // The record was removed because the new container did not request it.
            None => {
                let ips: Vec<_> = restored.all_addresses().map(|ip| ip.ip()).collect();
                registry
                    .reserve_attachment(&restored, None, &ips)?
                    .into_result()?;
            }
        }

        // Recreate the old container's link if this start has changed the record after taking it
        // over.
        if current.as_ref() != Some(transferred)
            && let Err(error) = check::repair_attachment_and_renewer(ctx, &restored, true)
        {
            tracing::info!(%error, owner = %restored.owner, "cannot restore an attachment of the previous container");
        }
    }
    Ok(())
}
