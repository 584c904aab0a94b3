//! Tests of the hub's WireGuard peers, relays and routes.

use serde_json::json;

use super::wireguard_peers::build_desired_peers;
use crate::hub::desired;
use netpipe_plan::router::{LocalOverlayConfig, NetnsConfigObject, names};
use netpipe_registry::fabric::FabricHosts;
use netpipe_spec::{FabricTransport, StoreId};

/// Returns five hosts. Hosts 1 and 2 are public servers. Hosts 3 and 4 are behind NAT in one home
/// network, and host 5 is in another with the same subnet. `reachable` lists the hosts that answer
/// hosts 3, 4 and 5.
fn sample_fabric_hosts(reachable: [&[u16]; 3]) -> FabricHosts {
    let host = |number: u16| {
        let key = format!("{number:064x}");
        let at_home = number > 2;
        let node = json!({ "version": 1, "number": number, "key": key, "manager": false });
        let vtep = json!({
            "version": 1, "address": format!("192.0.2.{number}"), "mtu": 1500, "wireguard": key,
            "behind_nat": at_home, "leaving": false, "member_fails": false, "port": 51820,
            "subnets": ["192.168.1.0/24"], "local": at_home.then(|| format!("192.168.1.{number}")),
            "hears": if at_home { reachable[usize::from(number - 3)] } else { &[] },
        });
        let records = serde_json::from_value(json!([node, vtep])).unwrap();
        (number.to_string(), records)
    };
    FabricHosts((1..=5).map(host).collect())
}

fn sample_overlay(number: u16) -> LocalOverlayConfig {
    LocalOverlayConfig {
        transport: FabricTransport::Wireguard,
        port: Some(51820),
        fabric_port: Some(51820),
        number,
        local: [192, 168, 1, 1].into(),
        behind_nat: number > 2,
        mtu: 1500,
    }
}

/// Returns the WireGuard peer through which host `from` exchanges packets with host `to`.
fn next_hop_peer(hosts: &FabricHosts, from: u16, to: u16) -> Option<u16> {
    let mut peers = build_desired_peers(&sample_overlay(from), hosts);
    peers.retain(|_, peer| peer.settings.allowed.contains(&names::host_inner_tunnel_ip(to).into()));
    assert!(peers.len() <= 1);
    peers.into_keys().next()
}

#[test]
fn hosts_behind_nat_talk_directly_or_through_the_same_relay() {
    let next_hops = |reachable| {
        let hosts = sample_fabric_hosts(reachable);
        [(3, 4), (4, 3), (3, 5), (5, 3), (3, 2), (2, 3)]
            .map(|(from, to)| next_hop_peer(&hosts, from, to).unwrap())
    };

    // Before any host answers, the first relay is used.
    assert_eq!(next_hops([&[], &[], &[]]), [1, 1, 1, 1, 2, 3]);

    // Host 3 reaches host 4, but not the reverse, so both still use the relay.
    assert_eq!(next_hops([&[1, 2, 4], &[1, 2], &[1, 2]]), [1, 1, 1, 1, 2, 3]);

    // Hosts 3 and 4 reach each other directly, and host 2 is the only relay that host 5 reaches.
    assert_eq!(next_hops([&[1, 2, 4], &[1, 2, 3], &[2]]), [4, 3, 2, 2, 2, 3]);
}

#[test]
fn a_removed_host_is_neither_relayed_nor_a_relay() {
    let mut hosts = sample_fabric_hosts([&[1, 2], &[1, 2], &[1, 2]]);
    hosts.0.remove("5");

    assert_eq!([next_hop_peer(&hosts, 3, 5), next_hop_peer(&hosts, 1, 5)], [None, None]);

    hosts.0.remove("1");
    assert_eq!([next_hop_peer(&hosts, 3, 4), next_hop_peer(&hosts, 3, 1)], [Some(2), None]);
}

#[test]
fn a_host_without_a_recorded_port_has_the_default_and_relays_nothing() {
    let mut hosts = sample_fabric_hosts([&[1, 2], &[1, 2], &[1, 2]]);
    let (_, vtep) = hosts.0.get_mut("1").unwrap();
    vtep.port = None;

    assert_eq!(next_hop_peer(&hosts, 3, 4), Some(2));

    let first = &build_desired_peers(&sample_overlay(3), &hosts)[&1];
    assert_eq!(first.settings.endpoint, "192.0.2.1:51820".parse().ok());
}

#[test]
fn only_a_host_in_a_home_tries_the_lan() {
    let hosts = sample_fabric_hosts([&[], &[], &[]]);
    let endpoint =
        |from, to| build_desired_peers(&sample_overlay(from), &hosts)[&to].settings.endpoint;

    assert_eq!(endpoint(3, 4), "192.168.1.4:51820".parse().ok());
    assert_eq!(endpoint(1, 4), None);
}

#[test]
fn the_route_to_a_host_has_the_mtu_of_the_narrowest_on_the_way() {
    let mut hosts = sample_fabric_hosts([&[1], &[1], &[1]]);
    let (_, relay_vtep) = hosts.0.get_mut("1").unwrap();
    relay_vtep.mtu = 1400;

    let items =
        desired::build_desired_hub_netns_config(&sample_overlay(3), &hosts, StoreId::random())
            .items;
    let mtu = |number| {
        let route = items.iter().find_map(|item| match item {
            NetnsConfigObject::Route(route)
                if route.to.ip() == names::host_inner_tunnel_ip(number) =>
            {
                Some(route)
            }
            _ => None,
        });
        route.unwrap().mtu
    };

    // Host 4 is reached through host 1. WireGuard's headers take 60 bytes.
    assert_eq!([1, 2, 4].map(mtu), [Some(1340), None, Some(1340)]);
}
