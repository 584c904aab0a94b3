//! Changes an attachment that exists: reads the facts, lets `decision` choose an action, and carries
//! it out.

use super::compare::diff_request_against_record;
use super::decision::{
    AttachAction, AttachDecision, AttachDecisionInputs, AttachmentChangeMode,
    decide_how_to_change_attachment,
};
use super::host_snapshot::HostSnapshot;
use super::outcome::{AttachChangeKind, AttachOutcome};
use super::replace::replace_attachment;
use super::{in_place, surplus_warnings, update};
use crate::access::labels;
use crate::change::remove;
use crate::change::update::is_link_in_target;
use crate::services::backend;
use netpipe_base::Result;
use netpipe_context::locks::HostLinksByName;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::{Context, RequestOrigin};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::AttachRequest;
use netpipe_spec::guard::GuardSetter;

const ACCESS_LABEL_HINT: &str = "give the container the label netpipe.in or netpipe.out, or change the network's default: \
     netpipe network add NAME --in LIST";

const SERVICE_LABEL_HINT: &str = "give the container the label netpipe.service";

/// Changes `record`, which is one of the target's `records`. If that may remove the link,
/// `replacement` gets the request for the new one, so that the caller has it even after an error.
pub(super) fn change_existing_attachment(
    ctx: &Context,
    open_target: OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    mode: AttachmentChangeMode,
    replacement: &mut Option<AttachRequest>,
) -> Result<AttachOutcome> {
    let host_snapshot = match mode {
        AttachmentChangeMode::Extend => HostSnapshot::default(),
        _ => HostSnapshot::read(ctx, HostLinksByName::new())?,
    };
    let facts =
        read_inputs_for_change_decision(ctx, &open_target, request, record, &host_snapshot, mode)?;
    let decision = decide_change_or_refuse_if_engine_owned(ctx, request, record, &facts, mode)?;
    if matches!(decision.action, AttachAction::ChangeInPlace | AttachAction::Recreate) {
        *replacement = Some(decision.desired.clone());
    }

    let mut outcome = apply_decided_attachment_change(
        ctx,
        open_target,
        request,
        record,
        records,
        decision,
        mode,
    )?;
    if mode == AttachmentChangeMode::Exact && !ctx.origin.is_from_engine() {
        backend::remove_services_left_by_backends(ctx, [(record, &outcome.record)]);
    } else {
        surplus_warnings::warn_if_old_addresses_remain(ctx, request, record, &mut outcome);
    }
    Ok(outcome)
}

pub(super) fn read_inputs_for_change_decision<'n>(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
    host_snapshot: &'n HostSnapshot,
    mode: AttachmentChangeMode,
) -> Result<AttachDecisionInputs<'n>> {
    // An extension depends on none of the facts, and an engine may be waiting for it.
    if mode == AttachmentChangeMode::Extend {
        return Ok(AttachDecisionInputs {
            requester: ctx.origin.guard_setter(),
            ..AttachDecisionInputs::default()
        });
    }

    let mut facts = AttachDecisionInputs::read(ctx, request, record, &host_snapshot.networks);
    facts.is_link_missing = !is_link_in_target(ctx, open_target, record)?;
    let lists = labels::read_access_lists(ctx, open_target.resolved_target)?;
    facts.label_lists = record.filter_enforceable_access_lists(lists, facts.find_network(record));
    Ok(facts)
}

/// Decides the change, and refuses it if only the link's engine may make it.
pub(super) fn decide_change_or_refuse_if_engine_owned(
    ctx: &Context,
    request: &AttachRequest,
    record: &AttachmentRecord,
    facts: &AttachDecisionInputs<'_>,
    mode: AttachmentChangeMode,
) -> Result<AttachDecision> {
    let decision = decide_how_to_change_attachment(request, record, facts, mode);
    let changes_nothing = matches!(&decision, Ok(decision) if decision.difference.is_satisfied());
    if (mode == AttachmentChangeMode::Exact || !changes_nothing)
        && let Err(error) = ctx.origin.reject_engine_managed_link(record)
    {
        let difference = diff_request_against_record(request, record);
        return Err(if mode == AttachmentChangeMode::Exact {
            error.with_hint("to add another interface, pass -i with a new name")
        } else if request.sets_or_clears_access_lists() {
            error.replace_hints(ACCESS_LABEL_HINT)
        } else if difference.services.is_some() {
            error.replace_hints(SERVICE_LABEL_HINT)
        } else {
            error.with_hint(
                "then connect it again with the new setting, such as `network connect --alias \
                 NAME` or `--ip IP`",
            )
        });
    }
    decision
}

/// `records` are all attachments of the target, including `record`.
fn apply_decided_attachment_change(
    ctx: &Context,
    mut open_target: OpenTarget<'_>,
    request: &AttachRequest,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
    decision: AttachDecision,
    mode: AttachmentChangeMode,
) -> Result<AttachOutcome> {
    let differences = decision.list_change_reasons_to_print(mode);
    let is_command = ctx.origin.guard_setter() == GuardSetter::Command;
    let change = match (decision.has_conflicting_settings(), is_command) {
        (true, false) => AttachChangeKind::Replaced,
        (false, _) if !decision.difference.addresses.is_empty() => AttachChangeKind::Extended,
        _ => AttachChangeKind::Updated,
    };
    // A file, or a hook that replaces another, takes the attachment over with its settings.
    let takes_over = change == AttachChangeKind::Replaced && mode != AttachmentChangeMode::Set;
    let AttachDecision { action, mut desired, difference, .. } = decision;

    if !matches!(action, AttachAction::ChangeInPlace | AttachAction::Recreate) {
        let mut request = request.clone();
        request.guard_setters = desired.guard_setters;
        let outcome = update::repair_link_and_apply_additions(
            ctx,
            &mut open_target,
            &request,
            record,
            records,
            difference,
        )?;
        return Ok(AttachOutcome { differences, ..outcome });
    }

    let topology = if takes_over {
        ctx.origin.topology_name().cloned()
    } else {
        desired.at_start.clone_from(&record.at_start);
        record.topology.clone()
    };
    let mut outcome = None;
    if action == AttachAction::ChangeInPlace {
        let input = in_place::InPlaceChange {
            request: &desired,
            before: record,
            records,
            topology: topology.as_ref(),
        };
        outcome = in_place::try_change_in_place(ctx, &mut open_target, input, change)?;
    }
    let outcome = match outcome {
        Some(outcome) => outcome,
        None => {
            // The attempt may have repaired the link, and so have changed its record.
            let stored = ctx.registry()?.attachment(&record.owner)?;
            let origin = topology.map_or_else(|| ctx.origin.clone(), RequestOrigin::Topology);
            remove::free_nic_if_gone_target_holds_it(ctx, &mut open_target, &desired)?;
            let old_record = stored.as_ref().unwrap_or(record);
            replace_attachment(
                &ctx.clone_with_request_origin(origin),
                open_target,
                &desired,
                old_record,
            )?
        }
    };

    if record.at_start.is_some() && is_command {
        ctx.warn(
            "the container's device or label defines this interface, and applies again at its \
             next start"
                .to_owned(),
        );
    }
    Ok(AttachOutcome { differences, ..outcome })
}
