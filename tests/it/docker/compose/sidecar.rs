//! The sidecar without the provider: its hooks attach the containers.

use super::project::{Project, import_image};
use crate::checkout::repo_root;
use crate::converge::agent::Agent;
use crate::docker::engine::Engine;
use crate::support::poll::until;

fn text(bridge: &str, hook: &str) -> String {
    format!(
        "
services:
  web: {{ image: local/busybox, network_mode: none, init: true }}
  netpipe:
    extends: {{ file: {}/examples/compose/provider/netpipe.yaml, service: netpipe }}
    depends_on:
      web: {{ condition: service_started, restart: true }}
    post_start:
      - command: [netpipe, attach, '${{COMPOSE_PROJECT_NAME}}-web-1', {bridge}, {hook}]
    pre_stop:
      - command: [netpipe, detach, '${{COMPOSE_PROJECT_NAME}}-web-1']
",
        repo_root().display()
    )
}

#[test]
fn hooks_alone_attach_and_detach_a_service() {
    let engine = Engine::docker();
    let host = engine.host();
    import_image(&engine, &host);
    let project = Project::new(&engine, &host, &text("br-side", "10.51.0.5/24, 'fd51::5/64'"));
    project.compose_ok("up -d");
    project.assert_wired(1);
    // The link-local address is tentative for a second after each start.
    let inside = |project: &Project<'_>| {
        let shown = project.exec("web", "ip -o address show eth1").out;
        shown.replace("tentative ", "")
    };
    let first = inside(&project);
    assert!(first.contains("10.51.0.5/24") && first.contains("fd51::5/64"), "{first}");
    // An engine that kills a container runs no hook; the next `up` starts it with them.
    project.compose_ok("kill web");
    project.compose_ok("up -d");
    project.compose_ok("restart -t 1 web");
    project.assert_wired(1);
    assert_eq!(inside(&project), first);
    // A new container in the place of the old one.
    project.compose_ok("up -d -t 1 --force-recreate");
    project.assert_wired(1);
    assert_eq!(inside(&project), first);
    project.compose_ok("down -t 1");
    project.assert_gone();
    project.assert_no_link("br-side");
}

#[test]
fn a_failed_hook_logs_its_reason_and_runs_again() {
    let engine = Engine::docker();
    let host = engine.host();
    import_image(&engine, &host);
    let project = Project::new(&engine, &host, &text("'net:side'", "10.51.0.5/24"));
    for attempt in 1..=2 {
        let run = project.compose("up -d");
        run.status(1).stderr_has("hook exited with status");
        until("the sidecar still runs", || {
            project.compose_ok("ps -q netpipe").out.trim().is_empty()
        });
        let log = project.compose_ok("logs netpipe").out;
        assert_eq!(log.matches("no such network: side").count(), attempt, "{log}");
    }
    let add = "network add side --subnet 10.51.0.0/24 --bridge br-side2";
    project.netpipe(add).status(0);
    project.compose_ok("up -d");
    project.assert_wired(1);
    // A user's command is no hook: it shows its own error, and the sidecar stays to run `pre_stop`.
    let run = project.exec("netpipe", "netpipe network show other");
    run.stderr_has("no such network: other");
    // After the hooks have run, neither `docker exec` nor a failure that a script tolerates stops
    // the sidecar.
    until("the sidecar still waits for hooks", || {
        project.compose_ok("logs netpipe").out.contains("done: ")
    });
    let sidecar = project.compose_ok("ps -q netpipe").out;
    let exec = |line| engine.run_cli(&format!("exec {} {line}", sidecar.trim()));
    exec("netpipe --json network show other").stderr_has("no such network: other");
    project
        .exec("netpipe", "echo 'netpipe attach x net:other || true' >/run/sidecar/hook")
        .status(0);
    exec("sh /run/sidecar/hook").status(0).stderr_has("error: ");
    project.compose_ok("down -t 1");
    project.netpipe("network del side").status(0);
    project.assert_gone();
    project.assert_no_link("br-side2");
}

/// The sidecar has the engine's socket at a path that the host does not have.
#[test]
fn repair_reattaches_a_recreated_service() {
    let engine = Engine::docker();
    let host = engine.host();
    import_image(&engine, &host);
    let project = Project::new(&engine, &host, &text("br-side3", "10.51.0.5/24"));
    project.compose_ok("up -d");
    let update = || project.compose_ok("up -d -t 0 --force-recreate web");
    let address = || project.exec("web", "ip address | grep 10.51.0.5/24");
    update();
    project.exec("netpipe", "netpipe check --repair").status(0);
    address().status(0);

    // The record outlasts a container that does not get to run.
    project.compose_ok("up -t 0 --no-start --force-recreate web");
    project.netpipe("gc").status(0);
    let agent = Agent::start_with(&host, &[("NETPIPE_ENGINE", &engine.url)]);
    update();
    until("the new container has no link", || address().into_result());
    drop(agent);

    // 0.4.0 recorded the sidecar's /var/run/docker.sock, which on the host has a symbolic link in it.
    let socket = engine.url.strip_prefix("unix://").unwrap();
    let link = host.directory().join("docker.sock");
    std::os::unix::fs::symlink(socket, &link).unwrap();
    assert!(host.dump_store().iter().any(|(_, it)| it.contains(socket)));
    host.rewrite_store_values(|record| record.replace(socket, link.to_str().unwrap()));
    update();
    project.netpipe("check --repair").status(0);
    address().status(0);
}
