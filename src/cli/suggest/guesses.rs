//! The subcommands and options that people try from habit, each with the command that does the job.
//!
//! The words come from Docker, iproute2 and everyday speech. They get a tip rather than an alias,
//! because each alias would have to work in all later releases.

use super::placeholders::PlaceholderValues;
use super::typed_line::TypedLine;

/// Stands in `Guess::words` for a command line that lacks a required argument.
pub(super) const MISSING_ARGUMENT: &str = "<missing>";

pub(super) struct Guess {
    /// The existing commands after which the word is typed, such as `network add`. The empty text
    /// is the top level.
    pub commands: &'static [&'static str],
    /// The subcommands or options that do not exist, separated by spaces.
    pub words: &'static str,
    /// The placeholders of `tips`, in the order in which people type their values.
    pub placeholders: &'static [&'static str],
    pub tips: &'static [&'static str],
}

impl Guess {
    /// Returns the tips, filled with the user's arguments. `word` is the one that does not exist.
    pub fn format_tips(&self, line: &TypedLine<'_>, word: &str) -> Vec<String> {
        let operands = line
            .operands
            .strip_prefix(&[word])
            .unwrap_or(&line.operands);
        let values = PlaceholderValues::assign(self.placeholders, operands, &line.known_options);
        self.tips.iter().map(|tip| values.fill_into(tip)).collect()
    }
}

/// Finds the guess for the unknown `word` after the existing `command`.
pub(super) fn find_guess(command: &str, word: &str) -> Option<&'static Guess> {
    all_guesses().find(|guess| {
        guess.commands.contains(&command) && guess.words.split(' ').any(|known| known == word)
    })
}

pub(super) fn all_guesses() -> impl Iterator<Item = &'static Guess> {
    SUBCOMMAND_GUESSES.iter().chain(OPTION_GUESSES)
}

const TOP_LEVEL: &[&str] = &[""];

const ATTACH_TIP: &str = "write `netpipe attach {CONTAINER} {LINK} {ADDRESS}`";
const DETACH_TIP: &str = "to disconnect a container: `netpipe detach {CONTAINER}`";
const CHANGE_ATTACHMENT_TIP: &str = "repeat the whole attach command with the new value: \
    `netpipe attach {CONTAINER} {LINK} {ADDRESS} --exact`";
const SHOW_SETTINGS_TIP: &str = "--exact removes the settings that the command omits; \
    `netpipe export` shows them";
const NAT_TIP: &str = "NAT is a setting of the bridge's network: \
    `netpipe network add {BRIDGE} --bridge {BRIDGE} --subnet {SUBNET} --nat`";
const RATE_TIP: &str = "write `netpipe shape {CONTAINER} --rate {RATE}`";
const NIC_TIP: &str = "for a macvlan: `netpipe attach {CONTAINER} macvlan:{NIC} {ADDRESS}`; \
    `ipvlan:` works the same way";

const SUBCOMMAND_GUESSES: &[Guess] = &[
    Guess {
        commands: TOP_LEVEL,
        words: "install init start enable",
        placeholders: &[],
        tips: &["to set up this host and start the agent: `netpipe setup`"],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "uninstall purge reset teardown",
        placeholders: &[],
        tips: &[
            "to remove netpipe with all its networks and records: `netpipe setup --undo --all`",
            "to remove only what crashes and removed containers have left: `netpipe gc`",
        ],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "prune clean cleanup",
        placeholders: &[],
        tips: &["to remove what crashes and removed containers have left: `netpipe gc`"],
    },
    Guess {
        commands: &["network", "bridge", "ip", "netns"],
        words: "prune clean cleanup",
        placeholders: &[],
        tips: &[
            "to remove what crashes and removed containers have left: `netpipe gc`",
            "an unused network stays until `netpipe network del NETWORK`",
        ],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "repair fix sync reload reconcile",
        placeholders: &[],
        tips: &["to restore what differs from netpipe's records: `netpipe check --repair`"],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "connect plug add create",
        placeholders: &["CONTAINER", "LINK", "ADDRESS"],
        tips: &[
            ATTACH_TIP,
            "to create a network: `netpipe network add NAME`",
        ],
    },
    Guess {
        commands: &["network"],
        words: "connect attach join",
        placeholders: &["NETWORK", "CONTAINER"],
        tips: &["write `netpipe attach {CONTAINER} net:{NETWORK}`"],
    },
    Guess {
        commands: &["network"],
        words: "disconnect detach leave",
        placeholders: &["NETWORK", "CONTAINER"],
        tips: &["write `netpipe detach {CONTAINER} {NETWORK}`"],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "disconnect unplug unlink",
        placeholders: &["CONTAINER"],
        tips: &[DETACH_TIP],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "delete del remove destroy",
        placeholders: &["CONTAINER"],
        tips: &[
            DETACH_TIP,
            "to remove a network: `netpipe network del NAME`; likewise `bridge` and `tunnel`",
        ],
    },
    Guess {
        commands: &["", "ip"],
        words: "set change update edit modify replace move",
        placeholders: &["CONTAINER", "LINK", "ADDRESS"],
        tips: &[CHANGE_ATTACHMENT_TIP, SHOW_SETTINGS_TIP],
    },
    Guess {
        commands: &["network", "bridge", "tunnel"],
        words: "set change update edit modify replace",
        placeholders: &[],
        tips: &[
            "repeat the whole `add` command with the new value, and add --exact",
            SHOW_SETTINGS_TIP,
        ],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "link pair patch veth wire cable",
        placeholders: &["CONTAINER", "OTHER", "ADDRESS", "PEER"],
        tips: &["for a veth pair between two containers: \
            `netpipe attach {CONTAINER} veth:{OTHER} {ADDRESS} --peer-address {PEER}`"],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "macvlan ipvlan",
        placeholders: &["CONTAINER", "NIC", "ADDRESS"],
        tips: &[NIC_TIP],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "gre gretap vxlan geneve overlay",
        placeholders: &[],
        tips: &[
            "to connect two bridges: `netpipe tunnel add gretap NAME --remote HOST --bridge BRIDGE`",
            "to have all tenant networks on another host: `netpipe fabric add HOST`",
        ],
    },
    Guess {
        commands: &["", "bridge"],
        words: "nat masquerade",
        placeholders: &["BRIDGE", "ADDRESS"],
        tips: &[NAT_TIP],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "publish expose forward port",
        placeholders: &["CONTAINER", "HOST-PORT:PORT"],
        tips: &[
            "write `netpipe attach {CONTAINER} net:NETWORK --publish {HOST-PORT:PORT}`",
            "that needs a tenant's network, from `netpipe network add NETWORK`, or one with --nat",
            "`netpipe list` shows the published ports",
        ],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "allow deny block acl firewall policy isolate",
        placeholders: &["CONTAINER"],
        tips: &[
            "to isolate containers from all others: `netpipe network add NETWORK`",
            "to limit a container's connections there: \
             `netpipe attach {CONTAINER} net:NETWORK --in '5432 from api' --out none`",
            "with `docker run` and Compose, use the labels netpipe.in and netpipe.out",
        ],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "limit throttle rate bandwidth qos",
        placeholders: &["CONTAINER", "RATE"],
        tips: &[RATE_TIP],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "delay latency netem",
        placeholders: &["CONTAINER", "TIME"],
        tips: &["write `netpipe shape {CONTAINER} --delay {TIME}`"],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "loss",
        placeholders: &["CONTAINER", "PERCENT"],
        tips: &["write `netpipe shape {CONTAINER} --loss {PERCENT}`"],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "capture tcpdump sniff dump",
        placeholders: &["CONTAINER"],
        tips: &["write `netpipe exec {CONTAINER} -- tcpdump -ni any`"],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "enter nsenter shell sh",
        placeholders: &["CONTAINER"],
        tips: &["write `netpipe exec {CONTAINER} -- sh`"],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "ping test debug diagnose traceroute",
        placeholders: &["FROM", "TO"],
        tips: &[
            "to test the path between two containers: `netpipe trace {FROM} {TO}`",
            "to check everything: `netpipe status`",
        ],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "log logs",
        placeholders: &[],
        tips: &["run `journalctl -u netpipe-agent`, or follow `netpipe events`"],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "info containers ports addr address addresses",
        placeholders: &["CONTAINER"],
        tips: &[
            "for all containers with their addresses and ports: `netpipe list`",
            "for one container: `netpipe show {CONTAINER}`",
        ],
    },
    Guess {
        commands: &["ip"],
        words: "show get addr address inspect",
        placeholders: &["CONTAINER"],
        tips: &[
            "for one container's addresses: `netpipe list {CONTAINER}`",
            "for all addresses and their owners: `netpipe ip list`",
        ],
    },
    Guess {
        commands: &["ip"],
        words: "add assign",
        placeholders: &["CONTAINER", "LINK", "ADDRESS"],
        tips: &[
            "to add an address to an interface: \
             `netpipe attach {CONTAINER} {LINK} {ADDRESS} --ifname IFNAME`",
            "`netpipe list {CONTAINER}` shows the link and the interface's name",
        ],
    },
    Guess {
        commands: &["ip"],
        words: "del delete remove rm",
        placeholders: &["CONTAINER"],
        tips: &[
            DETACH_TIP,
            "to remove one of its addresses, repeat `netpipe attach` with the others and --exact",
            "to free a reserved address: `netpipe ip release NETWORK IP`",
        ],
    },
    Guess {
        commands: &["vlan"],
        words: "set attach",
        placeholders: &["CONTAINER", "BRIDGE", "ADDRESS", "N"],
        tips: VLAN_TIPS,
    },
];

const VLAN_TIPS: &[&str] = &[
    "for a container: `netpipe attach {CONTAINER} {BRIDGE} {ADDRESS} --vlan {N}`",
    "for another port of a bridge: `netpipe vlan add {BRIDGE} PORT {N}`",
];

const OPTION_GUESSES: &[Guess] = &[
    Guess {
        commands: &["vlan add"],
        words: MISSING_ARGUMENT,
        placeholders: &["CONTAINER", "BRIDGE", "ADDRESS", "N"],
        tips: VLAN_TIPS,
    },
    Guess {
        commands: &["attach"],
        words: "--nat --masquerade",
        placeholders: &["CONTAINER", "BRIDGE", "ADDRESS"],
        tips: &[
            NAT_TIP,
            "then `netpipe attach {CONTAINER} {BRIDGE} {ADDRESS} {OPTIONS}`",
        ],
    },
    Guess {
        commands: &["bridge add"],
        words: "--nat --masquerade --subnet",
        placeholders: &["BRIDGE", "ADDRESS"],
        tips: &[NAT_TIP, "for only an address on the bridge, pass --address"],
    },
    Guess {
        commands: &["attach"],
        words: "--ip --ip6 --ipv4 --ipv6 --address --addr --bridge --link",
        placeholders: &["CONTAINER", "LINK", "ADDRESS"],
        tips: &["the link and the address are arguments: \
            `netpipe attach {CONTAINER} {LINK} {ADDRESS} {OPTIONS}`"],
    },
    Guess {
        commands: &["attach"],
        words: "--dhcp",
        placeholders: &["CONTAINER", "LINK"],
        tips: &["write `netpipe attach {CONTAINER} {LINK} dhcp {OPTIONS}`"],
    },
    Guess {
        commands: &["attach"],
        words: "--macvlan --ipvlan --parent",
        placeholders: &["CONTAINER", "NIC", "ADDRESS"],
        tips: &[NIC_TIP],
    },
    Guess {
        commands: &["attach"],
        words: "--name --interface --iface --dev",
        placeholders: &[],
        tips: &["--ifname names the interface in the container, and --host-ifname the host's end"],
    },
    Guess {
        commands: &["attach"],
        words: "--gw --via",
        placeholders: &[],
        tips: &["pass --gateway IP, or for one subnet --route SUBNET,via=IP"],
    },
    Guess {
        commands: &["attach"],
        words: "--rate --limit --bandwidth",
        placeholders: &["CONTAINER", "RATE"],
        tips: &["omit it, and then run `netpipe shape {CONTAINER} --rate {RATE}`"],
    },
    Guess {
        commands: &["attach", "network add"],
        words: "--dns",
        placeholders: &[],
        tips: &["a container's DNS servers are set by its engine: `docker run --dns IP`"],
    },
    Guess {
        commands: &["network add"],
        words: "-d --driver -o --opt --parent --macvlan --ipvlan",
        placeholders: &[],
        tips: &[
            "for a network on a bridge, pass --bridge BRIDGE",
            "a macvlan needs no network: `netpipe attach CONTAINER macvlan:NIC ADDRESS`",
            "Docker's own options work with `docker network create -d netpipe`",
        ],
    },
    Guess {
        commands: &["network add"],
        words: "--ip-range --aux-address",
        placeholders: &[],
        tips: &[
            "pass --range FIRST-LAST for the addresses to assign, or --exclude for those to skip",
        ],
    },
    Guess {
        commands: &["network add"],
        words: "--mtu",
        placeholders: &[],
        tips: &["containers inherit the MTU of their bridge: `netpipe bridge add BRIDGE --mtu N`"],
    },
    Guess {
        commands: &["list"],
        words: "-q --quiet --format --filter",
        placeholders: &[],
        tips: &[
            "scripts read the JSON, such as the names with `netpipe list --json | jq -r '.[].target'`",
        ],
    },
    Guess {
        commands: &["list"],
        words: "-a --all",
        placeholders: &[],
        tips: &["`netpipe list` includes stopped containers, and --all-hosts adds the other hosts"],
    },
    Guess {
        commands: &["list"],
        words: "--network --bridge",
        placeholders: &["LINK"],
        tips: &["write `netpipe show {LINK}`"],
    },
];
