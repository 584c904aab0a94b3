//! Layer 2 networks carry broadcasts and multicast across all hosts.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use super::scene::{FAILOVER_TIMEOUT, FabricFixture, TenantContainer, assert_reachability_matrix};
use crate::support::needs;
use crate::support::poll::until_within;
use crate::support::wan::assert_tcp_transfer;

/// Asserts that broadcasts and multicast reach exactly the containers of the same tenant.
#[track_caller]
pub(super) fn floods(from: &TenantContainer, to: &[&TenantContainer]) {
    let (group, any) = (Ipv4Addr::new(239, 1, 1, 1), Ipv4Addr::UNSPECIFIED);
    let bind = |guest: &TenantContainer| {
        guest.container.namespaces().run(|| UdpSocket::bind((any, 5000))).unwrap()
    };
    let (sender, sockets) = (bind(from), Vec::from_iter(to.iter().map(|it| bind(it))));
    sender.set_broadcast(true).unwrap();
    for socket in &sockets {
        socket.join_multicast_v4(&group, &any).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    }
    for address in [Ipv4Addr::new(10, 1, 0, 255), group] {
        for (guest, socket) in to.iter().zip(&sockets) {
            let hears = || {
                sender.send_to(&address.octets(), (address, 5000)).unwrap();
                let mut heard = [0; 4];
                std::iter::from_fn(|| socket.recv(&mut heard).ok().map(|_| heard))
                    .any(|it| it == address.octets())
            };
            if guest.tenant == from.tenant {
                until_within(
                    FAILOVER_TIMEOUT,
                    &format!("{} hears no {address}", guest.name),
                    || hears().ok_or("silence"),
                );
            } else {
                assert!(!hears(), "{} hears {address}", guest.name);
            }
        }
    }
}

#[test]
fn a_networks_mtu_fits_the_fabric_and_reaches_all_hosts() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "--layer2");
    let guests =
        [1, 2].map(|number| scene.start_container(number, "acme", 5 + u8::from(number == 2)));
    let set_mtu = |mtu| scene.call(1, format!("network add acme --mtu {mtu}")).run();
    set_mtu(1500).status(3).stderr_has("more than the fabric carries");

    set_mtu(1300).status(0);
    for guest in &guests {
        until_within(FAILOVER_TIMEOUT, &guest.name, || {
            let link = guest.container.sh("ip link show eth1");
            link.contains("mtu 1300").ok_or(link)
        });
    }
    assert_tcp_transfer(&guests[0].container, &guests[1].container, "10.1.0.6");
}

#[test]
fn a_network_of_layer_2_is_one_ethernet_with_a_gateway_on_each_host() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    for tenant in ["acme", "emca"] {
        scene.add_tenant_network(1, tenant, "--layer2");
    }
    let all = [(1, "acme", 5), (1, "acme", 7), (2, "acme", 6), (2, "emca", 6), (1, "emca", 8)];
    let all = all.map(|(number, tenant, last)| scene.start_container(number, tenant, last));
    assert_reachability_matrix(&all);
    floods(&all[0], &[&all[1], &all[2], &all[3], &all[4]]);
    // Containers from before a join have a larger MTU than the fabric.
    for guest in [&all[0], &all[2]] {
        guest.container.sh("ip link set eth1 mtu 1500");
    }
    for number in [1, 2] {
        let router = scene.find_router_netns(number, "acme").unwrap();
        scene.host(number).sh(&format!(
            "for port in $(ip -n {router} -br link show type veth | cut -d@ -f1); do ip -n {router} link set $port mtu 1500; done"
        ));
    }
    assert_tcp_transfer(&all[0].container, &all[2].container, "10.1.0.6");
    // An unregistered address, such as a VRRP one.
    all[2].container.sh("ip address add 10.1.0.200/24 dev eth1");
    assert!(all[0].container.eventually_reaches("10.1.0.200"));
    for guest in &all[1..3] {
        assert!(guest.container.eventually_reaches("192.0.1.1"), "no way out");
    }
    // A routed network of the same tenant, on either host.
    scene.run_until_ok(1, "network add back --tenant acme --subnet 10.2.0.0/24");
    for number in [1, 2] {
        let routed = scene.host(number).add_container("routed");
        scene.run_until_ok(number, "attach netns:routed net:back");
        for to in ["10.1.0.5", "10.1.0.6"] {
            until_within(FAILOVER_TIMEOUT, "it is not routed", || {
                routed
                    .try_sh(&format!("echo who | busybox nc -w 1 {to} 7 | grep acme"))
                    .into_result()
            });
        }
        scene.run_until_ok(number, "check");
    }
    // The container moves to another host, and gets another MAC.
    scene.run_until_ok(1, "detach netns:acme-7");
    all[0].assert_reaches(&scene.start_container(2, "acme", 7));
    scene.run_until_store_responds(1, "export").status(0).stdout_has("layer2: true");
}

#[test]
fn a_tenants_vlan_is_on_the_bridges_of_all_hosts() {
    if !needs("vlan_filtering") || !needs("nftables") {
        return;
    }
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "--bridge br0 --vlan 10");
    // A user's bridge may have a trunk, so its VLANs use the fabric only on request.
    scene.run_until_ok(2, "bridge add br1 --vlan-filtering");
    let unasked = "network add plain --tenant mace --bridge br1 --vlan 12";
    scene.run_until_store_responds(2, unasked).status(0).stdout_has("carried by a trunk");
    scene.add_tenant_network(1, "emca", "--bridge br1 --vlan 11 --layer2");
    let all = [(1, "acme", 5), (2, "acme", 6), (2, "emca", 7), (1, "emca", 8)];
    let all = all.map(|(number, tenant, last)| scene.start_container(number, tenant, last));
    assert_reachability_matrix(&all);
    floods(&all[0], &[&all[1], &all[2]]);
    assert_tcp_transfer(&all[0].container, &all[1].container, "10.1.0.6");
    let links =
        format!("ip -n {} -br link show type vxlan", scene.find_router_netns(2, "mace").unwrap());
    assert_eq!(scene.host(2).sh(&links).lines().count(), 1);
    assert!(all[1].container.eventually_reaches("192.0.1.1"), "no way out");
    scene.run_until_ok(2, "check");
}

#[test]
fn container_joins_a_new_network_while_the_agent_is_stopped() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let _old = scene.start_container(2, "acme", 5);
    scene.stop_agent(2, nix::sys::signal::Signal::SIGTERM);
    for (name, last, kind) in [("flat", 2, "--layer2"), ("back", 3, "")] {
        let options = format!("--tenant acme --subnet 10.{last}.0.0/24 {kind}");
        scene.run_until_ok(1, &format!("network add {name} {options}"));
        let new = scene.host(2).add_container(name);
        scene.run_until_ok(2, &format!("attach netns:{name} net:{name}"));
        assert!(new.eventually_reaches("10.1.0.5"), "{name}");
    }
}
