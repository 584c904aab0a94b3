//! The program inside a Compose sidecar, where a command is a hook that declares a part of its project.

use std::ffi::OsString;
use std::path::Path;
use std::sync::LazyLock;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args as _, CommandFactory as _};

use super::{Cli, Command, Run as _, arguments};
use netpipe_base::{Error, Result};
use netpipe_console::output::Output;
use netpipe_console::{Global, finish};
use netpipe_containers::endpoint;
use netpipe_context::{Context, HostOptions, Purpose};
use netpipe_registry::hooks::{HookRequest, HookTarget};
use netpipe_spec::{AttachArgs, OvsdbRemote, TargetArg};
use netpipe_sys::host_mounts;
use netpipe_sys::signal::Interrupt;
use netpipe_topology::hooks::{HookSession, ObjectRequest};

/// The sidecar's files set this to `hook`, `main` or `command`. Those of 0.5.0 do not, so their hooks stay plain
/// commands. [`use_host_files`] reads it before any thread starts.
static ROLE: LazyLock<Option<OsString>> =
    LazyLock::new(|| host_mounts::take_container_variable("NETPIPE_SIDECAR"));

fn has_role(role: &str) -> bool {
    ROLE.as_ref().is_some_and(|value| value == role)
}

pub fn is_hook() -> bool {
    has_role("hook")
}

pub fn is_main_process() -> bool {
    has_role("main")
}

/// In a sidecar, switches to the host's files, which include tenants' routers, containers' resolv.conf and the store's
/// certificates. Options that name a volume of the sidecar get that volume's path on the host.
pub fn use_host_files(options: &mut HostOptions) -> Result<()> {
    if ROLE.is_none() {
        return Ok(());
    }

    let engine = endpoint::find(options.engine.as_deref()).ok();
    let state_dir = options.directory();
    let remote = &mut options.remote;
    let credentials = [
        &mut remote.kv_cacert,
        &mut remote.kv_cert,
        &mut remote.kv_key,
        &mut remote.kv_password_file,
    ];
    let mut given = Vec::from_iter(credentials.into_iter().flatten());
    if let Some(OvsdbRemote::Unix(socket)) = &mut options.ovs_db {
        given.push(socket);
    }

    let files = given
        .iter()
        .map(|path| &**path)
        .chain(&engine)
        .chain([&state_dir]);
    let moved = host_mounts::enter_host(Path::new("/etc/netpipe"), files.cloned().collect()).map_err(|error| {
        Error::failed("the sidecar cannot use the host's files")
            .because(error)
            .hint("extend /etc/netpipe/compose.yaml, and do not override `cap_add`, `pid` or `user`")
    })?;
    let Some(moved) = moved else { return Ok(()) };

    for path in given {
        if let Some(on_host) = moved.get(path) {
            path.clone_from(on_host);
        }
    }
    if let Some(directory) = moved.get(&state_dir) {
        options.state_dir = Some(directory.clone());
    }
    // On the host, root's Docker context may name another engine.
    if let Some(socket) = &engine {
        let socket = moved.get(socket).unwrap_or(socket);
        options.engine = Some(format!("unix://{}", socket.display()));
    }
    Ok(())
}

/// The sidecar's own command: waits for the last hook, and then removes what no hook has requested.
pub fn supervise_hooks(global: &Global, out: &Output) -> Result<()> {
    let ctx = global.context(Purpose::RESTORE, Interrupt::install()?)?;
    let Some(session) = HookSession::find(&ctx)? else {
        return Ok(());
    };
    if !session.await_last_hook(&ctx)? {
        return finish(ctx, out, |_| Ok(()));
    }

    // The settings may have changed during the wait.
    finish(
        global.context(Purpose::RESTORE, ctx.interrupt)?,
        out,
        |ctx| {
            let report = session.finish_run(ctx)?;
            for change in &report.changes {
                out.line(change);
            }
            for error in &report.errors {
                out.warn(&format!("{error}; see `netpipe check --repair`"));
            }
            out.line("done: all hooks have run");
            Ok(())
        },
    )
}

/// The context in which a hook's targets are first the services of its project.
pub fn add_services(global: &Global, ctx: Context) -> Result<Context> {
    if is_hook()
        && let Some(session) = HookSession::find(&ctx)?
    {
        let reader = global.context(Purpose::Report, ctx.interrupt.clone())?;
        return with_services(&session, &reader, &ctx);
    }
    Ok(ctx)
}

fn with_services(session: &HookSession, reader: &Context, ctx: &Context) -> Result<Context> {
    let mut services = session.list_services(reader)?;
    services.retain(|name, _| arguments().all(|word| word != *format!("docker:{name}")));
    Ok(ctx.with_services(services))
}

pub fn run_hook(
    command: Command,
    global: &Global,
    interrupt: Interrupt,
    out: &Output,
) -> Result<()> {
    let ctx = global.context(command.purpose(), interrupt.clone())?;
    let Some(session) = HookSession::find(&ctx)? else {
        return finish(ctx, out, |ctx| command.run(ctx, out));
    };

    // An unchanged hook only restores, so it works while a shared store is unreachable.
    let is_read_only = command.purpose().is_read_only();
    let restoring = global.context(
        if is_read_only {
            Purpose::Report
        } else {
            Purpose::RESTORE
        },
        interrupt,
    )?;
    let restoring = with_services(&session, &restoring, &restoring)?;
    let objects = command.describe_objects(&restoring);
    let request = if is_read_only {
        None
    } else {
        describe_hook(&command, objects.as_ref(), &session, &restoring)?
    };
    let is_recorded = request
        .as_ref()
        .map(|it| session.is_recorded(&restoring, it))
        .transpose()?;
    let ctx = if is_recorded == Some(true) {
        restoring
    } else {
        with_services(&session, &restoring, &ctx)?
    };

    finish(ctx, out, |ctx| match (command, request, objects) {
        (Command::Attach(attach), Some(request), _) => {
            attach.report_hook(ctx, &session.declare_link(ctx, request)?, out)
        }
        (Command::Shape(_), Some(request), _) => {
            super::shape::report_hook(&session.declare_link(ctx, request)?, out);
            Ok(())
        }
        (command, Some(request), Some(objects)) => {
            session.declare_objects(ctx, request, &objects, |ctx| command.run(ctx, out))
        }
        (command, ..) => {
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
                session.forget_undone_hooks(ctx)
            } else {
                Ok(())
            }
        }
    })
}

/// None for a command that only runs, and is not recorded.
fn describe_hook(
    command: &Command,
    objects: Option<&ObjectRequest>,
    session: &HookSession,
    ctx: &Context,
) -> Result<Option<HookRequest>> {
    let resolve_target = |arg: &TargetArg| {
        let target = arg.clone().or_container();
        if ctx.expand_service(&target).is_some() {
            return Ok(HookTarget::Service(target.to_string().parse()?));
        }
        let target = ctx.meant(arg)?;
        session.refuse_id_prefix(ctx, &target)?;
        Ok(HookTarget::Single(target))
    };

    match (command, objects) {
        (Command::Attach(attach), _) => {
            let grammar = AttachArgs::augment_args(clap::Command::new("attach"));
            let words = list_words(&grammar, &parse_subcommand(arguments())?.1);
            attach.describe_hook(ctx, words, resolve_target).map(Some)
        }
        (Command::Shape(shape), _) => shape.describe_hook(resolve_target),
        (_, Some(objects)) => {
            let (grammar, matches) = parse_subcommand(arguments())?;
            Ok(Some(HookRequest::Host {
                words: list_words(&grammar, &matches),
                objects: objects.list_objects(),
            }))
        }
        _ => Ok(None),
    }
}

/// The grammar and the arguments of the innermost subcommand.
fn parse_subcommand(words: impl Iterator<Item = OsString>) -> Result<(clap::Command, ArgMatches)> {
    let mut grammar = Cli::command();
    let mut matches = grammar
        .try_get_matches_from_mut(words)
        .map_err(|error| Error::usage(error.to_string()))?;
    while let Some((name, inner)) = matches.remove_subcommand() {
        grammar = grammar.find_subcommand(name).cloned().unwrap_or(grammar);
        matches = inner;
    }
    Ok((grammar, matches))
}

/// The typed arguments of `grammar` in one fixed spelling. Global options are left out, because they may be secret.
fn list_words(grammar: &clap::Command, matches: &ArgMatches) -> Vec<String> {
    let mut options = Vec::new();
    let mut positionals = vec!["--".to_owned()];

    for arg in grammar.get_arguments().filter(|arg| !arg.is_global_set()) {
        let id = arg.get_id().as_str();
        if !matches.ids().any(|typed| typed == id)
            || matches.value_source(id) != Some(ValueSource::CommandLine)
        {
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

    use super::{AttachArgs, list_words, parse_subcommand};

    #[test]
    fn a_hook_is_recorded_in_one_spelling_without_global_options() {
        let parse = |line: &str| parse_subcommand(line.split(' ').map(Into::into)).unwrap();

        let (_, matches) = parse(
            "netpipe attach --wait -i lan web --kv-user a:secret br0 auto,fd00::5/64 --reserved",
        );
        let grammar = AttachArgs::augment_args(clap::Command::new("attach"));
        assert_eq!(
            list_words(&grammar, &matches).join(" "),
            "--reserved --ifname=lan -- br0 auto fd00::5/64"
        );

        let (grammar, matches) =
            parse("netpipe --kv-user a:secret tunnel create gre --key 7 wan --json");
        assert_eq!(
            list_words(&grammar, &matches).join(" "),
            "--key=7 -- gre wan"
        );
    }
}
