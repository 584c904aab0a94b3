//! Default routes and sysctls that attachments displace in their targets. They are saved in the
//! records, passed from one attachment to the next, and restored by the last.

use netpipe_base::Result;
use netpipe_context::Context;
use netpipe_exec::{Executor, Leftover};
use netpipe_plan::{DevRoute, Side, Step, VethStep, teardown};
use netpipe_registry::ends::PeerEnd;
use netpipe_registry::record::{AttachmentRecord, IPV6_OF_LOOPBACK, Owner, Saved};
use netpipe_resolve::{Inside, Place};
use netpipe_spec::Sysctl;

/// What the steps displace, for a later detach: deleted routes, and changed namespace-wide sysctls.
pub fn by_steps(record: &AttachmentRecord, steps: &[Step]) -> Saved {
    let mut saved = Saved::default();
    for step in steps {
        match step {
            Step::DelRoute(route) => saved.routes.push(route.clone()),
            Step::SetSysctl {
                side: Side::Target,
                setting,
                before,
            } if !setting.is_of(&record.owner.ifname) => {
                saved
                    .sysctls
                    .push(Sysctl::new(setting.key.clone(), before.clone()));
            }
            _ => {}
        }
    }
    saved
}

/// The namespace-wide sysctls that the steps change at the far end.
pub fn at_far_end(peer: &PeerEnd, steps: &[Step]) -> Vec<Sysctl> {
    let changed = |step: &Step| match step {
        Step::Veth(VethStep::Far { step, .. }) => match &**step {
            Step::SetSysctl {
                setting, before, ..
            } if !setting.is_of(&peer.ifname) => {
                Some(Sysctl::new(setting.key.clone(), before.clone()))
            }
            _ => None,
        },
        _ => None,
    };
    steps.iter().filter_map(changed).collect()
}

/// Merges earlier and new displacements. For a sysctl the oldest value wins, because netpipe found
/// it; for a route the newest, because another program added it after netpipe removed the first.
pub fn both(before: &Saved, now: Saved) -> Saved {
    let mut all = before.clone();
    for new in now.routes {
        let same_place = |old: &&mut DevRoute| {
            old.route.destination == new.route.destination && old.route.metric == new.route.metric
        };
        match all.routes.iter_mut().find(same_place) {
            Some(old) => *old = new,
            None => all.routes.push(new),
        }
    }
    keep_oldest(&mut all.sysctls, now.sysctls);
    all
}

/// Adds newly displaced sysctls, keeping the oldest value of each.
pub fn keep_oldest(saved: &mut Vec<Sysctl>, now: Vec<Sysctl>) {
    for new in now {
        if !saved.iter().any(|old| old.key == new.key) {
            saved.push(new);
        }
    }
}

pub fn settings(record: &AttachmentRecord) -> Vec<String> {
    let saved = record.saved.sysctls.iter();
    saved.map(|setting| setting.key.clone()).collect()
}

/// The sysctls that it changed and that the target's other attachments need too.
pub fn shared_settings(ctx: &Context, record: &AttachmentRecord) -> Result<Vec<String>> {
    let registry = ctx.registry()?;
    let mut all = registry.all_of_target(&record.owner.target)?.records;
    // Other targets' veth pairs that end here need them too.
    let veths = registry.veth_records_to(&record.owner.target)?;
    all.extend(veths.iter().filter_map(AttachmentRecord::far));
    Ok(shared_among(&all, record))
}

/// Like [`shared_settings`], with the target's attachments supplied by the caller.
pub fn shared_among(all: &[AttachmentRecord], record: &AttachmentRecord) -> Vec<String> {
    let others = all.iter().filter(|other| other.owner != record.owner);
    let mut shared = settings(record);
    shared.retain(|key| others.clone().any(|other| other.needs(key).is_some()));
    shared
}

/// Whether the attachment displaced something that the target needs back. IPv6 on loopback is not
/// worth blocking a detach for.
pub fn is_missed(record: &AttachmentRecord) -> bool {
    let mut settings = record.saved.sysctls.iter();
    !record.saved.routes.is_empty() || settings.any(|setting| setting.key != IPV6_OF_LOOPBACK)
}

/// Restores what an attachment displaced, if the namespace is still the same.
pub fn restore(ctx: &Context, place: &Place, record: &AttachmentRecord) -> Result<Leftover> {
    let mut failed = restore_saved(ctx, place, record)?;
    if let Some(before) = record.before_update() {
        failed.extend(restore_saved(ctx, place, before)?);
    }
    Ok(failed)
}

fn restore_saved(ctx: &Context, place: &Place, record: &AttachmentRecord) -> Result<Leftover> {
    let has_rules = record.routes.iter().any(|route| route.table.is_some());
    if record.saved == Saved::default() && !has_rules {
        return Ok(Leftover::new());
    }
    let (inside, mut target) = Inside::read(&place.netns, |_| settings(record))?;
    if !record.is_of(ctx.boot_id()?, inside.cookie) {
        return Ok(Leftover::new());
    }
    let steps = teardown::restore(record, &shared_settings(ctx, record)?, &inside);
    let mut host = ctx.host_netlink()?;
    let target = Some((&place.netns, &mut target));
    Ok(Executor::new(&mut host, target, &ctx.interrupt).run_all(&steps))
}

/// Passes what this attachment displaced to those that displaced its own default route or sysctl,
/// whose saved state is now obsolete. So attachments can be detached in any order, and the last one
/// restores the original state.
pub fn bequeath(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    leave_to_others(ctx, record, &record.owner)?;
    match record.far() {
        Some(far) => leave_to_others(ctx, &far, &record.owner),
        None => Ok(()),
    }
}

/// Does so in one target. `gone` is the end that the attachment `owner` had there.
fn leave_to_others(ctx: &Context, gone: &AttachmentRecord, owner: &Owner) -> Result<()> {
    let registry = ctx.registry()?;
    let target = &gone.owner.target;
    // An unreadable record inherits nothing, and does not prevent the detach.
    let near = registry.all_of_target(target)?.records.into_iter();
    let near = near.map(|heir| {
        let saved = inherited(&heir, gone);
        let after = AttachmentRecord {
            saved,
            ..heir.clone()
        };
        (heir, after)
    });
    let far = registry
        .veth_records_to(target)?
        .into_iter()
        .filter_map(|heir| {
            let saved = inherited(&heir.far()?, gone);
            let mut after = heir.clone();
            after.peer.as_mut()?.saved = saved.sysctls;
            Some((heir, after))
        });
    for (heir, after) in near.chain(far) {
        if heir.owner != *owner && after != heir {
            registry.update(&heir, &after)?;
        }
    }
    Ok(())
}

/// The state that `heir` must restore once `gone` is detached.
pub fn inherited(heir: &AttachmentRecord, gone: &AttachmentRecord) -> Saved {
    let mut saved = heir.saved.clone();
    for v4 in [true, false] {
        let of_family = |route: &DevRoute| route.route.destination.is_ipv4() == v4;
        let before = saved.routes.len();
        saved
            .routes
            .retain(|route| !(of_family(route) && route.dev == gone.owner.ifname));
        if saved.routes.len() < before {
            saved.routes.extend(
                gone.saved
                    .routes
                    .iter()
                    .filter(|route| of_family(route))
                    .cloned(),
            );
        }
    }
    for setting in &gone.saved.sysctls {
        if heir.needs(&setting.key).is_some() {
            saved.sysctls.retain(|held| held.key != setting.key);
            saved.sysctls.push(setting.clone());
        }
    }
    saved
}
