//! No fault of the store or an agent stops traffic, and a host recovers by itself.

use super::scene::{FAILOVER_TIMEOUT, FabricFixture, TenantContainer, assert_reachability_matrix};
use crate::support::poll::until_within;

fn two_hosts() -> (FabricFixture, [TenantContainer; 2]) {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let all = [scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6)];
    assert_reachability_matrix(&all);
    (scene, all)
}

#[test]
fn a_host_boots_without_the_store_and_finds_the_others() {
    let (scene, all) = two_hosts();
    until_within(FAILOVER_TIMEOUT, "the agent saves no mesh", || {
        let saved =
            std::fs::read_to_string(scene.fabric_file_path(2, "mesh.json")).unwrap_or_default();
        saved.contains("10.1.0.5").ok_or(saved)
    });
    scene.kill_host_processes(1);
    assert_reachability_matrix(&all);
    // Neither the agent nor a repair mistakes the store's silence for the removal of the other hosts.
    scene.netpipe(2, "check --repair");
    scene.netpipe(2, "fabric status").status(1).stdout_has("the store does not respond");
    assert_reachability_matrix(&all);
    scene.cut_power(2);
    scene.start_agent(2);
    assert_reachability_matrix(&all);
    until_within(FAILOVER_TIMEOUT, "its own names are not answered", || {
        let asked = "busybox nslookup -type=a acme-6 10.1.0.1 | grep 10.1.0.6";
        all[1].container.try_sh(asked).into_result()
    });
    scene.start_agent(1);
    scene.await_healthy_with_voters(2, "h1");
    let late = scene.start_container(2, "acme", 7);
    all[0].assert_reaches(&late);
}

#[test]
fn each_damage_to_the_tunnels_is_repaired() {
    let (scene, all) = two_hosts();
    let router = scene.find_router_netns(2, "acme").unwrap();
    let hub = "$(cd /run/netns; echo netpipe.fabric-*)";
    for damage in [
        format!("ip -n {router} link set npx down; ip -n {router} link set npx up"),
        format!("ip -n {router} route del 10.1.0.5"),
        format!("ip -n {router} neigh flush dev npx nud permanent"),
        format!("bridge -n {router} fdb del 02:6e:70:00:00:01 dev npx self"),
        format!("ip -n {router} link del npx"),
        format!("ip netns del {hub}"),
        "nft flush set inet netpipe-fabric hosts4".into(),
        // The tunnel is not bound to a NIC.
        "ip link set up0 down; ip link set up0 name up1 up; ip route add default via 192.0.2.1"
            .into(),
    ] {
        scene.host(2).sh(&damage);
        assert_reachability_matrix(&all);
        scene.run_until_ok(2, "check");
    }
    scene.await_healthy_with_voters(1, "h1");
    // A foreign route that conflicts is removed.
    scene
        .host(2)
        .sh(&format!("ip -n {router} route add 10.1.0.99 via 169.254.128.1 dev npx proto static"));
    until_within(FAILOVER_TIMEOUT, "the route stays", || {
        scene.host(2).try_sh(&format!("! ip -n {router} route | grep 10.1.0.99")).into_result()
    });
}

/// Gives a host the address 192.0.N.LAST.
pub fn change_host_address(scene: &FabricFixture, number: usize, last: u8) {
    scene.host(number).sh(&format!(
        "ip -4 address flush dev up0; ip address add 192.0.{number}.{last}/24 dev up0; \
         ip route replace default via 192.0.{number}.1"
    ));
}

#[test]
fn fabric_follows_a_changed_host_address_even_of_the_only_voter() {
    let (scene, all) = two_hosts();
    for (number, last) in [(2, 20), (1, 10)] {
        change_host_address(&scene, number, last);
        assert_reachability_matrix(&all);
        scene.await_healthy_with_voters(3 - number, "h1");
        scene.netpipe(3 - number, "fabric status").stdout_has(&format!("192.0.{number}.{last}"));
    }
    all[0].assert_reaches(&scene.start_container(2, "acme", 7));
    // The host returns to its configured address, which may just have been late.
    scene.host(2).sh("ip address add 192.0.2.2/24 dev up0");
    until_within(FAILOVER_TIMEOUT, "it does not return", || {
        let address = scene.fabric_status(1)["hosts"][1]["address"].clone();
        (address == "192.0.2.2").ok_or(address)
    });
    assert_reachability_matrix(&all);
}

#[test]
fn no_command_opens_the_fabric_to_outside_hosts() {
    let (scene, all) = two_hosts();
    let other = scene.netpipe(2, "check --repair --kv http://127.0.0.1:9");
    other.status(3).stderr_has("this host is in a fabric");
    assert_reachability_matrix(&all);
    // NAT must not come back without the transport's rules.
    scene.stop_agent(2, nix::sys::signal::Signal::SIGTERM);
    scene.host(2).sh("nft flush ruleset");
    let _late = scene.start_container(2, "acme", 7);
    assert!(scene.host(2).sh("nft list tables").contains("netpipe-fabric"));
}

/// Without its networks' records, a router stays for its containers and cannot be converged.
#[test]
fn a_forced_leave_closes_the_tunnel_of_a_router_that_stays() {
    let (scene, _all) = two_hosts();
    let (host, router) = (scene.host(2), scene.find_router_netns(2, "acme").unwrap());
    let tunnels = || host.sh(&format!("ip -n {router} -o link show type vxlan"));
    assert_ne!(tunnels(), "");
    scene.stop_agent(2, nix::sys::signal::Signal::SIGTERM);
    std::fs::remove_dir_all(host.state_dir().join("copy")).unwrap();

    let left = scene.netpipe(2, "fabric leave --force").status(0);
    left.stderr_has("its tenant has no network, and containers are on it");
    assert!(!host.sh("nft list tables").contains("netpipe-fabric"));
    assert_eq!(tunnels(), "");
}
