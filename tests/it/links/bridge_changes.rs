//! A bridge changes its options while containers use it.

use std::fs;

use crate::support::poll::until;
use crate::support::{Container, Host};

pub(super) fn attach_container(host: &Host, name: &str, options: &str) -> Container {
    let container = host.container(name);
    host.netpipe(format!(
        "attach netns:{name} {options} -i eth1 --host-ifname {name}0"
    ))
    .status(0);
    container
}

#[track_caller]
pub(super) fn assert_mtu(host: &Host, container: &str, mtu: u32) {
    let inner = host.known(container).sh("ip link show eth1");
    let outer = host.sh(&format!("ip link show {container}0"));
    for end in [inner, outer] {
        assert!(end.contains(&format!(" mtu {mtu} ")), "not {mtu}: {end}");
    }
}

#[test]
fn a_bridge_in_use_follows_its_topology_file() {
    let host = Host::new();
    let apply = |options: &str| {
        let path = host.directory().join("site.yaml");
        fs::write(
            &path,
            format!("{{version: 1, name: site, bridges: {{br0: {{{options}}}}}}}"),
        )
        .unwrap();
        host.netpipe(format!("apply --prune -f {}", path.display()))
            .status(0);
        host.netpipe("check").status(0);
        host.sh("ip -d link show br0")
    };
    apply("mtu: 1500");
    attach_container(&host, "web", "br0 10.0.0.5/24");
    attach_container(&host, "db", "br0 10.0.0.6/24 --mtu 1500");

    assert!(apply("stp: true").contains("stp_state 1"));
    assert!(apply("stp: false").contains("stp_state 0"));
    // A command leaves the bridge to its topology.
    host.netpipe("bridge add br0 --mtu 1300 --exact").status(0);
    for (options, mtu) in [("mtu: 1400", 1400), ("mtu: 9000", 9000), ("", 1500)] {
        assert!(apply(options).contains(&format!(" mtu {mtu} ")));
        assert_mtu(&host, "web", mtu);
        assert_mtu(&host, "db", 1500);
    }
}

#[test]
fn a_repeat_says_what_stays() {
    let host = Host::new();
    host.netpipe("bridge add br0 --address 10.0.0.1/24 --stp")
        .stderr("");

    host.netpipe("bridge add br0 --address 10.0.0.2/24")
        .status(0)
        .stderr_has("keeps the address 10.0.0.1/24, STP")
        .stderr_has("--exact");
    host.netpipe("bridge add br0 --address 10.0.0.2/24 --exact")
        .status(0)
        .stdout_has("it has the address 10.0.0.1/24");
    host.netpipe("bridge add br0 --address 10.0.0.2/24")
        .stderr("");
}

#[test]
fn exact_keeps_added_nics_and_gateways() {
    let host = Host::new();
    host.sh("ip link add nic0 up type veth peer name wire0 && ip link set wire0 up && ip address add 192.0.2.1/24 dev nic0");
    for line in [
        "bridge add lan0",
        "bridge port add lan0 nic0 --take-address",
        "bridge add br0",
        "network add lab --bridge br0 --subnet 10.9.0.0/24 --nat",
    ] {
        host.netpipe(line).status(0);
    }
    let before = host.snapshot();

    for bridge in ["lan0", "br0"] {
        host.netpipe(format!("bridge add {bridge} --address 10.0.0.1/24 --exact"))
            .status(0);
        host.netpipe(format!("bridge add {bridge} --exact"))
            .status(0);
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn a_refused_change_leaves_everything() {
    let host = Host::new();
    host.sh("ip link add lan0 type bridge stp_state 1 && ip address add 192.0.2.1/24 dev lan0");
    host.netpipe("bridge add br0 --address 10.0.0.1/24")
        .status(0);
    attach_container(&host, "web", "br0 fd00::5/64");
    let before = host.snapshot();

    for (options, why) in [
        ("lan0", "not netpipe's"),
        ("br0 --mtu 1200", "IPv6"),
        ("br0 --port nic9", "nic9"),
    ] {
        let run = host.netpipe(format!("bridge add {options} --exact"));
        assert!(run.stderr_has(why).succeeded().is_err());
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn exact_keeps_a_leased_address() {
    let host = Host::new();
    host.netpipe("bridge add br0").status(0);
    host.sh("ip address add 192.0.2.1/24 dev br0 valid_lft 600 preferred_lft 600");

    host.netpipe("bridge add br0 --stp --exact").status(0);
    assert!(host.sh("ip address show br0").contains("192.0.2.1/24"));
}

#[test]
fn stp_stays_on_while_it_blocks_a_port() {
    let host = Host::new();
    let bridge = "bridge add br0 --port nic0 --port nic1";
    host.sh("ip link add nic0 up type veth peer name nic1 && ip link set nic1 up");
    host.netpipe(format!("{bridge} --stp")).status(0);
    until("STP blocks no port", || {
        host.sh("bridge link").contains("blocking")
    });

    host.netpipe(format!("{bridge} --exact"))
        .status(3)
        .stderr_has("would close a loop");
}
