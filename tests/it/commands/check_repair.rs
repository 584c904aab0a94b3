//! `check` finds drift between the kernel and the records, and `check --repair` removes it.

use std::time::Duration;

use crate::support::{Container, Host, RunOutput, fixtures, lock};

const ATTACH: &str = "attach netns:blue br0 10.0.0.5/24@10.0.0.1 fd00::5/64 \
    --route 10.9.0.0/16,via=10.0.0.2";

fn attached() -> (Host, Container) {
    let host = Host::new();
    let blue = host.add_container("blue");
    fixtures::add_default_uplink(&blue);
    host.netpipe(ATTACH).status(0);
    (host, blue)
}

#[test]
fn check_reports_ok_without_drift() {
    let (host, _blue) = attached();
    let before = host.snapshot();
    for line in ["check", "check netns:blue", "check --repair"] {
        host.netpipe(line).status(0).stdout("netns:blue eth1: ok\n").stderr("");
    }
    let report = host.netpipe("check --json").status(0).json();
    assert_eq!(report[0]["drift"], serde_json::json!([]));
    before.assert_same(&host.snapshot());
}

/// Runs `damage` on the host (`END` stands for the host's end of the veth pair) or in the
/// container. Asserts that `check` reports `drift`, and that a repair restores everything.
fn damaged(on_host: bool, damage: &str, drift: &str) {
    let (host, blue) = attached();
    let end = host.netpipe("list --json").json()[0]["host_ifname"].clone();
    let before = host.snapshot();
    let command = damage.replace("END", end.as_str().unwrap());
    let place: &dyn Fn(&str) -> String =
        if on_host { &|line| host.sh(line) } else { &|line| blue.sh(line) };
    place(&command);
    let broken = host.snapshot();
    let drift = drift.replace("END", end.as_str().unwrap());
    host.netpipe("check")
        .status(1)
        .stdout_has("netns:blue eth1: drift\n")
        .stdout_has(&drift)
        .stderr_has("error: 1 of 1 attachments differ from the records")
        .stderr_has("hint: `netpipe check --repair` restores them");
    broken.assert_same(&host.snapshot());
    host.netpipe("check --repair")
        .status(0)
        .stdout_has("netns:blue eth1: repaired\n")
        .stdout_has(&drift);
    before.assert_same(&host.snapshot());
    host.netpipe("check").status(0);
}

#[test]
fn a_missing_veth_pair_is_reported_and_repaired() {
    damaged(true, "ip link del END", "`END` is missing on the host");
}

#[test]
fn a_renamed_interface_is_reported_and_repaired() {
    damaged(
        false,
        "ip link set eth1 down && ip link set eth1 name lost0",
        "`eth1` is missing in the target",
    );
}

#[test]
fn a_missing_bridge_is_reported_and_repaired() {
    damaged(true, "ip link del br0", "bridge `br0` is missing");
}

#[test]
fn a_port_removed_from_its_bridge_is_reported_and_repaired() {
    damaged(true, "ip link set END nomaster", "the host's end is not in bridge `br0`");
}

#[test]
fn links_that_are_down_are_reported_and_repaired() {
    damaged(true, "ip link set END down", "`END` is down");
    damaged(true, "ip link set br0 down", "`br0` is down");
    damaged(false, "ip link set eth1 down", "`eth1` is down");
}

#[test]
fn a_changed_mtu_is_reported_and_repaired() {
    damaged(false, "ip link set eth1 mtu 1400", "the MTU of `eth1` is 1400, not 1500");
    damaged(true, "ip link set END mtu 1400", "the MTU of `END` is 1400, not 1500");
}

#[test]
fn a_changed_mac_is_reported_and_repaired() {
    damaged(
        false,
        "ip link set eth1 address 02:00:00:00:00:99",
        "the MAC of `eth1` is not the recorded one",
    );
}

#[test]
fn missing_addresses_are_reported_and_repaired() {
    damaged(false, "ip address del 10.0.0.5/24 dev eth1", "address 10.0.0.5/24 is missing");
    damaged(false, "ip address del fd00::5/64 dev eth1", "address fd00::5/64 is missing");
}

#[test]
fn missing_routes_are_reported_and_repaired() {
    damaged(false, "ip route del default dev eth1", "route `default via 10.0.0.1` is missing");
    damaged(false, "ip route del 10.9.0.0/16", "route `10.9.0.0/16` is missing");
}

#[test]
fn several_kinds_of_drift_are_repaired_at_once() {
    damaged(
        false,
        "ip address flush dev eth1 && ip link set eth1 down mtu 1300 address 02:00:00:00:00:99",
        "`eth1` is down",
    );
}

#[test]
fn a_target_that_is_gone_cannot_be_repaired() {
    let (host, blue) = attached();
    host.remove_container(blue);
    host.netpipe("check")
        .status(1)
        .stdout_has("the target does not exist")
        .stderr_has("hint: `netpipe gc` removes the records of targets that no longer exist");
    host.netpipe("check --repair")
        .status(1)
        .stdout_has("netns:blue eth1: not repaired")
        .stderr_has("hint: `netpipe gc` removes the records of targets that no longer exist");
}

#[test]
fn repair_reattaches_a_recreated_namespace() {
    let (host, old) = attached();
    let mac = old.sh("cat /sys/class/net/eth1/address 2>/dev/null; ip -o link show eth1");
    let new = host.add_container("blue");
    fixtures::add_default_uplink(&new);
    host.netpipe("check").status(1).stdout_has("the target has a new network namespace");
    host.netpipe("check --repair").status(0);
    let inside = new.sh("ip -o link show eth1");
    let address = mac.split("link/ether ").nth(1).unwrap();
    let address = address.split(' ').next().unwrap();
    assert!(inside.contains(address), "{inside}");
    assert!(new.sh("ip -br address show eth1").contains("10.0.0.5/24"));
    host.netpipe("check").status(0);
    assert_eq!(host.sh("ip -br link show master br0").lines().count(), 1);
    host.netpipe("detach netns:blue").status(0);
    let restored = new.sh("ip route show default");
    assert!(restored.starts_with("default via 192.168.7.1 dev up0"));
    drop(old);
}

#[test]
fn check_with_a_target_ignores_other_targets() {
    let (host, _blue) = attached();
    let red = host.add_container("red");
    host.netpipe("attach netns:red br0 10.0.0.6/24").status(0);
    red.sh("ip link set eth1 down");
    host.netpipe("check netns:blue").status(0);
    host.netpipe("check")
        .status(1)
        .stdout_has("netns:blue eth1: ok\n")
        .stdout_has("netns:red eth1: drift\n")
        .stderr_has("1 of 2 attachments differ");
}

fn v4_default(blue: &Container) -> String {
    blue.sh("ip -4 route show default")
}

#[test]
fn a_default_route_that_a_later_attachment_took_over_is_not_missing() {
    let host = Host::new();
    let blue = host.add_container("blue");
    fixtures::add_default_uplink(&blue);
    let bare = host.snapshot();
    let first = "attach netns:blue br0 10.0.0.5/24@10.0.0.1 -i eth1";
    host.netpipe(first).status(0);
    host.netpipe("attach netns:blue br1 10.1.0.5/24@10.1.0.1 -i eth2").status(0);
    let before = host.snapshot();
    host.netpipe("check").status(0);
    host.netpipe("check --repair").status(0);
    host.netpipe(first).status(0).stdout_has("unchanged:");
    before.assert_same(&host.snapshot());
    // Repairing the first attachment, in place or by recreating it, leaves the default route with
    // the second.
    for damage in ["ip link set eth1 down", "ip link del eth1"] {
        blue.sh(damage);
        host.netpipe("check --repair").status(0);
        assert!(v4_default(&blue).starts_with("default via 10.1.0.1 dev eth2"));
        host.netpipe("check").status(0);
    }
    host.netpipe("detach netns:blue eth2").status(0);
    assert!(v4_default(&blue).starts_with("default via 10.0.0.1 dev eth1"));
    host.netpipe("check").status(0);
    host.netpipe("detach netns:blue eth1").status(0);
    bare.assert_same(&host.snapshot());
}

#[test]
fn detach_restores_routes_and_sysctls_that_a_repair_replaced() {
    let host = Host::new();
    let blue = host.add_container("blue");
    fixtures::add_default_uplink(&blue);
    host.netpipe("attach netns:blue br0 10.0.0.5/24@10.0.0.1 fd00::5/64").status(0);
    // Replace the default route, and remove what the original one needs.
    blue.sh("ip route replace default via 192.168.7.7 && \
             ip address del fd00::5/64 dev eth1 && \
             echo 1 > /proc/sys/net/ipv6/conf/lo/disable_ipv6");
    host.netpipe("check --repair").status(0);
    assert!(v4_default(&blue).starts_with("default via 10.0.0.1 dev eth1"));
    host.netpipe("detach netns:blue").status(0);
    assert!(v4_default(&blue).starts_with("default via 192.168.7.7 dev up0"));
    assert_eq!(blue.sh("cat /proc/sys/net/ipv6/conf/lo/disable_ipv6"), "1\n");
}

#[test]
fn a_failed_in_place_repair_changes_nothing() {
    let (host, blue) = attached();
    blue.sh("ip route replace default via 192.168.7.7");
    let before = host.snapshot();
    for nth in 1..=2 {
        host.command("check --repair").inject_fault(&format!("fail:{nth}")).run().status(1);
        before.assert_same(&host.snapshot());
    }
}

#[test]
fn a_changed_sysctl_is_repaired_in_place() {
    let host = Host::new();
    let blue = host.add_container("blue");
    host.netpipe(
        "attach netns:blue br0 10.0.0.5/24 --sysctl net.ipv4.ip_default_ttl=99 \
         --sysctl net/ipv4/conf/eth1/proxy_arp=1",
    )
    .status(0);
    let before = host.snapshot();
    blue.sh("echo 77 > /proc/sys/net/ipv4/ip_default_ttl && \
             echo 0 > /proc/sys/net/ipv4/conf/eth1/proxy_arp && ip neigh add 10.0.0.9 \
             lladdr 02:00:00:00:00:09 dev eth1");
    host.netpipe("check")
        .status(1)
        .stdout_has("the sysctl `net/ipv4/ip_default_ttl` is 77, not 99")
        .stdout_has("the sysctl `net/ipv4/conf/eth1/proxy_arp` is 0, not 1");
    host.netpipe("check --repair").status(0);
    // The neighbour entry proves that the link was not recreated.
    assert!(blue.sh("ip neigh show dev eth1").contains("10.0.0.9"));
    before
        .without_lines_containing("ip_default_ttl")
        .assert_same_kernel(&host.snapshot().without_lines_containing("ip_default_ttl"));
    assert_eq!(blue.sh("cat /proc/sys/net/ipv4/ip_default_ttl"), "99\n");
    host.netpipe("check").status(0);
}

#[test]
fn repair_skips_a_sysctl_that_two_attachments_set_differently() {
    let host = Host::new();
    let blue = host.add_container("blue");
    for (address, ttl) in [("10.0.0.5/24", 98), ("10.1.0.5/24", 99)] {
        host.netpipe(format!(
            "attach netns:blue br0 {address} --sysctl net.ipv4.ip_default_ttl={ttl}"
        ))
        .status(0);
    }
    host.netpipe("check --repair").status(0);
    assert_eq!(blue.sh("cat /proc/sys/net/ipv4/ip_default_ttl"), "99\n");
}

#[test]
fn the_same_cookie_from_another_boot_counts_as_a_new_namespace() {
    let (host, _blue) = attached();
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let earlier = "00000000-0000-4000-8000-000000000000";
    host.rewrite_store_values(|value| value.replace(boot.trim(), earlier));
    host.netpipe("check").status(1).stdout_has("the target has a new network namespace");
}

#[test]
fn a_reused_pid_is_not_treated_as_the_same_target() {
    let host = Host::new();
    let old = host.add_container("old");
    let own = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    for target in ["path", "pid"] {
        let sleeper = old.sh("sleep 60 >/dev/null 2>&1 & echo $!");
        let target = match target {
            "pid" => format!("pid:{}", sleeper.trim()),
            _ => format!("/proc/{}/ns/net", sleeper.trim()),
        };
        host.netpipe(format!("attach {target} br0 10.0.0.5/24")).status(0);
        // A record from an earlier boot looks to netpipe like one whose PID was reused.
        host.rewrite_store_values(|value| {
            value.replace(own.trim(), "00000000-0000-4000-8000-000000000000")
        });
        old.sh("ip link del eth1");
        for line in ["check", "check --repair"] {
            host.netpipe(line).status(1).stdout_has("another process has its id now");
        }
        old.try_sh("ip link show eth1").status(1);
        host.netpipe(format!("attach {target} br0 10.0.0.6/24")).status(0).stdout_has("attached:");
        assert!(!old.sh("ip -br address show eth1").contains("10.0.0.5"));
        host.netpipe(format!("detach {target}")).status(0);
        host.sh(&format!("kill {}", sleeper.trim()));
        assert_eq!(host.dump_store(), []);
    }
}

#[test]
fn an_invalid_target_does_not_hide_the_others() {
    let (host, _blue) = attached();
    let odd = host.add_container("odd");
    host.netpipe("attach netns:odd br0 10.0.0.6/24").status(0);
    host.remove_container(odd);
    host.sh("ln -s /proc/self/ns/net /run/netns/odd");
    host.netpipe("check")
        .status(1)
        .stdout_has("netns:blue eth1: ok\n")
        .stdout_has("is in the host's own network namespace");
    host.netpipe("show netns:odd").status(0).stdout_has("is in the host's own network namespace");
}

#[test]
fn repair_leaves_a_foreign_link_of_the_same_name_alone() {
    let (host, _blue) = attached();
    let end = host.netpipe("list --json").json()[0]["host_ifname"].clone();
    let end = end.as_str().unwrap();
    host.sh(&format!("ip link del {end} && ip link add {end} type veth peer name other0"));
    host.netpipe("check").status(1).stdout_has(&format!("`{end}` is missing on the host"));
    let before = host.snapshot();
    host.netpipe("check --repair").status(1);
    before.assert_same(&host.snapshot());
}

#[test]
fn repair_recreates_a_link_deleted_while_it_waits_for_a_lock() {
    let (host, _blue) = attached();
    let before = host.snapshot();
    let end = host.netpipe("list --json").json()[0]["host_ifname"].clone();
    let end = end.as_str().unwrap();
    host.sh(&format!("ip link set {end} mtu 1400"));
    let lock = lock::acquire(&host, "bridge", "br0");
    let call = host.command("check --repair");
    let mut waiting = call.spawn_piped();
    super::gc_races::wait_until_blocked_on_lock(&mut waiting, "bridge", "br0");
    host.sh(&format!("ip link del {end}"));
    drop(lock);
    RunOutput::wait(waiting, "check --repair", Duration::from_secs(30))
        .status(0)
        .stdout_has("netns:blue eth1: repaired\n");
    before.assert_same(&host.snapshot());
}

#[test]
fn an_address_that_failed_dad_counts_as_drift() {
    let host = Host::new();
    let (a, b) = (host.add_container("a"), host.add_container("b"));
    host.netpipe("bridge add br0 --address fd00::1/64").status(0);
    host.netpipe("attach netns:a br0 fd00::5/64").status(0);
    host.netpipe("attach netns:b br0 fd00::6/64").status(0);
    let anew = |ip: &str, dev: &str| {
        format!(
            "ip address del {ip}/64 dev {dev} && ip address add {ip}/64 dev {dev} && \
             until ip address show dev {dev} | grep -q dadfailed; do sleep 0.05; done"
        )
    };
    b.sh("ip address add fd00::5/64 dev eth1 nodad && ip address add fd00::1/64 dev eth1 nodad");
    a.sh(&anew("fd00::5", "eth1"));
    host.sh(&anew("fd00::1", "br0"));
    host.netpipe("check")
        .status(1)
        .stdout_has("address fd00::5/64 is unusable")
        .stdout_has("address fd00::1/64 is unusable");
    b.sh("ip address del fd00::5/64 dev eth1 && ip address del fd00::1/64 dev eth1");
    host.sh("ip address del fd00::1/64 dev br0");
    host.netpipe("check --repair").status(0);
    assert!(b.eventually_reaches("fd00::5"));
}
