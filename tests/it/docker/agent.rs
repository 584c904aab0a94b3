//! The agent, with engines that stop and restart.

use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::engine::{Engine, PrivateEngine};
use super::proxy;
use crate::dhcp::server::LoggingProcess;
use crate::support::Host;

/// systemd keeps Docker's socket open, and starts Docker on any connection.
#[test]
fn stopped_socket_activated_engine_gets_no_requests() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.run("--network none");
    let listener = host.namespaces().run(|| UnixListener::bind("/run/docker.sock"));
    let asked = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&asked);
    proxy::serve(listener.unwrap(), &engine, move |_| {
        count.fetch_add(1, Ordering::SeqCst);
    });
    let own = std::process::id();
    host.sh(&format!("mkdir -p /run/systemd/system && echo {own} > /run/docker.pid"));
    host.add_container("other");
    for line in [
        format!("attach {} br0 10.7.0.5/24", web.name),
        "attach netns:other br0 10.7.0.6/24".into(),
    ] {
        host.netpipe(line).status(0);
    }
    let ends = host.netpipe("list --json").status(0).json();
    let delete = |target: &str| {
        let mut ends = ends.as_array().unwrap().iter();
        let end = ends.find(|one| one["target"] == target).unwrap();
        let name = end["host_ifname"].as_str().unwrap();
        host.sh(&format!("ip link del {name}"));
    };
    let agent = LoggingProcess::start(host.command("agent"));
    // Repairs that need no engine run first, so only the second one proves that all earlier events
    // were handled.
    let settle = || {
        for _ in 0..2 {
            delete("netns:other");
            agent.wait_for_line("repaired: netns:other eth1 `");
        }
    };
    agent.wait_for_line("connected: /var/run/docker.sock");
    host.netpipe("agent status")
        .status(0)
        .stdout_has("/var/run/docker.sock connected\n")
        .stdout_has("/run/podman/podman.sock waited for\n");
    delete(&web.name);
    agent.wait_for_line(&format!("repaired: {}", web.name));
    settle();

    // Docker closes its API before it stops its containers, and ends after that.
    host.sh("echo 1 > /run/docker.pid");
    let before = asked.load(Ordering::SeqCst);
    delete(&web.name);
    settle();
    assert_eq!(asked.load(Ordering::SeqCst), before);
    host.netpipe("agent status").status(0).stdout_has("/var/run/docker.sock waited for\n");
}

#[test]
fn agent_reconnects_to_an_engine_behind_a_symlink() {
    let private = PrivateEngine::start(None);
    let engine = Engine::in_directory(&private.directory());
    let host = engine.host();
    let link = host.directory().join("docker.sock");
    let socket = engine.url.strip_prefix("unix://").unwrap();
    std::os::unix::fs::symlink(socket, &link).unwrap();
    let url = format!("unix://{}", link.display());
    let agent = LoggingProcess::start(host.command("agent").env("NETPIPE_ENGINE", url));
    agent.wait_for_line("connected");
    private.run_engine_script(&["restart"]);
    agent.wait_for_line("connected");
}
