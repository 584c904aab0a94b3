//! Runs one pass over a host's objects, for `check`, `check --repair` and `gc`.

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

/// Which objects a pass checks.
#[derive(Debug, Clone, Copy)]
pub enum ReconcileScope<'a> {
    All,
    /// Only the host's own objects, as checked at boot. Containers' attachments are left out,
    /// because their engines may not be running yet. Problems in the store's records are left out
    /// too.
    Host,
    /// One target's attachments, with their bridges, routers and NAT.
    Target(&'a Target),
}

/// The outcome for one object: its drift, and the result of its repair if one was attempted.
pub struct ObjectReconcileOutcome {
    pub kind: ObjectKind,
    pub object: Box<dyn ReconciledObject>,
    pub diff: ObjectDiff,
    pub repair: Option<Result<()>>,
}

impl ObjectReconcileOutcome {
    /// Returns whether the object is the attachment of a Docker container that is just starting or
    /// stopping. Docker deletes the attachment when it stops a container. So if the container is
    /// not running or the record is unfinished, Docker is still working on it.
    pub fn is_docker_starting_or_stopping(&self) -> bool {
        let is_absent = matches!(
            self.diff.remedy,
            Some(DriftRemedy::Start(_) | DriftRemedy::Prune)
        );
        let docker_record = self
            .object
            .attachment_record()
            .filter(|record| record.is_docker_endpoint());
        docker_record.is_some_and(|record| is_absent || record.is_unfinished())
    }
}

/// Splits a result: an interruption by a signal becomes the outer error, and any other result is
/// returned for the caller to handle.
fn propagate_interrupt<T>(result: Result<T>) -> Result<Result<T>> {
    match result {
        Err(error) if matches!(error.kind(), netpipe_base::ErrorKind::Interrupted(_)) => Err(error),
        result => Ok(result),
    }
}

/// Compares one object with the host. A failure is reported as drift, so that the other objects are
/// still checked.
pub fn compare_object_with_host(
    checker: &mut DriftChecker<'_>,
    object: &dyn ReconciledObject,
) -> Result<ObjectDiff> {
    let compared = propagate_interrupt(object.compare_with_host(checker))?;
    Ok(compared.unwrap_or_else(|error| ObjectDiff::from_lines(vec![error.to_string()])))
}

/// Compares one object, and repairs it if it differs and `repair` is set. An unreadable record is
/// never repaired.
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

/// Objects to check, each with its kind.
type ObjectsWithKinds = Vec<(ObjectKind, Box<dyn ReconciledObject>)>;

fn with_kind(kind: ObjectKind, objects: Vec<Box<dyn ReconciledObject>>) -> ObjectsWithKinds {
    objects.into_iter().map(|object| (kind, object)).collect()
}

fn list_objects_in_scope(ctx: &Context, scope: ReconcileScope<'_>) -> Result<ObjectsWithKinds> {
    // List record problems first, so that the records are corrected before the host is made to
    // match them.
    let mut objects = list_record_problems(ctx, scope)?;
    if let ReconcileScope::Target(target) = scope {
        objects.extend(list_objects_of_target(ctx, target)?);
        return Ok(objects);
    }

    for kind in ObjectKind::ALL {
        let objects_of_kind = match (kind, scope) {
            // Skip these kinds: Compose claims are only pruned, each attachment reports its own
            // missing rules, and record problems are already listed.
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
        objects.extend(with_kind(kind, objects_of_kind));
    }
    Ok(objects)
}

/// Lists the problems in the records that concern `scope`. A store that has lost changes concerns
/// every target.
fn list_record_problems(ctx: &Context, scope: ReconcileScope<'_>) -> Result<ObjectsWithKinds> {
    let mut problems = match scope {
        ReconcileScope::Host => Vec::new(),
        _ => ObjectKind::Records.list_objects(ctx)?,
    };

    let keeps_all_problems = problems.is_empty() || ctx.records.is_store_behind()?;
    if let ReconcileScope::Target(target) = scope
        && !keeps_all_problems
    {
        let target_key = WatchKey::Target(ctx.recorded_target_name(target)?);
        problems.retain(|object| object.watch_keys(ctx).contains(&target_key));
    }
    Ok(with_kind(ObjectKind::Records, problems))
}

/// Lists the bridges, NAT and routers that a target's attachments use, and then the attachments.
fn list_objects_of_target(ctx: &Context, target: &Target) -> Result<ObjectsWithKinds> {
    let attachment_list = check::load_attachments_to_check(ctx, Some(target))?;
    let records = &attachment_list.records;

    // Keep only the bridges that the attachments use. A bridge is identified by its first watch
    // key, which is its own link.
    let used_links = WatchKey::for_links(records.iter().map(|record| &record.link));
    let mut bridges = ObjectKind::Bridge.list_objects(ctx)?;
    bridges.retain(|object| {
        object
            .watch_keys(ctx)
            .first()
            .is_some_and(|key| used_links.contains(key))
    });
    let mut objects = with_kind(ObjectKind::Bridge, bridges);

    let managed_networks = netpipe_tenants::lookup::read_managed_networks(ctx)?.networks;
    let networks: Vec<_> = records
        .iter()
        .filter_map(|record| managed_networks.get(record.network.as_ref()?))
        .collect();
    if *target == Target::Host || networks.iter().any(|spec| spec.has_outbound_nat()) {
        let nat_objects = ObjectKind::Nat.list_objects(ctx)?;
        objects.extend(with_kind(ObjectKind::Nat, nat_objects));
    }

    let tenants: Vec<_> = networks
        .iter()
        .filter_map(|spec| Some(spec.tenant.as_ref()?.to_string()))
        .collect();
    let mut routers = ObjectKind::Router.list_objects(ctx)?;
    routers.retain(|object| object.name().is_some_and(|name| tenants.contains(&name)));
    objects.extend(with_kind(ObjectKind::Router, routers));

    let attachments = attachment::attachments_to_reconciled_objects(attachment_list);
    objects.extend(with_kind(ObjectKind::Attachment, attachments));
    Ok(objects)
}

/// Compares the objects in `scope` with the host, and repairs them if `repair` is set. Calls
/// `progress` with the number of finished objects and the total.
pub fn check_or_repair_scope(
    ctx: &Context,
    scope: ReconcileScope<'_>,
    repair: bool,
    progress: impl Fn(usize, usize),
) -> Result<Vec<ObjectReconcileOutcome>> {
    migration::backfill_host_addresses(ctx)?;
    let mut objects = list_objects_in_scope(ctx, scope)?;
    let mut checker = DriftChecker::new(ctx);

    // Skip address conflicts in the `Host` scope, which runs at boot, so that the boot does not
    // fail for a conflict that cannot be repaired.
    if !matches!(scope, ReconcileScope::Host) {
        let records: Vec<_> = objects
            .iter()
            .filter_map(|(_, object)| object.attachment_record())
            .collect();
        let conflicts = duplicate_addresses::list_ip_conflict_objects(
            ctx,
            &records,
            !matches!(scope, ReconcileScope::Target(_)),
        )?;
        if matches!(scope, ReconcileScope::All) {
            checker.records = Some(records.into_iter().cloned().collect());
        }
        objects.extend(
            conflicts
                .into_iter()
                .map(|object| (ObjectKind::Records, object)),
        );
    }

    let total = objects.len();
    let mut findings = Vec::with_capacity(total);
    for (index, (kind, object)) in objects.into_iter().enumerate() {
        progress(index, total);
        findings.push(check_or_repair_object(
            ctx,
            &mut checker,
            kind,
            object,
            repair,
        )?);
    }

    repair_ports_and_bridges_again(ctx, &mut checker, &mut findings)?;

    // Check multicast snooping and connection tracking last, because they depend on the other
    // repairs. These settings have no record, so they are listed only if they differ.
    if !matches!(scope, ReconcileScope::Target(_)) {
        let bridging = Box::new(SnoopingAndConntrackObject { repairs: repair });
        let finding =
            check_or_repair_object(ctx, &mut checker, ObjectKind::Rules, bridging, repair)?;
        if finding.diff.remedy.is_some() {
            findings.push(finding);
        }
    }
    Ok(findings)
}

/// Revisits the ports and bridges that were handled before the last successful repair, because
/// later repairs may have affected them.
fn repair_ports_and_bridges_again(
    ctx: &Context,
    checker: &mut DriftChecker<'_>,
    findings: &mut [ObjectReconcileOutcome],
) -> Result<()> {
    let last_repaired = findings
        .iter()
        .rposition(|finding| matches!(finding.repair, Some(Ok(()))));
    let earlier_findings = &mut findings[..last_repaired.unwrap_or(0)];

    // Retry failed port repairs: a later repair of a tunnel or an attachment may have created the
    // port's bridge.
    for finding in &mut *earlier_findings {
        if finding.kind == ObjectKind::Port && matches!(finding.repair, Some(Err(_))) {
            let result = finding.object.repair(ctx, &finding.diff);
            finding.repair = Some(propagate_interrupt(result)?);
        }
    }

    // Check the bridges again: ports that joined a bridge after its repair still lack their VLANs.
    for finding in earlier_findings {
        if finding.kind == ObjectKind::Bridge
            && let Ok(diff) = finding.object.compare_with_host(checker)
            && diff.remedy.is_some()
        {
            finding.repair = Some(propagate_interrupt(finding.object.repair(ctx, &diff))?);
            if finding.diff.remedy.is_none() {
                finding.diff = diff;
            }
        }
    }
    Ok(())
}

/// Prunes all objects of this host, and removes orphans, which have netpipe's owner mark but no
/// record. An object whose state cannot be determined is kept. Without `force`, orphans that
/// containers still use are kept too. `free_kept` frees the addresses that engines' drivers still
/// reserve, and adds a report line for each.
pub fn prune_objects_and_remove_orphans(
    ctx: &Context,
    force: bool,
    free_kept: impl Fn(&Context, &mut Vec<String>) -> Result<()>,
    progress: impl Fn(usize, usize),
) -> Result<PruneReport> {
    migration::backfill_host_addresses(ctx)?;
    let mut report = PruneReport::default();

    for kind in ObjectKind::ALL.into_iter().rev() {
        // Free the reserved addresses before pruning Compose claims, because an address keeps a
        // claim's network from being removed.
        if kind == ObjectKind::Claim {
            let freed = free_kept(ctx, &mut report.actions);
            ctx.interrupt.fail_if_interrupted()?;
            if let Err(error) = freed {
                report.errors.push(error);
            }
        }
        if kind.is_prunable() {
            prune_objects_of_kind(ctx, kind, &progress, &mut report)?;
        }
        if kind == ObjectKind::Attachment {
            services::remove_services_without_backends(ctx, &mut report)?;
        }
        kind.remove_orphans(ctx, force, &mut report)?;
    }
    Ok(report)
}

fn prune_objects_of_kind(
    ctx: &Context,
    kind: ObjectKind,
    progress: impl Fn(usize, usize),
    report: &mut PruneReport,
) -> Result<()> {
    let objects = kind.list_objects(ctx)?;
    let total = objects.len();
    // Skip an engine once it is unreachable, or every one of its containers would wait for the
    // timeout.
    let mut unreachable_engines = HashSet::new();

    for (index, object) in objects.into_iter().enumerate() {
        ctx.interrupt.fail_if_interrupted()?;
        progress(index, total);
        let record = object.attachment_record();
        let record = record.filter(|record| matches!(record.owner.target, Target::Container(_)));
        let engine = record.map(|record| record.engine.clone());
        if engine.is_some() && unreachable_engines.contains(&engine) {
            continue;
        }

        let owner = object
            .attachment_record()
            .map(|record| record.owner.clone());
        let label = object.label();
        match object.prune(ctx) {
            Ok(None) => {}
            Ok(Some(outcome)) => {
                if matches!(outcome, PruneOutcome::Released(_))
                    && let Some(owner) = owner
                {
                    report.released.push(owner);
                }
                report.actions.push(format!("{label}: {outcome}"));
            }
            Err(error) => {
                if error.kind() == netpipe_base::ErrorKind::Unreachable {
                    unreachable_engines.insert(engine);
                }
                report.errors.push(Error::with_prefix(error, &label));
            }
        }
    }
    Ok(())
}
