//! Creates and removes bridge ports, direct routes and tunnels in such a way that a crash at any
//! moment can be cleaned up later.
//!
//! The record is stored as *pending* before the kernel changes, and then marked *active*. A removal
//! marks it as *leaving* first, and deletes it last. `finish_or_undo_interrupted_record` lists the
//! cases of a recovery.
//!
//! Each record names the boot in which it was written. While a repair recreates an object after a
//! reboot, the pending record is also marked as *restoring*. Rolling back such a record must not
//! delete it, because the user still wants the object.

use crate::address::host_link::{self, HostLinkIpAssignmentStage};
use netpipe_base::{Error, ErrorKind, NsenterPrefix, Result};
use netpipe_context::Context;
use netpipe_context::messages::steps_to_shell_commands;
use netpipe_context::undo::add_failed_undo_hints;
use netpipe_exec::{Executor, FailedSteps, fault_injection, vlan_notrack};
use netpipe_plan::Step;
use netpipe_registry::keyed_record::KeyedRecord;
use netpipe_registry::lifecycle::{LifecyclePhase, RecordLifecycle, RecordState};
use netpipe_spec::IfName;
use netpipe_sys::lock::FileLock;
use netpipe_sys::netlink::NetlinkSocket;

/// The record of a port, direct route or tunnel. Callers take the object's lock, with
/// [`HostLifecycleRecord::lock`], before they change the object.
pub trait HostLifecycleRecord: KeyedRecord + Clone {
    /// The message that `gc` prints after finishing an interrupted removal.
    const REMOVED_MESSAGE: &'static str;

    /// Whether a record stays valid across a reboot. True for a tunnel, and false for a port or
    /// route.
    ///
    /// If true, a repair recreates the object from the existing record. Even a pending record is
    /// then kept, since a power failure may lose the write that marks it active. If false, the
    /// repair builds a new record, and the write that marks a record active is synced to disk
    /// before success is reported.
    const REUSES_RECORD_AFTER_REBOOT: bool = false;

    fn lifecycle(&self) -> RecordLifecycle;
    fn with_lifecycle(&self, lifecycle: RecordLifecycle) -> Self;

    /// Returns the object's name for messages, such as "direct route 10.2.0.0/24".
    fn display_name(&self) -> String;

    fn lock(&self, ctx: &Context) -> Result<Vec<FileLock>>;

    fn lock_for_removal(&self, _ctx: &Context) -> Result<Option<FileLock>> {
        Ok(None)
    }

    /// Plans creating the parts of the object that are missing from the kernel.
    fn plan_creation(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>>;

    /// Plans removing the parts of the object that exist in the kernel.
    fn plan_deletion(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>>;

    /// Repeats the checks that another host may have raced, once the record is stored. The `later`
    /// records are stored too, but get their own check after this one.
    fn check_reserved(&self, _ctx: &Context, _later: &[&Self]) -> Result<()> {
        Ok(())
    }

    /// Prepares the installation, once the record is stored and before any step runs.
    fn prepare_install(&self, _ctx: &Context) -> Result<()> {
        Ok(())
    }

    /// Completes the installation after the steps of [`install_port_route_or_tunnel`] have run. If
    /// this method fails, the steps are rolled back. `is_new` is false if a previous record is
    /// being replaced.
    fn finish_install(
        &self,
        _ctx: &Context,
        _executor: &mut Executor<'_>,
        _is_new: bool,
    ) -> Result<()> {
        Ok(())
    }

    /// Reverts side effects that rolled-back steps left in the kernel.
    fn clean_up_after_rollback(&self, _ctx: &Context, _netlink: &mut NetlinkSocket) -> FailedSteps {
        FailedSteps::new()
    }

    /// Creates the missing parts of the object, after crash recovery of its record.
    fn repair(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<()>;

    fn missing_links(&self, _netlink: &mut NetlinkSocket) -> Result<Vec<IfName>> {
        Ok(Vec::new())
    }

    /// Returns the reason why `netpipe gc` should remove the object although its record is active.
    /// `None` means that the object stays.
    fn gc_reason(
        &self,
        _ctx: &Context,
        _netlink: &mut NetlinkSocket,
    ) -> Result<Option<&'static str>> {
        Ok(None)
    }

    fn delete_record(&self, ctx: &Context) -> Result<()> {
        ctx.registry()?.delete_record(self)
    }
}

#[derive(Debug)]
pub enum CrashRecoveryOutcome<T> {
    /// The record is active and needed no recovery.
    Unchanged(T),
    /// The kernel had the whole object, so the record is now active.
    Completed(T),
    /// The record was pending in an earlier boot. It is now active, so that a repair recreates the
    /// object.
    Kept(T),
    /// The record is from an earlier boot, and stays until a repair recreates the object.
    Outdated,
    /// The record was pending in an earlier boot, and has been deleted or reverted to its previous
    /// version.
    Discarded,
    /// The kernel did not have the whole object, so the creation was rolled back.
    RolledBack,
    /// An interrupted removal was finished. Holds the message for `gc`.
    Removed(&'static str),
}

impl<T> CrashRecoveryOutcome<T> {
    /// Returns the record if it is active and still describes the object.
    pub fn into_remaining_record(self) -> Option<T> {
        match self {
            Self::Unchanged(record) | Self::Completed(record) | Self::Kept(record) => Some(record),
            _ => None,
        }
    }

    /// Returns the message that `gc` prints for this outcome, or `None` if nothing was done.
    fn gc_message(&self) -> Option<&'static str> {
        Some(match self {
            Self::Unchanged(_) | Self::Outdated => return None,
            Self::Completed(_) => "completed",
            Self::Kept(_) => "kept from before the reboot; to restore it: netpipe check --repair",
            Self::Discarded => "record removed, it is from before the reboot",
            Self::RolledBack => "rolled back",
            Self::Removed(message) => message,
        })
    }
}

pub fn new_pending_lifecycle(ctx: &Context) -> Result<RecordLifecycle> {
    Ok(RecordLifecycle {
        state: RecordState::Pending,
        leaving: false,
        restoring: false,
        boot_id: ctx.boot_id()?.to_owned(),
        host_cookie: ctx.host_cookie,
    })
}

pub fn is_record_active_in_this_boot(
    ctx: &Context,
    record: &impl HostLifecycleRecord,
) -> Result<bool> {
    Ok(record.lifecycle().is_active() && is_from_this_boot(ctx, record)?)
}

/// Returns whether the record was written in the current boot, whatever its state.
/// `is_valid_in_this_boot` also accepts a tunnel's record from an earlier boot.
fn is_from_this_boot(ctx: &Context, record: &impl HostLifecycleRecord) -> Result<bool> {
    Ok(record.lifecycle().boot_id == ctx.boot_id()?)
}

/// Fails if the record was created in another network namespace, because its links would wrongly
/// look missing from this one.
pub fn reject_record_of_other_netns(
    ctx: &Context,
    record: &impl HostLifecycleRecord,
) -> Result<()> {
    let lifecycle = record.lifecycle();
    require_same_host_netns(ctx, &lifecycle.boot_id, lifecycle.host_cookie)
}

/// Fails if a record was written during this boot by a netpipe that ran in another network
/// namespace. `host_cookie` is the kernel's ID for that namespace (`SO_NETNS_COOKIE`).
pub(crate) fn require_same_host_netns(
    ctx: &Context,
    boot_id: &str,
    host_cookie: u64,
) -> Result<()> {
    if ctx.is_other_host_netns(boot_id, host_cookie)? {
        Err(Error::failed("it was created in another network namespace of this boot")
            .with_hint("run netpipe there, or pass another --state-dir here"))
    } else {
        Ok(())
    }
}

/// Writes the record, replacing `previous` from an earlier boot, then runs the steps and marks the
/// record active. Rolls everything back on failure.
pub fn install_port_route_or_tunnel<T: HostLifecycleRecord>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    previous: Option<&T>,
    record: &T,
    steps: &[Step],
) -> Result<T> {
    let write_no_guards: WriteFirewallGuardsFn = |_| Ok(());
    install_after_writing_firewall_rules(ctx, netlink, previous, record, steps, write_no_guards)
}

/// A callback that writes the firewall rules derived from the records. It is called before a new
/// link can carry a packet, while that link's locks are held.
pub type WriteFirewallGuardsFn = fn(&Context) -> Result<()>;

pub(crate) fn install_after_writing_firewall_rules<T: HostLifecycleRecord>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    previous: Option<&T>,
    record: &T,
    steps: &[Step],
    write_guards: WriteFirewallGuardsFn,
) -> Result<T> {
    ctx.interrupt.fail_if_interrupted()?;

    reclaim_and_check_ips_of_new_record(ctx, previous, record, HostLinkIpAssignmentStage::Planned)?;
    ctx.registry()?.upsert_record(previous, record)?;

    run_steps_and_activate_pending_record(ctx, netlink, previous, record, steps, || {
        recheck_ips_and_loops_of_pending_record(ctx, previous, record, &[])?;
        write_firewall_tables_before_install(ctx, record, write_guards)
    })
}

/// Writes the firewall tables that must exist before the first step. They cover all stored records.
pub(crate) fn write_firewall_tables_before_install(
    ctx: &Context,
    record: &impl HostLifecycleRecord,
    write_guards: WriteFirewallGuardsFn,
) -> Result<()> {
    write_guards(ctx)?;
    record.prepare_install(ctx)
}

fn reclaim_and_check_ips_of_new_record<T: HostLifecycleRecord>(
    ctx: &Context,
    previous: Option<&T>,
    record: &T,
    stage: HostLinkIpAssignmentStage,
) -> Result<()> {
    // An object that is recreated after a reboot already owns its addresses.
    if previous.is_some() {
        return Ok(());
    }
    host_link::free_stale_claims_and_check_link_ips(ctx, &record.host_addresses(), stage)
}

/// Fails if a container has taken an address before the pending record was stored. That record keeps
/// containers away, so this second check is final.
pub(crate) fn recheck_ips_and_loops_of_pending_record<T: HostLifecycleRecord>(
    ctx: &Context,
    previous: Option<&T>,
    record: &T,
    later: &[&T],
) -> Result<()> {
    fault_injection::inject_if_due("the reservation")?;
    reclaim_and_check_ips_of_new_record(
        ctx,
        previous,
        record,
        HostLinkIpAssignmentStage::Recorded,
    )?;
    record.check_reserved(ctx, later)
}

/// Runs `prepare` and the steps of an object whose pending record is stored, and marks that record
/// active. Rolls the steps and the record back on failure.
pub(crate) fn run_steps_and_activate_pending_record<T: HostLifecycleRecord>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    previous: Option<&T>,
    record: &T,
    steps: &[Step],
    prepare: impl FnOnce() -> Result<()>,
) -> Result<T> {
    let installation = Installation { ctx, previous, record };
    let target_netns = None;
    let mut executor = Executor::new(netlink, target_netns, &ctx.interrupt);
    match prepare().and_then(|()| installation.create_and_activate(&mut executor, steps)) {
        Ok(active_record) => {
            executor.commit();
            Ok(active_record)
        }
        Err(error) => {
            let failed_undo_steps = executor.roll_back();
            drop(executor);
            Err(installation.finish_rollback(netlink, error, failed_undo_steps))
        }
    }
}

/// The creation of an object whose pending record has been stored.
struct Installation<'a, T> {
    ctx: &'a Context,
    /// The record from an earlier boot that `record` has replaced.
    previous: Option<&'a T>,
    record: &'a T,
}

impl<T: HostLifecycleRecord> Installation<'_, T> {
    fn create_and_activate(&self, executor: &mut Executor<'_>, steps: &[Step]) -> Result<T> {
        let ctx = self.ctx;
        executor.run_steps(steps)?;
        let is_new = self.previous.is_none();
        self.record.finish_install(ctx, executor, is_new)?;

        let active = mark_record_active(ctx, self.record)?;
        fault_injection::inject_if_due("the commit")?;
        Ok(active)
    }

    /// Cleans up the kernel and the record after the steps have been rolled back. Returns `error`
    /// with hints about whatever could not be undone.
    fn finish_rollback(
        &self,
        netlink: &mut NetlinkSocket,
        error: Error,
        mut failed_undo_steps: FailedSteps,
    ) -> Error {
        let ctx = self.ctx;
        failed_undo_steps.extend(self.record.clean_up_after_rollback(ctx, netlink));

        let record_rollback_result = if failed_undo_steps.is_empty() {
            restore_previous_record(ctx, self.record, self.previous)
        } else {
            // Store the pending record again, so that `gc` can find what the rollback left behind.
            let record_to_keep = Some(self.record);
            match ctx.registry() {
                Ok(registry) => registry.roll_back_record(self.record, record_to_keep),
                Err(store_error) => return store_error,
            }
        };
        add_failed_undo_hints(error, failed_undo_steps, record_rollback_result)
    }
}

fn mark_record_active<T: HostLifecycleRecord>(ctx: &Context, record: &T) -> Result<T> {
    let active = record.with_lifecycle(record.lifecycle().to_active());
    // A tunnel's record survives a reboot even while it is pending, so losing this write in a power
    // failure does no harm, and waiting for the disk is unnecessary.
    if T::REUSES_RECORD_AFTER_REBOOT {
        ctx.registry()?.update_record_without_sync(record, &active)?;
    } else {
        ctx.registry()?.update_record(record, &active)?;
    }
    Ok(active)
}

/// Replaces `record` with `previous`, or deletes `record` if there was no previous version.
///
/// The caller supplies `previous`, whereas `delete_or_revert_record` works it out from the record.
fn restore_previous_record<T: HostLifecycleRecord>(
    ctx: &Context,
    record: &T,
    previous: Option<&T>,
) -> Result<()> {
    match previous {
        Some(_) => ctx.registry()?.roll_back_record(record, previous),
        None => record.delete_record(ctx),
    }
}

/// Deletes the record of an object that is gone. If a repair was restoring the object after a reboot,
/// puts back the record from before that repair instead, so that a later repair can try again.
fn delete_or_revert_record<T: HostLifecycleRecord>(ctx: &Context, record: &T) -> Result<()> {
    let lifecycle_before_repair = record.lifecycle().lifecycle_before_recreation_began();
    let record_before_repair =
        lifecycle_before_repair.map(|lifecycle| record.with_lifecycle(lifecycle));
    restore_previous_record(ctx, record, record_before_repair.as_ref())
}

/// Returns whether the record can describe an object that exists now. A port's or route's record
/// must be from this boot, whereas a tunnel's record may be from any boot.
fn is_valid_in_this_boot<T: HostLifecycleRecord>(ctx: &Context, record: &T) -> Result<bool> {
    Ok(T::REUSES_RECORD_AFTER_REBOOT || is_from_this_boot(ctx, record)?)
}

/// Recovers a record after a crash: activates a complete object, rolls back a partial one, and
/// finishes a removal.
///
/// The record's state and its boot decide, in this order:
/// - Leaving, as after a killed `tunnel del`: the removal is finished (`Removed`).
/// - Active: nothing is done (`Unchanged`). A port's or route's record from an earlier boot is
///   reported as `Outdated`.
/// - Pending in an earlier boot, as after a power failure during the creation: a tunnel's record
///   becomes active (`Kept`), and a port's or route's is deleted or reverted (`Discarded`).
/// - Pending in this boot, as after a killed `tunnel add`: the record becomes active if the kernel
///   has the whole object (`Completed`). Otherwise the object is removed (`RolledBack`).
///
/// # Errors
/// The store or the kernel failed. The record is kept for a later attempt.
pub fn finish_or_undo_interrupted_record<T: HostLifecycleRecord>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &T,
) -> Result<CrashRecoveryOutcome<T>> {
    reject_record_of_other_netns(ctx, record)?;

    let phase = record.lifecycle().phase();
    if phase == LifecyclePhase::Leaving {
        remove_port_route_or_tunnel(ctx, netlink, record)?;
        return Ok(CrashRecoveryOutcome::Removed(T::REMOVED_MESSAGE));
    }

    let is_this_boot = is_from_this_boot(ctx, record)?;
    if phase == LifecyclePhase::Active {
        if is_this_boot || T::REUSES_RECORD_AFTER_REBOOT {
            return Ok(CrashRecoveryOutcome::Unchanged(record.clone()));
        }
        return Ok(CrashRecoveryOutcome::Outdated);
    }

    // The creation was interrupted. After a reboot, the kernel has nothing left of the object.
    if !is_this_boot {
        if T::REUSES_RECORD_AFTER_REBOOT {
            return Ok(CrashRecoveryOutcome::Kept(mark_record_active(ctx, record)?));
        }
        delete_or_revert_record(ctx, record)?;
        return Ok(CrashRecoveryOutcome::Discarded);
    }

    // The creating command was interrupted during this boot. If it got as far as its last step,
    // only the table of VLAN ports and the record are behind. Otherwise, the parts that it created
    // are removed.
    if is_complete_in_kernel(ctx, netlink, record)? {
        vlan_notrack::sync_nft_table_or_warn(netlink);
        return Ok(CrashRecoveryOutcome::Completed(mark_record_active(ctx, record)?));
    }
    let _removal_lock = record.lock_for_removal(ctx)?;
    delete_from_kernel_and_store(ctx, netlink, record)?;
    Ok(CrashRecoveryOutcome::RolledBack)
}

pub(crate) fn is_complete_in_kernel(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &impl HostLifecycleRecord,
) -> Result<bool> {
    match record.plan_creation(ctx, netlink) {
        Ok(steps) => Ok(steps.is_empty()),
        Err(error) => match error.kind() {
            // Something blocks the creation, such as another link with the same name, so the object
            // is not complete.
            ErrorKind::Conflict | ErrorKind::NotFound | ErrorKind::Usage => Ok(false),
            _ => Err(error),
        },
    }
}

/// Marks the record as being removed, and then removes the port, route or tunnel. Signals are
/// ignored once the record is marked.
///
/// # Errors
/// A step failed. The record is kept, and calling this again continues the removal.
pub fn remove_port_route_or_tunnel<T: HostLifecycleRecord>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &T,
) -> Result<()> {
    reject_record_of_other_netns(ctx, record)?;
    let _removal_lock = record.lock_for_removal(ctx)?;

    let leaving_record = record.with_lifecycle(record.lifecycle().with_removal_flag_set());
    if record.lifecycle().phase() != LifecyclePhase::Leaving {
        ctx.registry()?.update_record(record, &leaving_record)?;
    }
    fault_injection::inject_if_due("the mark of the removal")?;

    delete_from_kernel_and_store(ctx, netlink, &leaving_record)
}

/// Plans deleting the object. The plan is empty for a port or route that a reboot has removed,
/// because whatever now has its name belongs to someone else. A tunnel is recognised by its owner
/// mark, so its deletion is always planned.
pub(crate) fn plan_deletion_unless_gone_with_reboot<T: HostLifecycleRecord>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &T,
) -> Result<Vec<Step>> {
    if is_valid_in_this_boot(ctx, record)? {
        record.plan_deletion(ctx, netlink)
    } else {
        Ok(Vec::new())
    }
}

/// Deletes the object and its record. A record that was being restored after a reboot is reverted
/// instead of deleted.
fn delete_from_kernel_and_store<T: HostLifecycleRecord>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &T,
) -> Result<()> {
    let steps = plan_deletion_unless_gone_with_reboot(ctx, netlink, record)?;

    // Run every step, even after one has failed. The first failure becomes the error and the others
    // its hints, and the record stays for another attempt.
    let target_netns = None;
    let mut failed_steps = Executor::new(netlink, target_netns, &ctx.interrupt)
        .run_steps_best_effort(&steps)
        .into_iter();
    if let Some((_, first_error)) = failed_steps.next() {
        let mut error = first_error.with_hint("repeat the command to finish, or run `netpipe gc`");
        for (step, step_error) in failed_steps {
            let command = step.to_shell_command(NsenterPrefix::NONE);
            error = error.with_hint(format!("`{command}` failed too: {step_error}"));
        }
        return Err(error);
    }

    delete_or_revert_record(ctx, record)?;
    fault_injection::inject_if_due("the commit")
}

/// Does the work of `netpipe gc` for one record: recovers it after a crash, and removes its object
/// if abandoned.
///
/// Returns the message to print, or `None` if there was nothing to do.
pub fn recover_or_delete_abandoned_resource<T: HostLifecycleRecord>(
    ctx: &Context,
    listed_record: &T,
) -> Result<Option<&'static str>> {
    let _lock = listed_record.lock(ctx)?;
    // Read the record again: it may have changed while waiting for the lock.
    let Some(record) = ctx.registry()?.get_record::<T>(&listed_record.key())? else {
        return Ok(None);
    };

    let mut netlink = ctx.open_host_netlink()?;
    // An active record needs no recovery, and counts as unchanged even if it is from an earlier
    // boot.
    let recovered = if record.lifecycle().is_active() {
        CrashRecoveryOutcome::Unchanged(record)
    } else {
        finish_or_undo_interrupted_record(ctx, &mut netlink, &record)?
    };
    let recovery_message = recovered.gc_message();
    let Some(record) = recovered.into_remaining_record() else {
        return Ok(recovery_message);
    };

    let removal_reason = record.gc_reason(ctx, &mut netlink)?;
    if removal_reason.is_some() {
        remove_port_route_or_tunnel(ctx, &mut netlink, &record)?;
    }
    Ok(removal_reason.or(recovery_message))
}

/// Describes how the kernel differs from the record, for `netpipe check`. The list is empty if the
/// object is as recorded.
pub fn describe_kernel_drift_from_record(
    ctx: &Context,
    record: &impl HostLifecycleRecord,
) -> Result<Vec<String>> {
    let lifecycle = record.lifecycle();
    // Each of these checks makes the later ones meaningless, so just the first that applies is
    // reported.
    if ctx.is_other_host_netns(&lifecycle.boot_id, lifecycle.host_cookie)? {
        return Ok(vec!["it was created in another network namespace".into()]);
    }
    if !is_from_this_boot(ctx, record)? {
        return Ok(vec!["it is from before the reboot".into()]);
    }
    if lifecycle.phase() != LifecyclePhase::Active {
        return Ok(vec!["a command that worked on it did not finish".into()]);
    }

    let mut netlink = ctx.open_host_netlink()?;
    let missing_links = record.missing_links(&mut netlink)?;
    if !missing_links.is_empty() {
        return Ok(missing_links.iter().map(|name| format!("`{name}` no longer exists")).collect());
    }

    // Whatever would have to be done to create the object is what the kernel lacks. If planning
    // fails, as when another link has taken the name, the error itself describes the difference.
    match record.plan_creation(ctx, &mut netlink) {
        Err(error) => match error.kind() {
            ErrorKind::Interrupted(_) | ErrorKind::Unreachable => Err(error),
            _ => Ok(vec![error.to_string()]),
        },
        Ok(steps) => Ok(steps_to_shell_commands(&steps, NsenterPrefix::NONE)
            .into_iter()
            .map(|command| format!("not applied: {command}"))
            .collect()),
    }
}

pub fn repair_port_route_or_tunnel<T: HostLifecycleRecord>(
    ctx: &Context,
    listed_record: &T,
) -> Result<()> {
    let _lock = listed_record.lock(ctx)?;
    let mut netlink = ctx.open_host_netlink()?;
    let read_record = || ctx.registry()?.get_record::<T>(&listed_record.key());
    let Some(record) = read_record()? else {
        return Err(Error::failed("it was removed in the meantime"));
    };

    // A port or route from before the reboot needs no recovery, because the repair only uses its
    // record to build a new one. An interrupted removal is finished in any case.
    let is_leaving = record.lifecycle().phase() == LifecyclePhase::Leaving;
    let mut was_rolled_back = false;
    if is_leaving || is_valid_in_this_boot(ctx, &record)? {
        let outcome = finish_or_undo_interrupted_record(ctx, &mut netlink, &record)?;
        was_rolled_back = matches!(outcome, CrashRecoveryOutcome::RolledBack);
    }

    // Read the record again, because the recovery may have changed or deleted it.
    if let Some(recovered_record) = read_record()? {
        return recovered_record.repair(ctx, &mut netlink);
    }
    // Recovery has deleted the record. After a rollback, the user must learn that the object is
    // gone; after a finished removal, that is what the user asked for.
    if was_rolled_back {
        return Err(Error::failed(
            "the command that created it did not finish, so it was rolled back",
        ));
    }
    Ok(())
}
