//! A fabric comes back from a backup on any machine, and its containers notice nothing.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use super::give_back::{STORE, URL, start_etcd};
use super::scene::{FAILOVER, Scene, matrix};
use super::traffic::{Stream, Traffic};
use super::voters::set_aside;
use crate::support::poll::until_within;

fn back_up(scene: &Scene, number: usize) -> String {
    let file = scene.host(number).directory().join("fabric.backup");
    let file = file.display().to_string();
    scene.does(number, &format!("fabric backup {file}"));
    file
}

pub(super) fn daily(scene: &Scene, number: usize) -> Vec<PathBuf> {
    let all = fs::read_dir(scene.host(number).state_dir().join("backups"));
    let all = all
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    all.filter(|path| path.extension().is_some_and(|ending| ending == "backup"))
        .collect()
}

/// Waits until a host would tell a restoring host of this text.
fn knows(scene: &Scene, number: usize, (file, text): (&str, &str)) {
    until_within(FAILOVER, "the host has not saved it", || {
        let saved = fs::read_to_string(scene.file(number, file)).unwrap_or_default();
        saved.contains(text).then_some(()).ok_or(saved)
    });
}

fn destroy_store(scene: &Scene, voters: &[usize]) {
    voters.iter().for_each(|number| scene.kill(*number));
    for number in voters {
        fs::remove_dir_all(scene.file(*number, "member")).unwrap();
    }
}

#[test]
fn a_new_machine_restores_the_fabric_and_no_packet_is_lost() {
    let scene = Scene::joined(5, 3, "");
    scene.settles(1, "h1 h2 h3");
    scene.tenant(1, "acme", "");
    scene.does(1, "ip reserve acme 10.1.0.200 --note printer");
    let mut all = vec![scene.guest(2, "acme", 5)];
    let leaver = scene.guest(3, "acme", 9);
    let (token, file) = (scene.token(""), back_up(&scene, 1));

    // The backup has nothing of this.
    scene.join(4, &token);
    scene.does(3, "fabric leave");
    scene.settles(2, "h1 h2 h4");
    scene.tenant(4, "emca", "");
    all.extend([
        scene.guest(4, "acme", 6),
        scene.guest(2, "emca", 7),
        scene.guest(4, "emca", 8),
    ]);
    matrix(&all);
    knows(&scene, 2, ("mesh.json", "10.1.0.8"));
    let pairs = [(0, 1), (1, 0), (2, 3), (3, 2)].map(|(from, to)| (&all[from], &all[to]));
    let traffic = Traffic::start(
        pairs
            .map(|(from, to)| Stream::open(from, to, to.ips[0], 0))
            .into(),
    );

    destroy_store(&scene, &[1, 2, 4]);
    scene.start_agent(2);
    scene.start_agent(4);
    let restored = scene
        .netpipe(5, format!("fabric restore {file} --json"))
        .status(0)
        .json();
    assert_eq!(restored["missing"], serde_json::json!(["h1"]));
    scene.start_agent(5);
    scene.does(5, "host del h1");
    scene.settles(4, "h2 h4 h5");
    let addresses = scene.does(5, "ip list");
    addresses
        .stdout_has("printer")
        .stdout_has("h4/netns:emca-8")
        .stdout_lacks("h3/");
    all.push(scene.guest(5, "emca", 10));
    matrix(&all);
    traffic.has_lost_nothing();
    assert_eq!(leaver.asks(all[0].ips[0]), None);
    scene
        .netpipe(3, format!("fabric join {token}"))
        .status(1)
        .stderr_has("the token");
}

#[test]
fn a_host_of_the_fabric_restores_it_and_the_old_voter_follows() {
    let scene = Scene::joined(2, 2, "");
    scene.tenant(1, "acme", "");
    let mut all = vec![scene.guest(1, "acme", 5)];
    let warning = "the store has one copy";
    scene.does(2, "fabric status").stderr_has(warning);
    scene.netpipe(1, "doctor").stdout_has(warning);
    scene
        .netpipe(2, "fabric backup /tmp/never")
        .status(1)
        .stderr_has("run this on: h1");
    let file = back_up(&scene, 1);
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    assert_eq!(scene.status(2)["warnings"], serde_json::json!([]));
    let restore = format!("fabric restore {file}");
    scene
        .netpipe(2, &*restore)
        .status(3)
        .stderr_has("the fabric's store works");
    all.push(scene.guest(2, "acme", 6));

    scene.kill(1);
    scene
        .netpipe(2, "fabric init --recover")
        .status(1)
        .stderr_has("netpipe fabric restore");
    scene
        .netpipe(2, &*restore)
        .status(0)
        .stdout_has("restored: ")
        .stderr_has("h1");
    all.push(scene.guest(2, "acme", 7));
    scene.start_agent(1);
    scene.settles(1, "h2");
    assert_eq!((set_aside(&scene, 1), daily(&scene, 1).len()), (1, 0));
    matrix(&all);
}

#[test]
fn a_daily_backup_restores_a_reinstalled_manager_and_a_later_host_returns() {
    let scene = Scene::joined(2, 1, "");
    let file = scene.host(1).directory().join("copied");
    until_within(FAILOVER, "there is no daily backup", || {
        daily(&scene, 1)
            .pop()
            .and_then(|first| fs::copy(first, &file).ok())
            .ok_or("none")
    });
    scene.join(2, &scene.token(""));
    scene.tenant(2, "acme", "");
    let later = scene.guest(2, "acme", 6);
    knows(&scene, 2, ("mesh.json", "h2"));
    scene.cut_power(1);
    fs::remove_dir_all(scene.host(1).state_dir()).unwrap();
    scene
        .netpipe(1, format!("fabric restore {}", file.display()))
        .status(0);
    scene.start_agent(1);
    scene.settles(2, "h1");
    scene.guest(1, "acme", 5).reaches(&later);
}

#[test]
fn a_damaged_foreign_or_outdated_file_changes_nothing() {
    let scene = Scene::joined(4, 2, "");
    scene.settles(2, "h1");
    let (file, other) = (back_up(&scene, 1), scene.host(1).directory().join("other"));
    let whole = fs::read(&file).unwrap();
    let mut changed = whole.clone();
    changed[whole.len() / 2] ^= 1;
    for (bytes, cause) in [
        (&whole[..whole.len() / 2], "damaged"),
        (&changed, "damaged"),
        (b"text", "not a backup"),
    ] {
        fs::write(&other, bytes).unwrap();
        let refused = scene.netpipe(3, format!("fabric restore {}", other.display()));
        refused
            .status(1)
            .stderr_has(cause)
            .stderr_has("nothing has changed");
    }
    let kept = scene.netpipe(1, format!("fabric backup {}", other.display()));
    kept.status(3).stderr_has("is not a backup");
    assert_eq!(fs::read(&other).unwrap(), b"text");

    let restore = format!("fabric restore {file}");
    scene
        .netpipe(3, &*restore)
        .status(3)
        .stderr_has("the fabric's store works");
    scene.does(4, "fabric init");
    scene
        .netpipe(4, &*restore)
        .status(3)
        .stderr_has("another fabric");
    scene.does(1, "fabric rotate-ca");
    scene
        .does(2, "fabric status")
        .stderr_has("no usable backup");
    scene.kill(1);
    for number in [2, 3] {
        scene
            .netpipe(number, &*restore)
            .status(3)
            .stderr_has("CA was replaced");
    }
    let left = ["fabric", "restore"].map(|name| scene.host(3).state_dir().join(name).exists());
    assert_eq!((left, scene.processes(3)), ([false; 2], Vec::new()));
}

#[test]
fn a_fabric_in_an_etcd_gets_its_manager_and_its_data_back() {
    let scene = Scene::new(STORE);
    let mut etcd = start_etcd(&scene);
    let token = scene.init(&format!("--kv {URL}"));
    scene.start_agent(1);
    scene.join(2, &token);
    scene.tenant(1, "acme", "");
    scene.does(1, "ip reserve acme 10.1.0.200 --note printer");
    let restore = format!("fabric restore {}", back_up(&scene, 1));
    let mut all = vec![scene.guest(2, "acme", 6)];
    scene
        .netpipe(2, &*restore)
        .status(3)
        .stderr_has("the fabric's store works");

    // The etcd has everything but the CA's key.
    scene.kill(1);
    scene.does(2, &restore);
    scene.does(2, "host del h1");
    scene.does(2, "fabric token");

    etcd.kill();
    let mut etcd = start_etcd(&scene);
    scene.netpipe(3, &*restore).status(0);
    scene.start_agent(3);
    scene.settles(2, "");
    all.push(scene.guest(3, "acme", 7));
    matrix(&all);
    scene
        .does(3, "ip list")
        .stdout_has("printer")
        .stdout_has("h2/netns:acme-6");
    etcd.kill();
}

#[test]
fn a_removal_that_the_restore_could_not_learn_of_still_holds() {
    let scene = Scene::joined(4, 3, "");
    scene.settles(1, "h1 h2 h3");
    scene.tenant(1, "acme", "");
    let all = [scene.guest(2, "acme", 5), scene.guest(3, "acme", 6)];
    matrix(&all);
    let file = back_up(&scene, 1);
    scene.kill(3);
    scene.does(1, "host del h3");
    scene.settles(2, "h1");
    knows(&scene, 2, ("removed.json", "h3"));
    scene.kill(2);
    destroy_store(&scene, &[1]);
    scene.netpipe(4, format!("fabric restore {file}")).status(0);
    scene.start_agent(4);
    scene.start_agent(2);
    scene.guest(4, "acme", 7).reaches(&all[0]);
    assert_eq!(all[1].asks(all[0].ips[0]), None);
    let status = scene.netpipe(2, "fabric status").status(1);
    status.stdout_has("h3: it was removed, but the store still has it");
}

#[test]
fn a_replaced_host_and_one_that_nobody_knows_of_come_back() {
    let scene = Scene::joined(4, 2, "");
    scene.tenant(1, "acme", "");
    let _before = scene.guest(2, "acme", 5);
    let file = back_up(&scene, 1);
    scene.does(2, "detach netns:acme-5");
    scene.does(2, "fabric leave");
    scene.join(2, &scene.token(""));
    let again = scene.guest(2, "acme", 6);
    // Only h3 itself will know that it has joined.
    knows(&scene, 2, ("mesh.json", "h1"));
    scene.kill(2);
    scene.join(3, &scene.token(""));
    let unknown = scene.guest(3, "acme", 7);
    knows(&scene, 3, ("mesh.json", "h3"));
    destroy_store(&scene, &[1]);
    scene.start_agent(2);
    scene.netpipe(4, format!("fabric restore {file}")).status(0);
    scene.start_agent(4);
    let token = scene.does(4, "fabric token").out;
    scene.does(3, &format!("fabric join {}", token.trim()));
    matrix(&[again, unknown, scene.guest(4, "acme", 8)]);
    scene.does(4, "ip list").stdout_lacks("acme-5");
}
