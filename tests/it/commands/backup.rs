//! An embedded store that lacks objects which the host has: restored from a backup, lost, or with
//! records deleted.

use std::os::unix::fs::symlink;

use netpipe_store::{Kv, LocalKv, Op, Txn};

use super::gc_races::remove_matching_keys;
use crate::checkout;
use crate::dhcp::server::LoggingProcess;
use crate::support::poll::{RECONNECT_TIMEOUT, until_within};
use crate::support::{Host, fixtures, routers};

#[track_caller]
fn all(host: &Host, lines: &[&str]) {
    for line in lines {
        host.netpipe(*line).status(0);
    }
}

/// Runs a shell command in the parent of the state directory.
#[track_caller]
fn beside_state(host: &Host, command: &str) {
    host.sh(&format!("cd {} && {command}", host.directory().display()));
}

/// A host with a backup that knows only the container `old`, whose address has since gone to `web`.
fn backed_up() -> Host {
    let host = Host::new();
    for name in ["old", "web", "db", "new"] {
        host.add_container(name);
    }
    let lab = "network add lab --bridge br0 --subnet 10.0.0.0/24";
    all(&host, &[lab, "attach netns:old net:lab 10.0.0.1/24"]);
    beside_state(&host, "cp -a state backup");
    let later = [
        "detach netns:old",
        "attach netns:web net:lab 10.0.0.1/24",
        "network add late --bridge br1 --subnet 10.1.0.0/24",
        "bridge add br1 --address 10.1.0.254/24",
        "attach netns:db net:late auto",
        "ip reserve lab 10.0.0.2",
    ];
    all(&host, &later);
    host
}

#[test]
fn an_outdated_or_lost_store_gets_the_hosts_records_back() {
    let host = backed_up();
    let before = host.snapshot();
    for (damage, next) in [
        ("cp backup/kv.redb state/", "kv del nothing"),
        ("rm -r state && cp -a backup state", "check --repair"),
        ("rm state/kv.redb", "gc"),
        ("rm -r state", "gc"),
    ] {
        beside_state(&host, damage);
        host.netpipe("check").status(1).stdout_has("the store is missing changes of this host");
        host.netpipe(next).status(0);
        before.assert_same(&host.snapshot());
        host.netpipe("check").status(0).stderr("");
    }
    beside_state(&host, "cp backup/kv.redb state/");
    host.netpipe("attach netns:new net:lab auto")
        .status(0)
        .stdout_has("10.0.0.3/24")
        .stderr_has("which are now restored");
}

#[test]
fn a_backup_restored_over_a_new_store_is_detected() {
    let host = Host::new();
    host.add_container("web");
    host.add_container("db");
    // The new store will have far fewer revisions.
    let store = LocalKv::open(&host.state_dir()).unwrap();
    for _ in 0..300 {
        store.txn_unsynced(&Txn::unconditional([Op::put("other", "")])).unwrap();
    }
    beside_state(&host, "cp -a state backup");
    all(&host, &["attach netns:web br0 10.0.0.5/24"]);
    for damage in ["rm state/kv.redb", "cp backup/kv.redb state/"] {
        beside_state(&host, damage);
        host.netpipe("attach netns:db br0 10.0.0.5/24").status(3);
    }
}

#[test]
fn ipam_plugin_allocates_no_address_twice_after_a_restore() {
    let host = Host::new();
    let blue = host.add_container("blue");
    all(&host, &["network add lab --subnet 10.0.0.0/24"]);
    beside_state(&host, "cp -a state backup");
    let plugin = host.directory().join("netpipe");
    symlink(checkout::netpipe_binary(), &plugin).unwrap();
    let config = r#"{"cniVersion":"1.0.0","name":"lab","type":"bridge",
        "ipam":{"type":"netpipe","network":"lab"}}"#;
    let add = |id: &str| {
        let call = host.command_as(&plugin, "").env("CNI_COMMAND", "ADD");
        let call = call.env("CNI_CONTAINERID", id).env("CNI_IFNAME", "eth0");
        let call = call.env("CNI_NETNS", blue.netns_path()).env("CNI_PATH", "/");
        call.stdin_text(config).run().status(0).json()["ips"][0]["address"].clone()
    };
    let first = add("web");
    beside_state(&host, "cp backup/kv.redb state/");
    assert_ne!(add("db"), first);
    assert_eq!(add("web"), first);
}

#[test]
fn agent_restores_missing_records_automatically() {
    let host = backed_up();
    let before = host.snapshot();
    let _agent = LoggingProcess::start(host.command("agent --no-dns"));
    until_within(RECONNECT_TIMEOUT, "it runs", || host.netpipe("agent status").code() == Some(0));
    let is_whole = || {
        let lines = before.difference(&host.snapshot());
        lines.is_empty().ok_or(lines)
    };
    for damage in ["cp backup/kv.redb new && mv new state/kv.redb", "cp backup/kv.redb state/"] {
        beside_state(&host, damage);
        until_within(RECONNECT_TIMEOUT, damage, is_whole);
    }
    // Repeat, because the first time the full pass that follows a new store may adopt the link.
    for _ in 0..3 {
        remove_matching_keys(&host, &["netns:web", "10.0.0.1"]);
        until_within(RECONNECT_TIMEOUT, "the link is adopted", is_whole);
    }
}

#[test]
fn pruning_leaves_the_bridge_of_a_link_without_a_record() {
    let host = Host::new();
    host.add_container("web");
    all(&host, &["bridge add br0", "attach netns:web br0 10.0.0.5/24"]);
    remove_matching_keys(&host, &["/"]);
    let before = host.kernel_snapshot();
    let prune = host.command("apply -f - --prune=all").stdin_text("version: 1\nname: t\n");
    assert_ne!(prune.run().code(), Some(0));
    host.netpipe("bridge del br0").status(3).stderr_has("has no record");
    before.assert_same(&host.kernel_snapshot());
}

#[test]
fn links_without_a_record_stay_and_are_adopted() {
    let host = Host::new();
    for name in ["web", "db", "new"] {
        host.add_container(name);
    }
    fixtures::add_docker_firewall(&host);
    host.sh(
        "ip link add nic0 type veth peer name far0 && ip link set nic0 up && ip link set far0 up",
    );
    host.sh("ip address add 192.0.2.1/24 dev far0");
    let lines = [
        "network add lab --bridge br0 --subnet 10.0.0.0/24",
        "tunnel add vxlan vx10 --local 192.0.2.1 --vni 10 --bridge br0",
        "attach netns:web net:lab 10.0.0.1/24@10.0.0.254",
        "attach netns:db macvlan:nic0 10.1.0.1/24 --no-probe",
    ];
    all(&host, &lines);
    let (kernel, store) = (host.kernel_snapshot(), host.dump_store());
    for is_remembered in [true, false] {
        remove_matching_keys(&host, &["/attachments/", "/users/", "/tunnels/", "10.0.0.1"]);
        if !is_remembered {
            host.sh("rm -r /run/netpipe/journal");
        }
        host.netpipe("gc")
            .status(0)
            .stdout("nothing to collect\n")
            .stderr_has("netns:db eth1 has no record, and stays")
            .stderr_has("tunnel vx10 has no record, and stays");
        host.netpipe("check netns:web")
            .status(1)
            .stdout("netns:web eth1: drift\n  the link has netpipe's alias, but no record\n");
        all(&host, &["check --repair", "check"]);
        kernel.assert_same(&host.kernel_snapshot());
        assert!(!is_remembered || host.dump_store() == store);
        host.netpipe("attach netns:new net:lab 10.0.0.1/24")
            .status(3)
            .stderr_has("belongs to `eth1` on `netns:web`");
    }
    all(&host, &["detach netns:web", "detach netns:db", "tunnel del vx10"]);
    assert!(host.dump_store().iter().all(|(key, _)| !key.contains("netns:")));
}

#[test]
fn a_macvlan_in_mode_passthru_is_adopted_as_a_macvlan() {
    let host = Host::new();
    host.add_container("db");
    host.sh("ip link add nic0 up type veth peer name far0 && ip link set far0 up");
    all(&host, &["attach netns:db macvlan:nic0 10.1.0.1/24 --mode passthru"]);
    remove_matching_keys(&host, &["/attachments/", "/users/"]);
    host.sh("rm -r /run/netpipe/journal");

    all(&host, &["check --repair", "check"]);
    assert_eq!(host.netpipe("list --json").json()[0]["kind"], "macvlan");
}

#[test]
fn tenant_links_without_a_record_stay_and_are_adopted() {
    let host = Host::new();
    for name in ["web", "twin", "new"] {
        host.add_container(name);
    }
    all(&host, &["network add blog --tenant emca --subnet 10.1.0.0/24"]);
    beside_state(&host, "cp -a state backup");
    let lines = [
        "network add shop --tenant acme --subnet 10.1.0.0/24 --ipv6",
        "attach netns:web net:shop --publish 8080:80",
        "attach netns:twin net:blog",
    ];
    all(&host, &lines);
    let kernel = || routers::add_to_snapshot(host.kernel_snapshot(), &host);
    let (whole, store) = (kernel(), host.dump_store());
    beside_state(&host, "cp backup/kv.redb state/");
    all(&host, &["gc", "check"]);
    whole.assert_same(&kernel());
    for is_remembered in [true, false] {
        remove_matching_keys(&host, &["/attachments/", "/users/", "10.1.0.2"]);
        if !is_remembered {
            host.sh("rm -r /run/netpipe/journal");
        }
        host.netpipe("gc").status(0).stderr_has("netns:web eth1 has no record, and stays");
        host.netpipe("network del blog").status(3).stderr_has("has no record");
        all(&host, &["check --repair", "check"]);
        if is_remembered {
            assert_eq!(host.dump_store(), store);
        } else {
            // The kernel does not record who owned a published port, so the port is closed.
            drop(host.netpipe("export").status(0).stdout_lacks("8080"));
        }
        if is_remembered {
            whole.assert_same(&kernel());
        }
        assert!(host.get_container("web").eventually_reaches("10.1.0.1"));
        host.netpipe("attach netns:new net:blog 10.1.0.2/24")
            .status(3)
            .stderr_has("belongs to `eth1` on `netns:twin`");
    }
    all(&host, &["detach netns:web", "detach netns:twin", "tenant del acme"]);
}
