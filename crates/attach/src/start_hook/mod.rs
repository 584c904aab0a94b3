//! Attaches a container while its engine starts it, before its first instruction.

mod access_lists;
mod inherit;

use ipnetwork::IpNetwork;

use crate::access::labels;
use crate::attach::compare::{find_matching_attachment, with_previous_shape_and_security};
use crate::attach::{self, AttachChangeKind, AttachOutcome};
use crate::change::remove;
use crate::check;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::messages::with_error_context;
use netpipe_context::targets::target_state::TargetPresence;
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AddressRange, AttachRequest, Target};
use netpipe_tenants::services;
use netpipe_tenants::services::allocate::CreatedServiceIds;

/// Makes all attachments that the container requests, or none. Recorded attachments that were made
/// by hand are restored if possible, but do not block the start.
///
/// # Errors
/// A requested link could not be created. The container must not start then.
pub fn attach_starting_container(
    ctx: &Context,
    target: &Target,
    mut requests: Vec<AttachRequest>,
) -> Result<Vec<AttachOutcome>> {
    with_error_context(&format!("cannot connect `{target}`"), || {
        let place = ctx.resolve_target(target, None)?;
        let _lock = ctx.lock_target(&place.target)?;
        let labelled = labels::read_access_lists(ctx, &place)?;
        for request in &mut requests {
            let lists = request
                .config
                .access_lists()
                .with_defaults(labelled.clone());
            request.inbound = lists.inbound;
            request.outbound = lists.outbound;
        }
        reject_new_during_outage(ctx, &place, &requests)?;
        let mut moved = Vec::new();
        let made =
            inherit::take_over_same_name_attachments(ctx, &place, !requests.is_empty(), &mut moved)
                .and_then(|records| {
                    remove_no_longer_requested_links(ctx, &place, &requests, records)
                })
                .and_then(|records| {
                    access_lists::apply_to_attachments(ctx, &labelled, &requests, records)
                })
                .and_then(|records| {
                    if requests.is_empty() && records.is_empty() {
                        access_lists::check_enforceable(ctx, &place, &labelled)?
                    } else {
                        access_lists::warn_about_engine_networks(ctx, &place, &labelled)
                    }
                    attach_all_or_roll_back(ctx, &place, requests, &records)
                });
        if made.is_err()
            && let Err(error) = inherit::return_records_to_old_container(ctx, &moved)
        {
            ctx.warn(format!(
                "the previous container of this name has no links: {error}"
            ));
        }
        let outcomes = made?;
        if let Err(error) = restore_manual_attachments(ctx, &place) {
            ctx.warn(format!("cannot check the manually attached links: {error}"));
        }
        Ok(outcomes)
    })
}

/// Refuses unrecorded requests while a shared store is unreachable. This comes before any change,
/// so that the container's records are intact at its next start.
fn reject_new_during_outage(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    requests: &[AttachRequest],
) -> Result<()> {
    let registry = ctx.registry()?;
    let Some(silent) = ctx.records.outage_error() else {
        return Ok(());
    };
    let records = registry.attachments_of_target(&resolved_target.target)?;
    let is_recorded = |request: &AttachRequest| {
        let mut words = records.iter().map(|record| &record.at_start);
        words.any(|words| *words == request.at_start)
            || find_matching_attachment(request, &records).is_some()
    };
    if requests.iter().all(is_recorded) {
        Ok(())
    } else {
        Err(silent)
    }
}

/// Removes the attachments that an earlier start requested and this one does not.
fn remove_no_longer_requested_links(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    requests: &[AttachRequest],
    records: Vec<AttachmentRecord>,
) -> Result<Vec<AttachmentRecord>> {
    let is_former = |record: &AttachmentRecord| {
        let mut asked = requests.iter().map(|request| &request.at_start);
        // Its ports may have gone to another of the container's links.
        let is_in_way = requests.iter().any(|request| {
            let is_held = |port| {
                record
                    .publish
                    .iter()
                    .any(|own| own.conflicting_host_port(port).is_some())
            };
            request.at_start != record.at_start && request.publish.iter().any(is_held)
        });
        record.at_start.is_some() && (is_in_way || !asked.any(|words| *words == record.at_start))
    };
    let (former, kept): (Vec<_>, Vec<_>) = records.into_iter().partition(is_former);
    for record in former {
        remove::remove_attachment(ctx, TargetPresence::Here(resolved_target), &record)?;
    }
    Ok(kept)
}

fn attach_all_or_roll_back(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    requests: Vec<AttachRequest>,
    records: &[AttachmentRecord],
) -> Result<Vec<AttachOutcome>> {
    let mut outcomes: Vec<AttachOutcome> = Vec::with_capacity(requests.len());
    let mut new = CreatedServiceIds::default();
    for request in &requests {
        new.merge(services::allocate::find_missing_services(
            ctx,
            request.network.as_ref(),
            &request.services,
        )?);
    }
    for request in requests {
        match attach_or_recreate_if_changed(ctx, with_recorded_ifname(request, records), records) {
            Ok(outcome) => outcomes.push(outcome),
            Err(error) => {
                ctx.interrupt.clear_received_signal();
                let error = roll_back_new_attachments(ctx, resolved_target, &outcomes, error);
                new.remove_if_unused(ctx);
                return Err(error);
            }
        }
    }
    Ok(outcomes)
}

/// Ports, aliases and services come from other labels than the words of a link, and `attach` keeps those that a
/// request omits. So a link is made anew if they have changed, with the addresses that it had.
fn attach_or_recreate_if_changed(
    ctx: &Context,
    mut request: AttachRequest,
    records: &[AttachmentRecord],
) -> Result<AttachOutcome> {
    let has_changed = |record: &&AttachmentRecord| {
        // `attach --exact` may have replaced the requested addresses.
        let lacks_address = request.wants_auto_address() && !record.auto
            || request
                .static_ips_of_both_ends()
                .any(|ip| record.all_addresses().all(|own| own.ip() != ip));
        record.at_start == request.at_start
            && (lacks_address
                || record.publish != request.publish
                || record.aliases != request.aliases
                || record.service_names() != request.services)
    };
    let Some(before) = records.iter().find(has_changed) else {
        return attach::attach_target(ctx, &request, None);
    };
    request.ifname = Some(before.owner.ifname.clone());
    request.replace = true;
    let own = before.addresses.iter().map(IpNetwork::ip);
    if before.auto && (request.network.is_none() || request.network == before.network) {
        request.ranges = own.map(AddressRange::from).collect();
    }
    attach::recreate_attachment(
        ctx,
        &with_previous_shape_and_security(&request, before),
        None,
    )
}

/// Pins a request to the interface that an earlier start created from the same options, even if
/// their network has changed.
fn with_recorded_ifname(mut request: AttachRequest, records: &[AttachmentRecord]) -> AttachRequest {
    if request.ifname.is_some() {
        return request;
    }
    let before = records
        .iter()
        .find(|record| record.at_start == request.at_start);
    if let Some(before) = before
        && find_matching_attachment(&request, std::slice::from_ref(before)).is_none()
    {
        request.ifname = Some(before.owner.ifname.clone());
        request.replace = true;
    }
    request
}

/// Rolls back the attachments that this start created. Those that were already recorded stay.
fn roll_back_new_attachments(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    outcomes: &[AttachOutcome],
    mut error: Error,
) -> Error {
    let new = outcomes
        .iter()
        .filter(|one| one.change == AttachChangeKind::Attached);
    for outcome in new {
        if let Err(why) =
            remove::remove_attachment(ctx, TargetPresence::Here(resolved_target), &outcome.record)
        {
            let ifname = &outcome.record.owner.ifname;
            error = error.with_hint(format!("`{ifname}` is left for `netpipe gc`: {why}"));
        }
    }
    error
}

/// Restores the container's other recorded attachments. A failure is a warning, and `netpipe check`
/// shows it.
fn restore_manual_attachments(ctx: &Context, resolved_target: &ResolvedTarget) -> Result<()> {
    let cookie = resolved_target.netns.cookie()?;
    let registry = ctx.registry()?;
    let mut records = registry
        .attachment_list_of_target(&resolved_target.target)?
        .records;
    records.retain(|record| record.container == resolved_target.container);
    // Include other targets' veth pairs that end here.
    let is_old = |record: &AttachmentRecord| {
        let peer = record.peer.as_ref();
        peer.is_some_and(|peer| peer.netns_cookie != cookie)
    };
    records.extend(
        registry
            .attachments_with_peer_in(&resolved_target.target)?
            .into_iter()
            .filter(is_old),
    );
    for record in records {
        let is_there = record.owner.target == resolved_target.target
            && record.is_in_netns(ctx.boot_id()?, cookie);
        if is_there {
            continue;
        }
        if let Err(error) = check::repair_attachment_and_renewer(ctx, &record, true) {
            let ifname = &record.owner.ifname;
            let target = &record.owner.target;
            ctx.warn(format!("`{ifname}` of `{target}` is missing: {error}"));
        }
    }
    Ok(())
}
