//! Making the attachments of a file: many targets together where all that is to be done is to
//! attach, else a target by itself. Either way each target gets all of it, or nothing.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::assess::{Item, TargetPlan, Verdict};
use super::{Fate, Options, Report};
use crate::error::{Error, Kind, Result};
use crate::ops::Context;
use crate::ops::attachment::attach::group::{self, Job, OPERATIONS};
use crate::ops::attachment::attach::{self, Change, Outcome};
use crate::ops::attachment::detach::{self, Which};
use crate::ops::attachment::target_state::{self, Presence};
use crate::ops::attachment::{recover, remove, shape};
use crate::ops::context::locks::TargetLock;
use crate::registry::record::{AttachmentRecord, State};
use crate::resolve::Place;
use crate::spec::{IfName, Shape, Target};
use crate::sys::lock;

/// Does what the plans say, and reports on each of their items.
pub(super) fn attachments(
    ctx: &Context,
    plans: Vec<TargetPlan>,
    options: &Options,
    report: &mut Report,
    progress: &dyn Fn(usize, usize),
) {
    let total = plans.iter().map(|plan| plan.items.len()).sum();
    let mut done = 0;
    let (mut together, mut alone): (VecDeque<_>, VecDeque<_>) =
        plans.into_iter().partition(is_simple);
    while let Some(group) = next_group(&mut together) {
        if stopped(ctx, report) {
            together.extend(group);
            break;
        }
        done += attach_group(ctx, group, &mut together, &mut alone, report);
        progress(done, total);
    }
    // Those that were put aside on the way keep the order of the file among themselves.
    for plan in together.into_iter().chain(alone) {
        let items = plan.items.len();
        match stopped(ctx, report) {
            true => {
                let items = plan.items.into_iter();
                let noted = items.map(|item| (item.change, Fate::NotBegun));
                report.changes.extend(noted);
            }
            false => one_target(ctx, plan, options, report),
        }
        done += items;
        progress(done, total);
    }
}

fn stopped(ctx: &Context, report: &mut Report) -> bool {
    if let Err(error) = ctx.interrupt.check()
        && let Kind::Interrupted(signal) = error.kind()
    {
        report.signal = Some(signal);
    }
    report.signal.is_some()
}

/// Whether nothing but plain new attachments is to be made, and few enough for one go.
fn is_simple(plan: &TargetPlan) -> bool {
    let mut size = 0;
    plan.place.is_ok()
        && plan.items.iter().all(|item| {
            size += group::size(&item.request);
            matches!(item.verdict, Verdict::New) && group::is_plain(&item.request)
        })
        && size <= OPERATIONS
}

/// The next targets that fit into one transaction, each with a lock that is a file of its own.
fn next_group(plans: &mut VecDeque<TargetPlan>) -> Option<Vec<TargetPlan>> {
    let mut group = Vec::new();
    let mut buckets = BTreeSet::new();
    let mut room = OPERATIONS;
    while let Some(plan) = plans.front() {
        let sizes = plan.items.iter().map(|item| group::size(&item.request));
        let size: usize = sizes.sum();
        let place = plan.place.as_ref().ok();
        let is_own =
            place.is_none_or(|place| buckets.insert(lock::bucket(&place.target.to_string())));
        if !group.is_empty() && (size > room || !is_own) {
            break;
        }
        room = room.saturating_sub(size);
        group.extend(plans.pop_front());
    }
    (!group.is_empty()).then_some(group)
}

/// Attaches a group; gives how many items came to an end. If something in it is out of the
/// ordinary its first target goes by itself, after which the others may well be ordinary.
fn attach_group(
    ctx: &Context,
    group: Vec<TargetPlan>,
    together: &mut VecDeque<TargetPlan>,
    alone: &mut VecDeque<TargetPlan>,
    report: &mut Report,
) -> usize {
    let (there, gone): (Vec<_>, Vec<_>) = group.into_iter().partition(|plan| plan.place.is_ok());
    alone.extend(gone);
    let (mut places, mut items, mut waits) = (Vec::new(), Vec::new(), Vec::new());
    for plan in there {
        places.extend(plan.place);
        items.push(plan.items);
        waits.push(plan.wait);
    }
    let jobs = places.into_iter().zip(&items).map(|(place, items)| Job {
        place,
        requests: items.iter().map(|item| &item.request).collect(),
    });
    let asked: Vec<Job<'_>> = jobs.collect();
    let outcomes = group::attach(ctx, &asked);
    let places: Vec<Place> = asked.into_iter().map(|job| job.place).collect();
    let Some(outcomes) = outcomes else {
        let back = places.into_iter().zip(items).zip(waits);
        let back = back.map(|((place, items), wait)| TargetPlan {
            place: Ok(place),
            wait,
            items,
        });
        return first_alone(ctx, back.collect(), together, report);
    };
    note_all(items, outcomes, report)
}

/// Does the first of these, and puts the others back; gives how many items came to an end.
fn first_alone(
    ctx: &Context,
    mut group: VecDeque<TargetPlan>,
    together: &mut VecDeque<TargetPlan>,
    report: &mut Report,
) -> usize {
    let Some(first) = group.pop_front() else {
        return 0;
    };
    for plan in group.into_iter().rev() {
        together.push_front(plan);
    }
    let count = first.items.len();
    one_target(ctx, first, &Options::default(), report);
    count
}

/// Reports on a group, each target's items together; gives how many those are.
fn note_all(
    items: Vec<Vec<Item>>,
    outcomes: Vec<Result<Vec<Outcome>>>,
    report: &mut Report,
) -> usize {
    let mut ended = 0;
    for (items, outcome) in items.into_iter().zip(outcomes) {
        ended += items.len();
        let changes = items.into_iter().map(|item| item.change);
        match outcome {
            Ok(done) => report.changes.extend(
                changes
                    .zip(done)
                    .map(|(change, outcome)| (change, Fate::Attached(Box::new(outcome)))),
            ),
            Err(error) => failed(changes, error, report),
        }
    }
    ended
}

/// Notes of a target's changes that they failed together: the error is told once.
fn failed(changes: impl Iterator<Item = super::Change>, error: Error, report: &mut Report) {
    if let Kind::Interrupted(signal) = error.kind() {
        report.signal = Some(signal);
    }
    let mut error = Some(error);
    let noted = changes.map(|change| {
        let fate = error.take().map_or(Fate::TakenBack, Fate::Failed);
        (change, fate)
    });
    report.changes.extend(noted);
}

/// Impossible changes are reported before any other change.
fn refused_first(items: Vec<Item>) -> VecDeque<Item> {
    let mut items = VecDeque::from(items);
    let mut verdicts = items.iter().map(|item| &item.verdict);
    let refused = verdicts.position(|verdict| matches!(verdict, Verdict::Refused(_)));
    if let Some(item) = refused.and_then(|at| items.remove(at)) {
        items.push_front(item);
    }
    items
}

/// Does what is to be done for one target, in the order of the file; all of it or nothing.
fn one_target(ctx: &Context, plan: TargetPlan, options: &Options, report: &mut Report) {
    let wait = plan.wait.or(options.wait);
    if let Err(error) = plan.place {
        let target = plan.items.first().map(|item| item.request.target.clone());
        let target = target.map(|target| target.to_string()).unwrap_or_default();
        let error = error.while_doing(&format!("cannot attach `{target}`"));
        return failed(
            plan.items.into_iter().map(|item| item.change),
            error,
            report,
        );
    }
    let mut undos: Vec<Undo> = Vec::new();
    let mut fates: Vec<(super::Change, Fate)> = Vec::new();
    let mut items = refused_first(plan.items);
    while let Some(item) = items.pop_front() {
        let how = (wait, options.replace);
        let done = ctx.unless_stopped(|| act(ctx, &item, how, &mut undos));
        match done {
            Ok(outcome) => fates.push((item.change, Fate::Attached(Box::new(outcome)))),
            Err(error) => {
                // Let the next target notice a signal that arrives meanwhile.
                let (error, signal) = take_back(ctx, undos, error);
                report.signal = report.signal.or(signal);
                let before = fates.into_iter().map(|(change, _)| change);
                let before = before.map(|change| (change, Fate::TakenBack));
                report.changes.extend(before);
                report.changes.push((item.change, Fate::Failed(error)));
                let rest = items.into_iter().map(|item| match item.verdict {
                    Verdict::Refused(error) => (item.change, Fate::Failed(error)),
                    _ => (item.change, Fate::TakenBack),
                });
                report.changes.extend(rest);
                return;
            }
        }
    }
    report.changes.extend(fates);
}

/// Takes back what was done to a target, whatever arrives meanwhile; and which signal has.
fn take_back(ctx: &Context, undos: Vec<Undo>, error: Error) -> (Error, Option<i32>) {
    let heard = |error: Error| match error.kind() {
        Kind::Interrupted(signal) => Some(signal),
        _ => None,
    };
    let mut signal = ctx.interrupt.check().err().and_then(heard);
    if let Kind::Interrupted(told) = error.kind() {
        signal = signal.or(Some(told));
    }
    if undos.is_empty() {
        return (error, signal);
    }
    ctx.interrupt.clear();
    let error = undos.into_iter().rev().fold(error, |error, undo| {
        let what = format!("{undo:?}");
        match undo.run(ctx) {
            Ok(()) => error,
            Err(why) => {
                tracing::warn!(what, "not taken back");
                error.hint(format!("not taken back: {why}"))
            }
        }
    });
    let late = ctx.interrupt.check().err().and_then(heard);
    (error, signal.or(late))
}

/// Does one thing, and notes how to take it back.
fn act(
    ctx: &Context,
    item: &Item,
    (wait, replace): (Option<Duration>, bool),
    undos: &mut Vec<Undo>,
) -> Result<Outcome> {
    let request = &item.request;
    let outcome = match &item.verdict {
        Verdict::Refused(error) => return Err(again(error)),
        Verdict::New => attach::attach(ctx, request, wait)?,
        Verdict::Mend => {
            // First restore the leftovers of a replacement that crashed; then compare again.
            let record = item.record.as_ref();
            let of = record.and_then(|record| record.topology.as_ref());
            let mut request = request.clone();
            request.replace |= replace || of.is_some() && of == ctx.topology();
            attach::attach(ctx, &request, wait)?
        }
        Verdict::Anew => {
            let mut request = request.clone();
            request.replace = true;
            if let Some(record) = &item.record {
                request.ifname = Some(record.owner.ifname.clone());
            }
            attach::anew(ctx, &request, wait)?
        }
        Verdict::Same | Verdict::Reshape => {
            let Some(record) = item.record.clone() else {
                return Err(Error::failed("there is no record of it"));
            };
            Outcome::new(Change::Unchanged, record)
        }
    };
    undos.extend(Undo::of(&outcome, item.record.as_ref()));
    reshape(ctx, item, outcome, undos)
}

/// Shapes what is not made anew, and so is not shaped yet.
fn reshape(
    ctx: &Context,
    item: &Item,
    mut outcome: Outcome,
    undos: &mut Vec<Undo>,
) -> Result<Outcome> {
    let made = [attach::Change::Attached, attach::Change::Replaced].contains(&outcome.change);
    if made {
        return Ok(outcome);
    }
    let owner = outcome.record.owner.clone();
    let is_asked = matches!(item.verdict, Verdict::Reshape);
    let wanted = item.request.shape;
    if outcome.record.shape != wanted && (wanted.is_some() || is_asked) {
        let before = outcome.record.shape;
        shape::set(ctx, &owner.target, &owner.ifname, wanted)?;
        undos.push(Undo::Reshape(owner.target, owner.ifname, before));
        outcome.record.shape = wanted;
    }
    let peers = (outcome.record.peer.clone(), item.request.peer.as_ref());
    if let (Some(is), Some(asked)) = peers
        && is.shape != asked.shape
        && (asked.shape.is_some() || is_asked)
    {
        shape::set(ctx, &is.target, &is.ifname, asked.shape)?;
        undos.push(Undo::Reshape(is.target, is.ifname, is.shape));
    }
    Ok(outcome)
}

/// The same error once more.
fn again(error: &Error) -> Error {
    let text = error.to_string();
    let same = match error.kind() {
        Kind::Usage => Error::usage(text),
        Kind::Conflict => Error::conflict(text),
        Kind::NotFound => Error::not_found(text),
        _ => Error::failed(text),
    };
    error.hints().iter().fold(same, Error::hint)
}

/// How to take something back.
#[derive(Debug)]
pub(super) enum Undo {
    Detach(Target, IfName),
    Shorten(Box<AttachmentRecord>, Box<AttachmentRecord>),
    PutBack(Box<AttachmentRecord>),
    Reshape(Target, IfName, Option<Shape>),
}

impl Undo {
    /// How to take back what became of a request; none for what mended a thing only.
    pub fn of(outcome: &Outcome, before: Option<&AttachmentRecord>) -> Option<Self> {
        let record = &outcome.record;
        match (outcome.change, before) {
            (Change::Attached, _) => Some(Self::Detach(
                record.owner.target.clone(),
                record.owner.ifname.clone(),
            )),
            (Change::Extended, Some(before)) => Some(Self::Shorten(
                Box::new(before.clone()),
                Box::new(record.clone()),
            )),
            (Change::Replaced, Some(before)) => Some(Self::PutBack(Box::new(before.clone()))),
            _ => None,
        }
    }

    pub fn run(self, ctx: &Context) -> Result<()> {
        match self {
            Self::Detach(target, ifname) => {
                detach::detach(ctx, &target, &Which::Named(ifname)).map(drop)
            }
            Self::Shorten(before, after) => shorten(ctx, &before, &after),
            Self::PutBack(before) => put_back(ctx, &before),
            Self::Reshape(target, ifname, before) => {
                shape::set(ctx, &target, &ifname, before).map(drop)
            }
        }
    }
}

fn locked(ctx: &Context, record: &AttachmentRecord) -> Result<(Box<Place>, Vec<TargetLock>)> {
    let place = target_state::ahead(ctx, record)?.or_refuse(&record.owner.target)?;
    let locks = ctx.lock_ends(record)?;
    place.still_there()?;
    Ok((place, locks))
}

/// Takes away the addresses that one record has and the other has not, as a crash right after
/// they were added would have it done.
fn shorten(ctx: &Context, before: &AttachmentRecord, after: &AttachmentRecord) -> Result<()> {
    let (place, _locks) = locked(ctx, after)?;
    let mut pending = after.clone();
    pending.state = State::Pending;
    let added = after.addresses.iter();
    let added = added.filter(|ip| !before.addresses.contains(ip));
    pending.adding = added.copied().collect();
    let asks = after.leasing.asks.iter();
    let asks = asks.filter(|kind| !before.leasing.asks.contains(kind));
    pending.leasing.adding = asks.copied().collect();
    ctx.registry()?.update(after, &pending)?;
    recover::take_back(ctx, &place, &pending)
}

/// Makes an attachment again that another took the place of.
fn put_back(ctx: &Context, before: &AttachmentRecord) -> Result<()> {
    let (place, _locks) = locked(ctx, before)?;
    let now = ctx.registry()?.attachment(&before.owner)?;
    let Some(now) = now else {
        return Err(Error::failed("its record is gone"));
    };
    remove::take_back(ctx, Presence::Here(&place), &now, before)?;
    attach::put_back(ctx, &place, before)
}
