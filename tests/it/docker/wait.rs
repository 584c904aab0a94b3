//! `--wait` waits for the container to run, using the engine's events, with a timeout.

use std::process::Child;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::engine::{Container, Engine};
use super::proxy;
use crate::support::{Host, RunOutput};

const LIMIT: Duration = Duration::from_secs(60);

/// Starts `attach --wait` through a proxy that reports each request.
fn waiting(host: &Host, engine: &Engine, web: &Container<'_>) -> (Child, Receiver<String>) {
    let (tell, told) = channel();
    let url = proxy::start(host, engine, move |text| {
        let line = text.lines().next().unwrap_or_default().to_owned();
        let _ = tell.send(line);
    });
    let line = format!("attach {} br0 10.0.0.5/24 --wait=30", web.name);
    let call = host.command(&line).env("NETPIPE_ENGINE", &url);
    (call.spawn_piped(), told)
}

fn await_request(told: &Receiver<String>, path: &str) {
    let end = Instant::now() + LIMIT;
    loop {
        let left = end.saturating_duration_since(Instant::now());
        let line = told.recv_timeout(left).expect("no such request");
        if line.contains(path) {
            return;
        }
    }
}

#[test]
fn wait_returns_when_the_container_starts() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.create("--network none");
    let (child, told) = waiting(&host, &engine, &web);
    await_request(&told, "/events");
    web.run_cli("start");
    RunOutput::wait(child, "attach", LIMIT).status(0).stdout_has("attached:");
    assert!(web.sh("ip -br address show eth1").contains("10.0.0.5/24"));
    // netpipe does not poll: it inspects the container again only after an event.
    let further = told.try_iter().filter(|line| line.contains("/json"));
    assert!(further.count() <= 2);
}

#[test]
fn wait_accepts_a_container_that_is_created_later() {
    let (engine, host) = (Engine::docker(), Host::new());
    let name = Engine::unique_name();
    let (tell, told) = channel();
    let url = proxy::start(&host, &engine, move |text| {
        let _ = tell.send(text.lines().next().unwrap_or_default().to_owned());
    });
    let line = format!("attach {name} br0 10.0.0.5/24 --wait=30");
    let child = host.command(&line).env("NETPIPE_ENGINE", &url).spawn_piped();
    await_request(&told, "/events");
    let web = engine.create_named(&name, "--network none");
    web.run_cli("start");
    RunOutput::wait(child, "attach", LIMIT).status(0);
}

#[test]
fn start_between_inspect_and_event_subscription_is_not_missed() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.create("--network none");
    let (name, docker) = (web.name.clone(), Engine::docker());
    // The request for events is held up until the container has started.
    let url = proxy::start(&host, &engine, move |text| {
        if text.contains("/events") {
            docker.run_cli(&format!("start {name}")).status(0);
        }
    });
    let line = format!("attach {} br0 10.0.0.5/24 --wait=20", web.name);
    let start = Instant::now();
    host.command(&line).env("NETPIPE_ENGINE", &url).run().status(0).stdout_has("attached:");
    assert!(start.elapsed() < Duration::from_secs(15));
}

#[test]
fn wait_returns_for_a_running_container() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.run("--network none");
    let line = format!("attach {} br0 10.0.0.5/24 --wait", web.name);
    let call = host.command(&line).env("NETPIPE_ENGINE", &engine.url);
    call.run().status(0);
}

#[test]
fn wait_fails_after_its_timeout() {
    let (engine, host) = (Engine::docker(), Host::new());
    let web = engine.create("--network none");
    let before = host.snapshot();
    let line = format!("attach {} br0 10.0.0.5/24 --wait=1", web.name);
    let start = Instant::now();
    host.command(&line)
        .env("NETPIPE_ENGINE", &engine.url)
        .run()
        .status(1)
        .stderr_has("did not start within 1 second")
        .stderr_has("hint: start it, or wait longer with --wait=SECONDS");
    assert!(start.elapsed() >= Duration::from_secs(1));
    before.assert_same(&host.snapshot());
}

#[test]
fn signal_interrupts_the_wait() {
    for (signal, status) in [(Signal::SIGINT, 130), (Signal::SIGTERM, 143)] {
        let (engine, host) = (Engine::docker(), Host::new());
        let web = engine.create("--network none");
        let before = host.snapshot();
        let (child, told) = waiting(&host, &engine, &web);
        await_request(&told, "/events");
        kill(Pid::from_raw(child.id().cast_signed()), signal).unwrap();
        RunOutput::wait(child, "attach", LIMIT).status(status);
        before.assert_same(&host.snapshot());
    }
}
