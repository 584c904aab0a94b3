//! Takes over records from before this start: the container's own, or those of an earlier container
//! with its name.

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

/// A record that belonged to another container until this start.
pub(super) struct InheritedRecord {
    before: AttachmentRecord,
    now: AttachmentRecord,
}

/// The records under the container's name. Those of an earlier container of that name are
/// transferred to the new one and listed in `moved`. The earlier one is gone, or was renamed and
/// may be removed once this one runs. Its links are deleted when the new ones are created.
pub(super) fn take_over_same_name_attachments(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    asks: bool,
    moved: &mut Vec<InheritedRecord>,
) -> Result<Vec<AttachmentRecord>> {
    move_records_after_rename(ctx, resolved_target)?;
    let registry = ctx.registry()?;
    let mut own = Vec::new();
    for record in registry.attachments_of_target(&resolved_target.target)? {
        if record.sandbox.is_some() {
            // Its engine manages it.
            continue;
        }
        if record.container == resolved_target.container {
            own.push(record);
            continue;
        }
        if belongs_to_other_engine(&record, resolved_target) {
            reject_container_name_in_two_engines(&record, asks)?;
            continue;
        }
        let now = AttachmentRecord {
            container: resolved_target.container.clone(),
            engine: resolved_target.engine.clone(),
            described_in: resolved_target.described_in.clone(),
            ..record.clone()
        };
        registry.update_attachment(&record, &now)?;
        own.push(now.clone());
        moved.push(InheritedRecord {
            before: record,
            now,
        });
    }
    Ok(own)
}

/// Whether the recorded container belongs to another engine. Two engines may be recorded with the
/// same socket, but each has its own directory, which describes a container as long as it exists.
fn belongs_to_other_engine(record: &AttachmentRecord, resolved_target: &ResolvedTarget) -> bool {
    match (&record.described_in, &resolved_target.described_in) {
        (Some(made), Some(own)) => {
            let id = record.container.as_deref().unwrap_or_default();
            made != own && !matches!(starting::find_container_on_disk(made, id), Ok(None))
        }
        _ => record.engine.as_ref().is_some_and(|made| {
            let own = resolved_target.engine.as_ref();
            own.is_none_or(|own| !engine_socket::is_same_socket(own, made))
        }),
    }
}

/// Refuses a name clash between two engines, since records identify containers by name.
fn reject_container_name_in_two_engines(record: &AttachmentRecord, asks: bool) -> Result<()> {
    if !asks {
        return Ok(());
    }
    let target = &record.owner.target;
    let engine = match (&record.described_in, &record.engine) {
        (Some(directory), _) => format!("with its containers in {}", directory.display()),
        (None, engine) => format!("at {}", engine.as_deref().unwrap_or_default()),
    };
    Err(Error::conflict(format!(
        "the engine {engine} has a container `{target}` too, with links of netpipe's"
    ))
    .with_hint("give this container another name; if the other one was deleted: netpipe gc"))
}

/// Moves a renamed container's records to its new name.
fn move_records_after_rename(ctx: &Context, resolved_target: &ResolvedTarget) -> Result<()> {
    // Renaming waits until the shared store is reachable.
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
    let is_its = |record: &AttachmentRecord| {
        // The other end of a veth pair refers to this one by its old name.
        record.container == resolved_target.container && record.peer.is_none()
    };
    let id = resolved_target
        .container
        .as_deref()
        .map(AttachmentFilter::ContainerId);
    for record in registry
        .find_attachments(id.as_slice())?
        .into_iter()
        .filter(is_its)
    {
        let Some(_lock) = ctx.try_lock_target(&record.owner.target)? else {
            continue;
        };
        let after = copy_record_with_target(&record, &resolved_target.target)?;
        registry.rename_attachment(&record, &after)?;
        converge(ctx, ConvergeScope::Renamed(&record, &after))?;
    }
    Ok(())
}

fn copy_record_with_target(record: &AttachmentRecord, target: &Target) -> Result<AttachmentRecord> {
    let mut after = record.clone();
    after.owner.target.clone_from(target);
    // Derive MAC and host end from the new name: another container may get the old name, and with
    // it the old ones.
    if record.mac == names::derive_target_mac(&record.owner) {
        after.mac = names::derive_target_mac(&after.owner);
    }
    let cookie = record.netns_cookie;
    if record.host_ifname == Some(names::derive_host_ifname(&record.owner, cookie)?) {
        after.host_ifname = Some(names::derive_host_ifname(&after.owner, cookie)?);
    }
    Ok(after)
}

/// Returns the records that a container took over if it fails to start. Their previous owner may
/// still run under another name.
pub(super) fn return_records_to_old_container(
    ctx: &Context,
    moved: &[InheritedRecord],
) -> Result<()> {
    let registry = ctx.registry()?;
    for InheritedRecord { before, now } in moved {
        let current = registry.attachment(&before.owner)?;
        let back = AttachmentRecord {
            container: before.container.clone(),
            engine: before.engine.clone(),
            described_in: before.described_in.clone(),
            inbound: before.inbound.clone(),
            outbound: before.outbound.clone(),
            backend: before.backend.clone(),
            ..current.as_ref().unwrap_or(before).clone()
        };
        match &current {
            Some(current) => registry.update_attachment(current, &back)?,
            // The record was removed because the new container did not request it.
            None => {
                let ips: Vec<_> = back.all_addresses().map(|ip| ip.ip()).collect();
                registry.reserve_attachment(&back, None, &ips)??;
            }
        }
        if current.as_ref() != Some(now)
            && let Err(error) = check::repair_attachment_and_renewer(ctx, &back, true)
        {
            tracing::info!(%error, owner = %back.owner, "not given back");
        }
    }
    Ok(())
}
