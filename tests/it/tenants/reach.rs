//! A tenant reaches its own containers and the outside, and nothing else.

use std::net::SocketAddr;

use super::site::{PROBE_TIMEOUT, TenantFixture};
use super::sockets::{EchoClient, Protocol, dual_stack_ips};
use crate::support::tcp_transfer;

/// Connections from acme, for [`TenantFixture::with_tenants`].
pub const ACME_REACHABILITY: &str = "
    a1 10.1.0.6:80     a2 10.1.0.5      # its network
    a2 10.1.0.5:80     a1 10.1.0.6
    a1 10.2.0.5:80     a3 10.1.0.5      # its tenant's other networks
    a3 10.1.0.6:80     a2 10.2.0.5
    a1 10.3.0.5:80     a4 10.1.0.5
    a4 10.1.0.5:80     a1 10.3.0.5
    a1 192.168.7.9:80  far 192.168.7.2  # the outside
    a3 203.0.113.1:80  far 192.168.7.2
    a1 192.168.8.9:80  side 192.168.8.2
    a4 192.168.7.9:80  -                # not from an internal network
    a4 203.0.113.1:80  -
    a1 10.1.0.7:80     -                # another tenant's
    a3 10.1.0.7:80     -
    a1 192.168.7.2:81  -                # the host's services
    a1 192.168.7.3:81  -
    a1 10.1.0.1:81     -
    a4 192.168.7.2:81  -
    a1 169.254.9.9:80  -                # link-local addresses outside
";

/// Connections from everywhere else.
pub const NON_ACME_REACHABILITY: &str = "
    b1 10.1.0.7:80     b2 10.1.0.5
    b2 10.1.0.5:80     b1 10.1.0.7
    c1 10.1.0.6:80     c2 10.1.0.5
    c2 10.1.0.5:80     c1 10.1.0.6
    b1 203.0.113.1:80  far 192.168.7.2
    c1 203.0.113.1:80  far 192.168.7.2
    b1 10.1.0.6:80     -
    b1 10.2.0.5:80     -
    c1 10.3.0.5:80     -
    c1 10.1.0.7:80     -
    b1 192.168.7.2:81  -
    b2 127.0.0.1:81    -
    c1 169.254.9.9:80  -
    far 192.168.7.2:81 host 192.168.7.9 # the host is as it was
    host 203.0.113.1:80 far 192.168.7.2
    host 169.254.9.9:80 far 192.168.7.2
    far 192.168.8.9:80 -                # and no router between its LANs
    far 10.1.0.5:80    -                # the LAN routes into a tenant
    far 10.2.0.5:80    -
";

#[test]
fn three_tenants_with_one_subnet_are_isolated() {
    let site = TenantFixture::with_tenants();
    site.assert_no_frame_leaks(["a1", "a2"], &["b1", "b2", "c1", "c2"], ACME_REACHABILITY);
    site.assert_reachability(&format!("{NON_ACME_REACHABILITY}{}", uplinks(&site)));
    site.assert_same_source_port_works(&["a1", "b1", "c1"], 20000);
    let [a1, a3] = ["a1", "a3"].map(|name| site.host.get_container(name));
    for address in ["10.2.0.5", "fd00:10:2:0::5"] {
        tcp_transfer::assert_transfers(a1.namespaces(), a3.namespaces(), address);
    }
    site.host.netpipe("check").status(0);

    // A tenant stays unreachable even if the host has a route into it.
    let router = site.router_netns_name("acme");
    site.host.sh(&format!(
        "set -e; for family in '-4 10.2.0.0/24' '-6 fd00:10:2::/64'; do set -- $family
           via=$(ip -n {router} $1 -j address show uplink | {GLOBAL})
           ip route add $2 via $via; done"
    ));
    site.assert_reachability("far 10.2.0.5:80 -\n b1 10.2.0.5:80 -");
}

/// Prints the addresses in the output of `ip -j address`, but for IPv6's link-local ones.
const GLOBAL: &str = r#"jq -r '.[].addr_info[].local // empty | select(startswith("fe80") | not)'"#;

/// Rows for both ends of acme's uplink: they offer nothing to a tenant or to the LAN.
fn uplinks(site: &TenantFixture) -> String {
    let (router, host) = (site.router_netns_name("acme"), &site.host);
    let inner = host.sh(&format!("ip -n {router} -j address show uplink | {GLOBAL}"));
    let outer = host.sh(&format!(
        r#"ip -j address | jq 'map(select(.ifname | startswith("npr")))' | {GLOBAL}"#
    ));
    assert_eq!([inner.lines().count(), outer.lines().count()], [2, 6]);
    let inner = inner.lines().map(|ip| format!("b1 {ip}:8082 -\n far {ip}:8082 -\n"));
    let outer = outer.lines().map(|ip| format!("a1 {ip}:81 -\n"));
    inner.chain(outer).collect()
}

#[test]
fn container_cannot_spoof_another_source_address() {
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.add_network("vault", "10.3.0.0", "--tenant acme --internal");
    site.attach("a1", "shop", "10.1.0.5", "");
    site.attach("a2", "shop", "10.1.0.6", "");
    site.attach("a4", "vault", "10.3.0.5", "");
    site.assert_reachability("a4 10.1.0.5:80 a1 10.3.0.5\n a1 203.0.113.1:80 far 192.168.7.2");

    // Forged sources: another container's, free ones of both networks, a gateway's, and one from
    // outside.
    let forged = ["10.1.0.6", "10.1.0.77", "10.3.0.77", "10.1.0.1", "192.168.7.77"];
    let a4 = site.host.get_container("a4");
    let mut lines = Vec::new();
    for address in forged {
        for (family, own) in dual_stack_ips(address).into_iter().enumerate() {
            a4.sh(&format!("ip link set lo up && ip address add {own} dev lo nodad"));
            for to in ["10.1.0.5", "203.0.113.1"] {
                let to = SocketAddr::new(dual_stack_ips(to)[family], 80);
                let client = EchoClient::connect(
                    a4.namespaces(),
                    Protocol::Udp,
                    Some((own, 0).into()),
                    to,
                    PROBE_TIMEOUT,
                );
                let line = format!("as {own} to {to}");
                client.unwrap().send_line(&line).unwrap();
                lines.push(line);
            }
        }
    }
    // Packets with the real source follow on the same paths, and a2 still receives what is sent to it.
    site.assert_reachability(
        "a4 10.1.0.5:80    a1 10.3.0.5
         a1 203.0.113.1:80 far 192.168.7.2
         a1 10.1.0.6:80    a2 10.1.0.5",
    );
    lines.retain(|line| site.servers.have_received(line));
    assert!(lines.is_empty(), "{lines:#?}");
}

#[test]
fn removing_the_last_network_leaves_nothing_behind() {
    let mut site = TenantFixture::new();
    let before = site.host.kernel_snapshot();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.add_network("blog", "10.1.0.0", "--tenant emca");
    site.attach("a1", "shop", "10.1.0.5", "-p 8080:80");
    site.attach("b1", "blog", "10.1.0.5", "-p 8081:80");
    site.assert_reachability("far 192.168.7.2:8080/tcp a1 192.168.7.9");
    site.host.netpipe("detach netns:a1").status(0);
    site.host.netpipe("network del shop").status(0);
    site.assert_reachability(
        "far 192.168.7.2:8081/tcp b1 192.168.7.9\n b1 203.0.113.1:80 far 192.168.7.2",
    );
    site.host.netpipe("detach netns:b1").status(0);
    site.host.netpipe("tenant del emca").status(0);
    for name in ["a1", "b1"] {
        site.host.remove_container(site.host.get_container(name));
    }
    before.assert_same(&site.host.kernel_snapshot());
    assert_eq!(site.host.sh("ls /run/netns"), "far\nside\n");
}
