//! Refusals of `bridge port` commands, and of deleting a bridge that holds its port's addresses.

use super::port::setup_lan_host_with_bridge;
use crate::support::{Host, fixtures};

#[test]
fn del_refuses_a_bridge_that_has_its_ports_addresses() {
    let (host, _blue) = setup_lan_host_with_bridge();
    host.netpipe("detach netns:blue").status(0);
    let before = host.snapshot();
    host.netpipe("bridge port add br0 eth0 --take-address").status(0);
    let joined = host.snapshot();
    host.netpipe("bridge del br0")
        .status(3)
        .stderr_has("cannot remove bridge `br0`: it has the addresses of `eth0`")
        .stderr_has("hint: return them first: netpipe bridge port del br0 eth0");
    joined.assert_same(&host.snapshot());
    host.netpipe("bridge port del br0 eth0").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn bridge_del_releases_a_port_without_addresses() {
    let host = Host::new();
    host.sh("ip link add nic0 type veth peer name nic1 && ip link set nic0 up");
    let before = host.snapshot();
    host.netpipe("bridge add br0").status(0);
    host.netpipe("bridge port add br0 nic0").status(0);
    host.netpipe("bridge del br0").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn a_nic_used_by_a_macvlan_is_refused_with_a_hint() {
    let host = Host::new();
    host.sh("ip link add nic0 type veth peer name nic1 && ip link set nic0 up && \
         ip link add mv0 link nic0 type macvlan mode bridge");
    host.netpipe("bridge add br0").status(0);
    let before = host.snapshot();
    host.netpipe("bridge port add br0 nic0")
        .status(1)
        .stderr_has("cannot add `nic0` to `br0`")
        .stderr_has("hint: it is in use by a macvlan");
    before.assert_same(&host.snapshot());
}

#[test]
fn a_non_ethernet_interface_is_refused_with_a_hint() {
    let host = Host::new();
    host.sh("ip tuntap add tun0 mode tun");
    host.netpipe("bridge add br0").status(0);
    let before = host.snapshot();
    host.netpipe("bridge port add br0 tun0")
        .status(1)
        .stderr_has("hint: only an Ethernet interface can be a port");
    before.assert_same(&host.snapshot());
}

#[test]
fn take_address_is_refused_for_a_second_interface() {
    let host = Host::new();
    fixtures::create_lan(&host);
    host.sh("ip link add nic0 type veth peer name nic1 && ip link set nic0 up && \
         ip address add 172.16.0.2/24 dev nic0");
    host.netpipe("bridge add br0").status(0);
    host.netpipe("bridge port add br0 eth0 --take-address").status(0);
    let before = host.snapshot();
    host.netpipe("bridge port add br0 nic0 --take-address")
        .status(3)
        .stderr_has("bridge `br0` already has the addresses of `eth0`");
    host.netpipe("bridge port add br0 eth0").status(0).stdout_has("there already");
    before.assert_same(&host.snapshot());
}

#[test]
fn take_address_refuses_routes_with_several_next_hops() {
    let host = Host::new();
    fixtures::create_lan(&host);
    host.sh("ip link add nic0 type veth peer name nic1 && ip link set nic0 up");
    host.sh("ip address add 172.16.0.2/24 dev nic0 && ip route add 10.70.0.0/16 \
         nexthop via 192.168.7.1 dev eth0 nexthop via 172.16.0.1 dev nic0");
    host.netpipe("bridge add br0").status(0);
    let before = host.snapshot();
    host.netpipe("bridge port add br0 eth0 --take-address")
        .status(3)
        .stderr_has("the route `10.70.0.0/16")
        .stderr_has("has several next hops or a next-hop object");
    before.assert_same(&host.snapshot());
    host.sh("ip route del 10.70.0.0/16 && ip nexthop add id 7 via 192.168.7.1 dev eth0 && \
         ip route add 10.70.0.0/16 nhid 7");
    host.netpipe("bridge port add br0 eth0 --take-address")
        .status(3)
        .stderr_has("has several next hops or a next-hop object");
}

#[test]
fn a_direct_route_bound_to_an_interface_blocks_the_move() {
    let host = Host::new();
    fixtures::create_lan(&host);
    let (add, del) = ("bridge port add br0 eth0 --take-address", "bridge port del br0 eth0");
    let refused = |command: &str, dev: &str| {
        let before = host.snapshot();
        for dry in ["", " --dry-run"] {
            host.netpipe(format!("{command}{dry}"))
                .status(3)
                .stderr_has(&format!("the direct route to 10.9.0.0/24 must use `{dev}`"))
                .stderr_has("hint: remove it first, and add it again afterwards");
        }
        before.assert_same(&host.snapshot());
    };
    let route = |dev: &str| {
        host.netpipe(format!("direct-route add 10.9.0.0/24 via 192.168.7.1 --dev {dev}")).status(0);
    };
    host.netpipe("bridge add br0").status(0);
    route("eth0");
    refused(add, "eth0");
    host.netpipe("direct-route del 10.9.0.0/24").status(0);
    host.netpipe(add).status(0);
    route("br0");
    refused(del, "br0");
    host.netpipe("check").status(0);
}

#[test]
fn dry_run_refuses_the_same_as_the_real_command() {
    let host = Host::new();
    fixtures::create_lan(&host);
    for command in [
        "bridge add br0",
        "bridge add br1",
        "bridge port add br0 eth0 --take-address",
        "direct-route add 10.9.0.0/24 via 192.168.7.1",
    ] {
        host.netpipe(command).status(0);
    }
    for (command, says) in [
        ("bridge port add br1 eth0", "already a port"),
        (
            "direct-route add 10.9.0.0/24 via 192.168.7.3",
            "a direct route to it already exists, via `192.168.7.1`",
        ),
    ] {
        for dry in ["", " --dry-run"] {
            host.netpipe(format!("{command}{dry}")).status(3).stderr_has(says);
        }
    }
    host.sh("ip link set eth0 nomaster");
    host.netpipe("bridge port add br0 eth0 --take-address --dry-run")
        .status(3)
        .stderr_has("differs from the record");
}

/// Names are hashed to 256 lock files, and these two collide.
#[test]
fn a_bridge_and_a_nic_that_share_a_lock_file_do_not_deadlock() {
    let host = Host::new();
    fixtures::create_lan(&host);
    host.netpipe("bridge add br218").status(0);
    let before = host.snapshot();
    host.netpipe("bridge port add br218 eth0 --take-address").status(0);
    host.netpipe("bridge port del br218 eth0").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn refusals_for_a_nic_in_a_bridge_suggest_bridge_port_del() {
    let host = Host::new();
    fixtures::create_lan(&host);
    host.add_container("blue");
    for line in ["bridge add lan0", "bridge add lan1", "bridge port add lan0 eth0 --take-address"] {
        host.netpipe(line).status(0);
    }
    let before = host.snapshot();
    for line in [
        "attach netns:blue eth0 10.0.0.5/24",
        "attach netns:blue phys:eth0 10.0.0.5/24",
        "bridge port add lan1 eth0",
        "bridge add lan2 --port eth0",
    ] {
        host.netpipe(line).status(3).stderr_has("netpipe bridge port del lan0 eth0");
    }
    before.assert_same(&host.snapshot());
}
