//! A new container inherits nothing from its address's previous owner, whatever another host has
//! missed.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use nix::sys::signal::Signal;

use super::hosts::assert_blocked;
use crate::fabric::outage::{block_tcp_ports, unblock_tcp_ports};
use crate::fabric::scene::{FAILOVER_TIMEOUT, FabricFixture, TenantContainer};
use crate::support::needs;
use crate::support::poll::until_within;

const AT_SIX: &str = "net:shop 10.1.0.6/24,fd00:10:1::6/64";

/// `shop-6` is a backend that `shop-5` admits. `shop-7` is about to get its address, and runs on the same host.
fn scene() -> (FabricFixture, [TenantContainer; 4]) {
    let (near, far) = (1, 2);
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "shop", "");
    let [api, mut heir] = [6, 7].map(|last| scene.start_container(near, "shop", last));
    let [db, open] = [5, 8].map(|last| scene.start_container(far, "shop", last));
    scene.run_until_ok(near, "attach netns:shop-6 net:shop --service api");
    scene.run_until_ok(far, "attach netns:shop-5 net:shop --in shop-6");
    api.assert_reaches(&db);
    until_within(FAILOVER_TIMEOUT, "the service", || {
        open.query_responder_name(service()).ok_or("silence")
    });
    heir.ips.clone_from(&api.ips);
    (scene, [api, heir, db, open])
}

fn service() -> std::net::IpAddr {
    [10, 1, 0, 254].into()
}

/// Whether one of some datagrams arrives. It needs no way back.
fn arrives(from: &TenantContainer, at: SocketAddr, to: &TenantContainer) -> bool {
    let bind = |guest: &TenantContainer, port| {
        guest.container.namespaces().run(|| UdpSocket::bind(("::", port))).unwrap()
    };
    let (sender, receiver) = (bind(from, 0), bind(to, at.port()));
    receiver.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    (0..5).any(|_| sender.send_to(b"x", at).is_ok() && receiver.recv(&mut [0]).is_ok())
}

#[track_caller]
fn inherits_nothing([_, heir, db, open]: &[TenantContainer; 4]) {
    assert_blocked(heir, db);
    assert!(!db.ips.iter().any(|ip| arrives(heir, (*ip, 9).into(), db)));
    assert!(!arrives(open, (service(), 9).into(), heir));
}

#[track_caller]
fn catches_up(scene: &FabricFixture, all @ [_, heir, _, open]: &[TenantContainer; 4]) {
    heir.assert_reaches(open);
    inherits_nothing(all);
    until_within(FAILOVER_TIMEOUT, "freed addresses stay in the store", || {
        let left = scene.list_store_keys(1, "addresses/~freed/");
        left.is_empty().ok_or(left)
    });
    (1..=2).for_each(|host| drop(scene.run_until_ok(host, "check")));
}

#[test]
fn a_host_without_its_agent_is_cut_off_from_a_reused_address() {
    if !needs("nftables") {
        return;
    }
    let (scene, all) = scene();
    let [api, _, db, _] = &all;
    scene.stop_agent(2, Signal::SIGTERM);
    // The same container keeps its rights.
    scene.run_until_ok(1, "detach netns:shop-6");
    let back = scene.run_until_ok(1, &format!("attach netns:shop-6 {AT_SIX} --service api"));
    assert!(!back.err.contains("is unreachable from"), "{back:?}");
    api.assert_reaches(db);

    scene.run_until_ok(1, "detach netns:shop-6");
    scene.run_until_ok(1, "detach netns:shop-7");
    let attached = scene.run_until_ok(1, &format!("attach netns:shop-7 {AT_SIX}"));
    attached.stderr_has("10.1.0.6 is unreachable from host `h2`");
    scene.netpipe(1, "doctor").stdout_has("10.1.0.6 is unreachable from host `h2`");
    let traced = scene.netpipe(1, "trace netns:shop-7 10.1.0.8").status(1);
    traced.stdout_has("the address has a new owner");
    inherits_nothing(&all);
    // The block is repaired like the rest of the router, and nft can load its own listing of it.
    let router = format!("ip netns exec {}", scene.find_router_netns(1, "shop").unwrap());
    scene.host(1).sh(&format!(
        "{router} nft list table inet netpipe-router | grep -v meter | {router} nft -c -f -"
    ));
    scene.host(1).sh(&format!("{router} nft delete table inet netpipe-router"));
    scene.netpipe(1, "check --repair");
    inherits_nothing(&all);

    scene
        .run_until_ok(1, "network add shop --out none")
        .stderr_has("host `h2` has not applied this change");
    scene.start_agent(2);
    catches_up(&scene, &all);
    let closed = scene.run_until_ok(1, "network add shop --in none");
    assert!(!closed.err.contains("not applied"), "{closed:?}");
    assert_blocked(&all[1], &all[3]);
}

#[test]
fn reused_address_is_attached_and_blocked_despite_a_full_disk() {
    if !needs("nftables") {
        return;
    }
    let (scene, all) = scene();
    scene.stop_agent(2, Signal::SIGTERM);
    let saved = scene.host(1).state_dir().join("fabric/blocked.json");
    let sh = |line: &str| scene.host(1).sh(&format!("f={}; {line}", saved.display()));
    // A mount point cannot be replaced, so each write of this file fails.
    sh("echo {} >$f && mount --bind $f $f");
    scene.run_until_ok(1, "detach netns:shop-6");
    scene.run_until_ok(1, "detach netns:shop-7");
    scene.run_until_ok(1, &format!("attach netns:shop-7 {AT_SIX}"));
    scene.netpipe(1, "check --repair");
    inherits_nothing(&all);
    assert_eq!(sh("cat $f && umount $f && rm $f").trim(), "{}");
    scene.start_agent(2);
    catches_up(&scene, &all);
    assert!(saved.exists());
}

#[test]
fn a_host_without_the_store_is_cut_off_from_a_reused_address() {
    if !needs("nftables") {
        return;
    }
    let (scene, all) = scene();
    block_tcp_ports(&scene, "7471-7473");
    scene.run_until_ok(1, "detach netns:shop-6");
    scene.run_until_ok(1, "detach netns:shop-7");
    scene.run_until_ok(1, &format!("attach netns:shop-7 {AT_SIX}"));
    inherits_nothing(&all);
    unblock_tcp_ports(&scene);
    catches_up(&scene, &all);
}
