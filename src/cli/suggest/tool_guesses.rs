//! The guesses that come from the words of iproute2, brctl, ovs-vsctl, Docker and Compose.

use super::guesses::{
    ADD_ADDRESS_TIPS, DEL_ADDRESS_TIPS, DETACH_TIP, Guess, RATE_TIP, SHOW_SETTINGS_TIP, TOP_LEVEL,
    VETH_TIP,
};

const TOP_LEVEL_OR_IP: &[&str] = &["", "ip"];
const TOP_LEVEL_OR_BRIDGE: &[&str] = &["", "bridge"];

const EXPORT_TIP: &str = "for this host's networks and attachments: `netpipe export > {FILE}`";
const BACKUP_TIP: &str = "for a fabric's store and CA: `netpipe fabric backup {FILE}`";
const MTU_TIP: &str = "for the MTU, repeat the attach command: \
    `netpipe attach {CONTAINER} LINK ADDRESS --mtu {N}`";
const ADD_PORT_TIP: &str = "write `netpipe bridge port add {BRIDGE} {NIC}`";
const LIST_PORTS_TIP: &str = "write `netpipe bridge port list {BRIDGE}`";
const LINK_LIST_TIPS: &[&str] = &[
    "for the interfaces that netpipe has created: `netpipe list`",
    "for all of a container's: `netpipe exec {CONTAINER} -- ip link`",
];

pub(super) const TOOL_GUESSES: &[Guess] = &[
    Guess {
        commands: &["network", "tenant", "bridge", "tunnel"],
        words: "rename mv",
        placeholders: &[],
        tips: &[
            "names cannot change: add a new one, move the containers there, and delete the old one",
        ],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "save backup snapshot",
        placeholders: &["FILE"],
        tips: &[EXPORT_TIP, BACKUP_TIP],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "dump",
        placeholders: &[],
        tips: &[
            EXPORT_TIP,
            BACKUP_TIP,
            "to capture packets: `netpipe exec CONTAINER -- tcpdump -ni any`",
        ],
    },
    Guess {
        commands: &["export"],
        words: "-o --output -f --file",
        placeholders: &["FILE"],
        tips: &[EXPORT_TIP],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "restore import load",
        placeholders: &["FILE"],
        tips: &[
            "for a topology file, which `export` writes: `netpipe apply -f {FILE}`",
            "for a fabric's backup: `netpipe fabric restore {FILE}`",
        ],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "validate diff config",
        placeholders: &["FILE"],
        tips: &["to check a topology file and see its changes: `netpipe plan -f {FILE}`"],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "run",
        placeholders: &[],
        tips: &[
            "start the container with its engine, and then: `netpipe attach CONTAINER LINK ADDRESS`",
        ],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "unpublish unexpose",
        placeholders: &["CONTAINER", "HOST-PORT:PORT"],
        tips: &[
            "repeat the attach command with --exact, and --publish for each port that stays: \
             `netpipe attach {CONTAINER} net:NETWORK --exact`",
            SHOW_SETTINGS_TIP,
        ],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "monitor",
        placeholders: &[],
        tips: &["to follow the changes: `netpipe events`"],
    },
    Guess {
        commands: TOP_LEVEL_OR_IP,
        words: "link,show link,list link,ls links interfaces ifconfig",
        placeholders: &["CONTAINER"],
        tips: LINK_LIST_TIPS,
    },
    Guess {
        commands: &["ip"],
        words: "link l",
        placeholders: &["CONTAINER"],
        tips: LINK_LIST_TIPS,
    },
    Guess {
        commands: TOP_LEVEL_OR_IP,
        words: "link,add",
        placeholders: &[],
        tips: &["for a bridge: `netpipe bridge add BRIDGE`; likewise `tunnel`", VETH_TIP],
    },
    Guess {
        commands: TOP_LEVEL_OR_IP,
        words: "link,del link,delete",
        placeholders: &[],
        tips: &["for a bridge: `netpipe bridge del BRIDGE`; likewise `tunnel`", DETACH_TIP],
    },
    Guess {
        commands: TOP_LEVEL_OR_IP,
        words: "link,set",
        placeholders: &[],
        tips: &[
            MTU_TIP,
            "for other settings, which are not recorded: \
             `netpipe exec CONTAINER -- ip link set IFNAME SETTING`",
        ],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "mtu",
        placeholders: &["CONTAINER", "N"],
        tips: &[MTU_TIP],
    },
    Guess {
        commands: TOP_LEVEL_OR_IP,
        words: "addr,add address,add a,add",
        placeholders: &["CONTAINER", "LINK", "ADDRESS"],
        tips: ADD_ADDRESS_TIPS,
    },
    Guess {
        commands: TOP_LEVEL_OR_IP,
        words: "addr,del address,del a,del",
        placeholders: &["CONTAINER"],
        tips: DEL_ADDRESS_TIPS,
    },
    Guess {
        commands: TOP_LEVEL_OR_IP,
        words: "neigh neighbour neighbor arp",
        placeholders: &["CONTAINER"],
        tips: &["write `netpipe exec {CONTAINER} -- ip neigh`"],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "netstat ss",
        placeholders: &["CONTAINER"],
        tips: &["write `netpipe exec {CONTAINER} -- ss -tuna`"],
    },
    Guess {
        commands: &["ip"],
        words: "route r",
        placeholders: &["CONTAINER"],
        tips: &[
            "to see a container's routes: `netpipe route {CONTAINER} show`",
            "for a route that lasts, pass --route SUBNET,via=GATEWAY to `attach`",
        ],
    },
    Guess {
        commands: &["ip"],
        words: "netns",
        placeholders: &[],
        tips: &["omit `ip`, as in `netpipe netns list`"],
    },
    Guess {
        commands: &["netns"],
        words: "exec",
        placeholders: &[],
        tips: &["write `netpipe exec netns:NAME -- COMMAND`"],
    },
    Guess {
        commands: &["exec"],
        words: "-i -t --interactive --tty",
        placeholders: &[],
        tips: &["omit it: the program always gets this terminal"],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "qdisc",
        placeholders: &["CONTAINER"],
        tips: &["to see a container's queues: `netpipe tc {CONTAINER} qdisc show`", RATE_TIP],
    },
    Guess {
        commands: &["shape"],
        words: "--download --down --ingress --in --incoming --rx",
        placeholders: &[],
        tips: &[
            "shaping affects only what a container sends, so shape the sender",
            "for a tenant's external traffic in both directions: \
             `netpipe tenant set TENANT --rate RATE`",
        ],
    },
    Guess {
        commands: TOP_LEVEL_OR_BRIDGE,
        words: "addbr add-br",
        placeholders: &["BRIDGE"],
        tips: &["write `netpipe bridge add {BRIDGE}`"],
    },
    Guess {
        commands: TOP_LEVEL_OR_BRIDGE,
        words: "delbr del-br",
        placeholders: &["BRIDGE"],
        tips: &["write `netpipe bridge del {BRIDGE}`"],
    },
    Guess {
        commands: TOP_LEVEL_OR_BRIDGE,
        words: "list-br",
        placeholders: &[],
        tips: &["write `netpipe bridge list`"],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "addif add-port",
        placeholders: &["BRIDGE", "NIC"],
        tips: &[ADD_PORT_TIP],
    },
    Guess {
        commands: &["bridge"],
        words: "add-port",
        placeholders: &["BRIDGE", "NIC"],
        tips: &[ADD_PORT_TIP],
    },
    Guess {
        commands: TOP_LEVEL_OR_BRIDGE,
        words: "delif del-port",
        placeholders: &["BRIDGE", "NIC"],
        tips: &["write `netpipe bridge port del {BRIDGE} {NIC}`"],
    },
    Guess {
        commands: TOP_LEVEL,
        words: "list-ports",
        placeholders: &["BRIDGE"],
        tips: &[LIST_PORTS_TIP],
    },
    Guess {
        commands: &["bridge"],
        words: "link ports list-ports",
        placeholders: &["BRIDGE"],
        tips: &[LIST_PORTS_TIP],
    },
    Guess {
        commands: TOP_LEVEL_OR_BRIDGE,
        words: "stp",
        placeholders: &[],
        tips: &["to enable it: `netpipe bridge add BRIDGE --stp`"],
    },
    Guess {
        commands: TOP_LEVEL_OR_BRIDGE,
        words: "fdb showmacs",
        placeholders: &["BRIDGE"],
        tips: &["iproute2 shows a bridge's MAC addresses: `bridge fdb show br {BRIDGE}`"],
    },
    Guess {
        commands: &["bridge"],
        words: "vlan",
        placeholders: &[],
        tips: &["omit `bridge`, as in `netpipe vlan list`; likewise `add` and `del`"],
    },
    Guess {
        commands: &["list"],
        words: "--filter -f",
        placeholders: &[],
        tips: &[
            "for one network, bridge or container: `netpipe show NAME`",
            "for one tenant, pass --tenant NAME; for other conditions, pass --json and use jq",
        ],
    },
    Guess {
        commands: &[
            "show",
            "bridge list",
            "bridge show",
            "network list",
            "network show",
            "tunnel list",
        ],
        words: "-q --quiet -f --format --filter",
        placeholders: &[],
        tips: &["pass --json, and select with jq"],
    },
];
