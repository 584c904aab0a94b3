//! Containers that start while the shared store is unreachable.

use std::fs;
use std::time::{Duration, Instant};

use super::agent::Agent;
use super::{Engine, HookFixture};
use crate::support::TestEtcd;

#[test]
fn store_outage_allows_recorded_links_but_no_new_ones() {
    let mut store = TestEtcd::start(Engine::docker().namespaces());
    let ready = HookFixture::with_store(Some(store.url.clone()));
    ready.run_container("web", "lan", &["--network", "none"]).status(0);
    ready.run_container("db", "label", &[]).status(0);
    let (web, db) = (ready.container_name("web"), ready.container_name("db"));
    ready.netpipe(&format!("attach {db} {} 10.7.0.99/24", ready.class));
    let address = ready.address("web");

    store.stop();
    // This unit runs before the engine at boot.
    let units = ready.host.directory().join("etc/systemd/system");
    let unit = fs::read_to_string(units.join("netpipe-boot.service")).unwrap();
    let mut lines = unit.lines();
    let line = lines.find_map(|line| line.strip_prefix("ExecStart="));
    ready.host.sh(line.unwrap());
    for name in [&web, &db] {
        ready.docker(&["restart", "-t", "2", name]).status(0);
    }
    assert_eq!(ready.address("web"), address);
    assert_eq!(ready.address("db"), "10.7.0.99/24");
    // A new container of the same name, as after an image update.
    ready.docker(&["rm", "-f", &web]).status(0);
    ready.run_container("web", "lan", &["--network", "none"]).status(0);
    assert_eq!(ready.address("web"), address);
    let silence = format!("the shared store at {} does not respond", store.url);
    ready.run_container("new", "lan", &[]).status(125).stderr_has(&silence);
    let other = ["--label", "netpipe.address=10.7.0.98/24"];
    ready.docker(&["rm", "-f", &db]).status(0);
    ready.run_container("db", "lan", &other).status(125).stderr_has(&silence);

    store.start_again();
    ready.netpipe(&format!("check {web}")).stderr("");
    ready.docker(&["rm", "-f", &ready.container_name("new")]).status(0);
    ready.run_container("new", "lan", &[]).status(0);
    assert_ne!(ready.address("new"), address);
    ready.netpipe(&format!("check {}", ready.container_name("new")));
}

#[test]
fn agent_restores_a_link_and_updates_the_store_after_the_outage() {
    let mut store = TestEtcd::start(Engine::docker().namespaces());
    let ready = HookFixture::with_store(Some(store.url.clone()));
    let name = ready.container_name("web");
    ready.docker(&["run", "-d", "--name", &name, "local/busybox"]).status(0);
    ready.netpipe(&format!("attach {name} {} 10.7.0.5/24", ready.class));
    let mut agent = Agent::start(&ready);
    let records = |store: &TestEtcd| {
        let line = "get --prefix --print-value-only /netpipe/v1/attachments/";
        store.etcdctl(line).run().status(0).out
    };
    let before = records(&store);
    store.stop();
    ready.docker(&["restart", "-t", "2", &name]).status(0);
    agent.wait_for_event("repaired", &name);
    store.start_again();
    let end = Instant::now() + Duration::from_secs(30);
    while records(&store) == before {
        assert!(Instant::now() < end, "the store has an old record");
    }
    ready.netpipe(&format!("check {name}")).stderr("");
}
