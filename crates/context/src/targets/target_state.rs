//! Whether a record's target still exists. A container is identified by its id, because it may have
//! been renamed, and its name reused.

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
    Here(Box<ResolvedTarget>),
    /// The target's name or path now refers to another namespace.
    Renewed(Box<ResolvedTarget>),
    /// The container is gone and a new one runs under its name, perhaps of another image. A repair
    /// attaches it.
    Recreated(Box<ResolvedTarget>),
    /// The container is not running. Its attachments wait for it.
    Stopped,
    /// The target is gone for good, for this reason.
    Gone(String),
}

impl TargetState {
    pub fn into_resolved(self) -> Option<Box<ResolvedTarget>> {
        match self {
            Self::Here(place) | Self::Renewed(place) | Self::Recreated(place) => Some(place),
            Self::Stopped | Self::Gone(_) => None,
        }
    }

    /// The place, or why there is none.
    pub fn into_resolved_or_reason(
        self,
        target: &Target,
    ) -> std::result::Result<Box<ResolvedTarget>, String> {
        match self {
            Self::Here(place) | Self::Renewed(place) | Self::Recreated(place) => Ok(place),
            Self::Stopped => Err(format!("container `{target}` is not running")),
            Self::Gone(why) => Err(why),
        }
    }

    /// The place, or an error with a hint.
    pub fn into_resolved_or_error(self, target: &Target) -> Result<Box<ResolvedTarget>> {
        let is_gone = matches!(self, Self::Gone(_));
        self.into_resolved_or_reason(target).map_err(|why| {
            if is_gone {
                Error::not_found(why).with_hint("`netpipe gc` removes what was recorded")
            } else {
                Error::failed(why).with_hint("start it")
            }
        })
    }
}

/// Whether a target exists, as far as is known.
#[derive(Debug, Clone, Copy)]
pub enum TargetPresence<'a> {
    /// It exists, with this namespace.
    Here(&'a ResolvedTarget),
    /// It is gone or not running.
    Gone,
    /// Its engine is unreachable.
    Unknown,
}

/// The current state of a record's target.
///
/// # Errors
/// The state is unknown, so the record must be left alone.
pub fn query_for_record(ctx: &Context, record: &AttachmentRecord) -> Result<TargetState> {
    reject_other_host_netns(ctx, record)?;
    if record.awaits_engine_move() {
        return Ok(if record.boot_id == ctx.boot_id()? {
            TargetState::Stopped
        } else {
            TargetState::Gone("its engine did not come to connect it".into())
        });
    }
    if let Some(sandbox) = &record.sandbox {
        return query_by_sandbox_netns(ctx, record, sandbox);
    }
    match &record.owner.target {
        Target::Container(name) => query_container_state(ctx, record, name),
        // The host outlasts its boots.
        Target::Host => Ok(TargetState::Here(Box::new(
            ctx.resolve_target(&Target::Host, None)?,
        ))),
        _ => query_netns_target_state(ctx, record),
    }
}

/// A record under the locks of its ends, with its target's state.
pub struct LockedAttachment {
    pub record: AttachmentRecord,
    pub target_state: TargetState,
    pub locks: Vec<TargetLock>,
}

/// Like [`query_for_record`], for a record whose ends are about to be locked. While an engine starts a container,
/// it answers only after the hook has ended, and the hook waits for the same lock. So both ends are
/// queried first, and the answers are cached for use under the locks.
pub fn query_both_ends_before_locking(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<TargetState> {
    if let Some(far) = record.peer_view() {
        query_for_record(ctx, &far)?;
    }
    query_for_record(ctx, record)
}

/// Finds the target's state and locks the record's ends; none if the record is gone by then.
pub fn query_and_lock_attachment(
    ctx: &Context,
    seen: &AttachmentRecord,
) -> Result<Option<LockedAttachment>> {
    let mut seen = seen.clone();
    loop {
        let target_state = query_both_ends_before_locking(ctx, &seen)?;
        let locks = ctx.lock_target_and_peer(&seen)?;
        let Some(record) = ctx.registry()?.attachment(&seen.owner)? else {
            return Ok(None);
        };
        let made = |one: &AttachmentRecord| {
            let of = (one.container.clone(), one.boot_id.clone());
            let far = one.peer.as_ref().map(|peer| peer.target.clone());
            (of, one.netns_cookie, far)
        };
        let is_current = match &target_state {
            TargetState::Here(place)
            | TargetState::Renewed(place)
            | TargetState::Recreated(place) => place.still_has_same_netns(),
            TargetState::Stopped | TargetState::Gone(_) => true,
        };
        if is_current && made(&record) == made(&seen) {
            return Ok(Some(LockedAttachment {
                record,
                target_state,
                locks,
            }));
        }
        ctx.interrupt.fail_if_interrupted()?;
        seen = record;
    }
}

/// Refuses a record from another host network namespace, whose target may look gone from here.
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

/// The state of a container whose engine supplied the namespace. After a restart it has another
/// one.
fn query_by_sandbox_netns(
    ctx: &Context,
    record: &AttachmentRecord,
    sandbox: &Target,
) -> Result<TargetState> {
    let wait = ContainerWaitOptions::default();
    match ResolvedTarget::from_sandbox(&record.owner.target, sandbox, &wait) {
        Ok(place) if record.is_in_netns(ctx.boot_id()?, place.netns.cookie()?) => {
            Ok(TargetState::Here(Box::new(place)))
        }
        Ok(_) => Ok(TargetState::Gone(format!("`{sandbox}` is another one now"))),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Usage) => {
            let is_there = record.boot_id == ctx.boot_id()?
                && ctx.find_netns_path(record.netns_cookie).is_some();
            if is_there {
                // A netpipe in a container may not see later mounts.
                Err(Error::failed(format!(
                    "its network namespace is there, but not at `{sandbox}`"
                )))
            } else {
                Ok(TargetState::Gone(error.to_string()))
            }
        }
        Err(error) => Err(error),
    }
}

/// Asks an engine about a target's container. Under the target's lock, a cached answer is used.
fn inspect_container_cached(
    ctx: &Context,
    target: &Target,
    engine: &mut EngineClient,
    asked: &str,
) -> Result<Option<Container>> {
    let question = (engine.canonical_socket_path(), asked.to_owned());
    if ctx.holds_target_lock(target)
        && let Some(known) = ctx.engine_answers.borrow().get(&question)
    {
        return Ok(known.clone());
    }
    let found = match engine.find_container(asked, &ctx.interrupt) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        found => Some(found?),
    };
    ctx.engine_answers
        .borrow_mut()
        .insert(question, found.clone());
    Ok(found)
}

fn query_container_state(
    ctx: &Context,
    record: &AttachmentRecord,
    name: &str,
) -> Result<TargetState> {
    let target = &record.owner.target;
    let asked = record.container.as_deref().unwrap_or(name);
    let mut engine = ctx.connect_engine_for_record(record)?;
    // A netpipe that runs in a container may not see the directory.
    let directory = record.described_in.as_ref().filter(|path| path.is_dir());
    let found = match (
        inspect_container_cached(ctx, target, &mut engine, asked)?,
        directory,
    ) {
        (None, Some(directory)) => starting::find_container_on_disk(directory, asked)?,
        (found, _) => found,
    };
    if let Some(found) = found {
        return classify_running_or_stopped(ctx, record, &mut engine, found);
    }
    let heir = match directory {
        // Another engine may have a container of the same name.
        Some(directory) => starting::find_container_on_disk(directory, name),
        None => {
            reject_not_found_from_wrong_engine(ctx, record, &engine)?;
            inspect_container_cached(ctx, target, &mut engine, name)
        }
    };
    match heir? {
        Some(heir) => state_given_same_name_replacement(ctx, record, &mut engine, heir),
        None => {
            reject_if_engine_lost_data(ctx, record, &mut engine)?;
            Ok(TargetState::Gone(format!("there is no container `{name}`")))
        }
    }
}

/// Refuses an engine's word that a container is gone if the engine may have lost its data, as when it has
/// started before their disk was mounted.
fn reject_if_engine_lost_data(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &mut EngineClient,
) -> Result<()> {
    let why = if has_link_and_container_process(ctx, record)? {
        "its processes still run"
    } else if !ctx.origin.blocks_engine_api()
        && engine
            .query_info(&ctx.interrupt)
            .is_ok_and(|it| it.has_no_images_or_containers())
    {
        "it has no images and no containers at all, as with an empty data directory"
    } else {
        return Ok(());
    };
    let address = engine.canonical_socket_path();
    let target = &record.owner.target;
    Err(Error::failed(format!(
        "the engine at {address} has no container `{target}`, but {why}"
    ))
    .with_hint(format!(
        "start it with its data; if the container no longer exists: netpipe detach {target} --all"
    )))
}

/// Whether the link is there, beside a process in a control group that is named after the container.
fn has_link_and_container_process(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    let Some(id) = record.container.as_deref() else {
        return Ok(false);
    };
    let has_no_link = record.host_end().is_ok() && !host_end_exists(ctx, record)?;
    if has_no_link || record.boot_id != ctx.boot_id()? {
        return Ok(false);
    }
    let file = ctx.find_netns_path(record.netns_cookie);
    let process = file.as_ref().and_then(|file| file.ancestors().nth(2));
    let groups = process.and_then(|it| std::fs::read_to_string(it.join("cgroup")).ok());
    Ok(groups.is_some_and(|groups| groups.contains(id)))
}

fn classify_running_or_stopped(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &mut EngineClient,
    found: Container,
) -> Result<TargetState> {
    let recorded = record.container.as_ref();
    if let Some(id) = recorded.filter(|id| **id != found.id) {
        return Err(Error::unreachable(format!(
            "the engine at {} answered with another container than `{id}`",
            engine.canonical_socket_path()
        )));
    }
    if found.pid.is_none() {
        return Ok(TargetState::Stopped);
    }
    match ResolvedTarget::from_container(engine, found, &ctx.interrupt) {
        Ok(mut place) => {
            // Records and locks keep their name, even if the container was renamed.
            place.target.clone_from(&record.owner.target);
            Ok(TargetState::Here(Box::new(place)))
        }
        // The container has just stopped.
        Err(error) if matches!(error.kind(), ErrorKind::Failed | ErrorKind::NotFound) => {
            Ok(TargetState::Stopped)
        }
        Err(error) => Err(error),
    }
}

/// The state of a record whose container is gone, given the container that has its name now.
fn state_given_same_name_replacement(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &mut EngineClient,
    heir: Container,
) -> Result<TargetState> {
    // A container that was found by its id or id prefix has another name.
    let same_name = matches!(&record.owner.target, Target::Container(name) if *name == heir.name);
    let is_update = same_name && record.at_start.is_none() && heir.compose_identity().is_some();
    let place = if same_name {
        ResolvedTarget::from_container(engine, heir, &ctx.interrupt)
    } else {
        Err(Error::not_found("it is not running"))
    };
    match place {
        // Had it asked for the link, its hook would have made the record its own.
        Ok(_) if record.at_start.is_some() && ctx.origin.starting_container().is_none() => {
            Ok(TargetState::Gone(
                "another container has its name now, and has not asked for it".into(),
            ))
        }
        Ok(mut place) => {
            place.described_in.clone_from(&record.described_in);
            Ok(TargetState::Recreated(Box::new(place)))
        }
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::Interrupted(_) | ErrorKind::Unreachable
            ) =>
        {
            Err(error)
        }
        // A Compose service may crash after an update, and no hook runs for the next update.
        Err(_) if is_update => Ok(TargetState::Stopped),
        Err(_) => Ok(TargetState::Gone(
            "another container has its name now, and is not running: start it".into(),
        )),
    }
}

/// Accepts "no such container" only from the container's own engine. If the record names no engine,
/// the kernel must confirm it: the link disappears with the container's namespace, and at a reboot.
fn reject_not_found_from_wrong_engine(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &EngineClient,
) -> Result<()> {
    let asked = engine.canonical_socket_path();
    match &record.engine {
        Some(made) if !engine.is_at_socket(made) => Err(Error::failed(format!(
            "its container belongs to the engine at {made}, but only the one at {asked} answers"
        ))
        .with_hint("start it, or pass --engine if it has another socket now")),
        None if host_end_exists(ctx, record)? => Err(Error::failed(format!(
            "the engine at {asked} has no such container, but its link for `{}` still exists, and \
             the record does not name the engine",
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

/// Whether the host end still exists, and therefore the namespace of its peer.
fn host_end_exists(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    if record.boot_id != ctx.boot_id()? {
        return Ok(false);
    }
    let Ok((name, mac)) = record.host_end() else {
        return Ok(false);
    };
    let found = links::find(&mut ctx.open_host_netlink()?, name)?;
    Ok(found
        .is_some_and(|link| link.matches_mac_or_owner_mark(Some(mac), Some(&record.owner_mark()))))
}

/// Whether others may take a record's addresses and ports. A namespace that is not found by its name may
/// live on: a process holds it, or an engine calls netpipe among other mounts. Then only the loss of the
/// link's end on the host proves the opposite.
pub fn may_reclaim_addresses_and_ports(
    ctx: &Context,
    record: &AttachmentRecord,
    state: &TargetState,
) -> Result<bool> {
    is_target_provably_gone(ctx, record, state, ctx.origin.is_from_engine())
}

fn is_target_provably_gone(
    ctx: &Context,
    record: &AttachmentRecord,
    state: &TargetState,
    is_engines_call: bool,
) -> Result<bool> {
    let TargetState::Gone(_) = state else {
        return Ok(false);
    };
    if record.boot_id != ctx.boot_id()? {
        return Ok(true);
    }
    Ok(match &record.owner.target {
        // The sandbox of another engine is found by its path too.
        Target::Container(_) if record.sandbox.is_some() && ctx.origin.blocks_engine_api() => {
            !host_end_exists(ctx, record)?
        }
        Target::Container(_) => true,
        target if is_engines_call && !target.is_pid_based() => {
            matches!(record.kind, LinkKind::Bridge | LinkKind::Ovs)
                && !host_end_exists(ctx, record)?
        }
        _ => ctx.find_netns_path(record.netns_cookie).is_none(),
    })
}

/// Whether an engine's call could take a record's addresses now.
pub fn may_plugin_reuse_gone_targets_ips(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    is_target_provably_gone(ctx, record, &query_for_record(ctx, record)?, true)
}

fn query_netns_target_state(ctx: &Context, record: &AttachmentRecord) -> Result<TargetState> {
    match ctx.resolve_target(&record.owner.target, None) {
        Ok(place) => {
            let cookie = place.netns.cookie()?;
            Ok(if record.is_in_netns(ctx.boot_id()?, cookie) {
                TargetState::Here(Box::new(place))
            } else if record.owner.target.is_pid_based() {
                TargetState::Gone("another process has its id now, or it left its namespace".into())
            } else {
                TargetState::Renewed(Box::new(place))
            })
        }
        Err(error) if error.kind() == ErrorKind::Usage && is_target_in_host_netns(record)? => {
            // A reused process id may belong to a host process. For any other target, this means
            // that netpipe is not running where the record was created.
            let sure = record.owner.target.is_pid_based() && record.host_cookie != 0;
            if sure {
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

/// Whether the record's target refers to netpipe's own namespace.
fn is_target_in_host_netns(record: &AttachmentRecord) -> Result<bool> {
    let there = record
        .owner
        .target
        .netns_path()
        .map(|path| Netns::open(&path));
    let there = there.and_then(Result::ok);
    there.map_or(Ok(false), |it| it.is_current())
}

/// Refuses to drop a record while its container still exists.
pub fn reject_if_container_exists(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    if let TargetState::Gone(_) | TargetState::Recreated(_) = query_for_record(ctx, record)? {
        return Ok(());
    }
    let target = &record.owner.target;
    let id = record.container.iter().flat_map(|id| id.chars());
    let id: String = id.take(12).collect();
    Err(Error::conflict(format!(
        "`{target}` is recorded for container {id}, which still exists under another name"
    ))
    .with_hint(format!("detach that one first: netpipe detach {id} --all")))
}
