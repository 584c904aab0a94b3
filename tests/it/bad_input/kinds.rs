//! Invalid requests for veth pairs, moved NICs and InfiniBand.

use super::{BadInputCase, assert_all_rejected, assert_each_rejected, bad, new_test_host};
use crate::support::Host;

const PKEY: &str = "it is a number from 1 to 0x7fff, with or without the bit 0x8000";

macro_rules! attach {
    ($link:expr, [$($word:expr),*], $status:expr, $says:expr, $hint:expr) => {
        bad(&["attach", "netns:blue", $link, $($word),*], $status, $says, $hint)
    };
}

pub const CASES: &[BadInputCase<'_>] = &[
    attach!(
        "phys:lo",
        ["none"],
        2,
        "`lo` is the loopback interface",
        "specify a network interface"
    ),
    attach!(
        "phys:lan9",
        ["none"],
        2,
        "`lan9` is a bridge, not a network interface",
        "attach the target to the bridge: `bridge:lan9`"
    ),
    attach!("phys:nic7", ["none"], 4, "no such link on this host: nic7", "see `ip link`"),
    attach!(
        "phys:port0",
        ["none"],
        3,
        "`port0` is a port of `lan9`",
        "release it from its master first: ip link set port0 nomaster"
    ),
    attach!(
        "phys:card0",
        ["none"],
        3,
        "`card0` carries `card0mac`, which would be cut off",
        "delete the links on top of it first"
    ),
    attach!(
        "phys:up0",
        ["10.0.0.5/24"],
        3,
        "the host's default route uses `up0`: default via 192.168.3.1",
        "pass --take-default-route"
    ),
    attach!(
        "phys:nic0",
        ["none", "--vlan", "10"],
        2,
        "--vlan cannot be used with a network interface that moves",
        "phys:eth1.10"
    ),
    attach!("phys:nic0", ["none", "--host-ifname", "x"], 2, "--host-ifname requires a bridge", ""),
    attach!(
        "phys:nic0",
        ["none", "-i", "lo"],
        3,
        "the target already has an interface `lo`",
        "--ifname"
    ),
    attach!("phys:", ["none"], 2, "is not an interface name", "use 1 to 15"),
    attach!("phys:a/b", ["none"], 2, "is not an interface name", "use 1 to 15"),
    attach!(
        "nic0",
        ["none", "--take-default-route"],
        2,
        "--take-default-route applies only to a network interface that moves, and `nic0` is a macvlan",
        ""
    ),
    attach!(
        "br0",
        ["none", "--take-default-route"],
        2,
        "--take-default-route applies only to a network interface that moves, and `br0` is a bridge",
        ""
    ),
    attach!(
        "veth:netns:blue",
        ["none"],
        2,
        "both ends of the veth pair would be in `netns:blue`",
        "specify another target"
    ),
    attach!(
        "veth:netns:twin",
        ["none"],
        2,
        "are the same network namespace",
        "specify another target"
    ),
    attach!(
        "veth:netns:nobody",
        ["none"],
        4,
        "the other end: no such namespace: /run/netns/nobody",
        "netpipe netns list"
    ),
    attach!(
        "veth:/proc/self/ns/net",
        ["none"],
        2,
        "is in the host's own network namespace",
        "specify the namespace of a container"
    ),
    attach!("veth:", ["none"], 2, "`` is not a container name", "TARGET"),
    attach!("veth:netns:a/b", ["none"], 2, "is not the name of a network namespace", ""),
    attach!(
        "veth:netns:red",
        ["10.0.0.1/30", "--peer-address", "10.0.0.1/30"],
        2,
        "both ends have the address `10.0.0.1`",
        "give each end an address of its own"
    ),
    attach!(
        "veth:netns:red",
        ["10.0.0.1/30", "--peer-address", "10.0.0.2/30", "--peer-address", "10.0.0.2/24"],
        2,
        "address `10.0.0.2` is given twice",
        ""
    ),
    attach!(
        "veth:netns:red",
        ["10.0.0.1/30", "--peer-address", "10.0.0.2/30@10.0.0.1"],
        2,
        "gateway `10.0.0.1` is on an address of the other end",
        "on an ADDRESS of TARGET"
    ),
    attach!(
        "veth:netns:red",
        ["10.0.0.1/30", "--peer-address", "10.0.0.0/30"],
        2,
        "it is the subnet's own address",
        "choose a host address"
    ),
    attach!("veth:netns:red", ["10.0.0.1/30", "--peer-address", "auto"], 2, "`auto`", ""),
    attach!(
        "veth:netns:red",
        ["none", "--peer-mac", "01:00:5e:00:00:01"],
        2,
        "the group bit is set",
        ""
    ),
    attach!(
        "veth:netns:red",
        ["none", "--mac", "02:00:00:00:00:01", "--peer-mac", "02:00:00:00:00:01"],
        2,
        "both ends have the MAC 02:00:00:00:00:01",
        ""
    ),
    attach!(
        "veth:netns:red",
        ["none", "--peer-ifname", "a234567890123456"],
        2,
        "16 bytes, at most 15",
        "use 1 to 15"
    ),
    attach!(
        "veth:netns:red",
        ["none", "--peer-ifname", "lo"],
        3,
        "`lo` already exists in `netns:red`",
        "--peer-ifname"
    ),
    // Of a usage error and a conflict, the usage error is reported.
    attach!(
        "veth:netns:red",
        ["none", "--peer-ifname", "lo", "--pkey", "0x8001"],
        2,
        "--pkey applies only to a child of an InfiniBand interface",
        ""
    ),
    attach!(
        "veth:netns:red",
        ["none", "--vlan", "10"],
        2,
        "a veth pair between two targets has no VLANs",
        "plug both targets into a bridge"
    ),
    attach!(
        "veth:netns:red",
        ["none", "--host-ifname", "x"],
        2,
        "--host-ifname requires a bridge",
        ""
    ),
    attach!(
        "veth:netns:red",
        ["none", "--peer-address", "fd00::2/64", "--mtu", "1000"],
        2,
        "IPv6 needs an MTU of at least 1280",
        ""
    ),
    attach!(
        "br0",
        ["none", "--peer-address", "10.0.0.2/30"],
        2,
        "--peer-address needs the link `veth:TARGET`, not `br0`",
        "`veth:TARGET`"
    ),
    attach!(
        "phys:nic0",
        ["none", "--peer-ifname", "eth1"],
        2,
        "--peer-ifname needs the link",
        "`veth:TARGET`"
    ),
    attach!(
        "br0",
        ["none", "--peer-mac", "02:00:00:00:00:01"],
        2,
        "--peer-mac needs the link",
        "`veth:TARGET`"
    ),
    attach!("ipoib:nic0", ["none", "--pkey", "0"], 2, "`0` is not a partition key", PKEY),
    attach!("ipoib:nic0", ["none", "--pkey", "0x8000"], 2, "`0x8000` is not a partition key", PKEY),
    attach!(
        "ipoib:nic0",
        ["none", "--pkey", "0x10000"],
        2,
        "`0x10000` is not a partition key",
        PKEY
    ),
    attach!("ipoib:nic0", ["none", "--pkey", "x"], 2, "`x` is not a partition key", PKEY),
    attach!("ipoib:nic0", ["none", "--pkey", ""], 2, "`` is not a partition key", PKEY),
    attach!("ipoib:nic0", ["none", "--mode", "nonsense"], 2, "nonsense", ""),
    attach!(
        "ipoib:nic0",
        ["none", "--pkey", "0x8001"],
        3,
        "`nic0` is not an InfiniBand interface",
        "link/infiniband"
    ),
    attach!(
        "br0",
        ["none", "--pkey", "0x8001"],
        2,
        "--pkey applies only to a child of an InfiniBand interface, and `br0` is a bridge",
        ""
    ),
    attach!(
        "br0",
        ["none", "--mode", "datagram"],
        2,
        "--mode applies only to a child of an InfiniBand interface",
        ""
    ),
];

fn nics() -> Host {
    let host = new_test_host();
    host.add_container("red");
    host.sh("cp -P /run/netns/blue /run/netns/twin");
    host.sh("ip link add port0 type veth peer name port1 && ip link set port0 master lan9 && \
         ip link add card0 type veth peer name card1 && \
         ip link add link card0 name card0mac type macvlan && \
         ip link add up0 type veth peer name up1 && ip link set up1 up && ip link set up0 up && \
         ip address add 192.168.3.2/24 dev up0 && ip route add default via 192.168.3.1");
    host
}

#[test]
fn bad_veth_phys_and_ipoib_links_are_refused() {
    assert_all_rejected(nics, CASES);
}

#[test]
fn moving_a_nic_that_other_attachments_use_is_refused() {
    let host = new_test_host();
    host.add_container("red");
    for shim in ["", " --host-shim"] {
        host.netpipe(format!("attach netns:red nic0 10.0.0.6/24{shim}")).status(0);
        let rows = [attach!(
            "phys:nic0",
            ["10.0.0.5/24"],
            3,
            "`nic0` is used by `eth1` of `netns:red`",
            "detach it first: netpipe detach netns:red eth1"
        )];
        assert_each_rejected(&host, &rows);
        host.netpipe("detach netns:red").status(0);
    }
}
