//! Frames that the host only bridges within a VLAN bypass its connection tracking.

use std::net::UdpSocket;

use crate::converge::agent::Agent;
use crate::support::wan::Wan;
use crate::support::{Container, Host, fixtures, needs, poll};

const TABLE: &str = "bridge netpipe-vlans";

/// Attaches the container `cNUMBER` through the port `endNUMBER`.
fn attach(host: &Host, number: u8, vlan: u16) -> Container {
    let container = host.add_container(&format!("c{number}"));
    host.netpipe(format!("attach netns:c{number} br0 10.0.0.{number}/24 fd10::{number}/64 --vlan {vlan} --host-ifname end{number}")).status(0);
    container
}

fn list_ports(host: &Host, set: &str) -> Vec<String> {
    let listing = host.try_sh(&format!("nft list set {TABLE} {set}")).out;
    let mut ports = Vec::from_iter(listing.split('"').skip(1).step_by(2).map(String::from));
    ports.sort();
    ports
}

fn await_large_pings(from: &Container, number: u8) {
    for to in [format!("10.0.0.{number}"), format!("fd10::{number}")] {
        poll::until(&format!("{to} answers a large ping"), || {
            from.try_sh(&format!("ping -n -c 1 -W 2 -s 3000 {to}")).into_result()
        });
    }
}

#[test]
fn nft_table_follows_the_ports_and_is_deleted_with_the_last_one() {
    if !needs("vlan_filtering") || !needs("vxlan") {
        return;
    }
    let host = Host::new();
    host.sh("ip link add nic0 up type veth peer name nic1; ip address add 192.0.2.1/24 dev nic0");
    attach(&host, 1, 10);
    attach(&host, 2, 1);
    assert_eq!(list_ports(&host, "ports4"), ["end1"]);

    host.sh("ip link add link br0 name own address 02:00:00:00:00:99 type vlan id 5");
    host.netpipe("tunnel add vxlan wan --vni 7 --remote 192.0.2.2 --bridge br0 --trunk 1,10")
        .status(0);
    assert_eq!(list_ports(&host, "fragments6"), ["end2"]);
    host.try_sh("nft list ruleset").stdout_has("ether daddr 02:00:00:00:00:99 accept");

    host.sh(r#"set -e; saved=$(nft list ruleset); nft flush ruleset; echo "$saved" | nft -f -"#);
    host.netpipe("check").status(0);
    host.sh(&format!("nft flush set {TABLE} ports6"));
    host.netpipe("check").status(1).stdout_has("netpipe-vlans");
    // Release 0.5.0 had no table.
    host.sh("nft flush ruleset");
    host.netpipe("check").status(0);
    host.netpipe("check --host --repair").status(0);
    assert_eq!(list_ports(&host, "ports6"), ["end1"]);

    host.netpipe("tunnel del wan").status(0);
    host.netpipe("detach netns:c1").status(0);
    host.try_sh("nft list tables").status(0).stdout_lacks(TABLE);
}

#[test]
fn a_repeated_command_lists_the_port_that_a_killed_one_has_missed() {
    if !needs("vlan_filtering") || !needs("vxlan") {
        return;
    }
    let host = Host::new();
    host.sh("ip link add nic0 up type veth peer name nic1; ip address add 192.0.2.1/24 dev nic0");
    host.sh("ip link add lan0 up type veth peer name lan1");
    host.netpipe("bridge add br0 --vlan-filtering --port lan0").status(0);
    host.netpipe("tunnel add vxlan old --vni 6 --remote 192.0.2.2 --bridge br0").status(0);
    let list_table = || host.try_sh(&format!("nft list table {TABLE}")).out;

    for (command, reset) in [
        ("vlan add br0 lan0 10 --pvid", "vlan del br0 lan0 10"),
        ("vlan add br0 old 10 --pvid", "vlan del br0 old 10"),
        (
            "tunnel add vxlan wan --vni 7 --remote 192.0.2.2 --bridge br0 --vlan 10",
            "tunnel del wan",
        ),
    ] {
        let before = list_table();
        host.netpipe(command).status(0);
        let after = list_table();
        assert_ne!(before, after, "{command}");

        for nth in 1.. {
            host.netpipe(reset).status(0);
            let run = host.command(command).inject_fault(&format!("kill:{nth}"));
            if run.run().code() == Some(0) {
                break;
            }
            host.netpipe(command).status(0);
            assert_eq!(list_table(), after, "{command}, killed at {nth}");
        }
        host.netpipe(reset).status(0);
    }
}

#[test]
fn the_agent_restores_the_table_and_adds_foreign_ports() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    let _agent = Agent::start_settled(&host);
    attach(&host, 1, 10);

    host.sh("nft flush ruleset");
    poll::until("the table is back", || list_ports(&host, "ports4") == ["end1"]);
    host.sh("ip link add vm0 master br0 type veth peer name vm1; bridge vlan add dev vm0 vid 10 pvid untagged");
    poll::until("the table has the new port", || list_ports(&host, "ports4") == ["end1", "vm0"]);
}

#[test]
fn with_docker_vlans_pass_fragments_and_host_firewall_rules_still_apply() {
    if !["vlan_filtering", "gretap", "br_netfilter"].into_iter().all(needs) {
        return;
    }
    let wan = Wan::new(2, 1500);
    let [first, second] = [0, 1].map(|nth| &wan.hosts[nth].host);
    fixtures::add_docker_firewall_and_nat(first);
    second.sh(
        "sysctl -qw net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0",
    );
    for (host, remote) in [(first, "192.0.2.2"), (second, "192.0.1.2")] {
        host.netpipe(format!("tunnel add gretap wan --remote {remote} --bridge br0 --trunk 10,20"))
            .status(0);
    }
    let client = attach(first, 1, 10);
    let neighbour = attach(first, 3, 10);
    attach(second, 2, 10);
    // On this host, Docker starts after netpipe's commands.
    fixtures::add_docker_firewall_and_nat(second);

    await_large_pings(&client, 2);

    // The kernel treats each frame from GRE over IPv6 as addressed to the host.
    for (host, remote) in [(first, "fd00:2::2"), (second, "fd00:1::2")] {
        host.netpipe(format!("tunnel add gretap six --remote {remote} --bridge br0 --vlan 30"))
            .status(0);
    }
    attach(second, 5, 30);
    await_large_pings(&attach(first, 4, 30), 5);

    assert_not_translated(first, &client, &neighbour);
    assert_gateway_is_tracked(first, &client);
    assert_stateful_rules_apply(first, &client, &neighbour);
}

/// The host has the neighbour's addresses too, with a published port.
fn assert_not_translated(host: &Host, client: &Container, neighbour: &Container) {
    host.sh(
        "ip link set lo up; ip address add 10.0.0.3/32 dev lo; ip address add fd10::3/128 dev lo",
    );
    let bind = |end: &Container| end.namespaces().run(|| UdpSocket::bind("[::]:9").unwrap());
    for to in ["10.0.0.3", "fd10::3"] {
        let [sender, receiver] = [client, neighbour].map(bind);
        receiver.set_nonblocking(true).unwrap();
        poll::until(&format!("a datagram reaches {to}"), || {
            sender.send_to(b"x", (to, 9)).unwrap();
            receiver.recv(&mut [0]).is_ok()
        });
    }

    host.try_sh("cat /proc/net/nf_conntrack")
        .status(0)
        .stdout_lacks("=10.0.0.")
        .stdout_lacks("=fd10:");
    host.sh("ip address del 10.0.0.3/32 dev lo; ip address del fd10::3/128 dev lo");
}

/// The router beyond the host can answer only masqueraded packets.
fn assert_gateway_is_tracked(host: &Host, client: &Container) {
    host.sh("set -e; ip link add gateway link br0 up type vlan id 10
        ip address add 10.0.0.254/24 dev gateway; sysctl -qw net.ipv4.ip_forward=1
        iptables -t nat -A POSTROUTING -s 10.0.0.0/24 -o up0 -j MASQUERADE
        iptables -I FORWARD -m conntrack --ctstate ESTABLISHED -j ACCEPT
        iptables -I FORWARD -i gateway -m conntrack --ctstate NEW -j ACCEPT");
    host.netpipe("vlan add br0 br0 10").status(0);
    host.sh(r#"set -e; saved=$(nft list ruleset bridge); nft flush ruleset bridge; echo "$saved" | nft -f -"#);

    client.sh("set -e; ip route add default via 10.0.0.254; ping -n -c 1 -w 30 192.0.1.1; ping -n -c 1 -w 30 -s 3000 192.0.1.1");
    await_large_pings(client, 2);
    host.sh("ip link del gateway");
    host.netpipe("vlan del br0 br0 10").status(0);
}

fn assert_stateful_rules_apply(host: &Host, client: &Container, neighbour: &Container) {
    host.sh("iptables -I DOCKER-USER -s 10.0.0.3 -m conntrack --ctstate NEW -j DROP");
    host.netpipe("check --repair").status(0);
    assert!(client.eventually_reaches("10.0.0.3"));
    assert!(!neighbour.reaches("10.0.0.1"));

    let remedy = "iptables -I FORWARD -i br0 -o br0 -j ACCEPT";
    host.netpipe("status --json").stdout_has("vlan-tracked").stdout_has(remedy);
    host.sh(remedy);
    host.sh(&format!("nft delete table {TABLE}"));
    host.netpipe("status --json").stdout_has("table for them is missing");
    host.netpipe("check --repair").status(0);
    await_large_pings(client, 2);
    host.netpipe("status --json").stdout_lacks("vlan-tracked");
}
