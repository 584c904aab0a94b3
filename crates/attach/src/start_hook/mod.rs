//! Gives a container its interfaces while its engine starts it, before the container runs its first
//! instruction.
//!
//! The engine calls netpipe's OCI hook at each start, and the hook turns the labels into requests.
//! A second start should get the same interface and addresses as the first. So each request, and
//! each record that the hook created, holds the arguments that asked for it in `at_start`, and
//! equal values pair the two. A record that no request asks for any more is removed.
//!
//! A recreated container takes over the records of its predecessor with the same name. A *manual*
//! attachment, as from `netpipe attach`, has no `at_start`.

mod access_lists;
mod inherit;

use crate::access::labels;
use crate::attach::compare::{find_matching_attachment, link_satisfies_request};
use crate::attach::{self, AttachChangeKind, AttachOutcome, AttachmentChangeMode};
use crate::change::remove;
use crate::check;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::messages::with_error_context;
use netpipe_context::targets::target_state::TargetPresence;
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AccessLists, AttachRequest, PortIndex, Target};
use netpipe_tenants::services;
use netpipe_tenants::services::allocate::CreatedServiceIds;

/// Creates all attachments that the container requests, or none. Manually created attachments are
/// restored if possible, and a failure to restore one does not block the start.
///
/// Fails if a requested link cannot be created, or if the labels' access lists cannot be applied,
/// even to a manual attachment. The container must not start in that case.
pub fn attach_starting_container(
    ctx: &Context,
    target: &Target,
    mut requests: Vec<AttachRequest>,
) -> Result<Vec<AttachOutcome>> {
    with_error_context(&format!("cannot connect `{target}`"), || {
        let resolved_target = ctx.resolve_target(target, None)?;
        let _lock = ctx.lock_target(&resolved_target.target)?;
        let label_lists = labels::read_access_lists(ctx, &resolved_target)?;
        fill_unset_access_lists_from_labels(&mut requests, &label_lists);
        reject_new_attachments_during_outage(ctx, &resolved_target, &requests)?;

        let mut inherited = Vec::new();
        let outcomes = take_over_old_records_and_attach(
            ctx,
            &resolved_target,
            requests,
            &label_lists,
            &mut inherited,
        )
        .inspect_err(|_| return_records_to_old_owner_or_warn(ctx, &inherited))?;

        if let Err(error) = restore_missing_attachments(ctx, &resolved_target) {
            ctx.warn(format!("cannot check the manually attached links: {error}"));
        }
        Ok(outcomes)
    })
}

fn fill_unset_access_lists_from_labels(requests: &mut [AttachRequest], label_lists: &AccessLists) {
    for request in requests {
        let lists = request.config.access_lists().with_defaults(label_lists.clone());
        request.inbound = lists.inbound;
        request.outbound = lists.outbound;
    }
}

fn return_records_to_old_owner_or_warn(ctx: &Context, inherited: &[inherit::InheritedRecord]) {
    if let Err(error) = inherit::return_records_to_old_container(ctx, inherited) {
        ctx.warn(format!("the previous container of this name has no links: {error}"));
    }
}

/// Updates a starting container's records to match `requests`, and creates the requested links.
///
/// Records that are taken over from an earlier container are added to `inherited`, so that the
/// caller can give them back after a failure.
fn take_over_old_records_and_attach(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    requests: Vec<AttachRequest>,
    label_lists: &AccessLists,
    inherited: &mut Vec<inherit::InheritedRecord>,
) -> Result<Vec<AttachOutcome>> {
    let has_requests = !requests.is_empty();
    let all_records =
        inherit::take_over_same_name_attachments(ctx, resolved_target, has_requests, inherited)?;
    let kept_records =
        remove_no_longer_requested_links(ctx, resolved_target, &requests, all_records)?;
    let updated_records = access_lists::apply_requested_access_lists_to_records(
        ctx,
        label_lists,
        &requests,
        kept_records,
    )?;

    // Without a link from this hook, something else must enforce the lists in the labels.
    let gets_link = has_requests || !updated_records.is_empty();
    if !gets_link {
        access_lists::check_enforceable(ctx, resolved_target, label_lists)?;
    }
    attach_all_or_roll_back(ctx, resolved_target, requests, &updated_records)
}

/// Rejects requests that have no record yet while a shared store is unreachable. This runs before
/// any change, so that the container's records are intact at its next start.
fn reject_new_attachments_during_outage(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    requests: &[AttachRequest],
) -> Result<()> {
    let registry = ctx.registry()?;
    let Some(outage) = ctx.records.outage_error() else {
        return Ok(());
    };

    let records = registry.attachments_of_target(&resolved_target.target)?;
    // A request is covered by a record with the same arguments, or by one that matches its link.
    let is_recorded = |request: &AttachRequest| {
        let mut recorded_args = records.iter().map(|record| &record.at_start);
        recorded_args.any(|args| *args == request.at_start)
            || find_matching_attachment(request, &records).is_some()
    };
    if requests.iter().all(is_recorded) { Ok(()) } else { Err(outage) }
}

fn remove_no_longer_requested_links(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    requests: &[AttachRequest],
    records: Vec<AttachmentRecord>,
) -> Result<Vec<AttachmentRecord>> {
    let (obsolete, kept): (Vec<_>, Vec<_>) =
        records.into_iter().partition(|record| is_start_attachment_obsolete(record, requests));
    for record in obsolete {
        remove::remove_attachment(ctx, TargetPresence::Here(resolved_target), &record)?;
    }
    Ok(kept)
}

fn is_start_attachment_obsolete(record: &AttachmentRecord, requests: &[AttachRequest]) -> bool {
    if record.at_start.is_none() {
        return false;
    }

    let is_requested = requests.iter().any(|request| request.at_start == record.at_start);
    let published: PortIndex = record.publish.iter().collect();
    let has_moved_port = requests
        .iter()
        .filter(|request| request.at_start != record.at_start)
        .flat_map(|request| &request.publish)
        .any(|port| published.conflicts_with(port));
    !is_requested || has_moved_port
}

/// Attaches the requests in order. If one fails, removes the attachments and services that this
/// start has created.
fn attach_all_or_roll_back(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    requests: Vec<AttachRequest>,
    records: &[AttachmentRecord],
) -> Result<Vec<AttachOutcome>> {
    let mut outcomes: Vec<AttachOutcome> = Vec::with_capacity(requests.len());
    // Note beforehand which services do not exist yet, so that a failure can remove them again.
    let mut new_services = CreatedServiceIds::default();
    for request in &requests {
        new_services.merge(services::allocate::find_missing_services(
            ctx,
            request.network.as_ref(),
            &request.services,
        )?);
    }

    for request in requests {
        match attach_or_recreate_if_changed(ctx, request, records) {
            Ok(outcome) => outcomes.push(outcome),
            Err(error) => {
                // If a signal caused the failure, it must not interrupt the rollback as well.
                ctx.interrupt.clear_received_signal();
                let error = roll_back_new_attachments(ctx, resolved_target, &outcomes, error);
                new_services.remove_if_unused(ctx);
                return Err(error);
            }
        }
    }
    Ok(outcomes)
}

/// Attaches or restores a link. If the link that an earlier start has created from the same
/// arguments no longer matches them, as after a change of a label or of the network, recreates it.
fn attach_or_recreate_if_changed(
    ctx: &Context,
    mut request: AttachRequest,
    records: &[AttachmentRecord],
) -> Result<AttachOutcome> {
    let has_changed = |record: &&AttachmentRecord| {
        record.at_start == request.at_start
            && (differs_from_request(record, &request) || !link_satisfies_request(&request, record))
    };
    let Some(changed_record) = records.iter().find(has_changed) else {
        return attach::attach_target(ctx, &request, None);
    };

    request.ifname = Some(changed_record.owner.ifname.clone());
    attach::change_attachment(ctx, &request, AttachmentChangeMode::Exact, None)
}

fn differs_from_request(record: &AttachmentRecord, request: &AttachRequest) -> bool {
    // Compare the addresses too: `attach --exact` may have replaced them since the last start.
    let lacks_auto_address = request.wants_auto_address() && !record.auto;
    let lacks_static_address = request
        .static_ips_of_both_ends()
        .any(|ip| record.addresses_of_both_link_ends().all(|address| address.ip() != ip));

    lacks_auto_address
        || lacks_static_address
        || record.publish != request.publish
        || record.aliases != request.aliases
        || record.service_names() != request.services
}

/// Removes the attachments that this start created. Attachments that already had a record are kept.
fn roll_back_new_attachments(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    outcomes: &[AttachOutcome],
    mut error: Error,
) -> Error {
    let created = outcomes.iter().filter(|outcome| outcome.change == AttachChangeKind::Attached);
    for outcome in created {
        if let Err(removal_error) =
            remove::remove_attachment(ctx, TargetPresence::Here(resolved_target), &outcome.record)
        {
            let ifname = &outcome.record.owner.ifname;
            error =
                error.with_hint(format!("`{ifname}` is left for `netpipe gc`: {removal_error}"));
        }
    }
    error
}

/// Restores the container's recorded attachments that are not yet in its new namespace.
///
/// The requested ones are there by now, which leaves the manual ones. A failure of one is only a
/// warning, and `netpipe check` reports it later.
fn restore_missing_attachments(ctx: &Context, resolved_target: &ResolvedTarget) -> Result<()> {
    let cookie = resolved_target.netns.cookie()?;
    let registry = ctx.registry()?;
    let mut records = registry.attachment_list_of_target(&resolved_target.target)?.records;
    // Leave out the records of another container that had this name.
    records.retain(|record| record.container == resolved_target.container);

    // Include other targets' veth pairs whose peer end belongs in this container.
    let has_stale_peer = |record: &AttachmentRecord| {
        let peer = record.peer.as_ref();
        peer.is_some_and(|peer| peer.netns_cookie != cookie)
    };
    records.extend(
        registry
            .attachments_with_peer_in(&resolved_target.target)?
            .into_iter()
            .filter(has_stale_peer),
    );

    for record in records {
        let is_present = record.owner.target == resolved_target.target
            && record.is_in_netns(ctx.boot_id()?, cookie);
        if is_present {
            continue;
        }
        let recreates_link = true;
        if let Err(error) = check::repair_attachment_and_renewer(ctx, &record, recreates_link) {
            let ifname = &record.owner.ifname;
            let target = &record.owner.target;
            ctx.warn(format!("`{ifname}` of `{target}` is missing: {error}"));
        }
    }
    Ok(())
}
