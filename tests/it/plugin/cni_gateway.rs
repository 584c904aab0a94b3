//! `isGateway` makes the host a router for its pods, and keeps it a host on its LAN.

use serde_json::json;

use super::cni::FakeCniRuntime;
use crate::dhcp::server::LoggingProcess;
use crate::support::poll::until;
use crate::support::{Host, fixtures, needs};

#[test]
fn pods_are_routed_and_the_advertised_default_route_stays() {
    if !needs("nftables") {
        return;
    }
    let host = Host::new();
    fixtures::create_lan(&host);
    let pod = host.add_container("pod");
    host.sh("ip -6 route del default && sysctl -qw net.ipv6.conf.eth0.accept_ra=1");
    let gateway = host.get_container("gateway");
    gateway.sh("sysctl -qw net.ipv6.conf.all.forwarding=1 && \
         ip route add 10.4.0.0/24 via 192.168.7.2 && ip route add fd04::/64 via fd07::2");
    let advertiser = LoggingProcess::start(host.command_as(
        "nsenter",
        "--net=/run/netns/gateway dnsmasq -d -C /dev/null -p 0 -u root --leasefile-ro --enable-ra \
         --dhcp-range=fd07::,ra-only --ra-param=eth0,4,1800",
    ));
    let has_default_route = || host.sh("ip -6 route show default").contains("proto ra");
    until("no route is advertised", has_default_route);
    drop(advertiser);
    // NAT keeps the host from routing for others, as long as it alone needs forwarding.
    host.netpipe("network add lab --nat --bridge br0 --subnet 10.2.0.0/24").status(0);

    let ranges = json!([[{ "subnet": "10.4.0.0/24" }], [{ "subnet": "fd04::/64" }]]);
    let ipam = json!({ "type": "netpipe", "ranges": ranges });
    let options = json!({ "bridge": "cni0", "isDefaultGateway": true, "ipam": ipam });
    FakeCniRuntime::new(&host, &options).add("pod", &pod);

    assert!(has_default_route());
    let settings = host.sh("cd /proc/sys/net/ipv6/conf/eth0 && cat accept_ra forwarding");
    assert_eq!(settings, "1\n0\n");
    for address in ["10.4.0.2", "fd04::2"] {
        assert!(gateway.eventually_reaches(address), "{address}");
    }
}
