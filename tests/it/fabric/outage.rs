//! The fabric changes while a host cannot reach the store. The store's record wins when the host returns.

use serde_json::json;

use super::scene::{FAILOVER_TIMEOUT, FabricFixture, TenantContainer};
use crate::support::poll::until_within;

/// Refuses these TCP ports between all hosts. The tunnels go on.
pub fn block_tcp_ports(scene: &FabricFixture, ports: &str) {
    scene.wan.router_sh(&format!(
        "nft 'add table inet cut; add chain inet cut store {{ type filter hook forward priority 0; }}; \
         add rule inet cut store tcp dport {ports} reject with tcp reset; \
         add rule inet cut store tcp sport {ports} reject with tcp reset'"
    ));
}

pub fn unblock_tcp_ports(scene: &FabricFixture) {
    scene.wan.router_sh("nft delete table inet cut");
}

/// Records in the store that a Docker container on h2 keeps or uses the guest's addresses. h2 may
/// then start that container without the store.
fn note(scene: &FabricFixture, guest: &TenantContainer, state: &str) {
    for ip in &guest.ips {
        let key = format!("/netpipe/v1/addresses/{}/{ip}", guest.tenant);
        let held = json!({ "version": 1, "note": format!("netpipe:h2/{state}/web/4f/7f") });
        scene.netpipe(1, ["kv", "put", &key, &held.to_string()]).status(0);
    }
}

/// After an outage of a second, an agent only gets the changes that it has missed.
#[test]
fn agent_that_has_noticed_no_outage_disconnects_a_container_whose_address_has_moved() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "shop", "");
    let guest = scene.start_container(2, "shop", 9);
    (1..=2).for_each(|number| drop(scene.run_until_ok(number, "check")));

    let moved = json!({ "version": 1, "note": "netpipe:h1/docker/web/4f/7f" }).to_string();
    scene.netpipe(1, ["kv", "put", "/netpipe/v1/addresses/shop/10.1.0.9", &moved]).status(0);
    until_within(FAILOVER_TIMEOUT, "the container keeps its address", || {
        let addresses = guest.container.sh("ip -o address");
        (!addresses.contains("10.1.0.9")).ok_or(addresses)
    });
}

#[test]
fn host_without_the_store_reaches_no_new_tenant_and_loses_moved_addresses() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "alpha", "--layer2");
    scene.add_tenant_network(1, "again", "--layer2");
    scene.add_tenant_network(1, "shop", "");
    let old = ["alpha", "again", "shop"].map(|tenant| scene.start_container(2, tenant, 9));
    let client = scene.start_container(2, "shop", 8);
    block_tcp_ports(&scene, "7471-7473");

    note(&scene, &old[0], "docker");
    let refused = scene.netpipe(1, "tenant del alpha").status(3);
    refused.stderr_has("`web` runs with").stderr_has("on host `h2`");
    for guest in &old {
        note(&scene, guest, "docker-stopped");
    }
    scene.netpipe(1, "tenant del alpha").status(0);
    scene.netpipe(1, "network del again").status(0);
    scene.add_tenant_network(1, "beta", "--layer2");
    scene.add_tenant_network(1, "again", "--layer2");
    let secrets = ["beta", "again"].map(|tenant| scene.start_container(1, tenant, 5));
    for (guest, secret) in old.iter().zip(&secrets) {
        assert_eq!(guest.query_responder_name(secret.ips[0]), None);
    }
    for ip in &old[2].ips {
        scene.run_until_ok(1, &format!("ip release shop {ip}"));
    }
    let moved = scene.start_container(1, "shop", 9);

    unblock_tcp_ports(&scene);
    for guest in &old {
        until_within(FAILOVER_TIMEOUT, "a container keeps its address", || {
            assert_ne!(guest.query_responder_name(secrets[1].ips[0]).as_deref(), Some("again-5"));
            let addresses = guest.container.sh("ip -o address");
            (!addresses.contains("10.1.0.9")).ok_or(addresses)
        });
    }
    client.assert_reaches(&moved);
    (1..=2).for_each(|number| drop(scene.run_until_ok(number, "check")));
    let log = std::fs::read_to_string(scene.host(2).directory().join("agent.log")).unwrap();
    for event in [
        "is disconnected, because it belongs to `eth1` on `netns:shop-9` of host `h1`",
        "is disconnected, because network `alpha` of tenant `alpha` was removed",
    ] {
        assert!(log.contains(event), "{log}");
    }

    // The command that accepts an eviction spares a new interface that has the old one's name.
    scene.run_until_ok(2, "attach netns:alpha-9 br9 10.9.0.9/24");
    let status = scene.netpipe(2, "status");
    status
        .stdout_has("to accept this: netpipe detach netns:again-9 eth1")
        .stdout_has("to accept this: netpipe detach netns:alpha-9 alpha");
    scene.run_until_ok(2, "detach netns:again-9 eth1");
    // A target with the network's name does not make that name a typing mistake.
    scene.run_until_ok(2, "netns add alpha");
    scene.netpipe(2, "detach netns:alpha-9 alpha --dry-run").status(0);
    scene.netpipe(2, "detach netns:alpha-9 alpha").status(0);
    assert!(old[0].container.sh("ip -o address").contains("10.9.0.9"));
    let status = scene.netpipe(2, "status").out;
    let accept_commands: Vec<_> = status.matches("netpipe detach netns:").collect();
    assert_eq!(accept_commands.len(), 1, "only `shop-9` is left: {status}");
}
