//! The holder of an attachment's leases: a process of its own if there is one, and otherwise the agent.

use std::ffi::OsString;
use std::io::{BufRead, BufReader, Read};
use std::time::Duration;

use super::renewer::{LeaseRenewer, RenewerExitReason, RenewerMode, find_target_by_netns_cookie};
use super::{load_leased_record, require_target_in_recorded_netns, save_keep_renewed_flag};
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _};
use netpipe_context::messages::with_error_context;
use netpipe_context::targets::target_state;
use netpipe_context::{Context, KV_PASSWORD_ENV_VAR, agent};
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::AttachRequest;
use netpipe_sys::lock::{self, PidFileLock};
use netpipe_sys::process;

/// The lock class of holders.
const LOCK_CLASS: &str = "hold";

/// How long a holder may take to exit once its link is gone.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The process that renews an attachment's leases: its own holder, or else the agent.
pub fn find_renewer_or_agent_pid(ctx: &Context, record: &AttachmentRecord) -> Option<u32> {
    let agent = || agent::running_pid(&ctx.state_dir).filter(|_| record.leasing.needs_renewal());
    find_renewer_pid(ctx, &record.owner).or_else(agent)
}

/// Warns if the lease of one of these attachments will run out.
pub fn warn_if_leases_will_expire<'r>(
    ctx: &Context,
    records: impl IntoIterator<Item = &'r AttachmentRecord>,
) {
    let runs_out = |record: &AttachmentRecord| {
        record.leasing.can_expire()
            && !record.leasing.held
            && find_renewer_or_agent_pid(ctx, record).is_none()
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
pub fn find_renewer_pid(ctx: &Context, owner: &AttachmentId) -> Option<u32> {
    let text = lock::read_pid_lock_holder(&ctx.state_dir, LOCK_CLASS, &owner.to_string())?;
    text.trim().parse().ok()
}

/// The file that this process has open for writing, and closes when it ends.
pub fn lock_file_path(ctx: &Context, owner: &AttachmentId) -> std::path::PathBuf {
    lock::pid_lock_path(&ctx.state_dir, LOCK_CLASS, &owner.to_string())
}

/// Takes the holder's lock for an attachment.
fn acquire_renewer_pid_lock(ctx: &Context, owner: &AttachmentId) -> Result<PidFileLock> {
    let name = owner.to_string();
    lock::try_acquire_pid_lock(&ctx.state_dir, LOCK_CLASS, &name)?.ok_or_else(|| {
        let who = find_renewer_pid(ctx, owner)
            .map_or_else(String::new, |pid| format!(" (process {pid})"));
        Error::conflict(format!(
            "another netpipe process renews the leases of `{}` of `{}`{who}",
            owner.ifname, owner.target
        ))
        .with_hint("stop that process first")
    })
}

/// Renews an attachment's leases until its target ends, it is detached, or a signal arrives; then
/// they are released. `tell` gets one line for each event.
pub fn run_in_foreground(
    ctx: &Context,
    owner: &AttachmentId,
    tell: &dyn Fn(&str),
) -> Result<RenewerExitReason> {
    let doing = format!("cannot hold the leases of `{}`", owner.target);
    with_error_context(&doing, || {
        let _claim = acquire_renewer_pid_lock(ctx, owner)?;
        process::mark_process_long_running();
        let record = load_leased_record(ctx, owner)?;
        LeaseRenewer::start(
            ctx,
            RenewerMode::Process,
            resolve_target_by_record_or_cookie(ctx, &record)?,
            record,
        )?
        .run_renewal_loop(ctx, tell)
    })
}

/// Starts a background holder, and records that one is needed after restarts too. Returns its
/// process id once it is running.
pub fn start_in_background(ctx: &Context, owner: &AttachmentId) -> Result<u32> {
    let registry = ctx.registry()?;
    let is_held = registry
        .attachment(owner)?
        .is_some_and(|record| record.leasing.held);
    let pid = match find_renewer_pid(ctx, owner).filter(|_| is_held) {
        Some(pid) => pid,
        None => spawn_renewer(ctx, owner)?,
    };
    let _lock = ctx.lock_target(&owner.target)?;
    if let Some(record) = registry.attachment(owner)? {
        save_keep_renewed_flag(ctx, &record, true)?;
    }
    Ok(pid)
}

/// Whether nobody renews the leases of an attachment that is to have them at all times.
pub fn is_renewer_missing(ctx: &Context, record: &AttachmentRecord) -> bool {
    record.leasing.held
        && find_renewer_pid(ctx, &record.owner)
            .or_else(|| agent::running_pid(&ctx.state_dir))
            .is_none()
}

/// Restarts the holder of a repaired attachment if it has exited and no agent takes its place. For a
/// new link (`is_new`), first waits for the old link's holder to exit.
pub fn restart_if_needed(ctx: &Context, owner: &AttachmentId, is_new: bool) -> Result<()> {
    let record = ctx.registry()?.attachment(owner)?;
    let is_held = record.is_some_and(|record| record.leasing.held);
    if !is_held || agent::running_pid(&ctx.state_dir).is_some() {
        return Ok(());
    }
    let nobody = if is_new {
        wait_for_exit(ctx, owner)?
    } else {
        find_renewer_pid(ctx, owner).is_none()
    };
    if nobody {
        // Two commands may both start one; either will do.
        match spawn_renewer(ctx, owner) {
            Err(error) if find_renewer_pid(ctx, owner).is_none() => Err(error),
            _ => Ok(()),
        }
    } else {
        Ok(())
    }
}

/// Restarts the holder after a failed replacement was rolled back. Errors are only warnings, since
/// the replacement's error is the one to report.
pub fn restart_after_failed_replace(ctx: &Context, request: &AttachRequest) {
    let records = ctx
        .recorded_target_name(&request.target)
        .and_then(|target| ctx.registry()?.attachments_of_target(&target));
    let mut records = records.unwrap_or_default();
    let asked = request.ifname.as_ref();
    records.retain(|record| asked.is_none_or(|asked| *asked == record.owner.ifname));
    for record in records {
        if let Err(error) = restart_if_needed(ctx, &record.owner, true) {
            let ifname = &record.owner.ifname;
            ctx.warn(format!(
                "no process renews the leases of `{ifname}`: {error}"
            ));
        }
    }
}

fn spawn_renewer(ctx: &Context, owner: &AttachmentId) -> Result<u32> {
    let words = build_dhcp_hold_args(ctx, owner)?;
    let cannot = || "cannot start a process in the background".to_owned();
    let mut child =
        process::spawn_self_detached(&words, kv_password_env_var(ctx)).or_fail_with(cannot)?;
    if ctx.origin.blocks_engine_api() {
        // Do not wait: the holder queries the engine, which answers only once the container runs.
        return Ok(child.id());
    }
    // Its first line of output means that it is running; without one it has exited.
    let mut line = String::new();
    if let Some(out) = child.stdout.take() {
        BufReader::new(out)
            .read_line(&mut line)
            .or_fail_with(cannot)?;
    }
    if !line.is_empty() {
        return Ok(child.id());
    }
    let mut why = String::new();
    if let Some(mut err) = child.stderr.take() {
        err.read_to_string(&mut why).or_fail_with(cannot)?;
    }
    child.wait().or_fail_with(cannot)?;
    let why = why.lines().next().unwrap_or_default();
    let why = why.trim_start_matches("error: ");
    Err(Error::failed(if why.is_empty() {
        cannot()
    } else {
        why.to_owned()
    }))
}

/// The store's password as an environment variable, since command lines are public.
fn kv_password_env_var(ctx: &Context) -> Option<(&str, &str)> {
    Some((
        KV_PASSWORD_ENV_VAR,
        ctx.records.shared_store_config()?.password()?,
    ))
}

/// The holder's command line, with this context's global options.
fn build_dhcp_hold_args(ctx: &Context, owner: &AttachmentId) -> Result<Vec<OsString>> {
    // The holder has another working directory.
    let state_dir = std::path::absolute(&ctx.state_dir).or_file_error("find", &ctx.state_dir)?;
    let mut words: Vec<OsString> = vec!["--state-dir".into(), state_dir.into()];
    words.extend(["--host-name".into(), ctx.host.clone().into()]);
    if let Some(engine) = &ctx.engine {
        words.extend(["--engine".into(), engine.into()]);
    }
    if let Some(ovs_db) = &ctx.ovs_db {
        words.extend(["--ovs-db".into(), ovs_db.to_string().into()]);
    }
    // It finds the store of a fabric itself.
    if let Some(remote) = ctx
        .records
        .shared_store_config()
        .filter(|_| ctx.membership.is_none())
    {
        words.extend(remote.to_cli_args()?);
    } else if ctx.records.config().is_embedded {
        words.extend([
            "--kv".into(),
            netpipe_context::EMBEDDED_STORE_KEYWORD.into(),
        ]);
    }
    words.extend(["dhcp".into(), "hold".into(), "--".into()]);
    words.push(owner.target.to_string().into());
    words.push(owner.ifname.as_str().into());
    Ok(words)
}

/// Waits for the holder of a vanished link to exit, as it does after a replacement or a restart.
/// Returns whether there is no holder now.
pub fn wait_for_exit(ctx: &Context, owner: &AttachmentId) -> Result<bool> {
    let deadline = (ctx.interrupt).retry_timer(EXIT_TIMEOUT, Duration::from_millis(20));
    while find_renewer_pid(ctx, owner).is_some() {
        if !deadline.sleep_before_retry()? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// An attachment's place, with or without the help of its engine.
fn resolve_target_by_record_or_cookie(
    ctx: &Context,
    record: &AttachmentRecord,
) -> Result<ResolvedTarget> {
    match target_state::query_for_record(ctx, record)
        .and_then(|state| require_target_in_recorded_netns(ctx, record, state))
    {
        Err(error) if !matches!(error.kind(), ErrorKind::Interrupted(_)) => {
            find_target_by_netns_cookie(ctx, record)?.ok_or(error)
        }
        found => found,
    }
}
