//! Containers cannot reach the host through netpipe's links that have no address, not even by
//! link-local IPv6.

use crate::converge::agent::Agent;
use crate::support::poll::until;
use crate::support::{Container, Host, needs};

/// Returns the names of the host's links that have a link-local address.
fn list_links_with_address(host: &Host) -> String {
    host.sh("ip -6 -o address show scope link | awk '{ print $2 }' | sort | xargs")
        .trim()
        .to_owned()
}

/// Returns whether any machine but the container itself answers a ping to all nodes.
fn finds_neighbour(container: &Container) -> bool {
    let ping = "ping -n -L -c 1 -W 1 ff02::1%eth1";
    container.try_sh(ping).code() == Some(0)
}

/// Gives the links the address that they had with release 0.6.0.
fn generate_addresses(host: &Host, links: &str) {
    host.sh(&format!(
        "set -e; for link in {links}; do ip link set $link group default
        echo 0 | tee /proc/sys/net/ipv4/conf/$link/rp_filter /proc/sys/net/ipv6/conf/$link/disable_ipv6
        echo 0 >/proc/sys/net/ipv6/conf/$link/addr_gen_mode; done"
    ));
}

fn find_host_end(host: &Host) -> String {
    let name = host.sh("ip -j link show type veth | jq -r '.[].ifname // empty'");
    name.trim().to_owned()
}

#[test]
fn a_bridge_has_a_link_local_address_only_while_it_has_another_address() {
    let host = Host::new();
    let web = host.add_container("web");
    host.netpipe("bridge add br0").status(0);
    host.netpipe("attach netns:web br0 fd00::5/64").status(0);
    assert!(!finds_neighbour(&web));
    assert_eq!(list_links_with_address(&host), "");

    host.netpipe("bridge add br0 --address fd00::1/64").status(0);
    assert_eq!(list_links_with_address(&host), "br0");
    until("no answer", || finds_neighbour(&web).ok_or("silence"));

    host.netpipe("bridge add br0 --exact").status(0);
    assert_eq!(list_links_with_address(&host), "");

    host.sh("sysctl -w net.ipv6.conf.br0.disable_ipv6=0; ip address add fd00::2/64 dev br0 nodad");
    assert!(web.eventually_reaches("fd00::2"));
    host.netpipe("check --repair").status(0);
    assert_eq!(list_links_with_address(&host), "br0");
}

/// Returns whether the host would take IPv4 and IPv6 packets that arrive on `link`.
fn takes_packets(host: &Host, link: &str) -> [bool; 2] {
    ["192.0.2.1 from 10.0.0.5", "ff02::1 from fe80::5"].map(|packet| {
        host.sh(&format!("ip route get {packet} iif {link} 2>&1 || true")).contains("local")
    })
}

#[test]
fn host_accepts_packets_only_from_a_bridge_with_an_address_or_route() {
    let host = Host::new();
    host.sh("set -e; for scope in all default; do echo 0 >/proc/sys/net/ipv4/conf/$scope/rp_filter; done
        ip address add 192.0.2.1/32 dev lo; ip link add mine up type bridge");
    let web = host.add_container("web");
    host.netpipe("attach netns:web br0 10.0.0.5/24").status(0);
    host.netpipe("attach netns:web mine 10.8.0.5/24").status(0);
    host.sh("ip link set br0 down; ip link set br0 up");
    assert_eq!(takes_packets(&host, "br0"), [false, false]);
    until("a foreign bridge is closed", || takes_packets(&host, "mine") == [true, true]);

    host.sh("echo 0 >/proc/sys/net/ipv4/conf/br0/rp_filter");
    assert_eq!(takes_packets(&host, "br0"), [true, false]);
    host.netpipe("check --repair").status(0);
    assert_eq!(takes_packets(&host, "br0"), [false, false]);

    host.sh("ip address add 10.0.0.1/24 dev br0");
    assert!(web.eventually_reaches("10.0.0.1"));

    host.netpipe("bridge add br1").status(0);
    host.netpipe("attach netns:web br1 10.1.0.5/24").status(0);
    assert_eq!(takes_packets(&host, "br1"), [false, false]);
    host.netpipe("bridge add br1 --address 10.1.0.1/24").status(0);
    assert_eq!(takes_packets(&host, "br1"), [true, true]);
    host.netpipe("bridge add br1 --exact").status(0);
    assert_eq!(takes_packets(&host, "br1"), [false, false]);
}

#[test]
fn host_accepts_no_packets_from_an_automatic_vlan_link() {
    if !needs("vlan") {
        return;
    }
    let host = Host::new();
    host.add_container("web");
    host.sh("set -e; ip address add 192.0.2.1/32 dev lo
        ip link add nic0 type veth peer name far0; ip link set far0 up; ip link set nic0 up");
    host.netpipe("attach netns:web nic0 none --vlan 10").status(0);
    assert_eq!(takes_packets(&host, "nic0.10"), [false, false]);
}

#[test]
fn link_local_addresses_are_removed_from_own_links_but_not_foreign_ones() {
    let host = Host::new();
    host.add_container("web");
    host.netpipe("attach netns:web br9 10.9.0.5/24").status(0);
    assert_eq!(list_links_with_address(&host), "");
    let links = format!("br9 {}", find_host_end(&host));
    host.sh("ip link add mine up type bridge");
    host.netpipe("attach netns:web mine 10.8.0.5/24").status(0);
    let has_only_mine = || {
        let found = list_links_with_address(&host);
        if found == "mine" { Ok(()) } else { Err(found) }
    };
    until("a link has an address", has_only_mine);

    generate_addresses(&host, &links);
    assert_eq!(list_links_with_address(&host).split(' ').count(), 3);
    host.netpipe("check").status(0);
    host.netpipe("check --repair").status(0).stdout_has("containers reach the host on `br9`");
    has_only_mine().unwrap();

    generate_addresses(&host, &links);
    let _agent = Agent::start_settled(&host);
    until("the agent leaves an address", has_only_mine);
}

#[test]
fn ovs_bridges_and_router_ports_have_no_link_local_address() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    host.start_ovs();
    let web = host.add_container("web");
    host.netpipe("bridge add ovs0 --datapath netdev").status(0);
    host.netpipe(
        "network add office --tenant acme --bridge ovs0 --vlan 30 --subnet 10.2.0.0/24 --internal",
    )
    .status(0);
    host.netpipe("attach netns:web net:office").status(0);
    assert!(web.eventually_reaches("10.2.0.1"));
    assert_eq!(list_links_with_address(&host), "");

    host.vsctl("add-br mine -- set Bridge mine datapath_type=netdev");
    host.sh("ip link set mine up");
    generate_addresses(&host, &format!("ovs0 {}", find_host_end(&host).replace('\n', " ")));
    until("an address is missing", || {
        let found = list_links_with_address(&host);
        if found.split(' ').count() == 4 { Ok(()) } else { Err(found) }
    });
    host.netpipe("check --repair").status(0);
    assert_eq!(list_links_with_address(&host), "mine");

    host.netpipe("bridge add ovs0 --datapath netdev --address fd00::1/64").status(0);
    assert_eq!(list_links_with_address(&host), "mine ovs0");
}
