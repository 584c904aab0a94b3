//! Determines whether a record's target still exists. Start at `query_for_record`.
//!
//! A wrong "gone" is the costly mistake, because the address of a running container could then be
//! handed out again. So whenever the evidence is doubtful, the query fails and the record is left
//! alone. Names prove little: a container is identified by its ID, and a namespace by its cookie. A
//! veth gives further evidence, because its host end disappears with the target's namespace.

mod locking;
mod reclaim;

pub use locking::{LockedAttachment, query_and_lock_attachment, query_both_ends_before_locking};
pub use reclaim::{may_plugin_reuse_gone_targets_ips, may_reclaim_addresses_and_ports};

use std::path::Path;

use crate::{Context, links};
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_containers::{Container, EngineClient, starting};
use netpipe_lookup::{ContainerWaitOptions, ResolvedTarget};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::Target;
use netpipe_sys::netns::Netns;

/// The length of a container ID as `docker ps` prints it.
const SHORT_CONTAINER_ID_CHARS: usize = 12;

const UNKNOWN_COOKIE: u64 = 0;

/// The current state of a record's target.
#[derive(Debug)]
pub enum TargetState {
    /// The target exists, and is the same container or namespace that was recorded. A container may
    /// have a new namespace after a restart.
    Here(Box<ResolvedTarget>),
    /// The target is not a container, and its name or path now refers to another namespace.
    Renewed(Box<ResolvedTarget>),
    /// The target is a container that was removed, and a new container runs under its name, perhaps
    /// from another image. A repair attaches the new container.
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

/// Whether a target's namespace is available, as far as the caller knows. This is coarser than
/// `TargetState`, and also covers a query that has failed.
#[derive(Debug, Clone, Copy)]
pub enum TargetPresence<'a> {
    Here(&'a ResolvedTarget),
    /// The target no longer exists or, unlike in `TargetState::Gone`, is merely not running.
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
    // The link is still on the host, waiting for the engine to move it into the container. After a
    // reboot, that can no longer happen.
    if record.awaits_engine_move() {
        let is_from_this_boot = record.boot_id == ctx.boot_id()?;
        return Ok(if is_from_this_boot {
            TargetState::Stopped
        } else {
            TargetState::Gone("its engine has not connected it".into())
        });
    }
    // If an engine has supplied the namespace, as it does when it calls netpipe as a plugin, check
    // that namespace instead of asking the engine.
    if let Some(sandbox) = &record.sandbox {
        return query_state_by_engine_supplied_netns(ctx, record, sandbox);
    }

    match &record.owner.target {
        Target::Container(name) => query_container_state(ctx, record, name),
        // The host always exists, even after a reboot.
        Target::Host => {
            let start_timeout = None;
            let host = ctx.resolve_target(&Target::Host, start_timeout)?;
            Ok(TargetState::Here(Box::new(host)))
        }
        _ => query_netns_target_state(ctx, record),
    }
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
fn query_state_by_engine_supplied_netns(
    ctx: &Context,
    record: &AttachmentRecord,
    sandbox: &Target,
) -> Result<TargetState> {
    let wait = ContainerWaitOptions::default();
    let resolved_target =
        match ResolvedTarget::from_engine_netns_path_or_pid(&record.owner.target, sandbox, &wait) {
            Ok(resolved_target) => resolved_target,
            // The sandbox no longer leads to a usable namespace. That means "gone" unless the namespace
            // turns up under another path.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Usage) => {
                reject_if_netns_exists_elsewhere(ctx, record, sandbox)?;
                return Ok(TargetState::Gone(error.to_string()));
            }
            Err(error) => return Err(error),
        };

    if record.is_in_netns(ctx.boot_id()?, resolved_target.netns.cookie()?) {
        Ok(TargetState::Here(Box::new(resolved_target)))
    } else {
        Ok(TargetState::Gone(format!("`{sandbox}` is now a different namespace")))
    }
}

/// Fails if the record's namespace still exists although it was not found at `sandbox`. A netpipe
/// that runs in a container may not see namespace mounts created after its start.
fn reject_if_netns_exists_elsewhere(
    ctx: &Context,
    record: &AttachmentRecord,
    sandbox: &Target,
) -> Result<()> {
    let is_from_this_boot = record.boot_id == ctx.boot_id()?;
    if is_from_this_boot && ctx.find_netns_path_by_cookie(record.netns_cookie).is_some() {
        return Err(Error::failed(format!("its network namespace exists, but not at `{sandbox}`")));
    }
    Ok(())
}

fn query_container_state(
    ctx: &Context,
    record: &AttachmentRecord,
    name: &str,
) -> Result<TargetState> {
    let mut engine = ctx.connect_engine_for_record(record)?;
    // `described_in` is the directory in which the recorded engine keeps its containers' metadata.
    // Ignore it if it is not visible, as when netpipe runs in a container.
    let metadata_dir = record.described_in.as_deref().filter(|path| path.is_dir());

    let recorded = find_recorded_container(ctx, record, &mut engine, metadata_dir, name)?;
    if let Some(container) = recorded {
        return classify_running_or_stopped(ctx, record, &mut engine, container);
    }

    // The recorded container has been removed, but a new one may have taken its name.
    let replacement =
        find_recreated_container_by_name(ctx, record, &mut engine, metadata_dir, name)?;
    if let Some(container) = replacement {
        return classify_recreated_container(ctx, record, &mut engine, container);
    }

    // Neither the recorded container nor a replacement exists. Believe that only if the engine's
    // data seems intact.
    reject_if_engine_lost_data(ctx, record, &mut engine)?;
    Ok(TargetState::Gone(format!("no such container: {name}")))
}

/// Finds the record's container by its ID, or by `name` if the record has no ID. Asks the engine
/// first, and then searches its metadata on disk.
fn find_recorded_container(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &mut EngineClient,
    metadata_dir: Option<&Path>,
    name: &str,
) -> Result<Option<Container>> {
    // `record.container` is the container's ID.
    let name_or_id = record.container.as_deref().unwrap_or(name);
    let container = inspect_container_cached(ctx, &record.owner.target, engine, name_or_id)?;
    if container.is_none()
        && let Some(directory) = metadata_dir
    {
        return starting::find_container_on_disk(directory, name_or_id);
    }
    Ok(container)
}

fn find_recreated_container_by_name(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &mut EngineClient,
    metadata_dir: Option<&Path>,
    name: &str,
) -> Result<Option<Container>> {
    // Prefer the recorded engine's directory, because another engine may have a container of the
    // same name.
    if let Some(directory) = metadata_dir {
        return starting::find_container_on_disk(directory, name);
    }

    reject_not_found_from_wrong_engine(ctx, record, engine)?;
    inspect_container_cached(ctx, &record.owner.target, engine, name)
}

/// Queries an engine for a target's container, and returns `None` if the engine has no such
/// container. While the target's lock is held, a cached response is used: see
/// `query_both_ends_before_locking`.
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
    ctx.engine_answers.borrow_mut().insert(cache_key, container.clone());
    Ok(container)
}

/// Returns `Here` or `Stopped` for the record's own container. Fails if `container` has another ID
/// than the recorded container.
fn classify_running_or_stopped(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &mut EngineClient,
    container: Container,
) -> Result<TargetState> {
    if let Some(id) = &record.container
        && *id != container.id
    {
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

/// Determines the state of a record whose container was removed, given the `replacement` that was
/// found under its name. The cases are:
///
/// - The replacement runs: `Recreated`, so that it gets the link.
/// - It runs, but the link was one that the old container had requested for itself: `Gone`, except
///   in a hook.
/// - It does not run, and is an update of a Compose service: `Stopped`, which keeps the record.
/// - It does not run otherwise, or just its ID matches the name: `Gone`.
fn classify_recreated_container(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &mut EngineClient,
    replacement: Container,
) -> Result<TargetState> {
    // `at_start` is set if the removed container requested the link itself, through its start hook.
    let was_requested_at_start = record.at_start.is_some();
    let is_compose_update = container_name_matches_record(record, &replacement)
        && !was_requested_at_start
        && replacement.compose_identity().is_some();

    let mut resolved_target =
        match resolve_recreated_container_netns(ctx, record, engine, replacement) {
            Ok(resolved_target) => resolved_target,
            Err(error) if is_interrupted_or_unreachable_error(&error) => return Err(error),
            // Keep the record: a Compose service may crash after an update, and no hook runs for the
            // next update.
            Err(_) if is_compose_update => return Ok(TargetState::Stopped),
            Err(_) => {
                let reason = "another container has its name now, and is not running: start it";
                return Ok(TargetState::Gone(reason.into()));
            }
        };

    // Had the new container requested this link too, its start hook would have taken over the
    // record. So outside a hook, treat the recorded target as removed.
    let is_in_hook = ctx.origin.starting_container().is_some();
    if was_requested_at_start && !is_in_hook {
        let reason = "another container has its name now, and has not requested this link";
        return Ok(TargetState::Gone(reason.into()));
    }

    resolved_target.described_in.clone_from(&record.described_in);
    Ok(TargetState::Recreated(Box::new(resolved_target)))
}

/// Finds the replacement's namespace. Fails unless it runs under the record's name.
fn resolve_recreated_container_netns(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &mut EngineClient,
    replacement: Container,
) -> Result<ResolvedTarget> {
    if !container_name_matches_record(record, &replacement) {
        return Err(Error::not_found("it is not running"));
    }
    ResolvedTarget::from_container(engine, replacement, &ctx.interrupt)
}

/// Returns whether `container` has the name of the record's target. A lookup by name does not
/// guarantee that, because it also matches IDs and ID prefixes.
fn container_name_matches_record(record: &AttachmentRecord, container: &Container) -> bool {
    matches!(&record.owner.target, Target::Container(name) if *name == container.name)
}

/// Returns whether `error` says nothing about the container, because the query did not complete.
fn is_interrupted_or_unreachable_error(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Interrupted(_) | ErrorKind::Unreachable)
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
        None if host_veth_end_exists(ctx, record)? => Err(Error::failed(format!(
            "the engine at {queried_socket} has no such container, but its link for `{}` still \
             exists, and the record does not name the engine",
            record.owner.ifname
        ))
        .with_hint(format!(
            "pass the --engine on which it runs; if the container no longer exists: {}",
            command!("netpipe detach", record.owner.target, "--all")
        ))),
        _ => Ok(()),
    }
}

/// Rejects an engine's claim that a container no longer exists if the engine may have lost its
/// data, as when the engine started before its disk was mounted.
fn reject_if_engine_lost_data(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &mut EngineClient,
) -> Result<()> {
    // There are two signs of lost data: the container evidently still runs, or the engine has no
    // images and no containers. Checking the second sign needs a request to the engine, so it is
    // skipped while the engine is waiting for netpipe.
    let reason = if is_container_evidently_running(ctx, record)? {
        "its processes still run"
    } else if !ctx.origin.is_engine_api_blocked_by_hook()
        && engine.query_info(&ctx.interrupt).is_ok_and(|info| info.has_no_images_or_containers())
    {
        "it has no images and no containers at all, as with an empty data directory"
    } else {
        return Ok(());
    };

    let address = engine.canonical_socket_path();
    let target = &record.owner.target;
    Err(Error::failed(format!("the engine at {address} has no container `{target}`, but {reason}"))
        .with_hint(format!(
            "start it with its data; if the container no longer exists: {}",
            command!("netpipe detach", target, "--all")
        )))
}

/// Returns whether the kernel shows that the record's container still runs: the attachment's host
/// end has not disappeared, and its namespace has a process of the container.
fn is_container_evidently_running(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let Some(container_id) = record.container.as_deref() else {
        return Ok(false);
    };
    // Some kinds of link have no host end, and then its absence proves nothing.
    let should_have_host_end = record.host_end().is_ok();
    if should_have_host_end && !host_veth_end_exists(ctx, record)? {
        return Ok(false);
    }
    if record.boot_id != ctx.boot_id()? {
        return Ok(false);
    }

    // The cgroup of a container's process is named after the container's ID.
    let cgroups = read_cgroups_of_process_in_netns(ctx, record.netns_cookie);
    Ok(cgroups.is_some_and(|cgroups| cgroups.contains(container_id)))
}

/// Reads /proc/PID/cgroup of the first process that is found in the namespace with this cookie.
/// Returns `None` if the namespace is not found, or is found by its name and not through a process.
fn read_cgroups_of_process_in_netns(ctx: &Context, cookie: u64) -> Option<String> {
    let netns_path = ctx.find_netns_path_by_cookie(cookie)?;
    // For a path of the form /proc/PID/ns/net, the grandparent is the process's directory.
    let process_dir = netns_path.parent()?.parent()?;
    std::fs::read_to_string(process_dir.join("cgroup")).ok()
}

/// Returns whether the attachment's host end still exists, which proves that the namespace of the
/// veth's other end exists too.
fn host_veth_end_exists(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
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

/// Queries the state of a target that is a namespace name, a path, a PID or a cgroup.
fn query_netns_target_state(ctx: &Context, record: &AttachmentRecord) -> Result<TargetState> {
    let target = &record.owner.target;
    let start_timeout = None;
    let resolved_target = match ctx.resolve_target(target, start_timeout) {
        Ok(resolved_target) => resolved_target,
        Err(error) if does_error_prove_target_gone(record, &error)? => {
            return Ok(TargetState::Gone(error.to_string()));
        }
        Err(error) => return Err(error),
    };

    let cookie = resolved_target.netns.cookie()?;
    Ok(if record.is_in_netns(ctx.boot_id()?, cookie) {
        TargetState::Here(Box::new(resolved_target))
    } else if target.is_pid_based() {
        // The PID leads to another namespace than the recorded one. Unlike a namespace's name, a
        // reused PID does not stand for the same target.
        TargetState::Gone("another process has its id now, or it left its namespace".into())
    } else {
        TargetState::Renewed(Box::new(resolved_target))
    })
}

fn does_error_prove_target_gone(record: &AttachmentRecord, error: &Error) -> Result<bool> {
    if error.kind() == ErrorKind::Usage && is_target_in_host_netns(record)? {
        // The target is in the host's own namespace. For a PID, this means that a host process has
        // reused the PID. For any other target, it means that netpipe is not running where the
        // record was created.
        return Ok(record.owner.target.is_pid_based() && record.host_cookie != UNKNOWN_COOKIE);
    }
    Ok(matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Usage))
}

fn is_target_in_host_netns(record: &AttachmentRecord) -> Result<bool> {
    let Some(path) = record.owner.target.netns_path() else {
        return Ok(false);
    };
    let Ok(netns) = Netns::open(&path) else {
        return Ok(false);
    };
    netns.is_current()
}

/// Fails if the record's container still exists, so that its record is not dropped.
pub fn reject_if_container_exists(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    if let TargetState::Gone(_) | TargetState::Recreated(_) = query_for_record(ctx, record)? {
        return Ok(());
    }

    let target = &record.owner.target;
    let full_id = record.container.as_deref().unwrap_or_default();
    let id: String = full_id.chars().take(SHORT_CONTAINER_ID_CHARS).collect();
    Err(Error::conflict(format!(
        "`{target}` is recorded for container {id}, which still exists under another name"
    ))
    .with_hint(format!("detach that one first: {}", command!("netpipe detach", id, "--all"))))
}
