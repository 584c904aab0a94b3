//! Makes sure that some process renews a container's DHCP leases.
//!
//! Without the agent, each attachment with a lease needs a `netpipe dhcp hold` process. That
//! renewer holds a lock file with its PID, which is how other commands find it, and why there
//! cannot be two. It exits when its link is deleted; the record's `keep_renewed` flag says that a
//! new one is needed.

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

const LOCK_CLASS: &str = "hold";

/// How long to wait for a renewer to exit after its link has been deleted.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the PID of the process that renews an attachment's leases: its dedicated renewer, or
/// else the agent.
pub fn find_renewer_or_agent_pid(ctx: &Context, record: &AttachmentRecord) -> Option<u32> {
    match find_renewer_pid(ctx, &record.owner) {
        None if record.leasing.needs_periodic_dhcp_renewal() => agent::running_pid(&ctx.state_dir),
        renewer_pid => renewer_pid,
    }
}

/// Warns if one of the attachments has a lease that will expire because no process renews it.
pub fn warn_if_leases_will_expire<'r>(
    ctx: &Context,
    records: impl IntoIterator<Item = &'r AttachmentRecord>,
) {
    let will_expire = |record: &AttachmentRecord| {
        record.leasing.has_finite_dhcp_lease()
            && !record.leasing.keep_renewed
            && find_renewer_or_agent_pid(ctx, record).is_none()
    };

    if records.into_iter().any(will_expire) {
        ctx.warn(
            "the lease will not be renewed, because no agent is running: `netpipe setup` starts \
             it; `netpipe dhcp hold TARGET` renews a lease without it"
                .into(),
        );
    }
}

pub fn find_renewer_pid(ctx: &Context, owner: &AttachmentId) -> Option<u32> {
    let text = lock::read_pid_lock_holder(&ctx.state_dir, LOCK_CLASS, &owner.to_string())?;
    text.trim().parse().ok()
}

/// Returns the path of the PID lock file that the attachment's renewer keeps open for writing until
/// it exits.
pub fn lock_file_path(ctx: &Context, owner: &AttachmentId) -> std::path::PathBuf {
    lock::pid_lock_path(&ctx.state_dir, LOCK_CLASS, &owner.to_string())
}

fn acquire_renewer_pid_lock(ctx: &Context, owner: &AttachmentId) -> Result<PidFileLock> {
    let name = owner.to_string();
    lock::try_acquire_pid_lock(&ctx.state_dir, LOCK_CLASS, &name)?.ok_or_else(|| {
        let pid_suffix =
            find_renewer_pid(ctx, owner).map_or_default(|pid| format!(" (process {pid})"));
        Error::conflict(format!(
            "another netpipe process renews the leases of `{}` of `{}`{pid_suffix}",
            owner.ifname, owner.target
        ))
        .with_hint("stop that process first")
    })
}

/// Renews an attachment's leases until its target ends, it is detached, or a signal arrives. A
/// signal also releases the leases. Calls `log` with one line for each event.
pub fn run_in_foreground(
    ctx: &Context,
    owner: &AttachmentId,
    log: &dyn Fn(&str),
) -> Result<RenewerExitReason> {
    let context = format!("cannot keep renewing the leases of `{}`", owner.target);
    with_error_context(&context, || {
        let _pid_lock = acquire_renewer_pid_lock(ctx, owner)?;
        process::prefer_threads_over_child_processes();
        let record = load_leased_record(ctx, owner)?;
        LeaseRenewer::start(
            ctx,
            RenewerMode::Process,
            resolve_target_by_record_or_cookie(ctx, &record)?,
            record,
        )?
        .run_renewal_loop(ctx, log)
    })
}

/// Starts a background DHCP renewer, and returns its PID.
///
/// Sets the record's `keep_renewed` flag, so that the attachment gets a renewer after restarts too.
/// A running renewer is reused if the record already has that flag.
pub fn start_in_background(ctx: &Context, owner: &AttachmentId) -> Result<u32> {
    let registry = ctx.registry()?;
    let keep_renewed =
        registry.attachment(owner)?.is_some_and(|record| record.leasing.keep_renewed);
    let pid = match find_renewer_pid(ctx, owner) {
        Some(pid) if keep_renewed => pid,
        _ => spawn_renewer(ctx, owner)?,
    };

    let _lock = ctx.lock_target(&owner.target)?;
    if let Some(record) = registry.attachment(owner)? {
        save_keep_renewed_flag(ctx, &record, true)?;
    }
    Ok(pid)
}

pub fn is_renewer_missing(ctx: &Context, record: &AttachmentRecord) -> bool {
    record.leasing.keep_renewed
        && find_renewer_pid(ctx, &record.owner)
            .or_else(|| agent::running_pid(&ctx.state_dir))
            .is_none()
}

/// Starts a renewer if the attachment has `keep_renewed`, and neither a renewer nor the agent is
/// running. If `is_new_link` is set, first waits for the old link's renewer to exit.
pub fn restart_renewer_if_missing(
    ctx: &Context,
    owner: &AttachmentId,
    is_new_link: bool,
) -> Result<()> {
    let record = ctx.registry()?.attachment(owner)?;
    let keep_renewed = record.is_some_and(|record| record.leasing.keep_renewed);
    if !keep_renewed || agent::running_pid(&ctx.state_dir).is_some() {
        return Ok(());
    }

    let is_renewer_running = if is_new_link {
        let has_exited = wait_for_exit(ctx, owner)?;
        !has_exited
    } else {
        find_renewer_pid(ctx, owner).is_some()
    };
    if is_renewer_running {
        return Ok(());
    }

    // Two commands may start a renewer at once. Ignore the error if the other command's renewer
    // is running.
    match spawn_renewer(ctx, owner) {
        Err(error) if find_renewer_pid(ctx, owner).is_none() => Err(error),
        _ => Ok(()),
    }
}

/// Restarts the renewer after a failed replacement was rolled back. Never fails, because the
/// replacement's error is the one to report. A failed restart causes a warning, and a failure to
/// list the records is ignored.
pub fn restart_renewer_after_failed_replace(ctx: &Context, request: &AttachRequest) {
    let records = ctx
        .recorded_target_name(&request.target)
        .and_then(|target| ctx.registry()?.attachments_of_target(&target));
    let mut records = records.unwrap_or_default();
    let requested_ifname = request.ifname.as_ref();
    records.retain(|record| {
        requested_ifname.is_none_or(|requested_ifname| *requested_ifname == record.owner.ifname)
    });

    let is_new_link = true;
    for record in records {
        if let Err(error) = restart_renewer_if_missing(ctx, &record.owner, is_new_link) {
            let ifname = &record.owner.ifname;
            ctx.warn(format!("no process renews the leases of `{ifname}`: {error}"));
        }
    }
}

/// Runs `netpipe dhcp hold` as a detached process, and returns its PID. Waits until the renewer is
/// running, unless this process is a hook, which blocks the engine's API.
fn spawn_renewer(ctx: &Context, owner: &AttachmentId) -> Result<u32> {
    let args = build_dhcp_hold_args(ctx, owner)?;
    let error_message = || "cannot start a process in the background".to_owned();
    let mut child = process::spawn_self_detached(&args, kv_password_env_var(ctx))
        .or_fail_with(error_message)?;
    if ctx.origin.is_engine_api_blocked_by_hook() {
        // Do not wait: the renewer queries the engine, which responds only once the container is
        // running.
        return Ok(child.id());
    }

    // The renewer prints a line once it is running. If there is no output, it has exited.
    let mut line = String::new();
    if let Some(stdout) = child.stdout.take() {
        BufReader::new(stdout).read_line(&mut line).or_fail_with(error_message)?;
    }
    if !line.is_empty() {
        return Ok(child.id());
    }

    let message = read_startup_error(&mut child).or_fail_with(error_message)?;
    Err(Error::failed(if message.is_empty() { error_message() } else { message }))
}

fn read_startup_error(child: &mut std::process::Child) -> std::io::Result<String> {
    let mut stderr_text = String::new();
    if let Some(mut stderr) = child.stderr.take() {
        stderr.read_to_string(&mut stderr_text)?;
    }
    child.wait()?;

    let first_line = stderr_text.lines().next().unwrap_or_default();
    Ok(first_line.trim_start_matches("error: ").to_owned())
}

/// Returns the store's password as an environment variable for the renewer process. It is not
/// passed as an argument, because other users can read a command line.
fn kv_password_env_var(ctx: &Context) -> Option<(&str, &str)> {
    Some((KV_PASSWORD_ENV_VAR, ctx.records.shared_store_config()?.password()?))
}

fn build_dhcp_hold_args(ctx: &Context, owner: &AttachmentId) -> Result<Vec<OsString>> {
    // Make the path absolute, because the renewer runs in another working directory.
    let state_dir = std::path::absolute(&ctx.state_dir).or_file_error("find", &ctx.state_dir)?;
    let mut args: Vec<OsString> = vec!["--state-dir".into(), state_dir.into()];
    args.extend(["--host-name".into(), ctx.host.clone().into()]);
    if let Some(engine) = &ctx.engine {
        args.extend(["--engine".into(), engine.into()]);
    }
    if let Some(ovs_db) = &ctx.ovs_db {
        args.extend(["--ovs-db".into(), ovs_db.to_string().into()]);
    }

    // In a fabric, the renewer finds the store by itself. Elsewhere it must be told to use the same
    // store as this command.
    if ctx.membership.is_none()
        && let Some(remote) = ctx.records.shared_store_config()
    {
        args.extend(remote.to_cli_args()?);
    } else if ctx.records.config().is_embedded {
        args.extend(["--kv".into(), netpipe_context::EMBEDDED_STORE_KEYWORD.into()]);
    }

    args.extend(["dhcp".into(), "hold".into(), "--".into()]);
    args.push(owner.target.to_string().into());
    args.push(owner.ifname.as_str().into());
    Ok(args)
}

/// Waits up to `EXIT_TIMEOUT` for the renewer of a deleted link to exit, as it does after a
/// replacement or a restart. Returns whether no renewer is running now.
pub fn wait_for_exit(ctx: &Context, owner: &AttachmentId) -> Result<bool> {
    let deadline =
        (ctx.interrupt).new_interruptible_retry_timer(EXIT_TIMEOUT, Duration::from_millis(20));
    while find_renewer_pid(ctx, owner).is_some() {
        if !deadline.sleep_before_retry()? {
            return Ok(false);
        }
    }
    Ok(true)
}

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
        result => result,
    }
}
