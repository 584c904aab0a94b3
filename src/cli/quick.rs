//! Parsing a command without describing all others to clap, which takes longer than all of the
//! parsing.

use std::ffi::OsString;

use clap::{Args, FromArgMatches, Subcommand};

use super::{Cli, Command, pipework};
use netpipe_console::Global;

/// Parses a command line. None where clap must see the whole: help, and whatever is wrong.
pub(crate) fn parse(words: &[OsString]) -> Option<Cli> {
    let words = words.get(1..)?;
    match words.first()?.to_str()? {
        "attach" => alone(words, Command::Attach),
        "batch" => alone(words, Command::Batch),
        "apply" => alone(words, Command::Apply),
        "plan" => alone(words, Command::Plan),
        "export" => alone(words, Command::Export),
        "detach" => alone(words, Command::Detach),
        "dhcp" => group(words, Command::Dhcp),
        "list" => alone(words, Command::List),
        "show" => alone(words, Command::Show),
        "check" => alone(words, Command::Check),
        "gc" => alone(words, Command::Gc),
        "stats" => alone(words, Command::Stats),
        "top" => alone(words, Command::Top),
        "metrics" => alone(words, Command::Metrics),
        "trace" => alone(words, Command::Trace),
        "denied" => alone(words, Command::Denied),
        "dns" => alone(words, Command::Dns),
        "graph" => alone(words, Command::Graph),
        "exec" => alone(words, Command::Exec),
        "route" => alone(words, Command::Route),
        "rule" => alone(words, Command::Rule),
        "tc" => alone(words, Command::Tc),
        "shape" => alone(words, Command::Shape),
        "bridge" => group(words, Command::Bridge),
        "direct-route" => group(words, Command::DirectRoute),
        "tunnel" => group(words, Command::Tunnel),
        "vlan" => group(words, Command::Vlan),
        "network" => group(words, Command::Network),
        "tenant" => group(words, Command::Tenant),
        "host" => group(words, Command::Host),
        "netns" => group(words, Command::Netns),
        "compose" => alone(words, Command::Compose),
        #[cfg(feature = "cluster")]
        "fabric" => group(words, Command::Fabric),
        "status" => alone(words, Command::Status),
        "doctor" => alone(words, Command::Doctor),
        "ip" => group(words, Command::Ip),
        "wait" => alone(words, Command::Wait),
        "agent" => alone(words, Command::Agent),
        "dns-server" => alone(words, Command::DnsServer),
        "events" => alone(words, Command::Events),
        "setup" => alone(words, Command::Setup),
        "hook" => alone(words, Command::Hook),
        pipework::NAME => alone(words, Command::Pipework),
        #[cfg(feature = "etcd")]
        "kv" => alone(words, Command::Kv),
        #[cfg(feature = "etcd")]
        "service" => alone(words, Command::Service),
        "completions" => alone(words, Command::Completions),
        "man" => alone(words, Command::Man),
        _ => None,
    }
}

fn alone<A: Args>(words: &[OsString], command: fn(A) -> Command) -> Option<Cli> {
    described(words, A::augment_args, command)
}

/// The same for a subcommand that has others below it.
fn group<S: Subcommand>(words: &[OsString], command: fn(S) -> Command) -> Option<Cli> {
    described(words, S::augment_subcommands, command)
}

fn described<T: FromArgMatches>(
    words: &[OsString],
    describe: fn(clap::Command) -> clap::Command,
    command: fn(T) -> Command,
) -> Option<Cli> {
    let all = describe(Global::augment_args(clap::Command::new("netpipe")));
    let mut found = all.try_get_matches_from(words).ok()?;
    Some(Cli {
        global: Global::from_arg_matches_mut(&mut found).ok()?,
        command: command(T::from_arg_matches_mut(&mut found).ok()?),
    })
}

#[cfg(test)]
mod tests {
    use super::{Cli, parse};
    use clap::{CommandFactory, Parser};

    const LINES: &[&str] = &[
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

    const OF_THE_STORE: &[&str] = if cfg!(feature = "etcd") {
        &[
            "netpipe kv get a --prefix --endpoints a:1,b:2 -w json --state-dir /x",
            "netpipe service list --tenant shop --endpoints a:1",
            "netpipe kv --user u lease timetolive 7f --keys --json",
            "netpipe attach web br0 10.0.0.5/24 --kv http://a:1,b:2 --kv-prefix /lab",
        ]
    } else {
        &[]
    };

    const OF_THE_FABRIC: &[&str] = if cfg!(feature = "cluster") {
        &["netpipe fabric init --transport gre --advertise 192.0.2.1 --json"]
    } else {
        &[]
    };

    #[test]
    fn quick_parsing_reads_what_whole_parsing_reads() {
        let mut lines = Vec::new();
        for line in LINES.iter().chain(OF_THE_STORE).chain(OF_THE_FABRIC) {
            let words: Vec<_> = line.split(' ').map(Into::into).collect();
            let whole = Cli::try_parse_from(&words).unwrap();
            let quick = parse(&words).unwrap_or_else(|| panic!("{line}"));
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
            assert!(parse(&words).is_none(), "{line}");
        }
    }
}
