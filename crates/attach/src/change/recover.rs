//! Crash recovery: completes or rolls back the records of operations whose process is gone.

use super::{remove, transaction, update};
use crate::inspect::{self, drift, settings};
use crate::link::{displaced, phys};
use crate::publish;
use netpipe_base::{Kind, Result};
use netpipe_context::Context;
use netpipe_context::targets::site::Site;
use netpipe_context::targets::target_state::{self, Presence, TargetState};
use netpipe_context::undo::done;
use netpipe_exec::Executor;
use netpipe_plan::update::plan_host_side;
use netpipe_plan::{Step, teardown};
use netpipe_registry::Taken;
use netpipe_registry::lifecycle::Phase;
use netpipe_registry::record::{AddressRecord, AttachmentRecord};
use netpipe_resolve::Place;
use netpipe_spec::{Attachment, NetworkName, Target};
use netpipe_tenants::Scope;

#[derive(Debug)]
pub enum Recovered {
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

impl Recovered {
    pub fn remaining(self) -> Option<AttachmentRecord> {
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

impl std::fmt::Display for Recovered {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let target = match self {
            Self::Completed(_) => return f.write_str("completed"),
            Self::RolledBack => return f.write_str("rolled back"),
            Self::Detached => return f.write_str("detached, to finish an interrupted command"),
            Self::Shortened(record) => {
                let kept: Vec<_> = record.addresses.iter().map(ToString::to_string).collect();
                return match kept.is_empty() {
                    true => f.write_str("rolled back to no address"),
                    false => write!(f, "rolled back to {}", kept.join(",")),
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
pub fn target(ctx: &Context, place: &Place) -> Result<Vec<AttachmentRecord>> {
    let registry = ctx.registry()?;
    let mut active = Vec::new();
    for record in registry.of_target(&place.target)? {
        target_state::refuse_elsewhere(ctx, &record)?;
        if record.sandbox.is_some() != place.sandbox.is_some() {
            // Either the record or this command is an engine's, and the other the user's: leave it.
            if record.is_of(ctx.boot_id()?, place.netns.cookie()?) {
                active.push(record);
            }
        } else if record.container != place.container {
            target_state::refuse_alive(ctx, &record)?;
            remove::record(ctx, Presence::Gone, &record)?;
        } else if place.target.is_of_process()
            && !record.is_of(ctx.boot_id()?, place.netns.cookie()?)
        {
            // The process id was reused, so the record belongs to another process.
            remove::record(ctx, Presence::Gone, &record)?;
        } else if !record.is_unfinished() {
            active.push(record);
        } else {
            active.extend(recover(ctx, Some(place), &record)?.remaining());
        }
    }
    Ok(active)
}

/// Completes a pending record if the kernel has all of it, and otherwise rolls it back. Finishes an
/// interrupted detach. The caller holds the target's lock.
pub fn recover(
    ctx: &Context,
    place: Option<&Place>,
    record: &AttachmentRecord,
) -> Result<Recovered> {
    if record.phase() == Phase::Leaving {
        return remove::record(ctx, presence(place), record).map(|()| Recovered::Detached);
    }
    if record.boot_id != ctx.boot_id()? {
        // The reboot removed the link, but success may have been reported, so keep the record. A
        // later repair creates the link, or gc finds the target gone.
        return transaction::finish(ctx, record).map(Recovered::Kept);
    }
    if record.phase() == Phase::Updating {
        return update::resume_update(ctx, place, record).map(Recovered::Completed);
    }
    let Some(place) = place else {
        return roll_back(ctx, None, record);
    };
    let mut site = Site::open(ctx, place, |_| settings(record))?;
    let host = inspect::host_side(ctx, &mut site.host, record)?;
    let others = ctx.registry()?.all_of_target(&record.owner.target)?.records;
    if drift(ctx.boot_id()?, record, &others, &host, &site.inside).is_empty() {
        netpipe_tenants::converge(ctx, Scope::Attachments(&[record]))?;
        return transaction::finish(ctx, record).map(Recovered::Completed);
    }
    roll_back(ctx, Some(site), record)
}

/// Rolls back a pending record even if the kernel has all of it. The caller holds the target's
/// lock.
pub fn take_back(ctx: &Context, place: &Place, record: &AttachmentRecord) -> Result<()> {
    let site = Site::open(ctx, place, |_| settings(record))?;
    roll_back(ctx, Some(site), record).map(drop)
}

fn presence(place: Option<&Place>) -> Presence<'_> {
    place.map_or(Presence::Gone, Presence::Here)
}

fn roll_back(
    ctx: &Context,
    site: Option<Site<'_>>,
    record: &AttachmentRecord,
) -> Result<Recovered> {
    let presence = presence(site.as_ref().map(|site| site.place));
    if let Some(before) = &record.replaces {
        remove::take_back(ctx, presence, record, before)?;
        return Ok(Recovered::PutBack((**before).clone()));
    }
    match record.phase() {
        Phase::Restoring => {
            let before = record.activated();
            take_down(ctx, site, record, &before, &teardown::leave(record)?)?;
            Ok(Recovered::Unmade(before))
        }
        Phase::Extending => {
            let before = without_additions(record);
            let mut steps = teardown::extension(record);
            steps.extend(plan_host_side(Some(record), &before)?);
            take_down(ctx, site, record, &before, &steps)?;
            Ok(Recovered::Shortened(before))
        }
        _ => {
            remove::record(ctx, presence, record)?;
            Ok(Recovered::RolledBack)
        }
    }
}

fn without_additions(record: &AttachmentRecord) -> AttachmentRecord {
    let mut before = record.activated();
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
fn take_down(
    ctx: &Context,
    site: Option<Site<'_>>,
    record: &AttachmentRecord,
    before: &AttachmentRecord,
    steps: &[Step],
) -> Result<()> {
    let restoring = record.phase() == Phase::Restoring;
    let place = site.as_ref().map(|site| site.place);
    let mut failed = match site {
        Some(mut site) if record.is_of(ctx.boot_id()?, site.inside.cookie) => {
            site.executor(ctx).run_all(steps)
        }
        // The link went with its namespace, but may have left objects on the host.
        _ if restoring && record.leaves_traces() => {
            Executor::new(&mut ctx.host_netlink()?, None, &ctx.interrupt).run_all(steps)
        }
        _ => Vec::new(),
    };
    if let Some(place) = place.filter(|_| restoring) {
        // Until the link is recreated, the target gets its displaced routes and sysctls back.
        failed.extend(displaced::restore(ctx, place, record)?);
    }
    failed = phys::excuse(ctx, &mut ctx.host_netlink()?, record, failed)?;
    // An unreachable Open vSwitch does not block this: `gc` finds the port by its mark.
    failed.retain(|(step, why)| !(matches!(step, Step::Ovs(_)) && why.kind() == Kind::Unreachable));
    done(failed)?;
    ctx.registry()?.update(record, before)?;
    publish::withdraw(ctx, &[record])?;
    let mut gone = record.adding.clone();
    gone.extend(record.leasing.addresses());
    gone.retain(|ip| !before.holds(before.network.as_ref(), ip.ip()));
    ctx.registry()?.free(record, &gone)
}

/// Frees the addresses of vanished targets in these address spaces, or else those of services without backends.
/// Returns whether it freed any.
pub fn make_room(ctx: &Context, spaces: &[NetworkName]) -> Result<bool> {
    let registry = ctx.registry()?;
    let mut freed = false;
    for space in spaces {
        for (network, ip, held) in registry.each_taken(Some(space))?.into_iter().flatten() {
            ctx.interrupt.check()?;
            let taken = registry.taken_by(held, &network, ip);
            match free_held(ctx, &taken) {
                Ok(is_free) => freed |= is_free,
                // Stop: each further container would wait for the same timeout.
                Err(error) if error.kind() == Kind::Unreachable => return Ok(freed),
                Err(_) => {}
            }
        }
        if !freed {
            freed = netpipe_tenants::services::admit::reclaim_unused(ctx, space, &[])?;
        }
    }
    Ok(freed)
}

/// Frees a taken address if its holder is gone, or a netpipe on this host crashed while holding it.
/// Returns whether it did. A target that is locked or in an unknown state is left alone.
pub fn free_abandoned(ctx: &Context, taken: &Taken) -> Result<bool> {
    match free_held(ctx, taken) {
        Err(error) if matches!(error.kind(), Kind::Interrupted(_)) => Err(error),
        freed => Ok(freed.unwrap_or(false)),
    }
}

fn free_held(ctx: &Context, taken: &Taken) -> Result<bool> {
    if let Some(entry) = taken.of_host() {
        return ctx.registry()?.is_left_over(&entry, true);
    }
    let owner = taken.held.owner.as_ref();
    let Some(owner) = owner.filter(|owner| owner.host == ctx.host) else {
        return Ok(false);
    };
    let registry = ctx.registry()?;
    let is_at_work = ctx.holds_target(&owner.target);
    let seen = registry.attachment(owner)?;
    let target_state = seen
        .as_ref()
        .map(|seen| target_state::ahead(ctx, seen))
        .transpose()?;
    let Some(_lock) = ctx.try_lock_target(&owner.target)? else {
        return Ok(false);
    };
    let record = registry.attachment(owner)?;
    if record != seen {
        return Ok(false);
    }
    let (Some(record), Some(target_state)) = (record, target_state) else {
        return registry.free_orphan(&taken.network, taken.ip, owner);
    };
    let _far = match &record.peer {
        Some(peer) => match ctx.try_lock_target(&peer.target)? {
            None => return Ok(false),
            lock => lock,
        },
        None => None,
    };
    if target_state::is_abandoned(ctx, &record, &target_state)? {
        release_gone(ctx, &record)?;
    } else if record.is_unfinished() && !is_at_work && !matches!(target_state, TargetState::Gone(_))
    {
        recover(ctx, target_state.place().as_deref(), &record)?;
    } else {
        return Ok(false);
    }
    Ok(!registry.is_taken(&taken.network, taken.ip)?)
}

/// Frees those of a request's ports that attachments of other targets hold which are gone or were never finished.
/// The caller holds no lock of a link.
pub fn free_ports(ctx: &Context, target: &Target, request: &Attachment) -> Result<()> {
    let ports = &request.publish;
    if ports.is_empty() {
        return Ok(());
    }
    for record in ctx.registry()?.published()? {
        let is_same = record.network == request.network
            && record.service_of_ports() == request.services.first();
        let service = record.sharer().filter(|_| is_same);
        let is_in_the_way = record.owner.target != *target
            && publish::rival(ports, service.as_ref(), [&record]).is_some();
        let (Some(network), Some(ip)) = (
            &record.network,
            record.addresses.first().filter(|_| is_in_the_way),
        ) else {
            continue;
        };
        // The ports go with the attachment, as its addresses do.
        let held = AddressRecord::owned_by(&record.owner);
        free_abandoned(ctx, &ctx.registry()?.taken_by(held, network, ip.ip()))?;
    }
    Ok(())
}

/// Removes what is left of an attachment whose target is gone.
pub fn release_gone(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    phys::await_home(ctx, record)?;
    remove::record(ctx, Presence::Gone, record)
}
