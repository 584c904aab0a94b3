//! A VLAN that a cable carries between two hosts of a fabric gains a tenant.

use super::scene::{FAILOVER_TIMEOUT, FabricFixture, assert_reachability_matrix};
use crate::support::needs;
use crate::support::poll::until_within;

fn gain_tenant_on(bridge: &str) {
    let scene = FabricFixture::new(2);
    if bridge == "ovs0" {
        scene.host(1).start_ovs();
        scene.host(2).start_ovs();
    }
    let token = scene.init_fabric("");
    scene.join_fabric(2, &token);
    let subnets = "--subnet 10.1.0.0/24,fd00:10:1::/64";
    scene.run_until_ok(1, &format!("network add acme --bridge {bridge} --vlan 10 {subnets}"));
    let guests = [(1, 1), (2, 2)].map(|(number, last)| scene.start_container(number, "acme", last));

    let far_end = scene.host(2).namespaces().netns_path();
    scene.host(1).sh(&format!("ip link add trunk type veth peer name trunk netns {far_end}"));
    for number in [1, 2] {
        if bridge == "ovs0" {
            scene.host(number).sh("ip link set trunk up");
            scene.host(number).vsctl("add-port ovs0 trunk trunks=10");
            continue;
        }
        scene.run_until_ok(number, &format!("bridge port add {bridge} trunk"));
        scene.run_until_ok(number, &format!("vlan add {bridge} trunk 10"));
    }
    assert_reachability_matrix(&guests);

    scene.run_until_ok(1, "network add acme --tenant acme");
    for guest in &guests {
        until_within(FAILOVER_TIMEOUT, "there is no way out", || {
            guest.container.try_sh("ping -c 1 -W 1 192.0.1.1").into_result()
        });
    }
    for number in [1, 2] {
        scene.run_until_ok(number, "check");
    }

    // The other host's router has the same MAC. Make it the last sender that the bridge learns.
    for (guest, other) in guests.iter().zip([2, 1]) {
        let router = scene.find_router_netns(other, "acme").unwrap();
        scene.host(other).sh(&format!("! ip netns exec {router} ping -c 1 -W 0.2 10.1.0.99"));
        guest.container.sh("ping -c 1 -W 3 192.0.1.1");
    }
    assert_reachability_matrix(&guests);
}

#[test]
fn containers_use_their_own_hosts_router_on_open_vswitch() {
    if needs("nftables") {
        gain_tenant_on("ovs0");
    }
}

#[test]
fn containers_use_their_own_hosts_router_on_a_linux_bridge() {
    if needs("nftables") && needs("vlan_filtering") {
        gain_tenant_on("br0");
    }
}
