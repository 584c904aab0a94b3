//! Crash recovery: completes or rolls back the records of operations whose process is gone.

use super::{remove, transaction, update};
use crate::inspect::{self, find_attachment_drift, list_sysctl_keys};
use crate::link::{displaced_config, physical_nic};
use crate::publish;
use netpipe_base::{ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::targets::open_target::OpenTarget;
use netpipe_context::targets::target_state::{self, TargetPresence, TargetState};
use netpipe_context::undo::first_failed_step_error;
use netpipe_exec::Executor;
use netpipe_lookup::ResolvedTarget;
use netpipe_plan::update::host_side_update_steps;
use netpipe_plan::{Step, teardown};
use netpipe_registry::AddressConflict;
use netpipe_registry::lifecycle::LifecyclePhase;
use netpipe_registry::record::{AddressRecord, AttachmentRecord};
use netpipe_spec::{AttachRequest, NetworkName, Target};
use netpipe_tenants::ConvergeScope;

#[derive(Debug)]
pub enum AttachmentRecoveryOutcome {
    /// The kernel had the whole attachment, so the record is now active.
    Completed(AttachmentRecord),
    /// It is from an earlier boot, and is kept for a repair.
    Kept(AttachmentRecord),
    /// The addresses that were being added were rolled back.
    Shortened(AttachmentRecord),
    /// A repair was interrupted. Its link was removed, for another repair to create.
    Unmade(AttachmentRecord),
    /// An unfinished replacement was rolled back to this record, whose link a repair must create.
    PutBack(AttachmentRecord),
    RolledBack,
    Detached,
}

impl AttachmentRecoveryOutcome {
    pub fn into_remaining_record(self) -> Option<AttachmentRecord> {
        match self {
            Self::Completed(record)
            | Self::Kept(record)
            | Self::Shortened(record)
            | Self::Unmade(record)
            | Self::PutBack(record) => Some(record),
            Self::RolledBack | Self::Detached => None,
        }
    }
}

impl std::fmt::Display for AttachmentRecoveryOutcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let target = match self {
            Self::Completed(_) => return f.write_str("completed"),
            Self::RolledBack => return f.write_str("rolled back"),
            Self::Detached => return f.write_str("detached, to finish an interrupted command"),
            Self::Shortened(record) => {
                let kept: Vec<_> = record.addresses.iter().map(ToString::to_string).collect();
                return if kept.is_empty() {
                    f.write_str("rolled back to no address")
                } else {
                    write!(f, "rolled back to {}", kept.join(","))
                };
            }
            Self::Kept(record) => {
                f.write_str("kept from before the reboot")?;
                &record.owner.target
            }
            Self::Unmade(record) => {
                f.write_str("link removed after an interrupted repair")?;
                &record.owner.target
            }
            Self::PutBack(record) => {
                f.write_str("rolled back to the attachment that it replaced")?;
                &record.owner.target
            }
        };
        write!(f, "; to restore it: netpipe check {target} --repair")
    }
}

/// Recovers a target's unfinished records, and drops those of a vanished container with the same
/// name or process with the same id. Returns the remaining active records. The caller holds the
/// target's lock, so no other process is working on them.
///
/// # Errors
/// A leftover cannot be removed; a conflict if the earlier container still exists under another
/// name.
pub fn recover_pending_records(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let mut active = Vec::new();
    for record in registry.attachments_of_target(&resolved_target.target)? {
        target_state::reject_other_host_netns(ctx, &record)?;
        if record.sandbox.is_some() != resolved_target.sandbox.is_some() {
            // Either the record or this command is an engine's, and the other the user's: leave it.
            if record.is_in_netns(ctx.boot_id()?, resolved_target.netns.cookie()?) {
                active.push(record);
            }
        } else if record.container != resolved_target.container {
            target_state::reject_if_container_exists(ctx, &record)?;
            remove::remove_attachment(ctx, TargetPresence::Gone, &record)?;
        } else if resolved_target.target.is_pid_based()
            && !record.is_in_netns(ctx.boot_id()?, resolved_target.netns.cookie()?)
        {
            // The process id was reused, so the record belongs to another process.
            remove::remove_attachment(ctx, TargetPresence::Gone, &record)?;
        } else if !record.is_unfinished() {
            active.push(record);
        } else {
            active.extend(
                complete_or_roll_back(ctx, Some(resolved_target), &record)?.into_remaining_record(),
            );
        }
    }
    Ok(active)
}

/// Completes a pending record if the kernel has all of it, and otherwise rolls it back. Finishes an
/// interrupted detach. The caller holds the target's lock.
pub fn complete_or_roll_back(
    ctx: &Context,
    place: Option<&ResolvedTarget>,
    record: &AttachmentRecord,
) -> Result<AttachmentRecoveryOutcome> {
    if record.phase() == LifecyclePhase::Leaving {
        return remove::remove_attachment(ctx, optional_target_to_here_or_gone(place), record)
            .map(|()| AttachmentRecoveryOutcome::Detached);
    }
    if record.boot_id != ctx.boot_id()? {
        // The reboot removed the link, but success may have been reported, so keep the record. A
        // later repair creates the link, or gc finds the target gone.
        return transaction::activate_record(ctx, record).map(AttachmentRecoveryOutcome::Kept);
    }
    if record.phase() == LifecyclePhase::Updating {
        return update::resume_interrupted_update(ctx, place, record)
            .map(AttachmentRecoveryOutcome::Completed);
    }
    let Some(place) = place else {
        return roll_back_pending_record(ctx, None, record);
    };
    let mut site = OpenTarget::open(ctx, place, |_| list_sysctl_keys(record))?;
    let host = inspect::read_host_side(ctx, &mut site.host, record)?;
    let others = ctx
        .registry()?
        .attachment_list_of_target(&record.owner.target)?
        .records;
    if find_attachment_drift(ctx.boot_id()?, record, &others, &host, &site.inside).is_empty() {
        netpipe_tenants::converge(ctx, ConvergeScope::Attachments(&[record]))?;
        return transaction::activate_record(ctx, record).map(AttachmentRecoveryOutcome::Completed);
    }
    roll_back_pending_record(ctx, Some(site), record)
}

/// Rolls back a pending record even if the kernel has all of it. The caller holds the target's
/// lock.
pub fn roll_back_even_if_complete(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<()> {
    let site = OpenTarget::open(ctx, resolved_target, |_| list_sysctl_keys(record))?;
    roll_back_pending_record(ctx, Some(site), record).map(drop)
}

fn optional_target_to_here_or_gone(place: Option<&ResolvedTarget>) -> TargetPresence<'_> {
    place.map_or(TargetPresence::Gone, TargetPresence::Here)
}

fn roll_back_pending_record(
    ctx: &Context,
    site: Option<OpenTarget<'_>>,
    record: &AttachmentRecord,
) -> Result<AttachmentRecoveryOutcome> {
    let presence = optional_target_to_here_or_gone(site.as_ref().map(|site| site.place));
    if let Some(before) = &record.replaces {
        remove::roll_back_replacement(ctx, presence, record, before)?;
        return Ok(AttachmentRecoveryOutcome::PutBack((**before).clone()));
    }
    match record.phase() {
        LifecyclePhase::Restoring => {
            let before = record.to_active();
            run_rollback_and_restore_record(
                ctx,
                site,
                record,
                &before,
                &teardown::detach_link_steps(record)?,
            )?;
            Ok(AttachmentRecoveryOutcome::Unmade(before))
        }
        LifecyclePhase::Extending => {
            let before = copy_record_without_added_ips(record);
            let mut steps = teardown::roll_back_added_address_steps(record);
            steps.extend(host_side_update_steps(Some(record), &before)?);
            run_rollback_and_restore_record(ctx, site, record, &before, &steps)?;
            Ok(AttachmentRecoveryOutcome::Shortened(before))
        }
        _ => {
            remove::remove_attachment(ctx, presence, record)?;
            Ok(AttachmentRecoveryOutcome::RolledBack)
        }
    }
}

fn copy_record_without_added_ips(record: &AttachmentRecord) -> AttachmentRecord {
    let mut before = record.to_active();
    before.addresses.retain(|ip| !record.adding.contains(ip));
    if let Some(inherited) = &mut before.inherited {
        inherited
            .own_addresses
            .retain(|ip| record.adding.iter().all(|added| added.ip() != *ip));
    }
    let kept = before.clone();
    before
        .reserved
        .retain(|ip| kept.all_addresses().any(|own| own.ip() == *ip));
    let added = &record.leasing.adding;
    before.leasing.asks.retain(|kind| !added.contains(kind));
    before
        .leasing
        .leases
        .retain(|one| !added.contains(&one.kind));
    before
}

/// Runs the rollback steps, restores the earlier record, and frees the added addresses.
fn run_rollback_and_restore_record(
    ctx: &Context,
    site: Option<OpenTarget<'_>>,
    record: &AttachmentRecord,
    before: &AttachmentRecord,
    steps: &[Step],
) -> Result<()> {
    let restoring = record.phase() == LifecyclePhase::Restoring;
    let place = site.as_ref().map(|site| site.place);
    let mut failed = match site {
        Some(mut site) if record.is_in_netns(ctx.boot_id()?, site.inside.cookie) => {
            site.executor(ctx).run_steps_best_effort(steps)
        }
        // The link went with its namespace, but may have left objects on the host.
        _ if restoring && record.has_host_side_link() => {
            Executor::new(&mut ctx.open_host_netlink()?, None, &ctx.interrupt)
                .run_steps_best_effort(steps)
        }
        _ => Vec::new(),
    };
    if let Some(place) = place.filter(|_| restoring) {
        // Until the link is recreated, the target gets its displaced routes and sysctls back.
        failed.extend(displaced_config::restore_routes_and_sysctls(
            ctx, place, record,
        )?);
    }
    failed =
        physical_nic::filter_failures_to_retry(ctx, &mut ctx.open_host_netlink()?, record, failed)?;
    // An unreachable Open vSwitch does not block this: `gc` finds the port by its mark.
    failed.retain(|(step, why)| {
        !(matches!(step, Step::Ovs(_)) && why.kind() == ErrorKind::Unreachable)
    });
    first_failed_step_error(failed)?;
    ctx.registry()?.update_attachment(record, before)?;
    publish::withdraw_ports_and_access_lists(ctx, &[record])?;
    let mut gone = record.adding.clone();
    gone.extend(record.leasing.addresses());
    gone.retain(|ip| !before.has_address(before.network.as_ref(), ip.ip()));
    ctx.registry()?.free_addresses(record, &gone)
}

/// Frees the addresses of vanished targets in these address spaces, or else those of services without backends.
/// Returns whether it freed any.
pub fn reclaim_abandoned_addresses(ctx: &Context, spaces: &[NetworkName]) -> Result<bool> {
    let registry = ctx.registry()?;
    let mut freed = false;
    for space in spaces {
        for (network, ip, held) in registry
            .used_address_results(Some(space))?
            .into_iter()
            .flatten()
        {
            ctx.interrupt.fail_if_interrupted()?;
            let taken = registry.build_address_conflict(held, &network, ip);
            match free_address_if_abandoned(ctx, &taken) {
                Ok(is_free) => freed |= is_free,
                // Stop: each further container would wait for the same timeout.
                Err(error) if error.kind() == ErrorKind::Unreachable => return Ok(freed),
                Err(_) => {}
            }
        }
        if !freed {
            freed = netpipe_tenants::services::allocate::reclaim_unused_service_addresses(
                ctx,
                space,
                &[],
            )?;
        }
    }
    Ok(freed)
}

/// Frees a taken address if its holder is gone, or a netpipe on this host crashed while holding it.
/// Returns whether it did. A target that is locked or in an unknown state is left alone.
pub fn try_free_abandoned_address(ctx: &Context, conflict: &AddressConflict) -> Result<bool> {
    match free_address_if_abandoned(ctx, conflict) {
        Err(error) if matches!(error.kind(), ErrorKind::Interrupted(_)) => Err(error),
        freed => Ok(freed.unwrap_or(false)),
    }
}

fn free_address_if_abandoned(ctx: &Context, conflict: &AddressConflict) -> Result<bool> {
    if let Some(entry) = conflict.as_host_address() {
        return ctx.registry()?.find_or_free_stale_address(&entry, true);
    }
    let owner = conflict.held.owner.as_ref();
    let Some(owner) = owner.filter(|owner| owner.host == ctx.host) else {
        return Ok(false);
    };
    let registry = ctx.registry()?;
    let is_at_work = ctx.holds_target_lock(&owner.target);
    let seen = registry.attachment(owner)?;
    let target_state = seen
        .as_ref()
        .map(|seen| target_state::query_both_ends_before_locking(ctx, seen))
        .transpose()?;
    let Some(_lock) = ctx.try_lock_target(&owner.target)? else {
        return Ok(false);
    };
    let record = registry.attachment(owner)?;
    if record != seen {
        return Ok(false);
    }
    let (Some(record), Some(target_state)) = (record, target_state) else {
        return registry.free_orphan_address(&conflict.network, conflict.ip, owner);
    };
    let _far = match &record.peer {
        Some(peer) => match ctx.try_lock_target(&peer.target)? {
            None => return Ok(false),
            lock => lock,
        },
        None => None,
    };
    if target_state::may_reclaim_addresses_and_ports(ctx, &record, &target_state)? {
        remove_orphaned_attachment(ctx, &record)?;
    } else if record.is_unfinished() && !is_at_work && !matches!(target_state, TargetState::Gone(_))
    {
        complete_or_roll_back(ctx, target_state.into_resolved().as_deref(), &record)?;
    } else {
        return Ok(false);
    }
    Ok(!registry.is_address_used(&conflict.network, conflict.ip)?)
}

/// Frees those of a request's ports that attachments of other targets hold which are gone or were never finished.
/// The caller holds no lock of a link.
pub fn reclaim_abandoned_published_ports(
    ctx: &Context,
    target: &Target,
    request: &AttachRequest,
) -> Result<()> {
    let ports = &request.publish;
    if ports.is_empty() {
        return Ok(());
    }
    for record in ctx.registry()?.attachments_publishing_ports()? {
        let is_same = record.network == request.network
            && record.published_ports_service() == request.services.first();
        let service = record.published_ports_service_id().filter(|_| is_same);
        let is_in_the_way = record.owner.target != *target
            && publish::find_attachment_with_clashing_port(ports, service.as_ref(), [&record])
                .is_some();
        let (Some(network), Some(ip)) = (
            &record.network,
            record.addresses.first().filter(|_| is_in_the_way),
        ) else {
            continue;
        };
        // The ports go with the attachment, as its addresses do.
        let held = AddressRecord::new_owned_by(&record.owner);
        try_free_abandoned_address(
            ctx,
            &ctx.registry()?
                .build_address_conflict(held, network, ip.ip()),
        )?;
    }
    Ok(())
}

/// Removes what is left of an attachment whose target is gone.
pub fn remove_orphaned_attachment(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    physical_nic::wait_for_nic_return_or_fail(ctx, record)?;
    remove::remove_attachment(ctx, TargetPresence::Gone, record)
}
