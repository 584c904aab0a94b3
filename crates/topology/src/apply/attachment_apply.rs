//! The part of `netpipe apply -f site.yaml` that carries out the planned changes to attachments.
//!
//! An *attachment* is an interface that netpipe gives to a *target*, which is a container or a
//! namespace. netpipe keeps a *record* of each in its database. The planner has compared the file
//! with those records. It has produced a *task* for each attachment that needs a change, and a
//! *plan* with the tasks of each target.
//!
//! A target gets all of its changes or none. Suppose the file gives `web` two new interfaces, and
//! the address of the second is taken. The first is then removed again, and the apply goes on with
//! the next target. For that, each step notes an `AttachmentUndo` as it runs.
//!
//! A file may list hundreds of containers, and a database transaction for each would be slow. So
//! targets that need only plain new attachments are attached in batches. All others are handled one
//! by one.
//!
//! `apply_plans` is the entry point. Batching comes first in the file, then `apply_target_plan` for
//! a single target, then the steps that undo its tasks (`AttachmentUndo`). Before any of that, the
//! caller frees reassigned ports with `unpublish_reassigned_ports`.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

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
use netpipe_spec::{AccessLists, IfName, PortMapping, Target, TrafficShape};
use netpipe_sys::lock;
use netpipe_tenants::services;
use netpipe_tenants::services::allocate::CreatedServiceIds;

/// Runs the plans of all targets, and adds the result of each change to `report`.
///
/// `progress` is called with the number of finished tasks, and the total number of tasks.
pub(super) fn apply_plans(
    ctx: &Context,
    plans: Vec<TargetChangePlan>,
    options: &ApplyOptions,
    report: &mut ApplyReport,
    progress: &dyn Fn(usize, usize),
) {
    let total = plans.iter().map(|plan| plan.tasks.len()).sum();
    let mut finished_count = 0;
    let (mut batch_queue, unbatchable): (VecDeque<_>, VecDeque<_>) =
        plans.into_iter().partition(is_target_plan_batchable);

    // Attach the batches first. After a signal, put the current batch back, so that the loop below
    // reports it.
    while let Some(batch) = take_next_batch(&mut batch_queue) {
        if note_pending_signal_in_report(ctx, report) {
            batch_queue.extend(batch);
            break;
        }
        finished_count += attach_batch(ctx, batch, &mut batch_queue, report);
        progress(finished_count, total);
    }

    // Run the unbatchable plans one by one. `batch_queue` has plans left only after a signal, and
    // those are reported as not started.
    for plan in batch_queue.into_iter().chain(unbatchable) {
        let task_count = plan.tasks.len();
        if note_pending_signal_in_report(ctx, report) {
            let not_started = plan
                .tasks
                .into_iter()
                .map(|task| (task.change, ChangeResult::NotStarted));
            report.changes.extend(not_started);
        } else {
            apply_target_plan(ctx, plan, options, report);
        }
        finished_count += task_count;
        progress(finished_count, total);
    }
}

/// Records any pending signal in the report. Returns whether the apply has been interrupted.
fn note_pending_signal_in_report(ctx: &Context, report: &mut ApplyReport) -> bool {
    report.signal = pending_signal(ctx).or(report.signal);
    report.signal.is_some()
}

/// Returns the number of the signal, such as that of Ctrl-C, that has asked the command to stop.
fn pending_signal(ctx: &Context) -> Option<i32> {
    error_to_signal(&ctx.interrupt.fail_if_interrupted().err()?)
}

/// Returns whether the plan can join a batch. Its target must have been found, and its tasks must
/// all be new attachments that `is_request_batchable` accepts and that fit into one transaction.
fn is_target_plan_batchable(plan: &TargetChangePlan) -> bool {
    let is_plain_and_new = |task: &AttachmentTask| {
        matches!(task.action, AttachmentAction::New) && group::is_request_batchable(&task.request)
    };
    plan.resolved_target.is_ok()
        && plan.tasks.iter().all(is_plain_and_new)
        && count_plan_txn_ops(plan) <= MAX_TXN_OPS
}

/// Returns how many operations the plan's attachments need in a transaction of the store, which is
/// limited to `MAX_TXN_OPS`.
fn count_plan_txn_ops(plan: &TargetChangePlan) -> usize {
    plan.tasks
        .iter()
        .map(|task| group::count_txn_ops(&task.request))
        .sum()
}

/// Removes and returns the next plans that fit into one transaction, and whose targets do not share
/// a lock file. Returns `None` if the queue is empty.
fn take_next_batch(plans: &mut VecDeque<TargetChangePlan>) -> Option<Vec<TargetChangePlan>> {
    let mut batch = Vec::new();
    let mut lock_buckets = BTreeSet::new();
    let mut remaining_ops = MAX_TXN_OPS;

    while let Some(plan) = plans.front() {
        let op_count = count_plan_txn_ops(plan);
        // A batch holds the locks of all its targets at once. Names are hashed into a limited
        // number of lock files, and a process that took the same file twice would wait for itself.
        let has_distinct_lock = match &plan.resolved_target {
            Ok(resolved_target) => {
                let bucket = lock::hash_name_to_lock_bucket(&resolved_target.target.to_string());
                lock_buckets.insert(bucket)
            }
            Err(_) => true,
        };
        let fits_into_batch = op_count <= remaining_ops && has_distinct_lock;
        // The first plan is taken even if it does not fit, so that the queue keeps shrinking.
        if !fits_into_batch && !batch.is_empty() {
            break;
        }

        remaining_ops = remaining_ops.saturating_sub(op_count);
        batch.extend(plans.pop_front());
    }

    (!batch.is_empty()).then_some(batch)
}

/// Attaches a batch of targets, and returns the number of finished tasks. If the batch cannot be
/// attached at once, its first target runs alone, after which the rest can often be batched.
fn attach_batch(
    ctx: &Context,
    batch: Vec<TargetChangePlan>,
    batch_queue: &mut VecDeque<TargetChangePlan>,
    report: &mut ApplyReport,
) -> usize {
    // The jobs need to own the resolved targets, so take those out of the plans. Only batchable
    // plans get here, so every target has been resolved.
    let mut resolved_targets = Vec::new();
    let mut plans = Vec::new();
    for TargetChangePlan {
        resolved_target,
        wait,
        tasks,
    } in batch
    {
        resolved_targets.extend(resolved_target);
        plans.push(PlanWithoutTarget { wait, tasks });
    }

    let jobs: Vec<TargetAttachJob<'_>> = std::iter::zip(&plans, resolved_targets)
        .map(|(plan, resolved_target)| plan.to_job(resolved_target))
        .collect();
    let outcomes = group::try_attach_targets(ctx, &jobs);
    let resolved_targets: Vec<ResolvedTarget> =
        jobs.into_iter().map(|job| job.resolved_target).collect();

    // With outcomes, the batch is done. Without them, the batch could not be attached as a whole,
    // so put the resolved targets back into their plans.
    if let Some(outcomes) = outcomes {
        return add_batch_results_to_report(plans, outcomes, report);
    }
    let batch = std::iter::zip(plans, resolved_targets)
        .map(|(plan, resolved_target)| plan.with_target(resolved_target))
        .collect();
    apply_first_and_requeue_rest(ctx, batch, batch_queue, report)
}

/// A `TargetChangePlan` whose resolved target has been taken out.
struct PlanWithoutTarget {
    wait: Option<Duration>,
    tasks: Vec<AttachmentTask>,
}

impl PlanWithoutTarget {
    fn to_job(&self, resolved_target: ResolvedTarget) -> TargetAttachJob<'_> {
        TargetAttachJob {
            resolved_target,
            requests: self.tasks.iter().map(|task| &task.request).collect(),
        }
    }

    fn with_target(self, resolved_target: ResolvedTarget) -> TargetChangePlan {
        TargetChangePlan {
            resolved_target: Ok(resolved_target),
            wait: self.wait,
            tasks: self.tasks,
        }
    }
}

/// Runs the first plan alone, and puts the other plans back at the front of the queue. Returns the
/// number of finished tasks.
fn apply_first_and_requeue_rest(
    ctx: &Context,
    mut batch: VecDeque<TargetChangePlan>,
    batch_queue: &mut VecDeque<TargetChangePlan>,
    report: &mut ApplyReport,
) -> usize {
    let Some(first) = batch.pop_front() else {
        return 0;
    };
    for plan in batch.into_iter().rev() {
        batch_queue.push_front(plan);
    }

    let count = first.tasks.len();
    apply_target_plan(ctx, first, &ApplyOptions::default(), report);
    count
}

/// Adds a batch's results to the report, target by target. Returns the number of finished tasks.
fn add_batch_results_to_report(
    plans: Vec<PlanWithoutTarget>,
    outcomes: Vec<Result<Vec<AttachOutcome>>>,
    report: &mut ApplyReport,
) -> usize {
    let mut finished_count = 0;
    for (PlanWithoutTarget { tasks, .. }, outcome) in plans.into_iter().zip(outcomes) {
        finished_count += tasks.len();
        let changes = tasks.into_iter().map(|task| task.change);
        match outcome {
            Ok(attach_outcomes) => {
                for (change, outcome) in changes.zip(attach_outcomes) {
                    report
                        .changes
                        .push((change, ChangeResult::Attached(Box::new(outcome))));
                }
            }
            Err(error) => add_target_failure_to_report(changes, error, report),
        }
    }
    finished_count
}

/// Reports that all of a target's changes failed together. The first change carries the error, and
/// the other changes count as rolled back.
fn add_target_failure_to_report(
    mut changes: impl Iterator<Item = super::ResourceChange>,
    error: Error,
    report: &mut ApplyReport,
) {
    report.signal = error_to_signal(&error).or(report.signal);

    if let Some(first) = changes.next() {
        report.changes.push((first, ChangeResult::Failed(error)));
    }
    for change in changes {
        report.changes.push((change, ChangeResult::RolledBack));
    }
}

/// Moves a task that the planner has already refused to the front, so that the target fails before
/// anything is changed.
fn move_rejected_task_first(tasks: Vec<AttachmentTask>) -> VecDeque<AttachmentTask> {
    let mut tasks = VecDeque::from(tasks);
    let rejected_index = tasks
        .iter()
        .position(|task| matches!(task.action, AttachmentAction::Rejected(_)));
    if let Some(task) = rejected_index.and_then(|index| tasks.remove(index)) {
        tasks.push_front(task);
    }
    tasks
}

/// Applies one target's changes in file order, except that a rejected task fails first. If any
/// change fails, all are rolled back.
fn apply_target_plan(
    ctx: &Context,
    plan: TargetChangePlan,
    options: &ApplyOptions,
    report: &mut ApplyReport,
) {
    let wait = plan.wait.or(options.wait);
    let options = &ApplyOptions { wait, ..*options };

    // A target that could not be found fails all of its tasks.
    if let Err(error) = plan.resolved_target {
        let target = plan
            .tasks
            .first()
            .map(|task| task.request.target.to_string())
            .unwrap_or_default();
        let error = error.with_prefix(&format!("cannot attach `{target}`"));
        let changes = plan.tasks.into_iter().map(|task| task.change);
        return add_target_failure_to_report(changes, error, report);
    }

    let mut undos: Vec<AttachmentUndo> = Vec::new();
    let mut finished_changes: Vec<(super::ResourceChange, ChangeResult)> = Vec::new();
    let mut tasks = move_rejected_task_first(plan.tasks);
    while let Some(task) = tasks.pop_front() {
        let result = ctx.run_unless_interrupted(|| {
            apply_one_attachment_change(ctx, &task, options, &mut undos)
        });
        match result {
            Ok(outcome) => {
                finished_changes.push((task.change, ChangeResult::Attached(Box::new(outcome))));
            }
            Err(error) => {
                // A signal that arrives during the rollback must still stop the next target.
                let (error, signal) = roll_back_target(ctx, undos, error);
                report.signal = report.signal.or(signal);

                // Report the target's tasks in order: the earlier ones as rolled back, this one as
                // failed, and then those that did not run.
                for (change, _) in finished_changes {
                    report.changes.push((change, ChangeResult::RolledBack));
                }
                report
                    .changes
                    .push((task.change, ChangeResult::Failed(error)));
                add_skipped_tasks_to_report(tasks, report);
                return;
            }
        }
    }

    report.changes.extend(finished_changes);
}

/// Reports the tasks that did not run, because an earlier task of the same target failed.
fn add_skipped_tasks_to_report(tasks: VecDeque<AttachmentTask>, report: &mut ApplyReport) {
    for task in tasks {
        // A task that the planner has refused is reported with its own error.
        let result = match task.action {
            AttachmentAction::Rejected(error) => ChangeResult::Failed(error),
            _ => ChangeResult::RolledBack,
        };
        report.changes.push((task.change, result));
    }
}

/// Undoes a target's changes in reverse order, even if a signal is pending.
///
/// Returns the error, with a hint for each step that could not be undone, and the signal that has
/// interrupted the command, if any.
fn roll_back_target(
    ctx: &Context,
    undos: Vec<AttachmentUndo>,
    mut error: Error,
) -> (Error, Option<i32>) {
    let signal = pending_signal(ctx).or(error_to_signal(&error));
    if undos.is_empty() {
        return (error, signal);
    }

    // After Ctrl-C, each undo step would fail at once on the pending signal. The signal is cleared
    // here, and returned to the caller instead.
    ctx.interrupt.clear_received_signal();
    for undo in undos.into_iter().rev() {
        let description = format!("{undo:?}");
        if let Err(undo_error) = undo.run(ctx) {
            tracing::warn!(what = description, "cannot roll back a change");
            error = error.with_hint(format!("not rolled back: {undo_error}"));
        }
    }

    (error, signal.or(pending_signal(ctx)))
}

/// Applies one attachment task, and pushes the matching undo steps onto `undos`.
///
/// The order is: access lists, the task's action on the link, and then traffic shaping. A rollback
/// runs `undos` backwards.
fn apply_one_attachment_change(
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

    let current_record = apply_access_lists(ctx, task, undos)?;
    let outcome = run_task_action(ctx, task, current_record, options, undos)?;
    undos.extend(AttachmentUndo::from_outcome(&outcome, task.record.as_ref()));
    apply_traffic_shaping(ctx, task, outcome, undos)
}

/// Sets the task's new access lists, if it has any. Returns the attachment's record as it is
/// afterwards, or `None` for a new attachment.
fn apply_access_lists(
    ctx: &Context,
    task: &AttachmentTask,
    undos: &mut Vec<AttachmentUndo>,
) -> Result<Option<AttachmentRecord>> {
    let (Some(before), Some(lists)) = (&task.record, &task.lists) else {
        return Ok(task.record.clone());
    };

    let updated = set_access_lists(ctx, before, lists.clone())?;
    undos.push(AttachmentUndo::Relist(Box::new(before.clone())));
    Ok(Some(updated))
}

/// Sets an attachment's access lists, and leaves its DNS names as they are.
fn set_access_lists(
    ctx: &Context,
    record: &AttachmentRecord,
    lists: AccessLists,
) -> Result<AttachmentRecord> {
    // The empty closure makes no further change to the record.
    access::set_access_lists_and_names(ctx, record, lists, |_| {})
}

/// Attaches, replaces or repairs the interface, as the task's action says.
fn run_task_action(
    ctx: &Context,
    task: &AttachmentTask,
    current_record: Option<AttachmentRecord>,
    options: &ApplyOptions,
    undos: &mut Vec<AttachmentUndo>,
) -> Result<AttachOutcome> {
    // `Repair`, `Reshape`, `Update` and `Unchanged` apply to an existing attachment, and fail
    // without its record.
    let require_record = || current_record.ok_or_else(|| Error::failed("there is no record of it"));

    match &task.action {
        AttachmentAction::Rejected(error) => Err(clone_error(error)),
        AttachmentAction::New => attach::attach_target(ctx, &task.request, options.wait),
        AttachmentAction::Reattach => rerun_attach_and_update_services(ctx, task, options, undos),
        // A change of services needs an attach, whichever of the actions below was planned.
        _ if task.services.is_some() => rerun_attach_and_update_services(ctx, task, options, undos),
        AttachmentAction::Replace => replace_attachment(ctx, task, options),
        AttachmentAction::Repair => repair_attachment(ctx, &require_record()?),
        // For `Reshape`, `Update` and `Unchanged`, the link itself needs no work. The caller sets
        // access lists before this function, and traffic shaping after it.
        AttachmentAction::Reshape => Ok(AttachOutcome::new(
            AttachChangeKind::Reshaped,
            require_record()?,
        )),
        AttachmentAction::Update => Ok(AttachOutcome::new(
            AttachChangeKind::Updated,
            require_record()?,
        )),
        AttachmentAction::Unchanged => Ok(AttachOutcome::new(
            AttachChangeKind::Unchanged,
            require_record()?,
        )),
    }
}

/// Gives the task's attachment exactly the request's settings, under its existing name.
fn replace_attachment(
    ctx: &Context,
    task: &AttachmentTask,
    options: &ApplyOptions,
) -> Result<AttachOutcome> {
    let mut request = task.request.clone();
    request.replace = true;
    if let Some(record) = &task.record {
        request.ifname = Some(record.owner.ifname.clone());
    }
    attach::attach_dropping_omitted_settings(ctx, &request, options.wait)
}

/// Attaches an existing attachment again, with its new services if they change.
///
/// The attach first recovers any interrupted replacement, and then compares the record with the
/// request. Changing services needs an attach, because a container that starts to serve one needs
/// its health state, and routes for its replies.
fn rerun_attach_and_update_services(
    ctx: &Context,
    task: &AttachmentTask,
    options: &ApplyOptions,
    undos: &mut Vec<AttachmentUndo>,
) -> Result<AttachOutcome> {
    let record = task.record.as_ref();
    let record_topology = record.and_then(|record| record.topology.as_ref());
    let mut request = task.request.clone();
    // The record says which named file, or *topology*, created the attachment. A file may recreate
    // its own attachments even without `--replace`.
    let is_owned = record_topology.is_some() && record_topology == ctx.origin.topology_name();
    if options.replace || is_owned {
        request.replace = true;
    }

    if let Some((before, services)) = record.zip(task.services.as_ref()) {
        request.ifname = Some(before.owner.ifname.clone());
        request.services.clone_from(services);
        // An empty list of services alone would not ask for anything. `no_service` says that the
        // attachment is to leave its services.
        request.no_service = services.is_empty();
        undos.push(AttachmentUndo::Rejoin(Box::new(before.clone())));
    }

    attach::attach_target(ctx, &request, options.wait)
}

/// Makes the kernel match the attachment's record, and returns the record as it is afterwards.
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
    let records = ctx
        .registry()?
        .attachment_list_of_target(&old_record.owner.target)?
        .records;
    let by_name = records
        .iter()
        .rfind(|record| record.owner == old_record.owner);
    let by_mac = records.iter().rfind(|record| record.mac == old_record.mac);
    let record = by_name
        .or(by_mac)
        .ok_or_else(|| Error::failed("it was detached in the meantime"))?;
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
    let has_new_link = matches!(
        outcome.change,
        AttachChangeKind::Attached | AttachChangeKind::Replaced
    ) && outcome.changed_in_place.is_none();
    if has_new_link {
        return Ok(outcome);
    }

    let owner = outcome.record.owner.clone();
    // If the file gives no `shape`, clear the existing traffic shaping only when reshaping or
    // replacing the attachment.
    let may_clear = matches!(
        task.action,
        AttachmentAction::Reshape | AttachmentAction::Replace
    );
    let needs_change = |actual: Option<TrafficShape>, desired: Option<TrafficShape>| {
        actual != desired && (desired.is_some() || may_clear)
    };

    let desired_shape = task.request.shape;
    if needs_change(outcome.record.shape, desired_shape) {
        let before = outcome.record.shape;
        shape::set_or_clear_shaping(ctx, &owner.target, &owner.ifname, desired_shape)?;
        undos.push(AttachmentUndo::Reshape(owner.target, owner.ifname, before));
        outcome.record.shape = desired_shape;
    }

    // The attachment may be a veth pair between two targets, whose other end has shaping of its
    // own.
    let peers = (outcome.record.peer.clone(), task.request.peer.as_ref());
    if let (Some(actual_peer), Some(requested_peer)) = peers
        && needs_change(actual_peer.shape, requested_peer.shape)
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
fn clone_error(error: &Error) -> Error {
    let text = error.to_string();
    let copy = match error.kind() {
        ErrorKind::Usage => Error::usage(text),
        ErrorKind::Conflict => Error::conflict(text),
        ErrorKind::NotFound => Error::not_found(text),
        _ => Error::failed(text),
    };
    error.hints().iter().fold(copy, Error::with_hint)
}

/// A step that undoes part of an applied attachment task.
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
    /// Restores the services that this record has.
    Rejoin(Box<AttachmentRecord>),
    /// Removes the services that were created for the attachment.
    Unclaim(CreatedServiceIds),
}

impl AttachmentUndo {
    /// Returns the step that undoes an attach outcome, or `None` if nothing needs undoing, as after
    /// a mere repair.
    ///
    /// `before` is the attachment's record from before the attach, if it had one.
    pub fn from_outcome(
        outcome: &AttachOutcome,
        before: Option<&AttachmentRecord>,
    ) -> Option<Self> {
        // If the link was changed in place, the outcome itself has the earlier record.
        if let Some(record_before_change) = &outcome.changed_in_place {
            return Some(Self::Revert(record_before_change.clone()));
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
                    // Keep the current leases, which may have been renewed meanwhile.
                    let leases = std::mem::take(&mut record.leasing.leases);
                    record.clone_from(&before);
                    record.leasing.leases = leases;
                    Ok(())
                })
                .map(drop)
            }
            Self::Relist(before) => {
                set_access_lists(ctx, &before, before.own_access_lists()).map(drop)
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
    pending_record.adding = after
        .addresses
        .iter()
        .filter(|ip| !before.addresses.contains(ip))
        .copied()
        .collect();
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

/// Restores an attachment that was replaced.
fn restore_replaced_attachment(ctx: &Context, before: &AttachmentRecord) -> Result<()> {
    let (resolved_target, _locks) = resolve_and_lock_target(ctx, before)?;
    let current = ctx.registry()?.attachment(&before.owner)?;
    let Some(current) = current else {
        return Err(Error::failed("its record no longer exists"));
    };

    // Take the new attachment away, and then set up the old one again from its record.
    remove::roll_back_replacement(
        ctx,
        TargetPresence::Here(&resolved_target),
        &current,
        before,
    )?;
    attach::restore_torn_down_attachment(ctx, &resolved_target, before)
}

/// Closes the published ports that the file moves from one attachment to another, before any
/// attachment is changed.
///
/// Suppose `old` publishes port 8080, and the file now gives that port to `new`. If `new` were
/// applied first, the port would still be taken. Freeing such ports in advance lets them move in
/// any order. A rollback of the target does not publish these ports again.
pub(super) fn unpublish_reassigned_ports(ctx: &Context, plans: &mut [TargetChangePlan]) {
    // A target that was not found, or that has a refused task, will not be changed. It neither
    // gives ports up nor takes them.
    let can_run = |plan: &TargetChangePlan| {
        let is_rejected =
            |action: &AttachmentAction| matches!(action, AttachmentAction::Rejected(_));
        plan.resolved_target.is_ok() && !plan.tasks.iter().any(|task| is_rejected(&task.action))
    };

    // Collect every port that the file asks for, with the name of the attachment that asks.
    let mut requested_ports = Vec::new();
    let runnable_plans = plans.iter().filter(|plan| can_run(plan));
    for task in runnable_plans.flat_map(|plan| &plan.tasks) {
        for port in &task.request.publish {
            requested_ports.push((task.change.name.clone(), *port));
        }
    }

    // Unpublish the requested ports on the attachments that have them now. Only an attachment that
    // is about to be replaced gives any up.
    let runnable_plans = plans.iter_mut().filter(|plan| can_run(plan));
    for task in runnable_plans.flat_map(|plan| &mut plan.tasks) {
        let (AttachmentAction::Replace, Some(record)) = (&task.action, &task.record) else {
            continue;
        };
        let kept_ports = ports_not_reassigned(task, record, &requested_ports);
        if kept_ports.len() == record.publish.len() {
            continue;
        }

        let result = ctx
            .run_unless_interrupted(|| publish::replace_published_ports(ctx, record, kept_ports));
        match result {
            Ok(updated) => task.record = Some(updated),
            Err(error) => ctx.warn(format!("{} keeps its ports: {error}", task.change.name)),
        }
    }
}

/// Returns the record's published ports that no other attachment requests. `requested_ports` has
/// each port in the file, with the name of the attachment that requests it.
fn ports_not_reassigned(
    task: &AttachmentTask,
    record: &AttachmentRecord,
    requested_ports: &[(String, PortMapping)],
) -> Vec<PortMapping> {
    // Backends of one service may share published ports. If this attachment stays in its service,
    // keep each port that it still requests, even if another attachment requests that port too.
    let keeps_service = record.published_ports_service() == task.request.services.first();
    let is_shared = |port: &PortMapping| keeps_service && task.request.publish.contains(port);

    // Drop each recorded port that collides with a port that another attachment requests.
    let mut kept_ports = record.publish.clone();
    for (requester, requested_port) in requested_ports {
        if *requester != task.change.name && !is_shared(requested_port) {
            kept_ports.retain(|port| requested_port.conflicting_host_port(port).is_none());
        }
    }
    kept_ports
}
