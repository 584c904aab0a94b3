//! Removes leftovers: pending records of crashed commands, attachments of containers, namespaces
//! and boots that are gone, and objects without a record.

use std::collections::HashSet;

use super::{orphans, ovs_orphans};
use crate::error::{Error, Kind, Result};
use crate::ops::attachment::change::{recover, remove};
use crate::ops::attachment::link::{phys, veth};
use crate::ops::host::bridge::port;
use crate::ops::host::{direct_route, tunnel};
use crate::ops::targets::target_state::{self, Locked, Presence, TargetState};
use crate::ops::{Context, compose};
use crate::registry::record::{AttachmentRecord, Owner};
use crate::spec::Target;

/// Checks all objects of this host. Objects that cannot be checked stay.
pub fn gc(ctx: &Context, progress: impl Fn(usize, usize)) -> Result<Outcome> {
    let mut outcome = Outcome::default();
    let unreadable = attachments(ctx, progress, &mut outcome)?;
    port::gc(ctx, &mut outcome)?;
    direct_route::gc(ctx, &mut outcome)?;
    // Ports before bridges: a bridge with ports stays.
    tunnel::collect(ctx, &mut outcome)?;
    orphans::links(ctx, &mut outcome)?;
    ovs_orphans::collect(ctx, &mut outcome)?;
    orphans::rules(ctx, &mut outcome)?;
    orphans::addresses(ctx, &unreadable, &mut outcome)?;
    // The objects of removed records may be unused by now.
    compose::gc(ctx, &mut outcome)?;
    Ok(outcome)
}

/// Checks all attachments; returns the owners of unreadable records.
fn attachments(
    ctx: &Context,
    progress: impl Fn(usize, usize),
    outcome: &mut Outcome,
) -> Result<HashSet<Owner>> {
    let found = ctx.registry()?.attachments()?;
    let total = found.records.len();
    let mut silent = HashSet::new();
    for (nth, record) in found.records.into_iter().enumerate() {
        ctx.interrupt.check()?;
        progress(nth, total);
        let of_engine = matches!(record.owner.target, Target::Container(_));
        if of_engine && silent.contains(&record.engine) {
            continue;
        }
        let what = format!("{} {}", record.owner.target, record.owner.ifname);
        match one(ctx, &record) {
            Ok(Some(done)) => outcome.done.push(format!("{what}: {done}")),
            Ok(None) => {}
            Err(error) => {
                // An engine that hangs would hang once for every container.
                if error.kind() == Kind::Unreachable {
                    silent.insert(record.engine.clone());
                }
                outcome.errors.push(error.while_doing(&what));
            }
        }
    }
    // An unreadable record cannot be checked: it stays, with all of its objects.
    let mut unreadable = HashSet::new();
    for broken in found.broken {
        unreadable.extend(broken.owner);
        outcome.errors.push(broken.error);
    }
    Ok(unreadable)
}

/// Judges one record; says what was done about it.
pub(crate) fn one(ctx: &Context, seen: &AttachmentRecord) -> Result<Option<String>> {
    let Some(locked) = target_state::locked(ctx, seen)? else {
        return Ok(None);
    };
    let Locked {
        record,
        target_state,
        ..
    } = &locked;
    let place = match target_state {
        TargetState::Here(place) => Some(&**place),
        // A repair plugs in the one that was made in its place, with the same addresses.
        TargetState::Recreated(_) | TargetState::Stopped => None,
        // A namespace without a container is just itself: another one in its place means
        // that it is gone.
        TargetState::Renewed(_) | TargetState::Gone(_) => {
            recover::release_gone(ctx, record)?;
            return Ok(Some("released, the target is gone".into()));
        }
    };
    if veth::is_cut(ctx, record)? {
        let presence = place.map_or(Presence::Gone, Presence::Here);
        remove::record(ctx, presence, record)?;
        return Ok(Some("released, the target of its other end is gone".into()));
    }
    if !record.is_unfinished() {
        let home = place.is_none() && phys::rest(ctx, record)?;
        return Ok(home.then(|| {
            format!(
                "`{}` is back on the host, the target is not running",
                record.link
            )
        }));
    }
    let settled = recover::recover(ctx, place, record)?;
    Ok(Some(settled.to_string()))
}

/// The results of a gc.
#[derive(Debug, Default)]
pub struct Outcome {
    pub done: Vec<String>,
    pub errors: Vec<Error>,
}

impl Outcome {
    pub(crate) fn note(&mut self, what: String, outcome: Result<bool>) {
        match outcome {
            Ok(true) => self.done.push(what),
            Ok(false) => {}
            Err(error) => self.errors.push(error),
        }
    }
}
