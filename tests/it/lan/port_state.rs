//! Bridge ports and their records when the host changes around them.

use std::time::Duration;

use super::port::{mac_and_mtu, setup_lan_host_with_bridge};
use crate::commands::gc_races::wait_until_blocked_on_lock;
use crate::support::{Host, RunOutput, fixtures, lock};

const ADD: &str = "bridge port add br0 eth0 --take-address";

#[test]
fn check_reports_and_repairs_port_drift() {
    let (host, _blue) = setup_lan_host_with_bridge();
    host.netpipe(ADD).status(0);
    let joined = host.snapshot();
    host.sh("ip link set eth0 nomaster && ip address del fd07::2/64 dev br0 && \
         ip route del default && ip address add 192.168.7.3/24 dev eth0 label eth0:1");
    host.netpipe("check")
        .status(1)
        .stdout_has("port eth0 of br0: drift\n")
        .stdout_has("  not applied: ip link set eth0 master br0\n")
        .stdout_has("  not applied: ip route prepend default via 192.168.7.1");
    host.netpipe(ADD).status(3).stderr_has("differs from the record");
    host.netpipe("check --repair").status(0).stdout_has("port eth0 of br0: repaired\n");
    joined.assert_same(&host.snapshot());
    let rows = host.netpipe("check --json").status(0).json();
    let port = rows.as_array().unwrap().iter().find(|row| row["port"] == "eth0").unwrap();
    assert_eq!((&port["bridge"], &port["drift"]), (&"br0".into(), &serde_json::json!([])));
}

#[test]
fn gc_returns_the_addresses_to_the_nic_when_its_bridge_is_deleted() {
    let host = Host::new();
    fixtures::create_lan(&host);
    let before = host.snapshot().without_lines_containing("store");
    host.netpipe("bridge add br0").status(0);
    host.netpipe(ADD).status(0);
    host.sh("ip link del br0");
    host.netpipe("gc")
        .status(0)
        .stdout("port eth0 of br0: returned, the bridge no longer exists\n");
    // The bridge stays recorded, so that a repair can recreate it.
    let now =
        host.snapshot().without_lines_containing("store").without_lines_containing("/bridges/");
    before.assert_same(&now);
    host.sh("ping -n -q -c 1 -W 2 203.0.113.1 && ping -n -q -c 1 -W 2 2001:db8::1");
}

#[test]
fn port_del_of_a_deleted_nic_removes_its_addresses_from_the_bridge() {
    let host = Host::new();
    host.netpipe("bridge add br0 --address 10.1.0.1/24").status(0);
    let before = host.snapshot();
    fixtures::create_lan(&host);
    host.netpipe(ADD).status(0);
    host.sh("ip link del eth0");
    // The NIC may exist under another name, so the host keeps its addresses until the user says
    // otherwise.
    host.netpipe("gc").status(0).stdout("nothing to collect\n");
    assert!(host.sh("ip -4 -br address show br0").contains("192."));
    host.netpipe("bridge port del br0 eth0").status(0);
    host.add_container("switch");
    let now = host.snapshot();
    assert_eq!(host.sh("ip -4 -br address show br0").split_whitespace().count(), 3);
    let [(address, _), (key, _)] = &host.dump_store()[..] else {
        panic!("{:?}", host.dump_store())
    };
    assert!(address.ends_with("/10.1.0.1/h1/br0"), "{address}");
    assert!(key.ends_with("/bridges/h1/br0"), "{key}");
    let mut links = before.difference(&now);
    links.retain(|line| line.starts_with("host links"));
    assert!(links.is_empty(), "{links:#?}");
}

#[test]
fn an_interface_that_was_down_is_down_again_after_port_del() {
    let host = Host::new();
    host.sh("ip link add nic0 type veth peer name nic1 && ip link set nic1 up && \
         ip address add 172.16.0.2/24 dev nic0");
    host.netpipe("bridge add br0").status(0);
    let before = host.snapshot();
    host.netpipe("bridge port add br0 nic0 --take-address").status(0);
    assert!(host.sh("ip -br link show nic0").contains("UP"));
    host.netpipe("bridge port del br0 nic0").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn lifetimes_metrics_and_own_routes_of_addresses_move() {
    let host = Host::new();
    fixtures::create_lan(&host);
    host.sh("ip address add 192.168.8.2/24 dev eth0 valid_lft 500 preferred_lft 400 && \
         ip address add 192.168.9.2/24 dev eth0 metric 77 && \
         ip address add 192.168.10.2/24 dev eth0 noprefixroute && \
         ip route add 192.168.10.0/24 dev eth0 proto kernel scope link metric 600 && \
         ip address add 192.168.11.2 peer 192.168.11.1/32 dev eth0 && \
         ip address add fd08::2/64 dev eth0 valid_lft 500 preferred_lft 400 nodad && \
         sysctl -q net.ipv6.conf.eth0.accept_ra=2");
    host.netpipe("bridge add br0").status(0);
    let before = host.snapshot();
    host.netpipe(ADD).status(0);
    let held = host.sh("ip address show br0; ip route; cat /proc/sys/net/ipv6/conf/br0/accept_ra");
    for piece in [
        "192.168.8.2/24",
        "metric 77",
        "noprefixroute",
        "192.168.11.2 peer 192.168.11.1/32",
        "192.168.10.0/24 dev br0 proto kernel scope link metric 600",
        "fd08::2/64",
        "\n2\n",
    ] {
        assert!(held.contains(piece), "{piece}:\n{held}");
    }
    let lives =
        |text: &str| text.matches("valid_lft 49").count() + text.matches("valid_lft 500").count();
    assert_eq!(lives(&held), 2, "{held}");
    host.netpipe("bridge port del br0 eth0").status(0);
    before.assert_same(&host.snapshot());
    assert_eq!(lives(&host.sh("ip address show eth0")), 2);
}

#[test]
fn port_del_restores_the_bridges_larger_mtu() {
    let host = Host::new();
    fixtures::create_lan(&host);
    for command in ["bridge add br0 --mtu 9000", "bridge add br1"] {
        host.netpipe(command).status(0);
    }
    for bridge in ["br0", "br1"] {
        let before = host.snapshot();
        host.sh("ip link set eth0 mtu 1450");
        let narrow = host.snapshot();
        host.netpipe(format!("bridge port add {bridge} eth0 --take-address")).status(0);
        assert_eq!(mac_and_mtu(&host, bridge).1, "1450");
        host.netpipe(format!("bridge port del {bridge} eth0")).status(0);
        narrow.assert_same(&host.snapshot());
        host.sh("ip link set eth0 mtu 1500");
        before.assert_same(&host.snapshot());
    }
}

/// Simulates a reboot: the bridge is gone, and the records have an old boot ID.
fn reboot(host: &Host) {
    host.sh("ip link set eth0 nomaster && ip link del br0");
    fixtures::set_stale_boot_id_in_records(host);
    host.sh("ip address flush dev eth0 && ip link set eth0 up && \
         ip address add 192.168.7.2/24 dev eth0 && ip route add default via 192.168.7.1");
    host.netpipe("bridge add br0").status(0);
}

fn is_joined(host: &Host) {
    host.netpipe("check").status(0);
    host.sh("ip route | grep -q 'default via 192.168.7.1 dev br0'");
}

#[test]
fn repair_after_a_reboot_readds_the_port() {
    let host = Host::new();
    fixtures::create_lan(&host);
    host.netpipe("bridge add br0").status(0);
    host.netpipe(ADD).status(0);
    reboot(&host);
    host.netpipe("check").status(1).stdout_has("it is from before the reboot");
    host.netpipe("gc").status(0).stdout("nothing to collect\n");
    // A failed repair keeps the records.
    for fault in ["fail:1", "fail:3", "kill:1"] {
        let call = host.command("check --repair").env("NETPIPE_FAULT", fault);
        assert_ne!(call.run().code(), Some(0), "{fault}");
    }
    host.netpipe("check --repair").status(0).stdout_has("port eth0 of br0: repaired");
    is_joined(&host);
}

#[test]
fn a_boot_during_a_repair_loses_nothing() {
    let host = Host::new();
    fixtures::create_lan(&host);
    host.netpipe("bridge add br0").status(0);
    host.netpipe(ADD).status(0);
    for how in ["check --repair", ADD] {
        reboot(&host);
        let call = host.command(how).env("NETPIPE_FAULT", "kill:3");
        assert_eq!(call.run().signal(), Some(9));
        reboot(&host);
        host.netpipe("gc").status(0);
        host.netpipe(how).status(0);
        is_joined(&host);
        // Repeating a killed command completes it.
        reboot(&host);
        let call = host.command(how).env("NETPIPE_FAULT", "kill:3");
        assert_eq!(call.run().signal(), Some(9));
        host.netpipe(how).status(0);
        is_joined(&host);
    }
}

#[test]
fn a_failed_add_after_a_reboot_keeps_the_record() {
    let host = Host::new();
    fixtures::create_lan(&host);
    host.netpipe("bridge add br0").status(0);
    host.netpipe(ADD).status(0);
    reboot(&host);
    host.sh("ip address flush dev eth0");
    host.netpipe(ADD).status(3).stderr_has("`eth0` has no address");
    host.sh("ip address add 192.168.7.2/24 dev eth0 && ip route add default via 192.168.7.1");
    host.netpipe("check --repair").status(0);
    is_joined(&host);
}

#[test]
fn repair_after_a_reboot_accepts_a_port_that_is_already_in_the_bridge() {
    let host = Host::new();
    host.sh("ip link add nic0 type veth peer name nic1 && ip link set nic0 up");
    host.netpipe("bridge add br0").status(0);
    host.netpipe("bridge port add br0 nic0").status(0);
    fixtures::set_stale_boot_id_in_records(&host);
    host.netpipe("check").status(1);
    host.netpipe("check --repair").status(0);
    host.netpipe("check").status(0);
}

#[test]
fn port_add_and_del_wait_for_the_routes_lock() {
    let host = Host::new();
    host.sh("ip link add nic0 type veth peer name nic1 && ip link set nic1 up && \
         ip link set nic0 up && ip address add 192.0.2.1/24 dev nic0");
    host.netpipe("bridge add lan9").status(0);
    for words in ["bridge port add lan9 nic0 --take-address", "bridge port del lan9 nic0"] {
        let held = lock::acquire(&host, "routes", "all");
        let mut child = host.command(words).spawn_piped();
        wait_until_blocked_on_lock(&mut child, "routes", "all");
        drop(held);
        RunOutput::wait(child, words, Duration::from_secs(60)).status(0);
    }
}

#[test]
fn an_interface_is_recorded_for_one_bridge_only() {
    let host = Host::new();
    host.sh("ip link add nic0 type veth peer name nic1");
    for line in ["bridge add br0", "bridge add br1", "bridge port add br0 nic0"] {
        host.netpipe(line).status(0);
    }
    host.sh("ip link set nic0 nomaster");
    host.netpipe("bridge port add br1 nic0")
        .status(3)
        .stderr_has("netpipe bridge port del br0 nic0");
    host.netpipe("bridge port del br0 nic0").status(0);
    host.netpipe("bridge port add br1 nic0").status(0);
}
