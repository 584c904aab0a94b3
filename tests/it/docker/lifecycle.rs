//! Attachments of containers that restart, stop, are removed, or are recreated under the same name.

use super::engine::{Container, Engine};
use crate::support::{Host, RunOutput};

fn netpipe(host: &Host, engine: &Engine, line: &str) -> RunOutput {
    host.command(line).env("NETPIPE_ENGINE", &engine.url).run()
}

fn attached<'a>(host: &Host, engine: &'a Engine) -> Container<'a> {
    let web = engine.run("--network none");
    let line = format!("attach {} br0 10.0.0.5/24 fd00::5/64 --mac U:web", web.name);
    netpipe(host, engine, &line).status(0);
    web
}

#[test]
fn restart_causes_drift_and_repair_reattaches_the_container() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = attached(&host, &engine);
    let mac = |web: &Container<'_>| web.sh("ip -o link show eth1 | grep -o 'link/ether [^ ]*'");
    let first = mac(&web);
    netpipe(&host, &engine, "check").status(0);
    web.run_cli("restart -t 2");
    netpipe(&host, &engine, "check").status(1).stdout_has("the target has a new network namespace");
    netpipe(&host, &engine, "check --repair").status(0).stdout_has("repaired");
    let inside = web.sh("ip -br address show eth1");
    for address in ["10.0.0.5/24", "fd00::5/64"] {
        assert!(inside.contains(address), "{inside}");
    }
    assert_eq!(mac(&web), first);
    netpipe(&host, &engine, "check").status(0);
    netpipe(&host, &engine, "gc").status(0).stdout("nothing to collect\n");
}

#[test]
fn repeated_attach_reattaches_a_restarted_container() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = attached(&host, &engine);
    web.run_cli("restart -t 2");
    let line = format!("attach {} br0 10.0.0.5/24 fd00::5/64 --mac U:web", web.name);
    netpipe(&host, &engine, &line).status(0).stdout_has("repaired");
    netpipe(&host, &engine, "check").status(0);
}

#[test]
fn stopped_container_keeps_its_records_and_addresses() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = attached(&host, &engine);
    web.run_cli("stop -t 2");
    let store = host.dump_store();
    netpipe(&host, &engine, "gc").status(0);
    assert_eq!(host.dump_store(), store);
    netpipe(&host, &engine, "check")
        .status(1)
        .stdout_has("is not running")
        .stderr_has(&format!("hint: start the stopped containers: docker start {}", web.name));
    host.add_container("red");
    netpipe(&host, &engine, "attach netns:red br0 10.0.0.5/24").status(3).stderr_has(&web.name);
    netpipe(&host, &engine, &format!("detach {}", web.name))
        .status(0)
        .stdout_has("freed 10.0.0.5/24");
    assert_eq!(host.dump_store(), []);
}

#[test]
fn removed_container_is_detached_by_name_or_id() {
    for by_id in [false, true] {
        let (engine, host) = (Engine::docker(), Host::new());
        let web = attached(&host, &engine);
        web.run_cli("rm -f");
        let target = if by_id { &web.id[..12] } else { &web.name };
        netpipe(&host, &engine, &format!("show {target}")).status(0);
        netpipe(&host, &engine, &format!("detach {target}"))
            .status(0)
            .stdout_has(&format!("detached: {} eth1", web.name));
        assert_eq!(host.dump_store(), []);
        host.try_sh("ip link show br0").status(1);
    }
}

#[test]
fn gc_releases_a_removed_container() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = attached(&host, &engine);
    web.run_cli("rm -f");
    netpipe(&host, &engine, "gc")
        .status(0)
        .stdout(&format!("{} eth1: released, the target no longer exists\n", web.name));
    assert_eq!(host.dump_store(), []);
    host.try_sh("ip link show br0").status(1);
}

#[test]
fn recreated_container_is_reattached() {
    let (engine, host) = (Engine::docker(), Host::new());
    let old = attached(&host, &engine);
    old.run_cli("rm -f");
    let new = engine.create_named(&old.name, "--network none");
    netpipe(&host, &engine, "check --repair")
        .status(1)
        .stdout_has("another container has its name now, and is not running: start it");
    new.run_cli("start");
    // gc keeps the records of links that the container will get again.
    netpipe(&host, &engine, "gc").status(0).stdout("nothing to collect\n");
    netpipe(&host, &engine, "check")
        .status(1)
        .stdout_has("the target has a new network namespace")
        .stderr_has("`netpipe check --repair` restores them");
    netpipe(&host, &engine, "check --repair").status(0);
    assert!(new.sh("ip -br address show eth1").contains("10.0.0.5/24"));
    let line = format!("attach {} br0 10.0.0.5/24", new.name);
    netpipe(&host, &engine, &line).status(0).stdout_has("unchanged:");
    let report = host.netpipe("list --json").json();
    assert_eq!(report.as_array().unwrap().len(), 1);
    assert_eq!(report[0]["container"], new.id.as_str());
    netpipe(&host, &engine, "check").status(0);
}

#[test]
fn without_its_engine_a_container_can_still_be_detached() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = attached(&host, &engine);
    host.command(format!("detach {}", web.name))
        .env("NETPIPE_ENGINE", "unix:///no/such")
        .run()
        .status(0);
    assert_eq!(host.dump_store(), []);
    assert!(!web.sh("ip -br link").contains("eth1"));
}

#[test]
fn detach_fails_if_restoring_a_route_needs_an_unreachable_engine() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.run("");
    let before = web.sh("ip route show default");
    let line = format!("attach {} br0 10.88.2.5/24@10.88.2.1", web.name);
    netpipe(&host, &engine, &line).status(0);
    host.command(format!("detach {}", web.name))
        .env("NETPIPE_ENGINE", "unix:///no/such")
        .run()
        .status(1)
        .stderr_has("the container engine does not respond")
        .stderr_has("hint: repeat the command when the engine is up");
    netpipe(&host, &engine, &format!("detach {}", web.name)).status(0);
    assert_eq!(web.sh("ip route show default"), before);
    assert_eq!(host.dump_store(), []);
}

#[test]
fn gc_changes_nothing_while_the_engine_is_unreachable() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.run("--network none");
    let proxy = super::proxy::start(&host, &engine, |_| {});
    host.command(format!("attach {} br0 10.0.0.5/24", web.name))
        .env("NETPIPE_ENGINE", &proxy)
        .run()
        .status(0);
    std::fs::remove_file(host.directory().join("proxy.sock")).unwrap();
    let before = host.snapshot();
    host.command("gc").env("NETPIPE_ENGINE", &proxy).run().status(1);
    before.assert_same(&host.snapshot());
}

/// An unreachable engine does not prove that the container is gone.
#[test]
fn half_added_address_stays_reserved_while_the_engine_is_down() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.run("--network none");
    let proxy = super::proxy::start(&host, &engine, |_| {});
    let through = |line: &str| host.command(line).env("NETPIPE_ENGINE", &proxy);
    through(&format!("attach {} br0 10.0.0.5/24", web.name)).run().status(0);
    let extend = format!("attach {} br0 10.0.0.6/24 -i eth1", web.name);
    through(&extend).inject_fault("kill:2").run().assert_killed();
    assert!(web.sh("ip addr show eth1").contains("10.0.0.6/24"));
    host.add_container("red");
    std::fs::remove_file(host.directory().join("proxy.sock")).unwrap();
    let other = "attach netns:red br0 10.0.0.6/24";
    through(other).run().status(3).stderr_has(&format!("belongs to `eth1` on `{}`", web.name));
    // The next command that reaches the engine resolves it.
    let _again = super::proxy::start(&host, &engine, |_| {});
    through(&extend).run().status(0);
    through(other).run().status(3);
}
