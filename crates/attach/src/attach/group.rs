//! Creates new attachments, one at a time or many in one store transaction.
//!
//! In a batch, each target gets all of its attachments or none, and is locked, entered and read
//! only once. So its second link is planned against a snapshot to which the first has been added by
//! simulation. If a request needs more, the batch gives up before it has created any, and the
//! caller runs the requests one by one. That happens, among other cases, when:
//!
//! - A request changes an attachment, or its link sits on a NIC (`draft_attachment`).
//! - A step creates something shared, or has to wait (`step_prevents_batching`).
//! - The records do not fit into one transaction.
//! - A container has restarted meanwhile, or an address is taken.

use std::collections::BTreeSet;

use super::compare::{
    diff_request_against_record, find_matching_attachment, subnet_overlaps_attachment,
};
use super::draft::{AttachmentDraft, HostLinksAndNetworks, PlannedAttachment};
use super::open::open_target_for_requests;
use super::{AttachChangeKind, AttachOutcome};
use crate::change::transaction::{
    self, PendingRecordAndNewIps, PerTargetResults, TargetStepsAndReservations,
};
use crate::change::{recover, remove};
use crate::dhcp::lease_fallback;
use crate::link::steps;
use crate::multihomed;
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::Context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_host::address::{ip_and_mac_in_use, neighbour_probe};
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::{NetnsSide, Step, VlanStep};
use netpipe_registry::ReservationOutcome;
use netpipe_registry::record::{AttachmentRecord, SavedRoutesAndSysctls};
use netpipe_registry::reservation_op_count;
use netpipe_spec::{AttachRequest, Target, escape_and_truncate};
use netpipe_sys::link::Link;
use netpipe_sys::lock::FileLock;
use netpipe_tenants::services::allocate::CreatedServiceIds;
use netpipe_tenants::{ConvergeScope, services};

/// The maximum number of operations in a store transaction (etcd's default for `--max-txn-ops`).
pub const MAX_TXN_OPS: usize = 128;

/// The outcome of each request of one job, or the error that made all of them fail.
type JobResult = Result<Vec<AttachOutcome>>;

/// Each target's outcomes, or an address conflict that prevented all attachments.
type BatchOutcome = ReservationOutcome<PerTargetResults<AttachOutcome>>;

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
pub fn try_attach_targets(ctx: &Context, jobs: &[TargetAttachJob<'_>]) -> Option<Vec<JobResult>> {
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
        job_results.push(result.map_err(|error| add_job_prefix(error, job)));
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
        targets.push(OpenTargetWithRequests {
            open_target,
            requests: &jobs[index].requests,
            records: &records_per_job[index],
            replaced: None,
        });
    }
    create_attachments(ctx, targets, AttachBatchMode::Batched)
}

fn add_job_prefix(error: Error, job: &TargetAttachJob<'_>) -> Error {
    let target = &job.resolved_target.target;
    let prefix = match job.requests.as_slice() {
        [request] => format!("cannot attach `{target}` to `{}`", request.link.name),
        requests => format!("cannot attach the {} links of `{target}`", requests.len()),
    };
    error.with_prefix(&prefix)
}

/// The record of a replaced attachment, before and after its link was torn down.
#[derive(Clone, Copy)]
pub struct ReplacedRecord<'a> {
    pub original: &'a AttachmentRecord,
    pub torn_down: &'a AttachmentRecord,
}

pub struct OpenTargetWithRequests<'n, 'p> {
    pub open_target: &'n mut OpenTarget<'p>,
    pub requests: &'n [&'n AttachRequest],
    /// The existing records of the target.
    pub records: &'n [AttachmentRecord],
    /// The attachment that the new one replaces, if any.
    pub replaced: Option<ReplacedRecord<'n>>,
}

/// Whether a request shares its store transaction and its locks with other requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttachBatchMode {
    /// The request runs by itself. It may create shared objects, such as a bridge, and wait for
    /// them.
    Unbatched,
    /// Several requests run together. The batch fails before any change if a request needs to run
    /// by itself.
    Batched,
}

/// Creates the requested attachments, and returns each target's outcome.
///
/// # Errors
/// Locking, planning or reserving failed, so no attachment was created.
pub fn create_attachments(
    ctx: &Context,
    mut targets: Vec<OpenTargetWithRequests<'_, '_>>,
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
    let result = ensure_planned_services(ctx, &mut plans, &mut created_services)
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
fn ensure_planned_services(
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
    targets: Vec<OpenTargetWithRequests<'_, '_>>,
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
            .map(|record| PendingRecordAndNewIps::new(record, torn_down))
            .collect();
        target_plans.push(TargetStepsAndReservations {
            open_target: target.open_target,
            steps: &plan.steps,
            reservations,
        });
    }

    let outcome = transaction::reserve_apply_and_commit(ctx, target_plans, locks)?;
    Ok(outcome.map(|committed| combine_records_and_warnings(committed, plans)))
}

fn combine_records_and_warnings(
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
    targets: &mut [OpenTargetWithRequests<'_, '_>],
    plans: &[TargetAttachPlan],
) -> Result<()> {
    // Each request has produced one record, in the same order, so the two can be paired.
    let requests = targets.iter().flat_map(|target| target.requests).copied();
    let records = plans.iter().flat_map(|plan| &plan.records);
    let planned: Vec<_> = requests.zip(records).collect();
    // The check needs a netlink socket in the host's namespace. Every target has one, so use the
    // first target's.
    if let Some(OpenTargetWithRequests { open_target, .. }) = targets.first_mut() {
        ip_and_mac_in_use::reject_duplicate_macs(ctx, &mut open_target.host_netlink, &planned)?;
    }
    ctx.probes.fail_and_schedule_if_pending()
}

/// Locks the host links that the requests name, and reads the host state that all plans share. A
/// veth pair between targets needs no link lock, because the targets' locks cover it.
fn lock_and_snapshot_host_links(
    ctx: &Context,
    targets: &mut [OpenTargetWithRequests<'_, '_>],
    batch_mode: AttachBatchMode,
) -> Result<(Vec<FileLock>, HostLinksAndNetworks)> {
    let link_names: BTreeSet<_> = targets
        .iter()
        .flat_map(|target| target.requests)
        .filter(|request| request.peer.is_none())
        .map(|request| &request.link.name)
        .collect();
    // Locking needs a netlink socket in the host's namespace. Every target has one, so use the
    // first target's.
    let Some(OpenTargetWithRequests { open_target, requests, .. }) = targets.first_mut() else {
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
            && ctx.fabric_overlay().is_some()
            && matches!(links.get(name), Some(None))
            && netpipe_tenants::converge(ctx, ConvergeScope::ForMissingBridge(request))?
        {
            let link = netpipe_context::links::find(&mut ctx.open_host_netlink()?, name)?;
            links.insert(name.clone(), link);
        }
    }
    Ok((link_locks, HostLinksAndNetworks::read(ctx, links)?))
}

#[derive(Default)]
struct TargetAttachPlan {
    records: Vec<AttachmentRecord>,
    /// The warnings for each of `records`.
    warnings: Vec<Vec<String>>,
    steps: Vec<Step>,
}

impl OpenTargetWithRequests<'_, '_> {
    fn plan_attachments(
        &mut self,
        ctx: &Context,
        host_snapshot: &mut HostLinksAndNetworks,
        batch_mode: AttachBatchMode,
    ) -> Result<TargetAttachPlan> {
        let mut plan = TargetAttachPlan::default();
        // The target's existing records and, in a batch, those that are planned so far.
        let mut known_records = self.records.to_vec();

        for request in self.requests {
            let draft =
                self.draft_attachment(ctx, host_snapshot, request, &known_records, batch_mode)?;
            let mut planned = self.plan_drafted_attachment(ctx, draft, request, &known_records)?;

            // In a batch, the next request's plan must account for this attachment.
            if batch_mode == AttachBatchMode::Batched {
                if planned.steps.iter().any(step_prevents_batching) {
                    return Err(not_batchable_error());
                }
                add_planned_link_to_snapshot(
                    &mut self.open_target.netns_state,
                    &planned.record,
                    &planned.steps,
                );
                known_records.push(planned.record.clone());
            }

            planned
                .warnings
                .extend(multihomed::ports_lose_default_route_warning(&planned.steps, self.records));
            planned.warnings.extend(other_network_bypasses_vlan_warning(
                self.open_target,
                request,
                &known_records,
            ));
            plan.records.push(planned.record);
            plan.warnings.push(planned.warnings);
            plan.steps.extend(planned.steps);
        }
        Ok(plan)
    }

    /// Drafts the record for one request. In a batch, fails if the request must run by itself.
    fn draft_attachment(
        &mut self,
        ctx: &Context,
        host_snapshot: &mut HostLinksAndNetworks,
        request: &AttachRequest,
        known_records: &[AttachmentRecord],
        batch_mode: AttachBatchMode,
    ) -> Result<AttachmentDraft> {
        let attach_point_and_rules =
            host_snapshot.resolve_link_cached(ctx, &mut self.open_target.host_netlink, request)?;
        // Two kinds of request must run alone. Whether two links can share a NIC is known only once
        // the first link exists. And a request that matches an existing attachment changes it,
        // instead of creating one.
        if batch_mode == AttachBatchMode::Batched
            && (attach_point_and_rules.is_on_nic()
                || find_matching_attachment(request, known_records).is_some())
        {
            return Err(not_batchable_error());
        }

        let mut draft = AttachmentDraft::new(
            ctx,
            self.open_target,
            request,
            known_records,
            attach_point_and_rules,
            host_snapshot,
        )?;
        let previous = self.replaced.map(|replaced| replaced.original);
        inherit_from_replaced_record(&mut draft.record, previous);

        // When an engine connects a container, no netpipe command stays in the foreground, so a
        // background process, the renewer, must renew the DHCP leases. A replacement keeps the
        // renewer if the old link had one.
        let had_renewer = previous.is_some_and(|previous| previous.leasing.keep_renewed);
        let needs_renewer = had_renewer || ctx.origin.engine_network().is_some();
        if needs_renewer && !draft.record.leasing.requested_kinds.is_empty() {
            draft.record.leasing.keep_renewed = true;
        }
        Ok(draft)
    }

    fn plan_drafted_attachment(
        &mut self,
        ctx: &Context,
        draft: AttachmentDraft,
        request: &AttachRequest,
        known_records: &[AttachmentRecord],
    ) -> Result<PlannedAttachment> {
        let mut planned = draft
            .choose_addresses_and_plan(ctx, self.open_target, request)
            .map_err(|error| add_extend_existing_link_hint(error, request, known_records))?;
        // If the target has a record from an earlier run, its DHCP steps may fall back on that
        // run's lease.
        if let Some(previous_run) = &self.open_target.previous_record {
            lease_fallback::allow_fallback_in_steps(ctx, previous_run, &mut planned.steps);
        }

        // If the container engine moves the link into the target, keep only the host's steps,
        // because the engine configures the target's side.
        if ctx.origin.leaves_link_on_host() {
            planned.steps.retain(is_host_side_step);
            planned.record.saved = SavedRoutesAndSysctls::default();
        }
        Ok(planned)
    }
}

/// A backend's health carries over to the new record, provided that its namespace is the same.
fn inherit_from_replaced_record(
    record: &mut AttachmentRecord,
    previous: Option<&AttachmentRecord>,
) {
    record.replaces = previous.cloned().map(Box::new);
    if let Some(previous) = previous
        && previous.is_in_netns(&record.boot_id, record.netns_cookie)
        && let Some(health) = previous.backend_health()
    {
        record.set_health(health);
    }
}

/// Returns a warning if a container in a VLAN also has an address on a link that is not one of its
/// attachments, such as Docker's own `eth0`.
///
/// The VLAN then does not isolate the container as the user may expect.
fn other_network_bypasses_vlan_warning(
    open_target: &OpenTarget<'_>,
    request: &AttachRequest,
    records: &[AttachmentRecord],
) -> Option<String> {
    let Target::Container(name) = &request.target else {
        return None;
    };
    request.port_vlan()?;

    let netns_state = &open_target.netns_state;
    let is_attachment =
        |link: &Link| records.iter().any(|record| record.owner.ifname.as_str() == link.name);
    let mut foreign_links =
        netns_state.links.iter().filter(|link| link.name != "lo" && !is_attachment(link));
    let foreign_link =
        foreign_links.find(|link| netns_state.addresses_on_link(link.index).next().is_some())?;

    Some(format!(
        "`{name}` is also on another network, through `{}`, where hosts reach it in spite of its \
         VLAN; to avoid that, start containers with `--network none`",
        escape_and_truncate(&foreign_link.name)
    ))
}

/// Returns the error that makes the caller retry the requests one by one.
fn not_batchable_error() -> Error {
    Error::failed("these attachments cannot be created in one batch")
}

/// Returns whether a step rules out batching.
///
/// A step that creates a shared object must run unbatched, so that the next batch finds the object.
/// Waiting for a spanning tree port must not hold the batch's locks.
fn step_prevents_batching(step: &Step) -> bool {
    use Step::{AddBridge, AddRules, AwaitForwarding, Ovs, Vlan};
    matches!(
        step,
        AddBridge { .. }
            | AddRules(_)
            | AwaitForwarding { .. }
            | Ovs(_)
            | Step::SetSnooping { .. }
            | Vlan(VlanStep::SetFiltering { .. })
    )
}

/// Adds a planned link to the target's snapshot and simulates the link's steps on it, so that the
/// next attachment's plan accounts for that link.
pub fn add_planned_link_to_snapshot(
    netns_state: &mut NetnsSnapshot,
    record: &AttachmentRecord,
    steps: &[Step],
) {
    let ifname = &record.owner.ifname;
    // Use a fake interface index that cannot collide with a real one, because kernel indices have
    // only 31 bits.
    let index = u32::MAX - u32::try_from(netns_state.links.len()).unwrap_or_default();
    netns_state.links.push(Link {
        index,
        name: ifname.to_string(),
        mac: Some(record.mac),
        mtu: record.mtu,
        up: true,
        ipv6: netns_state.has_ipv6() && record.mtu >= netpipe_spec::IPV6_MIN_MTU,
        ..Link::default()
    });
    steps::simulate_steps_on_snapshot(netns_state, steps);
}

/// Adds hints to an error about a conflict with another attachment's subnet.
///
/// The user probably meant to add an address to that attachment. But without `--ifname`, a request
/// creates a new one.
fn add_extend_existing_link_hint(
    error: Error,
    request: &AttachRequest,
    records: &[AttachmentRecord],
) -> Error {
    let overlapping = records.iter().find(|record| subnet_overlaps_attachment(request, record));
    match overlapping {
        Some(record) if error.kind() == ErrorKind::Conflict && request.ifname.is_none() => {
            let ifname = &record.owner.ifname;
            let exact_hint = format!(
                "to make `{ifname}` match this command, pass {}",
                command!("--ifname", ifname, "--exact")
            );
            // `--ifname` alone is refused if a setting differs, such as the MTU.
            let diff = diff_request_against_record(request, record);
            if diff.conflicts.is_empty() {
                let add_hint =
                    format!("to add it to `{ifname}`, pass {}", command!("--ifname", ifname));
                prepend_hint(prepend_hint(error, add_hint), exact_hint)
            } else if diff.adds_addresses() {
                prepend_hint(error, exact_hint)
            } else {
                error.replace_hints(exact_hint)
            }
        }
        _ => error,
    }
}

fn prepend_hint(error: Error, hint: String) -> Error {
    let other_hints = error.hints().to_vec();
    other_hints.into_iter().fold(error.replace_hints(hint), Error::with_hint)
}

/// Returns whether a step still applies when the new link is left on the host for the engine to
/// move.
fn is_host_side_step(step: &Step) -> bool {
    match step {
        Step::SetUp { side, .. }
        | Step::SetMtu { side, .. }
        | Step::SetSysctl { side, .. }
        | Step::AddAddress { side, .. }
        | Step::DelAddress { side, .. } => *side == NetnsSide::Host,
        // These steps configure the link inside the target, or need it to be there.
        Step::AddRoute(_)
        | Step::DelRoute(_)
        | Step::Announce { .. }
        | Step::AwaitForwarding { .. }
        | Step::Shape(_)
        | Step::Dhcp(_)
        | Step::Policy(_) => false,
        _ => true,
    }
}
