//! The entry point of the `netpipe` program, and its list of subcommands.
//!
//! One binary plays several roles, which `main` tries in this order:
//!
//! - A shell asks for completions.
//! - A container engine runs the program as `netpipe-runc`, in place of runc.
//! - A container engine calls the program as a CNI or netavark plugin.
//! - A user types a command such as `netpipe attach web br0 10.0.0.5/24`, which goes to
//!   `Command::dispatch`. Under the name `pipework`, the program runs its `pipework` subcommand.
//!
//! Most subcommands have one file with their arguments, help text and implementation. Those that
//! need the store implement `RunCommand`, and receive a `Context`.
//!
//! A command that Compose runs in a project's netpipe container, the *sidecar*, is a *Compose
//! hook*. The module `hook` is unrelated: it has the OCI hook.

mod agent;
mod apply;
mod attach;
mod attach_argv;
mod attach_lists;
mod batch;
mod bridge;
mod check;
mod completions;
mod compose;
mod denied;
mod detach;
mod dhcp;
mod direct_route;
mod dns;
mod doctor;
mod drain;
mod exact_output;
mod exec;
mod export;
#[cfg(feature = "cluster")]
mod fabric;
mod gc;
mod graph;
mod help;
mod help_overview;
mod help_short;
mod hook;
mod host;
mod ip;
mod iproute;
mod list;
mod man;
mod metrics;
mod needs_root;
mod netns;
mod network;
mod output_view;
mod pipework;
mod plan;
mod port;
mod secrets;
#[cfg(feature = "etcd")]
mod service;
mod setup;
mod shape;
mod show;
mod sidecar;
mod stats;
mod status;
mod suggest;
mod tenant;
mod top;
mod topology_file;
mod trace;
mod tunnel;
mod vlan;
mod wait;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};

use netpipe_base::{ErrorKind, Result};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::{GlobalOptions, logging};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_host::setup::runc_wrapper;
use netpipe_spec::escape_and_truncate;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{nss, wait_notice};
use netpipe_topology::hooks::{self, HostObjectRequest};

/// The text at the end of both `-h` and `--help`. It is a macro so that `concat!` can extend it.
macro_rules! help_footer {
    () => {
        "\
Example:
  netpipe attach web br0 10.0.0.5/24

Exit status:
  0         success
  1         failure; nothing was changed, unless the message says otherwise
  2         invalid usage
  3         conflict: an address, a name or an interface is in use
  4         not found
  5         with plan --exit-code: something would change
  130, 143  interrupted (129 by SIGHUP) and undone; a detach that has started
            finishes instead, with status 0"
    };
}

/// Connect containers to networks: tenants, bridges, VLANs, the LAN, other hosts
///
/// netpipe registers every address, so no two containers get the same one. It records every link,
/// restores the link after the container restarts, and removes the link completely when you detach
/// the container. Each command either succeeds completely or changes nothing.
#[derive(Debug, Parser)]
#[command(name = "netpipe", version)]
#[command(arg_required_else_help = true, subcommand_required = true)]
#[command(after_help = help_footer!(), after_long_help = concat!(help_footer!(), "\n\n\
Files:
  /etc/netpipe/netpipe.toml
                            the settings of this host: see `netpipe setup --help`
  /var/lib/netpipe/kv.redb  the store
  /var/lib/netpipe/id       the id of the store, part of the alias of each link
  /var/lib/netpipe/host     the name of this host in the store
  /var/lib/netpipe/copy     a copy of this host's records in a shared store
  /var/lib/netpipe/locks    locks of targets and bridges, for parallel commands

Environment:
  NETPIPE_STATE_DIR, NETPIPE_ENGINE, NETPIPE_OVSDB, NETPIPE_HOST
                            defaults of --state-dir, --engine, --ovs-db, --host-name
  OVS_RUNDIR                the directory of Open vSwitch's sockets
  DOCKER_HOST, DOCKER_CONTEXT, DOCKER_CONFIG
                            the container engine, as for docker
  NETPIPE_KV, NETPIPE_KV_…  defaults of --kv and the other options of a shared store
  NETPIPE_LOG_FORMAT        the default of the agent's --log-format
  NETPIPE_SETUP_ROOT        another root directory for setup, doctor and the settings
  NETPIPE_RUNTIME           the runtime that netpipe-runc runs (default: runc)
  COLUMNS                   the width of tables
  NETPIPE_LOG               the log filter, such as netpipe=debug
  NO_COLOR                  disables colours"))]
pub struct Cli {
    #[command(flatten)]
    pub(crate) global: GlobalOptions,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The program name under which netpipe acts as an OCI runtime, for engines without CDI support.
/// Under this name, netpipe adds its hook to each new container, and then executes runc.
const RUNC_WRAPPER_NAME: &str = "netpipe-runc";

pub fn main() -> ExitCode {
    // A static build could crash in the host's name lookup (NSS) modules, so do not load them.
    nss::restrict_to_builtin_sources();
    let args: Vec<OsString> = args_with_pipework_verb_from_argv0().collect();
    if let Err(error) = sidecar::exec_wrapper_script_if_requested(&args) {
        text_printer().print_error(&error);
        return ExitCode::FAILURE;
    }
    if completions::print_candidates_if_shell_asks(&args) {
        return ExitCode::SUCCESS;
    }

    let program_name = args.first().and_then(|program| Path::new(program).file_name());
    if program_name == Some(RUNC_WRAPPER_NAME.as_ref()) {
        // This call returns only if the hook could not be added or runc could not be executed.
        let error = runc_wrapper::add_hook_and_exec_runc(&args[1..]);
        text_printer().print_error(&error);
        return ExitCode::FAILURE;
    }

    if let Some(exit_code) = run_if_cni_or_netavark_call(&args) {
        return exit_code;
    }

    parse_args_and_run(args, run_host_command)
}

fn run_host_command(mut cli: Cli, out: &ConsolePrinter) -> Result<()> {
    // A sidecar container has a file system of its own, so a command in a sidecar may first
    // have to switch to the host's.
    sidecar::enter_host_mount_namespace(&mut cli.global.host)?;
    // With --verbose, the error names the file or the call that was refused.
    if cli.command.works_without_root() || cli.global.verbose > 0 {
        return cli.command.dispatch(&cli.global, out);
    }

    let state_dir = cli.global.host.state_dir_or_default();
    // `doctor` would report each hidden file as a fault, and not fail at the first one.
    if matches!(cli.command, Command::Doctor(_)) {
        needs_root::require_readable_state_dir(&state_dir)?;
    }
    match cli.command.dispatch(&cli.global, out) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            needs_root::require_readable_state_dir(&state_dir).and(Err(error))
        }
        outcome => outcome.map_err(needs_root::replace_permission_error),
    }
}

/// If a container engine called this program as a CNI or netavark plugin, handles the call and
/// prints the reply. Otherwise returns `None`.
fn run_if_cni_or_netavark_call(args: &[OsString]) -> Option<ExitCode> {
    let reply = netpipe_plugins::handle_plugin_call(args, &|text| {
        text_printer().print_warning(text);
    })?;

    let out = text_printer();
    if let Some(text) = reply.text {
        out.write_raw(format!("{text}\n").as_bytes());
    }
    // The plugin call also counts as failed if its reply could not be written to the engine.
    Some(if out.take_write_error().is_ok() && !reply.is_error {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Runs `netpipe-member`, the key-value server's program, which is built without the networking
/// code.
#[cfg(feature = "cluster")]
pub fn kv_server_main() -> ExitCode {
    nss::restrict_to_builtin_sources();
    parse_args_and_run(args_with_pipework_verb_from_argv0().collect(), |cli, out| {
        match cli.command {
            Command::Kv(kv) => {
                kv.run_in_member_binary(&cli.global, out, &service::TenantServicePrinter)
            }
            _ => Err(netpipe_base::Error::usage(
                "this program only runs members of the store; use netpipe instead",
            )),
        }
    })
}

fn parse_args_and_run(
    args: Vec<OsString>,
    run_command: impl FnOnce(Cli, &ConsolePrinter) -> Result<()>,
) -> ExitCode {
    #[cfg(feature = "etcd")]
    if let [name, guard_args @ ..] = &args[..]
        && name == netpipe_kv_cli::LOCK_GUARD_NAME
    {
        return ExitCode::from(netpipe_kv_cli::run_lock_guard(guard_args).unwrap_or_else(
            |error| {
                text_printer().print_error(&error);
                u8::try_from(error.exit_code()).unwrap_or(1)
            },
        ));
    }

    // Before parsing, adapt the arguments that other programs pass in their own style: etcd's
    // options, and the empty options of a Compose provider.
    #[cfg(feature = "cluster")]
    let args = netpipe_kv_cli::member::normalize_etcd_args(args);
    let (args, called_by_compose) = compose::strip_empty_provider_options(args);
    if let Some(text) = help_overview::format_version_or_help_topic(&args) {
        let out = text_printer();
        out.write_raw(text.as_bytes());
        return match out.take_write_error() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                out.print_error(&error);
                ExitCode::FAILURE
            }
        };
    }

    let cli = match parse_args(&args) {
        Ok(cli) => cli,
        Err(error) => return report_parse_error(&args, error, called_by_compose),
    };

    logging::init_cli_log(cli.global.verbose);
    // The library code prints through this callback when it has to wait for something.
    wait_notice::set_print_callback(ConsolePrinter::print_notice);
    let out = ConsolePrinter::new(cli.global.json);

    let outcome = run_command(cli, &out);
    match outcome.and_then(|()| out.take_write_error()) {
        Ok(()) => {
            // `list` and `rm` succeed for a container that does not exist.
            if let Some(hint) = suggest::find_hint_for_misplaced_word(&args) {
                ConsolePrinter::print_notice(&hint);
            }
            ExitCode::from(out.exit_status())
        }
        Err(error) => {
            let error = match suggest::find_hint_for_misplaced_word(&args) {
                Some(hint)
                    if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable) =>
                {
                    error.replace_hints(hint)
                }
                _ => error,
            };
            out.print_error(&error);
            let status = u8::try_from(error.exit_code()).unwrap_or(1);
            hook::log_if_ignorable_and_get_exit_code(&args, &error, status)
        }
    }
}

/// Defines only the subcommand that the first word names, because defining all takes longer than
/// most commands. clap's `defer` saves less: it still copies the global options into each of them.
fn parse_args(args: &[OsString]) -> Result<Cli, clap::Error> {
    let first_word = args.get(1).and_then(|word| word.to_str());
    let definition = match first_word.and_then(Command::find_definition) {
        Some(add_subcommand) => {
            add_subcommand(GlobalOptions::augment_args(clap::Command::new("netpipe")))
        }
        None => Cli::command(),
    };

    let mut matches = add_aliases_of_del(definition).try_get_matches_from(args)?;
    Cli::from_arg_matches_mut(&mut matches)
}

fn report_parse_error(args: &[OsString], error: clap::Error, called_by_compose: bool) -> ExitCode {
    let error = help::rerender_help_or_usage_error(args, error);
    let error = escape_user_input_in_clap_error(error);
    let error = suggest::add_corrected_command_hint(args, error);

    // Compose has called netpipe with invalid options, so the error is also printed in the form
    // that Compose shows to its user. `use_stderr` is false for help and version text.
    if called_by_compose && error.use_stderr() {
        compose::print_usage_error_for_compose(&text_printer(), &error);
    }
    // Help and version go to stdout with status 0, errors to stderr with 2.
    let _ = error.print();

    let status = u8::try_from(error.exit_code()).unwrap_or(2);
    hook::log_if_ignorable_and_get_exit_code(args, &error, status)
}

/// A subcommand that works with the records of this host.
trait RunCommand: Sized {
    /// The default result of `store_access`, for commands whose mode does not depend on their
    /// arguments. `Claim` is the mode for taking addresses or names: every read is current, and an
    /// outage of the store is an error.
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Claim;

    fn store_access(&self) -> StoreAccessMode {
        Self::STORE_ACCESS
    }

    /// Returns the host objects that this command requests, such as a bridge or a tunnel. Returns
    /// `None` if the command requests none, or its arguments are invalid.
    ///
    /// If the command runs as a Compose hook, the objects are recorded so that they can be removed
    /// later. If the command runs outside a hook, the objects are exempted from that removal.
    fn requested_objects(&self, _ctx: &Context) -> Option<HostObjectRequest> {
        None
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()>;
}

/// Defines the `Command` enum from two lists of variants that a `;` separates. `as` gives aliases.
///
/// The subcommands before the `;` implement [`RunCommand`], and the generated `impl` forwards each
/// method to them. `Command::dispatch` runs the subcommands after the `;` directly, so they never
/// reach the `_` arms of that `impl`.
macro_rules! define_subcommands {
    (
        $($(#[$attribute:meta])* $name:ident($arguments:ty) $(as $aliases:expr)?,)*
        ;
        $($others:tt)*
    ) => {
        define_subcommands! {
            @enum $($(#[$attribute])* $name($arguments) $(as $aliases)?,)* $($others)*
        }

        impl RunCommand for Command {
            fn store_access(&self) -> StoreAccessMode {
                match self {
                    $(Self::$name(command) => command.store_access(),)*
                    _ => Self::STORE_ACCESS,
                }
            }

            fn requested_objects(&self, ctx: &Context) -> Option<HostObjectRequest> {
                match self {
                    // A read-only command, such as a dry run, creates nothing that would need
                    // cleaning up.
                    _ if self.store_access().is_read_only() => None,
                    $(Self::$name(command) => command.requested_objects(ctx),)*
                    _ => None,
                }
            }

            fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
                match self {
                    $(Self::$name(command) => command.run(ctx, out),)*
                    _ => Ok(()),
                }
            }
        }
    };
    (@enum $($(#[$attribute:meta])* $name:ident($arguments:ty) $(as $aliases:expr)?,)*) => {
        #[derive(Debug, Subcommand)]
        pub(crate) enum Command {
            $($(#[$attribute])* $(#[command(visible_aliases = $aliases)])? $name($arguments),)*
        }

        impl Command {
            /// Returns a function that adds just the subcommand with this name or alias.
            fn find_definition(word: &str) -> Option<fn(clap::Command) -> clap::Command> {
                $({
                    #[derive(Subcommand)]
                    enum Single {
                        $(#[$attribute])* $(#[command(visible_aliases = $aliases)])? $name($arguments),
                    }
                    if Single::has_subcommand(word) $(|| $aliases.contains(&word))? {
                        return Some(Single::augment_subcommands);
                    }
                })*
                None
            }
        }
    };
}

define_subcommands! {
    Attach(Box<attach::AttachCommand>),
    Batch(batch::BatchAttachCommand),
    Apply(apply::ApplyTopologyCommand),
    Plan(plan::PlanTopologyCommand),
    Export(export::ExportTopologyCommand),
    Detach(detach::DetachCommand) as ["rm"],
    #[command(subcommand)]
    Dhcp(dhcp::DhcpCommand),
    List(list::ListAttachmentsCommand) as ["ls", "ps"],
    Show(show::ShowAttachmentsCommand) as ["inspect"],
    Stats(stats::ContainerStatsCommand),
    Top(top::TopCommand),
    Metrics(metrics::MetricsCommand),
    Trace(trace::TracePathCommand),
    Denied(denied::DeniedTrafficCommand),
    Dns(dns::ListDnsRecordsCommand),
    Check(check::CheckDriftCommand),
    Gc(gc::GcCommand),
    Graph(graph::GraphCommand),
    Exec(exec::ExecCommand),
    Route(iproute::IpRouteCommand),
    Rule(iproute::IpRuleCommand),
    Tc(iproute::TcCommand),
    Shape(Box<shape::ShapeCommand>),
    #[command(subcommand)]
    Bridge(bridge::BridgeCommand),
    #[command(subcommand)]
    DirectRoute(direct_route::DirectRouteCommand),
    #[command(subcommand)]
    Tunnel(tunnel::TunnelCommand),
    #[command(subcommand)]
    Vlan(vlan::VlanCommand),
    #[command(subcommand)]
    Network(network::NetworkCommand),
    #[command(subcommand)]
    Tenant(tenant::TenantCommand),
    #[command(subcommand)]
    Host(host::HostCommand),
    #[command(subcommand)]
    Netns(netns::NetnsCommand),
    Compose(compose::ComposeProviderCommand),
    Events(agent::FollowEventsCommand),
    #[command(subcommand)]
    Ip(ip::IpReservationCommand),
        ;
        // The subcommands below do not implement `RunCommand`.
    #[cfg(feature = "cluster")]
    #[command(subcommand)]
    Fabric(fabric::FabricCommand),
    Status(status::StatusCommand),
    Doctor(doctor::DoctorCommand),
    Setup(setup::SetupCommand),
    Wait(wait::WaitForInterfaceCommand),
    Hook(hook::OciHookCommand),
    Agent(agent::AgentCommand),
    DnsServer(agent::DnsServerCommand),
    Pipework(pipework::PipeworkCompatCommand),
    #[cfg(feature = "etcd")]
    Service(netpipe_kv_cli::ServiceArgs),
    #[cfg(feature = "etcd")]
    Kv(netpipe_kv_cli::LazyKvArgs),
    Completions(completions::CompletionsCommand),
    Man(man::ManCommand),
}

impl Command {
    /// Returns whether the subcommand is meant to work without root, so that a refusal concerns a
    /// file that the user has named.
    fn works_without_root(&self) -> bool {
        match self {
            Self::Wait(_) | Self::Completions(_) | Self::Man(_) => true,
            #[cfg(feature = "etcd")]
            Self::Kv(_) => true,
            _ => false,
        }
    }

    fn dispatch(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        match self {
            // `netpipe wait` is also the main process of a sidecar container, where it has a
            // different job than waiting for an interface.
            Self::Wait(_) if sidecar::is_sidecar_entrypoint() => {
                sidecar::wait_for_hooks_then_prune(global, out)
            }
            // `wait` runs inside a container, where there is no netpipe state to build a context
            // from.
            Self::Wait(command) => command.run(out),
            Self::Completions(command) => command.run(out),
            Self::Man(command) => command.run(out),
            #[cfg(feature = "cluster")]
            Self::Fabric(command) => command.run(global, out),
            Self::Status(command) => command.run(global, out),
            Self::Doctor(command) => command.run(global, out),
            Self::Setup(command) => command.run(global, out),
            Self::Hook(command) => command.run(global, out),
            Self::Agent(command) => command.run(global, out),
            Self::DnsServer(command) => command.run(global),
            Self::Pipework(command) => command.run(global, out),
            // `kv` and `service` work on the store instead of this host's links, and handle signals
            // themselves.
            #[cfg(feature = "etcd")]
            Self::Kv(command) => command.run(global, out, &service::TenantServicePrinter),
            #[cfg(feature = "etcd")]
            Self::Service(command) => command.run(global, out, &service::TenantServicePrinter),
            _ => self.run_with_context(global, out),
        }
    }

    fn run_with_context(self, global: &GlobalOptions, out: &ConsolePrinter) -> Result<()> {
        let interrupt = self.set_up_signal_handling()?;
        if sidecar::is_compose_hook() {
            return sidecar::run_compose_hook(self, global, interrupt, out);
        }

        let ctx = global.build_context(self.store_access(), interrupt)?;
        let outcome = self.run_outside_compose_hook(&ctx, out);
        ctx.refresh_local_copy_and_print_warnings(&|warning| out.print_warning(warning), outcome)
    }

    fn run_outside_compose_hook(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let request = self.requested_objects(ctx);
        let may_undo_hooks = sidecar::may_command_remove_hook_objects(&self);
        self.run(ctx, out)?;

        // Objects that were requested outside a Compose hook must survive the hooks' cleanup.
        if let Some(request) = request {
            hooks::exempt_objects_from_hook_cleanup(ctx, &request.list_objects())?;
        } else if may_undo_hooks && let Err(error) = hooks::forget_hooks_whose_objects_are_gone(ctx)
        {
            ctx.warn(format!("cannot update the records of Compose hooks: {error}"));
        }
        Ok(())
    }

    /// Catches the termination signals, so that an interrupted subcommand can roll back. The
    /// returned `Interrupt` tells the subcommand whether one has arrived.
    fn set_up_signal_handling(&self) -> Result<Interrupt> {
        match self {
            // These commands have nothing to roll back, so they keep the default signal handling.
            Self::Events(_) | Self::Exec(_) | Self::Route(_) | Self::Rule(_) | Self::Tc(_) => {
                Ok(Interrupt::default())
            }
            _ => Interrupt::install_handlers(),
        }
    }
}

/// Returns a printer for text rather than JSON, for use where `--json` has not been parsed.
fn text_printer() -> ConsolePrinter {
    let json = false;
    ConsolePrinter::new(json)
}

pub fn build_clap_command() -> clap::Command {
    add_aliases_of_del(Cli::command())
}

/// Lets every `del` also be written as iproute2 and Docker allow. The help lists only `rm`.
fn add_aliases_of_del(command: clap::Command) -> clap::Command {
    if command.get_name() == "del" {
        return command.aliases(["delete", "remove"]);
    }
    command.mut_subcommands(add_aliases_of_del)
}

/// Escapes control characters in the user input that a clap error quotes, and truncates long input.
fn escape_user_input_in_clap_error(mut error: clap::Error) -> clap::Error {
    use clap::error::{ContextKind, ContextValue, ErrorKind};

    // Find the parts of the error that come from the user. `InvalidArg` does so for an unknown
    // argument, and otherwise names one of netpipe's own options.
    let mut user_input_kinds = vec![ContextKind::InvalidValue, ContextKind::InvalidSubcommand];
    if error.kind() == ErrorKind::UnknownArgument {
        user_input_kinds.push(ContextKind::InvalidArg);
    }

    for kind in user_input_kinds {
        let Some(ContextValue::String(text)) = error.get(kind) else {
            continue;
        };
        let escaped = escape_and_truncate(text);
        if escaped != *text {
            error.insert(kind, ContextValue::String(escaped));
            // Drop clap's suggestions, which would repeat the unescaped input.
            error.remove(ContextKind::Suggested);
        }
    }

    error
}

/// Returns the process's arguments. If the program was invoked as `pipework`, the `pipework`
/// subcommand is inserted after the program name.
fn args_with_pipework_verb_from_argv0() -> impl Iterator<Item = OsString> {
    let mut args = std::env::args_os();
    let program = args.next().unwrap_or_default();
    let invoked_as_pipework =
        Path::new(&program).file_name() == Some(pipework::PROGRAM_NAME.as_ref());
    let subcommand = invoked_as_pipework.then(|| pipework::PROGRAM_NAME.into());
    std::iter::once(program).chain(subcommand).chain(args)
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory as _, Parser as _};

    use super::{Cli, Command, parse_args};

    #[test]
    fn each_name_and_alias_defines_just_its_subcommand() {
        for subcommand in Cli::command().get_subcommands() {
            for word in subcommand.get_name_and_visible_aliases() {
                let root = Command::find_definition(word).unwrap()(clap::Command::new("netpipe"));
                let names: Vec<_> = root.get_subcommands().map(clap::Command::get_name).collect();
                assert_eq!(names, [subcommand.get_name()]);
            }
        }
    }

    #[test]
    fn one_subcommand_parses_like_the_full_definition() {
        for line in [
            "netpipe attach web br0 10.0.0.5/24@10.0.0.1 fd00::5/64 -i eth1 --json -vv",
            "netpipe --json attach web br0 none",
            "netpipe ls --state-dir /x",
            "netpipe bridge -v add br0 --state-dir /x",
            "netpipe pipework --json br1 -i eth2 web 10.0.0.5/24 @10",
            "netpipe attach web",
            "netpipe attach web br0 none --mtu x",
            "netpipe bridge ad",
            "netpipe detach --version",
            "netpipe lists",
        ] {
            let args: Vec<_> = line.split(' ').map(Into::into).collect();
            let [single, full] = [parse_args(&args), Cli::try_parse_from(&args)]
                .map(|parsed| format!("{:?}", parsed.map_err(|error| error.to_string())));
            assert_eq!(single, full, "{line}");
        }
    }
}
