//! What `trace`, `graph`, `status` and the lists show of a tenant's VLAN on several hosts.

use nix::sys::signal::Signal;

use super::scene::{FAILOVER_TIMEOUT, FabricFixture, assert_reachability_matrix};
use crate::support::needs;
use crate::support::poll::until_within;

/// Waits for the output of a command on the second host.
fn await_output(scene: &FabricFixture, line: &str, text: &str) {
    until_within(FAILOVER_TIMEOUT, text, || {
        let run = scene.netpipe(2, line);
        run.out.contains(text).ok_or(run)
    });
}

#[test]
fn trace_graph_and_status_follow_a_vlan_across_hosts() {
    if !needs("nftables") {
        return;
    }
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    for number in [1, 2] {
        scene.host(number).start_ovs();
        // Restart the agent, so that it finds Open vSwitch.
        scene.stop_agent(number, Signal::SIGTERM);
        scene.start_agent(number);
    }
    scene.add_tenant_network(1, "acme", "--bridge ovs0 --vlan 10 --carried-by fabric");
    let guests = [(1, 5), (2, 6)].map(|(host, last)| scene.start_container(host, "acme", last));
    assert_reachability_matrix(&guests);

    let between_hosts = "trace netns:acme-5 netns:acme-6 7";
    let trace = scene.run_until_ok(1, between_hosts);
    trace.stdout_has("bridged within acme, over vxlan to h2");
    scene.run_until_ok(1, "trace netns:acme-5 192.0.1.1").stdout_has("router of acme");
    for line in ["tenant show acme", "network list", "network show acme"] {
        let run = scene.run_until_ok(1, line);
        run.stdout_has("CARRIER").stdout_has("fabric");
    }
    let stats = scene.run_until_ok(1, "stats --json");
    stats.stdout_has(r#""tenant": "acme""#);

    let graph = scene.run_until_ok(1, "graph --json").json();
    for host in ["h1", "h2"] {
        for from in [format!("tunnel:{host}/fabric"), format!("network:{host}/acme")] {
            let vlan = format!("vlan:{host}/ovs0/10");
            let mut edges = graph["edges"].as_array().unwrap().iter();
            let has_edge = edges.any(|edge| edge["from"] == *from && edge["to"] == *vlan);
            assert!(has_edge, "{from}: {graph}");
        }
    }

    scene.run_until_ok(1, "network add acme --out none");
    await_output(&scene, "trace netns:acme-6 192.0.1.1", "the list `out`");
    scene.run_until_ok(1, between_hosts);
    for number in [1, 2] {
        scene.run_until_ok(number, "check");
    }
    let status = scene.netpipe(1, "status --json");
    status.stdout_lacks("vlan-blocked");

    scene.stop_agent(2, Signal::SIGTERM);
    let router = scene.find_router_netns(2, "acme").unwrap();
    scene.host(2).sh(&format!(
        "for link in $(ip -n {router} -br link show type vxlan | cut -d' ' -f1 | cut -d@ -f1); do
           [ $link = npx0 ] || ip -n {router} link set $link down; done"
    ));
    await_output(&scene, "trace netns:acme-6 netns:acme-5 7", "is down");
    await_output(&scene, "status", "router of acme");

    scene.start_agent(2);
    scene.run_until_ok(1, "network add acme --carried-by trunk");
    await_output(&scene, "status", "no port of `ovs0` carries VLAN 10");
}
