//! Parsing a command without describing all others to clap, which takes longer than all of the
//! parsing.

use std::ffi::OsString;

use clap::{Args, FromArgMatches, Subcommand};

use super::{Cli, Command, pipework};
use netpipe_console::GlobalOptions;

/// Parses a command line. None where clap must see the whole: help, and whatever is wrong.
pub(crate) fn try_parse_args(words: &[OsString]) -> Option<Cli> {
    let words = words.get(1..)?;
    match words.first()?.to_str()? {
        "attach" => parse_command_without_subcommands(words, Command::Attach),
        "batch" => parse_command_without_subcommands(words, Command::Batch),
        "apply" => parse_command_without_subcommands(words, Command::Apply),
        "plan" => parse_command_without_subcommands(words, Command::Plan),
        "export" => parse_command_without_subcommands(words, Command::Export),
        "detach" => parse_command_without_subcommands(words, Command::Detach),
        "dhcp" => parse_command_with_subcommands(words, Command::Dhcp),
        "list" => parse_command_without_subcommands(words, Command::List),
        "show" => parse_command_without_subcommands(words, Command::Show),
        "check" => parse_command_without_subcommands(words, Command::Check),
        "gc" => parse_command_without_subcommands(words, Command::Gc),
        "stats" => parse_command_without_subcommands(words, Command::Stats),
        "top" => parse_command_without_subcommands(words, Command::Top),
        "metrics" => parse_command_without_subcommands(words, Command::Metrics),
        "trace" => parse_command_without_subcommands(words, Command::Trace),
        "denied" => parse_command_without_subcommands(words, Command::Denied),
        "dns" => parse_command_without_subcommands(words, Command::Dns),
        "graph" => parse_command_without_subcommands(words, Command::Graph),
        "exec" => parse_command_without_subcommands(words, Command::Exec),
        "route" => parse_command_without_subcommands(words, Command::Route),
        "rule" => parse_command_without_subcommands(words, Command::Rule),
        "tc" => parse_command_without_subcommands(words, Command::Tc),
        "shape" => parse_command_without_subcommands(words, Command::Shape),
        "bridge" => parse_command_with_subcommands(words, Command::Bridge),
        "direct-route" => parse_command_with_subcommands(words, Command::DirectRoute),
        "tunnel" => parse_command_with_subcommands(words, Command::Tunnel),
        "vlan" => parse_command_with_subcommands(words, Command::Vlan),
        "network" => parse_command_with_subcommands(words, Command::Network),
        "tenant" => parse_command_with_subcommands(words, Command::Tenant),
        "host" => parse_command_with_subcommands(words, Command::Host),
        "netns" => parse_command_with_subcommands(words, Command::Netns),
        "compose" => parse_command_without_subcommands(words, Command::Compose),
        #[cfg(feature = "cluster")]
        "fabric" => parse_command_with_subcommands(words, Command::Fabric),
        "status" => parse_command_without_subcommands(words, Command::Status),
        "doctor" => parse_command_without_subcommands(words, Command::Doctor),
        "ip" => parse_command_with_subcommands(words, Command::Ip),
        "wait" => parse_command_without_subcommands(words, Command::Wait),
        "agent" => parse_command_without_subcommands(words, Command::Agent),
        "dns-server" => parse_command_without_subcommands(words, Command::DnsServer),
        "events" => parse_command_without_subcommands(words, Command::Events),
        "setup" => parse_command_without_subcommands(words, Command::Setup),
        "hook" => parse_command_without_subcommands(words, Command::Hook),
        pipework::PROGRAM_NAME => parse_command_without_subcommands(words, Command::Pipework),
        #[cfg(feature = "etcd")]
        "kv" => parse_command_without_subcommands(words, Command::Kv),
        #[cfg(feature = "etcd")]
        "service" => parse_command_without_subcommands(words, Command::Service),
        "completions" => parse_command_without_subcommands(words, Command::Completions),
        "man" => parse_command_without_subcommands(words, Command::Man),
        _ => None,
    }
}

fn parse_command_without_subcommands<A: Args>(
    words: &[OsString],
    command: fn(A) -> Command,
) -> Option<Cli> {
    parse_with_single_subcommand(words, A::augment_args, command)
}

/// The same for a subcommand that has others below it.
fn parse_command_with_subcommands<S: Subcommand>(
    words: &[OsString],
    command: fn(S) -> Command,
) -> Option<Cli> {
    parse_with_single_subcommand(words, S::augment_subcommands, command)
}

fn parse_with_single_subcommand<T: FromArgMatches>(
    words: &[OsString],
    describe: fn(clap::Command) -> clap::Command,
    command: fn(T) -> Command,
) -> Option<Cli> {
    let all = describe(GlobalOptions::augment_args(clap::Command::new("netpipe")));
    let mut found = all.try_get_matches_from(words).ok()?;
    Some(Cli {
        global: GlobalOptions::from_arg_matches_mut(&mut found).ok()?,
        command: command(T::from_arg_matches_mut(&mut found).ok()?),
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
    fn quick_parsing_reads_what_whole_parsing_reads() {
        let mut lines = Vec::new();
        for line in SAMPLE_COMMAND_LINES
            .iter()
            .chain(ETCD_COMMAND_LINES)
            .chain(FABRIC_COMMAND_LINES)
        {
            let words: Vec<_> = line.split(' ').map(Into::into).collect();
            let whole = Cli::try_parse_from(&words).unwrap();
            let quick = try_parse_args(&words).unwrap_or_else(|| panic!("{line}"));
            assert_eq!(format!("{quick:?}"), format!("{whole:?}"), "{line}");
            lines.push(words[1].clone());
        }
        for command in Cli::command().get_subcommands() {
            let known = lines.iter().any(|word| word == command.get_name());
            assert!(known, "no line for {}", command.get_name());
        }
        for line in [
            "netpipe",
            "netpipe --json attach web br0 none",
            "netpipe attach --help",
            "netpipe attach web",
            "netpipe detach --version",
            "netpipe lists",
        ] {
            let words: Vec<_> = line.split(' ').map(Into::into).collect();
            assert!(try_parse_args(&words).is_none(), "{line}");
        }
    }
}
