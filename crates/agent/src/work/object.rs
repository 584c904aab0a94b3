//! The agent as a caller of the reconciler: when it repairs or prunes one object, and when it waits.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::{Work, docker, leases, real};
use crate::inbox::{GRACE, Hint, IDLE, Key};
use crate::queue::{GATHER, Outcome};
use crate::status::Subject;
use netpipe_attach::check::Checker;
use netpipe_attach::services::backend;
use netpipe_base::{Kind, Result, locked};
use netpipe_context::Context;
use netpipe_context::agent::What;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_reconcile::{Diff, Id, Object, Remedy, Removal, Topic};
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_spec::{Health, LinkKind, Target, TenantName};
use netpipe_tenants::{Depth, Scope, access, lookup, router, services};

/// The pause before an object is looked at again whose lock a command has held for very long.
const LOCKED: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Repair,
    Prune,
    /// Prune it unless its container is replaced soon.
    PruneAfterGrace,
    /// Only an administrator can decide.
    Report,
}

fn is_container(record: &AttachmentRecord) -> bool {
    matches!(record.owner.target, Target::Container(_))
}

/// The action for a difference; `None` if the host is as it should be for now.
fn action(diff: &Diff, record: Option<&AttachmentRecord>, boot_id: &str) -> Option<Action> {
    Some(match (diff.remedy.as_ref()?, record) {
        (Remedy::Repair, _) if diff.may_be_meant => return None,
        (Remedy::Repair, _) => Action::Repair,
        (Remedy::Unknown | Remedy::Unreadable | Remedy::Choose | Remedy::FreePort, _) => {
            Action::Report
        }
        (Remedy::Start(_), record) => {
            let holds = |one: &&AttachmentRecord| {
                one.is_unfinished() || matches!(one.kind, LinkKind::Phys | LinkKind::Ovs)
            };
            record.filter(holds).map(|_| Action::Prune)?
        }
        (Remedy::Prune, None) => Action::Prune,
        // An engine that connects its containers itself asks for the same addresses after a boot.
        (Remedy::Prune, Some(one))
            if one.sandbox.is_some() && one.boot_id != boot_id && !one.is_dockers() =>
        {
            return None;
        }
        (Remedy::Prune, Some(one)) if is_container(one) => Action::PruneAfterGrace,
        // A namespace may be made again under its name; `gc` gives it up.
        (Remedy::Prune, Some(_)) => Action::Report,
    })
}

/// The engines that have to be asked about an attachment.
fn engines(ctx: &Context, record: &AttachmentRecord) -> Vec<PathBuf> {
    let mut ends: Vec<_> = record.far().into_iter().chain([record.clone()]).collect();
    ends.retain(|end| is_container(end) && (end.sandbox.is_none() || end.is_dockers()));
    let default = || ctx.engine().map(|one| one.address()).unwrap_or_default();
    let sockets = ends
        .into_iter()
        .map(|end| end.engine.map_or_else(default, |it| ctx.engine_socket(&it)));
    sockets.map(PathBuf::from).collect()
}

/// Has the namespaces of an attachment watched. If one cannot be entered, the comparison says why.
fn watch_namespaces(work: &Work, ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    for end in record.far().iter().chain([record]) {
        if !end.is_host()
            && !work.watches.has_namespace(end.netns_cookie)
            && let Ok(Some(place)) = target_state::of(ctx, end).map(|state| state.place())
        {
            let mut netlink = ctx.host_netlink()?;
            work.watches
                .add_namespace(&mut netlink, &place.netns, None)?;
        }
    }
    Ok(())
}

/// Marks a backend or a listed container as stopped whose namespace has ended, so that it is sent nothing. Its engine
/// may not report that, and a namespace has no engine.
fn stop_ended_backend(work: &Work, reader: &Context, record: &AttachmentRecord) -> Result<()> {
    if record
        .followed_health()
        .is_none_or(|it| it == Health::Stopped)
        || record.awaits_engine()
        || record.is_unfinished()
        || work.watches.has_namespace(record.netns_cookie)
        || record.boot_id == reader.boot_id()? && reader.namespace(record.netns_cookie).is_some()
    {
        return Ok(());
    }
    let ctx = work.context(None)?;
    let _lock = ctx.lock_target(&record.owner.target)?;
    // A restart may have given it a new namespace meanwhile.
    if ctx.registry()?.attachment(&record.owner)?.as_ref() == Some(record) {
        let written = backend::set_health(&ctx, &record.owner, Health::Stopped);
        work.finish(&ctx, written)?;
    }
    Ok(())
}

fn look(ctx: &Context, object: &dyn Object, depth: Depth) -> Result<Option<(Action, Diff)>> {
    let mut checker = Checker::for_one(ctx);
    checker.depth = depth;
    let diff = netpipe_reconcile::compare(&mut checker, object)?;
    let action = action(&diff, object.attachment(), ctx.boot_id()?);
    Ok(action.map(|action| (action, diff)))
}

/// Brings one object to its record. The first look costs the store nothing, and mostly ends it.
pub(super) fn reconcile(work: &Work, id: &Id, subject: &mut Subject) -> Result<Outcome> {
    if !work.inbox.take_thorough(id) {
        return reconcile_to(work, id, subject, Depth::Frame);
    }
    let outcome = reconcile_to(work, id, subject, Depth::Whole);
    if !matches!(outcome, Ok(Outcome::Done)) {
        work.inbox.ask_for_thorough(&Key::Object(id.clone()));
    }
    outcome
}

fn reconcile_to(work: &Work, id: &Id, subject: &mut Subject, depth: Depth) -> Result<Outcome> {
    let key = Key::Object(id.clone());
    let gone_since = locked(&work.memory.gone).remove(id);
    let reader = work.reader(None)?;
    let Some(object) = id.find(&reader)? else {
        work.inbox.unsubscribe(&key);
        leases::notice(work, id, None);
        return Ok(Outcome::Done);
    };
    subject.label = object.label();
    let is_new = work.subscribe(key, object.topics(&reader));
    let name = object.name().and_then(|name| name.parse().ok());
    let tenant = name.filter(|_| id.kind == netpipe_reconcile::Kind::Router);
    if let Some(netns) = object.namespace(&reader) {
        work.watches
            .add_namespace(&mut reader.host_netlink()?, &netns, tenant.clone())?;
    }
    leases::notice(work, id, object.attachment());
    if let Some(tenant) = tenant.filter(|_| reader.overlay().is_some()) {
        work.inbox.add(Key::Idle(tenant), IDLE);
    }
    let mut engines = Vec::new();
    if let Some(record) = object.attachment() {
        subject.owner = Some(record.owner.clone());
        engines = self::engines(&reader, record);
        let may_ask = engines.iter().all(|socket| work.answers(socket));
        // A watched namespace needs no scan. Later, the end of one must not wait for an engine.
        if is_new && may_ask && record.followed_health().is_some() {
            watch_namespaces(work, &reader, record)?;
        }
        stop_ended_backend(work, &reader, record)?;
        if !may_ask {
            return Ok(Outcome::Done);
        }
        watch_namespaces(work, &reader, record)?;
    }
    let Some((action, diff)) = work.finish(&reader, look(&reader, &*object, depth))? else {
        return Ok(Outcome::Done);
    };
    let is_unknown = diff.remedy == Some(Remedy::Unknown);
    for socket in engines.iter().filter(|_| is_unknown) {
        // An engine that hangs is one problem, and not one for each of its containers.
        if docker::probe(work, &real(socket)).is_err() {
            work.inbox.add(Key::Engine(real(socket)), Duration::ZERO);
            return Ok(Outcome::Done);
        }
    }
    if action == Action::PruneAfterGrace {
        let since = gone_since.unwrap_or_else(Instant::now);
        locked(&work.memory.gone).insert(id.clone(), since);
        let boot_id = reader.boot_id()?;
        let is_old = object
            .attachment()
            .is_some_and(|one| one.boot_id != boot_id);
        let left = GRACE.checked_sub(since.elapsed());
        if let Some(left) = left.or_else(|| work.memory.boot.delay(is_old)) {
            return Ok(Outcome::Again(left));
        }
    }
    let ctx = work.context(None)?;
    match object.await_commands(&ctx) {
        Err(error) if error.kind() == Kind::Unreachable => return Ok(Outcome::Again(LOCKED)),
        waited => waited?,
    }
    if let Some(paused) = work.paused(&netpipe_reconcile::names(&ctx, &*object))? {
        return Ok(paused);
    }
    if let Some(record) = object.attachment().filter(|one| one.is_dockers())
        && action == Action::Repair
    {
        // Docker may be taking the link away. It answers when it has, and the record goes then.
        match docker::sync(work, &ctx, &record.owner.target.to_string(), Hint::Started) {
            Err(error) if error.kind() == Kind::NotFound => return Ok(Outcome::Done),
            Err(error) if error.kind() == Kind::Unreachable => return Err(error),
            // One link's failure is reported by the container's own key.
            synced => drop(work.finish(&ctx, synced)),
        }
    }
    work.finish(&ctx, act(work, &ctx, id, depth, action, subject))
}

/// Whether a difference outlasts the command that may have begun since the last wait. It cannot be compared
/// under the locks: an engine that is asked may itself wait for them.
fn lasts(ctx: &Context, id: &Id, depth: Depth, object: &dyn Object, diff: &Diff) -> Result<bool> {
    match object.await_commands(ctx) {
        Err(error) if error.kind() == Kind::Unreachable => return Ok(false),
        waited => waited?,
    }
    let now = id.find(ctx)?.map(|object| look(ctx, &*object, depth));
    let now = now.transpose()?.flatten();
    Ok(now.is_some_and(|(_, now)| now.lines == diff.lines))
}

/// Whether a running container has a veth pair to a namespace that has only lost its name.
fn is_pair_alive(ctx: &Context, object: &dyn Object) -> Result<bool> {
    let Some((near, far)) = object.attachment().and_then(|one| Some((one, one.far()?))) else {
        return Ok(false);
    };
    let state = target_state::of(ctx, &far)?;
    Ok(matches!(state, TargetState::Gone(_))
        && !target_state::is_abandoned(ctx, &far, &state)?
        && matches!(target_state::of(ctx, near)?, TargetState::Here(_)))
}

/// Looks again, now that no command is at work, and acts if the action is still the same.
fn act(
    work: &Work,
    ctx: &Context,
    id: &Id,
    depth: Depth,
    seen: Action,
    subject: &Subject,
) -> Result<Outcome> {
    let Some(object) = id.find(ctx)? else {
        return Ok(Outcome::Done);
    };
    let diff = match look(ctx, &*object, depth)? {
        Some((action, diff)) if action == seen => diff,
        Some(_) => return Ok(Outcome::Again(GATHER)),
        None => return Ok(Outcome::Done),
    };
    if seen == Action::Repair && !lasts(ctx, id, depth, &*object, &diff)? {
        return Ok(Outcome::Again(GATHER));
    }
    let differences = diff.lines.join("; ");
    let report = |what, detail: &str| work.reporter.report(&subject.event(what, detail));
    match seen {
        Action::Report => Ok(Outcome::Failed(differences)),
        Action::PruneAfterGrace if is_pair_alive(ctx, &*object)? => {
            Ok(Outcome::Failed(differences))
        }
        Action::Prune | Action::PruneAfterGrace => {
            let of_docker = object.attachment().filter(|one| one.is_dockers());
            let engines = of_docker.map(|record| engines(ctx, record));
            match object.prune(ctx)? {
                Some(Removal::Released(why)) => report(What::Released, why),
                Some(Removal::Other(what)) => report(What::Released, &what),
                None => return Ok(Outcome::Done),
            }
            // Its addresses are still reserved for Docker.
            for socket in engines.into_iter().flatten() {
                work.inbox.add(Key::Engine(socket), Duration::ZERO);
            }
            Ok(Outcome::Done)
        }
        Action::Repair => match object.repair(ctx, &diff) {
            Ok(()) => {
                report(What::Repaired, &differences);
                // A container that restarts often fights nobody.
                Ok(match diff.restarted {
                    true => Outcome::Again(GATHER),
                    false => Outcome::Repaired(differences),
                })
            }
            Err(error) => {
                // It may have been removed meanwhile, or its target may have ended.
                let now = id.find(ctx)?.map(|object| look(ctx, &*object, depth));
                match now.transpose()?.flatten() {
                    Some((Action::Repair, _)) => Err(error),
                    _ => Ok(Outcome::Again(GATHER)),
                }
            }
        },
    }
}

/// Has a router repaired if a command was killed after it had recorded an attachment's new lists, names or health. If that
/// cannot be told, the router's comparison reports why.
pub(super) fn compare_lists(work: &Work, owner: &Owner) -> Outcome {
    let differs = || -> Result<bool> {
        let ctx = work.reader(None)?;
        let record = ctx.registry()?.attachment(owner)?;
        let record = record.filter(|it| !it.is_unfinished());
        record.map_or(Ok(false), |it| {
            Ok(access::differs(&ctx, &it)? || services::differs(&ctx, &it)?)
        })
    };
    if differs().unwrap_or(true) {
        work.inbox
            .add(Key::Kind(netpipe_reconcile::Kind::Router), Duration::ZERO);
    }
    Outcome::Done
}

/// Has a whole router compared, unless the link that has changed is as it should be.
pub(super) fn compare_port(work: &Work, tenant: &TenantName, cookie: u64, index: u32) -> Outcome {
    let is_right = |ctx| router::compare::is_port_right(&ctx, tenant, index);
    if !work.reader(None).and_then(is_right).unwrap_or(false) {
        work.inbox.publish(&[Topic::Namespace(cookie)].into());
    }
    Outcome::Done
}

/// It changes no list, so a pause does not hold it up.
pub(super) fn judge_again(work: &Work) -> Result<Outcome> {
    access::judge_again(&work.reader(None)?).map(|()| Outcome::Done)
}

/// Removes a router that has had no container for a while. That is no repair, so it is not reported.
pub(super) fn remove_idle(work: &Work, tenant: &TenantName) -> Result<Outcome> {
    if let Some(paused) = work.paused(&[tenant.to_string()])? {
        return Ok(paused);
    }
    if !lookup::needs_router(&work.reader(None)?, tenant)? {
        let ctx = work.context(None)?;
        let force = false;
        let scope = Scope::UnusedRouter { tenant, force };
        work.finish(&ctx, netpipe_tenants::converge(&ctx, scope))?;
    }
    Ok(Outcome::Done)
}
