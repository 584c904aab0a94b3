//! Tests of the steps that take a tunnel's links from one list of peers to another.

use super::{
    Step, TunnelKernelState, TunnelLinkState, TunnelRecord, plan_gre_link_taking_over_peer,
    plan_kernel_tunnel_link_changes,
};
use netpipe_spec::{PortVlans, VlanId};
use netpipe_sys::link::Link;
use netpipe_sys::tunnel::KernelTunnel;

/// Builds a tunnel record whose peers are `192.0.2.N` for each `N` in `hosts`.
fn build_record(kind: &str, hosts: &[u8]) -> TunnelRecord {
    let hosts = Vec::from_iter(hosts.iter().map(|last| format!("192.0.2.{last}")));
    let record = serde_json::json!({
        "version": 1, "host": "h1", "name": "wan", "state": "active", "boot_id": "b", "store": "8e71a920",
        "kind": kind, "local": "192.0.2.1", "remote": hosts[0], "peers": hosts[1..], "id": 7,
        "ttl": 64, "tos": 0, "learning": true, "mtu": 1400, "bridge": "br0",
    });
    serde_json::from_value(record).unwrap()
}

fn build_links(record: &TunnelRecord) -> Vec<TunnelLinkState> {
    let build_link = |record: TunnelRecord| {
        let link =
            Link { alias: Some(record.owner_mark()), mtu: record.mtu, up: true, ..Link::default() };
        let kernel_state = TunnelKernelState {
            tunnel: Some(KernelTunnel {
                link,
                encap: record.encap.clone(),
                dev: None,
                fragments: false,
            }),
            peers: record.remotes().collect(),
            vlans: Some(PortVlans::from_default_pvid(Some(VlanId::DEFAULT))),
            ..TunnelKernelState::default()
        };
        TunnelLinkState { record, kernel_state }
    };

    record.split_into_record_per_link().into_iter().map(build_link).collect()
}

/// Returns the names of the planned tunnel steps. The lists hold the last bytes of the peers'
/// addresses: in the old record, in the kernel, and in the new record.
fn list_steps(kind: &str, before: &[u8], present: &[u8], after: &[u8]) -> Vec<String> {
    let [before, present, after] = [before, present, after].map(|hosts| build_record(kind, hosts));
    let steps = plan_kernel_tunnel_link_changes(&before, &after, build_links(&present));
    let names = steps.iter().filter_map(|step| match step {
        Step::Tunnel(step) => Some(format!("{step:?}").split([' ', '(']).next()?.into()),
        _ => None,
    });
    names.collect()
}

#[test]
fn the_first_vxlan_peer_is_deleted_only_if_it_leaves() {
    assert_eq!(list_steps("vxlan", &[2], &[2], &[3, 2]), ["SetRemote"]);
    assert_eq!(list_steps("vxlan", &[2], &[2], &[3]), ["SetRemote", "DelPeer"]);
}

#[test]
fn a_resumed_change_adds_the_former_first_peer_again() {
    let before = &[2];
    let in_kernel = &[3, 2];
    let after = &[3, 2];
    assert_eq!(list_steps("vxlan", before, in_kernel, after), ["AddPeer"]);
}

#[test]
fn a_link_stays_with_its_peer() {
    assert_eq!(list_steps("gretap", &[2, 3], &[2, 3], &[3]), ["Del", "Rename"]);
}

#[test]
fn a_geneve_port_is_recreated_for_a_new_peer() {
    assert_eq!(list_steps("geneve", &[2], &[2], &[3]), ["Del", "Add", "Mark"]);
}

#[test]
fn only_a_gre_link_whose_peer_leaves_takes_another_over() {
    let hands_over = |kind, after: &[u8]| {
        let before = build_record(kind, &[2, 3]);
        plan_gre_link_taking_over_peer(
            &before,
            &build_record(kind, after),
            &mut build_links(&before),
        )
        .is_some()
    };
    assert!(hands_over("gretap", &[3]));
    assert!(!hands_over("gretap", &[3, 2]));
    assert!(!hands_over("geneve", &[3]));
}
