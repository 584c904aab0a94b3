//! Detaches several links, of one target or of many, with one deletion in the kernel.
//!
//! All their records are marked first, so that a killed command is finished like a single detach.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    InterfaceSelector, delete_eviction_markers_on_detach, delete_leftovers_of_stopped_services,
    detach_interfaces, format_error_prefix, load_detachable_records,
    select_own_links_and_incoming_veths,
};
use crate::change::remove_together::{self, RemovalRequest};
use netpipe_base::Result;
use netpipe_context::locks::TargetLock;
use netpipe_context::messages::with_error_context;
use netpipe_context::targets::target_state::TargetPresence;
use netpipe_context::undo::{fail_with_first_step_error, first_error_with_rest_as_hints};
use netpipe_context::{Context, links};
use netpipe_exec::Executor;
use netpipe_lookup::ResolvedTarget;
use netpipe_plan::Step;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind, Mac, Target};
use netpipe_sys::link::Link;

/// Each target of a batch takes up to four descriptors, of a usual limit of 1024.
const MAX_TARGETS_PER_BATCH: usize = 128;

type DetachRequest<'a> = (&'a Target, &'a InterfaceSelector);

/// Works like [`detach_interfaces`] for each request, and returns their results in order. After a
/// signal, no further request is begun.
pub fn detach_from_targets(ctx: &Context, requests: &[DetachRequest<'_>]) -> Vec<Result<()>> {
    let mut results = Vec::new();
    for batch in requests.chunks(MAX_TARGETS_PER_BATCH) {
        // A request that the batch has not begun runs alone, and then reports its own error.
        let mut finished = detach_batchable_targets_together(ctx, batch).unwrap_or_default();
        if !finished.is_empty() {
            delete_leftovers_of_stopped_services(ctx);
        }

        for (position, (target, selector)) in batch.iter().enumerate() {
            let detach_alone = || detach_interfaces(ctx, target, selector).map(drop);
            let result = finished.remove(&position);
            results.push(result.unwrap_or_else(|| ctx.run_unless_interrupted(detach_alone)));
        }
    }
    results
}

/// A running, locked target whose selected links can all be deleted in a batch.
struct ReadyTarget {
    resolved_target: ResolvedTarget,
    records: Vec<AttachmentRecord>,
    _lock: TargetLock,
}

/// Detaches together the targets that need nothing unusual. Returns their results by position.
fn detach_batchable_targets_together(
    ctx: &Context,
    requests: &[DetachRequest<'_>],
) -> Result<BTreeMap<usize, Result<()>>> {
    let mut results = BTreeMap::new();
    if requests.len() < 2 {
        return Ok(results);
    }

    // No engine may be asked once a target is locked.
    let mut lookups = Vec::new();
    let snapshot = ctx.records.take_snapshot()?;
    for (position, request) in requests.iter().enumerate() {
        ctx.interrupt.fail_if_interrupted()?;
        if let Ok(Some(lookup)) = resolve_target_unless_veth_peer_end(ctx, *request) {
            lookups.push((position, lookup));
        }
    }
    drop(snapshot);

    let mut locked = Vec::new();
    for (position, (resolved_target, recorded_name)) in lookups {
        // Waiting for one target would keep all the others locked.
        if let Ok(Some(lock)) = ctx.try_lock_target(&recorded_name) {
            locked.push((position, resolved_target, recorded_name, lock));
        }
    }

    let snapshot = ctx.records.take_snapshot()?;
    let mut targets = Vec::new();
    for (position, resolved_target, recorded_name, lock) in locked {
        let (_, selector) = requests[position];
        if let Ok(records) = load_detachable_records(ctx, &recorded_name, selector)
            && can_detach_target_in_batch(&resolved_target, &records)
        {
            let ready = ReadyTarget { resolved_target, records, _lock: lock };
            targets.push((position, ready));
        }
    }

    ctx.interrupt.fail_if_interrupted()?;
    let records = targets.iter_mut().flat_map(|(_, ready)| &mut ready.records);
    let records = Vec::from_iter(records);
    let marked = mark_detaching(ctx, records.iter().map(|record| &**record))?;
    for record in records {
        record.detaching = true;
    }
    drop(snapshot);

    let mut deletion = Some(delete_links_in_batch(ctx, &marked));
    let mut removals = Vec::new();
    for (_, ready) in &targets {
        let presence = TargetPresence::Here(&ready.resolved_target);
        removals.extend(ready.records.iter().map(|record| (presence, record)));
    }
    let mut outcomes = finish_removals_after_batch_deletion(ctx, &removals).into_iter();

    for (position, ready) in targets {
        let (target, selector) = requests[position];
        let deletion = deletion.take().unwrap_or(Ok(()));
        let result = with_error_context(&format_error_prefix(target), || {
            let removed =
                combine_removal_results_of_target(ready.records, &mut outcomes, deletion)?;
            delete_eviction_markers_on_detach(ctx, target, selector, &removed)
        });
        results.insert(position, result);
    }
    Ok(results)
}

/// Returns the target with its recorded name, or `None` if the request selects another target's link.
fn resolve_target_unless_veth_peer_end(
    ctx: &Context,
    (target, selector): DetachRequest<'_>,
) -> Result<Option<(ResolvedTarget, Target)>> {
    let selection = select_own_links_and_incoming_veths(ctx, target, selector)?;
    if !selection.incoming_veths.is_empty() {
        return Ok(None);
    }
    let resolved_target = ctx.resolve_target(target, None)?;
    let recorded_name = ctx.find_name_target_is_recorded_under(&resolved_target)?;
    Ok(Some((resolved_target, recorded_name)))
}

fn can_detach_target_in_batch(
    resolved_target: &ResolvedTarget,
    records: &[AttachmentRecord],
) -> bool {
    let fits = |record: &AttachmentRecord| {
        record.container == resolved_target.container && batchable_host_end(record).is_some()
    };
    !records.is_empty() && records.iter().all(fits) && resolved_target.still_has_same_netns()
}

/// Detaches the given attachments of one target. The caller holds the target's lock.
pub(super) fn remove_attachments(
    ctx: &Context,
    presence: TargetPresence<'_>,
    mut records: Vec<AttachmentRecord>,
) -> Result<Vec<AttachmentRecord>> {
    // Check for a signal now: once the records are marked as detaching, the detach runs to
    // completion.
    ctx.interrupt.fail_if_interrupted()?;
    let mut deletion = Ok(());
    if records.len() > 1 {
        records = mark_detaching(ctx, records.iter())?;
        deletion = delete_links_in_batch(ctx, &records);
    }

    let removals = Vec::from_iter(records.iter().map(|record| (presence, record)));
    let mut outcomes = finish_removals_after_batch_deletion(ctx, &removals).into_iter();
    combine_removal_results_of_target(records, &mut outcomes, deletion)
}

fn mark_detaching<'r>(
    ctx: &Context,
    records: impl Iterator<Item = &'r AttachmentRecord>,
) -> Result<Vec<AttachmentRecord>> {
    let owners = Vec::from_iter(records.map(|record| &record.owner));
    ctx.registry()?.mark_detaching(&owners)
}

/// Removes what the batch has left of each attachment, in rounds that take one from each target.
/// Goes on after a failure, so that one broken link does not keep the others attached.
fn finish_removals_after_batch_deletion(
    ctx: &Context,
    removals: &[RemovalRequest<'_>],
) -> Vec<Result<()>> {
    let mut results = BTreeMap::new();
    let mut waiting = Vec::from_iter(removals.iter().copied().enumerate());
    while !waiting.is_empty() {
        let mut targets = BTreeSet::new();
        let round = waiting.extract_if(.., |(_, (_, record))| targets.insert(&record.owner.target));
        let (positions, round): (Vec<_>, Vec<_>) = round.unzip();
        let outcomes = remove_together::remove_attachments(ctx, &round);
        results.extend(positions.into_iter().zip(outcomes));
    }
    results.into_values().collect()
}

/// Takes an outcome for each of a target's `records`. Returns the records, or all errors as one.
fn combine_removal_results_of_target(
    records: Vec<AttachmentRecord>,
    outcomes: &mut impl Iterator<Item = Result<()>>,
    batch_deletion: Result<()>,
) -> Result<Vec<AttachmentRecord>> {
    let mut errors = Vec::from_iter(batch_deletion.err());
    let mut removed = Vec::new();
    for (record, outcome) in records.into_iter().zip(outcomes) {
        match outcome {
            Ok(()) => removed.push(record),
            Err(error) => {
                let owner = &record.owner;
                errors.push(error.with_prefix(&format!("`{}` is not detached", owner.ifname)));
            }
        }
    }

    if errors.is_empty() { Ok(removed) } else { Err(first_error_with_rest_as_hints(errors)) }
}

/// Returns the host's end of a link, unless a lease, a service's backend or a port of Open vSwitch
/// has to go before it.
fn batchable_host_end(record: &AttachmentRecord) -> Option<(&IfName, Mac)> {
    let goes_first = record.leasing.leases.is_empty()
        && record.backend.is_none()
        && record.kind != LinkKind::Ovs;
    record.host_end().ok().filter(|_| goes_first)
}

fn delete_links_in_batch(ctx: &Context, records: &[AttachmentRecord]) -> Result<()> {
    let mut netlink = ctx.open_host_netlink()?;
    let candidates = records.iter().filter_map(|record| {
        let (name, mac) = batchable_host_end(record)?;
        let mark = record.owner_mark();
        let is_own = move |link: &Link| link.matches_mac_or_owner_mark(Some(mac), Some(&mark));
        Some((name.clone(), is_own))
    });
    let names = links::filter_link_names_still_owned(&mut netlink, candidates);
    if names.is_empty() {
        return Ok(());
    }
    let steps = [Step::DelLinks { names }];
    let no_target = None;
    fail_with_first_step_error(
        Executor::new(&mut netlink, no_target, &ctx.interrupt).run_steps_best_effort(&steps),
    )
}
