//! Hosts with other releases: outdated ones stop changes, and those of the last release get new permissions.

use nix::sys::signal::Signal;

use super::revocation::access;
use super::scene::{FAILOVER_TIMEOUT, FabricFixture};
use crate::support::poll::until_within;

const OUTDATED: &str = "host `h2` runs a release of netpipe before 0.7.0";

#[test]
fn outdated_host_blocks_shared_changes_joins_and_upgrades() {
    let scene = FabricFixture::with_joined_hosts(3, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let _guest = scene.start_container(1, "acme", 5);
    let token = scene.create_join_token("--uses 3");

    scene.stop_agent(2, Signal::SIGTERM);
    let announce = |release: &str| {
        let record = format!(r#"{{"version":1,"since":1,"release":"{release}"}}"#);
        let put = scene.call(2, "kv put /netpipe/v1/agents/h2");
        put.stdin_text(&record).run().status(0);
    };
    announce("0.6.0");

    let changes = [
        (1, "network add more --subnet 10.9.0.0/24"),
        (1, "network add acme --tenant acme --out none"),
        (1, "attach netns:acme-5 net:acme --service api"),
        (1, "tenant set acme --rate 8mbit"),
        (3, &format!("fabric join {token}")),
    ];
    for (number, line) in changes.into_iter().chain([(1, "fabric upgrade")]) {
        scene
            .run_until_store_responds(number, line)
            .status(3)
            .stderr_has(OUTDATED)
            .stderr_has("upgrade it to 0.7.0 first");
    }
    assert_eq!(scene.list_store_keys(1, "fabric/nodes/").len(), 2);
    scene.netpipe(1, "status").status(1).stdout_has(OUTDATED);

    announce("0.7.0");
    for (number, line) in changes {
        scene.run_until_ok(number, line);
    }
}

#[test]
fn a_starting_manager_grants_the_prefixes_that_a_host_lacks() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.await_healthy_with_voters(1, "h1");
    let root = access(&scene, 1, &scene.fabric_file_path(1, ""), "manager.crt");
    let host = access(&scene, 1, &scene.fabric_file_path(2, ""), "host.crt");
    let put = |prefix: &str| scene.netpipe(2, format!("kv put {prefix}probe 1 {host}"));

    // As if the release that admitted the hosts had not known these two prefixes.
    let (shared, own) = ("/netpipe/v1/networks/", "/netpipe/v1/tunnels/h2/");
    let roles = scene.run_until_ok(1, &format!("kv role list {root}")).out;
    for role in roles.split_whitespace() {
        for prefix in [shared, own] {
            let revoke = format!("kv role revoke-permission {role} {prefix} --prefix {root}");
            scene.netpipe(1, revoke);
        }
    }
    for prefix in [shared, own] {
        put(prefix).status(1).stderr_has("permission denied");
    }

    scene.kill_host_processes(1);
    scene.start_agent(1);
    for prefix in [shared, own] {
        until_within(FAILOVER_TIMEOUT, prefix, || put(prefix).into_result());
    }
    put("/netpipe/v1/tunnels/h1/").status(1).stderr_has("permission denied");
}
