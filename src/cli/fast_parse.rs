//! A fast path for parsing the command line.
//!
//! clap builds the definitions of all subcommands before it parses anything, which takes longer
//! than the parsing itself. This file builds only that of the first word. It prints no help and no
//! errors: after any failure, the caller parses the line again with the full definition.

use std::ffi::OsString;

use clap::{Args, FromArgMatches, Subcommand};

use super::{Cli, Command, pipework};
use netpipe_console::GlobalOptions;

/// Parses a command line by the fast path. Returns `None` if clap's full definition is needed: for
/// help requests, invalid usage, subcommand aliases, and options before the subcommand.
pub(crate) fn try_parse_args(args: &[OsString]) -> Option<Cli> {
    let args = args.get(1..)?;
    match args.first()?.to_str()? {
        "attach" => parse_args_struct(args, Command::Attach),
        "batch" => parse_args_struct(args, Command::Batch),
        "apply" => parse_args_struct(args, Command::Apply),
        "plan" => parse_args_struct(args, Command::Plan),
        "export" => parse_args_struct(args, Command::Export),
        "detach" => parse_args_struct(args, Command::Detach),
        "dhcp" => parse_subcommand_enum(args, Command::Dhcp),
        "list" => parse_args_struct(args, Command::List),
        "show" => parse_args_struct(args, Command::Show),
        "check" => parse_args_struct(args, Command::Check),
        "gc" => parse_args_struct(args, Command::Gc),
        "stats" => parse_args_struct(args, Command::Stats),
        "top" => parse_args_struct(args, Command::Top),
        "metrics" => parse_args_struct(args, Command::Metrics),
        "trace" => parse_args_struct(args, Command::Trace),
        "denied" => parse_args_struct(args, Command::Denied),
        "dns" => parse_args_struct(args, Command::Dns),
        "graph" => parse_args_struct(args, Command::Graph),
        "exec" => parse_args_struct(args, Command::Exec),
        "route" => parse_args_struct(args, Command::Route),
        "rule" => parse_args_struct(args, Command::Rule),
        "tc" => parse_args_struct(args, Command::Tc),
        "shape" => parse_args_struct(args, Command::Shape),
        "bridge" => parse_subcommand_enum(args, Command::Bridge),
        "direct-route" => parse_subcommand_enum(args, Command::DirectRoute),
        "tunnel" => parse_subcommand_enum(args, Command::Tunnel),
        "vlan" => parse_subcommand_enum(args, Command::Vlan),
        "network" => parse_subcommand_enum(args, Command::Network),
        "tenant" => parse_subcommand_enum(args, Command::Tenant),
        "host" => parse_subcommand_enum(args, Command::Host),
        "netns" => parse_subcommand_enum(args, Command::Netns),
        "compose" => parse_args_struct(args, Command::Compose),
        #[cfg(feature = "cluster")]
        "fabric" => parse_subcommand_enum(args, Command::Fabric),
        "status" => parse_args_struct(args, Command::Status),
        "doctor" => parse_args_struct(args, Command::Doctor),
        "ip" => parse_subcommand_enum(args, Command::Ip),
        "wait" => parse_args_struct(args, Command::Wait),
        "agent" => parse_args_struct(args, Command::Agent),
        "dns-server" => parse_args_struct(args, Command::DnsServer),
        "events" => parse_args_struct(args, Command::Events),
        "setup" => parse_args_struct(args, Command::Setup),
        "hook" => parse_args_struct(args, Command::Hook),
        pipework::PROGRAM_NAME => parse_args_struct(args, Command::Pipework),
        #[cfg(feature = "etcd")]
        "kv" => parse_args_struct(args, Command::Kv),
        #[cfg(feature = "etcd")]
        "service" => parse_args_struct(args, Command::Service),
        "completions" => parse_args_struct(args, Command::Completions),
        "man" => parse_args_struct(args, Command::Man),
        _ => None,
    }
}

fn parse_args_struct<A: Args>(args: &[OsString], to_command: fn(A) -> Command) -> Option<Cli> {
    parse_with_definition(args, A::augment_args, to_command)
}

fn parse_subcommand_enum<S: Subcommand>(
    args: &[OsString],
    to_command: fn(S) -> Command,
) -> Option<Cli> {
    parse_with_definition(args, S::augment_subcommands, to_command)
}

/// Parses `args`, which start at the subcommand's name; clap takes that name as the program name.
/// `augment` adds the subcommand's arguments to the global options.
fn parse_with_definition<T: FromArgMatches>(
    args: &[OsString],
    augment: fn(clap::Command) -> clap::Command,
    to_command: fn(T) -> Command,
) -> Option<Cli> {
    let definition = augment(GlobalOptions::augment_args(clap::Command::new("netpipe")));
    let mut matches = definition.try_get_matches_from(args).ok()?;
    Some(Cli {
        global: GlobalOptions::from_arg_matches_mut(&mut matches).ok()?,
        command: to_command(T::from_arg_matches_mut(&mut matches).ok()?),
    })
}

#[cfg(test)]
mod tests {
    use super::{Cli, try_parse_args};
    use clap::{CommandFactory, Parser};

    const SAMPLE_COMMAND_LINES: &[&str] = &[
        "netpipe attach web br0 10.0.0.5/24@10.0.0.1 fd00::5/64 -i eth1 --json -vv",
        "netpipe attach web br0 none --wait --state-dir /x --route 10.9.0.0/16,via=10.0.0.9",
        "netpipe batch - --json",
        "netpipe apply -f lab.yaml --prune",
        "netpipe plan -f lab.yaml",
        "netpipe export",
        "netpipe detach web --all --engine unix:///x",
        "netpipe dhcp list -v",
        "netpipe list --json",
        "netpipe show web",
        "netpipe check --repair",
        "netpipe gc",
        "netpipe stats web --watch",
        "netpipe top --interval 5",
        "netpipe metrics --cadvisor",
        "netpipe trace web 10.0.0.6 --port 80",
        "netpipe denied web --suggest",
        "netpipe dns web",
        "netpipe graph",
        "netpipe exec web -- ip link",
        "netpipe route web show",
        "netpipe rule web show",
        "netpipe tc web qdisc",
        "netpipe shape web --rate 1mbit",
        "netpipe bridge add br0 --state-dir /x",
        "netpipe direct-route list",
        "netpipe tunnel list",
        "netpipe vlan list br0",
        "netpipe network list",
        "netpipe tenant list",
        "netpipe host list",
        "netpipe netns list",
        "netpipe compose up --bridge br0 web",
        "netpipe status",
        "netpipe doctor",
        "netpipe ip list",
        "netpipe wait",
        "netpipe agent status",
        "netpipe dns-server",
        "netpipe events --json",
        "netpipe hook lan --state-dir /x",
        "netpipe setup --dry-run",
        "netpipe pipework --json br1 -i eth2 web 10.0.0.5/24 @10",
        "netpipe pipework --wait -i ib0",
        "netpipe pipework tc web -s qdisc --json",
        "netpipe completions bash",
        "netpipe man bridge add",
    ];

    const ETCD_COMMAND_LINES: &[&str] = if cfg!(feature = "etcd") {
        &[
            "netpipe kv get a --prefix --endpoints a:1,b:2 -w json --state-dir /x",
            "netpipe service list --tenant shop --endpoints a:1",
            "netpipe kv --user u lease timetolive 7f --keys --json",
            "netpipe attach web br0 10.0.0.5/24 --kv http://a:1,b:2 --kv-prefix /lab",
        ]
    } else {
        &[]
    };

    const FABRIC_COMMAND_LINES: &[&str] = if cfg!(feature = "cluster") {
        &["netpipe fabric init --transport gre --advertise 192.0.2.1 --json"]
    } else {
        &[]
    };

    #[test]
    fn fast_path_parses_every_subcommand_like_the_full_definition() {
        let mut covered_commands = Vec::new();
        for line in
            SAMPLE_COMMAND_LINES.iter().chain(ETCD_COMMAND_LINES).chain(FABRIC_COMMAND_LINES)
        {
            let args: Vec<_> = line.split(' ').map(Into::into).collect();
            let full_parse = Cli::try_parse_from(&args).unwrap();
            let fast_parse = try_parse_args(&args).unwrap_or_else(|| panic!("{line}"));
            assert_eq!(format!("{fast_parse:?}"), format!("{full_parse:?}"), "{line}");
            covered_commands.push(args[1].clone());
        }

        for command in Cli::command().get_subcommands() {
            let is_covered = covered_commands.iter().any(|name| name == command.get_name());
            assert!(is_covered, "no line for {}", command.get_name());
        }
    }

    #[test]
    fn fast_path_leaves_help_errors_and_leading_options_to_the_full_definition() {
        for line in [
            "netpipe",
            "netpipe --json attach web br0 none",
            "netpipe attach --help",
            "netpipe attach web",
            "netpipe detach --version",
            "netpipe lists",
        ] {
            let args: Vec<_> = line.split(' ').map(Into::into).collect();
            assert!(try_parse_args(&args).is_none(), "{line}");
        }
    }
}
