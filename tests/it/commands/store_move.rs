//! `setup --kv` takes the host's records to the new store.

use serde_json::json;

use crate::plugin::cni::FakeCniRuntime;
use crate::support::{Host, RunOutput, TestCommand, TestEtcd};

pub(super) fn setup_line(host: &Host, store: &str) -> String {
    format!("setup --root {} --kv {store}", host.directory().display())
}

fn move_to(host: &Host, store: &str) -> RunOutput {
    host.netpipe(setup_line(host, store))
}

fn host_in_use() -> Host {
    let host = Host::new();
    host.add_container("web");
    for line in [
        "bridge add br0 --address 10.0.0.254/24",
        "network add lan --bridge br0 --subnet 10.0.0.0/24 --gateway 10.0.0.254 --default-route",
        "network add idle --bridge br1 --subnet 10.1.0.0/24",
        "ip reserve lan 10.0.0.9",
        "attach netns:web net:lan --no-announce",
    ] {
        host.netpipe(line).status(0);
    }
    host
}

fn list_records(host: &Host) -> [String; 3] {
    ["network list", "ip list", "list"].map(|line| host.netpipe(line).status(0).stderr("").out)
}

pub(super) fn run_on_other_host(host: &Host, etcd: &TestEtcd, line: &str) -> RunOutput {
    let state = host.directory().join("other/state");
    host.netpipe(format!("{line} --kv {} --host-name h2 --state-dir {}", etcd.url, state.display()))
        .status(0)
}

/// Stops `command` at its `nth` fault point, and lets it succeed after `work`.
fn run_during(command: TestCommand<'_>, nth: u32, work: impl FnOnce()) -> RunOutput {
    let stopped = command.spawn_stopped(nth);
    work();
    stopped.resume().status(0)
}

fn dump_store(etcd: &TestEtcd) -> String {
    etcd.etcdctl("get /netpipe --prefix").run().status(0).out
}

#[test]
fn records_follow_the_host_and_removed_ones_do_not_return() {
    let host = host_in_use();
    let [one, two] = [(); 2].map(|()| TestEtcd::start(host.namespaces()));

    for (store, next_change) in [
        (one.url.as_str(), "ip reserve lan 10.0.0.10"),
        (&two.url, "network del idle"),
        (&format!("{} --kv-prefix /lab", two.url), "ip release lan 10.0.0.9"),
        ("embedded", "detach netns:web"),
    ] {
        let records = list_records(&host);
        let kernel = host.kernel_snapshot();
        let moved = move_to(&host, store).status(0).stdout_has("moved: ");
        assert!(moved.err.lines().all(|line| line.ends_with("kv-prefix")), "{moved:?}");

        assert_eq!(list_records(&host), records, "{store}");
        host.netpipe("check").status(0);
        host.netpipe("gc").status(0).stderr("");
        kernel.assert_same(&host.kernel_snapshot());
        move_to(&host, store).status(0).stdout_lacks("moved: ");
        host.netpipe(next_change).status(0);
    }

    let records = list_records(&host);
    move_to(&host, &one.url).status(0).stderr("");
    assert_eq!(list_records(&host), records);
    host.netpipe("check").status(0);
}

#[test]
fn a_container_that_was_detached_after_leaving_a_dead_store_stays_detached() {
    let host = host_in_use();
    let mut etcd = TestEtcd::start(host.namespaces());
    move_to(&host, &etcd.url).status(0);
    etcd.stop();
    move_to(&host, "embedded").status(0);
    host.netpipe("detach netns:web").status(0);
    host.netpipe("network del idle").status(0);

    etcd.start_again();
    move_to(&host, &etcd.url.replace("127.0.0.1", "localhost")).status(0);
    host.netpipe("check --repair").status(0);
    host.netpipe("network list").status(0).stdout_lacks("idle");
    // The reservation could not be moved, and nobody has released it.
    host.netpipe("ip list").status(0).stdout_lacks("web").stdout_has("10.0.0.9");
}

/// Returns a host that has left an etcd in which `h2` stays.
fn leave_other_host() -> (Host, TestEtcd) {
    let host = host_in_use();
    let etcd = TestEtcd::start(host.namespaces());
    move_to(&host, &etcd.url).status(0);
    run_on_other_host(&host, &etcd, "bridge add br9");
    move_to(&host, "embedded").status(0);
    (host, etcd)
}

fn delete_lan(host: &Host) {
    for line in ["detach netns:web", "ip release lan 10.0.0.9", "network del lan"] {
        host.netpipe(line).status(0);
    }
}

#[test]
fn a_returning_host_keeps_networks_that_other_hosts_use() {
    let (host, etcd) = leave_other_host();
    host.add_container("db");
    run_on_other_host(&host, &etcd, "attach netns:db br9 auto --network lan --no-announce");
    delete_lan(&host);

    move_to(&host, &etcd.url)
        .status(0)
        .stderr_has("network lan (used by h2)")
        .stderr_has("10.0.0.9 in lan");
    run_on_other_host(&host, &etcd, "ip list")
        .stdout_has("10.0.0.9")
        .stdout_has("db")
        .stdout_lacks("web");
}

#[test]
fn a_returning_hosts_deletions_apply_if_no_other_host_uses_the_network() {
    let (host, etcd) = leave_other_host();
    delete_lan(&host);

    let failed = host.command(setup_line(&host, &etcd.url));
    failed.inject_fault("fail:1").run().status(1);
    run_on_other_host(&host, &etcd, "ip list").stdout_has("10.0.0.9");
    move_to(&host, &etcd.url).status(0).stderr("");
    host.netpipe("list").stdout_lacks("web");
    run_on_other_host(&host, &etcd, "network list").stdout_has("idle").stdout_lacks("lan");
}

mod absence {
    use super::*;

    fn delete_lan_in_etcd(host: &Host, etcd: &TestEtcd) {
        for line in ["host del h1", "ip release lan 10.0.0.9", "network del lan"] {
            run_on_other_host(host, etcd, line);
        }
    }

    #[test]
    fn records_that_other_hosts_deleted_are_not_imported() {
        let (host, etcd) = leave_other_host();
        delete_lan_in_etcd(&host, &etcd);
        host.netpipe("detach netns:web").status(0);

        let killed = host.command(setup_line(&host, &etcd.url));
        killed.inject_fault("kill:1").run().assert_killed();
        move_to(&host, &etcd.url)
            .status(0)
            .stderr_has("while this host was away: 10.0.0.9 in lan, network lan");
        host.netpipe("network list").status(0).stdout_lacks("lan");
        move_to(&host, "embedded").status(0);
        host.netpipe("network list").status(0).stdout_lacks("lan");
    }

    #[test]
    fn records_that_other_hosts_deleted_after_an_outage_are_not_imported() {
        let host = host_in_use();
        let mut etcd = TestEtcd::start(host.namespaces());
        move_to(&host, &etcd.url).status(0);
        etcd.stop();
        move_to(&host, "embedded").status(0);
        host.netpipe("network list").stdout_has("idle");
        etcd.start_again();
        run_on_other_host(&host, &etcd, "network del idle");

        move_to(&host, &etcd.url).status(0);
        host.netpipe("network list").status(0).stdout_lacks("idle");
    }

    #[test]
    fn a_network_that_the_host_uses_is_imported_again() {
        let (host, etcd) = leave_other_host();
        delete_lan_in_etcd(&host, &etcd);

        move_to(&host, &etcd.url).status(0).stderr("");
        host.netpipe("ip list lan").status(0).stdout_has("web");
        host.netpipe("check").status(0);
    }

    #[test]
    fn a_stores_data_loss_is_not_treated_as_deletion() {
        let host = host_in_use();
        let etcd = TestEtcd::start(host.namespaces());
        move_to(&host, &etcd.url).status(0);
        move_to(&host, "embedded").status(0);
        let records = list_records(&host);
        etcd.etcdctl("del /netpipe --prefix").run().status(0);
        for _ in 0..20 {
            etcd.etcdctl("put other 2").run().status(0);
        }

        let failed = host.command(setup_line(&host, &etcd.url));
        failed.inject_fault("fail:1").run().status(1);
        move_to(&host, &etcd.url).status(0);
        assert_eq!(list_records(&host), records);
    }

    #[test]
    fn records_missing_from_a_restored_store_are_not_treated_as_deleted() {
        let (host, mut etcd) = leave_other_host();
        let data = etcd.data_dir().display().to_string();
        etcd.stop();
        host.sh(&format!("cp -a {data} {data}.backup"));
        etcd.start_again();

        move_to(&host, &etcd.url).status(0);
        host.netpipe("ip reserve lan 10.0.0.10").status(0);
        move_to(&host, "embedded").status(0);
        etcd.stop();
        host.sh(&format!("rm -r {data} && mv {data}.backup {data}"));
        etcd.start_again();

        move_to(&host, &etcd.url).status(0);
        host.netpipe("ip list lan").stdout_has("10.0.0.10");
    }

    #[test]
    fn a_write_to_a_restored_store_does_not_hide_its_loss() {
        let host = host_in_use();
        let mut etcd = TestEtcd::start(host.namespaces());
        move_to(&host, &etcd.url).status(0);
        let data = etcd.data_dir().display().to_string();
        etcd.stop();
        host.sh(&format!("cp -a {data} {data}.backup"));
        etcd.start_again();

        host.netpipe("ip reserve lan 10.0.0.10").status(0);
        move_to(&host, "embedded").status(0);
        etcd.stop();
        host.sh(&format!("rm -r {data} && mv {data}.backup {data}"));
        etcd.start_again();
        // The store passes the revision at which the host has left it.
        for _ in 0..20 {
            etcd.etcdctl("put other 2").run().status(0);
        }
        host.netpipe(format!("ip reserve lan 10.0.0.11 --kv {}", etcd.url)).status(0);

        let killed = host.command(setup_line(&host, &etcd.url));
        killed.inject_fault("kill:1").run().assert_killed();
        move_to(&host, &etcd.url).status(0);
        host.netpipe("ip list lan").stdout_has("10.0.0.10").stdout_has("10.0.0.11");
    }

    #[test]
    fn another_store_at_the_same_url_keeps_its_records() {
        let (host, etcd) = leave_other_host();
        delete_lan(&host);
        etcd.etcdctl("del /netpipe --prefix").run().status(0);
        let third_state = host.directory().join("third/state");
        let third = format!("--host-name h3 --state-dir {}", third_state.display());
        for line in [
            "network add lan --bridge br0 --subnet 10.0.0.0/24 --gateway 10.0.0.254 --default-route",
            "ip reserve lan 10.0.0.9",
        ] {
            host.netpipe(format!("{line} --kv {} {third}", etcd.url)).status(0);
        }

        let failed = host.command(setup_line(&host, &etcd.url));
        failed.inject_fault("fail:1").run().status(1);
        move_to(&host, &etcd.url).status(0);
        host.netpipe("ip list lan").status(0).stdout_has("10.0.0.9");
    }

    #[test]
    fn a_network_that_stayed_in_a_third_store_is_not_deleted() {
        let (host, first) = leave_other_host();
        let second = TestEtcd::start(host.namespaces());
        host.netpipe("detach netns:web").status(0);
        move_to(&host, &second.url).status(0);
        let third_state = host.directory().join("third/state");
        let third = format!("--host-name h3 --state-dir {}", third_state.display());
        host.netpipe(format!("bridge add br8 --kv {} {third}", second.url)).status(0);

        move_to(&host, "embedded").status(0);
        host.netpipe("network list").status(0).stdout_lacks("lan");
        move_to(&host, &first.url).status(0);
        host.netpipe("ip list lan").status(0).stdout_has("10.0.0.9");
    }

    #[test]
    fn a_service_is_deleted_with_its_network_when_the_host_returns() {
        let host = Host::new();
        let etcd = TestEtcd::start(host.namespaces());
        host.add_container("db");
        move_to(&host, &etcd.url).status(0);
        host.netpipe("network add shop --tenant acme --subnet 10.5.0.0/24").status(0);
        host.netpipe("attach netns:db net:shop --service sql").status(0);
        run_on_other_host(&host, &etcd, "bridge add br9");
        move_to(&host, "embedded").status(0);
        host.netpipe("detach netns:db").status(0);
        host.netpipe("network del shop").status(0);

        move_to(&host, &etcd.url).status(0).stderr("");
        let stored = dump_store(&etcd);
        assert!(!stored.contains("shop") && !stored.contains("sql"), "{stored}");
    }

    #[test]
    fn a_record_that_is_deleted_during_a_move_out_of_a_dead_store_stays_deleted() {
        let host = host_in_use();
        let mut etcd = TestEtcd::start(host.namespaces());
        move_to(&host, &etcd.url).status(0);
        let pod = host.add_container("pod");
        let runtime = FakeCniRuntime::new(&host, &json!({ "network": "lan" }));
        runtime.add("pod", &pod);
        host.netpipe("ip list lan").stdout_has("10.0.0.2 ");
        etcd.stop();

        run_during(host.command(setup_line(&host, "embedded")), 1, || {
            runtime.run("DEL", "pod", &pod.netns_path()).status(0);
        });
        host.netpipe("ip list lan").status(0).stdout_lacks("10.0.0.2 ");
        host.netpipe("check").status(0);
    }
}

#[test]
fn a_record_that_is_deleted_during_a_move_stays_deleted() {
    let host = host_in_use();
    let etcd = TestEtcd::start(host.namespaces());
    let mut records = None;
    run_during(host.command(setup_line(&host, &etcd.url)), 1, || {
        for line in [
            "detach netns:web",
            "ip release lan 10.0.0.9",
            "ip reserve lan 10.0.0.10",
            "network del idle",
            "network add idle --bridge br1 --subnet 10.2.0.0/24",
        ] {
            host.netpipe(line).status(0);
        }
        records = Some(list_records(&host));
    })
    .stderr("");

    assert_eq!(Some(list_records(&host)), records);
    let stored = dump_store(&etcd);
    assert!(!stored.contains("web"), "{stored}");
}

#[test]
fn a_conflict_or_a_dry_run_changes_nothing() {
    let host = host_in_use();
    let etcd = TestEtcd::start(host.namespaces());
    let before = host.snapshot();
    move_to(&host, &format!("{} --dry-run", etcd.url)).status(0).stdout_has("to move: ");
    move_to(&host, &format!("{} --host-name h9", etcd.url)).status(3).stderr_has("--host-name h1");
    assert_eq!(dump_store(&etcd), "");

    run_on_other_host(&host, &etcd, "network add lan --subnet 10.7.0.0/24");
    let stored = dump_store(&etcd);
    move_to(&host, &etcd.url)
        .status(3)
        .stderr_has("network `lan`: the new store has a different one")
        .stderr_has("nothing was changed");
    assert_eq!(dump_store(&etcd), stored);

    // `--member` with --kv options does not take over the embedded store.
    let mut stopped = etcd;
    stopped.stop();
    move_to(&host, &format!("{} --member -- --data-dir data", stopped.url))
        .status(1)
        .stderr_has("start that store first")
        .stderr_has("without the --kv options");
    assert!(!host.directory().join("etc").exists());
    before.assert_same(&host.snapshot());

    let records = list_records(&host);
    let only_member = setup_line(&host, "--member -- --data-dir data").replace("--kv ", "");
    host.netpipe(only_member).status(0);
    assert_eq!(list_records(&host), records);
}

#[test]
fn a_failed_move_is_undone_and_a_killed_one_can_be_repeated() {
    let host = host_in_use();
    let etcd = TestEtcd::start(host.namespaces());
    let records = list_records(&host);
    let line = setup_line(&host, &etcd.url);

    host.command(line.as_str()).inject_fault("fail:1").run().status(1);
    assert!(!dump_store(&etcd).contains("10.0.0."));
    host.command(line.as_str()).inject_fault("kill:1").run().assert_killed();
    assert_eq!(list_records(&host), records);

    move_to(&host, &etcd.url).status(0);
    assert_eq!(list_records(&host), records);
}

#[test]
fn a_host_leaves_a_dead_store_with_its_local_copy() {
    let host = host_in_use();
    let mut etcd = TestEtcd::start(host.namespaces());
    move_to(&host, &etcd.url).status(0);
    etcd.stop();

    let next = TestEtcd::start(host.namespaces());
    host.command(setup_line(&host, &next.url)).inject_fault("fail:1").run().status(1);
    move_to(&host, &next.url).status(0).stderr_has("reserve them again");
    host.netpipe("ip list lan").status(0).stdout_has("web");
    host.netpipe("check").status(0);
}

#[test]
fn a_host_does_not_leave_a_store_that_refuses_it() {
    let host = host_in_use();
    let etcd = TestEtcd::start(host.namespaces());
    move_to(&host, &etcd.url).status(0);
    let records = list_records(&host);
    for line in ["user add root:secret", "auth enable"] {
        etcd.etcdctl(line).run().status(0);
    }

    let next = TestEtcd::start(host.namespaces());
    let refused = move_to(&host, &next.url).stderr_has("nothing was changed");
    assert_ne!(refused.code(), Some(0));

    // The boot still restores the host's links, without a user and with a wrong password.
    for options in ["", "--kv-user root:wrong"] {
        host.sh("ip link del br0");
        host.netpipe(format!("check --host --repair {options}")).status(0);
        assert!(host.sh("ip address show br0").contains("10.0.0.254"));
        host.netpipe(format!("check --repair {options}")).status(0);
    }
    host.netpipe("check --repair").stderr_has("requires a user; using the local copy");

    etcd.etcdctl("--user root:secret auth disable").run().status(0);
    assert_eq!(list_records(&host), records);
}

#[test]
fn a_tenant_whose_number_is_taken_keeps_its_traffic_and_services() {
    let host = Host::new();
    let etcd = TestEtcd::start(host.namespaces());
    let stranger = r#"{"version":1,"tenant":"emca","router":1,"subnets":["10.8.0.0/24"],"gateways":["10.8.0.1"]}"#;
    etcd.etcdctl("put /netpipe/v1/networks/blog").stdin_text(stranger).run().status(0);
    let web = host.add_container("web");
    host.add_container("db");
    for line in [
        "network add shop --tenant acme --subnet 10.5.0.0/24",
        "attach netns:web net:shop",
        "attach netns:db net:shop 10.5.0.9/24 --service sql",
    ] {
        host.netpipe(line).status(0);
    }
    let addresses = host.netpipe("ip list shop").out;

    move_to(&host, &etcd.url).status(0);
    host.netpipe("ip list shop").stdout(&addresses);
    host.netpipe("check").status(0);
    assert!(web.eventually_reaches("10.5.0.9"));
}

#[test]
fn a_host_that_began_in_etcd_gets_an_embedded_store() {
    let host = Host::new();
    let etcd = TestEtcd::start(host.namespaces());
    move_to(&host, &etcd.url).status(0).stdout_lacks("moved: ");
    host.netpipe("network add lan --subnet 10.0.0.0/24").status(0);

    let renamed = etcd.url.replace("127.0.0.1", "localhost");
    move_to(&host, &renamed).status(0).stdout_lacks("moved: ");
    move_to(&host, "embedded").status(0).stdout_has("moved: ");
    host.netpipe("network show lan").status(0);
}
