//! A fabric's store is restored from a backup, and the hosts republish the records that are newer.

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::outage::{block_tcp_ports, unblock_tcp_ports};
use super::scene::{FAILOVER_TIMEOUT, FabricFixture, assert_reachability_matrix};
use crate::support::needs;
use crate::support::poll::until_within;
use crate::support::server::TestKvServer;

/// The store runs on the last host, which is in no fabric.
pub const STORE_HOST: usize = 4;
pub const ETCD_URL: &str = "http://192.0.4.2:2379";

pub fn start_etcd(scene: &FabricFixture) -> TestKvServer {
    let etcd = scene.spawn_etcd(STORE_HOST, ETCD_URL);
    kv(scene, "get any");
    etcd
}

fn kv(scene: &FabricFixture, line: &str) -> String {
    scene.run_until_ok(STORE_HOST, &format!("kv {line} --endpoints {ETCD_URL}")).out
}

/// The store's records, without the ephemeral ones.
fn records(scene: &FabricFixture) -> Vec<(String, String)> {
    let all = kv(scene, "get --prefix /netpipe/");
    let lines = Vec::from_iter(all.lines());
    let pairs = lines
        .chunks(2)
        .map(|pair| (pair[0].to_owned(), pair.get(1).map_or("", |it| it).to_owned()));
    pairs
        .filter(|(key, _)| !["/marks/", "/agents/", "/~freed/"].iter().any(|it| key.contains(it)))
        .collect()
}

fn put(scene: &FabricFixture, key: &str, value: &str) {
    let words = ["kv", "put", key, value, "--endpoints", ETCD_URL];
    scene.netpipe(STORE_HOST, words).status(0);
}

#[track_caller]
fn no_route_has_changed(log: &str) {
    // Until h2 has republished its records, the store still has its removed container.
    let of_removed = ["10.1.0.6 via 169.254.128.2 ", "1::6 via fe80::1:2 "];
    let mut changes = log.lines().filter(|line| line.contains("npx"));
    let is_harmless = |line: &str| of_removed.iter().any(|route| line.contains(route));
    assert!(changes.all(is_harmless), "a route has changed:\n{log}");
}

#[test]
fn hosts_republish_records_after_a_restore_and_keep_their_routes() {
    let scene = FabricFixture::new(STORE_HOST);
    let mut first = start_etcd(&scene);
    let token = scene.init_fabric(&format!("--kv {ETCD_URL}"));
    scene.start_agent(1);
    (2..=3).for_each(|number| scene.join_fabric(number, &token));
    scene.add_tenant_network(1, "acme", "");
    let mut all = vec![scene.start_container(1, "acme", 5)];
    let _old = [scene.start_container(2, "acme", 6), scene.start_container(2, "acme", 7)];
    let backup = records(&scene);
    let header: Value = serde_json::from_str(&kv(&scene, "get any -w json")).unwrap();

    // One container is removed and one moves. One new tenant gets containers, and another none.
    scene.run_until_ok(2, "detach netns:acme-6");
    scene.run_until_ok(2, "detach netns:acme-7");
    scene.add_tenant_network(3, "emca", "");
    scene.add_tenant_network(3, "idle", "");
    let later = [(3, "acme", 7), (2, "acme", 8), (1, "emca", 5), (3, "emca", 6)];
    all.extend(later.map(|(host, tenant, last)| scene.start_container(host, tenant, last)));
    assert_reachability_matrix(&all);
    until_within(FAILOVER_TIMEOUT, "h1 saves no mesh", || {
        let saved = std::fs::read_to_string(scene.fabric_file_path(1, "mesh.json")).unwrap();
        let is_whole = saved.contains(r#""10.1.0.6":"h3""#);
        is_whole.ok_or(saved)
    });
    let before = records(&scene);
    let log = scene.host(1).directory().join("deleted");
    let monitors = ["acme", "emca"].map(|tenant| {
        let router = scene.find_router_netns(1, tenant).unwrap();
        let line = format!("exec ip -n {router} monitor route link >> {}", log.display());
        scene.host(1).command_as("sh", ["-c", &line]).spawn()
    });

    scene.stop_agent(3, Signal::SIGTERM);
    block_tcp_ports(&scene, "2379");
    scene.kill_host_processes(STORE_HOST);
    first.wait_for_exit();
    let _second = start_etcd(&scene);
    for (key, value) in &backup {
        put(&scene, key, value);
    }
    let (now, revision) = (crate::support::unix_now(), &header["header"]["revision"]);
    let restored = json!({ "version": 1, "at": now, "backup_at": now, "revision": revision });
    put(&scene, "/netpipe/v1/fabric/restored", &restored.to_string());
    unblock_tcp_ports(&scene);
    until_within(FAILOVER_TIMEOUT, "h1 and h2 do not give back", || {
        let agents = kv(&scene, "get --prefix --keys-only /netpipe/v1/agents/");
        (agents.contains("h1") && agents.contains("h2")).ok_or(agents)
    });
    scene.run_until_ok(1, "check --repair");
    // The host that added this tenant is still away.
    scene.run_until_ok(2, "tenant show idle");
    // The absent host may own any of the lowest addresses.
    let _new = scene.host(1).add_container("new");
    let attached = scene.run_until_ok(1, "attach netns:new net:emca auto");
    attached.stdout_has("10.1.0.254/24");
    scene.run_until_ok(1, "detach netns:new");
    assert_reachability_matrix(&all);

    scene.start_agent(3);
    scene.await_healthy_with_voters(1, "");
    let is_kept = |(key, _): &(String, String)| !key.contains("/fabric/");
    let [before, after] =
        [before, records(&scene)].map(|all| Vec::from_iter(all.into_iter().filter(is_kept)));
    assert_eq!(before, after);
    (1..=3).for_each(|number| drop(scene.run_until_ok(number, "check")));
    assert_reachability_matrix(&all);
    for mut monitor in monitors {
        monitor.kill().unwrap();
        monitor.wait().unwrap();
    }
    no_route_has_changed(&std::fs::read_to_string(log).unwrap());
}

#[test]
fn wiped_store_removes_no_name_from_the_access_lists() {
    if !needs("nftables") {
        return;
    }
    let scene = FabricFixture::new(STORE_HOST);
    let _etcd = start_etcd(&scene);
    let token = scene.init_fabric(&format!("--kv {ETCD_URL}"));
    scene.start_agent(1);
    scene.join_fabric(2, &token);
    scene.add_tenant_network(1, "acme", "");
    let [db, api, _last] =
        [(1, 5), (2, 6), (2, 7)].map(|(host, last)| scene.start_container(host, "acme", last));
    scene.run_until_ok(1, "attach netns:acme-5 net:acme 10.1.0.5/24 --in acme-6");
    let is_last =
        |(key, _): &(String, String)| key.contains("/attachments/") && key.contains("acme-7");
    let (key, value) = records(&scene).into_iter().find(is_last).unwrap();
    let router = scene.find_router_netns(1, "acme").unwrap();
    let names = format!("ip netns exec {router} nft list set inet netpipe-access names4");
    let is_named = |ip: &str| scene.host(1).sh(&names).contains(ip);
    scene.run_until_ok(2, "detach netns:acme-7");
    until_within(FAILOVER_TIMEOUT, "a name stays", || !is_named("10.1.0.7"));
    api.assert_reaches(&db);

    // A running agent would republish its records.
    scene.stop_agent(2, Signal::SIGKILL);
    kv(&scene, "del --prefix /netpipe/");
    // Events are handled in order, so this one proves that the deletions were handled.
    put(&scene, &key, &value);
    until_within(FAILOVER_TIMEOUT, "no name is added", || is_named("10.1.0.7"));
    assert!(is_named("10.1.0.6"));
    api.assert_reaches(&db);
}
