//! `direct-route`: hosts of one LAN, each with its own subnet of containers.

use serde_json::json;

use super::stream::TcpEchoConnection;
use crate::support::{Container, Host, fixtures};

/// A host of the LAN, with a bridge that is the gateway of its containers.
struct Node {
    host: Host,
    web: Container,
    number: usize,
}

/// Creates `count` hosts on one switch, without any direct route yet.
fn nodes(count: usize, docker: bool) -> (Host, Vec<Node>) {
    let lan = Host::new();
    let switch = lan.add_container("switch");
    switch.sh("ip link add sw0 type bridge && ip link set sw0 up");
    let all = (1..=count).map(|number| {
        let host = Host::new();
        let path = switch.netns_path();
        host.sh(&format!(
            "ip link add up{number} netns {path} type veth peer name eth0 && \
             ip link set eth0 up && ip address add 192.168.7.{number}/24 dev eth0 && \
             ip address add fd07::{number}/64 dev eth0 nodad"
        ));
        switch.sh(&format!("ip link set up{number} master sw0 up"));
        if docker {
            fixtures::add_docker_firewall(&host);
        }
        host.netpipe(format!(
            "bridge add br0 --address 10.{number}.0.1/24 --address fd0{number}::1/64"
        ))
        .status(0);
        let web = host.add_container("web");
        host.netpipe(format!(
            "attach netns:web br0 10.{number}.0.5/24@10.{number}.0.1 \
             fd0{number}::5/64@fd0{number}::1"
        ))
        .status(0);
        Node { host, web, number }
    });
    (lan, all.collect())
}

impl Node {
    fn routes_to(&self, other: &Self) {
        let number = other.number;
        for (subnet, via) in [
            (format!("10.{number}.0.0/24"), format!("192.168.7.{number}")),
            (format!("fd0{number}::/64"), format!("fd07::{number}")),
        ] {
            self.host
                .netpipe(format!("direct-route add {subnet} via {via}"))
                .status(0)
                .stdout(&format!("created: direct route {subnet} via {via} dev eth0\n"))
                .stderr("");
        }
    }

    fn forgets(&self, other: &Self) {
        let number = other.number;
        for subnet in [format!("10.{number}.0.0/24"), format!("fd0{number}::/64")] {
            self.host.netpipe(format!("direct-route del {subnet}")).status(0);
        }
    }

    fn addresses(&self) -> [String; 2] {
        let number = self.number;
        [format!("10.{number}.0.5"), format!("fd0{number}::5")]
    }
}

/// Each pair, both ways.
fn pairs(nodes: &[Node]) -> impl Iterator<Item = (&Node, &Node)> {
    let each = nodes.iter().flat_map(|one| nodes.iter().map(move |other| (one, other)));
    each.filter(|(one, other)| one.number != other.number)
}

fn reach_each_other(count: usize, docker: bool) {
    let (_lan, nodes) = nodes(count, docker);
    let before: Vec<_> = nodes.iter().map(|node| node.host.snapshot()).collect();
    assert!(!nodes[0].web.reaches("10.2.0.5"));
    pairs(&nodes).for_each(|(one, other)| one.routes_to(other));
    for (one, other) in pairs(&nodes) {
        for address in other.addresses() {
            assert!(one.web.eventually_reaches(&address), "{} to {address}", one.number);
            let address = if address.contains(':') { format!("[{address}]") } else { address };
            TcpEchoConnection::connect(one.web.namespaces(), other.web.namespaces(), &address)
                .assert_echoes_bytes(10_000_000);
        }
    }
    pairs(&nodes).for_each(|(one, other)| one.forgets(other));
    for (node, before) in nodes.iter().zip(&before) {
        before.assert_same(&node.host.snapshot());
    }
}

#[test]
fn two_hosts_reach_each_others_containers() {
    reach_each_other(2, false);
}

#[test]
fn two_hosts_with_dockers_firewall_reach_each_others_containers() {
    reach_each_other(2, true);
}

#[test]
fn three_hosts_with_dockers_firewall_reach_each_others_containers() {
    reach_each_other(3, true);
}

const ADD: &str = "direct-route add 10.2.0.0/24 via 192.168.7.9";

fn host() -> Host {
    let host = Host::new();
    fixtures::create_lan(&host);
    fixtures::add_docker_firewall(&host);
    host
}

#[test]
fn a_repeat_changes_nothing_and_a_dry_run_shows_all() {
    let host = host();
    let before = host.snapshot();
    let shown = host.netpipe(format!("{ADD} --metric 5 --dry-run")).status(0).out;
    before.assert_same(&host.snapshot());
    assert_eq!(
        shown,
        "sysctl -w 'net/ipv4/conf/eth0/forwarding=1'\n\
         iptables -A FORWARD -s 10.2.0.0/24 -m comment --comment netpipe:route:10.2.0.0/24 -j ACCEPT\n\
         iptables -A FORWARD -d 10.2.0.0/24 -m comment --comment netpipe:route:10.2.0.0/24 -j ACCEPT\n\
         ip route prepend 10.2.0.0/24 via 192.168.7.9 metric 5 proto static dev eth0\n"
    );
    let made = host.netpipe(format!("{ADD} --metric 5 --json")).status(0).json();
    let mut expected = json!({
        "subnet": "10.2.0.0/24", "via": "192.168.7.9", "dev": "eth0", "metric": 5,
        "state": "active", "rules": 2, "made": true,
    });
    assert_eq!(made, expected);
    let after = host.snapshot();
    host.netpipe(format!("{ADD} --metric 5"))
        .status(0)
        .stdout("there already: direct route 10.2.0.0/24 via 192.168.7.9 dev eth0\n");
    host.netpipe("gc").status(0).stdout("nothing to collect\n");
    after.assert_same(&host.snapshot());
    expected.as_object_mut().unwrap().remove("made");
    let listed = host.netpipe("direct-route list --json").status(0).json();
    assert_eq!(listed, json!([expected]));
    host.netpipe(ADD)
        .status(3)
        .stderr_has("a direct route to it already exists, via `192.168.7.9`");
    host.netpipe("direct-route del 10.2.0.0/24").status(0);
    before.assert_same(&host.snapshot());
    host.netpipe("direct-route del 10.2.0.0/24")
        .status(0)
        .stdout("not there: direct route 10.2.0.0/24\n");
}

#[test]
fn deleting_the_last_route_restores_forwarding_sysctls() {
    let host = host();
    host.sh("sysctl -q net.ipv4.conf.all.accept_redirects=0 net.ipv4.conf.eth0.forwarding=1 \
         net.ipv6.conf.eth0.forwarding=1");
    host.netpipe("bridge add br0").status(0);
    let before = host.snapshot();
    for add in [ADD, "direct-route add fd02::/64 via fd07::9"] {
        host.netpipe(add).status(0);
    }
    host.netpipe("direct-route add 10.3.0.0/24 via 192.168.7.9").status(0);
    host.netpipe("direct-route del 10.2.0.0/24").status(0);
    assert_eq!(host.sh("cat /proc/sys/net/ipv4/conf/br0/forwarding"), "1\n");
    for subnet in ["10.3.0.0/24", "fd02::/64"] {
        host.netpipe(format!("direct-route del {subnet}")).status(0);
    }
    before.assert_same(&host.snapshot());
}

#[test]
fn global_forwarding_stays_off_until_an_engine_enables_it_then_stays_on() {
    let host = host();
    host.netpipe(ADD).status(0);
    host.netpipe("direct-route add fd02::/64 via fd07::9").status(0);
    let read = "cd /proc/sys/net && cat ipv4/ip_forward ipv6/conf/default/forwarding";
    assert_eq!(host.sh(read), "0\n0\n");
    host.sh("sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.default.forwarding=1 \
         net.ipv6.conf.all.forwarding=1 && ip link add docker0 type bridge && \
         ip address add fd17::1/64 dev docker0");
    for subnet in ["10.2.0.0/24", "fd02::/64"] {
        host.netpipe(format!("direct-route del {subnet}")).status(0);
    }
    let read = "cd /proc/sys/net && cat ipv4/conf/*/forwarding ipv6/conf/all/forwarding | sort -u";
    assert_eq!(host.sh(read), "1\n");
}

#[test]
fn a_later_bridge_forwards_and_another_nic_does_not() {
    let host = host();
    host.sh("ip link add eth7 type veth peer name far7");
    host.netpipe(ADD).status(0);
    host.netpipe("bridge add br0").status(0);
    let read = "cd /proc/sys/net/ipv4/conf && cat br0/forwarding eth7/forwarding";
    assert_eq!(host.sh(read), "1\n0\n");
    host.netpipe("check").status(0);
    host.netpipe("direct-route del 10.2.0.0/24").status(0);
    assert_eq!(host.sh(read), "0\n0\n");
}

fn switches(host: &Host, links: &str) -> String {
    host.sh(&format!(
        "for link in {links}; do tr -d '\\n' </proc/sys/net/ipv4/conf/$link/forwarding; done"
    ))
}

#[test]
fn with_ip_forward_on_only_the_uplink_and_own_links_change() {
    let host = host();
    host.netpipe("bridge add br0").status(0);
    host.sh("ip link add dmz type bridge && sysctl -q net.ipv4.ip_forward=1 \
         net.ipv4.conf.dmz.forwarding=0 net.ipv4.conf.eth0.forwarding=0 \
         net.ipv4.conf.br0.forwarding=0");
    host.netpipe(ADD).status(0);
    host.netpipe("bridge add br1").status(0);
    assert_eq!(switches(&host, "dmz eth0 br0 br1 all"), "01111");
    host.netpipe("direct-route del 10.2.0.0/24").status(0);
    assert_eq!(switches(&host, "dmz eth0 br0 br1 all"), "00011");
}

#[test]
fn foreign_links_added_later_keep_their_forwarding_setting() {
    let host = host();
    host.sh("ip link add old type bridge");
    host.netpipe(ADD).status(0);
    host.sh("ip link add late type bridge && ip link add wg0 up type veth peer name far0 && \
         ip link set far0 up && ip address add 10.99.0.1/24 dev wg0");
    host.add_container("blue");
    host.netpipe("attach netns:blue br5 10.5.0.5/24").status(0);
    host.netpipe("check").status(0);
    let links = "old late wg0 default br5";
    assert_eq!(switches(&host, links), "10000");
    host.sh("sysctl -q net.ipv4.conf.late.forwarding=1 net.ipv4.conf.wg0.forwarding=1 && \
         ip address add 10.5.0.1/24 dev br5");
    host.netpipe("check --repair").status(0);
    assert_eq!(switches(&host, links), "11101");
    host.netpipe("direct-route add 10.3.0.0/24 via 10.99.0.2").status(0);
    for subnet in ["10.2.0.0/24", "10.3.0.0/24"] {
        host.netpipe(format!("direct-route del {subnet}")).status(0);
    }
    assert_eq!(switches(&host, links), "01100");
}

#[test]
fn a_default_route_from_a_router_advertisement_is_kept() {
    let host = host();
    host.sh("ip -6 route del default && ip -6 route add default via fd07::1 dev eth0 proto ra && \
         sysctl -q net.ipv6.conf.eth0.accept_ra=1");
    let before = host.snapshot();
    host.netpipe("direct-route add fd02::/64 via fd07::9").status(0);
    assert_eq!(host.sh("cat /proc/sys/net/ipv6/conf/eth0/accept_ra"), "1\n");
    assert_eq!(host.sh("cat /proc/sys/net/ipv6/conf/eth0/forwarding"), "0\n");
    host.sh("ip -6 route | grep -q '^default via fd07::1'");
    host.netpipe("direct-route del fd02::/64").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn check_reports_and_repairs_route_drift() {
    let host = host();
    host.netpipe(ADD).status(0);
    let after = host.snapshot();
    host.sh("ip route del 10.2.0.0/24 && iptables -F FORWARD && \
         iptables -A FORWARD -j DOCKER-USER && sysctl -q net.ipv4.conf.eth0.forwarding=0");
    host.netpipe("check")
        .status(1)
        .stdout_has("direct route 10.2.0.0/24: drift\n")
        .stdout_has("not applied: sysctl -w 'net/ipv4/conf/eth0/forwarding=1'");
    host.netpipe("check --repair").status(0).stdout_has("direct route 10.2.0.0/24: repaired\n");
    after.assert_same(&host.snapshot());
}

#[test]
fn administrators_drop_rules_take_precedence() {
    let (_lan, nodes) = nodes(2, true);
    let (one, other) = (&nodes[0], &nodes[1]);
    let drop = "iptables -A FORWARD -d 10.2.0.0/24 -p icmp -j DROP";
    one.host.sh(drop);
    pairs(&nodes).for_each(|(one, other)| one.routes_to(other));
    assert!(one.web.eventually_reaches("fd02::5"));
    assert!(!one.web.reaches("10.2.0.5"));
    one.host.sh(&drop.replace("-A", "-D"));
    assert!(one.web.eventually_reaches("10.2.0.5"));
    other.host.sh("iptables -I DOCKER-USER -i eth0 -j DROP");
    assert!(!one.web.reaches("10.2.0.5"));
}

#[test]
fn a_route_follows_the_addresses_to_the_bridge() {
    let host = host();
    host.netpipe("bridge add br0").status(0);
    host.netpipe(ADD).status(0);
    host.netpipe("bridge port add br0 eth0 --take-address").status(0);
    host.netpipe("check").status(0).stdout_has("direct route 10.2.0.0/24: ok\n");
    host.netpipe(ADD).status(0).stdout_has("there already");
    host.netpipe("bridge port del br0 eth0").status(0);
    host.sh("ip route show 10.2.0.0/24 dev eth0 | grep -q via");
    host.netpipe("check").status(0);
    // A route that was deleted while the bridge had it does not return with the addresses.
    host.netpipe("bridge port add br0 eth0 --take-address").status(0);
    host.netpipe("direct-route del 10.2.0.0/24").status(0);
    host.netpipe("bridge port del br0 eth0").status(0);
    assert!(!host.sh("ip route").contains("10.2.0.0/24"));
}

#[test]
fn an_existing_foreign_route_is_reused_and_survives_del() {
    let host = host();
    host.sh("ip route add 10.2.0.0/24 via 192.168.7.9");
    let before = host.snapshot();
    host.netpipe(ADD).status(0);
    host.netpipe("direct-route del 10.2.0.0/24").status(0);
    before.assert_same(&host.snapshot());
}

/// Simulates a reboot: the route is gone, forwarding is off, and the records have an old boot ID.
fn reboot(host: &Host) {
    host.sh("ip route flush 10.2.0.0/24 && sysctl -q net.ipv4.ip_forward=1 net.ipv4.ip_forward=0");
    fixtures::set_stale_boot_id_in_records(host);
}

#[test]
fn a_route_survives_a_reboot_even_if_its_repair_fails_or_is_killed() {
    let host = host();
    host.netpipe(ADD).status(0);
    for how in ["check --repair", ADD] {
        for again in [false, true] {
            reboot(&host);
            host.netpipe("gc").status(0).stdout("nothing to collect\n");
            let call = host.command(how).env("NETPIPE_FAULT", "fail:1");
            assert_ne!(call.run().code(), Some(0));
            let call = host.command(how).env("NETPIPE_FAULT", "kill:2");
            assert_eq!(call.run().signal(), Some(9));
            if again {
                reboot(&host);
                host.netpipe("gc").status(0);
            }
            host.netpipe(how).status(0);
            host.netpipe("check").status(0);
            host.sh("ip route show 10.2.0.0/24 | grep -q via");
        }
    }
}

#[test]
fn a_route_via_the_bridges_own_subnet_stays_on_the_bridge() {
    let host = host();
    for command in [
        "bridge add br0 --address 10.1.0.1/24",
        "bridge port add br0 eth0 --take-address",
        "direct-route add 10.9.0.0/24 via 10.1.0.9",
    ] {
        host.netpipe(command).status(0);
    }
    host.netpipe("bridge port del br0 eth0").status(0);
    host.sh("ip route show 10.9.0.0/24 dev br0 | grep -q via");
    host.netpipe("bridge del br0").status(0);
}

#[test]
fn a_foreign_route_returns_to_the_nic_with_its_addresses() {
    let host = host();
    host.sh("ip route add 10.2.0.0/24 via 192.168.7.9");
    host.netpipe("bridge add br0").status(0);
    let before = host.snapshot();
    for command in [
        "direct-route add 10.2.0.0/24 via 192.168.7.9",
        "bridge port add br0 eth0 --take-address",
        "direct-route del 10.2.0.0/24",
        "bridge port del br0 eth0",
    ] {
        host.netpipe(command).status(0);
    }
    before.assert_same(&host.snapshot());
}

#[test]
fn a_corrupt_route_record_does_not_block_checking_ports() {
    let host = host();
    for command in [ADD, "bridge add br0", "bridge port add br0 eth0 --take-address"] {
        host.netpipe(command).status(0);
    }
    host.rewrite_store_values(|value| {
        if value.contains("10.2.0.0/24") && value.contains("\"via\"") {
            "nonsense".into()
        } else {
            value.to_owned()
        }
    });
    host.netpipe("check").status(1).stdout_has("port eth0 of br0: ok");
    host.netpipe("bridge port del br0 eth0").status(0);
}

#[test]
fn readding_a_lost_route_reports_it_as_created() {
    let host = host();
    host.netpipe(ADD).status(0);
    host.sh("ip route del 10.2.0.0/24");
    host.netpipe(ADD).status(0).stdout_has("created: direct route");
}
