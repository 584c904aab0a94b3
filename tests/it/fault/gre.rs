//! Faults at the steps that only GRE tunnels have: layer 3 ones have routes, and no MAC that proves
//! their owner. These tests need the slow emulated machine.

use super::{Collected, Failed, Plan};
use crate::support::{Host, needs};

fn underlay(host: &Host) {
    host.sh("ip link add up0 type veth peer name wire0 && ip link set wire0 up && \
         ip address add 192.0.1.2/24 dev up0 && ip link set up0 up && \
         ip route add default via 192.0.1.1");
}

#[test]
fn gre_tunnel_add_with_routes_survives_faults() {
    if !needs("gre") {
        return;
    }
    Plan {
        setup: underlay,
        command: "tunnel add gre gre1 --remote 192.0.2.2 --key 7 --address 10.255.0.1/32 \
                  --route 10.2.0.0/24",
        reset: |host| {
            host.netpipe("tunnel del gre1").status(0);
        },
        least: 3,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    // After the link is created but not yet marked, after the mark, and after the route.
    .survives_faults_at(&[2, 3, 7]);
}

#[test]
fn gretap_add_in_a_vlan_survives_faults() {
    if !needs("gretap") || !needs("vlan_filtering") {
        return;
    }
    Plan {
        setup: |host| {
            underlay(host);
            // VLAN filtering stays on for a bridge that netpipe owns.
            host.netpipe("bridge add lan0 --vlan-filtering").status(0);
        },
        command: "tunnel add gretap tap1 --remote 192.0.2.2 --key 7 --bridge lan0 --vlan 10",
        reset: |host| {
            host.netpipe("tunnel del tap1").status(0);
        },
        least: 1,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    // The port's VLAN is set after the reservation, tunnel, mark and port.
    .survives_faults_at(&[5]);
}

#[test]
fn gretap_mesh_add_with_a_trunk_survives_faults() {
    if !needs("gretap") || !needs("vlan_filtering") {
        return;
    }
    Plan {
        setup: underlay,
        command: "tunnel add gretap wan --remote 192.0.2.2,192.0.3.2 --bridge br0 --trunk 10",
        reset: |host| {
            host.netpipe("tunnel del wan").status(0);
        },
        least: 1,
        failed: Failed::Undone,
        collected: Collected::AllOrNone,
        stays: None,
    }
    // Around the creation of the second link.
    .survives_faults_at(&[13, 15]);
}
