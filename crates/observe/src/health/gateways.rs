//! Finds the containers' gateways, and whether a guest of their bridge has one.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::thread;

use netpipe_context::Context;
use netpipe_host::loop_detection::{BridgeForwardingSnapshot, BridgePortForwardingSnapshot};
use netpipe_registry::docker::DockerNetworkRecord;
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::segment::Segment;
use netpipe_spec::VlanId;
use netpipe_sys::segment_probe::probe_for_arp_reply;

/// A segment in which more ports than this could have the gateway is left unjudged. Each takes a thread and a socket.
const MAX_PROBED_PORTS: usize = 64;

/// Gives the containers of Docker's networks their gateways, which Docker sets and only the network's record has.
pub(super) fn fill_in_gateways_from_docker_network(
    record: &mut AttachmentRecord,
    networks: &[DockerNetworkRecord],
) {
    let segment = Segment::new(&record.link, record.access_vlan());
    let addresses = record.static_and_leased_addresses();
    for network in networks {
        let is_in_subnet = |gateway: &&IpAddr| addresses.iter().any(|ip| ip.contains(**gateway));
        if !network.internal
            && !network.gateways_unconfirmed
            && network.vlan_segment().as_ref() == Some(&segment)
        {
            record.gateways.extend(network.gateways.iter().filter(is_in_subnet));
        }
    }
}

pub(super) fn list_gateways(record: &AttachmentRecord) -> BTreeSet<IpAddr> {
    let next_hops = record.routes.iter().filter_map(|route| route.via);
    let leases = record.leasing.leases.iter();
    let routers = leases.flat_map(|lease| lease.routers.iter().copied());
    record.gateways.iter().copied().chain(next_hops).chain(routers).collect()
}

/// Returns false only if no guest behind `ports` has `gateway`. Records do not show what a guest configures by itself.
pub(super) fn may_bridge_guest_own_gateway_ip(
    ctx: &Context,
    bridge: &BridgeForwardingSnapshot,
    ports: &[&BridgePortForwardingSnapshot],
    vlan: Option<VlanId>,
    gateway: IpAddr,
) -> bool {
    let IpAddr::V4(gateway) = gateway else {
        return !ports.is_empty();
    };
    // On Open vSwitch, probes leave by the bridge's own link.
    let local_vlans = bridge.local_port_vlans.as_ref();
    let can_probe = bridge.link.up
        && local_vlans.is_none_or(|vlans| vlan.is_some_and(|id| vlans.tagged.contains(id)));
    if ports.len() > MAX_PROBED_PORTS || (!ports.is_empty() && !can_probe) {
        return true;
    }

    let interrupt = &ctx.interrupt;
    thread::scope(|scope| {
        let probes = Vec::from_iter(ports.iter().map(|port| {
            let probe = (bridge.choose_link_and_tag_for_probe(port, vlan), gateway);
            scope.spawn(move || probe_for_arp_reply(&[probe], None, interrupt))
        }));
        probes.into_iter().any(|probe| !matches!(probe.join(), Ok(Some(false))))
    })
}
