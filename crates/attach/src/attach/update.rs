//! Brings an existing attachment in line with a request that does not contradict it: sets its
//! access lists and services, repairs its link, and adds the addresses that it lacks.

use super::address_retry::{ProbeTiming, accept_reservation_or_prepare_retry};
use super::compare::AttachRequestDiff;
use super::extend::plan_address_additions;
use super::locked_target::add_was_repaired_hint;
use super::outcome::{AttachChangeKind, AttachOutcome};
use crate::access;
use crate::change::repair;
use crate::change::transaction::{self, AttachmentReservation};
use crate::services::{backend, service_labels};
use netpipe_base::{Error, Result};
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::{Context, RequestOrigin};
use netpipe_registry::ReservationOutcome;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::guard::GuardSetters;
use netpipe_spec::{AccessLists, AttachRequest, ServiceName};
use netpipe_tenants::services;

/// Stores what a repeated request says about an attachment without changing its link. Returns the
/// new record, or `None` if nothing changed.
fn save_request_metadata_in_record(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Result<Option<AttachmentRecord>> {
    let mut updated = record.clone();
    // Mark the interface name as chosen by the user, but only if the record is from an earlier
    // network namespace or boot.
    if request.ifname.is_some()
        && !record.is_in_netns(ctx.boot_id()?, open_target.netns_state.cookie)
    {
        updated.named = Some(true);
    }

    // Remember the container for which the `pipework` command ran last.
    if request.is_from_pipework && updated.pipework_for.is_some() {
        let container = open_target.resolved_target.container.clone();
        updated.pipework_for = Some(container.unwrap_or_default());
    }

    if request.is_from_pipework || matches!(ctx.origin, RequestOrigin::Typed(_)) {
        crate::iproute::drop_edits_of_requested_settings(request, &mut updated.iproute_edits);
    }

    updated.leasing.no_probe |= request.no_probe;
    if let Some(setters) = &request.guard_setters {
        updated.guard_setters.clone_from(setters);
    }
    // Remember that the request itself asked for port security, which then no longer depends on the
    // network's default.
    if let Some(inherited) = &mut updated.inherited {
        inherited.own_port_security |= request.port_security;
    }

    if updated == *record {
        return Ok(None);
    }
    ctx.registry()?.update_attachment(record, &updated)?;
    Ok(Some(updated))
}

/// Updates an attachment that does not conflict with the request. Access lists and services are set
/// first, so that a repaired or extended link never runs with the old ones.
pub(super) fn repair_link_and_apply_additions(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    mut difference: AttachRequestDiff,
) -> Result<AttachOutcome> {
    if !difference.changes_access_lists_or_services() {
        return repair_and_add_addresses(ctx, open_target, request, record, records, &difference);
    }

    // Taking the lists and services out of `difference` leaves the changes to the link.
    let lists = difference.lists.take();
    let services = difference.services.take();
    // Note which services are about to be created, so that a failure can remove them again.
    let network = record.network.as_ref();
    let service_names = services.as_deref().unwrap_or_default();
    services::allocate::check_named_network_allows_backends(ctx, service_names, network)?;
    let new_services = services::allocate::find_missing_services(ctx, network, service_names)?;

    // `applied` follows the stored record from step to step.
    let mut applied = record.clone();
    let result = set_access_lists_and_services(
        ctx,
        open_target,
        record,
        lists.zip(request.guard_setters.as_ref()),
        services.as_deref(),
        &mut applied,
    )
    .and_then(|()| {
        let records = with_record_replaced(records, &applied);
        repair_and_add_addresses(ctx, open_target, request, &applied, &records, &difference)
    });

    match result {
        Ok(mut outcome) => {
            // The link needed nothing, but its lists or services have changed.
            if outcome.change == AttachChangeKind::Unchanged {
                outcome.change = AttachChangeKind::Updated;
            }
            Ok(outcome)
        }
        Err(error) => {
            let error = roll_back_access_lists_and_services(ctx, record, &applied, error);
            new_services.remove_if_unused(ctx);
            Err(error)
        }
    }
}

/// Sets the access lists and then the services of `original`; `None` keeps them. Leaves in `applied`
/// the record after the last successful change, so that a rollback knows what to undo.
fn set_access_lists_and_services(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    original: &AttachmentRecord,
    lists: Option<(AccessLists, &GuardSetters)>,
    services: Option<&[ServiceName]>,
    applied: &mut AttachmentRecord,
) -> Result<()> {
    if let Some((lists, setters)) = lists {
        *applied = access::set_access_lists(ctx, original, lists, setters)?;
    }
    if let Some(services) = services {
        *applied =
            service_labels::set_services_and_reply_routes(ctx, open_target, original, services)?;
    }
    Ok(())
}

fn with_record_replaced(
    records: &[AttachmentRecord],
    replacement: &AttachmentRecord,
) -> Vec<AttachmentRecord> {
    let mut records = records.to_vec();
    for record in &mut records {
        if record.owner == replacement.owner {
            record.clone_from(replacement);
        }
    }
    records
}

/// Restores the access lists and services of `original` after a failed update. Returns `error`,
/// with a hint for each part that could not be restored.
fn roll_back_access_lists_and_services(
    ctx: &Context,
    original: &AttachmentRecord,
    updated: &AttachmentRecord,
    mut error: Error,
) -> Error {
    // The failure may have been a Ctrl-C, which must not stop the rollback as well.
    ctx.interrupt.clear_received_signal();

    if updated.backend != original.backend
        && let Err(rollback_error) = backend::roll_back_services_and_health(ctx, original)
    {
        error = error.with_hint(format!("the new services remain in effect: {rollback_error}"));
    }

    let original_lists = original.own_access_lists();
    if let Err(rollback_error) =
        access::set_access_lists(ctx, original, original_lists, &original.guard_setters)
    {
        error = error.with_hint(format!("the new access lists remain in effect: {rollback_error}"));
    }
    error
}

fn repair_and_add_addresses(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    difference: &AttachRequestDiff,
) -> Result<AttachOutcome> {
    let updated = save_request_metadata_in_record(ctx, open_target, request, record)?;
    let record = updated.as_ref().unwrap_or(record);

    // Repair first, so that the additions are planned for an intact link.
    let repaired = repair::repair_attachment(
        ctx,
        open_target,
        record,
        records,
        repair::NetAdminContainerRepairMode::Skip,
    )?;
    let record = repaired.as_ref().unwrap_or(record);

    if difference.is_satisfied() {
        let change = match repaired {
            Some(_) => AttachChangeKind::Repaired,
            None => AttachChangeKind::Unchanged,
        };
        return Ok(AttachOutcome::new(change, record.clone()));
    }

    let timing = ProbeTiming::UnderTargetLock;
    let add_hint = |error| {
        add_was_repaired_hint(error, repaired.is_some(), &format!("`{}`", record.owner.ifname))
    };
    loop {
        let attempt = attempt_adding_addresses_once(ctx, open_target, request, record, difference);
        let outcome =
            accept_reservation_or_prepare_retry(ctx, open_target, request, timing, attempt);
        if let Some(outcome) = outcome.map_err(add_hint)? {
            return Ok(outcome);
        }
    }
}

fn attempt_adding_addresses_once(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
    difference: &AttachRequestDiff,
) -> Result<ReservationOutcome<AttachOutcome>> {
    let extension = plan_address_additions(ctx, open_target, request, record, difference)?;
    ctx.probes.schedule_requested_probes_and_fail_if_any()?;
    let reservation = AttachmentReservation {
        pending: &extension.pending,
        previous: Some(record),
        new_ips: extension.pending.adding.iter().map(|ip| ip.ip()).collect(),
    };

    let result = transaction::reserve_apply_and_commit_one(
        ctx,
        open_target,
        &extension.steps,
        reservation,
        None,
    )?;
    Ok(result.map(|record| AttachOutcome {
        warnings: extension.warnings,
        ..AttachOutcome::new(AttachChangeKind::Extended, record)
    }))
}
