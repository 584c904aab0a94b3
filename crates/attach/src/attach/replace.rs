//! Replaces an attachment with a new link, and restores the old one if that fails.

use std::time::Duration;

use ipnetwork::IpNetwork;

use super::create::create_attachment;
use super::open::open_target_for_requests;
use super::outcome::{AttachChangeKind, AttachOutcome};
use super::target_plan::ReplacedRecord;
use crate::change::{kernel_removal, remove, repair};
use crate::inspect::self_managed::has_container_moved_default_route;
use crate::{access, dhcp};
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_context::Context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::target_state::TargetPresence;
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::AttachRequest;
use netpipe_tenants::services;

/// Restoring the old attachment is retried only while the store is unreachable.
const MAX_RESTORE_RETRIES: u32 = 5;

/// Tears down the old attachment and creates the new one. On failure, tries to restore the old
/// attachment.
///
/// The store always has a record of one of the two, and the old addresses stay reserved until the
/// new attachment is complete.
pub(super) fn replace_attachment(
    ctx: &Context,
    open_target: OpenTarget<'_>,
    request: &AttachRequest,
    old_record: &AttachmentRecord,
) -> Result<AttachOutcome> {
    // Neither link could be created while their bridge is awaited, so the old one must stay.
    netpipe_host::ownership::save_bridge_owner_or_reject_awaited(ctx, &request.link.name)?;

    validate_replacement_request(ctx, request, old_record)?;

    // Look at the default route now, while the old link still exists.
    let keeps_container_default_route =
        has_container_moved_default_route(ctx, &open_target, old_record)?;
    let resolved_target = open_target.resolved_target;
    let peer = open_target.peer.map(|peer| peer.resolved_target);
    // Lock the old attachment's veth peer too, because it may be in a third target.
    let _locks = ctx.lock_target_and_peer(old_record)?;

    let result = release_leases_and_tear_down(ctx, resolved_target, request, old_record).and_then(
        |torn_down| {
            let replaced = ReplacedRecord { original: old_record, torn_down: &torn_down };
            create_replacement(
                ctx,
                resolved_target,
                peer,
                request,
                replaced,
                keeps_container_default_route,
            )
        },
    );
    let outcome = result.map_err(|error| {
        restore_old_attachment_and_add_hint(ctx, resolved_target, old_record, error)
    })?;

    // The old link may have been the container's way to netpipe's DNS server.
    crate::change::network_dns::withdraw_nameservers(ctx, old_record);
    Ok(AttachOutcome {
        change: AttachChangeKind::Replaced,
        freed: list_freed_addresses(old_record, &outcome.record),
        ..outcome
    })
}

/// Releases the leases that `request` does not keep, while the link can still send, and then removes
/// the link. Returns the record that stays in the store meanwhile.
fn release_leases_and_tear_down(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    let leases = dhcp::find_leases_to_release(record, request);
    let presence = TargetPresence::Here(resolved_target);
    let mut failed_steps =
        kernel_removal::release_dhcp_leases_best_effort(ctx, presence, record, &leases);
    // A lease that could not be released stops the replacement, before the link is touched.
    if let Some((_step, error)) = failed_steps.pop() {
        return Err(error);
    }

    remove::tear_down_for_replacement(ctx, resolved_target, record)
}

fn create_replacement(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    peer: Option<ResolvedTarget>,
    request: &AttachRequest,
    replaced: ReplacedRecord<'_>,
    keeps_container_default_route: bool,
) -> Result<AttachOutcome> {
    let mut other_records = ctx.registry()?.attachments_of_target(&resolved_target.target)?;
    other_records.retain(|other| other.owner != replaced.original.owner);

    let mut open_target =
        open_target_for_requests(ctx, resolved_target, peer, &[request], &other_records)?;
    // If the container itself has moved its default route to another link, mark the container as
    // self-managed. The plan then leaves its routes alone.
    open_target.netns_state.is_self_managed = keeps_container_default_route;
    create_attachment(ctx, &mut open_target, request, &other_records, Some(replaced))
}

fn restore_old_attachment_and_add_hint(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
    error: Error,
) -> Error {
    match restore_with_retries(ctx, resolved_target, record) {
        Ok(()) => error.with_hint("the previous attachment has been restored"),
        Err(restore_error) => error.with_hint(format!(
            "the previous attachment could not be restored ({restore_error}); repair it: {}",
            command!("netpipe check", resolved_target.target, "--repair")
        )),
    }
}

/// Checks the access lists and services of the request that replaces `record`. They may have been
/// copied from `record`, so the error explains how to drop them.
fn validate_replacement_request(
    ctx: &Context,
    request: &AttachRequest,
    record: &AttachmentRecord,
) -> Result<()> {
    let network = request.network.as_ref();
    if let Err(error) =
        access::validate_access_lists(ctx, &request.access_lists(), &request.config, network)
    {
        if record.own_access_lists().is_empty() {
            return Err(error);
        }
        return Err(error.with_hint("to remove the access lists, pass --no-in and --no-out"));
    }

    services::allocate::check_named_network_allows_backends(ctx, &request.services, network)
        .map_err(|error| {
            if request.services == record.service_names() {
                error
                    .with_hint("a replacement keeps the services; to leave them, pass --no-service")
            } else {
                error
            }
        })
}

/// Returns the addresses of `old` that `new` does not have with any prefix length.
fn list_freed_addresses(old: &AttachmentRecord, new: &AttachmentRecord) -> Vec<IpNetwork> {
    let kept_ips: Vec<_> = new.addresses_of_both_link_ends().map(IpNetwork::ip).collect();
    old.addresses_of_both_link_ends()
        .filter(|address| !kept_ips.contains(&address.ip()))
        .copied()
        .collect()
}

fn restore_with_retries(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<()> {
    // The replacement may have failed because of a Ctrl-C, which must not stop the restore as well.
    ctx.interrupt.clear_received_signal();

    let mut result = restore_torn_down_attachment(ctx, resolved_target, record);
    for _ in 0..MAX_RESTORE_RETRIES {
        let is_store_unreachable =
            matches!(&result, Err(error) if error.kind() == ErrorKind::Unreachable);
        if !is_store_unreachable || ctx.interrupt.sleep_for(Duration::from_secs(1)).is_err() {
            break;
        }
        result = restore_torn_down_attachment(ctx, resolved_target, record);
    }
    result
}

/// Restores an attachment that has been partly or completely torn down.
pub fn restore_torn_down_attachment(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<()> {
    let registry = ctx.registry()?;
    let Some(stored_record) = registry.attachment(&record.owner)? else {
        return Err(Error::failed("its record no longer exists"));
    };

    // The record describes the old link, so an ordinary repair rebuilds whatever the teardown has
    // removed.
    let mut open_target = OpenTarget::open_for_record(ctx, resolved_target, &stored_record)?;
    let records = registry.attachments_of_target(&resolved_target.target)?;
    let mode = repair::NetAdminContainerRepairMode::Restore;
    let repaired =
        repair::repair_attachment(ctx, &mut open_target, &stored_record, &records, mode)?;
    // The link was still intact, so the repair had nothing to do, and has left the record marked as
    // unfinished.
    if repaired.is_none() && stored_record.is_unfinished() {
        registry.activate_attachment(&stored_record)?;
    }
    Ok(())
}
