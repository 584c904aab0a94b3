//! The life cycle of port, direct route and tunnel records. A record is written as pending, and
//! marked active once the object exists. For a removal it is marked as leaving, and deleted
//! afterwards. After any interruption, the record shows how to continue.

use crate::address::host_link::{self, HostLinkIpAssignmentStage};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::Context;
use netpipe_context::messages::steps_to_shell_commands;
use netpipe_context::undo::add_failed_undo_hints;
use netpipe_exec::{Executor, FailedSteps, fault_injection};
use netpipe_plan::Step;
use netpipe_registry::keyed_record::KeyedRecord;
use netpipe_registry::lifecycle::{LifecyclePhase, RecordLifecycle, RecordState};
use netpipe_spec::IfName;
use netpipe_sys::lock::FileLock;
use netpipe_sys::netlink::NetlinkSocket;

/// A record with this life cycle. Callers hold the lock for every method except [`RecordedPortRouteOrTunnel::lock`].
pub trait RecordedPortRouteOrTunnel: KeyedRecord + Clone {
    /// The message for an interrupted removal that was finished now.
    const REMOVED_MESSAGE: &'static str;

    /// Whether a repair after a reboot recreates the object from this same record. A pending record
    /// is then kept too, since a power failure may lose the write that activates it. Otherwise a
    /// repair drafts a new record, and activation is synced before success is reported.
    const REUSES_RECORD_AFTER_REBOOT: bool = false;

    fn lifecycle(&self) -> RecordLifecycle;
    fn with_lifecycle(&self, lifecycle: RecordLifecycle) -> Self;

    fn display_name(&self) -> String;

    fn lock(&self, ctx: &Context) -> Result<Vec<FileLock>>;

    /// Further locks for the removal.
    fn lock_for_removal(&self, _ctx: &Context) -> Result<Option<FileLock>> {
        Ok(None)
    }

    /// The steps that create the parts missing from the kernel.
    fn plan_creation(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>>;

    /// The steps that remove the parts present in the kernel.
    fn plan_deletion(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>>;

    /// Runs after the steps of [`install_port_route_or_tunnel`], which its failure undoes.
    fn finish_install(
        &self,
        _ctx: &Context,
        _executor: &mut Executor<'_>,
        _is_new: bool,
    ) -> Result<()> {
        Ok(())
    }

    /// Reverts the kernel's side effects of steps that were rolled back.
    fn clean_up_after_rollback(&self, _ctx: &Context, _netlink: &mut NetlinkSocket) -> FailedSteps {
        FailedSteps::new()
    }

    /// Creates the missing parts of a recovered record.
    fn repair(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<()>;

    /// The required links that no longer exist.
    fn missing_links(&self, _netlink: &mut NetlinkSocket) -> Result<Vec<IfName>> {
        Ok(Vec::new())
    }

    /// The reason, if any, for `gc` to remove it although it is active.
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

/// The result of recovering a record.
#[derive(Debug)]
pub enum CrashRecoveryOutcome<T> {
    Unchanged(T),
    /// The kernel had the whole object, so the record is now active.
    Completed(T),
    /// It was pending in an earlier boot, and is kept for a repair.
    Kept(T),
    /// It is from an earlier boot, and stays until a repair recreates it.
    Outdated,
    Forgotten,
    RolledBack,
    Removed(&'static str),
}

impl<T> CrashRecoveryOutcome<T> {
    pub fn into_remaining_record(self) -> Option<T> {
        match self {
            Self::Unchanged(record) | Self::Completed(record) | Self::Kept(record) => Some(record),
            _ => None,
        }
    }

    /// The message for `gc`, if anything was done.
    fn gc_message(&self) -> Option<&'static str> {
        Some(match self {
            Self::Unchanged(_) | Self::Outdated => return None,
            Self::Completed(_) => "completed",
            Self::Kept(_) => "kept from before the reboot; to restore it: netpipe check --repair",
            Self::Forgotten => "record removed, it is from before the reboot",
            Self::RolledBack => "rolled back",
            Self::Removed(words) => words,
        })
    }
}

/// The life cycle of a new, pending record.
pub fn new_pending_lifecycle(ctx: &Context) -> Result<RecordLifecycle> {
    Ok(RecordLifecycle {
        state: RecordState::Pending,
        leaving: false,
        restoring: false,
        boot_id: ctx.boot_id()?.to_owned(),
        host_cookie: ctx.host_cookie,
    })
}

/// Whether the record is active and from this boot.
pub fn is_record_active_in_this_boot(
    ctx: &Context,
    record: &impl RecordedPortRouteOrTunnel,
) -> Result<bool> {
    Ok(record.lifecycle().is_active() && is_from_this_boot(ctx, record)?)
}

fn is_from_this_boot(ctx: &Context, record: &impl RecordedPortRouteOrTunnel) -> Result<bool> {
    Ok(record.lifecycle().boot_id == ctx.boot_id()?)
}

/// Refuses a record from another network namespace, whose links would look missing from here.
pub fn reject_record_of_other_netns(
    ctx: &Context,
    record: &impl RecordedPortRouteOrTunnel,
) -> Result<()> {
    let lifecycle = record.lifecycle();
    require_same_host_netns(ctx, &lifecycle.boot_id, lifecycle.host_cookie)
}

pub(crate) fn require_same_host_netns(
    ctx: &Context,
    boot_id: &str,
    host_cookie: u64,
) -> Result<()> {
    if ctx.is_other_host_netns(boot_id, host_cookie)? {
        Err(
            Error::failed("it was created in another network namespace of this boot")
                .with_hint("run netpipe there, or pass another --state-dir here"),
        )
    } else {
        Ok(())
    }
}

fn mark_record_active<T: RecordedPortRouteOrTunnel>(ctx: &Context, record: &T) -> Result<T> {
    let active = record.with_lifecycle(record.lifecycle().to_active());
    if T::REUSES_RECORD_AFTER_REBOOT {
        ctx.registry()?
            .update_record_without_sync(record, &active)?
    } else {
        ctx.registry()?.update_record(record, &active)?
    }
    Ok(active)
}

/// Restores the record that preceded `record`, or deletes it if there was none.
fn restore_previous_record<T: RecordedPortRouteOrTunnel>(
    ctx: &Context,
    record: &T,
    earlier: Option<&T>,
) -> Result<()> {
    match earlier {
        Some(_) => ctx.registry()?.roll_back_record(record, earlier),
        None => record.delete_record(ctx),
    }
}

fn build_pre_reboot_record<T: RecordedPortRouteOrTunnel>(record: &T) -> Option<T> {
    let earlier = record.lifecycle().state_before_restore();
    earlier.map(|lifecycle| record.with_lifecycle(lifecycle))
}

/// Writes the record, replacing one from an earlier boot, then runs the steps and activates it.
/// Rolls everything back on failure.
pub fn install_port_route_or_tunnel<T: RecordedPortRouteOrTunnel>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    earlier: Option<&T>,
    record: &T,
    steps: &[Step],
) -> Result<T> {
    install_with_firewall_guards(ctx, netlink, earlier, record, steps, |_| Ok(()))
}

/// Writes the firewall rules that follow from the records. It runs before a new link can carry a packet, under the
/// locks of that link.
pub type WriteFirewallGuardsFn = fn(&Context) -> Result<()>;

/// [`install_port_route_or_tunnel`] for an object that firewall rules must guard.
pub(crate) fn install_with_firewall_guards<T: RecordedPortRouteOrTunnel>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    earlier: Option<&T>,
    record: &T,
    steps: &[Step],
    write_guards: WriteFirewallGuardsFn,
) -> Result<T> {
    ctx.interrupt.fail_if_interrupted()?;
    // What is made again after a boot has had its addresses before.
    let new = earlier.map_or_else(|| record.host_addresses(), |_| Vec::new());
    host_link::free_stale_claims_and_check_link_ips(ctx, &new, HostLinkIpAssignmentStage::Planned)?;
    ctx.registry()?.upsert_record(earlier, record)?;
    let mut executor = Executor::new(netlink, None, &ctx.interrupt);
    let outcome = fault_injection::inject_if_due("the reservation")
        .and_then(|()| {
            host_link::free_stale_claims_and_check_link_ips(
                ctx,
                &new,
                HostLinkIpAssignmentStage::Recorded,
            )
        })
        .and_then(|()| write_guards(ctx))
        .and_then(|()| executor.run_steps(steps))
        .and_then(|()| record.finish_install(ctx, &mut executor, earlier.is_none()))
        .and_then(|()| mark_record_active(ctx, record))
        .and_then(|active| fault_injection::inject_if_due("the commit").map(|()| active));
    let error = match outcome {
        Ok(active) => {
            executor.commit();
            return Ok(active);
        }
        Err(error) => error,
    };
    let mut leftover = executor.roll_back();
    drop(executor);
    leftover.extend(record.clean_up_after_rollback(ctx, netlink));
    let forgotten = if leftover.is_empty() {
        restore_previous_record(ctx, record, earlier)
    } else {
        // Keep the record, by which `gc` finds the leftovers.
        ctx.registry()?.roll_back_record(record, Some(record))
    };
    Err(add_failed_undo_hints(error, leftover, forgotten))
}

/// Recovers a record after a crash: activates a complete object, rolls back a partial one, and
/// finishes a removal.
///
/// # Errors
/// The store or the kernel refused. The record stays for a later attempt.
pub fn finish_or_undo_interrupted_record<T: RecordedPortRouteOrTunnel>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &T,
) -> Result<CrashRecoveryOutcome<T>> {
    reject_record_of_other_netns(ctx, record)?;
    let phase = record.lifecycle().phase();
    if phase == LifecyclePhase::Leaving {
        return remove_port_route_or_tunnel(ctx, netlink, record)
            .map(|()| CrashRecoveryOutcome::Removed(T::REMOVED_MESSAGE));
    }
    Ok(match (phase, is_from_this_boot(ctx, record)?) {
        (LifecyclePhase::Active, now) if now || T::REUSES_RECORD_AFTER_REBOOT => {
            CrashRecoveryOutcome::Unchanged(record.clone())
        }
        (LifecyclePhase::Active, _) => CrashRecoveryOutcome::Outdated,
        (_, false) if T::REUSES_RECORD_AFTER_REBOOT => {
            CrashRecoveryOutcome::Kept(mark_record_active(ctx, record)?)
        }
        (_, false) => {
            restore_previous_record(ctx, record, build_pre_reboot_record(record).as_ref())?;
            CrashRecoveryOutcome::Forgotten
        }
        (_, true) if is_complete_in_kernel(ctx, netlink, record)? => {
            CrashRecoveryOutcome::Completed(mark_record_active(ctx, record)?)
        }
        (_, true) => {
            let _more = record.lock_for_removal(ctx)?;
            delete_from_kernel_and_store(ctx, netlink, record)?;
            CrashRecoveryOutcome::RolledBack
        }
    })
}

fn is_complete_in_kernel(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &impl RecordedPortRouteOrTunnel,
) -> Result<bool> {
    match record.plan_creation(ctx, netlink) {
        // Something blocks it, such as another link of that name, so it cannot exist.
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::Conflict | ErrorKind::NotFound | ErrorKind::Usage
            ) =>
        {
            Ok(false)
        }
        steps => Ok(steps?.is_empty()),
    }
}

/// Marks the record as leaving and removes the object. From then on signals are ignored.
///
/// # Errors
/// A step failed. The record stays, and a repeated call continues.
pub fn remove_port_route_or_tunnel<T: RecordedPortRouteOrTunnel>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &T,
) -> Result<()> {
    reject_record_of_other_netns(ctx, record)?;
    let _more = record.lock_for_removal(ctx)?;
    let leaving = record.with_lifecycle(record.lifecycle().to_leaving());
    if record.lifecycle().phase() != LifecyclePhase::Leaving {
        ctx.registry()?.update_record(record, &leaving)?;
    }
    fault_injection::inject_if_due("the mark of the removal")?;
    delete_from_kernel_and_store(ctx, netlink, &leaving)
}

fn delete_from_kernel_and_store<T: RecordedPortRouteOrTunnel>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &T,
) -> Result<()> {
    // The reboot removed the object, so whatever exists now belongs to someone else.
    let steps = if T::REUSES_RECORD_AFTER_REBOOT || is_from_this_boot(ctx, record)? {
        record.plan_deletion(ctx, netlink)?
    } else {
        Vec::new()
    };
    let mut failed = Executor::new(netlink, None, &ctx.interrupt)
        .run_steps_best_effort(&steps)
        .into_iter();
    if let Some((_, first)) = failed.next() {
        let first = first.with_hint("repeat the command to finish, or run `netpipe gc`");
        return Err(failed.fold(first, |error, (step, why)| {
            error.with_hint(format!("`{}` failed too: {why}", step.to_shell_command("")))
        }));
    }
    restore_previous_record(ctx, record, build_pre_reboot_record(record).as_ref())?;
    fault_injection::inject_if_due("the commit")
}

/// Recovers or removes one record, and describes what was done.
pub fn recover_or_delete_abandoned_resource<T: RecordedPortRouteOrTunnel>(
    ctx: &Context,
    seen: &T,
) -> Result<Option<&'static str>> {
    let _lock = seen.lock(ctx)?;
    // Read it again: it may have changed while we waited for the lock.
    let Some(record) = ctx.registry()?.get_record::<T>(&seen.key())? else {
        return Ok(None);
    };
    let mut netlink = ctx.open_host_netlink()?;
    let recovered = if record.lifecycle().is_active() {
        CrashRecoveryOutcome::Unchanged(record)
    } else {
        finish_or_undo_interrupted_record(ctx, &mut netlink, &record)?
    };
    let done = recovered.gc_message();
    let Some(record) = recovered.into_remaining_record() else {
        return Ok(done);
    };
    let abandoned = record.gc_reason(ctx, &mut netlink)?;
    if abandoned.is_some() {
        remove_port_route_or_tunnel(ctx, &mut netlink, &record)?;
    }
    Ok(abandoned.or(done))
}

/// Describes how the kernel differs from the record.
pub fn describe_kernel_drift_from_record(
    ctx: &Context,
    record: &impl RecordedPortRouteOrTunnel,
) -> Result<Vec<String>> {
    let lifecycle = record.lifecycle();
    let known = match lifecycle.phase() {
        _ if ctx.is_other_host_netns(&lifecycle.boot_id, lifecycle.host_cookie)? => {
            Some("it was created in another network namespace")
        }
        _ if !is_from_this_boot(ctx, record)? => Some("it is from before the reboot"),
        LifecyclePhase::Active => None,
        _ => Some("a command that worked on it did not finish"),
    };
    if let Some(known) = known {
        return Ok(vec![known.into()]);
    }
    let mut netlink = ctx.open_host_netlink()?;
    let gone = record.missing_links(&mut netlink)?;
    if !gone.is_empty() {
        let gone = gone.iter().map(|name| format!("`{name}` no longer exists"));
        return Ok(gone.collect());
    }
    match record.plan_creation(ctx, &mut netlink) {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::Interrupted(_) | ErrorKind::Unreachable
            ) =>
        {
            Err(error)
        }
        Err(error) => Ok(vec![error.to_string()]),
        Ok(steps) => {
            let not_so = steps_to_shell_commands(&steps, "").into_iter();
            Ok(not_so
                .map(|command| format!("not applied: {command}"))
                .collect())
        }
    }
}

/// Recovers a record and creates its missing parts.
pub fn repair_port_route_or_tunnel<T: RecordedPortRouteOrTunnel>(
    ctx: &Context,
    seen: &T,
) -> Result<()> {
    let _lock = seen.lock(ctx)?;
    let mut netlink = ctx.open_host_netlink()?;
    let now = || ctx.registry()?.get_record::<T>(&seen.key());
    let Some(record) = now()? else {
        return Err(Error::failed("it was removed meanwhile"));
    };
    let is_leaving = record.lifecycle().phase() == LifecyclePhase::Leaving;
    // A record from an earlier boot is only the template for a new one.
    let recovered =
        if is_leaving || T::REUSES_RECORD_AFTER_REBOOT || is_from_this_boot(ctx, &record)? {
            finish_or_undo_interrupted_record(ctx, &mut netlink, &record)?
        } else {
            CrashRecoveryOutcome::Outdated
        };
    match (now()?, recovered) {
        (Some(record), _) => record.repair(ctx, &mut netlink),
        (None, CrashRecoveryOutcome::RolledBack) => Err(Error::failed(
            "the command that made it did not finish, so it was rolled back",
        )),
        (None, _) => Ok(()),
    }
}
