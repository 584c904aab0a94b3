//! Creates new attachments, one at a time or many in one store transaction: locks the host's links,
//! has each target planned, and hands the plans to `change::transaction`.

use std::collections::BTreeSet;

use super::address_retry::{ProbeTiming, accept_reservation_or_prepare_retry};
use super::host_snapshot::HostSnapshot;
use super::outcome::{AttachChangeKind, AttachOutcome};
use super::target_plan::{
    AttachBatchMode, ReplacedRecord, TargetAttachInputs, TargetAttachPlan, not_batchable_error,
};
use crate::change::remove;
use crate::change::transaction::{
    self, AttachmentReservation, PerTargetResults, TargetTransaction,
};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_host::address::ip_and_mac_in_use;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::{ReservationOutcome, reservation_op_count};
use netpipe_spec::AttachRequest;
use netpipe_sys::lock::FileLock;
use netpipe_tenants::services::allocate::CreatedServiceIds;
use netpipe_tenants::{ConvergeScope, services};

/// The maximum number of operations in a store transaction (etcd's default for `--max-txn-ops`).
pub const MAX_TXN_OPS: usize = 128;

/// Each target's outcomes, or an address conflict that prevented all attachments.
pub(super) type BatchOutcome = ReservationOutcome<PerTargetResults<AttachOutcome>>;

/// Creates a new attachment. `replaced` is the removed attachment that it replaces, if any.
pub(super) fn create_attachment(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    request: &AttachRequest,
    records: &[AttachmentRecord],
    replaced: Option<ReplacedRecord<'_>>,
) -> Result<AttachOutcome> {
    // A replacement and `pipework` may have removed links, which a failure would restore.
    let timing = if replaced.is_some() || request.is_from_pipework {
        ProbeTiming::UnderTargetLock
    } else {
        ProbeTiming::AfterUnlocking
    };
    loop {
        let target = TargetAttachInputs { open_target, requests: &[request], records, replaced };
        let attempt = create_attachments(ctx, vec![target], AttachBatchMode::Unbatched)
            .and_then(transaction::extract_only_attachment_result);
        if let Some(outcome) =
            accept_reservation_or_prepare_retry(ctx, open_target, request, timing, attempt)?
        {
            return Ok(outcome);
        }
    }
}

/// Creates the requested attachments, and returns each target's outcome.
///
/// # Errors
/// Locking, planning or reserving failed, so no attachment was created.
pub(super) fn create_attachments(
    ctx: &Context,
    mut targets: Vec<TargetAttachInputs<'_, '_>>,
    batch_mode: AttachBatchMode,
) -> Result<BatchOutcome> {
    // The link locks keep other processes from creating or deleting these host links until the
    // steps are done.
    let (link_locks, mut host_snapshot) =
        lock_and_snapshot_host_links(ctx, &mut targets, batch_mode)?;

    // Each attachment in a VLAN reads all ports of its bridge.
    let requests = targets.iter().flat_map(|target| target.requests);
    let vlan_count = requests.filter(|request| request.vlan.is_some()).count();
    let snapshot = (vlan_count > 2).then(|| ctx.records.take_snapshot());
    let mut plans: Vec<TargetAttachPlan> = targets
        .iter_mut()
        .map(|target| target.plan_attachments(ctx, &mut host_snapshot, batch_mode))
        .collect::<Result<_>>()?;
    drop(snapshot);
    check_macs_and_schedule_probes(ctx, &mut targets, &plans)?;

    let records = plans.iter().flat_map(|plan| &plan.records);
    if batch_mode == AttachBatchMode::Batched
        && records.map(reservation_op_count).sum::<usize>() > MAX_TXN_OPS
    {
        return Err(not_batchable_error());
    }

    // If any attachment fails, the new services that nothing uses are removed again.
    let mut created_services = CreatedServiceIds::default();
    let result = create_missing_services_of_plans(ctx, &mut plans, &mut created_services)
        .and_then(|()| reserve_apply_and_commit_plans(ctx, targets, plans, link_locks));

    let all_attached =
        matches!(&result, Ok(ReservationOutcome::Reserved(results)) if results.all_succeeded());
    if !all_attached {
        created_services.remove_if_unused(ctx);
    }
    result
}

/// Creates the missing services of the planned backends. Adds them to `created_services`, so that
/// the caller can remove them after a failure.
fn create_missing_services_of_plans(
    ctx: &Context,
    plans: &mut [TargetAttachPlan],
    created_services: &mut CreatedServiceIds,
) -> Result<()> {
    for record in plans.iter_mut().flat_map(|plan| &mut plan.records) {
        created_services.merge(services::allocate::ensure_backend_services(ctx, record)?);
    }
    Ok(())
}

/// Reserves and creates the planned attachments, and releases the host links' `locks`.
fn reserve_apply_and_commit_plans(
    ctx: &Context,
    targets: Vec<TargetAttachInputs<'_, '_>>,
    plans: Vec<TargetAttachPlan>,
    locks: Vec<FileLock>,
) -> Result<BatchOutcome> {
    let mut target_plans = Vec::new();
    for (target, plan) in targets.into_iter().zip(&plans) {
        // For a replacement, the reservation starts from the record that the teardown has left.
        let torn_down = target.replaced.map(|replaced| replaced.torn_down);
        let reservations = plan
            .records
            .iter()
            .map(|record| AttachmentReservation::new(record, torn_down))
            .collect();
        target_plans.push(TargetTransaction {
            open_target: target.open_target,
            steps: &plan.steps,
            reservations,
        });
    }

    let outcome = transaction::reserve_apply_and_commit(ctx, target_plans, locks)?;
    Ok(outcome.map(|committed| build_outcomes_from_committed_records(committed, plans)))
}

fn build_outcomes_from_committed_records(
    committed: PerTargetResults<AttachmentRecord>,
    plans: Vec<TargetAttachPlan>,
) -> PerTargetResults<AttachOutcome> {
    let to_outcome = |(record, warnings)| AttachOutcome {
        warnings,
        ..AttachOutcome::new(AttachChangeKind::Attached, record)
    };

    let mut targets = Vec::new();
    for (result, plan) in committed.targets.into_iter().zip(plans) {
        targets.push(
            result.map(|records| records.into_iter().zip(plan.warnings).map(to_outcome).collect()),
        );
    }
    PerTargetResults { targets }
}

/// Fails if a planned MAC is already in use on the segment. Also fails if a planned address must
/// first be probed: the probes are queued, so that the caller can send them and retry.
fn check_macs_and_schedule_probes(
    ctx: &Context,
    targets: &mut [TargetAttachInputs<'_, '_>],
    plans: &[TargetAttachPlan],
) -> Result<()> {
    // Each request has produced one record, in the same order, so the two can be paired.
    let requests = targets.iter().flat_map(|target| target.requests).copied();
    let records = plans.iter().flat_map(|plan| &plan.records);
    let planned: Vec<_> = requests.zip(records).collect();
    // The check needs a netlink socket in the host's namespace. Every target has one, so use the
    // first target's.
    if let Some(TargetAttachInputs { open_target, .. }) = targets.first_mut() {
        ip_and_mac_in_use::reject_duplicate_macs(ctx, &mut open_target.host_netlink, &planned)?;
    }
    ctx.probes.schedule_requested_probes_and_fail_if_any()
}

/// Locks the host links that the requests name, and reads the host state that all plans share. A
/// veth pair between targets needs no link lock, because the targets' locks cover it.
fn lock_and_snapshot_host_links(
    ctx: &Context,
    targets: &mut [TargetAttachInputs<'_, '_>],
    batch_mode: AttachBatchMode,
) -> Result<(Vec<FileLock>, HostSnapshot)> {
    let link_names: BTreeSet<_> = targets
        .iter()
        .flat_map(|target| target.requests)
        .filter(|request| request.peer.is_none())
        .map(|request| &request.link.name)
        .collect();
    // Locking needs a netlink socket in the host's namespace. Every target has one, so use the
    // first target's.
    let Some(TargetAttachInputs { open_target, requests, .. }) = targets.first_mut() else {
        return Ok(Default::default());
    };
    let (mut link_locks, mut links) = ctx.lock_links(&mut open_target.host_netlink, &link_names)?;

    // The requested NIC may still belong to an attachment whose target no longer exists.
    if batch_mode == AttachBatchMode::Unbatched
        && let [request] = *requests
        && remove::may_gone_target_hold_nic(request, links.get(&request.link.name))
    {
        // Release the locks first: moving the NIC back to the host takes the same link lock.
        drop(link_locks);
        remove::free_nic_held_by_gone_target(ctx, request, &open_target.resolved_target.target)?;
        (link_locks, links) = ctx.lock_links(&mut open_target.host_netlink, &link_names)?;
    }

    // A tenant's router brings its bridge, so it has to exist before a plan can create that too.
    for request in targets.iter().flat_map(|target| target.requests) {
        let name = &request.link.name;
        if request.vlan.is_some()
            && ctx.local_fabric_overlay_config().is_some()
            && matches!(links.get(name), Some(None))
            && netpipe_tenants::converge(ctx, ConvergeScope::ForMissingBridge(request))?
        {
            let link = netpipe_context::links::find(&mut ctx.open_host_netlink()?, name)?;
            links.insert(name.clone(), link);
        }
    }
    Ok((link_locks, HostSnapshot::read(ctx, links)?))
}
