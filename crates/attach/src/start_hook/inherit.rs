//! Lets a starting container take over the interfaces that were recorded under its name.
//!
//! When Compose recreates `web`, the new container has a new id but should keep the old one's
//! addresses. netpipe stores the records of interfaces under the container's name, so it rewrites
//! them to point at the new container. If the start then fails, they are given back, because the
//! old container may still be running under another name. A container that was merely renamed takes
//! its own records along to the new name.
//!
//! The same name does not always mean a successor, though. Docker and Podman may each have a `web`,
//! and neither may take the other's records. A record identifies its container by `container`, the
//! id, and its engine by `engine`, the socket, and `described_in`, the state directory. A record
//! with a `sandbox` belongs to an engine plugin, and is left alone.

use std::path::Path;

use crate::check;
use crate::link::names;
use netpipe_base::{Error, Result};
use netpipe_containers::{engine_socket, starting};
use netpipe_context::Context;
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::Registry;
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
///
/// The records of an earlier container with that name are transferred to the new container. They
/// are also added to `inherited`, which the caller needs even after an error. The earlier container
/// has been deleted, or was renamed and may be removed once the new container runs. Its links are
/// deleted when the new links are created.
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
            continue;
        }
        if record.container == resolved_target.container {
            records.push(record);
            continue;
        }
        if belongs_to_other_engine(&record, resolved_target) {
            // A container that requests no links does not need its name in the records.
            if has_requests {
                return Err(name_in_two_engines_error(&record));
            }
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
        inherited.push(InheritedRecord { before: record, after: transferred });
    }
    Ok(records)
}

/// Returns whether the recorded container belongs to another engine.
///
/// Two engines may be recorded with the same socket, but each has its own state directory, which
/// lists a container for as long as it exists. The sockets are compared if a directory is unknown.
fn belongs_to_other_engine(record: &AttachmentRecord, resolved_target: &ResolvedTarget) -> bool {
    if let (Some(recorded_dir), Some(current_dir)) =
        (&record.described_in, &resolved_target.described_in)
    {
        return recorded_dir != current_dir
            && !is_container_known_to_be_deleted(record, recorded_dir);
    }

    match (&record.engine, &resolved_target.engine) {
        (None, _) => false,
        (Some(_), None) => true,
        (Some(recorded_socket), Some(current_socket)) => {
            !engine_socket::is_same_socket(current_socket, recorded_socket)
        }
    }
}

fn is_container_known_to_be_deleted(record: &AttachmentRecord, state_dir: &Path) -> bool {
    let id = record.container.as_deref().unwrap_or_default();
    matches!(starting::find_container_on_disk(state_dir, id), Ok(None))
}

/// Returns the error for a container name that two engines both use. Records identify containers by
/// name, so only one of the containers can have links.
fn name_in_two_engines_error(record: &AttachmentRecord) -> Error {
    let target = &record.owner.target;
    let engine = match (&record.described_in, &record.engine) {
        (Some(directory), _) => format!("with its containers in {}", directory.display()),
        (None, engine) => format!("at {}", engine.as_deref().unwrap_or_default()),
    };
    Error::conflict(format!(
        "the engine {engine} also has a container `{target}` with netpipe attachments"
    ))
    .with_hint("give this container another name; if the other one was deleted: netpipe gc")
}

/// Moves a renamed container's records to its new name, unless that name already has records. Skips
/// veth pairs, and a record whose old name is locked.
fn move_records_after_rename(ctx: &Context, resolved_target: &ResolvedTarget) -> Result<()> {
    // Postpone the rename while the shared store is unreachable.
    let Some(registry) = ctx.records.up_to_date_registry()? else {
        return Ok(());
    };
    // A container that starts for the first time cannot have records under an older name.
    let is_new = ctx.origin.starting_container().is_some_and(|starting| starting.is_new);
    if is_new || registry.target_has_attachments(&resolved_target.target)? {
        return Ok(());
    }

    let belongs_to_container = |record: &AttachmentRecord| {
        // Skip veth pairs: their other end refers to this container by its old name.
        record.container == resolved_target.container && record.peer.is_none()
    };
    let id_filter = resolved_target.container.as_deref().map(AttachmentFilter::ContainerId);
    for record in
        registry.find_attachments(id_filter.as_slice())?.into_iter().filter(belongs_to_container)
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
    if record.mac == names::derive_container_side_mac(&record.owner) {
        renamed.mac = names::derive_container_side_mac(&renamed.owner);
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
    for record in inherited {
        return_record_to_old_container(ctx, &registry, record)?;
    }
    Ok(())
}

/// Gives one record back, and recreates the old container's link if this start has disturbed it.
fn return_record_to_old_container(
    ctx: &Context,
    registry: &Registry<'_>,
    inherited: &InheritedRecord,
) -> Result<()> {
    let before = &inherited.before;
    let stored = registry.attachment(&before.owner)?;
    let restored = AttachmentRecord {
        container: before.container.clone(),
        engine: before.engine.clone(),
        described_in: before.described_in.clone(),
        inbound: before.inbound.clone(),
        outbound: before.outbound.clone(),
        version: before.version,
        backend: before.backend.clone(),
        ..stored.as_ref().unwrap_or(before).clone()
    };

    match &stored {
        Some(stored) => registry.update_attachment(stored, &restored)?,
        // The record was removed because the new container did not request it.
        None => {
            let ips: Vec<_> = restored.addresses_of_both_link_ends().map(|ip| ip.ip()).collect();
            registry.reserve_attachment(&restored, None, &ips)?.into_result()?;
        }
    }

    let is_unchanged_since_takeover = stored.as_ref() == Some(&inherited.after);
    if is_unchanged_since_takeover {
        return Ok(());
    }
    let recreates_link = true;
    if let Err(error) = check::repair_attachment_and_renewer(ctx, &restored, recreates_link) {
        tracing::info!(%error, owner = %restored.owner, "cannot restore an attachment of the previous container");
    }
    Ok(())
}
