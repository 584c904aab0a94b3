//! `gc` removes orphaned objects, and nothing else.

use netpipe_store::{Kv, LocalKv};

use crate::checkout;
use crate::support::{Host, fixtures};

#[test]
fn gc_changes_nothing_when_there_is_nothing_to_collect() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("gc").status(0).stdout("nothing to collect\n");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.netpipe("bridge add lan0").status(0);
    host.netpipe("ip reserve br0 10.0.0.99").status(0);
    let before = host.snapshot();
    host.netpipe("gc").status(0).stdout("nothing to collect\n").stderr("");
    before.assert_same(&host.snapshot());
}

#[test]
fn a_pending_record_is_rolled_back() {
    let host = Host::new();
    fixtures::add_default_uplink(&host.add_container("blue"));
    let before = host.snapshot();
    host.command("attach netns:blue br0 10.0.0.5/24@10.0.0.1")
        .inject_fault("kill:4")
        .run()
        .assert_killed();
    host.netpipe("list").status(0).stdout_has("pending");
    host.netpipe("gc").status(0).stdout("netns:blue eth1: rolled back\n");
    before.assert_same(&host.snapshot());
}

/// Kills `line` at a fault point, and asserts that gc then reports `says` about `eth1`. Returns the
/// store's remaining contents.
#[track_caller]
fn gc_after(host: &Host, line: &str, point: u32, says: &str) -> Vec<(String, String)> {
    let call = host.command(line);
    call.inject_fault(&format!("kill:{point}")).run().assert_killed();
    let gc = host.netpipe("gc").status(0);
    gc.stdout(&format!("netns:blue eth1: {says}\n"));
    host.netpipe("gc").status(0).stdout("nothing to collect\n");
    host.dump_store()
}

#[test]
fn gc_reports_how_it_resolved_each_interrupted_command() {
    let host = Host::new();
    host.add_container("blue");
    let attach = "attach netns:blue br0 10.0.0.5/24 -i eth1 --no-announce";
    gc_after(&host, attach, 1, "rolled back");
    host.netpipe(attach).status(0);
    let active = host.dump_store();
    let repair = "; to restore it: netpipe check netns:blue --repair";
    let more = "attach netns:blue br0 10.0.0.5/24 10.0.0.6/24 -i eth1 --no-announce";
    let left = gc_after(&host, more, 1, "rolled back to 10.0.0.5/24");
    assert_eq!(left, active);
    let replace =
        "attach netns:blue br0 10.0.0.9/24 -i eth1 --host-ifname b0 --exact --no-announce";
    let says = format!("rolled back to the attachment that it replaced{repair}");
    // The first two fault points are the old link's deletion and the new link's reservation.
    let left = gc_after(&host, replace, 3, &says);
    assert_eq!(left, active);
    host.netpipe("check netns:blue --repair").status(0);
    host.netpipe("check").status(0);
    host.sh("ip link del $(ip -br link show master br0 | cut -d@ -f1)");
    let says = format!("link removed after an interrupted repair{repair}");
    gc_after(&host, "check --repair", 2, &says);
    host.netpipe("check netns:blue --repair").status(0);
    gc_after(&host, "detach netns:blue", 1, "detached, to finish an interrupted command");
}

#[test]
fn dry_run_reports_the_same_and_changes_nothing() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.add_container("red");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.remove_container(blue);
    // The kernel deletes the namespace's links in the background.
    host.sh("timeout 20 sh -c 'while ip -br link | grep -q ^np; do :; done'");
    host.command("attach netns:red br1 10.1.0.5/24").inject_fault("kill:4").run().assert_killed();
    let before = host.snapshot();
    let preview = host.netpipe("gc --dry-run").status(0).out;
    before.assert_same(&host.snapshot());
    let done = host.netpipe("gc").status(0).out;
    let would: String = done.lines().map(|line| format!("would be done: {line}\n")).collect();
    assert_eq!(preview, would);
    host.netpipe("gc --dry-run").status(0).stdout("nothing to collect\n");
}

#[test]
fn a_bridge_left_unmarked_by_a_killed_attach_is_recognised() {
    let host = Host::new();
    for name in ["blue", "red"] {
        host.add_container(name);
    }
    let before = host.snapshot();
    let attach = |name: &str, last: u32| format!("attach netns:{name} br0 10.0.0.{last}/24");
    // Point 2 follows the reservation and the bridge's creation.
    let killed = host.command(attach("blue", 5)).inject_fault("kill:2").run();
    killed.assert_killed();
    assert!(!host.sh("ip link show br0").contains("alias"));
    host.netpipe(attach("red", 6)).status(0);
    assert!(host.sh("ip link show br0").contains("alias netpipe:bridge:auto:"));
    host.netpipe("gc").status(0);
    host.sh("ip link show br0");
    host.netpipe("detach netns:red").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn a_namespace_that_is_gone_is_released() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.remove_container(blue);
    host.netpipe("gc").status(0).stdout("netns:blue eth1: released, the target no longer exists\n");
    assert_eq!(host.dump_store(), []);
    host.try_sh("ip link show br0").status(1);
}

#[test]
fn gc_releases_the_record_of_a_recreated_namespace() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let new = host.add_container("blue");
    new.sh("ip link add eth1 type veth peer name x");
    host.netpipe("gc").status(0).stdout_has("released");
    assert_eq!(host.dump_store(), []);
    new.sh("ip link show eth1");
}

#[test]
fn gc_releases_attachments_from_before_a_reboot() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let earlier = "00000000-0000-4000-8000-000000000000";
    host.rewrite_store_values(|value| value.replace(boot.trim(), earlier));
    host.netpipe("gc").status(0).stdout_has("netns:blue eth1: released");
    assert_eq!(host.dump_store(), []);
}

/// Deletes the store's keys that contain `piece`.
fn forget(host: &Host, piece: &str) {
    let store = LocalKv::open(&host.state_dir()).unwrap();
    for (key, _) in host.dump_store() {
        if key.contains(piece) {
            store.delete(key.as_bytes()).unwrap();
        }
    }
}

#[test]
fn links_rules_and_addresses_without_a_record_are_removed_by_force() {
    let host = Host::new();
    host.add_container("blue");
    fixtures::add_docker_firewall(&host);
    let before = host.snapshot();
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    forget(&host, "/attachments/");
    forget(&host, "/users/");
    let gone = host.netpipe("gc --force").status(0);
    gone.stdout_has("link np")
        .stdout_has("link br0: removed, it has no record")
        .stdout_has("rule for br0: removed")
        .stdout_has("address 10.0.0.5 of br0: freed, its attachment no longer exists");
    before.assert_same(&host.snapshot());
}

#[test]
fn gc_keeps_foreign_links() {
    let host = Host::new();
    host.sh("ip link add npdeadbeef0000 type veth peer name x && \
         ip link add br0 address 02:00:00:00:00:01 type bridge && \
         ip link set br0 alias 'netpipe' && ip link set x alias 'other:netpipe:x'");
    let before = host.snapshot();
    host.netpipe("gc").status(0).stdout("nothing to collect\n");
    before.assert_same(&host.snapshot());
}

#[test]
fn another_hosts_records_stay() {
    let host = Host::new();
    host.add_container("blue");
    let place = "attach netns:blue br0 10.0.0.5/24";
    host.command(place).env("NETPIPE_HOST", "h2").run().status(0);
    let store = host.dump_store();
    host.netpipe("gc").status(0);
    assert_eq!(host.dump_store(), store);
}

#[test]
fn json_lists_the_actions_taken() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.remove_container(blue);
    let report = host.netpipe("gc --json").status(0).json();
    assert_eq!(report["done"][0], "netns:blue eth1: released, the target no longer exists");
    assert_eq!(report["errors"], serde_json::json!([]));
}

#[test]
fn another_hosts_links_stay() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let h2 = |line: &str| host.command(line).env("NETPIPE_HOST", "h2").run().status(0);
    h2("attach netns:blue br0 10.0.0.5/24");
    let before = host.snapshot();
    host.netpipe("gc").status(0).stdout("nothing to collect\n");
    before.assert_same(&host.snapshot());
    blue.sh("ip link show eth1");
}

#[test]
fn attachments_of_another_host_namespace_are_left_alone() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let before = host.snapshot();
    let red = host.add_container("red");
    // Run netpipe inside the target's namespace, and inside another one.
    for place in ["blue", "red"] {
        let within = |line: &str| {
            let program = checkout::netpipe_binary();
            let state = host.state_dir();
            let enter = format!("nsenter --net=/run/netns/{place}");
            let state = state.display();
            host.try_sh(&format!(
                "NETPIPE_HOST=h1 NETPIPE_STATE_DIR={state} {enter} {program} {line}"
            ))
        };
        within("gc").status(1).stderr_has("was attached from another host network namespace");
        within("check").status(1).stdout_has("another host network namespace");
        for line in ["detach netns:blue", "detach netns:blue --dry-run"] {
            within(line).status(1).stderr_has("was attached from another host network namespace");
        }
    }
    host.remove_container(red);
    before.assert_same(&host.snapshot());
    blue.sh("ip link show eth1");
}

#[test]
fn a_removed_container_does_not_block_deleting_its_network() {
    let host = Host::new();
    for removal in ["network del shop", "tenant del shop"] {
        host.netpipe("network add shop --ipv6").status(0);
        let [web, db] = ["web", "db"].map(|name| {
            let container = host.add_container(name);
            host.netpipe(format!("attach netns:{name} shop")).status(0);
            container
        });

        host.remove_container(web);
        host.netpipe(removal).status(3).stderr_has("still has 2 registered");
        host.remove_container(db);
        host.netpipe(removal).status(0).stdout_has("removed");
        host.netpipe("ls").stdout_lacks("netns:");
    }
}
