//! What must hold after a command is killed half-way, beyond atomicity.

use netpipe_store::{Kv, LocalKv};

use crate::support::{Host, fixtures, lock};

/// Deletes the store's keys that contain `piece`.
fn forget(host: &Host, piece: &str) {
    let store = LocalKv::open(&host.state_dir()).unwrap();
    for (key, _) in host.dump_store() {
        if key.contains(piece) {
            store.delete(key.as_bytes()).unwrap();
        }
    }
}

fn holder(host: &Host, address: &str) -> String {
    let all = host.dump_store();
    let held = all.iter().find(|(key, _)| key.contains("/addresses/") && key.ends_with(address));
    held.map_or_default(|(_, value)| value.clone())
}

#[test]
fn a_record_that_lost_its_addresses_reserves_them_again() {
    let host = Host::new();
    host.add_container("blue");
    host.add_container("red");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.sh("ip link del br0; for port in $(ip -br link show type veth | cut -d@ -f1); do \
        ip link del $port; done");
    forget(&host, "/addresses/");
    host.netpipe("check --repair").status(0);
    assert!(holder(&host, "10.0.0.5").contains("netns:blue"));

    host.sh("for port in $(ip -br link show type veth | cut -d@ -f1); do ip link del $port; done");
    forget(&host, "/addresses/");
    host.netpipe("attach netns:red br0 10.0.0.5/24").status(0);
    let run = host.netpipe("check netns:blue --repair");
    assert_ne!(run.code(), Some(0));
    let said = format!("{}{}", run.out, run.err);
    assert!(said.contains("belongs to `eth1` on `netns:red`"), "{said}");
    assert!(holder(&host, "10.0.0.5").contains("netns:red"));
}

#[test]
fn next_command_finishes_a_killed_detach() {
    let host = Host::new();
    let blue = host.add_container("blue");
    fixtures::add_default_uplink(&blue);
    let before = host.snapshot();
    for next in ["gc", "check --repair", "detach netns:blue"] {
        host.netpipe("attach netns:blue br0 10.0.0.5/24@10.0.0.1 -i eth1").status(0);
        let call = host.command("detach netns:blue");
        call.inject_fault("kill:1").run().assert_killed();
        host.netpipe(next).status(0);
        before.assert_same(&host.snapshot());
    }
    host.netpipe("attach netns:blue br0 10.0.0.5/24@10.0.0.1 -i eth1").status(0);
    let done = host.snapshot();
    let call = host.command("detach netns:blue");
    call.inject_fault("kill:1").run().assert_killed();
    host.netpipe("attach netns:blue br0 10.0.0.5/24@10.0.0.1 -i eth1")
        .status(0)
        .stdout_has("attached: netns:blue eth1");
    done.assert_same(&host.snapshot());
    host.netpipe("detach netns:blue").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn a_repair_that_was_killed_leaves_the_target_a_default_route() {
    let host = Host::new();
    let blue = host.add_container("blue");
    fixtures::add_default_uplink(&blue);
    let before = blue.sh("ip route show default");
    for nth in 1.. {
        host.netpipe("attach netns:blue br0 10.0.0.5/24@10.0.0.1 -i eth1").status(0);
        let done = blue.sh("ip route show default");
        host.sh("ip link del $(ip -br link show master br0 | cut -d@ -f1)");
        blue.sh(&format!("ip route add {}", before.trim()));
        let call = host.command("check --repair");
        let run = call.inject_fault(&format!("kill:{nth}")).run();
        let completed = run.code() == Some(0);
        host.netpipe("gc").status(0);
        let now = blue.sh("ip route show default");
        assert!(now == before || now == done, "after {nth}: {now:?}");
        host.netpipe("detach netns:blue").status(0);
        if completed {
            assert!(nth > 5);
            break;
        }
    }
}

#[test]
fn interrupted_repair_lists_the_completed_repairs() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let red = host.add_container("red");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.netpipe("attach netns:red br0 10.0.0.6/24").status(0);

    let mut partial_runs = 0;
    for nth in 1.. {
        blue.sh("ip address flush dev eth1");
        red.sh("ip address flush dev eth1");
        let call = host.command("check --repair");
        let run = call.inject_fault(&format!("int:{nth}")).run();
        if run.code() == Some(0) {
            break;
        }

        let run = run.status(130);
        for (name, container) in [("blue", &blue), ("red", &red)] {
            let is_repaired = container.sh("ip -4 address show eth1").contains("10.0.0.");
            let is_listed = run.out.contains(&format!("netns:{name} eth1: repaired"));
            assert_eq!(is_listed, is_repaired, "{name}: {run:?}");
        }
        if !run.out.is_empty() {
            run.stderr_has("the listed repairs stay");
            partial_runs += 1;
        }
    }
    assert!(partial_runs > 0);
}

#[test]
fn interrupted_gc_lists_the_completed_removals() {
    let host = Host::new();
    for (name, address) in [("blue", "10.0.0.5/24"), ("red", "10.0.0.6/24")] {
        let container = host.add_container(name);
        host.netpipe(format!("attach netns:{name} br0 {address}")).status(0);
        host.remove_container(container);
    }

    let run = host.command("gc").inject_fault("int:1").run();

    run.status(130)
        .stdout_has("netns:blue")
        .stdout_lacks("netns:red")
        .stderr_has("the listed changes stay");
    host.netpipe("list").stdout_lacks("netns:blue").stdout_has("netns:red");
}

#[test]
fn a_replacement_may_take_over_the_only_address() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("network add lan --subnet 10.0.0.0/30").status(0);
    host.netpipe("attach netns:blue br0 10.0.0.1/30 -i eth1 --network lan").status(0);
    host.netpipe("ip reserve lan 10.0.0.2").status(0);
    host.netpipe("attach netns:blue br0 auto -i eth1 --network lan --host-ifname b0 --exact")
        .status(0)
        .stdout_has("10.0.0.1/30");
    assert!(holder(&host, "10.0.0.1").contains("netns:blue"));
    host.netpipe("detach netns:blue").status(0);
    assert_eq!(holder(&host, "10.0.0.1"), "");
}

const OLD: &str = "attach netns:blue br0 10.0.0.5/24@10.0.0.1 -i eth1 \
    --sysctl net.ipv4.ip_forward=1";
const NEW: &str = "attach netns:blue br1 10.1.0.5/24@10.1.0.1 -i eth1 --mtu 1400 --exact";

/// Kills a replacement at every point, and then a second one at the same point. The leftovers must
/// not keep the second one or `gc` from reaching a clean state.
fn replacements_are_killed(newest: &str) {
    let host = Host::new();
    let blue = host.add_container("blue");
    fixtures::add_default_uplink(&blue);
    fixtures::add_docker_firewall(&host);
    let before = host.snapshot();
    for line in [OLD, NEW, newest] {
        host.netpipe(line).status(0);
    }
    let done = host.snapshot();
    let both = [OLD, NEW].map(|line| {
        host.netpipe("detach netns:blue").status(0);
        before.assert_same(&host.snapshot());
        host.netpipe(line).status(0);
        host.snapshot()
    });
    for nth in 1.. {
        host.netpipe("detach netns:blue").status(0);
        host.netpipe(OLD).status(0);
        let fault = format!("kill:{nth}");
        let completed = host.command(NEW).inject_fault(&fault).run().code() == Some(0);
        host.netpipe(newest).status(0);
        host.netpipe("gc").status(0).stdout("nothing to collect\n");
        done.assert_same(&host.snapshot());

        host.netpipe("detach netns:blue").status(0);
        before.assert_same(&host.snapshot());
        host.netpipe(OLD).status(0);
        host.command(NEW).inject_fault(&fault).run();
        host.command(newest).inject_fault(&fault).run();
        host.netpipe("gc").status(0);
        host.netpipe("check --repair").status(0);
        let now = host.snapshot();
        let known = both.contains(&now) || now == done;
        assert!(known, "after {nth}: {:#?}", done.difference(&now));
        host.netpipe(newest).status(0);
        done.assert_same(&host.snapshot());
        if completed {
            assert!(nth > 12, "only {nth} points");
            break;
        }
    }
    host.netpipe("detach netns:blue").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn replacement_cleans_up_after_killed_replacements() {
    replacements_are_killed("attach netns:blue br2 10.2.0.5/24@10.2.0.1 -i eth1 --exact");
}

#[test]
fn replacement_may_reuse_addresses_reserved_by_killed_replacements() {
    replacements_are_killed("attach netns:blue br1 10.1.0.5/24 -i eth1 --host-ifname b0 --exact");
}

#[test]
fn target_replaced_during_the_lock_wait_is_looked_up_again() {
    let host = Host::new();
    let old = host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24 -i eth1").status(0);
    host.netpipe("detach netns:blue").status(0);
    let lock = lock::acquire(&host, "target", "netns:blue");
    let call = host.command("attach netns:blue br0 10.0.0.5/24 -i eth1");
    let mut waiting = call.spawn();
    // /proc/locks lists a process that waits for a lock after an arrow (proc_locks(5)).
    let pid = format!(" {} ", waiting.id());
    let waits = |line: &str| line.contains("-> FLOCK") && line.contains(&pid);
    while !std::fs::read_to_string("/proc/locks").unwrap().lines().any(waits) {
        assert!(waiting.try_wait().unwrap().is_none());
    }
    let new = host.add_container("blue");
    drop(lock);
    assert!(waiting.wait().unwrap().success());
    new.sh("ip link show eth1");
    old.try_sh("ip link show eth1").status(1);
}
