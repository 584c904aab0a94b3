//! The paths between hosts: their MTU, and what `status` says when one is blocked.

use super::scene::{FAILOVER_TIMEOUT, FabricFixture, assert_reachability_matrix};
use crate::support::poll::until_within;
use crate::support::wan::{assert_path_mtu, assert_tcp_transfer};

fn drop_at_router(scene: &FabricFixture, matches: &str) {
    scene.wan.router_sh(&format!(
        "nft 'flush ruleset; add table inet t; add chain inet t f {{ type filter hook forward priority 0; }}; \
         add rule inet t f {matches} drop'"
    ));
}

#[track_caller]
fn tells(scene: &FabricFixture, number: usize, pieces: &[&str]) {
    until_within(FAILOVER_TIMEOUT, "status does not tell it", || {
        let run = scene.netpipe(number, "fabric status");
        let is_told = run.code() == Some(1) && pieces.iter().all(|it| run.out.contains(it));
        is_told.ok_or(run)
    });
}

#[test]
fn path_mtu_is_detected_without_icmp_too_big_messages() {
    let scene = FabricFixture::with_joined_hosts(3, 2, "");
    // A veth takes 4 bytes more than its MTU.
    scene.wan.router_sh(
        "ip link set to3 mtu 1396; nft 'add table inet t; add chain inet t o { type filter hook output priority 0; }; \
         add rule inet t o icmp type destination-unreachable drop'",
    );
    let token = scene.create_join_token("");
    scene.netpipe(3, format!("fabric join {token}")).status(0).stdout_has("MTU 1350");
    scene.start_agent(3);
    scene.add_tenant_network(1, "acme", "");
    let all = [1, 2, 3].map(|number| scene.start_container(number, "acme", 10 + number as u8));
    assert_reachability_matrix(&all);
    assert_path_mtu(&all[0].container, "10.1.0.12", 1450);
    assert_path_mtu(&all[2].container, "10.1.0.11", 1350);
    // The router reports the path MTU to the container on the host with the larger MTU.
    for ip in &all[2].ips {
        assert_tcp_transfer(&all[0].container, &all[2].container, &ip.to_string());
    }
}

/// The store's own connections take the same path, and the containers run already.
#[test]
fn the_remedy_for_a_narrow_path_works_and_prints_no_token() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let all = [scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6)];
    assert_reachability_matrix(&all);

    scene.wan.router_sh(
        "ip link set to2 mtu 1396; nft 'add table inet t; add chain inet t o { type filter hook output priority 0; }; \
         add rule inet t o icmp type destination-unreachable drop'",
    );
    tells(&scene, 2, &["netpipe fabric init --mtu 1400"]);
    let remedy = scene.run_until_ok(2, "fabric init --mtu 1400");
    assert!(!remedy.out.contains("npf1-"), "{}", remedy.out);

    for number in [1, 2] {
        scene.await_healthy_with_voters(number, "h1");
    }
    for (from, to) in [(&all[0], &all[1]), (&all[1], &all[0])] {
        for ip in &to.ips {
            assert_tcp_transfer(&from.container, &to.container, &ip.to_string());
        }
    }
}

#[test]
fn trace_graph_and_metrics_show_the_other_host_and_its_fault() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    for tenant in ["acme", "idle"] {
        scene.add_tenant_network(1, tenant, "");
    }
    let all = [scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6)];
    assert_reachability_matrix(&all);
    let trace = || scene.netpipe(1, "trace netns:acme-5 netns:acme-6 7");
    let shows = |state: &str, is_up: u8| {
        until_within(FAILOVER_TIMEOUT, "the graph has another state", || {
            let graph = scene.netpipe(2, "graph --json").status(0).json();
            let mut nodes = graph["nodes"].as_array().unwrap().iter();
            assert!(nodes.clone().all(|it| it["state"] != "missing"), "{graph}");
            let is_so = nodes.any(|it| it["id"] == "tunnel:h1/fabric" && it["state"] == state);
            is_so.ok_or(graph.clone())
        });
        until_within(FAILOVER_TIMEOUT, "the metrics have another state", || {
            let run = scene.netpipe(2, "metrics").status(0).stdout_lacks("router_up{tenant=\"idle");
            let line = format!("netpipe_fabric_path_up{{peer=\"h1\",probe=\"full\"}} {is_up}");
            run.out.contains(&line).ok_or(run)
        });
    };
    until_within(FAILOVER_TIMEOUT, "it is not reached", || trace().into_result());
    trace().stdout_has("over vxlan to h2");
    scene
        .netpipe(1, "graph")
        .status(0)
        .stdout_has("vxlan at 192.0.2.2, host")
        .stdout_has("fabric is a port");
    shows("up", 1);
    drop_at_router(&scene, "udp dport 4789");
    let stopped = trace().status(1);
    assert!((stopped.out + &stopped.err).contains("let UDP port 4789 through"));
    shows("down", 0);
}

#[test]
fn status_names_the_blocked_port_and_the_remedy() {
    let scene = FabricFixture::with_joined_hosts(2, 1, "");
    let token = scene.create_join_token("");
    until_within(FAILOVER_TIMEOUT, "the agent is not seen", || {
        let status = scene.fabric_status(1);
        let is_seen = status["hosts"][0]["agent"] == true;
        is_seen.ok_or(status)
    });
    drop_at_router(&scene, "udp dport 4789");
    let joined = scene.netpipe(2, format!("fabric join {token}")).status(0);
    joined.stderr_has("host `h1`: no packet passes").stderr_has("let UDP port 4789 through");
    scene.start_agent(2);
    tells(&scene, 2, &["lost", "UDP port 4789"]);
    // The protocol in the inner IP header.
    drop_at_router(&scene, "udp dport 4789 @th,312,8 6");
    tells(&scene, 2, &["pings pass, and TCP does not", "tx-checksum-ip-generic"]);
    drop_at_router(&scene, "udp dport 4789 meta length > 1300");
    tells(&scene, 2, &["packets of 1450 bytes are lost, and 1250 pass", "--mtu 1300"]);
    scene.run_until_ok(2, "fabric init --mtu 1300");
    for number in [1, 2] {
        scene.await_healthy_with_voters(number, "h1");
    }
    assert_eq!(scene.fabric_status(1)["hosts"][1]["mtu"], 1250);
    // Automatic subnets avoid the networks that other hosts are in.
    scene.host(2).sh("ip address add 10.64.0.9/22 dev up0");
    until_within(FAILOVER_TIMEOUT, "its subnet is not published", || {
        let run = scene.netpipe(1, "kv get /netpipe/v1/fabric/vteps/h2");
        run.out.contains("10.64.0.0/22").ok_or(run)
    });
    scene.netpipe(1, "network add shop --tenant acme").status(0).stdout_has("10.64.4.0/22");
    // That MTU is too small for IPv6, but a dual-stack router still counts as healthy.
    scene.add_tenant_network(1, "emca", "");
    let _web = scene.host(2).add_container("web");
    scene.run_until_ok(2, "attach netns:web net:emca 10.1.0.9/24");
    scene.run_until_ok(2, "check --host");
}
