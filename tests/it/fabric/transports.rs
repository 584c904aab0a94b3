//! The GRE and WireGuard transports, and what is visible on the wire.

use super::scene::{FAILOVER_TIMEOUT, FabricFixture, assert_reachability_matrix};
use crate::support::needs;
use crate::support::poll::until_within;
use crate::support::wan::{assert_path_mtu, assert_tcp_transfer};
use crate::tenants::sockets::FrameCapture;

fn has(frames: &[Vec<u8>], bytes: &[u8]) -> bool {
    frames.iter().any(|frame| frame.windows(bytes.len()).any(|it| it == bytes))
}

#[test]
fn gre_needs_no_udp() {
    if !needs("gre") || !needs("nftables") {
        return;
    }
    let scene = FabricFixture::new(2);
    scene.wan.router_sh(
        "nft 'add table inet t; add chain inet t f { type filter hook forward priority 0; }; \
         add rule inet t f meta l4proto udp drop'",
    );
    let token = scene.init_fabric("--transport gre");
    scene.start_agent(1);
    scene.join_fabric(2, &token);
    scene.add_tenant_network(1, "acme", "");
    let all = [scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6)];
    assert_reachability_matrix(&all);
    assert_path_mtu(&all[0].container, "10.1.0.6", 1422);
    assert_tcp_transfer(&all[0].container, &all[1].container, "10.1.0.6");
    scene.await_healthy_with_voters(2, "h1");
    scene.run_until_ok(2, "check");
}

#[test]
fn wireguard_passes_nat_and_never_falls_back_to_clear_text() {
    if !needs("wireguard") || !needs("nftables") {
        return;
    }
    let scene = FabricFixture::new(2);
    scene.wan.router_sh("nft 'add table nat; add chain nat out { type nat hook postrouting priority 100; }; \
         add rule nat out ip saddr 192.0.2.2 masquerade; \
         add chain nat in { type filter hook forward priority 0; }; add rule nat in oifname to2 ct state new drop'");
    let created = scene.netpipe(1, "fabric init").status(0);
    created.stdout_has("created: fabric over wireguard");
    scene.start_agent(1);
    let token = scene.create_join_token("");
    scene.join_fabric(2, &token);
    scene.add_tenant_network(1, "acme", "");
    let all = [scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6)];
    assert_reachability_matrix(&all);
    assert_path_mtu(&all[0].container, "10.1.0.6", 1390);
    assert_tcp_transfer(&all[0].container, &all[1].container, "10.1.0.6");
    scene.await_healthy_with_voters(1, "h1");
    assert_eq!(scene.fabric_status(1)["hosts"][1]["behind_nat"], true);
    scene.run_until_ok(2, "check");
    scene.run_until_ok(2, "agent pause");
    let capture = FrameCapture::start(scene.host(1).namespaces());
    let hub = "$(cd /run/netns; echo netpipe.fabric-*)";
    for damage in [
        "true".into(),
        format!("ip -n {hub} link set npw down"),
        format!("ip -n {hub} link del npw; nft flush ruleset"),
    ] {
        scene.host(2).sh(&damage);
        all[1].container.try_sh("ping -n -c 1 -W 1 -p 5ec2e75ec2e7 10.1.0.5");
    }
    let frames = capture.frames();
    assert!(
        has(&frames, &51820_u16.to_be_bytes())
            && !has(&frames, &[0x5e, 0xc2, 0xe7, 0x5e, 0xc2, 0xe7])
    );
    scene.run_until_ok(2, "agent resume");
    until_within(FAILOVER_TIMEOUT, "it is not repaired", || {
        all[1].query_responder_name(all[0].ips[0]).ok_or("silence")
    });
}

#[test]
fn a_transport_that_the_kernel_lacks_is_refused() {
    for (transport, module) in [("wireguard", "wireguard"), ("gre", "ip_gre")] {
        if crate::support::needs_no(transport) {
            let scene = FabricFixture::new(1);
            let run = scene.netpipe(1, format!("fabric init --transport {transport}"));
            run.status(1).stderr_has(&format!("needs the module `{module}`"));
            assert!(!scene.fabric_file_path(1, "").exists());
        }
    }
}

#[test]
fn a_kernel_without_wireguard_gets_a_refusal_and_no_fallback() {
    if !crate::support::needs_no("wireguard") {
        return;
    }
    let scene = FabricFixture::new(1);
    let run = scene.netpipe(1, "fabric init").status(1);
    run.stderr_has("needs the module `wireguard`")
        .stderr_has("netpipe fabric init --transport vxlan");
    assert!(!scene.fabric_file_path(1, "").exists());
}
