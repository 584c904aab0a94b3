//! Carries out the planned changes to attachments.
//!
//! A target gets all of its changes or none: each step notes an `AttachmentUndo`, and after a
//! rollback the apply goes on with the next target. A store transaction for each of hundreds of
//! containers would be slow, so targets that need only plain new attachments are attached in
//! batches.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

pub(super) use super::reassigned_ports::unpublish_reassigned_ports;

use super::attachment_plan::{AttachmentAction, AttachmentTask, TargetChangePlan};
use super::attachment_task::{AttachmentUndo, apply_one_attachment_change};
use super::snapshot::HostRecordsSnapshot;
use super::{ApplyOptions, ApplyReport, ChangeResult, interrupting_signal_of_error};
use netpipe_attach::attach::MAX_TXN_OPS;
use netpipe_attach::attach::group::{self, TargetAttachJob};
use netpipe_attach::attach::{AttachOutcome, SharedAddressProbeGuard};
use netpipe_attach::record_update::update_attachment_record_only;
use netpipe_attach::services::backend;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_exec::vlan_notrack;
use netpipe_lookup::ResolvedTarget;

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
    let tasks = plans.iter().flat_map(|plan| &plan.tasks);
    let attaching_tasks = tasks
        .filter(|task| matches!(task.action, AttachmentAction::New | AttachmentAction::Attach(_)));
    let _shared_probes =
        SharedAddressProbeGuard::expect(ctx, attaching_tasks.map(|task| &task.request));

    let total = plans.iter().map(|plan| plan.tasks.len()).sum();
    let mut finished_count = 0;
    let (mut batch_queue, unbatchable): (VecDeque<_>, VecDeque<_>) =
        plans.into_iter().partition(is_target_plan_batchable);

    // Attach the batches first. After a signal, put the current batch back, so that the loop below
    // reports it.
    let deferral_lock = (batch_queue.len() > 1).then(|| ctx.try_share_deferred_updates_lock());
    let notrack_update =
        (batch_queue.len() > 1).then(vlan_notrack::defer_notrack_updates_until_drop);
    while let Some(batch) = take_next_batch(&mut batch_queue) {
        if note_pending_signal_in_report(ctx, report) {
            batch_queue.extend(batch);
            break;
        }
        finished_count += attach_batch(ctx, batch, &mut batch_queue, report);
        progress(finished_count, total);
    }
    drop(notrack_update);
    drop(deferral_lock);

    // Run the unbatchable plans one by one. `batch_queue` has plans left only after a signal, and
    // those are reported as not started.
    for plan in batch_queue.into_iter().chain(unbatchable) {
        let task_count = plan.tasks.len();
        if note_pending_signal_in_report(ctx, report) {
            let not_started =
                plan.tasks.into_iter().map(|task| (task.change, ChangeResult::NotStarted));
            report.changes.extend(not_started);
        } else {
            apply_target_plan(ctx, plan, options, report);
        }
        finished_count += task_count;
        progress(finished_count, total);
    }
}

/// Records the file as the setter of the guards that it names, so that it may prune them later.
/// Drops the plans that have nothing else to do.
pub(super) fn adopt_guards_of_unchanged(ctx: &Context, plans: &mut Vec<TargetChangePlan>) {
    for (record, setters) in plans.iter().flat_map(|plan| &plan.adoptions) {
        let result = update_attachment_record_only(ctx, &record.owner, |stored| {
            if stored == record {
                stored.guard_setters.clone_from(setters);
            }
        });
        if let Err(error) = result {
            let owner = &record.owner;
            ctx.warn(format!("cannot record who has set the guards of {owner}: {error}"));
        }
    }
    plans.retain(|plan| !plan.tasks.is_empty());
}

/// Removes the services whose last backend has left. `host_records` are from before the changes.
pub(super) fn prune_services_left_by_backends(
    host_records: &HostRecordsSnapshot<'_>,
    report: &ApplyReport,
) {
    let changes = report.changes.iter().filter_map(|(_, result)| {
        let ChangeResult::Attached(outcome) = result else {
            return None;
        };
        let after = &outcome.record;
        let records = host_records.attachments.get(&after.owner.target)?;
        let before = records.iter().find(|record| record.owner == after.owner)?;
        Some((before, after))
    });
    backend::remove_services_left_by_backends(host_records.ctx, changes);
}

fn note_pending_signal_in_report(ctx: &Context, report: &mut ApplyReport) -> bool {
    report.signal = pending_signal(ctx).or(report.signal);
    report.signal.is_some()
}

fn pending_signal(ctx: &Context) -> Option<i32> {
    interrupting_signal_of_error(&ctx.interrupt.fail_if_interrupted().err()?)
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
    plan.tasks.iter().map(|task| group::count_txn_ops(&task.request)).sum()
}

/// Removes and returns the next plans that fit into one transaction, and whose targets differ.
fn take_next_batch(plans: &mut VecDeque<TargetChangePlan>) -> Option<Vec<TargetChangePlan>> {
    let mut batch = Vec::new();
    let mut targets = BTreeSet::new();
    let mut remaining_ops = MAX_TXN_OPS;

    while let Some(plan) = plans.front() {
        let op_count = count_plan_txn_ops(plan);
        let is_new_target = match &plan.resolved_target {
            Ok(resolved_target) => targets.insert(resolved_target.target.clone()),
            Err(_) => true,
        };
        let fits_into_batch = op_count <= remaining_ops && is_new_target;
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
    for TargetChangePlan { resolved_target, wait, tasks, .. } in batch {
        resolved_targets.extend(resolved_target);
        plans.push(PlanWithoutTarget { wait, tasks });
    }

    let jobs: Vec<TargetAttachJob<'_>> = std::iter::zip(&plans, resolved_targets)
        .map(|(plan, resolved_target)| plan.to_target_attach_job(resolved_target))
        .collect();
    let outcomes = group::try_attach_targets_in_one_batch(ctx, &jobs);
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

struct PlanWithoutTarget {
    wait: Option<Duration>,
    tasks: Vec<AttachmentTask>,
}

impl PlanWithoutTarget {
    fn to_target_attach_job(&self, resolved_target: ResolvedTarget) -> TargetAttachJob<'_> {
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
            adoptions: Vec::new(),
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
                    report.changes.push((change, ChangeResult::Attached(Box::new(outcome))));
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
    report.signal = interrupting_signal_of_error(&error).or(report.signal);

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
    let rejected_index =
        tasks.iter().position(|task| matches!(task.action, AttachmentAction::Rejected(_)));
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

    if let Err(error) = plan.resolved_target {
        let target = plan.tasks.first().map_or_default(|task| task.request.target.to_string());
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

                for (change, _) in finished_changes {
                    report.changes.push((change, ChangeResult::RolledBack));
                }
                report.changes.push((task.change, ChangeResult::Failed(error)));
                add_skipped_tasks_to_report(tasks, report);
                return;
            }
        }
    }

    report.changes.extend(finished_changes);
}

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
    let signal = pending_signal(ctx).or(interrupting_signal_of_error(&error));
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
