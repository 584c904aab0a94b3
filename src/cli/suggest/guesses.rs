//! The subcommands and options that people try from habit, each with the command that does the job.
//!
//! The words come from Docker, iproute2 and everyday speech. They get a tip rather than an alias,
//! because each alias would have to work in all later releases.

use super::option_guesses::OPTION_GUESSES;
use super::placeholders::PlaceholderValues;
use super::tool_guesses::TOOL_GUESSES;
use super::typed_line::{TypedLine, are_words_safe_to_echo_in_hint};

/// Stands in `Guess::words` for a command line that lacks a required argument.
pub(super) const MISSING_ARGUMENT: &str = "<missing>";

/// Stands in `Guess::words` for any word that is no subcommand, nor similar to one.
pub(super) const OTHER_WORD: &str = "<other>";

pub(super) struct Guess {
    /// The existing commands after which the word is typed, such as `network add`. The empty text
    /// is the top level.
    pub commands: &'static [&'static str],
    /// The subcommands or options that do not exist, separated by spaces. `link,set` stands for two
    /// words in a row.
    pub words: &'static str,
    /// The placeholders of `tips`, in the order in which people type their values.
    pub placeholders: &'static [&'static str],
    pub tips: &'static [&'static str],
}

impl Guess {
    /// Returns the tips for `word`, which does not exist. They have the user's arguments only if all
    /// of them fit: a pasted command that lacks `--vlan` or `--dry-run` could do harm.
    pub fn format_tips(&self, line: &TypedLine<'_>, word: &str) -> Vec<String> {
        let operands = line.operands.trim_prefix(Vec::from_iter(word.split(',')).as_slice());
        let has_other_unknown_option =
            !line.unknown_options.iter().all(|name| self.matches_mistyped_word(name));
        let values = if are_words_safe_to_echo_in_hint(&line.words)
            && !has_other_unknown_option
            && (line.known_options.is_empty() || self.all_tips_have_options_placeholder())
        {
            PlaceholderValues::assign(self.placeholders, operands, &line.known_options)
        } else {
            None
        };

        let omits_options =
            values.is_none() && (has_other_unknown_option || !line.known_options.is_empty());
        let values = values.unwrap_or_else(PlaceholderValues::none);
        let mut tips: Vec<_> =
            self.tips.iter().map(|tip| values.substitute_into_template(tip)).collect();
        if omits_options && tips.iter().any(|tip| tip.contains("`netpipe ")) {
            tips.push("add the other options that you have typed".into());
        }
        tips
    }

    fn matches_mistyped_word(&self, word: &str) -> bool {
        self.words.split(' ').any(|known| known == word)
    }

    fn all_tips_have_options_placeholder(&self) -> bool {
        self.tips.iter().all(|tip| tip.contains("{OPTIONS}"))
    }
}

pub(super) fn find_guess_for_unknown_word(command: &str, word: &str) -> Option<&'static Guess> {
    all_guesses()
        .find(|guess| guess.commands.contains(&command) && guess.matches_mistyped_word(word))
}

pub(super) fn all_guesses() -> impl Iterator<Item = &'static Guess> {
    SUBCOMMAND_GUESSES.iter().chain(OPTION_GUESSES).chain(TOOL_GUESSES)
}

pub(super) const TOP_LEVEL: &[&str] = &[""];

const ATTACH_TIP: &str = "write `netpipe attach {CONTAINER} {LINK} {ADDRESS}`";
pub(super) const DETACH_TIP: &str = "to disconnect a container: `netpipe detach {CONTAINER}`";
pub(super) const VETH_TIP: &str = "for a veth pair between two containers: \
    `netpipe attach {CONTAINER} veth:{OTHER} {ADDRESS} --peer-address {PEER}`";
const CHANGE_ATTACHMENT_TIP: &str = "repeat the whole attach command with the new value: \
    `netpipe attach {CONTAINER} {LINK} {ADDRESS} --exact`";
pub(super) const SHOW_SETTINGS_TIP: &str = "--exact removes the settings that the command omits; \
    `netpipe export` shows them";
pub(super) const NAT_TIP: &str = "NAT is a setting of the bridge's network: \
    `netpipe network add {BRIDGE} --bridge {BRIDGE} --subnet {SUBNET} --nat`";
const FABRIC_TIP: &str = "to have all tenant networks on another host: `netpipe fabric add HOST`";
pub(super) const RATE_TIP: &str = "write `netpipe shape {CONTAINER} --rate {RATE}`";
pub(super) const NIC_TIP: &str = "for a macvlan: `netpipe attach {CONTAINER} macvlan:{NIC} {ADDRESS} {OPTIONS}`; \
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
        words: "uninstall unsetup purge",
        placeholders: &[],
        tips: &[
            "to remove netpipe with all its networks and records: `netpipe setup --undo --all`",
            "to remove only what crashes and removed containers have left: `netpipe gc`",
        ],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "upgrade self-update rollback downgrade",
        placeholders: &[],
        tips: &[
            "on a single host, install the other release: `sh install.sh ARCHIVE`, or its package",
            "in a fabric, run the new release's `netpipe fabric upgrade`",
        ],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "stop restart disable",
        placeholders: &[],
        tips: &[
            "systemd runs the agent: `systemctl restart netpipe-agent`",
            "to stop its automatic repairs: `netpipe agent pause`",
        ],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "unshape unlimit",
        placeholders: &["CONTAINER"],
        tips: &["write `netpipe shape {CONTAINER} --clear`"],
    },
    Guess {
        commands: &["host"],
        words: "undrain uncordon",
        placeholders: &["HOST"],
        tips: &["write `netpipe host drain {HOST} --undo`"],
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
        tips: &[ATTACH_TIP, "to create a network: `netpipe network add NAME`"],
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
        words: "disconnect unplug unlink unattach deattach reset teardown",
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
        tips: &[VETH_TIP],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "macvlan ipvlan",
        placeholders: &["CONTAINER", "NIC", "ADDRESS"],
        tips: &[NIC_TIP],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "gre gretap",
        placeholders: &[],
        tips: &[
            "to connect two bridges: `netpipe tunnel add gretap NAME --remote HOST --bridge BRIDGE`",
            FABRIC_TIP,
        ],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "vxlan geneve overlay",
        placeholders: &[],
        tips: &[
            "to connect two bridges: `netpipe tunnel add vxlan NAME --vni ID --remote HOST \
             --bridge BRIDGE`; `geneve` works the same way",
            FABRIC_TIP,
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
        placeholders: &[],
        tips: &[
            "access lists need a tenant's network, not a plain bridge: `netpipe network add NETWORK`",
            "a list names what is allowed, and denies the rest; both containers join the network: \
             `netpipe attach CONTAINER net:NETWORK --in '5432 from api'`",
            "labels do the same: `docker run -l 'netpipe.in=5432 from api' -l netpipe.out=none …`",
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
        words: "capture tcpdump sniff",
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
        words: "show get a addr address inspect <other>",
        placeholders: &["CONTAINER"],
        tips: &[
            "for one container's addresses: `netpipe list {CONTAINER}`",
            "the same for a script: `netpipe list {CONTAINER} --json | jq -r '.[].addresses[]'`",
            "for all addresses and their owners: `netpipe ip list`",
        ],
    },
    Guess {
        commands: &["ip"],
        words: "add assign",
        placeholders: &["CONTAINER", "LINK", "ADDRESS"],
        tips: ADD_ADDRESS_TIPS,
    },
    Guess {
        commands: &["ip"],
        words: "del delete remove rm",
        placeholders: &["CONTAINER"],
        tips: DEL_ADDRESS_TIPS,
    },
    Guess {
        commands: &["dns"],
        words: "add set alias register",
        placeholders: &[],
        tips: &[
            "a DNS name is a container's alias: `docker run --network-alias NAME`, or \
             --alias on its `netpipe attach` command",
            "for a running container: `docker network disconnect NETWORK CONTAINER`, and then \
             `docker network connect --alias NAME NETWORK CONTAINER`",
        ],
    },
    Guess {
        commands: &["fabric"],
        words: "del delete remove rm",
        placeholders: &["HOST"],
        tips: &[
            "for a host that will not return: `netpipe host del {HOST}`",
            "on a host that still runs: `netpipe fabric leave`",
        ],
    },
    Guess {
        commands: &["fabric"],
        words: "list ls hosts nodes",
        placeholders: &[],
        tips: &["`netpipe fabric status` lists the hosts"],
    },
    Guess {
        commands: &["host"],
        words: "add create join",
        placeholders: &[],
        tips: &["to install netpipe on another host over SSH: `netpipe fabric add HOST`"],
    },
    Guess {
        commands: &["tenant"],
        words: "add create",
        placeholders: &["NAME"],
        tips: &["a tenant is created with its first network: `netpipe network add {NAME}`"],
    },
    Guess {
        commands: &["service"],
        words: "add create",
        placeholders: &["NAME"],
        tips: &["a service is created by its backends: `docker run -l netpipe.service={NAME} …`"],
    },
    Guess {
        commands: &["bridge"],
        words: "addif attach connect",
        placeholders: &[],
        tips: &[
            "for a network interface: `netpipe bridge port add BRIDGE NIC`",
            "for a container: `netpipe attach CONTAINER BRIDGE ADDRESS`",
        ],
    },
    Guess {
        commands: &["vlan"],
        words: "set attach",
        placeholders: &["CONTAINER", "BRIDGE", "ADDRESS", "N"],
        tips: VLAN_TIPS,
    },
];

pub(super) const ADD_ADDRESS_TIPS: &[&str] = &[
    "to add an address to an interface: \
     `netpipe attach {CONTAINER} {LINK} {ADDRESS} --ifname IFNAME`",
    "`netpipe list {CONTAINER}` shows the link and the interface's name",
];

pub(super) const DEL_ADDRESS_TIPS: &[&str] = &[
    "to remove one address, repeat `netpipe attach` with the others and --exact",
    DETACH_TIP,
    "to free a reserved address: `netpipe ip release NETWORK IP`",
];

pub(super) const VLAN_TIPS: &[&str] = &[
    "for a container: `netpipe attach {CONTAINER} {BRIDGE} {ADDRESS} --vlan {N}`",
    "for another port of a bridge: `netpipe vlan add {BRIDGE} PORT {N}`",
];
