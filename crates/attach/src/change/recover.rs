//! Cleans up after a netpipe process that was killed in the middle of a change.
//!
//! Each operation marks the record as *unfinished*, or *pending*, before it changes the kernel, and
//! makes it *active* afterwards. A process that holds the target's lock and finds a pending record
//! thus knows that nobody is working on it any more.
//!
//! The record's `LifecyclePhase` says which operation was interrupted. `complete_or_roll_back` goes
//! through the cases in this order:
//!
//! - A detach (`Leaving`) is finished, even after a reboot.
//! - Any other record from an earlier boot is made active, so that a repair can recreate its link.
//! - An in-place update (`Updating`) is finished.
//! - If the kernel has everything that the record describes, the record is made active.
//! - Otherwise the operation is rolled back. A replacement returns to the old record, a repair
//!   (`Restoring`) loses its partial link, an extension (`Extending`) loses the added addresses,
//!   and a new attachment is removed.
//!
//! An address or a published port is *abandoned* if its record was left unfinished, or is
//! *orphaned*, meaning that its container no longer exists. It is freed when another target needs
//! it.

use super::{remove, transaction, update};
use crate::inspect::{self, find_attachment_drift, list_sysctl_keys};
use crate::link::{displaced_config, physical_nic};
use crate::publish;
use netpipe_base::{ErrorKind, Result, command};
use netpipe_context::Context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::target_state::{self, TargetPresence, TargetState};
use netpipe_context::undo::fail_with_first_step_error;
use netpipe_exec::{Executor, FailedSteps, vlan_notrack};
use netpipe_lookup::ResolvedTarget;
use netpipe_plan::update::plan_host_side_attachment_update;
use netpipe_plan::{Step, teardown};
use netpipe_registry::AddressConflict;
use netpipe_registry::lifecycle::LifecyclePhase;
use netpipe_registry::record::{AddressRecord, AttachmentRecord};
use netpipe_spec::{AttachRequest, LinkKind, NetworkName, NetworkSpec, PortIndex, Target};
use netpipe_tenants::ConvergeScope;
use netpipe_tenants::access::container_guard;

#[derive(Debug)]
pub enum AttachmentRecoveryOutcome {
    /// The kernel had the whole attachment, or an interrupted update was finished. The record is
    /// now active.
    Completed(AttachmentRecord),
    /// The record is from an earlier boot, and is kept so that a repair can recreate its link.
    KeptAfterReboot(AttachmentRecord),
    /// The addresses that were being added were rolled back.
    AdditionsRolledBack(AttachmentRecord),
    /// A repair was interrupted. The partly created link was removed, so that another repair can
    /// create the link again.
    LinkRemoved(AttachmentRecord),
    /// An unfinished replacement was rolled back to this record. A repair must still create its
    /// link.
    ReplacementRolledBack(AttachmentRecord),
    /// An unfinished new attachment was removed, with its record.
    RolledBack,
    /// An interrupted detach was finished.
    Detached,
}

impl AttachmentRecoveryOutcome {
    /// Returns the record that the store has after the recovery, or `None` if it was deleted.
    pub fn into_remaining_record(self) -> Option<AttachmentRecord> {
        match self {
            Self::Completed(record)
            | Self::KeptAfterReboot(record)
            | Self::AdditionsRolledBack(record)
            | Self::LinkRemoved(record)
            | Self::ReplacementRolledBack(record) => Some(record),
            Self::RolledBack | Self::Detached => None,
        }
    }
}

impl std::fmt::Display for AttachmentRecoveryOutcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Completed(_) => f.write_str("completed"),
            Self::RolledBack => f.write_str("rolled back"),
            Self::Detached => f.write_str("detached, to finish an interrupted command"),
            Self::AdditionsRolledBack(record) if record.addresses.is_empty() => {
                f.write_str("rolled back to no address")
            }
            Self::AdditionsRolledBack(record) => {
                let kept: Vec<_> = record.addresses.iter().map(ToString::to_string).collect();
                write!(f, "rolled back to {}", kept.join(","))
            }
            Self::KeptAfterReboot(record) => {
                format_outcome_with_repair_hint(f, "kept from before the reboot", record)
            }
            Self::LinkRemoved(record) => format_outcome_with_repair_hint(
                f,
                "link removed after an interrupted repair",
                record,
            ),
            Self::ReplacementRolledBack(record) => format_outcome_with_repair_hint(
                f,
                "rolled back to the attachment that it replaced",
                record,
            ),
        }
    }
}

fn format_outcome_with_repair_hint(
    f: &mut std::fmt::Formatter<'_>,
    outcome: &str,
    record: &AttachmentRecord,
) -> std::fmt::Result {
    let target = &record.owner.target;
    f.write_str(outcome)?;
    write!(f, "; to restore it: {}", command!("netpipe check", target, "--repair"))
}

/// Recovers a target's unfinished records, and removes the records of a deleted container that had
/// the same name or of an exited process that had the same PID.
///
/// Returns the remaining records. An engine's call leaves the records of a user's command
/// untouched, and vice versa; those are returned only if they are for the target's current
/// namespace. The caller holds the target's lock, so no other process is changing these records.
///
/// # Errors
/// Fails if a leftover cannot be removed. Fails with a conflict if the earlier container still
/// exists under another name.
pub fn recover_pending_records(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let mut remaining = Vec::new();
    for record in registry.attachments_of_target(&resolved_target.target)? {
        remaining.extend(recover_record(ctx, resolved_target, record)?);
    }
    Ok(remaining)
}

/// Recovers or removes one record that is stored under the target's name. Returns the record if it
/// still describes an attachment of this target.
fn recover_record(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: AttachmentRecord,
) -> Result<Option<AttachmentRecord>> {
    target_state::reject_other_host_netns(ctx, &record)?;
    let is_in_target_netns = || -> Result<bool> {
        Ok(record.is_in_netns(ctx.boot_id()?, resolved_target.netns.cookie()?))
    };

    // An engine's plugin call and a user's command can use the same container name, and neither may
    // recover or remove the other's records. Only the engine's records have a `sandbox`, the
    // namespace that an engine passes with its call.
    let was_created_by_engine = record.sandbox.is_some();
    let is_called_by_engine = resolved_target.sandbox.is_some();
    if was_created_by_engine != is_called_by_engine {
        let belongs_to_target = is_in_target_netns()?;
        return Ok(belongs_to_target.then_some(record));
    }

    if record.container != resolved_target.container {
        // The record belongs to an earlier container with this name.
        target_state::reject_if_container_exists(ctx, &record)?;
        remove::remove_attachment(ctx, TargetPresence::Gone, &record)?;
        return Ok(None);
    }
    if resolved_target.target.is_pid_based() && !is_in_target_netns()? {
        // The process id was reused, so the record belongs to another process.
        remove::remove_attachment(ctx, TargetPresence::Gone, &record)?;
        return Ok(None);
    }

    if !record.is_unfinished() {
        return Ok(Some(record));
    }
    let outcome = complete_or_roll_back(ctx, Some(resolved_target), &record)?;
    Ok(outcome.into_remaining_record())
}

/// Completes a pending record if the kernel already matches it, and otherwise rolls it back.
///
/// Finishes an interrupted detach or in-place update, and keeps a record from an earlier boot.
/// `resolved_target` is `None` if the target is stopped or gone. The caller holds the target's
/// lock.
pub fn complete_or_roll_back(
    ctx: &Context,
    resolved_target: Option<&ResolvedTarget>,
    record: &AttachmentRecord,
) -> Result<AttachmentRecoveryOutcome> {
    if record.phase() == LifecyclePhase::Leaving {
        return remove::remove_attachment(
            ctx,
            optional_target_to_presence(resolved_target),
            record,
        )
        .map(|()| AttachmentRecoveryOutcome::Detached);
    }

    if record.boot_id != ctx.boot_id()? {
        // The reboot removed the link, but the command may have reported success, so keep the
        // record. A later repair recreates the link, or `gc` finds that the target no longer
        // exists.
        return transaction::activate_record(ctx, record)
            .map(AttachmentRecoveryOutcome::KeptAfterReboot);
    }
    if record.phase() == LifecyclePhase::Updating {
        return update::resume_interrupted_update(ctx, resolved_target, record)
            .map(AttachmentRecoveryOutcome::Completed);
    }

    // Complete the record only if the kernel has everything that it describes.
    let Some(resolved_target) = resolved_target else {
        return roll_back_pending_record(ctx, None, record);
    };
    let mut open_target = OpenTarget::open(ctx, resolved_target, |_| list_sysctl_keys(record))?;
    let host_side = inspect::read_host_side(ctx, &mut open_target.host_netlink, record)?;
    let target_records = ctx.registry()?.attachment_list_of_target(&record.owner.target)?.records;

    let drift = find_attachment_drift(
        ctx.boot_id()?,
        record,
        &target_records,
        &host_side,
        &open_target.netns_state,
    );
    if drift.is_empty() {
        // The link is complete, but the killed process may not yet have updated the table of VLAN
        // ports, the tenant's router, or the container's table.
        if record.kind == LinkKind::Bridge {
            vlan_notrack::sync_nft_table_or_warn(&mut open_target.host_netlink);
        }
        netpipe_tenants::converge(ctx, ConvergeScope::Attachments(&[record]))?;
        container_guard::sync_container_filter_table(
            ctx,
            &[(record, None)],
            &resolved_target.netns,
        )?;
        return transaction::activate_record(ctx, record).map(AttachmentRecoveryOutcome::Completed);
    }
    roll_back_pending_record(ctx, Some(open_target), record)
}

/// Rolls back a pending record even if the kernel already matches it. The caller holds the target's
/// lock.
pub fn roll_back_even_if_complete(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<()> {
    let open_target = OpenTarget::open(ctx, resolved_target, |_| list_sysctl_keys(record))?;
    roll_back_pending_record(ctx, Some(open_target), record).map(drop)
}

fn optional_target_to_presence(resolved_target: Option<&ResolvedTarget>) -> TargetPresence<'_> {
    resolved_target.map_or(TargetPresence::Gone, TargetPresence::Here)
}

/// `open_target` is `None` if the target is stopped or gone.
fn roll_back_pending_record(
    ctx: &Context,
    open_target: Option<OpenTarget<'_>>,
    record: &AttachmentRecord,
) -> Result<AttachmentRecoveryOutcome> {
    let presence = optional_target_to_presence(
        open_target.as_ref().map(|open_target| open_target.resolved_target),
    );
    if let Some(before) = &record.replaces {
        remove::roll_back_replacement(ctx, presence, record, before)?;
        return Ok(AttachmentRecoveryOutcome::ReplacementRolledBack((**before).clone()));
    }

    match record.phase() {
        LifecyclePhase::Restoring => {
            let before = record.to_active();
            run_rollback_and_restore_record(
                ctx,
                open_target,
                record,
                &before,
                &teardown::plan_removing_attachment_link(record)?,
            )?;
            Ok(AttachmentRecoveryOutcome::LinkRemoved(before))
        }
        LifecyclePhase::Extending => {
            let before = copy_record_without_added_ips(record);
            let mut steps = teardown::plan_rolling_back_added_addresses(record);
            steps.extend(plan_host_side_attachment_update(Some(record), &before)?);
            run_rollback_and_restore_record(ctx, open_target, record, &before, &steps)?;
            Ok(AttachmentRecoveryOutcome::AdditionsRolledBack(before))
        }
        _ => {
            remove::remove_attachment(ctx, presence, record)?;
            Ok(AttachmentRecoveryOutcome::RolledBack)
        }
    }
}

/// Returns the active record as it was before the addresses and leases in its `adding` fields were
/// added.
fn copy_record_without_added_ips(record: &AttachmentRecord) -> AttachmentRecord {
    let mut before = record.to_active();
    before.addresses.retain(|ip| !record.adding.contains(ip));
    if let Some(inherited) = &mut before.inherited {
        inherited.own_addresses.retain(|ip| record.adding.iter().all(|added| added.ip() != *ip));
    }

    let remaining = before.clone();
    before
        .reserved
        .retain(|ip| remaining.addresses_of_both_link_ends().any(|address| address.ip() == *ip));

    let added_lease_kinds = &record.leasing.adding;
    before.leasing.requested_kinds.retain(|kind| !added_lease_kinds.contains(kind));
    before.leasing.leases.retain(|lease| !added_lease_kinds.contains(&lease.kind));
    before
}

fn run_rollback_and_restore_record(
    ctx: &Context,
    open_target: Option<OpenTarget<'_>>,
    record: &AttachmentRecord,
    before: &AttachmentRecord,
    steps: &[Step],
) -> Result<()> {
    let failed_steps = run_rollback_steps(ctx, open_target, record, steps)?;
    fail_if_rollback_must_be_repeated(ctx, record, failed_steps)?;

    ctx.registry()?.update_attachment(record, before)?;
    publish::withdraw_ports_and_access_lists(ctx, &[record])?;
    let mut ips_to_free = record.adding.clone();
    ips_to_free.extend(record.leasing.addresses());
    ips_to_free.retain(|ip| !before.has_address(before.network.as_ref(), ip.ip()));
    ctx.registry()?.free_ips_no_longer_in_attachment(record, &ips_to_free)
}

/// Runs the rollback steps, in the target if it still has the recorded network namespace. Returns the
/// failed steps.
fn run_rollback_steps(
    ctx: &Context,
    open_target: Option<OpenTarget<'_>>,
    record: &AttachmentRecord,
    steps: &[Step],
) -> Result<FailedSteps> {
    let removes_link = record.phase() == LifecyclePhase::Restoring;
    let resolved_target = open_target.as_ref().map(|open_target| open_target.resolved_target);
    let mut failed_steps = match open_target {
        Some(mut open_target)
            if record.is_in_netns(ctx.boot_id()?, open_target.netns_state.cookie) =>
        {
            open_target.executor(ctx).run_steps_best_effort(steps)
        }
        // The link was deleted together with its namespace, but may have left objects on the host.
        _ if removes_link && record.has_host_side_link() => {
            Executor::new(&mut ctx.open_host_netlink()?, None, &ctx.interrupt)
                .run_steps_best_effort(steps)
        }
        // The link and its addresses went away with the namespace, so there is nothing to undo.
        _ => Vec::new(),
    };

    if removes_link && let Some(resolved_target) = resolved_target {
        // Restore the routes and sysctls that the link displaced in the target, because the link
        // stays missing until a repair recreates it.
        failed_steps.extend(displaced_config::restore_routes_and_sysctls(
            ctx,
            resolved_target,
            record,
        )?);
    }
    Ok(failed_steps)
}

fn fail_if_rollback_must_be_repeated(
    ctx: &Context,
    record: &AttachmentRecord,
    failed: FailedSteps,
) -> Result<()> {
    let mut failed = physical_nic::keep_retryable_nic_failures_warn_rest(
        ctx,
        &mut ctx.open_host_netlink()?,
        record,
        failed,
    )?;
    // An unreachable Open vSwitch does not block the rollback: `gc` later recognises the port as
    // netpipe's, and removes it.
    failed.retain(|(step, error)| {
        let is_ovs_unreachable =
            matches!(step, Step::Ovs(_)) && error.kind() == ErrorKind::Unreachable;
        !is_ovs_unreachable
    });
    fail_with_first_step_error(failed)
}

/// Frees the addresses in `spaces` whose targets no longer exist. If there are none, frees the
/// addresses of services without backends. Returns whether any address was freed.
pub fn reclaim_abandoned_addresses(ctx: &Context, spaces: &[NetworkName]) -> Result<bool> {
    let registry = ctx.registry()?;
    let mut has_freed_any = false;
    for space in spaces {
        // Records that cannot be read are skipped.
        for (network, ip, address_record) in
            registry.list_used_addresses_with_decode_errors(Some(space))?.into_iter().flatten()
        {
            ctx.interrupt.fail_if_interrupted()?;
            let conflict = registry.build_address_conflict(address_record, &network, ip);
            match reclaim_address(ctx, &conflict) {
                Ok(true) => has_freed_any = true,
                // Stop if the engine is unreachable: each further container would wait for the same
                // timeout.
                Err(error) if error.kind() == ErrorKind::Unreachable => return Ok(has_freed_any),
                Ok(false) | Err(_) => {}
            }
        }

        if !has_freed_any {
            has_freed_any = netpipe_tenants::services::allocate::reclaim_unused_service_addresses(
                ctx,
                space,
                &[],
            )?;
        }
    }
    Ok(has_freed_any)
}

/// Removes the members of the selected networks whose targets no longer exist, which the agent may
/// not have done yet. Stops at the first attachment that stays, because that keeps its network.
pub fn remove_attachments_of_gone_targets(
    ctx: &Context,
    is_selected: impl Fn(&NetworkName, &NetworkSpec) -> bool,
) -> Result<()> {
    let registry = ctx.registry()?;
    for (name, spec) in registry.list_decodable_networks()? {
        if !is_selected(&name, &spec) {
            continue;
        }
        for (network, ip, address_record) in
            registry.list_used_addresses_with_decode_errors(Some(&name))?.into_iter().flatten()
        {
            let is_attached = address_record.owner.is_some();
            let conflict = registry.build_address_conflict(address_record, &network, ip);
            // A member with several addresses has freed them all at its first.
            if is_attached
                && !try_free_abandoned_address(ctx, &conflict)?
                && registry.is_address_used(&network, ip)?
            {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Frees a conflicting address if its owner no longer exists, or if a netpipe process on this host
/// crashed while reserving it.
///
/// Returns whether the address was freed. A target that is locked or in an unknown state is left
/// alone.
pub fn try_free_abandoned_address(ctx: &Context, conflict: &AddressConflict) -> Result<bool> {
    match reclaim_address(ctx, conflict) {
        Err(error) if matches!(error.kind(), ErrorKind::Interrupted(_)) => Err(error),
        freed => Ok(freed.unwrap_or(false)),
    }
}

/// Does the work of `try_free_abandoned_address`, but returns all errors. The address becomes free
/// when its whole attachment is removed or rolled back.
fn reclaim_address(ctx: &Context, conflict: &AddressConflict) -> Result<bool> {
    // The address is recorded for a link of the host itself. Free it if that record is out of date.
    if let Some(entry) = conflict.as_host_address() {
        let free_if_stale = true;
        return ctx.registry()?.find_or_free_stale_address(&entry, free_if_stale);
    }
    let owner = conflict.existing.owner.as_ref();
    // Free only the address of an attachment on this host. A reserved address belongs to no
    // attachment, and this host cannot tell whether another host's container still exists.
    let Some(owner) = owner.filter(|owner| owner.host == ctx.host) else {
        return Ok(false);
    };

    // Query the target's state before taking its lock. Asking the engine under that lock could
    // deadlock with the container's start hook.
    let registry = ctx.registry()?;
    let is_locked_by_this_process = ctx.holds_target_lock(&owner.target);
    let unlocked_record = registry.attachment(owner)?;
    let target_state = match &unlocked_record {
        Some(record) => Some(target_state::query_both_ends_before_locking(ctx, record)?),
        None => None,
    };

    // Give up if another process holds the lock, or has changed the record meanwhile.
    let Some(_lock) = ctx.try_lock_target(&owner.target)? else {
        return Ok(false);
    };
    let record = registry.attachment(owner)?;
    if record != unlocked_record {
        return Ok(false);
    }
    let (Some(record), Some(target_state)) = (record, target_state) else {
        // The store lists the address for an attachment that has no record.
        return registry.free_orphan_address(&conflict.network, conflict.ip, owner);
    };

    // A veth pair also needs the lock of the target at its other end, held until this function
    // returns.
    let mut _peer_lock = None;
    if let Some(peer) = &record.peer {
        let Some(lock) = ctx.try_lock_target(&peer.target)? else {
            return Ok(false);
        };
        _peer_lock = Some(lock);
    }

    if target_state::may_reclaim_addresses_and_ports(ctx, &record, &target_state)? {
        remove_orphaned_attachment(ctx, &record)?;
    // If this process held the target's lock already, an unfinished record may be its own work in
    // progress, and not the remains of a crash.
    } else if !is_locked_by_this_process && needs_crash_recovery(&record, &target_state) {
        complete_or_roll_back(ctx, target_state.into_resolved().as_deref(), &record)?;
    } else {
        return Ok(false);
    }
    // A recovery may have completed the attachment instead of removing it, so check whether the
    // address is really free.
    Ok(!registry.is_address_used(&conflict.network, conflict.ip)?)
}

/// Returns whether a record that no process is working on was left unfinished in a target that still
/// exists.
fn needs_crash_recovery(record: &AttachmentRecord, target_state: &TargetState) -> bool {
    record.is_unfinished() && !matches!(target_state, TargetState::Gone(_))
}

/// Frees the request's ports if they are published by another target's attachment that is
/// unfinished or whose target no longer exists.
///
/// An attachment is skipped unless it has both a network and a static address. The caller must not
/// hold the lock of a bridge or NIC.
pub fn reclaim_abandoned_published_ports(
    ctx: &Context,
    target: &Target,
    request: &AttachRequest,
) -> Result<()> {
    if request.publish.is_empty() {
        return Ok(());
    }

    let requested: PortIndex = request.publish.iter().collect();
    for record in ctx.registry()?.attachments_publishing_ports()? {
        let overlaps = record.publish.iter().any(|port| requested.conflicts_with(port));
        if !overlaps
            || record.owner.target == *target
            || !publishes_requested_port(&record, request)
        {
            continue;
        }
        let (Some(network), Some(ip)) = (&record.network, record.addresses.first()) else {
            continue;
        };

        // Treat the attachment's first address as if it were in conflict: reclaiming that address
        // removes the whole attachment, which frees its ports too.
        let address_record = AddressRecord::new_address_record_for_owner(&record.owner);
        try_free_abandoned_address(
            ctx,
            &ctx.registry()?.build_address_conflict(address_record, network, ip.ip()),
        )?;
    }
    Ok(())
}

/// Returns whether the attachment publishes one of the request's ports, and may not share it as a
/// backend of the same service.
fn publishes_requested_port(record: &AttachmentRecord, request: &AttachRequest) -> bool {
    let is_same_service = record.network == request.network
        && record.service_owning_published_ports() == request.services.first();
    let service =
        if is_same_service { record.id_of_service_owning_published_ports() } else { None };
    crate::port_clashes::find_port_clash(&request.publish, service.as_ref(), [record]).is_some()
}

pub fn remove_orphaned_attachment(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    physical_nic::wait_for_nic_return_or_fail(ctx, record)?;
    remove::remove_attachment(ctx, TargetPresence::Gone, record)
}
