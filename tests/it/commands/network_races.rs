//! Other commands run in the middle of a change of a network, a tenant or a bridge.

use nix::sys::signal::Signal;

use super::gc_races::wait_until_blocked_on_lock;
use super::network_changes::read_addressing;
use crate::support::poll::until;
use crate::support::{Host, RunningCommand, lock};

pub const DUAL_STACK: &str = "network add n --bridge br0 --subnet 10.0.0.0/24,fd00::/64";
pub const DROP_IPV6: &str = "network add n --bridge br0 --subnet 10.0.0.0/23 --exact";
/// Makes a container unable to follow its network to 10.0.0.0/23.
const BLOCK_GROWTH: &str = "ip link set lo up && ip route add 10.0.1.0/24 dev lo";

pub fn set_gateway(last_byte: u8) -> String {
    format!(
        "network add n --bridge br0 --subnet 10.0.0.0/24 --gateway 10.0.0.{last_byte} \
         --default-route --exact"
    )
}

fn create_host(network: &str, members: &[&str]) -> Host {
    let host = Host::new();
    host.netpipe(network).status(0);
    for name in members {
        host.add_container(name);
        host.netpipe(format!("attach netns:{name} net:n")).status(0);
    }
    host
}

#[test]
fn an_attach_that_the_change_has_missed_fails() {
    let host = create_host(&set_gateway(200), &[]);
    let web = host.add_container("web");
    let file = "{version: 1, name: site, attachments: {'netns:web': [{link: 'net:n'}]}}";

    for (line, gateway) in [("attach netns:web net:n", 201), ("apply -f -", 202)] {
        let attach = host.command(line).stdin_text(file).spawn_stopped(1);
        // The change ends before it visits the members, like one that has listed them too early.
        let change = host.command(set_gateway(gateway));
        change.inject_fault("kill:1").run().assert_killed();
        let failed = attach.resume();
        assert!(
            failed.code() != Some(0) && format!("{failed:?}").contains("changed network `n`"),
            "{failed:?}"
        );
        web.sh("! ip link show eth1");

        host.command(line).stdin_text(file).run().status(0);
        web.sh(&format!("ip route | grep 'default via 10.0.0.{gateway} '"));
        host.netpipe("detach netns:web").status(0);
    }
}

#[test]
fn a_change_waits_for_an_attach_that_has_the_old_settings() {
    let host = create_host(&set_gateway(200), &[]);
    let web = host.add_container("web");

    let attach = host.command("attach netns:web net:n").spawn_stopped(2);
    let mut change = host.command(set_gateway(201)).spawn_piped();
    wait_until_blocked_on_lock(&mut change, "target", "netns:web");
    attach.resume().status(0);
    RunningCommand(change).resume().status(0);
    web.sh("ip route | grep 'default via 10.0.0.201 '");
}

#[test]
fn a_member_attached_after_validation_aborts_the_change() {
    let host = create_host("network add n --bridge br0 --subnet 10.0.0.0/24", &[]);
    host.add_container("web");
    let shrink = "network add n --bridge br0 --subnet 10.0.0.0/25 --exact";

    // No fault point precedes the write, so the test hides the write from the attach.
    let change = host.command(shrink).spawn_stopped(1);
    host.rewrite_store_values(|text| text.replace(".0/25", ".0/24"));
    host.netpipe("attach netns:web net:n 10.0.0.200/24").status(0);
    host.rewrite_store_values(|text| {
        if text.contains("inherited") { text.to_owned() } else { text.replace(".0/24", ".0/25") }
    });

    change
        .resume()
        .stderr_has("10.0.0.200 would be outside all subnets")
        .stderr_has("nothing has changed");
    host.netpipe("network show n").stdout_has("10.0.0.0/24");
}

#[test]
fn a_change_stays_if_a_new_member_needs_it() {
    let host = create_host(DUAL_STACK, &["web"]);
    host.add_container("far");

    let change = host.command(DROP_IPV6).spawn_stopped(1);
    host.netpipe("attach netns:far net:n 10.0.1.9/23").status(0);
    change.send_signal(Signal::SIGINT);
    change.resume().stderr_has("the rollback was incomplete (`netns:far` is in network `n`");

    host.netpipe("check --repair").status(0);
    assert!(read_addressing(&host.get_container("web")).contains("10.0.0.1/23"));
}

#[test]
fn an_access_list_set_during_a_failing_change_is_kept() {
    let add = "network add n --tenant t --subnet 10.0.0.0/24";
    // The failing change may have set the same list itself.
    for option in ["", "--in none"] {
        let host = create_host(add, &["web"]);
        let grow = format!("{} {option} --exact", add.replace("/24", "/23"));

        let change = host.command(grow).spawn_stopped(1);
        let mut close = host.command("network add n --in none").spawn_piped();
        wait_until_blocked_on_lock(&mut close, "network", "n");
        change.send_signal(Signal::SIGINT);
        change.resume().stderr_has("nothing has changed");

        RunningCommand(close).resume().status(0);
        let network = host.netpipe("export --json").json()["networks"]["n"].to_string();
        assert!(network.contains("none") && network.contains("10.0.0.0/24"), "{network}");
        host.netpipe("check").status(0);
    }
}

#[test]
fn a_repair_during_a_rollback_gives_each_member_its_own_addresses() {
    let host = create_host(DUAL_STACK, &["gap", "web", "db", "last"]);
    host.netpipe("detach netns:gap").status(0);
    let read_members =
        || ["web", "db", "last"].map(|name| read_addressing(&host.get_container(name)));
    let before = read_members();

    // A repair does what the agent would do: first follow the change, and then the rollback.
    let mut change = host.command(DROP_IPV6).spawn_stopped(1);
    host.get_container("last").sh(BLOCK_GROWTH);
    host.netpipe("check --repair").status(1);
    assert!(!read_members()[1].contains("fd00"));

    let held = lock::acquire(&host, "target", "netns:web");
    change.send_signal(Signal::SIGCONT);
    until("the network has IPv6 again", || {
        host.netpipe("network show n").out.contains("fd00::/64")
    });
    wait_until_blocked_on_lock(&mut change.0, "target", "netns:web");
    host.netpipe("check netns:db --repair").status(0);
    host.netpipe("attach netns:gap net:n fd00::2/64").stderr_has("belongs to");
    drop(held);

    change.resume().stderr_has("nothing has changed");
    host.get_container("last").sh("ip link set lo down");
    assert_eq!(read_members(), before);
    host.netpipe("check").status(0);
}

#[test]
fn a_member_that_cannot_follow_is_found_before_the_others_change() {
    let host = create_host(DUAL_STACK, &["web", "last"]);
    host.get_container("last").sh(BLOCK_GROWTH);

    let change = host.command(DROP_IPV6).inject_fault("kill:1").run();
    change.status(3).stderr_has("`netns:last` cannot be updated");
}

#[test]
fn a_readded_family_prefers_former_addresses_within_its_ranges() {
    let host = create_host(DUAL_STACK, &["gap", "web"]);
    host.netpipe("detach netns:gap").status(0);

    for (option, address) in [("", "fd00::2/"), ("--range fd00::9", "fd00::9/")] {
        host.netpipe(DROP_IPV6).status(0);
        host.netpipe(format!("{DUAL_STACK} {option} --exact")).status(0);
        assert!(read_addressing(&host.get_container("web")).contains(address));
    }
}

#[test]
fn a_failed_addition_of_a_family_leaves_no_trace() {
    let host = create_host("network add n --bridge br0 --subnet 10.0.0.0/24", &["web", "db"]);
    let before = host.snapshot();

    for point in 1.. {
        let change = host.command(format!("{DUAL_STACK} --exact"));
        let run = change.inject_fault(&format!("fail:{point}")).run();
        if run.code() == Some(0) {
            assert!(point > 4);
            break;
        }
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn rollback_of_an_exit_covers_a_network_added_meanwhile() {
    let host = create_host("network add n --tenant t", &["web"]);
    host.sh("ip link add wg0 up type veth peer name far0");

    let mut change = host.command("tenant set t --exit wg0").spawn_stopped(1);
    host.netpipe("network add m --tenant t").status(0);
    host.netpipe("network show m").stdout_has("exit wg0");
    host.netpipe("tenant set t --max-connections 20").status(0);

    let held = lock::acquire(&host, "routes", "all");
    change.send_signal(Signal::SIGCONT);
    wait_until_blocked_on_lock(&mut change.0, "routes", "all");
    change.send_signal(Signal::SIGINT);
    until("the rollback has begun", || !format!("{:?}", host.dump_store()).contains("wg0"));
    drop(held);
    change.resume().stderr_has("nothing has changed");

    host.netpipe("export").stdout_lacks("wg0");
    let tenant = host.netpipe("tenant show t --json").json();
    assert_eq!(tenant["max_connections"], 20);
    host.netpipe("check").status(0);
}

#[test]
fn rollback_of_a_limit_keeps_a_newer_limit() {
    let host = create_host("network add n --tenant t", &["web"]);

    let held = lock::acquire(&host, "routes", "all");
    let mut change = host.command("tenant set t --max-connections 31234").spawn_piped();
    wait_until_blocked_on_lock(&mut change, "routes", "all");
    // The test stands in for a command on another host.
    host.rewrite_store_values(|text| text.replace(":31234", ":20"));
    let change = RunningCommand(change);
    change.send_signal(Signal::SIGINT);
    drop(held);
    change.resume().stderr_has("the limit has not changed");

    let tenant = host.netpipe("tenant show t --json").json();
    assert_eq!(tenant["max_connections"], 20);
}

#[test]
fn bridge_mtu_change_covers_a_new_container_and_undoes_only_itself() {
    for (signal, mtu) in [(Signal::SIGCONT, 1400), (Signal::SIGINT, 1500)] {
        let host = Host::new();
        host.netpipe("bridge add br0 --mtu 1500").status(0);
        let [web, db] = ["web", "db"].map(|name| host.add_container(name));
        host.netpipe("attach netns:web br0 10.0.0.5/24").status(0);

        // The change waits for `web` without holding the bridge's lock.
        let held = lock::acquire(&host, "target", "netns:web");
        let mut change = host.command("bridge add br0 --mtu 1400 --exact").spawn_piped();
        wait_until_blocked_on_lock(&mut change, "target", "netns:web");
        host.netpipe("attach netns:db br0 10.0.0.6/24").status(0);
        // The test stands in for a topology that starts to use the bridge.
        host.rewrite_store_values(|text| {
            text.replace(r#""made":"#, r#""topology":"site","made":"#)
        });
        let change = RunningCommand(change);
        change.send_signal(signal);
        drop(held);
        change.resume();

        for container in [web, db] {
            container.sh(&format!("ip link show eth1 | grep 'mtu {mtu} '"));
        }
        let store = format!("{:?}", host.dump_store());
        assert!(store.contains("site"), "{store}");
        host.netpipe("check").status(0);
    }
}
