//! Reachability and name resolution across hosts, and who must not get a packet in.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use super::scene::{FAILOVER_TIMEOUT, FabricFixture, TenantContainer, assert_reachability_matrix};
use crate::support::Namespaces;
use crate::support::poll::until_within;
use crate::support::wan::{assert_path_mtu, assert_tcp_transfer};
use crate::tenants::sockets::{EchoClient, FrameCapture, Protocol, REPLY_TIMEOUT};

/// Three tenants with one subnet on three hosts. Each address is on another host in each tenant.
pub fn create_overlapping_tenants(scene: &FabricFixture) -> Vec<TenantContainer> {
    let mut all = Vec::new();
    for (nth, tenant) in ["acme", "emca", "mace"].into_iter().enumerate() {
        scene.add_tenant_network(nth + 1, tenant, "");
        let lasts = [5, 6, 10 + nth as u8].into_iter().enumerate();
        all.extend(lasts.map(|(at, last)| scene.start_container((nth + at) % 3 + 1, tenant, last)));
    }
    all
}

/// The reach matrix, full packets, and 20 MB of TCP.
#[track_caller]
pub fn assert_connectivity_and_mtu(all: &[TenantContainer], mtu: u32) {
    assert_reachability_matrix(all);
    for ip in &all[1].ips {
        assert_path_mtu(&all[0].container, &ip.to_string(), mtu);
        assert_tcp_transfer(&all[0].container, &all[1].container, &ip.to_string());
    }
}

fn address_of(from: &TenantContainer, name: &str) -> String {
    let asked = format!("busybox nslookup -type=a {name} 10.1.0.1 | sed -n 's/^Address: //p'");
    from.container.try_sh(&asked).out.trim().to_owned()
}

#[test]
fn three_tenants_share_a_subnet_on_three_hosts_and_stay_isolated() {
    let scene = FabricFixture::new(3);
    // The agents may be started before the commands, or after all of them.
    scene.start_agent(2);
    let begun = scene.netpipe(1, "fabric init --transport vxlan").status(0);
    let line = begun.out.lines().last().unwrap().strip_prefix("netpipe ").unwrap();
    let second = scene.run_until_ok(1, "fabric token").out;
    for (number, line) in [(2, line), (3, &format!("fabric join {second}"))] {
        let joined = scene.netpipe(number, line).status(0);
        joined.stdout_has(&format!(
            "joined: fabric over vxlan, with h{number} at 192.0.{number}.2 and MTU 1450"
        ));
    }
    for number in [1, 3] {
        scene.start_agent(number);
    }
    (1..=3).for_each(|number| scene.await_healthy_with_voters(number, "h1 h2 h3"));
    let all = create_overlapping_tenants(&scene);
    assert_connectivity_and_mtu(&all, 1450);
    until_within(FAILOVER_TIMEOUT, "names are not found", || {
        let found = ["acme-6", "emca-6"].map(|name| address_of(&all[0], name));
        (found == ["10.1.0.6", ""]).ok_or(found)
    });
    // A port is published on its container's host, and is the way in for other tenants too.
    let (name, container) = (&all[1].name, all[3].container.namespaces());
    scene.run_until_ok(
        2,
        &format!("attach netns:{name} net:acme 10.1.0.6/24,fd00:10:1::6/64 --publish 8007:7"),
    );
    let port = EchoClient::connect(
        container,
        Protocol::Tcp,
        None,
        "192.0.2.2:8007".parse().unwrap(),
        REPLY_TIMEOUT,
    );
    assert_eq!(port.unwrap().round_trip("who").unwrap().0, *name);
    (1..=3).for_each(|number| drop(scene.run_until_ok(number, "check")));
    let table = scene.netpipe(2, "fabric status").status(0).stdout_has("store: members");
    table.stdout_has("h1    192.0.1.2  voter  running  ok     ok    ok");
}

#[test]
fn tenants_work_with_etcd_over_ipv6_on_a_custom_port() {
    let scene = FabricFixture::new(4);
    let url = "http://[fd00:4::2]:2379";
    let mut etcd = scene.spawn_etcd(4, url);
    (1..=4).for_each(|number| {
        drop(scene.run_until_ok(number, &format!("kv get any --endpoints {url}")));
    });
    let store = format!("--kv {url} --kv-prefix /lab");
    let token = scene.init_fabric(&format!("{store} --advertise fd00:1::2 --port 4790"));
    scene
        .netpipe(4, format!("fabric init {store} --transport vxlan"))
        .status(3)
        .stderr_has("already has a fabric");
    scene.start_agent(1);
    for number in [2, 3] {
        scene.join_fabric(number, &token);
    }
    scene.await_healthy_with_voters(3, "");
    let all = create_overlapping_tenants(&scene);
    assert_connectivity_and_mtu(&all, 1430);
    assert!(scene.host(2).sh("ss -lun").contains(":4790"));
    // Joins do not depend on the first host.
    scene.run_until_ok(1, "fabric leave");
    scene.join_fabric(1, &scene.create_join_token(""));
    all[1].assert_reaches(&all[0]);
    scene.kill_host_processes(4);
    etcd.wait_for_exit();
    assert_reachability_matrix(&all);
}

#[test]
fn router_exists_only_on_hosts_with_containers_and_peers_follow_a_move() {
    let scene = FabricFixture::with_joined_hosts(3, 3, "");
    scene.add_tenant_network(1, "acme", "");
    let (stays, moves) = (scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6));
    stays.assert_reaches(&moves);
    assert_eq!(scene.find_router_netns(3, "acme"), None);
    scene.run_until_ok(3, "tenant list").stdout_has("elsewhere");
    scene.run_until_ok(2, "detach netns:acme-6");
    drop(moves);
    let moved = scene.start_container(3, "acme", 6);
    stays.assert_reaches(&moved);
    until_within(FAILOVER_TIMEOUT, "the idle router stays", || {
        scene.find_router_netns(2, "acme").map_or(Ok(()), Err)
    });
    scene.run_until_ok(2, "check");
    scene.run_until_ok(3, "detach netns:acme-6");
    let routes =
        format!("ip -n {} route show dev npx", scene.find_router_netns(1, "acme").unwrap());
    until_within(FAILOVER_TIMEOUT, "the route stays", || {
        let all = scene.host(1).sh(&routes);
        (!all.contains("10.1.0.6")).ok_or(all)
    });
}

/// A datagram of the first tenant's from 10.1.0.6 to 10.1.0.5 on h1, in VXLAN.
fn forged(text: &str) -> Vec<u8> {
    let macs = ([2, 0x6e, 0x70, 0, 0, 2], [2, 0x6e, 0x70, 0, 0, 1]);
    let inner = etherparse::PacketBuilder::ethernet2(macs.0, macs.1);
    let inner = inner.ipv4([10, 1, 0, 6], [10, 1, 0, 5], 9).udp(9, 9);
    let mut packet = vec![8, 0, 0, 0, 0xe0, 0, 0x80, 0];
    inner.write(&mut packet, text.as_bytes()).unwrap();
    packet
}

fn send(from: &Namespaces, source: &str, to: &str, text: &str) {
    let (source, to): (SocketAddr, SocketAddr) = (source.parse().unwrap(), to.parse().unwrap());
    let socket = from.run(|| UdpSocket::bind(source)).unwrap();
    socket.send_to(&forged(text), to).unwrap();
}

#[test]
fn tunnels_accept_packets_only_from_fabric_hosts() {
    let scene = FabricFixture::with_joined_hosts(3, 2, "");
    for tenant in ["acme", "emca"] {
        scene.add_tenant_network(1, tenant, "");
    }
    let (victim, peer) = (scene.start_container(1, "acme", 5), scene.start_container(2, "acme", 6));
    let other = scene.start_container(2, "emca", 6);
    victim.assert_reaches(&peer);
    // A container on a bridge of h1's that writes h2's address as its own.
    let local = scene.host(1).add_container("local");
    scene.run_until_ok(1, "network add lan --bridge br0 --subnet 10.9.0.0/24 --nat");
    scene.run_until_ok(1, "attach netns:local net:lan");
    local.sh("ip address add 192.0.2.2/32 dev eth1");
    scene.host(1).sh("ip address add 192.0.1.3/24 dev up0");
    for _ in 0..2 {
        let capture = FrameCapture::start(victim.container.namespaces());
        send(scene.host(3).namespaces(), "0.0.0.0:0", "192.0.1.2:4789", "stranger");
        send(other.container.namespaces(), "0.0.0.0:0", "192.0.1.2:4789", "other tenant");
        send(other.container.namespaces(), "0.0.0.0:0", "192.0.1.3:4789", "second address");
        send(local.namespaces(), "192.0.2.2:0", "192.0.1.2:4789", "forged source");
        let mut heard = Vec::new();
        // The hosts themselves are trusted, so this shows that the blocked packets were well-formed.
        until_within(FAILOVER_TIMEOUT, "not even a host gets in", || {
            send(scene.host(2).namespaces(), "0.0.0.0:0", "192.0.1.2:4789", "host");
            std::thread::sleep(Duration::from_millis(50));
            let frames = capture.frames().into_iter();
            let datagrams = frames
                .filter(|frame| frame.len() > 42 && frame[23] == 17 && frame[36..38] == [0, 9]);
            heard.extend(datagrams.map(|frame| String::from_utf8_lossy(&frame[42..]).into_owned()));
            heard.contains(&"host".into()).ok_or("nothing")
        });
        assert!(heard.iter().all(|text| text == "host"), "{heard:?}");
        for number in [1, 2] {
            scene.host(number).sh("nft flush ruleset");
            scene.run_until_ok(number, "check --host");
        }
    }
    // A tunnel by hand on the same port, from a host that is in no fabric.
    for (number, other) in [(1, 3), (3, 1)] {
        let ends = format!("--local 192.0.{number}.2 --remote 192.0.{other}.2");
        scene.run_until_ok(
            number,
            &format!("tunnel add vxlan vx0 {ends} --vni 10 --address 10.8.0.{number}/24"),
        );
    }
    scene.host(3).sh("ping -n -c 1 -w 20 10.8.0.1");
}
