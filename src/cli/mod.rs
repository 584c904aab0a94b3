//! The command line: one file a subcommand, with its arguments, its help and its run.

mod agent;
mod apply;
mod attach;
mod batch;
mod bridge;
mod check;
mod completions;
mod compose;
mod denied;
#[cfg(feature = "cluster")]
mod deploy;
mod detach;
mod dhcp;
mod direct_route;
mod dns;
mod doctor;
mod drain;
mod exact;
mod exec;
mod export;
#[cfg(feature = "cluster")]
mod fabric;
#[cfg(feature = "cluster")]
mod fabric_status;
mod gc;
mod graph;
mod help;
mod hook;
mod host;
mod ip;
mod iproute;
mod list;
mod man;
mod meant;
mod metrics;
mod netns;
mod network;
mod overview;
mod pipework;
mod plan;
mod port;
mod quick;
#[cfg(feature = "etcd")]
mod service;
mod setup;
mod shape;
mod show;
mod sidecar;
mod stats;
mod status;
mod tenant;
mod top;
mod topology;
mod trace;
#[cfg(feature = "cluster")]
mod trust;
mod tunnel;
mod typed;
mod view;
mod vlan;
mod wait;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

use netpipe_base::Result;
use netpipe_console::output::Output;
use netpipe_console::{Global, finish, telemetry};
use netpipe_context::{Context, Purpose};
use netpipe_host::setup::runtime;
use netpipe_spec::shown;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{nss, patience};
use netpipe_topology::hooks::{self, ObjectRequest};

macro_rules! after_help {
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
#[command(after_help = after_help!(), after_long_help = concat!(after_help!(), "\n\n\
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
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// A subcommand that works with the records of this host.
trait Run: Sized {
    const PURPOSE: Purpose = Purpose::Claim;

    /// What it opens the records for.
    fn purpose(&self) -> Purpose {
        Self::PURPOSE
    }

    /// The objects that it adds to the host, which a Compose hook removes again. None if `run` refuses the arguments.
    fn describe_objects(&self, _ctx: &Context) -> Option<ObjectRequest> {
        None
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()>;
}

/// Makes the subcommands: first those that are [`Run`], then the others.
macro_rules! subcommands {
    ($($(#[$attribute:meta])* $name:ident($($arguments:tt)*),)* ; $($others:tt)*) => {
        #[derive(Debug, Subcommand)]
        pub(crate) enum Command {
            $($(#[$attribute])* $name($($arguments)*),)*
            $($others)*
        }

        impl Run for Command {
            fn purpose(&self) -> Purpose {
                match self {
                    $(Self::$name(command) => command.purpose(),)*
                    _ => Self::PURPOSE,
                }
            }

            fn describe_objects(&self, ctx: &Context) -> Option<ObjectRequest> {
                match self {
                    _ if self.purpose().is_read_only() => None,
                    $(Self::$name(command) => command.describe_objects(ctx),)*
                    _ => None,
                }
            }

            fn run(self, ctx: &Context, out: &Output) -> Result<()> {
                match self {
                    $(Self::$name(command) => command.run(ctx, out),)*
                    _ => Ok(()),
                }
            }
        }
    };
}

subcommands! {
    Attach(Box<attach::Attach>),
    Batch(batch::Batch),
    Apply(apply::Apply),
    Plan(plan::Plan),
    Export(export::Export),
    #[command(visible_alias = "rm")]
    Detach(detach::Detach),
    #[command(subcommand)]
    Dhcp(dhcp::Dhcp),
    #[command(visible_aliases = ["ls", "ps"])]
    List(list::List),
    #[command(visible_alias = "inspect")]
    Show(show::Show),
    Stats(stats::Stats),
    Top(top::Top),
    Metrics(metrics::Metrics),
    Trace(trace::Trace),
    Denied(denied::Denied),
    Dns(dns::Dns),
    Check(check::Check),
    Gc(gc::Gc),
    Graph(graph::Graph),
    Exec(exec::Exec),
    Route(iproute::Route),
    Rule(iproute::Rule),
    Tc(iproute::Tc),
    Shape(Box<shape::Shape>),
    #[command(subcommand)]
    Bridge(bridge::Bridge),
    #[command(subcommand)]
    DirectRoute(direct_route::DirectRoute),
    #[command(subcommand)]
    Tunnel(tunnel::Tunnel),
    #[command(subcommand)]
    Vlan(vlan::Vlan),
    #[command(subcommand)]
    Network(network::Network),
    #[command(subcommand)]
    Tenant(tenant::Tenant),
    #[command(subcommand)]
    Host(host::Host),
    #[command(subcommand)]
    Netns(netns::Netns),
    Compose(compose::Compose),
    Events(agent::Events),
    #[command(subcommand)]
    Ip(ip::Ip),
    ;
    #[cfg(feature = "cluster")]
    #[command(subcommand)]
    Fabric(fabric::Fabric),
    Status(status::Status),
    Doctor(doctor::Doctor),
    Setup(setup::Setup),
    Wait(wait::Wait),
    Hook(hook::Hook),
    Agent(agent::Agent),
    DnsServer(agent::DnsServer),
    Pipework(pipework::Pipework),
    #[cfg(feature = "etcd")]
    Service(netpipe_kv::Service),
    #[cfg(feature = "etcd")]
    Kv(netpipe_kv::Kv),
    Completions(completions::Completions),
    Man(man::Man),
}

impl Command {
    fn start(self, global: &Global, out: &Output) -> Result<()> {
        let interrupt = match self {
            Self::Wait(_) if sidecar::is_main_process() => {
                return sidecar::supervise_hooks(global, out);
            }
            Self::Completions(command) => return command.run(out),
            Self::Man(command) => return command.run(out),
            // Inside a container there is no state to have a context of.
            Self::Wait(command) => return command.run(out),
            #[cfg(feature = "cluster")]
            Self::Fabric(command) => return command.run(global, out),
            Self::Status(command) => return command.run(global, out),
            Self::Doctor(command) => return command.run(global, out),
            Self::Setup(command) => return command.run(global, out),
            Self::Hook(command) => return command.run(global, out),
            Self::Agent(command) => return command.run(global, out),
            Self::DnsServer(command) => return command.run(global),
            Self::Pipework(command) => return command.run(global, out),
            // It changes nothing but keys, and knows itself what signals mean to it.
            #[cfg(feature = "etcd")]
            Self::Kv(command) => return command.run(global, out, &service::OfTenants),
            #[cfg(feature = "etcd")]
            Self::Service(command) => return command.run(global, out, &service::OfTenants),
            // Nothing to undo: signals do what they do to any program.
            Self::Events(_) | Self::Exec(_) | Self::Route(_) | Self::Rule(_) | Self::Tc(_) => {
                Interrupt::default()
            }
            _ => Interrupt::install()?,
        };
        if sidecar::is_hook() {
            return sidecar::run_hook(self, global, interrupt, out);
        }

        let ctx = global.context(self.purpose(), interrupt)?;
        finish(ctx, out, |ctx| {
            let request = self.describe_objects(ctx);
            self.run(ctx, out)?;
            request.map_or(Ok(()), |request| {
                hooks::disown_objects(ctx, &request.list_objects())
            })
        })
    }
}

pub fn command() -> clap::Command {
    Cli::command()
}

/// The same refusal with hostile text in it quoted: no control characters, nothing long.
fn quoted(mut error: clap::Error) -> clap::Error {
    use clap::error::{ContextKind, ContextValue, ErrorKind};
    let mut hostile = vec![ContextKind::InvalidValue, ContextKind::InvalidSubcommand];
    if error.kind() == ErrorKind::UnknownArgument {
        hostile.push(ContextKind::InvalidArg);
    }
    for kind in hostile {
        let Some(ContextValue::String(text)) = error.get(kind) else {
            continue;
        };
        let quoted = shown(text);
        if quoted != *text {
            error.insert(kind, ContextValue::String(quoted));
            // The suggestions repeat it.
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

/// The command line: called by the name of a subcommand, the program is that one.
fn arguments() -> impl Iterator<Item = OsString> {
    let mut words = std::env::args_os();
    let name = words.next().unwrap_or_default();
    let by_name = Path::new(&name).file_name() == Some(pipework::NAME.as_ref());
    let subcommand = by_name.then(|| pipework::NAME.into());
    std::iter::once(name).chain(subcommand).chain(words)
}

/// Under this name the program is an OCI runtime for engines that know no CDI devices. It adds
/// netpipe's hook to a container that is created, and becomes runc.
const RUNTIME: &str = "netpipe-runc";

pub fn main() -> ExitCode {
    nss::use_built_in();
    let words: Vec<OsString> = arguments().collect();
    if completions::answer(&words) {
        return ExitCode::SUCCESS;
    }
    if words.first().and_then(|it| Path::new(it).file_name()) == Some(RUNTIME.as_ref()) {
        // It returns only if it fails.
        let error = runtime::become_runc(&words[1..]);
        Output::new(false).error(&error);
        return ExitCode::FAILURE;
    }
    plugin(&words).unwrap_or_else(|| {
        run(words, |mut cli, out| {
            sidecar::use_host_files(&mut cli.global.host)?;
            cli.command.start(&cli.global, out)
        })
    })
}

/// Prints the answer of the plugin for CNI or netavark; none if the call is not an engine's.
fn plugin(words: &[OsString]) -> Option<ExitCode> {
    let reply = netpipe_engines::answer(words, &|text| Output::new(false).warn(text))?;
    let out = Output::new(false);
    if let Some(text) = reply.text {
        out.raw(format!("{text}\n").as_bytes());
    }
    Some(match out.finish().is_ok() && !reply.is_error {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    })
}

/// The same for the program that members run in, which is built without the networking code.
#[cfg(feature = "cluster")]
pub fn member() -> ExitCode {
    nss::use_built_in();
    run(arguments().collect(), |cli, out| match cli.command {
        Command::Kv(kv) => kv.run_as_member(&cli.global, out, &service::OfTenants),
        _ => Err(netpipe_base::Error::usage(
            "this program only runs members of the store; use netpipe instead",
        )),
    })
}

fn run(words: Vec<OsString>, command: impl FnOnce(Cli, &Output) -> Result<()>) -> ExitCode {
    #[cfg(feature = "cluster")]
    let words = netpipe_kv::member::heard(words);
    let (words, for_compose) = compose::heard(words);
    if let Some(text) = overview::asked(&words) {
        Output::new(false).raw(text.as_bytes());
        return ExitCode::SUCCESS;
    }
    let cli = match quick::parse(&words).map_or_else(|| Cli::try_parse_from(&words), Ok) {
        Ok(cli) => cli,
        Err(error) => {
            let error = meant::told(&words, quoted(help::told(&words, error)));
            if for_compose && error.use_stderr() {
                compose::refuse(&Output::new(false), &error);
            }
            // Help and version go to stdout with status 0, errors to stderr with 2.
            let _ = error.print();
            return hook::status(&words, &error, u8::try_from(error.exit_code()).unwrap_or(2));
        }
    };
    telemetry::start(cli.global.verbose);
    patience::told_by(Output::notice);
    let out = Output::new(cli.global.json);
    let outcome = command(cli, &out);
    match outcome.and_then(|()| out.finish()) {
        Ok(()) => ExitCode::from(out.status()),
        Err(error) => {
            out.error(&error);
            hook::status(&words, &error, u8::try_from(error.exit_code()).unwrap_or(1))
        }
    }
}
