//! One pass over the objects of a host: `check`, `check --repair` and `gc`.

use std::collections::HashSet;

use crate::bridging::Bridging;
use crate::kind::Kind;
use crate::object::{Diff, Object, Pruned, Remedy, Removal, Topic};
use crate::{attachment, services, twice};
use netpipe_attach::check::{self, Checker};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::address::migration;
use netpipe_spec::Target;

/// The objects that a pass looks at.
#[derive(Debug, Clone, Copy)]
pub enum Scope<'a> {
    All,
    /// All but the attachments of containers, whose engines may not run yet.
    Host,
    /// The attachments of a target, their bridges, routers and NAT.
    Target(&'a Target),
}

/// An object, how it differed, and the result of its repair if one was tried.
pub struct Compared {
    pub kind: Kind,
    pub object: Box<dyn Object>,
    pub diff: Diff,
    pub repair: Option<Result<()>>,
}

impl Compared {
    /// Whether Docker is starting or stopping its container. A stopped one has no attachment.
    pub fn is_passing(&self) -> bool {
        let is_absent = matches!(self.diff.remedy, Some(Remedy::Start(_) | Remedy::Prune));
        let of_docker = self.object.attachment().filter(|it| it.is_dockers());
        of_docker.is_some_and(|it| is_absent || it.is_unfinished())
    }
}

/// Passes a signal on, and leaves every other error to the caller.
fn unless_interrupted<T>(result: Result<T>) -> Result<Result<T>> {
    match result {
        Err(error) if matches!(error.kind(), netpipe_base::Kind::Interrupted(_)) => Err(error),
        result => Ok(result),
    }
}

/// Compares one object. A failure counts as a difference, so that it hides no other object.
pub fn compare(checker: &mut Checker<'_>, object: &dyn Object) -> Result<Diff> {
    let compared = unless_interrupted(object.compare(checker))?;
    Ok(compared.unwrap_or_else(|error| Diff::of(vec![error.to_string()])))
}

/// Compares one object, and repairs it if it differs and `repair` is set.
pub fn reconcile(
    ctx: &Context,
    checker: &mut Checker<'_>,
    kind: Kind,
    object: Box<dyn Object>,
    repair: bool,
) -> Result<Compared> {
    ctx.interrupt.check()?;
    let diff = compare(checker, &*object)?;
    let repair = match &diff.remedy {
        Some(remedy) if repair && *remedy != Remedy::Unreadable => {
            checker.forget();
            Some(unless_interrupted(object.repair(ctx, &diff))?)
        }
        _ => None,
    };
    Ok(Compared {
        kind,
        object,
        diff,
        repair,
    })
}

fn chosen(ctx: &Context, scope: Scope<'_>) -> Result<Vec<(Kind, Box<dyn Object>)>> {
    let of_kind = |kind| move |object| (kind, object);
    // The records are put right before the host is made to match them.
    let mut wrong = match scope {
        Scope::Host => Vec::new(),
        _ => Kind::Records.objects(ctx)?,
    };
    if let (Scope::Target(target), false) =
        (scope, wrong.is_empty() || ctx.records.is_store_behind()?)
    {
        let own = Topic::Target(ctx.recorded(target)?);
        wrong.retain(|one| one.topics(ctx).contains(&own));
    }
    let mut all: Vec<_> = wrong.into_iter().map(of_kind(Kind::Records)).collect();
    if let Scope::Target(target) = scope {
        let found = check::records(ctx, Some(target))?;
        let used = Topic::links(found.records.iter().map(|record| &record.link));
        let mut bridges = Kind::Bridge.objects(ctx)?;
        bridges.retain(|one| one.topics(ctx).first().is_some_and(|it| used.contains(it)));
        all.extend(bridges.into_iter().map(of_kind(Kind::Bridge)));
        let served = netpipe_tenants::lookup::networks(ctx)?.networks;
        let networks = found
            .records
            .iter()
            .filter_map(|one| served.get(one.network.as_ref()?));
        let networks: Vec<_> = networks.collect();
        if *target == Target::Host || networks.iter().any(|spec| spec.has_way_out()) {
            all.extend(Kind::Nat.objects(ctx)?.into_iter().map(of_kind(Kind::Nat)));
        }
        let tenants: Vec<_> = networks
            .iter()
            .filter_map(|spec| Some(spec.tenant.as_ref()?.to_string()))
            .collect();
        let mut routers = Kind::Router.objects(ctx)?;
        routers.retain(|one| one.name().is_some_and(|name| tenants.contains(&name)));
        all.extend(routers.into_iter().map(of_kind(Kind::Router)));
        let attachments = attachment::of(found).into_iter();
        all.extend(attachments.map(of_kind(Kind::Attachment)));
        return Ok(all);
    }
    for kind in Kind::ALL {
        let objects = match (kind, scope) {
            // Claims are only pruned, and each attachment reports the rules that it lacks.
            (Kind::Claim | Kind::Rules | Kind::Records, _) => continue,
            (Kind::Attachment, Scope::Host) => {
                attachment::of(ctx.registry()?.all_of_target(&Target::Host)?)
            }
            (Kind::Attachment, _) => attachment::of(check::records(ctx, None)?),
            _ => kind.objects(ctx)?,
        };
        all.extend(objects.into_iter().map(of_kind(kind)));
    }
    Ok(all)
}

/// Compares the objects of a scope, and repairs them if asked. `progress` gets how many of how many
/// are done.
pub fn check(
    ctx: &Context,
    scope: Scope<'_>,
    repair: bool,
    progress: impl Fn(usize, usize),
) -> Result<Vec<Compared>> {
    migration::run(ctx)?;
    let mut all = chosen(ctx, scope)?;
    let mut checker = Checker::new(ctx);
    // A boot does not fail for a conflict that it cannot repair.
    if !matches!(scope, Scope::Host) {
        let records: Vec<_> = all.iter().filter_map(|(_, one)| one.attachment()).collect();
        let found = twice::of(ctx, &records, !matches!(scope, Scope::Target(_)))?;
        if matches!(scope, Scope::All) {
            checker.records = Some(records.into_iter().cloned().collect());
        }
        all.extend(found.into_iter().map(|one| (Kind::Records, one)));
    }
    let total = all.len();
    let mut findings = Vec::with_capacity(total);
    for (nth, (kind, object)) in all.into_iter().enumerate() {
        progress(nth, total);
        findings.push(reconcile(ctx, &mut checker, kind, object, repair)?);
    }
    // A port's bridge may be one that a tunnel or an attachment has made since.
    let mut repaired = findings.iter();
    let last = repaired.rposition(|one| matches!(one.repair, Some(Ok(()))));
    for one in &mut findings[..last.unwrap_or(0)] {
        if one.kind == Kind::Port && matches!(one.repair, Some(Err(_))) {
            one.repair = Some(unless_interrupted(one.object.repair(ctx, &one.diff))?);
        }
    }
    // Ports that have joined a bridge since its repair lack their VLANs.
    for one in &mut findings[..last.unwrap_or(0)] {
        if one.kind == Kind::Bridge
            && let Ok(diff) = one.object.compare(&mut checker)
            && diff.remedy.is_some()
        {
            one.repair = Some(unless_interrupted(one.object.repair(ctx, &diff))?);
            if one.diff.remedy.is_none() {
                one.diff = diff;
            }
        }
    }

    // It follows from what the other repairs have left. It has no record, so it is listed only if it differs.
    if !matches!(scope, Scope::Target(_)) {
        let bridging = Box::new(Bridging { repairs: repair });
        let compared = reconcile(ctx, &mut checker, Kind::Rules, bridging, repair)?;
        findings.extend(compared.diff.remedy.is_some().then_some(compared));
    }
    Ok(findings)
}

/// Prunes all objects of this host, and removes orphans. Objects that cannot be judged stay, and
/// without `force` so do the orphans that containers use. `free_kept` frees the addresses that engines'
/// drivers keep, and adds a line for each.
pub fn gc(
    ctx: &Context,
    force: bool,
    free_kept: impl Fn(&Context, &mut Vec<String>) -> Result<()>,
    progress: impl Fn(usize, usize),
) -> Result<Pruned> {
    migration::run(ctx)?;
    let mut pruned = Pruned::default();
    for kind in Kind::ALL.into_iter().rev() {
        // A kept address would keep a claim's network from being removed.
        if kind == Kind::Claim {
            let freed = free_kept(ctx, &mut pruned.done);
            ctx.interrupt.check()?;
            pruned.errors.extend(freed.err());
        }
        if kind.is_pruned() {
            prune(ctx, kind, &progress, &mut pruned)?;
        }
        if kind == Kind::Attachment {
            services::collect(ctx, &mut pruned)?;
        }
        kind.remove_orphans(ctx, force, &mut pruned)?;
    }
    Ok(pruned)
}

fn prune(
    ctx: &Context,
    kind: Kind,
    progress: impl Fn(usize, usize),
    pruned: &mut Pruned,
) -> Result<()> {
    let all = kind.objects(ctx)?;
    let total = all.len();
    // An engine that hangs would hang once for every container.
    let mut silent = HashSet::new();
    for (nth, object) in all.into_iter().enumerate() {
        ctx.interrupt.check()?;
        progress(nth, total);
        let record = object.attachment();
        let record = record.filter(|record| matches!(record.owner.target, Target::Container(_)));
        let engine = record.map(|record| record.engine.clone());
        if engine.is_some() && silent.contains(&engine) {
            continue;
        }
        let owner = object.attachment().map(|record| record.owner.clone());
        let label = object.label();
        match object.prune(ctx) {
            Ok(done) => {
                let is_released = matches!(done, Some(Removal::Released(_)));
                pruned.released.extend(owner.filter(|_| is_released));
                pruned.done.extend(done.map(|it| format!("{label}: {it}")));
            }
            Err(error) => {
                if error.kind() == netpipe_base::Kind::Unreachable {
                    silent.insert(engine);
                }
                pruned.errors.push(Error::while_doing(error, &label));
            }
        }
    }
    Ok(())
}
