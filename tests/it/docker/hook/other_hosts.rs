//! Hosts that share a store see each other's agents, and the services of each other's containers.

use std::time::{Duration, Instant};

use super::HookFixture;
use super::agent::Agent;
use crate::docker::engine::Engine;
use crate::support::TestEtcd;

/// Waits until `netpipe service list` prints `wanted`.
fn await_services(ready: &HookFixture, wanted: &str) {
    let end = Instant::now() + Duration::from_secs(30);
    loop {
        let told = ready.netpipe("service list").out;
        if told == wanted {
            return;
        }
        assert!(Instant::now() < end, "{told:?} and not {wanted:?}");
    }
}

#[test]
fn container_with_a_service_label_is_listed_while_running() {
    let store = TestEtcd::start(Engine::docker().namespaces());
    let ready = HookFixture::with_store(Some(store.url));
    let agent = Agent::start(&ready);
    let label = ["--label", "netpipe.service=shop:8080, admin:81"];
    ready.run_container("web", "lan", &label).status(0);
    let address = ready.address("web");
    let ip = address.trim_end_matches("/24");
    let both = format!("admin {ip}:81\nshop {ip}:8080\n");
    await_services(&ready, &both);
    let wrong = ["--label", "netpipe.service=shop"];
    let refused = ready.run_container("wrong", "lan", &wrong).status(125);
    refused.stderr_has("no tenant");
    let web = ready.container_name("web");
    ready.docker(&["stop", "-t", "2", &web]).status(0);
    await_services(&ready, "");
    ready.docker(&["start", &web]).status(0);
    await_services(&ready, &both);
    // A manual attachment, for which the engine sends no event.
    let db = ready.container_name("db");
    let start = ["run", "-d", "--name", &db, "--label", "netpipe.service=db:5432"];
    ready.docker(&[&start[..], &["local/busybox"]].concat()).status(0);
    ready.netpipe(&format!("attach {db} {} 10.7.0.99/24", ready.class));
    await_services(&ready, &format!("admin {ip}:81\ndb 10.7.0.99:5432\nshop {ip}:8080\n"));
    ready.netpipe(&format!("detach {db}"));
    await_services(&ready, &both);
    // The agent deregisters itself, without waiting for its lease to expire.
    let ended = Instant::now();
    drop(agent);
    await_services(&ready, "");
    assert!(ended.elapsed() < Duration::from_secs(10));
}

#[test]
fn agents_report_hosts_that_join_and_leave() {
    let store = TestEtcd::start(Engine::docker().namespaces());
    let ready = HookFixture::with_store(Some(store.url.clone()));
    let mut agent = Agent::start(&ready);
    let other = ready.engine.host();
    let call = other.command("agent --json --host-name far");
    let call = call.env("NETPIPE_ENGINE", "unix:///nothing.sock");
    let mut far = call.env("NETPIPE_KV", &store.url).spawn_piped();
    agent.wait_for_event("host-joined", "");
    let listed = || ready.netpipe("host list --json").json();
    let has_agent = |name: &str| {
        let all = listed();
        let all = all.as_array().unwrap();
        all.iter().any(|one| one["host"] == name && one["agent"] == true)
    };
    assert!(has_agent("far"));
    // A killed agent cannot deregister itself.
    far.kill().unwrap();
    far.wait().unwrap();
    let killed = Instant::now();
    agent.wait_for_event("host-left", "");
    assert!(killed.elapsed() < Duration::from_secs(20));
    assert!(!has_agent("far"));
}

#[test]
fn the_agent_keeps_a_proxy_of_the_store_running() {
    let store = TestEtcd::start(Engine::docker().namespaces());
    let ready = HookFixture::with_store(Some(store.url));
    let socket = ready.host.directory().join("proxy.sock");
    let _agent = Agent::start_with_options(&ready, &format!("--kv-proxy {}", socket.display()));
    let url = format!("unix://{}", socket.display());
    let listed = || {
        let call = ready.host.command("network list").env("NETPIPE_KV", &url);
        call.run()
    };
    let answers = || {
        let end = Instant::now() + Duration::from_secs(30);
        while listed().code() != Some(0) {
            assert!(Instant::now() < end, "{:?}", listed());
        }
        assert!(listed().out.contains("lan"));
    };
    answers();
    let of_proxy = format!("pkill -9 -f '[k]v proxy.*{}'", socket.display());
    ready.host.sh(&of_proxy);
    answers();
}
