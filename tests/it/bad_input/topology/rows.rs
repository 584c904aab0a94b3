//! The invalid topology files, each with its expected error.

/// A file, a piece of its message, and a piece of a hint.
pub type BadTopologyCase = (&'static str, &'static str, &'static str);

pub const ATTACHMENT_YAML_PREFIX: &str = "version: 1\nattachments:\n  netns:blue:\n    - ";

pub const CASES: &[BadTopologyCase] = &[
    ("", ":1:1: the file is empty", "version: 1"),
    ("# only a comment\n", "the file is empty", "version: 1"),
    ("---\n~\n", ":2:1: the file is empty", "version: 1"),
    ("- a\n- b\n", ":1:1: expected a mapping, found a list", "version: …"),
    ("just words\n", "expected a mapping, found a text", ""),
    ("name: shop\n", "`version` is missing", "version: 1"),
    ("version: 2\n", ":1:10: version: unknown version `2`", "version 1"),
    ("version: [1]\n", "version: expected a single value, found a list", "quote"),
    ("version: 1\nname: a b\n", ":2:7: name: `a b` is not the name of a topology", "63"),
    ("version: 1\nbridgse: {}\n", ":2:1: unknown key `bridgse`", "did you mean `bridges`?"),
    ("version: 1\nxyzzy: {}\n", "unknown key `xyzzy`", "the keys are: version, name"),
    ("version: 1\nversion: 1\n", ":2:1: `version` is given twice", "use only one"),
    ("version: 1\n---\nversion: 1\n", "a second document begins here", "a file of its own"),
    ("version: !!binary 1\n", "the tag", "omit it"),
    ("version: !mine 1\n", ":1:10: the tag `!mine` is not supported", "starts with `!`"),
    ("version: 1\nbridges: {br0: [}\n", "invalid YAML", "examples/topology.yaml"),
    ("version: 1\n\tbridges: {}\n", "invalid YAML", ""),
    ("version: *one\n", "invalid YAML", ""),
    ("version: \"1\x7f\"\n", "invalid YAML: found unprintable", ""),
    (
        "version: 1\nbridges: &b {br0: *b}\n",
        "this alias is inside its own anchor",
        "write the value",
    ),
    ("version: 1\nbridges: {[a]: {}}\n", "a list or mapping cannot be a key", "quote"),
    (
        "version: 1\nbridges:\n  br0: {<<: 1}\n",
        "`<<` merges a mapping, and this is a text",
        "<<: *NAME",
    ),
    (
        "version: 1\nbridges: [br0]\n",
        "bridges: expected a mapping, found a list",
        "each name as a key",
    ),
    (
        "version: 1\nbridges: {a/b: {}}\n",
        ":2:11: bridges.a/b: `a/b` is not an interface name",
        "1 to 15",
    ),
    (
        "version: 1\nbridges: {br0: {address: 10.0.0.1}}\n",
        ":2:26: bridges.br0.address: `10.0.0.1` has no prefix length",
        "10.0.0.1/24",
    ),
    (
        "version: 1\nbridges: {br0: {address: 10.0.0.1/24@10.0.0.2}}\n",
        "names a gateway",
        "has no gateway",
    ),
    (
        "version: 1\nbridges: {br0: {mtu: 12}}\n",
        "bridges.br0.mtu: `12` is not an MTU",
        "68 to 65535",
    ),
    (
        "version: 1\nbridges: {br0: {stp: yes}}\n",
        "bridges.br0.stp: `yes` is neither true nor false",
        "write true",
    ),
    (
        "version: 1\nbridges: {br0: {vlan_filtering: true}}\n",
        "unknown key `vlan_filtering`",
        "did you mean `vlan-filtering`?",
    ),
    (
        "version: 1\nbridges: {br0: {vlan-protocol: 802.1ad}}\n",
        "applies only to a bridge with VLAN filtering",
        "vlan-filtering: true",
    ),
    (
        "version: 1\nbridges: {br0: {datapath: netdev}}\n",
        "`datapath` applies only to an Open vSwitch bridge",
        "ovs:NAME",
    ),
    ("version: 1\nbridges: {macvlan:br0: {}}\n", "`macvlan` is not a kind of bridge", "ovs:NAME"),
    (
        "version: 1\nbridges: {br0: {port: br1}, br1: {port: br0}}\n",
        "bridges.br0: `br0` would be on top of itself, by way of br1",
        "change the parent",
    ),
    (
        "version: 1\nbridges: {br0: {port: nic0}, br1: {port: [nic0]}}\n",
        "`nic0` is already a port of `br0`",
        "one bridge",
    ),
    (
        "version: 1\nbridges: {br0: {port: [{take-address: true}]}}\n",
        "bridges.br0.port[0]: `name` is missing",
        "name: eth0",
    ),
    (
        "version: 1\nbridges: {br0: {port: [{name: nic0, confirm: 5}]}}\n",
        "`confirm` needs `take-address`",
        "take-address: true",
    ),
    ("version: 1\nnetworks: {lab: {}}\n", "networks.lab: `subnet` is missing", "10.1.0.0/24"),
    (
        "version: 1\nnetworks: {lab: {subnet: 10.0.0.1/24}}\n",
        "networks.lab: subnet `10.0.0.1/24` has host bits set",
        "10.0.0.0/24",
    ),
    (
        "version: 1\nnetworks: {lab: {subnet: x}}\n",
        "networks.lab.subnet: `x` is not a subnet",
        "fd00::/64",
    ),
    (
        "version: 1\nnetworks: {lab: {subnet: 10.0.0.0/24, subnets: [10.1.0.0/24]}}\n",
        "both `subnet` and `subnets` are given",
        "specify one",
    ),
    (
        "version: 1\nnetworks: {lab: {subnet: 10.0.0.0/24, carried-by: trunk}}\n",
        "applies only to a VLAN",
        "`vlan: ",
    ),
    (
        "version: 1\nnetworks: {lab: {subnet: 10.0.0.0/24, gateway: 10.0.0.0/24}}\n",
        "networks.lab.gateway: `10.0.0.0/24` is not an IP address",
        "10.0.0.1",
    ),
    (
        "version: 1\nnetworks: {a: {bridge: br0, subnet: 10.0.0.0/24}, b: {bridge: br0, subnet: 10.0.0.0/24}}\n",
        "network `a` has the same subnet on the same bridge",
        "VLANs",
    ),
    (
        "version: 1\nnetworks: {lab: {tenant: a/b}}\n",
        ":2:26: networks.lab.tenant: `a/b` is not a tenant's name",
        "letters",
    ),
    ("version: 1\nnetworks: {lab: {tenant: a, bridge: br0}}\n", "requires a VLAN", "auto"),
    (
        "version: 1\nattachments: {netns:blue: {link: 'net:a', publish: 80}}\n",
        "attachments.netns:blue.publish: `80` is not a published port",
        "8080:80",
    ),
    ("version: 1\ntunnels: {t1: {remote: 192.0.2.2}}\n", "tunnels.t1: `kind` is missing", "vxlan"),
    (
        "version: 1\ntunnels: {t1: {kind: gretap, remote: 192.0.2.2, vni: 7}}\n",
        "tunnels.t1: a gretap tunnel has no VNI",
        "`key:`",
    ),
    (
        "version: 1\ntunnels: {t1: {kind: gre, remote: 192.0.2.2, key: -1}}\n",
        "tunnels.t1.key: `-1` is not a key",
        "",
    ),
    (
        "version: 1\ntunnels: {t1: {kind: vxlan, vni: 1, group: 239.1.1.1, dev: t1}}\n",
        "`t1` would be on top of itself",
        "change the parent",
    ),
    (
        "version: 1\ntunnels: {t1: {kind: gretap, remote: 192.0.2.2, dev: t2}, t2: {kind: gretap, remote: 192.0.2.3, dev: t1}}\n",
        "by way of t2",
        "change the parent",
    ),
    (
        "version: 1\ntunnels: {t1: {kind: gretap, remote: 192.0.2.2, peer: 192.0.2.3}}\n",
        "a gretap tunnel without a bridge has no peers",
        "vxlan",
    ),
    (
        "version: 1\nbridges: {t1: {}}\ntunnels: {t1: {kind: gretap, remote: 192.0.2.2}}\n",
        "`t1` is already the name of bridges.t1",
        "its own name",
    ),
    (
        "version: 1\nattachments: web\n",
        "attachments: expected attachments, found a string",
        "- link",
    ),
    (
        "version: 1\nattachments: {web: br0}\n",
        "attachments.web: expected a list, found a text",
        "- link",
    ),
    ("version: 1\nattachments: {-web: []}\n", "`-web` is not a container name", "TARGET"),
    (
        "version: 1\nattachments:\n  - {link: br0, address: none}\n",
        "attachments[0]: `target` is missing",
        "target: web",
    ),
    (
        "version: 1\nattachments: {netns:blue: {target: web, link: br0, address: none}}\n",
        "the target is named twice",
        "omit `target`",
    ),
    (
        "version: 1\nattachments: {netns:blue: {address: none}}\n",
        "attachments.netns:blue: `link` is missing",
        "link: br0",
    ),
    ("version: 1\nattachments: {netns:blue: {link: br0}}\n", "`address` is missing", "`none`"),
    (
        "version: 1\nattachments: {netns:blue: {link: br0, address: }}\n",
        "the value is missing",
        "omit the key",
    ),
    (
        "version: 1\nattachments: {netns:blue: {link: br0, address: []}}\n",
        "no ADDRESS was given",
        "10.0.0.5/24",
    ),
];

/// The cases for a single attachment, which follow [`ATTACHMENT_YAML_PREFIX`].
pub const ATTACHMENT_CASES: &[BadTopologyCase] = &[
    (
        "{link: br0, address: [10.0.0.5/24, 10.0.0.6/33]}",
        ":4:42: attachments.netns:blue[0].address[1]: `/33` is not a prefix length",
        "1 to 32",
    ),
    (
        "{link: br0, addresses: [10.0.0.5/24, 10.0.0.5/24]}",
        "attachments.netns:blue[0]: address `10.0.0.5` is given twice",
        "",
    ),
    ("{link: br0, adress: none, address: none}", "unknown key `adress`", "did you mean `address`?"),
    ("{link: br0, address: none, metric: many}", "`many` is not a number", "digits"),
    (
        "{link: br0, address: none, ifname: [a, b]}",
        "ifname: expected a single value, found a list",
        "",
    ),
    ("{link: br0, address: {a: b}}", "address: expected a single value, found a mapping", ""),
    (
        "{link: br0, address: none, vlan: 10, trunk: 20}",
        "`vlan` and `trunk` cannot be used together",
        "native",
    ),
    ("{link: br0, address: none, vlan: 4095}", "vlan: `4095` is not a VLAN", ""),
    ("{link: br0, address: none, wait: soon}", "wait: `soon` is not a time to wait", "86400"),
    (
        "{link: br0, address: none, peer-address: 10.0.0.1/24}",
        "`peer-address` needs the link",
        "veth:TARGET",
    ),
    (
        "{link: veth:netns:blue, address: none}",
        "both ends of the veth pair would be in `netns:blue`",
        "another target",
    ),
    (
        "{link: br0, address: none, sysctl: {net.ipv4.ip_forward: [1]}}",
        "expected a single value, found a list",
        "",
    ),
    ("{link: br0, address: none, sysctl: kernel.panic=1}", "sysctl", "net"),
    (
        "{link: br0, address: none, shape: {}}",
        "shape: traffic shaping requires at least one option",
        "rate",
    ),
    ("{link: br0, address: none, shape: {rate: fast}}", "shape.rate: ", ""),
    (
        "{link: br0, address: none, shape: {jiter: 1ms, delay: 2ms}}",
        "unknown key `jiter`",
        "did you mean `jitter`?",
    ),
    (
        "{link: br0, address: none, shape: {burst: 1mb}}",
        "shape: `burst:` needs `rate:`",
        "pass `rate:` as well",
    ),
    ("{link: br0, address: none, replace: 1}", "`1` is neither true nor false", ""),
    (
        "{link: br0, address: none, ifname: eth1}\n    - {link: br1, address: none, ifname: eth1}",
        ":5:7: attachments.netns:blue[1]: `eth1` of `netns:blue` is already the interface of attachments.netns:blue[0]",
        "its own ifname",
    ),
    (
        "{link: br0, address: 10.0.0.5/24}\n  netns:red:\n    - {link: br0, address: 10.0.0.5/16}",
        "10.0.0.5 of network `br0` is already the address of attachments.netns:blue[0]",
        "auto",
    ),
    (
        "{link: veth:netns:red, address: none}\n  netns:red:\n    - {link: veth:netns:blue, address: none}",
        "this is the veth pair of attachments.netns:blue[0] again",
        "one of its ends",
    ),
    (
        "{link: veth:netns:red, address: none, peer-ifname: w0}\n  netns:red:\n    - {link: br0, address: none, ifname: w0}",
        "`w0` of `netns:red` is already the interface of",
        "its own ifname",
    ),
    (
        "{link: br0, address: none, host-ifname: h0}\n    - {link: br0, address: none, host-ifname: h0}",
        "`h0` is already the host's end of",
        "or none",
    ),
    ("{link: br0, address: none}\n  netns:blue: []", ":5:3: `netns:blue` is given twice", ""),
];
