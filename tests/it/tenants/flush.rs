//! A tenant reaches nothing through a host that has lost netpipe's rules.

use std::net::{SocketAddr, UdpSocket};

use super::site::{TenantFixture, publish_tcp_udp_args};
use super::sockets::REPLY_TIMEOUT;
use crate::support::needs;

const WORKS: &str = "
    a1  203.0.113.1:80   far 192.168.7.2
    far 192.168.7.2:8080 a1  192.168.7.9
    b1  192.168.7.2:8080 a1
";

fn site() -> TenantFixture {
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.add_network("mail", "10.1.0.0", "--tenant emca --exit eth0");
    site.attach("a1", "shop", "10.1.0.5", &publish_tcp_udp_args("8080:80"));
    site.attach("b1", "mail", "10.1.0.5", "");
    site
}

#[test]
fn the_host_stays_closed_without_its_rules() {
    if !needs("nftables") {
        return;
    }
    let site = site();
    let host = &site.host;
    host.sh("set -e; saved=$(nft list ruleset); nft flush ruleset; echo \"$saved\" | nft -f -");
    site.assert_reachability(WORKS);

    host.sh("set -e; nft flush ruleset
        nft 'table inet mine { chain out { type nat hook postrouting priority srcnat; oifname eth0 masquerade; }; }'
        ip address add 192.168.9.2/24 dev eth1; ip address add fd00:192:168:9::2/64 dev eth1 nodad");

    site.assert_reachability(
        "far 192.168.7.2:81/tcp host
        a1 192.168.7.2:81 -
        a1 192.168.9.2:81 -     # an address that netpipe has never seen
        a1 203.0.113.1:80 -     # the store could be there
        b1 192.168.7.2:81 -
        b1 192.168.9.2:81 -",
    );
    host.netpipe("check --repair").status(0);
    site.assert_reachability(WORKS);
}

#[test]
fn unanswered_ipv6_datagrams_of_any_size_arrive_whole() {
    if !needs("nftables") {
        return;
    }
    let site = site();
    site.assert_reachability("a1 203.0.113.1:80 far");
    let to: SocketAddr = "[fd00:203:0:113::1]:9".parse().unwrap();
    let [far, a1] = ["far", "a1"].map(|name| site.host.get_container(name));
    let server = far.namespaces().run(|| UdpSocket::bind(to)).unwrap();
    server.set_read_timeout(Some(REPLY_TIMEOUT)).unwrap();
    let client = a1.namespaces().run(|| UdpSocket::bind("[::]:0")).unwrap();
    let mut buffer = vec![0; 65536];

    // The kernel computes the checksum of a fragmented datagram at once, and leaves that of others open.
    for size in [0, 1, 1400, 3000, 40_000] {
        let datagram = vec![7; size];
        client.send_to(&datagram, to).unwrap();
        let received = server.recv(&mut buffer).unwrap();
        assert_eq!(buffer[..received], datagram);
    }
}
