//! The overview of commands that `netpipe --help` prints, and the topics of `netpipe help`.
//!
//! clap's own top-level help lists every command, option, file and environment variable, which is
//! too long for a first look. `netpipe --help` therefore prints the one-screen `TOP_LEVEL_HELP`.
//! The rest stays reachable by topic: `netpipe help files` renders clap's full help and cuts out
//! the section "Files".

use std::ffi::OsString;

use clap::Command;

pub(super) const TOP_LEVEL_HELP: &str = "\
Connect containers to networks: tenants, bridges, VLANs, the LAN, other hosts

Usage: netpipe [OPTIONS] <COMMAND>

Get started:
  setup         Set up this host for Docker and Podman (run once)
  network       Add, list and remove networks: netpipe network add shop
  fabric        Add, upgrade and back up hosts: netpipe fabric add HOST
  host          List, drain and remove hosts

See what runs:
  status        Show whether all is well on all hosts, and how to fix problems
  list, ls      List the containers and their addresses
  show          Show the network details of a container
  service       List the load-balanced services and their backends
  top           Show resource usage and traffic, live

Find a fault:
  trace         Find where packets stop: netpipe trace web db:5432
  denied        Show the connections that access lists have denied
  doctor        Check in detail that this host can run netpipe

Bridges, VLANs and tunnels:
  attach        Connect a container: netpipe attach web br0 10.0.0.5/24
  detach        Disconnect it
  bridge        Add, list and remove Linux and Open vSwitch bridges
  vlan          Set the VLANs of a port; for a container, use attach --vlan 10
  tunnel        Connect a bridge to other hosts with GRE, VXLAN or Geneve

Help:
  netpipe help commands  List all commands: ip, shape, apply, kv and more
  netpipe help COMMAND   Show a command's examples and options
  netpipe help TOPIC     options, store, files, environment, exit-status

Every command accepts --json, and -v to print each step.
";

/// Each topic of `netpipe help`, with the heading of its section in the full help.
pub(super) const HELP_TOPICS: [(&str, &str); 6] = [
    ("commands", "Commands"),
    ("options", "Global options"),
    ("store", "Shared store"),
    ("files", "Files"),
    ("environment", "Environment"),
    ("exit-status", "Exit status"),
];

/// Returns the text for `netpipe help TOPIC` or `netpipe version`, or `None` for any other command
/// line.
pub(super) fn format_version_or_help_topic(args: &[OsString]) -> Option<String> {
    match args {
        [_, arg] if arg == "version" || arg == "--version" || arg == "-V" => {
            Some(concat!("netpipe ", env!("CARGO_PKG_VERSION"), "\n").into())
        }
        [_, arg, json] if arg == "version" && json == "--json" => {
            let version = serde_json::json!({ "version": env!("CARGO_PKG_VERSION") });
            Some(format!("{version:#}\n"))
        }
        [_, help, name] if help == "help" => {
            let (_, heading) = HELP_TOPICS.into_iter().find(|(topic, _)| name == topic)?;
            extract_help_section(super::build_clap_command(), heading)
        }
        _ => None,
    }
}

/// Returns one section of the full help: the heading and the indented lines below it.
fn extract_help_section(mut root: Command, heading: &str) -> Option<String> {
    let help = root.render_long_help().to_string();
    let mut lines = help.lines();
    let heading_line = lines.find(|line| line.strip_suffix(':') == Some(heading))?;
    let body: Vec<_> = lines
        .take_while(|line| line.is_empty() || line.starts_with(' '))
        .map(str::trim_end)
        .collect();
    Some(format!("{heading_line}\n{}\n", body.join("\n").trim_end()))
}

#[cfg(test)]
mod tests {
    use super::{HELP_TOPICS, TOP_LEVEL_HELP, extract_help_section};
    use crate::cli::build_clap_command;

    #[test]
    fn the_map_fits_a_screen_and_the_list_has_every_command() {
        assert!(TOP_LEVEL_HELP.lines().count() <= 36);
        assert!(TOP_LEVEL_HELP.lines().all(|line| line.len() <= 80));

        let section = extract_help_section(build_clap_command(), "Commands").unwrap();
        let names = Vec::from_iter(
            section
                .lines()
                .filter_map(|line| line.split_whitespace().next()),
        );
        for command in build_clap_command().get_subcommands() {
            assert!(names.contains(&command.get_name()), "{command}");
        }
    }

    #[test]
    #[cfg(feature = "etcd")]
    fn every_topic_is_named_and_has_only_its_own_text() {
        let markers = [
            "direct-route",
            "--state-dir <",
            "--kv-cacert <",
            "kv.redb",
            "NO_COLOR",
            "130",
        ];

        for ((topic, heading), expected_marker) in HELP_TOPICS.into_iter().zip(markers) {
            let text = extract_help_section(build_clap_command(), heading).unwrap();
            assert!(TOP_LEVEL_HELP.contains(topic));
            assert_eq!(
                Vec::from_iter(markers.into_iter().filter(|marker| text.contains(marker))),
                [expected_marker]
            );
        }
    }
}
