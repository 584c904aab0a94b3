//! What tenants and outsiders cannot reach in a fabric, and what its rules must leave alone.

use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use nix::sys::signal::Signal;

use super::scene::{FAILOVER_TIMEOUT, FabricFixture, TenantContainer, assert_reachability_matrix};
use crate::support::poll::until_within;
use crate::support::{Namespaces, needs};
use crate::tenants::sockets::{
    EchoClient, EchoServers, FrameCapture, PROTOCOLS, Protocol, REPLY_TIMEOUT,
};

const MOMENT: Duration = Duration::from_millis(500);

fn asks(from: &Namespaces, protocol: Protocol, to: &str, wait: Duration) -> Option<String> {
    let client = EchoClient::connect(from, protocol, None, to.parse().unwrap(), wait).ok()?;
    Some(client.round_trip("who").ok()?.0)
}

/// Asserts that a tenant on h2 reaches a published port of h1, and nothing else there.
fn only_published_ports(scene: &FabricFixture) -> [TenantContainer; 2] {
    scene.add_tenant_network(1, "acme", "");
    let (server, guest) =
        (scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6));
    let attach = "attach netns:acme-5 net:acme 10.1.0.5/24,fd00:10:1::5/64";
    scene.run_until_ok(1, &format!("{attach} -p 8007:7 -p 8007:7/udp"));
    let mut servers = EchoServers::default();
    let (host, tenant) = (scene.host(1), guest.container.namespaces());
    servers.add("h1", host.namespaces(), (Ipv6Addr::UNSPECIFIED, 81).into());
    host.sh("ip link add br-lan up type bridge && ip address add 192.0.1.3/32 dev br-lan");
    until_within(FAILOVER_TIMEOUT, "the second address is not known", || {
        scene
            .host(2)
            .try_sh("nft list set inet netpipe-fabric addresses4 | grep 192.0.1.3")
            .into_result()
    });
    for protocol in PROTOCOLS {
        for address in ["192.0.1.2", "[fd00:1::2]"] {
            let (port, service) = (format!("{address}:8007"), format!("{address}:81"));
            let answer = until_within(FAILOVER_TIMEOUT, &port, || {
                asks(tenant, protocol, &port, MOMENT).ok_or("silence")
            });
            assert_eq!(answer, server.name);
            assert_eq!(
                asks(scene.host(2).namespaces(), protocol, &service, REPLY_TIMEOUT).unwrap(),
                "h1"
            );
        }
    }
    let closed = ["192.0.1.2:81", "192.0.1.3:81", "[fd00:1::2]:81"];
    let ports = ["192.0.1.2:7471", "192.0.1.2:7472", "192.0.1.2:7473"];
    std::thread::scope(|scope| {
        for to in closed.into_iter().chain(ports) {
            scope.spawn(move || {
                let stream =
                    EchoClient::connect(tenant, Protocol::Tcp, None, to.parse().unwrap(), MOMENT);
                assert!(stream.is_err(), "a tenant connects to {to}");
                let socket = tenant.run(|| UdpSocket::bind("[::]:0")).unwrap();
                socket.send_to(b"from a tenant", to).unwrap();
                assert_eq!(asks(tenant, Protocol::Udp, to, MOMENT), None);
            });
        }
    });
    assert!(!servers.have_received("from a tenant"));
    [server, guest]
}

#[test]
fn a_nat_network_does_not_reach_the_fabrics_store() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "--transport vxlan");
    scene.run_until_ok(1, "network add lan --bridge br0 --subnet 10.5.0.0/24 --nat");
    let guests = [1, 2].map(|number| {
        let guest = scene.host(number).add_container("guest");
        scene.run_until_ok(number, "attach netns:guest net:lan --default-route");
        guest
    });
    let connect = |from: &Namespaces, to: &str, wait| {
        EchoClient::connect(from, Protocol::Tcp, None, to.parse().unwrap(), wait).map(drop)
    };

    for guest in &guests {
        until_within(FAILOVER_TIMEOUT, "no way to the host", || {
            connect(guest.namespaces(), "192.0.1.2:7471", MOMENT)
        });
        for store in ["192.0.1.2:7472", "192.0.1.2:7473"] {
            connect(scene.host(2).namespaces(), store, REPLY_TIMEOUT).unwrap();
            assert!(connect(guest.namespaces(), store, MOMENT).is_err(), "{store}");
        }
    }
}

/// A datagram from 10.1.0.6 to 10.1.0.5 in VXLAN, for the first tenant's routes or for its first segment.
fn forged(segment: u8, to: [u8; 6], text: &str) -> Vec<u8> {
    let inner = etherparse::PacketBuilder::ethernet2([2, 0x6e, 0x70, 0, 0, 2], to);
    let inner = inner.ipv4([10, 1, 0, 6], [10, 1, 0, 5], 9).udp(9, 9);
    let mut packet = vec![8, 0, 0, 0, 0xe0, 0, 0x80 | segment, 0];
    inner.write(&mut packet, text.as_bytes()).unwrap();
    packet
}

#[test]
fn tenants_and_outside_hosts_reach_no_host_service_or_tunnel() {
    let scene = FabricFixture::with_joined_hosts(3, 2, "");
    let all = only_published_ports(&scene);
    let traced = scene.run_until_store_responds(2, "trace netns:acme-6 192.0.1.2 81").status(1);
    traced.stdout_has("tenants reach only published ports");

    // One client takes no more than its share of the store's connections.
    let store: SocketAddr = "192.0.1.2:7472".parse().unwrap();
    let connect = |host, wait| {
        EchoClient::connect(scene.host(host).namespaces(), Protocol::Tcp, None, store, wait)
    };
    let held: Vec<_> = (0..512).map(|_| connect(3, REPLY_TIMEOUT).unwrap()).collect();
    let rules = "nft list chain inet netpipe-fabric input | grep 'dport 7472.*clients4'";
    let more: Vec<_> = (0..2000).map_while(|_| connect(3, MOMENT).ok()).collect();
    assert!(!scene.host(1).sh(rules).contains("packets 0 "), "{} more", more.len());
    connect(2, REPLY_TIMEOUT).unwrap();
    // A saved ruleset loads again.
    scene.stop_agent(1, Signal::SIGTERM);
    drop((held, more));
    scene.host(1).sh(r#"saved=$(nft list ruleset); nft flush ruleset; echo "$saved" | nft -f -"#);
    assert_reachability_matrix(&all);
    scene.start_agent(1);

    scene.run_until_ok(1, "network add flat --tenant acme --layer2 --subnet 10.2.0.0/24");
    let flat = scene.host(1).add_container("flat");
    scene.run_until_ok(1, "attach netns:flat net:flat");
    scene.stop_agent(1, Signal::SIGTERM);
    let victims = [(0, [2, 0x6e, 0x70, 0, 0, 1], &all[0].container), (1, [0xff; 6], &flat)];
    let captures = victims.map(|(.., container)| FrameCapture::start(container.namespaces()));
    let send = |host: usize, text: &str| {
        let socket = scene.host(host).namespaces().run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
        for (segment, mac, _) in victims {
            socket.send_to(&forged(segment, mac, text), "192.0.1.2:4789").unwrap();
        }
    };
    // An outsider on another NIC of h1 uses the address of h2.
    let (host, outside) = (scene.host(1), scene.host(1).add_container("outside"));
    host.sh("set -e; ip link add wan0 up type veth peer name eth0 netns outside
        ip address add 198.51.100.2/24 dev wan0; echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter");
    outside.sh("set -e; ip link set eth0 up; ip address add 198.51.100.9/24 dev eth0
        ip address add 192.0.2.2/32 dev eth0; ping -n -c 1 -w 20 198.51.100.2");
    let socket = outside.namespaces().run(|| UdpSocket::bind("192.0.2.2:0")).unwrap();
    for (segment, mac, _) in victims {
        let packet = forged(segment, mac, "stranger");
        socket.send_to(&packet, "198.51.100.2:4789").unwrap();
    }
    outside.sh("ping -n -c 1 -w 20 198.51.100.2");
    host.sh("nft flush ruleset");
    send(3, "stranger");
    // The ping takes the same path, so the datagrams have arrived once it is answered.
    scene.host(3).sh("ping -n -c 1 -w 20 192.0.1.2");
    scene.start_agent(1);
    for capture in captures {
        let mut frames = Vec::new();
        until_within(FAILOVER_TIMEOUT, "not even a host gets in", || {
            send(2, "host");
            frames.extend(capture.frames());
            frames.iter().any(|it| it.ends_with(b"host")).ok_or("nothing")
        });
        assert!(!frames.iter().any(|it| it.ends_with(b"stranger")));
    }
    assert_reachability_matrix(&all);
}

#[test]
fn tenants_reach_no_service_over_wireguard() {
    if needs("wireguard") && needs("nftables") {
        only_published_ports(&FabricFixture::with_joined_hosts(2, 2, "--transport wireguard"));
    }
}

/// h3 is a virtual machine on the LAN bridge of h1, and h2 has a second card.
#[test]
fn fabric_keeps_working_with_a_bridged_vm_and_a_second_nic() {
    if !needs("br_netfilter") || !needs("nftables") {
        return;
    }
    let scene = FabricFixture::new(3);
    let [second, machine] = [2, 3].map(|number| scene.host(number).namespaces().netns_path());
    scene.host(3).sh("ip link del up0");
    scene.host(1).sh(&format!(
        "set -e; ip link add br0 up type bridge; ip address flush dev up0; ip link set up0 master br0
         ip link add vnet0 up master br0 type veth peer name up0 netns {machine}
         ip address add 192.0.1.2/24 dev br0; ip route add default via 192.0.1.1
         echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables"
    ));
    scene.host(3).sh("ip link set up0 up && ip address add 192.0.1.20/24 dev up0 && ip route add default via 192.0.1.1");
    let token = scene.init_fabric("");
    scene.start_agent(1);
    (2..=3).for_each(|number| scene.join_fabric(number, &token));
    scene.add_tenant_network(1, "acme", "");
    let all = [1, 2, 3].map(|number| scene.start_container(number, "acme", 4 + number as u8));
    assert_reachability_matrix(&all);

    // The router sends to the second card: a plain one, and then one in a bridge.
    scene.wan.router_sh(&format!(
        "ip link add air up type veth peer name wlan0 netns {second} && ip route add 192.0.2.2 dev air"
    ));
    scene.wan.router_sh("echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter");
    scene
        .host(2)
        .sh("set -e; echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter; ip link set wlan0 up
        ip address add 192.0.2.11/24 dev wlan0 metric 600");
    assert_reachability_matrix(&all);
    scene.host(2).sh("set -e; ip address flush dev wlan0; ip link add lan up type bridge
        ip link set wlan0 master lan; ip address add 192.0.2.11/24 dev lan metric 600");
    scene.wan.router_sh("ip neighbour flush dev air");
    assert_reachability_matrix(&all);
}
