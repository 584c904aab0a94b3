//! `gc` racing with a command that is creating the object. The test holds that command's lock, and
//! writes the record while `gc` waits for the lock.

use std::process::Child;
use std::time::{Duration, Instant};

use netpipe_store::{Kv, LocalKv};

use crate::support::{Host, RunOutput, fixtures, lock};

/// Deletes and returns the store's entries whose keys contain one of `pieces`.
pub fn remove_matching_keys(host: &Host, pieces: &[&str]) -> Vec<(String, String)> {
    let mut all = host.dump_store();
    all.retain(|(key, _)| pieces.iter().any(|piece| key.contains(piece)));
    let store = LocalKv::open(&host.state_dir()).unwrap();
    for (key, _) in &all {
        store.delete(key.as_bytes()).unwrap();
    }
    all
}

fn put_back(host: &Host, pairs: &[(String, String)]) {
    let store = LocalKv::open(&host.state_dir()).unwrap();
    for (key, value) in pairs {
        store.put(key.as_bytes(), value.as_bytes()).unwrap();
    }
}

/// Waits until a command has opened this lock's file. It then blocks while the test holds the lock.
#[track_caller]
pub fn wait_until_blocked_on_lock(child: &mut Child, class: &str, name: &str) {
    let file = lock::lock_file_path(class, name);
    let opened = format!("/proc/{}/fd", child.id());
    let end = Instant::now() + Duration::from_secs(30);
    loop {
        let open = std::fs::read_dir(&opened).unwrap().flatten();
        let mut locks =
            open.filter(|fd| std::fs::read_link(fd.path()).is_ok_and(|path| path.ends_with(&file)));
        // Until its exec is over, the child still has the test's own descriptor, which holds the lock.
        let is_waiting = |fd: std::fs::DirEntry| {
            let info = format!("{opened}info/{}", fd.file_name().display());
            std::fs::read_to_string(info).is_ok_and(|info| !info.contains("lock:"))
        };
        if locks.any(is_waiting) {
            return;
        }
        let ended = child.try_wait().unwrap();
        assert!(ended.is_none(), "gc did not wait for the lock of {name}");
        assert!(Instant::now() < end, "gc never came to the lock of {name}");
        std::thread::yield_now();
    }
}

/// Runs a gc that first sees the store without `pairs`, and with them once it has the lock.
#[track_caller]
pub fn run_gc_racing_with_write(
    host: &Host,
    pairs: &[(String, String)],
    class: &str,
    name: &str,
) -> RunOutput {
    let held = lock::acquire(host, class, name);
    let mut gc = host.command("gc").spawn_piped();
    wait_until_blocked_on_lock(&mut gc, class, name);
    put_back(host, pairs);
    drop(held);
    RunOutput::wait(gc, "gc", Duration::from_secs(60))
}

#[test]
fn gc_keeps_the_link_of_an_attach_in_progress() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let before = host.snapshot();
    let record = remove_matching_keys(&host, &["/attachments/"]);
    run_gc_racing_with_write(&host, &record, "target", "netns:blue")
        .status(0)
        .stdout("nothing to collect\n");
    before.assert_same(&host.snapshot());
    blue.sh("ip link show eth1");
}

#[test]
fn gc_keeps_the_firewall_rule_of_an_attach_in_progress() {
    let host = Host::new();
    host.add_container("blue");
    fixtures::add_docker_firewall(&host);
    host.netpipe("bridge add br0").status(0);
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    // An attach adds the rule before the link.
    host.sh("ip link del $(ip -br link show master br0 | cut -d@ -f1)");
    let before = host.snapshot();
    let record = remove_matching_keys(&host, &["/users/"]);
    run_gc_racing_with_write(&host, &record, "bridge", "br0")
        .status(0)
        .stdout("nothing to collect\n");
    before.assert_same(&host.snapshot());
    assert_eq!(host.sh("iptables -S").matches("netpipe:br0").count(), 1);
}

#[test]
fn gc_keeps_the_bridge_of_an_attach_in_progress() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.sh("ip link del $(ip -br link show master br0 | cut -d@ -f1)");
    let before = host.snapshot();
    let record = remove_matching_keys(&host, &["/users/"]);
    run_gc_racing_with_write(&host, &record, "bridge", "br0")
        .status(0)
        .stdout("nothing to collect\n");
    before.assert_same(&host.snapshot());
}
