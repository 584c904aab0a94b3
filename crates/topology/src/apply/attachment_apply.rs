//! Applies a file's attachments. Targets that need only plain new attachments are batched; the
//! others run one by one. Either way a target gets all its changes or none.

use std::collections::{BTreeSet, VecDeque};

use super::attachment_plan::{AttachmentAction, AttachmentTask, TargetChangePlan};
use super::{ApplyOptions, ApplyReport, ChangeResult, error_to_signal, repairs};
use netpipe_attach::attach::group::{self, MAX_TXN_OPS, TargetAttachJob};
use netpipe_attach::attach::{self, AttachChangeKind, AttachOutcome};
use netpipe_attach::change::{recover, remove, update};
use netpipe_attach::detach::{self, InterfaceSelector};
use netpipe_attach::services::backend;
use netpipe_attach::{access, publish, shape};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::locks::TargetLock;
use netpipe_context::targets::target_state::{self, TargetPresence};
use netpipe_lookup::ResolvedTarget;
use netpipe_reconcile::ObjectId;
use netpipe_registry::keys;
use netpipe_registry::record::{AttachmentRecord, RecordState};
use netpipe_spec::{IfName, PortMapping, Target, TrafficShape};
use netpipe_sys::lock;
use netpipe_tenants::services;
use netpipe_tenants::services::allocate::CreatedServiceIds;

/// Runs the plans, and reports each item.
pub(super) fn apply_plans(
    ctx: &Context,
    plans: Vec<TargetChangePlan>,
    options: &ApplyOptions,
    report: &mut ApplyReport,
    progress: &dyn Fn(usize, usize),
) {
    let total = plans.iter().map(|plan| plan.items.len()).sum();
    let mut done = 0;
    let (mut together, alone): (VecDeque<_>, VecDeque<_>) =
        plans.into_iter().partition(is_target_plan_batchable);
    while let Some(group) = take_next_batch(&mut together) {
        if note_pending_signal_in_report(ctx, report) {
            together.extend(group);
            break;
        }
        done += attach_batch(ctx, group, &mut together, report);
        progress(done, total);
    }
    // Plans that were deferred keep their relative order from the file.
    for plan in together.into_iter().chain(alone) {
        let items = plan.items.len();
        if note_pending_signal_in_report(ctx, report) {
            let items = plan.items.into_iter();
            let noted = items.map(|item| (item.change, ChangeResult::NotBegun));
            report.changes.extend(noted);
        } else {
            apply_target_plan(ctx, plan, options, report)
        }
        done += items;
        progress(done, total);
    }
}

fn note_pending_signal_in_report(ctx: &Context, report: &mut ApplyReport) -> bool {
    report.signal = pending_signal(ctx).or(report.signal);
    report.signal.is_some()
}

fn pending_signal(ctx: &Context) -> Option<i32> {
    error_to_signal(&ctx.interrupt.fail_if_interrupted().err()?)
}

/// Whether the plan has only plain new attachments, and fits into one transaction.
fn is_target_plan_batchable(plan: &TargetChangePlan) -> bool {
    let mut size = 0;
    plan.place.is_ok()
        && plan.items.iter().all(|item| {
            size += group::count_txn_ops(&item.request);
            matches!(item.verdict, AttachmentAction::New)
                && group::is_request_batchable(&item.request)
        })
        && size <= MAX_TXN_OPS
}

/// The next targets that fit into one transaction and do not share a lock file.
fn take_next_batch(plans: &mut VecDeque<TargetChangePlan>) -> Option<Vec<TargetChangePlan>> {
    let mut group = Vec::new();
    let mut buckets = BTreeSet::new();
    let mut room = MAX_TXN_OPS;
    while let Some(plan) = plans.front() {
        let sizes = plan
            .items
            .iter()
            .map(|item| group::count_txn_ops(&item.request));
        let size: usize = sizes.sum();
        let place = plan.place.as_ref().ok();
        let is_own = place.is_none_or(|place| {
            buckets.insert(lock::hash_name_to_lock_bucket(&place.target.to_string()))
        });
        if !group.is_empty() && (size > room || !is_own) {
            break;
        }
        room = room.saturating_sub(size);
        group.extend(plans.pop_front());
    }
    (!group.is_empty()).then_some(group)
}

/// Attaches a group, and returns the number of finished items. If the group cannot be batched, its
/// first target runs alone, after which the rest often can be.
fn attach_batch(
    ctx: &Context,
    group: Vec<TargetChangePlan>,
    together: &mut VecDeque<TargetChangePlan>,
    report: &mut ApplyReport,
) -> usize {
    // A group has only simple plans, and each of those has a place.
    let mut places = Vec::new();
    let mut items = Vec::new();
    let mut waits = Vec::new();
    for plan in group {
        places.extend(plan.place);
        items.push(plan.items);
        waits.push(plan.wait);
    }
    let jobs = places
        .into_iter()
        .zip(&items)
        .map(|(place, items)| TargetAttachJob {
            place,
            requests: items.iter().map(|item| &item.request).collect(),
        });
    let asked: Vec<TargetAttachJob<'_>> = jobs.collect();
    let outcomes = group::try_attach_targets(ctx, &asked);
    let places: Vec<ResolvedTarget> = asked.into_iter().map(|job| job.place).collect();
    let Some(outcomes) = outcomes else {
        let back = places.into_iter().zip(items).zip(waits);
        let back = back.map(|((place, items), wait)| TargetChangePlan {
            place: Ok(place),
            wait,
            items,
        });
        return apply_first_and_requeue_rest(ctx, back.collect(), together, report);
    };
    add_batch_results_to_report(items, outcomes, report)
}

/// Runs the first plan alone and requeues the others. Returns the number of finished items.
fn apply_first_and_requeue_rest(
    ctx: &Context,
    mut group: VecDeque<TargetChangePlan>,
    together: &mut VecDeque<TargetChangePlan>,
    report: &mut ApplyReport,
) -> usize {
    let Some(first) = group.pop_front() else {
        return 0;
    };
    for plan in group.into_iter().rev() {
        together.push_front(plan);
    }
    let count = first.items.len();
    apply_target_plan(ctx, first, &ApplyOptions::default(), report);
    count
}

/// Reports a group's results by target, and returns the number of items.
fn add_batch_results_to_report(
    items: Vec<Vec<AttachmentTask>>,
    outcomes: Vec<Result<Vec<AttachOutcome>>>,
    report: &mut ApplyReport,
) -> usize {
    let mut ended = 0;
    for (items, outcome) in items.into_iter().zip(outcomes) {
        ended += items.len();
        let changes = items.into_iter().map(|item| item.change);
        match outcome {
            Ok(done) => report.changes.extend(
                changes
                    .zip(done)
                    .map(|(change, outcome)| (change, ChangeResult::Attached(Box::new(outcome)))),
            ),
            Err(error) => add_target_failure_to_report(changes, error, report),
        }
    }
    ended
}

/// Reports that a target's changes failed together; only the first carries the error.
fn add_target_failure_to_report(
    changes: impl Iterator<Item = super::ResourceChange>,
    error: Error,
    report: &mut ApplyReport,
) {
    report.signal = error_to_signal(&error).or(report.signal);
    let mut error = Some(error);
    let noted = changes.map(|change| {
        let fate = error
            .take()
            .map_or(ChangeResult::TakenBack, ChangeResult::Failed);
        (change, fate)
    });
    report.changes.extend(noted);
}

/// Moves a refused item to the front, so that the target fails before anything is changed.
fn move_rejected_task_first(items: Vec<AttachmentTask>) -> VecDeque<AttachmentTask> {
    let mut items = VecDeque::from(items);
    let mut verdicts = items.iter().map(|item| &item.verdict);
    let refused = verdicts.position(|verdict| matches!(verdict, AttachmentAction::Refused(_)));
    if let Some(item) = refused.and_then(|at| items.remove(at)) {
        items.push_front(item);
    }
    items
}

/// Applies one target's changes in the order of the file, all or none.
fn apply_target_plan(
    ctx: &Context,
    plan: TargetChangePlan,
    options: &ApplyOptions,
    report: &mut ApplyReport,
) {
    let wait = plan.wait.or(options.wait);
    let options = &ApplyOptions { wait, ..*options };
    if let Err(error) = plan.place {
        let target = plan.items.first().map(|item| item.request.target.clone());
        let target = target.map(|target| target.to_string()).unwrap_or_default();
        let error = error.with_prefix(&format!("cannot attach `{target}`"));
        let changes = plan.items.into_iter().map(|item| item.change);
        return add_target_failure_to_report(changes, error, report);
    }
    let mut undos: Vec<AttachmentUndo> = Vec::new();
    let mut fates: Vec<(super::ResourceChange, ChangeResult)> = Vec::new();
    let mut items = move_rejected_task_first(plan.items);
    while let Some(item) = items.pop_front() {
        let done = ctx.run_unless_interrupted(|| {
            apply_one_attachment_change(ctx, &item, options, &mut undos)
        });
        match done {
            Ok(outcome) => fates.push((item.change, ChangeResult::Attached(Box::new(outcome)))),
            Err(error) => {
                // A signal that arrives during the rollback must still stop the next target.
                let (error, signal) = roll_back_target(ctx, undos, error);
                report.signal = report.signal.or(signal);
                let before = fates.into_iter().map(|(change, _)| change);
                let before = before.map(|change| (change, ChangeResult::TakenBack));
                report.changes.extend(before);
                report
                    .changes
                    .push((item.change, ChangeResult::Failed(error)));
                let rest = items.into_iter().map(|item| match item.verdict {
                    AttachmentAction::Refused(error) => (item.change, ChangeResult::Failed(error)),
                    _ => (item.change, ChangeResult::TakenBack),
                });
                report.changes.extend(rest);
                return;
            }
        }
    }
    report.changes.extend(fates);
}

/// Rolls back a target's changes despite a pending signal, and returns that signal.
fn roll_back_target(
    ctx: &Context,
    undos: Vec<AttachmentUndo>,
    error: Error,
) -> (Error, Option<i32>) {
    let signal = pending_signal(ctx).or(error_to_signal(&error));
    if undos.is_empty() {
        return (error, signal);
    }
    ctx.interrupt.clear_received_signal();
    let error = undos.into_iter().rev().fold(error, |error, undo| {
        let what = format!("{undo:?}");
        match undo.run(ctx) {
            Ok(()) => error,
            Err(why) => {
                tracing::warn!(what, "cannot roll back a change");
                error.with_hint(format!("not taken back: {why}"))
            }
        }
    });
    (error, signal.or(pending_signal(ctx)))
}

/// Applies one item, and records its undo.
fn apply_one_attachment_change(
    ctx: &Context,
    item: &AttachmentTask,
    options: &ApplyOptions,
    undos: &mut Vec<AttachmentUndo>,
) -> Result<AttachOutcome> {
    let request = &item.request;
    let unknown = || Error::failed("there is no record of it");
    let mut record = item.record.clone();
    let new = services::allocate::find_missing_services(
        ctx,
        request.network.as_ref(),
        &request.services,
    )?;
    undos.extend((!new.is_empty()).then_some(AttachmentUndo::Unclaim(new)));
    if let Some((before, lists)) = item.record.as_ref().zip(item.lists.clone()) {
        record = Some(access::set_access_lists_and_names(
            ctx,
            before,
            lists,
            |_| {},
        )?);
        undos.push(AttachmentUndo::Relist(Box::new(before.clone())));
    }
    let recorded = || record.as_ref().ok_or_else(unknown);
    let outcome = match &item.verdict {
        AttachmentAction::Refused(error) => return Err(clone_error(error)),
        AttachmentAction::New => attach::attach_target(ctx, request, options.wait)?,
        _ if item.services.is_some() => {
            rerun_attach_and_update_services(ctx, item, options, undos)?
        }
        AttachmentAction::Mend => rerun_attach_and_update_services(ctx, item, options, undos)?,
        AttachmentAction::Replace => {
            let mut request = request.clone();
            request.replace = true;
            if let Some(record) = &item.record {
                request.ifname = Some(record.owner.ifname.clone());
            }
            attach::attach_dropping_omitted_settings(ctx, &request, options.wait)?
        }
        AttachmentAction::Repair => repair_attachment(ctx, recorded()?)?,
        AttachmentAction::Reshape => {
            AttachOutcome::new(AttachChangeKind::Reshaped, recorded()?.clone())
        }
        AttachmentAction::Update => {
            AttachOutcome::new(AttachChangeKind::Updated, recorded()?.clone())
        }
        AttachmentAction::Same => {
            AttachOutcome::new(AttachChangeKind::Unchanged, recorded()?.clone())
        }
    };
    undos.extend(AttachmentUndo::from_outcome(&outcome, item.record.as_ref()));
    apply_traffic_shaping(ctx, item, outcome, undos)
}

/// Repeats the attach, which first recovers an interrupted replacement and then compares again. It also changes the
/// services, because a new backend needs its container's health and the routes for its answers.
fn rerun_attach_and_update_services(
    ctx: &Context,
    item: &AttachmentTask,
    options: &ApplyOptions,
    undos: &mut Vec<AttachmentUndo>,
) -> Result<AttachOutcome> {
    let record = item.record.as_ref();
    let of = record.and_then(|record| record.topology.as_ref());
    let mut request = item.request.clone();
    request.replace |= options.replace || of.is_some() && of == ctx.origin.topology_name();
    if let Some((before, services)) = record.zip(item.services.as_ref()) {
        request.ifname = Some(before.owner.ifname.clone());
        request.services.clone_from(services);
        request.no_service = services.is_empty();
        undos.push(AttachmentUndo::Rejoin(Box::new(before.clone())));
    }
    attach::attach_target(ctx, &request, options.wait)
}

fn repair_attachment(ctx: &Context, seen: &AttachmentRecord) -> Result<AttachOutcome> {
    let kind = netpipe_reconcile::ObjectKind::Attachment;
    let key = keys::attachment_key(&seen.owner);
    let change = if repairs::reconcile_object_with_record(ctx, &ObjectId { kind, key })? {
        AttachChangeKind::Repaired
    } else {
        AttachChangeKind::Unchanged
    };
    // The link has another name now if the restarted target uses the recorded one.
    let mut all = ctx
        .registry()?
        .attachment_list_of_target(&seen.owner.target)?
        .records;
    all.retain(|now| now.owner == seen.owner || now.mac == seen.mac);
    let record = all.into_iter().max_by_key(|now| now.owner == seen.owner);
    let record = record.ok_or_else(|| Error::failed("it was detached meanwhile"))?;
    Ok(AttachOutcome::new(change, record))
}

/// Applies traffic shaping to an attachment that was not just created with it.
fn apply_traffic_shaping(
    ctx: &Context,
    item: &AttachmentTask,
    mut outcome: AttachOutcome,
    undos: &mut Vec<AttachmentUndo>,
) -> Result<AttachOutcome> {
    let made = [
        attach::AttachChangeKind::Attached,
        attach::AttachChangeKind::Replaced,
    ]
    .contains(&outcome.change);
    if made && outcome.changed_in_place.is_none() {
        return Ok(outcome);
    }
    let owner = outcome.record.owner.clone();
    let is_asked = matches!(
        item.verdict,
        AttachmentAction::Reshape | AttachmentAction::Replace
    );
    let wanted = item.request.shape;
    if outcome.record.shape != wanted && (wanted.is_some() || is_asked) {
        let before = outcome.record.shape;
        shape::set_or_clear_shaping(ctx, &owner.target, &owner.ifname, wanted)?;
        undos.push(AttachmentUndo::Reshape(owner.target, owner.ifname, before));
        outcome.record.shape = wanted;
    }
    let peers = (outcome.record.peer.clone(), item.request.peer.as_ref());
    if let (Some(is), Some(asked)) = peers
        && is.shape != asked.shape
        && (asked.shape.is_some() || is_asked)
    {
        shape::set_or_clear_shaping(ctx, &is.target, &is.ifname, asked.shape)?;
        undos.push(AttachmentUndo::Reshape(is.target, is.ifname, is.shape));
    }
    Ok(outcome)
}

/// Copies an error.
fn clone_error(error: &Error) -> Error {
    let text = error.to_string();
    let same = match error.kind() {
        ErrorKind::Usage => Error::usage(text),
        ErrorKind::Conflict => Error::conflict(text),
        ErrorKind::NotFound => Error::not_found(text),
        _ => Error::failed(text),
    };
    error.hints().iter().fold(same, Error::with_hint)
}

/// The inverse of an applied item.
#[derive(Debug)]
pub(super) enum AttachmentUndo {
    Detach(Target, IfName),
    Shorten(Box<AttachmentRecord>, Box<AttachmentRecord>),
    PutBack(Box<AttachmentRecord>),
    /// Changes the link in place, back to this record.
    Revert(Box<AttachmentRecord>),
    Reshape(Target, IfName, Option<TrafficShape>),
    /// Restores the access lists of this record.
    Relist(Box<AttachmentRecord>),
    /// Restores the services of this record.
    Rejoin(Box<AttachmentRecord>),
    /// Removes the services that did not exist before.
    Unclaim(CreatedServiceIds),
}

impl AttachmentUndo {
    /// The undo for an outcome; none for a mere repair.
    pub fn from_outcome(
        outcome: &AttachOutcome,
        before: Option<&AttachmentRecord>,
    ) -> Option<Self> {
        if let Some(before) = &outcome.changed_in_place {
            return Some(Self::Revert(before.clone()));
        }
        let record = &outcome.record;
        match (outcome.change, before) {
            (AttachChangeKind::Attached, _) => Some(Self::Detach(
                record.owner.target.clone(),
                record.owner.ifname.clone(),
            )),
            (AttachChangeKind::Extended, Some(before)) => Some(Self::Shorten(
                Box::new(before.clone()),
                Box::new(record.clone()),
            )),
            (AttachChangeKind::Replaced, Some(before)) => {
                Some(Self::PutBack(Box::new(before.clone())))
            }
            _ => None,
        }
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
                    // A lease may have been renewed meanwhile.
                    let leases = std::mem::take(&mut record.leasing.leases);
                    record.clone_from(&before);
                    record.leasing.leases = leases;
                    Ok(())
                })
                .map(drop)
            }
            Self::Relist(before) => {
                access::set_access_lists_and_names(ctx, &before, before.own_access_lists(), |_| {})
                    .map(drop)
            }
            Self::Rejoin(before) => backend::roll_back_services_and_health(ctx, &before).map(drop),
            Self::Unclaim(new) => {
                new.remove_if_unused(ctx);
                Ok(())
            }
            Self::Reshape(target, ifname, before) => {
                shape::set_or_clear_shaping(ctx, &target, &ifname, before).map(drop)
            }
        }
    }
}

fn resolve_and_lock_target(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<(Box<ResolvedTarget>, Vec<TargetLock>)> {
    let place = target_state::query_both_ends_before_locking(ctx, record)?
        .into_resolved_or_error(&record.owner.target)?;
    let locks = ctx.lock_target_and_peer(record)?;
    place.require_alive()?;
    Ok((place, locks))
}

/// Removes the addresses that `after` added, through the same path as crash recovery.
fn roll_back_added_addresses(
    ctx: &Context,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
) -> Result<()> {
    let (place, _locks) = resolve_and_lock_target(ctx, after)?;
    let mut pending = after.clone();
    pending.state = RecordState::Pending;
    let added = after.addresses.iter();
    let added = added.filter(|ip| !before.addresses.contains(ip));
    pending.adding = added.copied().collect();
    let asks = after.leasing.asks.iter();
    let asks = asks.filter(|kind| !before.leasing.asks.contains(kind));
    pending.leasing.adding = asks.copied().collect();
    ctx.registry()?.update_attachment(after, &pending)?;
    recover::roll_back_even_if_complete(ctx, &place, &pending)
}

/// Restores an attachment that was replaced.
fn restore_replaced_attachment(ctx: &Context, before: &AttachmentRecord) -> Result<()> {
    let (place, _locks) = resolve_and_lock_target(ctx, before)?;
    let now = ctx.registry()?.attachment(&before.owner)?;
    let Some(now) = now else {
        return Err(Error::failed("its record no longer exists"));
    };
    remove::roll_back_replacement(ctx, TargetPresence::Here(&place), &now, before)?;
    attach::restore_torn_down_attachment(ctx, &place, before)
}

/// Withdraws published ports from attachments that will be changed, if others are to get them.
/// So ports can move between attachments in any order.
pub(super) fn unpublish_reassigned_ports(ctx: &Context, plans: &mut [TargetChangePlan]) {
    let can_run = |plan: &TargetChangePlan| {
        let is_refused =
            |verdict: &AttachmentAction| matches!(verdict, AttachmentAction::Refused(_));
        plan.place.is_ok() && !plan.items.iter().any(|item| is_refused(&item.verdict))
    };
    let items = plans
        .iter()
        .filter(|plan| can_run(plan))
        .flat_map(|plan| &plan.items);
    let wanted: Vec<(String, PortMapping)> = items
        .flat_map(|item| {
            item.request
                .publish
                .iter()
                .map(|port| (item.change.name.clone(), *port))
        })
        .collect();
    let plans = plans.iter_mut().filter(|plan| can_run(plan));
    for item in plans.flat_map(|plan| &mut plan.items) {
        let (AttachmentAction::Replace, Some(record)) = (&item.verdict, &item.record) else {
            continue;
        };
        // The ports of one service are not those of another.
        let own = if record.published_ports_service() == item.request.services.first() {
            item.request.publish.as_slice()
        } else {
            &[]
        };
        let mut kept = record.publish.clone();
        kept.retain(|port| {
            !wanted.iter().any(|(name, it)| {
                *name != item.change.name
                    && !own.contains(it)
                    && it.conflicting_host_port(port).is_some()
            })
        });
        if kept.len() < record.publish.len() {
            match ctx.run_unless_interrupted(|| publish::replace_published_ports(ctx, record, kept))
            {
                Ok(now) => item.record = Some(now),
                Err(error) => ctx.warn(format!("{} keeps its ports: {error}", item.change.name)),
            }
        }
    }
}
