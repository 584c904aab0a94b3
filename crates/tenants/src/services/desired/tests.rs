//! Tests of the service table's elements, and of the flows that a change makes stale.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::{BackendOwnerHash, BackendsByFrontend, Frontend, build_nft_maps_and_empty_chains};
use crate::mesh::services::MeshServices;
use netpipe_plan::router::stale::StaleServiceFlows;
use netpipe_registry::record::AttachmentId;
use netpipe_spec::StoreId;
use netpipe_sys::firewall::{IpFamily, L4Protocol, NftTablePatch, NftTableSnapshot};

const SAMPLE_PORT_FRONTEND: Frontend = Frontend::FabricPort(IpFamily::V4, L4Protocol::Udp, 53);

fn sample_service_frontend() -> Frontend {
    Frontend::Address([10, 1, 0, 254].into())
}

fn sample_socket_address(last: u8, port: u16) -> SocketAddr {
    ([10, 1, 0, last], port).into()
}

fn sample_backend_owner(host: u8) -> BackendOwnerHash {
    BackendOwnerHash::for_remote_attachment(&AttachmentId {
        host: format!("h{host}"),
        target: "web".parse().unwrap(),
        ifname: "eth1".parse().unwrap(),
    })
}

/// Returns a service address and a port, each with one backend 10.1.0.N on every host hN in
/// `hosts`.
fn sample_frontends(hosts: &[u8]) -> BackendsByFrontend {
    let mut frontends = BackendsByFrontend::default();
    frontends.add_frontend(sample_service_frontend());
    for &host in hosts {
        let targets = [
            (sample_service_frontend(), sample_socket_address(host, 0)),
            (SAMPLE_PORT_FRONTEND, sample_socket_address(host, 5353)),
        ];
        frontends.add_backend(sample_backend_owner(host), targets);
    }
    frontends
}

fn stale_flows_after_change(before: &[u8], after: &[u8]) -> StaleServiceFlows {
    let snapshot = NftTableSnapshot {
        elements: sample_frontends(before)
            .build_chains_and_elements(&NftTableSnapshot::default())
            .elements,
        ..NftTableSnapshot::default()
    };
    let desired = sample_frontends(after).build_chains_and_elements(&snapshot);
    super::conntrack_flows_made_stale_by_edit(
        &NftTablePatch::from_diff(
            build_nft_maps_and_empty_chains(StoreId::random()),
            &snapshot,
            desired,
        )
        .element_changes,
    )
}

#[test]
fn the_elements_tell_the_fronts() {
    for hosts in [&[][..], &[1], &[3, 1, 2]] {
        let elements = sample_frontends(hosts)
            .build_chains_and_elements(&NftTableSnapshot::default())
            .elements;
        assert_eq!(BackendsByFrontend::from_set_elements(&elements), sample_frontends(hosts));
    }
}

#[test]
fn only_the_flows_of_a_backend_that_has_left_are_stale() {
    // Backends 2 and 3 each move up by one position, but their flows must stay.
    let stale = stale_flows_after_change(&[1, 2, 3], &[2, 3]);
    for (destination, port) in
        [(sample_socket_address(254, 80), 80), (sample_socket_address(99, 53), 5353)]
    {
        let is_stale = [1, 2, 3].map(|last| {
            stale.includes_conntrack_flow(
                L4Protocol::Udp,
                destination,
                sample_socket_address(last, port),
            )
        });
        assert_eq!(is_stale, [true, false, false]);
    }
    // Flows of another protocol, and flows addressed to the backend directly, are not affected.
    assert!(!stale.includes_conntrack_flow(
        L4Protocol::Tcp,
        sample_socket_address(99, 53),
        sample_socket_address(1, 5353)
    ));
    assert!(!stale.includes_conntrack_flow(
        L4Protocol::Udp,
        sample_socket_address(1, 80),
        sample_socket_address(1, 80)
    ));
}

#[test]
fn untranslated_flows_are_stale_when_the_first_backend_comes() {
    assert!(stale_flows_after_change(&[], &[1]).includes_conntrack_flow(
        L4Protocol::Udp,
        sample_socket_address(254, 80),
        sample_socket_address(254, 80)
    ));
    assert!(stale_flows_after_change(&[2], &[1, 2]).affected_ip_families().is_empty());
}

#[test]
fn without_the_store_only_drained_and_unreachable_hosts_lose_their_backends() {
    let services = MeshServices { drained: ["h1".to_owned()].into(), ..MeshServices::default() };
    let tenant = "acme".parse().unwrap();
    let unreachable = BTreeSet::from(["h2".to_owned()]);

    let remaining = services.frontends_with_remote_backends(
        &tenant,
        &unreachable,
        sample_frontends(&[1, 2, 3]),
    );
    assert_eq!(remaining, sample_frontends(&[3]));
}
