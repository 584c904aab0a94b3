//! Tests of the desired state that is computed from tenants' networks, and of allocating subnets
//! and tenant numbers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde_json::{Value, json};

use crate::managed_network::ManagedNetworks;
use crate::mesh::model::Mesh;
use crate::ports::desired::PortForwardMaps;
use netpipe_plan::router::{LocalOverlayConfig, NetnsConfigObject, PortForward, allocation, names};
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::record::{AttachmentRecord, NetworkRecord};
use netpipe_registry::tenant_numbers::TakenTenantNumbers;
use netpipe_spec::{FabricTransport, NetworkName, StoreId};
use netpipe_sys::firewall::IpFamily;

fn network_records_from_json(networks: &[(&str, Value)]) -> Vec<(NetworkName, NetworkRecord)> {
    let to_record = |(name, fields): &(&str, Value)| {
        let mut fields = fields.clone();
        fields["version"] = 1.into();
        (name.parse().unwrap(), serde_json::from_value(fields).unwrap())
    };
    networks.iter().map(to_record).collect()
}

fn routed_network_json(tenant: &str, number: u16, third_octet: u8) -> Value {
    let subnet = format!("10.1.{third_octet}.0/24");
    let gateway = format!("10.1.{third_octet}.1");
    json!({ "tenant": tenant, "router": number, "subnets": [subnet], "gateways": [gateway] })
}

fn sample_attachment(network: &str, address: &str, ports: &[&str]) -> AttachmentRecord {
    let fields = json!({
        "version": 1, "host": "h", "target": "web", "ifname": "eth1", "state": "active", "boot_id": "b",
        "netns_cookie": 1, "kind": "routed", "link": "npr1", "mac": "02:00:00:00:00:01", "mtu": 1500,
        "network": network, "addresses": [address], "publish": ports,
    });
    serde_json::from_value(fields).unwrap()
}

fn one_tenant_networks() -> ManagedNetworks {
    let records = network_records_from_json(&[("shop", routed_network_json("acme", 1, 0))]);
    ManagedNetworks::from_records(records)
}

fn sample_store_id() -> StoreId {
    "0123abcd".parse().unwrap()
}

fn sample_overlay(mtu: u32) -> LocalOverlayConfig {
    LocalOverlayConfig {
        transport: FabricTransport::Vxlan,
        port: Some(4789),
        fabric_port: Some(4789),
        number: 1,
        local: [172, 16, 0, 1].into(),
        behind_nat: false,
        mtu,
    }
}

#[test]
fn five_thousand_hosts_take_a_route_for_each_container_and_a_next_hop_for_each_host() {
    const HOSTS: u16 = 5000;
    const OTHER_HOSTS: u32 = HOSTS as u32 - 1;
    const CONTAINERS: u32 = 50_000;
    const FIRST_CONTAINER_IP: std::net::Ipv4Addr = std::net::Ipv4Addr::new(10, 1, 0, 2);

    let host_entry = |number: u16| {
        let [high, low] = number.to_be_bytes();
        let node =
            json!({ "version": 1, "number": number, "key": "00".repeat(32), "manager": false });
        let vtep = json!({
            "version": 1, "address": format!("172.16.{high}.{low}"), "mtu": 1500,
            "behind_nat": false, "leaving": false, "member_fails": false, "subnets": [],
        });
        (format!("h{number}"), serde_json::from_value(json!([node, vtep])).unwrap())
    };
    // This host is h1. The containers are spread over the other hosts.
    let container_location = |nth: u32| {
        let ip = std::net::Ipv4Addr::from_bits(FIRST_CONTAINER_IP.to_bits() + nth);
        (IpAddr::from(ip), format!("h{}", 2 + nth % OTHER_HOSTS))
    };

    let locations = (0..CONTAINERS).map(container_location).collect();
    let mesh = Mesh {
        hosts: FabricHosts((1..=HOSTS).map(host_entry).collect()),
        locations: [("shop".parse().unwrap(), locations)].into(),
        ..Mesh::default()
    };
    let overlay = sample_overlay(1500);
    let managed_networks = ManagedNetworks { overlay: Some(overlay), ..one_tenant_networks() };

    let objects = BTreeSet::from_iter(
        managed_networks.build_routes_to_remote_containers(&"acme".parse().unwrap(), &mesh),
    );
    // A host's next hop consists of a neighbour entry and an FDB entry.
    assert_eq!(objects.len(), (CONTAINERS + 2 * OTHER_HOSTS) as usize);

    // The route to one container is computed from that container's host alone, and equals the route
    // in the full set.
    let (ip, name) = container_location(CONTAINERS - 1);
    assert!(objects.contains(&NetnsConfigObject::Route(
        overlay.remote_container_route(ip, &mesh.hosts.0[&name])
    )));
}

#[test]
fn a_further_routed_tenant_changes_nothing_on_the_host_but_its_uplink() {
    let one_tenant = one_tenant_networks();
    let two_tenants = ManagedNetworks::from_records(network_records_from_json(&[
        ("shop", routed_network_json("acme", 1, 0)),
        ("blog", routed_network_json("emca", 2, 0)),
    ]));

    assert_eq!(one_tenant.nat_config(), two_tenants.nat_config());
    let [acme, emca] = ["acme", "emca"].map(|name| {
        two_tenants.build_desired_router(&name.parse().unwrap(), sample_store_id()).unwrap()
    });

    assert_eq!(
        one_tenant.build_desired_router(&"acme".parse().unwrap(), sample_store_id()),
        Some(acme.clone())
    );
    assert!(acme.outside.is_disjoint(&emca.outside));
}

#[test]
fn a_tenant_with_only_internal_networks_has_no_uplink_and_needs_no_nat() {
    let mut network = routed_network_json("acme", 1, 0);
    network["internal"] = true.into();
    let managed_networks =
        ManagedNetworks::from_records(network_records_from_json(&[("shop", network)]));

    let router =
        managed_networks.build_desired_router(&"acme".parse().unwrap(), sample_store_id()).unwrap();

    assert!(router.uplink.is_none() && router.outside.is_empty());
    assert!(!managed_networks.nat_config().is_needed());
    assert_eq!(
        managed_networks.build_port_forwards(&[sample_attachment(
            "shop",
            "10.1.0.5/24",
            &["80:80"]
        )]),
        PortForwardMaps::default()
    );
}

#[test]
fn a_network_without_a_valid_number_has_no_router() {
    let managed_networks = ManagedNetworks::from_records(network_records_from_json(&[
        ("a", routed_network_json("a", 0, 0)),
        ("b", routed_network_json("b", 9000, 0)),
    ]));
    assert!(managed_networks.tenants.is_empty() && managed_networks.networks.is_empty());
}

#[test]
fn one_port_at_two_addresses_reaches_two_containers_of_a_tenant() {
    let managed_networks = one_tenant_networks();
    let forwards = managed_networks.build_port_forwards(&[
        sample_attachment("shop", "10.1.0.5/24", &["192.0.2.1:80:81", "65535:1"]),
        sample_attachment("shop", "10.1.0.6/24", &["192.0.2.2:80:82"]),
    ]);

    // Each forward survives the conversion to an nftables map element and back.
    let router_forwards = forwards.routers.values().next().unwrap();
    for forward in forwards.host.iter().chain(router_forwards) {
        assert_eq!(PortForward::from_element(&forward.nft_map_element()), Some(*forward));
    }

    // The host forwards a port to the router's uplink, and the router forwards it to the container.
    let follow_forward = |outer: &PortForward| {
        assert_eq!(outer.to.ip(), "169.254.64.3".parse::<IpAddr>().unwrap());
        let inner = router_forwards.iter().find(|inner| inner.port == outer.to.port()).unwrap();
        (outer.address.map(|ip| ip.to_string()), outer.port, inner.to.to_string())
    };

    let mut mappings: Vec<_> = forwards.host.iter().map(follow_forward).collect();
    mappings.sort();
    let expected = [
        (None, 65535, "10.1.0.5:1"),
        (Some("192.0.2.1"), 80, "10.1.0.5:81"),
        (Some("192.0.2.2"), 80, "10.1.0.6:82"),
    ];
    assert_eq!(
        mappings,
        expected.map(|(address, port, destination)| (
            address.map(String::from),
            port,
            destination.to_owned()
        ))
    );
}

#[test]
fn uplinks_stay_in_their_range() {
    for (number, family) in
        [(1, IpFamily::V4), (names::MAX_TENANTS, IpFamily::V4), (names::MAX_TENANTS, IpFamily::V6)]
    {
        let [host, router] = names::uplink_address_pair(number, family);
        assert!(names::uplink_supernet(family).contains(router.ip()));
        assert!(host.contains(router.ip()));
    }
}

#[test]
fn a_chosen_subnet_avoids_all_that_is_used() {
    let choose_subnet = |used: &[&str]| {
        let used: Vec<IpNetwork> = used.iter().map(|text| text.parse().unwrap()).collect();
        allocation::find_free_subnet_for_new_network(false, &used, "")
            .map(|subnet| subnet.to_string())
    };

    assert_eq!(choose_subnet(&["10.64.3.9/32", "10.64.4.0/22"]).unwrap(), "10.64.8.0/22");
    assert_eq!(choose_subnet(&["10.0.0.0/8"]).unwrap(), "172.16.0.0/22");
    assert_eq!(choose_subnet(&["10.0.0.0/8", "172.16.0.0/12", "198.18.0.0/15"]), None);

    let first = allocation::find_free_subnet_for_new_network(true, &[], "seed").unwrap();
    assert!(first.to_string().starts_with("fd") && first.ip() == first.network());
    assert_ne!(allocation::find_free_subnet_for_new_network(true, &[first], "seed"), Some(first));
}

#[test]
fn a_number_is_kept_by_a_tenant_and_given_again_after_it() {
    let records = network_records_from_json(&[
        ("a", routed_network_json("a", 1, 0)),
        ("c", routed_network_json("c", 3, 0)),
    ]);
    let choose_number = |name: &str| {
        allocation::choose_tenant_number(
            &name.parse().unwrap(),
            &records,
            &TakenTenantNumbers::default(),
        )
        .unwrap()
    };
    assert_eq!([choose_number("c"), choose_number("new")], [3, 2]);
}

#[test]
fn an_uplink_has_a_fabrics_jumbo_frames_and_never_less_than_usual() {
    for (path_mtu, uplink_mtu) in [(9000, 8950), (1400, 1500)] {
        let managed_networks =
            ManagedNetworks { overlay: Some(sample_overlay(path_mtu)), ..one_tenant_networks() };

        let router =
            managed_networks.build_desired_router(&"acme".parse().unwrap(), StoreId::random());
        let expected = NetnsConfigObject::Mtu(names::host_uplink_ifname(1), uplink_mtu);
        assert!(router.unwrap().outside.contains(&expected));
    }
}
