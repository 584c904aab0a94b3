//! No tenant can exhaust the host's ports or its conntrack table.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::ops::Range;

use super::site::{PROBE_TIMEOUT, TenantFixture};
use super::sockets::{EchoClient, Protocol, REPLY_TIMEOUT};
use crate::fabric::scene::{FAILOVER_TIMEOUT, FabricFixture};
use crate::support::Namespaces;
use crate::support::poll::until_within;

fn tracked(site: &TenantFixture, name: &str) -> u32 {
    let value = site.host.sh(&format!("cat /proc/sys/net/netfilter/nf_conntrack_{name}"));
    value.trim().parse().unwrap()
}

/// Starts a flow to the outside's port 53 from each of `ports`. Errors from a full queue are ignored.
fn flows(from: &Namespaces, ports: Range<u16>) {
    from.run(|| {
        for port in ports {
            let _ = UdpSocket::bind(("0.0.0.0", port))
                .and_then(|it| it.send_to(b"x", "203.0.113.1:53"));
        }
    });
}

fn metric(site: &TenantFixture, name: &str) -> u64 {
    let all = site.host.netpipe("metrics").status(0).out;
    let value = all.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("no {name} in {all}")).parse().unwrap()
}

#[test]
fn a_busy_tenant_leaves_ports_and_entries_to_the_others() {
    let mut site = TenantFixture::new();
    let server: SocketAddr = "203.0.113.1:53".parse().unwrap();
    let far = site.host.get_container("far");
    site.servers.add("far", far.namespaces(), server);
    site.add_network("shop", "10.1.0.0", "--tenant busy");
    site.add_network("blog", "10.1.0.0", "--tenant quiet");
    site.attach("a1", "shop", "10.1.0.5", "-p 8080:80");
    site.attach("a2", "shop", "10.1.0.6", "");
    site.attach("b1", "blog", "10.1.0.5", "");
    site.assert_reachability("a1 4 203.0.113.1:53 far");
    let a1 = site.host.get_container("a1");
    let open =
        EchoClient::connect(a1.namespaces(), Protocol::Tcp, None, server, REPLY_TIMEOUT).unwrap();
    let most = metric(&site, r#"netpipe_tenant_max_connections{tenant="busy"}"#) as u32;
    assert_eq!(most, 16_384.min(tracked(&site, "max") / 4));
    let refused = || metric(&site, r#"netpipe_tenant_refused_connections_total{tenant="busy"}"#);

    let usual = (most * 9 / 10) as u16;
    flows(a1.namespaces(), 1024..1024 + usual);
    assert_eq!(refused(), 0);
    flows(a1.namespaces(), 1024..u16::MAX);
    assert!(refused() > 0);
    let entries = tracked(&site, "count");
    assert!((most * 8 / 10..most + 100).contains(&entries), "{entries}");
    site.assert_reachability(&"b1 4 203.0.113.1:53 far\n host 4 203.0.113.1:53 far\n".repeat(20));
    site.assert_reachability("a1 10.1.0.6:80 a2\n far 192.168.7.2:8080/tcp a1");
    open.round_trip("still there").unwrap();
    let doctor = site.host.netpipe("doctor");
    doctor.stdout_has(&format!("tenant `busy` has reached its limit of {most}"));

    // The limit is the tenant's, so it outlasts the network that it was set with.
    let set = site.host.netpipe("tenant set quiet --max-connections 20");
    set.status(0).stdout_has("at most 20 connections");
    site.add_network("wiki", "10.2.0.0", "--tenant quiet");
    site.host.netpipe("detach netns:b1").status(0);
    site.host.netpipe("network del blog").status(0);
    site.attach("b2", "wiki", "10.2.0.5", "");
    flows(site.host.get_container("b2").namespaces(), 1024..1044);
    let traced = site.host.netpipe("trace netns:b2 203.0.113.1").status(1);
    traced.stdout_has("netpipe tenant set quiet --max-connections N");
    site.host.netpipe("tenant set quiet --max-connections default").status(0);
    site.assert_reachability("b2 203.0.113.1:80 far");
    let shown = site.host.netpipe("tenant show quiet --json").json();
    assert_eq!(shown["max_connections"], most);
    site.host.netpipe("check").status(0);
    for (line, status) in [("quiet --max-connections 0", 2), ("quite --max-connections 9", 4)] {
        site.host.netpipe(format!("tenant set {line}")).status(status);
    }
}

#[test]
fn doctor_remembers_the_drops_of_a_router_that_was_removed() {
    let scene = FabricFixture::with_joined_hosts(1, 1, "");
    // A second router keeps the host's NAT table in place.
    let [job, _other] = ["busy", "quiet"].map(|tenant| {
        scene.add_tenant_network(1, tenant, "");
        scene.start_container(1, tenant, 5)
    });
    scene.run_until_ok(1, "tenant set busy --max-connections 20");
    flows(job.container.namespaces(), 1024..1100);
    scene.run_until_ok(1, "detach netns:busy-5");
    until_within(FAILOVER_TIMEOUT, "the idle router stays", || {
        scene.find_router_netns(1, "busy").map_or(Ok(()), Err)
    });
    let doctor = scene.netpipe(1, "doctor");
    doctor.stdout_has("tenant `busy` has reached its limit of 20 connections in the last day");
}

#[test]
fn closed_connections_are_limited_only_when_they_fill_half_of_the_table() {
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant busy");
    site.add_network("blog", "10.1.0.0", "--tenant quiet");
    site.attach("a1", "shop", "10.1.0.5", "");
    site.attach("b1", "blog", "10.1.0.5", "");
    site.assert_reachability("a1 4 203.0.113.1:80 far");
    let size = tracked(&site, "max");
    let is_answered = |nth: &u32| {
        let closed = SocketAddr::from(([203, 0, 113, 1], 10_000 + (nth % 50_000) as u16));
        let outcome = TcpStream::connect_timeout(&closed, PROBE_TIMEOUT / 2);
        outcome.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    };
    let a1 = site.host.get_container("a1");
    let answered = a1.namespaces().run(|| (0..size).take_while(is_answered).last());
    assert!((size / 2 - 10..size * 3 / 4).contains(&answered.unwrap()), "{answered:?}");
    site.assert_reachability(&"b1 4 203.0.113.1:80 far\n".repeat(20));
    assert!(metric(&site, r#"netpipe_tenant_refused_connections_total{tenant="busy"}"#) > 0);
    let doctor = site.host.netpipe("doctor").stdout_has("tenant `busy` opens connections too fast");
    doctor.stdout_lacks("tenant `quiet` opens");
    site.host.netpipe("check").status(0);
}

/// The conntrack limit is machine-wide, but each namespace counts its own entries. So this fills
/// the real table.
#[test]
fn doctor_trace_and_metrics_report_a_full_conntrack_table() {
    let mut site = TenantFixture::new();
    site.add_network("shop", "10.1.0.0", "--tenant acme");
    site.attach("a1", "shop", "10.1.0.5", "");
    site.host.netpipe("doctor --all").stdout_has("no tenant may take more than");
    let size = tracked(&site, "max");
    site.host.sh("ip link set lo up; echo 600 >/proc/sys/net/netfilter/nf_conntrack_udp_timeout");
    let socket = site.host.namespaces().run(|| UdpSocket::bind("127.0.0.1:0")).unwrap();
    for nth in 0..size - size / 20 {
        let to = std::net::Ipv4Addr::from_bits(0x7f00_0002 + nth);
        socket.send_to(b"x", (to, 9)).unwrap();
    }
    let hint = "sysctl -w net.netfilter.nf_conntrack_max=";
    let doctor = site.host.netpipe("doctor");
    doctor.stdout_has("the conntrack table is full").stdout_has(hint);
    let traced = site.host.netpipe("trace netns:a1 203.0.113.77").status(1);
    traced.stdout_has(hint);
    assert_eq!(metric(&site, "netpipe_conntrack_entries_limit"), u64::from(size));
    assert!(metric(&site, "netpipe_conntrack_entries") >= u64::from(size) * 9 / 10);
}
