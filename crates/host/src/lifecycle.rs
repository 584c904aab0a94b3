//! The life cycle of port, direct route and tunnel records. A record is written as pending, and
//! marked active once the object exists. For a removal it is marked as leaving, and deleted
//! afterwards. After any interruption, the record shows how to continue.

use crate::address::of_link::{self, Stage};
use netpipe_base::{Error, Kind, Result};
use netpipe_context::Context;
use netpipe_context::messages::commands;
use netpipe_context::undo::with_leftover;
use netpipe_exec::{Executor, Leftover, fault};
use netpipe_plan::Step;
use netpipe_registry::lifecycle::{Lifecycle, Phase, State};
use netpipe_registry::single::Single;
use netpipe_spec::IfName;
use netpipe_sys::lock::Lock;
use netpipe_sys::netlink::NetlinkSocket;

/// A record with this life cycle. Callers hold the lock for every method except [`Resource::lock`].
pub trait Resource: Single + Clone {
    /// The message for an interrupted removal that was finished now.
    const REMOVED: &'static str;

    /// Whether a repair after a reboot recreates the object from this same record. A pending record
    /// is then kept too, since a power failure may lose the write that activates it. Otherwise a
    /// repair drafts a new record, and activation is synced before success is reported.
    const OUTLASTS_BOOT: bool = false;

    fn lifecycle(&self) -> Lifecycle;
    fn with_lifecycle(&self, lifecycle: Lifecycle) -> Self;

    fn name(&self) -> String;

    fn lock(&self, ctx: &Context) -> Result<Vec<Lock>>;

    /// Further locks for the removal.
    fn lock_more(&self, _ctx: &Context) -> Result<Option<Lock>> {
        Ok(None)
    }

    /// The steps that create the parts missing from the kernel.
    fn make(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>>;

    /// The steps that remove the parts present in the kernel.
    fn unmake(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<Vec<Step>>;

    /// Runs after the steps of [`install`], which its failure undoes.
    fn finish(&self, _ctx: &Context, _executor: &mut Executor<'_>, _is_new: bool) -> Result<()> {
        Ok(())
    }

    /// Reverts the kernel's side effects of steps that were rolled back.
    fn clean_up(&self, _ctx: &Context, _netlink: &mut NetlinkSocket) -> Leftover {
        Leftover::new()
    }

    /// Creates the missing parts of a recovered record.
    fn repair(&self, ctx: &Context, netlink: &mut NetlinkSocket) -> Result<()>;

    /// The required links that no longer exist.
    fn missing_links(&self, _netlink: &mut NetlinkSocket) -> Result<Vec<IfName>> {
        Ok(Vec::new())
    }

    /// The reason, if any, for `gc` to remove it although it is active.
    fn abandoned(
        &self,
        _ctx: &Context,
        _netlink: &mut NetlinkSocket,
    ) -> Result<Option<&'static str>> {
        Ok(None)
    }

    fn forget(&self, ctx: &Context) -> Result<()> {
        ctx.registry()?.forget(self)
    }
}

/// The result of recovering a record.
#[derive(Debug)]
pub enum Recovered<T> {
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

impl<T> Recovered<T> {
    pub fn remaining(self) -> Option<T> {
        match self {
            Self::Unchanged(record) | Self::Completed(record) | Self::Kept(record) => Some(record),
            _ => None,
        }
    }

    /// The message for `gc`, if anything was done.
    fn words(&self) -> Option<&'static str> {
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
pub fn begun(ctx: &Context) -> Result<Lifecycle> {
    Ok(Lifecycle {
        state: State::Pending,
        leaving: false,
        restoring: false,
        boot_id: ctx.boot_id()?.to_owned(),
        host_cookie: ctx.host_cookie,
    })
}

/// Whether the record is active and from this boot.
pub fn is_active_now(ctx: &Context, record: &impl Resource) -> Result<bool> {
    Ok(record.lifecycle().is_active() && is_of_this_boot(ctx, record)?)
}

fn is_of_this_boot(ctx: &Context, record: &impl Resource) -> Result<bool> {
    Ok(record.lifecycle().boot_id == ctx.boot_id()?)
}

/// Refuses a record from another network namespace, whose links would look missing from here.
pub fn refuse_elsewhere(ctx: &Context, record: &impl Resource) -> Result<()> {
    let lifecycle = record.lifecycle();
    refuse_made_elsewhere(ctx, &lifecycle.boot_id, lifecycle.host_cookie)
}

pub(crate) fn refuse_made_elsewhere(ctx: &Context, boot_id: &str, host_cookie: u64) -> Result<()> {
    match ctx.is_elsewhere(boot_id, host_cookie)? {
        false => Ok(()),
        true => Err(
            Error::failed("it was created in another network namespace of this boot")
                .hint("run netpipe there, or pass another --state-dir here"),
        ),
    }
}

fn activate<T: Resource>(ctx: &Context, record: &T) -> Result<T> {
    let active = record.with_lifecycle(record.lifecycle().done());
    match T::OUTLASTS_BOOT {
        true => ctx.registry()?.swap_later(record, &active)?,
        false => ctx.registry()?.swap(record, &active)?,
    }
    Ok(active)
}

/// Restores the record that preceded `record`, or deletes it if there was none.
fn put_back<T: Resource>(ctx: &Context, record: &T, earlier: Option<&T>) -> Result<()> {
    match earlier {
        Some(_) => ctx.registry()?.restore(record, earlier),
        None => record.forget(ctx),
    }
}

fn of_earlier_boot<T: Resource>(record: &T) -> Option<T> {
    let earlier = record.lifecycle().of_earlier_boot();
    earlier.map(|lifecycle| record.with_lifecycle(lifecycle))
}

/// Writes the record, replacing one from an earlier boot, then runs the steps and activates it.
/// Rolls everything back on failure.
pub fn install<T: Resource>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    earlier: Option<&T>,
    record: &T,
    steps: &[Step],
) -> Result<T> {
    install_guarded(ctx, netlink, earlier, record, steps, |_| Ok(()))
}

/// Writes the firewall rules that follow from the records. It runs before a new link can carry a packet, under the
/// locks of that link.
pub type WriteGuards = fn(&Context) -> Result<()>;

/// [`install`] for an object that firewall rules must guard.
pub(crate) fn install_guarded<T: Resource>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    earlier: Option<&T>,
    record: &T,
    steps: &[Step],
    write_guards: WriteGuards,
) -> Result<T> {
    ctx.interrupt.check()?;
    // What is made again after a boot has had its addresses before.
    let new = earlier.map_or_else(|| record.host_addresses(), |_| Vec::new());
    of_link::admit_listed(ctx, &new, Stage::Planned)?;
    ctx.registry()?.replace(earlier, record)?;
    let mut executor = Executor::new(netlink, None, &ctx.interrupt);
    let outcome = fault::point("the reservation")
        .and_then(|()| of_link::admit_listed(ctx, &new, Stage::Recorded))
        .and_then(|()| write_guards(ctx))
        .and_then(|()| executor.run(steps))
        .and_then(|()| record.finish(ctx, &mut executor, earlier.is_none()))
        .and_then(|()| activate(ctx, record))
        .and_then(|active| fault::point("the commit").map(|()| active));
    let error = match outcome {
        Ok(active) => {
            executor.commit();
            return Ok(active);
        }
        Err(error) => error,
    };
    let mut leftover = executor.roll_back();
    drop(executor);
    leftover.extend(record.clean_up(ctx, netlink));
    let forgotten = match leftover.is_empty() {
        true => put_back(ctx, record, earlier),
        // Keep the record, by which `gc` finds the leftovers.
        false => ctx.registry()?.restore(record, Some(record)),
    };
    Err(with_leftover(error, leftover, forgotten))
}

/// Recovers a record after a crash: activates a complete object, rolls back a partial one, and
/// finishes a removal.
///
/// # Errors
/// The store or the kernel refused. The record stays for a later attempt.
pub fn recover<T: Resource>(
    ctx: &Context,
    netlink: &mut NetlinkSocket,
    record: &T,
) -> Result<Recovered<T>> {
    refuse_elsewhere(ctx, record)?;
    let phase = record.lifecycle().phase();
    if phase == Phase::Leaving {
        return remove(ctx, netlink, record).map(|()| Recovered::Removed(T::REMOVED));
    }
    Ok(match (phase, is_of_this_boot(ctx, record)?) {
        (Phase::Active, now) if now || T::OUTLASTS_BOOT => Recovered::Unchanged(record.clone()),
        (Phase::Active, _) => Recovered::Outdated,
        (_, false) if T::OUTLASTS_BOOT => Recovered::Kept(activate(ctx, record)?),
        (_, false) => {
            put_back(ctx, record, of_earlier_boot(record).as_ref())?;
            Recovered::Forgotten
        }
        (_, true) if is_complete(ctx, netlink, record)? => {
            Recovered::Completed(activate(ctx, record)?)
        }
        (_, true) => {
            let _more = record.lock_more(ctx)?;
            take_away(ctx, netlink, record)?;
            Recovered::RolledBack
        }
    })
}

fn is_complete(ctx: &Context, netlink: &mut NetlinkSocket, record: &impl Resource) -> Result<bool> {
    match record.make(ctx, netlink) {
        // Something blocks it, such as another link of that name, so it cannot exist.
        Err(error) if matches!(error.kind(), Kind::Conflict | Kind::NotFound | Kind::Usage) => {
            Ok(false)
        }
        steps => Ok(steps?.is_empty()),
    }
}

/// Marks the record as leaving and removes the object. From then on signals are ignored.
///
/// # Errors
/// A step failed. The record stays, and a repeated call continues.
pub fn remove<T: Resource>(ctx: &Context, netlink: &mut NetlinkSocket, record: &T) -> Result<()> {
    refuse_elsewhere(ctx, record)?;
    let _more = record.lock_more(ctx)?;
    let leaving = record.with_lifecycle(record.lifecycle().leaving());
    if record.lifecycle().phase() != Phase::Leaving {
        ctx.registry()?.swap(record, &leaving)?;
    }
    fault::point("the mark of the removal")?;
    take_away(ctx, netlink, &leaving)
}

fn take_away<T: Resource>(ctx: &Context, netlink: &mut NetlinkSocket, record: &T) -> Result<()> {
    // The reboot removed the object, so whatever exists now belongs to someone else.
    let steps = match T::OUTLASTS_BOOT || is_of_this_boot(ctx, record)? {
        true => record.unmake(ctx, netlink)?,
        false => Vec::new(),
    };
    let mut failed = Executor::new(netlink, None, &ctx.interrupt)
        .run_all(&steps)
        .into_iter();
    if let Some((_, first)) = failed.next() {
        let first = first.hint("repeat the command to finish, or run `netpipe gc`");
        return Err(failed.fold(first, |error, (step, why)| {
            error.hint(format!("`{}` failed too: {why}", step.command("")))
        }));
    }
    put_back(ctx, record, of_earlier_boot(record).as_ref())?;
    fault::point("the commit")
}

/// Recovers or removes one record, and describes what was done.
pub fn prune<T: Resource>(ctx: &Context, seen: &T) -> Result<Option<&'static str>> {
    let _lock = seen.lock(ctx)?;
    // Read it again: it may have changed while we waited for the lock.
    let Some(record) = ctx.registry()?.single::<T>(&seen.key())? else {
        return Ok(None);
    };
    let mut netlink = ctx.host_netlink()?;
    let recovered = match record.lifecycle().is_active() {
        true => Recovered::Unchanged(record),
        false => recover(ctx, &mut netlink, &record)?,
    };
    let done = recovered.words();
    let Some(record) = recovered.remaining() else {
        return Ok(done);
    };
    let abandoned = record.abandoned(ctx, &mut netlink)?;
    if abandoned.is_some() {
        remove(ctx, &mut netlink, &record)?;
    }
    Ok(abandoned.or(done))
}

/// Describes how the kernel differs from the record.
pub fn drift(ctx: &Context, record: &impl Resource) -> Result<Vec<String>> {
    let lifecycle = record.lifecycle();
    let known = match lifecycle.phase() {
        _ if ctx.is_elsewhere(&lifecycle.boot_id, lifecycle.host_cookie)? => {
            Some("it was created in another network namespace")
        }
        _ if !is_of_this_boot(ctx, record)? => Some("it is from before the reboot"),
        Phase::Active => None,
        _ => Some("a command that worked on it did not finish"),
    };
    if let Some(known) = known {
        return Ok(vec![known.into()]);
    }
    let mut netlink = ctx.host_netlink()?;
    let gone = record.missing_links(&mut netlink)?;
    if !gone.is_empty() {
        let gone = gone.iter().map(|name| format!("`{name}` no longer exists"));
        return Ok(gone.collect());
    }
    match record.make(ctx, &mut netlink) {
        Err(error) if matches!(error.kind(), Kind::Interrupted(_) | Kind::Unreachable) => {
            Err(error)
        }
        Err(error) => Ok(vec![error.to_string()]),
        Ok(steps) => {
            let not_so = commands(&steps, "").into_iter();
            Ok(not_so
                .map(|command| format!("not applied: {command}"))
                .collect())
        }
    }
}

/// Recovers a record and creates its missing parts.
pub fn repair<T: Resource>(ctx: &Context, seen: &T) -> Result<()> {
    let _lock = seen.lock(ctx)?;
    let mut netlink = ctx.host_netlink()?;
    let now = || ctx.registry()?.single::<T>(&seen.key());
    let Some(record) = now()? else {
        return Err(Error::failed("it was removed meanwhile"));
    };
    let is_leaving = record.lifecycle().phase() == Phase::Leaving;
    // A record from an earlier boot is only the template for a new one.
    let recovered = match is_leaving || T::OUTLASTS_BOOT || is_of_this_boot(ctx, &record)? {
        true => recover(ctx, &mut netlink, &record)?,
        false => Recovered::Outdated,
    };
    match (now()?, recovered) {
        (Some(record), _) => record.repair(ctx, &mut netlink),
        (None, Recovered::RolledBack) => Err(Error::failed(
            "the command that made it did not finish, so it was rolled back",
        )),
        (None, _) => Ok(()),
    }
}
