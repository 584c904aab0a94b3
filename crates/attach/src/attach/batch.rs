//! Many attaches in one process. Those of a target run together, and several targets share one
//! store transaction (`group`). Each attachment is still atomic by itself.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::AttachOutcome;
use super::group::{self, MAX_TXN_OPS, TargetAttachJob};
use crate::attach;
use crate::change::resolv_conf;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_spec::{AttachRequest, Target};
use netpipe_sys::lock;

/// Attaches in groups, reports the count to `progress`, and returns the outcomes in request order.
/// Requests for one target keep their order, so that each plan sees the previous one's result.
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
        let picked = dequeue_jobs_for_one_transaction(ctx, requests, &mut queues, &mut outcomes);
        let (indices, jobs): (Vec<Vec<usize>>, Vec<TargetAttachJob<'_>>) =
            picked.into_iter().unzip();
        let done = if can_share_transaction(&jobs) {
            group::try_attach_targets(ctx, &jobs)
        } else {
            None
        };
        let mut done = done.map(Vec::into_iter);
        for (indices, job) in indices.into_iter().zip(&jobs) {
            match done.as_mut().and_then(Iterator::next) {
                Some(Ok(mut done)) => {
                    for outcome in &mut done {
                        resolv_conf::add_netpipe_nameserver(ctx, &mut outcome.record);
                    }
                    outcomes.extend(indices.into_iter().zip(done.into_iter().map(Ok)));
                }
                Some(Err(error)) if indices.len() == 1 => {
                    outcomes.extend(indices.into_iter().zip([Err(error)]));
                }
                // The group cannot be batched, or one request failed: retry one by one, so that
                // each gets its own result.
                _ => {
                    let each = job.requests.iter();
                    let each = each.map(|request| attach::attach_target(ctx, request, None));
                    outcomes.extend(indices.into_iter().zip(each));
                }
            }
            progress(outcomes.len());
        }
    }
    outcomes.into_values().collect()
}

fn can_share_transaction(jobs: &[TargetAttachJob<'_>]) -> bool {
    let mut all = jobs.iter().flat_map(|job| &job.requests);
    let several = jobs.iter().map(|job| job.requests.len()).sum::<usize>() > 1;
    several && all.all(|request| group::is_request_batchable(request))
}

/// Takes the queue's first request and, if it is plain, the following plain ones that fit.
fn dequeue_batchable_requests(
    requests: &[AttachRequest],
    queue: &mut VecDeque<usize>,
    room: &mut usize,
) -> Vec<usize> {
    let mut taken: Vec<usize> = Vec::new();
    while let Some(index) = queue.front().copied() {
        let size = group::count_txn_ops(&requests[index]);
        let is_plain = |index: usize| group::is_request_batchable(&requests[index]);
        let fits = match taken.first() {
            None => true,
            Some(first) => is_plain(*first) && is_plain(index) && size <= *room,
        };
        if !fits {
            break;
        }
        *room = room.saturating_sub(size);
        taken.push(index);
        queue.pop_front();
    }
    taken
}

/// The next group, by target: as many requests as fit into one transaction, from targets that do
/// not share a lock file. A request that is not plain runs alone. One whose target is missing fails
/// here.
fn dequeue_jobs_for_one_transaction<'r>(
    ctx: &Context,
    requests: &'r [AttachRequest],
    queues: &mut BTreeMap<&Target, VecDeque<usize>>,
    outcomes: &mut BTreeMap<usize, Result<AttachOutcome>>,
) -> Vec<(Vec<usize>, TargetAttachJob<'r>)> {
    let mut picked: Vec<(Vec<usize>, TargetAttachJob<'r>)> = Vec::new();
    let mut buckets = BTreeSet::new();
    let mut room = MAX_TXN_OPS;
    for (target, queue) in queues.iter_mut() {
        let Some(first) = queue.front().map(|index| &requests[*index]) else {
            continue;
        };
        let alone = !group::is_request_batchable(first);
        if !picked.is_empty() && (alone || group::count_txn_ops(first) > room) {
            break;
        }
        let place = match ctx.resolve_target(target, None) {
            Ok(place)
                if buckets.insert(lock::hash_name_to_lock_bucket(&place.target.to_string())) =>
            {
                place
            }
            // It shares a lock file with a target in this group, or is the same target: defer it.
            Ok(_) => continue,
            Err(error) => {
                if let Some(index) = queue.pop_front() {
                    let doing =
                        format!("cannot attach `{target}` to `{}`", first.format_link_arg());
                    outcomes.insert(index, Err(error.with_prefix(&doing)));
                }
                continue;
            }
        };
        let indices = dequeue_batchable_requests(requests, queue, &mut room);
        let requests = indices.iter().map(|index| &requests[*index]).collect();
        picked.push((indices, TargetAttachJob { place, requests }));
        if alone {
            break;
        }
    }
    queues.retain(|_, queue| !queue.is_empty());
    picked
}

/// The signal that caused an error, if one did.
pub fn error_to_signal(error: &Error) -> Option<i32> {
    match error.kind() {
        ErrorKind::Interrupted(signal) => Some(signal),
        _ => None,
    }
}

/// Combines the errors of many input lines, each with its line number.
pub fn combine_line_errors(errors: Vec<(usize, Error)>, total: usize) -> Result<()> {
    if errors.is_empty() {
        return Ok(());
    }
    let mut all = match errors.iter().find_map(|(_, error)| error_to_signal(error)) {
        Some(signal) => Error::interrupted(signal),
        None => Error::failed(format!("{} of {total} failed", errors.len())),
    };
    for (line, error) in errors {
        all = all.with_hint(format!("line {line}: {error}"));
    }
    Err(all)
}
