//! What a NIC keeps when a bridge or a container takes it, and what `status` says when it fails.

use super::nic_scene::setup_host_with_nic;
use crate::support::{Container, Host, poll};

const GATEWAY_ENTRY: &str = "10.0.0.1 lladdr 02:00:00:00:00:01 PERMANENT";

/// The host is 10.0.0.2 on `nic0`, and depends on a permanent entry: the LAN answers no ARP.
fn setup_host_with_static_neighbours() -> (Host, Container) {
    let (host, lan) = setup_host_with_nic();
    lan.sh("echo 8 >/proc/sys/net/ipv4/conf/eth0/arp_ignore");
    host.sh("ip address add 10.0.0.2/24 dev nic0 && ip neigh add 10.0.0.1 lladdr 02:00:00:00:00:01 dev nic0 && \
             ip neigh add proxy 10.0.0.9 dev nic0 && ip neigh add proxy fd00::9 dev nic0");
    (host, lan)
}

#[track_caller]
fn assert_has_neighbours(host: &Host, link: &str) {
    let entries = host.sh(&format!("ip neigh show dev {link}; ip neigh show proxy dev {link}"));
    for entry in [GATEWAY_ENTRY, "10.0.0.9 ", "fd00::9 "] {
        assert!(entries.contains(entry), "{link}: {entries}");
    }
    host.sh("ping -c 1 -w 10 10.0.0.1");
}

fn is_up(host: &Host, link: &str) -> bool {
    !host.sh(&format!("ip link show dev {link} up")).trim().is_empty()
}

#[test]
fn neighbours_and_sysctls_follow_the_addresses_and_return() {
    let (host, _lan) = setup_host_with_static_neighbours();
    host.sh("cd /proc/sys/net/ipv4/conf/nic0 && echo 2 >rp_filter && echo 1 >proxy_arp && echo 1 >forwarding");
    host.netpipe("bridge add br0").status(0);
    let read_sysctls =
        || host.sh("cd /proc/sys/net/ipv4/conf/br0 && echo $(cat rp_filter proxy_arp forwarding)");
    let own_sysctls = read_sysctls();

    host.netpipe("bridge port add br0 nic0 --take-address").status(0);
    assert_has_neighbours(&host, "br0");
    assert_eq!(read_sysctls().trim(), "2 1 1");
    host.netpipe("check").status(0);

    host.sh("ip link del br0");
    host.netpipe("check --repair").status(0);
    assert_has_neighbours(&host, "br0");
    assert_eq!(read_sysctls().trim(), "2 1 1");

    host.netpipe("bridge port del br0 nic0").status(0);
    assert_has_neighbours(&host, "nic0");
    assert_eq!(read_sysctls(), own_sysctls);
    assert_eq!(host.sh("ip neigh show proxy dev br0").trim(), "");
}

#[test]
fn a_bridge_keeps_its_neighbours_when_its_mac_is_set() {
    let (host, _lan) = setup_host_with_static_neighbours();
    host.netpipe("bridge add br0").status(0);
    host.sh("ip neigh add 10.0.0.1 lladdr 02:00:00:00:00:01 dev br0");
    host.netpipe("bridge port add br0 nic0 --take-address").status(0);
    assert_has_neighbours(&host, "br0");
}

#[test]
fn a_bridge_keeps_its_neighbours_when_its_mac_is_pinned() {
    let (host, _lan) = setup_host_with_nic();
    host.sh("ip link add br0 up type bridge && ip link set nic0 master br0 && \
             ip address add 10.0.0.2/24 dev br0 && ip route add default via 10.0.0.1 && \
             ip neigh replace 10.0.0.1 lladdr 02:00:00:00:00:01 dev br0 && \
             ip link add low0 address 02:00:00:00:00:05 type veth peer name low1");
    host.netpipe("bridge port add br0 low0").status(0);
    assert!(host.sh("ip link show br0").contains("02:00:00:00:00:10"));
    assert!(host.sh("ip neigh show dev br0").contains(GATEWAY_ENTRY));
}

#[test]
fn a_move_that_fails_at_any_step_leaves_the_neighbours() {
    let (host, _lan) = setup_host_with_static_neighbours();
    host.netpipe("bridge add br0").status(0);
    for step in 1.. {
        let command = host.command("bridge port add br0 nic0 --take-address");
        if command.inject_fault(&format!("fail:{step}")).run().code() == Some(0) {
            assert!(step > 10, "{step}");
            break;
        }
        assert_has_neighbours(&host, "nic0");
    }
}

#[test]
fn ipv6_proxy_entries_move_only_to_a_bridge_that_answers_for_them() {
    let (host, lan) = setup_host_with_static_neighbours();
    host.sh("cd /proc/sys/net/ipv6/conf && echo 0 >all/forwarding && echo 1 >nic0/forwarding && \
             echo 1 >nic0/proxy_ndp && ip address add fd00::2/64 dev nic0 nodad");
    host.netpipe("bridge add br0").status(0);
    let take = || host.netpipe("bridge port add br0 nic0 --take-address");

    take().status(3).stderr_has("sysctl -w net/ipv6/conf/br0/forwarding=1");
    host.sh("echo 1 >/proc/sys/net/ipv6/conf/br0/forwarding");
    take().status(0);
    poll::until("the bridge answers for the entry", || {
        lan.sh("ping -c 1 -w 1 fd00::9; ip neigh show fd00::9").contains("02:00:00:00:00:10")
    });
}

#[test]
fn detach_restores_a_moved_nics_static_neighbours() {
    let (host, _lan) = setup_host_with_static_neighbours();
    host.add_container("web");
    host.sh("ip rule add priority 7 iif nic0 table 7");
    host.netpipe("attach netns:web phys:nic0 none")
        .status(0)
        .stderr_has("the routing rule 7 for `nic0`");
    host.netpipe("detach netns:web").status(0);
    assert_has_neighbours(&host, "nic0");
}

#[test]
fn an_iif_rule_needs_an_equivalent_rule_for_the_bridge() {
    let (host, _lan) = setup_host_with_nic();
    host.sh(
        "ip address add 10.0.0.2/24 dev nic0 && ip route add blackhole 10.9.0.0/16 table 7 && \
             ip rule add priority 7 iif nic0 table 7 && ip rule add priority 8 oif nic0 table 7",
    );
    host.netpipe("bridge add br0").status(0);
    let take = || host.netpipe("bridge port add br0 nic0 --take-address");

    let before = host.snapshot();
    take().status(3).stderr_has("the routing rule 7 for `nic0` would miss the packets");
    before.assert_same(&host.snapshot());
    host.sh("ip rule add priority 9 iif br0 table 7");
    take().status(0).stderr_has("the routing rule 8 for `nic0` does not follow");
}

#[test]
fn a_rule_with_another_selector_or_action_is_not_equivalent() {
    let (host, _lan) = setup_host_with_nic();
    host.sh("ip address add 10.0.0.2/24 dev nic0 && ip rule add priority 7 iif nic0 tos 0x10 dport 443 prohibit");
    host.netpipe("bridge add br0").status(0);
    for (rule, status) in [
        ("tos 0x10 dport 22 prohibit", 3),
        ("tos 0x08 dport 443 prohibit", 3),
        ("tos 0x10 dport 443 nop", 3),
        ("tos 0x10 dport 443 prohibit", 0),
    ] {
        host.sh(&format!("ip rule add priority 8 iif br0 {rule}"));
        host.netpipe("bridge port add br0 nic0 --take-address").status(status);
    }
}

#[test]
fn a_port_is_up_while_in_the_bridge_and_gets_its_old_state_on_removal() {
    let (host, _lan) = setup_host_with_nic();
    let additions = [
        "bridge add br0 --port nic0",
        "bridge add br0 --port nic0 --exact",
        "bridge port add br0 nic0",
    ];
    for (addition, removal, was_up) in [
        (additions[0], "bridge port del br0 nic0", false),
        (additions[0], "bridge port del br0 nic0", true),
        (additions[0], "bridge add br0 --exact", false),
        (additions[1], "bridge del br0", false),
        (additions[2], "bridge del br0", false),
    ] {
        host.netpipe("bridge add br0").status(0);
        host.sh(if was_up { "ip link set nic0 up" } else { "ip link set nic0 down" });
        host.netpipe(addition).status(0);
        assert!(is_up(&host, "nic0"), "{addition}");
        host.netpipe(addition).status(0);

        host.sh("ip link del br0 && ip link set nic0 down");
        host.netpipe("check --repair").status(0);
        assert!(is_up(&host, "nic0"), "{addition}");

        host.netpipe(removal).status(0);
        assert_eq!(is_up(&host, "nic0"), was_up, "{addition}; {removal}");
    }
}

#[test]
fn a_port_of_a_userspace_ovs_bridge_is_refused_for_other_uses() {
    let (host, _lan) = setup_host_with_nic();
    host.add_container("web");
    host.start_ovs();
    host.sh("ip link add a0 type veth peer name a1 && ip link add b0 type veth peer name b1");
    host.vsctl("add-br ovs0 -- set bridge ovs0 datapath_type=netdev -- add-port ovs0 nic0 -- add-bond ovs0 bond0 a0 a1");
    host.netpipe("bridge add br0").status(0);

    for (command, removal) in [
        ("attach netns:web phys:nic0 none", "nic0"),
        ("attach netns:web phys:a0 none", "bond0"),
        ("bridge add br1 --port nic0", "nic0"),
        ("bridge port add br0 nic0", "nic0"),
    ] {
        let run = host
            .netpipe(command)
            .status(3)
            .stderr_has("is a port of the Open vSwitch bridge `ovs0`");
        run.stderr_has(&format!("ovs-vsctl del-port {removal}"));
    }
    for verb in ["add", "del"] {
        let run = host.netpipe(format!("bridge port {verb} ovs0 b0")).status(3);
        run.stderr_has("`ovs0` is an Open vSwitch bridge")
            .stderr_has(&format!("ovs-vsctl {verb}-port ovs0 b0"));
    }

    host.netpipe("bridge add ovs1 --datapath netdev --port b0").status(0);
    assert!(is_up(&host, "b0"));
    host.netpipe("attach netns:web phys:b0 none")
        .status(3)
        .stderr_has("netpipe bridge port del ovs1 b0");
    host.netpipe("bridge port del ovs1 b0").status(0);
    assert!(!is_up(&host, "b0"));
    host.netpipe("attach netns:web phys:b0 none").status(0);
}

#[test]
fn a_tunnel_whose_udp_port_is_taken_gets_a_hint() {
    let (host, _lan) = setup_host_with_nic();
    host.sh("ip address add 10.0.0.2/24 dev nic0 && ip link add other up type vxlan external dstport 4789");
    let addition = "tunnel add vxlan vx --vni 7 --remote 10.0.0.1 --bridge br1";
    host.netpipe(addition).status(1).stderr_has("specify another --port");
    host.netpipe(format!("{addition} --port 4790")).status(0);
}

#[test]
fn no_hint_offers_a_command_that_cuts_the_host_off() {
    let (host, _lan) = setup_host_with_nic();
    host.add_container("web");
    host.sh("ip link add br0 up type bridge && ip link set nic0 master br0 && \
             ip address add 10.0.0.2/24 dev br0 && ip route add default via 10.0.0.1 && ping -c 1 -w 10 10.0.0.1");
    for (command, hint) in [
        ("attach netns:web phys:nic0 none", "attach to `br0` itself"),
        ("attach netns:web nic0 10.0.0.5/24", "attach to `br0` itself"),
        ("bridge add br1 --port nic0", "attach to `br0` itself"),
        ("bridge del br0", "keep it"),
    ] {
        let run = host.netpipe(command).status(3).stderr_has(hint);
        assert!(!run.err.contains("ip link"), "{}", run.err);
    }
}

/// Returns the text and the remedy of each problem with an uplink, one a line.
fn list_uplink_problems(host: &Host) -> String {
    let status = host.netpipe("status --json").json();
    let problems = status["problems"].as_array().unwrap().iter();
    let problems = problems.filter(|problem| problem["check"] == "uplinks");
    problems.map(|problem| format!("{} {}\n", problem["what"], problem["hint"])).collect()
}

fn set_cable(host: &Host, lan: &Container, is_plugged_in: bool) {
    lan.sh(if is_plugged_in { "ip link set eth0 up" } else { "ip link set eth0 down" });
    poll::until("the carrier follows", || {
        host.sh("ip link show nic0").contains("LOWER_UP") == is_plugged_in
    });
}

#[test]
fn status_names_an_uplink_that_has_no_carrier_or_has_left() {
    let (host, lan) = setup_host_with_nic();
    host.sh("ip link add br0 up type bridge && ip link set nic0 master br0");
    for (name, arguments) in [
        ("router", "br0 none"),
        ("client", "br0 10.1.0.5/24@10.1.0.1"),
        ("alone", "br1 10.2.0.5/24@10.2.0.1"),
    ] {
        host.add_container(name);
        host.netpipe(format!("attach netns:{name} {arguments}")).status(0);
    }
    host.get_container("router").sh("ip address add 10.1.0.1/24 dev eth1");
    set_cable(&host, &lan, false);
    assert_eq!(list_uplink_problems(&host), "");

    host.add_container("web");
    host.netpipe("attach netns:web br0 10.0.0.5/24@10.0.0.1").status(0);
    let problems = list_uplink_problems(&host);
    assert!(
        problems
            .contains("`nic0` has no carrier, so `netns:web` does not reach its gateway 10.0.0.1"),
        "{problems}"
    );

    host.sh("ip link add nic1 up master br0 type veth peer name eth1 netns lan");
    lan.sh("ip link set eth1 up");
    assert_eq!(list_uplink_problems(&host), "");

    set_cable(&host, &lan, true);
    host.sh("ip link del nic1 && ip link set nic0 nomaster");
    let problems = list_uplink_problems(&host);
    assert!(problems.contains("ip link set nic0 master br0"), "{problems}");
    assert_eq!(problems.lines().count(), 1, "{problems}");
    host.sh("ip link set nic0 master br0");
    assert_eq!(list_uplink_problems(&host), "");
}

#[test]
fn status_names_a_macvlans_parent_that_has_no_carrier() {
    let (host, lan) = setup_host_with_nic();
    host.add_container("web");
    host.netpipe("attach netns:web nic0 10.0.0.5/24@10.0.0.1").status(0);
    host.netpipe("status").status(0);
    set_cable(&host, &lan, false);
    host.netpipe("status").status(1).stdout_has("`nic0` has no carrier");
}
