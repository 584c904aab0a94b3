//! `attach --dry-run`: formats the steps of an attach as shell commands.

use std::borrow::Cow;
use std::time::Duration;

use super::build_replacement_request;
use super::compare::{AttachRequestDiff, already_attached_error, find_matching_attachment};
use super::draft::{AttachPointAndMissingRules, AttachmentDraft, HostLinksAndNetworks};
use super::extend::plan_address_additions;
use super::open::open_target_for_requests;
use crate::link::{steps, veth};
use crate::{access, detach, dhcp};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::locks::HostLinksByName;
use netpipe_context::messages::steps_to_shell_commands;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_host::address;
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_plan::{Step, lease};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{AttachRequest, LinkKind};
use netpipe_tenants::services;

/// What a dry run does with an existing attachment that the request refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingAttachmentPolicy {
    /// Keep or extend the attachment, and replace it only for a conflicting request with
    /// `--replace`.
    ReuseIfPossible,
    /// Always recreate the attachment exactly as requested.
    Recreate,
}

/// Returns the steps that an attach would run, as shell commands. Nothing is changed or reserved.
pub fn dry_run_attach(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
) -> Result<Vec<String>> {
    dry_run_with_given_networks(
        ctx,
        request,
        wait,
        ExistingAttachmentPolicy::ReuseIfPossible,
        HostLinksAndNetworks::read(ctx, HostLinksByName::new())?,
    )
}

/// Returns the steps of an attach as shell commands, like [`dry_run_attach`], but uses the networks
/// and links of `host_snapshot`.
pub fn dry_run_with_given_networks(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
    policy: ExistingAttachmentPolicy,
    mut host_snapshot: HostLinksAndNetworks,
) -> Result<Vec<String>> {
    let (resolved_target, peer) = veth::resolve_target_and_peer(ctx, request, wait)?;
    let request = &veth::with_canonical_peer_name(request, peer.as_ref());
    let records = ctx
        .registry()?
        .attachments_of_target(&resolved_target.target)?;
    let mut open_target =
        open_target_for_requests(ctx, &resolved_target, peer, &[request], &records)?;

    let recreate = policy == ExistingAttachmentPolicy::Recreate;
    let steps = match find_matching_attachment(request, &records) {
        Some((record, difference)) if difference.conflicts.is_empty() && !recreate => {
            check_list_and_service_changes(ctx, &host_snapshot, record, &difference)?;
            if difference.leaves_link_unchanged() {
                return Ok(Vec::new());
            }
            plan_address_additions(ctx, &mut open_target, request, record, &difference)?.steps
        }
        Some((record, difference)) if !request.replace && !recreate => {
            return Err(already_attached_error(record, &difference));
        }
        Some((record, _)) => {
            // Unless the link is recreated exactly as requested, keep the settings that the request
            // omits.
            let replacement = if recreate {
                Cow::Borrowed(request)
            } else {
                Cow::Owned(build_replacement_request(request, record))
            };
            plan_replacement(
                ctx,
                &mut open_target,
                &mut host_snapshot,
                &replacement,
                record,
                &records,
            )?
        }
        None => plan_new_attachment(ctx, &mut open_target, &mut host_snapshot, request, &records)?,
    };

    Ok(steps_to_shell_commands(
        &steps,
        &resolved_target.nsenter_command(),
    ))
}

/// Checks that the record's access lists and services may be changed as `difference` describes.
fn check_list_and_service_changes(
    ctx: &Context,
    host_snapshot: &HostLinksAndNetworks,
    record: &AttachmentRecord,
    difference: &AttachRequestDiff,
) -> Result<()> {
    if let Some(lists) = &difference.lists {
        ctx.origin.reject_engine_managed_link(record)?;
        access::validate_access_lists(ctx, lists, record.network.as_ref())?;
    }

    if let Some(services) = &difference.services {
        ctx.origin.reject_engine_managed_link(record)?;
        let spec = host_snapshot.network_by_name(record.network.as_ref())?;
        let network = record.network.as_ref().zip(spec.as_ref());
        services::allocate::check_services_can_be_allocated(ctx, services, network, &[])?;
    }
    Ok(())
}

/// Plans the steps of a new attachment, and checks that its addresses and services are available.
fn plan_new_attachment(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    host_snapshot: &mut HostLinksAndNetworks,
    request: &AttachRequest,
    records: &[AttachmentRecord],
) -> Result<Vec<Step>> {
    let attach_point_and_rules =
        host_snapshot.resolve_link_cached(ctx, &mut open_target.host_netlink, request)?;
    let draft = AttachmentDraft::new(
        ctx,
        open_target,
        request,
        records,
        attach_point_and_rules,
        host_snapshot,
    )?;
    let planned = draft.choose_addresses_and_plan(ctx, open_target, request)?;

    let networks = &host_snapshot.networks;
    // `|_| false`: no allocated address will be freed before the steps run.
    address::check_attachment_ips_for_dry_run(ctx, &planned.record, networks, |_| false)?;
    services::allocate::check_record_services_allocatable(ctx, &planned.record, networks)?;

    let mut steps = planned.steps;
    steps.extend(lease::dry_run_user_route_steps(
        &planned.record,
        &open_target.netns_state,
    )?);
    Ok(steps)
}

/// Plans the teardown of an attachment that is being replaced. Leases that the replacement keeps
/// are not released.
fn plan_teardown_for_replacement(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
    request: &AttachRequest,
) -> Result<Vec<Step>> {
    let mut steps = detach::plan_teardown(ctx, record, &open_target.netns_state)?;
    let leases_to_release = dhcp::find_leases_to_release(record, request);
    let mut kept_leases = record.leasing.requested_kinds.clone();
    kept_leases.retain(|kind| !leases_to_release.contains(kind));
    let skipped_steps = lease::release_and_delete_address_steps(record, &kept_leases);
    steps.retain(|step| !skipped_steps.contains(step));
    Ok(steps)
}

/// Plans the steps that tear down a recorded attachment and create its replacement.
fn plan_replacement(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    host_snapshot: &mut HostLinksAndNetworks,
    request: &AttachRequest,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
) -> Result<Vec<Step>> {
    // Plan the teardown, and apply it to the snapshots.
    let mut steps = plan_teardown_for_replacement(ctx, open_target, record, request)?;
    open_target.netns_state.remove_link(&record.owner.ifname);
    steps::simulate_steps_on_snapshot(&mut open_target.netns_state, &steps);
    if let (Some(peer_target), Some(peer)) = (&mut open_target.peer, &record.peer)
        && peer_target.resolved_target.target == peer.target
    {
        peer_target.netns_state.remove_link(&peer.ifname);
    }

    // Prepare the request and the records as they will be after the teardown.
    let others: Vec<_> = records
        .iter()
        .filter(|other| *other != record)
        .cloned()
        .collect();
    // If the request reuses the name of the old link's host end, skip the check that the name is
    // free: the teardown frees that name.
    let keeps_host_ifname = request.host_ifname == record.host_ifname;
    let mut new_request = request.clone();
    let mut kept_host_ifname = None;
    if keeps_host_ifname {
        new_request.host_ifname = None;
        kept_host_ifname.clone_from(&record.host_ifname);
    }

    // If the request moves the same NIC again, the teardown will have returned that NIC to the
    // host.
    let is_same_nic =
        new_request.link.kind == Some(LinkKind::Phys) && new_request.link.name == record.link;
    let original_nic = record.original_nic_state.as_ref().filter(|_| is_same_nic);
    let attach_point_and_rules = match original_nic {
        Some(original_nic) => AttachPointAndMissingRules::without_firewall_rules(AttachPoint::Nic(
            record.kind,
            original_nic.to_link(&record.link),
        )),
        None => {
            host_snapshot.resolve_link_cached(ctx, &mut open_target.host_netlink, &new_request)?
        }
    };

    // Plan the new attachment.
    let mut draft = AttachmentDraft::new(
        ctx,
        open_target,
        &new_request,
        &others,
        attach_point_and_rules,
        host_snapshot,
    )?;
    draft.record.host_ifname = kept_host_ifname.or(draft.record.host_ifname);
    draft.record.original_nic_state = original_nic.cloned().or(draft.record.original_nic_state);
    draft.record.replaces = Some(Box::new(record.clone()));
    let planned = draft.choose_addresses_and_plan(ctx, open_target, &new_request)?;
    services::allocate::check_record_services_allocatable(
        ctx,
        &planned.record,
        &host_snapshot.networks,
    )?;

    steps.extend(planned.steps);
    steps.extend(lease::dry_run_user_route_steps(
        &planned.record,
        &open_target.netns_state,
    )?);
    Ok(steps)
}
