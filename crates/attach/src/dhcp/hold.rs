//! The holder of an attachment's leases: a process of its own if there is one, and otherwise the agent.

use std::ffi::OsString;
use std::io::{BufRead, BufReader, Read};
use std::time::Duration;

use super::holding::{End, Holder, Holding, without_engine};
use super::{linked, recorded, set_held};
use netpipe_base::{Context as _, Error, Kind, Result};
use netpipe_context::messages::while_doing;
use netpipe_context::targets::target_state;
use netpipe_context::{Context, PASSWORD, agent};
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_resolve::Place;
use netpipe_spec::Attachment;
use netpipe_sys::lock::{self, OwnLock};
use netpipe_sys::process;

/// The lock class of holders.
const CLASS: &str = "hold";

/// How long a holder may take to exit once its link is gone.
const LAST_WORDS: Duration = Duration::from_secs(3);

/// The process that renews an attachment's leases: its own holder, or else the agent.
pub fn renewer(ctx: &Context, record: &AttachmentRecord) -> Option<u32> {
    let agent = || agent::process(&ctx.state_dir).filter(|_| record.leasing.needs_renewal());
    holder(ctx, &record.owner).or_else(agent)
}

/// Warns if the lease of one of these attachments will run out.
pub fn warn_of_end<'r>(ctx: &Context, records: impl IntoIterator<Item = &'r AttachmentRecord>) {
    let runs_out = |record: &AttachmentRecord| {
        record.leasing.can_run_out() && !record.leasing.held && renewer(ctx, record).is_none()
    };
    if records.into_iter().any(runs_out) {
        ctx.warn(
            "the lease will not be renewed, because no agent is running: `netpipe setup` starts \
             it; `netpipe dhcp hold` renews a lease without it"
                .into(),
        );
    }
}

/// The id of the process that runs for this attachment's leases alone.
pub fn holder(ctx: &Context, owner: &Owner) -> Option<u32> {
    let text = lock::holder(&ctx.state_dir, CLASS, &owner.to_string())?;
    text.trim().parse().ok()
}

/// The file that this process has open for writing, and closes when it ends.
pub fn lock_file(ctx: &Context, owner: &Owner) -> std::path::PathBuf {
    lock::own_path(&ctx.state_dir, CLASS, &owner.to_string())
}

/// Takes the holder's lock for an attachment.
fn claim(ctx: &Context, owner: &Owner) -> Result<OwnLock> {
    let name = owner.to_string();
    lock::try_take_own(&ctx.state_dir, CLASS, &name)?.ok_or_else(|| {
        let who = holder(ctx, owner).map_or_else(String::new, |pid| format!(" (process {pid})"));
        Error::conflict(format!(
            "another netpipe process renews the leases of `{}` of `{}`{who}",
            owner.ifname, owner.target
        ))
        .hint("stop that process first")
    })
}

/// Renews an attachment's leases until its target ends, it is detached, or a signal arrives; then
/// they are released. `tell` gets one line for each event.
pub fn hold(ctx: &Context, owner: &Owner, tell: &dyn Fn(&str)) -> Result<End> {
    let doing = format!("cannot hold the leases of `{}`", owner.target);
    while_doing(&doing, || {
        let _claim = claim(ctx, owner)?;
        process::stay();
        let record = recorded(ctx, owner)?;
        Holding::start(ctx, Holder::Process, place(ctx, &record)?, record)?.run(ctx, tell)
    })
}

/// Starts a background holder, and records that one is needed after restarts too. Returns its
/// process id once it is running.
pub fn background(ctx: &Context, owner: &Owner) -> Result<u32> {
    let registry = ctx.registry()?;
    let is_held = registry
        .attachment(owner)?
        .is_some_and(|record| record.leasing.held);
    let pid = match holder(ctx, owner).filter(|_| is_held) {
        Some(pid) => pid,
        None => start(ctx, owner)?,
    };
    let _lock = ctx.lock_target(&owner.target)?;
    if let Some(record) = registry.attachment(owner)? {
        set_held(ctx, &record, true)?;
    }
    Ok(pid)
}

/// Whether nobody renews the leases of an attachment that is to have them at all times.
pub fn is_missing(ctx: &Context, record: &AttachmentRecord) -> bool {
    record.leasing.held
        && holder(ctx, &record.owner)
            .or_else(|| agent::process(&ctx.state_dir))
            .is_none()
}

/// Restarts the holder of a repaired attachment if it has exited and no agent takes its place. For a
/// new link (`is_new`), first waits for the old link's holder to exit.
pub fn resume(ctx: &Context, owner: &Owner, is_new: bool) -> Result<()> {
    let record = ctx.registry()?.attachment(owner)?;
    let is_held = record.is_some_and(|record| record.leasing.held);
    if !is_held || agent::process(&ctx.state_dir).is_some() {
        return Ok(());
    }
    let nobody = match is_new {
        true => await_nobody(ctx, owner)?,
        false => holder(ctx, owner).is_none(),
    };
    match nobody {
        // Two commands may both start one; either will do.
        true => match start(ctx, owner) {
            Err(error) if holder(ctx, owner).is_none() => Err(error),
            _ => Ok(()),
        },
        false => Ok(()),
    }
}

/// Restarts the holder after a failed replacement was rolled back. Errors are only warnings, since
/// the replacement's error is the one to report.
pub fn resume_replaced(ctx: &Context, request: &Attachment) {
    let records = ctx
        .recorded(&request.target)
        .and_then(|target| ctx.registry()?.of_target(&target));
    let mut records = records.unwrap_or_default();
    let asked = request.ifname.as_ref();
    records.retain(|record| asked.is_none_or(|asked| *asked == record.owner.ifname));
    for record in records {
        if let Err(error) = resume(ctx, &record.owner, true) {
            let ifname = &record.owner.ifname;
            ctx.warn(format!(
                "no process renews the leases of `{ifname}`: {error}"
            ));
        }
    }
}

fn start(ctx: &Context, owner: &Owner) -> Result<u32> {
    let words = words(ctx, owner)?;
    let cannot = || "cannot start a process in the background".to_owned();
    let mut child = process::start_again(&words, password(ctx)).or_failed(cannot)?;
    if ctx.origin.blocks_engine() {
        // Do not wait: the holder queries the engine, which answers only once the container runs.
        return Ok(child.id());
    }
    // Its first line of output means that it is running; without one it has exited.
    let mut line = String::new();
    if let Some(out) = child.stdout.take() {
        BufReader::new(out).read_line(&mut line).or_failed(cannot)?;
    }
    if !line.is_empty() {
        return Ok(child.id());
    }
    let mut why = String::new();
    if let Some(mut err) = child.stderr.take() {
        err.read_to_string(&mut why).or_failed(cannot)?;
    }
    child.wait().or_failed(cannot)?;
    let why = why.lines().next().unwrap_or_default();
    let why = why.trim_start_matches("error: ");
    Err(Error::failed(match why.is_empty() {
        true => cannot(),
        false => why.to_owned(),
    }))
}

/// The store's password as an environment variable, since command lines are public.
fn password(ctx: &Context) -> Option<(&str, &str)> {
    Some((PASSWORD, ctx.records.remote()?.password()?))
}

/// The holder's command line, with this context's global options.
fn words(ctx: &Context, owner: &Owner) -> Result<Vec<OsString>> {
    // The holder has another working directory.
    let state_dir = std::path::absolute(&ctx.state_dir).or_cannot("find", &ctx.state_dir)?;
    let mut words: Vec<OsString> = vec!["--state-dir".into(), state_dir.into()];
    words.extend(["--host-name".into(), ctx.host.clone().into()]);
    if let Some(engine) = &ctx.engine {
        words.extend(["--engine".into(), engine.into()]);
    }
    if let Some(ovs_db) = &ctx.ovs_db {
        words.extend(["--ovs-db".into(), ovs_db.to_string().into()]);
    }
    // It finds the store of a fabric itself.
    if let Some(remote) = ctx.records.remote().filter(|_| ctx.membership.is_none()) {
        words.extend(remote.words()?);
    } else if ctx.records.config().is_embedded {
        words.extend(["--kv".into(), netpipe_context::EMBEDDED.into()]);
    }
    words.extend(["dhcp".into(), "hold".into(), "--".into()]);
    words.push(owner.target.to_string().into());
    words.push(owner.ifname.as_str().into());
    Ok(words)
}

/// Waits for the holder of a vanished link to exit, as it does after a replacement or a restart.
/// Returns whether there is no holder now.
pub fn await_nobody(ctx: &Context, owner: &Owner) -> Result<bool> {
    let deadline = (ctx.interrupt).deadline(LAST_WORDS, Duration::from_millis(20));
    while holder(ctx, owner).is_some() {
        if !deadline.wait()? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// An attachment's place, with or without the help of its engine.
fn place(ctx: &Context, record: &AttachmentRecord) -> Result<Place> {
    match target_state::of(ctx, record).and_then(|state| linked(ctx, record, state)) {
        Err(error) if !matches!(error.kind(), Kind::Interrupted(_)) => {
            without_engine(ctx, record)?.ok_or(error)
        }
        found => found,
    }
}
