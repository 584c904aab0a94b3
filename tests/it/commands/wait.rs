//! `netpipe wait`, run inside a container.

use std::fs;
use std::process::Child;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::checkout;
use crate::support::{Container, Host, RunOutput, TestCommand};

const SOON: Duration = Duration::from_secs(5);

/// Runs `wait` as a container's entry point would: without privileges or a store.
fn wait<'a>(container: &'a Container, args: &str) -> TestCommand<'a> {
    let program = checkout::netpipe_binary();
    TestCommand::new(container.namespaces(), program, format!("wait {args}"))
        .with_uid(65534)
        .env("NETPIPE_STATE_DIR", "/nonexistent")
}

/// For each subscription to link events in the container, the number of messages that it has lost.
fn subscriptions(container: &Container) -> Vec<u32> {
    let table =
        container.namespaces().run(|| fs::read_to_string("/proc/thread-self/net/netlink").unwrap());
    let rows = table.lines().map(|line| line.split_whitespace().collect());
    // sk Eth Pid Groups Rmem Wmem Dump Locks Drops Inode
    rows.filter(|row: &Vec<&str>| row[1] == "0")
        .filter(|row| u32::from_str_radix(row[3], 16).is_ok_and(|groups| groups & 1 != 0))
        .map(|row| row[8].parse().unwrap())
        .collect()
}

/// Starts `wait`, and returns once it has subscribed to link events.
fn started(container: &Container, args: &str) -> Child {
    let child = wait(container, args).spawn_piped();
    let late = Instant::now() + SOON;
    while subscriptions(container).is_empty() {
        assert!(Instant::now() < late, "no subscription within {SOON:?}");
        std::thread::yield_now();
    }
    child
}

fn send(child: &Child, signal: Signal) {
    kill(Pid::from_raw(child.id().cast_signed()), signal).unwrap();
}

#[test]
fn wait_returns_once_the_container_is_attached() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let child = started(&blue, "");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    RunOutput::wait(child, "wait", SOON).status(0).stdout("").stderr("");
    for args in ["-i eth1 --json", "--json"] {
        let told = wait(&blue, args).run().status(0).json();
        assert_eq!(told["ifname"], "eth1");
    }
}

#[test]
fn wait_waits_for_carrier_on_the_named_interface() {
    let host = Host::new();
    let blue = host.add_container("blue");
    blue.sh("ip link add lan0 type veth peer name far0");
    wait(&blue, "--ifname lan0 --timeout 0")
        .run()
        .status(1)
        .stderr("error: `lan0` is not ready: it is down\nhint: bring it up: ip link set lan0 up\n");
    blue.sh("ip link set lan0 up");
    wait(&blue, "--ifname lan0 --timeout 0").run().status(1).stderr_has("it has no carrier");
    let child = started(&blue, "--ifname lan0");
    blue.sh("ip link set far0 up");
    RunOutput::wait(child, "wait", SOON).status(0);
}

#[test]
fn wait_fails_after_its_timeout() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let begin = Instant::now();
    wait(&blue, "--timeout 1")
        .run()
        .status(1)
        .stderr_has("error: `np0` or `eth1` was not ready within 1 s: no such interface\nhint: ");
    assert!(begin.elapsed() >= Duration::from_secs(1));
    wait(&blue, "--timeout -1").run().status(2);
    wait(&blue, "-i not/a/name").run().status(2);
}

#[test]
fn wait_exits_with_130_on_sigint_and_143_on_sigterm() {
    let host = Host::new();
    let blue = host.add_container("blue");
    for (signal, status) in [(Signal::SIGINT, 130), (Signal::SIGTERM, 143)] {
        let child = started(&blue, "");
        send(&child, signal);
        RunOutput::wait(child, "wait", SOON).status(status);
    }
}

#[test]
fn wait_succeeds_despite_dropped_netlink_events() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let child = started(&blue, "");
    send(&child, Signal::SIGSTOP);
    let noise = "link set lo mtu 1500\nlink set lo mtu 1600\n".repeat(500);
    let file = host.directory().join("noise");
    fs::write(&file, noise).unwrap();
    blue.sh(&format!("ip -batch {}", file.display()));
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let lost = subscriptions(&blue);
    assert!(lost.iter().any(|drops| *drops > 0), "{lost:?}");
    send(&child, Signal::SIGCONT);
    RunOutput::wait(child, "wait", SOON).status(0).stderr("");
}
