//! The overview of commands that `netpipe --help` prints, and the topics of `netpipe help`.
//!
//! clap's own top-level help is too long for a first look. The rest stays reachable by topic:
//! `netpipe help files` renders the full help and cuts out the section "Files".

use std::ffi::OsString;

use clap::Command;

pub(super) const TOP_LEVEL_HELP: &str = "\
Connect containers to bridges, VLANs, tunnels, the LAN and tenant networks

Usage: netpipe [OPTIONS] <COMMAND>

Bridges, VLANs and tunnels:
  attach        Connect a container: netpipe attach web br0 10.0.0.5/24
  detach        Disconnect it
  bridge        Add, list and remove Linux and Open vSwitch bridges
  vlan          Set the VLANs of a port; for a container, use attach --vlan 10
  tunnel        Connect a bridge to other hosts with GRE, VXLAN or Geneve

Hosts and tenants:
  setup         Set up this host for Docker, Compose and Podman (run once)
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
  exec          Run a host tool in a container: netpipe exec web -- tcpdump

Help:
  netpipe help commands  List all commands: doctor, ip, shape, apply and more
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

/// The headings of `netpipe help commands`, each with its commands in alphabetical order. Commands
/// that only programs call, such as `hook`, are left out.
const COMMAND_GROUPS: [(&str, &str); 8] = [
    ("Connect containers", "attach batch detach dhcp pipework wait"),
    (
        "Bridges, VLANs, tunnels and networks",
        "bridge direct-route ip netns network tenant tunnel vlan",
    ),
    ("Inside a container's network", "exec route rule shape tc"),
    ("Topology files and Compose", "apply compose export plan"),
    ("See what runs", "dns events graph list metrics service show stats status top"),
    ("Find and repair faults", "check denied doctor gc trace"),
    ("Hosts and the store", "agent fabric host kv setup"),
    ("Manual and shell", "completions help man"),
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
        [_, help, name] if help == "help" && name == "commands" => {
            format_command_groups(super::build_clap_command())
        }
        [_, help, name] if help == "help" => {
            let (_, heading) = HELP_TOPICS.into_iter().find(|(topic, _)| name == topic)?;
            extract_help_section(super::build_clap_command(), heading)
        }
        _ => None,
    }
}

fn format_command_groups(root: Command) -> Option<String> {
    let section = extract_help_section(root, "Commands")?;

    // An entry starts with two spaces and the command's name. A long summary continues on lines
    // that are indented further.
    let mut lines_with_command = Vec::new();
    let mut command = "";
    for line in section.lines().skip(1) {
        if !line.starts_with("   ") {
            command = line.split_whitespace().next().unwrap_or_default();
        }
        lines_with_command.push((command, line));
    }

    let mut groups = Vec::new();
    for (heading, names) in COMMAND_GROUPS {
        let mut group = format!("{heading}:\n");
        for name in names.split(' ') {
            for (_, line) in lines_with_command.iter().filter(|(command, _)| *command == name) {
                group.push_str(line);
                group.push('\n');
            }
        }
        groups.push(group);
    }
    Some(groups.join("\n"))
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
    use super::{
        COMMAND_GROUPS, HELP_TOPICS, TOP_LEVEL_HELP, extract_help_section, format_command_groups,
    };
    use crate::cli::build_clap_command;

    #[test]
    fn the_map_fits_a_screen() {
        assert!(TOP_LEVEL_HELP.lines().count() <= 36);
        assert!(TOP_LEVEL_HELP.lines().all(|line| line.len() <= 80));
    }

    #[test]
    #[cfg(feature = "cluster")]
    fn the_list_has_each_command_for_people_once_in_a_sorted_group() {
        let internal_commands = ["dns-server", "hook"];
        let mut root = build_clap_command().term_width(80);
        root.build();
        let mut expected: Vec<_> = root
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(clap::Command::get_name)
            .filter(|name| !internal_commands.contains(name))
            .collect();
        expected.sort_unstable();

        let list = format_command_groups(root.clone()).unwrap();
        let mut listed = Vec::new();
        for (group, (heading, names)) in list.split("\n\n").zip(COMMAND_GROUPS) {
            let shown: Vec<_> = group
                .lines()
                .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
                .filter(|name| !name.is_empty())
                .collect();
            assert!(group.starts_with(heading) && shown.is_sorted(), "{group}");
            assert_eq!(shown.join(" "), names);
            listed.extend(shown);
        }
        listed.sort_unstable();
        assert_eq!(listed, expected, "add the command to COMMAND_GROUPS");

        // The last word of the summary of `attach`, which is on a second line.
        assert!(list.contains(" container\n  batch "), "{list}");
    }

    #[test]
    #[cfg(feature = "etcd")]
    fn every_topic_is_named_and_has_only_its_own_text() {
        let markers =
            ["direct-route", "--state-dir <", "--kv-cacert <", "kv.redb", "NO_COLOR", "130"];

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
