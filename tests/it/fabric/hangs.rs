//! The fabric's processes are replaced when they hang, also without systemd.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::scene::FabricFixture;
use crate::support::poll::until_within;

/// Freezes the only manager's processes whose command line has one of `words`, and waits for their
/// replacements.
fn are_replaced(words: &[&str]) {
    let scene = FabricFixture::with_joined_hosts(1, 1, "");
    scene.await_healthy_with_voters(1, "h1");
    let before = scene.host_pids(1);
    let is_meant = |pid: &&Pid| {
        let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split('\0').any(|word| words.contains(&word))
    };
    let (frozen, others): (Vec<Pid>, Vec<Pid>) = before.iter().partition(is_meant);
    assert_eq!(frozen.len(), words.len());
    for pid in &frozen {
        kill(*pid, Signal::SIGSTOP).unwrap();
    }
    // `netpipe status` checks several times, so the watchdog could act first.
    assert_eq!(scene.fabric_status(1)["faults"][0]["code"], "store-hangs");
    until_within(Duration::from_mins(1), "a frozen process stays", || {
        scene.host_pids(1).iter().all(|pid| !frozen.contains(pid))
    });
    scene.await_healthy_with_voters(1, "h1");
    scene.run_until_ok(1, "network add later");
    let after = scene.host_pids(1);
    assert!(others.iter().all(|pid| after.contains(pid)));
}

#[test]
fn a_frozen_member_is_restarted() {
    are_replaced(&["serve"]);
}

#[test]
fn frozen_controller_and_member_are_both_restarted() {
    are_replaced(&["controller", "serve"]);
}
