//! Runs one pass over everything that netpipe has recorded on this host, for `netpipe check` and
//! `netpipe gc`.
//!
//! `check_or_repair_scope` takes the objects in the order in which they depend on each other, so a
//! bridge comes before the attachments on it. `prune_objects_and_remove_orphans` takes them in the
//! opposite order, and *prunes* those that are abandoned. One object's failure does not stop the
//! others.

use std::collections::{HashMap, HashSet};

use crate::bridge_defaults::{BridgeDefaultsDriftPolicy, ReconciledBridgeDefaults};
use crate::kind::ObjectKind;
use crate::link_local::LinkLocalAddressesObject;
use crate::object::{
    DriftRemedy, ObjectDiff, PruneOutcome, PruneReport, ReconciledObject, ReconciledObjects,
    WatchKey, set_ports_down_while_bridge_is_missing,
};
use crate::{attachment, driver_bridges, duplicate_addresses, services};
use netpipe_attach::check::{self, DriftChecker};
use netpipe_base::{ErrorKind, Result};
use netpipe_context::Context;
use netpipe_host::bridge::of_network;
use netpipe_host::ownership;
use netpipe_registry::record::AttachmentRecord;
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
    /// The result of the repair, or `None` if none was attempted.
    pub repair: Option<Result<()>>,
}

impl ObjectReconcileOutcome {
    /// Returns whether the object is the attachment of a Docker container that is just starting or
    /// stopping.
    ///
    /// Docker deletes the attachment when it stops a container. So if the container is not running
    /// or the record is unfinished, Docker is still working on it.
    pub fn is_docker_starting_or_stopping(&self) -> bool {
        // The remedy is `Start` if the container is stopped, and `Prune` if it is gone.
        let is_absent =
            matches!(self.diff.remedy, Some(DriftRemedy::Start(..) | DriftRemedy::Prune));
        let docker_record =
            self.object.attachment_record().filter(|record| record.is_docker_endpoint());
        docker_record.is_some_and(|record| is_absent || record.is_unfinished())
    }
}

struct ReconcilePassItem {
    kind: ObjectKind,
    object: Box<dyn ReconciledObject>,
}

/// Compares the objects in `scope` with the host, and repairs them if `should_repair` is set. Calls
/// `progress` with the number of finished objects and the total.
///
/// Replaces the contents of `outcomes`. After an error or a signal, it has those of the objects that
/// were finished, whose repairs stay.
pub fn check_or_repair_scope(
    ctx: &Context,
    scope: ReconcileScope<'_>,
    should_repair: bool,
    progress: impl Fn(usize, usize),
    outcomes: &mut Vec<ObjectReconcileOutcome>,
) -> Result<()> {
    outcomes.clear();

    // An old store may have been put back unnoticed, as while the host was off.
    if should_repair && !matches!(scope, ReconcileScope::Target(_)) {
        ctx.records.rerun_all_record_migrations()?;
        netpipe_host::tunnel::hosts::record_peer_hosts_of_tunnels_or_warn(ctx);
    }
    if should_repair
        && let Err(error) = propagate_interrupt(ownership::save_owners_of_links_in_use(ctx))?
    {
        ctx.warn(format!("cannot note who created the bridges: {error}"));
    }
    if should_repair
        && let Err(error) =
            propagate_interrupt(of_network::store_bridge_origin_in_waiting_networks(ctx))?
    {
        ctx.warn(format!("cannot record who carries the VLANs: {error}"));
    }

    let is_whole_host = !matches!(scope, ReconcileScope::Target(_));
    let _snapshot = is_whole_host.then(|| ctx.records.take_snapshot()).transpose()?;
    let mut pass =
        Pass { ctx, scope, progress: &progress, checker: DriftChecker::new(ctx), outcomes };
    if is_whole_host {
        pass.check_or_repair_from_snapshot(should_repair)?;
    } else {
        pass.check_or_repair_all(should_repair, HashMap::new())?;
    }

    let Pass { mut checker, outcomes, .. } = pass;
    repair_ports_and_bridges_again(ctx, &mut checker, outcomes)?;
    if is_whole_host && let Some(object) = driver_bridges::DriverBridgesObject::new_if_in_use(ctx)?
    {
        let kind = ObjectKind::Rules;
        let outcome = check_or_repair_object(ctx, &mut checker, kind, object, should_repair)?;
        outcomes.extend(outcome.diff.remedy.is_some().then_some(outcome));
    }

    // The bridges' settings come last, because they depend on the other repairs. A signal is not
    // checked for here: all objects are done, and their outcomes must be reported.
    if is_whole_host {
        outcomes.extend(check_or_repair_bridge_settings(ctx, &mut checker, should_repair)?);
        // Like those settings, leftover link-local addresses fail no plain check.
        if should_repair && let Some(object) = LinkLocalAddressesObject::new_if_needed(ctx)? {
            let kind = ObjectKind::Rules;
            let object = Box::new(object);
            outcomes.push(check_or_repair_object(ctx, &mut checker, kind, object, should_repair)?);
        }
    }
    Ok(())
}

/// Tells an object's outcomes in two passes by its kind and its label.
type OutcomeKey = (&'static str, String);

struct Pass<'a> {
    ctx: &'a Context,
    scope: ReconcileScope<'a>,
    progress: &'a dyn Fn(usize, usize),
    checker: DriftChecker<'a>,
    outcomes: &'a mut Vec<ObjectReconcileOutcome>,
}

impl Pass<'_> {
    /// A snapshot proves only that an object is intact. Its records are older than its links, so the
    /// work of a concurrent command looks like drift. Drift is therefore looked for again without it.
    fn check_or_repair_from_snapshot(&mut self, should_repair: bool) -> Result<()> {
        let mut drifted = HashSet::new();
        let objects = self.list_objects()?;
        let total = objects.len();
        for (index, ReconcilePassItem { kind, object }) in objects.into_iter().enumerate() {
            self.ctx.interrupt.fail_if_interrupted()?;
            (self.progress)(index, total);
            let diff = compare_object_with_host(&mut self.checker, &*object)?;
            if diff.remedy.is_none() {
                self.outcomes.push(ObjectReconcileOutcome { kind, object, diff, repair: None });
                continue;
            }
            drifted.insert((kind.as_str(), object.label()));
            if should_repair {
                // A repair may affect intact objects, so all are compared again.
                self.outcomes.clear();
                break;
            }
        }
        if drifted.is_empty() {
            return Ok(());
        }

        netpipe_sys::snapshot::end();
        self.checker = DriftChecker::new(self.ctx);
        let mut intact = HashMap::new();
        for outcome in self.outcomes.drain(..) {
            intact.insert((outcome.kind.as_str(), outcome.object.label()), outcome);
        }
        intact.retain(|key, _| !drifted.contains(key));
        self.check_or_repair_all(should_repair, intact)
    }

    /// Takes over the outcomes of the objects that are known to be `intact`.
    fn check_or_repair_all(
        &mut self,
        should_repair: bool,
        mut intact: HashMap<OutcomeKey, ObjectReconcileOutcome>,
    ) -> Result<()> {
        let objects = self.list_objects()?;
        let total = objects.len();
        for (index, ReconcilePassItem { kind, object }) in objects.into_iter().enumerate() {
            self.ctx.interrupt.fail_if_interrupted()?;
            (self.progress)(index, total);
            let outcome = match intact.remove(&(kind.as_str(), object.label())) {
                Some(outcome) => outcome,
                None => check_or_repair_object(
                    self.ctx,
                    &mut self.checker,
                    kind,
                    object,
                    should_repair,
                )?,
            };
            self.outcomes.push(outcome);
        }
        Ok(())
    }

    fn list_objects(&mut self) -> Result<Vec<ReconcilePassItem>> {
        let mut objects = list_objects_in_scope(self.ctx, self.scope)?;

        // Duplicate addresses are found among the listed attachments, and are checked after them.
        let records = attachment_records_of(&objects);
        let conflicts = list_address_conflicts(self.ctx, self.scope, &records)?;
        if matches!(self.scope, ReconcileScope::All) {
            // These are all of the host's attachments, which saves the checker a store read per target.
            self.checker.records = Some(records.into_iter().cloned().collect());
        }
        objects.extend(tag_objects_with_kind(ObjectKind::Records, conflicts));
        Ok(objects)
    }
}

/// Compares one object, and repairs it if it differs and `should_repair` is set. An unreadable
/// record is never repaired, nor an object that waits for a foreign link.
pub fn check_or_repair_object(
    ctx: &Context,
    checker: &mut DriftChecker<'_>,
    kind: ObjectKind,
    object: Box<dyn ReconciledObject>,
    should_repair: bool,
) -> Result<ObjectReconcileOutcome> {
    let diff = compare_object_with_host(checker, &*object)?;
    // No remedy means that the object matches its record.
    let is_repairable =
        !matches!(diff.remedy, None | Some(DriftRemedy::Unreadable | DriftRemedy::Wait(_)));
    if should_repair
        && let Err(error) =
            propagate_interrupt(set_ports_down_while_bridge_is_missing(ctx, &*object, &diff))?
    {
        ctx.warn(format!("{}: {error}", object.label()));
    }

    let mut outcome = ObjectReconcileOutcome { kind, object, diff, repair: None };
    if should_repair && is_repairable {
        // The repair changes the host, so whatever the checker has cached becomes outdated.
        checker.clear_cache();
        netpipe_sys::snapshot::end();
        let result = outcome.object.repair(ctx, &outcome.diff);
        outcome.repair = Some(propagate_interrupt(result)?);
    }
    Ok(outcome)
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

/// Splits a result: an interruption by a signal becomes the outer error, and any other result is
/// returned for the caller to handle.
fn propagate_interrupt<T>(result: Result<T>) -> Result<Result<T>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::Interrupted(_)) => Err(error),
        result => Ok(result),
    }
}

/// Lists the objects in `scope`, in the order in which they are repaired.
fn list_objects_in_scope(
    ctx: &Context,
    scope: ReconcileScope<'_>,
) -> Result<Vec<ReconcilePassItem>> {
    // List record problems first, so that the records are corrected before the host is made to
    // match them.
    let mut objects = tag_objects_with_kind(ObjectKind::Records, list_record_problems(ctx, scope)?);
    if let ReconcileScope::Target(target) = scope {
        objects.extend(list_objects_of_target(ctx, target)?);
        return Ok(objects);
    }

    for kind in ObjectKind::ALL {
        let objects_of_kind = match kind {
            // Skip these kinds: the records of Compose services are left to pruning, each
            // attachment reports its own missing rules, and record problems are already listed.
            ObjectKind::Claim | ObjectKind::Rules | ObjectKind::Records => continue,
            ObjectKind::Attachment => list_attachments(ctx, scope)?,
            _ => kind.list_objects(ctx)?,
        };
        objects.extend(tag_objects_with_kind(kind, objects_of_kind));
    }
    Ok(objects)
}

fn list_record_problems(ctx: &Context, scope: ReconcileScope<'_>) -> Result<ReconciledObjects> {
    if matches!(scope, ReconcileScope::Host) {
        return Ok(Vec::new());
    }

    let mut problems = ObjectKind::Records.list_objects(ctx)?;
    // A store that has lost changes concerns every target.
    if problems.is_empty() || ctx.records.does_store_lack_this_hosts_writes()? {
        return Ok(problems);
    }

    // A problem's watch keys name the targets that it concerns.
    if let ReconcileScope::Target(target) = scope {
        let target_key = WatchKey::Target(ctx.recorded_target_name(target)?);
        problems.retain(|object| object.watch_keys(ctx).contains(&target_key));
    }
    Ok(problems)
}

/// Lists the host's own attachments for the `Host` scope, and otherwise those of all targets.
fn list_attachments(ctx: &Context, scope: ReconcileScope<'_>) -> Result<ReconciledObjects> {
    let list = if matches!(scope, ReconcileScope::Host) {
        ctx.registry()?.attachment_list_of_target(&Target::Host)?
    } else {
        let any_target = None;
        check::load_attachments_to_check(ctx, any_target)?
    };
    Ok(attachment::attachments_to_reconciled_objects(list))
}

/// Lists the bridges, NAT and routers that a target's attachments use, and then the attachments.
fn list_objects_of_target(ctx: &Context, target: &Target) -> Result<Vec<ReconcilePassItem>> {
    let attachment_list = check::load_attachments_to_check(ctx, Some(target))?;
    let records = &attachment_list.records;
    let mut objects =
        tag_objects_with_kind(ObjectKind::Bridge, list_bridges_used_by(ctx, records)?);

    let managed_networks = netpipe_tenants::lookup::read_managed_networks(ctx)?.networks;
    let networks: Vec<_> = records
        .iter()
        .filter_map(|record| managed_networks.get(record.network.as_ref()?))
        .collect();
    // NAT matters if a network of the target has outbound access, or if the target is the host
    // itself.
    if *target == Target::Host || networks.iter().any(|spec| spec.has_outbound_nat()) {
        let nat_objects = ObjectKind::Nat.list_objects(ctx)?;
        objects.extend(tag_objects_with_kind(ObjectKind::Nat, nat_objects));
    }

    let tenants: Vec<_> =
        networks.iter().filter_map(|spec| Some(spec.tenant.as_ref()?.to_string())).collect();
    let mut routers = ObjectKind::Router.list_objects(ctx)?;
    routers.retain(|object| object.name().is_some_and(|name| tenants.contains(&name)));
    objects.extend(tag_objects_with_kind(ObjectKind::Router, routers));

    let attachments = attachment::attachments_to_reconciled_objects(attachment_list);
    objects.extend(tag_objects_with_kind(ObjectKind::Attachment, attachments));
    Ok(objects)
}

/// Lists the bridges that the attachments in `records` are plugged into.
fn list_bridges_used_by(ctx: &Context, records: &[AttachmentRecord]) -> Result<ReconciledObjects> {
    let used_links = WatchKey::for_links(records.iter().map(|record| &record.link));
    let mut used_bridges = Vec::new();
    for bridge in ObjectKind::Bridge.list_objects(ctx)? {
        // Of the things that a bridge watches for changes, the first is its own link.
        let watch_keys = bridge.watch_keys(ctx);
        if let Some(bridge_link) = watch_keys.first()
            && used_links.contains(bridge_link)
        {
            used_bridges.push(bridge);
        }
    }
    Ok(used_bridges)
}

fn tag_objects_with_kind(kind: ObjectKind, objects: ReconciledObjects) -> Vec<ReconcilePassItem> {
    objects.into_iter().map(|object| ReconcilePassItem { kind, object }).collect()
}

fn attachment_records_of(objects: &[ReconcilePassItem]) -> Vec<&AttachmentRecord> {
    objects.iter().filter_map(|entry| entry.object.attachment_record()).collect()
}

/// Lists the duplicate addresses of the attachments in `records`. The `All` scope also covers those
/// of the host's own links.
fn list_address_conflicts(
    ctx: &Context,
    scope: ReconcileScope<'_>,
    records: &[&AttachmentRecord],
) -> Result<ReconciledObjects> {
    let include_host_links = match scope {
        ReconcileScope::All => true,
        ReconcileScope::Target(_) => false,
        // This scope runs at boot, which must not fail for a conflict that cannot be repaired.
        ReconcileScope::Host => return Ok(Vec::new()),
    };
    duplicate_addresses::list_ip_conflict_objects(ctx, records, include_host_links)
}

/// Revisits the ports and bridges that were handled before the last successful repair, because
/// later repairs may have affected them.
fn repair_ports_and_bridges_again(
    ctx: &Context,
    checker: &mut DriftChecker<'_>,
    outcomes: &mut [ObjectReconcileOutcome],
) -> Result<()> {
    let was_repaired = |outcome: &ObjectReconcileOutcome| matches!(outcome.repair, Some(Ok(())));
    let Some(last_repaired) = outcomes.iter().rposition(was_repaired) else {
        return Ok(());
    };
    let earlier_outcomes = &mut outcomes[..last_repaired];

    // Retry failed port repairs: a later repair of a tunnel or an attachment may have created the
    // port's bridge.
    for outcome in &mut *earlier_outcomes {
        if outcome.kind == ObjectKind::Port && matches!(outcome.repair, Some(Err(_))) {
            let result = outcome.object.repair(ctx, &outcome.diff);
            outcome.repair = Some(propagate_interrupt(result)?);
        }
    }

    // Check the bridges again: ports that joined a bridge after its repair still lack their VLANs.
    for outcome in earlier_outcomes {
        if outcome.kind == ObjectKind::Bridge
            && let Ok(diff) = outcome.object.compare_with_host(checker)
            && diff.remedy.is_some()
        {
            let result = outcome.object.repair(ctx, &diff);
            outcome.repair = Some(propagate_interrupt(result)?);
            // The first comparison found nothing wrong with this bridge, so report the drift that
            // has appeared since.
            if outcome.diff.remedy.is_none() {
                outcome.diff = diff;
            }
        }
    }
    Ok(())
}

/// Checks or repairs the bridges' multicast snooping and connection tracking. These settings have
/// no record, so an outcome is returned only if they differ.
fn check_or_repair_bridge_settings(
    ctx: &Context,
    checker: &mut DriftChecker<'_>,
    should_repair: bool,
) -> Result<Option<ObjectReconcileOutcome>> {
    let kernel_defaults = if should_repair {
        BridgeDefaultsDriftPolicy::ReportAsDrift
    } else {
        BridgeDefaultsDriftPolicy::Tolerate
    };
    let settings = Box::new(ReconciledBridgeDefaults { kernel_defaults });
    let outcome = check_or_repair_object(ctx, checker, ObjectKind::Rules, settings, should_repair)?;
    Ok(outcome.diff.remedy.is_some().then_some(outcome))
}

/// Prunes all objects of this host, and removes orphans, which netpipe has marked as its own but
/// which have no record. An object whose state cannot be determined is kept. Without `force`,
/// orphans that containers still use are kept too.
///
/// `free_engine_reservations` frees the addresses that container engines' drivers still reserve,
/// and adds a report line for each. After an error or a signal, `report` has what was done so far.
pub fn prune_objects_and_remove_orphans(
    ctx: &Context,
    force: bool,
    free_engine_reservations: impl Fn(&Context, &mut Vec<String>) -> Result<()>,
    progress: impl Fn(usize, usize),
    report: &mut PruneReport,
) -> Result<()> {
    for kind in ObjectKind::ALL.into_iter().rev() {
        // Free the reserved addresses before pruning the records of Compose services, because an
        // address keeps a service's network from being removed.
        if kind == ObjectKind::Claim {
            let freed = free_engine_reservations(ctx, &mut report.actions);
            ctx.interrupt.fail_if_interrupted()?;
            report.errors.extend(freed.err());
        }
        prune_and_remove_orphans_of_kind(ctx, kind, force, &progress, report)?;
    }
    report.errors.extend(ownership::delete_owner_files_of_unused_missing_links(ctx).err());
    Ok(())
}

fn prune_and_remove_orphans_of_kind(
    ctx: &Context,
    kind: ObjectKind,
    force: bool,
    progress: impl Fn(usize, usize),
    report: &mut PruneReport,
) -> Result<()> {
    if kind.is_prunable() {
        prune_objects_of_kind(ctx, kind, progress, report)?;
    }
    // A pruned attachment may have been the last backend of a service.
    if kind == ObjectKind::Attachment {
        services::remove_services_without_backends(ctx, report)?;
    }
    kind.remove_orphans(ctx, force, report)
}

/// Prunes each object of one kind. An object's failure goes into `report`, and the others go on.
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
    let mut unreachable_engines: HashSet<ContainerEngine> = HashSet::new();

    for (index, object) in objects.into_iter().enumerate() {
        ctx.interrupt.fail_if_interrupted()?;
        progress(index, total);
        let engine = container_engine_of(&*object);
        if let Some(engine) = &engine
            && unreachable_engines.contains(engine)
        {
            continue;
        }

        if let Err(error) = prune_object(ctx, object, report) {
            if error.kind() == ErrorKind::Unreachable
                && let Some(engine) = engine
            {
                unreachable_engines.insert(engine);
            }
            report.errors.push(error);
        }
    }
    Ok(())
}

/// Prunes one object, and adds what was done to `report`. An error starts with the object's label.
fn prune_object(
    ctx: &Context,
    object: Box<dyn ReconciledObject>,
    report: &mut PruneReport,
) -> Result<()> {
    // Pruning consumes the object, so take what the report needs first.
    let attachment_id = object.attachment_record().map(|record| record.owner.clone());
    let label = object.label();
    let pruned = object.prune(ctx).map_err(|error| error.with_prefix(&label))?;
    let Some(outcome) = pruned else {
        return Ok(());
    };

    // `Released` means that the record was removed, so the report lists the attachment as well.
    if matches!(outcome, PruneOutcome::Released(_))
        && let Some(attachment_id) = attachment_id
    {
        report.released.push(attachment_id);
    }
    report.actions.push(format!("{label}: {outcome}"));
    Ok(())
}

#[derive(PartialEq, Eq, Hash)]
struct ContainerEngine {
    /// The engine's socket. All records that name no socket count as having the same engine.
    socket: Option<String>,
}

/// Returns the engine of the object's container, or `None` unless the object is the attachment of a
/// container.
fn container_engine_of(object: &dyn ReconciledObject) -> Option<ContainerEngine> {
    let record = object.attachment_record()?;
    match record.owner.target {
        Target::Container(_) => Some(ContainerEngine { socket: record.engine.clone() }),
        _ => None,
    }
}
