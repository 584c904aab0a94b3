//! Faults in the basic operations on bridges and their attachments.

use super::{Collected, Failed, Plan};
use crate::support::{Host, fixtures};

const EVERYTHING: &str = "attach netns:blue br0 10.0.0.5/24@10.0.0.1 fd00::5/64@fd00::1 \
    --route 10.9.0.0/16,via=10.0.0.2 --route fd09::/48,via=fd00::2 \
    --sysctl net.ipv4.ip_forward=1 --sysctl net.ipv6.conf.eth1.forwarding=1 --mtu 1400";

fn container(host: &Host) {
    host.add_container("blue");
}

fn container_with_uplink(host: &Host) {
    fixtures::add_default_uplink(&host.add_container("blue"));
    fixtures::add_docker_firewall(host);
}

fn detach(host: &Host) {
    host.netpipe("detach netns:blue --all").status(0);
}

fn attach_everything(host: &Host) {
    host.netpipe(EVERYTHING).status(0);
}

#[test]
fn attach_with_all_options_to_a_missing_bridge_survives_faults() {
    Plan {
        setup: container_with_uplink,
        command: EVERYTHING,
        reset: detach,
        // Steps: bridge 3, rules, pair 2, sysctls, addresses 2, up, routes 2 + 2 + 2, announce,
        // reservation and commit.
        least: 18,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn attach_with_its_own_routing_table_survives_faults() {
    Plan {
        setup: container,
        command: "attach netns:blue br0 10.0.0.5/24 --route default,via=10.0.0.1,table=100",
        reset: |host| {
            detach(host);
            host.sh("nsenter --net=/run/netns/blue ip rule | (! grep 'lookup 100')");
        },
        // Steps: bridge 3, pair 2, sysctl, address, up, routes 2, rule, announce.
        least: 12,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn attach_to_an_existing_bridge_survives_faults() {
    Plan {
        setup: |host| {
            container(host);
            host.sh("ip link add br0 address 02:00:00:00:00:01 type bridge && ip link set br0 up");
        },
        command: "attach netns:blue br0 10.0.0.5/24 fd00::5/64",
        reset: detach,
        least: 7,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn adding_addresses_survives_faults() {
    Plan {
        setup: |host| {
            container(host);
            host.netpipe("attach netns:blue br0 10.0.0.5/24 -i eth1").status(0);
        },
        command: "attach netns:blue br0 10.0.0.6/24 fd00::5/64 -i eth1",
        reset: |host| {
            detach(host);
            host.netpipe("attach netns:blue br0 10.0.0.5/24 -i eth1").status(0);
        },
        least: 5,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        // The first IPv6 address turns router advertisements off on netpipe's own interface, and
        // that sysctl stays until the interface is deleted.
        stays: Some("/eth1/accept_ra="),
    }
    .survives_every_fault();
}

const FIRST: &str = "attach netns:blue br0 10.0.0.5/24@10.0.0.1 -i eth1 \
    --sysctl net.ipv4.ip_forward=1";

#[test]
fn replacing_an_attachment_survives_faults() {
    Plan {
        setup: |host| {
            container_with_uplink(host);
            host.netpipe(FIRST).status(0);
        },
        command: "attach netns:blue br1 10.1.0.5/24@10.1.0.1 -i eth1 --mtu 1400 --exact",
        reset: |host| {
            detach(host);
            host.netpipe(FIRST).status(0);
        },
        least: 12,
        failed: Failed::Undone,
        collected: Collected::Recorded,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn detach_of_the_only_attachment_survives_faults() {
    Plan {
        setup: |host| {
            container_with_uplink(host);
            attach_everything(host);
        },
        command: "detach netns:blue",
        reset: attach_everything,
        // Steps: link, routes 2, sysctl, rules, bridge.
        least: 6,
        failed: Failed::Completed,
        collected: Collected::Completed,
        stays: None,
    }
    .survives_every_fault();
}

fn attach_three(host: &Host) {
    attach_everything(host);
    host.netpipe("attach netns:blue br0 10.0.1.5/24 -i eth2").status(0);
    host.netpipe("attach netns:blue br1 10.0.2.5/24 -i eth3").status(0);
}

#[test]
fn detach_all_survives_faults() {
    Plan {
        setup: |host| {
            container_with_uplink(host);
            attach_three(host);
        },
        command: "detach netns:blue --all",
        reset: attach_three,
        least: 9,
        failed: Failed::Completed,
        collected: Collected::Completed,
        stays: None,
    }
    .survives_every_fault();
}

/// Damages an attachment without deleting its links.
fn damage(host: &Host) {
    host.sh("nsenter --net=/run/netns/blue ip address del 10.0.0.5/24 dev eth1");
    host.sh("nsenter --net=/run/netns/blue ip link set eth1 mtu 1300");
    host.sh("for port in $(ip -br link show master br0 | cut -d@ -f1); do \
         ip link set $port nomaster; done");
}

#[test]
fn repair_in_place_survives_faults() {
    Plan {
        setup: |host| {
            container(host);
            host.netpipe("attach netns:blue br0 10.0.0.5/24 fd00::5/64").status(0);
            damage(host);
        },
        command: "check --repair",
        reset: damage,
        least: 3,
        failed: Failed::Undone,
        collected: Collected::Repeatable,
        stays: None,
    }
    .survives_every_fault();
}

/// Moves the port to a foreign bridge, and removes an address.
fn move_port(host: &Host) {
    host.sh("nsenter --net=/run/netns/blue ip address del 10.0.0.5/24 dev eth1");
    host.sh("for port in $(ip -br link show master br0 | cut -d@ -f1); do \
         ip link set $port master br9; done");
}

#[test]
fn repair_of_a_port_moved_to_another_bridge_survives_faults() {
    Plan {
        setup: |host| {
            container(host);
            host.sh("ip link add br9 address 02:00:00:00:00:09 type bridge && ip link set br9 up");
            host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
            move_port(host);
        },
        command: "check --repair",
        reset: move_port,
        // Steps: port, address, announcement.
        least: 3,
        failed: Failed::Undone,
        collected: Collected::Repeatable,
        stays: None,
    }
    .survives_every_fault();
}

/// Deletes the veth pair, and with it the container's interface.
fn unplug(host: &Host) {
    host.sh("for port in $(ip -br link show master br0 | cut -d@ -f1); do ip link del $port; done");
}

#[test]
fn repair_that_recreates_the_link_survives_faults() {
    Plan {
        setup: |host| {
            container_with_uplink(host);
            attach_everything(host);
            unplug(host);
        },
        command: "check --repair",
        reset: unplug,
        least: 12,
        failed: Failed::Undone,
        collected: Collected::Repeatable,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn bridge_add_with_addresses_and_a_port_survives_faults() {
    Plan {
        setup: |host| {
            host.sh("ip link add port0 type veth peer name port1");
        },
        command: "bridge add lan0 --address 10.0.0.1/24 --address fd00::1/64 --port port0 \
                  --mtu 1400 --stp",
        reset: |host| {
            host.netpipe("bridge del lan0").status(0);
        },
        least: 6,
        failed: Failed::Undone,
        // There is no record of a bridge: the same command again completes it.
        collected: Collected::Repeatable,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn bridge_del_survives_faults() {
    const ADD: &str = "bridge add lan0 --address 10.0.0.1/24 --port port0";
    Plan {
        setup: |host| {
            host.sh("ip link add port0 type veth peer name port1");
            host.netpipe(ADD).status(0);
        },
        command: "bridge del lan0",
        reset: |host| {
            host.netpipe(ADD).status(0);
        },
        least: 2,
        failed: Failed::Completed,
        collected: Collected::Repeatable,
        stays: None,
    }
    .survives_every_fault();
}

const BATCH: &str = "attach netns:blue br0 10.0.0.5/24 fd00::5/64\\n\
    attach netns:red br0 10.0.0.6/24@10.0.0.1 --sysctl net.ipv4.ip_forward=1\\n";

#[test]
fn batch_of_two_attaches_survives_faults() {
    Plan {
        setup: |host| {
            host.add_container("blue");
            host.add_container("red");
            host.netpipe("bridge add br0").status(0);
            host.sh(&format!("printf '{BATCH}' >/run/batch"));
        },
        command: "batch /run/batch",
        reset: |host| {
            detach(host);
            host.netpipe("detach netns:red").status(0);
        },
        least: 12,
        // Each attachment is all or nothing by itself: those that succeeded stay.
        failed: Failed::Completed,
        collected: Collected::Repeatable,
        stays: None,
    }
    .survives_every_fault();
}
