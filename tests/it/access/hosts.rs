//! Access lists that name containers on other hosts.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::fabric::outage::{block_tcp_ports, unblock_tcp_ports};
use crate::fabric::scene::{FAILOVER_TIMEOUT, FabricFixture, TenantContainer};
use crate::support::needs;
use crate::support::poll::until_within;
use crate::tenants::sockets::{EchoClient, Protocol, REPLY_TIMEOUT};

#[track_caller]
pub(super) fn assert_blocked(client: &TenantContainer, server: &TenantContainer) {
    for ip in &server.ips {
        assert_eq!(client.query_responder_name(*ip), None, "{}", client.name);
    }
}

#[test]
fn lists_track_containers_on_other_hosts_and_survive_a_store_outage() {
    if !needs("nftables") {
        return;
    }
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "shop", "");
    let (early, other) = (scene.start_container(1, "shop", 6), scene.start_container(1, "shop", 7));
    let db = scene.start_container(2, "shop", 5);
    other.assert_reaches(&db);
    scene.run_until_ok(2, "attach netns:shop-5 net:shop 10.1.0.5/24 --in shop-6,shop-8");
    early.assert_reaches(&db);
    assert_blocked(&other, &db);

    // The agent is stopped, so the name arrives after the first packet. The first connection succeeds all the same.
    scene.stop_agent(2, Signal::SIGKILL);
    let late = scene.start_container(1, "shop", 8);
    let to = SocketAddr::new(db.ips[0], 7);
    let in_router = |command: &str| {
        let router = scene.find_router_netns(2, "shop").unwrap();
        scene.host(2).sh(&format!("ip netns exec {router} {command}"))
    };
    let held = std::thread::scope(|scope| {
        let place = late.container.namespaces();
        let first =
            scope.spawn(move || EchoClient::connect(place, Protocol::Tcp, None, to, REPLY_TIMEOUT));
        in_router("ip route add 10.1.0.8 via 169.254.128.1 dev npx proto static");
        until_within(FAILOVER_TIMEOUT, "the first packet is not noted", || {
            in_router("nft list set inet netpipe-access noted4").contains("10.1.0.8 . 10.1.0.5")
        });
        scene.start_agent(2);
        first.join().unwrap().unwrap()
    });
    held.round_trip("first").unwrap();

    // Each router mistakes the other container's SYN for a reply to its own container's.
    scene.run_until_ok(1, "attach netns:shop-7 net:shop 10.1.0.7/24 --in none");
    std::thread::scope(|scope| {
        for (from, to) in [(&other, &db), (&db, &other)] {
            let place = from.container.namespaces();
            let [own, to] = [from, to].map(|it| SocketAddr::new(it.ips[0], 7946));
            let open = move || {
                EchoClient::connect(place, Protocol::Tcp, Some(own), to, Duration::from_secs(2))
            };
            scope.spawn(move || assert!(open().is_err(), "{own} is connected"));
        }
    });

    // Events alone give an address to another name: the paused agent compares nothing.
    scene.run_until_ok(2, "agent pause");
    scene.run_until_ok(1, "detach netns:shop-7");
    scene.run_until_ok(1, "detach netns:shop-6");
    scene.run_until_ok(1, "attach netns:shop-7 net:shop 10.1.0.6/24,fd00:10:1::6/64");
    scene.run_until_ok(1, "attach netns:shop-6 net:shop 10.1.0.7/24,fd00:10:1::7/64");
    let (mut early, mut other) = (early, other);
    std::mem::swap(&mut early.ips, &mut other.ips);
    early.assert_reaches(&db);
    assert_blocked(&other, &db);
    scene.run_until_ok(2, "check");
    scene.run_until_ok(2, "agent resume");

    // Without the store, neither a new agent nor a repair removes a name, and a lost table gets them back.
    until_within(FAILOVER_TIMEOUT, "the names are not saved", || {
        let saved = std::fs::read(scene.fabric_file_path(2, "mesh.json")).unwrap_or_default();
        let saved: serde_json::Value = serde_json::from_slice(&saved).unwrap_or_default();
        saved["members"]["shop"]["10.1.0.7"]["names"][0] == "shop-6"
    });
    block_tcp_ports(&scene, "7471-7473");
    scene.stop_agent(2, Signal::SIGKILL);
    scene.start_agent(2);
    scene.netpipe(2, "check --repair");
    held.round_trip("without the store").unwrap();
    in_router("nft delete table inet netpipe-access");
    until_within(FAILOVER_TIMEOUT, "the table stays away", || {
        in_router("nft list tables").contains("netpipe-access")
    });
    early.assert_reaches(&db);
    assert_blocked(&other, &db);
    unblock_tcp_ports(&scene);
    scene.run_until_ok(2, "check");
    held.round_trip("with the store").unwrap();
}

/// Whether each of two containers receives from the other, if both send from and to `port`.
fn hear(both: [&TenantContainer; 2], port: u16) -> [bool; 2] {
    let sockets =
        both.map(|it| it.container.namespaces().run(|| UdpSocket::bind(("::", port))).unwrap());
    let mut heard = [false; 2];
    for _ in 0..3 {
        for (socket, to) in sockets.iter().zip([both[1], both[0]]) {
            to.ips.iter().for_each(|ip| drop(socket.send_to(b"x", (*ip, port))));
        }
        for (socket, heard) in sockets.iter().zip(&mut heard) {
            socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
            *heard |= socket.recv(&mut [0]).is_ok();
        }
    }
    heard
}

#[test]
fn udp_peers_that_both_send_first_need_one_list_that_allows_them() {
    if !needs("nftables") {
        return;
    }
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "shop", "");
    let (one, other) = (scene.start_container(1, "shop", 5), scene.start_container(2, "shop", 6));
    one.assert_reaches(&other);
    other.assert_reaches(&one);
    // These flows are older than the lists.
    assert_eq!(hear([&one, &other], 7940), [true; 2]);
    scene
        .netpipe(
            1,
            [
                "attach",
                "netns:shop-5",
                "net:shop",
                "--in",
                "7941/udp from shop-6, 7942/udp from stranger",
            ],
        )
        .status(0);
    scene
        .netpipe(1, ["network", "add", "shop", "--in", "7943/udp from shop-5, 7944 from any"])
        .status(0);
    for (port, passes) in [(7940, false), (7941, true), (7942, false), (7943, true), (7944, false)]
    {
        assert_eq!(hear([&one, &other], port), [passes; 2], "{port}");
    }
}

#[test]
fn names_on_other_hosts_resolve_after_agent_restart_without_the_store() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "shop", "");
    let (_db, proxy) = (scene.start_container(1, "shop", 5), scene.start_container(2, "shop", 6));
    until_within(FAILOVER_TIMEOUT, "the names are not saved", || {
        std::fs::read_to_string(scene.fabric_file_path(2, "attachments.json"))
            .is_ok_and(|it| it.contains("shop-5"))
    });
    block_tcp_ports(&scene, "7471-7473");
    scene.stop_agent(2, Signal::SIGKILL);
    scene.start_agent(2);
    until_within(FAILOVER_TIMEOUT, "the name is lost", || {
        proxy.container.try_sh("busybox nslookup -type=a shop-5. 10.1.0.1").out.contains("10.1.0.5")
    });
}
