//! Connectivity of a plain bridge with `--nat`.

use super::site::{TenantFixture, publish_tcp_udp_args, route_loopback_via_gateway};
use crate::converge::agent::Agent;
use crate::support::poll::until;
use crate::support::{fixtures, needs};

const TABLE: &str = "
    n1 10.5.0.6:80        n2 10.5.0.5
    n1 203.0.113.1:80     far 192.168.7.2
    host 10.5.0.5:80      n1 10.5.0.1      # the host is the gateway
    n1 10.5.0.1:81        host 10.5.0.5
    n2 127.0.0.1:81       -
    far 10.5.0.5:80       -                # the LAN routes into it
    a1 10.5.0.5:80        -                # a tenant is no neighbour
    n1 10.1.0.5:80        -
    far 192.168.7.2:8080  n1 192.168.7.9
    host 192.168.7.2:8080 n1
    host 127.0.0.1:8080   n1
    n1 192.168.7.2:8080   n1
    n2 192.168.7.2:8080   n1
    a1 192.168.7.2:8080   n1
    n1 192.168.7.2:8081   a1
    host 127.0.0.1:8082   n2
    far 192.168.7.2:8082  -
    far 127.0.0.1:8082    -
    far 192.168.7.3:8083  n2 192.168.7.9
    far 192.168.7.2:8083  -
";

fn populate(site: &mut TenantFixture) {
    site.add_network("lan", "10.5.0.0", "--bridge br0 --nat");
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    let ports = ["127.0.0.1:8082:80", "192.168.7.3:8083:80", "[fd00:192:168:7::3]:8083:80"];
    site.attach("n1", "lan", "10.5.0.5", &publish_tcp_udp_args("8080:80"));
    site.attach("n2", "lan", "10.5.0.6", &ports.map(publish_tcp_udp_args).concat());
    site.attach("a1", "shop", "10.1.0.5", &publish_tcp_udp_args("8081:80"));
    route_loopback_via_gateway(&site.host.get_container("n2"));
}

/// Asserts the reachability table, and that deleting the networks restores the host.
fn comes_and_goes(mut site: TenantFixture) {
    let before = site.host.kernel_snapshot();
    populate(&mut site);
    site.assert_reachability(TABLE);
    let host = &site.host;
    host.netpipe("check").status(0);
    for name in ["n1", "n2", "a1"] {
        host.netpipe(format!("detach netns:{name}")).status(0);
        host.remove_container(host.get_container(name));
    }
    host.netpipe("network del shop").status(0);
    host.netpipe("network del lan").status(0);
    before.assert_same(&host.kernel_snapshot());
}

#[test]
fn nat_bridge_passes_traffic_both_ways_and_is_removed_cleanly() {
    let site = TenantFixture::new();
    // The kernel may start with bridge-nf-call enabled.
    let off = "for one in /proc/sys/net/bridge/bridge-nf-call-*; do echo 0 >$one; done";
    site.host.try_sh(off);
    comes_and_goes(site);
}

#[test]
fn nat_bridge_works_under_dockers_firewall() {
    if !needs("br_netfilter") {
        return;
    }
    let site = TenantFixture::new();
    fixtures::add_docker_firewall(&site.host);
    comes_and_goes(site);
}

#[test]
fn agent_repairs_nat_and_traffic_continues_without_the_agent() {
    let mut site = TenantFixture::new();
    populate(&mut site);
    let host = &site.host;
    let agent = Agent::start_settled(host);
    for damage in ["nft flush ruleset", "ip address flush dev br0", "ip link del br0"] {
        host.sh(damage);
        until(damage, || host.netpipe("check").into_result());
        site.assert_reachability(TABLE);
    }
    drop(agent);
    site.assert_reachability(TABLE);
}
