//! One pass over the objects of a host: `check`, `check --repair` and `gc`.

use std::collections::HashSet;

use crate::bridge_defaults::SnoopingAndConntrackObject;
use crate::kind::ObjectKind;
use crate::object::{
    DriftRemedy, ObjectDiff, PruneOutcome, PruneReport, ReconciledObject, WatchKey,
};
use crate::{attachment, duplicate_addresses, services};
use netpipe_attach::check::{self, DriftChecker};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::address::migration;
use netpipe_spec::Target;

/// The objects that a pass looks at.
#[derive(Debug, Clone, Copy)]
pub enum ReconcileScope<'a> {
    All,
    /// All but the attachments of containers, whose engines may not run yet.
    Host,
    /// The attachments of a target, their bridges, routers and NAT.
    Target(&'a Target),
}

/// An object, how it differed, and the result of its repair if one was tried.
pub struct ObjectReconcileOutcome {
    pub kind: ObjectKind,
    pub object: Box<dyn ReconciledObject>,
    pub diff: ObjectDiff,
    pub repair: Option<Result<()>>,
}

impl ObjectReconcileOutcome {
    /// Whether Docker is starting or stopping its container. A stopped one has no attachment.
    pub fn is_docker_starting_or_stopping(&self) -> bool {
        let is_absent = matches!(
            self.diff.remedy,
            Some(DriftRemedy::Start(_) | DriftRemedy::Prune)
        );
        let of_docker = self
            .object
            .attachment_record()
            .filter(|it| it.is_docker_endpoint());
        of_docker.is_some_and(|it| is_absent || it.is_unfinished())
    }
}

/// Passes a signal on, and leaves every other error to the caller.
fn propagate_interrupt<T>(result: Result<T>) -> Result<Result<T>> {
    match result {
        Err(error) if matches!(error.kind(), netpipe_base::ErrorKind::Interrupted(_)) => Err(error),
        result => Ok(result),
    }
}

/// Compares one object. A failure counts as a difference, so that it hides no other object.
pub fn compare_object_with_host(
    checker: &mut DriftChecker<'_>,
    object: &dyn ReconciledObject,
) -> Result<ObjectDiff> {
    let compared = propagate_interrupt(object.compare_with_host(checker))?;
    Ok(compared.unwrap_or_else(|error| ObjectDiff::from_lines(vec![error.to_string()])))
}

/// Compares one object, and repairs it if it differs and `repair` is set.
pub fn check_or_repair_object(
    ctx: &Context,
    checker: &mut DriftChecker<'_>,
    kind: ObjectKind,
    object: Box<dyn ReconciledObject>,
    repair: bool,
) -> Result<ObjectReconcileOutcome> {
    ctx.interrupt.fail_if_interrupted()?;
    let diff = compare_object_with_host(checker, &*object)?;
    let repair = match &diff.remedy {
        Some(remedy) if repair && *remedy != DriftRemedy::Unreadable => {
            checker.clear_cache();
            Some(propagate_interrupt(object.repair(ctx, &diff))?)
        }
        _ => None,
    };
    Ok(ObjectReconcileOutcome {
        kind,
        object,
        diff,
        repair,
    })
}

fn list_objects_in_scope(
    ctx: &Context,
    scope: ReconcileScope<'_>,
) -> Result<Vec<(ObjectKind, Box<dyn ReconciledObject>)>> {
    let of_kind = |kind| move |object| (kind, object);
    // The records are put right before the host is made to match them.
    let mut wrong = match scope {
        ReconcileScope::Host => Vec::new(),
        _ => ObjectKind::Records.list_objects(ctx)?,
    };
    if let (ReconcileScope::Target(target), false) =
        (scope, wrong.is_empty() || ctx.records.is_store_behind()?)
    {
        let own = WatchKey::Target(ctx.recorded_target_name(target)?);
        wrong.retain(|one| one.watch_keys(ctx).contains(&own));
    }
    let mut all: Vec<_> = wrong
        .into_iter()
        .map(of_kind(ObjectKind::Records))
        .collect();
    if let ReconcileScope::Target(target) = scope {
        let found = check::load_attachments_to_check(ctx, Some(target))?;
        let used = WatchKey::for_links(found.records.iter().map(|record| &record.link));
        let mut bridges = ObjectKind::Bridge.list_objects(ctx)?;
        bridges.retain(|one| {
            one.watch_keys(ctx)
                .first()
                .is_some_and(|it| used.contains(it))
        });
        all.extend(bridges.into_iter().map(of_kind(ObjectKind::Bridge)));
        let served = netpipe_tenants::lookup::read_managed_networks(ctx)?.networks;
        let networks = found
            .records
            .iter()
            .filter_map(|one| served.get(one.network.as_ref()?));
        let networks: Vec<_> = networks.collect();
        if *target == Target::Host || networks.iter().any(|spec| spec.has_outbound_nat()) {
            all.extend(
                ObjectKind::Nat
                    .list_objects(ctx)?
                    .into_iter()
                    .map(of_kind(ObjectKind::Nat)),
            );
        }
        let tenants: Vec<_> = networks
            .iter()
            .filter_map(|spec| Some(spec.tenant.as_ref()?.to_string()))
            .collect();
        let mut routers = ObjectKind::Router.list_objects(ctx)?;
        routers.retain(|one| one.name().is_some_and(|name| tenants.contains(&name)));
        all.extend(routers.into_iter().map(of_kind(ObjectKind::Router)));
        let attachments = attachment::attachments_to_reconciled_objects(found).into_iter();
        all.extend(attachments.map(of_kind(ObjectKind::Attachment)));
        return Ok(all);
    }
    for kind in ObjectKind::ALL {
        let objects = match (kind, scope) {
            // Claims are only pruned, and each attachment reports the rules that it lacks.
            (ObjectKind::Claim | ObjectKind::Rules | ObjectKind::Records, _) => continue,
            (ObjectKind::Attachment, ReconcileScope::Host) => {
                attachment::attachments_to_reconciled_objects(
                    ctx.registry()?.attachment_list_of_target(&Target::Host)?,
                )
            }
            (ObjectKind::Attachment, _) => attachment::attachments_to_reconciled_objects(
                check::load_attachments_to_check(ctx, None)?,
            ),
            _ => kind.list_objects(ctx)?,
        };
        all.extend(objects.into_iter().map(of_kind(kind)));
    }
    Ok(all)
}

/// Compares the objects of a scope, and repairs them if asked. `progress` gets how many of how many
/// are done.
pub fn check_or_repair_scope(
    ctx: &Context,
    scope: ReconcileScope<'_>,
    repair: bool,
    progress: impl Fn(usize, usize),
) -> Result<Vec<ObjectReconcileOutcome>> {
    migration::backfill_host_addresses(ctx)?;
    let mut all = list_objects_in_scope(ctx, scope)?;
    let mut checker = DriftChecker::new(ctx);
    // A boot does not fail for a conflict that it cannot repair.
    if !matches!(scope, ReconcileScope::Host) {
        let records: Vec<_> = all
            .iter()
            .filter_map(|(_, one)| one.attachment_record())
            .collect();
        let found = duplicate_addresses::list_ip_conflict_objects(
            ctx,
            &records,
            !matches!(scope, ReconcileScope::Target(_)),
        )?;
        if matches!(scope, ReconcileScope::All) {
            checker.records = Some(records.into_iter().cloned().collect());
        }
        all.extend(found.into_iter().map(|one| (ObjectKind::Records, one)));
    }
    let total = all.len();
    let mut findings = Vec::with_capacity(total);
    for (nth, (kind, object)) in all.into_iter().enumerate() {
        progress(nth, total);
        findings.push(check_or_repair_object(
            ctx,
            &mut checker,
            kind,
            object,
            repair,
        )?);
    }
    // A port's bridge may be one that a tunnel or an attachment has made since.
    let mut repaired = findings.iter();
    let last = repaired.rposition(|one| matches!(one.repair, Some(Ok(()))));
    for one in &mut findings[..last.unwrap_or(0)] {
        if one.kind == ObjectKind::Port && matches!(one.repair, Some(Err(_))) {
            one.repair = Some(propagate_interrupt(one.object.repair(ctx, &one.diff))?);
        }
    }
    // Ports that have joined a bridge since its repair lack their VLANs.
    for one in &mut findings[..last.unwrap_or(0)] {
        if one.kind == ObjectKind::Bridge
            && let Ok(diff) = one.object.compare_with_host(&mut checker)
            && diff.remedy.is_some()
        {
            one.repair = Some(propagate_interrupt(one.object.repair(ctx, &diff))?);
            if one.diff.remedy.is_none() {
                one.diff = diff;
            }
        }
    }

    // It follows from what the other repairs have left. It has no record, so it is listed only if it differs.
    if !matches!(scope, ReconcileScope::Target(_)) {
        let bridging = Box::new(SnoopingAndConntrackObject { repairs: repair });
        let compared =
            check_or_repair_object(ctx, &mut checker, ObjectKind::Rules, bridging, repair)?;
        findings.extend(compared.diff.remedy.is_some().then_some(compared));
    }
    Ok(findings)
}

/// Prunes all objects of this host, and removes orphans. Objects that cannot be judged stay, and
/// without `force` so do the orphans that containers use. `free_kept` frees the addresses that engines'
/// drivers keep, and adds a line for each.
pub fn prune_objects_and_remove_orphans(
    ctx: &Context,
    force: bool,
    free_kept: impl Fn(&Context, &mut Vec<String>) -> Result<()>,
    progress: impl Fn(usize, usize),
) -> Result<PruneReport> {
    migration::backfill_host_addresses(ctx)?;
    let mut pruned = PruneReport::default();
    for kind in ObjectKind::ALL.into_iter().rev() {
        // A kept address would keep a claim's network from being removed.
        if kind == ObjectKind::Claim {
            let freed = free_kept(ctx, &mut pruned.done);
            ctx.interrupt.fail_if_interrupted()?;
            pruned.errors.extend(freed.err());
        }
        if kind.is_prunable() {
            prune_objects_of_kind(ctx, kind, &progress, &mut pruned)?;
        }
        if kind == ObjectKind::Attachment {
            services::remove_services_without_backends(ctx, &mut pruned)?;
        }
        kind.remove_orphans(ctx, force, &mut pruned)?;
    }
    Ok(pruned)
}

fn prune_objects_of_kind(
    ctx: &Context,
    kind: ObjectKind,
    progress: impl Fn(usize, usize),
    pruned: &mut PruneReport,
) -> Result<()> {
    let all = kind.list_objects(ctx)?;
    let total = all.len();
    // An engine that hangs would hang once for every container.
    let mut silent = HashSet::new();
    for (nth, object) in all.into_iter().enumerate() {
        ctx.interrupt.fail_if_interrupted()?;
        progress(nth, total);
        let record = object.attachment_record();
        let record = record.filter(|record| matches!(record.owner.target, Target::Container(_)));
        let engine = record.map(|record| record.engine.clone());
        if engine.is_some() && silent.contains(&engine) {
            continue;
        }
        let owner = object
            .attachment_record()
            .map(|record| record.owner.clone());
        let label = object.label();
        match object.prune(ctx) {
            Ok(done) => {
                let is_released = matches!(done, Some(PruneOutcome::Released(_)));
                pruned.released.extend(owner.filter(|_| is_released));
                pruned.done.extend(done.map(|it| format!("{label}: {it}")));
            }
            Err(error) => {
                if error.kind() == netpipe_base::ErrorKind::Unreachable {
                    silent.insert(engine);
                }
                pruned.errors.push(Error::with_prefix(error, &label));
            }
        }
    }
    Ok(())
}
