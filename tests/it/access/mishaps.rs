//! Access lists after lost records, killed commands and reused addresses.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use netpipe_store::{Kv, LocalKv};

use super::scene::AccessFixture;
use crate::converge::agent::Agent;
use crate::support::needs;
use crate::support::poll::until;

/// Changes the one record whose key or value has this text, or deletes it.
fn edit_record(scene: &AccessFixture, part: &str, change: impl FnOnce(&str) -> Option<String>) {
    let mut all = scene.host.dump_store().into_iter();
    let (key, value) = all.find(|(key, value)| key.contains(part) || value.contains(part)).unwrap();
    let store = LocalKv::open(&scene.host.state_dir()).unwrap();
    match change(&value) {
        Some(new) => {
            assert_ne!(new, value);
            store.put(key.as_bytes(), new.as_bytes()).unwrap();
        }
        None => {
            store.delete(key.as_bytes()).unwrap();
        }
    }
}

#[test]
fn default_lists_stay_enforced_if_the_network_record_is_lost() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &["--in", "80 from api"]);
    scene.add_network("back", &[]);
    scene.attach("db", "shop", &[]);
    scene.attach("api", "back", &[]);
    let newer = |value: &str| Some(value.replace("\"version\":2", "\"version\":9"));
    edit_record(&scene, "/networks/shop", newer);
    scene.host.netpipe("check --repair");
    scene.attach("web", "back", &[]);
    let table = "api db:80/tcp yes \n api db:81 no \n web db:80 no";
    scene.assert_reachability(table);

    edit_record(&scene, "/networks/shop", |_| None);
    scene.add_network("back", &["--out", "none"]);
    scene.assert_reachability(table);
}

#[test]
fn reused_address_gets_no_replies_meant_for_its_previous_owner() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.attach("peer", "shop", &[]);
    // The table is removed with this container, but connections are still tracked.
    scene.attach("former", "shop", &["--in", "none"]);
    let bind = |scene: &AccessFixture, name: &str| {
        scene.ips(name).map(|ip| {
            let bind = || UdpSocket::bind(SocketAddr::new(ip, 7946));
            let socket = until("no socket", || scene.container(name).namespaces().run(bind));
            socket.set_read_timeout(Some(Duration::from_millis(700))).unwrap();
            socket
        })
    };
    let arrives = |from: &UdpSocket, to: &UdpSocket| {
        from.send_to(b"hello", to.local_addr().unwrap()).unwrap();
        to.recv(&mut [0; 8]).is_ok()
    };
    let peers = bind(&scene, "peer");
    for (former, peer) in bind(&scene, "former").iter().zip(&peers) {
        until("no exchange", || arrives(former, peer) && arrives(peer, former));
    }
    scene.host.netpipe("detach netns:former").status(0);
    let heir = scene.host.add_container("heir");
    scene.add_endpoint("heir", heir, scene.ips("former"));
    scene.attach("heir", "shop", &["--in", "80 from peer"]);
    scene.assert_reachability("peer heir:80/tcp yes");
    for (heir, peer) in bind(&scene, "heir").iter().zip(&peers) {
        assert!(!arrives(peer, heir));
    }
}

#[test]
fn denied_does_not_attribute_old_denials_to_a_reused_address() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.attach("db", "shop", &["--in", "none", "--publish", "8080:80"]);
    scene.attach("former", "shop", &[]);
    scene.attach("other", "shop", &[]);
    scene
        .assert_reachability("former db:80/tcp no \n other db:81/tcp no \n other host:8080/tcp no");
    scene.host.netpipe("detach netns:former").status(0);
    let (heir, ips) = (scene.host.add_container("heir"), scene.ips("former"));
    let denied = |scene: &AccessFixture, line: &str| scene.host.netpipe(line).status(0).out;
    assert!(denied(&scene, "denied").contains(&ips[0].to_string()));
    scene.add_endpoint("heir", heir, ips);
    scene.attach("heir", "shop", &[]);
    let rows = denied(&scene, "denied");
    assert!(rows.contains("81 from other"), "{rows}");
    assert!(!rows.contains("heir"), "{rows}");
    // A neighbour at the published port is no reason to open that port to everybody.
    let labels = denied(&scene, "denied --suggest");
    let list = labels.lines().find(|line| line.contains("netpipe.in"));
    assert!(list.is_some_and(|it| !it.contains("internet")), "{labels}");
    assert!(labels.contains("came by the published port"), "{labels}");
}

#[test]
fn the_agent_compares_all_lists_after_a_killed_change_and_not_after_a_start() {
    if !needs("nftables") {
        return;
    }
    let mut scene = AccessFixture::new();
    scene.add_network("shop", &[]);
    scene.attach("db", "shop", &["--in", "api"]);
    scene.attach("api", "shop", &[]);
    scene.ensure_container("web", "shop");
    let agent = Agent::start_settled_with(&scene.host, &[("NETPIPE_LOG", "netpipe_tenants=debug")]);
    let comparisons = || agent.count_log_lines("comparing all access lists");
    until("the first pass compares nothing", || comparisons() > 0);

    // The last comparisons of the agent's own start may fall into the first try.
    let start = scene.attach_args("web", "shop", &["--in", "none", "-p", "8080:80"]);
    until("each start has all lists compared", || {
        let before = comparisons();
        scene.host.netpipe("detach netns:web");
        scene.host.netpipe(&start[..]).status(0);
        agent.break_sentinel_and_wait();
        comparisons() == before
    });

    // This is all that a command leaves if it is killed after it has recorded a new list.
    let recorded = |value: &str| Some(value.replace(r#""in":"api""#, r#""in":"web""#));
    edit_record(&scene, r#""in":"api""#, recorded);
    agent.wait_for_event("repaired", "netpipe-access");
    scene.assert_reachability("web db:80 yes \n api db:80 no");
}
