//! Setting an MTU affects only that link, and the host's bridge keeps its own.

use std::io::{BufRead as _, BufReader};

use crate::converge::agent::Agent;
use crate::support::wan::Wan;
use crate::support::{Host, checkout, needs, poll, tcp_transfer};

const VXLAN: &str = "tunnel add vxlan wan --vni 7 --remote 192.0.2.2 --bridge br0";
const MULTICAST: &str = "tunnel add vxlan wan --vni 7 --group 239.1.1.1 --dev up0 --bridge br0";

/// Returns the MTUs of links, each written as `LINK` or `CONTAINER/LINK`.
#[track_caller]
pub(super) fn read_mtus<const N: usize>(host: &Host, links: [&str; N]) -> [u32; N] {
    links.map(|link| {
        let shown = match link.split_once('/') {
            Some((name, link)) => host.get_container(name).sh(&format!("ip -o link show {link}")),
            None => host.sh(&format!("ip -o link show {link}")),
        };
        let rest = shown.split_once(" mtu ").unwrap().1;
        rest.split(' ').next().unwrap().parse().unwrap()
    })
}

/// Moves the card and address of host `number` into a bridge, as a network manager does.
pub(super) fn bridge_hosts_card(host: &Host, number: usize, options: &str) {
    host.sh(&format!(
        "ip address flush dev up0 && ip link add br0 up type bridge mcast_snooping 0 {options} && \
         ip link set up0 master br0 && ip address add 192.0.{number}.2/24 dev br0 && \
         ip route add default via 192.0.{number}.1"
    ));
}

pub(super) fn restart_container(host: &Host, name: &str) {
    host.get_container(name).sh("ip link del eth1");
    host.remove_container(host.get_container(name));
    host.add_container(name);
}

fn create_server() -> Wan {
    let wan = Wan::new(1, 1500);
    bridge_hosts_card(&wan.hosts[0].host, 1, "");
    wan
}

#[track_caller]
fn attach(host: &Host, name: &str, arguments: &str) {
    host.add_container(name);
    host.netpipe(format!("attach netns:{name} {arguments} --no-probe")).status(0);
}

#[test]
fn a_small_container_mtu_leaves_the_bridge_and_later_containers_alone() {
    let wan = create_server();
    let host = &wan.hosts[0].host;
    attach(host, "small", "br0 192.0.1.20/24 --mtu 1300");
    attach(host, "later", "br0 192.0.1.21/24");
    let links = ["br0", "small/eth1", "later/eth1"];
    assert_eq!(read_mtus(host, links), [1500, 1300, 1500]);
    host.sh("ping -c 1 -w 10 -M do -s 1472 192.0.1.1");

    host.netpipe("attach netns:small br0 192.0.1.20/24 --mtu 1000 --exact --no-probe").status(0);
    restart_container(host, "small");
    host.netpipe("check --repair").status(0);
    assert_eq!(read_mtus(host, links), [1500, 1000, 1500]);
}

#[test]
fn a_small_container_mtu_leaves_a_foreign_ovs_bridge_alone() {
    let host = Host::new();
    host.start_ovs();
    host.vsctl("add-br lan -- set Bridge lan datapath_type=netdev");
    attach(&host, "small", "ovs:lan 10.0.0.5/24 --mtu 1300 --host-ifname small0");
    attach(&host, "later", "ovs:lan 10.0.0.6/24");
    let links = ["lan", "small0", "small/eth1", "later/eth1"];
    assert_eq!(read_mtus(&host, links), [1500, 1500, 1300, 1500]);
    host.netpipe("check").status(0);
}

#[test]
fn a_restarted_container_follows_the_nics_mtu() {
    let wan = create_server();
    let host = &wan.hosts[0].host;
    host.sh("ip link add nic0 up type veth peer name nic1");
    attach(host, "web", "br0 192.0.1.20/24");
    attach(host, "own", "br0 192.0.1.21/24 --mtu 1400");
    attach(host, "lan", "macvlan:nic0 10.0.0.5/24");

    for card in [9000, 1450] {
        for name in ["web", "own", "lan"] {
            restart_container(host, name);
        }
        host.sh(&format!("ip link set up0 mtu {card} && ip link set nic0 mtu {card}"));
        host.netpipe("check --repair").status(0);
        let links = ["br0", "web/eth1", "own/eth1", "lan/eth1"];
        assert_eq!(read_mtus(host, links), [card, card, 1400, card]);
    }
}

#[test]
fn status_reports_a_container_whose_nic_mtu_has_shrunk() {
    let wan = create_server();
    let host = &wan.hosts[0].host;
    attach(host, "web", "br0 192.0.1.20/24");

    for (card, container, problem) in [
        (1400, 1400, "the MTU of `eth1` is 1500"),
        (1500, 1500, "the MTU of `eth1` is 1400"),
        // The container keeps its MTU until it restarts, but no longer limits the bridge's.
        (9000, 1500, "call for 9000"),
    ] {
        host.sh(&format!("ip link set up0 mtu {card}"));
        // `status` waits to see whether a problem lasts, so it is asked only once.
        let report = host.netpipe(if card == 1400 { "status" } else { "check" });
        report.status(1).stdout_has(problem);
        host.netpipe("check --repair").status(0);
        assert_eq!(read_mtus(host, ["br0", "web/eth1"]), [card, container]);
        host.netpipe("check").status(0);
    }
}

#[test]
fn repair_raises_a_bridge_mtu_that_the_last_release_lowered() {
    if !needs("vxlan") {
        return;
    }
    let wan = create_server();
    let host = &wan.hosts[0].host;
    attach(host, "small", "br0 192.0.1.20/24 --mtu 1300 --host-ifname small0");
    host.netpipe(VXLAN).status(0);
    host.rewrite_store_values(|value| value.replace("\"least_port_mtu\":1500,", ""));
    host.sh("ip link set small0 mtu 1300 && ip link set wan mtu 1450");

    host.netpipe("check").status(1);
    host.netpipe("check --repair").status(0);
    assert_eq!(read_mtus(host, ["br0", "small/eth1"]), [1500, 1300]);
    host.netpipe("check").status(0);
}

#[test]
fn a_bridge_recreated_with_another_mtu_keeps_that_mtu() {
    let wan = create_server();
    let host = &wan.hosts[0].host;
    attach(host, "web", "br0 192.0.1.20/24");

    for (card, container) in [(9000, 1500), (1400, 1400)] {
        host.sh(&format!("ip link del br0 && ip link set up0 mtu {card}"));
        bridge_hosts_card(host, 1, "");
        host.netpipe("check --repair").status(0);
        assert_eq!(read_mtus(host, ["br0", "web/eth1"]), [card, container]);
    }
}

#[track_caller]
fn wait_for_mtus<const N: usize>(host: &Host, links: [&str; N], mtus: [u32; N]) {
    poll::until(&format!("{links:?} have the MTUs {mtus:?}"), || read_mtus(host, links) == mtus);
}

#[test]
fn agent_lets_the_bridge_mtu_follow_a_nic_that_grows_or_joins_late() {
    let wan = create_server();
    let host = &wan.hosts[0].host;
    attach(host, "web", "br0 192.0.1.20/24");
    attach(host, "own", "br0 192.0.1.21/24 --mtu 1400");
    let links = ["br0", "web/eth1", "own/eth1"];

    host.sh("ip link set up0 mtu 4000");
    let agent = Agent::start_settled(host);
    wait_for_mtus(host, links, [4000, 1500, 1400]);

    host.sh("ip link set up0 mtu 9000");
    wait_for_mtus(host, links, [9000, 1500, 1400]);

    attach(host, "wide", "br0 192.0.1.22/24");
    host.sh("ip link del br0 && ip link add br0 up type bridge");
    poll::until("the containers are in the new bridge", || {
        host.sh("ip -o link show master br0").lines().count() == 3
    });
    wait_for_mtus(host, ["br0", "wide/eth1"], [1500, 1500]);
    host.sh("ip link set up0 master br0");
    wait_for_mtus(host, ["br0", "wide/eth1", "own/eth1"], [9000, 9000, 1400]);
    agent.wait_for_no_problems();
}

#[test]
fn a_router_port_lets_the_hosts_bridge_follow_the_nics_mtu() {
    if !needs("vlan_filtering") || !needs("nftables") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    bridge_hosts_card(host, 1, "vlan_filtering 1");
    host.netpipe("network add office --tenant acme --bridge br0 --vlan 10 --subnet 10.7.0.0/24")
        .status(0);
    host.netpipe("check").status(0);

    host.sh("ip link set up0 mtu 4000");
    host.netpipe("check").status(1).stdout_has("MTU");
    host.netpipe("check --repair").status(0);
    assert_eq!(read_mtus(host, ["br0"]), [4000]);
    host.netpipe("check").status(0);

    let _agent = Agent::start_settled(host);
    host.sh("ip link set up0 mtu 9000");
    wait_for_mtus(host, ["br0"], [9000]);
}

#[test]
fn a_router_port_lets_a_take_address_bridge_follow_the_nics_mtu() {
    if !needs("vlan_filtering") || !needs("nftables") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    for command in [
        "bridge add br0",
        "bridge port add br0 up0 --take-address",
        "network add office --tenant acme --bridge br0 --vlan 10 --subnet 10.7.0.0/24",
    ] {
        host.netpipe(command).status(0);
    }

    host.sh("ip link set up0 mtu 4000");
    host.netpipe("check --repair").status(0);
    assert_eq!(read_mtus(host, ["br0"]), [4000]);
    host.netpipe("check").status(0);
}

#[test]
fn agent_lets_an_ovs_bridge_follow_a_larger_nic_mtu() {
    let host = Host::new();
    host.start_ovs();
    host.sh("ip link add nic0 mtu 4000 up type veth peer name nic1");
    host.vsctl("add-br lan -- set Bridge lan datapath_type=netdev");
    attach(&host, "web", "ovs:lan 10.0.0.5/24");
    host.vsctl("add-port lan nic0");
    assert_eq!(read_mtus(&host, ["lan"]), [1500]);

    let _agent = Agent::start_settled(&host);
    wait_for_mtus(&host, ["lan", "web/eth1"], [4000, 1500]);
    host.sh("ip link set nic0 mtu 9000");
    wait_for_mtus(&host, ["lan", "web/eth1"], [9000, 1500]);
}

/// Counts the requests for all ports of a bridge in a log of `strace`.
fn count_port_lists(log: &str) -> usize {
    let is_list = |line: &&str| line.contains("RTM_GETLINK") && line.contains("IFLA_MASTER");
    log.lines().filter(is_list).count()
}

#[test]
fn attach_and_the_agents_mtu_update_list_the_ports_only_a_few_times() {
    const CONTAINERS: usize = 12;
    let wan = Wan::new(1, 4000);
    let host = &wan.hosts[0].host;
    bridge_hosts_card(host, 1, "");
    let log = host.directory().join("strace.log");
    let strace = format!("-f -e trace=sendto,sendmsg -o {}", log.display());
    let count = || count_port_lists(&std::fs::read_to_string(&log).unwrap());

    for number in 1..CONTAINERS {
        attach(host, &format!("c{number}"), &format!("br0 10.0.0.{number}/24"));
    }
    host.add_container("last");
    let program = checkout::netpipe_binary();
    let traced_attach = format!("{strace} {program} attach netns:last br0 10.0.0.99/24 --no-probe");
    host.command_as("strace", traced_attach).run().status(0);
    assert_eq!(count(), 1);

    let agent = Agent::start_settled(host);
    let mut tracer =
        host.command_as("strace", format!("{strace} -p {}", agent.pid())).spawn_piped();
    let mut messages = BufReader::new(tracer.stderr.take().unwrap()).lines();
    assert!(messages.next().unwrap().unwrap().contains("attached"));
    std::thread::spawn(|| messages.count());

    host.sh("ip link set up0 mtu 9000");
    wait_for_mtus(host, ["br0"], [9000]);
    tracer.kill().unwrap();
    tracer.wait().unwrap();
    assert!((1..CONTAINERS / 2).contains(&count()), "{} lists", count());
}

#[test]
fn a_tunnel_lowers_container_mtus_but_not_the_hosts_bridge() {
    if !needs("vxlan") {
        return;
    }
    let wan = create_server();
    let host = &wan.hosts[0].host;
    attach(host, "early", "br0 192.0.1.20/24");
    host.netpipe(VXLAN).status(0).stderr_has("the MTU of `netns:early` is now 1450");
    attach(host, "late", "br0 192.0.1.21/24");
    attach(host, "wide", "br0 192.0.1.22/24 --mtu 1500");
    let links = ["br0", "early/eth1", "late/eth1", "wide/eth1"];
    assert_eq!(read_mtus(host, links), [1500, 1450, 1450, 1450]);
    host.netpipe("check").status(0);

    host.netpipe("tunnel del wan").status(0);
    assert_eq!(read_mtus(host, links), [1500; 4]);
    // The bridge's MTU still follows its NIC's, so netpipe has not pinned it.
    host.sh("ip link set up0 mtu 1400");
    assert_eq!(read_mtus(host, ["br0"]), [1400]);
}

#[test]
fn a_container_repaired_before_its_tunnel_gets_the_tunnels_mtu() {
    if !needs("vxlan") {
        return;
    }
    let wan = create_server();
    let host = &wan.hosts[0].host;
    host.netpipe(VXLAN).status(0);
    attach(host, "web", "br0 192.0.1.20/24");

    host.sh("ip link del wan");
    restart_container(host, "web");
    host.netpipe("check --repair netns:web").status(0);
    assert_eq!(host.sh("ip -o link show type vxlan"), "");
    assert_eq!(read_mtus(host, ["br0", "web/eth1"]), [1500, 1450]);

    // The MTU also stays unpinned after the command has repaired a running link on that bridge.
    host.netpipe("attach netns:web br0 none --ifname eth2").status(0);
    host.get_container("web").sh("ip link set eth1 down && ip link del eth2");
    host.netpipe("check --repair netns:web").status(0);
    assert_eq!(read_mtus(host, ["web/eth1", "web/eth2"]), [1450, 1450]);
}

#[test]
fn the_boot_logs_no_error_while_a_tunnel_awaits_its_address() {
    if !needs("vxlan") {
        return;
    }
    let wan = create_server();
    let host = &wan.hosts[0].host;
    host.netpipe(VXLAN).status(0);

    host.sh("ip link del wan && ip address flush dev br0");
    let boot = host.netpipe("check --host --repair").status(1);
    assert_eq!(boot.stdout_has("not an address of this host").err, "");
    host.netpipe("check --host").status(1).stderr_has("error:");
}

#[test]
fn the_hosts_address_keeps_its_mtu_in_a_bridge_with_a_tunnel() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    host.netpipe("bridge add br0").status(0);
    host.netpipe(VXLAN).status(0);
    attach(host, "web", "br0 10.0.0.5/24");

    for (command, bridge) in [("add br0 up0 --take-address", 1500), ("del br0 up0", 1450)] {
        host.netpipe(format!("bridge port {command}")).status(0);
        assert_eq!(read_mtus(host, ["br0", "web/eth1"]), [bridge, 1450]);
        host.sh("ping -c 1 -w 10 -M do -s 1472 192.0.1.1");
        host.netpipe("check").status(0);
    }
}

#[test]
fn a_recreated_tunnel_follows_the_nics_mtu_unless_one_was_requested() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    host.netpipe(VXLAN).status(0);
    host.netpipe("tunnel add vxlan own --vni 8 --remote 192.0.2.2 --bridge br1 --mtu 1300")
        .status(0);
    attach(host, "web", "br0 10.0.0.5/24");

    host.sh("ip link del wan && ip link del own && ip link set up0 mtu 1400");
    host.netpipe("check --repair").status(0);
    assert_eq!(read_mtus(host, ["wan", "own", "web/eth1"]), [1350, 1300, 1350]);
}

#[test]
fn a_port_that_must_resize_a_foreign_bridge_is_refused() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    host.add_container("web");
    host.sh("ip link add br0 up type bridge && ip link add nic0 mtu 1400 type veth peer name nic1");

    let before = host.snapshot();
    for (command, mtu) in [
        ("attach netns:web br0 10.0.0.5/24 --mtu 9000".into(), 9000),
        (format!("{VXLAN} --mtu 9000"), 9000),
        (MULTICAST.into(), 1450),
        ("bridge port add br0 nic0".into(), 1400),
    ] {
        host.netpipe(command).status(3).stderr_has(&format!("ip link set br0 mtu {mtu}"));
        before.assert_same(&host.snapshot());
    }
}

const NARROW_BRIDGE: &str = "ip link add br0 up type bridge && \
    ip link add nic0 mtu 1450 master br0 up type veth peer name nic1";

#[test]
fn a_multicast_tunnel_lowering_the_hosts_mtu_is_reported_not_recreated() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    host.sh(NARROW_BRIDGE);
    host.netpipe(MULTICAST).status(0);

    host.sh("ip link set nic0 mtu 1500");
    host.netpipe("status")
        .stdout_has("its MTU of 1450 holds that of `br0` down")
        .stdout_has("--local instead of --dev");

    host.sh("ip link del wan");
    let repair = host.netpipe("check --repair").status(1);
    let report = format!("{}{}", repair.out, repair.err);
    assert!(report.contains("would lower that of `br0`"), "{report}");
    assert_eq!(read_mtus(host, ["br0"]), [1500]);

    host.sh("ip link set br0 mtu 1450");
    host.netpipe("check --repair").status(0);
    assert_eq!(read_mtus(host, ["br0", "wan"]), [1450, 1450]);
}

#[test]
fn a_tunnel_to_a_link_local_peer_stays_bound_to_its_dev() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    host.sh("ip address add fe80::1/64 dev up0 nodad && ip route add fe80::2 dev up0");
    host.sh(&NARROW_BRIDGE.replace("1450", "1500"));
    let addition =
        "tunnel add vxlan wan --vni 7 --local fe80::1 --remote fe80::2 --dev up0 --bridge br0";
    host.netpipe(addition).status(3).stderr_has("ip link set br0 mtu 1430");

    host.sh("ip link set br0 mtu 1430");
    host.netpipe(addition).status(0);
    assert!(host.sh("ip -d link show wan").contains("dev up0"));
}

#[test]
fn a_tunnel_with_dev_works_without_lowering_the_hosts_bridge() {
    if !needs("vxlan") || !needs("nftables") {
        return;
    }
    let wan = Wan::new(2, 1500);
    let add_tunnel = |number: usize| {
        let remote = 3 - number;
        format!("tunnel add vxlan wan --vni 7 --remote 192.0.{remote}.2 --dev up0 --bridge br0")
    };
    let [one, other] = [0, 1].map(|nth| &wan.hosts[nth].host);
    // The first host's tunnel starts out bound to `up0`, as those of 0.6.0 are.
    one.sh(NARROW_BRIDGE);
    other.sh(&NARROW_BRIDGE.replace("1450", "1500"));
    for (number, host) in [(1, one), (2, other)] {
        host.netpipe(add_tunnel(number)).status(0);
        attach(host, "web", &format!("br0 10.0.0.{number}/24 --mac 02:00:00:00:00:0{number}"));
    }
    let assert_works = || {
        for host in [one, other] {
            assert_eq!(read_mtus(host, ["br0", "web/eth1"]), [1500, 1450]);
            host.netpipe("check").status(0);
        }
        let web = one.get_container("web");
        web.sh("ping -c 1 -w 10 -M do -s 1422 10.0.0.2");
    };

    one.sh("ip link set nic0 mtu 1500");
    one.netpipe("check --repair").status(0);
    assert_works();

    one.sh("ip link del wan");
    one.netpipe("check --repair").status(0);
    let before = one.snapshot();
    one.netpipe(add_tunnel(1)).status(0);
    one.netpipe(add_tunnel(1) + " --exact").status(0);
    before.assert_same(&one.snapshot());
    assert_works();

    // `--dev` still holds when another interface gets the route.
    one.sh("ip link add out0 up type veth peer name out1 && ip link set out1 up && \
            ip route add 192.0.2.2 dev out0 && \
            ip neighbour add 192.0.2.2 lladdr 02:00:00:00:00:09 dev out0 && \
            nft 'add table ip seen; add chain ip seen out { type filter hook postrouting priority 500; }; \
                 add rule ip seen out oifname out0 udp dport 4789 counter'");
    one.get_container("web").sh("! ping -c 1 -w 1 10.0.0.2");
    assert!(one.sh("nft list table ip seen").contains("packets 0 "));
}

#[test]
fn a_jumbo_bridge_follows_the_nics_mtu_after_everything_is_undone() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 9000);
    let host = &wan.hosts[0].host;
    bridge_hosts_card(host, 1, "");
    host.sh("ip link add nic0 mtu 9000 type veth peer name nic1");
    attach(host, "web", "br0 192.0.1.20/24 --mtu 1300");
    for command in [
        &format!("{VXLAN} --dev br0"),
        "bridge port add br0 nic0",
        "check --repair",
        "bridge port del br0 nic0",
        "tunnel del wan",
        "detach netns:web",
    ] {
        host.netpipe(command).status(0);
        assert_eq!(read_mtus(host, ["br0"]), [9000], "{command}");
    }
    host.sh("ip link set up0 mtu 4000");
    assert_eq!(read_mtus(host, ["br0"]), [4000]);
}

#[test]
fn a_foreign_bridge_keeps_its_mtu_when_its_last_port_leaves() {
    if !needs("vxlan") {
        return;
    }
    let wan = Wan::new(1, 1500);
    let host = &wan.hosts[0].host;
    host.sh("ip link add name br0 mtu 9000 up type bridge");

    let pin = "ip link set br0 mtu 9001";
    host.add_container("next");
    let dry_attach = "attach netns:next br0 10.0.0.6/24 --dry-run";
    host.netpipe(dry_attach).status(0).stdout_has(pin);
    host.netpipe(format!("{VXLAN} --dry-run")).status(0).stdout_has(pin);

    attach(host, "web", "br0 10.0.0.5/24");
    assert!(!host.netpipe(dry_attach).status(0).out.contains(pin));
    host.netpipe("detach netns:web").status(0);
    assert_eq!(read_mtus(host, ["br0"]), [9000]);

    host.sh("ip link del br0 && ip link add name br0 mtu 9000 up type bridge");
    host.netpipe(VXLAN).status(0);
    host.netpipe("tunnel del wan").status(0);
    assert_eq!(read_mtus(host, ["br0"]), [9000]);
}

#[test]
fn a_gre_trunk_in_the_hosts_own_bridge_carries_downloads() {
    if !needs("gretap") || !needs("vlan_filtering") {
        return;
    }
    let wan = Wan::new(2, 1500);
    for (number, site) in (1..).zip(&wan.hosts) {
        bridge_hosts_card(&site.host, number, "vlan_filtering 1");
        let remote = format!("192.0.{}.2", 3 - number);
        site.netpipe(format!(
            "tunnel add gretap wan --remote {remote} --key 7 --bridge br0 --trunk 10"
        ))
        .status(0)
        .stderr("");
        site.host.add_container("web");
        site.netpipe(format!("attach netns:web br0 10.0.0.{number}/24 --vlan 10 --no-probe"))
            .status(0);
        assert_eq!(read_mtus(&site.host, ["br0", "web/eth1"]), [1500, 1454]);
    }

    let [one, other] = [0, 1].map(|nth| wan.hosts[nth].host.get_container("web"));
    poll::until("the trunk carries a ping", || one.reaches("10.0.0.2"));
    tcp_transfer::measure_transfer_time(one.namespaces(), other.namespaces(), "10.0.0.2", 1 << 20);
}
