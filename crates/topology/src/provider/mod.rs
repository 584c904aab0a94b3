//! `up` of a Compose service whose provider is netpipe: applies its bridge, network and tunnel as topologies.
//!
//! The topologies have no name, because the service's own record says that it uses the objects. During an edit
//! that record has the old and the new options, so an undo is the same work in the other direction.

mod edit;
mod objects;
mod preview;

pub use preview::{ServicePreview, preview_service};

use edit::{ServiceEdit, read_recorded_options};
use netpipe_base::{Error, Result};
use netpipe_context::messages::with_error_context;
use netpipe_context::{Context, RequestOrigin};
use netpipe_exec::{dry_run, fault_injection};
use netpipe_plugins::compose::{
    ProviderMessage, free_attachments_of_deleted_containers, parse_recorded_options,
};
use netpipe_registry::compose::ComposeServiceRecord;
use netpipe_registry::record::RecordState;
use netpipe_spec::{ComposeName, DeclaredNetworkResources};
use netpipe_tenants::compose_provider::{
    addresses, claims, find_service_or_reject_other_netns, find_service_record, release,
    save_service_record,
};
use netpipe_tenants::object_claims::{lock_all_claims_on_host, network_objects_of_compose_service};

/// Makes the host match a service's options, and reports what has changed. A failure is undone.
pub fn bring_up_service(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
    declared: &DeclaredNetworkResources,
) -> Result<Vec<ProviderMessage>> {
    if let Some(record) = find_service_record(ctx, project, service)?
        && edit::has_changed_options(&record, declared)
    {
        free_attachments_of_deleted_containers(ctx, &record);
    }

    let ctx = &ctx.clone_with_request_origin(RequestOrigin::ComposeProvider);
    let result = with_error_context(&format!("cannot bring up `{project}/{service}`"), || {
        let _lock = lock_all_claims_on_host(ctx)?;
        let mut declared = objects::resolve_bridge_altname(ctx, declared.clone())?;
        objects::inherit_omitted_bridge_and_tenant(ctx, project, service, &mut declared)?;
        let declared = &objects::complete_network(ctx, declared)?;
        let record = match roll_back_interrupted_service_command(ctx, project, service, declared)? {
            Some(record) => record,
            None => ComposeServiceRecord::new(&ctx.host, project, service, &declared.raw_options),
        };
        apply_or_roll_back(ctx, &record, declared)
    });
    netpipe_tenants::sync_nat_with_host_routing(ctx);
    result
}

/// Gives each running service whose edit was killed its previous options back, and returns their names.
pub fn roll_back_interrupted_service_edits(ctx: &Context) -> Result<Vec<String>> {
    let ctx = &ctx.clone_with_request_origin(RequestOrigin::ComposeProvider);
    let has_edit = |record: &ComposeServiceRecord| record.edit.is_some() && !record.is_unfinished();
    let records = ctx.registry()?.list_compose_records()?;

    let mut names = Vec::new();
    for listed in records.into_iter().flatten().filter(has_edit) {
        // Under the lock, the edit may turn out to have ended.
        let _lock = lock_all_claims_on_host(ctx)?;
        let record = find_service_or_reject_other_netns(ctx, &listed.project, &listed.service)?;
        if let Some(record) = record.filter(has_edit) {
            let name = listed.qualified_name();
            if !dry_run::is_enabled() {
                with_error_context(&format!("cannot undo the edit of `{name}`"), || {
                    roll_back_interrupted_service_edit(ctx, record)
                })?;
                netpipe_tenants::sync_nat_with_host_routing(ctx);
            }
            names.push(name);
        }
    }
    Ok(names)
}

fn roll_back_interrupted_service_edit(ctx: &Context, record: ComposeServiceRecord) -> Result<()> {
    let Some(new_options) = &record.edit else {
        return Ok(());
    };
    let from = &objects::resolve_bridge_altname(ctx, parse_recorded_options(new_options)?)?;
    let to = &read_recorded_options(ctx, &record)?;
    apply_options(&ServiceEdit { ctx, from, to }, record).map(drop)
}

/// Undoes what a killed command has left, unless it had the options `declared`. Returns the service's record.
fn roll_back_interrupted_service_command(
    ctx: &Context,
    project: &ComposeName,
    service: &ComposeName,
    declared: &DeclaredNetworkResources,
) -> Result<Option<ComposeServiceRecord>> {
    let find_record = || find_service_or_reject_other_netns(ctx, project, service);
    let Some(record) = find_record()? else {
        return Ok(None);
    };
    if *record.edit.as_ref().unwrap_or(&record.raw_options) == declared.raw_options {
        return Ok(Some(record));
    }

    if record.is_unfinished() {
        release::release_all_resources_of_service(ctx, record)?;
    }
    if let Some(record) = find_record()? {
        roll_back_interrupted_service_edit(ctx, record)?;
    }
    find_record()
}

fn apply_or_roll_back(
    ctx: &Context,
    before: &ComposeServiceRecord,
    declared: &DeclaredNetworkResources,
) -> Result<Vec<ProviderMessage>> {
    let mut record = before.clone();
    let mut previous = None;
    if edit::has_changed_options(before, declared) {
        record.edit = Some(declared.raw_options.clone());
        previous = Some(read_recorded_options(ctx, before)?);
    }

    let edit = ServiceEdit { ctx, from: previous.as_ref().unwrap_or(declared), to: declared };
    if previous.is_some() {
        edit.validate(before)?;
    }
    apply_options(&edit, record).map_err(|error| roll_back(&edit, before, error))
}

/// Releases the objects that the new options drop, applies the others, and commits the record.
fn apply_options(
    edit: &ServiceEdit<'_>,
    mut record: ComposeServiceRecord,
) -> Result<Vec<ProviderMessage>> {
    let ServiceEdit { ctx, to, .. } = *edit;
    if record.leaving {
        record.leaving = false;
        record.state = RecordState::Pending;
    }
    if record.edit.is_some() {
        save_service_record(ctx, &record)?;
        fault_injection::inject_if_due("the mark of the edit")?;
    }

    let removed = edit.release_dropped_objects(&mut record)?;
    let mut messages = ProviderMessage::build_info_message_per_item("removed", removed);
    let mut freed = addresses::list_reserved_addresses(ctx, &record)?;
    let edited = edit.remove_obstacles_and_list_edited_objects(&record)?;
    claims::save_claims_on_declared_resources(ctx, &mut record, to)?;
    fault_injection::inject_if_due("the reservation")?;

    // The network and the tunnel need the bridge, which is the last in the order of removal.
    for (object, _) in network_objects_of_compose_service(&record).iter().rev() {
        let is_edited = edited.contains(object);
        messages.extend(objects::apply_object(ctx, &record, to, object, is_edited)?);
        fault_injection::inject_if_due("a part of a service")?;
    }

    claims::fill_claims_with_resource_identity(ctx, &mut record, to)?;
    record.state = RecordState::Active;
    record.edit = None;
    record.raw_options.clone_from(&to.raw_options);
    // The edit of the network may have freed some already. Nothing may fail after the commit.
    let still_reserved = addresses::list_reserved_addresses(ctx, &record)?;
    freed.retain(|address| !still_reserved.contains(address));
    let changes = addresses::commit_record_and_addresses(ctx, &record, to)?;
    freed.extend(changes.to_free);
    let reserved = changes.to_reserve.into_iter().map(|(address, _)| address);
    messages.extend(ProviderMessage::build_info_message_per_item("removed address", freed));
    messages.extend(ProviderMessage::build_info_message_per_item("made address", reserved));
    Ok(messages)
}

/// Undoes `failed`, and returns `error` with hints that say what is left.
fn roll_back(failed: &ServiceEdit<'_>, before: &ComposeServiceRecord, mut error: Error) -> Error {
    // A signal may be what has caused the failure.
    let ctx = &failed.ctx.to_uninterruptible();
    let find_record = || find_service_record(ctx, &before.project, &before.service);
    let undo = || -> Result<Vec<String>> {
        let mut hints = Vec::new();
        if let Some(record) = find_record()?.filter(|record| record.edit.is_some()) {
            apply_options(&ServiceEdit { ctx, from: failed.to, to: failed.from }, record)?;
            hints.push("the service keeps its previous options".to_owned());
        }

        if let Some(record) = find_record()?.filter(|_| before.is_unfinished()) {
            let still_in_use = release::release_all_resources_of_service(ctx, record)?.still_in_use;
            // After a `down`, these objects were in use before.
            for reason in still_in_use.iter().filter(|_| !before.leaving) {
                hints.push(format!(
                    "the rollback was incomplete: {reason}; `netpipe gc` removes it once it is unused"
                ));
            }
        }
        Ok(hints)
    };

    let hints = undo().unwrap_or_else(|undo_error| {
        vec![format!("not everything could be undone ({undo_error}): run `netpipe gc`, or `docker compose down`")]
    });
    for hint in hints {
        error = error.with_hint(hint);
    }
    error
}
