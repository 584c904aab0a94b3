//! Gives an attachment other settings without recreating its link: drafts the new record, and applies
//! the difference between the two records.

use std::slice::from_ref;

use super::address_retry::{ProbeTiming, accept_reservation_or_prepare_retry};
use super::draft::{AttachmentDraft, HostSnapshot, PlannedAttachment};
use super::outcome::{AttachChangeKind, AttachOutcome};
use crate::change::{repair, update, update_steps};
use crate::inspect::self_managed::is_target_self_managed;
use crate::multihomed;
use netpipe_base::{ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::locks::HostLinksByName;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_plan::default_routes;
use netpipe_plan::update::{find_freed_addresses, routes_and_sysctls_still_displaced};
use netpipe_registry::ReservationOutcome;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, IPV6_MIN_MTU, LinkKind, TopologyName};

#[derive(Clone, Copy)]
pub(super) struct InPlaceChange<'a> {
    /// All settings that the attachment is to have.
    pub request: &'a AttachRequest,
    pub before: &'a AttachmentRecord,
    /// All records of the target.
    pub records: &'a [AttachmentRecord],
    /// The attachment's owner after the change.
    pub topology: Option<&'a TopologyName>,
}

/// Repairs the link and changes its settings, and reports that as `change_kind`. Returns `None` if
/// the link must be recreated after all.
pub(super) fn try_change_in_place(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    input: InPlaceChange<'_>,
    change_kind: AttachChangeKind,
) -> Result<Option<AttachOutcome>> {
    // A link that is about to go is not repaired. An error of the draft comes again below, where
    // it may be retried.
    let mut host_snapshot = HostSnapshot::read(ctx, HostLinksByName::new())?;
    if let Ok(None) = draft_in_place_change(ctx, open_target, &mut host_snapshot, input) {
        return Ok(None);
    }

    // After the repair, the difference between the records is all that the kernel needs.
    let mode = repair::NetAdminContainerRepairMode::Skip;
    match repair::repair_attachment(ctx, open_target, input.before, input.records, mode) {
        Ok(_) => {}
        Err(error) if matches!(error.kind(), ErrorKind::Interrupted(_)) => return Err(error),
        // A new link may still work: the request may remove the setting that cannot be repaired.
        Err(error) => {
            tracing::debug!(%error, "the link cannot be repaired");
            return Ok(None);
        }
    }
    let stored = ctx.registry()?.attachment(&input.before.owner)?;
    let input = InPlaceChange { before: stored.as_ref().unwrap_or(input.before), ..input };
    apply_to_existing_link(ctx, open_target, &mut host_snapshot, input, change_kind)
}

/// Changes the attachment without recreating its link. Returns `None`, with nothing changed, if the
/// new record turns out to need a new link.
fn apply_to_existing_link(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    host_snapshot: &mut HostSnapshot,
    input: InPlaceChange<'_>,
    change_kind: AttachChangeKind,
) -> Result<Option<AttachOutcome>> {
    let timing = ProbeTiming::UnderTargetLock;
    loop {
        let attempt =
            attempt_in_place_change_once(ctx, open_target, host_snapshot, input, change_kind);
        if let Some(outcome) =
            accept_reservation_or_prepare_retry(ctx, open_target, input.request, timing, attempt)?
        {
            return Ok(outcome);
        }
    }
}

fn attempt_in_place_change_once(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    host_snapshot: &mut HostSnapshot,
    input: InPlaceChange<'_>,
    change_kind: AttachChangeKind,
) -> Result<ReservationOutcome<Option<AttachOutcome>>> {
    let before = input.before;
    let Some(planned) = plan_in_place_change(ctx, open_target, host_snapshot, input)? else {
        // `Reserved` ends the retries, and `None` tells the caller to create a new link.
        return Ok(ReservationOutcome::Reserved(None));
    };
    // The new addresses may still have to be probed on the network. In that case stop here,
    // before anything is changed.
    ctx.probes.schedule_requested_probes_and_fail_if_any()?;

    let updated =
        update::update_attachment(ctx, Some(open_target.resolved_target), before, planned.record)?;
    Ok(updated
        .map(|record| Some(build_in_place_outcome(change_kind, before, record, planned.warnings))))
}

fn build_in_place_outcome(
    change: AttachChangeKind,
    before: &AttachmentRecord,
    record: AttachmentRecord,
    warnings: Vec<String>,
) -> AttachOutcome {
    AttachOutcome {
        change: if record == *before { AttachChangeKind::Unchanged } else { change },
        freed: find_freed_addresses(before, &record),
        warnings,
        differences: Vec::new(),
        changed_in_place: Some(Box::new(before.clone())),
        record,
    }
}

/// Plans the new record and the steps that apply it in place. Returns `None` if the change needs a
/// new link.
pub(super) fn plan_in_place_change(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    host_snapshot: &mut HostSnapshot,
    input: InPlaceChange<'_>,
) -> Result<Option<PlannedAttachment>> {
    let Some(draft) = draft_in_place_change(ctx, open_target, host_snapshot, input)? else {
        return Ok(None);
    };
    plan_in_place_steps_from_draft(
        ctx,
        open_target,
        input.before,
        draft,
        &input.list_other_records(),
    )
    .map(Some)
}

impl InPlaceChange<'_> {
    fn list_other_records(self) -> Vec<AttachmentRecord> {
        let mut others = self.records.to_vec();
        others.retain(|other| other.owner != self.before.owner);
        others
    }
}

/// Drafts the new record. Returns `None` if it needs a new link.
fn draft_in_place_change(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    host_snapshot: &mut HostSnapshot,
    input: InPlaceChange<'_>,
) -> Result<Option<AttachmentDraft>> {
    let InPlaceChange { request, before, .. } = input;
    // A NIC that was moved into the target is known only from the record.
    let attach_point = match &before.original_nic_state {
        Some(original_nic) => AttachPoint::Nic(before.kind, original_nic.to_link(&before.link)),
        None => {
            host_snapshot
                .resolve_link_cached(ctx, &mut open_target.host_netlink, request)?
                .attach_point
        }
    };
    if attach_point.kind() != before.kind {
        return Ok(None);
    }

    // Only the draft needs `is_self_managed`, so the flag is set while drafting and cleared
    // afterwards, even on failure.
    let other_records = input.list_other_records();
    open_target.netns_state.is_self_managed = is_target_self_managed(ctx, open_target, before)?;
    let draft_result = AttachmentDraft::for_in_place_change(
        ctx,
        open_target,
        request,
        before,
        &other_records,
        attach_point,
        host_snapshot,
    );
    open_target.netns_state.is_self_managed = false;
    let mut draft = draft_result?;

    draft.record.topology = input.topology.cloned();
    Ok(can_update_without_recreating_link(open_target, before, &draft.record, &other_records)
        .then_some(draft))
}

/// Returns whether the existing link can go from `before` to `after`. `others` are the target's other
/// attachments.
fn can_update_without_recreating_link(
    open_target: &OpenTarget<'_>,
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    others: &[AttachmentRecord],
) -> bool {
    if needs_new_link(before, after) {
        return false;
    }
    // If the link was renamed inside the container, its configuration there cannot be changed in
    // place, because steps address a link by its recorded name.
    let is_renamed = open_target.netns_state.link(&before.owner.ifname).is_none();
    if is_renamed && update_steps::netns_config_differs(before, after) {
        return false;
    }
    !needs_new_link_for_default_route(before, after, others)
}

fn plan_in_place_steps_from_draft(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    before: &AttachmentRecord,
    draft: AttachmentDraft,
    others: &[AttachmentRecord],
) -> Result<PlannedAttachment> {
    let mut warnings = draft.in_place_change_warnings(before);
    let mut record = draft.record;
    record.saved = routes_and_sysctls_still_displaced(before, &record);

    // Open the target again, to read the sysctls that this change needs.
    let mut reopened_target = OpenTarget::open(ctx, open_target.resolved_target, |netns_state| {
        update_steps::list_needed_sysctl_keys(before, &record, netns_state)
    })?;
    let plan = update_steps::plan_in_place_link_update(
        ctx,
        &mut reopened_target,
        &draft.attach_point,
        before,
        &record,
    )?;

    // `before_tables` has the steps that run before the access lists and published ports change.
    let steps = [plan.before_tables, plan.steps].concat();
    warnings.extend(multihomed::format_lost_default_route_warning(&steps, others));
    Ok(PlannedAttachment { record, steps, warnings })
}

/// Returns whether the two records alone show that the change needs a new link.
/// `can_update_without_recreating_link` also checks the link's name and the target's other attachments.
pub(super) fn needs_new_link(before: &AttachmentRecord, after: &AttachmentRecord) -> bool {
    // A lease stores its router only if the lease provides the default route, so changing the
    // default route needs a new lease.
    let changes_default_route = before.gateways != after.gateways
        || before.default_route != after.default_route
        || before.metric != after.metric;
    let needs_new_lease = !before.leasing.requested_kinds.is_empty() && changes_default_route;
    // Below an MTU of 1280, the kernel discards the link's IPv6 settings (`addrconf_notify` in
    // `net/ipv6/addrconf.c`), so crossing that limit in either direction takes a new link.
    let gains_ipv6 = before.mtu < IPV6_MIN_MTU && after.mtu >= IPV6_MIN_MTU;
    let loses_ipv6 = before.mtu >= IPV6_MIN_MTU && after.mtu < IPV6_MIN_MTU;
    let changes_peer_mtu = before.kind == LinkKind::Veth && before.mtu != after.mtu;

    needs_new_lease || gains_ipv6 || loses_ipv6 || changes_peer_mtu || before.tenant != after.tenant
}

/// Returns whether the link must be recreated to get its default route back.
///
/// That is needed if newly published ports depend on that route for their replies, and a later
/// attachment has replaced it with its own.
fn needs_new_link_for_default_route(
    before: &AttachmentRecord,
    after: &AttachmentRecord,
    others: &[AttachmentRecord],
) -> bool {
    // A link with published ports needs the default route for its replies, unless it has a routing
    // table of its own for them.
    let needs_default_route =
        |record| multihomed::port_publishers_without_reply_table(from_ref(record)).next().is_some();
    let is_newly_needed = needs_default_route(after) && !needs_default_route(before);
    is_newly_needed
        // Compare the default routes that the link still has with those in its record. A difference
        // means that another attachment has taken one.
        && default_routes::list_not_displaced_by_other_attachment(before, others)
            != default_routes::list_requested_default_next_hops(before)
}
