//! Creates new attachments for one target, or for several in one transaction; each target gets all
//! or none. Each target is locked, entered and read once, and each plan sees the earlier ones.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::compare::{find_matching_attachment, subnet_overlaps_attachment};
use super::draft::{AttachmentDraft, HostLinksAndNetworks};
use super::open::open_target_for_requests;
use super::{AttachChangeKind, AttachOutcome};
use crate::change::transaction::{self, PendingRecordAndNewIps, TargetStepsAndReservations};
use crate::change::{recover, remove};
use crate::dhcp::lease_fallback;
use crate::link::steps;
use crate::multihomed;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_host::address::{ip_and_mac_in_use, neighbour_probe};
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::{NetnsSide, Step, VlanStep};
use netpipe_registry::record::{AttachmentRecord, SavedRoutesAndSysctls};
use netpipe_registry::{AddressConflict, reservation_op_count};
use netpipe_spec::{AttachRequest, Target, escape_and_truncate};
use netpipe_sys::link::Link;
use netpipe_sys::lock::FileLock;
use netpipe_tenants::services;
use netpipe_tenants::services::allocate::CreatedServiceIds;

/// The maximum number of operations in a transaction (etcd's default of --max-txn-ops).
pub const MAX_TXN_OPS: usize = 128;

#[derive(Debug)]
pub struct TargetAttachJob<'a> {
    pub place: ResolvedTarget,
    /// The requests, in order.
    pub requests: Vec<&'a AttachRequest>,
}

/// Whether a request can be batched: it touches only its target and a bridge, and its addresses
/// need no allocation or lease.
pub fn is_request_batchable(request: &AttachRequest) -> bool {
    !request.touches_shared_resources() && !request.wants_auto_address()
}

/// The number of transaction operations for a plain request.
pub fn count_txn_ops(request: &AttachRequest) -> usize {
    2 + request.addresses.len()
}

/// Attaches to several targets, and returns each one's outcome. Returns none, with nothing changed,
/// if a request is not simply new or another process interfered.
pub fn try_attach_targets(
    ctx: &Context,
    jobs: &[TargetAttachJob<'_>],
) -> Option<Vec<Result<Vec<AttachOutcome>>>> {
    match lock_targets_and_attach_batch(ctx, jobs) {
        None if neighbour_probe::send_queued_address_probes(ctx).is_ok_and(|asked| asked) => {
            lock_targets_and_attach_batch(ctx, jobs)
        }
        done => done,
    }
}

fn lock_targets_and_attach_batch(
    ctx: &Context,
    jobs: &[TargetAttachJob<'_>],
) -> Option<Vec<Result<Vec<AttachOutcome>>>> {
    let targets = jobs.iter().map(|job| &job.place.target);
    let _targets = ctx.lock_targets(targets).ok()?;
    if !jobs.iter().all(|job| job.place.still_has_same_netns()) {
        return None;
    }
    let records = jobs
        .iter()
        .map(|job| recover::recover_pending_records(ctx, &job.place));
    let records: Vec<_> = records.collect::<Result<_>>().ok()?;
    let sites = jobs.iter().zip(&records).map(|(job, records)| {
        open_target_for_requests(ctx, &job.place, None, &job.requests, records)
    });
    let mut sites: Vec<_> = sites.collect::<Result<_>>().ok()?;
    let new = sites.iter_mut().zip(jobs).zip(&records);
    let new = new.map(|((site, job), records)| OpenTargetWithRequests {
        site,
        requests: &job.requests,
        records,
        replaced: None,
    });
    let done = create_attachments(ctx, new.collect(), false).ok()?.ok()?;
    let named = done.into_iter().zip(jobs).map(|(done, job)| {
        let target = &job.place.target;
        done.map_err(|error| match job.requests.as_slice() {
            [one] => error.with_prefix(&format!("cannot attach `{target}` to `{}`", one.link.name)),
            all => error.with_prefix(&format!(
                "cannot attach the {} links of `{target}`",
                all.len()
            )),
        })
    });
    Some(named.collect())
}

/// The record of a replaced attachment, before and after its link was taken down.
#[derive(Clone, Copy)]
pub struct ReplacedRecord<'a> {
    pub before: &'a AttachmentRecord,
    pub leaving: &'a AttachmentRecord,
}

/// The new attachments of an open, locked target.
pub struct OpenTargetWithRequests<'n, 'p> {
    pub site: &'n mut OpenTarget<'p>,
    pub requests: &'n [&'n AttachRequest],
    /// The existing records of the target.
    pub records: &'n [AttachmentRecord],
    pub replaced: Option<ReplacedRecord<'n>>,
}

/// Creates new attachments. Returns each target's outcome, or [`AddressConflict`] if an address was taken.
/// Only one that runs `alone` may create shared objects and wait for them.
///
/// # Errors
/// The failure came before the reservation, so nothing has changed.
pub fn create_attachments(
    ctx: &Context,
    mut all: Vec<OpenTargetWithRequests<'_, '_>>,
    alone: bool,
) -> Result<Result<Vec<Result<Vec<AttachOutcome>>>, AddressConflict>> {
    // Held until the steps are done, so that no other process creates or removes these links
    // meanwhile.
    let (locks, mut common) = lock_and_snapshot_host_links(ctx, &mut all, alone)?;
    let plans = all
        .iter_mut()
        .map(|new| new.plan_attachments(ctx, &mut common, alone));
    let mut plans: Vec<TargetAttachPlan> = plans.collect::<Result<_>>()?;
    check_macs_and_schedule_probes(ctx, &mut all, &plans)?;
    let records = plans.iter().flat_map(|plan| &plan.records);
    if !alone && records.map(reservation_op_count).sum::<usize>() > MAX_TXN_OPS {
        return Err(not_batchable_error());
    }
    let mut claimed = CreatedServiceIds::default();
    let mut records = plans.iter_mut().flat_map(|plan| &mut plan.records);
    let claim = |record: &mut AttachmentRecord| {
        services::allocate::ensure_backend_services(ctx, record).map(|new| claimed.merge(new))
    };
    let admitted = records.try_for_each(claim);
    let done = admitted.and_then(|()| reserve_apply_and_commit_plans(ctx, all, plans, locks));
    if !matches!(&done, Ok(Ok(all)) if all.iter().all(Result::is_ok)) {
        claimed.remove_if_unused(ctx);
    }
    done
}

/// Reserves and creates the planned attachments, and releases the locks.
fn reserve_apply_and_commit_plans(
    ctx: &Context,
    all: Vec<OpenTargetWithRequests<'_, '_>>,
    plans: Vec<TargetAttachPlan>,
    locks: Vec<FileLock>,
) -> Result<Result<Vec<Result<Vec<AttachOutcome>>>, AddressConflict>> {
    let works = all.into_iter().zip(&plans).map(|(new, plan)| {
        let leaving = new.replaced.map(|replaced| replaced.leaving);
        let reserve = |record| PendingRecordAndNewIps::new(record, leaving);
        TargetStepsAndReservations {
            site: new.site,
            steps: &plan.steps,
            reservations: plan.records.iter().map(reserve).collect(),
        }
    });
    let done = transaction::reserve_apply_and_commit(ctx, works.collect(), locks)?;
    Ok(done.map(|done| {
        let warnings = plans.into_iter().map(|plan| plan.warnings);
        let ended = done.into_iter().zip(warnings);
        ended
            .map(|(records, warnings)| Ok(records_to_outcomes(records?, warnings)))
            .collect()
    }))
}

fn records_to_outcomes(
    records: Vec<AttachmentRecord>,
    warnings: Vec<Vec<String>>,
) -> Vec<AttachOutcome> {
    let outcome = |(record, warnings)| AttachOutcome {
        warnings,
        ..AttachOutcome::new(AttachChangeKind::Attached, record)
    };
    records.into_iter().zip(warnings).map(outcome).collect()
}

/// Refuses plans that clash with a MAC on the segment, or that need probes which are still unsent.
fn check_macs_and_schedule_probes(
    ctx: &Context,
    all: &mut [OpenTargetWithRequests<'_, '_>],
    plans: &[TargetAttachPlan],
) -> Result<()> {
    let requests = all.iter().flat_map(|new| new.requests).copied();
    let records = plans.iter().flat_map(|plan| &plan.records);
    let new: Vec<_> = requests.zip(records).collect();
    if let Some(OpenTargetWithRequests { site, .. }) = all.first_mut() {
        ip_and_mac_in_use::reject_duplicate_macs(ctx, &mut site.host, &new)?;
    }
    ctx.probes.fail_and_schedule_if_pending()
}

/// Locks the host's links, and reads the facts that the plans share. A veth pair between targets is
/// covered by the targets' locks.
fn lock_and_snapshot_host_links(
    ctx: &Context,
    all: &mut [OpenTargetWithRequests<'_, '_>],
    alone: bool,
) -> Result<(Vec<FileLock>, HostLinksAndNetworks)> {
    let requests = all.iter().flat_map(|new| new.requests);
    let names = requests.filter(|request| request.peer.is_none());
    let names: BTreeSet<_> = names.map(|request| &request.link.name).collect();
    let Some(OpenTargetWithRequests { site, requests, .. }) = all.first_mut() else {
        return Ok(Default::default());
    };
    let (mut locks, mut links) = ctx.lock_links(&mut site.host, &names)?;
    if let ([request], true) = (*requests, alone)
        && remove::may_gone_target_hold_nic(request, links.get(&request.link.name))
    {
        // Recalling the NIC takes the same lock.
        drop(locks);
        remove::free_nic_held_by_gone_target(ctx, request, &site.place.target)?;
        (locks, links) = ctx.lock_links(&mut site.host, &names)?;
    }
    Ok((locks, HostLinksAndNetworks::read(ctx, links)?))
}

/// The planned attachments of one target.
#[derive(Default)]
struct TargetAttachPlan {
    records: Vec<AttachmentRecord>,
    warnings: Vec<Vec<String>>,
    steps: Vec<Step>,
}

impl OpenTargetWithRequests<'_, '_> {
    fn plan_attachments(
        &mut self,
        ctx: &Context,
        host_snapshot: &mut HostLinksAndNetworks,
        alone: bool,
    ) -> Result<TargetAttachPlan> {
        let site = &mut *self.site;
        let mut plan = TargetAttachPlan::default();
        let mut known = Cow::Borrowed(self.records);
        for request in self.requests {
            let segment = host_snapshot.resolve_link_cached(ctx, &mut site.host, request)?;
            // Whether two links can share a NIC is known only once the first exists.
            if !alone
                && (segment.is_on_nic() || find_matching_attachment(request, &known).is_some())
            {
                return Err(not_batchable_error());
            }
            let mut draft =
                AttachmentDraft::new(ctx, site, request, &known, segment, host_snapshot)?;
            let before = self.replaced.map(|replaced| replaced.before);
            draft.record.replaces = before.cloned().map(Box::new);
            let boot_id = &draft.record.boot_id;
            let cookie = draft.record.netns_cookie;
            let earlier = before.filter(|it| it.is_in_netns(boot_id, cookie));
            if let Some(health) = earlier.and_then(AttachmentRecord::backend_health) {
                draft.record.set_health(health);
            }
            let was_held = before.is_some_and(|before| before.leasing.held);
            // When an engine connects a container, no foreground process could renew the leases.
            let is_held = was_held || ctx.origin.engine_network().is_some();
            draft.record.leasing.held |= is_held && !draft.record.leasing.asks.is_empty();
            let planned = draft.choose_addresses_and_plan(ctx, site, request);
            let mut planned =
                planned.map_err(|error| add_extend_existing_link_hint(error, request, &known))?;
            if let Some(earlier) = &site.earlier {
                lease_fallback::allow_fallback_in_steps(ctx, earlier, &mut planned.steps);
            }
            if ctx.origin.leaves_link_on_host() {
                planned.steps.retain(is_host_side_step);
                planned.record.saved = SavedRoutesAndSysctls::default();
            }
            if !alone {
                if planned.steps.iter().any(step_prevents_batching) {
                    return Err(not_batchable_error());
                }
                add_planned_link_to_snapshot(&mut site.inside, &planned.record, &planned.steps);
                known.to_mut().push(planned.record.clone());
            }
            plan.records.push(planned.record);
            let mut warnings = planned.warnings;
            warnings.extend(multihomed::ports_lose_default_route_warning(
                &planned.steps,
                self.records,
            ));
            warnings.extend(other_network_bypasses_vlan_warning(site, request, &known));
            plan.warnings.push(warnings);
            plan.steps.extend(planned.steps);
        }
        Ok(plan)
    }
}

/// A warning for a container in a VLAN that is also on a network which is not netpipe's.
fn other_network_bypasses_vlan_warning(
    open_target: &OpenTarget<'_>,
    request: &AttachRequest,
    known: &[AttachmentRecord],
) -> Option<String> {
    let Target::Container(name) = &request.target else {
        return None;
    };
    request.port_vlan()?;
    let inside = &open_target.inside;
    let own = |link: &Link| {
        known
            .iter()
            .any(|one| one.owner.ifname.as_str() == link.name)
    };
    let mut others = inside
        .links
        .iter()
        .filter(|link| link.name != "lo" && !own(link));
    let other = others.find(|link| inside.addresses_on_link(link.index).next().is_some())?;
    Some(format!(
        "`{name}` is also on another network, through `{}`, where hosts reach it in spite of its \
         VLAN; to avoid that, start containers with `--network none`",
        escape_and_truncate(&other.name)
    ))
}

/// The error that makes the caller attach these one by one.
fn not_batchable_error() -> Error {
    Error::failed("these attachments cannot be made together")
}

/// Whether a step rules out batching. The first attachment creates shared objects alone, so that
/// the next group finds them, and waiting for a spanning tree port must not hold locks.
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

/// Applies the steps to the target's snapshot, as far as the next attachment's plan needs it.
pub fn add_planned_link_to_snapshot(
    netns_state: &mut NetnsSnapshot,
    record: &AttachmentRecord,
    steps: &[Step],
) {
    let dev = &record.owner.ifname;
    // A fake index that cannot collide: the kernel's have 31 bits.
    let index = u32::MAX - u32::try_from(netns_state.links.len()).unwrap_or_default();
    netns_state.links.push(Link {
        index,
        name: dev.to_string(),
        mac: Some(record.mac),
        mtu: record.mtu,
        up: true,
        ipv6: netns_state.has_ipv6() && record.mtu >= netpipe_spec::IPV6_MIN_MTU,
        ..Link::default()
    });
    steps::simulate_steps_on_snapshot(netns_state, steps);
}

/// Adds a hint to a conflict with another attachment's subnet: without `--ifname`, a request
/// creates a new attachment instead of extending that one.
fn add_extend_existing_link_hint(
    error: Error,
    request: &AttachRequest,
    records: &[AttachmentRecord],
) -> Error {
    let near = records
        .iter()
        .find(|record| subnet_overlaps_attachment(request, record));
    match near {
        Some(record) if error.kind() == ErrorKind::Conflict && request.ifname.is_none() => {
            let ifname = &record.owner.ifname;
            error
                .with_hint(format!("to add it to `{ifname}`, pass --ifname {ifname}"))
                .with_hint(format!(
                    "to make `{ifname}` match this command, pass --ifname {ifname} --exact"
                ))
        }
        _ => error,
    }
}

/// Whether a step also applies to a link that is left on the host.
fn is_host_side_step(step: &Step) -> bool {
    match step {
        Step::SetUp { side, .. }
        | Step::SetMtu { side, .. }
        | Step::SetSysctl { side, .. }
        | Step::AddAddress { side, .. }
        | Step::DelAddress { side, .. } => *side == NetnsSide::Host,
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
