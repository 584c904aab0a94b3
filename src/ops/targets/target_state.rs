//! Whether what a record speaks of is still there. A container is known by its id: its
//! name may be another one's by now, or it may have been renamed.

use crate::error::{Error, Kind, Result};
use crate::ops::Context;
use crate::ops::context::links;
use crate::ops::context::locks::TargetLock;
use crate::registry::record::{AttachmentRecord, Owner};
use crate::resolve::{Container, Engine, Place, Wait, starting};
use crate::spec::Target;
use crate::sys::netns::Netns;

/// The current state of a record's target.
#[derive(Debug)]
pub enum TargetState {
    Here(Box<Place>),
    /// Where it was is another namespace now.
    Renewed(Box<Place>),
    /// The container is gone, and another one runs under its name: it was made anew, of another
    /// image perhaps, and a repair plugs it in.
    Recreated(Box<Place>),
    /// A container that does not run: its attachments wait for it.
    Stopped,
    /// It will not come back; why.
    Gone(String),
}

impl TargetState {
    pub fn place(self) -> Option<Box<Place>> {
        match self {
            Self::Here(place) | Self::Renewed(place) | Self::Recreated(place) => Some(place),
            Self::Stopped | Self::Gone(_) => None,
        }
    }

    /// The place, or why there is none.
    pub fn or_why(self, target: &Target) -> std::result::Result<Box<Place>, String> {
        match self {
            Self::Here(place) | Self::Renewed(place) | Self::Recreated(place) => Ok(place),
            Self::Stopped => Err(format!("container `{target}` is not running")),
            Self::Gone(why) => Err(why),
        }
    }

    /// The same for a command that needs the place.
    pub fn or_refuse(self, target: &Target) -> Result<Box<Place>> {
        let hint = match self {
            Self::Gone(_) => "`netpipe gc` removes what was recorded",
            _ => "start it",
        };
        let is_gone = matches!(self, Self::Gone(_));
        self.or_why(target).map_err(|why| match is_gone {
            true => Error::not_found(why).hint(hint),
            false => Error::failed(why).hint(hint),
        })
    }
}

/// Whether a target is there, as far as can be told.
#[derive(Debug, Clone, Copy)]
pub enum Presence<'a> {
    /// It is, with this namespace.
    Here(&'a Place),
    /// It is gone, or does not run.
    Gone,
    /// Nobody answers who would know.
    Unknown,
}

/// Judges a record.
///
/// # Errors
/// If it cannot be judged: nothing may be done about it then.
pub fn of(ctx: &Context, record: &AttachmentRecord) -> Result<TargetState> {
    refuse_elsewhere(ctx, record)?;
    if record.awaits_engine() {
        return Ok(match record.boot_id == ctx.boot_id()? {
            true => TargetState::Stopped,
            false => TargetState::Gone("its engine did not come to connect it".into()),
        });
    }
    if let Some(sandbox) = &record.sandbox {
        return in_sandbox(ctx, record, sandbox);
    }
    match &record.owner.target {
        Target::Container(name) => container(ctx, record, name),
        _ => namespace(ctx, record),
    }
}

/// A record under the locks of its ends, and what became of its target.
pub struct Locked {
    pub record: AttachmentRecord,
    pub target_state: TargetState,
    pub locks: Vec<TargetLock>,
}

/// Judges a record whose ends are to be locked next. While an engine starts a container, it answers
/// only once the hook has ended, and that waits for the same lock: so both ends are asked about before,
/// and the answers are kept for the questions under the locks.
pub fn ahead(ctx: &Context, record: &AttachmentRecord) -> Result<TargetState> {
    if let Some(far) = record.far() {
        of(ctx, &far)?;
    }
    of(ctx, record)
}

/// Judges a record and locks its ends; none if it has gone meanwhile.
pub fn locked(ctx: &Context, seen: &AttachmentRecord) -> Result<Option<Locked>> {
    let mut seen = seen.clone();
    loop {
        let target_state = ahead(ctx, &seen)?;
        let locks = ctx.lock_ends(&seen)?;
        let Some(record) = ctx.registry()?.attachment(&seen.owner)? else {
            return Ok(None);
        };
        let made = |one: &AttachmentRecord| {
            let of = (one.container.clone(), one.boot_id.clone());
            (
                of,
                one.netns_cookie,
                one.peer.as_ref().map(|peer| peer.target.clone()),
            )
        };
        let is_current = match &target_state {
            TargetState::Here(place)
            | TargetState::Renewed(place)
            | TargetState::Recreated(place) => place.is_current(),
            TargetState::Stopped | TargetState::Gone(_) => true,
        };
        if is_current && made(&record) == made(&seen) {
            return Ok(Some(Locked {
                record,
                target_state,
                locks,
            }));
        }
        ctx.interrupt.check()?;
        seen = record;
    }
}

/// Refuses a record whose links are in another host namespace: from here its target may
/// look as if it were gone.
pub fn refuse_elsewhere(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    if !record.is_elsewhere(ctx.boot_id()?, ctx.host_cookie) {
        return Ok(());
    }
    let Owner { target, ifname, .. } = &record.owner;
    Err(Error::failed(format!(
        "`{ifname}` of `{target}` was attached from another host network namespace"
    ))
    .hint("run netpipe there, or give another --state-dir here"))
}

/// Judges the record of a container whose namespace its engine has told: one that starts again gets
/// another one.
fn in_sandbox(ctx: &Context, record: &AttachmentRecord, sandbox: &Target) -> Result<TargetState> {
    let wait = Wait::default();
    match Place::in_sandbox(&record.owner.target, sandbox, &wait) {
        Ok(place) if record.is_of(ctx.boot_id()?, place.netns.cookie()?) => {
            Ok(TargetState::Here(Box::new(place)))
        }
        Ok(_) => Ok(TargetState::Gone(format!("`{sandbox}` is another one now"))),
        Err(error) if matches!(error.kind(), Kind::NotFound | Kind::Usage) => {
            let is_there = record.boot_id == ctx.boot_id()?
                && ctx.namespaces().contains_key(&record.netns_cookie);
            match is_there {
                // A netpipe in a container may not see what was mounted since.
                true => Err(Error::failed(format!(
                    "its network namespace is there, but not at `{sandbox}`"
                ))),
                false => Ok(TargetState::Gone(error.to_string())),
            }
        }
        Err(error) => Err(error),
    }
}

/// Asks an engine about a container of a target. Under the target's lock the last answer counts, if
/// there is one.
fn ask_engine(
    ctx: &Context,
    target: &Target,
    engine: &mut Engine,
    asked: &str,
) -> Result<Option<Container>> {
    let question = (engine.address(), asked.to_owned());
    if ctx.holds_target(target)
        && let Some(known) = ctx.engine_answers.borrow().get(&question)
    {
        return Ok(known.clone());
    }
    let found = match engine.container(asked, &ctx.interrupt) {
        Err(error) if error.kind() == Kind::NotFound => None,
        found => Some(found?),
    };
    ctx.engine_answers
        .borrow_mut()
        .insert(question, found.clone());
    Ok(found)
}

fn container(ctx: &Context, record: &AttachmentRecord, name: &str) -> Result<TargetState> {
    let target = &record.owner.target;
    let asked = record.container.as_deref().unwrap_or(name);
    let mut engine = ctx.engine_of(record)?;
    // A netpipe that runs in a container may not see it.
    let directory = record.described_in.as_ref().filter(|path| path.is_dir());
    let found = match (ask_engine(ctx, target, &mut engine, asked)?, directory) {
        (None, Some(directory)) => starting::described(directory, asked)?,
        (found, _) => found,
    };
    if let Some(found) = found {
        return existing(ctx, record, &mut engine, found);
    }
    let heir = match directory {
        // Another engine may have a container of the same name.
        Some(directory) => starting::described(directory, name),
        None => {
            may_know(ctx, record, &engine)?;
            ask_engine(ctx, target, &mut engine, name)
        }
    };
    match heir? {
        Some(heir) => recreated(ctx, record, &mut engine, heir),
        None => Ok(TargetState::Gone(format!("there is no container `{name}`"))),
    }
}

fn existing(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &mut Engine,
    found: Container,
) -> Result<TargetState> {
    let recorded = record.container.as_ref();
    if let Some(id) = recorded.filter(|id| **id != found.id) {
        return Err(Error::unreachable(format!(
            "the engine at {} answered with another container than `{id}`",
            engine.address()
        )));
    }
    if found.pid.is_none() {
        return Ok(TargetState::Stopped);
    }
    match Place::of_found(engine, found, &ctx.interrupt) {
        Ok(mut place) => {
            // The records and locks keep their name, whatever the container is called now.
            place.target.clone_from(&record.owner.target);
            Ok(TargetState::Here(Box::new(place)))
        }
        // It ended just now.
        Err(error) if matches!(error.kind(), Kind::Failed | Kind::NotFound) => {
            Ok(TargetState::Stopped)
        }
        Err(error) => Err(error),
    }
}

/// Judges a record whose container is gone, by the container that has its name now.
fn recreated(
    ctx: &Context,
    record: &AttachmentRecord,
    engine: &mut Engine,
    heir: Container,
) -> Result<TargetState> {
    // One that was found by its id, or by the start of it, has another name.
    let same_name = matches!(&record.owner.target, Target::Container(name) if *name == heir.name);
    let place = match same_name {
        true => Place::of_found(engine, heir, &ctx.interrupt),
        false => Err(Error::not_found("it is not running")),
    };
    match place {
        Ok(mut place) => {
            place.described_in.clone_from(&record.described_in);
            Ok(TargetState::Recreated(Box::new(place)))
        }
        Err(error) if matches!(error.kind(), Kind::Interrupted(_) | Kind::Unreachable) => {
            Err(error)
        }
        Err(_) => Ok(TargetState::Gone(
            "another container has its name now, and is not running: start it".into(),
        )),
    }
}

/// Refuses an engine's word that there is no such container unless it would know: only the
/// one that a container was found with can tell that it is gone. A record that does not say
/// which one that was may be of any, so the kernel has to say the same: the link goes with
/// the container's namespace, and with the boot.
fn may_know(ctx: &Context, record: &AttachmentRecord, engine: &Engine) -> Result<()> {
    let asked = engine.address();
    match &record.engine {
        Some(made) if *made != asked => Err(Error::failed(format!(
            "its container belongs to the engine at {made}, but only the one at {asked} answers"
        ))
        .hint("start it, or give --engine if it has another socket now")),
        None if has_link(ctx, record)? => Err(Error::failed(format!(
            "the engine at {asked} has no such container, but its link for `{}` still exists, and \
             the record does not name the engine",
            record.owner.ifname
        ))
        .hint(format!(
            "give the --engine on which it runs; if the container is gone: netpipe detach {} --all",
            record.owner.target
        ))),
        _ => Ok(()),
    }
}

/// Whether the kernel has the host's end still, and so the namespace of the other one.
fn has_link(ctx: &Context, record: &AttachmentRecord) -> Result<bool> {
    if record.boot_id != ctx.boot_id()? {
        return Ok(false);
    }
    let Ok((name, mac)) = record.host_end() else {
        return Ok(false);
    };
    let found = links::find(&mut ctx.host_netlink()?, name)?;
    Ok(found.is_some_and(|link| link.is_proven(Some(mac), Some(&record.mark()))))
}

fn namespace(ctx: &Context, record: &AttachmentRecord) -> Result<TargetState> {
    match ctx.place(&record.owner.target, None) {
        Ok(place) => {
            let cookie = place.netns.cookie()?;
            Ok(if record.is_of(ctx.boot_id()?, cookie) {
                TargetState::Here(Box::new(place))
            } else if record.owner.target.is_of_process() {
                TargetState::Gone("another process has its id now, or it left its namespace".into())
            } else {
                TargetState::Renewed(Box::new(place))
            })
        }
        Err(error) if error.kind() == Kind::Usage && is_own(record)? => {
            // A process that has the id now may run on the host; of anything else this says
            // that netpipe does not run where the record was made.
            let sure = record.owner.target.is_of_process() && record.host_cookie != 0;
            match sure {
                true => Ok(TargetState::Gone(error.to_string())),
                false => Err(error),
            }
        }
        Err(error) if matches!(error.kind(), Kind::NotFound | Kind::Usage) => {
            Ok(TargetState::Gone(error.to_string()))
        }
        Err(error) => Err(error),
    }
}

/// Whether the record's target leads to the namespace that netpipe itself runs in.
fn is_own(record: &AttachmentRecord) -> Result<bool> {
    let there = record.owner.target.path().map(|path| Netns::open(&path));
    match there {
        Some(Ok(there)) => there.is_here(),
        _ => Ok(false),
    }
}

/// Refuses to let go of a container's record while that container is there.
pub fn refuse_alive(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    if let TargetState::Gone(_) | TargetState::Recreated(_) = of(ctx, record)? {
        return Ok(());
    }
    let target = &record.owner.target;
    let id = record.container.iter().flat_map(|id| id.chars());
    let id: String = id.take(12).collect();
    Err(Error::conflict(format!(
        "`{target}` is recorded for container {id}, which still exists under another name"
    ))
    .hint(format!("detach that one first: netpipe detach {id} --all")))
}
