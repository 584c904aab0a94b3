//! The steps of an attach, as commands.

use std::borrow::Cow;
use std::time::Duration;

use super::build_replacement_request;
use super::compare::{already_attached_error, find_matching_attachment};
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

/// The steps an attach would run, as commands. Nothing is changed or reserved.
pub fn dry_run_attach(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
) -> Result<Vec<String>> {
    dry_run_with_given_networks(
        ctx,
        request,
        wait,
        false,
        HostLinksAndNetworks::read(ctx, HostLinksByName::new())?,
    )
}

/// Like [`dry_run_attach`], among these networks and links; with `anew`, an existing attachment is recreated.
pub fn dry_run_with_given_networks(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
    anew: bool,
    mut host_snapshot: HostLinksAndNetworks,
) -> Result<Vec<String>> {
    let (place, far) = veth::resolve_target_and_peer(ctx, request, wait)?;
    let request = &veth::with_canonical_peer_name(request, far.as_ref());
    let records = ctx.registry()?.attachments_of_target(&place.target)?;
    let mut site = open_target_for_requests(ctx, &place, far, &[request], &records)?;
    let steps = match find_matching_attachment(request, &records) {
        Some((record, difference)) if difference.conflicts.is_empty() && !anew => {
            if let Some(lists) = &difference.lists {
                ctx.origin.reject_engine_managed_link(record)?;
                access::validate_access_lists(ctx, lists, record.network.as_ref())?;
            }
            if let Some(services) = &difference.services {
                ctx.origin.reject_engine_managed_link(record)?;
                let network = host_snapshot.network_by_name(record.network.as_ref())?;
                let network = record.network.as_ref().zip(network.as_ref());
                services::allocate::check_services_can_be_allocated(ctx, services, network, &[])?;
            }
            if difference.leaves_link_unchanged() {
                return Ok(Vec::new());
            }
            plan_address_additions(ctx, &mut site, request, record, &difference)?.steps
        }
        Some((record, difference)) if !request.replace && !anew => {
            return Err(already_attached_error(record, &difference));
        }
        Some((record, _)) => {
            // The request, with the shape of the existing attachment unless `anew` is set.
            let wanted = if anew {
                Cow::Borrowed(request)
            } else {
                Cow::Owned(build_replacement_request(request, record))
            };
            plan_replacement(
                ctx,
                &mut site,
                &mut host_snapshot,
                &wanted,
                record,
                &records,
            )?
        }
        None => {
            let segment = host_snapshot.resolve_link_cached(ctx, &mut site.host, request)?;
            let draft =
                AttachmentDraft::new(ctx, &mut site, request, &records, segment, &host_snapshot)?;
            let mut planned = draft.choose_addresses_and_plan(ctx, &mut site, request)?;
            address::check_attachment_ips_for_dry_run(
                ctx,
                &planned.record,
                &host_snapshot.networks,
                |_| false,
            )?;
            services::allocate::check_record_services_allocatable(
                ctx,
                &planned.record,
                &host_snapshot.networks,
            )?;
            let foreseen = lease::dry_run_user_route_steps(&planned.record, &site.inside)?;
            planned.steps.extend(foreseen);
            planned.steps
        }
    };
    Ok(steps_to_shell_commands(&steps, &place.nsenter_command()))
}

/// The steps that take an attachment down for a replacement, without releasing the leases that it
/// continues.
fn plan_teardown_for_replacement(
    ctx: &Context,
    open_target: &OpenTarget<'_>,
    record: &AttachmentRecord,
    wanted: &AttachRequest,
) -> Result<Vec<Step>> {
    let mut steps = detach::plan_teardown(ctx, record, &open_target.inside)?;
    let given_up = dhcp::find_leases_to_release(record, wanted);
    let mut kept = record.leasing.asks.clone();
    kept.retain(|kind| !given_up.contains(kind));
    let kept = lease::release_and_delete_address_steps(record, &kept);
    steps.retain(|step| !kept.contains(step));
    Ok(steps)
}

/// The steps that take a recorded attachment down and create its replacement.
fn plan_replacement(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    host_snapshot: &mut HostLinksAndNetworks,
    wanted: &AttachRequest,
    record: &AttachmentRecord,
    records: &[AttachmentRecord],
) -> Result<Vec<Step>> {
    let mut steps = plan_teardown_for_replacement(ctx, open_target, record, wanted)?;
    open_target.inside.remove_link(&record.owner.ifname);
    steps::simulate_steps_on_snapshot(&mut open_target.inside, &steps);
    if let (Some(far), Some(peer)) = (&mut open_target.far, &record.peer)
        && far.place.target == peer.target
    {
        far.inside.remove_link(&peer.ifname);
    }
    let others = records.iter().filter(|one| *one != record);
    let others: Vec<_> = others.cloned().collect();
    // The old host end's name will be free by then.
    let same = wanted.host_ifname == record.host_ifname;
    let mut anew = wanted.clone();
    anew.host_ifname.take_if(|_| same);
    let keep = record.host_ifname.clone().filter(|_| same);
    // The same NIC will be back on the host by then.
    let own = anew.link.kind == Some(LinkKind::Phys) && anew.link.name == record.link;
    let home = record.home.as_ref().filter(|_| own);
    let segment = match home {
        Some(home) => AttachPointAndMissingRules::without_firewall_rules(AttachPoint::Nic(
            record.kind,
            home.to_link(&record.link),
        )),
        None => host_snapshot.resolve_link_cached(ctx, &mut open_target.host, &anew)?,
    };
    let mut draft = AttachmentDraft::new(ctx, open_target, &anew, &others, segment, host_snapshot)?;
    draft.record.host_ifname = keep.or(draft.record.host_ifname);
    draft.record.home = home.cloned().or(draft.record.home);
    draft.record.replaces = Some(Box::new(record.clone()));
    let planned = draft.choose_addresses_and_plan(ctx, open_target, &anew)?;
    services::allocate::check_record_services_allocatable(
        ctx,
        &planned.record,
        &host_snapshot.networks,
    )?;
    steps.extend(planned.steps);
    steps.extend(lease::dry_run_user_route_steps(
        &planned.record,
        &open_target.inside,
    )?);
    Ok(steps)
}
