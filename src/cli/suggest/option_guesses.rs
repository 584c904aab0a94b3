//! The options that people try from habit, each with the command that does the job.

use super::guesses::{Guess, MISSING_ARGUMENT, NAT_TIP, NIC_TIP, VLAN_TIPS};

pub(super) const OPTION_GUESSES: &[Guess] = &[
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
            "then `netpipe attach {CONTAINER} {BRIDGE} {ADDRESS} --default-route {OPTIONS}`",
        ],
    },
    Guess {
        commands: &["bridge add"],
        words: "--nat --masquerade",
        placeholders: &["BRIDGE", "ADDRESS"],
        tips: &[NAT_TIP],
    },
    Guess {
        commands: &["bridge add"],
        words: "--subnet",
        placeholders: &["BRIDGE", "ADDRESS"],
        tips: &[
            "to assign addresses from it: `netpipe network add {BRIDGE} --bridge {BRIDGE} --subnet {SUBNET}`",
            "for the host's address on the bridge, pass --address",
        ],
    },
    Guess {
        commands: &["bridge add"],
        words: "--interface --iface --nic --dev --uplink --parent",
        placeholders: &[],
        tips: &[
            "pass --port NIC",
            "if the host's own address is on that interface: \
             `netpipe bridge port add BRIDGE NIC --take-address --confirm 10`",
        ],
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
        placeholders: &["CONTAINER", "LINK", "ADDRESS", "RATE"],
        tips: &[
            "write `netpipe attach {CONTAINER} {LINK} {ADDRESS}`",
            "and then `netpipe shape {CONTAINER} --rate {RATE}`",
        ],
    },
    Guess {
        commands: &["attach"],
        words: "--dns",
        placeholders: &[],
        tips: &[
            "a container's DNS servers are set by its engine: `docker run --dns IP`",
            "for all containers of a network: `netpipe network add NAME --dns IP`",
        ],
    },
    Guess {
        commands: &["network add"],
        words: "-d --driver -o --opt --macvlan --ipvlan",
        placeholders: &[],
        tips: &[
            "for a network on a bridge, pass --bridge BRIDGE",
            "for a macvlan, pass --parent NIC",
            "Docker's own options work with `docker network create -d netpipe`",
        ],
    },
    Guess {
        commands: &["network add"],
        words: "--ip-range --aux-address",
        placeholders: &[],
        tips: &["pass --range for the addresses to assign, or --exclude for those to skip"],
    },
    Guess {
        commands: &["list"],
        words: "-q --quiet --format",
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
