//! Attaches to several targets in one store transaction. Each target gets all of its attachments or
//! none.
//!
//! If a request needs more, the batch gives up before it has created any, and the caller runs the
//! requests one by one. That happens, among other cases, when:
//!
//! - A request changes an attachment, or its link sits on a NIC.
//! - A step creates something shared, or has to wait.
//! - The records do not fit into one transaction.
//! - A container has restarted meanwhile, or an address is taken.

use super::create::{BatchOutcome, create_attachments};
use super::open::open_target_for_requests;
use super::outcome::AttachOutcome;
use super::target_plan::{AttachBatchMode, TargetAttachInputs};
use crate::change::recover;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::address::neighbour_probe;
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::ReservationOutcome;
use netpipe_spec::AttachRequest;

/// The outcome of each request of one job, or the error that made all of them fail.
type JobResult = Result<Vec<AttachOutcome>>;

#[derive(Debug)]
pub struct TargetAttachJob<'a> {
    pub resolved_target: ResolvedTarget,
    /// The target's requests, in the order in which they are applied.
    pub requests: Vec<&'a AttachRequest>,
}

/// Returns whether a request can be batched: it touches only its target and a bridge, and its
/// addresses need no allocation or lease.
pub fn is_request_batchable(request: &AttachRequest) -> bool {
    !request.touches_shared_resources() && !request.wants_auto_address()
}

pub fn count_txn_ops(request: &AttachRequest) -> usize {
    // The attachment's record, and its entry in the index of attachments by link.
    const FIXED_OPS: usize = 2;
    FIXED_OPS + request.addresses.len()
}

/// Attaches to several targets in one batch, and returns each target's outcome.
///
/// `None` means that no attachment was created, and that the caller should run the requests one by
/// one. That happens if a request does more than create a new attachment, if another process
/// interfered, or on any error before the steps run.
pub fn try_attach_targets_in_one_batch(
    ctx: &Context,
    jobs: &[TargetAttachJob<'_>],
) -> Option<Vec<JobResult>> {
    if let Some(results) = lock_targets_and_attach_batch(ctx, jobs) {
        return Some(results);
    }

    // The first attempt may have failed only because it needs the results of address probes. Send
    // the queued probes, and retry if there were any.
    let probes_were_sent = neighbour_probe::send_queued_address_probes(ctx).ok()?;
    if probes_were_sent { lock_targets_and_attach_batch(ctx, jobs) } else { None }
}

/// Makes one attempt at the batch. An error before the steps run is dropped: running the requests
/// one by one reports it. A later error is returned as its target's result.
fn lock_targets_and_attach_batch(
    ctx: &Context,
    jobs: &[TargetAttachJob<'_>],
) -> Option<Vec<JobResult>> {
    let target_ids = jobs.iter().map(|job| &job.resolved_target.target);
    let _target_locks = ctx.lock_targets(target_ids).ok()?;
    // The targets were looked up before they were locked, and a container may have restarted in
    // between.
    if !jobs.iter().all(|job| job.resolved_target.still_has_same_netns()) {
        return None;
    }

    // An address conflict ends the batch.
    let ReservationOutcome::Reserved(results) = attach_locked_targets(ctx, jobs).ok()? else {
        return None;
    };

    let mut job_results = Vec::new();
    for (result, job) in results.targets.into_iter().zip(jobs) {
        job_results.push(result.map_err(|error| prefix_error_with_job_target(error, job)));
    }
    Some(job_results)
}

fn attach_locked_targets(ctx: &Context, jobs: &[TargetAttachJob<'_>]) -> Result<BatchOutcome> {
    // The snapshot saves two requests for each target, and ends when the links are locked.
    let saves_requests = jobs.len() > 2 && ctx.records.is_shared();
    let _snapshot = saves_requests.then(|| ctx.records.take_snapshot());

    // Three loops are needed, because each list borrows from the previous one. The first loop
    // finishes or undoes interrupted commands, which yields each target's records.
    let mut records_per_job = Vec::new();
    for job in jobs {
        records_per_job.push(recover::recover_pending_records(ctx, &job.resolved_target)?);
    }

    let mut open_targets = Vec::new();
    for (job, records) in jobs.iter().zip(&records_per_job) {
        let veth_peer = None;
        open_targets.push(open_target_for_requests(
            ctx,
            &job.resolved_target,
            veth_peer,
            &job.requests,
            records,
        )?);
    }

    let mut targets = Vec::new();
    for (index, open_target) in open_targets.iter_mut().enumerate() {
        targets.push(TargetAttachInputs {
            open_target,
            requests: &jobs[index].requests,
            records: &records_per_job[index],
            replaced: None,
        });
    }
    create_attachments(ctx, targets, AttachBatchMode::Batched)
}

fn prefix_error_with_job_target(error: Error, job: &TargetAttachJob<'_>) -> Error {
    let target = &job.resolved_target.target;
    let prefix = match job.requests.as_slice() {
        [request] => format!("cannot attach `{target}` to `{}`", request.link.name),
        requests => format!("cannot attach the {} links of `{target}`", requests.len()),
    };
    error.with_prefix(&prefix)
}
