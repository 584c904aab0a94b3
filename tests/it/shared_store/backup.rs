//! A shared store that has lost records, a host that is gone for good, and a clone of one that runs.

use std::fs;

use super::Scene;
use crate::dhcp::server::LoggingProcess;
use crate::support::poll::{RECONNECT_TIMEOUT, until_within};
use crate::support::server::{Etcd35, Netpipe, ServerProgram};

const LAB: &str = "network add lab --bridge br0 --subnet 10.0.0.0/29";

impl Scene {
    #[track_caller]
    fn attach(&self, number: usize, name: &str, last: u32) {
        self.site(number).host.add_container(name);
        let line = format!("attach netns:{name} net:lab 10.0.0.{last}/29");
        self.netpipe(number, line).status(0);
    }

    fn file(&self, name: &str) -> String {
        let place = self.wan.hosts.last().unwrap();
        place.host.directory().join(name).display().to_string()
    }

    /// Replaces the store with one from the snapshot, or with an empty one.
    fn replace(&self, release: ServerProgram, has_backup: bool) {
        self.stop();
        let (data, backup) = (self.file("etcd"), self.file("backup"));
        fs::remove_dir_all(&data).unwrap();
        let line = format!("snapshot restore {backup} --data-dir {data}");
        match (has_backup, release) {
            (true, Netpipe) => drop(self.netpipe(1, format!("kv {line}")).status(0)),
            (true, _) => drop(self.etcdctl(&line)),
            (false, _) => {}
        }
        self.start();
    }

    /// Sets the boot ID that commands on a host read from now on.
    fn boot(&self, number: usize, last: u32) {
        let host = &self.site(number).host;
        let file = host.directory().join(format!("boot{last}"));
        fs::write(&file, format!("11111111-2222-3333-4444-{last:012}\n")).unwrap();
        let file = file.display();
        host.sh(&format!("mount --bind {file} /proc/sys/kernel/random/boot_id"));
    }

    fn holder(&self, last: u32) -> String {
        self.etcdctl(&format!("get /netpipe/v1/addresses/lab/10.0.0.{last}"))
    }
}

#[test]
fn each_host_republishes_its_records_to_a_restored_store() {
    for release in [Netpipe, Etcd35] {
        let scene = Scene::new(release, 2);
        scene.netpipe(1, LAB).status(0);
        scene.attach(1, "old", 1);
        scene.etcdctl(&format!("snapshot save {}", scene.file("backup")));
        scene.netpipe(1, "detach netns:old").status(0);
        scene.attach(2, "db", 1);
        scene.attach(1, "web", 2);
        let (keys, kernel) = (scene.keys(), scene.site(1).host.kernel_snapshot());

        // The second host reconnects first, and the backup has its address as the first host's.
        scene.replace(release, true);
        scene.netpipe(2, "gc").status(0);
        for _ in 0..8 {
            scene.etcdctl("put other writes");
        }
        scene.netpipe(1, "check").status(1).stdout_has("store: drift");
        for number in [1, 2] {
            scene.netpipe(number, "check --repair").status(0);
        }
        assert_eq!(scene.keys(), keys);
        assert!(!scene.holder(1).contains("netns:old"));

        // After a reboot, only the local copy has the records.
        scene.replace(release, false);
        scene.site(1).host.sh("rm -r /run/netpipe/journal");
        let _agent = LoggingProcess::start(scene.call(2, "agent --no-dns"));
        scene.netpipe(1, "gc").status(0);
        until_within(RECONNECT_TIMEOUT, "all is back", || {
            let mut now = scene.keys();
            now.retain(|key| !key.contains("/agents/"));
            now == keys
        });
        kernel.assert_same(&scene.site(1).host.kernel_snapshot());

        scene.replace(release, true);
        until_within(RECONNECT_TIMEOUT, "the agent has acted", || {
            scene.holder(1).contains("netns:db")
        });
    }
}

#[test]
fn the_old_records_of_a_restored_backup_are_migrated() {
    let scene = Scene::new(Netpipe, 2);
    scene.netpipe(1, "bridge add br0 --address 10.1.0.1/24").status(0);
    scene.netpipe(2, "bridge add br1").status(0);
    scene.etcdctl("del --prefix /netpipe/v1/addresses/");
    scene.etcdctl(&format!("snapshot save {}", scene.file("backup")));
    scene.netpipe(2, "bridge add br2").status(0);

    scene.replace(Netpipe, true);
    scene.site(2).host.add_container("web");
    scene
        .netpipe(2, "attach netns:web br0 10.1.0.1/24")
        .status(3)
        .stderr_has("belongs to bridge `br0` of host `h1`");
}

#[test]
fn restore_keeps_an_absent_hosts_records_and_changes_the_journal_missed() {
    let scene = Scene::new(Netpipe, 2);
    scene.netpipe(2, "network add unused --subnet 10.5.0.0/24").status(0);
    scene.netpipe(1, LAB).status(0);
    for (near, far) in [(1, 2), (2, 1)] {
        let ends = scene.site(near).tunnel_endpoint_args(scene.site(far), false);
        let line = format!("tunnel add vxlan vx0 {ends} --vni 7 --bridge br0");
        scene.netpipe(near, line).status(0);
    }
    scene.netpipe(2, "network del unused").status(0);
    // An earlier release leaves the journal as it is.
    let (host, saved) = (&scene.site(1).host, scene.file("journal"));
    host.sh(&format!("cp -a /run/netpipe/journal {saved}"));
    scene.attach(1, "early", 1);
    host.sh(&format!("cp {saved}/* /run/netpipe/journal"));
    scene.etcdctl(&format!("snapshot save {}", scene.file("backup")));
    scene.attach(2, "db", 2);
    scene.attach(1, "web", 3);

    scene.replace(Netpipe, true);
    host.add_container("new");
    scene.netpipe(1, "attach netns:new net:lab auto").stdout_has("with 10.0.0.4/29");
    assert!(!scene.keys().join("").contains("unused"));
    for number in [2, 1] {
        scene.netpipe(number, "check --repair").status(0);
    }
}

#[test]
fn removed_host_returns_to_an_address_conflict() {
    let scene = Scene::new(Netpipe, 2);
    scene.netpipe(1, format!("{LAB} --range 10.0.0.1-10.0.0.2")).status(0);
    scene.attach(2, "db", 1);
    scene.attach(2, "cache", 2);
    scene.netpipe(2, "bridge add br9 --address 10.9.0.1/24").status(0);
    scene.site(1).host.add_container("web");
    for address in ["10.0.0.1/29", "auto"] {
        let refused = scene.netpipe(1, format!("attach netns:web net:lab {address}"));
        refused.status(3).stderr_has("netpipe host del h2");
    }
    for line in [
        "network del lab",
        "bridge add br0 --address 10.0.0.1/29",
        "network add other --bridge br0 --subnet 10.0.0.0/30 --gateway 10.0.0.1",
    ] {
        let refused = scene.netpipe(1, line);
        refused.status(3).stderr_has("netpipe host del h2");
    }
    scene.netpipe(1, "host list").status(0).stderr_has("netpipe host del");
    scene.netpipe(1, "host del h1").status(2);
    let keys = scene.keys();
    scene
        .netpipe(1, "host del h2 --dry-run")
        .status(0)
        .stdout_has("would be freed: 10.0.0.1 of lab");
    assert_eq!(scene.keys(), keys);
    let report = scene.netpipe(1, "host del h2 --json").status(0).json();
    assert_eq!(report["records"][0]["name"], "netns:cache eth1");
    assert_eq!(scene.keys(), ["/netpipe/v1/networks/lab"]);
    scene.netpipe(1, "host del h2").status(0).stdout("not there: host h2\n");

    scene.attach(1, "web", 1);
    scene.attach(1, "mail", 2);
    let kernels = [1, 2].map(|number| scene.site(number).host.kernel_snapshot());
    let both = "`netns:web` of host `h1` and to `eth1` on `netns:db` of host `h2`";
    for (number, line) in [(2, "check --repair"), (2, "check"), (1, "check")] {
        scene.netpipe(number, line).status(1).stdout_has(both);
        scene.netpipe(number, "gc").status(0);
        kernels[number - 1].assert_same(&scene.site(number).host.kernel_snapshot());
    }
    scene.netpipe(1, "ip list").stdout_has("h1/netns:mail").stdout_has("h2/netns:cache");
    let moved = "attach netns:cache net:lab 10.0.0.5/29 -i eth1 --mtu 1400 --exact";
    scene.netpipe(2, moved).status(0);
    assert!(!scene.holder(2).contains("netns:cache"));
    // The address is never free while one of them has it.
    scene.netpipe(1, "detach netns:web").status(0);
    assert!(scene.holder(1).contains("netns:db"));
    scene.netpipe(2, "check").status(0);
}

#[test]
fn cloned_host_is_refused_but_a_rebooted_one_is_not() {
    let scene = Scene::new(Netpipe, 2);
    scene.netpipe(1, LAB).status(0);
    scene.attach(1, "web", 1);
    let mut agent = LoggingProcess::start(scene.call(1, "agent --no-dns"));
    until_within(RECONNECT_TIMEOUT, "it has a lease", || {
        scene.keys().join("").contains("/agents/h1")
    });
    scene.netpipe(2, "host del h1").status(3).stderr_has("is running");

    let [original, clone] = [1, 2].map(|number| scene.site(number).host.state_dir());
    let (original, clone) = (original.display(), clone.display());
    scene.site(2).host.sh(&format!("rm -rf {clone} && cp -a {original} {clone}"));
    scene.boot(2, 1);
    let as_first = |line: &str| scene.call(2, line).env("NETPIPE_HOST", "h1").run();
    let keys = scene.keys();
    for line in ["gc", "check --repair"] {
        as_first(line).status(3).stderr_has("is a clone").stderr_has("--host-name");
    }
    assert_eq!(scene.keys(), keys);
    scene.netpipe(1, "check --repair").status(0);

    // A power cut leaves the lease behind.
    agent.kill();
    as_first("ip reserve lab 10.0.0.2").status(0);
    assert!(!scene.keys().join("").contains("/agents/h1"));
}

#[test]
fn repair_reports_a_conflict_instead_of_success_for_a_republished_link() {
    let scene = Scene::new(Netpipe, 2);
    scene.netpipe(1, LAB).status(0);
    scene.attach(1, "web", 1);
    for kind in ["attachments", "addresses", "users"] {
        scene.etcdctl(&format!("del --prefix /netpipe/v1/{kind}/"));
    }
    scene.attach(2, "db", 1);
    scene
        .netpipe(1, "check --repair")
        .status(1)
        .stdout_has("10.0.0.1 is in conflict")
        .stdout_has("`netns:db` of host `h2`");
}
