//! Detaching: removes links, rules, addresses and records, and restores displaced routes.

pub mod preview;
pub mod select;

pub use netpipe_context::undo::collected;

use crate::change::remove;
use crate::link::displaced::shared_settings;
use netpipe_base::{Error, Kind, Result};
use netpipe_context::Context;
use netpipe_context::hints::spelling;
use netpipe_context::locks::TargetLock;
use netpipe_context::messages::while_doing;
use netpipe_context::targets::target_state::{self, Presence, TargetState};
use netpipe_context::undo::done;
use netpipe_exec::Executor;
use netpipe_plan::{Step, lease, teardown};
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_resolve::{Inside, Place};
use netpipe_spec::{IfName, Target, listed};
use netpipe_sys::link;
use netpipe_tenants::compose;

#[derive(Debug, Default)]
pub struct Outcome {
    pub removed: Vec<AttachmentRecord>,
    /// If the named interface is not attached, those that are.
    pub others: Vec<IfName>,
}

/// Which of a target's interfaces to detach.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Which {
    Named(IfName),
    /// The only one; an error if there are several.
    Only,
    All,
}

/// Detaches one or all interfaces of a target. A missing interface is success. It works from the
/// records, so the target may be gone.
///
/// # Errors
/// A usage error if `Only` finds several; otherwise one error that lists every failure.
pub fn detach(ctx: &Context, target: &Target, which: &Which) -> Result<Outcome> {
    let outcome = while_doing(&format!("cannot detach `{target}`"), || {
        let (own, veths) = far_ends(ctx, target, which)?;
        let mut outcome = Outcome::default();
        if own {
            outcome.removed = inner(ctx, target, which)?;
        }
        // A veth pair is detached by its near end, under the locks of both targets.
        for owner in veths {
            let near = inner(ctx, &owner.target, &Which::Named(owner.ifname))?;
            outcome.removed.extend(near);
        }
        crate::disconnected::forget(ctx, target)?;
        if outcome.removed.is_empty() {
            refuse_mistaken(ctx, target, which)?;
            outcome.others = list_ifnames(ctx, target)?;
        }
        Ok(outcome)
    })?;
    // With the locks released, remove objects of stopped Compose services that it was the last to
    // use.
    if !outcome.removed.is_empty()
        && let Err(error) = compose::remove_unused(ctx)
    {
        ctx.warn(format!("{error}; `netpipe gc` tries again"));
    }
    Ok(outcome)
}

/// A target's interfaces: its own attachments, and the far ends of other targets' veth pairs.
pub fn list_ifnames(ctx: &Context, target: &Target) -> Result<Vec<IfName>> {
    let (registry, name) = (ctx.registry()?, ctx.recorded(target)?);
    let own = registry.all_of_target(&name)?.records.into_iter();
    let far = registry.veths_to(&name)?.into_iter().map(|(end, _)| end);
    Ok(own.map(|record| record.owner.ifname).chain(far).collect())
}

/// Refuses a detach that found nothing because a name was mistaken.
pub(crate) fn refuse_mistaken(ctx: &Context, target: &Target, which: &Which) -> Result<()> {
    refuse_other_target(ctx, target, which)?;
    spelling::refuse_typo(ctx, target)
}

/// Refuses the name of another target instead of an interface's name: the user would think that
/// both were detached.
fn refuse_other_target(ctx: &Context, target: &Target, which: &Which) -> Result<()> {
    let Which::Named(ifname) = which else {
        return Ok(());
    };
    let other = match target {
        Target::Netns(_) => Target::Netns(ifname.to_string()),
        _ => Target::Container(ifname.to_string()),
    };
    match ctx.place(&other, None) {
        Ok(_) => Err(Error::not_found(format!(
            "netpipe attached no interface `{ifname}` to it, and `{other}` is a target of its own"
        ))
        .hint(format!(
            "detach one after the other: netpipe detach {target}; netpipe detach {other}"
        ))),
        Err(_) => Ok(()),
    }
}

/// Whether the target's own attachments are selected, and the owners of the veth pairs that are
/// selected by their far end in it.
pub(crate) fn far_ends(
    ctx: &Context,
    target: &Target,
    which: &Which,
) -> Result<(bool, Vec<Owner>)> {
    let registry = ctx.registry()?;
    let name = ctx.recorded(target)?;
    let mut veths = registry.veths_to(&name)?;
    if veths.is_empty() {
        return Ok((true, Vec::new()));
    }
    let own = registry.all_of_target(&name)?.records.into_iter();
    let own: Vec<IfName> = own.map(|record| record.owner.ifname).collect();
    match which {
        Which::All => {}
        Which::Named(ifname) => veths.retain(|(end, _)| end == ifname),
        Which::Only if own.len() + veths.len() > 1 => {
            let ends = veths.iter().map(|(end, _)| end);
            return Err(several(own.iter().chain(ends)));
        }
        Which::Only => {}
    }
    let owners: Vec<Owner> = veths.into_iter().map(|(_, owner)| owner).collect();
    let is_own = match which {
        Which::Named(ifname) => own.contains(ifname) || owners.is_empty(),
        Which::Only => owners.is_empty(),
        Which::All => true,
    };
    Ok((is_own, owners))
}

fn several<'n>(names: impl Iterator<Item = &'n IfName>) -> Error {
    let names = listed(names);
    Error::usage(format!("it has several interfaces: {names}")).hint("specify one, or pass --all")
}

/// Locks a target and the far ends of its selected veth pairs.
fn locks(ctx: &Context, name: &Target, which: &Which) -> Result<Vec<TargetLock>> {
    let registry = ctx.registry()?;
    let mut targets = vec![name.clone()];
    for record in registry.all_of_target(name)?.records {
        let meant = match which {
            Which::Named(ifname) => record.owner.ifname == *ifname,
            Which::Only | Which::All => true,
        };
        targets.extend(record.peer.filter(|_| meant).map(|peer| peer.target));
    }
    ctx.lock_targets(&targets)
}

fn inner(ctx: &Context, target: &Target, which: &Which) -> Result<Vec<AttachmentRecord>> {
    let mut found = ctx.place(target, None);
    let mut name = canonical(ctx, target, &found)?;
    let mut lock = locks(ctx, &name, which)?;
    if found.as_ref().is_ok_and(|place| !place.is_current()) {
        // The target restarted or vanished while we waited for the lock.
        drop(lock);
        found = ctx.place(target, None);
        name = canonical(ctx, target, &found)?;
        lock = locks(ctx, &name, which)?;
    }
    let _lock = lock;
    let (found, records) = judged(ctx, found, &name, which)?;
    match presence(&found, &records) {
        Some(presence) => records_of(ctx, presence, records),
        None => found.map(|_| Vec::new()),
    }
}

/// The selected records, and the target that they belong to.
pub fn judged(
    ctx: &Context,
    found: Result<Place>,
    name: &Target,
    which: &Which,
) -> Result<(Result<Place>, Vec<AttachmentRecord>)> {
    let records = chosen(ctx, name, which)?;
    for record in &records {
        target_state::refuse_elsewhere(ctx, record)?;
        ctx.origin.may_change(record)?;
    }
    Ok((by_id(ctx, found, &records)?, records))
}

/// A target's presence, from the result of its look-up; none if the error is fatal.
pub fn presence<'p>(
    found: &'p Result<Place>,
    records: &[AttachmentRecord],
) -> Option<Presence<'p>> {
    match found {
        Ok(place) => Some(Presence::Here(place)),
        Err(error) if error.kind() == Kind::Unreachable => Some(Presence::Unknown),
        Err(error) if matches!(error.kind(), Kind::NotFound | Kind::Failed) => Some(Presence::Gone),
        // The name no longer resolves to a valid target, so the recorded one is gone.
        Err(error) if error.kind() == Kind::Usage && !records.is_empty() => Some(Presence::Gone),
        Err(_) => None,
    }
}

/// Resolves the target by its recorded container id. The name may now belong to another container
/// or to none, and an id prefix may match several.
fn by_id(
    ctx: &Context,
    found: Result<Place>,
    records: &[AttachmentRecord],
) -> Result<Result<Place>> {
    let Some(record) = records.iter().find(|record| record.container.is_some()) else {
        return Ok(found);
    };
    match &found {
        Ok(place) if place.container != record.container => {
            target_state::refuse_alive(ctx, record)?;
            Ok(Err(Error::not_found("its container no longer exists")))
        }
        Err(error) if matches!(error.kind(), Kind::NotFound | Kind::Usage) => {
            match target_state::of(ctx, record) {
                Ok(TargetState::Here(place) | TargetState::Renewed(place)) => Ok(Ok(*place)),
                Ok(TargetState::Recreated(_) | TargetState::Stopped | TargetState::Gone(_)) => {
                    Ok(found)
                }
                // An engine that is not the container's cannot prove it gone.
                Err(error) => Ok(Err(Error::unreachable(error.to_string()))),
            }
        }
        _ => Ok(found),
    }
}

/// The name under which a target is recorded, whether it exists or not.
pub fn canonical(ctx: &Context, target: &Target, found: &Result<Place>) -> Result<Target> {
    match found {
        Ok(place) => ctx.recorded_place(place),
        Err(_) => ctx.recorded(target),
    }
}

fn chosen(ctx: &Context, target: &Target, which: &Which) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    if let Which::Named(ifname) = which {
        // Read only this record, so that a broken one of another interface does not matter.
        let named = registry.attachment(&ctx.owner(target, ifname))?;
        return Ok(named.into_iter().collect());
    }
    let records = registry.of_target(target)?;
    match which {
        Which::Only if records.len() > 1 => {
            Err(several(records.iter().map(|record| &record.owner.ifname)))
        }
        Which::Named(_) | Which::Only | Which::All => Ok(records),
    }
}

/// The steps that remove an attachment from a target in this state.
pub fn steps(ctx: &Context, record: &AttachmentRecord, inside: &Inside) -> Result<Vec<Step>> {
    let mut steps = lease::give_back(record, &record.leasing.asks);
    steps.extend(teardown::leave(record)?);
    let shared = shared_settings(ctx, record)?;
    steps.extend(teardown::restore(record, &shared, inside));
    Ok(steps)
}

/// Detaches these attachments of one target, whose lock the caller holds.
fn records_of(
    ctx: &Context,
    presence: Presence<'_>,
    records: Vec<AttachmentRecord>,
) -> Result<Vec<AttachmentRecord>> {
    let mut errors: Vec<Error> = Vec::new();
    // The last check for a signal: once the records are marked, the detach runs to its end.
    ctx.interrupt.check()?;
    let records = if records.len() > 1 {
        let owners: Vec<_> = records.iter().map(|record| &record.owner).collect();
        let marked = ctx.registry()?.mark_detaching(&owners)?;
        errors.extend(delete_together(ctx, &marked).err());
        marked
    } else {
        records
    };
    let mut removed = Vec::new();
    for record in records {
        match remove::record(ctx, presence, &record) {
            Ok(()) => removed.push(record),
            Err(error) => {
                let owner = &record.owner;
                errors.push(error.while_doing(&format!("`{}` is not detached", owner.ifname)));
            }
        }
    }
    match errors.is_empty() {
        true => Ok(removed),
        false => Err(collected(errors)),
    }
}

/// Deletes the links of many attachments together, which pays the kernel's wait of some 20 ms once
/// instead of for each link.
fn delete_together(ctx: &Context, records: &[AttachmentRecord]) -> Result<()> {
    let mut netlink = ctx.host_netlink()?;
    let mut names = Vec::new();
    // A link must release its leases before it is deleted.
    for record in records.iter().filter(|it| it.leasing.leases.is_empty()) {
        // Links without a host end are deleted one by one.
        let Ok((name, mac)) = record.host_end() else {
            continue;
        };
        let found = link::find(&mut netlink, name.as_str());
        let mark = record.mark();
        let ours = matches!(&found, Ok(Some(link)) if link.is_proven(Some(mac), Some(&mark)));
        if ours {
            names.push(name.clone());
        }
    }
    if names.is_empty() {
        return Ok(());
    }
    let steps = [Step::DelLinks { names }];
    done(Executor::new(&mut netlink, None, &ctx.interrupt).run_all(&steps))
}
