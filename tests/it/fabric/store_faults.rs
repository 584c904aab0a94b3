//! `status` names the cause of the store's outage, and its remedy works.

use std::fs;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};

use nix::sys::signal::Signal;

use super::backups::list_daily_backups;
use super::scene::{FAILOVER_TIMEOUT, FabricFixture};
use crate::support::poll::until_within;

/// Waits until `status` on a host fails with this code, and returns the remedy.
#[track_caller]
fn find_remedy(scene: &FabricFixture, number: usize, code: &str) -> String {
    let hint = until_within(FAILOVER_TIMEOUT, code, || {
        let run = scene.netpipe(number, "status --json");
        let status: serde_json::Value = serde_json::from_str(&run.out).unwrap();
        let mut all = status["problems"].as_array().unwrap().iter();
        let found = all.find(|it| it["code"] == code && run.code() == Some(1));
        found.map(|it| it["hint"].as_str().unwrap().to_owned()).ok_or(run)
    });
    assert_eq!(hint.contains("restore"), code == "store-damaged", "{hint}");
    hint
}

fn damage(scene: &FabricFixture, number: usize, file: &str) {
    scene.kill_host_processes(number);
    let path = scene.fabric_file_path(number, "member").join(file);
    let file = fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&[0x5a; 8192], 0).unwrap();
}

#[test]
fn status_advises_no_restore_for_a_stopped_agent_firewall_or_wrong_clock() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.await_healthy_with_voters(2, "h1");
    scene.wan.router_sh(
        "nft 'add table inet cut; add chain inet cut store { type filter hook forward priority 0; }; \
         add rule inet cut store tcp dport 7471-7473 drop'",
    );
    assert!(find_remedy(&scene, 2, "store-blocked").contains("7471 to 7473"));
    super::outage::unblock_tcp_ports(&scene);

    scene.stop_agent(1, Signal::SIGTERM);
    assert!(find_remedy(&scene, 2, "store-stopped").starts_with("on h1: systemctl start"));

    // First the manager refuses the host's certificate, and then the host refuses the manager's.
    let (program, wrapper) =
        (crate::checkout::netpipe_binary(), scene.host(1).directory().join("late"));
    for offset in ["-2d", "+60d"] {
        let line = format!("faketime -m --exclude-monotonic -f {offset} {program}");
        fs::write(&wrapper, format!("#!/bin/sh\nexec {line} \"$@\"\n")).unwrap();
        fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)).unwrap();
        scene.set_netpipe_binary(1, wrapper.to_str().unwrap());
        scene.start_agent(1);
        assert!(find_remedy(&scene, 2, "clock-wrong").contains("on h1"));
        scene.kill_host_processes(1);
    }
    scene.set_netpipe_binary(1, program);
    scene.start_agent(1);
    scene.run_until_ok(2, "status");
}

#[test]
fn status_passes_right_after_restoring_from_a_damaged_log() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    // The day's first backup is older than the join, and a restore waits only for the hosts in its backup.
    let has_h2 = |path| fs::read_to_string(path).is_ok_and(|it| it.contains("192.0.2.2"));
    until_within(FAILOVER_TIMEOUT, "a daily backup", || {
        let mut all = list_daily_backups(&scene, 1);
        all.pop().is_some_and(has_h2) && all.is_empty()
    });
    damage(&scene, 1, "log/0000000001.log");
    scene.start_agent(1);
    let remedy = find_remedy(&scene, 1, "store-damaged");
    find_remedy(&scene, 2, "store-stopped");
    scene.netpipe(1, remedy.split_once(": netpipe ").unwrap().1).status(0);
    (1..=2).for_each(|number| drop(scene.netpipe(number, "status").status(0)));
}

#[test]
fn status_passes_right_after_recovering_from_two_damaged_databases() {
    let scene = FabricFixture::with_joined_hosts(3, 3, "");
    (1..=3).for_each(|number| scene.await_healthy_with_voters(number, "h1 h2 h3"));
    (2..=3).for_each(|number| damage(&scene, number, "state"));
    (2..=3).for_each(|number| scene.start_agent(number));
    assert!(find_remedy(&scene, 2, "store-damaged").contains("fabric init --recover"));
    scene.netpipe(1, "fabric init --recover").status(0);
    (1..=3).for_each(|number| drop(scene.netpipe(number, "status").status(0)));
}
