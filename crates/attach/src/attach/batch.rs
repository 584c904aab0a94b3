//! Runs many attach requests in one process, as `netpipe batch <FILE>` needs.
//!
//! Requests are packed into *batches* that share one store transaction (see `group`), while each
//! attachment is still atomic by itself. Within a batch, a run of requests for one target is a
//! *job*. A request is *batchable* if it touches only its target and a bridge, and its addresses
//! need no allocation or lease. The others run alone.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::group::{self, TargetAttachJob};
use super::{AttachOutcome, MAX_TXN_OPS, SharedAddressProbeGuard};
use crate::attach;
use crate::change::network_dns;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_lookup::ResolvedTarget;
use netpipe_spec::{AttachRequest, Target};
use netpipe_sys::lock;

type OutcomesByIndex = BTreeMap<usize, Result<AttachOutcome>>;

/// The jobs for one store transaction.
#[derive(Default)]
struct Batch<'r> {
    jobs: Vec<TargetAttachJob<'r>>,
    /// For each job, the indices of its requests among all requests.
    request_indices: Vec<Vec<usize>>,
}

/// Runs all requests in batches, and returns their outcomes in request order.
///
/// Calls `progress` with the number of finished requests. A target's requests keep their order, so
/// that each plan sees the previous request's result.
pub fn attach_all(
    ctx: &Context,
    requests: &[AttachRequest],
    progress: impl Fn(usize),
) -> Vec<Result<AttachOutcome>> {
    let mut queues: BTreeMap<&Target, VecDeque<usize>> = BTreeMap::new();
    for (index, request) in requests.iter().enumerate() {
        queues.entry(&request.target).or_default().push_back(index);
    }

    let _shared_probes = SharedAddressProbeGuard::expect(ctx, requests);
    let mut outcomes = OutcomesByIndex::new();
    while outcomes.len() < requests.len() {
        let batch = dequeue_batch(ctx, requests, &mut queues, &mut outcomes);
        run_batch(ctx, batch, &mut outcomes, &progress);
    }

    outcomes.into_values().collect()
}

fn run_batch(
    ctx: &Context,
    batch: Batch<'_>,
    outcomes: &mut OutcomesByIndex,
    progress: &impl Fn(usize),
) {
    // `job_results` stays empty if the jobs did not run in a shared transaction.
    let mut job_results = VecDeque::new();
    if can_share_transaction(&batch.jobs)
        && let Some(results) = group::try_attach_targets_in_one_batch(ctx, &batch.jobs)
    {
        job_results.extend(results);
    }

    for (indices, job) in batch.request_indices.into_iter().zip(&batch.jobs) {
        let results = match job_results.pop_front() {
            Some(job_result) => set_up_dns_and_split_job_results(ctx, job, job_result),
            None => attach_one_by_one(ctx, job),
        };
        outcomes.extend(indices.into_iter().zip(results));
        progress(outcomes.len());
    }
}

fn set_up_dns_and_split_job_results(
    ctx: &Context,
    job: &TargetAttachJob<'_>,
    job_result: Result<Vec<AttachOutcome>>,
) -> Vec<Result<AttachOutcome>> {
    match job_result {
        Ok(mut outcomes) => {
            for outcome in &mut outcomes {
                network_dns::set_up_nameservers(ctx, &mut outcome.record);
            }
            outcomes.into_iter().map(Ok).collect()
        }
        Err(error) if job.requests.len() == 1 => vec![Err(error)],
        // One of several requests failed. Run them again, so that each gets a separate result.
        Err(_) => attach_one_by_one(ctx, job),
    }
}

fn attach_one_by_one(ctx: &Context, job: &TargetAttachJob<'_>) -> Vec<Result<AttachOutcome>> {
    job.requests.iter().map(|request| attach::attach_target(ctx, request, None)).collect()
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
        // The first request is taken whatever its size, so that the queue is sure to shrink.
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
/// from targets that do not share a lock file.
///
/// A request that is not batchable runs alone. If a target cannot be resolved, its request's error
/// is added to `outcomes`.
fn dequeue_batch<'r>(
    ctx: &Context,
    requests: &'r [AttachRequest],
    queues: &mut BTreeMap<&Target, VecDeque<usize>>,
    outcomes: &mut OutcomesByIndex,
) -> Batch<'r> {
    let mut batch = Batch::default();
    let mut lock_buckets = BTreeSet::new();
    let mut remaining_ops = MAX_TXN_OPS;

    for queue in queues.values_mut() {
        let Some(&first_index) = queue.front() else {
            continue;
        };
        let first = &requests[first_index];
        let is_batchable = group::is_request_batchable(first);
        let fits_with_others = is_batchable && group::count_txn_ops(first) <= remaining_ops;
        if !batch.jobs.is_empty() && !fits_with_others {
            break;
        }

        let resolved_target = match resolve_request_target(ctx, first) {
            Ok(resolved_target) => resolved_target,
            Err(error) => {
                queue.pop_front();
                outcomes.insert(first_index, Err(error));
                continue;
            }
        };

        // Target names are hashed to lock files, so two targets can share a lock file. A batch
        // locks all of its targets, so a target whose lock file is already in the batch waits for a
        // later batch.
        let lock_bucket = lock::hash_name_to_lock_bucket(&resolved_target.target.to_string());
        if !lock_buckets.insert(lock_bucket) {
            continue;
        }

        let indices = dequeue_batchable_requests(requests, queue, &mut remaining_ops);
        batch.jobs.push(TargetAttachJob {
            resolved_target,
            requests: indices.iter().map(|index| &requests[*index]).collect(),
        });
        batch.request_indices.push(indices);
        if !is_batchable {
            break;
        }
    }

    queues.retain(|_, queue| !queue.is_empty());
    batch
}

fn resolve_request_target(ctx: &Context, request: &AttachRequest) -> Result<ResolvedTarget> {
    let target = &request.target;
    ctx.resolve_target(target, None).map_err(|error| {
        let prefix = format!("cannot attach `{target}` to `{}`", request.format_link_arg());
        error.with_prefix(&prefix)
    })
}

pub fn interrupting_signal_of_error(error: &Error) -> Option<i32> {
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

    let mut combined =
        match errors.iter().find_map(|(_, error)| interrupting_signal_of_error(error)) {
            Some(signal) => Error::interrupted(signal),
            None => Error::failed(format!("{} of {total} failed", errors.len())),
        };
    for (line, error) in errors {
        combined = combined.with_hint(format!("line {line}: {error}"));
    }
    Err(combined)
}
