//! Multicast snooping is off on netpipe's bridges, and stays as it is on others.

use crate::support::{Host, needs, poll};

fn is_snooping(host: &Host) -> bool {
    host.sh("ip -d link show type bridge").contains("mcast_snooping 1")
}

#[test]
fn new_bridges_do_not_snoop_and_a_repair_corrects_older_ones() {
    let host = Host::new();
    host.add_container("web");
    host.netpipe("bridge add br0").status(0);
    host.netpipe("attach netns:web br1 10.0.0.5/24").status(0);
    assert!(!is_snooping(&host));

    host.sh("for name in br0 br1; do ip link set $name type bridge mcast_snooping 1; done");
    host.netpipe("check").status(0);
    host.netpipe("check --repair").status(0);
    assert!(!is_snooping(&host));

    host.sh("ip link set br0 type bridge mcast_snooping 1 mcast_querier 1");
    host.netpipe("check --repair").status(0);
    assert!(is_snooping(&host));
}

#[test]
fn a_querier_leaves_ipv6_of_another_vlan_alone() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    let [router, web, _db] = ["router", "web", "db"].map(|name| host.add_container(name));
    host.netpipe("attach netns:router br0 fd10::1/64 --vlan 10").status(0);
    // A bridge as release 0.5.0 left it, except that group memberships expire at once.
    host.sh("ip link set br0 type bridge mcast_snooping 1 mcast_membership_interval 1");
    host.netpipe("check").status(0);
    host.netpipe("status --json").stdout_has("multicast-snooping");
    host.netpipe("attach netns:web br0 fd20::1/64 --vlan 20").status(0);
    host.netpipe("attach netns:db br0 fd20::2/64 --vlan 20").status(0);

    router.sh("set -e; echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad
        ip link add lan type bridge mcast_querier 1 mcast_startup_query_interval 100 mcast_query_interval 100 mcast_query_response_interval 1
        ip link set eth1 master lan; ip link set lan up");
    poll::until("the router has sent a query", || {
        router.try_sh("grep 'Icmp6InGroupMembQueries.*[1-9]' /proc/net/snmp6").into_result()
    });
    web.sh("ip neigh flush all");
    assert!(web.eventually_reaches("fd20::2"));
    assert!(!is_snooping(&host));
}

#[test]
fn a_foreign_bridge_keeps_snooping_and_has_a_finding() {
    if !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    host.add_container("web");
    host.sh("ip link add br0 up type bridge vlan_filtering 1");
    host.netpipe("attach netns:web br0 fd20::1/64 --vlan 20").status(0);
    host.netpipe("check --repair").status(0);

    let remedy = "ip link set br0 type bridge mcast_snooping 0";
    host.netpipe("status --json").stdout_has("multicast-snooping").stdout_has(remedy);
    host.sh(remedy);
    host.netpipe("status --json").stdout_lacks("multicast-snooping");
}

#[test]
fn a_repair_corrects_the_bridge_in_a_router() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    host.add_container("web");
    host.netpipe("network add flat --tenant acme --layer2 --internal --subnet 10.1.0.0/24")
        .status(0);
    host.netpipe("attach netns:web net:flat").status(0);
    let ip = "nsenter --net=$(echo /run/netns/netpipe-acme-*) ip";
    let floods = format!("{ip} -d link show type bridge | grep 'mcast_snooping 0'");
    host.sh(&floods);

    host.sh(&format!(
        "set -- $({ip} -br link show type bridge); {ip} link set $1 type bridge mcast_snooping 1"
    ));
    host.netpipe("check --repair").status(0);
    host.sh(&floods);
}
