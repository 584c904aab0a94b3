//! Paths that netpipe must not open, by which a packet could leave a tenant or cross the host.

use std::net::{Ipv6Addr, SocketAddr};

use super::site::{PROBE_TIMEOUT, TenantFixture};
use super::sockets::{EchoClient, FrameCapture, Protocol, dual_stack_ips};
use crate::support::needs;

/// A fixture with more outside servers, at these ports.
fn with_servers_at(ports: &[u16]) -> TenantFixture {
    let mut site = TenantFixture::new();
    let far = site.host.get_container("far");
    for ip in ["192.168.7.9", "203.0.113.1"].into_iter().flat_map(dual_stack_ips) {
        for port in ports {
            site.servers.add("far", far.namespaces(), (ip, *port).into());
        }
    }
    site
}

#[test]
fn no_container_sends_into_a_tunnel() {
    let mut site = with_servers_at(&[4800, 4801]);
    let early = "tunnel add vxlan vx7 --vni 7 --remote 192.168.7.9 --port 4800 --bridge br7";
    site.host.netpipe(early).status(0);
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.add_network("lan", "10.9.0.0", "--bridge br0 --nat");
    site.attach("a1", "shop", "10.1.0.5", "");
    site.attach("n1", "lan", "10.9.0.5", "");
    let late = "tunnel add vxlan vx8 --vni 8 --remote fd00:192:168:7::9 --port 4801";
    site.host.netpipe(late).status(0);
    let table = "
        a1 4 192.168.7.9:4800/udp -
        n1 4 192.168.7.9:4800/udp -
        a1 fd00:192:168:7::9:4801/udp -
        a1 4 192.168.7.9:4801/udp far
        a1 192.168.7.9:4800/tcp far
        a1 203.0.113.1:4800/udp far
        host 4 192.168.7.9:4800/udp far";
    site.assert_reachability(table);

    // Send a tunnel header to another address of the peer, and a datagram from the tunnel's port.
    let a1 = site.host.get_container("a1");
    let lines = [
        (None, "203.0.113.1:4800", "\x08\0\0\0\0\0\x07\0frame"),
        (Some("0.0.0.0:4800"), "192.168.7.9:80", "from its port"),
    ];
    for (own, to, line) in lines {
        let (own, to) = (own.map(|it| it.parse().unwrap()), to.parse().unwrap());
        let client = EchoClient::connect(a1.namespaces(), Protocol::Udp, own, to, PROBE_TIMEOUT);
        client.unwrap().send_line(line).unwrap();
    }
    // A port's set elements are written separately, also when the table has to be recreated.
    site.attach("a2", "shop", "10.1.0.6", "-p 8080:80");
    site.host.netpipe("check").status(0);
    site.host.sh("nft delete table inet netpipe-nat");
    site.host.netpipe("detach netns:a2").status(0);
    site.assert_reachability(table);
    assert!(!lines.iter().any(|(.., line)| site.servers.have_received(line)));

    site.host.netpipe("tunnel peer add vx7 203.0.113.1").status(0);
    site.assert_reachability("a1 4 203.0.113.1:4800/udp -");
    site.host.netpipe("tunnel del vx7").status(0);
    site.assert_reachability("a1 192.168.7.9:4800/udp far");
    site.host.netpipe("check").status(0);
}

#[test]
fn no_container_sends_into_a_tunnel_of_gre() {
    if !needs("gre") || !needs("nftables") {
        return;
    }
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.attach("a1", "shop", "10.1.0.5", "");
    let (a1, far) = (site.host.get_container("a1"), site.host.get_container("far"));
    a1.sh(
        "ip link add own up type gre remote 192.168.7.9 key 7 && ip route add 10.7.0.0/24 dev own",
    );
    let arrives = || {
        let capture = FrameCapture::start(far.namespaces());
        a1.try_sh("ping -n -c 1 -W 1 10.7.0.1");
        site.assert_reachability("a1 4 192.168.7.9:80 far");
        let is_gre = |frame: &Vec<u8>| frame[12..14] == [8, 0] && frame[23] == 47;
        capture.frames().iter().any(is_gre)
    };
    assert!(arrives());
    let tunnel = "tunnel add gretap gt7 --key 7 --remote 192.168.7.9";
    site.host.netpipe(tunnel).status(0);
    assert!(!arrives());
}

#[test]
fn traffic_routed_via_a_container_never_leaves_through_the_host() {
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.add_network("back", "10.2.0.0", "--tenant acme");
    site.attach("client", "shop", "10.1.0.5", "");
    site.attach("vpn", "shop", "10.1.0.6", "");
    site.attach("db", "back", "10.2.0.5", "");
    site.assert_reachability("client 203.0.113.1:80 far\n client 10.2.0.5:80 db");
    let client = site.host.get_container("client");
    client.sh("ip route replace default via 10.1.0.6");
    client.sh("ip -6 route replace default via fd00:10:1::6 dev eth1 onlink");
    site.assert_reachability(
        "client 10.1.0.6:80 vpn 10.1.0.5
         vpn 203.0.113.1:80 far
         client 203.0.113.1:80 -
         client 10.2.0.5:80 -",
    );
    let traced = site.host.netpipe("trace netns:client 203.0.113.1");
    traced.status(1).stdout_has("--layer2");
    site.host.netpipe("check").stdout_has("router of acme: ok");
}

#[test]
fn tenant_ipv6_does_not_turn_an_older_kernel_into_a_router() {
    if !needs("global_ipv6_switch") || !needs("nftables") {
        return;
    }
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.attach("a1", "shop", "10.1.0.5", "-p 8080:80");
    // A link that comes later, and has only a link-local address on the host.
    let late = site.host.add_container("late");
    let anywhere = SocketAddr::from((Ipv6Addr::UNSPECIFIED, 80));
    site.servers.add("late", late.namespaces(), anywhere);
    site.host.sh("set -e; ip link add eth2 up type veth peer name eth0 netns late; ip -n late link set eth0 up
        ip address add fe80::2/64 dev eth2 nodad; ip route add fd00:9::9 dev eth2
        ip -n late address add fd00:9::9/64 dev eth0 nodad; ip -n late route add default via fe80::2 dev eth0");
    // Later that link and the second LAN become bridges.
    let bridged = "set -e; for one in 'eth2 fe80::2' 'eth1 fd00:192:168:8::2'; do set -- $one
        ip link add br-$1 up type bridge; ip -6 address flush dev $1; ip link set $1 master br-$1
        ip address add $2/64 dev br-$1 nodad; done
        ip route replace fd00:9::9 dev br-eth2; ip -n late neighbour flush all; ip -n side neighbour flush all";
    site.assert_reachability(
        "a1 203.0.113.1:80 far
         far 192.168.7.2:8080/tcp a1
         host fd00:9::9:80 late
         far 192.168.8.9:80 -
         side 192.168.7.9:80 -
         late fd00:192:168:8::9:80 -",
    );
    site.host.netpipe("check").status(0);
    site.host.sh(bridged);
    site.assert_reachability(
        "host fd00:9::9:80 late
         host fd00:192:168:8::9:80 side
         late fd00:192:168:8::9:80 -",
    );
    // The administrator makes the host a router after all.
    site.host.sh("echo 1 >/proc/sys/net/ipv6/conf/all/forwarding");
    site.host.netpipe("check --repair").status(0);
    site.assert_reachability("far fd00:192:168:8::9:80 side");
}
