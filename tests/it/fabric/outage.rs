//! The fabric changes while a host cannot reach the store. The store's record wins when the host returns.

use serde_json::json;

use super::scene::{FAILOVER, Guest, Scene};
use crate::support::poll::until_within;

/// Refuses these TCP ports between all hosts. The tunnels go on.
pub fn cut_off(scene: &Scene, ports: &str) {
    scene.wan.router(&format!(
        "nft 'add table inet cut; add chain inet cut store {{ type filter hook forward priority 0; }}; \
         add rule inet cut store tcp dport {ports} reject with tcp reset; \
         add rule inet cut store tcp sport {ports} reject with tcp reset'"
    ));
}

pub fn heal(scene: &Scene) {
    scene.wan.router("nft delete table inet cut");
}

/// Has the store say that a container of Docker's on h2 keeps the guest's addresses, or uses them. h2 itself may then
/// start that container without the store.
fn note(scene: &Scene, guest: &Guest, state: &str) {
    for ip in &guest.ips {
        let key = format!("/netpipe/v1/addresses/{}/{ip}", guest.tenant);
        let held = json!({ "version": 1, "note": format!("netpipe:h2/{state}/web/4f/7f") });
        scene
            .netpipe(1, ["kv", "put", &key, &held.to_string()])
            .status(0);
    }
}

#[test]
fn a_host_without_the_store_enters_no_later_tenant_and_loses_what_has_moved() {
    let scene = Scene::joined(2, 2, "");
    scene.tenant(1, "alpha", "--layer2");
    scene.tenant(1, "again", "--layer2");
    scene.tenant(1, "shop", "");
    let old = ["alpha", "again", "shop"].map(|tenant| scene.guest(2, tenant, 9));
    let client = scene.guest(2, "shop", 8);
    cut_off(&scene, "7471-7473");

    note(&scene, &old[0], "docker");
    let refused = scene.netpipe(1, "tenant del alpha").status(3);
    refused
        .stderr_has("`web` runs with")
        .stderr_has("on host `h2`");
    old.iter()
        .for_each(|guest| note(&scene, guest, "docker-stopped"));
    scene.netpipe(1, "tenant del alpha").status(0);
    scene.netpipe(1, "network del again").status(0);
    scene.tenant(1, "beta", "--layer2");
    scene.tenant(1, "again", "--layer2");
    let secrets = ["beta", "again"].map(|tenant| scene.guest(1, tenant, 5));
    for (guest, secret) in old.iter().zip(&secrets) {
        assert_eq!(guest.asks(secret.ips[0]), None);
    }
    for ip in &old[2].ips {
        scene.does(1, &format!("ip release shop {ip}"));
    }
    let moved = scene.guest(1, "shop", 9);

    heal(&scene);
    for guest in &old {
        until_within(FAILOVER, "a container keeps its address", || {
            assert_ne!(guest.asks(secrets[1].ips[0]).as_deref(), Some("again-5"));
            let addresses = guest.container.sh("ip -o address");
            (!addresses.contains("10.1.0.9"))
                .then_some(())
                .ok_or(addresses)
        });
    }
    client.reaches(&moved);
    (1..=2).for_each(|number| drop(scene.does(number, "check")));
    let log = std::fs::read_to_string(scene.host(2).directory().join("agent.log")).unwrap();
    for event in [
        "is disconnected, because it belongs to `eth1` on `netns:shop-9` of host `h1`",
        "is disconnected, because network `alpha` of tenant `alpha` was removed",
    ] {
        assert!(log.contains(event), "{log}");
    }
}
