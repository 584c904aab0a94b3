//! Runs netpipe inside a sidecar: a netpipe container in a Docker Compose project.
//!
//! A project can set up its own network by having Compose run netpipe commands in the sidecar, such
//! as `netpipe attach web br0 10.0.0.5/24`. Each such command is a hook. A hook differs from a
//! command on the host in three ways.
//!
//! First, the process starts in a container, but needs the host's files, so it switches to the
//! host's mount namespace. Second, `web` may be the name of a Compose service, and then stands for
//! that service's containers. Third, the hook is recorded, so that netpipe can repeat it for a
//! container that starts later, and can remove its objects when the project no longer asks for
//! them.
//!
//! The sidecar's main process waits for the last hook, and then removes the objects that no hook
//! has requested. An environment variable tells each process which role it has. Start reading at
//! `run_compose_hook`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args as _, CommandFactory as _};

use super::{Cli, Command, RunCommand as _, args_with_pipework_verb_from_argv0};
use netpipe_base::{Error, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::{GlobalOptions, run_and_print_warnings};
use netpipe_containers::engine_socket;
use netpipe_context::{Context, HostGlobalOptions, StoreAccessMode};
use netpipe_registry::compose_hooks::{HookCommand, HookTarget};
use netpipe_spec::{AttachLinkArgs, OvsdbRemote, TargetArg};
use netpipe_sys::host_mount_namespace;
use netpipe_sys::signal::Interrupt;
use netpipe_topology::hooks::{HostObjectRequest, OwnComposeSidecarContext};

/// The value of `NETPIPE_SIDECAR`, which the sidecar's Compose file sets: `hook` for a hook, `main`
/// for the sidecar's main process, and `command` for any other command in the sidecar, which only
/// needs the host's files. The Compose files of netpipe 0.5.0 do not set the variable, so their
/// hooks run as plain commands. [`enter_host_mount_namespace`] reads the variable before any thread
/// starts.
static SIDECAR_ROLE: LazyLock<Option<OsString>> =
    LazyLock::new(|| host_mount_namespace::read_and_unset_env_var("NETPIPE_SIDECAR"));

fn env_role_equals(role: &str) -> bool {
    SIDECAR_ROLE.as_ref().is_some_and(|value| value == role)
}

pub fn is_compose_hook() -> bool {
    env_role_equals("hook")
}

/// Returns whether this process is the sidecar's main process, rather than one of its hooks.
pub fn is_sidecar_entrypoint() -> bool {
    env_role_equals("main")
}

/// In a sidecar, enters the host's mount namespace, to reach the tenants' routers, the containers'
/// resolv.conf and the store's certificates. Paths in `options` that point into a volume of the
/// sidecar are rewritten to host paths.
pub fn enter_host_mount_namespace(options: &mut HostGlobalOptions) -> Result<()> {
    if SIDECAR_ROLE.is_none() {
        return Ok(());
    }

    // Collect the paths that must still be reachable after the switch.
    let engine = engine_socket::find(options.engine.as_deref()).ok();
    let state_dir = options.state_dir_or_default();
    let option_paths = credential_and_ovsdb_paths(options);
    let mut files: Vec<PathBuf> = option_paths.iter().map(|path| path.to_path_buf()).collect();
    files.extend(engine.clone());
    files.push(state_dir.clone());

    let shared_dir = Path::new("/etc/netpipe");
    let host_paths = host_mount_namespace::enter_host_mount_namespace(shared_dir, files).map_err(|error| {
    Error::failed("the sidecar cannot use the host's files").with_cause(error).with_hint("extend /etc/netpipe/compose.yaml, and do not override `cap_add`, `pid` or `user`")
    })?;
    let Some(host_paths) = host_paths else {
        // PID 1 sees a different directory at `shared_dir`, so PID 1 does not belong to the
        // sidecar's host. This process has stayed in the container's namespace, where the paths are
        // still valid.
        return Ok(());
    };

    // Point the options at the host's paths.
    for path in option_paths {
        if let Some(host_path) = host_paths.get(path) {
            path.clone_from(host_path);
        }
    }
    if let Some(directory) = host_paths.get(&state_dir) {
        options.state_dir = Some(directory.clone());
    }
    // Set the engine's socket explicitly: on the host, root's Docker context may select a different
    // engine.
    if let Some(socket) = &engine {
        let socket = host_paths.get(socket).unwrap_or(socket);
        options.engine = Some(format!("unix://{}", socket.display()));
    }
    Ok(())
}

/// Returns the paths of the store's credentials and of the Open vSwitch socket, for rewriting.
fn credential_and_ovsdb_paths(options: &mut HostGlobalOptions) -> Vec<&mut PathBuf> {
    let remote = &mut options.remote;
    let mut paths = Vec::new();
    paths.extend(remote.kv_cacert.as_mut());
    paths.extend(remote.kv_cert.as_mut());
    paths.extend(remote.kv_key.as_mut());
    paths.extend(remote.kv_password_file.as_mut());
    if let Some(OvsdbRemote::Unix(socket)) = &mut options.ovs_db {
        paths.push(socket);
    }
    paths
}

/// Runs the main process of the Compose sidecar container, which waits until the project's last
/// hook has run. If this run included all of the project's hooks, then removes the objects that no
/// hook requested.
pub fn wait_for_hooks_then_prune(global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
    let ctx = global.build_context(StoreAccessMode::RESTORE, Interrupt::install_handlers()?)?;
    let Some(sidecar) = OwnComposeSidecarContext::find_for_own_container(&ctx)? else {
        return Ok(());
    };
    // If only some of the hooks have run, the objects of the other hooks may still be wanted. So
    // remove nothing, and only print the pending warnings.
    if !sidecar.wait_for_last_hook(&ctx)? {
        return run_and_print_warnings(ctx, out, |_| Ok(()));
    }

    // Build a new context, because the settings may have changed during the wait.
    let ctx = global.build_context(StoreAccessMode::RESTORE, ctx.interrupt)?;
    run_and_print_warnings(ctx, out, |ctx| {
        let report = sidecar.finish_run_and_prune(ctx)?;
        for change in &report.changes {
            out.print_line(change);
        }
        for error in &report.errors {
            out.print_warning(&format!("{error}; see `netpipe check --repair`"));
        }
        out.print_line("done: all hooks have run");
        Ok(())
    })
}

/// In a Compose hook, returns a context that resolves targets as services of the hook's project
/// first. Otherwise returns `ctx` unchanged.
pub fn with_compose_service_lookup_if_hook(
    global: &GlobalOptions,
    ctx: Context,
) -> Result<Context> {
    if is_compose_hook()
        && let Some(sidecar) = OwnComposeSidecarContext::find_for_own_container(&ctx)?
    {
        let read_ctx = global.build_context(StoreAccessMode::Report, ctx.interrupt.clone())?;
        return context_with_compose_services(&sidecar, &read_ctx, &ctx);
    }
    Ok(ctx)
}

/// Returns a copy of `ctx` that resolves the project's Compose services as targets. The services
/// are read through `read_ctx`.
fn context_with_compose_services(
    sidecar: &OwnComposeSidecarContext,
    read_ctx: &Context,
    ctx: &Context,
) -> Result<Context> {
    let mut services = sidecar.list_services(read_ctx)?;
    // An argument `docker:NAME` means a container, so hide any service with that name.
    services.retain(|name, _| !command_line_contains(&format!("docker:{name}")));
    Ok(ctx.with_compose_services(services))
}

/// Returns whether `word` is one of this process's arguments.
fn command_line_contains(word: &str) -> bool {
    args_with_pipework_verb_from_argv0().any(|arg| arg == word)
}

/// Runs `command` in a Compose hook, and records the command if it attaches, shapes, or adds a host
/// object, such as a bridge.
///
/// The cases differ in whether the shared store has to be reachable:
///
/// - The hook is recorded already, as when the project starts again. It runs in a context that
///   falls back to the host's local copy of the records during an outage.
/// - The hook is new. It runs with the command's usual access to the store, and is recorded.
/// - The command is not recordable, as with `netpipe list` or `netpipe detach`. It runs with its
///   usual access, and is not recorded.
pub fn run_compose_hook(
    command: Command,
    global: &GlobalOptions,
    interrupt: Interrupt,
    out: &ConsolePrinter,
) -> Result<()> {
    let command_ctx = global.build_context(command.store_access(), interrupt.clone())?;
    // If no sidecar container is found for this process, there is no project to record the hook
    // for, and the command runs as it would on the host.
    let Some(sidecar) = OwnComposeSidecarContext::find_for_own_container(&command_ctx)? else {
        return run_and_print_warnings(command_ctx, out, |ctx| command.run(ctx, out));
    };

    // Look the hook up through a second context, which tolerates an outage of the shared store.
    let outage_tolerant_ctx = global.build_context(outage_tolerant_access(&command), interrupt)?;
    // Add the project's services to that context, and work out what the hook asks for and whether
    // it is recorded already.
    let restore_ctx =
        context_with_compose_services(&sidecar, &outage_tolerant_ctx, &outage_tolerant_ctx)?;
    let objects = command.requested_objects(&restore_ctx);
    let hook = command_to_recordable_hook(&command, objects.as_ref(), &sidecar, &restore_ctx)?;
    let is_recorded = match &hook {
        Some(hook) => sidecar.is_hook_recorded(&restore_ctx, hook)?,
        None => false,
    };

    // A recorded hook only restores its objects, which must also work during an outage. Any other
    // command accesses the store as it normally does.
    let ctx = if is_recorded {
        restore_ctx
    } else {
        context_with_compose_services(&sidecar, &restore_ctx, &command_ctx)?
    };
    run_and_print_warnings(ctx, out, |ctx| match hook {
        Some(hook) => run_and_record_hook(command, hook, objects.as_ref(), &sidecar, ctx, out),
        None => run_unrecorded_command(command, &sidecar, ctx, out),
    })
}

/// Returns a mode for `command` that falls back to the local copy of the records during an outage.
fn outage_tolerant_access(command: &Command) -> StoreAccessMode {
    if command.store_access().is_read_only() {
        StoreAccessMode::Report
    } else {
        StoreAccessMode::RESTORE
    }
}

/// Runs `command` and records it as `hook`. `objects` are the host objects that it requests.
fn run_and_record_hook(
    command: Command,
    hook: HookCommand,
    objects: Option<&HostObjectRequest>,
    sidecar: &OwnComposeSidecarContext,
    ctx: &Context,
    out: &ConsolePrinter,
) -> Result<()> {
    match command {
        Command::Attach(attach) => {
            let outcomes = sidecar.apply_and_record_link_hook(ctx, hook)?;
            attach.print_hook_and_renew_leases(ctx, &outcomes, out)
        }
        Command::Shape(_) => {
            let outcomes = sidecar.apply_and_record_link_hook(ctx, hook)?;
            super::shape::print_compose_hook_outcomes(&outcomes, out);
            Ok(())
        }
        // Any other recordable command adds host objects, such as a bridge or a tunnel.
        _ => {
            let Some(objects) = objects else {
                return run_unrecorded_command(command, sidecar, ctx, out);
            };
            sidecar.apply_and_record_object_hook(ctx, hook, objects, |ctx| command.run(ctx, out))
        }
    }
}

/// Runs a command in the Compose sidecar without recording it as a hook. If the command may have
/// removed objects that earlier hooks created, also deletes the records of the hooks whose objects
/// are gone.
fn run_unrecorded_command(
    command: Command,
    sidecar: &OwnComposeSidecarContext,
    ctx: &Context,
    out: &ConsolePrinter,
) -> Result<()> {
    let is_read_only = command.store_access().is_read_only();
    let may_undo_hooks = matches!(
        command,
        Command::Detach(_)
            | Command::Tunnel(_)
            | Command::Vlan(_)
            | Command::Bridge(_)
            | Command::Network(_)
            | Command::DirectRoute(_)
    );

    command.run(ctx, out)?;
    if may_undo_hooks && !is_read_only {
        sidecar.delete_undone_hook_records(ctx)?;
    }
    Ok(())
}

/// Converts a command into a hook to record. Returns `None` for a command that is run but not
/// recorded.
fn command_to_recordable_hook(
    command: &Command,
    objects: Option<&HostObjectRequest>,
    sidecar: &OwnComposeSidecarContext,
    ctx: &Context,
) -> Result<Option<HookCommand>> {
    if command.store_access().is_read_only() {
        return Ok(None);
    }

    // A Compose service is recorded by its name, so that the hook also applies to the containers
    // that the service gets later.
    let resolve_target = |arg: &TargetArg| {
        let target = arg.clone().into_target_as_container();
        if ctx.compose_service_containers(&target).is_some() {
            return Ok(HookTarget::Service(target.to_string().parse()?));
        }
        // Any other target is recorded as that one target.
        let target = ctx.resolve_target_arg(arg)?;
        sidecar.reject_container_id_prefix(ctx, &target)?;
        Ok(HookTarget::Single(target))
    };

    // A hook is recorded as its arguments. `command` no longer has their text, so the command line
    // is parsed again.
    let reparse = || parse_innermost_subcommand(args_with_pipework_verb_from_argv0());
    match command {
        Command::Attach(attach) => {
            // Only the arguments that describe the link are recorded as text.
            let definition = AttachLinkArgs::augment_args(clap::Command::new("attach"));
            let (_, matches) = reparse()?;
            let args = clap_matches_to_canonical_argv(&definition, &matches);
            attach
                .build_hook_request(ctx, args, resolve_target)
                .map(Some)
        }
        Command::Shape(shape) => shape.build_hook_request(resolve_target),
        _ => {
            let Some(objects) = objects else {
                return Ok(None);
            };
            let (definition, matches) = reparse()?;
            Ok(Some(HookCommand::Host {
                args: clap_matches_to_canonical_argv(&definition, &matches),
                objects: objects.list_objects(),
            }))
        }
    }
}

/// Returns the clap definition and the parsed arguments of the innermost subcommand.
fn parse_innermost_subcommand(
    args: impl Iterator<Item = OsString>,
) -> Result<(clap::Command, ArgMatches)> {
    let mut definition = Cli::command();
    let mut matches = definition
        .try_get_matches_from_mut(args)
        .map_err(|error| Error::usage(error.to_string()))?;

    // Descend through the subcommands, as from `netpipe` to `tunnel` to `add`, keeping the
    // definition and the matches in step.
    while let Some((name, inner)) = matches.remove_subcommand() {
        definition = definition
            .find_subcommand(name)
            .cloned()
            .unwrap_or(definition);
        matches = inner;
    }
    Ok((definition, matches))
}

/// Returns the arguments of `definition` that the user passed on the command line, in a canonical
/// spelling: long options, `--`, and then positional arguments. Global options are omitted, because
/// they may contain secrets.
fn clap_matches_to_canonical_argv(definition: &clap::Command, matches: &ArgMatches) -> Vec<String> {
    let mut options = Vec::new();
    let mut positionals = vec!["--".to_owned()];

    for arg in definition
        .get_arguments()
        .filter(|arg| !arg.is_global_set())
    {
        let id = arg.get_id().as_str();
        // clap also reports values that come from defaults or from the environment, which the user
        // did not write in the hook.
        let is_on_command_line = matches.ids().any(|matched_id| matched_id == id)
            && matches.value_source(id) == Some(ValueSource::CommandLine);
        if !is_on_command_line {
            continue;
        }

        let values = matches
            .get_raw(id)
            .into_iter()
            .flatten()
            .map(|value| value.to_string_lossy());
        match arg.get_long() {
            Some(name) if arg.get_action().takes_values() => {
                options.extend(values.map(|value| format!("--{name}={value}")));
            }
            Some(name) => options.push(format!("--{name}")),
            None => positionals.extend(values.map(Into::into)),
        }
    }
    [options, positionals].concat()
}

#[cfg(test)]
mod tests {
    use clap::Args as _;

    use super::{AttachLinkArgs, clap_matches_to_canonical_argv, parse_innermost_subcommand};

    #[test]
    fn a_hook_is_recorded_in_one_spelling_without_global_options() {
        let parse =
            |line: &str| parse_innermost_subcommand(line.split(' ').map(Into::into)).unwrap();

        let (_, matches) = parse(
            "netpipe attach --wait -i lan web --kv-user a:secret br0 auto,fd00::5/64 --reserved",
        );
        let definition = AttachLinkArgs::augment_args(clap::Command::new("attach"));
        assert_eq!(
            clap_matches_to_canonical_argv(&definition, &matches).join(" "),
            "--reserved --ifname=lan -- br0 auto fd00::5/64"
        );

        let (definition, matches) =
            parse("netpipe --kv-user a:secret tunnel create gre --key 7 wan --json");
        assert_eq!(
            clap_matches_to_canonical_argv(&definition, &matches).join(" "),
            "--key=7 -- gre wan"
        );
    }
}
