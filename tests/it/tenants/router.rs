//! A router blocks cloud metadata services, and keeps tracking half-closed connections.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use super::site::TenantFixture;

/// Only the rules are read, because on a rented machine these addresses are real.
#[test]
fn router_rules_block_metadata_services_except_dns() {
    let site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.add_network("vault", "10.3.0.0", "--tenant acme --internal");
    let list = format!(
        "ip netns exec {} nft -s list chain inet netpipe-router",
        site.router_netns_name("acme")
    );
    let listed = site.host.sh(&format!("{list} metadata"));
    let rules = listed.lines().filter_map(|it| Some(it.trim().split_once(" comment")?.0));
    assert_eq!(
        Vec::from_iter(rules),
        [
            "udp dport 53 return",
            "tcp dport 53 return",
            "ip daddr 100.100.100.200 counter drop",
            "ip daddr 168.63.129.16 counter drop",
            "ip6 daddr fd00:ec2::254 counter drop",
            "ip6 daddr fd20:ce::254 counter drop",
            "ip6 daddr fd00:c1::a9fe:a9fe counter drop",
        ]
    );
    let forward = site.host.sh(&format!("{list} forward"));
    assert!(forward.find("jump metadata").unwrap() < forward.find("outbound access").unwrap());
}

#[test]
fn an_existing_router_gets_the_timeout_for_half_closed_connections() {
    let site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    let inside = |line: &str| {
        site.host.sh(&format!("ip netns exec {} sh -c '{line}'", site.router_netns_name("acme")))
    };
    let key = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
    // Restore the value that an earlier release left.
    inside(&format!("echo 60 >{key}"));
    site.host.netpipe("check --repair").status(0);
    assert_eq!(inside(&format!("cat {key}")), "3600\n");
}

#[test]
fn a_half_closed_connection_gets_a_late_answer() {
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.attach("a1", "shop", "10.1.0.5", "--in none");
    site.attach("a2", "shop", "10.1.0.6", "");
    let [a1, a2] = ["a1", "a2"].map(|name| site.host.get_container(name));
    let listener = a2.namespaces().run(|| TcpListener::bind("0.0.0.0:7000")).unwrap();
    let mut client = a1.namespaces().run(|| TcpStream::connect("10.1.0.6:7000")).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    let mut server = listener.accept().unwrap().0;
    // The first read outlasts the kernel's usual timeout of 60 seconds.
    client.set_read_timeout(Some(Duration::from_secs(65))).unwrap();
    client.read_exact(&mut [0]).unwrap_err();
    server.write_all(b"!").unwrap();
    client.read_exact(&mut [0]).unwrap();
}
