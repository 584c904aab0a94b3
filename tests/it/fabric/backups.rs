//! A fabric is restored from a backup on any machine, without disturbing its containers.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use nix::sys::signal::{Signal, kill};

use super::give_back::{ETCD_URL, STORE_HOST, start_etcd};
use super::scene::{FAILOVER_TIMEOUT, FabricFixture, assert_reachability_matrix};
use super::traffic::{BackgroundTraffic, NumberedUdpStream};
use super::voters::count_member_backups;
use crate::support::poll::until_within;

pub(super) fn back_up(scene: &FabricFixture, number: usize) -> String {
    let file = scene.host(number).directory().join("fabric.backup");
    let file = file.display().to_string();
    scene.run_until_ok(number, &format!("fabric backup {file}"));
    file
}

pub(super) fn list_daily_backups(scene: &FabricFixture, number: usize) -> Vec<PathBuf> {
    let all = fs::read_dir(scene.host(number).state_dir().join("backups"));
    let all = all.into_iter().flatten().flatten().map(|entry| entry.path());
    all.filter(|path| path.extension().is_some_and(|ending| ending == "backup")).collect()
}

/// Waits until a host has saved `text` in a fabric file, from which it would inform a restoring host.
pub(super) fn knows(scene: &FabricFixture, number: usize, (file, text): (&str, &str)) {
    until_within(FAILOVER_TIMEOUT, "the host has not saved it", || {
        let saved = fs::read_to_string(scene.fabric_file_path(number, file)).unwrap_or_default();
        saved.contains(text).ok_or(saved)
    });
}

pub(super) fn destroy_store(scene: &FabricFixture, voters: &[usize]) {
    for number in voters {
        scene.kill_host_processes(*number);
    }
    for number in voters {
        fs::remove_dir_all(scene.fabric_file_path(*number, "member")).unwrap();
    }
}

#[test]
fn a_new_machine_restores_the_fabric_and_no_packet_is_lost() {
    let scene = FabricFixture::with_joined_hosts(5, 3, "");
    scene.await_healthy_with_voters(1, "h1 h2 h3");
    scene.add_tenant_network(1, "acme", "");
    scene.run_until_ok(1, "ip reserve acme 10.1.0.200 --note printer");
    let mut all = vec![scene.start_container(2, "acme", 5)];
    let leaver = scene.start_container(3, "acme", 9);
    let (token, file) = (scene.create_join_token(""), back_up(&scene, 1));

    // These changes are not in the backup.
    scene.join_fabric(4, &token);
    scene.run_until_ok(3, "fabric leave");
    scene.await_healthy_with_voters(2, "h1 h2 h4");
    scene.add_tenant_network(4, "emca", "");
    all.extend([
        scene.start_container(4, "acme", 6),
        scene.start_container(2, "emca", 7),
        scene.start_container(4, "emca", 8),
    ]);
    assert_reachability_matrix(&all);
    knows(&scene, 2, ("mesh.json", "10.1.0.8"));
    let pairs = [(0, 1), (1, 0), (2, 3), (3, 2)].map(|(from, to)| (&all[from], &all[to]));
    let traffic = BackgroundTraffic::start(
        pairs.map(|(from, to)| NumberedUdpStream::open(from, to, to.ips[0], 0)).into(),
    );

    destroy_store(&scene, &[1, 2, 4]);
    scene.start_agent(2);
    scene.start_agent(4);
    let restored = scene.netpipe(5, format!("fabric restore {file} --json")).status(0).json();
    assert_eq!(restored["missing"], serde_json::json!(["h1"]));
    scene.start_agent(5);
    scene.run_until_ok(5, "host del h1");
    scene.await_healthy_with_voters(4, "h2 h4 h5");
    let addresses = scene.run_until_ok(5, "ip list");
    addresses.stdout_has("printer").stdout_has("h4/netns:emca-8").stdout_lacks("h3/");
    all.push(scene.start_container(5, "emca", 10));
    assert_reachability_matrix(&all);
    traffic.stop_and_assert_no_loss();
    assert_eq!(leaver.query_responder_name(all[0].ips[0]), None);
    scene.netpipe(3, format!("fabric join {token}")).status(1).stderr_has("the token");
}

#[test]
fn a_host_of_the_fabric_restores_it_and_the_old_voter_follows() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let mut all = vec![scene.start_container(1, "acme", 5)];
    let warning = "the store has one copy";
    scene.run_until_ok(2, "fabric status").stderr_has(warning);
    scene.netpipe(1, "doctor").stdout_has(warning);
    scene.netpipe(2, "fabric backup /tmp/never").status(1).stderr_has("run this on: h1");
    let file = back_up(&scene, 1);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(scene.fabric_status(2)["warnings"], serde_json::json!([]));
    let restore = format!("fabric restore {file}");
    scene.netpipe(2, &*restore).status(3).stderr_has("the fabric's store works");
    all.push(scene.start_container(2, "acme", 6));

    scene.kill_host_processes(1);
    scene.netpipe(2, "fabric init --recover").status(1).stderr_has("netpipe fabric restore");
    scene.netpipe(2, &*restore).status(0).stdout_has("restored: ").stderr_has("h1");
    all.push(scene.start_container(2, "acme", 7));
    scene.start_agent(1);
    scene.await_healthy_with_voters(1, "h2");
    assert_eq!((count_member_backups(&scene, 1), list_daily_backups(&scene, 1).len()), (1, 0));
    assert_reachability_matrix(&all);
}

#[test]
fn daily_backup_restores_a_reinstalled_manager_and_a_newer_host_rejoins() {
    let scene = FabricFixture::with_joined_hosts(2, 1, "");
    let file = scene.host(1).directory().join("copied");
    until_within(FAILOVER_TIMEOUT, "there is no daily backup", || {
        list_daily_backups(&scene, 1)
            .pop()
            .and_then(|first| fs::copy(first, &file).ok())
            .ok_or("none")
    });
    scene.join_fabric(2, &scene.create_join_token(""));
    scene.add_tenant_network(2, "acme", "");
    let later = scene.start_container(2, "acme", 6);
    knows(&scene, 2, ("mesh.json", "h2"));
    scene.cut_power(1);
    fs::remove_dir_all(scene.host(1).state_dir()).unwrap();
    scene.netpipe(1, format!("fabric restore {}", file.display())).status(0);
    scene.start_agent(1);
    scene.await_healthy_with_voters(2, "h1");
    scene.start_container(1, "acme", 5).assert_reaches(&later);
}

#[test]
fn restore_of_a_damaged_foreign_or_outdated_backup_changes_nothing() {
    let scene = FabricFixture::with_joined_hosts(4, 2, "");
    scene.await_healthy_with_voters(2, "h1");
    let (file, other) = (back_up(&scene, 1), scene.host(1).directory().join("other"));
    let whole = fs::read(&file).unwrap();
    let mut changed = whole.clone();
    changed[whole.len() / 2] ^= 1;
    for (bytes, cause) in
        [(&whole[..whole.len() / 2], "damaged"), (&changed, "damaged"), (b"text", "not a backup")]
    {
        fs::write(&other, bytes).unwrap();
        let refused = scene.netpipe(3, format!("fabric restore {}", other.display()));
        refused.status(1).stderr_has(cause).stderr_has("nothing has changed");
    }
    let kept = scene.netpipe(1, format!("fabric backup {}", other.display()));
    kept.status(3).stderr_has("is not a backup");
    assert_eq!(fs::read(&other).unwrap(), b"text");

    let restore = format!("fabric restore {file}");
    scene.netpipe(3, &*restore).status(3).stderr_has("the fabric's store works");
    scene.run_until_ok(4, "fabric init --transport vxlan");
    scene.netpipe(4, &*restore).status(3).stderr_has("a different fabric");
    scene.run_until_ok(1, "fabric rotate-ca");
    scene.run_until_ok(2, "fabric status").stderr_has("no usable backup");
    scene.kill_host_processes(1);
    for number in [2, 3] {
        scene.netpipe(number, &*restore).status(3).stderr_has("CA was replaced");
    }
    let left = ["fabric", "restore"].map(|name| scene.host(3).state_dir().join(name).exists());
    assert_eq!((left, scene.host_pids(3)), ([false; 2], Vec::new()));
}

/// Asserts that the CA's record listed `hosts` as holders when the etcd got the fabric's settings. A restore that is
/// interrupted there and repeated adds only its own host.
fn assert_ca_holders_precede_settings(scene: &FabricFixture, hosts: &[&str]) {
    let get = |arguments: &str| {
        let line = format!("kv get /netpipe/v1/fabric/{arguments} --endpoints {ETCD_URL}");
        scene.run_until_ok(STORE_HOST, &line)
    };

    let settings = get("settings -w json").json();
    let revision = settings["kvs"][0]["create_revision"].as_i64().unwrap();
    let ca_record = get(&format!("ca --rev {revision} --print-value-only")).json();
    let holders = ca_record["holders"].as_array().unwrap();
    for host in hosts {
        let node = get(&format!("nodes/{host} --print-value-only")).json();
        assert!(holders.contains(&node["key"]), "{host}: {ca_record}");
    }
}

/// Creates a fabric of `h1` and `h2` in the running etcd, with the tenant `acme`.
fn create_fabric_in_etcd(scene: &FabricFixture) {
    let token = scene.init_fabric(&format!("--kv {ETCD_URL}"));
    scene.start_agent(1);
    scene.join_fabric(2, &token);
    scene.add_tenant_network(1, "acme", "");
}

#[test]
fn restore_into_etcd_recovers_the_manager_and_the_records() {
    let scene = FabricFixture::new(STORE_HOST);
    let mut etcd = start_etcd(&scene);
    create_fabric_in_etcd(&scene);
    scene.run_until_ok(1, "ip reserve acme 10.1.0.200 --note printer");
    let restore = format!("fabric restore {}", back_up(&scene, 1));
    let mut all = vec![scene.start_container(2, "acme", 6)];
    scene.netpipe(2, &*restore).status(3).stderr_has("the fabric's store works");

    // The etcd has everything but the CA's key.
    scene.kill_host_processes(1);
    scene.run_until_ok(2, &restore);
    scene.run_until_ok(2, "host del h1");
    scene.run_until_ok(2, "fabric token");

    etcd.kill();
    let mut etcd = start_etcd(&scene);
    scene.netpipe(3, &*restore).status(0);
    assert_ca_holders_precede_settings(&scene, &["h2", "h3"]);
    scene.start_agent(3);
    scene.await_healthy_with_voters(2, "");
    all.push(scene.start_container(3, "acme", 7));
    assert_reachability_matrix(&all);
    scene.run_until_ok(3, "ip list").stdout_has("printer").stdout_has("h2/netns:acme-6");
    etcd.kill();
}

#[test]
fn restore_into_etcd_skips_attachments_that_a_running_host_removed() {
    let scene = FabricFixture::new(STORE_HOST);
    let mut etcd = start_etcd(&scene);
    create_fabric_in_etcd(&scene);
    let _containers = [6, 7].map(|last| scene.start_container(2, "acme", last));
    let restore = format!("fabric restore {}", back_up(&scene, 1));
    scene.run_until_ok(2, "detach netns:acme-7");
    let get = |arguments: &str| {
        let line = format!("kv get /netpipe/v1/{arguments} --endpoints {ETCD_URL}");
        scene.run_until_ok(STORE_HOST, &line)
    };

    etcd.kill();
    let mut etcd = start_etcd(&scene);
    until_within(FAILOVER_TIMEOUT, "h2 has not republished", || {
        let stored = get("attachments/ --prefix --keys-only").out;
        stored.contains("acme-6").ok_or(stored)
    });
    scene.run_until_ok(1, &restore);

    // Read the etcd as the import has left it. Whether h2 keeps a returned record depends on timing.
    let assert_import_lacks_attachment = || {
        let restore_record = get("fabric/restored -w json").json();
        let revision = &restore_record["kvs"][0]["mod_revision"];
        get(&format!(" --prefix --keys-only --rev {revision}"))
            .stdout_has("acme-6")
            .stdout_lacks("acme-7")
            .stdout_lacks("10.1.0.7");
    };
    assert_import_lacks_attachment();

    // A restore that is interrupted before its last steps has deleted the marks, and is repeated.
    for keys in ["fabric/settings", "marks/ --prefix"] {
        let line = format!("kv del /netpipe/v1/{keys} --endpoints {ETCD_URL}");
        scene.run_until_ok(STORE_HOST, &line);
    }
    scene.run_until_ok(1, &restore);
    assert_import_lacks_attachment();

    scene.await_healthy_with_voters(2, "");
    scene.run_until_ok(2, "ip list").stdout_has("acme-6").stdout_lacks("acme-7");
    etcd.kill();
}

#[test]
fn host_removed_after_the_backup_stays_locked_out() {
    let scene = FabricFixture::with_joined_hosts(4, 3, "");
    scene.await_healthy_with_voters(1, "h1 h2 h3");
    scene.add_tenant_network(1, "acme", "");
    let all = [scene.start_container(2, "acme", 5), scene.start_container(3, "acme", 6)];
    assert_reachability_matrix(&all);
    let file = back_up(&scene, 1);
    scene.kill_host_processes(3);
    scene.run_until_ok(1, "host del h3");
    scene.await_healthy_with_voters(2, "h1");
    knows(&scene, 2, ("removed.json", "h3"));
    scene.kill_host_processes(2);
    destroy_store(&scene, &[1]);
    scene.netpipe(4, format!("fabric restore {file}")).status(0);
    scene.start_agent(4);
    scene.start_agent(2);
    scene.start_container(4, "acme", 7).assert_reaches(&all[0]);
    assert_eq!(all[1].query_responder_name(all[0].ips[0]), None);
    let status = scene.netpipe(2, "fabric status").status(1);
    status.stdout_has("h3: it was removed, but the store still has it");
}

#[test]
fn rejoined_and_unknown_hosts_return_after_a_restore() {
    let scene = FabricFixture::with_joined_hosts(4, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let _before = scene.start_container(2, "acme", 5);
    let file = back_up(&scene, 1);
    scene.run_until_ok(2, "detach netns:acme-5");
    scene.run_until_ok(2, "fabric leave");
    scene.join_fabric(2, &scene.create_join_token(""));
    let again = scene.start_container(2, "acme", 6);
    // Only h3 itself will know that it has joined.
    knows(&scene, 2, ("mesh.json", "h1"));
    scene.kill_host_processes(2);
    scene.join_fabric(3, &scene.create_join_token(""));
    let unknown = scene.start_container(3, "acme", 7);
    knows(&scene, 3, ("mesh.json", "h3"));
    destroy_store(&scene, &[1]);
    scene.start_agent(2);
    scene.netpipe(4, format!("fabric restore {file}")).status(0);
    scene.start_agent(4);
    let token = scene.run_until_ok(4, "fabric token").out;
    scene.run_until_ok(3, &format!("fabric join {}", token.trim()));
    assert_reachability_matrix(&[again, unknown, scene.start_container(4, "acme", 8)]);
    scene.run_until_ok(4, "ip list").stdout_lacks("acme-5");
}

#[test]
fn a_failing_daily_backup_is_a_problem_on_each_host_until_it_works() {
    let scene = FabricFixture::new(2);
    let obstacle = scene.host(1).state_dir().join("backups");
    fs::create_dir_all(scene.host(1).state_dir()).unwrap();
    fs::write(&obstacle, "").unwrap();
    let token = scene.init_fabric("");
    scene.start_agent(1);
    scene.join_fabric(2, &token);

    for number in [1, 2] {
        let problem = until_within(FAILOVER_TIMEOUT, "status does not tell", || {
            let run = scene.netpipe(number, "status --json");
            let status: serde_json::Value = serde_json::from_str(&run.out).unwrap_or_default();
            let mut problems = status["problems"].as_array().into_iter().flatten();
            let found = problems.find(|it| it["code"] == "backup-failed" && run.code() == Some(1));
            found.cloned().ok_or(run)
        });
        assert_eq!(problem["host"], "h1");
        assert!(problem.to_string().contains("backups"), "{problem}");
    }

    fs::remove_file(obstacle).unwrap();
    scene.run_until_ok(1, "status");
    assert_eq!(list_daily_backups(&scene, 1).len(), 1);
}

#[test]
fn a_recovery_fails_if_the_member_is_set_aside_meanwhile() {
    let scene = FabricFixture::new(1);
    scene.init_fabric("");
    let frozen = scene.host_pids(1);
    for pid in &frozen {
        kill(*pid, Signal::SIGSTOP).unwrap();
    }

    let recovery = scene.call(1, "fabric init --recover").spawn_piped();
    until_within(FAILOVER_TIMEOUT, "there is no request", || {
        scene.fabric_file_path(1, "recover").exists()
    });
    // A host stores this when a manager reports a newer store.
    let path = scene.fabric_file_path(1, "membership.json");
    let mut membership: serde_json::Value =
        serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    membership["votes"] = false.into();
    membership["is_member_superseded"] = true.into();
    fs::write(path, membership.to_string()).unwrap();
    for pid in frozen {
        _ = kill(pid, Signal::SIGKILL);
    }
    scene.start_agent(1);

    crate::support::RunOutput::wait(recovery, "fabric init --recover", FAILOVER_TIMEOUT)
        .status(1)
        .stderr_has("the store is not recovered")
        .stderr_has("backups/member-")
        .stderr_has("netpipe fabric restore");
}
