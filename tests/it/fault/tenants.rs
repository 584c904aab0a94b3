//! Faults while routers, NAT and published ports are created and removed.

use super::{Collected, Failed, Plan};
use crate::support::Host;

const ADD: &str = "network add shop --tenant acme --subnet 10.1.0.0/24 --subnet fd00:1::/64";
const NAT: &str = "network add lan --bridge br0 --nat --subnet 10.0.0.0/24";
const ATTACH: &str = "attach netns:blue net:shop -p 8080:80";

/// The host has a link that NAT has to open.
fn with_lan(host: &Host) {
    host.sh("ip link add nic0 up address 02:00:00:00:00:01 type veth peer name nic1 address 02:00:00:00:00:02");
    host.sh("ip address add 192.0.2.1/24 dev nic0");
}

fn add(host: &Host) {
    host.netpipe(ADD).status(0);
}

/// A snapshot does not look into routers, so `check` does.
fn whole_and_then(host: &Host, command: &str) {
    host.netpipe("check").status(0);
    host.netpipe(command).status(0);
}

fn has_no_router(host: &Host) {
    assert_eq!(host.sh("ls /run/netns | grep netpipe- || true"), "");
}

#[test]
fn adding_a_tenant_survives_faults() {
    Plan {
        setup: with_lan,
        command: ADD,
        reset: |host| {
            whole_and_then(host, "tenant del acme");
            has_no_router(host);
        },
        least: 40,
        failed: Failed::Undone,
        collected: Collected::Recorded,
        stays: None,
    }
    // The record, the host's table, the namespace, its settings, the uplink and its mark, an address.
    .survives_faults_at(&[1, 2, 5, 12, 20, 21, 22, 36]);
}

#[test]
fn gc_after_a_killed_command_claims_no_removal_of_another_router() {
    let host = Host::new();
    with_lan(&host);
    add(&host);
    let call = host.command("network add other");
    call.inject_fault("kill:5").run().assert_killed();

    host.netpipe("gc").status(0).stdout_lacks("removed");
}

#[test]
fn removing_a_tenant_survives_faults() {
    Plan {
        setup: |host| {
            with_lan(host);
            add(host);
        },
        command: "tenant del acme",
        reset: |host| {
            has_no_router(host);
            add(host);
        },
        least: 4,
        failed: Failed::Undone,
        collected: Collected::Recorded,
        stays: None,
    }
    .survives_faults_at(&[1, 2, 3, 4]);
}

#[test]
fn adding_a_nat_network_survives_faults() {
    Plan {
        setup: with_lan,
        command: NAT,
        reset: |host| whole_and_then(host, "network del lan"),
        least: 6,
        failed: Failed::Undone,
        collected: Collected::Recorded,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn removing_a_nat_network_survives_faults() {
    Plan {
        setup: |host| {
            with_lan(host);
            host.netpipe(NAT).status(0);
        },
        command: "network del lan",
        reset: |host| drop(host.netpipe(NAT).status(0)),
        least: 4,
        failed: Failed::Undone,
        collected: Collected::Recorded,
        stays: None,
    }
    .survives_faults_at(&[1, 2, 3, 4]);
}

fn with_container(host: &Host) {
    host.netpipe("network add shop --tenant acme --subnet 10.1.0.0/24").status(0);
    host.add_container("blue");
}

#[test]
fn routed_attach_with_a_published_port_survives_faults() {
    Plan {
        setup: with_container,
        command: ATTACH,
        reset: |host| whole_and_then(host, "detach netns:blue"),
        least: 12,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    .survives_every_fault();
}

#[test]
fn routed_detach_with_a_published_port_survives_faults() {
    Plan {
        setup: |host| {
            with_container(host);
            host.netpipe(ATTACH).status(0);
        },
        command: "detach netns:blue",
        reset: |host| whole_and_then(host, ATTACH),
        least: 3,
        failed: Failed::Completed,
        collected: Collected::Completed,
        stays: None,
    }
    .survives_every_fault();
}
