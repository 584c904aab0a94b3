//! A voter counts only while its member works, and a fabric has one store whatever its former voters do.

use std::fs;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::recovery::change_host_address;
use super::scene::{FAILOVER_TIMEOUT, FabricFixture, assert_reachability_matrix};
use crate::support::poll::until_within;

fn three_voters() -> FabricFixture {
    let scene = FabricFixture::with_joined_hosts(3, 3, "");
    (1..=3).for_each(|number| scene.await_healthy_with_voters(number, "h1 h2 h3"));
    scene.add_tenant_network(1, "acme", "");
    scene
}

fn freeze_member(scene: &FabricFixture, number: usize) {
    let is_member = |pid: &Pid| {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.contains("--listen-peer")
    };
    let found = scene.host_pids(number).into_iter().find(is_member);
    // Do not freeze the member that has replaced it.
    if let Some(pid) = found.filter(|_| count_member_backups(scene, number) == 0) {
        let _ = kill(pid, Signal::SIGSTOP);
    }
}

/// The number of members whose data a host has moved aside.
pub fn count_member_backups(scene: &FabricFixture, number: usize) -> usize {
    let all = fs::read_dir(scene.host(number).state_dir().join("backups"));
    let all = all.into_iter().flatten().flatten();
    all.filter(|entry| entry.path().join("member.json").exists()).count()
}

#[test]
fn a_voter_from_an_old_disk_catches_up_and_a_frozen_one_is_replaced() {
    let scene = three_voters();
    let member = scene.fabric_file_path(3, "member").display().to_string();
    scene.kill_host_processes(3);
    scene.host(3).sh(&format!("cp -a {member} {member}.image"));
    scene.start_agent(3);
    let all: Vec<_> =
        (1..=3).map(|number| scene.start_container(number, "acme", 10 + number as u8)).collect();
    scene.await_healthy_with_voters(1, "h1 h2 h3");
    scene.kill_host_processes(3);
    scene.host(3).sh(&format!("rm -r {member}; mv {member}.image {member}"));
    scene.start_agent(3);
    scene.await_healthy_with_voters(1, "h1 h2 h3");

    // The store now needs the vote of h3.
    freeze_member(&scene, 2);
    scene.run_until_ok(1, "network add later");
    let status = scene.netpipe(1, "fabric status").status(1);
    status.stdout_has("h2: its copy of the store");
    until_within(FAILOVER_TIMEOUT, "the frozen member stays", || {
        // A restart does not fix the member, because it is frozen again.
        freeze_member(&scene, 2);
        (count_member_backups(&scene, 2) == 1).ok_or("in place")
    });
    scene.await_healthy_with_voters(2, "h1 h2 h3");
    scene.kill_host_processes(1);
    scene.start_container(3, "acme", 20).assert_reaches(&all[1]);
}

#[test]
fn abandoned_voters_do_not_form_a_second_store() {
    let scene = three_voters();
    scene.kill_host_processes(2);
    scene.kill_host_processes(3);
    scene.netpipe(1, "fabric init --recover").status(0);
    scene.run_until_ok(1, "host del h2");
    let first = scene.start_container(1, "acme", 5);
    // Isolate h1, so that h2 and h3 find each other first, and form a majority of the old voters.
    let wall = "nft 'add table inet t; add chain inet t i { type filter hook input priority 0; }; \
                add chain inet t o { type filter hook output priority 0; }; \
                add rule inet t i iifname up0 drop; add rule inet t o oifname up0 drop'";
    scene.host(1).sh(wall);
    scene.start_agent(2);
    scene.start_agent(3);
    scene.run_until_ok(3, "network add stale");
    scene.host(1).sh("nft delete table inet t");
    until_within(FAILOVER_TIMEOUT, "a former voter keeps its member", || {
        let left = [2, 3].map(|number| count_member_backups(&scene, number));
        (left == [1, 1]).ok_or(left)
    });
    // The host that was not removed uses the recovered store.
    scene.start_container(3, "acme", 6).assert_reaches(&first);
    scene.run_until_ok(3, "ip list").stdout_has("h1/netns:acme-5");
    let refused = scene.netpipe(2, "network add never");
    assert_ne!(refused.code(), Some(0));
}

#[test]
fn fabric_recovers_after_all_voters_change_their_addresses() {
    let scene = three_voters();
    let all = [scene.start_container(1, "acme", 5), scene.start_container(3, "acme", 6)];
    (1..=3).for_each(|number| scene.kill_host_processes(number));
    for number in 1..=3 {
        change_host_address(&scene, number, 30);
        scene.start_agent(number);
    }
    scene.netpipe(1, "fabric status").status(1).stdout_has("have new addresses");
    let recovered = scene.netpipe(1, "fabric init --recover --json").status(0).json();
    for number in [2, 3] {
        scene
            .run_until_ok(number, &format!("fabric join {}", recovered["token"].as_str().unwrap()));
    }
    scene.await_healthy_with_voters(2, "h1 h2 h3");
    assert_reachability_matrix(&all);
}

#[test]
fn a_snapshot_that_is_restored_in_the_members_place_becomes_the_store() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(2, "acme", "");
    let file = scene.host(1).directory().join("saved.db").display().to_string();
    scene.run_until_ok(1, &format!("kv snapshot save {file}"));
    scene.kill_host_processes(1);
    let member = scene.fabric_file_path(1, "member");
    fs::remove_dir_all(&member).unwrap();
    scene.start_agent(1);
    let lost = scene.netpipe(1, "fabric init --recover").status(1);
    lost.stderr_has("has lost its copy").stderr_has("netpipe fabric restore");
    scene.kill_host_processes(1);
    let peer = "https://192.0.1.2:7473";
    scene.run_until_ok(
        1,
        &format!(
            "kv snapshot restore {file} --name h1 --data-dir {} --initial-cluster h1={peer} \
         --initial-advertise-peer-urls {peer}",
            member.display()
        ),
    );
    scene.start_agent(1);
    scene.start_container(2, "acme", 6).assert_reaches(&scene.start_container(1, "acme", 5));
    scene.await_healthy_with_voters(2, "h1");
    assert_eq!(count_member_backups(&scene, 1), 0);
}

#[test]
fn a_fabric_without_a_manager_gets_one() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.await_healthy_with_voters(2, "h1");
    scene.netpipe(1, "host del h22 --force").status(4);
    let key = "/netpipe/v1/fabric/nodes/h1";
    let node = scene.run_until_ok(1, &format!("kv get {key} --print-value-only")).out;
    let dismissed = node.trim().replace("\"manager\":true", "\"manager\":false");
    assert_ne!(dismissed, node.trim());
    scene.netpipe(1, ["kv", "put", key, &dismissed]).status(0);
    scene.await_healthy_with_voters(2, "h1");
    scene.kill_host_processes(1);
    let refused = scene.netpipe(2, "network add never").status(1);
    refused.stderr_has("`netpipe fabric status` shows how to fix this");
}

#[test]
fn a_voter_that_has_missed_a_new_ca_recovers_the_only_store() {
    let scene = three_voters();
    scene.stop_agent(3, Signal::SIGTERM);
    scene.run_until_ok(1, "fabric rotate-ca");
    scene.kill_host_processes(1);
    scene.kill_host_processes(2);
    scene.start_agent(3);
    scene.netpipe(3, "fabric init --recover").status(0);
    let first = scene.start_container(3, "acme", 5);
    scene.start_agent(1);
    scene.start_agent(2);
    until_within(FAILOVER_TIMEOUT, "a former voter keeps its member", || {
        let left = [1, 2].map(|number| count_member_backups(&scene, number));
        (!left.contains(&0)).ok_or(left)
    });
    scene.await_healthy_with_voters(1, "h1 h2 h3");
    scene.start_container(2, "acme", 6).assert_reaches(&first);
}
