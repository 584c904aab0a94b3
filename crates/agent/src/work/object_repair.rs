//! The agent as a caller of the reconciler: when it repairs or prunes one object, and when it waits.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::{AgentSharedResources, canonical_socket_path, dhcp_renewal, docker};
use crate::inbox::{ContainerStateHint, IDLE_ROUTER_TIMEOUT, REMOVED_CONTAINER_GRACE, WorkKey};
use crate::queue::{EVENT_COALESCE_DELAY, WorkOutcome};
use crate::status::WorkSubject;
use netpipe_attach::check::DriftChecker;
use netpipe_attach::services::backend;
use netpipe_base::{ErrorKind, Result, lock_ignoring_poison};
use netpipe_context::Context;
use netpipe_context::agent::AgentEventKind;
use netpipe_context::targets::target_state::{self, TargetState};
use netpipe_reconcile::{
    DriftRemedy, ObjectDiff, ObjectId, PruneOutcome, ReconciledObject, WatchKey,
};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{BackendHealth, LinkKind, Target, TenantName};
use netpipe_tenants::{ComparisonDepth, ConvergeScope, access, lookup, router, services};

/// The pause before an object is looked at again whose lock a command has held for very long.
const LOCK_BUSY_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReconcileAction {
    Repair,
    Prune,
    /// Prune it unless its container is replaced soon.
    PruneAfterGrace,
    /// Only an administrator can decide.
    Report,
}

fn is_container_attachment(record: &AttachmentRecord) -> bool {
    matches!(record.owner.target, Target::Container(_))
}

/// The action for a difference; `None` if the host is as it should be for now.
fn choose_reconcile_action_for_diff(
    diff: &ObjectDiff,
    record: Option<&AttachmentRecord>,
    boot_id: &str,
) -> Option<ReconcileAction> {
    Some(match (diff.remedy.as_ref()?, record) {
        (DriftRemedy::Repair, _) if diff.may_be_meant => return None,
        (DriftRemedy::Repair, _) => ReconcileAction::Repair,
        (
            DriftRemedy::Unknown
            | DriftRemedy::Unreadable
            | DriftRemedy::Choose
            | DriftRemedy::FreePort,
            _,
        ) => ReconcileAction::Report,
        (DriftRemedy::Start(_), record) => {
            let holds = |one: &&AttachmentRecord| {
                one.is_unfinished() || matches!(one.kind, LinkKind::Phys | LinkKind::Ovs)
            };
            record.filter(holds).map(|_| ReconcileAction::Prune)?
        }
        (DriftRemedy::Prune, None) => ReconcileAction::Prune,
        // An engine that connects its containers itself asks for the same addresses after a boot.
        (DriftRemedy::Prune, Some(one))
            if one.sandbox.is_some() && one.boot_id != boot_id && !one.is_docker_endpoint() =>
        {
            return None;
        }
        (DriftRemedy::Prune, Some(one)) if is_container_attachment(one) => {
            ReconcileAction::PruneAfterGrace
        }
        // A namespace may be made again under its name; `gc` gives it up.
        (DriftRemedy::Prune, Some(_)) => ReconcileAction::Report,
    })
}

/// The engines that have to be asked about an attachment.
fn attachment_engine_sockets(ctx: &Context, record: &AttachmentRecord) -> Vec<PathBuf> {
    let mut ends: Vec<_> = record
        .peer_view()
        .into_iter()
        .chain([record.clone()])
        .collect();
    ends.retain(|end| {
        is_container_attachment(end) && (end.sandbox.is_none() || end.is_docker_endpoint())
    });
    let default = || {
        ctx.connect_engine()
            .map(|one| one.canonical_socket_path())
            .unwrap_or_default()
    };
    let sockets = ends.into_iter().map(|end| {
        end.engine
            .map_or_else(default, |it| ctx.resolve_engine_socket(&it))
    });
    sockets.map(PathBuf::from).collect()
}

/// Has the namespaces of an attachment watched. If one cannot be entered, the comparison says why.
fn watch_attachment_namespaces(
    shared: &AgentSharedResources,
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<()> {
    for end in record.peer_view().iter().chain([record]) {
        if !end.is_host_target()
            && !shared.watches.has_namespace(end.netns_cookie)
            && let Ok(Some(place)) =
                target_state::query_for_record(ctx, end).map(|state| state.into_resolved())
        {
            let mut netlink = ctx.open_host_netlink()?;
            shared
                .watches
                .add_namespace(&mut netlink, &place.netns, None)?;
        }
    }
    Ok(())
}

/// Marks a backend or a listed container as stopped whose namespace has ended, so that it is sent nothing. Its engine
/// may not report that, and a namespace has no engine.
fn mark_dead_backend_stopped(
    shared: &AgentSharedResources,
    reader: &Context,
    record: &AttachmentRecord,
) -> Result<()> {
    if record
        .tracked_health()
        .is_none_or(|it| it == BackendHealth::Stopped)
        || record.awaits_engine_move()
        || record.is_unfinished()
        || shared.watches.has_namespace(record.netns_cookie)
        || record.boot_id == reader.boot_id()?
            && reader.find_netns_path(record.netns_cookie).is_some()
    {
        return Ok(());
    }
    let ctx = shared.open_write_context(None)?;
    let _lock = ctx.lock_target(&record.owner.target)?;
    // A restart may have given it a new namespace meanwhile.
    if ctx.registry()?.attachment(&record.owner)?.as_ref() == Some(record) {
        let written =
            backend::record_health_and_sync_router(&ctx, &record.owner, BackendHealth::Stopped);
        shared.flush_context(&ctx, written)?;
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
    let diff = netpipe_reconcile::compare_object_with_host(&mut checker, object)?;
    let action =
        choose_reconcile_action_for_diff(&diff, object.attachment_record(), ctx.boot_id()?);
    Ok(action.map(|action| (action, diff)))
}

/// Brings one object to its record. The first look costs the store nothing, and mostly ends it.
pub(super) fn reconcile_one_object(
    shared: &AgentSharedResources,
    id: &ObjectId,
    subject: &mut WorkSubject,
) -> Result<WorkOutcome> {
    if !shared.inbox.take_full_check_request(id) {
        return compare_to_depth_and_repair_one(shared, id, subject, ComparisonDepth::Frame);
    }
    let outcome = compare_to_depth_and_repair_one(shared, id, subject, ComparisonDepth::Whole);
    if !matches!(outcome, Ok(WorkOutcome::Done)) {
        shared
            .inbox
            .request_full_router_check(&WorkKey::Object(id.clone()));
    }
    outcome
}

fn compare_to_depth_and_repair_one(
    shared: &AgentSharedResources,
    id: &ObjectId,
    subject: &mut WorkSubject,
    depth: ComparisonDepth,
) -> Result<WorkOutcome> {
    let key = WorkKey::Object(id.clone());
    let gone_since = lock_ignoring_poison(&shared.memory.gone).remove(id);
    let reader = shared.open_read_context(None)?;
    let Some(object) = id.load_object(&reader)? else {
        shared.inbox.unsubscribe(&key);
        dhcp_renewal::queue_if_using_dhcp(shared, id, None);
        return Ok(WorkOutcome::Done);
    };
    subject.label = object.label();
    let is_new = shared.subscribe_key_to_topics(key, object.watch_keys(&reader));
    let name = object.name().and_then(|name| name.parse().ok());
    let tenant = name.filter(|_| id.kind == netpipe_reconcile::ObjectKind::Router);
    if let Some(netns) = object.open_netns(&reader) {
        shared
            .watches
            .add_namespace(&mut reader.open_host_netlink()?, &netns, tenant.clone())?;
    }
    dhcp_renewal::queue_if_using_dhcp(shared, id, object.attachment_record());
    if let Some(tenant) = tenant.filter(|_| reader.fabric_overlay().is_some()) {
        shared.inbox.add(WorkKey::Idle(tenant), IDLE_ROUTER_TIMEOUT);
    }
    let mut engines = Vec::new();
    if let Some(record) = object.attachment_record() {
        subject.owner = Some(record.owner.clone());
        engines = self::attachment_engine_sockets(&reader, record);
        let may_ask = engines
            .iter()
            .all(|socket| shared.probe_engine_or_queue_recheck(socket));
        // A watched namespace needs no scan. Later, the end of one must not wait for an engine.
        if is_new && may_ask && record.tracked_health().is_some() {
            watch_attachment_namespaces(shared, &reader, record)?;
        }
        mark_dead_backend_stopped(shared, &reader, record)?;
        if !may_ask {
            return Ok(WorkOutcome::Done);
        }
        watch_attachment_namespaces(shared, &reader, record)?;
    }
    let Some((action, diff)) =
        shared.flush_context(&reader, diff_and_choose_action(&reader, &*object, depth))?
    else {
        return Ok(WorkOutcome::Done);
    };
    let is_unknown = diff.remedy == Some(DriftRemedy::Unknown);
    for socket in engines.iter().filter(|_| is_unknown) {
        // An engine that hangs is one problem, and not one for each of its containers.
        if docker::probe_and_mark_hung_engine(shared, &canonical_socket_path(socket)).is_err() {
            shared.inbox.add(
                WorkKey::Engine(canonical_socket_path(socket)),
                Duration::ZERO,
            );
            return Ok(WorkOutcome::Done);
        }
    }
    if action == ReconcileAction::PruneAfterGrace {
        let since = gone_since.unwrap_or_else(Instant::now);
        lock_ignoring_poison(&shared.memory.gone).insert(id.clone(), since);
        let boot_id = reader.boot_id()?;
        let is_old = object
            .attachment_record()
            .is_some_and(|one| one.boot_id != boot_id);
        let left = REMOVED_CONTAINER_GRACE.checked_sub(since.elapsed());
        if let Some(left) = left.or_else(|| shared.memory.boot.remaining_grace(is_old)) {
            return Ok(WorkOutcome::Again(left));
        }
    }
    let ctx = shared.open_write_context(None)?;
    match object.wait_for_running_commands(&ctx) {
        Err(error) if error.kind() == ErrorKind::Unreachable => {
            return Ok(WorkOutcome::Again(LOCK_BUSY_RETRY_DELAY));
        }
        waited => waited?,
    }
    if let Some(paused) = shared.retry_outcome_if_paused(
        &netpipe_reconcile::list_names_referring_to_object(&ctx, &*object),
    )? {
        return Ok(paused);
    }
    if let Some(record) = object
        .attachment_record()
        .filter(|one| one.is_docker_endpoint())
        && action == ReconcileAction::Repair
    {
        // Docker may be taking the link away. It answers when it has, and the record goes then.
        match docker::sync_container_endpoints(
            shared,
            &ctx,
            &record.owner.target.to_string(),
            ContainerStateHint::Started,
        ) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(WorkOutcome::Done),
            Err(error) if error.kind() == ErrorKind::Unreachable => return Err(error),
            // One link's failure is reported by the container's own key.
            synced => drop(shared.flush_context(&ctx, synced)),
        }
    }
    shared.flush_context(
        &ctx,
        recheck_then_repair_or_prune(shared, &ctx, id, depth, action, subject),
    )
}

/// Whether a difference outlasts the command that may have begun since the last wait. It cannot be compared
/// under the locks: an engine that is asked may itself wait for them.
fn wait_and_confirm_diff(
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
    let now = id
        .load_object(ctx)?
        .map(|object| diff_and_choose_action(ctx, &*object, depth));
    let now = now.transpose()?.flatten();
    Ok(now.is_some_and(|(_, now)| now.lines == diff.lines))
}

/// Whether a running container has a veth pair to a namespace that has only lost its name.
fn has_live_peer_in_unnamed_netns(ctx: &Context, object: &dyn ReconciledObject) -> Result<bool> {
    let Some((near, far)) = object
        .attachment_record()
        .and_then(|one| Some((one, one.peer_view()?)))
    else {
        return Ok(false);
    };
    let state = target_state::query_for_record(ctx, &far)?;
    Ok(matches!(state, TargetState::Gone(_))
        && !target_state::may_reclaim_addresses_and_ports(ctx, &far, &state)?
        && matches!(
            target_state::query_for_record(ctx, near)?,
            TargetState::Here(_)
        ))
}

/// Looks again, now that no command is at work, and acts if the action is still the same.
fn recheck_then_repair_or_prune(
    shared: &AgentSharedResources,
    ctx: &Context,
    id: &ObjectId,
    depth: ComparisonDepth,
    seen: ReconcileAction,
    subject: &WorkSubject,
) -> Result<WorkOutcome> {
    let Some(object) = id.load_object(ctx)? else {
        return Ok(WorkOutcome::Done);
    };
    let diff = match diff_and_choose_action(ctx, &*object, depth)? {
        Some((action, diff)) if action == seen => diff,
        Some(_) => return Ok(WorkOutcome::Again(EVENT_COALESCE_DELAY)),
        None => return Ok(WorkOutcome::Done),
    };
    if seen == ReconcileAction::Repair && !wait_and_confirm_diff(ctx, id, depth, &*object, &diff)? {
        return Ok(WorkOutcome::Again(EVENT_COALESCE_DELAY));
    }
    let differences = diff.lines.join("; ");
    let report = |what, detail: &str| {
        shared
            .reporter
            .emit_event(&subject.build_event(what, detail))
    };
    match seen {
        ReconcileAction::Report => Ok(WorkOutcome::Failed(differences)),
        ReconcileAction::PruneAfterGrace if has_live_peer_in_unnamed_netns(ctx, &*object)? => {
            Ok(WorkOutcome::Failed(differences))
        }
        ReconcileAction::Prune | ReconcileAction::PruneAfterGrace => {
            let of_docker = object
                .attachment_record()
                .filter(|one| one.is_docker_endpoint());
            let engines = of_docker.map(|record| attachment_engine_sockets(ctx, record));
            match object.prune(ctx)? {
                Some(PruneOutcome::Released(why)) => report(AgentEventKind::Released, why),
                Some(PruneOutcome::Other(what)) => report(AgentEventKind::Released, &what),
                None => return Ok(WorkOutcome::Done),
            }
            // Its addresses are still reserved for Docker.
            for socket in engines.into_iter().flatten() {
                shared.inbox.add(WorkKey::Engine(socket), Duration::ZERO);
            }
            Ok(WorkOutcome::Done)
        }
        ReconcileAction::Repair => match object.repair(ctx, &diff) {
            Ok(()) => {
                report(AgentEventKind::Repaired, &differences);
                // A container that restarts often fights nobody.
                Ok(if diff.restarted {
                    WorkOutcome::Again(EVENT_COALESCE_DELAY)
                } else {
                    WorkOutcome::Repaired(differences)
                })
            }
            Err(error) => {
                // It may have been removed meanwhile, or its target may have ended.
                let now = id
                    .load_object(ctx)?
                    .map(|object| diff_and_choose_action(ctx, &*object, depth));
                match now.transpose()?.flatten() {
                    Some((ReconcileAction::Repair, _)) => Err(error),
                    _ => Ok(WorkOutcome::Again(EVENT_COALESCE_DELAY)),
                }
            }
        },
    }
}

/// Has a router repaired if a command was killed after it had recorded an attachment's new lists, names or health. If that
/// cannot be told, the router's comparison reports why.
pub(super) fn queue_routers_if_rules_outdated(
    shared: &AgentSharedResources,
    owner: &AttachmentId,
) -> WorkOutcome {
    let differs = || -> Result<bool> {
        let ctx = shared.open_read_context(None)?;
        let record = ctx.registry()?.attachment(owner)?;
        let record = record.filter(|it| !it.is_unfinished());
        record.map_or(Ok(false), |it| {
            Ok(access::attachment_has_access_list_drift(&ctx, &it)?
                || services::has_attachment_drift(&ctx, &it)?)
        })
    };
    if differs().unwrap_or(true) {
        shared.inbox.add(
            WorkKey::Kind(netpipe_reconcile::ObjectKind::Router),
            Duration::ZERO,
        );
    }
    WorkOutcome::Done
}

/// Has a whole router compared, unless the link that has changed is as it should be.
pub(super) fn queue_router_if_port_differs(
    shared: &AgentSharedResources,
    tenant: &TenantName,
    cookie: u64,
    index: u32,
) -> WorkOutcome {
    let is_right = |ctx| router::compare::is_container_veth_or_lo_in_sync(&ctx, tenant, index);
    if !shared
        .open_read_context(None)
        .and_then(is_right)
        .unwrap_or(false)
    {
        shared
            .inbox
            .enqueue_subscribers(&[WatchKey::Namespace(cookie)].into());
    }
    WorkOutcome::Done
}

/// It changes no list, so a pause does not hold it up.
pub(super) fn recheck_open_connections(shared: &AgentSharedResources) -> Result<WorkOutcome> {
    access::recheck_open_connections(&shared.open_read_context(None)?).map(|()| WorkOutcome::Done)
}

/// Removes a router that has had no container for a while. That is no repair, so it is not reported.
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
        shared.flush_context(&ctx, netpipe_tenants::converge(&ctx, scope))?;
    }
    Ok(WorkOutcome::Done)
}
