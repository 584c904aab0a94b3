//! Runs many attach requests in one process. A target's requests run together, and several targets
//! share one store transaction (see `group`). Each attachment is still atomic by itself.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::AttachOutcome;
use super::group::{self, MAX_TXN_OPS, TargetAttachJob};
use crate::attach;
use crate::change::resolv_conf;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_spec::{AttachRequest, Target};
use netpipe_sys::lock;

/// Runs all requests in batches, and returns their outcomes in request order. Calls `progress` with
/// the number of finished requests. A target's requests keep their order, so that each plan sees
/// the previous request's result.
pub fn attach_all(
    ctx: &Context,
    requests: &[AttachRequest],
    progress: impl Fn(usize),
) -> Vec<Result<AttachOutcome>> {
    let mut queues: BTreeMap<&Target, VecDeque<usize>> = BTreeMap::new();
    for (index, request) in requests.iter().enumerate() {
        queues.entry(&request.target).or_default().push_back(index);
    }

    let mut outcomes: BTreeMap<usize, Result<AttachOutcome>> = BTreeMap::new();
    while outcomes.len() < requests.len() {
        let batch = dequeue_jobs_for_one_transaction(ctx, requests, &mut queues, &mut outcomes);
        let (indices, jobs): (Vec<Vec<usize>>, Vec<TargetAttachJob<'_>>) =
            batch.into_iter().unzip();
        let batch_results = if can_share_transaction(&jobs) {
            group::try_attach_targets(ctx, &jobs)
        } else {
            None
        };

        let mut batch_results = batch_results.map(Vec::into_iter);
        for (indices, job) in indices.into_iter().zip(&jobs) {
            let batch_result = batch_results.as_mut().and_then(Iterator::next);
            outcomes.extend(indices.into_iter().zip(finish_job(ctx, job, batch_result)));
            progress(outcomes.len());
        }
    }

    outcomes.into_values().collect()
}

/// Returns one result for each request of the job. `batch_result` is the job's result in the shared
/// transaction, or `None` if the job did not run in one.
fn finish_job(
    ctx: &Context,
    job: &TargetAttachJob<'_>,
    batch_result: Option<Result<Vec<AttachOutcome>>>,
) -> Vec<Result<AttachOutcome>> {
    match batch_result {
        Some(Ok(mut outcomes)) => {
            for outcome in &mut outcomes {
                resolv_conf::add_netpipe_nameserver(ctx, &mut outcome.record);
            }
            outcomes.into_iter().map(Ok).collect()
        }
        Some(Err(error)) if job.requests.len() == 1 => vec![Err(error)],
        // The requests were not batched, or one request of the job failed. Run the requests one by
        // one, so that each request gets a separate result.
        _ => job
            .requests
            .iter()
            .map(|request| attach::attach_target(ctx, request, None))
            .collect(),
    }
}

fn can_share_transaction(jobs: &[TargetAttachJob<'_>]) -> bool {
    let mut requests = jobs.iter().flat_map(|job| &job.requests);
    let has_several_requests = jobs.iter().map(|job| job.requests.len()).sum::<usize>() > 1;
    has_several_requests && requests.all(|request| group::is_request_batchable(request))
}

/// Removes the queue's first request and, if it is batchable, the following batchable requests that
/// fit into `remaining_ops`. Returns their indices.
fn dequeue_batchable_requests(
    requests: &[AttachRequest],
    queue: &mut VecDeque<usize>,
    remaining_ops: &mut usize,
) -> Vec<usize> {
    let mut indices: Vec<usize> = Vec::new();
    while let Some(index) = queue.front().copied() {
        let size = group::count_txn_ops(&requests[index]);
        let is_batchable = |index: usize| group::is_request_batchable(&requests[index]);
        let fits = match indices.first() {
            None => true,
            Some(first) => is_batchable(*first) && is_batchable(index) && size <= *remaining_ops,
        };
        if !fits {
            break;
        }

        *remaining_ops = remaining_ops.saturating_sub(size);
        indices.push(index);
        queue.pop_front();
    }
    indices
}

/// Dequeues the next batch, as one job per target: as many requests as fit into one transaction,
/// from targets that do not share a lock file. A request that is not batchable runs alone. If a
/// target cannot be resolved, its request's error is added to `outcomes`.
fn dequeue_jobs_for_one_transaction<'r>(
    ctx: &Context,
    requests: &'r [AttachRequest],
    queues: &mut BTreeMap<&Target, VecDeque<usize>>,
    outcomes: &mut BTreeMap<usize, Result<AttachOutcome>>,
) -> Vec<(Vec<usize>, TargetAttachJob<'r>)> {
    let mut batch: Vec<(Vec<usize>, TargetAttachJob<'r>)> = Vec::new();
    let mut lock_buckets = BTreeSet::new();
    let mut remaining_ops = MAX_TXN_OPS;

    for (target, queue) in queues.iter_mut() {
        let Some(first) = queue.front().map(|index| &requests[*index]) else {
            continue;
        };
        let runs_alone = !group::is_request_batchable(first);
        if !batch.is_empty() && (runs_alone || group::count_txn_ops(first) > remaining_ops) {
            break;
        }

        let resolved_target = match ctx.resolve_target(target, None) {
            Ok(resolved_target) => resolved_target,
            Err(error) => {
                if let Some(index) = queue.pop_front() {
                    let prefix =
                        format!("cannot attach `{target}` to `{}`", first.format_link_arg());
                    outcomes.insert(index, Err(error.with_prefix(&prefix)));
                }
                continue;
            }
        };

        // Defer the target to a later batch if a target in this batch uses the same lock file.
        let lock_bucket = lock::hash_name_to_lock_bucket(&resolved_target.target.to_string());
        if !lock_buckets.insert(lock_bucket) {
            continue;
        }

        let indices = dequeue_batchable_requests(requests, queue, &mut remaining_ops);
        let requests = indices.iter().map(|index| &requests[*index]).collect();
        batch.push((
            indices,
            TargetAttachJob {
                resolved_target,
                requests,
            },
        ));
        if runs_alone {
            break;
        }
    }

    queues.retain(|_, queue| !queue.is_empty());
    batch
}

/// Returns the number of the signal that caused the error, if any.
pub fn error_to_signal(error: &Error) -> Option<i32> {
    match error.kind() {
        ErrorKind::Interrupted(signal) => Some(signal),
        _ => None,
    }
}

/// Combines the errors of many input lines, each with its line number, into one error. `total` is
/// the number of requests that were run. Returns `Ok` if there are no errors.
pub fn combine_line_errors(errors: Vec<(usize, Error)>, total: usize) -> Result<()> {
    if errors.is_empty() {
        return Ok(());
    }

    let mut combined = match errors.iter().find_map(|(_, error)| error_to_signal(error)) {
        Some(signal) => Error::interrupted(signal),
        None => Error::failed(format!("{} of {total} failed", errors.len())),
    };
    for (line, error) in errors {
        combined = combined.with_hint(format!("line {line}: {error}"));
    }
    Err(combined)
}
