//! Runs one of the host's programs in the network namespace of a container, a process or a named
//! namespace.
//!
//! This is `netpipe exec`, which calls `enter_target_netns`, then `exec_program`.

use std::ffi::{OsStr, OsString};
use std::process::{Command, ExitStatus};
use std::{io, thread};

use crate::Context;
use crate::hints::spelling;
use crate::messages::with_error_context;
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_lookup::ResolvedTarget;
use netpipe_spec::{EngineProgram, Target};
use netpipe_sys::netns::netns_exec;
use netpipe_sys::process;

/// Moves this process into the target's network namespace and a private mount namespace. Returns
/// warnings.
pub fn enter_target_netns(ctx: &Context, target: &Target) -> Result<Vec<String>> {
    enter_resolved_netns(&resolve_exec_target(ctx, target)?)
}

pub fn resolve_exec_target(ctx: &Context, target: &Target) -> Result<ResolvedTarget> {
    with_error_context(&format_error_context(target), || {
        resolve_target_or_replica(ctx, target)
            .map_err(|error| add_start_or_spelling_hint(ctx, target, error))
    })
}

fn format_error_context(target: &Target) -> String {
    format!("cannot run a program in `{target}`")
}

/// Moves the calling thread, and returns warnings.
pub fn enter_resolved_netns(resolved_target: &ResolvedTarget) -> Result<Vec<String>> {
    with_error_context(&format_error_context(&resolved_target.target), || {
        let mut warnings = netns_exec::enter_netns_and_remount_sysfs(&resolved_target.netns)?;
        // The open namespace outlives the target's process, so entering it succeeds even if that
        // process has exited since the lookup.
        resolved_target.require_alive()?;
        if let Target::Netns(name) = &resolved_target.target {
            warnings.extend(netns_exec::bind_mount_etc_netns(name));
        }
        Ok(warnings)
    })
}

/// Runs the program as a child in the target, while this thread stays on the host.
pub fn run_program_in_netns(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    command: &[OsString],
) -> Result<ExitStatus> {
    let (program, arguments) = split_program_and_arguments(command)?;
    let enter_and_run = || -> Result<_> {
        let warnings = enter_resolved_netns(resolved_target)?;
        let status = Command::new(program).args(arguments).status();
        Ok((warnings, status.map_err(|error| program_exec_error(program, error))?))
    };

    let joined = thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, enter_and_run);
        thread.map(thread::ScopedJoinHandle::join)
    });
    let (warnings, status) = joined
        .map_err(|error| Error::failed("cannot start a thread").with_cause(error))?
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
    for warning in warnings {
        ctx.warn(warning);
    }
    Ok(status)
}

/// Looks up the target. If the name is no target itself, it may stand for a single container on
/// this host, such as a Compose service's replica.
fn resolve_target_or_replica(ctx: &Context, target: &Target) -> Result<ResolvedTarget> {
    let no_wait = None;
    let lookup_error = match ctx.resolve_target(target, no_wait) {
        Ok(resolved_target) => return Ok(resolved_target),
        Err(error) => error,
    };

    let replica = ctx.resolve_single_local_target(target)?;
    if replica == *target {
        return Err(lookup_error);
    }
    ctx.resolve_target(&replica, no_wait)
}

/// Improves the error of a failed target lookup: suggests a similar name, or replaces the hint to
/// pass `--wait`, which `netpipe exec` does not have.
fn add_start_or_spelling_hint(ctx: &Context, target: &Target, error: Error) -> Error {
    match error.kind() {
        ErrorKind::Failed if error.hints().iter().any(|hint| hint.contains("--wait")) => {
            let engine = ctx.connect_engine();
            let program = engine.and_then(|mut engine| engine.query_program(&ctx.interrupt));
            let start = command!(program.unwrap_or(EngineProgram::Docker), "start", target);
            error.replace_hints(format!("start it first: {start}"))
        }
        _ => spelling::add_similar_netns_hint(ctx, target, error),
    }
}

/// Executes the program in place of this process. Returns only on failure, with the shell's status:
/// 127 if there is no such program, 126 if it cannot be run.
pub fn exec_program(command: &[OsString]) -> Error {
    match split_program_and_arguments(command) {
        Ok((program, arguments)) => {
            program_exec_error(program, process::exec_program(program, arguments))
        }
        Err(error) => error,
    }
}

fn split_program_and_arguments(command: &[OsString]) -> Result<(&OsString, &[OsString])> {
    let parts = command.split_first();
    parts.ok_or_else(|| Error::usage("no program is specified"))
}

fn program_exec_error(program: &OsStr, error: io::Error) -> Error {
    let name = program.to_string_lossy();
    let name = name.escape_debug();
    match error.kind() {
        io::ErrorKind::NotFound => Error::exec_failed(127, format!("no such program: {name}"))
            .with_hint("netpipe looks for it in PATH on this host, not in the container"),
        _ => Error::exec_failed(126, format!("cannot run `{name}`"))
            .with_cause(error)
            .with_hint("check with `ls -l` that you may execute it"),
    }
}
