//! A DHCP server behind a relay: unicast messages to it must go through the router.

use super::server::{DhcpLan, LoggingProcess, start_dnsmasq};
use crate::support::{TestCommand, fixtures};

/// The server is 10.8.0.1 on `far`, and `srv` is its relay and the LAN's router.
fn behind_relay(lan: &DhcpLan) -> (LoggingProcess, LoggingProcess) {
    let far = lan.host.add_container("far");
    lan.srv.sh(&format!(
        "ip link add up0 type veth peer name eth0 netns {} && ip link set up0 up && \
         ip address add 10.8.0.2/24 dev up0 && echo 1 > /proc/sys/net/ipv4/ip_forward",
        far.netns_path()
    ));
    far.sh("ip link set lo up && ip link set eth0 up && ip address add 10.8.0.1/24 dev eth0 && \
         ip route add 10.9.0.0/24 via 10.8.0.2");
    let range = "--dhcp-range=10.9.0.50,10.9.0.60,255.255.255.0,120 --dhcp-option=3,10.9.0.1";
    let server = start_dnsmasq(&lan.host, &far, range);
    let words = "-d -C /dev/null -p 0 -u root --pid-file= --dhcp-relay=10.9.0.1,10.8.0.1";
    let relay = LoggingProcess::start(TestCommand::new(lan.srv.namespaces(), "dnsmasq", words));
    relay.wait_for_line("started, version");
    (server, relay)
}

#[test]
fn a_release_reaches_a_server_behind_a_relay() {
    let lan = DhcpLan::new();
    let (server, _relay) = behind_relay(&lan);
    lan.netpipe("attach netns:blue br0 dhcp").status(0);
    assert_eq!(lan.leases()[0]["server"], "10.8.0.1");
    lan.netpipe("detach netns:blue").status(0).stderr("");
    server.wait_for_line("DHCPRELEASE(eth0) 10.9.0.");
    // This also works if the target's default route leads elsewhere, and if only the lease is released.
    fixtures::add_default_uplink(&lan.blue);
    lan.netpipe("attach netns:blue br0 dhcp").status(0);
    lan.netpipe("dhcp release netns:blue").status(0).stderr("");
    server.wait_for_line("DHCPRELEASE(eth0) 10.9.0.");
}
