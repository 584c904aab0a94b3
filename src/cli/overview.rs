//! `netpipe --help`, which is a map of the commands, and the topics of `netpipe help`.

use std::ffi::OsString;

use clap::Command;

pub(super) const MAP: &str = "\
Connect containers to networks: tenants, bridges, VLANs, the LAN, other hosts

Usage: netpipe [OPTIONS] <COMMAND>

Start:
  setup         Set this host up for Docker and Podman, once
  network       Add, list and remove networks: netpipe network add shop
  fabric        Join hosts, so that every tenant's network is on all of them

Connect running containers:
  attach        Plug one in: netpipe attach web br0 10.0.0.5/24
  detach, rm    Unplug one
  list, ls, ps  List what is attached
  show, inspect Show all details of one container
  shape         Limit bandwidth, or add delay and loss

Watch and repair:
  trace         Find where packets stop: netpipe trace web db:5432
  denied        Show what access lists have stopped, and suggest entries
  check         Compare the records with the kernel, and repair
  doctor        Check the host, and suggest fixes
  top, stats    Show use and traffic, live or once
  graph         Draw hosts, networks and containers
  events        Follow what happens
  agent         Run, ask or pause the service that repairs
  gc            Remove leftovers

Tenants, addresses and names:
  tenant, host  List and remove tenants and hosts; drain a host
  ip, dhcp      List and reserve addresses; manage leases
  dns, service  Show the names of containers; list services and their backends

Links of the host:
  bridge, vlan  Manage Linux and Open vSwitch bridges, and their ports' VLANs
  tunnel        Join bridges of two hosts by GRE, VXLAN or Geneve
  direct-route  Route to containers on other hosts of the LAN
  netns         Manage named network namespaces

Many at once:
  apply, plan, export    Work with topology files
  batch                  Attach many containers

More:
  exec, route, rule, tc  Run a program in a container's network namespace
  kv                     Use or serve a key-value store compatible with etcd
  pipework               Take the command line of pipework
  compose, hook, wait    For Compose, container engines and entry points
  metrics                Print metrics for Prometheus
  man, completions       Print manual pages and shell completions
  version

Help:
  netpipe help COMMAND   A command's examples and options
  netpipe help TOPIC     options, store, files, environment, exit-status

Every command takes --json, and -v to print each step.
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
