//! Determines whether a record's target still exists. A container is identified by its ID, because
//! it may have been renamed and its name reused.

use crate::locks::TargetLock;
use crate::{Context, links};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_containers::{Container, EngineClient, starting};
use netpipe_lookup::{ContainerWaitOptions, ResolvedTarget};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{LinkKind, Target};
use netpipe_sys::netns::Netns;

/// The current state of a record's target.
#[derive(Debug)]
pub enum TargetState {
    /// The target exists, and is the same container or namespace that was recorded. A container may
    /// have a new namespace after a restart.
    Here(Box<ResolvedTarget>),
    /// The target's name or path now refers to another namespace.
    Renewed(Box<ResolvedTarget>),
    /// The container was removed, and a new container runs under its name, perhaps from another
    /// image. A repair attaches the new container.
    Recreated(Box<ResolvedTarget>),
    /// The container is not running, or its engine has not moved the link into it yet. Its
    /// attachments are restored when it starts.
    Stopped,
    /// The target no longer exists and will not return. The string gives the reason.
    Gone(String),
}

impl TargetState {
    pub fn into_resolved(self) -> Option<Box<ResolvedTarget>> {
        match self {
            Self::Here(resolved_target)
            | Self::Renewed(resolved_target)
            | Self::Recreated(resolved_target) => Some(resolved_target),
            Self::Stopped | Self::Gone(_) => None,
        }
    }

    /// Returns the resolved target, or the reason why it is unavailable.
    pub fn into_resolved_or_reason(
        self,
        target: &Target,
    ) -> std::result::Result<Box<ResolvedTarget>, String> {
        match self {
            Self::Here(resolved_target)
            | Self::Renewed(resolved_target)
            | Self::Recreated(resolved_target) => Ok(resolved_target),
            Self::Stopped => Err(format!("container `{target}` is not running")),
            Self::Gone(reason) => Err(reason),
        }
    }

    /// Returns the resolved target, or an error with a hint.
    pub fn into_resolved_or_error(self, target: &Target) -> Result<Box<ResolvedTarget>> {
        let is_gone = matches!(self, Self::Gone(_));
        self.into_resolved_or_reason(target).map_err(|reason| {
            if is_gone {
                Error::not_found(reason).with_hint("`netpipe gc` removes what was recorded")
            } else {
                Error::failed(reason).with_hint("start it")
            }
        })
    }
}

/// Whether a target exists, as far as is known.
#[derive(Debug, Clone, Copy)]
pub enum TargetPresence<'a> {
    /// The target exists, with this namespace.
    Here(&'a ResolvedTarget),
    /// The target no longer exists, or is not running.
    Gone,
    /// The target's engine is unreachable.
    Unknown,
}

/// Queries the current state of a record's target.
///
/// # Errors
/// Fails if the state cannot be determined. The caller must then leave the record alone.
pub fn query_for_record(ctx: &Context, record: &AttachmentRecord) -> Result<TargetState> {
    reject_other_host_netns(ctx, record)?;
    if record.awaits_engine_move() {
        return Ok(if record.boot_id == ctx.boot_id()? {
            TargetState::Stopped
        } else {
            TargetState::Gone("its engine has not connected it".into())
        });
    }

    if let Some(sandbox) = &record.sandbox {
        return query_by_sandbox_netns(ctx, record, sandbox);
    }

    match &record.owner.target {
        Target::Container(name) => query_container_state(ctx, record, name),
        // The host always exists, even after a reboot.
        Target::Host => Ok(TargetState::Here(Box::new(
            ctx.resolve_target(&Target::Host, None)?,
        ))),
        _ => query_netns_target_state(ctx, record),
    }
}

/// A record and its target's state, with the locks of both of the record's ends held.
pub struct LockedAttachment {
    pub record: AttachmentRecord,
    pub target_state: TargetState,
    pub locks: Vec<TargetLock>,
}

/// Queries the state of a record's target, before the caller locks the record's ends. Also queries
/// the peer of a veth pair. The engines' responses are cached for use under the locks.
///
/// A query under the locks could deadlock: an engine that is starting a container responds only
/// after the hook has ended, and the hook waits for the same lock.
pub fn query_both_ends_before_locking(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<TargetState> {
    if let Some(peer) = record.peer_view() {
        query_for_record(ctx, &peer)?;
    }
    query_for_record(ctx, record)
}

/// Queries the target's state and locks the record's ends, retrying if the target's namespace or
/// the record's ends changed meanwhile. Returns `None` if the record was deleted.
pub fn query_and_lock_attachment(
    ctx: &Context,
    expected: &AttachmentRecord,
) -> Result<Option<LockedAttachment>> {
    let mut expected = expected.clone();
    loop {
        let target_state = query_both_ends_before_locking(ctx, &expected)?;
        let locks = ctx.lock_target_and_peer(&expected)?;
        let Some(record) = ctx.registry()?.attachment(&expected.owner)? else {
            return Ok(None);
        };

        let is_current = match &target_state {
            TargetState::Here(resolved_target)
            | TargetState::Renewed(resolved_target)
            | TargetState::Recreated(resolved_target) => resolved_target.still_has_same_netns(),
            TargetState::Stopped | TargetState::Gone(_) => true,
        };
        if is_current && has_same_ends(&record, &expected) {
            return Ok(Some(LockedAttachment {
                record,
                target_state,
                locks,
            }));
        }

        ctx.interrupt.fail_if_interrupted()?;
        expected = record;
    }
}

/// Returns whether two records name the same container, network namespace and veth peer.
fn has_same_ends(a: &AttachmentRecord, b: &AttachmentRecord) -> bool {
    let a_peer = a.peer.as_ref().map(|peer| &peer.target);
    let b_peer = b.peer.as_ref().map(|peer| &peer.target);
    a.container == b.container
        && a.boot_id == b.boot_id
        && a.netns_cookie == b.netns_cookie
        && a_peer == b_peer
}

/// Rejects a record that was created from another host network namespace. The record's target may
/// wrongly appear to be missing when seen from the current namespace.
pub fn reject_other_host_netns(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    if !ctx.is_other_host_netns(&record.boot_id, record.host_cookie)? {
        return Ok(());
    }
    let AttachmentId { target, ifname, .. } = &record.owner;
    Err(Error::failed(format!(
        "`{ifname}` of `{target}` was attached from another host network namespace"
    ))
    .with_hint("run netpipe there, or pass another --state-dir here"))
}

/// Queries the state of a container whose namespace the engine supplied. After a restart, the
/// container has a different namespace.
fn query_by_sandbox_netns(
    ctx: &Context,
    record: &AttachmentRecord,
    sandbox: &Target,
) -> Result<TargetState> {
    let wait = ContainerWaitOptions::default();
    match ResolvedTarget::from_sandbox(&record.owner.target, sandbox, &wait) {
        Ok(resolved_target)
            if record.is_in_netns(ctx.boot_id()?, resolved_target.netns.cookie()?) =>
        {
            Ok(TargetState::Here(Box::new(resolved_target)))
        }
        Ok(_) => Ok(TargetState::Gone(format!(
            "`{sandbox}` is now a different namespace"
        ))),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Usage) => {
            let netns_exists = record.boot_id == ctx.boot_id()?
                && ctx.find_netns_path(record.netns_cookie).is_some();
            if netns_exists {
                // Fail instead of reporting the target as removed: a netpipe that runs in a
                // container may not see namespace mounts created after its start.
                Err(Error::failed(format!(
                    "its network namespace exists, but not at `{sandbox}`"
                )))
            } else {
                Ok(TargetState::Gone(error.to_string()))
            }
        }
        Err(error) => Err(error),
    }
}

/// Queries an engine for a target's container. While the target's lock is held, a cached response
/// is used.
fn inspect_container_cached(
    ctx: &Context,
    target: &Target,
    engine: &mut EngineClient,
    name_or_id: &str,
) -> Result<Option<Container>> {
    let cache_key = (engine.canonical_socket_path(), name_or_id.to_owned());
    if ctx.holds_target_lock(target)
        && let Some(cached) = ctx.engine_answers.borrow().get(&cache_key)
    {
        return Ok(cached.clone());
    }

    let container = match engine.find_container(name_or_id, &ctx.interrupt) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        result => Some(result?),
    };
    ctx.engine_answers
        .borrow_mut()
        .insert(cache_key, container.clone());
    Ok(container)
}

/// Queries the state of a container through its engine, by its recorded ID if there is one.
fn query_container_state(
    ctx: &Context,
    record: &AttachmentRecord,
    name: &str,
) -> Result<TargetState> {
    let target = &record.owner.target;
    let name_or_id = record.container.as_deref().unwrap_or(name);
    let mut engine = ctx.connect_engine_for_record(record)?;

    // Ignore the engine's container directory if it is not visible, as when netpipe runs in a
    // container.
    let directory = record.described_in.as_ref().filter(|path| path.is_dir());
    let mut container = inspect_container_cached(ctx, target, &mut engine, name_or_id)?;
    if container.is_none()
        && let Some(directory) = directory
    {
        container = starting::find_container_on_disk(directory, name_or_id)?;
    }
    if let Some(container) = container {
        return classify_running_or_stopped(ctx, record, &mut engine, container);
    }

    // The recorded container is gone. Look for a new container with its name.
    let replacement = match directory {
        // Look in the recorded engine's directory, because another engine may have a container of
        // the same name.
        Some(directory) => starting::find_container_on_disk(directory, name),
        None => {
            reject_not_found_from_wrong_engine(ctx, record, &engine)?;
            inspect_container_cached(ctx, target, &mut engine, name)
        }
    };
    match replacement? {
        Some(replacement) => {
            state_given_same_name_replacement(ctx, record, &mut engine, replacement)
        }
        None => {
            reject_if_engine_lost_data(ctx, record, &mut engine)?;
            Ok(TargetState::Gone(format!("no such container: {name}")))
        }
    }
}

/// Rejects an engine's claim that a container no longer exists if the engine may have lost its
/// data, as when the engine started before its disk was mounted.
fn reject_if_engine_lost_data(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &mut EngineClient,
) -> Result<()> {
    let reason = if has_link_and_container_process(ctx, record)? {
        "its processes still run"
    } else if !ctx.origin.blocks_engine_api()
        && engine
            .query_info(&ctx.interrupt)
            .is_ok_and(|info| info.has_no_images_or_containers())
    {
        "it has no images and no containers at all, as with an empty data directory"
    } else {
        return Ok(());
    };

    let address = engine.canonical_socket_path();
    let target = &record.owner.target;
    Err(Error::failed(format!(
        "the engine at {address} has no container `{target}`, but {reason}"
    ))
    .with_hint(format!(
        "start it with its data; if the container no longer exists: netpipe detach {target} --all"
    )))
}

/// Returns whether the attachment's namespace still has a process in a cgroup named after the
/// container, and its host end, if it has one, still exists. Only the first process found in the
/// namespace is examined, so the result is `false` for a namespace that is found by its name.
fn has_link_and_container_process(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let Some(id) = record.container.as_deref() else {
        return Ok(false);
    };
    let has_no_link = record.host_end().is_ok() && !host_end_exists(ctx, record)?;
    if has_no_link || record.boot_id != ctx.boot_id()? {
        return Ok(false);
    }

    let netns_path = ctx.find_netns_path(record.netns_cookie);
    // For a path of the form /proc/PID/ns/net, the grandparent is the process's directory.
    let process = netns_path
        .as_ref()
        .and_then(|netns_path| netns_path.ancestors().nth(2));
    let cgroups = process.and_then(|process| std::fs::read_to_string(process.join("cgroup")).ok());
    Ok(cgroups.is_some_and(|cgroups| cgroups.contains(id)))
}

fn classify_running_or_stopped(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &mut EngineClient,
    container: Container,
) -> Result<TargetState> {
    let recorded = record.container.as_ref();
    if let Some(id) = recorded.filter(|id| **id != container.id) {
        return Err(Error::unreachable(format!(
            "the engine at {} returned a different container than `{id}`",
            engine.canonical_socket_path()
        )));
    }
    if container.pid.is_none() {
        return Ok(TargetState::Stopped);
    }

    match ResolvedTarget::from_container(engine, container, &ctx.interrupt) {
        Ok(mut resolved_target) => {
            // Keep the recorded name for records and locks, even if the container was renamed.
            resolved_target.target.clone_from(&record.owner.target);
            Ok(TargetState::Here(Box::new(resolved_target)))
        }
        // The container has just stopped.
        Err(error) if matches!(error.kind(), ErrorKind::Failed | ErrorKind::NotFound) => {
            Ok(TargetState::Stopped)
        }
        Err(error) => Err(error),
    }
}

/// Determines the state of a record whose container was removed, given the container that now has
/// its name.
fn state_given_same_name_replacement(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &mut EngineClient,
    replacement: Container,
) -> Result<TargetState> {
    // Check that the container really has the recorded name, because the lookup also matches IDs
    // and ID prefixes.
    let same_name =
        matches!(&record.owner.target, Target::Container(name) if *name == replacement.name);
    let is_compose_update =
        same_name && record.at_start.is_none() && replacement.compose_identity().is_some();
    let resolved = if same_name {
        ResolvedTarget::from_container(engine, replacement, &ctx.interrupt)
    } else {
        Err(Error::not_found("it is not running"))
    };

    match resolved {
        // The new container has not requested this link, or its start hook would have taken over
        // the record. So treat the recorded target as removed.
        Ok(_) if record.at_start.is_some() && ctx.origin.starting_container().is_none() => {
            Ok(TargetState::Gone(
                "another container has its name now, and has not requested this link".into(),
            ))
        }
        Ok(mut resolved_target) => {
            resolved_target
                .described_in
                .clone_from(&record.described_in);
            Ok(TargetState::Recreated(Box::new(resolved_target)))
        }
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::Interrupted(_) | ErrorKind::Unreachable
            ) =>
        {
            Err(error)
        }
        // Keep the record: a Compose service may crash after an update, and no hook runs for the
        // next update.
        Err(_) if is_compose_update => Ok(TargetState::Stopped),
        Err(_) => Ok(TargetState::Gone(
            "another container has its name now, and is not running: start it".into(),
        )),
    }
}

/// Fails if an engine's "no such container" answer cannot be trusted, because it is not the
/// container's recorded engine. If the record names no engine, fails while the link's host end
/// still exists. That end disappears with the container's namespace, and at a reboot.
fn reject_not_found_from_wrong_engine(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &EngineClient,
) -> Result<()> {
    let queried_socket = engine.canonical_socket_path();
    match &record.engine {
        Some(recorded_socket) if !engine.is_at_socket(recorded_socket) => {
            Err(Error::failed(format!(
                "its container belongs to the engine at {recorded_socket}, but only the engine at \
             {queried_socket} responds"
            ))
            .with_hint("start it, or pass --engine if it has another socket now"))
        }
        None if host_end_exists(ctx, record)? => Err(Error::failed(format!(
            "the engine at {queried_socket} has no such container, but its link for `{}` still \
             exists, and the record does not name the engine",
            record.owner.ifname
        ))
        .with_hint(format!(
            "pass the --engine on which it runs; if the container no longer exists: netpipe detach \
             {} --all",
            record.owner.target
        ))),
        _ => Ok(()),
    }
}

/// Returns whether the attachment's host end still exists, which proves that the namespace of the
/// veth's other end exists too.
fn host_end_exists(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    if record.boot_id != ctx.boot_id()? {
        return Ok(false);
    }
    let Ok((name, mac)) = record.host_end() else {
        return Ok(false);
    };

    let link = links::find(&mut ctx.open_host_netlink()?, name)?;
    Ok(link
        .is_some_and(|link| link.matches_mac_or_owner_mark(Some(mac), Some(&record.owner_mark()))))
}

/// Returns whether other attachments may take a record's addresses and ports.
///
/// A namespace that cannot be found by name may still exist: a process may hold it, or an engine
/// may call netpipe in another mount namespace. In such cases, only the disappearance of the link's
/// host end proves that the namespace was deleted.
pub fn may_reclaim_addresses_and_ports(
    ctx: &Context,
    record: &AttachmentRecord,
    state: &TargetState,
) -> Result<bool> {
    let requester = if ctx.origin.is_from_engine() {
        ReclaimRequester::Engine
    } else {
        ReclaimRequester::Other
    };
    is_target_provably_gone(ctx, record, state, requester)
}

/// The kind of caller that wants to reuse the addresses and ports of a target that seems to no
/// longer exist.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReclaimRequester {
    /// A container engine, which may call netpipe in another mount namespace.
    Engine,
    Other,
}

/// Returns whether a target in the state `Gone` has certainly lost its namespace. See
/// `may_reclaim_addresses_and_ports`.
fn is_target_provably_gone(
    ctx: &Context,
    record: &AttachmentRecord,
    state: &TargetState,
    requester: ReclaimRequester,
) -> Result<bool> {
    let TargetState::Gone(_) = state else {
        return Ok(false);
    };
    if record.boot_id != ctx.boot_id()? {
        return Ok(true);
    }

    Ok(match &record.owner.target {
        // A hook may not see the namespace path of another engine's container, so require that the
        // host end has disappeared.
        Target::Container(_) if record.sandbox.is_some() && ctx.origin.blocks_engine_api() => {
            !host_end_exists(ctx, record)?
        }
        Target::Container(_) => true,
        target if requester == ReclaimRequester::Engine && !target.is_pid_based() => {
            matches!(record.kind, LinkKind::Bridge | LinkKind::Ovs)
                && !host_end_exists(ctx, record)?
        }
        _ => ctx.find_netns_path(record.netns_cookie).is_none(),
    })
}

/// Returns whether a plugin call from an engine could reuse a record's addresses now.
pub fn may_plugin_reuse_gone_targets_ips(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    is_target_provably_gone(
        ctx,
        record,
        &query_for_record(ctx, record)?,
        ReclaimRequester::Engine,
    )
}

/// Queries the state of a target that is a namespace name, a path, a PID or a cgroup.
fn query_netns_target_state(ctx: &Context, record: &AttachmentRecord) -> Result<TargetState> {
    match ctx.resolve_target(&record.owner.target, None) {
        Ok(resolved_target) => {
            let cookie = resolved_target.netns.cookie()?;
            Ok(if record.is_in_netns(ctx.boot_id()?, cookie) {
                TargetState::Here(Box::new(resolved_target))
            } else if record.owner.target.is_pid_based() {
                TargetState::Gone("another process has its id now, or it left its namespace".into())
            } else {
                TargetState::Renewed(Box::new(resolved_target))
            })
        }
        Err(error) if error.kind() == ErrorKind::Usage && is_target_in_host_netns(record)? => {
            // The target is in the host's own namespace. For a PID, this means that a host process
            // has reused the PID. For any other target, it means that netpipe is not running where
            // the record was created.
            let is_certain = record.owner.target.is_pid_based() && record.host_cookie != 0;
            if is_certain {
                Ok(TargetState::Gone(error.to_string()))
            } else {
                Err(error)
            }
        }
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Usage) => {
            Ok(TargetState::Gone(error.to_string()))
        }
        Err(error) => Err(error),
    }
}

/// Returns whether the record's target refers to netpipe's own namespace.
fn is_target_in_host_netns(record: &AttachmentRecord) -> Result<bool> {
    let path = record.owner.target.netns_path();
    match path.map(|path| Netns::open(&path)) {
        Some(Ok(netns)) => netns.is_current(),
        _ => Ok(false),
    }
}

/// Fails if the record's container still exists, so that its record is not dropped.
pub fn reject_if_container_exists(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    if let TargetState::Gone(_) | TargetState::Recreated(_) = query_for_record(ctx, record)? {
        return Ok(());
    }

    let target = &record.owner.target;
    let id: String = record
        .container
        .iter()
        .flat_map(|id| id.chars())
        .take(12)
        .collect();
    Err(Error::conflict(format!(
        "`{target}` is recorded for container {id}, which still exists under another name"
    ))
    .with_hint(format!("detach that one first: netpipe detach {id} --all")))
}
