//! Faults in attaching and detaching further kinds of link.

use super::{Collected, Failed, Plan};
use crate::support::{Host, needs};

/// The host has an `eth1`, which is also the name of the container's interface.
fn container_and_nic(host: &Host) {
    host.add_container("blue");
    host.sh("ip link add nic0 type veth peer name eth1 && ip link set nic0 up");
}

fn detach(host: &Host) {
    host.netpipe("detach netns:blue --all").status(0);
}

#[test]
fn attach_to_a_nic_survives_faults() {
    if !needs("macvlan") {
        return;
    }
    Plan {
        setup: container_and_nic,
        command: "attach netns:blue nic0 10.0.0.5/24 fd00::5/64",
        reset: detach,
        // Steps: reservation, link, alias, sysctl, addresses 2, up, announce, commit.
        least: 8,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn detach_from_a_nic_survives_faults() {
    if !needs("macvlan") {
        return;
    }
    Plan {
        setup: |host| {
            container_and_nic(host);
            host.netpipe("attach netns:blue nic0 10.0.0.5/24").status(0);
        },
        command: "detach netns:blue",
        reset: |host| {
            host.netpipe("attach netns:blue nic0 10.0.0.5/24").status(0);
        },
        least: 1,
        failed: Failed::Completed,
        collected: Collected::Completed,
        stays: None,
    }
    .survives_every_fault();
}

fn container_and_switch(host: &Host) {
    host.add_container("blue");
    host.start_ovs();
}

#[test]
fn attach_to_a_missing_ovs_bridge_survives_faults() {
    Plan {
        setup: container_and_switch,
        command: "attach netns:blue ovs0 10.0.0.5/24 fd00::5/64 --vlan 10",
        reset: detach,
        // Steps: reservation, bridge, accept_ra, up, pair, alias, port, sysctl, addresses 2, up,
        // announce, commit.
        least: 11,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn detach_from_an_ovs_bridge_survives_faults() {
    Plan {
        setup: |host| {
            container_and_switch(host);
            host.netpipe("attach netns:blue ovs0 10.0.0.5/24").status(0);
        },
        command: "detach netns:blue",
        reset: |host| {
            host.netpipe("attach netns:blue ovs0 10.0.0.5/24").status(0);
        },
        least: 3,
        failed: Failed::Completed,
        collected: Collected::Completed,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn ovs_bridge_add_survives_faults() {
    Plan {
        setup: |host| {
            host.start_ovs();
            host.sh("ip link add port0 type veth peer name x");
        },
        command: "bridge add ovs0 --address 10.0.0.1/24 --port port0",
        reset: |host| {
            host.netpipe("bridge del ovs0").status(0);
        },
        least: 4,
        failed: Failed::Undone,
        collected: Collected::Repeatable,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn ovs_port_repair_survives_faults() {
    Plan {
        setup: |host| {
            container_and_switch(host);
            host.netpipe("bridge add ovs0").status(0);
            host.netpipe("attach netns:blue ovs0 10.0.0.5/24 --host-ifname wire0").status(0);
            host.vsctl("del-port wire0");
        },
        command: "check --repair",
        reset: |host| {
            host.vsctl("del-port wire0");
        },
        least: 1,
        failed: Failed::Undone,
        collected: Collected::Recorded,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn ovs_tunnel_add_survives_faults() {
    Plan {
        setup: |host| {
            host.start_ovs();
            host.sh("ip link add up0 type veth peer name up1 && ip link set up0 up && \
                 ip address add 192.0.2.1/24 dev up0");
        },
        command: "tunnel add gre gre1 --key 7 --remote 192.0.2.2 --bridge ovs0",
        reset: |host| {
            host.netpipe("tunnel del gre1").status(0);
        },
        least: 3,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

fn two_containers(host: &Host) {
    host.add_container("blue");
    let red = host.add_container("red");
    // The sysctls that the peer end changes in its namespace are restored too.
    red.sh("for each in all default lo; do \
            echo 1 > /proc/sys/net/ipv6/conf/$each/disable_ipv6; done");
}

const WIRE: &str = "attach netns:blue veth:netns:red 10.0.0.1/30 fd00::1/64 \
    --peer-address 10.0.0.2/30 --peer-address fd00::2/64";

fn wire(host: &Host) {
    host.netpipe(WIRE).status(0);
}

#[test]
fn veth_pair_attach_survives_faults() {
    Plan {
        setup: two_containers,
        command: WIRE,
        reset: detach,
        // Steps: reservation, pair, aliases 2, sysctls 4, addresses 4, up 2, carrier, announce 2,
        // commit.
        least: 17,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn veth_pair_detach_survives_faults() {
    for command in ["detach netns:blue", "detach netns:red --all"] {
        Plan {
            setup: |host| {
                two_containers(host);
                wire(host);
            },
            command,
            reset: wire,
            // Steps: link, sysctl of the far end.
            least: 2,
            failed: Failed::Completed,
            collected: Collected::Completed,
            stays: None,
        }
        .survives_every_fault();
    }
}

fn cut(host: &Host) {
    host.sh("nsenter --net=/run/netns/red ip link del eth1");
}

#[test]
fn veth_pair_repair_survives_faults() {
    Plan {
        setup: |host| {
            two_containers(host);
            wire(host);
            cut(host);
        },
        command: "check --repair",
        reset: cut,
        least: 12,
        failed: Failed::Undone,
        collected: Collected::Repeatable,
        stays: None,
    }
    .survives_every_fault();
}

fn container_and_furnished_nic(host: &Host) {
    host.add_container("blue");
    host.sh("ip link add nic0 type veth peer name nic1 && ip link set nic1 up && \
         ip link set nic0 up alias mine && ip address add 192.168.1.5/24 dev nic0 && \
         ip address add fd07::5/64 dev nic0 nodad && \
         ip route add 10.1.0.0/16 via 192.168.1.1 && \
         echo 2 > /proc/sys/net/ipv4/conf/nic0/rp_filter");
}

const MOVE: &str = "attach netns:blue phys:nic0 10.0.0.5/24 fd00::5/64 --mtu 1400 \
    --mac 02:00:00:00:00:71";

#[test]
fn moving_a_nic_into_a_container_survives_faults() {
    Plan {
        setup: container_and_furnished_nic,
        command: MOVE,
        reset: detach,
        // Steps: reservation, alias, move, MAC, MTU, sysctl, addresses 2, up, announce, commit.
        least: 11,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn moving_a_nic_back_to_the_host_survives_faults() {
    Plan {
        setup: |host| {
            container_and_furnished_nic(host);
            host.netpipe(MOVE).status(0);
        },
        command: "detach netns:blue",
        reset: |host| {
            host.netpipe(MOVE).status(0);
        },
        // Steps: the move back to the host, and the alias.
        least: 2,
        failed: Failed::Completed,
        collected: Collected::Completed,
        stays: None,
    }
    .survives_every_fault();
}
