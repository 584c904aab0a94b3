//! `netpipe --help`, which is a map of the commands, and the topics of `netpipe help`.

use std::ffi::OsString;

use clap::Command;

pub(super) const MAP: &str = "\
Connect containers to networks: tenants, bridges, VLANs, the LAN, other hosts

Usage: netpipe [OPTIONS] <COMMAND>

Get started:
  setup         Set up this host for Docker and Podman (run once)
  network       Add, list and remove networks: netpipe network add shop
  fabric        Join hosts into a cluster that shares all tenant networks

Connect running containers:
  attach        Connect a container: netpipe attach web br0 10.0.0.5/24
  detach, rm    Disconnect a container
  list, ls, ps  List the attached containers and their addresses
  show, inspect Show the network details of a container
  shape         Limit bandwidth, or add delay and packet loss

Monitor and troubleshoot:
  trace         Find where packets stop: netpipe trace web db:5432
  denied        Show the connections that access lists have denied
  check         Check that the networks match the records, and repair them
  doctor        Check that this host can run netpipe, and suggest fixes
  top, stats    Show resource usage and traffic, live or once
  graph         Draw a diagram of hosts, networks and containers
  events        Stream live events about containers, hosts and repairs
  agent         Run, query or pause the service that repairs networks
  gc            Clean up after crashed commands and removed containers

Tenants, IP addresses and DNS:
  tenant, host  List and remove tenants and hosts; drain a host
  ip, dhcp      List and reserve IP addresses; manage DHCP leases
  dns, service  Show DNS records; list load-balanced services and backends

Host networking:
  bridge, vlan  Manage Linux and Open vSwitch bridges, and their ports' VLANs
  tunnel        Connect hosts with GRE, VXLAN or Geneve tunnels
  direct-route  Route to containers on other hosts of the LAN
  netns         Manage named network namespaces

Bulk changes:
  apply, plan, export    Apply, preview or export a topology file
  batch                  Attach many containers from a file

Other commands:
  exec, route, rule, tc  Run a program in a container's network namespace
  kv                     Use or serve a key-value store compatible with etcd
  pipework               Run a command in the syntax of the pipework script
  compose, hook, wait    Integrate with Compose, engines and entry points
  metrics                Print metrics for Prometheus
  man, completions       Print manual pages and shell completions
  version                Print the version

Help:
  netpipe help COMMAND   Show a command's examples and options
  netpipe help TOPIC     options, store, files, environment, exit-status

Every command accepts --json, and -v to print each step.
";

/// Each topic, and its heading in the full help.
pub(super) const TOPICS: [(&str, &str); 5] = [
    ("options", "Global options"),
    ("store", "Shared store"),
    ("files", "Files"),
    ("environment", "Environment"),
    ("exit-status", "Exit status"),
];

/// The text for `netpipe help TOPIC`, or for `netpipe version`.
pub(super) fn asked(words: &[OsString]) -> Option<String> {
    match words {
        [_, word] if word == "version" || word == "--version" || word == "-V" => {
            Some(concat!("netpipe ", env!("CARGO_PKG_VERSION"), "\n").into())
        }
        [_, word, json] if word == "version" && json == "--json" => {
            let all = serde_json::json!({ "version": env!("CARGO_PKG_VERSION") });
            Some(format!("{all:#}\n"))
        }
        [_, help, name] if help == "help" => {
            let (_, heading) = TOPICS.into_iter().find(|(topic, _)| name == topic)?;
            section(super::command(), heading)
        }
        _ => None,
    }
}

/// A heading of the full help, with what is indented below it.
fn section(mut root: Command, heading: &str) -> Option<String> {
    let all = root.render_long_help().to_string();
    let mut lines = all.lines();
    let first = lines.find(|line| line.strip_suffix(':') == Some(heading))?;
    let below = lines.take_while(|line| line.is_empty() || line.starts_with(' '));
    let below: Vec<_> = below.map(str::trim_end).collect();
    Some(format!("{first}\n{}\n", below.join("\n").trim_end()))
}

#[cfg(test)]
mod tests {
    use super::{MAP, TOPICS, section};
    use crate::cli::command;

    #[test]
    fn the_map_fits_a_screen_and_has_every_command_and_alias() {
        assert!(MAP.lines().count() <= 60);
        assert!(MAP.lines().all(|line| line.len() <= 80));
        let heads = MAP.lines().filter_map(|line| line.strip_prefix("  "));
        let heads = heads.filter_map(|line| line.split(char::is_uppercase).next());
        let names: Vec<_> = heads.flat_map(|head| head.split([',', ' '])).collect();
        for one in command().get_subcommands() {
            for name in one.get_name_and_visible_aliases() {
                assert!(names.contains(&name), "{name}");
            }
        }
    }

    #[test]
    #[cfg(feature = "etcd")]
    fn every_topic_is_named_and_has_only_its_own_text() {
        let words = [
            "--state-dir <",
            "--kv-cacert <",
            "kv.redb",
            "NO_COLOR",
            "130",
        ];
        for ((topic, heading), own) in TOPICS.into_iter().zip(words) {
            let text = section(command(), heading).unwrap();
            assert!(MAP.contains(topic));
            assert_eq!(
                Vec::from_iter(words.into_iter().filter(|it| text.contains(it))),
                [own]
            );
        }
    }
}
