//! A macvlan in a Docker container, which has no link on the host to identify it by.

use super::engine::Engine;
use crate::support::{Host, needs};

/// A host with a NIC that leads to 10.0.0.1.
fn host() -> Host {
    let host = Host::new();
    let lan = host.add_container("lan");
    host.sh(&format!(
        "ip link add nic0 type veth peer name eth0 netns {} && ip link set nic0 up",
        lan.netns_path()
    ));
    lan.sh("ip address add 10.0.0.1/24 dev eth0 && ip link set eth0 up");
    host
}

#[test]
fn macvlan_is_repaired_after_a_restart_and_released_with_its_container() {
    if !needs("macvlan") {
        return;
    }
    let (engine, host) = (Engine::docker(), host());
    let netpipe = |line: &str| host.command(line).env("NETPIPE_ENGINE", &engine.url).run();
    let web = engine.run("--network none");
    netpipe(&format!("attach {} nic0 10.0.0.5/24", web.name)).status(0);
    assert!(web.can_ping("10.0.0.1"));
    netpipe("list").status(0).stdout_has("up");
    web.run_cli("restart -t 2");
    netpipe("list").status(0).stdout_has("missing");
    netpipe("check").status(1).stdout_has("the target has a new network namespace");
    netpipe("check --repair").status(0).stdout_has("repaired");
    assert!(web.can_ping("10.0.0.1"));
    netpipe("check").status(0);
    web.run_cli("stop -t 2");
    netpipe("list").status(0).stdout_has("missing");
    netpipe("gc").status(0).stdout("nothing to collect\n");
    drop(web);
    netpipe("gc").status(0).stdout_has("released, the target no longer exists");
    netpipe("list --json").status(0).stdout("[]\n");
}

#[test]
fn macvlan_detach_fails_while_the_engine_is_unreachable() {
    if !needs("macvlan") {
        return;
    }
    let (engine, host) = (Engine::docker(), host());
    let netpipe = |line: &str| host.command(line).env("NETPIPE_ENGINE", &engine.url).run();
    let web = engine.run("--network none");
    let proxy = super::proxy::start(&host, &engine, |_| {});
    let away = |line: &str| host.command(line).env("NETPIPE_ENGINE", &proxy).run();
    away(&format!("attach {} nic0 10.0.0.5/24", web.name)).status(0);
    std::fs::remove_file(host.directory().join("proxy.sock")).unwrap();
    away("list").status(0).stdout_has("unknown");
    away(&format!("detach {}", web.name))
        .status(1)
        .stderr_has("the link is in the target")
        .stderr_has("hint: repeat the command when the engine is up");
    assert!(web.can_ping("10.0.0.1"));
    netpipe(&format!("detach {}", web.name)).status(0);
    assert!(!web.can_ping("10.0.0.1"));
    netpipe("list --json").status(0).stdout("[]\n");
}
