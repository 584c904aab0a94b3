use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::{Front, Fronts, Holder, layout};
use crate::mesh::services::MeshServices;
use netpipe_plan::router::stale::StaleFlows;
use netpipe_registry::record::Owner;
use netpipe_spec::StoreId;
use netpipe_sys::firewall::{Family, Patch, SeenTable, Transport};

const PORT: Front = Front::FabricPort(Family::V4, Transport::Udp, 53);

fn service() -> Front {
    Front::Address([10, 1, 0, 254].into())
}

fn at(last: u8, port: u16) -> SocketAddr {
    ([10, 1, 0, last], port).into()
}

fn holder(host: u8) -> Holder {
    Holder::far(&Owner {
        host: format!("h{host}"),
        target: "web".parse().unwrap(),
        ifname: "eth1".parse().unwrap(),
    })
}

/// A service address and a port with the backend 10.1.0.N on each of the hosts hN.
fn fronts(hosts: &[u8]) -> Fronts {
    let mut all = Fronts::default();
    all.open(service());
    for &host in hosts {
        let targets = [(service(), at(host, 0)), (PORT, at(host, 5353))];
        all.add(holder(host), targets);
    }
    all
}

fn stale(before: &[u8], after: &[u8]) -> StaleFlows {
    let seen = SeenTable {
        elements: fronts(before).pieces(&SeenTable::default()).elements,
        ..SeenTable::default()
    };
    let wanted = fronts(after).pieces(&seen);
    super::stale(&Patch::between(layout(StoreId::random()), &seen, wanted).edit)
}

#[test]
fn the_elements_tell_the_fronts() {
    for hosts in [&[][..], &[1], &[3, 1, 2]] {
        let elements = fronts(hosts).pieces(&SeenTable::default()).elements;
        assert_eq!(Fronts::read(&elements), fronts(hosts));
    }
}

#[test]
fn only_the_flows_of_a_backend_that_has_left_are_stale() {
    // The two others move up by one position.
    let stale = stale(&[1, 2, 3], &[2, 3]);
    for (to, port) in [(at(254, 80), 80), (at(99, 53), 5353)] {
        let found = [1, 2, 3].map(|last| stale.has(Transport::Udp, to, at(last, port)));
        assert_eq!(found, [true, false, false]);
    }
    assert!(!stale.has(Transport::Tcp, at(99, 53), at(1, 5353)));
    assert!(!stale.has(Transport::Udp, at(1, 80), at(1, 80)));
}

#[test]
fn untranslated_flows_are_stale_when_the_first_backend_comes() {
    assert!(stale(&[], &[1]).has(Transport::Udp, at(254, 80), at(254, 80)));
    assert!(stale(&[2], &[1, 2]).families().is_empty());
}

#[test]
fn without_the_store_only_drained_and_unreachable_hosts_lose_their_backends() {
    let offers = MeshServices {
        drained: ["h1".to_owned()].into(),
        ..MeshServices::default()
    };
    let (tenant, unreachable) = ("acme".parse().unwrap(), BTreeSet::from(["h2".to_owned()]));
    let left = offers.fronts(&tenant, &unreachable, fronts(&[1, 2, 3]));
    assert_eq!(left, fronts(&[3]));
}
