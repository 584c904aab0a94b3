//! Agents make tunnels and layer 2 networks follow a host that is renumbered, leaves or is removed.

use nix::sys::signal::Signal;

use super::recovery::change_host_address;
use super::scene::{FAILOVER_TIMEOUT, FabricFixture, assert_reachability_matrix};
use crate::support::needs;
use crate::support::poll::until_within;

/// Waits until the output of `command` on a host has all of `present`, and nothing of `gone`.
#[track_caller]
fn await_output(
    scene: &FabricFixture,
    number: usize,
    command: &str,
    present: &[&str],
    gone: &[&str],
) {
    until_within(FAILOVER_TIMEOUT, command, || {
        let text = scene.host(number).try_sh(command).out;
        let has = |word: &&str| text.split([' ', ',', '\n']).any(|other| other == *word);
        let is_right = present.iter().all(has) && !gone.iter().any(has);
        is_right.ok_or(text.clone())
    });
}

#[test]
fn mesh_follows_a_host_that_is_renumbered_or_removed() {
    if !needs("vxlan") {
        return;
    }
    let scene = FabricFixture::with_joined_hosts(3, 3, "");
    scene.await_healthy_with_voters(1, "h1 h2 h3");
    let apply = |number: usize| {
        let others = [1, 2, 3].into_iter().filter(|other| *other != number);
        let remotes = Vec::from_iter(others.map(|other| format!("192.0.{other}.2"))).join(", ");
        let path = scene.host(number).directory().join("site.yaml");
        let file = format!(
            "version: 1\nname: site\ntunnels:\n  wan: {{kind: vxlan, vni: 7, port: 4790, bridge: br0, \
             local: 192.0.{number}.2, remote: [{remotes}]}}\n"
        );
        std::fs::write(&path, file).unwrap();
        scene.run_until_ok(number, &format!("apply --prune -f {}", path.display()));
    };
    let containers = [1, 2, 3].map(|number| {
        apply(number);
        let container = scene.host(number).add_container("web");
        scene.run_until_ok(number, &format!("attach netns:web br0 10.0.0.{number}/24"));
        container
    });
    let assert_first_contact = |from: usize, to: usize| {
        let ping = format!("ip neigh flush all; ping -n -c 1 -W 1 10.0.0.{to}");
        until_within(FAILOVER_TIMEOUT, &ping, || containers[from - 1].try_sh(&ping).into_result());
    };
    let tunnel = "bridge fdb show dev wan; nft list ruleset | sed -n '/netpipe-tunnels/,/^}/p'";
    assert_first_contact(1, 2);
    assert_first_contact(1, 3);

    change_host_address(&scene, 2, 44);
    await_output(&scene, 1, tunnel, &["192.0.2.44"], &["192.0.2.2"]);
    [1, 2].into_iter().for_each(apply);
    await_output(&scene, 1, tunnel, &["192.0.2.44"], &["192.0.2.2"]);
    assert_first_contact(1, 2);
    assert_first_contact(2, 3);

    scene.await_healthy_with_voters(1, "h1 h2 h3");
    scene.run_until_ok(3, "fabric leave");
    await_output(&scene, 1, tunnel, &["192.0.2.44"], &["192.0.3.2"]);
    await_output(&scene, 2, tunnel, &["192.0.1.2"], &["192.0.3.2"]);

    // h3 returns at another address.
    change_host_address(&scene, 3, 55);
    let token = scene.create_join_token("");
    scene.run_until_ok(3, &format!("fabric join {token}"));
    assert_first_contact(1, 3);
    assert_first_contact(3, 2);
    await_output(&scene, 1, tunnel, &["192.0.3.55"], &["192.0.3.2"]);
}

fn a_layer_2_network_follows(transport: &str, kind: &str) {
    let scene = FabricFixture::with_joined_hosts(2, 2, &format!("--transport {transport}"));
    scene.add_tenant_network(1, "acme", kind);
    let containers =
        [(1, 5), (2, 6)].map(|(number, last)| scene.start_container(number, "acme", last));
    assert_reachability_matrix(&containers);

    // Neighbour entries that never expire leave it to the router to find the MAC again.
    for (container, other) in containers.iter().zip(containers.iter().rev()) {
        let mac = other.container.sh("ip -br link show eth1 | awk '{print $3}'");
        for ip in &other.ips {
            let pin = format!("ip neigh replace {ip} dev eth1 lladdr {}", mac.trim());
            container.container.sh(&pin);
        }
    }
    change_host_address(&scene, 2, 44);
    containers[0].assert_reaches(&containers[1]);

    scene.stop_agent(2, Signal::SIGTERM);
    scene.cut_power(2);
    scene.run_until_ok(1, "host del h2");
    let router = scene.find_router_netns(1, "acme").unwrap();
    await_output(&scene, 1, &format!("bridge -n {router} fdb"), &["self"], &["dst"]);
}

#[test]
fn a_layer_2_network_follows_its_hosts_over_vxlan() {
    a_layer_2_network_follows("vxlan", "--layer2");
}

#[test]
fn a_layer_2_network_follows_its_hosts_over_gre() {
    if needs("gre") && needs("vlan_filtering") && needs("nftables") {
        a_layer_2_network_follows("gre", "--vlan 10");
    }
}

#[test]
fn a_layer_2_network_follows_its_hosts_over_wireguard() {
    if needs("wireguard") && needs("nftables") {
        a_layer_2_network_follows("wireguard", "--layer2");
    }
}
