//! `netpipe attach --dry-run`: makes the decision of a real attach, and formats the steps instead of
//! running them.
//!
//! A real replacement removes the old link and then plans the new one. A dry run pretends: it takes
//! the old link out of its snapshot, and allows for what the kernel still has.

use std::time::Duration;

use super::compare::AttachRequestDiff;
use super::decision::{
    AttachAction, AttachmentChangeMode, describe_access_list_and_service_changes,
};
use super::draft::{AttachmentDraft, HostSnapshot, ResolvedAttachPoint};
use super::existing::{decide_change_or_refuse_if_engine_owned, read_inputs_for_change_decision};
use super::extend::plan_address_additions;
use super::in_place::{InPlaceChange, plan_in_place_change};
use super::open::open_target_for_change;
use super::select::select_attachment;
use crate::access::implied_security;
use crate::link::{steps, veth};
use crate::{detach, dhcp};
use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_context::locks::HostLinksByName;
use netpipe_context::messages::steps_to_shell_commands;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_host::address;
use netpipe_lookup::attach_point::AttachPoint;
use netpipe_plan::{Step, lease};
use netpipe_registry::record::{AddressRecord, AttachmentRecord};
use netpipe_spec::{AttachRequest, LinkKind};
use netpipe_tenants::{access, services};

#[derive(Debug, Default)]
pub struct AttachDryRun {
    pub commands: Vec<String>,
    /// The differences that the real command would print, or else those that no command shows.
    pub differences: Vec<String>,
}

/// The host as a dry run sees it.
pub struct DryRunHost<'a> {
    pub snapshot: HostSnapshot,
    /// Selects the allocated addresses that will be free by the time the steps run.
    pub will_be_freed: &'a dyn Fn(&AddressRecord) -> bool,
    pub describe_drift: &'a dyn Fn(&AttachmentRecord) -> Result<Vec<String>>,
}

impl DryRunHost<'_> {
    /// Reads the host as it is, without looking for drift.
    pub fn read(ctx: &Context) -> Result<Self> {
        HostSnapshot::read(ctx, HostLinksByName::new()).map(Self::from_snapshot)
    }

    pub fn from_snapshot(snapshot: HostSnapshot) -> Self {
        Self { snapshot, will_be_freed: &|_| false, describe_drift: &|_| Ok(Vec::new()) }
    }
}

/// Returns the steps that [`super::attach_target`] would run, as shell commands.
pub fn dry_run_attach(
    ctx: &Context,
    request: &AttachRequest,
    wait: Option<Duration>,
) -> Result<Vec<String>> {
    let mode = AttachmentChangeMode::for_request_without_exact_flag(ctx, request);
    Ok(dry_run_change(ctx, request, mode, wait, DryRunHost::read(ctx)?)?.commands)
}

/// Returns what [`super::change_attachment`] would do. Nothing is changed or reserved.
pub fn dry_run_change(
    ctx: &Context,
    request: &AttachRequest,
    mode: AttachmentChangeMode,
    wait: Option<Duration>,
    host: DryRunHost<'_>,
) -> Result<AttachDryRun> {
    let DryRunHost { snapshot: mut host_snapshot, will_be_freed, describe_drift } = host;
    let (resolved_target, peer) = veth::resolve_target_and_peer(ctx, request, wait)?;
    let request = &veth::with_canonical_peer_name(request, peer.as_ref());
    let records = &ctx.registry()?.attachments_of_target(&resolved_target.target)?;
    let record = select_attachment(request, records, mode)?;
    let targets = (&resolved_target, peer);
    let mut open_target = open_target_for_change(ctx, targets, request, record, records)?;
    let format = |steps: &[Step]| {
        steps_to_shell_commands(steps, &resolved_target.build_nsenter_command_prefix())
    };

    let Some(record) = record else {
        let steps =
            plan_new_attachment(ctx, &mut open_target, &mut host_snapshot, request, records)?;
        return Ok(AttachDryRun { commands: format(&steps), ..AttachDryRun::default() });
    };

    let mut facts =
        read_inputs_for_change_decision(ctx, &open_target, request, record, &host_snapshot, mode)?;
    facts.drift = describe_drift(record)?;
    let decision = decide_change_or_refuse_if_engine_owned(ctx, request, record, &facts, mode)?;

    let mut differences = decision.list_change_reasons_to_print(mode);
    if differences.is_empty() {
        differences = describe_access_list_and_service_changes(&decision.desired, record);
        differences.extend(facts.drift);
    }

    let difference = &decision.difference;
    let mut steps = None;
    if decision.action == AttachAction::ChangeInPlace {
        let input = InPlaceChange {
            request: &decision.desired,
            before: &record.to_active(),
            records,
            topology: None,
        };
        let planned = plan_in_place_change(ctx, &mut open_target, &mut host_snapshot, input)?;
        if let Some(planned) = planned {
            let (after, networks) = (&planned.record, &host_snapshot.networks);
            address::check_attachment_ips_for_dry_run(ctx, after, networks, will_be_freed)?;
            services::allocate::check_record_services_allocatable(ctx, after, networks)?;
            steps = Some(planned.steps);
        }
    } else if decision.action != AttachAction::Recreate {
        validate_access_list_and_service_changes(ctx, &host_snapshot, record, difference)?;
        steps = Some(if difference.leaves_link_unchanged() {
            Vec::new()
        } else {
            plan_address_additions(ctx, &mut open_target, request, record, difference)?.steps
        });
    }

    let steps = match steps {
        Some(steps) => steps,
        None => {
            // With `replace`, the snapshot also has the sysctls that a new link starts with.
            let mut desired = decision.desired;
            desired.replace = true;
            let peer = open_target.peer.map(|peer| peer.resolved_target);
            let targets = (&resolved_target, peer);
            let open_target = &mut open_target_for_change(ctx, targets, &desired, None, records)?;
            plan_replacement(ctx, open_target, &mut host_snapshot, &desired, record, records)?
        }
    };
    Ok(AttachDryRun { commands: format(&steps), differences })
}

fn validate_access_list_and_service_changes(
    ctx: &Context,
    host_snapshot: &HostSnapshot,
    record: &AttachmentRecord,
    difference: &AttachRequestDiff,
) -> Result<()> {
    let spec = host_snapshot.network_by_name(record.network.as_ref())?;
    let network = record.network.as_ref().zip(spec.as_ref());
    if let Some(lists) = &difference.lists {
        access::validate::validate_access_lists(ctx, lists, &record.to_link_config(), network)?;
        let mut after = record.clone();
        after.set_own_access_lists(lists.clone());
        implied_security::plan_port_security_for_new_access_lists(ctx, record, &after)?;
    }

    if let Some(services) = &difference.services {
        // The addresses that the request adds play no part in this check.
        let new_addresses = &[];
        services::allocate::check_services_can_be_allocated(ctx, services, network, new_addresses)?;
    }
    Ok(())
}

fn plan_new_attachment(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    host_snapshot: &mut HostSnapshot,
    request: &AttachRequest,
    records: &[AttachmentRecord],
) -> Result<Vec<Step>> {
    let resolved_attach_point =
        host_snapshot.resolve_link_cached(ctx, &mut open_target.host_netlink, request)?;
    let draft = AttachmentDraft::new(
        ctx,
        open_target,
        request,
        records,
        resolved_attach_point,
        host_snapshot,
    )?;
    let planned = draft.choose_addresses_and_plan(ctx, open_target, request)?;

    // A real attach finds these conflicts when it reserves the addresses and services. The dry run
    // checks for them without reserving, and expects no address to be freed first.
    let networks = &host_snapshot.networks;
    let will_be_freed = |_: &AddressRecord| false;
    address::check_attachment_ips_for_dry_run(ctx, &planned.record, networks, will_be_freed)?;
    services::allocate::check_record_services_allocatable(ctx, &planned.record, networks)?;
    crate::name_claims::check_names_are_free(ctx, &planned.record)?;

    // Also show the user's routes that depend on a DHCP lease, which are not among the planned
    // steps.
    let mut steps = planned.steps;
    steps.extend(lease::plan_user_routes_for_dry_run(&planned.record, &open_target.netns_state)?);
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
    let steps_for_kept_leases = lease::plan_lease_release_and_ip_removal(record, &kept_leases);
    steps.retain(|step| !steps_for_kept_leases.contains(step));
    Ok(steps)
}

/// Plans the steps that tear down the attachment `replaced` and create its replacement.
/// `target_records` are all of the target's records, including `replaced`.
fn plan_replacement(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    host_snapshot: &mut HostSnapshot,
    request: &AttachRequest,
    replaced: &AttachmentRecord,
    target_records: &[AttachmentRecord],
) -> Result<Vec<Step>> {
    let mut steps = plan_teardown_for_replacement(ctx, open_target, replaced, request)?;
    simulate_teardown(open_target, replaced, &steps);
    let mut other_records = target_records.to_vec();
    other_records.retain(|other| other != replaced);

    // The teardown would free the name of the old veth's end on the host, but the kernel still has
    // that name. If the request reuses it, plan without the name, which skips the check that it is
    // free.
    let mut request = request.clone();
    let reused_host_ifname =
        request.host_ifname.take_if(|name| replaced.host_ifname.as_ref() == Some(&*name));
    let mut draft = draft_replacement_attachment(
        ctx,
        open_target,
        host_snapshot,
        &request,
        replaced,
        &other_records,
    )?;
    // Put the name back, so that the printed commands use it.
    if reused_host_ifname.is_some() {
        draft.record.host_ifname = reused_host_ifname;
    }

    let planned = draft.choose_addresses_and_plan(ctx, open_target, &request)?;
    services::allocate::check_record_services_allocatable(
        ctx,
        &planned.record,
        &host_snapshot.networks,
    )?;

    steps.extend(planned.steps);
    steps.extend(lease::plan_user_routes_for_dry_run(&planned.record, &open_target.netns_state)?);
    Ok(steps)
}

fn simulate_teardown(
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    teardown: &[Step],
) {
    open_target.netns_state.remove_link(&record.owner.ifname);
    steps::simulate_steps_on_snapshot(&mut open_target.netns_state, teardown);
    if let (Some(peer_target), Some(peer)) = (&mut open_target.peer, &record.peer)
        && peer_target.resolved_target.target == peer.target
    {
        peer_target.netns_state.remove_link(&peer.ifname);
    }
}

fn draft_replacement_attachment(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    host_snapshot: &mut HostSnapshot,
    request: &AttachRequest,
    replaced: &AttachmentRecord,
    others: &[AttachmentRecord],
) -> Result<AttachmentDraft> {
    // If the request moves the same NIC again, the teardown will have returned that NIC to the
    // host.
    let is_same_nic =
        request.link.kind == Some(LinkKind::Phys) && request.link.name == replaced.link;
    let returned_nic = if is_same_nic { replaced.original_nic_state.as_ref() } else { None };
    // The host cannot see a NIC that is still in the container, so describe the NIC from the state
    // that was recorded when it was moved.
    let resolved_attach_point = match returned_nic {
        Some(nic) => {
            let attach_point = AttachPoint::Nic(replaced.kind, nic.to_link(&replaced.link));
            ResolvedAttachPoint::without_firewall_rules(attach_point)
        }
        None => host_snapshot.resolve_link_cached(ctx, &mut open_target.host_netlink, request)?,
    };

    let mut draft = AttachmentDraft::new(
        ctx,
        open_target,
        request,
        others,
        resolved_attach_point,
        host_snapshot,
    )?;
    if let Some(nic) = returned_nic {
        draft.record.original_nic_state = Some(nic.clone());
    }
    // Name the replaced attachment, so that its addresses may be reused.
    draft.record.replaces = Some(Box::new(replaced.clone()));
    Ok(draft)
}
