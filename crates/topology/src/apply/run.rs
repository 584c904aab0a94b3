//! Applies a file's attachments. Targets that need only plain new attachments are batched; the
//! others run one by one. Either way a target gets all its changes or none.

use std::collections::{BTreeSet, VecDeque};

use super::assess::{Item, TargetPlan, Verdict};
use super::{Fate, Options, Report, repairs, signal};
use netpipe_attach::attach::group::{self, Job, OPERATIONS};
use netpipe_attach::attach::{self, Change, Outcome};
use netpipe_attach::change::{recover, remove, update};
use netpipe_attach::detach::{self, Which};
use netpipe_attach::services::backend;
use netpipe_attach::{access, publish, shape};
use netpipe_base::{Error, Kind, Result};
use netpipe_context::Context;
use netpipe_context::locks::TargetLock;
use netpipe_context::targets::target_state::{self, Presence};
use netpipe_reconcile::Id;
use netpipe_registry::keys;
use netpipe_registry::record::{AttachmentRecord, State};
use netpipe_resolve::Place;
use netpipe_spec::{IfName, Publish, Shape, Target};
use netpipe_sys::lock;
use netpipe_tenants::services;
use netpipe_tenants::services::admit::Claimed;

/// Runs the plans, and reports each item.
pub(super) fn attachments(
    ctx: &Context,
    plans: Vec<TargetPlan>,
    options: &Options,
    report: &mut Report,
    progress: &dyn Fn(usize, usize),
) {
    let total = plans.iter().map(|plan| plan.items.len()).sum();
    let mut done = 0;
    let (mut together, alone): (VecDeque<_>, VecDeque<_>) = plans.into_iter().partition(is_simple);
    while let Some(group) = next_group(&mut together) {
        if stopped(ctx, report) {
            together.extend(group);
            break;
        }
        done += attach_group(ctx, group, &mut together, report);
        progress(done, total);
    }
    // Plans that were deferred keep their relative order from the file.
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
    report.signal = pending_signal(ctx).or(report.signal);
    report.signal.is_some()
}

fn pending_signal(ctx: &Context) -> Option<i32> {
    signal(&ctx.interrupt.check().err()?)
}

/// Whether the plan has only plain new attachments, and fits into one transaction.
fn is_simple(plan: &TargetPlan) -> bool {
    let mut size = 0;
    plan.place.is_ok()
        && plan.items.iter().all(|item| {
            size += group::size(&item.request);
            matches!(item.verdict, Verdict::New) && group::is_plain(&item.request)
        })
        && size <= OPERATIONS
}

/// The next targets that fit into one transaction and do not share a lock file.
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

/// Attaches a group, and returns the number of finished items. If the group cannot be batched, its
/// first target runs alone, after which the rest often can be.
fn attach_group(
    ctx: &Context,
    group: Vec<TargetPlan>,
    together: &mut VecDeque<TargetPlan>,
    report: &mut Report,
) -> usize {
    // A group has only simple plans, and each of those has a place.
    let (mut places, mut items, mut waits) = (Vec::new(), Vec::new(), Vec::new());
    for plan in group {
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

/// Runs the first plan alone and requeues the others. Returns the number of finished items.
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

/// Reports a group's results by target, and returns the number of items.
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

/// Reports that a target's changes failed together; only the first carries the error.
fn failed(changes: impl Iterator<Item = super::Change>, error: Error, report: &mut Report) {
    report.signal = signal(&error).or(report.signal);
    let mut error = Some(error);
    let noted = changes.map(|change| {
        let fate = error.take().map_or(Fate::TakenBack, Fate::Failed);
        (change, fate)
    });
    report.changes.extend(noted);
}

/// Moves a refused item to the front, so that the target fails before anything is changed.
fn refused_first(items: Vec<Item>) -> VecDeque<Item> {
    let mut items = VecDeque::from(items);
    let mut verdicts = items.iter().map(|item| &item.verdict);
    let refused = verdicts.position(|verdict| matches!(verdict, Verdict::Refused(_)));
    if let Some(item) = refused.and_then(|at| items.remove(at)) {
        items.push_front(item);
    }
    items
}

/// Applies one target's changes in the order of the file, all or none.
fn one_target(ctx: &Context, plan: TargetPlan, options: &Options, report: &mut Report) {
    let wait = plan.wait.or(options.wait);
    let options = &Options { wait, ..*options };
    if let Err(error) = plan.place {
        let target = plan.items.first().map(|item| item.request.target.clone());
        let target = target.map(|target| target.to_string()).unwrap_or_default();
        let error = error.while_doing(&format!("cannot attach `{target}`"));
        let changes = plan.items.into_iter().map(|item| item.change);
        return failed(changes, error, report);
    }
    let mut undos: Vec<Undo> = Vec::new();
    let mut fates: Vec<(super::Change, Fate)> = Vec::new();
    let mut items = refused_first(plan.items);
    while let Some(item) = items.pop_front() {
        let done = ctx.unless_stopped(|| act(ctx, &item, options, &mut undos));
        match done {
            Ok(outcome) => fates.push((item.change, Fate::Attached(Box::new(outcome)))),
            Err(error) => {
                // A signal that arrives during the rollback must still stop the next target.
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

/// Rolls back a target's changes despite a pending signal, and returns that signal.
fn take_back(ctx: &Context, undos: Vec<Undo>, error: Error) -> (Error, Option<i32>) {
    let signal = pending_signal(ctx).or(signal(&error));
    if undos.is_empty() {
        return (error, signal);
    }
    ctx.interrupt.clear();
    let error = undos.into_iter().rev().fold(error, |error, undo| {
        let what = format!("{undo:?}");
        match undo.run(ctx) {
            Ok(()) => error,
            Err(why) => {
                tracing::warn!(what, "cannot roll back a change");
                error.hint(format!("not taken back: {why}"))
            }
        }
    });
    (error, signal.or(pending_signal(ctx)))
}

/// Applies one item, and records its undo.
fn act(ctx: &Context, item: &Item, options: &Options, undos: &mut Vec<Undo>) -> Result<Outcome> {
    let request = &item.request;
    let unknown = || Error::failed("there is no record of it");
    let mut record = item.record.clone();
    let new = services::admit::missing(ctx, request.network.as_ref(), &request.services)?;
    undos.extend((!new.is_empty()).then_some(Undo::Unclaim(new)));
    if let Some((before, lists)) = item.record.as_ref().zip(item.lists.clone()) {
        record = Some(access::set(ctx, before, lists, |_| {})?);
        undos.push(Undo::Relist(Box::new(before.clone())));
    }
    let recorded = || record.as_ref().ok_or_else(unknown);
    let outcome = match &item.verdict {
        Verdict::Refused(error) => return Err(again(error)),
        Verdict::New => attach::attach(ctx, request, options.wait)?,
        _ if item.services.is_some() => mend(ctx, item, options, undos)?,
        Verdict::Mend => mend(ctx, item, options, undos)?,
        Verdict::Replace => {
            let mut request = request.clone();
            request.replace = true;
            if let Some(record) = &item.record {
                request.ifname = Some(record.owner.ifname.clone());
            }
            attach::attach_exactly(ctx, &request, options.wait)?
        }
        Verdict::Repair => repair(ctx, recorded()?)?,
        Verdict::Reshape => Outcome::new(Change::Reshaped, recorded()?.clone()),
        Verdict::Update => Outcome::new(Change::Updated, recorded()?.clone()),
        Verdict::Same => Outcome::new(Change::Unchanged, recorded()?.clone()),
    };
    undos.extend(Undo::of(&outcome, item.record.as_ref()));
    reshape(ctx, item, outcome, undos)
}

/// Repeats the attach, which first recovers an interrupted replacement and then compares again. It also changes the
/// services, because a new backend needs its container's health and the routes for its answers.
fn mend(ctx: &Context, item: &Item, options: &Options, undos: &mut Vec<Undo>) -> Result<Outcome> {
    let record = item.record.as_ref();
    let of = record.and_then(|record| record.topology.as_ref());
    let mut request = item.request.clone();
    request.replace |= options.replace || of.is_some() && of == ctx.origin.topology();
    if let Some((before, services)) = record.zip(item.services.as_ref()) {
        request.ifname = Some(before.owner.ifname.clone());
        request.services.clone_from(services);
        request.no_service = services.is_empty();
        undos.push(Undo::Rejoin(Box::new(before.clone())));
    }
    attach::attach(ctx, &request, options.wait)
}

fn repair(ctx: &Context, seen: &AttachmentRecord) -> Result<Outcome> {
    let kind = netpipe_reconcile::Kind::Attachment;
    let key = keys::attachment(&seen.owner);
    let change = match repairs::repair(ctx, &Id { kind, key })? {
        true => Change::Repaired,
        false => Change::Unchanged,
    };
    // The link has another name now if the restarted target uses the recorded one.
    let mut all = ctx.registry()?.all_of_target(&seen.owner.target)?.records;
    all.retain(|now| now.owner == seen.owner || now.mac == seen.mac);
    let record = all.into_iter().max_by_key(|now| now.owner == seen.owner);
    let record = record.ok_or_else(|| Error::failed("it was detached meanwhile"))?;
    Ok(Outcome::new(change, record))
}

/// Applies traffic shaping to an attachment that was not just created with it.
fn reshape(
    ctx: &Context,
    item: &Item,
    mut outcome: Outcome,
    undos: &mut Vec<Undo>,
) -> Result<Outcome> {
    let made = [attach::Change::Attached, attach::Change::Replaced].contains(&outcome.change);
    if made && outcome.changed_in_place.is_none() {
        return Ok(outcome);
    }
    let owner = outcome.record.owner.clone();
    let is_asked = matches!(item.verdict, Verdict::Reshape | Verdict::Replace);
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

/// Copies an error.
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

/// The inverse of an applied item.
#[derive(Debug)]
pub(super) enum Undo {
    Detach(Target, IfName),
    Shorten(Box<AttachmentRecord>, Box<AttachmentRecord>),
    PutBack(Box<AttachmentRecord>),
    /// Changes the link in place, back to this record.
    Revert(Box<AttachmentRecord>),
    Reshape(Target, IfName, Option<Shape>),
    /// Restores the access lists of this record.
    Relist(Box<AttachmentRecord>),
    /// Restores the services of this record.
    Rejoin(Box<AttachmentRecord>),
    /// Removes the services that did not exist before.
    Unclaim(Claimed),
}

impl Undo {
    /// The undo for an outcome; none for a mere repair.
    pub fn of(outcome: &Outcome, before: Option<&AttachmentRecord>) -> Option<Self> {
        if let Some(before) = &outcome.changed_in_place {
            return Some(Self::Revert(before.clone()));
        }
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
            Self::Revert(before) => update::edit_attachment(ctx, &before.owner, |record| {
                // A lease may have been renewed meanwhile.
                let leases = std::mem::take(&mut record.leasing.leases);
                record.clone_from(&before);
                record.leasing.leases = leases;
                Ok(())
            })
            .map(drop),
            Self::Relist(before) => access::set(ctx, &before, before.lists(), |_| {}).map(drop),
            Self::Rejoin(before) => backend::restore(ctx, &before).map(drop),
            Self::Unclaim(new) => {
                new.undo(ctx);
                Ok(())
            }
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

/// Removes the addresses that `after` added, through the same path as crash recovery.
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

/// Restores an attachment that was replaced.
fn put_back(ctx: &Context, before: &AttachmentRecord) -> Result<()> {
    let (place, _locks) = locked(ctx, before)?;
    let now = ctx.registry()?.attachment(&before.owner)?;
    let Some(now) = now else {
        return Err(Error::failed("its record no longer exists"));
    };
    remove::take_back(ctx, Presence::Here(&place), &now, before)?;
    attach::put_back(ctx, &place, before)
}

/// Withdraws published ports from attachments that will be changed, if others are to get them.
/// So ports can move between attachments in any order.
pub(super) fn hand_over(ctx: &Context, plans: &mut [TargetPlan]) {
    let can_run = |plan: &TargetPlan| {
        let is_refused = |verdict: &Verdict| matches!(verdict, Verdict::Refused(_));
        plan.place.is_ok() && !plan.items.iter().any(|item| is_refused(&item.verdict))
    };
    let items = plans
        .iter()
        .filter(|plan| can_run(plan))
        .flat_map(|plan| &plan.items);
    let wanted: Vec<(String, Publish)> = items
        .flat_map(|item| {
            item.request
                .publish
                .iter()
                .map(|port| (item.change.name.clone(), *port))
        })
        .collect();
    let plans = plans.iter_mut().filter(|plan| can_run(plan));
    for item in plans.flat_map(|plan| &mut plan.items) {
        let (Verdict::Replace, Some(record)) = (&item.verdict, &item.record) else {
            continue;
        };
        // The ports of one service are not those of another.
        let own = match record.service_of_ports() == item.request.services.first() {
            true => item.request.publish.as_slice(),
            false => &[],
        };
        let mut kept = record.publish.clone();
        kept.retain(|port| {
            !wanted.iter().any(|(name, it)| {
                *name != item.change.name && !own.contains(it) && it.clash(port).is_some()
            })
        });
        if kept.len() < record.publish.len() {
            match ctx.unless_stopped(|| publish::set(ctx, record, kept)) {
                Ok(now) => item.record = Some(now),
                Err(error) => ctx.warn(format!("{} keeps its ports: {error}", item.change.name)),
            }
        }
    }
}
