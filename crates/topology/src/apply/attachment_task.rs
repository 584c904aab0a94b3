//! Carries out the planned change to one attachment, and notes the steps that undo it.

use super::attachment_plan::{AttachmentAction, AttachmentTask};
use super::{ApplyOptions, repairs};
use netpipe_attach::attach::{self, AttachChangeKind, AttachOutcome, AttachmentChangeMode};
use netpipe_attach::change::{recover, remove, update};
use netpipe_attach::detach::{self, InterfaceSelector};
use netpipe_attach::services::backend;
use netpipe_attach::{access, record_update, shape};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::locks::TargetLock;
use netpipe_context::targets::target_state::{self, TargetPresence};
use netpipe_lookup::ResolvedTarget;
use netpipe_reconcile::ObjectId;
use netpipe_registry::keys;
use netpipe_registry::record::{AttachmentId, AttachmentRecord, RecordState};
use netpipe_spec::guard::{Guard, GuardSetters};
use netpipe_spec::{IfName, Target, TrafficShape};
use netpipe_tenants::services;
use netpipe_tenants::services::allocate::CreatedServiceIds;

pub(super) fn apply_one_attachment_change(
    ctx: &Context,
    task: &AttachmentTask,
    options: &ApplyOptions,
    undos: &mut Vec<AttachmentUndo>,
) -> Result<AttachOutcome> {
    // The file may name load-balanced services that do not exist yet. The attach creates them, so a
    // rollback must remove them.
    let new_services = services::allocate::find_missing_services(
        ctx,
        task.request.network.as_ref(),
        &task.request.services,
    )?;
    if !new_services.is_empty() {
        undos.push(AttachmentUndo::Unclaim(new_services));
    }

    let outcome = run_task_action(ctx, task, options)?;
    undos.extend(AttachmentUndo::list_undo_steps_for_outcome(&outcome, task.record.as_ref()));
    apply_traffic_shaping(ctx, task, outcome, undos)
}

fn run_task_action(
    ctx: &Context,
    task: &AttachmentTask,
    options: &ApplyOptions,
) -> Result<AttachOutcome> {
    match (&task.action, &task.record) {
        (AttachmentAction::Rejected(error), _) => Err(copy_error_message_hints_and_kind(error)),
        (AttachmentAction::New, _) | (_, None) => attach::change_attachment(
            ctx,
            &task.request,
            AttachmentChangeMode::Extend,
            options.wait,
        ),
        (AttachmentAction::Attach(mode), Some(record)) => {
            let mut request = task.request.clone();
            request.ifname = Some(record.owner.ifname.clone());
            attach::change_attachment(ctx, &request, *mode, options.wait)
        }
        (AttachmentAction::Repair, Some(record)) => repair_attachment(ctx, record),
        // The caller sets the shaping.
        (AttachmentAction::Reshape | AttachmentAction::Unchanged, Some(record)) => {
            Ok(AttachOutcome::new(AttachChangeKind::Reshaped, record.clone()))
        }
    }
}

fn repair_attachment(ctx: &Context, old_record: &AttachmentRecord) -> Result<AttachOutcome> {
    let kind = netpipe_reconcile::ObjectKind::Attachment;
    let key = keys::attachment_key(&old_record.owner);
    let change = if repairs::reconcile_object_with_record(ctx, &ObjectId { kind, key })? {
        AttachChangeKind::Repaired
    } else {
        AttachChangeKind::Unchanged
    };

    // Read the record again, because the repair may have changed it. If the container has restarted
    // and something else has taken the recorded interface name, the link now has a new name, and is
    // found by its MAC.
    let records = ctx.registry()?.attachment_list_of_target(&old_record.owner.target)?.records;
    let by_name = records.iter().rfind(|record| record.owner == old_record.owner);
    let by_mac = records.iter().rfind(|record| record.mac == old_record.mac);
    let record =
        by_name.or(by_mac).ok_or_else(|| Error::failed("it was detached in the meantime"))?;
    Ok(AttachOutcome::new(change, record.clone()))
}

/// Applies the requested traffic shaping to both ends of an attachment, unless the attachment was
/// just created with that shaping.
fn apply_traffic_shaping(
    ctx: &Context,
    task: &AttachmentTask,
    mut outcome: AttachOutcome,
    undos: &mut Vec<AttachmentUndo>,
) -> Result<AttachOutcome> {
    // A link that was just created already has the request's shaping. If a replacement changed the
    // old link in place, the shaping still has to be applied.
    let has_new_link =
        matches!(outcome.change, AttachChangeKind::Attached | AttachChangeKind::Replaced)
            && outcome.changed_in_place.is_none();
    if has_new_link {
        return Ok(outcome);
    }

    let owner = outcome.record.owner.clone();
    let needs_change = |guard: Guard, actual: Option<TrafficShape>, named: Option<TrafficShape>| {
        let mut decision = task.decision.iter();
        let is_removed = decision.any(|decision| decision.guards.removed.contains(&guard));
        actual != named && (named.is_some() || is_removed)
    };

    // Undoing the shaping would make the file the setter of the old limit.
    if task.decision.as_ref().is_some_and(|decision| decision.reshapes) {
        let setters = outcome.record.guard_setters.clone();
        undos.push(AttachmentUndo::Reassign(owner.clone(), setters));
    }

    let desired_shape = task.request.shape;
    if needs_change(Guard::Limit, outcome.record.shape, desired_shape) {
        let before = outcome.record.shape;
        shape::set_or_clear_shaping(ctx, &owner.target, &owner.ifname, desired_shape)?;
        undos.push(AttachmentUndo::Reshape(owner.target, owner.ifname, before));
        outcome.record.shape = desired_shape;
    }

    let peers = (outcome.record.peer.clone(), task.request.peer.as_ref());
    if let (Some(actual_peer), Some(requested_peer)) = peers
        && needs_change(Guard::PeerLimit, actual_peer.shape, requested_peer.shape)
    {
        shape::set_or_clear_shaping(
            ctx,
            &actual_peer.target,
            &actual_peer.ifname,
            requested_peer.shape,
        )?;
        undos.push(AttachmentUndo::Reshape(
            actual_peer.target,
            actual_peer.ifname,
            actual_peer.shape,
        ));
    }
    Ok(outcome)
}

/// Copies an error's message, hints and kind. An error of a kind other than usage, conflict and not
/// found becomes a plain failure.
fn copy_error_message_hints_and_kind(error: &Error) -> Error {
    let text = error.to_string();
    let copy = match error.kind() {
        ErrorKind::Usage => Error::usage(text),
        ErrorKind::Conflict => Error::conflict(text),
        ErrorKind::NotFound => Error::not_found(text),
        _ => Error::failed(text),
    };
    error.hints().iter().fold(copy, Error::with_hint)
}

#[derive(Debug)]
pub(super) enum AttachmentUndo {
    /// Removes an interface that was newly attached.
    Detach(Target, IfName),
    /// Removes the addresses that were added to an attachment. Holds the records from before and
    /// after the addition.
    Shorten(Box<AttachmentRecord>, Box<AttachmentRecord>),
    /// Restores this attachment, which was replaced.
    PutBack(Box<AttachmentRecord>),
    /// Changes the link in place, back to the settings in this record.
    Revert(Box<AttachmentRecord>),
    /// Restores an interface's earlier traffic shaping. `None` clears the shaping.
    Reshape(Target, IfName, Option<TrafficShape>),
    /// Restores the access lists that this record has.
    Relist(Box<AttachmentRecord>),
    /// Restores who has set the guards.
    Reassign(AttachmentId, GuardSetters),
    /// Restores the services that this record has.
    Rejoin(Box<AttachmentRecord>),
    /// Removes the services that were created for the attachment.
    Unclaim(CreatedServiceIds),
}

impl AttachmentUndo {
    /// Returns the steps that undo an attach outcome. `before` is the attachment's record from before
    /// the attach, if it had one.
    fn list_undo_steps_for_outcome(
        outcome: &AttachOutcome,
        before: Option<&AttachmentRecord>,
    ) -> Vec<Self> {
        if let Some(record_before_change) = &outcome.changed_in_place {
            return vec![Self::Revert(record_before_change.clone())];
        }

        let after = &outcome.record;
        if outcome.change == AttachChangeKind::Attached {
            let owner = after.owner.clone();
            return vec![Self::Detach(owner.target, owner.ifname)];
        }
        let Some(before) = before else {
            return Vec::new();
        };
        let copy = |record: &AttachmentRecord| Box::new(record.clone());
        if outcome.change == AttachChangeKind::Replaced {
            return vec![Self::PutBack(copy(before))];
        }

        let mut undos = Vec::new();
        if before.own_access_lists() != after.own_access_lists()
            || before.guard_setters != after.guard_setters
        {
            undos.push(Self::Relist(copy(before)));
        }
        if before.service_names() != after.service_names() {
            undos.push(Self::Rejoin(copy(before)));
        }
        if outcome.change == AttachChangeKind::Extended {
            undos.push(Self::Shorten(copy(before), copy(after)));
        }
        undos
    }

    pub fn run(self, ctx: &Context) -> Result<()> {
        match self {
            Self::Detach(target, ifname) => {
                detach::detach_interfaces(ctx, &target, &InterfaceSelector::Named(ifname)).map(drop)
            }
            Self::Shorten(before, after) => roll_back_added_addresses(ctx, &before, &after),
            Self::PutBack(before) => restore_replaced_attachment(ctx, &before),
            Self::Revert(before) => {
                update::lock_and_update_attachment(ctx, &before.owner, |record| {
                    // Keep the current leases, which may have been renewed meanwhile.
                    let leases = std::mem::take(&mut record.leasing.leases);
                    record.clone_from(&before);
                    record.leasing.leases = leases;
                    Ok(())
                })
                .map(drop)
            }
            Self::Relist(before) => {
                let lists = before.own_access_lists();
                access::set_access_lists(ctx, &before, lists, &before.guard_setters).map(drop)
            }
            Self::Reassign(owner, setters) => {
                let restore = |record: &mut AttachmentRecord| record.guard_setters = setters;
                record_update::update_attachment_record_only(ctx, &owner, restore).map(drop)
            }
            Self::Rejoin(before) => backend::roll_back_services_and_health(ctx, &before).map(drop),
            Self::Unclaim(new_services) => {
                new_services.remove_if_unused(ctx);
                Ok(())
            }
            Self::Reshape(target, ifname, before) => {
                shape::set_or_clear_shaping(ctx, &target, &ifname, before).map(drop)
            }
        }
    }
}

/// Finds and locks the target of `record` for an undo step, along with the other end of a veth
/// pair. Fails if the target no longer runs.
fn resolve_and_lock_target(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<(Box<ResolvedTarget>, Vec<TargetLock>)> {
    let resolved_target = target_state::query_both_ends_before_locking(ctx, record)?
        .into_resolved_or_error(&record.owner.target)?;
    let locks = ctx.lock_target_and_peer(record)?;
    resolved_target.require_alive()?;
    Ok((resolved_target, locks))
}

/// Removes the addresses and leases that `after` added to `before`, using the same code as crash
/// recovery.
fn roll_back_added_addresses(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<()> {
    let (resolved_target, _locks) = resolve_and_lock_target(ctx, after)?;

    // Rewrite the record as if the addition had been interrupted halfway, with the new addresses
    // and leases marked as being added. Recovery then takes them away.
    let mut pending_record = after.clone();
    pending_record.state = RecordState::Pending;
    pending_record.adding =
        after.addresses.iter().filter(|ip| !before.addresses.contains(ip)).copied().collect();
    pending_record.leasing.adding = after
        .leasing
        .requested_kinds
        .iter()
        .filter(|kind| !before.leasing.requested_kinds.contains(kind))
        .copied()
        .collect();

    ctx.registry()?.update_attachment(after, &pending_record)?;
    recover::roll_back_even_if_complete(ctx, &resolved_target, &pending_record)
}

fn restore_replaced_attachment(ctx: &Context, before: &AttachmentRecord) -> Result<()> {
    let (resolved_target, _locks) = resolve_and_lock_target(ctx, before)?;
    let current = ctx.registry()?.attachment(&before.owner)?;
    let Some(current) = current else {
        return Err(Error::failed("its record no longer exists"));
    };

    remove::roll_back_replacement(ctx, TargetPresence::Here(&resolved_target), &current, before)?;
    attach::restore_torn_down_attachment(ctx, &resolved_target, before)
}
