//! Gets addresses for a container from a DHCP server or an IPv6 router, and keeps its record in
//! step with them.
//!
//! A *lease* is an address with its lifetime, of the *kind* DHCPv4, DHCPv6 or SLAAC. It is
//! validated, checked for conflicts, reserved in the store, and configured. A renewal may bring a
//! different address, so an attach, a renewal and a repair all use `reserve_and_configure_leases`.
//! An attach sends the first requests among its own steps; the others go through
//! `obtain_and_apply_leases`.

mod decline;
pub mod lease_fallback;
mod lease_update;
pub mod renewer;
pub mod renewer_process;
pub mod validate;

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::inspect::self_managed::is_target_self_managed;
use lease_update::{LeaseUpdate, plan_update_from_responses};
use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_context::locks::TargetLock;
use netpipe_context::messages::with_error_context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_context::undo::add_failed_undo_hints;
use netpipe_exec::{Executor, fault_injection};
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::{DhcpStep, Step, lease as plan};
use netpipe_registry::lease::LeaseKind;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::{Registry, ReservationOutcome};
use netpipe_spec::{AttachRequest, IfName, Target, join_with_commas};
use netpipe_sys::dhcp::DynamicAddressResponse;

/// Renews all of an attachment's leases, keeping the addresses if the servers agree.
pub fn renew_leases(ctx: &Context, owner: &AttachmentId) -> Result<AttachmentRecord> {
    let error_prefix = format!("cannot renew the leases of `{}`", owner.target);
    with_error_context(&error_prefix, || {
        let (resolved_target, record, _locks) = lock_and_load_leased_attachment(ctx, owner)?;
        let mut open_target = OpenTarget::open(ctx, &resolved_target, |_| Vec::new())?;
        let request_steps = plan::plan_dhcp_or_slaac_requests(
            &record,
            &record.leasing.requested_kinds,
            &open_target.netns_state,
        );
        obtain_and_apply_leases(ctx, &mut open_target, &record, &request_steps, None)
    })
}

/// Releases an attachment's DHCP leases, and stops their background renewal. The attachment stays,
/// without those addresses. SLAAC addresses are kept.
///
/// # Errors
/// Fails if the attachment is not found, if a dedicated renewer process is running (it would
/// request the leases again), or if the store fails. A step that fails in the kernel only causes a
/// warning.
pub fn release_leases(ctx: &Context, owner: &AttachmentId) -> Result<AttachmentRecord> {
    let error_prefix = format!("cannot release the leases of `{}`", owner.target);
    with_error_context(&error_prefix, || {
        if let Some(pid) = renewer_process::find_renewer_pid(ctx, owner) {
            return Err(Error::conflict(format!("process {pid} renews them")).with_hint(format!(
                "`{}` stops it, and it then releases them",
                command!("kill", pid)
            )));
        }
        let (resolved_target, record, _locks) = lock_and_load_leased_attachment(ctx, owner)?;
        // Clear `keep_renewed` first, so that no background renewer requests the leases again.
        release_leases_in_target(
            ctx,
            &resolved_target,
            &save_keep_renewed_flag(ctx, &record, false)?,
        )
    })
}

pub fn list_leased_attachments(
    ctx: &Context,
    target: Option<&Target>,
) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let mut records = match target {
        Some(target) => registry.attachments_of_target(&ctx.recorded_target_name(target)?)?,
        None => registry.attachments()?.records,
    };
    records.retain(|record| !record.leasing.requested_kinds.is_empty());
    Ok(records)
}

/// Returns the id of the target's attachment named `ifname`, or else of its only attachment with
/// leases.
pub fn select_leased_attachment(
    ctx: &Context,
    target: &Target,
    ifname: Option<&IfName>,
) -> Result<AttachmentId> {
    let name = ctx.recorded_target_name(target)?;
    if let Some(ifname) = ifname {
        return Ok(ctx.attachment_id(&name, ifname));
    }

    let mut records = ctx.registry()?.attachments_of_target(&name)?;
    records.retain(|record| !record.leasing.requested_kinds.is_empty());
    match records.as_slice() {
        [record] => Ok(record.owner.clone()),
        [] => Err(Error::not_found(format!("`{target}` has no attachment with leases"))
            .with_hint("attach it with `dhcp`, `dhcp6` or `slaac` as ADDRESS")),
        several => {
            let names = join_with_commas(several.iter().map(|record| &record.owner.ifname));
            let message = format!("it has several interfaces with leases: {names}");
            Err(Error::usage(message).with_hint("name one"))
        }
    }
}

/// Atomically changes the leases of an attachment whose link exists, and returns the updated
/// record.
///
/// The new leases come from running `request_steps`, or from `response`, which the DHCP renewer has
/// already received.
///
/// # Errors
/// Fails if a step fails or an address is in use, after rolling everything back.
pub fn obtain_and_apply_leases(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    request_steps: &[Step],
    response: Option<DynamicAddressResponse>,
) -> Result<AttachmentRecord> {
    // A self-managed container may have changed its own routes, which the plan must then respect.
    open_target.netns_state.is_self_managed = is_target_self_managed(ctx, open_target, record)?;
    let registry = ctx.registry()?;
    let target = Some((&open_target.resolved_target.netns, &mut open_target.target_netlink));
    let mut executor = Executor::new(&mut open_target.host_netlink, target, &ctx.interrupt);
    let mut new_ips = Vec::new();

    let result = executor.run_steps(request_steps).and_then(|()| {
        if let Some(response) = response {
            executor.remember_externally_acquired_lease(response);
        }
        reserve_and_configure_leases(
            ctx,
            &mut executor,
            &open_target.netns_state,
            record,
            &mut new_ips,
        )
    });

    match result {
        Ok((after, freed)) => {
            executor.commit();
            free_previous_addresses_or_warn(ctx, &after, &freed);
            Ok(after)
        }
        Err(error) => {
            let failed_undo_steps = executor.roll_back();
            let store_rollback = match registry.attachment(&record.owner)? {
                Some(stored) => restore_record(&registry, &stored, record, &new_ips),
                None => Ok(()),
            };
            Err(add_failed_undo_hints(error, failed_undo_steps, store_rollback))
        }
    }
}

/// Reserves and configures the leases that the executor has obtained. If a DHCPv4 address is in
/// use, declines it and requests another.
///
/// Returns the updated record, and the addresses to free after the commit. The record is unchanged
/// if the executor has no lease. The reserved addresses are added to `new_ips`, so that the caller
/// can free them in a rollback.
///
/// # Errors
/// A conflict if an address is in use, or the error of a failed step. The caller must roll back.
pub fn reserve_and_configure_leases(
    ctx: &Context,
    executor: &mut Executor<'_>,
    netns_state: &NetnsSnapshot,
    record: &AttachmentRecord,
    new_ips: &mut Vec<IpAddr>,
) -> Result<(AttachmentRecord, Vec<IpNetwork>)> {
    let reused_leases = lease_fallback::take_reused_leases(ctx, executor);
    // Each declined address starts another attempt, until `decline_and_request_another` gives up.
    for attempt in 0.. {
        let responses = executor.acquired_leases();
        if responses.is_empty() {
            break;
        }

        if let Some(reason) = decline::probe_leased_ipv4_for_conflict(ctx, executor, record)? {
            decline::decline_and_request_another(executor, record, reason, attempt)?;
            continue;
        }

        let (lease_update, host_route_steps) = plan_update_from_responses(
            ctx,
            executor,
            netns_state,
            record,
            &responses,
            &reused_leases,
        )?;
        let reservation = ctx.registry()?.reserve_attachment(
            &lease_update.after,
            Some(record),
            &lease_update.new_ips,
        )?;
        if let ReservationOutcome::AddressInUse(conflict) = reservation {
            let reason = decline::reason_from_registry_conflict(ctx, *conflict)?;
            decline::decline_and_request_another(executor, record, reason, attempt)?;
            continue;
        }

        new_ips.extend(&lease_update.new_ips);
        return lease_update.apply(executor, &host_route_steps);
    }
    Ok((record.clone(), Vec::new()))
}

/// Puts `original` back in place of the `stored` record, and frees the newly reserved `new_ips`.
fn restore_record(
    registry: &Registry<'_>,
    stored: &AttachmentRecord,
    original: &AttachmentRecord,
    new_ips: &[IpAddr],
) -> Result<()> {
    if stored == original {
        return Ok(());
    }

    registry.update_attachment(stored, original)?;
    let mut freed: Vec<_> = stored.addresses_of_both_link_ends().copied().collect();
    freed.retain(|ip| new_ips.contains(&ip.ip()));
    registry.free_ips_no_longer_in_attachment(stored, &freed)
}

/// Frees the addresses of leases that an attachment no longer has. A failure is only a warning,
/// because the change of the leases is already committed and cannot be rolled back.
pub(crate) fn free_previous_addresses_or_warn(
    ctx: &Context,
    record: &AttachmentRecord,
    addresses: &[IpNetwork],
) {
    if addresses.is_empty() {
        return;
    }

    let result = fault_injection::inject_if_due("the change of the lease")
        .and_then(|()| ctx.registry()?.free_ips_no_longer_in_attachment(record, addresses));
    if let Err(error) = result {
        ctx.warn(format!(
            "the previous lease's address stays reserved until `netpipe gc` frees it: {error}"
        ));
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ServerNotice {
    SendRelease,
    None,
}

fn remove_leases_from_link_and_record(
    ctx: &Context,
    open_target: &mut OpenTarget<'_>,
    record: &AttachmentRecord,
    kinds: &[LeaseKind],
    notice: ServerNotice,
) -> Result<AttachmentRecord> {
    let netns_state = &open_target.netns_state;
    // Removing leases is the same as replacing them with none.
    let lease_update = LeaseUpdate::plan(record, kinds, Vec::new(), netns_state)?;

    let mut steps = Vec::new();
    if notice == ServerNotice::SendRelease {
        // Send the releases first, while the routes to the servers still exist.
        let release_steps = plan::plan_lease_release_and_ip_removal(record, kinds);
        let is_release = |step: &Step| matches!(step, Step::Dhcp(DhcpStep::Release(_)));
        steps.extend(release_steps.into_iter().filter(is_release));
    }
    steps.extend(lease_update.steps);

    // Continue despite failures: the end of a lease cannot be undone.
    let failed = open_target.executor(ctx).run_steps_best_effort(&steps);
    for (step, error) in failed {
        let command =
            step.to_shell_command(&open_target.resolved_target.build_nsenter_command_prefix());
        ctx.warn(format!("not done: `{command}`: {error}"));
    }

    ctx.registry()?.update_attachment(record, &lease_update.after)?;
    free_previous_addresses_or_warn(ctx, record, &lease_update.freed_addresses);
    Ok(lease_update.after)
}

/// Returns the kinds of the replaced attachment's leases that the new attachment does not keep.
///
/// No lease is kept if the link or VLAN changes, which may mean another server, or if the client id
/// changes.
pub fn find_leases_to_release(
    record: &AttachmentRecord,
    request: &AttachRequest,
) -> Vec<LeaseKind> {
    let is_same_client = record.link == request.link.name
        && record.vlan == request.port_vlan()
        && record.leasing.options.client_id == request.dhcp_client_id;
    let requested: Vec<_> =
        request.addresses.iter().filter_map(LeaseKind::from_address_spec).collect();

    let mut kinds = record.leasing.requested_kinds.clone();
    if is_same_client {
        kinds.retain(|kind| !requested.contains(kind));
    }
    kinds
}

fn require_dhcp_or_slaac(record: &AttachmentRecord) -> Result<Vec<LeaseKind>> {
    if record.leasing.requested_kinds.is_empty() {
        Err(Error::usage(format!(
            "`{}` of `{}` has fixed addresses only",
            record.owner.ifname, record.owner.target
        ))
        .with_hint("attach it with `dhcp`, `dhcp6` or `slaac` as ADDRESS"))
    } else {
        Ok(record.leasing.requested_kinds.clone())
    }
}

fn load_leased_record(ctx: &Context, owner: &AttachmentId) -> Result<AttachmentRecord> {
    let record = ctx.registry()?.attachment(owner)?;
    let record = record.ok_or_else(|| {
        Error::not_found(format!("`{}` has no attachment `{}`", owner.target, owner.ifname))
            .with_hint("`netpipe list` shows all attachments")
    })?;
    require_dhcp_or_slaac(&record)?;
    Ok(record)
}

/// Returns the attachment's resolved target. Fails if the record is unfinished or the target is no
/// longer in the recorded namespace.
fn require_target_in_recorded_netns(
    ctx: &Context,
    record: &AttachmentRecord,
    target_state: TargetState,
) -> Result<ResolvedTarget> {
    let AttachmentId { target, ifname, .. } = &record.owner;
    let resolved_target = target_state.into_resolved_or_error(target)?;
    if !record.is_in_netns(ctx.boot_id()?, resolved_target.netns.cookie()?)
        || record.is_unfinished()
    {
        return Err(Error::failed(format!("`{ifname}` in `{target}` does not match its record"))
            .with_hint(format!("restore it: {}", command!("netpipe check", target, "--repair"))));
    }
    Ok(*resolved_target)
}

/// Stores whether the leases must be kept renewed in the background. The caller holds the target's
/// lock.
fn save_keep_renewed_flag(
    ctx: &Context,
    record: &AttachmentRecord,
    keep_renewed: bool,
) -> Result<AttachmentRecord> {
    let mut after = record.clone();
    after.leasing.keep_renewed = keep_renewed;
    if after != *record {
        ctx.registry()?.update_attachment(record, &after)?;
    }
    Ok(after)
}

fn lock_and_load_leased_attachment(
    ctx: &Context,
    owner: &AttachmentId,
) -> Result<(ResolvedTarget, AttachmentRecord, Vec<TargetLock>)> {
    let locked = target_state::query_and_lock_attachment(ctx, &load_leased_record(ctx, owner)?)?;
    let locked = locked.ok_or_else(|| Error::not_found("it was detached in the meantime"))?;
    let resolved_target =
        require_target_in_recorded_netns(ctx, &locked.record, locked.target_state)?;
    Ok((resolved_target, locked.record, locked.locks))
}

/// Releases the attachment's DHCP leases in a resolved target. The caller holds the target's lock.
fn release_leases_in_target(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<AttachmentRecord> {
    let mut kinds = record.leasing.requested_kinds.clone();
    // SLAAC addresses cannot be released.
    kinds.retain(|kind| *kind != LeaseKind::Slaac);
    let mut open_target = OpenTarget::open(ctx, resolved_target, |_| Vec::new())?;
    remove_leases_from_link_and_record(
        ctx,
        &mut open_target,
        record,
        &kinds,
        ServerNotice::SendRelease,
    )
}
