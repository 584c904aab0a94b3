//! Published ports: who reaches them, and with which source address.

use super::site::{PROBE_TIMEOUT, TenantFixture, publish_tcp_udp_args};
use super::sockets::{EchoClient, Protocol, dual_stack_ips};
use crate::support::poll::until;

/// For [`TenantFixture::with_tenants`].
pub const PUBLISHED_PORT_REACHABILITY: &str = "
    far 192.168.7.2:8080      a1 192.168.7.9  # all addresses, and the client's is seen
    far 192.168.7.3:8080      a1 192.168.7.9
    host 192.168.7.2:8080     a1
    host 127.0.0.1:8080       a1
    a1 192.168.7.2:8080       a1              # from the container itself
    a2 192.168.7.2:8080       a1
    b1 192.168.7.2:8080       a1              # another tenant is a client like any
    a4 192.168.7.2:8080       -
    a1 192.168.7.9:8080       -               # that port of other machines is theirs
    host 192.168.7.9:8080     -
    far 192.168.7.2:8081      b1 192.168.7.9  # one port on two addresses
    far 192.168.7.3:8081      c1 192.168.7.9
    host 192.168.7.3:8081     c1
    b1 192.168.7.3:8081       c1
    host 127.0.0.1:8081       -
    host 127.0.0.1:8082       a2              # for the host alone
    host 192.168.7.2:8082     -
    far 192.168.7.2:8082      -
    far 127.0.0.1:8082        -
    far 127.0.0.1:81          -
    b1 192.168.7.2:8082       -
    far 192.168.7.2:8083/tcp  c2 192.168.7.9  # one protocol
    far 192.168.7.2:8083/udp  -
    far 4 192.168.7.2:8084    a3 192.168.7.9  # one family
    far fd00:192:168:7::2:8084 -
    far 192.168.7.2:8090      b2 192.168.7.9  # a range
    far 192.168.7.2:8089      -
";

#[test]
fn a_port_is_reached_where_it_is_published_and_nowhere_else() {
    let site = TenantFixture::with_tenants();
    // An engine that publishes one of the ports later does not get its clients.
    site.host.sh("for hook in prerouting output; do
        echo \"table inet engine { chain $hook { type nat hook $hook priority -100;
            fib daddr type local meta l4proto { tcp, udp } th dport 8080 redirect to :9; }; }\" | nft -f -
        done");
    site.assert_reachability(PUBLISHED_PORT_REACHABILITY);
    site.host.netpipe("detach netns:b1").status(0);
    site.assert_reachability("far 192.168.7.2:8081 -\n far 192.168.7.3:8081 c1 192.168.7.9");
}

/// Each datagram renews the entry that the first one made, so a stale entry would last for ever.
#[test]
fn active_udp_flow_follows_a_port_to_its_new_container() {
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.add_network("blog", "10.1.0.0", "--tenant emca");
    site.add_network("lan", "10.5.0.0", "--bridge br0 --nat");
    let far = site.host.get_container("far");
    let open = |ip| {
        EchoClient::connect(far.namespaces(), Protocol::Udp, None, (ip, 9000).into(), PROBE_TIMEOUT)
            .unwrap()
    };
    let clients: Vec<_> = dual_stack_ips("192.168.7.2").into_iter().map(open).collect();
    for (name, network, address) in [
        ("a1", "shop", "10.1.0.5"),
        ("a2", "shop", "10.1.0.6"),
        ("b1", "blog", "10.1.0.6"),
        ("n1", "lan", "10.5.0.5"),
        ("n2", "lan", "10.5.0.6"),
    ] {
        for client in &clients {
            assert!(client.round_trip("to nobody").is_err());
        }
        site.attach(name, network, address, &publish_tcp_udp_args("9000:80"));
        for client in &clients {
            assert_eq!(until(name, || client.round_trip(name)).0, name);
        }
        site.host.netpipe(format!("detach netns:{name}")).status(0);
    }
}

#[test]
fn a_standby_host_publishes_at_an_address_that_it_gets_later() {
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.host.sh("echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind");
    site.attach("a1", "shop", "10.1.0.5", "-p 192.168.7.99:8080:80");
    site.host.sh("ip address add 192.168.7.99/32 dev lo");
    site.assert_reachability("far 4 192.168.7.99:8080/tcp a1");
}
