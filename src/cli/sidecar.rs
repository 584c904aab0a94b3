//! Runs netpipe inside the sidecar of a Compose project, as a hook or as the main process.
//!
//! A hook differs from a command on the host: it first enters the host's mount namespace, its target
//! may be a service of the project, and it is recorded. Start reading at `run_compose_hook`.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args as _, CommandFactory as _};

use super::{Cli, Command, RunCommand as _, args_with_pipework_verb_from_argv0};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::{GlobalOptions, run_and_print_warnings};
use netpipe_containers::compose_config::DeclaredHook;
use netpipe_containers::{EngineClient, engine_socket};
use netpipe_context::{Context, HostGlobalOptions, StoreAccessMode};
use netpipe_registry::compose_hooks::{AttachHook, HookCommand, HookTarget};
use netpipe_spec::{AttachLinkArgs, OvsdbRemote, Target, TargetArg, to_stored_args};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{host_mount_namespace, process};
use netpipe_topology::hooks::{
    HostObjectRequest, OwnComposeSidecarContext, SidecarRunCompleteness, SyncReport,
};

/// The value of `NETPIPE_SIDECAR`: `hook` for a hook, `main` for the sidecar's main process, and
/// `command` for any other command in the sidecar, which only needs the host's files.
/// [`enter_host_mount_namespace`] reads the variable before any thread starts.
static SIDECAR_ROLE: LazyLock<Option<OsString>> =
    LazyLock::new(|| host_mount_namespace::read_and_unset_env_var("NETPIPE_SIDECAR"));

/// Replaces this process with the script that wraps a sidecar's commands, if the sidecar asks for
/// that. The script is built in, so that the sidecar needs no file of the project on the host.
pub fn exec_wrapper_script_if_requested(args: &[OsString]) -> Result<()> {
    let is_requested = env::var_os("NETPIPE_SIDECAR_SCRIPT").is_some()
        && env::var_os("NETPIPE_SIDECAR").is_some_and(|role| role == "hook");
    if !is_requested {
        return Ok(());
    }

    // Without an answer this counts as a hook, which then reports why the engine is out of reach.
    let url = env::var("NETPIPE_ENGINE").ok().filter(|url| !url.is_empty());
    let is_command = EngineClient::from_url(url.as_deref())
        .and_then(|mut engine| engine.is_own_session_interactive(&Interrupt::default()))
        .unwrap_or(false);
    let role = if is_command { "command" } else { "hook" };

    let mut shell_args = vec!["-c".into(), include_str!("sidecar_exec.sh").into(), role.into()];
    shell_args.extend(args.iter().skip(1).cloned());
    let error = process::exec_program("sh".as_ref(), &shell_args);
    Err(Error::failed("cannot run `sh` in the sidecar's image").with_cause(error))
}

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
    let host_paths =
        host_mount_namespace::enter_host_mount_namespace(shared_dir, files).map_err(|error| {
            Error::failed("the sidecar cannot use the host's files").with_cause(error).with_hint(
                "extend /etc/netpipe/compose.yaml, and do not override `cap_add`, `pid` or `user`",
            )
        })?;
    let Some(host_paths) = host_paths else {
        // PID 1 sees a different directory at `shared_dir`, so PID 1 does not belong to the
        // sidecar's host. This process has stayed in the container's namespace, where the paths are
        // still valid.
        return Ok(());
    };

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

/// Runs the sidecar's main process, which waits for the last hook, and then removes what no hook
/// requests any more.
pub fn wait_for_hooks_then_prune(global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
    // Each phase gets a new context, because the settings may change during a wait.
    let interrupt = Interrupt::install_handlers()?;
    let build_context = || global.build_context(StoreAccessMode::RESTORE, interrupt.clone());
    let sidecar = match OwnComposeSidecarContext::find_for_own_container(&build_context()?) {
        // The first hook fails likewise. Compose could take a hook that ends with its container for
        // a success.
        Err(error) if error.kind() == ErrorKind::Usage => {
            out.print_error(&error);
            return Ok(());
        }
        result => result?,
    };

    run_and_print_warnings(build_context()?, out, |ctx| {
        print_sync_report(&sidecar.restore_hooks_after_container_update(ctx)?, out);
        Ok(())
    })?;
    let Some(ending) = sidecar.wait_for_last_hook(&build_context()?)? else {
        return Ok(());
    };
    run_and_print_warnings(build_context()?, out, |ctx| {
        print_sync_report(&sidecar.finish_run_and_prune(ctx, ending)?, out);
        out.print_line(match ending {
            SidecarRunCompleteness::Complete => "done: all hooks have run",
            SidecarRunCompleteness::Uncounted | SidecarRunCompleteness::Recreated => {
                "done: no more hooks have come"
            }
        });
        Ok(())
    })
}

fn print_sync_report(report: &SyncReport, out: &ConsolePrinter) {
    for change in &report.changes {
        out.print_line(change);
    }
    for error in &report.errors {
        out.print_warning(&format!("{error}; see `netpipe check --repair`"));
    }
}

/// In a Compose hook, returns a context that resolves targets as services of the hook's project
/// first. Otherwise returns `ctx` unchanged.
pub fn with_compose_service_lookup_if_hook(
    global: &GlobalOptions,
    ctx: Context,
) -> Result<Context> {
    if is_compose_hook() {
        let sidecar = OwnComposeSidecarContext::find_for_own_container(&ctx)?;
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
    let sidecar = OwnComposeSidecarContext::find_for_own_container(&command_ctx)?;

    // Look the hook up through a second context, which tolerates an outage of the shared store.
    let outage_tolerant_ctx =
        global.build_context(outage_tolerant_store_access_mode(&command), interrupt)?;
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
fn outage_tolerant_store_access_mode(command: &Command) -> StoreAccessMode {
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
            let outcomes = sidecar.apply_and_record_link_hook(ctx, hook, || {
                let hooks = sidecar.find_declared_hooks().unwrap_or_default();
                let is_service = |name: &str| sidecar.is_declared_service(name);
                parse_declared_attach_hooks(hooks.iter().map(DeclaredHook::to_words), is_service)
            })?;
            attach.print_hook_outcomes_and_start_renewal(ctx, &outcomes, out)
        }
        Command::Shape(_) => {
            let outcomes = sidecar.apply_and_record_link_hook(ctx, hook, Vec::new)?;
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
    let may_undo_hooks = may_command_remove_hook_objects(&command);
    command.run(ctx, out)?;
    if may_undo_hooks {
        sidecar.delete_undone_hook_records(ctx)?;
    }
    Ok(())
}

/// Returns whether the command can remove something that a hook has added.
pub fn may_command_remove_hook_objects(command: &Command) -> bool {
    !command.store_access().is_read_only()
        && matches!(
            command,
            Command::Detach(_)
                | Command::Shape(_)
                | Command::Tunnel(_)
                | Command::Vlan(_)
                | Command::Bridge(_)
                | Command::Network(_)
                | Command::DirectRoute(_)
        )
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
        let target = arg.clone().into_target_with_host_as_container_name();
        if ctx.compose_service_containers(&target).is_some() {
            return Ok(HookTarget::Service(target.to_string().parse()?));
        }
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
            attach.build_hook_request(ctx, args, resolve_target).map(Some)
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

/// Returns those of the files' `commands` that are a plain `netpipe attach`, with their variables
/// unexpanded. A script is left out, because it need not run the commands that it contains.
fn parse_declared_attach_hooks(
    commands: impl Iterator<Item = Vec<String>>,
    is_service: impl Fn(&str) -> bool,
) -> Vec<AttachHook> {
    // Any value may be a variable, so none is validated.
    let accept_any_value = |arg: clap::Arg| {
        if arg.get_action().takes_values() {
            arg.value_parser(clap::value_parser!(String))
        } else {
            arg
        }
    };
    let mut cli = Cli::command()
        .mut_args(accept_any_value)
        .mut_subcommand("attach", |attach| attach.mut_args(accept_any_value));
    let link_definition = AttachLinkArgs::augment_args(clap::Command::new("attach"));

    let parse = |words: Vec<String>| {
        if !Path::new(words.first()?).ends_with("netpipe") {
            return None;
        }
        let matches = cli.try_get_matches_from_mut(words).ok()?;
        let attach = matches.subcommand_matches("attach")?;
        let name = attach.get_one::<String>("target")?;
        let target = match name.parse::<TargetArg>().ok()? {
            _ if is_service(name) => HookTarget::Service(name.parse().ok()?),
            TargetArg::HostWord => HookTarget::Single(Target::Host),
            TargetArg::Exact(target) => HookTarget::Single(target),
        };
        (!attach.get_flag("dry_run")).then(|| AttachHook {
            target,
            args: clap_matches_to_canonical_argv(&link_definition, attach),
            exact: attach.get_flag("exact"),
            no_service: attach.get_flag("no_service"),
        })
    };
    commands.filter_map(parse).collect()
}

fn parse_innermost_subcommand(
    args: impl Iterator<Item = OsString>,
) -> Result<(clap::Command, ArgMatches)> {
    let mut definition = Cli::command();
    let mut matches = definition
        .try_get_matches_from_mut(args)
        .map_err(|error| Error::usage(error.to_string()))?;

    while let Some((name, inner)) = matches.remove_subcommand() {
        definition = definition.find_subcommand(name).cloned().unwrap_or(definition);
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

    for arg in definition.get_arguments().filter(|arg| !arg.is_global_set()) {
        let id = arg.get_id().as_str();
        // clap also reports values that come from defaults or from the environment, which the user
        // did not write in the hook.
        let is_on_command_line = matches.ids().any(|matched_id| matched_id == id)
            && matches.value_source(id) == Some(ValueSource::CommandLine);
        if !is_on_command_line {
            continue;
        }

        let values = matches.get_raw(id).into_iter().flatten().map(|value| value.to_string_lossy());
        match arg.get_long() {
            Some(name) if arg.get_action().takes_values() => {
                options.extend(values.map(|value| match &*value {
                    "true" if arg.is_require_equals_set() => format!("--{name}"),
                    _ => format!("--{name}={value}"),
                }));
            }
            Some(name) => options.push(format!("--{name}")),
            None => positionals.extend(values.map(Into::into)),
        }
    }
    [to_stored_args(&options), positionals].concat()
}

#[cfg(test)]
mod tests {
    use clap::Args as _;

    use super::{
        AttachLinkArgs, HookTarget, clap_matches_to_canonical_argv, parse_declared_attach_hooks,
        parse_innermost_subcommand,
    };

    #[test]
    fn only_the_link_of_a_plain_attach_is_declared() {
        let web = HookTarget::Service("web".parse().unwrap());
        for (line, expected) in [
            ("netpipe attach web --route default,via=10.0.0.1 br0", "--gateway=10.0.0.1 -- br0"),
            ("netpipe attach web --alias red net:blue", "--alias=red -- net:blue"),
            ("/bin/netpipe --json attach --wait --vlan $V web br0 ${IP}", "--vlan=$V -- br0 ${IP}"),
            ("netpipe attach db net:red --alias web", ""),
            ("netpipe attach docker:web net:red", ""),
            ("netpipe attach web net:red --dry-run", ""),
            ("echo attach web net:red", ""),
            ("sh -c 'false && netpipe attach web net:red'", ""),
        ] {
            let hooks =
                parse_declared_attach_hooks(shlex::split(line).into_iter(), |name| name == "web");
            let hook = hooks.iter().find(|hook| hook.target == web);
            let args = hook.map(|hook| hook.args.join(" "));
            assert_eq!(args.unwrap_or_default(), expected, "{line}");
        }
    }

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
