//! The networks below a fabric: VPNs, narrow paths, closed ports and home routers.

use std::net::UdpSocket;

use super::scene::{FAILOVER_TIMEOUT, FabricFixture, TenantContainer, assert_reachability_matrix};
use crate::support::needs;
use crate::support::poll::until_within;
use crate::support::wan::{assert_path_mtu, assert_tcp_transfer};
use crate::tenants::sockets::FrameCapture;

/// A shell expression for the name of a host's hub namespace.
const HUB: &str = "$(cd /run/netns; echo netpipe.fabric-*)";

/// Whether one guest's pings to another are visible in clear on a host's links.
fn shows(
    scene: &FabricFixture,
    number: usize,
    from: &TenantContainer,
    to: &TenantContainer,
) -> bool {
    let capture = FrameCapture::start(scene.host(number).namespaces());
    let ping = format!("ping -n -c 3 -i 0.2 -W 1 -p 5ec2e75ec2e7 {}", to.ips[0]);
    from.container.try_sh(&ping);
    let pattern = [0x5e, 0xc2, 0xe7, 0x5e, 0xc2, 0xe7];
    let frames = capture.frames();
    frames.iter().any(|it| it.windows(6).any(|it| it == pattern))
}

#[track_caller]
fn waits_for(scene: &FabricFixture, number: usize, address: &str) {
    let line = format!("this host waits for its address {address}");
    scene.netpipe(number, "fabric status").status(1).stdout_has(&line);
}

#[test]
fn fabric_traffic_never_leaves_its_vpn_underlay() {
    let scene = FabricFixture::new(2);
    let other = scene.host(2).namespaces().netns_path();
    scene.host(1).sh(&format!("ip link add vpn0 type veth peer name vpn0 netns {other}"));
    let connect = |number: usize| {
        let line = format!("ip address replace 100.70.0.{number}/24 dev vpn0; ip link set vpn0 up");
        scene.host(number).sh(&line);
    };
    [1, 2].into_iter().for_each(connect);
    // The second host has to detect its own address.
    let token = scene.init_fabric("--advertise 100.70.0.1");
    scene.start_agent(1);
    scene.join_fabric(2, &token);
    scene.add_tenant_network(1, "acme", "");
    let all = [scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6)];
    assert_reachability_matrix(&all);
    let leaks = |number: usize| {
        let count = "nft list counter inet t clear | grep -c 'packets 0 ' || true";
        shows(&scene, number, &all[number - 1], &all[2 - number]);
        scene.wan.router_sh(count).trim() != "1"
    };
    scene.wan.router_sh(
        "nft 'add table inet t; add counter inet t clear; \
         add chain inet t p { type filter hook prerouting priority 0; }; \
         add rule inet t p udp dport 4789 counter name clear'",
    );
    for number in [1, 2] {
        scene.host(number).sh("ip address flush dev vpn0");
        assert!(!leaks(number));
        waits_for(&scene, number, &format!("100.70.0.{number}"));
        assert!(!leaks(number));
        connect(number);
        until_within(FAILOVER_TIMEOUT, "no rule keeps the packets in the VPN", || {
            let rules = scene.host(number).sh("nft list table inet netpipe-fabric");
            rules.contains("vpn0").ok_or(rules)
        });
        // The address stays, and its route goes.
        scene.host(number).sh("ip link set vpn0 down");
        assert!(!leaks(number));
        connect(number);
    }
    assert_reachability_matrix(&all);
    scene.await_healthy_with_voters(2, "h1");
}

#[test]
fn ipv6_works_over_an_underlay_with_mtu_1280() {
    let scene = FabricFixture::new(2);
    scene.host(2).sh("ip link set up0 mtu 1280");
    scene.wan.router_sh("ip link set to2 mtu 1280");
    let token = scene.init_fabric("");
    scene.start_agent(1);
    scene.join_fabric(2, &token);
    scene.add_tenant_network(2, "acme", "");
    let all = [scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6)];
    assert_reachability_matrix(&all);
    assert_path_mtu(&all[1].container, &all[0].ips[1].to_string(), 1280);
    for (from, to) in [(&all[0], &all[1]), (&all[1], &all[0])] {
        for ip in &to.ips {
            assert_tcp_transfer(&from.container, &to.container, &ip.to_string());
        }
    }
    scene.run_until_ok(2, "check");
}

#[test]
fn ipv6_is_refused_where_the_tunnel_cannot_fragment() {
    let scene = FabricFixture::with_joined_hosts(1, 1, "--advertise fd00:1::2 --mtu 1280");
    let refused = scene.netpipe(1, "network add shop --tenant acme --ipv6");
    refused.status(2).stderr_has("the fabric leaves containers 1210");
    scene.run_until_ok(1, "network add shop --tenant acme");
}

#[test]
fn a_host_becomes_a_manager_only_when_it_can_be_reached() {
    let scene = FabricFixture::with_joined_hosts(3, 2, "");
    scene.wan.router_sh(
        "nft 'add table inet t; add chain inet t f { type filter hook forward priority 0; }; \
         add rule inet t f oifname to3 tcp dport 7471-7473 reject with tcp reset'",
    );
    let token = scene.create_join_token("");
    let own_port = scene.netpipe(3, format!("fabric join {token} --port 4790"));
    own_port.status(2).stderr_has("only WireGuard");
    scene.join_fabric(3, &token);
    until_within(FAILOVER_TIMEOUT, "the host is not passed over", || {
        let log = std::fs::read_to_string(scene.fabric_file_path(1, "controller.log")).unwrap();
        let is_told = log.contains("`h3` cannot be a manager");
        is_told.ok_or(log)
    });
    scene.await_healthy_with_voters(1, "h1");
    assert!(!scene.fabric_file_path(3, "ca.key").exists());
    scene.wan.router_sh("nft flush ruleset");
    scene.await_healthy_with_voters(1, "h1 h2 h3");
}

/// Waits until a host sends to another through this relay, or directly.
#[track_caller]
fn takes_way(scene: &FabricFixture, (from, to): (usize, usize), relay: Option<&str>) {
    until_within(FAILOVER_TIMEOUT, "it takes another way", || {
        let host = scene.fabric_status(from)["hosts"][to - 1].clone();
        let is_so = host["relay"].as_str() == relay && host["probe"]["full"] == true;
        is_so.ok_or(host)
    });
}

/// h1 is a server. h2 and h3 share a LAN behind NAT, where h3 already runs another WireGuard. h4 is
/// behind NAT elsewhere, on a path that silently drops packets over 1,400 bytes.
fn server_and_two_homes() -> FabricFixture {
    let scene = FabricFixture::new(4);
    scene.wan.router_sh(
        "ip link add lan type bridge; ip link set lan up; \
         for one in to2 to3; do ip address flush dev $one; ip link set $one master lan; done; \
         ip address add 192.0.2.1/24 dev lan; \
         nft 'add table ip t; add chain ip t out { type nat hook postrouting priority 100; }; \
         add rule ip t out oifname to1 masquerade; add chain ip t f { type filter hook forward priority 0; }; \
         add rule ip t f iifname to4 ip length > 1400 drop; add rule ip t f oifname to4 ip length > 1400 drop; \
         add rule ip t f iifname lan oifname lan accept; add rule ip t f oifname != to1 ct state new drop'",
    );
    scene.host(3).sh("ip -4 address flush dev up0; ip address add 192.0.2.3/24 dev up0; \
         ip route replace default via 192.0.2.1");
    let taken = scene.host(3).namespaces().run(|| UdpSocket::bind("0.0.0.0:51820"));
    let token = scene.init_fabric("--transport wireguard");
    scene.start_agent(1);
    let refused = scene.netpipe(3, format!("fabric join {token} --port 51820"));
    refused.status(1).stderr_has("pass another --port");
    (2..=4).for_each(|number| scene.join_fabric(number, &token));
    drop(taken.unwrap());
    scene
}

#[test]
fn a_server_and_machines_in_two_homes_need_no_forwarded_port() {
    if !needs("wireguard") || !needs("nftables") {
        return;
    }
    let scene = server_and_two_homes();
    scene.add_tenant_network(1, "acme", "");
    let all = [1, 2, 3, 4].map(|number| scene.start_container(number, "acme", 10 + number as u8));
    assert_reachability_matrix(&all);
    takes_way(&scene, (2, 3), None);
    takes_way(&scene, (3, 4), Some("h1"));
    // A full-sized packet from each host with a larger MTU passes, including its padding.
    takes_way(&scene, (1, 4), None);
    assert_eq!(scene.fabric_status(1)["hosts"][2]["port"], 51821);
    assert_eq!(scene.fabric_status(1)["hosts"][3]["mtu"], 1290);
    assert!(!shows(&scene, 1, &all[1], &all[3]));
    scene.await_healthy_with_voters(4, "h1");
    scene.run_until_ok(3, "check");

    // The LAN's switch isolates h2 from h3.
    let isolate = |how: &str| {
        let line = format!("for one in to2 to3; do bridge link set dev $one isolated {how}; done");
        scene.wan.router_sh(&line);
    };
    isolate("on");
    takes_way(&scene, (2, 3), Some("h1"));
    all[1].assert_reaches(&all[2]);
    isolate("off");
    takes_way(&scene, (3, 2), None);

    // The kernel of the removed host goes on sending.
    scene.kill_host_processes(4);
    scene.run_until_ok(1, "host del h4");
    until_within(FAILOVER_TIMEOUT, "a removed host is relayed", || {
        let answers = all[3].query_responder_name(all[1].ips[0]);
        answers.map_or(Ok(()), Err)
    });
    let capture = FrameCapture::start(all[1].container.namespaces());
    all[3].container.try_sh("ping -n -c 2 -W 1 10.1.0.12");
    let frames = capture.frames();
    let is_from_it = |frame: &Vec<u8>| frame.get(26..30) == Some(&[10, 1, 0, 14]);
    assert!(!frames.iter().any(is_from_it));
}

#[test]
fn a_wrong_or_lost_wireguard_key_is_repaired_and_a_roaming_peer_is_no_drift() {
    if !needs("wireguard") || !needs("nftables") {
        return;
    }
    let scene = FabricFixture::with_joined_hosts(2, 2, "--transport wireguard");
    // The peer roams to this address later. The table of h2 must have it before that host's agent pauses.
    scene.host(1).sh("ip address add 192.0.1.3/24 dev up0");
    until_within(FAILOVER_TIMEOUT, "h2 does not learn of the address", || {
        let table = scene.host(2).sh("nft list table inet netpipe-fabric");
        table.contains("192.0.1.3").ok_or(table)
    });
    scene.await_healthy_with_voters(2, "h1");
    scene.run_until_ok(2, "agent pause");
    let wg = |line: &str| scene.host(2).sh(&format!("ip netns exec {HUB} wg {line}"));
    let (file, first) = (scene.fabric_file_path(2, "wireguard.key"), wg("show npw public-key"));
    let file = file.display();
    for (damage, keeps_key) in [
        (
            format!(
                "wg genkey > /run/other; ip netns exec {HUB} wg set npw private-key /run/other"
            ),
            true,
        ),
        (format!("printf %064d 7 > {file}"), true),
        (format!("rm {file}"), true),
        (format!("echo > {file}; ip -n {HUB} link del npw"), false),
    ] {
        scene.host(2).sh(&damage);
        scene.run_until_store_responds(2, "check").status(1).stdout_has("key");
        scene.run_until_store_responds(2, "check --repair").status(0);
        scene.run_until_store_responds(2, "check").status(0);
        assert_eq!(wg("show npw public-key") == first, keeps_key, "{damage}");
    }
    takes_way(&scene, (2, 1), None);

    let peer = wg("show npw peers");
    let roam = |to: &str| wg(&format!("set npw peer {} endpoint {to}", peer.trim()));
    roam("192.0.1.3:51820");
    scene.run_until_store_responds(2, "check").status(0);
    roam("192.0.1.4:51820");
    scene.run_until_store_responds(2, "check --repair").status(0);
    takes_way(&scene, (2, 1), None);
}

#[test]
fn wireguard_leaves_a_published_port_alone() {
    if !needs("nftables") {
        return;
    }
    let scene = FabricFixture::new(1);
    scene.add_tenant_network(1, "acme", "");
    let _vpn = scene.host(1).add_container("vpn");
    scene.run_until_ok(1, "attach netns:vpn net:acme 10.1.0.5/24 --publish 51820:51820/udp");
    let refused = scene.netpipe(1, "fabric init --transport wireguard --port 51820");
    refused.status(1).stderr_has("cannot use UDP port 51820");
    if needs("wireguard") {
        scene.run_until_ok(1, "fabric init --transport wireguard").stdout_has("UDP port 51821");
    }
}
