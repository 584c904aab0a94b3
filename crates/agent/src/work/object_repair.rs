//! Decides what the agent does when an object on the host may no longer match its record.
//!
//! Acting at once would often be wrong: a command may be half done, Docker may be removing the link
//! itself, or a removed container may be recreated. So a first comparison uses cached records. If
//! it finds something, the agent waits for grace periods, running commands and pauses to end,
//! compares again, and acts if the same action is still called for.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::{AgentSharedResources, canonical_socket_path, dhcp_renewal, docker, link_survey};
use crate::inbox::{ContainerStateHint, IDLE_ROUTER_TIMEOUT, REMOVED_CONTAINER_GRACE, WorkKey};
use crate::queue::{EVENT_COALESCE_DELAY, WorkOutcome};
use crate::status::WorkSubject;
use netpipe_attach::check::DriftChecker;
use netpipe_attach::services::backend;
use netpipe_base::{Error, ErrorKind, Result, lock_ignoring_poison};
use netpipe_context::Context;
use netpipe_context::agent::AgentEventKind;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_reconcile::{
    DriftRemedy, ObjectDiff, ObjectId, PruneOutcome, ReconciledObject, WatchKey,
};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{BackendHealth, LinkKind, Target, TenantName};
use netpipe_tenants::{ComparisonDepth, ConvergeScope, access, lookup, router, services};

/// The delay before rechecking an object whose lock a command has held for a very long time.
const LOCK_BUSY_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReconcileAction {
    Repair,
    Prune,
    /// Prune the object, unless its container is recreated within the grace period.
    PruneAfterGrace,
    /// Only report the difference, because an administrator must decide.
    Report,
    /// Wait for the event of a foreign link's return. `status` reports the wait.
    Wait,
}

/// Reconciles one object with its record. The first comparison reads the record from the cache, and
/// usually finds nothing to do. A request for a `Full` comparison is renewed until a run finds
/// nothing more to do.
pub(super) fn reconcile_one_object(
    shared: &AgentSharedResources,
    id: &ObjectId,
    subject: &mut WorkSubject,
) -> Result<WorkOutcome> {
    // The usual comparison, `Skeleton`, reads the firewall chains that a router's attachments
    // share. `Full` also reads each attachment's own entries, or the ports of an attachment's bridge.
    if !shared.inbox.take_full_check_request(id) {
        return compare_and_repair_object_at_depth(shared, id, subject, ComparisonDepth::Skeleton);
    }

    let outcome = compare_and_repair_object_at_depth(shared, id, subject, ComparisonDepth::Full);
    if !matches!(outcome, Ok(WorkOutcome::Done)) {
        shared.inbox.request_full_check(id);
    }
    outcome
}

fn compare_and_repair_object_at_depth(
    shared: &AgentSharedResources,
    id: &ObjectId,
    subject: &mut WorkSubject,
    depth: ComparisonDepth,
) -> Result<WorkOutcome> {
    let key = WorkKey::Object(id.clone());
    // Take the object out of `gone_since`. It is put back below only if its container is still
    // gone.
    let gone_since = lock_ignoring_poison(&shared.memory.gone_since).remove(id);
    let read_ctx = shared.open_read_context(None)?;
    let Some(object) = id.load_object(&read_ctx)? else {
        shared.inbox.unsubscribe(&key);
        dhcp_renewal::queue_lease_check_if_using_dhcp(shared, id, None);
        return Ok(WorkOutcome::Done);
    };

    // Subscribe to the object's events before comparing, so that no change is missed.
    subject.label = object.label();
    let has_new_subscription = shared.subscribe_key_to_topics(key, object.watch_keys(&read_ctx));
    watch_netns_and_queue_related_checks(shared, &read_ctx, id, &*object)?;

    // An attachment is compared by asking its container's engine, so first make sure that the
    // engine responds.
    let mut engine_sockets = Vec::new();
    if let Some(record) = object.attachment_record() {
        subject.owner = Some(record.owner.clone());
        engine_sockets = attachment_engine_sockets(&read_ctx, record);
        let may_query_engines =
            engine_sockets.iter().all(|socket| shared.check_engine_usable_or_queue_probe(socket));
        // An engine is unavailable, so the comparison has to wait. A dead container must still stop
        // getting its service's traffic.
        if !may_query_engines {
            mark_dead_backend_stopped(shared, &read_ctx, record)?;
            return Ok(WorkOutcome::Done);
        }
        watch_netns_and_mark_stopped_if_gone(shared, &read_ctx, record, has_new_subscription)?;
    }

    let Some((action, diff)) = shared.refresh_local_copy_and_log_warnings(
        &read_ctx,
        diff_and_choose_action(&read_ctx, &*object, depth),
    )?
    else {
        link_survey::move_routing_watch_to_bulk_check(shared, &read_ctx, id, &*object);
        let delay = object.recheck_delay(&read_ctx);
        return Ok(delay.map_or(WorkOutcome::Done, WorkOutcome::Again));
    };

    // The container's state is unknown. If a hung engine is the cause, the engine is reported
    // instead of this object.
    if diff.remedy == Some(DriftRemedy::Unknown)
        && probe_engines_and_queue_check_if_hung(shared, &engine_sockets)
    {
        return Ok(WorkOutcome::Done);
    }
    // A repair would not help with a difference that the agent only reports.
    if action == ReconcileAction::Report
        && let Some(hint) = diff.remedy.as_ref().and_then(DriftRemedy::hint)
    {
        subject.hint = hint;
    }
    // The container is gone. Count the grace period from when that was first seen, and come back
    // when it ends.
    if action == ReconcileAction::PruneAfterGrace {
        let since = gone_since.unwrap_or_else(Instant::now);
        lock_ignoring_poison(&shared.memory.gone_since).insert(id.clone(), since);
        if let Some(remaining) = remaining_prune_grace(shared, &read_ctx, &*object, since)? {
            return Ok(WorkOutcome::Again(remaining));
        }
    }

    repair_or_prune_unless_busy_or_paused(shared, id, &*object, depth, action, subject)
}

fn watch_netns_and_mark_stopped_if_gone(
    shared: &AgentSharedResources,
    reader: &Context,
    record: &AttachmentRecord,
    has_new_subscription: bool,
) -> Result<()> {
    // `mark_dead_backend_stopped` scans all namespaces unless the attachment's is watched, but
    // starting a watch may wait for an engine. So start the watch first only if it probably does
    // not exist yet.
    if has_new_subscription && record.tracked_health().is_some() {
        watch_attachment_namespaces(shared, reader, record)?;
    }
    mark_dead_backend_stopped(shared, reader, record)?;
    watch_attachment_namespaces(shared, reader, record)
}

fn repair_or_prune_unless_busy_or_paused(
    shared: &AgentSharedResources,
    id: &ObjectId,
    object: &dyn ReconciledObject,
    depth: ComparisonDepth,
    action: ReconcileAction,
    subject: &WorkSubject,
) -> Result<WorkOutcome> {
    let ctx = shared.open_write_context(None)?;
    // `Unreachable` here means that a command has held the object's lock for a very long time.
    match object.wait_for_running_commands(&ctx) {
        Err(error) if error.kind() == ErrorKind::Unreachable => {
            return Ok(WorkOutcome::Again(LOCK_BUSY_RETRY_DELAY));
        }
        waited => waited?,
    }
    // Usually the difference was that command's work. The cache shows so without a connection to the
    // store.
    let cached = id.load_object(&shared.open_read_context(None)?)?;
    if cached.is_none_or(|cached| cached.attachment_record() != object.attachment_record()) {
        return Ok(WorkOutcome::Again(EVENT_COALESCE_DELAY));
    }

    // The user can pause the agent for a single object, under any name that refers to it.
    let names = netpipe_reconcile::list_names_referring_to_object(&ctx, object);
    if let Some(paused) = shared.retry_outcome_if_paused(&names)? {
        return Ok(paused);
    }

    // A link in a Docker network may be missing because Docker is removing it, so ask Docker before
    // putting it back.
    if action == ReconcileAction::Repair
        && let Some(record) = docker_endpoint_record(object)
    {
        let container_exists = sync_with_docker_before_repair(shared, &ctx, record)?;
        if !container_exists {
            return Ok(WorkOutcome::Done);
        }
    }

    let result = recheck_then_repair_or_prune(shared, &ctx, id, depth, action, subject);
    shared.refresh_local_copy_and_log_warnings(&ctx, result)
}

fn docker_endpoint_record(object: &dyn ReconciledObject) -> Option<&AttachmentRecord> {
    object.attachment_record().filter(|record| record.is_docker_endpoint())
}

/// Syncs the endpoint's container with Docker, which may be removing the link. Docker responds only
/// once it has finished, and the sync then deletes the record. Returns whether the container exists.
fn sync_with_docker_before_repair(
    shared: &AgentSharedResources,
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<bool> {
    let container = record.owner.target.to_string();
    match docker::sync_container_endpoints(shared, ctx, &container, ContainerStateHint::Started) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) if error.kind() == ErrorKind::Unreachable => Err(error),
        // Ignore other errors: a single link's failure is reported by the container's own check.
        synced => {
            drop(shared.refresh_local_copy_and_log_warnings(ctx, synced));
            Ok(true)
        }
    }
}

fn is_container_attachment(record: &AttachmentRecord) -> bool {
    matches!(record.owner.target, Target::Container(_))
}

/// Returns the action for a difference, or `None` if nothing should be done for now. `record` is
/// `None` unless the object is an attachment.
fn choose_reconcile_action_for_diff(
    diff: &ObjectDiff,
    record: Option<&AttachmentRecord>,
    boot_id: &str,
) -> Option<ReconcileAction> {
    match diff.remedy.as_ref()? {
        // A later CNI plugin or `dhcp release` may have made the differences on purpose.
        DriftRemedy::Repair if diff.may_be_intentional => None,
        DriftRemedy::Repair => Some(ReconcileAction::Repair),
        DriftRemedy::Wait(_) => Some(ReconcileAction::Wait),
        DriftRemedy::Unknown
        | DriftRemedy::Unreadable
        | DriftRemedy::ChooseAddressOwner
        | DriftRemedy::FreePort => Some(ReconcileAction::Report),
        // The link is missing because its container is not running.
        DriftRemedy::Start(..) => action_for_stopped_container(record?),
        DriftRemedy::Prune => match record {
            Some(record) => action_for_gone_target(record, boot_id),
            None => Some(ReconcileAction::Prune),
        },
    }
}

/// Keeps a stopped container's attachment for the next start. Prunes it instead if a command left
/// it unfinished, or if a moved NIC or an Open vSwitch port has to be cleaned up.
fn action_for_stopped_container(record: &AttachmentRecord) -> Option<ReconcileAction> {
    let needs_cleanup =
        record.is_unfinished() || matches!(record.kind, LinkKind::Phys | LinkKind::Ovs);
    needs_cleanup.then_some(ReconcileAction::Prune)
}

/// Chooses the action for an attachment whose container or namespace no longer exists. `None` means
/// that the record stays.
fn action_for_gone_target(record: &AttachmentRecord, boot_id: &str) -> Option<ReconcileAction> {
    // Keep a record from an earlier boot: an engine that connects its containers through a plugin or
    // hook requests the same addresses after a reboot. Docker's endpoints are the exception.
    let is_from_plugin_or_hook = record.sandbox.is_some() && !record.is_docker_endpoint();
    if is_from_plugin_or_hook && record.boot_id != boot_id {
        return None;
    }

    if is_container_attachment(record) {
        return Some(ReconcileAction::PruneAfterGrace);
    }
    // Do not prune: a named namespace may be recreated. `netpipe gc` releases its attachments.
    Some(ReconcileAction::Report)
}

fn attachment_engine_sockets(ctx: &Context, record: &AttachmentRecord) -> Vec<PathBuf> {
    let mut ends: Vec<_> =
        record.attachment_seen_from_veth_peer().into_iter().chain([record.clone()]).collect();
    // Keep the ends whose engine netpipe asks. A container that an engine other than Docker
    // connected through a plugin call is found by its namespace's path, `sandbox`, instead.
    ends.retain(|end| {
        is_container_attachment(end) && (end.sandbox.is_none() || end.is_docker_endpoint())
    });

    let default_socket =
        || ctx.connect_engine().map_or_default(|engine| engine.canonical_socket_path());
    let sockets = ends.into_iter().map(|end| {
        end.engine.map_or_else(default_socket, |socket| ctx.resolve_engine_socket(&socket))
    });
    sockets.map(PathBuf::from).collect()
}

/// Starts watching the namespaces of an attachment and its peer. A namespace that cannot be entered
/// is skipped; the comparison reports why.
fn watch_attachment_namespaces(
    shared: &AgentSharedResources,
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<()> {
    for end in record.attachment_seen_from_veth_peer().iter().chain([record]) {
        // The `None` says that the namespace is no router.
        if !end.is_host_target()
            && !shared.watches.is_watching_netns(end.netns_cookie)
            && let Ok(Some(resolved_target)) =
                target_state::query_for_record(ctx, end).map(|state| state.into_resolved())
        {
            let mut netlink = ctx.open_host_netlink()?;
            shared.watches.add_namespace(&mut netlink, &resolved_target.netns, None)?;
        }
    }
    Ok(())
}

/// Marks a backend or a discovery-listed container as stopped if its namespace no longer exists, so
/// that it gets no more traffic. Its engine may not report the stop, and a plain namespace has no
/// engine.
fn mark_dead_backend_stopped(
    shared: &AgentSharedResources,
    reader: &Context,
    record: &AttachmentRecord,
) -> Result<()> {
    let is_running = record.tracked_health().is_some_and(|health| health != BackendHealth::Stopped);
    // Leave a link alone that is not in its container yet, or that a command is working on.
    if !is_running || record.awaits_engine_move() || record.is_unfinished() {
        return Ok(());
    }
    // A watched namespace exists. Otherwise search for it by its kernel ID, which is valid within
    // one boot.
    let has_netns = shared.watches.is_watching_netns(record.netns_cookie)
        || (record.boot_id == reader.boot_id()?
            && reader.find_netns_path_by_cookie(record.netns_cookie).is_some());
    if has_netns {
        return Ok(());
    }

    let ctx = shared.open_write_context(None)?;
    let _lock = ctx.lock_target(&record.owner.target)?;
    // Recheck the record under the lock, because a restart may have given the container a new
    // namespace.
    if ctx.registry()?.attachment(&record.owner)?.as_ref() == Some(record) {
        let written =
            backend::record_health_and_sync_router(&ctx, &record.owner, BackendHealth::Stopped);
        shared.refresh_local_copy_and_log_warnings(&ctx, written)?;
    }
    Ok(())
}

fn diff_and_choose_action(
    ctx: &Context,
    object: &dyn ReconciledObject,
    depth: ComparisonDepth,
) -> Result<Option<(ReconcileAction, ObjectDiff)>> {
    let mut checker = DriftChecker::for_single_attachment(ctx);
    checker.depth = depth;
    checker.lists_bridge_ports = matches!(depth, ComparisonDepth::Full);
    let diff = netpipe_reconcile::compare_object_with_host(&mut checker, object)?;

    let action =
        choose_reconcile_action_for_diff(&diff, object.attachment_record(), ctx.boot_id()?);
    Ok(action.map(|action| (action, diff)))
}

/// Returns whether the usual comparison finds nothing to do. An error counts as a difference.
pub(super) fn is_in_sync(ctx: &Context, object: &dyn ReconciledObject) -> bool {
    matches!(diff_and_choose_action(ctx, object, ComparisonDepth::Skeleton), Ok(None))
}

/// Reloads the object, and compares it again. Returns `None` if it no longer exists or needs no
/// action.
fn reload_and_choose_action(
    ctx: &Context,
    id: &ObjectId,
    depth: ComparisonDepth,
) -> Result<Option<(ReconcileAction, ObjectDiff)>> {
    match id.load_object(ctx)? {
        Some(object) => diff_and_choose_action(ctx, &*object, depth),
        None => Ok(None),
    }
}

fn watch_netns_and_queue_related_checks(
    shared: &AgentSharedResources,
    reader: &Context,
    id: &ObjectId,
    object: &dyn ReconciledObject,
) -> Result<()> {
    let tenant: Option<TenantName> = match id.kind {
        netpipe_reconcile::ObjectKind::Router => object.name().and_then(|name| name.parse().ok()),
        _ => None,
    };
    if let Some(netns) = object.open_netns(reader) {
        shared.watches.add_namespace(&mut reader.open_host_netlink()?, &netns, tenant.clone())?;
    }

    dhcp_renewal::queue_lease_check_if_using_dhcp(shared, id, object.attachment_record());
    if let Some(tenant) = tenant
        && reader.local_fabric_overlay_config().is_some()
    {
        shared.inbox.add(WorkKey::Idle(tenant), IDLE_ROUTER_TIMEOUT);
    }
    Ok(())
}

/// Probes `engines`, and returns whether one of them fails the probe. That engine's check is
/// queued, so that it is reported as one problem, instead of one per container.
fn probe_engines_and_queue_check_if_hung(
    shared: &AgentSharedResources,
    engines: &[PathBuf],
) -> bool {
    for socket in engines {
        let socket = canonical_socket_path(socket);
        if docker::probe_and_mark_hung_engine(shared, &socket).is_err() {
            shared.inbox.add(WorkKey::Engine(socket), Duration::ZERO);
            return true;
        }
    }
    false
}

/// Returns how much longer to keep an attachment whose container has been gone since the time
/// `since`, or `None` if it may be pruned now.
fn remaining_prune_grace(
    shared: &AgentSharedResources,
    reader: &Context,
    object: &dyn ReconciledObject,
    since: Instant,
) -> Result<Option<Duration>> {
    let boot_id = reader.boot_id()?;
    let is_from_earlier_boot =
        object.attachment_record().is_some_and(|record| record.boot_id != boot_id);
    let remaining = REMOVED_CONTAINER_GRACE.checked_sub(since.elapsed());
    // After the usual grace period, a longer one may apply because the host has just booted.
    Ok(remaining
        .or_else(|| shared.memory.boot.remaining_address_grace_after_boot(is_from_earlier_boot)))
}

/// Waits for running commands, then returns whether the object still has the same difference. The
/// comparison cannot hold the commands' locks, because an engine that it queries may be waiting for
/// those locks.
fn wait_for_commands_and_confirm_drift(
    ctx: &Context,
    id: &ObjectId,
    depth: ComparisonDepth,
    object: &dyn ReconciledObject,
    diff: &ObjectDiff,
) -> Result<bool> {
    match object.wait_for_running_commands(ctx) {
        Err(error) if error.kind() == ErrorKind::Unreachable => return Ok(false),
        waited => waited?,
    }

    let current = reload_and_choose_action(ctx, id, depth)?;
    Ok(current.is_some_and(|(_, current)| current.lines == diff.lines))
}

/// Returns whether a running container has a veth pair to a namespace that still exists but has
/// lost its name.
fn has_live_peer_in_unnamed_netns(ctx: &Context, object: &dyn ReconciledObject) -> Result<bool> {
    let Some(local_end) = object.attachment_record() else {
        return Ok(false);
    };
    let Some(peer_end) = local_end.attachment_seen_from_veth_peer() else {
        return Ok(false);
    };

    // If the peer's namespace cannot be found by name, `may_reclaim_addresses_and_ports` tells
    // whether it is really gone: it returns false while the namespace exists.
    let peer_state = target_state::query_for_record(ctx, &peer_end)?;
    let is_peer_unnamed = matches!(peer_state, TargetState::Gone(_));
    if !is_peer_unnamed
        || target_state::may_reclaim_addresses_and_ports(ctx, &peer_end, &peer_state)?
    {
        return Ok(false);
    }

    let local_state = target_state::query_for_record(ctx, local_end)?;
    Ok(matches!(local_state, TargetState::Here(_)))
}

/// Compares the object again, now that no command is running, and performs `planned_action` if it
/// still applies.
fn recheck_then_repair_or_prune(
    shared: &AgentSharedResources,
    ctx: &Context,
    id: &ObjectId,
    depth: ComparisonDepth,
    planned_action: ReconcileAction,
    subject: &WorkSubject,
) -> Result<WorkOutcome> {
    let Some(object) = id.load_object(ctx)? else {
        return Ok(WorkOutcome::Done);
    };
    let diff = match diff_and_choose_action(ctx, &*object, depth)? {
        Some((action, diff)) if action == planned_action => diff,
        // The situation has changed since the first comparison, so start over.
        Some(_) => return Ok(WorkOutcome::Again(EVENT_COALESCE_DELAY)),
        None => return Ok(WorkOutcome::Done),
    };
    // Before repairing, make sure that the difference was not a command's work in progress.
    if planned_action == ReconcileAction::Repair
        && !wait_for_commands_and_confirm_drift(ctx, id, depth, &*object, &diff)?
    {
        return Ok(WorkOutcome::Again(EVENT_COALESCE_DELAY));
    }

    let differences = diff.lines.join("; ");
    match planned_action {
        ReconcileAction::Report => Ok(WorkOutcome::Failed(differences)),
        ReconcileAction::Wait => {
            netpipe_reconcile::set_ports_down_while_bridge_is_missing(ctx, &*object, &diff)?;
            Ok(WorkOutcome::Done)
        }
        // The other end's namespace still exists, and has only lost its name. Pruning would take a
        // working link from a running container, so report the difference instead.
        ReconcileAction::PruneAfterGrace if has_live_peer_in_unnamed_netns(ctx, &*object)? => {
            Ok(WorkOutcome::Failed(differences))
        }
        ReconcileAction::Prune | ReconcileAction::PruneAfterGrace => {
            if id.kind == netpipe_reconcile::ObjectKind::Claim {
                for name in netpipe_topology::provider::roll_back_interrupted_service_edits(ctx)? {
                    let detail = format!("rolled back, the edit of {name} did not finish");
                    shared
                        .reporter
                        .emit_event(&subject.build_event(AgentEventKind::Released, &detail));
                }
            }
            prune_and_report(shared, ctx, object, subject)?;
            Ok(WorkOutcome::Done)
        }
        ReconcileAction::Repair => {
            if let Err(error) = object.repair(ctx, &diff) {
                return recheck_drift_after_failed_repair(ctx, id, depth, error);
            }
            let event = subject.build_event(AgentEventKind::Repaired, &differences);
            shared.reporter.emit_event(&event);

            // After a container restart, return `Again` instead of `Repaired`. The queue would
            // otherwise take repeated restarts for another program undoing the repair.
            if diff.restarted {
                return Ok(WorkOutcome::Again(EVENT_COALESCE_DELAY));
            }
            Ok(WorkOutcome::Repaired(differences))
        }
    }
}

fn prune_and_report(
    shared: &AgentSharedResources,
    ctx: &Context,
    object: Box<dyn ReconciledObject>,
    subject: &WorkSubject,
) -> Result<()> {
    let engines = match docker_endpoint_record(&*object) {
        Some(record) => attachment_engine_sockets(ctx, record),
        None => Vec::new(),
    };
    let event = match object.prune(ctx)? {
        Some(PruneOutcome::Released(reason)) => {
            subject.build_event(AgentEventKind::Released, reason)
        }
        Some(PruneOutcome::Other(detail)) => subject.build_event(AgentEventKind::Released, &detail),
        None => return Ok(()),
    };
    shared.reporter.emit_event(&event);

    // Queue a check of the engine, because a pruned endpoint's addresses are still reserved for
    // Docker.
    for socket in engines {
        shared.inbox.add(WorkKey::Engine(socket), Duration::ZERO);
    }
    Ok(())
}

/// Compares again after a repair has failed with `error`: the object may have been removed, or its
/// target may have exited.
fn recheck_drift_after_failed_repair(
    ctx: &Context,
    id: &ObjectId,
    depth: ComparisonDepth,
    error: Error,
) -> Result<WorkOutcome> {
    match reload_and_choose_action(ctx, id, depth)? {
        Some((ReconcileAction::Repair, _)) => Err(error),
        _ => Ok(WorkOutcome::Again(EVENT_COALESCE_DELAY)),
    }
}

/// Queues a check of the routers if an attachment's access lists, names or health differ from its
/// router's, as after a killed command. Also queues the check if the comparison fails, so that the
/// check reports the error.
pub(super) fn queue_routers_if_rules_outdated(
    shared: &AgentSharedResources,
    owner: &AttachmentId,
) -> WorkOutcome {
    if has_router_access_or_service_drift(shared, owner).unwrap_or(true) {
        shared.inbox.add(WorkKey::Kind(netpipe_reconcile::ObjectKind::Router), Duration::ZERO);
    }
    WorkOutcome::Done
}

/// Returns whether the router's access lists or services differ from the record of the attachment
/// `owner`. A record that is missing, or that a command is working on, counts as matching.
fn has_router_access_or_service_drift(
    shared: &AgentSharedResources,
    owner: &AttachmentId,
) -> Result<bool> {
    let ctx = shared.open_read_context(None)?;
    let record = ctx.registry()?.attachment(owner)?;
    let Some(record) = record.filter(|record| !record.is_unfinished()) else {
        return Ok(false);
    };
    Ok(access::attachment_has_access_list_drift(&ctx, &record)?
        || services::service_table_differs_from_attachment(&ctx, &record)?)
}

/// Checks one changed link of a tenant's router against its record. If they differ, queues a check
/// of the whole router. `cookie` identifies the router's namespace, and `index` the link in it.
pub(super) fn queue_router_if_port_differs(
    shared: &AgentSharedResources,
    tenant: &TenantName,
    cookie: u64,
    index: u32,
) -> WorkOutcome {
    let is_in_sync = |ctx| router::compare::is_container_veth_or_lo_in_sync(&ctx, tenant, index);
    // A check that fails counts as a difference. The router subscribes to its namespace, so
    // reporting that namespace as changed queues the router.
    if !shared.open_read_context(None).and_then(is_in_sync).unwrap_or(false) {
        shared.inbox.enqueue_subscribers(&[WatchKey::Namespace(cookie)].into());
    }
    WorkOutcome::Done
}

/// Removes a router that has had no container for a while. This is not a repair, so it is not
/// reported.
pub(super) fn remove_idle_router(
    shared: &AgentSharedResources,
    tenant: &TenantName,
) -> Result<WorkOutcome> {
    if let Some(paused) = shared.retry_outcome_if_paused(&[tenant.to_string()])? {
        return Ok(paused);
    }

    if !lookup::host_needs_tenant_router(&shared.open_read_context(None)?, tenant)? {
        let ctx = shared.open_write_context(None)?;
        let force = false;
        let scope = ConvergeScope::UnusedRouter { tenant, force };
        shared.refresh_local_copy_and_log_warnings(&ctx, netpipe_tenants::converge(&ctx, scope))?;
    }
    Ok(WorkOutcome::Done)
}
