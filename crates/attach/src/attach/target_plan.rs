//! Plans the new attachments of one target: a record and steps for each request. Changes nothing.
//!
//! A target is read only once, so its second link is planned against a snapshot to which the first
//! has been added by simulation.

use super::compare::{
    diff_request_against_record, find_matching_attachment, subnet_overlaps_attachment,
};
use super::draft::{AttachmentDraft, PlannedAttachment};
use super::host_snapshot::HostSnapshot;
use crate::dhcp::lease_fallback;
use crate::link::steps;
use crate::multihomed;
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::Context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_lookup::NetnsSnapshot;
use netpipe_plan::{NetnsSide, Step, VlanStep};
use netpipe_registry::record::{AttachmentRecord, SavedNetnsSettings};
use netpipe_spec::{AttachRequest, Target, escape_and_truncate};
use netpipe_sys::link::Link;

/// The record of a replaced attachment, before and after its link was torn down.
#[derive(Clone, Copy)]
pub struct ReplacedRecord<'a> {
    pub original: &'a AttachmentRecord,
    pub torn_down: &'a AttachmentRecord,
}

pub struct TargetAttachInputs<'n, 'p> {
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

#[derive(Default)]
pub(super) struct TargetAttachPlan {
    pub records: Vec<AttachmentRecord>,
    /// The warnings for each of `records`.
    pub warnings: Vec<Vec<String>>,
    pub steps: Vec<Step>,
}

impl TargetAttachInputs<'_, '_> {
    pub(super) fn plan_attachments(
        &mut self,
        ctx: &Context,
        host_snapshot: &mut HostSnapshot,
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

            planned.warnings.extend(multihomed::format_lost_default_route_warning(
                &planned.steps,
                self.records,
            ));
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
        host_snapshot: &mut HostSnapshot,
        request: &AttachRequest,
        known_records: &[AttachmentRecord],
        batch_mode: AttachBatchMode,
    ) -> Result<AttachmentDraft> {
        let resolved_attach_point =
            host_snapshot.resolve_link_cached(ctx, &mut self.open_target.host_netlink, request)?;
        // Two kinds of request must run alone. Whether two links can share a NIC is known only once
        // the first link exists. And a request that matches an existing attachment changes it,
        // instead of creating one.
        if batch_mode == AttachBatchMode::Batched
            && (resolved_attach_point.is_on_nic()
                || find_matching_attachment(request, known_records).is_some())
        {
            return Err(not_batchable_error());
        }

        let mut draft = AttachmentDraft::new(
            ctx,
            self.open_target,
            request,
            known_records,
            resolved_attach_point,
            host_snapshot,
        )?;
        let previous = self.replaced.map(|replaced| replaced.original);
        carry_over_replaced_record_and_health(&mut draft.record, previous);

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
            lease_fallback::let_dhcp_steps_reuse_recorded_leases(
                ctx,
                previous_run,
                &mut planned.steps,
            );
        }

        // If the container engine moves the link into the target, keep only the host's steps,
        // because the engine configures the target's side.
        if ctx.origin.is_link_left_on_host_for_engine() {
            planned.steps.retain(is_host_side_step);
            planned.record.saved = SavedNetnsSettings::default();
        }
        Ok(planned)
    }
}

/// A backend's health carries over to the new record, provided that its namespace is the same.
fn carry_over_replaced_record_and_health(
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
pub(super) fn not_batchable_error() -> Error {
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
